//! Reading the history, on a running manager or from the files of a stopped one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use super::record::{describe, is_current, rescale};
use super::{CHANGES, DATA, EXTENSION_ID, HORIZON_ID, id_prefix, scan, stack_of, verb};
use crate::api::admin::*;
use crate::api::naming::HISTORY_ID_PREFIX;
use crate::api::time::timestamp_nanos;
use crate::api::types::{Config, Extension, Network, Resource, Secret, Service};
use crate::services::records;
use crate::storage::{AnyObject, By, ReadTx, StoreError, StoreObject, Table};

const KINDS: [&str; 7] = [
    "service", "secret", "config", "network", "node", "cluster", "token",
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

/// Decodes a record's `object`. Returns `None` if it has none.
pub fn object_of(record: &HistoryRecord) -> Option<AnyObject> {
    let table = Table::from_name(&record.kind).filter(|_| !record.object.is_empty())?;
    AnyObject::decode(table, &record.object).ok()
}

/// Returns the newest `limit` records of an object, newest first.
pub(crate) fn recent(
    view: &ReadTx,
    table: Table,
    name: &str,
    limit: usize,
) -> Result<Vec<HistoryRecord>, StoreError> {
    records_of(view, table.name(), name, limit)
}

fn records_of(
    view: &ReadTx,
    kind: &str,
    name: &str,
    limit: usize,
) -> Result<Vec<HistoryRecord>, StoreError> {
    let mut records = Vec::new();
    if let Some(extension) = view.get::<Extension>(EXTENSION_ID)? {
        let prefix = id_prefix(&extension, CHANGES, kind, name);
        scan(view, prefix, |_, record| {
            if records.len() == limit {
                return ControlFlow::Break(());
            }
            records.push(record);
            ControlFlow::Continue(())
        })?;
    }
    Ok(records)
}

/// Splits `NAME` or `KIND/NAME` into the possible kinds and the name.
fn parse(object: &str) -> (Vec<&str>, &str) {
    match object.split_once('/') {
        Some((kind, name)) if KINDS.contains(&kind) => (vec![kind], name),
        _ => (KINDS.to_vec(), object),
    }
}

/// Returns the records of one object, newest first. Fails if there are none, or if `object` could
/// be of several kinds.
pub(crate) fn resolve(view: &ReadTx, object: &str) -> Result<Vec<HistoryRecord>, QueryError> {
    let (kinds, name) = parse(object);
    let mut matches = BTreeMap::new();
    for kind in kinds {
        let records = records_of(view, kind, name, LIMIT_MAX as usize)?;
        if !records.is_empty() {
            matches.insert(format!("{kind}/{name}"), records);
        }
    }
    if matches.len() > 1 {
        let names = Vec::from_iter(matches.into_keys()).join(" or ");
        return Err(Unanswerable(format!("{name} is ambiguous; use {names}")));
    }
    let missing = || {
        Unanswerable(format!(
            "no object {object} has a history; see `swarmctl history`, or use --stack for a stack"
        ))
    };
    matches.into_values().next().ok_or_else(missing)
}

/// Returns whether a change was made at or before `point`.
fn is_by(record: &HistoryRecord, point: &HistoryPoint) -> bool {
    match &point.time {
        Some(time) => timestamp_nanos(&record.time.unwrap_or_default()) <= timestamp_nanos(time),
        None => record.index <= point.index,
    }
}

/// Returns those of an object's records that were made at or before `point`.
fn up_to<'a>(records: &'a [HistoryRecord], point: &HistoryPoint) -> &'a [HistoryRecord] {
    let later = records.iter().take_while(|record| !is_by(record, point));
    &records[later.count()..]
}

/// Returns the newest matching records, newest first and without their `object`.
pub fn list(view: &ReadTx, request: &ListHistoryRequest) -> Result<Vec<HistoryRecord>, QueryError> {
    if !(1..=LIMIT_MAX).contains(&request.limit) {
        return Err(Unanswerable(format!("limit must be from 1 to {LIMIT_MAX}")));
    }
    let (limit, mut newest) = (request.limit as usize, BTreeMap::new());
    let mut add = |record: HistoryRecord| {
        if (request.stack.is_empty() || record.stack == request.stack)
            && !request.since.is_some_and(|since| is_by(&record, &since))
        {
            let key = (record.index, record.kind.clone(), record.name.clone());
            let object = Vec::new();
            newest.insert(key, HistoryRecord { object, ..record });
        }
        if newest.len() > limit {
            newest.pop_first();
        }
    };
    if request.object.is_empty() {
        scan(view, [HISTORY_ID_PREFIX, CHANGES].concat(), |_, record| {
            add(record);
            ControlFlow::Continue(())
        })?;
    } else {
        let (kinds, name) = parse(&request.object);
        for kind in kinds.iter().chain([&verb::PURGE]) {
            let records = records_of(view, kind, name, limit)?.into_iter();
            let records = records.filter(|record| kinds.contains(&record.kind.as_str()));
            records.for_each(&mut add);
        }
    }
    Ok(newest.into_values().rev().collect())
}

