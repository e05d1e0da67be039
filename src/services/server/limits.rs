//! Enforcement of the per-method [`Limits`], between authorization and forwarding.
//!
//! Every request message is received in full and measured here, before a service decodes it or a
//! follower sends it on. The leader charges a forwarded call to its original caller, so a follower
//! can forward for any number of nodes.
//!
//! Size and item limits apply to all callers. The others apply to workers and anonymous clients;
//! managers and the control socket are trusted.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use http::{Request, Response, Uri};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use prost_reflect::{Kind, MessageDescriptor};
use tonic::Status;
use tonic::body::Body;
use tower::Service;
use tower::util::BoxCloneSyncService;

use super::PREFIX_BYTES;
use super::errors::{is_refusal, record_refusal};
use super::quota::{Holder, Permit, Quota, RateLimiter};
use crate::api::pair::METADATA_ENGINE_TOKEN;
use crate::api::roles::{self, Limits, MethodAuth};
use crate::api::unknown::{DESCRIPTORS, next_field};
use crate::identity::Caller;
use crate::identity::auth::epoch::METADATA_EPOCH;

/// The call and rate limits of an anonymous address are this many times those of a node, because
/// many joining nodes may share the address.
const NODES_PER_ADDRESS: usize = 64;
/// Unary requests up to this size do not count towards [`BUFFERED_BYTES_MAX`], so heartbeats and
/// joins pass even if that is used up. For rate limits, each multiple of this size in a message
/// counts as one more request.
const SMALL_MESSAGE_BYTES: usize = 16 * 1024;
/// Limits on all other messages in memory, in total and for one caller.
const BUFFERED_BYTES_MAX: usize = 32 * BUFFERED_BYTES_PER_CALLER;
const BUFFERED_BYTES_PER_CALLER: usize = 12 << 20;
/// Approximate size of a decoded list item, which may take two bytes on the wire.
const ITEM_BYTES: usize = 256;
/// Maximum nesting of messages, as in the decoder. Only raft messages can contain themselves.
const DEPTH_MAX: usize = 100;
/// A caller over its rate waits for up to this many seconds, which slows a busy node down without
/// failing its calls. Engines wait no longer for a response.
const THROTTLE_SECS_MAX: usize = 5;
/// The metadata that is read on an untrusted connection. The rest is dropped, as are values over
/// [`METADATA_VALUE_BYTES_MAX`]. `forwarded_cert` is kept so that authorization can reject a client
/// that pretends to forward a call.
const UNTRUSTED_METADATA: [&str; 6] = [
    "content-type",
    "te",
    "grpc-timeout",
    "forwarded_cert",
    METADATA_ENGINE_TOKEN,
    METADATA_EPOCH,
];
const METADATA_VALUE_BYTES_MAX: usize = 128;

/// The limits of one method, and their use by each caller.
struct Method {
    auth: &'static MethodAuth,
    limits: Limits,
    request_type: MessageDescriptor,
    calls: Arc<Quota>,
    rate: RateLimiter,
    /// The quota of request bytes in memory, which all methods share.
    buffered: Arc<Quota>,
}

impl Method {
    fn new(auth: &'static MethodAuth, buffered: &Arc<Quota>) -> Option<Method> {
        let limits = auth.limits()?;
        let (service, name) = auth.path.trim_start_matches('/').split_once('/')?;
        let service = DESCRIPTORS.get_service_by_name(service)?;
        let rpc = service.methods().find(|rpc| rpc.name() == name)?;

        let rate = limits.rate.saturating_mul(NODES_PER_ADDRESS);
        Some(Method {
            auth,
            limits,
            request_type: rpc.input(),
            calls: Quota::new(usize::MAX, limits.calls.saturating_mul(NODES_PER_ADDRESS)),
            rate: RateLimiter::new(rate, Duration::from_secs(1)),
            buffered: buffered.clone(),
        })
    }
}

