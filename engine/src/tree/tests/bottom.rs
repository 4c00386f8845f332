//! Only tables of the deepest level may be read without their filter.

use super::*;
use crate::clock::SimClock;
use crate::fs::sim::{FaultKind, OpClass, SimFs};
use crate::store::{Identity, Store};

fn store() -> (Arc<SimFs>, Store) {
    let fs = SimFs::new(1);
    fs.prepare_dir(Path::new("/data")).unwrap();
    let (env, _) = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1)), 1);
    let identity = Identity { cluster: ClusterId(1), timeline: TimelineId(1) };
    let store = Store::create(env, Path::new("/data"), &Options::tiny(), identity).unwrap();
    (fs, store)
}

/// Returns for each table its level, and whether it is marked as one of the deepest level.
fn bottoms(tree: &Tree) -> Vec<(usize, bool)> {
    let version = tree.version();
    let of =
        |(n, tables): (usize, &Arc<Vec<Arc<Table>>>)| tables.iter().map(|t| (n, t.is_bottom())).collect::<Vec<_>>();
    version.levels.iter().enumerate().flat_map(of).collect()
}

const LAST: usize = LAST_LEVEL as usize;

#[test]
fn a_moved_table_is_marked_after_the_manifest_changed() {
    let (fs, store) = store();
    for key in ["a", "m"] {
        let mut batch = Batch::new();
        batch.put(key.as_bytes(), b"v").unwrap();
        store.write(&batch, &[], crate::store::Durability::Synced).unwrap();
        store.tree().flush_all().unwrap();
    }
    assert_eq!(bottoms(store.tree()), [(0, false), (0, false)]);
    fs.fail_nth(OpClass::Write, 1, FaultKind::NoSpace);
    let full = store.tree().compact_step().unwrap_err();
    assert!(matches!(full, Error::DiskFull { .. }), "{full}");
    assert_eq!(bottoms(store.tree()), [(0, false), (0, false)], "it is still of level 0");
    while store.tree().compact_step().unwrap() == Progress::Worked {}
    assert_eq!(store.stats().tree.moved_tables, 1);
    let after = bottoms(store.tree());
    assert_eq!(after, [(0, false), (LAST, true)]);
}
