//! Diagnoses and remedies for tasks that are separated from the data of their local volumes.

use super::class::{Affinity, DataUse, Writers};
use super::decision::{Decision, Home};
use super::homes::{Homes, LeftData, MissedData};
use super::pin::admits;
use super::spec::{Replica, names_node};
use super::stored;
use crate::api::constraint::Constraint;
use crate::api::naming::{is_directory, short_task_name};
use crate::api::task;
use crate::api::types::{Node, Service, ServiceSpec, Task};
use crate::services::model::remedy::{NodeRef, Remedy};
use crate::storage::{By, ReadTx, StoreError};

/// Maximum number of nodes that are each offered as the place of a copy.
const COPY_NODES_MAX: usize = 3;

/// A description of how a task is separated from its volume's data, with the remedies.
#[derive(Debug, Clone)]
pub(crate) struct Diagnosis {
    /// The text that follows the task's name, such as "waits for volume a on node b".
    pub text: String,
    pub remedies: Vec<Remedy>,
}

impl Diagnosis {
    /// Diagnoses a scheduled job that is constrained to a node without the data that it mounts, as
    /// after the move of a database. Its runs succeed on an empty or outdated volume.
    pub(crate) fn of_missed_data(homes: &Homes, job: &Service) -> Option<Diagnosis> {
        task::schedule(job)?;
        let home = homes.missed_by_job(&Replica::of_service(job, 0)?)?;
        let remove = remove_constraints(homes, job, &home);
        Some(Diagnosis::of_miss(&home, remove))
    }

    /// Diagnoses a service that reads a volume on another node than the one on which it is written.
    pub(crate) fn of_reader(homes: &Homes, service: &Service, missed: &MissedData) -> Diagnosis {
        let home = &missed.data;
        let remedy = if missed.is_followed && unmet_constraints(homes, service, home).is_empty() {
            Remedy::Restart {
                service: service.spec().annotations().name.clone(),
            }
        } else {
            pin(homes, service, home)
        };
        Diagnosis::of_miss(home, remedy)
    }

    fn of_miss(home: &Home, remedy: Remedy) -> Diagnosis {
        Diagnosis {
            text: format!("runs without the data of service {}: {home}", home.service),
            remedies: vec![remedy],
        }
    }

    /// Diagnoses a running task that has left its data behind on another node.
    pub(crate) fn of_left_data(homes: &Homes, service: &Service, left: &LeftData) -> Diagnosis {
        let home = &left.data;
        let mut text = format!("left the data of {home}");
        let mut remedies = match Outage::of(homes, home) {
            Some(outage) => {
                text += &format!(", and cannot return while that node is {}", outage.state);
                outage.remedies
            }
            // A constraint would apply to all replicas and separate the others from their data, so
            // suggest copying the volume instead.
            None if task::replicas(service) > 1 => {
                let current = homes.nodes().get(&left.node_id);
                current
                    .map(|node| copy(home, NodeRef::from(&**node)))
                    .into_iter()
                    .collect()
            }
            None => vec![pin(homes, service, home)],
        };

        if !is_under_maintenance(homes, home) {
            remedies.push(release(home));
        }
        Diagnosis { text, remedies }
    }
}

/// The reason why the node with a task's data accepts no tasks at all.
#[derive(Debug)]
pub(crate) struct Outage {
    pub state: &'static str,
    pub remedies: Vec<Remedy>,
    /// Whether the outage is likely to be transient, and to end within seconds.
    pub may_pass: bool,
}

impl Outage {
    pub(crate) fn of(homes: &Homes, home: &Home) -> Option<Outage> {
        let node = node_of(home);
        let stored = homes.nodes().get(&home.node_id);
        let (state, bring_back) = match stored {
            None => ("removed", Remedy::RestoreNode { node }),
            Some(it) if task::is_down(it) => ("down", Remedy::StartNode { node }),
            Some(it) if task::is_drained(it) => ("drained", Remedy::ActivateNode { node }),
            Some(it) if task::is_paused(it) => ("paused", Remedy::ActivateNode { node }),
            Some(it) if !task::is_ready(it) => ("unreachable", Remedy::StartNode { node }),
            Some(_) => return None,
        };

        // A node that is down or removed can also be replaced. If its host seems to have joined again,
        // the old node cannot come back, so the replacement is listed first.
        let mut remedies = vec![bring_back];
        if stored.is_none_or(|it| task::is_down(it)) {
            let successor = homes.successor_of(home);
            let replace = Remedy::ReplaceNode {
                old: node_of(home),
                new: successor.map(|node| NodeRef::from(&**node)),
            };
            remedies.insert(if successor.is_some() { 0 } else { 1 }, replace);
        }
        Some(Outage {
            state,
            remedies,
            may_pass: stored.is_some_and(|it| !task::is_down(it) && !task::is_ready(it)),
        })
    }
}

