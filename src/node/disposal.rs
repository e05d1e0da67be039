//! The only place in which a node gives up its raft data or its identity.
//!
//! A node's data may be the last copy of a write. The caller therefore only names a [`Cause`], and
//! [`choose`] decides from that cause and the disk whether the data is erased or *quarantined*,
//! which moves it aside with the keys that open it.
//!
//! | Cause | Raft data | Identity |
//! |---|---|---|
//! | `init` has failed | Erased | Erased |
//! | `join` has failed | Erased | Erased |
//! | An unfinished join is given up | Erased | Kept |
//! | The raft group has removed the member | Quarantined if the disk was rolled back, erased if the join was unfinished, otherwise kept for one of the next two rows | Kept |
//! | A demotion follows that removal | Erased | Kept |
//! | No demotion follows it | Quarantined | Kept |
//! | A demotion whose removal the member has not seen | Quarantined | Kept |
//! | `swarm-db rejoin` | Quarantined, except the empty stores of an unfinished join | Kept |
//! | The cluster has removed the node | Quarantined | Quarantined |
//! | `leave` | Erased | Erased |
//! | `leave --force` | Quarantined | Quarantined with raft data or if it is locked, otherwise erased |
//!
//! A needless copy is not harmless: it displaces the oldest of the three that are kept, and leaves
//! the cluster's keys on a worker's disk. Data that is known to be redundant is therefore erased.
//!
//! A salvage gives up nothing. It puts other data in place, and keeps every copy. All functions
//! block.

use std::path::PathBuf;

use super::locked::is_locked;
use crate::identity::NodeKey;
use crate::storage::backup::mirror;
use crate::storage::dir::quarantine::{self, Scope};
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::{StateDir, StateDirError};
use crate::storage::log::WatermarkFile;
use crate::storage::open::holds_no_entry;

/// The reason for which a node gives up its state. Its manager must have stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// `init` has failed in a directory that was empty before, so no client has used the cluster.
    FailedInit,
    /// The first start of a joining node has failed, and the raft group does not count it.
    FailedJoin,
    /// A join has ended before its manager started: the node was demoted meanwhile, or was admitted
    /// under another raft ID or epoch than that of the entries it has.
    JoinAbandoned,
    /// The raft group has removed this member. The node has yet to learn whether it was demoted.
    MemberRemoved {
        /// Whether the member found that its disk had lost writes which it had acknowledged.
        is_rolled_back: bool,
    },
    /// The node has a worker certificate.
    Demoted {
        /// Whether the member saw its removal from the raft group first. The role changes in a
        /// later log entry than the removal, so the certificate then proves that a quorum of the
        /// remaining managers holds this member's whole log.
        is_confirmed: bool,
    },
    /// The node is still a manager after [`Cause::MemberRemoved`], and joins again.
    StillManager,
    /// The operator has run `swarm-db rejoin`.
    Rejoin {
        /// Whether a join was unfinished before that command, which has since begun another.
        was_joining: bool,
    },
    /// The cluster has removed this node, which joins as a new one.
    NodeRemoved,
    /// The node leaves its cluster. Without force, a manager has been demoted first.
    Left { is_forced: bool },
}

/// The state of the directory, as far as [`choose`] depends on it.
#[derive(Debug, Clone, Copy)]
struct DiskFacts {
    stores: Stores,
    /// Whether [`Marker::JoinPending`] is set. A manager clears it once it has caught up.
    is_joining: bool,
    /// Whether the node key is encrypted with an unlock key.
    is_locked: bool,
}

/// The contents of the raft log and the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stores {
    Absent,
    /// The stores exist, but have never received an entry.
    Empty,
    /// The stores have entries, or cannot be read.
    Used,
}

impl DiskFacts {
    /// Reads the facts. A fact that is unreadable gets the value that keeps the data.
    fn read(dir: &StateDir) -> DiskFacts {
        let stores = if !dir.has_raft_data() {
            Stores::Absent
        } else if has_empty_stores(dir) {
            Stores::Empty
        } else {
            Stores::Used
        };
        DiskFacts {
            stores,
            is_joining: Marker::JoinPending.is_set(dir).unwrap_or(false),
            is_locked: is_locked(dir),
        }
    }
}

