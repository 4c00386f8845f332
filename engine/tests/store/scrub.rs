//! The scrub finds all damage, reports nothing that is intact, and does not get in the way of other work.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::clock::SimClock;
use mainstay_engine::env::SimFatal;
use mainstay_engine::exec::Progress;
use mainstay_engine::fs::Fs;
use mainstay_engine::fs::sim::{FaultKind, OpClass, SimFs};
use mainstay_engine::inspect::{LogFile, SegmentReader, TableView};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::{ClusterId, CommitTs, Env, Error, Lsn, Options, TimelineId};

use super::reads::read;

pub(crate) const DIR: &str = "/data";

pub(crate) struct StoreFixture {
    pub(crate) fs: Arc<SimFs>,
    pub(crate) env: Env,
    pub(crate) fatal: SimFatal,
    pub(crate) store: Store,
}

pub(crate) fn options() -> Options {
    Options { segment_bytes: 8 << 10, ..Options::tiny() }
}

pub(crate) fn home(seed: u64) -> StoreFixture {
    let fs = SimFs::new(seed);
    fs.prepare_dir(Path::new(DIR)).unwrap();
    let (env, fatal) = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1_000_000)), seed);
    let identity = Identity { cluster: ClusterId(7), timeline: TimelineId(9) };
    let store = Store::create(env.clone(), Path::new(DIR), &options(), identity).unwrap();
    StoreFixture { fs, env, fatal, store }
}

impl StoreFixture {
    pub(crate) fn put(&self, prefix: char, count: u64) {
        for n in 0..count {
            let mut batch = Batch::new();
            batch.put(format!("{prefix}{n:03}").as_bytes(), b"a value of some bytes").unwrap();
            self.store.write(&batch, &[], Durability::Synced).unwrap();
        }
    }

    pub(crate) fn get(&self, key: &str) -> Result<bool, Error> {
        self.store.get(Keyspace::USER, key.as_bytes()).map(|found| found.is_some())
    }

    pub(crate) fn settle(&self) {
        while self.store.maintain_step().unwrap() == Progress::Worked {}
    }

    pub(crate) fn files(&self, ending: &str) -> Vec<PathBuf> {
        let ours = |f: &PathBuf| f.starts_with(DIR) && f.extension().is_some_and(|e| e == ending);
        self.fs.files().into_iter().filter(ours).collect()
    }

    /// The table that starts with this key.
    pub(crate) fn table_from(&self, key: &str) -> PathBuf {
        let fs: Arc<dyn Fs> = Arc::clone(&self.fs) as Arc<dyn Fs>;
        let first = |f: &PathBuf| TableView::open(&fs, f).unwrap().properties().keys.map(|keys| keys.first.key);
        let all = self.files("table");
        all.into_iter().find(|f| first(f).is_some_and(|k| k == key.as_bytes())).unwrap()
    }

    /// Runs a whole pass with steps of `bytes` bytes. Returns the number of steps.
    pub(crate) fn pass(&self, bytes: u64) -> u64 {
        let mut steps = 0;
        while self.store.scrub_step(bytes) == Progress::Worked {
            steps += 1;
            assert!(steps < 100_000, "a pass without end");
        }
        steps
    }
}

#[test]
fn a_pass_reads_all_files_in_small_steps_and_bypasses_the_cache() {
    let fixture = home(1);
    let _kept = fixture.store.log().slot("kept", Lsn::ZERO);
    for prefix in ['a', 'm', 'z'] {
        fixture.put(prefix, 60);
        fixture.store.tree().flush_all().unwrap();
        fixture.settle();
    }
    assert!(fixture.get("m030").unwrap());
    let before = fixture.store.stats().tree;
    let steps = fixture.pass(512);
    let stats = fixture.store.stats().scrub;
    let tree = fixture.store.stats().tree;
    let sealed = fixture.store.log().disk_usage().segments as u64 - 1;
    assert!(sealed > 1 && stats.files_total == sealed + tree.tables(), "{stats:?}");
    assert_eq!((stats.files_done, stats.bytes_done), (stats.files_total, stats.bytes_total));
    assert!(steps > stats.bytes_total / 2048, "{steps} steps for {} bytes", stats.bytes_total);
    assert_eq!((stats.passes, stats.running, stats.damaged_files), (1, false, 0));
    assert_eq!(stats.last_whole_lsn, Lsn(180));
    assert!((CommitTs(1_000_000)..fixture.env.clock.wall()).contains(&stats.last_whole_at));
    let of_cache = |t: &mainstay_engine::tree::TreeStats| (t.cache_bytes, t.cache_hits, t.cache_misses);
    assert_eq!(of_cache(&before), of_cache(&tree));
    assert_eq!(fixture.store.scrub_findings(), []);
}

