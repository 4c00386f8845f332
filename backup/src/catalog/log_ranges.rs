//! Folds the names of a timeline's log objects into ranges of records, so that their number does not matter.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use mainstay_engine::{Epoch, Lsn};
use rangemap::RangeInclusiveSet;

use crate::catalog::{LogSlice, TimelineArchive, WalRef, wal_object};
use crate::error::Result;
use crate::names::ObjectName;
use crate::repository::access::Access;
use crate::repository::listing::ListedObject;
use crate::repository::wal_object::is_possible_size;

/// Number of ranges after which a listing ends \[I12\]. There is a gap after each.
const RANGES_MAX: usize = 100_000;
/// Number of gaps that are listed again. A listing misses only objects that are written meanwhile, so these are the last ones.
const DOUBTFUL_GAPS: usize = 100;

/// The records that the usable log objects of a timeline have.
#[derive(Default)]
pub(crate) struct LogRanges {
    records: RangeInclusiveSet<u64>,
    /// The longest slice that has the first record.
    first: Option<LogSlice>,
    /// The last record in the names of each epoch, also without its document.
    named: BTreeMap<Epoch, Lsn>,
}

impl LogRanges {
    /// Adds objects. `archive` has the epochs.
    pub(crate) fn add(&mut self, archive: &TimelineArchive, listed: &[ListedObject]) {
        for WalRef { name, .. } in listed.iter().filter_map(wal_object) {
            let last = self.named.entry(name.epoch).or_default();
            *last = name.last.max(*last);
        }
        for slice in archive.slices_of(listed.iter().filter_map(wal_object)).filter(|slice| archive.is_usable(slice)) {
            self.records.insert(slice.from.0..=slice.to.0);
            self.first = self.first.into_iter().chain([slice]).min_by_key(|p| (p.from, std::cmp::Reverse(p.to)));
        }
    }

    /// Whether it has too many gaps for more objects to be added.
    pub(crate) fn is_full(&self) -> bool {
        self.records.len() >= RANGES_MAX
    }

    /// Returns the epochs that have objects.
    pub(crate) fn epochs(&self) -> impl Iterator<Item = Epoch> {
        self.named.keys().copied()
    }

    /// Returns the last record in any name.
    pub(crate) fn last_named(&self) -> Option<Lsn> {
        self.named.values().max().copied()
    }

    pub(crate) const fn records(&self) -> &RangeInclusiveSet<u64> {
        &self.records
    }

    pub(crate) const fn first_slice(&self) -> Option<LogSlice> {
        self.first
    }

    pub(crate) fn last_record(&self) -> Option<Lsn> {
        self.records.last().map(|range| Lsn(*range.end()))
    }

    /// Returns the gaps in `from..=to`.
    pub(crate) fn gaps(&self, from: Lsn, to: Lsn) -> impl DoubleEndedIterator<Item = RangeInclusive<Lsn>> + use<> {
        let gaps: Vec<_> = if from <= to { self.records.gaps(&(from.0..=to.0)).collect() } else { Vec::new() };
        gaps.into_iter().map(|gap| Lsn(*gap.start())..=Lsn(*gap.end()))
    }

    /// Adds and returns the objects that the listing has missed. A listing is not atomic, so a gap counts only if a second one confirms it.
    pub(crate) async fn list_gaps_again(
        &mut self,
        access: &Access,
        archive: &TimelineArchive,
    ) -> Result<Vec<ListedObject>> {
        let mut doubtful = Vec::new();
        for (epoch, doc) in archive.epochs.iter().rev() {
            let last = self.named.get(epoch).map_or(Lsn::ZERO, |last| archive.epoch_end(*epoch).prev().min(*last));
            doubtful.extend(self.gaps(doc.start_lsn, last).rev().map(|gap| (doc, gap)));
        }
        doubtful.truncate(DOUBTFUL_GAPS);
        let mut missed = Vec::new();
        for (epoch, gap) in doubtful {
            let (first, last) = gap.into_inner();
            // Later objects are left out, because they could have new gaps.
            let is_later = |listed: &ListedObject| matches!(listed.name, ObjectName::Wal(name) if name.first > last);
            let mut listed = access.list_log(epoch, first, |listed| listed.last().is_some_and(is_later)).await?.objects;
            listed.retain(|listed| !is_later(listed) && is_possible_size(listed.bytes));
            self.add(archive, &listed);
            missed.extend(listed);
        }
        Ok(missed)
    }
}
