//! The routes of the roles `view` and `deploy`; see `docs/access.md`.
//!
//! A listener with one of these roles serves only the routes that [`rule`] lists. It passes on a
//! request that it has rebuilt from the parsed one, so no later parser can read it differently.
//! [`super::redact`] then limits what the manager shows, and the Control service what it stores.

#[cfg(test)]
mod tests;

use std::future::ready;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::StreamExt as _;
use http::Method;
use http::request::Parts;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tower::ServiceExt as _;

use super::error::{Error, Result};
use super::proxy::{decode, event_lines};
use super::redact::blank_env;
use super::request::{ApiVersion, decode_path};
use super::routes::response::json;
use crate::api::admin::Scope;
use crate::identity::origin::Origin;

/// The request headers that are passed on. Without `Upgrade`, no connection is upgraded.
const HEADERS: [&str; 2] = ["content-type", "x-registry-auth"];
const ESCAPED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'_');

/// The members of an Engine's containers, images, volumes and plugins that are shown.
const ENGINE_FIELDS: &str = "
    Id Name Names Created CreatedAt Labels Driver Platform Os Architecture Enabled
    Image ImageID Ports Status RestartCount Mounts NetworkSettings SizeRw SizeRootFs
    State.Status State.Running State.Paused State.Restarting State.OOMKilled State.Dead State.Pid
    State.ExitCode State.StartedAt State.FinishedAt State.Health.Status State.Health.FailingStreak
    Config.Hostname Config.Domainname Config.User Config.Image Config.Labels Config.ExposedPorts
    Config.Tty Config.Env HostConfig.NetworkMode HostConfig.PortBindings HostConfig.RestartPolicy
    RepoTags RepoDigests ParentId Size SharedSize VirtualSize Containers Scope Mountpoint
    Volumes.Name Volumes.Driver Volumes.Labels Volumes.Scope Volumes.Mountpoint Volumes.CreatedAt";

/// The terms on which a route is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    View,
    /// As `View`, with only the [`ENGINE_FIELDS`] in the response.
    EngineObjects,
    /// As `View`, without the events of `exec`, which quote its command.
    Events,
    /// Only for the role `deploy`.
    Deploy,
}

/// Returns the rule for a route, or `None` if only `admin` may use it.
fn rule(method: &str, segments: &[&str]) -> Option<Rule> {
    Some(match (method, segments) {
        ("GET" | "HEAD", ["_ping"]) | ("GET", ["version" | "info" | "swarm"]) => Rule::View,
        ("GET", [kind] | [kind, _]) if ["nodes", "tasks"].contains(kind) => Rule::View,
        ("GET", [kind] | [kind, _]) if is_stack_object(kind) => Rule::View,
        ("GET", ["events"]) => Rule::Events,
        ("GET", ["containers", "json"] | ["containers", _, "json"])
        | ("GET", ["images" | "plugins", .., "json"])
        | ("GET", ["plugins" | "volumes"] | ["volumes", _]) => Rule::EngineObjects,
        ("GET", ["services" | "tasks", _, "logs"] | ["distribution", .., "json"])
        | ("POST", ["services" | "secrets" | "configs", _, "update"]) => Rule::Deploy,
        ("POST", [kind, "create"]) | ("DELETE", [kind, _]) if is_stack_object(kind) => Rule::Deploy,
        _ => return None,
    })
}

fn is_stack_object(kind: &str) -> bool {
    matches!(kind, "services" | "networks" | "secrets" | "configs")
}

/// Returns a router that serves the part of `router` that `scope` allows.
pub(super) fn restrict(router: Router, scope: Scope) -> Router {
    Router::new().fallback(move |request: Request| serve(router.clone(), scope.clone(), request))
}

async fn serve(router: Router, scope: Scope, request: Request) -> Result<Response> {
    let (mut head, body) = request.into_parts();
    let (_, path) = decode_path(&head.uri);
    let segments: Vec<&str> = path.split('/').skip(1).collect();
    let mut origin = head.extensions.remove::<Origin>().unwrap_or_default();
    let (role, method) = (scope.role(), head.method.as_str());
    let is_granted = |rule: &Rule| *rule != Rule::Deploy || !scope.stacks.is_empty();
    let Some(rule) = rule(method, &segments).filter(is_granted) else {
        let (user, listener) = (&origin.actor.user, &origin.actor.listener);
        tracing::info!(target: "audit", method, path, user, listener, "request refused");
        let message = format!("role {role} may not use {method} {path}");
        return Err(Error::forbidden(message));
    };
    origin.actor.scope = Some(scope);
    origin.may_delegate = false;
    let mut request = rebuild(&head, body)?;
    request.extensions_mut().insert(origin);
    let Ok(response) = router.oneshot(request).await;
    Ok(match rule {
        Rule::EngineObjects => {
            let mut objects = decode(response).await?;
            keep_engine_fields(&mut objects, "");
            json(&objects)
        }
        Rule::Events if response.status().is_success() => response.map(without_exec_events),
        _ => response,
    })
}

/// Returns the request with a canonical path, only the [`HEADERS`], and a body only for `POST`.
fn rebuild(head: &Parts, body: Body) -> Result<Request> {
    let (version, path) = decode_path(&head.uri);
    let mut uri = utf8_percent_encode(&path, ESCAPED_IN_PATH).to_string();
    // An Engine takes a path without a version for its own newest, and may reject ours.
    if ApiVersion::split_path(head.uri.path()).1 != head.uri.path() {
        uri = format!("/v{version}{uri}");
    }
    if let Some(query) = head.uri.query() {
        uri = format!("{uri}?{query}");
    }
    let mut request = http::Request::builder().method(&head.method).uri(uri);
    for name in HEADERS {
        if let Some(value) = head.headers.get(name) {
            request = request.header(name, value);
        }
    }
    let body = (head.method == Method::POST).then_some(body);
    let request = request.body(body.unwrap_or_default());
    request.map_err(|error| Error::invalid(format!("invalid request: {error}")))
}

/// Removes all but the [`ENGINE_FIELDS`] from `value`, whose members' paths begin with `prefix`.
fn keep_engine_fields(value: &mut Value, prefix: &str) {
    for item in value.as_array_mut().into_iter().flatten() {
        keep_engine_fields(item, prefix);
    }
    let Some(members) = value.as_object_mut() else {
        return;
    };
    members.retain(|key, member| {
        let (path, nested) = (format!("{prefix}{key}"), format!("{prefix}{key}."));
        let mut fields = ENGINE_FIELDS.split_ascii_whitespace();
        if fields.clone().any(|field| field.starts_with(&nested)) {
            keep_engine_fields(member, &nested);
            return true;
        }
        for entry in member.as_array_mut().into_iter().flatten() {
            if let ("Env", Value::String(variable)) = (key.as_str(), entry) {
                blank_env(variable);
            }
        }
        fields.any(|field| field == path)
    });
}

fn without_exec_events(body: Body) -> Body {
    let shown = event_lines(body).filter(|line| {
        let event: Value = serde_json::from_str(line).unwrap_or_default();
        let action = event["Action"].as_str();
        ready(action.is_some_and(|action| !action.starts_with("exec_")))
    });
    Body::from_stream(shown.map(|line| Ok::<_, Error>(line + "\n")))
}
