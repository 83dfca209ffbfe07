{{- $name := include "ferrite.name" . }}
{{- $labels := merge (include "ferrite.labels" . | fromYaml) .Values.monitoring.labels }}
{{- if .Values.monitoring.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {{- include "ferrite.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: status
      {{- if .Values.tls.secretName }}
      {{- $secret := required "with TLS, monitoring.enabled requires monitoring.secretName" .Values.monitoring.secretName }}
      scheme: https
      tlsConfig:
        # Prometheus connects to IP addresses, and all pods share one certificate.
        serverName: {{ $name }}-0.{{ include "ferrite.domain" . }}
        ca: { secret: { name: {{ quote $secret }}, key: ca.crt } }
        cert: { secret: { name: {{ quote $secret }}, key: tls.crt } }
        keySecret: { name: {{ quote $secret }}, key: tls.key }
      {{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec:
  {{- /* The operator names the job after the PodMonitor. */}}
  {{- $job := printf "job=\"%s/%s\"" .Release.Namespace $name }}
  {{- .Files.Get "monitoring/alerts.yml" | replace "job=\"ferrite\"" $job | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.grafanaDashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-grafana
  labels: {{ toJson (merge (dict "grafana_dashboard" "1") $labels) }}
data:
  ferrite.json: {{ .Files.Get "monitoring/grafana.json" | toJson }}
{{- end }}
