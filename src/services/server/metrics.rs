//! The metrics of the process in Prometheus text form, and the small HTTP server that shows them.
//!
//! Everything registers in the default registry, where the raft log registers its own metrics, so that
//! one page shows all of them. No object is read for a page: values come from counters, and sizes from the file system.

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
use crate::services::admin::disk_usage;
use crate::storage::{Store, Table};

/// How long the end of the page waits for readers. A node that is unlocked waits for it.
const END_TIMEOUT: Duration = Duration::from_secs(1);

/// The gauges of one manager (names: spec 04 section 17, spec 03 section 1).
pub struct Metrics {
    registry: Registry,
    /// 1 while this manager leads.
    pub leader: IntGauge,
    /// 1 while this node is a manager.
    pub manager: IntGauge,
    /// 1 while this node waits for its unlock key.
    pub locked: IntGauge,
    /// When the newest whole backup was begun, in seconds since 1970; 0 if none is known.
    pub backup_time: IntGauge,
    /// Its bytes.
    pub backup_bytes: IntGauge,
    /// 1 if the last attempt to make a backup failed.
    pub backup_failed: IntGauge,
    /// What the state directory takes of the disk.
    state_bytes: IntGauge,
    /// 1 on the leader if it has found that managers hold different states.
    pub states_differ: IntGauge,
    /// Connections that ended because one side did not trust the other, mostly of nodes that tried to join; by
    /// reason, `clock` or `authority`.
    pub join_failures: IntCounterVec,
    info: IntGaugeVec,
    counts: Vec<(Table, IntGauge)>,
}

/// Those of this process, which may be a manager several times in its life.
static OF_PROCESS: Mutex<Option<Arc<Metrics>>> = Mutex::new(None);

impl Metrics {
    /// The gauges in the default registry, registered at the first call.
    pub fn of_process() -> Result<Arc<Metrics>, prometheus::Error> {
        let mut slot = OF_PROCESS.lock();
        if let Some(metrics) = &*slot {
            return Ok(metrics.clone());
        }
        let metrics = Arc::new(Metrics::register(prometheus::default_registry())?);
        *slot = Some(metrics.clone());
        Ok(metrics)
    }

    /// Registers the gauges; fails when they are registered already or a name is malformed.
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
                "Connections that ended because one side did not trust the other",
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
                "When the newest whole backup was begun",
            )?,
            backup_bytes: gauge(
                "swarm_backup_last_bytes",
                "Bytes of the newest whole backup",
            )?,
            backup_failed: gauge(
                "swarm_backup_failed",
                "1 if the last attempt to make a backup failed",
            )?,
            state_bytes: gauge(
                "swarm_manager_state_bytes",
                "Bytes on disk below the state directory: log, tables and earlier states",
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

    /// Shows who this node is.
    pub fn identify(&self, cluster_id: &str, node_id: &str) {
        self.info.with_label_values(&[cluster_id, node_id]).set(1);
    }

    /// One page in text form, with counts as of now if the store is open, and the size of the state directory.
    pub fn page(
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

/// What the pages of a running manager are made of.
pub struct Running {
    pub store: Store,
    pub liveness: Liveness,
    pub state_dir: PathBuf,
}

type Shared = Arc<(Arc<Metrics>, ArcSwapOption<Running>)>;

/// Serves `/metrics` and `/healthz` until `cancel` fires; without a running manager for a locked node.
pub async fn serve(
    listener: TcpListener,
    metrics: Arc<Metrics>,
    running: Option<Running>,
    cancel: CancellationToken,
) -> std::io::Result<()> {
    let running = ArcSwapOption::from(running.map(Arc::new));
    let shared: Shared = Arc::new((metrics, running));
    let router = Router::new()
        .route("/metrics", get(answer))
        .route("/healthz", get(health))
        .with_state(shared.clone());
    let listener = listener.tap_io(|stream| {
        if let Err(error) = keep_alive(stream) {
            tracing::debug!(%error, "a reader of the metrics that vanishes will not be noticed");
        }
    });
    let serving = axum::serve(listener, router)
        .with_graceful_shutdown(cancel.clone().cancelled_owned())
        .into_future();
    let deadline = async {
        cancel.cancelled().await;
        tokio::time::sleep(END_TIMEOUT).await;
    };
    let result = tokio::select! {
        result = serving => result,
        () = deadline => Ok(()),
    };
    // Readers that are still there must not keep the store open.
    shared.1.store(None);
    result
}

async fn answer(State(shared): State<Shared>) -> Response {
    let running = shared.1.load_full();
    let store = running.as_ref().map(|running| &running.store);
    let state_dir = running.as_ref().map(|running| running.state_dir.as_path());
    match shared.0.page(store, state_dir) {
        Ok(page) => {
            let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4")];
            (kind, page).into_response()
        }
        Err(error) => (
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("the metrics could not be encoded: {error}\n"),
        )
            .into_response(),
    }
}

/// 200 while the manager is healthy; else 503, and a line for each part that is not.
async fn health(State(shared): State<Shared>) -> Response {
    let Some(running) = shared.1.load_full() else {
        let text = "locked: this node waits for its unlock key\n";
        return (StatusCode::SERVICE_UNAVAILABLE, text).into_response();
    };
    let lines = running.liveness.unhealthy().into_iter();
    let text: String = lines
        .map(|found| format!("{}: {}\n", found.part, found.reason))
        .collect();
    match text.is_empty() {
        true => "ok\n".into_response(),
        false => (StatusCode::SERVICE_UNAVAILABLE, text).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    #[test]
    fn the_state_directory_is_measured_for_each_page() {
        let dir = tempfile::tempdir().unwrap();
        let metrics = Metrics::register(&Registry::new()).unwrap();
        let shown = || {
            let page = metrics.page(None, Some(dir.path())).unwrap();
            let page = String::from_utf8(page).unwrap();
            let mut lines = page.lines();
            let found = lines.find_map(|line| line.strip_prefix("swarm_manager_state_bytes "));
            found.unwrap().parse::<u64>().unwrap()
        };
        let before = shown();
        std::fs::write(dir.path().join("log"), vec![1; 100_000]).unwrap();
        assert!(shown() >= before + 100_000);
    }

    // `swarmctl unlock` has the node start once the page of the locked node has ended.
    #[tokio::test]
    async fn a_reader_that_hangs_does_not_hold_up_the_end() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let metrics = Arc::new(Metrics::register(&Registry::new()).unwrap());
        let cancel = CancellationToken::new();
        let serving = tokio::spawn(serve(listener, metrics, None, cancel.clone()));
        let mut hanging = TcpStream::connect(address).await.unwrap();
        hanging.write_all(b"GET /metrics HTT").await.unwrap();
        // Whoever comes later is answered, so the first one has been listened to.
        let mut other = TcpStream::connect(address).await.unwrap();
        let request = b"GET /metrics HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
        other.write_all(request).await.unwrap();
        let mut page = String::new();
        other.read_to_string(&mut page).await.unwrap();
        assert!(page.contains("swarm_manager_leader 0"), "{page}");
        cancel.cancel();
        let ended = tokio::time::timeout(Duration::from_secs(30), serving).await;
        ended.expect("it ends").unwrap().unwrap();
        drop(hanging);
    }
}
