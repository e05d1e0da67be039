# Unit tests of the alert rules, for `promtool test rules`.
rule_files: [../../packaging/monitoring/alerts.yml]
evaluation_interval: 15s
tests:
  - name: a finding alerts once, survives a change of reporter, and resolves
    interval: 15s
    input_series:
      - series: swarm_doctor_finding{instance="a",check="node_down",severity="warning",subject="w"}
        values: 1 1 1 stale
      - series: swarm_doctor_finding{instance="b",check="node_down",severity="warning",subject="w"}
        values: _ _ 1 1 stale
    alert_rule_test:
      - {alertname: SwarmNodeDown, eval_time: 15s}
      - alertname: SwarmNodeDown
        eval_time: 30s
        exp_alerts: &down
          - exp_labels: {severity: warning, subject: w}
            exp_annotations: {summary: Node w is down}
      - {alertname: SwarmNodeDown, eval_time: 45s, exp_alerts: *down}
      - {alertname: SwarmNodeDown, eval_time: 1m}

  - name: findings about hosts, volumes and jobs each raise their own alert
    interval: 1m
    input_series:
      - {series: 'swarm_doctor_finding{check="pairing_failed",subject="pairing_failed"}', values: 1+0x5}
      - {series: 'swarm_doctor_finding{check="stale_socket",subject="stale_socket"}', values: 1+0x5}
      - {series: 'swarm_doctor_finding{check="address_conflict",subject="address_conflict"}', values: 1+0x5}
      - {series: 'swarm_doctor_finding{check="volume_left_behind",subject="volume_left_behind"}', values: 1+0x5}
      - {series: 'swarm_doctor_finding{check="job_failed",subject="job_failed"}', values: 1+0x5}
      - {series: 'swarm_doctor_finding{check="job_missed",subject="job_missed"}', values: 1+0x5}
      - {series: 'swarm_doctor_finding{check="job_waiting",subject="job_waiting"}', values: 1+0x5}
      - {series: 'swarm_doctor_finding{check="old_host_running",subject="old_host_running"}', values: 1+0x5}
      - {series: 'swarm_doctor_finding{check="address_stale",subject="address_stale"}', values: 1+0x5}
    promql_expr_test:
      - expr: count by (alertname, subject) (ALERTS{alertstate="firing",subject!=""})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="SwarmPairingFailed",subject="pairing_failed"}', value: 1}
          - {labels: '{alertname="SwarmStaleSocket",subject="stale_socket"}', value: 1}
          - {labels: '{alertname="SwarmAddressConflict",subject="address_conflict"}', value: 1}
          - {labels: '{alertname="SwarmVolumeLeftBehind",subject="volume_left_behind"}', value: 1}
          - {labels: '{alertname="SwarmJobFailed",subject="job_failed"}', value: 1}
          - {labels: '{alertname="SwarmJobMissed",subject="job_missed"}', value: 1}
          - {labels: '{alertname="SwarmJobWaiting",subject="job_waiting"}', value: 1}
          - {labels: '{alertname="SwarmOldHostRunning",subject="old_host_running"}', value: 1}
          - {labels: '{alertname="SwarmAddressStale",subject="address_stale"}', value: 1}

  - name: trends alert only for the unhealthy cluster
    interval: 1m
    input_series:
      - {series: 'up{job="swarmd-ok"}', values: 1+0x60}
      - {series: 'up{job="swarmd"}', values: 0+0x60}
      - {series: 'up{job="other"}', values: 0+0x60}
      - {series: 'swarm_node_info{job="swarmd-ok",swarm_id="a",node_id="1"}', values: 1+0x60}
      - {series: 'swarm_node_info{job="swarmd-ok",swarm_id="a",node_id="2"}', values: 1+0x60}
      - {series: 'swarm_node_info{job="swarmd",swarm_id="b"}', values: 1+0x60}
      - {series: 'swarm_node_info{job="swarmd",swarm_id="c"}', values: 1+0x60}
      - {series: 'swarm_manager_disk_free_bytes{job="swarmd-ok"}', values: 1000-1x60}
      - {series: 'swarm_manager_disk_free_bytes{job="swarmd"}', values: 1000-10x60}
      - {series: 'swarm_raft_log_write_seconds_bucket{job="swarmd-ok",le="0.1"}', values: 0+9x60}
      - {series: 'swarm_raft_log_write_seconds_bucket{job="swarmd-ok",le="+Inf"}', values: 0+9x60}
      - {series: 'swarm_raft_log_write_seconds_bucket{job="swarmd",le="1"}', values: 0+1x60}
      - {series: 'swarm_raft_log_write_seconds_bucket{job="swarmd",le="+Inf"}', values: 0+9x60}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="SwarmManagerDown",job="swarmd"}', value: 1}
          - {labels: '{alertname="SwarmAllManagersDown",job="swarmd"}', value: 1}
          - {labels: '{alertname="SwarmSeveralClusters",job="swarmd"}', value: 1}
          - {labels: '{alertname="SwarmDiskFillingUp",job="swarmd"}', value: 1}
          - {labels: '{alertname="SwarmSlowDisk",job="swarmd"}', value: 1}
