//! Test helpers: generated histories, a log in memory, and an object store with faults.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use futures::stream::BoxStream;
use mainstay_engine::batch::{Batch, Op, ops};
use mainstay_engine::fs::write_atomic;
use mainstay_engine::log::Chunk;
use mainstay_engine::record::{Header, Kind, Record, TimelineStart, encode};
use mainstay_engine::restore::Builder;
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::store::{Identity, Store};
use mainstay_engine::table::TableFile;
use mainstay_engine::tree::CheckpointFiles;
use mainstay_engine::value::Value;
use mainstay_engine::{ClusterId, CommitTs, Env, Epoch, EpochStart, Lsn, Options, Position, TimelineId};
use object_store::memory::InMemory;
use object_store::path::Path as ObjectPath;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode,
    PutMultipartOptions, PutOptions, PutPayload, PutResult,
};

use crate::catalog::Catalog;
use crate::names::ObjectName;
use crate::owner::log_source::RecordSource;
use crate::repository::access::RetryPolicy;
use crate::repository::documents::{EpochDoc, FORMAT};
use crate::repository::wal_object::WriterId;
use crate::repository::{Key, Repository};
use crate::upload::base::BaseSource;

pub(crate) const CLUSTER: ClusterId = ClusterId(0xc1);
pub(crate) const T1: TimelineId = TimelineId(0x71);
pub(crate) const WRITER: WriterId =
    WriterId { cluster: CLUSTER, timeline: T1, epoch: Epoch(1), node: 1, incarnation: 1 };

/// Returns the commit timestamp of the n-th record of a history. The first one is number 1.
pub(crate) const fn ts_of(n: u64) -> CommitTs {
    CommitTs(1_000_000 + n * 10)
}

/// Returns the document of an epoch whose first record has the LSN `start`.
pub(crate) fn epoch_doc(timeline: TimelineId, epoch: u64, start: u64) -> EpochDoc {
    let prev = Position { epoch: Epoch(epoch - 1), lsn: Lsn(start - 1), ts: CommitTs(start), ..Position::default() };
    EpochDoc {
        format: FORMAT,
        cluster: CLUSTER,
        timeline,
        epoch: Epoch(epoch),
        start_lsn: Lsn(start),
        prev: prev.into(),
        node: 1,
        incarnation: 1,
        created_us: 0,
    }
}

/// Generated records, each with its position.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    start: Position,
    records: Vec<(Position, Vec<u8>)>,
    /// Time between the last record and the next one, in microseconds.
    pause_us: u64,
}

impl History {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Returns a history without records, as a log that has released those up to `start`.
    pub(crate) fn after(start: Position) -> Self {
        Self { start, ..Self::default() }
    }

    pub(crate) fn end(&self) -> Position {
        self.records.last().map_or(self.start, |r| r.0)
    }

    fn push(&mut self, kind: Kind, epoch: Epoch, lsn: Lsn, body: &[u8]) {
        let prev = self.end();
        let ts = CommitTs(prev.ts.0.max(1_000_000) + 10 + std::mem::take(&mut self.pause_us));
        let mut bytes = Vec::new();
        let header = Header { kind, epoch, lsn, ts, session: 0, sequence: 0 };
        let chain = encode(&mut bytes, prev.chain, &header, |b| b.extend_from_slice(body));
        self.records.push((Position { epoch, lsn, chain, ts }, bytes));
    }

    /// Adds `n` records of epoch `e`. The first one starts the epoch, unless the history is in it already. Each other
    /// record writes its LSN as a key.
    pub(crate) fn epoch(mut self, e: u64, n: u64) -> Self {
        for _ in 0..n {
            if self.end().epoch == Epoch(e) {
                self.put(e, "a");
            } else {
                let lsn = self.end().lsn.next();
                self.push(Kind::EpochStart, Epoch(e), lsn, &[]);
            }
        }
        self
    }

    /// Adds `n` records of epoch `e`, which differ from those that [`History::epoch`] adds.
    pub(crate) fn fork(mut self, e: u64, n: u64) -> Self {
        for _ in 0..n {
            self.put(e, "b");
        }
        self
    }

