//! The `process` executor, which runs tasks as host processes without a container engine.
//!
//! It accepts only tasks whose image is `host`. Each task has a [`shim`], a small supervisor
//! process that outlives the agent. Stopping, upgrading or killing `swarmd` therefore does not
//! affect tasks, and the next agent reattaches to them.
//!
//! ```text
//! agent ── request on a socket ──▶ shim ── fork, exec ──▶ process (own group and user)
//!   ▲                               │ sealed, rotated log ◀── stdout, stderr
//!   └──── shim.json, exit.json ◀────┘
//! ```
//!
//! A process gets the environment and user in its spec and inherits none of the agent's file
//! descriptors. Secrets are written only to a tmpfs. The state directory holds no user data in
//! plaintext, except for task files such as configs if there is no tmpfs.

mod cgroup;
mod check;
mod controller;
mod error;
mod health;
mod launch;
mod log;
mod payload;
mod plan;
mod record;
mod shim;
pub mod spawn;
#[cfg(test)]
mod tests;
mod users;
mod workspace;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Controller, Executor, ExecutorError, LogCursor, TaskError};
use crate::agent::exec::dependencies::Dependencies;
use crate::agent::host;
use crate::agent::key::WorkerKey;
use crate::api::types::{GenericResource, NodeDescription, Task};
use crate::runtime::blocking;
use crate::storage::dir::files;
use controller::ProcessController;
use error::fatal;
use workspace::RootDirs;

pub(crate) use plan::Strictness;
pub use shim::{SHIM_ARGUMENT, shim_main};

/// The advertised plugins, sorted by type and name. Without a `Log` entry, the scheduler would
/// allow any log driver.
const PLUGINS: &[(&str, &str)] = &[
    ("Executor", "process"),
    ("Log", "local"),
    ("Network", "host"),
];
/// Default parent of the task directories when running as root.
const RUN_DIR: &str = "/run/swarmd";
/// `statfs` types of the in-memory file systems.
const TMPFS_MAGIC: u64 = 0x0102_1994;
const RAMFS_MAGIC: u64 = 0x8584_58f6;

/// The command that starts a shim.
#[derive(Debug, Clone)]
pub struct ShimCommand {
    pub program: PathBuf,
    pub args: Vec<String>,
    pub env: Vec<(OsString, OsString)>,
}

impl Default for ShimCommand {
    /// Returns a command for the running executable, which works even if its file has been
    /// replaced.
    fn default() -> ShimCommand {
        ShimCommand {
            program: PathBuf::from("/proc/self/exe"),
            args: vec![SHIM_ARGUMENT.to_owned()],
            env: Vec::new(),
        }
    }
}

/// The configuration of a [`ProcessExecutor`].
#[derive(Debug, Clone)]
pub struct ProcessConfig {
    pub node_id: String,
    /// Overrides the system's hostname.
    pub hostname: Option<String>,
    /// `<state directory>/worker`.
    pub worker_dir: PathBuf,
    /// A tmpfs directory for task files. If unset, an agent that runs as root uses `/run/swarmd`,
    /// provided that `/run` is a tmpfs. Otherwise task files go to disk and secrets are rejected.
    pub task_tmpfs: Option<PathBuf>,
    pub generic_resources: Vec<GenericResource>,
    pub strictness: Strictness,
    pub shim: ShimCommand,
}

impl ProcessConfig {
    /// Returns the default configuration for a node.
    pub fn new(node_id: impl Into<String>, worker_dir: impl Into<PathBuf>) -> ProcessConfig {
        ProcessConfig {
            node_id: node_id.into(),
            hostname: None,
            worker_dir: worker_dir.into(),
            task_tmpfs: None,
            generic_resources: Vec::new(),
            strictness: Strictness::default(),
            shim: ShimCommand::default(),
        }
    }
}

/// The state shared by the controllers of all tasks.
pub(crate) struct ExecutorState {
    config: ProcessConfig,
    roots: RootDirs,
    key: WorkerKey,
    dependencies: Arc<Dependencies>,
}

/// An executor that runs tasks as host processes.
pub struct ProcessExecutor {
    shared: Arc<ExecutorState>,
}

impl ProcessExecutor {
    /// Creates the executor and its directories. `dependencies` must be shared with the agent.
    pub fn new(
        config: ProcessConfig,
        key: WorkerKey,
        dependencies: Arc<Dependencies>,
    ) -> Result<ProcessExecutor, ExecutorError> {
        let roots = create_root_dirs(&config)
            .map_err(|error| executor_error("create the task directories", &error))?;
        if !roots.on_tmpfs {
            tracing::warn!(
                directory = %roots.tasks.display(),
                "no tmpfs for tasks: tasks with secrets will be rejected (see --task-tmpfs)"
            );
        }
        Ok(ProcessExecutor {
            shared: Arc::new(ExecutorState {
                config,
                roots,
                key,
                dependencies,
            }),
        })
    }
}

