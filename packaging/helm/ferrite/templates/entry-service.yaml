# One address for the whole database. Any ready pod serves it, so it also works from outside the Kubernetes cluster.
{{- /* `helm upgrade --reuse-values` from an earlier chart has no `entry`. */}}
{{- $entry := .Values.entry | default dict }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "ferrite.name" . }}-entry
  labels: {{- include "ferrite.labels" . | nindent 4 }}
  annotations: {{ $entry.annotations | default dict | toJson }}
spec:
  type: {{ $entry.type | default "ClusterIP" | quote }}
  selector: {{- include "ferrite.selector" . | nindent 4 }}
  ports:
    - { name: entry, port: 2370, targetPort: entry }
