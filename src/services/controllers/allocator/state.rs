//! The allocator's state machine: it observes store changes and plans the writes that allocate.
//!
//! A [`Claim`] is an address, port or node attachment that an object holds. The [`Ledger`] counts
//! the claims.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use super::error::AllocError;
use super::ipam::Ipam;
use super::ledger::{Claim, Ledger, Share, claims};
use super::metrics;
use super::networks::AddressSpace;
use super::planner::{Blocked, Planner, UnallocatedNetwork, can_keep_address};
use super::ports::{Port, published_port};
use super::queue::{Key, Queue, Wait};
use super::update::{Attachment, AttachmentKey, ServiceInput, TaskInput, Update, attachment_key};
use crate::api::admin::NetworkStatus;
use crate::api::network;
use crate::api::task::{READY, RUNNING, awaits_start, is_terminal};
use crate::api::types::{Cluster, Network, Node, Service, Task};
use crate::identity::auth::audit::warn_limited;
use crate::services::model::facts::Succession;
use crate::storage::{Action, AnyObject, By, Change, ReadTx, StoreError, StoreObject};

/// Maximum number of objects per plan, which bounds its memory and the time to compute it.
const PLAN_OBJECTS_MAX: usize = 5_000;

/// Maximum number of preferred nodes that are recorded on a task whose subnet is nearly full.
const PREFERRED_NODES_MAX: usize = 128;

/// The rate limit for writes of node objects. A node embeds a copy of each of its networks, and is
/// stored and sent to its agent whole, so adding attachments one at a time would have quadratic
/// cost. After a plan, node writes therefore pause for this long per attachment that was rewritten
/// unchanged. A pause is skipped below [`PAUSE_MIN`], and capped at [`PAUSE_MAX`].
const PAUSE_PER_ATTACHMENT: Duration = Duration::from_micros(100);
const PAUSE_MIN: Duration = Duration::from_millis(10);
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Interval between attempts to stop an old task whose published port another service needs.
const PORT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The allocation status of a service, on which its tasks depend.
#[derive(Debug, Clone, PartialEq)]
enum ServiceStatus {
    Pending,
    Allocated,
    Failed(Box<AllocError>),
}

/// The allocator's view of the store. All maps are keyed by object ID.
#[derive(Debug, Default)]
pub(super) struct State {
    /// Whether two objects held the same address or port when the state was loaded.
    pub had_duplicates: bool,
    ledger: Ledger,
    /// Incremented whenever the addresses, ports or attachments that an object holds change.
    revision: u64,
    /// The addresses and ports chosen so far by the running call of [`State::plan`]. They are in
    /// the ledger, so that none is chosen twice, and are removed from it before the call returns.
    tentative_claims: Vec<Claim>,
    /// A cache, for one round of allocation, of the nodes that are already attached to a set of
    /// nearly full networks, by the IDs of those networks.
    preferred_cache: HashMap<Vec<String>, Vec<String>>,
    queue: Queue,
    /// The subnets and VXLAN IDs of the allocated networks, in the cluster's address pools. Those
    /// pools are fixed when the cluster is created.
    pub space: AddressSpace,
    unallocated: BTreeMap<String, UnallocatedNetwork>,
    /// The stored attachments of each node.
    nodes: HashMap<String, Vec<AttachmentKey>>,
    /// The time until which the rate limit delays writes of node objects.
    nodes_paused_until: Option<Instant>,
    /// The time of the next attempt to stop old tasks whose published ports other services need.
    port_retry_at: Option<Instant>,
    services: HashMap<String, (Arc<ServiceInput>, ServiceStatus)>,
    /// The tasks that await allocation.
    new_tasks: BTreeMap<String, TaskInput>,
    /// The addresses and node attachments of each standalone container's task that waits to start.
    awaiting_start: HashMap<String, Vec<Claim>>,
    /// The task ID and service ID of each replacement that waits to start, by the old task's ID.
    successors: HashMap<String, (String, String)>,
}

impl State {
    /// Restores every recorded allocation and queues the objects that may need one.
    pub(crate) fn load(view: &ReadTx, now: Instant) -> Result<State, StoreError> {
        let mut state = State::load_without_tasks(view, now)?;
        view.each_task_in_states(State::needs_tasks_in, |task| state.restore(task, now))?;
        Ok(state)
    }

