//! `swarmctl service`: create, update, roll back, scale, list, inspect, remove.

mod counts;
pub(super) mod flags;
mod logs;
mod rebalance;
mod rollout;
mod updates;
pub(super) mod wait;

use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};

use crate::resolve::{self, Names, service_name, version};
use crate::{Context, task};
use counts::Counts;
use flags::SpecFlags;
use rollout::Rollout;
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::task_spec::Runtime;
use swarm_manager::api::types::update_service_request::Rollback;
use swarm_manager::api::types::*;
use swarm_manager::cli::output::{Format, Row, message_json, print_json, print_rows, print_text};
use wait::Goal;

#[derive(Args)]
pub struct Waiting {
    /// Wait until all tasks run as asked, or a job is complete
    #[arg(short, long)]
    wait: bool,
    /// Give up waiting after this time
    #[arg(long, default_value = "120s", value_parser = humantime::parse_duration)]
    wait_timeout: Duration,
}

#[derive(Subcommand)]
pub enum Command {
    /// Create a service
    #[command(
        after_help = "Examples:\n  swarmctl service create --name web --image host --replicas 3 --command sleep --args 1000 --wait\n  swarmctl service create --name api --image registry/api:1.2 --env MODE=prod --constraint 'node.labels.zone==a'\n  swarmctl service create --name agent --image registry/agent --mode global\n  swarmctl service create --name import --image registry/import --mode replicated-job --completions 100 --max-concurrent 10 --wait"
    )]
    Create {
        #[command(flatten)]
        spec: Box<SpecFlags>,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Change a service; only the flags given change anything. Its tasks are replaced a few at a time
    #[command(
        after_help = "Examples:\n  swarmctl service update web --image registry/web:2 --wait\n  swarmctl service update web --update-parallelism 2 --update-order start-first --update-on-failure rollback\n  swarmctl service update web --label tier=front --replicas 5"
    )]
    Update {
        service: String,
        #[command(flatten)]
        spec: Box<SpecFlags>,
        /// Replace the tasks even if nothing has changed
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Revert a service to its previous spec
    #[command(after_help = "Example:\n  swarmctl service rollback web --wait")]
    Rollback {
        service: String,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Set the number of replicas: NAME=N ...
    #[command(after_help = "Example:\n  swarmctl service scale web=5 api=2 --wait")]
    Scale {
        #[arg(required = true, value_name = "SERVICE=REPLICAS")]
        targets: Vec<String>,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Print the output of a service or task
    #[command(after_help = "Example:\n  swarmctl service logs --follow --tail 20 web")]
    Logs(logs::Args),
    /// List services
    Ls {
        /// Only IDs
        #[arg(short, long)]
        quiet: bool,
    },
    /// List the tasks of services
    Ps {
        #[arg(required = true)]
        services: Vec<String>,
        /// Also tasks that should no longer run
        #[arg(short, long)]
        all: bool,
        /// Only IDs
        #[arg(short, long)]
        quiet: bool,
    },
    /// Show one service and its tasks
    Inspect {
        service: String,
        /// Also tasks that should no longer run
        #[arg(short, long)]
        all: bool,
    },
    /// Explain why the tasks of a service are not running
    #[command(after_help = "Example:\n  swarmctl service explain web")]
    Explain { service: String },
    /// Show the update history of a service
    #[command(after_help = "Example:\n  swarmctl service updates web")]
    Updates { service: String },
    /// Spread the tasks of replicated services evenly over the nodes
    ///
    /// Each new task starts before the old one stops, unless the service's update order is
    /// stop-first. Update parallelism and delay also apply. The command can be interrupted and run
    /// again.
    #[command(
        after_help = "Examples:\n  swarmctl service rebalance --dry-run\n  swarmctl service rebalance --max-parallel 2\n  swarmctl service rebalance web api"
    )]
    Rebalance(rebalance::RebalanceArgs),
    /// Show where the tasks of a service would be placed, without creating it
    #[command(
        after_help = "Example:\n  swarmctl service simulate --image registry/db:3 --replicas 5 --memory-reservation 2g --constraint node.labels.disk==ssd"
    )]
    Simulate {
        #[command(flatten)]
        spec: Box<SpecFlags>,
    },
    /// Remove services and their tasks
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        services: Vec<String>,
        #[command(flatten)]
        waiting: Waiting,
    },
}

#[derive(serde::Serialize)]
struct ServiceRow {
    id: String,
    name: String,
    mode: String,
    running: u64,
    desired: u64,
    /// Completed and required tasks of a job. `completions` is 0 for a global job.
    completed: u64,
    completions: u64,
    /// State of the last update.
    update: String,
    image: String,
    command: String,
}

impl Row for ServiceRow {
    const COLUMNS: &'static [&'static str] = &[
        "ID", "NAME", "MODE", "REPLICAS", "UPDATE", "IMAGE", "COMMAND",
    ];
    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.name.clone(),
            self.mode.clone(),
            self.replicas(),
            self.update.clone(),
            self.image.clone(),
            self.command.clone(),
        ]
    }
}

