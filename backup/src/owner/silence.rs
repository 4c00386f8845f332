//! Measures for how long other writers have been silent. It uses the clock of the store.
//!
//! The newest timeline counts, because restored data may come from before an earlier takeover. Its parent counts, too, because
//! the newest one may be an abandoned trial.
//!
//! An outage of the store also silences a healthy owner. So unless an operator has decided, a writer must see the store work itself.

use std::collections::VecDeque;
use std::time::Duration;

use mainstay_engine::store::Identity;
use mainstay_engine::{ClusterId, Epoch, TimelineId};

use super::WriterLineage;
use super::succession::{IDLE_MAX, LastWrite, OperatorDecision, QUIET_TIME};
use crate::catalog::end::{EpochTailReader, LastUpload};
use crate::catalog::owners::OwnershipState;
use crate::catalog::split_object_error;
use crate::error::Result;
use crate::names::{ListingScope, ObjectName};
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::remembered::DocumentCache;
use crate::timers::scaled;

/// A smaller difference to the clock of the object store may only be its rounding and its delay.
const CLOCK_NOISE_US: i64 = 5_000_000;

/// After this silence, an owner that still runs is repeating a failed upload.
const OVERDUE: Duration = IDLE_MAX.saturating_add(Duration::from_secs(5));
/// For how long the store must work once an owner is overdue: the owner's longest pause, plus the time to upload.
const RETURN_TIME: Duration = Duration::from_secs(15);

/// One reading of the store's clock, and of the clocks of this machine just after it.
#[derive(Clone, Copy, Debug)]
struct Reading {
    store: Duration,
    monotonic: Duration,
    /// By how much the store was ahead of the wall clock.
    ahead_us: i64,
}

/// The last sign of life on a timeline. Later signs are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WriterSign {
    /// When the store received the sign, by its clock, in microseconds since the Unix epoch.
    pub(super) written_us: u64,
    /// The epoch of the writer, or zero if that is not known.
    pub(super) epoch: Epoch,
}

/// A sign of life, and the timeline that it comes from. Later signs are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TimelineSign {
    pub(super) written_us: u64,
    pub(super) timeline: TimelineId,
}

/// A time that this process counts for one object.
#[derive(Clone, Copy, Debug)]
struct Stopwatch {
    /// When the store received the object, by its clock.
    written_us: u64,
    /// When the count began, in monotonic time.
    since: Duration,
}

/// Measures silence in one repository.
#[derive(Debug, Default)]
pub struct SilenceTimer {
    reading: Option<Reading>,
    /// For how long this process has known each of the last few objects.
    seen: VecDeque<Stopwatch>,
    /// For how long the store has worked while the owner's next write is overdue.
    works_since: Option<Stopwatch>,
}

impl SilenceTimer {
    /// Returns the last write of another timeline to a repository without fences, unless that has the timeline of `own` already.
    ///
    /// # Errors
    /// An error of the store, or the repository cannot be read.
    pub async fn last_write_to_copy(
        &mut self,
        copy: &Repository,
        own: Identity,
        lineage: &WriterLineage,
        decision: OperatorDecision,
    ) -> Result<Option<LastWrite>> {
        let observed_at = copy.env().clock.monotonic();
        copy.verify_owner(Some(own.cluster)).await?;
        let timelines = copy.timelines_by_age().await?;
        let Some(&newest) = timelines.last().filter(|_| !timelines.contains(&own.timeline)) else { return Ok(None) };
        let access = copy.access().await?;
        let documents = DocumentCache::default();
        let mut last = None;
        for timeline in timelines.into_iter().filter(|t| [newest, lineage.parent].contains(t)) {
            let sign = last_sign(&access, own.cluster, timeline, &OwnershipState::default(), &documents).await?;
            last = last.max(sign.map(|sign| TimelineSign { written_us: sign.written_us, timeline }));
        }
        self.last_write(copy, last, lineage, decision == OperatorDecision::None, observed_at).await
    }

