//! Transactions on pairs of a `swarmd` node and the Engine on its host, and the merged view, which
//! shows each pair as one node. [`crate::api::pair`] describes how a pair is stored.

use std::sync::Arc;

use crate::api::admin::{EngineHost, PairEngineRequest, ReplaceEngineRequest};
use crate::api::naming::is_docker_engine;
use crate::api::pair::{self, hidden_swarmd_id, is_worker};
use crate::api::task;
use crate::api::types::node_status::State;
use crate::api::types::{Node, NodeRole};
use crate::identity::{Caller, JoinToken};
use crate::raft::MemberView;
use crate::services::members;
use crate::services::model::restore::host;
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::services::rpc::control::fetch;
use crate::services::rpc::control::lookup::{default_cluster, load_root_ca};
use crate::storage::{By, Query, ReadTx, Source as _, Tx};

/// Pairs a `swarmd` manager with an Engine and dissolves any other pair that either belongs to.
pub(super) fn create(
    tx: &mut Tx,
    manager_id: &str,
    request: &PairEngineRequest,
) -> ControlResult<()> {
    let mut swarmd = fetch::<Node>(tx, manager_id)?;
    let mut engine = fetch::<Node>(tx, &request.engine_id)?;

    // The join address is the manager address through which the Engine joined the cluster.
    let stored_addr = pair::join_addr(&engine).map(str::to_owned);
    let join_addr = match request.join_addr.as_str() {
        "" => None,
        pair::JOIN_ADDR_UNKNOWN if stored_addr.is_some() => stored_addr.as_deref(),
        addr => Some(addr),
    };
    let local_addr = Some(request.local_addr.as_str()).filter(|addr| !addr.is_empty());

    let stored = engine.clone();
    // Until it is paired, an Engine has the source address of its session, which may be private.
    if !request.advertised_ip.is_empty() && is_worker(&engine) {
        let status = engine.status.get_or_insert_default();
        status.addr.clone_from(&request.advertised_ip);
    }

    // If they are already paired, only update the addresses. Each node stores its partner's ID.
    // Check both, because a Docker Engine that leads the cluster erases that ID from any node that
    // it updates.
    if pair::swarmd_id(&engine) == Some(manager_id) && pair::engine_id(&swarmd) == Some(&engine.id)
    {
        pair::set_addresses(&mut engine, join_addr, local_addr);
        if engine != stored {
            tx.update(engine)?;
        }
        return Ok(());
    }

    // A new pair needs a manager, and a node that is not itself the `swarmd` of a pair.
    if swarmd.role() != NodeRole::Manager {
        return Err(ControlError::precondition(format!(
            "cannot pair node {manager_id}: not a manager"
        )));
    }
    if !(is_worker(&engine) || is_docker_engine(&engine)) || pair::engine_id(&engine).is_some() {
        return Err(ControlError::precondition(format!(
            "cannot pair with node {}: not a Docker Engine",
            engine.id
        )));
    }

    // `activate` marks an Engine that has just joined, and so has a new node ID. To keep satisfying
    // placement constraints, it inherits the labels and availability of the previously paired
    // Engine, or else of the `swarmd` node.
    if request.activate {
        let previous = match pair::engine_id(&swarmd) {
            Some(id) => tx.get::<Node>(id)?,
            None => None,
        };
        let availability = request.initial_availability;
        pair::inherit_placement(&mut engine, previous.as_deref(), &swarmd, availability);
    }

    // Detach any former partners, so that none keeps a link to either node.
    if pair::engine_id(&swarmd) != Some(&engine.id) {
        unpair(tx, &mut swarmd)?;
    }
    if pair::swarmd_id(&engine) != Some(manager_id) {
        unpair(tx, &mut engine)?;
    }

    pair::link(&mut swarmd, &mut engine);
    pair::set_addresses(&mut engine, join_addr, local_addr);
    tx.update(swarmd)?;
    tx.update(engine)?;
    Ok(())
}

/// Returns the token with which a new Engine takes over the node of the caller's Engine; see
/// [`host`]. Only the leader's own host may ask, so not even a manager's join token leads to the ID
/// of another node.
pub(super) fn replace_engine(
    tx: &mut Tx,
    caller: &Caller,
    request: &ReplaceEngineRequest,
) -> ControlResult<String> {
    let mut swarmd = fetch::<Node>(tx, &caller.node_id)?;
    restore_link(tx, &mut swarmd)?;
    let refusal = || {
        ControlError::precondition(format!(
            "cannot replace the Engine of node {}: it is no pair that has just restored a backup",
            swarmd.id
        ))
    };
    let engine_id = pair::engine_id(&swarmd).ok_or_else(refusal)?;
    if !caller.local || !host::is_replaceable(&*tx, engine_id)? {
        return Err(refusal());
    }

    let cluster = default_cluster(tx)?;
    let token = JoinToken::generate(load_root_ca(&cluster)?.digest(), cluster.fips);
    let token = token.map_err(ControlError::internal)?;
    let mut engine = fetch::<Node>(tx, engine_id)?;
    host::replace(tx, &engine, token.as_str())?;

    // In a backup that a migration has made, the Engine may still be a manager.
    engine.set_role(NodeRole::Worker);
    let spec = engine.spec.get_or_insert_default();
    spec.set_desired_role(NodeRole::Worker);

    // The first session replaces the Engine's list of managers, so it must not name the old host.
    pair::set_addresses(&mut engine, None, Some(&request.local_addr));
    engine.status.get_or_insert_default().addr = request.advertised_ip.clone();
    tx.update(engine)?;
    Ok(token.as_str().to_owned())
}

