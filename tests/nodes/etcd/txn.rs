//! Put, `DeleteRange` and Txn.

use mainstay_client::{Metadata, Write};
use mainstay_proto::etcd::compare::{CompareTarget, TargetUnion};
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::request_op::Request;
use mainstay_proto::etcd::response_op::Response;
use mainstay_proto::etcd::{
    Compare, DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest,
};
use tonic::Status;

use super::{bytes, channel, cluster, prefix};
use crate::support::Scratch;

pub(super) fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: bytes(key), value: bytes(value), ..Default::default() }
}

pub(super) fn delete(start: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: bytes(start), range_end: prefix(start).range_end, prev_kv: false }
}

pub(super) fn ops(requests: impl IntoIterator<Item = Request>) -> Vec<RequestOp> {
    requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect()
}

pub(super) fn then(requests: impl IntoIterator<Item = Request>) -> TxnRequest {
    TxnRequest { success: ops(requests), ..Default::default() }
}

pub(super) fn changed_at(key: &str, revision: i64) -> Vec<Compare> {
    let target_union = Some(TargetUnion::ModRevision(revision));
    vec![Compare { key: bytes(key), target: CompareTarget::Mod.into(), target_union, ..Default::default() }]
}

#[track_caller]
pub(super) fn fails<T: std::fmt::Debug>(answer: Result<T, Status>, text: &str) {
    assert_eq!(answer.unwrap_err().message(), format!("etcdserver: {text}"));
}

