//! A node exits with 0 only if its disk can be deleted. `World::stop` checks that for each one.

use futures::future::join_all;
use mainstay_engine::Lsn;
use mainstay_replication::driver::RoleName;
use mainstay_tasks::sim;
use tokio::time::sleep;

use crate::service::Ack::{Archived, Committed, Local};
use crate::sim::bucket::FIRST;
use crate::sim::commands::{LATEST, RestoreArgs};
use crate::sim::world::EAST;
use crate::sim::{ms, pick, play, play_seeds, secs};

#[test]
fn a_single_node_archives_the_rest_when_it_stops() {
    play(async |w| {
        w.create(&[1], &[]).await;
        w.archived(&[1]).await;
        let last = w.put(&[1], Committed).await;
        assert!(!w.try_restore(LATEST).await.unwrap().writes.contains(&last));
        assert!(w.stop(&[1]).await);
        assert!(w.try_restore(LATEST).await.unwrap().writes.contains(&last));
    });
}

#[test]
fn an_orderly_stop_archives_everything() {
    play_seeds(12, async |w| {
        w.create(&EAST, &[]).await;
        w.bucket(FIRST).behavior.lock().latency = ms(pick(&[300, 1000]));
        w.set_load(&EAST, ms(50));
        sleep(secs(3)).await;
        let nodes = w.until_healthy(&EAST).await;
        // In turn, or all at once.
        let stopped = join_all(nodes.chunks(pick(&[3, 3, 1])).map(|group| w.stop(group))).await;
        assert!(!stopped.contains(&false));
        w.stop_cluster(&nodes).await;
    });
}

#[test]
fn five_busy_nodes_stop_cleanly_in_any_order() {
    play_seeds(12, async |w| {
        let mut nodes = w.create(&[1, 2, 3, 4, 5], &[]).await;
        w.set_load(&nodes, ms(20));
        sleep(secs(3)).await;
        nodes.rotate_left(sim::below(5) as usize);
        let pause = pick(&[ms(0), ms(3), ms(200), secs(3)]);
        let stop_in_turn = async |(place, n): (usize, &u64)| {
            sleep(pause * place as u32).await;
            w.stop(&[*n]).await
        };
        assert!(!join_all(nodes.iter().enumerate().map(stop_in_turn)).await.contains(&false));
    });
}

#[test]
fn a_replica_without_a_primary_fails_unless_its_writes_are_archived() {
    for ack in [Archived, Committed] {
        play(async |w| {
            let nodes = w.create(&EAST, &[]).await;
            w.kill(&nodes[2..]);
            w.put(&nodes, ack).await;
            w.kill(&nodes[..1]);
            sleep(secs(3)).await;
            assert_eq!(w.stop(&nodes[1..2]).await, ack == Archived);
        });
    }
}

#[test]
fn a_stop_fails_if_the_repository_has_just_lost_what_a_restore_needs() {
    for lost in ["manifest", "base", "sst"] {
        play(async |w| {
            w.create(&[1], &[]).await;
            w.create_backup(1).await.unwrap();
            sleep(secs(5)).await;
            w.lose_objects(FIRST, "wal").await;
            w.lose_objects(FIRST, lost).await;
            w.put(&[1], Archived).await;
            assert!(!w.stop(&[1]).await);
        });
    }
}

#[test]
fn a_node_that_stops_just_after_its_start_checks_its_writes() {
    play_seeds(8, async |w| {
        w.create(&[1], &[]).await;
        w.set_down(FIRST, true);
        w.put(&[1], Committed).await;
        w.kill(&[1]);
        w.start(&[1]);
        sleep(sim::time_up_to(ms(100))).await;
        assert!(!w.stop(&[1]).await);
    });
}

#[test]
fn only_the_last_primary_fails_if_writes_cannot_be_archived() {
    play(async |w| {
        let nodes = w.create(&EAST, &[]).await;
        w.set_down(FIRST, true);
        w.put(&EAST, Committed).await;
        assert!(w.stop(&nodes[..1]).await);
        let last = w.primary(&EAST).unwrap();
        assert!(w.stop(&EAST.into_iter().filter(|n| *n != last).collect::<Vec<_>>()).await);
        w.until("the last node to step down", || w.primary(&EAST).is_none().then_some(())).await;
        w.stop(&[last]).await;
        let why = w.machine(last).exit.clone().unwrap().unwrap_err();
        assert!(why.contains("may lack acknowledged writes") && why.contains("503"), "{why}");
        w.set_down(FIRST, false);
        w.start(&EAST);
        w.check(&EAST, 0).await;
    });
}

#[test]
fn a_bucket_that_hangs_does_not_outlast_the_timeout_of_the_service() {
    play(async |w| {
        w.create(&[1], &[]).await;
        w.bucket(FIRST).behavior.lock().latency = secs(1000);
        w.put(&[1], Committed).await;
        assert!(!w.stop(&[1]).await);
    });
}

#[test]
fn neither_a_trial_nor_a_replica_of_a_running_primary_needs_the_bucket_to_stop() {
    play(async |w| {
        let nodes = w.create(&EAST, &[]).await;
        w.restore(4, RestoreArgs { new_cluster: true, ..LATEST }).await;
        w.start(&[4]);
        w.put(&[4], Committed).await;
        sleep(secs(5)).await;
        w.set_down(FIRST, true);
        w.put(&nodes, Committed).await;
        let began = sim::now();
        assert!(w.stop(&[4, nodes[1]]).await && sim::now() < began + secs(2));
    });
}

