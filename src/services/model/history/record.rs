//! Derivation of history records from the changes of a transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message as _;

use super::row::{Part, Verb};
use super::{PURGES, id_prefix, references, stack_of};
use super::{Settings, is_confidential};
use crate::api::admin::{Actor, HistoryRecord, LocalVolume, StoredJoinToken};
use crate::api::change::{ChangeKind, has_same_mounts, revision};
use crate::api::labels::STOPPED_LABEL;
use crate::api::naming::node_display_name;
use crate::api::pair;
use crate::api::release::{command, is_owned};
use crate::api::stack::set_stopped;
use crate::api::task::replicas;
use crate::api::types::*;
use crate::api::versions::former_name;
use crate::identity::pki::cert::sha256;
use crate::services::model::registries::{login_registry, only_credentials};
use crate::services::model::workload::{Goal, Phase, Workload};
use crate::storage::store::proposal::MAX_REQUEST_BYTES;
use crate::storage::{
    Action, AnyObject, By, Change, Query, Record, RecordTable, StoreError, StoreObject as _,
    Stored, Tx,
};

/// The bytes of a transaction that are reserved for history records without a spec or data. Specs
/// and data are omitted rather than use this space, because the history must not make a transaction
/// too large.
const RESERVED_BYTES: usize = 16 << 10;
/// The largest spec or data that is kept while the disk is nearly full, so that removals free space.
const LOW_DISK_BYTES_MAX: usize = 16 << 10;

/// An object before and after a transaction; `None` if it does not exist for clients.
#[derive(Default)]
struct Edit {
    before: Option<AnyObject>,
    after: Option<AnyObject>,
}

impl Edit {
    /// Returns the object before and after one write to the store, in the form that clients see.
    fn of(tx: &Tx, change: &Change) -> Result<Edit, StoreError> {
        let (before, after) = match change.action {
            Action::Create => (None, Some(&change.object)),
            Action::Update => (change.old.as_ref(), Some(&change.object)),
            Action::Remove if is_removal_implied(tx, &change.object)? => (None, None),
            Action::Remove => (Some(&change.object), None),
        };

        let shown = |object: Option<&AnyObject>| match object.filter(|each| is_current(each)) {
            Some(AnyObject::Node(node)) if change.action == Action::Update => {
                host_of(tx, node).map(|host| Some(AnyObject::Node(host)))
            }
            object => Ok(object.cloned()),
        };
        Ok(Edit {
            before: shown(before)?,
            after: shown(after)?,
        })
    }

    /// Returns the object as it is after the transaction or, if it was deleted, as it was before.
    fn object(&self) -> Option<&AnyObject> {
        self.after.as_ref().or(self.before.as_ref())
    }

    fn is_unchanged(&self) -> bool {
        matches!((&self.before, &self.after), (Some(old), Some(new)) if !differs(old, new))
    }

    /// Merges a later edit of the object `id`, which has the same kind and name. If another object
    /// has already taken over that name, the removal of `id` does not count as a removal.
    fn merge(&mut self, later: Edit, id: &str) {
        let successor = self.after.take().filter(|other| other.id() != id);
        self.before = self.before.take().or(later.before);
        self.after = later.after.or(successor);
    }

    fn verb(&self) -> Verb {
        match (&self.before, &self.after) {
            (None, _) => Verb::Create,
            (_, None) => Verb::Remove,
            (Some(AnyObject::Service(old)), Some(AnyObject::Service(new))) => {
                service_verb(old, new)
            }
            _ => Verb::Update,
        }
    }
}

/// Writes one history record for each object, by kind and name, that a transaction has changed.
/// `author` says who made the changes, and whether they are part of a restore.
pub(crate) fn record(
    tx: &mut Tx,
    author: &HistoryRecord,
    changes: &[Arc<Change>],
) -> Result<(), StoreError> {
    let mut edits: BTreeMap<_, Edit> = BTreeMap::new();
    for change in changes {
        let edit = Edit::of(tx, change)?;
        if let Some(subject) = edit.object().and_then(subject)
            && !edit.is_unchanged()
        {
            edits
                .entry(subject)
                .or_default()
                .merge(edit, change.object.id());
        }
    }

    for edit in edits.values() {
        record_edit(tx, author, edit)?;
    }

    for change in changes {
        if change.action == Action::Remove {
            retain(tx, &change.object)?;
        }
    }
    Ok(())
}

