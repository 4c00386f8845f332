//! `incident report` names the cause of each failover. `failing_disk` has the test of a stuck disk.

use serde_json::Value;

use crate::support::{Cluster, Scratch, json, succeed, until};

/// Waits until the report names this cause for a failover from `node` after `epoch`, with this event as evidence.
pub(crate) async fn until_cause(cluster: &Cluster, node: u64, epoch: u64, cause: &str, event: &str) {
    let running: Vec<_> = cluster.nodes.iter().filter(|n| n.is_running()).map(|n| n.client.as_str()).collect();
    let endpoints = running.join(",");
    let report = || async {
        json(&["incident", "report", "--since", "1h", "--endpoints", &endpoints], &[0, 3])["failovers"].take()
    };
    let fits = |f: &Value| {
        let is_proved = f["evidence"].as_array().unwrap().iter().any(|e| e["event"] == event);
        f["old_primary"] == node && f["epoch"].as_u64() > Some(epoch) && f["cause"] == cause && is_proved
    };
    until(cause, report, |all| all.as_array().unwrap().iter().any(fits)).await;
}

/// Returns the primary and its epoch, once all nodes have reported them.
pub(crate) async fn reported_primary(cluster: &Cluster) -> (u64, u64) {
    let ask = || async {
        let primary = cluster.whole().await;
        let epoch = format!("(epoch {})", primary.epoch);
        let mut has_all = true;
        for node in &cluster.nodes {
            // The file has the events that survive a kill.
            let events = std::fs::read_to_string(node.data.join("events.jsonl")).unwrap_or_default();
            has_all &= events.contains(&epoch);
        }
        has_all.then_some((primary.node_id, primary.epoch))
    };
    until("the events of the primary", ask, Option::is_some).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_report_names_the_cause_of_each_failover() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();

    let (old, epoch) = reported_primary(&cluster).await;
    cluster.node(old).kill();
    until_cause(&cluster, old, epoch, "killed", "primary_gone").await;
    cluster.node(old).start();
    until_cause(&cluster, old, epoch, "killed", "crash_detected").await;

    let (old, epoch) = reported_primary(&cluster).await;
    cluster.node(old).stop();
    cluster.primary().await;
    cluster.node(old).start();
    until_cause(&cluster, old, epoch, "operator", "stopping").await;

    let (old, epoch) = reported_primary(&cluster).await;
    let others: Vec<_> = cluster.nodes.iter().filter(|n| n.id != old).map(|n| n.client.clone()).collect();
    let client = cluster.client();
    cluster.node(old).signal("-STOP");
    let epochs = || async { client.status(&others[0]).await.map_or(0, |s| s.epoch) };
    until("an election", epochs, |new| *new > epoch).await;
    cluster.node(old).signal("-CONT");
    until_cause(&cluster, old, epoch, "paused", "paused").await;

    // To the primary, this looks like a cut network.
    let (old, epoch) = reported_primary(&cluster).await;
    let others = || cluster.nodes.iter().filter(|n| n.id != old);
    let addr = &cluster.nodes.iter().find(|n| n.id == old).unwrap().client;
    others().for_each(|n| n.signal("-STOP"));
    until("the primary to step down", || client.status(addr), |s| s.as_ref().is_ok_and(|s| s.role != "primary"))
        .await
        .unwrap();
    others().for_each(|n| n.signal("-CONT"));
    until_cause(&cluster, old, epoch, "network_cut", "cut_off").await;

    let text = succeed(&["incident", "report", "--since", "1h", "--endpoints", &cluster.endpoint_list()]);
    for part in ["## Causes", "**Probable cause:** node", "refuses connections", "## Actions", "## Lessons"] {
        assert!(text.contains(part), "{text}");
    }
}