/// A call of a method.
#[derive(Clone)]
struct Call {
    method: Arc<Method>,
    /// `None` for a trusted caller.
    holder: Option<Holder>,
}

impl Call {
    /// Returns the amount that one call takes from the method's quota and rate.
    fn weight(&self) -> usize {
        match self.holder {
            Some(Holder::Node(_)) => NODES_PER_ADDRESS,
            _ => 1,
        }
    }

    /// Charges `requests` to the caller's rate, and waits if that is used up.
    async fn throttle(&self, requests: usize) -> Result<(), Status> {
        if self.holder.is_none() || requests == 0 {
            return Ok(());
        }

        let rate = &self.method.rate;
        for _ in 0..THROTTLE_SECS_MAX {
            let Some(until) = rate.blocked_until(&self.holder) else {
                rate.charge(&self.holder, requests * self.weight());
                return Ok(());
            };
            tokio::time::sleep_until(until).await;
        }
        Err(exhausted("requests per second"))
    }

    /// Serves the call within its limits. Records the outcome if it is a refusal, whether by this
    /// layer or by the service.
    async fn serve(self, request: Request<Body>, inner: Inner) -> Response<Body> {
        let Some(holder) = &self.holder else {
            let response = self.call_service(request, inner).await;
            return response.unwrap_or_else(Status::into_http);
        };

        let response = self.call_untrusted(request, inner).await;
        let response = response.unwrap_or_else(Status::into_http);
        if let Some(status) = Status::from_header_map(response.headers()).filter(is_refusal) {
            record_refusal(self.method.auth.path, holder, status.message());
        }
        response
    }

    async fn call_untrusted(
        &self,
        request: Request<Body>,
        inner: Inner,
    ) -> Result<Response<Body>, Status> {
        // Forwarding any other HTTP method could cause a protocol error on the shared connection to
        // the leader.
        if request.method() != http::Method::POST {
            return Err(Status::invalid_argument("gRPC requests must use POST"));
        }

        let calls = &self.method.calls;
        let permit = calls.try_acquire(self.holder.clone(), self.weight());
        let permit = Arc::new(permit.ok_or_else(|| exhausted("concurrent calls"))?);
        self.throttle(1).await?;

        let timeout = self.method.limits.timeout;
        let response = tokio::time::timeout(timeout, self.call_service(request, inner))
            .await
            .map_err(|_| {
                Status::deadline_exceeded(format!("call took longer than {timeout:?}"))
            })??;

        // The call counts towards the limit until its whole response has been sent.
        let hold_permit = move |frame: Frame<Bytes>| {
            let _permit = permit.clone();
            frame.map_data(|data| Bytes::from_owner(Unsent { data, _permit }))
        };
        Ok(response.map(|body| Body::new(body.map_frame(hold_permit))))
    }

    /// Calls `inner` with a body that yields only complete and checked messages.
    async fn call_service(
        &self,
        request: Request<Body>,
        mut inner: Inner,
    ) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let mut messages = Messages {
            call: self.clone(),
            body,
            unread: Bytes::new(),
            buffered: self.method.buffered.empty_permit(self.holder.clone()),
        };

        // A single request is received and checked in full before the service sees it.
        if !self.method.auth.client_stream {
            let message = messages.next().await?.unwrap_or_default();
            messages.expect_end().await?;
            let request = Request::from_parts(head, Body::new(Full::new(message)));
            let Ok(response) = inner.call(request).await;
            return Ok(response);
        }

        // A client stream is checked message by message. The proxy would report a rejected message
        // as a lost connection, so remember the real cause.
        let refusal = Arc::new(OnceLock::new());
        let state = (messages, refusal.clone());
        let frames = stream::try_unfold(state, |(mut messages, refusal)| async move {
            let message = messages.next().await.inspect_err(|status| {
                refusal.get_or_init(|| status.clone());
            })?;
            Ok::<_, Status>(message.map(|message| (Frame::data(message), (messages, refusal))))
        });