    /// Adds a record that was read from a repository. Returns false if it does not continue the history.
    pub(crate) fn replay(&mut self, record: &Record<'_>) -> bool {
        let mut bytes = Vec::new();
        let chain = encode(&mut bytes, self.end().chain, &record.header, |b| b.extend_from_slice(record.body));
        self.records.push((record.position(), bytes));
        chain == record.position().chain
    }

    pub(crate) fn pause(mut self, by: Duration) -> Self {
        self.pause_us += by.as_micros() as u64;
        self
    }

    fn put(&mut self, e: u64, value: &str) {
        let key = self.end().lsn.next().to_string();
        *self = std::mem::take(self).write(e, |batch| _ = batch.put(key.as_bytes(), value.as_bytes()).unwrap());
    }

    /// Adds a record of epoch `e`, whose batch `make` fills.
    pub(crate) fn write(mut self, e: u64, make: impl FnOnce(&mut Batch)) -> Self {
        let mut batch = Batch::new();
        let mut body = Vec::new();
        make(&mut batch);
        batch.encode(&mut body);
        let lsn = self.end().lsn.next();
        self.push(Kind::Batch, Epoch(e), lsn, &body);
        self
    }

    /// Returns the keys and values after the record `lsn`. Range deletes are not supported.
    pub(crate) fn content(&self, lsn: Lsn) -> BTreeMap<String, String> {
        let mut out = BTreeMap::new();
        let text = |b: &[u8]| String::from_utf8(b.to_vec()).unwrap();
        self.each_record(Lsn(1), lsn, |record| {
            let changes = if record.header.kind == Kind::Batch { record.body } else { &[0] };
            for op in ops(changes) {
                match op.unwrap() {
                    Op::Put { key, envelope, .. } => {
                        _ = out.insert(text(key), text(Value::decode(envelope).unwrap().data));
                    }
                    Op::Delete { key, .. } => _ = out.remove(&text(key)),
                    Op::DeleteRange { .. } => panic!("not supported"),
                }
            }
        });
        out
    }

    /// Returns the history up to `lsn`.
    pub(crate) fn cut(&self, lsn: u64) -> Self {
        let records = self.records.iter().filter(|r| r.0.lsn.0 <= lsn).cloned().collect();
        Self { start: self.start, records, pause_us: 0 }
    }

    /// Returns the history after `lsn`, as a log that released its first records.
    pub(crate) fn from(&self, lsn: u64) -> Self {
        let start = self.records.iter().rfind(|r| r.0.lsn.0 <= lsn).map_or(self.start, |r| r.0);
        let records = self.records.iter().filter(|r| r.0.lsn.0 > lsn).cloned().collect();
        Self { start, records, pause_us: 0 }
    }

    /// Starts a new timeline, whose first record has the LSN `at`.
    pub(crate) fn timeline(mut self, epoch: u64, timeline: TimelineId, parent: TimelineId, at: u64) -> Self {
        let start = TimelineStart { cluster: CLUSTER, timeline, parent, fork: self.end().lsn };
        self.push(Kind::TimelineStart, Epoch(epoch), Lsn(at), &start.encode());
        self
    }

    pub(crate) fn each_record(&self, from: Lsn, to: Lsn, mut f: impl FnMut(&Record<'_>)) {
        for (_, bytes) in self.records.iter().filter(|r| (from..=to).contains(&r.0.lsn)) {
            f(&Record::decode(bytes).unwrap());
        }
    }

    pub(crate) fn position(&self, lsn: u64) -> Position {
        self.records.iter().find(|r| r.0.lsn.0 == lsn).map_or(self.start, |r| r.0)
    }

    pub(crate) fn lsns(&self) -> Vec<u64> {
        self.records.iter().map(|r| r.0.lsn.0).collect()
    }

    /// Returns a checkpoint in `dir` of a store with the records up to `lsn`.
    pub(crate) fn checkpoint(&self, dir: &Path, lsn: u64) -> BaseSource {
        let env = Env::real();
        let data = dir.join("data");
        let to = dir.join("checkpoint");
        let mut store = Builder::create(env.clone(), &data, &Options::tiny(), None).unwrap();
        self.each_record(Lsn(1), Lsn(lsn), |r| store.replay(r).unwrap());
        store.finish_seed(Identity { cluster: CLUSTER, timeline: T1 }).unwrap();
        let checkpoint = Store::open_embedded(env, &data, &Options::tiny()).unwrap().checkpoint(&to).unwrap();
        assert_eq!(checkpoint.position, self.position(lsn));
        BaseSource::new(CheckpointFiles::detached(&to), checkpoint)
    }
}

/// A log in memory. A test can replace its records at any time.
#[derive(Debug)]
pub(crate) struct MemoryLog {
    history: Mutex<History>,
    /// Return records above the requested LSN, as a faulty log would.
    pub(crate) overshoot: AtomicBool,
}

impl MemoryLog {
    pub(crate) fn new(history: &History) -> Arc<Self> {
        Arc::new(Self { history: Mutex::new(history.clone()), overshoot: AtomicBool::new(false) })
    }

