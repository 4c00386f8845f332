//! What a cluster has proved about its objectives is in the repository, and nothing takes it back.

use mainstay_status::Kind;
use mainstay_tasks::sim::delay;
use tokio::time::sleep;

use crate::archive::BaseBackupState;
use crate::service::Ack::{Committed, Local};
use crate::sim::bucket::FIRST;
use crate::sim::commands::{LATEST, RestoreArgs, has, sees_other_cluster};
use crate::sim::procedures::RTO;
use crate::sim::world::EAST;
use crate::sim::{ms, play, play_seeds, secs};

#[test]
fn a_miss_outlives_a_restart_and_a_rollback() {
    play(async |w| {
        w.create(&[1], &[]).await;
        let before = w.archived(&[1]).await;
        w.set_down(FIRST, true);
        w.put(&[1], Committed).await;
        sleep(secs(40)).await;
        // Only the next process can upload the write, and so only that one can record how late it was.
        w.kill(&[1]);
        w.set_down(FIRST, false);
        w.start(&[1]);
        w.archived(&[1]).await;
        w.stop_cluster(&[1]).await;
        w.replace(&[4], w.up_to(before), true).await;
        assert!(w.check(&[4], 0).await.rpo.reasons[0].contains("reached the repository too late"));
    });
}

#[test]
fn a_cluster_that_was_cut_off_for_longer_than_the_rto_leaves_it_unknown() {
    play(async |w| {
        w.create(&[1], &[]).await;
        w.until_evidence(&[1]).await;
        w.begin_outage();
        w.set_cut_off(&[1], true);
        w.put(&[1], Committed).await;
        sleep(RTO + secs(60)).await;
        w.put(&[1], Committed).await;
        w.replace(&[4], LATEST, true).await;
        // It has served its clients all the time, and cannot know whether anybody else could have restored meanwhile.
        w.set_cut_off(&[1], false);
        w.until_status(&[1], "false comfort: status of the old cluster", sees_other_cluster).await;
        w.stop(&[1]).await;
        w.until_evidence(&[4]).await;
        let period = w.check(&[4], 0).await;
        assert_eq!((period.rpo.is_met, period.rto.is_met), (Some(false), None));
        assert!(period.rto.reasons[0].contains("out of reach"), "{:?}", period.rto.reasons);
    });
}

#[test]
fn damage_is_found_repaired_and_reported() {
    play(async |w| {
        w.create(&[1], &[]).await;
        w.lose_objects(FIRST, "manifest").await;
        assert!(!w.verify(FIRST).await.findings.is_empty());
        w.create_backup(1).await.unwrap();
        sleep(secs(2)).await;
        assert_eq!(w.check(&[1], 0).await.is_met(), Some(false));
    });
}

#[test]
fn only_a_try_that_is_given_up_belongs_to_the_same_outage() {
    // The second try keeps less than the first one, or continues it.
    for continues in [false, true] {
        play(async |w| {
            w.create(&[1], &["node.take_over=true"]).await;
            let writes = [w.archived(&[1]).await, w.archived(&[1]).await, w.archived(&[1]).await];
            let tries = [
                RestoreArgs { failed_us: w.begin_outage(), ..w.up_to(writes[1]) },
                if continues { LATEST } else { w.up_to(writes[0]) },
            ];
            let mut found = Vec::new();
            for (n, args) in [2, 3].into_iter().zip(tries) {
                w.stop(&[n - 1]).await;
                w.restore(n, args).await;
                w.start(&[n]);
                sleep(secs(10)).await;
                found.extend(w.report(FIRST, &[], 0).await.recoveries);
            }
            if continues {
                let [first, same, next] = &found[..] else { panic!("{found:#?}") };
                return assert!(first.rto == same.rto && next.record.tries.is_none());
            }
            let [first, whole] = &found[..] else { panic!("{found:#?}") };
            assert_eq!(
                (whole.record.failed_us, whole.record.began_us),
                (first.record.failed_us, first.record.began_us)
            );
            assert!(whole.rto.ms > first.rto.ms && whole.lost_writes_at_least == Some(2));
            let later = w.check(&[3], whole.record.ready_us.unwrap() + 1).await;
            assert!(later.is_met() == Some(true) && later.recoveries.is_empty());
        });
    }
}

#[test]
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

#[test]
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

