//! Finds the keys that one write may have changed.

use mainstay_client::{Client, Operation};
use mainstay_node::codes::Exit;

use super::differences::Range;
use crate::failure::Hint;

/// Returns the ranges within `selected` that the write at `lsn` has touched. `prefix` is common to the selected keys.
pub(super) async fn ranges(client: &Client, lsn: u64, selected: Range, prefix: &[u8]) -> anyhow::Result<Vec<Range>> {
    let read = async {
        // A watch would wait for a future LSN.
        if lsn > client.lsn_at(0).await? {
            return Ok(None);
        }
        client.watch(lsn, prefix, lsn).await?.next().await
    };
    match read.await {
        Ok(Some(write)) => Ok(within(write.operations.into_iter().map(range).collect(), &selected)),
        // The old values can outlive the log, and the two moments differ only in what this write has changed.
        Err(e) if e.code() == "LOG_GONE" && lsn > 1 => Ok(vec![selected]),
        Err(e) => Err(e.into()),
        Ok(None) => Err(Hint {
            what: format!("there is no write{} at LSN {lsn}", if prefix.is_empty() { "" } else { " of these keys" }),
            next: "`mainstay history --prefix PREFIX` lists the writes with their LSNs".to_owned(),
            exit: Exit::NotFound,
        }
        .into()),
    }
}

fn range(operation: Operation) -> Range {
    match operation {
        Operation::Put { key, .. } | Operation::Delete { key } => (key.clone(), [key, vec![0]].concat()),
        Operation::DeleteRange { start, end } => (start, end),
    }
}

/// Returns the parts of the ranges that are selected, in order and without overlap.
fn within(mut ranges: Vec<Range>, (first, last): &Range) -> Vec<Range> {
    let is_before = |key: &[u8], end: &[u8]| end.is_empty() || key < end;
    ranges.sort_unstable();
    let mut parts: Vec<Range> = Vec::new();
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
        let all = |text: &str| -> Vec<Range> {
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
