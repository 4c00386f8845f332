//! The load: clients that write at a fixed rate, and one that reads. Keys and values are derived
//! from the seed and the write's ID, so that each value identifies its writer. A slow reply does
//! not delay later writes. Each write is recorded in the ledger before it is sent, and again before
//! it counts as acknowledged. It also puts a receipt for the checker, which no plan may touch.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::Context;
use mainstay_client::{Client, ErrorClass, ReadOptions, Write, Written};
use mainstay_tasks::spawn_blocking;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::checker::{CheckResult, ExpectedState, compare, key_of};
use super::ledger::{self, KeyChange, Ledger, LedgerEntry, Reply, fnv};
use super::measure::{CallSample, Clock, SampleKind};
use super::scenario::read_all;

/// Timeout of a write or read, including retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of calls in flight per client. Further writes are skipped and counted.
const IN_FLIGHT_MAX: usize = 128;
/// Time between two reads.
const READ_EVERY: Duration = Duration::from_millis(25);
/// Time between two calls to an old primary.
const OLD_PRIMARY_EVERY: Duration = Duration::from_millis(50);
/// Number of keys that are overwritten continually.
pub(super) const HOT_KEYS: u64 = 32;
/// Records per write while loading the data set.
pub(super) const PRELOAD_BATCH: u64 = 50;
/// Number of tenants, after [`Workload::use_tenants`].
pub(super) const TENANTS: u64 = 4;
/// With [`Workload::skip_ledger`]: one in this many writes is not recorded.
const SKIP_EVERY: u64 = 50;

fn random(seed: u64) -> impl FnMut() -> u64 {
    let mut x = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    move || {
        x ^= x << 13;
        x ^= x >> 7;
        x ^= x << 17;
        x.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }
}

/// Returns the value that write `id` puts under `key`: the ID in hex, then 200 to 800 letters.
pub(super) fn content(seed: u64, id: u64, key: &str) -> Vec<u8> {
    let mut next = random(seed ^ id.rotate_left(32) ^ fnv(key.as_bytes()));
    let length = 200 + usize::try_from(next() % 600).unwrap_or(0);
    let mut out = format!("{id:016x} ").into_bytes();
    while out.len() < length {
        out.extend(next().to_le_bytes().map(|b| b'a' + b % 26));
    }
    out
}

/// Returns the ID of the write that a value names.
pub(super) fn writer_of(value: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(value.get(..16)?).ok()?;
    u64::from_str_radix(text, 16).ok()
}

/// Returns the key of the n-th record in the data set.
pub(super) fn preload_key(n: u64) -> String {
    format!("pre/{n:08}")
}

pub(super) fn tenant_prefix(tenant: u64) -> String {
    format!("tenant/{tenant}/")
}

/// Returns the key of the n-th record of a tenant. The load changes only those with an even number.
pub(super) fn tenant_record(tenant: u64, n: u64) -> String {
    format!("{}record/{n:08}", tenant_prefix(tenant))
}

/// Returns the key of the empty value that proves that a cluster has write `id`.
pub(super) fn receipt_key(id: u64) -> String {
    format!("receipt/{id:010}")
}

pub(super) fn hot_key(n: u64) -> String {
    format!("hot/{:02}", n % HOT_KEYS)
}

/// A successful read of all hot keys.
#[derive(Clone, Debug)]
pub(super) struct HotKeyRead {
    pub(super) sent_us: u64,
    /// The version of each hot key in the order of the keys, or 0 if it was missing.
    pub(super) versions: Vec<u64>,
}

#[derive(Clone, Debug)]
pub(super) enum PlannedChange {
    Put(String),
    /// Write an old value again.
    PutBack(String, Vec<u8>),
    Delete(String),
    DeleteRange(String, String),
}

/// The prefixes of all keys in the cluster. The ledger has the keys without them.
#[derive(Clone, Debug, Default)]
pub(super) struct Prefixes {
    pub(super) writes: String,
    /// The prefix of the data set, which another workload may have loaded.
    pub(super) records: String,
}

