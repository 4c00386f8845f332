//! Replaces damaged tables of a running node with good copies, and runs a scrub on request.
//!
//! A copy comes from the repository or from the client. The engine verifies its hash before it replaces the table.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use mainstay_backup::{Repository, copy_table};
use mainstay_engine::Error;
use mainstay_engine::exec::Progress;
use mainstay_engine::fs::{File, OpenMode};
use mainstay_engine::store::{ScrubPass, Store};
use mainstay_engine::table::TableFile;
use mainstay_engine::tree::DamagedTable;
use mainstay_replication::driver::{Driver, SCRATCH_DIR};
use mainstay_tasks::{blocking, spawn_blocking};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::archive::Archive;
use crate::service::{Code, Failure, RetryClass};

/// Number of bytes that one step of a scrub reads.
const SCRUB_STEP: u64 = 4 << 20;
/// Time between two progress messages of a scrub.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The result of a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairResult {
    /// Where the copy came from.
    pub source: String,
    /// Size of the table.
    pub bytes: u64,
}

/// The damage that a node knows of.
#[derive(Debug)]
pub struct KnownDamage {
    /// The damaged tables.
    pub tables: Vec<DamagedTable>,
    /// A description of each damage in the log.
    pub log: Vec<String>,
}

/// Repairs tables of this node, one at a time. Cheap to clone.
#[derive(Clone, Debug)]
pub struct TableRepairer {
    driver: Arc<Driver>,
    archive: Archive,
    one: Arc<tokio::sync::Mutex<()>>,
}

impl TableRepairer {
    /// Creates the repair service of a node.
    #[must_use]
    pub fn new(driver: Arc<Driver>, archive: Archive) -> Self {
        Self { driver, archive, one: Arc::default() }
    }

    /// Returns the node's store.
    ///
    /// # Errors
    /// `NotReady` if the node has no data yet.
    pub fn store(&self) -> Result<Arc<Store>, Failure> {
        let none = || Failure::not_ready("this node has no open data yet");
        self.driver.store().cloned().ok_or_else(none)
    }

    /// Returns the known damage.
    ///
    /// # Errors
    /// `NotReady` if the node has no data yet.
    pub async fn damage(&self) -> Result<KnownDamage, Failure> {
        let store = self.store()?;
        blocking(move || Ok(KnownDamage { tables: store.tree().damaged_tables(), log: store.damaged_log() })).await
    }

    /// Replaces table `id` with a copy from the repository.
    ///
    /// # Errors
    /// `NoCopy` if the repository has no good copy, `BadRequest` if the node has no such table, `Overloaded` during
    /// another repair, and errors of the engine. The table is unchanged then.
    pub async fn from_repository(&self, id: u128) -> Result<RepairResult, Failure> {
        let _one = self.begin()?;
        let store = self.store()?;
        let table = Self::table(&store, id).await?;
        let copy = Scratch::new(&store).await?;
        let why = match self.archive.settings.repository() {
            None => "no repository is configured".to_owned(),
            Some(repository) => match download(&repository, &store, &table, &copy.path).await? {
                Ok(()) => return install(&store, &table, copy, repository.url().to_owned()).await,
                Err(why) => why,
            },
        };
        let text = format!("found no good copy of table {id:032x}: {why}");
        Err(Failure::new(Code::NoCopy, RetryClass::NotExecuted, text))
    }

    /// Replaces table `id` with the copy that the client sends. The transfer has a timeout, because it blocks other
    /// repairs.
    ///
    /// # Errors
    /// The same as [`TableRepairer::from_repository`]. Also `BadRequest` if the copy is damaged, is a copy of another table, or
    /// is not sent in time.
    pub async fn from_caller<S, E>(&self, id: u128, data: S) -> Result<RepairResult, Failure>
    where
        S: Stream<Item = Result<Bytes, E>> + Unpin + Send,
        E: ToString,
    {
        let _one = self.begin()?;
        let store = self.store()?;
        let table = Self::table(&store, id).await?;
        let copy = Scratch::new(&store).await?;
        receive(data, TransferTimeout::new(table.bytes), table.bytes, copy.create().await?, &copy.path).await?;
        install(&store, &table, copy, "the given file".to_owned()).await
    }

