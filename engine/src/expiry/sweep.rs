//! Removes stale entries from an index of expiry or leases, so that it grows with its keys and not with their writes.
//!
//! One record writes a key and its entry, so both have the same LSN. A plain put reads nothing, and therefore leaves the previous
//! entry behind. An entry is stale if its key is absent or has another LSN. No other entry may be removed, or its key would stay forever.

use std::time::Duration;

use super::{INDEX, index_key, indexed_key};
use crate::batch::{Batch, Keyspace};
use crate::limits::BATCH_BYTES_MAX;
use crate::store::{Newest, Store, WriteId};
use crate::table::successor;
use crate::tree::{Entry, View};
use crate::{Epoch, KeyRange, Lsn, Result};

/// The next pass over the index begins after this many index writes per entry that the previous pass kept.
const WRITES_PER_ENTRY: u64 = 2;
/// Entries that a sweep step examines per index write since the previous step, clamped to `STEP_ENTRIES`. Small steps
/// hardly delay other writes, but could not keep up with batches.
const ENTRIES_PER_WRITE: u64 = 4;
const STEP_ENTRIES_MIN: u64 = 1024;
const STEP_ENTRIES_MAX: u64 = 65_536;
/// A sweep step ends early when its record reaches this fraction of a memtable, or after `STEP_TIME` on a slow disk.
const RECORD_DIVISOR: u64 = 8;
const STEP_TIME: Duration = Duration::from_millis(200);

/// Removes stale entries from an expiry or lease index, in passes whose work is proportional to the writes between
/// them. It persists nothing, so a new process first assumes that the index is empty.
#[derive(Debug)]
pub struct IndexSweep {
    kind: u8,
    writes_min: u64,
    /// The number of writes to the index when the last pass began, and the number of entries that this pass has kept.
    writes: u64,
    kept: u64,
    pass: Option<SweepPass>,
}

/// The keys that a pass has yet to examine. It skips entries above `lsn`, or it might never catch up with the writers.
#[derive(Debug)]
struct SweepPass {
    start: Vec<u8>,
    end: Vec<u8>,
    lsn: Lsn,
    /// The number of writes to the index when the last step began.
    writes: u64,
}

impl IndexSweep {
    /// Creates the sweep of the index whose keys start with `kind`; see [`add_index_entry`](super::add_index_entry).
    #[must_use]
    pub const fn new(kind: u8) -> Self {
        Self { kind, writes_min: 10_000, writes: 0, kept: 0, pass: None }
    }

    /// Sets the minimum number of index writes before a pass begins, and lowers the minimum step size to match.
    #[cfg(feature = "sim")]
    #[must_use]
    pub fn with_writes_min(self, writes_min: u64) -> Self {
        Self { writes_min, ..self }
    }

    /// Whether [`Self::step`] has work. It has none on a full disk, whose reserve is for deletes that free more space.
    #[must_use]
    pub fn is_due(&self, store: &Store) -> bool {
        let writes = store.tree().system_puts(self.kind).saturating_sub(self.writes);
        (self.pass.is_some() || writes >= self.writes_min.max(self.kept * WRITES_PER_ENTRY)) && store.has_disk_space()
    }

    /// Examines some entries, and deletes the stale ones through the log. Returns the record, if there is one.
    ///
    /// # Errors
    /// Those of reading the index, and of [`Store::transact`]. They end the pass.
    pub fn step(&mut self, store: &Store, epoch: Epoch) -> Result<Option<Lsn>> {
        let writes = store.tree().system_puts(self.kind);
        let view = store.view();
        // A value that has expired looks absent, but its entry must stay: watches and links need the delete that it causes.
        let first = index_key(self.kind, if self.kind == INDEX { view.ts().0.saturating_add(1) } else { 0 }, b"");
        let pass = if let Some(pass) = self.pass.take() {
            SweepPass { start: pass.start.max(first), ..pass }
        } else {
            self.writes = writes;
            self.kept = 0;
            let Some(last) = view.scan_prefix(Keyspace::SYSTEM, &[self.kind], true).next() else { return Ok(None) };
            SweepPass { start: first, end: successor(&last?.key), lsn: view.lsn(), writes }
        };
        let mut entries =
            view.scan(Keyspace::SYSTEM, KeyRange::between(pass.start.as_slice().min(&pass.end), &pass.end), false);
        let mut stale = Vec::new();
        let mut bytes = 0;
        let count =
            ((writes - pass.writes) * ENTRIES_PER_WRITE).clamp(STEP_ENTRIES_MIN.min(self.writes_min), STEP_ENTRIES_MAX);
        let clock = &store.env().clock;
        let bytes_max = (store.tree().flush_bytes() / RECORD_DIVISOR).min(BATCH_BYTES_MAX as u64 / 2);
        let end = clock.monotonic() + STEP_TIME;
        for entry in entries.by_ref().take(count as usize) {
            match entry? {
                entry if entry.lsn > pass.lsn => {}
                entry if is_stale(&view, &entry)? => {
                    bytes += entry.key.len() as u64;
                    stale.push(entry);
                }
                _ => self.kept += 1,
            }
            if bytes >= bytes_max || clock.monotonic() >= end {
                break;
            }
        }
        let delete = |newest: &Newest| Ok((delete(newest, &stale, view.lsn())?, ()));
        let written = if stale.is_empty() { None } else { store.transact(WriteId::default(), epoch, delete)?.position };
        if let Some(next) = entries.next() {
            self.pass = Some(SweepPass { start: next?.key, writes, ..pass });
        }
        Ok(written.map(|position| position.lsn))
    }
}

/// Whether the key of an index entry is absent or has another LSN. A key that cannot be read keeps its entry.
/// `View::changed_after` would not do, because compaction drops deletes.
fn is_stale(view: &View, entry: &Entry) -> Result<bool> {
    Ok(view.get_with(Keyspace::USER, &indexed_key(entry)?, |lsn, _| lsn).is_ok_and(|lsn| lsn != Some(entry.lsn)))
}

/// Returns a batch that deletes entries which were stale at a committed LSN. A key never gets an old LSN back, so they still are,
/// unless the entry itself was written again. That happens whenever a key returns to its lease.
fn delete(newest: &Newest, entries: &[Entry], found_at: Lsn) -> Result<Option<Batch>> {
    let mut batch = Batch::new();
    for entry in entries {
        // Ask the memtables first. Reading the tables for each entry would make the sweep slower than the writers.
        let is_unchanged = !newest.view().may_have_put_after(found_at, Keyspace::SYSTEM, &entry.key);
        if is_unchanged || newest.get_with(Keyspace::SYSTEM, &entry.key, |lsn, _| lsn)? == Some(entry.lsn) {
            batch.delete_in(Keyspace::SYSTEM, &entry.key)?;
        }
    }
    Ok((!batch.is_empty()).then_some(batch))
}