impl ServiceRow {
    fn replicas(&self) -> String {
        let running = format!("{}/{}", self.running, self.desired);
        match (self.mode.as_str(), self.completions) {
            ("global job", _) => format!("{running} ({} completed)", self.completed),
            ("replicated job", all) => format!("{running} ({}/{all} completed)", self.completed),
            _ => running,
        }
    }
}

pub async fn run(context: &mut Context, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Create { spec, waiting } => create(context, &spec, &waiting).await,
        Command::Update {
            service,
            spec,
            force,
            waiting,
        } => update(context, &service, &spec, force, &waiting).await,
        Command::Rollback { service, waiting } => rollback(context, &service, &waiting).await,
        Command::Scale { targets, waiting } => scale(context, &targets, &waiting).await,
        Command::Logs(args) => logs::run(context, args).await,
        Command::Ls { quiet } => list(context, quiet).await,
        Command::Ps {
            services,
            all,
            quiet,
        } => ps(context, &services, all, quiet).await,
        Command::Inspect { service, all } => inspect(context, &service, all).await,
        Command::Explain { service } => crate::explain::service(context, &service).await,
        Command::Updates { service } => updates::list(context, &service).await,
        Command::Rebalance(args) => rebalance::run(context, &args).await,
        Command::Simulate { spec } => crate::explain::simulate(context, &spec).await,
        Command::Rm { services, waiting } => remove(context, &services, &waiting).await,
    }
}

async fn create(context: &mut Context, flags: &SpecFlags, waiting: &Waiting) -> anyhow::Result<()> {
    if flags.name.is_none() || flags.image.is_none() {
        bail!(
            "--name and --image are needed, such as: --name web --image host --command sleep --args 1000"
        );
    }
    let mut spec = ServiceSpec::default();
    flags.apply(context, &mut spec).await?;
    warn(context, &spec).await?;
    let request = CreateServiceRequest { spec: Some(spec) };
    let created = context
        .control
        .create_service(request)
        .await?
        .into_inner()
        .service;
    finish(context, &created.unwrap_or_default(), waiting).await
}

async fn update(
    context: &mut Context,
    reference: &str,
    flags: &SpecFlags,
    force: bool,
    waiting: &Waiting,
) -> anyhow::Result<()> {
    let service = resolve::service(context, reference).await?;
    let mut spec = service.spec.clone().unwrap_or_default();
    flags.apply(context, &mut spec).await?;
    if force {
        spec.task.get_or_insert_default().force_update += 1;
    }
    if Some(&spec) == service.spec.as_ref() {
        return finish(context, &service, waiting).await;
    }
    warn(context, &spec).await?;
    send(context, &service, Some(spec), Rollback::None).await?;
    let is_job = !matches!(Goal::of(&service), Goal::Run | Goal::RunPerNode);
    if is_job {
        return finish(context, &service, waiting).await;
    }
    print_text(&format!("{}\n", service.id))?;
    if waiting.wait {
        rollout::until_complete(context, &service.id, false, waiting.wait_timeout).await?;
    }
    Ok(())
}

async fn rollback(context: &mut Context, reference: &str, waiting: &Waiting) -> anyhow::Result<()> {
    let service = resolve::service(context, reference).await?;
    let spec = service.spec.clone();
    send(context, &service, spec, Rollback::Previous).await?;
    print_text(&format!("{}\n", service.id))?;
    if waiting.wait {
        rollout::until_complete(context, &service.id, true, waiting.wait_timeout).await?;
    }
    Ok(())
}

/// Prints warnings about the update configuration.
async fn warn(context: &mut Context, spec: &ServiceSpec) -> anyhow::Result<()> {
    // The node count is only needed with a per-node limit.
    let placement = spec.task.as_ref().and_then(|task| task.placement.as_ref());
    let nodes = match placement.map_or(0, |placement| placement.max_replicas) {
        0 => 0,
        _ => {
            let nodes = context.control.list_nodes(ListNodesRequest::default());
            nodes.await?.into_inner().nodes.len()
        }
    };
    for warning in rollout::warnings(spec, nodes) {
        eprintln!("Warning: {warning}");
    }
    Ok(())
}

/// Sends an update. Retries a version conflict if only the service's status changed.
async fn send(
    context: &mut Context,
    service: &Service,
    spec: Option<ServiceSpec>,
    rollback: Rollback,
) -> anyhow::Result<()> {
    let mut request = UpdateServiceRequest {
        service_id: service.id.clone(),
        service_version: version(&service.meta),
        spec,
        rollback: rollback as i32,
    };
    let mut attempt = 0;
    loop {
        attempt += 1;
        let refused = match context.control.update_service(request.clone()).await {
            Ok(_) => return Ok(()),
            Err(status) => status,
        };
        if attempt == crate::ATTEMPTS || crate::stale_update(&refused).is_none() {
            return Err(refused.into());
        }
        let now = resolve::service(context, &service.id).await?;
        if now.spec != service.spec {
            return Err(refused.into());
        }
        request.service_version = version(&now.meta);
    }
}

