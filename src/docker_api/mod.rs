//! The swarm part of the Docker Engine API, versions 1.24 to 1.57.
//!
//! This module is a client of the manager's gRPC services. It translates JSON to protobuf messages
//! and leaves their validation to the manager. Its only state is a buffer of recent events, and the
//! lookups of images that have just failed.
//! Intended differences from Docker Engine are listed in `docs/compatibility.md`.
//!
//! Request bodies and headers are never logged: they carry secrets and registry credentials.

mod access;
mod client;
mod error;
mod escape;
mod events;
mod filters;
pub mod lifecycle;
mod listener;
pub(crate) mod metrics;
mod models;
mod outages;
pub(crate) mod plan;
pub(crate) mod proxy;
mod redact;
mod registry;
mod request;
mod routes;
mod state;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

pub use error::{Error, Result};
pub(crate) use listener::{Capacity, Listener};
pub use listener::{ListenAddress, ListenerSetting, TlsFiles};
pub use models::{NetworkResource, ToJson, mode_name};
pub use proxy::{Upstream, engine_config};
pub use registry::{LoginCheck, check_login};
pub use request::ApiVersion;
pub use state::{LocalNode, NodeState};

use crate::api::admin::Scope;
use crate::identity::origin::Origin;
use events::EventLog;
use lifecycle::Lifecycle;
use outages::Outages;
use request::Call;
use routes::Context;
use routes::response::with_version_headers;

/// The request header in which `swarmd proxy` names its client's user.
const USER_HEADER: &str = "swarm-user";

/// The request handler. Clones share their state.
#[derive(Clone)]
pub struct Api {
    context: Arc<Context>,
    /// The state directory, for the advice of a pair that finds it empty.
    state_dir: Option<Arc<Path>>,
    _event_recorder: Arc<AbortOnDropHandle<()>>,
}

impl Api {
    /// Creates a handler for the node described by `node` and starts recording cluster events.
    /// Must be called within a tokio runtime.
    pub fn new(node: watch::Receiver<LocalNode>, lifecycle: Lifecycle) -> Api {
        let events = Arc::new(EventLog::new());
        let recorder = tokio::spawn(events.clone().record(node.clone()));
        Api {
            context: Arc::new(Context {
                node,
                lifecycle,
                events,
                outages: Arc::new(Outages::new()),
                actor: Arc::default(),
            }),
            state_dir: None,
            _event_recorder: Arc::new(AbortOnDropHandle::new(recorder)),
        }
    }

    pub(crate) fn with_state_dir(self, path: &Path) -> Api {
        let state_dir = Some(path.into());
        Api { state_dir, ..self }
    }

    fn state(&self) -> NodeState {
        self.context.node.borrow().state.clone()
    }

    /// Returns a handler that acts for the client of `request`, as its listener identified it.
    fn acting_for(&self, request: &Request) -> Api {
        let origin = request.extensions().get::<Origin>().cloned();
        let Origin {
            mut actor,
            may_delegate,
        } = origin.unwrap_or_default();
        let user = request.headers().get(USER_HEADER);
        if may_delegate && let Some(user) = user.and_then(|user| user.to_str().ok()) {
            user.clone_into(&mut actor.user);
        }
        let context = Context {
            actor: Arc::new(actor),
            ..Context::clone(&self.context)
        };
        Api {
            context: Arc::new(context),
            ..self.clone()
        }
    }

    /// Returns the routes of a listener, merged with those of the paired `engine`. With a `scope`,
    /// only its part of them is served, and no write reaches the Engine.
    pub(crate) fn router(self, engine: Option<Upstream>, scope: Option<Scope>) -> Router {
        let router = match engine {
            Some(engine) => proxy::router(self, engine.read_only(scope.as_ref().map(Scope::role))),
            None => self.unpaired_router(),
        };
        match scope {
            Some(scope) => access::restrict(router, scope),
            None => router,
        }
    }

    fn unpaired_router(self) -> Router {
        Router::new().fallback(move |request: Request| {
            let api = self.acting_for(&request);
            async move { api.handle(request).await }
        })
    }

    /// Serves one request. Failures become Docker's JSON error responses.
    pub async fn handle(&self, request: Request) -> Response {
        let response = match Call::read(request).await {
            Ok(call) => routes::dispatch(&self.context, &call).await.into_response(),
            Err(error) => error.into_response(),
        };
        with_version_headers(response)
    }
}
