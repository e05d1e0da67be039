//! Tests of the simulated executor.

use std::time::Duration;

use tokio::time::Instant;

use super::*;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{ContainerSpec, TaskSpec};

fn task(labels: &[(&str, &str)]) -> Arc<Task> {
    let labels = labels.iter();
    let container = ContainerSpec {
        labels: labels
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect(),
        ..Default::default()
    };
    Arc::new(Task {
        id: "t1".to_owned(),
        spec: Some(TaskSpec {
            runtime: Some(Runtime::Container(container)),
            ..Default::default()
        }),
        ..Default::default()
    })
}

#[tokio::test(start_paused = true)]
async fn container_labels_override_plan() {
    let plan = Plan::with_settings(&["prepare=1m", "run=1m"]).unwrap();
    let executor = SimExecutor::new(plan, Capacity::default());
    let labels = [("sim.prepare", "2s"), ("sim.exit", "3"), ("color", "red")];
    let controller = executor.controller(task(&labels)).await.unwrap();
    let started_at = Instant::now();
    controller.prepare().await.unwrap();
    assert_eq!(started_at.elapsed(), Duration::from_secs(2));
    controller.start().await.unwrap();
    // Cancelling `wait` does not reset the task's run time: it still exits 1 min after the start,
    // which followed 2 s of preparation.
    let wait = tokio::time::timeout(Duration::from_secs(20), controller.wait()).await;
    assert!(wait.is_err());
    let error = controller.wait().await.unwrap_err();
    assert_eq!(error, exit_error(3));
    assert_eq!(started_at.elapsed(), Duration::from_secs(62));

    let result = executor.controller(task(&[("sim.run", "soon")])).await;
    let text = result.map(drop).unwrap_err().to_string();
    assert!(text.contains("invalid value \"soon\" for run"), "{text}");
}

fn exit_error(code: i32) -> TaskError {
    TaskError::Exit { code, cause: None }
}

#[tokio::test]
async fn node_description_lists_overlay_but_no_executor_and_changes_only_on_request() {
    let executor = SimExecutor::new(Plan::default(), Capacity::default());
    let before = executor.describe().await.unwrap();
    let plugins = before.engine.clone().unwrap().plugins;
    assert!(plugins.iter().any(|plugin| plugin.name == "overlay"));
    // Advertising an executor plugin would restrict the tasks that the node gets.
    assert!(plugins.iter().all(|plugin| plugin.r#type != "Executor"));
    assert_eq!(executor.describe().await.unwrap(), before);
    executor.change_description();
    assert_ne!(executor.describe().await.unwrap(), before);
}
