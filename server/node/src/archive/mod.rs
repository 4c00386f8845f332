//! The archive of this node: archives the log while the node is the primary, and creates base backups.
//!
//! Every node, also a replica, retains the log that is not archived yet. So a new primary can continue the archive.
//! By default, writes never wait for the repository: while it is unavailable, the log grows up to its size limit. The
//! archive then continues after a gap and a new base backup.
//!
//! Each of the [`ArchiveParts`] keeps its state to its own module, and holds the other parts that it may use. Only `work.rs` sees them all.

mod backups;
mod base_backups;
mod copy;
mod doubts;
mod evidence;
mod exposure;
mod intended_mode;
mod layout;
mod measure;
mod owner_session;
mod ownership;
pub(crate) mod promotion;
mod remote_tables;
mod retention;
mod settings;
mod standby;
mod stop_notices;
pub mod test_restore;
mod unused_points;
mod work;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mainstay_backup::repository::NEWEST_DATA_FORMAT;
use mainstay_backup::restore::remote::RemainingFetch;
use mainstay_backup::{ArchiveStatus, ArchiverOptions, RemoteTables, WriterId};
use mainstay_engine::Epoch;
use mainstay_engine::store::{Identity, Store};
use mainstay_replication::configuration::NEWEST_FORMAT;
use mainstay_replication::driver::{Driver, TableSource};
use tokio::sync::watch;

use crate::config::Config;
use crate::host::Host;
use crate::service::{Failure, Service};
use layout::KnownLayout;
use remote_tables::RepositoryTables;
use settings::SettingsTask;
use test_restore::TestRestoreTask;

pub use base_backups::BaseBackups;
pub use copy::CopyStatus;
pub use evidence::EvidenceCollector;
pub use exposure::OldestUnarchivedWrite;
pub(crate) use intended_mode::{IntendedMode, ModeChoice, ModeState};
pub use mainstay_backup::supervisor::AuditStatus;
pub use mainstay_backup::upkeep::due::BaseBackupState;
pub use owner_session::OwnerSessions;
pub use ownership::Ownership;
pub(crate) use ownership::{ANSWER_TIMEOUT, leave_record, unstored_record};
pub use retention::RetainedLog;
pub use settings::{BackupSettings, StoredSettings};
pub use standby::{Promoted, Standby};
pub use stop_notices::StopNotices;
pub(crate) use work::run;

// A repository states the format of the cluster that writes it.
const _: () = assert!(NEWEST_DATA_FORMAT == NEWEST_FORMAT);

/// This node's archive. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Archive(Arc<ArchiveParts>);

impl std::ops::Deref for Archive {
    type Target = ArchiveParts;

    fn deref(&self) -> &ArchiveParts {
        &self.0
    }
}

/// What the clones of an [`Archive`] share.
#[derive(Debug)]
pub struct ArchiveParts {
    /// The repositories and the objectives.
    pub settings: Arc<BackupSettings>,
    /// What this node may do with its repositories.
    pub ownership: Arc<Ownership>,
    /// The state that this node has while it archives.
    pub sessions: Arc<OwnerSessions>,
    /// What this node has proved about the recovery objectives.
    pub evidence: Arc<EvidenceCollector>,
    /// Takes base backups on request.
    pub base_backups: Arc<BaseBackups>,
    /// Retains the log that is not archived.
    pub retention: RetainedLog,
    /// What the members tell each other when they stop.
    pub stop: StopNotices,
    host: Host,
    options: ArchiverOptions,
    test_restores: TestRestoreTask,
    tables: OnceLock<Arc<RepositoryTables>>,
    standby: OnceLock<Standby>,
}

/// The repository of a node, and how far the node has archived there.
#[derive(Debug)]
pub struct RepositoryStatus {
    /// The URL of the repository.
    pub url: String,
    /// The state of the archiver.
    pub archiver: ArchiveStatus,
}

