{{/* The name of the StatefulSet and its Service. Kubernetes appends up to 11 characters, and the chart up to 11 more. */}}
{{- define "ferrite.name" -}}
{{- $name := ternary .Release.Name (printf "%s-ferrite" .Release.Name) (contains "ferrite" .Release.Name) -}}
{{- if gt (len $name) 41 }}{{ fail (printf "the name %s has more than 41 characters; use a shorter release name" $name) }}{{ end -}}
{{- $name -}}
{{- end }}

{{/* A pod's host name is POD.DOMAIN. */}}
{{- define "ferrite.domain" -}}
{{ include "ferrite.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "ferrite.labels" -}}
app.kubernetes.io/name: ferrite
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the database pods, but not the jobs. */}}
{{- define "ferrite.selector" -}}
{{ include "ferrite.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* The PD members as NAME=HOST:PORT, separated by commas. */}}
{{- define "ferrite.initialCluster" -}}
{{- $members := list -}}
{{- range until (int .Values.pdMembers) -}}
{{- $pod := printf "%s-%d" (include "ferrite.name" $) . -}}
{{- $members = append $members (printf "%s=%s.%s:2379" $pod $pod (include "ferrite.domain" $)) -}}
{{- end -}}
{{- join "," $members -}}
{{- end }}

{{- define "ferrite.pdAddresses" -}}
{{ regexReplaceAll "[^,=]+=" (include "ferrite.initialCluster" .) "" }}
{{- end }}

{{/* PD reads this only when it creates the cluster. It is 3 even for one pod, so that later stores get replicas. */}}
{{- define "ferrite.replicasPerRegion" -}}
{{ include "ferrite.options" .Values.config | fromJson | dig "pd.replicas" 3 }}
{{- end }}

{{/* Checks a time limit. Takes its name, its value, and the default for values reused from an earlier chart. */}}
{{- define "ferrite.seconds" -}}
{{- $value := ternary (last .) (index . 1) (kindIs "invalid" (index . 1)) -}}
{{- if lt (int $value) 1 }}{{ fail (printf "%s is %v; use a positive number of seconds" (first .) $value) }}{{ end -}}
{{- int $value -}}
{{- end }}

{{/* The names of the pods in maintenance mode, one per line. */}}
{{- define "ferrite.maintenance" -}}
{{ toStrings .Values.maintenance | compact | join "\n" }}
{{- end }}

{{/* The labels that the database pods and the jobs' pods share. */}}
{{- define "ferrite.podLabels" -}}
{{ include "ferrite.labels" . }}
{{- range $key, $value := .Values.podLabels }}
{{ quote $key }}: {{ quote $value }}
{{- end }}
{{- end }}

{{/* The pod settings that the database and the jobs share. */}}
{{- define "ferrite.pod" -}}
serviceAccountName: {{ include "ferrite.name" . }}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- /* Values that are reused from an earlier chart lack the defaults. */}}
  {{- $user := default dict .Values.user }}
  {{- if not $user.assignedByCluster }}
  runAsUser: {{ dig "id" 999 $user | int }}
  runAsGroup: {{ dig "groupId" 999 $user | int }}
  fsGroup: {{ dig "groupId" 999 $user | int }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.placement.nodeSelector }}
tolerations: {{ toJson .Values.placement.tolerations }}
{{- with .Values.placement.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
volumes:
  - name: config
    configMap: { name: {{ include "ferrite.name" . }} }
  - name: tmp
    emptyDir: {}
  {{- with .Values.tls.secretName }}
  - name: tls
    secret: { secretName: {{ quote . }}, defaultMode: 0440 }
  {{- end }}
  {{- range .Values.extraVolumes }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{- define "ferrite.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (toString (default .Chart.AppVersion .Values.image.tag)) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* A namespace with a quota rejects a container without resources. Values that are reused from an earlier chart lack these. */}}
{{- define "ferrite.jobContainer" -}}
{{- $resources := dict "requests" (dict "cpu" "100m" "memory" "256Mi") "limits" (dict "memory" "2Gi") -}}
{{ include "ferrite.container" . }}
resources: {{ default $resources .Values.jobResources | toJson }}
{{- end }}

{{- define "ferrite.mounts" -}}
- { name: config, mountPath: /run/ferrite/config }
- { name: tmp, mountPath: /run/ferrite/tmp }
{{- if .Values.tls.secretName }}
- { name: tls, mountPath: /run/ferrite/tls }
{{- end }}
{{- range .Values.extraVolumeMounts }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* With these variables, `ferrite ctl` needs no flags. */}}
{{- define "ferrite.env" -}}
- { name: TMPDIR, value: /run/ferrite/tmp }
- { name: FERRITE_PD_ADDR, value: {{ include "ferrite.pdAddresses" . | quote }} }
{{- if .Values.tls.secretName }}
- { name: FERRITE_CA_PATH, value: /run/ferrite/tls/ca.crt }
- { name: FERRITE_CERT_PATH, value: /run/ferrite/tls/tls.crt }
- { name: FERRITE_KEY_PATH, value: /run/ferrite/tls/tls.key }
{{- end }}
{{- range .Values.extraEnv }}
{{- /* Kubernetes rejects a value that is not a string. */}}
{{- $isValid := or (not (hasKey . "value")) (kindIs "string" .value) }}
- {{ ternary . (dict "name" .name "value" (toJson .value)) $isValid | toJson }}
{{- end }}
{{- end }}