    /// Returns true if tasks in these states may hold or need an allocation.
    pub(crate) fn needs_tasks_in(_desired: i32, observed: i32) -> bool {
        observed <= RUNNING
    }

    pub(crate) fn load_without_tasks(view: &ReadTx, now: Instant) -> Result<State, StoreError> {
        let mut state = State::default();
        let cluster = view.find::<Cluster>(By::All)?.pop();
        state.space.set_pools(cluster.as_deref());

        // Networks come first, because the other objects' addresses are recorded in their pools.
        view.each::<Network>(By::All, |network| state.restore(network, now))?;
        view.each::<Node>(By::All, |node| state.restore(node, now))?;
        view.each::<Service>(By::All, |service| state.restore(service, now))?;
        Ok(state)
    }

    pub(crate) fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn network_status(&self, id: &str) -> NetworkStatus {
        let error = self
            .unallocated
            .get(id)
            .and_then(|entry| entry.error.as_ref());
        NetworkStatus {
            subnets: self.ledger.ipam(id).map(Ipam::status).unwrap_or_default(),
            error: error.map(AllocError::to_string).unwrap_or_default(),
        }
    }

    /// Applies a committed change.
    pub(crate) fn observe(&mut self, change: &Change, now: Instant) {
        let object = &change.object;
        if change.action == Action::Remove {
            self.replace_claims(&claims(object), &[]);
            self.untrack(object, now);
        } else {
            let old = change.old.as_ref().map(claims).unwrap_or_default();
            self.replace_claims(&old, &claims(object));
            self.track(object);
        }
    }

    /// Returns when to plan next, or `None` if there is nothing to do.
    pub(crate) fn next_due(&self, now: Instant) -> Option<Instant> {
        if self.queue.has_ready() || self.available_capacity().next().is_some() {
            return Some(now);
        }

        let pause_end = if self.paused_count() > 0 {
            self.nodes_paused_until
        } else {
            None
        };
        pause_end.into_iter().chain(self.port_retry_at).min()
    }

    /// Returns the number of nodes whose next write is delayed by the rate limit on node writes.
    fn paused_count(&self) -> usize {
        self.queue.waiter_count(&Wait::NodePause)
    }

    /// Allocates queued objects and returns the resulting writes.
    ///
    /// The chosen addresses and ports count as used only once the writes are observed, so the
    /// caller must observe every successful write before it plans again.
    pub(crate) fn plan(&mut self, now: Instant) -> Vec<Update> {
        self.wake_due(now);

        let mut planned_networks = Vec::new();
        let mut updates = Vec::new();
        for _ in 0..PLAN_OBJECTS_MAX {
            updates.extend(match self.queue.pop() {
                Some(Key::Network(id)) => {
                    if planned_networks.is_empty() {
                        self.update_avoided_subnets(now);
                    }
                    planned_networks.push(id.clone());
                    self.plan_network(id)
                }
                Some(key @ Key::Node(_)) if self.nodes_paused_until.is_some() => {
                    self.queue.park(key, Wait::NodePause);
                    None
                }
                Some(Key::Node(id)) => self.plan_node(id),
                Some(Key::Service(id)) => self.plan_service(id),
                Some(Key::StandaloneStart(id)) => self.plan_standalone_start(id),
                Some(Key::Takeover(id)) => {
                    self.queue.remove(&Key::Task(id.clone()));
                    self.plan_task(id, /* is_takeover */ true)
                }
                Some(Key::Task(id)) => self.plan_task(id, /* is_takeover */ false),
                Some(Key::Predecessor(id)) => self.plan_predecessor(id, now),
                None => break,
            });
        }

        // Mark the chosen addresses and ports as free again. They count as used only once their
        // writes commit, so that a failed write needs no rollback.
        for claim in std::mem::take(&mut self.tentative_claims) {
            self.ledger.remove(&claim);
        }
        planned_networks.retain(|id| self.ledger.ipam(id).is_none());
        for id in planned_networks {
            self.space.remove(&id);
        }
        self.preferred_cache.clear();

        // Delay further node writes in proportion to the attachments that are rewritten unchanged.
        let rewritten: u32 = updates.iter().map(Update::kept_attachments).sum();
        let pause = (PAUSE_PER_ATTACHMENT * rewritten).min(PAUSE_MAX);
        if pause >= PAUSE_MIN {
            self.nodes_paused_until = Some(now + pause);
        }
        updates
    }

