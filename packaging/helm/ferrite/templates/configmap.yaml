apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ferrite.name" . }}
  labels: {{- include "ferrite.labels" . | nindent 4 }}
data:
  ferrite.toml: |
    {{- include "ferrite.config" . | trim | nindent 4 }}
  maintenance: {{ include "ferrite.maintenance" . | quote }}
  {{- (.Files.Glob "scripts/*").AsConfig | nindent 2 }}
