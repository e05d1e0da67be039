//! Handlers for `/volumes`. They serve only cluster volumes; the proxy adds an Engine's local ones.

use std::collections::HashSet;

use axum::response::Response;
use futures::TryStreamExt as _;
use tonic::Code;

use super::response::{created, empty, json, no_content};
use crate::api::ids::ID_PREFIX_LEN_MIN;
use crate::api::types::*;
use crate::docker_api::client::Client;
use crate::docker_api::error::{Error, Result};
use crate::docker_api::filters::{Filters, Patterns};
use crate::docker_api::models::{self, Fields, Input, Writer, read_body};
use crate::docker_api::request::Call;
use crate::services::model::csi::claims::{self, GROUP_PREFIX};
use crate::services::model::csi::full_name;
use crate::services::model::csi::state;

/// The response to a list request.
struct VolumeList(Vec<Volume>);

impl Fields for VolumeList {
    fn write_fields(&self, w: &mut Writer) {
        w.always("Volumes", &self.0);
        w.always("Warnings", &serde_json::Value::Null);
    }
}

/// Returns the client if the request can concern cluster volumes, which API 1.42 introduced.
fn for_cluster(client: Option<Client>, call: &Call) -> Option<Client> {
    if call.version.at_least(42) {
        client
    } else {
        None
    }
}

pub(crate) async fn list(client: Option<Client>, call: &Call) -> Result<Response> {
    let filters = Filters::of(call, &["name", "label", "driver", "dangling"])?;
    let wants_dangling = filters.dangling()?;
    let Some(client) = for_cluster(client, call) else {
        return Ok(json(&VolumeList(Vec::new())));
    };

    let names = Patterns::compile(&filters, "name").await?;
    let mut volumes = client.list_volumes(ListVolumesRequest::default()).await?;
    let mut sources = HashSet::new();
    if wants_dangling.is_some() && !volumes.is_empty() {
        sources = mounted_sources(&client).await?;
    }

    volumes.retain(|volume| {
        let Annotations { name, labels, .. } = volume.spec().annotations();
        let driver = full_name(&volume.spec().driver().name);
        names.matches(name)
            && filters.labels_match("label", labels)
            && filters.unset_or_any("driver", |wanted| full_name(wanted) == driver)
            && wants_dangling.is_none_or(|wanted| wanted == is_dangling(volume, &sources))
    });
    Ok(json(&VolumeList(volumes)))
}

/// Returns the sources of all services' cluster mounts, in lower case.
async fn mounted_sources(client: &Client) -> Result<HashSet<String>> {
    let mut sources = HashSet::new();
    let mut pages = client.pages(ListServicesRequest::default()).await?;
    while let Some(services) = pages.try_next().await? {
        for service in &services {
            let mounts = claims::claims(service.spec().task());
            sources.extend(mounts.iter().map(|claim| claim.source.to_lowercase()));
        }
    }
    Ok(sources)
}

/// Returns true if no node has the volume, and it has no disk that one of `sources` can select.
fn is_dangling(volume: &Volume, sources: &HashSet<String>) -> bool {
    let spec = volume.spec();
    let group = format!("{GROUP_PREFIX}{}", spec.group);
    let is_mounted = |source: &str| sources.contains(&source.to_lowercase());
    let is_wanted = is_mounted(&spec.annotations().name) || is_mounted(&group);
    volume.publish_status.is_empty() && !(is_wanted && state::is_created(volume))
}

pub(crate) async fn inspect(
    client: Option<Client>,
    call: &Call,
    reference: &str,
) -> Result<Response> {
    let client = for_cluster(client, call).ok_or_else(|| no_such_volume(reference))?;
    Ok(json(&client.volume(reference).await?))
}

pub(crate) async fn create(client: Result<Client>, call: &Call) -> Result<Response> {
    if !models::is_cluster_volume(Input::new(&call.json()?, call.version)) {
        return Err(Error::needs_engine("creating a local volume"));
    }
    let spec = Some(read_body(call, models::new_volume_spec)?);
    let mut control = client?.control();
    let response = control.create_volume(CreateVolumeRequest { spec }).await?;
    Ok(created(&response.into_inner().volume))
}

pub(crate) async fn update(client: Client, call: &Call, reference: &str) -> Result<Response> {
    let volume_version = Some(call.object_version("swarm object")?);
    let availability = read_body(call, models::new_volume_availability)?;
    let volume = client.volume(reference).await?;
    let mut spec = volume.spec.unwrap_or_default();
    spec.availability = availability.unwrap_or(spec.availability);
    let request = UpdateVolumeRequest {
        volume_id: volume.id,
        volume_version,
        spec: Some(spec),
    };
    client.control().update_volume(request).await?;
    Ok(empty())
}

pub(crate) async fn remove(
    client: Option<Client>,
    call: &Call,
    reference: &str,
) -> Result<Response> {
    let force = call.flag("force");
    let absent = |error: Error| if force { Ok(no_content()) } else { Err(error) };
    let Some(client) = for_cluster(client, call) else {
        return absent(no_such_volume(reference));
    };

    let volume = match client.volume(reference).await {
        Err(error) if error.status == http::StatusCode::NOT_FOUND => return absent(error),
        result => result?,
    };
    // A short name, such as that of a local volume on another host, may begin an ID by chance.
    if volume.spec().annotations().name != reference && reference.len() < ID_PREFIX_LEN_MIN {
        return absent(Error::not_found(format!("volume {reference} not found")));
    }

    let volume_id = volume.id;
    let request = RemoveVolumeRequest { volume_id, force };
    match client.control().remove_volume(request).await {
        Err(status) if status.code() == Code::NotFound => absent(status.into()),
        Err(status) => Err(status.into()),
        Ok(_) => Ok(no_content()),
    }
}

/// Returns the error of an Engine that is no manager.
fn no_such_volume(name: &str) -> Error {
    Error::not_found(format!("get {name}: no such volume"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_that_a_service_mounts_is_not_dangling() {
        for (source, disk_id, expected) in [
            ("data", "disk-1", false),
            ("group:g", "disk-1", false),
            ("other", "disk-1", true),
            ("data", "", true),
        ] {
            let mut volume = Volume::default();
            volume.volume_info.get_or_insert_default().volume_id = disk_id.into();
            let spec = volume.spec.get_or_insert_default();
            spec.annotations.get_or_insert_default().name = "Data".into();
            spec.group = "g".into();
            let sources = HashSet::from([source.to_owned()]);
            assert_eq!(is_dangling(&volume, &sources), expected, "{source}");
        }
    }
}
