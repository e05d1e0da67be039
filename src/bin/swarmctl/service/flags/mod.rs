//! The flags of `docker service create` and `update`, and their effect on a spec.
//!
//! A flag that is omitted, or that repeats the current value, leaves the spec exactly as it is: any
//! difference in the task template would restart the tasks.

mod health;
mod lists;
mod network;
mod parse;
mod registry;
mod update;

use std::path::PathBuf;

use anyhow::{bail, ensure};
use clap::{Arg, ArgAction, Args, ValueEnum};
use prost_types::Duration;

use crate::context::Context;
use crate::key_value;
use lists::{Additions, Removals};
use parse::{Words, edit, set_if_given};
use swarm_manager::api::types::endpoint_spec::ResolutionMode;
use swarm_manager::api::types::restart_policy::RestartCondition;
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::task_spec::Runtime;
use swarm_manager::api::types::*;
use swarm_manager::api::{defaults, ids};
use swarm_manager::cli::units::{parse_bytes, parse_cpus, parse_duration};
use swarm_manager::note;

pub use lists::merge_map;

/// An extension of clap's `Arg` for use in `#[arg(...)]`.
pub trait BoolFlagExt {
    /// Makes this a boolean flag in the style of Docker: `--flag`, `--flag=true` or `--flag=false`.
    fn docker_bool(self) -> Self;
}

impl BoolFlagExt for Arg {
    fn docker_bool(self) -> Arg {
        self.action(ArgAction::Set)
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .value_name("BOOL")
            .hide_possible_values(true)
    }
}

#[derive(Clone, Copy, ValueEnum)]
enum ModeName {
    Replicated,
    Global,
    ReplicatedJob,
    GlobalJob,
}

#[derive(Clone, Copy, ValueEnum)]
enum RestartName {
    None = RestartCondition::None as isize,
    OnFailure = RestartCondition::OnFailure as isize,
    Any = RestartCondition::Any as isize,
}

#[derive(Clone, Copy, ValueEnum)]
enum EndpointMode {
    Vip = ResolutionMode::Vip as isize,
    Dnsrr = ResolutionMode::Dnsrr as isize,
}

#[derive(Args)]
pub struct CreateFlags {
    /// Image, command and arguments. The image `host` runs the command as a process on a node
    /// with `swarmd --executor process`
    #[arg(required = true, trailing_var_arg = true, num_args = 1.., value_names = ["IMAGE", "COMMAND"])]
    words: Vec<String>,
    /// Name of the service
    #[arg(long)]
    name: Option<String>,
    /// Service mode
    #[arg(long, value_enum, default_value = "replicated")]
    mode: ModeName,
    /// File with one environment variable per line
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    #[command(flatten)]
    shared: SharedFlags,
}

impl CreateFlags {
    /// Builds a spec, looking up the names of networks, secrets and configs.
    pub async fn to_spec(&self, context: &mut Context) -> anyhow::Result<ServiceSpec> {
        let mut container = ContainerSpec {
            image: parse::image(&self.words[0])?,
            args: self.words[1..].to_vec(),
            init: Some(false),
            ..Default::default()
        };
        for path in &self.env_file {
            lists::merge_env(&mut container.env, &parse::env_file(path)?, &[]);
        }

        let mut spec = ServiceSpec::default();
        let random_name = || format!("service_{:.8}", ids::new_id());
        spec.annotations.get_or_insert_default().name =
            self.name.clone().unwrap_or_else(random_name);
        spec.task.get_or_insert_default().runtime = Some(Runtime::Container(container));
        // If this were unset, the docker CLI would add it on update and thereby restart the tasks.
        spec.endpoint = Some(EndpointSpec::default());
        spec.mode = Some(match self.mode {
            ModeName::Replicated => Mode::Replicated(ReplicatedService { replicas: 1 }),
            ModeName::Global => Mode::Global(GlobalService {}),
            ModeName::ReplicatedJob => Mode::ReplicatedJob(ReplicatedJob {
                // Not swapped by mistake: `--max-concurrent` and `--replicas` default to each
                // other. `SharedFlags::apply` overwrites these defaults with the given flags.
                max_concurrent: self.shared.replicas.unwrap_or(1),
                total_completions: self.shared.max_concurrent.unwrap_or(1),
            }),
            ModeName::GlobalJob => Mode::GlobalJob(GlobalJob {}),
        });

        self.shared
            .apply(context, &Removals::default(), &mut spec)
            .await?;
        Ok(spec)
    }
}

#[derive(Args)]
#[command(mut_args(lists::add_suffix))]
pub struct UpdateFlags {
    /// Image of the tasks
    #[arg(long, value_parser = parse::image)]
    image: Option<String>,
    /// Command and arguments, split as in a shell
    #[arg(long, value_parser = parse::words, allow_hyphen_values = true)]
    args: Option<Words>,
    /// Replace the tasks even if nothing has changed
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    shared: SharedFlags,
    #[command(flatten)]
    removals: Removals,
}

