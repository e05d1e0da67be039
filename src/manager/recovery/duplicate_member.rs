//! Whether this member already runs somewhere else.
//!
//! Two processes with copies of one state directory have one raft ID. If both took part in the group, one would
//! break promises that the other has made, and acknowledged writes could be lost. So before a member that has
//! moved takes part, it looks for itself at the address that the group knows.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::api::types::RaftMember;
use crate::identity::SecurityConfig;
use crate::identity::tls::connect::connect_manager;
use crate::manager::ManagerError;
use crate::raft::transport::handshake::{self, Capabilities};

/// Whoever is alive answers soon; a machine that is gone may not answer at all.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Fails if another process answers for this member. `own` is its record in the group.
pub(crate) async fn check(
    security: &SecurityConfig,
    own: &RaftMember,
    advertise: SocketAddr,
) -> Result<(), ManagerError> {
    // The port is ours already, so nobody else has it on this machine.
    if own.addr == advertise.to_string() && is_here(advertise.ip()) {
        return Ok(());
    }
    match ask(security, &own.addr).await {
        Some(found) if found.raft_id == own.raft_id && found.instance != handshake::instance() => {
            Err(ManagerError::RunsElsewhere(own.addr.clone()))
        }
        _ => Ok(()),
    }
}

/// What the manager at an address says of itself, if it answers soon.
pub(crate) async fn ask(security: &SecurityConfig, addr: &str) -> Option<Capabilities> {
    let asking = async {
        let channel = connect_manager(security, addr).await.ok()?;
        handshake::ask(channel).await.ok()?
    };
    tokio::time::timeout(TIMEOUT, asking).await.ok()?
}

/// Whether an address is one of this machine's. If that cannot be told, it is taken for one.
fn is_here(ip: IpAddr) -> bool {
    ip.is_loopback()
        || if_addrs::get_if_addrs().map_or(true, |all| all.iter().any(|found| found.ip() == ip))
}
