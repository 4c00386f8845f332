//! Decides in which history to look for a target. A target that two histories contain is never decided silently.
//!
//! A restore leaves the rest of its parent behind. So a later one may mean a moment in that rest, although the newest history has
//! an answer for it, too.

use mainstay_engine::{CommitTs, Lsn, TimelineId};

use super::planner::{Planner, ResolvedTarget, TimelineHistory};
use super::{RestorePlan, Target, TargetKind, TargetMatch};
use crate::catalog::history::TimelineRange;
use crate::catalog::inference::choices;
use crate::catalog::latest::choose_timeline;
use crate::catalog::log_transfer::fetch_header;
use crate::catalog::restore_point::bases_named;
use crate::error::{Error, Result};
use crate::window::{utc, utc_seconds};

/// A moment that several timelines can have.
#[derive(Clone, Copy)]
enum Moment {
    Time(CommitTs),
    Lsn(Lsn),
}

/// The first and the last record that a timeline itself is known to have written, in the unit of a [`Moment`].
#[derive(Clone, Copy)]
struct Span {
    timeline: TimelineId,
    first: u64,
    last: u64,
    /// Whether the log of the timeline reaches `last`. Otherwise, a prune may have deleted later records.
    has_log: bool,
}

impl Planner {
    /// Makes one attempt to plan a restore.
    pub(super) async fn plan(&mut self, target: Target<'_>, wanted: Option<TimelineId>) -> Result<RestorePlan> {
        // The last change of a key may be in a part of the log that is lost.
        if matches!(target, Target::Before(_)) && self.repository.as_of().is_some() {
            Box::pin(self.plan(Target::Latest, wanted)).await?;
        }
        let mut resolved = if let Target::Point(name) = target {
            self.find_point(name).await?
        } else {
            let history = self.history(choose_timeline(&self.access, &self.catalog, wanted).await?)?;
            let has_choice = wanted.is_none() && self.catalog.known_timelines().len() > 1;
            match target {
                Target::Time(ts) if has_choice => self.find_in_all(&history, Moment::Time(ts)).await?,
                Target::Lsn(lsn) if has_choice => self.find_in_all(&history, Moment::Lsn(lsn)).await?,
                Target::Before(key) => self.find_before(&history, key, has_choice).await?,
                Target::Time(ts) => self.find_time(&history, ts).await?,
                Target::Lsn(lsn) => self.find_lsn(&history, lsn).await?,
                Target::Latest | Target::Point(_) => self.find_latest(&history).await?,
            }
        };
        if resolved.target.is_empty() {
            resolved.target = target.to_string();
        }
        if let Some(owner) = self.catalog.owner.as_ref().filter(|_| target == Target::Latest && wanted.is_none()) {
            let now = self.repository.env().clock.wall();
            let left =
                owner.left_behind.iter().filter(|left| left.is_recent(now) && left.timeline != resolved.timeline);
            resolved.warnings.extend(left.map(|left| left.describe(&self.repository)));
        }
        if let Some(time) = self.repository.as_of() {
            resolved.target = format!("{} (in the repository as of {})", resolved.target, utc_seconds(time));
        }
        let mut plan = self.route(&resolved).await?;
        // A log that has lost its end looks like a shorter one, so a plan that ends with the archive needs a further check [I11].
        if resolved.target_match == TargetMatch::EndOfArchive {
            Box::pin(self.check_end(&plan, wanted.is_some() || target != Target::Latest)).await?;
        }
        match target {
            Target::Latest => plan.target_kind = TargetKind::Latest,
            Target::Before(_) => plan.target_kind = TargetKind::Before,
            Target::Time(ts) => plan.time_offset_us = Box::pin(self.check_time(&plan, ts)).await?,
            Target::Lsn(_) | Target::Point(_) => {}
        }
        Ok(plan)
    }

    async fn find_point(&self, name: &str) -> Result<ResolvedTarget> {
        let ids = bases_named(&self.access, self.catalog.repo.cluster, name).await?;
        let found: Vec<_> =
            ids.iter().map(|id| self.catalog.bases.iter().find(|base| base.id == *id).ok_or(id)).collect();
        match *found.as_slice() {
            [] => Err(Error::UnknownTarget(format!("there is no restore point {name}"))),
            [Ok(base)] => Ok(ResolvedTarget::exact(base.timeline, base.at.lsn, base.at.ts)),
            [Err(id)] => Err(Error::Point(format!("base backup {id} of restore point {name} is missing or damaged"))),
            _ => {
                let choices = found.iter().map(|found| match found {
                    Ok(base) => format!("{} (--to-lsn {} --timeline {})", utc(base.at.ts), base.at.lsn, base.timeline),
                    Err(id) => format!("the lost base backup {id}"),
                });
                let choices = choices.collect::<Vec<_>>().join(", ");
                Err(Error::SeveralTargets(format!("the name {name} was used for several restore points: {choices}")))
            }
        }
    }

    async fn find(&mut self, history: &TimelineHistory, moment: Moment) -> Result<Result<ResolvedTarget>> {
        let found = match moment {
            Moment::Time(ts) => self.find_time(history, ts).await,
            Moment::Lsn(lsn) => self.find_lsn(history, lsn).await,
        };
        split_target_error(found)
    }

