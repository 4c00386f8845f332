//! Finds the writes that the user calls a mistake, and the keys that they may have changed.

use mainstay_client::Change;
use mainstay_engine::KeyRange;
use mainstay_node::codes::Exit;

use super::differences::MomentPair;
use super::series::{EarlierWrites, deletes};
use crate::data::past::{Past, PastWrites, is_log_gone};
use crate::data::ranges::{common_prefix, prefix_of, range_of, within};
use crate::failure::Hint;

/// One write, or the series of deletes between two LSNs.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteRange {
    pub(super) first: u64,
    pub(super) last: u64,
}

impl std::str::FromStr for WriteRange {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (first, last) = text.split_once("..").unwrap_or((text, text));
        let found = first.parse().ok().zip(last.parse().ok()).filter(|(first, last)| 1 <= *first && first <= last);
        found.map(|(first, last)| Self { first, last }).ok_or("expected an LSN of at least 1, or two such as 17..28")
    }
}

/// The writes to revert.
#[derive(Debug, Default)]
pub(super) struct Mistake {
    /// The moments around all writes, or around each write of a series, oldest first.
    pub(super) pairs: Vec<MomentPair>,
    /// The LSN of the first delete of a series that only ends with the write.
    pub(super) series_began: Option<u64>,
    /// The key with which a further part of the same delete would begin, if the last write is large enough to have one.
    ///
    /// `mainstay delete` sends a range that is too large for one write in parts, and begins each part with the last key of the
    /// one before: `a..m`, then `m..t`, then `t..z`. For the first of these writes, this key is `m`.
    pub(super) next_part_key: Option<Vec<u8>>,
}

impl Mistake {
    /// Stands for all writes to some keys after `old` and up to `new`.
    pub(super) fn between(selected: KeyRange, old: u64, new: u64) -> Self {
        Self { pairs: vec![MomentPair { ranges: vec![selected], old, new, commit_ts_us: None }], ..Self::default() }
    }

    /// The last LSN before the mistake.
    pub(super) fn to_lsn(&self) -> u64 {
        self.pairs.first().map_or(0, |pair| pair.old)
    }

    /// The last LSN of the mistake.
    pub(super) fn until_lsn(&self) -> u64 {
        self.pairs.last().map_or(0, |pair| pair.new)
    }

    /// Returns the longest prefix of all keys that the mistake may have changed. It begins with the user's prefix.
    pub(super) fn prefix<'a>(&'a self, selected: &'a [u8]) -> &'a [u8] {
        let ranges = self.pairs.iter().flat_map(|pair| &pair.ranges);
        let common = common_prefix(ranges.map(|range| prefix_of(range.borrowed())));
        if common.starts_with(selected) { common } else { selected }
    }
}

impl WriteRange {
    /// Reads the writes. `prefix` is common to the `selected` keys.
    pub(super) async fn read(self, past: &Past<'_>, selected: KeyRange, prefix: &[u8]) -> anyhow::Result<Mistake> {
        // The selected keys alone may not show what belongs to a series. But not every user may read the others.
        if self.first < self.last
            && !prefix.is_empty()
            && let Ok(mistake) = self.read_under(past, selected.clone(), b"").await
        {
            return Ok(mistake);
        }
        self.read_under(past, selected, prefix).await
    }

    async fn read_under(self, past: &Past<'_>, selected: KeyRange, prefix: &[u8]) -> anyhow::Result<Mistake> {
        let Self { first, last } = self;
        // A watch would wait for a future LSN.
        let readable = last.min(past.client.lsn_at(0).await?);
        let write = match PastWrites::new(past, prefix, last, readable).next().await {
            Ok(Some(write)) => write,
            // The old values can outlive the log, and the two moments differ only in what this write has changed.
            Err(e) if is_log_gone(&e) && first == last && last > 1 => {
                return Ok(Mistake::between(selected, last - 1, last));
            }
            Err(e) => return Err(e),
            Ok(None) => {
                let keys = if prefix.is_empty() { "" } else { " of these keys" };
                return Err(not_found(format!("there is no write{keys} at LSN {last} in the history of this cluster")));
            }
        };
        let is_series = first < last;
        let mut earlier = EarlierWrites::than(past, &write, prefix, is_series.then_some(first));
        let next_part_key = deletes(&write).next_part_key().map(<[u8]>::to_vec);
        let mut mistake =
            Mistake { pairs: vec![around(write, &selected, is_series)], series_began: None, next_part_key };
        while let Some(write) = earlier.next().await? {
            match is_series {
                true => mistake.pairs.push(around(write, &selected, true)),
                false => mistake.series_began = Some(write.lsn),
            }
        }
        mistake.pairs.reverse();
        if let Some(found) = mistake.pairs.first().map(|pair| pair.new).filter(|found| *found > first) {
            self.check_start(past, found, prefix).await?;
        }
        Ok(mistake)
    }

    /// Fails unless the series begins at `found` only because its earlier writes have deleted other keys than the selected ones.
    async fn check_start(self, past: &Past<'_>, found: u64, prefix: &[u8]) -> anyhow::Result<()> {
        let Self { first, last } = self;
        let mut writes = PastWrites::new(past, prefix, first, found - 1);
        let mut is_other = prefix.is_empty();
        while !is_other && let Some(write) = writes.next().await? {
            is_other = write.lsn == first || deletes(&write).is_bulk();
        }
        match is_other {
            true => Err(not_found(format!(
                "the series of deletes that ends at LSN {last} begins at LSN {found}, not at LSN {first}"
            ))),
            false => Ok(()),
        }
    }
}

fn not_found(what: String) -> anyhow::Error {
    let next = "`mainstay history --prefix PREFIX --since TIME` lists the writes with their LSNs".to_owned();
    Hint { what, next, exit: Exit::NotFound }.into()
}

/// Returns the moments before and after a write. The keys of a part of a series are adjacent, so one range has all of them.
fn around(write: Change, selected: &KeyRange, is_part: bool) -> MomentPair {
    let mut ranges = within(write.operations.into_iter().map(range_of).collect(), selected);
    if is_part && let Some((first, last)) = ranges.first().zip(ranges.last()) {
        ranges = vec![KeyRange { start: first.start.clone(), end: last.end.clone() }];
    }
    MomentPair { ranges, old: write.lsn.saturating_sub(1), new: write.lsn, commit_ts_us: Some(write.commit_ts_us) }
}
