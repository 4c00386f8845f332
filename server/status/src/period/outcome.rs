//! Judges one objective during a period, and says why it is missed or not proved.

use std::collections::BTreeSet;

use mainstay_backup::evidence::objectives::ReportEvent;
use mainstay_backup::evidence::objectives::intervals::{Interval, State, gaps};
use mainstay_backup::evidence::objectives::spans::ObjectiveTotals;
use mainstay_backup::evidence::recovery::AchievedObjective;
use serde::Serialize;

use super::is;
use crate::events::Kind;
use crate::format::size::millis_up;
use crate::format::time::utc_seconds;
use crate::recovery::RecoverySummary;

/// Whether one objective was met during a period, with the figures that show it.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ObjectiveOutcome {
    /// The objective at the end of the period, in milliseconds. Each measurement is compared with that of its own time.
    pub objective_ms: Option<u64>,
    /// The other objectives that have applied during the period.
    pub earlier_objectives_ms: Vec<u64>,
    /// The highest measured value, in milliseconds.
    pub worst_ms: Option<u64>,
    /// Whether `worst_ms` is only an upper bound.
    pub worst_is_upper_bound: bool,
    /// Whether `worst_ms` is only a lower bound, as with an outage that has not ended.
    pub worst_is_lower_bound: bool,
    /// Where `worst_ms` comes from: `monitoring`, `drill` or `recovery`.
    pub worst_source: Option<&'static str>,
    /// For how long nothing could be restored.
    pub unrestorable_ms: u64,
    /// The share of the period in which the objective was met, from 0 to 1.
    pub met_share: f64,
    /// The share of the period in which the objective was missed.
    pub missed_share: f64,
    /// The share of the period that had no evidence or no objective.
    pub unknown_share: f64,
    /// Whether the objective was met. `None` without an objective, and if it is not proved either way.
    pub is_met: Option<bool>,
    /// Why the objective is missed or not proved.
    pub reasons: Vec<String>,
}

/// Selects the figures of one objective, RPO or RTO, from events and recoveries.
pub(super) struct ObjectiveAccessors {
    drilled: fn(&ReportEvent) -> Option<u64>,
    achieved: fn(&RecoverySummary) -> AchievedObjective,
    /// Since when a recovery that has met the objective proves it.
    proved_from_us: fn(&RecoverySummary) -> u64,
    /// The reason to report if the evidence misses the objective.
    miss: &'static str,
}

pub(super) const RPO: ObjectiveAccessors = ObjectiveAccessors {
    drilled: |entry| entry.rpo_ms,
    achieved: |r| r.rpo,
    proved_from_us: |r| r.record.kept_until_us,
    miss: "writes reached the repository too late",
};
pub(super) const RTO: ObjectiveAccessors = ObjectiveAccessors {
    drilled: |entry| entry.rto_ms,
    achieved: |r| r.rto,
    proved_from_us: |r| r.record.last_sign_us,
    miss: "a restore would have taken too long",
};

/// Says for how long and when something was so, or returns `None` if it never was. The ranges are in order.
fn when(what: &str, ranges: impl IntoIterator<Item = (u64, u64)>) -> Option<String> {
    let ranges: Vec<_> = ranges.into_iter().collect();
    let (from_us, to_us) = (ranges.first()?.0, ranges.last()?.1);
    let length = millis_up(ranges.iter().map(|(from, to)| to - from).sum::<u64>().div_ceil(1000));
    let (from, to) = (utc_seconds(from_us), utc_seconds(to_us));
    Some(if from == to {
        format!("{what} for {length} at {from}")
    } else {
        format!("{what} for {length} between {from} and {to}")
    })
}

