//! The check that routine work raises no false alarm.
//!
//! [`Alarms`] polls doctor on each manager and reads its log. Every warning or critical finding
//! fails the test, unless [`is_true_finding`] or [`is_true_line`] gives a reason for it. Add to
//! those lists only what is true, and would be worth an operator's attention if it lasted.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use swarm_manager::api::admin::monitoring_client::MonitoringClient;
use swarm_manager::api::admin::{DiagnoseRequest, Finding};
use swarm_manager::api::findings::Severity;
use swarm_manager::cli::connect::control_socket;

use super::swarmd::Swarmd;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Short, because the first answers of a manager that starts are the likeliest to be wrong.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(20);

/// The advice that routine work must never get, at any log level.
const RECOVERY_ADVICE: &str = "cluster recover";

/// What the operator is doing. The text is the name of a host.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum Work {
    /// A restart of `swarmd`, as in a reload or an upgrade.
    Restart(String),
    Reboot(String),
    /// A reboot, after which the manager waits for its unlock key.
    LockedReboot(String),
    /// A demotion, and the promotion that undoes it.
    Demotion,
    /// A rotation of keys or of the root CA, or a change of autolock.
    Rotation,
    /// A migration from Docker's managers, or its revert.
    Migration,
    /// Work that takes nothing away, such as a join.
    #[default]
    Other,
}

/// Returns whether doctor is right to report `finding` during `work`.
fn is_true_finding(finding: &Finding, work: &Work) -> bool {
    use Work::{LockedReboot, Migration, Reboot, Restart, Rotation};

    match (finding.check.as_str(), work) {
        // The manager is away, and no other manager may fail until it is back.
        ("manager_unreachable", Restart(host) | Reboot(host) | LockedReboot(host)) => {
            finding.subject == *host
        }
        // The host's Engine is away too, and a loaded machine may take long to start it.
        ("node_down" | "pairing_failed", Reboot(host) | LockedReboot(host)) => {
            finding.subject == *host
        }
        ("manager_locked", LockedReboot(_)) => true,
        // Docker's managers know no learners, so a new member is a voter before it listens.
        ("manager_unreachable", Migration) => true,
        // The backups that a migration has taken before autolock was turned on need no key.
        ("backup_unprotected", Migration) => true,
        // The last backup needs the former keys, until the next one has been taken.
        ("backup_stale", Rotation) => finding.message.contains("predates a rotation"),
        // Doctor has waited in vain, and says that it cannot check a manager yet.
        ("manager_unhealthy", _) => ["is starting", "is still joining"]
            .iter()
            .any(|text| finding.message.contains(text)),
        _ => false,
    }
}

/// Returns whether a manager is right to log the warning `line` during `work`.
fn is_true_line(line: &str, work: &Work) -> bool {
    let texts: &[&str] = match work {
        // The manager does wait for its key.
        Work::LockedReboot(_) => &["node is locked"],
        Work::Demotion => &[
            // A demotion keeps the backups that an operator has made, and these give away the cluster's secrets.
            "node is no manager, but still has backups",
            // With autolock, the Engine must reach its own manager, and tries the others too.
            "demotion deferred: the host's Engine has no new key yet",
        ],
        _ => &[],
    };
    texts.iter().any(|text| line.contains(text)) || is_due_to_the_machine(line)
}

pub(super) fn is_warning(line: &str) -> bool {
    line.contains(" WARN ") || line.contains(" ERROR ")
}

/// Returns whether a warning comes from an overloaded machine, or a test's imitation of systemd.
pub(super) fn is_due_to_the_machine(line: &str) -> bool {
    let texts = [
        "cannot notify the service manager",
        "slow raft log write",
        "raft thread stalled",
        "manager was stalled",
    ];
    texts.iter().any(|text| line.contains(text))
}

/// The lines of a log that warn, or that advise a forced recovery. Clones share the lines.
#[derive(Clone, Default)]
pub struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    pub(super) fn read_line(&self, line: &str) {
        if is_warning(line) || line.contains(RECOVERY_ADVICE) {
            self.0.lock().unwrap().push(line.to_owned());
        }
    }
}