#[test]
fn damage_is_reported_and_the_store_continues() {
    let fixture = home(2);
    let kept = fixture.store.log().slot("kept", Lsn::ZERO);
    fixture.put('a', 120);
    fixture.store.tree().flush_all().unwrap();
    fixture.settle();
    let table = &fixture.table_from("a000");
    let segment = &fixture.files("log")[0];
    fixture.fs.flip_bit(table, 40, 3).unwrap();
    fixture.fs.flip_bit(segment, 4096 + 50, 3).unwrap();
    fixture.pass(4096);
    let found = fixture.store.scrub_findings();
    let places: Vec<_> = found.iter().map(|f| (&f.path, f.offset)).collect();
    assert_eq!(places, [(segment, 4096), (table, 0)], "{found:?}");
    assert_eq!(found[0].lsn, Some(Lsn(1)));
    let damage = fixture.store.damage();
    assert!(damage.len() == 2 && damage[0].contains(table.to_str().unwrap()), "{damage:?}");
    assert!(damage[1].contains(segment.to_str().unwrap()), "{damage:?}");
    assert_eq!((fixture.store.stats().scrub.damaged_files, fixture.store.stats().tree.damaged_tables), (2, 1));
    // Reads of other blocks, writes, flushes and merges continue to work.
    assert!(matches!(fixture.get("a000"), Err(Error::Corruption { offset: 0, .. })));
    assert!(fixture.get("a119").unwrap());
    fixture.put('b', 60);
    fixture.store.tree().flush_all().unwrap();
    fixture.settle();
    assert!(fixture.get("b059").unwrap() && fixture.fatal.messages().is_empty());
    // Damage is no longer reported after the file is intact again or deleted.
    fixture.fs.flip_bit(table, 40, 3).unwrap();
    drop(kept);
    fixture.settle();
    fixture.pass(4096);
    assert_eq!((fixture.store.scrub_findings(), fixture.store.damage()), (vec![], vec![]));
    assert!(fixture.get("a000").unwrap());
}

#[test]
fn a_missing_file_is_reported_as_damage() {
    let fixture = home(3);
    fixture.put('a', 60);
    fixture.store.tree().flush_all().unwrap();
    fixture.settle();
    let table = fixture.files("table")[0].clone();
    Fs::remove_file(&*fixture.fs, &table).unwrap();
    fixture.pass(4096);
    let found = fixture.store.scrub_findings();
    assert!(found.len() == 1 && found[0].path == table && found[0].what.contains("missing"), "{found:?}");
}

#[test]
fn damage_of_a_merged_table_is_no_longer_reported() {
    let fixture = home(4);
    fixture.put('a', 60);
    fixture.store.tree().flush_all().unwrap();
    let table = fixture.table_from("a000");
    let fs: Arc<dyn Fs> = Arc::clone(&fixture.fs) as Arc<dyn Fs>;
    let sections = TableView::open(&fs, &table).unwrap().properties().sections;
    // A merge does not read the filter.
    let filter = sections.iter().find(|s| s.name == "filter").unwrap();
    fixture.fs.flip_bit(&table, filter.offset + 20, 3).unwrap();
    fixture.pass(4096);
    assert_eq!((fixture.store.damage().len(), fixture.store.stats().tree.damaged_tables), (1, 1));
    assert_eq!(fixture.store.tree().compact_all().unwrap(), Progress::Worked);
    assert_eq!((fixture.store.damage(), fixture.store.stats().tree.damaged_tables), (vec![], 0));
}

