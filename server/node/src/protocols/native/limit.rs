//! Limits what the requests of clients can use: memory before they are executed, and slots while they are in progress.
//!
//! A message that is allowed by its size may still need too much memory when it is decoded; see `parts`.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{AbortHandle, AbortRegistration, Abortable, BoxFuture};
use futures::{FutureExt, TryFutureExt};
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;

use super::parts::{self, FieldSchemas, MessagePartCounter};
use super::status;
use crate::access::Caller;
use crate::limits::Limit;
use crate::net::{CallGuard, CallLimits, Connection, IncompleteRequest, IncompleteRequests, ReplyBudget};
use crate::protocols::{body, links, streaming};
use crate::service::Failure;

/// Maximum size of a message from an unauthenticated caller, in bytes, so that such callers cannot crowd out the
/// large messages of others.
const ANONYMOUS_BYTES_MAX: usize = 4 << 10;
/// Maximum number of unauthenticated calls in progress, and separately of open unauthenticated streams.
const ANONYMOUS_CALLS_MAX: usize = 1024;
/// Maximum time for an unauthenticated call. A stream must only have started by then.
const ANONYMOUS_TIMEOUT: Duration = Duration::from_secs(5);
/// The only stream that everybody may open.
const HEALTH_WATCH: &str = "/grpc.health.v1.Health/Watch";
/// The calls whose results programs may process slowly.
const STREAMS: [&str; 4] =
    ["/mainstay.v1.Kv/Scan", "/mainstay.v1.Kv/Watch", "/etcdserverpb.Watch/Watch", "/v3electionpb.Election/Observe"];

/// The limits that the clients of a node share.
#[derive(Clone, Debug)]
pub struct ClientLimits {
    arrivals: IncompleteRequests,
    data: DataLimits,
    status: fn(Failure) -> Status,
    anonymous: AnonymousLimiter,
}

/// The limits of requests that read or write data.
#[derive(Clone, Debug)]
struct DataLimits {
    requests: Arc<Semaphore>,
    /// Maximum number of requests in progress on one connection.
    of_connection: usize,
    answers: ReplyBudget,
    /// The reply budget for the calls in `STREAMS`.
    streams: ReplyBudget,
}

/// Counts a call as in progress, for its node and its connection, until it is dropped.
#[derive(Default)]
struct CallSlot {
    _of_node: Option<OwnedSemaphorePermit>,
    _of_connection: Option<CallGuard>,
}

impl CallSlot {
    fn take(permits: &Arc<Semaphore>, limit: Limit) -> Result<Self, Failure> {
        let full = |_| Failure::at_limit(limit, "too many requests are in progress; try again shortly");
        Ok(Self { _of_node: Some(Arc::clone(permits).try_acquire_owned().map_err(full)?), _of_connection: None })
    }
}

impl DataLimits {
    fn enter(&self, connection: Option<&Connection>) -> Result<CallSlot, Failure> {
        let max = self.of_connection;
        let full =
            || Failure::at_limit(Limit::CallsOfConnection, format!("this connection has {max} calls in progress"));
        let call = connection.map(|connection| CallGuard::start(connection, max).ok_or_else(full)).transpose()?;
        Ok(CallSlot { _of_connection: call, ..CallSlot::take(&self.requests, Limit::Calls)? })
    }
}

/// Limits the calls of unauthenticated callers separately, so that they cannot use up the slots of other callers.
#[derive(Clone, Debug)]
struct AnonymousLimiter {
    /// The newest calls, also those that have ended.
    calls: Arc<Mutex<VecDeque<AbortHandle>>>,
    streams: Arc<Semaphore>,
}

impl AnonymousLimiter {
    /// Registers a call. If too many newer ones arrive before it ends, it is aborted. So slow callers cannot keep others
    /// from checking the health of the node.
    fn call(&self) -> AbortRegistration {
        let (call, registration) = AbortHandle::new_pair();
        let mut calls = self.calls.lock();
        calls.push_back(call);
        if calls.len() > ANONYMOUS_CALLS_MAX
            && let Some(oldest) = calls.pop_front()
        {
            oldest.abort();
        }
        registration
    }
}

