//! Keeping the own certificate young: when it is renewed, and how failures are retried.
//!
//! A certificate is renewed at a random minute between half and four fifths of its life, so that the
//! nodes of a cluster do not all come at once. An expired one is renewed at once, and so is one
//! that is not valid yet: it was made when a clock was wrong. The decision is the pure function [`renewal_time`]; the
//! loop around it only sleeps and asks.
//!
//! When a node is to change its role, the renewal is repeated until the managers issue a certificate of
//! that role; one of a third role is not put to use.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::Rng;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::join::{self, Backoff, JoinCredential, JoinError, Managers, Obtained};
use crate::api::roles::Role;
use crate::identity::keys::key_file::KeyFileError;
use crate::identity::tls::{SecurityConfig, SecurityError};

/// Pause before a renewal that was asked for, so that requests which come together are one.
const FORCED_PAUSE: Duration = Duration::from_millis(500);
/// The wall clock is looked at this often while waiting: it may be set, and the machine may sleep.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Retries after failures.
const RETRY: Backoff = Backoff {
    base: Duration::from_secs(5),
    factor: Duration::from_secs(5),
    max: Duration::from_secs(3600),
};

/// Retries while another role is awaited. The managers grant it as soon as the raft group has let the node
/// go, usually within seconds.
const ROLE_RETRY: Backoff = Backoff {
    base: Duration::from_secs(1),
    factor: Duration::from_secs(1),
    max: Duration::from_secs(60),
};

