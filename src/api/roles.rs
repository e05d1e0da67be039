//! The roles, forwarding rules and limits of all RPCs.
//!
//! A method is for managers only, and is served by the manager that receives it, unless a list in
//! this file says otherwise. An entry names a method, as in `Nodes/WithdrawNode`, or a whole service.
//! The `wire` tests compare the roles with SwarmKit's.
//!
//! The `identity` module authenticates callers and enforces the roles. The gRPC server forwards
//! calls and enforces the limits. A method without limits is unreachable.

use std::sync::LazyLock;
use std::time::Duration;

/// The methods that need no certificate, because a node calls them to get its first one.
const OPEN: &[&str] = &["CA/GetRootCACertificate", "NodeCA"];

/// The methods that workers may call too.
const FOR_WORKERS: &[&str] = &[
    "Backups",
    "Dispatcher",
    "LogBroker",
    "Nodes/WithdrawNode",
    "ResourceAllocator",
];

/// The calls that a follower forwards to the leader, whichever listener they arrive on.
const FORWARDED: &[&str] = &[
    "CA",
    "Dispatcher",
    "History",
    "JoinTokens",
    "LogBroker",
    "NodeCA",
    "Nodes",
    "Orchestration",
    "Registries",
    "ResourceAllocator",
    "Restore",
    "RootKey",
];

/// The calls that are forwarded only from the remote port.
const FORWARDED_REMOTE: &[&str] = &["RaftMembership"];

/// The calls that are forwarded only from the control socket.
const FORWARDED_LOCAL: &[&str] = &["Control", "Logs"];

/// The services that carry raft messages.
const RAFT_TRANSPORT: &[&str] = &["Peer", "Raft"];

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
    fn new(path: &'static str, client_stream: bool, server_stream: bool) -> MethodAuth {
        let insecure = is_listed(path, OPEN);
        let roles: &[Role] = if insecure {
            &[]
        } else if is_listed(path, FOR_WORKERS) {
            &[Role::Worker, Role::Manager]
        } else {
            &[Role::Manager]
        };

        let is_forwarded = is_listed(path, FORWARDED);
        MethodAuth {
            path,
            roles,
            insecure,
            forward_remote: is_forwarded || is_listed(path, FORWARDED_REMOTE),
            forward_local: is_forwarded || is_listed(path, FORWARDED_LOCAL),
            client_stream,
            server_stream,
        }
    }

    /// Returns true if the caller may use the method. `None` is an unauthenticated caller.
    pub fn allows(&self, caller: Option<Role>) -> bool {
        self.insecure || caller.is_some_and(|role| self.roles.contains(&role))
    }

    /// Returns true if the method's service carries raft messages.
    pub(crate) fn is_raft_transport(&self) -> bool {
        is_listed(self.path, RAFT_TRANSPORT)
    }

    /// Returns the method's entry in [`LIMITS`], or else that of its service.
    pub(crate) fn limits(&self) -> Option<Limits> {
        let name = self.path.rsplit('.').next()?;
        let find = |name: &str| LIMITS.iter().find(|entry| entry.0 == name);
        let entry = find(name).or_else(|| find(name.split('/').next()?))?;
        Some(entry.1)
    }
}

/// Returns true if `list` names the method at `path`, or its service.
fn is_listed(path: &str, list: &[&str]) -> bool {
    let method = path.rsplit('.').next().unwrap_or_default();
    let service = method.split('/').next().unwrap_or_default();
    list.contains(&method) || list.contains(&service)
}

/// The limits of one gRPC method. Managers are subject only to `bytes` and `items`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Size of each request message.
    pub bytes: usize,
    /// Items in all lists and maps of each request message.
    pub items: usize,
    /// Concurrent calls of one node. A call counts until its whole response has been sent.
    pub calls: usize,
    /// Requests per second of one node. Each streamed message counts, and a large one repeatedly.
    pub rate: usize,
    /// Time until the response must begin. A server stream may then last as long as its session.
    pub timeout: Duration,
}

const KIB: usize = 1024;
/// The size limit of gRPC messages in SwarmKit, which no method exceeds.
pub(crate) const MESSAGE_BYTES_MAX: usize = 4096 * KIB;

const fn limits(bytes: usize, items: usize, calls: usize, rate: usize, secs: u64) -> Limits {
    Limits {
        bytes,
        items,
        calls,
        rate,
        timeout: Duration::from_secs(secs),
    }
}

/// The limits of a service that only managers may call.
const MANAGERS: Limits = limits(MESSAGE_BYTES_MAX, 262_144, 0, 0, 0);

