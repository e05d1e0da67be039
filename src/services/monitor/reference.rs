//! The reference page of the metrics, from their definitions in the Prometheus registries.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;

use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use regex::Regex;
use tokio_util::sync::CancellationToken;

use super::facts::Facts;
use super::gauges::Gauges;
use super::tests::healthy;
use crate::api::admin::{BackupSchedule, NetworkUsage};
use crate::services::controllers::allocator;
use crate::services::controllers::orchestrator::updater;
use crate::services::rpc::dispatcher::{Dispatcher, Settings};
use crate::services::rpc::watch::WatchService;
use crate::services::{gossip, leader, server};
use crate::storage::Store;
use crate::storage::testutil::TestStore;
use crate::testutil::reference::{check, code_list, table};

/// Returns the metrics that a manager registers at their first use, or that start without a series.
fn late_metrics() -> Vec<&'static dyn Collector> {
    fn get<T: Collector>(metric: &'static LazyLock<Option<T>>) -> &'static dyn Collector {
        metric.as_ref().unwrap()
    }
    vec![
        get(&allocator::metrics::AUDIT_REPAIRS),
        get(&allocator::metrics::FAILURES),
        get(&crate::docker_api::metrics::REQUEST_DURATION),
        get(&gossip::transport::DROPPED),
        get(&gossip::transport::PEERS),
        get(&leader::waits::WAITS),
        get(&server::errors::REFUSALS),
        get(&server::handshake_error::FAILURES),
        get(&updater::metrics::RUNNING),
        get(&updater::metrics::STALLED),
    ]
}

/// Returns the facts of a leader with a network, and with `followers` reachable followers.
fn leader(followers: usize) -> Facts {
    let mut facts = healthy();
    facts.local.status.members.truncate(1 + followers);
    facts.local.status.members[0].leader = true;
    facts.local.status.backups = Some(BackupSchedule::default());
    facts.local.networks.push(NetworkUsage {
        name: "ingress".into(),
        used: 1,
        free: 253,
    });
    facts
}

/// Returns the metrics that have a series on a manager that has just started.
fn scrape(facts: &Facts, store: &Store) -> Vec<MetricFamily> {
    crate::storage::metrics::register();
    crate::raft::metrics::register();
    LazyLock::force(&super::http::STATE_BYTES);
    WatchService::new(store.clone(), CancellationToken::new());
    let (_, managers) = tokio::sync::watch::channel(Vec::new());
    let dispatcher = Dispatcher::new(Settings::default(), managers);

    let gauges = Gauges::new(facts).unwrap();
    gauges.add_dispatcher(&dispatcher).unwrap();
    gauges.add_caches(store).unwrap();
    [gauges.gather(), prometheus::gather()].concat()
}

/// A row of the reference.
struct Metric {
    family: MetricFamily,
    labels: Vec<String>,
    /// Whether a manager may lack the metric until it has a value.
    is_late: bool,
}

fn all_metrics(store: &Store) -> BTreeMap<String, Metric> {
    let at_start = scrape(&leader(0), store);
    let mut busy = leader(2);
    busy.local.disk_free_bytes = Some(0);
    server::metrics::record_call("/docker.swarmkit.v1.Control/ListSecrets");

    let mut metrics = BTreeMap::new();
    for family in scrape(&busy, store) {
        let name = family.get_name().to_owned();
        let labels = family.get_metric()[0].get_label().iter();
        let labels = Vec::from_iter(labels.map(|label| label.get_name().to_owned()));
        // Other tests in this process may have made calls before the first scrape.
        let is_late = name.starts_with("grpc_") || !at_start.iter().any(|it| it.get_name() == name);
        let metric = Metric {
            family,
            labels,
            is_late,
        };
        metrics.insert(name, metric);
    }
    for collector in late_metrics() {
        let metric = Metric {
            family: collector.collect().remove(0),
            labels: collector.desc()[0].variable_labels.clone(),
            is_late: true,
        };
        metrics.insert(metric.family.get_name().to_owned(), metric);
    }
    metrics.retain(|name, _| !name.starts_with("raft_engine_"));
    metrics
}

/// Returns the string literals under `path` that look like the name of a metric.
fn names_in_source(path: &Path) -> Vec<String> {
    static NAME: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r#""(swarm_[a-z]+_[a-z_]+)""#).unwrap());
    if path.is_dir() {
        let entries = path.read_dir().unwrap();
        return Vec::from_iter(entries.flat_map(|entry| names_in_source(&entry.unwrap().path())));
    }
    let bytes = std::fs::read(path).unwrap();
    let source = String::from_utf8_lossy(&bytes);
    Vec::from_iter(NAME.captures_iter(&source).map(|found| found[1].to_owned()))
}

#[tokio::test]
async fn reference_is_current() {
    let test_store = TestStore::new();
    let metrics = all_metrics(&test_store.store());
    // A registry cannot list a metric that was never used.
    for name in names_in_source(Path::new("src")) {
        let remedy = concat!("add it to `late_metrics` or `scrape` in ", file!());
        assert!(metrics.contains_key(&name), "{name} is unknown: {remedy}");
    }
    let rows = metrics.iter().map(|(name, metric)| {
        [
            format!("`{name}`{}", if metric.is_late { " †" } else { "" }),
            format!("{:?}", metric.family.get_field_type()).to_lowercase(),
            code_list(&metric.labels),
            metric.family.get_help().to_owned(),
        ]
    });
    let header = ["Metric", "Type", "Labels", "Meaning"];
    check("metrics", &table(header, rows));
}
