//! How simulated tasks behave: times and failures, and the course that is drawn from them for one task.

use std::str::FromStr;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use twox_hash::XxHash3_64;

/// No drawn time is longer.
const TIME_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// A setting that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error(
        "{0:?} is no setting of simulated tasks; there are prepare, start, run, stop, exit, fail.prepare, \
         fail.start, fail.run and seed"
    )]
    UnknownKey(String),
    #[error("simulated tasks: {value:?} is no value for {key}: expected {expected}")]
    Value {
        key: String,
        value: String,
        expected: &'static str,
    },
    #[error("simulated tasks: {0:?} is not of the form KEY=VALUE")]
    Form(String),
}

/// How long something takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Time {
    Fixed(Duration),
    /// Any time from the first to the second, equally likely.
    Uniform(Duration, Duration),
    /// Exponentially distributed around this mean.
    Exponential(Duration),
}

impl FromStr for Time {
    type Err = ();

    /// `2s`, `uniform(1s,3s)` or `exp(10s)`.
    fn from_str(text: &str) -> Result<Time, ()> {
        let duration = |text: &str| humantime::parse_duration(text.trim()).map_err(drop);
        let inner = |name: &str| {
            text.strip_prefix(name)?
                .strip_prefix('(')?
                .strip_suffix(')')
        };
        if let Some(mean) = inner("exp") {
            return Ok(Time::Exponential(duration(mean)?));
        }
        if let Some(bounds) = inner("uniform") {
            let (from, to) = bounds.split_once(',').ok_or(())?;
            let (from, to) = (duration(from)?, duration(to)?);
            return (from <= to).then_some(Time::Uniform(from, to)).ok_or(());
        }
        Ok(Time::Fixed(duration(text)?))
    }
}

impl Time {
    fn draw(self, rng: &mut StdRng) -> Duration {
        let time = match self {
            Time::Fixed(time) => time,
            Time::Uniform(from, to) => rng.random_range(from..=to),
            Time::Exponential(mean) => {
                let factor = -rng.random_range(f64::MIN_POSITIVE..1.0).ln();
                Duration::try_from_secs_f64(mean.as_secs_f64() * factor).unwrap_or(TIME_MAX)
            }
        };
        time.min(TIME_MAX)
    }
}

/// How simulated tasks behave. By default everything succeeds at once, and tasks run until they are stopped.
#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    pub prepare: Time,
    pub start: Time,
    /// `None`: until stopped.
    pub run: Option<Time>,
    pub stop: Time,
    /// Code with which a run ends that does not fail.
    pub exit: i32,
    /// Probability that preparing fails; the task is rejected.
    pub fail_prepare: f64,
    /// Probability that starting fails.
    pub fail_start: f64,
    /// Probability that the run ends with code 1 before its time, at once if it has no end.
    pub fail_run: f64,
    /// Another seed, another course for every task.
    pub seed: u64,
}

impl Default for Plan {
    fn default() -> Plan {
        let at_once = Time::Fixed(Duration::ZERO);
        Plan {
            prepare: at_once,
            start: at_once,
            run: None,
            stop: at_once,
            exit: 0,
            fail_prepare: 0.0,
            fail_start: 0.0,
            fail_run: 0.0,
            seed: 0,
        }
    }
}

impl Plan {
    /// The default plan with these settings, each `KEY=VALUE`.
    pub fn with_settings<S: AsRef<str>>(settings: &[S]) -> Result<Plan, PlanError> {
        let mut plan = Plan::default();
        for setting in settings.iter().map(AsRef::as_ref) {
            let form = || PlanError::Form(setting.to_owned());
            let (key, value) = setting.split_once('=').ok_or_else(form)?;
            plan.set(key, value)?;
        }
        Ok(plan)
    }