/// The result of [`Workload::compare_so_far`].
#[derive(Debug)]
pub struct InterimCheck {
    /// How the data differs from the ledger.
    pub compared: CheckResult,
    /// Number of acknowledged writes.
    pub acked: u64,
}

/// A write for the cluster, and the same changes as the ledger records them.
pub(super) struct BuiltWrite {
    write: Write,
    pub(super) changes: Vec<KeyChange>,
}

/// The reply to a write that is in the ledger.
struct RecordedReply {
    result: mainstay_client::Result<Written>,
    /// The time spent on the ledger.
    ledger_us: u64,
}

/// State shared by all clients of a drill.
#[derive(Debug)]
pub struct Workload {
    pub(super) clock: Clock,
    pub(super) ledger: Ledger,
    prefixes: Prefixes,
    seed: u64,
    records: u64,
    /// Number of records of each tenant, or 0 if the load has no tenants.
    tenant_records: AtomicU64,
    next_id: AtomicU64,
    samples: Mutex<Vec<CallSample>>,
    reads: Mutex<Vec<HotKeyRead>>,
    /// Acknowledged keys that can be deleted, each only once.
    deletable: Mutex<VecDeque<String>>,
    failure: Mutex<Option<String>>,
    skip_ledger: AtomicBool,
    end_us: AtomicU64,
}

impl Workload {
    pub fn new(clock: Clock, ledger: Ledger, seed: u64, records: u64) -> Arc<Self> {
        Self::under(Prefixes::default(), clock, ledger, seed, records)
    }

    pub(super) fn under(prefixes: Prefixes, clock: Clock, ledger: Ledger, seed: u64, records: u64) -> Arc<Self> {
        Arc::new(Self {
            clock,
            ledger,
            prefixes,
            seed,
            records,
            tenant_records: AtomicU64::new(0),
            next_id: AtomicU64::new(1),
            samples: Mutex::default(),
            reads: Mutex::default(),
            deletable: Mutex::default(),
            failure: Mutex::default(),
            skip_ledger: AtomicBool::new(false),
            end_us: AtomicU64::new(u64::MAX),
        })
    }

    /// Ends the load at this time, even if its owner is too busy to stop it then.
    pub(super) fn end_at(&self, us: u64) {
        self.end_us.store(us, Relaxed);
    }

    /// From now on, the load creates its keys under the prefixes of the tenants, and overwrites and deletes their records.
    pub(super) fn use_tenants(&self, records: u64) {
        self.tenant_records.store(records, Relaxed);
    }

    /// Sabotage: from now on, some writes are not recorded in the ledger.
    pub(super) fn skip_ledger(&self) {
        self.skip_ledger.store(true, Relaxed);
    }

    pub fn samples(&self) -> Vec<CallSample> {
        self.samples.lock().clone()
    }

    /// Returns the samples of calls that ended at `us` or later.
    pub(super) fn samples_since(&self, us: u64) -> Vec<CallSample> {
        let samples = self.samples.lock();
        samples.iter().filter(|s| s.done_us >= us).copied().collect()
    }

    pub(super) fn reads(&self) -> Vec<HotKeyRead> {
        self.reads.lock().clone()
    }

    /// Compares a cluster with the ledger while the load may continue. Keys that the ledger does not name are ignored.
    ///
    /// # Errors
    /// Fails if the cluster or the ledger cannot be read.
    pub async fn compare_so_far(&self, client: &Client) -> anyhow::Result<InterimCheck> {
        self.check()?;
        let begun_us = self.clock.us();
        let reads = self.reads();
        let mut found = read_all(client, ReadOptions::default()).await.context("cannot read the data")?.found;
        let path = self.ledger.path().to_owned();
        let comparing = spawn_blocking(move || {
            let mut attempts = ledger::read_so_far(&path)?.attempts;
            // The scan may rightly lack these. Its LSN cannot decide that, because a loss rolls the LSN back.
            for late in attempts.iter_mut().filter(|a| a.replied_us > begun_us) {
                late.reply = Reply::Unknown { code: String::new() };
            }
            let keys: HashSet<&str> = attempts.iter().flat_map(|a| &a.changes).filter_map(key_of).collect();
            found.retain(|key, _| keys.contains(key.as_str()));
            let acked = attempts.iter().filter(|a| a.acked().is_some()).count() as u64;
            let compared = compare(&attempts, &reads, &found, ExpectedState::default());
            Ok(InterimCheck { compared, acked })
        });
        comparing.await?
    }

