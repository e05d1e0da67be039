//! The record of the open findings, with which a leader continues where the last one has stopped.
//!
//! On a patch day, the manager that reported a waiting database may reboot before that ends. Without
//! the record, the next leader would either repeat the alarm or never send its end.

use crate::api::admin::{Finding, OpenFindings};
use crate::storage::{ReadTx, Source as _, Store};

/// Limits that keep the record within one transaction. A new leader announces the findings that did
/// not fit a second time.
const FINDINGS_MAX: usize = 200;
const MESSAGE_CHARS_MAX: usize = 400;

/// Returns the recorded findings. A read error is ignored, because the workload scan reports it.
pub(crate) fn read(view: &ReadTx) -> Vec<Finding> {
    let record = view.record_or_default::<OpenFindings>(());
    record.unwrap_or_default().findings
}

/// Records `open`, unless the record has it already. A failure costs at most a repeated message.
pub(crate) async fn write(store: &Store, open: Vec<Finding>) {
    let shortened = open.into_iter().take(FINDINGS_MAX).map(|finding| Finding {
        message: finding.message.chars().take(MESSAGE_CHARS_MAX).collect(),
        fix: String::new(),
        task_error: String::new(),
        ..finding
    });
    let record = OpenFindings {
        findings: shortened.collect(),
    };

    if record.findings == store.view(read) {
        return;
    }
    if let Err(error) = store.update(|tx| tx.put_record(&record, ())).await {
        tracing::debug!(%error, "cannot record the open findings");
    }
}
