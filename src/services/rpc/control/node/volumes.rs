//! The requests that list and move the homes of stateful tasks: releasing a volume and replacing a node.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::cluster_volumes;
use crate::api::admin::awaited_volume::State;
use crate::api::admin::{
    AwaitedVolume, ForgetVolumeRequest, ListLocalVolumesResponse, LocalVolume,
    ReleaseVolumeRequest, ReleaseVolumeResponse, TransferVolumesRequest, TransferVolumesResponse,
    VolumeDevice,
};
use crate::api::naming::{describe_volumes, node_display_name};
use crate::api::pair;
use crate::api::task::{self, ASSIGNED, COMPLETE, RUNNING};
use crate::api::types::{Node, Service, Task, Volume};
use crate::services::model::facts::TaskFacts;
use crate::services::model::moves;
use crate::services::model::remedy::Remedy;
use crate::services::model::volumes::copy::{DataCopy, Role, Since, home_of};
use crate::services::model::volumes::loader::ByVolume;
use crate::services::model::volumes::spec::Replica;
use crate::services::model::volumes::{awaited, pin, stored, tasks};
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::services::rpc::control::{ControlService, fetch, required};
use crate::storage::dir::remedy::shell_word;
use crate::storage::{By, Derived as _, Lookup, Query, ReadTx, Source as _, StoreError, Tx};

/// Number of records per transaction. Each may bring the rewrite of a task.
const RECORDS_PER_TRANSACTION: usize = 32;

/// The change of one copy.
enum Edit {
    Keep,
    Drop,
    /// An operator gives up the data, so no task waits for its copy after a restore either.
    Release,
    /// An operator says that this node has the data.
    MoveTo(Box<Node>),
    /// The data stays on its host, which has joined again as this node.
    Rejoin(Box<Node>),
}

/// Lists the cluster volumes, and the records of the local volumes with these `names`, or else of all.
pub(super) fn list(view: &ReadTx, names: Vec<String>) -> ControlResult<ListLocalVolumesResponse> {
    let (mut volumes, mut devices) = (Vec::new(), Vec::new());
    if names.is_empty() {
        volumes = stored::list(view, Query::all(), |_| true)?;
        let stored = view.find_records(Query::<VolumeDevice>::all())?;
        devices.extend(stored.into_iter().map(|it| it.record));
    }
    for name in BTreeSet::from_iter(names) {
        volumes.extend(stored::list(view, Query::volumes_named(&name), |_| true)?);
        devices.extend(view.get_record::<VolumeDevice>(&name)?);
    }

    Ok(ListLocalVolumesResponse {
        volumes,
        cluster_volumes: cluster_volumes::list(view)?,
        volumes_with_device: devices.into_iter().map(|it| it.name).collect(),
    })
}

/// Releases the local and the cluster volume of a name. Fails if it can release neither.
pub(super) async fn release(
    control: &ControlService,
    request: ReleaseVolumeRequest,
) -> ControlResult<ReleaseVolumeResponse> {
    use ControlError::{FailedPrecondition, NotFound};

    let released = match release_local(control, request.clone()).await {
        local @ (Ok(_) | Err(NotFound { .. } | FailedPrecondition(_))) => local,
        Err(error) => return Err(error),
    };
    // A change of leader could otherwise fail a request that is complete.
    let by_name = By::Name(request.name.clone());
    if control.store.view(|view| view.count::<Volume>(by_name))? == 0 {
        return Ok(ReleaseVolumeResponse {
            released: released?,
            ..Default::default()
        });
    }

    let detached = control.update(move |tx| cluster_volumes::release(tx, &request));
    match (released, detached.await) {
        (Err(error), Err(NotFound { .. })) => Err(error),
        (Ok(released), Err(NotFound { .. } | FailedPrecondition(_))) => Ok(ReleaseVolumeResponse {
            released,
            ..Default::default()
        }),
        (released, detached) => Ok(ReleaseVolumeResponse {
            released: released.unwrap_or_default(),
            ..detached?
        }),
    }
}

