//! Fetching all data of the primary to a node that has none, or whose log no longer connects.
//!
//! The transfer is received beside the node's old data and takes its place only when it is complete. Every table is checked
//! against its hash. Records that only this node has are saved before that (see `lost`).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstay_engine::fs::{OpenMode, SYNC_BYTES};
use mainstay_engine::restore::Builder;
use mainstay_engine::store::{Identity, Store, final_if_sync};
use mainstay_engine::{ClusterId, Env, Error, Lsn, Position, Result};
use tokio::sync::mpsc;

use super::outgoing::{Outgoing, PATIENCE, Parts, outgoing};
use super::staged_transfer::{INCOMING, StagedTransfer, remove_dir};
use super::transport::{CheckpointPart, EPOCHS_MAX, TransportError};
use super::{Driver, RETRY, SCRATCH_DIR, lost};

/// Size of the parts of a table. The thread that sends them also sends the records, which wait while it copies a part.
const PART_BYTES: usize = 64 << 10;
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

/// A result of what a peer sends.
type FetchResult<T> = std::result::Result<T, FetchError>;

fn peer_error<T>(what: impl Into<String>) -> FetchResult<T> {
    Err(FetchError::Peer(what.into()))
}

impl Driver {
    pub(super) async fn fetch_failed(&self, e: FetchError) -> Result<()> {
        let why = match e {
            // No further attempt: the disk may have lost what the next one would find [I3].
            FetchError::Own(e) if e.is_failed_sync() => return Err(final_if_sync(&self.env, e)),
            FetchError::Own(e @ Error::Stopped(_)) => return Err(e),
            FetchError::Own(e) => e.to_string(),
            FetchError::Peer(why) => why,
        };
        self.set_trouble(Some(format!("cannot fetch the data of the primary: {why}")));
        let failures = self.failed_transfers.fetch_add(1, Ordering::Relaxed).min(8);
        tokio::time::sleep(10 * RETRY * (1 << failures)).await;
        Ok(())
    }

    /// Decides that a transfer takes the place of the node's data, at the latest with the next start. No stream from a primary
    /// may be open any more, so that nothing is acknowledged that the transfer does not account for.
    pub(super) fn complete_transfer(&self, mut transfer: StagedTransfer) -> Result<StagedTransfer> {
        let _append_lock = self.append_lock();
        transfer.catch_up_to = transfer.catch_up_to.max(self.last().lsn);
        transfer.declare_complete(&self.env, &self.settings.dir)?;
        Ok(transfer)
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
        StagedTransfer::new(Lsn::ZERO, true, self.env.clock.wall()).declare_complete(&self.env, &self.settings.dir)
    }

    /// Receives a transfer of the primary's data beside this node's own, and saves the records that only this node has.
    pub(super) async fn fetch_transfer(self: &Arc<Self>, addr: &str) -> FetchResult<StagedTransfer> {
        // An earlier attempt that was given up may still be writing.
        let receiving = Arc::clone(&self.receiving).lock_owned().await;
        let failed = |e: TransportError| FetchError::Peer(e.to_string());
        let cluster = self.identity().cluster;
        let mut parts = self.transport.fetch_checkpoint(addr, cluster).await.map_err(failed)?;
        let (tx, mut rx) = mpsc::channel(4);
        let this = Arc::clone(self);
        let whole = Arc::new(AtomicBool::new(false));
        let all_came = Arc::clone(&whole);
        let receive = tokio::task::spawn_blocking(move || {
            let _receiving = receiving;
            let received = receive(&this, &mut rx, &all_came);
            *this.long_step.lock() = None;
            received
        });
        let cut = loop {
            match tokio::time::timeout(PART_TIMEOUT, parts.recv()).await {
                Ok(Some(Ok(part))) => {
                    if tx.send(part).await.is_err() {
                        break None;
                    }
                }
                Ok(Some(Err(e))) => break Some(failed(e)),
                Ok(None) => {
                    whole.store(true, Ordering::Release);
                    break None;
                }
                Err(_) => break Some(FetchError::Peer("the peer stopped sending".into())),
            }
        };
        drop(tx);
        // Also after a cut: the next attempt must not find this one at work.
        let received = receive.await.map_err(|e| Error::Stopped(e.to_string()))?;
        match (received, cut) {
            // Of two reasons the one that ends this node.
            (Err(FetchError::Own(e)), _) => Err(e.into()),
            (_, Some(cut)) => Err(cut),
            (received, None) => received,
        }
    }

    /// Sends a checkpoint of this node: parts, and at the end perhaps why no more come.
    ///
    /// # Errors
    /// This node is not the primary, or belongs to another cluster.
    pub async fn serve_checkpoint(
        self: &Arc<Self>,
        cluster: ClusterId,
    ) -> std::result::Result<mpsc::Receiver<std::result::Result<CheckpointPart, String>>, String> {
        let leads = self.inner().core.leads();
        let (Some(store), Some(_)) = (self.store().cloned(), leads) else {
            return Err(format!("node {} is not the primary", self.me()));
        };
        let own = store.identity().cluster;
        if cluster != ClusterId(0) && cluster != own {
            return Err(format!("this node belongs to cluster {own}, not to {cluster}"));
        }
        Ok(self.send_checkpoint(store, PATIENCE))
    }