    /// Reads and verifies all files of this node once, at about `rate` bytes per second (0 = no limit). The receiver
    /// gets the progress, and the result as its last message. Dropping the receiver ends the scrub.
    ///
    /// # Errors
    /// `NotReady` if the node has no data yet. The receiver gets `Stopped` if the scrub ends early.
    pub fn scrub(&self, rate: u64) -> Result<mpsc::Receiver<Result<ScrubPass, Failure>>, Failure> {
        let store = self.store()?;
        let (tx, rx) = mpsc::channel(4);
        mainstay_tasks::spawn(run_scrub(store, rate, tx));
        Ok(rx)
    }

    fn begin(&self) -> Result<tokio::sync::OwnedMutexGuard<()>, Failure> {
        let busy = "another repair is running on this node; try again when it is finished";
        Arc::clone(&self.one)
            .try_lock_owned()
            .map_err(|_| Failure::new(Code::Overloaded, RetryClass::NotExecuted, busy))
    }

    /// Returns the manifest's entry of a table.
    async fn table(store: &Arc<Store>, id: u128) -> Result<TableFile, Failure> {
        let at = Arc::clone(store);
        let tables = blocking(move || Ok::<_, Failure>(at.tree().pinned_tables().tables)).await?;
        tables.into_iter().find(|t| t.id == id).ok_or_else(|| {
            Failure::bad(format!(
                "this node has no table {id:032x}; a compaction may have removed it, run `mainstay scrub` to check"
            ))
        })
    }
}

/// Runs a scrub and sends its progress and its result. Aborts a scrub that ends early, so that the next request does
/// not continue it.
async fn run_scrub(store: Arc<Store>, rate: u64, tx: mpsc::Sender<Result<ScrubPass, Failure>>) {
    let ended = scrub_all(&store, rate, &tx).await;
    if !matches!(ended, Ok(Some(_))) {
        // This waits for the current step and thus for the disk.
        let _ = spawn_blocking(move || store.abort_scrub()).await;
    }
    if let Some(last) = ended.transpose() {
        let _ = tx.send(last).await;
    }
}

/// Reads all files and sends the progress. Returns `None` if the receiver was dropped.
async fn scrub_all(
    store: &Arc<Store>,
    rate: u64,
    tx: &mpsc::Sender<Result<ScrubPass, Failure>>,
) -> Result<Option<ScrubPass>, Failure> {
    let before = store.scrub_stats();
    // A pass that is already running may have read files before they were damaged, so wait for the end of the next one.
    let passes = before.passes + if before.running { 2 } else { 1 };
    let clock = Arc::clone(&store.env().clock);
    let mut reported = clock.monotonic();
    loop {
        let begun = clock.monotonic();
        let step = if rate == 0 { SCRUB_STEP } else { SCRUB_STEP.min(rate) };
        let stepping = Arc::clone(store);
        let stepped = spawn_blocking(move || stepping.scrub_step(step)).await;
        let progress = stepped.map_err(|e| {
            let text = format!(
                "the scrub stopped before it had read all files ({e}); the node is still running, and its log has the cause"
            );
            Failure::new(Code::Stopped, RetryClass::NotExecuted, text)
        })?;
        // The next pass may have started by now, so ask for the last completed one.
        if let Some(pass) = store.last_scrub().filter(|p| p.stats.passes >= passes) {
            return Ok(Some(pass));
        }
        if clock.monotonic().saturating_sub(reported) >= PROGRESS_INTERVAL {
            reported = clock.monotonic();
            let so_far = ScrubPass { stats: store.scrub_stats(), unread: Vec::new() };
            if tx.send(Ok(so_far)).await.is_err() {
                return Ok(None);
            }
        }
        if rate > 0 && progress == Progress::Worked {
            let due = Duration::from_secs_f64(step as f64 / rate as f64);
            tokio::time::sleep(due.saturating_sub(clock.monotonic().saturating_sub(begun))).await;
        }
    }
}

/// Maximum time between two parts of a transfer.
const PART_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum rate of a transfer in bytes per second.
const RATE_MIN: u64 = 64 << 10;

/// Limits the time for each part of a transfer, and for the whole transfer.
#[derive(Clone, Copy, Debug)]
struct TransferTimeout {
    part: Duration,
    until: Instant,
}

