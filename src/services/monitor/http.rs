//! The HTTP servers for `/metrics` and `/healthz`, and for the status page.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::uri::Authority;
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::serve::Listener;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use prometheus::IntGauge;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::{Collector, page};
use crate::runtime::blocking;
use crate::storage::dir::files::disk_usage;
use crate::storage::metrics::registered;

/// Maximum number of connections per port. Clients are not authenticated, so they must not be able
/// to use up the file descriptors that raft needs.
const CONNECTIONS_MAX: usize = 64;
/// Time allowed for the one request and response of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between attempts to bind a port.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between walks of the state directory.
const DISK_USAGE_INTERVAL: Duration = Duration::from_secs(60);

pub(super) static STATE_BYTES: LazyLock<Option<IntGauge>> = LazyLock::new(|| {
    registered(prometheus::register_int_gauge!(
        "swarm_manager_state_bytes",
        "Disk usage of the state directory, measured once a minute"
    ))
});

/// The configured monitoring ports.
pub(crate) struct Listeners {
    metrics: Option<Port>,
    status_page: Option<Port>,
}

impl Listeners {
    /// Binds the ports that are free. [`Listeners::serve`] waits for the others: if a service has
    /// taken a port during a restart, only a running manager can remove that service.
    pub(crate) async fn bind(
        metrics: Option<SocketAddr>,
        status_page: Option<SocketAddr>,
    ) -> Listeners {
        Listeners {
            metrics: Port::bind("listen-metrics", metrics).await,
            status_page: Port::bind("listen-ui", status_page).await,
        }
    }

    /// Serves the configured ports until cancelled.
    pub(crate) async fn serve(self, collector: Arc<Collector>, cancel: CancellationToken) {
        // Weak, because lingering connections must not keep the store open.
        let state = Arc::downgrade(&collector);

        let metrics = async {
            if let Some(port) = self.metrics
                && let Some(listener) = cancel.run_until_cancelled(port.wait(&collector)).await
            {
                crate::storage::metrics::register();
                crate::raft::metrics::register();
                let router = Router::new()
                    .route("/metrics", get(scrape))
                    .route("/healthz", get(health));
                tokio::join!(
                    serve(listener, router.with_state(state.clone()), &cancel),
                    cancel.run_until_cancelled(poll_disk_usage(&collector)),
                );
            }
        };

        let status_page = async {
            if let Some(port) = self.status_page
                && let Some(listener) = cancel.run_until_cancelled(port.wait(&collector)).await
            {
                serve(listener, page_router().with_state(state.clone()), &cancel).await;
            }
        };

        tokio::join!(metrics, status_page);
    }
}

/// A monitoring port, which may not be bound yet.
struct Port {
    setting: &'static str,
    address: SocketAddr,
    listener: Option<TcpListener>,
}

impl Port {
    /// Tries once to bind the port. Returns `None` if it is not configured.
    async fn bind(setting: &'static str, address: Option<SocketAddr>) -> Option<Port> {
        let address = address?;
        let listener = TcpListener::bind(address).await.ok();
        Some(Port {
            setting,
            address,
            listener,
        })
    }

    /// Waits until the port is bound. Meanwhile, doctor reports the error.
    async fn wait(self, collector: &Collector) -> TcpListener {
        let Port {
            setting,
            address,
            listener,
        } = self;
        if let Some(listener) = listener {
            return listener;
        }

        let errors = &collector.listen_errors;
        loop {
            match TcpListener::bind(address).await {
                Ok(listener) => {
                    tracing::info!(setting, %address, "monitoring port bound");
                    errors.lock().remove(setting);
                    return listener;
                }
                Err(error) => {
                    let text = format!("cannot listen on {address}: {error}");
                    if errors.lock().insert(setting.to_owned(), text).is_none() {
                        tracing::warn!(setting, %address, %error, "cannot bind monitoring port; will retry");
                    }
                }
            }
            tokio::time::sleep(BIND_RETRY_INTERVAL).await;
        }
    }
}

async fn serve(mut listener: TcpListener, router: Router, cancel: &CancellationToken) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = cancel.cancelled() => return connections.shutdown().await,
            Some(_) = connections.join_next() => {}
            (stream, _) = Listener::accept(&mut listener), if connections.len() < CONNECTIONS_MAX => {
                let service = TowerToHyperService::new(router.clone());
                let connection = http1::Builder::new()
                    .keep_alive(false)
                    .serve_connection(TokioIo::new(stream), service);
                connections.spawn(tokio::time::timeout(CONNECTION_TIMEOUT, connection));
            }
        }
    }
}

async fn poll_disk_usage(collector: &Collector) {
    let (Some(sources), Some(gauge)) = (collector.sources(), &*STATE_BYTES) else {
        return;
    };

    loop {
        let dir = sources.admin.state_dir.clone();
        let bytes = blocking(move || disk_usage(&dir)).await;
        gauge.set(i64::try_from(bytes).unwrap_or(i64::MAX));
        tokio::time::sleep(DISK_USAGE_INTERVAL).await;
    }
}

/// A 503 response with its reason.
struct Unavailable(String);

impl<E: std::fmt::Display> From<E> for Unavailable {
    fn from(reason: E) -> Unavailable {
        Unavailable(format!("{reason}\n"))
    }
}

