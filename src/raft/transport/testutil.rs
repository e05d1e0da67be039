//! A TLS server, and a fake peer that records the messages it receives and has no streaming RPCs.

use std::sync::Arc;

use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status, Streaming};

use super::handshake::PeerDirectory;
use crate::api::raftpb;
use crate::api::roles::MESSAGE_BYTES_MAX;
use crate::api::types::raft_server::{Raft, RaftServer};
use crate::api::types::{
    ProcessRaftMessageRequest, ProcessRaftMessageResponse, ResolveAddressRequest,
    ResolveAddressResponse, StreamRaftMessageRequest, StreamRaftMessageResponse,
};
use crate::identity::SecurityConfig;

pub(crate) struct FakePeer {
    pub messages: mpsc::UnboundedSender<raftpb::Message>,
    /// The address returned for every `ResolveAddress` request.
    pub resolved_addr: String,
}

impl FakePeer {
    /// Serves until `stop` is cancelled. Returns the address and the server task.
    pub(crate) async fn serve(
        self,
        security: Arc<SecurityConfig>,
        stop: &CancellationToken,
    ) -> (String, JoinHandle<()>) {
        let raft = RaftServer::new(self).max_decoding_message_size(MESSAGE_BYTES_MAX);
        serve(Routes::new(raft), Ok, security, stop).await
    }
}

/// Serves `routes` over TLS until `stop` is cancelled. Returns the address and the server task.
pub(crate) async fn serve(
    routes: Routes,
    intercept: impl FnMut(Request<()>) -> Result<Request<()>, Status> + Clone + Send + 'static,
    security: Arc<SecurityConfig>,
    stop: &CancellationToken,
) -> (String, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let service = InterceptedService::new(routes, intercept);
    let stop = stop.clone();
    let serving = tokio::spawn(async move {
        let mut connections = JoinSet::new();
        while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
            let (stream, _) = accepted.unwrap();
            let handshake = TlsAcceptor::from(security.server_config()).accept(stream);
            let service = TowerToHyperService::new(service.clone());
            connections.spawn(async move {
                let stream = TokioIo::new(handshake.await.unwrap());
                let server = http2::Builder::new(TokioExecutor::new());
                let _ = server.serve_connection(stream, service).await;
            });
        }
    });
    (addr, serving)
}

#[tonic::async_trait]
impl Raft for FakePeer {
    async fn process_raft_message(
        &self,
        request: Request<ProcessRaftMessageRequest>,
    ) -> Result<Response<ProcessRaftMessageResponse>, Status> {
        let message = request.into_inner().message.unwrap_or_default();
        let _ = self.messages.send(message);
        Ok(Response::new(ProcessRaftMessageResponse {}))
    }

    async fn stream_raft_message(
        &self,
        _request: Request<Streaming<StreamRaftMessageRequest>>,
    ) -> Result<Response<StreamRaftMessageResponse>, Status> {
        Err(Status::unimplemented("unknown method StreamRaftMessage"))
    }

    async fn resolve_address(
        &self,
        _request: Request<ResolveAddressRequest>,
    ) -> Result<Response<ResolveAddressResponse>, Status> {
        let addr = self.resolved_addr.clone();
        Ok(Response::new(ResolveAddressResponse { addr }))
    }
}

/// Returns an empty peer directory for member `raft_id`.
pub(crate) fn directory(raft_id: u64) -> Arc<PeerDirectory> {
    Arc::new(PeerDirectory::new(
        Default::default(),
        raft_id,
        String::new(),
    ))
}
