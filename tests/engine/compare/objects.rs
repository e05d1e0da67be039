//! Comparison cases for secrets, configs, networks and the remaining object kinds. Each [`Case`] is
//! one call that must have the same result on an Engine's manager and on ours.

use super::calls::{Case, LastObjects, MISSING_ID, case};
use super::specs::*;
use swarm_manager::api::types::*;

/// The largest payloads that SwarmKit accepts.
const SECRET_BYTES_MAX: usize = 511_999;
const CONFIG_BYTES_MAX: usize = 1_023_999;
/// Exceeds the gRPC message limit.
const TOO_LARGE_BYTES: usize = 5 << 20;

/// Returns the cases that create or load the objects that later cases refer to.
pub fn setup_cases() -> Vec<Case> {
    let mut cases = vec![
        case("list networks", |_| ListNetworksRequest {
            filters: Some(list_networks_request::Filters {
                names: vec!["ingress".to_owned()],
                ..Default::default()
            }),
            ..Default::default()
        }),
        case("list clusters", |_| ListClustersRequest::default()),
        // Wait until the node is listed as a reachable leader. The text lists its role, desired
        // role, membership, availability (0 is active), labels and (is leader, reachability).
        case("list nodes", |_| ListNodesRequest::default())
            .until("Manager desired Manager Accepted 0 {} manager Some((true, Reachable))"),
    ];
    cases.extend(secret_creation_cases());
    cases.extend(config_creation_cases());
    cases
}

/// Returns the cases that run last. Some need the services of earlier cases.
pub fn final_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    cases.extend(secret_cases());
    cases.extend(config_cases());
    cases.extend(other_kind_cases());
    cases.extend(network_cases());
    cases.extend(health_cases());
    cases
}

fn create_secret(name: &'static str, spec: impl Fn() -> Option<SecretSpec> + 'static) -> Case {
    case(name, move |_| CreateSecretRequest { spec: spec() })
}

fn secret_creation_cases() -> Vec<Case> {
    vec![
        create_secret("secret without spec", || None).expect_error("invalid argument"),
        create_secret("secret without name", || secret("", b"x")),
        create_secret("secret with a slash", || secret("a/b", b"x")),
        create_secret("secret with a dot last", || secret("a.", b"x")),
        create_secret("secret with 65 characters", || {
            secret(&"a".repeat(65), b"x")
        }),
        create_secret("secret with all special characters", || {
            secret("name.with-all_special", b"x")
        }),
        create_secret("secret without data", || secret("empty", b"")),
        create_secret("secret with 512000 bytes", || {
            secret("big", &vec![7; SECRET_BYTES_MAX + 1])
        }),
        create_secret("secret with 511999 bytes", || {
            secret("big", &vec![7; SECRET_BYTES_MAX])
        }),
        // "key" is the name of the secret that later cases use.
        create_secret("secret key", || secret("key", b"data")),
        create_secret("secret key again", || secret("key", b"other"))
            .expect_error("secret key already exists"),
        create_secret("secret KEY after key", || secret("KEY", b"other")),
        create_secret("secret with a nameless driver", || {
            let driver = Some(Driver::default());
            secret("driven", b"").map(|spec| SecretSpec { driver, ..spec })
        }),
    ]
}

fn create_config(name: &'static str, spec: impl Fn() -> Option<ConfigSpec> + 'static) -> Case {
    case(name, move |_| CreateConfigRequest { spec: spec() })
}

fn config_creation_cases() -> Vec<Case> {
    vec![
        create_config("config without spec", || None).expect_error("invalid argument"),
        create_config("config with a space", || config("a b", b"x")),
        create_config("config without data", || config("empty", b"")),
        create_config("config with 1024000 bytes", || {
            config("big", &vec![7; CONFIG_BYTES_MAX + 1])
        }),
        create_config("config with 1023999 bytes", || {
            config("big", &vec![7; CONFIG_BYTES_MAX])
        }),
        create_config("config larger than a message", || {
            config("huge", &vec![7; TOO_LARGE_BYTES])
        }),
        // "conf" is the name of the config that later cases use.
        create_config("config conf", || config("conf", b"data")),
        create_config("config conf again", || config("conf", b"other"))
            .expect_error("config conf already exists"),
    ]
}