/// Returns whether a deletion is only a side effect, and so gets no history record. Creating a join
/// token deletes the expired ones, and removing a manager's Docker Engine deletes its `swarmd`
/// node.
fn is_removal_implied(tx: &Tx, object: &AnyObject) -> Result<bool, StoreError> {
    match Node::from_any(object).and_then(|node| pair::engine_id(node)) {
        Some(engine_id) => Ok(tx.get::<Node>(engine_id)?.is_none()),
        None => Ok(RecordTable::of(object) == Some(RecordTable::JoinToken)),
    }
}

/// Returns a node as clients see it. A host that has both a Docker Engine node and a `swarmd` node
/// appears as the Engine's node, with the desired role of the `swarmd`.
fn host_of(tx: &Tx, node: &Arc<Node>) -> Result<Arc<Node>, StoreError> {
    let partner = |id: Option<&str>| id.map_or(Ok(None), |id| tx.get::<Node>(id));
    let swarmd = partner(pair::hidden_swarmd_id(node))?.unwrap_or(node.clone());
    let engine = partner(pair::engine_id(node))?.unwrap_or(node.clone());
    let mut host = Arc::unwrap_or_clone(engine);
    host.spec.get_or_insert_default().desired_role = swarmd.spec().desired_role;
    pair::unlink(&mut host);
    Ok(Arc::new(host))
}

/// Records an automatic rollback, if the service has a history.
pub(crate) fn record_rollback(
    tx: &mut Tx,
    before: &Service,
    after: Arc<Service>,
) -> Result<(), StoreError> {
    if before.spec == after.spec || !has_history(tx, "service", &after.spec().annotations().name)? {
        return Ok(());
    }
    let edit = Edit {
        before: Some(AnyObject::Service(Arc::new(before.clone()))),
        after: Some(AnyObject::Service(after)),
    };
    record_edit(tx, &HistoryRecord::default(), &edit)
}

/// An operation on the whole cluster that leaves the cluster's spec unchanged.
#[derive(Debug, Clone, Copy, strum_macros::Display)]
pub(crate) enum ClusterEvent {
    #[strum(to_string = "KEK rotation")]
    KekRotation,
    #[strum(to_string = "forced recovery")]
    ForcedRecovery,
}

/// Records an event as an update of the cluster, like a new join token.
pub(crate) fn record_event(
    tx: &mut Tx,
    event: ClusterEvent,
    actor: Option<Actor>,
) -> Result<(), StoreError> {
    let Some(cluster) = tx.find::<Cluster>(By::All)?.pop() else {
        return Ok(());
    };

    record_operation(tx, &AnyObject::Cluster(cluster), event.to_string(), actor)
}

/// Records an operation that leaves an object's spec unchanged, as an update of that object.
pub(crate) fn record_operation(
    tx: &mut Tx,
    object: &AnyObject,
    summary: String,
    actor: Option<Actor>,
) -> Result<(), StoreError> {
    let record = HistoryRecord {
        verb: Verb::Update.to_string(),
        actor,
        summary,
        ..describe(object, |id| tx.get(id))?
    };
    record_existing(tx, &record.kind, &record.name, object)?;
    append(tx, record)
}

