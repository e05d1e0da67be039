//! `swarmctl service`: create, update, roll back, scale, list, inspect, remove.

pub(super) mod flags;
mod list;
mod logs;
mod moving;
pub(super) mod rebalance;
mod updates;
pub(super) mod wait;

use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Subcommand;

use crate::context::Context;
use crate::errors::retry_conflicts;
use crate::resolve;
use crate::task;
use crate::view::{InspectArgs, ListArgs};
use flags::{CreateFlags, UpdateFlags};
use swarm_manager::api::defaults;
use swarm_manager::api::task::is_job;
use swarm_manager::api::types::update_service_request::Rollback;
use swarm_manager::api::types::*;
use swarm_manager::cli::output::print_line;
use swarm_manager::note;
use swarm_manager::services::model::workload::Phase;
use wait::{EngineLeads, WaitOptions};

#[derive(Subcommand)]
pub enum Command {
    /// Create a service
    #[command(after_help = "\
Examples:
  swarmctl service create --name web --replicas 3 nginx:1.27
  swarmctl service create --name api -e MODE=prod -p 8080:80 registry/api:1.2
  swarmctl service create --mode replicated-job --replicas 100 \\
    --max-concurrent 10 registry/import

For --credential-spec and --isolation, use the docker CLI.")]
    Create {
        #[command(flatten)]
        wait: WaitOptions,
        #[command(flatten)]
        spec: Box<CreateFlags>,
    },
    /// Change the given settings of a service, replacing its tasks a few at a time
    #[command(after_help = "\
Examples:
  swarmctl service update --image registry/web:2 \\
    --update-failure-action rollback web
  swarmctl service update --env-add LOG=debug --label-rm canary web

For --credential-spec and --isolation, use the docker CLI.")]
    Update {
        service: String,
        /// Revert to the previous spec
        #[arg(long)]
        rollback: bool,
        #[command(flatten)]
        wait: WaitOptions,
        #[command(flatten)]
        spec: Box<UpdateFlags>,
    },
    /// Revert a service to its previous spec
    Rollback {
        service: String,
        #[command(flatten)]
        wait: WaitOptions,
    },
    /// Start a run of a job now
    ///
    /// This is the same as `docker service update --force`. A scheduled job keeps its schedule, and
    /// cannot be started while it is already running.
    #[command(after_help = "Example:\n  swarmctl service run shop_backup")]
    Run {
        service: String,
        #[command(flatten)]
        wait: WaitOptions,
    },
    /// Set the number of replicas
    #[command(after_help = "Example:\n  swarmctl service scale web=5 api=2")]
    Scale {
        #[arg(required = true, value_name = "SERVICE=REPLICAS")]
        targets: Vec<String>,
        #[command(flatten)]
        wait: WaitOptions,
    },
    /// Print the output of a service or task
    #[command(after_help = "Example:\n  swarmctl service logs --follow --tail 20 web")]
    Logs(logs::Args),
    /// List services
    #[command(alias = "list")]
    Ls(ListArgs),
    /// List the current and past tasks of services
    #[command(after_help = "Example:\n  swarmctl service ps --filter desired-state=running web")]
    Ps {
        #[arg(required = true)]
        services: Vec<String>,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Show services
    Inspect(InspectArgs),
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
    /// Move a replica to another node, with its volumes and directories
    ///
    /// The replica and the others that share its data are down during the copy. The data goes from
    /// Engine to Engine through this host, by default over ssh. The old copy stays. If the command is
    /// killed, run it again.
    #[command(
        after_help = "Examples:\n  swarmctl service move shop_db worker-2\n  swarmctl service move etcd.2 worker-2 --target-engine ssh://ops@worker-2"
    )]
    Move(moving::Args),
    /// Remove services and their tasks
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        services: Vec<String>,
        /// Wait until the tasks are gone
        #[arg(short, long)]
        wait: bool,
        /// Give up waiting after this time
        #[arg(long, default_value = "120s", value_parser = humantime::parse_duration)]
        wait_timeout: Duration,
    },
}

pub async fn run(context: &mut Context, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Create { spec, wait } => {
            let spec = Some(spec.to_spec(context).await?);
            let response = context
                .control
                .create_service(CreateServiceRequest { spec });
            let service = print_warnings(response.await?).service.unwrap_or_default();
            report_and_wait(context, &[service], &wait).await
        }
        Command::Update {
            service,
            spec: flags,
            rollback,
            wait,
        } => {
            let service = if rollback {
                // Detect other changes by applying the flags to a copy of the spec.
                let current = resolve::service(context, &service).await?;
                let mut spec = current.spec.clone().unwrap_or_default();
                flags.apply(context, &mut spec).await?;
                ensure!(
                    Some(spec) == current.spec,
                    "--rollback cannot be combined with other changes"
                );
                roll_back(context, &service).await?
            } else {
                update_spec(context, &service, async |context, spec| {
                    flags.apply(context, spec).await
                })
                .await?
            };
            report_and_wait(context, &[service], &wait).await
        }
        Command::Rollback { service, wait } => {
            let service = roll_back(context, &service).await?;
            report_and_wait(context, &[service], &wait).await
        }
        Command::Run { service, wait } => run_job(context, &service, &wait).await,
        Command::Scale { targets, wait } => scale(context, &targets, &wait).await,
        Command::Logs(args) => logs::run(context, args).await,
        Command::Ls(args) => list::run(context, &args).await,
        Command::Ps { services, list } => {
            let mut ids = Vec::new();
            for name in services {
                ids.push(resolve::service(context, &name).await?.id);
            }
            task::list(context, resolve::service_filter(ids), list).await
        }
        Command::Inspect(args) => inspect_services(context, &args).await,
        Command::Explain { service } => crate::explain::service(context, &service).await,
        Command::Updates { service } => updates::list(context, &service).await,
        Command::Move(args) => moving::run(context, &args).await,
        Command::Rebalance(args) => rebalance::run(context, &args).await,
        Command::Rm {
            services,
            wait,
            wait_timeout,
        } => remove_services(context, services, wait, wait_timeout).await,
    }
}

