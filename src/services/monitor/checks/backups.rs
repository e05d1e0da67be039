//! Checks of backups, and of a cluster that was restored from one.

use std::collections::BTreeMap;
use std::path::Path;

use super::{CLUSTER, Checks, MINUTE, format_duration};
use crate::api::admin::BackupSchedule;
use crate::api::findings::Severity::{Critical, Note, Warning};
use crate::services::model::remedy::{ManagerRemedy, NodeRef, Quoted, Remedy};
use crate::services::model::restore::PAUSED;
use crate::services::monitor::facts::Manager;
use crate::services::monitor::kinds::Kind;
use crate::storage::dir::files::parent_of;

/// Twice the time for which constant deploys can delay a backup.
const UNSAVED_SECS_MAX: i64 = 30 * MINUTE;

pub(super) fn check_backups(checks: &mut Checks<'_>, manager: &Manager) {
    let Some(backups) = &manager.status.backups else {
        return;
    };

    let name = checks.facts.node_name(&manager.status.node_id);
    let fix = [ManagerRemedy::BackUp];
    if !backups.error.is_empty() {
        let message = format!(
            "the last backup of manager {name} failed: {}",
            backups.error
        );
        let fix = [ManagerRemedy::RetryBackup];
        checks.add(Kind::BackupFailed, Warning, name, message, fix);
    }

    if let Some(path) = backups.damaged.last() {
        let message = match backups.damaged.len() {
            1 => format!("the backup {path} on {name} is damaged"),
            count => format!("{count} backups on {name} are damaged"),
        };
        let fix = [replace_backups(path, &backups.damaged)];
        checks.add(Kind::BackupFailed, Warning, name, message, fix);
    }

    // A restart would fail while a file is still damaged, so do not advise one until then.
    if let Some((path, error)) = backups.unrepaired_files.first_key_value() {
        let message = format!(
            "manager {name} cannot rewrite its damaged file {path}, and may not start again: {error}"
        );
        let fix = [ManagerRemedy::RepairDirectory];
        checks.add(Kind::StorageFault, Warning, name, message, fix);
    } else if !backups.repaired_files.is_empty() {
        let paths = backups.repaired_files.join(", ");
        let message = format!("manager {name} has rewritten damaged files from memory: {paths}");
        let fix = [ManagerRemedy::CheckDisk];
        checks.add(Kind::StorageFault, Warning, name, message, fix);
    }

    if backups.pruned_for_space {
        let message =
            format!("manager {name} removed its oldest backups early to make room for a new one");
        let fix = [ManagerRemedy::FreeBackupSpace];
        checks.add(Kind::LowDisk, Warning, name, message, fix);
    }

    if !backups.mirror_error.is_empty() {
        let message = format!(
            "Docker's swarm directory on {name} lacks the newest backup: {}",
            backups.mirror_error
        );
        let fix = [ManagerRemedy::RepairDirectory];
        checks.add(Kind::BackupNotMirrored, Warning, name, message, fix);
    }

    if manager.status.autolock
        && let Some(path) = backups.unprotected.last()
    {
        let message =
            format!("backups on {name} predate autolock, and give away every secret of their time");
        let fix = [replace_backups(path, &backups.unprotected)];
        checks.add(Kind::BackupUnprotected, Warning, name, message, fix);
    }

    if let Some(path) = backups.with_old_key.last() {
        let message = match backups.with_old_key.len() {
            1 => format!("the backup {path} on {name} needs an earlier unlock key"),
            count => format!("{count} backups on {name} need an earlier unlock key"),
        };
        let paths = quote_all(&backups.with_old_key);
        let fix = [ManagerRemedy::KeepOldKey { paths }];
        checks.add(Kind::BackupOldKey, Note, name, message, fix);
    }

    // The remedy for a stale backup would save a state that the operator has not accepted yet,
    // or that is wrong.
    if backups.paused || checks.facts.is_diverged(manager.status.raft_id) {
        return;
    }

    if backups.outdated {
        let message = format!(
            "the last backup of manager {name} predates a rotation of the root CA or unlock key"
        );
        checks.add(Kind::BackupStale, Warning, name, message, fix.clone());
    }

    // A backup is overdue after two intervals, but no sooner than after ten minutes. If there has
    // been none, count from the manager's start.
    let interval = backups.interval_seconds as i64;
    let age = manager
        .backup_age_secs()
        .unwrap_or(manager.status.uptime_seconds as i64);
    if interval > 0 && age > interval.saturating_mul(2).max(10 * MINUTE) {
        let age = format_duration(age);
        let interval = format_duration(interval);
        let message = format!("manager {name} has had no backup for {age} (due every {interval})");
        checks.add(Kind::BackupStale, Warning, name, message, fix);
    } else if let Some(age @ UNSAVED_SECS_MAX..) = manager.unsaved_age_secs()
        && !backups.outdated
    {
        let age = format_duration(age);
        let message = format!("manager {name} has no backup of the changes of the last {age}");
        checks.add(Kind::BackupStale, Warning, name, message, fix);
    }
}

