//! Lookup of an image's digest and platforms in its registry.
//!
//! Registries are reached over HTTPS and verified against the system's roots. As in Docker, a
//! registry on `localhost` or 127.0.0.0/8 may also use plain HTTP.

use std::net::IpAddr;
use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use http::StatusCode;
use oci_client::client::{ClientConfig, ClientProtocol};
use oci_client::errors::{OciDistributionError, OciErrorCode};
use oci_client::secrets::RegistryAuth;
use oci_client::{Client, Reference, manifest};
use serde_json::{Value, json};

use super::error::{Error, Result};

/// Shorter than the request deadline, so that a service is still created if its registry hangs.
const TIMEOUT: Duration = Duration::from_secs(15);
const MAX_CONFIG_BYTES: u64 = 8 << 20;
const MEDIA_TYPES: [&str; 4] = [
    manifest::OCI_IMAGE_INDEX_MEDIA_TYPE,
    manifest::IMAGE_MANIFEST_LIST_MEDIA_TYPE,
    manifest::OCI_IMAGE_MEDIA_TYPE,
    manifest::IMAGE_MANIFEST_MEDIA_TYPE,
];
const PLATFORM_KEYS: [&str; 5] = ["architecture", "os", "os.version", "os.features", "variant"];

/// Returns `{"Descriptor": {"mediaType", "digest", "size"}, "Platforms": [...]}` for an image.
/// `auth` is the value of the `X-Registry-Auth` header and may be empty.
pub async fn inspect(image: &str, auth: &str) -> Result<Value> {
    let reference: Reference = image
        .parse()
        .map_err(|_| Error::invalid(format!("invalid reference format: {image:?}")))?;
    let auth = credentials(auth).unwrap_or(RegistryAuth::Anonymous);
    let lookup = async {
        match fetch(&reference, &auth, ClientProtocol::Https).await {
            Err(OciDistributionError::RequestError(_)) if is_loopback(reference.registry()) => {
                fetch(&reference, &auth, ClientProtocol::Http).await
            }
            result => result,
        }
    };
    let (status, cause) = match tokio::time::timeout(TIMEOUT, lookup).await {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(error)) => (
            status_of(&error),
            format!("{:#}", anyhow::Error::new(error)),
        ),
        Err(_) => (
            StatusCode::INTERNAL_SERVER_ERROR,
            "registry timed out".into(),
        ),
    };
    Err(Error::new(
        status,
        format!("cannot resolve image {image}: {cause}"),
    ))
}

async fn fetch(
    reference: &Reference,
    auth: &RegistryAuth,
    protocol: ClientProtocol,
) -> oci_client::errors::Result<Value> {
    // Fails only if a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    // A client caches credentials per registry, so requests must not share one. Building it reads
    // the system's roots from disk.
    let build = move || {
        Client::try_from(ClientConfig {
            protocol,
            ..Default::default()
        })
    };
    let client = tokio::task::spawn_blocking(build)
        .await
        .map_err(std::io::Error::other)??;

    let (bytes, digest) = client
        .pull_manifest_raw(reference, auth, &MEDIA_TYPES)
        .await?;
    let document: Value = serde_json::from_slice(&bytes)?;
    let (default_type, platforms): (_, Vec<Value>) = match document["manifests"].as_array() {
        Some(entries) => (
            manifest::OCI_IMAGE_INDEX_MEDIA_TYPE,
            entries
                .iter()
                .filter_map(|entry| platform(&entry["platform"]))
                .collect(),
        ),
        None => (
            manifest::OCI_IMAGE_MEDIA_TYPE,
            config_platform(&client, reference, &document["config"])
                .await
                .into_iter()
                .collect(),
        ),
    };
    let media_type = document["mediaType"].as_str().unwrap_or(default_type);
    Ok(json!({
        "Descriptor": { "mediaType": media_type, "digest": digest, "size": bytes.len() },
        "Platforms": (!platforms.is_empty()).then_some(platforms),
    }))
}

/// Reads the platform of a single-platform image from its config blob.
async fn config_platform(client: &Client, reference: &Reference, config: &Value) -> Option<Value> {
    let size = config["size"]
        .as_u64()
        .filter(|size| *size <= MAX_CONFIG_BYTES)?;
    let mut blob = vec![0; size as usize];
    let target = std::io::Cursor::new(blob.as_mut_slice());
    client
        .pull_blob(reference, config["digest"].as_str()?, target)
        .await
        .ok()?;
    platform(&serde_json::from_slice(&blob).ok()?)
}

fn platform(source: &Value) -> Option<Value> {
    let mut members = source.as_object()?.clone();
    members.retain(|key, _| PLATFORM_KEYS.contains(&key.as_str()));
    (!members.is_empty()).then_some(Value::Object(members))
}

fn credentials(header: &str) -> Option<RegistryAuth> {
    let bytes = BASE64URL_NOPAD
        .decode(header.trim_end_matches('=').as_bytes())
        .ok()?;
    let config: Value = serde_json::from_slice(&bytes).ok()?;
    let get = |key: &str| {
        let (_, value) = config
            .as_object()?
            .iter()
            .find(|(k, _)| k.eq_ignore_ascii_case(key))?;
        value
            .as_str()
            .filter(|value| !value.is_empty())
            .map(String::from)
    };
    let basic = || Some(RegistryAuth::Basic(get("username")?, get("password")?));
    get("registrytoken")
        .map(RegistryAuth::Bearer)
        .or_else(basic)
}

fn is_loopback(registry: &str) -> bool {
    let host = registry
        .rsplit_once(':')
        .map_or(registry, |(host, _port)| host);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn status_of(error: &OciDistributionError) -> StatusCode {
    use OciDistributionError::*;
    match error {
        AuthenticationFailure(_) | UnauthorizedError { .. } => StatusCode::UNAUTHORIZED,
        ServerError { code: 404, .. } => StatusCode::NOT_FOUND,
        RegistryError { envelope, .. } => match envelope.errors.first().map(|error| &error.code) {
            Some(OciErrorCode::Denied) => StatusCode::FORBIDDEN,
            Some(OciErrorCode::ManifestUnknown | OciErrorCode::NameUnknown) => {
                StatusCode::NOT_FOUND
            }
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        },
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
