//! The texts before and after a move.

use std::path::Path;

use indicatif::HumanBytes;
use serde::Serialize;

use super::survey::{Action, Item};
use swarm_manager::api::admin::{MovedReplica, ServiceMove};
use swarm_manager::api::naming::{describe_volumes, is_directory};
use swarm_manager::cli::output::{Format, print_data, print_json, sanitize};
use swarm_manager::note;
use swarm_manager::services::model::remedy::volume_removal_steps;
use swarm_manager::services::model::volumes::class::holds_host_files;
use swarm_manager::storage::dir::remedy::shell_word;

/// Prints what would move, and returns the question.
pub fn announce(plan: &ServiceMove, items: &[Item]) -> &'static str {
    let (from, to) = (&plan.source_name, &plan.target_name);
    let others = Vec::from_iter(plan.replicas.iter().skip(1).map(MovedReplica::name));
    note!("{} moves from {from} to {to}.", plan.name());
    if !others.is_empty() {
        note!("These share its data, and move too: {}.", others.join(", "));
    }

    let names = items.iter().map(|it| describe_volumes(&[&it.name]));
    let width = names
        .clone()
        .map(|it| it.chars().count())
        .max()
        .unwrap_or(0);
    for (item, name) in items.iter().zip(names) {
        let size = item
            .bytes
            .map_or("size unknown".to_owned(), |it| HumanBytes(it).to_string());
        let detail = match item.action {
            Action::Copy => size,
            Action::Replace => format!("{size}, DELETES the earlier copy on {to}"),
            Action::Nested => format!("{size}, within a directory above"),
            Action::Keep => format!("not copied: {to} has its own, which may differ"),
            Action::Skip => "does not exist yet".to_owned(),
        };
        note!("  {name:width$}  {detail}");
    }
    match others.len() {
        0 => "It is down during the copy. Go on?",
        1 => "Both are down during the copy. Go on?",
        _ => "All are down during the copy. Go on?",
    }
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    Moved,
    Cancelled,
    /// The replica had its data on that node already.
    Unchanged,
}

/// The result of the command, as `--format json` prints it.
#[derive(Serialize)]
pub struct Report<'a> {
    pub outcome: Outcome,
    pub replicas: Vec<String>,
    /// The node that has the data now.
    pub node: &'a str,
    pub data: &'a [Item],
}

impl Report<'_> {
    /// Prints the result, and for a table how to free the old copy, if `moved` has left one.
    pub fn print(&self, format: Format, moved: Option<&ServiceMove>) -> anyhow::Result<()> {
        if format == Format::Json {
            return print_json(self);
        }

        let (names, node) = (self.replicas.join(", "), self.node);
        let mut lines = vec![match self.outcome {
            Outcome::Moved => format!("Moved {names} to {node}."),
            Outcome::Cancelled => {
                format!("The move is cancelled. The data of {names} stays on {node}.")
            }
            Outcome::Unchanged => format!("The data of {names} is on {node} already."),
        }];
        lines.extend(moved.into_iter().flat_map(|plan| self.freeing(plan)));
        print_data(&String::from_iter(
            lines.iter().map(|line| sanitize(line) + "\n"),
        ))
    }

    /// Returns the lines that say how to free the old copy. What the replicas only read may have other
    /// readers there.
    fn freeing(&self, plan: &ServiceMove) -> Vec<String> {
        let pairs = plan.data.iter().zip(self.data);
        let left = pairs.filter(|(data, item)| data.is_written && item.action.writes());
        let from = &plan.source_name;

        let recorded = left.clone().filter(|(data, _)| data.has_home);
        let names = Vec::from_iter(recorded.map(|(data, _)| shell_word(&data.name))).join(" ");
        if names.is_empty() {
            return Vec::new();
        }

        let mut lines = vec![
            format!("The old copy stays on {from}. To free its space, run here:"),
            format!(
                "  swarmctl volume release --node {} {names}",
                plan.source_id
            ),
            format!("and then on {from}:"),
        ];
        for (_, item) in left.filter(|(_, item)| item.action != Action::Nested) {
            if !is_directory(&item.name) {
                lines.extend(volume_removal_steps(&item.name).map(|step| format!("  {step}")));
            } else if !holds_host_files(Path::new(&item.name)) {
                lines.push(format!(
                    "  rm -r --one-file-system {}",
                    shell_word(&item.name)
                ));
            }
        }
        lines
    }
}