    pub(crate) fn get(&self) -> History {
        self.history.lock().unwrap().clone()
    }

    pub(crate) fn set(&self, history: &History) {
        *self.history.lock().unwrap() = history.clone();
    }
}

impl RecordSource for MemoryLog {
    fn epoch_start(&self, epoch: Epoch) -> Option<EpochStart> {
        self.history.lock().unwrap().records.iter().find(|r| r.0.epoch >= epoch).map(|(at, _)| EpochStart {
            epoch: at.epoch,
            lsn: at.lsn,
            ts: at.ts,
        })
    }

    fn start(&self) -> mainstay_engine::Result<Position> {
        Ok(self.history.lock().unwrap().start)
    }

    fn read(&self, from: Lsn, upto: Lsn, max_bytes: usize) -> mainstay_engine::Result<Option<Chunk>> {
        let history = self.history.lock().unwrap();
        let start = history.start.lsn;
        if from <= start {
            return Err(mainstay_engine::Error::LogGone { asked: from, oldest: start.next() });
        }
        let upto = if self.overshoot.load(Ordering::Relaxed) { Lsn::MAX } else { upto };
        let mut bytes = Vec::new();
        let mut ends = Vec::new();
        for (position, record) in history.records.iter().filter(|r| (from..=upto).contains(&r.0.lsn)) {
            if !ends.is_empty() && bytes.len() + record.len() > max_bytes {
                break;
            }
            bytes.extend_from_slice(record);
            ends.push(position.lsn);
        }
        let (Some(&first), Some(&last)) = (ends.first(), ends.last()) else { return Ok(None) };
        Ok(Some(Chunk { first, last, bytes }))
    }
}

/// The faults of a [`FaultStore`]. Numbers are percentages of the calls, unless stated otherwise.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Faults {
    /// Requests that fail without effect.
    pub(crate) unavailable: u64,
    /// Puts that take effect but return an error.
    pub(crate) lost_reply: u64,
    /// Creates that report an existing object although there is none.
    pub(crate) phantom_conflict: u64,
    /// Rejects the credentials of every put.
    pub(crate) denied: bool,
    /// Ignores `PutMode::Create` and overwrites objects.
    pub(crate) overwrites: bool,
    /// Returns empty listings.
    pub(crate) blind_list: bool,
    /// Log objects that a listing does not contain yet.
    pub(crate) stale_list: u64,
    /// Listings of the log behave like those of a directory that is being written. Each ends two records later than the one before,
    /// and lacks the record before its last. This needs one object for each record.
    pub(crate) racing_list: bool,
    /// Delay before each name of a listing, in seconds.
    pub(crate) slow_list: u64,
    /// The store disappears just before the next put. See [`FaultStore::mount`].
    pub(crate) unmount_at_put: bool,
}

/// An object store in memory with random faults.
pub(crate) struct FaultStore {
    inner: InMemory,
    /// What requests see while `inner` is not mounted.
    mount_point: InMemory,
    is_mounted: AtomicBool,
    /// Number of names in all listings.
    pub(crate) listed: Arc<AtomicUsize>,
    faults: Mutex<Faults>,
    /// Number of listings with [`Faults::racing_list`].
    races: AtomicUsize,
    written: Arc<Mutex<BTreeMap<ObjectPath, Duration>>>,
    /// How far the store's clock was advanced. It starts one second after 1970.
    clock: Mutex<Duration>,
    ticks: AtomicBool,
    /// Number of changes until the store no longer accepts any request, as if the process had been killed.
    changes_left: Arc<AtomicUsize>,
    rng: SeededRng,
    /// Number of retries of the repositories in this store.
    pub(crate) retries: AtomicUsize,
    /// The key of the repositories in this store.
    pub(crate) key: Mutex<Option<Key>>,
}

