//! The async runtimes of the process.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use tokio::runtime::{Builder, Handle, Runtime};

/// The minimum number of tokio workers. The raft loop and the applier have their own threads.
const WORKER_THREADS_MIN: usize = 2;
/// The longest time for which one blocked worker can delay the sockets and timers of the others.
const WAKE_INTERVAL: Duration = Duration::from_millis(100);

/// Builds the main runtime, naming its workers `net` and its blocking threads `blocking`. Tokio does
/// not say which kind a thread is, but it starts all workers first.
pub fn build() -> anyhow::Result<Runtime> {
    let threads = std::thread::available_parallelism().map_or(WORKER_THREADS_MIN, |n| n.get());
    let threads = threads.max(WORKER_THREADS_MIN);
    let threads_started = AtomicUsize::new(0);
    Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name_fn(move || {
            let is_worker = threads_started.fetch_add(1, Ordering::Relaxed) < threads;
            if is_worker { "net" } else { "blocking" }.to_owned()
        })
        .enable_all()
        .build()
        .context("cannot start the async runtime")
}

/// Builds the runtime for raft messages, which also keeps `main` polling.
pub fn build_for_raft(main: Handle) -> anyhow::Result<Runtime> {
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("raft-net")
        .enable_all()
        .build()
        .context("cannot start the thread for raft messages")?;
    runtime.spawn(keep_polling(main));
    Ok(runtime)
}

/// Wakes an idle worker at intervals, so that it polls the runtime's sockets and timers.
///
/// Only one idle worker polls them. If it then blocks, as in a long transaction, no other takes over
/// until something wakes it (tokio issue 4730), and all heartbeats and calls would wait.
async fn keep_polling(runtime: Handle) {
    loop {
        tokio::time::sleep(WAKE_INTERVAL).await;
        // Awaited, so that no tasks pile up while all workers are blocked.
        let _ = runtime.spawn(async {}).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::time::sleep;

    use super::*;

    #[test]
    fn timers_fire_while_the_worker_that_polled_them_is_blocked() {
        let runtime = build().unwrap();
        let _raft = build_for_raft(runtime.handle().clone()).unwrap();
        let (fire, fired) = mpsc::channel();
        runtime.spawn(async move {
            sleep(Duration::from_millis(300)).await;
            fire.send(())
        });
        let blocked = runtime.spawn(async move {
            sleep(Duration::from_millis(150)).await;
            fired.recv_timeout(Duration::from_secs(10))
        });
        assert_eq!(runtime.block_on(blocked).unwrap(), Ok(()));
    }
}
