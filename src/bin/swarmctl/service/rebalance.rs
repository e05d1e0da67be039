//! `swarmctl service rebalance`: requests moves from the leader until tasks are spread evenly.

use std::time::Duration;

use anyhow::bail;
use clap::Args;
use tokio::time::Instant;

use super::wait::POLL_INTERVAL;
use crate::context::Context;
use crate::errors::{RETRY_TIMEOUT, retry_transient};
use crate::progress::Progress;
use crate::resolve;
use swarm_manager::api::admin::{RebalanceRequest, RebalanceResponse};
use swarm_manager::cells;
use swarm_manager::cli::output::{print_text, print_text_or_message, table};
use swarm_manager::note;

#[derive(Args)]
pub struct RebalanceArgs {
    /// Only these services; otherwise all replicated ones
    services: Vec<String>,
    /// Show what would move, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Maximum number of tasks that move at a time, across all services
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    max_parallel: u32,
    /// Stop after this time; moves in progress still complete
    #[arg(long, default_value = "1h", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

pub async fn run(context: &mut Context, args: &RebalanceArgs) -> anyhow::Result<()> {
    let mut service_ids = Vec::with_capacity(args.services.len());
    for name in &args.services {
        service_ids.push(resolve::service(context, name).await?.id);
    }

    let mut request = RebalanceRequest {
        service_ids,
        parallelism_max: args.max_parallel,
        dry_run: true,
    };
    let plan = context.orchestration.rebalance(request.clone()).await?;
    let plan = plan.into_inner();
    for note in &plan.notes {
        note!("Note: {note}.");
    }

    if args.dry_run {
        return print_plan(context, &plan);
    }
    if plan.moves.is_empty() && plan.in_progress == 0 {
        return print_text("Tasks are already spread evenly; nothing to move.\n");
    }

    // Each request plans afresh, and starts only the moves that are allowed now. Repeat it until
    // none are left.
    let total = plan.moves.len() as u64 + plan.in_progress;
    let deadline = Instant::now() + args.timeout;
    let mut progress = Progress::new("moved");
    let mut moves_started = 0;
    loop {
        let delay = Duration::from_millis(plan.delay_milliseconds);
        request.dry_run = false;
        let mut response = send(context, &request, RETRY_TIMEOUT).await?;
        moves_started += u64::from(response.started);
        if response.started == 0 && response.in_progress == 0 && !response.moves.is_empty() {
            let count = response.moves.len();
            let notes = response.notes.join("; ");
            bail!("{count} remaining moves cannot start: {notes}");
        }

        // With an update delay, let the started moves finish (polling with dry runs), then pause.
        if response.started > 0 && !delay.is_zero() {
            request.dry_run = true;
            while response.in_progress > 0 && Instant::now() < deadline {
                tokio::time::sleep(POLL_INTERVAL).await;
                response = send(context, &request, RETRY_TIMEOUT).await?;
            }
            tokio::time::sleep(delay).await;
        }

        let remaining = response.moves.len() as u64 + response.in_progress;
        progress.show(total.saturating_sub(remaining), total, "");
        if remaining == 0 {
            progress.finish();
            return Ok(());
        }

        // The leader plans a failed move again. Give up after two attempts per move on average.
        if moves_started > total * 2 {
            bail!(
                "{remaining} moves are left, and new tasks keep failing: see `swarmctl service ps`"
            );
        }
        if Instant::now() >= deadline {
            bail!("{remaining} moves are left; run the command again to continue");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Sends a request, retrying transient errors for up to `timeout`.
async fn send(
    context: &mut Context,
    request: &RebalanceRequest,
    timeout: Duration,
) -> anyhow::Result<RebalanceResponse> {
    let attempt = async || Ok(context.orchestration.rebalance(request.clone()).await?);
    Ok(retry_transient(timeout, attempt).await?.into_inner())
}

fn print_plan(context: &Context, plan: &RebalanceResponse) -> anyhow::Result<()> {
    let text = if plan.moves.is_empty() {
        "Tasks are already spread evenly; nothing would move.\n".to_owned()
    } else {
        let rows = plan
            .moves
            .iter()
            .map(|task| cells![task.name, task.from_node, task.to_node]);
        table(&["TASK", "FROM", "TO"], rows)
    };
    print_text_or_message(context.format, &text, plan)
}
