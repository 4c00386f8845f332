//! Finds the writes that `--write` names, and the keys that they may have changed.

use mainstay_client::{Change, Client, Operation};
use mainstay_node::codes::Exit;

use super::differences::{KeyRange, MomentPair};
use super::series::{EarlierWrites, deletes};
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

/// What the log says about the writes.
#[derive(Debug, Default)]
pub(super) struct WriteDetails {
    /// The moments around each write, newest first.
    pub(super) steps: Vec<MomentPair>,
    /// The LSN of the first delete of a series that only ends with the write.
    pub(super) series_began: Option<u64>,
    /// The key that a further part of the same delete would repeat.
    pub(super) next_part_key: Option<Vec<u8>>,
}

impl WriteRange {
    /// Reads the writes. `prefix` is common to the `selected` keys.
    pub(super) async fn read(self, client: &Client, selected: KeyRange, prefix: &[u8]) -> anyhow::Result<WriteDetails> {
        // The selected keys alone may not show what belongs to a series. But not every user may read the others.
        if self.first < self.last
            && !prefix.is_empty()
            && let Ok(written) = self.read_under(client, selected.clone(), b"").await
        {
            return Ok(written);
        }
        self.read_under(client, selected, prefix).await
    }

    async fn read_under(self, client: &Client, selected: KeyRange, prefix: &[u8]) -> anyhow::Result<WriteDetails> {
        let Self { first, last } = self;
        let read = async {
            // A watch would wait for a future LSN.
            if last > client.lsn_at(0).await? {
                return Ok(None);
            }
            client.watch(last, prefix, last).await?.next().await
        };
        let write = match read.await {
            Ok(Some(write)) => write,
            // The old values can outlive the log, and the two moments differ only in what this write has changed.
            Err(e) if e.code() == "LOG_GONE" && first == last && last > 1 => {
                return Ok(WriteDetails {
                    steps: vec![MomentPair::without_log(selected, last)],
                    ..WriteDetails::default()
                });
            }
            Err(e) => return Err(e.into()),
            Ok(None) => {
                let keys = if prefix.is_empty() { "" } else { " of these keys" };
                return Err(not_found(format!("there is no write{keys} at LSN {last}")));
            }
        };
        let is_series = first < last;
        let mut earlier = EarlierWrites::than(client, &write, prefix, is_series.then_some(first));
        let next_part_key = deletes(&write).next_part_key().map(<[u8]>::to_vec);
        let mut written =
            WriteDetails { steps: vec![around(write, &selected, is_series)], series_began: None, next_part_key };
        while let Some(write) = earlier.next().await? {
            match is_series {
                true => written.steps.push(around(write, &selected, true)),
                false => written.series_began = Some(write.lsn),
            }
        }
        if let Some(found) = written.steps.last().map(|step| step.new).filter(|found| *found > first) {
            self.check_start(client, found, prefix).await?;
        }
        Ok(written)
    }

    /// Fails unless the series begins at `found` only because its earlier writes have deleted other keys than the selected ones.
    async fn check_start(self, client: &Client, found: u64, prefix: &[u8]) -> anyhow::Result<()> {
        let Self { first, last } = self;
        let (mut changes, mut is_other) = (client.watch(first, prefix, found - 1).await?, prefix.is_empty());
        while !is_other && let Some(write) = changes.next().await? {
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
    let next = "`mainstay history --prefix PREFIX` lists the writes with their LSNs".to_owned();
    Hint { what, next, exit: Exit::NotFound }.into()
}

/// Returns the moments before and after a write. The keys of a part of a series are adjacent, so one range has all of them.
fn around(write: Change, selected: &KeyRange, is_part: bool) -> MomentPair {
    let mut ranges = within(write.operations.into_iter().map(range).collect(), selected);
    if is_part && let Some(((start, _), (_, end))) = ranges.first().zip(ranges.last()) {
        ranges = vec![(start.clone(), end.clone())];
    }
    MomentPair::around(ranges, write.lsn, write.commit_ts_us)
}

pub(super) fn common_prefix<'a>(keys: impl Iterator<Item = &'a [u8]>) -> &'a [u8] {
    let common = |a: &'a [u8], b: &[u8]| a.split_at(a.iter().zip(b).take_while(|(a, b)| a == b).count()).0;
    keys.reduce(common).unwrap_or_default()
}

fn range(operation: Operation) -> KeyRange {
    match operation {
        Operation::Put { key, .. } | Operation::Delete { key } => (key.clone(), [key, vec![0]].concat()),
        Operation::DeleteRange { start, end } => (start, end),
    }
}

/// Returns the parts of the ranges that are selected, in order and without overlap.
fn within(mut ranges: Vec<KeyRange>, (first, last): &KeyRange) -> Vec<KeyRange> {
    let is_before = |key: &[u8], end: &[u8]| end.is_empty() || key < end;
    ranges.sort_unstable();
    let mut parts: Vec<KeyRange> = Vec::new();
    for (start, end) in ranges {
        let covered = parts.last().map(|(_, end)| end);
        if covered.is_some_and(Vec::is_empty) {
            break;
        }
        let start = start.max(covered.unwrap_or(first).clone());
        let end = if !end.is_empty() && is_before(&end, last) { end } else { last.clone() };
        if is_before(&start, &end) {
            parts.push((start, end));
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_selected_key_is_in_one_range() {
        let all = |text: &str| -> Vec<KeyRange> {
            text.split(' ').filter_map(|r| r.split_once('-')).map(|(a, b)| (a.into(), b.into())).collect()
        };
        for (written, selected, expected) in [
            ("c-d a-b", "-", "a-b c-d"),
            ("a-e b-c d-g", "-", "a-e e-g"),
            ("a- b-c", "-", "a-"),
            ("a-c d- x-y", "b-f", "b-c d-f"),
            ("a-b", "c-d", ""),
        ] {
            assert_eq!(within(all(written), &all(selected)[0]), all(expected), "{written} in {selected}");
        }
    }
}
