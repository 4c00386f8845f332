//! The log of a running store: reads it for the archiver, and retains what is not archived.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::log::{Chunk, Slot, SlotRoom};
use mainstay_engine::store::Store;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Epoch, EpochStart, Lsn, Position, Result};
use parking_lot::Mutex;

use crate::owner::log_source::{LogSource, RecordSource};

/// Time after which a slot that has lost its log is replaced.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// The log of a store, as the archiver reads it.
pub struct StoreLog {
    source: LogSource,
    store: Arc<Store>,
    is_only_copy: Box<dyn Fn() -> bool + Send + Sync>,
}

impl std::fmt::Debug for StoreLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreLog").field("dir", &self.store.dir()).finish_non_exhaustive()
    }
}

impl StoreLog {
    /// A primary with a damaged log hands over, and its successor archives the records. If this `is_only_copy`, the archive
    /// continues after a gap and a base backup instead of waiting forever.
    pub fn new(store: &Arc<Store>, is_only_copy: impl Fn() -> bool + Send + Sync + 'static) -> Arc<Self> {
        let source = LogSource::new(Arc::clone(store.log()));
        Arc::new(Self { source, store: Arc::clone(store), is_only_copy: Box::new(is_only_copy) })
    }
}

impl RecordSource for StoreLog {
    fn start(&self) -> Result<Position> {
        self.source.start()
    }

    fn read(&self, from: Lsn, upto: Lsn, max_bytes: usize) -> Result<Option<Chunk>> {
        self.source.read(from, upto, max_bytes)
    }

    fn epoch_start(&self, epoch: Epoch) -> Option<EpochStart> {
        self.store.tree().epoch_history().into_iter().find(|start| start.epoch >= epoch)
    }

    fn is_beyond_repair(&self) -> bool {
        (self.is_only_copy)() && !self.store.damaged_log().is_empty()
    }
}

/// How much the log that is not archived is worth. A limit that the user has set applies in any case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogPriority {
    /// Nobody expects it in the archive, so it has the limit of any other slot.
    Low,
    /// It stays until a client's write needs its space.
    #[default]
    BelowWrites,
    /// It stays even if writes are rejected.
    AboveWrites,
}

/// How much more log can wait for the archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArchiveRoom {
    /// The log is never given up, or nobody expects it in the archive.
    Unlimited,
    /// Beyond this, the archive gets a gap.
    Left(SlotRoom),
    /// Log that was not known to be archived has been deleted.
    GivenUp,
}

/// Retains the log that is not archived. Clones share the slot.
#[derive(Clone, Debug, Default)]
pub struct ArchiveRetention(Arc<Mutex<Retained>>);

#[derive(Debug, Default)]
struct Retained {
    slot: Option<Slot>,
    /// The archive is known to reach this LSN.
    at: Lsn,
    /// What [`Retained::has_gap`] has returned at the last advance.
    had_gap: bool,
    priority: LogPriority,
}

impl Retained {
    fn is_lost(&self) -> bool {
        self.slot.as_ref().is_some_and(Slot::lost)
    }

    /// Whether a slot was lost, and the log no longer reaches back to the archive. Without a loss, an `at` before the log only
    /// means that the end of the archive is not known.
    fn has_gap(&self, store: &Store) -> bool {
        (self.had_gap || self.is_lost()) && self.at < store.log().start().lsn
    }

    fn renew(&mut self, store: &Store) {
        // Another thread may release log at any time, so the new slot is complete before the old one goes.
        let slot = store.log().slot_with_allowance("archiver", self.at, self.allowance());
        slot.set_pinned(self.priority == LogPriority::AboveWrites);
        self.slot = Some(slot);
    }

    /// After a gap, the archive continues with a base backup. So the log until then is not worth a full disk.
    fn allowance(&self) -> u64 {
        if self.had_gap || self.priority == LogPriority::Low { 0 } else { u64::MAX }
    }

    fn update_slot(&self) {
        if let Some(slot) = &self.slot {
            slot.advance(self.at);
            slot.set_allowance(self.allowance());
            slot.set_pinned(self.priority == LogPriority::AboveWrites);
        }
    }
}

impl ArchiveRetention {
    /// Retains the log after `lsn`, whatever was retained before.
    pub fn reset(&self, store: &Store, lsn: Lsn) {
        let mut retained = self.0.lock();
        retained.at = lsn;
        retained.had_gap = false;
        retained.renew(store);
    }

    /// Retains nothing.
    pub fn clear(&self) {
        *self.0.lock() = Retained::default();
    }

    /// Says how much the log is worth from now on.
    pub fn set_priority(&self, priority: LogPriority) {
        let mut retained = self.0.lock();
        retained.priority = priority;
        retained.update_slot();
    }

    /// Releases the log up to `lsn`.
    pub fn advance(&self, store: &Store, lsn: Lsn) {
        let mut retained = self.0.lock();
        retained.at = retained.at.max(lsn);
        // A slot whose log was deleted stays lost, so a new one replaces it.
        let needs_slot = retained.slot.is_none() || retained.is_lost();
        let has_gap = retained.has_gap(store);
        if has_gap && !retained.had_gap && retained.priority != LogPriority::Low {
            tracing::warn!("the log has no more room, and has deleted records that are not known to be archived");
        }
        retained.had_gap = has_gap;
        if needs_slot { retained.renew(store) } else { retained.update_slot() }
    }

    /// Returns how much more log can wait for the archive.
    #[must_use]
    pub fn room(&self, store: &Store) -> ArchiveRoom {
        let retained = self.0.lock();
        match &retained.slot {
            _ if retained.priority == LogPriority::Low => ArchiveRoom::Unlimited,
            Some(_) if retained.has_gap(store) => ArchiveRoom::GivenUp,
            Some(slot) => store.slot_room(slot).map_or(ArchiveRoom::Unlimited, ArchiveRoom::Left),
            None => ArchiveRoom::Unlimited,
        }
    }

    /// Releases the log as it is uploaded.
    pub(super) async fn follow(&self, store: &Store, uploaded: &Watermark) {
        loop {
            let at = uploaded.get();
            self.advance(store, at);
            if let Ok(Err(_)) = tokio::time::timeout(RENEW_INTERVAL, uploaded.reached(at.next())).await {
                return;
            }
        }
    }
}
