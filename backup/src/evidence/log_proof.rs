//! Proves from the archived log that the objectives were met while no node has left a record, as before a crash.
//!
//! A log object has the commit timestamps of its records, and the store says when it received it. The difference bounds the exposure.
//! The object may contain no write of a client, so the log can never prove a miss.

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::{Lsn, TimelineId};

use super::objectives::ObjectiveHistory;
use super::objectives::intervals::{Interval, State, flatten};
use super::speed::RestoreSize;
use crate::catalog::base::BaseInfo;
use crate::catalog::history::{bases, history};
use crate::catalog::log_transfer::fetch_header;
use crate::catalog::{Catalog, LogSlice, NAMES_AHEAD, PARALLEL_READS, TimelineArchive, split_object_error, wal_object};
use crate::error::Result;
use crate::evidence::objectives::intervals::TimeSpan;
use crate::names::ObjectName;
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::BaseSummary;
use crate::repository::listing::ListedObject;
use crate::repository::remembered::DocumentCache;
use crate::window::DatedLsn;

const SECOND_US: u64 = 1_000_000;
/// Stands in for a missing RPO when uploads are grouped.
const HORIZON_US: u64 = 60 * SECOND_US;
/// Maximum time between the end of a node's records and the summary that it uploads with them.
const SUMMARY_DELAY_US: u64 = 5 * SECOND_US;
/// This many uploads in the gaps after a base backup are read one by one. Further ones are grouped.
const SINGLE_MAX: usize = 200;
/// Maximum number of groups to read in one call \[I12\].
const GROUPS_MAX: usize = 10_000;
/// Maximum size of an object whose time is trusted. A store may date a larger one by the start of its upload.
const SMALL_BYTES: u64 = 4 << 20;

/// A run of consecutive log objects.
#[derive(Clone, Copy, Debug)]
pub struct UploadRun {
    /// The commit timestamp of the record before the run. `None` if the archive lacks that record.
    pub prev_us: Option<u64>,
    /// The commit timestamp of the first record of the run.
    pub first_us: u64,
    /// The commit timestamp of the last record of the run.
    pub last_us: u64,
    /// When the store had received all objects of the run, by its clock.
    pub written_us: u64,
    /// What a restore to the end of the run had to fetch.
    pub size: RestoreSize,
}

/// Returns what `uploads`, which are in order, prove about the parts of a period for which `known` has no record.
#[must_use]
pub fn prove(known: &ObjectiveHistory, from_us: u64, to_us: u64, uploads: &[UploadRun]) -> ObjectiveHistory {
    prove_in(known, &known.gaps(from_us, to_us), TimeSpan { from_us, to_us }, uploads)
}

/// Returns what `uploads` prove about the parts of `gaps` (for the RPO and the RTO) between two times.
fn prove_in(
    known: &ObjectiveHistory,
    gaps: &[Vec<TimeSpan>; 2],
    TimeSpan { from_us, to_us }: TimeSpan,
    uploads: &[UploadRun],
) -> ObjectiveHistory {
    let to_us = to_us.min(uploads.last().map_or(0, |last| last.last_us));
    let [exposure, restore] = gaps.each_ref().map(|gaps| between(gaps, from_us, to_us));
    let in_gaps = |gaps: Vec<TimeSpan>, objective: usize| {
        let each = gaps.into_iter().flat_map(|gap| {
            let all = intervals(known, gap, uploads).into_iter();
            let all = flatten(all.filter_map(|both| both.get(objective)?.within(gap.from_us, gap.to_us)));
            all.into_iter().filter(|i| i.state == State::Measured)
        });
        each.collect()
    };
    ObjectiveHistory { exposure: in_gaps(exposure, 0), restore: in_gaps(restore, 1), ..ObjectiveHistory::default() }
}

fn between(gaps: &[TimeSpan], from_us: u64, to_us: u64) -> Vec<TimeSpan> {
    let parts = gaps.iter().map(|gap| TimeSpan { from_us: from_us.max(gap.from_us), to_us: to_us.min(gap.to_us) });
    parts.filter(|part| part.from_us < part.to_us).collect()
}

