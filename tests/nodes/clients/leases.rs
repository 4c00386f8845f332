//! Leases: their keys exist as long as the client that keeps them alive, also across failovers.

use std::time::Duration;

use crate::support::{Cluster, PATIENCE, Scratch, Signal, TestNode, until};
use mainstay_client::{Client, Condition, Write};
use mainstay_proto::v1;
use mainstay_proto::v1::kv_client::KvClient;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_keys_of_a_lease_are_deleted_when_it_ends() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    let lease = client.lease(Duration::from_secs(60)).await.unwrap();
    let long = vec![b'x'; 60_000];
    let write = Write::new().put_leased("a", "1", &lease).put_leased(&long[..], "2", &lease);
    client.write(write.put_leased("taken over", "3", &lease)).await.unwrap();
    client.put("taken over", "4").await.unwrap();
    for n in 0..200 {
        client.write(Write::new().put_leased(format!("many/{n}"), "", &lease)).await.unwrap();
    }
    assert!(lease.is_alive());
    let id = lease.id();
    client.revoke(lease).await.unwrap();
    let mut left = client.scan(mainstay_client::Scan::all()).await.unwrap();
    assert_eq!(left.next().await.unwrap().unwrap().key, b"taken over");
    assert_eq!(left.next().await.unwrap(), None);

    // A client whose lease has ended learns it, and can no longer use the lease.
    let lease = client.lease(Duration::from_secs(1)).await.unwrap();
    assert_ne!(lease.id(), id);
    node.signal(Signal::STOP);
    tokio::time::timeout(PATIENCE, lease.lost()).await.unwrap();
    assert!(!lease.is_alive());
    node.signal(Signal::CONT);
    let late = || client.write(Write::new().put_leased("late", "", &lease));
    let is_gone = |r: &Result<_, mainstay_client::Error>| r.as_ref().is_err_and(|e| e.code() == "LEASE_GONE");
    let _ = until("the end of the lease", late, is_gone).await;
    let gone = || client.get("late");
    let _ = until("the deletion of the key", gone, |found| matches!(found, Ok(None))).await;
}

/// Writes a key with a lease that nobody keeps alive, as a client does that dies.
async fn put_and_die(addr: &str, key: &'static [u8], ttl: Duration) {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{addr}")).unwrap();
    let mut node = KvClient::new(endpoint.connect().await.unwrap());
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap();
    let lease = node.grant_lease(v1::GrantLeaseRequest { ttl_ms, id: 0 }).await.unwrap().into_inner().id;
    let put = v1::Put { key: key.into(), lease, ..Default::default() };
    let operations = vec![v1::Operation { op: Some(v1::operation::Op::Put(put)) }];
    node.write(v1::WriteRequest { operations, ..Default::default() }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_lives_as_long_as_its_client_also_after_a_failover() {
    let ttl = Duration::from_secs(6);
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let lead = cluster.settled().await.node_id;
    let client = cluster.client();
    let lease = client.lease(ttl).await.unwrap();
    let claim = Write::new().put_leased("lock", "me", &lease).condition(Condition::absent("lock"));
    let locked = client.write(claim.clone()).await.unwrap();
    put_and_die(&cluster.node(lead).client, b"dead", ttl).await;
    let _ = cluster.settled().await;
    cluster.node(lead).kill();

    // The new primary finds both leases in its data. One of them ends, and the other one is older.
    let dead = || client.get("dead");
    assert!(dead().await.unwrap().is_some(), "the lease ended too early");
    let _ = until("the end of the dead client's lease", dead, |found| matches!(found, Ok(None))).await;
    let e = client.write(claim).await.unwrap_err();
    assert_eq!(e.current().unwrap().version, Some(locked.lsn), "{e}");
    assert!(lease.is_alive());
    drop(lease);
    let _ = until("the lock to be free", || client.get("lock"), |found| matches!(found, Ok(None))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_can_have_more_keys_than_one_record_deletes() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    let lease = client.lease(Duration::from_secs(600)).await.unwrap();
    let write = (0..10_500u32).fold(Write::new(), |write, n| write.put_leased(n.to_be_bytes(), "", &lease));
    let written = client.write(write).await.unwrap();
    client.revoke(lease).await.unwrap();
    let mut left = client.scan(mainstay_client::Scan::all()).await.unwrap();
    assert_eq!(left.next().await.unwrap(), None);
    assert_eq!(left.lsn(), written.lsn + 2);
}
