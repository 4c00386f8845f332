//! Fetching all data of the primary to a node that has none, or whose log no longer connects.
//!
//! The transfer is received beside the node's old data and takes its place only when it is complete. Every table is checked
//! against its hash. Before that, the node's newer records are added to it (see `staged_log`), and those that the primary
//! lacks are saved (see `lost`).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_engine::fs::{OpenMode, SYNC_BYTES};
use mainstay_engine::log::Log;
use mainstay_engine::restore::Builder;
use mainstay_engine::store::{Identity, final_if_sync};
use mainstay_engine::{Env, Epoch, Error, Lsn, Position, Result, TimelineId};
use mainstay_tasks::blocking;
use tokio::sync::{OwnedMutexGuard, mpsc};

use super::planted::{Bug, planted};
use super::staged_log::StagedLog;
use super::staged_transfer::{INCOMING, StagedTransfer, remove_dir};
use super::transport::{CheckpointPart, TransportError};
use super::{Driver, LongStep, RETRY, lost};

/// Number of parts that are written at a time, while the next ones arrive.
const CHUNK_PARTS: usize = 16;
/// Silence after which a transfer is given up.
const PART_TIMEOUT: Duration = Duration::from_secs(30);

/// Why no transfer was received.
#[derive(Debug)]
pub(super) enum FetchError {
    /// The peer did not send it as it should. It may do so later.
    Peer(String),
    /// This node could not store it.
    Own(Error),
}

impl From<Error> for FetchError {
    fn from(e: Error) -> Self {
        Self::Own(e)
    }
}

impl From<mainstay_tasks::Aborted> for FetchError {
    fn from(aborted: mainstay_tasks::Aborted) -> Self {
        Self::Own(aborted.into())
    }
}

impl From<TransportError> for FetchError {
    fn from(e: TransportError) -> Self {
        Self::Peer(e.to_string())
    }
}

/// What the primary sends.
type Parts = mpsc::Receiver<std::result::Result<CheckpointPart, TransportError>>;

/// A result of what a peer sends.
type FetchResult<T> = std::result::Result<T, FetchError>;

fn peer_error<T>(what: impl Into<String>) -> FetchResult<T> {
    Err(FetchError::Peer(what.into()))
}

impl Driver {
    /// Reports a failed transfer, and waits before the next one.
    pub(super) async fn fetch_failed(&self, e: FetchError) -> Result<()> {
        tokio::time::sleep(self.note_failed_transfer(e)?).await;
        Ok(())
    }

    /// Returns the pause before the next attempt, or an error that ends the node.
    pub(super) fn note_failed_transfer(&self, e: FetchError) -> Result<Duration> {
        let why = match e {
            // No further attempt: the disk may have lost what the next one would find [I3].
            FetchError::Own(e) if e.is_failed_sync() => return Err(final_if_sync(&self.env, e)),
            FetchError::Own(e @ Error::Stopped(_)) => return Err(e),
            FetchError::Own(Error::LogGone { .. }) => {
                "clients wrote more during the transfer than this node retains; raise storage.retained_log_bytes"
                    .to_owned()
            }
            FetchError::Own(e) => e.to_string(),
            FetchError::Peer(why) => why,
        };
        self.set_trouble(Some(format!("cannot fetch the data of the primary: {why}")));
        let failures = self.failed_transfers.fetch_add(1, Ordering::Relaxed).min(8);
        Ok(10 * RETRY * (1 << failures))
    }

    /// Decides that the data of this node is kept aside, beginning with the next start. The node then joins its cluster like
    /// a new one.
    ///
    /// # Errors
    /// The operating system's. The data stays in use then.
    pub fn set_data_aside(&self) -> Result<()> {
        let dir = self.settings.dir.join(INCOMING);
        self.env.fs.create_dir_all(&dir).map_err(|e| Error::io("create", &dir, e))?;
        // A complete transfer without any files.
        StagedTransfer::new(true, self.env.clock.wall()).declare_complete(&self.env, &self.settings.dir)
    }

