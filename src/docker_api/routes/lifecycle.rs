//! `/swarm/init`, `/swarm/join`, `/swarm/leave` and `/swarm/unlock`.

use std::time::Duration;

use axum::response::Response;
use serde_json::Value;

use super::Context;
use super::response::{empty, json};
use crate::api::types::node_spec::Availability;
use crate::api::types::raft_member_status::Reachability;
use crate::api::types::{ClusterSpec, UpdateClusterRequest};
use crate::docker_api::error::{Error, Result};
use crate::docker_api::lifecycle::{ClusterOptions, Command, NodeOptions, Outcome, PAIRING_FAILED};
use crate::docker_api::models::{self, Codec as _, Input, Prefix, read_body};
use crate::docker_api::request::{ApiVersion, Call};
use crate::docker_api::state::NodeState;

const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of the other commands, which may stop the node's tasks or replay its raft log.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
/// Attempts to store the spec after `init`. The new leader also writes to the cluster object, which
/// may cause version conflicts.
const SPEC_UPDATE_ATTEMPTS: u32 = 5;
const SPEC_UPDATE_BACKOFF: Duration = Duration::from_millis(200);

/// Serves `POST /swarm/{verb}`.
pub(crate) async fn serve(cx: &Context, call: &Call, verb: &str) -> Result<Response> {
    // Docker's timeout message, at the end of this function, differs for `join`.
    let (timeout, timeout_message_middle) = match verb {
        "join" => (JOIN_TIMEOUT, "node joined. The attempt to join the swarm"),
        _ => (COMMAND_TIMEOUT, "the operation completed. It"),
    };

    // `init` and `join` run detached, so that neither the timeout nor a disconnect leaves them half
    // done.
    let operation = async {
        match verb {
            "init" => {
                let command = read_body(call, decode_init)?;
                return detached(init(cx.clone(), command, call.json()?, call.version)).await;
            }
            "join" => detached(start_node(cx.clone(), read_body(call, decode_join)?)).await?,
            "leave" => leave(cx, call.flag("force")).await?,
            _ => {
                cx.lifecycle
                    .execute(read_body(call, decode_unlock)?)
                    .await?
            }
        };
        Ok(empty())
    };

    tokio::time::timeout(timeout, operation)
        .await
        .map_err(|_| {
            Error::unavailable(format!(
                "Timeout was reached before {timeout_message_middle} will continue in the \
                 background. Use the \"docker info\" command to see the current swarm status of \
                 your node."
            ))
        })?
}

/// Runs the steps of an operation to their end, even if the client disconnects or times out.
async fn detached<T: Send + 'static>(
    operation: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let result = tokio::spawn(operation).await;
    result.map_err(|error| Error::internal(error.to_string()))?
}

/// Executes a command that starts the node. A new node that cannot be paired leaves again, because
/// it could run no containers. A recovered one keeps its state and keeps trying, and so does a
/// joined one that cannot be demoted: the other managers need its vote.
async fn start_node(cx: Context, command: Command) -> Result<Outcome> {
    let undo = match command {
        Command::Init(..) => Some(Command::Leave { force: true }),
        Command::Join { .. } => Some(Command::Leave { force: false }),
        _ => None,
    };
    let error = match cx.lifecycle.execute(command).await {
        Err(error) if error.status == PAIRING_FAILED => error,
        outcome => return outcome,
    };
    if let Some(undo) = undo
        && cx.lifecycle.execute(undo).await.is_ok()
    {
        return Err(Error::internal(error.message));
    }
    Err(Error::internal(format!("the node is running, but {error}")))
}

async fn init(cx: Context, command: Command, body: Value, version: ApiVersion) -> Result<Response> {
    let is_new_cluster = matches!(command, Command::Init(..));
    let outcome = start_node(cx.clone(), command).await?;

    for attempt in 1.. {
        match apply_spec(&cx, &body, version).await {
            Ok(()) => break,
            Err(error) if error.status.is_server_error() && attempt < SPEC_UPDATE_ATTEMPTS => {
                tokio::time::sleep(SPEC_UPDATE_BACKOFF * attempt).await;
            }
            Err(error) if is_new_cluster && error.status.is_client_error() => {
                // The spec was rejected, so undo the init.
                cx.lifecycle.execute(Command::Leave { force: true }).await?;
                return Err(error);
            }
            Err(error) => {
                let message = format!("the cluster is running, but its spec was not set: {error}");
                return Err(Error::new(error.status, message));
            }
        }
    }
    Ok(json(&outcome.node_id))
}

