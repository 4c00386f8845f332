//! Completes the evidence for the RPO where no record speaks for itself.
//!
//! Both rules rest on one fact: the exposure grows no faster than time passes.

use mainstay_backup::evidence::objectives::ObjectiveHistory;
use mainstay_backup::evidence::objectives::intervals::{Interval, State, flatten, gaps};
use mainstay_backup::evidence::recovery::{Recovery, RecoveryMethod};

use super::within;
use crate::recovery::RecoverySummary;

/// Returns the parts of `whole` that have no evidence, but are too short for a miss. `whole` is `proved` with the outages.
///
/// A hole meets the RPO if the exposure at its start plus its whole length is below the objective, and the repository could be
/// restored on both sides.
pub(super) fn short_holes(proved: &[Interval], whole: &[Interval], recoveries: &[RecoverySummary]) -> Vec<Interval> {
    let starts = recoveries.iter().filter_map(|recovery| first_moment(&recovery.record));
    let known = flatten(proved.iter().copied().chain(starts));
    let bridges: Vec<_> = known.array_windows().filter_map(|[before, after]| bridge(before, after)).collect();
    let holes = gaps(whole, 0, u64::MAX);
    holes.into_iter().flat_map(|hole| within(&bridges, hole.from_us, hole.to_us)).collect()
}

fn bridge(before: &Interval, after: &Interval) -> Option<Interval> {
    let objective_ms = before.objective_ms?.min(after.objective_ms?);
    let worst_ms = before.worst_ms?.saturating_add((after.from_us - before.to_us).div_ceil(1000));
    let is_restorable = before.state == State::Measured && after.state == State::Measured;
    (before.to_us < after.from_us && is_restorable && worst_ms < objective_ms).then(|| Interval {
        worst_ms: Some(worst_ms),
        is_upper_bound: true,
        ..Interval::new(before.to_us, after.from_us, State::Measured, before.objective_ms)
    })
}

/// Returns the moment at which data from a repository began to take writes. All that it had then was in that repository.
fn first_moment(recovery: &Recovery) -> Option<Interval> {
    let serving_us = recovery.serving_us;
    let is_unwritten = recovery.first_write_us.is_none_or(|us| us >= serving_us);
    let moment = Interval::new(serving_us, serving_us + 1, State::Measured, recovery.rpo_objective_ms);
    (recovery.method != RecoveryMethod::Promotion && is_unwritten).then_some(Interval { worst_ms: Some(0), ..moment })
}

/// Returns the times in which an acknowledged write may have been older than the RPO, before an election lost it.
pub(super) fn open_failovers(history: &ObjectiveHistory) -> Vec<Interval> {
    let open = history.doubts().into_iter().filter_map(|doubt| {
        // What ends before the election is the old primary's own evidence, and that includes its uncommitted writes.
        let own = history.exposure.iter().filter(|i| i.state == State::Measured && i.to_us < doubt.began_us);
        let oldest = own.filter(|i| i.written_us.is_none()).filter_map(|i| i.to_us.checked_sub(i.worst_ms? * 1000));
        let oldest_us = oldest.fold(doubt.oldest_us, u64::max);
        let objective_ms = history.known_at(oldest_us, |summary| Some(summary.rpo_ms))??;
        let from_us = oldest_us.saturating_add(objective_ms.saturating_mul(1000));
        Some(Interval {
            worst_ms: Some(doubt.began_us.saturating_sub(oldest_us).div_ceil(1000)),
            is_upper_bound: true,
            ..Interval::new(from_us, doubt.began_us, State::Unknown, Some(objective_ms))
        })
    });
    flatten(open)
}
