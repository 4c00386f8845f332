//! A new store with the default options takes little space, and still behaves like any other on a full disk.

use std::path::Path;
use std::sync::Arc;

use mainstay_engine::batch::Batch;
use mainstay_engine::clock::SimClock;
use mainstay_engine::exec::Progress;
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::{CommitTs, Env, Error, Options};

use crate::world::DIR;

const MIB: u64 = 1 << 20;

fn create(disk_mib: u64) -> (Arc<SimFs>, Store) {
    let fs = SimFs::new(1);
    fs.prepare_dir(Path::new(DIR)).unwrap();
    fs.set_capacity(disk_mib * MIB);
    let (env, _) = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1_000_000)), 1);
    let store = Store::create(env.clone(), Path::new(DIR), &Options::default(), Identity::random(&env)).unwrap();
    (fs, store)
}

/// Returns the space in use when the next segment is prepared.
fn used_mib(fs: &SimFs, store: &Store) -> u64 {
    while store.log().prepare_step().unwrap() == Progress::Worked {}
    fs.allocated() / MIB
}

fn put(store: &Store, bytes: usize) -> Result<(), Error> {
    let mut batch = Batch::new();
    batch.put(b"key", &vec![1; bytes]).unwrap();
    store.write(&batch, &[], Durability::Synced).map(drop)
}

#[test]
fn only_the_first_two_segments_are_small_and_only_on_a_disk_with_ample_space() {
    let (fs, store) = create(2048);
    assert_eq!(used_mib(&fs, &store), 3 + 3);
    (0..3).for_each(|_| put(&store, 1 << 20).unwrap());
    assert_eq!(used_mib(&fs, &store), 3 + 3 + 24);
    let (fs, store) = create(512);
    assert_eq!(used_mib(&fs, &store), 24 + 24);
}

#[test]
fn a_first_write_may_be_larger_than_the_small_segments() {
    let (fs, store) = create(2048);
    used_mib(&fs, &store);
    put(&store, 16 << 20).unwrap();
    let env = store.env().clone();
    let last = store.log().last();
    drop(store);
    fs.crash();
    assert_eq!(Store::open(env, Path::new(DIR), &Options::default()).unwrap().log().last(), last);
}

#[test]
fn as_many_deletes_pass_when_another_program_fills_the_disk() {
    let [small, full_size] = [2048, 512].map(|disk_mib| {
        let (fs, store) = create(disk_mib);
        put(&store, 3000 << 10).unwrap();
        used_mib(&fs, &store);
        fs.set_capacity(fs.allocated());
        assert!(matches!(put(&store, 4 << 20), Err(Error::DiskFull { .. })));
        let mut batch = Batch::new();
        batch.delete(&[1; 1000]).unwrap();
        (0..).take_while(|_| store.write(&batch, &[], Durability::Written).is_ok()).count()
    });
    assert!(small == full_size && small > 1000, "{small} and {full_size} deletes");
}