    /// Changes one setting.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), PlanError> {
        match key {
            "prepare" => self.prepare = time(key, value)?,
            "start" => self.start = time(key, value)?,
            "run" if value == "infinite" => self.run = None,
            "run" => self.run = Some(time(key, value)?),
            "stop" => self.stop = time(key, value)?,
            "exit" => self.exit = parse(key, value, "an exit code", |_| true)?,
            "fail.prepare" => self.fail_prepare = probability(key, value)?,
            "fail.start" => self.fail_start = probability(key, value)?,
            "fail.run" => self.fail_run = probability(key, value)?,
            "seed" => self.seed = parse(key, value, "a number", |_| true)?,
            _ => return Err(PlanError::UnknownKey(key.to_owned())),
        }
        Ok(())
    }

    /// What happens to this task: the same at every call.
    pub(super) fn course(&self, task_id: &str) -> Course {
        let seed = XxHash3_64::oneshot_with_seed(self.seed, task_id.as_bytes());
        let mut rng = StdRng::seed_from_u64(seed);
        let prepare = Stage {
            takes: self.prepare.draw(&mut rng),
            fails: rng.random_bool(self.fail_prepare),
        };
        let start = Stage {
            takes: self.start.draw(&mut rng),
            fails: rng.random_bool(self.fail_start),
        };
        let stop = self.stop.draw(&mut rng);
        let run = self.run.map(|run| run.draw(&mut rng));
        let (run, exit) = match rng.random_bool(self.fail_run) {
            true => {
                let part = rng.random_range(0.0..1.0);
                (Some(run.unwrap_or_default().mul_f64(part)), 1)
            }
            false => (run, self.exit),
        };
        Course {
            prepare,
            start,
            run,
            exit,
            stop,
        }
    }
}

/// One stage of a course.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stage {
    pub(super) takes: Duration,
    pub(super) fails: bool,
}

/// What happens to one task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Course {
    pub(super) prepare: Stage,
    pub(super) start: Stage,
    /// `None`: until stopped.
    pub(super) run: Option<Duration>,
    pub(super) exit: i32,
    pub(super) stop: Duration,
}

fn parse<T: FromStr>(
    key: &str,
    value: &str,
    expected: &'static str,
    fits: impl Fn(&T) -> bool,
) -> Result<T, PlanError> {
    let parsed = value.parse().ok().filter(fits);
    parsed.ok_or_else(|| PlanError::Value {
        key: key.to_owned(),
        value: value.to_owned(),
        expected,
    })
}

fn time(key: &str, value: &str) -> Result<Time, PlanError> {
    let expected = "a time such as 2s, uniform(1s,3s) or exp(10s)";
    parse(key, value, expected, |_| true)
}

fn probability(key: &str, value: &str) -> Result<f64, PlanError> {
    parse(key, value, "a probability from 0 to 1", |value| {
        (0.0..=1.0).contains(value)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn settings_are_taken_or_refused_by_name() {
        let settings = [
            "prepare=2s",
            "run=uniform(1s, 3s)",
            "start=exp(1s)",
            "fail.run=0.5",
        ];
        let plan = Plan::with_settings(&settings).unwrap();
        assert_eq!(plan.prepare, Time::Fixed(2 * SECOND));
        assert_eq!(plan.run, Some(Time::Uniform(SECOND, 3 * SECOND)));
        assert_eq!(plan.start, Time::Exponential(SECOND));
        for (setting, part) in [
            ("prepare", "KEY=VALUE"),
            ("color=red", "\"color\" is no setting"),
            ("run=soon", "a time such as"),
            ("run=uniform(3s,1s)", "a time such as"),
            ("fail.start=1.5", "a probability"),
            ("fail.start=NaN", "a probability"),
            ("exit=none", "an exit code"),
        ] {
            let error = Plan::with_settings(&[setting]).unwrap_err().to_string();
            assert!(error.contains(part), "{setting}: {error}");
        }
    }

    #[test]
    fn a_task_always_takes_the_same_course_and_tasks_differ() {
        let mut plan = Plan::with_settings(&["run=exp(1h)", "fail.prepare=0.3"]).unwrap();
        let courses = |plan: &Plan| -> Vec<Course> {
            (0..1000)
                .map(|task| plan.course(&format!("t{task}")))
                .collect()
        };
        let first = courses(&plan);
        assert_eq!(first, courses(&plan));
        let failing = first.iter().filter(|course| course.prepare.fails).count();
        assert!((200..400).contains(&failing), "{failing} of 1000");
        assert_ne!(first[0].run, first[1].run);
        plan.seed = 1;
        assert_ne!(first, courses(&plan));
    }

    #[test]
    fn a_run_that_fails_ends_before_its_time() {
        let plan = Plan::with_settings(&["run=10s", "exit=3", "fail.run=1"]).unwrap();
        let course = plan.course("t");
        assert!(course.run.unwrap() < 10 * SECOND);
        assert_eq!(course.exit, 1);
        let endless = Plan::with_settings(&["fail.run=1"]).unwrap();
        assert_eq!(endless.course("t").run, Some(Duration::ZERO));
    }
}
