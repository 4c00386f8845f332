//! `incident report` names the cause of each failover. `failing_disk` has the test of a stuck disk.

use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;

use serde_json::Value;

use crate::support::{Cluster, Scratch, Signal, TestNode, json, succeed, until};

pub(crate) fn failovers(cluster: &Cluster) -> Value {
    json(&["incident", "report", "--since", "1h", "--endpoints", &cluster.endpoint_list()], &[0, 3])["failovers"].take()
}

/// Waits for the events of the next primary. Returns whether a failover from `node` after `epoch` has this cause, with these
/// events as evidence.
pub(crate) async fn has_cause(cluster: &Cluster, node: u64, epoch: u64, cause: &str, events: &[&str]) -> bool {
    reported_primary(cluster).await;
    failovers(cluster).as_array().unwrap().iter().any(|f| {
        let is_proved = |event: &&str| f["evidence"].as_array().unwrap().iter().any(|e| e["event"] == *event);
        let fits = f["old_primary"] == node && f["epoch"].as_u64() > Some(epoch) && f["cause"] == cause;
        fits && events.iter().all(is_proved)
    })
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
            has_all &= events.lines().any(|line| line.contains("role_changed") && line.contains(&epoch));
        }
        has_all.then_some((primary.node_id, primary.epoch))
    };
    until("the events of the primary", ask, Option::is_some).await.unwrap()
}

/// Ends the term of the primary with `fault`, which gets its ID and epoch, and expects this cause and these events. On a busy
/// machine, something else can end the term first, so the fault gets several attempts.
async fn expect(cluster: &mut Cluster, cause: &str, events: &[&str], fault: impl AsyncFn(&mut Cluster, u64, u64)) {
    for _ in 0..4 {
        let (old, epoch) = reported_primary(cluster).await;
        fault(cluster, old, epoch).await;
        if has_cause(cluster, old, epoch, cause, events).await {
            return;
        }
    }
    panic!("no failover has the cause {cause} with {events:?}: {:#}", failovers(cluster));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_report_names_the_cause_of_each_failover() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let client = cluster.client();

    expect(&mut cluster, "killed", &["primary_gone", "crash_detected"], async |cluster, old, _| {
        cluster.node(old).kill();
        cluster.primary().await;
        cluster.node(old).start();
    })
    .await;

    expect(&mut cluster, "operator", &["stopping"], async |cluster, old, _| {
        cluster.node(old).stop();
        cluster.primary().await;
        cluster.node(old).start();
    })
    .await;

    expect(&mut cluster, "paused", &["paused"], async |cluster, old, epoch| {
        let other = cluster.nodes.iter().find(|n| n.id != old).unwrap().client.clone();
        cluster.node(old).signal(Signal::STOP);
        let epochs = || async { client.status(&other).await.map_or(0, |s| s.epoch) };
        until("an election", epochs, |new| *new > epoch).await;
        cluster.node(old).signal(Signal::CONT);
    })
    .await;

    // To the primary, this looks like a cut network.
    expect(&mut cluster, "network_cut", &["cut_off"], async |cluster, old, _| {
        let addr = cluster.node(old).client.clone();
        let others = || cluster.nodes.iter().filter(|n| n.id != old);
        others().for_each(|n| n.signal(Signal::STOP));
        until("the primary to step down", || client.status(&addr), |s| s.as_ref().is_ok_and(|s| s.role != "primary"))
            .await
            .unwrap();
        others().for_each(|n| n.signal(Signal::CONT));
    })
    .await;

    let text = succeed(&["incident", "report", "--since", "1h", "--endpoints", &cluster.endpoint_list()]);
    for part in ["## Causes", "**Probable cause:** node", "refuses connections", "## Actions", "## Lessons"] {
        assert!(text.contains(part), "{text}");
    }
}

/// Returns an output that blocks its writer, and the end that nobody reads.
fn full_output() -> (OwnedFd, UnixStream) {
    let (mut writer, reader) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    while writer.write(&[0]).is_ok() {}
    writer.set_nonblocking(false).unwrap();
    (writer.into(), reader)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_report_names_a_crash_if_the_node_leads_again_before_it_says_that_it_is_ready() {
    let scratch = Scratch::new();
    // Only a node without `--peers` leads before it is ready.
    let mut cluster = Cluster { nodes: vec![TestNode::new(&scratch, 1, &[])], certificate: None };
    cluster.start();
    let file = cluster.node(1).data.join("events.jsonl");
    let stored = || async { std::fs::read_to_string(&file).unwrap_or_default() };
    until("the first events", stored, |events| events.contains("\"started\"") && events.contains("role_changed")).await;
    cluster.node(1).kill();

    let (output, _unread) = full_output();
    let mut command = tokio::process::Command::from(cluster.node(1).command());
    let _node = command.stdout(output).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    until("the new role", stored, |events| events.matches("role_changed").count() > 1).await;
    let failovers = failovers(&cluster);
    assert_eq!(failovers[0]["cause"], "killed", "{failovers:#}");
}
