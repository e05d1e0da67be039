//! The identity of a client on a Unix socket, as reported by the kernel.

use std::io;
use std::time::Duration;

use tokio::net::UnixStream;

use crate::api::admin::Actor;
use crate::runtime::blocking;

/// The timeout for looking up a user's name. If a directory service such as LDAP does not answer in
/// time, the numeric user ID is recorded instead.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// The client at the other end of a connection.
#[derive(Debug, Clone, Default)]
pub struct Origin {
    /// The client's identity, without a node ID.
    pub actor: Actor,
    /// Whether the client may name another actor on whose behalf it calls.
    pub may_delegate: bool,
}

impl Origin {
    /// Identifies the peer of a connection that `listener` accepted. Only root and this process's
    /// own user may delegate: both could rewrite the state directory anyway.
    pub(crate) async fn of_peer(stream: &UnixStream, listener: &str) -> io::Result<Origin> {
        let uid = stream.peer_cred()?.uid();
        Ok(Origin {
            actor: Actor {
                user: user_name(uid).await,
                listener: listener.to_owned(),
                ..Default::default()
            },
            may_delegate: uid == 0 || uid == rustix::process::geteuid().as_raw(),
        })
    }
}

/// Returns a user's name, or the number if there is no name in printable ASCII.
async fn user_name(uid: u32) -> String {
    if uid == 0 {
        return "root".to_owned();
    }

    let lookup = blocking(move || Some(uzers::get_user_by_uid(uid)?.name().to_str()?.to_owned()));
    let name = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await;
    let is_printable = |name: &String| name.bytes().all(|byte| byte.is_ascii_graphic());
    let name = name.ok().flatten().filter(is_printable);
    name.unwrap_or_else(|| uid.to_string())
}
