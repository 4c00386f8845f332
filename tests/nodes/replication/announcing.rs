//! Nodes that listen on all addresses never announce `0.0.0.0`. They use their entry in `--peers`, or ask for `--advertise`.

use crate::support::web::request;
use crate::support::{Cluster, Scratch, TestNode, check_refusal, json, until};

/// Prepares a node to listen on all addresses. Its fields keep the addresses at which the test reaches it.
fn listen_on_all(node: &mut TestNode) {
    node.listens_on_all = true;
    node.args.push("--insecure".to_owned());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_port_has_the_host_of_the_entry_in_peers() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 2, "quorum", &[]);
    cluster.nodes.iter_mut().for_each(listen_on_all);
    cluster.start();
    let primary = cluster.settled().await;
    assert_eq!(Vec::from_iter(primary.members.iter().map(|m| m.client_addr.clone())), cluster.endpoints());
    cluster.nodes[0].attention(&[]).await;

    let view = async || request(&cluster.nodes[0].http, "GET", "/v1/cluster", &[], "").1;
    let url = format!("http://{}", cluster.nodes[1].http);
    let view = until("the URL of the other node", view, |view| view.contains(&url)).await;
    assert!(!view.contains("http://0.0.0.0"), "{view}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_does_not_know_its_address_refuses_to_join() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &[]);
    cluster.start();
    let node = cluster.newcomer(&scratch, 2, "voter");
    listen_on_all(node);
    for host in ["", "0.0.0.0", "::"] {
        node.env = vec![("MAINSTAY__LISTEN__ADVERTISE".to_owned(), host.to_owned())];
        node.spawn();
        assert_eq!(node.ended().code(), Some(2), "{}", node.log());
        assert!(node.log().contains("--advertise"), "{}", node.log());
    }
    let mut founder = TestNode::new(&scratch, 3, &[]);
    listen_on_all(&mut founder);
    founder.args.push(format!("--peers=1={},3={}", node.peer, founder.peer.replace("127.0.0.1", "0.0.0.0")));
    check_refusal(&founder.command().output().unwrap(), "an unspecified entry", 2, &["--advertise", "--peers"]);

    node.args.push("--advertise=127.0.0.1".to_owned());
    node.start();
    assert_eq!(cluster.settled().await.members.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_serves_without_an_address_but_lets_nobody_join() {
    let scratch = Scratch::new();
    let mut cluster = Cluster { nodes: vec![TestNode::new(&scratch, 1, &[])], certificate: None };
    listen_on_all(cluster.node(1));
    cluster.start();
    cluster.client().put("key", "value").await.unwrap();
    let status = cluster.node(1).attention(&[]).await.to_string();
    assert!(!status.contains("0.0.0.0"), "{status}");

    let joiner = cluster.newcomer(&scratch, 2, "voter");
    joiner.start();
    let advice = "restart that node with --advertise";
    let status = async || json(&["status", "--endpoints", &joiner.client], &[0, 3, 8]).to_string();
    until("the reason", status, |status| status.contains(advice)).await;
    assert_eq!(cluster.primary().await.members.len(), 1);

    let first = cluster.node(1);
    first.stop();
    first.args.push("--advertise=127.0.0.1".to_owned());
    first.start();
    assert_eq!(cluster.settled().await.members.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_starts_without_an_address_and_status_warns() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &[]);
    cluster.start();
    cluster.newcomer(&scratch, 2, "voter").start();
    cluster.settled().await;

    let member = cluster.node(2);
    member.stop();
    listen_on_all(member);
    member.start();
    cluster.node(1).attention(&["node 2 listens on all addresses", "--advertise"]).await;
    cluster.settled().await;
    cluster.client().put("key", "value").await.unwrap();

    let member = cluster.node(2);
    member.stop();
    member.args.push("--advertise=127.0.0.1".to_owned());
    member.start();
    cluster.node(1).attention(&[]).await;
}
