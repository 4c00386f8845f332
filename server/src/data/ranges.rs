//! Ranges of keys, for the commands that follow what a write has covered.

use mainstay_client::Operation;

/// The first key, and the key after the last one. An empty end is the end of the keyspace.
pub(super) type KeyRange = (Vec<u8>, Vec<u8>);

/// Whether a key comes before the end of a range.
pub(super) fn is_before(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

pub(super) fn common_prefix<'a>(keys: impl Iterator<Item = &'a [u8]>) -> &'a [u8] {
    let common = |a: &'a [u8], b: &[u8]| a.split_at(a.iter().zip(b).take_while(|(a, b)| a == b).count()).0;
    keys.reduce(common).unwrap_or_default()
}

/// Returns the longest prefix that all keys of a range have.
pub(super) fn prefix_of<'a>(start: &'a [u8], end: &'a [u8]) -> &'a [u8] {
    let common = common_prefix([start, end].into_iter());
    let longer = start.get(..=common.len());
    longer.filter(|longer| mainstay_node::service::prefix_end(longer) == end).unwrap_or(common)
}

/// Returns the keys that an operation covers.
pub(super) fn range_of(operation: Operation) -> KeyRange {
    match operation {
        Operation::Put { key, .. } | Operation::Delete { key } => {
            let end = [&key[..], &[0]].concat();
            (key, end)
        }
        Operation::DeleteRange { start, end } => (start, end),
    }
}

/// Returns the parts of the ranges that are selected, in order and without overlap.
pub(super) fn within(mut ranges: Vec<KeyRange>, (first, last): &KeyRange) -> Vec<KeyRange> {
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