/// Merges the spec of an init request into the cluster's. Omitted settings keep their values.
/// Autolock is never disabled and `force_rotate` never lowered, so that `--force-new-cluster` does
/// not remove the unlock key or rotate the root CA by accident.
async fn apply_spec(cx: &Context, body: &Value, version: ApiVersion) -> Result<()> {
    let client = cx.client()?;
    let cluster = client.cluster().await?;
    let current = cluster.spec.unwrap_or_default();
    let mut spec = current.clone();
    models::merge_cluster_spec(&mut spec, Input::new(body, version).field("Spec"))?;

    if current.encryption_config().auto_lock_managers {
        spec.encryption_config = current.encryption_config;
    }
    if let (Some(new), Some(old)) = (&mut spec.ca_config, &current.ca_config) {
        new.force_rotate = new.force_rotate.max(old.force_rotate);
        if new.external_cas.is_empty() {
            new.external_cas.clone_from(&old.external_cas);
        }
    }
    if spec.task_defaults().log_driver.is_none() {
        spec.task_defaults.clone_from(&current.task_defaults);
    }

    if spec != current {
        let request = UpdateClusterRequest {
            cluster_id: cluster.id,
            cluster_version: cluster.meta.and_then(|meta| meta.version),
            spec: Some(spec),
            rotation: None,
        };
        client.control().update_cluster(request).await?;
    }
    Ok(())
}

async fn leave(cx: &Context, force: bool) -> Result<Outcome> {
    if !force && matches!(cx.node.borrow().state, NodeState::Locked) {
        return Err(Error::unavailable(
            "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this \
             message.",
        ));
    }
    // Only a manager has a client.
    if !force && let Ok(client) = cx.client() {
        let (nodes, _) = client.managers_and_node_count().await.unwrap_or_default();
        let managers = nodes.iter().filter_map(|node| node.manager_status.as_ref());
        let reachable = managers
            .clone()
            .filter(|m| m.reachability() == Reachability::Reachable);
        return Err(manager_cannot_leave(reachable.count(), managers.count()));
    }
    cx.lifecycle.execute(Command::Leave { force }).await
}

/// Returns Docker's error for a manager that leaves without `--force`. `total` is 0 if unknown.
fn manager_cannot_leave(reachable: usize, total: usize) -> Error {
    const RECOVERY: &str = "The only way to restore a swarm that has lost consensus is to \
        reinitialize it with `--force-new-cluster`. Use `--force` to suppress this message.";

    let remaining = reachable.saturating_sub(1);
    let consequence = match total {
        0 => format!("Doing so may lose the consensus of your cluster. {RECOVERY}"),
        1 => "Removing the last manager erases all current state of the swarm. Use `--force` to \
              ignore this message. "
            .to_owned(),
        _ if remaining <= total / 2 => format!(
            "Removing this node leaves {remaining} managers out of {total}. Without a Raft quorum \
             your swarm will be inaccessible. {RECOVERY}"
        ),
        _ => RECOVERY.to_owned(),
    };

    Error::unavailable(format!(
        "You are attempting to leave the swarm on a node that is participating as a manager. \
         {consequence}"
    ))
}

fn decode_init(input: Input) -> Result<Command> {
    // Only validates the spec; `apply_spec` stores it once the cluster runs.
    models::merge_cluster_spec(&mut ClusterSpec::default(), input.field("Spec"))?;
    let node = decode_node(&input)?;
    let cluster = ClusterOptions {
        autolock: input.field("AutoLockManagers").decode()?,
        address_pools: Prefix.read(input.since(39), "DefaultAddrPool")?,
        subnet_size: input.field("SubnetSize").since(39).decode()?,
        data_path_port: input.field("DataPathPort").since(40).decode()?,
    };
    if input.field("ForceNewCluster").decode()? {
        return Ok(Command::ForceNewCluster(Some(node)));
    }
    Ok(Command::Init(node, cluster))
}

fn decode_join(input: Input) -> Result<Command> {
    Ok(Command::Join {
        node: decode_node(&input)?,
        managers: input.field("RemoteAddrs").decode()?,
        token: input.field("JoinToken").decode()?,
    })
}

fn decode_node(input: &Input) -> Result<NodeOptions> {
    let availability: String = input.field("Availability").decode()?;
    let availability = if availability.is_empty() {
        None
    } else {
        Availability::try_from(models::AVAILABILITY.decode(input.field("Availability"))?).ok()
    };
    Ok(NodeOptions {
        listen_addr: input.field("ListenAddr").decode()?,
        advertise_addr: input.field("AdvertiseAddr").decode()?,
        data_path_addr: input.field("DataPathAddr").decode()?,
        availability,
    })
}

fn decode_unlock(input: Input) -> Result<Command> {
    input.field("UnlockKey").decode().map(Command::Unlock)
}
