//! The part of the status about audits and the copy of the repository.

use std::sync::Arc;

use mainstay_backup::ArchiveStatus;
use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Lsn};
use mainstay_proto::v1;

use super::{DiskQuery, oldest_unarchived, test_restore};
use crate::archive::{Archive, Checked};

fn age_ms(store: &Store, ts: CommitTs) -> u64 {
    u64::try_from(store.time_since(ts).as_millis()).unwrap_or(u64::MAX)
}

fn check(store: &Store, checked: Checked) -> v1::RepositoryCheck {
    let restorable = checked.damage.as_ref().and_then(|damage| damage.restorable);
    let (last_loss_at, last_loss) = checked.last_loss.unwrap_or_default();
    v1::RepositoryCheck {
        checked_us: checked.at.map_or(0, |at| at.0),
        error: checked.error.unwrap_or_default(),
        damage: checked.damage.map(|damage| damage.what).unwrap_or_default(),
        restorable_lsn: restorable.map_or(0, |(lsn, _)| lsn.0),
        restorable_ts_us: restorable.map_or(0, |(_, ts)| ts.0),
        lost_ms: restorable.map_or(0, |(_, ts)| age_ms(store, ts)),
        last_loss,
        last_loss_us: last_loss_at.0,
    }
}

pub(super) async fn add(archive: &Archive, store: &Arc<Store>, disk_query: &DiskQuery, out: &mut v1::ArchiveStatus) {
    out.check = archive.checked().map(|checked| check(store, checked));
    out.notes = archive.notes();
    let Some(copy) = archive.copy_status() else { return };
    let end = copy.end.unwrap_or_default();
    let mut lag_ms = 0;
    if end.lsn > Lsn::ZERO && end.lsn < store.committed().get() {
        let known = ArchiveStatus { archived_ts: end.ts, ..ArchiveStatus::default() };
        // If the disk does not answer, the last copied record gives an upper bound.
        lag_ms = age_ms(store, oldest_unarchived(store, end.lsn, &known, disk_query).await.unwrap_or(end.ts));
    }
    let (gap_first, gap_last) = copy.gap.unwrap_or_default();
    out.copy = Some(v1::CopyStatus {
        repository: copy.url,
        copied_lsn: end.lsn.0,
        lag_ms,
        last_error: copy.error.unwrap_or_default(),
        gone: copy.is_gone,
        gap_first: gap_first.0,
        gap_last: gap_last.0,
        check: Some(check(store, copy.checked)),
        test_restore: copy.tested.map(test_restore),
    });
}
