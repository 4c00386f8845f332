//! Lets the compaction thread remove the files of obsolete tables.
//!
//! A file is removed by the thread that drops its last handle, which can take tens of milliseconds for each table. On a node,
//! that must not be a reader, because its thread serves other requests, too.

use std::sync::{Arc, Mutex};

use super::lock;
use crate::table::reader::Table;

/// A handle of each obsolete table that readers may still use. `None` while no thread releases them.
#[derive(Debug, Default)]
pub(crate) struct RetiredTables(Mutex<Option<Vec<Arc<Table>>>>);

impl RetiredTables {
    /// Says whether a thread calls [`RetiredTables::release`] regularly.
    pub(crate) fn set_enabled(&self, is_enabled: bool) {
        *lock(&self.0) = is_enabled.then(Vec::new);
    }

    /// Marks a table that has left the tree as obsolete.
    pub(super) fn add(&self, table: &Arc<Table>) {
        table.mark_obsolete();
        if let Some(tables) = &mut *lock(&self.0) {
            tables.push(Arc::clone(table));
        }
    }

    /// Removes the files of the tables that nobody else uses.
    pub(crate) fn release(&self) {
        if let Some(tables) = &mut *lock(&self.0) {
            tables.retain(|table| Arc::strong_count(table) > 1);
        }
    }
}
