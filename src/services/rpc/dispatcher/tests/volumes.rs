//! Tests of volume assignments and reports.

use super::assignments::{changes, secret};
use super::*;
use crate::api::admin::ClusterVolumeState;
use crate::api::types::assignment::Item;
use crate::api::types::update_volume_status_request::VolumeStatusUpdate;
use crate::api::types::volume_publish_status::State;
use crate::api::types::{
    Annotations, Driver, NodeCsiInfo, UpdateVolumeStatusRequest, Volume, VolumeAssignment,
    VolumeAttachment, VolumeInfo, VolumePublishStatus, VolumeSecret, VolumeSpec,
};
use crate::services::model::csi::state::release;

const NODES: &[(&str, NodeState)] = &[("n1", NodeState::Unknown), ("n2", NodeState::Unknown)];

impl Harness {
    /// Starts a leader with the volume `v`, which has a secret and is in `state` on `n1`.
    async fn with_volume(state: State) -> Harness {
        let harness = Harness::leading(without_rate_limit(), NODES).await;
        harness.create(secret("key")).await;
        let spec = VolumeSpec {
            annotations: Some(Annotations {
                name: "data".to_owned(),
                ..Default::default()
            }),
            driver: Some(Driver {
                name: "disk".to_owned(),
                ..Default::default()
            }),
            secrets: vec![VolumeSecret {
                key: "token".to_owned(),
                secret: "key".to_owned(),
            }],
            ..Default::default()
        };

        let volume = Volume {
            id: "v".to_owned(),
            spec: Some(spec),
            volume_info: Some(VolumeInfo {
                volume_id: "disk-1".to_owned(),
                ..Default::default()
            }),
            publish_status: vec![VolumePublishStatus {
                node_id: "n1".to_owned(),
                state: state as i32,
                ..Default::default()
            }],
            ..Default::default()
        };
        harness.create(volume).await;
        harness
    }

    async fn create_user(&self, id: &str, state: TaskState) {
        let mut task = task(id, "n1", state);
        task.volumes = vec![VolumeAttachment {
            id: "v".to_owned(),
            ..Default::default()
        }];
        self.create(task).await;
    }

    async fn set_volume_state(&self, state: State) {
        self.change::<Volume>("v", |volume| volume.publish_status[0].set_state(state))
            .await;
    }

    /// Reports an ID as unpublished, and returns the state of `v` once that could be stored.
    async fn report_volume(&self, node_id: &str, session_id: &str, id: &str) -> State {
        let request = UpdateVolumeStatusRequest {
            session_id: session_id.to_owned(),
            updates: vec![VolumeStatusUpdate {
                id: id.to_owned(),
                unpublished: true,
            }],
        };
        let request = request_from(node_id, request);
        self.dispatcher.update_volume_status(request).await.unwrap();
        tokio::time::sleep(millis(200)).await;
        self.get::<Volume>("v").publish_status[0].state()
    }
}

fn volume_in(message: &AssignmentsMessage) -> &VolumeAssignment {
    let mut items = message.changes.iter().flat_map(|it| &it.assignment);
    let volume = items.find_map(|assignment| match &assignment.item {
        Some(Item::Volume(volume)) => Some(volume),
        _ => None,
    });
    volume.expect("the message has a volume")
}

#[tokio::test(start_paused = true)]
async fn task_is_held_until_its_volume_is_published_or_it_must_stop() {
    let harness = Harness::with_volume(State::PendingPublish).await;
    harness.create_user("held", TaskState::Assigned).await;
    harness.create_user("stopped", TaskState::Assigned).await;
    harness.create_user("known", TaskState::Preparing).await;
    let (first, mut feed, _) = harness.open_assignments().await;
    assert_eq!(changes(&first), ["+known"]);

    let stop = |task: &mut Task| task.set_desired_state(TaskState::Shutdown);
    harness.change::<Task>("stopped", stop).await;
    assert_eq!(changes(&next(&mut feed).await), ["+stopped"]);

    harness.set_volume_state(State::Published).await;
    assert_eq!(changes(&next(&mut feed).await), ["+key", "+v", "+held"]);
    let (first, _, _) = harness.open_assignments().await;
    let all = ["+key", "+v", "+held", "+known", "+stopped"];
    assert_eq!(changes(&first), all);
}

#[tokio::test(start_paused = true)]
async fn volume_is_sent_with_the_current_version_of_its_secret() {
    let harness = Harness::with_volume(State::Published).await;
    let (_, mut feed, _) = harness.open_assignments().await;
    harness.create(secret("new")).await;
    let retire = |old: &mut crate::api::types::Secret| {
        let spec = old.spec.get_or_insert_default();
        let labels = &mut spec.annotations.get_or_insert_default().labels;
        labels.insert("swarmmanager.version-of".to_owned(), "new".to_owned());
    };
    harness.change("key", retire).await;
    harness.set_volume_state(State::PendingNodeUnpublish).await;
    let message = next(&mut feed).await;
    assert_eq!(changes(&message), ["-key", "+new", "-v"]);
    assert_eq!(volume_in(&message).secrets[0].secret, "new");
}