fn update_secret(name: &'static str, change: fn(&mut SecretSpec)) -> Case {
    case(name, move |objects| {
        let secret = objects.secret("key");
        let mut spec = secret.spec.unwrap_or_default();
        change(&mut spec);
        UpdateSecretRequest {
            secret_id: secret.id,
            secret_version: secret.meta.unwrap_or_default().version,
            spec: Some(spec),
        }
    })
    .retry_conflicts()
}

fn remove_secret(name: &'static str, id: impl Fn(&LastObjects) -> String + 'static) -> Case {
    case(name, move |objects| RemoveSecretRequest {
        secret_id: id(objects),
    })
}

fn secret_cases() -> Vec<Case> {
    let get = |name, id: fn(&LastObjects) -> String| {
        case(name, move |objects| GetSecretRequest {
            secret_id: id(objects),
        })
    };
    vec![
        get("get secret without ID", |_| String::new()),
        get("get secret that is missing", |_| MISSING_ID.to_owned()).expect_error("not found"),
        get("get secret", |objects| objects.secret("key").id),
        // Each filter matches a different secret.
        case("list secrets as a union", |objects| ListSecretsRequest {
            filters: Some(list_secrets_request::Filters {
                names: vec!["BIG".to_owned()],
                name_prefixes: vec!["name.".to_owned()],
                id_prefixes: vec![objects.secret("key").id],
                ..Default::default()
            }),
        }),
        update_secret("new data for a secret", |spec| spec.data = b"new".to_vec()),
        update_secret("new name for a secret", |spec| {
            spec.annotations = annotations("new");
        }),
        update_secret("the same data for a secret", |spec| {
            spec.data = b"data".to_vec();
        }),
        update_secret("labels for a secret", |spec| {
            spec.annotations = labelled("key", "a", "b");
        }),
        case("update secret with a stale version", |objects| {
            UpdateSecretRequest {
                secret_id: objects.secret("key").id,
                secret_version: Some(Version { index: 1 }),
                spec: objects.secret("key").spec,
            }
        })
        .expect_error("update out of sequence"),
        case("update secret without version", |objects| {
            UpdateSecretRequest {
                secret_id: objects.secret("key").id,
                spec: objects.secret("key").spec,
                ..Default::default()
            }
        })
        .expect_error("invalid argument"),
        case("update secret that is missing", |objects| {
            UpdateSecretRequest {
                secret_id: MISSING_ID.to_owned(),
                secret_version: Some(Version { index: 1 }),
                spec: objects.secret("key").spec,
            }
        })
        .expect_error("not found"),
        remove_secret("remove secret in use", |objects| objects.secret("key").id)
            .expect_error("is in use by the following services: "),
        remove_secret("remove secret", |objects| objects.secret("big").id),
        remove_secret("remove secret again", |objects| objects.secret("big").id),
        remove_secret("remove secret without ID", |_| String::new()),
    ]
}

fn update_config(name: &'static str, change: fn(&mut ConfigSpec)) -> Case {
    case(name, move |objects| {
        let config = objects.config("conf");
        let mut spec = config.spec.unwrap_or_default();
        change(&mut spec);
        UpdateConfigRequest {
            config_id: config.id,
            config_version: config.meta.unwrap_or_default().version,
            spec: Some(spec),
        }
    })
    .retry_conflicts()
}

fn config_cases() -> Vec<Case> {
    let get = |name, id: fn(&LastObjects) -> String| {
        case(name, move |objects| GetConfigRequest {
            config_id: id(objects),
        })
    };
    let remove = |name, id: fn(&LastObjects) -> String| {
        case(name, move |objects| RemoveConfigRequest {
            config_id: id(objects),
        })
    };
    vec![
        get("get config without ID", |_| String::new()),
        get("get config that is missing", |_| MISSING_ID.to_owned()).expect_error("not found"),
        get("get config", |objects| objects.config("conf").id),
        case("list configs", |_| ListConfigsRequest::default()),
        update_config("new data for a config", |spec| spec.data = b"new".to_vec()),
        update_config("labels for a config", |spec| {
            spec.annotations = labelled("conf", "a", "b");
        }),
        case("update config with a stale version", |objects| {
            UpdateConfigRequest {
                config_id: objects.config("conf").id,
                config_version: Some(Version { index: 1 }),
                spec: objects.config("conf").spec,
            }
        })
        .expect_error("update out of sequence"),
        remove("remove config in use", |objects| objects.config("conf").id)
            .expect_error("is in use by the following services: "),
        remove("remove config", |objects| objects.config("big").id),
        remove("remove config again", |objects| objects.config("big").id),
    ]
}

