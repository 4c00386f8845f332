//! The plain transfer: fetching all data of the primary to a node that has none, or whose log no longer connects.
//!
//! The transfer is received beside the node's old data and takes its place only when it is complete. The tables of an
//! interrupted one are reused (see `incoming_tables`). At the end, the node's newer records are added to it (see `staged_log`),
//! and those that the primary lacks are saved (see `lost`). After a restore, an empty node can leave tables out (see `offer`).

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::log::Slot;
use mainstay_engine::store::{Identity, final_if_sync};
use mainstay_engine::table::TableFile;
use mainstay_engine::tree::manifest_tables;
use mainstay_engine::{EpochStartLsn, Error, Position, Result, TimelineId};
use mainstay_tasks::blocking;

use super::receiver::{CheckpointParts, TransferReceiver, next_part};
use super::retention::transfer_slot;
use super::staged_log::StagedLog;
use super::staged_transfer::StagedTransfer;
use super::transport::{BaseOffer, CheckpointPart, CheckpointRequest, TransportError};
use super::{Driver, RETRY, Trouble, lost};

/// Why no transfer was received.
#[derive(Debug)]
pub(super) enum FetchError {
    /// The peer did not send a complete, valid transfer. A later attempt may succeed.
    Peer(String),
    /// This node could not store the transfer.
    Own(Error),
}

impl From<Error> for FetchError {
    fn from(e: Error) -> Self {
        Self::Own(e)
    }
}

impl From<mainstay_tasks::AbortError> for FetchError {
    fn from(aborted: mainstay_tasks::AbortError) -> Self {
        Self::Own(aborted.into())
    }
}

impl From<TransportError> for FetchError {
    fn from(e: TransportError) -> Self {
        Self::Peer(e.to_string())
    }
}

pub(super) type FetchResult<T> = std::result::Result<T, FetchError>;

pub(super) fn peer_error<T>(what: impl Into<String>) -> FetchResult<T> {
    Err(FetchError::Peer(what.into()))
}

impl Driver {
    /// Reports a failed transfer, and waits before the next one.
    pub(super) async fn fetch_failed(&self, e: FetchError) -> Result<()> {
        tokio::time::sleep(self.note_failed_transfer(e)?).await;
        Ok(())
    }

    /// Reports a failed transfer. Returns the pause before the next attempt, or an error that ends the node.
    pub(super) fn note_failed_transfer(&self, e: FetchError) -> Result<Duration> {
        let why = match e {
            // No further attempt: the disk may have lost what the next one would find [I3].
            FetchError::Own(e) if e.is_failed_sync() => return Err(final_if_sync(&self.env, e)),
            FetchError::Own(e @ Error::Stopped(_)) => return Err(e),
            FetchError::Own(Error::LogGone { .. }) => self.why_log_is_gone(),
            FetchError::Own(e) => e.to_string(),
            FetchError::Peer(why) => why,
        };
        self.status.set_trouble(Some(Trouble::TransferFailed(why)));
        let failures = self.incoming.count_failure().min(8);
        Ok(10 * RETRY * (1 << failures))
    }

    /// Resets the backoff and the trouble of [`Driver::note_failed_transfer`], once no transfer is needed.
    pub(super) fn forget_failed_transfers(&self) {
        if self.incoming.take_failures() > 0 {
            self.status.set_trouble(None);
        }
    }

    /// Decides that the data of this node is kept aside, beginning with the next start. The node then joins its cluster like
    /// a new one.
    ///
    /// # Errors
    /// The operating system's. The data stays in use then.
    pub fn set_data_aside(&self) -> Result<()> {
        StagedTransfer::declare_empty(&self.env, &self.settings.dir).map(drop)
    }

    /// Receives a transfer of all of the primary's data beside this node's own.
    pub(super) async fn fetch_transfer(self: &Arc<Self>, addr: &str) -> FetchResult<ReceivedTransfer> {
        let receiver = TransferReceiver::begin(self).await;
        let request = receiver.prepare_request().await?;
        // The node will copy its own records after the checkpoint to the new log, so it must retain them. It does not know the
        // position of the checkpoint yet, which can be older or newer than what it has applied.
        let store = self.store();
        let first_slot = store.map(|store| transfer_slot(store, "transfer", store.applied().get()));
        let checkpoint = self.request_checkpoint(addr, request).await?.into_checkpoint()?;
        let slot = store.map(|store| transfer_slot(store, "transfer", checkpoint.header.position.lsn));
        drop(first_slot);
        receive_all_tables(receiver, checkpoint, slot).await
    }

    /// Sends a request for a checkpoint, and waits for the first part of the response.
    pub(super) async fn request_checkpoint(
        &self,
        addr: &str,
        request: CheckpointRequest,
    ) -> FetchResult<CheckpointResponse> {
        let mut rest = self.transport.fetch_checkpoint(addr, request).await?;
        let first = next_part(&mut rest).await?;
        Ok(CheckpointResponse { first, rest })
    }
}

