//! Derivation of history records from the changes of a transaction.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message as _;

use super::retention::Settings;
use super::{CHANGES, DATA, EXTENSION_ID, SALT_LABEL, id_prefix, stack_of, verb};
use crate::api::admin::{HistoryRecord, StoredJoinToken};
use crate::api::naming::{VERSION_OF_LABEL, node_display_name};
use crate::api::task::replicas;
use crate::api::types::update_status::UpdateState;
use crate::api::types::*;
use crate::api::{ids, pair};
use crate::services::records::{self, Record};
use crate::storage::store::proposal::MAX_REQUEST_BYTES;
use crate::storage::{Action, AnyObject, By, Change, StoreError, StoreObject as _, Tx};

/// The part of a transaction that specs and data leave free for records without them. History must
/// not make a transaction too large.
const RESERVED_BYTES: usize = 16 << 10;

/// An object before and after a transaction; `None` if it does not exist for clients.
type Edit<'a> = (Option<&'a AnyObject>, Option<&'a AnyObject>);

/// Records `changes`, once per kind and name. `author` supplies `actor` and `by_restore`.
pub(crate) fn record(
    tx: &mut Tx,
    author: &HistoryRecord,
    changes: &[Arc<Change>],
) -> Result<(), StoreError> {
    let mut edits: BTreeMap<_, (Option<AnyObject>, Option<AnyObject>)> = BTreeMap::new();
    for change in changes {
        let (before, after) = match change.action {
            Action::Create => (None, Some(&change.object)),
            Action::Update => (change.old.as_ref(), Some(&change.object)),
            Action::Remove if is_removal_implied(tx, &change.object)? => continue,
            Action::Remove => (Some(&change.object), None),
        };
        let shown = |object: Option<&AnyObject>| match object.filter(|each| is_current(each)) {
            Some(AnyObject::Node(node)) if change.action == Action::Update => {
                host_of(tx, node).map(|host| Some(AnyObject::Node(host)))
            }
            object => Ok(object.cloned()),
        };
        let (before, after) = (shown(before)?, shown(after)?);
        let is_unchanged = matches!((&before, &after), (Some(a), Some(b)) if !differs(a, b));
        let subject = after.as_ref().or(before.as_ref()).and_then(subject);
        if let Some(subject) = subject.filter(|_| !is_unchanged) {
            let (first, last) = edits.remove(&subject).unwrap_or_default();
            let other = last.filter(|other| other.id() != change.object.id());
            edits.insert(subject, (first.or(before), after.or(other)));
        }
    }
    for (before, after) in edits.values() {
        record_edit(tx, author, (before.as_ref(), after.as_ref()))?;
    }
    let mut removals = changes.iter().filter(|each| each.action == Action::Remove);
    removals.try_for_each(|change| retain(tx, &change.object))
}

/// Returns whether a removal only accompanies another change: that of an expired token when one is
/// created, or that of a pair's `swarmd` when its Engine is removed.
fn is_removal_implied(tx: &Tx, object: &AnyObject) -> Result<bool, StoreError> {
    match Node::from_any(object).and_then(|node| pair::engine_id(node)) {
        Some(engine_id) => Ok(tx.get::<Node>(engine_id)?.is_none()),
        None => Ok(object.kind().is_some()),
    }
}

/// Returns a node as clients see it. For either half of a pair, that is the Engine with the desired
/// role of the `swarmd`.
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
    let name = &before.spec().annotations().name;
    if before.spec == after.spec || !has_history(tx, "service", name)? {
        return Ok(());
    }
    let before = AnyObject::Service(Arc::new(before.clone()));
    let after = AnyObject::Service(after);
    record_edit(tx, &HistoryRecord::default(), (Some(&before), Some(&after)))
}

/// Records the purge of the object whose newest record is `newest`.
pub(crate) fn record_purge(
    tx: &mut Tx,
    author: &HistoryRecord,
    newest: HistoryRecord,
) -> Result<(), StoreError> {
    let record = HistoryRecord {
        verb: verb::PURGE.into(),
        kind: newest.kind,
        name: newest.name,
        stack: newest.stack,
        ..author.clone()
    };
    let record = stamped(tx, record)?;
    append(tx, verb::PURGE, record)
}

