//! Executes `Range` calls within the limits of memory and threads.
//!
//! An answer is one message, and its size is not known in advance. So a call is tried as a small one first, and starts
//! again with more memory if that is not enough. While it waits for its turn, it holds no keys. Large answers in the order of the
//! keys are sent in parts; see `large.rs`.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_engine::Lsn;
use mainstay_engine::tree::View;
use mainstay_proto::etcd::{RangeRequest, RangeResponse};
use mainstay_tasks::blocking;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::collect::{RangeCollector, check, returned_bytes};
use super::error::Error;
use super::keys::{KeySpan, revision};
use super::large::{DeliveryMode, LargeResponse, RangePartReader, has_parts};
use super::{EtcdApi, failure_of};
use crate::access::{Action, Caller};
use crate::net::ReplyBudget;
use crate::service::traffic::{KeySummary, Kind, RequestTrace};
use crate::service::{Failure, ReadOptions, check_range_not_torn};

/// Maximum number of keys that a call reads without a thread of its own.
const SMALL_KEYS: usize = 128;
/// Maximum size of an answer that is built without a thread of its own, in bytes.
pub(super) const SMALL_BYTES: usize = 64 << 10;
/// Maximum number of answers of medium size that are built at the same time.
const MEDIUM_MAX: usize = 8;
/// Maximum size of an answer of medium size, in bytes. Larger ones are built one at a time.
pub(super) const MEDIUM_BYTES: usize = 4 << 20;
/// Number of unfinished lists whose count is remembered.
const LISTS_MAX: usize = 64;

/// What the `Range` calls of a node share.
#[derive(Debug)]
pub(super) struct RangeLimits {
    /// Maximum size of an answer, in bytes.
    pub(super) bytes_max: usize,
    pub(super) medium: Arc<Semaphore>,
    pub(super) large: Arc<Semaphore>,
    /// Each page of a list counts all remaining keys. Counting them again would make a list quadratic.
    lists: Mutex<VecDeque<RemainingKeys>>,
}

/// The number of keys that a list has not returned yet.
#[derive(Debug)]
struct RemainingKeys {
    rest: ContinuationKey,
    count: usize,
}

/// Identifies the rest of a list by a hash of its revision, start and end.
#[derive(Debug, PartialEq, Eq)]
struct ContinuationKey(blake3::Hash);

impl ContinuationKey {
    fn new(lsn: Lsn, start: &[u8], end: &[u8]) -> Self {
        let mut hasher = blake3::Hasher::new();
        Self(
            hasher.update(&lsn.0.to_le_bytes()).update(&start.len().to_le_bytes()).update(start).update(end).finalize(),
        )
    }
}

impl RangeLimits {
    pub(super) fn new(memory_limit: u64) -> Self {
        Self {
            // The largest value must fit, and clients accept at most 2 GiB.
            bytes_max: (memory_limit / 4).clamp(32 << 20, 1 << 30) as usize,
            medium: Arc::new(Semaphore::new(MEDIUM_MAX)),
            large: Arc::new(Semaphore::new(1)),
            lists: Mutex::default(),
        }
    }

    /// Returns the number of keys in the range if the previous page has counted them.
    fn take_count(&self, lsn: Lsn, request: &RangeRequest) -> Option<usize> {
        if !is_page(request) {
            return None;
        }
        let rest = ContinuationKey::new(lsn, &request.key, &request.range_end);
        let mut lists = self.lists.lock();
        let at = lists.iter().position(|list| list.rest == rest)?;
        lists.remove(at).map(|list| list.count)
    }

    /// Remembers the number of keys after a page.
    pub(super) fn keep_count(&self, lsn: Lsn, request: &RangeRequest, page: &RangeResponse) {
        let Some(last) = page.kvs.last().filter(|_| page.more && is_page(request)) else { return };
        let rest = ContinuationKey::new(lsn, &[&last.key[..], &[0]].concat(), &request.range_end);
        let mut lists = self.lists.lock();
        lists.truncate(LISTS_MAX - 1);
        lists.push_front(RemainingKeys {
            rest,
            count: usize::try_from(page.count).unwrap_or(0).saturating_sub(page.kvs.len()),
        });
    }
}

/// Whether a request asks for the first keys of a range, without a filter.
fn is_page(r: &RangeRequest) -> bool {
    r.limit > 0
        && !r.range_end.is_empty()
        && has_parts(r)
        && [r.min_mod_revision, r.max_mod_revision, r.min_create_revision, r.max_create_revision] == [0; 4]
}

/// What a trace needs to know about a request.
pub(super) struct TraceSubject {
    pub(super) kind: Kind,
    pub(super) keys: KeySummary,
}

fn summary(request: &RangeRequest) -> TraceSubject {
    let kind = if request.range_end.is_empty() { Kind::Get } else { Kind::Scan };
    let target = KeySpan::new(&request.key, &request.range_end).target();
    TraceSubject { kind, keys: target.into_iter().collect() }
}

