//! Watches: streams of committed changes in LSN order, also across failovers.
//!
//! If a stream breaks, the client opens a new one after the last LSN that the server reported. So no change is missing
//! or repeated. It also returns the last `history`, because the same LSNs name other writes after all disks were rolled back.

use std::fmt;
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use mainstay_proto::typed::time;
use mainstay_proto::v1;
use tokio::time::Instant;
use tonic::Streaming;

use crate::client::Client;
use crate::error::{Error, ErrorClass, Result};
use crate::fallback::CLUSTER_CHANGED;
use crate::nodes::{Answered, CallKind, CallSlot};
use crate::route::KnownPrimary;
use crate::switch::ActivePeriod;

/// One operation of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A key was set.
    Put {
        /// The key.
        key: Vec<u8>,
        /// The new value.
        value: Vec<u8>,
        /// Milliseconds from the commit timestamp until the key expires, or 0 if it does not expire.
        ttl_ms: u64,
    },
    /// A key was deleted.
    Delete {
        /// The key.
        key: Vec<u8>,
    },
    /// All keys in a range were deleted.
    DeleteRange {
        /// Start of the range.
        start: Vec<u8>,
        /// End of the range. The range does not include this key. Empty means up to the last key.
        end: Vec<u8>,
    },
}

impl Operation {
    /// For a put of a key that expires: the time from the commit until then.
    #[must_use]
    pub const fn ttl(&self) -> Option<Duration> {
        match *self {
            Self::Put { ttl_ms: ms @ 1.., .. } => Some(Duration::from_millis(ms)),
            _ => None,
        }
    }
}

/// The changes of one write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// LSN of the write.
    pub lsn: u64,
    /// Epoch of the write.
    pub epoch: u64,
    /// Commit timestamp in microseconds since the Unix epoch.
    pub commit_ts_us: u64,
    /// The operations, in order.
    pub operations: Vec<Operation>,
    /// Whether the node has deleted these keys because their time to live or their lease has ended. A primary of a release before
    /// 0.9.0 does not say so.
    pub is_expiry: bool,
}

impl Change {
    /// When the write was committed, by the clock of the cluster.
    #[must_use]
    pub fn commit_time(&self) -> SystemTime {
        time(self.commit_ts_us).unwrap_or(SystemTime::UNIX_EPOCH)
    }
}

/// Which changes a watch returns. By default, it starts with the next one, and does not end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Watch {
    prefix: Vec<u8>,
    after: Option<u64>,
    until: Option<u64>,
}

impl Watch {
    /// Watches all keys.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// Watches the keys with this prefix.
    #[must_use]
    pub fn prefix(prefix: impl Into<Vec<u8>>) -> Self {
        Self { prefix: prefix.into(), ..Self::default() }
    }

    /// Starts after this LSN, such as that of a scan or of the last change that was processed.
    #[must_use]
    pub const fn after(mut self, lsn: u64) -> Self {
        self.after = Some(lsn);
        self
    }

    /// Ends with this LSN.
    #[must_use]
    pub const fn until(mut self, lsn: u64) -> Self {
        self.until = Some(lsn);
        self
    }
}

/// The committed changes of a watch. If the connection or the primary fails, they continue at the next primary.
///
/// It is a [`Stream`](futures::Stream) that ends after an error that no retry can fix. Its own [`next`](Changes::next)
/// works like `try_next`.
pub struct Changes {
    /// The changes and the progress reports. The mutex is never locked, and only makes this `Sync`.
    events: Mutex<BoxStream<'static, Result<Change>>>,
    has_failed: bool,
}

/// The state of a watch, which follows the primary across failovers.
#[derive(Debug)]
struct Watcher {
    client: Client,
    /// The request for the remaining changes.
    request: v1::WatchRequest,
    /// `None` after the stream broke.
    stream: Option<Stream>,
    /// Set only with a fallback.
    owner: Option<Owner>,
    /// Whether a broken stream is opened again.
    resumes: bool,
}

/// The client of both clusters, and the period with which a watch ends.
#[derive(Clone, Debug)]
struct Owner {
    client: Client,
    period: ActivePeriod,
}

#[derive(Debug)]
struct Stream {
    events: Streaming<v1::WatchEvent>,
    primary: KnownPrimary,
    _permit: CallSlot,
}

impl Changes {
    /// Returns the next change, or `None` after the last requested LSN.
    ///
    /// # Errors
    /// `LOG_GONE` if the log no longer contains the next change, or the cluster has lost earlier ones.
    /// `CLUSTER_CHANGED` if the client has changed to its
    /// [fallback](crate::Builder::fallback), or back. The watch cannot continue then. After other errors, such as a
    /// timeout, call this again to continue.
    pub async fn next(&mut self) -> Result<Option<Change>> {
        std::future::poll_fn(|cx| self.poll_change(cx)).await.transpose()
    }

