//! Containers that mount a former Docker socket.
//!
//! A file mount holds the inode, not the path. After the socket has been bound anew, such a
//! container reaches nothing, or only the Engine, until it restarts.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tokio::net::UnixStream;
use tonic::transport::Channel;

use crate::api::task::restart_condition;
use crate::api::types::control_client::ControlClient;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::{GetTaskRequest, Task};
use crate::docker_api::proxy::Upstream;
use crate::node::control::RPC_TIMEOUT;
use crate::storage::external::mount_table;

const DOCKER_SOCKET: &str = "/run/docker.sock";

/// Returns the names of the running containers that mount a former Docker socket.
pub async fn stale_containers(engine: &Upstream) -> anyhow::Result<Vec<String>> {
    // Without a manager, no container is killed.
    kill_tasks_with_dead_socket(engine, &[], None).await
}

/// Kills the task containers whose mount of the Docker socket or of `api_sockets` is dead, if
/// `manager` is sure to replace them. Returns the names of all other containers that mount a former
/// socket, except those of jobs: a job ends by itself, and replacing its task would run it again.
pub(crate) async fn kill_tasks_with_dead_socket(
    engine: &Upstream,
    api_sockets: &[PathBuf],
    manager: Option<Channel>,
) -> anyhow::Result<Vec<String>> {
    let sockets = api_sockets.iter().map(PathBuf::as_path);
    let sockets = sockets.chain([Path::new(DOCKER_SOCKET)]);
    let sockets: Vec<PathBuf> = sockets.flat_map(Path::canonicalize).collect();

    let mut names = Vec::new();
    let containers = engine.get("/containers/json").await?;
    for container in containers.as_array().into_iter().flatten() {
        let mounts = container["Mounts"].as_array().into_iter().flatten();
        let is_mounted = |socket: &&PathBuf| {
            // Resolve only likely paths. Any other may be a volume on a disk or share that hangs.
            let sources = mounts
                .clone()
                .map(|mount| Path::new(text(&mount["Source"])));
            let likely = sources.filter(|source| source.file_name() == socket.file_name());
            likely
                .flat_map(Path::canonicalize)
                .any(|path| path == **socket)
        };
        let Some(socket) = sockets.iter().find(is_mounted) else {
            continue;
        };

        // A bind mount keeps the old socket file after that has been replaced. The container's
        // mount table then shows it as deleted.
        let uri = format!("/containers/{}", text(&container["Id"]));
        // The container may exit at any time.
        let details = engine.get(&format!("{uri}/json")).await.unwrap_or_default();
        let process = format!("/proc/{}", details["State"]["Pid"]);
        let mountinfo = tokio::fs::read_to_string(format!("{process}/mountinfo")).await;
        let mountinfo = mountinfo.unwrap_or_default();
        let Some(target) = deleted_mount(&mountinfo, socket) else {
            continue;
        };

        // A former socket may still be served, so connect to it through the container's root.
        let name = text(&details["Name"]).trim_start_matches('/');
        let connected = UnixStream::connect(format!("{process}/root{}", target.display())).await;
        let is_dead = connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
        let task_id = text(&container["Labels"]["com.docker.swarm.task.id"]);
        let task = get_task(manager.clone(), task_id).await;
        if task
            .as_ref()
            .is_some_and(|task| task.job_iteration.is_some())
        {
            continue;
        }

        if is_dead && task.is_some_and(is_replaced) {
            tracing::warn!(name, "replacing task that mounts a dead Docker socket");
            // After a graceful stop it could exit with status 0, and the `on-failure` restart
            // policy would then not replace it.
            if let Err(error) = engine.post(&format!("{uri}/kill"), None).await {
                tracing::warn!(name, %error, "cannot kill container");
            }
        } else {
            names.push(name.to_owned());
        }
    }
    Ok(names)
}

/// Returns a JSON string from the Engine, or an empty one for any other value.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

async fn get_task(manager: Option<Channel>, id: &str) -> Option<Task> {
    let mut request = tonic::Request::new(GetTaskRequest { task_id: id.into() });
    request.set_timeout(RPC_TIMEOUT);
    let response = ControlClient::new(manager?).get_task(request).await;
    response.ok()?.into_inner().task
}

/// Returns whether a task is always replaced after a failure.
fn is_replaced(task: Task) -> bool {
    restart_condition(&task) != RestartCondition::None && task.spec().restart().max_attempts == 0
}

/// Returns the mount point of a deleted file that was named like `socket`. See proc(5).
fn deleted_mount(mountinfo: &str, socket: &Path) -> Option<PathBuf> {
    let suffix = format!("/{}//deleted", socket.file_name()?.display());
    let mut mounts = mount_table::parse(mountinfo).into_iter();
    let mount = mounts.find(|mount| mount.root.to_string_lossy().ends_with(&suffix))?;
    Some(mount.point)
}
