//! Round trips from JSON to protobuf and back.

use std::sync::LazyLock;

use proptest::prelude::*;
use proptest::strategy::Union;
use serde_json::{Value, json};

use super::json::{FromJson, read_value};
use super::*;
use crate::api::types::*;
use crate::docker_api::ApiVersion;

/// Every request field of API 1.57, listed independently of the models.
static SCHEMAS: LazyLock<Value> = LazyLock::new(|| {
    serde_json::from_str(include_str!("../../../tests/data/docker-api/schemas.json")).unwrap()
});

/// Generates random JSON documents. In the schema, `""` is any text, `"a|b"` a choice and `"$Name"`
/// a reference into [`SCHEMAS`]. A non-negative integer is a lower bound. Object fields are
/// optional unless their key ends with `!`.
fn documents(schema: &Value) -> BoxedStrategy<Value> {
    if let Some(choices) = schema["$oneOf"].as_array() {
        return Union::new(choices.iter().map(documents)).boxed();
    }
    if let Some(min) = schema.as_u64() {
        return prop_oneof![Just(min), min..1 << 31]
            .prop_map(Value::from)
            .boxed();
    }

    match schema {
        Value::String(text) if text.is_empty() => ".{1,6}".prop_map(Value::from).boxed(),
        Value::String(text) => match text.strip_prefix('$') {
            Some(name) => documents(&SCHEMAS[name]),
            None => Union::new(text.split('|').map(|choice| Just(json!(choice)))).boxed(),
        },
        Value::Array(item) => prop::collection::vec(documents(&item[0]), 1..3)
            .prop_map(Value::from)
            .boxed(),
        Value::Object(members) => {
            let member = |(key, schema): (&String, &Value)| {
                let pair = (Just(key.replace('!', "")), documents(schema));
                if key.ends_with('!') {
                    pair.prop_map(Some).boxed()
                } else {
                    prop::option::weighted(0.8, pair).boxed()
                }
            };
            let members: Vec<_> = members.iter().map(member).collect();
            members
                .prop_map(|pairs| pairs.into_iter().flatten().collect())
                .boxed()
        }
        constant => Just(constant.clone()).boxed(),
    }
}

const NEXT_VERSION: ApiVersion = ApiVersion(1, ApiVersion::MAX.1 + 1);

fn decode<T: FromJson>(body: &Value) -> T {
    Input::new(body, ApiVersion::MAX).decode().unwrap()
}

fn encode(value: &dyn ToJson) -> Value {
    serde_json::from_slice(&value.to_json()).unwrap()
}

/// Asserts that `returned` contains everything in `sent`. It may have additional fields.
fn assert_preserved(sent: &Value, returned: &Value, path: &str) {
    match (sent, returned) {
        (Value::Object(members), Value::Object(_)) => {
            for (key, value) in members {
                assert_preserved(value, &returned[key], &format!("{path}.{key}"));
            }
        }
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
            a.iter()
                .zip(b)
                .for_each(|(a, b)| assert_preserved(a, b, path));
        }
        _ => assert_eq!(sent, returned, "at {path}"),
    }
}

/// Asserts that every field is returned, and that sending the response back changes nothing, as
/// `service update` requires.
fn assert_round_trip<T: FromJson + ToJson + PartialEq + std::fmt::Debug>(sent: &Value) {
    let message: T = decode(sent);
    assert_preserved(sent, &encode(&message), "");
    // A newer client sends back only fields that are known.
    let returned = read_value(&encode(&message), NEXT_VERSION, |input| input.decode::<T>());
    assert_eq!(returned.unwrap(), message);
}

