# promtool test rules packaging/monitoring/alerts.test.yml
rule_files:
  - alerts.yml
evaluation_interval: 1m
tests:
  - name: a quiet cluster
    interval: 1m
    input_series:
      - series: up{job="ares", instance="r1"}
        values: 1x20
      - series: ares_raft_is_leader{job="ares", instance="r1"}
        values: 1x20
      - series: ares_raft_is_leader{job="ares", instance="r2"}
        values: 0x20
      - series: ares_raft_lag_entries{job="ares", instance="r1", replica="r2"}
        values: 0 50000 3x18
      - series: ares_disk_free_bytes{job="ares", instance="r1"}
        values: 9e9x20
      - series: ares_disk_full{job="ares", instance="r1"}
        values: 0x20
      - series: ares_nodes{job="ares", instance="r1", state="silent"}
        values: 0 1 1 0x17
      - series: ares_gpus{job="ares", instance="r1", type="h100", state="held"}
        values: 8x20
      - series: ares_pending_jobs{job="ares", instance="r1", reason="SOON"}
        values: 3x20
      - series: ares_plan_seconds_count{job="ares", instance="r1"}
        values: 0+60x20
      - series: ares_pending_jobs{job="ares", instance="r1", reason="GPUS_BUSY"}
        values: 900x20
    alert_rule_test:
      - { eval_time: 20m, alertname: AresReplicaDown }
      - { eval_time: 20m, alertname: AresNoLeader }
      - { eval_time: 20m, alertname: AresReplicaBehind }
      - { eval_time: 20m, alertname: AresDiskLow }
      - { eval_time: 3m, alertname: AresMachinesSilent }
      - { eval_time: 20m, alertname: AresGpusSick }
      - { eval_time: 20m, alertname: AresJobsNotStarted }
  - name: the leader is the last replica
    interval: 1m
    input_series:
      - series: up{job="ares", instance="r1"}
        values: 1x10 0x10
      - series: ares_raft_is_leader{job="ares", instance="r1"}
        values: 1x10 stale
      - series: ares_raft_quorum_silent_seconds{job="ares", instance="r1"}
        values: 0x3 60+60x6 stale
    alert_rule_test:
      - { eval_time: 3m, alertname: AresNoLeader }
      - eval_time: 7m
        alertname: AresNoLeader
        exp_alerts: &no_leader
          - exp_labels: { severity: critical, job: ares }
            exp_annotations: { summary: "No replica leads, so no job can be submitted or started." }
      - { eval_time: 18m, alertname: AresNoLeader, exp_alerts: *no_leader }
  - name: a cluster in trouble
    interval: 1m
    input_series:
      - series: up{job="ares", instance="r3"}
        values: 0x20
      - series: ares_raft_is_leader{job="ares", instance="r1"}
        values: 0x20
      - series: ares_raft_is_leader{job="ares", instance="r2"}
        values: 0x20
      - series: ares_raft_lag_entries{job="ares", instance="r1", replica="r2"}
        values: 50000x20
      - series: ares_disk_free_bytes{job="ares", instance="r1"}
        values: 1e9x20
      - series: ares_disk_full{job="ares", instance="r2"}
        values: 1x20
      - series: ares_nodes{job="ares", instance="r1", state="silent"}
        values: 2x20
      - series: ares_gpus{job="ares", instance="r1", type="h100", state="sick"}
        values: 3x20
      - series: ares_pending_jobs{job="ares", instance="r1", reason="SOON"}
        values: 4x20
      - series: ares_plan_seconds_count{job="ares", instance="r1"}
        values: 70x20
    alert_rule_test:
      - eval_time: 5m
        alertname: AresReplicaDown
        exp_alerts:
          - exp_labels: { severity: warning, job: ares, instance: r3 }
            exp_annotations: { summary: The replica at r3 does not answer. }
      - eval_time: 5m
        alertname: AresNoLeader
        exp_alerts:
          - exp_labels: { severity: critical, job: ares }
            exp_annotations: { summary: "No replica leads, so no job can be submitted or started." }
      - eval_time: 15m
        alertname: AresReplicaBehind
        exp_alerts:
          - exp_labels: { severity: warning, job: ares, instance: r1, replica: r2 }
            exp_annotations: { summary: The replica r2 lacks 50000 entries of the log. }
      - eval_time: 10m
        alertname: AresDiskLow
        exp_alerts:
          - exp_labels: { severity: critical, job: ares, instance: r1 }
            exp_annotations: { summary: The disk of the replica at r1 is nearly full. }
          - exp_labels: { severity: critical, job: ares, instance: r2 }
            exp_annotations: { summary: The disk of the replica at r2 is nearly full. }
      - eval_time: 10m
        alertname: AresMachinesSilent
        exp_alerts:
          - exp_labels: { severity: warning, job: ares, state: silent }
            exp_annotations: { summary: "Machines whose agents are silent: 2." }
      - eval_time: 15m
        alertname: AresGpusSick
        exp_alerts:
          - exp_labels: { severity: warning, job: ares, type: h100, state: sick }
            exp_annotations: { summary: "GPUs of type h100 that take no jobs since they are sick: 3." }
      - eval_time: 10m
        alertname: AresJobsNotStarted
        exp_alerts:
          - exp_labels: { severity: warning, job: ares, instance: r1, reason: SOON }
            exp_annotations: { summary: "Jobs that could start and do not: 4. The planner stands still." }
  - name: a cluster that is used well
    interval: 1m
    input_series:
      - series: ares_gpus{job="ares", instance="r1", type="h100", state="held"}
        values: 80x30
      - series: ares_gpus_held_idle{job="ares", instance="r1", type="h100"}
        values: 8x30
      - series: ares_attempts_ended_total{job="ares", instance="r1", tenant="lab", verdict="succeeded"}
        values: 0+100x30
      - series: ares_attempts_ended_total{job="ares", instance="r1", tenant="lab", verdict="lost"}
        values: 0+4x30
      - series: ares_service_level_ratio{job="ares", instance="r1", tenant="lab"}
        values: 0.95x30
      - series: ares_service_target_ratio{job="ares", instance="r1", tenant="lab"}
        values: 0.95x30
    alert_rule_test:
      - { eval_time: 30m, alertname: AresGpusHeldIdle }
      - { eval_time: 30m, alertname: AresAttemptsLost }
      - { eval_time: 30m, alertname: AresServiceLevelMissed }
  - name: a cluster that wastes its time
    interval: 1m
    input_series:
      - series: ares_gpus{job="ares", instance="r1", type="h100", state="held"}
        values: 80x30
      - series: ares_gpus_held_idle{job="ares", instance="r1", type="h100"}
        values: 9x30
      - series: ares_attempts_ended_total{job="ares", instance="r1", tenant="lab", verdict="succeeded"}
        values: 0+100x30
      - series: ares_attempts_ended_total{job="ares", instance="r1", tenant="lab", verdict="lost"}
        values: 0+6x30
      - series: ares_service_level_ratio{job="ares", instance="r1", tenant="lab"}
        values: 0.9x30
      - series: ares_service_target_ratio{job="ares", instance="r1", tenant="lab"}
        values: 0.95x30
    alert_rule_test:
      - eval_time: 30m
        alertname: AresGpusHeldIdle
        exp_alerts:
          - exp_labels: { severity: info, job: ares, type: h100 }
            exp_annotations: { summary: "GPUs of type h100 that jobs hold and do not use: 9." }
      - eval_time: 30m
        alertname: AresAttemptsLost
        exp_alerts:
          - exp_labels: { severity: warning, job: ares }
            exp_annotations: { summary: Machines or GPUs have ended more than 5 % of the last hour's attempts. }
      - eval_time: 30m
        alertname: AresServiceLevelMissed
        exp_alerts:
          - exp_labels: { severity: warning, job: ares, tenant: lab }
            exp_annotations: { summary: Only 90% of the jobs of lab have started as soon as promised. }
  - name: two attempts are lost while r2 leads, and r1 leads again
    interval: 1m
    input_series:
      - series: ares_attempts_ended_total{job="ares", instance="r1", tenant="lab", verdict="lost"}
        values: 7x9 stale _x9 9x20
      - series: ares_attempts_ended_total{job="ares", instance="r2", tenant="lab", verdict="lost"}
        values: _x10 7 8 9x7 stale
    alert_rule_test:
      - { eval_time: 40m, alertname: AresAttemptsLost }
  - name: a budget that is nearly spent
    interval: 1m
    input_series:
      - series: ares_budget_gpu_seconds{job="ares", instance="r1", tenant="low"}
        values: 100x30
      - series: ares_budget_used_gpu_seconds{job="ares", instance="r1", tenant="low"}
        values: 80x30
      - series: ares_budget_committed_gpu_seconds{job="ares", instance="r1", tenant="low"}
        values: 15x30
      - series: ares_budget_gpu_seconds{job="ares", instance="r1", tenant="ample"}
        values: 100x30
      - series: ares_budget_used_gpu_seconds{job="ares", instance="r1", tenant="ample"}
        values: 80x30
      - series: ares_budget_committed_gpu_seconds{job="ares", instance="r1", tenant="ample"}
        values: 5x30
      - series: ares_budget_gpu_seconds{job="ares", instance="r1", tenant="blocked"}
        values: 0x30
      - series: ares_budget_used_gpu_seconds{job="ares", instance="r1", tenant="blocked"}
        values: 80x30
      - series: ares_budget_committed_gpu_seconds{job="ares", instance="r1", tenant="blocked"}
        values: 0x30
    alert_rule_test:
      - eval_time: 30m
        alertname: AresBudgetLow
        exp_alerts:
          - exp_labels: { severity: warning, job: ares, tenant: low }
            exp_annotations: { summary: "low has used or committed 95% of this month's GPU hours." }
  - name: one deployment stays broken, and another is fixed at once
    interval: 1m
    input_series:
      - series: ares_deployment_failed{job="ares", instance="r1", service="chat"}
        values: 0 1x10
      - series: ares_deployment_failed{job="ares", instance="r1", service="embed"}
        values: 0 1 1 0x8
    alert_rule_test:
      - eval_time: 10m
        alertname: AresDeploymentFailed
        exp_alerts:
          - exp_labels: { severity: warning, job: ares, service: chat }
            exp_annotations: { summary: The newest deployment of service chat does not start. }
  - name: one node reboots, and then another's disk stays full
    interval: 1m
    input_series:
      - series: ares_nodes{job="ares", instance="r1", state="out"}
        values: 1x10 0x10 1x40
      - series: ares_node_disk_fault{job="ares", instance="r1", node="n2", reason="DISK_FULL"}
        values: _x22 1x40
    alert_rule_test:
      - { eval_time: 10m, alertname: AresNodesOut }
      - { eval_time: 24m, alertname: AresNodeDiskFault }
      - eval_time: 30m
        alertname: AresNodeDiskFault
        exp_alerts:
          - exp_labels: { severity: warning, job: ares, node: n2, reason: DISK_FULL }
            exp_annotations: { summary: "Node n2 takes no jobs because of its disk: DISK_FULL." }
      - eval_time: 60m
        alertname: AresNodesOut
        exp_alerts:
          - exp_labels: { severity: warning, job: ares }
            exp_annotations: { summary: "Nodes that are out of service: 1." }
  - name: a few nodes are named, and many are counted
    interval: 1m
    input_series:
      - series: ares_nodes{job="ares", instance="r1", state="silent"}
        values: 1x39 5000x20
      - series: ares_nodes{job="ares", instance="r1", state="out"}
        values: 1x60
      - series: ares_node_unavailable{job="ares", instance="r1", node="n1", state="silent"}
        values: 1x60
      - series: ares_node_unavailable{job="ares", instance="r1", node="n2", state="out"}
        values: 1x60
      - series: ares_gpus{job="ares", instance="r1", type="h100", state="sick"}
        values: 2x60
      - series: ares_node_unhealthy_gpus{job="ares", instance="r1", node="n3", type="h100", state="sick"}
        values: 2x60
      - series: ares_node_unhealthy_gpus{job="ares", instance="r1", node="n4", type="h100", state="missing"}
        values: 1x60
    alert_rule_test:
      - eval_time: 35m
        alertname: AresMachinesSilent
        exp_alerts:
          - exp_labels: { severity: warning, job: ares, state: silent, node: n1 }
            exp_annotations: { summary: Node n1 does not respond. }
      - eval_time: 50m
        alertname: AresMachinesSilent
        exp_alerts:
          - exp_labels: { severity: warning, job: ares, state: silent }
            exp_annotations: { summary: "Machines whose agents are silent: 5000." }
      - eval_time: 35m
        alertname: AresNodesOut
        exp_alerts:
          - exp_labels: { severity: warning, job: ares, node: n2 }
            exp_annotations: { summary: Node n2 is out of service. }
      - eval_time: 35m
        alertname: AresGpusSick
        exp_alerts:
          - exp_labels: { severity: warning, job: ares, state: sick, type: h100, node: n3 }
            exp_annotations: { summary: "GPUs of type h100 on node n3 that take no jobs since they are sick: 2." }
      - eval_time: 35m
        alertname: AresGpusMissing
        exp_alerts:
          - exp_labels: { severity: warning, job: ares, node: n4 }
            exp_annotations: { summary: "GPUs that are missing from node n4: 1." }
  # The test's clock starts at 0, so earlier times are negative.
  - name: r1 took a backup 35.5 hours ago and goes down, and r2's is much older
    interval: 1m
    input_series:
      - series: ares_backup_timestamp_seconds{job="ares", instance="r1"}
        values: -127800x5 stale
      - series: ares_backup_timestamp_seconds{job="ares", instance="r2"}
        values: -900000x100
    alert_rule_test:
      - { eval_time: 80m, alertname: AresBackupOld }
      - eval_time: 100m
        alertname: AresBackupOld
        exp_alerts:
          - exp_labels: { severity: warning, job: ares }
            exp_annotations: { summary: No backup has been saved and verified for 36 hours. }