        let mut frames = Box::pin(frames.peekable());
        if self.holder.is_some() {
            // Wait for the first message, so that an idle stream ties up no buffers in the service
            // or on the leader.
            frames.as_mut().peek().await;
        }

        let request = Request::from_parts(head, Body::new(StreamBody::new(frames)));
        let Ok(response) = inner.call(request).await;
        match refusal.get() {
            Some(status) if is_refusal(status) => Err(status.clone()),
            _ => Ok(response),
        }
    }
}

/// Drops the parts of an untrusted request's head that the manager does not read, to save memory
/// while thousands of calls wait. The original URI alone would pin the buffer of all its headers.
pub(super) fn trim_head<B>(request: &mut Request<B>) {
    let method = roles::lookup(request.uri().path());
    *request.uri_mut() = Uri::from_static(method.map_or("/", |method| method.path));

    let headers = std::mem::take(request.headers_mut());
    for name in UNTRUSTED_METADATA {
        if let Some(value) = headers.get(name)
            && value.len() <= METADATA_VALUE_BYTES_MAX
        {
            request.headers_mut().insert(name, value.clone());
        }
    }
}

fn exhausted(what: &str) -> Status {
    Status::resource_exhausted(format!("too many {what}; try again"))
}

/// Response data that keeps its call counted until HTTP/2 has sent and dropped it. A client that
/// does not read therefore cannot start further calls.
struct Unsent {
    data: Bytes,
    _permit: Arc<Permit>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// A reader of the gRPC messages in a request body.
struct Messages {
    call: Call,
    body: Body,
    /// The rest of the last frame.
    unread: Bytes,
    /// The size of the largest message so far, to which the service's buffer has grown.
    buffered: Permit,
}

impl Messages {
    /// Returns the next message with its prefix. Its size is checked before it is received.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if !self.has_data().await? {
            return Ok(None);
        }

        // The gRPC prefix is a compression flag and a four-byte length.
        let limits = self.call.method.limits;
        let mut message = Vec::new();
        self.read(&mut message, PREFIX_BYTES).await?;
        let length = u32::from_be_bytes([message[1], message[2], message[3], message[4]]) as usize;
        if length > limits.bytes {
            return Err(Status::resource_exhausted(format!(
                "grpc: received message larger than max ({length} vs. {})",
                limits.bytes
            )));
        }

        self.reserve(length)?;
        self.read(&mut message, length).await?;

        // A trusted caller is not charged for items, and each item takes at least one byte. So a
        // message this short is within the item limit, and need not be scanned.
        if self.call.holder.is_none() && length <= limits.items {
            return Ok(Some(message.into()));
        }

        // A short message with many list items can decode to a large one, so estimate its decoded
        // size from their number.
        let request_type = &self.call.method.request_type;
        let items = count_items(
            request_type,
            &message[PREFIX_BYTES..],
            limits.items,
            DEPTH_MAX,
        );
        let decoded_bytes = length + items.unwrap_or(0).min(limits.items) * ITEM_BYTES;

        // The only message of a unary call was charged once when the call started.
        let requests = usize::from(self.call.method.auth.client_stream);
        let requests = requests + decoded_bytes / SMALL_MESSAGE_BYTES;
        self.call.throttle(requests).await?;

