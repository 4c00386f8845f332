//! Sends requests to a node over one long-lived stream, `Kv.Pipeline`. All clones of a client share it.
//!
//! The stream takes everything that is waiting into one message. If it breaks, requests that were not sent fail as *not
//! executed*, but the outcome of the others is unknown. The next request opens a new stream.
//!
//! Each stream starts as a gRPC call. If it is used much, and the node and the way to it allow that, it moves to [`FramedConnection`].

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use foldhash::HashMap;
use futures::Stream;
use mainstay_proto::frames;
use prost::Message;
use prost::bytes::BytesMut;
use tokio::time::Instant;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::error::{is_connect_error, refusal};
use crate::frames::{ConnectOptions, FramedConnection};
use crate::messages::{Operation, Replies, Reply, Requests};
use crate::task::BackgroundTask;
use crate::token::Connection;

/// Maximum size of a message in bytes, in both directions.
pub(crate) const MESSAGE_BYTES_MAX: usize = 24 << 20;
/// Size in bytes at which a message takes no further requests.
const MESSAGE_BYTES: usize = 256 << 10;
/// Size of the memory that several small requests share, in bytes.
const SHARED_BYTES: usize = 4 << 10;

/// Number of replies after which a stream is worth a connection of its own.
const FRAMES_AFTER: usize = 32;
/// Time for which streams stay with gRPC after a framed connection broke, in case the network path breaks it again.
const FRAMES_PAUSE: Duration = Duration::from_secs(10);

/// The value of `Target::timeline` until the node has accepted a stream.
const NO_TIMELINE: u64 = u64::MAX;

#[derive(Debug)]
struct QueuedRequest {
    number: u64,
    operation: Operation,
    content: BytesMut,
    deadline: Instant,
}

/// The state of a call that has not returned yet.
#[derive(Debug)]
enum Progress {
    Open(Waker),
    Ended(Result<Reply, Status>),
}

#[derive(Debug, Default)]
struct State {
    /// Number of the current stream. It grows when a stream ends.
    stream: u64,
    is_open: bool,
    /// Whether the current stream has moved to frames.
    has_frames: bool,
    frames_ended: Option<Instant>,
    /// Wakes the sender of the current stream.
    sender: Option<Waker>,
    last_number: u64,
    /// Number of callers that got a reply since the last message.
    answered: usize,
    waiting: VecDeque<QueuedRequest>,
    /// Buffer into which the next requests are encoded.
    buffer: BytesMut,
    /// The calls by request number. The request of an open call was sent, unless it is in `waiting`.
    calls: HashMap<u64, Progress>,
}

impl State {
    /// Queues a request and returns its number.
    fn push(
        &mut self,
        operation: Operation,
        request: SizedRequest<&impl Message>,
        deadline: Instant,
        caller: &Waker,
    ) -> u64 {
        let SizedRequest { message, bytes } = request;
        if self.buffer.capacity() < bytes {
            self.buffer.reserve(bytes.max(SHARED_BYTES));
        }
        message.encode_raw(&mut self.buffer);
        self.last_number += 1;
        let number = self.last_number;
        self.waiting.push_back(QueuedRequest { number, operation, content: self.buffer.split(), deadline });
        self.calls.insert(number, Progress::Open(caller.clone()));
        number
    }

    /// Ends a call if it is open. Returns its caller, who should be woken after the lock is released.
    fn end(&mut self, number: u64, result: Result<Reply, Status>) -> Option<Waker> {
        let call = self.calls.get_mut(&number).filter(|call| matches!(call, Progress::Open(_)))?;
        match std::mem::replace(call, Progress::Ended(result)) {
            Progress::Open(caller) => Some(caller),
            Progress::Ended(_) => None,
        }
    }
}

