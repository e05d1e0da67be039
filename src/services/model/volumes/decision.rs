//! The decision where a task may run, as a pure function of what is known about its volumes.
//!
//! A task's own data comes first: a database returns to its home. A task without a home *follows* a
//! *neighbor*, which is another service that has written to one of its volumes. That is how a
//! backup container or a dump job lands on the database's node.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::class::Affinity;
use super::copy::{DataCopy, Role, Since};
use super::spec::{Policy, Replica, Scale};
use crate::api::admin::VolumePin;
use crate::api::naming::{describe_volumes, is_directory};

/// Maximum number of nodes with volume data that one message lists.
const LISTED_HOMES_MAX: usize = 4;

/// A node that holds the data of volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Home {
    pub node_id: String,
    /// The node's name for messages, which outlives the node.
    pub hostname: String,
    /// The name of the service that wrote the data.
    pub service: String,
    pub volumes: Vec<String>,
}

impl Home {
    pub(crate) fn new(volume: &str, copy: &DataCopy) -> Home {
        let hostname = if copy.hostname.is_empty() {
            &copy.node_id
        } else {
            &copy.hostname
        };
        Home {
            node_id: copy.node_id.clone(),
            hostname: hostname.clone(),
            service: copy.service.clone(),
            volumes: vec![volume.to_owned()],
        }
    }

    pub(crate) fn is_of_directories(&self) -> bool {
        self.volumes.iter().all(|name| is_directory(name))
    }
}

/// The nodes on which a task may run because of its volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The task may run on any node. The nodes in `ties` already have one of its volumes, and are
    /// preferred among equally good nodes.
    Anywhere { ties: Vec<String> },
    /// The task may run only on this node, which has its data.
    Require(Home),
    /// The task should run on the first of these nodes that is available, or else on any node.
    Prefer(Vec<Home>),
    /// The node to which an operator has pinned the service. The data in `leaves` stays behind.
    Pinned { node_id: String, leaves: Vec<Home> },
    /// The task cannot run anywhere, because its volumes are on these different nodes.
    Conflict(Vec<Home>),
    /// The task cannot run on its `home`, because it would read an outdated or empty volume there. That
    /// volume is written on `input`.
    Outdated { home: Home, input: Home },
    /// The job's task must wait until `service`, which writes to the job's `volume`, has a node.
    AwaitHome { service: String, volume: String },
}

impl Decision {
    pub(crate) const ANYWHERE: Decision = Decision::Anywhere { ties: Vec::new() };

    /// Returns the IDs of the nodes that have one of the task's volumes, if it may run anywhere.
    pub(crate) fn ties(&self) -> &[String] {
        match self {
            Decision::Anywhere { ties } => ties,
            _ => &[],
        }
    }

    /// Returns true if the task may start on the node.
    pub(crate) fn allows(&self, node: &str) -> bool {
        match self {
            Decision::Anywhere { .. } | Decision::Prefer(_) => true,
            Decision::Require(Home { node_id, .. }) | Decision::Pinned { node_id, .. } => {
                node_id == node
            }
            Decision::Conflict(_) | Decision::Outdated { .. } | Decision::AwaitHome { .. } => false,
        }
    }
}

/// The inputs of a placement decision that concern the task's own service and slot.
pub(super) struct Facts<'a> {
    pub replica: &'a Replica,
    pub policy: &'a Policy,
    /// The name of each writable volume and the nodes that have a copy of it, the current one
    /// first.
    pub copies: Vec<(&'a str, Cow<'a, [DataCopy]>)>,
    /// The replica's homes in the volumes that it no longer mounts. They count only if it is stateful
    /// and has no [other home](Facts::homes), so they may be left out otherwise.
    pub former: Vec<(&'a str, DataCopy)>,
    /// The operator's constraint of the service to a single node, if it applies to the task.
    pub pin: Option<&'a VolumePin>,
}

/// Another service's use of one of a task's volumes.
pub(super) struct Neighbor {
    /// The task's own name for the volume. The other service may mount a path above or below it.
    pub volume: String,
    pub service: String,
    pub stack: Option<String>,
    pub data: NeighborData,
}

