//! Recording, retention, restore and purge of the history.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use prost::Message as _;

use super::*;
use crate::api::admin::history_server::History;
use crate::api::admin::nodes_server::Nodes;
use crate::api::admin::registries_server::Registries;
use crate::api::admin::{
    Actor, CreateLoginRequest, GetHistoryDiffRequest, HistoryPoint, HistoryRecord,
    ListHistoryRequest, LocalVolume, PurgeHistoryRequest, ReleaseVolumeRequest, RemoveLoginRequest,
    RestoreHistoryRequest, RestoreHistoryResponse, VolumeCopy,
};
use crate::api::labels::{HISTORY_BYTES_LABEL, HISTORY_SPECS_LABEL};
use crate::api::naming::{HISTORY_ID_PREFIX, STACK_LABEL};
use crate::api::stack::{is_stopped, set_stopped};
use crate::api::time;
use crate::services::controllers::retention;
use crate::services::leader::reconcile::Reconciler as _;
use crate::services::model::history::{Settings, query};
use crate::services::model::volumes::stored;

const VALUE: &[u8] = b"needle-value";
const DAY: i64 = 86_400;

fn by<T>(user: &str, message: T) -> Request<T> {
    let mut actor = Actor::default();
    (actor.user, actor.node_id) = (user.into(), "m1".into());
    let mut request = Request::new(message);
    request.extensions_mut().insert(actor);
    request
}

fn in_shop(name: &str) -> Option<Annotations> {
    labelled(name, &[(STACK_LABEL, "shop")])
}

fn service_spec(name: &str, image: &str) -> ServiceSpec {
    let mut spec = replicated_spec(name);
    spec.annotations = in_shop(name);
    container_mut(&mut spec).image = image.into();
    spec
}

fn set_auth(spec: &mut ServiceSpec, auth: &str) {
    let registry_auth = auth.to_owned();
    container_mut(spec).pull_options = Some(container_spec::PullOptions { registry_auth });
}

fn at(index: u64) -> Option<HistoryPoint> {
    Some(HistoryPoint { index, time: None })
}

fn shop() -> RestoreHistoryRequest {
    RestoreHistoryRequest {
        stack: "shop".into(),
        ..Default::default()
    }
}

fn steps(response: &RestoreHistoryResponse) -> Vec<String> {
    let steps = response.steps.iter();
    Vec::from_iter(steps.map(|step| format!("{} {}", step.action, step.name)))
}

fn contains(bytes: &[u8], needle: &[u8]) -> bool {
    bytes.windows(needle.len()).any(|window| window == needle)
}

/// Creates, updates or removes the service `name`.
async fn set(
    control: &ControlService,
    user: &str,
    name: &str,
    spec: Option<ServiceSpec>,
) -> String {
    let stored = control
        .store
        .view(|tx| tx.find::<Service>(By::Name(name.into())));
    match (stored.unwrap().pop(), spec) {
        (None, spec) => {
            let request = CreateServiceRequest { spec };
            status_text(&Control::create_service(control, by(user, request)).await)
        }
        (Some(service), None) => {
            let service_id = service.id.clone();
            let request = RemoveServiceRequest { service_id };
            status_text(&Control::remove_service(control, by(user, request)).await)
        }
        (Some(service), spec) => {
            let request = UpdateServiceRequest {
                service_id: service.id.clone(),
                service_version: version_of(&service.meta),
                spec,
                ..Default::default()
            };
            status_text(&Control::update_service(control, by(user, request)).await)
        }
    }
}

impl Fixture {
    async fn set_service(&self, name: &str, spec: Option<ServiceSpec>) {
        assert_eq!(set(&self.control, "alice", name, spec).await, "OK");
    }

    async fn set_image(&self, name: &str, image: &str) -> u64 {
        self.set_service(name, Some(service_spec(name, image)))
            .await;
        self.changes("").await.last().unwrap().index
    }

    /// Returns the records of an object, or of all, oldest first.
    async fn changes(&self, object: &str) -> Vec<HistoryRecord> {
        let request = ListHistoryRequest {
            object: object.into(),
            limit: 1000,
            ..Default::default()
        };
        let response = ok(self.control.list_history(Request::new(request)).await);
        response.records.into_iter().rev().collect()
    }

    async fn verbs(&self, object: &str) -> Vec<String> {
        let records = self.changes(object).await.into_iter();
        records.map(|record| record.verb).collect()
    }

    /// Returns the indexes of a service's records that have a spec, oldest first.
    fn indexes_with_spec(&self, name: &str) -> Vec<u64> {
        let records = self
            .store
            .view(|view| query::records_of(view, "service", name, 1000));
        let mut records = records.unwrap();
        records.retain(|record| !record.object.is_empty());
        records.iter().rev().map(|record| record.index).collect()
    }

    async fn undo(&self, request: RestoreHistoryRequest) -> RestoreHistoryResponse {
        ok(self.control.restore_history(by("bob", request)).await)
    }

    fn service_specs(&self) -> BTreeMap<String, ServiceSpec> {
        let specs = self.all::<Service>().into_iter().map(|s| s.spec().clone());
        BTreeMap::from_iter(specs.map(|spec| (spec.annotations().name.clone(), spec)))
    }

    fn history_holds(&self, needle: &[u8]) -> bool {
        let rows = self.all::<Resource>();
        rows.iter()
            .any(|row| contains(&row.encode_to_vec(), needle))
    }

