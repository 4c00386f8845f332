//! Reads and scans.
//!
//! Unless the client accepts stale data, a read first makes sure that this node is still the primary. No read returns
//! uncommitted data, because a failover could remove it \[I2\].

mod acknowledged;
mod disk;
mod overdue;
mod pages;
mod torn;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mainstay_engine::batch::Keyspace;
use mainstay_engine::store::Store;
use mainstay_engine::table::Overrun;
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Epoch, Error, KeyRange, Lsn, TimelineId};
use mainstay_replication::driver::Driver;
use mainstay_tasks::spawn_blocking;
use tokio::sync::{Semaphore, mpsc};

use super::metadata::PortableMetadata;
use super::traffic::{Kind, OperationKeys, RequestSender};
use super::{Code, Failure, RetryClass, RoleChecks, Service, deadline};
use crate::limits::Limit;
use crate::net::{MESSAGE_BYTES_MAX, ReplyBudget};
use crate::service::Leadership;
pub(crate) use disk::DISK_READS_MAX;
pub(super) use disk::{ON_WORKER, ReadThreadPermits, SHORT};
pub(crate) use overdue::MaybeOverdue;
use overdue::StalledReads;
pub(super) use overdue::commit_time;
pub use torn::check_range_not_torn;

/// Maximum number of open scans. Each needs a thread while it waits for its client, and other work needs these threads, too.
const SCANS_MAX: usize = 256;
/// Maximum number of requests that read on a thread because they need too many steps for an async worker.
const LONG_READS_MAX: usize = 8;

/// What the reads of a node share.
#[derive(Debug)]
pub(super) struct ReadState {
    /// One permit for each open scan.
    scans: Arc<Semaphore>,
    pub(super) threads: ReadThreadPermits,
    stalled: StalledReads,
    /// Set on a standby that has never had all archived writes.
    refuses_stale: AtomicBool,
}

impl Default for ReadState {
    fn default() -> Self {
        Self {
            scans: Arc::new(Semaphore::new(SCANS_MAX)),
            threads: ReadThreadPermits::new(LONG_READS_MAX),
            stalled: StalledReads::default(),
            refuses_stale: AtomicBool::new(false),
        }
    }
}

/// The consistency and the position of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// Read what this node has applied, even if it is not the primary.
    pub stale: bool,
    /// With `stale`: the read stands in for a fresh one, at an LSN that the primary has just confirmed.
    pub is_for_primary: bool,
    /// Reject a stale read if the data may be older than this.
    pub max_lag: Option<Duration>,
    /// First wait until the outcome of all writes that have reached this node is known. Without this, a write with an unknown
    /// outcome can still appear after the read.
    pub settled: bool,
    /// Read the data as of this LSN. `None` means the newest data.
    pub lsn: Option<Lsn>,
    /// Read the data as of this time, if there is no LSN.
    pub time: Option<CommitTs>,
}

/// A view that a read may use.
#[derive(Clone, Debug)]
pub struct ReadView {
    /// The data.
    pub view: View,
    /// The epoch of this node when it took the view.
    pub epoch: Epoch,
}

/// The result of a get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetResult {
    /// The keys that exist, in the order of the request.
    pub entries: Vec<Entry>,
    /// The position of the read.
    pub lsn: Lsn,
    /// The epoch of this node during the read.
    pub epoch: Epoch,
}

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// The value. A large one counts toward the node's reply budget until it is dropped.
    pub value: Bytes,
    /// LSN of the record that wrote the value.
    pub version: Lsn,
    /// Expiry in microseconds since the Unix epoch, or 0 if the key does not expire.
    pub expiry_us: u64,
    /// The metadata that stays with the value when it is exported or written again.
    pub metadata: PortableMetadata,
}

/// A part of the result of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanPage {
    /// The next entries. Only the first page can be empty.
    pub entries: Vec<Entry>,
    /// The position of the scan, which is the same on all pages.
    pub lsn: Lsn,
}

/// The range and the options of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRange {
    /// The keys to return.
    pub keys: KeyRange,
    /// Maximum number of entries, or 0 for all.
    pub limit: u64,
    /// Scan in descending order.
    pub reverse: bool,
    /// Return empty values.
    pub keys_only: bool,
}

