{{- /* Each Secret of a destination or a source is mounted in a directory of its own. */ -}}
{{- define "ferrite.agentConfig" -}}
{{- $agent := .Values.agent }}
{{- $masterKey := include "ferrite.options" .Values.config | fromJson | dig "security.encryption.master-key.type" "plaintext" -}}
[agent]
pd-addr = {{ include "ferrite.pdAddresses" . | splitList "," | toJson }}
max-jobs = {{ default 2 $agent.maxJobs | int }}
max-followers = {{ default 8 $agent.maxFollowers | int }}
{{- if .Values.tls.secretName }}
{{ include "ferrite.agentTls" "/run/ferrite/tls" }}
{{- end }}
{{- range $name, $_ := $agent.destinations }}
[[destinations]]
name = {{ toJson $name }}
url = {{ required (printf "agent.destinations.%s requires a url" $name) .url | toJson }}
{{- if regexMatch "[?&][a-z_-]*(key|token)=" .url }}
{{- fail (printf "agent.destinations.%s.url goes into a ConfigMap; put credentials into the Secret agent.secretName" $name) }}
{{- end }}
{{- if .keySecretName }}
encryption-key-file = "/run/ferrite/secrets/{{ .keySecretName }}/backup.key"
{{- else if and (ne $masterKey "plaintext") (not .allowUnencrypted) }}
{{- fail (printf "the master key does not encrypt backups; set agent.destinations.%s.keySecretName, or allowUnencrypted" $name) }}
{{- end }}
{{- end }}
{{- range $name, $_ := $agent.sources }}
[[sources]]
name = {{ toJson $name }}
pd-addr = {{ required (printf "agent.sources.%s requires pdAddr" $name) .pdAddr | toStrings | toJson }}
{{- with .tlsSecretName }}
{{ include "ferrite.agentTls" (printf "/run/ferrite/secrets/%s" .) }}
{{- end }}
{{- end }}
{{- end }}

{{- define "ferrite.agentTls" -}}
ca-path = "{{ . }}/ca.crt"
cert-path = "{{ . }}/tls.crt"
key-path = "{{ . }}/tls.key"
{{- end }}

{{- /* Values that are reused from an earlier chart lack the defaults. */}}
{{- $agent := default dict .Values.agent }}
{{- if or $agent.destinations $agent.sources }}
{{- $resources := dict "requests" (dict "cpu" "100m" "memory" "256Mi") "limits" (dict "memory" "2Gi") }}
{{- $selector := set (include "ferrite.labels" . | fromYaml) "app.kubernetes.io/component" "agent" }}
{{- $secrets := list }}
{{- range $agent.destinations }}{{ $secrets = append $secrets .keySecretName }}{{ end }}
{{- range $agent.sources }}{{ $secrets = append $secrets .tlsSecretName }}{{ end }}
{{- $secrets = compact $secrets | uniq }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ferrite.name" . }}-agent
  labels: {{- include "ferrite.labels" . | nindent 4 }}
data:
  agent.toml: |
    {{- include "ferrite.agentConfig" . | nindent 4 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "ferrite.name" . }}-agent
  labels: {{- include "ferrite.labels" . | nindent 4 }}
spec:
  replicas: {{ dig "replicas" 2 $agent | int }}
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      labels: {{- include "ferrite.podLabels" . | nindent 8 }}
        app.kubernetes.io/component: agent
      annotations:
        ferrite/config-checksum: {{ include "ferrite.agentConfig" . | sha256sum | quote }}
    spec:
      {{- include "ferrite.pod" . | nindent 6 }}
        {{- /* That template ends with the list of volumes. */}}
        - name: agent
          configMap: { name: {{ include "ferrite.name" . }}-agent }
        {{- range $index, $secret := $secrets }}
        - name: agent-secret-{{ $index }}
          secret: { secretName: {{ quote $secret }}, defaultMode: 0440 }
        {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: {{ toJson $selector }} }
      containers:
        - name: agent
          command: [ferrite, agent, --config, /run/ferrite/agent/agent.toml]
          {{- include "ferrite.container" . | nindent 10 }}
          resources: {{ default $resources $agent.resources | toJson }}
          env: {{- include "ferrite.env" . | nindent 12 }}
          {{- with $agent.secretName }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          volumeMounts: {{- include "ferrite.mounts" . | nindent 12 }}
            - { name: agent, mountPath: /run/ferrite/agent }
            {{- range $index, $secret := $secrets }}
            - { name: agent-secret-{{ $index }}, mountPath: /run/ferrite/secrets/{{ $secret }} }
            {{- end }}
{{- end }}
