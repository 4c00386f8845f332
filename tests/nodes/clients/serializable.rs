//! Random transactions of several clients, compared with running them one after another.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use mainstay_client::{Client, Entry, Error, ReadOptions, Scan, Transaction};
use mainstay_engine::rng::{Rng, SeededRng};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::support::{Cluster, PATIENCE, Scratch, until};

const CLIENTS: u64 = 6;
const KEYS: u64 = 80;

type Key = Vec<u8>;

#[derive(Clone, Debug)]
enum Step {
    Get(Vec<Key>),
    /// The function takes at most `take` entries, and the scan has a `limit` unless that is 0.
    Scan {
        start: Key,
        end: Key,
        reverse: bool,
        limit: u64,
        take: usize,
    },
    Put(Key, Vec<u8>),
    Delete(Key),
    DeleteRange(Key, Key),
}

/// A transaction that has returned.
#[derive(Debug)]
struct Record {
    /// The LSN of its commit, or else of its reads.
    lsn: u64,
    is_read_only: bool,
    steps: Vec<Step>,
    /// The result of each step.
    reads: Vec<Vec<Entry>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scans {
    InTransaction,
    /// The commit checks only the keys that were found, as if there were no condition for ranges.
    WithoutRangeCondition,
}

fn random_steps(rng: &SeededRng) -> Vec<Step> {
    let below = |n: u64| rng.next_u64() % n;
    let key = |n: u64| format!("k/{n:03}").into_bytes();
    let range = |longest| {
        let first = below(KEYS);
        (key(first), if below(20) == 0 { Vec::new() } else { key(first + below(longest)) })
    };
    let kinds = if below(4) == 0 { 8 } else { 20 };
    let step = |_| match below(kinds) {
        0..3 => Step::Get((0..=below(3)).map(|_| key(below(KEYS))).collect()),
        3..8 => {
            let ((start, end), take) = (range(KEYS / 2), [1, 3, 99][below(3) as usize]);
            Step::Scan { start, end, reverse: below(2) == 0, limit: [0, 0, 1, 5][below(4) as usize], take }
        }
        8..16 => Step::Put(key(below(KEYS)), rng.next_u64().to_string().into()),
        16..19 => Step::Delete(key(below(KEYS))),
        _ => {
            let first = below(KEYS);
            Step::DeleteRange(key(first), key(first + 1 + below(4)))
        }
    };
    // The first step reads, so that each transaction has an LSN.
    [Step::Get(vec![key(below(KEYS))])].into_iter().chain((0..=below(6)).map(step)).collect()
}

async fn execute(client: &Client, tx: &Transaction, step: &Step, scans: Scans) -> Result<Vec<Entry>, Error> {
    match step.clone() {
        Step::Get(keys) => return tx.get_many(keys).await,
        Step::Scan { start, end, reverse, limit, take } => {
            let scan = Scan::range(start, end).limit(limit);
            let scan = if reverse { scan.reverse() } else { scan };
            let entries: BoxStream<_> = match scans {
                Scans::InTransaction => tx.scan(scan).boxed(),
                Scans::WithoutRangeCondition => {
                    let at = ReadOptions { at_lsn: tx.lsn().unwrap(), ..ReadOptions::default() };
                    let found = client.scan(scan.read(at)).await?;
                    found.and_then(async |entry| Ok(tx.get(entry.key).await?.unwrap())).boxed()
                }
            };
            return entries.take(take).try_collect().await;
        }
        Step::Put(key, value) => tx.put(key, value),
        Step::Delete(key) => tx.delete(key),
        Step::DeleteRange(start, end) => tx.delete_range(start, end),
    }
    Ok(Vec::new())
}

/// Executes a step on a map. Writes get the version 0.
fn replay_step(data: &mut BTreeMap<Key, Entry>, step: &Step) -> Vec<Entry> {
    let is_within = |key: &Key, start: &Key, end: &Key| start <= key && (end.is_empty() || key < end);
    match step.clone() {
        Step::Get(keys) => return keys.iter().filter_map(|key| data.get(key).cloned()).collect(),
        Step::Scan { start, end, reverse, limit, take } => {
            let mut found: Vec<_> = data.values().filter(|e| is_within(&e.key, &start, &end)).cloned().collect();
            if reverse {
                found.reverse();
            }
            found.truncate(if limit == 0 { take } else { take.min(limit as usize) });
            return found;
        }
        Step::Put(key, value) => drop(data.insert(key.clone(), Entry { key, value, version: 0, expiry_us: 0 })),
        Step::Delete(key) => drop(data.remove(&key)),
        Step::DeleteRange(start, end) => data.retain(|key, _| !is_within(key, &start, &end)),
    }
    Vec::new()
}

/// Runs the transactions in the order of their LSNs. Returns the data, or the first read that differs.
fn replay(records: &mut [Record]) -> Result<Vec<Entry>, String> {
    records.sort_by_key(|record| (record.lsn, record.is_read_only));
    let mut data = BTreeMap::new();
    for record in records {
        for (step, read) in record.steps.iter().zip(&record.reads) {
            let expected = replay_step(&mut data, step);
            if expected != *read {
                return Err(format!("{step:?} at LSN {} has read {read:?}, and not {expected:?}", record.lsn));
            }
        }
        data.values_mut().filter(|entry| entry.version == 0).for_each(|entry| entry.version = record.lsn);
    }
    Ok(data.into_values().collect())
}

/// Clients that run transactions until they are stopped.
struct Workload {
    records: Arc<Mutex<Vec<Record>>>,
    is_stopped: Arc<AtomicBool>,
    clients: JoinSet<()>,
}

impl Workload {
    fn start(cluster: &Cluster, seed: u64, scans: Scans) -> Self {
        let mut this = Self { records: Arc::default(), is_stopped: Arc::default(), clients: JoinSet::new() };
        for number in 0..CLIENTS {
            let client = Client::builder().endpoints(cluster.endpoints()).timeout(2 * PATIENCE).connect().unwrap();
            let records = Arc::clone(&this.records);
            let is_stopped = Arc::clone(&this.is_stopped);
            let rng = SeededRng::new(seed.wrapping_mul(CLIENTS).wrapping_add(number));
            this.clients.spawn(async move {
                while !is_stopped.load(Relaxed) {
                    let mut steps = random_steps(&rng);
                    if scans == Scans::WithoutRangeCondition {
                        // Those scans would not see the writes before them.
                        steps.sort_by_key(|step| !matches!(step, Step::Get(_) | Step::Scan { .. }));
                    }
                    let record = transact(&client, steps, scans).await;
                    records.lock().push(record);
                }
            });
        }
        this
    }

