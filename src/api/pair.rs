//! Pairs: a `swarmd` node and the Docker Engine on its host, which clients see as one node.
//!
//! Both nodes' specs hold a *pair record*: reserved index entries in `Annotations.indices`.
//! Unlike hostnames and labels, index entries cannot be chosen by a worker, and `UpdateNode`
//! preserves the reserved ones. The Engine's node also holds a copy of the `swarmd` node's role,
//! written in the same transaction as the original. A `node.role` constraint therefore reads only
//! the Engine's node, and a role change wakes every control loop that watches that node.

use std::net::SocketAddr;

use strum_macros::{EnumString, IntoStaticStr};

use super::ids::has_id_prefix;
use super::naming::{lower, node_name};
use super::types::{IndexEntry, Node, NodeRole, NodeSpec};

/// Request metadata, with any value, that makes the node RPCs treat each pair as a single node
/// with the Engine's ID. A read of services or tasks with this key gets the Docker API's view.
pub(crate) const METADATA_MERGE: &str = "swarm-merge-pairs";

/// Request metadata, with any value, that makes `IssueNodeCertificate` exchange a join token for a
/// pairing token. An Engine that joins with the pairing token is paired with the calling node. The
/// response metadata has the pairing token under the same key.
pub(crate) const METADATA_ENGINE_TOKEN: &str = "swarm-engine-token";

/// The port on which a promoted Engine listens by default.
pub const ENGINE_PORT: u16 = 2377;

/// The port of the first `swarmd` of a migration, unless the operator names another.
pub const MIGRATION_PORT: u16 = 2378;

/// The [`join_addr`] of an Engine whose data directory cannot be read. Not a valid address.
pub(crate) const JOIN_ADDR_UNKNOWN: &str = "unknown";

/// A reason for which an Engine is down, and on which rules depend.
///
/// SwarmKit's `NodeStatus` has no field for a reason, and Docker's managers must be able to
/// replicate it. So the value is stored as the status message. These sentences are therefore a
/// stored format that other versions read, and must never be reworded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumString, IntoStaticStr)]
pub(crate) enum DownReason {
    /// See [`is_retired`].
    #[strum(serialize = "the Engine has joined again as a new node")]
    Retired,
    /// See [`is_locked_out`].
    #[strum(serialize = "its manager is locked or stopped, and its containers are still running")]
    LockedOut,
}

impl DownReason {
    pub(crate) fn decode(message: &str) -> Option<DownReason> {
        message.parse().ok()
    }

    /// Returns the status message that stores this reason.
    pub(crate) fn encode(self) -> &'static str {
        self.into()
    }

    fn of(node: &Node) -> Option<DownReason> {
        DownReason::decode(&node.status().message)
    }
}

const KEY_PREFIX: &str = "swarmmanager.pair.";
const ENGINE_KEY: &str = "swarmmanager.pair.engine";
const SWARMD_KEY: &str = "swarmmanager.pair.swarmd";
const ROLE_KEY: &str = "swarmmanager.pair.role";
const JOIN_ADDR_KEY: &str = "swarmmanager.pair.join-addr";
const LOCAL_ADDR_KEY: &str = "swarmmanager.pair.local-addr";
/// Not part of the pair record, because it outlives the pair.
const RETIRED_KEYS_KEY: &str = "swarmmanager.retired-keys";

/// Adds [`METADATA_MERGE`] to a request.
pub fn merged<T>(mut request: tonic::Request<T>) -> tonic::Request<T> {
    request.metadata_mut().insert(METADATA_MERGE, 1.into());
    request
}

/// Returns the command that gives a container the current Docker socket. A task's container, which
/// is named `SERVICE.SLOT.TASK`, must be replaced: after a restart it would run on as an orphan, with
/// an address that is given out again.
pub fn stale_mount_command(container: &str) -> String {
    const TASK_ID_CHARS: usize = 25;
    let parts: Vec<&str> = container.rsplitn(3, '.').collect();
    match parts[..] {
        [task, _, service] if task.len() == TASK_ID_CHARS => {
            format!("docker service update --force {service}")
        }
        _ => format!("docker restart {container}"),
    }
}

/// Returns the ID of the Engine that a `swarmd` node is paired with.
pub fn engine_id(node: &Node) -> Option<&str> {
    entry_value(node, ENGINE_KEY)
}

