//! Node RPCs.
//!
//! Nodes are created by joining, not through this API. A role change only sets the desired role,
//! which the role manager then applies. A demotion that would lose the quorum is rejected unless
//! forced. Requests with [`pair::METADATA_MERGE`] get the *merged view*, which shows a `swarmd`
//! node and the Docker Engine on its host as one node with the Engine's ID ([`pairs`]).

pub(super) mod awaited_volumes;
mod cluster_volumes;
mod drains;
pub(super) mod gc;
mod moves;
mod pairs;
pub(super) mod removed;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use tokio::time::Instant;
use tonic::{Request, Response};

use super::error::{ControlError, ControlResult};
use super::list::filter::{NameFilters, any_of, enum_matches, first_or_all, labels_match};
use super::list::{Emit, Scan};
use super::lookup::default_cluster;
use super::validate::labels::check_values;
use super::validate::size;
use super::{ControlService, METADATA_FORCE, fetch, known_enum, present, required, set_version};
use crate::api::admin::DrainStatus;
use crate::api::naming::{is_desired_manager, is_docker_engine, node_name};
use crate::api::network::trim_attachments;
use crate::api::types::*;
use crate::api::{labels, pair, task};
use crate::identity::Caller;
use crate::identity::keys::ca_key;
use crate::raft::MemberView;
use crate::services::controllers::network_keys;
use crate::services::controllers::orphans::{self, OrphanOutcome};
use crate::services::members;
use crate::services::model::drain;
use crate::services::model::node_limits::truncate_description;
use crate::services::model::tasks::draining;
use crate::storage::{By, ReadTx, Source as _, Tx};
use removed::Removal;

