//! Update and rollback flags.

use clap::{Args, ValueEnum};

use super::parse::set_if_given;
use swarm_manager::api::defaults;
use swarm_manager::api::types::update_config::{FailureAction, UpdateOrder};
use swarm_manager::api::types::{ServiceSpec, UpdateConfig};
use swarm_manager::cli::units::parse_duration;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OnFailure {
    Pause = FailureAction::Pause as isize,
    Continue = FailureAction::Continue as isize,
    Rollback = FailureAction::Rollback as isize,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Order {
    StopFirst = UpdateOrder::StopFirst as isize,
    StartFirst = UpdateOrder::StartFirst as isize,
}

#[derive(Args)]
#[command(next_help_heading = "Updates and rollbacks")]
pub struct PolicyFlags {
    /// Tasks updated at the same time, 0 for all (default 1)
    #[arg(long)]
    update_parallelism: Option<u64>,
    /// Delay after each updated task
    #[arg(long, value_parser = parse_duration)]
    update_delay: Option<prost_types::Duration>,
    /// Time for which each new task is monitored for failure (default 5s)
    #[arg(long, value_parser = parse_duration)]
    update_monitor: Option<prost_types::Duration>,
    /// Share of the tasks that may fail, 0 to 1
    #[arg(long, value_parser = parse_ratio)]
    update_max_failure_ratio: Option<f32>,
    /// Action when too many new tasks fail (default pause)
    #[arg(long, value_enum)]
    update_failure_action: Option<OnFailure>,
    /// Whether the old task stops before or after the new one starts
    #[arg(long, value_enum)]
    update_order: Option<Order>,
    /// As --update-parallelism, for a rollback
    #[arg(long)]
    rollback_parallelism: Option<u64>,
    /// As --update-delay, for a rollback
    #[arg(long, value_parser = parse_duration)]
    rollback_delay: Option<prost_types::Duration>,
    /// As --update-monitor, for a rollback
    #[arg(long, value_parser = parse_duration)]
    rollback_monitor: Option<prost_types::Duration>,
    /// As --update-max-failure-ratio, for a rollback
    #[arg(long, value_parser = parse_ratio)]
    rollback_max_failure_ratio: Option<f32>,
    /// As --update-failure-action, for a rollback; a failed rollback is not rolled back
    #[arg(long, value_enum)]
    rollback_failure_action: Option<OnFailure>,
    /// As --update-order, for a rollback
    #[arg(long, value_enum)]
    rollback_order: Option<Order>,
}

impl PolicyFlags {
    pub fn apply(&self, spec: &mut ServiceSpec) {
        edit_config(&mut spec.update, |config| {
            set_if_given(&mut config.parallelism, &self.update_parallelism);
            set_if_given(&mut config.delay, &self.update_delay);
            set_if_given(&mut config.monitor, &self.update_monitor);
            set_if_given(
                &mut config.max_failure_ratio,
                &self.update_max_failure_ratio,
            );
            let action = self.update_failure_action.map(|action| action as i32);
            set_if_given(&mut config.failure_action, &action);
            let order = self.update_order.map(|order| order as i32);
            set_if_given(&mut config.order, &order);
        });

        edit_config(&mut spec.rollback, |config| {
            set_if_given(&mut config.parallelism, &self.rollback_parallelism);
            set_if_given(&mut config.delay, &self.rollback_delay);
            set_if_given(&mut config.monitor, &self.rollback_monitor);
            set_if_given(
                &mut config.max_failure_ratio,
                &self.rollback_max_failure_ratio,
            );
            let action = self.rollback_failure_action.map(|action| action as i32);
            set_if_given(&mut config.failure_action, &action);
            let order = self.rollback_order.map(|order| order as i32);
            set_if_given(&mut config.order, &order);
        });
    }
}

/// Applies `change`, starting from the API's defaults if there is no configuration.
fn edit_config(config: &mut Option<UpdateConfig>, change: impl FnOnce(&mut UpdateConfig)) {
    let before = config.unwrap_or_else(defaults::update_config);
    let mut after = before;
    change(&mut after);
    if after != before {
        *config = Some(after);
    }
}

fn parse_ratio(text: &str) -> Result<f32, String> {
    match text.parse() {
        Ok(ratio) if (0.0..=1.0).contains(&ratio) => Ok(ratio),
        _ => Err("expected a number from 0 to 1, such as 0.25".to_string()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        flags: PolicyFlags,
    }

    fn apply(spec: &mut ServiceSpec, args: &[&str]) {
        let args = ["swarmctl"].iter().chain(args);
        Cli::try_parse_from(args).unwrap().flags.apply(spec);
    }

    #[test]
    fn omitted_flags_keep_their_values() {
        let mut spec = ServiceSpec::default();
        apply(&mut spec, &[]);
        assert_eq!((spec.update, spec.rollback), (None, None));
        apply(&mut spec, &["--update-order", "start-first"]);
        let update = spec.update.unwrap();
        assert_eq!(
            (update.parallelism, update.order()),
            (1, UpdateOrder::StartFirst)
        );
        apply(
            &mut spec,
            &[
                "--update-parallelism=0",
                "--rollback-monitor=1m",
                "--rollback-max-failure-ratio=0.5",
            ],
        );
        let update = spec.update.unwrap();
        assert_eq!(
            (update.parallelism, update.order()),
            (0, UpdateOrder::StartFirst)
        );
        let rollback = spec.rollback.unwrap();
        assert_eq!(rollback.monitor.unwrap().seconds, 60);
        assert_eq!((rollback.max_failure_ratio, rollback.parallelism), (0.5, 1));
        assert!(Cli::try_parse_from(["swarmctl", "--update-max-failure-ratio=2"]).is_err());
    }
}
