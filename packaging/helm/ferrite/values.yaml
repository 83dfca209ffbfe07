# docs/operate/kubernetes.md explains how to install and operate this chart.

# The image that you built from packaging/Containerfile. The tag defaults to the chart's appVersion.
image:
  repository: ferrite
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The number of pods. Each runs a store. With three or more, every region has three replicas.
replicas: 3
# How many of the first pods also run a PD member: 1, 3 or 5. It cannot change after the installation.
pdMembers: 3

# Ferrite's configuration by section, as in docs/reference/configuration.md. It overrides the chart's settings. For example:
#   server: { api-version: v2 }
#   security: { encryption: { master-key: { type: file, path: /run/keys/master.key } } }
config: {}

tls:
  # A Secret with ca.crt, tls.crt and tls.key. All pods share the certificate, which must be valid for *.NAME.NAMESPACE.svc,
  # and for each name under which clients dial the Service NAME-entry, such as NAME-entry.NAMESPACE.svc.
  secretName: ""
  # The common name of that certificate.
  nodeName: ferrite-node
  # The common names that may administer the cluster.
  adminNames: [admin]
  # The common names that may only read metrics.
  metricsNames: [prometheus]
# Run without TLS. Everything that reaches a pod can then read and delete all data.
allowInsecure: false
# Use "[::]" in an IPv6 cluster.
listenAddress: 0.0.0.0

# The Service NAME-entry, whose port 2370 serves the whole database. See docs/operate/entry-port.md.
entry:
  # LoadBalancer or NodePort make it reachable from outside. The certificate must cover the name that clients use.
  type: ClusterIP
  annotations: {}

storage:
  size: 100Gi
  # Empty selects the cluster's default class.
  className: ""

# The block cache gets 40% of a memory limit of 2Gi or more, unless `config` sets engine.cache-size or server.memory-limit.
resources:
  requests:
    cpu: "1"
    memory: 4Gi
  limits:
    memory: 4Gi

# The resources of the jobs that drain stores, finish an upgrade and take backups.
jobResources:
  requests:
    cpu: 100m
    memory: 256Mi
  limits:
    memory: 2Gi

# The user of all pods.
user:
  id: 999
  # This group also owns the volumes.
  groupId: 999
  # Set neither ID, for a cluster that assigns them, such as OpenShift.
  assignedByCluster: false

placement:
  # Keep the pods on different machines. Turn it off only for experiments.
  separateMachines: true
  # Spread the pods, and each region's replicas, across zones. The chart then creates a ClusterRole that may get nodes.
  zones: false
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# How long a pod that must stop waits for the other replicas to catch up.
safeToStopSeconds: 300
# How long the job that drains stores may run when `replicas` is lowered. `helm upgrade` fails after that.
scaleDownSeconds: 7200

# The pods that start without their server, for `ferrite ctl offline`, such as [ferrite-1]. Delete a pod to apply a change.
maintenance: []

# Run `ferrite ctl upgrade finish` after each `helm upgrade`. No pod can return to an earlier release afterwards.
finishUpgrade: false
# How long that job waits until all pods run the new image. `helm upgrade` fails after that.
finishUpgradeSeconds: 240

podAnnotations: {}
# For a cloud identity, for example.
serviceAccountAnnotations: {}
# The next four apply to the database pods, the agents and the jobs.
podLabels: {}
# Environment variables in Kubernetes' format, with `name`, and `value` or `valueFrom`.
extraEnv: []
# For a master key or a shared backup directory, for example.
extraVolumes: []
extraVolumeMounts: []

monitoring:
  # Create a PodMonitor and a PrometheusRule. This requires the Prometheus operator.
  enabled: false
  # With TLS: a Secret like tls.secretName, whose certificate has one of tls.metricsNames.
  secretName: ""
  # The labels by which your Prometheus selects them.
  labels: {}
  # Create a ConfigMap for Grafana's dashboard sidecar.
  grafanaDashboard: false

# The pods that run the schedules of `ferrite ctl backup schedule`. They exist once there is a destination or a source.
agent:
  # Any of them takes over from one that fails.
  replicas: 2
  # Each has a `url` without credentials. A Secret in `keySecretName`, whose backup.key has 64 hexadecimal digits, encrypts the
  # backups. If `config` has a master key, a destination needs that Secret or `allowUnencrypted: true`. For example:
  #   offsite: { url: "s3://bucket/ferrite", keySecretName: ferrite-backup-key }
  destinations: {}
  # The clusters of which this one can be a standby. `tlsSecretName` is like tls.secretName, for an admin of the source:
  #   east: { pdAddr: ["east.example.com:2370"], tlsSecretName: east-admin }
  sources: {}
  # A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  secretName: ""
  # The backups, and the log backups and standbys, that each pod runs at once.
  maxJobs: 2
  maxFollowers: 8
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
    limits:
      memory: 2Gi

# A CronJob that takes full backups, but does not verify them. Prefer `agent`.
backup:
  # A cron schedule for full backups, such as "0 3 * * *". Empty disables them.
  schedule: ""
  # Each backup gets a directory below this URL, such as s3://bucket/ferrite. Put no credentials here.
  url: ""
  # A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  secretName: ""
  # Backups below the URL that are older than this are deleted, such as 14d. Empty keeps all.
  keep: ""
  # A Secret whose backup.key has 64 hexadecimal digits. It encrypts the backups, and only the backup jobs mount it.
  keySecretName: ""
  # Permit backups without that key although `config` has a master key.
  allowUnencrypted: false
  # A job that runs for longer than this fails, so that the next one can start.
  deadlineSeconds: 43200
