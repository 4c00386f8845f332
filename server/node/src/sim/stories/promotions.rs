//! An operator promotes a member by force.

use std::sync::Arc;

use mainstay_engine::Lsn;
use mainstay_engine::limits::TIMELINE_LSN_JUMP;
use mainstay_status::Kind;
use mainstay_tasks::sim;
use tokio::time::sleep;

use crate::service::Ack::Committed;
use crate::sim::bucket::{COPY, FIRST};
use crate::sim::commands::{LATEST, RestoreArgs, has};
use crate::sim::world::{EAST, WEST, World, peer_addr};
use crate::sim::{ms, play, play_seeds, secs};

/// Destroys the primary and a replica just after a write, and promotes the third node.
async fn promote_the_last(w: &Arc<World>, nodes: &[u64]) {
    w.lose_disks(&nodes[1..2]);
    w.put(nodes, Committed).await;
    w.lose_disks(&nodes[..1]);
    w.promote(&nodes[2..], &nodes[..2], w.begin_outage()).await;
}

#[test]
fn the_survivor_archives_the_end_of_its_old_timeline() {
    for has_new_epoch in [false, true] {
        play(async |w| {
            let mut nodes = w.create(&EAST, &[&format!("copy.repository={COPY}")]).await;
            w.set_down(FIRST, true);
            if has_new_epoch {
                w.switch_over(nodes[0], nodes[1]).await.unwrap();
                nodes.swap(0, 1);
            }
            let write = w.put(&EAST, Committed).await;
            promote_the_last(w, &nodes).await;
            w.set_down(FIRST, false);
            sleep(secs(20)).await;
            w.check(&nodes[2..], 0).await;
            for url in [FIRST, COPY] {
                assert_eq!(w.verify(url).await.accepted_gaps, []);
                assert!(w.try_restore(RestoreArgs { url, ..w.up_to(write) }).await.unwrap().writes.contains(&write));
            }
        });
    }
}

#[test]
fn a_good_promotion_leaves_no_unknown_time() {
    for has_unarchived_write in [false, true] {
        play(async |w| {
            let nodes = w.create(&EAST, &[]).await;
            sleep(secs(5)).await;
            w.lose_disks(&nodes[1..2]);
            if has_unarchived_write {
                w.put(&EAST, Committed).await;
            }
            w.lose_disks(&nodes[..1]);
            let failed_us = w.begin_outage();
            sleep(secs(60)).await;
            w.promote(&nodes[2..], &nodes[..2], failed_us).await;
            sleep(secs(30)).await;
            let period = w.report(FIRST, &nodes[2..], 0).await;
            assert_eq!(period.is_met(), Some(true), "{:?} {:?}", period.rpo, period.rto);
        });
    }
}

/// The first base backup of the new timeline waits three minutes for the pin, so restores must work without it.
#[test]
fn a_dead_prune_does_not_hold_up_a_promotion() {
    play(async |w| {
        let nodes = w.create(&EAST, &[]).await;
        w.archived(&EAST).await;
        let world = Arc::clone(w);
        let pins = w.bucket(FIRST).names("pin").await;
        w.process(nodes[0]).spawn(async move { world.prune(FIRST, "1h").await });
        while w.bucket(FIRST).names("pin").await.iter().all(|pin| pins.contains(pin)) {
            sleep(ms(1)).await;
        }
        promote_the_last(w, &nodes).await;
        w.check(&nodes[2..], 0).await;
    });
}

/// Node 1 leads without an archived write, because its disk was rolled back while the bucket was down.
async fn diverge(w: &Arc<World>) {
    w.create(&[1], &[]).await;
    let image = w.image(1);
    w.archived(&[1]).await;
    w.set_back(1, image);
    w.set_down(FIRST, true);
    w.start(&[1]);
    w.until("a primary", || w.primary(&[1])).await;
    w.set_down(FIRST, false);
    w.until_warned(&[1], &["rolled back"]).await;
}

/// The new timeline forks at the LSN with which the old archive ends, but after another record. The order of their IDs matters.
#[test]
fn a_disk_that_was_set_back_leaves_the_repository_intact() {
    play_seeds(8, async |w| {
        diverge(w).await;
        w.promote(&[1], &[], w.begin_outage()).await;
        w.check(&[1], 0).await;
    });
}

#[test]
fn a_gap_before_a_fork_is_accepted_in_a_copy_too() {
    play(async |w| {
        diverge(w).await;
        for _ in 0..5 {
            w.put(&[1], Committed).await;
        }
        w.promote(&[1], &[], w.begin_outage()).await;
        w.archived(&[1]).await;
        w.copy(FIRST, COPY).await.unwrap();
        assert!(w.verify(COPY).await.accepted_gaps.contains(&w.verify(FIRST).await.accepted_gaps[0]));
    });
}

#[test]
fn a_prune_keeps_the_writes_that_a_disk_has_lost() {
    play(async |w| {
        diverge(w).await;
        let old = RestoreArgs { timeline: w.timeline(1), ..LATEST };
        let before = w.try_restore(old).await.unwrap().writes;
        w.promote(&[1], &[], w.begin_outage()).await;
        w.archived(&[1]).await;
        w.stop(&[1]).await;
        sleep(secs(2 * 86_400)).await;
        w.prune(FIRST, "1h").await.unwrap();
        assert_eq!(w.try_restore(old).await.unwrap().writes, before);
    });
}

