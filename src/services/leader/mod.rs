//! Supervision of the services that run only on the leader.
//!
//! A [`Term`] is one run of these services, not a raft term. The next term starts only after all
//! services of the previous one have stopped. Services start in list order, load their state
//! concurrently, and stop in reverse order. A service that fails, panics or returns early ends the
//! term, so a leader never runs with only some of its services.
//!
//! Most services are built on [`reconcile`].

mod burst;
pub mod reconcile;
pub(crate) mod scan;
#[cfg(test)]
mod tests;
pub(crate) mod waits;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::runtime::Progress;
use crate::storage::{Store, Table};
use reconcile::{Reconciler, drive};
use scan::SharedScan;

/// Time for which a service's load may make no [`Progress`]. A timeout indicates a hang, and this
/// limit lets another manager take over within 30 seconds. A load that is merely slow has no limit,
/// because the next leader would be just as slow, and the cluster would never be managed again.
const LOAD_TIMEOUT: Duration = Duration::from_secs(20);
/// Additional load timeout per stored task. It covers the processing that follows the store reads.
const LOAD_TIMEOUT_PER_TASK: Duration = Duration::from_micros(100);
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Time allowed for a cancelled service to return. It must fit within the time that a
/// manager has to shut down.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The context of one run of the leader services.
#[derive(Clone)]
pub struct Term {
    /// The raft term. If a service fails and this node remains leader, the next run of the services
    /// has the same raft term.
    pub raft_term: u64,
    pub store: Store,
    pub cluster_id: String,
    /// This node's ID.
    pub node_id: String,
    /// Cancelled when this run ends, for any reason. Services must then return promptly.
    pub cancel: CancellationToken,
}

/// A service's readiness signal. Dropping it unused means that loading failed.
pub struct Ready(pub tokio::sync::oneshot::Sender<()>);

impl Ready {
    /// Reports that the service has loaded its state and can serve.
    pub(crate) fn loaded(self) {
        // The supervisor may have abandoned the term already.
        let _ = self.0.send(());
    }
}

/// A service that runs only on the leader.
pub trait LeaderService: Send + Sync {
    /// Returns a short name for logs, such as `scheduler`.
    fn name(&self) -> &'static str;

    /// Returns true if this service, and those after it, start only once the earlier ones have
    /// loaded.
    fn waits_for_earlier(&self) -> bool {
        false
    }

    /// Runs until `term.cancel` is cancelled, calling `ready.loaded()` once the state is loaded. An
    /// error ends the term. The service may add its load to `scan`, which begins once all services
    /// that start together have been called.
    fn run(&self, term: Term, ready: Ready, scan: &mut SharedScan) -> Serving;
}

/// The work of a [`LeaderService`] during one term.
pub type Serving = BoxFuture<'static, anyhow::Result<()>>;

/// Returns a service that has no state to load. Its `work` is dropped when the term ends, and may
/// return earlier.
pub(crate) fn background<F: Future<Output = ()> + Send + 'static>(
    name: &'static str,
    work: impl Fn(Term) -> F + Send + Sync + 'static,
) -> Arc<dyn LeaderService> {
    from_fn(name, move |term, ready, _| {
        let cancel = term.cancel.clone();
        let work = work(term);
        Box::pin(async move {
            ready.loaded();
            cancel.run_until_cancelled(work).await;

            // The supervisor treats a service that returns before the end of the term as failed.
            cancel.cancelled().await;
            Ok(())
        })
    })
}

/// Returns a leader service that drives a reconciler, created by `new`, in each leadership term.
pub(crate) fn control_loop<R: Reconciler>(
    new: impl Fn(&Term) -> R + Send + Sync + 'static,
) -> Arc<dyn LeaderService> {
    from_fn(R::NAME, move |term, ready, _| {
        let reconciler = new(&term);
        drive(term, ready, reconciler).boxed()
    })
}

/// Returns a service whose [`LeaderService::run`] calls `run`.
pub(crate) fn from_fn(
    name: &'static str,
    run: impl Fn(Term, Ready, &mut SharedScan) -> Serving + Send + Sync + 'static,
) -> Arc<dyn LeaderService> {
    Arc::new(FromFn(name, run))
}

struct FromFn<F>(&'static str, F);

impl<F: Fn(Term, Ready, &mut SharedScan) -> Serving + Send + Sync> LeaderService for FromFn<F> {
    fn name(&self) -> &'static str {
        self.0
    }

    fn run(&self, term: Term, ready: Ready, scan: &mut SharedScan) -> Serving {
        self.1(term, ready, scan)
    }
}

/// The reason why a term ended.
#[derive(Debug)]
pub(crate) enum TermEnd {
    /// Leadership was lost or the manager is shutting down.
    Cancelled,
    /// A service failed, and leadership should be transferred.
    Failed {
        service: &'static str,
        reason: String,
    },
}

struct RunningService {
    name: &'static str,
    cancel: CancellationToken,
    task: JoinHandle<anyhow::Result<()>>,
}

