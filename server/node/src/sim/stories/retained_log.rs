//! While the repository is down, nodes keep the log that is not archived as long as their disks have room.

use std::sync::Arc;

use mainstay_engine::Lsn;
use tokio::time::sleep;

use crate::service::Ack::Committed;
use crate::sim::bucket::FIRST;
use crate::sim::commands::{LATEST, RestoreArgs};
use crate::sim::world::{EAST, WEST, World};
use crate::sim::{play, secs};

const KIB: u64 = 1 << 10;
/// The default of the reserve is larger than these disks.
const SMALL_RESERVE: &str = "storage.disk_reserve=16KiB";

/// Starts a cluster whose nodes have `limit` as the default for slots. Then cuts off its archive, and leaves `free` bytes on each
/// disk. Returns the primary, and the end of the archive.
async fn cut_off(w: &Arc<World>, nodes: &[u64], limit: u64, free: u64, settings: &[&str]) -> (u64, Lsn) {
    nodes.iter().for_each(|n| w.machine(*n).default_log_limit = limit);
    let primary = w.create(nodes, &[&[SMALL_RESERVE], settings].concat()).await[0];
    w.set_down(FIRST, true);
    for n in nodes {
        let fs = Arc::clone(&w.machine(*n).fs);
        fs.set_capacity(fs.allocated() + free);
    }
    (primary, w.store(primary).applied().get())
}

/// Writes until `is_done`, without a second attempt. Returns the first error.
async fn write_until(w: &Arc<World>, primary: u64, is_done: impl Fn() -> bool) -> Result<(), String> {
    for _ in 0..500 {
        if is_done() {
            return Ok(());
        }
        let writes: Vec<_> = (0..16).map(|_| w.try_put(primary, Committed)).collect();
        for write in writes {
            write.await?;
        }
    }
    panic!("the log has grown to {} bytes", log_bytes(w, primary));
}

fn log_bytes(w: &World, n: u64) -> u64 {
    w.store(n).log().disk_usage().bytes
}

fn has_log_after(w: &World, n: u64, lsn: Lsn) -> bool {
    w.store(n).log().start().lsn <= lsn
}

#[test]
fn with_a_tenth_of_the_limit_free_no_write_is_refused() {
    play(async |w| {
        let (primary, end) = cut_off(w, &EAST, 4000 * KIB, 400 * KIB, &[]).await;
        write_until(w, primary, || log_bytes(w, primary) > 250 * KIB).await.unwrap();
        w.until_warned(&EAST, &["the disk leaves room for", "or enlarge the disk"]).await;
        write_until(w, primary, || EAST.iter().all(|n| !has_log_after(w, *n, end))).await.unwrap();
        write_until(w, primary, || log_bytes(w, primary) > 128 * KIB).await.unwrap();
        w.until_warned(&EAST, &["had no room for all log"]).await;
        // The running archiver could still read the deleted records in memory.
        w.kill(&EAST);
        w.set_down(FIRST, false);
        w.start(&EAST);
        w.check(&EAST, 0).await;
        assert_eq!(w.verify(FIRST).await.accepted_gaps.len(), 1);
    });
}

#[test]
fn with_ten_times_the_limit_free_the_archive_has_no_gap_even_after_a_failover() {
    play(async |w| {
        let (primary, _) = cut_off(w, &EAST, 64 * KIB, 640 * KIB, &[]).await;
        write_until(w, primary, || log_bytes(w, primary) > 350 * KIB).await.unwrap();
        w.kill(&EAST);
        let replicas: Vec<_> = EAST.into_iter().filter(|n| *n != primary).collect();
        w.start(&replicas);
        w.put(&replicas, Committed).await;
        w.set_down(FIRST, false);
        w.archived(&replicas).await;
        w.start(&[primary]);
        w.check(&EAST, 0).await;
        assert!(w.verify(FIRST).await.accepted_gaps.is_empty());
        w.until("the release of the log", || EAST.iter().all(|n| log_bytes(w, *n) < 200 * KIB).then_some(())).await;
    });
}

#[test]
fn status_names_the_node_that_can_still_avoid_the_gap() {
    play(async |w| {
        let (primary, end) = cut_off(w, &EAST, 64 * KIB, 4000 * KIB, &[]).await;
        let small = primary % 3 + 1;
        let fs = Arc::clone(&w.machine(small).fs);
        fs.set_capacity(fs.allocated() + 300 * KIB);
        write_until(w, primary, || !has_log_after(w, small, end)).await.unwrap();
        w.until_warned(&EAST, &[&format!("node {small} had no room for all log")]).await;
        w.switch_over(primary, small).await.unwrap();
        w.until_warned(&EAST, &["has older log than the primary"]).await;
        w.switch_over(small, primary).await.unwrap();
        w.set_down(FIRST, false);
        w.check(&EAST, 0).await;
        assert!(w.verify(FIRST).await.accepted_gaps.is_empty());
    });
}

#[test]
fn an_enforced_rpo_stops_writes_instead() {
    play(async |w| {
        let settings = ["recovery.rpo=1h", "recovery.enforce_rpo=true"];
        let (primary, end) = cut_off(w, &EAST, 64 * KIB, 400 * KIB, &settings).await;
        let refused = write_until(w, primary, || false).await.unwrap_err();
        w.until_warned(&EAST, &["the disk is almost full"]).await;
        assert!(EAST.iter().all(|n| has_log_after(w, *n, end)), "{refused}");
        w.set_down(FIRST, false);
        w.archived(&EAST).await;
        assert!(w.verify(FIRST).await.accepted_gaps.is_empty());
    });
}

#[test]
fn a_test_restore_keeps_no_more_than_the_usual_limit() {
    for new_cluster in [true, false] {
        play(async |w| {
            w.create(&[1], &[]).await;
            WEST.iter().for_each(|n| w.machine(*n).default_log_limit = 32 * KIB);
            w.restore(WEST[0], RestoreArgs { new_cluster, ..LATEST }).await;
            sleep(secs(10)).await;
            w.archived(&[1]).await;
            w.form(&WEST);
            sleep(secs(40)).await;
            w.put(&WEST, Committed).await;
            let primary = w.primary(&WEST).unwrap();
            let start = w.store(primary).applied().get();
            let is_released = || WEST.iter().all(|n| w.live(*n).is_some() && !has_log_after(w, *n, start));
            write_until(w, primary, is_released).await.unwrap();
        });
    }
}
