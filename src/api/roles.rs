//! The authorization and forwarding table for all RPCs.
//!
//! The build script generates the table from SwarmKit's schema in `tests/data/swarmkit-wire.json`
//! and from our extension services. The `identity` module authenticates callers and enforces the
//! table. Unlisted methods are denied.

/// A node's role, carried in the organizational unit (OU) of its certificate subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Role {
    /// Runs tasks: `swarm-worker`.
    Worker,
    /// Member of the raft group, or a caller on the local control socket: `swarm-manager`.
    Manager,
}

impl Role {
    /// Returns the role's organizational unit.
    pub const fn organizational_unit(self) -> &'static str {
        match self {
            Role::Worker => "swarm-worker",
            Role::Manager => "swarm-manager",
        }
    }

    /// Parses an organizational unit. Returns `None` if it is not a node role.
    pub(crate) fn from_organizational_unit(unit: &str) -> Option<Role> {
        match unit {
            "swarm-worker" => Some(Role::Worker),
            "swarm-manager" => Some(Role::Manager),
            _ => None,
        }
    }
}

/// The authorization and forwarding rule for one gRPC method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MethodAuth {
    /// Request path, such as `/docker.swarmkit.v1.Control/GetNode`.
    pub path: &'static str,
    /// Roles that may call the method. Empty for methods that are open to everyone.
    pub roles: &'static [Role],
    /// True if the method may be called without any certificate.
    pub insecure: bool,
    /// True if followers forward calls on the remote (TCP) port to the leader.
    pub forward_remote: bool,
    /// True if followers forward calls on the local control socket to the leader.
    pub forward_local: bool,
    /// True if the request is a stream.
    pub client_stream: bool,
    /// True if the response is a stream.
    pub server_stream: bool,
}

impl MethodAuth {
    /// Returns true if the caller may use the method. `None` is an unauthenticated caller.
    pub fn allows(&self, caller: Option<Role>) -> bool {
        self.insecure || caller.is_some_and(|role| self.roles.contains(&role))
    }
}

include!(concat!(env!("OUT_DIR"), "/method_auth.rs"));

/// Returns all rules, ordered by path.
pub fn all() -> &'static [MethodAuth] {
    &METHODS
}

/// Returns the rule for a request path, or `None` if the method is unknown.
pub fn lookup(path: &str) -> Option<&'static MethodAuth> {
    let index = METHODS
        .binary_search_by(|method| method.path.cmp(path))
        .ok()?;
    METHODS.get(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_is_found_and_others_are_not() {
        for method in all() {
            assert_eq!(lookup(method.path), Some(method));
            assert_eq!(method.insecure, method.roles.is_empty(), "{}", method.path);
        }
        assert_eq!(lookup("/docker.swarmkit.v1.Control/NoSuchMethod"), None);
        assert_eq!(lookup(""), None);
    }

    #[test]
    fn manager_methods_reject_workers_and_anonymous_callers() {
        let control = lookup("/docker.swarmkit.v1.Control/GetNode").unwrap();
        assert!(control.allows(Some(Role::Manager)));
        assert!(!control.allows(Some(Role::Worker)));
        assert!(!control.allows(None));
        let session = lookup("/docker.swarmkit.v1.Dispatcher/Session").unwrap();
        assert!(session.allows(Some(Role::Worker)));
        assert!(!session.allows(None));
        let root = lookup("/docker.swarmkit.v1.CA/GetRootCACertificate").unwrap();
        assert!(root.allows(None));
    }

    #[test]
    fn each_listener_forwards_the_expected_methods() {
        let count = |predicate: fn(&MethodAuth) -> bool| {
            all().iter().filter(|method| predicate(method)).count()
        };
        // Both listeners forward 14 SwarmKit methods (CA 2, NodeCA 2, Dispatcher 6,
        // ResourceAllocator 2, LogBroker 2) and 18 of ours (RootKey 1, Orchestration 6, JoinTokens
        // 3, Nodes 8). The remote port adds RaftMembership (2); the control socket adds Logs (1)
        // and all of Control.
        assert_eq!(count(|method| method.forward_remote), 14 + 2 + 18);
        let control = count(|method| method.path.contains(".Control/"));
        assert_eq!(count(|method| method.forward_local), 14 + control + 1 + 18);
        for path in [
            "/docker.swarmkit.v1.Control/ListNodes",
            "/docker.swarmkit.v1.Logs/SubscribeLogs",
        ] {
            let method = lookup(path).unwrap();
            assert!(!method.forward_remote && method.forward_local, "{path}");
        }
        for path in [
            "/docker.swarmkit.v1.Watch/Watch",
            "/docker.swarmkit.v1.Health/Check",
            "/docker.swarmkit.v1.Raft/ProcessRaftMessage",
            "/swarmmanager.v1.Admin/Status",
        ] {
            let method = lookup(path).unwrap();
            assert!(!method.forward_remote && !method.forward_local, "{path}");
        }
        let publish = lookup("/docker.swarmkit.v1.LogBroker/PublishLogs").unwrap();
        assert!(publish.client_stream && !publish.server_stream);
    }

    #[test]
    fn organizational_units_round_trip() {
        for role in [Role::Worker, Role::Manager] {
            assert_eq!(
                Role::from_organizational_unit(role.organizational_unit()),
                Some(role)
            );
        }
        assert_eq!(Role::from_organizational_unit("swarm-ca"), None);
    }
}
