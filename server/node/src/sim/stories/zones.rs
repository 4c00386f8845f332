//! Two data centers and a witness: `status` says what a loss costs, and how to end an outage.

use std::sync::Arc;

use mainstay_status::{Kind, Verdict};
use mainstay_tasks::sim;
use tokio::time::{sleep, timeout};

use crate::service::Ack::Committed;
use crate::sim::commands::has;
use crate::sim::world::World;
use crate::sim::{ms, play, play_seeds, secs};

const ALL: [u64; 5] = [1, 2, 3, 4, 5];
const ZONES: [(&str, &[u64]); 3] = [("a", &[1, 2]), ("b", &[3, 4]), ("c", &[5])];

/// Starts the cluster with its primary in zone a, and lets clients write.
async fn two_sites(w: &Arc<World>, settings: &[&str]) {
    w.tell(format!("settings: {settings:?}"));
    ZONES.iter().for_each(|(zone, nodes)| w.set(nodes, &[&[&*format!("node.zone={zone}")], settings].concat()));
    w.set(&[5], &["node.part=witness"]);
    w.form(&ALL);
    w.set_load(&ALL, ms(300));
    until_protected(w).await;
    if let Some(primary @ 2..) = w.primary(&ALL) {
        w.switch_over(primary, 1).await.unwrap();
        until_protected(w).await;
    }
}

async fn until_protected(w: &World) {
    w.until_status(&ALL, "false alarm: status", |s| s.verdict == Verdict::Ok && s.loss_table.len() == 4).await;
}

fn destroy(w: &World, nodes: &[u64]) {
    w.lose_disks(nodes);
    w.cut_power(nodes);
}

fn lost_writes(w: &World) -> usize {
    let store = w.store(w.primary(&ALL).unwrap());
    w.ledger.lock().writes.iter().filter(|write| write.acknowledged_us.is_some() && !write.is_in(&store)).count()
}

async fn set_minimum(w: &World, copies: u32) {
    let changed = w.ask(w.primary(&ALL).unwrap(), async move |to| to.node.cluster.set_mode("sync", copies).await);
    changed.await.unwrap().unwrap();
}

#[test]
fn the_loss_of_a_random_row_costs_what_status_has_said() {
    for mode in ["quorum", "semi-sync:1", "sync"] {
        play_seeds(8, async move |w| {
            two_sites(w, &[&format!("replication.mode={mode}")]).await;
            let status = serde_json::to_value(w.status(&ALL).await).unwrap();
            let row = &status["if_lost"][sim::below(if sim::chance(50) { 2 } else { 8 }) as usize];
            let zone = ZONES.iter().find(|(zone, _)| row["zone"] == *zone);
            let lost = zone.map_or_else(|| vec![row["node"].as_u64().unwrap()], |(_, nodes)| nodes.to_vec());
            destroy(w, &lost);
            let goes_on = timeout(secs(10), w.put(&ALL, Committed)).await.is_ok();
            assert_eq!(goes_on, row["writes"] != "stop", "{row}");
            assert_eq!(goes_on, w.status(&ALL).await.verdict != Verdict::Down, "{row}");
            if row["data"] == "safe" {
                set_minimum(w, 2).await;
                w.put(&ALL, Committed).await;
                assert_eq!(lost_writes(w), 0, "{row}");
            }
        });
    }
}

#[test]
fn a_strict_cluster_reports_an_outage_until_the_operator_lowers_the_minimum() {
    for (_, lost) in &ZONES[..2] {
        play(async move |w| {
            two_sites(w, &["replication.mode=sync", "replication.min_in_sync=3"]).await;
            destroy(w, lost);
            let status = w.until_warned(&ALL, &["outage", "`mainstay cluster mode sync --min-in-sync 2`"]).await;
            assert!(status.verdict == Verdict::Down && !has(&status, Kind::Degraded));
            assert!(status.sentences[0].starts_with("Outage") && status.sentences[0].contains("--min-in-sync 3"));
            set_minimum(w, 2).await;
            w.put(&ALL, Committed).await;
            assert_eq!((lost_writes(w), w.status(&ALL).await.verdict), (0, Verdict::Warning));
            w.start(lost);
            w.until_warned(&ALL, &["was started with replication.min_in_sync=3"]).await;
            sleep(secs(30)).await;
            set_minimum(w, 3).await;
            until_protected(w).await;
        });
    }
}

#[test]
fn writes_wait_for_a_stalled_zone_so_that_the_other_one_can_be_lost() {
    play(async |w| {
        two_sites(w, &["replication.mode=sync", "replication.min_in_sync=2", "node.degrade_after=30s"]).await;
        assert_eq!(w.status(&ALL).await.loss_table[1], ["zone b", "safe", "resume by themselves after 30s"]);
        w.set_cut_off(&[3, 4], true);
        sleep(secs(20)).await;
        let status = w.until_warned(&ALL, &["outage: writes wait up to"]).await;
        assert!(status.loss_table[0][1].starts_with("safe if node"), "{:?}", status.loss_table);
        destroy(w, &[1, 2]);
        w.set_cut_off(&[3, 4], false);
        timeout(secs(5), w.put(&ALL, Committed)).await.expect("a failover to another zone does not wait");
        assert_eq!(lost_writes(w), 0);
    });
}