    async fn sweep_after(&self, seconds: i64, labels: &[(&str, &str)]) {
        let mut cluster = default_cluster();
        cluster.spec.as_mut().unwrap().annotations = labelled("default", labels);
        let (settings, now) = (Settings::of(Some(&cluster)), time::now().seconds + seconds);
        retention::sweep(&self.store, settings, now).await.unwrap();
    }

    /// Deploys a stack with a network, a config of the maximum size, a secret and a service.
    async fn deploy_shop(&self) {
        let spec = Some(NetworkSpec {
            annotations: in_shop("net"),
            ..Default::default()
        });
        let request = by("alice", CreateNetworkRequest { spec });
        ok(Control::create_network(&self.control, request).await);
        let spec = Some(ConfigSpec {
            annotations: in_shop("conf"),
            data: vec![b'x'; 1_023_999],
            ..Default::default()
        });
        let request = by("alice", CreateConfigRequest { spec });
        ok(Control::create_config(&self.control, request).await);
        let spec = Some(SecretSpec {
            annotations: in_shop("key"),
            data: VALUE.into(),
            ..Default::default()
        });
        let request = by("alice", CreateSecretRequest { spec });
        ok(Control::create_secret(&self.control, request).await);
        self.set_service("web", Some(self.web_spec())).await;
    }

    /// Gives the secret `key` new data, as a deploy does.
    async fn change_key(&self, data: &str) {
        let secret = self.key();
        let request = UpdateSecretRequest {
            secret_id: secret.id.clone(),
            secret_version: version_of(&secret.meta),
            spec: Some(SecretSpec {
                data: data.into(),
                ..secret.spec().clone()
            }),
        };
        ok(Control::update_secret(&self.control, by("alice", request)).await);
    }

    fn key(&self) -> Arc<Secret> {
        let found = self.store.view(|tx| tx.find(By::Name("key".into())));
        found.unwrap().remove(0)
    }

    /// Returns the value of the secret that a service mounts, after unused versions are deleted.
    async fn key_of(&self, service: &str) -> Vec<u8> {
        VersionGc::perform(self.store.store(), ()).await.unwrap();
        let spec = self.service_specs().remove(service).unwrap();
        let secret = self.get::<Secret>(&spec.task().container().secrets[0].secret_id);
        secret.unwrap().spec().data.clone()
    }

    /// Returns the spec of the stack's service, with the current IDs of the objects that it uses.
    fn web_spec(&self) -> ServiceSpec {
        fn id<T: StoreObject>(f: &Fixture, name: &str) -> String {
            let found = f.store.view(|tx| tx.find::<T>(By::Name(name.into())));
            found.unwrap()[0].id().to_owned()
        }
        let file = |name: &str| FileTarget {
            name: name.into(),
            ..Default::default()
        };
        let mut spec = service_spec("web", "web:1");
        set_auth(&mut spec, "needle-auth");
        let host = port_config::PublishMode::Host;
        spec.endpoint = spec_with_ports("web", &[port(80, host), port(81, host)]).endpoint;
        task_mut(&mut spec).networks.push(NetworkAttachmentConfig {
            target: id::<Network>(self, "net"),
            ..Default::default()
        });
        container_mut(&mut spec).secrets.push(SecretReference {
            secret_id: id::<Secret>(self, "key"),
            secret_name: "key".into(),
            target: Some(secret_reference::Target::File(file("key"))),
        });
        container_mut(&mut spec).configs.push(ConfigReference {
            config_id: id::<Config>(self, "conf"),
            config_name: "conf".into(),
            target: Some(config_reference::Target::File(file("conf"))),
        });
        spec
    }

    async fn remove_shop(&self) {
        self.set_service("web", None).await;
        let key = By::Name("key".into());
        let secret_id = self.store.view(|tx| tx.find::<Secret>(key)).unwrap()[0]
            .id
            .clone();
        let request = by("alice", RemoveSecretRequest { secret_id });
        ok(Control::remove_secret(&self.control, request).await);
        let config_id = self.all::<Config>()[0].id.clone();
        let request = by("alice", RemoveConfigRequest { config_id });
        ok(Control::remove_config(&self.control, request).await);
        let network_id = self.all::<Network>()[0].id.clone();
        let request = by(
            "alice",
            RemoveNetworkRequest {
                network_id,
                ..Default::default()
            },
        );
        ok(Control::remove_network(&self.control, request).await);
    }
}

#[tokio::test]
async fn job_of_a_release_command_is_neither_recorded_nor_pruned() {
    let f = Fixture::new();
    f.deploy_shop().await;
    let owner = f.all::<Service>().pop().unwrap();
    let job = f.put_owned_job(&owner).await;
    let in_stack = f
        .store
        .view(|view| query::stack_objects::<Service>(view, "shop"));
    assert_eq!(in_stack.unwrap().len(), 1);
    let service_id = owner.id.clone();
    let request = by("alice", RemoveServiceRequest { service_id });
    ok(Control::remove_service(&f.control, request).await);
    assert!(f.all::<Service>().is_empty());
    assert!(!f.history_holds(job.spec().annotations().name.as_bytes()));
}

