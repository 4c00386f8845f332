//! The pipeline, `Kv.Pipeline`: many requests and replies on one stream.
//!
//! One task serves a stream. It handles the requests of a message together and sends all replies that are ready in one
//! message. No request waits for the outcome of another one. The task must not wait for the client while it holds writes:
//! they count towards the limits of the node.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use mainstay_engine::Epoch;
use mainstay_engine::tree::View;
use mainstay_proto::v1;
use mainstay_proto::v1::reply::Reply as Answer;
use mainstay_proto::v1::request::Request as Kind;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status, Streaming};

use super::{detail, kv};
use crate::access::{Action, Caller, Keys, PipelinePass};
use crate::metrics::Request as Call;
use crate::net::{ReplyBudget, spawn_for_call};
use crate::service::{
    Ack, Appended, Class, Code, Failure, ReadAt, Rejected, Service, SharedMemory, Unacknowledged, Write,
    deadline_after, not_arrived,
};

/// Maximum number of requests in progress on one stream. Then the task reads no further ones, and the client has to wait.
const REQUESTS_MAX: usize = 4096;
/// The same for the size of requests that are not executed yet, in bytes. The last message can exceed it.
const BYTES_MAX: usize = 4 << 20;
/// Size from which a message of replies is sent, in bytes.
const MESSAGE_BYTES: usize = 256 << 10;
/// Time after which reads let other requests of the stream continue.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// Maximum number of messages that wait until the client takes them.
const MESSAGES_MAX: usize = 2;

type Replies = mpsc::Sender<Result<v1::Replies, Status>>;
type Room<'a> = mpsc::Permit<'a, Result<v1::Replies, Status>>;

/// Serves a stream until the client ends it or the node stops.
pub(super) fn serve(
    service: Service,
    caller: Caller,
    call: Request<Streaming<v1::Requests>>,
    end: CancellationToken,
) -> ReceiverStream<Result<v1::Replies, Status>> {
    let (replies, stream) = mpsc::channel(MESSAGES_MAX);
    let (_, call, requests) = call.into_parts();
    spawn_for_call(&call, async move {
        let requests = std::pin::pin!(requests.take_until(end.cancelled_owned()));
        Pipeline::new(service, caller, replies).run(requests).await;
    });
    ReceiverStream::new(stream)
}

/// A request without its content.
#[derive(Clone, Copy, Debug)]
struct Ticket {
    number: u64,
    call: Call,
    arrived: Instant,
}

impl Ticket {
    const fn new(request: &v1::Request, arrived: Instant) -> Self {
        let call = if matches!(request.request, Some(Kind::Get(_))) { Call::Get } else { Call::Write };
        Self { number: request.number, call, arrived }
    }

    /// Counts the request as finished and returns its reply.
    fn reply(self, service: &Service, answer: Result<Answer, Failure>) -> v1::Reply {
        self.reply_at(Instant::now(), service, answer)
    }

    /// The same for one of several replies, which read the clock only once.
    fn reply_at(self, now: Instant, service: &Service, answer: Result<Answer, Failure>) -> v1::Reply {
        service.metrics().finished(self.call, now - self.arrived, answer.as_ref().err().map(|f| f.code));
        let answer = answer.unwrap_or_else(|f| Answer::Error(detail(f)));
        v1::Reply { number: self.number, reply: Some(answer) }
    }
}

/// A read request, when the client stops waiting, and the keys.
type Read = (Ticket, Instant, Vec<bytes::Bytes>);

/// The results of a group of requests.
#[derive(Default)]
struct Done {
    /// Size of the requests.
    bytes: usize,
    /// Writes that are in the log, or were rejected.
    appended: Vec<(Ticket, Result<Appended, Rejected>)>,
    /// Replies that can be sent.
    ready: Vec<v1::Reply>,
    /// Number of requests whose replies were sent already.
    sent: usize,
    /// A request that has waited for the quota of its user, and when it arrived.
    due: Option<(Instant, v1::Request)>,
}

