//! Request parsing: API version, path, query and JSON body.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode};
use prost_types::Timestamp;
use serde_json::Value;

use super::error::{Error, Result};
use crate::api::types::Version;

/// Large enough for the largest config (1000 KiB) in base64.
const MAX_BODY_BYTES: usize = 4 << 20;
/// Limits on the structure of a body. The largest service that can be stored, with about 36,000
/// ports, is within them.
const BODY_CONTAINERS_MAX: usize = 65_536;
const BODY_VALUES_MAX: usize = 262_144;
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// An Engine API version: major, minor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ApiVersion(pub u32, pub u32);

impl ApiVersion {
    /// The oldest supported version.
    pub(crate) const MIN: ApiVersion = ApiVersion(1, 24);
    /// The newest known version. Paths without a version, or with a newer one, are served as this.
    pub const MAX: ApiVersion = ApiVersion(1, 57);

    /// Parses a version such as `1.41`.
    pub fn parse(text: &str) -> Option<ApiVersion> {
        let mut parts = text.split('.');
        let major = parts.next()?.parse().ok()?;
        Some(ApiVersion(major, parts.next().unwrap_or("0").parse().ok()?))
    }

    /// Splits `/v1.41/nodes` into the version and `/nodes`.
    pub fn split_path(path: &str) -> (ApiVersion, &str) {
        let versioned = path.strip_prefix("/v").and_then(|path| {
            let (version, rest) = path.split_at(path.find('/')?);
            Some((ApiVersion::parse(version)?, rest))
        });
        versioned.unwrap_or((ApiVersion::MAX, path))
    }

    /// Returns whether this is version `1.minor` or newer.
    pub(crate) fn at_least(self, minor: u32) -> bool {
        self >= ApiVersion(1, minor)
    }
}

impl fmt::Display for ApiVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// Returns the API version of a request, and its percent-decoded path without the version prefix.
pub(crate) fn decode_path(uri: &http::Uri) -> (ApiVersion, String) {
    let path = full_path(uri);
    let (version, path) = ApiVersion::split_path(&path);
    (version, path.to_owned())
}

/// Returns the percent-decoded path. An Engine decodes the version prefix too before it routes.
pub(crate) fn full_path(uri: &http::Uri) -> Cow<'_, str> {
    percent_encoding::percent_decode_str(uri.path()).decode_utf8_lossy()
}

/// Reads a request body. Fails if it is too large or arrives too slowly.
pub(crate) async fn read_bytes(body: Body, bytes_max: usize) -> Result<Bytes> {
    match tokio::time::timeout(BODY_TIMEOUT, axum::body::to_bytes(body, bytes_max)).await {
        Ok(Ok(bytes)) => Ok(bytes),
        Ok(Err(error)) => Err(Error::invalid(format!(
            "cannot read request body: {error} (the limit is {bytes_max} bytes)"
        ))),
        Err(_) => Err(Error::new(
            StatusCode::REQUEST_TIMEOUT,
            "timed out reading request body",
        )),
    }
}

/// Fails if untrusted JSON has so many values that it would take over about 10 MB once parsed.
pub(crate) fn check_json_size(json: &[u8]) -> Result<()> {
    check_json_counts(json, 8192, 32_768)
}

/// Fails if JSON has more than `containers_max` arrays and objects, or more than `values_max` values.
/// Two bytes of input can take hundreds once they are parsed.
fn check_json_counts(json: &[u8], containers_max: usize, values_max: usize) -> Result<()> {
    let mut containers = 0;
    let mut values = 1;
    let mut is_in_string = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            b'{' | b'[' if !is_in_string => containers += 1,
            b',' if !is_in_string => values += 1,
            _ => {}
        }
    }

    if containers > containers_max || values > values_max {
        return Err(Error::invalid(format!(
            "the JSON has {values} values in {containers} arrays and objects: the limits are \
             {values_max} and {containers_max}"
        )));
    }
    Ok(())
}

/// A request that has been read completely.
pub(crate) struct Call {
    pub method: Method,
    pub version: ApiVersion,
    /// The percent-decoded path without the version prefix.
    pub path: String,
    query: Vec<(String, String)>,
    headers: HeaderMap,
    body: Bytes,
}

