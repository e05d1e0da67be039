//! Backoff between session attempts, with the same timing as a Docker Engine's.

use std::time::Duration;

use rand::Rng;

const STEP: Duration = Duration::from_millis(100);
const MAX: Duration = Duration::from_secs(8);

/// A backoff whose ceiling grows with each consecutive failure: 100, 300, 700, 1500, 3100, 6300,
/// 8000 ms. The delay is uniform below the ceiling, so that nodes do not all reconnect at once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Backoff(Duration);

impl Backoff {
    /// Records a failure.
    pub fn grow(&mut self) {
        self.0 = (STEP + 2 * self.0).min(MAX);
    }

    /// Records a success.
    pub fn reset(&mut self) {
        self.0 = Duration::ZERO;
    }

    /// Returns the upper bound of the next delay.
    pub fn ceiling(&self) -> Duration {
        self.0
    }

    /// Returns a random delay.
    pub fn draw<R: Rng>(&self, random: &mut R) -> Duration {
        self.0.mul_f64(random.random::<f64>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ceiling_grows_and_resets() {
        let mut backoff = Backoff::default();
        let mut random = rand::rng();
        assert_eq!(backoff.draw(&mut random), Duration::ZERO);
        for expected in [100, 300, 700, 1500, 3100, 6300, 8000, 8000] {
            backoff.grow();
            assert_eq!(backoff.ceiling(), Duration::from_millis(expected));
            for _ in 0..100 {
                assert!(backoff.draw(&mut random) < backoff.ceiling());
            }
        }
        backoff.reset();
        assert_eq!(backoff.ceiling(), Duration::ZERO);
    }
}
