//! The window at the start of a leadership term in which all nodes reconnect.
//!
//! Every node registers, receives its tasks and reports on them. Calls may time out meanwhile, so
//! no heartbeat counts as missed. The size of the cluster gives an estimate of how long that takes.
//! An overloaded leader needs longer, and knows it from the registrations that keep arriving.

use std::time::Duration;

use tokio::time::Instant;

use super::settings::RECONNECT_TIME;

/// The window lasts at most this many times its estimate, so that a node that keeps registering
/// cannot hide the failure of another node.
const ESTIMATES_MAX: u32 = 5;

/// The time in which a new leader is busy with registrations.
#[derive(Debug)]
pub(super) struct ReconnectWindow {
    end: Instant,
    latest_end: Instant,
    /// The time without a registration that closes the window.
    quiet_time: Duration,
}

impl ReconnectWindow {
    pub(super) fn new(start: Instant, estimate: Duration) -> ReconnectWindow {
        ReconnectWindow {
            end: start + estimate,
            latest_end: start + estimate * ESTIMATES_MAX,
            quiet_time: estimate.min(RECONNECT_TIME),
        }
    }

    /// Returns when the window closes, unless more nodes register before then.
    pub(super) fn end(&self) -> Instant {
        self.end
    }

    /// Extends the window, unless it has already closed.
    pub(super) fn record_registration(&mut self, now: Instant) {
        if now < self.end {
            self.end = (now + self.quiet_time).clamp(self.end, self.latest_end);
        }
    }
}