impl TransferTimeout {
    fn new(bytes: u64) -> Self {
        Self::of(PART_TIMEOUT, PART_TIMEOUT + Duration::from_secs(bytes / RATE_MIN))
    }

    fn of(part: Duration, all: Duration) -> Self {
        Self { part, until: Instant::now() + all }
    }

    /// Waits for the next part. After a timeout, returns the reason as the end of a sentence about the sender.
    async fn wait<T>(&self, next: impl Future<Output = T>) -> Result<T, String> {
        let now = Instant::now();
        if now >= self.until {
            return Err("sends too slowly".to_owned());
        }
        match tokio::time::timeout_at(self.until.min(now + self.part), next).await {
            Ok(part) => Ok(part),
            Err(_) if now + self.part > self.until => Err("sends too slowly".to_owned()),
            Err(_) => Err(format!("sent nothing for {:?}", self.part)),
        }
    }
}

/// Writes the received data to a file. Fails if there are more than `bytes` bytes.
async fn receive<S, E>(
    mut data: S,
    timeout: TransferTimeout,
    bytes: u64,
    file: Arc<dyn File>,
    path: &Path,
) -> Result<(), Failure>
where
    S: Stream<Item = Result<Bytes, E>> + Unpin + Send,
    E: ToString,
{
    let broken = |why: &str| {
        let text = format!("the transfer of the copy failed: {why}; nothing was changed");
        Failure::new(Code::BadRequest, RetryClass::NotExecuted, text)
    };
    let mut at = 0;
    loop {
        let part = match timeout.wait(data.next()).await {
            Ok(None) => return Ok(()),
            Ok(Some(part)) => part.map_err(|e| broken(&e.to_string()))?,
            Err(why) => return Err(broken(&format!("the client {why}"))),
        };
        if part.is_empty() {
            return Err(broken("the client sent an empty part"));
        }
        let end = at + part.len() as u64;
        if end > bytes {
            return Err(Failure::bad(format!("this is not a copy of the table: it is longer than {bytes} bytes")));
        }
        let file = Arc::clone(&file);
        let path = path.to_owned();
        blocking(move || file.write_all_at(&part, at).map_err(|e| Error::io("write", &path, e))).await?;
        at = end;
    }
}

/// Downloads a copy of the table from the repository. The inner error says why the repository has none.
async fn download(
    repository: &Repository,
    store: &Store,
    table: &TableFile,
    to: &Path,
) -> Result<Result<(), String>, Failure> {
    match copy_table(repository, store.identity().cluster, table, to, |_| {}).await {
        Ok(true) => Ok(Ok(())),
        Ok(false) => Ok(Err(format!("no base backup in {} has it", repository.url()))),
        Err(mainstay_backup::Error::Engine(e)) => Err(e.into()),
        Err(e) => Ok(Err(format!("repository {}: {e}", repository.url()))),
    }
}

/// Replaces the table with the copy. The engine verifies the copy first.
async fn install(
    store: &Arc<Store>,
    table: &TableFile,
    copy: Scratch,
    source: String,
) -> Result<RepairResult, Failure> {
    let at = Arc::clone(store);
    let id = table.id;
    let path = copy.path.clone();
    let done = spawn_blocking(move || at.repair_table(id, &path)).await;
    let done = done.unwrap_or_else(|e| Err(Error::Stopped(format!("the repair ended: {e}"))));
    match done {
        Ok(()) => {
            tracing::warn!(table = %format!("{id:032x}"), %source, "replaced a damaged table with a good copy");
            Ok(RepairResult { source, bytes: table.bytes })
        }
        Err(Error::Corruption { path, offset, what, .. }) if path == copy.path => Err(Failure::bad(format!(
            "the copy from {source} cannot be used: {what} (offset {offset}); nothing was changed"
        ))),
        Err(e) => Err(e.into()),
    }
}

/// A temporary file for a copy. It is removed on drop, or when the node starts again.
#[derive(Debug)]
struct Scratch {
    path: PathBuf,
    fs: Arc<dyn mainstay_engine::fs::Fs>,
}

