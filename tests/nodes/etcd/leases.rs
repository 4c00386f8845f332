//! The service `Lease`.

use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::lease_client::LeaseClient;
use mainstay_proto::etcd::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseStatus,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest,
};

use super::txn::{fails, put};
use super::{channel, cluster, prefix};
use crate::support::{Scratch, until};

const TTL_MAX: i64 = 9_000_000_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_survives_a_restart_and_ends_with_its_keys_in_one_revision() {
    let scratch = Scratch::new();
    let mut cluster = cluster(&scratch, 1);
    cluster.settled().await;
    let mut kv = KvClient::new(channel(&cluster.nodes[0]));
    let mut leases = LeaseClient::new(channel(&cluster.nodes[0]));
    let id = -7;
    fails(leases.lease_grant(LeaseGrantRequest { id, ttl: TTL_MAX + 1 }).await, "too large lease TTL");
    leases.lease_grant(LeaseGrantRequest { id, ttl: TTL_MAX }).await.unwrap();
    fails(leases.lease_grant(LeaseGrantRequest { id, ttl: 5 }).await, "lease already exists");
    for key in ["k/a", "k/b", "k/c"] {
        kv.put(PutRequest { lease: id, ..put(key, "") }).await.unwrap();
    }
    kv.put(PutRequest { ignore_lease: true, ..put("k/b", "keeps the lease") }).await.unwrap();
    kv.put(put("k/c", "leaves the lease")).await.unwrap();

    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.settled().await;
    let mut kv = KvClient::new(channel(&cluster.nodes[0]));
    let mut leases = LeaseClient::new(channel(&cluster.nodes[0]));
    let describe = LeaseTimeToLiveRequest { id, keys: true };
    let state = leases.lease_time_to_live(describe).await.unwrap().into_inner();
    assert_eq!(state.keys, ["k/a", "k/b"]);
    assert!(state.granted_ttl == TTL_MAX && (TTL_MAX - 600..=TTL_MAX).contains(&state.ttl), "{state:?}");
    assert_eq!(leases.lease_leases(LeaseLeasesRequest {}).await.unwrap().get_ref().leases, [LeaseStatus { id }]);
    let requests = futures::stream::iter([99, id].map(|id| LeaseKeepAliveRequest { id }));
    let mut renewed = leases.lease_keep_alive(requests).await.unwrap().into_inner();
    for ttl in [Some(0), Some(TTL_MAX), None] {
        assert_eq!(renewed.message().await.unwrap().map(|answer| answer.ttl), ttl);
    }

    let ended = leases.lease_revoke(LeaseRevokeRequest { id }).await.unwrap().into_inner().header.unwrap().revision;
    for (revision, count) in [(ended - 1, 3), (ended, 1)] {
        assert_eq!(kv.range(RangeRequest { revision, ..prefix("k/") }).await.unwrap().get_ref().count, count);
    }
    fails(leases.lease_revoke(LeaseRevokeRequest { id }).await, "requested lease not found");
    assert_eq!(leases.lease_time_to_live(describe).await.unwrap().get_ref().ttl, -1);

    // The ID is free again, and the new lease has its own time to live.
    assert_eq!(leases.lease_grant(LeaseGrantRequest { id, ttl: 0 }).await.unwrap().get_ref().ttl, 2);
    let ttl = || async { leases.clone().lease_time_to_live(describe).await.unwrap().get_ref().ttl };
    until("the end of the lease", ttl, |ttl| *ttl == -1).await;
}