    /// Fails if the drill itself failed, for example because the ledger could not be written.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        match &*self.failure.lock() {
            Some(why) => Err(anyhow::anyhow!("the drill itself failed: {why}")),
            None => Ok(()),
        }
    }

    fn fail(&self, e: &anyhow::Error) {
        *self.failure.lock() = Some(format!("{e:#}"));
    }

    fn sample(&self, s: CallSample) {
        self.samples.lock().push(s);
    }

    /// Returns the number of writes so far.
    pub(super) fn sent(&self) -> u64 {
        self.next_id.load(Relaxed) - 1
    }

    /// Returns a key of a write as the cluster knows it.
    fn full(&self, key: &str) -> String {
        format!("{}{key}", self.prefixes.writes)
    }

    fn id(&self) -> u64 {
        self.next_id.fetch_add(1, Relaxed)
    }

    /// Records and sends a write, then records the reply.
    async fn attempt(
        &self,
        client: &Client,
        number: u32,
        id: u64,
        plan: &[PlannedChange],
    ) -> anyhow::Result<RecordedReply> {
        let BuiltWrite { write, changes } = self.build(id, plan);
        let begun_us = self.clock.us();
        let is_skipped = self.skip_ledger.load(Relaxed) && id.is_multiple_of(SKIP_EVERY);
        if !is_skipped {
            self.ledger.record(&LedgerEntry::Intent { id, client: number, at_us: begun_us, changes }).await?;
        }
        let sent_us = self.clock.us();
        let result = client.write(write).await;
        let at_us = self.clock.us();
        let outcome = match &result {
            Ok(w) => Reply::Acked { epoch: w.epoch, lsn: w.lsn, level: w.level.clone(), commit_ts_us: w.commit_ts_us },
            Err(e) if e.class() == ErrorClass::Indeterminate => Reply::Unknown { code: e.code().to_owned() },
            Err(e) => Reply::Refused { code: e.code().to_owned() },
        };
        if !is_skipped {
            self.ledger.record(&LedgerEntry::Outcome { id, at_us, outcome }).await?;
        }
        let ledger_us = (sent_us - begun_us) + (self.clock.us() - at_us);
        Ok(RecordedReply { result, ledger_us })
    }

    pub(super) fn build(&self, id: u64, plan: &[PlannedChange]) -> BuiltWrite {
        let mut write = Write::new();
        let mut changes = Vec::new();
        for one in plan.iter().cloned() {
            match one {
                PlannedChange::Put(key) => {
                    let value = content(self.seed, id, &key);
                    changes.push(KeyChange::put(&key, &value));
                    write = write.put(self.full(&key), value);
                }
                PlannedChange::PutBack(key, value) => {
                    changes.push(KeyChange::put(&key, &value));
                    write = write.put(self.full(&key), value);
                }
                PlannedChange::Delete(key) => {
                    changes.push(KeyChange::Delete { key: key.clone() });
                    write = write.delete(self.full(&key));
                }
                PlannedChange::DeleteRange(start, end) => {
                    changes.push(KeyChange::DeleteRange { start: start.clone(), end: end.clone() });
                    write = write.delete_range(self.full(&start), self.full(&end));
                }
            }
        }
        let receipt = receipt_key(id);
        changes.push(KeyChange::put(&receipt, b""));
        BuiltWrite { write: write.put(self.full(&receipt), ""), changes }
    }

    /// Loads the data set.
    ///
    /// # Errors
    /// Fails if a write is not acknowledged.
    pub async fn preload(&self, client: &Client) -> anyhow::Result<()> {
        let mut from = 0;
        while from < self.records {
            let to = (from + PRELOAD_BATCH).min(self.records);
            let plan: Vec<PlannedChange> = (from..to).map(|n| PlannedChange::Put(preload_key(n))).collect();
            let written = self.attempt(client, 0, self.id(), &plan).await?.result;
            written.context("the cluster rejects the data set; see the nodes' logs")?;
            from = to;
        }
        Ok(())
    }

    /// Sends a single write that is not part of the load. Returns `None` if it was refused or its outcome is unknown.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub(super) async fn once(&self, client: &Client, plan: &[PlannedChange]) -> anyhow::Result<Option<Written>> {
        Ok(self.attempt(client, 0, self.id(), plan).await?.result.ok())
    }

    /// Chooses the changes of a write: new keys, hot keys, batches, or a delete of an older key.
    pub(super) fn plan(&self, id: u64) -> Vec<PlannedChange> {
        let mut next = random(self.seed.rotate_left(17) ^ id);
        let tenant_records = self.tenant_records.load(Relaxed);
        let tenant = (tenant_records > 0).then(|| (next() >> 32) % TENANTS);
        let prefix = tenant.map(tenant_prefix).unwrap_or_default();
        let even_record = |tenant, n: u64| tenant_record(tenant, n % tenant_records.div_ceil(2) * 2);
        let unique = || PlannedChange::Put(format!("{prefix}uni/{id:010}"));
        match next() % 100 {
            0..25 if let Some(tenant) = tenant => vec![PlannedChange::Put(even_record(tenant, next()))],
            25..35 if let Some(tenant) = tenant => vec![PlannedChange::Delete(even_record(tenant, next()))],
            0..65 => vec![unique()],
            65..80 => vec![PlannedChange::Put(hot_key(next()))],
            80..90 => (0..3).map(|part| PlannedChange::Put(format!("{prefix}bat/{id:010}/{part}"))).collect(),
            _ => {
                let mut deletable = self.deletable.lock();
                // Delete only keys that were acknowledged some time ago.
                let old = if deletable.len() > 20 { deletable.pop_front() } else { None };
                vec![old.map_or_else(unique, PlannedChange::Delete)]
            }
        }
    }

    pub(super) fn acknowledged(&self, id: u64, plan: &[PlannedChange]) {
        if let [PlannedChange::Put(key)] = plan
            && key.contains("uni/")
            && id.is_multiple_of(4)
        {
            let mut deletable = self.deletable.lock();
            if deletable.len() < 10_000 {
                deletable.push_back(key.clone());
            }
        }
    }

    /// Sends the next write of the load, which was due at `intended_us`, as client `number`.
    pub async fn write_next(&self, client: &Client, number: u32, intended_us: u64) {
        let id = self.id();
        let plan = self.plan(id);
        let sent_us = self.clock.us();
        match self.attempt(client, number, id, &plan).await {
            Ok(RecordedReply { result, ledger_us }) => {
                let epoch = result.ok().map(|w| w.epoch);
                if epoch.is_some() {
                    self.acknowledged(id, &plan);
                }
                let done_us = self.clock.us();
                self.sample(CallSample { kind: SampleKind::Write, intended_us, sent_us, done_us, ledger_us, epoch });
            }
            Err(e) => self.fail(&e),
        }
    }

    async fn probe(&self, client: &Client, n: u64, intended_us: u64) {
        let sent_us = self.clock.us();
        let epoch = self.read(client, n).await.then_some(0);
        self.sample(CallSample {
            kind: SampleKind::Read,
            intended_us,
            sent_us,
            done_us: self.clock.us(),
            ledger_us: 0,
            epoch,
        });
    }

    /// Reads a record that does not change, and all hot keys. Returns whether the record was correct.
    async fn read(&self, client: &Client, n: u64) -> bool {
        // Read from the end of the data set: `fat-finger` deletes the beginning.
        let key = preload_key(self.records.saturating_sub(1 + n % 100));
        let full_key = format!("{}{key}", self.prefixes.records);
        let hot: Vec<_> = (0..HOT_KEYS).map(|n| self.full(&hot_key(n))).collect();
        let keys = std::iter::once(&full_key).chain(&hot).cloned();
        let sent_us = self.clock.us();
        let Ok(read) = client.get_many(keys, ReadOptions::default()).await else { return false };
        let version = |key: &String| read.iter().find(|e| e.key == key.as_bytes()).map_or(0, |e| e.version);
        self.reads.lock().push(HotKeyRead { sent_us, versions: hot.iter().map(version).collect() });
        let is_right = |value: &[u8]| writer_of(value).is_some_and(|id| content(self.seed, id, &key) == value);
        read.iter().any(|e| e.key == full_key.as_bytes() && is_right(&e.value))
    }

    /// Sends a write and a read to one node only.
    async fn call_old_primary(&self, endpoint: &str, n: u64, intended_us: u64) -> anyhow::Result<()> {
        let client = Client::builder().endpoints([endpoint]).timeout(CALL_TIMEOUT).no_retries().connect()?;
        let plan = [PlannedChange::Put(format!("old/{intended_us:012}"))];
        let (written, _) = tokio::join!(self.once(&client, &plan), self.read(&client, n));
        written.map(drop)
    }
}