/// Releases the requested copies of a local volume, except those in use. Fails if that leaves
/// nothing to release.
async fn release_local(
    control: &ControlService,
    request: ReleaseVolumeRequest,
) -> ControlResult<Vec<LocalVolume>> {
    let name = required(&request.name)?.to_owned();
    let query = Query::volumes_named(&name);
    let is_everywhere = request.node_id.is_empty();
    let matches = move |volume: &LocalVolume, copy: &DataCopy| {
        volume.name == request.name
            && (request.node_id.is_empty() || copy.node_id == request.node_id)
    };
    let keys = find(control, query, matches.clone()).await?;
    if keys.is_empty() {
        // Of a volume on a share, only the device is recorded.
        let forget = move |tx: &mut Tx| match tx.get_record::<VolumeDevice>(&name)? {
            Some(_) if is_everywhere => Ok(tx.delete_record::<VolumeDevice>(&name)?),
            _ => Err(ControlError::not_found("record of volume", &name)),
        };
        return control.update(forget).await.map(|()| Vec::new());
    }

    // Check for users within the write transaction, since a task may have started after the search.
    let released = edit_all(control, keys, move |tx, volume, copy| {
        let is_released = matches(volume, copy) && !is_in_use(tx, volume, copy)?;
        if is_released && let Some(stored) = moves::copying(tx, &volume.name, &copy.node_id)? {
            return Err(ControlError::precondition(format!(
                "cannot release {}: it is being moved to node {}; {}",
                describe_volumes(&[&volume.name]),
                stored.target_name,
                Remedy::cancel_move(&stored)
            )));
        }
        Ok(if is_released {
            Edit::Release
        } else {
            Edit::Keep
        })
    });
    let released = released.await?;
    if released.is_empty() {
        return Err(ControlError::FailedPrecondition(format!(
            "cannot release {}: running tasks use it; drain their nodes or scale their services to \
             0 first",
            describe_volumes(&[name])
        )));
    }
    Ok(released)
}

pub(super) async fn transfer(
    control: &ControlService,
    request: TransferVolumesRequest,
) -> ControlResult<TransferVolumesResponse> {
    let from = required(&request.from_node_id)?.to_owned();
    if from == request.to_node_id {
        return Err(ControlError::invalid(format!(
            "cannot replace node {from} with itself"
        )));
    }
    control
        .read_object(&request.to_node_id, |_: Option<Node>| ())
        .await?;
    refuse_outdated_copies(control, request.clone()).await?;

    let keys = find(control, Query::all(), move |_, copy| copy.node_id == from).await?;
    let transferred = edit_all(control, keys, move |tx, _, copy| {
        if copy.node_id != request.from_node_id {
            return Ok(Edit::Keep);
        }
        Ok(Edit::MoveTo(Box::new(fetch(tx, &request.to_node_id)?)))
    });
    Ok(TransferVolumesResponse {
        transferred: transferred.await?,
    })
}

/// Fails if a home would pass to a node that has an older copy, whatever has left it there. That copy is not
/// empty, so neither a look at the host nor its operator would see that it is outdated.
async fn refuse_outdated_copies(
    control: &ControlService,
    request: TransferVolumesRequest,
) -> ControlResult<()> {
    let (from, to) = (request.from_node_id.clone(), request.to_node_id.clone());
    let is_outdated = move |volume: &LocalVolume, copy: &DataCopy| {
        copy.node_id == to
            && home_of(&stored::copies_of(volume, &copy.service))
                .is_some_and(|home| home.node_id == from)
    };
    let outdated = find(control, Query::all(), is_outdated).await?;
    if outdated.is_empty() {
        return Ok(());
    }

    let names = Vec::from_iter(BTreeSet::from_iter(outdated.into_iter().map(|it| it.0)));
    let words = Vec::from_iter(names.iter().map(|name| shell_word(name))).join(" ");
    Err(ControlError::precondition(format!(
        "cannot replace the node: the new one has an outdated copy of {}; if you have \
         since copied the current data there, run `swarmctl volume release --node {} {words}` and \
         try again; to go on with the newest copy that is left, on whichever node has it, run \
         `swarmctl volume release --node {} {words}`",
        describe_volumes(&names),
        request.to_node_id,
        request.from_node_id
    )))
}

/// Gives an Engine that has joined again the copies of its former node.
pub(super) async fn inherit(
    control: &ControlService,
    former_id: String,
    engine_id: String,
) -> ControlResult<()> {
    let matches = move |_: &LocalVolume, copy: &DataCopy| copy.node_id == former_id;
    let keys = find(control, Query::all(), matches.clone()).await?;
    let edited = edit_all(control, keys, move |tx, volume, copy| {
        if !matches(volume, copy) {
            return Ok(Edit::Keep);
        }
        Ok(Edit::Rejoin(Box::new(fetch(tx, &engine_id)?)))
    });
    edited.await.map(drop)
}