#[test]
fn a_primary_that_hangs_leaves_that_time_to_its_successor() {
    play_seeds(8, async |w| {
        let nodes = w.create(&EAST, &[]).await;
        // It hangs in any step of an upload.
        w.bucket(FIRST).behavior.lock().latency = ms(300);
        w.set_load(&nodes, ms(500));
        delay(secs(10)).await;
        w.pause(&nodes[..1], secs(45)).await;
        w.until_evidence(&nodes).await;
        assert_eq!(w.check(&nodes, 0).await.rpo.is_met, Some(true));
    });
}

#[test]
fn a_primary_that_hangs_misses_the_rpo_if_no_successor_archives_in_time() {
    for count in [1, 3] {
        play(async |w| {
            let nodes = w.create(&EAST, &[]).await;
            w.set_down(FIRST, true);
            w.put(&nodes, Committed).await;
            w.pause(&nodes[..count], secs(45)).await;
            w.set_down(FIRST, false);
            assert_eq!(w.check(&nodes, 0).await.rpo.is_met, Some(false));
        });
    }
}

#[test]
fn a_write_is_exposed_from_its_acknowledgement_if_the_process_knows_that() {
    for (ack, restarts) in [(Committed, false), (Local, false), (Local, true)] {
        play(async |w| {
            let nodes = w.create_in_two_zones().await;
            let writing = async {
                assert_eq!(w.try_put(nodes[0], ack).await.is_ok(), ack == Local);
                let status = w.ask(nodes[0], async |live| live.node.report().await).await.unwrap();
                assert_eq!(status.acknowledged_lsn > status.commit_lsn, ack == Local);
                assert_eq!(status.archive.unwrap().exposure.unwrap().age_ms.is_some(), ack == Local);
                if restarts {
                    w.kill(&nodes[..1]);
                }
            };
            tokio::join!(biased; w.pause(&nodes[1..2], secs(45)), writing);
            w.start(&nodes);
            assert_eq!(w.check(&nodes, 0).await.rpo.is_met, Some(ack == Committed));
        });
    }
}

#[test]
fn a_write_that_a_failover_loses_was_exposed_until_that_failover() {
    for (outage, stops) in [(secs(45), false), (secs(45), true), (secs(1), false)] {
        play(async |w| {
            let nodes = w.create(&EAST, &[]).await;
            let (old, others) = nodes.split_at(1);
            w.kill(others);
            w.try_put(old[0], Local).await.unwrap();
            sleep(outage).await;
            let lead = async {
                w.start(others);
                w.archived(others).await;
            };
            if stops {
                assert!(!w.stop(old).await);
                lead.await;
                w.start(old);
            } else {
                tokio::join!(biased; w.pause(old, secs(60)), lead);
            }
            w.until_healthy(&nodes).await;
            w.until_evidence(&nodes).await;
            assert!(w.ledger.lock().has_losses());
            assert_eq!(w.check(&nodes, 0).await.rpo.is_met, Some(outage < secs(30)), "{outage:?} {stops}");
        });
    }
}

#[test]
fn a_long_failover_is_met_only_if_the_crashed_primary_shows_that_it_has_lost_no_write() {
    for (writes, returns, is_met) in
        [(true, true, None), (true, false, None), (false, false, None), (false, true, Some(true))]
    {
        play(async |w| {
            let nodes = w.create(&EAST, &[]).await;
            w.until_evidence(&nodes).await;
            let (old, others) = nodes.split_at(1);
            w.kill(others);
            if writes {
                w.try_put(old[0], Local).await.unwrap();
            }
            w.kill(old);
            sleep(secs(45)).await;
            w.start(others);
            w.archived(others).await;
            assert_eq!(w.report(FIRST, others, 0).await.rpo.is_met, None);
            if !returns {
                w.lose_disks(old);
            }
            w.start(old);
            w.until_healthy(&nodes).await;
            w.until_evidence(&nodes).await;
            let rpo = w.check(&nodes, 0).await.rpo;
            assert_eq!(rpo.is_met, is_met, "{writes} {returns} {:?}", rpo.reasons);
        });
    }
}

