//! Batching of stream events, and backpressure on the messages to agents.
//!
//! Agents respond to every assignment message with status reports, which compete with heartbeats
//! for the tokio runtime. All streams of a leadership term therefore share one rate limiter, the
//! [`Pacer`]. Under light load a message is sent almost immediately. Under heavy load each stream
//! waits in the pacer's queue and accumulates events, so messages become fewer and larger. Only
//! a full batch of events is sent without waiting.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

use crate::services::leader::waits::Wait;

/// Minimum delay, so that simultaneous events share a message.
const MIN_DELAY: Duration = Duration::from_millis(2);

/// Each paced message takes one of this many permits for at least [`PERMIT_HOLD_TIME`], which
/// allows 2,000 messages per second.
const PERMITS: usize = 16;
const PERMIT_HOLD_TIME: Duration = Duration::from_millis(8);

/// Maximum additional time that a permit is held while status reports are backlogged.
const BACKLOG_WAIT_MAX: Duration = Duration::from_secs(1);

/// A first-come, first-served rate limiter that slows down when the manager is overloaded.
///
/// Each permit is returned by a tokio task, which waits in the same run queues as requests do. When
/// requests slow down, permits thus return later and the message rate falls, long before heartbeats
/// time out. The rate also falls while the store cannot keep up with the status reports.
#[derive(Debug, Clone)]
pub(crate) struct Pacer {
    permits: Arc<Semaphore>,
    reports_backlogged: watch::Receiver<bool>,
}

impl Pacer {
    pub(crate) fn new(reports_backlogged: watch::Receiver<bool>) -> Pacer {
        Pacer {
            permits: Arc::new(Semaphore::new(PERMITS)),
            reports_backlogged,
        }
    }

    /// Waits until the caller may send a message. No other stream gets two turns in the meantime.
    async fn wait(mut self) {
        let permit = self.permits.acquire_owned();
        let permit = Wait::Pacing.measure("assignments", permit).await;

        tokio::spawn(async move {
            sleep(PERMIT_HOLD_TIME).await;
            let caught_up = self.reports_backlogged.wait_for(|backlogged| !backlogged);
            let _ = timeout(BACKLOG_WAIT_MAX, caught_up).await;
            drop(permit);
        });
    }
}

/// A timer that decides when a stream sends the batch of events that it has accumulated.
pub(crate) struct BatchTimer {
    events_max: usize,
    events: usize,
    /// The wait for the pacer, or `None` if the batch is empty. It is stored, so that cancelling
    /// [`BatchTimer::wait_until_due`] does not lose the stream's place in the pacer's queue.
    wait: Option<BoxFuture<'static, ()>>,
}

impl BatchTimer {
    pub(crate) fn new(events_max: usize) -> BatchTimer {
        BatchTimer {
            events_max,
            events: 0,
            wait: None,
        }
    }

    /// Counts an event; the first one starts the wait. Returns whether the batch is full.
    pub(crate) fn record_event(&mut self, pacer: &Pacer) -> bool {
        self.events += 1;
        self.wait.get_or_insert_with(|| {
            let pacer = pacer.clone();
            sleep(MIN_DELAY).then(|()| pacer.wait()).boxed()
        });
        self.events >= self.events_max
    }

    /// Waits until the batch is due, and starts a new one. An empty batch is never due.
    pub(crate) async fn wait_until_due(&mut self) {
        match &mut self.wait {
            Some(wait) => wait.await,
            None => std::future::pending().await,
        }
        self.reset();
    }

    /// Starts a new batch.
    pub(crate) fn reset(&mut self) {
        self.events = 0;
        self.wait = None;
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::{Instant, advance};

    use super::*;

    fn pacer_without_backlog() -> Pacer {
        Pacer::new(watch::channel(false).1)
    }

    /// Returns the sorted times at which the batches of 1,000 streams become due. After the first
    /// `PERMITS` batches, the tokio runtime is frozen for `stall`.
    async fn due_times(pacer: &Pacer, stall: Duration) -> Vec<Duration> {
        let start = Instant::now();
        let streams = (0..1000).map(|_| async {
            let mut timer = BatchTimer::new(100);
            timer.record_event(pacer);
            timer.wait_until_due().await;
            start.elapsed()
        });
        let stall = sleep(2 * MIN_DELAY).then(|()| advance(stall));
        let (mut times, ()) = tokio::join!(join_all(streams), stall);
        times.sort();
        times
    }

    #[tokio::test(start_paused = true)]
    async fn later_events_do_not_delay_batch() {
        let pacer = pacer_without_backlog();
        let mut timer = BatchTimer::new(100);
        for _ in 0..3 {
            let start = Instant::now();
            assert!(!timer.record_event(&pacer));
            sleep(MIN_DELAY / 2).await;
            assert!(!timer.record_event(&pacer));
            timer.wait_until_due().await;
            assert_eq!(start.elapsed(), MIN_DELAY);
        }
        let waited = timeout(Duration::from_secs(3600), timer.wait_until_due()).await;
        assert!(waited.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn streams_share_one_message_rate() {
        let pacer = pacer_without_backlog();
        let times = due_times(&pacer, Duration::ZERO).await;
        assert_eq!(times[PERMITS - 1], MIN_DELAY);
        assert_eq!(times[PERMITS], MIN_DELAY + PERMIT_HOLD_TIME);
        assert_eq!(times[60 * PERMITS], MIN_DELAY + 60 * PERMIT_HOLD_TIME);

        sleep(PERMIT_HOLD_TIME).await;
        assert_eq!(due_times(&pacer, Duration::ZERO).await[0], MIN_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_runtime_is_not_followed_by_a_burst() {
        let stall = Duration::from_secs(3);
        let times = due_times(&pacer_without_backlog(), stall).await;
        assert!(times[PERMITS] > stall);
        assert_eq!(times[2 * PERMITS], times[PERMITS] + PERMIT_HOLD_TIME);
    }

    #[tokio::test(start_paused = true)]
    async fn report_backlog_slows_messages_without_stopping_them() {
        let backlogged = watch::Sender::new(true);
        let times = due_times(&Pacer::new(backlogged.subscribe()), Duration::ZERO).await;
        assert_eq!(
            times[PERMITS],
            MIN_DELAY + PERMIT_HOLD_TIME + BACKLOG_WAIT_MAX
        );
    }

    #[tokio::test(start_paused = true)]
    async fn full_batch_is_due_immediately() {
        let pacer = pacer_without_backlog();
        let mut timer = BatchTimer::new(3);
        let mut record_event = || timer.record_event(&pacer);
        assert_eq!(
            [record_event(), record_event(), record_event()],
            [false, false, true]
        );
        timer.reset();
        assert!(!timer.record_event(&pacer));
    }
}
