//! Online and offline backups, their verification and restore.
//!
//! ```text
//! backup-<node ID>-<time>/
//!   BACKUP                     manifest with every file's SHA-256; written last
//!   certificates/, state.json  the node's identity and data keys
//!   node.json                  its addresses, ports and paired Engine
//!   raft/FORMAT, raft/db/      a checkpoint of the database
//! ```
//!
//! A backup is a state directory without a raft log; a restored manager starts as a new
//! single-member group and needs none. With a passphrase, every file is encrypted, and the backup
//! is called *sealed*.
//!
//! One damaged file must cost at most one backup, so files are always copied and never hard-linked.
//! A backup has no empty file and none named `*.log`, because cleanup jobs delete those.
//!
//! A database that has a corrupt file, or lacks an applied write, is not backed up.
//!
//! A backup is written under a `.partial` name and renamed only after it has been read back and
//! verified. Partial backups are never restored, and the next attempt removes them. The manager
//! keeps serving writes during a backup, which fails rather than fill the manager's disk. A restore
//! writes only to an empty directory, and puts nothing in place before it has verified everything.
//!
//! Callers supply the data keys; this module does not parse key files.

mod cipher;
pub(crate) mod damaged;
mod error;
mod files;
pub(crate) mod lock;
mod manifest;
pub mod mirror;
mod name;
mod progress;
mod read;
pub mod restore;
mod retention;
#[cfg(test)]
mod tests;
pub mod throttle;
pub mod write;

pub use cipher::Passphrase;
pub use error::BackupError;
pub(crate) use files::{RESERVE_BYTES, RESERVE_BYTES_MIN, require_free};
pub use manifest::{BackupHeader, Digests, FileEntry, Manifest, Origin};
pub(crate) use name::BackupName;
pub use progress::{Observer, Progress, Step};
pub(crate) use read::list_names;
pub use read::{Author, Backup, list};
pub(crate) use read::{BackupStatus, ListedBackup, NodeFiles};
pub use restore::restore;
pub use retention::prune;
pub(crate) use retention::{
    PartialLock, mark_scheduled, prune_for_space, remove_finished, remove_partials,
};
pub use write::{Destination, Reserve, SourceInfo, prepare_directory, write};
pub(crate) use write::{missing_space, read_small_files};

/// The default backup directory of a packaged host.
pub const PACKAGED_BACKUP_DIR: &str = "/var/backups/swarmd";

/// The paths of the files outside the database, relative to a backup or a state directory.
pub(crate) mod paths {
    pub(crate) const CERTIFICATE: &str = "certificates/swarm-node.crt";
    pub(crate) const KEY: &str = "certificates/swarm-node.key";
    pub(crate) const ROOT: &str = "certificates/swarm-root-ca.crt";
    pub(crate) const SETTINGS: &str = "node.json";
    pub(crate) const FORMAT: &str = "raft/FORMAT";
    pub(crate) const MANAGER_LIST: &str = "state.json";
    /// The certificate that belongs to the key, if the node has stopped in the middle of a renewal.
    pub(crate) const PENDING_CERTIFICATE: &str = "certificates/.swarm-node.crt";

    /// All of the above.
    pub(crate) const ALL: [&str; 7] = [
        CERTIFICATE,
        KEY,
        ROOT,
        SETTINGS,
        FORMAT,
        MANAGER_LIST,
        PENDING_CERTIFICATE,
    ];
}