/// A value in milliseconds, whether it is only an upper bound, and where it comes from.
type Value = (u64, bool, &'static str);

fn of_recovery(achieved: &AchievedObjective) -> Value {
    (achieved.ms.unwrap_or(achieved.at_least_ms), achieved.is_upper_bound && achieved.ms.is_some(), "recovery")
}

/// Returns the highest value. `drills` have their value and their objective.
fn worst(whole: &[Interval], drills: &[(u64, Option<u64>)], achieved: &[AchievedObjective]) -> Option<Value> {
    let monitored = whole.iter().filter(|i| achieved.iter().all(|a| a.ms != i.worst_ms));
    let values = monitored.filter_map(|i| Some((i.worst_ms?, i.is_upper_bound, "monitoring")));
    let values = values.chain(drills.iter().map(|(ms, _)| (*ms, false, "drill")));
    values.chain(achieved.iter().filter(|a| a.ms.is_some() || a.is_met.is_some()).map(of_recovery)).max()
}

impl ObjectiveAccessors {
    /// Returns an outage as one interval, which has the verdict of its recovery. A good one also proves the time since the last upload.
    pub(super) fn outage(&self, recovery: &RecoverySummary, to_us: u64) -> Interval {
        let AchievedObjective { ms, objective_ms, is_met, .. } = (self.achieved)(recovery);
        let state = match is_met {
            Some(false) => State::Missed,
            None if objective_ms.is_some() => State::Unknown,
            _ => State::Measured,
        };
        let sign_us = match state {
            State::Measured if is_met.is_some() => (self.proved_from_us)(recovery),
            State::Measured => recovery.record.last_sign_us,
            _ => u64::MAX,
        };
        Interval {
            worst_ms: ms.filter(|_| state == State::Measured),
            is_upper_bound: true,
            ..Interval::new(recovery.start_us().min(sign_us), to_us, state, objective_ms)
        }
    }

    /// Judges one objective. `proved` is the evidence of the period, and `whole` is that evidence plus the outages.
    pub(super) fn judge(
        &self,
        (from_us, to_us): (u64, u64),
        proved: &[Interval],
        whole: &[Interval],
        tests: &[ReportEvent],
        recoveries: &[RecoverySummary],
    ) -> ObjectiveOutcome {
        let total = ObjectiveTotals::of(whole.iter().copied());
        let achieved: Vec<_> = recoveries.iter().map(self.achieved).collect();
        let objective_ms = total.objective_ms.or_else(|| achieved.iter().rev().find_map(|a| a.objective_ms));
        let objective_at =
            |time_us| whole.iter().rfind(|i| i.from_us <= time_us).map_or(objective_ms, |i| i.objective_ms);
        let tests = || tests.iter().filter(|entry| !entry.is_only_listed);
        // A test restore is slowed down on purpose, so only a drill measures the time.
        let drills = tests().filter(|entry| is(entry, &[Kind::DrillFinished]));
        let drills: Vec<_> = drills.filter_map(|e| Some(((self.drilled)(e)?, objective_at(e.time_us)))).collect();
        let worst = worst(whole, &drills, &achieved);

        let times = |what: &str, all: &[Interval], is_so: &dyn Fn(&Interval) -> bool| {
            when(what, all.iter().filter(|i| is_so(i)).map(|i| (i.from_us, i.to_us)))
        };
        let is_miss = |i: &Interval, state| i.state == state && i.objective_ms.is_some();
        let say = |holds: bool, why: &str| holds.then(|| why.to_owned());
        let misses = [
            times("the repository could not be restored", proved, &|i| is_miss(i, State::Unrestorable)),
            times(self.miss, proved, &|i| is_miss(i, State::Missed)),
            say(drills.iter().any(|(ms, objective)| objective.is_some_and(|o| *ms > o)), "a drill missed it"),
            say(achieved.iter().any(|a| a.is_met == Some(false)), "a recovery missed it"),
        ];
        let doubts = [
            when("there is no evidence", gaps(whole, from_us, to_us)),
            times("the repository may have been damaged or out of reach", proved, &|i| i.state == State::Unknown),
            times("no objective was set", whole, &|i| i.objective_ms.is_none()),
            say(tests().any(|e| is(e, &[Kind::TestRestoreFailed, Kind::DrillFailed])), "a restore failed in a test"),
            say(achieved.iter().any(|a| a.is_met.is_none()), "it cannot be checked for a recovery"),
        ];
        let (is_missed, is_certain) = (misses.iter().any(Option::is_some), doubts.iter().all(Option::is_none));
        debug_assert!(
            is_missed || !is_certain || total.met_us == to_us - from_us,
            "a time is neither met nor explained"
        );
        let share = |us: u64| us as f64 / (to_us - from_us) as f64;
        let earlier: BTreeSet<_> = whole.iter().filter_map(|i| i.objective_ms).collect();
        ObjectiveOutcome {
            objective_ms,
            earlier_objectives_ms: earlier.into_iter().filter(|ms| Some(*ms) != objective_ms).collect(),
            worst_ms: worst.map(|(ms, ..)| ms),
            worst_is_upper_bound: worst.is_some_and(|(_, is_upper_bound, _)| is_upper_bound),
            worst_is_lower_bound: achieved.iter().any(|a| a.ms.is_none() && worst == Some(of_recovery(a))),
            worst_source: worst.map(|(.., source)| source),
            unrestorable_ms: total.unrestorable_us.div_ceil(1000),
            met_share: share(total.met_us),
            missed_share: share(total.missed_us),
            unknown_share: share(to_us - from_us - total.met_us - total.missed_us),
            is_met: if is_missed { Some(false) } else { (objective_ms.is_some() && is_certain).then_some(true) },
            reasons: match objective_ms {
                Some(_) => misses.into_iter().chain(doubts).flatten().collect(),
                None if whole.is_empty() => vec!["there is no evidence for this period".to_owned()],
                None => vec!["no objective is recorded for this period".to_owned()],
            },
        }
    }
}