/// Keeps the data of a secret or config that the transaction deletes, or the registry credentials
/// of a service, if it has a history.
pub(crate) fn retain(tx: &mut Tx, object: &AnyObject) -> Result<(), StoreError> {
    let encoded = match object {
        AnyObject::Config(_) => Some(object.encode()),
        AnyObject::Secret(secret) if !secret.internal => Some(object.encode()),
        AnyObject::Service(service) => {
            only_credentials(service).map(|reduced| reduced.encode_to_vec())
        }
        _ => None,
    };
    let (Some(encoded), Some(annotations)) = (encoded, object.annotations()) else {
        return Ok(());
    };

    let kind = object.table().name();
    let settings = Settings::of(tx.find::<Cluster>(By::All)?.last().map(Arc::as_ref));
    if is_confidential(kind) && settings.secret_retention.is_zero() {
        return Ok(());
    }

    // A superseded secret or config has been renamed, but its history is under the original name.
    let name = former_name(&annotations.labels).unwrap_or(&annotations.name);
    let row = HistoryRecord {
        index: tx.stamp().version,
        time: Some(tx.stamp().now),
        kind: kind.into(),
        object: encoded,
        ..Default::default()
    };
    if fits(tx, &row) && has_history(tx, kind, name)? {
        let id = id_prefix(tx, Part::Data, kind, name)? + object.id();
        // An old version that a restore has brought back already has a row.
        tx.put_record(&row, &id)?;
    }
    Ok(())
}

fn record_edit(tx: &mut Tx, author: &HistoryRecord, edit: &Edit) -> Result<(), StoreError> {
    let Some(object) = edit.object() else {
        return Ok(());
    };

    let verb = edit.verb();
    let mut record = HistoryRecord {
        verb: verb.to_string(),
        actor: author.actor.clone(),
        by_restore: author.by_restore,
        ..describe(object, |id| tx.get(id))?
    };

    if let Some(before) = &edit.before
        && !record.object.is_empty()
    {
        record_existing(tx, &record.kind, &record.name, before)?;
    }
    if let (Some(before), Some(after)) = (&edit.before, &edit.after) {
        record.summary = format!("{:.300}", summary(before, after).join(", "));
    }

    if verb.has_derived_spec() {
        record.object = Vec::new();
        record.spec_digest = Vec::new();
    }
    append(tx, record)
}

/// Records an object's spec from before its first recorded change, if the object has no history.
fn record_existing(
    tx: &mut Tx,
    kind: &str,
    name: &str,
    object: &AnyObject,
) -> Result<(), StoreError> {
    let meta = object.meta().copied().unwrap_or_default();
    let version = meta.version.unwrap_or_default().index;
    // Skip an object that has a history. Try the key of its last change first, since that lookup is
    // much cheaper than a prefix scan.
    let last_id = change_id(tx, kind, name, version)?;
    if tx.record_exists::<HistoryRecord>(&last_id)? || has_history(tx, kind, name)? {
        return Ok(());
    }

    let existing = HistoryRecord {
        // An earlier step of this transaction may have written the object, but the transaction's
        // index belongs to the record of the edit.
        index: version.min(tx.stamp().version.saturating_sub(1)),
        time: meta.updated_at,
        verb: Verb::Existing.to_string(),
        ..describe(object, |id| tx.get(id))?
    };
    put(tx, existing)
}

/// Classifies an update that changed a service's spec.
fn service_verb(old: &Service, new: &Service) -> Verb {
    match ChangeKind::of(old.spec(), new.spec()) {
        ChangeKind::None | ChangeKind::Credentials => Verb::Renew,
        ChangeKind::Stop if Workload::of(new).goal == Goal::Stopped => Verb::Stop,
        ChangeKind::Stop => Verb::Start,
        ChangeKind::Restart | ChangeKind::Scale | ChangeKind::Revision
            if Phase::of(new) == Phase::RollingBack =>
        {
            Verb::Rollback
        }
        ChangeKind::Restart => Verb::Force,
        ChangeKind::Scale => Verb::Scale,
        ChangeKind::Revision => Verb::Update,
    }
}

/// Returns a service's labels, without the label that marks the service as stopped.
fn settings(spec: &ServiceSpec) -> impl Iterator<Item = (&String, &String)> {
    spec.annotations()
        .labels
        .iter()
        .filter(|(key, _)| *key != STOPPED_LABEL)
}