struct Pipeline {
    service: Service,
    pass: PipelinePass,
    replies: Replies,
    /// Requests that were not replied to.
    open: usize,
    /// Size of the requests in `running`.
    bytes: usize,
    /// Groups of requests that are being executed.
    running: FuturesUnordered<BoxFuture<'static, Done>>,
    writes: Unacknowledged<Ticket>,
    ready: Vec<v1::Reply>,
}

impl Pipeline {
    fn new(service: Service, caller: Caller, replies: Replies) -> Self {
        let writes = Unacknowledged::new(service.clone(), Ack::Committed);
        Self {
            service,
            pass: caller.into_pipeline(),
            replies,
            open: 0,
            bytes: 0,
            running: FuturesUnordered::new(),
            writes,
            ready: Vec::new(),
        }
    }

    async fn run(mut self, mut requests: impl Stream<Item = Result<v1::Requests, Status>> + Unpin) {
        let replies = self.replies.clone();
        let mut has_ended = false;
        let mut arrived = Instant::now();
        // A message can have more requests than may be in progress.
        let mut requests_left = Vec::new().into_iter();
        while !has_ended || self.open > 0 || requests_left.len() > 0 {
            self.pass.set_in_flight(self.open - self.ready.len());
            let has_room = self.open < REQUESTS_MAX && self.bytes < BYTES_MAX;
            if has_room && requests_left.len() > 0 {
                self.admit(arrived, requests_left.by_ref().take(REQUESTS_MAX).collect());
                continue;
            }
            let message = tokio::select! {
                biased;
                permit = replies.reserve(), if !self.ready.is_empty() => {
                    // Otherwise, the client has closed the stream.
                    let Ok(permit) = permit else { return };
                    self.open -= self.ready.len();
                    permit.send(Ok(v1::Replies { replies: std::mem::take(&mut self.ready) }));
                    continue;
                }
                Some(done) = self.running.next() => {
                    self.finish(done);
                    continue;
                }
                decided = self.writes.next() => {
                    let now = Instant::now();
                    let answer = |(ticket, outcome): (Ticket, Result<_, _>)| {
                        ticket.reply_at(now, &self.service, outcome.map(|w| Answer::Write(kv::written(w))))
                    };
                    self.ready.extend(decided.into_iter().map(answer));
                    continue;
                }
                message = requests.next(), if !has_ended && has_room => message,
            };
            match message {
                Some(Ok(message)) => (arrived, requests_left) = (Instant::now(), message.requests.into_iter()),
                Some(Err(refused)) => {
                    // The client can only learn the reason if it still takes replies.
                    let _ = self.replies.try_send(Err(refused));
                    return;
                }
                None => has_ended = true,
            }
        }
    }

    /// Starts, delays or refuses requests that have arrived together, as the gate decides.
    fn admit(&mut self, arrived: Instant, requests: Vec<v1::Request>) {
        self.open += requests.len();
        self.pass.refresh();
        let mut admitted = Vec::with_capacity(requests.len());
        for request in requests {
            let bytes = request.encoded_len();
            match self.pass.admit(action(&request), keys(&request), bytes, timeout(&request)) {
                Ok(Duration::ZERO) => admitted.push((request, bytes)),
                Ok(wait) => {
                    let due = move |()| Done { due: Some((arrived, request)), ..Done::default() };
                    self.run_group(bytes, tokio::time::sleep(wait).map(due));
                }
                // The meter of the caller has counted it.
                Err(f) if f.code == Code::QuotaExceeded => {
                    self.ready.push(v1::Reply { number: request.number, reply: Some(Answer::Error(detail(f))) });
                }
                Err(f) => self.ready.push(Ticket::new(&request, arrived).reply(&self.service, Err(f))),
            }
        }
        self.execute(arrived, admitted);
    }

    /// Starts a request that has waited for the quota, unless its caller has lost the permission meanwhile.
    fn resume(&mut self, arrived: Instant, request: v1::Request) {
        self.pass.refresh();
        let bytes = request.encoded_len();
        match self.pass.authorize(action(&request), keys(&request)) {
            Ok(()) => self.execute(arrived, vec![(request, bytes)]),
            Err(f) => self.ready.push(Ticket::new(&request, arrived).reply(&self.service, Err(f))),
        }
    }