/// Returns whether the stores have never received an entry. Those of a refused start have no
/// watermark, so they can be told from damaged ones only if the node is not locked.
fn has_empty_stores(dir: &StateDir) -> bool {
    match WatermarkFile::read(&dir.raft_watermark()) {
        Ok(watermark) => watermark.last.index == 0,
        Err(_) => {
            let ring = NodeKey::read(dir, &[]).and_then(|key| key.ring());
            ring.is_ok_and(|ring| holds_no_entry(dir, &ring))
        }
    }
}

/// The fate of a node's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disposal {
    Keep,
    Erase(Scope),
    /// The new copy displaces the oldest beyond the limit.
    Quarantine(Scope),
    /// The raft data is quarantined, and displaces no copy.
    QuarantineBesideOthers,
    /// The node is quarantined, and its settings and markers are erased.
    QuarantineAndReset,
}

/// Decides what becomes of the state; see the module's table.
fn choose(cause: Cause, disk: DiskFacts) -> Disposal {
    match cause {
        Cause::FailedInit | Cause::FailedJoin | Cause::Left { is_forced: false } => {
            Disposal::Erase(Scope::Node)
        }
        Cause::NodeRemoved => Disposal::Quarantine(Scope::Node),
        // A lost unlock key may be found later.
        Cause::Left { is_forced: true } if disk.stores != Stores::Absent || disk.is_locked => {
            Disposal::QuarantineAndReset
        }
        Cause::Left { is_forced: true } => Disposal::Erase(Scope::Node),

        // The other causes concern only the raft data.
        _ if disk.stores == Stores::Absent => Disposal::Keep,
        Cause::JoinAbandoned | Cause::Demoted { is_confirmed: true } => {
            Disposal::Erase(Scope::RaftData)
        }
        Cause::StillManager | Cause::Demoted { .. } | Cause::Rejoin { was_joining: false } => {
            Disposal::Quarantine(Scope::RaftData)
        }

        // After a rollback, a demotion no longer proves that the others hold this member's log.
        Cause::MemberRemoved { is_rolled_back } if is_rolled_back => {
            Disposal::Quarantine(Scope::RaftData)
        }
        // A member that never caught up was part of no quorum.
        Cause::MemberRemoved { .. } if disk.is_joining => Disposal::Erase(Scope::RaftData),
        Cause::MemberRemoved { .. } => Disposal::Keep,

        // The data of an unfinished join must not displace an older copy, which may be the only one
        // that is complete.
        Cause::Rejoin { .. } if disk.stores == Stores::Empty => Disposal::Erase(Scope::RaftData),
        Cause::Rejoin { .. } => Disposal::QuarantineBesideOthers,
    }
}

/// Erases, quarantines or keeps the state in `dir`. Returns the path of the quarantined copy, if it
/// has made one. Can be repeated after an interruption.
pub fn give_up(dir: &StateDir, cause: Cause) -> Result<Option<PathBuf>, StateDirError> {
    let disposal = choose(cause, DiskFacts::read(dir));

    let copy = match disposal {
        Disposal::Keep | Disposal::Erase(_) => None,
        Disposal::Quarantine(scope) => Some(quarantine::create(dir, scope)?),
        Disposal::QuarantineBesideOthers => Some(quarantine::move_aside(dir, Scope::RaftData)?),
        Disposal::QuarantineAndReset => Some(quarantine::create(dir, Scope::Node)?),
    };

    // Erasing the node also erases the record of where the mirror is.
    if cause == (Cause::Left { is_forced: true }) {
        mirror::remove(dir);
    }
    match disposal {
        Disposal::Erase(Scope::RaftData) => quarantine::erase_raft_data(dir)?,
        Disposal::Erase(Scope::Node) | Disposal::QuarantineAndReset => quarantine::erase_node(dir)?,
        Disposal::Keep | Disposal::Quarantine(_) | Disposal::QuarantineBesideOthers => {}
    }
    Ok(copy)
}