/// A failure caused by missing file handles or memory says nothing about the data.
#[test]
fn temporary_read_failures_are_retried_and_not_reported_as_damage() {
    for class in [OpClass::Open, OpClass::Read] {
        for nth in 1.. {
            let fixture = home(5);
            let _kept = fixture.store.log().slot("kept", Lsn::ZERO);
            fixture.put('a', 60);
            fixture.store.tree().flush_all().unwrap();
            fixture.settle();
            fixture.fs.fail_nth(class, nth, FaultKind::Refused);
            fixture.pass(4096);
            let done = fixture.store.scrub_stats();
            assert_eq!((fixture.store.scrub_findings(), fixture.store.damage()), (vec![], vec![]), "{class:?} {nth}");
            assert_eq!(done.files_done, done.files_total, "{class:?} {nth}");
            if nth > 40 {
                break;
            }
        }
    }
}

/// If the files remain unreadable, this is reported, and earlier findings are kept.
#[test]
fn a_scrub_reports_unreadable_files_and_keeps_earlier_findings() {
    let fixture = home(6);
    fixture.put('a', 60);
    fixture.store.tree().flush_all().unwrap();
    fixture.settle();
    let table = fixture.table_from("a000");
    fixture.fs.flip_bit(&table, 40, 3).unwrap();
    fixture.pass(4096);
    let found = fixture.store.scrub_findings();
    assert_eq!(found.len(), 1);
    let whole = fixture.store.scrub_stats();
    assert!(fixture.store.last_scrub().unwrap().is_whole());
    fixture.put('b', 60);
    for nth in 1..=100 {
        fixture.fs.fail_nth(OpClass::Open, nth, FaultKind::Refused);
    }
    fixture.pass(4096);
    let stats = fixture.store.scrub_stats();
    let told = fixture.store.scrub_unread();
    assert_eq!((stats.files_done, stats.unread_files), (0, stats.files_total), "{stats:?}");
    // The pass has ended, but does not count as complete.
    assert_eq!((stats.passes, stats.last_whole_at, stats.last_whole_lsn), (2, whole.last_whole_at, Lsn(60)));
    assert!(!fixture.store.last_scrub().unwrap().is_whole());
    assert!(told.iter().all(|e| e.contains("Too many open files")), "{told:?}");
    assert_eq!((fixture.store.scrub_findings(), fixture.store.damage().len()), (found.clone(), 1));
    fixture.fs.clear_faults();
    fixture.pass(4096);
    let stats = fixture.store.scrub_stats();
    assert_eq!((stats.files_done, stats.unread_files), (stats.files_total, 0), "{stats:?}");
    assert!(stats.last_whole_at > whole.last_whole_at && stats.last_whole_lsn == Lsn(120), "{stats:?}");
    assert_eq!(fixture.store.scrub_findings(), found);
}

/// Every table, including history tables, and every sealed segment is read up to its last block or record.
#[test]
fn every_file_is_read_to_its_end() {
    let fixture = home(11);
    let _kept = fixture.store.log().slot("kept", Lsn::ZERO);
    for _ in 0..2 {
        fixture.put('a', 120);
        fixture.store.tree().flush_all().unwrap();
    }
    fixture.put('m', 40);
    fixture.put('m', 40);
    fixture.store.tree().flush_all().unwrap();
    assert!(fixture.store.stats().tree.history.tables > 0 && fixture.store.stats().tree.levels[0].tables > 2);
    let fs: Arc<dyn Fs> = Arc::clone(&fixture.fs) as Arc<dyn Fs>;
    let tables = fixture.files("table");
    for table in &tables {
        let last = TableView::open(&fs, table).unwrap().blocks().unwrap().map(Result::unwrap).last().unwrap();
        fixture.fs.flip_bit(table, last.offset + last.bytes - 1, 3).unwrap();
    }
    let [sealed @ .., _] = &fixture.files("log")[..] else { panic!("no log") };
    for segment in sealed {
        let header = LogFile::read(&*fs, segment).unwrap().header().unwrap();
        let mut frames = SegmentReader::open(&*fs, segment, &header).unwrap();
        let mut last = 0;
        while let Some(f) = frames.next().unwrap() {
            last = f.offset;
        }
        fixture.fs.flip_bit(segment, last + 20, 3).unwrap();
    }
    fixture.pass(256);
    let found: Vec<_> = fixture.store.scrub_findings().into_iter().map(|f| f.path).collect();
    let damaged: Vec<_> = sealed.iter().chain(&tables).cloned().collect();
    assert!(sealed.len() > 1, "{sealed:?}");
    assert_eq!(found, damaged);
}