impl ClientLimits {
    /// Creates the limits of a node.
    #[must_use]
    pub fn new(arrivals: &IncompleteRequests, calls: CallLimits, answers: &ReplyBudget, streams: &ReplyBudget) -> Self {
        Self {
            arrivals: arrivals.clone(),
            status,
            data: DataLimits {
                requests: Arc::new(Semaphore::new(calls.of_node)),
                of_connection: calls.of_connection,
                answers: answers.clone(),
                streams: streams.clone(),
            },
            anonymous: AnonymousLimiter {
                calls: Arc::default(),
                streams: Arc::new(Semaphore::new(ANONYMOUS_CALLS_MAX)),
            },
        }
    }

    /// Returns a handle to these limits that converts failures with `status`, for a protocol that has other errors.
    #[must_use]
    pub fn reporting_with(&self, status: fn(Failure) -> Status) -> Self {
        Self { status, ..self.clone() }
    }

    /// Applies all limits to a service.
    pub fn data<S>(&self, service: S) -> LimitedService<S> {
        LimitedService { service, limits: Arc::new(self.clone()), is_data: true }
    }

    /// Limits only unfinished messages, so that the service still works when too many other requests are in progress.
    pub fn administration<S>(&self, service: S) -> LimitedService<S> {
        LimitedService { service, limits: Arc::new(self.clone()), is_data: false }
    }
}

/// A gRPC service with limits.
#[derive(Clone, Debug)]
pub struct LimitedService<S> {
    service: S,
    /// One pointer, because the router clones a service several times for each request.
    limits: Arc<ClientLimits>,
    is_data: bool,
}

impl<S: NamedService> NamedService for LimitedService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for LimitedService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // `protocols::guard` adds the caller if it knows it.
        let is_known = request.extensions().get::<Caller>().is_some();
        let status = self.limits.status;
        let data = self.is_data.then_some(&self.limits.data);
        let is_stream = request.uri().path() == HEALTH_WATCH;
        let connection = request.extensions().get::<Connection>();
        let slot = match data {
            Some(data) if is_known => data.enter(connection),
            _ if is_stream && !is_known => CallSlot::take(&self.limits.anonymous.streams, Limit::Strangers),
            _ => Ok(CallSlot::default()),
        };
        let slot = match slot {
            Ok(slot) => slot,
            Err(failure) => return std::future::ready(Ok(status(failure).into_http())).boxed(),
        };
        let is_slow = STREAMS.contains(&request.uri().path());
        let answers = data.map(|data| if is_slow { &data.streams } else { &data.answers });
        let answers =
            answers.cloned().zip(connection.cloned()).map(|(budget, connection)| CountedAnswers { budget, connection });
        let framing = Framing {
            bytes_max: match request.uri().path() {
                _ if is_known => usize::MAX,
                links::ACCEPT => links::ACCEPT_BYTES_MAX,
                _ => ANONYMOUS_BYTES_MAX,
            },
            fields: parts::fields_of(request.uri().path()),
            uncounted_bytes: parts::uncounted_bytes(request.uri().path()),
            ..Framing::default()
        };
        let arrival = self.limits.arrivals.register(connection);
        let request = request.map(|body| Body::new(RequestBody { body, framing, arrival, status }));
        let response = self.service.call(streaming::without_encoded_body(request));
        let response = response
            .map_ok(streaming::with_encoded_body)
            .map_ok(|response| response.map(|body| Body::new(ResponseBody { body, answers, _slot: slot })));
        if is_known {
            return response.boxed();
        }
        let call = if is_stream { AbortHandle::new_pair().1 } else { self.limits.anonymous.call() };
        async move {
            match tokio::time::timeout(ANONYMOUS_TIMEOUT, Abortable::new(response, call)).await {
                Ok(Ok(response)) => response,
                _ => {
                    Ok(status(Failure::at_limit(Limit::Strangers, "the request took too long; send it again"))
                        .into_http())
                }
            }
        }
        .boxed()
    }
}

/// The budget in which the unread parts of a response count, and their receiver.
struct CountedAnswers {
    budget: ReplyBudget,
    connection: Connection,
}

