//! One node with a real store, whose peers are the test.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mainstay_engine::batch::Batch;
use mainstay_engine::clock::OsClock;
use mainstay_engine::env::SimFatal;
use mainstay_engine::exec::Progress;
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::{ClusterId, CommitTs, Env, Epoch, Lsn, Options, Position};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::*;
use crate::core::{Claim, Envelope, Message, PeerId};
use crate::rule::Part;

const DIR: &str = "/data";
const OTHER: PeerId = PeerId { node: NodeId(2), disk: DiskId(5) };

/// Passes what the node sends to the test. Nobody answers otherwise.
#[derive(Debug)]
struct Sent(mpsc::Sender<Envelope>);

#[async_trait]
impl Transport for Sent {
    fn send(&self, _: &str, envelope: Envelope, _: SenderInfo) {
        let _ = self.0.try_send(envelope);
    }

    async fn replicate(
        &self,
        addr: &str,
        _: Hello,
    ) -> std::result::Result<
        (mpsc::Sender<Ack>, mpsc::Receiver<std::result::Result<PrimaryMessage, TransportError>>),
        TransportError,
    > {
        Err(TransportError { addr: addr.to_owned(), what: "nobody is there".into() })
    }

    async fn fetch_checkpoint(
        &self,
        addr: &str,
        _: CheckpointRequest,
    ) -> std::result::Result<mpsc::Receiver<std::result::Result<CheckpointPart, TransportError>>, TransportError> {
        Err(TransportError { addr: addr.to_owned(), what: "nobody is there".into() })
    }

    async fn is_refused(&self, _: &str, _: std::time::Duration) -> bool {
        false
    }
}

struct Running {
    driver: Arc<Driver>,
    fs: Arc<SimFs>,
    fatal: SimFatal,
    sent: mpsc::Receiver<Envelope>,
    /// The node stops when this is dropped.
    _stop: DropGuard,
}

/// A node that runs on a simulated disk, in real time.
fn node(peers: &[u64]) -> Running {
    node_with(peers, |_| ())
}

fn node_with(peers: &[u64], set: impl Fn(&mut DriverSettings)) -> Running {
    let fs = SimFs::new(1);
    fs.prepare_dir(Path::new("/")).unwrap();
    let (env, fatal) = Env::sim(Arc::clone(&fs), mainstay_engine::clock::SimClock::new(CommitTs(1)), 1);
    let env = Env { clock: Arc::new(OsClock), ..env };
    let start = CoreOptions {
        node: NodeId(1),
        addr: "host-1".into(),
        client_addr: String::new(),
        zone: String::new(),
        contacts: peers.iter().map(|n| (NodeId(*n), format!("host-{n}"))).collect(),
        part: Part::Voter,
        join: false,
        rejoin: false,
        degrade_after: Duration::ZERO,
        mode: None,
        min_in_sync: 1,
        policy: crate::policy::Policy::default(),
        seed: 1,
    };
    // More than the log keeps in memory.
    let options = Options { retained_log_bytes: 128 << 10, ..Options::tiny() };
    let mut settings = DriverSettings {
        core_options: start,
        dir: DIR.into(),
        directory: 7,
        moved: false,
        read_leases: true,
        options,
        with_epoch: |_| None,
        table_source: None,
    };
    set(&mut settings);
    let (tx, sent) = mpsc::channel(1 << 16);
    let driver = Driver::new(env, settings, Arc::new(Sent(tx))).unwrap();
    let stop = CancellationToken::new();
    tokio::spawn(Arc::clone(&driver).run(stop.clone()));
    Running { driver, fs, fatal, sent, _stop: stop.drop_guard() }
}

async fn soon<T>(what: &str, done: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), done).await.unwrap_or_else(|_| panic!("{what}: waits forever"))
}

/// Says hello as a replica whose log ends at `last`. Returns the answer, and the stream.
async fn hello(
    primary: &Arc<Driver>,
    last: Position,
) -> (CatchUpMethod, mpsc::Sender<Ack>, mpsc::Receiver<PrimaryMessage>) {
    let identity = primary.store().unwrap().identity();
    let hello = Hello {
        protocol: PROTOCOL,
        from: OTHER,
        to: primary.promise().disk,
        epoch: primary.promise().epoch,
        cluster: identity.cluster,
        timeline: identity.timeline,
        last,
        fillers: Vec::new(),
        last_epoch_start: Lsn::ZERO,
        commit: Lsn::ZERO,
    };
    let (acks, receiver) = mpsc::channel(8);
    let mut messages = primary.serve_replica(hello, receiver).await;
    match soon("an answer", messages.recv()).await {
        Some(PrimaryMessage::Welcome(welcome)) => (welcome.method, acks, messages),
        other => panic!("{other:?}"),
    }
}