    /// Requeues the objects for which addresses have become free, or whose timer has expired.
    fn wake_due(&mut self, now: Instant) {
        let available: Vec<_> = self
            .available_capacity()
            .map(|(wait, count)| (wait.clone(), count))
            .collect();
        for (wait, count) in available {
            self.queue.wake_first(&wait, count);
        }

        if self.nodes_paused_until.take_if(|end| *end <= now).is_some() {
            self.queue.wake(&Wait::NodePause);
        }
        if self.port_retry_at.take_if(|at| *at <= now).is_some() {
            self.queue.wake(&Wait::PortRetry);
        }
    }

    /// Requeues the objects that wait for a specific address or a port. An earlier object in the
    /// same plan may have taken it. If that object's update was discarded as stale, the address or
    /// port is free, but no store change will wake the waiters.
    pub(crate) fn retry_conflicts(&mut self) {
        let waits: Vec<_> = self
            .queue
            .conditions()
            .filter(|wait| matches!(wait, Wait::Address(_) | Wait::Ports))
            .cloned()
            .collect();
        for wait in waits {
            self.queue.wake(&wait);
        }
    }

    /// Records an object that was loaded from the store.
    pub(crate) fn restore<T: StoreObject>(&mut self, object: &Arc<T>, now: Instant) {
        let object = T::into_any(object.clone());
        let claims = claims(&object);
        if let AnyObject::Task(task) = &object
            && !claims.is_empty()
        {
            self.ledger.restore_retired(&task.networks, now);
        }

        for claim in &claims {
            // If two objects hold the same address or port, both keep it: taking it away could
            // break a working service.
            if matches!(claim, Claim::Address { .. } | Claim::Port { .. })
                && self.ledger.is_held(claim)
            {
                warn!(
                    kind = T::TABLE.name(),
                    id = object.id(),
                    ?claim,
                    "duplicate allocation"
                );
                self.had_duplicates = true;
            }
            self.ledger.insert(claim);
        }

        self.track(&object);
    }

    /// Updates which addresses and ports an object uses, and queues the objects that this affects.
    fn replace_claims(&mut self, old: &[Claim], new: &[Claim]) {
        if old == new {
            return;
        }
        self.revision += 1;

        // Skip the common prefix. A node keeps most of its attachments, and new ones are appended.
        let kept = old
            .iter()
            .zip(new)
            .take_while(|(old, new)| old == new)
            .count();

        // Add before removing, so that a claim in both lists never appears to be released.
        for claim in &new[kept..] {
            if let Claim::NodeAttachment { node_id, .. } = claim
                && !self.ledger.is_held(claim)
            {
                self.queue.push(Key::Node(node_id.clone()));
            }
            self.ledger.insert(claim);
        }

        // Release what the object no longer uses, and wake the objects that wait for it.
        for claim in &old[kept..] {
            self.ledger.remove(claim);
            if self.ledger.is_held(claim) {
                continue;
            }
            match claim {
                Claim::Address { address, .. } => self.queue.wake(&Wait::Address(*address)),
                Claim::Port { .. } => self.queue.wake(&Wait::Ports),
                Claim::Share { share, .. } => self.queue.wake(&match share {
                    Share::VirtualIp { address, .. } => Wait::Address(address.addr()),
                    Share::Port { .. } => Wait::Ports,
                }),
                Claim::NodeAttachment { node_id, .. } => {
                    self.queue.push(Key::Node(node_id.clone()))
                }
            }
        }
    }

