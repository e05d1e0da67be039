//! Text rendering of task and service explanations.

use super::output;
use super::units::age;
use crate::api::admin::{ExplainServiceResponse, RejectedNode, RejectionReport, TaskExplanation};
use crate::api::types::update_status::UpdateState;
use crate::cells;
use prost_types::Timestamp;

/// Renders a task's state and the reason for it.
pub fn task(explanation: &TaskExplanation, now: &Timestamp) -> String {
    let state_age = match explanation.since_unix_seconds {
        0 => String::new(),
        seconds => format!(", {}", age(Some(&Timestamp { seconds, nanos: 0 }), now)),
    };
    let state = format!(
        "{}{state_age}, desired {}",
        explanation.state, explanation.desired_state
    );
    let node = match explanation.node_id.as_str() {
        "" => "none yet".to_owned(),
        id => format!("{} ({id})", explanation.node_name),
    };

    let title = format!("{} ({})", explanation.name, explanation.task_id);
    let mut text = labeled_lines(&[
        ("Task", title),
        ("State", state),
        ("Node", node),
        ("Stage", explanation.stage.clone()),
        ("Reason", explanation.summary.clone()),
    ]);
    text.push_str(&rejection_table(&explanation.rejections));
    text.push_str(&suggestions(&explanation.help));
    text
}

/// Renders the reasons why a service's tasks are not running.
pub fn service(response: &ExplainServiceResponse, now: &Timestamp) -> String {
    let title = format!("{} ({})", response.name, response.service_id);
    let running = format!("{} of {}", response.running, response.desired);
    let mut lines = vec![("Service", title), ("Running", running)];
    if !response.update_state.is_empty() {
        // The stored message does not tell a rollback from an update, so add that here.
        let message = &response.update_message;
        let update = match UpdateState::from_str_name(&response.update_state) {
            Some(UpdateState::RollbackStarted) => format!("rolling back ({message})"),
            Some(UpdateState::RollbackPaused) => format!("rollback incomplete ({message})"),
            _ => message.clone(),
        };
        lines.push(("Update", update));
    }
    if response.unfilled > 0 {
        let missing = format!(
            "{} replicas: {}",
            response.unfilled, response.unfilled_reason
        );
        lines.push(("Missing", missing));
    }
    lines.push(("Reason", response.summary.clone()));

    let mut text = labeled_lines(&lines);
    for waiting in &response.waiting {
        let Some(example) = &waiting.example else {
            continue;
        };
        text += &match waiting.tasks {
            1 => "\n1 task is waiting:\n".to_owned(),
            tasks => format!("\n{tasks} tasks are waiting for the same reason, for example:\n"),
        };
        text.push_str(&task(example, now));
    }
    if let omitted @ 1.. = response.omitted {
        text += &format!("\n{omitted} more tasks are waiting for other reasons.\n");
    }
    text
}

/// Renders aligned `name: value` lines, with control characters replaced by spaces.
fn labeled_lines(pairs: &[(&str, String)]) -> String {
    let cells = pairs
        .iter()
        .map(|(name, value)| vec![format!("{name}:"), value.clone()]);
    let table = output::table(&["", ""], cells);
    // Drop the empty header row.
    let rows = table.split_once('\n').map_or("", |(_, rows)| rows);
    rows.to_owned()
}

fn rejection_table(rejections: &[RejectionReport]) -> String {
    if rejections.is_empty() {
        return String::new();
    }

    let cells = |rejection: &RejectionReport| {
        let examples = rejection.examples.iter();
        let mut names: Vec<String> = examples.map(rejected_node).collect();
        let others = (rejection.nodes as usize).saturating_sub(names.len());
        if others > 0 {
            names.push(format!("{others} more"));
        }
        cells![rejection.nodes, rejection.text, names.join(", ")]
    };

    let columns = ["NODES", "REASON", "EXAMPLES"];
    let table = output::table(&columns, rejections.iter().map(cells));
    format!("\n{table}")
}

fn rejected_node(node: &RejectedNode) -> String {
    match node.text.as_str() {
        "" => node.name.clone(),
        text => format!("{} ({text})", node.name),
    }
}

fn suggestions(help: &[String]) -> String {
    if help.is_empty() {
        return String::new();
    }
    let lines: String = help
        .iter()
        .map(|line| format!("  {}\n", output::sanitize(line)))
        .collect();
    format!("\nSuggestions:\n{lines}")
}

#[cfg(test)]
mod tests;
