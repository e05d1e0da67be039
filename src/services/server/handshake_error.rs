//! Reporting of TLS handshakes that fail certificate verification.
//!
//! A node with a wrong clock or from another cluster logs the error itself. The manager reports it
//! too, so that operators can see it without access to that node. Any client can trigger such
//! failures, so all are counted but logging is rate-limited.

use std::io;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustls::{AlertDescription, CertificateError, Error};

use crate::storage::metrics::registered;

pub(super) static FAILURES: LazyLock<Option<prometheus::IntCounterVec>> = LazyLock::new(|| {
    registered(prometheus::register_int_counter_vec!(
        "swarm_manager_join_failures_total",
        "TLS handshakes that failed certificate verification",
        &["reason"]
    ))
});

const LOG_INTERVAL: Duration = Duration::from_secs(10);

static LAST_LOGGED: Mutex<Option<Instant>> = Mutex::new(None);

/// The cause of a verification failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// A certificate is outside its validity period according to one side's clock.
    Clock,
    /// Any other verification failure, usually a certificate from an untrusted CA.
    Authority,
}

impl Cause {
    fn of(error: &io::Error) -> Option<Cause> {
        use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
        match error.get_ref()?.downcast_ref::<Error>()? {
            Error::AlertReceived(AlertDescription::CertificateExpired)
            | Error::InvalidCertificate(
                Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. },
            ) => Some(Cause::Clock),
            Error::AlertReceived(
                AlertDescription::BadCertificate
                | AlertDescription::CertificateUnknown
                | AlertDescription::DecryptError
                | AlertDescription::UnknownCA,
            )
            | Error::InvalidCertificate(_) => Some(Cause::Authority),
            _ => None,
        }
    }
}

/// Logs a failed handshake, and counts it if it is a verification failure.
pub fn report(error: &io::Error, from: &str) {
    let (label, advice) = match Cause::of(error) {
        Some(Cause::Clock) => (
            "clock",
            "certificate expired or not yet valid: compare the clocks",
        ),
        Some(Cause::Authority) => (
            "authority",
            "certificate is from another cluster or from a previous root CA",
        ),
        None => return tracing::debug!(%from, %error, "handshake failed"),
    };
    if let Some(failures) = &*FAILURES {
        failures.with_label_values(&[label]).inc();
    }
    let mut last_logged = LAST_LOGGED.lock();
    if last_logged.is_none_or(|last_logged| last_logged.elapsed() >= LOG_INTERVAL) {
        *last_logged = Some(Instant::now());
        tracing::warn!(%from, %error, advice, "TLS certificate verification failed");
    }
}