/// A running load.
#[derive(Debug)]
pub struct RunningLoad {
    stop: DropGuard,
    tasks: JoinSet<()>,
}

impl RunningLoad {
    /// Starts `clients` writers, which together send `per_second` writes, and the reader.
    ///
    /// # Errors
    /// Fails if an endpoint is invalid.
    pub(super) fn start(
        work: &Arc<Workload>,
        endpoints: &[String],
        clients: u32,
        per_second: u32,
    ) -> anyhow::Result<Self> {
        let writers: Vec<Client> = (0..clients.max(1)).map(|_| connect(endpoints)).collect::<Result<_, _>>()?;
        Ok(Self::with_clients(work, &writers, connect(endpoints)?, per_second))
    }

    /// Starts the load with existing clients.
    pub fn with_clients(work: &Arc<Workload>, writers: &[Client], reader: Client, per_second: u32) -> Self {
        let stopped = CancellationToken::new();
        let stop = stopped.clone().drop_guard();
        let mut tasks = JoinSet::new();
        let clients = u32::try_from(writers.len()).unwrap_or(u32::MAX);
        let every = Duration::from_secs_f64(f64::from(clients) / f64::from(per_second.max(1)));
        for (number, client) in (0..clients).zip(writers.iter().cloned()) {
            let first = every.mul_f64(f64::from(number) / f64::from(clients));
            let schedule = Schedule { first, every, shed: SampleKind::Shed, stopped: stopped.clone() };
            let caller = Arc::clone(work);
            tasks.spawn(schedule.issue_calls(Arc::clone(work), move |_, intended_us| {
                let work = Arc::clone(&caller);
                let client = client.clone();
                async move { work.write_next(&client, number + 1, intended_us).await }
            }));
        }
        let schedule = Schedule { first: Duration::ZERO, every: READ_EVERY, shed: SampleKind::Read, stopped };
        let caller = Arc::clone(work);
        tasks.spawn(schedule.issue_calls(Arc::clone(work), move |n, intended_us| {
            let work = Arc::clone(&caller);
            let client = reader.clone();
            async move { work.probe(&client, n, intended_us).await }
        }));
        Self { stop, tasks }
    }

