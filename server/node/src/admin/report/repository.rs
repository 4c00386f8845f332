//! The part of the status about the exposure, audits, the copy, and where the repositories are.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use mainstay_backup::evidence::prediction::{RateSource, RecoveryPrediction};
use mainstay_backup::{ArchiveStatus, Repository};
use mainstay_engine::Lsn;
use mainstay_engine::store::Store;
use mainstay_proto::v1;

use super::{age_ms, archive_lag_ms, test_restore};
use crate::admin::Node;
use crate::archive::AuditStatus;

fn check(store: &Store, checked: AuditStatus) -> v1::RepositoryCheck {
    let restorable = checked.damage.as_ref().and_then(|damage| damage.restorable);
    let last_loss = checked.last_loss.unwrap_or_default();
    v1::RepositoryCheck {
        checked_us: checked.at.map_or(0, |at| at.0),
        error: checked.error.unwrap_or_default(),
        damage: checked.damage.map(|damage| damage.what).unwrap_or_default(),
        restorable_lsn: restorable.map_or(0, |last| last.lsn.0),
        restorable_ts_us: restorable.map_or(0, |last| last.ts.0),
        lost_ms: restorable.map_or(0, |last| age_ms(store, last.ts)),
        last_loss: last_loss.what,
        last_loss_us: last_loss.at.0,
    }
}

/// Whether a repository is a directory on the file system of the data. One that does not answer in time is somewhere else.
async fn is_on_own_disk(node: &Node, store: &Store, url: &str) -> bool {
    let url = url::Url::parse(url).ok().filter(|url| url.scheme() == "file");
    let Some(dir) = url.and_then(|url| url.to_file_path().ok()) else { return false };
    let data = store.dir().to_owned();
    let is_same =
        move || Some(dir.ancestors().find_map(|dir| dir.metadata().ok())?.dev() == data.metadata().ok()?.dev());
    node.repository_query.query(is_same).await.unwrap_or(false)
}

/// Says what endangers the backups of this node, although they work now.
pub(super) async fn warnings(node: &Node) -> Vec<String> {
    let archive = &node.archive;
    let audits = [archive.sessions.audit_status(), archive.copy_status().map(|copy| copy.audit_status)];
    let mut out: Vec<_> = audits.into_iter().filter_map(|checked| checked?.old_key).collect();
    let directories: Vec<_> = [archive.settings.repository(), archive.settings.copy()]
        .into_iter()
        .flatten()
        .filter(|r| r.url().starts_with("file:"))
        .collect();
    if !directories.is_empty() {
        let mounts = move || Some(directories.iter().filter_map(Repository::mount_warning).collect::<Vec<_>>());
        out.extend(node.repository_query.query(mounts).await.iter().flatten().map(ToString::to_string));
    }
    out
}

async fn exposure(node: &Node, store: &Arc<Store>, status: &v1::ArchiveStatus) -> v1::Exposure {
    let mut exposed = node.archive.sessions.exposed(store, false);
    if exposed.is_none() && status.archived_lsn > 0 {
        let this = node.clone();
        let log = Arc::clone(store);
        exposed = node.disk_query.query(move || this.archive.sessions.exposed(&log, true)).await;
    }
    match exposed {
        Some(exposed) => v1::Exposure { age_ms: exposed.ts().map(|ts| age_ms(store, ts)), unknown: false },
        // No exposed write is older than the oldest unarchived record.
        None => v1::Exposure { age_ms: Some(status.lag_ms).filter(|ms| *ms > 0), unknown: status.lag_ms == 0 },
    }
}

fn basis(prediction: RecoveryPrediction) -> v1::PredictionBasis {
    let rate = prediction.layout.rate;
    v1::PredictionBasis {
        nodes: prediction.layout.nodes,
        instant_ms: prediction.instant_ms(),
        transfer_bytes: prediction.transfer_bytes(),
        transfer_rate: rate.bytes_per_second,
        is_rate_measured: rate.source == RateSource::Measured,
        is_rate_limited: rate.source == RateSource::Limit,
    }
}

pub(super) async fn add(node: &Node, store: &Arc<Store>, out: &mut v1::ArchiveStatus) {
    let Node { archive, disk_query, .. } = node;
    out.on_own_disk = is_on_own_disk(node, store, &out.repository).await;
    out.check = archive.sessions.audit_status().map(|checked| check(store, checked));
    out.left_behind = archive.sessions.left_behind().into_iter().flatten().map(|left| left.text).collect();
    out.failing = archive.sessions.failing();
    out.unused_points = archive.sessions.unused_points();
    out.notes = archive.settings.notes();
    let prediction = archive.evidence.prediction(&node.driver);
    out.predicted_rto_ms = prediction.map_or(0, |prediction| prediction.ms());
    out.prediction_basis = prediction.map(basis);
    out.exposure = Some(exposure(node, store, out).await);
    let Some(copy) = archive.copy_status() else { return };
    let end = copy.end.unwrap_or_default();
    let mut lag_ms = 0;
    if end.lsn > Lsn::ZERO && end.lsn < store.committed().get() {
        let known = ArchiveStatus { archived_ts: end.ts, ..ArchiveStatus::default() };
        // If the disk does not answer, the last copied record gives an upper bound.
        lag_ms = archive_lag_ms(store, end.lsn, &known, disk_query).await.unwrap_or_else(|| age_ms(store, end.ts));
    } else if end.lsn > Lsn::ZERO {
        // The copy has all committed records, but writes can be acknowledged before their commit.
        lag_ms = out.exposure.and_then(|exposure| exposure.age_ms).unwrap_or(0);
    }
    let gap = copy.gap.unwrap_or_default();
    out.copy = Some(v1::CopyStatus {
        on_own_disk: is_on_own_disk(node, store, &copy.url).await,
        repository: copy.url,
        copied_lsn: end.lsn.0,
        lag_ms,
        last_error: copy.error.unwrap_or_default(),
        gone: copy.is_gone,
        gap_first: gap.first.0,
        gap_last: gap.last.0,
        check: Some(check(store, copy.audit_status)),
        test_restore: copy.test_result.map(test_restore),
    });
}