impl ScanRange {
    /// Returns a scan of all these keys with their values, in ascending order.
    #[must_use]
    pub const fn of(keys: KeyRange) -> Self {
        Self { keys, limit: 0, reverse: false, keys_only: false }
    }
}

/// Maximum time that a read waits for the confirmation that this node is still the primary.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of the entries that a read returns, in bytes. They must fit into a message.
const READ_BYTES_MAX: usize = MESSAGE_BYTES_MAX - ENTRY_OVERHEAD;
/// Upper bound of the bytes that a message adds to each entry, and of the bytes that it has besides its entries.
const ENTRY_OVERHEAD: usize = 64;

/// Memory that short keys and values share, so that not each of them needs an allocation.
#[derive(Debug, Default)]
pub struct EntryArena(BytesMut);

impl EntryArena {
    /// Size of an allocation in bytes. Allocators have a fast path for small ones.
    const BYTES: usize = 1 << 10;

    /// Copies `bytes` into the arena. Returns `None` if they are too long.
    fn copy(&mut self, bytes: &[u8]) -> Option<Bytes> {
        if bytes.len() > Self::BYTES / 4 {
            return None;
        }
        if self.0.capacity() < bytes.len() {
            self.0 = BytesMut::with_capacity(Self::BYTES);
        }
        self.0.extend_from_slice(bytes);
        Some(self.0.split().freeze())
    }
}

/// Creates an entry whose value counts in `answers`.
fn entry(
    answers: &ReplyBudget,
    memory: &mut EntryArena,
    key: &[u8],
    version: Lsn,
    envelope: &[u8],
    keys_only: bool,
) -> Result<Entry, Failure> {
    let value = Value::decode(envelope).map_err(|e| Failure::from(Error::from(e)))?;
    let key = memory.copy(key).unwrap_or_else(|| Bytes::copy_from_slice(key));
    let data = if keys_only { &[] } else { value.data };
    let data = memory.copy(data).unwrap_or_else(|| answers.hold(data));
    let metadata = PortableMetadata::of(value.metadata).map_err(Error::from)?;
    Ok(Entry { key, value: data, version, metadata, expiry_us: value.expiry.map_or(0, |e| e.0) })
}

impl Service {
    /// Returns a view for reads, and the current epoch. Its reads can meet an overdue value: see `overdue.rs`.
    ///
    /// # Errors
    /// This node cannot serve the read.
    pub async fn view(&self, at: ReadOptions) -> Result<ReadView, Failure> {
        self.view_for(at, None).await
    }

    /// [`Service::view`] for a read of only these keys, if they are given. In mode `async` with `max_lag`, it does not wait for
    /// acknowledged writes of other keys.
    ///
    /// # Errors
    /// This node cannot serve the read.
    pub async fn view_for(&self, at: ReadOptions, keys: Option<&[&[u8]]>) -> Result<ReadView, Failure> {
        let ReadView { view, epoch } = self.committed_view(at, keys).await?;
        Ok(ReadView { view: self.reads.stalled.refusing_overdue(&self.driver, view, at), epoch })
    }

    /// [`Service::view_for`] for requests that return no current values. They need not wait for the expiry of one.
    pub(super) async fn committed_view(&self, at: ReadOptions, keys: Option<&[&[u8]]>) -> Result<ReadView, Failure> {
        let ReadView { view, epoch } = self.confirmed_view(at, keys).await?;
        self.stamps.check_joined(|| view.clone())?;
        Ok(ReadView { view, epoch })
    }

    /// [`Service::view`] for system keys, which can also be read while the cluster is joining a linked one.
    pub(crate) async fn system_view(&self, at: ReadOptions) -> Result<ReadView, Failure> {
        self.confirmed_view(at, None).await
    }

    async fn confirmed_view(&self, at: ReadOptions, keys: Option<&[&[u8]]>) -> Result<ReadView, Failure> {
        let arrived = self.driver.now();
        let keys = keys.filter(|_| at.lsn.is_none() && at.time.is_none());
        loop {
            let ReadView { view, epoch } = self.view_once(at, keys, arrived).await?;
            // The process may have been suspended since the check, while another node became primary.
            if at.stale || self.driver.is_fresh(arrived) {
                return Ok(ReadView { view, epoch });
            }
        }
    }