    /// Like [`Changes::next`], but also returns progress: a change without operations means no others up to its LSN.
    pub(crate) async fn next_or_progress(&mut self) -> Result<Option<Change>> {
        self.events().next().await.transpose()
    }

    fn poll_change(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Change>>> {
        loop {
            match ready!(self.events().poll_next_unpin(cx)) {
                Some(Ok(progress)) if progress.operations.is_empty() => {}
                next => return Poll::Ready(next),
            }
        }
    }

    fn events(&mut self) -> &mut BoxStream<'static, Result<Change>> {
        self.events.get_mut().unwrap_or_else(PoisonError::into_inner)
    }

    fn new(watcher: Option<Watcher>) -> Self {
        let events = stream::unfold(watcher, async |watcher| {
            let mut watcher = watcher?;
            Some((watcher.next().await.transpose()?, Some(watcher)))
        });
        Self { events: Mutex::new(events.fuse().boxed()), has_failed: false }
    }
}

impl futures::Stream for Changes {
    type Item = Result<Change>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_failed {
            return Poll::Ready(None);
        }
        let next = ready!(self.poll_change(cx));
        self.has_failed = matches!(&next, Some(Err(e)) if e.class() == ErrorClass::NeverRetry);
        Poll::Ready(next)
    }
}

impl fmt::Debug for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}

impl Watcher {
    async fn next(&mut self) -> Result<Option<Change>> {
        let Some(Owner { client: owner, period }) = self.owner.clone() else { return self.next_here().await };
        tokio::select! {
            biased;
            () = owner.period_ended(period) => {
                self.stream = None;
                let text = "the client has changed its cluster; read the keys again, and start a new watch";
                Err(Error::new(ErrorClass::NeverRetry, CLUSTER_CHANGED, text))
            }
            next = self.next_here() => Ok(next?.map(|c| Change { lsn: period.side.convert(c.lsn), ..c })),
        }
    }

    async fn next_here(&mut self) -> Result<Option<Change>> {
        loop {
            if self.request.to_lsn != 0 && self.request.from_lsn > self.request.to_lsn {
                return Ok(None);
            }
            let Some(stream) = &mut self.stream else {
                if !self.resumes {
                    return Ok(None);
                }
                self.stream = Some(self.client.open_watch(&mut self.request, self.client.end()).await?);
                continue;
            };
            let event = tokio::select! {
                biased;
                event = stream.events.message() => event,
                () = self.client.route().superseded(stream.primary.rank) => {
                    self.stream = None;
                    continue;
                }
            };
            match event {
                Ok(Some(mut event)) => {
                    self.request.from_lsn = event.lsn + 1;
                    self.request.history = std::mem::take(&mut event.history);
                    return Ok(Some(change(event)));
                }
                Ok(None) if self.request.to_lsn != 0 => return Ok(None),
                Ok(None) => self.stream = None,
                Err(status) => {
                    let error = Error::from_status(&stream.primary.addr, &status, false);
                    if error.class() != ErrorClass::NotExecuted {
                        return Err(error);
                    }
                    self.client.route().failed(&stream.primary, &error);
                    self.stream = None;
                    tokio::time::sleep(self.client.retry().pause_before(1)).await;
                }
            }
        }
    }
}

/// The writes of one file with lost writes.
#[derive(Debug)]
pub struct LostChanges {
    events: Streaming<v1::WatchEvent>,
    endpoint: String,
}

impl LostChanges {
    /// Returns the next write, or `None` after the last one. Its puts are rewrites, with their leases, unless the node runs 0.8.0.
    ///
    /// # Errors
    /// `CORRUPTION` if the rest of the file is damaged, or the connection broke.
    pub async fn next(&mut self) -> Result<Option<v1::WatchEvent>> {
        self.events.message().await.map_err(|status| Error::from_status(&self.endpoint, &status, false))
    }
}

fn change(e: v1::WatchEvent) -> Change {
    use v1::operation::Op;
    let operations = e.operations.into_iter().filter_map(|o| {
        Some(match o.op? {
            Op::Put(p) => Operation::Put { key: p.key.into(), value: p.value.into(), ttl_ms: p.ttl_ms },
            Op::Delete(d) => Operation::Delete { key: d.key.into() },
            Op::DeleteRange(d) => Operation::DeleteRange { start: d.start.into(), end: d.end.into() },
            // The server reports increments as puts.
            Op::Increment(_) => return None,
        })
    });
    Change {
        lsn: e.lsn,
        epoch: e.epoch,
        commit_ts_us: e.commit_ts_us,
        operations: operations.collect(),
        is_expiry: e.is_expiry,
    }
}

