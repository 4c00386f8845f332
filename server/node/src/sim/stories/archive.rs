//! The archive continues through restarts, failovers and outages.

use std::sync::Arc;

use mainstay_backup::Target;
use mainstay_engine::Lsn;
use mainstay_tasks::sim;
use tokio::time::sleep;

use crate::service::Ack::{Archived, Committed};
use crate::sim::bucket::{COPY, FIRST};
use crate::sim::commands::{LATEST, RestoreArgs};
use crate::sim::world::{EAST, World};
use crate::sim::{ms, play, play_seeds, secs};

/// Denies uploads of the log, and writes enough for several segments and tables. Returns the first of these writes.
async fn fall_behind(w: &Arc<World>, nodes: &[u64]) -> usize {
    w.bucket(FIRST).behavior.lock().denies = Some("wal/");
    let first = w.put(nodes, Committed).await;
    for _ in 0..700 {
        w.put(nodes, Committed).await;
    }
    first
}

#[test]
fn it_has_no_gap_after_a_failover_or_a_crash_of_all_nodes() {
    play(async |w| {
        w.create(&EAST, &[]).await;
        for killed in [1, 3] {
            fall_behind(w, &EAST).await;
            w.kill(&if killed == 1 { vec![w.primary(&EAST).unwrap()] } else { EAST.to_vec() });
            w.bucket(FIRST).behavior.lock().denies = None;
            w.within(secs(5), || w.primary(&EAST)).await;
            w.start(&EAST);
            w.check(&EAST, 0).await;
            assert!(w.verify(FIRST).await.accepted_gaps.is_empty());
        }
    });
}

#[test]
fn it_continues_after_a_gap_if_the_log_was_not_retained() {
    play(async |w| {
        w.create(&[1], &["storage.retained_log_bytes=1KiB"]).await;
        let before = w.archived(&[1]).await;
        let first = fall_behind(w, &[1]).await;
        let lsn = w.ledger.lock().writes[first].at.lsn;
        w.until("the release of the log", || (w.store(1).log().oldest() > lsn).then_some(())).await;
        w.check_status(&[1]).await;
        for _ in 0..2 {
            w.kill(&[1]);
            w.bucket(FIRST).behavior.lock().denies = None;
            w.start(&[1]);
            w.check(&[1], 0).await;
        }
        let gap = w.verify(FIRST).await.accepted_gaps.remove(0);
        assert_eq!(gap.first_lsn, lsn);
        for inside in [lsn, gap.last_lsn.prev()] {
            let refused = w.try_restore(RestoreArgs { target: Target::Lsn(inside), ..LATEST }).await.unwrap_err();
            assert!(refused.contains("the archive lacks LSN"), "{refused}");
        }
        for last in [before, w.archived(&[1]).await] {
            assert!(w.try_restore(w.up_to(last)).await.unwrap().writes.into_iter().eq(0..=last));
        }
    });
}

#[test]
fn nothing_counts_as_archived_before_the_first_base_backup() {
    play(async |w| {
        w.bucket(FIRST).behavior.lock().denies = Some("manifest/");
        w.configure(&[]);
        w.form(&[1]);
        w.put(&[1], Committed).await;
        assert!(w.try_put(1, Archived).await.unwrap_err().contains("first base backup"));
        assert!(w.status(&[1]).await.sentences[1].contains("everything would be lost: there is no base backup"));
        w.bucket(FIRST).behavior.lock().denies = None;
        w.archived(&[1]).await;
        assert!(w.status(&[1]).await.sentences[1].contains("nothing acknowledged would be lost"));
        w.check_status(&[1]).await;
    });
}

#[test]
fn a_primary_that_returns_does_not_report_its_old_end_of_the_archive() {
    play(async |w| {
        let nodes = w.create(&EAST, &[]).await;
        let end = || w.live(nodes[0]).unwrap().node.archive.sessions.archived().get();
        w.switch_over(nodes[0], nodes[1]).await.unwrap();
        let write = w.archived(&EAST).await;
        w.until("the replica to forget the end", || (end() == Lsn::ZERO).then_some(())).await;
        w.until_healthy(&EAST).await;
        w.switch_over(nodes[1], nodes[0]).await.unwrap();
        let found = w.until("the end of the archive", || Some(end()).filter(|end| *end > Lsn::ZERO)).await;
        assert!(found >= w.ledger.lock().writes[write].at.lsn);
    });
}

#[test]
fn new_settings_have_their_event_even_if_the_primary_steps_down_before_the_commit() {
    play(async |w| {
        let nodes = w.create(&[1, 2], &[]).await;
        w.kill(&nodes);
        w.set(&nodes, &["recovery.rto=15m"]);
        w.start(&nodes);
        nodes.iter().for_each(|n| w.process(*n).set_disk_latency(secs(1) / 20));
        let primary = w.until("a primary", || w.primary(&nodes)).await;
        let store = w.store(primary);
        let start = w.live(primary).unwrap().driver.role().borrow().epoch_start;
        let lsn = store.appended().reached(start.next()).await.unwrap();
        w.set_cut_off(&[primary], true);
        w.until("no primary", || w.primary(&nodes).is_none().then_some(())).await;
        assert!(store.committed().get() < lsn);
        w.set_cut_off(&[primary], false);
        let events = || w.live(primary).unwrap().node.host.events.since(0).into_iter();
        w.until("the event", || {
            events().find(|event| event.text.contains(r#"changed recovery.rto from "3m" to "15m""#))
        })
        .await;
    });
}

#[test]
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

#[test]
fn the_warning_about_forbidden_deletes_ends_soon_after_its_cause() {
    play(async |w| {
        w.bucket(FIRST).behavior.lock().denies_deletes = true;
        w.configure(&["backup.keep=1h"]);
        w.form(&[1]);
        w.until_warned(&[1], &["may not delete"]).await;
        w.bucket(FIRST).behavior.lock().denies_deletes = false;
        let allowed = sim::now();
        w.until_healthy(&[1]).await;
        assert!(sim::now() < allowed + secs(40));
    });
}

#[test]
fn a_backup_says_that_it_waits_for_a_killed_prune() {
    play(async |w| {
        w.create(&[1], &[]).await;
        assert_eq!(w.create_backup(1).await.unwrap(), "");
        let pins = || w.bucket(FIRST).written_us.lock().keys().filter(|name| name.as_ref().starts_with("pin/")).count();
        let before = pins();
        tokio::select! {
            _ = w.prune(FIRST, "1h") => panic!("the prune has ended"),
            () = w.until("its pin", || (pins() > before).then_some(())) => {}
        }
        assert!(w.create_backup(1).await.unwrap().contains("waiting for a prune"));
    });
}

#[test]
fn a_copy_is_repaired_again_if_it_loses_objects_right_after_a_repair() {
    play(async |w| {
        w.create(&[1], &[&format!("copy.repository={COPY}")]).await;
        // An audit of the copy is then over before the node has looked for new base backups.
        w.bucket(FIRST).behavior.lock().latency = secs(1);
        let copy = || w.live(1).unwrap().node.archive.copy_status().unwrap();
        let is_damaged = || copy().audit_status.damage.is_some();
        w.until("the copy", || copy().end).await;
        for _ in 0..3 {
            w.lose_objects(COPY, "manifest/").await;
            w.ask(1, async |live| live.node.archive.audit_copy().await).await.unwrap();
            assert!(is_damaged());
            w.until("the repair", || (!is_damaged()).then_some(())).await;
        }
        let from_copy = RestoreArgs { url: COPY, ..LATEST };
        w.try_restore(from_copy).await.unwrap();
    });
}