/// The body of a response. The request is in progress until it is dropped.
struct ResponseBody {
    body: Body,
    /// Counts the parts of the response until this connection has taken them.
    answers: Option<CountedAnswers>,
    _slot: CallSlot,
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let Some(CountedAnswers { budget, connection }) = &self.answers else { return Poll::Ready(frame) };
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(|part| budget.send(part, connection)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A request body that limits the size and the memory of its messages while they arrive.
struct RequestBody {
    body: Body,
    framing: Framing,
    arrival: IncompleteRequest,
    status: fn(Failure) -> Status,
}

impl hyper::body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if !ready!(this.arrival.poll_may_read(cx)) {
            return Poll::Ready(Some(Err((this.status)(body::no_memory()))));
        }
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        if let Some(data) = frame.as_ref().and_then(|f| f.as_ref().ok()).and_then(Frame::data_ref) {
            match this.framing.receive(data) {
                Ok(bytes) => {
                    // Otherwise, this part only continues a message.
                    if bytes < data.len() {
                        this.arrival.finish();
                    }
                    this.arrival.update(bytes, this.framing.length());
                }
                Err(failure) => {
                    // Nothing of the message stays in memory.
                    this.arrival.finish();
                    return Poll::Ready(Some(Err((this.status)(failure))));
                }
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Finds the ends of the gRPC messages in a body. Each has a prefix of five bytes: a flag and the length.
#[derive(Debug, Default)]
struct Framing {
    prefix: [u8; 5],
    /// Number of bytes of the current message that have arrived, with its prefix.
    received: usize,
    /// Maximum length of a message.
    bytes_max: usize,
    /// The fields of the messages, if they can have many parts.
    fields: Option<&'static FieldSchemas>,
    /// Length up to which the parts of a message are not counted.
    uncounted_bytes: usize,
    /// The parts of the current message, if it is large.
    parts: Option<MessagePartCounter>,
}

impl Framing {
    /// Returns the length of the current message, or 0 before its prefix is complete.
    fn length(&self) -> usize {
        let [_, length @ ..] = self.prefix;
        if self.received < self.prefix.len() { 0 } else { u32::from_be_bytes(length) as usize }
    }

    /// Takes the next part of the body. Returns the number of bytes that belong to an unfinished message.
    fn receive(&mut self, mut data: &[u8]) -> Result<usize, Failure> {
        let refused = |text: &str| Err(Failure::limit_exceeded(text));
        while !data.is_empty() {
            if let Some(next) = self.prefix.get_mut(self.received) {
                *next = data[0];
                data = &data[1..];
                self.received += 1;
            }
            let length = self.length();
            let end = self.prefix.len() + length;
            if self.received < self.prefix.len() {
                continue;
            }
            if length > self.bytes_max {
                return refused("a request without a valid certificate or token must be small");
            }
            if self.received == self.prefix.len() {
                let is_large = length > self.uncounted_bytes;
                self.parts = self.fields.filter(|_| is_large).map(MessagePartCounter::new);
            }
            let part = data.len().min(end - self.received);
            if self.parts.as_mut().is_some_and(|parts| !parts.receive(&data[..part])) {
                return refused("the request has too many parts; split it");
            }
            data = &data[part..];
            self.received += part;
            if self.received == end {
                self.received = 0;
            }
        }
        Ok(self.received)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a message with its prefix.
    fn message(bytes: usize) -> Vec<u8> {
        [&[0][..], &u32::try_from(bytes).unwrap().to_be_bytes(), &vec![7; bytes]].concat()
    }

    fn limits() -> ClientLimits {
        let answers = ReplyBudget::new(0, Duration::ZERO);
        ClientLimits::new(&IncompleteRequests::new(0), CallLimits { of_node: 4, of_connection: 4 }, &answers, &answers)
    }

    /// A service that either answers at once, with a stream that never ends, or never.
    struct Fake {
        answers: bool,
    }

    impl Service<Request<Body>> for Fake {
        type Response = Response<Body>;
        type Error = Infallible;
        type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: Request<Body>) -> Self::Future {
            if !self.answers {
                return std::future::pending().boxed();
            }
            let stream = axum::body::Body::from_stream(futures::stream::pending::<Result<Bytes, Infallible>>());
            std::future::ready(Ok(Response::new(Body::new(stream)))).boxed()
        }
    }

    /// Whether the response says RESOURCE_EXHAUSTED.
    fn is_rejected(response: Result<Response<Body>, Infallible>) -> bool {
        response.unwrap().headers().get("grpc-status").is_some_and(|status| status == "8")
    }

    #[tokio::test]
    async fn unknown_callers_have_few_places_of_their_own_and_little_time() {
        let limits = limits();
        let places = limits.data.requests.available_permits();
        let mut stuck = limits.data(Fake { answers: false });
        let mut waiting: Vec<_> = (0..ANONYMOUS_CALLS_MAX).map(|_| stuck.call(Request::new(Body::empty()))).collect();
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
        assert_eq!(limits.data.requests.available_permits(), places);

        // A health check still works. It takes the place of the oldest call.
        let mut health = limits.administration(Fake { answers: true });
        let answer = health.call(Request::new(Body::empty())).now_or_never().expect("an answer");
        assert!(answer.unwrap().headers().is_empty());
        let mut calls = waiting.iter_mut();
        assert!(is_rejected(calls.next().unwrap().now_or_never().expect("a rejection")));
        assert!(calls.next().unwrap().now_or_never().is_none());
        assert!(futures::future::join_all(calls).await.into_iter().all(is_rejected));
    }

    /// A service that reads the whole request.
    struct Reader;

    impl Service<Request<Body>> for Reader {
        type Response = Response<Body>;
        type Error = Infallible;
        type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: Request<Body>) -> Self::Future {
            let mut body = request.into_body();
            async move {
                while let Some(part) =
                    std::future::poll_fn(|cx| hyper::body::Body::poll_frame(Pin::new(&mut body), cx)).await
                {
                    if let Err(status) = part {
                        return Ok(status.into_http());
                    }
                }
                Ok(Response::new(Body::empty()))
            }
            .boxed()
        }
    }

    #[tokio::test]
    async fn unknown_callers_can_send_only_small_messages() {
        let mut service = limits().data(Reader);
        for (bytes, is_refused) in [(100, false), (1 << 20, true)] {
            let body = Body::new(axum::body::Body::from(message(bytes)));
            let answer = service.call(Request::new(body)).await.unwrap();
            assert_eq!(answer.headers().get("grpc-status").is_some(), is_refused, "{bytes}");
        }
    }

    #[tokio::test]
    async fn unknown_callers_can_open_few_streams() {
        let mut health = limits().administration(Fake { answers: true });
        let mut watch = || {
            let request = Request::builder().uri(HEALTH_WATCH).body(Body::empty()).unwrap();
            health.call(request).now_or_never().expect("an answer")
        };
        let open: Vec<_> = (0..ANONYMOUS_CALLS_MAX).map(|_| watch().unwrap()).collect();
        assert!(is_rejected(watch()));
        drop(open);
        assert!(watch().unwrap().headers().is_empty());
    }

    #[test]
    fn only_unfinished_messages_count() {
        let body = [message(3), message(0), message(300)].concat();
        for size in [1, 2, 7, 100, body.len()] {
            let mut framing = Framing { bytes_max: 300, ..Framing::default() };
            let unfinished: Vec<_> = body.chunks(size).map(|part| framing.receive(part).unwrap()).collect();
            assert_eq!(unfinished.last(), Some(&0), "in parts of {size} bytes: {unfinished:?}");
            assert!(unfinished.iter().all(|n| *n < 305));
            assert_eq!(framing.receive(&message(9)[..6]), Ok(6));
        }
    }

    #[test]
    fn a_message_that_is_too_long_is_refused_before_it_has_arrived() {
        let mut framing = Framing { bytes_max: 4, ..Framing::default() };
        assert_eq!(framing.receive(&message(4)), Ok(0));
        assert_eq!(framing.receive(&message(5)[..5]).unwrap_err().code, crate::codes::Code::Limit);
    }
}
