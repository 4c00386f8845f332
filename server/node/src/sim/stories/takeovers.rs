//! A repository changes its owner, and nothing that was archived is lost silently.

use std::sync::Arc;

use mainstay_engine::limits::TIMELINE_LSN_JUMP;
use mainstay_tasks::sim;
use tokio::time::sleep;

use crate::service::Ack::Committed;
use crate::sim::bucket::{Behavior, COPY, FIRST};
use crate::sim::commands::{LATEST, RestoreArgs};
use crate::sim::world::{EAST, WEST, World, now_us};
use crate::sim::{ms, pick, play, play_seeds, secs};

/// Leaves only node 3. Returns an archived write that it lacks.
async fn leave_a_survivor(w: &Arc<World>) -> usize {
    w.create(&EAST, &[]).await;
    w.kill(&[3]);
    let late = w.archived(&EAST).await;
    w.lose_disks(&[1, 2]);
    w.start(&[3]);
    late
}

#[test]
fn a_promotion_first_applies_what_only_the_repository_has() {
    play(async |w| {
        let late = leave_a_survivor(w).await;
        w.promote(&[3], &[1, 2], w.begin_outage()).await;
        w.check(&[3], 0).await;
        assert!(w.has_write(3, late));
    });
}

#[test]
fn a_promotion_without_the_repository_reports_its_writes_when_it_is_back() {
    play(async |w| {
        leave_a_survivor(w).await;
        w.set_down(FIRST, true);
        assert!(w.promote(&[3], &[1, 2], w.begin_outage()).await.notes[0].contains("could not get the writes"));
        w.set_down(FIRST, false);
        w.until_warned(&[3], &["left behind", "mainstay restore"]).await;
    });
}

#[test]
fn no_node_of_a_lost_region_leads_when_all_of_them_return() {
    play(async |w| {
        w.create(&EAST, &[]).await;
        w.cut_power(&EAST);
        w.replace(&[4], LATEST, true).await;
        w.start(&EAST);
        w.check_no_primary(&EAST).await;
        w.until_warned(&EAST, &["node 1: another cluster", "node 2: another cluster", "node 3: another cluster"]).await;
        let range = |n| w.store(n).log().last().lsn.0 / TIMELINE_LSN_JUMP;
        let used = range(4);
        w.kill(&[4]);
        w.promote(&EAST, &[], None).await;
        assert!(range(w.primary(&EAST).unwrap()) > used, "the two regions share LSNs");
        w.check(&EAST, now_us()).await;
    });
}

#[test]
fn a_base_backup_after_a_restore_waits_until_the_old_cluster_counts_as_gone() {
    play(async |w| {
        w.create(&[1], &[]).await;
        w.cut_power(&[1]);
        w.restore(4, LATEST).await;
        w.start(&[4]);
        w.put(&[4], Committed).await;
        w.create_backup(4).await.unwrap();
        assert!(sim::now() >= secs(60));
        w.check(&[4], 0).await;
    });
}

#[test]
fn a_node_with_a_new_repository_is_undecided_while_the_old_cluster_writes_to_its_copy() {
    play(async |w| {
        w.create(&[1], &[&format!("copy.repository={COPY}")]).await;
        w.kill(&[1]);
        w.restore(4, RestoreArgs { url: COPY, ..LATEST }).await;
        w.set(&[4], &["archive.repository=s3://new/db"]);
        w.start(&[4]);
        w.until_warned(&[4], &["archives nothing", "--take-over"]).await;
        assert!(w.bucket("s3://new/db").names("").await.is_empty());
        w.kill(&[4]);
        w.set(&[4], &["node.take_over=true"]);
        w.start(&[4]);
        w.archived(&[4]).await;
        assert!(sim::now() < secs(30));
    });
}

#[test]
fn the_other_region_takes_over() {
    play(async |w| {
        w.create(&EAST, &[]).await;
        w.cut_power(&EAST);
        w.replace(&WEST, RestoreArgs { failed_us: w.begin_outage(), ..LATEST }, true).await;
        assert_eq!(w.check(&WEST, 0).await.recoveries.len(), 1);
    });
}

#[test]
fn an_outage_of_the_store_is_not_the_silence_of_the_owner() {
    play_seeds(12, async |w| {
        w.create(&[1], &[]).await;
        w.restore(4, LATEST).await;
        w.start(pick(&[&[4][..], &[]]));
        sim::delay(secs(30)).await;
        let healthy = *w.bucket(FIRST).behavior.lock();
        *w.bucket(FIRST).behavior.lock() =
            pick(&[Behavior { is_down: true, ..healthy }, Behavior { denies: Some(""), ..healthy }]);
        sleep(secs(40) + sim::time_up_to(secs(120))).await;
        *w.bucket(FIRST).behavior.lock() = healthy;
        w.start(&[4]);
        sleep(secs(30)).await;
        assert_eq!(Some(w.try_restore(LATEST).await.unwrap().plan.timeline), w.timeline(1));
    });
}

