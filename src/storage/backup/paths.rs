//! The paths of the files outside the database, relative to a backup or a state directory.

pub(crate) const CERTIFICATE: &str = "certificates/swarm-node.crt";
pub(crate) const KEY: &str = "certificates/swarm-node.key";
pub(crate) const ROOT: &str = "certificates/swarm-root-ca.crt";
pub(crate) const SETTINGS: &str = "node.json";
pub(crate) const FORMAT: &str = "raft/FORMAT";
pub(crate) const MANAGER_LIST: &str = "state.json";