/// Opens a stream, as a replica without data does, and waits until records arrive.
async fn follow(primary: &Arc<Driver>) -> (mpsc::Sender<Ack>, mpsc::Receiver<PrimaryMessage>) {
    let (_, acks, mut messages) = hello(primary, Position::default()).await;
    while !matches!(soon("records", messages.recv()).await, Some(PrimaryMessage::Append { .. })) {}
    (acks, messages)
}

async fn ended(mut messages: mpsc::Receiver<PrimaryMessage>) {
    soon("the end of a stream", async { while messages.recv().await.is_some() {} }).await;
}

/// After a cut, the replica connects again before the primary notices the end of the old connection.
#[tokio::test(flavor = "multi_thread")]
async fn the_end_of_an_old_stream_does_not_disconnect_the_new_one() {
    let node = node(&[]);
    let mut role = node.driver.role();
    soon("a primary", role.wait_for(|r| r.role == RoleName::Primary)).await.unwrap();
    let progress = || node.driver.peers()[&OTHER.node].clone();
    let (old_acks, old) = follow(&node.driver).await;
    let (acks, new) = follow(&node.driver).await;
    let epoch = node.driver.promise().epoch;
    // A late acknowledgement of the old stream says nothing about the data that the replica has now.
    old_acks.send(Ack { epoch, durable: Lsn(1), ..Ack::default() }).await.unwrap();
    drop(old_acks);
    ended(old).await;
    assert_eq!((progress().connected, progress().durable), (true, Lsn::ZERO));
    drop(acks);
    ended(new).await;
    assert!(!progress().connected);
}

async fn only_primary() -> (Running, Arc<Store>) {
    primary(node(&[])).await
}

async fn primary(node: Running) -> (Running, Arc<Store>) {
    let mut role = node.driver.role();
    soon("a primary", role.wait_for(|r| r.role == RoleName::Primary)).await.unwrap();
    let store = Arc::clone(node.driver.store().unwrap());
    write(&store, 1).await;
    (node, store)
}

/// Commits `count` records of 1 KB, and releases the log that nobody needs.
async fn write(store: &Store, count: u32) {
    for left in (0..count).rev() {
        let mut batch = Batch::new();
        batch.put(b"k", &[7; 1000]).unwrap();
        store.append(store.log().last().epoch, &batch, &[]).unwrap();
        let last = store.log().last().lsn;
        store.log().sync_to(last).unwrap();
        // Each wait for a commit can take 100 ms here.
        if left % 8 != 0 {
            continue;
        }
        soon("a commit", store.committed().reached(last)).await.unwrap();
        store.apply_committed().unwrap();
        while store.maintain_step().unwrap() == Progress::Worked {}
    }
}

fn everything() -> CheckpointRequest {
    CheckpointRequest { cluster: ClusterId(0), tables: Vec::new(), accepts_offer: false }
}

/// Receives a whole transfer of the data. Returns its position.
async fn transfer(primary: &Arc<Driver>) -> Position {
    let mut parts = primary.serve_checkpoint(everything()).await.unwrap();
    let Some(Ok(CheckpointPart::Start { position, .. })) = parts.recv().await else { panic!("no checkpoint") };
    while let Some(part) = soon("a part", parts.recv()).await {
        part.unwrap();
    }
    position
}

