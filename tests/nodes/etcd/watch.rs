//! etcd's watches, with the writes of native clients: those can do what etcd's clients never see otherwise.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_client::{Client, Write};
use mainstay_engine::rng::{OsRng, Rng, SeededRng};
use mainstay_proto::etcd::event::EventType;
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::watch_client::WatchClient;
use mainstay_proto::etcd::watch_create_request::FilterType;
use mainstay_proto::etcd::watch_request::RequestUnion;
use mainstay_proto::etcd::{
    CompactionRequest, Event, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Certificate, Channel, ClientTlsConfig};
use tonic::{Request, Status, Streaming};

use super::{RealEtcd, bytes, channel, cluster, enable, prefix, url};
use crate::support::{Cluster, PATIENCE, Scratch, TestNode, json, kill_together, succeed, until};

pub(super) struct Watches {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watches {
    pub(super) async fn open(channel: Channel, metadata: &[(&'static str, &str)]) -> Result<Self, Status> {
        let (requests, sent) = mpsc::channel(64);
        let mut request = Request::new(ReceiverStream::new(sent));
        for (name, value) in metadata {
            request.metadata_mut().insert(*name, value.parse().unwrap());
        }
        // etcd sends its headers only with the first response, so begin with a watch that it refuses.
        let empty = WatchCreateRequest { key: bytes("b"), range_end: bytes("a"), ..Default::default() };
        requests.send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(empty)) }).await.unwrap();
        let responses =
            WatchClient::new(channel).max_decoding_message_size(64 << 20).watch(request).await?.into_inner();
        let mut watches = Self { requests, responses };
        let refused = watches.try_next().await?;
        assert_eq!(refused.cancel_reason, "mvcc: watcher range is empty");
        Ok(watches)
    }

    async fn at(node: &TestNode) -> Self {
        Self::open(channel(node), &[]).await.unwrap()
    }

    /// If the stream has ended, the next response tells why.
    pub(super) async fn send(&self, request: RequestUnion) {
        let _ = self.requests.send(WatchRequest { request_union: Some(request) }).await;
    }

    pub(super) async fn ask_progress(&self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    }

    pub(super) async fn try_next(&mut self) -> Result<WatchResponse, Status> {
        let next = tokio::time::timeout(PATIENCE, self.responses.message()).await.expect("a response");
        next?.ok_or_else(|| Status::unavailable("the stream has ended"))
    }

    async fn next(&mut self) -> WatchResponse {
        self.try_next().await.unwrap()
    }

    async fn create(&mut self, request: WatchCreateRequest) -> WatchResponse {
        self.send(RequestUnion::CreateRequest(request)).await;
        let response = self.next().await;
        assert!(response.created, "{response:?}");
        response
    }

    /// Returns all responses that come before the answer to a progress request.
    async fn so_far(&mut self) -> Vec<WatchResponse> {
        self.ask_progress().await;
        let mut responses = Vec::new();
        loop {
            match self.next().await {
                progress if progress.watch_id == -1 => return responses,
                response => responses.push(response),
            }
        }
    }

    async fn events_so_far(&mut self) -> Vec<String> {
        self.so_far().await.iter().flat_map(|response| &response.events).map(text).collect()
    }
}

/// Returns a watch of a prefix with previous values.
pub(super) fn watch(keys: &str, start_revision: u64) -> WatchCreateRequest {
    let range = prefix(keys);
    let start_revision = start_revision.cast_signed();
    WatchCreateRequest {
        key: range.key,
        range_end: range.range_end,
        start_revision,
        prev_kv: true,
        ..Default::default()
    }
}

/// Describes an event as `key: previous > new`, with `-` for no value.
fn text(event: &Event) -> String {
    let kv = event.kv.as_ref().unwrap();
    let previous = event.prev_kv.as_ref().map_or(&b"-"[..], |kv| &kv.value);
    let value = if event.r#type() == EventType::Put { &kv.value } else { &b"-"[..] };
    format!("{}: {} > {}", kv.key.escape_ascii(), previous.escape_ascii(), value.escape_ascii())
}