/// Keeps the data of a secret or config that the transaction deletes, if it has a history.
pub(crate) fn retain(tx: &mut Tx, object: &AnyObject) -> Result<(), StoreError> {
    let is_kept = match object {
        AnyObject::Config(_) => true,
        AnyObject::Secret(_) => {
            let cluster = tx.find::<Cluster>(By::All)?.pop();
            !Settings::of(cluster.as_deref()).secret_retention.is_zero()
        }
        _ => false,
    };
    let Some(annotations) = object.annotations().filter(|_| is_kept) else {
        return Ok(());
    };
    let kind = object.table().name();
    let name = annotations.labels.get(VERSION_OF_LABEL);
    let name = name.unwrap_or(&annotations.name);
    let row = HistoryRecord {
        kind: kind.into(),
        object: object.encode(),
        ..Default::default()
    };
    if fits(tx, &row) && has_history(tx, kind, name)? {
        let id = id_prefix(&*extension(tx)?, DATA, kind, name) + object.id();
        let row = stamped(tx, row)?;
        tx.create(records::resource(&id, &row))?;
    }
    Ok(())
}

fn record_edit(tx: &mut Tx, author: &HistoryRecord, edit: Edit) -> Result<(), StoreError> {
    let Some(object) = edit.1.or(edit.0) else {
        return Ok(());
    };
    let mut record = describe(object, |id| tx.get(id))?;
    // An object that is older than the history gets a record of its state until now.
    if let Some(before) = edit.0
        && !has_history(tx, &record.kind, &record.name)?
    {
        let meta = before.meta().copied().unwrap_or_default();
        // An earlier step of this transaction may have written the object, but the transaction's
        // index belongs to the record of the edit.
        let (index, _) = tx.stamp().unwrap_or_default();
        let version = meta.version.unwrap_or_default().index;
        let existing = HistoryRecord {
            index: version.min(index.saturating_sub(1)),
            time: meta.updated_at,
            verb: verb::EXISTING.into(),
            ..describe(before, |id| tx.get(id))?
        };
        append(tx, &record.kind, existing)?;
    }
    let verb = match edit {
        (None, _) => verb::CREATE,
        (_, None) => verb::REMOVE,
        (Some(AnyObject::Service(old)), Some(AnyObject::Service(new))) => {
            service_verb(old, new, &mut record)
        }
        (Some(before), Some(after)) => {
            record.summary = summary(before, after).join(", ");
            verb::UPDATE
        }
    };
    record.verb = verb.into();
    (record.actor, record.by_restore) = (author.actor.clone(), author.by_restore);
    let record = stamped(tx, record)?;
    append(tx, &record.kind.clone(), record)
}

/// Classifies a service update and summarizes it in `record`. Drops a spec that can be derived.
fn service_verb(old: &Service, new: &Service, record: &mut HistoryRecord) -> &'static str {
    let image = &new.spec().task().container().image;
    if *image != old.spec().task().container().image {
        let without_digest = image.split('@').next().unwrap_or_default();
        record.summary = format!("image {without_digest:.200}");
    }
    if new.update_status().state() == UpdateState::RollbackStarted {
        return verb::ROLLBACK;
    }
    let (count, force_update) = (replicas(new), new.spec().task().force_update);
    let mut rescaled = old.spec().clone();
    rescale(&mut rescaled, count, force_update);
    if rescaled != *new.spec() {
        return verb::UPDATE;
    }
    (record.object, record.replicas, record.force_update) = (Vec::new(), count, force_update);
    if count == replicas(old) {
        return verb::FORCE;
    }
    record.summary = format!("replicas {} to {count}", replicas(old));
    verb::SCALE
}

/// Sets the fields that scaling and `--force` change.
pub(super) fn rescale(spec: &mut ServiceSpec, replicas: u64, force_update: u64) {
    if let Some(service_spec::Mode::Replicated(mode)) = &mut spec.mode {
        mode.replicas = replicas;
    }
    spec.task.get_or_insert_default().force_update = force_update;
}

/// Names the notable effects of an update, including all that a record's spec does not show.
fn summary(before: &AnyObject, after: &AnyObject) -> Vec<String> {
    let effects = match (before, after) {
        (AnyObject::Cluster(old), AnyObject::Cluster(new)) => {
            let (old_root, new_root) = (old.root_ca(), new.root_ca());
            let tokens_differ = old_root.join_tokens != new_root.join_tokens;
            let roots_differ = old_root.root_rotation != new_root.root_rotation;
            vec![
                (tokens_differ, "new join token"),
                (old.unlock_keys != new.unlock_keys, "unlock key changed"),
                (roots_differ, "root CA rotation"),
            ]
        }
        (AnyObject::Node(old), AnyObject::Node(new)) => {
            let (old, new) = (old.spec(), new.spec());
            let (availability, role) = (new.availability(), new.desired_role());
            vec![
                (
                    old.availability() != availability,
                    availability.as_str_name(),
                ),
                (old.desired_role() != role, role.as_str_name()),
            ]
        }
        (AnyObject::Resource(old), AnyObject::Resource(new)) => {
            vec![(old.payload != new.payload, "revoked")]
        }
        _ => vec![(before.id() != after.id(), "new data")],
    };
    let effects = effects.into_iter().filter(|(applies, _)| *applies);
    effects.map(|(_, text)| text.to_owned()).collect()
}