/// This race needs a repository that is faster than the disk.
#[test]
fn a_promotion_that_succeeds_begins_a_timeline() {
    play_seeds(8, async |w| {
        diverge(w).await;
        w.bucket(FIRST).behavior.lock().latency = ms(0);
        w.process(1).set_disk_latency(ms(100));
        w.promote(&[1], &[], w.begin_outage()).await;
    });
}

/// With the archived writes, the node can lead by itself before the command forces it to.
#[test]
fn a_promotion_that_catches_up_does_not_fail() {
    play_seeds(100, async |w| {
        w.create(&[1], &[]).await;
        let image = w.image(1);
        w.archived(&[1]).await;
        w.set_back(1, image);
        w.bucket(FIRST).behavior.lock().latency = ms(300);
        w.start(&[1]);
        w.until_warned(&[1], &["rolled back"]).await;
        sim::delay(secs(10)).await;
        w.promote(&[1], &[], w.begin_outage()).await;
    });
}

#[test]
fn the_decision_outlives_the_node_that_got_it() {
    play_seeds(4, async |w| {
        w.create(&EAST, &[]).await;
        w.set_cut_off(&EAST, true);
        w.replace(&[4], LATEST, true).await;
        w.set_cut_off(&EAST, false);
        w.until_warned(&EAST, &["fenced"]).await;
        w.kill(&[4]);
        let first = w.primary(&EAST).unwrap();
        let failed_us = w.begin_outage();
        w.promote(&[first], &[], failed_us).await;
        w.store(first).committed().reached(Lsn(TIMELINE_LSN_JUMP)).await.unwrap();
        w.lose_disks(&[first]);
        w.start(&[first]);
        let period = w.check(&EAST, 0).await;
        let record = &period.recoveries.last().unwrap().record;
        assert_eq!(
            (&record.source, record.failed_us, &record.left_behind),
            (&format!("node {first}"), failed_us, &None)
        );
    });
}

#[test]
fn a_promotion_warns_if_it_cannot_read_which_lsns_are_used() {
    for is_down in [false, true] {
        play(async |w| {
            let nodes = w.create(&EAST, &[]).await;
            w.set_down(FIRST, is_down);
            w.lose_disks(&nodes[..2]);
            let notes = w.promote(&nodes[2..], &nodes[..2], None).await.notes;
            assert_eq!(notes.iter().any(|note| note.contains("may repeat its LSNs")), is_down, "{notes:?}");
        });
    }
}

/// Creates a cluster whose mode may survive no failure. Later starts lack these settings.
async fn create_in(w: &Arc<World>, settings: &[&str]) {
    w.configure(settings);
    w.form(&EAST);
    w.archived(&EAST).await;
    sleep(secs(5)).await;
    w.set(&[EAST, WEST].concat(), &["replication.mode=", "replication.min_in_sync=1"]);
}

/// Creates a cluster in a mode, and promotes one of its nodes without the others. Returns that node.
async fn promote_alone_in(w: &Arc<World>, settings: &[&str]) -> u64 {
    create_in(w, settings).await;
    let mut nodes = EAST;
    nodes.sort_by_key(|n| Some(*n) != w.primary(&EAST));
    w.lose_disks(&nodes[..2]);
    let promoted = w.promote(&nodes[2..], &nodes[..2], w.begin_outage()).await;
    assert!(promoted.notes.concat().contains("until others have joined"), "{promoted:?}");
    w.put(&nodes[2..], Committed).await;
    nodes[2]
}

/// Lets a node join, and returns the copies that a write needs some time after that.
async fn copies_after_joining(w: &Arc<World>, survivor: u64, newcomer: u64) -> (String, u8) {
    w.set(&[newcomer], &[&format!("node.join={}", peer_addr(survivor))]);
    w.start(&[newcomer]);
    sleep(secs(30)).await;
    let rule = w.live(survivor).unwrap().driver.cluster().configuration.clone().unwrap().rule;
    (rule.mode.to_string(), rule.min_in_sync)
}

#[test]
fn the_copies_that_a_promotion_gives_up_return_with_the_nodes() {
    for (settings, steps) in [
        (["replication.mode=sync", "replication.min_in_sync=2"], [("sync", 2), ("sync", 2)]),
        (["replication.mode=sync", "replication.min_in_sync=3"], [("sync", 2), ("sync", 3)]),
        (["replication.mode=semi-sync:2", "replication.min_in_sync=1"], [("semi-sync:1", 1), ("semi-sync:2", 1)]),
    ] {
        play(async |w| {
            let survivor = promote_alone_in(w, &settings).await;
            w.cut_power(&[survivor]);
            w.start(&[survivor]);
            w.until_warned(&[survivor], &["a promotion has lowered"]).await;
            for (newcomer, (mode, minimum)) in WEST.into_iter().zip(steps) {
                assert_eq!(copies_after_joining(w, survivor, newcomer).await, (mode.to_owned(), minimum));
            }
            assert!(!has(&w.status(&[survivor]).await, Kind::ModeLowered));
        });
    }
}

#[test]
fn a_mode_that_the_operator_sets_after_a_promotion_stays() {
    play(async |w| {
        let survivor = promote_alone_in(w, &["replication.mode=sync", "replication.min_in_sync=2"]).await;
        w.set_mode(&[survivor], "sync").await;
        w.cut_power(&[survivor]);
        w.start(&[survivor]);
        assert_eq!(copies_after_joining(w, survivor, 4).await, ("sync".to_owned(), 1));
        assert!(!has(&w.status(&[survivor]).await, Kind::ModeLowered));
    });
}
