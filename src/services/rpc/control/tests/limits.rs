//! Bounds on the numbers in a service spec.

use service_spec::Mode;

use super::*;
use crate::api::labels::{DELAY_MAX_LABEL, MAX_REPLICAS_LABEL};

fn replicated(replicas: u64) -> ServiceSpec {
    ServiceSpec {
        mode: Some(Mode::Replicated(ReplicatedService { replicas })),
        ..replicated_spec("web")
    }
}

#[tokio::test]
async fn excessive_numbers_are_rejected() {
    let job = |max_concurrent, total_completions| ServiceSpec {
        mode: Some(Mode::ReplicatedJob(ReplicatedJob {
            max_concurrent,
            total_completions,
        })),
        ..replicated_spec("web")
    };
    // 100,000 replicas with a 20 kB spec would take 2 GB.
    let mut large_total_size = replicated(100_000);
    container_mut(&mut large_total_size).env = vec!["x".repeat(20_000)];
    let mut long_grace_period = replicated_spec("web");
    container_mut(&mut long_grace_period).stop_grace_period = Some(prost_types::Duration {
        seconds: i64::MAX,
        nanos: 0,
    });
    let mut long_restart_delay = replicated_spec("web");
    long_restart_delay.annotations = labelled("web", &[(DELAY_MAX_LABEL, "500000000000y")]);

    let env = Fixture::new();
    for (spec, expected) in [
        (
            replicated(100_001),
            "limit of 100000 per service; raise it with",
        ),
        (job(100_001, 100_001), "100001 replicas exceed"),
        (job(1, 1_000_001), "1000001 completions exceed"),
        (large_total_size, "bytes of task specs exceed"),
        (long_grace_period, "StopGracePeriod"),
        (long_restart_delay, "is not a duration"),
        (replicated(100_000), "OK"),
    ] {
        let status = env.try_create(spec).await;
        assert!(status.contains(expected), "{expected}: {status}");
    }
}

#[tokio::test]
async fn cluster_label_raises_the_replica_limit() {
    let env = Fixture::new();
    let mut cluster = default_cluster();
    cluster.spec.get_or_insert_default().annotations =
        labelled("default", &[(MAX_REPLICAS_LABEL, "200000")]);
    env.put([cluster]).await;
    assert!(
        env.try_create(replicated(200_001))
            .await
            .contains("limit of 200000")
    );
    assert_eq!(env.try_create(replicated(200_000)).await, "OK");
}
