//! Progress of a wait, counted in objects such as tasks or nodes.

use std::io::IsTerminal as _;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use swarm_manager::cli::layout::Stream;
use swarm_manager::cli::output::sanitize;
use swarm_manager::note;

/// A progress display: a bar on a terminal, plain lines otherwise.
pub struct Progress {
    bar: Option<ProgressBar>,
    /// The label of the counter, such as `running`.
    label: &'static str,
    /// The last plain line, which is not printed twice in a row.
    last_line: String,
}

impl Progress {
    pub fn new(label: &'static str) -> Progress {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new(0);
            if let Ok(style) = ProgressStyle::with_template("{bar:30} {pos}/{len} {prefix}{msg}") {
                bar.set_style(style);
            }
            bar.with_prefix(label)
        });
        Progress {
            bar,
            label,
            last_line: String::new(),
        }
    }

    pub fn show(&mut self, done: u64, total: u64, detail: &str) {
        if let Some(bar) = &self.bar {
            bar.set_length(total);
            bar.set_position(done);

            // The detail may be a task's error, so it gets lines of its own.
            bar.set_message(match detail {
                "" => String::new(),
                _ => Stream::Stderr.fit(&format!("\n  {}", sanitize(detail))),
            });
            return;
        }

        let line = match detail {
            "" => format!("{done}/{total} {}", self.label),
            _ => format!("{done}/{total} {} ({detail})", self.label),
        };
        if line != self.last_line {
            note!("{line}");
            self.last_line = line;
        }
    }

    pub fn finish(&self) {
        match &self.bar {
            Some(bar) if bar.length() == Some(0) => bar.finish_and_clear(),
            Some(bar) => bar.finish(),
            None => {}
        }
    }
}

/// Shows `message` on a terminal during `work`, whose size is unknown.
pub async fn with_spinner<T>(message: &'static str, work: impl Future<Output = T>) -> T {
    // Dropping the spinner erases it.
    let spinner = ProgressBar::new_spinner().with_message(message);
    spinner.enable_steady_tick(Duration::from_millis(100));
    work.await
}
