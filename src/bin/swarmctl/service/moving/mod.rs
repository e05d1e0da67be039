//! `swarmctl service move`: copies a replica's data to another node, and gives it its home there.
//!
//! The command looks at both hosts ([`survey`]), asks, has the managers stop the replicas ([`lease`]),
//! and copies ([`transfer`]). The homes change in its last step, so it can be killed at any moment.
//! `docs/design/volumes.md` has the reasons.

mod access;
mod archive;
mod engine;
mod lease;
mod mounter;
mod report;
mod survey;
mod transfer;
mod users;

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Write as _};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use super::wait::POLL_INTERVAL;
use crate::context::Context;
use crate::errors::{RETRY_TIMEOUT, error_line, retry_transient};
use crate::progress::with_spinner;
use crate::{prompt, resolve};
use access::Access;
use engine::Engine;
use lease::Lease;
use report::{Outcome, Report};
use swarm_manager::api::admin::moved_data::OnTarget;
use swarm_manager::api::admin::plan_move_response::Action;
use swarm_manager::api::admin::step_move_request::Step;
use swarm_manager::api::admin::{MovedReplica, PlanMoveRequest, PlanMoveResponse, ServiceMove};
use swarm_manager::api::naming::describe_volumes;
use swarm_manager::api::task;
use swarm_manager::api::types::{Task, TaskState};
use swarm_manager::note;
use swarm_manager::services::model::remedy::Remedy;
use transfer::Transfer;

/// Time for the replicas to start on the target, which includes the pull of their images.
const START_TIMEOUT: Duration = Duration::from_secs(15 * 60);

#[derive(clap::Args)]
pub struct Args {
    /// The service, or one of its replicas
    #[arg(value_name = "SERVICE[.SLOT]")]
    replica: String,
    /// The node to move to. To cancel an interrupted move, name the node that it was to leave
    node: String,
    /// Do not ask, even if an earlier copy of a volume on that node is deleted
    #[arg(short, long)]
    yes: bool,
    /// URL or Docker context of the old node's Engine (default: ssh:// and that node's address)
    #[arg(long, value_name = "ENGINE")]
    source_engine: Option<String>,
    /// URL or Docker context of the new node's Engine (default: ssh:// and that node's address)
    #[arg(long, value_name = "ENGINE")]
    target_engine: Option<String>,
}

pub async fn run(context: &mut Context, args: &Args) -> anyhow::Result<()> {
    let node = resolve::node(context, &args.node).await?;
    let mut response = ask_for_plan(context, &args.replica, &node.id).await?;
    let plan = response.plan.take().unwrap_or_default();
    match response.action() {
        Action::Move => move_replicas(context, args, &response, plan).await,
        Action::Cancel => cancel(context, args, plan).await,
        Action::Stay => Report {
            outcome: Outcome::Unchanged,
            replicas: vec![args.replica.clone()],
            node: &resolve::node_name(&node),
            data: &[],
        }
        .print(context.format, None),
    }
}

async fn ask_for_plan(
    context: &mut Context,
    replica: &str,
    node_id: &str,
) -> anyhow::Result<PlanMoveResponse> {
    let (reference, slot) = match replica
        .rsplit_once('.')
        .map(|(name, slot)| (name, slot.parse()))
    {
        Some((name, Ok(slot @ 1..))) => (name, slot),
        _ => (replica, 0),
    };
    // The move of a service that has been removed can still be cancelled.
    let service = resolve::service(context, reference).await;
    let request = PlanMoveRequest {
        service: service
            .as_ref()
            .map_or(reference, resolve::service_name)
            .to_owned(),
        slot,
        node_id: node_id.to_owned(),
    };

    let attempt = async || Ok(context.nodes.plan_move(request.clone()).await?.into_inner());
    let error = match retry_transient(RETRY_TIMEOUT, attempt).await {
        Ok(response) => return Ok(response),
        Err(error) => error,
    };
    service?;
    ensure!(
        error.downcast_ref().map(tonic::Status::code) != Some(tonic::Code::Unimplemented),
        "cannot move {replica}: the leader does not run swarmd 0.11 or newer; upgrade all managers first"
    );
    Err(cannot_move(replica, error))
}

/// Names the operation in an error. The error for a missing leader stays, since it decides the exit code.
fn cannot_move(replica: &str, error: anyhow::Error) -> anyhow::Error {
    if error.downcast_ref().map(tonic::Status::code) == Some(tonic::Code::Unavailable) {
        return error;
    }
    anyhow!("cannot move {replica}: {}", error_line(&error))
}