impl Call {
    /// Reads a request. Fails if its body is too large or arrives too slowly.
    pub(crate) async fn read(request: Request) -> Result<Call> {
        let (head, body) = request.into_parts();
        let body = read_bytes(body, MAX_BODY_BYTES).await?;
        let (version, path) = decode_path(&head.uri);
        let query = head.uri.query().unwrap_or_default();
        Ok(Call {
            method: head.method,
            version,
            path,
            query: form_urlencoded::parse(query.as_bytes())
                .into_owned()
                .collect(),
            headers: head.headers,
            body,
        })
    }

    /// Returns a header, or an empty string if it is absent.
    pub(crate) fn header(&self, name: &str) -> &str {
        let value = self.headers.get(name).and_then(|value| value.to_str().ok());
        value.unwrap_or_default()
    }

    /// Returns a query parameter, or an empty string if it is absent.
    pub(crate) fn param(&self, name: &str) -> &str {
        let pair = self.query.iter().find(|(key, _)| key == name);
        pair.map_or("", |(_, value)| value)
    }

    /// Parses a boolean parameter in Docker's lenient way: an unrecognized value is true.
    pub(crate) fn flag(&self, name: &str) -> bool {
        let value = self.param(name).trim().to_lowercase();
        !matches!(value.as_str(), "" | "0" | "no" | "false" | "none")
    }

    /// Parses a boolean parameter in Docker's strict way: an unrecognized value is an error.
    pub(crate) fn strict_flag(&self, name: &str) -> Result<bool> {
        match self.param(name) {
            "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true),
            "" | "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false),
            other => Err(Error::invalid(format!("invalid value for {name}: {other}"))),
        }
    }

    /// Returns the `version` parameter of an update to an object of the given kind.
    pub(crate) fn object_version(&self, kind: &str) -> Result<Version> {
        let text = self.param("version");
        let invalid = |_| Error::invalid(format!("invalid {kind} version '{text}'"));
        Ok(Version {
            index: text.parse().map_err(invalid)?,
        })
    }

    /// Parses a parameter with [`parse_unix_time`]. Returns `None` if it is absent.
    pub(crate) fn time(&self, name: &str) -> Result<Option<Timestamp>> {
        let text = self.param(name);
        if text.is_empty() {
            return Ok(None);
        }
        let invalid = || Error::invalid(format!("could not parse {name} timestamp: {text:?}"));
        parse_unix_time(text).map(Some).ok_or_else(invalid)
    }

    pub(crate) fn into_body(self) -> Bytes {
        self.body
    }

    /// Parses the body. An empty body is `null`.
    pub(crate) fn json(&self) -> Result<Value> {
        if self.body.is_empty() {
            return Ok(Value::Null);
        }
        let content_type = self.header("content-type");
        let media_type = content_type.split(';').next().unwrap_or_default().trim();
        if !media_type.eq_ignore_ascii_case("application/json") {
            return Err(Error::invalid(format!(
                "unsupported Content-Type header ({content_type}): must be 'application/json'"
            )));
        }
        check_json_counts(&self.body, BODY_CONTAINERS_MAX, BODY_VALUES_MAX)?;
        serde_json::from_slice(&self.body)
            .map_err(|error| Error::invalid(format!("invalid JSON: {error}")))
    }
}

/// Parses seconds since 1970 with an optional decimal fraction.
pub(crate) fn parse_unix_time(text: &str) -> Option<Timestamp> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanos: u32 = format!("{fraction:0<9.9}").parse().ok()?; // Pad or cut to nine digits.
    Some(Timestamp {
        seconds: seconds.parse().ok()?,
        nanos: nanos.try_into().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testutil::allocator::thread_allocated_bytes;

    #[tokio::test]
    async fn body_of_empty_objects_is_refused_before_it_is_parsed() {
        let mounts = vec!["{}"; 1_300_000].join(",");
        let request = Request::builder().header("content-type", "application/json");
        let request = request.body(Body::from(format!(r#"{{"Mounts":[{mounts}]}}"#)));
        let call = Call::read(request.unwrap()).await.unwrap();

        let before = thread_allocated_bytes();
        let error = call.json().unwrap_err();
        assert!(thread_allocated_bytes() - before < 4096);
        assert!(format!("{error:?}").contains("the limits are 262144 and 65536"));
    }
}