    /// Describes the last write that a poll has found. The poll began at the monotonic time `observed_at`. If the writer
    /// `may_return`, the quiet time does not end before that was possible.
    pub(super) async fn last_write(
        &mut self,
        repository: &Repository,
        sign: Option<TimelineSign>,
        lineage: &WriterLineage,
        may_return: bool,
        observed_at: Duration,
    ) -> Result<Option<LastWrite>> {
        let Some(TimelineSign { written_us, timeline }) = sign else { return Ok(None) };
        let is_after_restore =
            written_us > lineage.began_us.saturating_add_signed(self.read(repository).await?.ahead_us);
        let mut quiet = self.age(repository, written_us, observed_at).await?;
        if may_return {
            quiet = scaled(QUIET_TIME).saturating_sub(self.time_left(repository, written_us, observed_at).await?);
        }
        Ok(Some(LastWrite { timeline, is_after_restore, quiet }))
    }

    /// Returns the time until an owner that last wrote at `written_us` counts as gone. Call it regularly until then.
    pub(super) async fn time_left(
        &mut self,
        repository: &Repository,
        written_us: u64,
        observed_at: Duration,
    ) -> Result<Duration> {
        let age = self.age(repository, written_us, observed_at).await?;
        self.works_since.take_if(|working| working.written_us != written_us);
        if self.works_since.is_none() && age >= scaled(OVERDUE) {
            // A new reading of the clock shows that the store accepts writes.
            self.reading.take_if(|reading| reading.monotonic < observed_at);
            self.works_since = Some(Stopwatch { written_us, since: self.read(repository).await?.monotonic });
        }
        let worked = self.works_since.map_or(Duration::ZERO, |working| observed_at.saturating_sub(working.since));
        Ok(scaled(QUIET_TIME).saturating_sub(age).max(scaled(RETURN_TIME).saturating_sub(worked)))
    }

    /// Notes that the store has failed.
    pub(super) const fn interrupt(&mut self) {
        self.works_since = None;
    }

    /// Returns the minimum age of an object when a poll began. Later objects may have appeared since then.
    pub(super) async fn age(
        &mut self,
        repository: &Repository,
        written_us: u64,
        observed_at: Duration,
    ) -> Result<Duration> {
        let Reading { store, monotonic, .. } = self.read(repository).await?;
        let age = (store + observed_at).saturating_sub(monotonic + Duration::from_micros(written_us));
        // An object from the future must not block a recovery until then.
        let Some(seen) = self.seen.iter().find(|seen| seen.written_us == written_us) else {
            self.seen.push_front(Stopwatch { written_us, since: repository.env().clock.monotonic() });
            self.seen.truncate(4);
            return Ok(age);
        };
        Ok(age.max(observed_at.saturating_sub(seen.since)))
    }

    async fn read(&mut self, repository: &Repository) -> Result<Reading> {
        if let Some(known) = self.reading {
            return Ok(known);
        }
        let store_us = repository.store_time_us().await?;
        let clock = &repository.env().clock;
        let ahead_us = store_us.cast_signed() - clock.wall().0.cast_signed();
        let ahead_us = if ahead_us.abs() > CLOCK_NOISE_US { ahead_us } else { 0 };
        Ok(*self.reading.insert(Reading {
            store: Duration::from_micros(store_us),
            monotonic: clock.monotonic(),
            ahead_us,
        }))
    }
}

/// Returns when the store last received log of a timeline, and the epoch of its writer. For a writer without usable log, returns
/// when it began: it may be about to archive, and an abandoned one must not block a recovery forever.
pub(super) async fn last_sign(
    access: &Access,
    cluster: ClusterId,
    timeline: TimelineId,
    owners: &OwnershipState,
    documents: &DocumentCache,
) -> Result<Option<WriterSign>> {
    let owner = owners.on(timeline);
    let uploaded =
        async { EpochTailReader::open(access, cluster, timeline, owner, documents).await?.last_upload().await };
    let uploaded = split_object_error(uploaded.await)?.ok().flatten();
    let uploaded = uploaded.map(|LastUpload { end, written_us }| WriterSign { written_us, epoch: end.epoch });
    let recorded = owner.map(|owner| WriterSign { written_us: owners.recorded_us, epoch: owner.fence.epoch });
    if let Some(sign) = uploaded.max(recorded) {
        return Ok(Some(sign));
    }
    let listed = access.list_objects(ListingScope::Timelines).await?;
    let document = listed.iter().find(|l| l.name == ObjectName::Timeline(timeline));
    Ok(document.map(|l| WriterSign { written_us: l.written_us, epoch: Epoch(0) }))
}
