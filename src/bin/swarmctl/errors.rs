//! Formatting of errors, and retries after those that are temporary.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::Status;

use swarm_manager::cli::output::{error_chain, sanitize};
use swarm_manager::services::rpc::control::error::{
    METADATA_VERSION_GIVEN, METADATA_VERSION_STORED,
};

/// The usual timeout of [`retry_transient`], which is long enough for an election.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Formats an error as one line: the manager's message, or else the chain of causes.
pub fn error_line(error: &anyhow::Error) -> String {
    let Some(status) = error
        .chain()
        .find_map(|cause| cause.downcast_ref::<Status>())
    else {
        return error_chain(error);
    };
    if std::error::Error::source(status).is_some() {
        // The status was made on this side, from a transport error.
        return format!(
            "the manager did not respond: {}; see `systemctl status swarmd`",
            error.root_cause()
        );
    }

    let message = sanitize(status.message());
    if message.is_empty() {
        return format!("the manager returned {}", status.code());
    }
    match conflicting_versions(status) {
        Some((sent, stored)) => {
            format!("{message} (sent version {sent}, current version {stored}; retry)")
        }
        None => message,
    }
}

/// Returns the sent and stored object versions if the status is a version conflict.
fn conflicting_versions(status: &Status) -> Option<(&str, &str)> {
    let version = |key| status.metadata().get(key)?.to_str().ok();
    version(METADATA_VERSION_GIVEN).zip(version(METADATA_VERSION_STORED))
}

/// Repeats `attempt`, which reads an object and updates it, as long as it fails with a version
/// conflict. Even a sole client meets conflicts, because the leader also writes to its objects.
pub async fn retry_conflicts<T>(
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    /// Each conflict means that another write succeeded, so this many concurrent updates of one
    /// object can all complete.
    const RETRIES_MAX: u64 = 100;

    for conflicts in 1..=RETRIES_MAX {
        match attempt().await {
            Err(error)
                if error
                    .downcast_ref()
                    .and_then(conflicting_versions)
                    .is_some() => {}
            result => return result,
        }

        let millis = rand::random_range(0..10 * conflicts);
        sleep(Duration::from_millis(millis)).await;
    }
    attempt().await
}

/// Repeats `attempt` for up to `timeout`, as long as it fails with a transient gRPC status.
pub async fn retry_transient<T>(
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        match attempt().await {
            Err(error) if is_transient(&error) && started.elapsed() < timeout => {
                sleep(RETRY_INTERVAL).await
            }
            result => return result,
        }
    }
}

/// Returns whether a retry may succeed. Leader changes and broken connections produce many
/// different codes, so the permanent ones are listed instead.
pub fn is_transient(error: &anyhow::Error) -> bool {
    use tonic::Code::*;
    !matches!(
        error.downcast_ref().map(Status::code),
        None | Some(
            InvalidArgument | NotFound | FailedPrecondition | PermissionDenied | Unimplemented
        )
    )
}
