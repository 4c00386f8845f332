//! A node that may lack writes does not act for its cluster.

use tokio::time::sleep;

use crate::service::Ack::Committed;
use crate::service::watch::{SeenRecord, WatchPosition};
use crate::service::{Code, ReadOptions};
use crate::sim::commands::{LATEST, RestoreArgs};
use crate::sim::world::EAST;
use crate::sim::{play, secs};

#[test]
fn an_isolated_primary_rejects_reads_that_could_be_stale() {
    play(async |w| {
        let nodes = w.create(&EAST, &[]).await;
        let old = nodes[0];
        let others = &nodes[1..];
        w.process(old).pause();
        w.set_cut_off(&[old], true);
        let write = w.put(others, Committed).await;
        let read = |stale| {
            let key = w.ledger.lock().writes[write].key.clone();
            w.ask(old, async move |live| {
                live.node.service.get(&[key], ReadOptions { stale, ..ReadOptions::default() }).await
            })
        };
        let waiting = read(false);
        w.process(old).resume();
        assert!(matches!(waiting.await.unwrap().unwrap_err().code, Code::NotReady | Code::NotPrimary));
        assert!(read(true).await.unwrap().unwrap().entries.is_empty());
        w.set_cut_off(&[old], false);
        w.check(&EAST, 0).await;
    });
}

#[test]
fn a_replaced_primary_does_not_call_the_position_of_a_watch_gone() {
    play(async |w| {
        let nodes = w.create(&EAST, &[]).await;
        let old = nodes[0];
        let others = &nodes[1..];
        w.process(old).pause();
        w.set_cut_off(&[old], true);
        let write = w.put(others, Committed).await;
        let at = w.ledger.lock().writes[write].at;
        let check = |seen: &[u8]| {
            let position = WatchPosition { timeline: None, lsn: at.lsn, seen: seen.to_vec() };
            w.ask(old, async move |live| live.node.service.check_position(&position).await.map_err(|e| e.code))
        };
        let seen = SeenRecord::from(at).encode();
        let waiting = [check(&seen), check(&[])];
        w.process(old).resume();
        for refusal in waiting {
            let refusal = refusal.await.unwrap();
            assert!(matches!(refusal, Err(Code::NotReady | Code::NotPrimary)), "{refusal:?}");
        }
        w.set_cut_off(&[old], false);
        w.check(&EAST, 0).await;
        assert_eq!(check(&seen).await, Some(Ok(())));
    });
}

#[test]
fn a_node_behind_its_archive_leads_only_after_an_operator_has_decided() {
    play(async |w| {
        w.create(&[1], &[]).await;
        let image = w.image(1);
        let timeline = w.timeline(1);
        let write = w.archived(&[1]).await;
        w.set_back(1, image);
        w.start(&[1]);
        w.check_no_primary(&[1]).await;
        w.until_warned(&[1], &["does not lead", "restore --to-latest", "promote --accept-loss"]).await;
        w.promote(&[1], &[], None).await;
        w.check(&[1], 0).await;
        assert!(
            w.has_write(1, write)
                && w.try_restore(RestoreArgs { timeline, ..LATEST }).await.unwrap().writes.contains(&write)
        );
    });
}

#[test]
fn a_node_that_was_set_back_does_not_elect_a_primary_that_lacks_an_archived_write() {
    play(async |w| {
        w.create(&EAST, &[]).await;
        let image = w.image(2);
        w.kill(&[3]);
        let write = w.archived(&EAST).await;
        w.kill(&[1]);
        w.set_back(2, image);
        w.start(&[2, 3]);
        w.check_no_primary(&EAST).await;
        w.until_warned(&EAST, &["does not lead", "Start the other nodes"]).await;
        w.start(&[1]);
        w.check(&EAST, 0).await;
        assert!(w.has_write(2, write));
    });
}

#[test]
fn without_a_repository_a_witness_keeps_a_node_that_was_set_back_from_leading() {
    play(async |w| {
        w.set(&EAST, &["replication.mode=sync", "replication.min_in_sync=2"]);
        w.set(&[3], &["node.part=witness"]);
        w.form(&EAST);
        w.put(&EAST, Committed).await;
        let image = w.image(2);
        let write = w.put(&EAST, Committed).await;
        sleep(secs(3)).await;
        w.kill(&EAST);
        w.set_back(2, image);
        w.start(&[2, 3]);
        w.check_no_primary(&EAST).await;
        w.until_warned(&EAST, &["a disk was rolled back"]).await;
        w.start(&[1]);
        w.put(&EAST, Committed).await;
        assert!(w.has_write(w.primary(&EAST).unwrap(), write));
    });
}

#[test]
fn restored_data_does_not_join_the_old_cluster_and_creates_a_new_one_with_its_peers() {
    play(async |w| {
        w.create(&EAST, &["node.take_over=true"]).await;
        let good = w.archived(&EAST).await;
        let bad = w.archived(&EAST).await;
        w.restore(2, w.up_to(good)).await;
        w.set(&[2], &["node.part=witness"]);
        w.start(&[2]);
        assert!(
            w.until("a refusal", || w.machine(2).exit.clone()).await.unwrap_err().contains("a witness keeps no data")
        );
        w.set(&[2], &["node.part="]);
        w.start(&[2]);
        w.until_warned(&[2], &["has restored data", "still belongs to the old cluster"]).await;
        w.lose_disks(&[1, 3]);
        w.start(&[1, 3]);
        w.archived(&EAST).await;
        w.until_healthy(&EAST).await;
        assert!(EAST.iter().all(|n| w.has_write(*n, good) && !w.has_write(*n, bad)));
    });
}

#[test]
fn nodes_that_each_ran_alone_do_not_stay_primaries_when_they_start_as_peers() {
    // An empty node answers first, but must not count as agreement either.
    for ran_alone in [&EAST[..], &EAST[..2]] {
        play(async |w| {
            for n in ran_alone {
                w.form(&[*n]);
                w.until("a primary", || w.primary(&[*n])).await;
                w.stop(&[*n]).await;
                w.machine(*n).disk_latency = secs(1);
            }
            w.set_cut_off(&[2], true);
            w.form(&EAST);
            w.until("a start", || w.live(1).and(w.live(2))).await;
            w.set_cut_off(&[2], false);
            let refusals = || ran_alone.iter().filter_map(|n| w.machine(*n).exit.clone()?.err());
            w.until("all but one to refuse", || (refusals().count() + 1 >= ran_alone.len()).then_some(())).await;
            assert!(refusals().all(|why| why.contains("belongs to cluster")));
        });
    }
}
