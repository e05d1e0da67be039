//! `swarm-bench agents`: runs simulated nodes against a manager until interrupted.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::group::join_tokens;
use crate::shutdown_signal;
use swarm_manager::agent::exec::process::spawn::raise_open_files_limit;
use swarm_manager::agent::exec::sim::{Capacity, Plan};
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::{ListNodesRequest, RemoveNodeRequest};
use swarm_manager::cli::connect::{DEFAULT_SOCKET, control_socket};
use swarm_manager::cli::output::{Format, print_text};
use swarm_manager::node::simulated::{Fleet, FleetConfig};

/// Maximum number of concurrent node removals.
const REMOVAL_CONCURRENCY: usize = 64;
/// Progress is reported each time this many more nodes are ready.
const PROGRESS_INTERVAL: usize = 500;

const EXAMPLES: &str = "\
Examples:
  swarm-bench agents 1000
      a thousand more nodes for the manager on this machine, removed again at Ctrl-C; then, say,
      swarmctl service create --name load --replicas 30000 any-image
  swarm-bench agents 500 --join-addr 10.0.0.5 --join-token SWMTKN-1-...
      the same from another machine; the nodes stay listed as down until `swarmctl node prune`
  swarm-bench agents 200 --sim 'prepare=uniform(1s,20s)' --sim 'run=exp(1h)' --sim fail.run=0.2
      tasks that take time and sometimes fail; labels of containers such as sim.run=5m override this per service
  swarm-bench agents 2000 --reconnect 1m
      every minute all nodes drop their sessions at once, as after the loss of a leader

Settings of --sim: prepare, start, run, stop (2s, uniform(1s,3s), exp(10s); run=infinite), exit (code),
fail.prepare, fail.start, fail.run (0 to 1), seed.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct AgentsArgs {
    /// Number of nodes
    #[arg(default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    count: u64,
    /// Control socket of the manager to join
    #[arg(short, long, env = "SWARM_SOCKET", default_value = DEFAULT_SOCKET)]
    socket: PathBuf,
    /// Join through this manager instead: host or host:port
    #[arg(long, requires = "join_token")]
    join_addr: Option<String>,
    /// Token for workers; with --join-addr
    #[arg(long, env = "SWARM_JOIN_TOKEN", hide_env_values = true)]
    join_token: Option<String>,
    /// Hostname prefix
    #[arg(long, default_value = "sim")]
    name: String,
    /// Task behaviour; repeatable. By default tasks start immediately and run until stopped
    #[arg(long, value_name = "KEY=VALUE")]
    sim: Vec<String>,
    /// CPUs per node
    #[arg(long, default_value_t = Capacity::default().cpus)]
    cpus: u32,
    /// Memory of each node in GiB
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(i64).range(1..=1 << 20))]
    memory: i64,
    /// Interval at which all nodes reconnect simultaneously
    #[arg(long, value_parser = humantime::parse_duration)]
    reconnect: Option<Duration>,
    /// Exit after this duration
    #[arg(long, value_parser = humantime::parse_duration)]
    duration: Option<Duration>,
}

pub async fn run(format: Format, args: AgentsArgs) -> anyhow::Result<()> {
    raise_open_files_limit();
    let plan = Plan::with_settings(&args.sim)?;
    let (join_addr, join_token, local) = match (args.join_addr, args.join_token) {
        (Some(addr), Some(token)) => (addr, token, false),
        _ => {
            let token = join_tokens(&args.socket).await?.worker;
            (leader_addr(&args.socket).await?, token, true)
        }
    };
    let config = FleetConfig {
        count: usize::try_from(args.count)?,
        name: args.name,
        join_addr,
        join_token,
        plan,
        capacity: Capacity {
            cpus: args.cpus,
            memory_bytes: args.memory << 30,
        },
    };
    let start = Instant::now();
    let fleet = Fleet::start(config, |ready| {
        if ready % PROGRESS_INTERVAL == 0 {
            eprintln!("{ready} nodes are ready");
        }
    })
    .await?;
    report_ready(format, args.count, start.elapsed())?;
    run_until_stopped(&fleet, args.reconnect, args.duration).await?;
    let ids: Vec<String> = fleet.node_ids().map(str::to_owned).collect();
    fleet.stop().await;
    if local {
        remove(&args.socket, ids).await?;
    }
    Ok(())
}

/// Reports readiness on a single line that a parent process can wait for.
fn report_ready(format: Format, count: u64, elapsed: Duration) -> anyhow::Result<()> {
    let seconds = elapsed.as_secs_f64();
    let text = match format {
        Format::Json => serde_json::json!({ "ready": count, "seconds": seconds }).to_string(),
        Format::Table => {
            format!("{count} nodes are ready after {seconds:.1}s; press Ctrl-C to stop")
        }
    };
    Ok(print_text(&format!("{text}\n"))?)
}

/// Runs until a signal arrives or `duration` elapses.
async fn run_until_stopped(
    fleet: &Fleet,
    reconnect: Option<Duration>,
    duration: Option<Duration>,
) -> anyhow::Result<()> {
    let reconnecting = async {
        let Some(period) = reconnect else {
            return std::future::pending().await;
        };
        loop {
            tokio::time::sleep(period).await;
            fleet.reconnect();
        }
    };
    let deadline = async {
        match duration {
            Some(duration) => tokio::time::sleep(duration).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        signal_result = shutdown_signal() => signal_result,
        () = deadline => Ok(()),
        () = reconnecting => Ok(()),
    }
}

/// Returns the leader's remote API address.
async fn leader_addr(socket: &Path) -> anyhow::Result<String> {
    let mut control = ControlClient::new(control_socket(socket).await?);
    let nodes = control.list_nodes(ListNodesRequest::default());
    let nodes = nodes.await?.into_inner().nodes.into_iter();
    let mut managers = nodes.filter_map(|node| node.manager_status);
    let leader = managers.find(|manager| manager.leader);
    Ok(leader.context("the cluster has no leader now")?.addr)
}

/// Removes the stopped nodes from the cluster.
async fn remove(socket: &Path, ids: Vec<String>) -> anyhow::Result<()> {
    let control = ControlClient::new(control_socket(socket).await?);
    for chunk in ids.chunks(REMOVAL_CONCURRENCY) {
        let removals = chunk.iter().map(|id| {
            let mut control = control.clone();
            let request = RemoveNodeRequest {
                node_id: id.clone(),
                force: true,
            };
            async move { control.remove_node(request).await }
        });
        let removed = futures::future::join_all(removals).await;
        for error in removed.into_iter().filter_map(Result::err) {
            eprintln!("Warning: cannot remove node: {}", error.message());
        }
    }
    Ok(())
}
