//! Describes the backups as they are when the report is made.

use mainstay_backup::catalog::settings::KEEP;
use mainstay_backup::supervisor::known_repository::RepositoryLocation;
use mainstay_backup::{BaseInfo, Catalog, Repository, Target, coverage, plan};
use mainstay_engine::CommitTs;
use mainstay_node::config::{COPY, default_text};
use serde::Serialize;

/// The state of the backups when the report is made. `None` means that a figure is unknown.
#[derive(Debug, Default, Serialize)]
pub(super) struct BackupSummary {
    /// Size of the newest base backup.
    pub(super) data_bytes: Option<u64>,
    /// The time of the last record in that base backup.
    pub(super) base_us: Option<u64>,
    /// Stored size of the log after that base backup.
    pub(super) log_bytes: Option<u64>,
    /// The first and the last moment that can be restored.
    pub(super) restorable_us: Option<(u64, u64)>,
    /// Number of gaps in the restorable range, since the start of the period.
    pub(super) gaps: usize,
    /// Before this time, the log was too long to list. Only the gaps that the cluster has recorded count there.
    pub(super) gaps_since_us: Option<u64>,
    /// Why the size and the restorable range are unknown.
    pub(super) error: Option<String>,
    /// The retention policy. Empty if nothing is deleted.
    pub(super) keep: Option<String>,
    pub(super) is_encrypted: bool,
    /// The second repository. Empty if there is none.
    pub(super) copy: Option<String>,
    /// Whether two clusters have taken writes, and no operator has chosen one.
    pub(super) has_open_split: Option<bool>,
}

impl BackupSummary {
    pub(super) async fn read(repository: &Repository, is_encrypted: bool, since_us: u64) -> Self {
        let (covered, catalog, latest) = tokio::join!(
            coverage(repository, CommitTs(since_us)),
            Catalog::load_latest(repository),
            plan(repository, Target::Latest, None)
        );
        let latest = latest.ok();
        let has_open_split = async { catalog.as_ref().ok()?.has_open_split(repository).await.ok() }.await;
        let settings = catalog.ok().and_then(|catalog| catalog.settings());
        let value = |path: &str| {
            let settings = settings.as_ref()?;
            let text = settings.values.get(path).map_or(default_text(path), String::as_str);
            Some(if settings.unapplied.contains(path) || text == "all" { "" } else { text })
        };
        let error = covered.as_ref().err().map(ToString::to_string);
        let covered = covered.unwrap_or_default();
        let base = latest.as_ref().map(|latest| BaseInfo::from(&latest.base)).or_else(|| covered.bases.last().cloned());
        Self {
            data_bytes: base.as_ref().map(|base| base.bytes),
            base_us: base.as_ref().map(|base| base.ts.0),
            log_bytes: latest.map(|latest| latest.log_bytes()),
            restorable_us: covered.window_us,
            gaps: covered.gaps.len(),
            gaps_since_us: Some(covered.gaps_since_us).filter(|us| *us > since_us),
            error,
            keep: value(KEEP).map(str::to_owned),
            is_encrypted,
            has_open_split,
            copy: value(COPY).map(|url| RepositoryLocation::of(url).path.to_owned()),
        }
    }
}
