//! The kinds of findings, and for each the test that has run its first remedy.

use strum_macros::IntoStaticStr;

/// A kind of finding. Kinds whose causes have different remedies may share the name of a check.
///
/// A variant's doc is its row in `docs/reference/findings.md`: the severity, then the condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[cfg_attr(test, derive(strum_macros::EnumIter, strum_macros::EnumMessage))]
#[strum(serialize_all = "snake_case")]
pub(super) enum Kind {
    /// Critical. There has been no leader for 30 s, or too many managers are known to be stopped.
    QuorumLost,
    /// Critical. This manager reaches no leader. The other managers may be down, or may be serving
    /// without it, because its network has failed or its data is damaged.
    ManagerCutOff,
    /// Warning. A manager cannot reach another one that is running.
    #[strum(serialize = "manager_unreachable")]
    LinkBroken,
    /// Warning. Within 15 minutes there were at least two more elections than there are managers. A
    /// handover counts only for the former leader, and not at all if that is stopped or demoted.
    FrequentElections,
    /// Critical. A forced recovery or a restore has split the managers into two groups.
    SplitBrain,
    /// Critical. This manager stays out of elections, because a recovery was forced on another
    /// manager, or because the file that records such a recovery is damaged.
    #[strum(serialize = "split_brain")]
    Fenced,
    /// Critical. A forced recovery has left another manager behind.
    #[strum(serialize = "split_brain")]
    PeerLeftBehind,
    /// Critical. One manager's data differs from that of the others. Lasts until that manager has
    /// rejoined.
    StateDiverged,
    /// Critical. This manager waits for its unlock key.
    ManagerLocked,
    /// Warning. A manager is down or cut off.
    ManagerUnreachable,
    /// Warning. Another manager waits for its unlock key.
    #[strum(serialize = "manager_unreachable")]
    PeerLocked,
    /// Warning. This manager is still joining. Or a manager has run for less than 12 s, and is not
    /// yet in contact with the others or its Engine; doctor waits for that.
    #[strum(serialize = "manager_unhealthy")]
    ManagerStarting,
    /// Warning. A manager waits for disk space.
    #[strum(serialize = "manager_unhealthy")]
    DiskFull,
    /// Warning. A manager reports a fault of its disk or data.
    #[strum(serialize = "manager_unhealthy")]
    StorageFault,
    /// Warning. TLS with a manager fails, because a certificate has expired or predates a root CA
    /// rotation.
    #[strum(serialize = "manager_unhealthy")]
    Untrusted,
    /// Warning. A demotion waits, because the remaining managers would have no quorum.
    #[strum(serialize = "manager_unhealthy")]
    DemotionDeferred,
    /// Warning. Managers of one version have different values of `raft-tick`.
    #[strum(serialize = "manager_unhealthy")]
    TicksDiffer,
    /// Warning. Each of a manager's last three writes of the raft log took 2 seconds or more.
    #[strum(serialize = "manager_unhealthy")]
    SlowDisk,
    /// Critical. A component of a manager is stalled.
    #[strum(serialize = "manager_unhealthy")]
    ComponentStalled,
    /// Warning. A manager has dropped a corrupt, already applied entry from its raft log.
    #[strum(serialize = "manager_unhealthy")]
    LogRepaired,
    /// Critical. This manager cannot read its store.
    #[strum(serialize = "manager_unhealthy")]
    StoreUnreadable,
    /// Warning, or critical on the leader. A manager lacks the passphrase of the root CA key, so no
    /// node can join or renew its certificate while that manager leads.
    #[strum(serialize = "manager_unhealthy")]
    RootPassphraseMissing,
    /// Critical. A manager cannot sign with the root CA key, which is malformed or of an unsupported
    /// kind.
    #[strum(serialize = "manager_unhealthy")]
    RootKeyUnusable,
    /// Warning. A minute after a [purge](../history.md#erase-a-leaked-value), a manager has not erased
    /// the value, or a removed service still has tasks with it. New backups may hold the value.
    #[strum(serialize = "manager_unhealthy")]
    ErasurePending,
    /// Warning. A manager cannot bind `listen-metrics` or `listen-ui`, and keeps trying.
    #[strum(serialize = "manager_unhealthy")]
    MonitoringPortTaken,
    /// Warning, or critical if no write can succeed. A manager responds, but is behind the leader
    /// and has made no progress for 30 seconds.
    FollowerLag,
    /// Warning, or critical below 256 MiB. A manager has less than 1 GiB or 1,024 inodes free, or
    /// has deleted old backups early to make room.
    LowDisk,
    /// Warning. The last backup or its `--backup-command` failed, a stored backup is damaged, or the
    /// [share or disk of `backup-dir`](../backups.md#a-missing-mount) is not mounted.
    BackupFailed,
    /// Warning. The newest backup could not be copied to Docker's swarm directory, so
    /// [an archive of that](../restore.md#restore-an-archive-of-dockers-directory) lacks it.
    #[strum(serialize = "backup_failed")]
    BackupNotMirrored,
    /// Warning. No scheduled backup succeeded for two intervals (at least 10 minutes). Also
    /// reported if the last backup predates the root CA, the unlock key, or a change made 30
    /// minutes ago.
    BackupStale,
    /// Note. No manager has scheduled backups, or only some have.
    BackupOff,
    /// Note. No manager has a `backup-command`, or a `backup-dir` on a network file system.
    BackupLocal,
    /// Warning. A manager's backups have no passphrase or stay on its host, unlike those of another
    /// manager.
    BackupUneven,
    /// Note. A manager's backup needs an [earlier unlock key](../backups.md#the-unlock-key-of-a-backup).
    BackupOldKey,
    /// Warning. Autolock is on, but an earlier backup on a manager needs no key or passphrase.
    /// Covers the directories that the manager has written to, and `/var/backups/swarmd`.
    BackupUnprotected,
    /// Warning, or critical below 3% and 18 days. A manager's certificate has less than 15% of its
    /// lifetime left, and less than 90 days. Workers' certificates are not checked.
    CertificateExpiring,
    /// Warning, or critical below 3% and 18 days. The root certificate has less than 15% of its
    /// lifetime left, and less than 90 days.
    #[strum(serialize = "certificate_expiring")]
    RootExpiring,
    /// Warning. The last [notification](../monitoring.md#notifications) to a receiver failed, or
    /// only some managers have notifications configured.
    NotifyFailed,
    /// Critical. A manager's Engine is stopped, lacks its data, cannot join, or knows only a former
    /// port.
    PairingFailed,
    /// Warning. A paired Engine has authorization plugins, which do not see swarm commands.
    PluginBypassed,
    /// Warning. A manager lacks the driver of a cluster volume or of a secret.
    PluginMissing,
    /// Warning. A container on a manager mounts a Docker socket that has since been replaced. Jobs
    /// are ignored.
    StaleSocket,
    /// Note. Services mount the full Docker socket instead of [`view`](../access.md).
    DockerSocket,
    /// Warning. A node is down and not drained.
    NodeDown,
    /// Warning. The Engine of a reachable manager is down and not drained.
    #[strum(serialize = "node_down")]
    EngineDown,
    /// Warning. A former manager has not rejoined.
    #[strum(serialize = "node_down")]
    FormerManagerDown,
    /// Warning. A ready node has not accepted an assigned task for 2 minutes.
    NodeStuck,
    /// Critical. The cluster is [paused after a restore](../restore.md#resume-the-cluster), and
    /// replaces no container that fails.
    ClusterPaused,
    /// Warning. After a restore, a node starts no task until it has listed its containers and
    /// stopped those that are not in the backup.
    #[strum(serialize = "node_stuck")]
    PlaceholdersRunning,
    /// Note. A node keeps stopped containers that a restored backup lacked.
    Placeholders,
    /// Warning. Two hosts have used the same node identity within the last minute.
    NodeCopied,
    /// Critical. After a restore on a new host, the old host has contacted the cluster within the
    /// last minute.
    OldHostRunning,
    /// Warning, or a note in a cluster of one node. A manager or its Engine advertises an address
    /// that the host no longer has. Or the Engine advertises a loopback address, but its manager
    /// does not.
    AddressStale,
    /// Warning. Running tasks share an IP address, which Docker's manager may have assigned twice.
    AddressConflict,
    /// Warning. 90% of a network or of the default address pool is in use.
    AddressesLow,
    /// Critical, or a warning while the old task serves. A task cannot get an address.
    SubnetExhausted,
    /// Warning. A task has been pending for 30 s.
    TasksPending,
    /// Warning. A task has spent 5 minutes on one step of its start, such as the pull or a restart
    /// delay. Or it has waited 2 minutes for the old task to stop. A `start_period` or
    /// `stop_grace_period` extends these times by up to 4 minutes. A release command is reported
    /// only while its service lacks replicas.
    TaskStuck,
    /// Warning. A task has waited 30 s for a dependency that is missing, stopped or scaled to 0, or
    /// 9 minutes for one that is not ready.
    #[strum(serialize = "task_stuck")]
    DependencyAwaited,
    /// Warning. The label `swarmmanager.after` names a job, or the dependencies form a cycle.
    DependencyIgnored,
    /// Critical, or a warning during a drain, while the old task serves, or within `max-unavailable`.
    /// A task waits for the node that has its [local volume](../volumes.md#local-volumes), or for
    /// the volume's [copy after a restore](../restore.md#volumes-on-a-replaced-host). A drained node
    /// counts as lost once it has been down for 15 minutes.
    VolumeUnavailable,
    /// Critical, or a warning for 5 minutes while the volume may be moving. A task waits for a
    /// [cluster volume](../volumes.md#cluster-volumes).
    #[strum(serialize = "volume_unavailable")]
    ClusterVolumeUnavailable,
    /// Critical, or a warning if only a partial copy remains. The command of a
    /// [move](../volumes.md#move-a-database-to-another-host) has been gone for a minute.
    #[strum(serialize = "volume_unavailable")]
    MoveUnfinished,
    /// Warning. The last call to create, attach, detach or delete a cluster volume has failed.
    VolumeFailed,
    /// Warning. A cluster volume from Docker's manager has scope `multi` with sharing `none`.
    VolumeInvalid,
    /// Critical, or a note if the service's affinity label is `prefer`. A task has moved away from
    /// its data, and no constraint asked for that.
    VolumeLeftBehind,
    /// Warning. A constraint keeps a scheduled job away from its volume's node, or a service reads
    /// a volume that is written on another node. If that is intended, give either service the
    /// volume affinity `none`, with which it may run without that data.
    VolumeMissed,
    /// Critical. Two tasks run databases on the same files. Docker's manager or an earlier version has
    /// started them.
    DatabaseShared,
    /// Warning. A service has its database in an anonymous volume, which each new task gets empty.
    DatabaseAnonymous,
    /// Note. A stateful service updates or rolls back start-first, so two tasks would write to
    /// its volume. Services with a release command are exempt, and well-known database servers
    /// stop first anyway.
    VolumeShared,
    /// Note. In a cluster of several nodes, stateful services have no affinity label, and would
    /// wait for their node.
    VolumeUnlabelled,
    /// Note. A service has several replicas with data of their own, and lacks the label
    /// [`swarmmanager.max-unavailable`](../clustered.md).
    BudgetMissing,
    /// Note. The label `swarmmanager.max-unavailable` lets all of a service's replicas stop at
    /// once, as with the value 1 and one replica.
    BudgetIneffective,
    /// Warning. There are stateful services, and one of Docker's managers could become the leader
    /// and start them without their data.
    #[strum(serialize = "volume_unprotected")]
    EngineManager,
    /// Warning. A Docker manager would ignore a feature that a service uses: stopping, dependencies,
    /// a release command or a disruption budget.
    LabelsIgnored,
    /// Warning. A replica has exited three times in a row. The finding ends once the replica has
    /// run for twice as long as last time, but at least one minute and at most five. Exits with
    /// code 0 do not count if the restart delay is a minute or more.
    CrashLoop,
    /// Warning. The restart policy leaves a failed or lost task of a service or job down, and the
    /// service has not changed for 30 s.
    RestartsExhausted,
    /// Warning. An update is paused, or one of its tasks is reported as waiting. Or a replica still
    /// runs an earlier revision after the update has ended, or has stalled for ten minutes.
    UpdateBlocked,
    /// Warning. The last run of a [scheduled job](../stacks.md#scheduled-jobs) failed.
    JobFailed,
    /// Warning. A scheduled job missed a run, and no later run has ended.
    JobMissed,
    /// Warning. The clock was set back, and a scheduled job waits so as not to repeat a run.
    JobWaiting,
}

