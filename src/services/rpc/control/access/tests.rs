//! `tests/cluster/api/access.rs` has the attacks that come through the Docker API.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use futures::FutureExt as _;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, Value};
use tonic::Request;

use super::fields::{ALLOWED, Bound, NAME_BYTES};
use super::totals::Total;
use super::*;
use crate::api::admin::Actor;
use crate::api::labels::{MAX_UNAVAILABLE_LABEL, RELEASE_COMMAND_LABEL, SCHEDULE_LABEL};
use crate::api::types::*;
use crate::api::unknown::DESCRIPTORS;
use crate::api::versions::is_hidden;
use crate::raft::MemberView;
use crate::services::model::registries::new_login;
use crate::services::rpc::control::tests::variables::{stack_secret, with_variable};
use crate::services::rpc::control::tests::{
    Control, Fixture, container_mut, default_cluster, labelled, port, replicated_spec, status_text,
    task, task_mut,
};
use crate::storage::AnyObject;

/// The fields that `deploy` may not set. With [`ALLOWED`], this covers every spec field.
const FORBIDDEN: &[&str] = &[
    "AppArmorOpts.mode",
    "ConfigReference.runtime",
    "ContainerSpec.capability_add",
    "Mount.bind_options",
    "NetworkAttachmentConfig.addresses",
    "NetworkAttachmentConfig.driver_attachment_opts",
    "NetworkSpec.ingress",
    "NetworkSpec.network",
    "Privileges.credential_spec",
    "SELinuxContext.disable",
    "SELinuxContext.level",
    "SELinuxContext.role",
    "SELinuxContext.type",
    "SELinuxContext.user",
    "SeccompOpts.mode",
    "SeccompOpts.profile",
    "SecretSpec.driver",
    "TaskSpec.attachment",
    "TaskSpec.generic",
    "TaskSpec.resource_references",
];

/// Returns a path from a spec to each field that allowed fields lead to, by `MESSAGE.FIELD`.
fn paths() -> BTreeMap<String, Vec<FieldDescriptor>> {
    let roots = ["Service", "Secret", "Config", "Network"];
    let root = |name| DESCRIPTORS.get_message_by_name(&format!("docker.swarmkit.v1.{name}Spec"));
    let mut queue = VecDeque::from(roots.map(|name| (root(name).unwrap(), Vec::new())));
    let mut paths = BTreeMap::new();
    while let Some((message, parents)) = queue.pop_front() {
        for field in message.fields() {
            let mut path = parents.clone();
            path.push(field.clone());
            if let Kind::Message(inner) = field.kind()
                && !field.is_map()
                && fields::bound(message.name(), field.name()).is_some()
            {
                queue.push_front((inner, path.clone()));
            }
            paths
                .entry(format!("{}.{}", message.name(), field.name()))
                .or_insert(path);
        }
    }
    paths
}

#[test]
fn every_spec_field_has_a_decision() {
    let mut undecided = paths();
    for (message, field, _) in ALLOWED {
        let name = format!("{message}.{field}");
        assert!(undecided.remove(&name).is_some(), "{name} does not exist");
    }
    let undecided = BTreeSet::from_iter(undecided.keys().map(String::as_str));
    assert_eq!(undecided, BTreeSet::from_iter(FORBIDDEN.iter().copied()));
}