    /// Receives a transfer of the primary's data beside this node's own.
    pub(super) async fn fetch_transfer(self: &Arc<Self>, addr: &str) -> FetchResult<Transfer> {
        // An earlier attempt that was given up may still be writing.
        let lock = Arc::clone(&self.receiving).lock_owned().await;
        let slot = self.store().map(|store| store.log().slot("transfer", store.applied().get()));
        let mut parts = self.transport.fetch_checkpoint(addr, self.identity().cluster).await?;
        let Some(CheckpointPart::Start { cluster, timeline, position, epochs, manifest, total_bytes, .. }) =
            next_part(&mut parts).await?
        else {
            return peer_error("the peer sent no checkpoint");
        };
        // The checkpoint can be older or newer than what this node had applied.
        let slot = slot.and(self.store().map(|store| store.log().slot("transfer", position.lsn)));
        let dir = self.settings.dir.join(INCOMING);
        let receiver = Receiver { driver: Arc::clone(self), dir, table: None, _lock: lock };
        let mut receiver = blocking(move || receiver.prepare(total_bytes).map(|()| receiver)).await?;
        *self.long_step.lock() = Some(LongStep::Transfer { done: 0, total: total_bytes });
        let mut chunk = self.next_chunk(&mut parts).await?;
        while !chunk.is_empty() {
            let writing = blocking(move || receiver.write(chunk).map(|()| receiver));
            let (written, next) = tokio::join!(writing, self.next_chunk(&mut parts));
            // An error of the disk comes first, because it may end this node.
            (receiver, chunk) = (written?, next?);
        }
        blocking(move || {
            receiver.build(Identity { cluster, timeline }, position, &manifest)?;
            let Driver { env, settings, .. } = &*receiver.driver;
            let open = || Log::open(env, &receiver.dir, &settings.options, position.lsn, position);
            let log = slot.map(|slot| open().map(|(log, _)| StagedLog { log, slot })).transpose()?;
            if let Some((log, store)) = log.as_ref().zip(receiver.driver.store()) {
                // Most records are copied now, while the node still acknowledges writes.
                log.extend_from(store, &epochs)?;
            }
            Ok(Transfer { log, receiver, timeline, epochs })
        })
        .await
    }

    /// Receives the next parts. Returns none at the end of a complete transfer.
    async fn next_chunk(&self, parts: &mut Parts) -> FetchResult<Vec<CheckpointPart>> {
        let mut chunk = Vec::new();
        while chunk.len() < CHUNK_PARTS
            && let Some(part) = next_part(parts).await?
        {
            if let (CheckpointPart::Data(data), Some(LongStep::Transfer { done, .. })) =
                (&part, &mut *self.long_step.lock())
            {
                *done += data.len() as u64;
            }
            chunk.push(part);
        }
        Ok(chunk)
    }
}

async fn next_part(parts: &mut Parts) -> FetchResult<Option<CheckpointPart>> {
    match tokio::time::timeout(PART_TIMEOUT, parts.recv()).await {
        Ok(part) => Ok(part.transpose()?),
        Err(_) => peer_error("the peer stopped sending"),
    }
}

/// Writes a transfer to the disk. All its methods block.
struct Receiver {
    driver: Arc<Driver>,
    dir: PathBuf,
    table: Option<Incoming>,
    _lock: OwnedMutexGuard<()>,
}

impl Drop for Receiver {
    fn drop(&mut self) {
        *self.driver.long_step.lock() = None;
    }
}

impl Receiver {
    fn prepare(&self, total_bytes: u64) -> FetchResult<()> {
        let Driver { env, settings, .. } = &*self.driver;
        remove_dir(env, &self.dir)?;
        let needed = total_bytes.saturating_add(settings.options.segment_bytes);
        // A file system that does not say is taken to have enough space.
        if let Ok(free) = env.fs.free_bytes(&settings.dir)
            && free < needed
        {
            let (needed, free) = (needed >> 20, free >> 20);
            return peer_error(format!("the transfer needs {needed} MiB on this disk, {free} MiB are free"));
        }
        let tables = self.dir.join("tables");
        Ok(env.fs.create_dir_all(&tables).map_err(|e| Error::io("create", &tables, e))?)
    }

    fn write(&mut self, parts: Vec<CheckpointPart>) -> FetchResult<()> {
        parts.into_iter().try_for_each(|part| match part {
            CheckpointPart::Table { id, bytes, blake3 } => {
                let next = Incoming::create(&self.driver.env, &self.dir.join("tables"), id, bytes, blake3)?;
                finish_table(self.table.replace(next))
            }
            CheckpointPart::Data(data) => match &mut self.table {
                Some(table) => table.write(&data),
                None => peer_error("the peer sent data without a table"),
            },
            CheckpointPart::Start { .. } => peer_error("the peer started twice"),
        })
    }

