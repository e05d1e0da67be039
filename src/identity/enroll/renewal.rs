//! Automatic renewal of the node certificate.
//!
//! A certificate is renewed at a random point between 50% and 80% of its lifetime
//! ([`renewal_time`]), which spreads the load on the CA. A certificate that is expired, or not yet
//! valid because it was issued under a wrong clock, is renewed immediately.
//!
//! During a role change, renewal repeats until the CA issues a certificate for the expected role. A
//! certificate for neither the current nor the expected role is discarded.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::join::{self, IssuedCertificate, JitteredBackoff, JoinCredential, JoinError, Managers};
use crate::api::roles::Role;
use crate::identity::keys::key_file::KeyFileError;
use crate::identity::tls::{SecurityConfig, SecurityError};

/// Delay that coalesces simultaneous renewal requests.
const COALESCE_DELAY: Duration = Duration::from_millis(500);
/// Interval for rereading the wall clock, which jumps when it is set or the host wakes from sleep.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
const FAILURE_BACKOFF: JitteredBackoff = JitteredBackoff {
    base: Duration::from_secs(5),
    max: Duration::from_secs(3600),
};

/// Backoff while waiting for a role change. The CA grants a demotion once the node has left the
/// raft group, usually within seconds.
const ROLE_BACKOFF: JitteredBackoff = JitteredBackoff {
    base: Duration::from_secs(1),
    max: Duration::from_secs(60),
};

