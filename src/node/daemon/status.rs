//! Background work of a running node: publishing its status and keeping it paired with the host's
//! Docker Engine, so that clients see the two as one node.

use std::future::pending;
use std::sync::Weak;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::pairing::Pairing;
use super::pairing::error::PairError;
use crate::api::admin::HostFacts;
use crate::api::roles::Role;
use crate::api::types::Peer;
use crate::docker_api::lifecycle::{Outcome, PAIRING_FAILED, Reply};
use crate::docker_api::{Error, LocalNode, NodeState};
use crate::node::addresses::parse_socket_addr;
use crate::node::{Node, NodeConfig};
use crate::raft::contact::START_PERIOD;

const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between pairing checks, which detect an Engine that was told, through its own
/// socket, to leave the swarm.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The recheck interval in a migration. Only a `swarmd` leader can record the pair, and one may
/// take over at any time.
const MIGRATION_RECHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Number of pairing failures after which a waiting Docker client gets the error.
const FAILURES_BEFORE_REPLY: u32 = 4;

/// The background task of one run of the node.
pub(crate) struct StatusTask<'a> {
    pub node: &'a Node,
    pub config: &'a NodeConfig,
    pub status: &'a watch::Sender<LocalNode>,
    pub pairing: Option<&'a Pairing>,
    /// Whether this node has just joined with a worker token. Only such a token is passed on to the
    /// Engine, which must not become a manager.
    pub has_worker_token: bool,
}

