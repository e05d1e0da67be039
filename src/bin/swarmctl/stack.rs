//! `swarmctl stack`: stopping and starting the services of a stack.
//!
//! Both commands only set a label on each service and wait, so an interrupted one can be repeated.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::Subcommand;
use tokio::time::{Instant, sleep};

use crate::context::Context;
use crate::errors::{RETRY_TIMEOUT, error_line, retry_transient};
use crate::progress::Progress;
use crate::resolve;
use crate::service::wait::{self, POLL_INTERVAL, WaitOptions};
use swarm_manager::api::admin::service_progress::Phase;
use swarm_manager::api::stack;
use swarm_manager::api::task::is_job;
use swarm_manager::api::types::{Service, UpdateServiceRequest};
use swarm_manager::cli::output;
use swarm_manager::note;
use swarm_manager::services::model::rollout::dependencies::stop_order;
use swarm_manager::services::model::workload::{Goal, Workload};

/// The default timeout of a stop, which leaves a release command its default hour.
const STOP_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

#[derive(Subcommand)]
pub enum Command {
    /// Stop a stack's tasks, dependents first, and keep its services and data
    #[command(after_help = "Example:\n  swarmctl stack stop shop")]
    Stop(Args),
    /// Start a stopped stack, and wait until its services run
    #[command(after_help = "Example:\n  swarmctl stack start shop")]
    Start(Args),
}

#[derive(clap::Args)]
pub struct Args {
    /// Name of the stack
    stack: String,
    /// Give up waiting after this time
    #[arg(long, env = "SWARM_WAIT_TIMEOUT", value_parser = humantime::parse_duration)]
    wait_timeout: Option<Duration>,
}

pub async fn run(context: &mut Context, command: Command) -> Result<()> {
    let (Command::Stop(args) | Command::Start(args)) = &command;
    let name = args.stack.as_str();
    let mut services = resolve::services(context).await?;
    services.retain(|service| stack::name(service.spec()) == Some(name));
    services.sort_by(|a, b| resolve::service_name(a).cmp(resolve::service_name(b)));
    ensure!(
        !services.is_empty(),
        "stack {name} not found; see `docker stack ls`"
    );

    match &command {
        Command::Stop(_) => stop(context, args, &services).await,
        Command::Start(_) => start(context, args, &services).await,
    }
}

/// Stops one group of services after the other. A task on a down node does not delay the next
/// group, but fails the command: the operator may be about to copy files that the task still
/// writes.
async fn stop(context: &mut Context, args: &Args, services: &[Service]) -> Result<()> {
    let name = &args.stack;
    let started = Instant::now();
    let mut display = Progress::new("services stopped");
    let mut done = 0;
    let total = services.len() as u64;
    let mut unreported = Vec::new();

    for group in stop_order(services) {
        for service in &group {
            set_stopped(context, &service.id, true).await?;
        }

        // Wait for the whole group before stopping the services that it depends on.
        for service in group {
            let show = |detail: &str| display.show(done, total, detail);
            let remaining = await_stop(context, args, service, started, show).await?;
            match remaining {
                None => done += 1,
                Some(tasks) => unreported.push(tasks),
            }
        }
    }
    display.show(done, total, "");
    display.finish();

    crate::cluster::restore::ensure_running(context).await?;
    ensure!(
        unreported.is_empty(),
        "cannot confirm that stack {name} has stopped: {} may still be running; start or remove \
         the nodes that are down, and repeat the command",
        unreported.join(", ")
    );
    output::print_line(format!("Stack {name} is stopped."))
}

/// Waits until the tasks of `service` have stopped. If only tasks on down nodes remain, returns
/// their description. The timeout counts from `started`.
async fn await_stop(
    context: &mut Context,
    args: &Args,
    service: &Service,
    started: Instant,
    mut show: impl FnMut(&str),
) -> Result<Option<String>> {
    let name = &args.stack;
    loop {
        let (progress, current) = wait::load(context, &service.id).await?;
        ensure!(
            Workload::of(&current).goal == Goal::Stopped,
            "cannot stop stack {name}: service {} was started again, as by a deploy",
            resolve::service_name(service)
        );

        let tasks = &progress.obstacle;
        match progress.phase() {
            Phase::Converged => return Ok(None),
            Phase::Blocked => return Ok(Some(tasks.clone())),
            _ => {}
        }
        if started.elapsed() >= args.wait_timeout.unwrap_or(STOP_TIMEOUT) {
            bail!(
                "cannot stop stack {name} in time: still waiting for {tasks}; repeat the \
                 command to continue"
            );
        }

        show(&format!("waiting for {tasks}"));
        sleep(POLL_INTERVAL).await;
    }
}

/// Starts all services at once, since the leader orders their tasks. Jobs are not awaited.
async fn start(context: &mut Context, args: &Args, services: &[Service]) -> Result<()> {
    let name = &args.stack;
    let started = Instant::now();

    let mut requested = Vec::new();
    for service in stop_order(services).into_iter().rev().flatten() {
        requested.push(set_stopped(context, &service.id, false).await?);
    }

    for service in requested.iter().filter(|service| !is_job(service)) {
        let service_name = resolve::service_name(service);
        note!("Starting {service_name}");
        let time_left = args
            .wait_timeout
            .map(|limit| limit.saturating_sub(started.elapsed()));
        let options = WaitOptions::with_timeout(time_left);
        if let Err(error) = options.until_converged(context, service).await {
            bail!(
                "stack {name} was started, but service {service_name} is not ready: {}",
                error_line(&error)
            );
        }
    }
    output::print_line(format!("Stack {name} is running."))
}

/// Sets or clears the label, and returns the service. No update is sent if the label is right
/// already, because an identical update would run a job again.
async fn set_stopped(context: &mut Context, id: &str, stopped: bool) -> Result<Service> {
    retry_transient(RETRY_TIMEOUT, async || {
        let mut service = resolve::service(context, id).await?;
        if stack::is_stopped(service.spec()) == stopped {
            return Ok(service);
        }

        stack::set_stopped(service.spec.get_or_insert_default(), stopped);
        let request = UpdateServiceRequest {
            service_version: service.meta().version,
            service_id: service.id,
            spec: service.spec,
            ..Default::default()
        };
        let response = context.control.update_service(request).await?;
        Ok(response.into_inner().service.unwrap_or_default())
    })
    .await
}