#[derive(Debug, Default)]
struct Shared(Mutex<State>);

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn answer(&self, Replies { replies }: Replies) {
        let mut state = self.state();
        state.answered = state.answered.saturating_add(replies.len());
        let callers: Vec<_> = replies.into_iter().filter_map(|reply| state.end(reply.number, Ok(reply))).collect();
        drop(state);
        callers.into_iter().for_each(Waker::wake);
    }

    /// Lets the gRPC call of a stream take no more requests. It still gets the replies to those that it has sent.
    fn move_to_frames(self: &Arc<Self>, stream: u64) -> RequestStream {
        let mut state = self.state();
        if state.stream == stream {
            state.has_frames = true;
            state.sender.take().into_iter().for_each(Waker::wake);
        }
        RequestStream { shared: Arc::clone(self), stream, is_frames: true }
    }

    /// Ends a stream and all its requests, unless it has already ended.
    fn close(&self, stream: u64, why: &Status) {
        let mut state = self.state();
        if state.stream != stream {
            return;
        }
        state.stream += 1;
        state.is_open = false;
        if std::mem::take(&mut state.has_frames) {
            state.frames_ended = Some(Instant::now());
        }
        // Details say why the node did not accept the stream. Then it has not read any request.
        let is_rejected = !why.details().is_empty();
        // Otherwise, keep only the message. The rest of the status may say that nothing was sent, which is not known.
        let unknown = || if is_rejected { why.clone() } else { Status::unavailable(why.message()) };
        let not_sent = || if is_rejected { why.clone() } else { not_sent(why) };
        // The sender has to end, too. Otherwise, it would keep the connection open.
        let mut woken = Vec::from_iter(state.sender.take());
        for waiting in std::mem::take(&mut state.waiting) {
            woken.extend(state.end(waiting.number, Err(not_sent())));
        }
        for number in Vec::from_iter(state.calls.keys().copied()) {
            woken.extend(state.end(number, Err(unknown())));
        }
        drop(state);
        woken.into_iter().for_each(Waker::wake);
    }
}

fn not_sent(why: &Status) -> Status {
    if is_connect_error(why) {
        return why.clone();
    }
    refusal(
        "UNREACHABLE",
        "not_executed",
        format!("the connection broke before the request was sent: {}", why.message()),
    )
}

/// Yields the queued requests of one stream, batched into messages.
struct RequestStream {
    shared: Arc<Shared>,
    stream: u64,
    is_frames: bool,
}

impl Stream for RequestStream {
    type Item = Requests;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Requests>> {
        let mut state = self.shared.state();
        // This sender is outdated if its stream has ended, or has moved to frames. Another sender then takes the waiting requests.
        if (state.stream, state.has_frames) != (self.stream, self.is_frames) {
            return Poll::Ready(None);
        }
        if !state.waiting.is_empty() && state.waiting.len() < std::mem::take(&mut state.answered) {
            // The other callers are about to run, and probably send something, too. Yield to them once.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if state.waiting.is_empty() {
            state.sender = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let mut count = 0;
        let mut bytes = 0;
        while bytes < MESSAGE_BYTES
            && let Some(next) = state.waiting.get(count)
        {
            count += 1;
            bytes += next.content.len() + Requests::OVERHEAD;
        }
        let mut requests = Requests(Vec::with_capacity(bytes));
        let now = Instant::now();
        for next in state.waiting.drain(..count) {
            let left = next.deadline.saturating_duration_since(now);
            // At least 1, because 0 means that there is no deadline.
            let timeout_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX).max(1);
            requests.push(next.number, timeout_ms, next.operation, &next.content);
        }
        Poll::Ready(Some(requests))
    }
}

/// Closes a stream when its task ends, also if the runtime drops the task.
struct StreamGuard {
    shared: Arc<Shared>,
    stream: u64,
    why: Status,
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.shared.close(self.stream, &self.why);
    }
}

/// A request with its encoded size, which the caller has computed already.
#[derive(Clone, Copy)]
pub(crate) struct SizedRequest<M> {
    pub(crate) message: M,
    pub(crate) bytes: usize,
}

/// The node of a pipeline, and what its streams have learned about it.
#[derive(Debug)]
struct Target {
    options: ConnectOptions,
    /// Start of the timeline with which the node accepted the stream, or [`NO_TIMELINE`].
    timeline: AtomicU64,
    /// Set if frames lead to a node that is not the primary. Behind a load balancer, the channel may have found the primary at the
    /// same address meanwhile.
    reaches_non_primary: AtomicBool,
}