pub(super) enum NeighborData {
    Home(NeighborHome),
    /// The node on which a job or a one-off command has written to the volume, as when loading a
    /// dump. A node where a service keeps that volume's data takes precedence.
    Filled(Home),
    /// The ID of a node on which a job, or a task that is not stateful, has mounted the volume.
    Hint(String),
    /// The service is stateful and has replicas, but has no data on any node yet.
    Pending,
}

/// The node on which another service keeps the data of a volume.
pub(super) struct NeighborHome {
    pub home: Home,
    pub since: Since,
    /// Whether the service exists and still mounts the volume.
    pub is_current: bool,
    /// Whether the data awaits a successor even in another stack: the node exists, and its service has
    /// given the data up, or the task is that service's canary.
    pub is_offered: bool,
    /// Whether the node exists and fails the constraints of the task that is to be placed.
    pub is_excluded: bool,
    /// Whether the node exists and accepts tasks.
    pub is_available: bool,
    /// Whether the service requires its data. A service that only prefers it accepts copies that differ.
    pub is_strict: bool,
    /// Whether the service reads the same volumes as the replica, which may thus be its successor.
    pub is_alike: bool,
    /// The nodes on which the service has left copies behind.
    pub left_node_ids: Vec<String>,
}

impl Neighbor {
    pub(super) fn home(&self) -> Option<&NeighborHome> {
        match &self.data {
            NeighborData::Home(home) => Some(home),
            NeighborData::Filled(_) | NeighborData::Hint(_) | NeighborData::Pending => None,
        }
    }
}

/// Decides which nodes a task's local volumes allow. `neighbors` finds the other services that use
/// those volumes. It is called lazily, since a database that must run with its own data ignores
/// them.
pub(super) fn decide(facts: &Facts<'_>, neighbors: impl Fn() -> Vec<Neighbor>) -> Decision {
    if !facts.policy.is_recorded() {
        return Decision::ANYWHERE;
    }
    if facts.policy.scale == Scale::Job {
        return decide_for_job(facts, &without_output(facts, neighbors()));
    }

    let decision = decide_for_replica(facts, &neighbors);
    if let Decision::Require(home) = &decision
        && let Some(input) = outdated_input(facts, home, &neighbors)
    {
        // The output of a one-off dump is no state, so that goes to its input.
        if facts.policy.is_one_off && facts.replica.is_reader() {
            return Decision::Require(input);
        }
        let home = home.clone();
        return Decision::Outdated { home, input };
    }
    decision
}

/// Decides by a replica's own data, unless it has none or an operator has moved it elsewhere.
///
/// If its current mounts have no home, its newest former one counts. The operator may have copied the
/// volume to a new name on that node, or bound the directory's parent instead.
fn decide_for_replica(facts: &Facts<'_>, neighbors: impl Fn() -> Vec<Neighbor>) -> Decision {
    let mut own = facts.homes();
    let has_current_home = !own.is_empty();
    if !has_current_home && facts.replica.is_stateful(facts.policy) && !facts.policy.is_one_off {
        let newest = facts.former.iter().max_by_key(|(_, copy)| copy.since);
        let is_there = |copy: &DataCopy| newest.is_some_and(|it| it.1.node_id == copy.node_id);
        let former = facts.former.iter().filter(|(_, copy)| is_there(copy));
        own.extend(former.map(|(volume, copy)| (*volume, copy)));
    }
    if own.is_empty() {
        return decide_without_home(facts, &neighbors());
    }
    if let Some(pinned) = follow_pin(facts.pin_to_follow(), &own) {
        return pinned;
    }

    let homes = own.iter().map(|(volume, copy)| Home::new(volume, copy));
    if facts.policy.affinity() == Affinity::Require {
        // Another service may have filled the newly mounted volume on another node. Only the operator
        // knows which of the two has the data.
        let mut filled = Vec::new();
        if !has_current_home {
            filled = follow(facts, &neighbors()).0;
            let is_state = |name: &String| !is_directory(name) && facts.replica.writes(name);
            filled.retain(|home| home.volumes.iter().any(is_state));
        }
        if filled.iter().any(|it| it.node_id == own[0].1.node_id) {
            filled.clear();
        }
        return require_all(by_node(filled.into_iter().take(1).chain(homes)));
    }

    // With `prefer`, fall back to the task's older copies, and then to other services' data.
    let older = facts.copies.iter().flat_map(|(volume, copies)| {
        copies
            .iter()
            .skip(1)
            .map(move |copy| Home::new(volume, copy))
    });
    let (followed, _) = follow(facts, &neighbors());
    Decision::Prefer(by_node(homes.chain(older).chain(followed)))
}

