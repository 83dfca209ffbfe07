# Alerts for Prometheus; docs/reference/health-codes.md explains each.
# Scrape the status port of every process as job "ferrite".
groups:
  # The conditions of `ferrite ctl status`. Every process exports those of the whole cluster. They fire if at least half of
  # the processes agree, so that one process that is cut off does not report an outage.
  - name: ferrite-health
    rules:
      - alert: FerritePdUnreachable
        expr: avg by (job) (ferrite_health_condition{code="pd_unreachable", severity="critical"}) >= 0.5
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No PD member is available: start a majority of them, and check the network"
      - alert: FerritePdNoLeader
        expr: avg by (job) (ferrite_health_condition{code="pd_no_leader", severity="critical"}) >= 0.5
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "PD has no leader, so no transaction can start: start a majority of its members"
      - alert: FerriteNoStores
        expr: avg by (job) (ferrite_health_condition{code="no_stores", severity="critical"}) >= 0.5
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The cluster has no stores"
      - alert: FerriteAllStoresDown
        expr: avg by (job) (ferrite_health_condition{code="store_down", severity="critical"}) >= 0.5
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Every store is down"
      - alert: FerriteRegionsForked
        expr: ferrite_health_condition{code="regions_forked", severity="critical"} == 1
        labels:
          severity: critical
        annotations:
          summary: "Replicas on {{ $labels.instance }} contradict the others: delete no data, and see `ferrite ctl status`"
      - alert: FerritePdForked
        expr: avg by (job) (ferrite_health_condition{code="pd_forked", severity="critical"}) >= 0.5
        labels:
          severity: critical
        annotations:
          summary: "A PD member contradicts its leader: delete no data, and see `ferrite ctl status`"
      - alert: FerriteRegionsUnavailable
        expr: avg by (job) (ferrite_health_condition{code="regions_unavailable", severity="critical"}) >= 0.5
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Regions have no quorum: see `ferrite ctl status` and `ferrite ctl placement rule check`"
      - alert: FerriteRegionsClosed
        expr: avg by (job) (ferrite_health_condition{code="regions_closed", severity="critical"}) >= 0.5
        labels:
          severity: critical
        annotations:
          summary: "A flashback has closed regions, and makes no progress: see `ferrite ctl status`"
      - alert: FerriteSwitchoverUnfinished
        expr: avg by (job) (ferrite_health_condition{code="switchover_unfinished", severity="critical"}) >= 0.5
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A switchover is unfinished, so both clusters may reject writes: see `ferrite ctl status`"
      - alert: FerriteDiskFull
        expr: ferrite_health_condition{code="disk_full", severity="critical"} == 1
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} is full, and the store takes no new data"
      - alert: FerriteWritesBlocked
        expr: avg by (job) (ferrite_health_condition{code="disk_hung", severity="critical"}) >= 0.5
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Disks hang, and too few other nodes can write: see `ferrite ctl status`"
      - alert: FerriteRequestsFailing
        expr: ferrite_health_condition{code="requests_failing", severity="critical"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Requests to {{ $labels.instance }} fail: see `ferrite ctl status`"
      - alert: FerriteEtcdFull
        expr: avg by (job) (ferrite_health_condition{code="etcd_full", severity="critical"}) >= 0.5
        labels:
          severity: critical
        annotations:
          summary: "PD's etcd store is full: delete keys or leases"
      - alert: FerriteAllStoresCorrupt
        expr: avg by (job) (ferrite_health_condition{code="corrupt_replicas", severity="critical"}) >= 0.5
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Every store that is up has corrupt replicas: see `ferrite ctl status`"
      - alert: FerriteCertificateExpired
        expr: ferrite_health_condition{code="certificate_expired", severity="critical"} == 1
        labels:
          severity: critical
        annotations:
          summary: "The certificate of {{ $labels.instance }} has expired"
      - alert: FerriteCaExpired
        expr: ferrite_health_condition{code="ca_expired", severity="critical"} == 1
        labels:
          severity: critical
        annotations:
          summary: "The CA certificate of {{ $labels.instance }} has expired"
      - alert: FerritePdMemberDown
        expr: avg by (job) (ferrite_health_condition{code="pd_member_down", severity="warning"}) >= 0.5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A PD member is down: see `ferrite ctl status`"
      - alert: FerriteStoreDown
        expr: avg by (job) (ferrite_health_condition{code="store_down", severity="warning"}) >= 0.5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A store is down: see `ferrite ctl status`"
      - alert: FerriteLinkBroken
        expr: avg by (job) (ferrite_health_condition{code="link_broken", severity="warning"}) >= 0.5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A running node cannot reach another: see `ferrite ctl status`"
      - alert: FerriteCrashLoop
        expr: avg by (job) (ferrite_health_condition{code="crash_loop", severity="warning"}) >= 0.5
        labels:
          severity: warning
        annotations:
          summary: "A node crashes repeatedly: see `ferrite ctl status`"
      - alert: FerriteNodeNotReady
        expr: ferrite_health_condition{code="node_not_ready", severity="warning"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is not ready: see /ready and its log"
      - alert: FerriteDiskHung
        expr: ferrite_health_condition{code="disk_hung", severity="warning"} == 1
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "A disk of {{ $labels.instance }} does not complete writes: check the kernel log"
      - alert: FerriteDiskDegraded
        expr: ferrite_health_condition{code="disk_slow", severity="warning"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A disk of {{ $labels.instance }} keeps taking 200 ms or more for a sync or a read"
      - alert: FerriteStoreBehind
        expr: ferrite_health_condition{code="store_behind", severity="warning"} == 1
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} started from an old copy of its disk: see `ferrite ctl status`"
      - alert: FerriteMasterKeyLost
        expr: ferrite_health_condition{code="master_key_lost", severity="warning"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot load its master key: do not stop it, and restore or replace the key"
      - alert: FerriteFilesInvalid
        expr: ferrite_health_condition{code="files_invalid", severity="warning"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} could not start again from its files: do not stop it, and see `ferrite ctl status`"
      - alert: FerriteRequestsSlow
        expr: ferrite_health_condition{code="requests_slow", severity="warning"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Requests to {{ $labels.instance }} are slow or need retries"
      - alert: FerriteCorruptReplicas
        expr: ferrite_health_condition{code="corrupt_replicas", severity="warning"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has corrupt replicas that are not rebuilt yet: see `ferrite ctl status`"
      - alert: FerriteCorruptMetadata
        expr: ferrite_health_condition{code="corrupt_metadata", severity="warning"} == 1
        labels:
          severity: warning
        annotations:
          summary: "The metadata of {{ $labels.instance }} is corrupt: replace the store"
      - alert: FerriteDrainStuck
        expr: avg by (job) (ferrite_health_condition{code="drain_stuck", severity="warning"}) >= 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The drain of a store cannot finish: see `ferrite ctl status`"
      - alert: FerriteRuleUnsatisfiable
        expr: avg by (job) (ferrite_health_condition{code="rule_unsatisfiable", severity="warning"}) >= 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A placement rule has too few stores: see `ferrite ctl status`"
      - alert: FerriteRegionsUnderReplicated
        expr: avg by (job) (ferrite_health_condition{code="regions_under_replicated", severity="warning"}) >= 0.5
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Regions are under-replicated: see `ferrite ctl placement rule check`"
      - alert: FerriteLagGrowing
        expr: avg by (job) (ferrite_health_condition{code="lag_growing", severity="warning"}) >= 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A store falls further behind its leaders: check its disk and its network, or reduce the writes"
      - alert: FerriteSingleReplica
        expr: avg by (job) (ferrite_health_condition{code="single_replica", severity="warning"}) >= 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Data has only one replica, although there are several stores: see `ferrite ctl placement rule list`"
      - alert: FerriteZoneDependency
        expr: avg by (job) (ferrite_health_condition{code="zone_dependency", severity="warning"}) >= 0.5
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "The cluster would not survive the loss of a zone: see `ferrite ctl status`"
      - alert: FerriteStoreWithoutZone
        expr: ferrite_health_condition{code="store_without_zone", severity="warning"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no zone, so PD avoids it"
      - alert: FerriteEtcdAlmostFull
        expr: avg by (job) (ferrite_health_condition{code="etcd_full", severity="warning"}) >= 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "PD's etcd store is more than 90% full: delete keys or leases"
      - alert: FerriteKeyspaceFull
        expr: avg by (job) (ferrite_health_condition{code="keyspace_full", severity="warning"}) >= 0.5
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A keyspace is at its space quota, and rejects writes: see `ferrite ctl status`"
      - alert: FerriteDiskLow
        expr: ferrite_health_condition{code="disk_low", severity="warning"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Less than 20% of the disk of {{ $labels.instance }} is free: add a store or free up space"
      - alert: FerriteWriteStall
        expr: ferrite_health_condition{code="write_stall", severity="warning"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Writes outpace compaction on {{ $labels.instance }}: check the disk, or add stores"
      - alert: FerriteGcStalled
        expr: avg by (job) (ferrite_health_condition{code="gc_stalled", severity="warning"}) >= 0.5
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "GC is stalled, and old versions accumulate: see `ferrite ctl gc`"
      - alert: FerriteClockSkew
        expr: ferrite_health_condition{code="clock_skew", severity="warning"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.instance }} is wrong: check NTP"
      - alert: FerriteCertificateExpiring
        expr: ferrite_health_condition{code="certificate_expiring", severity="warning"} == 1
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 30 days"
      - alert: FerriteCaExpiring
        expr: ferrite_health_condition{code="ca_expiring", severity="warning"} == 1
        labels:
          severity: warning
        annotations:
          summary: "The CA certificate of {{ $labels.instance }} expires within 30 days"
      - alert: FerriteNodeUnencrypted
        expr: ferrite_health_condition{code="node_unencrypted", severity="warning"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} writes plain text, while other nodes encrypt: see `ferrite ctl security encryption`"
      - alert: FerriteScheduleUnencrypted
        expr: avg by (job) (ferrite_health_condition{code="schedule_unencrypted", severity="warning"}) >= 0.5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "A schedule writes the data of an encrypted cluster in plain text: see `ferrite ctl status`"
      - alert: FerriteRecoveryPointOld
        expr: avg by (job) (ferrite_health_condition{code="recovery_point_old", severity="warning"}) >= 0.5
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A backup, a log or a standby has failed or is behind: `ferrite ctl status` has the cause"
      - alert: FerriteRehearsalFailed
        expr: avg by (job) (ferrite_health_condition{code="rehearsal_failed", severity="warning"}) >= 0.5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The rehearsal of a backup has failed: see `ferrite ctl status`"
      - alert: FerriteClusterMoved
        expr: avg by (job) (ferrite_health_condition{code="cluster_moved", severity="warning"}) >= 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The schedules are paused after a start at new addresses: see `ferrite ctl status`"
      - alert: FerriteClusterFenced
        expr: avg by (job) (ferrite_health_condition{code="cluster_fenced", severity="warning"}) >= 0.5
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "The cluster rejects clients after a switchover, and does not follow the new primary: see `ferrite ctl status`"
      - alert: FerriteJobUnfinished
        expr: avg by (job) (ferrite_health_condition{code="job_unfinished", severity="warning"}) >= 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A restore or migration has left its keys partly written: see `ferrite ctl job`"
      - alert: FerriteCorruptionRepaired
        expr: ferrite_health_condition{code="corruption_repaired", severity="notice"} == 1
        labels:
          severity: notice
        annotations:
          summary: "{{ $labels.instance }} has repaired corruption: check its disk"
  # What only Prometheus can see: failed scrapes, and trends.
  - name: ferrite
    rules:
      - alert: FerriteDown
        expr: up{job="ferrite"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is down"
      - alert: FerriteAllDown
        expr: max by (job) (up{job="ferrite"}) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Every node is down"
      - alert: FerriteDiskFullSoon
        expr: predict_linear(ferrite_server_disk_free_bytes[6h], 24 * 3600) < 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within a day"
      - alert: FerriteDiskSlow
        expr: histogram_quantile(0.99, rate(ferrite_raftstore_log_write_seconds_bucket[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A log write on {{ $labels.instance }} takes {{ $value | humanizeDuration }}, and every write waits for it"
      - alert: FerriteRefusesRequests
        expr: rate(ferrite_server_requests_refused_total{reason="queue"}[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has more requests than it admits"
      - alert: FerriteStoreUnreachable
        expr: rate(ferrite_server_raft_messages_dropped_total{reason="broken"}[5m]) > 1 or ignoring (reason) ferrite_raftstore_silent_stores > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot reach another store: if none is down, check network, DNS and certificates"
      - alert: FerriteLocksWait
        expr: ferrite_txn_lock_waiters > 100
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Transactions wait for each other on {{ $labels.instance }}: see `ferrite ctl debug locks`"
      - alert: FerriteBackupOld
        # Each schedule has its own limit. Without one, the rule expects a backup each day.
        expr: >-
          min by (job, schedule) (ferrite_pd_schedule_backup_age_seconds)
          > max by (job, schedule) (ferrite_pd_schedule_backup_age_limit_seconds)
          or (time() - max by (job) (ferrite_pd_last_backup_timestamp_seconds > 0) > 26 * 3600
          unless on (job) ferrite_pd_schedule_backup_age_seconds)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The last successful backup{{ with $labels.schedule }} of schedule {{ . }}{{ end }} is {{ $value | humanizeDuration }} old: see `ferrite ctl job` and PD's log"
