//! Reads as little of both repositories as a copier needs. Each new primary starts one.

use mainstay_engine::{Lsn, TimelineId};

use crate::catalog::Catalog;
use crate::catalog::end::up_to_newest_of;
use crate::catalog::history::{bases, history};
use crate::error::Result;
use crate::repository::Repository;
use crate::repository::documents::BaseSummary;
use crate::repository::remembered::DocumentCache;

/// The base backups of a timeline itself, oldest first.
pub(super) fn bases_of(catalog: &Catalog, timeline: TimelineId) -> Result<Vec<BaseSummary>> {
    let mut all = bases(catalog, &history(catalog, timeline)?);
    all.retain(|base| base.timeline == timeline);
    Ok(all)
}

/// Reads the source back to the newest base backup of a timeline, and to one at or before the record `since`.
pub(super) async fn load_source(
    from: &Repository,
    documents: &DocumentCache,
    timeline: TimelineId,
    since: Lsn,
) -> Result<Catalog> {
    let cluster = from.verify_owner(None).await?.cluster;
    let is_last = up_to_newest_of(&from.access().await?, cluster, timeline).await?;
    let recent = Catalog::load_back_to(from, documents, &|base| is_last(base) && base.at.lsn <= since).await?;
    // The last one may come from a deposed primary.
    let has_base = bases(&recent, &history(&recent, timeline)?).iter().any(|base| base.at.lsn <= since);
    if has_base || recent.unread.is_none() { Ok(recent) } else { Catalog::load_with(from, documents).await }
}

/// What a copy has at its end.
pub(super) struct CopyEnd {
    pub(super) catalog: Catalog,
    /// The base backup from which the copy restores the latest state.
    pub(super) last_base: Option<BaseSummary>,
}

pub(super) async fn load_copy(to: &Repository) -> Result<CopyEnd> {
    let last_base = |copy: &Catalog| bases(copy, &history(copy, copy.newest_timelines().pop()?).ok()?).pop();
    let mut copy = Catalog::load_latest(to).await?;
    // An owner means that a cluster has taken over the copy. The order of all timelines then decides whether it is one still.
    if copy.unread.is_some() && (copy.owner.is_some() || last_base(&copy).is_none()) {
        copy = Catalog::load(to).await?;
    }
    Ok(CopyEnd { last_base: last_base(&copy), catalog: copy })
}