fn found(op: &ResponseOp) -> &[KeyValue] {
    let Some(Response::ResponseRange(range)) = &op.response else { panic!("{op:?}") };
    &range.kvs
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_see_earlier_operations_and_comparisons_do_not() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let native = cluster.client();
    let first =
        native.write(Write::new().put("k/b", "").put("k/c", "").put("k/d", "")).await.unwrap().lsn.cast_signed();
    let mut kv = KvClient::new(channel(&cluster.nodes[0]));
    let nested = TxnRequest { compare: changed_at("k/b", first), ..then([Request::RequestPut(put("k/a", "new"))]) };
    let txn = then([
        Request::RequestPut(put("k/b", "changed")),
        Request::RequestDeleteRange(delete("k/c")),
        Request::RequestTxn(nested),
        Request::RequestRange(prefix("k/")),
    ]);
    let done = kv.txn(txn).await.unwrap().into_inner();
    let now = done.header.unwrap().revision;
    let seen = found(&done.responses[3]);
    let numbers: Vec<_> = seen.iter().map(|kv| (kv.key[2], kv.create_revision, kv.mod_revision, kv.version)).collect();
    assert_eq!(numbers, [(b'a', now, now, 1), (b'b', first, now, 2), (b'd', first, first, 1)]);
    assert_eq!(kv.range(prefix("k/")).await.unwrap().get_ref().kvs, seen);
    assert_eq!(native.get("k/b").await.unwrap().unwrap().value, b"changed");

    // An undo continues the history of a key that exists, and creates one that was deleted.
    let none = Metadata::default();
    let undo = Write::new().rewrite("k/b", "", None, &none).rewrite("k/c", "", None, &none);
    let undone = native.write(undo).await.unwrap().lsn.cast_signed();
    let kvs = kv.range(prefix("k/")).await.unwrap().into_inner().kvs;
    assert_eq!([1, 2].map(|n| (kvs[n].create_revision, kvs[n].version)), [(first, 3), (undone, 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_transaction_writes_nothing() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    cluster.client().put("other", "").await.unwrap();
    let mut kv = KvClient::new(channel(&cluster.nodes[0]));
    let many = |n| then((0..n).map(|n| Request::RequestPut(put(&format!("many/{n}"), ""))));
    let future = RangeRequest { revision: i64::MAX, ..prefix("k") };
    for (request, text) in [
        (Request::RequestPut(put("", "")), "key is not provided"),
        (Request::RequestPut(put("k", "")), "duplicate key given in txn request"),
        (Request::RequestTxn(then([Request::RequestDeleteRange(delete("k"))])), "duplicate key given in txn request"),
        (Request::RequestPut(PutRequest { ignore_value: true, ..put("x", "v") }), "value is provided"),
        (Request::RequestPut(PutRequest { ignore_lease: true, lease: 1, ..put("x", "") }), "lease is provided"),
        (Request::RequestPut(PutRequest { ignore_value: true, ..put("x", "") }), "key not found"),
        (Request::RequestPut(PutRequest { lease: 1, ..put("x", "") }), "requested lease not found"),
        (Request::RequestPut(put(&"x".repeat(70_000), "")), "request is too large"),
        (Request::RequestRange(future), "mvcc: required revision is a future revision"),
        (Request::RequestTxn(many(127)), "too many operations in txn request"),
    ] {
        fails(kv.txn(then([Request::RequestPut(put("k", "")), request])).await, text);
    }
    assert_eq!(kv.range(prefix("k")).await.unwrap().get_ref().count, 0);
    kv.txn(many(128)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_updates_of_one_key_lose_nothing() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    cluster.client().put("list", "").await.unwrap();
    let mut kv = KvClient::new(channel(&cluster.nodes[0]));
    let append = |mut kv: KvClient<_>| async move {
        let mut known = KeyValue::default();
        loop {
            let success = ops([Request::RequestPut(put("list", &"x".repeat(known.value.len() + 1)))]);
            let failure = ops([Request::RequestRange(prefix("list"))]);
            let txn = TxnRequest { compare: changed_at("list", known.mod_revision), success, failure };
            let done = kv.txn(txn).await.unwrap().into_inner();
            if done.succeeded {
                return;
            }
            known = found(&done.responses[0])[0].clone();
            // What a transaction returns is committed [I2].
            let committed = RangeRequest { revision: done.header.unwrap().revision, ..prefix("list") };
            assert_eq!(kv.range(committed).await.unwrap().get_ref().kvs[0], known);
        }
    };
    futures::future::join_all((0..20).map(|_| append(kv.clone()))).await;
    let list = kv.range(prefix("list")).await.unwrap().into_inner().kvs.remove(0);
    assert_eq!(list.value.len(), 20);
    assert_eq!(list.version, 21);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_that_a_writer_may_not_read_is_still_deleted_and_counted() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let native = cluster.client();
    for n in 0..52 {
        native.put(format!("k/{n}"), vec![0; 1 << 20]).await.unwrap();
    }
    let mut kv = KvClient::new(channel(&cluster.nodes[0]));
    let count = Request::RequestRange(RangeRequest { count_only: true, ..prefix("k/") });
    let refused = kv.txn(then([count.clone(), Request::RequestPut(put("x", ""))])).await.unwrap_err();
    assert!(refused.message().contains("reads too much"), "{refused}");
    let before = kv.txn(then([count])).await.unwrap().into_inner();
    assert!(matches!(&before.responses[0].response, Some(Response::ResponseRange(r)) if r.count == 52));
    for deleted in [52, 0] {
        let done = kv.delete_range(delete("k/")).await.unwrap().into_inner();
        assert_eq!(done.deleted, deleted);
        assert_eq!(done.header.unwrap().revision, before.header.unwrap().revision + 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_without_writes_returns_small_and_large_answers() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let native = cluster.client();
    let mut kv = KvClient::new(channel(&cluster.nodes[0])).max_decoding_message_size(8 << 20);
    for size in [5 << 10, 100 << 10, 5 << 20] {
        let value = "v".repeat(size);
        native.put("key", value.as_str()).await.unwrap();
        let done = kv.txn(then([Request::RequestRange(prefix("key"))])).await.unwrap().into_inner();
        assert_eq!(found(&done.responses[0])[0].value.len(), size);
    }
}
