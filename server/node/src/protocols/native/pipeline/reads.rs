//! The gets of a pipeline.
//!
//! Gets that arrive together share a view. They are executed only when there is room for a message, so that few values wait for
//! a slow client. A get that has to wait, for the disk or for memory, leaves its group and holds up no other.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use mainstay_engine::Epoch;
use mainstay_engine::tree::View;
use mainstay_proto::v1;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::{Answer, ReadyReplies, Ticket, UnansweredRequests, kv};
use crate::net::ReplyBudget;
use crate::service::traffic::{KeySummary, RequestSender, SlowRequest};
use crate::service::{DISK_READS_MAX, Entry, EntryArena, Failure, ReadOptions, ReadView, Service, not_arrived};

/// Maximum size of the answers in a message, in bytes. A larger answer gets a message of its own.
const MESSAGE_BYTES: usize = 256 << 10;
/// Time after which gets let the other requests of the stream continue.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// Maximum number of gets of one stream that read the disk, or hold what they have read. The other threads are left for other clients.
pub(super) const STREAM_DISK_READS_MAX: usize = DISK_READS_MAX / 2;

pub(super) struct PendingGet {
    pub(super) ticket: Ticket,
    /// When the client stops waiting.
    pub(super) deadline: Instant,
    /// Size of the request.
    pub(super) bytes: usize,
    pub(super) keys: Vec<Bytes>,
}

/// The data that a group of gets reads.
#[derive(Clone)]
struct Source {
    view: View,
    at: ReadOptions,
    epoch: Epoch,
    age: Option<Duration>,
}

impl Source {
    async fn new(service: &Service, at: ReadOptions, reads: &[PendingGet]) -> Result<Self, Failure> {
        let age = kv::age(service, at);
        let keys = || reads.iter().flat_map(|read| &read.keys).map(|key| &key[..]).collect::<Vec<_>>();
        let keys = service.lists_keys().then(keys);
        let view = service.view_for(at, keys.as_deref());
        let ReadView { view, epoch } = match at.lsn.zip(reads.iter().map(|read| read.deadline).max()) {
            Some((lsn, end)) if at.stale => timeout_at(end, view).await.map_err(|_| not_arrived(lsn))??,
            _ => view.await?,
        };
        Ok(Self { view, at, epoch, age })
    }

    fn response(&self, found: Vec<Entry>) -> v1::GetResponse {
        kv::found(found, self.view.lsn(), self.epoch, self.age)
    }
}

/// Gets that can be executed.
struct Group {
    source: Result<Source, Failure>,
    reads: std::vec::IntoIter<PendingGet>,
    /// The gets that were tried, and need memory for a large answer.
    large: Vec<PendingGet>,
}

struct ExecutedGet {
    read: PendingGet,
    answer: Result<v1::GetResponse, Failure>,
    /// Counts the get toward [`STREAM_DISK_READS_MAX`].
    _permit: Option<OwnedSemaphorePermit>,
}

enum WaitResult {
    Group(Result<Source, Failure>, Vec<PendingGet>),
    Disk(ExecutedGet),
}

/// The gets of one stream that have no reply yet.
pub(super) struct PendingGets {
    service: Service,
    origin: RequestSender,
    /// Size of the requests of these gets, in bytes.
    pub(super) bytes: usize,
    /// The gets that wait for a view, for memory or for the disk.
    waiting: FuturesUnordered<BoxFuture<'static, WaitResult>>,
    groups: VecDeque<Group>,
    executed: VecDeque<ExecutedGet>,
    /// A large answer that is the whole next message.
    alone: Option<ExecutedGet>,
    disk_reads: Arc<Semaphore>,
}

impl PendingGets {
    pub(super) fn new(service: Service, origin: RequestSender) -> Self {
        let disk_reads = Arc::new(Semaphore::new(STREAM_DISK_READS_MAX));
        Self {
            service,
            origin,
            bytes: 0,
            waiting: Default::default(),
            groups: Default::default(),
            executed: Default::default(),
            alone: None,
            disk_reads,
        }
    }

    /// Adds gets that have arrived together.
    pub(super) fn start(&mut self, at: ReadOptions, reads: Vec<PendingGet>) {
        self.bytes += reads.iter().map(|read| read.bytes).sum::<usize>();
        let service = self.service.clone();
        let mut wait = async move { WaitResult::Group(Source::new(&service, at, &reads).await, reads) }.boxed();
        match (&mut wait).now_or_never() {
            Some(result) => self.add(result),
            None => self.waiting.push(wait),
        }
    }

    /// Returns when a wait has ended, or `None` if there is none. Canceling this loses nothing.
    pub(super) async fn progress(&mut self) -> Option<()> {
        self.waiting.next().await.map(|result| self.add(result))
    }

    fn add(&mut self, result: WaitResult) {
        match result {
            WaitResult::Group(source, reads) => {
                self.groups.push_back(Group { source, reads: reads.into_iter(), large: Vec::new() });
            }
            WaitResult::Disk(executed) => self.executed.push_back(executed),
        }
    }

