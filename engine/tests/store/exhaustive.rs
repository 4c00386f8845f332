//! Runs one trace again and again with a failure or a power loss at the k-th I/O call, for every k.
//!
//! The trace reuses log segments, flushes, compacts, truncates and creates checkpoints.

use std::path::Path;

use mainstay_engine::batch::Keyspace;
use mainstay_engine::error::ErrorClass;
use mainstay_engine::fs::sim::{FaultKind, OpClass};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::{ClusterId, Error, Options, TimelineId};

use crate::world::{Action, DIR, SPACES, World};

fn trace(seed: u64) -> Vec<Action> {
    let rng = SeededRng::new(seed);
    let byte = || rng.next_u64() as u8;
    let word = || rng.next_u64() as u16;
    let space = |i: usize| if i.is_multiple_of(6) { SPACES[i / 6 % SPACES.len()] } else { Keyspace::USER };
    (0..170)
        .map(|i| match (i % 25, rng.below(10)) {
            (24, _) => Action::Maintain,
            (23, _) => Action::Freeze,
            (12, _) if i > 60 => Action::Checkpoint,
            (18, _) => Action::Cut((i % 3) as u8),
            (3 | 11, _) => Action::Write(Durability::Synced, vec![(byte(), word())], None),
            (7, _) => Action::Write(Durability::Written, vec![(byte(), word())], None),
            (15 | 20, _) => Action::Write(Durability::Buffered, vec![(byte(), word())], None),
            (_, 0) => Action::Sync,
            (_, 1) => Action::Commit,
            (_, 2) => Action::Apply,
            (_, 3) => Action::Delete(space(i), byte()),
            (_, 4) if i % 4 == 0 => Action::DeleteRange(space(i), byte(), byte()),
            _ => Action::Put(space(i), (0..1 + rng.below(6)).map(|_| (byte(), word())).collect()),
        })
        .collect()
}

/// Runs the trace until its first error.
fn run(world: &mut World, acts: &[Action]) -> bool {
    for act in acts {
        if world.act(act).is_err() {
            return false;
        }
    }
    true
}

/// What happens after the failed call.
#[derive(Clone, Copy, Debug)]
enum Then {
    PowerLoss,
    /// The process restarts with the content of the page cache and continues to work. Then the power fails, and
    /// everything unsynced is lost.
    LifeThenPowerLoss,
}

/// Small segments and a small manifest, so that the trace reuses segments and rewrites the manifest.
fn options() -> Options {
    Options { segment_bytes: 12 << 10, manifest_bytes: 1 << 10, ..Options::tiny() }
}

fn manifest(world: &World) -> Vec<u8> {
    world.fs.read_all(&Path::new(DIR).join("manifest/CURRENT")).unwrap()
}

/// Returns the distance between the calls that get a fault. Only a full run tries each call.
fn step() -> usize {
    if crate::is_full() { 1 } else { crate::rounds(23, 7) }
}

fn every_io(kind: FaultKind, then: Then) {
    let seed = 11;
    let acts = trace(seed);
    let mut calm = World::with_options(seed, options());
    let first = calm.fs.io_count();
    let first_manifest = manifest(&calm);
    for act in &acts {
        calm.act(act).unwrap_or_else(|e| panic!("the trace itself fails at {act:?}: {e}"));
    }
    let total = calm.fs.io_count() - first;
    assert_ne!(manifest(&calm), first_manifest, "the trace never rewrites the manifest");
    assert!(total > 300, "the trace does too little: {total} calls");
    let stats = calm.store().tree().stats();
    assert!(stats.flushes > 2 && stats.compactions > 0, "{stats:?}");
    let log = calm.store().log().stats();
    assert!(log.segments_recycled >= 2, "{log:?}");
    let has = |part: &str| calm.fs.files().iter().any(|p| p.display().to_string().contains(part));
    assert!(has("/checkpoint-") && has("/diverged/"), "{:?}", calm.fs.files());
    for k in (1..=total).step_by(step()) {
        let mut world = World::with_options(seed, options());
        world.fs.fail_at_io(world.fs.io_count() + k, kind);
        let ended = run(&mut world, &acts);
        let what = format!("seed {seed}, {kind:?}, {then:?} at I/O {k} of {total}, trace ended: {ended}");
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            if matches!(then, Then::LifeThenPowerLoss) {
                world.store = None;
                world.fs.clear_faults();
                world.fs.kill();
                let _ = world.fatal.take();
                world.reopen();
                assert!(run(&mut world, &[Action::Maintain]));
                world.store = None;
                world.fs.crash_losing_unsynced();
                world.reopen();
            }
            world.recover_from(&what);
            // The store continues to work.
            assert!(run(
                &mut world,
                &[Action::Put(Keyspace::USER, vec![(1, 1)]), Action::Sync, Action::Commit, Action::Apply]
            ));
            world.check_visible();
        }));
        if let Err(e) = outcome {
            println!("{what}");
            std::panic::resume_unwind(e);
        }
    }
}

#[test]
fn power_loss_before_any_io_recovers() {
    every_io(FaultKind::CrashBefore, Then::PowerLoss);
}

#[test]
fn power_loss_after_any_io_recovers() {
    every_io(FaultKind::CrashAfter, Then::PowerLoss);
}

#[test]
fn an_error_of_any_io_loses_nothing_durable() {
    every_io(FaultKind::Eio, Then::PowerLoss);
}

