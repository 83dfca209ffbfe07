apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "ferrite.name" . }}
  labels: {{- include "ferrite.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "ferrite.selector" . | nindent 6 }}