impl Target {
    fn check(&self, answer: &MetadataMap) -> Result<(), Status> {
        self.options.caller.cluster.check(&self.options.addr, answer).map_err(|e| Status::unavailable(e.to_string()))
    }

    /// Runs a stream until it ends, and returns why it ended.
    async fn run(&self, channel: Connection, shared: &Arc<Shared>, stream: u64) -> Result<Status, Status> {
        let mut grpc = Grpc::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        grpc.ready().await.map_err(|e| Status::unknown(format!("the connection is not ready: {e}")))?;
        let requests = tonic::Request::new(RequestStream { shared: Arc::clone(shared), stream, is_frames: false });
        let path = PathAndQuery::from_static("/mainstay.v1.Kv/Pipeline");
        let replies = grpc.streaming(requests, path, ProstCodec::default()).await?;
        // Only the first streams can reach another cluster, because the client does not know its own one yet.
        self.check(replies.metadata())?;
        self.timeline.store(self.options.caller.cluster.start(), Ordering::Release);
        let (headers, mut replies, _) = replies.into_parts();
        let ended = || Status::unavailable("the node ended the stream");
        if receive(shared, &mut replies, FRAMES_AFTER).await? < FRAMES_AFTER {
            return Ok(ended());
        }
        let mut over_grpc = pin!(receive(shared, &mut replies, usize::MAX));
        let frames = tokio::select! {
            received = &mut over_grpc => return received.map(|_| ended()),
            Some(frames) = self.open_frames(shared, &headers) => frames,
        };
        let answer = |replies: Replies| {
            if replies.replies.iter().any(|r| r.error.as_ref().is_some_and(|e| e.code == "NOT_PRIMARY")) {
                self.reaches_non_primary.store(true, Ordering::Relaxed);
            }
            shared.answer(replies);
        };
        tokio::select! {
            biased;
            Err(broken) = over_grpc => Err(broken),
            exchanged = frames.exchange(shared.move_to_frames(stream), answer) => {
                exchanged.map(|()| ended()).map_err(|e| Status::unavailable(e.to_string()))
            }
        }
    }

    /// Opens a framed connection. Returns `None` unless the node offers one in `headers`, and can be reached with it.
    async fn open_frames(&self, shared: &Shared, headers: &MetadataMap) -> Option<FramedConnection> {
        let offer = headers.get(frames::OFFER)?.to_str().ok()?;
        let ended = shared.state().frames_ended;
        if let Some(ended) = ended {
            tokio::time::sleep_until(ended + FRAMES_PAUSE).await;
        }
        Box::pin(FramedConnection::open(&self.options, offer)).await
    }
}

/// The connection to a node and the stream on it. The stream opens with the first request, and again after it broke.
#[derive(Debug)]
pub(crate) struct Pipeline {
    target: Arc<Target>,
    pub(crate) channel: Connection,
    shared: Arc<Shared>,
    /// The task that receives the replies.
    receiver: Mutex<Option<BackgroundTask>>,
    /// A task that does nothing. It ends with the runtime that the connection needs.
    runtime: BackgroundTask,
}

impl Pipeline {
    /// Must be called in the runtime in which the channel was created.
    pub(crate) fn new(options: ConnectOptions, channel: Connection) -> Self {
        let runtime = BackgroundTask::spawn(std::future::pending());
        Self {
            target: Arc::new(Target {
                options,
                timeline: AtomicU64::new(NO_TIMELINE),
                reaches_non_primary: AtomicBool::new(false),
            }),
            channel,
            shared: Arc::default(),
            receiver: Mutex::default(),
            runtime,
        }
    }

    /// Whether calls may use this connection. Its runtime must still exist, and the client must not have found a newer timeline
    /// after the node had accepted the stream.
    pub(crate) fn is_usable(&self) -> bool {
        let Target { options, timeline, reaches_non_primary } = &*self.target;
        let timeline = timeline.load(Ordering::Acquire);
        let is_current = timeline == NO_TIMELINE || timeline == options.caller.cluster.start();
        self.runtime.is_running() && is_current && !reaches_non_primary.load(Ordering::Relaxed)
    }

