//! Several clients send random transactions to all nodes while primaries are killed, and watchers record the events.
//!
//! Each write names its transaction, so the events give the order of all writes, also of those with an unknown outcome. A
//! model replays them in this order. It must produce the same events, the same responses and the same final state.

mod random;
mod store;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::time::Duration;

use bytes::Bytes;
use mainstay_engine::rng::{OsRng, Rng, SeededRng};
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::lease_client::LeaseClient;
use mainstay_proto::etcd::watch_request::RequestUnion;
use mainstay_proto::etcd::{Event, KeyValue, LeaseGrantRequest, PutRequest, TxnRequest, TxnResponse};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::watch::{Watches, watch};
use super::{RealEtcd, channel, cluster, prefix};
use crate::support::{PATIENCE, Scratch, TestNode, until};
use random::{LEASE, NAME_KEY, TxnGenerator};
use store::{Model, remove_headers};

const CLIENTS: u64 = 6;
/// The watchers stop when they see this key.
const END_KEY: &str = "key/stop";
/// Go clients repeat a write after this error, so it must not have been executed.
const NOT_EXECUTED: &str = "there is no connection available";
/// Pause after an error, so that a node that is down does not cause a busy loop.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The events of each revision.
type History = BTreeMap<i64, Vec<Event>>;

/// A transaction as its client saw it.
#[derive(Debug)]
struct Call {
    request: TxnRequest,
    /// The highest revision that any client had seen before.
    seen: i64,
    result: Result<TxnResponse, Status>,
}

struct Load {
    nodes: Vec<Channel>,
    seen: AtomicI64,
    stop: AtomicBool,
}

impl Load {
    fn any_node(&self, rng: &SeededRng) -> Channel {
        self.nodes[rng.below(self.nodes.len() as u64) as usize].clone()
    }