#[derive(Debug, thiserror::Error)]
pub(crate) enum RenewalError {
    #[error(transparent)]
    Obtain(#[from] JoinError),
    #[error("cannot save the new certificate: {0}")]
    Save(#[from] KeyFileError),
    #[error("cannot use the new certificate: {0}")]
    Use(#[from] SecurityError),
    #[error("the CA has not issued a {} certificate yet", .0.organizational_unit())]
    RolePending(Role),
}

#[derive(Debug, Clone, Default)]
pub(crate) struct RenewalStatus {
    /// The number of successful renewals since the node started.
    pub renewed: u64,
    /// Consecutive failures.
    pub failures: u32,
    /// The error of the last attempt, if it failed.
    pub error: Option<Arc<RenewalError>>,
}

/// The background task that renews the node certificate.
pub(crate) struct Renewer {
    security: Arc<SecurityConfig>,
    managers: Arc<dyn Managers>,
    trigger: RenewalTrigger,
    status: watch::Sender<RenewalStatus>,
}

/// A handle that requests early renewal. Pending requests are coalesced.
#[derive(Clone, Debug, Default)]
pub struct RenewalTrigger {
    requested: Arc<Notify>,
    expected_role: Arc<Mutex<Option<Role>>>,
}

impl RenewalTrigger {
    pub fn request(&self) {
        self.requested.notify_one();
    }

    /// Requests renewals until the certificate has `role`. Idempotent.
    pub(crate) fn expect_role(&self, role: Role) {
        if self.expected_role.lock().replace(role) != Some(role) {
            self.request();
        }
    }

    /// Cancels [`Self::expect_role`].
    pub(crate) fn clear_expected_role(&self) {
        *self.expected_role.lock() = None;
    }

    fn clear_expected_role_if(&self, role: Role) {
        self.expected_role
            .lock()
            .take_if(|expected| *expected == role);
    }

    pub(crate) fn expected_role(&self) -> Option<Role> {
        *self.expected_role.lock()
    }
}

impl Renewer {
    pub(crate) fn new(security: Arc<SecurityConfig>, managers: Arc<dyn Managers>) -> Renewer {
        Renewer {
            security,
            managers,
            trigger: RenewalTrigger::default(),
            status: watch::Sender::new(RenewalStatus::default()),
        }
    }

    pub(crate) fn trigger(&self) -> RenewalTrigger {
        self.trigger.clone()
    }

    /// Subscribes to the result of each renewal.
    pub(crate) fn status(&self) -> watch::Receiver<RenewalStatus> {
        self.status.subscribe()
    }

    /// Runs until cancelled.
    pub(crate) async fn run(self, cancel: CancellationToken) {
        let mut next_attempt_secs = self.next_attempt_time();
        loop {
            let now = self.security.clock().unix_secs();
            let wait = Duration::from_secs(u64::try_from(next_attempt_secs - now).unwrap_or(0));
            tokio::select! {
                () = cancel.cancelled() => return,
                () = self.trigger.requested.notified() => tokio::time::sleep(COALESCE_DELAY).await,
                () = tokio::time::sleep(wait.min(RECHECK_INTERVAL)) => {
                    if wait > RECHECK_INTERVAL {
                        if self.schedule_is_outdated(wait) {
                            next_attempt_secs = self.next_attempt_time();
                        }
                        continue;
                    }
                }
            }

            let result = tokio::select! {
                () = cancel.cancelled() => return,
                result = self.renew() => result,
            };
            self.record_result(result);
            next_attempt_secs = self.next_attempt_time();
        }
    }

    /// Returns whether a clock jump requires rescheduling the next attempt, which is `wait` away.
    ///
    /// Unless the last attempt failed, a jump matters only if it made the certificate invalid. A
    /// retry is at most the longest backoff away, so a longer `wait` means a backward jump.
    fn schedule_is_outdated(&self, wait: Duration) -> bool {
        match self.status.borrow().failures {
            0 => !self.certificate_is_valid(),
            _ => wait > FAILURE_BACKOFF.max,
        }
    }

    fn certificate_is_valid(&self) -> bool {
        let (not_before, not_after) = self.security.current().validity();
        (not_before..=not_after).contains(&self.security.clock().unix_secs())
    }

    /// Returns the Unix time of the next attempt.
    fn next_attempt_time(&self) -> i64 {
        let (not_before, not_after) = self.security.current().validity();
        let now = self.security.clock().unix_secs();

        let status = self.status.borrow();
        let failures = status.failures;
        if failures > 0 || !self.certificate_is_valid() {
            let backoff = match status.error.as_deref() {
                Some(RenewalError::RolePending(_)) => ROLE_BACKOFF,
                _ => FAILURE_BACKOFF,
            };
            return now + backoff.delay(failures).as_secs() as i64;
        }

        renewal_time(not_before, not_after, rand::random())
    }

    fn record_result(&self, result: Result<(), RenewalError>) {
        self.status.send_modify(|status| match result {
            Ok(()) => {
                status.renewed += 1;
                status.failures = 0;
                status.error = None;
            }
            Err(error) => {
                match &error {
                    RenewalError::RolePending(_) => {
                        tracing::info!(%error, "waiting for role change")
                    }
                    error => tracing::error!(%error, "failed to renew node certificate"),
                }
                status.failures = status.failures.saturating_add(1);
                status.error = Some(Arc::new(error));
            }
        });
    }

    /// Obtains, saves and uses a new certificate.
    async fn renew(&self) -> Result<(), RenewalError> {
        let issued = match self.obtain().await {
            // The root was rotated while this worker was offline, so fetch the new one. A manager
            // does not need this, because it receives the new root through raft.
            Err(JoinError::UnknownAuthority { role: Role::Worker }) => {
                let root = join::fetch_current_root(&*self.managers, &self.security).await?;
                self.security.replace_root(root)?;
                tracing::info!("updated trusted root certificates");
                self.obtain().await?
            }
            result => result?,
        };

        // `pending_role` is the expected role if the CA issued another one. If the issued role is
        // not the current one either, the certificate is discarded.
        let expected_role = self.trigger.expected_role();
        let pending_role = expected_role.filter(|role| *role != issued.role);
        if let Some(role) = pending_role
            && issued.role != self.security.current().role()
        {
            return Err(RenewalError::RolePending(role));
        }

        let mut pair = issued.cert_and_key;
        if issued.role == Role::Manager {
            let current = self.security.current();
            pair.certificate_pem = current.with_intermediates(&pair.certificate_pem);
        }

        // Save the certificate before using it, so that a restart finds the same credentials.
        let key_file = self.security.key_file();
        key_file.write(&pair.certificate_pem, &pair.key, Some(issued.kek))?;
        self.security.replace_certificate(&pair)?;

        let (_, not_after) = self.security.current().validity();
        tracing::info!(
            not_after,
            role = issued.role.organizational_unit(),
            "renewed the node certificate"
        );

        match pending_role {
            Some(role) => Err(RenewalError::RolePending(role)),
            None => {
                self.trigger.clear_expected_role_if(issued.role);
                Ok(())
            }
        }
    }

    async fn obtain(&self) -> Result<IssuedCertificate, JoinError> {
        let root = self.security.current().root().clone();
        let credential = JoinCredential::Certificate(self.security.clone());
        let clock = self.security.clock();
        join::obtain_certificate(&*self.managers, &root, &credential, clock).await
    }
}

/// Returns the renewal time for a validity period, all in Unix seconds. `jitter` in `0..1` selects
/// the minute within the renewal window.
fn renewal_time(not_before: i64, not_after: i64, jitter: f64) -> i64 {
    let minutes = not_after.saturating_sub(not_before) / 60;
    let earliest = minutes / 2;
    let latest = minutes.saturating_mul(4) / 5;
    let window = (latest - earliest).max(1);
    let minute = earliest + ((window as f64 * jitter) as i64).clamp(0, window - 1);
    not_before.saturating_add(minute.saturating_mul(60))
}

#[cfg(test)]
mod tests {

    use std::time::SystemTime;

    use parking_lot::Mutex;

    use super::*;
    use crate::api::roles::Role;
    use crate::identity::testutil::scripted_ca::{Script, ScriptedCa, UNLOCK_KEY};
    use crate::identity::testutil::{TestCluster, TestNode, block_writes};
    use crate::identity::tls::connect::Address;
    use crate::identity::{Clock, RootCa, RootCaParts};

    const HOUR: i64 = 3600;

    #[test]
    fn renews_between_50_and_80_percent_of_lifetime() {
        let not_before = 1_700_000_000;
        // 2,161 hours are the default of 90 days plus the hour by which certificates are backdated.
        for lifetime_hours in [2, 24, 2161] {
            let lifetime = lifetime_hours * HOUR;
            for jitter in [0.0, 0.1, 0.5, 0.9, 0.999_999] {
                let at = renewal_time(not_before, not_before + lifetime, jitter);
                let fraction = (at - not_before) as f64 / lifetime as f64;
                assert!((0.5..0.8).contains(&fraction), "{fraction}");
                assert_eq!((at - not_before) % 60, 0);
            }
            let early = renewal_time(not_before, not_before + lifetime, 0.0);
            let late = renewal_time(not_before, not_before + lifetime, 0.999_999);
            // The first and the last whole minute of the window.
            assert_eq!(early - not_before, lifetime / 2 / 60 * 60);
            assert_eq!(late - not_before, (lifetime / 60 * 4 / 5 - 1) * 60);
        }
        // A window shorter than a minute collapses to its start.
        assert_eq!(renewal_time(0, 120, 0.9), 60);
        assert_eq!(renewal_time(0, 0, 0.5), 0);
        let extreme = renewal_time(i64::MIN, i64::MAX, 0.5);
        assert!(extreme < i64::MAX);
    }

    /// An empty manager list that records the time of each attempt.
    struct NoManagers {
        attempts: Mutex<Vec<i64>>,
        clock: Clock,
    }

    impl Managers for NoManagers {
        fn pick(&self, _scope: join::Scope) -> Option<Address> {
            self.attempts.lock().push(self.clock.unix_secs());
            None
        }
    }

    /// Creates a node, on a virtual clock, whose one-hour certificate was issued `age` ago.
    fn node(age: Duration) -> (TestNode, Clock) {
        let mut cluster = TestCluster::new();
        let now = SystemTime::now();
        let (certificate, key) = cluster.root.signing_pem().unwrap();
        let parts = RootCaParts {
            roots: certificate,
            signing: Some((certificate, key)),
            node_lifetime: Duration::from_secs(3600),
            ..RootCaParts::default()
        };
        cluster.root = RootCa::new(parts, now).unwrap();
        let cert_and_key = cluster.cert_and_key("node", Role::Worker);
        let clock = Clock::following_tokio(now + age);
        (cluster.node_with(&cert_and_key, clock.clone()), clock)
    }

    struct Fixture {
        clock: Clock,
        managers: Arc<NoManagers>,
        status: watch::Receiver<RenewalStatus>,
        cancel: CancellationToken,
        issued_at: i64,
        _node: TestNode,
    }

    fn fixture(age: Duration) -> Fixture {
        let (node, clock) = node(age);
        let managers = Arc::new(NoManagers {
            attempts: Mutex::default(),
            clock: clock.clone(),
        });
        let renewer = Renewer::new(node.security.clone(), managers.clone());
        let cancel = CancellationToken::new();
        let fixture = Fixture {
            clock,
            managers,
            status: renewer.status(),
            cancel: cancel.clone(),
            // Certificates are backdated by an hour.
            issued_at: node.security.current().validity().0 + HOUR,
            _node: node,
        };
        tokio::spawn(renewer.run(cancel));
        fixture
    }

    impl Fixture {
        /// Waits until `count` renewals have failed. Returns the Unix time of the first attempt.
        async fn wait_for_failures(&mut self, count: u32) -> i64 {
            self.status
                .wait_for(|status| status.failures >= count)
                .await
                .unwrap();
            self.managers.attempts.lock()[0]
        }
    }

    #[tokio::test(start_paused = true)]
    async fn first_attempt_is_within_renewal_window() {
        let mut fixture = fixture(Duration::ZERO);
        let first = fixture.wait_for_failures(1).await;
        // The certificate is backdated by an hour, so it is valid for 120 minutes and the window
        // from 50% to 80% is 0 to 36 minutes after issuance.
        let minutes = (first - fixture.issued_at) / 60;
        assert!((0..=36).contains(&minutes), "{minutes}");
        let error = fixture.status.borrow().error.clone().unwrap();
        assert!(error.to_string().contains("no known managers"), "{error}");
        fixture.cancel.cancel();
    }

    #[tokio::test(start_paused = true)]
    async fn expired_certificate_is_renewed_immediately_with_retries() {
        let mut fixture = fixture(Duration::from_secs(5 * 3600));
        let started = fixture.clock.unix_secs();
        assert!(fixture.wait_for_failures(1).await - started <= 1);
        // The backoff is capped at an hour.
        fixture.wait_for_failures(12).await;
        assert!(fixture.clock.unix_secs() - started < 12 * HOUR);
        fixture.cancel.cancel();
    }

    // The clock was wrong at issuance and is corrected while the node runs.
    #[tokio::test(start_paused = true)]
    async fn not_yet_valid_certificate_is_renewed_immediately() {
        const DAY: i64 = 24 * HOUR;
        let cluster = TestCluster::new();
        let clock = Clock::system();
        let node = cluster.node_with(&cluster.cert_and_key("node", Role::Worker), clock.clone());
        let managers = Arc::new(NoManagers {
            attempts: Mutex::default(),
            clock: clock.clone(),
        });
        let renewer = Renewer::new(node.security.clone(), managers.clone());
        let cancel = CancellationToken::new();
        tokio::spawn(renewer.run(cancel.clone()));
        tokio::time::sleep(Duration::from_secs(3600)).await;
        assert!(managers.attempts.lock().is_empty());
        clock.set_offset(-DAY);
        tokio::time::sleep(RECHECK_INTERVAL + Duration::from_secs(1)).await;
        assert!(!managers.attempts.lock().is_empty());
        cancel.cancel();
    }

    #[tokio::test(start_paused = true)]
    async fn requested_renewal_runs_after_short_delay() {
        let clock = Clock::following_tokio(SystemTime::now());
        // A long-lived certificate, so no scheduled renewal interferes.
        let cluster = TestCluster::new();
        let cert_and_key = cluster.cert_and_key("node", Role::Worker);
        let node = cluster.node_with(&cert_and_key, clock.clone());
        let managers = Arc::new(NoManagers {
            attempts: Mutex::default(),
            clock,
        });
        let renewer = Renewer::new(node.security.clone(), managers.clone());
        let mut status = renewer.status();
        let trigger = renewer.trigger();
        let cancel = CancellationToken::new();
        let running = tokio::spawn(renewer.run(cancel.clone()));
        tokio::time::sleep(Duration::from_secs(3 * 24 * 3600)).await;
        assert!(managers.attempts.lock().is_empty());
        let started = tokio::time::Instant::now();
        trigger.request();
        trigger.request();
        status
            .wait_for(|status| status.failures >= 1)
            .await
            .unwrap();
        assert!(started.elapsed() >= COALESCE_DELAY);
        assert!(started.elapsed() < COALESCE_DELAY + Duration::from_secs(2));
        cancel.cancel();
        running.await.unwrap();
    }

    #[test]
    fn backoff_is_capped_at_one_hour() {
        assert_eq!(FAILURE_BACKOFF.delay(0), Duration::ZERO);
        for failures in 1..100 {
            // The 5 s base, plus an amount that doubles per failure. Ten doublings exceed an hour.
            let limit = Duration::from_secs(5 + 5 * (1 << (failures - 1).min(10)));
            assert!(FAILURE_BACKOFF.delay(failures) < limit.min(FAILURE_BACKOFF.max));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn certificate_for_neither_the_current_nor_the_expected_role_is_discarded() {
        use Role::{Manager, Worker};
        let cluster = TestCluster::new();

        for (current, expected_role, issued, outcome) in [
            (Worker, None, Manager, ["saved", "done"]),
            (Worker, Some(Manager), Manager, ["saved", "done"]),
            (Worker, Some(Manager), Worker, ["saved", "pending"]),
            (Worker, Some(Worker), Manager, ["discarded", "pending"]),
            (Manager, Some(Manager), Worker, ["discarded", "pending"]),
        ] {
            let node = cluster.node("node", current);
            let key_file = node.security.key_file();
            let stored = || std::fs::read(key_file.certificate_path()).unwrap();
            let before = stored();
            let ca = ScriptedCa::start(Script::new(&cluster, issued));
            let renewer = Renewer::new(node.security.clone(), Arc::new(ca.address.clone()));
            if let Some(role) = expected_role {
                renewer.trigger().expect_role(role);
            }

            let progress = match renewer.renew().await {
                Ok(()) => "done",
                Err(RenewalError::RolePending(_)) => "pending",
                Err(error) => panic!("{error}"),
            };
            let (certificate, role) = if stored() == before {
                ("discarded", current)
            } else {
                ("saved", issued)
            };

            let row = format!("{current:?} expects {expected_role:?} and gets {issued:?}");
            assert_eq!([certificate, progress], outcome, "{row}");
            assert_eq!(node.security.current().role(), role, "{row}");
            let unlock_key = (certificate == "saved" && role == Manager).then_some(UNLOCK_KEY);
            assert_eq!(key_file.kek().key(), unlock_key, "{row}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn certificate_that_cannot_be_saved_is_not_used() {
        let cluster = TestCluster::new();
        let node = cluster.node("node", Role::Worker);
        let ca = ScriptedCa::start(Script::new(&cluster, Role::Manager));
        block_writes(&node.security.key_file().key_path());

        let renewer = Renewer::new(node.security.clone(), Arc::new(ca.address.clone()));
        assert!(matches!(renewer.renew().await, Err(RenewalError::Save(_))));
        assert_eq!(node.security.current().role(), Role::Worker);
    }

    #[test]
    fn finished_renewal_does_not_cancel_a_later_role_change() {
        let trigger = RenewalTrigger::default();
        trigger.expect_role(Role::Worker);
        trigger.clear_expected_role_if(Role::Manager);
        assert_eq!(trigger.expected_role(), Some(Role::Worker));
    }
}
