//! The pipeline, as a client in another language uses it: numbered requests and replies on one stream.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::support::{Cluster, PATIENCE, Scratch, Signal, TestNode, until};
use mainstay_client::Client;
use mainstay_proto::v1;
use mainstay_proto::v1::admin_client::AdminClient;
use mainstay_proto::v1::kv_client::KvClient;
use mainstay_proto::v1::operation::Op;
use mainstay_proto::v1::reply::Reply;
use mainstay_proto::v1::request::Request;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

async fn connect(node: &str) -> Channel {
    Endpoint::from_shared(format!("http://{node}")).unwrap().connect().await.unwrap()
}

struct Pipeline {
    requests: mpsc::Sender<v1::Requests>,
    replies: Streaming<v1::Replies>,
    received: VecDeque<v1::Reply>,
}

impl Pipeline {
    async fn open(node: &str) -> Self {
        let (requests, stream) = mpsc::channel(16);
        let mut kv = KvClient::new(connect(node).await);
        let replies = kv.pipeline(ReceiverStream::new(stream)).await.unwrap().into_inner();
        Self { requests, replies, received: VecDeque::new() }
    }

    /// Sends requests in one message. Their numbers start at `first`.
    async fn send(&self, first: u64, timeout_ms: u64, requests: impl IntoIterator<Item = Request>) {
        let number = |(number, request)| v1::Request { number, timeout_ms, request: Some(request) };
        let requests = (first..).zip(requests).map(number).collect();
        self.requests.send(v1::Requests { requests }).await.unwrap();
    }

    async fn next(&mut self) -> (u64, Reply) {
        while self.received.is_empty() {
            let message = tokio::time::timeout(PATIENCE, self.replies.message()).await.expect("no reply").unwrap();
            self.received.extend(message.expect("the node ended the stream").replies);
        }
        let reply = self.received.pop_front().unwrap();
        (reply.number, reply.reply.unwrap())
    }

    /// Returns the next `n` replies by number.
    async fn take(&mut self, n: usize) -> BTreeMap<u64, Reply> {
        let mut all = BTreeMap::new();
        for _ in 0..n {
            let (number, reply) = self.next().await;
            assert!(all.insert(number, reply).is_none(), "two replies to request {number}");
        }
        all
    }
}

fn put(key: &[u8], value: &[u8]) -> Request {
    let put = v1::Put { key: key.to_vec().into(), value: value.to_vec().into(), ..Default::default() };
    let operations = vec![v1::Operation { op: Some(Op::Put(put)) }];
    Request::Write(v1::WriteRequest { operations, ..Default::default() })
}

fn get(key: &[u8]) -> Request {
    Request::Get(v1::GetRequest { keys: vec![key.to_vec().into()], ..Default::default() })
}

/// Returns the code and the class of an error.
fn error(reply: &Reply) -> (&str, &str) {
    let Reply::Error(e) = reply else { panic!("not an error: {reply:?}") };
    assert!(!e.message.is_empty());
    (&e.code, &e.class)
}

