//! Changes a running cluster as an operator does: adds and removes nodes, and changes the mode and
//! the primary. Unsafe changes are rejected with the reason.

use std::path::Path;
use std::process::Command;

use crate::support::load::Load;
use crate::support::{Cluster, Scratch, Signal, TestNode, check_refusal, json, mainstay, refused, succeed, until};
use mainstay_client::{Client, StatusResponse};

async fn started(scratch: &Scratch, mode: &str) -> Cluster {
    let mut cluster = Cluster::new(scratch, 3, mode, &[]);
    cluster.start();
    cluster.settled().await;
    cluster
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// Waits until the node reports a problem that contains these texts.
async fn in_trouble(client: &Client, node: &TestNode, says: &[&str]) {
    let is_said = |s: &StatusResponse| says.iter().all(|part| s.trouble.contains(part));
    let what = format!("node {} to say {says:?}", node.id);
    let _ = until(&what, || client.status(&node.client), |s| s.as_ref().is_ok_and(is_said)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_address_shows_the_whole_cluster() {
    let scratch = Scratch::new();
    let cluster = started(&scratch, "quorum").await;
    let settled = async || cluster.settled().await;
    let lead = until("a cluster that survives a failure", settled, |s| s.tolerated_failures == 1).await;
    let replica = cluster.nodes.iter().find(|n| n.id != lead.node_id).unwrap().client.clone();
    let status =
        until("all to be well", async || json(&["status", "--endpoints", &replica], &[0, 3]), |s| s["verdict"] == "ok")
            .await;
    let mut nodes: Vec<_> = status["nodes"].as_array().unwrap().iter().map(|n| n["node"].as_u64().unwrap()).collect();
    nodes.sort_unstable();
    assert_eq!((nodes, status["survives_node_failures"].as_u64()), (vec![1, 2, 3], Some(1)), "{status}");
    let members = json(&["cluster", "members", "--endpoints", &replica], &[0]);
    let primary =
        members["members"].as_array().unwrap().iter().filter(|m| m["primary"] == true).map(|m| m["node"].as_u64());
    assert_eq!(primary.collect::<Vec<_>>(), [Some(lead.node_id)], "{members}");
    let promote = ["cluster", "promote", "--accept-loss", "--yes", "--endpoints", &replica];
    check_refusal(&mainstay(&promote), "promote", 2, &["is primary", "mainstay cluster switchover"]);
    let named = mainstay(&[&promote[..], &["--node", &replica]].concat());
    check_refusal(&named, "promote --node", 1, &["there is a primary"]);
    let after = cluster.settled().await;
    assert_eq!((after.node_id, after.epoch), (lead.node_id, lead.epoch));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lag_of_a_frozen_replica_grows_and_ends() {
    let scratch = Scratch::new();
    let mut cluster = started(&scratch, "quorum").await;
    let client = cluster.client();
    let lead = cluster.settled().await;
    let frozen = (1..=3).find(|id| *id != lead.node_id).unwrap();
    let primary = cluster.node(lead.node_id).client.clone();
    let lag = async || {
        let status = client.status(&primary).await.unwrap();
        status.peers.iter().find(|p| p.node_id == frozen).unwrap().lag_ms
    };
    until("no lag at first", &lag, |ms| *ms == 0).await;
    cluster.node(frozen).signal(Signal::STOP);
    succeed(&["put", "k", "missed", "--endpoints", &primary]);
    let first = until("a lag", &lag, |ms| *ms > 500).await;
    until("a longer lag", &lag, |ms| *ms > first + 500).await;
    cluster.node(frozen).signal(Signal::CONT);
    until("no lag", &lag, |ms| *ms == 0).await;
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trouble_is_reported_while_it_lasts() {
    let scratch = Scratch::new();
    let mut cluster = started(&scratch, "quorum").await;
    let client = cluster.client();
    let lead = cluster.settled().await.node_id;
    // Put a file where the primary creates checkpoints for new nodes.
    let seeds = cluster.node(lead).data.join("seeds");
    let _ = std::fs::remove_dir_all(&seeds);
    std::fs::write(&seeds, b"in the way").unwrap();
    cluster.newcomer(&scratch, 4, "voter").start();
    in_trouble(&client, cluster.node(4), &["cannot fetch the data of the primary", "seeds"]).await;
    std::fs::remove_file(&seeds).unwrap();
    // This also waits until no node reports a problem.
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_join_and_leave_and_a_used_id_is_rejected() {
    let scratch = Scratch::new();
    let mut cluster = started(&scratch, "quorum").await;
    succeed(&["put", "k", "v", "--endpoints", &cluster.endpoint_list()]);
    cluster.newcomer(&scratch, 4, "voter").start();
    cluster.newcomer(&scratch, 5, "learner").start();
    let lead = cluster.settled().await;
    let parts: Vec<_> = lead.members.iter().map(|m| (m.node_id, m.part.as_str())).collect();
    assert_eq!(parts, [(1, "voter"), (2, "voter"), (3, "voter"), (4, "voter"), (5, "learner")]);
    let client = cluster.client();
    let all = cluster.endpoint_list();

    // Start a second node with the ID 4.
    let other = Scratch::new();
    let mut second = Cluster { nodes: Vec::new(), certificate: None };
    let join = cluster.node(1).peer.clone();
    second.nodes.push(TestNode::new(&other, 4, &["--join", &join]));
    second.node(4).start();
    in_trouble(&client, second.node(4), &["node 4 of this cluster is running", "another --node-id"]).await;
    second.node(4).kill();

    let primary = lead.node_id.to_string();
    let refusal = mainstay(&["cluster", "remove", &primary, "--endpoints", &all]);
    check_refusal(&refusal, "remove the primary", 1, &["is the primary", "mainstay cluster switchover"]);
    let unknown = mainstay(&["cluster", "remove", "9", "--endpoints", &all]);
    check_refusal(&unknown, "remove nobody", 1, &["there is no node 9"]);
    // Only two of the four voters remain. They can commit only because the others were removed.
    let leaving: Vec<u64> = (1..=4).filter(|id| *id != lead.node_id).take(2).chain([5]).collect();
    for id in leaving {
        succeed(&["cluster", "remove", &id.to_string(), "--endpoints", &all]);
        cluster.node(id).kill();
    }
    succeed(&["put", "k", "after", "--endpoints", &all]);
    let after = cluster.settled().await;
    assert_eq!((after.members.len(), after.epoch), (2, lead.epoch), "{after:?}");
    cluster.node(lead.node_id).attention(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_started_with_another_mode_is_refused() {
    let scratch = Scratch::new();
    let mut cluster = started(&scratch, "quorum").await;
    cluster.node(2).stop();
    let mode = cluster.node(2).args.iter().position(|a| a == "quorum").unwrap();
    cluster.node(2).args[mode] = "async".to_owned();
    let says = ["runs in mode quorum", "started with mode async", "remove replication.mode", "cluster mode async"];
    refused(cluster.node(2), "another mode", &says);
    cluster.node(2).args.drain(mode - 1..=mode);
    cluster.node(2).start();
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_a_data_directory_is_refused() {
    let scratch = Scratch::new();
    let mut cluster = started(&scratch, "quorum").await;
    let lead = cluster.settled().await;
    cluster.node(2).signal(Signal::STOP);
    let mut second = TestNode::new(&scratch, 2, &cluster.node(2).args.iter().map(String::as_str).collect::<Vec<_>>());
    second.data = scratch.join("copy");
    copy(&cluster.node(2).data, &second.data);
    cluster.node(2).signal(Signal::CONT);
    refused(&second, "a copy", &["is a copy of another node's data directory", "--moved"]);
    second.args.push("--moved".to_owned());
    refused(&second, "a copy of a running node", &["node 2 is running at", &cluster.node(2).peer]);
    cluster.settled().await;
    // Once the original is stopped, the copy can replace it.
    cluster.node(2).kill();
    second.start();
    cluster.nodes[1] = second;
    let after = cluster.settled().await;
    assert_eq!(after.members.len(), lead.members.len());
    // The next start does not need the flag.
    cluster.node(2).stop();
    cluster.node(2).args.pop();
    cluster.node(2).start();
    cluster.settled().await;
}

#[test]
fn a_node_starts_although_another_cluster_has_taken_its_former_address() {
    for id in [1, 2] {
        let scratch = Scratch::new();
        let other = Scratch::new();
        let mut moved = TestNode::new(&scratch, 1, &[]);
        let mut stranger = TestNode::new(&other, id, &[]);
        moved.start();
        succeed(&["put", "k", "ours", "--endpoints", &moved.client]);
        moved.stop();
        std::mem::swap(&mut moved.peer, &mut stranger.peer);
        stranger.start();
        succeed(&["put", "k", "theirs", "--endpoints", &stranger.client]);
        moved.start();
        for (node, value) in [(&moved, "ours"), (&stranger, "theirs")] {
            assert_eq!(succeed(&["get", "k", "--endpoints", &node.client]).trim(), value);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn the_mode_changes_under_load_without_a_failed_write() {
    let scratch = Scratch::new();
    let cluster = started(&scratch, "quorum").await;
    let load = Load::start(&cluster.endpoints());
    for mode in ["sync", "semi-sync:1", "async", "quorum"] {
        load.more(200).await;
        succeed(&["cluster", "mode", mode, "--endpoints", &cluster.endpoint_list()]);
        assert_eq!(cluster.primary().await.mode, mode);
    }
    load.more(200).await;
    let outcome = load.end().await;
    outcome.all_succeeded();
    println!("{} writes, longest pause of a writer: {:?}", outcome.acked.len(), outcome.pause);
    cluster.settled().await;
    outcome.check(&cluster.client()).await;
    let impossible = mainstay(&["cluster", "mode", "semi-sync:3", "--endpoints", &cluster.endpoint_list()]);
    check_refusal(&impossible, "too few replicas", 1, &["semi-sync:3"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_under_load_loses_nothing() {
    let scratch = Scratch::new();
    let cluster = started(&scratch, "quorum").await;
    let load = Load::start(&cluster.endpoints());
    for to in [3, 1, 2] {
        load.more(200).await;
        let before = cluster.whole().await;
        let to = to.to_string();
        succeed(&["cluster", "switchover", "--to", &to, "--endpoints", &cluster.endpoint_list()]);
        let after = cluster.primary().await;
        assert!(after.epoch > before.epoch && after.node_id.to_string() == to, "{after:?}");
    }
    load.more(200).await;
    let outcome = load.end().await;
    println!("{} writes, longest pause of a writer: {:?}", outcome.acked.len(), outcome.pause);
    cluster.settled().await;
    outcome.check(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn a_change_that_would_stop_or_shrink_the_cluster_is_refused() {
    let scratch = Scratch::new();
    let mut cluster = started(&scratch, "quorum").await;
    let lead = cluster.settled().await.node_id;
    let [healthy, dead] = [lead % 3 + 1, (lead + 1) % 3 + 1].map(|id| id.to_string());
    cluster.node(dead.parse().unwrap()).kill();
    let client = cluster.client();
    let node = &*cluster.node(lead);
    let is_silent =
        |s: &StatusResponse| s.members.iter().any(|m| m.node_id.to_string() == dead && m.caught_up == Some(false));
    until("the loss of a node", async || client.status(&node.client).await.unwrap(), is_silent).await;
    check_refusal(&node.run(&["cluster", "replace", &dead, "--with", &healthy]), "a voter", 1, &["votes already"]);
    for change in [&["remove", &healthy][..], &["mode", "semi-sync:2"], &["mode", "sync", "--min-in-sync", "3"]] {
        check_refusal(
            &node.run(&[&["cluster"], change, &["--timeout", "5s"]].concat()),
            change[0],
            1,
            &["would stop the cluster"],
        );
    }
    let promote = ["cluster", "promote", "--accept-loss", "--yes", "--node", &node.client, "--destroyed", &healthy];
    assert!(!node.run(&promote).status.success());
    succeed(&["put", "k", "1", "--endpoints", &node.client]);
    succeed(&["cluster", "remove", &dead, "--endpoints", &node.client]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeating_the_mode_succeeds_and_keeps_the_minimum_while_a_node_is_down() {
    let scratch = Scratch::new();
    let mut cluster = started(&scratch, "quorum").await;
    let all = cluster.endpoint_list();
    succeed(&["cluster", "mode", "sync", "--min-in-sync", "3", "--endpoints", &all]);
    let dead = cluster.settled().await.node_id % 3 + 1;
    cluster.node(dead).kill();
    let is_silent = |s: &StatusResponse| s.members.iter().any(|m| m.node_id == dead && m.caught_up == Some(false));
    until("the loss of a node", || cluster.primary(), is_silent).await;
    for more in [&[][..], &["--min-in-sync", "3"]] {
        succeed(&[&["cluster", "mode", "sync", "--endpoints", &all], more].concat());
        assert_eq!(cluster.primary().await.min_in_sync, 3);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_missed_a_change_of_the_mode_starts_with_the_new_one() {
    let scratch = Scratch::new();
    let mut cluster = started(&scratch, "quorum").await;
    cluster.node(3).stop();
    succeed(&["cluster", "mode", "sync", "--endpoints", &cluster.endpoint_list()]);
    cluster.node(3).args.iter_mut().filter(|arg| *arg == "quorum").for_each(|arg| *arg = "sync".to_owned());
    cluster.node(3).start();
    cluster.settled().await;
}