    async fn view_once(&self, at: ReadOptions, keys: Option<&[&[u8]]>, arrived: Duration) -> Result<ReadView, Failure> {
        let (store, epoch) = if at.stale {
            let store = self.driver.require_store()?;
            if self.reads.refuses_stale.load(Ordering::Acquire) {
                return Err(Failure::not_ready("this standby has not caught up with the archive yet; try again later"));
            }
            if let Some(lsn) = at.lsn.filter(|_| self.driver.require_primary().is_err())
                && tokio::time::timeout_at(deadline(None), store.applied().reached(lsn)).await.is_err()
            {
                return Err(not_arrived(lsn));
            }
            if let Some(max_lag) = at.max_lag {
                check_age(&self.driver, max_lag)?;
            }
            (store, self.driver.role().borrow().epoch)
        } else {
            let Leadership { store, epoch, epoch_start: start } = self.driver.require_primary()?;
            // Wait for the first record of this epoch, because the commit LSN is stale before. Also wait for everything
            // that is committed by now: other clients may have received its acknowledgement.
            let committed =
                store.committed().get().max(acknowledged::acknowledged_for(&self.driver, store, epoch, keys));
            // A client that did not learn the outcome of a write asks for this, because the write must not appear later.
            let floor = start.max(if at.settled { store.log().last().lsn } else { committed });
            let current = async {
                let ((), applied) = tokio::join!(self.driver.until_fresh(arrived), store.applied().reached(floor));
                applied.is_ok()
            };
            let confirmed = tokio::select! {
                in_time = tokio::time::timeout(CONFIRM_TIMEOUT, current) => matches!(in_time, Ok(true)),
                () = self.driver.until_role_ends(epoch) => false,
            };
            if !confirmed && self.driver.is_fresh(arrived) && self.driver.acknowledged().get() > store.committed().get()
            {
                let text = "the read has to wait for acknowledged writes, which too few replicas have stored yet; try again, or \
                            use a stale read";
                return Err(Failure::not_ready(text));
            }
            if !confirmed {
                return Err(Failure::not_ready(
                    "this node cannot confirm that it is still the primary, because too few nodes answer it; try again, or \
                     use a stale read",
                ));
            }
            (store, epoch)
        };
        let view = match (at.lsn, at.time) {
            (Some(lsn), _) => {
                if lsn > store.applied().get() {
                    return Err(Failure::bad(format!("this node has not applied LSN {lsn} yet")));
                }
                let view_at = move |service: &Self, (): &()| {
                    let store = service.driver.require_store()?;
                    let view = store.view_at(lsn)?;
                    check_not_undone(store, &view).map(|()| view)
                };
                self.run_read(&(), view_at).await??
            }
            (None, Some(time)) => {
                let view = self.run_read(self.driver.require_store()?, move |_, store| store.view_at_time(time));
                view.await?.map_err(failure_at_time)?
            }
            (None, None) => store.view(),
        };
        Ok(ReadView { view, epoch })
    }

    /// Sets whether stale reads are refused. A new standby would report keys as absent that were archived long ago.
    pub(crate) fn refuse_stale_reads(&self, refuses: bool) {
        self.reads.refuses_stale.store(refuses, Ordering::Release);
    }

    /// Returns what this node has applied, without any check of its role.
    pub(crate) fn local_view(&self) -> Result<View, Failure> {
        Ok(self.driver.require_store()?.view())
    }

    /// Returns a view at `lsn`, without a check of the role. The inner error says why this node lacks that state.
    pub(crate) fn local_view_at(&self, lsn: Lsn) -> Result<Result<View, Error>, Failure> {
        Ok(self.driver.require_store()?.view_at(lsn))
    }

    /// Returns the oldest LSN from which on all states can be read, and none was undone by a restore.
    pub(crate) fn oldest_readable(&self) -> Result<Lsn, Failure> {
        Ok(oldest_readable(self.driver.require_store()?))
    }

