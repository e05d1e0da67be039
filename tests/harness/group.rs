//! A group of `swarmd` managers on this machine.

use super::network::Network;
use super::swarmd::Swarmd;
use super::{TIMEOUT, eventually};
use std::time::{Duration, Instant};
use swarm_manager::api::admin::admin_client::AdminClient;
use swarm_manager::api::admin::{MemberStatus, StatusRequest, StatusResponse};

/// Status is served locally, so a slow response means that the manager is down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Managers that are queried through gRPC and identified by their index in `nodes`.
pub struct Group {
    pub nodes: Vec<Swarmd>,
    /// The fault-injecting network, if used.
    network: Option<Network>,
    /// Extra flags for every manager.
    flags: Vec<String>,
    serves_docker_api: bool,
}

impl Group {
    /// Starts `count` managers that connect to each other directly.
    pub async fn start(count: usize) -> Group {
        Group::start_with_clock_offset(count, 0).await
    }

    /// Starts managers on a fault-injecting network, which puts a proxy in front of each.
    pub async fn start_with_proxies(count: usize) -> Group {
        Group::new(Some(Network::new()))
            .add_managers(count, 0)
            .await
    }

    /// Like [`Group::start_with_proxies`], and each manager serves [`Swarmd::docker_api_socket`].
    pub async fn start_with_docker_api(count: usize) -> Group {
        let mut group = Group::new(Some(Network::new()));
        group.serves_docker_api = true;
        group.add_managers(count, 0).await
    }

    /// Starts managers on a fault-injecting network with a ten-second election timeout.
    pub async fn start_with_slow_elections(count: usize) -> Group {
        let mut group = Group::new(Some(Network::new()));
        group.flags = ["--raft-tick", "1s"].map(str::to_string).into();
        group.add_managers(count, 0).await
    }

    /// Starts managers with their clocks offset by `offset_secs`.
    pub async fn start_with_clock_offset(count: usize, offset_secs: i64) -> Group {
        Group::new(None).add_managers(count, offset_secs).await
    }

    fn new(network: Option<Network>) -> Group {
        Group {
            nodes: Vec::new(),
            network,
            flags: Vec::new(),
            serves_docker_api: false,
        }
    }

    /// Starts `count` managers with their clocks offset by `offset_secs`. The first creates the
    /// cluster, and the others join it.
    async fn add_managers(mut self, count: usize, offset_secs: i64) -> Group {
        let mut address_and_token: Option<(String, String)> = None;
        for _ in 0..count {
            let mut node = self.prepare();
            node.set_clock(offset_secs);
            if let Some((address, token)) = &address_and_token {
                let flags = ["--join-addr", address, "--join-token", token];
                node.flags.extend(flags.map(str::to_string));
            }
            node.spawn();
            node.wait_ready();
            if address_and_token.is_none() {
                address_and_token = Some((self.address(&node), node.token("manager")));
            }
            self.nodes.push(node);
        }
        self.wait_converged().await;
        self
    }

    /// Configures a manager without join flags. It is neither started nor added to `nodes`.
    pub fn prepare(&self) -> Swarmd {
        let mut node = Swarmd::prepare(&[]);
        node.flags.extend(self.flags.iter().cloned());
        node.enable_test_clock();
        if self.serves_docker_api {
            let flag = format!("--listen-docker-api={}", node.docker_api_socket().display());
            node.flags.push(flag);
        }
        if let Some(network) = &self.network {
            let target = node.remote().parse().expect("valid address");
            let address = network.add(&node.state_dir(), target).to_string();
            node.flags
                .extend(["--advertise-remote-api".to_string(), address]);
        }
        node
    }

    /// Returns a manager's advertised address.
    pub fn address(&self, node: &Swarmd) -> String {
        let mut flags = node.flags.iter();
        match flags.find(|flag| *flag == "--advertise-remote-api") {
            Some(_) => flags.next().expect("flag has a value").clone(),
            None => node.remote(),
        }
    }

    /// Kills and restarts a manager, and waits until it is back.
    pub async fn kill_and_restart(&mut self, index: usize) {
        self.nodes[index].kill();
        tokio::task::block_in_place(|| self.nodes[index].start_and_wait_for_socket());
    }

    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("group has proxies")
    }

    /// Returns a manager's status, or `None` if it does not respond.
    pub async fn status(&self, index: usize) -> Option<StatusResponse> {
        status(&self.nodes[index]).await
    }

    /// Waits until a manager returns its status.
    pub async fn wait_status(&self, index: usize) -> StatusResponse {
        let probe = || async { self.status(index).await.ok_or("no response".to_owned()) };
        eventually("get a manager's status", probe).await
    }

    /// Returns the index of the manager that reports itself as leader. If several do, picks the one
    /// with the highest raft term.
    pub async fn leader(&self) -> Option<usize> {
        let mut newest = None;
        for index in 0..self.nodes.len() {
            if let Some(status) = self.status(index).await.filter(|status| status.is_leader) {
                newest = newest.max(Some((status.term, index)));
            }
        }
        newest.map(|(_, index)| index)
    }

    /// Waits for a leader.
    pub async fn wait_leader(&self) -> usize {
        self.wait_leader_among(&(0..self.nodes.len()).collect::<Vec<_>>())
            .await
    }

    /// Waits until one of these managers is the leader.
    pub async fn wait_leader_among(&self, candidates: &[usize]) -> usize {
        let started = Instant::now();
        loop {
            for index in candidates {
                if self
                    .status(*index)
                    .await
                    .is_some_and(|status| status.is_leader)
                {
                    return *index;
                }
            }
            assert!(started.elapsed() < TIMEOUT, "none of {candidates:?} leads");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until all members are reachable voters and have caught up. Returns the leader's index.
    ///
    /// "Caught up" refers to the first commit index that a leader reports during this call, so that
    /// ongoing writes do not prolong the wait.
    pub async fn wait_converged(&self) -> usize {
        let started = Instant::now();
        let mut target_index = None;
        loop {
            let mut last_status = None;
            for index in 0..self.nodes.len() {
                let Some(status) = self.status(index).await.filter(|status| status.is_leader)
                else {
                    continue;
                };
                let target_index = *target_index.get_or_insert(status.commit_index);
                let is_caught_up = |member: &&MemberStatus| {
                    member.reachable && !member.learner && member.match_index >= target_index
                };
                if status.members.iter().filter(is_caught_up).count() == self.nodes.len() {
                    return index;
                }
                last_status = Some(status);
            }
            assert!(
                started.elapsed() < TIMEOUT,
                "the group has not converged: {last_status:?}"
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
