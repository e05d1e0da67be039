//! The quorum of the managers, according to one manager's status.

use swarm_manager::api::admin::{MemberStatus, StatusResponse};

fn voters(status: &StatusResponse) -> impl Iterator<Item = &MemberStatus> {
    status.members.iter().filter(|member| !member.learner)
}

fn quorum_size(status: &StatusResponse) -> usize {
    swarm_manager::raft::quorum(voters(status).count())
}

/// Returns true if the leader and a quorum are reachable. `leader_raft_id` alone does not tell,
/// because it keeps naming a lost leader until the election timeout.
pub fn has_reachable_leader(status: &StatusResponse) -> bool {
    let reachable = || voters(status).filter(|member| member.reachable);
    reachable().any(|member| member.raft_id == status.leader_raft_id)
        && reachable().count() >= quorum_size(status)
}

/// Summarizes how many voters are reachable, and how many are needed.
pub fn text(status: &StatusResponse) -> String {
    let reachable = voters(status).filter(|member| member.reachable).count();
    format!(
        "{reachable} of {} reachable, {} needed",
        voters(status).count(),
        quorum_size(status)
    )
}

/// Explains why there is no leader. Refers to the status's warnings if there are any; otherwise
/// gives the recovery steps if the quorum is lost.
pub fn no_leader_text(status: &StatusResponse) -> String {
    if !status.warnings.is_empty() {
        return "\nThere is no leader; tasks keep running. Resolve the warnings above first. If a \
                majority is permanently lost, see docs/operations.md.\n"
            .to_owned();
    }
    let missing: Vec<String> = voters(status)
        .filter(|member| !member.reachable)
        .map(|member| format!("{} at {}", member.node_id, member.addr))
        .collect();
    if missing.is_empty() {
        return "\nThere is no leader at the moment; the managers are electing one.\n".to_string();
    }
    let (needed, total) = (quorum_size(status), voters(status).count());
    let shortfall = needed.saturating_sub(total - missing.len());
    if shortfall == 0 {
        return format!(
            "\nThere is no leader at the moment. Not reachable: {}.\n",
            missing.join(", ")
        );
    }
    format!(
        "\nThe managers have no quorum: {shortfall} more must come back. Missing: {}.\nUntil then, \
         tasks keep running but the cluster cannot be changed. If the missing managers are \
         permanently lost, run `swarmctl cluster recover`.\n",
        missing.join(", ")
    )
}