/// Returns true if the node with a task's data is drained but not down. Activating the node brings
/// the data back, so no remedy may suggest giving that data up.
fn is_under_maintenance(homes: &Homes, home: &Home) -> bool {
    let node = homes.nodes().get(&home.node_id);
    node.is_some_and(|node| task::is_drained(node) && !task::is_down(node))
}

/// Returns the move of a replica that cannot run on its `home`, if the data there can be read.
pub(crate) fn move_away(
    homes: &Homes,
    service: &Service,
    task: &Task,
    home: &Home,
) -> Option<Remedy> {
    let node = homes.nodes().get(&home.node_id)?;
    let is_own = home.service == service.spec().annotations().name;
    (task::is_ready(node) && is_own && task::is_replicated(service)).then(|| Remedy::Move {
        replica: short_task_name(task),
    })
}

/// Returns true if the operator has already said where a service runs, with a label or a pin.
fn has_chosen(spec: &ServiceSpec) -> bool {
    Affinity::labelled(spec).is_some() || names_node(spec.task())
}

/// Returns the remedies for an operator who has copied a service's data from its `home` to another
/// node, and has moved the node label that its constraints ask for.
///
/// A label does not move a home, since that node might have no data. A pin does. It would apply to all
/// replicas, so it is offered only for a single one.
pub(crate) fn use_copy(
    view: &ReadTx,
    service: &Service,
    home: &Home,
) -> Result<Vec<Remedy>, StoreError> {
    let name = &service.spec().annotations().name;
    let constraints = &service.spec().task().placement().constraints;
    let is_single = task::replicas(service) == 1;
    let is_excluded = view
        .get::<Node>(&home.node_id)?
        .is_some_and(|node| !admits(constraints, &node));
    if !is_single || !is_excluded || home.service != *name {
        return Ok(Vec::new());
    }

    // No pin leads back to a copy that a move has left.
    let copies = stored::of_service(view, name)?
        .into_iter()
        .flat_map(|it| it.copies);
    let outdated = copies.filter(|it| it.left_by_move && it.service == *name);
    let outdated_ids = Vec::from_iter(outdated.map(|it| it.node_id));

    // Adding a constraint that the service already has would change nothing.
    let mut nodes = view.find::<Node>(By::All)?;
    nodes.retain(|node| {
        let is_active = task::is_ready(node) && !task::is_drained(node) && !task::is_paused(node);
        let is_pinned = constraints.contains(&format!("node.id=={}", node.id));
        is_active && !is_pinned && !outdated_ids.contains(&node.id) && admits(constraints, node)
    });

    let mut targets = Vec::from_iter(nodes.iter().map(|node| Some(NodeRef::from(&**node))));
    if targets.len() > COPY_NODES_MAX {
        targets = vec![None];
    }
    let use_copy = |node| Remedy::UseCopy {
        service: name.clone(),
        node,
    };
    Ok(targets.into_iter().map(use_copy).collect())
}

/// Returns the remedies that start a `task` away from its `home`. Those that give up the data are left
/// out unless `is_lost` is set.
///
/// The affinity `prefer` suits a directory on a share that the managers cannot see, and a proxy or a
/// cache with one replica. With several, it would let each of them start on an empty volume in turn.
/// It never suits a database server with a named volume, even if we cannot find its data directory.
pub(crate) fn leave(
    homes: &Homes,
    service: &Service,
    task: &Task,
    home: &Home,
    is_lost: bool,
) -> Vec<Remedy> {
    let spec = service.spec();
    let name = spec.annotations().name.clone();
    let is_single = task::replicas(service) == 1;
    let is_server = matches!(DataUse::of(spec).writers(), Writers::OneServer);
    let may_prefer = is_lost && is_single && !is_server;
    let has_named_volume = Replica::of_task(task)
        .is_some_and(|replica| replica.writable.iter().any(|name| !is_directory(name)));
    let may_be_shared = home.is_of_directories() && !(is_server && has_named_volume);

    let mut remedies = Vec::new();
    match (has_chosen(spec), may_prefer) {
        (false, true) => remedies.push(Remedy::Prefer { service: name }),
        (false, false) if may_be_shared => remedies.push(Remedy::DeclareShared { service: name }),
        _ => {}
    }

    // A home in a volume that the replica no longer mounts would hold it next.
    if is_lost {
        let mut all = home.clone();
        let mut others =
            homes.volumes_on(&task.service_annotations().name, task.slot, &home.node_id);
        others.retain(|volume| !home.volumes.contains(volume));
        all.volumes.append(&mut others);
        remedies.push(release(&all));
    }
    remedies
}

