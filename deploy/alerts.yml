# Alerts for Prometheus. deploy/README.md ("Prometheus and Grafana") installs them, and docs/TROUBLESHOOTING.md
# says what to do about each. The first two rules are for nodes that are down: these send no metrics.
groups:
  - name: kv-store
    rules:
      - alert: NoNodeAnswers
        expr: absent(kv_up)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus gets figures from no node"
          description: "All nodes are down, or Prometheus looks in the wrong place, or it is not let in."
      - alert: NodeIsDown
        expr: up == 0 and on (job, instance) last_over_time(kv_up[7d])
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Its process has ended, or its machine is off or can't be reached."
      # Give each cluster a job of its own, or one that serves hides one that does not.
      - alert: NothingIsServed
        expr: kv_up == 0 unless on (job) kv_up == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} serves nothing, not even through a primary"
          description: "STATUS says why. Most often a majority of the nodes is down or cut off."
      - alert: NotOnePrimary
        expr: sum(kv_is_primary) != 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} nodes say that they are the primary"
          description: "With several clusters, add the label of the cluster to the sum."
      - alert: NoFailureTolerated
        expr: min(kv_failures_tolerated) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The next failure ends the service"
          description: "A node or a link is missing. kv-cluster status names it."
      - alert: MemberLags
        expr: max by (member) (kv_member_lag_entries) > 10000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.member }} is {{ $value }} entries behind"
          description: "Its disk or its network is too slow, or it hangs."
      - alert: NodeIsNotReady
        expr: kv_up == 0 and on (job) kv_up == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is not ready, while other nodes serve"
          description: "STATUS says why: it is catching up, is cut off, or its disk takes no writes."
      - alert: MemberIsSlow
        expr: max by (member) (kv_member_is_slow) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.member }} answers late"
          description: "Its machine is overloaded, or its network is bad."
      - alert: LinkIsCut
        expr: kv_cut_links > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} reaches two nodes that can't reach each other"
          description: "kv-cluster status names them. Check firewalls and certificates."
      - alert: DiskIsStuck
        expr: kv_disk_is_stuck == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} takes no writes"
          description: "It hangs or is full. The node does not count for the majority."
      - alert: ManyElections
        expr: increase(kv_leader_changes_total[1h]) > 3
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} new primaries within an hour"
          description: "A slow disk, a busy machine, or timers that are too short."
      - alert: DiskIsSlow
        expr: histogram_quantile(0.99, rate(kv_log_write_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The log of {{ $labels.instance }} waits 0.1 s for its disk"
          description: "Every write waits for a majority of the disks."
      - alert: RequestsAreSlow
        expr: histogram_quantile(0.99, sum by (le, kind) (rate(kv_request_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "One of a hundred {{ $labels.kind }}s takes more than 0.25 s"
          description: "SLOWLOG GET and LATENCY HISTOGRAM tell more."
      - alert: DiskIsAlmostFull
        expr: kv_disk_free_bytes < 2e9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B left for its log"
          description: "Writes are refused when there is no room."
      - alert: MemoryIsAlmostFull
        expr: kv_max_data_bytes > 0 and kv_data_bytes > 0.9 * kv_max_data_bytes
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The data has reached 90 % of --max-memory"
          description: "Writes are refused at 100 %, unless --max-memory-policy deletes keys."
      - alert: NodeHasTrouble
        expr: kv_has_trouble == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} complains"
          description: "STATUS says about what, and what to do."
      - alert: BackupFailed
        expr: kv_backup_failed == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't make a backup, or its --backup-command fails"
          description: "STATUS says which. The node's log has the command's output."
      # Nodes with a backup directory each know different backups, and the newest counts.
      - alert: BackupIsOld
        expr: min by (job) (kv_backup_age_seconds) > 2 * max by (job) (kv_backup_interval_seconds)
        for: 1h
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has no good backup from the last two intervals"
          description: "Backups fail, or --backup-command fails or is too slow. See kv-cluster status."