#[tokio::test]
async fn removed_stack_comes_back_even_if_the_restore_is_interrupted() {
    let f = Fixture::new();
    f.deploy_shop().await;
    f.remove_shop().await;
    let (applied, dry_run) = (f.store.applied(), true);
    let plan = f.undo(RestoreHistoryRequest { dry_run, ..shop() }).await;
    assert_eq!(
        steps(&plan),
        ["create net", "create conf", "create key", "create web"]
    );
    assert_eq!(plan.steps[3].note, "");
    assert_eq!(f.store.applied(), applied);

    for object in ["net", "secret/key"] {
        let (object, stack) = (object.into(), String::new());
        f.undo(RestoreHistoryRequest {
            object,
            stack,
            ..shop()
        })
        .await;
    }
    let rest = f.undo(shop()).await;
    assert_eq!(
        steps(&rest),
        ["keep net", "create conf", "keep key", "create web"]
    );
    assert_eq!(f.service_specs()["web"], f.web_spec());
    assert_eq!(f.all::<Secret>()[0].spec().data, VALUE);
    assert_eq!(f.all::<Config>()[0].spec().data.len(), 1_023_999);
    let last = f.changes("web").await.pop().unwrap();
    assert_eq!(query::actor_text(&last), "bob@m1");
    assert!(last.by_restore);

    let applied = f.store.applied();
    assert_eq!(f.undo(shop()).await.obstacles, [""; 0]);
    assert_eq!(f.store.applied(), applied);
    assert!(f.store.check().unwrap().faults.is_empty());
}

#[tokio::test]
async fn incomplete_restore_names_every_obstacle_and_changes_nothing() {
    let f = Fixture::new();
    f.deploy_shop().await;
    f.remove_shop().await;
    f.sweep_after(DAY + 1, &[]).await;
    let ingress = port_config::PublishMode::Ingress;
    f.put([ingress_network()]).await;
    f.create(spec_with_ports(
        "other",
        &[port(80, ingress), port(81, ingress)],
    ))
    .await;
    let spec = Some(ConfigSpec {
        annotations: named("conf"),
        data: b"other".into(),
        ..Default::default()
    });
    ok(Control::create_config(&f.control, by("eve", CreateConfigRequest { spec })).await);
    let applied = f.store.applied();
    let obstacles = f.undo(shop()).await.obstacles;
    let expected = [
        "secret key: its value is not kept",
        "config conf: the name is taken outside its stack",
        "service web: secret key not found; port '80' is already in use by service 'other'",
    ];
    assert_eq!(obstacles.len(), expected.len(), "{obstacles:?}");
    for (obstacle, expected) in obstacles.iter().zip(expected) {
        assert!(obstacle.starts_with(expected), "{obstacle}");
    }
    assert!(obstacles[2].contains("; port '81' is"), "{obstacles:?}");
    assert_eq!(f.store.applied(), applied);
}

#[tokio::test]
async fn earlier_point_brings_back_its_secret_and_prunes_only_on_request() {
    let f = Fixture::new();
    f.deploy_shop().await;
    let at = at(f.store.applied() - 1);
    f.change_key("second").await;
    f.set_service("web", Some(f.web_spec())).await;
    f.set_image("added", "added:1").await;
    assert_eq!(f.verbs("key").await, ["create", "update"]);
    assert_eq!(f.changes("web").await[1].summary, "secret key");

    let response = f.undo(RestoreHistoryRequest { at, ..shop() }).await;
    assert_eq!(
        steps(&response)[2..],
        ["update key", "update web", "keep added"]
    );
    assert_eq!(f.service_specs()["web"], f.web_spec());
    let current = f.store.view(|tx| tx.find::<Secret>(By::Name("key".into())));
    assert_eq!(current.unwrap()[0].spec().data, VALUE);

    let prune = true;
    let response = f
        .undo(RestoreHistoryRequest {
            at,
            prune,
            ..shop()
        })
        .await;
    assert_eq!(steps(&response)[0], "remove added");
    assert_eq!(Vec::from_iter(f.service_specs().into_keys()), ["web"]);
}

#[tokio::test]
async fn stack_comes_back_with_the_version_that_its_services_used() {
    for is_from_backup in [false, true] {
        let f = Fixture::new();
        f.deploy_shop().await;
        // As after a rollback, the name has new data and the service the old version.
        f.change_key("bad").await;
        let backup = f.store.view(|view| query::select_current(view, "shop"));
        let from_backup = is_from_backup.then_some(backup.unwrap());
        f.remove_shop().await;

        let request = RestoreHistoryRequest {
            from_backup,
            ..shop()
        };
        let response = f.undo(request).await;
        assert_eq!(response.obstacles, [""; 0]);
        assert_eq!(response.steps[1].note, "");
        assert!(response.steps[2].note.contains("earlier version"));
        assert_eq!(f.all::<Secret>()[0].spec().data, VALUE);
        assert_eq!(f.service_specs()["web"], f.web_spec());
    }
}

#[tokio::test]
async fn removed_service_comes_back_with_the_version_that_it_ran_with() {
    let f = Fixture::new();
    f.deploy_shop().await;
    // As after a rollback, the name has new data and the service the old version.
    f.change_key("bad").await;
    for request in [shop(), removal_of("web"), shop()] {
        f.set_service("web", None).await;
        VersionGc::perform(f.store.store(), ()).await.unwrap();
        assert_eq!(f.all::<Secret>().len(), 1);
        let response = f.undo(request.clone()).await;
        assert_eq!(steps(&response), ["create web"]);
        assert_eq!(
            response.steps[0].note,
            "with the earlier version of secret key"
        );
        assert_eq!(f.key_of("web").await, VALUE);
        assert_eq!(f.key().spec().data, b"bad");
        assert_eq!(steps(&f.undo(request).await), ["keep web"]);
    }

    // A day later, the plan says what is lost.
    f.set_service("web", None).await;
    VersionGc::perform(f.store.store(), ()).await.unwrap();
    f.sweep_after(DAY + 1, &[]).await;
    assert!(!f.history_holds(b"needle"));
    assert_eq!(
        f.undo(shop()).await.steps[0].note,
        "with the current secret key; its own is not kept, without its registry credentials"
    );
}

