//! The protection of the backups that a host already has.
//!
//! A backup holds the cluster's secrets and the keys to them, so a node's own backups on its local
//! disks follow its state:
//!
//! * They need the unlock key that the state needs; see `rekey`.
//! * The scheduled ones end when the node gives up its raft data for good; see `disposal`.
//!
//! `finder` names the backups to which that does not apply, and `directories` knows where to look.
//! A backup on a share or of another [author](crate::storage::backup::Author) is never changed,
//! because it may be the copy that is meant to outlive this host. Neither is one with a passphrase.

pub(crate) mod directories;
pub(crate) mod disposal;
pub(crate) mod finder;
pub(super) mod rekey;
