//! A region is cut off and replaced, and then returns.

use std::sync::Arc;

use tokio::time::sleep;

use crate::service::Ack::Committed;
use crate::sim::bucket::{COPY, FIRST};
use crate::sim::commands::{LATEST, RestoreArgs};
use crate::sim::world::{EAST, World};
use crate::sim::{play, secs};

/// Cuts a cluster off with an unarchived write, which it returns. Node 4 takes over when that write is older than the RPO.
async fn replace_region(w: &Arc<World>, nodes: &[u64]) -> usize {
    let nodes = w.create(nodes, &[]).await;
    sleep(secs(30)).await;
    w.archived(&nodes).await;
    w.set_cut_off(&nodes, true);
    // The write is in an epoch that never gets a fence.
    if let [from, to, ..] = nodes[..] {
        w.switch_over(from, to).await.unwrap();
    }
    let write = w.put(&nodes, Committed).await;
    let failed_us = w.begin_outage();
    sleep(secs(40)).await;
    w.replace(&[4], RestoreArgs { failed_us, ..LATEST }, true).await;
    write
}

/// Lets the old nodes return, and stops them. Checks that they have saved a write.
async fn bring_back(w: &Arc<World>, nodes: &[u64], write: usize) {
    let timeline = w.timeline(1);
    sleep(secs(60)).await;
    w.set_cut_off(nodes, false);
    sleep(secs(60)).await;
    assert!(w.stop(nodes).await);
    assert!(w.try_restore(RestoreArgs { timeline, ..LATEST }).await.unwrap().writes.contains(&write));
}

#[test]
fn only_writes_after_the_takeover_make_a_split_whatever_the_clocks_say() {
    for (nodes, store_ahead_s) in [(&[1][..], 0), (&EAST, 0), (&[1], 50), (&[1], -50)] {
        for is_split in [false, true] {
            play(async |w| {
                w.bucket(FIRST).behavior.lock().ahead_s = store_ahead_s;
                let early = replace_region(w, nodes).await;
                bring_back(w, nodes, if is_split { w.put(nodes, Committed).await } else { early }).await;
                match w.try_restore(LATEST).await {
                    Ok(_) => assert!(!is_split && w.until_healthy(&[4]).await == [4]),
                    Err(why) => assert!(is_split && why.contains("still written by clients"), "{why}"),
                }
            });
        }
    }
}

#[test]
fn a_returning_region_adds_its_lost_writes_and_does_not_judge_its_successor() {
    play(async |w| {
        let write = replace_region(w, &[1]).await;
        sleep(secs(30)).await;
        assert_eq!(w.report(FIRST, &[1, 4], 0).await.is_met(), Some(true));
        bring_back(w, &[1], write).await;
        let period = w.report(FIRST, &[4], 0).await;
        assert_eq!((period.is_met(), period.recoveries[0].lost_writes_at_least), (Some(true), Some(1)));
    });
}

#[test]
fn a_region_that_learns_of_its_fence_while_it_stops_saves_its_writes() {
    play(async |w| {
        let write = replace_region(w, &[1]).await;
        let timeline = w.timeline(1);
        w.set_cut_off(&[1], false);
        assert!(w.stop(&[1]).await);
        assert!(w.try_restore(RestoreArgs { timeline, ..LATEST }).await.unwrap().writes.contains(&write));
    });
}

#[test]
fn a_promotion_that_knows_no_other_cluster_reports_the_writes_of_that_one() {
    play(async |w| {
        w.create(&[1], &[]).await;
        w.cut_power(&[1]);
        w.replace(&[4], LATEST, true).await;
        let other = w.timeline(4);
        w.cut_power(&[4]);
        w.set_down(FIRST, true);
        w.start(&[1]);
        w.until("a primary", || w.primary(&[1])).await;
        w.promote(&[1], &[], None).await;
        w.set_down(FIRST, false);
        w.until_warned(&[1], &["left behind"]).await;
        // Until the new timeline has its first upload, a restore takes the other one, and so leaves nothing behind.
        let early = w.try_restore(LATEST).await.unwrap().plan;
        assert_eq!(early.problems.is_empty(), Some(early.landing_timeline) == other, "{early:?}");
        w.archived(&[1]).await;
        assert!(w.try_restore(LATEST).await.unwrap().plan.problems[0].contains("left behind"));
    });
}

#[test]
fn the_copy_stays_intact_if_the_operator_prefers_the_old_region() {
    play(async |w| {
        w.configure(&[&format!("copy.repository={COPY}")]);
        replace_region(w, &[1]).await;
        sleep(secs(10)).await;
        w.set_cut_off(&[1], false);
        w.until_warned(&[1], &["fenced"]).await;
        w.stop(&[4]).await;
        w.promote(&[1], &[], w.begin_outage()).await;
        sleep(secs(30)).await;
        w.verify(COPY).await;
    });
}

#[test]
fn two_clusters_that_both_serve_during_an_outage_of_the_bucket_are_a_split() {
    play(async |w| {
        w.create(&[1], &["node.take_over=true"]).await;
        w.set_cut_off(&[1], true);
        w.restore(4, LATEST).await;
        w.set_down(FIRST, true);
        w.start(&[4]);
        w.put(&[4], Committed).await;
        let write = w.put(&[1], Committed).await;
        sleep(secs(20)).await;
        w.set_down(FIRST, false);
        bring_back(w, &[1], write).await;
        assert!(w.try_restore(LATEST).await.unwrap_err().contains("still written by clients"));
    });
}

#[test]
fn a_fenced_node_that_cannot_save_a_write_fails_when_it_stops() {
    play(async |w| {
        replace_region(w, &[1]).await;
        w.set_cut_off(&[1], false);
        w.until_warned(&[1], &["This one is fenced"]).await;
        w.set_cut_off(&[1], true);
        w.put(&[1], Committed).await;
        assert!(!w.stop(&[1]).await);
    });
}