        // A message is refused only after it is charged, because it cost as much as a valid one.
        let Some(items) = items else {
            return Err(Status::invalid_argument(
                "request is not a valid protobuf message",
            ));
        };
        if items > limits.items {
            return Err(Status::resource_exhausted(format!(
                "request has more than {} list items",
                limits.items
            )));
        }
        self.reserve(decoded_bytes)?;
        Ok(Some(message.into()))
    }

    /// Charges the memory for a message to the caller.
    fn reserve(&mut self, bytes: usize) -> Result<(), Status> {
        let is_free = bytes <= SMALL_MESSAGE_BYTES && !self.call.method.auth.client_stream;
        if self.call.holder.is_some() && !is_free && !self.buffered.grow_to(bytes) {
            return Err(exhausted("large requests at once"));
        }
        Ok(())
    }

    async fn expect_end(&mut self) -> Result<(), Status> {
        if self.has_data().await? {
            return Err(Status::invalid_argument("request has several messages"));
        }
        Ok(())
    }

    /// Appends the next `count` bytes to `message`.
    async fn read(&mut self, message: &mut Vec<u8>, mut count: usize) -> Result<(), Status> {
        message.reserve_exact(count);
        while count > 0 {
            if !self.has_data().await? {
                return Err(Status::invalid_argument("request ends within a message"));
            }
            let data = self.unread.split_to(count.min(self.unread.len()));
            message.extend_from_slice(&data);
            count -= data.len();
        }
        Ok(())
    }

    /// Waits for unread data, and returns false at the end of the body. Trailers are dropped.
    async fn has_data(&mut self) -> Result<bool, Status> {
        while self.unread.is_empty() {
            let Some(frame) = self.body.frame().await else {
                return Ok(false);
            };
            self.unread = frame?.into_data().unwrap_or_default();
        }
        Ok(true)
    }
}

/// Counts the items of all lists and maps in a message, at any depth.
pub(crate) fn items_of<M: prost::Name>(message: &M) -> usize {
    let Some(descriptor) = DESCRIPTORS.get_message_by_name(&M::full_name()) else {
        return 0;
    };
    count_items(&descriptor, &message.encode_to_vec(), usize::MAX, DEPTH_MAX).unwrap_or_default()
}

/// Counts the items of all lists and maps in an encoded message, at any depth. Returns `None` if it
/// is malformed or nested more than `depth` levels deep. Stops once the count exceeds `max`.
fn count_items(
    message: &MessageDescriptor,
    mut bytes: &[u8],
    max: usize,
    depth: usize,
) -> Option<usize> {
    let depth = depth.checked_sub(1)?;
    let mut items = 0;
    while !bytes.is_empty() && items <= max {
        let (number, value) = next_field(&mut bytes)?;
        let Some(field) = message.get_field(number) else {
            continue;
        };

        let is_item = field.is_list() || field.is_map();
        items += match field.kind() {
            Kind::Message(inner) => usize::from(is_item) + count_items(&inner, value, max, depth)?,
            Kind::String | Kind::Bytes => usize::from(is_item),
            // A packed list has at most one number in each byte.
            _ => usize::from(is_item) * value.len(),
        };
    }
    Some(items)
}

/// The service behind [`Limited`]. It is always ready.
type Inner = BoxCloneSyncService<Request<Body>, Response<Body>, !>;

/// A service that enforces the limits before it calls `inner`. Requests must carry a [`Caller`].
#[derive(Clone)]
pub(super) struct Limited {
    methods: Arc<HashMap<&'static str, Arc<Method>>>,
    inner: Inner,
}

impl Limited {
    pub(super) fn new(inner: Inner) -> Limited {
        let buffered = Quota::new(BUFFERED_BYTES_MAX, BUFFERED_BYTES_PER_CALLER);
        let methods = roles::all()
            .iter()
            .filter_map(|auth| Some((auth.path, Arc::new(Method::new(auth, &buffered)?))));
        let methods = Arc::new(methods.collect());
        Limited { methods, inner }
    }
}

impl Service<Request<Body>> for Limited {
    type Response = Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Response<Body>, !>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let method = self.methods.get(request.uri().path()).cloned();
        let (Some(method), Some(caller)) = (method, request.extensions().get::<Caller>()) else {
            return Box::pin(async { Ok(Status::unimplemented("").into_http()) });
        };

        let holder = Holder::untrusted(caller);
        let inner = self.inner.clone();
        Box::pin(async move { Ok(Call { method, holder }.serve(request, inner).await) })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use prost::Message;
    use tokio::time::Instant;
    use tonic::Code;

