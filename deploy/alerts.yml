# Alerts for Prometheus. docs/PRODUCTION.md installs them, and `kv-cluster manual NAME` prints
# each rule. The first group is for what no node can report: silence, and trends.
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
          description: "All nodes are down, or Prometheus looks in the wrong place, or it is not let in. Run kv-cluster status to tell which."
      - alert: NodeIsDown
        # The second part is for a deleted pod, which is no target any more.
        expr: up == 0 and on (job, namespace, instance) last_over_time(kv_up[7d])
          or label_replace(max by (job, namespace, member) (kv_problem{code="NODE_DOWN"}), "instance", "$1", "member", "(.*)")
          unless on (job, namespace) up == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Its process has ended, or its machine is off or can't be reached. kv-cluster status says what to do."
      # Give each cluster a job or a namespace of its own, or one that serves hides one that does not.
      - alert: NothingIsServed
        expr: kv_up == 0 unless on (job, namespace) kv_up == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} serves nothing, not even through a primary"
          description: "STATUS says why. Most often a majority of the nodes is down or cut off. Start the missing nodes."
      - alert: NotOnePrimary
        expr: sum by (job, namespace) (kv_is_primary) != 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} nodes say that they are the primary"
          description: "Too few nodes run, or they form two clusters: run kv-cluster status. If you run several clusters, give each a job or a namespace of its own."
      - alert: NoFailureTolerated
        expr: min by (job, namespace) (kv_failures_tolerated) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The next failure ends the service"
          description: "A node or a link is missing. kv-cluster status names it."
      - alert: NodeIsNotReady
        expr: kv_up == 0 and on (job, namespace) kv_up == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is not ready, while other nodes serve"
          description: "STATUS says why: it is catching up, is cut off, or its disk takes no writes."
      - alert: ManyElections
        expr: increase(kv_leader_changes_total[1h]) > 3
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} new primaries within an hour"
          description: "Rolling restarts count too. Otherwise look for a slow disk or a busy node with kv-cluster top. If the machines stall, raise --min-silence-timeout."
      - alert: ClientsWereRefused
        expr: increase(kv_rejected_connections_total[5m]) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has refused connections"
          description: "It was full of clients, perhaps only for a moment between two scrapes. Look for a connection leak with kv-cluster top."
      - alert: DiskIsSlow
        expr: histogram_quantile(0.99, rate(kv_log_write_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The log of {{ $labels.instance }} waits 0.1 s for its disk"
          description: "Every write waits for a majority of the disks. Keep other programs off this one, or move to an SSD."
      - alert: RequestsAreSlow
        expr: histogram_quantile(0.99, sum by (le, kind) (rate(kv_request_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "One of a hundred {{ $labels.kind }}s takes more than 0.25 s"
          description: "kv-cluster top names a likely cause. SLOWLOG GET and LATENCY HISTOGRAM tell more."
      - alert: NodeIsSaturated
        expr: rate(kv_event_loop_busy_seconds_total[5m]) > 0.85 or avg_over_time(kv_queued_clients[5m]) > 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has had no processor time to spare for half an hour"
          description: "kv-cluster top names the clients and commands that keep it busy."
      - alert: DiskIsAlmostFull
        expr: kv_disk_free_bytes < 2e9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B left for its log"
          description: "Writes are refused when there is no room. Delete old backups, or enlarge the volume."
  # The problems that the nodes report. Every node reports the whole list.
  - name: kv-store-problems
    rules:
      - alert: RequestsAreRefused
        expr: max by (job, namespace, code, member) (kv_problem{severity="critical", code!~"DISK_STUCK"})
        for: 1m
        labels:
          severity: critical
        annotations: &problem
          summary: "{{ $labels.member }} has the problem {{ $labels.code }}"
          description: "kv-cluster status says what is wrong, and what to do."
      - alert: DiskIsStuck
        expr: max by (job, namespace, code, member) (kv_problem{code="DISK_STUCK"})
        for: 1m
        labels:
          severity: warning
        annotations: *problem
      - alert: MemberLags
        expr: max by (job, namespace, code, member) (kv_problem{code=~"CATCHING_UP|CANT_CATCH_UP"})
        for: 5m
        labels:
          severity: warning
        annotations: *problem
      - alert: MemberIsSlow
        expr: max by (job, namespace, code, member) (kv_problem{code="NODE_SLOW"})
        for: 5m
        labels:
          severity: warning
        annotations: *problem
      - alert: LinkIsCut
        expr: max by (job, namespace, code, member) (kv_problem{code="LINK_CUT"})
        for: 5m
        labels:
          severity: warning
        annotations: *problem
      - alert: MemoryIsAlmostFull
        expr: max by (job, namespace, member) (kv_problem{code=~"MEMORY_LOW|MEMORY_FULL"})  # a queue may swing between them
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.member }} has the problem MEMORY_LOW or MEMORY_FULL"
          description: "kv-cluster status says what is wrong, and what to do."
      - alert: MemberLacksDependency
        expr: max by (job, namespace, code, member) (kv_problem{code=~"LUA_MISSING|SCRIPTS_REFUSED|DEPENDENCY_MISSING"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.member }} has the problem {{ $labels.code }}"
          description: "Its Python lacks a package, perhaps after an upgrade of the system. Create its virtual environment again, install requirements.txt there, and restart the node."
      - alert: BackupFailed
        expr: max by (job, namespace, code, member) (kv_problem{code=~"BACKUP_FAILS|BACKUP_COPY_FAILS"})
        for: 5m
        labels:
          severity: warning
        annotations: *problem
      - alert: BackupIsOld
        expr: max by (job, namespace, code, member) (kv_problem{code="BACKUP_OLD"})
        for: 1h
        labels:
          severity: critical
        annotations: *problem
      - alert: NodeHasTrouble
        expr: max by (job, namespace, code, member) (kv_problem{severity="warning", code!~"CATCHING_UP|CANT_CATCH_UP|NODE_SLOW|LINK_CUT|MEMORY_LOW|BACKUP_FAILS|BACKUP_OLD|BACKUP_COPY_FAILS|LUA_MISSING|DEPENDENCY_MISSING"})
        for: 5m
        labels:
          severity: warning
        annotations: *problem
