//! The timing and failure model of simulated tasks.

use std::str::FromStr;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use twox_hash::XxHash3_64;

/// Upper bound of a sampled duration.
const DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// An invalid simulation setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error(
        "unknown simulation setting {0:?}; expected prepare, start, run, stop, exit, \
         fail.prepare, fail.start, fail.run or seed"
    )]
    UnknownKey(String),
    #[error("simulated tasks: invalid value {value:?} for {key}: expected {expected}")]
    Value {
        key: String,
        value: String,
        expected: &'static str,
    },
    #[error("simulated tasks: {0:?} is not of the form KEY=VALUE")]
    Syntax(String),
}

/// A distribution of durations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DurationDistribution {
    Fixed(Duration),
    /// Uniformly distributed between two inclusive bounds.
    Uniform(Duration, Duration),
    /// Exponentially distributed with this mean.
    Exponential(Duration),
}

impl Default for DurationDistribution {
    fn default() -> DurationDistribution {
        DurationDistribution::Fixed(Duration::ZERO)
    }
}

impl FromStr for DurationDistribution {
    type Err = ();

    /// Parses `2s`, `uniform(1s,3s)` or `exp(10s)`.
    fn from_str(text: &str) -> Result<DurationDistribution, ()> {
        let duration = |text: &str| humantime::parse_duration(text.trim()).map_err(drop);
        let arguments_of = |name: &str| {
            text.strip_prefix(name)?
                .strip_prefix('(')?
                .strip_suffix(')')
        };
        if let Some(mean) = arguments_of("exp") {
            return Ok(DurationDistribution::Exponential(duration(mean)?));
        }
        if let Some(bounds) = arguments_of("uniform") {
            let (from, to) = bounds.split_once(',').ok_or(())?;
            let (from, to) = (duration(from)?, duration(to)?);
            return (from <= to)
                .then_some(DurationDistribution::Uniform(from, to))
                .ok_or(());
        }
        Ok(DurationDistribution::Fixed(duration(text)?))
    }
}

impl DurationDistribution {
    fn sample(self, rng: &mut StdRng) -> Duration {
        let time = match self {
            DurationDistribution::Fixed(time) => time,
            DurationDistribution::Uniform(from, to) => rng.random_range(from..=to),
            DurationDistribution::Exponential(mean) => {
                // Inverse transform sampling: `-ln(u)` is exponential with mean 1 for uniform `u`.
                let factor = -rng.random_range(f64::MIN_POSITIVE..1.0).ln();
                Duration::try_from_secs_f64(mean.as_secs_f64() * factor).unwrap_or(DURATION_MAX)
            }
        };
        time.min(DURATION_MAX)
    }
}

/// The behavior of simulated tasks. By default they start instantly and run until stopped.
/// `prepare`, `start` and `stop` are the durations of those steps.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    pub prepare: DurationDistribution,
    pub start: DurationDistribution,
    /// Time until the task exits by itself, or `None` if it runs until stopped.
    pub run: Option<DurationDistribution>,
    pub stop: DurationDistribution,
    /// Exit code at the end of `run`.
    pub exit: i32,
    /// Probability that preparing fails; the task is rejected.
    pub fail_prepare: f64,
    /// Probability that starting fails.
    pub fail_start: f64,
    /// Probability of exiting early with code 1 (immediately if `run` is `None`).
    pub fail_run: f64,
    /// Seed that is combined with the task ID.
    pub seed: u64,
}

impl Plan {
    /// Applies `KEY=VALUE` settings to the default plan.
    pub fn with_settings<S: AsRef<str>>(settings: &[S]) -> Result<Plan, PlanError> {
        let mut plan = Plan::default();
        for setting in settings.iter().map(AsRef::as_ref) {
            let syntax_error = || PlanError::Syntax(setting.to_owned());
            let (key, value) = setting.split_once('=').ok_or_else(syntax_error)?;
            plan.set(key, value)?;
        }
        Ok(plan)
    }

    pub fn set(&mut self, key: &str, value: &str) -> Result<(), PlanError> {
        match key {
            "prepare" => self.prepare = parse_distribution(key, value)?,
            "start" => self.start = parse_distribution(key, value)?,
            "run" if value == "infinite" => self.run = None,
            "run" => self.run = Some(parse_distribution(key, value)?),
            "stop" => self.stop = parse_distribution(key, value)?,
            "exit" => self.exit = parse(key, value, "an exit code", |_| true)?,
            "fail.prepare" => self.fail_prepare = parse_probability(key, value)?,
            "fail.start" => self.fail_start = parse_probability(key, value)?,
            "fail.run" => self.fail_run = parse_probability(key, value)?,
            "seed" => self.seed = parse(key, value, "a number", |_| true)?,
            _ => return Err(PlanError::UnknownKey(key.to_owned())),
        }
        Ok(())
    }

