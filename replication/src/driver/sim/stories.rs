//! Fixed stories. The seed only chooses timings and values, and the ledger checks them like a random one.

use std::path::Path;
use std::sync::Arc;

use mainstay_engine::Lsn;
use mainstay_engine::fs::Fs;
use mainstay_engine::fs::sim::{FaultKind, OpClass};
use mainstay_engine::inspect::cut_tails;
use mainstay_tasks::sim;
use tokio::time::sleep;

use super::client::AckKind::Committed;
use super::world::{DIR, World};
use super::{ms, passed};
use crate::core::{ConfigurationChange, ForcedPromotion, UNCOMMITTED_MAX};
use crate::driver::{RequestError, kept_data};
use crate::policy::MaxLag;
use crate::rule::{Mode, NodeId, Part};

pub(super) fn play(story: impl Future<Output = ()>) {
    let seed = sim::seeds::one(1);
    passed(seed, sim::run(seed, story));
}

/// Three voters with some data. Returns them with the primary first.
async fn three(mode: Mode, min_in_sync: u8) -> (Arc<World>, [u64; 3]) {
    let w = World::new(&[Part::Voter; 3], mode, min_in_sync);
    w.nodes().for_each(|n| w.start(n));
    w.writes(5).await;
    until_all_vote(&w).await;
    let primary = w.settle().await;
    (w, [0, 1, 2].map(|i| (primary + i - 1) % 3 + 1))
}

/// Waits until all machines are members, and commits count all of them.
pub(super) async fn until_all_vote(w: &World) {
    let all = || w.members().filter(|all| all.len() == w.nodes().count() && !all[0].cluster().is_degraded);
    w.until("all nodes to vote", all).await;
}

/// Waits until the present process of a node has ended, and returns before the next one can do anything.
async fn until_restart(w: &World, n: u64) {
    let process = w.process(n);
    let began = sim::now();
    while !process.is_killed() {
        assert!(sim::now() < began + ms(100_000), "node {n} does not restart{}", w.describe());
        sleep(ms(1)).await;
    }
}

async fn promote(w: &World, n: u64, accept_loss: bool, destroyed: &[u64]) -> Result<(), RequestError> {
    let force =
        ForcedPromotion { accept_loss, destroyed: destroyed.iter().copied().map(NodeId).collect(), decides: false };
    w.ask(n, async move |driver| driver.force(force, Lsn::ZERO).await).await.unwrap()
}

fn applied(w: &World, n: u64) -> Lsn {
    w.driver(n).unwrap().store().unwrap().applied().get()
}

#[test]
fn each_mode_acknowledges_when_its_rule_is_met_and_not_before() {
    let modes = [
        (Mode::Quorum, 1, 1),
        (Mode::Sync, 1, 1),
        (Mode::Sync, 3, 0),
        (Mode::SemiSync { k: 1 }, 1, 1),
        (Mode::Async, 1, 2),
    ];
    for (mode, min_in_sync, survives) in modes {
        play(async {
            let (w, [primary, a, b]) = three(mode, min_in_sync).await;
            for (down, replica) in [(1, a), (2, b)] {
                w.kill(replica);
                let before = applied(&w, primary);
                assert_eq!(w.write(primary).await, (down <= survives).then_some(Committed), "{mode}, {down} down");
                assert_eq!(applied(&w, primary) > before, down <= survives, "{mode}, {down} down");
            }
        });
    }
}

#[test]
fn a_returning_replica_catches_up_from_the_log_or_else_by_a_transfer() {
    for (writes, transfers) in [(5, 0), (300, 1)] {
        play(async {
            let (w, [_, _, replica]) = three(Mode::Quorum, 1).await;
            w.kill(replica);
            w.writes(writes).await;
            w.start(replica);
            w.settle().await;
            assert_eq!(w.ledger.lock().seen.transfers, transfers);
            assert_eq!(kept_data(w.driver(replica).unwrap().store().unwrap()).unwrap(), []);
        });
    }
}

