//! Decides which write has last removed several keys under a prefix, from the writes in reverse order.
//!
//! A delete only removes a key that exists. That follows from an older put, or from a base backup.

use std::ops::Range;

use mainstay_engine::batch::{Keyspace, Op};
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, KeyBound, KeyRange, Lsn, Result};

use crate::author::Author;
use crate::key_map::{KeyMap, of_span, to_span};
use crate::restore::series::{DeleteSeries, DeleteSummary, MANY};
use crate::window::DatedLsn;

/// Maximum memory for deletes, in bytes. Once half of it is used, the keys of older writes are not followed.
const BYTES_MAX: usize = 256 << 20;
/// Memory that one delete costs besides its key, in bytes.
const DELETE_BYTES: usize = 128;
const REMOVALS_MAX: usize = 1 << 20;

/// A write that may have removed keys under the prefix.
#[derive(Clone, Debug)]
pub(super) struct Removal {
    pub(super) deletes: DeleteSummary,
    is_from_link: bool,
    /// Number of single keys under the prefix that the write is known to have removed.
    single_keys: u64,
    /// Whether other writes to the prefix came between this removal and the next newer one.
    is_separated: bool,
    /// The later writes of clients that delete one key under the prefix.
    single_deletes: Option<LaterDeletes>,
}

/// Writes of clients that have deleted keys under the prefix, and that `--before` does not choose.
#[derive(Clone, Copy, Debug)]
pub(super) struct LaterDeletes {
    pub(super) writes: u64,
    pub(super) first: DatedLsn,
    pub(super) last: DatedLsn,
}

impl LaterDeletes {
    /// Adds a write to those that are known, if any are.
    fn with(known: Option<Self>, lsn: Lsn, ts: CommitTs) -> Option<Self> {
        let write = DatedLsn { lsn, ts };
        let known = known.unwrap_or(Self { writes: 0, first: write, last: write });
        Some(Self { writes: known.writes + 1, first: known.first.min(write), last: known.last.max(write) })
    }
}

impl Removal {
    pub(super) const fn is_range(&self) -> bool {
        self.deletes.in_ranges > 0
    }

    const fn counts(&self) -> bool {
        self.is_range() || self.single_keys > 1
    }

    const fn is_choice(&self) -> bool {
        self.counts() && !self.is_from_link
    }
}

/// A delete of the removal with this index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Remover {
    index: usize,
    is_range: bool,
}

/// Searches the writes, newest first, for those that removed keys under one prefix.
#[derive(Clone, Debug, Default)]
pub(super) struct RemovalSearch {
    prefix: Vec<u8>,
    /// The removals that were seen, newest first.
    all: Vec<Removal>,
    /// Number of removals in `all` whose keys are followed. For the first `decided`, it is known whether they count.
    followed: usize,
    decided: usize,
    /// What removes a key that exists before the writes that were seen.
    removers: KeyMap<Remover>,
    has_other_writes: bool,
    /// The writes of clients that delete one key. They are not followed, so one counts even if it has found no key.
    single_deletes: Option<LaterDeletes>,
    /// Older writes cannot change any answer, unless another removal is found first.
    final_before: CommitTs,
    bytes: usize,
}

impl RemovalSearch {
    pub(super) fn new(prefix: &[u8]) -> Self {
        Self { prefix: prefix.to_vec(), ..Self::default() }
    }

    /// Returns the part of an operation's range that has the prefix, or at least begins with it.
    fn range_of<'a>(&'a self, op: &Op<'a>) -> Option<KeyRange<&'a [u8]>> {
        let Op::DeleteRange { keyspace: Keyspace::USER, range } = *op else { return None };
        let part = KeyRange { start: range.start.max(&self.prefix), ..range };
        (part.start.starts_with(&self.prefix) && !part.is_empty()).then_some(part)
    }

