//! Tests that no request of a stream waits for the others.

use std::collections::BTreeSet;

use super::reads::STREAM_DISK_READS_MAX;
use super::*;
use crate::access::{AccessGate, AccountManager, Credential};
use crate::service::testing::{COLD_KEYS, HOT, TestService, cold, soon, until_held};

/// The number of the only put.
const PUT: u64 = 0;

struct Client {
    requests: mpsc::Sender<Result<v1::Requests, Status>>,
    replies: mpsc::Receiver<Result<v1::Replies, Status>>,
}

impl Client {
    /// Opens a stream. Returns the client, and the task that serves the stream.
    fn connect(node: &TestService) -> (Self, impl Future<Output = ()> + use<>) {
        let gate =
            AccessGate::new(AccountManager::new(node.service.clone()), &node.config, None, node.host.env.clone());
        let ((requests, arrived), (sent, replies)) = (mpsc::channel(1000), mpsc::channel(MESSAGES_MAX));
        let pipeline = Pipeline::new(node.service.clone(), gate.authenticate(Credential::None, None, "test"), sent);
        (Self { requests, replies }, pipeline.run(ReceiverStream::new(arrived)))
    }

    fn send(&self, requests: impl IntoIterator<Item = (u64, Kind)>) {
        let request = |(number, kind)| v1::Request { number, timeout_ms: 120_000, request: Some(kind) };
        self.requests.try_send(Ok(v1::Requests { requests: requests.into_iter().map(request).collect() })).unwrap();
    }

    /// Takes messages until they have this many replies, which must be successes. Returns their numbers.
    async fn take(&mut self, count: u64) -> BTreeSet<u64> {
        let mut numbers = BTreeSet::new();
        while (numbers.len() as u64) < count {
            for reply in soon("a reply", self.replies.recv()).await.unwrap().unwrap().replies {
                let is_found = matches!(&reply.reply, Some(Answer::Get(get)) if get.found.len() == 1);
                assert!(is_found || matches!(reply.reply, Some(Answer::Write(_))), "{reply:?}");
                assert!(numbers.insert(reply.number), "a second {reply:?}");
            }
        }
        numbers
    }
}

fn get(number: u64, key: &str) -> (u64, Kind) {
    (number, Kind::Get(v1::GetRequest { keys: vec![key.to_owned().into()], ..Default::default() }))
}

fn put() -> (u64, Kind) {
    let op = Some(v1::operation::Op::Put(v1::Put { key: "new".into(), ..Default::default() }));
    (PUT, Kind::Write(v1::WriteRequest { operations: vec![v1::Operation { op }], ..Default::default() }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reply_to_a_put_is_in_the_next_message_and_is_timed_until_it_is_sent() {
    const EARLIER: u64 = 8;
    let node = TestService::start().await;
    let (mut client, task) = Client::connect(&node);
    // The test polls the task itself, so the order of all steps is fixed.
    let mut task = pin!(tokio::task::unconstrained(task));
    let mut work = || (0..2 * EARLIER).for_each(|_| assert!(task.as_mut().now_or_never().is_none()));
    (1..=EARLIER).for_each(|number| client.send([get(number, HOT)]));
    client.send([put()]);
    work();
    let settled = ReadOptions { settled: true, ..ReadOptions::default() };
    assert_eq!(node.service.get(&["new"], settled).await.unwrap().entries.len(), 1);
    work();
    let timed = || node.service.metrics().durations(Call::Write) != Default::default();
    assert!(!timed(), "the reply is not sent yet");
    // The stream was full before the put.
    client.take(MESSAGES_MAX as u64).await;
    client.send([get(EARLIER + 1, HOT)]);
    work();
    assert!(client.take(1).await.contains(&PUT));
    assert!(timed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gets_wait_for_the_disk_together_while_the_other_requests_are_answered() {
    let node = TestService::start().await;
    let (mut client, task) = Client::connect(&node);
    let task = tokio::spawn(task);
    let stall = node.fs.stall_reads();
    client.send((1..COLD_KEYS).map(|number| get(number, &cold(number))).chain([get(COLD_KEYS, HOT)]));
    until_held(&stall, STREAM_DISK_READS_MAX).await;
    client.send([put()]);
    assert_eq!(client.take(2).await, [PUT, COLD_KEYS].into());
    assert_eq!(stall.waiting() as usize, STREAM_DISK_READS_MAX, "other streams need threads, too");
    drop(stall);
    assert_eq!(client.take(COLD_KEYS - 1).await, (1..COLD_KEYS).collect());
    drop(client.requests);
    soon("the end of the stream", task).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_get_that_waits_for_the_disk_is_kept_with_its_key() {
    let node = TestService::start().await;
    let (mut client, task) = Client::connect(&node);
    let _task = tokio::spawn(task);
    let stall = node.fs.stall_reads();
    client.send([get(1, &cold(1))]);
    until_held(&stall, 1).await;
    // This is the duration of the get.
    tokio::time::sleep(Duration::from_millis(20)).await;
    drop(stall);
    client.take(1).await;
    let traffic = node.service.report_traffic("/".into(), 0).await.unwrap();
    let [slow] = &traffic.slow_requests[..] else { panic!("{traffic:?}") };
    assert_eq!((&*slow.operation, &*slow.key, slow.returned), ("get", cold(1).as_bytes(), 1));
    assert!(slow.duration_us >= 20_000 && traffic.busiest[0].name == cold(1), "{traffic:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_is_read_only_while_fewer_requests_than_the_limit_lack_their_reply() {
    let node = TestService::start().await;
    let (mut client, task) = Client::connect(&node);
    let mut task = pin!(tokio::task::unconstrained(task));
    let mut is_all_read = |client: &Client| {
        (0..16).for_each(|_| assert!(task.as_mut().now_or_never().is_none()));
        client.requests.capacity() == client.requests.max_capacity()
    };
    // The first replies fill the stream.
    for number in 1..=(MESSAGES_MAX + REQUESTS_MAX) as u64 {
        client.send([get(number, HOT)]);
        assert!(is_all_read(&client), "request {number}");
    }
    client.send([put()]);
    assert!(!is_all_read(&client));
    client.take(1).await;
    assert!(is_all_read(&client));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_count_as_failed_if_their_stream_ends_before_the_reply() {
    let node = TestService::start().await;
    let (mut client, task) = Client::connect(&node);
    let task = tokio::spawn(task);
    client.send([get(1, HOT)]);
    client.take(1).await;
    let stalls = (node.fs.stall_reads(), node.fs.stall_syncs());
    client.send([put(), get(2, &cold(2))]);
    until_held(&stalls.0, 1).await;
    client.requests.try_send(Err(Status::cancelled("the client has given up"))).unwrap();
    soon("the end of the stream", task).await.unwrap();
    drop(stalls);
    assert_eq!(node.counted_requests(), ["get NOT_READY 1", "get ok 1", "write INDETERMINATE 1"]);
}
