//! The services `Lock` and `Election`. The same steps run against a real etcd, if it is installed.

use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::lease_client::LeaseClient;
use mainstay_proto::etcd::v3electionpb::election_client::ElectionClient;
use mainstay_proto::etcd::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use mainstay_proto::etcd::v3lockpb::lock_client::LockClient;
use mainstay_proto::etcd::v3lockpb::{LockRequest, UnlockRequest};
use mainstay_proto::etcd::{LeaseGrantRequest, LeaseRevokeRequest};
use tonic::transport::Channel;

use super::{RealEtcd, bytes, channel, cluster, prefix, url};
use crate::support::web::exchange;
use crate::support::{PATIENCE, Scratch, until};

async fn until_queued(channel: &Channel, queue: &str, clients: i64) {
    let count = || async { KvClient::new(channel.clone()).range(prefix(queue)).await.unwrap().get_ref().count };
    until("the length of the queue", count, |count| *count == clients).await;
}

async fn locks(channel: &Channel) {
    let lock = |lease| {
        let mut locks = LockClient::new(channel.clone());
        tokio::spawn(async move { locks.lock(LockRequest { name: bytes("l"), lease }).await.map(|r| r.into_inner()) })
    };
    let revoke = async |id| LeaseClient::new(channel.clone()).lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
    assert_eq!(lock(99).await.unwrap().unwrap_err().message(), "etcdserver: requested lease not found");
    let key = lock(15).await.unwrap().unwrap().key;
    assert_eq!(key, "l/f");
    let mut waiting = Vec::new();
    for (lease, clients) in [(14, 2), (13, 3), (12, 4), (11, 5)] {
        waiting.push(lock(lease));
        until_queued(channel, "l/", clients).await;
    }
    let [canceled, expired, second, third] = waiting.try_into().unwrap();
    assert_eq!(lock(15).await.unwrap().unwrap().key, key, "the holder gets its lock again");
    canceled.abort();
    revoke(13).await;
    until_queued(channel, "l/", 3).await;

    let unlocked = LockClient::new(channel.clone()).unlock(UnlockRequest { key }).await.unwrap().into_inner();
    assert_eq!(expired.await.unwrap().unwrap_err().message(), "mutex: session is expired");
    assert!(second.await.unwrap().unwrap().header.unwrap().revision >= unlocked.header.unwrap().revision);
    let revoked = revoke(12).await.into_inner();
    assert!(third.await.unwrap().unwrap().header.unwrap().revision >= revoked.header.unwrap().revision);
}

async fn elections(channel: &Channel) {
    let mut elections = ElectionClient::new(channel.clone());
    let campaign = |lease, value| {
        let mut elections = ElectionClient::new(channel.clone());
        let request = CampaignRequest { name: bytes("e"), lease, value: bytes(value) };
        tokio::spawn(async move { elections.campaign(request).await.unwrap().into_inner().leader })
    };
    let name = LeaderRequest { name: bytes("e") };
    assert_eq!(elections.leader(name.clone()).await.unwrap_err().message(), "election: no leader");
    let leader = campaign(15, "first").await.unwrap();
    let mut observed = elections.observe(name.clone()).await.unwrap().into_inner();
    let mut next = async || observed.message().await.unwrap().unwrap().kv.unwrap().value;
    assert_eq!(next().await, "first");
    let second = campaign(14, "second");
    until_queued(channel, "e/", 2).await;
    let proclaim = ProclaimRequest { leader: leader.clone(), value: bytes("still first") };
    elections.proclaim(proclaim.clone()).await.unwrap();
    assert_eq!(next().await, "still first");
    assert!(!second.is_finished());
    elections.resign(ResignRequest { leader }).await.unwrap();
    assert_eq!(next().await, "second");
    assert_eq!(elections.leader(name).await.unwrap().into_inner().kv.unwrap().key, second.await.unwrap().unwrap().key);
    assert_eq!(elections.proclaim(proclaim).await.unwrap_err().message(), "election: not leader");
}

async fn take_turns(channel: Channel) {
    for id in 11..=15 {
        LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { id, ttl: 3600 }).await.unwrap();
    }
    tokio::time::timeout(PATIENCE, locks(&channel)).await.unwrap();
    tokio::time::timeout(PATIENCE, elections(&channel)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_a_replica_take_turns_in_the_order_of_their_calls() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 2);
    let primary = cluster.settled().await.node_id;
    take_turns(channel(cluster.nodes.iter().find(|node| node.id != primary).unwrap())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.5"]
async fn clients_of_a_real_etcd_take_the_same_turns() {
    let scratch = Scratch::new();
    let etcd = RealEtcd::start(&scratch);
    take_turns(Channel::from_shared(etcd.url.clone()).unwrap().connect_lazy()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_that_outlasts_its_deadline_ends_with_deadline_exceeded() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let channel = channel(&cluster.nodes[0]);
    for id in [1, 2] {
        LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { id, ttl: 3600 }).await.unwrap();
    }
    LockClient::new(channel).lock(LockRequest { name: bytes("l"), lease: 1 }).await.unwrap();
    // A channel of tonic has its own timer for this header. The gateway does not, so only the node can end the call.
    let address = url(&cluster.nodes[0]).replace("http://", "");
    let body = r#"{"name": "bA==", "lease": 2}"#;
    let (_, headers, _) = exchange(&address, "POST", "/v3/lock/lock", &["grpc-timeout: 100m"], body.as_bytes());
    assert!(headers.contains("grpc-status: 4\n"), "{headers}");
}