/// A group of settings in the spec of a service.
#[derive(Debug, Clone, Copy, strum_macros::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum SpecPart {
    Command,
    #[strum(to_string = "release command")]
    ReleaseCommand,
    Environment,
    Mounts,
    #[strum(to_string = "health check")]
    HealthCheck,
    Ports,
    Networks,
    Resources,
    Placement,
    #[strum(to_string = "restart policy")]
    RestartPolicy,
    #[strum(to_string = "update policy")]
    UpdatePolicy,
    #[strum(to_string = "rollback policy")]
    RollbackPolicy,
    Labels,
    #[strum(to_string = "container labels")]
    ContainerLabels,
    Credentials,
}

/// Names the parts of a service's spec that differ, other than those that [`summary`] gives with
/// their values. Anyone who may see the status page can read the result.
pub(crate) fn changed_parts(
    old: &ServiceSpec,
    new: &ServiceSpec,
) -> impl Iterator<Item = SpecPart> {
    let old_task = old.task();
    let task = new.task();
    let was = old_task.container();
    let now = task.container();

    let parts = [
        (
            SpecPart::Command,
            was.command != now.command || was.args != now.args,
        ),
        (SpecPart::ReleaseCommand, command(old) != command(new)),
        (SpecPart::Environment, was.env != now.env),
        (SpecPart::Mounts, !has_same_mounts(old_task, task)),
        (SpecPart::HealthCheck, was.healthcheck != now.healthcheck),
        (SpecPart::Ports, old.endpoint() != new.endpoint()),
        (SpecPart::Networks, old_task.networks != task.networks),
        (
            SpecPart::Resources,
            old_task.resources() != task.resources(),
        ),
        (
            SpecPart::Placement,
            old_task.placement() != task.placement(),
        ),
        (SpecPart::RestartPolicy, old_task.restart != task.restart),
        (SpecPart::UpdatePolicy, old.update != new.update),
        (SpecPart::RollbackPolicy, old.rollback != new.rollback),
        (SpecPart::Labels, settings(old).ne(settings(new))),
        (SpecPart::ContainerLabels, was.labels != now.labels),
        (
            SpecPart::Credentials,
            was.pull_options() != now.pull_options(),
        ),
    ];
    parts
        .into_iter()
        .filter_map(|(name, differs)| differs.then_some(name))
}

/// Summarizes an object's update for the history, in phrases such as "new join token". They include
/// the changes that the recorded spec does not show.
fn summary(before: &AnyObject, after: &AnyObject) -> Vec<String> {
    let mut effects = Vec::new();
    let mut add = |applies: bool, text: &str| effects.extend(applies.then(|| text.to_owned()));
    match (before, after) {
        (AnyObject::Service(old), AnyObject::Service(new)) => return service_summary(old, new),
        (AnyObject::Cluster(old), AnyObject::Cluster(new)) => {
            let was = old.root_ca();
            let root = new.root_ca();
            add(was.join_tokens != root.join_tokens, "new join token");
            add(old.unlock_keys != new.unlock_keys, "unlock key changed");
            add(was.root_rotation != root.root_rotation, "root CA rotation");
        }
        (AnyObject::Node(old), AnyObject::Node(new)) => {
            let state = new.spec().availability();
            let role = new.spec().desired_role();
            add(old.spec().availability() != state, state.as_str_name());
            add(old.spec().desired_role() != role, role.as_str_name());
        }
        (AnyObject::Volume(old), AnyObject::Volume(new)) => {
            let state = new.spec().availability();
            add(old.spec().availability() != state, state.as_str_name());
            for status in &old.publish_status {
                let text = format!("released from node {}", status.node_id);
                add(!new.publish_status.contains(status), &text);
            }
        }
        _ if RecordTable::of(after).is_some() => {
            add(has_changed::<LocalVolume>(before, after), "nodes changed");
            add(has_changed::<StoredJoinToken>(before, after), "revoked");
        }
        (AnyObject::Secret(old), AnyObject::Secret(new)) if new.internal => {
            add(old.spec != new.spec, "credentials");
        }
        _ => add(before.id() != after.id(), "new data"),
    }
    effects
}

