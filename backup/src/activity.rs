//! Finds out which timeline continues a cluster.
//!
//! Usually it is the newest one. But a standby that was promoted as a trial, and a test restore of production, also begin
//! timelines. And the nodes of a lost region may return. So nothing here chooses between two timelines that were written at
//! the same time. The clocks of the nodes may differ, so the clock of the store decides what was written when.

use mainstay_engine::{CommitTs, TimelineId};

use crate::catalog::{Catalog, wal_object};
use crate::error::{Error, Result};
use crate::log_transfer::fetch_header;
use crate::remembered::Remembered;
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::window::utc;

/// If the document of a timeline was written this much later than its own content says, the repository was copied, and the
/// times of the store are those of the copy.
pub(crate) const COPIED_AFTER_US: u64 = 3_600_000_000;

/// Returns the timeline that a restore would choose.
///
/// # Errors
/// `Ambiguous` if it is not known which one is the newest, or if an older one was still written after it began; `NoBase` if
/// there is none; or one of [`Catalog::load`].
pub async fn current_timeline(repository: &Repository, documents: &Remembered) -> Result<TimelineId> {
    let catalog = Catalog::load_with(repository, documents).await?;
    choose_timeline(&repository.access().await?, &catalog, None).await
}

/// Returns the wanted timeline if it exists, or the newest one.
///
/// # Errors
/// `UnknownTimeline`; `Ambiguous` if it is not known which one is the newest, or if an older one was still written after it
/// began; or an error of the store.
pub(crate) async fn choose_timeline(
    access: &Access,
    catalog: &Catalog,
    wanted: Option<TimelineId>,
) -> Result<TimelineId> {
    let chosen = newest_timeline(catalog, wanted)?;
    if wanted.is_none() {
        for older in catalog.known_timelines().into_iter().filter(|t| *t != chosen) {
            check_ended(access, catalog, older, chosen).await?;
        }
    }
    Ok(chosen)
}

fn newest_timeline(catalog: &Catalog, wanted: Option<TimelineId>) -> Result<TimelineId> {
    let known = catalog.known_timelines();
    let list = |ids: &mut dyn Iterator<Item = &TimelineId>| ids.map(ToString::to_string).collect::<Vec<_>>().join(", ");
    if let Some(timeline) = wanted {
        if !known.contains(&timeline) {
            let known = if known.is_empty() { "none".to_owned() } else { list(&mut known.iter()) };
            return Err(Error::UnknownTimeline { timeline, known });
        }
        return Ok(timeline);
    }
    let undated: Vec<_> = known.iter().filter(|t| !catalog.timelines.contains_key(t)).collect();
    if known.len() > 1 && !undated.is_empty() {
        return Err(Error::Ambiguous(format!(
            "of the timelines {}, the start of {} is not recorded",
            list(&mut known.iter()),
            list(&mut undated.into_iter())
        )));
    }
    let mut by_age: Vec<_> = catalog.timelines.values().map(|d| (d.created_us, d.timeline)).collect();
    by_age.sort_unstable();
    match *by_age.as_slice() {
        [] => known.first().copied().ok_or(Error::NoBase { timeline: TimelineId(0) }),
        [.., (a, x), (b, y)] if a == b => Err(Error::Ambiguous(format!("{x} and {y} began at the same time"))),
        [.., (_, newest)] => Ok(newest),
    }
}

/// Fails if the timeline `older` was still written after the timeline `newer` began.
///
/// # Errors
/// `Ambiguous`, or an error of the store.
pub(crate) async fn check_ended(
    access: &Access,
    catalog: &Catalog,
    older: TimelineId,
    newer: TimelineId,
) -> Result<()> {
    let Some(doc) = catalog.timelines.get(&newer) else { return Ok(()) };
    let began = catalog.written.get(&newer).map_or(0, |w| w.began_us);
    let is_copy = began > doc.created_us.saturating_add(COPIED_AFTER_US);
    let began = if is_copy { doc.created_us } else { began };
    let ended = last_written(access, catalog, older, is_copy).await?;
    if ended <= began {
        return Ok(());
    }
    let latest = last_written(access, catalog, newer, is_copy).await?.max(began);
    let time = |us| utc(CommitTs(us));
    Err(Error::Ambiguous(format!(
        "timeline {older} was still written after timeline {newer} began at {}. {older} was last written at {}, and {newer} \
         at {}. One of them may be a trial, or an old cluster that returned. Name the one to continue: --timeline {older} or \
         --timeline {newer}",
        time(began),
        time(ended),
        time(latest)
    )))
}

/// Returns when a timeline was last written, in microseconds since the Unix epoch. In a copied repository, only the times
/// in the objects say that.
async fn last_written(access: &Access, catalog: &Catalog, timeline: TimelineId, is_copy: bool) -> Result<u64> {
    let archive = catalog.archive(timeline);
    let bases = || catalog.bases.iter().filter(|b| b.timeline == timeline);
    let documents = if is_copy {
        archive.epochs.values().map(|e| e.created_us).chain(bases().map(|b| b.created_us)).max().unwrap_or_default()
    } else {
        catalog.written.get(&timeline).map_or(0, |w| w.last_us)
    };
    let Some(epoch) = archive.epochs.values().next_back() else { return Ok(documents) };
    // The objects before the last base backup are older than it.
    let from = bases().map(|b| b.at.lsn).max().unwrap_or_default().max(epoch.start_lsn);
    let (log, _) = access.list_log(epoch, from, |_| false).await?;
    let log = if is_copy {
        match log.iter().filter_map(wal_object).max_by_key(|(name, _)| name.last) {
            Some((name, _)) => fetch_header(access, catalog.repo.cluster, &name).await?.max_ts.0,
            None => 0,
        }
    } else {
        log.iter().map(|l| l.written_us).max().unwrap_or_default()
    };
    Ok(documents.max(log))
}
