//! The receiving end of a transfer: it writes the tables that this node lacks, and makes a store of them.
//!
//! The network, the writes and the syncs work at the same time, with a bounded queue between them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use mainstay_engine::Env;
use mainstay_engine::directory::REPLACED;
use mainstay_engine::restore::Builder;
use mainstay_engine::table::TableFile;
use mainstay_tasks::blocking;
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};

use super::checkpoint::{CheckpointHeader, FetchResult, peer_error};
use super::incoming_tables::{IncomingTables, SyncRequest, TableDigest, TableWriter};
use super::staged_transfer::INCOMING;
use super::transport::{CheckpointPart, CheckpointRequest, REQUEST_TABLES_MAX, TransportError};
use super::{Driver, SlowPhase, Trouble};

/// Number of parts that are written at a time, while the next ones arrive.
const CHUNK_PARTS: usize = 8;
/// Maximum number of MiB that wait for a sync while another sync runs, on a node that is not following its primary.
const SYNC_BACKLOG: usize = 8;
/// Silence after which a transfer is given up.
const PART_TIMEOUT: Duration = Duration::from_secs(30);

/// The parts of a checkpoint as they arrive from the primary.
pub(super) type CheckpointParts = mpsc::Receiver<Result<CheckpointPart, TransportError>>;

pub(super) async fn next_part(parts: &mut CheckpointParts) -> FetchResult<Option<CheckpointPart>> {
    match tokio::time::timeout(PART_TIMEOUT, parts.recv()).await {
        Ok(part) => Ok(part.transpose()?),
        Err(_) => peer_error("the peer stopped sending"),
    }
}

/// Parts that are written together.
struct Chunk {
    parts: Vec<CheckpointPart>,
    /// How the transfer has ended, if these are its last parts.
    end: Option<FetchResult<()>>,
}

async fn next_chunk(arriving: &mut CheckpointParts) -> Chunk {
    let mut parts = Vec::new();
    while parts.len() < CHUNK_PARTS {
        match next_part(arriving).await {
            Ok(Some(part)) => parts.push(part),
            end => return Chunk { parts, end: Some(end.map(drop)) },
        }
    }
    Chunk { parts, end: None }
}

/// The result of writing a chunk.
struct WrittenChunk {
    /// The table to which the next bytes belong.
    unfinished: Option<Box<TableWriter>>,
    syncs: Vec<SyncRequest>,
}

/// What outlasts one attempt to receive a transfer.
#[derive(Debug)]
pub(super) struct IncomingTransfers {
    /// Locked by the running attempt.
    tables: Arc<Mutex<IncomingTables>>,
    /// Number of attempts that have failed since the node last needed no transfer.
    failures: AtomicU32,
    /// Whether the last answer of a primary was that it can continue this node's log.
    log_connects: AtomicBool,
}

impl IncomingTransfers {
    pub(super) fn new(env: &Env, data_dir: &Path) -> Self {
        Self {
            tables: Arc::new(Mutex::new(IncomingTables::new(env, data_dir))),
            failures: AtomicU32::new(0),
            log_connects: AtomicBool::new(false),
        }
    }

    /// Counts a failed attempt. Returns the number of earlier ones.
    pub(super) fn count_failure(&self) -> u32 {
        self.failures.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failures.load(Ordering::Relaxed) > 0
    }

    /// Forgets the failed attempts, and returns their number.
    pub(super) fn take_failures(&self) -> u32 {
        self.failures.swap(0, Ordering::Relaxed)
    }

    pub(super) fn log_connects(&self) -> bool {
        self.log_connects.load(Ordering::Relaxed)
    }

    pub(super) fn set_log_connects(&self, connects: bool) {
        self.log_connects.store(connects, Ordering::Relaxed);
    }
}

impl Driver {
    /// Removes the tables of an interrupted transfer once they are not needed, unless another transfer is running.
    pub(super) async fn discard_incoming(&self) {
        let Ok(tables) = Arc::clone(&self.incoming.tables).try_lock_owned() else { return };
        if !tables.may_exist() {
            return;
        }
        self.settings.set_transferred_bytes(0);
        if let Err(e) = blocking(move || tables.discard()).await {
            tracing::debug!(error = %e, "cannot remove the tables of an interrupted transfer");
        }
    }
}