/// Returns values that exceed `bound` by `excess`, one for each way of exceeding it.
fn values(kind: &Kind, bound: Bound, excess: usize) -> Vec<Value> {
    let number = |number: i64| match kind {
        Kind::Int32 => Value::I32(number as i32),
        Kind::Uint32 => Value::U32(number as u32),
        Kind::Uint64 => Value::U64(number as u64),
        Kind::Float => Value::F32(number as f32),
        _ => Value::I64(number),
    };
    match (bound, kind) {
        (Bound::Choice, Kind::Enum(declared)) => {
            let last = declared.values().map(|value| value.number()).max().unwrap();
            vec![Value::EnumNumber(last + excess as i32)]
        }
        (Bound::Choice | Bound::Message, _) if excess > 0 => Vec::new(),
        (Bound::Choice, _) => vec![Value::Bool(true)],
        (Bound::Message, _) => vec![Value::default_value(kind)],
        (Bound::Range(min, max), _) => {
            vec![number(min - excess as i64), number(max + excess as i64)]
        }
        (Bound::Bytes(max), Kind::Bytes) => vec![Value::Bytes(vec![b'x'; max + excess].into())],
        (Bound::Bytes(max), _) => vec![Value::String("x".repeat(max + excess))],
        (Bound::List(max, each), _) => {
            let mut lists = vec![vec![Value::default_value(kind); max + excess]];
            lists.extend(
                values(kind, *each, excess)
                    .into_iter()
                    .map(|item| vec![item]),
            );
            lists.into_iter().map(Value::List).collect()
        }
        (Bound::Map(max, each), _) => {
            let entry = |key: String| (MapKey::String(key), Value::String(String::new()));
            let long_value = values(&Kind::String, *each, excess).remove(0);
            vec![
                Value::Map((0..max + excess).map(|n| entry(n.to_string())).collect()),
                Value::Map([entry("x".repeat(NAME_BYTES + excess))].into()),
                Value::Map([(MapKey::String("x".into()), long_value)].into()),
            ]
        }
    }
}

/// Returns a spec that has only `value`, at the end of `path`.
fn spec_with(path: &[FieldDescriptor], mut value: Value) -> DynamicMessage {
    let (field, rest) = path.split_first().unwrap();
    if !rest.is_empty() {
        value = Value::Message(spec_with(rest, value));
        if field.is_list() {
            value = Value::List(vec![value]);
        }
    }
    let mut message = DynamicMessage::new(field.parent_message().clone());
    message.set_field(field, value);
    message
}

/// Calls a create RPC as the client of the stack `app`, and returns the status text.
macro_rules! create {
    ($fixture:expr, $rpc:ident($request:ident), $spec:expr) => {{
        let request = from_client(&["app"], $request { spec: Some($spec) });
        status_text(&Control::$rpc(&$fixture.control, request).await)
    }};
}

/// These specs are incomplete, so one that is within its bounds gets as far as the validation.
#[tokio::test]
async fn every_field_is_admitted_at_its_bound_and_refused_beyond_it() {
    let (fixture, paths) = (Fixture::new(), paths());
    for &(message, field, bound) in ALLOWED {
        let name = format!("{message}.{field}");
        let path = &paths[&name];
        let refusal = format!("PermissionDenied: role deploy may not use {name} with ");
        for (excess, expected) in [(0, "InvalidArgument: "), (1, refusal.as_str())] {
            for value in values(&path.last().unwrap().kind(), bound, excess) {
                let spec = spec_with(path, value);
                let status = match path[0].parent_message().name() {
                    "ServiceSpec" => deploy(&fixture, spec.transcode_to().unwrap()).await,
                    "SecretSpec" => create!(
                        fixture,
                        create_secret(CreateSecretRequest),
                        spec.transcode_to().unwrap()
                    ),
                    "ConfigSpec" => create!(
                        fixture,
                        create_config(CreateConfigRequest),
                        spec.transcode_to().unwrap()
                    ),
                    _ => create!(
                        fixture,
                        create_network(CreateNetworkRequest),
                        spec.transcode_to().unwrap()
                    ),
                };
                assert!(status.starts_with(expected), "{name} + {excess}: {status}");
            }
        }
    }
}

async fn deploy(fixture: &Fixture, spec: ServiceSpec) -> String {
    create!(fixture, create_service(CreateServiceRequest), spec)
}

fn service(name: &str, edit: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
    let mut spec = replicated_spec(name);
    spec.annotations = labelled(name, &[(STACK_LABEL, "app")]);
    edit(&mut spec);
    spec
}

#[track_caller]
fn assert_refused(status: &str, reason: &str) {
    assert!(
        status.starts_with("PermissionDenied") && status.contains(reason),
        "{status}"
    );
}

