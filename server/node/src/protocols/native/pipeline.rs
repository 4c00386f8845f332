//! The pipeline, `Kv.Pipeline`: many requests and replies on one stream.
//!
//! One task serves a stream. It handles the requests of a message together and sends all replies that are ready in one
//! message. No request waits for the outcome of another one. The task must not wait for the client while it holds writes:
//! they count towards the limits of the node.
//!
//! Only one place waits for room in the stream, and then builds the next message. So replies do not compete for that room, and
//! the further a stream falls behind, the more of them share a message.

mod reads;
#[cfg(test)]
mod tests;
mod unanswered;
mod write_keys;

use std::pin::pin;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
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
use crate::access::{Action, Caller, KeyScope, PipelinePermit};
use crate::metrics::RequestKind as Call;
use crate::net::spawn_for_call;
use crate::protocols::streaming;
use crate::service::traffic::{self, RequestSender, SlowRequest};
use crate::service::{
    Ack, AppendedWrite, Code, Failure, ReadOptions, RejectedWrite, Service, UnacknowledgedWrites, Write, deadline_after,
};
use reads::{PendingGet, PendingGets};
use unanswered::UnansweredRequests;
use write_keys::WriteKeys;

/// Maximum number of requests in progress on one stream. Then the task reads no further ones, and the client has to wait.
const REQUESTS_MAX: usize = 4096;
/// Maximum size of a stream's requests that are not executed yet, in bytes. The last message can exceed it.
const BYTES_MAX: usize = 4 << 20;
const _: () = assert!(2 * REQUESTS_MAX <= u16::MAX as usize, "each write in progress has a number in `WriteKeys`");
/// Maximum number of messages that wait until the client takes them.
const MESSAGES_MAX: usize = 2;

type Replies = mpsc::Sender<Result<v1::Replies, Status>>;

/// Serves a stream until the client ends it or the node stops.
pub(super) fn serve(
    service: Service,
    caller: Caller,
    call: Request<Streaming<v1::Requests>>,
    end: CancellationToken,
) -> ReceiverStream<Result<v1::Replies, Status>> {
    let (replies, stream) = mpsc::channel(MESSAGES_MAX);
    let (_, mut call, _) = call.into_parts();
    let requests = streaming::requests(&mut call);
    spawn_for_call(&call, async move {
        let requests = pin!(requests.take_until(end.cancelled_owned()));
        Pipeline::new(service, caller, replies).run(requests).await;
    });
    ReceiverStream::new(stream)
}

/// What the pipeline keeps of a request to reply to it and to count it.
#[derive(Clone, Copy, Debug)]
struct Ticket {
    number: u64,
    call: Call,
    arrived: Instant,
    /// The number of a write in [`WriteKeys`]. A get has its keys until its reply.
    keys: Option<u16>,
}

impl Ticket {
    const fn new(request: &v1::Request, arrived: Instant) -> Self {
        Self { number: request.number, call: call(request), arrived, keys: None }
    }

    /// Counts the request as finished. Call this when its reply is sent, so that its time includes the wait for the client.
    #[inline]
    fn count(
        self,
        now: Instant,
        unanswered: &mut UnansweredRequests,
        failure: Option<Code>,
        describe: impl FnOnce() -> SlowRequest,
    ) {
        let took = now - self.arrived;
        unanswered.finish(self.call, took, failure);
        // Otherwise, a user that exceeds its quota would fill the list of slow requests.
        if failure == Some(Code::QuotaExceeded) {
            return;
        }
        let kind = if self.call == Call::Get { traffic::Kind::Get } else { traffic::Kind::Write };
        unanswered
            .service()
            .traffic()
            .finished(kind, now, took, || SlowRequest { error: failure.map(Code::as_str), ..describe() });
    }

    fn reply(self, answer: Result<Answer, Failure>) -> v1::Reply {
        v1::Reply { number: self.number, reply: Some(answer.unwrap_or_else(|f| Answer::Error(detail(f)))) }
    }
}

/// Replies that wait for room in the stream.
#[derive(Default)]
struct ReadyReplies {
    replies: Vec<v1::Reply>,
    /// The requests to count.
    tickets: Vec<FinishedRequest>,
    /// The keys of the writes that are not replied to, including those that are still in progress.
    write_keys: WriteKeys,
}

struct FinishedRequest {
    ticket: Ticket,
    failure: Option<Code>,
}

impl ReadyReplies {
    fn push(&mut self, ticket: Ticket, answer: Result<Answer, Failure>) {
        self.tickets.push(FinishedRequest { ticket, failure: answer.as_ref().err().map(Failure::counted_code) });
        self.replies.push(ticket.reply(answer));
    }

