//! Validation of service specs.

use prost_types::{Any, Duration};
use service_spec::Mode;

use super::*;
use crate::api::generic;

/// A malformed duration: protobuf requires both fields to have the same sign.
const MIXED_SIGN_DURATION: Duration = Duration {
    seconds: 1,
    nanos: -1,
};

fn seconds(seconds: i64) -> Option<Duration> {
    Some(Duration { seconds, nanos: 0 })
}

/// Modifies a valid spec, tries to create the service and returns the status text.
pub(super) async fn create_modified(
    env: &Fixture,
    change: impl FnOnce(&mut ServiceSpec),
) -> String {
    let mut spec = replicated_spec("web");
    change(&mut spec);
    let outcome = env.try_create(spec).await;
    if outcome == "OK" {
        let id = env.all::<Service>()[0].id.clone();
        let request = Request::new(RemoveServiceRequest { service_id: id });
        ok(Control::remove_service(&env.control, request).await);
    }
    assert!(env.all::<Service>().is_empty(), "nothing is left behind");
    outcome
}

/// A change to a valid spec, and the expected prefix of the status text.
pub(super) type Case = (fn(&mut ServiceSpec), &'static str);

/// Tries to create a service for each case and asserts the resulting status.
pub(super) async fn assert_create_outcomes(env: &Fixture, cases: &[Case]) {
    for (index, (change, expected)) in cases.iter().enumerate() {
        let outcome = create_modified(env, *change).await;
        assert!(
            outcome.starts_with(expected),
            "case {index}: {outcome}\nexpected: {expected}"
        );
    }
}

fn limits(spec: &mut ServiceSpec) -> &mut Resources {
    task_mut(spec)
        .resources
        .get_or_insert_default()
        .limits
        .get_or_insert_default()
}

fn reservations(spec: &mut ServiceSpec) -> &mut Resources {
    task_mut(spec)
        .resources
        .get_or_insert_default()
        .reservations
        .get_or_insert_default()
}

fn restart(spec: &mut ServiceSpec) -> &mut RestartPolicy {
    task_mut(spec).restart.get_or_insert_default()
}

fn health(spec: &mut ServiceSpec) -> &mut HealthConfig {
    container_mut(spec).healthcheck.get_or_insert_default()
}

fn update(spec: &mut ServiceSpec) -> &mut UpdateConfig {
    spec.update.get_or_insert_default()
}

fn rollback(spec: &mut ServiceSpec) -> &mut UpdateConfig {
    spec.rollback.get_or_insert_default()
}

fn set_replicas(spec: &mut ServiceSpec, replicas: u64) {
    spec.mode = Some(Mode::Replicated(ReplicatedService { replicas }));
}

fn set_replicated_job(spec: &mut ServiceSpec, max_concurrent: u64, total_completions: u64) {
    spec.mode = Some(Mode::ReplicatedJob(ReplicatedJob {
        max_concurrent,
        total_completions,
    }));
}

fn set_mounts(spec: &mut ServiceSpec, targets: &[&str]) {
    container_mut(spec).mounts = targets
        .iter()
        .map(|target| Mount {
            target: (*target).into(),
            ..Default::default()
        })
        .collect();
}

fn constrain(spec: &mut ServiceSpec, constraint: &str) {
    task_mut(spec).placement = Some(Placement {
        constraints: strings(&[constraint]),
        ..Default::default()
    });
}

fn set_generic_runtime(spec: &mut ServiceSpec, kind: &str, payload: Option<(&str, &[u8])>) {
    task_mut(spec).runtime = Some(task_spec::Runtime::Generic(GenericRuntimeSpec {
        kind: kind.into(),
        payload: payload.map(|(type_url, value)| Any {
            type_url: type_url.into(),
            value: value.into(),
        }),
    }));
}

#[tokio::test]
async fn spec_is_required() {
    let env = Fixture::new();
    let request = Request::new(CreateServiceRequest { spec: None });
    let result = Control::create_service(&env.control, request).await;
    assert_eq!(status_text(&result), "InvalidArgument: invalid argument");
}

#[tokio::test]
async fn name_must_be_a_dns_label() {
    let env = Fixture::new();
    let cases: &[Case] = &[
        (
            |s| s.annotations = None,
            "InvalidArgument: meta: name must be provided",
        ),
        (
            |s| s.annotations = named(""),
            "InvalidArgument: meta: name must be provided",
        ),
        (
            |s| s.annotations = named("_web"),
            "InvalidArgument: name must be valid as a DNS name",
        ),
        (
            |s| s.annotations = named("we.b"),
            "InvalidArgument: name must be valid as a DNS name",
        ),
        (
            |s| s.annotations = named(&"w".repeat(64)),
            "InvalidArgument: name must be 63 char",
        ),
        (|s| s.annotations = named(&"w".repeat(63)), "OK"),
    ];
    assert_create_outcomes(&env, cases).await;
}

#[tokio::test]
async fn resources_are_validated() {
    let env = Fixture::new();
    let cases: &[Case] = &[
        (|_| {}, "OK"),
        (
            |s| limits(s).nano_cpus = 500_000,
            "InvalidArgument: invalid cpu value 0.0005 in the limits",
        ),
        (
            |s| reservations(s).nano_cpus = -1,
            "InvalidArgument: invalid cpu value",
        ),
        (|s| limits(s).nano_cpus = 1_000_000, "OK"),
        (
            |s| limits(s).memory_bytes = 1,
            "InvalidArgument: invalid memory value 1 in the limits",
        ),
        (
            |s| reservations(s).memory_bytes = -1,
            "InvalidArgument: invalid memory value -1 in the res",
        ),
        (|s| reservations(s).memory_bytes = 4 * 1_048_576, "OK"),
        (
            |s| reservations(s).generic = vec![generic::discrete("gpu", 1)],
            "OK",
        ),
        (
            |s| reservations(s).generic = vec![generic::discrete("gpu", -1)],
            "InvalidArgument: resources: the amount of 'gpu' is negative",
        ),
        // An update or restart puts two specs in one log entry, so each may use under half of it.
        (
            |s| container_mut(s).env = vec!["x".repeat(800_000)],
            "InvalidArgument: the service spec has 800",
        ),
        (|s| container_mut(s).env = vec!["x".repeat(700_000)], "OK"),
        (
            |s| limits(s).generic = vec![generic::discrete("gpu", -1)],
            "InvalidArgument: resources: ",
        ),
        (
            |s| reservations(s).generic = vec![generic::discrete("gpu", -1)],
            "InvalidArgument: resources: ",
        ),
    ];
    assert_create_outcomes(&env, cases).await;
}

#[tokio::test]
async fn restart_policy_and_constraints_are_validated() {
    let env = Fixture::new();
    let cases: &[Case] = &[
        (
            |s| restart(s).delay = seconds(-1),
            "InvalidArgument: TaskSpec: restart-delay cannot be negative",
        ),
        (
            |s| restart(s).window = seconds(-1),
            "InvalidArgument: TaskSpec: restart-window cannot be neg",
        ),
        (
            |s| restart(s).delay = Some(MIXED_SIGN_DURATION),
            "InvalidArgument: TaskSpec: restart-delay: ",
        ),
        (
            |s| restart(s).condition = 7,
            "InvalidArgument: restart condition: unknown value 7",
        ),
        (|s| restart(s).delay = seconds(0), "OK"),
        (
            |s| constrain(s, "node.role = manager"),
            "InvalidArgument: constraint expected one operator",
        ),
        (
            |s| constrain(s, "1node==a"),
            "InvalidArgument: key '1node' is invalid",
        ),
        (|s| constrain(s, "node.role == manager"), "OK"),
    ];
    assert_create_outcomes(&env, cases).await;
}

#[tokio::test]
async fn update_and_rollback_configs_are_validated() {
    let env = Fixture::new();
    let cases: &[Case] = &[
        (
            |s| update(s).delay = seconds(-1),
            "InvalidArgument: TaskSpec: update-delay cannot be negative",
        ),
        (
            |s| update(s).monitor = seconds(-1),
            "InvalidArgument: TaskSpec: update-monitor cannot be neg",
        ),
        (
            |s| update(s).monitor = Some(MIXED_SIGN_DURATION),
            "InvalidArgument: TaskSpec: update-monitor: ",
        ),
        (
            |s| update(s).max_failure_ratio = 1.1,
            "InvalidArgument: TaskSpec: update-maxfailureratio",
        ),
        (
            |s| update(s).max_failure_ratio = -0.1,
            "InvalidArgument: TaskSpec: update-maxfailureratio",
        ),
        (
            |s| update(s).max_failure_ratio = f32::NAN,
            "InvalidArgument: TaskSpec: update-maxfail",
        ),
        (
            |s| update(s).order = 5,
            "InvalidArgument: update order: unknown value 5",
        ),
        (|s| update(s).max_failure_ratio = 1.0, "OK"),
        (
            |s| rollback(s).delay = seconds(-1),
            "InvalidArgument: TaskSpec: rollback-delay cannot be neg",
        ),
        (
            |s| rollback(s).max_failure_ratio = 2.0,
            "InvalidArgument: TaskSpec: rollback-maxfailure",
        ),
    ];
    assert_create_outcomes(&env, cases).await;
}

#[tokio::test]
async fn mode_is_required_and_its_counts_are_non_negative() {
    let env = Fixture::new();
    let cases: &[Case] = &[
        (
            |s| s.mode = None,
            "InvalidArgument: service mode must be set",
        ),
        (
            |s| set_replicas(s, -4i64 as u64),
            "InvalidArgument: Number of replicas must be non-negative",
        ),
        (|s| set_replicas(s, 0), "OK"),
        (
            |s| set_replicated_job(s, -1i64 as u64, 1),
            "InvalidArgument: Maximum concurrent jobs must",
        ),
        (
            |s| set_replicated_job(s, 1, -1i64 as u64),
            "InvalidArgument: Total completed jobs must",
        ),
        (|s| set_replicated_job(s, 1, 1), "OK"),
        (|s| s.mode = Some(Mode::Global(GlobalService {})), "OK"),
        (|s| s.mode = Some(Mode::GlobalJob(GlobalJob {})), "OK"),
    ];
    assert_create_outcomes(&env, cases).await;
}

#[tokio::test]
async fn jobs_have_no_update_config() {
    let env = Fixture::new();
    let rejected = "InvalidArgument: job-mode services may not have an update config";
    for mode in [job("job").mode, Some(Mode::GlobalJob(GlobalJob {}))] {
        let spec = ServiceSpec {
            update: Some(UpdateConfig::default()),
            mode,
            ..replicated_spec("job")
        };
        assert_eq!(env.try_create(spec).await, rejected);
    }
}

#[tokio::test]
async fn container_spec_is_validated() {
    let env = Fixture::new();
    let cases: &[Case] = &[
        (
            |s| s.task = None,
            "InvalidArgument: TaskSpec: missing runtime",
        ),
        (
            |s| task_mut(s).runtime = None,
            "InvalidArgument: TaskSpec: missing runtime",
        ),
        (
            |s| container_mut(s).image.clear(),
            "InvalidArgument: ContainerSpec: image reference must be",
        ),
        (
            |s| container_mut(s).image = "busybox###".into(),
            "InvalidArgument: ContainerSpec: \"busybox###\" is not a valid repository/tag",
        ),
        (|s| container_mut(s).image = "host:5000/a/b:1".into(), "OK"),
        (|s| set_mounts(s, &["/a", "/b"]), "OK"),
        (
            |s| set_mounts(s, &["/a", "/a"]),
            "InvalidArgument: ContainerSpec: duplicate mount point: /a",
        ),
        (
            |s| set_mounts(s, &["/{{.Service.Name}}", "/web"]),
            "InvalidArgument: ContainerSpec: duplicate mount point: /web",
        ),
        (
            |s| task_mut(s).runtime = Some(task_spec::Runtime::Attachment(Default::default())),
            "Unimplemented: RuntimeSpec: ",
        ),
    ];
    assert_create_outcomes(&env, cases).await;
}

#[tokio::test]
async fn health_check_is_validated() {
    let env = Fixture::new();
    let cases: &[Case] = &[
        (
            |s| health(s).interval = seconds(-1),
            "InvalidArgument: ContainerSpec: Interval in HealthConfig",
        ),
        (
            |s| health(s).timeout = seconds(-1),
            "InvalidArgument: ContainerSpec: Timeout in HealthConfig",
        ),
        (
            |s| {
                health(s).start_period = Some(Duration {
                    seconds: 0,
                    nanos: 999_999,
                })
            },
            "InvalidArgument: ContainerSpec: StartPeriod in HealthConfig cannot be less than one mill",
        ),
        (
            |s| health(s).start_interval = Some(MIXED_SIGN_DURATION),
            "InvalidArgument: ContainerSpec: StartInt",
        ),
        (
            |s| health(s).retries = -1,
            "InvalidArgument: ContainerSpec: Retries in HealthConfig cannot",
        ),
        (
            |s| {
                health(s).start_period = Some(Duration {
                    seconds: 0,
                    nanos: 1_000_000,
                })
            },
            "OK",
        ),
        (|s| health(s).interval = seconds(0), "OK"),
    ];
    assert_create_outcomes(&env, cases).await;
}

#[tokio::test]
async fn generic_runtime_needs_a_custom_kind_and_a_payload() {
    let env = Fixture::new();
    let cases: &[Case] = &[
        (
            |s| set_generic_runtime(s, "", Some(("t", b"v"))),
            "InvalidArgument: Generic runtime: invalid name",
        ),
        (
            // The kind, which the error calls a name, is too short.
            |s| set_generic_runtime(s, "c", Some(("t", b"v"))),
            "InvalidArgument: Generic runtime: invalid name",
        ),
        (
            |s| set_generic_runtime(s, "Container", Some(("t", b"v"))),
            "InvalidArgument: Generic runtime: Cont",
        ),
        (
            |s| set_generic_runtime(s, "attachment", Some(("t", b"v"))),
            "InvalidArgument: Generic runtime: att",
        ),
        (
            |s| set_generic_runtime(s, "custom", None),
            "InvalidArgument: Generic runtime is missing payload",
        ),
        (
            |s| set_generic_runtime(s, "custom", Some(("", b"v"))),
            "InvalidArgument: Generic runtime is missing payload type",
        ),
        (
            |s| set_generic_runtime(s, "custom", Some(("t", b""))),
            "InvalidArgument: Generic runtime has an empty",
        ),
        (
            |s| set_generic_runtime(s, "custom", Some(("t", b"v"))),
            "OK",
        ),
    ];
    assert_create_outcomes(&env, cases).await;
}

#[tokio::test]
async fn templates_must_expand() {
    let env = Fixture::new();
    let invalid = "InvalidArgument: ContainerSpec: invalid template: ";
    let cases: &[Case] = &[
        (
            |s| container_mut(s).hostname = "{{.Service.Name}}-{{.Task.Slot}}".into(),
            "OK",
        ),
        (
            |s| container_mut(s).hostname = "{{.Nothing.here}}".into(),
            invalid,
        ),
        (
            |s| container_mut(s).env = strings(&["A={{.Nothing.here}}"]),
            invalid,
        ),
        (
            // Only the values of variables are templates, not their names.
            |s| container_mut(s).env = strings(&["{{.Nothing.here}}=a", "{{.NotExpanded}}"]),
            "OK",
        ),
        (|s| set_mounts(s, &["/{{.Task.Nope}}"]), invalid),
        (
            |s| container_mut(s).env = strings(&["A={{printf \"%q\" .Task.Name}}"]),
            "OK",
        ),
        (
            |s| {
                s.annotations = labelled("web", &[("x", "1")]);
                container_mut(s).env = strings(&["A={{.Service.Labels.x}}"]);
            },
            "OK",
        ),
        (
            |s| {
                s.annotations = labelled("web", &[("x", "1")]);
                container_mut(s).env = strings(&["A={{.Service.Labels.y}}"]);
            },
            invalid,
        ),
    ];
    assert_create_outcomes(&env, cases).await;
}

fn set_endpoint(spec: &mut ServiceSpec, mode: endpoint_spec::ResolutionMode, ports: &[PortConfig]) {
    spec.endpoint = Some(EndpointSpec {
        mode: mode as i32,
        ports: ports.to_vec(),
    });
}

#[tokio::test]
async fn published_ports_must_be_distinct_and_suit_the_endpoint_mode() {
    use endpoint_spec::ResolutionMode::{Dnsrr, Vip};
    use port_config::PublishMode::{Host, Ingress};
    let env = Fixture::new();
    env.put([ingress_network()]).await;
    fn udp(port: PortConfig) -> PortConfig {
        PortConfig {
            protocol: port_config::Protocol::Udp as i32,
            ..port
        }
    }

    // Each case gives a service an endpoint mode and published ports, and has the start of the
    // answer to its creation.
    let duplicate = "InvalidArgument: EndpointSpec: duplicate published ports provided";
    let cases: &[Case] = &[
        // An ingress port needs a virtual IP.
        (
            |s| set_endpoint(s, Dnsrr, &[port(80, Ingress)]),
            "InvalidArgument: EndpointSpec: port published with ingress mode can't be used with \
             dnsrr",
        ),
        (|s| set_endpoint(s, Dnsrr, &[port(80, Host)]), "OK"),
        // A port is published once for each protocol, whatever its mode.
        (
            |s| set_endpoint(s, Vip, &[port(80, Ingress), udp(port(80, Ingress))]),
            "OK",
        ),
        (
            |s| set_endpoint(s, Vip, &[port(80, Ingress), port(80, Ingress)]),
            duplicate,
        ),
        (
            |s| set_endpoint(s, Vip, &[port(80, Ingress), port(80, Host)]),
            duplicate,
        ),
        // Port 0 requests a dynamically assigned port, so it is never a duplicate.
        (
            |s| set_endpoint(s, Vip, &[port(0, Ingress), port(0, Ingress)]),
            "OK",
        ),
    ];
    assert_create_outcomes(&env, cases).await;
}

#[tokio::test]
async fn port_fields_out_of_range_are_refused() {
    /// Publishes a valid host port, after `change` has been applied to it.
    fn publish(spec: &mut ServiceSpec, change: fn(&mut PortConfig)) {
        let mut config = port(1, port_config::PublishMode::Host);
        change(&mut config);
        set_endpoint(spec, endpoint_spec::ResolutionMode::Vip, &[config]);
    }

    let env = Fixture::new();
    env.put([ingress_network()]).await;
    let cases: &[Case] = &[
        // Port numbers have 16 bits.
        (
            |s| publish(s, |port| port.published_port = 65_536),
            "InvalidArgument: EndpointSpec: published port 655",
        ),
        (
            |s| publish(s, |port| port.target_port = 70_000),
            "InvalidArgument: EndpointSpec: target port 70000 is above 65535",
        ),
        // Neither enum has a value 4.
        (
            |s| publish(s, |port| port.publish_mode = 4),
            "InvalidArgument: publish mode: unknown value 4",
        ),
        (
            |s| publish(s, |port| port.protocol = 4),
            "InvalidArgument: port protocol: unknown value 4",
        ),
    ];
    assert_create_outcomes(&env, cases).await;
}

#[tokio::test]
async fn template_error_names_the_variable_and_a_working_escape() {
    let env = Fixture::new();
    let mut spec = replicated_spec("web");
    container_mut(&mut spec).env = strings(&["Q={{index .env 0}}"]);
    let status = env.try_create(spec.clone()).await;
    assert!(status.contains(r#"variable Q; write {{"{{"}}"#), "{status}");
    container_mut(&mut spec).env = strings(&[r#"Q={{"{{"}}index .env 0}}"#]);
    assert_eq!(env.try_create(spec).await, "OK");
}

#[tokio::test]
async fn costly_volume_name_is_refused() {
    let env = Fixture::new();
    let with_volumes = |count: usize, name: &str| {
        let mut spec = replicated_spec("web");
        for number in 0..count {
            container_mut(&mut spec).mounts.push(Mount {
                r#type: mount::Type::Volume as i32,
                source: format!("{name}{number}"),
                target: format!("/data{number}"),
                ..Default::default()
            });
        }
        spec
    };
    let costly = with_volumes(1, "{{range 100000}}{{$x := 1}}{{end}}data");
    let status = env.try_create(costly).await;
    assert!(status.contains("take too much work"), "{status}");

    let usual = r#"{{.Service.Name}}-{{if eq .Task.Slot "1"}}main{{else}}copy{{end}}-{{printf "%3s" .Task.Slot}}"#;
    assert_eq!(env.try_create(with_volumes(100, usual)).await, "OK");
}
