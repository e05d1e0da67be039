//! Comparison cases for `CreateService`: each validation rule, in the order in which it is checked.
//!
//! Each [`Case`] is one call that must have the same result on an Engine's manager and on ours. The
//! first argument of a `with_*` builder is the service's name, such as `s1` or `e5`.

use super::calls::{Case, LastObjects, MISSING_ID, case};
use super::specs::*;
use swarm_manager::api::types::port_config::Protocol::{Tcp, Udp};
use swarm_manager::api::types::port_config::PublishMode::{Host, Ingress};
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::task_spec::Runtime;
use swarm_manager::api::types::*;

pub fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    cases.extend(names());
    cases.extend(task_templates());
    cases.extend(references());
    cases.extend(runtimes());
    cases.extend(containers());
    cases.extend(modes_and_updates());
    cases.extend(endpoints());
    cases
}

/// Builds a case. Services that earlier cases created still exist when it runs.
fn create(name: &'static str, build: impl Fn(&LastObjects) -> ServiceSpec + 'static) -> Case {
    case(name, move |objects| CreateServiceRequest {
        spec: Some(build(objects)),
    })
}

fn names() -> Vec<Case> {
    vec![
        case("service without spec", |_| CreateServiceRequest::default())
            .expect_error("invalid argument"),
        create("service without name", |_| service("")),
        create("service with underscore first", |_| service("_name")),
        create("service with hyphen last", |_| service("name-")),
        create("service with slash", |_| service("n/me")),
        create("service with 64 characters", |_| service(&"a".repeat(64))),
        create("service with 63 characters", |_| service(&"a".repeat(63))),
        create("service web", |_| service("web")),
        create("service web again", |_| service("web"))
            .expect_error("name conflicts with an existing object: service web already exists"),
        create("service WEB after web", |_| service("WEB"))
            .expect_error("name conflicts with an existing object"),
    ]
}

fn task_templates() -> Vec<Case> {
    let named_gpu = || GenericResource {
        resource: Some(generic_resource::Resource::NamedResourceSpec(
            NamedGenericResource {
                kind: "gpu".to_owned(),
                value: "one".to_owned(),
            },
        )),
    };
    vec![
        create("0.0005 CPU", |_| {
            with_limits(
                "cpu",
                Resources {
                    nano_cpus: 500_000,
                    ..Default::default()
                },
            )
        }),
        create("1 byte of memory", |_| {
            with_limits(
                "memory",
                Resources {
                    memory_bytes: 1,
                    ..Default::default()
                },
            )
        }),
        create("negative memory reservation", |_| {
            with_reservations(
                "memory",
                Resources {
                    memory_bytes: -1,
                    ..Default::default()
                },
            )
        }),
        create("named generic resource reserved", move |_| {
            with_reservations(
                "named-generic",
                Resources {
                    generic: vec![named_gpu()],
                    ..Default::default()
                },
            )
        }),
        create("negative restart delay", |_| {
            with_restart("delay", 0, seconds(-1), None)
        }),
        create("negative restart window", |_| {
            with_restart("window", 0, None, seconds(-1))
        }),
        create("malformed restart delay", |_| {
            with_restart("malformed", 0, malformed_duration(), None)
        }),
        create("unknown restart condition", |_| {
            with_restart("condition", 99, None, None)
        }),
        create("constraint without operator", |_| {
            with_constraint("operator", "node.id")
        }),
        create("constraint with blank key", |_| {
            with_constraint("key", " == worker")
        }),
        create("constraint with a pattern as value", |_| {
            with_constraint("pattern", "node.labels.a != [a-b]+c*(n|b)/")
        }),
    ]
}

/// Builds a service with a restart policy. `condition` is a raw `RestartCondition`; 0 is `NONE`.
fn with_restart(
    name: &str,
    condition: i32,
    delay: Option<prost_types::Duration>,
    window: Option<prost_types::Duration>,
) -> ServiceSpec {
    with_task(name, |task| {
        task.restart = Some(RestartPolicy {
            condition,
            delay,
            window,
            ..Default::default()
        });
    })
}

