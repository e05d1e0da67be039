//! `swarm-bench agents`: runs simulated nodes against a manager until interrupted.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use rustix::process::{Resource, getrlimit};

use crate::requests::{Control, LEADER_TIMEOUT, join_tokens, manager_statuses};
use crate::timing::retry;
use swarm_manager::api::types::RemoveNodeRequest;
use swarm_manager::cli::connect::{DEFAULT_SOCKET, control_socket};
use swarm_manager::cli::output::{Format, print_line};
use swarm_manager::node::simulated::{Fleet, FleetConfig};

/// File descriptors needed besides one connection per node.
const SPARE_FILES: u64 = 200;
const NODES_PER_PROGRESS_LINE: usize = 1000;
const CONCURRENT_REMOVALS: usize = 64;

const EXAMPLES: &str = "\
Examples:
  swarm-bench agents 1000
      add 1,000 nodes to the manager on this machine, and remove them at Ctrl-C
  swarm-bench agents 500 --join-addr 10.0.0.5 --join-token SWMTKN-1-...
      join from another machine; afterwards the nodes are listed as down until `swarmctl node prune`";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct AgentsArgs {
    /// Number of nodes
    #[arg(default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    count: u64,
    /// Control socket of the manager to join
    #[arg(short, long, env = "SWARM_SOCKET", default_value = DEFAULT_SOCKET)]
    socket: PathBuf,
    /// Address of the manager to join (host or host:port), instead of --socket
    #[arg(long, requires = "join_token")]
    join_addr: Option<String>,
    /// Worker join token; used only with --join-addr
    #[arg(long, env = "SWARM_JOIN_TOKEN", hide_env_values = true)]
    join_token: Option<String>,
    /// Hostname prefix
    #[arg(long, default_value = "sim")]
    name: String,
}

/// Runs the nodes until `shutdown` completes.
pub async fn run(
    format: Format,
    args: AgentsArgs,
    shutdown: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let files_needed = args.count + SPARE_FILES;
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    anyhow::ensure!(
        files_needed <= limit,
        "the nodes need {files_needed} open files, but the limit is {limit}; raise it with `ulimit -n`"
    );

    // Without a join address, ask the local manager. Only then can the nodes be removed at the end.
    let uses_control_socket = args.join_addr.is_none();
    let (join_addr, join_token) = match args.join_addr.zip(args.join_token) {
        Some(target) => target,
        None => {
            let control = Control::new(control_socket(&args.socket).await?);
            (
                leader_addr(&control).await?,
                join_tokens(&control).await?.worker,
            )
        }
    };
    let config = FleetConfig {
        count: usize::try_from(args.count)?,
        name: args.name,
        join_addr,
        join_token,
    };

    let start = Instant::now();
    let fleet = Fleet::start(config, |ready| {
        if ready % NODES_PER_PROGRESS_LINE == 0 {
            eprintln!("{ready} nodes are ready");
        }
    })
    .await?;
    report_ready(format, args.count, start.elapsed())?;

    shutdown.await?;
    let ids: Vec<String> = fleet.node_ids().map(str::to_owned).collect();
    fleet.stop().await;
    if uses_control_socket {
        remove_nodes(&args.socket, ids).await?;
    }
    Ok(())
}

/// Reports readiness on a single line that a parent process can wait for.
fn report_ready(format: Format, count: u64, elapsed: Duration) -> anyhow::Result<()> {
    let seconds = elapsed.as_secs_f64();
    print_line(match format {
        Format::Json => serde_json::json!({ "ready": count, "seconds": seconds }).to_string(),
        Format::Table => {
            format!("{count} nodes are ready after {seconds:.1}s; press Ctrl-C to stop")
        }
    })
}

/// Returns the leader's remote API address.
async fn leader_addr(control: &Control) -> anyhow::Result<String> {
    retry(LEADER_TIMEOUT, async || {
        let managers = manager_statuses(control.clone()).await?;
        let leader = managers.into_iter().find(|manager| manager.leader);
        Ok(leader.context("the cluster has no leader")?.addr)
    })
    .await
}

async fn remove_nodes(socket: &Path, ids: Vec<String>) -> anyhow::Result<()> {
    let control = Control::new(control_socket(socket).await?);
    for chunk in ids.chunks(CONCURRENT_REMOVALS) {
        let removals = chunk.iter().map(|id| {
            let mut control = control.clone();
            let request = RemoveNodeRequest {
                node_id: id.clone(),
                force: true,
            };
            async move { control.remove_node(request).await }
        });
        let results = futures::future::join_all(removals).await;
        for error in results.into_iter().filter_map(Result::err) {
            eprintln!("Warning: cannot remove node: {}", error.message());
        }
    }
    Ok(())
}
