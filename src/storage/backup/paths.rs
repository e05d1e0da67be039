//! The paths of the files outside the database, relative to a backup or a state directory.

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