/// Creates and cancels watches. Returns the responses without their headers.
async fn create_and_cancel(channel: Channel) -> Vec<WatchResponse> {
    let mut watches = Watches::open(channel, &[]).await.unwrap();
    let mut responses = Vec::new();
    for watch_id in [0, 1, 0, 1, 7] {
        responses.push(watches.create(WatchCreateRequest { watch_id, ..watch("a", 0) }).await);
    }
    for watch_id in [99, 1] {
        watches.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })).await;
    }
    responses.push(watches.next().await);
    responses.push(watches.create(WatchCreateRequest::default()).await);
    responses.into_iter().map(|response| WatchResponse { header: None, ..response }).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_are_numbered_refused_and_canceled() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let responses = create_and_cancel(channel(&cluster.nodes[0])).await;
    let ids: Vec<_> = responses.iter().map(|response| (response.watch_id, response.canceled)).collect();
    assert_eq!(ids, [(0, false), (1, false), (2, false), (-1, true), (7, false), (1, true), (3, false)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.5"]
async fn etcd_numbers_refuses_and_cancels_watches_in_the_same_way() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let real = RealEtcd::start(&scratch);
    let responses = create_and_cancel(channel(&cluster.nodes[0])).await;
    assert_eq!(responses, create_and_cancel(Channel::from_shared(real.url.clone()).unwrap().connect_lazy()).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_native_write_has_one_event_for_each_key_that_it_changes() {
    let seed = OsRng.next_u64();
    println!("seed {seed}");
    let rng = SeededRng::new(seed);
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let client = cluster.client();
    let mut live = Watches::at(&cluster.nodes[0]).await;
    let middle = |from| WatchCreateRequest { range_end: bytes("k7"), ..watch("k1", from) };
    live.create(middle(0)).await;
    let mut state = BTreeMap::new();
    let mut all = Vec::new();
    for round in 0..150 {
        let before = state.clone();
        let mut write = Write::new();
        for step in 0..=rng.below(6) {
            let [key, end] = [(); 2].map(|()| format!("k{}", rng.below(9)));
            write = match rng.below(4) {
                0 if key < end => {
                    state.retain(|other, _| !(&key..&end).contains(&other));
                    write.delete_range(key, end)
                }
                1 => {
                    state.remove(&key);
                    write.delete(key)
                }
                _ => {
                    state.insert(key.clone(), format!("{round}.{step}"));
                    write.put(key, format!("{round}.{step}"))
                }
            };
        }
        client.write(write).await.unwrap();
        let expected = (1..7).map(|n| format!("k{n}")).filter_map(|key| {
            let [old, new] = [&before, &state].map(|state| state.get(&key).map_or("-", String::as_str));
            (old != new).then(|| format!("{key}: {old} > {new}"))
        });
        let mut events = live.events_so_far().await;
        all.extend(events.clone());
        events.sort();
        assert_eq!(events, expected.collect::<Vec<_>>(), "round {round}");
    }
    for (filter, deletes) in [(FilterType::Noput, true), (FilterType::Nodelete, false)] {
        live.create(WatchCreateRequest { filters: vec![filter.into()], ..middle(1) }).await;
        let expected: Vec<_> = all.iter().filter(|event| event.ends_with('-') == deletes).cloned().collect();
        assert_eq!(live.events_so_far().await, expected, "from the past with {filter:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_key_is_deleted_with_its_previous_value() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let client = cluster.client();
    let mut watches = Watches::at(&cluster.nodes[0]).await;
    watches.create(WatchCreateRequest { filters: vec![FilterType::Noput.into()], ..watch("key", 0) }).await;
    client.write(Write::new().put_ttl("key", "short", Duration::from_millis(300))).await.unwrap();
    // With other writes, the key is invisible already in the revision before its delete.
    let others = async { while client.put("other", "").await.is_ok() {} };
    tokio::select! {
        deleted = watches.next() => assert_eq!(text(&deleted.events[0]), "key: short > -"),
        () = others => panic!("a write failed"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_range_delete_comes_in_fragments_only_if_the_client_allows_them() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let client = cluster.client();
    let keys: Vec<_> = (0..2000).map(|n| format!("k{n:04}")).collect();
    client.write(keys.iter().fold(Write::new(), |write, key| write.put(&**key, [7; 2000]))).await.unwrap();
    let lsn = client.write(Write::new().delete_range("", "z")).await.unwrap().lsn;
    let mut watches = Watches::at(&cluster.nodes[0]).await;
    for (fragment, expected) in [(true, &[true, true, false][..]), (false, &[false])] {
        watches.create(WatchCreateRequest { fragment, ..watch("k", lsn) }).await;
        let responses = watches.so_far().await;
        assert_eq!(responses.iter().map(|response| response.fragment).collect::<Vec<_>>(), expected);
        let events = responses.into_iter().flat_map(|response| response.events);
        assert_eq!(events.map(|event| event.prev_kv.unwrap().key).collect::<Vec<_>>(), keys);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_separates_the_events_of_all_watches_of_a_stream() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let client = cluster.client();
    let mut watches = Watches::at(&cluster.nodes[0]).await;
    let mut written = Vec::new();
    // The client reads only at the end, so the watches fall behind, each by another amount.
    for n in 0..300 {
        written.push(client.put("key", [7; 3000]).await.unwrap().lsn.cast_signed());
        if n % 100 == 0 {
            watches
                .send(RequestUnion::CreateRequest(WatchCreateRequest { progress_notify: true, ..watch("k", 1) }))
                .await;
        }
        watches.ask_progress().await;
    }
    let mut seen: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
    let mut complete = std::collections::BTreeSet::new();
    // Until the stream and each of its three watches have reported the last revision.
    while complete.len() < 4 {
        let WatchResponse { header, watch_id, created, events, .. } = watches.next().await;
        if let Some(last) = events.last() {
            assert_eq!(
                header.unwrap().revision,
                last.kv.as_ref().unwrap().mod_revision,
                "clients resume after the header"
            );
        }
        if created || !events.is_empty() {
            seen.entry(watch_id).or_default().extend(events.into_iter().map(|event| event.kv.unwrap().mod_revision));
            continue;
        }
        let reached = written.partition_point(|revision| *revision <= header.unwrap().revision);
        for (id, seen) in seen.iter().filter(|(id, _)| [-1, **id].contains(&watch_id)) {
            assert_eq!(*seen, written[..reached], "watch {id}");
        }
        complete.extend((reached == written.len()).then_some(watch_id));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_from_a_future_revision_is_silent_until_then() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let client = cluster.client();
    let from = client.put("key", "").await.unwrap().lsn + 20;
    let mut watches = Watches::at(&cluster.nodes[0]).await;
    watches.create(watch("key", from)).await;
    watches.ask_progress().await;
    while client.put("key", "").await.unwrap().lsn < from {}
    let first = watches.next().await;
    let earliest =
        first.events.first().map_or(first.header.unwrap().revision + 1, |e| e.kv.as_ref().unwrap().mod_revision);
    assert!(earliest >= from.cast_signed(), "{first:?}");
}

/// Asserts that a watch cannot start at a revision. Returns the revision that the node names instead.
async fn compacted(watches: &mut Watches, keys: &str, from: u64) -> u64 {
    let created = watches.create(watch(keys, from)).await;
    let canceled = watches.next().await;
    assert!(!created.canceled && canceled.canceled && canceled.events.is_empty(), "{canceled:?}");
    assert!(canceled.watch_id == created.watch_id && canceled.compact_revision > from.cast_signed(), "{canceled:?}");
    canceled.compact_revision.cast_unsigned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revisions_before_a_compaction_or_a_restore_are_compacted() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket()]);
    enable(&mut node);
    node.start();
    let address = node.client.clone();
    let put = |value| json(&["put", "key", value, "--ack", "archived", "--endpoints", &address], &[0])["lsn"].as_u64();
    let [first, kept, undone] = ["1", "2", "3"].map(|value| put(value).unwrap());
    KvClient::new(channel(&node))
        .compact(CompactionRequest { revision: kept.cast_signed(), physical: false })
        .await
        .unwrap();
    let mut watches = Watches::at(&node).await;
    assert_eq!(compacted(&mut watches, "key", first).await, kept);
    watches.create(watch("key", kept)).await;
    assert_eq!(watches.events_so_far().await, ["key: 1 > 2", "key: 2 > 3"]);
    node.stop();

    node.data = scratch.join("restored");
    let data = node.data.to_str().unwrap();
    succeed(&["restore", "--repository", &scratch.bucket(), "--data", data, "--to-lsn", &kept.to_string()]);
    node.args.push("--take-over".to_owned());
    node.start();
    put("4");
    let mut watches = Watches::at(&node).await;
    for from in [kept, kept + 1, undone + 1] {
        let start = compacted(&mut watches, "key", from).await;
        watches.create(watch("key", start)).await;
        assert_eq!(watches.events_so_far().await, ["key: 2 > 4"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn the_log_stays_for_the_history_window_unless_it_is_too_long() {
    for (retained, stays) in [("1GiB", true), ("0", false)] {
        let scratch = Scratch::new();
        let mut node = TestNode::new(&scratch, 1, &[]);
        node.env.push(("MAINSTAY__STORAGE__MEMORY_LIMIT".into(), "64MiB".into()));
        node.env.push(("MAINSTAY__STORAGE__RETAINED_LOG_BYTES".into(), retained.into()));
        enable(&mut node);
        node.start();
        let client = Client::connect([&node.client]).unwrap();
        let first = client.put("key", "1").await.unwrap().lsn;
        for _ in 0..80 {
            client.put("other", vec![7; 1 << 20]).await.unwrap();
        }
        let mut watches = Watches::at(&node).await;
        if stays {
            client.watch(first, "key", first).await.unwrap();
        } else {
            until("the release of the log", || client.watch(first, "key", first), Result::is_err).await.unwrap_err();
            compacted(&mut watches, "other", first).await;
        }
        // A few changes need no log.
        watches.create(watch("key", first)).await;
        assert_eq!(watches.events_so_far().await, ["key: - > 1"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_has_fetched_the_data_serves_watches_from_the_revisions_that_it_can_read() {
    let scratch = Scratch::new();
    let mut cluster = cluster(&scratch, 1);
    let client = cluster.client();
    let first = client.write(Write::new().put("k/a", "1").put("k/b", "1").put("k/c", "1")).await.unwrap().lsn;
    client.delete("k/a").await.unwrap();
    let last =
        client.write(Write::new().put("k/b", "2").delete_range("k/c", "k/d").put("other", "1")).await.unwrap().lsn;
    let replica = cluster.newcomer(&scratch, 2, "learner");
    enable(replica);
    replica.start();
    let read = async || KvClient::new(channel(replica)).range(prefix("k/")).await;
    let read =
        until("a read", read, Result::is_ok).await.unwrap().into_inner().header.unwrap().revision.cast_unsigned();
    let open = async || Watches::open(channel(replica), &[]).await.map(drop);
    until("the copy", open, Result::is_ok).await.unwrap();
    for from in [first, last, read] {
        let mut events = Vec::new();
        for node in &cluster.nodes {
            let mut watches = Watches::at(node).await;
            watches.create(watch("k/", from)).await;
            events.push(watches.so_far().await.into_iter().flat_map(|response| response.events).collect::<Vec<_>>());
        }
        assert_eq!(events[0], events[1], "{from}");
        assert!(from > last || events[1].len() >= 2, "{events:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_majority_ends_streams_that_need_a_leader_and_a_forced_promotion_compacts_the_others() {
    let scratch = Scratch::new();
    let elsewhere = Scratch::new();
    let healthy = cluster(&elsewhere, 1);
    let mut idle = Watches::open(channel(&healthy.nodes[0]), &[("hasleader", "true")]).await.unwrap();
    let mut cluster = cluster(&scratch, 3);
    let survivor = cluster.settled().await.node_id % 3 + 1;
    let mut strict = Watches::open(channel(cluster.node(survivor)), &[("hasleader", "true")]).await.unwrap();
    let mut patient = Watches::at(cluster.node(survivor)).await;
    patient.create(watch("key", 0)).await;
    kill_together(cluster.nodes.iter_mut().filter(|node| node.id != survivor));
    let ended = strict.try_next().await.unwrap_err();
    assert_eq!((ended.code(), ended.message()), (tonic::Code::Unavailable, "etcdserver: no leader"));
    assert!(!idle.create(watch("key", 0)).await.canceled, "a cluster without writes still has its primary");
    let destroyed = (1..=3).filter(|id| *id != survivor).map(|id| id.to_string()).collect::<Vec<_>>().join(",");
    let address = &cluster.node(survivor).client;
    succeed(&["cluster", "promote", "--accept-loss", "--destroyed", &destroyed, "--yes", "--endpoints", address]);
    let canceled = patient.next().await;
    assert!(canceled.canceled && canceled.compact_revision > 1 << 32, "{canceled:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_watches_only_its_prefixes_and_only_while_it_may() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::with_tls(&scratch, 1);
    enable(&mut cluster.nodes[0]);
    cluster.start();
    let admin = cluster.client();
    admin.create_user("app", "read-only", &[b"a/".to_vec(), b"b/".to_vec()], false).await.unwrap();
    let token = admin.create_token("app").await.unwrap();
    let tls = ClientTlsConfig::new()
        .domain_name("node.mainstay.internal")
        .ca_certificate(Certificate::from_pem(std::fs::read(scratch.join("certs/ca.crt")).unwrap()));
    let endpoint = Channel::from_shared(url(&cluster.nodes[0])).unwrap();
    let channel = endpoint.tls_config(tls).unwrap().connect_lazy();
    assert_eq!(Watches::open(channel.clone(), &[]).await.err().unwrap().message(), "etcdserver: user name is empty");
    let mut watches = Watches::open(channel, &[("token", &token.token)]).await.unwrap();
    let denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    for request in [watch("a", 0), WatchCreateRequest { range_end: bytes("\0"), ..watch("b/", 0) }] {
        assert_eq!(watches.create(request).await.cancel_reason, denied);
    }
    watches.create(watch("a/", 0)).await;
    let second = watches.create(watch("b/", 0)).await.watch_id;

    admin.create_user("app", "read-only", &[b"a/".to_vec()], true).await.unwrap();
    admin.put("b/key", "secret").await.unwrap();
    let canceled = watches.next().await;
    assert_eq!((canceled.watch_id, &*canceled.cancel_reason), (second, denied));
    admin.put("a/key", "1").await.unwrap();
    assert_eq!(watches.events_so_far().await, ["a/key: - > 1"]);

    admin.revoke_tokens(&token.id).await.unwrap();
    admin.put("a/key", "secret").await.unwrap();
    assert_eq!(watches.try_next().await.unwrap_err().message(), "etcdserver: invalid auth token");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_of_one_record_get_the_previous_values_of_their_own_keys() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let client = cluster.client();
    let first = client.write(Write::new().put("a", "1").put("b", "2")).await.unwrap().lsn;
    let mut watches = Watches::at(&cluster.nodes[0]).await;
    for key in ["a", "a", "b", "c"] {
        watches.create(watch(key, first + 1)).await;
    }
    watches.create(WatchCreateRequest { prev_kv: false, ..watch("a", first + 1) }).await;
    client.write(Write::new().put("a", "3").put("b", "4").put("c", "5")).await.unwrap();
    let mut events = watches.events_so_far().await;
    events.sort();
    assert_eq!(events, ["a: - > 3", "a: 1 > 3", "a: 1 > 3", "b: 2 > 4", "c: - > 5"]);
}
