//! Connects the driver, which knows no repository, with the tables that this node reads in one.
//!
//! A node has such tables after its own instant restore, or because it has accepted its primary's offer of that base backup.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use mainstay_backup::RemoteTables;
use mainstay_backup::restore::remote::{OfferedBase, RemainingFetch};
use mainstay_backup::supervisor::of_store::begun_recovery;
use mainstay_engine::fs::Fs;
use mainstay_engine::store::Store;
use mainstay_engine::table::TableFile;
use mainstay_replication::driver::{BaseOffer, OfferError, TableSource, TableState};
use mainstay_replication::rule::DiskId;
use mainstay_tasks::spawn;

use super::settings::BackupSettings;
use crate::events::Kind;
use crate::host::Host;

/// Time after a restore in which primaries offer its base backup. A node that joins later replaces or extends a cluster that
/// works, and should not vote before it has all data.
const OFFER_FOR: Duration = Duration::from_hours(24);

/// Gives the driver access to the tables in this node's repository.
#[derive(Debug)]
pub(super) struct RepositoryTables {
    host: Host,
    settings: Arc<BackupSettings>,
    /// Set if some tables were in a repository when the node started.
    remote: Option<RemoteTables>,
    accepts_offer: AtomicBool,
}

impl RepositoryTables {
    pub(super) fn new(
        host: &Host,
        settings: Arc<BackupSettings>,
        remote: Option<RemoteTables>,
        accepts_offer: bool,
    ) -> Self {
        Self { host: host.clone(), settings, remote, accepts_offer: accepts_offer.into() }
    }

    pub(super) fn remaining(&self) -> Option<RemainingFetch> {
        self.remote.as_ref()?.remaining()
    }

    fn base(&self, BaseOffer { cluster, base }: BaseOffer, disk: DiskId) -> Result<OfferedBase, OfferError> {
        let repository = self.settings.repository().ok_or(OfferError::NoRepository)?;
        Ok(OfferedBase::new(repository, cluster, base, disk.0))
    }
}

#[async_trait]
impl TableSource for RepositoryTables {
    fn state(&self) -> TableState {
        match &self.remote {
            Some(remote) if remote.is_stalled() => TableState::Stalled,
            Some(remote) if !remote.is_complete() => TableState::Fetching,
            _ => TableState::Local,
        }
    }

    fn free_bytes_with_reserved(&self, dir: &Path) -> Option<u64> {
        // Unlike the file system with the remote tables, that of the host does not subtract their space.
        self.host.env.fs.free_bytes(dir).ok()
    }

    fn set_transferred_bytes(&self, bytes: u64) {
        if let Some(remote) = &self.remote {
            remote.set_transferred_bytes(bytes);
        }
    }

    fn base_to_offer(&self, store: &Store) -> Option<u128> {
        // A restore notes its base backup in the record of the recovery, if other nodes can read its tables. That record is replicated,
        // so a later primary has it, too.
        let recovery = begun_recovery(store)?;
        let age = Duration::from_micros(self.host.now_us().saturating_sub(recovery.ended_us));
        recovery.restored_base.filter(|_| age < OFFER_FOR).map(|base| base.0)
    }

    fn accepts_offer(&self) -> bool {
        self.accepts_offer.load(Ordering::Relaxed) && self.host.buckets.allows_blocking()
    }

    async fn table_hashes(&self, offer: BaseOffer, disk: DiskId) -> Result<Vec<[u8; 32]>, OfferError> {
        self.base(offer, disk)?.tables().await.map_err(OfferError::Repository)
    }

    async fn attach_tables(
        &self,
        offer: BaseOffer,
        disk: DiskId,
        dir: &Path,
        tables: &[TableFile],
    ) -> Result<Arc<dyn Fs>, OfferError> {
        let base = self.base(offer, disk)?;
        let remote = base.attach(&self.host.env, dir, tables).await.map_err(OfferError::Repository)?;
        Ok(Arc::new(remote))
    }

    fn decline(&self, offer: BaseOffer, disk: DiskId, why: &OfferError) {
        // All attempts of this node share one restore point. Without this, the removal below could delete it during a later attempt.
        self.accepts_offer.store(false, Ordering::Relaxed);
        let text = format!(
            "this node fetches all data from the primary, because it cannot use the restored base backup: {why}"
        );
        self.host.events.emit(Kind::FullTransfer, text);
        if let Ok(base) = self.base(offer, disk) {
            spawn(base.into_point().remove());
        }
    }
}
