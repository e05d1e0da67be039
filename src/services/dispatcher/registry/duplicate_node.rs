//! Detection of two processes sharing a node identity, as after copying a state directory.
//!
//! A node may move to another address, but two addresses that repeatedly replace each other's
//! session indicate two processes. Both are served, since neither is known to be the original. The
//! node's status reports the problem, and its address and description stop changing.

use std::time::{Duration, SystemTime};

use super::session::{EndReason, SessionRecord};

/// Status message of a duplicated node.
pub(crate) const MESSAGE_DUPLICATE: &str = "in use at two addresses: the state directory was copied; \
    rejoin one of the nodes with an empty state directory";
/// How long a session replacement counts as evidence.
const DETECTION_WINDOW: Duration = Duration::from_secs(600);

/// Returns the host of the current session if that host and `host` have each recently replaced the
/// other's session. `host` is registering now; `sessions` is the node's history, oldest first.
pub(crate) fn duplicate_host(
    sessions: &[SessionRecord],
    host: &str,
    now: SystemTime,
) -> Option<String> {
    let current = sessions.last().filter(|session| session.ended.is_none())?;
    let current = current.host.as_deref()?;
    if current == host {
        return None;
    }
    let was_replaced_by = |one: &str, other: &str| {
        sessions.windows(2).any(|pair| {
            let recent = matches!(pair[0].ended, Some((at, EndReason::Replaced))
                if now.duration_since(at).unwrap_or_default() < DETECTION_WINDOW);
            let hosts = [pair[0].host.as_deref(), pair[1].host.as_deref()];
            recent && hosts == [Some(one), Some(other)]
        })
    };
    (was_replaced_by(host, current) && was_replaced_by(current, host)).then(|| current.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a history in which each session replaced the previous one.
    fn sessions(hosts: &[&str], now: SystemTime) -> Vec<SessionRecord> {
        let last = hosts.len() - 1;
        let session = |(index, host): (usize, &&str)| SessionRecord {
            host: Some(host.to_string()),
            ended: (index < last).then_some((now, EndReason::Replaced)),
        };
        hosts.iter().enumerate().map(session).collect()
    }

    /// Calls `duplicate_host` for a registration from `host`. The node's earlier sessions came from
    /// `hosts`, and replaced each other `elapsed` ago.
    fn detect(hosts: &[&str], host: &str, elapsed: Duration) -> Option<String> {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        let sessions = sessions(hosts, now);
        duplicate_host(&sessions, host, now + elapsed)
    }

    #[test]
    fn detects_alternating_addresses() {
        let soon = Duration::from_secs(8);
        let (a, b) = ("10.0.0.1", "10.0.0.2");
        // Restarting, moving, or moving back once is normal.
        for hosts in [&[a][..], &[a, a, a], &[a, b], &[a, a, b]] {
            assert_eq!(detect(hosts, "10.0.0.1", soon), None, "{hosts:?}");
        }
        assert_eq!(detect(&[a], "10.0.0.2", soon), None);
        // Each address has replaced the other.
        let other = |host: &str| Some(host.to_owned());
        assert_eq!(detect(&[a, b, a], "10.0.0.2", soon), other("10.0.0.1"));
        assert_eq!(detect(&[a, b, a, b], "10.0.0.1", soon), other("10.0.0.2"));
        // A restart, a third address or an old history is no evidence.
        assert_eq!(detect(&[a, b, a], "10.0.0.1", soon), None);
        assert_eq!(detect(&[a, b, a], "10.0.0.3", soon), None);
        assert_eq!(detect(&[a, b, a], "10.0.0.2", DETECTION_WINDOW), None);
    }

    #[test]
    fn ended_session_is_not_a_duplicate() {
        let now = SystemTime::UNIX_EPOCH;
        let mut sessions = sessions(&["a", "b", "a"], now);
        sessions[2].ended = Some((now, EndReason::Expired));
        assert_eq!(duplicate_host(&sessions, "b", now), None);
        assert_eq!(duplicate_host(&[], "b", now), None);
    }
}
