//! The two request handlers behind the proxy.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use http::{HeaderValue, Method};
use parking_lot::Mutex;
use serde_json::Value;

use super::upstream::{self, Upstream};
use crate::docker_api::{Api, Result};

/// This process's implementation of the swarm routes (the *swarm API*), and the host's Engine.
#[derive(Clone)]
pub(crate) struct Backends {
    pub api: Api,
    pub engine: Upstream,
    /// The `Api-Version` header of the Engine's last ping.
    pub engine_version: Arc<Mutex<Option<HeaderValue>>>,
}

impl Backends {
    /// Sends a request without a body to the swarm API.
    pub(crate) async fn swarm_request(&self, method: Method, uri: &str) -> Result<Response> {
        Ok(self
            .api
            .handle(upstream::request(method, uri, Body::empty())?)
            .await)
    }

    /// Sends a GET request to the swarm API and decodes the response.
    pub(crate) async fn swarm_get(&self, uri: &str) -> Result<Value> {
        upstream::decode(self.swarm_request(Method::GET, uri).await?).await
    }
}

/// Returns the elements of a JSON array. The Engine encodes some empty arrays as `null`.
pub(crate) fn array_elements(value: &Value) -> impl Iterator<Item = Value> {
    value.as_array().into_iter().flatten().cloned()
}