#[tokio::test]
async fn services_of_a_stack_come_back_with_different_versions() {
    let f = Fixture::new();
    f.deploy_shop().await;
    f.change_key("second").await;
    let mut api = f.web_spec();
    (api.annotations, api.endpoint) = (in_shop("api"), None);
    f.set_service("api", Some(api)).await;
    f.set_service("api", None).await;
    f.remove_shop().await;
    assert_eq!(f.undo(shop()).await.obstacles, [""; 0]);
    assert_eq!(f.key_of("web").await, VALUE);
    assert_eq!(f.key_of("api").await, b"second");
}

#[tokio::test]
async fn purge_erases_a_removed_secret_that_a_rollback_would_need() {
    let f = Fixture::new();
    f.deploy_shop().await;
    f.set_image("web", "web:2").await;
    let secret_id = f.key().id.clone();
    ok(Control::remove_secret(&f.control, by("alice", RemoveSecretRequest { secret_id })).await);
    assert_eq!(f.verbs("key").await, ["create", "remove"]);
    assert_eq!(f.all::<Secret>().len(), 1);
    let object = "key".to_owned();
    let purge = f
        .control
        .purge_history(by("bob", PurgeHistoryRequest { object }));
    assert!(!ok(purge.await).still_exists);
    assert!(f.all::<Secret>().is_empty() && !f.history_holds(VALUE));
}

#[tokio::test]
async fn renewals_and_runs_displace_no_spec() {
    let f = Fixture::new();
    let first = f.set_image("web", "web:1").await;
    let mut spec = service_spec("web", "web:2");
    f.set_service("web", Some(spec.clone())).await;
    for number in 0..55 {
        set_auth(&mut spec, &format!("needle-{number}"));
        f.set_service("web", Some(spec.clone())).await;
    }
    let renewal = f.changes("web").await.pop().unwrap();
    assert_eq!(
        (&*renewal.verb, &*renewal.summary),
        ("renew", "credentials")
    );
    // For each run, swarm-cronjob scales down with a label, and up again without it.
    let labels = [(STACK_LABEL, "shop"), ("swarm.cronjob.scaledown", "true")];
    let mut points = Vec::new();
    for run in 1..=34 {
        for (annotations, replicas) in [(labelled("web", &labels), 0), (in_shop("web"), run)] {
            spec.annotations = annotations;
            crate::api::change::rescale(&mut spec, replicas, run);
            f.set_service("web", Some(spec.clone())).await;
        }
        points.push(f.changes("web").await.pop().unwrap().index);
    }
    f.sweep_after(0, &[]).await;
    assert_eq!(f.indexes_with_spec("web").len(), 3);
    assert!(!f.history_holds(b"needle"));

    // The service keeps its credentials and its force counter.
    for (index, image, replicas) in [(points[6], "web:2", 7), (first, "web:1", 1)] {
        let at = at(index);
        let response = f.undo(RestoreHistoryRequest { at, ..shop() }).await;
        assert_eq!(steps(&response), ["update web"]);
        container_mut(&mut spec).image = image.into();
        crate::api::change::rescale(&mut spec, replicas, 34);
        assert_eq!(f.service_specs()["web"], spec);
    }
}

#[tokio::test]
async fn credentials_are_never_shown() {
    let f = Fixture::new();
    f.deploy_shop().await;
    f.remove_shop().await;
    let request = Request::new(GetHistoryDiffRequest {
        object: "web".into(),
        ..Default::default()
    });
    let diff = ok(f.control.get_history_diff(request).await);
    assert!(!contains(&diff.encode_to_vec(), b"needle"));

    let host = "a.example".to_owned();
    let mut stored = Vec::new();
    for password in ["first", "second"] {
        let request = CreateLoginRequest {
            host: host.clone(),
            username: "ada".into(),
            password: password.into(),
        };
        ok(f.control.create_login(by("alice", request)).await);
        stored.push(f.all::<Secret>()[0].spec().data.clone());
    }
    ok(f.control
        .remove_login(by("alice", RemoveLoginRequest { host }))
        .await);
    assert_eq!(
        f.verbs("registry/a.example").await,
        ["create", "update", "remove"]
    );
    assert!(!stored.iter().any(|data| f.history_holds(data)));
}

#[tokio::test(start_paused = true)]
async fn restore_waits_for_a_network_that_is_being_removed() {
    let f = Fixture::new();
    f.deploy_shop().await;
    f.put([node("n1", NodeRole::Worker, node_status::State::Ready)])
        .await;
    let mut stopping = task("t", "removed", "n1", TaskState::Running);
    stopping.spec = f.web_spec().task;
    f.put([stopping]).await;
    f.remove_shop().await;
    let old_id = f.all::<Network>()[0].id.clone();

    let dry_run = true;
    let plan = f.undo(RestoreHistoryRequest { dry_run, ..shop() }).await;
    assert_eq!(plan.obstacles, [""; 0]);
    assert!(plan.steps[0].note.contains("have stopped"));
    let obstacles = f.undo(shop()).await.obstacles;
    assert!(obstacles[0].contains("is being removed"), "{obstacles:?}");

    let delete = async {
        tokio::time::sleep(Duration::from_secs(120)).await;
        let deleted = f.store.update(|tx: &mut Tx| tx.delete::<Network>(&old_id));
        deleted.await.unwrap();
    };
    let (response, ()) = tokio::join!(f.undo(shop()), delete);
    assert_eq!(response.obstacles, [""; 0]);
    assert_eq!(f.service_specs()["web"], f.web_spec());
}

