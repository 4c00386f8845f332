//! Decides which timeline is the latest: that of the owner. Only where there is no fence does it ask `inference`.

use futures::future::BoxFuture;
use mainstay_engine::{Epoch, TimelineId};

use super::inference::{choices, rank};
use super::{Catalog, inference};
use crate::catalog::owners::{EarlierTimeline, OwnerDoc};
use crate::error::{Error, Result};
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::remembered::DocumentCache;
use crate::repository::wal_object::WriterId;

impl Catalog {
    /// Returns all timelines, oldest first.
    pub(crate) fn ordered_timelines(&self) -> Vec<TimelineId> {
        let mut all: Vec<_> = rank(self.beginnings()).into_iter().map(|one| one.timeline).collect();
        all.sort_by_key(|timeline| self.owner.as_ref()?.order().position(|fenced| fenced == *timeline));
        all
    }

    /// Returns the newest timeline, or several if their order is not known. An owner that has uploaded nothing does not count.
    pub(crate) fn newest_timelines(&self) -> Vec<TimelineId> {
        let known = self.known_timelines();
        let owned = self.owner.as_ref().and_then(|owner| owner.order().rfind(|timeline| known.contains(timeline)));
        owned.map_or_else(|| self.inferred_newest(), |timeline| vec![timeline])
    }

    /// Returns the owner, unless a writer without a fence has continued its timeline.
    pub(crate) fn last_writer(&self) -> Option<&OwnerDoc> {
        self.owner.as_ref().filter(|owner| self.ends_with(owner.fence.timeline, owner.fence.epoch))
    }

    fn ends_with(&self, timeline: TimelineId, epoch: Epoch) -> bool {
        let mut later = self.archive(timeline).epochs.range(epoch.next()..);
        epoch > Epoch(0)
            && later
                .all(|(_, doc)| doc.node == WriterId::FENCED_NODE && doc.incarnation == WriterId::FENCED_INCARNATION)
    }

    /// Whether the last writer of an older timeline obeys fences. If so, none of its late uploads was confirmed.
    fn is_fenced(&self, timeline: TimelineId) -> bool {
        let obeys = |earlier: &EarlierTimeline| earlier.timeline != timeline || self.ends_with(timeline, earlier.epoch);
        self.owner.as_ref().is_some_and(|owner| owner.earlier.iter().all(obeys))
    }
}

/// Returns the timeline that a restore would choose.
///
/// # Errors
/// `Ambiguous` if it is not known which one is the newest, or if an older one was still written after it began; `NoBase` if
/// there is none; or one of [`Catalog::load`].
pub fn current_timeline<'a>(
    repository: &'a Repository,
    documents: &'a DocumentCache,
) -> BoxFuture<'a, Result<TimelineId>> {
    Box::pin(async move {
        let catalog = Catalog::load_back_to(repository, documents, &|_| true).await?;
        choose_timeline(&repository.access().await?, &catalog, None).await
    })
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
    let known = catalog.known_timelines();
    if let Some(timeline) = wanted {
        if known.contains(&timeline) {
            return Ok(timeline);
        }
        let known = known.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        return Err(Error::UnknownTimeline {
            timeline,
            known: if known.is_empty() { "none".to_owned() } else { known },
        });
    }
    let newest = catalog.newest_timelines();
    let &chosen = newest.last().ok_or(Error::NoBase { timeline: TimelineId(0) })?;
    if let Some(owner) = &catalog.owner {
        check_splits(&owner.splits(access).await?, chosen)?;
    }
    // A fenced writer confirms nothing [I17], so its late uploads leave no doubt. Without a fence, they may be confirmed writes.
    for older in known.into_iter().filter(|t| *t != chosen && !catalog.is_fenced(*t)) {
        inference::check_ended(access, catalog, older, chosen).await?;
    }
    if newest.len() > 1 {
        let what = "several began without knowing of each other, such as two restores that were prepared together";
        return Err(Error::Ambiguous(format!("{what}. Name the one to continue: {}", choices(&newest))));
    }
    Ok(chosen)
}

/// Fails with `Ambiguous` if clients have written to a fenced timeline while `newest` had the owner.
pub(crate) fn check_splits(splits: &[TimelineId], newest: TimelineId) -> Result<()> {
    let mut all: Vec<_> = splits.iter().copied().filter(|split| *split != newest).collect();
    let Some(&older) = all.first() else { return Ok(()) };
    all.push(newest);
    Err(Error::Ambiguous(format!(
        "timeline {older} was still written by clients after timeline {newest} had taken over the repository. One of them may be \
         a trial, or an old cluster that returned. A restore must name the one to continue: {}",
        choices(&all)
    )))
}

/// Fails with `Ambiguous` if the timeline `older` was still written after the timeline `newer` began.
pub(crate) async fn check_ended(
    access: &Access,
    catalog: &Catalog,
    older: TimelineId,
    newer: TimelineId,
) -> Result<()> {
    match catalog.owner.as_ref().filter(|_| catalog.is_fenced(older)) {
        Some(owner) if owner.splits(access).await?.contains(&older) => check_splits(&[older], owner.fence.timeline),
        Some(_) => Ok(()),
        None => inference::check_ended(access, catalog, older, newer).await,
    }
}
