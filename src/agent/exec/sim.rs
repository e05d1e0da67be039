//! The `sim` executor, which simulates tasks for load tests.
//!
//! It starts no processes and stores nothing. A task starts instantly and runs until it is stopped,
//! unless it has these container labels:
//!
//! - `sim.prepare`, `sim.start`, `sim.stop`: the duration of that step, such as `2s`.
//! - `sim.run`: the time until the task exits, with the code in `sim.exit`.
//! - `sim.fail.start=1`: the task fails to start.

use std::time::Duration;

use tokio::time::Instant;

use super::Progress;
use crate::agent::host;
use crate::agent::machine::{Step, TaskError};
use crate::api::types::{NodeDescription, Platform, Resources, Task};

/// Prefix of the container labels that set a task's behavior.
const LABEL_PREFIX: &str = "sim.";
/// Upper bound of a duration, so that a deadline cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// The advertised plugins as (type, name), so that services with the usual drivers can be placed.
const PLUGINS: &[(&str, &str)] = &[
    ("Log", "json-file"),
    ("Network", "bridge"),
    ("Network", "host"),
    ("Network", "overlay"),
    ("Volume", "local"),
];

/// Describes a simulated node with 64 CPUs and 256 GiB of memory. It advertises no executor, so it
/// is given container tasks.
pub(super) fn describe() -> NodeDescription {
    NodeDescription {
        hostname: "sim".to_owned(),
        platform: Some(Platform {
            architecture: std::env::consts::ARCH.to_owned(),
            os: "linux".to_owned(),
        }),
        resources: Some(Resources {
            nano_cpus: 64 * 1_000_000_000,
            memory_bytes: 256 << 30,
            generic: Vec::new(),
        }),
        engine: Some(host::engine(PLUGINS)),
        ..Default::default()
    }
}

/// A simulated task. `prepare`, `start` and `stop` are the durations of those steps.
#[derive(Default)]
pub(in crate::agent) struct SimTask {
    prepare: Duration,
    start: Duration,
    fails_to_start: bool,
    /// Time until the task exits by itself, or `None` if it runs until stopped.
    run: Option<Duration>,
    /// Exit code at the end of `run`.
    exit: i32,
    stop: Duration,
    /// The latest step and its deadline.
    current: Option<(Step, Instant)>,
}

impl SimTask {
    /// Reads the task's `sim.*` labels. The error is the reason for rejecting the task.
    pub(super) fn new(task: &Task) -> Result<SimTask, String> {
        let mut simulated = SimTask::default();
        for (label, value) in &task.spec().container().labels {
            let Some(key) = label.strip_prefix(LABEL_PREFIX) else {
                continue;
            };

            let invalid = || format!("simulated tasks: invalid value {value:?} for {key}");
            let duration = humantime::parse_duration(value).map_err(|_| invalid());
            match key {
                "prepare" => simulated.prepare = duration?,
                "start" => simulated.start = duration?,
                "run" => simulated.run = Some(duration?),
                "stop" => simulated.stop = duration?,
                "exit" => simulated.exit = value.parse().map_err(|_| invalid())?,
                "fail.start" if value == "1" => simulated.fails_to_start = true,
                _ => return Err(invalid()),
            }
        }
        Ok(simulated)
    }

    pub(super) fn poll(&mut self, step: Step, now: Instant) -> Progress {
        let duration = match (step, self.run) {
            (Step::Prepare, _) => self.prepare,
            (Step::Start, _) => self.start,
            (Step::Wait, Some(run)) => run,
            (Step::Wait, None) => return Progress::Waiting,
            (Step::Shutdown, _) => self.stop,
        };

        let deadline = match self.current {
            Some((current, deadline)) if current == step => deadline,
            _ => now + duration.min(DURATION_MAX),
        };
        self.current = Some((step, deadline));
        if deadline > now {
            return Progress::Until(deadline);
        }

        Progress::Done(match step {
            Step::Start if self.fails_to_start => {
                Err(TaskError::Fatal("simulated failure to start".to_owned()))
            }
            Step::Wait => TaskError::check_exit(self.exit),
            Step::Prepare | Step::Start | Step::Shutdown => Ok(()),
        })
    }
}
