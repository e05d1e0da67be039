//! Checks of each manager's own host: its disk, Engine, plugins, receivers and certificates.

use super::{CLUSTER, Checks, DAY, critical_if, format_duration};
use crate::api::admin::{StatusResponse, Validity};
use crate::api::findings::Severity::{self, Critical, Note, Warning};
use crate::services::model::history::erasure;
use crate::services::model::remedy::{ManagerRemedy, Remedy};
use crate::services::monitor::facts::Manager;
use crate::services::monitor::kinds::Kind;
use crate::storage::dir::space::{FreeSpace, Unit};

const DISK_WARNING_BYTES: u64 = 1 << 30;
/// Backups fail below this much free space. New objects are refused below 96 MiB.
const DISK_CRITICAL_BYTES: u64 = 256 << 20;
/// A certificate is reported once less than this share of its lifetime is left. A healthy node
/// renews before it falls below 20%.
const CERTIFICATE_LEFT_PERCENT: i64 = 15;
/// Maximum advance notice of an expiry, which matters for long-lived certificates such as the root.
const CERTIFICATE_NOTICE_SECS_MAX: i64 = 90 * DAY;

pub(super) fn check_manager(checks: &mut Checks<'_>, status: &StatusResponse) {
    let name = checks.facts.node_name(&status.node_id);
    if status.locked {
        let message = "this manager is locked and takes no part in the cluster";
        let fix = [ManagerRemedy::Unlock];
        checks.add(Kind::ManagerLocked, Critical, name, message, fix);
    }

    for part in &status.unhealthy {
        let message = format!("manager {name}: {}: {}", part.name, part.reason);
        let fix = [ManagerRemedy::Restart];
        checks.add(Kind::ComponentStalled, Critical, name, message, fix);
    }

    if !status.log_repair.is_empty() {
        let repair = &status.log_repair;
        let message = format!("manager {name}: {repair}; that entry was already applied");
        let fix = [ManagerRemedy::CheckDisk];
        checks.add(Kind::LogRepaired, Warning, name, message, fix);
    }
}

pub(super) fn check_store(checks: &mut Checks<'_>) {
    if let Some(error) = &checks.facts.store_error {
        let message = format!("cannot read this manager's store: {error}");
        let fix = [ManagerRemedy::Verify];
        let id = &checks.facts.local.status.host_id;
        checks.add(Kind::StoreUnreadable, Critical, id, message, fix);
    }
}

pub(super) fn check_disk(checks: &mut Checks<'_>, manager: &Manager) {
    let name = checks.facts.node_name(&manager.status.node_id);
    let space = FreeSpace {
        bytes: manager.disk_free_bytes.unwrap_or(u64::MAX),
        inodes: manager.disk_free_inodes,
        ..FreeSpace::default()
    };
    let free = space.usable_bytes();
    if free >= DISK_WARNING_BYTES {
        return;
    }

    let (unit, fix) = match space.unit() {
        Unit::Mebibytes => (
            "MiB of disk space",
            ManagerRemedy::FreeSpace {
                manager: name.into(),
            },
        ),
        Unit::Inodes => ("inodes", ManagerRemedy::FreeInodes),
    };
    let message = format!("manager {name} has {} {unit} left", free >> 20);
    let severity = critical_if(free < DISK_CRITICAL_BYTES);
    checks.add(Kind::LowDisk, severity, name, message, [fix]);
}

pub(super) fn check_host(checks: &mut Checks<'_>, manager: &Manager) {
    let name = checks.facts.node_name(&manager.status.node_id);
    let error = &manager.host.pairing_error;
    if !error.is_empty() && !manager.awaits_engine() {
        let message = format!("manager {name} cannot pair with its Docker Engine: {error}");
        let fix = if let Some(missing) = &manager.host.missing_data_root {
            ManagerRemedy::for_data_root(missing).to_vec()
        } else if let Some(command) = manager.host.pairing_command.clone() {
            vec![ManagerRemedy::RepairEngine { command }]
        } else {
            vec![ManagerRemedy::RepairPairing]
        };
        checks.add(Kind::PairingFailed, Critical, name, message, fix);
    }

    if !manager.host.bypassed_plugins.is_empty() {
        let plugins = manager.host.bypassed_plugins.join(", ");
        let message = format!(
            "swarm commands on {name} bypass the authorization plugins of its Engine: {plugins}"
        );
        let fix = [ManagerRemedy::UseRoles];
        checks.add(Kind::PluginBypassed, Warning, name, message, fix);
    }

    for container in &manager.host.stale_mounts {
        let message = format!("container {container} on {name} mounts a former Docker socket");
        let fix = [Remedy::RemountSocket {
            container: container.clone(),
        }];
        checks.add(Kind::StaleSocket, Warning, name, message, fix);
    }
}

pub(super) fn check_plugins(checks: &mut Checks<'_>, manager: &Manager) {
    let name = checks.facts.node_name(&manager.status.node_id);
    for (driver, cause) in &manager.missing_plugins {
        let message = format!("manager {name} lacks a driver that it needs to lead: {cause}");
        let fix = [ManagerRemedy::InstallPlugin {
            driver: driver.clone(),
        }];
        checks.add(Kind::PluginMissing, Warning, name, message, fix);
    }
}

pub(super) fn check_notifications(checks: &mut Checks<'_>, manager: &Manager) {
    let name = checks.facts.node_name(&manager.status.node_id);
    let (cause, action) = match &manager.notify {
        Some(notify) if !notify.errors.is_empty() => {
            (notify.errors.join("; "), ManagerRemedy::RepairReceiver)
        }
        None if checks.facts.managers().any(|other| other.notify.is_some()) => (
            "only other managers have a receiver".to_owned(),
            ManagerRemedy::AddReceiver,
        ),
        _ => return,
    };

    let message = format!("manager {name} cannot send notifications: {cause}");
    checks.add(Kind::NotifyFailed, Warning, name, message, [action]);
}