/// Links an unpaired `swarmd` to the Engine that still names it. If a salvage has lost the record
/// of `swarmd`, the manager has created it again without that link.
fn restore_link(tx: &mut Tx, swarmd: &mut Node) -> ControlResult<()> {
    if pair::engine_id(swarmd).is_some() {
        return Ok(());
    }

    let nodes = tx.find::<Node>(By::All)?;
    let partner = nodes
        .iter()
        .find(|node| pair::swarmd_id(node) == Some(&swarmd.id));
    if let Some(engine) = partner {
        // The Engine's half of the link is already stored.
        pair::link(swarmd, &mut Node::clone(engine));
        tx.update(swarmd.clone())?;
    }
    Ok(())
}

/// Returns the node that a paired Engine was before it joined again, if its homes have yet to pass on.
/// Otherwise records the Engine's daemon.
///
/// After a leave, the host no longer knows that node, so it is found by the daemon's ID. Hosts that were
/// cloned from one disk have the same ID, so among those the address decides.
pub(super) fn former_node(
    tx: &mut Tx,
    request: &PairEngineRequest,
) -> ControlResult<Option<String>> {
    if !request.former_engine_id.is_empty() && request.former_engine_id != request.engine_id {
        return Ok(Some(request.former_engine_id.clone()));
    }

    if request.activate {
        let earlier = tx.find_records(Query::of_daemon(&request.daemon_id))?;
        let is_unique = earlier.len() == 1;
        let mut left = Vec::new();
        for EngineHost { node_id, .. } in earlier.into_iter().map(|it| it.record) {
            // A node counts as ready for some seconds more, but two hosts cannot have one address.
            let has_left = tx.get::<Node>(&node_id)?.map_or(is_unique, |node| {
                let has_address = node.status().addr == request.advertised_ip;
                pair::effective_role(&node) == NodeRole::Worker as i32
                    && (has_address || (is_unique && !task::is_ready(&node)))
            });
            if has_left && node_id != request.engine_id {
                left.push(node_id);
            }
        }
        if left.len() == 1 {
            return Ok(left.pop());
        }
    }
    record_daemon(tx, &request.engine_id, &request.daemon_id)?;
    Ok(None)
}

/// Records the daemon of a paired Engine, unless that is known or its `swarmd` has not said it.
pub(super) fn record_daemon(tx: &mut Tx, node_id: &str, daemon_id: &str) -> ControlResult<()> {
    let host = EngineHost {
        node_id: node_id.to_owned(),
        daemon_id: daemon_id.to_owned(),
    };
    if !daemon_id.is_empty() && tx.get_record::<EngineHost>(node_id)?.as_ref() != Some(&host) {
        tx.put_record(&host, node_id)?;
    }
    Ok(())
}

/// Marks the former node of an Engine as down. That node will never report again, so waiting for
/// its deadline would only delay the restart of its tasks, after a reboot by two minutes.
pub(super) fn retire(tx: &mut Tx, former_id: &str) -> ControlResult<()> {
    if let Some(mut node) = tx.get::<Node>(former_id)?.map(Arc::unwrap_or_clone) {
        let status = node.status.get_or_insert_default();
        status.set_state(State::Down);
        status.message = pair::DownReason::Retired.encode().to_owned();
        tx.update(node)?;
    }
    Ok(tx.delete_record::<EngineHost>(former_id)?)
}

/// Unlinks `node` and its partner, if it has one. The caller stores or deletes `node`.
pub(super) fn unpair(tx: &mut Tx, node: &mut Node) -> ControlResult<()> {
    if let Some(id) = pair::engine_id(node).or(pair::swarmd_id(node))
        && let Some(partner) = tx.get::<Node>(id)?
    {
        let mut partner = Arc::unwrap_or_clone(partner);
        pair::unlink(&mut partner);
        tx.update(partner)?;
    }
    pair::unlink(node);
    Ok(())
}

/// Calls `remove` on the `swarmd` node of an Engine, if it has one. Errors name the Engine, because
/// the client knows only that ID.
pub(super) fn remove_swarmd<T>(
    tx: &mut Tx,
    engine_id: &str,
    remove: impl FnOnce(&mut Tx, &str) -> ControlResult<T>,
) -> ControlResult<()> {
    let engine = fetch::<Node>(tx, engine_id)?;
    let Some(id) = pair::swarmd_id(&engine) else {
        return Ok(());
    };
    match remove(tx, id) {
        Err(ControlError::FailedPrecondition(reason)) => {
            Err(ControlError::precondition(reason.replace(id, engine_id)))
        }
        result => result.map(drop),
    }
}

/// Returns the Engine that stands for `node` in the merged view, if `node` is a hidden `swarmd`.
pub(super) fn hiding_engine(tx: &ReadTx, node: &Node) -> ControlResult<Option<Node>> {
    let Some(id) = pair::engine_id(node) else {
        return Ok(None);
    };
    let engine = tx.get::<Node>(id)?.map(Arc::unwrap_or_clone);
    Ok(engine.filter(|engine| hidden_swarmd_id(engine).is_some()))
}

/// Returns `node` as clients see it: a paired Engine takes the role and manager status of its
/// `swarmd`.
pub(super) fn merged_view(
    tx: &ReadTx,
    members: &[MemberView],
    mut node: Node,
) -> ControlResult<Node> {
    if let Some(id) = hidden_swarmd_id(&node) {
        let mut swarmd = fetch::<Node>(tx, id)?;
        members::fill_manager_status(members, &mut swarmd);
        node.role = swarmd.role;
        node.spec.get_or_insert_default().desired_role = swarmd.spec().desired_role;
        node.manager_status = swarmd.manager_status;
    }
    Ok(node)
}
