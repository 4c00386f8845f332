//! A cluster that is joining has a mix of its old data and that of the group. No client may learn anything from it.

use std::time::Duration;

use mainstay_client::{Client, Condition, Metadata, Write};
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::request_op::Request;
use mainstay_proto::etcd::{DeleteRangeRequest, RequestOp, TxnRequest};

use super::{Region, data, link};
use crate::etcd;
use crate::support::proxy::Proxy;
use crate::support::web::{http, request};
use crate::support::{Cluster, succeed};

/// Returns a proxy that passes on the two calls of a join. It refuses the link's call after them, so the join never ends.
fn only_for_the_join(node: &str) -> Proxy {
    let proxy = Proxy::before(node);
    let mut calls = 0..2;
    proxy.admit(move |_| calls.next().is_some());
    proxy
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_cluster_answers_no_write_from_its_old_data() {
    let eu = Region::single("eu").await;
    let us = Region::start("us", |scratch| {
        let mut cluster = Cluster::new(scratch, 1, "quorum", &[crate::support::OPEN]);
        cluster.nodes.iter_mut().for_each(etcd::enable);
        cluster
    })
    .await;
    us.client.put("old", "text").await.unwrap();
    let node = &us.cluster.nodes[0];
    let increment = || request(&http(node), "POST", "/v1/kv/n?increment=5", &["idempotency-key: once"], "");
    let first = increment();
    assert_eq!(first.0, 200, "{first:?}");
    let mut invitation = eu.invite().await;
    let proxy = only_for_the_join(&eu.cluster.nodes[0].client);
    invitation.contact.as_mut().unwrap().addresses = vec![proxy.addr.clone()];
    us.join(&invitation, true).await.unwrap();
    assert!(us.list().await.joining);

    let hasty = Client::builder().endpoints([&node.client]).no_retries().connect().unwrap();
    // The last two would fail because of the old value, and so change nothing.
    let put = || Write::new().put("new", "value");
    for write in [put(), put().condition(Condition::absent("old")), Write::new().increment("old", 1)] {
        let error = hasty.write(write).await.unwrap_err();
        assert!(error.code() == "NOT_READY" && error.to_string().contains("is joining"), "{error}");
    }
    // Neither would this, and it would return the old value.
    let delete = DeleteRangeRequest { key: etcd::bytes("none"), ..Default::default() };
    let requests = [Request::RequestDeleteRange(delete), Request::RequestRange(etcd::prefix("old"))];
    let success = requests.map(|request| RequestOp { request: Some(request) }).into();
    let answer = KvClient::new(etcd::channel(node)).txn(TxnRequest { success, ..Default::default() }).await;
    assert_eq!(answer.unwrap_err().code(), tonic::Code::Unavailable);

    // A repeated write gets its first answer.
    assert_eq!(increment(), first);
    // Users and leases are no data of the group.
    us.client.create_user("app", "read-only", &[], false).await.unwrap();
    us.client.lease(Duration::from_secs(60)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metadata_that_leaves_no_room_for_a_stamp_does_not_stop_a_join() {
    let eu = Region::single("eu").await;
    let us = Region::single("us").await;
    // A field with the tag 40 and 4,090 bytes.
    let metadata = Metadata { lease: 0, fields: [&[40, 0xfa, 0x1f][..], &[b'm'; 4090]].concat() };
    eu.client.write(Write::new().rewrite("large", "value", None, &metadata)).await.unwrap();
    link(&eu, &us).await;
    us.has(&data(&[("large", "value")])).await;
    assert!(us.cluster.nodes[0].log().contains("without their metadata"));
    assert_eq!(eu.compare(&us).await, 0);
    assert!(succeed(&["export", "--endpoints", &eu.cluster.endpoint_list()]).contains("metadata_base64"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unused_invitation_does_not_limit_range_deletes() {
    let eu = Region::single("eu").await;
    eu.client.write((0..10_001).fold(Write::new(), |write, n| write.put(format!("key/{n}"), ""))).await.unwrap();
    eu.invite().await;
    eu.client.write(Write::new().delete_range("key/", "key0")).await.unwrap();
    eu.has(&data(&[])).await;
}