#[test]
fn an_old_primary_removes_uncommitted_records_and_keeps_a_copy() {
    // It truncates its log, or replaces all its data.
    for writes in [5, 300] {
        play(async {
            let (w, [old, a, b]) = three(Mode::Quorum, 1).await;
            w.network.lock().cuts = vec![(old, a), (old, b)];
            assert_eq!(w.write(old).await, None);
            let uncommitted = w.driver(old).unwrap().last().lsn;
            w.kill(old);
            w.network.lock().cuts.clear();
            w.writes(writes).await;
            w.start(old);
            assert_ne!(w.settle().await, old);
            let saved = cut_tails(&*w.fs(old), Path::new(DIR)).unwrap();
            let saved: Vec<_> = saved.iter().map(|tail| (tail.from, tail.to, tail.committed)).collect();
            assert_eq!(saved, [(uncommitted, uncommitted, false)]);
        });
    }
}

#[test]
fn mode_sync_continues_without_a_lost_node_and_says_that_it_is_degraded() {
    play(async {
        let (w, [primary, lost, _]) = three(Mode::Sync, 1).await;
        w.kill(lost);
        assert_eq!(w.write(primary).await, Some(Committed));
        assert!(w.driver(primary).unwrap().cluster().is_degraded);
        w.start(lost);
        until_all_vote(&w).await;
    });
}

#[test]
fn the_last_node_continues_when_the_operator_declares_the_others_destroyed() {
    play(async {
        let (w, _) = three(Mode::Quorum, 1).await;
        let timeline = w.driver(2).unwrap().identity().timeline;
        w.lose_disk(1);
        w.fs(3).remove_file(&Path::new(DIR).join("IDENTITY")).unwrap();
        w.kill(3);
        for (accept_loss, destroyed) in [(false, &[][..]), (true, &[]), (true, &[7])] {
            let why = promote(&w, 2, accept_loss, destroyed).await.unwrap_err().to_string();
            assert!(why.contains("a majority of the voters does not answer") && why.contains("1,3"), "{why}");
        }
        promote(&w, 2, true, &[1, 3]).await.unwrap();
        assert_ne!(w.driver(2).unwrap().identity().timeline, timeline);
        w.nodes().for_each(|n| w.start(n));
        until_all_vote(&w).await;
        w.settle().await;
        // What the third node still had is kept, because it could be the only copy.
        let kept = kept_data(w.driver(3).unwrap().store().unwrap()).unwrap();
        assert!(w.fs(3).exists(&kept[0].dir.join("log")).unwrap());
    });
}

#[test]
fn no_primary_is_elected_without_the_only_node_with_all_records() {
    play(async {
        let (w, [emptied, behind, whole]) = three(Mode::Quorum, 1).await;
        w.kill(behind);
        w.writes(20).await;
        w.kill(whole);
        w.lose_disk(emptied);
        w.start(emptied);
        w.start(behind);
        assert_eq!(w.within(ms(15_000), || w.primary()).await, None);
        for n in [emptied, behind] {
            assert!(matches!(promote(&w, n, false, &[]).await, Err(RequestError::Refused(_))));
        }
        w.start(whole);
        assert_eq!(w.settle().await, whole);
    });
}

#[test]
fn nodes_start_in_any_order_and_continue_after_all_were_moved() {
    play(async {
        let w = World::new(&[Part::Voter; 3], Mode::Quorum, 1);
        for order in [[3, 2, 1], [2, 3, 1]] {
            for n in order {
                w.start(n);
                sleep(ms(2000)).await;
            }
            w.writes(5).await;
            w.settle().await;
            for n in w.nodes() {
                w.kill(n);
                w.machine(n).settings.core_options.addr += "-moved";
            }
        }
    });
}

#[test]
fn a_new_cluster_works_although_a_node_crashes_while_it_gets_its_first_data() {
    for (n, nth) in (1..=25).flat_map(|nth| [(1, nth), (2, nth)]) {
        play(async {
            let w = World::new(&[Part::Voter; 2], Mode::Quorum, 1);
            w.plan_crash(n, OpClass::SyncDir, nth, FaultKind::CrashBefore);
            w.nodes().for_each(|n| w.start(n));
            w.writes(1).await;
        });
    }
}