/// Returns whether an update changed anything that clients set.
fn differs(before: &AnyObject, after: &AnyObject) -> bool {
    match (before, after) {
        (AnyObject::Service(old), AnyObject::Service(new)) => old.spec != new.spec,
        (AnyObject::Node(old), AnyObject::Node(new)) => old.spec != new.spec,
        (AnyObject::Cluster(old), AnyObject::Cluster(new)) if old.spec != new.spec => true,
        _ => before.annotations() != after.annotations() || !summary(before, after).is_empty(),
    }
}

/// Returns false for a network that is being removed and for a superseded secret or config.
pub(super) fn is_current(object: &AnyObject) -> bool {
    match object {
        AnyObject::Network(network) => !network.pending_delete,
        AnyObject::Secret(_) | AnyObject::Config(_) => object
            .annotations()
            .is_none_or(|annotations| !annotations.labels.contains_key(VERSION_OF_LABEL)),
        _ => true,
    }
}

/// Returns the kind and name under which an object is recorded, if objects like it are.
fn subject(object: &AnyObject) -> Option<(&'static str, String)> {
    match object {
        AnyObject::Node(node) => Some(("node", node_display_name(node))),
        AnyObject::Resource(token) if token.kind == StoredJoinToken::KIND => {
            Some(("token", token.id.clone()))
        }
        AnyObject::Resource(_)
        | AnyObject::Extension(_)
        | AnyObject::Task(_)
        | AnyObject::Volume(_) => None,
        _ => Some((object.table().name(), object.name()?.into_owned())),
    }
}

/// Returns a record with an object's names and spec. `network` looks up a network by ID.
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
    let encoded = match object {
        AnyObject::Service(service) => {
            let mut spec = service.spec().clone();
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
            encode!(Service, spec)
        }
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
        _ => Vec::new(),
    };
    let (kind, name) = subject(object).unwrap_or_default();
    Ok(HistoryRecord {
        kind: kind.into(),
        name,
        object_id: object.id().into(),
        stack: format!("{:.200}", stack_of(object)),
        object: encoded,
        ..Default::default()
    })
}

/// Sets a record's index and time to those of the transaction, and names the actor's host.
fn stamped(tx: &Tx, mut record: HistoryRecord) -> Result<HistoryRecord, StoreError> {
    let (index, time) = tx.stamp().unzip();
    (record.index, record.time) = (index.unwrap_or_default(), time);
    if let Some(actor) = &record.actor {
        record.host = match tx.get::<Node>(&actor.node_id)? {
            Some(node) => node_display_name(&*host_of(tx, &node)?),
            None => actor.node_id.clone(),
        };
    }
    Ok(record)
}

/// Stores a record among those of `kind` and its name.
fn append(tx: &mut Tx, kind: &str, mut record: HistoryRecord) -> Result<(), StoreError> {
    if !fits(tx, &record) {
        record.object = Vec::new();
    }
    let prefix = id_prefix(&*extension(tx)?, CHANGES, kind, &record.name);
    let id = format!("{prefix}{:016x}", !record.index);
    tx.create(records::resource(&id, &record)).map(drop)
}

fn fits(tx: &Tx, record: &HistoryRecord) -> bool {
    tx.request_bytes() + record.object.len() + RESERVED_BYTES <= MAX_REQUEST_BYTES
}

fn has_history(tx: &Tx, kind: &str, name: &str) -> Result<bool, StoreError> {
    match tx.get::<Extension>(EXTENSION_ID)? {
        Some(extension) => tx.has_id_prefix::<Resource>(id_prefix(&extension, CHANGES, kind, name)),
        None => Ok(false),
    }
}

/// Returns the history's extension, which is created on first use.
fn extension(tx: &mut Tx) -> Result<Arc<Extension>, StoreError> {
    if let Some(extension) = tx.get(EXTENSION_ID)? {
        return Ok(extension);
    }
    tx.create(Extension {
        id: EXTENSION_ID.into(),
        annotations: Some(Annotations {
            name: HistoryRecord::KIND.into(),
            labels: [(SALT_LABEL.into(), ids::new_id())].into(),
            ..Default::default()
        }),
        description: HistoryRecord::DESCRIPTION.into(),
        ..Default::default()
    })
}