/// Returns the cases for `Extension`, `Resource` and `Volume` objects.
fn other_kind_cases() -> Vec<Case> {
    vec![
        case("get extension without ID", |_| {
            GetExtensionRequest::default()
        }),
        case("get extension that is missing", |_| GetExtensionRequest {
            extension_id: MISSING_ID.to_owned(),
        })
        .expect_error("not found"),
        case("get resource without ID", |_| GetResourceRequest::default()),
        case("get resource that is missing", |_| GetResourceRequest {
            resource_id: MISSING_ID.to_owned(),
        })
        .expect_error("not found"),
        case("list resources", |_| ListResourcesRequest::default()),
        case("create extension without name", |_| {
            CreateExtensionRequest::default()
        }),
        case("create extension", |_| CreateExtensionRequest {
            annotations: annotations("gadgets"),
            description: String::new(),
        }),
        case("create resource of an unknown kind", |_| {
            CreateResourceRequest {
                annotations: annotations("one"),
                kind: "ghost".to_owned(),
                payload: None,
            }
        }),
        case("create resource", |_| CreateResourceRequest {
            annotations: annotations("one"),
            kind: "gadgets".to_owned(),
            payload: None,
        }),
        case("remove extension without ID", |_| {
            RemoveExtensionRequest::default()
        }),
        case("create volume", |_| CreateVolumeRequest::default()),
        case("list volumes", |_| ListVolumesRequest::default()),
    ]
}

fn create_network(name: &'static str, spec: fn() -> NetworkSpec) -> Case {
    case(name, move |_| CreateNetworkRequest { spec: Some(spec()) })
}

fn named_network(name: &str) -> NetworkSpec {
    NetworkSpec {
        annotations: annotations(name),
        ..Default::default()
    }
}

fn network_cases() -> Vec<Case> {
    let get = |name, id: fn(&LastObjects) -> String| {
        case(name, move |objects| GetNetworkRequest {
            network_id: id(objects),
            ..Default::default()
        })
    };
    let remove = |name, id: fn(&LastObjects) -> String| {
        case(name, move |objects| RemoveNetworkRequest {
            network_id: id(objects),
            ..Default::default()
        })
    };
    vec![
        get("get network without ID", |_| String::new()).expect_error("invalid argument"),
        get("get network that is missing", |_| MISSING_ID.to_owned()).expect_error("not found"),
        get("get network", |objects| objects.network("ingress").id),
        case("list networks by another name", |_| ListNetworksRequest {
            filters: Some(list_networks_request::Filters {
                names: vec!["ghost".to_owned()],
                ..Default::default()
            }),
            ..Default::default()
        }),
        case("create network without spec", |_| {
            CreateNetworkRequest::default()
        }),
        create_network("create network without name", || named_network("")),
        create_network("create network", || named_network("back")),
        create_network("create network again", || named_network("back")),
        create_network("create a second ingress network", || NetworkSpec {
            ingress: true,
            ..named_network("ingress2")
        }),
        remove("remove network without ID", |_| String::new()),
        remove("remove network that is missing", |_| MISSING_ID.to_owned()),
        remove("remove network", |objects| objects.network("back").id),
    ]
}

fn health_cases() -> Vec<Case> {
    let check = |name, service: &'static str| {
        case(name, move |_| HealthCheckRequest {
            service: service.to_owned(),
        })
    };
    vec![
        check("health of the process", ""),
        check("health of the Control API", "ControlAPI"),
        check("health of an unknown service", "nothing"),
    ]
}
