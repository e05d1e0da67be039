//! Health check flags.

use clap::Args;

use swarm_manager::api::types::{ContainerSpec, HealthConfig};
use swarm_manager::cli::units::parse_duration;

#[derive(Args)]
pub struct HealthFlags {
    /// Shell command that checks the task's health
    #[arg(long, help_heading = "Health")]
    health_cmd: Option<String>,
    /// Time between two checks
    #[arg(long, value_parser = parse_duration, help_heading = "Health")]
    health_interval: Option<prost_types::Duration>,
    /// Timeout of one check
    #[arg(long, value_parser = parse_duration, help_heading = "Health")]
    health_timeout: Option<prost_types::Duration>,
    /// Consecutive failures after which the task is unhealthy
    #[arg(long, help_heading = "Health")]
    health_retries: Option<i32>,
    /// Time after the start in which failures do not count
    #[arg(long, value_parser = parse_duration, help_heading = "Health")]
    health_start_period: Option<prost_types::Duration>,
    /// Disable the image's health check
    #[arg(long, conflicts_with = "health_cmd", help_heading = "Health")]
    no_healthcheck: bool,
}

impl HealthFlags {
    pub fn are_given(&self) -> bool {
        self.health_cmd.is_some()
            || self.health_interval.is_some()
            || self.health_timeout.is_some()
            || self.health_retries.is_some()
            || self.health_start_period.is_some()
            || self.no_healthcheck
    }

    pub fn apply(&self, container: &mut ContainerSpec) {
        if !self.are_given() {
            return;
        }
        if self.no_healthcheck {
            container.healthcheck = Some(HealthConfig {
                test: vec!["NONE".to_string()],
                ..HealthConfig::default()
            });
            return;
        }
        let check = container.healthcheck.get_or_insert_default();
        if let Some(command) = &self.health_cmd {
            check.test = vec!["CMD-SHELL".to_string(), command.clone()];
        }
        check.interval = self.health_interval.or(check.interval);
        check.timeout = self.health_timeout.or(check.timeout);
        check.retries = self.health_retries.unwrap_or(check.retries);
        check.start_period = self.health_start_period.or(check.start_period);
    }
}