/// Returns the home of a named volume that the replica reads, if its writer requires that data and the
/// replica's `home` lacks it. A backup container would archive an outdated or empty volume for ever.
///
/// The operator can accept that by naming the node in a constraint. A database does not wait either: it
/// reads certificates, and an outage would cost more than an old copy of those.
fn outdated_input(
    facts: &Facts<'_>,
    home: &Home,
    neighbors: impl Fn() -> Vec<Neighbor>,
) -> Option<Home> {
    let replica = facts.replica;
    let mut inputs = replica.read_only.iter().filter(|it| !is_directory(it));
    if inputs.clone().next().is_none()
        || replica.names_node()
        || replica.database(facts.policy).is_some()
    {
        return None;
    }

    let neighbors = neighbors();
    let (followed, _) = follow(facts, &neighbors);
    let is_missed = |writer: &&NeighborHome| {
        let is_followed = followed.iter().any(|it| it.node_id == writer.home.node_id);
        writer.is_strict
            && (writer.left_node_ids.contains(&home.node_id)
                || (is_followed && replica.is_reader()))
    };
    inputs.find_map(|volume| {
        let of_volume = neighbors.iter().filter(|it| it.volume == *volume);
        let mut writers = of_volume
            .filter_map(Neighbor::home)
            .filter(|it| it.is_current);
        if writers.clone().any(|it| it.home.node_id == home.node_id) {
            return None;
        }
        Some(writers.find(is_missed)?.home.clone())
    })
}

impl Facts<'_> {
    /// Returns the pin, unless it leads back to data that a move has made outdated. A rollback, or a
    /// stack file that still names the old host, must not undo all writes since that move.
    pub(super) fn pin_to_follow(&self) -> Option<&VolumePin> {
        let mut copies = self.copies.iter().flat_map(|(_, copies)| copies.iter());
        self.pin.filter(|pin| {
            !copies.any(|copy| copy.role == Role::LeftByMove && copy.node_id == pin.node_id)
        })
    }

    fn current_copies(&self) -> impl Iterator<Item = (&str, &DataCopy)> {
        self.copies
            .iter()
            .filter_map(|(volume, copies)| Some((*volume, copies.first()?)))
    }

    /// Returns the current location of each volume whose data ties the task to a node.
    ///
    /// A location that was recorded only as a scheduling hint counts if the replica has just become
    /// stateful. When three replicas are scaled down to one, the survivor thus stays on the node
    /// where it last ran.
    pub(super) fn homes(&self) -> Vec<(&str, &DataCopy)> {
        let homes: Vec<_> = self
            .current_copies()
            .filter(|(_, copy)| !copy.is_hint())
            .collect();
        if homes.is_empty() && self.replica.is_stateful(self.policy) {
            return self.current_copies().collect();
        }
        homes
    }
}

/// Returns the decision to move a task away from its data, if an operator has asked for that by
/// constraining (pinning) the service to another node.
///
/// That covers only the data that existed at the time. If a database was pinned to b and has since
/// moved to c, the old pin must not take it back to the stale data on b.
fn follow_pin(pin: Option<&VolumePin>, own: &[(&str, &DataCopy)]) -> Option<Decision> {
    let pin = pin?;
    let left: Vec<_> = own
        .iter()
        .filter(|(_, copy)| copy.node_id != pin.node_id)
        .collect();
    if left.is_empty()
        || left
            .iter()
            .any(|(_, copy)| copy.since > Since::Version(pin.since))
    {
        return None;
    }

    Some(Decision::Pinned {
        node_id: pin.node_id.clone(),
        leaves: by_node(left.iter().map(|(volume, copy)| Home::new(volume, copy))),
    })
}

