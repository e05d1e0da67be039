//! Reading the history, on a running manager or from the files of a stopped one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use prost::Message as _;
use prost_types::Timestamp;

use super::record::{describe, is_current};
use super::row::{HORIZON_ID, Part, Verb};
use super::timeline::Timeline;
use super::{PURGES, id_prefix, references, stack_horizon_id, stack_of};
use crate::api::admin::*;
use crate::api::change::rescale;
use crate::api::naming::lower;
use crate::api::time::{self, elapsed_secs, timestamp_nanos};
use crate::api::types::{Config, Network, Secret, Service};
use crate::services::model::registries::adopt_credential;
use crate::storage::{
    AnyObject, By, Derived as _, Query, ReadTx, Source as _, StoreError, StoreObject, Table,
};

const KINDS: [&str; 9] = [
    "service", "secret", "config", "network", "node", "cluster", "token", "registry", "volume",
];
const LIMIT_MAX: u32 = 100_000;
/// Maximum time between two removals that are undone together. `docker stack rm` sends one request
/// per object, and may have to be repeated after a failover.
const REMOVAL_GAP_SECONDS: i64 = 300;

/// A failed query.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    /// The history cannot answer the request.
    #[error("{0}")]
    Unanswerable(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

use QueryError::Unanswerable;

/// Returns a record's actor as `USER@HOST`, as `HOST` for a node, or as `-` if there is none.
pub fn actor_text(record: &HistoryRecord) -> String {
    match &record.actor {
        None => "-".to_owned(),
        Some(actor) if actor.user.is_empty() => record.host.clone(),
        Some(actor) => format!("{}@{}", actor.user, record.host),
    }
}

/// Decodes the copy of the changed object that a history record contains, if it has one.
pub fn object_of(record: &HistoryRecord) -> Option<AnyObject> {
    if record.object.is_empty() {
        return None;
    }
    let table = Table::from_name(&record.kind)?;
    AnyObject::decode(table, &record.object).ok()
}

/// Returns the newest `limit` records of an object, newest first.
pub(crate) fn records_of(
    view: &ReadTx,
    kind: &str,
    name: &str,
    limit: usize,
) -> Result<Vec<HistoryRecord>, StoreError> {
    let prefix = id_prefix(view, Part::Changes, kind, name)?;
    let mut records = Vec::new();
    view.try_each_record(Query::history(prefix), |row| {
        if records.len() == limit {
            return Ok(ControlFlow::Break(()));
        }
        records.push(row.record);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(records)
}

fn without_object(record: HistoryRecord) -> HistoryRecord {
    HistoryRecord {
        object: Vec::new(),
        spec_digest: Vec::new(),
        ..record
    }
}

/// Splits `NAME` or `KIND/NAME` into the possible kinds and the name.
pub(crate) fn parse(object: &str) -> (Vec<&str>, &str) {
    match object.split_once('/') {
        Some((kind, name)) if KINDS.contains(&kind) => (vec![kind], name),
        _ => (KINDS.to_vec(), object),
    }
}

/// Like [`find`], but fails if the object has no records.
pub(crate) fn resolve(view: &ReadTx, object: &str) -> Result<Vec<HistoryRecord>, QueryError> {
    let records = find(view, object)?;
    if records.is_empty() {
        return Err(Unanswerable(format!(
            "no object {object} has a history; see `swarmctl history`, or use --stack for a stack"
        )));
    }
    Ok(records)
}

/// Returns the records of one object, newest first. Fails if `object` could be of several kinds.
pub(crate) fn find(view: &ReadTx, object: &str) -> Result<Vec<HistoryRecord>, QueryError> {
    let (kinds, name) = parse(object);
    let mut matches = BTreeMap::new();
    for kind in kinds {
        let records = records_of(view, kind, name, LIMIT_MAX as usize)?;
        if !records.is_empty() {
            matches.insert(format!("{kind}/{name}"), records);
        }
    }

    if matches.len() > 1 {
        let names = matches.into_keys().collect::<Vec<_>>().join(" or ");
        return Err(Unanswerable(format!("{name} is ambiguous; use {names}")));
    }
    Ok(matches.into_values().next().unwrap_or_default())
}

/// Returns whether a change was made at or before `point`.
fn is_at_or_before(record: &HistoryRecord, point: &HistoryPoint) -> bool {
    !is_after(record.index, record.time.unwrap_or_default(), point)
}

/// Returns whether a change with this raft index and time was made after `point`.
fn is_after(index: u64, time: Timestamp, point: &HistoryPoint) -> bool {
    match &point.time {
        Some(at) => timestamp_nanos(&time) > timestamp_nanos(at),
        None => index > point.index,
    }
}

/// Returns those of an object's records that were made at or before `point`.
fn up_to<'a>(records: &'a [HistoryRecord], point: &HistoryPoint) -> &'a [HistoryRecord] {
    let later = records
        .iter()
        .take_while(|record| !is_at_or_before(record, point));
    &records[later.count()..]
}

/// Returns the newest matching records, newest first and without their `object`.
pub fn list(view: &ReadTx, request: &ListHistoryRequest) -> Result<Vec<HistoryRecord>, QueryError> {
    if !(1..=LIMIT_MAX).contains(&request.limit) {
        return Err(Unanswerable(format!("limit must be from 1 to {LIMIT_MAX}")));
    }

    // Keep the newest `limit` matches. The changes of one transaction sort by kind and name.
    let limit = request.limit as usize;
    let mut newest = BTreeMap::new();
    let mut add = |record: HistoryRecord| {
        if (request.stack.is_empty() || record.stack == request.stack)
            && !request
                .since
                .is_some_and(|since| is_at_or_before(&record, &since))
        {
            let key = (record.index, record.kind.clone(), record.name.clone());
            newest.insert(key, without_object(record));
        }
        if newest.len() > limit {
            newest.pop_first();
        }
    };

    if request.object.is_empty() {
        let is_wanted = |index, time| request.since.is_none_or(|at| is_after(index, time, &at));
        let find = |timeline: &mut Timeline| timeline.newest(&request.stack, limit, is_wanted);
        for id in Timeline::read(view, find)? {
            if let Some(record) = view.get_record::<HistoryRecord>(&id)? {
                add(record);
            }
        }
    } else {
        let (kinds, name) = parse(&request.object);
        for kind in kinds.iter().chain([&PURGES]) {
            for record in records_of(view, kind, name, limit)? {
                if kinds.contains(&record.kind.as_str()) {
                    add(record);
                }
            }
        }
    }
    Ok(newest.into_values().rev().collect())
}

/// Reconstructs an object's state at a point in its history. `past` is the part of its `records` up
/// to that point. Returns the last change with its spec filled in, or `None` if the object did not
/// exist.
fn state(
    records: &[HistoryRecord],
    past: &[HistoryRecord],
) -> Result<Option<HistoryRecord>, QueryError> {
    let Some(oldest) = records.last() else {
        return Ok(None);
    };
    let unknown = || {
        let HistoryRecord { kind, name, .. } = oldest;
        Unanswerable(format!(
            "{kind} {name}: the history has no spec for that point; see `swarmctl history \
             {kind}/{name}`"
        ))
    };

    let mut last = match past.first() {
        None if Verb::of(oldest) == Verb::Create => return Ok(None),
        None => return Err(unknown()),
        Some(last) if Verb::of(last) == Verb::Remove => return Ok(None),
        Some(last) => last.clone(),
    };

    // Changes such as scaling store no spec. Derive it from the last change that has one.
    let is_derived = |record: &HistoryRecord| Verb::of(record).has_derived_spec();
    let base = past.iter().find(|record| !is_derived(record));
    let mut object = base
        .and_then(|base| spec_of(records, base))
        .ok_or_else(unknown)?;
    if let AnyObject::Service(service) = &mut object
        && last.object.is_empty()
    {
        let spec = Arc::make_mut(service).spec.get_or_insert_default();
        rescale(spec, last.replicas, last.force_update);
    }
    last.object = object.encode();
    Ok(Some(last))
}

/// Returns the spec of a record, from the record itself or from another with the same spec digest.
fn spec_of(records: &[HistoryRecord], record: &HistoryRecord) -> Option<AnyObject> {
    let digest = &record.spec_digest;
    let same = records
        .iter()
        .filter(|other| !digest.is_empty() && other.spec_digest == *digest);
    [record].into_iter().chain(same).find_map(object_of)
}

/// Returns a secret or config with its data, if it exists or is retained.
fn find_data(
    view: &ReadTx,
    kind: &str,
    name: &str,
    id: &str,
) -> Result<Option<AnyObject>, StoreError> {
    let live = if kind == Table::Secret.name() {
        view.get(id)?.map(AnyObject::Secret)
    } else {
        view.get(id)?.map(AnyObject::Config)
    };
    let id = id_prefix(view, Part::Data, kind, name)? + id;
    Ok(live.or(object_of(&view.record_or_default(id.as_str())?)))
}

/// Adds the data to a record of a secret or config, from the object itself if it still exists.
fn with_data(view: &ReadTx, mut record: HistoryRecord) -> Result<HistoryRecord, QueryError> {
    let kind = &record.kind;
    let name = &record.name;
    let id = &record.object_id;
    let gone = |what| Unanswerable(format!("{kind} {name}: its {what} is not kept"));
    let mut object = object_of(&record).ok_or_else(|| gone("spec"))?;

    let mut source = match &object {
        AnyObject::Secret(secret) if secret.spec().driver.is_none() => {
            find_data(view, kind, name, id)?
        }
        AnyObject::Config(_) => find_data(view, kind, name, id)?,
        _ => return Ok(record),
    };

    let kept = source.as_mut().and_then(AnyObject::data_mut);
    let (data, kept) = object.data_mut().zip(kept).ok_or_else(|| gone("value"))?;
    std::mem::swap(data, kept);
    record.object = object.encode();
    Ok(record)
}

/// Fills in a service record's registry credential, which records omit. It gets the newest one that
/// any service of the same name has had for that registry.
fn add_credential(view: &ReadTx, record: &mut HistoryRecord) -> Result<(), StoreError> {
    let Some(AnyObject::Service(service)) = object_of(record) else {
        return Ok(());
    };

    let prefix = id_prefix(view, Part::Data, &record.kind, &record.name)?;
    let mut rows = Vec::new();
    view.each_record(Query::history(prefix), |row| rows.push(row.record))?;
    rows.sort_by_key(|row| row.index);
    let removed: Vec<AnyObject> = rows.iter().filter_map(object_of).collect();
    let live = view.find::<Service>(By::Name(record.name.clone()))?;

    // Apply the credentials from oldest to newest, so that the newest wins.
    let mut service = Arc::unwrap_or_clone(service);
    let spec = service.spec.get_or_insert_default();
    for source in removed.iter().filter_map(Service::from_any).chain(&live) {
        adopt_credential(spec, source.previous_spec());
        adopt_credential(spec, source.spec());
    }
    record.object = service.encode_to_vec();
    Ok(())
}

/// Adds the superseded versions of secrets and configs that the selected services used, and notes
/// them in each service's summary. A restored service finds all other secrets and configs by name.
fn add_versions(view: &ReadTx, selection: &mut HistorySelection) -> Result<(), StoreError> {
    let selected: BTreeSet<String> = selection
        .records
        .iter()
        .map(|record| record.object_id.clone())
        .collect();

    let mut versions = BTreeMap::new();
    for record in &mut selection.records {
        let Some(AnyObject::Service(service)) = object_of(record) else {
            continue;
        };
        let mut notes = Vec::new();
        for (kind, name, id) in references(&service).filter(|(.., id)| !selected.contains(*id)) {
            match find_data(view, kind, name, id)? {
                Some(version) if !is_current(&version) => {
                    notes.push(format!("with the earlier version of {kind} {name}"));
                    versions.insert(id.clone(), (kind, version));
                }
                Some(_) => {}
                None => notes.push(format!(
                    "with the current {kind} {name}; its own is not kept"
                )),
            }
        }
        record.summary = notes.join(", ");
    }

    for (object_id, (kind, version)) in versions {
        selection.versions.push(HistoryRecord {
            kind: kind.into(),
            object_id,
            object: version.encode(),
            ..Default::default()
        });
    }
    Ok(())
}

/// Returns two states of an object. Configs have their data if it is still kept, and so do secrets
/// if `show_secrets` is set.
pub fn diff(
    view: &ReadTx,
    request: &GetHistoryDiffRequest,
    show_secrets: bool,
) -> Result<GetHistoryDiffResponse, QueryError> {
    let records = resolve(view, &request.object)?;
    let to = request.to.map_or(&records[..], |to| up_to(&records, &to));
    let previous = to.get(1..).unwrap_or_default();
    let from = request.from.map_or(previous, |from| up_to(&records, &from));

    let side = |past: &[HistoryRecord]| -> Result<Option<HistoryRecord>, QueryError> {
        let Some(record) = state(&records, past)? else {
            let removal = past.first().cloned();
            return Ok(removal.map(without_object));
        };
        if record.kind == Table::Secret.name() && !show_secrets {
            return Ok(Some(record));
        }
        match with_data(view, record.clone()) {
            Err(Unanswerable(_)) => Ok(Some(record)),
            result => result.map(Some),
        }
    };

    Ok(GetHistoryDiffResponse {
        from: side(from)?,
        to: side(to)?,
    })
}

/// Selects the records that restore `request.object` or `request.stack` to the point `request.at`.
/// Without such a point, selects the records that undo the latest removal.
pub fn select(
    view: &ReadTx,
    request: &RestoreHistoryRequest,
) -> Result<HistorySelection, QueryError> {
    let object = &request.object;
    let stack = &request.stack;
    let histories = if stack.is_empty() {
        vec![resolve(view, object)?]
    } else {
        stack_histories(view, stack)?
    };
    let is_selected = |record: &HistoryRecord| stack.is_empty() || record.stack == *stack;
    let mut services = stack_objects::<Service>(view, stack)?;

    // Find the object states to restore: those at the requested point, or else those before the
    // latest removal. Of the stack's current services, keep those that already existed then.
    let mut states = Vec::new();
    let problem = if let Some(at) = &request.at {
        if !stack.is_empty() {
            check_horizon(view, stack, at)?;
        }
        for records in &histories {
            // A current service is known to have existed unchanged at that point only if it has no
            // history records.
            services.retain(|service| records.iter().all(|each| each.object_id != service.id()));
            match state(records, up_to(records, at)) {
                Ok(Some(record)) if is_selected(&record) => states.push(Ok(record)),
                Ok(_) => {}
                Err(obstacle) => states.push(Err(obstacle)),
            }
        }
        "did not exist at that point"
    } else {
        let records = histories.into_iter().flatten().filter(is_selected);
        let removals = latest_removals(records.collect());
        let removed_at = removals.last().and_then(|first| first.time);
        let now = time::now();
        services.retain(|service| {
            let created_at = service.meta().and_then(|meta| meta.created_at);
            removed_at.is_some_and(|at| time::precedes(created_at.unwrap_or_default(), at, now))
        });
        states.extend(removals.into_iter().map(Ok));
        "has no recorded removal; to go back to an earlier spec, add --at"
    };

    if states.is_empty() && services.is_empty() {
        return Err(Unanswerable(format!("{object}{stack} {problem}")));
    }

    let mut selection = collect(view, states, request.at.is_some())?;
    add_versions(view, &mut selection)?;
    let names = services.iter().filter_map(|service| service.name());
    selection.services.extend(names.map(String::from));
    Ok(selection)
}

/// Fails if records have been deleted on which the state of a stack at `point` may depend.
fn check_horizon(view: &ReadTx, stack: &str, point: &HistoryPoint) -> Result<(), QueryError> {
    let common = view.record_or_default::<HistoryRecord>(HORIZON_ID)?;
    let own = view.record_or_default::<HistoryRecord>(&stack_horizon_id(view, stack)?)?;
    if is_at_or_before(&common, point) && is_at_or_before(&own, point) {
        return Ok(());
    }
    Err(Unanswerable(format!(
        "the history is complete only from index {}; restore single objects, or use --from with a \
         backup",
        common.index.max(own.index)
    )))
}

/// Selects the current state of a stack's objects for a restore, as when `view` is a backup.
pub fn select_current(view: &ReadTx, stack: &str) -> Result<HistorySelection, QueryError> {
    let objects = [
        stack_objects::<Network>(view, stack)?,
        stack_objects::<Config>(view, stack)?,
        stack_objects::<Secret>(view, stack)?,
        stack_objects::<Service>(view, stack)?,
    ];
    let states: Vec<_> = objects
        .iter()
        .flatten()
        .map(|object| describe(object, |id| view.get(id)).map_err(QueryError::from))
        .collect();
    if states.is_empty() {
        return Err(Unanswerable(format!("it has no stack {stack}")));
    }

    let may_update = true;
    let mut selection = collect(view, states, may_update)?;
    add_versions(view, &mut selection)?;
    Ok(selection)
}

/// Builds the list of objects to restore from the history, adding secret and config data and
/// registry credentials. An object whose spec or data is no longer kept is reported as an obstacle.
fn collect(
    view: &ReadTx,
    states: Vec<Result<HistoryRecord, QueryError>>,
    may_update: bool,
) -> Result<HistorySelection, QueryError> {
    let objects: Vec<AnyObject> = states.iter().flatten().filter_map(object_of).collect();
    let services = objects.iter().filter_map(Service::from_any);
    let mut used: BTreeMap<String, BTreeSet<&String>> = BTreeMap::new();
    for (kind, name, id) in services.clone().flat_map(|service| references(service)) {
        used.entry(format!("{kind}/{name}")).or_default().insert(id);
    }

    let names = services.map(|service| service.spec().annotations().name.clone());
    let mut selection = HistorySelection {
        services: names.collect(),
        may_update,
        ..Default::default()
    };

    for state in states {
        match state.and_then(|record| with_data(view, choose_version(record, &mut used))) {
            Ok(mut record) => {
                add_credential(view, &mut record)?;
                selection.records.push(record);
            }
            Err(Unanswerable(obstacle)) => selection.obstacles.push(obstacle),
            Err(error) => return Err(error),
        }
    }
    Ok(selection)
}

/// Points the record of a secret or config at the version that the selected services use, if they
/// all use the same one. `used` has the IDs of those versions by `KIND/NAME`. The record's summary
/// is replaced with a note for the operator.
///
/// After a rollback, the name still refers to the data of the failed deploy, and restored services
/// would otherwise get that data.
fn choose_version(
    mut record: HistoryRecord,
    used: &mut BTreeMap<String, BTreeSet<&String>>,
) -> HistoryRecord {
    let key = format!("{}/{}", record.kind, record.name);
    let ids = used.remove(&key).unwrap_or_default();

    record.summary.clear();
    if ids.len() == 1
        && let Some(&id) = ids.first()
        && *id != record.object_id
    {
        record.object_id.clone_from(id);
        record.summary = "the earlier version that its services used".into();
    }
    record
}

/// Returns the existing objects of a stack; none if `stack` is empty.
pub(crate) fn stack_objects<T: StoreObject>(
    view: &ReadTx,
    stack: &str,
) -> Result<Vec<AnyObject>, StoreError> {
    let mut objects = Vec::new();
    if !stack.is_empty() {
        view.each(By::All, |object: &Arc<T>| {
            let object = T::into_any(object.clone());
            if stack_of(&object) == stack && is_current(&object) {
                objects.push(object);
            }
        })?;
    }
    Ok(objects)
}

/// Returns the records of each object that has ever belonged to a stack. Cluster volumes are left
/// out.
fn stack_histories(view: &ReadTx, stack: &str) -> Result<Vec<Vec<HistoryRecord>>, StoreError> {
    let mut objects = BTreeSet::new();
    let find = |timeline: &mut Timeline| timeline.newest(stack, usize::MAX, |_, _| true);
    for id in Timeline::read(view, find)? {
        let record = view.record_or_default::<HistoryRecord>(&id)?;
        // A cluster volume outlives its stack, and its data cannot be restored.
        let is_volume = record.kind == Table::Volume.name();
        if record.stack == stack && !is_volume && Verb::of(&record) != Verb::Purge {
            objects.insert((record.kind, lower(&record.name)));
        }
    }

    objects
        .into_iter()
        .map(|(kind, name)| records_of(view, &kind, &name, LIMIT_MAX as usize))
        .collect()
}

/// Returns the latest uninterrupted series of removals, newest first. Removals that a restore has
/// made do not count, so that the restore can be repeated.
fn latest_removals(mut records: Vec<HistoryRecord>) -> Vec<HistoryRecord> {
    records.retain(|record| Verb::of(record) != Verb::Existing);
    records.sort_by_key(|record| std::cmp::Reverse(record.index));

    let seconds = |record: &HistoryRecord| record.time.unwrap_or_default().seconds;
    let mut removals: Vec<HistoryRecord> = Vec::new();
    for record in records {
        let is_removal = Verb::of(&record) == Verb::Remove && !record.by_restore;
        let gap = removals
            .last()
            .map(|later| elapsed_secs(seconds(&record), seconds(later)));
        if gap.is_some_and(|gap| !is_removal || gap > REMOVAL_GAP_SECONDS) {
            break;
        }
        if is_removal {
            removals.push(record);
        }
    }
    removals
}
