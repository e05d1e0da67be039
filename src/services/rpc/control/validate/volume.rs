//! Validation of the specs of cluster volumes.

use prost::Message as _;

use super::size::{self, SPEC_BYTES_MAX};
use crate::api::types::volume_access_mode::{Scope, Sharing};
use crate::api::types::volume_spec::VolumeAvailability;
use crate::api::types::{CapacityRange, VolumeAccessMode, VolumeSpec};
use crate::services::model::csi::claims::GROUP_PREFIX;
use crate::services::rpc::control::{ControlError, ControlResult, known_enum};

/// The limit of the CSI specification for a string.
const NAME_BYTES_MAX: usize = 128;

/// Validates the spec of a new volume.
pub(crate) fn check_spec(spec: &VolumeSpec) -> ControlResult<()> {
    size::check("the volume spec", spec.encoded_len(), 0, SPEC_BYTES_MAX)?;
    match spec.driver().name.as_str() {
        "" => return Err(ControlError::invalid("driver must be specified")),
        // The default of the Docker CLI.
        "local" => {
            return Err(ControlError::invalid(
                "driver local has no cluster volumes; name a CSI plugin with --driver",
            ));
        }
        _ => {}
    }

    check_name(&spec.annotations().name)?;
    let mode = spec.access_mode.as_ref();
    check_access_mode(mode.ok_or_else(|| ControlError::invalid("AccessMode must not be nil"))?)?;
    check_capacity(spec.capacity_range())?;
    known_enum::<VolumeAvailability>("Availability", spec.availability).map(drop)
}

/// Fails if an update changes more than the labels and the availability.
pub(crate) fn check_update(old: &VolumeSpec, new: &VolumeSpec) -> ControlResult<()> {
    let [bytes, stored_bytes] = [new, old].map(|spec| spec.annotations().encoded_len());
    size::check("the volume's labels", bytes, stored_bytes, SPEC_BYTES_MAX)?;

    for (field, is_same) in [
        ("Name", old.annotations().name == new.annotations().name),
        ("Group", old.group == new.group),
        (
            "AccessibilityRequirements",
            old.accessibility_requirements == new.accessibility_requirements,
        ),
        ("Driver", old.driver == new.driver),
        ("AccessMode", old.access_mode == new.access_mode),
        ("Secrets", old.secrets == new.secrets),
        ("CapacityRange", old.capacity_range == new.capacity_range),
    ] {
        if !is_same {
            return Err(ControlError::invalid(format!("{field} cannot be updated")));
        }
    }
    known_enum::<VolumeAvailability>("Availability", new.availability).map(drop)
}

fn check_name(name: &str) -> ControlResult<()> {
    if name.is_empty() {
        return Err(ControlError::invalid("meta: name must be provided"));
    }
    // An HTTP path could not address a name with a slash, and a mount would take `group:…` for a
    // group.
    if name.len() > NAME_BYTES_MAX
        || name.contains(|c: char| c == '/' || c.is_control())
        || name.starts_with(GROUP_PREFIX)
    {
        return Err(ControlError::invalid(format!(
            "invalid volume name: use at most {NAME_BYTES_MAX} bytes, without slashes, control \
             characters or the prefix {GROUP_PREFIX}"
        )));
    }
    Ok(())
}

fn check_access_mode(mode: &VolumeAccessMode) -> ControlResult<()> {
    if mode.access_type.is_none() {
        return Err(ControlError::invalid(
            "Volume AccessMode must specify either Mount or Block access type",
        ));
    }

    let scope: Scope = known_enum("Scope", mode.scope)?;
    let sharing: Sharing = known_enum("Sharing", mode.sharing)?;
    if (scope, sharing) == (Scope::MultiNode, Sharing::None) {
        return Err(ControlError::invalid(
            "CSI has no access mode for scope multi with sharing none; use scope single, or \
             sharing readonly, onewriter or all",
        ));
    }
    Ok(())
}

fn check_capacity(range: &CapacityRange) -> ControlResult<()> {
    let required = range.required_bytes;
    let limit = range.limit_bytes;
    if required < 0 || (limit != 0 && limit < required) {
        return Err(ControlError::invalid(format!(
            "invalid CapacityRange from {required} to {limit} bytes: the sizes must not be \
             negative, nor the limit below the required size"
        )));
    }
    Ok(())
}