    /// Records a created or updated object, and queues it if it may need a new allocation.
    fn track(&mut self, object: &AnyObject) {
        let id = || object.id().to_owned();
        if let AnyObject::Task(task) = object {
            self.track_succession(task, is_terminal(task));
        }

        match object {
            AnyObject::Network(network) if network::is_allocated(network) => {
                self.ledger.insert_network(network);
                self.space.insert(network);
                self.on_network_allocated_or_removed(network);
            }
            AnyObject::Network(network) => {
                let entry = UnallocatedNetwork {
                    network: network.clone(),
                    error: None,
                };
                self.unallocated.insert(id(), entry);
                self.queue.push(Key::Network(id()));
            }
            AnyObject::Node(node) => {
                self.queue.wake(&Wait::Nodes);
                let attachments: Vec<_> = node.attachments.iter().map(attachment_key).collect();
                if self.nodes.get(&node.id) != Some(&attachments) {
                    self.nodes.insert(id(), attachments);
                    self.queue.wake(&Wait::Node(id()));
                    self.queue.push(Key::Node(id()));
                }
            }
            AnyObject::Service(service) => {
                let input = Arc::new(ServiceInput::of(service));
                let tracked = self.services.get(&service.id);
                if tracked.is_none_or(|(tracked_input, _)| *tracked_input != input) {
                    self.services.insert(id(), (input, ServiceStatus::Pending));
                    self.queue.push(Key::Service(id()));
                    self.queue.wake(&Wait::PortRequests);
                }
            }
            AnyObject::Task(task) if awaits_start(task) => {
                self.awaiting_start.insert(id(), claims(object));
                self.queue.push(Key::StandaloneStart(id()));
            }
            AnyObject::Task(task) => match TaskInput::of(task) {
                Some(input) if self.new_tasks.get(&task.id) == Some(&input) => {}
                Some(input) => {
                    self.new_tasks.insert(id(), input);
                    self.queue.push(Key::Task(id()));
                }
                None => self.untrack_task(&task.id),
            },
            _ => {}
        }
    }

    fn untrack(&mut self, object: &AnyObject, now: Instant) {
        let id = object.id();
        match object {
            AnyObject::Network(network) => {
                self.ledger.remove_network(id, now);
                self.space.remove(id);
                self.on_network_allocated_or_removed(network);
            }
            AnyObject::Node(_) => {
                self.nodes.remove(id);
                self.queue.remove(&Key::Node(id.to_owned()));
            }
            AnyObject::Service(_) => {
                self.services.remove(id);
                self.queue.remove(&Key::Service(id.to_owned()));
            }
            AnyObject::Task(task) => {
                self.track_succession(task, /* has_ended */ true);
                self.untrack_task(id);
            }
            _ => {}
        }
    }

    /// Tracks which tasks are being replaced. When an old task ends, its unallocated replacement
    /// moves to the front of the queue to take over the freed addresses.
    fn track_succession(&mut self, task: &Task, has_ended: bool) {
        if has_ended && let Some((successor_id, _)) = self.successors.remove(&task.id) {
            self.queue.remove(&Key::Predecessor(task.id.clone()));
            if self.new_tasks.contains_key(&successor_id) {
                self.queue.push(Key::Takeover(successor_id));
            }
        }

        let Some(old_id) = Succession::of(task).map(|link| link.predecessor_id.into_owned()) else {
            return;
        };
        let is_tracked = self
            .successors
            .get(&old_id)
            .is_some_and(|(id, _)| *id == task.id);
        let is_prepared = task.desired_state == READY && !has_ended;

        if is_prepared && !is_tracked {
            let ids = (task.id.clone(), task.service_id.clone());
            self.successors.insert(old_id.clone(), ids);
            self.queue.push(Key::Predecessor(old_id));
        } else if is_tracked && !is_prepared {
            self.successors.remove(&old_id);
            self.queue.remove(&Key::Predecessor(old_id));
        }
    }

    fn untrack_task(&mut self, id: &str) {
        if let Some((id, _)) = self.new_tasks.remove_entry(id) {
            self.queue.remove(&Key::Task(id));
        }
        if let Some((id, _)) = self.awaiting_start.remove_entry(id) {
            self.queue.remove(&Key::StandaloneStart(id));
        }
    }