/// Returns the ID of the `swarmd` node that an Engine is paired with.
pub fn swarmd_id(node: &Node) -> Option<&str> {
    entry_value(node, SWARMD_KEY)
}

/// Returns the ID of the `swarmd` node that clients do not see behind an Engine. While the Engine
/// is itself a manager, both are raft members and are shown.
pub fn hidden_swarmd_id(engine: &Node) -> Option<&str> {
    if !is_worker(engine) {
        return None;
    }
    swarmd_id(engine)
}

/// Returns whether a node is the Engine of a pair that is a manager. Only such a host looks at its
/// volumes for the leader; the `swarmd` of a worker does not.
pub fn is_host_of_manager(node: &Node) -> bool {
    swarmd_id(node).is_some() && effective_role(node) == NodeRole::Manager as i32
}

/// Returns whether a node is down because its Engine now has another node ID.
pub(crate) fn is_retired(node: &Node) -> bool {
    DownReason::of(node) == Some(DownReason::Retired)
}

/// Returns whether a node is an Engine that is down only because autolock refuses it a session
/// until the manager of its host is unlocked. The Engine has not restarted, so its containers run
/// on, and it cannot be told to stop them.
pub fn is_locked_out(node: &Node) -> bool {
    DownReason::of(node) == Some(DownReason::LockedOut)
}

/// Returns whether `reference` is the hostname, the name or an ID prefix of a host. The host of a
/// pair is its Engine's node, which the ID of its `swarmd` also names.
pub fn names_host(reference: &str, host: &Node) -> bool {
    lower(&host.description().hostname) == lower(reference)
        || node_name(host) == reference
        || has_id_prefix(&host.id, reference)
        || swarmd_id(host).is_some_and(|id| has_id_prefix(id, reference))
}

/// Returns whether a node is a worker and is not being promoted.
pub(crate) fn is_worker(node: &Node) -> bool {
    node.role() == NodeRole::Worker && node.spec().desired_role() == NodeRole::Worker
}

/// Returns the [`NodeRole`] used for placement: a paired Engine that is a worker has the role of
/// its `swarmd`. Certificates and authorization use `node.role` instead.
pub(crate) fn effective_role(node: &Node) -> i32 {
    if node.role() != NodeRole::Worker {
        return node.role;
    }
    let inherited = entry_value(node, ROLE_KEY).and_then(NodeRole::from_str_name);
    inherited.map_or(node.role, i32::from)
}

/// Records the pair in both nodes, replacing any previous record except its addresses.
pub fn link(swarmd: &mut Node, engine: &mut Node) {
    set_record(
        swarmd.spec.get_or_insert_default(),
        [entry(ENGINE_KEY, &engine.id)],
    );

    let entries = [
        entry(SWARMD_KEY, &swarmd.id),
        entry(ROLE_KEY, swarmd.role().as_str_name()),
    ];
    let addresses: Vec<IndexEntry> = record_entries(engine)
        .filter(|e| is_address(e))
        .cloned()
        .collect();
    set_record(
        engine.spec.get_or_insert_default(),
        entries.into_iter().chain(addresses),
    );
}

/// Returns the address through which a paired Engine joined. If promoted, the Engine dials only
/// this address. `None` if `dockerd` has restarted since the join; it then dials any known manager.
pub fn join_addr(engine: &Node) -> Option<&str> {
    entry_value(engine, JOIN_ADDR_KEY)
}

/// Returns the address at which a paired Engine reaches the manager of its own host, normally on
/// loopback. `None` until that `swarmd` has run as a manager.
pub(crate) fn local_addr(engine: &Node) -> Option<SocketAddr> {
    entry_value(engine, LOCAL_ADDR_KEY)?.parse().ok()
}

/// Sets or removes the [`join_addr`] and the [`local_addr`] of a paired Engine.
pub fn set_addresses(engine: &mut Node, join_addr: Option<&str>, local_addr: Option<&str>) {
    let mut record: Vec<_> = record_entries(engine).cloned().collect();
    record.retain(|entry| !is_address(entry));
    record.extend(join_addr.map(|addr| entry(JOIN_ADDR_KEY, addr)));
    record.extend(local_addr.map(|addr| entry(LOCAL_ADDR_KEY, addr)));
    set_record(engine.spec.get_or_insert_default(), record);
}

fn is_address(entry: &IndexEntry) -> bool {
    matches!(entry.key.as_str(), JOIN_ADDR_KEY | LOCAL_ADDR_KEY)
}