    /// Whether some gets wait only for room in the stream.
    pub(super) fn need_room(&self) -> bool {
        self.alone.is_some() || !self.executed.is_empty() || !self.groups.is_empty()
    }

    /// Returns the next message: the replies in `ready`, and as many answers as fit. A large answer goes before them only if
    /// the last message had no room for it, so neither can starve the other.
    pub(super) fn next_message(
        &mut self,
        ready: &mut ReadyReplies,
        unanswered: &mut UnansweredRequests,
    ) -> Vec<v1::Reply> {
        let start = Instant::now();
        if let Some(executed) = self.alone.take() {
            return vec![self.reply(start, executed, unanswered)];
        }
        let mut message = ready.take(start, unanswered, &self.origin);
        let mut now = start;
        let mut bytes = 0;
        let mut memory = EntryArena::default();
        while now - start < TIME_SLICE && self.need_room() {
            let executed = self.executed.pop_front().or_else(|| self.execute_next(now, &mut memory));
            now = Instant::now();
            let Some(executed) = executed else { continue };
            let size = executed.answer.as_ref().map_or(0, Message::encoded_len);
            // While the memory for answers is full, only small messages wait for the client.
            let bytes_max = if self.service.answers().are_too_many() { ReplyBudget::SMALL } else { MESSAGE_BYTES };
            bytes += size;
            if bytes > bytes_max && !message.is_empty() {
                match size > bytes_max {
                    true => self.alone = Some(executed),
                    false => self.executed.push_front(executed),
                }
                break;
            }
            message.push(self.reply(now, executed, unanswered));
            if bytes >= bytes_max {
                break;
            }
        }
        message
    }

    fn reply(
        &mut self,
        now: Instant,
        ExecutedGet { read, answer, .. }: ExecutedGet,
        unanswered: &mut UnansweredRequests,
    ) -> v1::Reply {
        self.bytes -= read.bytes;
        let found = answer.as_ref().map_or(&[][..], |answer| &answer.found);
        self.service.traffic().get(&self.origin, &read.keys, found.iter().map(|kv| (&*kv.key, kv.value.len())));
        read.ticket.count(now, unanswered, answer.as_ref().err().map(Failure::counted_code), || SlowRequest {
            sender: self.origin.clone(),
            keys: KeySummary::of_keys(&read.keys),
            returned: found.len() as u64,
            ..SlowRequest::default()
        });
        read.ticket.reply(answer.map(Answer::Get))
    }

    /// Executes the next get. Returns `None` if it has to wait, and at the end of a group.
    fn execute_next(&mut self, now: Instant, memory: &mut EntryArena) -> Option<ExecutedGet> {
        let group = self.groups.front_mut()?;
        let Some(read) = group.reads.next() else {
            let Group { source, large, .. } = self.groups.pop_front()?;
            let deadline = large.iter().map(|read| read.deadline).min()?;
            let service = self.service.clone();
            self.waiting.push(Box::pin(async move {
                let _ = timeout_at(deadline, service.answers().until_few()).await;
                WaitResult::Group(source, large)
            }));
            return None;
        };
        let answer = match &group.source {
            _ if read.deadline <= now => Err(expired()),
            Err(failure) => Err(failure.clone()),
            Ok(source) => match self.service.try_get_in(&source.view, source.at, &read.keys, memory) {
                Ok(Ok(Some(found))) => Ok(source.response(found)),
                Ok(Err(failure)) if !failure.is_overdue => Err(failure),
                Ok(Ok(None)) => {
                    group.large.push(read);
                    return None;
                }
                Ok(Err(_)) | Err(_) => {
                    let service = self.service.clone();
                    let disk_reads = Arc::clone(&self.disk_reads);
                    self.waiting.push(after_waiting(service, disk_reads, source.clone(), read).boxed());
                    return None;
                }
            },
        };
        Some(ExecutedGet { read, answer, _permit: None })
    }
}

/// Executes a get that needs the disk, or that has met an overdue value.
async fn after_waiting(
    service: Service,
    disk_reads: Arc<Semaphore>,
    mut source: Source,
    read: PendingGet,
) -> WaitResult {
    let mut permit = None;
    let found = async {
        permit = Arc::clone(&disk_reads).acquire_owned().await.ok();
        match service.get_in(&source.view, source.at, &read.keys).await {
            Err(failure) if failure.is_overdue => permit = None,
            found => return found,
        }
        service.until_read_may_restart(source.at.lsn.is_some()).await?;
        source = Source::new(&service, source.at, std::slice::from_ref(&read)).await?;
        permit = disk_reads.acquire_owned().await.ok();
        service.get_in(&source.view, source.at, &read.keys).await
    };
    let found = timeout_at(read.deadline, found).await.unwrap_or_else(|_| Err(expired()));
    WaitResult::Disk(ExecutedGet { read, answer: found.map(|found| source.response(found)), _permit: permit })
}

fn expired() -> Failure {
    Failure::not_ready("the client's timeout expired before this node could execute the read")
}
