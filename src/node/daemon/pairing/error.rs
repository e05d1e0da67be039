//! The failures of a pairing that have a remedy of their own.

use std::path::PathBuf;

use crate::api::admin::MissingDataRoot;
use crate::services::model::remedy::ManagerRemedy;

pub(super) const RESTART_ENGINE: &str = "systemctl restart docker";

/// A pairing failure that needs special handling in `docker info` and `swarmctl doctor`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PairError {
    /// The leader did not confirm a pair that exists. The Engine is not at fault, and keeps working.
    #[error("{0}")]
    Unconfirmed(String),
    /// The Engine could not start its swarm node, and does not try again until `command` is run.
    #[error("the Engine reports: {error}")]
    EngineFailed { error: String, command: String },
    /// The Engine has to join, but this manager leads and cannot sign its certificate.
    #[error(
        "the Engine needs a certificate, but this manager lacks the passphrase (KEK) of the root CA \
         key; in /etc/default/swarmd, set SWARM_ROOT_CA_PASSPHRASE_FILE to a file with that \
         passphrase, and run `systemctl reload swarmd`. After a restore, use the passphrase of the \
         backup's time, and then run `swarmctl cluster resume`"
    )]
    CaKeyLocked,
    /// The Engine has started without the data root that it was paired with.
    #[error(
        "the Engine has started without its data in {}, whose disk may not be mounted; this node \
         runs no tasks meanwhile",
        .0.path
    )]
    DataRootMissing(MissingDataRoot),
    /// The data root was mounted after the Engine had started on the empty mount point.
    #[error("the Engine was started before its data in {} was there", .0.display())]
    DataRootLate(PathBuf),
    /// The Engine has its data root, but neither its swarm state nor its daemon ID. `command` makes
    /// it a new node.
    #[error(
        "the Engine is in no swarm and has a new daemon ID, as on a cloned host, so this node runs \
         no tasks; no disk is missing, and unless the original host is still in use, the Engine can \
         join again with the volumes in {}",
        .data_root.display()
    )]
    DaemonChanged { data_root: PathBuf, command: String },
}

impl PairError {
    /// Returns the shell command that ends this error, if there is just one.
    pub(crate) fn command(&self) -> Option<String> {
        match self {
            PairError::EngineFailed { command, .. } | PairError::DaemonChanged { command, .. } => {
                Some(command.clone())
            }
            PairError::DataRootLate(_) => Some(RESTART_ENGINE.to_owned()),
            _ => None,
        }
    }

    /// Returns the remedies that `docker info` appends to this error.
    pub(crate) fn advice(&self) -> Option<String> {
        if let PairError::DataRootMissing(missing) = self {
            let [mount, give_up] = ManagerRemedy::for_data_root(missing);
            return Some(format!("{mount}; {give_up}"));
        }
        self.command().map(|command| format!("run `{command}`"))
    }
}
