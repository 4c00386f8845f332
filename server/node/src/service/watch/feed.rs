//! The one reader of the log that serves all watches of a node. It runs while there are watches.
//!
//! It decodes each watched record once, appends it to a queue that all watches share, and notes which watches must read it.
//! It never waits for a watch: the queue evicts its oldest records, and a watch that still needs them reads the log alone.
//! The notes and the position change under one lock, so the progress of a watch can never overtake its changes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_engine::log::{Chunk, Reader};
use mainstay_engine::record::{Record, TimelineStart};
use mainstay_engine::store::Store;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Error, KeyRange, Lsn};
use mainstay_tasks::block_in_place;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::change::{RecordChange, can_change, follows_gap, user_ops};
use super::index::{WatchIndex, WatchKey};
use crate::limits::Limit;
use crate::service::Failure;

/// Maximum size of the records that are read at once, in bytes. A larger record is read on its own.
pub(super) const CHUNK_BYTES: usize = 64 << 10;
/// Maximum memory of the shared queue, in bytes. Previous values can add about as much.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// Maximum memory of the watches themselves, in bytes. That is about 100,000 watches with short keys.
const WATCHES_BYTES_MAX: usize = 64 << 20;
/// Approximate memory of a watch without its keys, in bytes.
const WATCH_BYTES: usize = 512;
/// Time that the reader pauses for each watch that it has woken. Waking a watch costs much more than one further change, so
/// many busy watches get their changes in groups and leave the processor to the writers.
const PAUSE_PER_WATCH: Duration = Duration::from_micros(100);
/// Maximum pause of the reader after it has woken watches.
const PAUSE_MAX: Duration = Duration::from_millis(10);

/// The watches of a node, and the recent records that concern them.
#[derive(Debug)]
pub(in crate::service) struct WatchFeed {
    state: Mutex<FeedState>,
    /// The reader has handled all records up to here. It rises only while `state` is locked.
    pub(super) position: Watermark,
    /// The start time of the progress timers of all watches.
    pub(super) created: Instant,
    emptied: Notify,
}

#[derive(Debug, Default)]
pub(super) struct FeedState {
    pub last_watcher: u64,
    pub watches: BTreeMap<WatchKey, Watch>,
    /// The watches that have changes to read.
    pub unread: BTreeMap<WatchKey, UnreadRange>,
    watches_bytes: usize,
    index: WatchIndex,
    queue: VecDeque<Arc<RecordChange>>,
    queue_bytes: usize,
    /// The queue may lack records up to this LSN.
    evicted: Lsn,
    is_running: bool,
}

#[derive(Debug)]
pub(super) struct Watch {
    pub range: KeyRange<Bytes>,
    from: Lsn,
    /// The reader's position when the watch was added. Up to there, it has not queued records for this watch.
    joined: Lsn,
    wake: Arc<Notify>,
}

/// The part of the log that contains all changes that a watch has not read yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnreadRange {
    pub first: Lsn,
    pub last: Lsn,
}

impl Default for WatchFeed {
    fn default() -> Self {
        let position = Watermark::new(Lsn::ZERO);
        Self { state: Mutex::default(), position, created: Instant::now(), emptied: Notify::new() }
    }
}

impl WatchFeed {
    pub(super) fn state(&self) -> MutexGuard<'_, FeedState> {
        self.state.lock()
    }

    /// Adds a watch for the changes from LSN `from` on. The feed notifies `wake` when it has some.
    pub(super) fn add(
        self: &Arc<Self>,
        store: &Arc<Store>,
        key: WatchKey,
        range: KeyRange<Bytes>,
        from: Lsn,
        wake: Arc<Notify>,
    ) -> Result<(), Failure> {
        let mut state = self.state();
        if state.watches_bytes + watch_bytes(&range) > WATCHES_BYTES_MAX {
            let text = "this node has too many watches; end some, or use another node";
            return Err(Failure::at_limit(Limit::Watches, text));
        }
        if !std::mem::replace(&mut state.is_running, true) {
            self.position.raise(store.applied().get());
            mainstay_tasks::spawn(Arc::clone(self).run(Arc::clone(store)));
        }
        state.watches_bytes += watch_bytes(&range);
        state.index.insert(&range, key);
        let watch = Watch { range, from, joined: self.position.get(), wake };
        watch.note(key, from, watch.joined, &mut state.unread);
        state.watches.insert(key, watch);
        Ok(())
    }

    pub(super) fn remove(&self, key: WatchKey) {
        let mut state = self.state();
        let Some(watch) = state.watches.remove(&key) else { return };
        state.watches_bytes -= watch_bytes(&watch.range);
        state.index.remove(&watch.range, key);
        state.unread.remove(&key);
        if state.watches.is_empty() {
            self.emptied.notify_one();
        }
    }

    async fn run(self: Arc<Self>, store: Arc<Store>) {
        let mut reader = None;
        while self.state().keeps_running() {
            let applied = tokio::select! {
                applied = store.applied().reached(self.position.get().next()) => applied,
                () = self.emptied.notified() => continue,
            };
            let Ok(applied) = applied else { return self.position.close() };
            let mut woken = 0;
            while self.position.get() < applied {
                woken += self.step(&store, &mut reader, applied);
                tokio::task::yield_now().await;
            }
            // The timer rounds up to a millisecond, so the reader does not run once for each commit, either.
            let woken = u32::try_from(woken.max(1)).unwrap_or(u32::MAX);
            tokio::time::sleep(PAUSE_MAX.min(PAUSE_PER_WATCH * woken)).await;
        }
    }

    /// Handles one chunk of the log. Returns the number of watches that it has woken.
    fn step(&self, store: &Store, reader: &mut Option<Reader>, applied: Lsn) -> usize {
        let from = self.position.get().next();
        let chunk = read_log(store, reader, from, applied, CHUNK_BYTES);
        let mut state = self.state();
        let before = state.unread.len();
        let handled = chunk.and_then(|chunk| {
            chunk.records().try_for_each(|record| state.distribute(&record?))?;
            Ok(chunk.last)
        });
        if handled.is_err() {
            // Each watch tries these records alone, and reports the error to its client.
            state.clear_queue();
            state.evicted = applied;
            state.note_for_all(from, applied);
        }
        self.position.raise(handled.unwrap_or(applied));
        state.unread.len() - before
    }
}

