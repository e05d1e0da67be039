//! Polling and latency statistics.

use std::time::{Duration, Instant};

use anyhow::Context as _;

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);

/// Repeats `attempt` until it succeeds. After `timeout`, fails with its last error.
///
/// The delay between attempts is 1% of the time waited so far, but at least 5 ms. A measured time
/// is thus accurate to about 1% or 5 ms, and long waits put little load on the manager.
pub async fn retry<T>(
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let start = Instant::now();
    let mut last_error = anyhow::anyhow!("no response");
    let attempts = async {
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) => last_error = error,
            }
            tokio::time::sleep(POLL_INTERVAL_MIN.max(start.elapsed() / 100)).await;
        }
    };
    let result = tokio::time::timeout(timeout, attempts).await;
    result
        .map_err(|_| last_error)
        .with_context(|| format!("timed out after {timeout:?}"))
}

/// Returns the given percentiles (0 to 100) of `samples`, or zeros if there are none.
pub fn percentiles<T: Copy + Default + Ord, const N: usize>(
    mut samples: Vec<T>,
    percents: [usize; N],
) -> [T; N] {
    samples.sort_unstable();
    percents.map(|percent| {
        let sample = samples
            .get(samples.len() * percent / 100)
            .or(samples.last());
        sample.copied().unwrap_or_default()
    })
}
