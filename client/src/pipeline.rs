//! Sends requests to a node over one long-lived stream, `Kv.Pipeline`. All clones of a client share it.
//!
//! The stream takes everything that is waiting into one message. If it breaks, requests that were not sent fail as *not
//! executed*, but the outcome of the others is unknown. The next request opens a new stream.
//!
//! Each stream starts as a gRPC call. If it is used much, and the node and the way to it allow that, it moves to [`Frames`].

use std::collections::{HashMap, VecDeque};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::Stream;
use mainstay_proto::v1::kv_client::KvClient;
use mainstay_proto::{frames, v1};
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status, Streaming};

use v1::reply::Reply;
use v1::request::Request;

use crate::error::is_connect_error;
use crate::frames::{Frames, Way};
use crate::task::Task;
use crate::token::Connection;

/// Maximum size of a message in bytes, in both directions.
pub(crate) const MESSAGE_BYTES_MAX: usize = 24 << 20;
/// Size from which a message is sent, in bytes.
const MESSAGE_BYTES: usize = 256 << 10;

/// Number of replies after which a stream is worth a connection of its own.
const FRAMES_AFTER: usize = 32;
/// Time for which streams stay with gRPC after frames have broken, in case something on the way breaks them again.
const FRAMES_PAUSE: Duration = Duration::from_secs(10);

/// Stands for a stream that is not open yet.
const NO_TIMELINE: u64 = u64::MAX;

type Answer = oneshot::Sender<Result<Reply, Status>>;

/// A request that was not sent yet.
#[derive(Debug)]
struct Waiting {
    number: u64,
    request: Request,
    bytes: usize,
    deadline: Instant,
    answer: Answer,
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
    waiting: VecDeque<Waiting>,
    /// Requests that were sent but not answered.
    sent: HashMap<u64, Answer>,
}

#[derive(Debug, Default)]
struct Shared(Mutex<State>);

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn answer(&self, replies: v1::Replies) {
        let mut state = self.state();
        state.answered = state.answered.saturating_add(replies.replies.len());
        for v1::Reply { number, reply } in replies.replies {
            let Some(answer) = state.sent.remove(&number) else { continue };
            let reply = match reply {
                Some(Reply::Error(e)) => {
                    let message = e.message.clone();
                    let details = e.encode_to_vec();
                    Err(Status::with_details(Code::Unknown, message, details.into()))
                }
                Some(reply) => Ok(reply),
                None => Err(Status::unknown("the node sent an empty reply")),
            };
            let _ = answer.send(reply);
        }
    }

    /// Lets the gRPC call of a stream take no more requests. It still gets the replies to those that it has sent.
    fn move_to_frames(self: &Arc<Self>, stream: u64) -> Outgoing {
        let mut state = self.state();
        if state.stream == stream {
            state.has_frames = true;
            state.sender.take().into_iter().for_each(Waker::wake);
        }
        Outgoing { shared: Arc::clone(self), stream, is_frames: true }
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
        let sender = state.sender.take();
        let sent = std::mem::take(&mut state.sent);
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        // The sender has to end, too. Otherwise, it would keep the connection open.
        if let Some(sender) = sender {
            sender.wake();
        }
        // Details say why the node did not accept the stream. Then it has not read any request.
        let is_rejected = !why.details().is_empty();
        // Otherwise, keep only the message. The rest of the status may say that nothing was sent, which is not known.
        let unknown = || if is_rejected { why.clone() } else { Status::unavailable(why.message()) };
        let not_sent = || if is_rejected { why.clone() } else { not_sent(why) };
        sent.into_values().for_each(|a| drop(a.send(Err(unknown()))));
        waiting.into_iter().for_each(|w| drop(w.answer.send(Err(not_sent()))));
    }
}

/// Returns the error of a request that was not sent.
fn not_sent(why: &Status) -> Status {
    if is_connect_error(why) {
        return why.clone();
    }
    let code = "UNREACHABLE".to_owned();
    let class = "not_executed".to_owned();
    let detail = v1::ErrorDetail { code, class, ..v1::ErrorDetail::default() };
    let text = format!("the connection broke before the request was sent: {}", why.message());
    Status::with_details(Code::Unavailable, text, detail.encode_to_vec().into())
}

/// The requests of one stream, as messages.
struct Outgoing {
    shared: Arc<Shared>,
    stream: u64,
    is_frames: bool,
}

