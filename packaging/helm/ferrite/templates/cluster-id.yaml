{{- $name := printf "%s-cluster" (include "ferrite.name" .) }}
# The pods record the cluster's ID here. While it is set, pods that have lost their volumes create no new, empty cluster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "ferrite.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- include "ferrite.labels" . | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "ferrite.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - { kind: ServiceAccount, name: {{ include "ferrite.name" . }}, namespace: {{ quote .Release.Namespace }} }