#[tokio::test]
async fn lookups_cannot_multiply_a_large_value() {
    let fixture = Fixture::new();
    let repeats_label = service("app_a", |spec| {
        let large = "x".repeat(8000);
        spec.annotations = labelled("app_a", &[(STACK_LABEL, "app"), ("a", &large)]);
        container_mut(spec).env = vec!["A={{.Service.Labels.a}}".into(); 20];
    });
    assert_refused(
        &deploy(&fixture, repeats_label).await,
        "bytes of expanded templates",
    );

    for (name, lookups) in [("app_few", 10), ("app_many", 1000)] {
        let spec = ConfigSpec {
            annotations: labelled(name, &[(STACK_LABEL, "app")]),
            data: r#"{{config "self"}}"#.repeat(lookups).into(),
            templating: Some(Driver::default()),
        };
        fixture
            .put([Config {
                id: name.into(),
                spec: Some(spec),
                ..Default::default()
            }])
            .await;
    }
    let mounting = |name: &str| {
        let file = FileTarget {
            name: "self".into(),
            ..Default::default()
        };
        let reference = ConfigReference {
            config_id: name.into(),
            config_name: name.into(),
            target: Some(config_reference::Target::File(file)),
        };
        service(name, |spec| container_mut(spec).configs.push(reference))
    };
    assert_eq!(deploy(&fixture, mounting("app_few")).await, "OK");
    assert_refused(&deploy(&fixture, mounting("app_many")).await, "in one task");
}

#[tokio::test]
async fn variables_take_only_own_secrets_and_count_as_filled() {
    let fixture = Fixture::new();
    let mut foreign = stack_secret("bank_key", b"\0");
    foreign.spec.get_or_insert_default().annotations =
        labelled("bank_key", &[(STACK_LABEL, "bank")]);
    fixture
        .put([stack_secret("app_key", &b"x".repeat(100_000)), foreign])
        .await;
    let variable = r#"A={{secret "db"}}{{.Node.Labels.a}}{{.Node.Addr}}"#;
    let spec = with_variable("app_a", "bank_key", variable);
    assert_refused(&deploy(&fixture, spec).await, "secret bank_key: its label");

    let mut spec = with_variable("app_a", "app_key", variable);
    container_mut(&mut spec).env.push(variable.into());
    assert_refused(&deploy(&fixture, spec).await, "variables filled in");

    let page = Config {
        id: "app_page".into(),
        spec: Some(ConfigSpec {
            annotations: labelled("app_page", &[(STACK_LABEL, "app")]),
            data: r#"{{env "A"}}"#.repeat(100).into(),
            templating: Some(Driver::default()),
        }),
        ..Default::default()
    };
    fixture.put([page]).await;
    let mut spec = with_variable("app_a", "app_key", variable);
    container_mut(&mut spec).configs.push(ConfigReference {
        config_id: "app_page".into(),
        ..Default::default()
    });
    assert_refused(&deploy(&fixture, spec).await, "in one task");

    for (name, expected) in [("app_a", "OK"), ("app_b", "task specs in stack app")] {
        let mut spec = with_variable(name, "app_key", variable);
        scale(&mut spec, 100);
        let status = deploy(&fixture, spec).await;
        assert!(status.contains(expected), "{status}");
    }
}

#[tokio::test]
async fn concurrent_writes_cannot_exceed_the_totals_of_a_stack() {
    let fixture = Fixture::new();
    let large = |number: usize| service(&format!("app_{number}"), |spec| scale(spec, 1000));
    let writes = (0..8).map(|number| deploy(&fixture, large(number)));
    futures::future::join_all(writes).await;
    let services = fixture.all::<Service>();
    assert_eq!(services.len(), 5);
    assert_refused(
        &deploy(&fixture, large(8)).await,
        "6000 tasks in stack app: the limit is 5000",
    );

    let service_id = services[0].id.clone();
    let remove = from_client(&["app"], RemoveServiceRequest { service_id });
    Control::remove_service(&fixture.control, remove)
        .await
        .unwrap();
    assert_eq!(deploy(&fixture, large(8)).await, "OK");
}