#[test]
fn a_new_cluster_works_although_its_primary_restarts_before_it_has_sent_a_record() {
    play(async {
        let w = World::new(&[Part::Voter; 3], Mode::Quorum, 1);
        w.nodes().for_each(|n| w.start(n));
        let cut_after_transfer = async |n| {
            let mut ready = w.until("a start", || w.driver(n)).await.ready();
            ready.wait_for(|has_data| *has_data).await.unwrap();
            w.network.lock().cuts.push((1, n));
        };
        tokio::join!(cut_after_transfer(2), cut_after_transfer(3));
        sleep(ms(100)).await;
        w.kill(1);
        w.network.lock().cuts.clear();
        w.start(1);
        w.writes(1).await;
    });
}

#[test]
fn a_replica_that_has_lost_no_record_by_its_transfer_helps_to_replace_the_primary() {
    play(async {
        let (w, [primary, current, returning]) = three(Mode::Quorum, 1).await;
        w.kill(returning);
        w.writes(300).await;
        // As under load, the checkpoint ends before the log.
        w.process(current).stall_disk(ms(2000));
        drop(w.write(primary));
        w.start(returning);
        until_restart(&w, returning).await;
        w.cut_power(primary);
        w.writes(1).await;
    });
}

/// A replica fetches data for a repair, and every commit needs it meanwhile. Returns the primary, that replica and the third node.
async fn write_during_a_repair(retained_log_bytes: u64, writes: u32) -> (Arc<World>, [u64; 3]) {
    let (w, [primary, damaged, behind]) = three(Mode::Quorum, 1).await;
    w.kill(behind);
    w.kill(damaged);
    w.machine(damaged).settings.options.retained_log_bytes = retained_log_bytes;
    w.start(damaged);
    w.writes(100).await;
    w.network.lock().holds_transfers = true;
    w.damage_tables(damaged).await;
    w.until("the transfer", || w.driver(damaged)?.slow_phase()).await;
    w.writes(writes).await;
    w.network.lock().holds_transfers = false;
    (w, [primary, damaged, behind])
}

#[test]
fn a_repaired_replica_keeps_the_writes_of_its_transfer_and_replaces_the_primary() {
    play(async {
        let (w, [primary, damaged, behind]) = write_during_a_repair(1 << 20, 200).await;
        until_restart(&w, damaged).await;
        w.cut_power(primary);
        w.start(behind);
        w.writes(1).await;
        assert_eq!(kept_data(w.driver(damaged).unwrap().store().unwrap()).unwrap(), []);
        assert_eq!(cut_tails(&*w.fs(damaged), Path::new(DIR)).unwrap(), []);
        w.start(primary);
        assert_eq!(w.settle().await, damaged);
    });
}

#[test]
fn a_replica_that_no_longer_has_the_log_of_its_transfer_keeps_its_data_and_fetches_again() {
    play(async {
        let (w, [_, damaged, behind]) = write_during_a_repair(4 << 10, 200).await;
        let trouble = w.until("a failed transfer", || w.driver(damaged)?.status.role().trouble.clone()).await;
        assert!(trouble.why().contains("raise storage.retained_log_bytes"), "{trouble:?}");
        until_restart(&w, damaged).await;
        w.start(behind);
        w.settle().await;
    });
}

#[test]
fn a_primary_whose_last_write_is_torn_returns_without_a_loss() {
    play(async {
        let (w, _) = three(Mode::Quorum, 1).await;
        for _ in 0..200 {
            let primary = w.settle().await;
            if w.ledger.lock().seen.torn > 0 {
                return;
            }
            w.plan_crash(primary, OpClass::SyncData, 1, FaultKind::CrashBefore);
            w.writes(2).await;
        }
        panic!("no crash has torn a write");
    });
}