    /// Starts clients that use only one node, which may be an old primary. Their writes and reads
    /// are checked, but do not count as load.
    pub(super) fn call_old_primary(work: &Arc<Workload>, endpoint: String) -> Self {
        let stopped = CancellationToken::new();
        let stop = stopped.clone().drop_guard();
        let schedule = Schedule { first: Duration::ZERO, every: OLD_PRIMARY_EVERY, shed: SampleKind::Shed, stopped };
        let caller = Arc::clone(work);
        let mut tasks = JoinSet::new();
        tasks.spawn(schedule.issue_calls(Arc::clone(work), move |n, intended_us| {
            let work = Arc::clone(&caller);
            let endpoint = endpoint.clone();
            async move {
                if let Err(e) = work.call_old_primary(&endpoint, n, intended_us).await {
                    work.fail(&e);
                }
            }
        }));
        Self { stop, tasks }
    }

    /// Stops the load and waits for the calls in flight.
    pub async fn stop(mut self) {
        drop(self.stop);
        while self.tasks.join_next().await.is_some() {}
    }
}

/// Returns a client with the drill's timeout.
///
/// # Errors
/// Fails if an endpoint is invalid.
pub(super) fn connect(endpoints: &[String]) -> anyhow::Result<Client> {
    Ok(Client::builder().endpoints(endpoints.iter().cloned()).timeout(CALL_TIMEOUT).connect()?)
}

