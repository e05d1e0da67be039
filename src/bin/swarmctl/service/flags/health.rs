//! Health check flags.

use clap::Args;

use super::parse::{edit, set_if_given};
use swarm_manager::api::types::{ContainerSpec, HealthConfig};
use swarm_manager::cli::units::parse_duration;

#[derive(Args)]
#[command(next_help_heading = "Health")]
pub struct HealthFlags {
    /// Shell command that checks the task's health
    #[arg(long)]
    health_cmd: Option<String>,
    /// Time between two checks
    #[arg(long, value_parser = parse_duration)]
    health_interval: Option<prost_types::Duration>,
    /// Timeout of one check
    #[arg(long, value_parser = parse_duration)]
    health_timeout: Option<prost_types::Duration>,
    /// Consecutive failures after which the task is unhealthy
    #[arg(long)]
    health_retries: Option<i32>,
    /// Initial period during which failed checks do not count
    #[arg(long, value_parser = parse_duration)]
    health_start_period: Option<prost_types::Duration>,
    /// Time between two checks during the start period
    #[arg(long, value_parser = parse_duration)]
    health_start_interval: Option<prost_types::Duration>,
    /// Disable the image's health check
    #[arg(long, conflicts_with = "health_cmd")]
    no_healthcheck: bool,
}

impl HealthFlags {
    pub fn apply(&self, container: &mut ContainerSpec) {
        if self.no_healthcheck {
            container.healthcheck = Some(HealthConfig {
                test: vec!["NONE".to_string()],
                ..HealthConfig::default()
            });
            return;
        }

        edit(&mut container.healthcheck, |check| {
            let before = check.clone();
            match self.health_cmd.as_deref() {
                Some("") => check.test.clear(),
                Some(command) => check.test = vec!["CMD-SHELL".to_owned(), command.to_owned()],
                None => {}
            }
            set_if_given(&mut check.interval, &self.health_interval);
            set_if_given(&mut check.timeout, &self.health_timeout);
            set_if_given(&mut check.retries, &self.health_retries);
            set_if_given(&mut check.start_period, &self.health_start_period);
            set_if_given(&mut check.start_interval, &self.health_start_interval);

            // Changing any setting undoes an earlier `--no-healthcheck`.
            if *check != before && check.test == ["NONE"] {
                check.test.clear();
            }
        });
    }
}