impl FaultStore {
    pub(crate) fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self {
            inner: InMemory::new(),
            mount_point: InMemory::new(),
            is_mounted: AtomicBool::new(true),
            listed: Arc::default(),
            races: AtomicUsize::new(0),
            faults: Mutex::new(Faults::default()),
            written: Arc::default(),
            clock: Mutex::default(),
            ticks: AtomicBool::new(false),
            changes_left: Arc::new(AtomicUsize::new(usize::MAX)),
            rng: SeededRng::new(seed),
            retries: AtomicUsize::new(40),
            key: Mutex::default(),
        })
    }

    /// Mounts or unmounts the store, as a disk. While it is not mounted, an empty store is in its place.
    pub(crate) fn mount(&self, mounted: bool) {
        self.is_mounted.store(mounted, Ordering::Relaxed);
    }

    pub(crate) fn advance(&self, by: Duration) {
        *self.clock.lock().unwrap() += by;
    }

    /// Sets the clock of the store to this time after its start.
    pub(crate) fn set_time(&self, time: Duration) {
        *self.clock.lock().unwrap() = time;
    }

    /// Lets a microsecond pass with each object that is written from now on.
    pub(crate) fn tick(&self) {
        self.ticks.store(true, Ordering::Relaxed);
    }

    /// Rejects all requests after this number of puts and deletes.
    pub(crate) fn die_after(&self, changes: usize) {
        self.changes_left.store(changes, Ordering::Relaxed);
    }

    pub(crate) fn is_dead(&self) -> bool {
        self.changes_left.load(Ordering::Relaxed) == 0
    }

    fn record_time(&self, at: &ObjectPath) {
        self.advance(Duration::from_micros(self.ticks.load(Ordering::Relaxed).into()));
        self.written.lock().unwrap().insert(at.clone(), *self.clock.lock().unwrap());
    }

    fn visible(&self) -> &InMemory {
        if self.is_mounted.load(Ordering::Relaxed) { &self.inner } else { &self.mount_point }
    }

    fn slow_and_counted(
        &self,
        names: BoxStream<'static, object_store::Result<ObjectMeta>>,
    ) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
        let f = *self.faults.lock().unwrap();
        if self.is_dead() {
            return futures::stream::iter([Err(unavailable())]).boxed();
        }
        if f.blind_list {
            return futures::stream::empty().boxed();
        }
        if self.hit(f.unavailable) {
            return futures::stream::iter([Err(unavailable())]).boxed();
        }
        let pause = Duration::from_secs(f.slow_list);
        let listed = Arc::clone(&self.listed);
        let written = Arc::clone(&self.written);
        let dice = SeededRng::new(if f.stale_list > 0 { self.rng.next_u64() } else { 0 });
        let names = names.filter(move |name| {
            let is_log = name.as_ref().is_ok_and(|meta| meta.location.as_ref().starts_with("wal/"));
            std::future::ready(!is_log || dice.below(100) >= f.stale_list)
        });
        let end = f.racing_list.then(|| 2 * self.races.fetch_add(1, Ordering::Relaxed) as u64 + 4);
        let names = names.filter(move |name| {
            std::future::ready(
                match end.and_then(|end| Some((end, ObjectName::parse(name.as_ref().ok()?.location.as_ref())?))) {
                    Some((end, ObjectName::Wal(name))) => name.last.0 <= end && name.last.0 != end - 1,
                    _ => true,
                },
            )
        });
        let slow = names.then(move |mut name| {
            listed.fetch_add(1, Ordering::Relaxed);
            if let Ok(meta) = &mut name {
                let at = written.lock().unwrap().get(&meta.location).copied().unwrap_or_default();
                meta.last_modified = <_>::default();
                meta.last_modified += at + Duration::from_secs(1);
            }
            async move {
                if !pause.is_zero() {
                    tokio::time::sleep(pause).await;
                }
                name
            }
        });
        slow.boxed()
    }

    pub(crate) fn set(&self, faults: Faults) {
        *self.faults.lock().unwrap() = faults;
    }

    fn hit(&self, percent: u64) -> bool {
        self.rng.below(100) < percent
    }
}

