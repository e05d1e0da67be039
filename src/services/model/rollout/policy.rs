//! The effective update policy and the update state of a service.

use std::time::Duration;

use crate::api::change::ChangeKind;
use crate::api::labels::{self, MAX_UNAVAILABLE_LABEL, PULL_FIRST_LABEL, UPDATE_DEADLINE_LABEL};
use crate::api::types::service_spec::Mode;
use crate::api::types::update_config::{FailureAction, UpdateOrder};
use crate::api::types::{Service, ServiceSpec, UpdateConfig};
use crate::api::{defaults, task, time};
use crate::services::model::tasks::lifecycle::SETTLING_TIME;
use crate::services::model::volumes::class::{DataUse, Writers};
use crate::services::model::workload::{Goal, Phase, Workload};

/// Maximum number of replicas of a service with a budget. The cost is quadratic, because each
/// waiting slot reads all tasks of the service.
pub(crate) const BUDGET_REPLICAS_MAX: u64 = 100;

/// The update or rollback configuration of a service, with defaults filled in.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Policy {
    /// Number of slots (replicas) that are updated at once.
    pub parallelism: usize,
    /// Delay between finishing one slot and starting the next.
    pub delay: Duration,
    /// Time for which a new task must run to count as successful.
    pub monitor: Duration,
    pub on_failure: FailureAction,
    /// Share of the slots that may fail.
    pub max_failure_ratio: f32,
}

impl Policy {
    /// Returns the update or rollback policy, whichever applies. Unlimited parallelism becomes
    /// `slots`, the number of slots to update.
    pub(crate) fn of(service: &Service, slots: usize) -> Policy {
        Policy::from_config(&config(service), slots)
    }

    pub(crate) fn from_config(config: &UpdateConfig, slots: usize) -> Policy {
        let duration =
            |duration: &Option<prost_types::Duration>| duration.as_ref().and_then(time::to_std);
        let delay = duration(&config.delay).unwrap_or_default();
        let monitor = duration(&config.monitor)
            .unwrap_or_else(|| time::to_std_or_zero(Some(&defaults::UPDATE_MONITOR)));

        Policy {
            parallelism: match usize::try_from(config.parallelism) {
                Ok(0) | Err(_) => slots.max(1),
                Ok(number) => number,
            },
            delay,
            // Keep monitoring a task until the next slot starts. Matches SwarmKit.
            monitor: if delay >= monitor {
                delay.saturating_add(Duration::from_secs(1))
            } else {
                monitor.max(SETTLING_TIME)
            },
            on_failure: config.failure_action(),
            max_failure_ratio: config.max_failure_ratio,
        }
    }
}

/// Returns the rollback configuration during a rollback, and otherwise the update configuration.
fn requested_config(service: &Service) -> UpdateConfig {
    let config = if Phase::of(service).is_unfinished_rollback() {
        service.spec().rollback
    } else {
        service.spec().update
    };
    config.unwrap_or_else(defaults::update_config)
}

/// Returns true if a rollout stops first against its configuration, since it is of a database.
pub(super) fn protects_database(service: &Service) -> bool {
    requested_config(service).order() == UpdateOrder::StartFirst
        && DataUse::of(service.spec()).writers() == Writers::OneServer
}

/// Returns the [requested configuration](requested_config), as far as it can be honoured.
fn config(service: &Service) -> UpdateConfig {
    let mut config = requested_config(service);

    if changes_resolution_mode(service) {
        config.parallelism = 0;
        config.set_order(UpdateOrder::StopFirst);
    }

    // With start-first, the old and the new task would write to the same volume at once.
    if config.order() == UpdateOrder::StartFirst
        && DataUse::of(service.spec()).writers() != Writers::Many
    {
        config.set_order(UpdateOrder::StopFirst);
    }
    config
}

/// Returns true if an update in progress switches between a virtual IP and DNS round robin. An
/// Engine keeps the mode of a service's first task in a network until the last one has left, and
/// the name would not resolve. All old tasks must therefore stop before a new one starts.
pub(crate) fn changes_resolution_mode(service: &Service) -> bool {
    let previous = service.previous_spec();
    previous.endpoint().mode != service.spec().endpoint().mode
        && !(previous.task().networks.is_empty() && previous.networks.is_empty())
        && (Phase::of(service) == Phase::Pending || is_in_progress(service))
}

/// Returns the update's monitor period, without extending it to cover the delay between replicas.
pub(crate) fn configured_monitor(service: &Service) -> Duration {
    let period = config(service).monitor.unwrap_or(defaults::UPDATE_MONITOR);
    time::to_std_or_zero(Some(&period)).max(SETTLING_TIME)
}

/// Returns true if a new task may start before the old one is stopped.
pub(crate) fn is_start_first(service: &Service) -> bool {
    config(service).order() == UpdateOrder::StartFirst
}

