//! The text of the report after a restore.

use std::collections::BTreeMap;

use super::output::{sanitize, table};
use super::units::age;
use crate::api::admin::RestoreReport;
use crate::api::naming::is_directory;
use crate::api::time;
use crate::cells;
use crate::services::model::remedy::{Rejoin, TaskRemedy};

/// Maximum number of containers that are listed for a node. `--format json` has them all.
const CONTAINERS_PER_NODE_MAX: usize = 50;
/// Maximum number of awaited volumes that are listed.
const VOLUMES_MAX: usize = 50;
/// The length of a container ID in `docker ps`.
const SHORT_ID_CHARS: usize = 12;

/// The service and the image of containers, by container ID.
pub type ContainerNames = BTreeMap<String, (String, String)>;

/// Describes the differences between the restored state and the nodes, with an empty line after
/// each kind. The text is empty if there are none.
pub fn describe(report: &RestoreReport, names: &ContainerNames) -> String {
    let mut sections = vec![archive_age(report), containers(report, names)];
    if !report.gone.is_empty() {
        let tasks = report.gone.iter();
        let rows = tasks.map(|gone| cells![gone.service, gone.node, gone.count]);
        sections.push(format!(
            "Tasks of the backup that no longer run. Resuming replaces them (in a job, if its \
             restart policy allows):\n{}",
            table(&["SERVICE", "NODE", "TASKS"], rows)
        ));
    }

    // Say on which data each service would start, since that may have moved after the backup.
    for start in &report.starts {
        let place = if start.nodes.is_empty() {
            "any node, perhaps with an old or empty volume".to_owned()
        } else {
            format!("the data on node {}", start.nodes.join(", "))
        };
        let service = &start.service;
        let image = &start.image;
        let when = if start.is_stopped { " later" } else { "" };
        let text = if start.awaits_volume {
            format!("Service {service} would{when} wait for {place}, and then run {image}.")
        } else {
            format!("Service {service} would{when} run {image} on {place}.")
        };

        let mut text = sanitize(&text);
        for remedy in &start.remedies {
            text += &format!("\n  {}", sanitize(remedy));
        }
        sections.push(text);
    }

    sections.push(awaited_volumes(report));
    sections.push(absent_managers(report));
    sections.push(silent_nodes(report));
    if !report.unknown_hosts.is_empty() {
        sections.push(format!(
            "Hosts that joined after the backup: {}. Resuming cuts their containers off from the \
             overlay networks. Have them leave the swarm, which deletes those, and join again.",
            report.unknown_hosts.join(", ")
        ));
    }
    sections.push(old_host(report));

    sections.retain(|text| !text.is_empty());
    sections
        .iter()
        .flat_map(|text| [text.trim_end(), "\n\n"])
        .collect()
}

/// Says what must hold for the host that made the backup, if another has taken its place.
fn old_host(report: &RestoreReport) -> String {
    let mut text = String::new();
    if let Some(host) = &report.new_host {
        let name = sanitize(&host.name);
        let former = sanitize(&host.former_name);
        text += &format!(
            "This host takes the place of node {former}, with its ID and labels. The old host must \
             be off, and stay off.\n"
        );
        if host.is_inactive {
            text += &format!(
                "The node is drained or paused, so it gets no task until you run `swarmctl node \
                 activate {name}`.\n"
            );
        }
        if name != former {
            text += &format!(
                "The node is now named {name}, so change any constraint node.hostname=={former}.\n"
            );
        }
    }

    if let Some(addr) = &report.old_host_addr {
        text += &format!(
            "WARNING: the old host still runs at {}. If you resume, its services run twice.\n",
            sanitize(addr)
        );
    }
    text
}

/// Gives the age of a backup from Docker's swarm directory, which `docker swarm init` cannot print.
fn archive_age(report: &RestoreReport) -> String {
    let Some(seconds) = report.archive_unix_seconds else {
        return String::new();
    };
    let created = prost_types::Timestamp { seconds, nanos: 0 };
    format!(
        "The state comes from the backup in Docker's swarm directory, made {} ({}).",
        age(Some(&created), &time::now()),
        time::rfc3339_secs(seconds)
    )
}

