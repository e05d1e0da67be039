//! Connections that end in the handshake because one side does not trust the other.
//!
//! A node with a wrong clock, or of another cluster, sees the reason in its own message; here the manager that it
//! called tells it too, so that somebody who looks at the cluster finds out. Strangers can cause this as often as
//! they like: it is always counted, but told once in ten seconds at most.

use std::fmt::Display;
use std::io;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustls::{AlertDescription, CertificateError, Error};

use super::metrics::Metrics;

/// Between two lines in the log.
const TOLD_INTERVAL: Duration = Duration::from_secs(10);

static TOLD: Mutex<Option<Instant>> = Mutex::new(None);

/// What stands between the two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Distrust {
    /// A certificate is not valid at the time that one side believes it to be.
    Clock,
    /// It comes from another authority.
    Authority,
}

impl Distrust {
    fn of(error: &io::Error) -> Option<Distrust> {
        use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
        match error.get_ref()?.downcast_ref::<Error>()? {
            Error::AlertReceived(AlertDescription::CertificateExpired)
            | Error::InvalidCertificate(
                Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. },
            ) => Some(Distrust::Clock),
            Error::AlertReceived(
                AlertDescription::BadCertificate
                | AlertDescription::CertificateUnknown
                | AlertDescription::DecryptError
                | AlertDescription::UnknownCA,
            )
            | Error::InvalidCertificate(_) => Some(Distrust::Authority),
            _ => None,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Distrust::Clock => "clock",
            Distrust::Authority => "authority",
        }
    }

    fn advice(self) -> &'static str {
        match self {
            Distrust::Clock => "a certificate is not valid at this time: compare the clocks",
            Distrust::Authority => {
                "certificates of different clusters, or of a root CA that was replaced"
            }
        }
    }
}

/// Takes note of a connection that was not established. Says whether it was for want of trust.
pub fn note(error: &io::Error, from: &(dyn Display + Sync)) -> bool {
    let Some(distrust) = Distrust::of(error) else {
        return false;
    };
    if let Ok(metrics) = Metrics::of_process() {
        let reason = metrics.join_failures.with_label_values(&[distrust.label()]);
        reason.inc();
    }
    let mut told = TOLD.lock();
    if told.is_none_or(|told| told.elapsed() >= TOLD_INTERVAL) {
        *told = Some(Instant::now());
        tracing::warn!(%from, %error, advice = distrust.advice(), "a node and this manager do not trust each other");
    }
    true
}
