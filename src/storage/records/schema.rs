//! The declarations of all tables of records, which `docs/design/storage.md` lists.
//!
//! Every string here is stored, and other versions rely on it. All tables share one space of IDs,
//! so a second table with the same key needs a prefix. IDs are not encrypted on disk, so a name
//! that a user has chosen must be hashed.

use std::collections::BTreeSet;
use std::marker::PhantomData;

use ring::digest::{SHA256, digest};

use crate::api::admin::*;
use crate::api::ids::{ID_LEN, to_base36};
use crate::api::naming::HISTORY_ID_PREFIX;
use crate::storage::tables::{AnyObject, By};

/// The start of the resource kind of every table, including those of later versions.
const KIND_PREFIX: &str = "swarmmanager.";

const OWNER_INDEX: &str = "swarmmanager.volume-owner";
const SERVICE_INDEX: &str = "swarmmanager.volume-user";
const NAME_INDEX: &str = "swarmmanager.volume-name";
const CONTESTED_INDEX: &str = "swarmmanager.claim-contested";
const DAEMON_INDEX: &str = "swarmmanager.engine-daemon";
const AWAITED_NAME_INDEX: &str = "swarmmanager.awaited-name";
const AWAITED_NODE_INDEX: &str = "swarmmanager.awaited-node";
const AWAITED_CHECK_INDEX: &str = "swarmmanager.awaited-check";

/// A protobuf message that is the row of a table.
pub trait Record: prost::Name + Default + PartialEq {
    const TABLE: RecordTable;
    /// The message that the stored type URL names, if it is not this one.
    const STORED_AS: Option<&str> = None;
    /// The number of leading fields that identify an item in the record's lists. An item keeps its
    /// unknown fields for as long as these fields stay the same.
    const ITEM_KEY_FIELDS: u32 = u32::MAX;

    /// The primary key. It is `()` if the table has at most one record.
    type Key<'k>;

    /// Returns the ID under which the record with this key is stored.
    fn id_of(key: Self::Key<'_>) -> String;

    /// Returns a value that no other record of the table may have, if there is one besides the key.
    fn unique_value(&self) -> Option<String> {
        None
    }

    /// Returns the name and the value of each of the record's entries in secondary indexes.
    fn index_entries(&self) -> Vec<(&str, &str)> {
        Vec::new()
    }
}

/// A selection of the records of one table.
pub struct Query<R>(pub(in crate::storage) By, PhantomData<R>);

/// Defines [`RecordTable`], and implements [`Record`] for the message of each table.
macro_rules! tables {
    ($($table:ident($record:ident) = $name:literal, $description:literal {
        key($key:tt: $key_type:ty) => $id:expr;
        $($overrides:tt)*
    })+) => {
        /// A table of records.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum RecordTable { $(#[doc = $description] $table),+ }

        impl RecordTable {
            pub const ALL: &[RecordTable] = &[$(RecordTable::$table),+];

            /// Returns the name that the tools show.
            pub fn name(self) -> &'static str {
                match self { $(RecordTable::$table => $name),+ }
            }
            pub(super) fn description(self) -> &'static str {
                match self { $(RecordTable::$table => $description),+ }
            }
            pub(super) fn message_name(self) -> String {
                match self { $(RecordTable::$table => <$record as prost::Name>::full_name()),+ }
            }
        }

        $(impl Record for $record {
            const TABLE: RecordTable = RecordTable::$table;
            type Key<'k> = $key_type;
            fn id_of($key: Self::Key<'_>) -> String { $id.into() }
            $($overrides)*
        })+
    };
}