/// Chooses nodes for a replica that has no data of its own yet. A stateful or read-only replica
/// goes where other services have written to its volumes. Other writers, such as three web servers
/// with a cache volume each, spread as usual.
fn decide_without_home(facts: &Facts<'_>, neighbors: &[Neighbor]) -> Decision {
    let (mut homes, hints) = follow(facts, neighbors);
    let is_stateful = facts.replica.is_stateful(facts.policy);

    // Several read-only replicas may not fit on the node with the data, so they are restricted to
    // it only if their affinity label asks for that. If they only read a directory, such as one with
    // certificates, every node probably has it, and they spread.
    let may_wait = is_stateful || facts.policy.is_single() || facts.policy.label.is_some();
    let has_reason = |home: &Home| may_wait || !home.is_of_directories();
    if !homes.iter().any(has_reason) || !(is_stateful || facts.replica.is_reader()) {
        let own = facts.current_copies().map(|(_, copy)| copy.node_id.clone());
        let homes = homes.into_iter().map(|home| home.node_id);
        let ties = own.chain(homes).chain(hints).collect();
        return Decision::Anywhere { ties };
    }

    if may_wait && facts.policy.affinity() == Affinity::Require {
        Decision::Require(homes.swap_remove(0))
    } else {
        Decision::Prefer(homes)
    }
}

/// Returns the nodes where a replica should run to share other services' data, best first, and the
/// nodes that merely have a volume of the same name.
///
/// A common volume name does not always mean common data, so three kinds of service are ignored:
///
/// - A service outside the replica's stack that lacks some of the replica's named volumes. If ten
///   applications each mount `media` beside a volume of their own, `media` is probably shared
///   storage, and following it would put all ten on one node.
/// - A service outside the replica's stack that only has a directory in common with it. Unlike the
///   name of a volume, a path such as `/data` does not begin with the name of a stack.
/// - A service whose home the replica's constraints exclude. Two databases that are constrained to
///   different zones may both call their volume `data`. But a service of the same stack that no
///   longer has the volume was probably renamed, so only a pin lets the replica leave its data.
///
/// The first two do not hold for data that a service has given up, and no other has taken over. Its
/// stack may have been deployed again under another name.
fn follow(facts: &Facts<'_>, neighbors: &[Neighbor]) -> (Vec<Home>, Vec<String>) {
    let mut shared: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for neighbor in neighbors.iter().filter(|it| !is_directory(&it.volume)) {
        let volumes = shared.entry(&neighbor.service).or_default();
        volumes.insert(&neighbor.volume);
    }
    let volumes = facts.replica.volumes();
    let named_count = volumes.filter(|name| !is_directory(name)).count();

    // Rank the nodes by the kind of the data. A renamed database goes to what it writes to, although a
    // service on another node writes the certificates that it reads. But a backup container goes to
    // the volume that it reads, although a service on another node also has `/backups`.
    //
    // Then rank them by who wrote there: services that still mount the volume, then services that once
    // did, the newest first, then jobs, and last the services whose node is excluded.
    let mut ranked = Vec::new();
    let mut hints = Vec::new();
    for neighbor in neighbors {
        let is_named = !is_directory(&neighbor.volume);
        let mounts_no_other = is_named && shared[neighbor.service.as_str()].len() == named_count;
        let is_same_stack = neighbor.stack.is_some() && neighbor.stack == facts.policy.stack;
        let is_related =
            mounts_no_other || is_same_stack || neighbor.service == facts.replica.service;
        if !is_related && !is_up_for_adoption(neighbor, neighbors) {
            continue;
        }

        let (home, writer, since) = match &neighbor.data {
            NeighborData::Home(it) if !it.is_excluded && it.is_current => (&it.home, 0, None),
            NeighborData::Home(it) if !it.is_excluded => (&it.home, 1, Some(it.since)),
            NeighborData::Filled(home) => (home, 2, None),
            NeighborData::Home(it)
                if !it.is_current && is_same_stack && !facts.replica.names_node() =>
            {
                (&it.home, 3, None)
            }
            NeighborData::Home(_) | NeighborData::Pending => continue,
            NeighborData::Hint(node_id) => {
                hints.push(node_id.clone());
                continue;
            }
        };
        let is_predecessor = writer > 0 || neighbor.home().is_some_and(|it| it.is_alike);
        let kind = match (facts.replica.writes(&neighbor.volume), is_named) {
            (true, true) => 0,
            (true, false) if is_predecessor || !facts.replica.is_reader() => 1,
            (false, true) => 2,
            (true, false) => 3,
            (false, false) => 4,
        };
        if facts.pin.is_none_or(|pin| pin.node_id == home.node_id) {
            ranked.push(((kind, writer, Reverse(since)), home.clone()));
        }
    }

    ranked.sort_by_key(|(rank, _)| *rank);
    (by_node(ranked.into_iter().map(|(_, home)| home)), hints)
}

