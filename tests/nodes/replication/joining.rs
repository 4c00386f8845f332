//! A node that was started with a wrong address, number or part says what is wrong.

use crate::support::{Cluster, Scratch, TestNode, free_port, mainstay, until};

/// Waits until `status` contains this text.
async fn says(node: &TestNode, text: &str) {
    let status = || String::from_utf8(mainstay(&["status", "--endpoints", &node.client]).stdout).unwrap();
    until(text, async || status(), |status| status.contains(text)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_address_is_named() {
    let scratch = Scratch::new();
    let mut first = TestNode::new(&scratch, 1, &[]);
    first.start();
    let dead = format!("127.0.0.1:{}", free_port());
    let mut cases = [
        (
            TestNode::new(&scratch, 2, &["--join", &first.client]),
            format!("{} in --join is not the port for peers", first.client),
        ),
        (TestNode::new(&scratch, 3, &["--join", &dead]), format!("{dead} in --join does not answer")),
        (
            TestNode::new(&scratch, 4, &["--peers", &format!("1={},4={dead}", first.peer)]),
            format!("its own address {dead} does not answer; correct --peers"),
        ),
    ];
    cases.iter_mut().for_each(|(node, _)| node.start());
    for (node, text) in &cases {
        says(node, text).await;
        until("a line in the log", async || node.log(), |log| log.contains("--join") || log.contains("--peer")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_with_the_same_number_are_named_until_it_is_corrected() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 2, "quorum", &[]);
    cluster.nodes[1].id = 1;
    cluster.nodes.iter_mut().for_each(TestNode::start);
    says(&cluster.nodes[0], "should be node 2, but runs with --node-id 1").await;
    says(&cluster.nodes[1], "has the number 1, too").await;
    cluster.nodes[1].kill();
    cluster.nodes[1].id = 2;
    cluster.nodes[1].start();
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_keeps_its_part_at_a_restart_and_says_so() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &[]);
    cluster.start();
    cluster.newcomer(&scratch, 2, "learner").start();
    cluster.settled().await;
    for (part, command) in [("voter", "add-voter"), ("witness", "remove")] {
        let node = cluster.node(2);
        node.kill();
        *node.args.last_mut().unwrap() = part.to_owned();
        node.start();
        let advice = format!("To make it a {part}, run `mainstay cluster {command} 2`");
        until("a warning", async || node.log(), |log| log.contains("stays a learner") && log.contains(&advice)).await;
        assert_eq!(cluster.settled().await.members[1].part, "learner");
        assert_eq!(cluster.client().status(&cluster.nodes[1].client).await.unwrap().role, "replica");
    }
}