#[tokio::test]
async fn object_older_than_the_history_can_go_back_to_its_first_spec() {
    let f = Fixture::new();
    f.create(service_spec("old", "old:1")).await;
    f.create(service_spec("untouched", "old:1")).await;
    let (before, at) = (f.service_specs(), at(f.store.applied() - 1));
    f.set_image("old", "old:2").await;
    assert_eq!(f.verbs("").await, ["existing", "update"]);
    let prune = true;
    f.undo(RestoreHistoryRequest {
        at,
        prune,
        ..shop()
    })
    .await;
    assert_eq!(f.service_specs(), before);
}

/// Returns a cluster whose history holds [`VALUE`], the value of the secret `key`. That secret was
/// removed a minute less than a day ago, and a day is how long the history keeps such a value.
async fn with_removed_secret() -> Fixture {
    // While the stack exists, the history has neither the secret's value nor the service's registry
    // credential, which is "needle-auth".
    let f = Fixture::new();
    f.deploy_shop().await;
    assert!(!f.history_holds(VALUE) && !f.history_holds(b"needle-auth"));

    f.remove_shop().await;
    f.sweep_after(DAY - 60, &[]).await;
    assert!(f.history_holds(VALUE));
    f
}

#[tokio::test]
async fn value_of_a_removed_secret_is_never_shown_through_the_api() {
    let f = with_removed_secret().await;

    // An offline reader can ask for the value. A diff or a dry run through the API omits it.
    let request = GetHistoryDiffRequest {
        object: "key".into(),
        ..Default::default()
    };
    let offline = f
        .store
        .view(|view| query::diff(view, &request, /* show_secrets */ true));
    assert!(contains(&offline.unwrap().encode_to_vec(), VALUE));
    let diff = ok(f.control.get_history_diff(Request::new(request)).await);
    assert!(!contains(&diff.encode_to_vec(), VALUE));
    let dry_run = RestoreHistoryRequest {
        dry_run: true,
        ..shop()
    };
    assert!(!contains(&f.undo(dry_run).await.encode_to_vec(), VALUE));

    // Nor can a client read the history's rows as resources.
    for row in f.all::<Resource>() {
        let resource_id = row.id.clone();
        let request = Request::new(GetResourceRequest { resource_id });
        assert!(Control::get_resource(&f.control, request).await.is_err());
    }
    let filters = Some(list_resources_request::Filters {
        kind: "swarmmanager.history".into(),
        id_prefixes: vec![HISTORY_ID_PREFIX.into()],
        ..Default::default()
    });
    let request = Request::new(ListResourcesRequest { filters });
    assert!(
        ok(Control::list_resources(&f.control, request).await)
            .resources
            .is_empty()
    );
}

#[tokio::test]
async fn purge_erases_the_value_of_a_removed_secret() {
    let f = with_removed_secret().await;
    let entries_before = f.store.proposer().history().len();

    // Only the record of the purge itself remains.
    let object = "key".to_owned();
    let request = by("bob", PurgeHistoryRequest { object });
    assert!(!ok(f.control.purge_history(request).await).still_exists);
    assert_eq!(f.verbs("key").await, ["purge"]);
    assert!(!f.history_holds(VALUE));

    // The deletion has not written the value to the raft log again.
    let log = f.store.proposer().history().split_off(entries_before);
    assert!(!log.iter().any(|(_, entry)| contains(entry, VALUE)));
}

#[tokio::test]
async fn value_of_a_removed_secret_expires_after_a_day_but_its_records_stay() {
    let f = with_removed_secret().await;
    f.sweep_after(DAY + 1, &[]).await;
    assert!(!f.history_holds(VALUE));
    assert_eq!(f.verbs("key").await, ["create", "remove"]);
}

#[tokio::test]
async fn cluster_and_node_changes_are_recorded_without_keys() {
    let f = Fixture::new();
    let mut cluster = default_cluster();
    cluster.root_ca = Some(RootCa {
        ca_key: b"needle-key".into(),
        ..Default::default()
    });
    f.put([cluster]).await;
    f.put([node("n1", NodeRole::Worker, node_status::State::Down)])
        .await;
    let request = by("alice", ());
    let control = f.control.acting_for(&request).unwrap();
    let change = |tx: &mut Tx| -> ControlResult<()> {
        let mut cluster = fetch::<Cluster>(tx, "cluster")?;
        let root = cluster.root_ca.get_or_insert_default();
        root.join_tokens.get_or_insert_default().worker = "needle-token".into();
        tx.update(cluster)?;
        let mut node = fetch::<Node>(tx, "n1")?;
        let spec = node.spec.get_or_insert_default();
        spec.set_availability(node_spec::Availability::Drain);
        Ok(tx.update(node).map(drop)?)
    };
    control.update(change).await.unwrap();
    assert_eq!(
        f.changes("cluster/default").await[1].summary,
        "new join token"
    );
    assert_eq!(f.changes("n1").await[1].summary, "DRAIN");
    assert!(!f.history_holds(b"needle"));
}

/// Returns a store with the pair `host`, which has no history.
async fn with_pair() -> Fixture {
    let f = Fixture::new();
    let named_node = |id: &str, name: &str, role| {
        let mut node = node(id, role, node_status::State::Down);
        node.description.get_or_insert_default().hostname = name.into();
        node
    };
    let mut swarmd = named_node("m1", "host-swarmd", NodeRole::Manager);
    let mut engine = named_node("e1", "host", NodeRole::Worker);
    crate::api::pair::link(&mut swarmd, &mut engine);
    f.put([swarmd, engine]).await;
    f
}

