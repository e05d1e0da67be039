//! Fair scheduling of the tasks that serve untrusted clients.
//!
//! The runtime is fair among tasks, so a client with a thousand busy connections and streams would
//! delay raft messages and heartbeats by a thousand polls. Instead the tasks of one client take
//! turns, and each turn begins after the other ready tasks have run. Idle processors are still used.

use std::sync::Arc;
use std::task::Poll;

use hyper::rt::Executor;
use tokio::sync::Mutex;

/// The queue of one client's tasks.
#[derive(Clone, Default)]
pub(crate) struct Turns(Arc<Mutex<()>>);

/// Runs `future`, and waits for a turn before each poll. With `None` it does not wait.
pub(super) async fn in_turns<F: Future + Unpin>(turns: Option<Turns>, mut future: F) -> F::Output {
    let Some(Turns(queue)) = turns else {
        return future.await;
    };
    loop {
        let turn = queue.lock().await;
        tokio::task::yield_now().await;
        if let Poll::Ready(output) = futures::poll!(&mut future) {
            return output;
        }
        drop(turn);
        // `future` has registered this task's waker.
        futures::pending!();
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
}