#[test]
fn a_replica_cuts_an_epoch_that_the_primary_never_had_in_one_step() {
    play(async {
        let (w, [first, a, b]) = three(Mode::Quorum, 1).await;
        w.network.lock().cuts = vec![(first, a), (first, b)];
        // So no record of the next epoch reaches a replica.
        w.network.lock().stream_delay = ms(1_000_000);
        (0..20).for_each(|_| drop(w.write(first)));
        sleep(ms(100)).await;
        w.kill(first);
        let second = w.until("a second primary", || w.primary()).await;
        (0..10).for_each(|_| drop(w.write(second)));
        sleep(ms(100)).await;
        w.kill(second);
        w.network.lock().cuts.clear();
        w.network.lock().stream_delay = ms(0);
        w.machine(first).settings.options.retained_log_bytes = 1 << 20;
        w.start(first);
        w.writes(1).await;
        w.start(second);
        assert_eq!((w.settle().await, w.ledger.lock().seen.truncations), (first, 1));
    });
}

#[test]
fn a_switchover_succeeds_only_when_the_successor_has_committed() {
    for crashes in [false, true] {
        play(async {
            let (w, [old, next, _]) = three(Mode::Quorum, 1).await;
            w.set_sync_time(next, ms(300));
            let before = w.ledger.lock().end().epoch;
            let switchover = w.ask(old, async move |driver| driver.switch_over(Some(NodeId(next))).await);
            let mut role = w.driver(old).unwrap().role();
            role.wait_for(|role| role.epoch > before).await.unwrap();
            if crashes {
                w.kill(next);
                assert!(switchover.await.unwrap().unwrap_err().to_string().contains("did not win its election"));
            } else {
                assert_eq!(switchover.await, Some(Ok(NodeId(next))));
                assert_eq!(w.ledger.lock().end().epoch, before.next());
            }
        });
    }
}

#[test]
fn a_promotion_with_slow_disks_begins_its_timeline_at_the_first_attempt() {
    for slow in [1..=3, 1..=1, 2..=3] {
        play(async {
            let (w, [primary, ..]) = three(Mode::Quorum, 1).await;
            slow.for_each(|n| w.set_sync_time(n, ms(380)));
            let timeline = w.driver(primary).unwrap().identity().timeline;
            let force = ForcedPromotion { accept_loss: true, destroyed: Vec::new(), decides: true };
            w.ask(primary, async move |driver| driver.force(force, Lsn::ZERO).await).await.unwrap().unwrap();
            assert_eq!(w.settle().await, primary);
            assert_ne!(w.driver(primary).unwrap().identity().timeline, timeline);
        });
    }
}

#[test]
fn a_node_that_has_run_without_its_disk_rejoins_with_it_as_it_advises() {
    play(async {
        let (w, [_, late, _]) = three(Mode::Quorum, 1).await;
        let disk = w.fs(late);
        w.lose_disk(late);
        w.start(late);
        w.writes(5).await;
        w.settle().await;
        w.kill(late);
        w.machine(late).fs = disk;
        w.start(late);
        let advice = w.until("advice", || w.driver(late)?.status.role().trouble.clone()).await;
        assert!(advice.why().contains("another data directory") && advice.why().contains("--rejoin"), "{advice:?}");
        w.kill(late);
        w.machine(late).settings.core_options.rejoin = true;
        w.start(late);
        let trouble = || w.driver(late)?.status.role().trouble.clone();
        let before = w.ledger.lock().end().lsn;
        assert!(w.until("a refusal", trouble).await.why().contains("wait 10 s"));
        w.writes(5).await;
        assert!(applied(&w, late) < before, "it follows in the place of the member");
        until_all_vote(&w).await;
        w.settle().await;
        assert_eq!(trouble(), None);
    });
}

