//! The offer of a base backup: after a restore, an empty node reads most tables in the repository instead of waiting for them.
//!
//! 1. The empty node asks for a checkpoint, and says that it accepts an offer.
//! 2. The primary answers with the ID of the base backup that its data was restored from, and sends nothing else.
//! 3. The node asks again, and names the tables of that base backup as if it had them. So the primary sends only the others.
//! 4. While those arrive, the node attaches the tables that stay in the repository.
//!
//! The offer only saves time. If the node cannot use the base backup, it declines the offer and takes a plain transfer.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::store::Store;
use mainstay_engine::table::TableFile;
use mainstay_engine::{Env, Error};
use mainstay_tasks::{AbortError, blocking, spawn_blocking};

use super::Driver;
use super::checkpoint::{FetchError, FetchResult, IncomingCheckpoint, ReceivedTransfer, receive_all_tables};
use super::receiver::TransferReceiver;
use super::staged_transfer::INCOMING;
use super::table_source::{OfferError, TableSource};
use super::transport::{BaseOffer, CheckpointRequest, REQUEST_TABLES_MAX};
use crate::rule::DiskId;

/// Maximum time to find the base backup to offer. The primary may have to read that in a repository that does not answer.
const OFFER_TIMEOUT: Duration = Duration::from_secs(2);

/// An offer that has arrived, with what this node needs to use it.
#[derive(Clone, Copy)]
struct ReceivedOffer<'a> {
    offer: BaseOffer,
    source: &'a dyn TableSource,
    /// The disk of this node.
    disk: DiskId,
}

/// Why a transfer without the tables of a base backup has failed.
enum OfferFailure {
    /// The base backup is the cause, so a plain transfer can succeed.
    Unusable(OfferError),
    /// A plain transfer would have failed, too. The next attempt accepts an offer again.
    Transfer(FetchError),
}

impl From<OfferError> for OfferFailure {
    fn from(e: OfferError) -> Self {
        Self::Unusable(e)
    }
}

impl From<FetchError> for OfferFailure {
    fn from(e: FetchError) -> Self {
        Self::Transfer(e)
    }
}

impl From<AbortError> for OfferFailure {
    fn from(aborted: AbortError) -> Self {
        Self::Transfer(aborted.into())
    }
}

impl Driver {
    /// On a primary: returns the base backup to offer to an empty node, if there is one.
    pub(super) async fn find_offer(&self, store: &Arc<Store>) -> Option<BaseOffer> {
        let source = self.settings.table_source.clone()?;
        let cluster = store.identity().cluster;
        let store = Arc::clone(store);
        let finding = spawn_blocking(move || source.base_to_offer(&store));
        match tokio::time::timeout(OFFER_TIMEOUT, finding).await {
            Ok(Ok(Some(base))) => Some(BaseOffer { cluster, base }),
            _ => None,
        }
    }

    /// Receives a transfer for an empty node. It leaves out the tables of a base backup, if the primary offers one that this node can use.
    pub(super) async fn fetch_first_transfer(self: &Arc<Self>, addr: &str) -> FetchResult<ReceivedTransfer> {
        debug_assert!(self.store().is_none(), "a node with data would lose its records after the checkpoint");
        let Some(source) = self.settings.table_source.as_deref().filter(|source| source.accepts_offer()) else {
            return self.fetch_transfer(addr).await;
        };
        let disk = self.promise().disk;
        let receiver = TransferReceiver::begin(self).await;
        let request = receiver.prepare_request().await?;
        let first_request = CheckpointRequest { accepts_offer: true, ..request.clone() };
        let response = self.request_checkpoint(addr, first_request).await?;
        let Some(offer) = response.offer() else {
            // The primary has nothing to offer, and is already sending a plain transfer.
            return receive_all_tables(receiver, response.into_checkpoint()?, None).await;
        };
        match self.accept_offer(addr, receiver, request, ReceivedOffer { offer, source, disk }).await {
            Ok(transfer) => Ok(transfer),
            Err(OfferFailure::Transfer(e)) => Err(e),
            Err(OfferFailure::Unusable(why)) => {
                source.decline(offer, disk, &why);
                self.fetch_transfer(addr).await
            }
        }
    }

    /// Repeats `request` without the tables of the offered base backup, and makes a store of the received and the remote tables.
    async fn accept_offer(
        &self,
        addr: &str,
        receiver: Arc<TransferReceiver>,
        mut request: CheckpointRequest,
        ReceivedOffer { offer, source, disk }: ReceivedOffer<'_>,
    ) -> Result<ReceivedTransfer, OfferFailure> {
        let mut in_base = source.table_hashes(offer, disk).await?;
        // The primary sends the tables that do not fit into the request.
        in_base.truncate(REQUEST_TABLES_MAX.saturating_sub(request.tables.len()));
        request.tables.extend(&in_base);
        let IncomingCheckpoint { header, parts } = self.request_checkpoint(addr, request).await?.into_checkpoint()?;

        // Since the restore, the primary may have written new tables, and compacted some of the base backup away.
        let in_base = BTreeSet::from_iter(in_base);
        let is_remote = |table: &TableFile| in_base.contains(&table.blake3) && !receiver.has(table);
        let (remote, local): (Vec<_>, Vec<_>) = header.tables.iter().copied().partition(is_remote);
        // The node downloads the remote tables later, so its disk needs room for them, too.
        let remote_bytes = remote.iter().map(|table| table.bytes).sum();
        receiver.make_room(&header.tables, remote_bytes).await?;

        let dir = self.settings.dir.join(INCOMING);
        let attaching = async {
            if remote.is_empty() {
                return Err(OfferError::NoTableNeeded);
            }
            source.attach_tables(offer, disk, &dir, &remote).await
        };
        let (received, attached) = tokio::join!(receiver.receive(parts), attaching);
        // An error of the transfer comes first, because it can be a failed sync, which must end the node.
        received?;
        let fs = attached?;
        receiver.check_arrived(&local)?;

        let env = Env { fs, ..self.env.clone() };
        blocking(move || match receiver.build(env, &header) {
            Ok(()) => Ok(ReceivedTransfer::with_remote_tables(receiver, header)),
            // Building opens every table, so a remote one may be the cause.
            Err(FetchError::Own(e)) if !is_final(&e) => Err(OfferError::CannotOpen(e).into()),
            Err(e) => Err(e.into()),
        })
        .await
    }
}

/// Whether an error ends the node.
fn is_final(e: &Error) -> bool {
    e.is_failed_sync() || matches!(e, Error::Stopped(_))
}
