{{- define "ferrite.backupContainer" -}}
{{ include "ferrite.jobContainer" . }}
env:
  - { name: JOB_NAME, valueFrom: { fieldRef: { fieldPath: "metadata.labels['batch.kubernetes.io/job-name']" } } }
  {{- include "ferrite.env" . | nindent 2 }}
{{- with .Values.backup.secretName }}
envFrom:
  - secretRef: { name: {{ quote . }} }
{{- end }}
volumeMounts: {{- include "ferrite.mounts" . | nindent 2 }}
  {{- if .Values.backup.keySecretName }}
  - { name: backup-key, mountPath: /run/ferrite/backup-key }
  {{- end }}
{{- end }}

{{- if .Values.backup.schedule }}
{{- $url := required "backup.schedule requires backup.url" .Values.backup.url }}
{{- if regexMatch "[?&][a-z_-]*(key|token)=" $url }}
{{- fail "backup.url goes into the CronJob; put credentials into the Secret backup.secretName" }}
{{- end }}
{{- $keyFlag := "" }}
{{- $plainFlag := "" }}
{{- if .Values.backup.keySecretName }}
{{- $keyFlag = ", --encryption-key-file, /run/ferrite/backup-key/backup.key" }}
{{- else if .Values.backup.allowUnencrypted }}
{{- $plainFlag = ", --allow-unencrypted" }}
{{- else }}
{{- $options := include "ferrite.options" .Values.config | fromJson }}
{{- if ne (dig "security.encryption.master-key.type" "plaintext" $options) "plaintext" }}
{{- fail "the master key does not encrypt backups; set backup.keySecretName, or backup.allowUnencrypted=true" }}
{{- end }}
{{- end }}
{{- $seconds := include "ferrite.seconds" (list "backup.deadlineSeconds" .Values.backup.deadlineSeconds 43200) }}
{{- $query := regexFind "[?].*" $url }}
{{- /* The directory has the job's name, so a repeated container resumes its backup, or finds it finished. */}}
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
      # A job that never ended would block all later backups.
      activeDeadlineSeconds: {{ $seconds }}
      template:
        metadata:
          labels: {{- include "ferrite.podLabels" . | nindent 12 }}
        spec:
          {{- include "ferrite.pod" . | nindent 10 }}
            {{- /* That template ends with the list of volumes. */}}
            {{- with .Values.backup.keySecretName }}
            - name: backup-key
              secret: { secretName: {{ quote . }}, defaultMode: 0440 }
            {{- end }}
          restartPolicy: OnFailure
          {{- /* Old backups are deleted only after a new one has succeeded. */}}
          {{ ternary "containers" "initContainers" (empty .Values.backup.keep) }}:
            - name: create
              command: [ferrite, ctl, backup, create, --allow-empty, --allow-existing,
                --to, {{ quote $target }}{{ $keyFlag }}{{ $plainFlag }}]
              {{- include "ferrite.backupContainer" . | nindent 14 }}
          {{- if .Values.backup.keep }}
          containers:
            - name: prune
              command: [ferrite, ctl, backup, prune, --yes, --keep, {{ quote .Values.backup.keep }},
                {{ quote $url }}{{ $keyFlag }}]
              {{- include "ferrite.backupContainer" . | nindent 14 }}
          {{- end }}
{{- end }}