proptest! {
    #[test]
    fn service_specs_round_trip(sent in documents(&SCHEMAS["ServiceSpec"])) {
        assert_round_trip::<ServiceSpec>(&sent);
    }

    /// Fails for any field that the models ignore at some version, and that an update does not keep.
    #[test]
    fn spec_that_is_sent_back_at_any_version_stays_the_same(
        sent in documents(&SCHEMAS["ServiceSpec"]),
        minor in 39..=ApiVersion::MAX.1,
    ) {
        let mut stored: ServiceSpec = decode(&sent);
        let task = stored.task.as_mut().unwrap();
        if let Some(task_spec::Runtime::Container(container)) = &mut task.runtime {
            // The manager refuses two mounts with one target.
            for (number, mount) in container.mounts.iter_mut().enumerate() {
                mount.target = format!("/{number}");
            }
        }

        // Before API 1.40, a credential spec in a config is refused, which loses nothing.
        let body = encode(&stored);
        if minor >= 40 || Input::new(&body, ApiVersion(1, minor)).decode::<ServiceSpec>().is_ok() {
            prop_assert_eq!(updated(&stored, &body, minor), stored);
        }
    }

    #[test]
    fn node_secret_and_config_specs_round_trip(
        node in documents(&SCHEMAS["NodeSpec"]),
        secret in documents(&SCHEMAS["SecretSpec"]),
        config in documents(&SCHEMAS["ConfigSpec"]),
    ) {
        assert_round_trip::<NodeSpec>(&node);
        assert_round_trip::<SecretSpec>(&secret);
        assert_round_trip::<ConfigSpec>(&config);
    }

    #[test]
    fn networks_round_trip(sent in documents(&SCHEMAS["Network"])) {
        let network = Network { spec: decode(&sent), ..Default::default() };
        assert_preserved(&sent, &encode(&NetworkResource(network, ApiVersion::MAX)), "");
    }

    #[test]
    fn swarm_update_applies_every_field(
        before in documents(&SCHEMAS["SwarmSpec"]),
        sent in documents(&SCHEMAS["SwarmSpec"]),
    ) {
        let mut spec = decode(&before);
        merge_cluster_spec(&mut spec, Input::new(&sent, ApiVersion::MAX)).unwrap();
        assert_preserved(&sent, &encode(&spec), "");
    }
}

#[test]
fn secret_material_is_accepted_but_never_returned() {
    let secret: SecretSpec = decode(&json!({ "Data": "aGV5" }));
    assert_eq!(secret.data, b"hey");
    assert_eq!(encode(&secret), json!({ "Labels": {} }));

    let ca: CaConfig = decode(&json!({ "SigningCACert": "cert", "SigningCAKey": "key" }));
    assert_eq!(ca.signing_ca_key, b"key");
    assert_eq!(encode(&ca), json!({}));
}

#[test]
fn keys_ignore_case_and_null_means_absent() {
    let lenient = json!({ "image": "a", "ENV": ["b"], "Mounts": null, "Init": null, "Bogus": 1 });
    let exact = json!({ "Image": "a", "Env": ["b"] });
    assert_eq!(decode::<ContainerSpec>(&lenient), decode(&exact));
}