async fn move_replicas(
    context: &mut Context,
    args: &Args,
    response: &PlanMoveResponse,
    plan: ServiceMove,
) -> anyhow::Result<()> {
    let name = plan.name();
    let prepared = prepare(context, args, response, &plan).await;
    let mut transfer = prepared.map_err(|error| cannot_move(&name, error))?;
    let question = report::announce(&plan, &transfer.items);
    ensure!(args.yes || prompt::ask(question)?, "nothing was changed");

    // From here on, a signal starts the replicas again instead of ending the command.
    let mut interruption = std::pin::pin!(interruption()?);
    let mut lease = Lease::new(context.nodes.clone(), plan.clone());
    let begun = lease.step(Step::Begin).await;
    begun.map_err(|error| cannot_move(&name, error))?;
    fail::fail_point!("move::begun");
    for (data, item) in lease.plan.data.iter_mut().zip(&transfer.items) {
        let state = if item.action.writes() {
            OnTarget::PartialCopy
        } else {
            OnTarget::Nothing
        };
        data.set_on_target(state);
    }

    let work = async {
        with_spinner("Stopping", lease.until_stopped()).await?;
        transfer.run(&lease).await
    };
    let mut result = tokio::select! {
        result = work => result,
        Err(lost) = lease.keep() => Err(lost),
        () = &mut interruption => Err(anyhow!("interrupted")),
    };
    if result.is_ok() {
        fail::fail_point!("move::compared");
        result = lease.step(Step::Commit).await.map(drop);
    }

    let mut interruption = std::pin::pin!(self::interruption()?);
    if let Err(error) = result {
        let outcome = tokio::select! {
            outcome = undo(&mut transfer, &lease) => outcome,
            () = &mut interruption => Remedy::cancel_move(&plan).to_string(),
        };
        bail!("cannot move {name}: {}; {outcome}", error_line(&error));
    }
    fail::fail_point!("move::committed");

    tokio::select! {
        result = with_spinner("Starting", until_running(context, &plan)) => result?,
        () = interruption => note!("The data has moved, and the replicas go on starting."),
    }
    let report = Report {
        outcome: Outcome::Moved,
        replicas: plan.replicas.iter().map(MovedReplica::name).collect(),
        node: &plan.target_name,
        data: &transfer.items,
    };
    report.print(context.format, Some(&plan))
}

/// Makes all checks that need the Engines, and changes nothing that a service uses.
async fn prepare(
    context: &mut Context,
    args: &Args,
    response: &PlanMoveResponse,
    plan: &ServiceMove,
) -> anyhow::Result<Transfer> {
    // A spinner would erase the questions of these logins.
    let source = connect_source(context, args, plan).await?;
    let source = source.require_silent_login().await?;
    let target = connect_target(context, args, plan).await?;
    let target = target.require_silent_login().await?;
    let mut transfer = Transfer {
        source,
        target,
        items: Vec::new(),
        can_sync: false,
    };

    let check = async {
        let Transfer {
            source,
            target,
            items,
            can_sync,
        } = &mut transfer;
        *items = survey::items(response, &plan.data, source, target).await?;
        survey::check_needs(response, source, target).await?;
        survey::add_sizes(items, source).await?;
        *can_sync = survey::check_space(items, target).await?;
        transfer.check_users(&plan.replicas).await
    };
    let checked = with_spinner("Checking both nodes", check).await;
    checked
        .and(transfer.remove_images().await)
        .map(|()| transfer)
}

async fn connect_source(
    context: &mut Context,
    args: &Args,
    plan: &ServiceMove,
) -> anyhow::Result<Engine> {
    let access = access_to(context, &plan.source_id, args.source_engine.as_deref()).await?;
    Engine::connect(
        access,
        &plan.source_id,
        &plan.source_name,
        "--source-engine",
    )
    .await
}

async fn connect_target(
    context: &mut Context,
    args: &Args,
    plan: &ServiceMove,
) -> anyhow::Result<Engine> {
    let access = access_to(context, &plan.target_id, args.target_engine.as_deref()).await?;
    Engine::connect(
        access,
        &plan.target_id,
        &plan.target_name,
        "--target-engine",
    )
    .await
}

/// Returns the way to a node's Engine: the one that the operator has given, or else ssh for any host but
/// this manager's.
async fn access_to(
    context: &mut Context,
    node_id: &str,
    given: Option<&str>,
) -> anyhow::Result<Access> {
    if let Some(text) = given {
        return Access::parse(text).await;
    }
    if resolve::node(context, "self").await?.id == node_id {
        return Ok(Access::Local);
    }

    let node = resolve::node(context, node_id).await?;
    let host = match node.status().addr.parse() {
        Ok(IpAddr::V6(ip)) => format!("[{ip}]"),
        Ok(IpAddr::V4(ip)) => ip.to_string(),
        Err(_) => bail!(
            "node {} has no known address; give its Engine with --source-engine or --target-engine",
            resolve::node_name(&node)
        ),
    };
    Access::parse(&format!("ssh://{host}")).await
}

