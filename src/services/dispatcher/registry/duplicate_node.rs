//! Detection of two processes sharing a node identity, as after copying a state directory.
//!
//! A node may move to another address, but two addresses that repeatedly replace each other's
//! session indicate two processes. Both are served, since neither is known to be the original. The
//! node's status reports the problem, and its address and description stop changing.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use super::session::{EndReason, SessionRecord};

/// Status message of a duplicated node.
pub const MESSAGE_DUPLICATE: &str = "in use at two addresses: the state directory was copied; \
    rejoin one of the nodes with an empty state directory";
/// How long a session replacement counts as evidence.
const DETECTION_WINDOW: Duration = Duration::from_secs(600);

/// Returns the host of the current session if that host and `host` have each recently replaced the
/// other's session. `host` is registering now; `sessions` is the node's history, oldest first.
pub fn duplicate_host(sessions: &[SessionRecord], host: &str, now: SystemTime) -> Option<String> {
    let current = sessions.last().filter(|session| session.ended.is_none())?;
    let current = host_of(current)?;
    if current == host {
        return None;
    }
    let was_replaced_by = |one: &str, other: &str| {
        sessions.windows(2).any(|pair| {
            let recent = matches!(pair[0].ended, Some((at, EndReason::Replaced))
                if now.duration_since(at).unwrap_or_default() < DETECTION_WINDOW);
            let hosts = [host_of(&pair[0]), host_of(&pair[1])];
            recent && hosts.iter().flatten().eq([one, other])
        })
    };
    (was_replaced_by(host, &current) && was_replaced_by(&current, host)).then_some(current)
}

/// Returns the peer address without the ephemeral port.
fn host_of(session: &SessionRecord) -> Option<String> {
    let peer = session.peer.as_deref()?;
    let address = peer.parse::<SocketAddr>();
    Some(address.map_or(peer.to_owned(), |address| {
        address.ip().to_canonical().to_string()
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a history in which each session replaced the previous one.
    fn sessions(peers: &[&str], now: SystemTime) -> Vec<SessionRecord> {
        let last = peers.len() - 1;
        let session = |(at, peer): (usize, &&str)| SessionRecord {
            peer: Some(peer.to_string()),
            ended: (at < last).then_some((now, EndReason::Replaced)),
        };
        peers.iter().enumerate().map(session).collect()
    }

    /// Registers from `host`, `elapsed` after the sessions from `peers`, and returns the duplicate.
    fn detect(peers: &[&str], host: &str, elapsed: Duration) -> Option<String> {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        let sessions = sessions(peers, now);
        duplicate_host(&sessions, host, now + elapsed)
    }

    #[test]
    fn detects_alternating_addresses() {
        let soon = Duration::from_secs(8);
        let (a, b) = ("10.0.0.1:5000", "10.0.0.2:6000");
        // Restarting, moving, or moving back once is normal.
        for peers in [&[a][..], &[a, a, a], &[a, b], &[a, a, b]] {
            assert_eq!(detect(peers, "10.0.0.1", soon), None, "{peers:?}");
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
        let mut sessions = sessions(&["a:1", "b:1", "a:2"], now);
        sessions[2].ended = Some((now, EndReason::Expired));
        assert_eq!(duplicate_host(&sessions, "b", now), None);
        assert_eq!(duplicate_host(&[], "b", now), None);
    }
}