/// Drops the copies in a volume that was removed from its node.
///
/// An existing service keeps its home. To restore a database, an operator stops it, removes the
/// volume and fills a new one on the same host, and the database must then return there. A home
/// also stays while an older copy exists, which would otherwise become the home with its stale data.
pub(super) async fn forget(
    control: &ControlService,
    request: ForgetVolumeRequest,
) -> ControlResult<()> {
    let query = Query::volumes_named(&request.name);
    let matches = move |volume: &LocalVolume, copy: &DataCopy| {
        volume.name == request.name && copy.node_id == request.node_id
    };
    let keys = find(control, query, matches.clone()).await?;
    let edited = edit_all(control, keys, move |tx, volume, copy| {
        let is_needed = matches!(copy.role, Role::Home | Role::TentativeHome)
            && (stored::copies_of(volume, &copy.service).len() > 1
                || tx.count::<Service>(By::Name(copy.service.clone()))? > 0);
        let is_forgotten = matches(volume, copy) && !is_needed;
        Ok(if is_forgotten { Edit::Drop } else { Edit::Keep })
    });
    edited.await.map(drop)
}

/// Returns the names and slots of the selected records that have a matching copy. They are sorted by
/// slot, so that the volumes of a replica tend to change together.
async fn find(
    control: &ControlService,
    query: Query<LocalVolume>,
    matches: impl Fn(&LocalVolume, &DataCopy) -> bool + Send + 'static,
) -> ControlResult<Vec<(String, u64)>> {
    let has_match = move |volume: &LocalVolume| {
        volume
            .copies
            .iter()
            .any(|copy| matches(volume, &copy.clone().into()))
    };
    let found = control.list_for_write(move |view| Ok(stored::list(view, query, has_match)?));
    let mut found = found.await?;
    found.sort_by_key(|volume| volume.slot);
    Ok(found
        .into_iter()
        .map(|volume| (volume.name, volume.slot))
        .collect())
}

/// Edits the records in batches. Returns the copies that changed, as they were before.
async fn edit_all(
    control: &ControlService,
    keys: Vec<(String, u64)>,
    choose: impl Fn(&Tx, &LocalVolume, &DataCopy) -> ControlResult<Edit> + Send + Sync + 'static,
) -> ControlResult<Vec<LocalVolume>> {
    let writer = control.clone();
    let write = async move {
        let mut changed: Vec<LocalVolume> = Vec::new();
        for chunk in keys.chunks(RECORDS_PER_TRANSACTION) {
            let edit_chunk = |tx: &mut Tx| -> ControlResult<Vec<LocalVolume>> {
                chunk
                    .iter()
                    .map(|(name, slot)| edit(tx, name, *slot, &choose))
                    .collect()
            };
            changed.extend(writer.transact(edit_chunk).await?);
        }

        changed.retain(|volume| !volume.copies.is_empty());
        Ok(changed)
    };
    control.write(write).await
}

/// Edits one record, and has the tasks replaced that lose their home. Returns the changed copies.
fn edit(
    tx: &mut Tx,
    name: &str,
    slot: u64,
    choose: &impl Fn(&Tx, &LocalVolume, &DataCopy) -> ControlResult<Edit>,
) -> ControlResult<LocalVolume> {
    let old = stored::get(&*tx, name, slot)?;
    let mut new = old.clone();
    let mut changed = Vec::new();
    let mut released = Vec::new();

    // Rebuild each service's list of copies, applying the caller's choice to every copy.
    for service in stored::services(&old) {
        let mut copies = Vec::new();
        for copy in stored::copies_of(&old, service) {
            match choose(tx, &old, &copy)? {
                Edit::Keep => copies.push(copy),
                Edit::Drop => changed.push(copy),
                Edit::Release => {
                    awaited::end(tx, &copy.node_id, name)?;
                    released.push((service, copy.node_id.clone()));
                    changed.push(copy);
                }
                Edit::Rejoin(node) => {
                    copies.push(pass_on(tx, name, &copy, &node, State::Unchecked)?);
                    changed.push(copy);
                }
                Edit::MoveTo(node) => {
                    copies.push(pass_on(tx, name, &copy, &node, State::Copied)?);
                    // The new node may turn out not to have the data.
                    if !copy.is_hint() {
                        copies.push(DataCopy {
                            role: Role::LeftByPin,
                            ..copy.clone()
                        });
                    }
                    changed.push(copy);
                }
            }
        }
        stored::set_copies(&mut new, service, copies);
    }

    if new != old {
        stored::put(tx, &new)?;
    }

    // With the record stored, update the pins and tasks that relied on the changed copies.
    for (service, node_id) in released {
        pin::void_if_lost(tx, service, &node_id)?;
    }
    for copy in &changed {
        for task in users(tx, &old, copy)? {
            tasks::release_if_homeless(tx, &task)?;
        }
    }
    defer_pending_tasks(tx, name)?;

    Ok(LocalVolume {
        copies: changed.into_iter().map(Into::into).collect(),
        ..old
    })
}