    fn on_network_allocated_or_removed(&mut self, network: &Network) {
        self.unallocated.remove(&network.id);
        self.queue.wake(&Wait::Networks);

        let is_ingress = network::is_ingress(network);
        for (node_id, attachments) in &self.nodes {
            if is_ingress || attachments.iter().any(|(id, _)| *id == network.id) {
                self.queue.push(Key::Node(node_id.clone()));
            }
        }
    }

    /// Returns each [`Wait::Capacity`] and [`Wait::TaskCapacity`] whose network now has free
    /// addresses, and how many are free. Waking only that many objects keeps the release of an
    /// address cheap, even if many tasks wait.
    fn available_capacity(&self) -> impl Iterator<Item = (&Wait, usize)> {
        // The waits for a free address sort first, so stop at the first wait of another kind.
        let counts = self.queue.conditions().map_while(|wait| {
            let free = match wait {
                Wait::Capacity(id) => self.ledger.ipam(id).map(Ipam::free),
                Wait::TaskCapacity(id) => self
                    .ledger
                    .ipam(id)
                    .map(|ipam| ipam.free_for_tasks(self.nodes.len(), self.paused_count())),
                _ => return None,
            };
            // If the network is gone, wake all waiters so that they report it as missing.
            let count = free.and_then(|free| free.try_into().ok());
            Some((wait, count.unwrap_or(usize::MAX)))
        });
        counts.filter(|(_, count)| *count > 0)
    }

    /// Tells the address space which subnets and VXLAN IDs automatic allocation should avoid.
    fn update_avoided_subnets(&mut self, now: Instant) {
        let retired = self.ledger.prune_retired(now).map(|network| &**network);
        let unallocated = self.unallocated.values().map(|entry| &*entry.network);
        self.space.avoid(retired.chain(unallocated));
    }

    fn plan_network(&mut self, id: String) -> Option<Update> {
        let entry = self.unallocated.get_mut(&id)?;
        match self.space.allocate(&entry.network) {
            Ok(network) => {
                entry.error = None;
                self.space.insert(&network);
                Some(Update::Network(Box::new(network)))
            }
            Err(error) => {
                // Objects that wait for this network quote its error, so they must report the new
                // one.
                if entry.error.replace(error.clone()).as_ref() != Some(&error) {
                    self.queue.wake(&Wait::Networks);
                }
                self.park(Key::Network(id), Blocked::new(Wait::Networks, error));
                None
            }
        }
    }

    /// Attaches a node to each network independently, so that a full network blocks no other.
    fn plan_node(&mut self, id: String) -> Option<Update> {
        let mut keep = self.nodes.get(&id)?.clone();
        let old_count = keep.len();
        let mut missing = self.ledger.networks_of_node(&id);
        keep.retain(|(id, address)| {
            missing.contains(id) && can_keep_address(&self.ledger, id, address)
        });
        missing.retain(|id| keep.iter().all(|(kept_id, _)| kept_id != id));

        let mut add = Vec::new();
        for network_id in missing {
            match self.try_allocate(|planner| planner.node_attachment(&network_id)) {
                Ok(attachment) => add.push(attachment),
                Err(blocked) => self.park(Key::Node(id.clone()), blocked),
            }
        }

        (keep.len() < old_count || !add.is_empty()).then_some(Update::Node { id, keep, add })
    }

    fn plan_service(&mut self, id: String) -> Option<Update> {
        let (input, previous) = self.services.get(&id)?.clone();
        let status = match self.try_allocate(|planner| planner.endpoint(&input)) {
            Ok(endpoint) => {
                let is_current = match &input.endpoint {
                    Some(current) => *current == endpoint,
                    None => endpoint.ports.is_empty() && endpoint.virtual_ips.is_empty(),
                };
                if !is_current {
                    // The service's tasks copy its endpoint, so they wait until that is stored.
                    self.services.get_mut(&id)?.1 = ServiceStatus::Pending;
                    return Some(Update::Service {
                        id,
                        input,
                        endpoint,
                    });
                }
                ServiceStatus::Allocated
            }
            Err(blocked) => {
                let error = blocked.error.clone();
                self.park(Key::Service(id.clone()), blocked);
                error.map_or(ServiceStatus::Pending, ServiceStatus::Failed)
            }
        };

        if status != previous {
            self.services.get_mut(&id)?.1 = status;
            self.queue.wake(&Wait::Service(id));
        }
        None
    }

