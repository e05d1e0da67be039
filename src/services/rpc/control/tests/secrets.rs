//! Secrets and configs.

use super::*;

/// Creates a secret whose data is `vec![7; bytes]`. The error is the status text.
async fn create_secret(env: &Fixture, name: &str, bytes: usize) -> Result<Secret, String> {
    let spec = SecretSpec {
        annotations: named(name),
        data: vec![7; bytes],
        ..Default::default()
    };
    let request = Request::new(CreateSecretRequest { spec: Some(spec) });
    let result = Control::create_secret(&env.control, request).await;
    let outcome = status_text(&result);
    result
        .map(|response| response.into_inner().secret.unwrap())
        .map_err(|_| outcome)
}

/// Creates a config whose data is `vec![7; bytes]`. The error is the status text.
async fn create_config(env: &Fixture, name: &str, bytes: usize) -> Result<Config, String> {
    let spec = ConfigSpec {
        annotations: named(name),
        data: vec![7; bytes],
        ..Default::default()
    };
    let request = Request::new(CreateConfigRequest { spec: Some(spec) });
    let result = Control::create_config(&env.control, request).await;
    let outcome = status_text(&result);
    result
        .map(|response| response.into_inner().config.unwrap())
        .map_err(|_| outcome)
}

// A secret must be smaller than 512,000 bytes, and a config smaller than 1,024,000.
#[tokio::test]
async fn create_validates_name_and_size() {
    let env = Fixture::new();
    let secret = create_secret(&env, "s1", 511_999).await.unwrap();
    assert!(secret.spec.unwrap().data.is_empty(), "the data is redacted");
    let stored = env.get::<Secret>(&secret.id).unwrap();
    assert_eq!(stored.spec.as_ref().unwrap().data.len(), 511_999);
    let config = create_config(&env, "c1", 1_023_999).await.unwrap();
    assert_eq!(config.spec.unwrap().data.len(), 1_023_999);

    let secret_size_error =
        "InvalidArgument: secret data must be larger than 0 and less than 512000 bytes";
    let config_size_error =
        "InvalidArgument: config data must be larger than 0 and less than 1024000 bytes";
    let bad_name = "InvalidArgument: invalid name, only 64 [a-zA-Z0-9-_.] characters allowed, \
                    and the start and end character must be [a-zA-Z0-9]";
    for (name, bytes, expected) in [
        ("new", 0, secret_size_error),
        ("new", 512_000, secret_size_error),
        ("", 1, "InvalidArgument: name must be provided"),
        ("-new", 1, bad_name),
        ("s1", 1, "AlreadyExists: secret s1 already exists"),
        ("S1", 1, "AlreadyExists: secret S1 already exists"),
    ] {
        assert_eq!(
            create_secret(&env, name, bytes).await,
            Err(expected.to_owned())
        );
    }
    for (name, bytes, expected) in [
        ("new", 0, config_size_error),
        ("new", 1_024_000, config_size_error),
        ("", 1, "InvalidArgument: name must be provided"),
        ("-new", 1, bad_name),
        ("C1", 1, "AlreadyExists: config C1 already exists"),
    ] {
        assert_eq!(
            create_config(&env, name, bytes).await,
            Err(expected.to_owned())
        );
    }
    let without_spec = Request::new(CreateSecretRequest { spec: None });
    let without_spec = Control::create_secret(&env.control, without_spec).await;
    assert_eq!(
        status_text(&without_spec),
        "InvalidArgument: invalid argument"
    );
    assert_eq!(
        (env.all::<Secret>().len(), env.all::<Config>().len()),
        (1, 1)
    );
}

#[tokio::test]
async fn unnamed_or_missing_secret_driver_is_rejected() {
    let env = Fixture::new();
    for (driver, expected) in [
        ("", "InvalidArgument: secret driver must have a name"),
        (
            "vault",
            "InvalidArgument: plugin \"vault\" not found: it has no socket in /run/docker/plugins",
        ),
    ] {
        let driver = Some(Driver {
            name: driver.into(),
            ..Default::default()
        });
        let spec = SecretSpec {
            annotations: named("s1"),
            driver,
            ..Default::default()
        };
        let request = Request::new(CreateSecretRequest { spec: Some(spec) });
        assert_eq!(
            status_text(&Control::create_secret(&env.control, request).await),
            expected
        );
    }
}