/// Runs `services` until the term ends, and returns once all have stopped.
pub(crate) async fn run_term(term: &Term, services: &[Arc<dyn LeaderService>]) -> TermEnd {
    let mut running = Vec::with_capacity(services.len());
    let mut scans = Vec::new();
    let end = match start_all(term, services, &mut running, &mut scans).await {
        Ok(()) => {
            tracing::debug!(
                term = term.raft_term,
                services = running.len(),
                "leader services are running"
            );
            tokio::select! {
                biased;
                _ = term.cancel.cancelled() => TermEnd::Cancelled,
                end = first_exit(&mut running) => end,
            }
        }
        Err(end) => end,
    };

    stop_all(running).await;

    // A task scan ends by itself once all the services that wait for its result have stopped.
    let scans_ended = tokio::time::timeout(STOP_TIMEOUT, join_all(scans)).await;
    if scans_ended.is_err() {
        tracing::error!("scan of the tasks did not stop in time");
    }
    end
}

/// Starts the services and waits until they have loaded.
async fn start_all(
    term: &Term,
    services: &[Arc<dyn LeaderService>],
    running: &mut Vec<RunningService>,
    scans: &mut Vec<JoinHandle<()>>,
) -> Result<(), TermEnd> {
    let tasks = u32::try_from(term.store.len(Table::Task)).unwrap_or(u32::MAX);
    let timeout = LOAD_TIMEOUT + LOAD_TIMEOUT_PER_TASK * tasks;

    // The services of a group load concurrently. The next group starts once they have all loaded.
    for group in services.chunk_by(|_, next| !next.waits_for_earlier()) {
        let mut loading = Vec::new();
        let mut scan = SharedScan::default();

        // Each service gets its own cancellation token, so that they can be stopped one by one.
        for service in group {
            let name = service.name();
            let cancel = CancellationToken::new();
            let service_term = Term {
                cancel: cancel.clone(),
                ..term.clone()
            };

            let (loaded_tx, loaded) = tokio::sync::oneshot::channel();
            let serving = service.run(service_term, Ready(loaded_tx), &mut scan);
            let progress = Progress::default();
            let task = tokio::spawn(progress.clone().track(serving));
            running.push(RunningService { name, cancel, task });
            loading.push((name, loaded, progress));
        }

        // Every service of the group has now registered its load, so the shared scan can start.
        let scan_progress = Progress::default();
        scans.extend(
            scan_progress
                .clone()
                .track_sync(|| scan.start(term.store.clone())),
        );

        // A load may take long on a large store, so it fails only if it stops making progress.
        for (name, loaded, progress) in loading {
            let steps = || progress.steps() + scan_progress.steps();
            tokio::select! {
                biased;
                _ = term.cancel.cancelled() => return Err(TermEnd::Cancelled),
                end = first_exit(running) => return Err(end),
                outcome = loaded => match outcome {
                    Ok(()) => tracing::debug!(service = name, "leader service loaded"),
                    // The service dropped `Ready` without loading. Wait for its error.
                    Err(_) => return Err(first_exit(running).await),
                },
                () = wait_for_stall(steps, timeout) => {
                    let seconds = timeout.as_secs();
                    return Err(TermEnd::Failed {
                        service: name,
                        reason: format!("did not load its state: no progress for {seconds} s"),
                    });
                }
            }
        }
    }
    Ok(())
}

/// Waits until the count of `steps` has not changed for `timeout`.
async fn wait_for_stall(steps: impl Fn() -> u64, timeout: Duration) {
    let mut last_count = steps();
    let mut changed_at = Instant::now();
    while changed_at.elapsed() < timeout {
        tokio::time::sleep(PROGRESS_POLL_INTERVAL).await;
        let count = steps();
        if count != last_count {
            last_count = count;
            changed_at = Instant::now();
        }
    }
}

/// Waits for the first service to exit and returns that as a failure.
async fn first_exit(running: &mut [RunningService]) -> TermEnd {
    let tasks = running.iter_mut().map(|service| {
        let name = service.name;
        (&mut service.task)
            .map(move |outcome| (name, outcome))
            .boxed()
    });
    let ((service, outcome), _, _) = futures::future::select_all(tasks).await;

    let reason = match outcome {
        Ok(Ok(())) => "exited before the end of its term".to_string(),
        Ok(Err(error)) => format!("{error:#}"),
        Err(error) => describe_join_error(error),
    };
    TermEnd::Failed { service, reason }
}

/// Stops the services in reverse order.
async fn stop_all(running: Vec<RunningService>) {
    for RunningService { name, cancel, task } in running.into_iter().rev() {
        cancel.cancel();
        if task.is_finished() {
            continue;
        }

        let service = name;
        let abort = task.abort_handle();
        match tokio::time::timeout(STOP_TIMEOUT, task).await {
            Ok(Ok(Ok(()))) => tracing::debug!(service, "leader service stopped"),
            Ok(Ok(Err(error))) => {
                let error = format!("{error:#}");
                tracing::warn!(service, error, "leader service failed during shutdown");
            }
            Ok(Err(error)) => {
                let error = describe_join_error(error);
                tracing::error!(service, error, "leader service panicked during shutdown");
            }
            Err(_) => {
                tracing::error!(service, "leader service did not stop in time; aborting it");
                abort.abort();
            }
        }
    }
}

fn describe_join_error(error: tokio::task::JoinError) -> String {
    let Ok(payload) = error.try_into_panic() else {
        return "was aborted".to_string();
    };
    let literal = payload.downcast_ref::<&str>().copied();
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    format!(
        "panicked: {}",
        literal.or(formatted).unwrap_or("no message")
    )
}