fn references() -> Vec<Case> {
    let secret = |objects: &LastObjects, file: Option<&str>| {
        secret_reference(&objects.secret("key").id, "key", file)
    };
    let config = |objects: &LastObjects, file: Option<&str>| {
        config_reference(&objects.config("conf").id, "conf", file)
    };
    vec![
        create("secret without ID", |_| {
            with_secrets("s1", vec![secret_reference("", "key", Some("f"))])
        })
        .expect_error("malformed secret reference"),
        create("secret without target", move |objects| {
            with_secrets("s2", vec![secret(objects, None)])
        })
        .expect_error("malformed secret reference, no target provided"),
        create("secret without file name", move |objects| {
            with_secrets("s3", vec![secret(objects, Some(""))])
        }),
        create("secret twice under one file name", move |objects| {
            let reference = secret(objects, Some("f"));
            with_secrets("s4", vec![reference.clone(), reference])
        }),
        create("secret that is missing", |_| {
            with_secrets("s5", vec![secret_reference(MISSING_ID, "ghost", Some("f"))])
        })
        .expect_error("secret not found: ghost"),
        create("two secrets that are missing", |_| {
            let ghosts = ["ghost", "other"];
            let ghosts = ghosts.map(|name| secret_reference(MISSING_ID, name, Some(name)));
            with_secrets("s6", ghosts.to_vec())
        })
        .expect_error("secrets not found: ghost, other"),
        create("secret under a wrong name", |objects| {
            let id = objects.secret("key").id;
            with_secrets("s7", vec![secret_reference(&id, "wrong", Some("f"))])
        }),
        create("secret under two file names", move |objects| {
            let references = [Some("one"), Some("two")].map(|file| secret(objects, file));
            with_secrets("s8", references.to_vec())
        }),
        create("secret in a parent directory", move |objects| {
            with_secrets("s9", vec![secret(objects, Some("../x"))])
        }),
        create("config without name", |_| {
            with_configs("c1", vec![config_reference("id", "", Some("f"))])
        })
        .expect_error("malformed config reference"),
        create("config without target", move |objects| {
            with_configs("c2", vec![config(objects, None)])
        })
        .expect_error("malformed config reference, no target provided"),
        create("config twice under one file name", move |objects| {
            let reference = config(objects, Some("f"));
            with_configs("c3", vec![reference.clone(), reference])
        }),
        create("config that is missing", |_| {
            with_configs("c4", vec![config_reference(MISSING_ID, "ghost", Some("f"))])
        })
        .expect_error("config not found: ghost"),
        create("config in use", move |objects| {
            with_configs("c5", vec![config(objects, Some("f"))])
        }),
        create("credential spec without runtime target", move |objects| {
            let references = vec![config(objects, Some("f"))];
            with_credential_spec("c6", &objects.config("conf").id, references)
        }),
        create("credential spec with runtime target", move |objects| {
            let mut reference = config(objects, None);
            reference.target = Some(config_reference::Target::Runtime(RuntimeTarget {}));
            with_credential_spec("c7", &objects.config("conf").id, vec![reference])
        }),
    ]
}

fn with_credential_spec(name: &str, config_id: &str, configs: Vec<ConfigReference>) -> ServiceSpec {
    with_container(name, |container| {
        container.configs = configs;
        container.privileges = Some(Privileges {
            credential_spec: Some(privileges::CredentialSpec {
                source: Some(privileges::credential_spec::Source::Config(
                    config_id.to_owned(),
                )),
            }),
            ..Default::default()
        });
    })
}

fn runtimes() -> Vec<Case> {
    let payload = Some(("com.example/type", &b"payload"[..]));
    vec![
        create("no runtime", |_| with_runtime("r1", None)),
        create("attachment as runtime", |_| {
            let attachment = NetworkAttachmentSpec::default();
            with_runtime("r2", Some(Runtime::Attachment(attachment)))
        }),
        create("generic runtime without kind", move |_| {
            with_runtime("r3", generic("", payload))
        }),
        create("generic runtime of one letter", move |_| {
            with_runtime("r4", generic("c", payload))
        }),
        create("generic runtime Container", move |_| {
            with_runtime("r5", generic("Container", payload))
        }),
        create("generic runtime without payload", |_| {
            with_runtime("r6", generic("custom", None))
        }),
        create("generic runtime without payload type", |_| {
            with_runtime("r7", generic("custom", Some(("", b"payload"))))
        }),
        create("generic runtime with empty payload", |_| {
            with_runtime("r8", generic("custom", Some(("type", b""))))
        }),
        create("generic runtime", move |_| {
            with_runtime("r9", generic("custom", payload))
        }),
    ]
}