/// Summarizes a service's update for the history, in phrases such as "replicas 2 to 3".
fn service_summary(old: &Service, new: &Service) -> Vec<String> {
    let mut effects = Vec::new();

    let image = &new.spec().task().container().image;
    if old.spec().task().container().image != *image {
        let without_digest = image.split('@').next().unwrap_or_default();
        effects.push(format!("image {without_digest}"));
    }
    if replicas(old) != replicas(new) {
        effects.push(format!("replicas {} to {}", replicas(old), replicas(new)));
    }

    let was_stopped = Workload::of(old).goal == Goal::Stopped;
    let is_stopped = Workload::of(new).goal == Goal::Stopped;
    if was_stopped != is_stopped {
        effects.push(if is_stopped { "stopped" } else { "started" }.to_owned());
    }

    // Name the secrets and configs that are new or have new data, and then those that were dropped.
    let used: BTreeSet<_> = references(old).collect();
    for reference @ (kind, name, _) in references(new) {
        if !used.contains(&reference) {
            effects.push(format!("{kind} {name}"));
        }
    }
    let kept: BTreeSet<_> = references(new)
        .map(|(kind, name, _)| (kind, name))
        .collect();
    for (kind, name, _) in used {
        if !kept.contains(&(kind, name)) {
            effects.push(format!("without {kind} {name}"));
        }
    }

    effects.extend(changed_parts(old.spec(), new.spec()).map(|part| part.to_string()));
    effects
}

fn has_changed<R: Record>(before: &AnyObject, after: &AnyObject) -> bool {
    Stored::<R>::of(before).map(|stored| stored.record)
        != Stored::of(after).map(|stored| stored.record)
}

/// Returns whether an update changed anything that clients set.
fn differs(before: &AnyObject, after: &AnyObject) -> bool {
    match (before, after) {
        (AnyObject::Service(old), AnyObject::Service(new)) => {
            ChangeKind::of(old.spec(), new.spec()) != ChangeKind::None
        }
        (AnyObject::Node(old), AnyObject::Node(new)) => old.spec != new.spec,
        (AnyObject::Cluster(old), AnyObject::Cluster(new)) if old.spec != new.spec => true,
        _ => before.annotations() != after.annotations() || !summary(before, after).is_empty(),
    }
}

/// Returns false for a network or volume that is being removed, for a superseded secret or config,
/// and for the job of a release command.
pub(super) fn is_current(object: &AnyObject) -> bool {
    match object {
        AnyObject::Service(service) => !is_owned(service),
        AnyObject::Network(network) => !network.pending_delete,
        AnyObject::Volume(volume) => !volume.pending_delete,
        AnyObject::Secret(_) | AnyObject::Config(_) => object
            .annotations()
            .is_none_or(|annotations| former_name(&annotations.labels).is_none()),
        _ => true,
    }
}

/// Returns the kind and name under which an object is recorded, or `None` if it has no history.
fn subject(object: &AnyObject) -> Option<(&'static str, String)> {
    match object {
        AnyObject::Node(node) => Some(("node", node_display_name(node))),
        AnyObject::Secret(login) if login.internal => {
            Some(("registry", login_registry(login)?.to_owned()))
        }
        AnyObject::Task(_) => None,
        _ if object.table().encodes_records() => match RecordTable::of(object)? {
            RecordTable::JoinToken => Some(("token", object.id().to_owned())),
            _ => Some(("volume", Stored::<LocalVolume>::of(object)?.record.name)),
        },
        _ => Some((object.table().name(), object.name()?.into_owned())),
    }
}

