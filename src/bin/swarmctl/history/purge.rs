//! `swarmctl history purge`, and its wait for the managers to erase.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use tokio::time::{Instant, sleep};

use super::Client;
use crate::context::Context;
use crate::progress::with_spinner;
use swarm_manager::api::admin::monitoring_client::MonitoringClient;
use swarm_manager::api::admin::{
    DiagnoseRequest, Erasure, ManagerErasure, PurgeHistoryRequest, PurgeHistoryResponse,
};
use swarm_manager::cli::output::{Format, print_json, print_line};
use swarm_manager::note;
use swarm_manager::services::model::history::erasure::WAIT_MAX;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time for which the other managers may lag behind this one without being named.
const OTHERS_WAIT_MAX: Duration = Duration::from_secs(5);

pub(super) async fn run(context: &mut Context, mut client: Client, object: String) -> Result<()> {
    let request = PurgeHistoryRequest {
        object: object.clone(),
    };
    let purge = client.purge_history(request).await?.into_inner();
    if purge.erased_records == 0 {
        note!(
            "{object} has no history. What was deleted earlier is erased all the same. To purge \
             another object, take its name from `swarmctl history`."
        );
    }
    if purge.still_exists {
        note!(
            "Warning: the object still exists, with its current spec and data. To erase those, \
             remove or change it and purge it again."
        );
    }

    let pending = with_spinner("Erasing", await_managers(context, &purge)).await;
    let pending = pending.with_context(|| format!("purged {object}, but it is not erased yet"))?;
    if !pending.is_empty() {
        note!(
            "Warning: these managers have not confirmed the erasure: {}. Each erases by itself \
             once it runs and has caught up.",
            pending.join(", ")
        );
    }
    ensure!(
        !purge.uses_earlier_spec,
        "erased the history of {object}, but its update or its tasks still need an earlier spec; \
         purge it again once all its tasks run the current one. After a change of its labels, replace \
         them with `docker service update --force`"
    );

    let count = purge.erased_records;
    match context.format {
        Format::Table => print_line(format!("Erased {count} records. Backups keep theirs.")),
        Format::Json => print_json(&serde_json::json!({
            "erasedRecords": count,
            "pendingManagers": pending,
        })),
    }
}

/// Waits until this manager has erased, and briefly for the others. Returns the names of the
/// managers that have not confirmed it.
async fn await_managers(
    context: &mut Context,
    purge: &PurgeHistoryResponse,
) -> Result<Vec<String>> {
    let deadline = Instant::now() + WAIT_MAX;
    while let Some(erasure) = context.status().await?.erasure
        && let Some(cause) = find_obstacle(&erasure, purge)
    {
        if Instant::now() >= deadline {
            bail!("{cause}; the manager keeps trying, and `swarmctl doctor` reports it until then");
        }
        sleep(POLL_INTERVAL).await;
    }

    let mut monitoring = MonitoringClient::new(context.channel.clone());
    let deadline = Instant::now() + OTHERS_WAIT_MAX;
    loop {
        let diagnosis = monitoring.diagnose(DiagnoseRequest::default()).await?;
        let mut pending = diagnosis.into_inner().erasures;
        pending.retain(|manager| {
            let erasure = manager.erasure.as_ref();
            erasure.is_none_or(|erasure| find_obstacle(erasure, purge).is_some())
        });

        let is_working = |manager: &ManagerErasure| manager.erasure.is_some();
        if !pending.iter().any(is_working) || Instant::now() >= deadline {
            return Ok(pending.into_iter().map(|manager| manager.name).collect());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the reason why a manager may still yield what `purge` has deleted.
fn find_obstacle(erasure: &Erasure, purge: &PurgeHistoryResponse) -> Option<String> {
    let mut awaited = erasure.awaited_services.iter();
    if erasure.version < purge.erasure_version && erasure.error.is_empty() {
        Some("this manager has not received the purge".to_owned())
    } else if let Some(name) = awaited.find(|name| purge.removed_services.contains(name)) {
        Some(format!(
            "the tasks of {name} have its spec until their nodes have stopped them, or are removed"
        ))
    } else {
        (!erasure.is_done).then(|| erasure.cause().to_owned())
    }
}
