//! One stream with its watches: creates and cancels them, and sends their events and their progress.
//!
//! After a lost connection, a client resumes after the revision of the last progress message. So that message must follow all
//! events up to its revision, must precede all later ones, and must not name a revision before the start of a watch.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use mainstay_engine::{KeyRange, Lsn};
use mainstay_proto::etcd::watch_create_request::FilterType;
use mainstay_proto::etcd::watch_request::RequestUnion;
use mainstay_proto::etcd::{WatchCreateRequest, WatchRequest, WatchResponse};
use mainstay_tasks::block_in_place;
use tonic::{Status, Streaming};

use super::Outbox;
use super::events::{FRAGMENT_BYTES, REVISION_BYTES_MAX, parts};
use crate::access::{Action, Caller};
use crate::metrics::RequestKind;
use crate::protocols::etcd::EtcdApi;
use crate::protocols::etcd::error::Error;
use crate::protocols::etcd::keys::{KeySpan, revision};
use crate::service::watch::{ChangeOperation, ChangePage, EffectFilter, Watcher};
use crate::service::{Code, Failure};

/// The ID in a response that belongs to no single watch.
const NO_WATCH: i64 = -1;
/// Maximum time that a client has to take a fragment. The rest of the revision keeps old memtables and tables meanwhile.
const FRAGMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of operations in a record from which its events are built on a thread that may block.
const MANY_OPERATIONS: usize = 256;

pub(super) struct WatchStream {
    etcd: EtcdApi,
    caller: Caller,
    outbox: Outbox,
    watcher: Watcher,
    watches: BTreeMap<i64, Watch>,
    next_id: i64,
    /// The revision that will answer a progress request. Later events wait until all watches have reached it.
    progress: Option<Lsn>,
    /// Whether there is a progress request that has no revision yet.
    wants_progress: bool,
}

struct Watch {
    key: Bytes,
    range_end: Bytes,
    from: Lsn,
    filter: EffectFilter,
    revision_bytes_max: usize,
    reports_progress: bool,
    /// Whether the watch has sent nothing since the last tick.
    is_quiet: bool,
}

impl Watch {
    fn new(request: &WatchCreateRequest, from: Lsn) -> Self {
        let passes = |filter: FilterType| !request.filters.contains(&filter.into());
        Self {
            // Copies, because a part of the request would keep its whole buffer.
            key: Bytes::copy_from_slice(if request.key.is_empty() { &[0] } else { &request.key }),
            range_end: Bytes::copy_from_slice(&request.range_end),
            from,
            filter: EffectFilter {
                puts: passes(FilterType::Noput),
                deletes: passes(FilterType::Nodelete),
                previous: request.prev_kv,
            },
            revision_bytes_max: if request.fragment { FRAGMENT_BYTES } else { REVISION_BYTES_MAX },
            reports_progress: request.progress_notify,
            is_quiet: false,
        }
    }

    fn range(&self) -> Option<KeyRange<Bytes>> {
        match KeySpan::new(&self.key, &self.range_end) {
            KeySpan::One(key) => Some(KeyRange::only(key).map(Bytes::from)),
            KeySpan::Between(range) => {
                Some(KeyRange { start: self.key.clone(), end: range.end.map(|_| self.range_end.clone()) })
            }
            KeySpan::Nothing => None,
        }
    }

    fn check(&self, caller: &Caller) -> Result<(), Failure> {
        caller.authorize(Action::Read, KeySpan::new(&self.key, &self.range_end).keys())
    }
}

impl WatchStream {
    pub(super) fn new(etcd: EtcdApi, caller: Caller, outbox: Outbox) -> Result<Self, Error> {
        let watcher = etcd.service().effects_watcher()?;
        let watches = BTreeMap::new();
        Ok(Self { etcd, caller, outbox, watcher, watches, next_id: 0, progress: None, wants_progress: false })
    }