fn containers() -> Vec<Case> {
    let with_env = |name: &str, text: &str| {
        let mut spec = with_container(name, |container| container.env = vec![text.to_owned()]);
        let annotations = spec.annotations.get_or_insert_default();
        annotations.labels.insert("color".into(), "blue".into());
        spec
    };
    let health = |name: &str, health: HealthConfig| {
        with_container(name, |container| container.healthcheck = Some(health))
    };
    vec![
        create("no image", |_| {
            with_container("i1", |container| container.image.clear())
        }),
        create("image busybox###", |_| {
            with_container("i2", |container| container.image = "busybox###".into())
        }),
        create("image with upper case", |_| {
            with_container("i3", |container| container.image = "library/Busybox".into())
        }),
        create("image with registry, tag and digest", |_| {
            with_container("i4", |container| {
                let digest = "a".repeat(64);
                container.image = format!("localhost:5000/a/b:tag@sha256:{digest}");
            })
        }),
        create("image that is 64 hex digits", |_| {
            with_container("i5", |container| container.image = "a".repeat(64))
        }),
        create("valid template", move |_| {
            with_env("t1", "A={{.Service.Name}}-{{.Task.Slot}}")
        }),
        create("template with unknown field", move |_| {
            with_env("t2", "A={{.Nothing.here}}")
        }),
        create("template that does not parse", move |_| {
            with_env("t3", "A={{")
        }),
        create("template with a label of the spec", move |_| {
            with_env("t4", "A={{.Service.Labels.color}}")
        }),
        create("template as an environment key", move |_| {
            with_env("t5", "{{.Nothing}}=a")
        }),
        create("two mounts at one target", |_| {
            with_container("m1", |container| {
                container.mounts = vec![mount("/data"), mount("/data")];
            })
        }),
        create("health check interval of 1 ns", move |_| {
            let interval = prost_types::Duration {
                seconds: 0,
                nanos: 1,
            };
            let config = HealthConfig {
                interval: Some(interval),
                ..Default::default()
            };
            health("h1", config)
        }),
        create("negative health check timeout", move |_| {
            let config = HealthConfig {
                timeout: seconds(-1),
                ..Default::default()
            };
            health("h2", config)
        }),
        create("negative health check retries", move |_| {
            let config = HealthConfig {
                retries: -1,
                ..Default::default()
            };
            health("h3", config)
        }),
        create("malformed health check interval", move |_| {
            let config = HealthConfig {
                interval: malformed_duration(),
                ..Default::default()
            };
            health("h4", config)
        }),
    ]
}

fn modes_and_updates() -> Vec<Case> {
    // The unsigned value that arrives when a client sends -4.
    let minus_four = -4_i64 as u64;
    let job = |max_concurrent, total_completions| {
        Some(Mode::ReplicatedJob(ReplicatedJob {
            max_concurrent,
            total_completions,
        }))
    };
    let with_ratio = |name, max_failure_ratio| {
        let update = UpdateConfig {
            max_failure_ratio,
            ..Default::default()
        };
        with_update(name, update)
    };
    vec![
        create("no mode", |_| with_mode("n1", None)),
        create("replicas -4", move |_| {
            with_mode("n2", replicated(minus_four))
        }),
        create("max concurrent -4", move |_| {
            with_mode("n3", job(minus_four, 1))
        }),
        create("total completions -4", move |_| {
            with_mode("n4", job(1, minus_four))
        }),
        create("job", move |_| with_mode("job", job(0, 0))),
        create("job with update config", move |_| ServiceSpec {
            mode: job(0, 0),
            ..with_update("n5", UpdateConfig::default())
        }),
        create("negative update delay", |_| {
            let update = UpdateConfig {
                delay: seconds(-1),
                ..Default::default()
            };
            with_update("u1", update)
        }),
        create("negative update monitor", |_| {
            let update = UpdateConfig {
                monitor: seconds(-1),
                ..Default::default()
            };
            with_update("u2", update)
        }),
        create("malformed update monitor", |_| {
            let update = UpdateConfig {
                monitor: malformed_duration(),
                ..Default::default()
            };
            with_update("u3", update)
        }),
        create("failure ratio 1.1", move |_| with_ratio("u4", 1.1)),
        create("failure ratio -0.1", move |_| with_ratio("u5", -0.1)),
        create("failure ratio 1", move |_| with_ratio("u6", 1.0)),
        create("failure ratio NaN", move |_| with_ratio("u7", f32::NAN)),
        create("unknown update order", |_| {
            let update = UpdateConfig {
                order: 99,
                ..Default::default()
            };
            with_update("u8", update)
        }),
        create("negative rollback delay", |_| ServiceSpec {
            rollback: Some(UpdateConfig {
                delay: seconds(-1),
                ..Default::default()
            }),
            ..service("u9")
        }),
    ]
}