/// Counts a put or a delete. Returns an error if the store no longer accepts any.
fn count_change(left: &AtomicUsize) -> object_store::Result<()> {
    let less = |n: usize| if n == usize::MAX { Some(n) } else { n.checked_sub(1) };
    left.try_update(Ordering::Relaxed, Ordering::Relaxed, less).map(drop).map_err(|_| unavailable())
}

pub(crate) fn unavailable() -> object_store::Error {
    object_store::Error::Generic { store: "fault", source: "503 Slow Down".into() }
}

impl fmt::Debug for FaultStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FaultStore")
    }
}

impl fmt::Display for FaultStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FaultStore")
    }
}

#[async_trait]
impl ObjectStore for FaultStore {
    async fn put_opts(
        &self,
        at: &ObjectPath,
        payload: PutPayload,
        mut o: PutOptions,
    ) -> object_store::Result<PutResult> {
        // Let other tasks run, as a slow request would.
        tokio::task::yield_now().await;
        let f = *self.faults.lock().unwrap();
        if self.hit(f.unavailable) {
            return Err(unavailable());
        }
        if f.denied {
            return Err(object_store::Error::PermissionDenied { path: at.to_string(), source: "403".into() });
        }
        if o.mode == PutMode::Create && self.hit(f.phantom_conflict) {
            return Err(object_store::Error::AlreadyExists { path: at.to_string(), source: "409".into() });
        }
        if f.overwrites {
            o.mode = PutMode::Overwrite;
        }
        if f.unmount_at_put {
            self.mount(false);
        }
        count_change(&self.changes_left)?;
        let result = self.visible().put_opts(at, payload, o).await;
        if result.is_ok() {
            self.record_time(at);
        }
        if result.is_ok() && self.hit(f.lost_reply) { Err(unavailable()) } else { result }
    }

    async fn put_multipart_opts(
        &self,
        at: &ObjectPath,
        o: PutMultipartOptions,
    ) -> object_store::Result<Box<dyn MultipartUpload>> {
        count_change(&self.changes_left)?;
        self.record_time(at);
        self.visible().put_multipart_opts(at, o).await
    }

    async fn get_opts(&self, at: &ObjectPath, o: GetOptions) -> object_store::Result<GetResult> {
        let f = *self.faults.lock().unwrap();
        if self.is_dead() || self.hit(f.unavailable) {
            return Err(unavailable());
        }
        self.visible().get_opts(at, o).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, object_store::Result<ObjectPath>>,
    ) -> BoxStream<'static, object_store::Result<ObjectPath>> {
        let store = self.visible().clone();
        let left = Arc::clone(&self.changes_left);
        let deleted = locations.then(move |location| {
            let store = store.clone();
            let left = Arc::clone(&left);
            async move {
                let location = location?;
                count_change(&left)?;
                store.delete(&location).await?;
                Ok(location)
            }
        });
        deleted.boxed()
    }

    fn list(&self, prefix: Option<&ObjectPath>) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
        self.slow_and_counted(self.visible().list(prefix))
    }

    fn list_with_offset(
        &self,
        prefix: Option<&ObjectPath>,
        offset: &ObjectPath,
    ) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
        self.slow_and_counted(self.visible().list_with_offset(prefix, offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&ObjectPath>) -> object_store::Result<ListResult> {
        self.visible().list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &ObjectPath, to: &ObjectPath, o: CopyOptions) -> object_store::Result<()> {
        self.visible().copy_opts(from, to, o).await
    }
}

/// Returns a repository in `store` that retries without waiting.
pub(crate) fn repository(store: &Arc<FaultStore>) -> Repository {
    repository_with(store, Env::real())
}

