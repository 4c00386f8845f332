//! If all nodes stop with the exit code 0, the repository has every acknowledged write.

use futures::future::join_all;
use mainstay_tasks::sim;
use tokio::time::sleep;

use crate::service::Ack::Committed;
use crate::sim::bucket::FIRST;
use crate::sim::commands::LATEST;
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
fn neither_a_trial_nor_an_idle_node_needs_the_bucket_to_stop() {
    play(async |w| {
        w.create(&[1], &[]).await;
        w.restore(4, LATEST).await;
        w.set_down(FIRST, true);
        w.start(&[4]);
        w.put(&[4], Committed).await;
        sleep(secs(60)).await;
        let began = sim::now();
        assert!(w.stop(&[4, 1]).await && sim::now() < began + secs(20));
    });
}

#[test]
fn a_node_that_was_about_to_take_over_says_that_its_writes_are_not_archived() {
    play(async |w| {
        w.create(&[1], &[]).await;
        w.kill(&[1]);
        sleep(secs(70)).await;
        w.restore(4, LATEST).await;
        for writes in [false, true] {
            w.start(&[4]);
            sleep(secs(5)).await;
            if writes {
                w.put(&[4], Committed).await;
            }
            assert_eq!(w.stop(&[4]).await, !writes);
        }
    });
}
