//! The faults that random stories have found, and that are not mended yet. Each has an ignored story that fails.
//!
//! To mend one, remove its `ignore` and its row in [`KNOWN`].

use std::sync::Arc;

use mainstay_tasks::sim;
use tokio::time::sleep;

use super::bucket::{COPY, FIRST};
use super::commands::{LATEST, Restore};
use super::world::{EAST, World, now_us};
use super::{Outcome, ms, play, play_seeds, secs};
use crate::service::Ack::Committed;

/// The name of a story, a step that leads to its fault, and parts of the failure. A random story with both ends there, and passes.
const KNOWN: &[(&str, &str, &str)] = &[
    ("an_orderly_stop_archives_everything", "start [1, 2, 3]", "acknowledged before an orderly stop"),
    ("an_orderly_stop_archives_everything", "start [4, 5, 6]", "acknowledged before an orderly stop"),
    ("writes_from_before_a_takeover_make_no_split", "get back their network", "was still written by clients"),
    ("a_returning_region_does_not_judge_its_successor", "get back their network", "RPO is missed: writes reached"),
    ("a_new_bucket_does_not_judge_the_old_one", "to s3://moved", "RPO is missed: writes reached"),
    ("a_promotion_leaves_the_copy_whole", "promote", "verify s3://second … is missing"),
    ("a_promotion_leaves_the_copy_whole", "promote", "verify s3://moved … is missing"),
    ("a_good_promotion_leaves_no_unknown_time", "promote", "is unknown: there is no evidence"),
    ("a_dead_prune_does_not_hold_up_a_promotion", "backup.keep", "is missed: the repository could not be restored"),
    (
        "a_disk_that_was_set_back_leaves_the_repository_intact",
        "set the disk",
        "does not continue the log object before it",
    ),
    ("a_promotion_that_succeeds_begins_a_timeline", "promote", "succeeds without a new timeline"),
    ("a_promotion_that_catches_up_does_not_fail", "set the disk", "promote: there is a primary"),
    ("a_copy_at_the_start_of_a_timeline_has_its_true_lag", "promote", "status: s3://second … but a restore lacks"),
    ("a_copy_at_the_start_of_a_timeline_has_its_true_lag", "--take-over", "status: s3://second … but a restore lacks"),
    ("a_prune_does_not_make_verify_fail", "backup.keep", "false alarm: verify … cannot read … not found"),
];

/// Returns the story for the failure of a random one, if it has one.
pub(super) fn known(outcome: &Outcome) -> Option<&'static str> {
    let failure = outcome.failure.as_ref()?;
    let has = |step| outcome.steps.iter().any(|line| line.contains(step));
    KNOWN
        .iter()
        .find(|(_, step, parts)| parts.split(" … ").all(|part| failure.contains(part)) && has(step))
        .map(|(story, ..)| *story)
}

#[test]
#[ignore = "a known fault"]
fn an_orderly_stop_archives_everything() {
    play_seeds(8, async |w| {
        w.create(&EAST, &[]).await;
        w.bucket(FIRST).behavior.lock().latency = ms(300);
        w.set_load(&EAST, ms(50));
        sleep(secs(3)).await;
        w.stop_cluster(&w.until_healthy(&EAST).await).await;
    });
}

/// Node 1 is cut off with an unarchived write. Node 4 takes over, and then node 1 returns. Returns the time of the takeover.
async fn let_a_region_return(w: &Arc<World>) -> u64 {
    w.create(&[1], &[]).await;
    w.set_cut_off(&[1], true);
    w.put(&[1], Committed).await;
    let failed_us = w.begin_outage();
    sleep(secs(10)).await;
    w.replace(&[4], Restore { failed_us, ..LATEST }, true).await;
    let taken_over_us = now_us();
    sleep(secs(60)).await;
    w.set_cut_off(&[1], false);
    sleep(secs(60)).await;
    w.stop(&[1]).await;
    taken_over_us
}

#[test]
#[ignore = "a known fault"]
fn writes_from_before_a_takeover_make_no_split() {
    play(async |w| {
        let_a_region_return(w).await;
        w.try_restore(LATEST).await.expect("false alarm: restore");
        w.until_healthy(&[4]).await;
    });
}

#[test]
#[ignore = "a known fault"]
fn a_returning_region_does_not_judge_its_successor() {
    play(async |w| w.check_evidence(&[4], let_a_region_return(w).await).await);
}

#[test]
#[ignore = "a known fault"]
fn a_new_bucket_does_not_judge_the_old_one() {
    play(async |w| {
        w.create(&[1], &[]).await;
        w.copy(FIRST, "s3://moved/db").await.unwrap();
        w.archived(&[1]).await;
        sleep(secs(60)).await;
        w.stop_cluster(&[1]).await;
        w.set(&[1], &["archive.repository=s3://moved/db"]);
        w.start(&[1]);
        w.check(&[1], 0).await;
    });
}

/// Destroys the primary and a replica just after a write, and promotes the third node.
async fn promote_the_last(w: &Arc<World>, nodes: &[u64]) {
    w.lose_disks(&nodes[1..2]);
    w.put(nodes, Committed).await;
    w.lose_disks(&nodes[..1]);
    w.promote(&nodes[2..], &nodes[..2], w.begin_outage()).await;
}

