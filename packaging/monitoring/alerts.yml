# Alerts on a cluster of Ares, for Prometheus: rule_files of prometheus.yml. docs/admin/monitoring.md says what to do about each.
groups:
  - name: ares
    rules:
      - alert: AresReplicaDown
        expr: up{job="ares"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The replica at {{ $labels.instance }} does not answer.
      - alert: AresNoLeader
        # A leader that has lost its majority does not know that it is over, and replicas that are down tell nothing.
        expr: >-
          count by (job) (up{job="ares"})
          unless on (job) (ares_raft_is_leader == 1 unless on (instance) ares_raft_quorum_silent_seconds > 30)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: No replica leads, so no job can be submitted or started.
      - alert: AresReplicaBehind
        expr: ares_raft_lag_entries > 10000
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The replica {{ $labels.replica }} lacks {{ $value }} entries of the log.
      - alert: AresDiskLow
        expr: ares_disk_free_bytes < 5e9 or ares_disk_full == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The disk of the replica at {{ $labels.instance }} is nearly full.
      - alert: AresMachinesSilent
        # One alert per node, or a single one for more than 20. The same holds for the other alerts on nodes and GPUs.
        expr: >-
          max by (job, state, node) (ares_node_unavailable{state="silent"})
          and on (job) ares_nodes{state="silent"} <= 20
          or on (job) max by (job, state) (ares_nodes{state="silent"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ with $labels.node }}Node {{ . }} does not respond.{{ else }}Machines whose agents are silent: {{ $value }}.{{ end }}
      - alert: AresNodesOut
        expr: >-
          max by (job, node) (ares_node_unavailable{state="out"})
          and on (job) ares_nodes{state="out"} <= 20
          or on (job) max by (job) (ares_nodes{state="out"}) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ with $labels.node }}Node {{ . }} is out of service.{{ else }}Nodes that are out of service: {{ $value }}.{{ end }}
      - alert: AresNodeDiskFault
        expr: max by (job, node, reason) (ares_node_disk_fault) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.node }} takes no jobs because of its disk: {{ $labels.reason }}."
      - alert: AresBackupOld
        # Over a range, because the replica whose host took the last backup may be down.
        expr: time() - max by (job) (max_over_time(ares_backup_timestamp_seconds[36h])) > 36 * 3600
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: No backup has been saved and verified for 36 hours.
      - alert: AresGpusSick
        expr: >-
          max by (job, state, type, node) (ares_node_unhealthy_gpus{state="sick"})
          and on (job) count by (job) (ares_node_unhealthy_gpus{state="sick"}) <= 20
          or on (job) max by (job, state, type) (ares_gpus{state="sick"}) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            GPUs of type {{ $labels.type }}{{ with $labels.node }} on node {{ . }}{{ end }} that take no jobs since they
            are sick: {{ $value }}.
      - alert: AresGpusMissing
        expr: >-
          sum by (job, node) (max by (job, type, node) (ares_node_unhealthy_gpus{state="missing"}))
          and on (job) count by (job) (ares_node_unhealthy_gpus{state="missing"}) <= 20
          or on (job) sum by (job) (max by (job, type, node) (ares_node_unhealthy_gpus{state="missing"}))
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "GPUs that are missing{{ with $labels.node }} from node {{ . }}{{ end }}: {{ $value }}."
      - alert: AresJobsNotStarted
        expr: ares_pending_jobs{reason="SOON"} > 0 unless on (job, instance) rate(ares_plan_seconds_count[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Jobs that could start and do not: {{ $value }}. The planner stands still."
      - alert: AresGpusHeldIdle
        expr: sum by (job, type) (ares_gpus_held_idle) > 0.1 * sum by (job, type) (ares_gpus)
        for: 15m
        labels:
          severity: info
        annotations:
          summary: "GPUs of type {{ $labels.type }} that jobs hold and do not use: {{ $value }}."
      - alert: AresAttemptsLost
        # Not increase(): it counts twice what happened between two times that one replica led.
        expr: >-
          sum by (job) (
            max by (job, tenant, verdict) (max_over_time(ares_attempts_ended_total{verdict=~"lost|gpu_fault|launch_failed_by_node"}[5m]))
            - min by (job, tenant, verdict) (min_over_time(ares_attempts_ended_total[1h]))
          ) > 2 > 0.05 * sum by (job) (
            max by (job, tenant, verdict) (max_over_time(ares_attempts_ended_total[5m]))
            - min by (job, tenant, verdict) (min_over_time(ares_attempts_ended_total[1h]))
          )
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Machines or GPUs have ended more than 5 % of the last hour's attempts.
      - alert: AresServiceLevelMissed
        expr: max by (job, tenant) (ares_service_level_ratio) < max by (job, tenant) (ares_service_target_ratio)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of the jobs of {{ $labels.tenant }} have started as soon as promised."
      - alert: AresDeploymentFailed
        expr: max by (job, service) (ares_deployment_failed) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The newest deployment of service {{ $labels.service }} does not start."
      - alert: AresBudgetLow
        expr: |
          max by (job, tenant) (
            (ares_budget_used_gpu_seconds + ares_budget_committed_gpu_seconds) / (ares_budget_gpu_seconds > 0)
          ) > 0.9
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.tenant }} has used or committed {{ $value | humanizePercentage }} of this month's GPU hours."
