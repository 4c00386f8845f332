//! The watches of one stream to a client.
//!
//! The protocol asks which watches have changes, reads a page of them, sends it, and then advances the watch. Until it reads,
//! a slow client holds no changes in memory.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_engine::log::Reader;
use mainstay_engine::store::Store;
use mainstay_engine::table::ReadBudget;
use mainstay_engine::{Error, KeyRange, Lsn};
use mainstay_tasks::block_in_place;
use tokio::sync::Notify;
use tokio::time::{Interval, MissedTickBehavior};

use super::change::{RecordChange, can_change, follows_gap, user_ops};
use super::feed::{CHUNK_BYTES, WatchFeed, read_log};
use super::index::WatchKey;
use super::rebuild::rebuild;
use crate::net::ReplyMemoryGuard;
use crate::service::{Failure, RoleChecks, Service};

/// Time between two progress messages of a watch without changes.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A read budget that is enough for any page without a large record.
const SMALL_READ: ReadBudget = ReadBudget::with_disk(1000);

/// A set of watches, each with an ID that the caller chooses. Dropping it ends them.
#[derive(Debug)]
pub struct Watcher {
    feed: Arc<WatchFeed>,
    store: Arc<Store>,
    service: Service,
    number: u64,
    wake: Arc<Notify>,
    /// The log reader for the watches that lag. They share it, because it has a large buffer.
    reader: Option<Reader>,
    /// Set by [`Service::effects_watcher`], which may read tables.
    may_rebuild: bool,
}

/// The next changes of a watch.
#[derive(Debug)]
pub struct ChangePage {
    /// The changes within the watch's range, in order. There may be none.
    pub changes: Vec<RecordChange>,
    /// The watch has no further changes up to this LSN.
    pub last: Lsn,
    /// Counts the memory of the changes.
    pub guard: ReplyMemoryGuard,
}

impl ChangePage {
    /// Size up to which a page does not wait while slow clients need much memory, in bytes.
    pub const SMALL: usize = 16 << 10;
}

/// The next changes of a watch, before their memory is counted.
struct NextChanges<T> {
    changes: Vec<T>,
    /// The watch has no further changes up to this LSN.
    last: Lsn,
}

impl Service {
    /// Returns an empty set of watches.
    ///
    /// # Errors
    /// This node has no data.
    pub fn watcher(&self) -> Result<Watcher, Failure> {
        let store = Arc::clone(self.driver.require_store()?);
        let mut state = self.feed.state();
        state.last_watcher += 1;
        Ok(Watcher {
            feed: Arc::clone(&self.feed),
            store,
            service: self.clone(),
            number: state.last_watcher,
            wake: Arc::default(),
            reader: None,
            may_rebuild: false,
        })
    }

    /// Returns an empty set of watches for a caller that needs only the [effects](Service::effects) of changes. These
    /// watches can start before the log does.
    ///
    /// # Errors
    /// This node has no data.
    pub fn effects_watcher(&self) -> Result<Watcher, Failure> {
        let mut watcher = self.watcher()?;
        watcher.may_rebuild = true;
        Ok(watcher)
    }
}

impl Watcher {
    const fn key(&self, id: i64) -> WatchKey {
        WatchKey { watcher: self.number, id }
    }

    const fn keys(&self) -> RangeInclusive<WatchKey> {
        self.key(i64::MIN)..=self.key(i64::MAX)
    }

    /// Returns the newest LSN that a read on this node can have seen.
    #[must_use]
    pub fn newest(&self) -> Lsn {
        self.store.view().lsn()
    }

    /// Returns the first LSN for which this node has both the record and the data before it.
    #[must_use]
    pub fn oldest(&self) -> Lsn {
        self.store.log().oldest().max(self.store.tree().history_floor().next())
    }

    /// Starts a watch for the changes from LSN `from` on. The ID must be unused.
    ///
    /// # Errors
    /// The node has too many watches.
    pub fn add(&self, id: i64, range: KeyRange<Bytes>, from: Lsn) -> Result<(), Failure> {
        self.feed.add(&self.store, self.key(id), range, from, Arc::clone(&self.wake))
    }

    /// Ends a watch.
    pub fn remove(&self, id: i64) {
        self.feed.remove(self.key(id));
    }

    /// Returns the LSN up to which a watch has no unread changes.
    #[must_use]
    pub fn reached(&self, id: i64) -> Lsn {
        let state = self.feed.state();
        state.unread.get(&self.key(id)).map_or(self.feed.position.get(), |unread| unread.first.prev())
    }

    /// Waits until some watches have changes up to LSN `upto`, and returns their IDs. Returns no IDs once all watches have
    /// reached `upto`. The future can be dropped at any time.
    ///
    /// # Errors
    /// The node is stopping.
    pub async fn ready(&self, upto: Lsn) -> Result<Vec<i64>, Failure> {
        loop {
            {
                let state = self.feed.state();
                let unread = state.unread.range(self.keys()).filter(|(_, unread)| unread.first <= upto);
                let ids: Vec<_> = unread.map(|(key, _)| key.id).collect();
                if !ids.is_empty() || self.feed.position.get() >= upto {
                    return Ok(ids);
                }
            }
            tokio::select! {
                biased;
                () = self.wake.notified() => {}
                reached = self.feed.position.reached(upto) => {
                    reached.map_err(|_| Failure::not_ready("the node is stopping"))?;
                }
            }
        }
    }

