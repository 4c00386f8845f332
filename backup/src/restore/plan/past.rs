//! Checks that a repository [as of an earlier time](Repository::at) has its whole log, and finds a time at which it had.
//!
//! A log that has lost its end looks like a shorter one. But a bucket with versions still has the names of the lost objects. So a time
//! after the start of an accident is an error, and never gives an older state silently \[I11\]. For the repository as it is now,
//! the same check gives a warning.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::{CommitTs, Lsn, TimelineId};
use tokio::time::{Instant, timeout_at};

use super::planner::Planner;
use super::{RestorePlan, Target, TargetMatch, plan};
use crate::catalog::{Catalog, PARALLEL_READS};
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName, WalName};
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::versions::{HINT_TIMEOUT, PastObjectState};
use crate::sim::{OmittedRule, omits};
use crate::window::utc_seconds;

const SECOND_US: u64 = 1_000_000;
/// How far a search goes back, in seconds: a little over a year.
const SEARCH_BACK_MAX: u64 = 1 << 25;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);

/// A log object that follows the end of a plan.
struct LaterObject {
    object: WalName,
    state: PastObjectState,
}

/// A time as of which a repository can be restored.
#[derive(Debug)]
pub struct IntactState {
    /// The time, for [`Repository::at`].
    pub time: CommitTs,
    /// The plan as of that time.
    pub plan: RestorePlan,
}

impl Planner {
    /// Fails if the repository is one of an earlier time, and may have had log objects after the end of a plan. With `is_named`, the
    /// user has chosen the timeline, so newer ones do not count.
    pub(super) async fn check_end(&self, plan: &RestorePlan, is_named: bool) -> Result<()> {
        let Some(time) = self.repository.as_of().filter(|_| !omits(OmittedRule::BeyondTheEnd)) else { return Ok(()) };
        let Some(LaterObject { object, state }) = self.beyond(&self.access, plan, is_named).await? else {
            return Ok(());
        };
        let what = format!(
            "as of {}, {}. To do without the later writes, run `mainstay restore` with --to-lsn {}",
            utc_seconds(time),
            describe(plan, object, &state),
            plan.landing_lsn
        );
        Err(Error::LogCut { what, object, has_expired: state == PastObjectState::Expired })
    }

    /// Adds the warnings that the bucket's versions give to a plan. A restore does not need them, so errors only warn.
    pub(super) async fn ask_versions(&self, plan: &mut RestorePlan, is_named: bool) {
        let Some(access) = self.repository.versions().await else { return };
        let deadline = Instant::now() + HINT_TIMEOUT;
        if self.repository.as_of().is_none() && plan.answer == TargetMatch::EndOfArchive {
            let why = match timeout_at(deadline, self.beyond(&access, plan, is_named)).await {
                Ok(Ok(found)) => {
                    let advise = |LaterObject { object, state }| {
                        format!("{}; see `mainstay runbook backups-deleted`", describe(plan, object, &state))
                    };
                    plan.lost_end = found.map(advise);
                    plan.problems.extend(plan.lost_end.clone());
                    None
                }
                Ok(Err(e)) if e.is_denied() => Some("listing old versions needs s3:ListBucketVersions".to_owned()),
                Ok(Err(e)) => Some(format!("the store does not list old versions ({e})")),
                Err(_) => Some("listing old versions takes too long; --repository-at now waits for it".to_owned()),
            };
            if let Some(why) = why {
                plan.unchecked_end = Some(format!("could not check whether the end of the log was deleted: {why}"));
                return plan.notes.extend(plan.unchecked_end.clone());
            }
        }
        // Scripts empty prefixes on purpose, so this is no problem.
        if let Ok(Ok(Some(PastObjectState::Present { replaced: Some(loss), .. }))) =
            timeout_at(deadline, access.state(ObjectName::Repo)).await
        {
            plan.notes.push(format!(
                "an earlier repo.json was {loss}; if this is not the cluster that you mean, use --repository-at with a time before that"
            ));
        }
    }

