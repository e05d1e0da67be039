//! The metric of the time that the leader's loops spend waiting while they have work.
//!
//! A CPU profile does not show these waits, yet they can bound how fast a cluster converges.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::LazyLock;
use std::time::Duration;

use prometheus::HistogramVec;
use tokio::time::Instant;

use crate::storage::metrics::registered;

pub(crate) static WAITS: LazyLock<Option<HistogramVec>> = LazyLock::new(|| {
    registered(prometheus::register_histogram_vec!(
        "swarm_manager_loop_wait_seconds",
        "Time for which a loop of the leader has work and waits",
        &["loop", "reason"],
        vec![0.001, 0.01, 0.1, 1.0, 10.0]
    ))
});

/// The reason for a wait.
#[derive(Debug, Clone, Copy, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Wait {
    /// A pass waits for its commits and reads.
    Commit,
    /// Changes accumulate after a pass.
    Cooldown,
    /// Changes accumulate before a pass.
    Debounce,
    /// A message to an agent is delayed by the dispatcher's rate limit.
    Pacing,
}

impl Wait {
    pub(crate) fn record(self, loop_name: &str, duration: Duration) {
        if let Some(waits) = &*WAITS {
            let histogram = waits.with_label_values(&[loop_name, self.into()]);
            histogram.observe(duration.as_secs_f64());
        }
    }

    /// Runs `future`, and records the time for which it was suspended.
    pub(crate) async fn measure<F: Future>(self, loop_name: &str, future: F) -> F::Output {
        let mut future = pin!(future);
        let started = Instant::now();
        let mut busy = Duration::ZERO;
        let output = poll_fn(|context| {
            let polled_at = Instant::now();
            let poll = future.as_mut().poll(context);
            busy += polled_at.elapsed();
            poll
        })
        .await;

        self.record(loop_name, started.elapsed().saturating_sub(busy));
        output
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn suspensions_of_a_pass_are_recorded_as_one_wait() {
        let pass = async {
            sleep(Duration::from_secs(1)).await;
            sleep(Duration::from_secs(2)).await;
        };
        Wait::Commit.measure("sleeper", pass).await;
        let waits = WAITS.as_ref().unwrap();
        let histogram = waits.with_label_values(&["sleeper", "commit"]);
        assert_eq!(histogram.get_sample_count(), 1);
        assert_eq!(histogram.get_sample_sum(), 3.0);
    }
}