pub(super) fn check_monitoring_ports(checks: &mut Checks<'_>, manager: &Manager) {
    let name = checks.facts.node_name(&manager.status.node_id);
    for (setting, error) in &manager.listen_errors {
        let message = format!("manager {name}: {setting}: {error}");
        let fix = [ManagerRemedy::FreeMonitoringPort {
            setting: setting.clone(),
        }];
        checks.add(Kind::MonitoringPortTaken, Warning, name, message, fix);
    }
}

pub(super) fn check_root_passphrase(checks: &mut Checks<'_>, manager: &Manager) {
    if !manager.lacks_root_passphrase {
        return;
    }

    let name = checks.facts.node_name(&manager.status.node_id);
    let message = format!(
        "manager {name} lacks the passphrase (KEK) of the root CA key; while it leads, no node \
         can join or renew its certificate"
    );
    let severity = critical_if(manager.status.is_leader);
    let fix = [ManagerRemedy::SetRootPassphrase];
    checks.add(Kind::RootPassphraseMissing, severity, name, message, fix);
}

pub(super) fn check_root_key(checks: &mut Checks<'_>, manager: &Manager) {
    let fault = &manager.root_key_fault;
    if fault.is_empty() {
        return;
    }

    let name = checks.facts.node_name(&manager.status.node_id);
    let message = format!(
        "manager {name} cannot sign with the root CA key, so no node can join or renew its \
         certificate: {fault}"
    );
    let fix = [ManagerRemedy::ReplaceRootKey];
    checks.add(Kind::RootKeyUnusable, Critical, name, message, fix);
}

pub(super) fn check_erasure(checks: &mut Checks<'_>, manager: &Manager) {
    let status = &manager.status;
    let Some(erasure) = &status.erasure else {
        return;
    };
    // A manager that was away has had no time yet.
    let age = manager.now.saturating_sub(erasure.requested_unix_seconds);
    if (age.max(0) as u64).min(status.uptime_seconds) < erasure::WAIT_MAX.as_secs() {
        return;
    }

    let facts = checks.facts;
    if !erasure.is_done {
        let name = facts.node_name(&status.node_id);
        let message = format!(
            "manager {name} has not erased a purged or replaced secret, so its disk and its backups \
             may still hold it: {}",
            erasure.cause()
        );
        let fix = [ManagerRemedy::AwaitErasure];
        checks.add(Kind::ErasurePending, Warning, name, message, fix);
    }

    // All managers wait for the same tasks, so one finding is enough.
    if !erasure.awaited_services.is_empty() && status.node_id == facts.local.status.node_id {
        let message = format!(
            "the tasks of the purged service {} have not stopped, so all managers and their backups \
             still hold its spec",
            erasure.awaited_services.join(", ")
        );
        let fix = [ManagerRemedy::AwaitPurgedTasks];
        checks.add(Kind::ErasurePending, Warning, CLUSTER, message, fix);
    }
}

pub(super) fn check_certificates(checks: &mut Checks<'_>) {
    let facts = checks.facts;
    for manager in facts.managers() {
        if let Some((severity, expiry)) = expiry(manager.node_certificate, manager.now) {
            let id = &manager.status.host_id;
            let name = facts.node_name(&manager.status.node_id);
            let message = format!("the certificate of manager {name} {expiry}");
            let fix = [
                Remedy::RenewCertificate { id: id.clone() },
                ManagerRemedy::RenewOffline.into(),
            ];
            checks.add(Kind::CertificateExpiring, severity, name, message, fix);
        }
    }

    if let Some((severity, expiry)) = expiry(facts.local.root_certificate, facts.local.now) {
        let message = format!("the root CA certificate {expiry}");
        let fix = [ManagerRemedy::RotateRoot];
        checks.add(Kind::RootExpiring, severity, CLUSTER, message, fix);
    }
}

pub(super) fn check_stale_address(checks: &mut Checks<'_>, manager: &Manager) {
    let Some(stale) = &manager.host.stale_address else {
        return;
    };

    let name = checks.facts.node_name(&manager.status.node_id);
    let fault = match stale.ip.parse::<std::net::IpAddr>() {
        Ok(ip) if ip.is_loopback() => "is a loopback address",
        _ => "it no longer has",
    };
    let message = format!(
        "host {name} advertises {}, which {fault}, so overlay traffic from other nodes does not \
         reach it",
        stale.ip
    );
    let fix = match stale.engine_command.clone() {
        Some(command) => [ManagerRemedy::RepairEngine { command }],
        None => [ManagerRemedy::ChangeAddress],
    };

    // A single node has no overlay traffic from other nodes to lose.
    let is_alone = checks.facts.workload.nodes.len() <= 1;
    let severity = if is_alone { Note } else { Warning };
    checks.add(Kind::AddressStale, severity, name, message, fix);
}

/// Returns the severity and a description if a certificate is overdue for renewal.
fn expiry(validity: Option<Validity>, now: i64) -> Option<(Severity, String)> {
    let Validity {
        not_before,
        not_after,
    } = validity?;
    let lifetime = not_after.saturating_sub(not_before);
    let notice_secs = (lifetime / 100 * CERTIFICATE_LEFT_PERCENT).min(CERTIFICATE_NOTICE_SECS_MAX);

    match not_after.saturating_sub(now) {
        ..=0 => Some((Critical, "has expired".to_owned())),
        secs_left if secs_left < notice_secs => Some((
            // The last fifth of the notice period is critical.
            critical_if(secs_left < notice_secs / 5),
            format!("expires in {}", format_duration(secs_left)),
        )),
        _ => None,
    }
}
