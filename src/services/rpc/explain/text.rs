//! Descriptions of scheduling failures and suggested fixes.
//!
//! Unlike the scheduler's texts in `status.err`, these need not match SwarmKit.

use crate::api::admin::{RejectedNode, RejectionReport, Shortage as ShortageInfo};
use crate::api::constraint::unknown_key_warning;
use crate::api::naming::node_display_name;
use crate::api::types::TaskSpec;
use crate::services::controllers::scheduler::survey::{ExampleNode, RejectionGroup};
use crate::services::model::csi::claims::{Cause, Obstacle};
use crate::services::model::filters::rejection::{Reason, Resource, Shortage};
use crate::storage::dir::remedy::shell_word;

/// Maximum number of reasons listed per task. A limit is needed because each placement constraint
/// can add a reason.
const REASONS_MAX: usize = 20;

/// Maximum number of nodes named in one suggestion.
const SUGGESTED_NODES_MAX: usize = 3;

const NANO_CPUS_PER_CPU: i128 = 1_000_000_000;
/// Memory units with the base-2 logarithm of their size, largest first.
const MEMORY_UNITS: [(&str, u32); 4] = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];

/// Formats a resource amount, such as `1.5 GiB` or `0.5`.
pub fn amount(resource: &Resource, value: i128) -> String {
    match resource {
        Resource::Cpu => format_decimal(value, NANO_CPUS_PER_CPU),
        Resource::Generic(_) => value.to_string(),
        Resource::Memory => {
            let fits = |(_, shift): &&(&str, u32)| value.unsigned_abs() >= 1u128 << *shift;
            match MEMORY_UNITS.iter().find(fits) {
                Some((unit, shift)) => format!("{} {unit}", format_decimal(value, 1i128 << *shift)),
                None => format!("{value} B"),
            }
        }
    }
}

