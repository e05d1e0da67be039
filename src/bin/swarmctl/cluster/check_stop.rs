//! `swarmctl cluster check-stop`, which the package runs before it stops a manager for good.

use std::path::Path;

use anyhow::{Context as _, bail, ensure};

use swarm_manager::api::admin::admin_client::AdminClient;
use swarm_manager::api::admin::{StatusRequest, StatusResponse};
use swarm_manager::cli::connect::control_socket;
use swarm_manager::raft::{QuorumStatus, contact, is_healthy};

const UNKNOWN: &str = "cannot tell whether the cluster needs this manager";

pub async fn run(socket: &Path) -> anyhow::Result<()> {
    // A worker or a stopped manager has no control socket.
    let Ok(channel) = control_socket(socket).await else {
        return Ok(());
    };
    let status = AdminClient::new(channel).status(StatusRequest {}).await;
    check(status.context(UNKNOWN)?.get_ref())
}

fn check(status: &StatusResponse) -> anyhow::Result<()> {
    ensure!(
        !status.locked,
        "{UNKNOWN}: it is locked; run `swarmctl unlock`"
    );

    // Stopping is safe if this manager takes no part in elections, or the other healthy voters are
    // a quorum.
    let mut voters = status.members.iter().filter(|member| !member.learner);
    let is_voter = voters.clone().any(|voter| voter.raft_id == status.raft_id);
    let stay_up = voters
        .clone()
        .map(|voter| is_healthy(voter) && voter.raft_id != status.raft_id);
    if !is_voter || status.fenced || QuorumStatus::of(stay_up).has_quorum() {
        return Ok(());
    }

    ensure!(
        !contact::is_starting(status),
        "{UNKNOWN}: it is starting; try again in a few seconds"
    );

    // Name what must happen before a demotion can succeed.
    let quorum = QuorumStatus::from(status);
    let preparation = if quorum.voters == 1 {
        "add another manager, then "
    } else if quorum.reachable < quorum.voters {
        "start the other managers, then "
    } else if !voters.all(is_healthy) {
        "repair the managers that `swarmctl doctor` names, then "
    } else {
        ""
    };
    bail!(
        "cannot stop this manager: the cluster has no quorum without it ({quorum}); \
         {preparation}run `swarmctl node demote --wait {}`",
        status.host_id
    )
}

#[cfg(test)]
mod tests {
    use swarm_manager::api::admin::MemberStatus;

    use super::*;

    #[test]
    fn only_a_needed_voter_is_refused() {
        // This manager comes first. A voter is `v`, `-` if it is down, or `s` if it is stalled. A
        // learner is `l`.
        for (members, may_stop) in [
            ("v", false),
            ("vv", false),
            ("vvl", false),
            ("vvv", true),
            ("vv-", false),
            ("vvs", false),
            ("svv", true),
            ("v--", false),
            ("lvv-", true),
            ("vvvv-", true),
        ] {
            let member = |(kind, raft_id)| MemberStatus {
                raft_id,
                learner: kind == 'l',
                reachable: kind != '-',
                stalled: kind == 's',
                ..Default::default()
            };
            let status = StatusResponse {
                raft_id: 1,
                members: members.chars().zip(1..).map(member).collect(),
                ..Default::default()
            };
            assert_eq!(check(&status).is_ok(), may_stop, "{members}");
        }
    }
}