    /// Checks the cluster that the headers of a response name.
    pub(crate) fn check(&self, answer: &MetadataMap) -> Result<(), Status> {
        self.target.check(answer)
    }

    /// Sends a request and waits for its reply. The server drops it at the deadline.
    pub(crate) async fn call<A: Message + Default>(
        &self,
        operation: Operation,
        request: SizedRequest<&impl Message>,
        deadline: Instant,
    ) -> Result<A, Status> {
        let mut call = Call { shared: &self.shared, number: None };
        let reply = poll_fn(|cx| match call.number {
            Some(number) => call.poll(number, cx.waker()),
            None => {
                call.number = Some(self.enqueue(operation, request, deadline, cx.waker()));
                Poll::Pending
            }
        });
        content(reply.await?, operation)
    }

    fn enqueue(
        &self,
        operation: Operation,
        request: SizedRequest<&impl Message>,
        deadline: Instant,
        caller: &Waker,
    ) -> u64 {
        let mut state = self.shared.state();
        let number = state.push(operation, request, deadline, caller);
        let stream = (!state.is_open).then_some(state.stream);
        state.is_open = true;
        let sender = state.sender.take();
        drop(state);
        if let Some(stream) = stream {
            self.open(stream);
        }
        if let Some(sender) = sender {
            sender.wake();
        }
        number
    }

    fn open(&self, stream: u64) {
        let why = Status::unavailable("the runtime of the connection has ended");
        let guard = StreamGuard { shared: Arc::clone(&self.shared), stream, why };
        let channel = self.channel.clone();
        let target = Arc::clone(&self.target);
        // Lock first. If this stream fails at once, its task must not replace, and so end, that of the next one.
        let mut current = self.receiver.lock().unwrap_or_else(PoisonError::into_inner);
        let receiver = BackgroundTask::spawn(async move {
            let mut guard = guard;
            let (Ok(why) | Err(why)) = target.run(channel, &guard.shared, stream).await;
            guard.why = why;
        });
        *current = Some(receiver);
    }
}

/// Decodes the reply to a request.
fn content<A: Message + Default>(reply: Reply, operation: Operation) -> Result<A, Status> {
    if let Some(error) = reply.error {
        return Err(Status::with_details(Code::Unknown, &error.message, error.encode_to_vec().into()));
    }
    let content = match operation {
        Operation::Write => reply.write,
        Operation::Get => reply.get,
    };
    let content = content.ok_or_else(|| Status::unknown("the node sent the reply of another request"))?;
    A::decode(content).map_err(|e| Status::unknown(format!("the node sent a malformed reply: {e}")))
}

/// Receives replies until there were `enough`, or the node ends the call. Returns their number.
async fn receive(shared: &Shared, replies: &mut Streaming<Replies>, enough: usize) -> Result<usize, Status> {
    let mut count = 0;
    // Without the details of a status, because the node has read requests of this stream.
    while count < enough
        && let Some(message) = replies.message().await.map_err(|status| Status::unavailable(status.message()))?
    {
        count = count.saturating_add(message.replies.len());
        shared.answer(message);
    }
    Ok(count)
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        let stream = self.shared.state().stream;
        self.shared.close(stream, &Status::unavailable("the client is closing"));
    }
}

/// A call that waits for its reply. If the caller gives up, the request is no longer sent.
struct Call<'a> {
    shared: &'a Shared,
    /// Number of the request, from when it is queued until the reply.
    number: Option<u64>,
}

impl Call<'_> {
    fn poll(&mut self, number: u64, caller: &Waker) -> Poll<Result<Reply, Status>> {
        let mut state = self.shared.state();
        let call = state.calls.remove(&number);
        if let Some(Progress::Ended(result)) = call {
            self.number = None;
            return Poll::Ready(result);
        }
        state.calls.insert(number, Progress::Open(caller.clone()));
        drop(state);
        Poll::Pending
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let Some(number) = self.number else { return };
        let mut state = self.shared.state();
        let call = state.calls.remove(&number);
        if let Ok(at) = state.waiting.binary_search_by_key(&number, |waiting| waiting.number) {
            state.waiting.remove(at);
        }
        // Dropping a waker may drop a task with other calls.
        drop(state);
        drop(call);
    }
}