async fn run_job(context: &mut Context, service: &str, wait: &WaitOptions) -> anyhow::Result<()> {
    let job = resolve::service(context, service).await?;
    ensure!(
        is_job(&job),
        "service {service} is not a job; restart it with `swarmctl service update --force \
         {service}`"
    );

    // A forced update starts a new run of the job.
    let force = async |_: &mut Context, spec: &mut ServiceSpec| {
        let task = spec.task.get_or_insert_default();
        task.force_update = task.force_update.wrapping_add(1);
        Ok(())
    };
    let job = update_spec(context, &job.id, force).await?;
    report_and_wait(context, &[job], wait).await
}

async fn inspect_services(context: &mut Context, args: &InspectArgs) -> anyhow::Result<()> {
    let mut documents = Vec::new();
    for reference in &args.references {
        let stored = resolve::service(context, reference).await?;
        let mut with_defaults = stored.clone();
        defaults::fill_service_spec(with_defaults.spec.get_or_insert_default());
        if args.pretty {
            with_defaults.previous_spec = None;
        }
        documents.push(args.document(&stored, &with_defaults)?);
    }
    args.print(context, &documents)
}

async fn remove_services(
    context: &mut Context,
    services: Vec<String>,
    wait: bool,
    wait_timeout: Duration,
) -> anyhow::Result<()> {
    for name in services {
        let id = resolve::service(context, &name).await?.id;
        let request = RemoveServiceRequest {
            service_id: id.clone(),
        };
        context.control.remove_service(request).await?;
        print_line(&id)?;

        if wait {
            wait::until_tasks_deleted(context, &id, wait_timeout).await?;
        }
    }
    Ok(())
}

/// Applies `edit` to the service's spec and sends it, starting over after a version conflict.
///
/// An unchanged spec is sent only to resume a paused update, because it would run a job again.
pub async fn update_spec(
    context: &mut Context,
    reference: &str,
    edit: impl AsyncFn(&mut Context, &mut ServiceSpec) -> anyhow::Result<()>,
) -> anyhow::Result<Service> {
    retry_conflicts(async || {
        let mut service = resolve::service(context, reference).await?;
        let before = service.spec.clone();
        edit(context, service.spec.get_or_insert_default()).await?;

        let phase = Phase::of(&service);
        if service.spec == before && !phase.is_paused() && phase != Phase::Failed {
            return Ok(service);
        }
        send_update(context, service, Rollback::None).await
    })
    .await
}

async fn roll_back(context: &mut Context, reference: &str) -> anyhow::Result<Service> {
    let mut first_spec = None;
    retry_conflicts(async || {
        let service = resolve::service(context, reference).await?;
        // If the conflict was another rollback, a retry would restore the faulty spec.
        ensure!(
            *first_spec.get_or_insert_with(|| service.spec.clone()) == service.spec,
            "cannot roll back service {reference}: its spec has just changed"
        );
        send_update(context, service, Rollback::Previous).await
    })
    .await
}

async fn send_update(
    context: &mut Context,
    service: Service,
    rollback: Rollback,
) -> anyhow::Result<Service> {
    let request = UpdateServiceRequest {
        service_version: service.meta().version,
        service_id: service.id,
        spec: service.spec,
        rollback: rollback as i32,
    };
    let response = context.control.update_service(request).await?;
    Ok(print_warnings(response).service.unwrap_or_default())
}

/// Prints the manager's warnings, and returns the response's message.
fn print_warnings<T>(response: tonic::Response<T>) -> T {
    for warning in swarm_manager::api::warnings::read(response.metadata()) {
        note!("Warning: {warning}");
    }
    response.into_inner()
}

/// Prints the IDs of services that were just written, then waits for convergence.
async fn report_and_wait(
    context: &mut Context,
    services: &[Service],
    wait: &WaitOptions,
) -> anyhow::Result<()> {
    for service in services {
        print_line(&service.id)?;
    }
    for service in services {
        match wait.until_converged(context, service).await {
            // The write has succeeded, so being unable to watch its progress is no failure.
            Err(error) if error.is::<EngineLeads>() => note!("Warning: {error}"),
            result => result?,
        }
    }
    Ok(())
}

async fn scale(
    context: &mut Context,
    targets: &[String],
    wait: &WaitOptions,
) -> anyhow::Result<()> {
    // Validate all targets before changing any.
    let mut changes = Vec::new();
    for target in targets {
        let parsed = target
            .rsplit_once('=')
            .and_then(|(name, count)| Some((name, count.parse().ok()?)));
        let (name, replicas) =
            parsed.with_context(|| format!("{target:?} is not SERVICE=REPLICAS"))?;
        let service = resolve::service(context, name).await?;
        let mut scaled = service.spec().clone();
        flags::set_replicas(&mut scaled, replicas).context(name.to_owned())?;
        let is_unchanged = scaled == *service.spec();
        changes.push((service, replicas, is_unchanged));
    }

    let mut services = Vec::new();
    for (service, replicas, is_unchanged) in changes {
        // An update that changes nothing would retry a paused one.
        if is_unchanged {
            services.push(service);
            continue;
        }

        let edit =
            async |_: &mut Context, spec: &mut ServiceSpec| flags::set_replicas(spec, replicas);
        services.push(update_spec(context, &service.id, edit).await?);
    }
    report_and_wait(context, &services, wait).await
}