/// Returns what each of the uploads says about the RPO and the RTO in a gap.
fn intervals(
    known: &ObjectiveHistory,
    TimeSpan { from_us, to_us }: TimeSpan,
    uploads: &[UploadRun],
) -> Vec<[Interval; 2]> {
    let Some(summary) = known.known_at(from_us, |summary| Some(*summary)) else { return Vec::new() };
    let last_us = from_us.saturating_add(SUMMARY_DELAY_US);
    if summary.is_unrestorable || known.known_at(last_us, |summary| Some(summary.is_unrestorable)) == Some(true) {
        return Vec::new();
    }
    // A gap for the RTO begins when the backups outgrow a sample, so a measurement within it may be the one that fits.
    let later =
        known.summaries.iter().filter(|s| (from_us..=to_us.saturating_add(SUMMARY_DELAY_US)).contains(&s.time_us));
    let mut speeds = Vec::from_iter(known.known_at(from_us, |summary| summary.speed));
    speeds.extend(later.filter_map(|summary| summary.speed));
    speeds.dedup();
    let layout = known.basis_near(from_us).unwrap_or_default().layout;
    let behind_us = store_behind_us(known, from_us);
    let both = |upload: &UploadRun| {
        let start_us = upload.prev_us?;
        let written_us = latest_us(upload.written_us, behind_us);
        let interval = |end_us: u64, ms: Option<u64>, objective_ms: Option<u64>| {
            let is_good = ms.is_some_and(|ms| objective_ms.is_none_or(|objective| ms <= objective));
            // The object may have no write of a client, so a value above the objective proves no miss.
            let state = if is_good { State::Measured } else { State::Unknown };
            Interval { worst_ms: ms, is_upper_bound: true, ..Interval::new(start_us, end_us, state, objective_ms) }
        };
        let predicted = speeds.iter().find_map(|speed| Some(layout.predict(speed, upload.size)?.ms()));
        let age_ms = written_us.saturating_sub(upload.first_us).div_ceil(1000);
        let end_us = written_us.max(upload.last_us);
        Some([interval(end_us, Some(age_ms), summary.rpo_ms), interval(end_us, predicted, summary.rto_ms)])
    };
    uploads.iter().map_while(both).collect()
}

/// By how much the clock of the store was behind that of the cluster, as the object of the history next to a time shows it.
fn store_behind_us(known: &ObjectiveHistory, time_us: u64) -> u64 {
    known.known_at(time_us, |summary| Some(summary.time_us.saturating_sub(summary.written_us?))).unwrap_or(0)
}

/// Returns the latest time of the cluster at which the store can have received an object. S3 states only whole seconds.
const fn latest_us(written_us: u64, behind_us: u64) -> u64 {
    written_us + behind_us + if written_us.is_multiple_of(SECOND_US) { SECOND_US } else { 0 }
}

impl Repository {
    /// Returns what the archived log proves about the parts of a period for which `known` has no record.
    ///
    /// # Errors
    /// An error of the store, or the document of an epoch or a timeline is damaged.
    pub fn prove_from_log<'a>(
        &'a self,
        known: &'a ObjectiveHistory,
        from_us: u64,
        to_us: u64,
    ) -> BoxFuture<'a, Result<ObjectiveHistory>> {
        Box::pin(async move {
            let gaps = known.gaps(from_us, to_us);
            let mut proved = ObjectiveHistory::default();
            let both = gaps.concat();
            let Some(first_us) = both.iter().map(|gap| gap.from_us).min().filter(|_| !known.summaries.is_empty())
            else {
                return Ok(proved);
            };
            let is_early = |base: &BaseSummary| base.created_us <= first_us;
            let catalog = Catalog::load_back_to(self, &DocumentCache::default(), &is_early).await?;
            let mut search =
                Search { access: &self.access().await?, catalog: &catalog, known, groups_left: GROUPS_MAX };
            for RestoreStart { base, until_us } in starts(&catalog) {
                let inside = between(&both, base.created_us, until_us);
                if !inside.is_empty() && search.groups_left > 0 {
                    let uploads = search.uploads(&base, &inside).await?;
                    proved.extend(prove_in(
                        known,
                        &gaps,
                        TimeSpan { from_us: base.created_us, to_us: until_us },
                        &uploads,
                    ));
                }
            }
            Ok(proved)
        })
    }
}

/// A base backup, and until when a restore would have started from it.
struct RestoreStart {
    base: BaseInfo,
    until_us: u64,
}

fn starts(catalog: &Catalog) -> Vec<RestoreStart> {
    let timelines = catalog.ordered_timelines();
    let of_timeline = |(at, timeline): (usize, &TimelineId)| {
        // What a replaced cluster goes on writing says nothing about its successor.
        let next = timelines.get(at + 1).and_then(|next| catalog.timelines.get(next));
        let mut until_us = next.map_or(u64::MAX, |next| next.created_us);
        let all = bases(catalog, &history(catalog, *timeline).unwrap_or_default());
        let own = all.iter().rev().filter(|base| base.timeline == *timeline).map(BaseInfo::from);
        let with_end = |base: BaseInfo| {
            let end_us = until_us;
            until_us = until_us.min(base.created_us);
            RestoreStart { base, until_us: end_us }
        };
        own.map(with_end).collect::<Vec<_>>()
    };
    timelines.iter().enumerate().flat_map(of_timeline).collect()
}