#[tokio::test]
async fn secret_data_is_never_returned() {
    let env = Fixture::new();
    let spec = |name: &str| {
        let data = b"content".to_vec();
        Some(SecretSpec {
            annotations: named(name),
            data,
            ..Default::default()
        })
    };
    env.put([
        Secret {
            id: "s1".into(),
            spec: spec("plain"),
            ..Default::default()
        },
        Secret {
            id: "s2".into(),
            spec: spec("hidden"),
            internal: true,
            ..Default::default()
        },
    ])
    .await;
    for id in ["s1", "s2"] {
        let get = Request::new(GetSecretRequest {
            secret_id: id.into(),
        });
        let secret = ok(Control::get_secret(&env.control, get).await)
            .secret
            .unwrap();
        assert!(secret.spec.unwrap().data.is_empty());
    }
    let list = Request::new(ListSecretsRequest::default());
    let secrets = ok(Control::list_secrets(&env.control, list).await).secrets;
    let ids: Vec<&str> = secrets.iter().map(|secret| secret.id.as_str()).collect();
    // Internal secrets are not listed.
    assert_eq!(ids, ["s1"]);
    assert!(secrets[0].spec.as_ref().unwrap().data.is_empty());
}

/// Returns a request to update a stored secret with this name and data. It also adds the label
/// `k=v` and a templating driver.
fn secret_update(env: &Fixture, id: &str, name: &str, data: &[u8]) -> UpdateSecretRequest {
    UpdateSecretRequest {
        secret_id: id.into(),
        secret_version: version_of(&env.get::<Secret>(id).unwrap().meta),
        spec: Some(SecretSpec {
            annotations: labelled(name, &[("k", "v")]),
            data: data.to_vec(),
            templating: Some(Driver {
                name: "golang".into(),
                ..Default::default()
            }),
            ..Default::default()
        }),
    }
}

#[tokio::test]
async fn incomplete_or_stale_update_of_a_secret_is_refused() {
    let env = Fixture::new();
    let id = create_secret(&env, "s1", 3).await.unwrap().id;
    let outcome_with = async |change: fn(&mut UpdateSecretRequest)| {
        let mut request = secret_update(&env, &id, "s1", &[]);
        change(&mut request);
        status_text(&Control::update_secret(&env.control, Request::new(request)).await)
    };

    // A request needs an ID, a version and a spec.
    let incomplete = "InvalidArgument: invalid argument";
    assert_eq!(outcome_with(|r| r.secret_id.clear()).await, incomplete);
    assert_eq!(outcome_with(|r| r.secret_version = None).await, incomplete);
    assert_eq!(outcome_with(|r| r.spec = None).await, incomplete);

    // The ID and the version must be those of a stored secret.
    let unknown = outcome_with(|r| r.secret_id = "nope".into()).await;
    assert_eq!(unknown, "NotFound: secret nope not found");
    let stale = outcome_with(|r| r.secret_version = Some(Version { index: 98_765 })).await;
    assert_eq!(stale, "Unknown: update out of sequence");
}

#[tokio::test]
async fn only_labels_of_a_secret_can_be_changed() {
    // The stored secret is named "s1", and its data is three bytes of the value 7.
    let env = Fixture::new();
    let id = create_secret(&env, "s1", 3).await.unwrap().id;
    let update = async |name: &str, data: &[u8]| {
        let request = Request::new(secret_update(&env, &id, name, data));
        Control::update_secret(&env.control, request).await
    };

    // The name cannot change, not even in its case.
    let name_error = "InvalidArgument: only updates to Labels are allowed: the name differs";
    assert_eq!(status_text(&update("s2", &[]).await), name_error);
    assert_eq!(status_text(&update("S1", &[]).await), name_error);

    // Nor can the data.
    let data_error = "InvalidArgument: only updates to Labels are allowed: the data differs; use \
                   `swarmctl secret rotate`";
    assert_eq!(status_text(&update("s1", &[7, 7]).await), data_error);

    // The request may omit the data or repeat the stored bytes. The response never has them.
    for data in [&[][..], &[7, 7, 7]] {
        let response = ok(update("s1", data).await);
        let returned = response.secret.unwrap().spec.unwrap();
        assert!(returned.data.is_empty());

        // The new label is stored, and nothing else has changed.
        let stored = env.get::<Secret>(&id).unwrap();
        let stored = stored.spec.as_ref().unwrap();
        assert_eq!(stored.annotations, labelled("s1", &[("k", "v")]));
        assert_eq!(stored.data, [7, 7, 7]);
        assert_eq!(stored.templating, None, "everything but labels is ignored");
    }
}

