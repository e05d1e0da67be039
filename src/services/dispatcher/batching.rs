//! Batching of stream events by time and count.
//!
//! All streams of a term share one [`Pacer`]. Under light load messages are sent almost
//! immediately. Under heavy load each stream waits for a time slot and accumulates events, which
//! bounds the message rate.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum delay, so that simultaneous events share a message.
const MIN_DELAY: Duration = Duration::from_millis(2);

/// Interval between slots. It is deliberately longer than a send takes: agents that receive more
/// tasks at once also report more statuses at once, which saves store writes.
const SLOT_INTERVAL: Duration = Duration::from_millis(2);

/// An allocator of consecutive send slots.
#[derive(Debug)]
pub struct Pacer {
    /// Maximum wait for a slot.
    wait_max: Duration,
    next_slot: Mutex<Option<Instant>>,
}

impl Pacer {
    pub fn new(wait_max: Duration) -> Pacer {
        Pacer {
            wait_max,
            next_slot: Mutex::new(None),
        }
    }

    /// Reserves a send time for a message whose first event occurs at `now`.
    fn reserve_slot(&self, now: Instant) -> Instant {
        let earliest = now + MIN_DELAY.min(self.wait_max);
        let latest = now + self.wait_max;
        let mut next_slot = self.next_slot.lock();
        let slot = next_slot.map_or(earliest, |next_slot| next_slot.clamp(earliest, latest));
        *next_slot = Some(slot + SLOT_INTERVAL);
        slot
    }
}

/// The number of relevant events since the last message, and the next send time.
pub struct Batching {
    events_max: usize,
    events: usize,
    due: Option<Instant>,
}

impl Batching {
    pub fn new(events_max: usize) -> Batching {
        Batching {
            events_max,
            events: 0,
            due: None,
        }
    }

    /// Counts an event; the first one reserves a send slot. Returns whether the batch is full.
    pub fn record_event(&mut self, pacer: &Pacer) -> bool {
        self.events += 1;
        self.due
            .get_or_insert_with(|| pacer.reserve_slot(Instant::now()));
        self.events >= self.events_max
    }

    /// Waits until the batch is due. Never completes while it is empty.
    pub async fn due(&self) {
        crate::runtime::sleep_until(self.due).await;
    }

    /// Starts a new batch.
    pub fn reset(&mut self) {
        self.events = 0;
        self.due = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT_MAX: Duration = Duration::from_millis(100);

    #[tokio::test(start_paused = true)]
    async fn later_events_do_not_delay_batch() {
        let pacer = Pacer::new(WAIT_MAX);
        let mut batching = Batching::new(100);
        for _ in 0..3 {
            let start = Instant::now();
            assert!(!batching.record_event(&pacer));
            tokio::time::sleep(MIN_DELAY / 2).await;
            assert!(!batching.record_event(&pacer));
            batching.due().await;
            batching.reset();
            assert_eq!(start.elapsed(), MIN_DELAY);
            tokio::time::sleep(WAIT_MAX).await;
        }
        let waited = tokio::time::timeout(Duration::from_secs(3600), batching.due()).await;
        assert!(waited.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn streams_are_paced_up_to_max_wait() {
        let pacer = Pacer::new(WAIT_MAX);
        let start = Instant::now();
        let mut streams: Vec<Batching> = (0..1000).map(|_| Batching::new(100)).collect();
        let mut deadlines = Vec::new();
        for stream in &mut streams {
            stream.record_event(&pacer);
            deadlines.extend(stream.due.map(|due| due - start));
        }
        assert_eq!(deadlines[0], MIN_DELAY);
        assert_eq!(deadlines[10], MIN_DELAY + 10 * SLOT_INTERVAL);
        assert_eq!(deadlines.last(), Some(&WAIT_MAX));
        tokio::time::sleep(2 * WAIT_MAX).await;
        assert_eq!(
            pacer.reserve_slot(Instant::now()),
            Instant::now() + MIN_DELAY
        );
    }

    #[tokio::test(start_paused = true)]
    async fn record_event_reports_a_full_batch() {
        let pacer = Pacer::new(WAIT_MAX);
        let mut batching = Batching::new(3);
        let mut record_event = || batching.record_event(&pacer);
        assert_eq!(
            [record_event(), record_event(), record_event()],
            [false, false, true]
        );
        batching.reset();
        assert!(!batching.record_event(&pacer));
    }
}