impl Client {
    /// Returns the committed changes of keys, in the order of their LSNs.
    ///
    /// # Errors
    /// `LOG_GONE` if the log no longer contains the first change, or no primary was found in time.
    pub async fn watch_with(&self, Watch { prefix, after, until }: Watch) -> Result<Changes> {
        let from_lsn = after.map_or(0, |lsn| lsn.saturating_add(1));
        if until.is_some_and(|until| until < from_lsn.max(1)) {
            return Ok(Changes::new(None));
        }
        self.watch(from_lsn, prefix, until.unwrap_or(0)).await
    }

    /// Like [`Client::watch_with`], with plain arguments. If `from_lsn` is 0, the watch starts with the next change. If
    /// `to_lsn` is 0, it does not end.
    ///
    /// # Errors
    /// The same as [`Client::watch_with`].
    pub async fn watch(&self, from_lsn: u64, prefix: impl Into<Vec<u8>>, to_lsn: u64) -> Result<Changes> {
        Ok(Changes::new(Some(self.watcher(from_lsn, prefix.into(), to_lsn).await?)))
    }

    /// Checks that the log of the primary has a record. `history` identifies it, as in `WatchRequest.history`. The user must be allowed
    /// to read `prefix`.
    ///
    /// # Errors
    /// `LOG_GONE` if the log has released that record, or has another one. Otherwise the same as [`Client::watch_with`].
    #[doc(hidden)]
    pub async fn check_history(&self, history: &[u8], prefix: &[u8]) -> Result<()> {
        let request =
            v1::WatchRequest { history: history.to_vec().into(), prefix: prefix.to_vec().into(), ..Default::default() };
        self.watch_here(request, self.end()).await.map(drop)
    }

    /// Returns the changes from now on, until their stream breaks.
    pub(crate) async fn watch_without_resuming(&self, prefix: Vec<u8>) -> Result<Changes> {
        Ok(Changes::new(Some(Watcher { resumes: false, ..self.watcher(0, prefix, 0).await? })))
    }

    async fn watcher(&self, from_lsn: u64, prefix: Vec<u8>, to_lsn: u64) -> Result<Watcher> {
        let request = v1::WatchRequest { from_lsn, prefix: prefix.into(), to_lsn, ..Default::default() };
        let end = self.end();
        let Some(fallback) = self.fallback() else { return self.watch_here(request, end).await };
        let request = &request;
        Box::pin(fallback.repeat(end, |client, period| async move {
            let from_lsn = period.side.position(from_lsn)?;
            let to_lsn = period.side.position(to_lsn)?;
            let watcher = client.watch_here(v1::WatchRequest { from_lsn, to_lsn, ..request.clone() }, end).await?;
            Ok(Watcher { owner: Some(Owner { client: self.clone(), period }), ..watcher })
        }))
        .await
    }

    async fn watch_here(&self, mut request: v1::WatchRequest, end: Instant) -> Result<Watcher> {
        let stream = Some(self.open_watch(&mut request, end).await?);
        Ok(Watcher { client: self.clone(), request, stream, owner: None, resumes: true })
    }

    async fn open_watch(&self, request: &mut v1::WatchRequest, end: Instant) -> Result<Stream> {
        let wanted = &*request;
        let Answered { answer: (events, primary, start), slot } = self
            .open_at_primary(CallKind::Watch, end, |a| async move {
                let mut events = a.kv().watch(wanted.clone()).await?.into_inner();
                // The first event has no changes. It reports the LSN before the start of the stream.
                let start = events.message().await?;
                Ok((events, a.primary, start))
            })
            .await?;
        if let Some(start) = start {
            request.from_lsn = start.lsn + 1;
            if !start.history.is_empty() {
                request.history = start.history;
            }
        }
        Ok(Stream { events, primary, _permit: slot })
    }

    /// Reads the writes in one of the files that [`Client::lost_writes`] lists. `name` is the file's name without its
    /// directory.
    ///
    /// # Errors
    /// `BAD_REQUEST` if there is no such file. [`LostChanges::next`] returns later errors.
    pub async fn read_lost_writes(&self, endpoint: &str, name: &str) -> Result<LostChanges> {
        let request = v1::ReadLostWritesRequest { name: name.to_owned() };
        self.at(endpoint, false, self.end(), |a| async move {
            let events = a.admin().read_lost_writes(request).await?.into_inner();
            Ok(LostChanges { events, endpoint: endpoint.to_owned() })
        })
        .await
    }
}