/// Counts and times a read up to its response. Parts that are sent later add their own time.
pub(super) async fn traced<T>(trace: &RequestTrace, read: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let _timer = trace.timer();
    let result = read.await;
    let is_left_to_replica = matches!(result, Err(Error::ReadAt(_)));
    trace.end(failure_of(&result).filter(|_| !is_left_to_replica));
    result
}

#[derive(Clone)]
pub(super) struct PreparedRange {
    pub(super) request: RangeRequest,
    pub(super) view: View,
    /// The newest LSN when the view was chosen. It goes into the header, also if the request names an older revision.
    newest: Lsn,
    pub(super) known_count: usize,
    pub(super) trace: Arc<RequestTrace>,
}

/// The answer to a `Range` call.
pub(super) struct RangeAnswer {
    /// Empty if the answer is large.
    pub(super) response: RangeResponse,
    pub(super) large: Option<LargeResponse>,
}

impl PreparedRange {
    fn attempt(&self, etcd: &EtcdApi, keys_max: usize, bytes_max: usize) -> Result<RangeResponse, Error> {
        let mut collector = RangeCollector::new(&self.request, bytes_max);
        collector.keys_max = keys_max;
        collector.known_count = self.known_count;
        // Kubernetes asks for 10,000 objects of any size, and could not start if that failed.
        collector.may_end_early = bytes_max == etcd.ranges.bytes_max;
        self.trace.examined(collector.read(&self.view)?);
        Ok(etcd.finish(collector))
    }
}

impl EtcdApi {
    /// Returns the answer of a collector. Its memory counts until it is dropped.
    pub(super) fn finish(&self, collector: RangeCollector<'_>) -> RangeResponse {
        let bytes = collector.bytes();
        let mut response = collector.finish();
        if let Some(first) = response.kvs.first_mut().filter(|_| bytes > ReplyBudget::SMALL) {
            first.key = self.service().answers().count_with(Bytes::clone(&first.key), bytes);
        }
        response
    }

    pub(super) fn trace_range(&self, caller: &Caller, request: &RangeRequest) -> Arc<RequestTrace> {
        let TraceSubject { kind, keys } = summary(request);
        Arc::new(self.service().trace(kind, caller.request_sender(), keys))
    }

    /// Checks a request, and chooses its view.
    async fn prepare(
        &self,
        caller: &Caller,
        request: RangeRequest,
        delivery: DeliveryMode,
        trace: &Arc<RequestTrace>,
    ) -> Result<PreparedRange, Error> {
        check(&request)?;
        let span = KeySpan::new(&request.key, &request.range_end);
        caller.authorize(Action::Read, span.keys())?;
        let at = ReadOptions { stale: request.serializable, ..ReadOptions::default() };
        let is_for_primary = !at.stale && delivery == DeliveryMode::CaughtUp;
        let mut view =
            self.service().view(ReadOptions { stale: at.stale || is_for_primary, is_for_primary, ..at }).await?.view;
        let newest = view.lsn();
        if request.revision > revision(newest) {
            return Err(Error::FutureRevision);
        }
        if request.revision > 0 {
            view = self.read_small(&request.revision, |etcd, revision| etcd.view_at(*revision)).await?;
        } else if let KeySpan::Between(range) = span {
            check_range_not_torn(&view, at, range)?;
        }
        let known_count = self.ranges.take_count(view.lsn(), &request).unwrap_or(0);
        Ok(PreparedRange { request, view, newest, known_count, trace: Arc::clone(trace) })
    }

    fn parts(&self, rest: PreparedRange, delivery: DeliveryMode) -> Result<RangePartReader, Error> {
        let newest = rest.newest;
        match delivery {
            DeliveryMode::Direct | DeliveryMode::CaughtUp => {
                Ok(RangePartReader { etcd: self.clone(), rest, header: self.header(newest), counted: 0 })
            }
            DeliveryMode::ByReplica | DeliveryMode::Whole => Err(Error::ReadAt(newest)),
        }
    }

    /// Executes `RangeStream`.
    pub(super) async fn stream_range(
        &self,
        caller: &Caller,
        request: RangeRequest,
        delivery: DeliveryMode,
        trace: &Arc<RequestTrace>,
    ) -> Result<RangePartReader, Error> {
        let read = self.prepare(caller, request, delivery, trace).await?;
        self.parts(read, delivery)
    }

    /// Reads a range into memory, as a part of another call.
    pub(super) async fn read_range(&self, caller: &Caller, request: RangeRequest) -> Result<RangeResponse, Error> {
        let TraceSubject { kind, keys } = summary(&request);
        let trace = Arc::new(self.service().trace_part(kind, caller.request_sender(), keys));
        Ok(traced(&trace, self.answer_range(caller, request, DeliveryMode::Whole, &trace)).await?.response)
    }

    /// Executes `Range`.
    pub(super) async fn answer_range(
        &self,
        caller: &Caller,
        request: RangeRequest,
        delivery: DeliveryMode,
        trace: &Arc<RequestTrace>,
    ) -> Result<RangeAnswer, Error> {
        let read = || self.answer_range_once(caller, request.clone(), delivery, trace);
        self.service().past_overdue(ReadOptions::default(), read).await
    }

