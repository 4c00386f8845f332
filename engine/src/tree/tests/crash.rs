//! Tests the tree with a crash, a full disk or a failed sync at every single call.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Model, RecordGenerator, apply, check_view, get, put, random_batch};
use crate::clock::SimClock;
use crate::env::{Env, SimFatal};
use crate::error::{Error, Result};
use crate::exec::Progress;
use crate::fs::OpenMode;
use crate::fs::sim::{FaultKind, OpClass, SimFs};
use crate::limits::Options;
use crate::lsn::{CommitTs, Lsn, Position};
use crate::record::Record;
use crate::rng::{Rng, SeededRng};
use crate::table::table_name;
use crate::tree::Tree;

const DATA: &str = "data";

fn options() -> Options {
    Options { memtable_bytes: 1 << 10, history_window_us: 300, ..Options::tiny() }
}

/// Returns the distance between the calls that get a fault. Only a full run (`MAINSTAY_TEST_FULL`) tries each call.
fn step() -> usize {
    if std::env::var_os("MAINSTAY_TEST_FULL").is_some() {
        1
    } else if cfg!(feature = "slow-tests") {
        7
    } else {
        17
    }
}

struct World {
    fs: Arc<SimFs>,
    env: Env,
    fatal: SimFatal,
}

impl World {
    fn new(seed: u64) -> Self {
        let fs = SimFs::new(seed);
        fs.prepare_dir(Path::new(DATA)).unwrap();
        fs.prepare_dir(Path::new("checkpoints")).unwrap();
        let (env, fatal) = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1)), seed);
        Self { fs, env, fatal }
    }

    fn open(&self) -> Result<Tree> {
        Tree::open(self.env.clone(), Path::new(DATA), &options())
    }
}

/// The records of a run and the expected content.
struct Script {
    records: Vec<Vec<u8>>,
    model: Model,
}

impl Script {
    fn new(seed: u64) -> Self {
        let rng = SeededRng::new(seed);
        let mut head = RecordGenerator::default();
        let mut model = Model::default();
        let mut records = Vec::new();
        for _ in 0..40 {
            let bytes = head.batch(1 + rng.below(40), &random_batch(&rng, head.0.ts.0));
            model.apply(&bytes);
            records.push(bytes);
        }
        Self { records, model }
    }

    fn check(&self, tree: &Tree, what: &str) {
        let rng = SeededRng::new(5);
        let top = tree.applied().lsn.0;
        for lsn in [tree.history_floor().0, tree.history_floor().0.midpoint(top), top] {
            if lsn > 0 {
                check_view(&tree.view_at(Lsn(lsn)).unwrap(), &self.model, &rng, what);
            }
        }
    }
}

/// What the run had confirmed when it ended.
#[derive(Default)]
struct Confirmed {
    created: bool,
    flushed: Lsn,
    checkpoints: Vec<(PathBuf, Position)>,
}

fn retry<T>(what: &str, full: &mut u32, mut step: impl FnMut() -> Result<T>) -> Result<T> {
    match step() {
        Err(Error::DiskFull { .. }) => {
            *full += 1;
            let again = step();
            assert!(!matches!(again, Err(Error::DiskFull { .. })), "{what}: there is disk space again");
            again
        }
        other => other,
    }
}

/// Opens or creates the tree, then adds all records, with flushes, compactions and checkpoints in between.
fn run(world: &World, script: &Script, confirmed: &mut Confirmed, full: &mut u32, what: &str) -> Result<Tree> {
    let env = &world.env;
    let dir = Path::new(DATA);
    let tree = retry(what, full, || {
        if Tree::exists(env, dir)? {
            return world.open();
        }
        Tree::create(env.clone(), dir, &options(), Position::default())
    })?;
    confirmed.created = true;
    for (n, bytes) in script.records.iter().enumerate().skip(tree.flushed().lsn.0 as usize) {
        apply(&tree, bytes);
        while retry(what, full, || tree.flush_step())? == Progress::Worked {
            confirmed.flushed = tree.flushed().lsn;
        }
        retry(what, full, || tree.compact_step())?;
        let to = PathBuf::from(format!("checkpoints/{n}"));
        if n % 15 == 14 && !env.fs.exists(&to).map_err(|e| Error::io("look for", &to, e))? {
            let made = retry(what, full, || tree.checkpoint(&to))?;
            confirmed.flushed = tree.flushed().lsn;
            confirmed.checkpoints.push((to, made.position));
        }
    }
    retry(what, full, || tree.compact_all())?;
    Ok(tree)
}

