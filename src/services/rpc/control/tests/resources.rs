//! The RPCs for `Extension` objects, which define custom kinds, and their `Resource` objects.

use tonic::Code;

use super::*;

fn code<T>(result: Result<T, Status>) -> Code {
    result.map_or_else(|status| status.code(), |_| Code::Ok)
}

async fn create_extension(env: &Fixture, name: &str) -> Code {
    let request = CreateExtensionRequest {
        annotations: named(name),
        ..Default::default()
    };
    code(Control::create_extension(&env.control, Request::new(request)).await)
}

async fn create_resource(env: &Fixture, kind: &str, name: &str) -> Code {
    let request = CreateResourceRequest {
        annotations: named(name),
        kind: kind.into(),
        payload: Some(Default::default()),
    };
    code(Control::create_resource(&env.control, Request::new(request)).await)
}

/// Updates `resource` to have the label `k=v` and the name `name`.
async fn relabel(env: &Fixture, resource: &Resource, name: &str) -> Code {
    let request = UpdateResourceRequest {
        resource_id: resource.id.clone(),
        resource_version: version_of(&resource.meta),
        annotations: labelled(name, &[("k", "v")]),
        payload: None,
    };
    code(Control::update_resource(&env.control, Request::new(request)).await)
}

async fn remove_first_extension(env: &Fixture) -> Code {
    let extension_id = env.all::<Extension>()[0].id.clone();
    let request = Request::new(RemoveExtensionRequest { extension_id });
    code(Control::remove_extension(&env.control, request).await)
}

async fn remove_first_resource(env: &Fixture) -> Code {
    let resource_id = env.all::<Resource>()[0].id.clone();
    let request = Request::new(RemoveResourceRequest { resource_id });
    code(Control::remove_resource(&env.control, request).await)
}

#[tokio::test]
async fn resources_need_an_extension_and_keep_their_name() {
    let env = &Fixture::new();
    // No extension defines the kind `job` yet.
    assert_eq!(
        create_resource(env, "job", "a").await,
        Code::InvalidArgument
    );
    assert_eq!(create_extension(env, "").await, Code::InvalidArgument);
    // Built-in kinds count as existing extensions.
    assert_eq!(create_extension(env, "node").await, Code::AlreadyExists);
    assert_eq!(create_extension(env, "job").await, Code::Ok);
    assert_eq!(create_extension(env, "JOB").await, Code::AlreadyExists);
    assert_eq!(create_resource(env, "job", "a").await, Code::Ok);
    assert_eq!(create_resource(env, "job", "a").await, Code::AlreadyExists);

    let original = &env.all::<Resource>()[0];
    // A resource cannot be renamed.
    assert_eq!(relabel(env, original, "b").await, Code::InvalidArgument);
    assert_eq!(relabel(env, original, "a").await, Code::Ok);
    // The version of `original` is now stale.
    assert_eq!(relabel(env, original, "a").await, Code::InvalidArgument);
    let updated = &env.all::<Resource>()[0];
    assert_eq!(updated.annotations, labelled("a", &[("k", "v")]));
    assert_eq!(updated.payload, original.payload);

    // The extension still has a resource.
    assert_eq!(remove_first_extension(env).await, Code::InvalidArgument);
    assert_eq!(remove_first_resource(env).await, Code::Ok);
    assert_eq!(remove_first_extension(env).await, Code::Ok);
}

#[tokio::test]
async fn reserved_kinds_are_read_only() {
    let (env, kind) = (&Fixture::new(), "swarmmanager.join-token");
    env.put([Extension {
        id: "e".into(),
        annotations: named(kind),
        ..Default::default()
    }])
    .await;
    env.put([Resource {
        id: "r".into(),
        annotations: named("r"),
        kind: kind.into(),
        ..Default::default()
    }])
    .await;
    // The prefix `swarmmanager.` is reserved, in upper or lower case, and also in resource names.
    let codes = [
        create_extension(env, "SwarmManager.x").await,
        create_resource(env, &kind.to_uppercase(), "forged").await,
        create_resource(env, "job", "swarmmanager.updates.web").await,
        relabel(env, &env.all::<Resource>()[0], "r").await,
        remove_first_resource(env).await,
        remove_first_extension(env).await,
    ];
    assert_eq!(codes, [Code::PermissionDenied; 6]);
}
