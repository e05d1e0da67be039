//! Descriptions of scheduling failures.
//!
//! Unlike the scheduler's texts in `status.err`, these need not match SwarmKit.

use super::rejection::{Reason, Resource, Shortage};
use super::survey::{ExampleNode, RejectionGroup};
use crate::api::admin::{RejectedNode, RejectionReport, Shortage as ShortageInfo};
use crate::api::naming::{describe_volumes, node_display_name};
use crate::api::types::TaskSpec;
use crate::services::model::csi::claims::Cause;

/// Maximum number of reasons listed per task. A limit is needed because each placement constraint
/// can add a reason.
pub(crate) const REASONS_MAX: usize = 20;

/// The number of characters to which a constraint is truncated.
const CONSTRAINT_CHARS_MAX: usize = 200;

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
    let whole = hundredths.abs() / 100;
    let rest = hundredths.abs() % 100;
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
pub(crate) fn required_amounts(group: &RejectionGroup) -> String {
    // All nodes of a group lack the same resources, so any of them will do.
    let example = group.examples.first();
    let shortages = example.map_or(&[][..], |example| &example.shortages);
    let required_amounts: Vec<String> = shortages.iter().map(required_amount).collect();
    required_amounts.join(" and ")
}

pub(crate) fn port_text((protocol, number): &(i32, u32)) -> String {
    let protocol = crate::api::types::port_config::Protocol::try_from(*protocol);
    let protocol = protocol.map_or("tcp", |protocol| protocol.as_str_name());
    format!("{number}/{}", protocol.to_lowercase())
}

pub(crate) fn constraint(spec: &TaskSpec, position: usize) -> &str {
    let constraint = spec.placement().constraints.get(position);
    constraint.map_or("a constraint", String::as_str)
}

/// Describes rejected nodes, in a phrase that follows their count: `drained` in `3 drained`.
pub(crate) fn reason(group: &RejectionGroup, spec: &TaskSpec) -> String {
    match &group.reason {
        Reason::Volume(name) => format!("without the data of {}", describe_volumes(&[name])),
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
        Reason::Constraint(position) => {
            let constraint = constraint(spec, *position);
            format!("not satisfying {constraint:.CONSTRAINT_CHARS_MAX$}")
        }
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

/// Lists the node count per reason, such as `3 with less than 2 GiB of memory free, 1 drained`.
pub(crate) fn reasons(groups: &[RejectionGroup], spec: &TaskSpec) -> String {
    let mut texts: Vec<String> = groups
        .iter()
        .take(REASONS_MAX)
        .map(|group| format!("{} {}", group.nodes, reason(group, spec)))
        .collect();
    let others: u32 = groups.iter().skip(REASONS_MAX).map(|rest| rest.nodes).sum();
    if others > 0 {
        texts.push(format!("{others} for other reasons"));
    }
    texts.join(", ")
}

/// Converts the reasons for which the scheduler rejected nodes to their API messages.
pub(crate) fn rejections(groups: &[RejectionGroup], spec: &TaskSpec) -> Vec<RejectionReport> {
    groups
        .iter()
        .take(REASONS_MAX)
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

/// Returns the node label, as `KEY=VALUE`, that a constraint asks for.
pub(crate) fn required_label(constraint: &str) -> Option<String> {
    let (key, value) = constraint.split_once("==")?;
    let key = key.trim().strip_prefix("node.labels.")?;
    Some(format!("{key}={}", value.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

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
