{{- /* The hook exists only in an upgrade that removes pods, because other upgrades must work while the cluster is down. */ -}}
{{- $seconds := include "ferrite.seconds" (list "scaleDownSeconds" .Values.scaleDownSeconds 7200) }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "ferrite.name" .) }}
{{- if gt (dig "spec" "replicas" 0 $installed | int) (int .Values.replicas) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "ferrite.name" . }}-scale-down
  labels: {{- include "ferrite.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  activeDeadlineSeconds: {{ $seconds }}
  template:
    metadata:
      labels: {{- include "ferrite.podLabels" . | nindent 8 }}
    spec:
      {{- include "ferrite.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: drain
          {{- include "ferrite.jobContainer" . | nindent 10 }}
          command: [bash, /run/ferrite/config/scale-down.sh, {{ int .Values.replicas | quote }}]
          env:
            - { name: DOMAIN, value: {{ include "ferrite.domain" . | quote }} }
            {{- include "ferrite.env" . | nindent 12 }}
          volumeMounts: {{- include "ferrite.mounts" . | nindent 12 }}
{{- end }}