/// Formats `value / unit`, truncated to two decimals.
fn format_decimal(value: i128, unit: i128) -> String {
    let hundredths = value * 100 / unit;
    let sign = if hundredths < 0 { "-" } else { "" };
    let (whole, rest) = (hundredths.abs() / 100, hundredths.abs() % 100);
    let text = format!("{sign}{whole}.{rest:02}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Returns the resource's name in API responses.
fn resource_name(resource: &Resource) -> &str {
    match resource {
        Resource::Cpu => "cpu",
        Resource::Memory => "memory",
        Resource::Generic(kind) => kind,
    }
}

/// Formats the required amount, such as `2 GiB of memory`.
fn required_amount(shortage: &Shortage) -> String {
    let amount = amount(&shortage.resource, shortage.needed);
    match &shortage.resource {
        Resource::Cpu => format!("{amount} CPUs"),
        Resource::Memory => format!("{amount} of memory"),
        Resource::Generic(kind) => format!("{amount} {kind}"),
    }
}

/// Lists what the task needs of each resource that the group's nodes lack.
fn required_amounts(group: &RejectionGroup) -> String {
    // All nodes of a group lack the same resources, so any of them will do.
    let example = group.examples.first();
    let shortages = example.map_or(&[][..], |example| &example.shortages);
    let required_amounts: Vec<String> = shortages.iter().map(required_amount).collect();
    required_amounts.join(" and ")
}

fn port_text((protocol, number): &(i32, u32)) -> String {
    let protocol = crate::api::types::port_config::Protocol::try_from(*protocol);
    let protocol = protocol.map_or("tcp", |protocol| protocol.as_str_name());
    format!("{number}/{}", protocol.to_lowercase())
}

fn constraint(spec: &TaskSpec, position: usize) -> &str {
    let constraint = spec.placement().constraints.get(position);
    constraint.map_or("a constraint", String::as_str)
}

/// Describes rejected nodes, in a phrase that follows their count: `drained` in `3 drained`.
pub(crate) fn reason(group: &RejectionGroup, spec: &TaskSpec) -> String {
    match &group.reason {
        Reason::Volume(name) => format!("without the data of volume {name}"),
        Reason::Down => "down".to_owned(),
        Reason::Unreachable => "unreachable".to_owned(),
        Reason::Drained => "drained".to_owned(),
        Reason::Paused => "paused".to_owned(),
        Reason::NoProcessExecutor => "without an executor for processes".to_owned(),
        Reason::NoContainerExecutor => "without an executor for containers".to_owned(),
        Reason::Resources(_) => format!("with less than {} free", required_amounts(group)),
        Reason::Plugin((kind, name)) => {
            format!("without the {} plugin {name}", kind.to_lowercase())
        }
        Reason::Constraint(position) => format!("not satisfying {}", constraint(spec, *position)),
        Reason::Platform(os, architecture) => format!("of another platform ({os}/{architecture})"),
        Reason::HostPort(used) => format!("with port {} in use", port_text(used)),
        Reason::MaxReplicas(max) => format!("at the limit of {max} per node"),
        Reason::ClusterVolume(obstacle) => {
            let volume = &obstacle.volume;
            match obstacle.cause {
                Cause::NoDriver => format!("without the CSI plugin {}", obstacle.detail),
                Cause::Limit => "at the CSI plugin's limit of volumes".to_owned(),
                Cause::Topology => format!("outside the topology of volume {volume}"),
                _ => format!("on which volume {volume} is not available"),
            }
        }
    }
}

/// Suggests how to make the rejected nodes suitable. Nodes without the task's data must not be.
fn suggestion(group: &RejectionGroup, spec: &TaskSpec) -> Option<String> {
    let names = group.examples.iter().take(SUGGESTED_NODES_MAX);
    let names: Vec<String> = names
        .map(|example| node_display_name(&example.node))
        .collect();
    let first = names.first().map_or("NODE", String::as_str);
    Some(match &group.reason {
        Reason::Volume(_) => return None,
        Reason::ClusterVolume(obstacle) => return volume_suggestion(obstacle, &group.examples),
        Reason::Down | Reason::Unreachable => format!("restart {}", names.join(", ")),
        Reason::Drained | Reason::Paused => format!("swarmctl node activate {first}"),
        Reason::NoProcessExecutor => {
            "add a swarmd node with --executor process, or use a container image".to_owned()
        }
        Reason::NoContainerExecutor => {
            "add a Docker Engine node, or run a host process (image `host`)".to_owned()
        }
        Reason::Resources(_) => {
            let required_amounts = required_amounts(group);
            format!("add a node with {required_amounts} free, or lower the reservations")
        }
        Reason::Plugin((_, name)) => format!("install the plugin {name} on a node"),
        Reason::Constraint(position) => {
            let constraint = constraint(spec, *position);
            match constraint.split_once("==") {
                Some((key, value)) if key.trim().starts_with("node.labels.") => {
                    let label = key.trim().trim_start_matches("node.labels.");
                    let label = shell_word(&format!("{label}={}", value.trim()));
                    format!(
                        "label a node (swarmctl node update --label-add {label} {first}), or \
                         change the constraint"
                    )
                }
                _ => unknown_key_warning(constraint).unwrap_or_else(|| {
                    format!("add a node that satisfies {constraint}, or change the constraint")
                }),
            }
        }
        Reason::Platform(..) => {
            "use an image for the nodes' platform, or add a node that the image supports".to_owned()
        }
        Reason::HostPort(used) => {
            let port = port_text(used);
            format!("free port {port} on a node, or publish another port")
        }
        Reason::MaxReplicas(_) => {
            "add a node, or raise the limit (--replicas-max-per-node)".to_owned()
        }
    })
}

/// Suggests how to make nodes suitable for a cluster volume. A cause that lies with the volume has
/// a diagnosis instead.
fn volume_suggestion(obstacle: &Obstacle, examples: &[ExampleNode]) -> Option<String> {
    let Obstacle { volume, detail, .. } = obstacle;
    let outdated = examples.iter().find_map(|example| {
        let version = &example.node.description().engine().engine_version;
        lacks_csi(version).then(|| (node_display_name(&example.node), version))
    });
    Some(match (obstacle.cause, outdated) {
        (Cause::NoDriver, Some((name, version))) => format!(
            "Docker Engine {version} on node {name} cannot use CSI plugins; upgrade it to 28 or \
             newer, and install the plugin {detail}"
        ),
        (Cause::NoDriver, None) => format!(
            "install and enable the plugin {detail} on a node, which reports it within 20 s"
        ),
        (Cause::Limit, _) => "add a node, or move other cluster volumes away".to_owned(),
        (Cause::Topology, _) => format!(
            "add a node whose labels match the AccessibleTopology in `docker volume inspect {}`",
            shell_word(volume)
        ),
        _ => return None,
    })
}

/// Returns true for the releases of Docker Engine that never report a CSI plugin.
fn lacks_csi(engine_version: &str) -> bool {
    let mut numbers = engine_version.split('.').map(str::parse::<u32>);
    let (Some(Ok(major)), Some(Ok(minor))) = (numbers.next(), numbers.next()) else {
        return false;
    };
    (1..23).contains(&major) || ((26, 1)..=(27, 3)).contains(&(major, minor))
}

/// Lists the node count per reason, such as `3 with less than 2 GiB of memory free, 1 drained`.
pub(crate) fn reasons(groups: &[RejectionGroup], spec: &TaskSpec) -> String {
    let reasons = groups.iter().take(REASONS_MAX);
    let mut texts: Vec<String> = reasons
        .map(|group| format!("{} {}", group.nodes, reason(group, spec)))
        .collect();
    let others: u32 = groups.iter().skip(REASONS_MAX).map(|rest| rest.nodes).sum();
    if others > 0 {
        texts.push(format!("{others} for other reasons"));
    }
    texts.join(", ")
}

/// Returns one suggestion per reason.
pub(crate) fn suggestions(groups: &[RejectionGroup], spec: &TaskSpec) -> Vec<String> {
    let reasons = groups.iter().take(REASONS_MAX);
    reasons
        .filter_map(|group| suggestion(group, spec))
        .collect()
}

/// Converts the reasons to their API form.
pub(crate) fn rejections(groups: &[RejectionGroup], spec: &TaskSpec) -> Vec<RejectionReport> {
    let reasons = groups.iter().take(REASONS_MAX);
    reasons
        .map(|group| RejectionReport {
            filter: <&str>::from(group.filter).to_owned(),
            text: reason(group, spec),
            nodes: group.nodes,
            examples: group.examples.iter().map(rejected_node).collect(),
        })
        .collect()
}

fn rejected_node(example: &ExampleNode) -> RejectedNode {
    let clamped = |value: i128| value.clamp(i64::MIN.into(), i64::MAX.into()) as i64;
    let shortages = example.shortages.iter().map(|shortage| ShortageInfo {
        resource: resource_name(&shortage.resource).to_owned(),
        needed: clamped(shortage.needed),
        free: clamped(shortage.free),
    });
    let texts = example.shortages.iter().map(|shortage| {
        let resource = &shortage.resource;
        format!(
            "{}: need {}, free {}",
            resource_name(resource),
            amount(resource, shortage.needed),
            amount(resource, shortage.free)
        )
    });
    RejectedNode {
        node_id: example.node.id.clone(),
        name: node_display_name(&example.node),
        text: texts.collect::<Vec<_>>().join("; "),
        shortages: shortages.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engines_without_csi_are_recognized() {
        let lacking = ["20.10.24", "26.1.5+dfsg1", "27.3.1"];
        assert!(lacking.into_iter().all(lacks_csi));
        assert!(
            !["26.0.2", "27.4.0", "28.5.2", "dev", ""]
                .into_iter()
                .any(lacks_csi)
        );
    }

    #[test]
    fn amounts_are_short_and_never_rounded_up() {
        let memory = |value| amount(&Resource::Memory, value);
        assert_eq!(memory(2 << 30), "2 GiB");
        assert_eq!(memory((2 << 30) - 1), "1.99 GiB");
        assert_eq!(memory(300 << 20), "300 MiB");
        assert_eq!(memory(-(3 << 29)), "-1.5 GiB");
        assert_eq!(memory(1000), "1000 B");
        assert_eq!(amount(&Resource::Cpu, 500_000_000), "0.5");
        assert_eq!(amount(&Resource::Cpu, 16_000_000_000), "16");
        assert_eq!(amount(&Resource::Generic("gpu".to_owned()), 3), "3");
    }
}
