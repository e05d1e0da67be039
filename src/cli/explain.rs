//! Explanations as people read them.

use std::fmt::Write as _;

use super::output;
use super::units::age;
use crate::api::admin::{
    ExplainServiceResponse, NodeShare, Refusal, RejectedNode, SimulateServiceResponse,
    TaskExplanation,
};
use prost_types::Timestamp;

/// Why a task does not run, or that it does.
pub fn task(told: &TaskExplanation, now: &Timestamp) -> String {
    let since = match told.since_unix_seconds {
        0 => String::new(),
        seconds => format!(", {}", age(Some(&Timestamp { seconds, nanos: 0 }), now)),
    };
    let state = format!("{}{since}, wanted {}", told.state, told.desired_state);
    let node = match told.node_id.as_str() {
        "" => "none yet".to_owned(),
        id => format!("{} ({id})", told.node_name),
    };
    let mut text = pairs(&[
        ("Task", format!("{} ({})", told.name, told.task_id)),
        ("State", state),
        ("Node", node),
        ("Stage", told.stage.clone()),
        ("Why", told.summary.clone()),
    ]);
    text.push_str(&refusals(&told.refusals));
    text.push_str(&help(&told.help));
    text
}

/// What keeps the tasks of a service from running.
pub fn service(told: &ExplainServiceResponse, now: &Timestamp) -> String {
    let mut lines = vec![
        ("Service", format!("{} ({})", told.name, told.service_id)),
        ("Running", format!("{} of {}", told.running, told.desired)),
    ];
    if !told.update_state.is_empty() {
        let update = format!("{}: {}", told.update_state, told.update_message);
        lines.push(("Update", update));
    }
    if told.unfilled > 0 {
        let missing = format!("{} replicas: {}", told.unfilled, told.unfilled_reason);
        lines.push(("Missing", missing));
    }
    lines.push(("Why", told.summary.clone()));
    let mut text = pairs(&lines);
    for waiting in &told.waiting {
        let Some(example) = &waiting.example else {
            continue;
        };
        let _ = match waiting.tasks {
            1 => write!(text, "\n1 task waits:\n"),
            tasks => write!(text, "\n{tasks} tasks wait for the same, such as:\n"),
        };
        text.push_str(&task(example, now));
    }
    if told.omitted > 0 {
        let _ = write!(
            text,
            "\n{} more tasks wait for other things.\n",
            told.omitted
        );
    }
    text
}

/// Where tasks would go.
pub fn simulation(told: &SimulateServiceResponse) -> String {
    let mut text = format!(
        "{} of {} tasks would find a node. Nothing was changed.\n",
        told.placed, told.tried
    );
    if told.tried < told.desired {
        let _ = writeln!(text, "Tried were {} of {}.", told.tried, told.desired);
    }
    for note in &told.notes {
        let _ = writeln!(text, "Note: {}.", output::clean(note));
    }
    if !told.nodes.is_empty() {
        let cells = |node: &NodeShare| {
            vec![
                node.name.clone(),
                node.tasks.to_string(),
                node.present.to_string(),
            ]
        };
        text.push('\n');
        let columns = ["NODE", "TASKS", "HAS ALREADY"];
        text.push_str(&output::table(&columns, told.nodes.iter().map(cells)));
    }
    if told.nodes_left_out > 0 {
        let _ = writeln!(text, "and {} nodes more", told.nodes_left_out);
    }
    text.push_str(&refusals(&told.refusals));
    text
}

/// Names with values, one per line. Control characters in what nodes say do not reach the terminal.
fn pairs(pairs: &[(&str, String)]) -> String {
    let cells = pairs
        .iter()
        .map(|(name, value)| vec![format!("{name}:"), value.clone()]);
    let table = output::table(&["", ""], cells);
    // The titles are empty.
    let rows = table.split_once('\n').map_or("", |(_, rows)| rows);
    rows.to_owned()
}

fn refusals(refusals: &[Refusal]) -> String {
    if refusals.is_empty() {
        return String::new();
    }
    let cells = |refusal: &Refusal| {
        let examples = refusal.examples.iter();
        let mut names: Vec<String> = examples.map(refusing).collect();
        let others = (refusal.nodes as usize).saturating_sub(names.len());
        if others > 0 {
            names.push(format!("{others} more"));
        }
        vec![
            refusal.nodes.to_string(),
            refusal.text.clone(),
            names.join(", "),
        ]
    };
    let columns = ["NODES", "REASON", "WHICH"];
    let table = output::table(&columns, refusals.iter().map(cells));
    format!("\n{table}")
}

fn refusing(node: &RejectedNode) -> String {
    match node.text.as_str() {
        "" => node.name.clone(),
        text => format!("{} ({text})", node.name),
    }
}

fn help(help: &[String]) -> String {
    if help.is_empty() {
        return String::new();
    }
    let lines: String = help
        .iter()
        .map(|line| format!("  {}\n", output::clean(line)))
        .collect();
    format!("\nWhat would help:\n{lines}")
}

#[cfg(test)]
mod tests;
