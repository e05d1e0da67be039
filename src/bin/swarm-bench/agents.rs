//! Simulated nodes against a running manager, until somebody stops them.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::group::join_tokens;
use crate::told_to_stop;
use swarm_manager::agent::exec::process::spawn::raise_open_files_limit;
use swarm_manager::agent::exec::sim::{Capacity, Plan};
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::{ListNodesRequest, RemoveNodeRequest};
use swarm_manager::cli::connect::{DEFAULT_SOCKET, control_socket};
use swarm_manager::cli::output::{Format, print_text};
use swarm_manager::node::simulated::{Fleet, FleetConfig};

/// Removals in flight at a time.
const AT_ONCE: usize = 64;
/// Progress is told about every so many nodes.
const TELL_EVERY: usize = 500;

const EXAMPLES: &str = "\
Examples:
  swarm-bench agents 1000
      a thousand more nodes for the manager on this machine, removed again at Ctrl-C; then, say,
      swarmctl service create --name load --replicas 30000 --image any-image
  swarm-bench agents 500 --join-addr 10.0.0.5 --join-token SWMTKN-1-...
      the same from another machine; the nodes stay listed as down until `swarmctl node prune`
  swarm-bench agents 200 --sim 'prepare=uniform(1s,20s)' --sim 'run=exp(1h)' --sim fail.run=0.2
      tasks that take time and sometimes fail; labels of containers such as sim.run=5m say it for one service
  swarm-bench agents 2000 --reconnect 1m
      every minute all nodes drop their sessions at once, as after the loss of a leader

Settings of --sim: prepare, start, run, stop (2s, uniform(1s,3s), exp(10s); run=infinite), exit (code),
fail.prepare, fail.start, fail.run (0 to 1), seed.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct AgentsArgs {
    /// How many nodes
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
    /// Host names are this and a number
    #[arg(long, default_value = "sim")]
    name: String,
    /// How tasks behave; repeatable. By default they start at once and run until they are stopped
    #[arg(long, value_name = "KEY=VALUE")]
    sim: Vec<String>,
    /// Processors of each node
    #[arg(long, default_value_t = Capacity::default().cpus)]
    cpus: u32,
    /// Memory of each node in GiB
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(i64).range(1..=1 << 20))]
    memory: i64,
    /// Every so often all nodes open new sessions at once
    #[arg(long, value_parser = humantime::parse_duration)]
    reconnect: Option<Duration>,
    /// End by itself after this time
    #[arg(long, value_parser = humantime::parse_duration)]
    length: Option<Duration>,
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
    let begin = Instant::now();
    let fleet = Fleet::start(config, |ready| {
        if ready % TELL_EVERY == 0 {
            eprintln!("{ready} nodes are ready");
        }
    })
    .await?;
    tell_ready(format, args.count, begin.elapsed())?;
    stay(&fleet, args.reconnect, args.length).await?;
    let ids: Vec<String> = fleet.node_ids().map(str::to_owned).collect();
    fleet.stop().await;
    if local {
        remove(&args.socket, ids).await?;
    }
    Ok(())
}

/// One line, so that a program can wait for it.
fn tell_ready(format: Format, count: u64, took: Duration) -> anyhow::Result<()> {
    let seconds = took.as_secs_f64();
    let text = match format {
        Format::Json => serde_json::json!({ "ready": count, "seconds": seconds }).to_string(),
        Format::Table => format!("{count} nodes are ready after {seconds:.1}s; Ctrl-C ends them"),
    };
    Ok(print_text(&format!("{text}\n"))?)
}

/// Returns when the nodes are to end.
async fn stay(
    fleet: &Fleet,
    reconnect: Option<Duration>,
    length: Option<Duration>,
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
    let over = async {
        match length {
            Some(length) => tokio::time::sleep(length).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        told = told_to_stop() => told,
        () = over => Ok(()),
        () = reconnecting => Ok(()),
    }
}

/// Where the leader listens for nodes.
async fn leader_addr(socket: &Path) -> anyhow::Result<String> {
    let mut control = ControlClient::new(control_socket(socket).await?);
    let nodes = control.list_nodes(ListNodesRequest::default());
    let nodes = nodes.await?.into_inner().nodes.into_iter();
    let mut managers = nodes.filter_map(|node| node.manager_status);
    let leader = managers.find(|manager| manager.leader);
    Ok(leader.context("the cluster has no leader now")?.addr)
}

/// Removes the records of nodes that have ended.
async fn remove(socket: &Path, ids: Vec<String>) -> anyhow::Result<()> {
    let control = ControlClient::new(control_socket(socket).await?);
    for some in ids.chunks(AT_ONCE) {
        let removals = some.iter().map(|id| {
            let mut control = control.clone();
            let request = RemoveNodeRequest {
                node_id: id.clone(),
                force: true,
            };
            async move { control.remove_node(request).await }
        });
        let removed = futures::future::join_all(removals).await;
        for error in removed.into_iter().filter_map(Result::err) {
            eprintln!("Warning: a node stays listed: {}", error.message());
        }
    }
    Ok(())
}
