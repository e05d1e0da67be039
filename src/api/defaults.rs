//! Defaults for unset service spec fields.
//!
//! Stored specs keep exactly what the user sent, so defaults can change between versions.
//! [`fill_service_spec`] is applied to a copy for clients that request the defaults.

use std::sync::LazyLock;

use prost_types::Duration;

use super::types::update_config::{FailureAction, UpdateOrder};
use super::types::{
    ContainerSpec, RestartPolicy, ServiceSpec, TaskSpec, UpdateConfig, restart_policy, task_spec,
};

/// How long a container may take to stop before it is killed.
pub(crate) const STOP_GRACE_PERIOD: Duration = seconds(10);

/// Delay between a task's termination and the start of its replacement.
pub(crate) const RESTART_DELAY: Duration = seconds(5);

pub(crate) const RESTART_CONDITION: restart_policy::RestartCondition =
    restart_policy::RestartCondition::Any;

/// How long a new task is watched for failure during an update.
pub const UPDATE_MONITOR: Duration = seconds(5);

const fn seconds(seconds: i64) -> Duration {
    Duration { seconds, nanos: 0 }
}

/// Returns the default update and rollback configuration.
pub fn update_config() -> UpdateConfig {
    UpdateConfig {
        parallelism: 1,
        failure_action: FailureAction::Pause as i32,
        monitor: Some(UPDATE_MONITOR),
        order: UpdateOrder::StopFirst as i32,
        ..Default::default()
    }
}

/// Returns the default restart policy.
pub fn restart_policy() -> RestartPolicy {
    RestartPolicy {
        condition: RESTART_CONDITION as i32,
        delay: Some(RESTART_DELAY),
        ..Default::default()
    }
}

impl TaskSpec {
    /// Returns the container spec, which is empty if the task has another runtime.
    pub fn container(&self) -> &ContainerSpec {
        static EMPTY: LazyLock<ContainerSpec> = LazyLock::new(ContainerSpec::default);
        match &self.runtime {
            Some(task_spec::Runtime::Container(container)) => container,
            _ => &EMPTY,
        }
    }
}

/// Fills the unset fields of a spec with defaults.
pub fn fill_service_spec(spec: &mut ServiceSpec) {
    let task = spec.task.get_or_insert_default();
    if let Some(task_spec::Runtime::Container(container)) = &mut task.runtime {
        container.stop_grace_period.get_or_insert(STOP_GRACE_PERIOD);
        container.pull_options.get_or_insert_default();
        container.dns_config.get_or_insert_default();
    }

    task.resources.get_or_insert_default();
    task.restart
        .get_or_insert_with(restart_policy)
        .delay
        .get_or_insert(RESTART_DELAY);
    task.placement.get_or_insert_default();

    for config in [&mut spec.update, &mut spec.rollback] {
        config
            .get_or_insert_with(update_config)
            .monitor
            .get_or_insert(UPDATE_MONITOR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::{GenericRuntimeSpec, Shared, TaskSpec};

    fn with_runtime(runtime: task_spec::Runtime) -> ServiceSpec {
        ServiceSpec {
            task: Some(Shared::new(TaskSpec {
                runtime: Some(runtime),
                ..Default::default()
            })),
            ..Default::default()
        }
    }

    #[test]
    fn empty_spec_gets_defaults() {
        let mut spec = with_runtime(task_spec::Runtime::Container(ContainerSpec::default()));
        fill_service_spec(&mut spec);
        let task = spec.task().clone();
        let Some(task_spec::Runtime::Container(container)) = task.runtime else {
            panic!("the runtime has changed");
        };
        assert_eq!(container.stop_grace_period, Some(seconds(10)));
        assert_eq!(container.pull_options, Some(Default::default()));
        assert_eq!(container.dns_config, Some(Default::default()));
        assert_eq!(task.resources, Some(Default::default()));
        assert_eq!(task.placement, Some(Default::default()));
        let restart = task.restart.unwrap();
        assert_eq!(
            restart.condition,
            restart_policy::RestartCondition::Any as i32
        );
        assert_eq!(restart.delay, Some(seconds(5)));
        assert_eq!((restart.max_attempts, restart.window), (0, None));
        for config in [spec.update, spec.rollback] {
            let config = config.unwrap();
            assert_eq!(config.parallelism, 1);
            assert_eq!(config.failure_action, FailureAction::Pause as i32);
            assert_eq!(config.monitor, Some(seconds(5)));
            assert_eq!(config.order, UpdateOrder::StopFirst as i32);
            assert_eq!((config.delay, config.max_failure_ratio), (None, 0.0));
        }
    }

    #[test]
    fn explicit_values_are_preserved() {
        let mut spec = with_runtime(task_spec::Runtime::Container(ContainerSpec {
            stop_grace_period: Some(seconds(0)),
            ..Default::default()
        }));
        spec.task.as_mut().unwrap().restart = Some(RestartPolicy {
            condition: restart_policy::RestartCondition::None as i32,
            max_attempts: 3,
            ..Default::default()
        });
        spec.update = Some(UpdateConfig {
            parallelism: 0,
            failure_action: FailureAction::Continue as i32,
            ..Default::default()
        });
        fill_service_spec(&mut spec);
        let task = spec.task().clone();
        let Some(task_spec::Runtime::Container(container)) = task.runtime else {
            panic!("the runtime has changed");
        };
        assert_eq!(container.stop_grace_period, Some(seconds(0)));
        let restart = task.restart.unwrap();
        assert_eq!(
            restart.condition,
            restart_policy::RestartCondition::None as i32
        );
        assert_eq!((restart.delay, restart.max_attempts), (Some(seconds(5)), 3));
        let update = spec.update.unwrap();
        assert_eq!(update.parallelism, 0);
        assert_eq!(update.failure_action, FailureAction::Continue as i32);
        assert_eq!(update.monitor, Some(seconds(5)));
    }

    #[test]
    fn other_runtimes_get_no_container_defaults() {
        let generic = task_spec::Runtime::Generic(GenericRuntimeSpec::default());
        let mut spec = with_runtime(generic.clone());
        fill_service_spec(&mut spec);
        assert_eq!(spec.task().runtime, Some(generic));
        let mut empty = ServiceSpec::default();
        fill_service_spec(&mut empty);
        assert_eq!(empty.task.unwrap().runtime, None);
    }
}
