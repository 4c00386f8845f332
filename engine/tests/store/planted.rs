//! The random traces must detect each planted bug. (The log's own tests cover acknowledging before the sync.)

use std::panic::{AssertUnwindSafe, catch_unwind};

use mainstay_engine::batch::Keyspace;
use mainstay_engine::fault::{Bug, plant};
use mainstay_engine::rng::{Rng, SeededRng};

use crate::world::{Action, World};

/// Runs random traces with power losses until one fails. Suppresses the panic messages.
fn noticed(bug: Bug) -> bool {
    let _planted = plant(bug);
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| ()));
    let found = (0..200).any(|seed| catch_unwind(AssertUnwindSafe(|| trace(seed))).is_err());
    std::panic::set_hook(hook);
    found
}

fn trace(seed: u64) {
    let rng = SeededRng::new(seed);
    let mut world = World::new(seed);
    for _ in 0..120 {
        let act = match rng.below(16) {
            0..=6 => {
                Action::Put(Keyspace::USER, (0..6).map(|_| (rng.next_u64() as u8, rng.next_u64() as u16)).collect())
            }
            7 => Action::Delete(Keyspace::USER, rng.next_u64() as u8),
            8 | 9 => Action::Sync,
            10 => Action::Commit,
            11 => Action::Apply,
            12 => Action::Freeze,
            13 => Action::Maintain,
            14 => Action::Cut(rng.below(5) as u8),
            _ => {
                world.store = None;
                world.fs.crash();
                world.reopen();
                continue;
            }
        };
        world.act(&act).unwrap();
        world.check_visible();
    }
}

#[test]
fn without_a_planted_bug_the_traces_pass() {
    for seed in 0..if crate::is_full() { 200 } else { 50 } {
        trace(seed);
    }
}

#[test]
fn showing_records_above_the_commit_lsn_is_detected() {
    assert!(noticed(Bug::VisibleAboveCommit), "[I2]");
}

#[test]
fn omitting_the_directory_sync_is_detected() {
    assert!(noticed(Bug::SkipDirectorySync), "[I3]");
}

#[test]
fn truncating_below_the_commit_lsn_is_detected() {
    assert!(noticed(Bug::CutBelowCommit), "[I8]");
}

#[test]
fn leaving_truncated_records_in_the_file_is_detected() {
    assert!(noticed(Bug::SkipZeroAfterCut), "[I4]");
}
