//! Launching of the shim, the process that supervises a task. The I/O in this module is blocking.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use super::error::{fatal, io_error, temporary};
use super::plan::Plan;
use super::record::{HostPort, ProcessHandle};
use super::shim::{LaunchRequest, LaunchResponse, encode_request};
use super::spawn::{DetachMode, Spawn, UserIds};
use super::users::Users;
use super::workspace::Workspace;
use super::{ExecutorState, cgroup};
use crate::agent::exec::TaskError;
use crate::api::types::Task;
use crate::api::types::port_config::Protocol;

/// Timeout for the shim's response. The shim syncs its records to disk before it responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Fallback when the agent has no `PATH`.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Starts a shim for the task and returns its response.
pub(crate) fn launch(
    executor: &ExecutorState,
    workspace: &Workspace,
    task: &Task,
    plan: &Plan,
) -> Result<LaunchResponse, TaskError> {
    let ports = choose_ports(plan.ports.clone()).map_err(io_error("find a free port"))?;
    let key = executor.key.log_key(&workspace.id).map_err(fatal)?;
    let request = LaunchRequest {
        task_id: workspace.id.clone(),
        control: workspace.control.0.clone(),
        argv: plan.argv.clone(),
        env: environment(executor, workspace, task, plan, &ports),
        dir: working_dir(workspace, plan),
        ids: resolve_user(plan)?,
        limits: plan.ulimits.clone(),
        cgroups: cgroup::task_cgroups(&workspace.id),
        stop_signal: plan.stop_signal,
        grace: plan.grace,
        ports,
        log_key: key.expose().to_vec(),
    };
    let request = encode_request(&request).map_err(fatal)?;
    spawn_shim(executor, &request).map_err(|error| match error.kind() {
        // The shim may have started the task anyway. The retry finds out from the shim's record.
        io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => {
            temporary(format!("no response from the shim: {error}"))
        }
        _ => temporary(format!("cannot start the shim: {error}")),
    })
}

fn spawn_shim(executor: &ExecutorState, request: &[u8]) -> io::Result<LaunchResponse> {
    let (mut ours, theirs) = UnixStream::pair()?;
    let shim = &executor.config.shim;
    let child = Spawn {
        arg0: Some("swarmd-shim".into()),
        args: shim.args.iter().map(Into::into).collect(),
        env: shim.env.clone(),
        stdin: Stdio::from(OwnedFd::from(theirs)),
        detach: DetachMode::Session,
        ..Spawn::new(&shim.program)
    }
    .start()?;
    reap_later(child);
    ours.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    ours.write_all(request)?;
    let mut response = Vec::new();
    ours.read_to_end(&mut response)?;
    if response.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(serde_json::from_slice(&response)?)
}

/// Reaps the shim in the background when it exits, so that it does not remain a zombie.
fn reap_later(mut child: Child) {
    let handle = ProcessHandle::of_child(&child);
    tokio::spawn(async move {
        if let Ok(handle) = handle
            && handle.exited().await.is_ok()
        {
            // The child has exited, so this does not block.
            let _ = child.wait();
        }
    });
}

/// Returns the complete environment of a task's process.
pub(crate) fn environment(
    executor: &ExecutorState,
    workspace: &Workspace,
    task: &Task,
    plan: &Plan,
    ports: &[HostPort],
) -> Vec<(String, String)> {
    let path = std::env::var("PATH").unwrap_or_else(|_| DEFAULT_PATH.to_owned());
    let mut env = std::collections::BTreeMap::from([("PATH".to_owned(), path)]);
    env.extend(plan.env.iter().cloned());
    let text = |path: PathBuf| path.to_string_lossy().into_owned();
    let swarm_vars = [
        ("SWARM_TASK_ID", task.id.clone()),
        ("SWARM_TASK_NAME", plan.context.task_name.clone()),
        ("SWARM_SERVICE_NAME", plan.context.service_name.clone()),
        ("SWARM_NODE_ID", executor.config.node_id.clone()),
        ("SWARM_TASK_DIR", text(workspace.dir.clone())),
        ("SWARM_SECRETS_DIR", text(workspace.dir.join("secrets"))),
    ];
    env.extend(swarm_vars.map(|(name, value)| (name.to_owned(), value)));
    for port in ports {
        let name = format!("SWARM_PORT_{}", port.target);
        env.entry(name)
            .or_insert_with(|| port.published.to_string());
    }
    env.into_iter().collect()
}

/// Returns the spec's working directory, or else the task's own directory.
pub(crate) fn working_dir(workspace: &Workspace, plan: &Plan) -> PathBuf {
    plan.dir.clone().unwrap_or_else(|| workspace.dir.clone())
}

/// Chooses a free host port wherever the spec sets none. The task binds its ports itself.
fn choose_ports(mut ports: Vec<HostPort>) -> io::Result<Vec<HostPort>> {
    // The sockets stay open until the end, so that no port is chosen twice.
    let mut sockets: Vec<OwnedFd> = Vec::new();
    for port in ports.iter_mut().filter(|port| port.published == 0) {
        let (addr, socket) = if port.protocol == Protocol::Udp as i32 {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            (socket.local_addr()?, socket.into())
        } else {
            let listener = TcpListener::bind("0.0.0.0:0")?;
            (listener.local_addr()?, listener.into())
        };
        port.published = addr.port().into();
        sockets.push(socket);
    }
    Ok(ports)
}

/// Resolves the task's user and groups. Returns `None` to keep the agent's.
pub(crate) fn resolve_user(plan: &Plan) -> Result<Option<UserIds>, TaskError> {
    if plan.user.is_empty() && plan.groups.is_empty() {
        return Ok(None);
    }
    let agent_uid = rustix::process::geteuid().as_raw();
    let user = match plan.user.as_str() {
        "" => agent_uid.to_string(),
        user => user.to_owned(),
    };
    let users = Users::read().map_err(io_error("read the user database"))?;
    let ids = users.ids(&user, &plan.groups).map_err(fatal)?;
    if agent_uid != 0 {
        let gid = rustix::process::getegid().as_raw();
        // Without root, the agent cannot switch IDs. The task may therefore name only the agent's
        // own user and, if it uses the form `user:group`, the agent's own group.
        if ids.uid == agent_uid && (ids.gid == gid || !user.contains(':')) && plan.groups.is_empty()
        {
            return Ok(None);
        }
        return Err(fatal(format!(
            "only root can run a task as user {user:?} with other groups"
        )));
    }
    Ok(Some(ids))
}
