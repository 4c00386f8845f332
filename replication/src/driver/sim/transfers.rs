//! Fixed stories of transfers that take long, or are interrupted. They count the tables that cross the network.

use std::path::Path;
use std::sync::Arc;

use mainstay_engine::fs::Fs;
use mainstay_engine::fs::sim::{FaultKind, OpClass};
use mainstay_engine::table::table_name;
use tokio::time::sleep;

use super::ms;
use super::stories::{play, until_all_vote};
use super::world::{DAMAGED_BYTE, DIR, World};
use crate::driver::{DriverSettings, SlowPhase};
use crate::rule::{Mode, Part};

/// Voters with dozens of tables, which no longer change. Returns the primary, too.
async fn cluster(voters: usize, set: impl Fn(&mut DriverSettings)) -> (Arc<World>, u64) {
    let w = World::new(&vec![Part::Voter; voters], Mode::Quorum, 1);
    for n in w.nodes() {
        w.machine(n).settings.options.table_bytes = 1;
        set(&mut w.machine(n).settings);
        w.start(n);
    }
    w.writes(200).await;
    until_all_vote(&w).await;
    let primary = w.settle().await;
    w.ask(primary, async |driver| driver.store().unwrap().tree().compact_all().unwrap()).await;
    sleep(ms(30_000)).await;
    w.network.lock().sent_tables.clear();
    (w, primary)
}

/// Starts a learner, and returns it when it has some of the tables.
async fn begin_transfer(w: &Arc<World>) -> u64 {
    w.network.lock().stream_delay = ms(200);
    let learner = w.add(Part::Learner);
    w.start(learner);
    w.until("the first tables", || (w.incoming_tables(learner).len() >= 12).then_some(())).await;
    learner
}

/// Waits until all nodes have the data. Returns how many of these tables were sent from now on.
async fn sent_again(w: &Arc<World>, tables: &[u128]) -> usize {
    w.network.lock().sent_tables.clear();
    until_all_vote(w).await;
    w.settle().await;
    let sent = w.network.lock().sent_tables.clone();
    assert!(!sent.is_empty(), "the transfer was complete before its interruption");
    assert!(w.nodes().all(|n| !w.fs(n).exists(&Path::new(DIR).join("incoming")).unwrap()));
    sent.iter().filter(|id| tables.contains(id)).count()
}

#[test]
fn a_transfer_continues_after_either_end_has_crashed() {
    for (is_receiver, crash) in
        [true, false].into_iter().flat_map(|end| [(end, World::kill as fn(&_, _)), (end, World::cut_power)])
    {
        play(async {
            let (w, primary) = cluster(1, |_| ()).await;
            let learner = begin_transfer(&w).await;
            let end = if is_receiver { learner } else { primary };
            let arrived = w.incoming_tables(learner);
            crash(&w, end);
            w.start(end);
            assert_eq!(sent_again(&w, &arrived).await, 0);
        });
    }
}

#[test]
fn a_transfer_ends_well_although_the_receiver_crashes_at_any_step() {
    for class in [OpClass::Write, OpClass::SyncData, OpClass::SyncDir, OpClass::Name] {
        for nth in (1..100).step_by(if cfg!(feature = "slow-tests") { 1 } else { 14 }) {
            play(async {
                let (w, _) = cluster(1, |_| ()).await;
                let learner = begin_transfer(&w).await;
                // So it also crashes while it resumes.
                w.kill(learner);
                w.plan_crash(learner, class, nth, FaultKind::CrashAfter);
                w.start(learner);
                until_all_vote(&w).await;
                w.settle().await;
            });
        }
    }
}

#[test]
fn a_table_that_is_damaged_during_an_interruption_is_fetched_again() {
    play(async {
        let (w, _) = cluster(1, |_| ()).await;
        let learner = begin_transfer(&w).await;
        w.kill(learner);
        let arrived = w.incoming_tables(learner);
        let table = Path::new(DIR).join("incoming/tables").join(table_name(arrived[3]));
        w.fs(learner).flip_bit(&table, DAMAGED_BYTE, 1).unwrap();
        w.start(learner);
        assert_eq!(sent_again(&w, &arrived).await, 1);
    });
}

#[test]
fn after_a_failover_the_receiver_deletes_the_tables_that_the_new_primary_lacks() {
    play(async {
        let (w, primary) = cluster(3, |_| ()).await;
        let learner = begin_transfer(&w).await;
        let arrived = w.incoming_tables(learner);
        w.kill(primary);
        let has_other_tables = || w.incoming_tables(learner).first().map(|id| !arrived.contains(id)).filter(|new| *new);
        w.until("tables of the next primary", || {
            w.primary().filter(|_| w.driver(learner).is_some()).and(has_other_tables())
        })
        .await;
        w.start(primary);
        w.writes(1).await;
        until_all_vote(&w).await;
        w.settle().await;
        let files = w.fs(learner).files();
        assert!(arrived.iter().all(|id| files.iter().all(|file| !file.ends_with(table_name(*id)))));
    });
}

#[test]
fn a_resumed_transfer_needs_space_only_for_the_rest() {
    play(async {
        let (w, primary) = cluster(1, |_| ()).await;
        let learner = begin_transfer(&w).await;
        w.kill(learner);
        let arrived = w.incoming_tables(learner);
        let fs = w.fs(learner);
        let all = w.driver(primary).unwrap().store().unwrap().tree().stats().table_bytes();
        // One byte too few for a whole transfer.
        fs.set_capacity(fs.allocated() + all + w.machine(learner).settings.options.segment_bytes - 1);
        w.start(learner);
        let step = || w.driver(learner)?.slow_phase().filter(|step| matches!(step, SlowPhase::Transfer { .. }));
        let step = w.until("the transfer", step).await;
        assert!(matches!(step, SlowPhase::Transfer { done, total } if done > 0 && total == all), "{step:?}");
        fs.set_capacity(u64::MAX);
        assert_eq!(sent_again(&w, &arrived).await, 0);
    });
}

#[test]
fn a_replica_that_is_repaired_otherwise_removes_the_tables_of_its_transfer() {
    play(async {
        let (w, primary) = cluster(3, |_| ()).await;
        let replica = primary % 3 + 1;
        w.network.lock().stream_delay = ms(200);
        let damaged = w.damage_tables(replica).await;
        w.until("the first tables", || w.incoming_tables(replica).pop()).await;
        w.kill(replica);
        damaged.iter().for_each(|(table, _)| w.fs(replica).flip_bit(table, DAMAGED_BYTE, 1).unwrap());
        w.start(replica);
        w.until("their removal", || w.incoming_tables(replica).is_empty().then_some(())).await;
        assert_eq!(w.ledger.lock().seen.transfers, 0);
    });
}

#[test]
fn a_transfer_whose_log_is_gone_ends_early_and_says_why() {
    play(async {
        let (w, _) = cluster(1, |settings| settings.options.retained_log_bytes = 4 << 10).await;
        let learner = begin_transfer(&w).await;
        w.process(learner).stall_disk(ms(10_000));
        w.writes(150).await;
        let trouble = w.until("a failed transfer", || w.driver(learner)?.status.role().trouble.clone()).await;
        assert!(trouble.why().contains("than node 1 retains; raise storage.retained_log_bytes"), "{trouble:?}");
        assert!(w.driver(learner).unwrap().store().is_none());
        until_all_vote(&w).await;
        w.settle().await;
    });
}
