//! `mainstay history --summary`: counts the puts and deletes over time, to show when a mistake began and ended.

use std::cmp::Reverse;
use std::time::Duration;

use mainstay_client::{Change, Operation};
use mainstay_engine::KeyRange;
use mainstay_status::format::time;
use serde::Serialize;

use crate::data::past::{Past, PastKeys, PastWrites};
use crate::data::ranges::within;
use crate::output;

/// The lengths of an interval in seconds. Each one divides the next, so that intervals can be merged.
const INTERVALS_S: [u64; 14] = [1, 5, 10, 30, 60, 300, 600, 1800, 3600, 10_800, 21_600, 86_400, 604_800, 31_449_600];
/// Maximum number of intervals with changes.
const INTERVALS_MAX: usize = 40;
/// Number of writes that are named as the largest.
const LARGEST: usize = 5;
/// Length of the longest bar, in characters.
const BAR_WIDTH: u64 = 30;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
struct Counts {
    puts: u64,
    /// A range counts with the keys that it has removed, and a single key even if it did not exist.
    deletes: u64,
    /// Number of keys whose time to live or lease has ended.
    expired: u64,
}

impl Counts {
    const fn add(&mut self, other: Self) {
        self.puts += other.puts;
        self.deletes += other.deletes;
        self.expired += other.expired;
    }

    const fn written(self) -> u64 {
        self.puts + self.deletes
    }
}

#[derive(Clone, Copy, Debug, Serialize)]
struct Interval {
    #[serde(rename = "from", serialize_with = "as_time")]
    from_us: u64,
    first_lsn: u64,
    last_lsn: u64,
    #[serde(flatten)]
    counts: Counts,
}

#[derive(Clone, Copy, Debug, Serialize)]
struct LargeWrite {
    lsn: u64,
    #[serde(rename = "commit_time", serialize_with = "as_time")]
    commit_ts_us: u64,
    puts: u64,
    deletes: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it with a reference")]
fn as_time<S: serde::Serializer>(time_us: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&time::utc(*time_us))
}

#[derive(Debug, Serialize)]
pub(super) struct Summary {
    #[serde(flatten)]
    total: Counts,
    interval_s: u64,
    /// The intervals with changes, oldest first.
    intervals: Vec<Interval>,
    largest: Vec<LargeWrite>,
}

impl Default for Summary {
    fn default() -> Self {
        Self { total: Counts::default(), interval_s: 1, intervals: Vec::new(), largest: Vec::new() }
    }
}

impl Summary {
    pub(super) async fn of(past: &Past<'_>, range: &KeyRange, first_lsn: u64, last_lsn: u64) -> anyhow::Result<Self> {
        let mut summary = Self::default();
        let mut keys = PastKeys::new(past, &range.start, last_lsn);
        let mut writes = PastWrites::new(past, &range.start, first_lsn, last_lsn);
        while let Some(write) = writes.next().await? {
            let Change { lsn, commit_ts_us, .. } = write;
            summary.add(lsn, commit_ts_us, count(write, range, &mut keys).await?);
        }
        Ok(summary)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.intervals.is_empty()
    }

    fn add(&mut self, lsn: u64, commit_ts_us: u64, counts: Counts) {
        if counts == Counts::default() {
            return;
        }
        self.total.add(counts);
        self.extend(Interval { from_us: commit_ts_us, first_lsn: lsn, last_lsn: lsn, counts });
        while self.intervals.len() > INTERVALS_MAX
            && let Some(longer) = INTERVALS_S.into_iter().find(|seconds| *seconds > self.interval_s)
        {
            self.interval_s = longer;
            std::mem::take(&mut self.intervals).into_iter().for_each(|interval| self.extend(interval));
        }
        if counts.written() > 0 {
            self.largest.push(LargeWrite { lsn, commit_ts_us, puts: counts.puts, deletes: counts.deletes });
            self.largest.sort_by_key(|write| Reverse(write.puts + write.deletes));
            self.largest.truncate(LARGEST);
        }
    }

    /// Adds changes that follow all others.
    fn extend(&mut self, next: Interval) {
        let from_us = next.from_us - next.from_us % (self.interval_s * 1_000_000);
        match self.intervals.last_mut().filter(|last| last.from_us == from_us) {
            Some(last) => {
                last.last_lsn = next.last_lsn;
                last.counts.add(next.counts);
            }
            None => self.intervals.push(Interval { from_us, ..next }),
        }
    }

    pub(super) fn text(&self) -> String {
        let most = self.intervals.iter().map(|interval| interval.counts.written()).max().unwrap_or(0).max(1);
        let bar = |sign: &str, keys: u64| sign.repeat((keys * BAR_WIDTH).div_ceil(most) as usize);
        let intervals = self.intervals.iter().map(|&Interval { from_us, first_lsn, last_lsn, counts }| {
            let numbers = [first_lsn, last_lsn, counts.puts, counts.deletes, counts.expired].map(|n| n.to_string());
            let chart = bar("+", counts.puts) + &bar("-", counts.deletes);
            [time::utc_seconds(from_us)].into_iter().chain(numbers).chain([chart]).collect()
        });
        let largest = self.largest.iter().map(|write| {
            vec![
                write.lsn.to_string(),
                time::utc(write.commit_ts_us),
                write.puts.to_string(),
                write.deletes.to_string(),
            ]
        });
        format!(
            "{}\neach line covers {}; times without a change have no line\n\nthe largest writes:\n{}",
            output::table(&["from", "first LSN", "last LSN", "puts", "deletes", "expired", ""], intervals),
            time::duration(Duration::from_secs(self.interval_s)),
            output::table(&["LSN", "time", "puts", "deletes"], largest)
        )
    }
}

/// Counts the selected keys of a write.
async fn count(write: Change, selected: &KeyRange, keys: &mut PastKeys<'_>) -> anyhow::Result<Counts> {
    let mut counts = Counts::default();
    let mut ranges = Vec::new();
    for operation in write.operations {
        match operation {
            Operation::Put { key, .. } | Operation::Delete { key } if !selected.end.is_after(&key) => {}
            Operation::Put { .. } => counts.puts += 1,
            Operation::Delete { .. } if write.is_expiry => counts.expired += 1,
            Operation::Delete { .. } => counts.deletes += 1,
            Operation::DeleteRange { start, end } => ranges.push(KeyRange::decode(start, end)),
        }
    }
    for range in within(ranges, selected) {
        let deleted = keys.at(write.lsn - 1, &range).await?;
        counts.deletes += deleted.count(u64::MAX).await?;
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_period_has_few_intervals_and_keeps_each_count() {
        let mut summary = Summary::default();
        // One put each minute for three days, and one large delete.
        for minute in 0..3 * 1440 {
            let counts = Counts { puts: 1, deletes: if minute == 2000 { 500 } else { 0 }, expired: 0 };
            summary.add(minute + 1, minute * 60_000_000, counts);
        }
        assert_eq!((summary.interval_s, summary.intervals.len()), (10_800, 24));
        assert!(summary.intervals.iter().all(|line| line.counts.puts == 180 && line.last_lsn == line.first_lsn + 179));
        assert_eq!(summary.largest.iter().map(|write| write.lsn).collect::<Vec<_>>(), [2001, 1, 2, 3, 4]);
        assert!(summary.text().contains("++++++++-----------------------\n"), "{}", summary.text());
    }
}