fn scale(spec: &mut ServiceSpec, replicas: u64) {
    spec.mode = Some(service_spec::Mode::Replicated(ReplicatedService {
        replicas,
    }));
}

fn mount_volumes(spec: &mut ServiceSpec, count: usize) {
    let mount = |number| Mount {
        r#type: mount::Type::Volume.into(),
        source: format!("app_{number}"),
        target: format!("/{number}"),
        ..Default::default()
    };
    container_mut(spec).mounts = (0..count).map(mount).collect();
}

async fn redeploy(fixture: &Fixture, spec: ServiceSpec) -> String {
    let mut services = fixture.all::<Service>().into_iter();
    let stored = services.find(|it| it.spec().annotations().name == spec.annotations().name);
    let stored = stored.unwrap();
    let update = UpdateServiceRequest {
        service_id: stored.id.clone(),
        service_version: stored.meta().version,
        spec: Some(spec),
        ..Default::default()
    };
    status_text(&Control::update_service(&fixture.control, from_client(&["app"], update)).await)
}

#[test]
fn previous_spec_counts_towards_the_totals() {
    let large = service("app_a", |spec| {
        container_mut(spec).env = vec!["x".repeat(1000); 100];
        mount_volumes(spec, 10);
    });
    let shrunk = Service {
        spec: Some(service("app_a", |_| {})),
        previous_spec: Some(large),
        ..Default::default()
    };
    let amounts = BTreeMap::from_iter(totals::amounts(&AnyObject::Service(shrunk.into())));
    assert!(amounts[&Total::TaskBytes] > 100_000);
    assert_eq!(amounts[&Total::Names], 10);
}

#[tokio::test]
async fn spec_that_a_failed_update_would_restore_counts_in_full() {
    use update_config::FailureAction;
    for (action, expected) in [
        (FailureAction::Pause, "OK"),
        (FailureAction::Rollback, "6000 tasks in stack app"),
    ] {
        let fixture = Fixture::new();
        for name in ["app_a", "app_b", "app_c", "app_d", "app_e"] {
            let large = service(name, |spec| scale(spec, 1000));
            assert_eq!(deploy(&fixture, large).await, "OK");
        }
        let small = service("app_a", |spec| {
            scale(spec, 0);
            let update = spec.update.get_or_insert_default();
            update.set_failure_action(action);
        });
        assert_eq!(redeploy(&fixture, small).await, "OK");
        let status = deploy(&fixture, service("app_f", |spec| scale(spec, 1000))).await;
        assert!(status.contains(expected), "{status}");
    }
}

#[tokio::test]
async fn services_cannot_take_turns_at_leaving_large_tasks_behind() {
    let fixture = Fixture::new();
    let large = |name: &str| {
        service(name, |spec| {
            scale(spec, 60);
            container_mut(spec).env = vec!["x".repeat(1000); 120];
        })
    };
    for name in ["app_a", "app_b"] {
        assert_eq!(deploy(&fixture, large(name)).await, "OK");
        let small = service(name, |spec| scale(spec, 60));
        assert_eq!(redeploy(&fixture, small).await, "OK");
    }
    assert_refused(&deploy(&fixture, large("app_c")).await, "largest so far");

    let service_id = fixture.all::<Service>()[0].id.clone();
    let remove = from_client(&["app"], RemoveServiceRequest { service_id });
    Control::remove_service(&fixture.control, remove)
        .await
        .unwrap();
    assert_eq!(deploy(&fixture, large("app_c")).await, "OK");
}

#[test]
fn amounts_in_text_are_bounded() {
    for (key, value, is_allowed) in [
        ("max-file", "1000", true),
        ("max-file", "+1001", false),
        ("max-buffer-size", "4m", true),
        ("max-buffer-size", "64 MiB", true),
        ("max-buffer-size", "0.1g", false),
        ("max-buffer-size", "1t", false),
        ("max-buffer-size", "1e12", false),
        ("max-buffer-size", "0x1p40", false),
    ] {
        let spec = service("app_a", |spec| {
            let driver = task_mut(spec).log_driver.get_or_insert_default();
            driver.options.insert(key.into(), value.into());
        });
        assert_eq!(cost::check(&spec).is_ok(), is_allowed, "{key}={value}");
    }
    for (subnet, is_allowed) in [("fd00::/48", true), ("fc00::/7", false)] {
        let mut spec = NetworkSpec::default();
        spec.ipam.get_or_insert_default().configs.push(IpamConfig {
            subnet: subnet.into(),
            ..Default::default()
        });
        assert_eq!(cost::check(&spec).is_ok(), is_allowed, "{subnet}");
    }
}

