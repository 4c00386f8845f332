//! The damaged tables of the tree.
//!
//! Compactions and the checks of the store note damage here. Compaction leaves these tables unchanged until they are
//! repaired. The lock is never held during I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use super::manifest::HISTORY;
use super::{TableScrub, Tree, lock};
use crate::error::Error;
use crate::lsn::Lsn;
use crate::suspects::SuspectFiles;
use crate::table::inspect::SpacedKey;
use crate::table::inspect::spaced;
use crate::table::reader::Table;
use crate::table::{Span, TableFile};

/// A damaged table of the tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedTable {
    /// Id, length and hash from the manifest. An intact copy has the same ones.
    pub file: TableFile,
    /// Path of the file.
    pub path: PathBuf,
    /// Level of the table; `None` for a history table.
    pub level: Option<u8>,
    /// First and last key of the table; `None` without entries. Reads of other keys do not need it.
    pub keys: Option<Span<SpacedKey>>,
    /// Lowest and highest LSN in the table.
    pub lsns: Span<Lsn>,
    /// The error, with path and offset.
    pub what: String,
}

/// Errors by table id. To avoid an entry for a table that the tree no longer has, entries are only added while the lock
/// is held and the current version has the table. Code that removes or replaces a table changes the version first and
/// removes the entry afterwards.
#[derive(Debug, Default)]
pub(super) struct DamagedTables(Mutex<BTreeMap<u128, String>>);

impl DamagedTables {
    pub(super) fn len(&self) -> u64 {
        lock(&self.0).len() as u64
    }

    pub(super) fn ids(&self) -> BTreeSet<u128> {
        lock(&self.0).keys().copied().collect()
    }

    pub(super) fn all(&self) -> BTreeMap<u128, String> {
        lock(&self.0).clone()
    }

    /// Clears the damage entry of a table that is intact again.
    pub(super) fn forget(&self, id: u128) {
        lock(&self.0).remove(&id);
    }
}

impl Tree {
    /// Returns the damaged tables, sorted by id.
    #[must_use]
    pub fn damaged_tables(&self) -> Vec<DamagedTable> {
        let noted = self.damaged.all();
        if noted.is_empty() {
            return Vec::new();
        }
        let (placed, version) = {
            let manifest = lock(&self.manifest);
            (manifest.state().tables.clone(), self.version())
        };
        let facts = |(id, what): (u128, String)| {
            let placed = placed.get(id)?;
            let properties = version.all_tables().find(|t| t.id() == id)?.properties();
            Some(DamagedTable {
                file: placed.file,
                path: self.table_path(id),
                level: (placed.level != HISTORY).then_some(placed.level),
                keys: (properties.entries > 0)
                    .then(|| Span { first: spaced(&properties.min_key), last: spaced(&properties.max_key) }),
                lsns: Span { first: properties.min_lsn, last: properties.max_lsn },
                what,
            })
        };
        noted.into_iter().filter_map(facts).collect()
    }

    /// Returns the errors of all damaged tables, in no particular order.
    #[must_use]
    pub(crate) fn damage(&self) -> Vec<String> {
        lock(&self.damaged.0).values().cloned().collect()
    }

    pub(crate) fn damaged_ids(&self) -> BTreeSet<u128> {
        self.damaged.ids()
    }

    /// Returns the files in which reads have met damage.
    pub(crate) const fn suspects(&self) -> &SuspectFiles {
        &self.suspects
    }

    /// Notes damage that a scrub found, unless the table was replaced or merged since.
    pub(crate) fn note_damage(&self, scrub: &TableScrub, what: String) {
        if let Some(table) = scrub.table() {
            self.note_damaged(&table, what);
        }
    }

    /// Clears the damage entry of a table that a scrub found intact.
    pub(crate) fn forget_damage(&self, id: u128) {
        self.damaged.forget(id);
    }

    pub(super) fn note_damaged(&self, table: &Arc<Table>, what: String) {
        let mut damaged = lock(&self.damaged.0);
        if self.has_table(table) {
            damaged.insert(table.id(), what);
        }
    }

    /// Notes the error if it shows damage of one of the tree's tables. Returns any other error.
    pub(super) fn note_error(&self, e: Error) -> Result<(), Error> {
        if self.note_if_damaged(&e) { Ok(()) } else { Err(e) }
    }

    /// Notes the error if it shows damage of one of the tree's tables, and returns whether it does. Unreadable data
    /// counts as damage too, because the same compaction would fail again after every start.
    pub(crate) fn note_if_damaged(&self, e: &Error) -> bool {
        // Compare whole paths, because a checkpoint has files with the same names.
        let path = e.damaged_file();
        let table = path.and_then(|path| self.version().all_tables().find(|t| t.path() == path).cloned());
        let Some(table) = table else { return false };
        self.note_damaged(&table, e.to_string());
        true
    }

    /// Clears the damage entries of tables that the tree no longer has.
    pub(super) fn forget_gone_damage(&self) {
        let mut damaged = lock(&self.damaged.0);
        if !damaged.is_empty() {
            let version = self.version();
            damaged.retain(|id, _| version.all_tables().any(|t| t.id() == *id));
        }
    }
}