    /// Starts admitted requests, each with its size.
    fn execute(&mut self, arrived: Instant, requests: Vec<(v1::Request, usize)>) {
        let now = self.service.now();
        let mut writes = Vec::new();
        let mut write_bytes = 0;
        let mut reads: Vec<(ReadAt, usize, Vec<Read>)> = Vec::new();
        for (request, bytes) in requests {
            let deadline = deadline_after(arrived, timeout(&request));
            let ticket = Ticket::new(&request, arrived);
            let started = match request.request {
                Some(Kind::Write(w)) => kv::write(w, self.pass.caller(), deadline, now).map(|write| {
                    writes.push((ticket, write));
                    write_bytes += bytes;
                }),
                Some(Kind::Get(g)) => kv::get_at(&g).map(|at| {
                    let read = (ticket, deadline, g.keys);
                    match reads.last_mut().filter(|(last, ..)| *last == at) {
                        Some((_, total, group)) => {
                            group.push(read);
                            *total += bytes;
                        }
                        None => reads.push((at, bytes, vec![read])),
                    }
                }),
                None => Err(Failure::bad("the request contains neither a write nor a read")),
            };
            if let Err(f) = started {
                self.ready.push(ticket.reply(&self.service, Err(f)));
            }
        }
        if !writes.is_empty() {
            self.run_group(write_bytes, append(self.service.clone(), writes));
        }
        for (at, bytes, group) in reads {
            self.run_group(bytes, read(self.service.clone(), self.replies.clone(), at, group));
        }
    }

    /// Executes a group of requests. Most groups wait for nothing, so they never get to `running`.
    fn run_group(&mut self, bytes: usize, group: impl Future<Output = Done> + Send + 'static) {
        self.bytes += bytes;
        let mut group = group.map(move |done| Done { bytes, ..done }).boxed();
        match (&mut group).now_or_never() {
            Some(done) => self.finish(done),
            None => self.running.push(group),
        }
    }

    fn finish(&mut self, done: Done) {
        self.bytes -= done.bytes;
        self.open -= done.sent;
        self.ready.extend(done.ready);
        for (ticket, appended) in done.appended {
            match appended {
                Ok(write) if write.waits_only_for_commit() => self.writes.push(ticket, write),
                other => self.running.push(finish_alone(self.service.clone(), ticket, other).boxed()),
            }
        }
        if let Some((arrived, request)) = done.due {
            self.resume(arrived, request);
        }
    }
}

const fn action(request: &v1::Request) -> Action {
    if matches!(request.request, Some(Kind::Write(_))) { Action::Write } else { Action::Read }
}

fn keys(request: &v1::Request) -> impl Iterator<Item = Keys<'_>> {
    let (write, get) = match &request.request {
        Some(Kind::Write(write)) => (Some(write), None),
        Some(Kind::Get(get)) => (None, Some(get)),
        None => (None, None),
    };
    write.into_iter().flat_map(kv::written_keys).chain(get.into_iter().flat_map(kv::read_keys))
}

fn timeout(request: &v1::Request) -> Option<Duration> {
    (request.timeout_ms != 0).then(|| Duration::from_millis(request.timeout_ms))
}

/// Appends writes to the log.
async fn append(service: Service, writes: Vec<(Ticket, Write)>) -> Done {
    let (tickets, writes): (Vec<_>, Vec<_>) = writes.into_iter().unzip();
    Done { appended: tickets.into_iter().zip(service.append(writes).await).collect(), ..Done::default() }
}

/// Waits for a write that was rejected, or that waits for something other than its commit.
async fn finish_alone(service: Service, ticket: Ticket, appended: Result<Appended, Rejected>) -> Done {
    let written = service.outcome(appended).await.map(|w| Answer::Write(kv::written(w)));
    Done { ready: vec![ticket.reply(&service, written)], ..Done::default() }
}

