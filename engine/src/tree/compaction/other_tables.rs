//! The main tables that a flush or a merge does not read, and what they say about its keys.

use std::sync::Arc;

use crate::lsn::Lsn;
use crate::table::GetCounts;
use crate::table::filter::key_hash;
use crate::table::reader::Table;
use crate::tree::version::TreeVersion;

/// Tables that are sorted by key and do not overlap, with a position in them.
#[derive(Debug)]
struct SortedRun {
    tables: Arc<Vec<Arc<Table>>>,
    at: usize,
}

impl SortedRun {
    const fn of(tables: Arc<Vec<Arc<Table>>>) -> Self {
        Self { tables, at: 0 }
    }

    /// Returns the table between whose first and last key this one lies.
    fn table_of(&mut self, key: &[u8]) -> Option<&Arc<Table>> {
        while self.tables.get(self.at).is_some_and(|t| t.properties().max_key.as_slice() < key) {
            self.at += 1;
        }
        self.tables.get(self.at).filter(|t| t.properties().min_key.as_slice() <= key)
    }
}

/// The tables above and below the output of a flush or a merge. Ask for keys in ascending order.
#[derive(Debug, Default)]
pub(in crate::tree) struct OtherTables {
    above: Vec<SortedRun>,
    below: Vec<SortedRun>,
}

impl OtherTables {
    /// Returns the tables for a flush. A concurrent compaction moves keys between them, but does not add any.
    pub(in crate::tree) fn of_flush(version: &TreeVersion) -> Self {
        let [level0, sorted @ ..] = &version.levels;
        Self { above: Vec::new(), below: each_alone(level0.iter()).chain(whole(sorted)).collect() }
    }

    /// Returns the tables for a merge into `level`. Inputs within level 0 must be adjacent if the output stays there.
    pub(super) fn of_merge(version: &TreeVersion, level: usize, is_input: impl Fn(&Table) -> bool) -> Self {
        let [level0, sorted @ ..] = &version.levels;
        let newer = if level == 0 { level0.iter().take_while(|t| !is_input(t)).count() } else { level0.len() };
        let others = |from: usize, to: usize| each_alone(level0.iter().take(to).skip(from).filter(|t| !is_input(t)));
        let upper = sorted.iter().take(level.saturating_sub(1));
        let upper =
            upper.map(|tables| SortedRun::of(Arc::new(tables.iter().filter(|t| !is_input(t)).cloned().collect())));
        Self {
            above: others(0, newer).chain(upper).collect(),
            below: others(newer, level0.len()).chain(whole(sorted.get(level..).unwrap_or_default())).collect(),
        }
    }

    /// Returns false if no table below has a version of the key.
    pub(super) fn may_have_older(&mut self, key: &[u8]) -> bool {
        self.below.iter_mut().filter_map(|run| run.table_of(key)).any(|table| table.may_have(key))
    }

    /// Returns false if no table above has a version of the key below this LSN.
    pub(super) fn may_have_newer(&mut self, key: &[u8], before: Lsn) -> bool {
        let tables = self.above.iter_mut().filter_map(|run| run.table_of(key));
        tables.filter(|table| table.properties().min_lsn < before).any(|table| {
            !table.is_local()
                || !matches!(table.get(key, key_hash(key), before.prev(), &mut GetCounts::default()), Ok(None))
        })
    }
}

fn each_alone<'a>(tables: impl Iterator<Item = &'a Arc<Table>>) -> impl Iterator<Item = SortedRun> {
    tables.map(|table| SortedRun::of(Arc::new(vec![Arc::clone(table)])))
}

fn whole(levels: &[Arc<Vec<Arc<Table>>>]) -> impl Iterator<Item = SortedRun> {
    levels.iter().filter(|tables| !tables.is_empty()).map(|tables| SortedRun::of(Arc::clone(tables)))
}
