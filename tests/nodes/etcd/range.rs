//! Reads of ranges: order, pages, counts, and the limits of their size.

use mainstay_client::Write;
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::{KeyValue, PutRequest, RangeRequest, RangeResponse};
use prost::Message;

use super::{bytes, channel, cluster, enable, prefix};
use crate::support::{Cluster, Scratch};

#[tokio::test]
async fn filters_and_order_apply_before_the_limit() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let mut kv = KvClient::new(channel(&cluster.nodes[0]));
    for i in 0..50 {
        let key = bytes(format!("k/{}", i * 7 % 19));
        kv.put(PutRequest { key, value: bytes((i * 5 % 11).to_string()), ..Default::default() }).await.unwrap();
    }
    let all = kv.range(prefix("k/")).await.unwrap().into_inner().kvs;
    let filtered = RangeRequest {
        min_mod_revision: all[2].mod_revision,
        max_create_revision: all[2].create_revision,
        ..prefix("k/")
    };
    let passes = |kv: &&KeyValue| {
        kv.mod_revision >= filtered.min_mod_revision && kv.create_revision <= filtered.max_create_revision
    };
    for (sort_target, sort_order) in (0..5).flat_map(|target| (0..3).map(move |order| (target, order))) {
        let mut sorted: Vec<_> = all.iter().filter(passes).cloned().collect();
        assert!((4..19).contains(&sorted.len()), "{}", sorted.len());
        sorted.sort_by(|a, b| {
            let orders = [
                a.key.cmp(&b.key),
                a.version.cmp(&b.version),
                a.create_revision.cmp(&b.create_revision),
                a.mod_revision.cmp(&b.mod_revision),
                a.value.cmp(&b.value),
            ];
            let order = orders[sort_target as usize];
            if sort_order == 2 { order.reverse() } else { order }
        });
        for limit in [1, 2, 3, sorted.len()] {
            let request = RangeRequest { sort_target, sort_order, limit: limit as i64, ..filtered.clone() };
            let found = kv.range(request.clone()).await.unwrap().into_inner();
            assert_eq!(
                (&found.kvs[..], found.more, found.count),
                (&sorted[..limit], limit < sorted.len(), 19),
                "{request:?}"
            );
        }
    }
    let invalid = kv.range(RangeRequest { sort_order: 3, ..prefix("k/") }).await.unwrap_err();
    assert_eq!(invalid.message(), "etcdserver: invalid sort option");
}

#[tokio::test]
async fn each_page_counts_the_rest_at_its_revision() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let native = cluster.client();
    let written = native.write((0..1000).fold(Write::new(), |w, i| w.put(format!("k/{i:03}"), "v"))).await.unwrap();
    let mut kv = KvClient::new(channel(&cluster.nodes[0]));
    let mut request = RangeRequest { limit: 300, revision: written.lsn as i64, ..prefix("k/") };
    for (added, left) in (1..).zip([1000, 700, 400, 100]) {
        let newest = native.put(format!("k/new{added}"), "v").await.unwrap().lsn;
        let now = kv.range(RangeRequest { revision: 0, ..request.clone() }).await.unwrap().into_inner();
        assert_eq!(now.count, left + added);
        let page = kv.range(request.clone()).await.unwrap().into_inner();
        assert_eq!((page.count, page.kvs.len() as i64, page.more), (left, left.min(300), left > 300));
        assert_eq!(page.header.unwrap().revision, newest as i64);
        request.key = bytes([&page.kvs.last().unwrap().key[..], b"\0"].concat());
    }
}

#[tokio::test]
async fn a_very_long_list_is_complete_although_its_pages_count_only_a_part() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    for part in 0..3 {
        let write = (0..40_000).fold(Write::new(), |w, i| w.put(format!("k/{part}/{i}"), ""));
        cluster.client().write(write).await.unwrap();
    }
    let mut kv = KvClient::new(channel(&cluster.nodes[0]));
    assert_eq!(kv.range(RangeRequest { count_only: true, ..prefix("k/") }).await.unwrap().get_ref().count, 120_000);
    let mut request = RangeRequest { limit: 5000, ..prefix("k/") };
    for left in (1..=24).rev().map(|pages| pages * 5000) {
        let page = kv.range(request.clone()).await.unwrap().into_inner();
        assert!(page.count <= left.min(110_000), "{} of {left}", page.count);
        // Kubernetes finds the last page by its count.
        assert_eq!((page.kvs.len(), page.more, page.count > 5000), (5000, left > 5000, left > 5000));
        request.key = bytes([&page.kvs.last().unwrap().key[..], b"\0"].concat());
    }
    let metrics = cluster.client().diagnose(&cluster.nodes[0].client, 0).await.unwrap().metrics;
    assert!(metrics.contains(r#"mainstay_requests_total{operation="scan",result="ok"} 25"#), "{metrics}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
#[cfg_attr(all(target_os = "linux", not(feature = "slow-tests")), ignore = "needs the feature slow-tests")]
async fn a_range_that_exceeds_the_memory_for_an_answer_is_sent_in_parts_by_every_node() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 2, "quorum", &["--set", "storage.memory_limit=64MiB"]);
    cluster.nodes.iter_mut().for_each(enable);
    cluster.start();
    let native = cluster.client();
    for i in 0..40 {
        native.put(format!("k/{i:02}"), vec![i; 1 << 20]).await.unwrap();
    }
    cluster.settled().await;
    let client = |node| KvClient::new(channel(node)).max_decoding_message_size(usize::MAX);
    for node in &cluster.nodes {
        let mut kv = client(node);
        for (limit, keys) in [(0, 40), (39, 39)] {
            let request = RangeRequest { limit, ..prefix("k/") };
            let whole = kv.range(request.clone()).await.unwrap().into_inner();
            assert_eq!((whole.kvs.len(), whole.more, whole.count), (keys, keys < 40, 40));
            assert!((0..).zip(&whole.kvs).all(|(i, kv)| kv.value == vec![i; 1 << 20]));
            let mut parts = kv.range_stream(request).await.unwrap().into_inner();
            let mut merged = RangeResponse::default();
            while let Some(part) = parts.message().await.unwrap() {
                assert!(merged.header.is_none() && part.encoded_len() < 2 << 20);
                merged.merge(&part.range_response.unwrap().encode_to_vec()[..]).unwrap();
            }
            assert!(merged.header.is_some() && RangeResponse { header: whole.header, ..merged } == whole);
        }
        let sorted = kv.range(RangeRequest { sort_target: 3, ..prefix("k/") }).await.unwrap_err();
        assert!(sorted.message().contains("storage.memory_limit"), "{sorted}");
    }
    // Together, these answers have 480 MiB.
    let before = cluster.nodes[0].peak_mib();
    let lists = (0..12).map(|_| async { client(&cluster.nodes[0]).range(prefix("k/")).await.unwrap().get_ref().count });
    assert_eq!(futures::future::join_all(lists).await, [40; 12]);
    let peak = cluster.nodes[0].peak_mib();
    assert!(peak < before + 100, "{before} MiB, then {peak} MiB");
}