#[test]
fn an_error_of_any_io_and_a_later_power_loss_lose_nothing_durable() {
    every_io(FaultKind::Eio, Then::LifeThenPowerLoss);
}

#[test]
fn a_full_disk_at_any_io_loses_nothing_durable() {
    every_io(FaultKind::NoSpace, Then::PowerLoss);
}

/// The disk is full for a single call. The same store continues to work, and nothing is lost.
#[test]
fn after_a_full_disk_at_any_io_the_same_store_continues() {
    let seed = 11;
    let kind = FaultKind::NoSpace;
    let acts = trace(seed);
    let mut calm = World::new(seed);
    let first = calm.fs.io_count();
    assert!(run(&mut calm, &acts));
    let total = calm.fs.io_count() - first;
    let mut met = 0;
    let mut ended = 0;
    // Few calls need space, so a short run tries more of them.
    for k in (1..=total).step_by(step().div_ceil(3)) {
        let mut world = World::new(seed);
        world.fs.fail_at_io(world.fs.io_count() + k, kind);
        let what = format!("seed {seed}, no room at I/O {k} of {total}");
        let mut stopped = false;
        for act in &acts {
            match world.act(act) {
                Ok(()) => continue,
                Err(Error::DiskFull { .. }) => met += 1,
                Err(Error::Stopped(_) | Error::Indeterminate { .. }) => {}
                Err(e) => panic!("{what}: {e}"),
            }
            if !world.fatal.messages().is_empty() {
                // A failed sync is final, whatever its cause.
                stopped = true;
                ended += 1;
                break;
            }
            // The error is not permanent: the same call succeeds.
            world.act(act).unwrap_or_else(|e| panic!("{what}: {act:?} fails again: {e}"));
        }
        if !stopped {
            assert_eq!(world.fatal.messages(), Vec::<String>::new(), "{what}");
            for act in [Action::Sync, Action::Commit, Action::Apply, Action::Maintain] {
                world.act(&act).unwrap();
            }
            world.check_visible();
            assert_eq!(world.store().view().lsn(), world.store().log().last().lsn, "{what}");
        }
        world.recover_from(&what);
    }
    assert!(met > crate::rounds(18, 50) && ended > crate::rounds(3, 10), "met {met}, ended {ended}");
}

/// One call fails because too many files are open. The same store continues to work, and nothing is lost.
#[test]
fn after_too_many_open_files_at_any_open_the_same_store_continues() {
    let seed = 11;
    let acts = trace(seed);
    let mut met = Vec::new();
    for class in [OpClass::Open, OpClass::Name] {
        let mut calm = World::with_options(seed, options());
        let before = calm.fs.class_count(class);
        assert!(run(&mut calm, &acts));
        let total = calm.fs.class_count(class) - before;
        met.push(0);
        for nth in (1..=total).step_by(crate::rounds(3, 1)) {
            let mut world = World::with_options(seed, options());
            world.fs.fail_nth(class, nth, FaultKind::Refused);
            let what = format!("seed {seed}, {class:?} {nth} of {total}");
            for act in &acts {
                match world.act(act) {
                    Ok(()) => continue,
                    Err(e @ Error::TooManyFiles { .. }) => {
                        assert_eq!(e.class(), ErrorClass::NotExecuted);
                        *met.last_mut().unwrap() += 1;
                    }
                    // The checkpoint was created; only reading it failed.
                    Err(Error::Io { action: "read", .. }) if matches!(act, Action::Checkpoint) => continue,
                    Err(e) => panic!("{what}: {act:?}: {e}"),
                }
                world.act(act).unwrap_or_else(|e| panic!("{what}: {act:?} fails again: {e}"));
            }
            for act in [Action::Sync, Action::Commit, Action::Apply, Action::Maintain] {
                world.act(&act).unwrap();
            }
            assert_eq!(world.fatal.messages(), Vec::<String>::new(), "{what}");
            assert!(world.store().open_files().trouble().is_none(), "{what}");
            world.check_visible();
            world.recover_from(&what);
        }
    }
    assert!(met.iter().all(|n| *n > crate::rounds(3, 10)), "met {met:?}");
}

#[test]
fn a_kill_at_any_io_and_a_later_power_loss_lose_nothing_durable() {
    every_io(FaultKind::CrashAfter, Then::LifeThenPowerLoss);
}

#[test]
fn power_loss_while_creating_a_store_leaves_a_store_or_none() {
    let seed = 5;
    let identity = Identity { cluster: ClusterId(7), timeline: TimelineId(9) };
    let options = Options::tiny();
    for k in 1.. {
        let world = World::without_store(seed);
        world.fs.fail_at_io(world.fs.io_count() + k, FaultKind::CrashAfter);
        let made = Store::create(world.env.clone(), Path::new(DIR), &options, identity);
        if made.is_ok() && !world.fs.power_is_off() {
            return;
        }
        drop(made);
        world.fs.clear_faults();
        world.fs.crash();
        let there = Identity::read(&world.env, Path::new(DIR)).unwrap();
        let again = match there {
            Some(_) => Store::open(world.env.clone(), Path::new(DIR), &options),
            None => Store::create(world.env.clone(), Path::new(DIR), &options, identity),
        };
        assert!(again.is_ok(), "after power loss at I/O {k}: {again:?}");
    }
}
