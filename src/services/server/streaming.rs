//! Server streams that hold no buffer between messages.
//!
//! tonic keeps one buffer per stream, of at least 8 KiB and as large as the largest message sent.
//! Every node has three streams open for days, and one assignment set can be megabytes, so those
//! streams bypass tonic's generated server and free each message once it is written. Paged `List*`
//! responses bypass it for another reason: they consist of several messages, but their methods are
//! declared as unary.

use bytes::{BufMut as _, Bytes};
use futures::{Stream, StreamExt as _, stream};
use http::HeaderMap;
use http::header::CONTENT_TYPE;
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstDecoder;

use super::{MESSAGE_BYTES_MAX, PREFIX_BYTES};

/// Serves the server-streaming method at `path` with `handler`, overriding its generated service.
pub(crate) fn route<T, In, Out, F, S>(
    routes: Routes,
    path: &str,
    service: T,
    handler: fn(T, Request<In>) -> F,
) -> Routes
where
    T: Clone + Send + Sync + 'static,
    In: Message + Default + 'static,
    Out: Message + 'static,
    F: Future<Output = Result<Response<S>, Status>> + Send + 'static,
    S: Stream<Item = Result<Out, Status>> + Send + 'static,
{
    let method = tower::service_fn(move |request| {
        let service = service.clone();
        async move {
            let call = async { handler(service, decode(request).await?).await };
            Ok::<_, !>(match call.await {
                Ok(response) => respond(response),
                Err(status) => status.into_http(),
            })
        }
    });
    routes.into_axum_router().route_service(path, method).into()
}

async fn decode<T: Message + Default + 'static>(
    request: axum::extract::Request,
) -> Result<Request<T>, Status> {
    let (parts, body) = request.into_parts();
    let mut messages =
        Streaming::new_request(ProstDecoder::default(), body, None, Some(MESSAGE_BYTES_MAX));
    let Some(message) = messages.message().await? else {
        return Err(Status::internal("missing request message"));
    };

    // Read the request to its end. Dropping it unfinished would reset the HTTP/2 stream.
    messages.trailers().await?;
    Ok(Request::from_http(http::Request::from_parts(
        parts, message,
    )))
}

fn respond<T: Message + 'static>(
    response: Response<impl Stream<Item = Result<T, Status>> + Send + 'static>,
) -> http::Response<Body> {
    let (metadata, messages, _) = response.into_parts();

    // The first `Err(status)` becomes the trailers, which end the body. A stream that ends without
    // an error also needs trailers, so an `Err` with status `OK` is appended.
    let frames = messages
        .map(|message| encode(&message?))
        .chain(stream::once(async { Err(Status::ok("")) }))
        .map(|encoded| encoded.map(Frame::data).or_else(|status| trailers(&status)));

    let mut response = http::Response::new(Body::new(StreamBody::new(frames)));
    *response.headers_mut() = metadata.into_headers();
    response
        .headers_mut()
        .insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

fn encode(message: &impl Message) -> Result<Bytes, Status> {
    let length = u32::try_from(message.encoded_len())
        .map_err(|_| Status::resource_exhausted("response message exceeds 4 GiB"))?;

    let mut frame = Vec::with_capacity(PREFIX_BYTES + length as usize);
    frame.put_u8(0); // Not compressed.
    frame.put_u32(length);
    message.encode_raw(&mut frame);
    Ok(frame.into())
}

/// Returns the frame that ends a response with `status`.
pub(super) fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}