#[test]
fn newer_versions_reject_unknown_fields_unless_they_are_empty() {
    let read = |version, new: Value| {
        let body = json!({ "Labels": { "a": "b" }, "Mounts": [{ "Target": "/a", "New": new }] });
        read_value(&body, version, |input| input.decode::<ContainerSpec>())
    };
    for empty in [
        json!(null),
        json!(0),
        json!([]),
        json!({ "A": false, "B": "" }),
    ] {
        read(NEXT_VERSION, empty).unwrap();
    }
    for set in [json!(true), json!(-1), json!([0]), json!({ "A": "a" })] {
        read(ApiVersion::MAX, set.clone()).unwrap();
        let message = read(NEXT_VERSION, set).unwrap_err().message;
        assert!(message.contains(r#"unknown field "New""#), "{message}");
    }
}

#[test]
fn newer_versions_accept_the_obsolete_check_for_duplicate_networks() {
    let body = json!({ "Name": "net", "Driver": "overlay", "CheckDuplicate": true });
    let spec = read_value(&body, NEXT_VERSION, |input| input.decode::<NetworkSpec>());
    assert_eq!(spec.unwrap().annotations().name, "net");
}

#[test]
fn addresses_that_go_cannot_parse_are_rejected_and_never_returned() {
    for (text, is_address, is_prefix) in [
        ("10.0.0.1", true, false),
        ("fe80::1%eth0", true, false),
        ("10.0.0.1/24", false, true),
        ("fd00::/64", false, true),
        ("resolver.internal", false, false),
        ("10.0.0.1:53", false, false),
        ("10.0.0.1%eth0", false, false),
        ("010.0.0.1/8", false, false),
        ("10.0.0.0/08", false, false),
        ("fe80::1%eth0/64", false, false),
    ] {
        let or_empty = |is_valid| if is_valid { text } else { "" };
        let sent = json!({ "Nameservers": [text] });
        let read = Input::new(&sent, ApiVersion::MAX).decode::<container_spec::DnsConfig>();
        assert_eq!(read.is_ok(), is_address, "{text}");
        let dns = container_spec::DnsConfig {
            nameservers: vec![text.into()],
            ..Default::default()
        };
        assert_eq!(encode(&dns)["Nameservers"][0], or_empty(is_address));
        let attachment = NetworkAttachment {
            addresses: vec![text.into()],
            ..Default::default()
        };
        assert_eq!(encode(&attachment)["Addresses"][0], or_empty(is_prefix));
    }
}

#[test]
fn type_errors_name_the_key_but_not_the_value() {
    for (body, reason) in [
        (json!({ "Env": "hunter2" }), "Env must be an array"),
        (json!({ "Labels": { "a": 1 } }), "Labels must be a string"),
        (
            json!({ "Healthcheck": [] }),
            "Healthcheck must be an object",
        ),
        (
            json!({ "OomScoreAdj": 1.5 }),
            "OomScoreAdj must be a 64-bit integer",
        ),
    ] {
        let error = Input::new(&body, ApiVersion::MAX)
            .decode::<ContainerSpec>()
            .unwrap_err();
        assert_eq!(error.message, format!("invalid JSON: {reason}"));
    }
}

#[test]
fn fields_newer_than_the_request_version_are_ignored() {
    // Each field was added in API version 1.`minor`.
    for (minor, body) in [
        (40, json!({ "Sysctls": { "a": "b" } })),
        (41, json!({ "CapabilityAdd": ["CAP_CHOWN"] })),
        (44, json!({ "Privileges": { "NoNewPrivileges": true } })),
        (44, json!({ "Healthcheck": { "StartInterval": 5 } })),
        (
            46,
            json!({ "Mounts": [{ "TmpfsOptions": { "Options": [["exec"]] } }] }),
        ),
    ] {
        let decode_as = |minor| {
            Input::new(&body, ApiVersion(1, minor))
                .decode::<ContainerSpec>()
                .unwrap()
        };
        assert_preserved(&body, &encode(&decode_as(minor)), "");
        assert_ne!(decode_as(minor - 1), decode_as(minor), "{body}");
    }
}

/// Returns the spec after a client of API `1.minor` has sent `body` as an update of `stored`.
fn updated(stored: &ServiceSpec, body: &Value, minor: u32) -> ServiceSpec {
    let version = ApiVersion(1, minor);
    let mut spec = Input::new(body, version).decode().unwrap();
    keep_inexpressible_fields(&mut spec, stored, version);
    spec
}

#[test]
fn omitted_field_is_cleared_only_by_a_version_that_has_it() {
    let container = json!({ "Mounts": [{ "Target": "/a" }], "Healthcheck": {} });
    let task =
        json!({ "ContainerSpec": container, "Resources": { "Limits": { "MemoryBytes": 1 } } });
    let without = json!({ "TaskTemplate": task });

    let task = "/TaskTemplate";
    let container = "/TaskTemplate/ContainerSpec";
    let mount = "/TaskTemplate/ContainerSpec/Mounts/0";
    for (minor, parent, field, value) in [
        (40, container, "Sysctls", json!({ "a": "b" })),
        (
            40,
            container,
            "Privileges.CredentialSpec.Config",
            json!("id"),
        ),
        (40, mount, "BindOptions.NonRecursive", json!(true)),
        (40, task, "Placement.MaxReplicas", json!(1)),
        (41, "", "Mode.ReplicatedJob", json!({})),
        (41, "", "Mode.GlobalJob", json!({})),
        (41, container, "CapabilityAdd", json!(["CAP_CHOWN"])),
        (41, container, "CapabilityDrop", json!(["ALL"])),
        (41, container, "Ulimits", json!([{ "Name": "nofile" }])),
        (41, task, "Resources.Limits.Pids", json!(9)),
        (42, mount, "BindOptions.CreateMountpoint", json!(true)),
        (44, container, "Healthcheck.StartInterval", json!(5)),
        (44, container, "Privileges.AppArmor.Mode", json!("default")),
        (44, container, "Privileges.NoNewPrivileges", json!(true)),
        (44, container, "Privileges.Seccomp.Mode", json!("custom")),
        (44, mount, "BindOptions.ReadOnlyForceRecursive", json!(true)),
        (44, mount, "BindOptions.ReadOnlyNonRecursive", json!(true)),
        (45, mount, "VolumeOptions.Subpath", json!("a")),
        (46, container, "OomScoreAdj", json!(-500)),
        (46, mount, "TmpfsOptions.Options", json!([["exec"]])),
        (52, task, "Resources.MemorySwappiness", json!(0)),
        (52, task, "Resources.SwapBytes", json!(0)),
    ] {
        let mut with = without.clone();
        let mut member = with.pointer_mut(parent).unwrap();
        for key in field.split('.') {
            member = &mut member[key];
        }
        *member = value;

        let stored: ServiceSpec = decode(&with);
        let cleared: ServiceSpec = decode(&without);
        assert_ne!(stored, cleared, "{field}");
        assert_eq!(updated(&stored, &without, minor - 1), stored, "{field}");
        assert_eq!(updated(&stored, &without, minor), cleared, "{field}");
    }
}

#[test]
fn zero_durations_of_dockers_manager_are_no_change() {
    let body = |check: Value| {
        let task = json!({ "ContainerSpec": { "Healthcheck": check } });
        json!({ "TaskTemplate": task, "UpdateConfig": {}, "RollbackConfig": {} })
    };
    let sent = body(json!({ "Test": ["CMD", "true"] }));

    // Docker's manager stores each of these, also if the stack file has none.
    let zero = Some(prost_types::Duration::default());
    let mut stored: ServiceSpec = decode(&sent);
    for policy in [&mut stored.update, &mut stored.rollback] {
        policy.as_mut().unwrap().delay = zero;
    }
    let runtime = &mut stored.task.as_mut().unwrap().runtime;
    let Some(crate::api::types::task_spec::Runtime::Container(container)) = runtime else {
        panic!("no container");
    };
    let check = container.healthcheck.as_mut().unwrap();
    [check.interval, check.timeout] = [zero; 2];
    [check.start_period, check.start_interval] = [zero; 2];
    assert_eq!(updated(&stored, &sent, 52), stored);

    // A value can still be set, and be removed again.
    let timeout = |spec: &ServiceSpec| spec.task().container().healthcheck().timeout;
    let changed = updated(&stored, &body(json!({ "Timeout": 2_000_000_000 })), 52);
    assert_eq!(timeout(&changed).unwrap().seconds, 2);
    assert_eq!(timeout(&updated(&changed, &sent, 52)), None);
}

#[test]
fn kept_options_stay_with_their_mount() {
    let spec =
        |mounts: &[Value]| json!({ "TaskTemplate": { "ContainerSpec": { "Mounts": mounts } } });
    let mount = |source: &str, target: &str, subpath: &str| json!({ "Source": source, "Target": target, "VolumeOptions": { "Subpath": subpath } });

    let stored = decode(&spec(&[mount("a", "/a", "x"), mount("b", "/b", "y")]));
    let sent = spec(&[mount("other", "/b", ""), mount("a", "/a", "")]);
    let expected = spec(&[mount("other", "/b", ""), mount("a", "/a", "x")]);
    assert_eq!(updated(&stored, &sent, 41), decode(&expected));
}