    async fn answer_range_once(
        &self,
        caller: &Caller,
        request: RangeRequest,
        delivery: DeliveryMode,
        trace: &Arc<RequestTrace>,
    ) -> Result<RangeAnswer, Error> {
        let read = self.prepare(caller, request, delivery, trace).await?;
        let is_long_page = read.known_count.min(usize::try_from(read.request.limit).unwrap_or(0)) > SMALL_KEYS;
        let small = match read.request.range_end.is_empty() {
            _ if self.service().answers().are_too_many() => ReplyBudget::SMALL,
            // The budget of the worker limits a single value, as it does for a native get.
            true => MEDIUM_BYTES,
            false => SMALL_BYTES,
        };
        let mut result = match is_long_page {
            true => Err(Error::ResponseTooLarge),
            false => self.read_small(&read, move |etcd, read| read.attempt(etcd, SMALL_KEYS, small)).await,
        };
        let in_turn = |permits, bytes_max| {
            let read = read.clone();
            Box::pin(self.in_turn(permits, move |etcd| read.attempt(etcd, usize::MAX, bytes_max)))
        };
        if matches!(result, Err(Error::ResponseTooLarge)) {
            result = in_turn(&self.ranges.medium, MEDIUM_BYTES).await;
        }
        if matches!(result, Err(Error::ResponseTooLarge)) {
            if delivery != DeliveryMode::Whole
                && has_parts(&read.request)
                && let Some(large) = Box::pin(self.parts(read.clone(), delivery)?.measure()).await?
            {
                return Ok(RangeAnswer { response: RangeResponse::default(), large: Some(large) });
            }
            result = in_turn(&self.ranges.large, self.ranges.bytes_max).await;
        }
        let response = result?;
        trace.returned_page(response.kvs.len(), returned_bytes(&response));
        self.ranges.keep_count(read.view.lsn(), &read.request, &response);
        Ok(RangeAnswer { response: RangeResponse { header: self.header(read.newest), ..response }, large: None })
    }

    /// Runs a short read: on this thread, unless it has to wait for the disk or passes many invisible keys.
    pub(super) async fn read_small<I: Clone + Send + 'static, T: Send + 'static>(
        &self,
        input: &I,
        read: impl Fn(&Self, &I) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let etcd = self.clone();
        self.service().run_read(input, move |_, input| read(&etcd, input)).await?
    }

    /// Runs a long read on a thread of its own, as soon as there are a permit and memory for its answer.
    pub(super) async fn in_turn<T: Send + 'static>(
        &self,
        permits: &Arc<Semaphore>,
        read: impl FnOnce(&Self) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let permit = Arc::clone(permits).acquire_owned().await;
        self.service().answers().until_few().await;
        let etcd = self.clone();
        blocking(move || {
            // The read continues if the client cancels the call.
            let _permit = permit;
            Ok::<_, Failure>(etcd.service().large_reads.run(|| read(&etcd)))
        })
        .await?
    }
}

#[cfg(test)]
mod tests {
    use mainstay_proto::etcd::request_op::Request;
    use mainstay_proto::etcd::response_op::Response;

    use super::super::txn::unconditional;
    use super::*;
    use crate::access::{AccessGate, AccountManager, Credential};
    use crate::admin::Node;
    use crate::archive::Archive;
    use crate::protocols::forward::Forwarder;
    use crate::service::testing::{HOT, TestService, cold, soon, until_held};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn ranges_and_transactions_wait_for_the_disk_together_and_hold_up_no_other() {
        let TestService { service, driver, config, host, fs, .. } = &TestService::start().await;
        let archive = Archive::new(config, host).unwrap();
        let node = Node::new(config, host, Arc::clone(driver), service.clone(), archive, Default::default());
        let gate = AccessGate::new(AccountManager::new(service.clone()), config, None, host.env.clone());
        let caller = gate.authenticate(Credential::None, None, "test");
        let etcd =
            EtcdApi::new(node.clone(), gate, Arc::new(Forwarder::new(node)), config.memory_limit, Default::default());
        let count = |key: String, in_transaction: bool| {
            let etcd = etcd.clone();
            let caller = caller.clone();
            let range = RangeRequest { key: key.into(), ..Default::default() };
            tokio::spawn(async move {
                if !in_transaction {
                    return etcd.read_range(&caller, range).await.unwrap().count;
                }
                let mut done = etcd.execute(&caller, unconditional([Request::RequestRange(range)])).await.unwrap();
                let Some(Response::ResponseRange(range)) = done.responses.remove(0).response else {
                    panic!("no range")
                };
                range.count
            })
        };
        let stall = fs.stall_reads();
        let counts: Vec<_> = (1..=20).map(|n| count(cold(n), n % 2 == 0)).collect();
        until_held(&stall, 20).await;
        assert_eq!(soon("a range from memory", count(HOT.to_owned(), false)).await.unwrap(), 1);
        drop(stall);
        assert_eq!(futures::future::try_join_all(counts).await.unwrap(), [1; 20]);
    }
}