    /// Processes the next older write.
    pub(super) fn see_write(&mut self, lsn: Lsn, ts: CommitTs, author: Author, ops: &[Op<'_>]) -> Result<()> {
        if ts < self.final_before {
            return Ok(());
        }
        let keys = || {
            ops.iter()
                .filter_map(|op| if let Op::Delete { keyspace: Keyspace::USER, key } = *op { Some(key) } else { None })
        };
        let has_range = ops.iter().any(|op| self.range_of(op).is_some());
        let deletes = (author != Author::Expiry && (has_range || keys().any(|key| key.starts_with(&self.prefix))))
            .then(|| DeleteSummary::new(lsn, ts, keys(), has_range));
        if author == Author::Client && deletes.as_ref().is_some_and(|deletes| !deletes.is_bulk()) {
            self.single_deletes = LaterDeletes::with(self.single_deletes, lsn, ts);
        }
        let deletes = deletes.filter(DeleteSummary::is_bulk);
        let is_other = deletes.is_none() && author != Author::Expiry;
        let index = deletes.and_then(|deletes| self.add(deletes, author));
        for op in ops.iter().rev() {
            match (*op, self.range_of(op).map(|range| to_span(range.to_vec()))) {
                (Op::Put { keyspace: Keyspace::USER, key, envelope }, _) if key.starts_with(&self.prefix) => {
                    self.see_put(index, key, envelope)?;
                }
                (Op::Delete { keyspace: Keyspace::USER, key }, _) if key.starts_with(&self.prefix) => {
                    // A range delete of the same write goes first.
                    if self.remover_of(key).is_none_or(|remover| Some(remover.index) != index) {
                        self.set(to_span(KeyRange::only(key)), index.map(|index| Remover { index, is_range: false }));
                    }
                }
                (_, Some(range)) => self.set(range, index.map(|index| Remover { index, is_range: true })),
                _ => continue,
            }
            self.has_other_writes |= is_other;
        }
        Ok(())
    }

    /// Adds a removal. Returns its index, if its keys are to be followed.
    fn add(&mut self, deletes: DeleteSummary, author: Author) -> Option<usize> {
        let index = self.all.len();
        if index == REMOVALS_MAX {
            return None;
        }
        let is_separated = std::mem::take(&mut self.has_other_writes);
        let is_from_link = author == Author::Link;
        self.all.push(Removal {
            deletes,
            is_from_link,
            single_keys: 0,
            is_separated,
            single_deletes: self.single_deletes,
        });
        self.final_before = CommitTs(0);
        let has_room = self.followed == index && self.bytes <= BYTES_MAX / 2 && index + 1 < REMOVALS_MAX;
        self.followed += usize::from(has_room);
        has_room.then_some(index)
    }

    fn remover_of(&self, key: &[u8]) -> Option<Remover> {
        self.removers.get(&KeyBound::Key(key.to_vec())).copied()
    }

    fn see_put(&mut self, index: Option<usize>, key: &[u8], envelope: &[u8]) -> Result<()> {
        // Nobody has seen a key that the same write removes again.
        if let Some(remover) = self.remover_of(key).filter(|remover| Some(remover.index) != index)
            && self.count(remover, envelope)?
        {
            // An older value of the key must not count again.
            self.set(to_span(KeyRange::only(key)), None);
        }
        Ok(())
    }

    /// Counts a value that a delete has met, unless it had expired. Returns whether further ones matter.
    fn count(&mut self, Remover { index, is_range }: Remover, envelope: &[u8]) -> Result<bool> {
        let Some(removal) = self.all.get_mut(index) else { return Ok(false) };
        let has_existed = !Value::decode(envelope)?.expired_at(removal.deletes.ts);
        let (count, enough) =
            if is_range { (&mut removal.deletes.in_ranges, MANY) } else { (&mut removal.single_keys, 2) };
        *count += u64::from(has_existed);
        Ok(*count < enough)
    }

    fn set(&mut self, range: Range<KeyBound>, remover: Option<Remover>) {
        let before = self.removers.len();
        let bytes = DELETE_BYTES + 2 * of_span(&range).start.len();
        match remover {
            Some(remover) => self.removers.insert(range, remover),
            None => self.removers.remove(range),
        }
        self.bytes += bytes * usize::from(remover.is_some() || self.removers.len() > before);
        if self.bytes > BYTES_MAX {
            self.removers = KeyMap::new();
            self.followed = self.decided;
        }
    }

    /// Whether the answer depends on the state before the writes that were seen.
    pub(super) fn needs_state(&self) -> bool {
        self.decided < self.followed
    }

    /// Processes the data from before the writes that were seen. `data` is `None` if there was none.
    pub(super) fn see_base(&mut self, data: Option<&View>) -> Result<()> {
        let open = std::mem::take(&mut self.removers);
        if let Some(view) = data {
            self.count_in(view, open.into_iter().collect())?;
        }
        self.decided = self.followed;
        self.bytes = 0;
        if let Some(chosen) = self.of_client() {
            self.final_before = self.series(&chosen.deletes).open_since().unwrap_or(CommitTs(u64::MAX));
        }
        Ok(())
    }

    /// Counts the keys of a base backup. Each read costs requests, so it stops once more keys would change no answer.
    fn count_in(&mut self, view: &View, mut open: Vec<(Range<KeyBound>, Remover)>) -> Result<()> {
        open.sort_by_key(|(_, remover)| *remover);
        let mut chosen = false;
        let mut has_range = false;
        let mut is_series = false;
        let mut seen = 0;
        for (range, remover) in open {
            for newer in self.all.get(seen..remover.index).unwrap_or_default() {
                is_series = if chosen {
                    is_series && !newer.is_separated && newer.deletes.is_many()
                } else {
                    newer.is_choice()
                };
                chosen = chosen || newer.is_choice();
                has_range = has_range || newer.is_range();
            }
            seen = remover.index;
            let wants_more = |removal: &Removal| match remover.is_range {
                true if is_series && !removal.is_separated => !removal.deletes.is_many(),
                true => !has_range && !removal.is_range(),
                false => !chosen && !removal.counts(),
            };
            let mut scan = view.scan(Keyspace::USER, of_span(&range), false);
            while self.all.get(remover.index).is_some_and(wants_more)
                && let Some(entry) = scan.next_entry()?.filter(|entry| entry.key.starts_with(&self.prefix))
            {
                self.count(remover, entry.envelope)?;
            }
        }
        Ok(())
    }

    /// Returns the newest removal that `is_wanted`, if that is certain.
    fn newest(&self, is_wanted: impl Fn(&Removal) -> bool) -> Option<&Removal> {
        self.all.iter().take(self.decided + 1).find(|removal| is_wanted(removal))
    }

    /// Returns the last range delete, or write of a client that removed several keys.
    pub(super) fn of_client(&self) -> Option<&Removal> {
        self.newest(Removal::is_choice)
    }

    /// Returns the last record of a link that removed several keys.
    pub(super) fn of_link(&self) -> Option<&Removal> {
        self.newest(|removal| removal.counts() && removal.is_from_link)
    }

    /// Returns the writes of clients that have deleted keys under the prefix after a removal.
    pub(super) fn deletes_after(&self, chosen: &Removal) -> Option<LaterDeletes> {
        let later = self.all.iter().take_while(|removal| removal.deletes.lsn > chosen.deletes.lsn);
        // Such a write deletes several keys, but has removed only one under the prefix.
        let of_one_key = later.filter(|removal| removal.single_keys == 1 && !removal.is_from_link);
        of_one_key.fold(chosen.single_deletes, |known, one| LaterDeletes::with(known, one.deletes.lsn, one.deletes.ts))
    }

    /// Returns as much as was seen of the series that ends with a removal.
    pub(super) fn series(&self, last: &DeleteSummary) -> DeleteSeries {
        let mut series = DeleteSeries::ending_with(last.clone());
        let other = DeleteSummary::default();
        for removal in self.all.iter().skip_while(|removal| removal.deletes.lsn >= last.lsn) {
            if series.open_since().is_none_or(|since| removal.deletes.ts < since) {
                return series;
            }
            if removal.is_separated {
                series.see(&other);
            }
            series.see(&removal.deletes);
        }
        if self.has_other_writes {
            series.see(&other);
        }
        series
    }

    /// Whether there were too many deletes to consider all of them.
    pub(super) const fn has_failed(&self) -> bool {
        self.followed < self.all.len()
    }
}
