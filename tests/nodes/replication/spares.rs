//! A spare takes the vote of a lost node, and an operator moves votes.

use std::process::Output;

use mainstay_client::StatusResponse;

use crate::support::load::Load;
use crate::support::{Cluster, Scratch, check_refusal, mainstay, until};

fn parts(s: &StatusResponse) -> Vec<(u64, &str)> {
    s.members.iter().map(|m| (m.node_id, m.part.as_str())).collect()
}

fn with_part(s: &StatusResponse, part: &str) -> Vec<u64> {
    s.members.iter().filter(|m| m.part == part).map(|m| m.node_id).collect()
}

async fn says(command: &str, endpoints: &str, text: &str) {
    let output = || String::from_utf8(mainstay(&[command, "--endpoints", endpoints]).stdout).unwrap();
    until(text, async || output(), |output| output.contains(text)).await;
}

/// Repeats the command, because an election can interrupt it on a busy machine. When it succeeds, all changes are confirmed.
async fn add_voter(endpoints: &str, node: u64) {
    let node = node.to_string();
    let run = || mainstay(&["cluster", "add-voter", &node, "--endpoints", endpoints]);
    until("a new voter", async || run(), |out| out.status.success()).await;
}

async fn replace(endpoints: &str, old: u64, new: u64) {
    let from = old.to_string();
    let to = new.to_string();
    let run = || mainstay(&["cluster", "replace", &from, "--with", &to, "-o", "json", "--endpoints", endpoints]);
    // An attempt that was interrupted may have taken effect.
    let has_left = format!("there is no node {old}");
    let is_done = |out: &Output| out.status.success() || String::from_utf8_lossy(&out.stderr).contains(&has_left);
    let out = until("the replacement", async || run(), is_done).await;
    if out.status.success() {
        let answer: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
        assert_eq!(answer, serde_json::json!({ "schema": 1, "voter": new, "removed": old }));
    } else {
        add_voter(endpoints, new).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_a_spare_three_voters_survive_two_failures_one_after_the_other() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    cluster.newcomer(&scratch, 4, "spare").start();
    let all = cluster.endpoint_list();
    says("status", &all, "has been gone for 60.0 s (ready: node 4)").await;
    let too_short = mainstay(&["cluster", "spare-after", "1s", "--endpoints", &all]);
    check_refusal(&too_short, "a short time", 2, &["2s to 7d"]);
    let load = Load::start(&cluster.endpoints());
    load.more(20).await;

    let first = cluster.whole().await.node_id;
    cluster.node(first).kill();
    cluster.primary().await;
    // Only now, so that a busy machine cannot move a vote earlier.
    let set = |time| mainstay(&["cluster", "spare-after", time, "--endpoints", &all]).status.success();
    until("the new time", async || set("3s"), |is_set| *is_set).await;
    let is_whole = |s: &StatusResponse| with_part(s, "spare") == [first] && s.tolerated_failures == 1;
    until("the spare to vote", || cluster.primary(), is_whole).await;
    until("the new time", async || set("1h"), |is_set| *is_set).await;
    says("status", &all, &format!("No spare can take a vote now (down or behind: node {first})")).await;
    says("events", &all, &format!("node 4 took the vote of node {first}")).await;

    let second = (1..=3).find(|id| *id != first).unwrap();
    cluster.node(second).kill();
    load.more(20).await;
    cluster.node(first).start();
    says("status", &all, &format!("(ready: node {first})")).await;
    assert!(!cluster.node(first).log().contains("--part counts only"));
    load.end().await.check(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_moves_votes_only_to_nodes_that_have_caught_up() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &[]);
    cluster.start();
    (2..=4).for_each(|id| cluster.newcomer(&scratch, id, "learner").start());
    cluster.settled().await;
    let all = cluster.endpoint_list();
    let refused = |args: &[&str], code, text| {
        let out = mainstay(&[&["cluster"], args, &["--endpoints", &all]].concat());
        check_refusal(&out, &args.join(" "), code, &[text]);
    };
    cluster.node(4).kill();
    let is_behind = |s: &StatusResponse| s.members.iter().any(|m| m.node_id == 4 && m.caught_up == Some(false));
    until("node 4 to be behind", || cluster.primary(), is_behind).await;
    refused(&["add-voter", "4", "--wait", "1ms"], 1, "node 4 has not caught up");
    refused(&["add-voter", "9"], 1, "there is no node 9");
    refused(&["replace", "3", "--with", "2"], 1, "node 3 is no voter");
    refused(&["replace", "2", "--with", "2"], 2, "cannot replace itself");

    let load = Load::start(&cluster.endpoints());
    load.more(20).await;
    // The only voter moves to another machine.
    replace(&all, 1, 2).await;
    cluster.node(1).kill();
    cluster.node(4).start();
    for node in [3, 4, 4] {
        add_voter(&all, node).await;
    }
    assert_eq!(parts(&cluster.whole().await), [(2, "voter"), (3, "voter"), (4, "voter")]);

    // The removed node returns with its data, and replaces a node that is dead.
    cluster.node(3).kill();
    let join = cluster.node(2).peer.clone();
    cluster.node(1).args = ["--join", &join, "--rejoin", "--part", "learner"].map(String::from).into();
    cluster.node(1).start();
    cluster.whole().await;
    replace(&all, 3, 1).await;
    assert_eq!(parts(&cluster.whole().await), [(1, "voter"), (2, "voter"), (4, "voter")]);
    load.more(20).await;
    load.end().await.check(&cluster.client()).await;
}
