//! Extension and resource RPCs.

use tonic::Code;

use super::*;

fn code<T>(result: Result<T, Status>) -> Code {
    result.map_or_else(|status| status.code(), |_| Code::Ok)
}

async fn create_extension(bed: &Bed, name: &str) -> Code {
    let request = CreateExtensionRequest {
        annotations: named(name),
        ..Default::default()
    };
    code(Control::create_extension(&bed.control, Request::new(request)).await)
}

async fn create_resource(bed: &Bed, kind: &str, name: &str) -> Code {
    let request = CreateResourceRequest {
        annotations: named(name),
        kind: kind.into(),
        payload: Some(Default::default()),
    };
    code(Control::create_resource(&bed.control, Request::new(request)).await)
}

async fn relabel(bed: &Bed, resource: &Resource, name: &str) -> Code {
    let request = UpdateResourceRequest {
        resource_id: resource.id.clone(),
        resource_version: version_of(&resource.meta),
        annotations: labelled(name, &[("k", "v")]),
        payload: None,
    };
    code(Control::update_resource(&bed.control, Request::new(request)).await)
}

async fn remove_first_extension(bed: &Bed) -> Code {
    let extension_id = bed.all::<Extension>()[0].id.clone();
    let request = Request::new(RemoveExtensionRequest { extension_id });
    code(Control::remove_extension(&bed.control, request).await)
}

async fn remove_first_resource(bed: &Bed) -> Code {
    let resource_id = bed.all::<Resource>()[0].id.clone();
    let request = Request::new(RemoveResourceRequest { resource_id });
    code(Control::remove_resource(&bed.control, request).await)
}

#[tokio::test]
async fn resource_lifecycle() {
    let bed = &Bed::new();
    assert_eq!(
        create_resource(bed, "job", "a").await,
        Code::InvalidArgument
    );
    assert_eq!(create_extension(bed, "").await, Code::InvalidArgument);
    assert_eq!(create_extension(bed, "node").await, Code::AlreadyExists);
    assert_eq!(create_extension(bed, "job").await, Code::Ok);
    assert_eq!(create_extension(bed, "JOB").await, Code::AlreadyExists);
    assert_eq!(create_resource(bed, "job", "a").await, Code::Ok);
    assert_eq!(create_resource(bed, "job", "a").await, Code::AlreadyExists);

    let original = &bed.all::<Resource>()[0];
    assert_eq!(relabel(bed, original, "b").await, Code::InvalidArgument);
    assert_eq!(relabel(bed, original, "a").await, Code::Ok);
    assert_eq!(relabel(bed, original, "a").await, Code::InvalidArgument);
    let updated = &bed.all::<Resource>()[0];
    assert_eq!(updated.annotations, labelled("a", &[("k", "v")]));
    assert_eq!(updated.payload, original.payload);

    assert_eq!(remove_first_extension(bed).await, Code::InvalidArgument);
    assert_eq!(remove_first_resource(bed).await, Code::Ok);
    assert_eq!(remove_first_extension(bed).await, Code::Ok);
}

#[tokio::test]
async fn reserved_kinds_are_read_only() {
    let (bed, kind) = (&Bed::new(), "swarmmanager.join-token");
    bed.put([Extension {
        id: "e".into(),
        annotations: named(kind),
        ..Default::default()
    }])
    .await;
    bed.put([Resource {
        id: "r".into(),
        annotations: named("r"),
        kind: kind.into(),
        ..Default::default()
    }])
    .await;
    let codes = [
        create_extension(bed, "SwarmManager.x").await,
        create_resource(bed, &kind.to_uppercase(), "forged").await,
        create_resource(bed, "job", "swarmmanager.updates.web").await,
        relabel(bed, &bed.all::<Resource>()[0], "r").await,
        remove_first_resource(bed).await,
        remove_first_extension(bed).await,
    ];
    assert_eq!(codes, [Code::PermissionDenied; 6]);
}