    async fn send(self: Arc<Self>, seed: u64) -> BTreeMap<Bytes, Call> {
        let rng = SeededRng::new(seed);
        let mut calls = BTreeMap::new();
        while !self.stop.load(SeqCst) {
            let name = Bytes::from(format!("{seed}/{}", calls.len()));
            let seen = self.seen.load(SeqCst);
            let request = TxnGenerator { rng: &rng, revision: seen }.transaction(&name);
            let result = KvClient::new(self.any_node(&rng)).txn(request.clone()).await.map(tonic::Response::into_inner);
            match &result {
                Ok(response) => drop(self.seen.fetch_max(response.header.unwrap().revision, SeqCst)),
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
            calls.insert(name, Call { request, seen, result });
        }
        calls
    }

    /// Watches at one node, and continues at the next one after each error.
    async fn record(self: Arc<Self>, first: usize) -> History {
        let mut history = History::new();
        let mut reached = 0;
        for node in self.nodes.iter().cycle().skip(first) {
            if follow(node.clone(), &mut history, &mut reached).await.is_ok() {
                break;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        history
    }

    /// Waits until the clients have written for a while.
    async fn work(&self) {
        let goal = self.seen.load(SeqCst) + 150;
        until("more transactions", || async { self.seen.load(SeqCst) }, |seen| *seen >= goal).await;
    }
}

/// Records the events after the revision `reached`, which also follows progress messages, as it does in etcd's clients.
async fn follow(node: Channel, history: &mut History, reached: &mut i64) -> Result<(), Status> {
    let mut watches = Watches::open(node, &[]).await?;
    watches.send(RequestUnion::CreateRequest(watch("key/", reached.cast_unsigned() + 1))).await;
    assert!(watches.try_next().await?.created);
    loop {
        let response = watches.try_next().await?;
        assert!(!response.canceled, "{response:?}");
        let before = *reached;
        if response.events.is_empty() {
            *reached = response.header.unwrap().revision;
            assert!(*reached >= before, "progress went back from {before} to {reached}");
            continue;
        }
        for event in response.events {
            let kv = event.kv.as_ref().unwrap();
            assert!(kv.mod_revision > before && kv.mod_revision >= *reached, "{event:?} after revision {reached}");
            if kv.key == END_KEY {
                return Ok(());
            }
            *reached = kv.mod_revision;
            history.entry(*reached).or_default().push(event);
        }
        watches.ask_progress().await;
    }
}

/// Runs clients and watchers during a scenario, and checks what they saw.
async fn run(nodes: Vec<Channel>, scenario: impl AsyncFnOnce(&Load)) {
    let seed = OsRng.next_u64();
    println!("seed {seed}");
    let rng = SeededRng::new(seed);
    let load = Arc::new(Load { nodes, seen: AtomicI64::new(0), stop: AtomicBool::new(false) });
    let grant = || async {
        LeaseClient::new(load.any_node(&rng)).lease_grant(LeaseGrantRequest { ttl: 3600, id: LEASE }).await.err()
    };
    until("a lease", grant, |error| error.as_ref().is_none_or(|e| e.message().ends_with("already exists"))).await;
    let watchers: JoinSet<_> = (0..load.nodes.len()).map(|first| Arc::clone(&load).record(first)).collect();
    let clients: JoinSet<_> = (0..CLIENTS).map(|_| Arc::clone(&load).send(rng.next_u64())).collect();
    scenario(&load).await;
    load.stop.store(true, SeqCst);
    let calls = timeout(PATIENCE, clients.join_all()).await.unwrap().into_iter().flatten().collect();

    let end = || async {
        let mut kv = KvClient::new(load.any_node(&rng));
        kv.put(PutRequest { key: END_KEY.into(), ..PutRequest::default() }).await?;
        let mut all = prefix("key/");
        all.revision = kv.range(prefix(END_KEY)).await?.into_inner().kvs[0].create_revision - 1;
        kv.range(all).await
    };
    let stored = until("the final state", end, Result::is_ok).await.unwrap().into_inner().kvs;
    let mut histories = timeout(PATIENCE, watchers.join_all()).await.unwrap();
    // One more watcher reads everything from the past.
    histories.push(timeout(PATIENCE, load.record(0)).await.unwrap());
    for history in &histories {
        check(&calls, history, &stored);
    }
}

fn check(calls: &BTreeMap<Bytes, Call>, history: &History, stored: &[KeyValue]) {
    let mut states = BTreeMap::from([(0, Model::default())]);
    let mut written = BTreeMap::new();
    for (&revision, events) in history {
        let name = &events.iter().flat_map(|event| &event.kv).find(|kv| kv.key == NAME_KEY).expect("a name").value;
        let call = &calls[name];
        let (state, response) = states.last_key_value().unwrap().1.after(&call.request, revision);
        assert_eq!(*events, state.events, "the events of {call:?}");
        assert!(revision > call.seen, "revision {revision} for {call:?}");
        assert!(written.insert(name, (revision, response)).is_none(), "executed twice: {call:?}");
        states.insert(revision, state);
    }
    assert_eq!(stored, states.last_key_value().unwrap().1.keys.values().cloned().collect::<Vec<_>>());
    for (name, call) in calls {
        let mut response = match call.result.clone() {
            Ok(response) => response,
            Err(error) => {
                assert!(error.message() != NOT_EXECUTED || !written.contains_key(name), "executed: {call:?}");
                assert!(![Code::InvalidArgument, Code::NotFound, Code::OutOfRange].contains(&error.code()), "{call:?}");
                continue;
            }
        };
        let revision = response.header.unwrap().revision;
        remove_headers(&mut response);
        let expected = written.remove(name).unwrap_or_else(|| {
            let (state, response) = states.range(..=revision).next_back().unwrap().1.after(&call.request, revision);
            assert!(state.events.is_empty(), "an acknowledged write is lost: {call:?}");
            assert!(revision >= call.seen, "a stale read: {call:?}");
            (revision, response)
        });
        assert_eq!((revision, response), expected, "{:?}", call.request);
    }
    println!("{} transactions, {} writes, {} of them without a response", calls.len(), history.len(), written.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn transactions_and_watches_agree_with_the_model_across_failovers() {
    let scratch = Scratch::new();
    let mut cluster = cluster(&scratch, 3);
    run(cluster.nodes.iter().map(channel).collect(), async |load| {
        load.work().await;
        for end in [TestNode::kill, TestNode::stop, TestNode::kill] {
            let primary = cluster.whole().await.node_id;
            end(cluster.node(primary));
            load.work().await;
            cluster.node(primary).start();
        }
        load.work().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.5"]
async fn etcd_itself_agrees_with_the_model() {
    let scratch = Scratch::new();
    let real = RealEtcd::start(&scratch);
    run(vec![Channel::from_shared(real.url.clone()).unwrap().connect_lazy()], Load::work).await;
}
