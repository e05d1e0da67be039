//! Warnings about valid specs that are unlikely to work as intended.

use std::time::Duration;

use swarm_manager::api::constraint::unknown_key_warning;
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::task_spec::Runtime;
use swarm_manager::api::types::update_config::{FailureAction, UpdateOrder};
use swarm_manager::api::types::*;
use swarm_manager::api::{defaults, time};

/// Docker Engine's health check defaults.
const HEALTH_RETRIES: i32 = 3;
const HEALTH_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the warnings for a spec in a cluster of `node_count` nodes.
pub fn warnings(spec: &ServiceSpec, node_count: usize) -> Vec<String> {
    let update = spec.update.unwrap_or_else(defaults::update_config);
    let task = spec.task();
    let constraints = task.placement().constraints.iter();
    let mut warnings: Vec<_> = constraints
        .filter_map(|text| unknown_key_warning(text))
        .collect();
    if let Some(Runtime::Container(container)) = &task.runtime
        && let Some(detection_time) = container.healthcheck.as_ref().and_then(time_to_unhealthy)
        && update.failure_action() != FailureAction::Continue
    {
        let monitor = update.monitor.unwrap_or(defaults::UPDATE_MONITOR);
        let monitor = time::to_std_or_zero(Some(&monitor));
        if detection_time > monitor {
            warnings.push(format!(
                "an update monitors new tasks for {} s, but the health check takes up to {} \
                 s to fail: set --update-monitor {}s to detect unhealthy tasks",
                monitor.as_secs(),
                detection_time.as_secs(),
                detection_time.as_secs().saturating_add(1)
            ));
        }
    }
    let per_node = task.placement().max_replicas;
    if let Some(Mode::Replicated(mode)) = &spec.mode
        && update.order() == UpdateOrder::StartFirst
        && per_node > 0
        && mode.replicas >= per_node.saturating_mul(node_count as u64)
    {
        warnings.push(format!(
            "an update starts new tasks first, but no node can take an extra one (max replicas \
             {per_node} on {node_count} nodes): it will wait forever unless --update-order is \
             stop-first"
        ));
    }
    warnings
}

/// Returns the time until a task that fails every check is marked unhealthy, or `None` if the check
/// is disabled or has no command.
fn time_to_unhealthy(check: &HealthConfig) -> Option<Duration> {
    if check.test.first().is_none_or(|kind| kind == "NONE") {
        return None;
    }
    let to_std = |duration: &Option<prost_types::Duration>| time::to_std_or_zero(duration.as_ref());
    let interval = match to_std(&check.interval) {
        Duration::ZERO => HEALTH_INTERVAL,
        interval => interval,
    };
    let retries = match check.retries {
        0 => HEALTH_RETRIES,
        retries => retries,
    };
    Some(
        to_std(&check.start_period).saturating_add(interval.saturating_mul(retries.unsigned_abs())),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use swarm_manager::api::types::Shared;

    fn spec() -> ServiceSpec {
        ServiceSpec {
            mode: Some(Mode::Replicated(ReplicatedService { replicas: 6 })),
            task: Some(Shared::new(TaskSpec {
                runtime: Some(Runtime::Container(ContainerSpec::default())),
                ..Default::default()
            })),
            ..Default::default()
        }
    }

    fn seconds(seconds: i64) -> Option<prost_types::Duration> {
        Some(prost_types::Duration { seconds, nanos: 0 })
    }

    #[test]
    fn warns_if_monitor_period_is_shorter_than_health_check() {
        let mut spec = spec();
        if let Some(Runtime::Container(container)) = &mut spec.task.as_mut().unwrap().runtime {
            container.healthcheck = Some(HealthConfig {
                test: vec!["CMD-SHELL".into(), "false".into()],
                interval: seconds(15),
                retries: 3,
                ..Default::default()
            });
        }
        // Three failed checks, 15 s apart, take longer than the default monitor period of 5 s.
        let messages = warnings(&spec, 3);
        assert!(
            messages.len() == 1 && messages[0].contains("up to 45 s"),
            "{messages:?}"
        );
        spec.update = Some(UpdateConfig {
            monitor: seconds(60),
            ..defaults::update_config()
        });
        assert_eq!(warnings(&spec, 3), [""; 0]);
    }

    #[test]
    fn warns_if_start_first_exceeds_max_replicas() {
        let mut spec = spec();
        spec.task.as_mut().unwrap().placement = Some(Placement {
            max_replicas: 2,
            ..Default::default()
        });
        spec.update = Some(UpdateConfig {
            order: UpdateOrder::StartFirst as i32,
            ..defaults::update_config()
        });
        // At two per node, the six replicas fill three nodes, but not four.
        assert!(warnings(&spec, 3)[0].contains("max replicas 2"));
        assert_eq!(warnings(&spec, 4), [""; 0]);
    }
}