/// Lists the volumes whose data is missing on the restored host, each with its two remedies.
pub fn awaited_volumes(report: &RestoreReport) -> String {
    let mut lines = Vec::new();
    let volumes = report.awaited_volumes.iter();
    let (unused, used): (Vec<_>, Vec<_>) = volumes.partition(|volume| volume.service.is_empty());
    for volume in used.iter().take(VOLUMES_MAX) {
        lines.push(format!(
            "{} {} of service {} {} on node {}. No task that mounts it starts:",
            if is_directory(&volume.name) {
                "Directory"
            } else {
                "Volume"
            },
            volume.name,
            volume.service,
            volume.condition(),
            volume.node_name
        ));
        lines.extend(TaskRemedy::for_awaited_volume(volume).map(|remedy| format!("  {remedy}")));
    }
    if let more @ 1.. = used.len().saturating_sub(VOLUMES_MAX) {
        lines.push(format!(
            "{more} more volumes are awaited; `--format json` lists them."
        ));
    }

    if !unused.is_empty() {
        let names: Vec<&str> = unused
            .iter()
            .take(VOLUMES_MAX)
            .map(|volume| volume.name.as_str())
            .collect();
        lines.push(format!(
            "A later deploy would also wait for these volumes, which no service mounts: \
             {}.",
            names.join(", ")
        ));
    }
    lines.iter().map(|line| sanitize(line) + "\n").collect()
}

/// Lists the containers that the backup lacks, with the running ones first.
pub fn containers(report: &RestoreReport, names: &ContainerNames) -> String {
    let mut rows = Vec::new();
    let mut notes = String::new();
    for node in &report.nodes {
        let Some(state) = &node.state else { continue };
        let name = &node.name;
        let mut placeholders: Vec<_> = state.placeholders.iter().collect();
        placeholders.sort_by_key(|(_, placeholder)| placeholder.has_ended);
        for (task_id, placeholder) in placeholders.iter().take(CONTAINERS_PER_NODE_MAX) {
            let id = &placeholder.container_id;
            let (service, image) = names.get(id).cloned().unwrap_or_default();
            let short_id = id.get(..SHORT_ID_CHARS).unwrap_or(id);
            let state = if placeholder.has_ended {
                "stopped"
            } else {
                "running"
            };
            rows.push(cells![name, task_id, state, short_id, service, image]);
        }

        if let more @ 1.. = placeholders.len().saturating_sub(CONTAINERS_PER_NODE_MAX) {
            notes += &format!("Node {name} has {more} more.\n");
        }
        if state.is_truncated {
            notes += &format!(
                "Node {name} has reported too many to keep. It deletes the rest on resuming.\n"
            );
        }
    }

    if rows.is_empty() {
        return String::new();
    }
    let columns = ["NODE", "TASK", "STATE", "CONTAINER", "SERVICE", "IMAGE"];
    format!(
        "Containers that the backup lacks (see `docker ps -a` on their nodes):\n{}\n{notes}",
        table(&columns, rows.into_iter()).trim_end()
    )
}

/// Lists the hosts whose managers must rejoin before the cluster can resume.
fn absent_managers(report: &RestoreReport) -> String {
    let rejoin = Rejoin {
        state_dir: "/var/lib/swarmd".into(),
        is_systemd_unit: true,
        addr: Some(report.leader_addr.clone()),
    };

    let mut text = String::new();
    for node in &report.nodes {
        if node
            .state
            .as_ref()
            .is_some_and(|state| state.awaits_its_manager())
        {
            text += &format!(
                "Node {} runs, but with autolock it can report only through its own manager. \
                 Before you resume:\n  on that host, {rejoin}, and then `docker swarm unlock`\n  \
                 or turn that host off for good, and run `swarmctl node rm --force {}`\n",
                node.name, node.reference
            );
        }
    }
    text
}

/// Lists the nodes that have not reported, and says what to do about them.
pub fn silent_nodes(report: &RestoreReport) -> String {
    let mut lines = String::new();
    for node in &report.nodes {
        if node
            .state
            .as_ref()
            .is_some_and(|state| !state.has_reported && !state.was_turned_away)
        {
            let name = &node.name;
            let reference = &node.reference;
            lines += &format!(
                "  {name}: if it is lost for good, run `swarmctl node rm --force {reference}`\n"
            );
        }
    }

    if lines.is_empty() {
        return lines;
    }
    format!(
        "Nodes that have not answered. Once resumed, the cluster moves their tasks while they are \
         down, and stops their unknown containers when they connect:\n{lines}"
    )
}