#[tokio::test]
async fn only_labels_of_a_config_can_be_changed() {
    let env = Fixture::new();
    let config = create_config(&env, "c1", 3).await.unwrap();
    let update = async |name: &str, data: &[u8]| {
        let spec = ConfigSpec {
            annotations: labelled(name, &[("k", "v")]),
            data: data.to_vec(),
            ..Default::default()
        };
        let request = UpdateConfigRequest {
            config_id: config.id.clone(),
            config_version: version_of(&env.get::<Config>(&config.id).unwrap().meta),
            spec: Some(spec),
        };
        status_text(&Control::update_config(&env.control, Request::new(request)).await)
    };
    let rejected = "InvalidArgument: only updates to Labels are allowed";
    assert_eq!(
        update("c2", &[]).await,
        format!("{rejected}: the name differs")
    );
    assert_eq!(
        update("c1", &[7]).await,
        format!("{rejected}: the data differs; use `swarmctl config rotate`")
    );
    assert_eq!(update("c1", &[]).await, "OK");
    assert_eq!(update("c1", &[7, 7, 7]).await, "OK");
    let stored = env.get::<Config>(&config.id).unwrap();
    let stored = stored.spec.as_ref().unwrap();
    assert_eq!(
        (&stored.annotations, &stored.data[..]),
        (&labelled("c1", &[("k", "v")]), &[7, 7, 7][..])
    );
}

/// Returns a spec that references a secret and a config, each given as ID and name.
fn spec_using(
    name: &str,
    secret: Option<(&str, &str)>,
    config: Option<(&str, &str)>,
) -> ServiceSpec {
    let mut spec = replicated_spec(name);
    let file = || FileTarget {
        name: "file".into(),
        ..Default::default()
    };
    container_mut(&mut spec).secrets = secret
        .map(|(id, name)| SecretReference {
            secret_id: id.into(),
            secret_name: name.into(),
            target: Some(secret_reference::Target::File(file())),
        })
        .into_iter()
        .collect();
    container_mut(&mut spec).configs = config
        .map(|(id, name)| ConfigReference {
            config_id: id.into(),
            config_name: name.into(),
            target: Some(config_reference::Target::File(file())),
        })
        .into_iter()
        .collect();
    spec
}

#[tokio::test]
async fn removal_is_rejected_while_in_use() {
    let env = Fixture::new();
    let secret = create_secret(&env, "s1", 1).await.unwrap().id;
    let config = create_config(&env, "c1", 1).await.unwrap().id;
    let remove_secret = async || {
        let request = Request::new(RemoveSecretRequest {
            secret_id: secret.clone(),
        });
        status_text(&Control::remove_secret(&env.control, request).await)
    };
    let remove_config = async || {
        let request = Request::new(RemoveConfigRequest {
            config_id: config.clone(),
        });
        status_text(&Control::remove_config(&env.control, request).await)
    };
    let mut services = Vec::new();
    for name in ["web", "db"] {
        let spec = spec_using(name, Some((&secret, "s1")), Some((&config, "c1")));
        services.push((env.create(spec).await.id, name));
    }
    services.sort_unstable_by_key(|(_, name)| *name);
    let both = services
        .iter()
        .map(|(_, name)| *name)
        .collect::<Vec<_>>()
        .join(", ");
    let in_use =
        |what: &str| format!("InvalidArgument: {what} is in use by the following services: {both}");
    assert_eq!(remove_secret().await, in_use("secret 's1'"));
    assert_eq!(remove_config().await, in_use("config 'c1'"));

    let (first, last) = (&services[0], &services[1]);
    for (service_id, remaining) in [(&first.0, Some(last.1)), (&last.0, None)] {
        let request = Request::new(RemoveServiceRequest {
            service_id: service_id.clone(),
        });
        ok(Control::remove_service(&env.control, request).await);
        if let Some(name) = remaining {
            let text = "InvalidArgument: secret 's1' is in use by the following service:";
            assert_eq!(remove_secret().await, format!("{text} {name}"));
        }
    }
    assert_eq!(remove_secret().await, "OK");
    assert_eq!(
        remove_secret().await,
        format!("NotFound: secret {secret} not found")
    );
    assert_eq!(remove_config().await, "OK");
    assert_eq!(
        remove_config().await,
        format!("NotFound: config {config} not found")
    );
}

#[tokio::test]
async fn secret_used_by_a_volume_cannot_be_removed() {
    let env = Fixture::new();
    let secret = create_secret(&env, "s1", 1).await.unwrap().id;
    env.put([Volume {
        id: "v1".into(),
        spec: Some(VolumeSpec {
            annotations: named("vol"),
            driver: Some(Driver {
                name: "csi".into(),
                ..Default::default()
            }),
            secrets: vec![VolumeSecret {
                key: "k".into(),
                secret: secret.clone(),
            }],
            ..Default::default()
        }),
        ..Default::default()
    }])
    .await;
    let request = Request::new(RemoveSecretRequest { secret_id: secret });
    assert_eq!(
        status_text(&Control::remove_secret(&env.control, request).await),
        "InvalidArgument: secret 's1' is in use by the following volume: vol"
    );
}