impl Stream for Outgoing {
    type Item = v1::Requests;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<v1::Requests>> {
        let mut state = self.shared.state();
        if (state.stream, state.has_frames) != (self.stream, self.is_frames) {
            return Poll::Ready(None);
        }
        if !state.waiting.is_empty() && state.waiting.len() < std::mem::take(&mut state.answered) {
            // The other callers are about to run, and probably send something, too. Give way to them once.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let mut requests = Vec::new();
        let mut bytes = 0;
        let now = Instant::now();
        while bytes < MESSAGE_BYTES
            && let Some(next) = state.waiting.pop_front()
        {
            let left = next.deadline.saturating_duration_since(now);
            // At least 1, because 0 means that there is no deadline.
            let timeout_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX).max(1);
            requests.push(v1::Request { number: next.number, timeout_ms, request: Some(next.request) });
            bytes += next.bytes;
            state.sent.insert(next.number, next.answer);
        }
        if requests.is_empty() {
            state.sender = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(v1::Requests { requests }))
    }
}

/// Closes a stream when its task ends, also if the runtime drops the task.
struct Ending {
    shared: Arc<Shared>,
    stream: u64,
    why: Status,
}

impl Drop for Ending {
    fn drop(&mut self) {
        self.shared.close(self.stream, &self.why);
    }
}

/// The node of a pipeline, and what its streams have learned about it.
#[derive(Debug)]
struct Target {
    way: Way,
    /// Start of the timeline with which the node accepted the stream, or [`NO_TIMELINE`].
    timeline: AtomicU64,
    /// Set if frames lead to a node that is not the primary. Behind a load balancer, the channel may have found the primary at the
    /// same address meanwhile.
    is_misled: AtomicBool,
}

impl Target {
    fn check(&self, answer: &MetadataMap) -> Result<(), Status> {
        self.way.caller.cluster.check(&self.way.addr, answer).map_err(|e| Status::unavailable(e.to_string()))
    }