#[tokio::test]
async fn stack_gets_no_new_tasks_while_too_many_are_stopping() {
    let fixture = Fixture::new();
    let large = service("app_a", |spec| {
        container_mut(spec).env = vec!["x".repeat(1000); 120]
    });
    assert_eq!(deploy(&fixture, large).await, "OK");
    let service_id = fixture.all::<Service>()[0].id.clone();
    let stopping = |number: usize| Task {
        desired_state: TaskState::Remove.into(),
        ..task(&format!("t{number}"), &service_id, "n", TaskState::Running)
    };
    fixture.put(Vec::from_iter((0..68).map(stopping))).await;
    let remove = from_client(&["app"], RemoveServiceRequest { service_id });
    Control::remove_service(&fixture.control, remove)
        .await
        .unwrap();

    let status = deploy(&fixture, service("app_b", |_| {})).await;
    assert!(status.contains("have not stopped yet"), "{status}");
    assert_eq!(
        deploy(&fixture, service("app_b", |spec| scale(spec, 0))).await,
        "OK"
    );
    let remove = Request::new(RemoveTaskRequest {
        task_id: "t0".into(),
    });
    Control::remove_task(&fixture.control, remove)
        .await
        .unwrap();
    assert_eq!(redeploy(&fixture, service("app_b", |_| {})).await, "OK");
}

#[tokio::test]
async fn small_writes_are_paced_by_the_tasks_that_they_can_replace() {
    let fixture = Fixture::new();
    let spec = service("app_a", |spec| scale(spec, 1000));
    assert_eq!(deploy(&fixture, spec.clone()).await, "OK");
    let share = fixture.control.shares.of("");
    for _ in 0..100 {
        if share.wait_for_pace().now_or_never().is_none() {
            return;
        }
        assert_eq!(redeploy(&fixture, spec.clone()).await, "OK");
    }
    panic!("no write has to wait");
}

#[tokio::test]
async fn configured_ports_of_the_cluster_are_reserved() {
    let fixture = Fixture::new();
    fixture
        .put([Cluster {
            vxlanudp_port: 7789,
            ..default_cluster()
        }])
        .await;
    let manager = MemberView {
        node_id: "m1".into(),
        addr: "[fd00::1]:4242".into(),
        ..Default::default()
    };
    *fixture.group.members.lock() = Some(vec![manager]);
    let registries = [
        "127.0.0.1:5000",
        "node1:5001",
        "[fd00::1]:5002",
        "docker.io",
    ];
    let logins = registries.map(|registry| new_login(registry, "user", "password"));
    fixture.put(logins).await;
    let publishing = |number| {
        let ports = vec![port(number, port_config::PublishMode::Host)];
        service("app_a", |spec| {
            spec.endpoint.get_or_insert_default().ports = ports
        })
    };
    for number in [7789, 4242, 5000, 5001, 5002] {
        assert_refused(
            &deploy(&fixture, publishing(number)).await,
            "reserved for the hosts",
        );
    }
    assert_eq!(deploy(&fixture, publishing(443)).await, "OK");
    fixture
        .put([new_login("192.0.2.1", "user", "password")])
        .await;
    assert_refused(
        &redeploy(&fixture, publishing(80)).await,
        "reserved for the hosts",
    );
}