impl Watch {
    /// Notes that the watch must read the records from `first` to `last`.
    fn note(&self, key: WatchKey, first: Lsn, last: Lsn, unread: &mut BTreeMap<WatchKey, UnreadRange>) {
        if last >= self.from {
            unread.entry(key).and_modify(|unread| unread.last = last).or_insert_with(|| {
                self.wake.notify_one();
                UnreadRange { first: first.max(self.from), last }
            });
        }
    }
}

impl FeedState {
    fn keeps_running(&mut self) -> bool {
        self.is_running = !self.watches.is_empty();
        if !self.is_running {
            self.clear_queue();
        }
        self.is_running
    }

    fn clear_queue(&mut self) {
        self.queue = VecDeque::new();
        self.queue_bytes = 0;
    }

    fn note_for_all(&mut self, first: Lsn, last: Lsn) {
        for (key, watch) in &self.watches {
            watch.note(*key, first, last, &mut self.unread);
        }
    }

    fn distribute(&mut self, record: &Record<'_>) -> Result<(), Error> {
        let lsn = record.header.lsn;
        let mut is_watched = follows_gap(record);
        if is_watched {
            // Start at the gap, so that no progress message names an LSN inside it.
            self.note_for_all(TimelineStart::decode(record.body)?.fork.next(), lsn);
        }
        for op in user_ops(record.header.kind, record.body) {
            let op = op?;
            self.index.candidates(&op, |key| {
                if let Some(watch) = self.watches.get(&key).filter(|watch| can_change(&op, &watch.range)) {
                    watch.note(key, lsn, lsn, &mut self.unread);
                    is_watched = true;
                }
            });
        }
        if is_watched {
            let change = RecordChange::decode(record)?;
            self.queue_bytes += change.bytes;
            self.queue.push_back(Arc::new(change));
        }
        while self.queue_bytes > QUEUE_BYTES_MAX
            && let Some(oldest) = self.queue.pop_front()
        {
            self.queue_bytes -= oldest.bytes;
            self.evicted = oldest.lsn;
        }
        Ok(())
    }

    /// Returns the queued records from LSN `from` on, or `None` if the queue may lack some that concern the watch.
    pub(super) fn queued(&self, watch: &Watch, from: Lsn) -> Option<impl Iterator<Item = &Arc<RecordChange>>> {
        let is_complete = from > self.evicted.max(watch.joined);
        is_complete.then(|| self.queue.range(self.queue.partition_point(|change| change.lsn < from)..))
    }
}

fn watch_bytes(range: &KeyRange<Bytes>) -> usize {
    WATCH_BYTES + 2 * range.start.len() + range.end.key().map_or(0, <[u8]>::len)
}

/// Reads the first records between two applied LSNs. Reuses `reader` if it is positioned at `from`.
pub(crate) fn read_log(
    store: &Store,
    reader: &mut Option<Reader>,
    from: Lsn,
    upto: Lsn,
    bytes_max: usize,
) -> Result<Chunk, Error> {
    let reader = match reader {
        Some(reader) if reader.next_lsn() == from => reader,
        _ => reader.insert(store.log().reader(from)?),
    };
    // `block_in_place` wakes another thread, which takes longer than copying recent records.
    let chunk = match reader.is_in_memory() {
        true => reader.next(upto, bytes_max)?,
        false => block_in_place(|| reader.next(upto, bytes_max))?,
    };
    // The LSNs before the start of a timeline have no records.
    Ok(chunk.unwrap_or(Chunk { first: from, last: upto, bytes: Vec::new() }))
}
