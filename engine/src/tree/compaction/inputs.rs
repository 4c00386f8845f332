//! Finds the tables that a merge must rewrite in its target level.
//!
//! The outputs go between the tables that stay. So a table may stay only if no input key lies between its first and its last key. That
//! includes deletes: the merge may drop one, and its key would then come back from the table that has stayed.

use std::collections::BTreeMap;

use crate::table::successor;
use crate::tree::waste;

use super::layout::{LevelLayout, SplitLevel, TableSummary};
use super::picker::{PickerOptions, Plan};

#[derive(Debug)]
pub(super) struct MergeInputs<'a> {
    tables: BTreeMap<u128, &'a TableSummary>,
    level: usize,
}

impl<'a> MergeInputs<'a> {
    /// Returns the inputs for a merge of exactly these tables, or `None` if one must be avoided or they are too large.
    pub(super) fn exactly(
        options: &PickerOptions,
        tables: impl IntoIterator<Item = &'a TableSummary>,
        level: usize,
    ) -> Option<Self> {
        let inputs = Self { tables: tables.into_iter().map(|t| (t.id, t)).collect(), level };
        (!inputs.tables().any(|t| options.avoids(t)) && options.limit.allows(inputs.bytes())).then_some(inputs)
    }

    /// Returns the inputs for a merge of `taken` into a level below level 0, or `None` if it is not allowed. They include the tables that
    /// its keys fall into, and the small tables beside the outputs. Otherwise, each merge could leave further small tables behind.
    pub(super) fn of(
        layout: &'a LevelLayout,
        options: &PickerOptions,
        taken: &[&'a TableSummary],
        level: usize,
    ) -> Option<Self> {
        if taken.iter().any(|t| options.avoids(t)) {
            return None;
        }
        // Tables without entries have only range deletes, which go into the last output.
        let mut needed: Vec<&TableSummary> = layout.level(level).iter().take_while(|t| t.keys.is_none()).collect();
        let mut neighbors = Vec::new();
        for table in taken {
            // Each round places one key of the table in the level, and then skips the keys that would have the same place.
            let mut next = table.first_key_from(&[]);
            while let Some(key) = next {
                let SplitLevel { before, rest: mut after } = layout.split_at(level, &key);
                let from = match after.split_first() {
                    // The key falls into a table.
                    Some((hit, rest)) if *hit.span().first <= *key => {
                        needed.push(hit);
                        after = rest;
                        Some(successor(hit.span().last))
                    }
                    // The key falls into a gap, or after the last table.
                    following => following.map(|(t, _)| t.span().first.to_vec()),
                };
                neighbors.extend(small_run(options, table, before.iter().rev()));
                neighbors.extend(small_run(options, table, after.iter()));
                next = from.and_then(|from| table.first_key_from(&from));
            }
        }
        let needed = || taken.iter().chain(&needed).copied();
        // The neighbors are optional, so a merge that would be too large with them goes without.
        Self::exactly(options, needed().chain(neighbors), level).or_else(|| Self::exactly(options, needed(), level))
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &'a TableSummary> {
        self.tables.values().copied()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.tables().map(|t| t.bytes).sum()
    }

    /// Returns whether scans have wasted as much time in the inputs as the merge takes.
    pub(super) fn is_justified_by_scans(&self) -> bool {
        self.tables().map(|t| t.wasted_steps).sum::<u64>() >= waste::price(self.bytes())
    }

    pub(super) fn plan(self) -> Plan {
        Plan::Merge { ids: self.tables.into_keys().collect(), level: self.level as u8 }
    }
}

/// Returns whether a move of the table into a level would put two small tables side by side.
pub(super) fn has_small_neighbor(
    layout: &LevelLayout,
    options: &PickerOptions,
    table: &TableSummary,
    level: usize,
) -> bool {
    let SplitLevel { before, rest: after } = layout.split_at(level, table.span().first);
    let mut neighbors = small_run(options, table, before.iter().rev()).chain(small_run(options, table, after.iter()));
    options.is_small(table) && neighbors.next().is_some()
}

/// Returns the leading small tables of `outward` that a merge of `table` absorbs, until they add up to a large table.
fn small_run<'a>(
    options: &PickerOptions,
    table: &TableSummary,
    outward: impl Iterator<Item = &'a TableSummary>,
) -> impl Iterator<Item = &'a TableSummary> {
    let mut bytes = 0;
    outward.take_while(move |t| {
        let has_room = bytes < options.large_bytes;
        bytes += t.raw_bytes;
        has_room && options.is_small(t) && !options.avoids(t) && t.has_same_kind_of_keys(table)
    })
}
