//! Ranges of keys, for the commands that follow what a write has covered.

use mainstay_client::{Operation, Scan};
use mainstay_engine::{KeyBound, KeyRange};

/// Returns the request for a scan of a range.
pub(super) fn scan_of(range: &KeyRange) -> Scan {
    Scan::range(&range.start[..], range.end.encoded())
}

pub(super) fn common_prefix<'a>(keys: impl Iterator<Item = &'a [u8]>) -> &'a [u8] {
    let common = |a: &'a [u8], b: &[u8]| a.split_at(a.iter().zip(b).take_while(|(a, b)| a == b).count()).0;
    keys.reduce(common).unwrap_or_default()
}

/// Returns the longest prefix that all keys of a range have.
pub(super) fn prefix_of(range: KeyRange<&[u8]>) -> &[u8] {
    let common = match range.end {
        KeyBound::Key(end) => common_prefix([range.start, end].into_iter()),
        KeyBound::End => &[],
    };
    // The end is not in the range, so the prefix can have one more byte: all keys from `ab` to `ac` begin with `ab`.
    let longer = range.start.get(..=common.len());
    longer.filter(|longer| KeyRange::prefix(longer).end.borrowed() == range.end).unwrap_or(common)
}

/// Returns the keys that an operation covers.
pub(super) fn range_of(operation: Operation) -> KeyRange {
    match operation {
        Operation::Put { key, .. } | Operation::Delete { key } => {
            let end = [&key[..], &[0]].concat();
            KeyRange::between(key, end)
        }
        Operation::DeleteRange { start, end } => KeyRange::decode(start, end),
    }
}

/// Returns the parts of the ranges that are selected, in order and without overlap.
pub(super) fn within(mut ranges: Vec<KeyRange>, selected: &KeyRange) -> Vec<KeyRange> {
    // Of the ranges with one start, a range without an end comes first, so that the others do not split it.
    ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start).then_with(|| a.end.key().cmp(&b.end.key())));
    let mut parts: Vec<KeyRange> = Vec::new();
    for range in ranges {
        let start = match parts.last().map(|part| &part.end) {
            None => &selected.start,
            Some(KeyBound::Key(covered)) => covered,
            Some(KeyBound::End) => break,
        };
        let uncovered = KeyRange { start: &start[..], end: selected.end.borrowed() };
        let part = range.borrowed().intersection(&uncovered).map(|part| part.to_vec());
        parts.extend(part);
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_selected_key_is_in_one_range() {
        let all = |text: &str| -> Vec<KeyRange> {
            text.split(' ').filter_map(|r| r.split_once('-')).map(|(a, b)| KeyRange::decode(a, b).to_vec()).collect()
        };
        for (written, selected, expected) in [
            ("c-d a-b", "-", "a-b c-d"),
            ("a-e b-c d-g", "-", "a-e e-g"),
            ("a- b-c", "-", "a-"),
            ("a-c a-", "-", "a-"),
            ("a-c d- x-y", "b-f", "b-c d-f"),
            ("a-b", "c-d", ""),
        ] {
            assert_eq!(within(all(written), &all(selected)[0]), all(expected), "{written} in {selected}");
        }
    }
}