async fn finish(context: &mut Context, service: &Service, waiting: &Waiting) -> anyhow::Result<()> {
    print_text(&format!("{}\n", service.id))?;
    if waiting.wait {
        wait::until_done(context, service, waiting.wait_timeout).await?;
    }
    Ok(())
}

async fn scale(context: &mut Context, targets: &[String], waiting: &Waiting) -> anyhow::Result<()> {
    let mut changes = Vec::with_capacity(targets.len());
    for target in targets {
        let (name, count) = target
            .rsplit_once('=')
            .with_context(|| format!("{target:?} is not SERVICE=REPLICAS"))?;
        let replicas: u64 = count.parse().map_err(|_| {
            anyhow::anyhow!("{count:?} is not a number of replicas (in {target:?})")
        })?;
        let service = resolve::service(context, name).await?;
        let mut spec = service.spec.clone().unwrap_or_default();
        match &mut spec.mode {
            Some(Mode::Replicated(mode)) => mode.replicas = replicas,
            _ => bail!("service {name} is not replicated: only replicated services can be scaled"),
        }
        changes.push((service, spec));
    }
    for (service, spec) in &changes {
        if Some(spec) != service.spec.as_ref() {
            send(context, service, Some(spec.clone()), Rollback::None).await?;
        }
        print_text(&format!("{}\n", service.id))?;
    }
    if waiting.wait {
        for (service, _) in &changes {
            wait::until_done(context, service, waiting.wait_timeout).await?;
        }
    }
    Ok(())
}

async fn list(context: &mut Context, quiet: bool) -> anyhow::Result<()> {
    let services = context
        .control
        .list_services(ListServicesRequest::default())
        .await?
        .into_inner()
        .services;
    if quiet {
        let ids: String = services
            .iter()
            .map(|service| format!("{}\n", service.id))
            .collect();
        print_text(&ids)?;
        return Ok(());
    }
    let ids = services.iter().map(|service| service.id.clone()).collect();
    let down = counts::down_nodes(context).await?;
    let counts = counts::of(context, ids, &down).await?;
    let rows: Vec<ServiceRow> = services
        .iter()
        .map(|service| {
            let counts = counts.get(&service.id).copied().unwrap_or_default();
            row(service, counts)
        })
        .collect();
    print_rows(context.format, &rows)?;
    Ok(())
}

fn row(service: &Service, counts: Counts) -> ServiceRow {
    let spec = service.spec.as_ref();
    let container = spec
        .and_then(|spec| spec.task.as_ref())
        .and_then(|task| match &task.runtime {
            Some(Runtime::Container(container)) => Some(container),
            _ => None,
        });
    let mode = match spec.and_then(|spec| spec.mode.as_ref()) {
        Some(Mode::Replicated(_)) | None => "replicated",
        Some(Mode::Global(_)) => "global",
        Some(Mode::ReplicatedJob(_)) => "replicated job",
        Some(Mode::GlobalJob(_)) => "global job",
    };
    ServiceRow {
        id: service.id.clone(),
        name: service_name(service).to_string(),
        mode: mode.to_string(),
        running: counts.running,
        desired: counts.desired,
        completed: counts.completed,
        completions: match Goal::of(service) {
            Goal::Complete(completions) => completions,
            _ => 0,
        },
        update: rollout::state_name(service).to_string(),
        image: container.map(|c| c.image.clone()).unwrap_or_default(),
        command: container
            .map(|c| [c.command.as_slice(), c.args.as_slice()].concat().join(" "))
            .unwrap_or_default(),
    }
}

async fn ps(
    context: &mut Context,
    reference: &[String],
    all: bool,
    quiet: bool,
) -> anyhow::Result<()> {
    let mut service_ids = Vec::with_capacity(reference.len());
    for name in reference {
        service_ids.push(resolve::service(context, name).await?.id);
    }
    let filters = list_tasks_request::Filters {
        service_ids,
        ..Default::default()
    };
    let tasks = resolve::tasks(context, filters).await?;
    let names = Names::load(context).await?;
    task::print(context, &names, tasks, all, quiet)
}

async fn inspect(context: &mut Context, reference: &str, all: bool) -> anyhow::Result<()> {
    let service = resolve::service(context, reference).await?;
    print_json(&message_json("docker.swarmkit.v1.Service", &service)?)?;
    if context.format == Format::Table {
        print_text("\n")?;
        if service.update_status.is_some() {
            let rollout = Rollout::load(context, &service).await?;
            print_text(&format!("{}\n\n", rollout.summary()))?;
        }
        ps(context, std::slice::from_ref(&service.id), all, false).await?;
    }
    Ok(())
}

async fn remove(
    context: &mut Context,
    reference: &[String],
    waiting: &Waiting,
) -> anyhow::Result<()> {
    for name in reference {
        let service = resolve::service(context, name).await?;
        let request = RemoveServiceRequest {
            service_id: service.id.clone(),
        };
        context.control.remove_service(request).await?;
        print_text(&format!("{}\n", service.id))?;
        if waiting.wait {
            wait::until_gone(context, &service.id, waiting.wait_timeout).await?;
        }
    }
    Ok(())
}