/// Returns true if a neighbor's data [is offered](NeighborHome::is_offered), and no other service uses
/// it by now.
fn is_up_for_adoption(neighbor: &Neighbor, all: &[Neighbor]) -> bool {
    let Some(offer) = neighbor.home().filter(|it| it.is_offered) else {
        return false;
    };
    let mut users = all.iter().filter_map(Neighbor::home);
    !users.any(|it| {
        it.is_current
            && !it.is_offered
            && (&it.home.node_id, &it.home.volumes) == (&offer.home.node_id, &offer.home.volumes)
    })
}

/// Drops the other users of the directories that a job writes to, if the job has other data to
/// follow. A dump runs with its database, even if a service on another node also has `/backups`.
fn without_output(facts: &Facts<'_>, mut neighbors: Vec<Neighbor>) -> Vec<Neighbor> {
    let is_output = |it: &Neighbor| is_directory(&it.volume) && facts.replica.writes(&it.volume);
    let is_followed =
        |it: &Neighbor| matches!(it.data, NeighborData::Home(_) | NeighborData::Pending);
    if neighbors.iter().any(|it| is_followed(it) && !is_output(it)) {
        neighbors.retain(|it| !is_output(it));
    }
    neighbors
}

/// Chooses nodes for a replicated job's task, which runs where services keep the volumes it mounts.
///
/// A dump of an empty volume would report success, so the job waits for the data unless its own
/// spec says otherwise, as with `node.hostname==b`. Any other constraint, such as
/// `node.role==manager`, only chooses among the nodes that have data in the same volume.
///
/// The node of the job's last run counts only for volumes that no such service has. So when the
/// database moves, the dump moves too.
fn decide_for_job(facts: &Facts<'_>, neighbors: &[Neighbor]) -> Decision {
    if facts.replica.names_node() {
        return Decision::ANYWHERE;
    }

    // Collect the nodes where services keep the job's volumes. Wait for a service that has none
    // yet.
    let mut current = Vec::new();
    let mut former = Vec::new();
    let mut ties = Vec::new();
    for neighbor in neighbors {
        match &neighbor.data {
            NeighborData::Home(it) if it.is_current => current.push((&*neighbor.volume, it)),
            NeighborData::Home(it) => former.push((&*neighbor.volume, it)),
            NeighborData::Filled(Home { node_id, .. }) | NeighborData::Hint(node_id) => {
                ties.push(node_id.clone());
            }
            NeighborData::Pending => {
                return Decision::AwaitHome {
                    service: neighbor.service.clone(),
                    volume: neighbor.volume.clone(),
                };
            }
        }
    }

    // The data of a service that no longer mounts the volume counts only if no current user has
    // any.
    let followed = choose_for_job(if current.is_empty() { former } else { current });
    let mut own: Vec<Home> = facts
        .homes()
        .into_iter()
        .map(|(volume, copy)| Home::new(volume, copy))
        .collect();
    own.retain(|own| followed.iter().all(|(volume, _)| own.volumes != [*volume]));

    // Only the job's own label lets it run away from the data of the services whose volumes it
    // mounts. Otherwise every dump in a cluster whose default is `prefer` could run on an empty
    // volume.
    let affinity = if followed.is_empty() {
        Some(facts.policy.affinity())
    } else {
        facts.policy.label
    };

    let mut homes = by_node(
        followed
            .into_iter()
            .map(|(_, it)| it.home.clone())
            .chain(own),
    );
    if homes.is_empty() {
        ties.extend(facts.current_copies().map(|(_, copy)| copy.node_id.clone()));
        return Decision::Anywhere { ties };
    }

    if affinity == Some(Affinity::Prefer) {
        return Decision::Prefer(homes);
    }
    if let Some(pin) = facts.pin
        && let Some(chosen) = homes.iter().position(|home| home.node_id == pin.node_id)
    {
        return Decision::Require(homes.swap_remove(chosen));
    }
    require_all(homes)
}

