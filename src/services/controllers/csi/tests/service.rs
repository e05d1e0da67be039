use tokio::time::sleep;

use super::fixture::{Fault, Fixture, settle, task, volume};
use crate::api::admin::ClusterVolumeState;
use crate::api::csi;
use crate::api::types::volume_access_mode::{AccessType, MountVolume, Scope, Sharing};
use crate::api::types::volume_publish_status::State;
use crate::api::types::{
    Annotations, CapacityRange, Node, NodeRole, Resource, Secret, SecretSpec, TopologyRequirement,
    Volume, VolumePublishStatus, VolumeSecret,
};
use crate::services::controllers::csi::controller::Capabilities;
use crate::services::controllers::csi::worker::{CALL_TIMEOUT, LINGER, RETRY_MAX};
use crate::services::model::csi::state::{self, Blocked};
use crate::services::model::csi::stored;

const NONE: [&str; 0] = [];

/// Waits until every failed call has been repeated.
async fn wait_for_retry() {
    sleep(RETRY_MAX).await;
    settle().await;
}

async fn wait_for_linger() {
    sleep(LINGER).await;
    settle().await;
}

/// Returns the volume `v` as SwarmKit stores it, without a record.
fn inherited(statuses: &[(&str, State)]) -> Volume {
    let mut volume = volume("v");
    volume.volume_info.get_or_insert_default().volume_id = "V".into();
    for &(node_id, state) in statuses {
        volume.publish_status.push(VolumePublishStatus {
            node_id: node_id.to_owned(),
            state: state.into(),
            ..VolumePublishStatus::default()
        });
    }
    volume
}

fn secret(id: &str, name: &str, data: &str) -> Secret {
    Secret {
        id: id.to_owned(),
        spec: Some(SecretSpec {
            annotations: Some(Annotations {
                name: name.to_owned(),
                ..Annotations::default()
            }),
            data: data.into(),
            ..SecretSpec::default()
        }),
        ..Secret::default()
    }
}

#[tokio::test(start_paused = true)]
async fn volume_leaves_a_node_only_after_both_reports_and_the_detach() {
    let f = Fixture::attached().await;
    let context = &f.volume().publish_status[0].publish_context;
    assert_eq!(context["device"], "/dev/sdb");

    f.tell_to_stop("t1").await;
    f.report_unpublished("n1").await;
    wait_for_retry().await;
    assert_eq!(f.statuses(), ["n1 Published"]);

    f.report_stopped("t1").await;
    wait_for_retry().await;
    f.report_unpublished("n2").await;
    assert_eq!(f.statuses(), ["n1 PendingNodeUnpublish"]);
    assert_eq!(f.calls(), NONE);

    f.inject("detach V N1", Fault::Hang);
    f.report_unpublished("n1").await;
    let elsewhere = Blocked::Elsewhere("n1".into());
    assert_eq!(state::can_publish(&f.volume(), "n2"), Err(elsewhere));
    assert_eq!(state::can_publish(&f.volume(), "n1"), Err(Blocked::Leaving));

    f.heal();
    sleep(CALL_TIMEOUT).await;
    wait_for_retry().await;
    assert_eq!(f.statuses(), NONE);
    f.remove_volume().await;
    assert_eq!(f.calls(), ["detach V N1", "detach V N1", "delete V"]);
    assert!(f.get::<Volume>("v").is_none() && f.get::<Resource>("v").is_none());
}

#[tokio::test(start_paused = true)]
async fn restart_on_the_same_node_makes_no_call() {
    let f = Fixture::attached().await;
    f.report_stopped("t1").await;
    sleep(LINGER / 2).await;
    f.assign("t2", "n1").await;
    wait_for_retry().await;
    assert_eq!(f.statuses(), ["n1 Published"]);
    assert_eq!(f.calls(), NONE);
}

#[tokio::test(start_paused = true)]
async fn volume_that_an_engine_may_have_moved_is_unmounted_before_its_next_use() {
    let mut f = Fixture::new().await;
    f.create(volume("v")).await;
    // The cluster returns to Docker, and is migrated again.
    for role in [NodeRole::Manager, NodeRole::Worker] {
        f.change("n1", |node: &mut Node| {
            node.set_role(role);
            let description = node.description.get_or_insert_default();
            description.engine.get_or_insert_default().engine_version = "26.1.5".into();
        })
        .await;
        f.change_leader().await;
    }
    f.assign("t1", "n2").await;
    assert_eq!(f.statuses(), ["n2 PendingNodeUnpublish"]);
    f.report_unpublished("n2").await;
    assert_eq!(f.statuses(), ["n2 Published"]);
}

