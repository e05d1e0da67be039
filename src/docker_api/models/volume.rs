//! The JSON form of cluster volumes. See [`super::json`] for the syntax of `model!` and `output!`.

use super::json::*;
use crate::api::time;
use crate::api::types::volume_access_mode::{AccessType, BlockVolume, MountVolume};
use crate::api::types::*;
use crate::docker_api::error::{Error, Result};

const AVAILABILITY: Enum = Enum::new(&["active", "pause", "drain"])
    .or_error(r#"invalid Availability: "{}"; use active, pause or drain"#);
const SCOPE: Enum =
    Enum::new(&["single", "multi"]).or_error(r#"invalid Scope: "{}"; use single or multi"#);
const SHARING: Enum = Enum::new(&["none", "readonly", "onewriter", "all"])
    .or_error(r#"invalid Sharing: "{}"; use none, readonly, onewriter or all"#);
const PUBLISH_STATE: Enum = Enum::new(&[
    "pending-publish",
    "published",
    "pending-node-unpublish",
    "pending-controller-unpublish",
]);

output!(Volume {} write |this, w| {
    let spec = this.spec();
    w.object("ClusterVolume", |w| {
        w.always("ID", &this.id);
        this.meta().write_fields(w);
        w.always("Spec", spec);
        w.optional("PublishStatus", &this.publish_status);
        w.optional("Info", &this.volume_info);
    });
    // Go's default format, which Docker uses only here.
    let created_at = time::rfc3339_nano(&this.meta().created_at.unwrap_or_default());
    w.always("CreatedAt", &created_at.replace('T', " ").replace('Z', " +0000 UTC"));
    w.always("Driver", &spec.driver().name);
    w.nullable("Labels", &spec.annotations().labels);
    w.always("Mountpoint", &"");
    w.always("Name", &spec.annotations().name);
    w.nullable("Options", &spec.driver().options);
    w.always("Scope", &"global");
});

// A `ClusterVolumeSpec`. The name, the labels and the driver are outside of it.
model!(VolumeSpec {
    "Group" => group,
    "AccessMode" => access_mode,
    "AccessibilityRequirements" => accessibility_requirements,
    "CapacityRange" => capacity_range,
    "Secrets" => secrets,
    "Availability" => availability: AVAILABILITY,
});

model!(VolumeAccessMode { "Scope" => scope: SCOPE, "Sharing" => sharing: SHARING } write |this, w| {
    match &this.access_type {
        Some(AccessType::Mount(mount)) => w.always("MountVolume", mount),
        Some(AccessType::Block(block)) => w.always("BlockVolume", block),
        None => {}
    }
} read |this, input| {
    let mount = input.field("MountVolume").decode_variant(AccessType::Mount)?;
    let block = input.field("BlockVolume").decode_variant(AccessType::Block)?;
    if mount.is_some() && block.is_some() {
        return Err(Error::invalid("invalid AccessMode: set either MountVolume or BlockVolume"));
    }
    this.access_type = mount.or(block);
});

model!(MountVolume { "FsType" => fs_type, "MountFlags" => mount_flags });
model!(BlockVolume {});
model!(TopologyRequirement { "Requisite" => requisite, "Preferred" => preferred });
model!(Topology { "Segments" => segments });
model!(VolumeSecret { "Key" => key: Always, "Secret" => secret: Always });

model!(CapacityRange {
    "RequiredBytes" => required_bytes: Always,
    "LimitBytes" => limit_bytes: Always,
});

output!(VolumePublishStatus {
    "NodeID" => node_id,
    "State" => state: PUBLISH_STATE,
    "PublishContext" => publish_context,
});

output!(VolumeInfo {
    "CapacityBytes" => capacity_bytes,
    "VolumeContext" => volume_context,
    "VolumeID" => volume_id,
    "AccessibleTopology" => accessible_topology,
});

/// Returns whether the body of a create request asks for a cluster volume.
pub(crate) fn is_cluster_volume(body: Input) -> bool {
    body.field("ClusterVolumeSpec").since(42).is_set()
}

/// Decodes the body of a create request.
pub(crate) fn new_volume_spec(body: Input) -> Result<VolumeSpec> {
    Ok(VolumeSpec {
        annotations: Some(body.decode()?),
        driver: Some(Driver {
            name: body.field("Driver").decode()?,
            options: body.field("DriverOpts").decode()?,
        }),
        ..body.field("ClusterVolumeSpec").decode()?
    })
}

/// Decodes the body of an update request, of which only the availability counts.
pub(crate) fn new_volume_availability(body: Input) -> Result<Option<i32>> {
    let spec = body.object()?.field("Spec");
    let name: String = spec.field("Availability").decode()?;
    let spec: VolumeSpec = spec.decode()?;
    Ok((!name.is_empty()).then_some(spec.availability))
}
