//! `swarmctl plan`: has a manager try an action on a copy of the cluster, and prints its report.

mod docker;
mod session;
mod text;

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::Subcommand;

use crate::context::Context;
use crate::progress::{Progress, with_spinner};
use crate::resolve;
use swarm_manager::api::admin::plan_action::Kind;
use swarm_manager::api::admin::{DrainNodeRequest, PlanLoss, PlanReport};
use swarm_manager::api::naming::node_display_name;
use swarm_manager::api::task::is_down;
use swarm_manager::cli::output::{
    Format, eprint_text, message_json_with_defaults, print_json, print_line, print_text, sanitize,
};
use swarm_manager::note;

pub const HELP: &str = "\
Examples:
  swarmctl plan stack deploy --prune -c shop.yml shop
  swarmctl plan node drain host2
  swarmctl plan node lose

The exit code is 1 if the action would be refused or fail, or leave a replica
without a place. For the loss of a node, it is 1 only if a service would stay
down or the quorum would be lost.";

/// The longest time for which a plan delays the question before a drain.
const DRAIN_PREVIEW_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Subcommand)]
pub enum Command {
    /// Plan the deploy of a stack
    #[command(subcommand)]
    Stack(StackCommand),
    /// Plan the drain or the loss of a node
    #[command(subcommand)]
    Node(NodeCommand),
}

#[derive(Subcommand)]
pub enum StackCommand {
    /// Show what `docker stack deploy` would do with these arguments
    #[command(alias = "up")]
    Deploy {
        #[command(flatten)]
        args: docker::DeployArgs,
        /// Show the values of variables, labels and commands
        #[arg(long)]
        show_values: bool,
    },
}

#[derive(Subcommand)]
pub enum NodeCommand {
    /// Show what `swarmctl node drain` would move, and what would stay down
    Drain {
        /// Name or ID of the node
        node: String,
        /// Plan a drain with --start-first
        #[arg(long)]
        start_first: bool,
        /// Plan a drain with --force
        #[arg(long)]
        force: bool,
    },
    /// Show what would happen if hosts failed and did not come back
    Lose {
        /// The nodes that fail together. Without any, each node that is up is tried in turn
        #[arg(value_name = "NODE")]
        nodes: Vec<String>,
    },
}

pub async fn run(context: &mut Context, command: Command) -> Result<()> {
    match command {
        Command::Stack(StackCommand::Deploy { args, show_values }) => {
            let report = session::plan_deploy(context, &args, show_values).await?;
            print(context.format, &report, &text::deploy_summary(&report))
        }
        Command::Node(NodeCommand::Drain {
            node,
            start_first,
            force,
        }) => {
            let request = DrainNodeRequest {
                node_id: resolve::node(context, &node).await?.id,
                start_first,
                force,
                dry_run: false,
            };
            plan_for_nodes(context, Kind::Drain(request)).await
        }
        Command::Node(NodeCommand::Lose { nodes }) => {
            if nodes.is_empty() {
                return lose_each_node(context).await;
            }

            let mut node_ids = Vec::new();
            for node in &nodes {
                node_ids.push(resolve::node(context, node).await?.id);
            }
            plan_for_nodes(context, Kind::Lose(PlanLoss { node_ids })).await
        }
    }
}

/// Prints the plan of a drain to standard error, where the question about that drain follows.
pub async fn preview_drain(context: &Context, request: DrainNodeRequest) -> Result<PlanReport> {
    let plan = with_spinner(
        "Planning",
        session::plan_for_nodes(context, Kind::Drain(request)),
    );
    let Ok(result) = tokio::time::timeout(DRAIN_PREVIEW_TIMEOUT, plan).await else {
        bail!("it takes more than {} s", DRAIN_PREVIEW_TIMEOUT.as_secs());
    };

    let report = result?;
    eprint_text(&(text::effects(&report) + &text::caveats(&report)));
    note!("{}.", text::node_summary(&report));
    Ok(report)
}

async fn plan_for_nodes(context: &Context, kind: Kind) -> Result<()> {
    let report = with_spinner("Planning", session::plan_for_nodes(context, kind)).await?;
    print(context.format, &report, &text::node_summary(&report))
}

/// Prints a report, and fails if the action would.
fn print(format: Format, report: &PlanReport, summary: &str) -> Result<()> {
    match format {
        Format::Json => print_json(&message_json_with_defaults(report)?)?,
        Format::Table => {
            print_text(&text::effects(report))?;
            print_text(&text::caveats(report))?;
            print_line(format!("{summary}. Nothing was changed."))?;
        }
    }

    if !report.fails {
        return Ok(());
    }
    if !report.refusal.is_empty() {
        bail!("the command would fail");
    }
    match report.quorum {
        Some(quorum) if quorum.is_kept => bail!("a service would stay down"),
        Some(_) => bail!("the managers would lose their quorum"),
        None => bail!("not every replica would start"),
    }
}

/// The plan for the loss of one node.
struct Loss {
    node_name: String,
    report: PlanReport,
}

/// Plans the loss of each node that is up, one at a time.
async fn lose_each_node(context: &mut Context) -> Result<()> {
    let mut nodes = resolve::nodes(context).await?;
    nodes.retain(|node| !is_down(node));
    nodes.sort_by_cached_key(node_display_name);

    let total = nodes.len() as u64;
    let mut progress = Progress::new("nodes tried");
    let mut losses = Vec::new();
    for node in nodes {
        let node_name = sanitize(&node_display_name(&node));
        progress.show(losses.len() as u64, total, &node_name);
        let node_ids = vec![node.id];
        match session::plan_for_nodes(context, Kind::Lose(PlanLoss { node_ids })).await {
            Ok(report) => losses.push(Loss { node_name, report }),
            Err(error) => {
                // In a large cluster, the plans so far have taken minutes.
                drop(progress);
                print_losses(context.format, &losses)?;
                note!("Stopped at node {node_name}.");
                return Err(error);
            }
        }
    }
    progress.show(total, total, "");
    drop(progress);

    print_losses(context.format, &losses)?;
    let failures = losses.iter().filter(|loss| loss.report.fails).count();
    ensure!(
        failures == 0,
        "the cluster cannot do without {failures} of its {total} nodes; nothing was changed"
    );
    if let Format::Table = context.format {
        print_line("The cluster can lose any one node. Nothing was changed.")?;
    }
    Ok(())
}

/// Prints a line for each node, and below it the plan if that fails or has a warning.
fn print_losses(format: Format, losses: &[Loss]) -> Result<()> {
    if let Format::Json = format {
        let mut entries = Vec::new();
        for loss in losses {
            let plan = message_json_with_defaults(&loss.report)?;
            entries.push(serde_json::json!({ "node": loss.node_name, "plan": plan }));
        }
        return print_json(&entries);
    }

    for Loss { node_name, report } in losses {
        print_line(format!(
            "Without {node_name}: {}",
            text::node_summary(report)
        ))?;

        let mut services = report.services.iter();
        let has_warnings =
            !report.warnings.is_empty() || services.any(|service| !service.warnings.is_empty());
        if report.fails || has_warnings {
            for line in text::effects(report).lines() {
                print_line(format!("  {line}"))?;
            }
        }
    }

    // The caveats describe the cluster before the loss, so they are the same in every plan.
    if let Some(loss) = losses.last() {
        print_text(&text::caveats(&loss.report))?;
    }
    Ok(())
}
