//! Progress reporting for long operations, measured in bytes.

use std::cell::Cell;
use std::time::Duration;

use indicatif::{HumanBytes, ProgressBar, ProgressStyle};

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
        let style =
            ProgressStyle::with_template("{msg:12} {bytes:>10} of {total_bytes} {wide_bar}");
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        ByteProgress {
            bar,
            next_line_at: Cell::new(LINE_INTERVAL),
        }
    }

    /// Reports the progress of the current step, whose name is `step`.
    pub fn show(&self, step: &str, bytes_done: u64, bytes_total: u64) {
        if self.bar.is_hidden() && self.bar.elapsed() >= self.next_line_at.get() {
            self.next_line_at.set(self.bar.elapsed() + LINE_INTERVAL);
            eprintln!(
                "{step}: {} of {}",
                HumanBytes(bytes_done),
                HumanBytes(bytes_total)
            );
        }
        if self.bar.message() != step {
            self.bar.set_message(step.to_owned());
        }
        self.bar.set_length(bytes_total);
        self.bar.set_position(bytes_done);
    }

    pub fn finish(&self) {
        self.bar.finish_and_clear();
    }
}