struct Schedule {
    first: Duration,
    every: Duration,
    /// How a call counts that is not sent, because too many are in flight.
    shed: SampleKind,
    stopped: CancellationToken,
}

impl Schedule {
    /// Starts calls at a fixed rate, without waiting for earlier calls.
    async fn issue_calls<F>(self, work: Arc<Workload>, mut call: impl FnMut(u64, u64) -> F + Send)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let room = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
        let mut in_flight = JoinSet::new();
        let begun = tokio::time::Instant::now() + self.first;
        for n in 0u32.. {
            let due = begun + self.every * n;
            tokio::select! {
                biased;
                () = self.stopped.cancelled() => break,
                () = tokio::time::sleep_until(due) => {}
            }
            let intended_us = work.clock.us_at(due);
            if work.clock.us() >= work.end_us.load(Relaxed) {
                break;
            }
            while in_flight.try_join_next().is_some() {}
            if let Ok(permit) = Arc::clone(&room).try_acquire_owned() {
                let calling = call(u64::from(n), intended_us);
                in_flight.spawn(async move {
                    calling.await;
                    drop(permit);
                });
            } else {
                let now = work.clock.us();
                work.sample(CallSample {
                    kind: self.shed,
                    intended_us,
                    sent_us: now,
                    done_us: now,
                    ledger_us: 0,
                    epoch: None,
                });
            }
        }
        while in_flight.join_next().await.is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_value_identifies_its_writer() {
        let value = content(1, 0xabc, "k");
        assert_eq!(writer_of(&value), Some(0xabc));
        assert_eq!(value, content(1, 0xabc, "k"));
        assert!((200..=820).contains(&value.len()));
        let others = [content(2, 0xabc, "k"), content(1, 0xabd, "k"), content(1, 0xabc, "l")];
        assert!(others.iter().all(|o| *o != value));
        assert_eq!(writer_of(b"short"), None);
        assert_eq!(writer_of(b"not a number at all"), None);
    }

    #[tokio::test]
    async fn deleted_keys_are_never_written_again() {
        let dir = tempfile::tempdir().unwrap();
        let ledger = Ledger::create(&dir.path().join("l")).unwrap();
        let work = Workload::new(Clock::start(), ledger, 3, 0);
        let mut deleted = BTreeSet::new();
        let mut puts = 0;
        for id in 1..5000 {
            let plan = work.plan(id);
            for one in &plan {
                match one {
                    PlannedChange::Put(key) => {
                        puts += 1;
                        assert!(!deleted.contains(key), "{key}");
                    }
                    PlannedChange::Delete(key) => assert!(deleted.insert(key.clone()), "{key} is deleted twice"),
                    PlannedChange::PutBack(..) | PlannedChange::DeleteRange(..) => {
                        panic!("no client of the load does this")
                    }
                }
            }
            work.acknowledged(id, &plan);
        }
        assert!(deleted.len() > 300 && puts > 4000, "{} deletes, {puts} puts", deleted.len());
    }
}
