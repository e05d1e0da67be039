//! The initial log of a new group: one committed configuration change that adds its first member.

use raft::eraftpb::{Entry, HardState};

use crate::api::types::RaftMember;
use crate::raft::convert::{self, ChangeKind};
use crate::storage::log::{self, Identity, RaftLog};

const FIRST_TERM: u64 = 1;

/// Returns a random raft ID in `1..=2^63`, SwarmKit's range.
pub(crate) fn new_raft_id() -> u64 {
    rand::random_range(1..=1 << 63)
}

/// Returns the initial hard state and entries of a group with these voters.
pub(crate) fn initial_log(members: &[RaftMember]) -> (HardState, Vec<Entry>) {
    let entries = members.iter().zip(1..).map(|(member, index)| Entry {
        term: FIRST_TERM,
        index,
        ..convert::conf_change_entry(&convert::conf_change(0, ChangeKind::Add, member))
    });
    let hard_state = HardState {
        term: FIRST_TERM,
        commit: members.len() as u64,
        ..HardState::default()
    };
    (hard_state, entries.collect())
}

/// Initializes an empty log for the first member of a new group, which advertises `addr`. Returns
/// its raft ID.
pub fn bootstrap(
    log: &mut RaftLog,
    node_id: &str,
    cluster_id: &str,
    addr: &str,
) -> Result<u64, log::LogError> {
    let raft_id = new_raft_id();
    let member = RaftMember {
        raft_id,
        node_id: node_id.to_owned(),
        addr: addr.to_owned(),
        status: None,
    };

    let (hard_state, entries) = initial_log(&[member]);
    let identity = Identity::new(raft_id, node_id, cluster_id, addr);
    log.claim(identity, &hard_state, &entries)?;
    Ok(raft_id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;

    #[test]
    fn the_first_entry_adds_the_member() {
        let member = RaftMember {
            raft_id: 7,
            node_id: "node".into(),
            addr: "10.0.0.1:2377".into(),
            status: None,
        };
        let (hard_state, entries) = initial_log(std::slice::from_ref(&member));
        assert_eq!(
            (hard_state.term, hard_state.vote, hard_state.commit),
            (1, 0, 1)
        );
        assert_eq!(entries.len(), 1);
        assert_eq!((entries[0].term, entries[0].index), (1, 1));
        let (kind, change) = convert::decode_conf_change(1, &entries[0].data).unwrap();
        assert_eq!((kind, change.node_id()), (ChangeKind::Add, 7));
        assert_eq!(RaftMember::decode(change.context()).unwrap(), member);
    }

    #[test]
    fn raft_ids_are_never_zero_and_differ() {
        let ids: std::collections::BTreeSet<u64> = (0..1000).map(|_| new_raft_id()).collect();
        assert_eq!(ids.len(), 1000);
        assert!(!ids.contains(&0) && ids.iter().all(|id| *id <= 1 << 63));
    }
}