#[tokio::test]
async fn first_recorded_change_of_a_pair_can_be_its_removal() {
    let f = with_pair().await;
    let control = f.control.acting_for(&by("alice", ())).unwrap();
    let remove = |tx: &mut Tx| -> ControlResult<()> {
        let mut engine = fetch::<Node>(tx, "e1")?;
        crate::api::pair::unlink(&mut engine);
        tx.update(engine)?;
        tx.delete::<Node>("m1")?;
        Ok(tx.delete::<Node>("e1")?)
    };
    control.update(remove).await.unwrap();
    assert_eq!(f.verbs("host").await, ["existing", "remove"]);
}

#[tokio::test]
async fn pair_is_recorded_as_one_node() {
    let f = with_pair().await;
    let control = f.control.acting_for(&by("alice", ())).unwrap();
    let demote = |tx: &mut Tx| -> ControlResult<()> {
        let mut swarmd = fetch::<Node>(tx, "m1")?;
        swarmd
            .spec
            .get_or_insert_default()
            .set_desired_role(NodeRole::Worker);
        tx.update(swarmd)?;
        let engine = fetch::<Node>(tx, "e1")?;
        Ok(tx.update(engine).map(drop)?)
    };
    control.update(demote).await.unwrap();
    let demotion = f.changes("host").await.remove(1);
    assert_eq!(query::actor_text(&demotion), "alice@host");
    assert_eq!(demotion.summary, "WORKER");
    let remove = |tx: &mut Tx| -> ControlResult<()> {
        tx.delete::<Node>("m1")?;
        Ok(tx.delete::<Node>("e1")?)
    };
    control.update(remove).await.unwrap();
    assert_eq!(f.verbs("").await, ["existing", "update", "remove"]);
}

#[tokio::test]
async fn limits_delete_the_oldest_records_and_restores_notice() {
    let f = Fixture::new();
    let first = f.set_image("gone", "gone:1").await;
    f.set_service("gone", None).await;
    let mut indexes = Vec::new();
    for number in 0..6 {
        indexes.push(f.set_image("web", &format!("web:{number}")).await);
    }
    f.sweep_after(0, &[(HISTORY_SPECS_LABEL, "3")]).await;
    assert_eq!(f.indexes_with_spec("web"), indexes[3..]);
    let request = RestoreHistoryRequest {
        at: at(indexes[1]),
        prune: true,
        ..shop()
    };
    assert!(f.undo(request).await.obstacles[0].contains("no spec for that point"));

    f.sweep_after(29 * DAY, &[]).await;
    assert_eq!(f.verbs("gone").await, ["create", "remove"]);
    f.sweep_after(31 * DAY, &[]).await;
    assert_eq!(f.changes("").await, f.changes("web").await);
    let request = by(
        "bob",
        RestoreHistoryRequest {
            at: at(first),
            ..shop()
        },
    );
    let refusal = status_text(&f.control.restore_history(request).await);
    assert!(refusal.contains("complete only from index"), "{refusal}");

    f.sweep_after(0, &[(HISTORY_BYTES_LABEL, "800")]).await;
    assert_eq!(f.changes("").await[0].index, indexes[5]);
    retention::erase_all(&f.store).await.unwrap();
    assert!(f.all::<Resource>().is_empty());
}

#[tokio::test]
async fn many_updates_do_not_displace_the_record_of_an_earlier_one() {
    let f = Fixture::new();
    f.set_image("web", "web:1").await;
    let spec = Some(service_spec("web", "miner:1"));
    assert_eq!(set(&f.control, "eve", "web", spec).await, "OK");
    for number in 0..51 {
        f.set_image("web", &format!("web:{number}")).await;
    }
    let before = f.changes("web").await;
    let rows = f.store.len(crate::storage::Table::Resource);
    f.sweep_after(0, &[]).await;
    assert_eq!(f.changes("web").await, before);
    assert_eq!(query::actor_text(&before[1]), "eve@m1");
    assert_eq!(before[1].summary, "image miner:1");
    assert_eq!(f.indexes_with_spec("web").len(), 50);
    assert_eq!(f.store.len(crate::storage::Table::Resource), rows);
    assert!(f.store.check().unwrap().faults.is_empty());

    let applied = f.store.applied();
    f.sweep_after(0, &[]).await;
    assert_eq!(f.store.applied(), applied);
}

/// Creates and removes configs in the stack `ci`, under `count` different names.
async fn churn_configs(f: &Fixture, count: usize, bytes: usize) {
    for number in 0..count {
        let spec = Some(ConfigSpec {
            annotations: labelled(&format!("ci_{number}"), &[(STACK_LABEL, "ci")]),
            data: vec![b'y'; bytes],
            ..Default::default()
        });
        let request = by("eve", CreateConfigRequest { spec });
        let created = ok(Control::create_config(&f.control, request).await);
        let config_id = created.config.unwrap().id;
        let request = by("eve", RemoveConfigRequest { config_id });
        ok(Control::remove_config(&f.control, request).await);
    }
}

fn history_bytes(f: &Fixture) -> usize {
    f.all::<Resource>()
        .iter()
        .map(|row| row.encoded_len())
        .sum()
}

fn removal_of(object: &str) -> RestoreHistoryRequest {
    RestoreHistoryRequest {
        object: object.into(),
        ..Default::default()
    }
}