#[test]
#[ignore = "a known fault"]
fn a_promotion_leaves_the_copy_whole() {
    play(async |w| {
        let nodes = w.create(&EAST, &[&format!("copy.repository={COPY}")]).await;
        w.archived(&EAST).await;
        promote_the_last(w, &nodes).await;
        sleep(secs(10)).await;
        w.check(&nodes[2..], 0).await;
    });
}

#[test]
#[ignore = "a known fault"]
fn a_good_promotion_leaves_no_unknown_time() {
    play(async |w| {
        let nodes = w.create(&EAST, &[]).await;
        sleep(secs(5)).await;
        w.lose_disks(&nodes[..2]);
        w.promote(&nodes[2..], &nodes[..2], w.begin_outage()).await;
        w.check_evidence(&nodes[2..], 0).await;
    });
}

/// The first base backup of the new timeline waits three minutes for the pin. Until then, no write is confirmed as archived.
#[test]
#[ignore = "a known fault"]
fn a_dead_prune_does_not_hold_up_a_promotion() {
    play(async |w| {
        let nodes = w.create(&EAST, &[]).await;
        w.archived(&EAST).await;
        let (world, pins) = (Arc::clone(w), w.bucket(FIRST).names("pin").await);
        w.process(nodes[0]).spawn(async move { world.prune(FIRST, "1h").await });
        while w.bucket(FIRST).names("pin").await.iter().all(|pin| pins.contains(pin)) {
            sleep(ms(1)).await;
        }
        promote_the_last(w, &nodes).await;
        w.check(&nodes[2..], 0).await;
    });
}

/// Node 1 leads without an archived write, because its disk was set back while the bucket was down.
async fn diverge(w: &Arc<World>) {
    w.create(&[1], &[]).await;
    let image = w.image(1);
    w.archived(&[1]).await;
    w.set_back(1, image);
    w.set_down(FIRST, true);
    w.start(&[1]);
    w.until("a primary", || w.primary(&[1])).await;
    w.set_down(FIRST, false);
    w.until_warned(&[1], &["set back"]).await;
}

/// The new timeline forks at the LSN with which the old archive ends, but after another record. The order of their IDs matters.
#[test]
#[ignore = "a known fault"]
fn a_disk_that_was_set_back_leaves_the_repository_intact() {
    play_seeds(8, async |w| {
        diverge(w).await;
        w.promote(&[1], &[], w.begin_outage()).await;
        w.check(&[1], 0).await;
    });
}

/// This race needs a repository that is faster than the disk.
#[test]
#[ignore = "a known fault"]
fn a_promotion_that_succeeds_begins_a_timeline() {
    play_seeds(8, async |w| {
        diverge(w).await;
        w.bucket(FIRST).behavior.lock().latency = ms(0);
        w.process(1).set_disk_latency(ms(100));
        w.promote(&[1], &[], w.begin_outage()).await;
    });
}

/// With the archived writes, the node leads by itself before the command forces it to. The command fails, and leaves no record.
#[test]
#[ignore = "a known fault"]
fn a_promotion_that_catches_up_does_not_fail() {
    play_seeds(100, async |w| {
        w.create(&[1], &[]).await;
        let image = w.image(1);
        w.archived(&[1]).await;
        w.set_back(1, image);
        w.bucket(FIRST).behavior.lock().latency = ms(300);
        w.start(&[1]);
        w.until_warned(&[1], &["set back"]).await;
        sim::delay(secs(10)).await;
        w.promote(&[1], &[], w.begin_outage()).await;
    });
}

/// The node knows no time for the end of the copy, and takes that of the oldest record that its log still has.
#[test]
#[ignore = "a known fault"]
fn a_copy_at_the_start_of_a_timeline_has_its_true_lag() {
    play(async |w| {
        w.create(&[1], &[&format!("copy.repository={COPY}")]).await;
        w.stop_cluster(&[1]).await;
        w.bucket(COPY).behavior.lock().latency = ms(300);
        w.replace(&[4], LATEST, true).await;
        w.until("the copy", || w.live(4)?.node.archive.copy_status()?.end).await;
        w.set_down(COPY, true);
        w.set_load(&[4], ms(50));
        sleep(secs(30)).await;
        w.check_status(&[4]).await;
    });
}

#[test]
#[ignore = "a known fault"]
fn a_prune_does_not_make_verify_fail() {
    play_seeds(40, async |w| {
        w.create(&[1], &[]).await;
        for _ in 0..6 {
            w.archived(&[1]).await;
            w.create_backup(1).await.unwrap();
        }
        w.stop_cluster(&[1]).await;
        sleep(secs(2 * 86_400)).await;
        let verifying = async {
            sim::delay(ms(400)).await;
            w.verify(FIRST).await
        };
        tokio::join!(w.prune(FIRST, "1h"), verifying).0.unwrap();
    });
}

/// Without any evidence, the report takes the RTO for not set.
#[test]
#[ignore = "a known fault"]
fn a_period_without_evidence_for_the_rto_is_not_met() {
    play_seeds(8, async |w| {
        w.configure(&[]);
        w.form(&[1]);
        w.archived(&[1]).await;
        let period = w.report(FIRST, &[1], 0).await;
        assert!(
            period.is_met() <= period.rto.is_met,
            "false comfort: report: it is met, but {}",
            period.rto.reasons[0]
        );
    });
}
