//! Verifies the tables of an open tree, in steps.
//!
//! A verification opens the file again and bypasses all caches. It does not prevent obsolete tables from being removed
//! between two steps.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use super::{Tree, lock};
use crate::finding::{Finding, ScrubStep};
use crate::table::TableFile;
use crate::table::reader::Table;
use crate::table::verify::TableCheck;

#[derive(Debug)]
pub(crate) struct TableScrub {
    table: Weak<Table>,
    path: PathBuf,
    file: TableFile,
    check: Option<TableCheck>,
}

impl TableScrub {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the handle that the tree had when the scrub started, unless it was dropped.
    pub(super) fn table(&self) -> Option<Arc<Table>> {
        self.table.upgrade()
    }

    pub(crate) const fn id(&self) -> u128 {
        self.file.id
    }

    /// Returns the length of the table in bytes.
    pub(crate) const fn bytes(&self) -> u64 {
        self.file.bytes
    }

    /// Verifies about `bytes` more.
    pub(crate) fn step(&mut self, tree: &Tree, bytes: u64) -> ScrubStep {
        // This handle keeps the file from being removed.
        let Some(table) = self.table.upgrade() else { return ScrubStep::Gone };
        let found = match &mut self.check {
            None => match TableCheck::open(&tree.env.fs, &self.path) {
                Ok(check) => {
                    self.check = Some(check);
                    return ScrubStep::Read(0);
                }
                Err(e) => Finding::of(e, 0).map(|f| vec![f]),
            },
            Some(check) => {
                if let Some(read) = check.step(bytes) {
                    return ScrubStep::Read(read);
                }
                let Some(check) = self.check.take() else { return ScrubStep::Gone };
                check.findings(&self.path, Some(&self.file))
            }
        };
        // If the table was repaired or merged since, the result is no longer valid.
        if !tree.has_table(&table) {
            return ScrubStep::Gone;
        }
        found.map_or_else(ScrubStep::Unread, ScrubStep::Whole)
    }
}

impl Tree {
    /// Returns a verification for each table, with its properties in the manifest.
    pub(crate) fn tables_to_scrub(&self) -> Vec<TableScrub> {
        let (files, version) = {
            let manifest = lock(&self.manifest);
            (manifest.state().tables.clone(), self.version())
        };
        let of = |(file, t): (TableFile, &Arc<Table>)| TableScrub {
            table: Arc::downgrade(t),
            path: t.path().to_owned(),
            file,
            check: None,
        };
        let facts = |t: &Arc<Table>| files.get(t.id()).map(|p| p.file);
        let named = version.all_tables().filter_map(|t| Some((facts(t)?, t)));
        named.map(of).collect()
    }

    /// Returns a verification for one table, if the tree has it.
    pub(crate) fn table_to_scrub(&self, id: u128) -> Option<TableScrub> {
        self.tables_to_scrub().into_iter().find(|t| t.file.id == id)
    }

    /// Returns whether the tree uses this handle.
    pub(super) fn has_table(&self, table: &Arc<Table>) -> bool {
        self.published.with(|v| v.all_tables().any(|t| Arc::ptr_eq(t, table)))
    }
}
