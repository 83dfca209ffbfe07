{{- if .Values.finishUpgrade }}
{{- $seconds := include "ferrite.seconds" (list "finishUpgradeSeconds" .Values.finishUpgradeSeconds 240) | int }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "ferrite.name" . }}-finish
  labels: {{- include "ferrite.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  # The command ends first and logs its reason. This limit also covers a pod that never starts.
  activeDeadlineSeconds: {{ add $seconds 50 }}
  template:
    metadata:
      labels: {{- include "ferrite.podLabels" . | nindent 8 }}
    spec:
      {{- include "ferrite.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: finish
          {{- include "ferrite.jobContainer" . | nindent 10 }}
          command: [ferrite, ctl, upgrade, finish, --yes, --wait, {{ printf "%ds" $seconds | quote }}]
          env: {{- include "ferrite.env" . | nindent 12 }}
          volumeMounts: {{- include "ferrite.mounts" . | nindent 12 }}
{{- end }}