impl Archive {
    /// Creates the archive for the repository in `config`, if there is one. Does not connect to it yet.
    ///
    /// # Errors
    /// The repository's URL is invalid, or its key file cannot be read.
    pub fn new(config: &Config, host: &Host) -> anyhow::Result<Self> {
        let settings = Arc::new(BackupSettings::new(config, host)?);
        let ownership = Arc::new(Ownership::new(Arc::clone(&settings), config.take_over, host));
        let sessions = Arc::new(OwnerSessions::new(Arc::clone(&ownership)));
        let base_backups =
            BaseBackups::new(Arc::clone(&settings), Arc::clone(&ownership), Arc::clone(&sessions), host.events.clone());
        // An upload in parts takes about as long for any size, so the size decides how much the archive carries.
        let object_bytes_max = (config.archive_object_bytes * 8).min(config.memory_limit / 8);
        let options = ArchiverOptions {
            interval: Duration::from_millis(config.archive_interval_ms),
            object_bytes: usize::try_from(config.archive_object_bytes).unwrap_or(usize::MAX),
            object_bytes_max: usize::try_from(object_bytes_max).unwrap_or(usize::MAX),
            ..ArchiverOptions::default()
        };
        let layout = KnownLayout::new(config.transfer_limit);
        Ok(Self(Arc::new(ArchiveParts {
            evidence: Arc::new(EvidenceCollector::new(Arc::clone(&sessions), host.clone(), layout)),
            settings,
            ownership,
            sessions,
            base_backups: Arc::new(base_backups),
            retention: RetainedLog::default(),
            host: host.clone(),
            options,
            test_restores: TestRestoreTask::new(config, host.events.clone()),
            tables: OnceLock::new(),
            standby: OnceLock::new(),
            stop: StopNotices::default(),
        })))
    }

    /// The repository's URL without credentials, and the archiver's status.
    #[must_use]
    pub fn status(&self) -> Option<RepositoryStatus> {
        Some(RepositoryStatus { url: self.settings.repository()?.url().to_owned(), archiver: self.sessions.status() })
    }

    /// The state of the copy. Only a node that archives knows more than its URL.
    #[must_use]
    pub fn copy_status(&self) -> Option<CopyStatus> {
        let url = self.settings.copy()?.url().to_owned();
        Some(match self.sessions.current().and_then(|session| session.copy_state.clone()) {
            Some(copy_state) => copy_state.status(url),
            None => CopyStatus { url, ..Default::default() },
        })
    }

    /// Audits the copy now, as a test restore does. A simulated node cannot run one.
    #[cfg(test)]
    pub(crate) async fn audit_copy(&self) {
        let copy_state = self.sessions.current().unwrap().copy_state.clone().unwrap();
        copy_state.audits.run(copy_state.end()).await;
    }

    /// Why backups would change or stop if this node became the primary.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        self.settings.difference().or_else(|| self.retention.problem())
    }

    /// Makes the cluster forget its settings, so that nodes without their own take no backups.
    ///
    /// # Errors
    /// This node is not the primary, has a repository of its own, or cannot store the change.
    pub async fn turn_off(&self, driver: &Driver, service: &Service) -> Result<(), Failure> {
        self.settings_task(driver, service).turn_off().await
    }

    fn settings_task<'a>(&'a self, driver: &'a Driver, service: &'a Service) -> SettingsTask<'a> {
        SettingsTask {
            settings: &self.settings,
            ownership: &self.ownership,
            driver,
            service,
            events: &self.host.events,
        }
    }

    /// Returns the driver's access to the repository. Call it once. `remote` has the tables of this node that are still there. With
    /// `accepts_offer`, an empty node may start without the tables that its primary was restored from.
    pub(crate) fn table_source(&self, remote: Option<RemoteTables>, accepts_offer: bool) -> Arc<dyn TableSource> {
        let create = || Arc::new(RepositoryTables::new(&self.host, Arc::clone(&self.settings), remote, accepts_offer));
        Arc::<RepositoryTables>::clone(self.tables.get_or_init(create))
    }

    /// Prepares the data directory if this node is a standby.
    ///
    /// # Errors
    /// Those of [`Standby::open`].
    pub(crate) async fn open_standby(&self, config: &Config, step: &watch::Sender<String>) -> anyhow::Result<()> {
        if let Some(standby) = Standby::open(config, &self.host, self.settings.repository().as_ref(), step).await? {
            let _ = self.standby.set(standby);
        }
        Ok(())
    }

    /// Returns the standby, if this node is one.
    #[must_use]
    pub fn standby(&self) -> Option<&Standby> {
        self.standby.get()
    }

    /// What this node still has to fetch after an instant restore.
    #[must_use]
    pub fn remaining(&self) -> Option<RemainingFetch> {
        self.tables.get()?.remaining()
    }
}

fn writer_id(driver: &Driver, store: &Store, epoch: Epoch) -> WriterId {
    let Identity { cluster, timeline } = store.identity();
    WriterId { cluster, timeline, epoch, node: driver.me().0, incarnation: driver.starts() }
}