    /// Returns the replies for a message that is sent now.
    fn take(&mut self, now: Instant, unanswered: &mut UnansweredRequests, origin: &RequestSender) -> Vec<v1::Reply> {
        for FinishedRequest { ticket, failure } in self.tickets.drain(..) {
            let keys = || ticket.keys.map(|number| self.write_keys.get(number).clone()).unwrap_or_default();
            ticket.count(now, unanswered, failure, || SlowRequest {
                sender: origin.clone(),
                keys: keys(),
                ..SlowRequest::default()
            });
            ticket.keys.into_iter().for_each(|number| self.write_keys.remove(number));
        }
        std::mem::take(&mut self.replies)
    }
}

#[derive(Default)]
struct GroupResults {
    /// Size of the requests.
    bytes: usize,
    /// Writes that are in the log, or were rejected.
    appended: Vec<(Ticket, Result<AppendedWrite, RejectedWrite>)>,
    /// An answer that can be sent.
    ready: Option<(Ticket, Result<Answer, Failure>)>,
    due: Option<DelayedRequest>,
}

/// A request that has waited for the quota of its user.
struct DelayedRequest {
    arrived: Instant,
    request: v1::Request,
}

/// A request that may start, and its size.
struct AdmittedRequest {
    request: v1::Request,
    bytes: usize,
}

struct Pipeline {
    service: Service,
    permit: PipelinePermit,
    origin: RequestSender,
    replies: Replies,
    /// Requests that were not replied to.
    open: usize,
    /// Size of the requests in `running`.
    bytes: usize,
    /// Groups of requests that are being executed.
    running: FuturesUnordered<BoxFuture<'static, GroupResults>>,
    writes: UnacknowledgedWrites<Ticket>,
    reads: PendingGets,
    ready: ReadyReplies,
    unanswered: UnansweredRequests,
}

impl Pipeline {
    fn new(service: Service, caller: Caller, replies: Replies) -> Self {
        let writes = UnacknowledgedWrites::new(service.clone(), Ack::Committed);
        Self {
            reads: PendingGets::new(service.clone(), caller.request_sender()),
            unanswered: UnansweredRequests::new(service.clone()),
            service,
            origin: caller.request_sender(),
            permit: caller.into_pipeline(),
            replies,
            open: 0,
            bytes: 0,
            running: FuturesUnordered::new(),
            writes,
            ready: ReadyReplies::default(),
        }
    }

    async fn run(mut self, mut requests: impl Stream<Item = Result<v1::Requests, Status>> + Unpin) {
        let replies = self.replies.clone();
        // Set while gets are left over from the last message. All else that is ready then comes before the next one.
        let mut must_yield = false;
        let mut has_ended = false;
        let mut arrived = Instant::now();
        // A message can have more requests than may be in progress.
        let mut requests_left = Vec::new().into_iter();
        while !has_ended || self.open > 0 || requests_left.len() > 0 {
            self.permit.set_in_flight(self.open - self.ready.replies.len());
            let has_room = self.open < REQUESTS_MAX && self.bytes + self.reads.bytes < BYTES_MAX;
            if has_room && requests_left.len() > 0 {
                self.admit(arrived, requests_left.by_ref().take(REQUESTS_MAX).collect());
                continue;
            }
            let message = tokio::select! {
                biased;
                room = replies.reserve(), if !must_yield && (!self.ready.replies.is_empty() || self.reads.need_room()) => {
                    // Otherwise, the client has closed the stream.
                    let Ok(room) = room else { return };
                    let message = self.reads.next_message(&mut self.ready, &mut self.unanswered);
                    self.open -= message.len();
                    if !message.is_empty() {
                        room.send(Ok(v1::Replies { replies: message }));
                    }
                    must_yield = self.reads.need_room();
                    continue;
                }
                Some(done) = self.running.next() => {
                    self.finish(done);
                    continue;
                }
                decided = self.writes.next() => {
                    self.ready.replies.reserve(decided.len());
                    for (ticket, outcome) in decided {
                        self.ready.push(ticket, outcome.map(|w| Answer::Write(kv::written(w))));
                    }
                    continue;
                }
                Some(()) = self.reads.progress() => continue,
                message = requests.next(), if !has_ended && has_room => message,
                () = std::future::ready(()), if must_yield => {
                    must_yield = false;
                    tokio::task::yield_now().await;
                    continue;
                }
            };
            match message {
                Some(Ok(message)) => {
                    message.requests.iter().for_each(|request| self.unanswered.add(call(request)));
                    arrived = Instant::now();
                    requests_left = message.requests.into_iter();
                }
                Some(Err(refused)) => {
                    // The client can only learn the reason if it still takes replies.
                    let _ = self.replies.try_send(Err(refused));
                    return;
                }
                None => has_ended = true,
            }
        }
    }