/// Gives a new Engine the labels and availability of the `previous` Engine of its host. Without
/// a previous Engine, uses the labels of `swarmd` and the availability that `swarmd` had before a
/// migration could drain it (`initial_availability`).
pub(crate) fn inherit_placement(
    engine: &mut Node,
    previous: Option<&Node>,
    swarmd: &Node,
    initial_availability: i32,
) {
    let spec = engine.spec.get_or_insert_default();
    spec.availability = previous.map_or(initial_availability, |node| node.spec().availability);
    let source = previous.unwrap_or(swarmd);
    let labels = source.spec().annotations().labels.clone();
    spec.annotations
        .get_or_insert_default()
        .labels
        .extend(labels);
}

/// Returns the fields of a node's pair record by name, such as `role`.
pub fn fields(node: &Node) -> impl Iterator<Item = (&str, &str)> {
    record_entries(node).map(|entry| (&entry.key[KEY_PREFIX.len()..], entry.val.as_str()))
}

/// Removes the pair record from one node.
pub fn unlink(node: &mut Node) {
    if let Some(spec) = &mut node.spec {
        set_record(spec, []);
    }
}

/// Replaces the pair record and the retired keys in a client-supplied spec with the stored ones.
pub(crate) fn preserve_record(stored: &Node, spec: &mut NodeSpec) {
    set_record(spec, record_entries(stored).cloned());
    set_retired_keys(spec, retired_keys(stored));
}

/// The keys that an Engine had while its host was an autolocked manager.
#[derive(Debug, Default)]
pub(crate) struct RetiredKeys {
    /// The `notBefore` time of the last retired certificate, in Unix seconds. All certificates that
    /// begin earlier are retired too.
    pub not_before: i64,
    /// The hash of the last retired key. The time alone is not enough, because the next certificate
    /// may have the same `notBefore`.
    pub fingerprint: String,
}

pub(crate) fn retired_keys(engine: &Node) -> Option<RetiredKeys> {
    let mut entries = engine.spec().annotations().indices.iter();
    let entry = entries.find(|entry| entry.key == RETIRED_KEYS_KEY)?;
    let (not_before, fingerprint) = entry.val.split_once(' ')?;
    Some(RetiredKeys {
        not_before: not_before.parse().ok()?,
        fingerprint: fingerprint.to_owned(),
    })
}

pub(crate) fn set_retired_keys(spec: &mut NodeSpec, retired: Option<RetiredKeys>) {
    if let Some(annotations) = &mut spec.annotations {
        annotations
            .indices
            .retain(|entry| entry.key != RETIRED_KEYS_KEY);
    }
    if let Some(retired) = retired {
        let value = format!("{} {}", retired.not_before, retired.fingerprint);
        // The pair record goes last, so equal specs have their entries in the same order.
        let indices = &mut spec.annotations.get_or_insert_default().indices;
        indices.insert(0, entry(RETIRED_KEYS_KEY, &value));
    }
}

fn record_entries(node: &Node) -> impl Iterator<Item = &IndexEntry> {
    let entries = node.spec().annotations().indices.iter();
    entries.filter(|entry| entry.key.starts_with(KEY_PREFIX))
}

fn entry_value<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    Some(&record_entries(node).find(|entry| entry.key == key)?.val)
}

fn set_record(spec: &mut NodeSpec, record: impl IntoIterator<Item = IndexEntry>) {
    if let Some(annotations) = &mut spec.annotations {
        annotations
            .indices
            .retain(|entry| !entry.key.starts_with(KEY_PREFIX));
    }
    for entry in record {
        spec.annotations.get_or_insert_default().indices.push(entry);
    }
}

fn entry(key: &str, val: &str) -> IndexEntry {
    IndexEntry {
        key: key.to_owned(),
        val: val.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_keep_the_form_that_earlier_versions_have_stored() {
        let retired = "the Engine has joined again as a new node";
        let locked = "its manager is locked or stopped, and its containers are still running";
        for (reason, stored) in [
            (DownReason::Retired, retired),
            (DownReason::LockedOut, locked),
        ] {
            assert_eq!(DownReason::decode(stored), Some(reason));
            assert_eq!(reason.encode(), stored);
        }
        assert_eq!(DownReason::decode("heartbeat missed"), None);
    }
}
