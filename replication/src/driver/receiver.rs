//! The receiving end of a transfer: it writes the tables that this node lacks, and makes a store of them.
//!
//! The network, the writes and the syncs work at the same time, with a bounded queue between them.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_engine::directory::REPLACED;
use mainstay_engine::restore::Builder;
use mainstay_engine::store::Identity;
use mainstay_engine::{Env, Position};
use mainstay_tasks::blocking;
use tokio::sync::{OwnedMutexGuard, mpsc};

use super::checkpoint::{FetchResult, peer_error};
use super::incoming_tables::{IncomingTables, SyncRequest, TableDigest, TableWriter};
use super::staged_transfer::INCOMING;
use super::transport::{CheckpointPart, REQUEST_TABLES_MAX, TransportError};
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

/// Receives the next parts. If they are the last ones, also returns how the transfer has ended.
async fn next_chunk(parts: &mut CheckpointParts) -> (Vec<CheckpointPart>, Option<FetchResult<()>>) {
    let mut chunk = Vec::new();
    while chunk.len() < CHUNK_PARTS {
        match next_part(parts).await {
            Ok(Some(part)) => chunk.push(part),
            end => return (chunk, Some(end.map(drop))),
        }
    }
    (chunk, None)
}

/// One attempt to receive a transfer. The next attempt can begin only when the last thread has dropped this one.
pub(super) struct TransferReceiver {
    pub(super) driver: Arc<Driver>,
    pub(super) tables: OwnedMutexGuard<IncomingTables>,
}

impl Drop for TransferReceiver {
    fn drop(&mut self) {
        *self.driver.slow_phase.lock() = None;
    }
}

impl TransferReceiver {
    /// Returns the hashes of the tables that earlier attempts have left.
    pub(super) async fn verified_tables(self: &Arc<Self>) -> FetchResult<Vec<[u8; 32]>> {
        let this = Arc::clone(self);
        let unverified = blocking(move || this.tables.prepare()).await?;
        for (done, &id) in unverified.iter().enumerate() {
            *self.driver.slow_phase.lock() = Some(SlowPhase::Verifying { done, total: unverified.len() });
            let this = Arc::clone(self);
            blocking(move || this.tables.verify(id)).await?;
        }
        Ok(self.tables.list().iter().take(REQUEST_TABLES_MAX).map(|table| table.blake3).collect())
    }

    /// Removes the tables that are not `wanted`, and checks that the disk has space for the missing ones. Those include `remote_bytes`
    /// that the primary does not send. Blocks.
    pub(super) fn make_room(&self, wanted: &[TableDigest], remote_bytes: u64) -> FetchResult<()> {
        let Driver { env, settings, .. } = &*self.driver;
        self.tables.keep_only(wanted)?;
        let size = |tables: &[TableDigest]| tables.iter().fold(0_u64, |sum, table| sum.saturating_add(table.bytes));
        let done = size(&self.tables.list());
        let total = size(wanted);
        let needed = (total - done).saturating_add(settings.options.segment_bytes);
        // A file system that does not say is taken to have enough space.
        if let Some(free) = self.driver.space_for_transfer()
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
        let total = total.saturating_sub(remote_bytes);
        if done > 0 {
            tracing::info!(
                bytes = done,
                total_bytes = total,
                "resuming the transfer with the tables that have arrived"
            );
        }
        // This attempt can take hours, and may end like the last one.
        let trouble = self.driver.role.borrow().trouble.clone();
        if let Some(Trouble::TransferFailed(why)) = &trouble {
            self.driver.replace_trouble(trouble.as_ref(), Some(&Trouble::TransferRepeated(why.clone())));
        }
        *self.driver.slow_phase.lock() = Some(SlowPhase::Transfer { done, total });
        self.driver.set_transferred_bytes(done);
        Ok(())
    }

    /// Receives, writes and syncs the tables, all three at the same time. After an error, the complete tables stay.
    pub(super) async fn receive(self: &Arc<Self>, mut parts: CheckpointParts) -> FetchResult<()> {
        // A large sync would delay those of the log, for which commits may wait.
        let backlog = if self.driver.log_connects.load(Ordering::Relaxed) { 1 } else { SYNC_BACKLOG };
        let (to_sync, mut unsynced) = mpsc::channel(backlog);
        let writing = async move {
            let mut table = None;
            let (mut chunk, mut end) = next_chunk(&mut parts).await;
            loop {
                let this = Arc::clone(self);
                let to_sync = &to_sync;
                let written = async move {
                    let (table, requests) = blocking(move || this.write(table, chunk)).await?;
                    for request in requests {
                        to_sync.send(request).await.or_else(|_| peer_error("the tables cannot be synced"))?;
                    }
                    FetchResult::Ok(table)
                };
                if let Some(end) = end {
                    return written.await.and(end);
                }
                let (written, next) = tokio::join!(written, next_chunk(&mut parts));
                table = written?;
                (chunk, end) = next;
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
    fn write(
        &self,
        mut table: Option<Box<TableWriter>>,
        parts: Vec<CheckpointPart>,
    ) -> FetchResult<(Option<Box<TableWriter>>, Vec<SyncRequest>)> {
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
                    if let Some(SlowPhase::Transfer { done, .. }) = &mut *self.driver.slow_phase.lock() {
                        *done += data.len() as u64;
                        self.driver.set_transferred_bytes(*done);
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
        Ok((table, requests))
    }

    /// Makes a store of the tables, all of which `env` can read. Blocks.
    pub(super) fn build(&self, env: Env, identity: Identity, position: Position, manifest: &[u8]) -> FetchResult<()> {
        let settings = &self.driver.settings;
        // If the tables do not open, the next attempt must not rely on them.
        self.tables.forget();
        self.tables.sync_names()?;
        let builder = Builder::create(env, &settings.dir.join(INCOMING), &settings.options, Some(manifest))?;
        if builder.position() != position {
            return peer_error("the checkpoint is not at the position that was announced");
        }
        Ok(builder.finish_seed(identity)?)
    }
}