/// Returns a future that ends at the next Ctrl-C, hangup or SIGTERM. None of these ends the process any
/// longer.
fn interruption() -> std::io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            // The next message overwrites the terminal's `^C`, which would make its line too long.
            _ = interrupt.recv() => if std::io::stderr().is_terminal() {
                let _ = std::io::stderr().write_all(b"\r");
            },
            _ = hangup.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Starts the replicas again where they were, and removes the partial copy. Says how far that has got.
async fn undo(transfer: &mut Transfer, lease: &Lease) -> String {
    let plan = &lease.plan;
    let Ok(response) = lease.step(Step::Cancel).await else {
        return format!(
            "`swarmctl service explain {}` shows how the move stands",
            plan.service()
        );
    };

    let restarted = format!("it starts again on node {}", plan.source_name);
    let Transfer { source, target, .. } = transfer;
    source.disconnect();
    target.disconnect();
    let remove = async {
        match &response.plan {
            Some(cancelled) => transfer::remove_partial_copy(target, cancelled, lease).await,
            None => transfer::tidy(target, plan).await.or(Ok(())),
        }
    };
    // A mounter that stays on the source does no harm, and the next move removes it.
    match tokio::join!(remove, transfer::tidy(source, plan)).0 {
        Ok(()) => restarted,
        Err(error) => format!("{restarted}; {}", partial_copy_remains(plan, &error)),
    }
}

fn partial_copy_remains(plan: &ServiceMove, cause: &anyhow::Error) -> String {
    format!(
        "node {} keeps a partial copy, which no task may mount: {}; then, {}; if that node is lost, \
         remove it from the cluster instead",
        plan.target_name,
        error_line(cause),
        Remedy::cancel_move(plan)
    )
}

/// Cancels a stored move. The replicas start again even if the target cannot be reached.
async fn cancel(context: &mut Context, args: &Args, plan: ServiceMove) -> anyhow::Result<()> {
    note!(
        "This cancels the move of {} to {}.",
        plan.name(),
        plan.target_name
    );
    let partial = plan.data.iter().filter(|it| it.is_partial());
    let partial = Vec::from_iter(partial.map(|it| &it.name));
    if !partial.is_empty() {
        note!(
            "The partial copy there is deleted: {}.",
            describe_volumes(&partial)
        );
    }
    ensure!(args.yes || prompt::ask("Go on?")?, "nothing was changed");

    let lease = Lease::new(context.nodes.clone(), plan.clone());
    lease.step(Step::TakeOver).await?;
    if let Some(cancelled) = lease.step(Step::Cancel).await?.plan {
        let remove = async {
            let mut target = connect_target(context, args, &plan).await?;
            transfer::remove_partial_copy(&mut target, &cancelled, &lease).await
        };
        if let Err(error) = remove.await {
            bail!(
                "the move is cancelled, but {}",
                partial_copy_remains(&plan, &error)
            );
        }
        if let Ok(mut source) = connect_source(context, args, &plan).await {
            transfer::tidy(&mut source, &plan).await?;
        }
    }

    let report = Report {
        outcome: Outcome::Cancelled,
        replicas: plan.replicas.iter().map(MovedReplica::name).collect(),
        node: &plan.source_name,
        data: &[],
    };
    report.print(context.format, None)
}

/// Waits until each replica runs, unless its service is stopped or scaled down.
async fn until_running(context: &mut Context, plan: &ServiceMove) -> anyhow::Result<()> {
    let deadline = Instant::now() + START_TIMEOUT;
    for replica in &plan.replicas {
        let mut seen = BTreeSet::new();
        loop {
            let read = async || {
                let service = resolve::service(context, &replica.service).await?;
                resolve::service_tasks(context, &service.id).await
            };
            let mut tasks: Vec<Task> = retry_transient(RETRY_TIMEOUT, read).await?;
            tasks.retain(|it| it.slot == replica.slot);
            seen.extend(
                tasks
                    .iter()
                    .filter(|it| task::is_runnable(it))
                    .map(|it| it.id.clone()),
            );
            tasks.retain(|it| seen.contains(&it.id));

            let has_failed = tasks.iter().any(task::has_failed);
            let mut wanted = tasks.iter().filter(|it| task::is_runnable(it));
            if !has_failed && wanted.all(|it| it.status().state() == TaskState::Running) {
                break;
            }
            ensure!(
                !has_failed && Instant::now() < deadline,
                "the data has moved to node {}, but {} does not run there; see `swarmctl service explain \
                 {}`, or go back with `swarmctl service move {} {}`",
                plan.target_name,
                replica.name(),
                replica.service,
                plan.name(),
                plan.source_id
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}