/// Returns a repository in `store` that retries without waiting, and uses the files and the clock of `env`.
pub(crate) fn repository_with(store: &Arc<FaultStore>, env: Env) -> Repository {
    let policy = RetryPolicy {
        retries: store.retries.load(Ordering::Relaxed),
        min_delay: Duration::from_micros(1),
        max_delay: Duration::from_micros(2),
    };
    let key = store.key.lock().unwrap().clone();
    Repository::in_store(Arc::clone(store) as Arc<dyn ObjectStore>, "memory://test", env, policy, key)
}

pub(crate) async fn whole_catalog(store: &Arc<FaultStore>) -> Catalog {
    let repository = repository(store);
    let mut catalog = Catalog::load(&repository).await.unwrap();
    for timeline in catalog.known_timelines() {
        catalog.list_log(&repository.access().await.unwrap(), timeline, Lsn(1), Lsn::MAX).await.unwrap();
    }
    catalog
}

/// Returns the names of all objects under `prefix`.
pub(crate) async fn names(store: &FaultStore, prefix: &str) -> Vec<String> {
    let mut out: Vec<String> =
        store.inner.list(Some(&ObjectPath::from(prefix))).map(|m| m.unwrap().location.to_string()).collect().await;
    out.sort();
    out
}

/// Returns the LSN range in the name of a log object.
pub(crate) fn range_of(name: &str) -> RangeInclusive<u64> {
    let Some(ObjectName::Wal(w)) = ObjectName::parse(name) else { panic!("{name} is not a log object") };
    w.first.0..=w.last.0
}

/// Deletes an object, without faults.
pub(crate) async fn remove(store: &FaultStore, name: &str) {
    store.inner.delete(&ObjectPath::from(name)).await.unwrap();
}

/// Returns the names and the bytes of all objects, without faults.
pub(crate) async fn contents(store: &FaultStore) -> BTreeMap<String, Vec<u8>> {
    let mut out = BTreeMap::new();
    for name in names(store, "").await {
        let bytes = store.inner.get(&ObjectPath::from(name.as_str())).await.unwrap().bytes().await.unwrap();
        out.insert(name, bytes.to_vec());
    }
    out
}

/// Replaces the bytes of an object, without faults.
pub(crate) async fn replace(store: &FaultStore, name: &str, bytes: &[u8]) {
    store.inner.put(&ObjectPath::from(name), bytes.to_vec().into()).await.unwrap();
}

/// Gives an object the current time of the store.
pub(crate) fn touch(store: &FaultStore, name: &str) {
    store.record_time(&ObjectPath::from(name));
}

/// Flips a bit of an object, without faults.
pub(crate) async fn damage(store: &FaultStore, name: &str, at: usize) {
    let path = ObjectPath::from(name);
    let mut bytes = store.inner.get(&path).await.unwrap().bytes().await.unwrap().to_vec();
    bytes[at] ^= 1;
    store.inner.put(&path, bytes.into()).await.unwrap();
}

/// Copies the content of an object to another name, without faults. Returns its size.
pub(crate) async fn copy(store: &FaultStore, from: &str, to: &str) -> usize {
    let bytes = store.inner.get(&ObjectPath::from(from)).await.unwrap().bytes().await.unwrap();
    let size = bytes.len();
    store.inner.put(&ObjectPath::from(to), bytes.into()).await.unwrap();
    size
}

/// Returns a checkpoint in `dir` with arbitrary bytes as tables. It can be uploaded, but not restored.
pub(crate) fn opaque_checkpoint(dir: &Path, position: Position, tables: &[(u128, Vec<u8>)]) -> BaseSource {
    let env = Env::real();
    env.fs.create_dir_all(&dir.join("tables")).unwrap();
    let table = |(id, bytes): &(u128, Vec<u8>)| {
        write_atomic(&*env.fs, &dir.join("tables"), &format!("{id:032x}.table"), bytes).unwrap();
        TableFile { id: *id, bytes: bytes.len() as u64, blake3: *blake3::hash(bytes).as_bytes(), entries: 1 }
    };
    let tables = tables.iter().map(table).collect();
    BaseSource { files: CheckpointFiles::detached(dir), fs: None, position, tables, manifest: b"manifest".to_vec() }
}