/// Why a certificate was not renewed.
#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    #[error(transparent)]
    Obtain(#[from] JoinError),
    #[error("the new certificate could not be saved: {0}")]
    Save(#[from] KeyFileError),
    #[error("the new certificate could not be put to use: {0}")]
    Use(#[from] SecurityError),
    #[error("the managers do not yet issue a certificate of a {}", .0.unit())]
    OtherRole(Role),
}

/// What the last renewal came to.
#[derive(Debug, Clone, Default)]
pub struct Renewal {
    /// Successful renewals since the start.
    pub renewed: u64,
    /// Failures in a row.
    pub failures: u32,
    /// Why the last one failed, if it did.
    pub error: Option<Arc<RenewalError>>,
}

/// Renews the certificate of a node for as long as it runs.
pub struct Renewer {
    security: Arc<SecurityConfig>,
    managers: Arc<dyn Managers>,
    wishes: RenewNow,
    outcome: watch::Sender<Renewal>,
}

/// Asks a [`Renewer`] to renew soon. At most one such request is remembered.
#[derive(Clone, Debug, Default)]
pub struct RenewNow {
    forced: Arc<Notify>,
    expected: Arc<Mutex<Option<Role>>>,
}

impl RenewNow {
    pub fn request(&self) {
        self.forced.notify_one();
    }

    /// Asks for renewals until the certificate has this role. The same wish again changes nothing.
    pub fn expect(&self, role: Role) {
        if self.expected.lock().replace(role) != Some(role) {
            self.request();
        }
    }

    /// The certificate may stay as it is.
    pub fn expect_nothing(&self) {
        *self.expected.lock() = None;
    }

    /// A certificate of this role is in use.
    fn met(&self, role: Role) {
        let mut expected = self.expected.lock();
        if *expected == Some(role) {
            *expected = None;
        }
    }

    /// The role that is awaited.
    pub fn expected(&self) -> Option<Role> {
        *self.expected.lock()
    }
}

impl Renewer {
    /// A renewer that asks these managers.
    pub fn new(security: Arc<SecurityConfig>, managers: Arc<dyn Managers>) -> Renewer {
        Renewer {
            security,
            managers,
            wishes: RenewNow::default(),
            outcome: watch::Sender::new(Renewal::default()),
        }
    }

    /// Asks for a renewal before its time.
    pub fn trigger(&self) -> RenewNow {
        self.wishes.clone()
    }

    /// Shows what became of each renewal.
    pub fn outcome(&self) -> watch::Receiver<Renewal> {
        self.outcome.subscribe()
    }

    /// Runs until cancelled.
    pub async fn run(self, cancel: CancellationToken) {
        let mut due = self.due();
        loop {
            let now = self.security.clock().unix_secs();
            let wait = Duration::from_secs(u64::try_from(due - now).unwrap_or(0));
            tokio::select! {
                () = cancel.cancelled() => return,
                () = self.wishes.forced.notified() => tokio::time::sleep(FORCED_PAUSE).await,
                () = tokio::time::sleep(wait.min(RECHECK_INTERVAL)) => {
                    if wait > RECHECK_INTERVAL {
                        if self.is_outdated(wait) {
                            due = self.due();
                        }
                        continue;
                    }
                }
            }
            let result = tokio::select! {
                () = cancel.cancelled() => return,
                result = self.renew() => result,
            };
            self.note(result);
            due = self.due();
        }
    }

    /// Whether the clock was set, so that what was decided by it makes no sense any more.
    fn is_outdated(&self, wait: Duration) -> bool {
        match self.outcome.borrow().failures {
            0 => !self.is_valid(),
            _ => wait > RETRY.max,
        }
    }

    /// Whether the certificate is valid by the present clock.
    fn is_valid(&self) -> bool {
        let (not_before, not_after) = self.security.current().validity();
        (not_before..=not_after).contains(&self.security.clock().unix_secs())
    }

    /// When to renew, in seconds since 1970.
    fn due(&self) -> i64 {
        let (not_before, not_after) = self.security.current().validity();
        let now = self.security.clock().unix_secs();
        let outcome = self.outcome.borrow();
        let failures = outcome.failures;
        if failures > 0 || !self.is_valid() {
            let retry = match outcome.error.as_deref() {
                Some(RenewalError::OtherRole(_)) => ROLE_RETRY,
                _ => RETRY,
            };
            return now + retry.wait(failures).as_secs() as i64;
        }
        let draw = rand::rng().random_range(0.0..1.0);
        renewal_time(not_before, not_after, draw)
    }

    fn note(&self, result: Result<(), RenewalError>) {
        self.outcome.send_modify(|outcome| match result {
            Ok(()) => {
                outcome.renewed += 1;
                outcome.failures = 0;
                outcome.error = None;
            }
            Err(error) => {
                match &error {
                    RenewalError::OtherRole(_) => {
                        tracing::info!(%error, "waiting for another role")
                    }
                    error => tracing::error!(%error, "renewing the node certificate failed"),
                }
                outcome.failures = outcome.failures.saturating_add(1);
                outcome.error = Some(Arc::new(error));
            }
        });
    }

    /// Obtains, saves and uses a new certificate.
    async fn renew(&self) -> Result<(), RenewalError> {
        let obtained = match self.obtain().await {
            // The root was replaced, and this node was away. A manager hears of it from its group.
            Err(JoinError::UnknownAuthority { role: Role::Worker }) => {
                let root = join::present_root(&*self.managers, &self.security).await?;
                self.security.replace_root(root)?;
                tracing::info!("the cluster has other root certificates; they are trusted now");
                self.obtain().await?
            }
            obtained => obtained?,
        };
        let expected = self.wishes.expected();
        let unexpected = expected.filter(|role| *role != obtained.role);
        if let Some(role) = unexpected
            && obtained.role != self.security.current().role()
        {
            return Err(RenewalError::OtherRole(role));
        }
        let mut pair = obtained.pair;
        if obtained.role == Role::Manager {
            let current = self.security.current();
            pair.certificate_pem = current.with_voucher(&pair.certificate_pem);
        }
        self.security
            .key_file()
            .write(&pair.certificate_pem, &pair.key, Some(obtained.kek))?;
        self.security.replace_certificate(&pair)?;
        let (_, not_after) = self.security.current().validity();
        tracing::info!(
            not_after,
            role = obtained.role.unit(),
            "renewed the node certificate"
        );
        match unexpected {
            Some(role) => Err(RenewalError::OtherRole(role)),
            None => {
                self.wishes.met(obtained.role);
                Ok(())
            }
        }
    }

    async fn obtain(&self) -> Result<Obtained, JoinError> {
        let root = self.security.current().root().clone();
        let applicant = JoinCredential::Member(self.security.clone());
        let clock = self.security.clock();
        join::obtain_certificate(&*self.managers, &root, &applicant, clock).await
    }
}

/// When a certificate with this validity is renewed; all times in seconds since 1970. `draw` is a random
/// number in 0..1 that chooses the minute.
pub fn renewal_time(not_before: i64, not_after: i64, draw: f64) -> i64 {
    let minutes = not_after.saturating_sub(not_before) / 60;
    let earliest = minutes / 2;
    // Four fifths.
    let latest = minutes.saturating_mul(4) / 5;
    let window = (latest - earliest).max(1);
    let chosen = earliest + ((window as f64 * draw) as i64).clamp(0, window - 1);
    not_before.saturating_add(chosen.saturating_mul(60))
}

#[cfg(test)]
mod tests {
    //! When a certificate is renewed, in virtual time.

    use std::time::SystemTime;

    use parking_lot::Mutex;

    use super::*;
    use crate::api::roles::Role;
    use crate::identity::testutil::{TestCluster, TestNode};
    use crate::identity::tls::connect::Address;
    use crate::identity::{Clock, RootCa, RootCaParts};

    const HOUR: i64 = 3600;

    #[test]
    fn between_half_and_four_fifths_of_the_span() {
        let not_before = 1_700_000_000;
        for span_hours in [2, 24, 2161] {
            let span = span_hours * HOUR;
            for draw in [0.0, 0.1, 0.5, 0.9, 0.999_999] {
                let at = renewal_time(not_before, not_before + span, draw);
                let part = (at - not_before) as f64 / span as f64;
                assert!((0.5..0.8).contains(&part), "{part}");
                assert_eq!((at - not_before) % 60, 0);
            }
            let early = renewal_time(not_before, not_before + span, 0.0);
            let late = renewal_time(not_before, not_before + span, 0.999_999);
            assert_eq!(early - not_before, span / 2 / 60 * 60);
            assert_eq!(late - not_before, (span / 60 * 4 / 5 - 1) * 60);
        }
        // A window of less than a minute is its lower end.
        assert_eq!(renewal_time(0, 120, 0.9), 60);
        assert_eq!(renewal_time(0, 0, 0.5), 0);
        let extreme = renewal_time(i64::MIN, i64::MAX, 0.5);
        assert!(extreme < i64::MAX);
    }

    /// Knows no manager; notes when it was asked.
    struct Nobody {
        asked: Mutex<Vec<i64>>,
        clock: Clock,
    }

    impl Managers for Nobody {
        fn pick(&self, _remote_only: bool) -> Option<Address> {
            self.asked.lock().push(self.clock.unix_secs());
            None
        }

        fn observe(&self, _address: &Address, _good: bool) {}
    }

    /// A node whose certificate lives for an hour and was issued `age` ago, on a virtual clock.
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
        let pair = cluster.pair("node", Role::Worker);
        let clock = Clock::following_tokio(now + age);
        (cluster.node_with(&pair, clock.clone()), clock)
    }

    struct Watched {
        clock: Clock,
        nobody: Arc<Nobody>,
        outcome: watch::Receiver<Renewal>,
        cancel: CancellationToken,
        issued: i64,
        _node: TestNode,
    }

    fn watched(age: Duration) -> Watched {
        let (node, clock) = node(age);
        let nobody = Arc::new(Nobody {
            asked: Mutex::default(),
            clock: clock.clone(),
        });
        let renewer = Renewer::new(node.security.clone(), nobody.clone());
        let cancel = CancellationToken::new();
        let watched = Watched {
            clock,
            nobody,
            outcome: renewer.outcome(),
            cancel: cancel.clone(),
            issued: node.security.current().validity().0 + HOUR,
            _node: node,
        };
        tokio::spawn(renewer.run(cancel));
        watched
    }

    impl Watched {
        /// Waits for failures; returns the time of the first attempt.
        async fn failures(&mut self, count: u32) -> i64 {
            self.outcome
                .wait_for(|outcome| outcome.failures >= count)
                .await
                .unwrap();
            self.nobody.asked.lock()[0]
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_attempt_is_in_its_window() {
        let mut watched = watched(Duration::ZERO);
        let first = watched.failures(1).await;
        // The span of two hours counts from an hour before the issue; half of it is over at once.
        let minutes = (first - watched.issued) / 60;
        assert!((0..=36).contains(&minutes), "{minutes}");
        let error = watched.outcome.borrow().error.clone().unwrap();
        assert!(error.to_string().contains("no manager is known"), "{error}");
        watched.cancel.cancel();
    }

    #[tokio::test(start_paused = true)]
    async fn an_expired_certificate_is_renewed_at_once_and_again() {
        let mut watched = watched(Duration::from_secs(5 * 3600));
        let started = watched.clock.unix_secs();
        assert!(watched.failures(1).await - started <= 1);
        // Retries spread out, but never further apart than an hour.
        watched.failures(12).await;
        assert!(watched.clock.unix_secs() - started < 12 * HOUR);
        watched.cancel.cancel();
    }

    // A clock that was wrong when the certificate was made, and is set right while the node runs.
    #[tokio::test(start_paused = true)]
    async fn a_certificate_from_the_future_is_renewed_at_once() {
        const DAY: i64 = 24 * HOUR;
        let cluster = TestCluster::new();
        let clock = Clock::system();
        let node = cluster.node_with(&cluster.pair("node", Role::Worker), clock.clone());
        let nobody = Arc::new(Nobody {
            asked: Mutex::default(),
            clock: clock.clone(),
        });
        let renewer = Renewer::new(node.security.clone(), nobody.clone());
        let cancel = CancellationToken::new();
        tokio::spawn(renewer.run(cancel.clone()));
        tokio::time::sleep(Duration::from_secs(3600)).await;
        assert!(nobody.asked.lock().is_empty());
        clock.set_offset(-DAY);
        tokio::time::sleep(RECHECK_INTERVAL + Duration::from_secs(1)).await;
        assert!(!nobody.asked.lock().is_empty());
        cancel.cancel();
    }

    #[tokio::test(start_paused = true)]
    async fn a_wish_is_granted_after_a_moment() {
        let (node, clock) = node(Duration::ZERO);
        // A long-lived certificate: no renewal of its own accord.
        let cluster = TestCluster::new();
        drop(node);
        let pair = cluster.pair("node", Role::Worker);
        let node = cluster.node_with(&pair, clock.clone());
        let nobody = Arc::new(Nobody {
            asked: Mutex::default(),
            clock,
        });
        let renewer = Renewer::new(node.security.clone(), nobody.clone());
        let mut outcome = renewer.outcome();
        let trigger = renewer.trigger();
        let cancel = CancellationToken::new();
        let running = tokio::spawn(renewer.run(cancel.clone()));
        tokio::time::sleep(Duration::from_secs(3 * 24 * 3600)).await;
        assert!(nobody.asked.lock().is_empty());
        let started = tokio::time::Instant::now();
        trigger.request();
        trigger.request();
        outcome
            .wait_for(|outcome| outcome.failures >= 1)
            .await
            .unwrap();
        assert!(started.elapsed() >= FORCED_PAUSE);
        assert!(started.elapsed() < FORCED_PAUSE + Duration::from_secs(2));
        cancel.cancel();
        running.await.unwrap();
    }

    #[test]
    fn retries_grow_to_an_hour() {
        assert_eq!(RETRY.wait(0), Duration::ZERO);
        for failures in 1..100 {
            let limit = Duration::from_secs(5 + 5 * (1 << (failures - 1).min(10)));
            assert!(RETRY.wait(failures) < limit.min(RETRY.max));
        }
    }
}
