//! Two processes with one identity: a worker's state directory that was copied and is used twice.
//!
//! A node that moves registers from another address, and that is welcome. Two that push each other out in turn are
//! not one node that moves. Neither can be told to be the right one, so both are served; but the record of the node
//! says what is wrong and does not flip between the two.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use super::registry::SessionRecord;
use super::session::End;

/// What the record of such a node says.
pub const MESSAGE_TWICE: &str = "in use at two addresses: its state directory was copied, and one of the two has to join with an empty one";
/// How long it is remembered who has pushed whom out.
const MEMORY: Duration = Duration::from_secs(600);

/// The address of the other process, if whoever arrives from `host` pushes out one that has pushed it out before.
/// `sessions` are those of the node, the present one last.
pub fn rival(sessions: &[&SessionRecord], host: &str, now: SystemTime) -> Option<String> {
    let present = sessions.last().filter(|session| session.ended.is_none())?;
    let present = host_of(present)?;
    if present == host {
        return None;
    }
    let pushed = |one: &str, other: &str| {
        sessions.windows(2).any(|pair| {
            let recent = matches!(pair[0].ended, Some((at, End::Replaced))
                if now.duration_since(at).unwrap_or_default() < MEMORY);
            let hosts = [host_of(pair[0]), host_of(pair[1])];
            recent && hosts.iter().flatten().eq([one, other])
        })
    };
    (pushed(host, &present) && pushed(&present, host)).then_some(present)
}

/// The address without its port, which every connection has anew.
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

    /// Sessions from these addresses, each of which has replaced the one before.
    fn sessions(peers: &[&str], now: SystemTime) -> Vec<SessionRecord> {
        let last = peers.len() - 1;
        let session = |(at, peer): (usize, &&str)| SessionRecord {
            started_at: now,
            peer: Some(peer.to_string()),
            ended: (at < last).then_some((now, End::Replaced)),
        };
        peers.iter().enumerate().map(session).collect()
    }

    fn verdict(peers: &[&str], host: &str, later: Duration) -> Option<String> {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        let sessions = sessions(peers, now);
        let sessions: Vec<&SessionRecord> = sessions.iter().collect();
        rival(&sessions, host, now + later)
    }

    #[test]
    fn the_second_process_of_a_node_is_recognised() {
        let soon = Duration::from_secs(8);
        let (a, b) = ("10.0.0.1:5000", "10.0.0.2:6000");
        // A node restarts, moves, and its former self comes back once.
        for peers in [&[a][..], &[a, a, a], &[a, b], &[a, a, b]] {
            assert_eq!(verdict(peers, "10.0.0.1", soon), None, "{peers:?}");
        }
        assert_eq!(verdict(&[a], "10.0.0.2", soon), None);
        // The second one comes again, and the first one again.
        let other = |host: &str| Some(host.to_owned());
        assert_eq!(verdict(&[a, b, a], "10.0.0.2", soon), other("10.0.0.1"));
        assert_eq!(verdict(&[a, b, a, b], "10.0.0.1", soon), other("10.0.0.2"));
        // Either may restart, and a third address is another matter.
        assert_eq!(verdict(&[a, b, a], "10.0.0.1", soon), None);
        assert_eq!(verdict(&[a, b, a], "10.0.0.3", soon), None);
        assert_eq!(verdict(&[a, b, a], "10.0.0.2", MEMORY), None);
    }

    #[test]
    fn one_that_is_gone_is_no_rival() {
        let now = SystemTime::UNIX_EPOCH;
        let mut sessions = sessions(&["a:1", "b:1", "a:2"], now);
        sessions[2].ended = Some((now, End::Expired));
        let sessions: Vec<&SessionRecord> = sessions.iter().collect();
        assert_eq!(rival(&sessions, "b", now), None);
        assert_eq!(rival(&[], "b", now), None);
    }
}