#[test]
fn a_switchover_avoids_a_disk_that_is_too_slow() {
    play(async {
        let (w, [old, slow, fast]) = three(Mode::Quorum, 1).await;
        w.set_sync_time(slow, ms(700));
        w.until("the primary to know", || w.driver(old)?.survival().filter(|s| !s.slow.is_empty())).await;
        let switch_over = |to| w.ask(old, async move |driver| driver.switch_over(to).await);
        assert!(switch_over(Some(NodeId(slow))).await.unwrap().unwrap_err().to_string().contains("too slow"));
        assert_eq!(switch_over(None).await, Some(Ok(NodeId(fast))));
    });
}

/// The first candidate is silent while it stores its vote, and the others have a majority without it.
#[test]
fn five_slow_disks_need_one_election_and_it_does_not_make_them_seem_slower() {
    for sync_time in [280, 310, 340, 370].map(ms) {
        play(async {
            let w = World::new(&[Part::Voter; 5], Mode::Quorum, 1);
            w.nodes().for_each(|n| w.start(n));
            w.writes(5).await;
            let old = w.settle().await;
            let epoch = w.ledger.lock().end().epoch;
            w.nodes().for_each(|n| w.set_sync_time(n, sync_time));
            for n in w.nodes() {
                w.until("the disk tests", || w.driver(n).filter(|driver| driver.sync_time() >= sync_time)).await;
            }
            w.kill(old);
            let measured = || w.nodes().filter(|n| *n != old).filter_map(|n| Some(w.driver(n)?.sync_time()));
            let too_high = w.within(ms(8000), || measured().find(|time| *time > sync_time + ms(20))).await;
            assert_eq!((w.ledger.lock().end().epoch, too_high), (epoch.next(), None), "{sync_time:?}");
        });
    }
}

#[test]
fn a_slow_disk_does_not_seem_fast_while_its_tests_fail() {
    play(async {
        let (w, [_, slow, _]) = three(Mode::Quorum, 1).await;
        w.set_sync_time(slow, ms(700));
        let is_slow = || w.driver(slow).unwrap().sync_time() >= ms(700);
        w.until("the disk tests", || is_slow().then_some(())).await;
        w.fs(slow).set_open_files_max(0);
        assert_eq!(w.within(ms(6000), || (!is_slow()).then_some(())).await, None);
    });
}

#[test]
fn a_primary_that_has_committed_nothing_names_its_fillers_when_it_returns() {
    play(async {
        let (w, [first, second, _]) = three(Mode::Quorum, 1).await;
        let change = ConfigurationChange::Bounded { max_lag: MaxLag::Time(ms(500)), accepts_loss: true };
        w.ask(first, async move |driver| driver.change(change).await).await.unwrap().unwrap();
        let disk = w.driver(second).unwrap().promise().disk;
        let start = applied(&w, first).next();
        w.network.lock().stream_delay = ms(1_000_000);
        w.ask(first, async move |driver| driver.hand_over(Some(NodeId(second)), ms(0)).await).await;
        let end = Lsn(start.0 + UNCOMMITTED_MAX);
        w.until("the fillers", || (w.driver(second)?.store()?.durable().get() == end).then_some(())).await;
        w.kill(second);
        w.network.lock().stream_delay = ms(0);
        w.writes(1).await;
        w.start(second);
        let primary = w.driver(w.settle().await).unwrap();
        assert_eq!(primary.first_hello_of(disk, primary.promise().epoch).unwrap().fillers, vec![start..end.next()]);
    });
}

#[test]
fn a_new_primary_that_lacks_copies_continues_when_the_silent_node_is_declared_destroyed() {
    play(async {
        let (w, [lost, ..]) = three(Mode::Sync, 3).await;
        w.lose_disk(lost);
        let primary = w.until("an election", || w.primary()).await;
        assert_eq!(w.write(primary).await, None);
        for destroyed in [&[][..], &[primary], &[lost, 6 - lost - primary]] {
            let why = promote(&w, primary, true, destroyed).await.unwrap_err().to_string();
            assert!(why.contains("cannot commit"), "{why}");
        }
        promote(&w, primary, true, &[lost]).await.unwrap();
        w.writes(1).await;
        w.settle().await;
    });
}