    /// Reads several keys at the same position. The result contains only those that exist, and the LSN and the epoch of
    /// the read.
    ///
    /// # Errors
    /// This node cannot serve the read, or reading the data failed.
    pub async fn get(&self, keys: &[impl AsRef<[u8]>], at: ReadOptions) -> Result<GetResult, Failure> {
        let only = self.lists_keys().then(|| keys.iter().map(AsRef::as_ref).collect::<Vec<_>>());
        let read = || async {
            let ReadView { view, epoch } = self.view_for(at, only.as_deref()).await?;
            let entries = self.get_in(&view, at, keys).await?;
            Ok(GetResult { entries, lsn: view.lsn(), epoch })
        };
        self.past_overdue(at, read).await
    }

    /// Reads several keys in a view. Waits for the disk and for memory if it has to.
    pub(crate) async fn get_in(
        &self,
        view: &View,
        at: ReadOptions,
        keys: &[impl AsRef<[u8]>],
    ) -> Result<Vec<Entry>, Failure> {
        let mut is_large = false;
        loop {
            let found = match self.try_get_in(view, at, keys, &mut EntryArena::default()) {
                Ok(found) => found?,
                Err(overrun) => {
                    let view = view.clone();
                    let keys: Vec<_> = keys.iter().map(|key| key.as_ref().to_vec()).collect();
                    // Other requests may take the memory while this one waits for its thread.
                    let read = move |service: &Self| match is_large && service.reply_budget.are_too_many() {
                        true => Ok(None),
                        false => service.read(&view, at, &keys, &mut EntryArena::default()),
                    };
                    Box::pin(self.read_on_thread(overrun, read)).await??
                }
            };
            if let Some(found) = found {
                return Ok(found);
            }
            is_large = true;
            self.reply_budget.until_few().await;
        }
    }

    /// Reads several keys in a view without waiting. Returns `None` if the response is large and clients must first
    /// read other responses: see [`ReplyBudget::until_few`].
    pub(crate) fn try_get_in(
        &self,
        view: &View,
        at: ReadOptions,
        keys: &[impl AsRef<[u8]>],
        memory: &mut EntryArena,
    ) -> Result<Result<Option<Vec<Entry>>, Failure>, Overrun> {
        ON_WORKER.run(|| self.read(view, at, keys, memory))
    }

    fn read(
        &self,
        view: &View,
        at: ReadOptions,
        keys: &[impl AsRef<[u8]>],
        memory: &mut EntryArena,
    ) -> Result<Option<Vec<Entry>>, Failure> {
        torn::check_keys_not_torn(view, at, keys)?;
        let mut found = Vec::new();
        let mut bytes = 0;
        for key in keys {
            let key = key.as_ref();
            let read = |lsn, envelope: &[u8]| {
                // Check this before copying the value: a request can name the same large value many times.
                let own = if bytes > ReplyBudget::SMALL { bytes } else { 0 };
                bytes += key.len() + envelope.len() + ENTRY_OVERHEAD;
                if bytes > READ_BYTES_MAX {
                    let text =
                        format!("the values have more than {READ_BYTES_MAX} bytes together; read fewer keys at once");
                    return Err(Failure::limit_exceeded(text));
                }
                // For each value, because many threads may build their answers at the same time.
                if bytes > ReplyBudget::SMALL && self.reply_budget.are_too_many_without(own) {
                    return Ok(None);
                }
                entry(&self.reply_budget, memory, key, lsn, envelope, false).map(Some)
            };
            match view.get_with(Keyspace::USER, key, read).map_err(Failure::of_read)?.transpose()? {
                Some(Some(entry)) => found.push(entry),
                Some(None) => return Ok(None),
                None => {}
            }
        }
        Ok(Some(found))
    }

