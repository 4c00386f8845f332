//! The tables that this node reads in a repository: after its own instant restore, or because its primary has offered that base backup.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use mainstay_backup::restore::remote::{FetchTask, NodeRestorePoint, OfferedBase, RemainingFetch};
use mainstay_backup::supervisor::of_store::begun_recovery;
use mainstay_backup::{Key, RemoteTables};
use mainstay_engine::Env;
use mainstay_engine::fs::Fs;
use mainstay_engine::store::Store;
use mainstay_engine::table::TableFile;
use mainstay_replication::driver::{BaseOffer, TableSource, TableState, install_transfer};
use mainstay_replication::rule::DiskId;
use mainstay_tasks::spawn;

use super::settings::BackupSettings;
use crate::config::Config;
use crate::events::Kind;
use crate::host::Host;

/// Time after a restore in which primaries offer its base backup. A node that joins later replaces or extends a cluster that
/// works, and should not vote before it has all data.
const OFFER_FOR: Duration = Duration::from_hours(24);

/// Gives the driver access to the tables in this node's repository.
#[derive(Debug)]
pub(crate) struct RepositoryTables {
    host: Host,
    settings: Arc<BackupSettings>,
    /// Set if some tables were in a repository when the node started.
    remote: Option<RemoteTables>,
    accepts_offer: AtomicBool,
    /// Whether a transfer has replaced the node's data at this start.
    pub(crate) is_replaced: bool,
}

impl RepositoryTables {
    /// Opens the tables that are in a repository, and starts to fetch them.
    pub(super) fn open(
        config: &Config,
        host: &Host,
        settings: Arc<BackupSettings>,
        accepts_offer: bool,
    ) -> anyhow::Result<(Self, Option<FetchTask>)> {
        let env = &host.env;
        let dir = &config.data;
        let key = config.key_file.as_deref().map(Key::read).transpose()?;
        let connect = |url: &str| host.buckets.open(url, key.clone());
        // A transfer replaces the list of the tables, so it does not matter if the old one is damaged.
        let old_point = NodeRestorePoint::of(env, dir, connect).ok().flatten();
        let is_replaced = install_transfer(env, dir)?;
        let remote = RemoteTables::open(env, dir, connect)?;
        if let Some(point) = old_point.filter(|_| is_replaced && remote.is_none()) {
            spawn(point.remove());
        }
        let fetch_task = remote.as_ref().map(RemoteTables::fetch);
        Ok((
            Self { host: host.clone(), settings, remote, accepts_offer: accepts_offer.into(), is_replaced },
            fetch_task,
        ))
    }

    /// Returns the environment in which the store can read all tables.
    pub(crate) fn env(&self) -> Env {
        let env = self.host.env.clone();
        match self.remote.clone() {
            Some(remote) => Env { fs: Arc::new(remote), ..env },
            None => env,
        }
    }

    pub(super) fn remaining(&self) -> Option<RemainingFetch> {
        self.remote.as_ref()?.remaining()
    }

    fn base(&self, BaseOffer { cluster, base }: BaseOffer, disk: DiskId) -> Result<OfferedBase, String> {
        let repository = self.settings.repository().ok_or("this node was started without --repository")?;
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
        self.host.env.fs.free_bytes(dir).ok()
    }

    fn set_transferred_bytes(&self, bytes: u64) {
        if let Some(remote) = &self.remote {
            remote.set_transferred_bytes(bytes);
        }
    }

    fn base_to_offer(&self, store: &Store) -> Option<u128> {
        let recovery = begun_recovery(store)?;
        let age = Duration::from_micros(self.host.now_us().saturating_sub(recovery.ended_us));
        recovery.restored_base.filter(|_| age < OFFER_FOR).map(|base| base.0)
    }

    fn accepts_offer(&self) -> bool {
        self.accepts_offer.load(Ordering::Relaxed) && self.host.buckets.allows_blocking()
    }

    async fn tables(&self, offer: BaseOffer, disk: DiskId) -> Result<Vec<[u8; 32]>, String> {
        self.base(offer, disk)?.tables().await
    }

    async fn link(
        &self,
        offer: BaseOffer,
        disk: DiskId,
        dir: &Path,
        tables: &[TableFile],
    ) -> Result<Arc<dyn Fs>, String> {
        Ok(Arc::new(self.base(offer, disk)?.link(&self.host.env, dir, tables).await?))
    }

    fn decline(&self, offer: BaseOffer, disk: DiskId, why: &str) {
        // Otherwise, the removal could delete the restore point of a later attempt.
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