/// The primary's response to a [`CheckpointRequest`]: a checkpoint, or the offer of a base backup.
pub(super) struct CheckpointResponse {
    first: Option<CheckpointPart>,
    rest: CheckpointParts,
}

impl CheckpointResponse {
    pub(super) const fn offer(&self) -> Option<BaseOffer> {
        match self.first {
            Some(CheckpointPart::Offer(offer)) => Some(offer),
            _ => None,
        }
    }

    pub(super) fn into_checkpoint(self) -> FetchResult<IncomingCheckpoint> {
        let Some(CheckpointPart::Start { cluster, timeline, position, epochs, manifest }) = self.first else {
            return peer_error("the peer sent no checkpoint");
        };
        let tables = manifest_tables(&manifest).or_else(|e| peer_error(e.to_string()))?.tables;
        let header = CheckpointHeader { identity: Identity { cluster, timeline }, position, epochs, manifest, tables };
        Ok(IncomingCheckpoint { header, parts: self.rest })
    }
}

/// A checkpoint whose tables are on their way.
pub(super) struct IncomingCheckpoint {
    pub(super) header: CheckpointHeader,
    pub(super) parts: CheckpointParts,
}

/// What the primary says about a checkpoint before it sends the tables. See [`CheckpointPart::Start`].
pub(super) struct CheckpointHeader {
    pub(super) identity: Identity,
    pub(super) position: Position,
    epochs: Vec<EpochStartLsn>,
    pub(super) manifest: Vec<u8>,
    /// All tables in the manifest, including those that the primary does not send.
    pub(super) tables: Vec<TableFile>,
}

/// Receives every table of a checkpoint that has not arrived earlier, and makes a store of them. On a node with data, `slot`
/// retains its log after the checkpoint.
pub(super) async fn receive_all_tables(
    receiver: Arc<TransferReceiver>,
    IncomingCheckpoint { header, parts }: IncomingCheckpoint,
    slot: Option<Slot>,
) -> FetchResult<ReceivedTransfer> {
    receiver.make_room(&header.tables, 0).await?;
    receiver.receive(parts).await?;
    receiver.check_arrived(&header.tables)?;
    blocking(move || {
        let driver = &receiver.driver;
        receiver.build(driver.env.clone(), &header)?;
        let mut log = None;
        if let Some((slot, store)) = slot.zip(driver.store()) {
            let staged = StagedLog::open(&driver.env, &driver.settings, header.position, slot)?;
            // Most records are copied now, while the node still acknowledges writes.
            staged.extend_from(store, &header.epochs)?;
            log = Some(staged);
        }
        let timeline = header.identity.timeline;
        Ok(ReceivedTransfer { log, receiver, timeline, epochs: header.epochs, has_remote_tables: false })
    })
    .await
}

/// A transfer whose tables have all arrived, or can be read in a repository.
pub(super) struct ReceivedTransfer {
    /// The new log, with this node's records after the checkpoint; `None` if the node has no data.
    log: Option<StagedLog>,
    receiver: Arc<TransferReceiver>,
    /// The primary's timeline. Together with `epochs`, it describes the primary's history.
    timeline: TimelineId,
    epochs: Vec<EpochStartLsn>,
    has_remote_tables: bool,
}

impl ReceivedTransfer {
    /// Describes the transfer of an empty node that has left out the tables of a base backup.
    pub(super) fn with_remote_tables(receiver: Arc<TransferReceiver>, header: CheckpointHeader) -> Self {
        Self { log: None, receiver, timeline: header.identity.timeline, epochs: header.epochs, has_remote_tables: true }
    }

    /// Whether some tables of the transfer are only in a repository.
    pub(super) const fn has_remote_tables(&self) -> bool {
        self.has_remote_tables
    }

    /// Decides that the transfer takes the place of the node's data, at the latest with the next start. No stream from a primary
    /// may be open any more: commits rely on the records that this node has acknowledged, so the transfer must have them all (R40).
    pub(super) async fn complete(self) -> FetchResult<StagedTransfer> {
        blocking(move || {
            let driver = &self.receiver.driver;
            debug_assert_eq!(self.log.is_some(), driver.store().is_some(), "only a node with data has a staged log");
            debug_assert!(
                self.log.is_none() || !driver.lifecycle.is_open(),
                "a node whose data is being replaced still takes part in elections"
            );
            let _append_lock = driver.append_lock();
            let must_keep_old_data = !self.save_old_records()?;
            let mut staged = StagedTransfer::new(must_keep_old_data, driver.env.clock.wall());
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
        staged.close()?;
        let is_saved = lost::save(store, self.timeline, &self.epochs, driver.early_acks.tail_may_be_acknowledged())?;
        Ok(is_copied && is_saved)
    }
}