/// Returns a copy as it is on the `node` that stands in for its own. If it is a home and that node is a
/// manager's host, the volume is awaited in `state`, so that no task starts before the host has looked.
fn pass_on(
    tx: &mut Tx,
    name: &str,
    copy: &DataCopy,
    node: &Node,
    mut state: State,
) -> Result<DataCopy, StoreError> {
    // A volume that the former node was known to lack has not appeared by itself.
    let earlier = tx.get_record::<AwaitedVolume>((&copy.node_id, name))?;
    if earlier.is_some_and(|it| it.state() != State::Unchecked) && state == State::Unchecked {
        state = State::Missing;
    }
    awaited::end(tx, &copy.node_id, name)?;

    let is_home = matches!(copy.role, Role::Home | Role::TentativeHome);
    if is_home
        && pair::is_host_of_manager(node)
        && awaited::can_be_checked(&*tx, name)?
        && tx.get_record::<AwaitedVolume>((&node.id, name))?.is_none()
    {
        let volume = AwaitedVolume {
            node_id: node.id.clone(),
            name: name.to_owned(),
            service: copy.service.clone(),
            state: state as i32,
            ..AwaitedVolume::default()
        };
        tx.put_record(&volume, volume.key())?;
    }

    Ok(DataCopy {
        node_id: node.id.clone(),
        hostname: node_display_name(node),
        // The home is newer than any pin, so none leads away from it. A retired slot stays retired.
        since: match copy.since {
            Since::Retired => Since::Retired,
            _ => Since::Version(tx.stamp().version),
        },
        first_task: None,
        ..copy.clone()
    })
}

/// Replaces the tasks that wait for a node and would mount an awaited volume. The scheduler would place
/// them, whereas a new task is deferred.
fn defer_pending_tasks(tx: &mut Tx, name: &str) -> Result<(), StoreError> {
    if tx.find_records(Query::awaited_named(name))?.is_empty() {
        return Ok(());
    }
    for service_id in Lookup::<ByVolume>::read_in(tx, |index| index.ids(name))? {
        let counts = tx.task_counts(&service_id);
        if counts.sum(|desired, observed| desired <= COMPLETE && observed < ASSIGNED) == 0 {
            continue;
        }
        for task in tx.find::<Task>(By::ServiceId(service_id))? {
            if !task::is_placed(&task)
                && task::is_runnable(&task)
                && !TaskFacts::is_deferred(&task)
                && awaited::of_task(&*tx, &task)?.is_some()
            {
                tasks::mark_released(tx, &task)?;
            }
        }
    }
    Ok(())
}

/// Returns true if a task may be writing to the copy, on a node that is not known to be lost.
fn is_in_use(tx: &Tx, volume: &LocalVolume, copy: &DataCopy) -> Result<bool, StoreError> {
    let is_up = tx
        .get::<Node>(&copy.node_id)?
        .is_some_and(|node| !task::is_down(&node));
    Ok(is_up
        && users(tx, volume, copy)?
            .iter()
            .any(|task| task.desired_state == RUNNING))
}

/// Returns the runnable tasks that write to a copy, or are prepared to.
fn users(tx: &Tx, volume: &LocalVolume, copy: &DataCopy) -> Result<Vec<Arc<Task>>, StoreError> {
    let Some(service) = tx.find::<Service>(By::Name(copy.service.clone()))?.pop() else {
        return Ok(Vec::new());
    };
    let mut users = tx.find::<Task>(By::Slot {
        service_id: service.id.clone(),
        slot: volume.slot,
    })?;
    users.retain(|task| {
        task.node_id == copy.node_id
            && task::is_runnable(task)
            && !task::is_terminal(task)
            && Replica::of_task(task).is_some_and(|it| {
                task.job_iteration.is_none() && it.written().any(|name| *name == volume.name)
            })
    });
    Ok(users)
}
