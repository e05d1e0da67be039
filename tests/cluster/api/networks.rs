//! Networks and published ports through `swarmd` and `swarmctl`.

use futures::{StreamExt as _, stream};
use serde_json::{Value, json};

use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, short_or_full, wait_for};
use swarm_manager::api::types::resource_allocator_client::ResourceAllocatorClient;
use swarm_manager::api::types::*;

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Polls a `swarmctl` command until its JSON output has the expected value at `pointer`.
fn wait_json(manager: &Swarmd, command: &str, pointer: &str, expected: impl Into<Value>) -> Value {
    let expected = expected.into();
    wait_for(
        &format!("{command}: {pointer} is {expected}"),
        TIMEOUT,
        || {
            let output = manager.ctl_output(&words(&format!("{command} --format json")));
            let json: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            if json.pointer(pointer) == Some(&expected) {
                Ok(json)
            } else {
                Err(format!("{output:?}"))
            }
        },
    )
}

/// Waits until this many addresses of the network's first subnet are in use. Returns the network.
fn wait_addresses_used(manager: &Swarmd, network: &str, used: u64) -> Value {
    wait_json(
        manager,
        &format!("network inspect --raw {network}"),
        "/status/subnets/0/used",
        used,
    )
}

#[test]
fn allocations_use_configured_pools_and_survive_a_crash() {
    let mut manager = Swarmd::start(&words(
        "--executor sim --default-addr-pool 172.30.0.0/16 --default-addr-pool-mask-length 26 \
         --ingress-subnet 172.31.0.0/20 --data-path-port 7789",
    ));
    manager.ctl(&words("network create app"));
    manager.ctl(&words(
        "service create --name web --network app -p 80 --update-monitor=1ms x",
    ));
    // Network, broadcast, gateway, VIP, task and node addresses.
    wait_addresses_used(&manager, "app", 6);
    let state = |manager: &Swarmd| {
        let endpoint = manager.ctl_json(&words("service inspect --raw web"))["endpoint"].take();
        (endpoint, manager.ctl_json(&words("network ls")))
    };
    let (endpoint, networks) = state(&manager);
    assert_eq!(endpoint["ports"][0]["publishedPort"], 30000);
    // In both subnets, .1 is the gateway. In the ingress subnet, the node already has .2.
    assert_eq!(endpoint["virtualIps"][0]["addr"], "172.31.0.3/20");
    assert_eq!(endpoint["virtualIps"][1]["addr"], "172.30.0.2/26");
    // The 64 addresses of a /26, less the 6 in use.
    assert_eq!(networks[0]["free"], 58);
    wait_json(&manager, "node inspect --raw self", "/VXLANUDPPort", 7789);

    manager.kill();
    manager.start_and_wait_ready();
    wait_addresses_used(&manager, "app", 6);
    assert_eq!(state(&manager), (endpoint, networks));

    // A removed ingress network is not recreated.
    manager.ctl(&words("service rm web"));
    manager.ctl(&words("network rm app ingress"));
    manager.kill();
    manager.start_and_wait_ready();
    // Only the predefined `bridge` and `host` networks remain.
    assert_eq!(manager.ctl(&words("network ls -q")).lines().count(), 2);
}

#[test]
fn task_explain_reports_exhausted_network() {
    let manager = Swarmd::start(&words("--executor sim"));
    let ctl = |command: &str| manager.ctl(&words(command));
    // A /29 has 5 free addresses. Service `a` takes them all: a VIP, 3 tasks and the node.
    ctl("network create --subnet 10.7.0.0/29 small");
    ctl("service create --name a --network small --replicas 3 --update-monitor=1ms x");
    ctl("service create -d --name b --network small x");
    let summary = "allocation failed: network small: 0 of 5 addresses free";
    wait_json(&manager, "task explain b.1", "/summary", summary);
    assert!(ctl("service explain b").contains("larger network"));
    ctl("service scale a=1");
    wait_json(&manager, "task explain b.1", "/state", "RUNNING");
}

#[tokio::test]
async fn ipam_status_is_reported_in_engine_format() {
    let manager = Swarmd::start(&[]);
    // Network, broadcast, gateway and node addresses.
    let ingress = wait_addresses_used(&manager, "ingress", 4);
    let mut control = manager.control().await;
    // An Engine requests the status with options in `appdata`, and reads it from `extra`.
    let mut extra = async |message: &str, value: &[u8]| {
        let request = GetNetworkRequest {
            name: String::new(),
            network_id: ingress["id"].as_str().unwrap().into(),
            appdata: Some(prost_types::Any {
                type_url: format!("type.googleapis.com/docker.engine.netextra.{message}"),
                value: value.into(),
            }),
        };
        control
            .get_network(request)
            .await
            .unwrap()
            .into_inner()
            .network
            .unwrap()
            .extra
    };
    // `[8, 1]` sets protobuf field 1 of the options to true, which requests the status.
    assert_eq!(extra("Unknown", &[8, 1]).await, None);
    assert_eq!(extra("GetNetworkExtraOptions", &[]).await, None);
    let status = extra("GetNetworkExtraOptions", &[8, 1]).await.unwrap();
    // The protobuf encoding of 10.0.0.0/24 with 4 addresses in use and 252 available.
    assert_eq!(
        status.value,
        [10, 12, 10, 5, 10, 0, 0, 0, 24, 16, 4, 24, 252, 1]
    );
}

mod slow {
    use super::*;

    mod counted {
        use super::*;

        #[tokio::test]
        #[ignore = "slow: make soak"]
        async fn attachment_churn_leaks_nothing() {
            let manager = Swarmd::start(&words("--executor sim"));
            manager.ctl(&words("network create --attachable app"));
            let client = ResourceAllocatorClient::new(manager.channel().await);
            let client = &client;
            let attach_and_detach = |_| async move {
                let (mut client, mut request) = (client.clone(), AttachNetworkRequest::default());
                request.config.get_or_insert_default().target = "app".into();
                let attachment_id = client
                    .attach_network(request)
                    .await
                    .unwrap()
                    .into_inner()
                    .attachment_id;
                client
                    .detach_network(DetachNetworkRequest { attachment_id })
                    .await
                    .unwrap();
            };
            stream::iter(0..short_or_full(600, 20_000))
                .for_each_concurrent(200, attach_and_detach)
                .await;
            wait_json(&manager, "task ls --all", "", json!([]));
            // Only the network, broadcast and gateway addresses remain.
            wait_addresses_used(&manager, "app", 3);
        }
    }
}
