//! Every node answers clients of etcd, also across a failover.

use std::time::Duration;

use mainstay_proto::etcd::cluster_client::ClusterClient;
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::lease_client::LeaseClient;
use mainstay_proto::etcd::{LeaseGrantRequest, LeaseKeepAliveRequest, MemberListRequest, PutRequest, RangeRequest};
use tokio_stream::wrappers::ReceiverStream;

use super::{bytes, channel, cluster, enable, prefix, url};
use crate::support::proxy::{Fault, Proxy};
use crate::support::{Cluster, Scratch, Signal, until};

const NOT_EXECUTED: &str = "there is no connection available";

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_asks_clients_to_repeat_only_writes_that_were_not_executed() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &Proxy::args());
    // The primary needs no etcd port of its own.
    cluster.node(1).start();
    enable(cluster.newcomer(&scratch, 2, "learner"));
    cluster.node(2).start();
    cluster.settled().await;
    let kv = KvClient::new(channel(cluster.node(2)));
    let put = || async { kv.clone().put(PutRequest { key: bytes("k"), ..PutRequest::default() }).await };
    let version = async |serializable| {
        let found = kv.clone().range(RangeRequest { serializable, ..prefix("k") }).await;
        found.ok().map(|found| found.get_ref().kvs.first().map_or(0, |kv| kv.version))
    };
    assert_eq!(put().await.unwrap_err().message(), NOT_EXECUTED);
    assert_eq!(version(true).await, Some(0));

    let proxy = Proxy::start(&cluster.nodes[0].client);
    until("a write", put, |put| !put.as_ref().is_err_and(|e| e.message() == NOT_EXECUTED)).await.unwrap();
    for expected in 2..20 {
        put().await.unwrap();
        assert_eq!(version(true).await, Some(expected), "a node has the writes that it has acknowledged");
    }
    let refused = kv.clone().put(PutRequest::default()).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: key is not provided");

    proxy.set(Fault::HoldResponses);
    let (lost, ()) = tokio::join!(put(), async {
        until("the write", || version(true), |version| *version == Some(20)).await;
        proxy.set(Fault::Reset);
    });
    assert_eq!(lost.unwrap_err().message(), "etcdserver: request timed out");
    proxy.set(Fault::None);
    assert_eq!(until("a read", || version(false), Option::is_some).await, Some(20));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_timeouts_of_one_client_leave_the_forwarded_writes_of_others_alone() {
    let scratch = Scratch::new();
    let mut cluster = cluster(&scratch, 1);
    enable(cluster.newcomer(&scratch, 2, "learner"));
    cluster.node(2).start();
    cluster.settled().await;
    let [patient, hasty] = [(); 2].map(|()| KvClient::new(channel(&cluster.nodes[1])));
    let put = async |kv: &KvClient<_>| kv.clone().put(PutRequest { key: bytes("k"), ..PutRequest::default() }).await;
    until("both connections", async || put(&patient).await.and(put(&hasty).await), Result::is_ok).await.unwrap();

    // The primary then finds all requests together with their resets.
    cluster.nodes[0].signal(Signal::STOP);
    let (written, ()) = tokio::join!(put(&patient), async {
        let calls = (0..100).map(|_| tokio::time::timeout(Duration::from_millis(200), put(&hasty)));
        assert!(futures::future::join_all(calls).await.iter().all(Result::is_err));
        // The replica has seen the resets when it answers the next call of that connection.
        hasty.clone().range(RangeRequest { serializable: true, ..prefix("k") }).await.unwrap();
        cluster.nodes[0].signal(Signal::CONT);
    });
    written.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_of_keep_alives_and_the_list_of_members_outlast_the_primary() {
    let scratch = Scratch::new();
    let mut cluster = cluster(&scratch, 3);
    cluster.settled().await;
    let urls: Vec<_> = cluster.nodes.iter().map(url).collect();
    let mut streams = Vec::new();
    for node in &cluster.nodes {
        let leases = LeaseClient::new(channel(node));
        let grant = || async { leases.clone().lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await };
        let id = until("a lease", grant, Result::is_ok).await.unwrap().get_ref().id;
        let (requests, stream) = tokio::sync::mpsc::channel(2);
        let answers = leases.clone().lease_keep_alive(ReceiverStream::new(stream)).await.unwrap().into_inner();
        streams.push((id, requests, answers));
    }
    for step in ["start", "switchover", "kill"] {
        let primary = cluster.settled().await.node_id;
        match step {
            "switchover" => {
                drop(crate::support::succeed(&["cluster", "switchover", "--endpoints", &cluster.endpoint_list()]))
            }
            "kill" => cluster.node(primary).kill(),
            _ => {}
        }
        cluster.settled().await;
        for (node, (id, requests, answers)) in cluster.nodes.iter().zip(&mut streams).filter(|(n, _)| n.is_running()) {
            for (id, ttl) in [(*id, 600), (12345, 0)] {
                requests.send(LeaseKeepAliveRequest { id }).await.unwrap();
                let answer = answers.message().await.unwrap().unwrap();
                assert_eq!((answer.id, answer.ttl), (id, ttl), "{step}, node {}", node.id);
            }
            let listed = || async {
                let list = ClusterClient::new(channel(node)).member_list(MemberListRequest::default()).await.unwrap();
                list.into_inner().members.into_iter().flat_map(|m| m.client_ur_ls).collect::<Vec<_>>()
            };
            until("the addresses of all members", listed, |listed| *listed == urls).await;
        }
    }
}