/// A watch on some nodes, which ends when it is dropped.
#[derive(Default)]
pub struct Alarms {
    shared: Arc<Shared>,
    logs: Mutex<Vec<Log>>,
}

#[derive(Default)]
struct Shared {
    work: Mutex<Work>,
    false_alarms: Mutex<BTreeSet<String>>,
    has_doctor_answered: AtomicBool,
    has_ended: AtomicBool,
}

impl Alarms {
    /// Watches a node through all its restarts and roles. Its earlier log lines count too.
    pub fn watch(&self, node: &Swarmd) {
        self.logs.lock().unwrap().push(node.alarms.clone());
        let (shared, socket) = (self.shared.clone(), node.socket());
        std::thread::spawn(move || shared.poll_doctor(socket));
    }

    /// Sets the work from now on.
    pub fn begin(&self, work: Work) {
        self.read_logs();
        *self.shared.work.lock().unwrap() = work;
    }

    /// Runs `steps`, which do `work` and then wait until the cluster has settled.
    pub fn during(&self, work: Work, steps: impl FnOnce()) {
        self.begin(work);
        steps();
        self.begin(Work::Other);
    }

    /// Checks a text that has no true critical finding, such as an Engine's log or the output of
    /// `swarmctl cluster status`.
    pub fn read_output(&self, text: &str) {
        let signs = ["CRITICAL", RECOVERY_ADVICE, "too few are", "swarm unlock"];
        for line in text.lines() {
            if signs.iter().any(|sign| line.contains(sign)) {
                self.shared.report(line);
            }
        }
    }

    #[track_caller]
    pub fn assert_all_true(self) {
        self.read_logs();
        assert!(self.shared.has_doctor_answered.load(Ordering::Relaxed));
        let false_alarms = self.shared.false_alarms.lock().unwrap().len();
        assert_eq!(
            false_alarms, 0,
            "see the lines that begin with \"false alarm\""
        );
    }

    fn read_logs(&self) {
        let work = self.shared.work();
        for log in self.logs.lock().unwrap().iter() {
            for line in std::mem::take(&mut *log.0.lock().unwrap()) {
                if !is_true_line(&line, &work) {
                    self.shared.report(&line);
                }
            }
        }
    }
}

impl Drop for Alarms {
    fn drop(&mut self) {
        self.shared.has_ended.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn work(&self) -> Work {
        self.work.lock().unwrap().clone()
    }

    /// Records a false alarm. The test goes on, so that one run shows all of them.
    fn report(&self, text: &str) {
        let text = format!("false alarm during {:?}: {text}", self.work());
        if self.false_alarms.lock().unwrap().insert(text.clone()) {
            eprintln!("{text}");
        }
    }

    fn poll_doctor(&self, socket: PathBuf) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().unwrap();

        while !self.has_ended.load(Ordering::Relaxed) {
            // The work may change during a call. A worker or a stopped manager does not answer.
            let work_before = self.work();
            let Some(findings) = runtime.block_on(diagnose(&socket)) else {
                std::thread::sleep(RECONNECT_INTERVAL);
                continue;
            };
            self.has_doctor_answered.store(true, Ordering::Relaxed);

            for finding in findings {
                let is_true = |work: &Work| is_true_finding(&finding, work);
                let is_harmless = finding.severity() == Severity::Note
                    || is_true(&work_before)
                    || is_true(&self.work());
                if !is_harmless || finding.fix.contains(RECOVERY_ADVICE) {
                    self.report(&format!("{finding:?}"));
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

async fn diagnose(socket: &Path) -> Option<Vec<Finding>> {
    let mut client = MonitoringClient::new(control_socket(socket).await.ok()?);
    let response = client.diagnose(DiagnoseRequest::default()).await.ok()?;
    Some(response.into_inner().findings)
}