/// How long `RemoveNode` waits for a demoted node to leave the raft group.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `RemoveNode` waits for the tasks of a drained node to stop. Its agent only has to
/// receive the stops, so this need not cover a grace period.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it first waits for that agent to reconnect to a new leader. An Engine tries at least
/// every 8 s.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl ControlService {
    pub(super) async fn get_node(
        &self,
        request: Request<GetNodeRequest>,
    ) -> ControlResult<Response<GetNodeResponse>> {
        let merge_pairs = request.metadata().contains_key(pair::METADATA_MERGE);
        let id = required(&request.get_ref().node_id)?;
        let members = self.members.members().unwrap_or_default();
        self.read(|tx| {
            let mut node = fetch::<Node>(tx, id)?;
            if merge_pairs {
                // The ID of either node of a pair names the host.
                let engine = pairs::hiding_engine(tx, &node)?;
                node = pairs::merged_view(tx, &members, engine.unwrap_or(node))?;
            }
            members::fill_manager_status(&members, &mut node);
            Ok(GetNodeResponse { node: Some(node) })
        })
        .await
    }

    /// Replaces a node's spec. Docker clients see a pair as one node, so their change of role goes
    /// to its `swarmd` node, and all else to its Engine.
    pub(super) async fn update_node(
        &self,
        request: Request<UpdateNodeRequest>,
    ) -> ControlResult<Response<UpdateNodeResponse>> {
        let force = request.metadata().contains_key(METADATA_FORCE);
        let merge_pairs = request.metadata().contains_key(pair::METADATA_MERGE);
        let request = request.into_inner();
        required(&request.node_id)?;
        let version = present(request.node_version)?;
        let spec = present(request.spec)?;
        let desired_role = check_spec(&spec)?;

        let update = NodeSpecUpdate {
            node_id: request.node_id,
            version,
            desired_role,
            force,
            merge_pairs,
            allow_engines: self.options.allow_engine_managers,
            members: self.members.members(),
            group: self.members.clone(),
        };

        // A forced demotion is registered before the write, because the role manager acts as soon as
        // it sees the new role.
        let is_forced_demotion = force && desired_role == NodeRole::Worker;
        let forced_id = is_forced_demotion.then(|| self.role_holder_id(&update));
        if let Some(id) = &forced_id {
            self.members.set_force_demotion(id, true);
        }

        // A cancelled request must not leave the force set for a later demotion.
        let control = self.clone();
        let write = async move {
            let result = control.transact(move |tx| update.apply(tx, spec)).await;
            if let (Some(id), Err(_)) = (&forced_id, &result) {
                control.members.set_force_demotion(id, false);
            }
            result
        };
        let result = self.write(write).await;
        let node = Some(Arc::unwrap_or_clone(result?));
        Ok(Response::new(UpdateNodeResponse { node }))
    }

    /// Returns the ID of the node whose role `update` sets. In the merged view of a pair, that is
    /// the `swarmd` node.
    fn role_holder_id(&self, update: &NodeSpecUpdate) -> String {
        let node = self.store.view(|tx| tx.get::<Node>(&update.node_id));
        if update.merge_pairs
            && let Ok(Some(node)) = &node
            && let Some(swarmd_id) = pair::hidden_swarmd_id(node)
        {
            return swarmd_id.to_owned();
        }
        update.node_id.clone()
    }

    pub(super) async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> ControlResult<Response<RemoveNodeResponse>> {
        let removal = Removal {
            requested_by: Caller::of(&request)
                .map_or_else(|_| String::new(), |caller| caller.node_id),
            unix_seconds: self.security.clock().unix_secs(),
            force: request.get_ref().force,
        };
        let merge_pairs = request.metadata().contains_key(pair::METADATA_MERGE);
        let request = request.into_inner();
        required(&request.node_id)?;

        // Scripts remove a manager right after `docker node demote`, which does not wait.
        let deadline = Instant::now() + DEMOTION_TIMEOUT;
        while self.is_leaving_group(&request.node_id) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if request.force {
            self.finish_drain(&request.node_id).await?;
        }

        // Remove both nodes of a pair in one transaction, and note those with too many tasks to
        // orphan in it.
        let members = self.members.members();
        let control = self.clone();
        self.write(async move {
            let id = request.node_id.as_str();
            let mut unfinished = Vec::new();
            let mut remove = |tx: &mut Tx, id: &str| -> ControlResult<()> {
                if remove(tx, id, members.as_deref(), &removal)? == OrphanOutcome::NeedsBatches {
                    unfinished.push(id.to_owned());
                }
                Ok(())
            };
            let removed = control.transact(|tx: &mut Tx| {
                if merge_pairs {
                    pairs::remove_swarmd(tx, id, &mut remove)?;
                }
                remove(tx, id)
            });
            removed.await?;

            for id in unfinished {
                orphans::orphan_with_retries(&control.store, &id).await?;
            }
            Ok(())
        })
        .await?;
        Ok(Response::new(RemoveNodeResponse {}))
    }

    /// Gives the agent of a drained worker a moment to stop its tasks. A panel's "delete node" drains
    /// and removes in one go, and an agent that is cut off would keep its containers running.
    async fn finish_drain(&self, id: &str) -> ControlResult<()> {
        let members = self.members.members().unwrap_or_default();
        let is_leaving = |node: &Node| {
            let member = members::of_node(&members, pair::swarmd_id(node).unwrap_or(id));
            task::is_drained(node) && !task::is_down(node) && member.is_none()
        };
        let has_tasks = |view: &ReadTx| {
            view.any::<Task>(By::NodeId(id.to_owned()), |task| {
                Ok(!task.service_id.is_empty() && !task::has_stopped(&task))
            })
        };

        // Poll until the tasks have stopped. A gradual drain would take too long, so it is cut
        // short.
        let start = Instant::now();
        let mut connected_at = start;
        while connected_at.elapsed() < STOP_TIMEOUT
            && let Some(node) = self.store.view(|view| view.get::<Node>(id))?
            && is_leaving(&node)
            && self.store.view(has_tasks)?
        {
            let drain = self.store.view(|view| draining::in_progress(view, id))?;
            if drain.is_some() {
                let id = id.to_owned();
                self.update(move |tx: &mut Tx| Ok(drain::cut_short(tx, &id)?))
                    .await?;
            }

            // After an election, the agent can receive the stops only once it has reconnected.
            if node.status().state() == node_status::State::Unknown
                && start.elapsed() < RECONNECT_TIMEOUT
            {
                connected_at = Instant::now();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns whether a node, or the `swarmd` paired with it, is demoted but still a raft member.
    fn is_leaving_group(&self, id: &str) -> bool {
        let get = |id: &str| self.store.view(|tx| tx.get::<Node>(id)).ok().flatten();
        let node = get(id).map(|node| pair::swarmd_id(&node).and_then(get).unwrap_or(node));
        let members = self.members.members().unwrap_or_default();
        node.is_some_and(|node| {
            !is_desired_manager(&node) && members::of_node(&members, &node.id).is_some()
        })
    }
}

/// The parameters of the transaction that replaces a node's spec.
struct NodeSpecUpdate {
    node_id: String,
    /// The version of the node that the client has read.
    version: Version,
    desired_role: NodeRole,
    force: bool,
    merge_pairs: bool,
    /// Whether the settings allow Docker Engines as managers.
    allow_engines: bool,
    /// The raft members when the request arrived, if they were known.
    members: Option<Vec<MemberView>>,
    group: Arc<dyn members::Group>,
}

impl NodeSpecUpdate {
    /// Stores `spec`. If a pair is shown as one node, the requested role goes to its swarmd node.
    fn apply(&self, tx: &mut Tx, mut spec: NodeSpec) -> ControlResult<Arc<Node>> {
        let mut node = fetch::<Node>(tx, &self.node_id)?;
        pair::preserve_record(&node, &mut spec);
        let mut current = node.spec().clone();
        let requested = spec.clone();
        let [bytes, stored_bytes] = [&spec, &current].map(|it| it.annotations().encoded_len());
        size::check(
            "the node's labels",
            bytes,
            stored_bytes,
            size::NODE_LABELS_BYTES_MAX,
        )?;

        if self.merge_pairs
            && let Some(id) = pair::hidden_swarmd_id(&node)
        {
            // The role belongs to the swarmd node; the Engine stays a worker.
            let mut swarmd = fetch::<Node>(tx, id)?;
            self.check_role(tx, &swarmd)?;
            current.desired_role = swarmd.spec().desired_role;
            swarmd.spec.get_or_insert_default().desired_role = spec.desired_role;
            tx.update(swarmd)?;
            spec.set_desired_role(NodeRole::Worker);
        } else {
            self.check_role(tx, &node)?;
        }

        // Store the spec. A mere drain or demotion is accepted even from a client that has read
        // an older version of the node.
        if !only_drains_or_demotes(&current, &requested)
            && !tx.has_same_spec(&node, self.version.index)
        {
            set_version(&mut node, self.version);
        }
        node.spec = Some(spec);
        trim_attachments(&mut node);
        let node = tx.update(node)?;

        // A change of availability makes the status of an earlier drain obsolete.
        let changes_availability = current.availability != requested.availability;
        if changes_availability {
            tx.delete_record::<DrainStatus>(node.id.as_str())?;
        }
        // Docker's drain of a node that is already drained sends the same spec again.
        if task::is_drained(&node) && (changes_availability || current == requested) {
            drain::cut_short(tx, &node.id)?;
        }
        Ok(node)
    }

    /// Checks a change of role. A demotion must leave a quorum, and a Docker Engine may be promoted
    /// only during a migration.
    fn check_role(&self, tx: &Tx, node: &Node) -> ControlResult<()> {
        let members = self.members.as_deref();
        if is_desired_manager(node) && self.desired_role == NodeRole::Worker {
            check_demotion(tx, node, members, self.force)?;
        }

        if !is_desired_manager(node) && self.desired_role == NodeRole::Manager {
            // The setting often outlasts the migration, so it does not suffice.
            let managers = tx.find::<Node>(By::Role(NodeRole::Manager))?;
            let is_migrating = members::is_migrating(&managers, members.unwrap_or_default());
            check_engine_promotion(tx, node, self.allow_engines && is_migrating)?;

            // This may cancel a forced demotion, whose force must not apply to a later one.
            self.group.set_force_demotion(&node.id, false);
        }
        Ok(())
    }
}

impl Scan for ListNodesRequest {
    fn scan(
        control: &ControlService,
        tx: &ReadTx,
        request: Request<Self>,
        emit: Emit<Node>,
    ) -> ControlResult<()> {
        let merge_pairs = request.metadata().contains_key(pair::METADATA_MERGE);
        let filters = request.into_inner().filters.unwrap_or_default();
        let members = control.members.members().unwrap_or_default();
        let names = NameFilters::new(&filters.names, &filters.name_prefixes, &filters.id_prefixes)?;

        // The role index cannot serve the merged view, where an Engine has its `swarmd`'s role.
        let by_role = any_of(filters.roles().filter(|_| !merge_pairs).map(By::Role));
        let by_membership = any_of(filters.memberships.iter().copied().map(By::Membership));
        let by = names
            .selectors()
            .into_iter()
            .chain([by_role, by_membership]);

        tx.try_each(first_or_all(by), |node: Arc<Node>| {
            let node = Arc::unwrap_or_clone(node);

            // The merged view lists a pair once, under its Engine.
            let node = if !merge_pairs {
                Some(node)
            } else if pairs::hiding_engine(tx, &node)?.is_none() {
                Some(pairs::merged_view(tx, &members, node)?)
            } else {
                None
            };
            if let Some(mut node) = node.filter(|node| matches_filters(&names, &filters, node)) {
                members::fill_manager_status(&members, &mut node);
                emit(node)?;
            }
            Ok(())
        })
    }
}

/// Validates a spec and returns the desired role.
fn check_spec(spec: &NodeSpec) -> ControlResult<NodeRole> {
    check_values(&spec.annotations().labels, labels::Object::Node)?;
    known_enum::<node_spec::Membership>("membership", spec.membership)?;
    known_enum::<node_spec::Availability>("availability", spec.availability)?;
    known_enum::<NodeRole>("desired role", spec.desired_role)
}

/// Returns whether `new` drains or demotes a node and otherwise equals its `current` spec. Such an
/// update overwrites no other change, so its version is not checked. A node can raise its own
/// version at will, and could otherwise make every attempt fail.
fn only_drains_or_demotes(current: &NodeSpec, new: &NodeSpec) -> bool {
    let is_requested = if new.desired_role == current.desired_role {
        new.availability() == node_spec::Availability::Drain
    } else {
        new.desired_role() == NodeRole::Worker && new.availability == current.availability
    };
    is_requested
        && (new.annotations(), new.membership) == (current.annotations(), current.membership)
}

fn membership_unknown() -> ControlError {
    ControlError::precondition("raft membership is unknown: this manager is not a raft member")
}

/// Rejects the promotion of a Docker Engine if it could not join the raft group, or could not sign
/// certificates as the leader. An Engine that cannot join stops working while it keeps trying.
pub(in crate::services) fn check_engine_promotion(
    tx: &Tx,
    node: &Node,
    admits_engines: bool,
) -> ControlResult<()> {
    if !is_docker_engine(node) {
        return Ok(());
    }

    let reason = if !admits_engines {
        "a Docker Engine cannot be a manager of this cluster; on that host, run `swarmd-pair \
         enable` (or swarmd --pair-engine) and join with the manager token"
    } else if default_cluster(tx)?
        .root_ca
        .is_some_and(|root| ca_key::is_encrypted(&root.ca_key))
    {
        "a Docker Engine cannot sign with an encrypted root CA key; remove the passphrase first"
    } else {
        return Ok(());
    };
    Err(ControlError::precondition(format!(
        "cannot promote node {}: {reason}",
        node_name(node)
    )))
}

/// Rejects the demotion of the last manager and, unless forced, one that would lose the quorum.
/// `members` is `None` if this manager is not a raft member.
fn check_demotion(
    tx: &Tx,
    node: &Node,
    members: Option<&[MemberView]>,
    force: bool,
) -> ControlResult<()> {
    let managers = tx.find::<Node>(By::Role(NodeRole::Manager))?;
    // Managers with a pending demotion do not count.
    let stays_manager = |other: &Arc<Node>| other.id != node.id && is_desired_manager(other);
    if !managers.iter().any(stays_manager) {
        return Err(ControlError::precondition(
            "attempting to demote the last manager of the swarm",
        ));
    }

    let members = members.ok_or_else(membership_unknown)?;
    if force {
        return Ok(());
    }

    // Demoting a node that is not a raft member leaves the quorum as it is.
    let Some(member) = members::of_node(members, &node.id) else {
        return Ok(());
    };
    members::check_removal(members, member.raft_id).map_err(|shortage| {
        ControlError::FailedPrecondition(format!(
            "can't remove member from the raft: this would result in a loss of quorum \
             ({shortage})"
        ))
    })
}

/// Deletes a node, revokes its certificate and network keys, and orphans its tasks. The result says
/// whether the caller must finish the orphaning in batches. `members` is `None` if this manager is
/// not a raft member.
pub(super) fn remove(
    tx: &mut Tx,
    id: &str,
    members: Option<&[MemberView]>,
    removal: &Removal,
) -> ControlResult<OrphanOutcome> {
    let mut node = fetch::<Node>(tx, id)?;
    if is_desired_manager(&node) {
        let members = members.ok_or_else(membership_unknown)?;
        if members::of_node(members, id).is_some() {
            return Err(ControlError::FailedPrecondition(format!(
                "node {id} is a cluster manager and is a member of the raft cluster. \
                 It must be demoted to worker before removal"
            )));
        }
    }

    // A demoted node may still be a raft member. Its peers reject it once its certificate is
    // revoked, but they may need its vote to remove it, or its copy of the state.
    if members::of_node(members.unwrap_or_default(), id).is_some() {
        return Err(ControlError::FailedPrecondition(format!(
            "node {id} is still a member of the raft cluster, because its demotion is deferred; \
             see `swarmctl cluster status`"
        )));
    }
    if !removal.force && node.status().state() == node_status::State::Ready {
        return Err(ControlError::FailedPrecondition(format!(
            "node {id} is not down and can't be removed"
        )));
    }

    // The log entry of a deletion holds the whole object, and Docker Engine managers store
    // descriptions and attachments of any size.
    let is_trimmed = trim_attachments(&mut node);
    if node.description.as_mut().is_some_and(truncate_description) || is_trimmed {
        tx.update(node.clone())?;
    }

    // A node that has never had a certificate needs no revocation.
    if node.certificate().status().state() != issuance_status::State::Pending {
        removed::revoke(tx, &node, removal)?;
        network_keys::request_replacement(tx)?;
    }

    pairs::unpair(tx, &mut node)?;
    tx.delete::<Node>(id)?;
    tx.delete_record::<DrainStatus>(id)?;
    Ok(orphans::orphan_in_tx(tx, id)?)
}

fn matches_filters(
    names: &NameFilters<'_>,
    filters: &list_nodes_request::Filters,
    node: &Node,
) -> bool {
    (node.description.is_some() || !names.has_name_filter())
        && names.all_match(&node.id, &node.description().hostname)
        && labels_match(&filters.labels, &node.description().engine().labels)
        && labels_match(&filters.node_labels, &node.spec().annotations().labels)
        && enum_matches(&filters.roles, node.role)
        && enum_matches(&filters.memberships, node.spec().membership)
}
