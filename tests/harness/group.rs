//! A group of `swarmd` managers on this machine.

use super::network::Network;
use super::swarmd::Swarmd;
use super::{SOON, eventually};
use std::time::{Duration, Instant};
use swarm_manager::api::admin::admin_client::AdminClient;
use swarm_manager::api::admin::{MemberStatus, StatusRequest, StatusResponse};

/// Managers that run no tasks.
const IDLE: &[&str] = &["--executor", "none"];
/// Status is served locally, so a slow response means that the manager is down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct Group {
    pub nodes: Vec<Swarmd>,
    /// The fault-injecting network, if used.
    network: Option<Network>,
    /// Extra flags for every manager.
    flags: Vec<String>,
}

impl Group {
    /// Starts directly connected managers.
    pub async fn start(count: usize) -> Group {
        Group::start_with(count, None, 0).await
    }

    /// Starts managers on a fault-injecting network.
    pub async fn start_with_proxies(count: usize) -> Group {
        Group::start_with(count, Some(Network::new()), 0).await
    }

    /// Starts managers on a fault-injecting network with a ten-second election timeout.
    pub async fn start_slow(count: usize) -> Group {
        let mut group = Group::new(Some(Network::new()));
        group.flags = ["--raft-tick", "1s"].map(str::to_string).into();
        group.fill(count, 0).await
    }

    /// Starts managers with their clocks offset by `clock_secs`.
    pub async fn start_at(count: usize, clock_secs: i64) -> Group {
        Group::start_with(count, None, clock_secs).await
    }

    async fn start_with(count: usize, network: Option<Network>, clock_secs: i64) -> Group {
        Group::new(network).fill(count, clock_secs).await
    }

    fn new(network: Option<Network>) -> Group {
        Group {
            nodes: Vec::new(),
            network,
            flags: Vec::new(),
        }
    }

    async fn fill(mut self, count: usize, clock_secs: i64) -> Group {
        let group = &mut self;
        let mut join: Option<(String, String)> = None;
        for _ in 0..count {
            let mut node = group.prepare();
            node.set_clock(clock_secs);
            if let Some((address, token)) = &join {
                let flags = ["--join-addr", address, "--join-token", token];
                node.extra.extend(flags.map(str::to_string));
            }
            node.spawn();
            node.wait_ready();
            if join.is_none() {
                join = Some((group.address(&node), node.token("manager")));
            }
            group.nodes.push(node);
        }
        group.wait_converged().await;
        self
    }

    /// Prepares another manager, without join flags.
    pub fn prepare(&self) -> Swarmd {
        let mut node = Swarmd::prepare(IDLE);
        node.extra.extend(self.flags.iter().cloned());
        node.with_clock();
        if let Some(network) = &self.network {
            let target = node.remote().parse().expect("an address");
            let address = network.add(&node.state_dir(), target).to_string();
            node.extra
                .extend(["--advertise-remote-api".to_string(), address]);
        }
        node
    }

    /// Returns a manager's advertised address.
    pub fn address(&self, node: &Swarmd) -> String {
        let mut flags = node.extra.iter();
        match flags.find(|flag| *flag == "--advertise-remote-api") {
            Some(_) => flags.next().expect("an address").clone(),
            None => node.remote(),
        }
    }

    /// Kills and restarts a manager, and waits until it is back.
    pub async fn kill_and_restart(&mut self, at: usize) {
        self.nodes[at].kill();
        tokio::task::block_in_place(|| self.nodes[at].restart_manager());
    }

    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("a fault-injecting network")
    }

    /// Returns a manager's status, or `None` if it does not respond.
    pub async fn status(&self, at: usize) -> Option<StatusResponse> {
        status(&self.nodes[at]).await
    }

    /// Waits until a manager returns its status.
    pub async fn wait_status(&self, at: usize) -> StatusResponse {
        let probe = || async { self.status(at).await.ok_or("no response".to_owned()) };
        eventually("get a manager's status", probe).await
    }

    /// Returns the ready leader with the highest term.
    pub async fn leader(&self) -> Option<usize> {
        let mut found = None;
        for at in 0..self.nodes.len() {
            if let Some(status) = self.status(at).await.filter(|status| status.is_leader) {
                found = found.max(Some((status.term, at)));
            }
        }
        found.map(|(_, at)| at)
    }

    /// Waits for a leader.
    pub async fn wait_leader(&self) -> usize {
        self.wait_leader_among(&(0..self.nodes.len()).collect::<Vec<_>>())
            .await
    }

    /// Waits until one of these managers is the leader.
    pub async fn wait_leader_among(&self, some: &[usize]) -> usize {
        let begin = Instant::now();
        loop {
            for at in some {
                if self
                    .status(*at)
                    .await
                    .is_some_and(|status| status.is_leader)
                {
                    return *at;
                }
            }
            assert!(begin.elapsed() < SOON, "none of {some:?} leads");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until all members are reachable and have reached the commit index first observed.
    /// Returns the leader.
    pub async fn wait_converged(&self) -> usize {
        let begin = Instant::now();
        let mut goal = None;
        loop {
            let mut last = None;
            for at in 0..self.nodes.len() {
                let Some(status) = self.status(at).await.filter(|status| status.is_leader) else {
                    continue;
                };
                let goal = *goal.get_or_insert(status.commit_index);
                let has = |member: &&MemberStatus| {
                    member.reachable && !member.learner && member.match_index >= goal
                };
                if status.members.iter().filter(has).count() == self.nodes.len() {
                    return at;
                }
                last = Some(status);
            }
            assert!(
                begin.elapsed() < SOON,
                "the group has not converged: {last:?}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn status(node: &Swarmd) -> Option<StatusResponse> {
    let call = async {
        let channel = swarm_manager::cli::connect::control_socket(&node.socket()).await;
        let mut admin = AdminClient::new(channel.ok()?);
        let response = admin.status(StatusRequest {}).await.ok()?;
        Some(response.into_inner())
    };
    tokio::time::timeout(STATUS_TIMEOUT, call).await.ok()?
}
