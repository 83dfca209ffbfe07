{{- /* Rejects values with which the cluster could not work. This file creates no object. */ -}}
{{- $members := int .Values.pdMembers }}
{{- if not (or .Values.tls.secretName .Values.allowInsecure) }}
{{- fail "set tls.secretName, or set allowInsecure=true to permit unencrypted, unauthenticated access" }}
{{- end }}
{{- if not (has $members (list 1 3 5)) }}
{{- fail (printf "pdMembers is %v; use 1, 3 or 5" .Values.pdMembers) }}
{{- end }}
{{- $least := max $members (include "ferrite.options" .Values.config | fromJson | dig "pd.replicas" 1) }}
{{- if lt (int64 .Values.replicas) $least }}
{{- fail (printf "replicas is %v; the PD members and the replicas of a region need at least %d pods" .Values.replicas $least) }}
{{- end }}
{{- range $key, $_ := include "ferrite.selector" . | fromYaml }}
{{- if hasKey (default dict $.Values.podLabels) $key }}
{{- fail (printf "podLabels sets %s, by which the chart selects its pods; use another label" $key) }}
{{- end }}
{{- end }}
{{- $user := default dict .Values.user }}
{{- if lt (dig "id" 999 $user | int) 1 }}
{{- fail (printf "user.id is %v; use a number above 0, because the pods must not run as root" $user.id) }}
{{- end }}
{{- if not (regexMatch "^[0-9]+$" (dig "groupId" 999 $user | toJson | trimAll "\"")) }}
{{- fail (printf "user.groupId is %v; use a number" $user.groupId) }}
{{- end }}
{{- $pods := list }}
{{- range until (int .Values.replicas) }}
{{- $pods = append $pods (printf "%s-%d" (include "ferrite.name" $) .) }}
{{- end }}
{{- range include "ferrite.maintenance" . | splitList "\n" | compact }}
{{- if not (has . $pods) }}
{{- fail (printf "maintenance lists %s; use the names of pods, from %s to %s" . (first $pods) (last $pods)) }}
{{- end }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "ferrite.name" .) }}
{{- $installed := dig "metadata" "annotations" "ferrite/pd-members" "" . }}
{{- if ne $installed (toString $members) }}
{{- fail (printf "pdMembers is %d, but the cluster was installed with %s, which cannot change" $members $installed) }}
{{- end }}
{{- $size := toString $.Values.storage.size }}
{{- $claimed := dig "metadata" "annotations" "ferrite/storage-size" $size . }}
{{- if ne $claimed $size }}
{{- fail (printf "storage.size is %s, but the StatefulSet has %s; follow 'Enlarge the volumes' in the manual" $size $claimed) }}
{{- end }}
{{- end }}