#[test]
fn the_doubt_about_a_failover_outlives_the_primary_that_has_archived_it() {
    play_seeds(4, async |w| {
        let nodes = w.create(&EAST, &[]).await;
        w.until_evidence(&nodes).await;
        let (old, others) = nodes.split_at(1);
        w.kill(others);
        w.try_put(old[0], Local).await.unwrap();
        w.lose_disks(old);
        sleep(secs(45)).await;
        let bucket = w.bucket(FIRST);
        bucket.behavior.lock().latency = ms(300);
        let log_objects = || bucket.written_us.lock().keys().filter(|name| name.as_ref().starts_with("wal/")).count();
        let before = log_objects();
        w.start(others);
        w.until("the first upload of the new epoch", || (log_objects() > before).then_some(())).await;
        w.kill(others);
        w.start(others);
        w.archived(others).await;
        w.until_evidence(others).await;
        assert_eq!(w.report(FIRST, others, 0).await.rpo.is_met, None);
    });
}

#[test]
fn a_new_timeline_that_cannot_reach_its_repository_does_not_deny_the_old_base_backup() {
    play_seeds(3, async |w| {
        w.create(&[1], &[]).await;
        w.begin_outage();
        w.lose_disks(&[1]);
        w.bucket(FIRST).behavior.lock().latency = ms(300);
        w.restore(4, RestoreArgs { takes_over: true, ..LATEST }).await;
        w.form(&[4]);
        let bases = || Some(w.live(4)?.node.archive.sessions.bases());
        w.until("the fence", || bases().filter(|bases| matches!(bases, BaseBackupState::None))).await;
        w.set_down(FIRST, true);
        let status = w.until_status(&[4], "no failure is shown", |status| has(status, Kind::ArchiveBehind)).await;
        assert!(!has(&status, Kind::NothingToRestore), "{:?}", status.attention);
        assert!(status.sentences[1].contains("may be lost"), "{:?}", status.sentences);
    });
}

#[test]
fn a_quick_failover_of_an_idle_cluster_needs_no_word_of_the_old_primary() {
    play_seeds(3, async |w| {
        let nodes = w.create(&EAST, &["recovery.rpo=10s"]).await;
        w.until_evidence(&nodes).await;
        w.archived(&nodes).await;
        sleep(secs(15)).await;
        w.lose_disks(&nodes[..1]);
        w.archived(&nodes[1..]).await;
        w.until_evidence(&nodes[1..]).await;
        let rpo = w.report(FIRST, &nodes[1..], 0).await.rpo;
        assert_eq!(rpo.is_met, Some(true), "{:?}", rpo.reasons);
    });
}

#[test]
fn a_recovery_stays_met_when_the_restored_node_crashes() {
    play_seeds(6, async |w| {
        w.create(&[1], &[]).await;
        w.bucket(FIRST).behavior.lock().latency = ms(300);
        w.until_evidence(&[1]).await;
        w.archived(&[1]).await;
        let failed_us = w.begin_outage();
        w.lose_disks(&[1]);
        w.replace(&[4], RestoreArgs { failed_us, ..LATEST }, true).await;
        w.until_evidence(&[4]).await;
        let last = w.archived(&[4]).await;
        assert_eq!(w.report(FIRST, &[4], 0).await.is_met(), Some(true));
        w.kill(&[4]);
        let period = w.report(FIRST, &[], 0).await;
        assert_eq!(period.is_met(), Some(true), "{:?} {:?}", period.rpo.reasons, period.rto.reasons);
        assert!(period.to_us >= w.ledger.lock().writes[last].at.ts.0);
    });
}

#[test]
fn the_rto_counts_the_transfer_to_nodes_that_cannot_read_the_repository() {
    play(async |w| {
        let nodes = w.create(&EAST, &["replication.copy_rate=1MB"]).await;
        w.until_evidence(&nodes).await;
        let layout =
            || Some(w.live(nodes[0])?).and_then(|l| Some(l.node.archive.evidence.prediction(&l.driver)?.layout));
        let healthy = w.until("a prediction", layout).await;
        assert_eq!((healthy.nodes, healthy.empty_nodes, healthy.without_repository), (3, 2, 0));
        assert_eq!(healthy.rate.bytes_per_second, 1_000_000);
        // The replica inherits the repository from its data, which an empty node cannot.
        w.stop(&nodes[1..2]).await;
        w.set(&nodes[1..2], &["archive.repository=", "recovery.rpo=", "recovery.rto="]);
        w.start(&nodes[1..2]);
        w.until("the answer of the replica", || layout().filter(|now| now.without_repository == 1)).await;
    });
}