/// Returns an object's state after `past`, which is the older part of its `records`: the last
/// change with a complete spec, or `None` if the object did not exist.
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
        None if oldest.verb == verb::CREATE => return Ok(None),
        None => return Err(unknown()),
        Some(last) if last.verb == verb::REMOVE => return Ok(None),
        Some(last) => last.clone(),
    };
    let is_derived = |record: &HistoryRecord| matches!(&*record.verb, verb::SCALE | verb::FORCE);
    let base = past.iter().find(|record| !is_derived(record));
    let mut object = base.and_then(object_of).ok_or_else(unknown)?;
    if let (AnyObject::Service(service), true) = (&mut object, is_derived(&last)) {
        let spec = Arc::make_mut(service).spec.get_or_insert_default();
        rescale(spec, last.replicas, last.force_update);
    }
    last.object = object.encode();
    Ok(Some(last))
}

/// Adds the data to a record of a secret or config, from the object itself if it still exists.
fn with_data(view: &ReadTx, mut record: HistoryRecord) -> Result<HistoryRecord, QueryError> {
    let HistoryRecord {
        kind,
        name,
        object_id,
        ..
    } = &record;
    let extension = view.get::<Extension>(EXTENSION_ID)?.unwrap_or_default();
    let row = view.get::<Resource>(&(id_prefix(&extension, DATA, kind, name) + object_id))?;
    let retained = row.and_then(|row| object_of(&records::read(&row)?));
    let gone = |what| Unanswerable(format!("{kind} {name}: its {what} is no longer kept"));
    let mut object = object_of(&record).ok_or_else(|| gone("spec"))?;
    match &mut object {
        AnyObject::Secret(secret) if secret.spec().driver.is_none() => {
            let retained = retained.as_ref().and_then(Secret::from_any).cloned();
            let source = view.get::<Secret>(object_id)?.or(retained);
            let data = source.ok_or_else(|| gone("value"))?.spec().data.clone();
            Arc::make_mut(secret).spec.get_or_insert_default().data = data;
        }
        AnyObject::Config(config) => {
            let retained = retained.as_ref().and_then(Config::from_any).cloned();
            let source = view.get::<Config>(object_id)?.or(retained);
            let data = source.ok_or_else(|| gone("data"))?.spec().data.clone();
            Arc::make_mut(config).spec.get_or_insert_default().data = data;
        }
        _ => {}
    }
    record.object = object.encode();
    Ok(record)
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
            let object = Vec::new();
            return Ok(removal.map(|removal| HistoryRecord { object, ..removal }));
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

/// Selects what restores `request.object` or `request.stack` to `request.at`, or else what undoes
/// the latest removal.
pub fn select(
    view: &ReadTx,
    request: &RestoreHistoryRequest,
) -> Result<HistorySelection, QueryError> {
    let RestoreHistoryRequest {
        object, stack, at, ..
    } = request;
    let histories = if stack.is_empty() {
        vec![resolve(view, object)?]
    } else {
        stack_histories(view, stack)?
    };
    let mut services = stack_objects::<Service>(view, stack)?;
    let mut states = Vec::new();
    if let Some(at) = at {
        let horizon = view.get::<Resource>(HORIZON_ID)?;
        if let Some(horizon) = horizon.and_then(|row| records::read::<HistoryRecord>(&row))
            && !stack.is_empty()
            && !is_by(&horizon, at)
        {
            return Err(Unanswerable(format!(
                "the history is complete only from index {}; restore single objects, or use \
                 --from with a backup",
                horizon.index
            )));
        }
        let is_in_stack = |record: &HistoryRecord| stack.is_empty() || record.stack == *stack;
        for records in &histories {
            // Only a service without records is known to have existed unchanged.
            let is_recorded = |id: &str| records.iter().any(|record| record.object_id == id);
            services.retain(|service| !is_recorded(service.id()));
            let state = state(records, up_to(records, at));
            states.extend(state.map(|state| state.filter(is_in_stack)).transpose());
        }
    } else {
        let removals = latest_removals(&histories, stack);
        let time = removals.last().and_then(|first| first.time);
        let time = timestamp_nanos(&time.unwrap_or_default());
        services.retain(|service| {
            let created_at = service.meta().and_then(|meta| meta.created_at);
            timestamp_nanos(&created_at.unwrap_or_default()) < time
        });
        states.extend(removals.into_iter().cloned().map(Ok));
    }
    if states.is_empty() && services.is_empty() {
        let problem = match at {
            Some(_) => "did not exist at that point",
            None => "has no recorded removal; to go back to an earlier spec, add --at",
        };
        return Err(Unanswerable(format!("{object}{stack} {problem}")));
    }
    let mut selection = collect(view, states)?;
    let names = services.iter().filter_map(|service| service.name());
    selection.services.extend(names.map(String::from));
    selection.may_update = at.is_some();
    Ok(selection)
}

/// Selects a stack's objects as they are, as when it is taken out of a backup.
pub fn select_current(view: &ReadTx, stack: &str) -> Result<HistorySelection, QueryError> {
    let objects = [
        stack_objects::<Network>(view, stack)?,
        stack_objects::<Config>(view, stack)?,
        stack_objects::<Secret>(view, stack)?,
        stack_objects::<Service>(view, stack)?,
    ];
    let describe = |object: &AnyObject| describe(object, |id| view.get(id)).map_err(Into::into);
    let states = Vec::from_iter(objects.iter().flatten().map(describe));
    if states.is_empty() {
        return Err(Unanswerable(format!("it has no stack {stack}")));
    }
    Ok(HistorySelection {
        may_update: true,
        ..collect(view, states)?
    })
}

/// Completes the states with their data, and turns those that are missing into obstacles.
fn collect(
    view: &ReadTx,
    mut states: Vec<Result<HistoryRecord, QueryError>>,
) -> Result<HistorySelection, QueryError> {
    choose_versions(&mut states);
    let mut selection = HistorySelection::default();
    for state in states {
        match state.and_then(|record| with_data(view, record)) {
            Ok(record) => {
                if record.kind == Table::Service.name() {
                    selection.services.push(record.name.clone());
                }
                selection.records.push(record);
            }
            Err(Unanswerable(obstacle)) => selection.obstacles.push(obstacle),
            Err(error) => return Err(error),
        }
    }
    Ok(selection)
}

/// Points each secret and config at the version that the selected services use, if they agree, and
/// replaces every summary with a note for the plan. After a rollback, the name holds the data that
/// failed, and restored services would find that.
fn choose_versions(states: &mut [Result<HistoryRecord, QueryError>]) {
    let mut used: BTreeMap<(String, String), BTreeSet<String>> = BTreeMap::new();
    let mut add = |table: Table, name: &str, id: &str| {
        let key = (table.name().to_owned(), name.to_owned());
        used.entry(key).or_default().insert(id.to_owned());
    };
    for object in states.iter().flatten().filter_map(object_of) {
        if let AnyObject::Service(service) = object {
            let container = service.spec().task().container();
            for secret in &container.secrets {
                add(Table::Secret, &secret.secret_name, &secret.secret_id);
            }
            for config in &container.configs {
                add(Table::Config, &config.config_name, &config.config_id);
            }
        }
    }
    for record in states.iter_mut().flatten() {
        let ids = used.remove(&(record.kind.clone(), record.name.clone()));
        let note = match Vec::from_iter(ids.unwrap_or_default()).as_slice() {
            [id] if *id != record.object_id => {
                record.object_id.clone_from(id);
                "the earlier version that its services used"
            }
            [] | [_] => "",
            _ => "the newest version; some services used an earlier one",
        };
        record.summary = note.into();
    }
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

/// Returns the records of each object that has ever belonged to a stack. Reads the whole history.
fn stack_histories(view: &ReadTx, stack: &str) -> Result<Vec<Vec<HistoryRecord>>, StoreError> {
    let mut objects = Vec::new();
    scan(view, [HISTORY_ID_PREFIX, CHANGES].concat(), |_, record| {
        if record.stack == stack && record.verb != verb::PURGE {
            let object = (record.kind, record.name.to_lowercase());
            if objects.last() != Some(&object) {
                objects.push(object);
            }
        }
        ControlFlow::Continue(())
    })?;
    let histories = objects.iter();
    histories
        .map(|(kind, name)| records_of(view, kind, name, LIMIT_MAX as usize))
        .collect()
}

/// Returns the latest uninterrupted series of removals, newest first. What a restore has pruned
/// does not count, so that the restore can be repeated.
fn latest_removals<'a>(histories: &'a [Vec<HistoryRecord>], stack: &str) -> Vec<&'a HistoryRecord> {
    let mut records = Vec::from_iter(histories.iter().flatten());
    records.retain(|record| {
        record.verb != verb::EXISTING && (stack.is_empty() || record.stack == stack)
    });
    records.sort_by_key(|record| std::cmp::Reverse(record.index));
    let seconds = |record: &HistoryRecord| record.time.unwrap_or_default().seconds;
    let mut removals: Vec<&HistoryRecord> = Vec::new();
    for record in records {
        let is_removal = record.verb == verb::REMOVE && !record.by_restore;
        if let Some(later) = removals.last()
            && (!is_removal || seconds(later).saturating_sub(seconds(record)) > REMOVAL_GAP_SECONDS)
        {
            break;
        }
        removals.extend(is_removal.then_some(record));
    }
    removals
}