    pub(super) fn send_checkpoint(self: &Arc<Self>, store: Arc<Store>, patience: Duration) -> Parts<CheckpointPart> {
        let (out, peer) = outgoing(patience);
        let end = store.log().last().lsn;
        let name = format!("seed-{:016x}", self.env.rng.next_u64());
        let this = Arc::clone(self);
        // After a panic the dropped sender tells the peer.
        tokio::task::spawn_blocking(move || {
            // Before the checkpoint is made, so that the log after it stays for the new node.
            let slot = store.log().slot(&name, store.applied().get());
            let dir = store.dir().join(SCRATCH_DIR).join(&name);
            let sent = send(&store, &dir, end, &out).map(|position| this.retain_log_after_transfer(position, slot));
            if let Err(why) = &sent {
                tracing::warn!(why, "a checkpoint was not sent completely");
            }
            out.end(sent);
            let _ = store.env().fs.remove_dir_all(&dir);
        });
        peer
    }
}

/// Sends all parts. Returns the position of the checkpoint.
fn send(store: &Store, dir: &Path, end: Lsn, out: &Outgoing<CheckpointPart>) -> std::result::Result<Position, String> {
    let fs = &store.env().fs;
    let failed = |e: Error| e.to_string();
    if let Some(parent) = dir.parent() {
        fs.create_dir_all(parent).map_err(|e| failed(Error::io("create", parent, e)))?;
    }
    let mut epochs = store.epochs().map_err(failed)?;
    epochs.drain(..epochs.len().saturating_sub(EPOCHS_MAX));
    let checkpoint = store.checkpoint(dir).map_err(failed)?;
    let identity = store.identity();
    out.send(CheckpointPart::Start {
        cluster: identity.cluster,
        timeline: identity.timeline,
        position: checkpoint.position,
        end,
        epochs,
        total_bytes: checkpoint.tables.iter().map(|t| t.bytes).sum(),
        manifest: checkpoint.manifest,
    })?;
    let files = store.tree().checkpoint_files(dir);
    for table in &checkpoint.tables {
        out.send(CheckpointPart::Table { id: table.id, bytes: table.bytes, blake3: table.blake3 })?;
        let mut file = files.open(&**fs, table).map_err(failed)?;
        while file.left() > 0 {
            out.send(CheckpointPart::Data(file.read(PART_BYTES).map_err(failed)?))?;
        }
    }
    Ok(checkpoint.position)
}

fn receive(
    driver: &Driver,
    parts: &mut mpsc::Receiver<CheckpointPart>,
    whole: &AtomicBool,
) -> FetchResult<StagedTransfer> {
    let env = &driver.env;
    let dir = driver.settings.dir.join(INCOMING);
    let first = parts.blocking_recv();
    let Some(CheckpointPart::Start { cluster, timeline, position, end, epochs, manifest, total_bytes }) = first else {
        return peer_error("the peer sent no checkpoint");
    };
    remove_dir(env, &dir)?;
    let needed = total_bytes.saturating_add(driver.settings.options.segment_bytes);
    let free = env.fs.free_bytes(&driver.settings.dir);
    // A file system that does not say is taken to have enough space.
    if let Ok(free) = free
        && free < needed
    {
        return peer_error(format!(
            "the transfer needs {} MiB on this disk, {} MiB are free",
            needed >> 20,
            free >> 20
        ));
    }
    let tables = dir.join("tables");
    env.fs.create_dir_all(&tables).map_err(|e| Error::io("create", &tables, e))?;
    let mut open = None;
    let mut done = 0;
    while let Some(part) = parts.blocking_recv() {
        if let CheckpointPart::Data(data) = &part {
            done += data.len() as u64;
        }
        *driver.long_step.lock() = Some(super::LongStep::Transfer { done, total: total_bytes });
        match part {
            CheckpointPart::Table { id, bytes, blake3 } => {
                finish_table(open.replace(Incoming::create(env, &tables, id, bytes, blake3)?))?;
            }
            CheckpointPart::Data(data) => match &mut open {
                Some(table) => table.write(&data)?,
                None => return peer_error("the peer sent data without a table"),
            },
            CheckpointPart::Start { .. } => return peer_error("the peer started twice"),
        }
    }
    if !whole.load(Ordering::Acquire) {
        return peer_error("the transfer ended early");
    }
    finish_table(open)?;
    env.fs.sync_dir(&tables).map_err(|e| Error::failed_sync(&tables, e))?;
    let options = &driver.settings.options;
    let builder = Builder::create(env.clone(), &dir, options, Some(&manifest))?;
    if builder.position() != position {
        return peer_error("the checkpoint is not at the position that was announced");
    }
    builder.finish_seed(Identity { cluster, timeline })?;
    let keep = match driver.store() {
        Some(store) => !lost::save(store, timeline, &epochs, driver.tail_may_be_acknowledged())?,
        // A node that has lost only its identity still has its log.
        None => {
            let log = driver.settings.dir.join("log");
            env.fs.exists(&log).map_err(|e| Error::io("look for", &log, e))?
        }
    };
    Ok(StagedTransfer::new(end, keep, env.clock.wall()))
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
        Ok(self.file.sync_data().map_err(|e| Error::failed_sync(&self.path, e))?)
    }
}