    /// Asks for an old task to be stopped early if it still publishes a port that its service has
    /// dropped and another service has since requested.
    fn plan_predecessor(&mut self, old_id: String, now: Instant) -> Option<Update> {
        let (id, service_id) = self.successors.get(&old_id)?;
        let (service, _) = self.services.get(service_id)?;

        // Find the ports that the service's old tasks publish, but its spec no longer lists.
        let published = self.ledger.ports_of_tasks(service_id);
        let mut ports: BTreeSet<Port> = published.map(|(port, _)| port).collect();
        for config in service.spec.iter().flat_map(|spec| &spec.ports) {
            ports.remove(&published_port(config));
        }

        // Another service may later request a port that the old tasks still publish, so check again
        // whenever a service's ports change.
        if !ports.is_empty() {
            self.queue
                .park(Key::Predecessor(old_id.clone()), Wait::PortRequests);
        }

        // Keep only the ports that are no longer allocated to the service, and that something
        // besides its old tasks uses or requests.
        for config in service.endpoint.iter().flat_map(|endpoint| &endpoint.ports) {
            ports.remove(&published_port(config));
        }
        ports.retain(|port| self.ledger.ports.has_several_holders(*port));
        if ports.is_empty() {
            return None;
        }

        // Find the services that request the ports which the old tasks still publish.
        let mut claims = Vec::new();
        for (other, _) in self.services.values() {
            for config in other.spec.iter().flat_map(|spec| &spec.ports) {
                if ports.contains(&published_port(config)) {
                    claims.push((other.id.clone(), config.clone()));
                }
            }
        }

        // The stop may be declined for now, because of a drain, a disruption budget or the other
        // service's constraints, so ask again later.
        self.queue.park(Key::Predecessor(old_id), Wait::PortRetry);
        self.port_retry_at.get_or_insert(now + PORT_RETRY_INTERVAL);
        Some(Update::FreePorts {
            id: id.clone(),
            claims,
        })
    }

    fn plan_task(&mut self, id: String, is_takeover: bool) -> Option<Update> {
        let task = self.new_tasks.get(&id)?.clone();

        // A task copies its service's endpoint, so the service must be allocated first.
        let service_wait = Wait::Service(task.service_id.clone());
        let service = match self.services.get(&task.service_id) {
            None if task.service_id.is_empty() => Ok(None),
            Some((service, ServiceStatus::Allocated)) => Ok(Some(service.clone())),
            Some((_, ServiceStatus::Failed(error))) => {
                Err(Blocked::new(service_wait, AllocError::clone(error)))
            }
            _ => Err(Blocked::new(service_wait, None)),
        };

        // Choose the addresses. A task of an earlier revision also needs virtual IPs in the
        // networks that its service has left.
        let allocation = service.and_then(|service| {
            self.try_allocate(|planner| {
                let networks = planner.task_attachments(&task, service.as_deref(), is_takeover)?;
                let former_vips = match service.as_deref() {
                    Some(service) if task.is_fallback => {
                        planner.former_virtual_ips(service, &networks)
                    }
                    _ => Vec::new(),
                };
                Ok((networks, service, former_vips))
            })
        });

        match allocation {
            Ok((networks, service, former_vips)) => Some(Update::Task {
                id,
                node_ids: self.preferred_nodes(&networks),
                networks,
                service,
                former_vips,
            }),
            Err(blocked) => self.park_task(id, &task, blocked),
        }
    }

