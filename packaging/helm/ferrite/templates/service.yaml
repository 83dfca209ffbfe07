# Gives each pod a stable name. Pods need each other's names to become ready, so the names exist before that.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "ferrite.name" . }}
  labels: {{- include "ferrite.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "ferrite.selector" . | nindent 4 }}
  ports:
    - { name: pd, port: 2379 }
    - { name: store, port: 20160 }
    - { name: status, port: 20180 }