impl StatusTask<'_> {
    /// Runs until dropped. Sends `reply` once the node is registered and paired, or pairing has
    /// failed repeatedly.
    pub(crate) async fn run(self, reply: Option<Reply>) -> ! {
        tokio::select! {
            biased;
            never = self.publish_changes() => never,
            never = self.wait_ready_and_keep_paired(reply) => never,
        }
    }

    /// Keeps the node's status in the Docker API in step with its role, its manager and the list of
    /// managers.
    async fn publish_changes(&self) -> ! {
        let mut manager = self.node.watch_manager();
        let mut remotes = self.node.watch_remotes();
        let mut credentials = self.node.security().subscribe();
        let advertise = self.config.advertise_remote.as_deref();
        let advertise = advertise.and_then(|addr| parse_socket_addr("address", addr).ok());

        loop {
            let role = credentials.borrow_and_update().role();
            let (state, addr, reader) = match manager.borrow_and_update().as_ref() {
                Some(running) => (
                    NodeState::Manager(running.channel.clone()),
                    Some(running.advertise()),
                    running.reader.clone(),
                ),
                None => {
                    let state = state_without_manager(&self.status.borrow().state, role);
                    (state, advertise, Weak::new())
                }
            };

            let peers = remotes.borrow_and_update().clone().into_iter();
            self.status.send_if_modified(|status| {
                status.addr = addr.map(|addr| addr.ip().to_string()).unwrap_or_default();
                status.reader = reader;
                status.managers = peers
                    .map(|remote| Peer {
                        node_id: remote.node_id,
                        addr: remote.addr,
                    })
                    .collect();
                // Notify only on a state change, because subscribers then restart their streams.
                std::mem::replace(&mut status.state, state).swarm_header()
                    != status.state.swarm_header()
            });

            tokio::select! {
                Ok(()) = manager.changed() => {}
                Ok(()) = remotes.changed() => {}
                Ok(()) = credentials.changed() => {}
                else => pending().await,
            }
        }
    }

    async fn wait_ready_and_keep_paired(&self, mut reply: Option<Reply>) -> ! {
        // On failure, `Node::failed` reports the same error.
        if self.node.ready().await.is_err() {
            pending::<!>().await;
        }
        tracing::info!(
            node_id = self.node.security().current().node_id(),
            "node is ready"
        );

        let Some(pairing) = self.pairing else {
            self.respond(&mut reply, Ok(()));
            pending::<!>().await;
        };

        let mut manager = self.node.watch_manager();
        let ready_at = Instant::now();
        let mut failures = 0;
        let mut bypassed_plugins = Vec::new();
        loop {
            // A manager may take long to start, which is not a failure to pair.
            while manager.borrow_and_update().is_none()
                && self.node.security().current().role() == Role::Manager
            {
                tokio::time::sleep(START_POLL_INTERVAL).await;
            }

            // Try to pair, and publish the result. Warn of bypassed plugins only when they change.
            let paired = self.pair(pairing).await;
            if paired.is_ok() {
                let plugins = pairing.authorization_plugins();
                if !plugins.is_empty() && plugins != bypassed_plugins {
                    tracing::warn!(
                        ?plugins,
                        "swarm commands bypass the Engine's authorization plugins"
                    );
                }
                bypassed_plugins = plugins;
            }
            self.publish_pairing(paired.as_ref().err(), &bypassed_plugins);

            // Retry forever, but let the waiting client go after a few failures, or at once if only
            // the operator can help.
            if let Err(error) = paired {
                let known = error.downcast_ref::<PairError>();
                let needs_operator = matches!(known, Some(PairError::CaKeyLocked));

                // An election needs no action. Neither does an Engine that starts after `swarmd` at
                // boot, or a manager that a demotion has stopped during the attempt.
                let is_expected = match known {
                    Some(PairError::Unconfirmed(_)) => true,
                    Some(_) => false,
                    None => ready_at.elapsed() < START_PERIOD || self.is_between_roles(),
                };
                let error = format!("{error:#}");
                if is_expected {
                    tracing::info!(error, "cannot pair with the Docker Engine yet");
                } else {
                    tracing::warn!(error, "cannot pair with the Docker Engine");
                }

                failures += 1;
                if needs_operator || failures == FAILURES_BEFORE_REPLY {
                    let message = format!("cannot pair with the Docker Engine: {error}");
                    self.respond(&mut reply, Err(Error::new(PAIRING_FAILED, message)));
                }
                tokio::time::sleep(RETRY_DELAY_MAX.min(RETRY_DELAY * failures)).await;
                continue;
            }

            failures = 0;
            self.respond(&mut reply, Ok(()));

            // Pair again when the manager or the Engine restarts, and periodically.
            let channel = self.node.manager().map(|running| running.channel.clone());
            tokio::select! {
                Ok(()) = manager.changed() => {}
                never = pairing.check_volumes(channel.clone()) => match never {},
                () = pairing.watch_engine(channel) => tokio::time::sleep(RETRY_DELAY).await,
                () = tokio::time::sleep(RECHECK_INTERVAL) => {}
                () = tokio::time::sleep(MIGRATION_RECHECK_INTERVAL), if pairing.is_migrating() => {}
            }
        }
    }

    /// Returns whether the node has a manager's certificate, but runs no manager.
    fn is_between_roles(&self) -> bool {
        self.node.manager().is_none() && self.node.security().current().role() == Role::Manager
    }

    /// Gives the result of a pairing attempt to `docker info` and `swarmctl doctor`.
    fn publish_pairing(&self, error: Option<&anyhow::Error>, bypassed_plugins: &[String]) {
        let known = error.and_then(|error| error.downcast_ref::<PairError>());
        let error = error.filter(|_| !matches!(known, Some(PairError::Unconfirmed(_))));
        let warning = error.map(|error| match known.and_then(PairError::advice) {
            Some(advice) => format!("{error:#}; {advice}"),
            None => format!("{error:#}"),
        });
        self.update_silently(|status| status.pairing_error = warning);

        if let Some(running) = self.node.manager() {
            *running.host_facts.lock() = HostFacts {
                pairing_error: error.map(|error| format!("{error:#}")).unwrap_or_default(),
                pairing_command: known.and_then(PairError::command),
                missing_data_root: match known {
                    Some(PairError::DataRootMissing(missing)) => Some(missing.clone()),
                    _ => None,
                },
                stale_address: self.pairing.and_then(Pairing::stale_address),
                engine_socket: self.pairing.map(Pairing::engine_socket),
                stale_mounts: self.status.borrow().stale_mounts.clone(),
                bypassed_plugins: bypassed_plugins.to_vec(),
            };
        }
    }

    /// Makes one pairing attempt. Then checks the containers that mount the Docker socket.
    async fn pair(&self, pairing: &Pairing) -> anyhow::Result<()> {
        // Do not hold the `RunningManager`: its open database would block a manager restart.
        let manager = self
            .node
            .manager()
            .map(|running| (running.channel.clone(), running.advertise()));

        // Only a manager forms a pair. On a worker, the Engine just has to be in the swarm.
        let engine_id = match manager {
            Some((channel, addr)) => {
                let node_id = self.node.security().current().node_id().to_owned();
                Some(pairing.pair(channel, &node_id, addr, self.config).await?)
            }
            None if self.has_worker_token => {
                pairing
                    .join_as_worker(self.config, self.node.security())
                    .await?
            }
            None if self.node.security().current().role() == Role::Worker => {
                pairing.check_joined().await?;
                None
            }
            None => anyhow::bail!("the manager has stopped"),
        };

        if let Some(engine_id) = engine_id.filter(|id| *id != self.status.borrow().id) {
            tracing::info!(engine_id, "paired with the Docker Engine");
            self.update_silently(|status| status.id = engine_id);
        }

        // A failure here is not a failure to pair.
        let manager = self.node.manager().map(|running| running.channel.clone());
        match pairing.kill_tasks_with_dead_socket(manager).await {
            Ok(names) => self.update_silently(|status| status.stale_mounts = names),
            Err(error) => tracing::warn!(%error, "cannot check the mounts of the Docker socket"),
        }
        Ok(())
    }

    /// Changes the status without waking its subscribers, which would restart their streams.
    fn update_silently(&self, change: impl FnOnce(&mut LocalNode)) {
        self.status.send_if_modified(|status| {
            change(status);
            false
        });
    }

    fn respond(&self, reply: &mut Option<Reply>, result: Result<(), Error>) {
        if let Some(reply) = reply.take() {
            let node_id = self.status.borrow().id.clone();
            let _ = reply.send(result.map(|()| Outcome {
                node_id,
                ..Outcome::default()
            }));
        }
    }
}

/// Returns the state of a node that runs no manager and whose certificate has `role`. Like Docker,
/// a node stays active while it is being promoted or demoted.
fn state_without_manager(previous: &NodeState, role: Role) -> NodeState {
    match (previous, role) {
        (NodeState::Pending, Role::Manager) => NodeState::Pending,
        _ => NodeState::Worker,
    }
}

#[cfg(test)]
mod tests {
    use tonic::transport::Endpoint;

    use super::*;

    #[tokio::test]
    async fn node_stays_active_while_its_role_changes() {
        let next = |previous, role| state_without_manager(&previous, role).swarm_header();
        let channel = Endpoint::from_static("http://localhost").connect_lazy();
        // A demoted manager stops before it gets a worker's certificate.
        let demoted = NodeState::Manager(channel);
        assert_eq!(next(demoted, Role::Manager), "active/worker");
        assert_eq!(next(NodeState::Worker, Role::Manager), "active/worker");
        assert_eq!(next(NodeState::Pending, Role::Worker), "active/worker");
        assert_eq!(next(NodeState::Pending, Role::Manager), "pending");
    }
}