fn started(scratch: &Scratch, args: &[&str]) -> TestNode {
    let mut node = TestNode::new(scratch, 1, args);
    node.start();
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_of_a_message_gets_its_own_result() {
    let scratch = Scratch::new();
    let mut node = started(&scratch, &[]);
    let mut pipeline = Pipeline::open(&node.client).await;
    pipeline.send(1, 0, (0..1000).map(|i| put(format!("k{i}").as_bytes(), b"v"))).await;
    let written = pipeline.take(1000).await;
    let lsn = |r: &Reply| if let Reply::Write(w) = r { w.lsn } else { panic!("{r:?}") };
    assert!(written.values().map(lsn).is_sorted(), "the writes of a message are in the log in their order");

    let missed =
        v1::Condition { key: b"k1"[..].into(), expect: Some(v1::condition::Expect::Exists(false)), range: None };
    let Request::Write(conditional) = put(b"k1", b"new") else { panic!() };
    let requests = [
        get(b"k1"),
        Request::Write(v1::WriteRequest { conditions: vec![missed], ..conditional }),
        put(&[b'k'; 70_000], b"v"),
        Request::Write(v1::WriteRequest::default()),
        get(b"no such key"),
        put(b"last", b"v"),
    ];
    pipeline.send(1, 0, requests).await;
    let all = pipeline.take(6).await;
    let found = |r: &Reply| if let Reply::Get(g) = r { g.found.clone() } else { panic!("{r:?}") };
    assert_eq!((found(&all[&1])[0].value.as_ref(), found(&all[&5]).len()), (&b"v"[..], 0));
    assert_eq!(error(&all[&2]), ("CONDITION_FAILED", "never_retry"));
    assert_eq!(error(&all[&3]), ("LIMIT", "never_retry"));
    assert_eq!(error(&all[&4]), ("BAD_REQUEST", "never_retry"));
    assert!(lsn(&all[&6]) > lsn(&written[&1000]));

    // A stopping node ends the stream after the last reply.
    node.stop();
    assert!(pipeline.replies.message().await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_attempt_that_arrives_after_the_refusal_of_a_later_one_is_not_executed() {
    let scratch = Scratch::new();
    let mut node = started(&scratch, &[]);
    let client = Client::connect([&node.client]).unwrap();
    let Request::Write(lock) = put(b"lock", b"mine") else { panic!() };
    let absent =
        v1::Condition { key: b"lock"[..].into(), expect: Some(v1::condition::Expect::Exists(false)), range: None };
    let lock = v1::WriteRequest { conditions: vec![absent], session: 7, sequence: 1, ..lock };
    let attempt = async |node: &TestNode, unanswered| {
        let mut pipeline = Pipeline::open(&node.client).await;
        pipeline.send(1, 0, [Request::Write(v1::WriteRequest { unanswered, ..lock.clone() })]).await;
        pipeline.next().await.1
    };
    client.put("lock", "theirs").await.unwrap();
    assert_eq!(error(&attempt(&node, 2).await), ("CONDITION_FAILED", "never_retry"));
    node.kill();
    node.start();
    client.delete("lock").await.unwrap();
    for delayed in [0, 1] {
        assert_eq!(error(&attempt(&node, delayed).await), ("BAD_REQUEST", "never_retry"));
    }
    assert_eq!(client.get("lock").await.unwrap(), None);

    // A client that has missed the refusal tries again. From then on, all attempts have its result.
    for unanswered in [3, 0] {
        let Reply::Write(written) = attempt(&node, unanswered).await else { panic!("{unanswered} was refused") };
        assert_eq!(client.get("lock").await.unwrap().unwrap().version, written.lsn);
    }
}

/// Makes sure that nothing can be archived any more.
fn stop_archive(scratch: &Scratch) {
    let bucket = scratch.join("bucket");
    while std::fs::write(&bucket, "").is_err() {
        // This can fail while the node writes to the bucket.
        let _ = std::fs::remove_dir_all(&bucket);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_request_does_not_hold_up_the_others() {
    let scratch = Scratch::new();
    let node = started(&scratch, &["--repository", &scratch.bucket()]);
    stop_archive(&scratch);
    let mut pipeline = Pipeline::open(&node.client).await;
    let Request::Write(archived) = put(b"slow", b"v") else { panic!() };
    let archived = Request::Write(v1::WriteRequest { ack: v1::Ack::Archived.into(), ..archived });
    pipeline.send(1, 3_600_000, [archived.clone(), put(b"quick", b"v"), get(b"quick")]).await;
    let all = pipeline.take(2).await;
    assert_eq!(all.keys().collect::<Vec<_>>(), [&2, &3]);

    // Writes that wait for the archive have a limit of their own, so that the others can go on.
    let mut many = Vec::new();
    for _ in 0..2 {
        let pipeline = Pipeline::open(&node.client).await;
        pipeline.send(1, 3_600_000, vec![archived.clone(); 4000]).await;
        many.push(pipeline);
    }
    // The node may read the second stream first.
    let first = futures::future::select_all(many.iter_mut().map(|pipeline| Box::pin(pipeline.next())));
    let ((_, reply), ..) = first.await;
    assert_eq!(error(&reply), ("OVERLOADED", "not_executed"));
    pipeline.send(4, 0, [put(b"quick", b"v2")]).await;
    assert!(matches!(pipeline.next().await, (4, Reply::Write(_))));
}

/// Once a write is committed, it no longer counts towards the limits for the size of writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_writes_that_wait_for_the_archive_do_not_hold_up_others() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket()]);
    // With this limit, a node accepts 64 MiB of writes that are not committed.
    node.env.push(("MAINSTAY__STORAGE__MEMORY_LIMIT".into(), "64MiB".into()));
    node.start();
    stop_archive(&scratch);
    let mut pipeline = Pipeline::open(&node.client).await;
    for round in 0..10 {
        let Request::Write(large) = put(b"large", &vec![7; 8 << 20]) else { panic!() };
        let archived = Request::Write(v1::WriteRequest { ack: v1::Ack::Archived.into(), ..large });
        pipeline.send(1, 3_600_000, [archived]).await;
        pipeline.send(2, 0, [put(b"small", b"v")]).await;
        assert!(matches!(pipeline.next().await, (2, Reply::Write(_))), "round {round}");
        pipeline.send(3, 0, [get(b"small")]).await;
        assert!(matches!(pipeline.next().await, (3, Reply::Get(_))), "round {round}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_rejects_writes_while_too_many_are_not_committed() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    for node in &mut cluster.nodes {
        // With this limit, a node accepts 4096 small writes that are not committed.
        node.env.push(("MAINSTAY__STORAGE__MEMORY_LIMIT".into(), "64MiB".into()));
    }
    cluster.start();
    let flood = || async {
        let primary = cluster.settled().await.node_id;
        let (lead, others): (Vec<_>, Vec<_>) = cluster.nodes.iter().partition(|n| n.id == primary);
        let mut streams = [Pipeline::open(&lead[0].client).await, Pipeline::open(&lead[0].client).await];
        others.iter().for_each(|n| n.signal(Signal::STOP));
        for stream in &streams {
            stream.send(1, 0, (0..4000).map(|_| put(b"k", b"v"))).await;
        }
        let first = futures::future::select_all(streams.iter_mut().map(|stream| Box::pin(stream.next())));
        let ((_, reply), ..) = first.await;
        others.iter().for_each(|n| n.signal(Signal::CONT));
        reply
    };
    // If the machine is slow, the primary gives up before it has received all writes.
    let is_rejected = |reply: &Reply| matches!(reply, Reply::Error(e) if e.code == "OVERLOADED");
    assert_eq!(error(&until("a rejected write", flood, is_rejected).await).1, "not_executed");
}

/// The replies to large reads hold up a late one, because the client does not take them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_is_not_executed_after_its_deadline() {
    let scratch = Scratch::new();
    let node = started(&scratch, &[]);
    let client = Client::connect([&node.client]).unwrap();
    client.put("large", vec![7; 1 << 20]).await.unwrap();
    let late = || async {
        let mut pipeline = Pipeline::open(&node.client).await;
        pipeline.send(1, 0, (0..20).map(|_| get(b"large"))).await;
        pipeline.send(21, 1, [get(b"large")]).await;
        // Meanwhile, the deadline usually passes.
        client.put("other", "v").await.unwrap();
        pipeline.take(21).await.remove(&21).unwrap()
    };
    let is_late = |reply: &Reply| matches!(reply, Reply::Error(e) if e.message.contains("timeout expired"));
    assert_eq!(error(&until("a read that is late", late, is_late).await), ("NOT_READY", "not_executed"));
}

/// Stops a replica and asks it to become the primary, so that writes wait until the primary gives up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_is_not_executed_after_its_deadline() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let client = cluster.client();
    let is_late = |reply: &Option<Reply>| matches!(reply, Some(Reply::Error(e)) if e.message.contains("timeout expired") && e.class == "not_executed");
    let late = until(
        "a write that waits until its deadline",
        || async {
            let primary = cluster.settled().await;
            let lead = &cluster.nodes[usize::try_from(primary.node_id).unwrap() - 1];
            let other = cluster.nodes.iter().find(|n| n.id != lead.id).unwrap();
            let mut pipeline = Pipeline::open(&lead.client).await;
            let mut admin = AdminClient::new(connect(&lead.client).await);
            client.delete("late").await.unwrap();
            other.signal(Signal::STOP);
            // The stopped replica does not have this write, so it cannot take over.
            client.put("other", "v").await.unwrap();
            let switching = admin.switch_over(v1::SwitchOverRequest { to: other.id });
            let writing = async {
                tokio::time::sleep(Duration::from_millis(50)).await;
                pipeline.send(1, 1, [put(b"late", b"v")]).await;
                pipeline.next().await.1
            };
            let (switched, reply) = tokio::join!(switching, writing);
            other.signal(Signal::CONT);
            // Otherwise, the primary did not wait for the replica.
            switched.is_err_and(|e| e.to_string().contains("did not catch up")).then_some(reply)
        },
        is_late,
    );
    late.await;
    assert_eq!(client.get("late").await.unwrap(), None);
}

/// Without a limit, the unread replies would need more and more memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_reads_few_requests_of_a_client_that_takes_no_replies() {
    let scratch = Scratch::new();
    let node = started(&scratch, &[]);
    let client = Client::connect([&node.client]).unwrap();
    client.put("large", vec![7; 1 << 20]).await.unwrap();
    let mut pipeline = Pipeline::open(&node.client).await;
    // The node executes the reads of a message in order, and the large replies hold up all others. Some large ones fit into
    // the buffers of the connection, and then no longer count. So the small reads alone reach the limit.
    let reads = (0..90 + 4096).map(|i| get(if i < 90 { b"large" } else { b"other" }));
    pipeline.send(1, 0, [put(b"first", b"v")]).await;
    pipeline.send(2, 0, reads).await;
    pipeline.send(2 + 90 + 4096, 0, [put(b"too many", b"v")]).await;
    until("the first write", || async { client.get("first").await.unwrap() }, Option::is_some).await;
    for _ in 0..50 {
        client.put("k", "v").await.unwrap();
    }
    assert_eq!(client.get("too many").await.unwrap(), None);
    pipeline.take(2 + 90 + 4096).await;
    assert!(client.get("too many").await.unwrap().is_some());
}

/// Writes count towards a limit of the node until they are committed, not until the client takes the replies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_takes_no_replies_does_not_stop_the_writes_of_others() {
    let scratch = Scratch::new();
    let node = started(&scratch, &[]);
    let client = Client::connect([&node.client]).unwrap();
    client.put("large", vec![7; 1 << 20]).await.unwrap();
    let mut stuck = Vec::new();
    for _ in 0..5 {
        let pipeline = Pipeline::open(&node.client).await;
        // The reads wait until the replies are taken, which can be later than the default timeout.
        let timeout_ms = 2000 * PATIENCE.as_secs();
        pipeline.send(1, timeout_ms, (0..90).map(|_| get(b"large"))).await;
        pipeline.send(91, timeout_ms, (0..4000).map(|i| put(format!("k{i}").as_bytes(), b"v"))).await;
        stuck.push(pipeline);
    }
    let newest = || async { client.get("k3999").await.unwrap().map(|e| e.version) };
    // All 20,000 writes were executed, although no reply was taken. The node admits 16,384 at a time.
    until("the writes", newest, |version| version.is_some_and(|v| v > 20_000)).await;
    client.put("k", "v").await.unwrap();
    for mut pipeline in stuck {
        let all = pipeline.take(4090).await;
        assert_eq!(all.values().find(|r| matches!(r, Reply::Error(_))), None);
    }
}
