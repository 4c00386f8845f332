//! A view with the changes of a batch that is not written yet, so that a transaction can read its own writes.

use std::sync::Arc;

use super::memtable::{Memtable, RecordChanges};
use super::view::View;
use crate::batch::Batch;
use crate::error::Result;
use crate::lsn::{CommitTs, Position};

/// The size that the memtable expects. It can grow.
const MEMTABLE_BYTES: usize = 64 << 10;

/// A view plus an unwritten batch. The changes get the LSNs after the view, so nothing may be appended meanwhile.
#[derive(Debug)]
pub(crate) struct OverlayView {
    view: View,
    /// Created by the first read that follows a change.
    memtable: Option<Arc<Memtable>>,
    /// Length of the encoded operations that `memtable` contains.
    bytes: usize,
}

impl OverlayView {
    pub(crate) const fn on(view: View) -> Self {
        Self { view, memtable: None, bytes: 0 }
    }

    pub(crate) const fn ts(&self) -> CommitTs {
        self.view.ts()
    }

    /// Returns the view with `batch`, which may only have grown since the last call.
    pub(crate) fn view(&mut self, batch: &Batch) -> Result<View> {
        let more = batch.after(self.bytes);
        if !more.is_empty() {
            let lsn = self.view.lsn().next();
            let ts = self.view.ts();
            let mut version = Arc::clone(self.view.version());
            let memtable = self.memtable.get_or_insert_with(|| {
                let memtable = Arc::new(Memtable::new(MEMTABLE_BYTES, &Memtable::pool(MEMTABLE_BYTES)));
                version = Arc::new(version.below(&[Arc::clone(&memtable)], lsn));
                memtable
            });
            memtable.apply(Position { lsn, ts, ..Position::default() }, RecordChanges::of_batch(&more, lsn))?;
            self.view = View::new(version, lsn, ts);
            self.bytes = batch.raw().len();
        }
        Ok(self.view.clone())
    }
}