impl UpdateFlags {
    /// Writes the given flags into `spec`.
    pub async fn apply(&self, context: &mut Context, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        let task = spec.task.get_or_insert_default();
        task.force_update = task.force_update.wrapping_add(self.force.into());
        let container = container_mut(spec)?;
        set_if_given(&mut container.image, &self.image);
        set_if_given(&mut container.args, &self.args);
        self.shared.apply(context, &self.removals, spec).await
    }
}

// The flags that `create` and `update` have in common.
#[derive(Args)]
struct SharedFlags {
    /// Number of tasks, or of completions of a job (default 1)
    #[arg(long)]
    replicas: Option<u64>,
    /// Number of job tasks that run at a time (default: all)
    #[arg(long)]
    max_concurrent: Option<u64>,
    /// Resolve the service name to a virtual IP (the default) or to the task addresses
    #[arg(long, value_enum)]
    endpoint_mode: Option<EndpointMode>,
    /// Send the credentials from `docker login` to the nodes
    #[arg(long)]
    with_registry_auth: bool,
    /// Ignored: swarmctl never pins the image to a digest
    #[arg(long = "no-resolve-image")]
    _no_resolve_image: bool,
    #[command(flatten)]
    container: ContainerFlags,
    #[command(flatten)]
    task: TaskFlags,
    #[command(flatten)]
    policies: update::PolicyFlags,
    #[command(flatten)]
    health: health::HealthFlags,
    #[command(flatten)]
    additions: Additions,
}

impl SharedFlags {
    async fn apply(
        &self,
        context: &mut Context,
        removals: &Removals,
        spec: &mut ServiceSpec,
    ) -> anyhow::Result<()> {
        if let Some(replicas) = self.replicas {
            set_replicas(spec, replicas)?;
        }
        match &mut spec.mode {
            Some(Mode::ReplicatedJob(job)) => {
                set_if_given(&mut job.max_concurrent, &self.max_concurrent)
            }
            _ => ensure!(
                self.max_concurrent.is_none(),
                "--max-concurrent needs --mode replicated-job"
            ),
        }

        if let Some(mode) = self.endpoint_mode {
            edit(&mut spec.endpoint, |endpoint| endpoint.mode = mode as i32);
        }
        self.policies.apply(spec);
        self.task.apply(spec.task.get_or_insert_default());
        self.additions
            .apply_to_service(context, removals, spec)
            .await?;

        let container = container_mut(spec)?;
        self.container.apply(container);
        self.health.apply(container);
        if self.with_registry_auth {
            match registry::credentials(&container.image)? {
                Some(auth) => container.pull_options.get_or_insert_default().registry_auth = auth,
                None => note!(
                    "Warning: no credentials for {}; run `docker login`",
                    container.image
                ),
            }
        }

        self.additions.apply_to_container(removals, container);
        self.additions
            .apply_secrets_and_configs(context, removals, container)
            .await
    }
}

#[derive(Args)]
#[command(next_help_heading = "Container")]
struct ContainerFlags {
    /// Replacement for the image's entrypoint, split as in a shell
    #[arg(long, value_parser = parse::words)]
    entrypoint: Option<Words>,
    /// Host name inside the container
    #[arg(long)]
    hostname: Option<String>,
    /// Working directory
    #[arg(short, long)]
    workdir: Option<String>,
    /// User to run as, USER[:GROUP]
    #[arg(short, long)]
    user: Option<String>,
    /// Allocate a terminal
    #[arg(short, long, docker_bool())]
    tty: Option<bool>,
    /// Run an init process in the container
    #[arg(long, docker_bool())]
    init: Option<bool>,
    /// Mount the root file system read-only
    #[arg(long, docker_bool())]
    read_only: Option<bool>,
    /// Linux capability to add
    #[arg(long, value_parser = parse::capability)]
    cap_add: Vec<String>,
    /// Linux capability to drop
    #[arg(long, value_parser = parse::capability)]
    cap_drop: Vec<String>,
    /// Signal that stops a task
    #[arg(long)]
    stop_signal: Option<String>,
    /// Time to wait before killing a task (default 10s)
    #[arg(long, value_parser = parse_duration)]
    stop_grace_period: Option<Duration>,
    /// Maximum number of processes, 0 for no limit
    #[arg(long, allow_negative_numbers = true)]
    limit_pids: Option<i64>,
    /// OOM score adjustment, -1000 to 1000; higher is killed first when memory runs out
    #[arg(long, allow_negative_numbers = true)]
    oom_score_adj: Option<i64>,
}

impl ContainerFlags {
    fn apply(&self, container: &mut ContainerSpec) {
        set_if_given(&mut container.command, &self.entrypoint);
        set_if_given(&mut container.hostname, &self.hostname);
        set_if_given(&mut container.dir, &self.workdir);
        set_if_given(&mut container.user, &self.user);
        set_if_given(&mut container.tty, &self.tty);
        set_if_given(&mut container.init, &self.init);
        set_if_given(&mut container.read_only, &self.read_only);
        set_if_given(&mut container.stop_signal, &self.stop_signal);
        set_if_given(&mut container.stop_grace_period, &self.stop_grace_period);
        set_if_given(&mut container.pids_limit, &self.limit_pids);
        set_if_given(&mut container.oom_score_adj, &self.oom_score_adj);

        let added = &mut container.capability_add;
        let dropped = &mut container.capability_drop;
        let drops = self.cap_drop.iter();
        for name in drops.filter(|name| !self.cap_add.contains(name)) {
            add_capability(name, dropped, added);
        }
        for name in &self.cap_add {
            add_capability(name, added, dropped);
        }
    }
}