#[tokio::test(start_paused = true)]
async fn removed_node_is_detached_under_its_recorded_id() {
    let mut f = Fixture::attached().await;
    f.change("n1", |node: &mut Node| node.description = None)
        .await;
    f.change_leader().await;
    f.update(|tx| tx.delete::<Node>("n1")).await;
    assert_eq!(f.calls(), ["detach V N1"]);
    assert_eq!(f.statuses(), NONE);
}

#[tokio::test(start_paused = true)]
async fn released_node_is_detached_and_its_task_holds_nothing() {
    let f = Fixture::attached().await;
    f.tell_to_stop("t1").await;
    f.update(|tx| state::release(tx, f.volume(), "n1")).await;
    assert!(!state::holds(&f.get("t1").unwrap(), &f.volume()));
    f.assign("t2", "n2").await;
    assert_eq!(f.calls(), ["detach V N1", "attach V N2"]);
}

#[tokio::test(start_paused = true)]
async fn new_leader_repeats_the_call_in_flight() {
    let mut f = Fixture::new().await;
    f.create(volume("v")).await;
    f.inject("attach V N1", Fault::Hang);
    f.assign("t1", "n1").await;
    f.heal();
    f.change_leader().await;
    assert_eq!(f.calls(), ["create v", "attach V N1", "attach V N1"]);
    assert_eq!(f.statuses(), ["n1 Published"]);
}

#[tokio::test(start_paused = true)]
async fn leader_that_cannot_commit_makes_no_call() {
    let f = Fixture::new().await;
    f.inject("create v", Fault::LoseAnswer);
    f.create(volume("v")).await;
    f.store.hold();
    wait_for_retry().await;
    assert_eq!(f.calls(), ["create v"]);
}

#[tokio::test(start_paused = true)]
async fn volume_waits_for_a_plugin_that_is_not_ready() {
    let f = Fixture::new().await;
    f.inject("connect", Fault::Refuse);
    f.create(volume("v")).await;
    assert!(!state::is_created(&f.volume()));
    assert_eq!(f.errors(), ["cannot create volume v: refused"]);

    f.heal();
    wait_for_retry().await;
    assert_eq!(f.calls(), ["create v"]);
    assert_eq!(f.errors(), NONE);
    f.assign("t1", "n1").await;
    assert_eq!(f.calls(), ["attach V N1"]);
}

#[tokio::test(start_paused = true)]
async fn failing_attach_is_shown_retried_and_undone_without_a_user() {
    let f = Fixture::new().await;
    f.create(volume("v")).await;
    f.inject("attach V N1", Fault::Refuse);
    f.assign("t1", "n1").await;
    assert_eq!(f.errors(), ["cannot attach volume v to node n1: refused"]);

    let before = f.volume();
    sleep(10 * RETRY_MAX).await;
    f.calls();
    sleep(4 * RETRY_MAX).await;
    assert_eq!(f.calls().len(), 4);
    assert_eq!(f.volume(), before);

    f.report_stopped("t1").await;
    assert_eq!(f.calls(), ["detach V N1"]);
    assert_eq!(f.statuses(), NONE);
}

#[tokio::test(start_paused = true)]
async fn volume_that_was_never_created_is_removed_without_a_call() {
    for call in ["connect", "create v"] {
        let f = Fixture::new().await;
        f.inject(call, Fault::Refuse);
        f.create(volume("v")).await;
        f.calls();
        f.remove_volume().await;
        assert!(f.get::<Volume>("v").is_none() && f.get::<Resource>("v").is_none());
        assert_eq!(f.calls(), NONE);
    }
}

