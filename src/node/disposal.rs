//! The only place in which a node gives up its raft data or its identity.
//!
//! A node's data may be the last copy of a write. The caller therefore only names a [`Cause`], and
//! [`choose`] decides from that cause and the disk whether the data is erased or *quarantined*,
//! which moves it aside with the keys that open it.
//!
//! | Cause | Raft data | Identity |
//! |---|---|---|
//! | `init`, or the first start of a new cluster, has failed | Erased | Erased |
//! | `join` has failed | Erased (*) | Erased (*) |
//! | An unfinished join is given up | Erased (*) | Kept |
//! | The raft group has removed the member | Quarantined if the disk was rolled back, erased if the join was unfinished, otherwise kept for one of the next two rows | Kept |
//! | A demotion follows that removal | Erased | Kept |
//! | No demotion follows it | Quarantined | Kept |
//! | A demotion whose removal the member has not seen | Quarantined | Kept |
//! | `swarm-db rejoin` | Quarantined, except the empty stores of an unfinished join | Kept |
//! | The cluster has removed the node | Quarantined | Quarantined |
//! | `leave`, after any demotion | None is left (*) | Erased (*) |
//! | `leave --force` | Quarantined | Quarantined with raft data or if it is locked, otherwise erased |
//!
//! (*) If the disk contradicts the cause, because it has the data of a member that has caught up, the
//! state is quarantined instead.
//!
//! Two promises follow. Data that has caught up is erased only after a confirmed demotion or a
//! failed `init`. Data that was rolled back is never erased, but stays until newer copies displace it.
//!
//! A needless copy is not harmless: it displaces the oldest of the three that are kept, and leaves
//! the cluster's keys on a worker's disk. Data that is known to be redundant is therefore erased.
//!
//! Scheduled backups on the node's own disks hold the same keys. The callers delete them before a
//! demotion that follows the member's removal, and when the cluster has removed the node; see
//! `services::backups::protection::disposal`. They stay after every other cause, and while Docker
//! Engines are managers, as in a revert.
//!
//! A salvage gives up nothing. It puts other data in place, and keeps every copy. All functions
//! block.

use std::path::{Path, PathBuf};

use super::locked::is_locked;
use crate::identity::NodeKey;
use crate::storage::backup::mirror;
use crate::storage::dir::files::children;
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
    /// The watermark shows that the stores have entries.
    Used,
    /// The stores have no readable watermark, and may have entries.
    Unknown,
}

impl DiskFacts {
    /// Reads the facts. A fact that is unreadable gets the value that keeps the data.
    fn read(dir: &StateDir) -> DiskFacts {
        DiskFacts {
            stores: Stores::read(dir),
            is_joining: Marker::JoinPending.is_set(dir).unwrap_or(false),
            is_locked: is_locked(dir),
        }
    }

    /// Returns whether the data may be that of a member which was part of a quorum.
    fn may_have_caught_up(self) -> bool {
        matches!(self.stores, Stores::Used | Stores::Unknown) && !self.is_joining
    }
}

impl Stores {
    fn read(dir: &StateDir) -> Stores {
        // A log or a database is worth a salvage even without the small files that mark raft data.
        if !dir.has_raft_data() && !contains_file(&dir.raft_log()) && !contains_file(&dir.raft_db())
        {
            return Stores::Absent;
        }

        // The stores of a refused start have no watermark, so they can be told from damaged ones
        // only if the node is not locked.
        let is_empty = || {
            let ring = NodeKey::read(dir, &[]).and_then(|key| key.ring());
            ring.is_ok_and(|ring| holds_no_entry(dir, &ring))
        };
        match WatermarkFile::read(&dir.raft_watermark()) {
            Ok(watermark) if watermark.last.index == 0 => Stores::Empty,
            Ok(_) => Stores::Used,
            Err(_) if is_empty() => Stores::Empty,
            Err(_) => Stores::Unknown,
        }
    }
}