/// Returns true if the service has asked for Docker's order, in which a stop-first update stops the
/// old task without waiting for the new image.
pub(crate) fn stops_before_pull(service: &Service) -> bool {
    !labels::is_true(service.spec().annotations(), PULL_FIRST_LABEL) && !is_start_first(service)
}

/// Returns the time without progress after which an update or rollback has failed.
pub(crate) fn deadline(service: &Service) -> Option<Duration> {
    labels::deadline(service.spec().annotations(), UPDATE_DEADLINE_LABEL)
}

/// Returns the number of replicas that may be unavailable, or `None` if there is no
/// [disruption budget](crate::services::model::budget).
pub fn budget_limit(service: &Service) -> Option<u64> {
    let limit = labels::number(service.spec().annotations(), MAX_UNAVAILABLE_LABEL);
    (limit > 0 && !task::is_job(service)).then_some(limit)
}

/// Copies the budget of the `newer` spec to a `restored` spec that has none. If the deploy that
/// adds the budget turns out bad, its rollback would otherwise stop all members at once. A spec
/// with more than [`BUDGET_REPLICAS_MAX`] replicas gets no budget.
pub(crate) fn carry_over_budget(restored: &mut ServiceSpec, newer: &ServiceSpec) {
    if let Some((label, value)) = newer
        .annotations()
        .labels
        .get_key_value(MAX_UNAVAILABLE_LABEL)
        && !matches!(restored.mode, Some(Mode::Replicated(mode)) if mode.replicas > BUDGET_REPLICAS_MAX)
    {
        let labels = &mut restored.annotations.get_or_insert_default().labels;
        labels.entry(label.clone()).or_insert_with(|| value.clone());
    }
}

pub(crate) fn is_rolling_back(service: &Service) -> bool {
    Phase::of(service) == Phase::RollingBack
}

/// Returns true if an update or rollback is paused.
pub(crate) fn is_paused(service: &Service) -> bool {
    Phase::of(service).is_paused()
}

/// Returns true if a rollout may replace no further task, as when it is paused, awaits its release
/// command, or the service is stopped.
pub(crate) fn blocks_replacement(service: &Service) -> bool {
    let Workload { goal, phase, .. } = Workload::of(service);
    goal != Goal::Run || phase.is_paused()
}

/// Returns true if an update that was begun for service version `a` is still valid for `b`: both
/// have the same settings and goal, and both or neither are rolling back.
pub(crate) fn same_target(a: &Service, b: &Service) -> bool {
    ChangeKind::of(a.spec(), b.spec()).keeps_settings()
        && is_rolling_back(a) == is_rolling_back(b)
        && Workload::of(a).goal == Workload::of(b).goal
}

/// Returns true if an update or rollback is in progress.
pub(crate) fn is_in_progress(service: &Service) -> bool {
    matches!(Phase::of(service), Phase::Updating | Phase::RollingBack)
}

/// Returns true if an update or rollback is in progress or paused.
pub(crate) fn has_unfinished_update(service: &Service) -> bool {
    is_paused(service) || is_in_progress(service)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::UpdateStatus;
    use crate::api::types::update_status::UpdateState;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn default_policy_is_serial_and_pauses_on_failure() {
        let policy = Policy::of(&Service::default(), 7);
        let expected = Policy {
            parallelism: 1,
            delay: Duration::ZERO,
            monitor: 5 * SECOND,
            on_failure: FailureAction::Pause,
            max_failure_ratio: 0.0,
        };
        assert_eq!(policy, expected);
    }

    #[test]
    fn a_rollback_has_its_own_configuration() {
        let mut service = Service {
            spec: Some(ServiceSpec {
                update: Some(UpdateConfig {
                    parallelism: 2,
                    ..UpdateConfig::default()
                }),
                rollback: Some(UpdateConfig::default()),
                ..ServiceSpec::default()
            }),
            ..Service::default()
        };
        assert_eq!(Policy::of(&service, 7).parallelism, 2);
        service.update_status = Some(UpdateStatus {
            state: UpdateState::RollbackStarted as i32,
            ..UpdateStatus::default()
        });
        // The rollback's parallelism is 0, which means all 7 slots at once.
        assert_eq!(Policy::of(&service, 7).parallelism, 7);
    }

    #[test]
    fn monitor_period_exceeds_the_delay() {
        let config = |delay_s, monitor_s| UpdateConfig {
            delay: Some(time::from_std(delay_s * SECOND)),
            monitor: Some(time::from_std(monitor_s * SECOND)),
            ..UpdateConfig::default()
        };
        let monitor =
            |delay_s, monitor_s| Policy::from_config(&config(delay_s, monitor_s), 1).monitor;
        assert_eq!(monitor(3, 10), 10 * SECOND);
        assert_eq!(monitor(10, 10), 11 * SECOND);
        assert_eq!(monitor(0, 0), SECOND);
    }
}