    /// Returns a log object that follows a plan, on its timeline or a newer one. `versions` is a store of an earlier time.
    async fn beyond(&self, versions: &Access, plan: &RestorePlan, is_named: bool) -> Result<Option<LaterObject>> {
        let mut timelines = vec![plan.timeline];
        if !is_named {
            let history = self.history(plan.timeline)?;
            let fenced = self.catalog.owner.iter().flat_map(|owner| &owner.earlier).map(|earlier| earlier.timeline);
            let fenced = fenced.chain(self.catalog.unread_timelines());
            let older: Vec<_> = history.ranges.iter().map(|range| range.timeline).chain(fenced).collect();
            timelines
                .extend(versions.list_logs().await?.timelines.into_iter().filter(|timeline| !older.contains(timeline)));
        }
        for timeline in timelines {
            if let Some(found) = self.first_beyond(versions, plan, timeline).await? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns the first log object of a timeline that follows a plan, and may have been written before the time of the repository.
    async fn first_beyond(
        &self,
        versions: &Access,
        plan: &RestorePlan,
        timeline: TimelineId,
    ) -> Result<Option<LaterObject>> {
        // A new timeline has higher epochs than all that were before it.
        let epoch = plan.slices.last().map_or(plan.base.at.epoch, |slice| slice.name.epoch);
        let end = ObjectName::Wal(WalName::new(timeline, epoch, Lsn::MAX, plan.landing_lsn));
        // Objects are written in order, so those of the time come first. Weeks of later ones may follow.
        let states = versions.states(ListingScope::Log(timeline), Some(end)).await?;
        // What was deleted before the repository was created belongs to an earlier one at the same URL.
        let created = match self.catalog.known_timelines().contains(&timeline) || states.is_empty() {
            true => CommitTs(0),
            false => versions.written(ObjectName::Repo).await?.unwrap_or_default(),
        };
        Ok(states.into_iter().find_map(|(name, state)| {
            let ObjectName::Wal(name) = name else { return None };
            // A deposed primary may have uploaded records that the next epoch has replaced.
            let first = if name.epoch == epoch { name.first.max(plan.landing_lsn.next()) } else { name.first };
            let counts = match state {
                PastObjectState::Deleted(at) => at > created,
                // A running cluster may have added it since the plan was made.
                PastObjectState::Present { .. } => self.repository.as_of().is_some(),
                PastObjectState::Expired => true,
                PastObjectState::Unwritten => false,
            };
            (counts && first < self.catalog.archive(timeline).epoch_end(name.epoch))
                .then_some(LaterObject { object: name, state })
        }))
    }
}

fn describe(plan: &RestorePlan, object: WalName, state: &PastObjectState) -> String {
    let what = match state {
        PastObjectState::Deleted(at) => format!("was deleted at {}", utc_seconds(*at)),
        PastObjectState::Present { .. } => "lacks the document of its epoch or timeline".to_owned(),
        PastObjectState::Expired | PastObjectState::Unwritten => "has only its delete marker left".to_owned(),
    };
    format!("the log in {} ends at LSN {}, but the later object {object} {what}", plan.url, plan.landing_lsn)
}

/// Fails unless the documents in `catalog` lead to the end of the log, if the repository is one of an earlier time.
///
/// # Errors
/// Those of [`plan`].
pub(crate) async fn check_whole(
    repository: &Repository,
    catalog: &Catalog,
    timeline: Option<TimelineId>,
) -> Result<()> {
    if repository.as_of().is_some() {
        Box::pin(Planner::with(repository, catalog.clone()).await?.plan(Target::Latest, timeline)).await?;
    }
    Ok(())
}

/// Looks for a time up to `latest` as of which a restore to `target` can be planned with as many writes as possible, and its base backup
/// is there. Returns that time with its plan. After a minute, it returns the best one so far.
pub fn last_intact<'a>(
    repository: &'a Repository,
    latest: CommitTs,
    target: Target<'a>,
    timeline: Option<TimelineId>,
) -> BoxFuture<'a, Option<IntactState>> {
    Box::pin(async move {
        let mut found = None;
        let search = async {
            // Seconds before `latest`. The distance doubles until a time works or is too early, and then the rest is halved.
            let mut low = 0_u64;
            let mut high = None;
            while high != Some(low) {
                let back = high.map_or((2 * low).saturating_sub(1), |high| low + (high - low) / 2);
                let second = (latest.0 / SECOND_US).checked_sub(back).filter(|_| back <= SEARCH_BACK_MAX)?;
                let time = CommitTs(second * SECOND_US);
                let past = repository.at(time).ok()?;
                match plan_intact(&past, target, timeline).await {
                    Ok(Some(plan)) => {
                        found = Some(IntactState { time, plan });
                        high = Some(back);
                    }
                    Err(e @ Error::Store { .. }) if !e.is_unusable() => return None,
                    _ if is_too_early(&past).await.ok()? => high = Some(back),
                    _ => low = back + 1,
                }
            }
            // The accident may have begun before that second, with objects that this plan does not need.
            let IntactState { time, plan } = found.as_ref().filter(|_| target == Target::Latest)?;
            let last = plan.slices.last().map_or(ObjectName::Base(plan.base.id), |slice| ObjectName::Wal(slice.name));
            let stored = repository.at(*time).ok()?.stored(false).await.ok()?;
            let written = stored.written(last).await.ok()??;
            let past = repository.at(CommitTs(written.0 + SECOND_US)).ok()?;
            let earlier = plan_intact(&past, target, timeline).await.ok()?;
            let earlier = earlier.filter(|earlier| earlier.landing_lsn == plan.landing_lsn)?;
            found = Some(IntactState { time: past.as_of()?, plan: earlier });
            Some(())
        };
        let _ = tokio::time::timeout(SEARCH_TIMEOUT, search).await;
        found
    })
}

/// Whether no data had been uploaded at the time of a repository.
async fn is_too_early(past: &Repository) -> Result<bool> {
    let access = past.stored(false).await?;
    let logs = access.list_logs().await?.timelines;
    for what in [ListingScope::Bases].into_iter().chain(logs.into_iter().map(ListingScope::Log)).collect::<Vec<_>>() {
        if access.states(what, None).await?.iter().any(|(_, state)| *state != PastObjectState::Unwritten) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the plan as of a time, unless an object of its base backup was missing then, or had another size.
async fn plan_intact(
    past: &Repository,
    target: Target<'_>,
    timeline: Option<TimelineId>,
) -> Result<Option<RestorePlan>> {
    let plan = plan(past, target, timeline).await?;
    let access = &past.access().await?;
    let base = &plan.base;
    let tables = base.tables.iter().map(|table| (ObjectName::Table(table.blake3), table.bytes));
    let manifest = (!base.is_empty()).then_some((ObjectName::Manifest(base.manifest.blake3), base.manifest.bytes));
    let has = |(name, bytes)| async move { Ok::<_, Error>(access.size(&name).await? == Some(bytes)) };
    let checks: Vec<_> = tables.chain(manifest).map(has).collect();
    let is_intact = stream::iter(checks).buffer_unordered(PARALLEL_READS).try_all(std::future::ready).await?;
    Ok(is_intact.then_some(plan))
}
