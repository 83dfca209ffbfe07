# Alerts for Prometheus; docs/how-to/monitor.md explains each. Scrape the status port of every process as job "ferrite".
groups:
  - name: ferrite
    rules:
      - alert: FerriteDown
        expr: up{job="ferrite"} == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} is down"
      - alert: FerriteNotReady
        expr: ferrite_server_ready == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} is not ready: see /ready and its log"
      - alert: FerritePlacementDriverAlone
        expr: ferrite_pd_leader_known == 0
        for: 1m
        annotations:
          summary: "PD on {{ $labels.instance }} has no leader: check the other members and the network"
      - alert: FerriteRegionsDown
        expr: ferrite_pd_regions_down > 0
        for: 1m
        annotations:
          summary: "{{ $value }} regions have no quorum: see `ferrite ctl store`"
      - alert: FerriteStoreSilent
        expr: ferrite_pd_silent_stores > 0 or ferrite_raftstore_silent_stores > 0
        for: 2m
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $value }} stores: see `ferrite ctl store`"
      - alert: FerriteCopiesMissing
        expr: ferrite_pd_regions_lacking > 0
        for: 1h
        annotations:
          summary: "{{ $value }} regions are under-replicated: see `ferrite ctl rule check`"
      - alert: FerriteCertificateEnds
        expr: ferrite_server_certificate_end_timestamp_seconds - time() < 30 * 24 * 3600
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
      - alert: FerriteDiskFull
        expr: ferrite_server_disk_free_bytes / ferrite_server_disk_capacity_bytes < 0.2
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left: add a store or free up space"
      - alert: FerriteDiskFullSoon
        expr: predict_linear(ferrite_server_disk_free_bytes[6h], 24 * 3600) < 0
        for: 1h
        annotations:
          summary: "the disk of {{ $labels.instance }} will be full within a day"
      - alert: FerriteCorruption
        expr: ferrite_raftstore_corrupt_replicas + ferrite_raftstore_corrupt_metadata > 0
        for: 10m
        annotations:
          summary: "{{ $labels.instance }} has corruption that it has not repaired: see `ferrite ctl status`"
      - alert: FerriteDiskSlow
        expr: histogram_quantile(0.99, rate(ferrite_raftstore_log_write_seconds_bucket[5m])) > 0.05
        for: 10m
        annotations:
          summary: "a log write on {{ $labels.instance }} takes {{ $value | humanizeDuration }}, and every write waits for it"
      - alert: FerriteWritesStall
        expr: rate(ferrite_engine_stall_seconds_count[5m]) > 0
        for: 10m
        annotations:
          summary: "writes come faster than the disk of {{ $labels.instance }} takes them"
      - alert: FerriteRefusesRequests
        expr: rate(ferrite_server_requests_refused_total{reason="queue"}[5m]) > 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} has more requests than it admits"
      - alert: FerriteStoreUnreachable
        expr: rate(ferrite_server_raft_messages_dropped_total{reason="broken"}[5m]) > 1
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} cannot reach another store: network, DNS or certificates"
      - alert: FerriteLocksWait
        expr: ferrite_txn_lock_waiters > 100
        for: 5m
        annotations:
          summary: "transactions wait for each other on {{ $labels.instance }}: see `ferrite ctl locks`"
      - alert: FerriteBackupOld
        expr: time() - max by (job) (ferrite_pd_last_backup_timestamp_seconds > 0) > 26 * 3600
        for: 5m
        annotations:
          summary: "the last successful backup is {{ $value | humanizeDuration }} old: see `ferrite ctl job` and PD's log"
      - alert: FerriteJobUnfinished
        expr: max by (job) (ferrite_pd_unfinished_jobs) > 0
        for: 5m
        annotations:
          summary: "a restore or migration has left its keys partly written: see `ferrite ctl job`"
