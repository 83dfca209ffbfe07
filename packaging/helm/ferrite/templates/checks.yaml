{{- /* Rejects values with which the cluster could not work. This file creates no object. */ -}}
{{- $members := int .Values.pdMembers }}
{{- if not (or .Values.tls.secretName .Values.allowInsecure) }}
{{- fail "set tls.secretName, or set allowInsecure=true to permit unencrypted, unauthenticated access" }}
{{- end }}
{{- if not (has $members (list 1 3 5)) }}
{{- fail (printf "pdMembers is %v; use 1, 3 or 5" .Values.pdMembers) }}
{{- end }}
{{- if and .Values.finishUpgrade (lt (int .Values.finishUpgradeSeconds) 1) }}
{{- fail (printf "finishUpgradeSeconds is %v; use a positive number of seconds" .Values.finishUpgradeSeconds) }}
{{- end }}
{{- $least := max $members (include "ferrite.replicasPerRegion" .) }}
{{- if lt (int64 .Values.replicas) $least }}
{{- fail (printf "replicas is %v; the PD members and the replicas of a region need at least %d pods" .Values.replicas $least) }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "ferrite.name" .) }}
{{- $installed := dig "metadata" "annotations" "ferrite/pd-members" "" . }}
{{- if ne $installed (toString $members) }}
{{- fail (printf "pdMembers is %d, but the cluster was installed with %s, which cannot change" $members $installed) }}
{{- end }}
{{- end }}
