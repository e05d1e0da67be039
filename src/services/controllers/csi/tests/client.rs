use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tempfile::TempDir;
use tokio::net::UnixListener;
use tonic::{Code, Status};

use crate::api::csi;
use crate::services::controllers::csi::controller::{
    CallError, Capabilities, Connector, Controller,
};
use crate::services::plugins::Plugins;

/// A capability of type 1, 2 or 9, in either response that lists capabilities.
const FIRST: &[u8] = b"\x0a\x04\x0a\x02\x08\x01";
const SECOND: &[u8] = b"\x0a\x04\x0a\x02\x08\x02";
const UNKNOWN: &[u8] = b"\x0a\x04\x0a\x02\x08\x09";

#[derive(Clone)]
enum Answer {
    Message(Vec<u8>),
    Error(Code),
    /// The stream is reset.
    None,
}

fn message(parts: &[&[u8]]) -> Answer {
    Answer::Message(parts.concat())
}

fn respond(answer: Answer) -> Result<Response<Body>, &'static str> {
    let message = match answer {
        Answer::Message(message) => message,
        Answer::Error(code) => return Ok(Status::new(code, "reason").into_http()),
        Answer::None => return Err("reset"),
    };
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let data = Bytes::from([&[0][..], &length, &message].concat());
    let mut trailers = HeaderMap::new();
    Status::ok("").add_header(&mut trailers).unwrap();
    let frames = [Frame::data(data), Frame::trailers(trailers)].map(Ok::<_, !>);
    let body = StreamBody::new(futures::stream::iter(frames));
    Ok(Response::new(Body::new(body)))
}

/// Serves the plugin `disk` with the given answers by method. Otherwise it is ready, has every
/// capability and returns empty messages.
fn serve(answers: Vec<(&'static str, Answer)>) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(dir.path().join("disk.sock")).unwrap();
    let handle = move |request: Request<Incoming>| {
        let path = request.uri().path();
        let given = answers.iter().find(|(method, _)| path.ends_with(method));
        let answer = match given {
            Some((_, answer)) => answer.clone(),
            None if path.ends_with("Capabilities") => message(&[UNKNOWN, FIRST, SECOND]),
            None => message(&[]),
        };
        std::future::ready(respond(answer))
    };
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            let service = hyper::service::service_fn(handle.clone());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    });
    dir
}

async fn connect(dir: &TempDir) -> Result<Arc<dyn Controller>, CallError> {
    Connector::connect(&Plugins::in_dir(dir.path().to_owned()), "disk:latest").await
}

#[tokio::test]
async fn capabilities_are_learned_from_a_ready_plugin() {
    let both = |creates, attaches| Some(Capabilities { creates, attaches });
    let (probe, plugin) = ("/csi.v1.Identity/Probe", "Identity/GetPluginCapabilities");
    let controller = "/csi.v1.Controller/ControllerGetCapabilities";
    for (method, answer, expected) in [
        (probe, message(&[]), both(true, true)),
        (probe, message(&[b"\x0a\x02\x08\x01"]), both(true, true)),
        (probe, message(&[b"\x0a\x00"]), None),
        (plugin, message(&[SECOND]), both(false, false)),
        (plugin, Answer::Error(Code::Internal), None),
        (controller, message(&[FIRST, UNKNOWN]), both(true, false)),
        (controller, Answer::None, None),
    ] {
        let controller = connect(&serve(vec![(method, answer)])).await;
        let learned = controller.ok().map(|it| it.capabilities());
        assert_eq!(learned, expected, "{method}");
    }
}

#[tokio::test]
async fn only_a_final_error_of_the_plugin_counts_as_refused() {
    for (answer, expected) in [
        (message(&[b"\x0a\x04\x12\x02id"]), "volume_id: \"id\""),
        (Answer::Error(Code::InvalidArgument), "Refused"),
        (Answer::Error(Code::Internal), "Uncertain"),
        (Answer::Error(Code::Unknown), "Uncertain"),
        (Answer::Error(Code::Aborted), "Uncertain"),
        (Answer::Error(Code::Unavailable), "Uncertain"),
        (Answer::None, "Uncertain"),
        (message(&[b"\xff nonsense"]), "Uncertain"),
        (message(&[&FIRST.repeat(20_000)]), "Uncertain"),
    ] {
        let dir = serve(vec![("/csi.v1.Controller/CreateVolume", answer)]);
        let controller = connect(&dir).await.unwrap();
        let result = controller.create(csi::CreateVolumeRequest::default()).await;
        assert!(format!("{result:?}").contains(expected), "{result:?}");
    }
}

#[tokio::test]
async fn call_to_a_stopped_plugin_is_not_sent() {
    let dir = serve(Vec::new());
    let controller = connect(&dir).await.unwrap();
    let delete = || controller.delete(csi::DeleteVolumeRequest::default());
    assert_eq!(delete().await, Ok(()));
    drop(dir);
    assert!(matches!(delete().await, Err(CallError::Unreachable(_))));
}