/// The service is stored as an earlier version did, and the index is loaded only after its removal.
#[tokio::test]
async fn volume_with_options_is_remembered_beyond_its_service() {
    let mounting = |source: &str, options: &[&str]| {
        let mut mount = Mount {
            source: source.into(),
            target: "/data".into(),
            ..Default::default()
        };
        mount.set_type(mount::Type::Volume);
        let volume = mount.volume_options.get_or_insert_default();
        let options = options.iter().map(|key| (key.to_string(), "/".to_owned()));
        volume.driver_config.get_or_insert_default().options = options.collect();
        service("app_db", |spec| container_mut(spec).mounts.push(mount))
    };
    for source in [
        "app_db1",
        "{{ .Service.Name }}{{.Task.Slot}}",
        "{{print .Service.Name 1}}",
    ] {
        let fixture = Fixture::new();
        let spec = Some(mounting(source, &["device"]));
        fixture
            .put([Service {
                id: "s".into(),
                spec,
                ..Default::default()
            }])
            .await;
        let remove = Request::new(RemoveServiceRequest {
            service_id: "s".into(),
        });
        Control::remove_service(&fixture.control, remove)
            .await
            .unwrap();
        for name in ["app_db1", "app_db{{.Task.Slot}}"] {
            assert_refused(
                &deploy(&fixture, mounting(name, &[])).await,
                "mounted with driver options",
            );
        }
    }
}

#[tokio::test]
async fn service_beyond_a_bound_can_be_brought_within_it() {
    let fixture = Fixture::new();
    let constraints = vec!["node.role==worker".to_owned(); 100];
    let large = service("app_a", |spec| {
        task_mut(spec).placement.get_or_insert_default().constraints = constraints
    });
    fixture.create(large).await;
    assert_eq!(redeploy(&fixture, service("app_a", |_| {})).await, "OK");
}

#[tokio::test]
async fn removed_config_stays_for_the_rollback_of_a_completed_update() {
    let fixture = Fixture::new();
    let mut config = Config {
        id: "c".into(),
        ..Default::default()
    };
    config.spec.get_or_insert_default().annotations = of_stack("app");
    fixture.put([config]).await;
    let reference = ConfigReference {
        config_id: "c".into(),
        ..Default::default()
    };
    let previous = service("app_a", |spec| container_mut(spec).configs.push(reference));
    let mut updated = Service {
        id: "s".into(),
        spec: Some(service("app_a", |_| {})),
        previous_spec: Some(previous),
        ..Default::default()
    };
    let status = updated.update_status.get_or_insert_default();
    status.set_state(update_status::UpdateState::Completed);
    fixture.put([updated]).await;

    let config_id = "c".to_owned();
    let remove = from_client(&["app"], RemoveConfigRequest { config_id });
    Control::remove_config(&fixture.control, remove)
        .await
        .unwrap();
    let hidden = fixture.get::<Config>("c").unwrap();
    let labels = &hidden.spec().annotations().labels;
    assert!(is_hidden(labels));
}

fn of_stack(stack: &str) -> Option<Annotations> {
    Some(Annotations {
        name: "app_settings".into(),
        labels: [(STACK_LABEL.to_owned(), stack.to_owned())].into(),
        ..Default::default()
    })
}

fn from_client<T>(stacks: &[&str], message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(Actor {
        scope: Some(Scope {
            stacks: stacks.iter().map(ToString::to_string).collect(),
            ..Default::default()
        }),
        ..Default::default()
    });
    request
}

#[tokio::test]
async fn client_may_deploy_a_release_command_and_remove_its_job_with_the_service() {
    let fixture = Fixture::new();
    let mut spec = replicated_spec("app_web");
    let labels = [
        (crate::api::naming::STACK_LABEL, "app"),
        (RELEASE_COMMAND_LABEL, "migrate"),
    ];
    spec.annotations = labelled("app_web", &labels);
    let status = create!(fixture, create_service(CreateServiceRequest), spec);
    let web = fixture.all::<Service>().pop().expect(&status);
    fixture.put_owned_job(&web).await;
    for (stack, left) in [("shop", 2), ("app", 0)] {
        let service_id = web.id.clone();
        let request = from_client(&[stack], RemoveServiceRequest { service_id });
        let status = status_text(&Control::remove_service(&fixture.control, request).await);
        assert_eq!(fixture.all::<Service>().len(), left, "{status}");
    }
}