#[tokio::test(start_paused = true)]
async fn disk_that_may_exist_is_created_and_deleted() {
    for fault in [Fault::LoseAnswer, Fault::Hang] {
        let mut f = Fixture::new().await;
        f.inject("create v", fault);
        f.create(volume("v")).await;
        // A later refusal says nothing about the first call.
        f.inject("create v", Fault::Refuse);
        f.change_leader().await;
        f.remove_volume().await;
        wait_for_retry().await;
        assert!(f.errors()[0].contains("docker volume rm --force"));
        f.calls();
        f.heal();
        wait_for_retry().await;
        assert_eq!(f.calls(), ["create v", "delete V"]);
        assert!(f.get::<Volume>("v").is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn released_node_unmounts_before_it_gets_the_volume_again() {
    let f = Fixture::attached().await;
    f.tell_to_stop("t1").await;
    f.update(|tx| state::release(tx, f.volume(), "n1")).await;
    assert_eq!(f.calls(), ["detach V N1"]);

    f.report_stopped("t1").await;
    f.assign("t2", "n1").await;
    assert_eq!(f.statuses(), ["n1 PendingNodeUnpublish"]);
    f.report_unpublished("n1").await;
    assert_eq!(f.calls(), ["detach V N1", "attach V N1"]);
    assert_eq!(f.statuses(), ["n1 Published"]);
}

#[tokio::test(start_paused = true)]
async fn inherited_task_owns_its_member_of_a_group() {
    use crate::api::types::task_spec::Runtime;
    use crate::api::types::{ContainerSpec, Mount, mount};
    use crate::services::model::csi::{claims, owners};

    let f = Fixture::new().await;
    let mut member = volume("v");
    member.spec.get_or_insert_default().group = "pool".into();
    f.create(member).await;
    let replica = |slot, target: &str| {
        let mut task = task("t1", "n1");
        task.slot = slot;
        task.service_annotations.get_or_insert_default().name = "db".into();
        task.volumes[0].target = target.to_owned();
        let mounts = vec![Mount {
            r#type: mount::Type::Cluster.into(),
            source: "group:pool".into(),
            target: target.to_owned(),
            ..Mount::default()
        }];
        task.spec.get_or_insert_default().runtime = Some(Runtime::Container(ContainerSpec {
            mounts,
            ..ContainerSpec::default()
        }));
        task
    };
    f.create(replica(2, "/data")).await;
    for (slot, target, is_owner) in [(2, "/data", true), (2, "/moved", true), (1, "/data", false)] {
        let claims = claims::of_task(&replica(slot, target));
        let own = f
            .store
            .view(|view| owners::own_member(view, &claims[0], &claims));
        assert_eq!(own.unwrap().is_some(), is_owner, "{slot} {target}");
    }
}

#[tokio::test(start_paused = true)]
async fn hung_call_or_driver_delays_no_other_volume() {
    let f = Fixture::new().await;
    f.inject("create hung", Fault::Hang);
    let mut mistyped = volume("mistyped");
    let spec = mistyped.spec.get_or_insert_default();
    spec.driver.get_or_insert_default().name = "dsik".into();
    for volume in [mistyped, volume("hung"), volume("v")] {
        f.create(volume).await;
    }
    f.assign("t1", "n1").await;
    assert_eq!(f.calls(), ["create hung", "create v", "attach V N1"]);
}

#[tokio::test(start_paused = true)]
async fn calls_of_a_shared_volume_take_turns() {
    let f = Fixture::new().await;
    let mut shared = volume("v");
    let spec = shared.spec.get_or_insert_default();
    let mode = spec.access_mode.get_or_insert_default();
    mode.set_scope(Scope::MultiNode);
    mode.set_sharing(Sharing::All);
    f.create(shared).await;
    f.inject("attach V N1", Fault::Hang);
    f.assign("t1", "n1").await;
    f.assign("t2", "n2").await;
    assert_eq!(f.calls(), ["create v", "attach V N1"]);
    sleep(CALL_TIMEOUT).await;
    assert_eq!(f.statuses(), ["n1 PendingPublish", "n2 Published"]);
}

#[tokio::test(start_paused = true)]
async fn driver_without_capabilities_gets_no_call() {
    let f = Fixture::new().await;
    f.plugin.0.lock().capabilities = Capabilities::default();
    f.create(volume("v")).await;
    assert_eq!(f.volume().volume_info().volume_id, "v");
    f.assign("t1", "n1").await;
    assert_eq!(f.statuses(), ["n1 Published"]);
    f.report_stopped("t1").await;
    wait_for_linger().await;
    f.report_unpublished("n1").await;
    f.remove_volume().await;
    assert!(f.get::<Volume>("v").is_none());
    assert_eq!(f.calls(), NONE);
}

#[tokio::test(start_paused = true)]
async fn requests_have_one_capability_current_secrets_and_no_empty_messages() {
    let f = Fixture::new().await;
    f.create(secret("s1", "token.s1", "revoked")).await;
    f.change("s1", |old: &mut Secret| {
        let annotations = old.spec.as_mut().unwrap().annotations.as_mut().unwrap();
        annotations.labels = [("swarmmanager.version-of".into(), "token".into())].into();
    })
    .await;
    f.create(secret("s2", "token", "value")).await;
    let mut volume = volume("v");
    let spec = volume.spec.get_or_insert_default();
    spec.capacity_range = Some(CapacityRange::default());
    spec.accessibility_requirements = Some(TopologyRequirement::default());
    spec.secrets = vec![VolumeSecret {
        key: "key".into(),
        secret: "s1".into(),
    }];
    spec.access_mode.get_or_insert_default().access_type = Some(AccessType::Mount(MountVolume {
        fs_type: "xfs".into(),
        ..MountVolume::default()
    }));
    f.create(volume).await;
    f.assign("t1", "n1").await;

    let plugin = f.plugin.0.lock();
    let (create, attach) = (&plugin.last_create, &plugin.last_attach);
    assert!(create.capacity_range.is_none() && create.accessibility_requirements.is_none());
    assert_eq!(create.secrets["key"], "value");
    assert_eq!(attach.secrets, create.secrets);
    assert_eq!(attach.volume_context["pool"], "fast");
    let capability = create.volume_capabilities.first();
    assert_eq!(attach.volume_capability.as_ref(), capability);
    assert!(matches!(
        &capability.unwrap().access_type,
        Some(csi::volume_capability::AccessType::Mount(mount)) if mount.fs_type == "xfs"
    ));
}

#[tokio::test(start_paused = true)]
async fn error_that_quotes_a_credential_of_the_volume_is_masked() {
    let f = Fixture::new().await;
    f.create(secret("s1", "token", "hunter2\n")).await;
    let mut volume = volume("v");
    let spec = volume.spec.get_or_insert_default();
    spec.secrets = vec![VolumeSecret {
        key: "key".into(),
        secret: "s1".into(),
    }];
    spec.access_mode.get_or_insert_default().access_type = Some(AccessType::Mount(MountVolume {
        mount_flags: vec!["password=swordfish".into()],
        ..MountVolume::default()
    }));
    spec.driver.get_or_insert_default().options = [("pin".into(), "4711".into())].into();
    let refusal = Fault::RefuseWith("bad key hunter2, pin 4711 or password=swordfish");
    f.inject("create v", refusal);
    f.create(volume).await;
    let masked = "cannot create volume v: bad key •••, pin ••• or password=•••";
    assert_eq!(f.errors(), [masked]);
}

#[tokio::test(start_paused = true)]
async fn forced_removal_ends_the_calls_and_later_reports_are_ignored() {
    let f = Fixture::attached().await;
    f.report_stopped("t1").await;
    wait_for_linger().await;
    f.update(|tx| state::delete(tx, "v")).await;
    f.report_unpublished("n1").await;
    wait_for_retry().await;
    assert_eq!(f.calls(), NONE);
    assert!(f.get::<Resource>("v").is_none());
}

#[tokio::test(start_paused = true)]
async fn inherited_volume_gets_its_record_and_is_unpublished_without_the_driver() {
    let mut f = Fixture::without_leader().await;
    f.create(inherited(&[("n1", State::Published)])).await;
    f.update(|tx| tx.put_record(&ClusterVolumeState::default(), "gone"))
        .await;
    f.inject("connect", Fault::Refuse);
    f.change_leader().await;
    wait_for_retry().await;
    let record = || f.store.view(|view| stored::get(view, "v")).unwrap();
    assert_eq!(record().csi_node_ids["n1"], "N1");
    assert!(f.get::<Resource>("gone").is_none());
    assert_eq!(f.statuses(), ["n1 PendingNodeUnpublish"]);
    assert_eq!(f.errors(), NONE);
}

#[tokio::test(start_paused = true)]
async fn inherited_second_status_waits_for_the_first_detach() {
    let mut f = Fixture::without_leader().await;
    let statuses = [
        ("n2", State::PendingPublish),
        ("n1", State::PendingNodeUnpublish),
    ];
    f.create(inherited(&statuses)).await;
    f.create(task("t2", "n2")).await;
    f.change_leader().await;
    assert_eq!(f.calls(), NONE);
    f.report_unpublished("n1").await;
    assert_eq!(f.calls(), ["detach V N1", "attach V N2"]);
}

#[tokio::test(start_paused = true)]
async fn task_that_returned_during_the_detach_gets_the_volume_again() {
    let mut f = Fixture::without_leader().await;
    f.create(inherited(&[("n1", State::PendingUnpublish)]))
        .await;
    f.create(task("t1", "n1")).await;
    f.change_leader().await;
    assert_eq!(f.calls(), ["detach V N1", "attach V N1"]);
}

#[tokio::test(start_paused = true)]
async fn detach_is_never_sent_without_a_node_id() {
    let mut f = Fixture::without_leader().await;
    f.change("n1", |node: &mut Node| node.description = None)
        .await;
    f.create(inherited(&[("n1", State::PendingUnpublish)]))
        .await;
    f.change_leader().await;
    assert!(f.errors()[0].contains("does not report plugin"));
    f.update(|tx| tx.delete::<Node>("n1")).await;
    wait_for_retry().await;
    assert_eq!(f.statuses(), NONE);
    assert_eq!(f.calls(), NONE);
}