/// Executes a read. Returns the answer and its size, or `None` if it has to wait for memory.
fn read_one(
    service: &Service,
    view: &Result<(View, Epoch), Failure>,
    at: ReadAt,
    age: Option<Duration>,
    keys: &[bytes::Bytes],
    memory: &mut SharedMemory,
) -> Option<Result<(Answer, usize), Failure>> {
    let found = view.as_ref().map_err(Clone::clone).and_then(|(view, epoch)| {
        service.check_whole(view, at, keys)?;
        let found = service.read(view, keys, memory)?.map(|found| kv::found(found, view.lsn(), *epoch, age));
        Ok(found.map(|found| (found.encoded_len(), found)))
    });
    found.transpose().map(|found| found.map(|(size, found)| (Answer::Get(found), size)))
}

/// Sends the replies that are ready. Waits for `pause`, and then for room for the next message.
async fn next_message<'a>(
    replies: &'a Replies,
    room: Room<'a>,
    ready: &mut Vec<v1::Reply>,
    pause: impl Future<Output = ()>,
) -> Result<Room<'a>, mpsc::error::SendError<()>> {
    if ready.is_empty() {
        drop(room);
    } else {
        room.send(Ok(v1::Replies { replies: std::mem::take(ready) }));
    }
    pause.await;
    replies.reserve().await
}

/// Executes reads in one view and sends the replies. They are split into several messages if they are large or take long.
async fn read(service: Service, replies: Replies, at: ReadAt, mut reads: Vec<Read>) -> Done {
    let done = Done { sent: reads.len(), ..Done::default() };
    let age = kv::age(&service, at);
    let keys =
        service.lists_keys().then(|| reads.iter().flat_map(|(.., keys)| keys).map(|k| &k[..]).collect::<Vec<_>>());
    let view = service.view_for(at, keys.as_deref());
    let view = match at.lsn.zip(reads.iter().map(|(_, deadline, _)| *deadline).max()) {
        Some((lsn, end)) if at.stale => {
            tokio::time::timeout_at(end, view).await.unwrap_or_else(|_| Err(not_arrived(lsn)))
        }
        _ => view.await,
    };
    // Without room for a message, the values would stay in memory until the client takes earlier replies. If the client has
    // closed the stream, the pipeline ends soon.
    let Ok(mut room) = replies.reserve().await else { return done };
    let (mut part, mut bytes, mut memory) = (Vec::new(), 0, SharedMemory::default());
    let mut start = Instant::now();
    let mut now = start;
    loop {
        // Large answers may have to wait for memory. The others must not wait for them.
        let mut waiting = Vec::new();
        for (ticket, deadline, keys) in reads {
            let answer = if deadline <= now {
                let text = "the client's timeout expired before this node could execute the read";
                Err(Failure::new(Code::NotReady, Class::NotExecuted, text))
            } else if let Some(answer) = read_one(&service, &view, at, age, &keys, &mut memory) {
                answer
            } else {
                waiting.push((ticket, deadline, keys));
                continue;
            };
            now = Instant::now();
            let size = answer.as_ref().map_or(0, |(_, size)| *size);
            // While the memory for answers is full, only small messages wait for the client.
            let bytes_max = if service.answers().are_too_many() { ReplyBudget::SMALL } else { MESSAGE_BYTES };
            if !part.is_empty() && (bytes + size > bytes_max || now - start >= TIME_SLICE) {
                let pause = tokio::task::yield_now();
                let Ok(next) = next_message(&replies, room, &mut part, pause).await else { return done };
                now = Instant::now();
                (room, bytes, start) = (next, 0, now);
            }
            bytes += size;
            part.push(ticket.reply_at(now, &service, answer.map(|(answer, _)| answer)));
        }
        let Some(deadline) = waiting.iter().map(|(_, deadline, _)| *deadline).min() else { break };
        let pause = tokio::time::timeout_at(deadline, service.answers().until_few()).map(drop);
        let Ok(next) = next_message(&replies, room, &mut part, pause).await else { return done };
        now = Instant::now();
        (room, bytes, start, reads) = (next, 0, now, waiting);
    }
    room.send(Ok(v1::Replies { replies: part }));
    done
}