    /// Starts, delays or refuses requests that have arrived together, as the caller's permissions and quota decide.
    fn admit(&mut self, arrived: Instant, requests: Vec<v1::Request>) {
        self.open += requests.len();
        self.permit.refresh();
        let mut admitted = Vec::with_capacity(requests.len());
        for request in requests {
            let bytes = request.encoded_len();
            match self.permit.admit(action(&request), keys(&request), bytes, timeout(&request)) {
                Ok(Duration::ZERO) => admitted.push(AdmittedRequest { request, bytes }),
                Ok(wait) => {
                    let due = move |()| GroupResults {
                        due: Some(DelayedRequest { arrived, request }),
                        ..GroupResults::default()
                    };
                    self.run_group(bytes, tokio::time::sleep(wait).map(due));
                }
                Err(f) => self.ready.push(Ticket::new(&request, arrived), Err(f)),
            }
        }
        self.execute(arrived, admitted);
    }

    /// Starts a request that has waited for the quota, unless its caller has lost the permission meanwhile.
    fn resume(&mut self, arrived: Instant, request: v1::Request) {
        self.permit.refresh();
        let bytes = request.encoded_len();
        match self.permit.authorize(action(&request), keys(&request)) {
            Ok(()) => self.execute(arrived, vec![AdmittedRequest { request, bytes }]),
            Err(f) => self.ready.push(Ticket::new(&request, arrived), Err(f)),
        }
    }

    /// Starts admitted requests.
    fn execute(&mut self, arrived: Instant, requests: Vec<AdmittedRequest>) {
        let now = self.service.now();
        let mut tickets = Vec::new();
        let mut writes = Vec::new();
        let mut write_bytes = 0;
        let mut reads: Vec<(ReadOptions, Vec<PendingGet>)> = Vec::new();
        for AdmittedRequest { request, bytes } in requests {
            let deadline = deadline_after(arrived, timeout(&request));
            let mut ticket = Ticket::new(&request, arrived);
            let started = match request.request {
                Some(Kind::Write(w)) => {
                    let (number, keys) = self.ready.write_keys.add();
                    ticket.keys = Some(number);
                    kv::write(&self.service, w, self.permit.caller(), &self.origin, deadline, now, keys).map(|write| {
                        tickets.push(ticket);
                        writes.push(write);
                        write_bytes += bytes;
                    })
                }
                Some(Kind::Get(g)) => kv::get_at(&g).map(|at| {
                    let read = PendingGet { ticket, deadline, bytes, keys: g.keys };
                    match reads.last_mut().filter(|(last, ..)| *last == at) {
                        Some((_, group)) => group.push(read),
                        None => reads.push((at, vec![read])),
                    }
                }),
                None => Err(Failure::bad("the request contains neither a write nor a read")),
            };
            if let Err(f) = started {
                self.ready.push(ticket, Err(f));
            }
        }
        // Writes that are appended together share their admission, and wake the log writer only once.
        if !writes.is_empty() {
            self.run_group(write_bytes, append(self.service.clone(), tickets, writes));
        }
        for (at, group) in reads {
            self.reads.start(at, group);
        }
    }

    /// Executes a group of requests. Most groups wait for nothing, so they never get to `running`.
    fn run_group(&mut self, bytes: usize, group: impl Future<Output = GroupResults> + Send + 'static) {
        self.bytes += bytes;
        let mut group = group.map(move |done| GroupResults { bytes, ..done }).boxed();
        match (&mut group).now_or_never() {
            Some(done) => self.finish(done),
            None => self.running.push(group),
        }
    }

    fn finish(&mut self, done: GroupResults) {
        self.bytes -= done.bytes;
        if let Some((ticket, answer)) = done.ready {
            self.ready.push(ticket, answer);
        }
        for (ticket, appended) in done.appended {
            match appended {
                Ok(write) if write.waits_only_for_commit() => self.writes.push(ticket, write),
                other => self.running.push(finish_alone(self.service.clone(), ticket, other).boxed()),
            }
        }
        if let Some(DelayedRequest { arrived, request }) = done.due {
            self.resume(arrived, request);
        }
    }
}

const fn call(request: &v1::Request) -> Call {
    if matches!(request.request, Some(Kind::Get(_))) { Call::Get } else { Call::Write }
}

const fn action(request: &v1::Request) -> Action {
    if matches!(request.request, Some(Kind::Write(_))) { Action::Write } else { Action::Read }
}

fn keys(request: &v1::Request) -> impl Iterator<Item = KeyScope<'_>> {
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

async fn append(service: Service, tickets: Vec<Ticket>, writes: Vec<Write>) -> GroupResults {
    GroupResults {
        appended: tickets.into_iter().zip(service.append(writes).await).collect(),
        ..GroupResults::default()
    }
}

/// Waits for a write that was rejected, or that waits for something other than its commit.
async fn finish_alone(
    service: Service,
    ticket: Ticket,
    appended: Result<AppendedWrite, RejectedWrite>,
) -> GroupResults {
    let written = service.outcome(appended).await.map(|w| Answer::Write(kv::written(w)));
    GroupResults { ready: Some((ticket, written)), ..GroupResults::default() }
}