/// One of a job's volumes, and a node on which a service keeps it.
type Candidate<'a> = (&'a str, &'a NeighborHome);

/// Returns the homes that a job needs, where one of its volumes has several.
///
/// The job's constraints choose among the homes of a volume. Of the remaining homes of a directory,
/// any will do, since a path such as `/backups` is often on each node for a reason of its own.
fn choose_for_job(mut candidates: Vec<Candidate<'_>>) -> Vec<Candidate<'_>> {
    let allowed = candidates.iter().filter(|(_, it)| !it.is_excluded);
    let reachable: BTreeSet<&str> = allowed.map(|(volume, _)| *volume).collect();
    candidates.retain(|(volume, it)| !it.is_excluded || !reachable.contains(volume));

    // The best node has the most of the job's volumes, and accepts tasks.
    let mut volumes_by_node: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for &(volume, it) in &candidates {
        volumes_by_node
            .entry(&it.home.node_id)
            .or_default()
            .insert(volume);
    }
    let mut ranked = candidates.clone();
    ranked.sort_by_key(|&(_, it)| {
        let node_id = it.home.node_id.as_str();
        (
            Reverse(volumes_by_node[node_id].len()),
            !it.is_available,
            node_id,
        )
    });
    let mut best_nodes: BTreeMap<&str, &str> = BTreeMap::new();
    for (volume, it) in ranked {
        best_nodes.entry(volume).or_insert(&it.home.node_id);
    }

    candidates
        .retain(|(volume, it)| !is_directory(volume) || best_nodes[volume] == it.home.node_id);
    candidates
}

fn require_all(homes: Vec<Home>) -> Decision {
    match <[Home; 1]>::try_from(homes) {
        Ok([home]) => Decision::Require(home),
        Err(homes) => Decision::Conflict(homes),
    }
}

/// Merges volume locations into one item per node, keeping their order.
pub(crate) fn by_node(homes: impl IntoIterator<Item = Home>) -> Vec<Home> {
    let mut merged: Vec<Home> = Vec::new();
    for mut home in homes {
        match merged
            .iter_mut()
            .find(|other| other.node_id == home.node_id)
        {
            Some(same) => {
                home.volumes.retain(|volume| !same.volumes.contains(volume));
                same.volumes.append(&mut home.volumes);
            }
            None => merged.push(home),
        }
    }
    merged
}

/// Formats volume locations as in "volume a on node n1 and volume b on node n2".
pub(crate) fn list(homes: &[Home]) -> String {
    let mut texts: Vec<String> = homes
        .iter()
        .take(LISTED_HOMES_MAX)
        .map(Home::to_string)
        .collect();
    if homes.len() > LISTED_HOMES_MAX {
        texts.push(format!("{} more", homes.len() - LISTED_HOMES_MAX));
    }
    texts.join(" and ")
}

impl fmt::Display for Home {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let volumes = describe_volumes(&self.volumes);
        write!(f, "{volumes} on node {}", self.hostname)
    }
}

/// Completes a sentence about the task, as in "db.1 requires volume data on node a".
impl fmt::Display for Decision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Decision::Anywhere { .. } => write!(f, "is not bound to a node by its volumes"),
            Decision::Require(home) => write!(f, "requires {home}"),
            Decision::Prefer(homes) => write!(f, "prefers {}", list(homes)),
            Decision::Pinned { leaves, .. } => {
                write!(
                    f,
                    "is pinned to another node, and leaves {} behind",
                    list(leaves)
                )
            }
            Decision::Conflict(homes) => {
                write!(f, "requires {}, but can run on only one node", list(homes))
            }
            Decision::Outdated { home, input } => write!(
                f,
                "requires {home}, but would read old data there: service {} writes to {input}",
                input.service
            ),
            Decision::AwaitHome { service, volume } => {
                let volume = describe_volumes(&[volume]);
                write!(
                    f,
                    "requires {volume} of service {service}, which has not started"
                )
            }
        }
    }
}