/// Log objects that follow each other. Only the first and the last one are read.
struct Group {
    first: LogSlice,
    last: LogSlice,
    /// When the store received the first object.
    first_us: u64,
    /// When the store had received all objects of the group.
    written_us: u64,
    bytes: u64,
    objects: u64,
    kind: GroupKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum GroupKind {
    /// The objects were written during a gap, or soon after it.
    InGap,
    /// The first object after an `InGap` group. It may still have records from the gap.
    AfterGap,
    /// The objects only add to the size of a restore.
    Elsewhere,
}

/// A slice, and a time at which the store had its object.
struct DatedSlice {
    slice: LogSlice,
    written_us: u64,
}

struct DatedSlices {
    objects: Vec<DatedSlice>,
    /// Whether these are only the first ones, because there are many.
    has_more: bool,
}

struct Search<'a> {
    access: &'a Access,
    catalog: &'a Catalog,
    known: &'a ObjectiveHistory,
    groups_left: usize,
}

impl Search<'_> {
    /// Returns the uploads after a base backup that decide the exposure in `gaps`.
    async fn uploads(&mut self, base: &BaseInfo, gaps: &[TimeSpan]) -> Result<Vec<UploadRun>> {
        let from_us = gaps.iter().map(|gap| gap.from_us).min().unwrap_or(0);
        let to_us = gaps.iter().map(|gap| gap.to_us).max().unwrap_or(0);
        let rpo_ms = self.known.known_at(from_us, |summary| Some(summary.rpo_ms)).flatten();
        let horizon_us = rpo_ms.map_or(HORIZON_US, |ms| ms.saturating_mul(1000));
        let behind_us = store_behind_us(self.known, from_us);
        let until_us = to_us.saturating_add(horizon_us);
        let is_in_gap = |written_us: u64| {
            gaps.iter().any(|gap| {
                latest_us(written_us, behind_us) >= gap.from_us && written_us <= gap.to_us.saturating_add(horizon_us)
            })
        };
        let mut groups = Vec::<Group>::new();
        let mut in_gaps = 0;
        let mut after = Some(base.lsn);
        while let Some(lsn) = after.filter(|_| groups.len() <= self.groups_left) {
            let DatedSlices { objects, has_more } = self.list(base.timeline, lsn, until_us).await?;
            after = objects.last().filter(|_| has_more).map(|last| last.slice.to);
            for DatedSlice { slice, written_us: us } in objects {
                let kind = match groups.last().map(|group| group.kind) {
                    _ if is_in_gap(us) => GroupKind::InGap,
                    Some(GroupKind::InGap) => GroupKind::AfterGap,
                    _ => GroupKind::Elsewhere,
                };
                in_gaps += usize::from(kind == GroupKind::InGap);
                let fits = |group: &&mut Group| {
                    let is_close = in_gaps > SINGLE_MAX && us.abs_diff(group.first_us) <= horizon_us / 4;
                    group.kind == kind
                        && group.last.to.next() >= slice.from
                        && (is_close || kind == GroupKind::Elsewhere)
                };
                let bytes = slice.bytes;
                match groups.last_mut().filter(fits) {
                    Some(group) => {
                        group.last = slice;
                        group.written_us = group.written_us.max(us);
                        group.bytes += bytes;
                        group.objects += 1;
                    }
                    None => groups.push(Group {
                        first: slice,
                        last: slice,
                        first_us: us,
                        written_us: us,
                        bytes,
                        objects: 1,
                        kind,
                    }),
                }
            }
        }
        groups.truncate(self.groups_left);
        self.groups_left -= groups.len();
        self.read(base, &groups).await
    }

    /// Reads the times of each group, until an object is unusable.
    async fn read(&self, base: &BaseInfo, groups: &[Group]) -> Result<Vec<UploadRun>> {
        let header = |slice: LogSlice| async move {
            split_object_error(fetch_header(self.access, self.catalog.repo.cluster, &slice.name).await)
        };
        let ends = groups.iter().map(|group| (group.first, group.last));
        let reads = ends.map(|(first, last)| async move {
            let start = header(first).await?.ok();
            let end = if first == last { start } else { header(last).await?.ok() };
            Result::Ok(start.zip(end).map(|(start, end)| (first.from, last.to, start.min_ts, end.max_ts)))
        });
        let headers: Vec<_> = stream::iter(reads.collect::<Vec<_>>()).buffered(PARALLEL_READS).try_collect().await?;
        let mut end = DatedLsn { lsn: base.lsn, ts: base.ts };
        let mut size = RestoreSize::of_base(base);
        let uploads = groups.iter().zip(headers).map_while(|(group, header)| {
            let (from, to, first, last) = header?;
            let prev = std::mem::replace(&mut end, DatedLsn { lsn: to, ts: last });
            size = size.with_log(group.bytes, group.objects);
            let prev_us = (from <= prev.lsn.next()).then_some(prev.ts.0);
            Some(UploadRun { prev_us, first_us: first.0, last_us: last.0, written_us: group.written_us, size })
        });
        Ok(uploads.collect())
    }

    /// Returns the log objects after a record, with the times of their uploads, up to the first one after `until_us`.
    async fn list(&self, timeline: TimelineId, after: Lsn, until_us: u64) -> Result<DatedSlices> {
        let archive = self.catalog.archive(timeline);
        let is_enough = |listed: &[ListedObject]| {
            listed.len() >= NAMES_AHEAD
                || listed.len() > 1 && listed.iter().rev().take(2).all(|l| l.written_us > until_us)
        };
        let mut listed = Vec::new();
        for epoch in archive.epochs.values().filter(|epoch| archive.epoch_end(epoch.epoch) > after.next()) {
            if !is_enough(&listed) {
                listed.extend(self.access.list_log(epoch, after.next(), is_enough).await?.objects);
            }
        }
        listed.sort_unstable();
        let objects = listed.iter().filter_map(wal_object).collect();
        let found = TimelineArchive { epochs: archive.epochs.clone(), objects, ..TimelineArchive::default() };
        let mut slices: Vec<_> = found.listed_slices().filter(|slice| found.is_usable(slice)).collect();
        // A merged object ends with the same record as one that it replaces. Only that one has the time of the upload.
        slices.sort_unstable_by_key(|slice| (slice.to, std::cmp::Reverse(slice.from)));
        slices.dedup_by_key(|slice| slice.to);
        let written_us = |slice: &LogSlice| {
            let at = listed.binary_search_by_key(&ObjectName::Wal(slice.name), |l| l.name).ok()?;
            listed.get(at).map(|l| l.written_us)
        };
        let mut timed = Vec::new();
        let has_more = listed.len() >= NAMES_AHEAD;
        // The time of the last one may depend on an object that is not listed yet.
        let certain = slices.len().saturating_sub(has_more.into());
        for (at, slice) in slices.iter().enumerate().take(certain).filter(|(_, slice)| slice.to > after) {
            // A store may date a large object by the start of its upload. The next upload began only after that one had ended.
            let dated = if slice.bytes > SMALL_BYTES { slices.get(at + 1) } else { Some(slice) };
            let Some(us) = dated.and_then(written_us) else { break };
            timed.push(DatedSlice { slice: *slice, written_us: us });
            if us > until_us {
                return Ok(DatedSlices { objects: timed, has_more: false });
            }
        }
        Ok(DatedSlices { objects: timed, has_more })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::evidence::objectives::NodeSummary;
    use crate::evidence::speed::RestoreSpeed;

    #[test]
    fn summaries_that_arrive_during_a_gap_count_for_it() {
        let summary = |seconds: u64, log_bytes| {
            let speed = RestoreSpeed { log_bytes, log: Duration::from_secs(1), objects: 1, ..RestoreSpeed::default() };
            NodeSummary {
                time_us: seconds * SECOND_US,
                rto_ms: Some(60_000),
                speed: Some(speed),
                ..NodeSummary::default()
            }
        };
        let uploads = [UploadRun {
            prev_us: Some(20 * SECOND_US),
            first_us: 30 * SECOND_US,
            last_us: 30 * SECOND_US,
            written_us: 30 * SECOND_US,
            size: RestoreSize { log_bytes: 1 << 20, objects: 1, ..RestoreSize::default() },
        }];
        // The gap lasts from 20 s to 30 s. The node needs 100 ms to start.
        for (summaries, predicted_ms) in [
            ([summary(10, 1000), summary(29, 1 << 19)], vec![Some(2100)]),
            ([summary(10, 1 << 19), summary(21, 1000)], vec![Some(2100)]),
            ([summary(10, 1000), summary(60, 1 << 19)], vec![]),
            ([summary(10, 1 << 19), NodeSummary { is_unrestorable: true, ..summary(21, 1 << 19) }], vec![]),
        ] {
            let known = ObjectiveHistory { summaries: summaries.to_vec(), ..ObjectiveHistory::default() };
            let proved = prove(&known, 20 * SECOND_US, 30 * SECOND_US, &uploads).restore;
            assert_eq!(proved.iter().map(|interval| interval.worst_ms).collect::<Vec<_>>(), predicted_ms);
        }
    }
}
