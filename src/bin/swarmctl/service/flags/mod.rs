//! Service flags and their conversion to a spec. Omitted flags leave the spec unchanged.

mod health;
mod network;
mod parse;
mod update;

use std::mem::discriminant;

use clap::{Args, ValueEnum};

use crate::{Context, resolve};
use health::HealthFlags;
use network::NetworkFlags;
use parse::*;
use swarm_manager::api::types::restart_policy::RestartCondition;
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::task_spec::Runtime;
use swarm_manager::api::types::*;
use swarm_manager::cli::units::{parse_bytes, parse_cpus, parse_duration};
use update::UpdateFlags;

pub use parse::pairs;

/// The API's default restart delay.
const RESTART_DELAY: prost_types::Duration = prost_types::Duration {
    seconds: 5,
    nanos: 0,
};

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ModeName {
    Replicated,
    Global,
    ReplicatedJob,
    GlobalJob,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RestartName {
    Any,
    #[value(alias = "on-failure")]
    Failure,
    None,
}

#[derive(Args)]
pub struct SpecFlags {
    /// Name of the service
    #[arg(long)]
    pub name: Option<String>,
    /// Image of its tasks; `host` runs the command as a process of a swarmd node
    #[arg(long)]
    pub image: Option<String>,
    /// Service mode
    #[arg(long, value_enum)]
    mode: Option<ModeName>,
    /// Number of replicas (1 when a service is created)
    #[arg(long)]
    replicas: Option<u64>,
    /// Number of tasks that a replicated job must complete
    #[arg(long, conflicts_with = "replicas")]
    completions: Option<u64>,
    /// Maximum number of concurrent tasks of a replicated job (default: all)
    #[arg(long)]
    max_concurrent: Option<u64>,
    /// Maximum number of replicas per node, 0 for no limit
    #[arg(long)]
    replicas_max_per_node: Option<u64>,
    /// Label of the service, KEY=VALUE
    #[arg(long)]
    label: Vec<String>,

    /// Command, one word each time, or several words: --command sleep
    #[arg(long, num_args = 1.., allow_hyphen_values = false, help_heading = "Task")]
    command: Vec<String>,
    /// Arguments of the command: --args 1000 or --args=-v
    #[arg(long, num_args = 1.., help_heading = "Task")]
    args: Vec<String>,
    /// Environment variable, KEY=VALUE
    #[arg(long, help_heading = "Task")]
    env: Vec<String>,
    /// Host name inside the task
    #[arg(long, help_heading = "Task")]
    hostname: Option<String>,
    /// Working directory
    #[arg(long, help_heading = "Task")]
    dir: Option<String>,
    /// User to run as
    #[arg(long, help_heading = "Task")]
    user: Option<String>,
    /// Allocate a terminal
    #[arg(long, help_heading = "Task")]
    tty: bool,
    /// Keep standard input open
    #[arg(long, help_heading = "Task")]
    open_stdin: bool,
    /// Run an init process in the container
    #[arg(long, help_heading = "Task")]
    init: Option<bool>,
    /// Signal that asks a task to stop
    #[arg(long, help_heading = "Task")]
    stop_signal: Option<String>,
    /// Time to wait before killing a task
    #[arg(long, value_parser = parse_duration, help_heading = "Task")]
    stop_grace_period: Option<prost_types::Duration>,
    /// Secret, NAME[:FILE]
    #[arg(long, help_heading = "Task")]
    secret: Vec<String>,
    /// Config, NAME[:FILE]
    #[arg(long, help_heading = "Task")]
    config: Vec<String>,
    /// Limit of a resource of the process, NAME=SOFT[:HARD]
    #[arg(long, help_heading = "Task")]
    ulimit: Vec<String>,
    /// -1000 to 1000; higher is killed first when memory runs out
    #[arg(long, allow_negative_numbers = true, help_heading = "Task")]
    oom_score_adj: Option<i64>,
    /// Directory of the host, SOURCE:TARGET[:ro]
    #[arg(long, help_heading = "Task")]
    bind: Vec<String>,
    /// Anonymous volume at TARGET
    #[arg(long, help_heading = "Task")]
    volume: Vec<String>,
    /// Memory file system, /PATH[:size=64m,mode=0700,ro]
    #[arg(long, help_heading = "Task")]
    tmpfs: Vec<String>,
    /// Log driver
    #[arg(long, help_heading = "Task")]
    log_driver: Option<String>,
    /// Option of the log driver, KEY=VALUE
    #[arg(long, help_heading = "Task")]
    log_opt: Vec<String>,

    /// CPUs a task reserves, such as 0.5
    #[arg(long, value_parser = parse_cpus, help_heading = "Resources and placement")]
    cpu_reservation: Option<i64>,
    /// CPUs a task may use
    #[arg(long, value_parser = parse_cpus, help_heading = "Resources and placement")]
    cpu_limit: Option<i64>,
    /// Memory a task reserves, such as 64m
    #[arg(long, value_parser = parse_bytes, help_heading = "Resources and placement")]
    memory_reservation: Option<i64>,
    /// Memory a task may use
    #[arg(long, value_parser = parse_bytes, help_heading = "Resources and placement")]
    memory_limit: Option<i64>,
    /// Where tasks may run, such as node.labels.zone==a
    #[arg(long, help_heading = "Resources and placement")]
    constraint: Vec<String>,
    #[command(flatten)]
    networking: NetworkFlags,

    /// Condition for restarting a task
    #[arg(long, value_enum, help_heading = "Restarts and updates")]
    restart_condition: Option<RestartName>,
    /// Delay between restarts (default 5s); --label swarmmanager.restart-delay-max=5m enables
    /// exponential backoff
    #[arg(long, value_parser = parse_duration, help_heading = "Restarts and updates")]
    restart_delay: Option<prost_types::Duration>,
    /// Maximum number of restarts per window, 0 for no limit
    #[arg(long, help_heading = "Restarts and updates")]
    restart_max_attempts: Option<u64>,
    /// Window for counting restarts, 0 for unlimited
    #[arg(long, value_parser = parse_duration, help_heading = "Restarts and updates")]
    restart_window: Option<prost_types::Duration>,
    #[command(flatten)]
    updates: UpdateFlags,
    #[command(flatten)]
    health: HealthFlags,
}

impl SpecFlags {
    /// Writes the given flags into `spec`. Names of secrets and configs are looked up.
    pub async fn apply(&self, context: &mut Context, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        self.apply_service(spec)?;
        let mut task = match spec.task.take() {
            Some(task) => task,
            // Store the default policy explicitly, so that `inspect` shows it.
            None => TaskSpec {
                restart: Some(RestartPolicy {
                    condition: RestartCondition::Any as i32,
                    delay: Some(RESTART_DELAY),
                    ..Default::default()
                }),
                ..Default::default()
            },
        };
        self.apply_task(&mut task)?;
        if self.touches_container() || task.runtime.is_none() {
            let mut container = match task.runtime.take() {
                Some(Runtime::Container(container)) => container,
                None => ContainerSpec::default(),
                Some(_) => anyhow::bail!(
                    "the service does not run containers: container flags do not apply"
                ),
            };
            self.apply_container(&mut container)?;
            self.apply_data(context, &mut container).await?;
            task.runtime = Some(Runtime::Container(container));
        }
        spec.task = Some(task);
        self.networking.apply(context, spec).await
    }

    fn apply_service(&self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        if let Some(name) = &self.name {
            spec.annotations.get_or_insert_default().name = name.clone();
        }
        if !self.label.is_empty() {
            spec.annotations.get_or_insert_default().labels = pairs(&self.label)?;
        }
        self.apply_mode(spec)?;
        self.updates.apply(spec);
        Ok(())
    }

    fn apply_mode(&self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        if let Some(mode) = self.mode {
            let mode = match mode {
                ModeName::Replicated => Mode::Replicated(ReplicatedService { replicas: 1 }),
                ModeName::Global => Mode::Global(GlobalService {}),
                ModeName::ReplicatedJob => Mode::ReplicatedJob(ReplicatedJob {
                    max_concurrent: 1,
                    total_completions: 1,
                }),
                ModeName::GlobalJob => Mode::GlobalJob(GlobalJob {}),
            };
            // A service that has this mode already keeps its numbers.
            if spec.mode.as_ref().map(discriminant) != Some(discriminant(&mode)) {
                spec.mode = Some(mode);
            }
        }
        let mode = spec
            .mode
            .get_or_insert(Mode::Replicated(ReplicatedService { replicas: 1 }));
        if let Mode::ReplicatedJob(job) = mode {
            let all_at_once = job.max_concurrent == job.total_completions;
            if let Some(completions) = self.completions.or(self.replicas) {
                job.total_completions = completions;
                if all_at_once {
                    job.max_concurrent = completions;
                }
            }
            if let Some(max_concurrent) = self.max_concurrent {
                job.max_concurrent = max_concurrent;
            }
            return Ok(());
        }
        if self.completions.is_some() || self.max_concurrent.is_some() {
            anyhow::bail!(
                "--completions and --max-concurrent apply to replicated jobs only (--mode replicated-job)"
            );
        }
        match (mode, self.replicas) {
            (_, None) => Ok(()),
            (Mode::Replicated(mode), Some(replicas)) => {
                mode.replicas = replicas;
                Ok(())
            }
            _ => anyhow::bail!("--replicas applies to replicated services only"),
        }
    }

    fn apply_task(&self, task: &mut TaskSpec) -> anyhow::Result<()> {
        let mut resources = task.resources.take().unwrap_or_default();
        let before = resources.clone();
        if let Some(cpus) = self.cpu_reservation {
            resources.reservations.get_or_insert_default().nano_cpus = cpus;
        }
        if let Some(bytes) = self.memory_reservation {
            resources.reservations.get_or_insert_default().memory_bytes = bytes;
        }
        if let Some(cpus) = self.cpu_limit {
            resources.limits.get_or_insert_default().nano_cpus = cpus;
        }
        if let Some(bytes) = self.memory_limit {
            resources.limits.get_or_insert_default().memory_bytes = bytes;
        }
        if resources != before || resources != ResourceRequirements::default() {
            task.resources = Some(resources);
        }
        if !self.constraint.is_empty() {
            task.placement.get_or_insert_default().constraints = self.constraint.clone();
        }
        if let Some(limit) = self.replicas_max_per_node {
            task.placement.get_or_insert_default().max_replicas = limit;
        }
        if self.log_driver.is_some() || !self.log_opt.is_empty() {
            let driver = task.log_driver.get_or_insert_default();
            if let Some(name) = &self.log_driver {
                driver.name = name.clone();
            }
            driver.options.extend(pairs(&self.log_opt)?);
        }
        self.apply_restart(task);
        Ok(())
    }

    fn apply_restart(&self, task: &mut TaskSpec) {
        let given = self.restart_condition.is_some()
            || self.restart_delay.is_some()
            || self.restart_max_attempts.is_some()
            || self.restart_window.is_some();
        if !given {
            return;
        }
        let policy = task.restart.get_or_insert_with(|| RestartPolicy {
            condition: RestartCondition::Any as i32,
            ..Default::default()
        });
        if let Some(condition) = self.restart_condition {
            policy.set_condition(match condition {
                RestartName::Any => RestartCondition::Any,
                RestartName::Failure => RestartCondition::OnFailure,
                RestartName::None => RestartCondition::None,
            });
        }
        if let Some(delay) = self.restart_delay {
            policy.delay = Some(delay);
        }
        if let Some(attempts) = self.restart_max_attempts {
            policy.max_attempts = attempts;
        }
        if let Some(window) = self.restart_window {
            policy.window = Some(window);
        }
    }

    fn touches_container(&self) -> bool {
        self.image.is_some()
            || self.hostname.is_some()
            || self.dir.is_some()
            || self.user.is_some()
            || self.tty
            || self.open_stdin
            || self.init.is_some()
            || self.stop_signal.is_some()
            || self.stop_grace_period.is_some()
            || self.oom_score_adj.is_some()
            || self.health.are_given()
            || [
                &self.command,
                &self.args,
                &self.env,
                &self.secret,
                &self.config,
                &self.ulimit,
                &self.bind,
                &self.volume,
                &self.tmpfs,
            ]
            .iter()
            .any(|list| !list.is_empty())
    }

    fn apply_container(&self, container: &mut ContainerSpec) -> anyhow::Result<()> {
        replace(&mut container.image, &self.image);
        replace(&mut container.hostname, &self.hostname);
        replace(&mut container.dir, &self.dir);
        replace(&mut container.user, &self.user);
        replace(&mut container.stop_signal, &self.stop_signal);
        replace_list(&mut container.command, &self.command);
        replace_list(&mut container.args, &self.args);
        replace_list(&mut container.env, &self.env);
        container.tty |= self.tty;
        container.open_stdin |= self.open_stdin;
        self.health.apply(container);
        if self.init.is_some() {
            container.init = self.init;
        }
        if let Some(period) = self.stop_grace_period {
            container.stop_grace_period = Some(period);
        }
        if let Some(score) = self.oom_score_adj {
            container.oom_score_adj = score;
        }
        if !self.ulimit.is_empty() {
            container.ulimits = self
                .ulimit
                .iter()
                .map(|text| ulimit(text))
                .collect::<Result<_, _>>()?;
        }
        let mut mounts = Vec::new();
        for text in &self.bind {
            mounts.push(bind(text)?);
        }
        for target in &self.volume {
            mounts.push(Mount {
                r#type: mount::Type::Volume as i32,
                target: target.clone(),
                ..Default::default()
            });
        }
        for text in &self.tmpfs {
            mounts.push(tmpfs(text)?);
        }
        if !mounts.is_empty() {
            // Keep mounts of other types, unless their target is reused.
            container.mounts.retain(|old| {
                let takes_over = |new: &Mount| new.r#type == old.r#type || new.target == old.target;
                !mounts.iter().any(takes_over)
            });
            container.mounts.append(&mut mounts);
            // Use a canonical order, so that repeating a flag is not a change.
            container.mounts.sort_by_key(|mount| mount.r#type);
        }
        Ok(())
    }

    async fn apply_data(
        &self,
        context: &mut Context,
        container: &mut ContainerSpec,
    ) -> anyhow::Result<()> {
        if !self.secret.is_empty() {
            container.secrets.clear();
        }
        for text in &self.secret {
            let (name, file) = name_and_file(text);
            let secret = resolve::secret(context, name).await?;
            container.secrets.push(SecretReference {
                secret_id: secret.id,
                secret_name: secret
                    .spec
                    .unwrap_or_default()
                    .annotations
                    .unwrap_or_default()
                    .name,
                target: Some(secret_reference::Target::File(file_target(file))),
            });
        }
        if !self.config.is_empty() {
            container.configs.clear();
        }
        for text in &self.config {
            let (name, file) = name_and_file(text);
            let config = resolve::config(context, name).await?;
            container.configs.push(ConfigReference {
                config_id: config.id,
                config_name: config
                    .spec
                    .unwrap_or_default()
                    .annotations
                    .unwrap_or_default()
                    .name,
                target: Some(config_reference::Target::File(file_target(file))),
            });
        }
        Ok(())
    }
}

fn replace(field: &mut String, given: &Option<String>) {
    if let Some(value) = given {
        field.clone_from(value);
    }
}

fn replace_list(field: &mut Vec<String>, given: &[String]) {
    if !given.is_empty() {
        *field = given.to_vec();
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        flags: SpecFlags,
    }

    fn flags(words: &[&str]) -> SpecFlags {
        let words = ["swarmctl"].iter().chain(words);
        Cli::try_parse_from(words).unwrap().flags
    }

    #[test]
    fn a_mode_that_the_service_has_already_changes_nothing() {
        for (mode, number) in [
            ("replicated", "--replicas"),
            ("replicated-job", "--completions"),
        ] {
            let mut spec = ServiceSpec::default();
            let created = flags(&["--mode", mode, number, "5"]);
            created.apply_service(&mut spec).unwrap();
            let before = spec.clone();
            let again = flags(&["--mode", mode]);
            again.apply_service(&mut spec).unwrap();
            assert_eq!(spec, before);
        }
    }

    #[test]
    fn mounts_of_a_kind_that_is_not_given_stay() {
        let mut container = ContainerSpec::default();
        let mut apply = |words: &[&str]| {
            flags(words).apply_container(&mut container).unwrap();
            let mounts = container.mounts.iter();
            let mounts = mounts.map(|mount| (mount.r#type(), mount.target.clone()));
            mounts.collect::<Vec<_>>()
        };
        let (data, run) = ("/data".to_owned(), "/run".to_owned());
        let both = vec![
            (mount::Type::Bind, data.clone()),
            (mount::Type::Tmpfs, run.clone()),
        ];
        assert_eq!(
            apply(&["--bind", "/srv/db:/data", "--tmpfs", "/tmp"])[0],
            both[0]
        );
        assert_eq!(apply(&["--tmpfs", "/run"]), both);
        assert_eq!(apply(&["--bind", "/srv/db:/data"]), both);
        // One of another kind in the same place.
        assert_eq!(
            apply(&["--volume", "/data"]),
            [(mount::Type::Volume, data), (mount::Type::Tmpfs, run)]
        );
    }
}