/// Returns whether `path` is a file, has one below it, or is unreadable. Directories do not count,
/// because links and mount points stay when their data has moved away.
fn contains_file(path: &Path) -> bool {
    let has_file = |paths: Vec<PathBuf>| paths.iter().any(|child| contains_file(child));
    path.is_file() || children(path).map_or(true, has_file)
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
        // The directory had no node before a failed join, so stores without a watermark are the
        // remains of that start.
        Cause::FailedJoin if disk.stores == Stores::Used && !disk.is_joining => {
            Disposal::QuarantineAndReset
        }
        Cause::FailedInit | Cause::FailedJoin => Disposal::Erase(Scope::Node),
        Cause::NodeRemoved => Disposal::Quarantine(Scope::Node),
        // A lost unlock key may be found later.
        Cause::Left { is_forced: true } if disk.is_locked => Disposal::QuarantineAndReset,
        // Without force, data is left only if the demotion has failed to quarantine it.
        Cause::Left { .. } if disk.stores != Stores::Absent => Disposal::QuarantineAndReset,
        Cause::Left { .. } => Disposal::Erase(Scope::Node),

        // The other causes concern only the raft data.
        _ if disk.stores == Stores::Absent => Disposal::Keep,
        Cause::JoinAbandoned if disk.may_have_caught_up() => Disposal::Quarantine(Scope::RaftData),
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

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::storage::dir::safety::PendingJoin;
    use crate::storage::log::{LogPosition, Watermark};

    /// A file that stands for the member's writes, and the key that opens them.
    const FILES: [&str; 2] = ["raft/log/1", "certificates/key"];

    fn all_causes() -> Vec<Cause> {
        let mut causes = vec![
            Cause::FailedInit,
            Cause::FailedJoin,
            Cause::JoinAbandoned,
            Cause::StillManager,
            Cause::NodeRemoved,
        ];
        for flag in [false, true] {
            causes.extend([
                Cause::MemberRemoved {
                    is_rolled_back: flag,
                },
                Cause::Demoted { is_confirmed: flag },
                Cause::Rejoin { was_joining: flag },
                Cause::Left { is_forced: flag },
            ]);
        }
        causes
    }

    /// Returns the directory of a member that has caught up.
    fn member() -> (tempfile::TempDir, StateDir) {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        for name in FILES {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, name).unwrap();
        }
        let watermark = Watermark {
            last: LogPosition { term: 1, index: 7 },
            hard_state_term: 1,
        };
        WatermarkFile::create(&dir.raft_watermark(), watermark).unwrap();
        (temp, dir)
    }

    /// Returns whether the writes and their key are together, in place or in a copy.
    fn has_writes(dir: &StateDir) -> bool {
        let mut places = quarantine::list(&dir.quarantine()).unwrap();
        places.push(dir.path().to_owned());
        let is_complete = |place: &PathBuf| FILES.iter().all(|name| place.join(name).exists());
        places.iter().any(is_complete)
    }

    #[test]
    fn data_that_has_caught_up_is_erased_only_after_a_confirmed_demotion_or_a_failed_init() {
        let erases = |cause: &Cause| {
            let (_temp, dir) = member();
            give_up(&dir, *cause).unwrap();
            !has_writes(&dir)
        };
        assert_eq!(
            Vec::from_iter(all_causes().into_iter().filter(erases)),
            [Cause::FailedInit, Cause::Demoted { is_confirmed: true }]
        );
    }

    #[test]
    fn rolled_back_data_survives_whatever_follows_the_removal() {
        for is_joining in [false, true] {
            for cause in all_causes() {
                let (_temp, dir) = member();
                if is_joining {
                    PendingJoin::default().write(&dir).unwrap();
                }

                give_up(
                    &dir,
                    Cause::MemberRemoved {
                        is_rolled_back: true,
                    },
                )
                .unwrap();
                give_up(&dir, cause).unwrap();
                assert!(has_writes(&dir), "{cause:?}, joining: {is_joining}");
            }
        }
    }

    #[test]
    fn log_without_its_watermark_is_quarantined_by_a_leave() {
        for is_forced in [false, true] {
            let (_temp, dir) = member();
            fs::remove_file(dir.raft_watermark()).unwrap();

            assert!(give_up(&dir, Cause::Left { is_forced }).unwrap().is_some());
            assert!(has_writes(&dir) && !dir.certificates().exists());
        }
    }

    #[test]
    fn unfinished_join_leaves_no_copy() {
        let removed = Cause::MemberRemoved {
            is_rolled_back: false,
        };
        for cause in [Cause::FailedJoin, Cause::JoinAbandoned, removed] {
            let (_temp, dir) = member();
            PendingJoin::default().write(&dir).unwrap();

            assert_eq!(give_up(&dir, cause).unwrap(), None, "{cause:?}");
            assert!(!has_writes(&dir), "{cause:?}");
        }
    }

    /// A worker gives up its raft data at every start, and each copy would displace another.
    #[test]
    fn directories_that_stay_after_a_move_are_no_data() {
        let (_temp, dir) = member();
        let disk = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(disk.path(), dir.raft_log().join("linked")).unwrap();

        let cause = Cause::Demoted {
            is_confirmed: false,
        };
        assert!(give_up(&dir, cause).unwrap().is_some());
        assert_eq!(give_up(&dir, cause).unwrap(), None);
    }
}
