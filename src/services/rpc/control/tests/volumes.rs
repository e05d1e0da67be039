//! Cluster volumes: their RPCs, their secrets, their release, and what an operator is told.

use node_status::State::{Down, Ready};
use update_config::UpdateOrder;
use volume_access_mode::{AccessType, Scope, Sharing};
use volume_publish_status::State;
use volume_spec::VolumeAvailability;

use super::*;
use crate::api::admin::nodes_server::Nodes;
use crate::api::admin::{
    Actor, ClusterVolumeState, ListHistoryRequest, ListLocalVolumesRequest, ReleaseVolumeRequest,
    RestoreHistoryRequest,
};
use crate::api::naming::STACK_LABEL;
use crate::api::{time, warnings};
use crate::services::leader::reconcile::Reconciler as _;
use crate::services::model::history::query;
use crate::services::monitor::diagnose_store;

fn volume_spec(name: &str) -> VolumeSpec {
    VolumeSpec {
        annotations: named(name),
        driver: Some(Driver {
            name: "disk".into(),
            ..Default::default()
        }),
        access_mode: Some(VolumeAccessMode {
            access_type: Some(AccessType::Mount(Default::default())),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn with_secret(secret: &str) -> VolumeSpec {
    let (key, secret) = ("key".to_owned(), secret.to_owned());
    VolumeSpec {
        secrets: vec![VolumeSecret { key, secret }],
        ..volume_spec("v")
    }
}

/// Returns the spec of the service `db`, which mounts `source`.
fn mounting(source: &str) -> ServiceSpec {
    let mut spec = replicated_spec("db");
    container_mut(&mut spec).mounts.push(Mount {
        r#type: mount::Type::Cluster.into(),
        source: source.into(),
        target: "/data".into(),
        ..Default::default()
    });
    spec
}

/// Returns a request whose changes are recorded in the history.
fn of_client<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(Actor {
        node_id: "m1".into(),
        ..Default::default()
    });
    request
}

impl Fixture {
    async fn try_create_volume(&self, spec: VolumeSpec) -> String {
        let request = of_client(CreateVolumeRequest { spec: Some(spec) });
        status_text(&Control::create_volume(&self.control, request).await)
    }

    /// Returns the only volume.
    fn volume(&self) -> Volume {
        Volume::clone(&self.all()[0])
    }

    async fn update_volume(&self, edit: impl FnOnce(&mut VolumeSpec)) -> String {
        let mut volume = self.volume();
        edit(volume.spec.get_or_insert_default());
        let request = of_client(UpdateVolumeRequest {
            volume_version: version_of(&volume.meta),
            volume_id: volume.id,
            spec: volume.spec,
        });
        status_text(&Control::update_volume(&self.control, request).await)
    }

    async fn remove_volume(&self, force: bool) -> String {
        let volume_id = self.volume().id;
        let request = of_client(RemoveVolumeRequest { volume_id, force });
        status_text(&Control::remove_volume(&self.control, request).await)
    }

    async fn release(&self, node_id: &str) -> String {
        let (name, node_id) = ("v".to_owned(), node_id.to_owned());
        let request = of_client(ReleaseVolumeRequest { name, node_id });
        status_text(&Nodes::release_volume(&self.control, request).await)
    }

    /// Changes a stored object as a manager does.
    async fn change<T: StoreObject>(&self, id: &str, edit: impl FnOnce(&mut T)) {
        let mut object = T::clone(&self.get(id).unwrap());
        edit(&mut object);
        let update = |tx: &mut Tx| tx.overwrite(object);
        self.store.update(update).await.unwrap();
    }

    /// Makes the volume created, with a publish status on node `a`.
    async fn publish(&self, state: State, message: &str) {
        let publish = |volume: &mut Volume| {
            volume.volume_info.get_or_insert_default().volume_id = "disk-1".into();
            volume.publish_status = vec![VolumePublishStatus {
                node_id: "a".into(),
                state: state.into(),
                message: message.into(),
                ..Default::default()
            }];
        };
        self.change(&self.volume().id, publish).await;
    }

    async fn set_node_state(&self, id: &str, state: node_status::State) {
        let set = |node: &mut Node| node.status.get_or_insert_default().set_state(state);
        self.change(id, set).await;
    }

    /// Adds a task in slot 1 of the only service. If it has a node, it uses the volume.
    async fn add_task(&self, id: &str, node_id: &str, state: TaskState) {
        let service = Service::clone(&self.all()[0]);
        let attachment = || VolumeAttachment {
            id: self.volume().id,
            ..Default::default()
        };
        self.put([Task {
            slot: 1,
            spec: service.spec().task.clone(),
            service_annotations: named("db").map(Shared::new),
            volumes: Vec::from_iter((!node_id.is_empty()).then(attachment)),
            ..task(id, &service.id, node_id, state)
        }])
        .await;
    }

    async fn stop_task(&self, id: &str) {
        let stop = |task: &mut Task| task.set_desired_state(TaskState::Shutdown);
        self.change(id, stop).await;
    }

    /// Asserts that doctor, after ten minutes, has a finding of `check` with all of `parts`.
    fn assert_finding(&self, check: &str, parts: &[&str]) {
        let later = time::now().seconds + 600;
        let problems = self.store.view(|view| diagnose_store(view, later));
        let findings = Vec::from_iter(problems.into_iter().map(|problem| problem.finding));
        let found = findings.iter().find(|finding| finding.check == check);
        let text = found.map(|finding| format!("{}; {}", finding.message, finding.fix));
        let text = text.unwrap_or_else(|| panic!("no {check} in {findings:?}"));
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
    }
}

/// Returns a cluster with the nodes `a` and `b`, which have the driver, and a service.
async fn cluster_with(service: ServiceSpec) -> Fixture {
    let f = Fixture::new();
    f.put(["a", "b"].map(|id| {
        let mut node = node(id, NodeRole::Worker, Ready);
        node.description.get_or_insert_default().csi_info = vec![NodeCsiInfo {
            plugin_name: "disk:latest".into(),
            node_id: id.into(),
            ..Default::default()
        }];
        node
    }))
    .await;
    f.create(service).await;
    f
}

/// Like [`cluster_with`], and the task `old` runs on node `a` with the volume `v`.
async fn cluster_running(service: ServiceSpec) -> Fixture {
    let f = cluster_with(service).await;
    assert_eq!(f.try_create_volume(volume_spec("v")).await, "OK");
    f.publish(State::Published, "").await;
    f.add_task("old", "a", TaskState::Running).await;
    f
}

fn start_first(mut spec: ServiceSpec) -> ServiceSpec {
    let update = spec.update.get_or_insert_default();
    update.set_order(UpdateOrder::StartFirst);
    spec
}

type Edit = fn(&mut VolumeSpec);

fn mode(spec: &mut VolumeSpec) -> &mut VolumeAccessMode {
    spec.access_mode.get_or_insert_default()
}

fn set_capacity(spec: &mut VolumeSpec, required_bytes: i64, limit_bytes: i64) {
    spec.capacity_range = Some(CapacityRange {
        required_bytes,
        limit_bytes,
    });
}

#[tokio::test]
async fn invalid_spec_is_refused() {
    let f = Fixture::new();
    let cases: [(Edit, &str); 11] = [
        (|spec| spec.driver = None, "driver"),
        (|spec| spec.annotations = None, "name must be provided"),
        (
            |spec| spec.annotations = named("group:a"),
            "invalid volume name",
        ),
        (|spec| spec.access_mode = None, "AccessMode must not be nil"),
        (
            |spec| mode(spec).access_type = None,
            "either Mount or Block",
        ),
        (|spec| mode(spec).sharing = 9, "Sharing: unknown value"),
        (
            |spec| mode(spec).set_scope(Scope::MultiNode),
            "no access mode",
        ),
        (|spec| spec.availability = 9, "Availability: unknown value"),
        (|spec| set_capacity(spec, 2, 1), "CapacityRange"),
        (|spec| set_capacity(spec, 0, -1), "CapacityRange"),
        (
            |spec| *spec = with_secret("absent"),
            "secret not found: absent",
        ),
    ];
    for (edit, expected) in cases {
        let mut spec = volume_spec("v");
        edit(&mut spec);
        let error = f.try_create_volume(spec).await;
        assert!(
            error.starts_with("InvalidArgument") && error.contains(expected),
            "{error}"
        );
    }
    assert!(f.all::<Volume>().is_empty());
}

#[tokio::test]
async fn only_labels_and_availability_can_be_updated() {
    let f = Fixture::new();
    f.try_create_volume(volume_spec("v")).await;
    let cases: [(Edit, &str); 6] = [
        (|spec| spec.annotations = named("other"), "Name"),
        (|spec| spec.group = "g".into(), "Group"),
        (|spec| spec.driver = None, "Driver"),
        (|spec| mode(spec).set_sharing(Sharing::All), "AccessMode"),
        (|spec| *spec = with_secret("s"), "Secrets"),
        (|spec| set_capacity(spec, 1, 1), "CapacityRange"),
    ];
    for (edit, field) in cases {
        let expected = format!("InvalidArgument: {field} cannot be updated");
        assert_eq!(f.update_volume(edit).await, expected);
    }
    let mut wanted = volume_spec("v");
    wanted.annotations = labelled("v", &[("a", "b")]);
    wanted.set_availability(VolumeAvailability::Pause);
    assert_eq!(f.update_volume(|spec| *spec = wanted.clone()).await, "OK");
    assert_eq!(f.volume().spec, Some(wanted));
}

#[tokio::test]
async fn volume_in_use_is_removed_only_by_force() {
    let f = cluster_running(mounting("v")).await;
    let in_use = "FailedPrecondition: volume is still in use by service db; to delete its data, \
                  first remove that mount or run `docker service rm db`";
    assert_eq!(f.remove_volume(false).await, in_use);
    assert_eq!(f.remove_volume(true).await, "OK");
    assert!(f.all::<Volume>().is_empty());

    f.try_create_volume(volume_spec("v")).await;
    assert_eq!(f.remove_volume(false).await, "OK");
    assert!(f.volume().pending_delete);
}

#[tokio::test]
async fn disk_of_a_service_without_tasks_is_not_removed() {
    for (source, owner, is_kept) in [
        ("v", "", true),
        ("group:g", "db.2", true),
        ("group:g", "db2.1", false),
        ("group:g", "", false),
        ("other", "db.1", false),
    ] {
        let f = cluster_with(mounting(source)).await;
        let mut spec = volume_spec("v");
        spec.group = "g".into();
        f.try_create_volume(spec).await;
        let id = f.volume().id;
        f.publish(State::Published, "").await;
        let detach = |volume: &mut Volume| volume.publish_status.clear();
        f.change(&id, detach).await;
        let record = ClusterVolumeState {
            owner: owner.into(),
            ..Default::default()
        };
        let put = |tx: &mut Tx| tx.put_record(&record, &id);
        f.store.update(put).await.unwrap();
        let result = f.remove_volume(false).await;
        assert_eq!(result.contains("by service db;"), is_kept, "{result}");
        assert_eq!(f.volume().pending_delete, !is_kept, "{source} {owner}");
    }
}

#[tokio::test]
async fn disk_that_is_being_adopted_for_a_service_is_not_removed() {
    let f = cluster_with(mounting("v")).await;
    f.try_create_volume(volume_spec("v")).await;
    let id = f.volume().id;
    let record = ClusterVolumeState {
        may_exist: true,
        ..Default::default()
    };
    let put = |tx: &mut Tx| tx.put_record(&record, &id);
    f.store.update(put).await.unwrap();
    let result = f.remove_volume(false).await;
    assert!(result.contains("by service db;"), "{result}");
    assert!(!f.volume().pending_delete);
}

#[tokio::test]
async fn secret_is_found_by_name_and_its_version_is_kept() {
    let f = Fixture::new();
    let spec = |data: &[u8]| {
        Some(SecretSpec {
            annotations: named("s"),
            data: data.into(),
            ..Default::default()
        })
    };
    let request = Request::new(CreateSecretRequest { spec: spec(b"1") });
    let first = ok(Control::create_secret(&f.control, request).await)
        .secret
        .unwrap();
    assert_eq!(f.try_create_volume(with_secret("s")).await, "OK");
    assert_eq!(f.volume().spec, Some(with_secret(&first.id)));

    let mut rotate = Request::new(UpdateSecretRequest {
        secret_id: first.id.clone(),
        secret_version: version_of(&first.meta),
        spec: spec(b"2"),
    });
    rotate.metadata_mut().insert(METADATA_ROTATE, 1.into());
    let second = ok(Control::update_secret(&f.control, rotate).await)
        .secret
        .unwrap();
    VersionGc::perform(f.store.store(), ()).await.unwrap();
    assert_eq!(f.all::<Secret>().len(), 2);
    for secret_id in [first.id, second.id] {
        let request = Request::new(RemoveSecretRequest { secret_id });
        let error = status_text(&Control::remove_secret(&f.control, request).await);
        assert!(
            error.ends_with("in use by the following volume: v"),
            "{error}"
        );
    }

    f.remove_volume(true).await;
    VersionGc::perform(f.store.store(), ()).await.unwrap();
    assert_eq!(f.all::<Secret>().len(), 1);
}

#[tokio::test]
async fn release_needs_a_node_that_is_down_or_fails_to_unmount() {
    let f = cluster_running(mounting("v")).await;
    let state = async || {
        let request = Request::new(ListLocalVolumesRequest::default());
        let listed = ok(Nodes::list_local_volumes(&f.control, request).await);
        listed.cluster_volumes[0].attachments[0].state.clone()
    };
    assert!(f.release("a").await.contains("node a is up and uses it"));
    assert!(f.release("b").await.starts_with("NotFound"));
    f.set_node_state("a", Down).await;
    assert!(f.release("a").await.contains("task db.1 is kept"));
    f.stop_task("old").await;
    assert_eq!(state().await, "attached");
    assert_eq!(f.release("").await, "OK");
    assert_eq!(state().await, "detaching");

    f.set_node_state("a", Ready).await;
    f.publish(State::PendingNodeUnpublish, "").await;
    assert!(f.release("").await.contains("add --node a"));
    assert_eq!(f.release("a").await, "OK");
    assert_eq!(state().await, "detaching");
}

#[tokio::test]
async fn changes_are_recorded_and_do_not_block_the_restore_of_a_stack() {
    let f = Fixture::new();
    let mut spec = volume_spec("v");
    spec.annotations = labelled("v", &[(STACK_LABEL, "shop")]);
    f.try_create_volume(spec).await;
    let drain = |spec: &mut VolumeSpec| spec.set_availability(VolumeAvailability::Drain);
    for _ in 0..2 {
        f.update_volume(drain).await;
    }
    f.publish(State::Published, "").await;
    f.release("a").await;
    let detach = |volume: &mut Volume| volume.publish_status.clear();
    f.change(&f.volume().id, detach).await;
    f.remove_volume(false).await;
    f.remove_volume(true).await;

    let request = ListHistoryRequest {
        object: "volume/v".into(),
        limit: 10,
        ..Default::default()
    };
    let records = f.store.view(|view| query::list(view, &request)).unwrap();
    let changes = records.iter().rev();
    let changes = changes.map(|change| format!("{} {}", change.verb, change.summary));
    assert_eq!(
        Vec::from_iter(changes),
        [
            "create ",
            "update DRAIN",
            "update released from node a",
            "remove "
        ]
    );
    let restore = RestoreHistoryRequest {
        stack: "shop".into(),
        ..Default::default()
    };
    let selected = f.store.view(|view| query::select(view, &restore));
    assert!(
        selected
            .unwrap_err()
            .to_string()
            .contains("no recorded removal")
    );
}

#[tokio::test]
async fn mounts_that_will_not_work_as_written_get_a_warning() {
    let mut read_only = mounting("v");
    container_mut(&mut read_only).mounts[0].readonly = true;
    let mut local = mounting("v");
    container_mut(&mut local).mounts[0].set_type(mount::Type::Volume);
    for (spec, expected) in [
        (mounting("v"), None),
        (local, Some("give the mount type=cluster")),
        (mounting("shared"), None),
        (
            start_first(mounting("shared")),
            Some("two tasks will share"),
        ),
        (
            mounting("absent"),
            Some("cluster volume absent does not exist"),
        ),
        (mounting("group:g"), Some("--group g")),
        (read_only, Some("only the driver can enforce it")),
        (
            start_first(mounting("v")),
            Some("--update-order stop-first"),
        ),
    ] {
        let f = Fixture::new();
        f.try_create_volume(volume_spec("v")).await;
        let mut shared = volume_spec("shared");
        mode(&mut shared).set_sharing(Sharing::All);
        f.try_create_volume(shared).await;
        let request = Request::new(CreateServiceRequest { spec: Some(spec) });
        let response = Control::create_service(&f.control, request).await.unwrap();
        let texts = warnings::read(response.metadata());
        assert_eq!(texts.len(), usize::from(expected.is_some()), "{texts:?}");
        assert!(
            expected.is_none_or(|part| texts[0].contains(part)),
            "{texts:?}"
        );
    }
}

#[tokio::test]
async fn update_to_start_first_gets_a_warning() {
    let f = cluster_running(mounting("v")).await;
    let service = Service::clone(&f.all()[0]);
    let request = Request::new(UpdateServiceRequest {
        service_version: version_of(&service.meta),
        service_id: service.id,
        spec: Some(start_first(mounting("v"))),
        ..Default::default()
    });
    let response = Control::update_service(&f.control, request).await.unwrap();
    let text = warnings::read(response.metadata()).join("\n");
    assert!(text.contains("cannot share cluster volume v"), "{text}");
}

#[tokio::test]
async fn second_service_on_an_unshared_volume_gets_a_warning() {
    for (sharing, readonly, expected) in [
        (Sharing::None, true, true),
        (Sharing::OneWriter, false, true),
        (Sharing::OneWriter, true, false),
        (Sharing::All, false, false),
    ] {
        let f = cluster_with(mounting("v")).await;
        let mut volume = volume_spec("v");
        mode(&mut volume).set_sharing(sharing);
        f.try_create_volume(volume).await;
        let mut dump = mounting("v");
        dump.annotations = named("dump");
        container_mut(&mut dump).mounts[0].readonly = readonly;
        let request = Request::new(CreateServiceRequest { spec: Some(dump) });
        let response = Control::create_service(&f.control, request).await.unwrap();
        let text = warnings::read(response.metadata()).join("\n");
        let has_warning = text.contains("cannot share cluster volume v with service db");
        assert_eq!(has_warning, expected, "{sharing:?}: {text}");
    }
}

#[tokio::test]
async fn doctor_follows_a_volume_until_it_is_attached() {
    const WAIT: &str = "volume_unavailable";
    let f = cluster_with(mounting("v")).await;
    f.add_task("new", "", TaskState::Pending).await;
    f.assert_finding(WAIT, &["db.1 waits for volume v", "docker volume create"]);

    f.try_create_volume(volume_spec("v")).await;
    let record = ClusterVolumeState {
        error: "quota exceeded".into(),
        ..Default::default()
    };
    let id = f.volume().id;
    let put = |tx: &mut Tx| tx.put_record(&record, &id);
    f.store.update(put).await.unwrap();
    for check in [WAIT, "volume_failed"] {
        f.assert_finding(check, &["quota exceeded", "plugin disk"]);
    }

    f.update_volume(|spec| spec.set_availability(VolumeAvailability::Pause))
        .await;
    f.assert_finding(WAIT, &["it is paused", "--availability active v`"]);

    f.stop_task("new").await;
    f.publish(State::PendingPublish, "no free slot").await;
    f.add_task("assigned", "a", TaskState::Assigned).await;
    f.assert_finding(WAIT, &["no free slot"]);
}

#[tokio::test]
async fn doctor_advises_on_a_refused_attach_or_detach() {
    let f = cluster_with(mounting("v")).await;
    f.try_create_volume(volume_spec("v")).await;
    for (state, advice) in [
        (State::PendingPublish, "constrain the service to that node"),
        (State::PendingUnpublish, "or reboot that host"),
    ] {
        f.publish(state, "refused").await;
        f.assert_finding("volume_failed", &["refused", advice]);
    }
}

#[tokio::test]
async fn doctor_offers_the_data_of_a_removed_service() {
    let f = cluster_with(mounting("group:g")).await;
    let member = VolumeSpec {
        group: "g".into(),
        ..volume_spec("v")
    };
    f.try_create_volume(member).await;
    let record = ClusterVolumeState {
        owner: "old.1".into(),
        ..Default::default()
    };
    let id = f.volume().id;
    let put = |tx: &mut Tx| tx.put_record(&record, &id);
    f.store.update(put).await.unwrap();
    f.add_task("new", "", TaskState::Pending).await;
    let ways = ["--group g", "removed service old", "rm --force v`"];
    f.assert_finding("volume_unavailable", &ways);
}

#[tokio::test]
async fn doctor_names_both_ways_to_free_the_volume_of_a_down_node() {
    let f = cluster_running(mounting("v")).await;
    f.set_node_state("a", Down).await;
    f.stop_task("old").await;
    f.add_task("new", "", TaskState::Pending).await;
    let ways = [
        "`swarmctl node rm --force a`",
        "`swarmctl volume release --node a v`",
    ];
    f.assert_finding("volume_unavailable", &ways);
    f.assert_finding(
        "volume_unavailable",
        &["a, which is down); start or reconnect"],
    );
}

#[tokio::test]
async fn doctor_advises_a_second_user_of_a_volume() {
    let f = cluster_running(mounting("v")).await;
    f.add_task("new", "", TaskState::Pending).await;
    f.assert_finding("volume_unavailable", &["it is in use on a", "group:NAME"]);
}

#[tokio::test]
async fn doctor_reports_an_inherited_volume_without_an_access_mode() {
    let f = Fixture::new();
    f.try_create_volume(volume_spec("v")).await;
    let widen =
        |volume: &mut Volume| mode(volume.spec.as_mut().unwrap()).set_scope(Scope::MultiNode);
    f.change(&f.volume().id, widen).await;
    f.assert_finding("volume_invalid", &["volume v has scope multi"]);
}