    /// Runs a stream until it ends. Returns the reason.
    async fn run(&self, mut kv: KvClient<Connection>, shared: &Arc<Shared>, stream: u64) -> Result<Status, Status> {
        let replies = kv.pipeline(Outgoing { shared: Arc::clone(shared), stream, is_frames: false }).await?;
        // Only the first streams can reach another cluster, because the client does not know its own one yet.
        self.check(replies.metadata())?;
        self.timeline.store(self.way.caller.cluster.start(), Ordering::Release);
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
        let answer = |replies: v1::Replies| {
            if replies.replies.iter().any(|r| matches!(&r.reply, Some(Reply::Error(e)) if e.code == "NOT_PRIMARY")) {
                self.is_misled.store(true, Ordering::Relaxed);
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

    /// Returns `None` unless the node offers frames in these headers, and can be reached with them.
    async fn open_frames(&self, shared: &Shared, headers: &MetadataMap) -> Option<Frames> {
        let offer = headers.get(frames::OFFER)?.to_str().ok()?;
        let ended = shared.state().frames_ended;
        if let Some(ended) = ended {
            tokio::time::sleep_until(ended + FRAMES_PAUSE).await;
        }
        Box::pin(Frames::open(&self.way, offer)).await
    }
}

/// The connection to a node and the stream on it. The stream opens with the first request, and again after it broke.
#[derive(Debug)]
pub(crate) struct Pipeline {
    target: Arc<Target>,
    pub(crate) channel: Connection,
    shared: Arc<Shared>,
    /// The task that receives the replies.
    receiver: Mutex<Option<Task>>,
    /// A task that does nothing. It ends with the runtime that the connection needs.
    runtime: Task,
}

impl Pipeline {
    /// Must be called in the runtime in which the channel was created.
    pub(crate) fn new(way: Way, channel: Connection) -> Self {
        let runtime = Task::spawn(std::future::pending());
        Self {
            target: Arc::new(Target { way, timeline: AtomicU64::new(NO_TIMELINE), is_misled: AtomicBool::new(false) }),
            channel,
            shared: Arc::default(),
            receiver: Mutex::default(),
            runtime,
        }
    }

    /// Whether calls may use this connection. Its runtime must still exist, and the client must not have found a newer timeline
    /// after the node had accepted the stream.
    pub(crate) fn is_usable(&self) -> bool {
        let Target { way, timeline, is_misled } = &*self.target;
        let timeline = timeline.load(Ordering::Acquire);
        let is_current = timeline == NO_TIMELINE || timeline == way.caller.cluster.start();
        self.runtime.is_running() && is_current && !is_misled.load(Ordering::Relaxed)
    }

    /// Checks the cluster in the header of an answer.
    pub(crate) fn check(&self, answer: &MetadataMap) -> Result<(), Status> {
        self.target.check(answer)
    }

    /// Sends a request and waits for its reply. The server drops the request when `left` has passed.
    pub(crate) async fn call(&self, request: Request, bytes: usize, left: Duration) -> Result<Reply, Status> {
        let (answer, reply) = oneshot::channel();
        let number = self.enqueue(Waiting { number: 0, request, bytes, deadline: Instant::now() + left, answer });
        let mut call = Call { shared: &self.shared, number: Some(number) };
        let reply = reply.await;
        call.number = None;
        reply.unwrap_or_else(|_| Err(Status::unavailable("the client is closing")))
    }

    /// Queues a request for the stream and returns its number.
    fn enqueue(&self, request: Waiting) -> u64 {
        let mut state = self.shared.state();
        state.last_number += 1;
        let number = state.last_number;
        state.waiting.push_back(Waiting { number, ..request });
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
        let ending = Ending { shared: Arc::clone(&self.shared), stream, why };
        let kv = KvClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let target = Arc::clone(&self.target);
        // Lock first. If this stream fails at once, its task must not replace, and so end, that of the next one.
        let mut current = self.receiver.lock().unwrap_or_else(PoisonError::into_inner);
        let receiver = Task::spawn(async move {
            let mut ending = ending;
            let (Ok(why) | Err(why)) = target.run(kv, &ending.shared, stream).await;
            ending.why = why;
        });
        *current = Some(receiver);
    }
}

/// Receives replies until there were `enough`, or the node ends the call. Returns their number.
async fn receive(shared: &Shared, replies: &mut Streaming<v1::Replies>, enough: usize) -> Result<usize, Status> {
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
    /// Number of the request, or `None` after the reply.
    number: Option<u64>,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let Some(number) = self.number else { return };
        let mut state = self.shared.state();
        if state.sent.remove(&number).is_none() {
            state.waiting.retain(|w| w.number != number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{Error, ErrorClass};

    type Receiver = oneshot::Receiver<Result<Reply, Status>>;

    fn stream() -> (Arc<Shared>, Outgoing) {
        let shared = Arc::<Shared>::default();
        (Arc::clone(&shared), Outgoing { shared, stream: 0, is_frames: false })
    }

    fn enqueue(shared: &Shared, number: u64) -> Receiver {
        let (answer, reply) = oneshot::channel();
        let request = Request::Get(v1::GetRequest::default());
        shared.state().waiting.push_back(Waiting { number, request, bytes: 0, deadline: Instant::now(), answer });
        reply
    }

    /// Returns the numbers of the requests in the next message.
    fn sent(outgoing: &mut Outgoing) -> Poll<Option<Vec<u64>>> {
        let next = Pin::new(outgoing).poll_next(&mut Context::from_waker(Waker::noop()));
        next.map(|message| message.map(|m| m.requests.iter().map(|r| r.number).collect()))
    }

    fn class(mut reply: Receiver) -> ErrorClass {
        Error::from_status("node", &reply.try_recv().unwrap().unwrap_err(), true).class()
    }

    #[test]
    fn when_the_stream_breaks_only_the_outcome_of_sent_requests_is_unknown() {
        let (shared, mut outgoing) = stream();
        let replies = [1, 2].map(|n| enqueue(&shared, n));
        assert_eq!(sent(&mut outgoing), Poll::Ready(Some(vec![1, 2])));
        let waiting = enqueue(&shared, 3);
        shared.close(0, &Status::resource_exhausted("reset"));
        assert_eq!(replies.map(class), [ErrorClass::Indeterminate; 2]);
        assert_eq!(class(waiting), ErrorClass::NotExecuted);
        // The old stream takes no requests of the next one.
        let _next = enqueue(&shared, 4);
        assert_eq!(sent(&mut outgoing), Poll::Ready(None));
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
        let (shared, mut outgoing) = stream();
        let _replies = [1, 2].map(|n| enqueue(&shared, n));
        drop(Call { shared: &shared, number: Some(1) });
        assert_eq!(sent(&mut outgoing), Poll::Ready(Some(vec![2])));
        drop(Call { shared: &shared, number: Some(2) });
        assert!(shared.state().sent.is_empty());
        assert_eq!(sent(&mut outgoing), Poll::Pending);
    }
}