/// Adds a capability to `list`. As in Docker, one that is in `opposite` is removed from there
/// instead. `RESET` clears `list`, and `ALL` replaces its contents.
fn add_capability(name: &String, list: &mut Vec<String>, opposite: &mut Vec<String>) {
    if name == "RESET" {
        list.clear();
    } else if name == "ALL" {
        opposite.retain(|other| other != name);
        *list = vec![name.clone()];
    } else if opposite.contains(name) {
        opposite.retain(|other| other != name);
    } else if !list.contains(name) && *list != ["ALL"] {
        list.push(name.clone());
        list.sort();
    }
}

#[derive(Args)]
#[command(next_help_heading = "Resources, restarts and logs")]
struct TaskFlags {
    /// CPUs a task reserves, such as 0.5
    #[arg(long, value_parser = parse_cpus)]
    reserve_cpu: Option<i64>,
    /// Memory a task reserves, such as 64m
    #[arg(long, value_parser = parse_bytes)]
    reserve_memory: Option<i64>,
    /// CPUs a task may use
    #[arg(long, value_parser = parse_cpus)]
    limit_cpu: Option<i64>,
    /// Memory a task may use
    #[arg(long, value_parser = parse_bytes)]
    limit_memory: Option<i64>,
    /// Maximum number of replicas per node, 0 for no limit
    #[arg(long)]
    replicas_max_per_node: Option<u64>,
    /// Condition for restarting a task (default any)
    #[arg(long, value_enum)]
    restart_condition: Option<RestartName>,
    /// Delay between restarts (default 5s); the label swarmmanager.restart-delay-max=5m enables
    /// exponential backoff
    #[arg(long, value_parser = parse_duration)]
    restart_delay: Option<Duration>,
    /// Maximum number of restarts per window, 0 for no limit
    #[arg(long)]
    restart_max_attempts: Option<u64>,
    /// Window for counting restarts, 0 for unlimited
    #[arg(long, value_parser = parse_duration)]
    restart_window: Option<Duration>,
    /// Log driver; clears the service's existing log options
    #[arg(long)]
    log_driver: Option<String>,
    /// Option of the log driver
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value::parse)]
    log_opt: Vec<(String, String)>,
}

impl TaskFlags {
    fn apply(&self, task: &mut TaskSpec) {
        edit(&mut task.resources, |resources| {
            edit(&mut resources.reservations, |reserved| {
                set_if_given(&mut reserved.nano_cpus, &self.reserve_cpu);
                set_if_given(&mut reserved.memory_bytes, &self.reserve_memory);
            });
            edit(&mut resources.limits, |limits| {
                set_if_given(&mut limits.nano_cpus, &self.limit_cpu);
                set_if_given(&mut limits.memory_bytes, &self.limit_memory);
            });
        });

        edit(&mut task.placement, |placement| {
            set_if_given(&mut placement.max_replicas, &self.replicas_max_per_node)
        });
        edit(&mut task.log_driver, |driver| {
            if let Some(name) = &self.log_driver {
                driver.name.clone_from(name);
                driver.options.clear();
            }
            driver.options.extend(self.log_opt.iter().cloned());
        });

        // An unset policy stays unset unless a flag changes it, so that the tasks do not restart.
        let mut policy = task.restart.unwrap_or_else(defaults::restart_policy);
        let condition = self.restart_condition.map(|name| name as i32);
        set_if_given(&mut policy.condition, &condition);
        set_if_given(&mut policy.delay, &self.restart_delay);
        set_if_given(&mut policy.max_attempts, &self.restart_max_attempts);
        set_if_given(&mut policy.window, &self.restart_window);
        if task.restart.is_some() || policy != defaults::restart_policy() {
            task.restart = Some(policy);
        }
    }
}

/// Sets the replicas of a service or the completions of a job.
pub fn set_replicas(spec: &mut ServiceSpec, replicas: u64) -> anyhow::Result<()> {
    match &mut spec.mode {
        Some(Mode::Replicated(mode)) => mode.replicas = replicas,
        Some(Mode::ReplicatedJob(job)) => job.total_completions = replicas,
        _ => bail!("cannot set replicas: a global service runs one task per node"),
    }
    Ok(())
}

/// Returns the container spec. Fails for other runtimes.
pub fn container_mut(spec: &mut ServiceSpec) -> anyhow::Result<&mut ContainerSpec> {
    match &mut spec.task.get_or_insert_default().runtime {
        Some(Runtime::Container(container)) => Ok(container),
        _ => bail!("the service does not run containers"),
    }
}