/// Returns the remedy that makes a backup next to `newest`, and then gives up those at `paths`.
fn replace_backups(newest: &str, paths: &[String]) -> ManagerRemedy {
    ManagerRemedy::ReplaceBackups {
        directory: Quoted(parent_of(Path::new(newest)).display().to_string()),
        paths: quote_all(paths),
    }
}

fn quote_all(paths: &[String]) -> String {
    let words = paths.iter().map(|path| Quoted(path.clone()).to_string());
    Vec::from_iter(words).join(" ")
}

/// Reports a manager that lacks backup settings which another one has, as when `swarmd.toml` was
/// forgotten on a new host.
pub(super) fn check_backups_are_even(checks: &mut Checks<'_>, manager: &Manager) {
    let Some(own) = &manager.status.backups else {
        return;
    };
    let facts = checks.facts;
    let name = facts.node_name(&manager.status.node_id);

    // Returns the name of a manager whose scheduled backups have a property.
    let other_with = |has: fn(&BackupSchedule) -> bool| {
        let other = facts.managers().find(|other| {
            let backups = other.status.backups.as_ref();
            backups.is_some_and(|backups| backups.interval_seconds > 0 && has(backups))
        });
        other.map(|other| facts.node_name(&other.status.node_id).to_owned())
    };

    // The operator may have turned the schedule off on purpose.
    if own.interval_seconds == 0 {
        if let Some(other) = other_with(|_| true) {
            let message = format!("manager {name} has no scheduled backups, unlike {other}");
            let fix = [ManagerRemedy::CopyBackupSettings { other }];
            checks.add(Kind::BackupOff, Note, name, message, fix);
        }
        return;
    }

    let sealing = other_with(|backups| backups.has_passphrase == Some(true));
    let sealing = sealing.filter(|_| own.has_passphrase == Some(false));
    let copying = other_with(|backups| backups.leaves_host).filter(|_| own.stays_on_host);
    let (lack, other) = match (sealing, copying) {
        (Some(other), Some(_)) => ("have no passphrase and stay on its host", other),
        (Some(other), None) => ("have no passphrase", other),
        (None, Some(other)) => ("stay on its host", other),
        (None, None) => return,
    };

    let message = format!("the backups of manager {name} {lack}, unlike those of {other}");
    let fix = [ManagerRemedy::CopyBackupSettings { other }];
    checks.add(Kind::BackupUneven, Warning, name, message, fix);
}

/// Adds a note if the cluster would be lost with its managers' hosts.
pub(super) fn check_backup_settings(checks: &mut Checks<'_>) {
    let facts = checks.facts;
    // A locked manager does not report its settings.
    if facts.local.status.backups.is_none() {
        return;
    }

    let all = facts.managers().flat_map(|manager| &manager.status.backups);
    let scheduled: Vec<_> = all.filter(|backups| backups.interval_seconds > 0).collect();
    if scheduled.is_empty() {
        let message = "scheduled backups are off";
        let fix = [ManagerRemedy::ScheduleBackups];
        checks.add(Kind::BackupOff, Note, CLUSTER, message, fix);
    } else if scheduled.iter().all(|backups| backups.stays_on_host) {
        let message = "backups stay on the managers' hosts, and would be lost with them";
        let fix = [ManagerRemedy::CopyBackups];
        checks.add(Kind::BackupLocal, Note, CLUSTER, message, fix);
    }
}

pub(super) fn check_restore(checks: &mut Checks<'_>) {
    let report = &checks.facts.workload.restore;
    if report.phase().is_paused() {
        let fix = [Remedy::Resume];
        checks.add(Kind::ClusterPaused, Critical, CLUSTER, PAUSED, fix);
        return;
    }

    for node in report.nodes.iter().filter(|node| !node.is_down) {
        let Some(state) = &node.state else { continue };
        let name = &node.name;
        if state.may_run_unknown_task() {
            let message = format!(
                "node {name} starts no task until it has listed and stopped the containers \
                 that the restored backup lacks"
            );
            let node = NodeRef {
                id: state.node_id.clone(),
                name: name.clone(),
            };
            let fix = [Remedy::ReadEngineLog { node }];
            checks.add(Kind::PlaceholdersRunning, Warning, name, message, fix);
        } else {
            let message =
                format!("node {name} keeps stopped containers that the restored backup lacked");
            let fix = [Remedy::RemovePlaceholders];
            checks.add(Kind::Placeholders, Note, name, message, fix);
        }
    }
}

pub(super) fn check_old_hosts(checks: &mut Checks<'_>) {
    let facts = checks.facts;
    let callers: BTreeMap<_, _> = facts
        .managers()
        .flat_map(|manager| &manager.old_hosts)
        .collect();
    for (node_id, addr) in callers {
        let node = facts.workload.nodes.get(node_id);
        let name = node.map_or(node_id, |node| &node.name);
        let message = format!(
            "the host that was node {name} before the restore still runs at {addr}; its key is \
             refused, but its containers may run on"
        );
        let fix = [Remedy::StopOldHost { addr: addr.clone() }];
        checks.add(Kind::OldHostRunning, Critical, name, message, fix);
    }
}
