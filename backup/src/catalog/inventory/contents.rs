//! The entries of the inventory, and what a repository must have after each of them.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_engine::{Lsn, TimelineId};
use rangemap::RangeInclusiveSet;
use serde::{Deserialize, Serialize};

use crate::names::ObjectName;
use crate::repository::documents::Document;
use crate::repository::spelling::{number, text};

/// `inventory/<group>/<number>.json`: an entry of the inventory.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EntryDoc {
    pub(super) format: u32,
    pub(super) number: u64,
    pub(super) created_us: u64,
    pub(super) change: Change,
}

impl Document for EntryDoc {}

/// Consecutive records of a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LogRange {
    #[serde(with = "text")]
    pub(crate) timeline: TimelineId,
    #[serde(with = "number")]
    pub(crate) first: Lsn,
    #[serde(with = "number")]
    pub(crate) last: Lsn,
}

/// Base backups, restore points and records. The inventory has no tables, because the documents of base backups list those. It has
/// records instead of log objects, because a merge replaces those.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Items {
    pub(crate) objects: BTreeSet<ObjectName>,
    pub(crate) log: Vec<LogRange>,
}

impl Items {
    pub(super) fn of_log(range: LogRange) -> Self {
        Self { objects: BTreeSet::new(), log: vec![range] }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.objects.is_empty() && self.log.is_empty()
    }
}

/// What an entry says.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub(crate) enum Change {
    /// These were written. The start of a log counts only if its timeline is new, because a prune may be deleting that start.
    Written(Items),
    /// These records were added to a copy before its end, where they were never copied or have been pruned.
    Filled(Items),
    /// These are about to be deleted on purpose.
    Deleted(Items),
    /// The operator has accepted the loss of these.
    Accepted(Items),
    /// The repository has these, whatever earlier entries say.
    Restarted(Items),
    /// The result of all earlier entries.
    Whole { expected: Items, accepted: Items, filled: Vec<LogRange>, lost_entry: Option<u64> },
}

/// Records of any timelines.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecordSets(BTreeMap<TimelineId, RangeInclusiveSet<u64>>);

impl RecordSets {
    pub(crate) fn of(&self, timeline: TimelineId) -> RangeInclusiveSet<u64> {
        self.0.get(&timeline).cloned().unwrap_or_default()
    }

    /// Whether it has all records of a range.
    pub(crate) fn contains(&self, LogRange { timeline, first, last }: LogRange) -> bool {
        self.0.get(&timeline).and_then(|set| set.get(&first.0)).is_some_and(|range| last.0 <= *range.end())
    }

    fn insert(&mut self, ranges: &[LogRange]) {
        for range in ranges.iter().filter(|range| range.first <= range.last) {
            self.0.entry(range.timeline).or_default().insert(range.first.0..=range.last.0);
        }
    }

    fn remove(&mut self, ranges: &[LogRange]) {
        for range in ranges.iter().filter(|range| range.first <= range.last) {
            self.0.entry(range.timeline).or_default().remove(range.first.0..=range.last.0);
        }
    }

    fn into_ranges(self) -> Vec<LogRange> {
        let ranges_of = |(timeline, set): (TimelineId, RangeInclusiveSet<u64>)| {
            set.into_iter().map(move |range| LogRange { timeline, first: Lsn(*range.start()), last: Lsn(*range.end()) })
        };
        self.0.into_iter().flat_map(ranges_of).collect()
    }
}

/// What a repository must have.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inventory {
    /// Its base backups and restore points.
    pub(crate) objects: BTreeSet<ObjectName>,
    /// The first and the last record of each timeline. A range is empty if all of it was pruned.
    log: BTreeMap<TimelineId, LogRange>,
    /// The documents that the operator has given up.
    pub(crate) accepted_objects: BTreeSet<ObjectName>,
    pub(crate) accepted_log: RecordSets,
    /// Records that the repository has, even if the document of a gap says otherwise.
    pub(crate) filled: RecordSets,
    /// The number of an entry that is missing or unusable.
    pub(crate) lost_entry: Option<u64>,
    /// The objects that the entries of this group have deleted. They may still be there.
    deleted: BTreeSet<ObjectName>,
}

impl Inventory {
    /// Returns the records that each timeline must have, except for accepted gaps.
    pub(crate) fn logs(&self) -> impl Iterator<Item = LogRange> {
        self.log.values().copied().filter(|range| range.first <= range.last)
    }

    pub(crate) fn log_of(&self, timeline: TimelineId) -> Option<LogRange> {
        self.log.get(&timeline).copied().filter(|range| range.first <= range.last)
    }

    /// Forgets what the repository must have, but not what the operator has accepted.
    pub(crate) fn forget_expected(&mut self) {
        self.apply(Change::Restarted(Items::default()));
    }

    pub(super) fn apply(&mut self, change: Change) {
        match change {
            Change::Written(items) => self.add(items),
            Change::Filled(items) => {
                for range in &items.log {
                    let known = self.log.entry(range.timeline).or_insert(*range);
                    known.first = known.first.min(range.first);
                }
                self.filled.insert(&items.log);
                self.accepted_log.remove(&items.log);
                self.add(items);
            }
            Change::Deleted(items) => self.delete(items),
            Change::Accepted(items) => {
                self.accepted_objects.extend(items.objects);
                self.accepted_log.insert(&items.log);
                self.lost_entry = None;
            }
            Change::Restarted(items) => {
                self.objects = items.objects;
                self.log = items.log.into_iter().map(|range| (range.timeline, range)).collect();
                self.lost_entry = None;
            }
            Change::Whole { expected, accepted, filled, lost_entry } => {
                self.apply(Change::Restarted(expected));
                self.apply(Change::Accepted(accepted));
                self.filled.insert(&filled);
                self.lost_entry = lost_entry;
            }
        }
    }

    fn add(&mut self, Items { objects, log }: Items) {
        self.accepted_objects.retain(|name| !objects.contains(name));
        self.objects.extend(objects);
        for range in log {
            let known = self.log.entry(range.timeline).or_insert(range);
            known.last = known.last.max(range.last);
        }
    }

    fn delete(&mut self, Items { objects, log }: Items) {
        self.objects.retain(|name| !objects.contains(name));
        self.deleted.extend(objects);
        self.filled.remove(&log);
        for range in log {
            let known = self.log.entry(range.timeline).or_insert(range);
            known.first = known.first.max(range.last.next());
        }
    }

    /// Adds objects that are there without an entry.
    pub(super) fn adopt(&mut self, present: Vec<ObjectName>) {
        self.objects.extend(present.into_iter().filter(|name| !self.deleted.contains(name)));
    }

    pub(super) fn into_whole(self) -> Change {
        let log = self.logs().collect();
        Change::Whole {
            expected: Items { objects: self.objects, log },
            accepted: Items { objects: self.accepted_objects, log: self.accepted_log.into_ranges() },
            filled: self.filled.into_ranges(),
            lost_entry: self.lost_entry,
        }
    }
}
