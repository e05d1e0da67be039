//! `swarm-bench join`: measures write latency while a manager joins over a slow link.
//!
//! The cluster has one manager, which is the hardest case: if the joiner counted towards the quorum
//! before it had caught up, every write would wait for it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use crate::cluster::{Cluster, ClusterArgs};
use crate::requests::{create_config, fill_with_configs};
use crate::timing::percentiles;
use swarm_manager::cli::output::{Format, print_json, print_text};

/// The delay between measured writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// How long writes are measured after the joiner became a voter or was killed or frozen. This spans
/// several election timeouts.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(5);
/// The time allowed for a join, on top of three times what the link needs to carry the state.
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);

/// Arguments of `swarm-bench join`.
#[derive(clap::Args)]
pub struct JoinArgs {
    /// Size of the cluster state in MB
    #[arg(long, default_value_t = 150, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    state_mb: u64,
    /// Bandwidth towards the joining manager in Mbit/s
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..))]
    mbit: u64,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Measures three joins: one killed halfway, one frozen halfway, and one that completes.
pub async fn run(format: Format, args: JoinArgs) -> anyhow::Result<()> {
    args.cluster.require_swarmd()?;
    let state_bytes = args.state_mb * 1_000_000;
    let cluster = Cluster::start(&args.cluster, 1).await?;
    eprintln!("writing {} MB of state", args.state_mb);
    fill_with_configs(&mut cluster.managers[0].control().await?, state_bytes).await?;

    let cases = [
        ("killed", Some(Signal::KILL)),
        ("frozen", Some(Signal::STOP)),
        ("promoted", None),
    ];
    let mut rows = Vec::new();
    for (number, (outcome, fault)) in (1..).zip(cases) {
        eprintln!("join {number} of {}", cases.len());
        let link = Arc::new(ThrottledLink::new(args.mbit));
        let (event_after, latencies) =
            measure(&args.cluster, &cluster, number, link, state_bytes, fault).await?;

        let writes = latencies.len();
        let [median, p99, max] = percentiles(latencies, [50, 99, 100]);
        match format {
            Format::Table => print_text(&format!(
                "joiner {outcome} after {event_after:.1?}: {writes} writes, median {median:.1?}, \
                 p99 {p99:.1?}, max {max:.1?}\n"
            ))?,
            Format::Json => rows.push(serde_json::json!({
                "joiner": outcome,
                "after_ms": event_after.as_millis() as u64,
                "writes": writes,
                "median_us": median.as_micros() as u64,
                "p99_us": p99.as_micros() as u64,
                "max_us": max.as_micros() as u64,
            })),
        }
    }

    if format == Format::Json {
        print_json(&serde_json::Value::from(rows))?;
    }
    Ok(())
}

/// Joins a manager, sending it the signal `fault`, if any, halfway through the state transfer.
/// Returns the time until the event (that signal, or else the promotion to voter) and the latencies
/// of all writes until [`OBSERVATION_PERIOD`] after it. `number` names the joiner's directory.
async fn measure(
    args: &ClusterArgs,
    cluster: &Cluster,
    number: u8,
    link: Arc<ThrottledLink>,
    state_bytes: u64,
    fault: Option<Signal>,
) -> anyhow::Result<(Duration, Vec<Duration>)> {
    let leader = &cluster.managers[0];
    let mut control = leader.control().await?;

    // The joiner advertises a throttling proxy, so that the leader's snapshot passes through it.
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let proxy_addr = listener.local_addr()?.to_string();
    let mut joiner_args = args.clone();
    joiner_args
        .flags
        .push(format!("--advertise-addr={proxy_addr}"));
    let joiner = cluster.start_joiner(&joiner_args, number).await?;
    tokio::spawn(link.clone().serve(listener, joiner.addr));

    // Keep writing throughout the join, and time each write.
    let started = Instant::now();
    let timeout = JOIN_TIMEOUT + 3 * link.transfer_time(state_bytes);
    let mut latencies = Vec::new();
    let mut event_after = None;
    loop {
        let sent_at = Instant::now();
        tokio::time::timeout(JOIN_TIMEOUT, create_config(&mut control, vec![0]))
            .await?
            .context("write failed during the join")?;
        latencies.push(sent_at.elapsed());
        tokio::time::sleep(WRITE_INTERVAL).await;
        anyhow::ensure!(
            started.elapsed() < timeout,
            "join timed out after {timeout:.0?}"
        );

        // Cause the event or watch for it, and finish one observation period later.
        match (event_after, fault) {
            (Some(event_after), _) if started.elapsed() >= event_after + OBSERVATION_PERIOD => {
                return Ok((event_after, latencies));
            }
            (None, Some(signal))
                if link.forwarded_bytes.load(Ordering::Relaxed) >= state_bytes / 2 =>
            {
                let pid = Pid::from_raw(joiner.pid()?.try_into()?).context("invalid process ID")?;
                kill_process(pid, signal)?;
                event_after = Some(started.elapsed());
            }
            (None, None) => {
                let members = leader.status().await?.members;
                let is_voter = members
                    .iter()
                    .any(|member| member.addr == proxy_addr && !member.learner);
                event_after = is_voter.then(|| started.elapsed());
            }
            _ => {}
        }
    }
}

/// A TCP proxy whose connections share a limited bandwidth towards the target.
struct ThrottledLink {
    mbit_per_second: u64,
    /// The time at which the bytes accepted so far will have been transmitted.
    busy_until: parking_lot::Mutex<Instant>,
    forwarded_bytes: AtomicU64,
}

impl ThrottledLink {
    fn new(mbit_per_second: u64) -> ThrottledLink {
        ThrottledLink {
            mbit_per_second,
            busy_until: Instant::now().into(),
            forwarded_bytes: AtomicU64::new(0),
        }
    }

    fn transfer_time(&self, bytes: u64) -> Duration {
        Duration::from_micros(bytes * 8 / self.mbit_per_second)
    }

    async fn serve(self: Arc<ThrottledLink>, listener: TcpListener, target: SocketAddr) {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(self.clone().forward(client, target));
        }
    }

    async fn forward(
        self: Arc<ThrottledLink>,
        mut client: TcpStream,
        target: SocketAddr,
    ) -> std::io::Result<()> {
        let mut server = TcpStream::connect(target).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (mut from_client, mut to_client) = client.split();
        let (mut from_server, mut to_server) = server.split();

        let throttled = async {
            let mut buffer = vec![0; 128 * 1024];
            while let count @ 1.. = from_client.read(&mut buffer).await? {
                tokio::time::sleep_until(self.reserve(count as u64)).await;
                to_server.write_all(&buffer[..count]).await?;
            }
            Ok(())
        };
        tokio::select! {
            result = throttled => result,
            result = tokio::io::copy(&mut from_server, &mut to_client) => result.map(drop),
        }
    }

    /// Queues `bytes` on the link and returns their arrival time.
    fn reserve(&self, bytes: u64) -> Instant {
        self.forwarded_bytes.fetch_add(bytes, Ordering::Relaxed);
        let mut busy_until = self.busy_until.lock();
        *busy_until = Instant::now().max(*busy_until) + self.transfer_time(bytes);
        *busy_until
    }
}
