# Prometheus alert rules for swarmd managers. Use one job per cluster, named swarmd or swarmd-NAME.
groups:
  # The checks of `swarmctl doctor`, which prints the details and the fix. Each finding carries its
  # severity. Aggregation merges the reports of all managers into one alert.
  - name: swarmd-doctor
    rules:
      - alert: SwarmQuorumLost
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="quorum_lost"})
        for: 30s
        annotations:
          summary: A manager has no leader
      - alert: SwarmManagerCutOff
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="manager_cut_off"})
        for: 30s
        annotations:
          summary: A manager has no leader and cannot reach other managers
      - alert: SwarmFrequentElections
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="frequent_elections"})
        for: 1m
        annotations:
          summary: The leader changes frequently
      - alert: SwarmSplitBrain
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="split_brain"})
        for: 30s
        annotations:
          summary: Two copies of the cluster are running
      - alert: SwarmStateDiverged
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="state_diverged"})
        for: 30s
        annotations:
          summary: The managers hold different data
      - alert: SwarmManagerLocked
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="manager_locked"})
        for: 30s
        annotations:
          summary: Manager {{ $labels.subject }} waits for its unlock key
      - alert: SwarmManagerUnhealthy
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="manager_unhealthy"})
        for: 1m
        annotations:
          summary: A manager reports a fault ({{ $labels.subject }})
      - alert: SwarmManagerUnreachable
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="manager_unreachable"})
        for: 30s
        annotations:
          summary: Manager {{ $labels.subject }} is unreachable
      - alert: SwarmFollowerLag
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="follower_lag"})
        for: 30s
        annotations:
          summary: Manager {{ $labels.subject }} stores no new entries
      - alert: SwarmLowDisk
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="low_disk"})
        for: 1m
        annotations:
          summary: Manager {{ $labels.subject }} is low on disk space
      - alert: SwarmBackupFailed
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="backup_failed"})
        for: 5m
        annotations:
          summary: The last backup of {{ $labels.subject }} failed
      - alert: SwarmNotifyFailed
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="notify_failed"})
        for: 5m
        annotations:
          summary: Manager {{ $labels.subject }} cannot send notifications
      - alert: SwarmBackupStale
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="backup_stale"})
        for: 5m
        annotations:
          summary: The last backup of {{ $labels.subject }} is too old
      - alert: SwarmCertificateExpiring
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="certificate_expiring"})
        for: 5m
        annotations:
          summary: A certificate is about to expire ({{ $labels.subject }})
      - alert: SwarmPairingFailed
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="pairing_failed"})
        for: 2m
        annotations:
          summary: Manager {{ $labels.subject }} cannot pair with its Docker Engine
      - alert: SwarmBackupUnprotected
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="backup_unprotected"})
        for: 5m
        annotations:
          summary: A backup on {{ $labels.subject }} predates autolock
      - alert: SwarmPluginBypassed
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="plugin_bypassed"})
        for: 5m
        annotations:
          summary: Swarm commands on {{ $labels.subject }} bypass an authorization plugin
      - alert: SwarmStaleSocket
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="stale_socket"})
        for: 5m
        annotations:
          summary: A container on {{ $labels.subject }} mounts a former Docker socket
      - alert: SwarmAddressConflict
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="address_conflict"})
        for: 5m
        annotations:
          summary: A task of service {{ $labels.subject }} shares its address
      - alert: SwarmNodeDown
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="node_down"})
        for: 30s
        annotations:
          summary: Node {{ $labels.subject }} is down
      - alert: SwarmNodeStuck
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="node_stuck"})
        for: 1m
        annotations:
          summary: Node {{ $labels.subject }} accepts no tasks
      - alert: SwarmClusterPaused
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="cluster_paused"})
        for: 1m
        annotations:
          summary: The cluster is paused after a restore
      - alert: SwarmNodeCopied
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="node_copied"})
        for: 1m
        annotations:
          summary: A copy of node {{ $labels.subject }} is running
      - alert: SwarmOldHostRunning
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="old_host_running"})
        for: 30s
        annotations:
          summary: The host that was node {{ $labels.subject }} before a restore is running
      - alert: SwarmAddressStale
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="address_stale"})
        for: 5m
        annotations:
          summary: Host {{ $labels.subject }} advertises an outdated address
      - alert: SwarmAddressesLow
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="addresses_low"})
        for: 5m
        annotations:
          summary: Addresses are running out ({{ $labels.subject }})
      - alert: SwarmSubnetExhausted
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="subnet_exhausted"})
        for: 30s
        annotations:
          summary: Service {{ $labels.subject }} cannot get addresses
      - alert: SwarmTasksPending
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="tasks_pending"})
        for: 15s
        annotations:
          summary: Tasks of {{ $labels.subject }} cannot be scheduled
      - alert: SwarmTaskStuck
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="task_stuck"})
        for: 1m
        annotations:
          summary: A task of {{ $labels.subject }} does not start
      - alert: SwarmVolumeLeftBehind
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="volume_left_behind"})
        annotations:
          summary: A task of {{ $labels.subject }} left its data on another node
      - alert: SwarmVolumeUnavailable
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="volume_unavailable"})
        for: 15s
        annotations:
          summary: A task of {{ $labels.subject }} waits for its volume
      - alert: SwarmVolumeFailed
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="volume_failed"})
        for: 1m
        annotations:
          summary: Calls to the driver of volume {{ $labels.subject }} fail
      - alert: SwarmVolumeInvalid
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="volume_invalid"})
        for: 1h
        annotations:
          summary: Volume {{ $labels.subject }} has no valid access mode
      - alert: SwarmPluginMissing
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="plugin_missing"})
        for: 5m
        annotations:
          summary: Manager {{ $labels.subject }} lacks a driver that is in use
      - alert: SwarmVolumeMissed
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="volume_missed"})
        for: 1m
        annotations:
          summary: Job {{ $labels.subject }} runs on another node than the data that it mounts
      - alert: SwarmDatabaseShared
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="database_shared"})
        for: 1m
        annotations:
          summary: The database of {{ $labels.subject }} has a second server on its files
      - alert: SwarmDatabaseAnonymous
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="database_anonymous"})
        for: 1h
        annotations:
          summary: Each restart of {{ $labels.subject }} empties its database
      - alert: SwarmVolumeUnprotected
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="volume_unprotected"})
        for: 1h
        annotations:
          summary: Tasks may start without their data ({{ $labels.subject }})
      - alert: SwarmLabelsIgnored
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="labels_ignored"})
        for: 1m
        annotations:
          summary: Manager {{ $labels.subject }} would ignore release commands, start order and stops
      - alert: SwarmCrashLoop
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="crash_loop"})
        for: 1m
        annotations:
          summary: Service {{ $labels.subject }} keeps failing
      - alert: SwarmRestartsExhausted
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="restarts_exhausted"})
        for: 1m
        annotations:
          summary: Failed tasks of {{ $labels.subject }} are not restarted
      - alert: SwarmUpdateBlocked
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="update_blocked"})
        for: 1m
        annotations:
          summary: The update of {{ $labels.subject }} is blocked
      - alert: SwarmJobFailed
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="job_failed"})
        for: 1m
        annotations:
          summary: The last run of {{ $labels.subject }} failed
      - alert: SwarmDependencyIgnored
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="dependency_ignored"})
        for: 1m
        annotations:
          summary: Service {{ $labels.subject }} does not wait for one of its dependencies
      - alert: SwarmJobMissed
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="job_missed"})
        for: 1m
        annotations:
          summary: Job {{ $labels.subject }} missed a run
      - alert: SwarmJobWaiting
        expr: max by (job, severity, subject) (swarm_doctor_finding{check="job_waiting"})
        for: 1m
        annotations:
          summary: Job {{ $labels.subject }} skips runs, because the clock was set back

  # Conditions that need a history or an outside observer.
  - name: swarmd-trends
    rules:
      - alert: SwarmManagerDown
        expr: up{job=~"swarmd.*"} == 0
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: Manager {{ $labels.instance }} cannot be scraped
      - alert: SwarmAllManagersDown
        expr: max by (job) (up{job=~"swarmd.*"}) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: No manager can be scraped
      - alert: SwarmSeveralClusters
        expr: count by (job) (count by (job, swarm_id) (swarm_node_info)) > 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: The managers belong to different clusters
      - alert: SwarmSlowDisk
        expr: histogram_quantile(0.99, rate(swarm_raft_log_write_seconds_bucket[5m])) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Raft log writes on {{ $labels.instance }} are slow
      - alert: SwarmDiskFillingUp
        expr: predict_linear(swarm_manager_disk_free_bytes[1h], 4 * 3600) < 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} will be full within four hours