/// Returns the ways out for a replica that would read an outdated copy on its `home`: to take its own data
/// to its `input`, to stay with that copy, or to follow its writer and leave its own data.
pub(crate) fn resolve_outdated(
    homes: &Homes,
    service: &Service,
    task: &Task,
    home: &Home,
    input: &Home,
) -> Vec<Remedy> {
    let bring = move_away(homes, service, task, home).map(|_| Remedy::MoveToInput {
        replica: short_task_name(task),
        node: node_of(input),
    });
    let follow = Remedy::FollowInput {
        service: service.spec().annotations().name.clone(),
        replicas: task::replicas(service),
        volumes: home.volumes.clone(),
        node: node_of(home),
    };
    bring
        .into_iter()
        .chain([pin(homes, service, home), follow])
        .collect()
}

/// Returns the remedies for a task whose data is on several nodes. A job owns none of that data, so
/// the remedy is only to pin the job to one of the nodes.
pub(crate) fn resolve_conflict(homes: &Homes, service: &Service, several: &[Home]) -> Vec<Remedy> {
    let [first, second, ..] = several else {
        return Vec::new();
    };
    if task::is_job(service) {
        return vec![pin(homes, service, first), pin(homes, service, second)];
    }
    vec![copy(second, node_of(first)), release(second)]
}

/// Returns the remedy that lets a service return to its `home`, which its constraints exclude.
pub(crate) fn remove_constraints(homes: &Homes, service: &Service, home: &Home) -> Remedy {
    Remedy::RemoveConstraints {
        service: service.spec().annotations().name.clone(),
        constraints: unmet_constraints(homes, service, home),
    }
}

pub(crate) fn unmet_constraints(homes: &Homes, service: &Service, home: &Home) -> Vec<String> {
    let Some(node) = homes.nodes().get(&home.node_id) else {
        return Vec::new();
    };
    let mut constraints = service.spec().task().placement().constraints.clone();
    constraints.retain(|text| Constraint::parse(text).is_ok_and(|parsed| !parsed.matches(node)));
    constraints
}

/// Returns a warning that a service stays on the node to which it was pinned, although its
/// constraints allow its earlier node again. The text follows the service's name, and includes the
/// command that moves it back.
pub(crate) fn describe_lasting_move(
    homes: &Homes,
    service: &Service,
    replica: &Replica,
) -> Option<String> {
    let earlier = homes.home_before_pin(replica)?;
    let Decision::Require(home) = homes.decide_for(replica) else {
        return None;
    };
    let is_in_doubt = task::replicas(service) == 1
        && !homes.excludes(replica, &home.node_id)
        && !homes.excludes(replica, &earlier.node_id);
    is_in_doubt.then(|| format!("will use {home}; {}", pin(homes, service, &earlier)))
}

fn pin(homes: &Homes, service: &Service, home: &Home) -> Remedy {
    Remedy::Pin {
        service: service.spec().annotations().name.clone(),
        node: node_of(home),
        unmet: unmet_constraints(homes, service, home),
    }
}

fn copy(home: &Home, to: NodeRef) -> Remedy {
    Remedy::CopyVolumes {
        volumes: home.volumes.clone(),
        from: node_of(home),
        to,
    }
}

fn release(home: &Home) -> Remedy {
    Remedy::ReleaseVolumes {
        volumes: home.volumes.clone(),
        node: node_of(home),
    }
}

fn node_of(home: &Home) -> NodeRef {
    NodeRef {
        id: home.node_id.clone(),
        name: home.hostname.clone(),
    }
}
