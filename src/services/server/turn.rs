//! Fair scheduling of the tasks that serve untrusted clients.
//!
//! The runtime is fair among tasks, so a client with a thousand busy connections and streams would
//! delay raft messages and heartbeats by a thousand polls. Instead the tasks of one client take
//! turns, and each turn begins after the other ready tasks have run. Idle processors are still used.
//!
//! That does not help against thousands of clients, as when all nodes reconnect after the loss of
//! a leader. Their handshakes would keep the managers from electing another, so they also pass an
//! [`Admission`].

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use hyper::rt::Executor;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{sleep, timeout};

/// Each processor admits this many clients per [`ADMISSION_PERIOD`], or 125 a second. Their
/// handshakes take about a tenth of its time, which leaves enough to serve them.
const ADMISSIONS_PER_PROCESSOR: usize = 16;
const ADMISSION_PERIOD: Duration = Duration::from_millis(128);
/// Clients per processor that are admitted at once after a quiet time. Their handshakes are over
/// before an election timeout, so a cluster of this size reconnects without waiting.
pub(super) const ADMISSION_BURST_PER_PROCESSOR: usize = 512;
/// Time for which a client may wait for admission. In a longer queue, clients would give up just as
/// they are served.
const ADMISSION_WAIT_MAX: Duration = Duration::from_secs(1);

/// The queues of one client's tasks.
#[derive(Clone, Default)]
pub(crate) struct Turns {
    polls: Arc<Mutex<()>>,
    /// A queue of its own, so that admitted handshakes do not wait behind the others.
    admissions: Arc<Mutex<()>>,
}

/// Runs `future`, and waits for a turn before each poll. With `None` it does not wait.
pub(crate) async fn in_turns<F: Future + Unpin>(turns: Option<Turns>, mut future: F) -> F::Output {
    let Some(turns) = turns else {
        return future.await;
    };
    loop {
        let turn = turns.polls.lock().await;
        tokio::task::yield_now().await;
        if let Poll::Ready(output) = futures::poll!(&mut future) {
            return output;
        }
        drop(turn);
        // `future` has registered this task's waker.
        futures::pending!();
    }
}

/// A first-come, first-served token bucket for new clients. A task returns each token, so the rate
/// falls when the runtime is overloaded.
pub(crate) struct Admission {
    tokens: Arc<Semaphore>,
    /// Limits the tokens that return in one period.
    refills: Arc<Semaphore>,
}

impl Admission {
    pub(crate) fn new(processors: usize) -> Admission {
        Admission {
            tokens: Arc::new(Semaphore::new(ADMISSION_BURST_PER_PROCESSOR * processors)),
            refills: Arc::new(Semaphore::new(ADMISSIONS_PER_PROCESSOR * processors)),
        }
    }

    /// Waits until the client may start, and returns false if that takes too long. A client has one
    /// place in the queue at a time.
    pub(crate) async fn admit(&self, turns: &Turns) -> bool {
        let token = async {
            let _turn = turns.admissions.lock().await;
            self.tokens.clone().acquire_owned().await
        };
        let Ok(token) = timeout(ADMISSION_WAIT_MAX, token).await else {
            return false;
        };
        let refill = self.refills.clone().acquire_owned();
        tokio::spawn(async move {
            let _refill = refill.await;
            sleep(ADMISSION_PERIOD).await;
            drop(token);
        });
        true
    }
}

/// The executor of the HTTP/2 streams of one connection.
#[derive(Clone)]
pub(super) struct StreamExecutor(pub Option<Turns>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        tokio::spawn(in_turns(self.0.clone(), Box::pin(stream)));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::future::join_all;

    use super::*;

    #[tokio::test]
    async fn many_busy_tasks_delay_another_client_like_one() {
        let (greedy, polls) = (Turns::default(), Arc::new(AtomicUsize::new(0)));
        for _ in 0..1000 {
            let polls = polls.clone();
            StreamExecutor(Some(greedy.clone())).execute(std::future::poll_fn(move |context| {
                polls.fetch_add(1, Ordering::Relaxed);
                context.waker().wake_by_ref();
                Poll::<()>::Pending
            }));
        }
        while polls.load(Ordering::Relaxed) < 2000 {
            tokio::task::yield_now().await;
        }
        let before = polls.load(Ordering::Relaxed);
        let other = tokio::spawn(in_turns(Some(Turns::default()), std::future::ready(())));
        other.await.unwrap();
        assert!(polls.load(Ordering::Relaxed) - before < 100);
    }

    #[tokio::test(start_paused = true)]
    async fn crowd_is_admitted_in_a_burst_and_then_at_a_limited_rate() {
        let admission = Admission::new(2);
        let admit_crowd = async || {
            let crowd = (0..10_000).map(async |_| admission.admit(&Turns::default()).await);
            let results = join_all(crowd).await;
            results.into_iter().filter(|admitted| *admitted).count()
        };
        // A crowd waits for one second, which has seven or eight refills of 32.
        assert_eq!(admit_crowd().await, 1024 + 7 * 32);
        assert_eq!(admit_crowd().await, 8 * 32);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(admit_crowd().await, 1024 + 7 * 32);
    }

    #[tokio::test(start_paused = true)]
    async fn greedy_client_delays_neither_another_nor_its_own_handshakes() {
        let (admission, greedy, other) = (Admission::new(2), Turns::default(), Turns::default());
        let flood = join_all((0..10_000).map(|_| admission.admit(&greedy)));
        let later = timeout(3 * ADMISSION_PERIOD, async {
            sleep(ADMISSION_PERIOD / 2).await;
            in_turns(Some(greedy.clone()), std::future::ready(())).await;
            admission.admit(&other).await
        });
        assert_eq!(tokio::join!(flood, later).1, Ok(true));
    }
}
