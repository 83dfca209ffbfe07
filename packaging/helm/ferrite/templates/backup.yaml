{{- define "ferrite.backupContainer" -}}
{{ include "ferrite.container" . }}
env:
  - { name: JOB_NAME, valueFrom: { fieldRef: { fieldPath: "metadata.labels['batch.kubernetes.io/job-name']" } } }
  {{- include "ferrite.env" . | nindent 2 }}
{{- with .Values.backup.secretName }}
envFrom:
  - secretRef: { name: {{ quote . }} }
{{- end }}
volumeMounts: {{- include "ferrite.mounts" . | nindent 2 }}
{{- end }}

{{- if .Values.backup.schedule }}
{{- $url := required "backup.schedule requires backup.url" .Values.backup.url }}
{{- $query := regexFind "[?].*" $url }}
{{- /* The directory has the job's name, so a restarted container resumes its backup. */}}
{{- $target := printf "%s/$(JOB_NAME)%s" (trimSuffix $query $url | trimSuffix "/") $query }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "ferrite.name" . }}-backup
  labels: {{- include "ferrite.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata:
          labels: {{- include "ferrite.labels" . | nindent 12 }}
        spec:
          {{- include "ferrite.pod" . | nindent 10 }}
          restartPolicy: OnFailure
          {{- /* Old backups are deleted only after a new one has succeeded. */}}
          {{ ternary "containers" "initContainers" (empty .Values.backup.keep) }}:
            - name: create
              command: [ferrite, ctl, backup, create, --allow-empty, --to, {{ quote $target }}]
              {{- include "ferrite.backupContainer" . | nindent 14 }}
          {{- if .Values.backup.keep }}
          containers:
            - name: prune
              command: [ferrite, ctl, backup, prune, --yes, --keep, {{ quote .Values.backup.keep }}, {{ quote $url }}]
              {{- include "ferrite.backupContainer" . | nindent 14 }}
          {{- end }}
{{- end }}