    /// Waits for this many more transactions.
    async fn progress(&mut self, count: usize) {
        let mut done = self.records.lock().len();
        let goal = done + count;
        // A busy machine may need long for all of them, so only a lack of progress times out.
        while done < goal {
            let more = until("transactions", async || self.records.lock().len(), |len| *len > done);
            done = tokio::select! {
                len = more => len,
                ended = self.clients.join_next() => panic!("a client has failed: {ended:?}"),
            };
        }
    }

    async fn stop(self) -> Vec<Record> {
        self.is_stopped.store(true, Relaxed);
        self.clients.join_all().await;
        std::mem::take(&mut self.records.lock())
    }
}

async fn transact(client: &Client, steps: Vec<Step>, scans: Scans) -> Record {
    let function = async |tx: Transaction| {
        let mut reads = Vec::new();
        for step in &steps {
            reads.push(execute(client, &tx, step, scans).await?);
        }
        Ok::<_, Error>((reads, tx.lsn().unwrap()))
    };
    let ((reads, read_at), written) = client.transaction_written(function).await.unwrap();
    Record { lsn: written.as_ref().map_or(read_at, |w| w.lsn), is_read_only: written.is_none(), steps, reads }
}

/// The versions in the result also show a commit that was executed twice, or that its client has not reported.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_are_serializable_while_primaries_die() {
    let scratch = Scratch::new();
    // Reads at an LSN then also meet flushes and compactions.
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &["--set", "storage.memtable_bytes=65536"]);
    cluster.start();
    let mut workload = Workload::start(&cluster, mainstay_tasks::sim::seeds::one(1), Scans::InTransaction);
    for _ in 0..4 {
        let primary = cluster.whole().await.node_id;
        workload.progress(100).await;
        cluster.node(primary).kill();
        workload.progress(100).await;
        cluster.node(primary).start();
    }
    let mut records = workload.stop().await;
    let stored: Vec<_> = cluster.client().scan(Scan::all()).await.unwrap().try_collect().await.unwrap();
    assert_eq!(replay(&mut records).unwrap(), stored);
    let read_only = records.iter().filter(|record| record.is_read_only).count();
    assert!(read_only > 100 && records.len() - read_only > 100, "{read_only} of {} have only read", records.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_replay_fails_if_commits_do_not_check_their_ranges() {
    let seed = mainstay_tasks::sim::seeds::one(1);
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &[]);
    cluster.start();
    let mut workload = Workload::start(&cluster, seed, Scans::WithoutRangeCondition);
    workload.progress(800).await;
    let difference = replay(&mut workload.stop().await).unwrap_err();
    assert!(difference.starts_with("Scan"), "{difference}");
}