/// The object may have changed hands since the Docker API looked at it.
#[tokio::test]
async fn transaction_checks_the_stored_and_the_new_label() {
    for (stacks, stored, new, is_allowed) in [
        (&["app"][..], "app", "app", true),
        (&["app"], "shop", "app", false),
        (&["app"], "app", "shop", false),
        (&["app", "shop"], "app", "shop", true),
        (&[], "app", "app", false),
    ] {
        let fixture = Fixture::new();
        let spec = |stack| ConfigSpec {
            annotations: of_stack(stack),
            data: b"x".to_vec(),
            ..Default::default()
        };
        let config = Config {
            id: "c".into(),
            spec: Some(spec(stored)),
            ..Default::default()
        };
        fixture.put([config]).await;
        let before = fixture.get::<Config>("c").unwrap();
        let update = UpdateConfigRequest {
            config_id: "c".into(),
            config_version: before.meta().version,
            spec: Some(spec(new)),
        };
        let result = Control::update_config(&fixture.control, from_client(stacks, update)).await;
        let status = status_text(&result);
        let expected = if is_allowed { "OK" } else { "PermissionDenied" };
        assert!(status.starts_with(expected), "{stored} {new}: {status}");
        assert_eq!(fixture.get::<Config>("c") != Some(before), is_allowed);

        let remove = RemoveConfigRequest {
            config_id: "c".into(),
        };
        let result = Control::remove_config(&fixture.control, from_client(stacks, remove)).await;
        assert_eq!(result.is_ok(), stacks.contains(&stored));
    }
}

mod integration {
    use super::*;

    /// Each kind of service is harmless alone.
    #[tokio::test]
    #[ignore = "heavy: make test-integration"]
    async fn services_that_are_costly_together_are_limited() {
        type Edit = fn(&mut ServiceSpec);
        let keeps_attempts: Edit = |spec| {
            scale(spec, 20);
            task_mut(spec).restart.get_or_insert_default().max_attempts = 1_000_000;
        };
        let has_empty_items: Edit = |spec| {
            scale(spec, 100);
            container_mut(spec).env = vec![String::new(); 1024];
        };
        let has_many_mounts: Edit = |spec| {
            scale(spec, 50);
            mount_volumes(spec, 16);
        };
        let has_many_aliases: Edit = |spec| {
            let attachment = NetworkAttachmentConfig {
                target: "net".into(),
                aliases: vec!["a".into(); 32],
                ..Default::default()
            };
            task_mut(spec).networks = vec![attachment; 32];
        };
        let runs_every_second: Edit = |spec| {
            spec.mode = Some(service_spec::Mode::ReplicatedJob(Default::default()));
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert(SCHEDULE_LABEL.into(), "CRON_TZ=UTC * * * * * *".into());
        };
        let is_global: Edit = |spec| {
            spec.mode = Some(service_spec::Mode::Global(GlobalService {}));
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert(MAX_UNAVAILABLE_LABEL.into(), "1".into());
        };
        let shares_volume: Edit = |spec| mount_volumes(spec, 1);
        for (edit, admitted, reason) in [
            (keeps_attempts, 2, "RestartPolicy.max_attempts"),
            (has_empty_items, 2, "bytes of service and task specs"),
            (has_many_mounts, 2, "mounts of named volumes"),
            (has_many_aliases, 15, "DNS names"),
            (runs_every_second, 8, "schedules with seconds"),
            (is_global, 100, "5050 tasks"),
            (shares_volume, 64, "the limit is 64 services"),
        ] {
            let fixture = Fixture::new();
            let mut network = Network {
                id: "net".into(),
                ..Default::default()
            };
            network.spec.get_or_insert_default().annotations = of_stack("app");
            fixture.put([network]).await;
            for number in 0..admitted {
                let status = deploy(&fixture, service(&format!("app_{number}"), edit)).await;
                assert_eq!(status, "OK", "{reason}");
            }
            assert_refused(&deploy(&fixture, service("app_last", edit)).await, reason);
        }
    }
}
