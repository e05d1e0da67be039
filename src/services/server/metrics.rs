//! Prometheus metrics and the HTTP server for `/metrics` and `/healthz`.
//!
//! Metrics use the default registry, as raft-engine's do, so one page has them all. A scrape reads
//! counters and file sizes, never objects.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::serve::ListenerExt as _;
use parking_lot::Mutex;
use prometheus::{Encoder, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::health::Liveness;
use crate::identity::tls::connect::keep_alive;
use crate::storage::{Store, Table};

/// Grace period for open requests at shutdown. It delays the start of an unlocked node.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The metrics of a manager. Names match SwarmKit's where it has an equivalent.
pub struct Metrics {
    registry: Registry,
    /// 1 while this manager leads.
    pub leader: IntGauge,
    /// 1 while this node is a manager.
    pub manager: IntGauge,
    /// 1 while this node waits for its unlock key.
    pub locked: IntGauge,
    /// Start time of the latest complete backup in Unix seconds, or 0.
    pub backup_time: IntGauge,
    /// Size of the latest complete backup.
    pub backup_bytes: IntGauge,
    /// 1 if the last backup attempt failed.
    pub backup_failed: IntGauge,
    /// Disk usage of the state directory.
    state_bytes: IntGauge,
    /// 1 on the leader if the consistency check found diverged managers.
    pub states_differ: IntGauge,
    /// Failed certificate verifications, mostly of joining nodes, by reason: `clock` or
    /// `authority`.
    pub join_failures: IntCounterVec,
    info: IntGaugeVec,
    counts: Vec<(Table, IntGauge)>,
}

/// The process-wide instance, which outlives demotions and promotions.
static GLOBAL: Mutex<Option<Arc<Metrics>>> = Mutex::new(None);

impl Metrics {
    /// Returns the process-wide metrics, registering them on first use.
    pub fn global() -> Result<Arc<Metrics>, prometheus::Error> {
        let mut slot = GLOBAL.lock();
        if let Some(metrics) = &*slot {
            return Ok(metrics.clone());
        }
        let metrics = Arc::new(Metrics::register(prometheus::default_registry())?);
        *slot = Some(metrics.clone());
        Ok(metrics)
    }

    /// Registers the metrics. Fails if they are already in `registry`.
    pub fn register(registry: &Registry) -> Result<Metrics, prometheus::Error> {
        let gauge = |name: &str, help: &str| -> Result<IntGauge, prometheus::Error> {
            let gauge = IntGauge::new(name, help)?;
            registry.register(Box::new(gauge.clone()))?;
            Ok(gauge)
        };
        let info = IntGaugeVec::new(
            Opts::new("swarm_node_info", "Identity of this node"),
            &["swarm_id", "node_id"],
        )?;
        registry.register(Box::new(info.clone()))?;
        let join_failures = IntCounterVec::new(
            Opts::new(
                "swarm_manager_join_failures_total",
                "TLS handshakes that failed certificate verification",
            ),
            &["reason"],
        )?;
        registry.register(Box::new(join_failures.clone()))?;
        let counted = [
            (
                Table::Service,
                "swarm_manager_services_total",
                "Services in the store",
            ),
            (
                Table::Network,
                "swarm_manager_networks_total",
                "Networks in the store",
            ),
            (
                Table::Secret,
                "swarm_manager_secrets_total",
                "Secrets in the store",
            ),
            (
                Table::Config,
                "swarm_manager_configs_total",
                "Configs in the store",
            ),
        ];
        let mut counts = Vec::with_capacity(counted.len());
        for (table, name, help) in counted {
            counts.push((table, gauge(name, help)?));
        }
        Ok(Metrics {
            registry: registry.clone(),
            leader: gauge(
                "swarm_manager_leader",
                "1 while this manager leads the group",
            )?,
            manager: gauge("swarm_node_manager", "1 while this node is a manager")?,
            locked: gauge(
                "swarm_node_locked",
                "1 while this node waits for its unlock key",
            )?,
            backup_time: gauge(
                "swarm_backup_last_timestamp_seconds",
                "Start time of the latest complete backup",
            )?,
            backup_bytes: gauge(
                "swarm_backup_last_bytes",
                "Size of the latest complete backup",
            )?,
            backup_failed: gauge("swarm_backup_failed", "1 if the last backup attempt failed")?,
            state_bytes: gauge(
                "swarm_manager_state_bytes",
                "Disk usage of the state directory: raft log, database and checkpoints",
            )?,
            states_differ: gauge(
                "swarm_manager_states_differ",
                "1 on the leader if managers hold different states",
            )?,
            join_failures,
            info,
            counts,
        })
    }

    /// Sets the labels of `swarm_node_info`.
    pub fn identify(&self, cluster_id: &str, node_id: &str) {
        self.info.with_label_values(&[cluster_id, node_id]).set(1);
    }

    /// Refreshes object counts and disk usage, and encodes all metrics in the text format.
    pub fn render(
        &self,
        store: Option<&Store>,
        state_dir: Option<&Path>,
    ) -> Result<Vec<u8>, prometheus::Error> {
        let bytes = state_dir.map_or(0, disk_usage);
        self.state_bytes
            .set(i64::try_from(bytes).unwrap_or(i64::MAX));
        for (table, gauge) in &self.counts {
            let count = store.map_or(0, |store| store.len(*table));
            gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
        }
        let mut page = Vec::new();
        TextEncoder::new().encode(&self.registry.gather(), &mut page)?;
        Ok(page)
    }
}

/// The parts of a running manager that the endpoints read.
pub struct Running {
    pub store: Store,
    pub liveness: Liveness,
    pub state_dir: PathBuf,
}

type Shared = Arc<(Arc<Metrics>, ArcSwapOption<Running>)>;

/// Serves `/metrics` and `/healthz` until cancelled. `running` is `None` on a locked node.
pub async fn serve(
    listener: TcpListener,
    metrics: Arc<Metrics>,
    running: Option<Running>,
    cancel: CancellationToken,
) -> std::io::Result<()> {
    let running = ArcSwapOption::from(running.map(Arc::new));
    let shared: Shared = Arc::new((metrics, running));
    let router = Router::new()
        .route("/metrics", get(scrape))
        .route("/healthz", get(health))
        .with_state(shared.clone());
    let listener = listener.tap_io(|stream| {
        if let Err(error) = keep_alive(stream) {
            tracing::debug!(%error, "failed to enable keepalive on metrics connection");
        }
    });
    let serving = axum::serve(listener, router)
        .with_graceful_shutdown(cancel.clone().cancelled_owned())
        .into_future();
    let deadline = async {
        cancel.cancelled().await;
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    };
    let result = tokio::select! {
        result = serving => result,
        () = deadline => Ok(()),
    };
    // Lingering connections must not keep the store open.
    shared.1.store(None);
    result
}

async fn scrape(State(shared): State<Shared>) -> Response {
    let running = shared.1.load_full();
    let store = running.as_ref().map(|running| &running.store);
    let state_dir = running.as_ref().map(|running| running.state_dir.as_path());
    match shared.0.render(store, state_dir) {
        Ok(page) => {
            let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4")];
            (kind, page).into_response()
        }
        Err(error) => (
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("cannot encode metrics: {error}\n"),
        )
            .into_response(),
    }
}

/// Responds with 200 if healthy, or with 503 and one line per unhealthy component.
async fn health(State(shared): State<Shared>) -> Response {
    let Some(running) = shared.1.load_full() else {
        let text = "locked: this node waits for its unlock key\n";
        return (StatusCode::SERVICE_UNAVAILABLE, text).into_response();
    };
    let lines = running.liveness.unhealthy().into_iter();
    let text: String = lines
        .map(|found| format!("{}: {}\n", found.component, found.reason))
        .collect();
    if text.is_empty() {
        "ok\n".into_response()
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
    }
}

/// Returns the allocated size of the files under `dir`, skipping any that vanish or are unreadable.
pub fn disk_usage(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    let Ok(entries) = std::fs::read_dir(dir) else {
        return 0;
    };
    let sizes = entries.flatten().map(|entry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => disk_usage(&entry.path()),
        // `st_blocks` is always in 512-byte units.
        Ok(kind) if kind.is_file() => entry.metadata().map_or(0, |m| m.blocks() * 512),
        _ => 0,
    });
    sizes.sum()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    #[test]
    fn disk_usage_is_measured_on_each_scrape() {
        let dir = tempfile::tempdir().unwrap();
        let metrics = Metrics::register(&Registry::new()).unwrap();
        let state_bytes = || {
            let page = metrics.render(None, Some(dir.path())).unwrap();
            let page = String::from_utf8(page).unwrap();
            let mut lines = page.lines();
            let found = lines.find_map(|line| line.strip_prefix("swarm_manager_state_bytes "));
            found.unwrap().parse::<u64>().unwrap()
        };
        let before = state_bytes();
        std::fs::write(dir.path().join("log"), vec![1; 100_000]).unwrap();
        assert!(state_bytes() >= before + 100_000);
    }

    // After `swarmctl unlock`, startup waits for this server to stop.
    #[tokio::test]
    async fn stalled_client_does_not_block_shutdown() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let metrics = Arc::new(Metrics::register(&Registry::new()).unwrap());
        let cancel = CancellationToken::new();
        let serving = tokio::spawn(serve(listener, metrics, None, cancel.clone()));
        let mut hanging = TcpStream::connect(address).await.unwrap();
        hanging.write_all(b"GET /metrics HTT").await.unwrap();
        // A response on a later connection proves that the first was accepted.
        let mut other = TcpStream::connect(address).await.unwrap();
        let request = b"GET /metrics HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
        other.write_all(request).await.unwrap();
        let mut page = String::new();
        other.read_to_string(&mut page).await.unwrap();
        assert!(page.contains("swarm_manager_leader 0"), "{page}");
        cancel.cancel();
        let ended = tokio::time::timeout(Duration::from_secs(30), serving).await;
        ended.expect("shutdown").unwrap().unwrap();
        drop(hanging);
    }

    #[test]
    fn disk_usage_counts_all_levels() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("a/b");
        std::fs::create_dir_all(&deep).unwrap();
        std::fs::write(deep.join("file"), vec![1; 10_000]).unwrap();
        assert!(disk_usage(dir.path()) >= 10_000);
        assert_eq!(disk_usage(&dir.path().join("missing")), 0);
    }
}