/// The limits by method, or by service for all its other methods.
///
/// Descriptions and statuses may be large, because an Engine resends a refused one forever; the
/// dispatcher truncates them. A timeout of 60 s exceeds the time that a call waits for a leader.
#[rustfmt::skip]
const LIMITS: &[(&str, Limits)] = &[
    // The columns are bytes, items, calls, rate and timeout.
    ("CA/GetRootCACertificate",         limits(KIB,        0,      4,    16,      60)),
    ("NodeCA/IssueNodeCertificate",     limits(8 * KIB,    0,      2,    4,       60)),
    ("NodeCA/NodeCertificateStatus",    limits(KIB,        0,      4,    16,      60)),
    ("Dispatcher/Session",              limits(4096 * KIB, 32_768, 8,    16,      60)),
    ("Dispatcher/Heartbeat",            limits(KIB,        0,      8,    64,      60)),
    ("Dispatcher/Assignments",          limits(KIB,        0,      4,    4,       60)),
    ("Dispatcher/Tasks",                limits(KIB,        0,      2,    2,       60)),
    ("Dispatcher/UpdateTaskStatus",     limits(4096 * KIB, 32_768, 4,    2048,    60)),
    ("Dispatcher/UpdateVolumeStatus",   limits(16 * KIB,   256,    4,    64,      60)),
    ("ResourceAllocator/AttachNetwork", limits(4 * KIB,    32,     256,  64,      60)),
    ("ResourceAllocator/DetachNetwork", limits(KIB,        0,      256,  64,      60)),
    ("LogBroker/ListenSubscriptions",   limits(KIB,        0,      8,    16,      60)),
    ("Nodes/WithdrawNode",              limits(KIB,        0,      1,    1,       60)),
    ("Backups/FindNewestBackup",        limits(KIB,        0,      1,    1,       60)),
    // One call for each log subscription, which lasts as long as its client reads.
    ("LogBroker/PublishLogs",           limits(4096 * KIB, 16_384, 1024, 100_000, u64::MAX)),
    ("Admin", MANAGERS),
    ("CA", MANAGERS),
    ("Consistency", MANAGERS),
    ("Control", MANAGERS),
    ("Health", MANAGERS),
    ("History", MANAGERS),
    ("JoinTokens", MANAGERS),
    ("Logs", MANAGERS),
    ("Migration", MANAGERS),
    ("Monitoring", MANAGERS),
    ("Node", MANAGERS),
    ("Nodes", MANAGERS),
    ("Orchestration", MANAGERS),
    ("Peer", MANAGERS),
    ("Plans", MANAGERS),
    ("Raft", MANAGERS),
    ("RaftMembership", MANAGERS),
    ("Registries", MANAGERS),
    ("Restore", MANAGERS),
    ("RootKey", MANAGERS),
    ("Watch", MANAGERS),
];

/// The rules of the methods that the build script has found in `proto/`, ordered by path.
static METHODS: LazyLock<Vec<MethodAuth>> = LazyLock::new(|| {
    let declared = include!(concat!(env!("OUT_DIR"), "/methods.rs"));
    declared
        .into_iter()
        .map(|(path, client_stream, server_stream)| {
            MethodAuth::new(path, client_stream, server_stream)
        })
        .collect()
});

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
    fn every_method_has_limits() {
        for method in all() {
            let path = method.path;
            let limits = method.limits();
            let limits = limits.unwrap_or_else(|| panic!("add {path} or its service to LIMITS"));
            let is_for_managers = !method.allows(Some(Role::Worker));
            assert_eq!(limits == MANAGERS, is_for_managers, "{path}");
            assert!(limits.bytes <= MESSAGE_BYTES_MAX, "{path}");
        }
        for (name, _) in LIMITS {
            let name = format!(".{name}");
            assert!(all().iter().any(|m| m.path.contains(&name)), "{name}");
        }
    }

    #[test]
    fn security_guide_states_the_limits() {
        let guide = "docs/design/security.md";
        let guide = std::fs::read_to_string(guide).unwrap().replace(',', "");
        for (name, limits) in LIMITS.iter().filter(|entry| entry.1 != MANAGERS) {
            let name = name.rsplit('/').next().unwrap();
            let (kib, items) = (limits.bytes / KIB, limits.items);
            let (calls, rate) = (limits.calls, limits.rate);
            let row = format!("| `{name}` | {kib} | {items} | {calls} | {rate} |");
            assert!(guide.contains(&row), "{row}");
        }
    }

    #[test]
    fn guides_name_existing_tests() {
        fn sources(dir: &std::path::Path) -> String {
            let paths = dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
            let text = |path: std::path::PathBuf| match path.extension() {
                _ if path.is_dir() => sources(&path),
                Some(extension) if extension == "rs" => std::fs::read_to_string(&path).unwrap(),
                _ => String::new(),
            };
            paths.map(text).collect()
        }
        let code = [sources("src".as_ref()), sources("tests".as_ref())].concat();
        let functions = code.split("fn ").filter_map(|rest| rest.split('(').next());
        let functions: std::collections::HashSet<_> = functions.collect();
        let guide = std::fs::read_to_string("docs/design/security.md").unwrap();
        let (_, table) = guide.split_once("\n## Tests\n").unwrap();
        // The guarantees and the mechanisms of elections name their tests in the last column.
        let guarantees = std::fs::read_to_string("docs/reference/guarantees.md").unwrap();
        let raft = std::fs::read_to_string("docs/design/raft.md").unwrap();
        let mechanisms = raft
            .split("\n#")
            .find(|part| part.starts_with("## Mechanisms"));
        let rows = guarantees.lines().chain(mechanisms.unwrap().lines());
        let cells = rows.filter_map(|row| row.rsplit('|').nth(1));
        let lists: String = cells.chain([table]).collect();
        for name in lists.split('`').skip(1).step_by(2) {
            assert!(functions.contains(name), "{name}");
        }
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
        // ResourceAllocator 2, LogBroker 2) and 37 of ours (RootKey 1, Orchestration 6, JoinTokens
        // 3, Nodes 14, History 4, Registries 3, Restore 6). The remote port adds RaftMembership
        // (2); the control socket adds Logs (1) and all of Control.
        assert_eq!(count(|method| method.forward_remote), 14 + 2 + 37);
        let control = count(|method| method.path.contains(".Control/"));
        assert_eq!(count(|method| method.forward_local), 14 + control + 1 + 37);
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
