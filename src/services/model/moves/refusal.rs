//! The reasons why a move does not begin or go on.

use crate::services::model::budget::Shortage;
use crate::services::model::remedy::{NodeRef, Remedy};
use crate::storage::StoreError;

#[derive(Debug)]
pub(crate) enum MoveError {
    Refused(Box<Refusal>),
    Store(StoreError),
}

impl From<Refusal> for MoveError {
    fn from(refusal: Refusal) -> MoveError {
        MoveError::Refused(refusal.into())
    }
}

impl From<StoreError> for MoveError {
    fn from(error: StoreError) -> MoveError {
        MoveError::Store(error)
    }
}

/// The cause and the remedy. In the client, the text follows "cannot move REPLICA: ".
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("there is no service {0}; see `swarmctl service ls`")]
    NoService(String),
    #[error("only a replicated service can move; a job follows the services whose data it mounts")]
    NotReplicated,
    #[error("it has several replicas; name one, as in {0}.1")]
    NoSlot(String),
    #[error(
        "no node is recorded as having its data (see `swarmctl volume ls`); to place a service \
         without such data, use a constraint or `swarmctl service rebalance`"
    )]
    NoHome,
    #[error("its volumes are on several nodes; see `swarmctl service explain {0}`")]
    SeveralHomes(String),
    #[error("service {0} has its database in a volume without a name, which no new task gets; {1}")]
    Anonymous(String, Remedy),
    #[error(
        "the name {0} stands for another one on each node; copy the data by hand, and add a \
         constraint `node.hostname==NODE`"
    )]
    NameByNode(String),
    #[error(
        "{0} replicas or mounts would have to move, which is more than {1}; scale down the readers first"
    )]
    TooMany(usize, usize),
    #[error("its data is on node {}, which is {state}; {remedy}", node.name)]
    SourceLost {
        node: NodeRef,
        state: &'static str,
        remedy: Remedy,
    },
    #[error("{0} is not yet known to have its data; see `swarmctl doctor`")]
    Awaited(String),
    #[error("node {} is {state}; {remedy}", node.name)]
    TargetClosed {
        node: NodeRef,
        state: &'static str,
        remedy: Remedy,
    },
    #[error(
        "node {0} is not connected; repeat the command once `docker node ls` shows it as ready"
    )]
    NotConnected(String),
    #[error("there is no node {0}; see `docker node ls`")]
    NoNode(String),
    #[error(
        "service {service} needs a node label that node {} lacks; run `swarmctl node update \
         --label-add {label} {}` and repeat the move; afterwards, that label can be removed from \
         node {from}",
        node.name, node.id
    )]
    LacksLabel {
        service: String,
        label: String,
        node: NodeRef,
        from: String,
    },
    #[error("a constraint of service {service} excludes node {node}; {remedy}")]
    Excluded {
        service: String,
        node: String,
        remedy: Remedy,
    },
    #[error(
        "node {node} cannot run {replica}: {reason}; choose another node, or remove that cause"
    )]
    Unfit {
        replica: String,
        node: String,
        reason: String,
    },
    #[error("{replica} has its own data in {data} on node {}; choose another node, or {remedy}", node.name)]
    Occupied {
        replica: String,
        data: String,
        node: NodeRef,
        remedy: Remedy,
    },
    #[error("{0}; repeat the command once that replica is available")]
    Budget(Shortage),
    #[error(
        "{0} replicas of service {1} would be down together, which its label \
         swarmmanager.max-unavailable forbids; give each its own volume or directory"
    )]
    BeyondBudget(usize, String),
    #[error("the move of {name} to node {target} has not ended; {remedy}")]
    OtherMove {
        name: String,
        target: String,
        remedy: Remedy,
    },
    #[error(
        "manager {0} does not run swarmd 0.11 or newer, and would ignore the move; upgrade it first"
    )]
    OldManager(String),
    #[error("the cluster is paused after a restore; {}", Remedy::Resume)]
    Paused,
    #[error("its mounts or their records have changed since the command began; repeat the command")]
    Changed,
    #[error("another command has taken the move over, or has ended it")]
    TakenOver,
}
