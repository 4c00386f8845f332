//! Fetching all data of the primary to a node that has none, or whose log no longer connects.
//!
//! The transfer is received beside the node's old data and takes its place only when it is complete. The tables of an
//! interrupted one are reused (see `incoming_tables`). At the end, the node's newer records are added to it (see `staged_log`),
//! and those that the primary lacks are saved (see `lost`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_engine::log::Log;
use mainstay_engine::store::{Identity, final_if_sync};
use mainstay_engine::table::TableFile;
use mainstay_engine::tree::manifest_tables;
use mainstay_engine::{Env, Epoch, Error, Lsn, Result, TimelineId};
use mainstay_tasks::blocking;

use super::incoming_tables::TableDigest;
use super::receiver::{CheckpointParts, TransferReceiver, next_part};
use super::staged_log::StagedLog;
use super::staged_transfer::{INCOMING, StagedTransfer};
use super::table_source::TableSource;
use super::transport::{BaseOffer, CheckpointPart, CheckpointRequest, REQUEST_TABLES_MAX, TransportError};
use super::{Driver, RETRY, Trouble, lost};
use crate::rule::DiskId;

/// Why no transfer was received.
#[derive(Debug)]
pub(super) enum FetchError {
    /// The peer did not send a complete, valid transfer. A later attempt may succeed.
    Peer(String),
    /// This node could not store the transfer.
    Own(Error),
    /// This node cannot use the base backup that the peer has offered.
    Base(String),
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
            FetchError::Peer(why) | FetchError::Base(why) => why,
        };
        self.set_trouble(Some(Trouble::TransferFailed(why)));
        let failures = self.failed_transfers.fetch_add(1, Ordering::Relaxed).min(8);
        Ok(10 * RETRY * (1 << failures))
    }

    /// Resets the backoff and the trouble of [`Driver::note_failed_transfer`], once no transfer is needed.
    pub(super) fn forget_failed_transfers(&self) {
        if self.failed_transfers.swap(0, Ordering::Relaxed) > 0 {
            self.set_trouble(None);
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

    /// Removes the tables of an interrupted transfer once they are not needed, unless another transfer is running.
    pub(super) async fn discard_incoming(&self) {
        let Some(tables) = Arc::clone(&self.receiving).try_lock_owned().ok().filter(|t| t.may_exist()) else { return };
        self.set_transferred_bytes(0);
        if let Err(e) = blocking(move || tables.discard()).await {
            tracing::debug!(error = %e, "cannot remove the tables of an interrupted transfer");
        }
    }

    /// Receives a transfer of all of the primary's data beside this node's own.
    pub(super) async fn fetch_transfer(self: &Arc<Self>, addr: &str) -> FetchResult<ReceivedTransfer> {
        self.fetch_without(addr, None).await
    }

    /// Receives a transfer for an empty node. It leaves out the tables of a base backup, if the primary offers one that this node can use.
    pub(super) async fn fetch_first_transfer(self: &Arc<Self>, addr: &str) -> FetchResult<ReceivedTransfer> {
        let source = self.settings.table_source.as_deref().filter(|source| source.accepts_offer());
        let mut exchange = source.map(|source| OfferExchange { source, disk: self.promise().disk, offer: None });
        let fetched = self.fetch_without(addr, exchange.as_mut()).await;
        match (fetched, exchange) {
            (Err(FetchError::Base(why)), Some(OfferExchange { source, disk, offer: Some(offer) })) => {
                source.decline(offer, disk, &why);
                self.fetch_transfer(addr).await
            }
            (fetched, _) => fetched,
        }
    }

    async fn fetch_without(
        self: &Arc<Self>,
        addr: &str,
        mut exchange: Option<&mut OfferExchange<'_>>,
    ) -> FetchResult<ReceivedTransfer> {
        // An earlier attempt that was given up may still be writing.
        let tables = Arc::clone(&self.receiving).lock_owned().await;
        let receiver = Arc::new(TransferReceiver { driver: Arc::clone(self), tables });
        let tables = receiver.verified_tables().await?;
        let slot = self.store().map(|store| self.retain_log_for_transfer(store, "transfer", store.applied().get()));
        let (first, parts, in_base) = self.request_checkpoint(addr, tables, exchange.as_deref_mut()).await?;
        let Some(CheckpointPart::Start { cluster, timeline, position, epochs, manifest }) = first else {
            return peer_error("the peer sent no checkpoint");
        };
        // The checkpoint can be older or newer than what this node had applied.
        let slot = slot.and(self.store().map(|store| self.retain_log_for_transfer(store, "transfer", position.lsn)));
        let wanted = manifest_tables(&manifest).or_else(|e| peer_error(e.to_string()))?.tables;
        let is_remote = |table: &TableFile| in_base.contains(&table.blake3) && !receiver.tables.has(&table.into());
        let (remote, sent): (Vec<_>, Vec<_>) = wanted.iter().copied().partition(is_remote);
        let own = Arc::clone(&receiver);
        let remote_bytes = remote.iter().map(|table| table.bytes).sum();
        blocking(move || own.make_room(&wanted.iter().map(TableDigest::from).collect::<Vec<_>>(), remote_bytes))
            .await?;
        let dir = self.settings.dir.join(INCOMING);
        let link = async {
            let Some(OfferExchange { source, disk, offer: Some(offer) }) = exchange.as_deref() else { return Ok(None) };
            if remote.is_empty() {
                return Err(FetchError::Base("this node needs none of its tables".to_owned()));
            }
            source.link(*offer, *disk, &dir, &remote).await.map(Some).map_err(FetchError::Base)
        };
        let (received, fs) = tokio::join!(receiver.receive(parts), link);
        let fs = received.and(fs)?;
        if !sent.iter().all(|table| receiver.tables.has(&table.into())) {
            return peer_error("the peer has left out a table");
        }
        blocking(move || {
            let Driver { env, settings, .. } = &*receiver.driver;
            let has_remote_tables = fs.is_some();
            let reading = Env { fs: fs.unwrap_or_else(|| Arc::clone(&env.fs)), ..env.clone() };
            match receiver.build(reading, Identity { cluster, timeline }, position, &manifest) {
                Err(FetchError::Own(e)) if has_remote_tables && !is_final(&e) => Err(FetchError::Base(e.to_string())),
                built => built,
            }?;
            let open = || Log::open(env, &dir, &settings.options, position.lsn, position);
            let log = slot.map(|slot| open().map(|(log, _)| StagedLog { log, slot })).transpose()?;
            if let Some((log, store)) = log.as_ref().zip(receiver.driver.store()) {
                // Most records are copied now, while the node still acknowledges writes.
                log.extend_from(store, &epochs)?;
            }
            Ok(ReceivedTransfer { log, receiver, timeline, epochs, has_remote_tables })
        })
        .await
    }

    /// Asks for a checkpoint without `tables`. Returns its first part, the others, and the tables of the base backup that was offered.
    async fn request_checkpoint(
        &self,
        addr: &str,
        tables: Vec<[u8; 32]>,
        exchange: Option<&mut OfferExchange<'_>>,
    ) -> FetchResult<(Option<CheckpointPart>, CheckpointParts, BTreeSet<[u8; 32]>)> {
        let mut request =
            CheckpointRequest { cluster: self.identity().cluster, tables, accepts_offer: exchange.is_some() };
        let mut parts = self.transport.fetch_checkpoint(addr, request.clone()).await?;
        let first = next_part(&mut parts).await?;
        let (Some(&CheckpointPart::Offer(offer)), Some(exchange)) = (first.as_ref(), exchange) else {
            return Ok((first, parts, BTreeSet::new()));
        };
        exchange.offer = Some(offer);
        let mut in_base = exchange.source.tables(offer, exchange.disk).await.map_err(FetchError::Base)?;
        in_base.truncate(REQUEST_TABLES_MAX.saturating_sub(request.tables.len()));
        request.tables.extend(&in_base);
        let mut parts =
            self.transport.fetch_checkpoint(addr, CheckpointRequest { accepts_offer: false, ..request }).await?;
        Ok((next_part(&mut parts).await?, parts, in_base.into_iter().collect()))
    }
}

/// What an empty node needs to accept the primary's offer of a base backup, and the offer once it has arrived.
struct OfferExchange<'a> {
    source: &'a dyn TableSource,
    disk: DiskId,
    offer: Option<BaseOffer>,
}

/// Whether an error ends the node.
fn is_final(e: &Error) -> bool {
    e.is_failed_sync() || matches!(e, Error::Stopped(_))
}

/// A transfer whose tables have all arrived, or can be read in a repository.
pub(super) struct ReceivedTransfer {
    /// The new log, with this node's records after the checkpoint; `None` if the node has no data.
    log: Option<StagedLog>,
    receiver: Arc<TransferReceiver>,
    /// The primary's timeline. Together with `epochs`, it describes the primary's history.
    timeline: TimelineId,
    epochs: Vec<(Epoch, Lsn)>,
    /// Whether the transfer has left out the tables of a base backup.
    pub(super) has_remote_tables: bool,
}

impl ReceivedTransfer {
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