    /// Makes a store of the tables.
    fn build(&mut self, identity: Identity, position: Position, manifest: &[u8]) -> FetchResult<()> {
        let Driver { env, settings, .. } = &*self.driver;
        finish_table(self.table.take())?;
        let tables = self.dir.join("tables");
        env.fs.sync_dir(&tables).map_err(|e| Error::failed_sync(&tables, e))?;
        let builder = Builder::create(env.clone(), &self.dir, &settings.options, Some(manifest))?;
        if builder.position() != position {
            return peer_error("the checkpoint is not at the position that was announced");
        }
        Ok(builder.finish_seed(identity)?)
    }
}

/// A transfer whose tables have all arrived.
pub(super) struct Transfer {
    /// `None` if the node has no data.
    log: Option<StagedLog>,
    receiver: Receiver,
    /// The primary's history.
    timeline: TimelineId,
    epochs: Vec<(Epoch, Lsn)>,
}

impl Transfer {
    /// Decides that the transfer takes the place of the node's data, at the latest with the next start. No stream from a primary
    /// may be open any more, so that nothing is acknowledged that the transfer lacks (R40).
    pub(super) async fn complete(self) -> FetchResult<StagedTransfer> {
        blocking(move || {
            let driver = &self.receiver.driver;
            let _append_lock = driver.append_lock();
            let mut staged = StagedTransfer::new(!self.save_old_records()?, driver.env.clock.wall());
            // The node answers only for records that it has had. Asking for more could leave too few votes to elect a primary (R4).
            staged.catch_up_to = driver.last().lsn;
            staged.declare_complete(&driver.env, &driver.settings.dir)?;
            Ok(staged)
        })
        .await
    }

    /// Saves the records that the checkpoint lacks. Returns false if the old data must be kept as well.
    fn save_old_records(&self) -> Result<bool> {
        let driver = &self.receiver.driver;
        let Some((staged, store)) = self.log.as_ref().zip(driver.store()) else {
            // A node that has lost only its identity still has its log.
            let log = driver.settings.dir.join("log");
            return Ok(!driver.env.fs.exists(&log).map_err(|e| Error::io("look for", &log, e))?);
        };
        let is_copied = staged.extend_from(store, &self.epochs)?;
        staged.log.close()?;
        Ok(lost::save(store, self.timeline, &self.epochs, driver.tail_may_be_acknowledged())? && is_copied)
    }
}

fn finish_table(table: Option<Incoming>) -> FetchResult<()> {
    table.map_or(Ok(()), Incoming::finish)
}

/// A table that is being received.
struct Incoming {
    path: PathBuf,
    file: Arc<dyn mainstay_engine::fs::File>,
    hash: blake3::Hasher,
    written: u64,
    bytes: u64,
    blake3: [u8; 32],
}

impl Incoming {
    fn create(env: &Env, tables: &Path, id: u128, bytes: u64, blake3: [u8; 32]) -> Result<Self> {
        let path = tables.join(format!("{id:032x}.table"));
        let file = env.fs.open(&path, OpenMode::CreateNew).map_err(|e| Error::io("create", &path, e))?;
        Ok(Self { path, file, hash: blake3::Hasher::new(), written: 0, bytes, blake3 })
    }

    fn write(&mut self, data: &[u8]) -> FetchResult<()> {
        if self.written + data.len() as u64 > self.bytes {
            return peer_error("the peer sent more of a table than announced");
        }
        self.file.write_all_at(data, self.written).map_err(|e| Error::io("write", &self.path, e))?;
        self.hash.update(data);
        let before = self.written;
        self.written += data.len() as u64;
        if self.written / SYNC_BYTES > before / SYNC_BYTES {
            self.file.sync_data().map_err(|e| Error::failed_sync(&self.path, e))?;
        }
        Ok(())
    }

    fn finish(self) -> FetchResult<()> {
        if self.written != self.bytes || *self.hash.finalize().as_bytes() != self.blake3 {
            return peer_error(format!("{} arrived damaged", self.path.display()));
        }
        if planted(Bug::SkipTableSync) {
            return Ok(());
        }
        Ok(self.file.sync_data().map_err(|e| Error::failed_sync(&self.path, e))?)
    }
}