    /// Makes a task wait for every event that could unblock its allocation. Returns the write that
    /// shows the error in the task's status, if there is an error to show.
    fn park_task(&mut self, id: String, task: &TaskInput, blocked: Blocked) -> Option<Update> {
        let error = blocked
            .error
            .as_ref()
            .map(|error| (error.to_string(), error.lack()));

        // List the other full networks of the task's spec too. Stopping the task that this one
        // replaces helps only if that frees an address in each of them.
        let mut full_network_ids = Vec::new();
        if let Wait::TaskCapacity(first) = &blocked.wait {
            full_network_ids.push(first.clone());
            for other in task.networks.iter().map(|config| &config.target) {
                if other != first && self.is_full(other) {
                    full_network_ids.push(other.clone());
                    let wait = Wait::TaskCapacity(other.clone());
                    self.queue.park(Key::Task(id.clone()), wait);
                }
            }
        }
        self.park(Key::Task(id.clone()), blocked);

        // Also wait for the service: an update can unblock the task, for example by
        // unpublishing a port.
        self.queue.park(
            Key::Task(id.clone()),
            Wait::Service(task.service_id.clone()),
        );

        // Except in a drain, the old task is stopped for its address only if the replacement can be
        // scheduled, so a node change can unblock the task too.
        if task.is_successor && !full_network_ids.is_empty() {
            self.queue.park(Key::Task(id.clone()), Wait::Nodes);
        }

        error.map(|(error, lack)| Update::TaskError {
            id,
            error,
            lack,
            full_network_ids,
        })
    }

    fn is_full(&self, network_id: &str) -> bool {
        self.ledger.ipam(network_id).is_some_and(|ipam| {
            !ipam.is_node_local() && ipam.free_for_tasks(self.nodes.len(), self.paused_count()) == 0
        })
    }

    /// Returns the nodes that a task should prefer because one of its networks is nearly full:
    /// those that are already attached, and so need no further address. Empty if no network is that
    /// full.
    fn preferred_nodes(&mut self, networks: &[Attachment]) -> Vec<String> {
        let is_short = |ipam: &Ipam| ipam.is_short_for_nodes(self.nodes.len(), self.paused_count());
        let short: Vec<String> = networks
            .iter()
            .map(|attachment| &attachment.network.id)
            .filter(|id| self.ledger.ipam(id).is_some_and(is_short))
            .cloned()
            .collect();
        if short.is_empty() {
            return Vec::new();
        }

        let entry = self.preferred_cache.entry(short);
        let preferred = entry.or_insert_with_key(|short| {
            let attached = self.nodes.iter().filter(|(_, keys)| {
                short
                    .iter()
                    .all(|id| keys.iter().any(|(network_id, _)| network_id == id))
            });
            let sorted: BTreeSet<_> = attached.map(|(id, _)| id).collect();
            sorted
                .into_iter()
                .take(PREFERRED_NODES_MAX)
                .cloned()
                .collect()
        });
        preferred.clone()
    }

    /// Starts a standalone container's task once its node is attached to the task's network.
    fn plan_standalone_start(&mut self, id: String) -> Option<Update> {
        for claim in self.awaiting_start.get(&id)? {
            if let Claim::NodeAttachment {
                node_id,
                network_id,
            } = claim
                && let attachments = self.nodes.get(node_id)?
                && !attachments.iter().any(|(id, _)| id == network_id)
            {
                self.queue
                    .park(Key::StandaloneStart(id), Wait::Node(node_id.clone()));
                return None;
            }
        }
        Some(Update::StartTask { id })
    }

    /// Runs an allocation that takes either all of its addresses and ports or none.
    fn try_allocate<T>(
        &mut self,
        allocate: impl FnOnce(&mut Planner<'_>) -> Result<T, Blocked>,
    ) -> Result<T, Blocked> {
        let earlier_claim_count = self.tentative_claims.len();
        let result = allocate(&mut Planner {
            paused_count: self.paused_count(),
            ledger: &mut self.ledger,
            unallocated: &self.unallocated,
            node_count: self.nodes.len(),
            tentative_claims: &mut self.tentative_claims,
        });

        if result.is_err() {
            for claim in self.tentative_claims.drain(earlier_claim_count..) {
                self.ledger.remove(&claim);
            }
        }
        result
    }

    /// Makes an object wait, and reports the error that blocks it.
    fn park(&mut self, key: Key, Blocked { wait, error }: Blocked) {
        if let Some(error) = error {
            if let Some(failures) = &*metrics::FAILURES {
                failures.with_label_values(&[error.metric_label()]).inc();
            }
            // Rate-limit the log: thousands of objects may fail alike, and a worker can cause
            // failures at will.
            warn_limited!(error.metric_label(), object = ?key, %error, "allocation failed");
        }
        self.queue.park(key, wait);
    }
}