/// Opens the tree after a crash, checks that no confirmed record is missing, and completes the run.
fn recover_and_finish(world: &World, script: &Script, confirmed: &Confirmed, what: &str) {
    if confirmed.created || Tree::exists(&world.env, Path::new(DATA)).unwrap() {
        let tree = world.open().unwrap_or_else(|e| panic!("{what}: {e}"));
        assert!(tree.applied().lsn >= confirmed.flushed, "{what}: flushed records are missing");
        assert_eq!(tree.applied(), tree.flushed(), "{what}");
        script.check(&tree, what);
    }
    for (path, position) in &confirmed.checkpoints {
        let copy = Tree::open(world.env.clone(), path, &options()).unwrap_or_else(|e| panic!("{what}: {e}"));
        assert_eq!(copy.applied(), *position, "{what}");
        script.check(&copy, what);
    }
    for n in [14, 29] {
        let path = PathBuf::from(format!("checkpoints/{n}"));
        let done = confirmed.checkpoints.iter().any(|(p, _)| *p == path);
        if !done && Tree::exists(&world.env, &path).unwrap_or(false) {
            // The checkpoint was not confirmed. But if it opens, it must be correct.
            script.check(&Tree::open(world.env.clone(), &path, &options()).unwrap(), what);
        }
    }
    let tree = run(world, script, &mut Confirmed::default(), &mut 0, what).unwrap_or_else(|e| panic!("{what}: {e}"));
    assert_eq!(tree.applied().lsn.0 as usize, script.records.len(), "{what}");
    script.check(&tree, what);
}

fn io_count(script: &Script) -> u64 {
    let world = World::new(1);
    run(&world, script, &mut Confirmed::default(), &mut 0, "plain").unwrap();
    let stats = world.open().unwrap().stats();
    assert!(stats.levels[6].tables > 0, "the run must compact: {stats:?}");
    world.fs.io_count()
}

#[test]
fn a_crash_at_any_call_loses_no_confirmed_record() {
    let script = Script::new(21);
    let count = io_count(&script);
    for n in (1..=count).step_by(step()) {
        for (kind, harsh) in
            [(FaultKind::CrashBefore, true), (FaultKind::CrashAfter, false), (FaultKind::CrashBefore, false)]
        {
            let what = format!("{kind:?} at call {n} of {count}, harsh {harsh}");
            let world = World::new(n * 2 + u64::from(harsh));
            world.fs.fail_at_io(n, kind);
            let mut confirmed = Confirmed::default();
            let _ = run(&world, &script, &mut confirmed, &mut 0, &what);
            world.fs.clear_faults();
            if harsh {
                world.fs.crash_losing_unsynced()
            } else {
                world.fs.crash()
            }
            let _ = world.fatal.take();
            recover_and_finish(&world, &script, &confirmed, &what);
            assert_eq!(world.fatal.messages(), Vec::<String>::new(), "{what}");
        }
    }
}

#[test]
fn after_a_full_disk_a_retry_succeeds() {
    let script = Script::new(22);
    let count = io_count(&script);
    let mut retried = 0;
    for n in (1..=count).step_by(step()) {
        let what = format!("no space at call {n} of {count}");
        let world = World::new(n);
        world.fs.fail_at_io(n, FaultKind::NoSpace);
        let mut confirmed = Confirmed::default();
        let mut full = 0;
        match run(&world, &script, &mut confirmed, &mut full, &what) {
            Ok(tree) => {
                assert!(world.fatal.messages().is_empty(), "{what}");
                script.check(&tree, &what);
                retried += full;
                drop(tree);
                recover_and_finish(&world, &script, &confirmed, &what);
            }
            Err(Error::Stopped(_)) => assert_eq!(world.fatal.messages().len(), 1, "{what}: only a sync is final"),
            Err(e) => panic!("{what}: {e}"),
        }
    }
    assert!(retried > if cfg!(feature = "slow-tests") { 20 } else { 8 }, "only {retried} calls met a full disk");
}

#[test]
fn a_failed_sync_stops_the_tree_for_good_and_a_restart_recovers() {
    let script = Script::new(23);
    for class in [OpClass::SyncData, OpClass::SyncDir] {
        for nth in 1.. {
            let what = format!("{class:?} {nth} fails");
            let world = World::new(nth);
            world.fs.fail_nth(class, nth, FaultKind::Eio);
            let mut confirmed = Confirmed::default();
            let ended = run(&world, &script, &mut confirmed, &mut 0, &what);
            if ended.is_ok() {
                assert!(nth > 5, "{what}: the run must sync");
                break;
            }
            assert!(matches!(ended, Err(Error::Stopped(_))), "{what}: {ended:?}");
            assert_eq!(world.fatal.take().len(), 1, "{what}");
            world.fs.crash();
            recover_and_finish(&world, &script, &confirmed, &what);
        }
    }
}