tables! {
    AwaitedVolume(AwaitedVolume) = "awaited-volume", "volumes that a restored host has yet to show" {
        key((node_id, name): (&'k str, &'k str)) => hashed_id(&format!("awaited:{node_id}/{name}"));

        fn index_entries(&self) -> Vec<(&str, &str)> {
            let is_due = self.state() != awaited_volume::State::Missing;
            vec![
                (AWAITED_NAME_INDEX, self.name.as_str()),
                (AWAITED_NODE_INDEX, self.node_id.as_str()),
                (AWAITED_CHECK_INDEX, if is_due { "due" } else { "done" }),
            ]
        }
    }

    CaHistory(CaHistory) = "ca-history", "replaced certificates and join tokens" {
        key(_: ()) => "0000000000000000cahistory";
    }

    ClusterVersions(ClusterVersions) = "cluster-versions",
        "versions of the cluster object that have its current spec" {
        key(_: ()) => "cluster-versions";
    }

    ClusterVolume(ClusterVolumeState) = "cluster-volume",
        "attachments and errors of cluster volumes" {
        key(volume_id: &'k str) => volume_id;

        fn index_entries(&self) -> Vec<(&str, &str)> {
            Vec::from_iter((!self.owner.is_empty()).then_some((OWNER_INDEX, &*self.owner)))
        }
    }

    CredentialVersion(CredentialVersion) = "credential-version",
        "points at which services got their registry credentials" {
        key(service_id: &'k str) => format!("credential-{service_id}");
    }

    DatabaseClaim(DatabaseClaim) = "database-claim", "tasks that may be using the files of databases" {
        key((files, node_id): (&'k str, &'k str)) => hashed_id(&format!("claim:{node_id}/{files}"));

        fn index_entries(&self) -> Vec<(&str, &str)> {
            Vec::from_iter((self.task_ids.len() > 1).then_some((CONTESTED_INDEX, "yes")))
        }
    }

    Drain(NodeDrain) = "drain", "nodes whose tasks are moving away" {
        key(node_id: &'k str) => format!("drain-{node_id}");
    }

    DrainStatus(DrainStatus) = "drain-status", "progress and results of drains" {
        key(node_id: &'k str) => format!("drain-status-{node_id}");
        // The service and the slot of a replica.
        const ITEM_KEY_FIELDS: u32 = 2;
    }

    EngineHost(EngineHost) = "engine-host", "daemons that have been paired as nodes" {
        key(node_id: &'k str) => format!("engine-host-{node_id}");

        fn index_entries(&self) -> Vec<(&str, &str)> {
            vec![(DAEMON_INDEX, self.daemon_id.as_str())]
        }
    }

    History(HistoryRecord) = "history", "changes that clients have made" {
        // `services::model::history` describes the paths.
        key(path: &'k str) => path;
    }

    JoinToken(StoredJoinToken) = "join-token",
        "join tokens with an expiry, a use limit and node labels" {
        key(token_id: &'k str) => token_id;
    }

    LocalVolume(LocalVolume) = "local-volume", "nodes that hold the data of local volumes" {
        key((name, slot): (&'k str, u64)) => hashed_id(&format!("{name}/{slot}"));
        // The service and the node of a copy.
        const ITEM_KEY_FIELDS: u32 = 2;

        fn index_entries(&self) -> Vec<(&str, &str)> {
            let services = self.copies.iter().map(|copy| (SERVICE_INDEX, &*copy.service));
            BTreeSet::from_iter(services).into_iter().chain([(NAME_INDEX, &*self.name)]).collect()
        }
    }

    Move(ServiceMove) = "move", "replicas whose data is being copied to another node" {
        key(replica: &'k str) => hashed_id(&format!("move:{replica}"));
    }

    NetworkKeys(NetworkKeyRotation) = "network-keys",
        "Time of the latest rotation of the network keys" {
        key(_: ()) => "network-key-rotation";
        const STORED_AS: Option<&str> = Some("google.protobuf.Timestamp");
    }

    OpenFindings(OpenFindings) = "open-findings",
        "findings that were sent as notifications and have not ended" {
        key(_: ()) => "open-findings";
    }

    RemovedNode(StoredRemovedNode) = "removed-node", "audit and restore data of removed nodes" {
        key(node_id: &'k str) => node_id;
    }

    ReplacedKeys(ReplacedKeys) = "replaced-keys", "keys of hosts that a restore has replaced" {
        key(node_id: &'k str) => format!("replaced-{node_id}");
    }

    Restore(StoredRestore) = "restore", "the phase of a restore in progress" {
        key(_: ()) => "restore";
    }

    RestoredNode(RestoredNode) = "restored-node", "tasks that nodes have reported after a restore" {
        key(node_id: &'k str) => format!("restored-{node_id}");
    }

    RootKey(RootKeyReencryption) = "root-key", "Latest re-encryption of the root CA key" {
        key(_: ()) => "root-key-reencryption";
        const STORED_AS: Option<&str> = Some("google.protobuf.Empty");
    }

    Schedule(ScheduleState) = "schedule", "served and missed times of scheduled jobs" {
        key(service_id: &'k str) => format!("schedule-{service_id}");
    }

    SharedDirectories(SharedDirectories) = "shared-directories",
        "host directories of services that are on network storage" {
        key(service_name: &'k str) => hashed_id(&format!("shared:{service_name}"));
    }

    Updates(StoredUpdates) = "updates", "outcomes of recent service updates" {
        key(service_id: &'k str) => service_id;
    }

    VolumeDevice(VolumeDevice) = "volume-device", "devices with which volumes were created" {
        key(name: &'k str) => hashed_id(&format!("device:{name}"));
    }

    VolumePin(VolumePin) = "volume-pin", "constraints of services that have local volumes" {
        key(service_name: &'k str) => hashed_id(&format!("pin:{service_name}"));
    }

    VolumesWithOptions(VolumesWithOptions) = "volumes-with-options",
        "names of volumes that were mounted with driver options" {
        key(random_id: &'k str) => random_id;

        fn unique_value(&self) -> Option<String> {
            let digest = digest(&SHA256, self.names.join("/").as_bytes());
            Some(data_encoding::HEXLOWER.encode(&digest.as_ref()[..16]))
        }
    }
}

impl RecordTable {
    /// Returns the table of the record that an object holds, whether or not it can be decoded.
    pub fn of(object: &AnyObject) -> Option<RecordTable> {
        let name = object.kind()?.strip_prefix(KIND_PREFIX)?;
        Self::ALL.iter().copied().find(|table| table.name() == name)
    }

    /// Returns whether a record that cannot be decoded must not be replaced.
    ///
    /// These tables say where data is. With a new record, a database could start on an empty
    /// volume, so its task waits instead. For the other tables, waiting does more harm than
    /// starting afresh: without a write to `ca-history`, no node could renew its certificate.
    pub fn is_irreplaceable(self) -> bool {
        [Self::ClusterVolume, Self::LocalVolume, Self::VolumePin].contains(&self)
    }

    /// Returns the kind of the table's resources, which is also the name of their extension.
    pub(in crate::storage) fn kind(self) -> String {
        [KIND_PREFIX, self.name()].concat()
    }

    /// Returns the selector of all the table's rows.
    pub(in crate::storage) fn selector(self) -> By {
        match self {
            // The history is in no index.
            RecordTable::History => By::IdPrefix(HISTORY_ID_PREFIX.into()),
            table => By::Kind(table.kind()),
        }
    }
}

impl<R: Record> Query<R> {
    /// Selects the whole table.
    pub(crate) fn all() -> Query<R> {
        Query(R::TABLE.selector(), PhantomData)
    }

    fn in_index(index: &str, value: &str) -> Query<R> {
        let index = index.to_owned();
        let value = value.to_owned();
        Query(By::Custom { index, value }, PhantomData)
    }
}

impl Query<AwaitedVolume> {
    /// Selects the awaited volumes of this name on all nodes.
    pub(crate) fn awaited_named(name: &str) -> Self {
        Query::in_index(AWAITED_NAME_INDEX, name)
    }

    /// Selects the awaited volumes of a node.
    pub(crate) fn awaited_on(node_id: &str) -> Self {
        Query::in_index(AWAITED_NODE_INDEX, node_id)
    }

    /// Selects the awaited volumes whose presence their host has yet to check.
    pub(crate) fn due_for_check() -> Self {
        Query::in_index(AWAITED_CHECK_INDEX, "due")
    }
}

impl Query<ClusterVolumeState> {
    /// Selects the volumes in volume groups that a replica owns.
    pub(crate) fn owned_by(replica: &str) -> Self {
        Query::in_index(OWNER_INDEX, replica)
    }

    /// Selects the volumes in volume groups whose owner starts with `prefix`.
    pub(crate) fn owner_prefix(prefix: &str) -> Self {
        let index = OWNER_INDEX.to_owned();
        let value = prefix.to_owned();
        Query(By::CustomPrefix { index, value }, PhantomData)
    }
}

impl Query<DatabaseClaim> {
    /// Selects the claims that have several holders.
    pub(crate) fn contested() -> Self {
        Query::in_index(CONTESTED_INDEX, "yes")
    }
}

impl Query<EngineHost> {
    /// Selects the nodes as which a daemon has been paired.
    pub(crate) fn of_daemon(daemon_id: &str) -> Self {
        Query::in_index(DAEMON_INDEX, daemon_id)
    }
}

impl Query<HistoryRecord> {
    /// Selects the rows whose path starts with `prefix`, in the order of their paths.
    pub(crate) fn history(prefix: String) -> Self {
        Query(By::IdPrefix(prefix), PhantomData)
    }
}

impl Query<LocalVolume> {
    /// Selects the records of a volume in all slots.
    pub(crate) fn volumes_named(name: &str) -> Self {
        Query::in_index(NAME_INDEX, name)
    }

    /// Selects the records of the host directories whose path starts with `prefix`.
    pub(crate) fn volumes_below(prefix: &str) -> Self {
        let index = NAME_INDEX.to_owned();
        let value = prefix.to_owned();
        Query(By::CustomPrefix { index, value }, PhantomData)
    }

    /// Selects the records in which the service of this name has copies.
    pub(crate) fn volumes_of(service: &str) -> Self {
        Query::in_index(SERVICE_INDEX, service)
    }
}

impl ScheduleState {
    /// Returns the key of the record with this ID.
    pub(crate) fn service_id(id: &str) -> &str {
        id.trim_start_matches("schedule-")
    }
}

/// Returns whether a resource kind is reserved for records, so that clients may not use it.
pub(crate) fn is_reserved(kind: &str) -> bool {
    kind.starts_with(KIND_PREFIX)
}

/// Hashes a text into the form of an ID. Unlike the store's names, the hash depends on the case of
/// the text, as the names of volumes do.
pub(crate) fn hashed_id(text: &str) -> String {
    to_base36(digest(&SHA256, text.as_bytes()).as_ref(), ID_LEN)
}
