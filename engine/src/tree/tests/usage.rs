//! Tests of the space that prefixes take. `tests/store/cost.rs` has those with much data.

use super::*;
use crate::table::EntryRef;

/// Reads everything, and returns the stored bytes of each client key. The entries of a block share its size.
fn stored_by_key(view: &View) -> BTreeMap<Vec<u8>, f64> {
    let size =
        |entry: EntryRef<'_>| (entry.key.to_vec(), (entry.key.len() + entry.value.unwrap_or_default().len()) as f64);
    let mut all = Vec::new();
    for memtable in view.version().memtables() {
        let visit = |entry: EntryRef<'_>| {
            all.extend((entry.lsn <= view.lsn()).then(|| size(entry)));
            Ok::<_, ()>(())
        };
        memtable.for_each(visit).unwrap();
    }
    for table in view.version().all_tables() {
        let blocks = table.data_blocks().unwrap();
        for block in 0..table.properties().data_blocks as usize {
            let mut entries = Vec::new();
            let visit = |entry: EntryRef<'_>| {
                entries.push(size(entry));
                Ok(())
            };
            blocks.read(block, visit).unwrap();
            let scale = blocks.bytes(block..block + 1) as f64 / entries.iter().map(|(_, bytes)| bytes).sum::<f64>();
            all.extend(entries.into_iter().map(|(key, bytes)| (key, bytes * scale)));
        }
    }
    let mut by_key = BTreeMap::new();
    for (key, bytes) in all.into_iter().filter(|(key, _)| key[0] == Keyspace::USER.0) {
        *by_key.entry(key[1..].to_vec()).or_default() += bytes;
    }
    by_key
}

/// Compares the children of some prefixes with all stored entries, and with the model.
pub(super) fn check(view: &View, model: &Model, what: &str) {
    let stored = stored_by_key(view);
    let live = model.at(view.lsn());
    for (prefix, separator) in [("", "1"), ("", ""), ("2", "2"), ("", "33"), ("40", "/"), ("7", "/")] {
        let child = |key: &[u8]| {
            let at =
                str::from_utf8(key).unwrap().strip_prefix(prefix)?.find(separator).filter(|_| !separator.is_empty());
            Some(at.map_or((key.to_vec(), false), |at| (key[..prefix.len() + at + separator.len()].to_vec(), true)))
        };
        let mut want = BTreeMap::<_, (f64, u64, u64)>::new();
        for (name, bytes) in stored.iter().filter_map(|(key, bytes)| Some((child(key)?, bytes))) {
            want.entry(name).or_default().0 += bytes;
        }
        for (key, _, envelope) in live.iter().filter(|(key, ..)| key.starts_with(prefix.as_bytes())) {
            let (_, keys, bytes) = want.get_mut(&child(key).unwrap()).unwrap();
            *keys += 1;
            *bytes += (key.len() + Value::decode(envelope).unwrap().data.len()) as u64;
        }
        let usage = view.usage(UsageQuery::new(prefix.as_bytes(), separator.as_bytes(), 100), &|| false).unwrap();
        let what = format!("{what}: {prefix:?} by {separator:?}: {usage:?}");
        assert!(usage.is_complete && usage.children.len() == want.len(), "{what}");
        assert!(usage.children.is_sorted_by(|a, b| a.stored_bytes >= b.stored_bytes), "{what}");
        let keys = want.values().map(|(_, keys, _)| keys).sum::<u64>();
        let first = view.usage(UsageQuery::new(prefix.as_bytes(), separator.as_bytes(), 1), &|| false).unwrap();
        assert!(
            usage.total.is_counted && usage.total.live_keys == keys && first.total == usage.total,
            "{what}: {first:?}"
        );
        for found in &usage.children {
            let (stored, keys, bytes) = want[&(found.name.clone(), found.is_prefix)];
            assert_eq!((found.live_keys, found.live_bytes, found.is_counted), (keys, bytes, true), "{what}");
            // Each part of a block is rounded.
            let rounding = 2.0 * view.version().all_tables().count() as f64;
            assert!((found.stored_bytes as f64 - stored).abs() <= rounding, "{what}: {stored} of {found:?}");
        }
    }
}

#[test]
fn what_was_not_read_in_time_is_not_reported_as_empty() {
    let dir = tempfile::tempdir().unwrap();
    let tree = Tree::create(env(1), dir.path(), &Options::tiny(), Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    ["a/1", "b/1"].iter().for_each(|key| _ = put(&mut head, &tree, key, "flushed"));
    tree.flush_all().unwrap();
    ["c/1", "d"].iter().for_each(|key| _ = put(&mut head, &tree, key, "in memory"));
    let usage = |is_late| tree.view().usage(UsageQuery::new(b"", b"/", 10), &|| is_late).unwrap();
    let late = usage(true);
    let whole = usage(false);
    assert!(
        !late.is_complete && late.children.len() == 2 && !late.children.iter().any(|child| child.is_counted),
        "{late:?}"
    );
    assert!(
        whole.is_complete && whole.children.len() == 4 && whole.total.stored_bytes == late.total.stored_bytes,
        "{whole:?}"
    );
}