/// One attempt to receive a transfer. The next attempt can begin only when the last thread has dropped this one.
pub(super) struct TransferReceiver {
    pub(super) driver: Arc<Driver>,
    tables: OwnedMutexGuard<IncomingTables>,
}

impl Drop for TransferReceiver {
    fn drop(&mut self) {
        self.driver.status.set_slow_phase(None);
    }
}

impl TransferReceiver {
    /// Begins an attempt. Waits for an earlier one that was given up, because its threads may still be writing.
    pub(super) async fn begin(driver: &Arc<Driver>) -> Arc<Self> {
        let tables = Arc::clone(&driver.incoming.tables).lock_owned().await;
        Arc::new(Self { driver: Arc::clone(driver), tables })
    }

    /// Verifies the tables that earlier attempts have left. Returns the request for a plain transfer of all others.
    pub(super) async fn prepare_request(self: &Arc<Self>) -> FetchResult<CheckpointRequest> {
        let this = Arc::clone(self);
        let unverified = blocking(move || this.tables.prepare()).await?;
        for (done, &id) in unverified.iter().enumerate() {
            self.driver.status.set_slow_phase(Some(SlowPhase::Verifying { done, total: unverified.len() }));
            let this = Arc::clone(self);
            blocking(move || this.tables.verify(id)).await?;
        }
        let tables = self.tables.list().iter().take(REQUEST_TABLES_MAX).map(|table| table.blake3).collect();
        Ok(CheckpointRequest { cluster: self.driver.identity().cluster, tables, accepts_offer: false })
    }

    /// Whether a table has arrived, in this attempt or an earlier one.
    pub(super) fn has(&self, table: &TableFile) -> bool {
        self.tables.has(&table.into())
    }

    /// Fails unless all of `tables` have arrived. A response also ends without an error if it has left out a table.
    pub(super) fn check_arrived(&self, tables: &[TableFile]) -> FetchResult<()> {
        if tables.iter().all(|table| self.has(table)) { Ok(()) } else { peer_error("the peer has left out a table") }
    }

    /// Removes the tables that are not `wanted`, and checks that the disk has space for the missing ones. Those include `remote_bytes`
    /// that the primary does not send.
    pub(super) async fn make_room(self: &Arc<Self>, wanted: &[TableFile], remote_bytes: u64) -> FetchResult<()> {
        let this = Arc::clone(self);
        let wanted: Vec<_> = wanted.iter().map(TableDigest::from).collect();
        blocking(move || {
            this.tables.keep_only(&wanted)?;
            let size = |tables: &[TableDigest]| tables.iter().fold(0_u64, |sum, table| sum.saturating_add(table.bytes));
            let done = size(&this.tables.list());
            let total = size(&wanted);
            debug_assert!(done <= total, "a table that the checkpoint lacks was kept");
            this.check_space(total - done)?;
            this.report_start(done, total.saturating_sub(remote_bytes));
            Ok(())
        })
        .await
    }

    /// Fails if the disk has no space for the missing tables and the first segment of the new log. Blocks.
    fn check_space(&self, missing_bytes: u64) -> FetchResult<()> {
        let Driver { env, settings, .. } = &*self.driver;
        let needed = missing_bytes.saturating_add(settings.options.segment_bytes);
        // A file system that does not say is taken to have enough space.
        if let Some(free) = settings.space_for_transfer(env)
            && free < needed
        {
            let needed = needed >> 20;
            let free = free >> 20;
            let has_old_data =
                env.fs.list(&settings.dir).is_ok_and(|all| all.iter().any(|name| name.starts_with(REPLACED)));
            let hint = if has_old_data {
                "; the directories replaced-* contain old data, which you may move away"
            } else {
                ""
            };
            return peer_error(format!("the transfer needs {needed} MiB on this disk, {free} MiB are free{hint}"));
        }
        Ok(())
    }