    /// Samples the timeline of a task. The result is deterministic.
    pub(crate) fn timeline(&self, task_id: &str) -> Timeline {
        let seed = XxHash3_64::oneshot_with_seed(self.seed, task_id.as_bytes());
        let mut rng = StdRng::seed_from_u64(seed);
        let prepare = Stage {
            duration: self.prepare.sample(&mut rng),
            fails: rng.random_bool(self.fail_prepare),
        };
        let start = Stage {
            duration: self.start.sample(&mut rng),
            fails: rng.random_bool(self.fail_start),
        };
        let stop = self.stop.sample(&mut rng);
        let run = self.run.map(|run| run.sample(&mut rng));
        let (run, exit) = if rng.random_bool(self.fail_run) {
            let fraction = rng.random_range(0.0..1.0);
            (Some(run.unwrap_or_default().mul_f64(fraction)), 1)
        } else {
            (run, self.exit)
        };
        Timeline {
            prepare,
            start,
            run,
            exit,
            stop,
        }
    }
}

/// The duration and outcome of preparing or starting a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stage {
    pub(crate) duration: Duration,
    pub(crate) fails: bool,
}

/// The sampled behavior of one task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Timeline {
    pub(crate) prepare: Stage,
    pub(crate) start: Stage,
    /// Time until the task exits by itself, or `None` if it runs until stopped.
    pub(crate) run: Option<Duration>,
    /// Exit code at the end of `run`.
    pub(crate) exit: i32,
    /// The time that a shutdown takes.
    pub(crate) stop: Duration,
}

fn parse<T: FromStr>(
    key: &str,
    value: &str,
    expected: &'static str,
    is_valid: impl Fn(&T) -> bool,
) -> Result<T, PlanError> {
    let parsed = value.parse().ok().filter(is_valid);
    parsed.ok_or_else(|| PlanError::Value {
        key: key.to_owned(),
        value: value.to_owned(),
        expected,
    })
}

fn parse_distribution(key: &str, value: &str) -> Result<DurationDistribution, PlanError> {
    let expected = "a time such as 2s, uniform(1s,3s) or exp(10s)";
    parse(key, value, expected, |_| true)
}

fn parse_probability(key: &str, value: &str) -> Result<f64, PlanError> {
    parse(key, value, "a probability from 0 to 1", |value| {
        (0.0..=1.0).contains(value)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn settings_are_parsed_or_rejected() {
        let settings = [
            "prepare=2s",
            "run=uniform(1s, 3s)",
            "start=exp(1s)",
            "fail.run=0.5",
        ];
        let plan = Plan::with_settings(&settings).unwrap();
        assert_eq!(plan.prepare, DurationDistribution::Fixed(2 * SECOND));
        assert_eq!(
            plan.run,
            Some(DurationDistribution::Uniform(SECOND, 3 * SECOND))
        );
        assert_eq!(plan.start, DurationDistribution::Exponential(SECOND));
        for (setting, expected) in [
            ("prepare", "KEY=VALUE"),
            ("color=red", "unknown simulation setting \"color\""),
            ("run=soon", "a time such as"),
            ("run=uniform(3s,1s)", "a time such as"),
            ("fail.start=1.5", "a probability"),
            ("fail.start=NaN", "a probability"),
            ("exit=none", "an exit code"),
        ] {
            let error = Plan::with_settings(&[setting]).unwrap_err().to_string();
            assert!(error.contains(expected), "{setting}: {error}");
        }
    }

    #[test]
    fn timeline_is_deterministic_per_task() {
        let mut plan = Plan::with_settings(&["run=exp(1h)", "fail.prepare=0.3"]).unwrap();
        let timelines = |plan: &Plan| -> Vec<Timeline> {
            (0..1000)
                .map(|task| plan.timeline(&format!("t{task}")))
                .collect()
        };
        let first = timelines(&plan);
        assert_eq!(first, timelines(&plan));
        let failing = first
            .iter()
            .filter(|timeline| timeline.prepare.fails)
            .count();
        // About 30% of the 1000 tasks.
        assert!((200..400).contains(&failing), "{failing} of 1000");
        assert_ne!(first[0].run, first[1].run);
        plan.seed = 1;
        assert_ne!(first, timelines(&plan));
    }

    #[test]
    fn failing_run_exits_early() {
        let plan = Plan::with_settings(&["run=10s", "exit=3", "fail.run=1"]).unwrap();
        let timeline = plan.timeline("t");
        assert!(timeline.run.unwrap() < 10 * SECOND);
        assert_eq!(timeline.exit, 1);
        let endless = Plan::with_settings(&["fail.run=1"]).unwrap();
        assert_eq!(endless.timeline("t").run, Some(Duration::ZERO));
    }
}
