//! `swarmctl service updates`: the update history of a service.

use crate::context::Context;
use crate::resolve;
use swarm_manager::api::admin::{ListUpdatesRequest, UpdateRecord};
use swarm_manager::api::time;
use swarm_manager::cells;
use swarm_manager::cli::output::{Row, print_rows};

#[derive(serde::Serialize)]
struct UpdateRow {
    started: String,
    ended: String,
    outcome: String,
    from_version: u64,
    from_image: String,
    to_version: u64,
    to_image: String,
    message: String,
    /// The task whose failure ended the update.
    task: String,
    node: String,
    error: String,
}

impl UpdateRow {
    fn reason(&self) -> String {
        match self.task.as_str() {
            "" => self.message.clone(),
            task => format!("task {task} on node {}: {}", self.node, self.error),
        }
    }
}

impl Row for UpdateRow {
    const COLUMNS: &'static [&'static str] = &["ENDED", "OUTCOME", "FROM", "TO", "REASON"];
    fn cells(&self) -> Vec<String> {
        cells![
            self.ended,
            self.outcome,
            self.from_image,
            self.to_image,
            self.reason()
        ]
    }
}

impl From<UpdateRecord> for UpdateRow {
    fn from(record: UpdateRecord) -> UpdateRow {
        let format_time = time::rfc3339_secs;
        UpdateRow {
            started: format_time(record.started_unix_seconds),
            ended: format_time(record.ended_unix_seconds),
            outcome: record.outcome,
            from_version: record.from_version,
            from_image: record.from_image,
            to_version: record.to_version,
            to_image: record.to_image,
            message: record.message,
            task: record.task,
            node: record.node,
            error: record.error,
        }
    }
}

pub async fn list(context: &mut Context, reference: &str) -> anyhow::Result<()> {
    let service = resolve::service(context, reference).await?;
    let rows = history(context, &service.id).await?;
    print_rows(context.format, &rows)
}

/// Describes the task whose failure ended an update, if one did. `newer_records` selects the
/// update: 0 is the latest in the history, 1 the one before it.
pub async fn failure_text(
    context: &mut Context,
    service_id: &str,
    newer_records: usize,
) -> Option<String> {
    let rows = history(context, service_id).await.ok()?;
    rows.get(newer_records)
        .filter(|row| !row.task.is_empty())
        .map(UpdateRow::reason)
}

/// Returns the recorded updates, newest first.
async fn history(context: &mut Context, service_id: &str) -> anyhow::Result<Vec<UpdateRow>> {
    let request = ListUpdatesRequest {
        service_id: service_id.to_owned(),
    };
    let response = context.orchestration.list_updates(request).await?;
    let newest_first = response.into_inner().updates.into_iter().rev();
    Ok(newest_first.map(UpdateRow::from).collect())
}
