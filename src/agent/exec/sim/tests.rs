use std::time::Duration;

use tokio::time::Instant;

use super::*;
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
async fn labels_of_the_container_change_what_the_node_does() {
    let plan = Plan::with_settings(&["prepare=1m", "run=1m"]).unwrap();
    let executor = SimExecutor::new(plan, Capacity::default());
    let labels = [("sim.prepare", "2s"), ("sim.exit", "3"), ("color", "red")];
    let controller = executor.controller(task(&labels)).await.unwrap();
    let begin = Instant::now();
    controller.prepare().await.unwrap();
    assert_eq!(begin.elapsed(), Duration::from_secs(2));
    controller.start().await.unwrap();
    // Interrupted and asked again, the run goes on from where it began.
    let wait = tokio::time::timeout(Duration::from_secs(20), controller.wait()).await;
    assert!(wait.is_err());
    let ended = controller.wait().await.unwrap_err();
    assert_eq!(ended, exit_error(3));
    assert_eq!(begin.elapsed(), Duration::from_secs(62));

    let refused = executor.controller(task(&[("sim.run", "soon")])).await;
    let text = refused.map(drop).unwrap_err().to_string();
    assert!(text.contains("\"soon\" is no value for run"), "{text}");
}

fn exit_error(code: i32) -> TaskError {
    TaskError::Exit { code, cause: None }
}

#[tokio::test]
async fn the_node_takes_any_service_and_another_round_is_another_description() {
    let executor = SimExecutor::new(Plan::default(), Capacity::default());
    let before = executor.describe().await.unwrap();
    let plugins = before.engine.clone().unwrap().plugins;
    assert!(plugins.iter().any(|plugin| plugin.name == "overlay"));
    // A node that names its executor is left to tasks made for that.
    assert!(plugins.iter().all(|plugin| plugin.r#type != "Executor"));
    assert_eq!(executor.describe().await.unwrap(), before);
    executor.next_round();
    assert_ne!(executor.describe().await.unwrap(), before);
}
