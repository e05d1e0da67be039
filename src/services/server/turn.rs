//! Fair scheduling of the tasks that serve untrusted clients.
//!
//! The runtime is fair among tasks, so a client with a thousand busy connections and streams would
//! delay raft messages and heartbeats by a thousand polls. Instead the tasks of one client take
//! turns, and each turn begins after the other ready tasks have run. Idle processors are still
//! used.
//!
//! That does not help against thousands of clients, as when all nodes reconnect after the loss of
//! a leader. Their handshakes would keep the managers from electing another, so they also pass an
//! [`Admission`].

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use hyper::rt::Executor;
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::{sleep, timeout};

/// Each processor admits this many clients per [`ADMISSION_PERIOD`], or 250 a second. Their
/// handshakes take at most about a quarter of its time, which leaves enough to serve them.
const ADMISSIONS_PER_PROCESSOR: usize = 32;
const ADMISSION_PERIOD: Duration = Duration::from_millis(128);
/// Clients per processor that are admitted at once after a quiet time. Their handshakes are over
/// before an election timeout, so a cluster of this size reconnects without waiting.
pub(super) const ADMISSION_BURST_PER_PROCESSOR: usize = 512;
/// Time for which a client may wait for admission. In a longer queue, clients would give up just as
/// they are served.
const ADMISSION_WAIT_MAX: Duration = Duration::from_secs(1);
/// Size of the [`Backlog`] from which admission slows down.
pub(super) const BACKLOG_MAX: usize = 64;
/// Time by which a full backlog can prolong an [`ADMISSION_PERIOD`]. Admission never stops, because
/// a client may be a manager whose address is not known yet.
const BACKLOG_WAIT_MAX: Duration = Duration::from_secs(1);

/// The queues of one client's tasks.
#[derive(Clone, Default)]
pub(crate) struct Turns {
    polls: Arc<Mutex<()>>,
    /// The queue for [`Admission`]. It is separate from `polls`, so that a client's admitted
    /// handshakes do not wait behind those that are still rate-limited.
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

/// The number of session requests that this manager has passed to the leader, which may be itself,
/// and that have no answer yet. Clones share the count.
///
/// Nodes must not be admitted faster than the leader registers them. Suppose that a follower admits
/// 250 nodes a second, and the leader registers 150. The requests pile up on their way, until each
/// node has given up before its answer arrives. Heartbeats wait in the same queue, so the nodes
/// that have a session lose it too, and all of them come back for another handshake.
#[derive(Clone, Default)]
pub(super) struct Backlog(watch::Sender<usize>);

impl Backlog {
    /// Counts a request until the entry is dropped.
    pub(super) fn enter(&self) -> BacklogEntry {
        self.0.send_modify(|count| *count += 1);
        BacklogEntry(self.clone())
    }

    /// Waits until fewer than [`BACKLOG_MAX`] requests are unanswered.
    pub(super) async fn wait_for_room(&self) {
        let mut counts = self.0.subscribe();
        // Cannot fail, because `self` is a sender.
        let _ = counts.wait_for(|count| *count < BACKLOG_MAX).await;
    }
}

/// One request in a [`Backlog`].
pub(super) struct BacklogEntry(Backlog);

impl Drop for BacklogEntry {
    fn drop(&mut self) {
        let Backlog(counts) = &self.0;
        counts.send_modify(|count| *count -= 1);
    }
}

/// A first-come, first-served token bucket for new clients. A task returns each token, so the rate
/// falls when the runtime is overloaded. It also falls while the [`Backlog`] is full.
pub(crate) struct Admission {
    tokens: Arc<Semaphore>,
    /// Limits the tokens that return in one period.
    refills: Arc<Semaphore>,
    backlog: Backlog,
}

impl Admission {
    pub(crate) fn new(processors: usize) -> Admission {
        Admission::with_backlog(processors, Backlog::default())
    }

    pub(super) fn with_backlog(processors: usize, backlog: Backlog) -> Admission {
        Admission {
            backlog,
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
        let backlog = self.backlog.clone();
        tokio::spawn(async move {
            let _refill = refill.await;
            sleep(ADMISSION_PERIOD).await;
            let _ = timeout(BACKLOG_WAIT_MAX, backlog.wait_for_room()).await;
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
        // A crowd waits for one second, which has seven or eight refills of 64.
        assert_eq!(admit_crowd().await, 1024 + 7 * 64);
        assert_eq!(admit_crowd().await, 8 * 64);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(admit_crowd().await, 1024 + 7 * 64);
    }

    /// Returns how many of 3,000 nodes get a session within a minute, from a leader that registers
    /// 100 a second. Like one behind a follower, it cannot tell that a node has given up.
    async fn count_reconnected(admission: Admission, backlog: Backlog) -> usize {
        const REGISTRATION_TIME: Duration = Duration::from_millis(10);
        const PATIENCE: Duration = Duration::from_secs(5);

        let leader = Arc::new(Mutex::new(()));
        let admission = Arc::new(admission);
        let mut nodes = tokio::task::JoinSet::new();
        for number in 0..3_000 {
            let leader = leader.clone();
            let admission = admission.clone();
            let backlog = backlog.clone();
            nodes.spawn(timeout(Duration::from_secs(60), async move {
                sleep(PATIENCE * number / 3_000).await;
                loop {
                    if !admission.admit(&Turns::default()).await {
                        sleep(PATIENCE - ADMISSION_WAIT_MAX).await;
                        continue;
                    }

                    let _entry = backlog.enter();
                    let turn = leader.clone().lock_owned();
                    let registration = tokio::spawn(async move {
                        let _turn = turn.await;
                        sleep(REGISTRATION_TIME).await;
                    });
                    if timeout(PATIENCE, registration).await.is_ok() {
                        return;
                    }
                }
            }));
        }
        nodes.join_all().await.into_iter().flatten().count()
    }

    #[tokio::test(start_paused = true)]
    async fn crowd_reconnects_at_the_pace_of_a_slow_leader() {
        let backlog = Backlog::default();
        let paced = Admission::with_backlog(2, backlog.clone());
        assert_eq!(count_reconnected(paced, backlog).await, 3_000);

        let unpaced = count_reconnected(Admission::new(2), Backlog::default()).await;
        assert!(unpaced < 1_000, "the leader is not overloaded: {unpaced}");
    }

    #[tokio::test(start_paused = true)]
    async fn full_backlog_slows_admission_without_stopping_it() {
        let backlog = Backlog::default();
        let _entries: Vec<_> = (0..BACKLOG_MAX).map(|_| backlog.enter()).collect();
        let admission = Admission::with_backlog(2, backlog);
        for expected in [1024, 64, 64] {
            let crowd = (0..2_000).map(async |_| admission.admit(&Turns::default()).await);
            let results = join_all(crowd).await;
            let admitted = results.into_iter().filter(|admitted| *admitted);
            assert_eq!(admitted.count(), expected);
        }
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
