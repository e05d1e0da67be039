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

pub(crate) static FAILURES: LazyLock<Option<prometheus::IntCounterVec>> = LazyLock::new(|| {
    registered(prometheus::register_int_counter_vec!(
        "swarm_manager_join_failures_total",
        "TLS handshakes that failed certificate verification",
        &["reason"]
    ))
});

const LOG_INTERVAL: Duration = Duration::from_secs(10);

static LAST_LOGGED: Mutex<Option<Instant>> = Mutex::new(None);

/// Logs a failed handshake, and counts it if it is a verification failure.
pub(crate) fn report(error: &io::Error, from: &str) {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    let (label, advice) = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(
            Error::AlertReceived(AlertDescription::CertificateExpired)
            | Error::InvalidCertificate(
                Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. },
            ),
        ) => (
            "clock",
            "certificate expired or not yet valid: compare the clocks",
        ),
        // Any other verification failure is usually a certificate from an untrusted CA.
        Some(
            Error::AlertReceived(
                AlertDescription::BadCertificate
                | AlertDescription::CertificateUnknown
                | AlertDescription::DecryptError
                | AlertDescription::UnknownCA,
            )
            | Error::InvalidCertificate(_),
        ) => (
            "authority",
            "certificate is from another cluster or from a previous root CA",
        ),
        _ => return tracing::debug!(%from, %error, "handshake failed"),
    };

    if let Some(failures) = &*FAILURES {
        failures.with_label_values(&[label]).inc();
    }

    // Anyone can cause these failures, so rate-limit the warning.
    let mut last_logged = LAST_LOGGED.lock();
    if last_logged.is_none_or(|last_logged| last_logged.elapsed() >= LOG_INTERVAL) {
        *last_logged = Some(Instant::now());
        tracing::warn!(%from, %error, advice, "TLS certificate verification failed");
    }
}
