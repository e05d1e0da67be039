//! Credentials for serving unlock and leave requests while the node's key is locked or missing.

use std::sync::Arc;

use crate::api::ids::new_id;
use crate::api::roles::Role;
use crate::identity::pki::issue::NodeNames;
use crate::identity::{CertAndKey, Clock, RootCa, SecurityConfig};

/// Generates in-memory credentials for a server on a Unix socket.
pub(crate) fn ephemeral_credentials() -> anyhow::Result<Arc<SecurityConfig>> {
    let now = Clock::system().now();
    let root = RootCa::generate(now)?;
    let names = NodeNames {
        node_id: &new_id(),
        role: Role::Worker,
        organization: &new_id(),
    };
    let pair = CertAndKey::generate(&root, names, now)?;
    Ok(SecurityConfig::in_memory(root.without_signer(), &pair)?.into())
}
