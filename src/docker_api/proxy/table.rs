//! The route table of a pair: which of its two servers answers a request.

use http::{Method, Uri};

use crate::docker_api::filters::Filters;
use crate::docker_api::request::decode_path;

/// Event types that only a manager emits. The host's Engine is a worker, so it never emits them.
const SWARM_EVENTS: &[&str] = &["service", "node", "secret", "config"];
/// Event types that only an Engine emits.
const ENGINE_EVENTS: &[&str] = &[
    "builder",
    "container",
    "daemon",
    "image",
    "plugin",
    "volume",
];

/// The server of a request. All routes but the first four combine the answers of both.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Engine,
    /// `/containers/{0}/{1}`, which the Engine serves after a check.
    ContainerChange(String, String),
    /// `/volumes/prune`, likewise.
    VolumePrune,
    Swarm,
    /// A swarm route whose body may name the Engine's networks.
    ServiceWrite,
    /// `/distribution/{0}/json`, which the Engine serves, if need be with the cluster's login.
    DigestLookup(String),
    Ping,
    Version,
    Info,
    Events,
    /// `/networks/{0}`.
    Networks(String),
    /// `/volumes/{0}`.
    Volumes(String),
}

impl Route {
    pub(crate) fn of(method: &Method, uri: &Uri) -> Route {
        let (_, path) = decode_path(uri);
        let path = path.trim_start_matches('/');
        let (resource, rest) = path.split_once('/').unwrap_or((path, ""));

        match (method.as_str(), resource, rest) {
            ("POST", "services", _) => Route::ServiceWrite,
            (_, "swarm" | "nodes" | "services" | "tasks" | "secrets" | "configs", _) => {
                Route::Swarm
            }
            ("GET", "distribution", _) => match rest.strip_suffix("/json") {
                Some(image) => Route::DigestLookup(image.to_owned()),
                None => Route::Engine,
            },
            ("GET" | "HEAD", "_ping", "") => Route::Ping,
            ("GET", "version", "") => Route::Version,
            ("GET", "info", "") => Route::Info,
            ("GET", "events", "") => Route::of_events(uri),
            ("GET" | "DELETE", "networks", _) | ("POST", "networks", "create" | "prune") => {
                Route::Networks(rest.to_owned())
            }
            ("POST", "containers", _) => match rest.rsplit_once('/') {
                Some((name, action @ ("start" | "restart" | "rename" | "update"))) => {
                    Route::ContainerChange(name.to_owned(), action.to_owned())
                }
                _ => Route::Engine,
            },
            ("POST", "volumes", "prune") => Route::VolumePrune,
            ("PUT", "volumes", _) => Route::Swarm,
            ("GET" | "DELETE", "volumes", _) | ("POST", "volumes", "create") => {
                Route::Volumes(rest.to_owned())
            }
            _ => Route::Engine,
        }
    }

    /// Leaves out a server whose events the filters exclude, so that the stream survives its
    /// restart.
    fn of_events(uri: &Uri) -> Route {
        let mut query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
        let filters = query.find(|(key, _)| key == "filters");
        let filters = filters.and_then(|(_, text)| Filters::parse(&text).ok());
        let filters = filters.unwrap_or_default();
        let selects_only = |scope: &str, known: &[&str]| {
            let types = filters.get("type");
            filters.get("scope") == [scope]
                || (!types.is_empty() && types.iter().all(|kind| known.contains(&kind.as_str())))
        };
        if selects_only("swarm", SWARM_EVENTS) {
            Route::Swarm
        } else if selects_only("local", ENGINE_EVENTS) {
            Route::Engine
        } else {
            Route::Events
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_go_to_the_server_that_knows_the_object() {
        for (method, uri, expected) in [
            ("GET", "/v1.41/services/web/logs", Route::Swarm),
            ("GET", "/%73ecrets", Route::Swarm),
            ("GET", "/%761.41/nodes", Route::Swarm),
            ("GET", "/v1%2e41/nodes", Route::Swarm),
            ("GET", "/v1.41%2Fnodes", Route::Swarm),
            ("POST", "/services/create", Route::ServiceWrite),
            ("POST", "/v1.41/exec/services/start", Route::Engine),
            ("GET", "/servicesx", Route::Engine),
            ("HEAD", "/_ping", Route::Ping),
            ("DELETE", "/networks/a%20b", Route::Networks("a b".into())),
            ("POST", "/networks/a/connect", Route::Engine),
            ("PUT", "/volumes/a", Route::Swarm),
            ("DELETE", "/volumes/a", Route::Volumes("a".into())),
            ("POST", "/volumes/prune", Route::VolumePrune),
        ] {
            let route = Route::of(&method.parse().unwrap(), &uri.parse().unwrap());
            assert_eq!(route, expected, "{method} {uri}");
        }
    }

    #[test]
    fn event_filters_can_exclude_a_server() {
        for (filters, expected) in [
            (r#"{"type":{"service":true,"node":true}}"#, Route::Swarm),
            (r#"{"scope":["swarm"]}"#, Route::Swarm),
            (r#"{"type":["container"]}"#, Route::Engine),
            (r#"{"type":["service","network"]}"#, Route::Events),
            (r#"{"type":["container","network"]}"#, Route::Events),
            ("", Route::Events),
            ("{", Route::Events),
        ] {
            let filters: String = form_urlencoded::byte_serialize(filters.as_bytes()).collect();
            let uri = format!("/events?filters={filters}").parse().unwrap();
            assert_eq!(Route::of(&Method::GET, &uri), expected, "{uri}");
        }
    }
}