    /// Publishes that the tables are about to arrive. `done` of their `total` bytes are there already.
    fn report_start(&self, done: u64, total: u64) {
        if done > 0 {
            tracing::info!(
                bytes = done,
                total_bytes = total,
                "resuming the transfer with the tables that have arrived"
            );
        }
        // This attempt can take hours, and may end like the last one.
        let trouble = self.driver.status.role().trouble.clone();
        if let Some(Trouble::TransferFailed(why)) = &trouble {
            self.driver.replace_trouble(trouble.as_ref(), Some(&Trouble::TransferRepeated(why.clone())));
        }
        self.driver.status.set_slow_phase(Some(SlowPhase::Transfer { done, total }));
        self.driver.settings.set_transferred_bytes(done);
    }

    /// Receives, writes and syncs the tables, all three at the same time. After an error, the complete tables stay.
    pub(super) async fn receive(self: &Arc<Self>, mut parts: CheckpointParts) -> FetchResult<()> {
        // A large sync would delay those of the log, for which commits may wait.
        let backlog = if self.driver.incoming.log_connects() { 1 } else { SYNC_BACKLOG };
        let (to_sync, mut unsynced) = mpsc::channel(backlog);
        let writing = async move {
            let mut table = None;
            let mut chunk = next_chunk(&mut parts).await;
            loop {
                let this = Arc::clone(self);
                let to_sync = &to_sync;
                let Chunk { parts: arrived, end } = chunk;
                let written = async move {
                    let WrittenChunk { unfinished, syncs } = blocking(move || this.write(table, arrived)).await?;
                    for request in syncs {
                        to_sync.send(request).await.or_else(|_| peer_error("the tables cannot be synced"))?;
                    }
                    FetchResult::Ok(unfinished)
                };
                if let Some(end) = end {
                    return written.await.and(end);
                }
                let (written, next) = tokio::join!(written, next_chunk(&mut parts));
                table = written?;
                chunk = next;
            }
        };
        let syncing = async move {
            loop {
                let this = Arc::clone(self);
                let mut requests = Vec::new();
                if unsynced.recv_many(&mut requests, backlog).await == 0 {
                    return Ok(());
                }
                blocking(move || this.tables.sync(&requests)).await?;
            }
        };
        let (written, synced): (_, FetchResult<()>) = tokio::join!(writing, syncing);
        // A failed sync comes first, because it ends this node.
        synced.and(written)
    }

    /// Writes parts without waiting for a sync. `table` is the one to which the next bytes belong. Blocks.
    fn write(&self, mut table: Option<Box<TableWriter>>, parts: Vec<CheckpointPart>) -> FetchResult<WrittenChunk> {
        let mut requests = Vec::new();
        for part in parts {
            table = match (part, table) {
                (CheckpointPart::Offer(_) | CheckpointPart::Start { .. }, _) => {
                    return peer_error("the peer started twice");
                }
                (CheckpointPart::Table { .. }, Some(_)) => {
                    return peer_error("the peer sent less of a table than announced");
                }
                (CheckpointPart::Table { id, bytes, blake3 }, None) => {
                    Some(Box::new(self.tables.create(TableDigest { id, bytes, blake3 })?))
                }
                (CheckpointPart::Data(_), None) => {
                    return peer_error("the peer sent data without a table");
                }
                (CheckpointPart::Data(data), Some(mut writer)) => {
                    requests.extend(writer.write(&data)?);
                    if let Some(done) = self.driver.status.add_transferred(data.len() as u64) {
                        self.driver.settings.set_transferred_bytes(done);
                    }
                    if writer.left() > 0 {
                        Some(writer)
                    } else {
                        let damaged = |path: PathBuf| peer_error(format!("{} arrived damaged", path.display()));
                        requests.push(writer.finish().or_else(damaged)?);
                        None
                    }
                }
            };
        }
        Ok(WrittenChunk { unfinished: table, syncs: requests })
    }

    /// Makes a store of the tables, all of which `env` can read. Blocks.
    pub(super) fn build(&self, env: Env, header: &CheckpointHeader) -> FetchResult<()> {
        let settings = &self.driver.settings;
        // If the tables do not open, the next attempt must not rely on them.
        self.tables.forget();
        self.tables.sync_names()?;
        let builder = Builder::create(env, &settings.dir.join(INCOMING), &settings.options, Some(&header.manifest))?;
        if builder.position() != header.position {
            return peer_error("the checkpoint is not at the position that was announced");
        }
        Ok(builder.finish_seed(header.identity)?)
    }
}
