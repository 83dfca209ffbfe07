replicas: 4
tls:
  secretName: ferrite-tls
placement:
  zones: true
config:
  server: { disk-reserve: 16MiB, split-qps: 1000000 }
  # Fewer elections on a busy machine.
  raft: { election-ticks: 30 }
  backup: { local-dir: /run/backups }
  security: { encryption: { master-key: { type: file, path: /run/keys/master.key } } }
podLabels: { azure.workload.identity/use: true }
extraEnv:
  - { name: AZURE_STORAGE_ACCOUNT, value: account }
extraVolumes:
  - { name: keys, secret: { secretName: master-key } }
  - { name: backups, persistentVolumeClaim: { claimName: backups } }
extraVolumeMounts:
  - { name: keys, mountPath: /run/keys }
  - { name: backups, mountPath: /run/backups }
monitoring:
  enabled: true
  secretName: prometheus-tls
  grafanaDashboard: true
backup:
  schedule: "0 3 * * *"
  url: /run/backups
  keep: 14d
  keySecretName: backup-key