#[test]
fn a_stopped_tree_rejects_all_writes() {
    let script = Script::new(24);
    let world = World::new(1);
    let tree = Tree::create(world.env.clone(), Path::new(DATA), &options(), Position::default()).unwrap();
    apply(&tree, &script.records[0]);
    tree.freeze();
    world.fs.fail_next_sync();
    assert!(matches!(tree.flush_step(), Err(Error::Stopped(_))));
    assert!(matches!(tree.flush_step(), Err(Error::Stopped(_))));
    assert!(matches!(tree.compact_step(), Err(Error::Stopped(_))));
    assert!(matches!(tree.checkpoint(Path::new("checkpoints/c")), Err(Error::Stopped(_))));
    assert!(matches!(tree.apply(&Record::decode(&script.records[1]).unwrap()), Err(Error::Stopped(_))));
    assert_eq!(world.fatal.messages().len(), 1);
}

#[test]
fn with_a_full_disk_the_tree_stays_readable_and_removes_its_temporary_files() {
    let script = Script::new(25);
    let world = World::new(1);
    let tree = Tree::create(world.env.clone(), Path::new(DATA), &options(), Position::default()).unwrap();
    script.records.iter().take(6).for_each(|r| apply(&tree, r));
    tree.freeze();
    let files = world.fs.files();
    world.fs.set_capacity(world.fs.allocated());
    for _ in 0..3 {
        assert!(matches!(tree.flush_step(), Err(Error::DiskFull { .. })));
        assert_eq!(world.fs.files(), files);
        script.check(&tree, "full");
    }
    world.fs.set_capacity(1 << 30);
    tree.flush_all().unwrap();
    script.check(&tree, "room again");
    drop(tree);
    world.fs.crash_losing_unsynced();
    script.check(&world.open().unwrap(), "after a crash");
}

#[test]
fn short_reads_change_nothing() {
    let script = Script::new(26);
    let world = World::new(1);
    world.fs.set_short_reads(true);
    let tree = run(&world, &script, &mut Confirmed::default(), &mut 0, "short reads").unwrap();
    script.check(&tree, "short reads");
    for file in tree.pinned_tables().tables {
        assert_eq!(crate::table::verify_table(&world.env.fs, &tree.table_path(file.id)).unwrap(), file);
    }
}

#[test]
fn an_unreadable_sector_only_stops_merges_of_its_table() {
    let script = Script::new(27);
    let mut noted = 0;
    for nth in 1..50 {
        let world = World::new(nth);
        let tree = Tree::create(world.env.clone(), Path::new(DATA), &options(), Position::default()).unwrap();
        for record in &script.records {
            apply(&tree, record);
            tree.flush_all().unwrap();
        }
        world.fs.fail_nth(OpClass::Read, nth, FaultKind::Eio);
        let ended = loop {
            match tree.compact_step() {
                Ok(Progress::Worked) => {}
                other => break other,
            }
        };
        if let Err(e) = ended {
            // The error may only be about a file that was just written.
            let tables = tree.pinned_tables().tables;
            let of_the_tree = tables.iter().any(|t| e.to_string().contains(&table_name(t.id)));
            assert!(!of_the_tree, "read {nth} fails: {e}");
        }
        assert!(world.fatal.messages().is_empty(), "read {nth}");
        noted += tree.damage().len();
        world.fs.clear_faults();
        script.check(&tree, "the disk can be read again");
    }
    assert!(noted > 10, "{noted}");
}

/// If opening the new file failed after the rename, readers would keep the damaged file, and the caller would get an
/// error although the file was replaced.
#[test]
fn a_repair_with_too_many_open_files_changes_nothing() {
    let mut refused = 0;
    for nth in 1.. {
        let world = World::new(nth);
        let tree = Tree::create(world.env.clone(), Path::new(DATA), &Options::tiny(), Position::default()).unwrap();
        let mut head = RecordGenerator::default();
        put(&mut head, &tree, "key", "value");
        tree.flush_all().unwrap();
        let id = tree.pinned_tables().tables[0].id;
        let path = tree.table_path(id);
        let good = Path::new(DATA).join("good");
        let bytes = world.fs.read_all(&path).unwrap();
        world.env.fs.open(&good, OpenMode::CreateNew).unwrap().write_all_at(&bytes, 0).unwrap();
        world.fs.flip_bit(&path, 30, 1).unwrap();
        world.fs.fail_nth(OpClass::Open, nth, FaultKind::Refused);
        let repaired = tree.repair_table(id, &good);
        world.fs.clear_faults();
        match repaired {
            Ok(()) => {
                assert_eq!(get(&tree.view(), "key").as_deref(), Some("value"), "open {nth} was refused");
                assert!(world.fs.read_all(&path).unwrap() == bytes);
                break;
            }
            Err(e) => {
                refused += 1;
                assert!(world.fs.read_all(&path).unwrap() != bytes, "open {nth}: {e}, but the file was replaced");
                let names = world.env.fs.list(path.parent().unwrap()).unwrap();
                assert!(names.iter().all(|n| !n.ends_with(".tmp")), "{names:?}");
            }
        }
        assert!(world.fatal.messages().is_empty());
    }
    assert!(refused >= 3, "the source, the check of the copy and its handle: {refused}");
}
