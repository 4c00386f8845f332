//! Many watches on one node: each gets exactly its changes, wherever it starts and however slowly it reads.

use mainstay_client::{Client, Operation, Write};
use mainstay_engine::KeyRange;
use mainstay_engine::rng::{OsRng, Rng, SeededRng};
use mainstay_proto::v1::WatchRequest;
use mainstay_proto::v1::kv_client::KvClient;
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::support::{PATIENCE, Scratch, TestNode};

fn connect(node: &TestNode) -> KvClient<Channel> {
    KvClient::new(Channel::from_shared(format!("http://{}", node.client)).unwrap().connect_lazy())
}

/// Returns a short key, so that many keys are prefixes of others.
fn key(rng: &SeededRng, length: u64) -> Vec<u8> {
    (0..length).map(|_| [0, b'a', 0xff][rng.below(3) as usize]).collect()
}

/// Returns what a watch of a prefix sees of an operation.
fn seen(operation: &Operation, prefix: &[u8]) -> Option<Operation> {
    match operation {
        Operation::Put { key, .. } | Operation::Delete { key } => key.starts_with(prefix).then(|| operation.clone()),
        Operation::DeleteRange { start, end } => {
            let start = start.clone().max(prefix.to_vec());
            let end = [end.clone(), KeyRange::prefix(prefix).end.into_encoded()]
                .into_iter()
                .filter(|end| !end.is_empty())
                .min()
                .unwrap();
            (start < end).then_some(Operation::DeleteRange { start, end })
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlapping_watches_that_start_at_any_time_get_exactly_their_changes() {
    let seed = OsRng.next_u64();
    println!("seed {seed}");
    let rng = SeededRng::new(seed);
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::connect([&node.client]).unwrap();
    let mut written = Vec::new();
    let mut watches = Vec::new();
    for round in 0..300 {
        let [a, b] = [(); 2].map(|()| key(&rng, 1 + rng.below(4)));
        let (write, operation) = match rng.below(3) {
            0 if a < b => (Write::new().delete_range(&*a, &*b), Operation::DeleteRange { start: a, end: b }),
            1 => (Write::new().delete(&*a), Operation::Delete { key: a }),
            _ => (Write::new().put(&*a, &*b), Operation::Put { key: a, value: b, ttl_ms: 0 }),
        };
        let lsn = client.write(write).await.unwrap().lsn;
        written.push((lsn, operation));
        if round < 200 && round % 2 == 0 {
            let prefix = key(&rng, rng.below(4));
            let from = 1 + rng.below(lsn + 20);
            let to = lsn + 20 + rng.below(80);
            watches.push((client.watch(from, &*prefix, to).await.unwrap(), prefix, from..=to));
        }
    }
    for (mut changes, prefix, lsns) in watches {
        let mut found = Vec::new();
        while let Some(change) = timeout(PATIENCE, changes.next()).await.unwrap().unwrap() {
            found.push((change.lsn, change.operations));
        }
        let within = written.iter().filter(|(lsn, _)| lsns.contains(lsn));
        let expected: Vec<_> = within.filter_map(|(lsn, op)| Some((*lsn, vec![seen(op, &prefix)?]))).collect();
        assert_eq!(found, expected, "{prefix:?} {lsns:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_reads_nothing_delays_no_other_and_catches_up_later() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::connect([&node.client]).unwrap();
    let mut quick = client.watch(0, "", 0).await.unwrap();
    let mut kv = connect(&node);
    let mut slow = kv.watch(WatchRequest::default()).await.unwrap().into_inner();
    // First more than the connection and the node's queue hold, and then a change that is in the queue again.
    for count in [120, 1] {
        let mut lsns = Vec::new();
        for _ in 0..count {
            let lsn = client.put("key", vec![7; 100_000]).await.unwrap().lsn;
            assert_eq!(timeout(PATIENCE, quick.next()).await.unwrap().unwrap().unwrap().lsn, lsn);
            lsns.push(lsn);
        }
        while let Some(&next) = lsns.first() {
            let event = timeout(PATIENCE, slow.message()).await.unwrap().unwrap().unwrap();
            match event.operations.is_empty() {
                true => assert!(event.lsn < next, "progress {} overtook the change {next}", event.lsn),
                false => assert_eq!(event.lsn, lsns.remove(0)),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_without_changes_reports_its_progress() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::connect([&node.client]).unwrap();
    client.put("other", "1").await.unwrap();
    let mut kv = connect(&node);
    let mut quiet = kv.watch(WatchRequest { prefix: "quiet".into(), ..Default::default() }).await.unwrap().into_inner();
    let lsn = client.put("other", "2").await.unwrap().lsn;
    let mut reached = 0;
    while reached < lsn {
        let event = timeout(PATIENCE, quiet.message()).await.unwrap().unwrap().unwrap();
        assert!(event.operations.is_empty() && event.lsn > reached, "{event:?}");
        reached = event.lsn;
    }
}