    /// Looks for a moment in the newest history, and in that of the timeline which was last written before it.
    async fn find_in_all(&mut self, newest: &TimelineHistory, moment: Moment) -> Result<ResolvedTarget> {
        let in_newest = self.find(newest, moment).await?;
        let Some(span) = self.last_written_before(moment).await?.filter(|span| span.timeline != newest.timeline) else {
            return in_newest;
        };
        let other = self.history(span.timeline)?;
        let both = choices(&[span.timeline, newest.timeline]);
        let in_other = match self.find(&other, moment).await? {
            // Only a later record of the newest history shows that no cluster was running then.
            Err(Error::AfterArchive { .. }) if in_newest.is_err() => return in_newest,
            Err(Error::AfterArchive { .. }) if span.has_log => split_target_error(self.find_latest(&other).await)?,
            found => found,
        };
        match (in_newest, in_other) {
            (Ok(this), Ok(that)) if (this.lsn, this.ts) == (that.lsn, that.ts) => {
                Ok(ResolvedTarget { warnings: that.warnings, ..this })
            }
            (in_newest, Ok(mut resolved)) => {
                let instead = match in_newest {
                    Ok(this) => format!("--timeline {} gives LSN {} ({})", this.timeline, this.lsn, utc(this.ts)),
                    Err(_) => format!("--timeline {} does not have it", newest.timeline),
                };
                resolved.warnings.push(format!(
                    "an older timeline was last written before this moment, so this restores --timeline {}; {instead}",
                    span.timeline
                ));
                Ok(resolved)
            }
            (Ok(this), Err(why)) => Err(Error::Ambiguous(format!(
                "timeline {} was last written before this moment, but: {why}. The newest history gives LSN {} ({}). Choose {both}",
                span.timeline,
                this.lsn,
                utc(this.ts)
            ))),
            (Err(Error::AfterArchive { .. } | Error::InJump { .. }), Err(why)) | (Err(why), Err(_)) => Err(why),
        }
    }

    /// Returns the timeline that has an LSN, or that was last written before a time.
    async fn last_written_before(&mut self, moment: Moment) -> Result<Option<Span>> {
        let (at, is_time) = match moment {
            Moment::Time(ts) => (ts.0, true),
            Moment::Lsn(lsn) => (lsn.0, false),
        };
        let mut spans = Vec::new();
        // Clocks that are late can give two timelines the same last timestamp. The newer one then counts.
        for timeline in self.catalog.ordered_timelines() {
            self.forget_log();
            spans.extend(self.span(timeline, is_time).await?.filter(|span| span.first <= at));
        }
        let written: Vec<_> = spans.iter().filter(|span| at <= span.last).map(|span| span.timeline).collect();
        if written.len() > 1 {
            return Err(Error::Ambiguous(format!(
                "several have records for this moment. Choose {}",
                choices(&written)
            )));
        }
        Ok(spans.into_iter().filter(|span| is_time || at <= span.last).max_by_key(|span| span.last))
    }

    async fn span(&mut self, timeline: TimelineId, is_time: bool) -> Result<Option<Span>> {
        let Some(doc) = self.catalog.timelines.get(&timeline).cloned() else { return Ok(None) };
        let last_base = self.catalog.last_base_on(&self.access, timeline).await?;
        let epochs = self.catalog.archive(timeline).epochs.values().map(|epoch| epoch.prev);
        let fork_ts = epochs.clone().next().filter(|prev| prev.lsn < doc.start_lsn).map(|prev| prev.ts);
        let known = epochs.chain(self.catalog.bases_on(timeline).chain(&last_base).map(|base| base.at));
        let known: Vec<_> = known.filter(|at| at.lsn >= doc.start_lsn && at.ts > CommitTs(0)).collect();
        let from = known.iter().map(|at| at.lsn).fold(doc.start_lsn, Lsn::max);
        self.list(TimelineRange { timeline, from, to: Lsn::MAX }).await?;
        let has_log = !self.ends_before(timeline, from).await?;
        let archive = self.catalog.archive(timeline);
        if !is_time {
            let last = archive.listed_slices().map(|slice| slice.to).fold(from, Lsn::max).0;
            return Ok(Some(Span { timeline, first: doc.start_lsn.0, last, has_log }));
        }
        let mut times: Vec<_> = known.iter().map(|at| at.ts).collect();
        if let Some(slice) = archive.last() {
            times.push(self.end_of(&slice).await?.ts);
        }
        self.list(TimelineRange { timeline, from: doc.start_lsn, to: doc.start_lsn }).await?;
        let first = match self.catalog.archive(timeline).cover(timeline, doc.start_lsn, doc.start_lsn).slices.first() {
            Some(slice) => fetch_header(&self.access, doc.cluster, &slice.name).await?.min_ts,
            // The node wrote the document soon after that record, but its clock may have been wrong.
            None => {
                times.iter().copied().fold(CommitTs(doc.created_us), CommitTs::min).max(fork_ts.unwrap_or_default())
            }
        };
        Ok(Some(Span { timeline, first: first.0, last: times.into_iter().fold(first, CommitTs::max).0, has_log }))
    }
}

/// Splits errors: the inner one says that a history lacks the target, and the outer one leaves that open.
pub(super) fn split_target_error<T>(found: Result<T>) -> Result<Result<T>> {
    match found {
        Err(e) if e.is_unusable() || matches!(e, Error::Store { .. }) => Err(e),
        found => Ok(found),
    }
}