    use super::*;
    use crate::api::roles::Role;
    use crate::api::types::update_task_status_request::TaskStatusUpdate;
    use crate::api::types::{
        LogMessage, NodeRole, PortConfig, PublishLogsMessage, SessionRequest,
        UpdateTaskStatusRequest,
    };
    use crate::services::server::errors::REFUSALS;

    const HEARTBEAT: &str = "/docker.swarmkit.v1.Dispatcher/Heartbeat";
    const SESSION: &str = "/docker.swarmkit.v1.Dispatcher/Session";
    const STATUS: &str = "/docker.swarmkit.v1.Dispatcher/UpdateTaskStatus";
    const PUBLISH: &str = "/docker.swarmkit.v1.LogBroker/PublishLogs";
    const ISSUE: &str = "/docker.swarmkit.v1.NodeCA/IssueNodeCertificate";

    /// Returns the limits around a service that reads its request and ignores any error in it.
    fn limited() -> Limited {
        async fn accept(request: Request<Body>) -> Result<Response<Body>, !> {
            let mut body = request.into_body();
            while let Some(Ok(_)) = body.frame().await {}
            let response = Status::ok("").into_http::<()>();
            Ok(response.map(|()| whole(frame(&()))))
        }
        Limited::new(BoxCloneSyncService::new(tower::service_fn(accept)))
    }

    fn node(id: &str, role: NodeRole) -> Caller {
        Caller {
            node_id: id.into(),
            role: Some(role),
            forwarded_by: Some("follower".into()),
            ..Caller::default()
        }
    }

    fn worker(id: &str) -> Caller {
        node(id, NodeRole::Worker)
    }

    fn prefix(length: usize) -> Vec<u8> {
        [&[0][..], &(length as u32).to_be_bytes()].concat()
    }

    fn frame(message: &impl Message) -> Vec<u8> {
        [prefix(message.encoded_len()), message.encode_to_vec()].concat()
    }

    fn whole(bytes: Vec<u8>) -> Body {
        Body::new(Full::new(Bytes::from(bytes)))
    }

    fn unfinished(bytes: Vec<u8>) -> Body {
        let first = Ok::<_, Status>(Frame::data(Bytes::from(bytes)));
        let frames = stream::iter([first]).chain(stream::pending());
        Body::new(StreamBody::new(frames))
    }

    type Pending = <Limited as Service<Request<Body>>>::Future;

    fn start(limited: &Limited, caller: &Caller, path: &str, body: Body) -> Pending {
        let request = Request::post(path).extension(caller.clone());
        limited.clone().call(request.body(body).unwrap())
    }

    fn code(response: &Response<Body>) -> Code {
        Status::from_header_map(response.headers()).unwrap().code()
    }

    async fn call(limited: &Limited, caller: &Caller, path: &str, bytes: Vec<u8>) -> Code {
        code(&start(limited, caller, path, whole(bytes)).await.unwrap())
    }

    fn limits_of(path: &str) -> Limits {
        roles::lookup(path).unwrap().limits().unwrap()
    }