impl Scratch {
    async fn new(store: &Arc<Store>) -> Result<Self, Failure> {
        let dir = store.dir().join(SCRATCH_DIR);
        let path = dir.join(format!("repair-{:016x}.table", store.env().rng.next_u64()));
        let fs = Arc::clone(&store.env().fs);
        let making = Arc::clone(&fs);
        blocking(move || making.create_dir_all(&dir).map_err(|e| Error::io("create", &dir, e))).await?;
        Ok(Self { path, fs })
    }

    async fn create(&self) -> Result<Arc<dyn File>, Failure> {
        let fs = Arc::clone(&self.fs);
        let path = self.path.clone();
        blocking(move || fs.open(&path, OpenMode::CreateNew).map_err(|e| Error::io("create", &path, e).into())).await
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // If this fails, the next start removes the file.
        let _ = self.fs.remove_file(&self.path);
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "these tests use real files")]
mod tests {
    use futures::stream;
    use mainstay_engine::batch::Batch;
    use mainstay_engine::fs::Fs;
    use mainstay_engine::fs::os::OsFs;
    use mainstay_engine::store::{Durability, Identity};
    use mainstay_engine::{ClusterId, Env, Options, TimelineId};

    use super::*;

    const LONG: Duration = Duration::from_secs(3600);
    const SHORT: Duration = Duration::from_millis(50);

    type Chunk = Result<Bytes, String>;

    /// Receives a copy of at most `bytes` bytes. Returns its length or the error.
    async fn received<S: Stream<Item = Chunk> + Unpin + Send>(bytes: u64, data: S, timeout: TransferTimeout) -> String {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("copy");
        let file = OsFs::new().open(&path, OpenMode::CreateNew).unwrap();
        let received = receive(data, timeout, bytes, Arc::clone(&file), &path);
        let received = tokio::time::timeout(Duration::from_secs(60), received).await.expect("the transfer hangs");
        received.map_or_else(
            |f| {
                assert_ne!(f.class, RetryClass::Indeterminate, "{f}");
                f.message
            },
            |()| format!("{} bytes", file.len().unwrap()),
        )
    }

    #[tokio::test]
    async fn a_transfer_ends_if_the_client_sends_too_much_nothing_or_too_slowly() {
        let part = |bytes: usize| Ok(Bytes::from(vec![7; bytes]));
        assert_eq!(received(9, stream::iter([part(4), part(5)]), TransferTimeout::of(LONG, LONG)).await, "9 bytes");
        let over = received(9, stream::iter([part(4), part(6)]), TransferTimeout::of(LONG, LONG)).await;
        assert!(over.contains("longer than 9 bytes"), "{over}");
        let empty = received(9, stream::repeat_with(|| part(0)), TransferTimeout::of(LONG, LONG)).await;
        assert!(empty.contains("the client sent an empty part"), "{empty}");
        let silent = received(9, stream::pending(), TransferTimeout::of(SHORT, LONG)).await;
        assert!(silent.contains("the client sent nothing for 50ms"), "{silent}");
        let trickle = received(u64::MAX, stream::repeat_with(|| part(1)), TransferTimeout::of(LONG, SHORT)).await;
        assert!(trickle.contains("the client sends too slowly"), "{trickle}");
    }

    #[tokio::test]
    async fn a_scrub_is_aborted_when_its_receiver_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let identity = Identity { cluster: ClusterId(1), timeline: TimelineId(1) };
        let store = Store::create(Env::real(), dir.path(), &Options::default(), identity).unwrap();
        let mut batch = Batch::new();
        batch.put(b"k", b"v").unwrap();
        store.write(&batch, &[], Durability::Synced).unwrap();
        store.tree().flush_all().unwrap();
        let store = Arc::new(store);
        let (tx, rx) = mpsc::channel(4);
        drop(rx);
        run_scrub(Arc::clone(&store), 1, tx).await;
        let stats = store.scrub_stats();
        assert!(stats.files_total > 0 && !stats.running && stats.passes == 0, "{stats:?}");
        let (tx, mut progress) = mpsc::channel(4);
        run_scrub(Arc::clone(&store), 0, tx).await;
        let pass = progress.recv().await.unwrap().unwrap();
        assert!(pass.is_whole() && pass.stats.passes == 1 && !store.scrub_stats().running, "{pass:?}");
    }
}
