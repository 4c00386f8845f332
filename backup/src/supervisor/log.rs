//! The log of a running store: reads it for the archiver, and retains what is not archived.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::log::{Chunk, Slot};
use mainstay_engine::store::Store;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{CommitTs, Epoch, Lsn, Position, Result};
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

    fn epoch_start(&self, epoch: Epoch) -> Option<(Epoch, Lsn, CommitTs)> {
        let (epoch, lsn) = self.store.tree().epoch_history().into_iter().find(|(own, _)| *own >= epoch)?;
        self.store.tree().epoch_start_after(lsn.prev()).map(|(lsn, ts)| (epoch, lsn, ts))
    }

    fn is_beyond_repair(&self) -> bool {
        (self.is_only_copy)() && !self.store.damaged_log().is_empty()
    }
}

/// Retains the log that is not archived, up to the size limit of the log. Clones share the slot.
#[derive(Clone, Debug, Default)]
pub struct ArchiveRetention(Arc<Mutex<Option<Slot>>>);

impl ArchiveRetention {
    /// Retains the log after `lsn`, whatever was retained before.
    pub fn reset(&self, store: &Store, lsn: Lsn) {
        *self.0.lock() = Some(store.log().slot("archiver", lsn));
    }

    /// Retains nothing.
    pub fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Releases the log up to `lsn`.
    pub fn advance(&self, store: &Store, lsn: Lsn) {
        let mut slot = self.0.lock();
        match &*slot {
            Some(held) if !held.lost() => held.advance(lsn),
            // A slot whose log was deleted stays lost, so a new one replaces it.
            _ => *slot = Some(store.log().slot("archiver", lsn)),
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
