//! Online data key rotation, including crashes.

use crate::harness::members::{assert_store_consistent, config_spec};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, wait_for};
use std::path::PathBuf;
use swarm_manager::api::admin::{DataKeyRotation, RotateDataKeyRequest, StatusRequest};
use swarm_manager::api::types::*;
use swarm_manager::identity::{Kek, KeyFile};
use swarm_manager::storage::dir::state_dir::StateDir;

const CONFIG_COUNT: usize = 200;

/// Returns the key file's `raft-dek*` PEM headers, which hold the data keys and the rotation state.
fn key_headers(node: &Swarmd) -> Vec<String> {
    let path: PathBuf = node.state_dir().join("certificates/swarm-node.key");
    let text = std::fs::read_to_string(path).expect("read the node key");
    let lines = text.lines().filter(|line| line.starts_with("raft-dek"));
    let lines = lines.filter(|line| !line.starts_with("raft-dek-erased"));
    lines.map(str::to_owned).collect()
}

async fn rotation_status(node: &Swarmd) -> DataKeyRotation {
    let status = node.admin().await.status(StatusRequest {}).await;
    let status = status.expect("get the status").into_inner();
    status
        .data_key_rotation
        .expect("the status includes the rotation")
}

/// Waits until the key file holds a single data key that differs from `before`.
async fn wait_rotated(node: &Swarmd, before: &[String]) {
    let deadline = std::time::Instant::now() + crate::harness::TIMEOUT;
    loop {
        let headers = key_headers(node);
        if headers.len() == 1 && headers != before {
            return;
        }
        assert!(std::time::Instant::now() < deadline, "{headers:?}");
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

async fn assert_configs_intact(node: &Swarmd) {
    let configs = node
        .control()
        .await
        .list_configs(ListConfigsRequest::default())
        .await
        .expect("list configs")
        .into_inner()
        .configs;
    assert!(configs.len() >= CONFIG_COUNT);
    assert!(configs.iter().all(|config| {
        let spec = config.spec.as_ref();
        spec.is_some_and(|spec| spec.data == b"data")
    }));
}

#[tokio::test]
async fn data_key_rotates_on_request() {
    let mut node = Swarmd::start(&[]);
    let mut client = node.control().await;
    for number in 0..CONFIG_COUNT {
        let spec = config_spec(&format!("config{number}"), b"data".to_vec());
        let request = CreateConfigRequest { spec: Some(spec) };
        client
            .create_config(request)
            .await
            .expect("create a config");
    }
    let initial_headers = key_headers(&node);
    assert_eq!(initial_headers.len(), 1);
    assert_eq!(rotation_status(&node).await.phase, "idle");
    let request = || RotateDataKeyRequest {};
    let mut admin = node.admin().await;
    node.ctl(&["cluster", "rotate-data-key"]);
    wait_rotated(&node, &initial_headers).await;
    assert_configs_intact(&node).await;
    let status_text = node.ctl(&["cluster", "status"]);
    assert!(status_text.contains("Data key:"), "{status_text}");
    let progress = rotation_status(&node).await;
    assert!(
        progress.rows_resealed >= CONFIG_COUNT as u64,
        "{progress:?}"
    );
    assert_eq!(progress.corrupt, 0);

    // Crash once the request is durable. The next start completes the rotation.
    let rotated_headers = key_headers(&node);
    admin
        .rotate_data_key(request())
        .await
        .expect("request a rotation");
    node.kill();
    node.start_and_wait_ready();
    wait_rotated(&node, &rotated_headers).await;
    assert_configs_intact(&node).await;
    let (status, _) = node.stop();
    assert!(status.success());
    // The new key alone decrypts everything.
    assert_store_consistent(&node, "after the rotation");
}

/// The manager reports the error and keeps serving.
#[tokio::test]
async fn rotation_retries_when_key_file_is_unwritable() {
    let mut node = Swarmd::start(&[]);
    let initial_headers = key_headers(&node);
    let (status, _) = node.stop();
    assert!(status.success());
    {
        let dir = StateDir::open(node.state_dir()).expect("open the state directory");
        let keys = KeyFile::new(&dir.certificates(), Kek::default());
        keys.read().expect("read the node key");
        keys.request_rotation().expect("request a rotation");
    }
    // A directory at the temporary file's path makes writing the key file fail.
    let obstacle = node.state_dir().join("certificates/.tmp-swarm-node.key");
    std::fs::create_dir(&obstacle).expect("create the obstacle");
    node.spawn();
    let expected = ["will retry", "node is ready"];
    wait_for(
        "the node is ready and the rotation has failed",
        TIMEOUT,
        || {
            let log = node.read_log().join("\n");
            if expected.iter().all(|text| log.contains(text)) {
                Ok(())
            } else {
                Err(log)
            }
        },
    );
    let spec = config_spec("meanwhile", b"data".to_vec());
    let request = CreateConfigRequest { spec: Some(spec) };
    let response = node.control().await.create_config(request).await;
    response.expect("writes still work");
    std::fs::remove_dir(&obstacle).expect("remove the obstacle");
    wait_rotated(&node, &initial_headers).await;
    assert!(node.is_running());
}

#[tokio::test]
async fn passphrase_that_is_added_later_erases_the_plain_ca_key() {
    let mut node = Swarmd::start(&[]);
    let initial_headers = key_headers(&node);
    let log = |node: &Swarmd| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_swarm-db"));
        command.args(["log", "--objects", "--show-secrets", "--format=json"]);
        crate::harness::stdout(command.arg(node.state_dir()).output().unwrap()).unwrap()
    };
    node.stop();
    assert!(log(&node).contains("caKey"), "{}", log(&node));
    node.env
        .push(("SWARM_ROOT_CA_PASSPHRASE".into(), "secret".into()));
    node.start_and_wait_ready();
    // The data key that could decrypt stale copies in the files is gone too.
    wait_rotated(&node, &initial_headers).await;
    node.stop();
    assert!(!log(&node).contains("caKey"), "{}", log(&node));
    node.start_and_wait_ready();
    assert_eq!(
        node.ctl_json(&["cluster", "status"])["rootKey"]["protection"],
        "current"
    );
}
