# For each rule of deploy/alerts.yml the state that it is for, and that it fires then:
#   promtool test rules tests/project/deploy/alert_states.yml
rule_files: [../../../deploy/alerts.yml]
evaluation_interval: 1m

tests:
  - name: all is well
    interval: 1m
    input_series:
      - {series: 'up{job="kv", instance="a"}', values: "1x30"}
      - {series: 'up{job="kv", instance="b"}', values: "1x30"}
      - {series: 'up{job="other", instance="c"}', values: "0x30"}
      - {series: 'kv_up{job="kv", instance="a"}', values: "1x30"}
      - {series: 'kv_up{job="kv", instance="b"}', values: "1x30"}
      - {series: 'kv_is_primary{instance="a"}', values: "1x30"}
      - {series: 'kv_is_primary{instance="b"}', values: "0x30"}
    alert_rule_test:
      - {eval_time: 30m, alertname: NoNodeAnswers}
      - {eval_time: 30m, alertname: NodeIsDown}
      - {eval_time: 30m, alertname: NothingIsServed}
      - {eval_time: 30m, alertname: NotOnePrimary}

  - name: all nodes are down, for longer than Prometheus takes an old figure for a new one
    interval: 1m
    input_series:
      - {series: 'up{job="kv", instance="a"}', values: "1x5 0x30"}
      - {series: 'kv_up{job="kv", instance="a"}', values: "1x5 stale"}
    alert_rule_test:
      - eval_time: 20m
        alertname: NoNodeAnswers
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "Prometheus gets figures from no node"
              description: "All nodes are down, or Prometheus looks in the wrong place, or it is not let in. Run kv-cluster status to tell which."
      - eval_time: 20m
        alertname: NodeIsDown
        exp_alerts:
          - exp_labels: {severity: warning, job: kv, instance: a}
            exp_annotations:
              summary: "a does not answer"
              description: "Its process has ended, or its machine is off or can't be reached. kv-cluster status says what to do."

  - name: a pod was deleted, and another job has a target that is down
    interval: 1m
    input_series:
      - {series: 'up{job="kv", instance="a"}', values: "1x30"}
      - {series: 'up{job="other", instance="c"}', values: "0x30"}
      - {series: 'kv_problem{job="kv", instance="a", code="NODE_DOWN", member="kv-2"}', values: "1x30"}
    alert_rule_test:
      - eval_time: 20m
        alertname: NodeIsDown
        exp_alerts:
          - exp_labels: {severity: warning, job: kv, instance: kv-2, member: kv-2}
            exp_annotations:
              summary: "kv-2 does not answer"
              description: "Its process has ended, or its machine is off or can't be reached. kv-cluster status says what to do."

  - name: of two releases with one name, only one serves
    interval: 1m
    input_series:
      - {series: 'kv_up{job="kv", namespace="shop", instance="a"}', values: "0x30"}
      - {series: 'kv_up{job="kv", namespace="blog", instance="b"}', values: "1x30"}
      - {series: 'kv_is_primary{job="kv", namespace="shop", instance="a"}', values: "0x30"}
      - {series: 'kv_is_primary{job="kv", namespace="blog", instance="b"}', values: "1x30"}
    alert_rule_test:
      - {eval_time: 10m, alertname: NodeIsNotReady}
      - eval_time: 10m
        alertname: NothingIsServed
        exp_alerts:
          - exp_labels: {severity: critical, job: kv, namespace: shop, instance: a}
            exp_annotations:
              summary: "a serves nothing, not even through a primary"
              description: "STATUS says why. Most often a majority of the nodes is down or cut off. Start the missing nodes."
      - eval_time: 10m
        alertname: NotOnePrimary
        exp_alerts:
          - exp_labels: {severity: critical, job: kv, namespace: shop}
            exp_annotations:
              summary: "0 nodes say that they are the primary"
              description: "Too few nodes run, or they form two clusters: run kv-cluster status. If you run several clusters, give each a job or a namespace of its own."

  - name: the last of three nodes runs
    interval: 1m
    input_series:
      - {series: 'kv_up{instance="a"}', values: "0x30"}
      - {series: 'kv_is_primary{instance="a"}', values: "0x30"}
      - {series: 'kv_failures_tolerated{instance="a"}', values: "0x30"}
    alert_rule_test:
      - eval_time: 10m
        alertname: NothingIsServed
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations:
              summary: "a serves nothing, not even through a primary"
              description: "STATUS says why. Most often a majority of the nodes is down or cut off. Start the missing nodes."
      - eval_time: 10m
        alertname: NotOnePrimary
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "0 nodes say that they are the primary"
              description: "Too few nodes run, or they form two clusters: run kv-cluster status. If you run several clusters, give each a job or a namespace of its own."
      - eval_time: 10m
        alertname: NoFailureTolerated
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "The next failure ends the service"
              description: "A node or a link is missing. kv-cluster status names it."

  - name: the primary changes every ten minutes
    interval: 1m
    input_series:
      - {series: 'kv_leader_changes_total{instance="a"}', values: "1x9 2x9 3x9 4x9 5x9 6x9 7x9 8x9"}
    alert_rule_test:
      - eval_time: 60m
        alertname: ManyElections
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "6 new primaries within an hour"
              description: "Rolling restarts count too. Otherwise look for a slow disk or a busy node with kv-cluster top. If the machines stall, raise --min-silence-timeout."

  - name: a disk that takes half a second, and is nearly full
    interval: 1m
    input_series:
      - {series: 'kv_log_write_duration_seconds_bucket{instance="a", le="0.262144"}', values: "0x30"}
      - {series: 'kv_log_write_duration_seconds_bucket{instance="a", le="0.524288"}', values: "0+60x30"}
      - {series: 'kv_log_write_duration_seconds_bucket{instance="a", le="+Inf"}', values: "0+60x30"}
      - {series: 'kv_request_duration_seconds_bucket{kind="write", le="0.262144"}', values: "0x30"}
      - {series: 'kv_request_duration_seconds_bucket{kind="write", le="0.524288"}', values: "0+60x30"}
      - {series: 'kv_request_duration_seconds_bucket{kind="write", le="+Inf"}', values: "0+60x30"}
      - {series: 'kv_disk_free_bytes{instance="a"}', values: "1073741824x30"}
    alert_rule_test:
      - eval_time: 20m
        alertname: DiskIsSlow
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "The log of a waits 0.1 s for its disk"
              description: "Every write waits for a majority of the disks. Keep other programs off this one, or move to an SSD."
      - eval_time: 20m
        alertname: RequestsAreSlow
        exp_alerts:
          - exp_labels: {severity: warning, kind: write}
            exp_annotations:
              summary: "One of a hundred writes takes more than 0.25 s"
              description: "kv-cluster top names a likely cause. SLOWLOG GET and LATENCY HISTOGRAM tell more."
      - eval_time: 20m
        alertname: DiskIsAlmostFull
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "a has 1GiB left for its log"
              description: "Writes are refused when there is no room. Delete old backups, or enlarge the volume."

  - name: one node's loop is busy, and clients queue at another
    interval: 1m
    input_series:
      - {series: 'kv_event_loop_busy_seconds_total{instance="a"}', values: "0+57x45"}
      - {series: 'kv_event_loop_busy_seconds_total{instance="b"}', values: "0+20x45"}
      - {series: 'kv_queued_clients{instance="b"}', values: "6x45"}
    alert_rule_test:
      - eval_time: 40m
        alertname: NodeIsSaturated
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "a has had no processor time to spare for half an hour"
              description: "kv-cluster top names the clients and commands that keep it busy."
          - exp_labels: {severity: warning, instance: b}
            exp_annotations:
              summary: "b has had no processor time to spare for half an hour"
              description: "kv-cluster top names the clients and commands that keep it busy."

  - name: one node is not ready
    interval: 1m
    input_series:
      - {series: 'kv_up{job="kv", instance="a"}', values: "1x30"}
      - {series: 'kv_up{job="kv", instance="b"}', values: "0x30"}
    alert_rule_test:
      - {eval_time: 10m, alertname: NothingIsServed}
      - eval_time: 10m
        alertname: NodeIsNotReady
        exp_alerts:
          - exp_labels: {severity: warning, job: kv, instance: b}
            exp_annotations:
              summary: "b is not ready, while other nodes serve"
              description: "STATUS says why: it is catching up, is cut off, or its disk takes no writes."

  - name: no backup has succeeded for hours
    interval: 1m
    input_series:
      - {series: 'kv_problem{instance="a", member="node3", code="BACKUP_OLD", severity="warning"}', values: "1x70"}
    alert_rule_test:
      - {eval_time: 65m, alertname: NodeHasTrouble}
      - eval_time: 65m
        alertname: BackupIsOld
        exp_alerts:
          - exp_labels: {severity: critical, member: node3, code: BACKUP_OLD}
            exp_annotations:
              summary: "node3 has the problem BACKUP_OLD"
              description: "kv-cluster status says what is wrong, and what to do."

  - name: the nodes report problems, and two of them the same one
    interval: 1m
    input_series:
      - {series: 'kv_problem{instance="b", member="node3", code="PAUSED", severity="critical"}', values: "1x30"}
      - {series: 'kv_problem{instance="a", member="node3", code="OLD_VERSION", severity="info"}', values: "1x30"}
      - {series: 'kv_problem{instance="a", member="node3", code="PAUSED", severity="critical"}', values: "1x30"}
      - {series: 'kv_problem{instance="a", member="node3", code="DISK_STUCK", severity="critical"}', values: "1x30"}
      - {series: 'kv_problem{instance="a", member="node3", code="CANT_CATCH_UP", severity="warning"}', values: "1x30"}
      - {series: 'kv_problem{instance="a", member="node3", code="NODE_SLOW", severity="warning"}', values: "1x30"}
      - {series: 'kv_problem{instance="a", member="node3", code="LINK_CUT", severity="warning"}', values: "1x30"}
      - {series: 'kv_problem{instance="a", member="node3", code="MEMORY_LOW", severity="warning"}', values: "1 1 stale 1 1 stale 1 1 stale 1 1"}
      - {series: 'kv_problem{instance="a", member="node3", code="MEMORY_FULL", severity="critical"}', values: "_ _ 1 stale _ 1 stale _ 1 stale"}
      - {series: 'kv_rejected_connections_total{instance="a"}', values: "0x7 5x9"}
      - {series: 'kv_problem{instance="a", member="node3", code="BACKUP_FAILS", severity="warning"}', values: "1x30"}
      - {series: 'kv_problem{instance="a", member="node3", code="LUA_MISSING", severity="warning"}', values: "1x30"}
      - {series: 'kv_problem{instance="a", member="node3", code="CERTIFICATE", severity="warning"}', values: "1x30"}
    alert_rule_test:
      - eval_time: 10m
        alertname: RequestsAreRefused
        exp_alerts:
          - exp_labels: {severity: critical, member: node3, code: PAUSED}
            exp_annotations:
              summary: "node3 has the problem PAUSED"
              description: "kv-cluster status says what is wrong, and what to do."
      - eval_time: 10m
        alertname: DiskIsStuck
        exp_alerts:
          - exp_labels: {severity: warning, member: node3, code: DISK_STUCK}
            exp_annotations:
              summary: "node3 has the problem DISK_STUCK"
              description: "kv-cluster status says what is wrong, and what to do."
      - eval_time: 10m
        alertname: MemberLags
        exp_alerts:
          - exp_labels: {severity: warning, member: node3, code: CANT_CATCH_UP}
            exp_annotations:
              summary: "node3 has the problem CANT_CATCH_UP"
              description: "kv-cluster status says what is wrong, and what to do."
      - eval_time: 10m
        alertname: MemberIsSlow
        exp_alerts:
          - exp_labels: {severity: warning, member: node3, code: NODE_SLOW}
            exp_annotations:
              summary: "node3 has the problem NODE_SLOW"
              description: "kv-cluster status says what is wrong, and what to do."
      - eval_time: 10m
        alertname: LinkIsCut
        exp_alerts:
          - exp_labels: {severity: warning, member: node3, code: LINK_CUT}
            exp_annotations:
              summary: "node3 has the problem LINK_CUT"
              description: "kv-cluster status says what is wrong, and what to do."
      - eval_time: 10m
        alertname: MemoryIsAlmostFull
        exp_alerts:
          - exp_labels: {severity: warning, member: node3}
            exp_annotations:
              summary: "node3 has the problem MEMORY_LOW or MEMORY_FULL"
              description: "kv-cluster status says what is wrong, and what to do."
      - eval_time: 10m
        alertname: MemberLacksDependency
        exp_alerts:
          - exp_labels: {severity: warning, member: node3, code: LUA_MISSING}
            exp_annotations:
              summary: "node3 has the problem LUA_MISSING"
              description: "Its Python lacks a package, perhaps after an upgrade of the system. Create its virtual environment again, install requirements.txt and lupa there, and restart the node."
      - eval_time: 10m
        alertname: BackupFailed
        exp_alerts:
          - exp_labels: {severity: warning, member: node3, code: BACKUP_FAILS}
            exp_annotations:
              summary: "node3 has the problem BACKUP_FAILS"
              description: "kv-cluster status says what is wrong, and what to do."
      - eval_time: 10m
        alertname: NodeHasTrouble
        exp_alerts:
          - exp_labels: {severity: warning, member: node3, code: CERTIFICATE}
            exp_annotations:
              summary: "node3 has the problem CERTIFICATE"
              description: "kv-cluster status says what is wrong, and what to do."
      - eval_time: 10m
        alertname: ClientsWereRefused
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "a has refused connections"
              description: "It was full of clients, perhaps only for a moment between two scrapes. Look for a connection leak with kv-cluster top."
