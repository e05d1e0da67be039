//! The log broker, which relays task output from nodes to clients.
//!
//! ```text
//! client ── SubscribeLogs ──▶ leader ── ListenSubscriptions ──▶ nodes with matching tasks
//!        ◀── 1 MiB buffer ───        ◀────── PublishLogs ──────
//! ```
//!
//! Nothing is stored. A full buffer slows the publishing nodes through HTTP/2 flow control, so the
//! client sets the pace. Only the number of clients that have stopped reading is limited. Without
//! `follow`, the client's stream ends after the available logs. If some logs could not be
//! retrieved, it ends with `UNKNOWN` and a list of the reasons. All streams end with `UNAVAILABLE`
//! when leadership changes; [`LogReader`] then subscribes again.

mod broker;
mod order;
mod positions;
mod reader;
mod subscription;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use futures::stream::BoxStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use self::broker::{Broker, not_running};
pub use self::reader::LogReader;
use crate::api::types::log_broker_server::{LogBroker, LogBrokerServer};
use crate::api::types::logs_server::{Logs, LogsServer};
use crate::api::types::{
    ListenSubscriptionsRequest, PublishLogsMessage, PublishLogsResponse, SubscribeLogsMessage,
    SubscribeLogsRequest, SubscriptionMessage,
};
use crate::identity::Caller;
use crate::services::leader::scan::SharedScan;
use crate::services::leader::{LeaderService, Ready, Serving, Term};
use crate::services::server::{MESSAGE_BYTES_MAX, streaming};

/// The `LogBroker` gRPC service for nodes and the `Logs` service for clients. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct LogServices {
    broker: Arc<ArcSwapOption<Broker>>,
}

impl LogServices {
    /// Adds both gRPC services to `routes`.
    pub(crate) fn add_routes(&self, routes: Routes) -> Routes {
        let broker = LogBrokerServer::new(self.clone());
        let routes = routes
            .add_service(broker.max_decoding_message_size(MESSAGE_BYTES_MAX))
            .add_service(
                LogsServer::new(self.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            );
        streaming::route(
            routes,
            "/docker.swarmkit.v1.LogBroker/ListenSubscriptions",
            self.clone(),
            |logs, request| async move { logs.listen_subscriptions(request).await },
        )
    }

    fn broker(&self) -> Result<Arc<Broker>, Status> {
        self.broker.load_full().ok_or_else(not_running)
    }
}

impl LeaderService for LogServices {
    fn name(&self) -> &'static str {
        "log-broker"
    }

    fn run(&self, term: Term, ready: Ready, _: &mut SharedScan) -> Serving {
        let broker = self.broker.clone();
        Box::pin(async move {
            broker.store(Some(Broker::new(term.store, term.cancel.clone())));
            ready.loaded();
            term.cancel.cancelled().await;
            broker.store(None);
            Ok(())
        })
    }
}

#[tonic::async_trait]
impl LogBroker for LogServices {
    type ListenSubscriptionsStream = BoxStream<'static, Result<SubscriptionMessage, Status>>;

    async fn listen_subscriptions(
        &self,
        request: Request<ListenSubscriptionsRequest>,
    ) -> Result<Response<Self::ListenSubscriptionsStream>, Status> {
        let node_id = Caller::of(&request)?.node_id;
        Ok(Response::new(self.broker()?.listen(node_id)))
    }

    async fn publish_logs(
        &self,
        request: Request<Streaming<PublishLogsMessage>>,
    ) -> Result<Response<PublishLogsResponse>, Status> {
        let node_id = Caller::of(&request)?.node_id;
        self.broker()?
            .publish(&node_id, request.into_inner())
            .await?;
        Ok(Response::new(PublishLogsResponse {}))
    }
}

#[tonic::async_trait]
impl Logs for LogServices {
    type SubscribeLogsStream = BoxStream<'static, Result<SubscribeLogsMessage, Status>>;

    async fn subscribe_logs(
        &self,
        request: Request<SubscribeLogsRequest>,
    ) -> Result<Response<Self::SubscribeLogsStream>, Status> {
        self.broker()?
            .subscribe(request.into_inner())
            .map(Response::new)
    }
}