impl Kind {
    /// Returns the name that doctor prints and alert rules use.
    pub(super) fn check(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use strum::{EnumMessage as _, IntoEnumIterator as _};

    use super::Kind;
    use crate::testutil::reference;
    use Trial::{NoCommand, Run, Script};

    /// The evidence that the first remedy of a finding works.
    enum Trial {
        /// A file, and its function that causes the finding and runs the commands as printed.
        Run(&'static str, &'static str),
        /// Words of the finding in `ADVICE`, which causes it and makes the edit that it asks for.
        Script(&'static str),
        /// The reason why the first remedy is not a command that ends the finding.
        NoCommand(&'static str),
    }

    const MONITORING: &str = "tests/cluster/api/monitoring.rs";
    const REMEDIES: &str = "tests/cluster/api/remedies.rs";
    const ADVICE: &str = "src/services/tests/scripts/volumes_advice";
    const HOSTS: &str = "scripts/compat/remedies";

    fn trial(kind: Kind) -> Trial {
        match kind {
            Kind::QuorumLost => NoCommand("the managers' own findings have the commands"),
            Kind::ManagerCutOff | Kind::LinkBroken => NoCommand("the network must be repaired"),
            Kind::FrequentElections => NoCommand("the disks and links must be checked"),
            Kind::SplitBrain => Run(HOSTS, "two_sides"),
            Kind::Fenced | Kind::PeerLeftBehind => Run(HOSTS, "fence"),
            Kind::StateDiverged => Run(REMEDIES, "diverged_manager_rejoins"),
            Kind::ManagerLocked | Kind::PeerLocked | Kind::CertificateExpiring => Run(
                MONITORING,
                "doctor_reports_lost_quorum_locked_manager_and_expiring_certificate",
            ),
            Kind::ManagerUnreachable | Kind::EngineDown => Run(HOSTS, "stopped_units"),
            Kind::ManagerStarting => NoCommand("it ends by itself"),
            Kind::DiskFull | Kind::LowDisk => NoCommand("the operator chooses what to delete"),
            Kind::ErasurePending => Run(REMEDIES, "pending_erasure_ends_with_its_causes"),
            Kind::StorageFault => NoCommand("it may pass, or the disk needs repair"),
            Kind::Untrusted => NoCommand("the operator must find the side that is outdated"),
            Kind::DemotionDeferred => NoCommand("it ends when the other managers have recovered"),
            Kind::TicksDiffer => NoCommand("it is an edit of the managers' settings"),
            Kind::ComponentStalled => NoCommand("the log must be read before a restart"),
            Kind::LogRepaired | Kind::FollowerLag | Kind::SlowDisk => {
                NoCommand("the hardware must be checked")
            }
            Kind::StoreUnreadable => NoCommand("the result of a verification decides"),
            Kind::BackupFailed | Kind::BackupStale => {
                Run(MONITORING, "doctor_reports_stale_backup")
            }
            Kind::BackupNotMirrored => {
                Run("tests/engine/archives.rs", "archive_restores_on_a_new_host")
            }
            Kind::BackupUnprotected => {
                Run(MONITORING, "doctor_names_a_backup_from_before_autolock")
            }
            Kind::BackupOldKey => Run(MONITORING, "doctor_names_a_backup_that_keeps_its_key"),
            Kind::BackupUneven | Kind::BackupOff => {
                Run(REMEDIES, "forgotten_backup_settings_are_copied")
            }
            Kind::BackupLocal => NoCommand("the operator chooses a destination"),
            Kind::RootExpiring => Run(REMEDIES, "expiring_root_is_replaced"),
            Kind::RootPassphraseMissing => NoCommand("only the operator knows the passphrase"),
            Kind::RootKeyUnusable => NoCommand("the operator chooses the state to return to"),
            Kind::MonitoringPortTaken => NoCommand("the operator chooses which port to change"),
            Kind::NotifyFailed => NoCommand("the receiver or its settings must be repaired"),
            Kind::MoveUnfinished => Run(
                "tests/engine/moves/faults.rs",
                "doctor_names_a_move_that_was_left",
            ),
            Kind::PairingFailed => Run(
                "tests/engine/disks.rs",
                "wiped_data_root_starts_empty_once_that_is_accepted",
            ),
            Kind::PluginBypassed => NoCommand("the operator chooses the users' roles"),
            Kind::PluginMissing => NoCommand("the operator knows the plugin's source and settings"),
            Kind::StaleSocket => Run(HOSTS, "stale_socket"),
            Kind::DockerSocket => NoCommand("the operator knows which services only read"),
            Kind::NodeDown => NoCommand("the host must be started"),
            Kind::FormerManagerDown => NoCommand("that host has the command, as `Fenced`"),
            Kind::TaskStuck => NoCommand("the node's log has the cause"),
            Kind::DependencyAwaited => NoCommand("the dependency must be deployed or repaired"),
            Kind::DependencyIgnored => NoCommand("it is an edit of the stack file"),
            Kind::NodeStuck => NoCommand("a template must be corrected first"),
            Kind::ClusterPaused | Kind::Placeholders => {
                Run("tests/engine/restore.rs", "older_backup_destroys_nothing")
            }
            Kind::PlaceholdersRunning => NoCommand("the node's log has the cause"),
            Kind::NodeCopied => Run(HOSTS, "copied_worker"),
            Kind::OldHostRunning => NoCommand("the host must be turned off"),
            Kind::AddressStale => Run("scripts/compat/lost-server", "whole_data_root"),
            Kind::AddressConflict => Run(REMEDIES, "tasks_that_share_an_address_are_replaced"),
            Kind::AddressesLow | Kind::SubnetExhausted => {
                // Without down workers, the operator chooses what to scale down, move or remove.
                Run(REMEDIES, "vanished_workers_give_up_their_addresses")
            }
            Kind::VolumeUnavailable => Run("scripts/compat/month", "patch_host"),
            Kind::ClusterVolumeUnavailable => {
                NoCommand("a host must be started, a driver repaired or a user's choice undone")
            }
            Kind::VolumeFailed => NoCommand("it depends on the driver's error"),
            Kind::VolumeInvalid => NoCommand("the operator chooses the access mode"),
            Kind::VolumeLeftBehind => Run(
                "tests/engine/volumes.rs",
                "first_remedy_returns_a_task_to_its_data",
            ),
            Kind::DatabaseShared => Script("run databases on the same files"),
            Kind::DatabaseAnonymous => Script("in a volume without a name"),
            Kind::VolumeShared => Run(REMEDIES, "volumes_at_risk_are_protected"),
            Kind::VolumeMissed => Run(REMEDIES, "job_is_moved_to_its_data"),
            Kind::BudgetMissing | Kind::BudgetIneffective => {
                NoCommand("the operator knows which replicas form a cluster")
            }
            Kind::VolumeUnlabelled => NoCommand("the operator knows which services may move"),
            Kind::EngineManager | Kind::LabelsIgnored => {
                NoCommand("it is a migration, by its guide")
            }
            // The tests run the commands that show the cause, and those that follow its removal.
            Kind::CrashLoop => Run(
                MONITORING,
                "doctor_reports_crash_loop_and_page_hides_credentials",
            ),
            Kind::TasksPending | Kind::UpdateBlocked => {
                Run(MONITORING, "doctor_reports_blocked_update")
            }
            Kind::JobWaiting => Run(REMEDIES, "schedule_resumes_after_the_clock_was_set_back"),
            Kind::RestartsExhausted | Kind::JobFailed | Kind::JobMissed => {
                Run(REMEDIES, "failed_tasks_run_again")
            }
        }
    }

    /// Returns the text of a Rust or shell function, up to the closing brace at its indentation.
    fn function(source: &str, name: &str) -> Option<String> {
        let header = format!("{name}() {{");
        let mut lines = source.lines().skip_while(|line| !line.ends_with(&header));
        let first = lines.next()?;
        let end = format!("{}}}", &first[..first.len() - first.trim_start().len()]);
        Some(lines.take_while(|line| *line != end).collect())
    }

    #[test]
    fn reference_is_current() {
        let mut kinds = Vec::from_iter(Kind::iter());
        kinds.sort_by_key(|kind| kind.check());
        let rows = kinds.into_iter().map(|kind| {
            let doc = kind.get_documentation().unwrap_or_default();
            let Some((severity, condition)) = doc.split_once('.') else {
                panic!("{kind:?} needs a doc with its severity and condition");
            };
            let check = format!("`{}`", kind.check());
            [check, condition.to_owned(), severity.to_owned()]
        });
        let header = ["Check", "Condition", "Severity"];
        reference::check("findings", &reference::table(header, rows));
    }

    #[test]
    fn every_kind_has_a_trial_and_an_alert() {
        let read = |path: &str| std::fs::read_to_string(path).unwrap();
        let alerts = read("packaging/monitoring/alerts.yml");
        for kind in Kind::iter() {
            let check = kind.check();
            let has_alert = alerts.contains(&format!("check=\"{check}\""));
            let is_note = kind.get_documentation().unwrap().starts_with("Note.");
            // The metrics of a manager have only its own facts, so no alert can compare managers.
            let needs_peers = matches!(kind, Kind::BackupUneven);
            assert!(has_alert || is_note || needs_peers, "{kind:?}");
            match trial(kind) {
                Run(file, name) => {
                    let text = function(&read(file), name).unwrap_or_default();
                    assert!(text.contains(check), "{name} does not expect {check}");
                }
                Script(words) => assert!(read(ADVICE).contains(words), "{kind:?}"),
                NoCommand(reason) => assert!(!reason.is_empty()),
            }
        }
    }
}
