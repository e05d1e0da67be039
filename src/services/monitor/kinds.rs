//! The kinds of findings, and for each the test that has run its first remedy.

use strum_macros::IntoStaticStr;

/// A kind of finding. Kinds whose causes have different remedies may share the name of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[cfg_attr(test, derive(strum_macros::EnumIter))]
#[strum(serialize_all = "snake_case")]
pub(super) enum Kind {
    QuorumLost,
    SplitBrain,
    #[strum(serialize = "split_brain")]
    Fenced,
    #[strum(serialize = "split_brain")]
    PeerLeftBehind,
    StateDiverged,
    ManagerLocked,
    ManagerUnreachable,
    #[strum(serialize = "manager_unreachable")]
    PeerLocked,
    #[strum(serialize = "manager_unhealthy")]
    DiskFull,
    #[strum(serialize = "manager_unhealthy")]
    StorageFault,
    #[strum(serialize = "manager_unhealthy")]
    Untrusted,
    #[strum(serialize = "manager_unhealthy")]
    DemotionDeferred,
    #[strum(serialize = "manager_unhealthy")]
    TicksDiffer,
    #[strum(serialize = "manager_unhealthy")]
    ComponentStalled,
    #[strum(serialize = "manager_unhealthy")]
    LogRepaired,
    #[strum(serialize = "manager_unhealthy")]
    StoreUnreadable,
    FollowerLag,
    LowDisk,
    BackupFailed,
    BackupStale,
    BackupUnprotected,
    CertificateExpiring,
    #[strum(serialize = "certificate_expiring")]
    RootExpiring,
    NotifyFailed,
    PairingFailed,
    PluginBypassed,
    PluginMissing,
    StaleSocket,
    DockerSocket,
    NodeDown,
    #[strum(serialize = "node_down")]
    EngineDown,
    #[strum(serialize = "node_down")]
    FormerManagerDown,
    NodeStuck,
    NodeCopied,
    AddressConflict,
    AddressesLow,
    SubnetExhausted,
    TasksPending,
    VolumeUnavailable,
    #[strum(serialize = "volume_unavailable")]
    ClusterVolumeUnavailable,
    VolumeFailed,
    VolumeInvalid,
    VolumeLeftBehind,
    VolumeMissed,
    VolumeShared,
    VolumeUnprotected,
    #[strum(serialize = "volume_unprotected")]
    OlderManager,
    CrashLoop,
    RestartsExhausted,
    UpdateBlocked,
    JobFailed,
    JobMissed,
}

