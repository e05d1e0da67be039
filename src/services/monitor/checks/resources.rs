//! Checks of the resources that tasks need: nodes, network addresses and cluster volumes.

use super::{CLUSTER, Checks};
use crate::api::findings::Severity::Warning;
use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State;
use crate::services::model::remedy::{ManagerRemedy, NodeRef, Remedy};
use crate::services::monitor::drivers::{VolumeFacts, VolumeFault};
use crate::services::monitor::kinds::Kind;
use crate::services::rpc::dispatcher::Duplicate;

pub(super) fn check_cluster_volumes(checks: &mut Checks<'_>) {
    for VolumeFacts { name, fault } in &checks.facts.workload.faulty_volumes {
        match fault {
            VolumeFault::Failing { error, remedies } => {
                checks.add(Kind::VolumeFailed, Warning, name, error, remedies.clone());
            }
            VolumeFault::InvalidMode => {
                let message = format!(
                    "volume {name} has scope multi with sharing none, for which CSI has no \
                     access mode"
                );
                let fix = [Remedy::RecreateVolume {
                    volume: name.clone(),
                }];
                checks.add(Kind::VolumeInvalid, Warning, name, message, fix);
            }
        }
    }
}

/// Reports down nodes. Skips drained ones, and unreachable managers, which `check_member` reports.
pub(super) fn check_nodes(checks: &mut Checks<'_>) {
    // Without a leader, the nodes' states are out of date and none can be removed.
    if checks.facts.raft_status().leader_raft_id == 0 {
        return;
    }

    let members = &checks.facts.raft_status().members;
    for (id, node) in &checks.facts.workload.nodes {
        let member_id = node.swarmd_id.as_ref().unwrap_or(id);
        let member = members.iter().find(|member| member.node_id == *member_id);
        if node.state != State::Down || node.availability == Availability::Drain {
            continue;
        }

        // Starting Docker would not help an Engine that lacks its data, or needs a command before it
        // can join. `check_host` reports those.
        let has_own_remedy = checks
            .facts
            .managers()
            .any(|manager| manager.status.node_id == *member_id && manager.has_pairing_remedy());
        if has_own_remedy {
            continue;
        }

        // The remedy depends on the node's role. If a pair's manager is reachable, only its Engine
        // is down.
        let down = NodeRef {
            id: id.clone(),
            name: node.name.clone(),
        };
        let remove = Remedy::RemoveNode { node: down.clone() };
        let (kind, message, fix) = match member {
            Some(member) if !member.reachable => continue,
            Some(_) if node.swarmd_id.is_some() => (
                Kind::EngineDown,
                format!(
                    "the Docker Engine of manager {} reaches no manager",
                    node.name
                ),
                vec![Remedy::from(ManagerRemedy::StartEngine)],
            ),
            None if node.is_manager => (
                Kind::FormerManagerDown,
                format!("former manager {} is down or fenced", node.name),
                vec![ManagerRemedy::RejoinFormer.into(), remove],
            ),
            None if node.is_shut_out => (
                Kind::NodeDown,
                format!(
                    "node {} is down: it was demoted while it was locked or away, so its Engine's \
                     key is refused",
                    node.name
                ),
                vec![Remedy::ReplaceEngineKey { id: id.clone() }],
            ),
            _ => (
                Kind::NodeDown,
                format!("node {} is down", node.name),
                vec![Remedy::StartNode { node: down }, remove],
            ),
        };
        checks.add(kind, Warning, &node.name, message, fix);
    }
}

pub(super) fn check_copied_nodes(checks: &mut Checks<'_>) {
    for node in checks.facts.workload.nodes.values() {
        let Some(Duplicate { original, copy }) = &node.duplicate else {
            continue;
        };

        let name = &node.name;
        let message = format!(
            "node {name} has run at {original} and at {copy}, so its disk was copied; only \
             {original} gets tasks"
        );

        // The copy of a manager has no running `swarmd` that could serve `docker swarm leave`.
        let addr = copy.clone();
        let fix = if node.is_manager {
            vec![Remedy::from(ManagerRemedy::TurnOffCopy { addr })]
        } else {
            vec![Remedy::RejoinCopy { addr }, Remedy::KeepCopy]
        };
        checks.add(Kind::NodeCopied, Warning, name, message, fix);
    }
}

pub(super) fn check_addresses(checks: &mut Checks<'_>) {
    let facts = checks.facts;
    for network in facts.leader().iter().flat_map(|leader| &leader.networks) {
        let name = &network.name;
        let free = network.free;
        let size = network.used.saturating_add(free);
        if free <= size / 10 {
            let message = format!("network {name} has {free} of {size} addresses free");
            let down_workers = facts.workload.down_workers.get(name).copied();
            let fix = Remedy::for_addresses(down_workers.unwrap_or(0));
            checks.add(Kind::AddressesLow, Warning, name, message, fix);
        }
    }

    for name in facts
        .leader()
        .iter()
        .flat_map(|leader| &leader.services_sharing_addresses)
    {
        let message = format!("a task of service {name} shares its address with another task");
        let fix = [Remedy::Restart {
            service: name.clone(),
        }];
        checks.add(Kind::AddressConflict, Warning, name, message, fix);
    }

    if facts.workload.pool_used * 10 > facts.workload.pool_size * 9 {
        let message = "over 90% of the default address pool is in use";
        let fix = [Remedy::FreeSubnets];
        checks.add(Kind::AddressesLow, Warning, CLUSTER, message, fix);
    }
}
