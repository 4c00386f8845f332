//! A restored cluster gets the mode and the preferred zones of the old one back.

use std::sync::Arc;

use mainstay_replication::rule::CommitRule;
use mainstay_status::Kind;
use tokio::time::sleep;

use crate::archive::ModeChoice;
use crate::service::Ack::Committed;
use crate::sim::commands::{LATEST, has};
use crate::sim::world::{EAST, WEST, World, peer_addr};
use crate::sim::{play, play_seeds, secs};

const SYNC: [&str; 2] = ["replication.mode=sync", "replication.min_in_sync=2"];

fn rule(w: &World, nodes: &[u64]) -> Option<CommitRule> {
    Some(w.live(w.primary(nodes)?)?.driver.cluster().configuration.clone()?.rule)
}

fn mode(w: &World, nodes: &[u64]) -> Option<String> {
    Some(ModeChoice::of(&rule(w, nodes)?).to_string())
}

async fn until_mode(w: &World, nodes: &[u64], expected: &str) {
    w.until(expected, || mode(w, nodes).filter(|mode| mode == expected)).await;
}

/// Loses a cluster that had this mode. The other machines know nothing of the mode.
async fn lose_cluster_in(w: &Arc<World>, settings: &[&str]) {
    w.set(&EAST, settings);
    w.configure(&[]);
    w.form(&EAST);
    w.archived(&EAST).await;
    w.until_evidence(&EAST).await;
    w.cut_power(&EAST);
}

fn join(w: &Arc<World>, node: u64, primary: u64) {
    w.set(&[node], &[&format!("node.join={}", peer_addr(primary))]);
    w.start(&[node]);
}

#[test]
fn every_mode_returns_and_writes_never_have_fewer_copies_on_the_way() {
    let bounded = ["replication.mode=async", "replication.max_lag=5s", "replication.loss=auto"];
    for (settings, expected) in [
        (&SYNC[..], "sync --min-in-sync 2"),
        (&["replication.mode=sync", "replication.min_in_sync=3"], "sync --min-in-sync 3"),
        (&["replication.mode=semi-sync:2"], "semi-sync:2"),
        (&["replication.mode=async"], "async"),
        (&bounded, "async --max-lag 5s --loss auto"),
    ] {
        play(async |w| {
            lose_cluster_in(w, settings).await;
            w.restore(WEST[0], LATEST).await;
            w.form(&WEST);
            let first_change = w.until("a change", || mode(w, &WEST).filter(|mode| mode != "quorum")).await;
            assert_eq!(first_change, expected);
            w.put(&WEST, Committed).await;
            assert!(!has(&w.status(&WEST).await, Kind::ModeLowered));
        });
    }
}

#[test]
fn a_single_node_serves_and_gets_the_copies_back_with_the_others() {
    play_seeds(3, async |w| {
        lose_cluster_in(w, &SYNC).await;
        w.replace(&[4], LATEST, true).await;
        w.cut_power(&[4]);
        w.start(&[4]);
        w.put(&[4], Committed).await;
        w.until_healthy(&[4]).await;
        w.until_status(&[4], "false comfort: status", |status| has(status, Kind::SettingAwaited)).await;
        join(w, 5, 4);
        until_mode(w, &WEST, "sync --min-in-sync 2").await;
        assert!(!has(&w.status(&[4, 5]).await, Kind::SettingAwaited));
    });
}

#[test]
fn a_cluster_that_is_lost_again_passes_on_the_mode_that_it_was_waiting_for() {
    play_seeds(3, async |w| {
        lose_cluster_in(w, &SYNC).await;
        w.replace(&[4], LATEST, true).await;
        sleep(secs(30)).await;
        w.archived(&[4]).await;
        w.cut_power(&[4]);
        w.set(&EAST, &["replication.mode=", "replication.min_in_sync="]);
        w.replace(&EAST, LATEST, true).await;
        until_mode(w, &EAST, "sync --min-in-sync 2").await;
    });
}

#[test]
fn a_mode_that_the_operator_chooses_after_the_restore_stays() {
    for is_setting in [true, false] {
        play(async |w| {
            lose_cluster_in(w, &SYNC).await;
            if is_setting {
                w.set(&[4], &["replication.mode=quorum"]);
            }
            w.replace(&[4], LATEST, true).await;
            if !is_setting {
                w.set_mode(&[4], "quorum").await;
            }
            w.cut_power(&[4]);
            w.start(&[4]);
            join(w, 5, 4);
            join(w, 6, 4);
            w.until_healthy(&WEST).await;
            w.switch_over(w.primary(&WEST).unwrap(), 0).await.unwrap();
            sleep(secs(30)).await;
            assert_eq!(mode(w, &WEST).unwrap(), "quorum");
        });
    }
}

#[test]
fn the_preferred_zones_return_with_their_voters_unless_the_operator_has_chosen_others() {
    for chooses in [false, true] {
        play(async |w| {
            for (zone, nodes) in ["a", "b", "c"].into_iter().zip(EAST.into_iter().zip(WEST)) {
                w.set(&[nodes.0, nodes.1], &[&format!("node.zone={zone}")]);
            }
            let prefer = async |n: u64, zones: Vec<String>| {
                w.ask(n, async |live| live.node.cluster.prefer_zones(zones).await).await.unwrap().unwrap();
            };
            let primary = w.create(&EAST, &[]).await[0];
            prefer(primary, vec!["b".into(), "c".into()]).await;
            sleep(secs(60)).await;
            w.archived(&EAST).await;
            w.cut_power(&EAST);
            w.replace(&[4], LATEST, true).await;
            w.until_status(&[4], "false comfort: status", |status| has(status, Kind::SettingAwaited)).await;
            if chooses {
                prefer(4, Vec::new()).await;
            }
            for (node, zones) in [(5, &["b"][..]), (6, &["b", "c"])] {
                join(w, node, 4);
                sleep(secs(60)).await;
                assert_eq!(rule(w, &WEST).unwrap().policy.preferred_zones, if chooses { &[] } else { zones });
            }
            assert!(!has(&w.status(&WEST).await, Kind::SettingAwaited));
        });
    }
}