    /// Serves the stream until it fails. The watches continue after the client's last request.
    pub(super) async fn serve(mut self, requests: Streaming<WatchRequest>) -> Result<Infallible, Status> {
        let mut requests = requests.fuse();
        let mut ticks = self.watcher.ticks();
        loop {
            if self.progress.is_none() && std::mem::take(&mut self.wants_progress) {
                self.progress = Some(self.watcher.newest());
            }
            if self.watches.is_empty() {
                self.progress = None;
            }
            let upto = self.progress.unwrap_or(Lsn::MAX);
            tokio::select! {
                Some(request) = requests.next() => match request?.request_union {
                    Some(RequestUnion::CreateRequest(request)) => self.create(request).await?,
                    Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id, None).await?,
                    Some(RequestUnion::ProgressRequest(_)) => self.wants_progress = true,
                    None => {}
                },
                ready = self.watcher.ready(upto) => {
                    let ready = ready.map_err(Error::from)?;
                    if ready.is_empty() {
                        self.answer_progress(upto).await;
                    }
                    for id in ready {
                        if let Err(error) = self.send_events(id, upto).await {
                            self.cancel(id, Some(error)).await?;
                        }
                    }
                }
                _ = ticks.tick() => self.tick(upto).await?,
            }
        }
    }

    fn response(&self, watch_id: i64, lsn: Lsn) -> WatchResponse {
        WatchResponse { header: self.etcd.header(lsn), watch_id, ..WatchResponse::default() }
    }

    /// Returns the first revision at which any watch can start.
    fn oldest(&self) -> Result<Lsn, Error> {
        Ok(self.etcd.oldest_revision()?.max(self.watcher.oldest()))
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Error> {
        let now = self.watcher.newest();
        let from = if request.start_revision > 0 { Lsn(request.start_revision.cast_unsigned()) } else { now.next() };
        let added = self.add(&request, from).await;
        let created = WatchResponse { created: true, ..self.response(NO_WATCH, now) };
        let watch_id = match added {
            Ok(id) => id,
            Err(cancel_reason) => {
                self.outbox.send(WatchResponse { canceled: true, cancel_reason, ..created }, 0).await;
                return Ok(());
            }
        };
        self.outbox.send(WatchResponse { watch_id, ..created }, 0).await;
        // The answer to an earlier progress request also applies to this watch.
        self.progress = self.progress.and(Some(now));
        if request.start_revision > 0 && from < self.etcd.oldest_revision()? {
            self.cancel(watch_id, Some(Error::Compacted)).await?;
        }
        Ok(())
    }

    /// Adds a watch. Returns its ID, or the reason for refusing it.
    async fn add(&mut self, request: &WatchCreateRequest, from: Lsn) -> Result<i64, String> {
        if request.start_revision < 0 {
            return Err(Status::from(Error::Compacted).message().to_owned());
        }
        let watch = Watch::new(request, from);
        watch.check(&self.caller).map_err(reason)?;
        let range = watch.range().ok_or("mvcc: watcher range is empty")?;
        let mut id = request.watch_id;
        if id == 0 {
            id = (self.next_id..i64::MAX).find(|id| !self.watches.contains_key(id)).unwrap_or(NO_WATCH);
            self.next_id = id + 1;
        }
        if id == NO_WATCH || self.watches.contains_key(&id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".into());
        }
        let added = async { self.watcher.add(id, range, from) };
        self.etcd.service().counted(RequestKind::Watch, added).await.map_err(reason)?;
        self.watches.insert(id, watch);
        Ok(id)
    }

    /// Ends a watch, at the client's request or because of an error. Returns an error that must end the whole stream.
    async fn cancel(&mut self, id: i64, error: Option<Error>) -> Result<(), Error> {
        let mut response = WatchResponse { canceled: true, ..self.response(id, self.watcher.newest()) };
        match error {
            None => {}
            Some(Error::Compacted | Error::Failed(Failure { code: Code::LogGone | Code::HistoryGone, .. })) => {
                response.compact_revision = revision(self.oldest()?);
            }
            Some(Error::Failed(failure)) if failure.code == Code::PermissionDenied => {
                response.cancel_reason = reason(failure);
            }
            Some(error) => return Err(error),
        }
        if self.watches.remove(&id).is_some() {
            self.watcher.remove(id);
            self.outbox.send(response, 0).await;
        }
        Ok(())
    }

    /// Sends the events of the next page of a watch.
    async fn send_events(&mut self, id: i64, upto: Lsn) -> Result<(), Error> {
        while !self.try_send_events(id, upto).await? {
            self.outbox.budget.until_few().await;
        }
        Ok(())
    }

    /// Returns false, and sends nothing, if the events must wait until slow clients need less memory.
    async fn try_send_events(&mut self, id: i64, upto: Lsn) -> Result<bool, Error> {
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(true) };
        let mut lacks_memory = self.outbox.budget.are_too_many();
        let ChangePage { changes, last, guard: _counted } = self.watcher.read(id, upto).await?;
        if changes.iter().any(|change| change.follows_gap && change.lsn > watch.from) {
            // The client may have seen writes that are now lost, so it must read everything again.
            return Err(Error::Compacted);
        }
        let is_slow = changes.iter().map(|change| &change.operations).any(|operations| {
            operations.len() >= MANY_OPERATIONS
                || operations.iter().any(|op| matches!(op, ChangeOperation::DeleteRange(_)))
        });
        let filter = watch.filter;
        let service = self.etcd.service();
        let effects = changes.into_iter().flat_map(move |change| service.effects(change, filter));
        let mut parts = parts(effects, watch.revision_bytes_max);
        while let Some(part) =
            if is_slow { block_in_place(|| service.large_reads.run(|| parts.next())) } else { parts.next() }
        {
            let part = part?;
            // Previous values and range deletes make large events out of small records.
            if std::mem::take(&mut lacks_memory) && part.bytes > 4 * ChangePage::SMALL {
                return Ok(false);
            }
            watch.check(&self.caller)?;
            watch.is_quiet = false;
            let response = WatchResponse {
                // Some clients resume after this revision, and others take one that repeats for a restore.
                header: self.etcd.header(part.last),
                watch_id: id,
                fragment: part.is_fragment,
                events: part.events,
                ..WatchResponse::default()
            };
            let sent = self.outbox.send(response, part.bytes);
            if part.is_fragment {
                let late = |_| Failure::not_ready("the client takes no events");
                tokio::time::timeout(FRAGMENT_TIMEOUT, sent).await.map_err(late)?;
            } else {
                sent.await;
            }
        }
        self.watcher.advance(id, last);
        Ok(true)
    }

    /// Answers a progress request, now that all watches have reached its revision.
    async fn answer_progress(&mut self, reached: Lsn) {
        self.progress = None;
        if self.watches.values().all(|watch| watch.from <= reached.next()) {
            self.outbox.send(self.response(NO_WATCH, reached), 0).await;
        }
    }

    /// Ends the watches that have lost their permission, and reports the progress of quiet ones.
    async fn tick(&mut self, upto: Lsn) -> Result<(), Error> {
        let permissions = self.caller.permissions()?;
        for id in self.watches.keys().copied().collect::<Vec<_>>() {
            let Some(watch) = self.watches.get_mut(&id) else { continue };
            let keys = KeySpan::new(&watch.key, &watch.range_end).keys();
            if let Err(failure) = self.caller.authorize_with(&permissions, Action::Read, keys) {
                self.cancel(id, Some(failure.into())).await?;
            } else if std::mem::replace(&mut watch.is_quiet, true) && watch.reports_progress {
                let reached = self.watcher.reached(id).min(upto);
                if reached > Lsn::ZERO && watch.from <= reached.next() {
                    self.outbox.send(self.response(id, reached), 0).await;
                }
            }
        }
        Ok(())
    }
}

/// Returns a failure as Go prints a gRPC error. Clients compare the reason of a canceled watch with that text.
fn reason(failure: Failure) -> String {
    let status = Status::from(Error::from(failure));
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}