#[test]
fn a_restored_node_that_has_not_taken_over_says_that_its_writes_are_not_archived() {
    for (silence, is_down) in [(secs(0), false), (secs(70), false), (secs(70), true)] {
        play(async |w| {
            w.create(&[1], &[]).await;
            w.kill(&[1]);
            sleep(silence).await;
            w.restore(4, LATEST).await;
            w.set_down(FIRST, is_down);
            let fences = w.bucket(FIRST).names("owner").await;
            for writes in [false, true] {
                w.start(&[4]);
                sleep(secs(5)).await;
                if writes {
                    w.put(&[4], Committed).await;
                }
                assert_eq!(w.stop(&[4]).await, !writes);
            }
            assert_eq!(w.bucket(FIRST).names("owner").await, fences);
        });
    }
}

#[test]
fn a_write_that_is_acknowledged_but_not_committed_fails_the_stop() {
    for (mode, ack, is_acknowledged) in
        [("async never", Committed, true), ("quorum", Local, true), ("quorum", Committed, false)]
    {
        play(async |w| {
            let nodes = w.create(&EAST, &[]).await;
            w.set_mode(&nodes, mode).await;
            w.put(&nodes, Committed).await;
            w.kill(&nodes[1..]);
            assert_eq!(w.try_put(nodes[0], ack).await.is_ok(), is_acknowledged);
            assert_eq!(w.stop_cluster(&nodes[..1]).await, !is_acknowledged);
            let last = w.ledger.lock().writes.len() - 1;
            let restored = w.try_restore(LATEST).await.unwrap().writes;
            assert!(!restored.contains(&last), "an uncommitted write is archived");
        });
    }
}

#[test]
fn a_stop_before_the_first_base_backup_fails_unless_the_log_is_complete() {
    for has_data in [false, true] {
        play(async |w| {
            w.form(&[1]);
            w.put(&[1], Committed).await;
            while has_data && w.store(1).log().position_at(Lsn(1)).is_ok_and(|first| first.is_some()) {
                w.put(&[1], Committed).await;
            }
            w.stop(&[1]).await;
            w.configure(&[]);
            w.bucket(FIRST).behavior.lock().denies = Some("base");
            w.start(&[1]);
            w.put(&[1], Committed).await;
            assert_eq!(w.stop_cluster(&[1]).await, !has_data);
        });
    }
}

#[test]
fn a_new_primary_that_cannot_commit_answers_for_the_writes_that_it_has_inherited() {
    for is_archived in [false, true] {
        play(async |w| {
            let nodes = w.create(&EAST, &[]).await;
            w.put(&nodes, if is_archived { Archived } else { Committed }).await;
            w.kill(&nodes[..1]);
            let wins = async |n: u64| {
                let mut role = w.live(n).unwrap().driver.role();
                role.wait_for(|view| view.role == RoleName::Primary).await.map(drop).unwrap();
            };
            let (new, other) = tokio::select! {
                () = wins(nodes[1]) => (nodes[1], nodes[2]),
                () = wins(nodes[2]) => (nodes[2], nodes[1]),
            };
            w.kill(&[other]);
            assert!(w.stop_cluster(&[new]).await || !is_archived);
        });
    }
}

#[test]
fn a_stop_fails_while_the_repository_is_known_to_be_damaged() {
    play(async |w| {
        w.create(&[1], &[]).await;
        w.bucket(FIRST).behavior.lock().denies = Some("manifest");
        w.lose_objects(FIRST, "manifest").await;
        w.create_backup(1).await.unwrap_err();
        w.until("the repository check", || w.live(1)?.node.archive.sessions.audit_status()?.damage).await;
        assert!(!w.stop(&[1]).await);
    });
}

#[test]
fn a_busy_node_archives_a_write_that_a_replica_confirms_at_the_last_moment() {
    play_seeds(100, async |w| {
        let nodes = w.create_in_two_zones().await;
        let primary = nodes[0];
        let replica = w.process(nodes[1]);
        w.bucket(FIRST).behavior.lock().latency = ms(0);
        replica.pause();
        let count = w.ledger.lock().writes.len();
        let put = w.try_put(primary, Committed);
        w.until("the write", || (w.ledger.lock().writes.len() > count).then_some(())).await;
        w.process(primary).set_task_latency(ms(300));
        let resume = async {
            w.until("the ports to close", || w.live(primary).is_none().then_some(())).await;
            replica.resume();
        };
        let (is_clean, ..) = tokio::join!(w.stop_cluster(&nodes[..1]), resume, put);
        assert!(is_clean);
    });
}

#[test]
fn an_idle_cluster_with_a_bound_stops_cleanly() {
    play_seeds(4, async |w| {
        let nodes = w.create(&EAST, &[]).await;
        w.set_mode(&nodes, "async auto").await;
        w.archived(&nodes).await;
        assert!(w.stop(&nodes[..1]).await);
        let next = w.until("the successor", || w.primary(&nodes)).await;
        let others: Vec<_> = nodes.iter().copied().filter(|n| *n != next).collect();
        assert!(w.stop_cluster(&[vec![next], others].concat()).await, "{:?}", w.machine(next).exit);
    });
}