/// Creates the parents of the per-task directories. An explicit `task_tmpfs` must be a tmpfs.
fn create_root_dirs(config: &ProcessConfig) -> io::Result<RootDirs> {
    let control = config.worker_dir.join("run");
    files::create_directory(&control, 0o700)?;
    let create_on_tmpfs = |root: &Path| -> io::Result<RootDirs> {
        // Tasks that run as other users may traverse these directories but not list them.
        files::create_directory(root, 0o711)?;
        let tasks = root.join(&config.node_id);
        files::create_directory(&tasks, 0o711)?;
        Ok(RootDirs {
            control: control.clone(),
            tasks,
            on_tmpfs: true,
        })
    };
    if let Some(root) = &config.task_tmpfs {
        let roots = create_on_tmpfs(root)?;
        if !is_tmpfs(&roots.tasks)? {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("{} is not on a tmpfs", root.display()),
            ));
        }
        return Ok(roots);
    }
    let run = Path::new(RUN_DIR);
    if rustix::process::geteuid().is_root() && is_tmpfs(files::parent_of(run)).unwrap_or(false) {
        return create_on_tmpfs(run);
    }
    let tasks = config.worker_dir.join("files");
    files::create_directory(&tasks, 0o700)?;
    Ok(RootDirs {
        control,
        tasks,
        on_tmpfs: false,
    })
}

fn is_tmpfs(path: &Path) -> io::Result<bool> {
    let kind = rustix::fs::statfs(path)?.f_type as u64;
    Ok(kind == TMPFS_MAGIC || kind == RAMFS_MAGIC)
}

fn executor_error(action: &str, error: &io::Error) -> ExecutorError {
    ExecutorError(format!("executor process: cannot {action}: {error}"))
}

/// Describes the host and this executor's plugins.
fn describe(config: &ProcessConfig) -> Result<NodeDescription, ExecutorError> {
    let mut description =
        host::describe().map_err(|error| executor_error("describe this machine", &error))?;
    if let Some(hostname) = &config.hostname {
        description.hostname.clone_from(hostname);
    }
    if let Some(resources) = &mut description.resources {
        resources.generic.clone_from(&config.generic_resources);
    }
    description.engine = Some(host::engine(PLUGINS));
    Ok(description)
}

#[tonic::async_trait]
impl Executor for ProcessExecutor {
    async fn describe(&self) -> Result<NodeDescription, ExecutorError> {
        describe(&self.shared.config)
    }

    async fn controller(&self, task: Arc<Task>) -> Result<Arc<dyn Controller>, TaskError> {
        let workspace = self
            .shared
            .roots
            .workspace(&task.id)
            .ok_or_else(|| fatal(format!("invalid task ID {:?}", task.id)))?;
        let node = describe(&self.shared.config)
            .map_err(|error| TaskError::Temporary(error.to_string()))?;
        let plan = plan::plan(&task, &node, self.shared.config.strictness);
        // A task that cannot run here still gets a controller if the disk has records of it. An
        // agent with another configuration may have started it, and it must be stopped and removed.
        if let Err(error) = &plan
            && !workspace.control.0.exists()
        {
            return Err(error.clone());
        }
        let controller = ProcessController::new(self.shared.clone(), task, workspace, plan);
        Ok(Arc::new(controller))
    }

    fn log(&self, task_id: &str) -> Option<Box<dyn LogCursor>> {
        let dir = self.shared.roots.workspace(task_id)?.control.log_dir();
        let key = self.shared.key.log_key(task_id).ok()?;
        Some(Box::new(log::FileCursor::new(dir, task_id, key).ok()?))
    }

    async fn retain(&self, task_ids: BTreeSet<String>) {
        for workspace in self.shared.roots.all() {
            if task_ids.contains(&workspace.id) {
                continue;
            }
            tracing::warn!(task = %workspace.id, "removing unassigned task");
            // Stopping can take the task's whole grace period, which must not delay other tasks.
            tokio::spawn(remove_unassigned(workspace));
        }
    }
}

async fn remove_unassigned(workspace: workspace::Workspace) {
    let task = workspace.id.clone();
    let result = match workspace.stop(rustix::process::Signal::TERM).await {
        Ok(_) => blocking(move || workspace.delete()).await,
        Err(error) => Err(error),
    };
    if let Err(error) = result {
        tracing::warn!(
            %task, %error,
            "failed to remove unassigned task; will retry on the next complete assignment set"
        );
    }
}