    /// Scans a range at one position and sends the entries in pages, at least one. Dropping the receiver ends the scan.
    ///
    /// # Errors
    /// This node cannot serve the read, or too many scans are open. The receiver gets later errors.
    pub async fn scan(
        &self,
        origin: RequestSender,
        range: ScanRange,
        at: ReadOptions,
    ) -> Result<mpsc::Receiver<Result<ScanPage, Failure>>, Failure> {
        let trace = self.trace(Kind::Scan, origin, [OperationKeys::Range(range.keys.borrowed())].into_iter().collect());
        let started = async {
            let _timer = trace.timer();
            let full = |_| Failure::at_limit(Limit::Scans, "too many scans are open; try again shortly");
            let permit = Arc::clone(&self.reads.scans).try_acquire_owned().map_err(full)?;
            self.view_of_range(&range, at).await.map(|view| (permit, view))
        };
        let (permit, view) = started.await.inspect_err(|f| trace.end(Some(f.code)))?;
        let (tx, rx) = mpsc::channel(2);
        if let Some(page) = pages::short_scan(self, &view, &range, &trace) {
            trace.end(None);
            // The channel is new, so it has room.
            let _ = tx.try_send(Ok(page));
            return Ok(rx);
        }
        // Reserve a slot in the channel for an error, so that it arrives even if the client reads no pages.
        let last = tx.clone().try_reserve_owned().ok();
        let service = self.clone();
        spawn_blocking(move || {
            let _permit = permit;
            let result = pages::scan_into(&service, &view, &range, at, &trace, &tx);
            trace.end(result.as_ref().err().map(|f| f.code));
            // The metrics have the scan before its client sees its end.
            drop(trace);
            if let Err(f) = result
                && let Some(last) = last
            {
                last.send(Err(f));
            }
        });
        Ok(rx)
    }

    async fn view_of_range(&self, range: &ScanRange, at: ReadOptions) -> Result<View, Failure> {
        let view = self.view(at).await?.view;
        check_range_not_torn(&view, at, range.keys.borrowed()).map(|()| view)
    }
}

/// Fails if a restore has undone the record that a view ends with.
fn check_not_undone(store: &Store, view: &View) -> Result<(), Failure> {
    let lsn = view.lsn();
    // The LSNs have a gap only before the start of a timeline that continues another one.
    let has_gap = store.tree().timeline().is_some_and(|t| t.parent != TimelineId(0));
    if !has_gap || lsn == view.history_floor().lsn {
        return Ok(());
    }
    let mut times = BTreeMap::from([(lsn, None)]);
    view.find_times(&mut times).map_err(Failure::of_read)?;
    if times.values().all(Option::is_some) {
        return Ok(());
    }
    Err(undone(Code::HistoryGone, lsn))
}

/// Fails if the data of this node may be older than `max_lag`.
fn check_age(driver: &Driver, max_lag: Duration) -> Result<(), Failure> {
    let age = driver.data_age();
    if age.is_some_and(|age| age <= max_lag) {
        return Ok(());
    }
    let age = age.map_or_else(|| "of unknown age".into(), |age| format!("up to {} ms old", age.as_millis() + 1));
    let text =
        format!("the data of this node is {age}, but the read allows {} ms; ask another node", max_lag.as_millis());
    Err(Failure::new(Code::TooStale, RetryClass::NotExecuted, text))
}

/// Returns the failure of a read whose LSN has not reached this replica in time.
pub(crate) fn not_arrived(lsn: Lsn) -> Failure {
    Failure::new(
        Code::TooStale,
        RetryClass::NotExecuted,
        format!("this node has not applied LSN {lsn} yet; ask another node"),
    )
}

/// Returns the failure of a request for an LSN that belonged to a record which no longer exists.
pub(super) fn undone(code: Code, lsn: Lsn) -> Failure {
    let text = format!("the write at LSN {lsn} was undone by a restore or a forced failover; read the data again");
    Failure::new(code, RetryClass::NeverRetry, text)
}

/// Returns the failure of a read at a time. The engine's error names the LSN just below the history, which may be long after that time.
fn failure_at_time(e: Error) -> Failure {
    let Error::HistoryGone { floor, .. } = e else { return e.into() };
    let text = format!("that time is older than the history, which starts at LSN {floor}; restore a backup instead");
    Failure::new(Code::HistoryGone, RetryClass::NeverRetry, text)
}

pub(super) fn oldest_readable(store: &Store) -> Lsn {
    store.tree().history_floor().max(first_lsn_of_timeline(store))
}

/// Returns the LSN with which a restore or a forced failover has started the present timeline, or 0 for the first one.
pub(super) fn first_lsn_of_timeline(store: &Store) -> Lsn {
    let tree = store.tree();
    tree.timeline().filter(|t| t.parent != TimelineId(0)).map_or(Lsn::ZERO, |t| tree.first_lsn_after(t.fork))
}