/// Returns a record with an object's names and spec, but without data, keys or credentials.
/// `network` looks up a network by ID.
pub(super) fn describe(
    object: &AnyObject,
    network: impl Fn(&str) -> Result<Option<Arc<Network>>, StoreError>,
) -> Result<HistoryRecord, StoreError> {
    macro_rules! encode {
        ($kind:ident, $spec:expr) => {
            $kind {
                spec: Some($spec),
                ..Default::default()
            }
            .encode_to_vec()
        };
    }

    let mut record = HistoryRecord::default();
    let encoded = match object {
        AnyObject::Service(service) => {
            let mut spec = service.spec().clone();
            set_stopped(&mut spec, false);

            // Store networks by name, since a network that is created again gets a new ID.
            let task = spec.task.get_or_insert_default();
            for attachment in task.networks.iter_mut().chain(&mut spec.networks) {
                if let Some(network) = network(&attachment.target)? {
                    attachment.target = network.spec().annotations().name.clone();
                }
            }

            if let Some(task_spec::Runtime::Container(container)) = &mut task.runtime
                && let Some(options) = &mut container.pull_options
            {
                options.registry_auth.clear();
            }

            record.replicas = replicas(service);
            record.force_update = spec.task().force_update;
            record.spec_digest = sha256(&revision(&spec).encode_to_vec())[..16].to_vec();
            encode!(Service, spec)
        }
        AnyObject::Secret(secret) if secret.internal => Vec::new(),
        AnyObject::Secret(secret) => {
            let mut spec = secret.spec().clone();
            zeroize::Zeroize::zeroize(&mut spec.data);
            encode!(Secret, spec)
        }
        AnyObject::Config(config) => {
            let mut spec = config.spec().clone();
            spec.data.clear();
            encode!(Config, spec)
        }
        AnyObject::Cluster(cluster) => {
            let mut spec = cluster.spec().clone();
            spec.acceptance_policy = None;
            let ca = spec.ca_config.get_or_insert_default();
            ca.signing_ca_key.clear();
            encode!(Cluster, spec)
        }
        AnyObject::Network(network) => encode!(Network, network.spec().clone()),
        AnyObject::Node(node) => encode!(Node, node.spec().clone()),
        AnyObject::Volume(volume) => encode!(Volume, volume.spec().clone()),
        _ => Vec::new(),
    };

    let (kind, name) = subject(object).unwrap_or_default();
    Ok(HistoryRecord {
        kind: kind.into(),
        name,
        object_id: object.id().into(),
        stack: format!("{:.200}", stack_of(object)),
        object: encoded,
        ..record
    })
}

/// Stores a record with the index and time of the transaction and the name of its actor's host.
pub(crate) fn append(tx: &mut Tx, mut record: HistoryRecord) -> Result<(), StoreError> {
    record.index = tx.stamp().version;
    record.time = Some(tx.stamp().now);
    if let Some(actor) = &record.actor {
        let node = tx.get::<Node>(&actor.node_id)?;
        let engine_id = node.as_deref().and_then(pair::engine_id);
        let host = engine_id
            .map_or(Ok(None), |id| tx.get::<Node>(id))?
            .or(node);
        record.host = host.map_or(actor.node_id.clone(), |host| node_display_name(&host));
    }
    put(tx, record)
}

/// Stores a history record. Drops its copy of the spec if that is too large for the transaction, or
/// for a nearly full disk.
fn put(tx: &mut Tx, mut record: HistoryRecord) -> Result<(), StoreError> {
    // The record's key contains a salted hash, and the salt is created with the history table.
    tx.ensure_table(RecordTable::History)?;
    if !fits(tx, &record) {
        record.object = Vec::new();
    }

    let is_purge = Verb::of(&record) == Verb::Purge;
    let kind = if is_purge { PURGES } else { &record.kind };
    let id = change_id(tx, kind, &record.name, record.index)?;
    tx.create_record(&record, &id)
}

fn change_id(tx: &Tx, kind: &str, name: &str, index: u64) -> Result<String, StoreError> {
    let prefix = id_prefix(tx, Part::Changes, kind, name)?;
    Ok(format!("{prefix}{:016x}", !index))
}

fn fits(tx: &Tx, record: &HistoryRecord) -> bool {
    tx.request_bytes() + record.object.len() + RESERVED_BYTES <= MAX_REQUEST_BYTES
        && (record.object.len() <= LOW_DISK_BYTES_MAX || tx.stamp().shortage.is_none())
}

fn has_history(tx: &Tx, kind: &str, name: &str) -> Result<bool, StoreError> {
    tx.has_records(Query::history(id_prefix(tx, Part::Changes, kind, name)?))
}
