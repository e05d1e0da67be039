//! Killing the manager under write load loses no acknowledged write.

use crate::harness::members::assert_store_consistent;
use crate::harness::scaled;
use crate::harness::swarmd::Swarmd;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::task_spec::Runtime;
use swarm_manager::api::types::*;
use tonic::transport::Channel;

/// The maximum number of services created per round, shared among the callers.
const CREATES_PER_ROUND: usize = 5_000;
const CALLERS: usize = 64;

fn spec(name: &str) -> ServiceSpec {
    ServiceSpec {
        annotations: Some(Annotations {
            name: name.to_string(),
            ..Default::default()
        }),
        task: Some(Shared::new(TaskSpec {
            runtime: Some(Runtime::Container(ContainerSpec {
                image: "host".to_string(),
                command: vec!["true".to_string()],
                ..Default::default()
            })),
            ..Default::default()
        })),
        mode: Some(Mode::Replicated(ReplicatedService { replicas: 0 })),
        ..Default::default()
    }
}

/// Creates services until the first error, recording each acknowledged one.
async fn create_until_error(
    mut client: ControlClient<Channel>,
    round: usize,
    caller: usize,
    acknowledged: Arc<Mutex<BTreeSet<String>>>,
) {
    for number in 0..CREATES_PER_ROUND / CALLERS {
        let name = format!("s-{round}-{caller}-{number}");
        let request = CreateServiceRequest {
            spec: Some(spec(&name)),
        };
        match client.create_service(request).await {
            Ok(_) => {
                acknowledged.lock().unwrap().insert(name);
            }
            Err(_) => return,
        }
    }
}

mod counted {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn acknowledged_creates_survive_a_kill() {
        let acknowledged: Arc<Mutex<BTreeSet<String>>> = Arc::default();
        let mut node = Swarmd::start(&[]);
        for round in 0..scaled(20) {
            let count_before_round = acknowledged.lock().unwrap().len();
            let client = node.control().await;
            let callers: Vec<_> = (0..CALLERS)
                .map(|caller| {
                    tokio::spawn(create_until_error(
                        client.clone(),
                        round,
                        caller,
                        acknowledged.clone(),
                    ))
                })
                .collect();
            // Vary the kill point per round, by acknowledged creates rather than by time. The prime
            // 997 scatters it over the first three quarters of the round.
            let kill_at_count =
                count_before_round + 1 + (round * 997) % (CREATES_PER_ROUND * 3 / 4);
            while acknowledged.lock().unwrap().len() < kill_at_count
                && callers.iter().any(|caller| !caller.is_finished())
            {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            node.kill();
            for caller in callers {
                caller.await.unwrap();
            }
            assert_store_consistent(&node, &format!("round {round}"));
            node.start_and_wait_ready();
            let response = node
                .control()
                .await
                .list_services(ListServicesRequest::default())
                .await
                .unwrap()
                .into_inner();
            let names: BTreeSet<String> = response
                .services
                .into_iter()
                .map(|service| service.spec.unwrap().annotations.unwrap().name)
                .collect();
            let acknowledged = acknowledged.lock().unwrap();
            let lost: Vec<&String> = acknowledged.difference(&names).collect();
            assert!(
                lost.is_empty(),
                "round {round}: {} lost, such as {:?}",
                lost.len(),
                lost.first()
            );
        }
    }
}