fn endpoints() -> Vec<Case> {
    let with_dnsrr = |name: &str, mode| {
        let mut spec = with_ports(name, vec![port(8080, mode, Tcp)]);
        let endpoint = spec.endpoint.get_or_insert_default();
        endpoint.mode = endpoint_spec::ResolutionMode::Dnsrr as i32;
        spec
    };
    let edited_port = |change: fn(&mut PortConfig)| {
        let mut port = port(8089, Host, Tcp);
        change(&mut port);
        vec![port]
    };
    vec![
        create("DNSRR with an ingress port", move |_| {
            with_dnsrr("e1", Ingress)
        }),
        create("DNSRR with a host port", move |_| with_dnsrr("e2", Host)),
        create("one published port twice", |_| {
            with_ports("e3", vec![port(8081, Ingress, Tcp); 2])
        }),
        create("one published port, twice in host mode", |_| {
            with_ports("e4", vec![port(8081, Host, Tcp); 2])
        }),
        create("one published port, TCP and UDP", |_| {
            let ports = [Tcp, Udp].map(|protocol| port(8082, Ingress, protocol));
            with_ports("e5", ports.to_vec())
        }),
        create("two ports without a published number", |_| {
            with_ports("e6", vec![port(0, Host, Tcp); 2])
        }),
        create("ingress port that is taken", |_| {
            with_ports("e7", vec![port(8082, Ingress, Tcp)])
        })
        .expect_error("port '8082' is already in use by service 'e5'"),
        create("host port in use as an ingress port", |_| {
            with_ports("e8", vec![port(8082, Host, Tcp)])
        })
        .expect_error("port '8082' is already in use by service 'e5'"),
        create("ingress port in use as a host port", |_| {
            with_ports("e9", vec![port(8080, Ingress, Tcp)])
        })
        .expect_error("port '8080' is already in use by service 'e2'"),
        create("host port in use as a host port", |_| {
            with_ports("e10", vec![port(8080, Host, Tcp)])
        }),
        create("the same port with another protocol", |_| {
            with_ports("e11", vec![port(8080, Ingress, Udp)])
        }),
        create("published port 70000", move |_| {
            with_ports("e12", edited_port(|port| port.published_port = 70_000))
        }),
        create("target port 70000", move |_| {
            with_ports("e13", edited_port(|port| port.target_port = 70_000))
        }),
        create("unknown publish mode", move |_| {
            with_ports("e14", edited_port(|port| port.publish_mode = 99))
        }),
        create("unknown protocol", move |_| {
            with_ports("e17", edited_port(|port| port.protocol = 99))
        }),
        create("attached to the ingress network", |objects| {
            let target = objects.network("ingress").id;
            with_task("e15", |task| {
                task.networks = vec![NetworkAttachmentConfig {
                    target,
                    ..Default::default()
                }];
            })
        })
        .expect_error("Service cannot be explicitly attached to the ingress network"),
        create("attached to an unknown network", |_| {
            with_task("e16", |task| {
                task.networks = vec![NetworkAttachmentConfig {
                    target: MISSING_ID.to_owned(),
                    ..Default::default()
                }];
            })
        }),
    ]
}