impl IntoResponse for Unavailable {
    fn into_response(self) -> Response {
        (StatusCode::SERVICE_UNAVAILABLE, self.0).into_response()
    }
}

const STOPPED: &str = "the manager has stopped";
const LOCKED: &str = "locked: this node waits for its unlock key";

async fn scrape(State(collector): State<Weak<Collector>>) -> Result<Response, Unavailable> {
    let collector = collector.upgrade().ok_or(STOPPED)?;
    let text = collector.metrics().await?;
    Ok(([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response())
}

/// Responds with 200 if healthy, or with 503 and one line per unhealthy component.
async fn health(State(collector): State<Weak<Collector>>) -> Result<&'static str, Unavailable> {
    let sources = collector.upgrade().ok_or(STOPPED)?.sources();
    let sources = sources.ok_or(LOCKED)?;
    let unhealthy = sources.admin.liveness.unhealthy();
    if unhealthy.is_empty() {
        return Ok("ok\n");
    }

    let lines = unhealthy
        .iter()
        .map(|part| format!("{}: {}\n", part.name, part.reason));
    Err(Unavailable(lines.collect()))
}

fn page_router() -> Router<Weak<Collector>> {
    let mut router = Router::new().route("/status.json", get(status));
    router = router.route("/services/{id}", get(service_detail));
    for (path, content_type, content) in page::ASSETS {
        router = router.route(path, get(([(header::CONTENT_TYPE, content_type)], content)));
    }
    router.layer(middleware::from_fn(require_loopback_host))
}

async fn status(State(collector): State<Weak<Collector>>) -> Result<Response, Unavailable> {
    let collector = collector.upgrade().ok_or(STOPPED)?;
    let (facts, tasks_by_node) = tokio::join!(collector.cluster_facts(), collector.tasks_by_node());
    let json = blocking(move || page::status(&facts, &tasks_by_node).to_string()).await;
    Ok(([(header::CONTENT_TYPE, "application/json")], json).into_response())
}

async fn service_detail(
    State(collector): State<Weak<Collector>>,
    Path(id): Path<String>,
) -> Result<Response, Unavailable> {
    let collector = collector.upgrade().ok_or(STOPPED)?;
    let sources = collector.sources().ok_or(LOCKED)?;

    let wanted = id.clone();
    let read = move || {
        let detail = sources
            .admin
            .store
            .view(|view| page::service::detail(view, &id));
        (id, detail.map(|detail| detail.to_string()))
    };

    let cache = &collector.service_detail;
    let (_, json) = cache.get_if(move |cached| cached.0 == wanted, read).await;
    Ok(([(header::CONTENT_TYPE, "application/json")], json?).into_response())
}

/// Rejects a non-loopback Host header, to prevent DNS rebinding. Also adds security headers.
async fn require_loopback_host(request: Request, next: Next) -> Response {
    let host = request
        .headers()
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    if !host.is_some_and(is_loopback_host) {
        return (
            StatusCode::FORBIDDEN,
            "open this page as localhost or 127.0.0.1\n",
        )
            .into_response();
    }

    let headers = [
        (
            header::CONTENT_SECURITY_POLICY,
            "default-src 'self'; img-src data:; frame-ancestors 'none'",
        ),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, next.run(request).await).into_response()
}

/// Returns whether a Host header names this machine. Any port is allowed, for SSH tunnels.
fn is_loopback_host(header: &str) -> bool {
    header.parse::<Authority>().is_ok_and(|authority| {
        let host = authority.host().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost")
            || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    #[test]
    fn only_loopback_hosts_are_accepted() {
        for host in ["localhost", "LOCALHOST:80", "127.0.0.1:9324", "[::1]:9324"] {
            assert!(is_loopback_host(host), "{host}");
        }
        for host in [
            "",
            "localhost.example",
            "127.0.0.1.example:80",
            "0.0.0.0",
            "localhost:1@example",
        ] {
            assert!(!is_loopback_host(host), "{host}");
        }
    }

    // A locked manager serves metrics too. Once unlocked, it starts only after that server stops.
    #[tokio::test]
    async fn stalled_client_does_not_block_shutdown() {
        let listeners = Listeners::bind("127.0.0.1:0".parse().ok(), None).await;
        let port = listeners.metrics.as_ref().unwrap();
        let address = port.listener.as_ref().unwrap().local_addr().unwrap();
        let cancel = CancellationToken::new();
        let collector = Collector::locked(Default::default(), Vec::new(), /* notifier */ None);
        let serving = tokio::spawn(listeners.serve(collector.clone(), cancel.clone()));
        let mut stalled = TcpStream::connect(address).await.unwrap();
        stalled.write_all(b"GET /metrics HTT").await.unwrap();
        // A response on a later connection proves that the first was accepted.
        let mut other = TcpStream::connect(address).await.unwrap();
        let request = b"GET /metrics HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
        other.write_all(request).await.unwrap();
        let mut page = String::new();
        other.read_to_string(&mut page).await.unwrap();
        assert!(page.contains("swarm_manager_leader 0"), "{page}");
        cancel.cancel();
        let result = tokio::time::timeout(Duration::from_secs(30), serving).await;
        result.expect("shutdown").unwrap();
        assert_eq!(Arc::strong_count(&collector), 1);
    }
}