#[cfg(test)]
mod tests {
    use mainstay_proto::v1;

    use super::*;
    use crate::error::{Error, ErrorClass};

    fn stream() -> (Arc<Shared>, RequestStream) {
        let shared = Arc::<Shared>::default();
        (Arc::clone(&shared), RequestStream { shared, stream: 0, is_frames: false })
    }

    fn enqueue(shared: &Shared, number: u64) -> Call<'_> {
        let request = SizedRequest { message: &v1::GetRequest::default(), bytes: 0 };
        assert_eq!(shared.state().push(Operation::Get, request, Instant::now(), Waker::noop()), number);
        Call { shared, number: Some(number) }
    }

    /// Returns the numbers of the requests in the next message.
    fn sent(requests: &mut RequestStream) -> Poll<Option<Vec<u64>>> {
        let next = Pin::new(requests).poll_next(&mut Context::from_waker(Waker::noop()));
        let numbers = |m: Requests| v1::Requests::decode(&m.0[..]).unwrap().requests.iter().map(|r| r.number).collect();
        next.map(|message| message.map(numbers))
    }

    fn class(mut call: Call<'_>) -> ErrorClass {
        let Poll::Ready(Err(status)) = call.poll(call.number.unwrap(), Waker::noop()) else { panic!("no error") };
        Error::from_status("node", &status, true).class()
    }

    #[test]
    fn when_the_stream_breaks_only_the_outcome_of_sent_requests_is_unknown() {
        let (shared, mut requests) = stream();
        let replies = [1, 2].map(|n| enqueue(&shared, n));
        assert_eq!(sent(&mut requests), Poll::Ready(Some(vec![1, 2])));
        let waiting = enqueue(&shared, 3);
        shared.close(0, &Status::resource_exhausted("reset"));
        assert_eq!(replies.map(class), [ErrorClass::Indeterminate; 2]);
        assert_eq!(class(waiting), ErrorClass::NotExecuted);
        // The old stream takes no requests of the next one.
        let _next = enqueue(&shared, 4);
        assert_eq!(sent(&mut requests), Poll::Ready(None));
    }

    #[test]
    fn when_the_node_rejects_the_stream_every_request_gets_the_reason() {
        let (shared, mut outgoing) = stream();
        let sent_one = enqueue(&shared, 1);
        assert_eq!(sent(&mut outgoing), Poll::Ready(Some(vec![1])));
        let waiting = enqueue(&shared, 2);
        let detail = v1::ErrorDetail { code: "OVERLOADED".into(), class: "not_executed".into(), ..Default::default() };
        let why = Status::with_details(Code::ResourceExhausted, "too many requests", detail.encode_to_vec().into());
        shared.close(0, &why);
        assert_eq!([sent_one, waiting].map(class), [ErrorClass::NotExecuted; 2]);
    }

    #[test]
    fn a_request_is_not_sent_after_its_caller_gave_up() {
        let (shared, mut requests) = stream();
        let [first, second] = [1, 2].map(|n| enqueue(&shared, n));
        drop(first);
        assert_eq!(sent(&mut requests), Poll::Ready(Some(vec![2])));
        drop(second);
        assert!(shared.state().calls.is_empty());
        assert_eq!(sent(&mut requests), Poll::Pending);
    }

    #[test]
    fn a_reply_that_has_arrived_outlasts_its_stream() {
        let (shared, mut requests) = stream();
        let mut call = enqueue(&shared, 1);
        assert_eq!(sent(&mut requests), Poll::Ready(Some(vec![1])));
        let written = v1::WriteResponse { lsn: 7, ..Default::default() };
        let reply = v1::Reply { number: 1, reply: Some(v1::reply::Reply::Write(written.clone())) };
        shared.answer(Replies::decode(&v1::Replies { replies: vec![reply] }.encode_to_vec()[..]).unwrap());
        shared.close(0, &Status::unavailable("reset"));
        let Poll::Ready(Ok(reply)) = call.poll(1, Waker::noop()) else { panic!("no reply") };
        assert_eq!(content::<v1::WriteResponse>(reply, Operation::Write).unwrap(), written);
    }
}