impl Kind {
    /// Returns the name that doctor prints and alert rules use.
    pub(super) fn check(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use strum::IntoEnumIterator as _;

    use super::Kind;
    use Trial::{NoCommand, Run};

    /// The evidence that the first remedy of a finding works.
    enum Trial {
        /// A file, and its function that causes the finding and runs the commands as printed.
        Run(&'static str, &'static str),
        /// The reason why the first remedy is not a command that ends the finding.
        NoCommand(&'static str),
    }

    const MONITORING: &str = "tests/cluster/api/monitoring.rs";
    const REMEDIES: &str = "tests/cluster/api/remedies.rs";
    const HOSTS: &str = "scripts/compat/remedies";

    fn trial(kind: Kind) -> Trial {
        match kind {
            Kind::QuorumLost => NoCommand("the managers' own findings have the commands"),
            Kind::SplitBrain => Run(HOSTS, "two_sides"),
            Kind::Fenced | Kind::PeerLeftBehind => Run(HOSTS, "fence"),
            Kind::StateDiverged => Run(REMEDIES, "diverged_manager_rejoins"),
            Kind::ManagerLocked | Kind::PeerLocked | Kind::CertificateExpiring => Run(
                MONITORING,
                "doctor_reports_lost_quorum_locked_manager_and_expiring_certificate",
            ),
            Kind::ManagerUnreachable | Kind::EngineDown => Run(HOSTS, "stopped_units"),
            Kind::DiskFull | Kind::LowDisk => NoCommand("the operator chooses what to delete"),
            Kind::StorageFault => NoCommand("it may pass, or the disk needs repair"),
            Kind::Untrusted => NoCommand("the operator must find the side that is outdated"),
            Kind::DemotionDeferred => NoCommand("it ends when the other managers have recovered"),
            Kind::TicksDiffer => NoCommand("it is an edit of the managers' settings"),
            Kind::ComponentStalled => NoCommand("the log must be read before a restart"),
            Kind::LogRepaired | Kind::FollowerLag => NoCommand("the hardware must be checked"),
            Kind::StoreUnreadable => NoCommand("the result of a verification decides"),
            Kind::BackupFailed | Kind::BackupStale => {
                Run(MONITORING, "doctor_reports_stale_backup")
            }
            Kind::BackupUnprotected => {
                Run(MONITORING, "doctor_names_a_backup_from_before_autolock")
            }
            Kind::RootExpiring => Run(REMEDIES, "expiring_root_is_replaced"),
            Kind::NotifyFailed => NoCommand("the receiver or its settings must be repaired"),
            Kind::PairingFailed => NoCommand("it depends on the Engine's error"),
            Kind::PluginBypassed => NoCommand("the operator chooses the users' roles"),
            Kind::PluginMissing => NoCommand("the operator knows the plugin's source and settings"),
            Kind::StaleSocket => Run(HOSTS, "stale_socket"),
            Kind::DockerSocket => NoCommand("the operator knows which services only read"),
            Kind::NodeDown => NoCommand("the host must be started"),
            Kind::FormerManagerDown => NoCommand("that host has the command, as `Fenced`"),
            Kind::NodeStuck => NoCommand("a template must be corrected first"),
            Kind::NodeCopied => Run(HOSTS, "copied_worker"),
            Kind::AddressConflict => Run(REMEDIES, "tasks_that_share_an_address_are_replaced"),
            Kind::AddressesLow | Kind::SubnetExhausted => {
                NoCommand("the operator chooses what to scale down, move or remove")
            }
            Kind::VolumeUnavailable => Run(HOSTS, "drained_database"),
            Kind::ClusterVolumeUnavailable => {
                NoCommand("a host must be started, a driver repaired or a user's choice undone")
            }
            Kind::VolumeFailed => NoCommand("it depends on the driver's error"),
            Kind::VolumeInvalid => NoCommand("the operator chooses the access mode"),
            Kind::VolumeLeftBehind => Run(
                "tests/engine/volumes.rs",
                "first_remedy_returns_a_task_to_its_data",
            ),
            Kind::VolumeShared | Kind::VolumeUnprotected => {
                Run(REMEDIES, "volumes_at_risk_are_protected")
            }
            Kind::VolumeMissed => Run(REMEDIES, "job_is_moved_to_its_data"),
            Kind::OlderManager => NoCommand("it is an upgrade or a migration, by its guide"),
            // The tests run the commands that show the cause, and those that follow its removal.
            Kind::CrashLoop => Run(
                MONITORING,
                "doctor_reports_crash_loop_and_page_hides_credentials",
            ),
            Kind::TasksPending | Kind::UpdateBlocked => {
                Run(MONITORING, "doctor_reports_blocked_update")
            }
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
    fn every_kind_has_a_trial_an_alert_and_documentation() {
        let read = |path: &str| std::fs::read_to_string(path).unwrap();
        let alerts = read("packaging/monitoring/alerts.yml");
        let guide = read("docs/monitoring.md");
        for kind in Kind::iter() {
            let check = kind.check();
            assert!(guide.contains(&format!("| `{check}` |")), "{kind:?}");
            let has_alert = alerts.contains(&format!("check=\"{check}\""));
            assert!(has_alert || kind == Kind::DockerSocket, "{kind:?}");
            match trial(kind) {
                Run(file, name) => {
                    let text = function(&read(file), name).unwrap_or_default();
                    assert!(text.contains(check), "{name} does not expect {check}");
                }
                NoCommand(reason) => assert!(!reason.is_empty()),
            }
        }
    }
}
