//! Errors that prevent a manager from starting, or stop it.

use std::path::Path;

use super::join::JoinGroupError;
use crate::identity::enroll::join::JoinStage;
use crate::raft::membership::start_mode::StartError;
use crate::raft::{ForceError, RaftError};
use crate::services::server::ServeError;
use crate::services::server::control_socket::ControlSocketError;
use crate::storage::db::DbError;
use crate::storage::dir::remedy::Remedy;
use crate::storage::dir::state_dir::StateDirError;
use crate::storage::failure::FailureKind;
use crate::storage::log::LogError;
use crate::storage::{OpenError, StoreError};

/// The reason why a manager failed to start or stopped.
#[derive(Debug, thiserror::Error)]
pub enum ManagerError {
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    #[error("can't initialize raft node: {0}")]
    Open(#[from] OpenError),
    #[error("can't initialize raft node: {0}")]
    Log(#[from] LogError),
    #[error("can't initialize raft node: {0}")]
    Raft(#[from] RaftError),
    #[error("the raft data belongs to node {0}, not to the node in the certificate")]
    DataOfOtherNode(String),
    #[error("cannot open the store: {0}")]
    Store(#[from] StoreError),
    #[error("cannot read the data key of the raft log: {0}")]
    Key(String),
    #[error(transparent)]
    Control(#[from] ControlSocketError),
    #[error(transparent)]
    Serve(#[from] ServeError),
    #[error("joining failed at stage {stage}: {0}", stage = JoinStage::RaftJoin)]
    Join(#[from] JoinGroupError),
    /// An error, and the next command to run on this host.
    #[error("{error}; {advice}")]
    Advised {
        error: Box<ManagerError>,
        advice: String,
    },
    #[error(transparent)]
    Force(#[from] ForceError),
    #[error(transparent)]
    Db(#[from] DbError),
    /// This member was removed from its raft group. A removal needs a quorum, so the group holds
    /// every entry that the member committed, unless a disk was rolled back.
    #[error("{}", RaftError::MemberRemoved)]
    Removed,
    /// The manager must be restarted to reopen its data.
    #[error("{}", RaftError::RestartRequired)]
    RestartRequired,
    #[error("{0} ended unexpectedly: {1}")]
    Ended(&'static str, String),
}

impl ManagerError {
    pub(crate) fn key(error: impl ToString) -> ManagerError {
        ManagerError::Key(error.to_string())
    }

    /// Adds the instruction for `remedy` on the node in `dir`.
    pub(crate) fn advise(self, remedy: Remedy<'_>, dir: &Path) -> ManagerError {
        ManagerError::Advised {
            error: self.into(),
            advice: remedy.advice(dir),
        }
    }

    /// Returns whether the start failed because the data is restored and awaits a forced recovery.
    pub(crate) fn awaits_recovery(&self) -> bool {
        matches!(self, ManagerError::Advised { error, .. }
            if matches!(**error, ManagerError::Start(StartError::Restored)))
    }

    /// Returns whether the start failed because the original of this state directory is running.
    /// Such a start must not be retried unattended: it would succeed when the original next
    /// reboots, and the node's tasks would then run on the copy's outdated volumes.
    pub fn is_copy(&self) -> bool {
        matches!(self, ManagerError::Start(StartError::Duplicate(_)))
    }

    /// Returns whether the raft data itself is unusable, so that it has to be replaced.
    pub(super) fn is_corruption(&self) -> bool {
        self.storage_failure() == Some(FailureKind::Corruption)
    }

    /// Returns whether the start can succeed once disk space is freed.
    pub(crate) fn is_disk_full(&self) -> bool {
        match self {
            ManagerError::StateDir(error) => error.kind() == FailureKind::NoSpace,
            _ => self.storage_failure() == Some(FailureKind::NoSpace),
        }
    }

    fn storage_failure(&self) -> Option<FailureKind> {
        match self {
            ManagerError::Db(error) => Some(error.kind()),
            ManagerError::Open(error) => Some(error.kind()),
            ManagerError::Store(StoreError::Disk(kind, _)) => Some(*kind),
            ManagerError::Log(error) | ManagerError::Force(ForceError::Log(error)) => {
                Some(error.kind())
            }
            // The database and the log have opened, so it is their content that is unusable.
            ManagerError::Force(_) | ManagerError::DataOfOtherNode(_) => {
                Some(FailureKind::Corruption)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn full_disk_is_not_corruption() {
        let error = DbError::RocksDb {
            operation: "write to".into(),
            path: "raft/db/1".into(),
            reason: "No space left on device".into(),
            advice: "",
            kind: FailureKind::NoSpace,
        };
        let error = ManagerError::Store(error.into());
        assert!(error.is_disk_full() && !error.is_corruption());
    }

    #[test]
    fn host_errors_are_not_corruption() {
        let is_corruption = |errno: Errno| {
            let error = StateDirError::Io {
                operation: "read",
                path: "raft".into(),
                error: errno.into(),
                advice: "",
            };
            ManagerError::Open(error.into()).is_corruption()
        };
        for errno in [
            Errno::NOMEM,
            Errno::DQUOT,
            Errno::NOSPC,
            Errno::PERM,
            Errno::ACCESS,
            Errno::ROFS,
            Errno::AGAIN,
            Errno::MFILE,
            Errno::NFILE,
            Errno::STALE,
        ] {
            assert!(!is_corruption(errno), "{errno}");
        }
        assert!(is_corruption(Errno::IO) && is_corruption(Errno::NOENT));
    }

    #[test]
    fn failure_outside_the_storage_is_neither_corruption_nor_a_full_disk() {
        for error in [
            ManagerError::key("wrong unlock key"),
            JoinGroupError::NoManager.into(),
        ] {
            assert!(!error.is_corruption() && !error.is_disk_full(), "{error}");
        }

        let no_space = StateDirError::io("write", Path::new("safety"), Errno::NOSPC.into());
        assert!(ManagerError::from(no_space).is_disk_full());
    }
}