#[tokio::test]
async fn flood_of_data_displaces_only_the_oldest_data_of_its_own_stack() {
    let f = Fixture::new();
    f.deploy_shop().await;
    f.remove_shop().await;
    churn_configs(&f, 140, 30_000).await;
    let before = f.changes("").await;
    f.sweep_after(0, &[(HISTORY_BYTES_LABEL, "3000000")]).await;
    assert!((2_800_000..=3_000_000).contains(&history_bytes(&f)));
    assert_eq!(f.changes("").await, before);
    assert_eq!(f.undo(shop()).await.obstacles, [""; 0]);
    assert_eq!(f.all::<Secret>()[0].spec().data, VALUE);
    assert_eq!(f.undo(removal_of("ci_139")).await.obstacles, [""; 0]);
    let obstacles = f.undo(removal_of("ci_0")).await.obstacles;
    assert_eq!(obstacles, ["config ci_0: its value is not kept"]);
}

#[tokio::test]
async fn flood_of_records_ends_only_the_restores_of_its_own_stack() {
    let f = Fixture::new();
    let at = at(f.set_image("web", "web:1").await);
    f.set_image("web", "web:2").await;
    churn_configs(&f, 100, 1).await;
    f.sweep_after(0, &[(HISTORY_BYTES_LABEL, "30000")]).await;
    assert!(history_bytes(&f) <= 30_000);
    assert_eq!(f.verbs("ci_0").await, [""; 0]);
    let response = f.undo(RestoreHistoryRequest { at, ..shop() }).await;
    assert_eq!(steps(&response), ["update web"]);
    // Records leave room for the latest data.
    assert_eq!(f.undo(removal_of("ci_99")).await.obstacles, [""; 0]);

    // The refusal outlasts the stack's own horizon.
    for (seconds, horizons) in [(0, 1), (31 * DAY, 0)] {
        f.sweep_after(seconds, &[]).await;
        let mut rows = f.all::<Resource>();
        rows.retain(|row| row.id.starts_with("history/h/"));
        assert_eq!(rows.len(), horizons);
        let request = RestoreHistoryRequest {
            at,
            stack: "ci".into(),
            ..Default::default()
        };
        let refusal = status_text(&f.control.restore_history(by("bob", request)).await);
        assert!(refusal.contains("complete only from index"), "{refusal}");
    }
}

#[tokio::test]
async fn size_limit_drops_the_specs_that_were_superseded_first() {
    let f = Fixture::new();
    let stable = f.set_image("stable", "stable:1").await;
    let before_mistake = f.set_image("db", "db:1").await;
    for number in 0..20 {
        let mut spec = service_spec("web", &format!("web:{number}"));
        container_mut(&mut spec).env = vec![format!("A={}", "a".repeat(10_000))];
        f.set_service("web", Some(spec)).await;
    }
    let mistake = f.set_image("db", "db:2").await;
    let before = f.changes("").await;
    f.sweep_after(0, &[(HISTORY_BYTES_LABEL, "66000")]).await;
    assert_eq!(f.changes("").await, before);
    assert_eq!(f.indexes_with_spec("web").len(), 5);
    assert_eq!(f.indexes_with_spec("stable"), [stable]);
    assert_eq!(f.indexes_with_spec("db"), [before_mistake, mistake]);
}

#[tokio::test(start_paused = true)]
async fn leader_sweeps_when_the_settings_change_or_records_are_added() {
    let f = Fixture::new();
    f.put([default_cluster()]).await;
    tokio::spawn(retention::sweep_periodically(f.store.store()));
    let count_after_deploys = async |tags: std::ops::Range<u32>| {
        for tag in tags {
            f.set_image("web", &format!("web:{tag}")).await;
        }
        tokio::time::sleep(Duration::from_secs(25)).await;
        f.indexes_with_spec("web").len()
    };
    assert_eq!(count_after_deploys(0..5).await, 5);
    let limit = |tx: &mut Tx| -> ControlResult<()> {
        let mut cluster = fetch::<Cluster>(tx, "cluster")?;
        let spec = cluster.spec.get_or_insert_default();
        spec.annotations = labelled("default", &[(HISTORY_SPECS_LABEL, "2")]);
        Ok(tx.update(cluster).map(drop)?)
    };
    f.store.update(limit).await.unwrap();
    assert_eq!(count_after_deploys(5..5).await, 2);
    assert_eq!(count_after_deploys(5..8).await, 2);
}

#[tokio::test(start_paused = true)]
async fn leader_sweeps_again_when_the_history_refills_to_the_same_length() {
    let f = Fixture::new();
    let mut cluster = default_cluster();
    cluster.spec.as_mut().unwrap().annotations =
        labelled("default", &[(HISTORY_BYTES_LABEL, "3000")]);
    f.put([cluster]).await;
    tokio::spawn(retention::sweep_periodically(f.store.store()));
    for round in 0..2 {
        while let rows @ ..20 = f.all::<Resource>().len() {
            f.set_image("web", &format!("web:{round}.{rows}")).await;
        }
        tokio::time::sleep(Duration::from_secs(12)).await;
        assert!(f.all::<Resource>().len() < 20, "round {round}");
    }
}

#[tokio::test]
async fn release_of_a_volume_is_recorded_once() {
    let f = Fixture::new();
    for slot in [1, 2] {
        let volume = LocalVolume {
            name: "data".into(),
            slot,
            copies: vec![VolumeCopy::default()],
        };
        f.store
            .update(|tx: &mut Tx| stored::put(tx, &volume))
            .await
            .unwrap();
    }
    let request = by(
        "alice",
        ReleaseVolumeRequest {
            name: "data".into(),
            node_id: String::new(),
        },
    );
    ok(Nodes::release_volume(&f.control, request).await);
    assert_eq!(f.verbs("volume/data").await, ["remove"]);
    assert_eq!(query::actor_text(&f.changes("").await[0]), "alice@m1");
}