async fn until(what: &str, is_done: impl Fn() -> bool) {
    soon(what, async {
        while !is_done() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_is_retained_after_a_transfer_but_not_for_a_node_that_is_no_member() {
    let (node, store) = only_primary().await;
    let position = transfer(&node.driver).await;
    write(&store, 40).await;
    let (method, acks, messages) = hello(&node.driver, position).await;
    assert_eq!(method, CatchUpMethod::Stream(position.lsn.next()));
    drop(acks);
    ended(messages).await;
    until("the release of all slots", || store.log().slots().is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_needs_more_log_during_its_transfer_than_is_retained_is_reported_until_it_catches_up() {
    let (node, store) = only_primary().await;
    let needs_another_transfer = || node.driver.peers()[&OTHER.node].needs_another_transfer;
    let old = store.log().last();
    write(&store, 160).await;
    assert_eq!(
        (hello(&node.driver, old).await.0, needs_another_transfer()),
        (CatchUpMethod::Checkpoint, false),
        "the first transfer"
    );
    let first = transfer(&node.driver).await;
    write(&store, 160).await;
    assert_eq!((hello(&node.driver, first).await.0, needs_another_transfer()), (CatchUpMethod::Checkpoint, true));
    let second = transfer(&node.driver).await;
    write(&store, 3).await;
    let (method, acks, _messages) = hello(&node.driver, second).await;
    assert_eq!((method, needs_another_transfer()), (CatchUpMethod::Stream(second.lsn.next()), true));
    let Position { epoch, lsn, .. } = store.log().last();
    acks.send(Ack { epoch, durable: lsn, ..Ack::default() }).await.unwrap();
    until("the end of the report", || !needs_another_transfer()).await;
}

/// A primary with 400 KB of data, which is more than it retains for a replica that is only behind.
async fn large_primary(has_log_limit: bool) -> (Running, Arc<Store>) {
    let (node, store) = primary(node_with(&[], |settings| settings.options.has_log_limit = has_log_limit)).await;
    for key in 0..50_u8 {
        let mut batch = Batch::new();
        let mut value = [0; 8000];
        blake3::Hasher::new().update(&[key]).finalize_xof().fill(&mut value);
        batch.put(&[key], &value).unwrap();
        store.append(store.log().last().epoch, &batch, &[]).unwrap();
    }
    write(&store, 1).await;
    (node, store)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_replica_gets_as_much_log_as_there_is_data_unless_the_operator_has_set_a_limit() {
    for (has_log_limit, records, is_retained) in [(false, 240, true), (false, 560, false), (true, 240, false)] {
        let (node, store) = large_primary(has_log_limit).await;
        let position = transfer(&node.driver).await;
        write(&store, records).await;
        let method = hello(&node.driver, position).await.0;
        assert_eq!(
            matches!(method, CatchUpMethod::Stream(_)),
            is_retained,
            "{records} KB, with a limit: {has_log_limit}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn that_allowance_outlasts_a_stream_and_ends_when_the_replica_has_caught_up() {
    let (node, store) = large_primary(false).await;
    let position = transfer(&node.driver).await;
    write(&store, 80).await;
    let _first = hello(&node.driver, position).await;
    let (_, acks, _messages) = hello(&node.driver, position).await;
    let acknowledge = async |Position { epoch, lsn, .. }| {
        acks.send(Ack { epoch, durable: lsn, ..Ack::default() }).await.unwrap();
        until("the acknowledgement", || node.driver.peers()[&OTHER.node].durable == lsn).await;
    };
    acknowledge(position).await;
    write(&store, 160).await;
    assert!(store.log().oldest() <= position.lsn.next());
    let end = store.log().last();
    acknowledge(end).await;
    write(&store, 160).await;
    assert!(store.log().oldest() > end.lsn.next());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_needs_damaged_log_gets_a_transfer() {
    let (node, store) = only_primary().await;
    let _kept = store.log().slot("kept", Lsn::ZERO);
    let behind = store.log().last();
    write(&store, 70).await;
    let oldest = node.fs.files().into_iter().filter(|f| f.extension().is_some_and(|e| e == "log")).min().unwrap();
    node.fs.flip_bit(&oldest, 10_000, 1).unwrap();
    let (_, _acks, messages) = hello(&node.driver, behind).await;
    ended(messages).await;
    let current = store.log().last();
    write(&store, 1).await;
    assert_eq!(store.damage().len(), 1);
    assert_eq!(hello(&node.driver, behind).await.0, CatchUpMethod::Checkpoint);
    assert_eq!(hello(&node.driver, current).await.0, CatchUpMethod::Stream(current.lsn.next()));
}

/// Asks for a vote until it is given.
async fn vote(node: &mut Running, epoch: Epoch) {
    let request = Envelope {
        from: OTHER,
        from_addr: "host-2".into(),
        client_addr: String::new(),
        zone: String::new(),
        to: None,
        message: Message::RequestVote { epoch, take_over: None },
    };
    let is_vote = |m: &Message| matches!(m, Message::Vote { epoch: e, granted: true, .. } if *e == epoch);
    soon("a vote", async {
        let mut again = tokio::time::interval(Duration::from_millis(50));
        loop {
            tokio::select! {
                sent = node.sent.recv() => if is_vote(&sent.unwrap().message) { return },
                _ = again.tick() => node.driver.receive(request.clone(), SenderInfo::default()),
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_votes_although_its_disk_is_full() {
    let mut node = node(&[1, 2, 3]);
    vote(&mut node, Epoch(5)).await;
    node.fs.set_capacity(node.fs.allocated());
    for epoch in 6..9 {
        vote(&mut node, Epoch(epoch)).await;
    }
    assert_eq!(node.fatal.messages(), [""; 0]);
}

/// Another process has taken the space for the vote.
#[tokio::test(flavor = "multi_thread")]
async fn a_vote_that_cannot_be_stored_is_not_given() {
    let mut node = node(&[1, 2, 3]);
    vote(&mut node, Epoch(5)).await;
    let disk = node.driver.promise().disk;
    let _ = mainstay_engine::fs::Fs::remove_file(&*node.fs, &Path::new(DIR).join("PROMISE.tmp"));
    node.fs.set_capacity(node.fs.allocated());
    let fs = Arc::clone(&node.fs);
    let failures = fs.times_full();
    tokio::select! {
        () = vote(&mut node, Epoch(6)) => panic!("the vote is not on disk"),
        () = async {
            while fs.times_full() < failures + 2 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        } => {}
    }
    assert_eq!((node.driver.promise().epoch, node.fatal.messages()), (Epoch(5), Vec::new()));
    node.fs.set_capacity(1 << 30);
    vote(&mut node, Epoch(6)).await;
    assert_eq!((node.driver.promise().epoch, node.driver.promise().disk), (Epoch(6), disk));
}

/// A new stream from the primary also ends the trouble. But that stream can be older than the first heartbeat.
#[tokio::test(flavor = "multi_thread")]
async fn the_reason_why_a_node_does_not_lead_is_no_trouble_once_it_hears_a_primary() {
    let (node, _) = only_primary().await;
    let role = node.driver.role();
    node.driver.set_claim(Claim::Denied("why".into()));
    until("the trouble", || role.borrow().trouble == Some(Trouble::CannotJoinOrLead("why".into()))).await;
    let message = Message::Heartbeat {
        epoch: Epoch(9),
        sent: Duration::ZERO,
        configuration: None,
        sync_age: Duration::ZERO,
        progress: Default::default(),
    };
    let from_addr = "host-2".into();
    let heartbeat =
        Envelope { from: OTHER, from_addr, client_addr: String::new(), zone: String::new(), to: None, message };
    until("the end of the trouble", || {
        node.driver.receive(heartbeat.clone(), SenderInfo::default());
        role.borrow().trouble.is_none()
    })
    .await;
}

/// The primary has restarted with an empty disk, too quickly for its replica to find the port closed.
#[tokio::test(flavor = "multi_thread")]
async fn a_hello_for_another_disk_makes_an_empty_node_wait_for_its_cluster() {
    let node = node(&[1, 2, 3]);
    let is_known = async || tokio::time::timeout(Duration::ZERO, node.driver.until_missed_by_is_known()).await.is_ok();
    assert!(is_known().await);
    let old_disk = DiskId(77);
    let hello = Hello {
        protocol: PROTOCOL,
        from: OTHER,
        to: old_disk,
        epoch: Epoch(1),
        cluster: ClusterId(1),
        timeline: TimelineId(1),
        last: Position::default(),
        fillers: Vec::new(),
        last_epoch_start: Lsn::ZERO,
        commit: Lsn::ZERO,
    };
    ended(node.driver.serve_replica(hello, mpsc::channel(1).1).await).await;
    assert!(!is_known().await);
    let from_addr = "host-2".to_owned();
    let probe = Envelope {
        from: OTHER,
        from_addr,
        client_addr: String::new(),
        zone: String::new(),
        to: Some(old_disk),
        message: Message::Probe,
    };
    node.driver.receive(probe, SenderInfo::default());
    assert!(is_known().await);
    assert_eq!(node.driver.missed_by().as_deref(), Some("host-2"));
}
