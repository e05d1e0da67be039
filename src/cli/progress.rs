//! Progress reporting for long operations, measured in bytes.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::time::Duration;

use indicatif::{HumanBytes, ProgressBar, ProgressStyle};

use crate::storage::backup::Observer;

/// The interval between progress lines when standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Progress on standard error: a bar on a terminal, otherwise a line every few seconds.
pub struct ByteProgress {
    bar: ProgressBar,
    /// The elapsed time at which the next line is due.
    next_line_at: Cell<Duration>,
}

impl ByteProgress {
    pub fn start() -> ByteProgress {
        let bar = ProgressBar::new(0);
        let style = ProgressStyle::with_template(
            "{msg:12} {bytes:>10} of {total_bytes} {wide_bar} {bytes_per_sec:>13}",
        );
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        ByteProgress {
            bar,
            next_line_at: Cell::new(LINE_INTERVAL),
        }
    }

    /// Runs a backup, restore or verification, and shows the progress that it reports.
    pub fn track<T>(operation: impl FnOnce(Observer) -> T) -> T {
        let progress = ByteProgress::start();
        let result = operation(&mut |update| {
            progress.show(update.step.name(), update.bytes_done, update.bytes_total);
            ControlFlow::Continue(())
        });
        progress.finish();
        result
    }

    /// Reports the progress of the current step, whose name is `step`.
    pub fn show(&self, step: &str, bytes_done: u64, bytes_total: u64) {
        if let Some(line) = self.take_line_if_due(self.bar.elapsed(), step, bytes_done, bytes_total)
        {
            eprintln!("{line}");
        }

        if self.bar.message() != step {
            self.bar.set_message(step.to_owned());
        }
        self.bar.set_length(bytes_total);
        self.bar.set_position(bytes_done);
    }

    /// Returns a progress line if the bar is hidden and a line is due, and schedules the next line.
    fn take_line_if_due(
        &self,
        elapsed: Duration,
        step: &str,
        done: u64,
        total: u64,
    ) -> Option<String> {
        if !self.bar.is_hidden() || elapsed < self.next_line_at.get() {
            return None;
        }

        self.next_line_at.set(elapsed + LINE_INTERVAL);
        Some(format!(
            "{step}: {} of {}",
            HumanBytes(done),
            HumanBytes(total)
        ))
    }

    pub fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_due_every_five_seconds_without_a_terminal() {
        let progress = ByteProgress {
            bar: ProgressBar::hidden(),
            ..ByteProgress::start()
        };
        let line_at =
            |seconds| progress.take_line_if_due(Duration::from_secs(seconds), "writing", 1, 2048);
        assert_eq!(line_at(4), None);
        assert_eq!(line_at(5).unwrap(), "writing: 1 B of 2.00 KiB");
        assert_eq!(line_at(9), None);
        assert!(line_at(10).is_some());
    }
}
