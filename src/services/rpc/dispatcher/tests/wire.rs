//! Tests over a real HTTP/2 connection: status codes, stream errors and large messages.

use hyper_util::rt::TokioIo;
use tonic::service::{InterceptorLayer, Routes};
use tonic::transport::{Channel, Endpoint, Server};

use super::*;
use crate::api::types::Annotations;
use crate::api::types::dispatcher_client::DispatcherClient;

/// Connects as node `n1` over an in-memory transport.
async fn connect(dispatcher: Dispatcher) -> DispatcherClient<Channel> {
    let (client, server) = tokio::io::duplex(1 << 16);
    let identify = |mut request: Request<()>| {
        let identified = request_from("n1", ());
        *request.extensions_mut() = identified.extensions().clone();
        Ok(request)
    };
    let connections = futures::stream::iter([Ok::<_, std::io::Error>(server)]);
    tokio::spawn(
        Server::builder()
            .layer(InterceptorLayer::new(identify))
            .add_routes(dispatcher.add_routes(Routes::default()))
            .serve_with_incoming(connections.chain(futures::stream::pending())),
    );
    let mut client = Some(client);
    let connector = tower::service_fn(move |_| {
        let client = client
            .take()
            .ok_or_else(|| std::io::Error::other("one connection only"));
        async move { client.map(TokioIo::new) }
    });
    let endpoint = Endpoint::from_static("http://swarm-manager");
    let channel = endpoint.connect_with_connector(connector).await.unwrap();
    DispatcherClient::new(channel).max_decoding_message_size(usize::MAX)
}

#[tokio::test]
async fn session_stream_ends_with_status() {
    let mut harness = Harness::leading(Settings::default(), &[("n1", NodeState::Unknown)]).await;
    let mut client = connect(harness.dispatcher.clone()).await;
    let request = SessionRequest::default();
    let mut session = client.session(request).await.unwrap().into_inner();
    let first = session.message().await.unwrap().unwrap();
    assert_eq!(first.managers.len(), 1);

    let without_session = HeartbeatRequest::default();
    assert_status(
        client.heartbeat(without_session).await,
        Code::InvalidArgument,
        "session invalid",
    );
    let with_session = HeartbeatRequest {
        session_id: first.session_id,
    };
    client.heartbeat(with_session.clone()).await.unwrap();

    harness.step_down().await;
    // One last session message precedes the error.
    session.message().await.unwrap().unwrap();
    assert_status(
        session.message().await,
        Code::Aborted,
        "node must disconnect",
    );
    assert_status(
        client.heartbeat(with_session).await,
        Code::Aborted,
        "dispatcher is stopped",
    );
}

#[tokio::test]
async fn complete_assignment_set_can_exceed_default_message_limit() {
    let harness = Harness::leading(Settings::default(), &[("n1", NodeState::Unknown)]).await;
    // Six tasks of 1 MiB exceed gRPC's default limit of 4 MiB.
    for number in 0..6 {
        let mut large = task(&format!("t{number}"), "n1", TaskState::Running);
        large.annotations = Some(Annotations {
            name: "x".repeat(1 << 20),
            ..Default::default()
        });
        harness.create(large).await;
    }
    let mut client = connect(harness.dispatcher.clone()).await;
    let request = SessionRequest::default();
    let mut session = client.session(request).await.unwrap().into_inner();
    let session_id = session.message().await.unwrap().unwrap().session_id;
    let request = AssignmentsRequest { session_id };
    let mut assignments = client.assignments(request).await.unwrap().into_inner();
    let complete = assignments.message().await.unwrap().unwrap();
    assert_eq!(complete.changes.len(), 6);
}