#[test]
fn no_promotion_is_advised_that_would_undo_a_rollback() {
    play(async |w| {
        w.create(&EAST, &[]).await;
        w.stop_cluster(&EAST).await;
        w.lose_disks(&[2]);
        w.restore(1, LATEST).await;
        w.start(&EAST);
        let status = w.until_warned(&EAST, &["has restored data", "is empty"]).await;
        assert!(!status.attention.concat().contains("--destroyed"), "{:?}", status.attention);
    });
}

#[test]
fn a_forgotten_test_restore_does_not_replace_a_cluster_that_is_down() {
    play_seeds(12, async |w| {
        w.create(&[1], &[]).await;
        w.restore(4, LATEST).await;
        w.start(pick(&[&[4][..], &[]]));
        sleep(secs(30)).await;
        if pick(&[true, false]) {
            w.stop_cluster(&[1]).await;
        } else {
            w.cut_power(&[1]);
        }
        sim::delay(secs(90)).await;
        // The reboot may hit both.
        w.kill(pick(&[&[4][..], &[]]));
        w.start(&[4]);
        sleep(secs(120)).await;
        w.until_warned(&[4], &["archives nothing", "--take-over"]).await;
        w.stop(pick(&[&[4][..], &[]])).await;
        w.start(&[1]);
        w.archived(&[1]).await;
        assert_eq!(Some(w.try_restore(LATEST).await.unwrap().plan.timeline), w.timeline(1));
    });
}

#[test]
fn a_test_restore_serves_no_link_at_any_moment_of_a_start() {
    play_seeds(12, async |w| {
        w.create(&[1], &[]).await;
        w.restore(4, LATEST).await;
        w.set(&[4], pick(&[&[][..], &["archive.repository=", "recovery.rpo=", "recovery.rto="]]));
        w.machine(4).disk_latency = ms(20);
        for _ in 0..3 {
            w.start(&[4]);
            let checking = async {
                while !matches!(w.ask(4, async |live| live.node.check_may_serve_links().await).await, Some(Ok(()))) {
                    sleep(ms(5)).await;
                }
            };
            // After an early crash, the next start has not applied the record of the restore yet.
            let running = async {
                w.until("a primary", || w.primary(&[4])).await;
                sim::delay(secs(1)).await;
            };
            tokio::select! {
                () = checking => panic!("a linked cluster may read"),
                () = running => {}
            }
            w.kill(&[4]);
        }
    });
}

#[test]
fn an_operator_decides_for_a_restore_that_the_old_cluster_has_outlived() {
    play_seeds(6, async |w| {
        w.create(&[1], &[]).await;
        w.restore(4, LATEST).await;
        w.start(&[4]);
        sleep(secs(30)).await;
        w.cut_power(&[1]);
        let failed = sim::now();
        if pick(&[true, false]) {
            w.promote(&[4], &[], None).await;
            w.archived(&[4]).await;
        } else {
            w.kill(&[4]);
            w.set(&[4], &["node.take_over=true"]);
            w.start(&[4]);
            w.archived(&[4]).await;
            assert!(sim::now() >= failed + secs(30), "the old cluster was not silent for a minute");
        }
        assert_eq!(Some(w.try_restore(LATEST).await.unwrap().plan.timeline), w.timeline(4));
    });
}

const TAKE_OVER: RestoreArgs<'_> = RestoreArgs { takes_over: true, ..LATEST };

/// Starts the restored cluster without its repository, and lets a node lead that has only joined it.
async fn let_a_joiner_lead(w: &Arc<World>) {
    w.set_down(FIRST, true);
    w.form(&WEST);
    w.put(&WEST, Committed).await;
    sleep(secs(10)).await;
    w.cut_power(&WEST);
    w.start(&WEST[1..]);
    w.put(&WEST[1..], Committed).await;
    w.set_down(FIRST, false);
}

#[test]
fn the_decision_at_a_restore_holds_on_any_node_and_across_restarts() {
    play_seeds(6, async |w| {
        w.create(&EAST, &[]).await;
        w.cut_power(&EAST);
        w.restore(WEST[0], TAKE_OVER).await;
        let_a_joiner_lead(w).await;
        let back = sim::now();
        w.archived(&WEST[1..]).await;
        // Without a decision, a node must see the repository work for 15 s.
        assert!(sim::now() < back + secs(14), "the cluster has waited for {:?}", sim::now() - back);
    });
}

#[test]
fn the_decision_at_a_restore_lapses_on_every_node_when_the_old_cluster_writes() {
    play_seeds(6, async |w| {
        w.create(&EAST, &[]).await;
        w.restore(WEST[0], TAKE_OVER).await;
        sleep(secs(2)).await;
        w.archived(&EAST).await;
        let old = w.timeline(1);
        w.cut_power(&EAST);
        sleep(secs(2)).await;
        let running = if pick(&[true, false]) {
            let_a_joiner_lead(w).await;
            &WEST[1..]
        } else {
            w.form(&WEST);
            &WEST
        };
        sleep(secs(120)).await;
        w.until_warned(running, &["archives nothing", "server --take-over", "cluster promote"]).await;
        assert_eq!(Some(w.try_restore(LATEST).await.unwrap().plan.timeline), old);
        w.kill(running);
        w.set(&WEST, &["node.take_over=true"]);
        w.start(&WEST);
        w.archived(&WEST).await;
    });
}
