//! The async runtimes of the process.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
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

    let timer = Arc::new(BusyTimer::new(threads).context("cannot create a timer")?);
    let on_park = timer.clone();
    let on_unpark = timer.clone();
    let runtime = Builder::new_multi_thread()
        .worker_threads(threads)
        .on_thread_park(move || on_park.worker_parked())
        .on_thread_unpark(move || on_unpark.worker_unparked())
        .thread_name_fn(move || {
            let is_worker = threads_started.fetch_add(1, Ordering::Relaxed) < threads;
            if is_worker { "net" } else { "blocking" }.to_owned()
        })
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;

    let handle = runtime.handle().clone();
    std::thread::Builder::new()
        .name("net-waker".into())
        .spawn(move || keep_polling(&handle, &timer))
        .context("cannot start the async runtime")?;
    Ok(runtime)
}

/// Builds the runtime for raft messages.
pub fn build_for_raft() -> anyhow::Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("raft-net")
        .enable_all()
        .build()
        .context("cannot start the thread for raft messages")
}

/// Wakes an idle worker while others are busy, so that it polls the runtime's sockets and timers.
///
/// Only one idle worker polls them. If it then blocks, as in a long transaction, no other takes over
/// until something wakes it (tokio issue 4730), and all heartbeats and calls would wait.
fn keep_polling(runtime: &Handle, timer: &BusyTimer) {
    while timer.wait().is_ok() {
        // Awaited, so that no tasks pile up while all workers are blocked.
        if runtime.block_on(runtime.spawn(async {})).is_err() {
            return;
        }
    }
}

/// A timer that expires after each [`WAKE_INTERVAL`] throughout which a runtime was busy.
///
/// It is a timerfd, because workers can start and stop that without waking the thread that waits.
struct BusyTimer {
    timer: File,
    busy_workers: Mutex<usize>,
}

impl BusyTimer {
    /// Creates the timer of a new runtime, whose `workers` are busy until they first park.
    fn new(workers: usize) -> io::Result<BusyTimer> {
        // SAFETY: the call takes no pointers.
        let fd = unsafe { libc::timerfd_create(libc::CLOCK_MONOTONIC, libc::TFD_CLOEXEC) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }

        let timer = BusyTimer {
            // SAFETY: the descriptor is open, and has no other owner.
            timer: unsafe { File::from_raw_fd(fd) },
            busy_workers: Mutex::new(workers),
        };
        timer.set(WAKE_INTERVAL);
        Ok(timer)
    }

    fn worker_parked(&self) {
        let mut busy = self.busy_workers.lock();
        *busy = busy.saturating_sub(1);
        if *busy == 0 {
            self.set(Duration::ZERO);
        }
    }

    fn worker_unparked(&self) {
        let mut busy = self.busy_workers.lock();
        *busy += 1;
        if *busy == 1 {
            self.set(WAKE_INTERVAL);
        }
    }

    /// Starts the timer with an `interval` of under a second, or stops it if that is zero.
    fn set(&self, interval: Duration) {
        let time = libc::timespec {
            tv_sec: 0,
            tv_nsec: interval.subsec_nanos().into(),
        };
        let setting = libc::itimerspec {
            it_interval: time,
            it_value: time,
        };
        // SAFETY: `setting` outlives the call, which fails only for invalid arguments.
        unsafe { libc::timerfd_settime(self.timer.as_raw_fd(), 0, &setting, std::ptr::null_mut()) };
    }

    /// Blocks until the timer expires.
    fn wait(&self) -> io::Result<()> {
        (&self.timer).read_exact(&mut [0; size_of::<u64>()])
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