    fn worker_methods() -> impl Iterator<Item = &'static MethodAuth> {
        let methods = roles::all().iter();
        methods.filter(|method| method.allows(Some(Role::Worker)))
    }

    #[tokio::test]
    async fn only_listed_methods_are_reachable() {
        let (limited, manager) = (limited(), node("m", NodeRole::Manager));
        for method in roles::all() {
            let code = call(&limited, &manager, method.path, frame(&())).await;
            assert_eq!(code, Code::Ok, "{}", method.path);
        }
        let path = "/docker.swarmkit.v1.Control/NoSuch";
        let code = call(&limited, &manager, path, frame(&())).await;
        assert_eq!(code, Code::Unimplemented);
    }

    #[tokio::test]
    async fn oversized_message_is_refused_by_its_prefix_and_counted() {
        let limited = limited();
        for method in worker_methods() {
            let refusals = REFUSALS.as_ref().unwrap().with_label_values(&[method.path]);
            let before = refusals.get();
            // In a stream, the oversized message follows a valid one.
            let mut bytes = frame(&()).repeat(method.client_stream.into());
            bytes.extend(prefix(limits_of(method.path).bytes + 1));
            let response = start(&limited, &worker("w"), method.path, unfinished(bytes)).await;
            let code = code(&response.unwrap());
            assert_eq!(code, Code::ResourceExhausted, "{}", method.path);
            assert!(refusals.get() > before, "{}", method.path);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn list_items_are_counted_at_any_depth() {
        let limited = limited();
        let updates = |count| UpdateTaskStatusRequest {
            updates: vec![TaskStatusUpdate::default(); count],
            ..Default::default()
        };
        let max = limits_of(STATUS).items;
        let mut ports = updates(1);
        let status = ports.updates[0].status.get_or_insert_default();
        status.port_status.get_or_insert_default().ports = vec![PortConfig::default(); max];
        let mut labels = SessionRequest::default();
        let description = labels.description.get_or_insert_default();
        description.engine.get_or_insert_default().labels = (0..=limits_of(SESSION).items)
            .map(|number| (number.to_string(), String::new()))
            .collect();
        let lines = PublishLogsMessage {
            messages: vec![LogMessage::default(); limits_of(PUBLISH).items + 1],
            ..Default::default()
        };
        for (path, bytes, expected) in [
            (STATUS, frame(&updates(max)), Code::Ok),
            (STATUS, frame(&updates(max + 1)), Code::ResourceExhausted),
            (STATUS, frame(&ports), Code::ResourceExhausted),
            (SESSION, frame(&labels), Code::ResourceExhausted),
            (PUBLISH, frame(&lines), Code::ResourceExhausted),
        ] {
            let code = call(&limited, &worker("w"), path, bytes).await;
            assert_eq!(code, expected, "{path}");
        }
        // Field 1 is a packed list of streams.
        let options = DESCRIPTORS.get_message_by_name("docker.swarmkit.v1.LogSubscriptionOptions");
        assert_eq!(
            count_items(&options.unwrap(), &[0x0a, 3, 1, 1, 1], 9, 1),
            Some(3)
        );
    }

    #[test]
    fn nesting_is_bounded() {
        let raft = DESCRIPTORS.get_message_by_name("raftpb.Message").unwrap();
        let responses = raft.get_field_by_name("responses").unwrap().number();
        let mut bytes = Vec::new();
        for depth in 0..=DEPTH_MAX {
            let expected = (depth < DEPTH_MAX).then_some(depth);
            assert_eq!(count_items(&raft, &bytes, usize::MAX, DEPTH_MAX), expected);
            let inner = std::mem::take(&mut bytes);
            prost::encoding::bytes::encode(responses, &inner, &mut bytes);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn decoded_items_count_as_memory() {
        let (limited, caller) = (limited(), worker("w"));
        let lines = frame(&PublishLogsMessage {
            messages: vec![LogMessage::default(); 4096],
            ..Default::default()
        });
        assert!(lines.len() < SMALL_MESSAGE_BYTES);
        let calls = (0..BUFFERED_BYTES_PER_CALLER / (4096 * ITEM_BYTES) + 1)
            .map(|_| start(&limited, &caller, PUBLISH, unfinished(lines.clone())));
        let (first, ..) = futures::future::select_all(calls).await;
        assert_eq!(code(&first.unwrap()), Code::ResourceExhausted);
    }

    #[tokio::test]
    async fn malformed_requests_are_refused() {
        let limited = limited();
        for (case, bytes) in [
            // A decoder would skip the empty group, field 15, and find items that were not counted.
            ("group", [prefix(4), vec![0x7b, 0x7c, 0x1a, 0]].concat()),
            ("two messages", frame(&()).repeat(2)),
            ("short prefix", vec![0, 0]),
            ("short message", prefix(1)),
        ] {
            let code = call(&limited, &worker("w"), STATUS, bytes).await;
            assert_eq!(code, Code::InvalidArgument, "{case}");
        }
        let request = Request::head(HEARTBEAT).extension(worker("w"));
        let request = request.body(whole(frame(&()))).unwrap();
        let response = limited.clone().call(request).await.unwrap();
        assert_eq!(code(&response), Code::InvalidArgument);
    }

    #[tokio::test(start_paused = true)]
    async fn malformed_message_is_charged_by_its_size() {
        let (limited, started) = (limited(), Instant::now());
        let length = limits_of(SESSION).rate * SMALL_MESSAGE_BYTES;
        for _ in 0..3 {
            let bytes = [prefix(length), vec![0; length]].concat();
            let code = call(&limited, &worker("w"), SESSION, bytes).await;
            assert_eq!(code, Code::InvalidArgument);
        }
        assert_eq!(started.elapsed().as_secs(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn call_counts_until_its_response_is_sent() {
        let (limited, greedy) = (limited(), worker("greedy"));
        for method in worker_methods() {
            let path = method.path;
            let mut unsent = Vec::new();
            for _ in 0..limits_of(path).calls {
                let response = start(&limited, &greedy, path, whole(frame(&()))).await;
                // Like HTTP/2 without a window, keep the data and drop the body.
                let mut body = response.unwrap().into_body();
                unsent.push(body.frame().await.unwrap().unwrap());
            }
            let code = call(&limited, &greedy, path, frame(&())).await;
            assert_eq!(code, Code::ResourceExhausted, "{path}");
            let other = call(&limited, &worker("other"), path, frame(&())).await;
            assert_eq!(other, Code::Ok, "{path}");
            unsent.pop();
            assert_eq!(call(&limited, &greedy, path, frame(&())).await, Code::Ok);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unfinished_request_times_out() {
        let (limited, started) = (limited(), Instant::now());
        let response = start(&limited, &worker("w"), SESSION, unfinished(prefix(9))).await;
        assert_eq!(code(&response.unwrap()), Code::DeadlineExceeded);
        assert_eq!(started.elapsed(), limits_of(SESSION).timeout);
    }

    #[tokio::test(start_paused = true)]
    async fn large_messages_share_a_bounded_buffer() {
        let (limited, size) = (limited(), limits_of(PUBLISH).bytes);
        let mut held = Vec::new();
        for number in 0..BUFFERED_BYTES_MAX / BUFFERED_BYTES_PER_CALLER * 3 / 4 {
            let caller = worker(&number.to_string());
            let publish = || start(&limited, &caller, PUBLISH, unfinished(prefix(size)));
            for _ in 0..BUFFERED_BYTES_PER_CALLER / size {
                let mut pending = publish();
                assert!((&mut pending).now_or_never().is_none());
                held.push(pending);
            }
            assert_eq!(code(&publish().await.unwrap()), Code::ResourceExhausted);
            tokio::task::yield_now().await;
        }
        let other = worker("other");
        let large = frame(&"x".repeat(384 << 10));
        let code = call(&limited, &other, STATUS, large.clone()).await;
        assert_eq!(code, Code::ResourceExhausted);
        let modest = frame(&"x".repeat(383 << 10));
        assert_eq!(call(&limited, &other, STATUS, modest).await, Code::Ok);
        held.pop();
        assert_eq!(call(&limited, &other, STATUS, large).await, Code::Ok);
    }

    #[test]
    fn largest_message_of_each_method_fits_the_buffer() {
        for method in worker_methods() {
            let limits = limits_of(method.path);
            let bytes = limits.bytes + limits.items * ITEM_BYTES;
            assert!(bytes <= BUFFERED_BYTES_PER_CALLER, "{}", method.path);
        }
    }

    #[tokio::test]
    async fn untrusted_stream_is_served_from_its_first_message() {
        let (sender, requests) = std::sync::mpsc::channel();
        let record = tower::service_fn(move |request: Request<Body>| {
            sender.send(request).unwrap();
            std::future::pending::<Result<Response<Body>, !>>()
        });
        let limited = Limited::new(BoxCloneSyncService::new(record));
        for (caller, bytes, is_served) in [
            (worker("w"), prefix(9), false),
            (worker("w"), frame(&()), true),
            (node("m", NodeRole::Manager), prefix(9), true),
        ] {
            let pending = start(&limited, &caller, PUBLISH, unfinished(bytes));
            assert!(pending.now_or_never().is_none());
            assert_eq!(requests.try_recv().is_ok(), is_served, "{caller:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn callers_are_slowed_to_their_rate() {
        let limited = limited();
        let anonymous = Caller {
            remote_addr: "192.0.2.1:7".parse().ok(),
            ..Caller::default()
        };
        let rate = limits_of(ISSUE).rate;
        for (caller, calls, secs) in [
            (worker("w"), 3 * rate, 2),
            (anonymous, 3 * rate * NODES_PER_ADDRESS, 2),
            (node("m", NodeRole::Manager), 3 * rate, 0),
        ] {
            let started = Instant::now();
            for _ in 0..calls {
                assert_eq!(call(&limited, &caller, ISSUE, frame(&())).await, Code::Ok);
            }
            assert_eq!(started.elapsed().as_secs(), secs, "{caller:?}");
        }
        let (started, lines) = (Instant::now(), frame(&()).repeat(limits_of(PUBLISH).rate));
        assert_eq!(call(&limited, &worker("w"), PUBLISH, lines).await, Code::Ok);
        assert_eq!(started.elapsed().as_secs(), 1, "streamed messages count");
    }

    // An Engine reports one status per call, and each task passes through about five states.
    #[tokio::test(start_paused = true)]
    async fn node_with_a_thousand_tasks_is_not_refused() {
        let (limited, started) = (limited(), Instant::now());
        for _ in 0..5000 {
            let code = call(&limited, &worker("w"), STATUS, frame(&"s".repeat(200))).await;
            assert_eq!(code, Code::Ok);
        }
        assert!(started.elapsed() <= Duration::from_secs(2));
    }

    #[test]
    fn worker_connection_has_a_stream_for_every_call() {
        let calls = worker_methods().map(|method| limits_of(method.path).calls);
        assert!(calls.sum::<usize>() < crate::services::server::accept::WORKER.streams as usize);
    }

    /// The first byte selects a method that workers may call, and the rest is the request body.
    #[test]
    fn fuzz_grpc_framing() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().start_paused(true).build().unwrap();
        let (limited, methods) = (limited(), Vec::from_iter(worker_methods()));
        let body = frame(&UpdateTaskStatusRequest {
            session_id: "session".into(),
            updates: vec![TaskStatusUpdate::default(); 3],
        });
        let seeds = (0..methods.len() as u8).map(|method| [&[method][..], &body[..]].concat());
        crate::testutil::fuzz::run("grpc_framing", seeds.collect(), move |input| {
            if let Some((method, body)) = input.split_first() {
                let path = methods[usize::from(*method) % methods.len()].path;
                let code = runtime.block_on(call(&limited, &worker("w"), path, body.to_vec()));
                assert_ne!(code, Code::Internal);
            }
        });
    }

    mod integration {
        use super::*;

        #[tokio::test(start_paused = true)]
        #[ignore = "heavy: make test-integration"]
        async fn follower_forwards_for_ten_thousand_nodes() {
            let (limited, started) = (limited(), Instant::now());
            let mut sessions = Vec::new();
            for number in 0..10_000 {
                let caller = worker(&number.to_string());
                let session = start(&limited, &caller, SESSION, whole(frame(&()))).await;
                sessions.push(session.unwrap());
                let code = call(&limited, &caller, HEARTBEAT, frame(&())).await;
                assert_eq!(code, Code::Ok);
            }
            assert!(sessions.iter().all(|session| code(session) == Code::Ok));
            assert_eq!(started.elapsed(), Duration::ZERO);
        }
    }
}