    /// Returns the next changes up to LSN `upto` of a watch that is [ready](Self::ready). They stay unread until
    /// [`Self::advance`]. The caller must not hold another page, because this may wait for memory.
    ///
    /// # Errors
    /// `LogGone` if the log no longer contains the changes, or reading it failed.
    pub async fn read(&mut self, id: i64, upto: Lsn) -> Result<ChangePage, Failure> {
        // A watch may pass over much log without sending anything.
        tokio::task::consume_budget().await;
        let mut reserved = None;
        loop {
            let has_memory = reserved.is_some();
            let page = match SMALL_READ.run(|| self.try_read(id, upto, has_memory)) {
                Ok(page) => page,
                Err(overrun) => {
                    self.reader = None;
                    let _thread = self.service.reads.threads.after(overrun).await;
                    let large_reads = self.service.large_reads.clone();
                    let page = block_in_place(|| large_reads.run(|| self.try_read(id, upto, has_memory)));
                    // The reader's buffer may hold the next large record.
                    self.reader = None;
                    page
                }
            };
            match page? {
                Ok(page) => return Ok(page),
                // Read the record again later, because it must not use memory meanwhile.
                Err(bytes) => reserved = Some(self.service.streams.reserve(bytes).await),
            }
        }
    }

    /// Returns the next page, or its size if it must wait for memory.
    fn try_read(&mut self, id: i64, upto: Lsn, has_memory: bool) -> Result<Result<ChangePage, usize>, Failure> {
        let must_wait = |service: &Service| !has_memory && service.streams.are_too_many();
        let NextChanges { changes, last } =
            self.read_now(id, upto, if must_wait(&self.service) { ChangePage::SMALL } else { CHUNK_BYTES })?;
        let bytes = changes.iter().map(|change| change.bytes).sum();
        if must_wait(&self.service) && changes.iter().any(|change| change.bytes > ChangePage::SMALL) {
            return Ok(Err(bytes));
        }
        Ok(Ok(ChangePage { changes, last, guard: self.service.streams.count(bytes) }))
    }

    fn read_now(&mut self, id: i64, upto: Lsn, bytes_max: usize) -> Result<NextChanges<RecordChange>, Failure> {
        let state = self.feed.state();
        let key = self.key(id);
        let Some((watch, &unread)) = state.watches.get(&key).zip(state.unread.get(&key)) else {
            return Ok(NextChanges { changes: Vec::new(), last: Lsn::ZERO });
        };
        let range = watch.range.clone();
        let upto = upto.min(unread.last);
        let queued = state.queued(watch, unread.first).map(|queued| first_of(queued, upto, bytes_max));
        drop(state);
        if let Some(NextChanges { changes, last }) = queued {
            let changes = changes.iter().filter_map(|change| change.within(&range)).collect();
            return Ok(NextChanges { changes, last });
        }
        let chunk = match read_log(&self.store, &mut self.reader, unread.first, upto, bytes_max) {
            Err(gone @ Error::LogGone { oldest, .. }) if unread.first < oldest && self.may_rebuild => {
                let last = upto.min(oldest.prev());
                let rebuilt = block_in_place(|| rebuild(&self.store, &range, unread.first, last));
                return Ok(NextChanges { changes: rebuilt.map_err(Failure::of_read)?.ok_or(gone)?, last });
            }
            chunk => chunk?,
        };
        let mut changes = Vec::new();
        for record in chunk.records() {
            let record = record?;
            let mut ops = user_ops(record.header.kind, record.body);
            if follows_gap(&record) || !ops.all(|op| op.is_ok_and(|op| !can_change(&op, &range))) {
                changes.extend(RecordChange::decode(&record)?.within(&range));
            }
        }
        Ok(NextChanges { changes, last: chunk.last })
    }

    /// Marks the changes of a watch up to an LSN as read.
    pub fn advance(&mut self, id: i64, last: Lsn) {
        let mut state = self.feed.state();
        match state.unread.get_mut(&self.key(id)) {
            Some(unread) if last < unread.last => unread.first = unread.first.max(last.next()),
            _ => drop(state.unread.remove(&self.key(id))),
        }
        if self.reader.is_some() && state.unread.range(self.keys()).next().is_none() {
            self.reader = None;
        }
    }

    /// Returns the timer for progress messages. All watches of a node tick together, so that their messages share packets.
    #[must_use]
    pub fn ticks(&self) -> Interval {
        let mut ticks = tokio::time::interval_at(self.feed.created, PROGRESS_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        ticks
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let keys: Vec<_> = self.feed.state().watches.range(self.keys()).map(|(key, _)| *key).collect();
        keys.into_iter().for_each(|key| self.feed.remove(key));
    }
}

/// Returns the first records up to LSN `upto` that fit into `bytes_max`, but at least one.
fn first_of<'a>(
    queued: impl Iterator<Item = &'a Arc<RecordChange>>,
    upto: Lsn,
    bytes_max: usize,
) -> NextChanges<Arc<RecordChange>> {
    let mut records: Vec<Arc<RecordChange>> = Vec::new();
    let mut bytes = 0;
    for change in queued.take_while(|change| change.lsn <= upto) {
        bytes += change.bytes;
        if let Some(last) = records.last().map(|last| last.lsn).filter(|_| bytes > bytes_max) {
            return NextChanges { changes: records, last };
        }
        records.push(Arc::clone(change));
    }
    NextChanges { changes: records, last: upto }
}
