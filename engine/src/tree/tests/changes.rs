//! Tests of the changes of keys.

use super::*;
use crate::KeyRange;

/// Removes deletes of missing or expired keys and changes up to `floor` from the changes of one key, which come from old
/// to new.
fn effective(changes: impl Iterator<Item = KeyChange>, floor: Lsn, model: &Model) -> Vec<KeyChange> {
    let mut before = None;
    let had_effect = |c: &KeyChange| {
        let before = std::mem::replace(&mut before, c.envelope.clone());
        let existed = before.is_some_and(|v: Vec<u8>| !Value::decode(&v).unwrap().expired_at(model.times[&c.lsn]));
        existed || c.envelope.is_some()
    };
    changes.filter(had_effect).filter(|c| c.lsn > floor).collect()
}

/// Compares all changes in the history window with the model.
pub(super) fn check(view: &View, model: &Model, what: &str) {
    let mut found: BTreeMap<Vec<u8>, Vec<KeyChange>> = BTreeMap::new();
    for change in view.changes(Keyspace::USER, KeyRange::all()) {
        let change = change.unwrap();
        let of_key = found.entry(change.key.clone()).or_default();
        assert!(of_key.last().is_none_or(|newer| newer.lsn > change.lsn), "{what}: not from new to old");
        of_key.push(change);
    }
    let floor = view.history_floor().lsn;
    let mut times = BTreeMap::new();
    for (key, versions) in &model.versions {
        let visible = versions.iter().filter(|(lsn, _)| *lsn <= view.lsn());
        let mut want: Vec<KeyChange> = Vec::new();
        for (lsn, envelope) in visible {
            // Of several operations of one record, the last one counts.
            want.retain(|c| c.lsn != *lsn);
            want.push(KeyChange { key: key.clone(), lsn: *lsn, envelope: envelope.clone() });
        }
        let found = found.remove(key).unwrap_or_default().into_iter().rev();
        let found = effective(found, floor, model);
        assert_eq!(
            found,
            effective(want.into_iter(), floor, model),
            "{what}: {key:?} at {}, floor {floor}",
            view.lsn()
        );
        times.extend(found.iter().map(|c| (c.lsn, None)));
    }
    view.find_times(&mut times).unwrap();
    times.iter().for_each(|(lsn, ts)| assert_eq!(*ts, Some(model.times[lsn]), "{what}: time of {lsn}"));
}

#[test]
fn a_delete_is_found_after_it_was_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let tree = Tree::create(env(1), dir.path(), &Options::tiny(), Position::default()).unwrap();
    let mut head = RecordGenerator::default();
    put(&mut head, &tree, "k", "old");
    let mut batch = Batch::new();
    batch.delete(b"k").unwrap();
    apply(&tree, &head.batch(1, &batch));
    settle(&tree);
    let changes: Vec<_> =
        tree.view().changes(Keyspace::USER, KeyRange::all()).map(std::result::Result::unwrap).collect();
    let seen: Vec<_> = changes.iter().map(|c| (c.lsn, c.envelope.is_some())).collect();
    assert_eq!(seen, [(Lsn(2), false), (Lsn(1), true)]);
}