#[test]
fn a_pass_with_an_unreadable_file_is_incomplete() {
    let fixture = home(8);
    let _kept = fixture.store.log().slot("kept", Lsn::ZERO);
    fixture.put('a', 60);
    fixture.store.tree().flush_all().unwrap();
    fixture.settle();
    fixture.pass(4096);
    let whole = fixture.store.scrub_stats();
    assert!(whole.files_total > 1);
    let others = whole.files_total - 1;
    // All attempts to read the last file of the pass.
    (others + 1..=others + 3).for_each(|nth| fixture.fs.fail_nth(OpClass::Open, nth, FaultKind::Refused));
    fixture.pass(4096);
    let stats = fixture.store.scrub_stats();
    assert_eq!((stats.files_done, stats.files_gone, stats.unread_files), (others, 0, 1), "{stats:?}");
    assert_eq!((stats.passes, stats.last_whole_at), (2, whole.last_whole_at));
    assert!(!fixture.store.last_scrub().unwrap().is_whole() && fixture.store.scrub_findings().is_empty());
}

#[test]
fn an_aborted_pass_does_not_count() {
    let fixture = home(9);
    for prefix in ['a', 'm', 'z'] {
        fixture.put(prefix, 60);
        fixture.store.tree().flush_all().unwrap();
    }
    for table in fixture.files("table") {
        fixture.fs.flip_bit(&table, 40, 3).unwrap();
    }
    let mut steps = 0;
    while fixture.store.scrub_findings().is_empty() {
        assert_eq!(fixture.store.scrub_step(256), Progress::Worked);
        steps += 1;
    }
    assert!(steps > 1 && fixture.store.scrub_stats().running);
    fixture.store.abort_scrub();
    let stats = fixture.store.scrub_stats();
    assert!(!stats.running && stats.files_done < stats.files_total, "{stats:?}");
    assert_eq!((stats.passes, stats.last_whole_at, fixture.store.last_scrub()), (0, CommitTs::default(), None));
    // Its findings are still valid.
    assert_eq!((fixture.store.scrub_findings().len(), fixture.store.damage().len()), (1, 1));
    fixture.store.abort_scrub();
    fixture.pass(256);
    let stats = fixture.store.scrub_stats();
    assert_eq!((stats.passes, stats.files_done, stats.running), (1, stats.files_total, false));
    assert_eq!(fixture.store.scrub_findings().len(), fixture.files("table").len());
}

/// Tables merged during a pass are counted as gone, not as read.
#[test]
fn files_deleted_during_a_pass_do_not_count_as_read() {
    let fixture = home(10);
    for prefix in ['a', 'm', 'z'] {
        fixture.put(prefix, 60);
        fixture.store.tree().flush_all().unwrap();
    }
    let tables = fixture.files("table").len() as u64;
    assert_eq!(fixture.store.scrub_step(1), Progress::Worked);
    fixture.store.tree().compact_all().unwrap();
    fixture.pass(4096);
    let stats = fixture.store.scrub_stats();
    assert!(tables > 2 && stats.files_gone == tables, "{stats:?}");
    assert_eq!((stats.files_done + stats.files_gone, stats.bytes_done), (stats.files_total, stats.bytes_total));
    // The next pass reads the new tables.
    fixture.pass(4096);
    let stats = fixture.store.scrub_stats();
    assert_eq!((stats.files_gone, stats.files_done), (0, stats.files_total), "{stats:?}");
}