#[tokio::test]
async fn nothing_is_recorded_while_an_engine_is_a_manager() {
    let f = Fixture::with_options(ControlOptions {
        allow_engine_managers: true,
        ..Default::default()
    });
    f.set_image("web", "web:1").await;
    let mut engine = node("e", NodeRole::Manager, node_status::State::Ready);
    let description = engine.description.get_or_insert_default();
    description.engine.get_or_insert_default().engine_version = "28.0.0".into();
    f.put([engine]).await;
    f.set_image("web", "web:2").await;
    assert_eq!(f.verbs("").await, ["create"]);
}

#[derive(Debug, Clone, Copy)]
enum Operation {
    Deploy(u8),
    Scale(u64),
    Force,
    Remove,
}

impl Operation {
    /// Returns the spec after the operation, and its verb unless it changes nothing.
    fn apply(
        self,
        name: &str,
        old: Option<&ServiceSpec>,
    ) -> (Option<ServiceSpec>, Option<&'static str>) {
        let Some(old) = old else {
            return (Some(service_spec(name, "image:0")), Some("create"));
        };
        let mut new = old.clone();
        let verb = match self {
            Operation::Remove => return (None, Some("remove")),
            Operation::Deploy(tag) => {
                container_mut(&mut new).image = format!("image:{tag}");
                "update"
            }
            Operation::Scale(replicas) => {
                new.mode = Some(service_spec::Mode::Replicated(ReplicatedService {
                    replicas,
                }));
                "scale"
            }
            Operation::Force => {
                task_mut(&mut new).force_update += 1;
                "force"
            }
        };
        let verb = (new != *old).then_some(verb);
        (Some(new), verb)
    }
}

/// Proposes the operations of each round concurrently, one per service. Then the leader fails, and
/// its successor commits the given number of them.
async fn check_against_model(rounds: Vec<(Vec<Operation>, usize)>) {
    let f = Fixture::new();
    let (mut specs, mut log, mut states) = (BTreeMap::new(), Vec::new(), Vec::new());

    for (term, (operations, committed)) in (2..).zip(rounds) {
        f.store.hold();
        let mut calls = Vec::new();
        for (number, operation) in operations.into_iter().enumerate() {
            let (name, user) = (format!("s{number}"), format!("u{term}.{number}"));
            let (spec, verb) = operation.apply(&name, specs.get(&name));
            if number < committed {
                specs.remove(&name);
                specs.extend(spec.clone().map(|spec| (name.clone(), spec)));
                log.extend(verb.map(|verb| format!("{user}@m1 {verb} {name}")));
                states.extend(verb.map(|_| specs.clone()));
            }
            let control = f.control.clone();
            calls.push(tokio::spawn(async move {
                set(&control, &user, &name, spec).await
            }));
            while f.store.proposer().held_count() <= number {
                tokio::task::yield_now().await;
            }
        }

        let mut entries = f.store.lose_leadership();
        entries.truncate(committed);
        f.store.proposer().add_to_history(entries.clone());
        f.store.apply(entries).unwrap();
        for call in calls {
            assert_ne!(call.await.unwrap(), "OK");
        }
        f.store.lead(term);
    }

    f.store.release();
    assert_eq!(f.service_specs(), specs);
    let records = f.changes("").await;
    let line = |r: &HistoryRecord| format!("{} {} {}", query::actor_text(r), r.verb, r.name);
    assert_eq!(Vec::from_iter(records.iter().map(line)), log);

    // A restore leaves the force counter alone.
    let settings = |mut specs: BTreeMap<String, ServiceSpec>| {
        specs
            .values_mut()
            .for_each(|spec| task_mut(spec).force_update = 0);
        specs
    };

    // Drops the specs that newer records repeat.
    f.sweep_after(0, &[]).await;
    for (record, state) in records.iter().zip(states) {
        if !state.is_empty() {
            let (at, prune) = (at(record.index), true);
            let response = f
                .undo(RestoreHistoryRequest {
                    at,
                    prune,
                    ..shop()
                })
                .await;
            assert_eq!(response.obstacles, [""; 0]);
            assert_eq!(settings(f.service_specs()), settings(state));
        }
    }
}

fn rounds() -> impl Strategy<Value = Vec<(Vec<Operation>, usize)>> {
    let operation = prop_oneof![
        (0..3u8).prop_map(Operation::Deploy),
        (0..3u64).prop_map(Operation::Scale),
        Just(Operation::Force),
        Just(Operation::Remove),
    ];
    let round = (prop::collection::vec(operation, 1..4), 0..5usize);
    prop::collection::vec(round, 1..12)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn each_committed_change_is_recorded_once_across_failovers(rounds in rounds()) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(check_against_model(rounds));
    }
}

#[tokio::test]
async fn stop_is_recorded_but_is_no_setting() {
    let f = Fixture::new();
    let first = f.set_image("web", "web:1").await;
    let second = f.set_image("web", "web:2").await;
    let mut stopped = service_spec("web", "web:2");
    set_stopped(&mut stopped, true);
    f.set_service("web", Some(stopped)).await;
    assert_eq!(f.indexes_with_spec("web"), [first, second]);

    f.undo(RestoreHistoryRequest {
        at: at(first),
        ..shop()
    })
    .await;
    let restored = f.all::<Service>().remove(0);
    assert_eq!(restored.spec().task().container().image, "web:1");
    assert!(is_stopped(restored.spec()) && !is_stopped(restored.previous_spec()));
    f.set_image("web", "web:1").await;
    assert_eq!(
        f.verbs("web").await,
        ["create", "update", "stop", "update", "start"]
    );
}
