//! What etcd's clients and probes expect of every node, besides keys.

use mainstay_client::Write;
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::maintenance_client::MaintenanceClient;
use mainstay_proto::etcd::watch_request::RequestUnion;
use mainstay_proto::etcd::{HashKvRequest, PutRequest, RangeRequest, StatusRequest};
use tonic::Request;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::watch::{Watches, watch};
use super::{bytes, channel, cluster, prefix, url};
use crate::support::web::request;
use crate::support::{Scratch, kill_together, until};

fn with_primary<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_knows_the_writes_of_its_client_and_says_when_it_has_no_primary() {
    let scratch = Scratch::new();
    let mut cluster = cluster(&scratch, 3);
    let replica = cluster.settled().await.node_id % 3 + 1;
    let channel = channel(cluster.node(replica));
    let mut kv = KvClient::new(channel.clone());
    let mut maintenance = MaintenanceClient::new(channel);
    let put = PutRequest { key: bytes("k"), ..Default::default() };
    for round in 0..20 {
        let written = kv.put(put.clone()).await.unwrap().into_inner().header.unwrap().revision;
        let header = match round % 2 {
            0 => maintenance.status(StatusRequest {}).await.unwrap().into_inner().header,
            _ => maintenance.hash_kv(HashKvRequest::default()).await.unwrap().into_inner().header,
        };
        assert!(header.unwrap().revision >= written, "{header:?} after {written}");
    }
    let local = RangeRequest { serializable: true, ..prefix("k") };
    kv.range(with_primary(local.clone())).await.unwrap();
    kill_together(cluster.nodes.iter_mut().filter(|node| node.id != replica));
    let refused =
        until("a refusal", async || kv.clone().range(with_primary(local.clone())).await, Result::is_err).await;
    assert_eq!(refused.unwrap_err().message(), "etcdserver: no leader");
    assert_eq!(kv.put(with_primary(put)).await.unwrap_err().message(), "etcdserver: no leader");
    assert_eq!(kv.range(local).await.unwrap().get_ref().count, 1);
    let port = url(cluster.node(replica)).replace("http://", "");
    assert_eq!(request(&port, "GET", "/readyz/linearizable_read", &[], "").0, 503);
    assert_eq!(request(&port, "GET", "/livez/serializable_read", &[], "").0, 200);
}

#[tokio::test]
async fn the_port_has_health_checks_and_metrics() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let node = &cluster.nodes[0];
    let check =
        async || HealthClient::new(channel(node)).check(HealthCheckRequest::default()).await.unwrap().into_inner();
    until("a healthy node", check, |answer| answer.status() == ServingStatus::Serving).await;
    let (code, metrics) = request(&url(node).replace("http://", ""), "GET", "/metrics", &[], "");
    assert!(code == 200 && metrics.contains("mainstay_requests_total"), "{metrics}");
}

#[tokio::test]
async fn a_native_put_shows_its_lease_and_a_watch_of_the_past_has_the_revision_of_its_event() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let native = cluster.client();
    let lease = native.lease(std::time::Duration::from_secs(600)).await.unwrap();
    let first = native.write(Write::new().put_leased("k", "v", &lease)).await.unwrap().lsn;
    native.put("other", "v").await.unwrap();
    let mut watches = Watches::open(channel(&cluster.nodes[0]), &[]).await.unwrap();
    watches.send(RequestUnion::CreateRequest(watch("k", first))).await;
    assert!(watches.try_next().await.unwrap().created);
    let past = watches.try_next().await.unwrap();
    assert_eq!(past.events[0].kv.as_ref().unwrap().lease.cast_unsigned(), lease.id());
    assert_eq!(past.header.unwrap().revision, first.cast_signed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_keeps_the_log_of_the_history_window() {
    let scratch = Scratch::new();
    let mut cluster = cluster(&scratch, 1);
    let native = cluster.client();
    let first = native.put("quiet", "v").await.unwrap().lsn;
    for n in 0..60 {
        native.put(format!("busy/{n}"), vec![n; 1 << 20]).await.unwrap();
    }
    for _ in 0..3 {
        cluster.node(1).stop();
        cluster.start();
        let mut watches = Watches::open(channel(&cluster.nodes[0]), &[]).await.unwrap();
        watches.send(RequestUnion::CreateRequest(watch("quiet", first))).await;
        assert!(watches.try_next().await.unwrap().created);
        assert_eq!(watches.try_next().await.unwrap().events.len(), 1);
    }
}