/// Reports an unreadable sector even if the table cannot be checked at the moment, but not a failure for another
/// reason.
#[test]
fn damage_met_by_a_read_is_reported_even_if_the_table_cannot_be_checked() {
    let fixture = home(7);
    fixture.put('a', 60);
    fixture.store.tree().flush_all().unwrap();
    fixture.settle();
    let met = |kind, key| {
        fixture.fs.fail_nth(OpClass::Read, 1, kind);
        let e = fixture.get(key).unwrap_err();
        assert!(matches!(&e, Error::Io { path, .. } if fixture.files("table").contains(path)), "{e}");
        e
    };
    let refuse_opening = || (1..=100).for_each(|n| fixture.fs.fail_nth(OpClass::Open, n, FaultKind::Refused));
    let short_of_memory = met(FaultKind::Refused, "a000");
    assert_eq!((short_of_memory.damaged_file(), fixture.store.scrub_after(&short_of_memory)), (None, false));
    let bad_sector = met(FaultKind::Eio, "a000");
    let table = bad_sector.damaged_file().unwrap().to_owned();
    refuse_opening();
    assert!(!fixture.store.scrub_after(&short_of_memory));
    assert_eq!(fixture.store.damage(), Vec::<String>::new());
    assert!(fixture.store.scrub_after(&bad_sector));
    let damage = fixture.store.damage();
    assert!(damage.len() == 1 && damage[0].contains(table.to_str().unwrap()), "{damage:?}");
    assert_eq!(fixture.store.tree().damaged_tables().len(), 1);
    // The sector can be read after all.
    fixture.fs.clear_faults();
    assert!(!fixture.store.scrub_after(&bad_sector));
    assert_eq!(fixture.store.damage(), Vec::<String>::new());
    // Damage in other files does not concern this store.
    let other = Error::corruption(Path::new("/elsewhere"), 0, None, "damaged");
    assert!(!fixture.store.scrub_after(&other));
    assert!(fixture.get("a000").unwrap() && fixture.fatal.messages().is_empty());
}

/// A scrub during other work finds no damage in an intact store, and does not keep table files from being deleted.
#[test]
fn concurrent_changes_are_not_reported_as_damage() {
    for seed in 0..25 {
        let fixture = home(seed);
        let rng = SeededRng::new(seed);
        let slot = fixture.store.log().slot("slow", Lsn::ZERO);
        for round in 0..120 {
            match rng.below(9) {
                0 => fixture.store.tree().flush_all().unwrap(),
                1 => drop(fixture.store.tree().compact_all().unwrap()),
                2 => fixture.settle(),
                3 => slot.advance(fixture.store.committed().get()),
                4 => uncommitted_and_cut(&fixture, rng.below(60)),
                _ => fixture.put((b'a' + rng.below(6) as u8) as char, 1 + rng.below(20)),
            }
            for _ in 0..rng.below(6) {
                let _ = fixture.store.scrub_step(1 + rng.below(2000));
            }
            assert_eq!(fixture.store.scrub_findings(), [], "seed {seed}, round {round}");
            let files = fixture.files("table").len() as u64;
            let named = fixture.store.stats().tree.tables();
            assert_eq!(files, named, "seed {seed}, round {round}: table files stay");
        }
        fixture.pass(700);
        assert!(fixture.store.scrub_stats().passes > 0);
        assert_eq!((fixture.store.scrub_findings(), fixture.fatal.messages()), (vec![], vec![]), "seed {seed}");
        read(&fixture.store.view()).unwrap();
    }
}

/// Appends records that fill segments, lets the scrub read them, and truncates them.
fn uncommitted_and_cut(fixture: &StoreFixture, count: u64) {
    let store = &fixture.store;
    let committed = fixture.store.committed().get();
    for _ in 0..count {
        let mut batch = Batch::new();
        batch.put(b"x", &[7; 200]).unwrap();
        store.append(store.log().last().epoch, &batch, &[]).unwrap();
    }
    store.log().sync_to(store.log().last().lsn).unwrap();
    let _ = store.scrub_step(300);
    let _ = store.scrub_step(300);
    store.truncate_above(committed).unwrap();
}
