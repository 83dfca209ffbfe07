# One StatefulSet holds the pods with and without a PD member. Two sets would be updated at the same time, and could stop two
# replicas of a region.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "ferrite.name" . }}
  labels: {{- include "ferrite.labels" . | nindent 4 }}
  annotations:
    ferrite/pd-members: {{ int .Values.pdMembers | quote }}
    ferrite/storage-size: {{ quote .Values.storage.size }}
spec:
  serviceName: {{ include "ferrite.name" . }}
  replicas: {{ int .Values.replicas }}
  # No pod is ready without a quorum, so they start together. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "ferrite.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "ferrite.podLabels" . | nindent 8 }}
        app.kubernetes.io/component: node
      annotations:
        {{- /* It omits `maintenance`, which must not restart the other pods. */}}
        ferrite/config-checksum: {{ print (include "ferrite.config" .) (.Files.Glob "scripts/*").AsConfig | sha256sum | quote }}
        {{- range $key, $value := .Values.podAnnotations }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
    spec:
      {{- include "ferrite.pod" . | nindent 6 }}
      automountServiceAccountToken: true
      # After the hook, the pod transfers its leaderships and waits for `server.drain`, which is at most a minute.
      terminationGracePeriodSeconds: {{ add .Values.safeToStopSeconds 120 }}
      {{- if .Values.placement.separateMachines }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "ferrite.selector" . | nindent 18 }}
      {{- end }}
      {{- if .Values.placement.zones }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {{- include "ferrite.selector" . | nindent 14 }}
      {{- end }}
      containers:
        - name: ferrite
          {{- include "ferrite.container" . | nindent 10 }}
          command: [bash, /run/ferrite/config/start.sh]
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: POD_IPS, valueFrom: { fieldRef: { fieldPath: status.podIPs } } }
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: POD_HOST, value: "$(POD_NAME).{{ include "ferrite.domain" . }}" }
            - { name: FERRITE_CONFIG, value: /run/ferrite/config/ferrite.toml }
            - { name: PD_MEMBERS, value: {{ int .Values.pdMembers | quote }} }
            - { name: INITIAL_CLUSTER, value: {{ include "ferrite.initialCluster" . | quote }} }
            - { name: FERRITE_CLUSTER_FILE, value: /run/ferrite/tmp/cluster }
            - { name: CLUSTER_ID, valueFrom: { configMapKeyRef: { name: {{ include "ferrite.name" . }}-cluster, key: id, optional: true } } }
            - { name: CLUSTER_ID_PATH, value: namespaces/{{ .Release.Namespace }}/configmaps/{{ include "ferrite.name" . }}-cluster }
            - { name: USE_ZONES, value: {{ quote .Values.placement.zones }} }
            {{- if not (hasKey (include "ferrite.options" .Values.config | fromJson) "server.entry-addr") }}
            - { name: ENTRY_ADDR, value: {{ printf "%s:2370" .Values.listenAddress | quote }} }
            {{- end }}
            {{- include "ferrite.env" . | nindent 12 }}
          ports:
            - { name: entry, containerPort: 2370 }
            - { name: pd, containerPort: 2379 }
            - { name: store, containerPort: 20160 }
            - { name: status, containerPort: 20180 }
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/ferrite }
            {{- include "ferrite.mounts" . | nindent 12 }}
          readinessProbe:
            exec: { command: [bash, /run/ferrite/config/probe.sh, /ready] }
            periodSeconds: 5
            timeoutSeconds: 5
          # The status port responds while a node waits for its key service or for a quorum, so only a hung process is restarted.
          livenessProbe:
            exec: { command: [bash, /run/ferrite/config/probe.sh, /live] }
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
            # A hung process ignores SIGTERM, and would otherwise get the pod's whole grace period.
            terminationGracePeriodSeconds: 30
          {{- /* With fewer than three members or replicas, stopping is never safe. */}}
          {{- if ge (min .Values.pdMembers (include "ferrite.replicasPerRegion" .)) 3 }}
          lifecycle:
            preStop:
              exec: { command: [bash, /run/ferrite/config/pre-stop.sh, {{ int .Values.safeToStopSeconds | quote }}] }
          {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ quote .Values.storage.size }}
