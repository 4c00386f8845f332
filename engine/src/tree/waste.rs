//! Decides when scans have wasted enough steps on deleted keys to justify a flush or a compaction.
//!
//! Each memtable and table counts the steps that were wasted in it. The work starts when they have taken about as long as it will.
//! So the work that scans cause stays in proportion to their own, however large the tree is.

use crate::exec::Wake;
use crate::limits::Options;

use super::memtable::Memtable;

/// Bytes of tables that a compaction writes in the time that a scan needs for a deleted key.
const BYTES_PER_STEP: u64 = 16;
/// A seek in a table takes about as long as this many steps.
pub(super) const STEPS_PER_SEEK: u64 = 64;
/// What the syncs and the edit of the manifest cost in each flush and compaction, as bytes of tables.
const FIXED_BYTES: u64 = 256 << 10;
/// An early flush costs this fraction of a full memtable. Its bytes would be written anyway, but it adds tables that must be merged.
const FLUSH_DIVISOR: u64 = 4;

/// Returns the number of wasted steps that justify a compaction of this many bytes.
pub(super) const fn price(bytes: u64) -> u64 {
    bytes.saturating_add(FIXED_BYTES) / BYTES_PER_STEP
}

/// Requests a flush when scans have wasted enough steps in a memtable.
#[derive(Debug)]
pub(crate) struct FlushTrigger {
    price: u64,
    pub(crate) wake: Wake,
}

impl FlushTrigger {
    pub(super) fn new(options: &Options) -> Self {
        Self { price: price(options.memtable_bytes as u64 / FLUSH_DIVISOR), wake: Wake::new() }
    }

    pub(super) fn add_wasted_steps(&self, memtable: &Memtable, steps: u64) {
        let before = memtable.add_wasted_steps(steps);
        if before < self.price && self.price <= before + steps {
            self.wake.wake();
        }
    }

    pub(super) fn is_due(&self, memtable: &Memtable) -> bool {
        memtable.wasted_steps() >= self.price
    }
}