#[tokio::test(start_paused = true)]
async fn driver_is_named_as_the_node_reports_it() {
    for name in ["disk", "disk:latest"] {
        let harness = Harness::with_volume(State::Published).await;
        let report = |node: &mut Node| {
            node.description.get_or_insert_default().csi_info = vec![NodeCsiInfo {
                plugin_name: name.to_owned(),
                node_id: "csi-1".to_owned(),
                ..Default::default()
            }];
        };
        harness.change::<Node>("n1", report).await;
        let (first, _, _) = harness.open_assignments().await;
        assert_eq!(volume_in(&first).driver.as_ref().unwrap().name, name);
    }
}

#[tokio::test(start_paused = true)]
async fn volume_is_released_by_its_second_report() {
    let harness = Harness::with_volume(State::Published).await;
    let (first, mut feed, session) = harness.open_assignments().await;
    harness.set_volume_state(State::PendingNodeUnpublish).await;
    let removal = next(&mut feed).await;
    assert_eq!(changes(&removal), ["-v"]);
    assert_eq!(volume_in(&removal), volume_in(&first));

    let state = harness.report_volume("n1", &session, "v").await;
    assert_eq!(state, State::PendingNodeUnpublish);
    let removal = next(&mut feed).await;
    assert_eq!(changes(&removal), ["-v/"]);
    assert_eq!(volume_in(&removal).volume_id, "disk-1");

    // A new stream starts again, and a late report does not count for it.
    drop(feed);
    let mut feed = harness.assignments("n1", &session).await.unwrap();
    assert_eq!(changes(&next(&mut feed).await), ["+key", "-v"]);
    let state = harness.report_volume("n1", &session, "v/").await;
    assert_eq!(state, State::PendingNodeUnpublish);

    harness.report_volume("n1", &session, "v").await;
    assert_eq!(changes(&next(&mut feed).await), ["-v/"]);
    let state = harness.report_volume("n1", &session, "v/").await;
    assert_eq!(state, State::PendingUnpublish);
    assert_eq!(changes(&next(&mut feed).await), ["-key"]);
}

#[tokio::test(start_paused = true)]
async fn only_an_awaited_report_of_the_own_node_counts() {
    let harness = Harness::with_volume(State::Published).await;
    let (_, mut feed, session) = harness.open_assignments().await;
    let state = harness.report_volume("n1", &session, "v").await;
    assert_eq!(state, State::Published);

    harness.set_volume_state(State::PendingNodeUnpublish).await;
    assert_eq!(changes(&next(&mut feed).await), ["-v"]);
    let (other_session, _) = harness.register("n2").await;
    harness.report_volume("n2", &other_session, "v").await;
    let state = harness.report_volume("n2", &other_session, "v/").await;
    assert_eq!(state, State::PendingNodeUnpublish);
    for id in ["v", "", "/", "removed", "v//"] {
        let state = harness.report_volume("n1", &session, id).await;
        assert_eq!(state, State::PendingNodeUnpublish);
    }
    let state = harness.report_volume("n1", &session, "v/").await;
    assert_eq!(state, State::PendingUnpublish);
}

#[tokio::test(start_paused = true)]
async fn forced_removal_unmounts_nothing() {
    let harness = Harness::with_volume(State::Published).await;
    harness.create_user("t1", TaskState::Running).await;
    let (_, mut feed, _) = harness.open_assignments().await;
    harness.delete::<Volume>("v").await;
    assert_eq!(changes(&next(&mut feed).await), ["-key"]);
    let (first, _, _) = harness.open_assignments().await;
    assert_eq!(changes(&first), ["+t1"]);
}

#[tokio::test(start_paused = true)]
async fn released_node_unmounts_once_its_task_has_stopped() {
    let harness = Harness::with_volume(State::Published).await;
    harness.create_user("t1", TaskState::Running).await;
    let volume = Volume::clone(&harness.get::<Volume>("v"));
    let released = harness.store.update(|tx| release(tx, volume, "n1"));
    released.await.unwrap();
    let (first, mut feed, session) = harness.open_assignments().await;
    assert_eq!(changes(&first), ["+t1"]);

    let end = |task: &mut Task| {
        let status = task.status.get_or_insert_default();
        status.set_state(TaskState::Shutdown);
    };
    harness.change::<Task>("t1", end).await;
    assert_eq!(changes(&next(&mut feed).await), ["+key", "-v"]);
    harness.report_volume("n1", &session, "v").await;
    assert_eq!(changes(&next(&mut feed).await), ["-v/"]);
    let state = harness.report_volume("n1", &session, "v/").await;
    assert_eq!(state, State::PendingUnpublish);
}

#[tokio::test(start_paused = true)]
async fn restored_node_is_not_told_to_unmount_during_the_detach() {
    let harness = Harness::with_volume(State::PendingUnpublish).await;
    let record = ClusterVolumeState {
        stale_mount_node_ids: vec!["n1".to_owned()],
        ..Default::default()
    };
    let stored = harness.store.update(|tx| tx.put_record(&record, "v"));
    stored.await.unwrap();
    let (first, _, _) = harness.open_assignments().await;
    assert_eq!(first.changes.len(), 0);
}
