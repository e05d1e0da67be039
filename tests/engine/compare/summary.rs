//! Response summaries that omit IDs, versions, times and allocated addresses, which differ between
//! clusters. Summarizing an object also records it in `LastObjects` for later test cases.

use super::calls::LastObjects;
use std::collections::BTreeMap;
use swarm_manager::api::labels::AFFINITY_LABEL;
use swarm_manager::api::types::list_service_statuses_response::ServiceStatus;
use swarm_manager::api::types::*;

fn labels(annotations: &Annotations) -> String {
    let pairs = annotations.labels.iter();
    let pairs: Vec<String> = pairs.map(|(key, value)| format!("{key}={value}")).collect();
    format!("{{{}}}", pairs.join(","))
}

fn join_sorted(mut parts: Vec<String>) -> String {
    parts.sort();
    parts.join("; ")
}

fn remember<T: Clone>(map: &mut BTreeMap<String, T>, name: &str, object: &T) {
    map.insert(name.to_owned(), object.clone());
}

fn describe_service(service: &Service) -> String {
    let spec = service.spec.clone().unwrap_or_default();
    let annotations = spec.annotations.clone().unwrap_or_default();
    let mode = match &spec.mode {
        Some(service_spec::Mode::Replicated(mode)) => format!("replicas {}", mode.replicas),
        other => format!("{other:?}"),
    };
    let update = service.update_status.as_ref();
    let job = service.job_status.as_ref();
    let iteration = job.and_then(|job| job.job_iteration);
    format!(
        "{} {} {mode}, previous {}, update {:?}, iteration {:?}",
        annotations.name,
        labels(&annotations),
        service.previous_spec.is_some(),
        update.map(|update| update.message.as_str()),
        iteration.map(|iteration| iteration.index),
    )
}

pub fn service(service: Option<Service>, objects: &mut LastObjects) -> String {
    services(service.into_iter().collect(), objects)
}

pub fn services(services: Vec<Service>, objects: &mut LastObjects) -> String {
    let describe = |service: &Service| {
        let annotations = service.spec.clone().unwrap_or_default().annotations;
        let name = annotations.unwrap_or_default().name;
        remember(&mut objects.services, &name, service);
        describe_service(service)
    };
    join_sorted(services.iter().map(describe).collect())
}

pub fn statuses(statuses: &[ServiceStatus]) -> String {
    let describe = |status: &ServiceStatus| {
        format!(
            "desired {} running {} completed {}",
            status.desired_tasks, status.running_tasks, status.completed_tasks
        )
    };
    let parts: Vec<String> = statuses.iter().map(describe).collect();
    parts.join("; ")
}

/// Summarizes each task as `service.slot state desired_state`.
pub fn tasks(tasks: Vec<Task>, objects: &mut LastObjects) -> String {
    let describe = |task: &Task| {
        let service = task.service_annotations.clone().unwrap_or_default();
        let slot = task.slot;
        let state = task.status.clone().unwrap_or_default().state();
        format!(
            "{}.{slot} {state:?} {:?}",
            service.name,
            task.desired_state()
        )
    };
    let summary = join_sorted(tasks.iter().map(describe).collect());
    objects.tasks = tasks;
    summary
}

pub fn node(node: Option<Node>, objects: &mut LastObjects) -> String {
    nodes(node.into_iter().collect(), objects)
}

/// Summarizes each node's role, desired role, membership, availability, labels and manager status.
pub fn nodes(nodes: Vec<Node>, objects: &mut LastObjects) -> String {
    let describe = |node: &Node| {
        let spec = node.spec.clone().unwrap_or_default();
        let manager = node.manager_status.clone();
        let manager = manager.map(|status| (status.leader, status.reachability()));
        objects.node = node.clone();
        format!(
            "{:?} desired {:?} {:?} {:?} {} manager {manager:?}",
            node.role(),
            spec.desired_role(),
            spec.membership(),
            spec.availability,
            labels(&spec.annotations.unwrap_or_default()),
        )
    };
    join_sorted(nodes.iter().map(describe).collect())
}

pub fn networks(networks: Vec<Network>, objects: &mut LastObjects) -> String {
    let mut describe = |network: &Network| {
        let spec = network.spec.clone().unwrap_or_default();
        let name = spec.annotations.unwrap_or_default().name;
        remember(&mut objects.networks, &name, network);
        format!("{name} ingress {}", spec.ingress)
    };
    join_sorted(networks.iter().map(&mut describe).collect())
}

/// Summarizes clusters, with the lengths of the fields that must be redacted and whether the join
/// tokens changed since the previous summary.
pub fn clusters(clusters: Vec<Cluster>, objects: &mut LastObjects) -> String {
    let describe = |cluster: &Cluster| {
        let tokens = |cluster: &Cluster| {
            let root_ca = cluster.root_ca.clone().unwrap_or_default();
            root_ca.join_tokens.unwrap_or_default()
        };
        let (before, after) = (tokens(&objects.cluster), tokens(cluster));
        objects.cluster = cluster.clone();

        let spec = cluster.spec.clone().unwrap_or_default();
        let mut annotations = spec.annotations.unwrap_or_default();
        // Only swarmd gives a new cluster this label.
        annotations.labels.remove(AFFINITY_LABEL);
        let ca_config = spec.ca_config.unwrap_or_default();
        let root_ca = cluster.root_ca.clone().unwrap_or_default();

        format!(
            "{} {} history {:?} pool {:?}/{} port {} blacklist {} worker token new {} manager token new {} \
             keys shown {:?}",
            annotations.name,
            labels(&annotations),
            spec.orchestration
                .map(|orchestration| orchestration.task_history_retention_limit),
            cluster.default_address_pool,
            cluster.subnet_size,
            cluster.vxlanudp_port,
            cluster.blacklisted_certificates.len(),
            before.worker != after.worker,
            before.manager != after.manager,
            (
                root_ca.ca_key.len(),
                ca_config.signing_ca_key.len(),
                ca_config.signing_ca_cert.len(),
                cluster.network_bootstrap_keys.len(),
                cluster.unlock_keys.len(),
            ),
        )
    };
    join_sorted(clusters.iter().map(describe).collect())
}

pub fn secrets(secrets: Vec<Secret>, objects: &mut LastObjects) -> String {
    let describe = |secret: &Secret| {
        let spec = secret.spec.clone().unwrap_or_default();
        let annotations = spec.annotations.unwrap_or_default();
        remember(&mut objects.secrets, &annotations.name, secret);
        format!(
            "{} {} {} bytes",
            annotations.name,
            labels(&annotations),
            spec.data.len()
        )
    };
    join_sorted(secrets.iter().map(describe).collect())
}

pub fn configs(configs: Vec<Config>, objects: &mut LastObjects) -> String {
    let describe = |config: &Config| {
        let spec = config.spec.clone().unwrap_or_default();
        let annotations = spec.annotations.unwrap_or_default();
        remember(&mut objects.configs, &annotations.name, config);
        format!(
            "{} {} {} bytes",
            annotations.name,
            labels(&annotations),
            spec.data.len()
        )
    };
    join_sorted(configs.iter().map(describe).collect())
}

pub fn extension(extension: Option<Extension>, objects: &mut LastObjects) -> String {
    let extension = extension.unwrap_or_default();
    let name = extension.annotations.clone().unwrap_or_default().name;
    remember(&mut objects.extensions, &name, &extension);
    name
}
