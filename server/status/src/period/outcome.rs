//! Judges one objective during a period, and says why it is missed or not proved.

use std::collections::BTreeSet;
use std::ops::Range;

use mainstay_backup::evidence::objectives::ReportEvent;
use mainstay_backup::evidence::objectives::intervals::{Interval, State, flatten, gaps};
use mainstay_backup::evidence::objectives::spans::ObjectiveTotals;
use mainstay_backup::evidence::recovery::AchievedObjective;
use serde::Serialize;

use super::is;
use crate::events::Kind;
use crate::format::size::millis_up;
use crate::format::time::utc_seconds;
use crate::recovery::RecoverySummary;

/// Maximum number of separate times that a reason names.
const TIMES_LISTED: usize = 3;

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

/// The time of an outage, as far as it is known.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outage<'a> {
    pub(super) recovery: &'a RecoverySummary,
    pub(super) from_us: u64,
    pub(super) to_us: u64,
}

/// All that is known about one objective during a period. The intervals are in order, and within the period.
#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence<'a> {
    pub(super) from_us: u64,
    pub(super) to_us: u64,
    /// What the cluster has recorded, and what its log proves.
    pub(super) proved: &'a [Interval],
    /// `proved` with the outages, and with the holes that cannot hide a miss.
    pub(super) whole: &'a [Interval],
    /// The times that a failover has left open.
    pub(super) open_failovers: &'a [Interval],
    pub(super) tests: &'a [ReportEvent],
    pub(super) outages: &'a [Outage<'a>],
}

impl Evidence<'_> {
    fn objective_at(&self, time_us: u64) -> Option<u64> {
        self.whole.iter().rfind(|i| i.from_us <= time_us).or(self.whole.first())?.objective_ms
    }

    /// Returns the interval for an event that decides the verdict. However short the event was, it gets a share of the period.
    fn mark(&self, from_us: u64, to_us: u64, state: State, objective_ms: Option<u64>) -> Interval {
        let from_us = from_us.clamp(self.from_us, self.to_us - 1);
        Interval::new(from_us, to_us.clamp(from_us + 1, self.to_us), state, objective_ms)
    }

    /// Returns the time from each failed test or drill until the next one that has passed.
    fn failed_tests(&self, objective_ms: Option<u64>) -> Vec<Interval> {
        let is_failed = |entry: &&ReportEvent| is(entry, &[Kind::TestRestoreFailed, Kind::DrillFailed]);
        let counted = || self.tests.iter().filter(|entry| !entry.is_only_listed);
        let until_passed = |failed: &ReportEvent| {
            let passed = counted().find(|later| later.time_us > failed.time_us && !is_failed(later));
            let to_us = passed.map_or(self.to_us, |passed| passed.time_us);
            self.mark(failed.time_us, to_us, State::Unknown, self.objective_at(failed.time_us).or(objective_ms))
        };
        counted().filter(is_failed).map(until_passed).collect()
    }
}

/// Says for how long and when something was so, or returns `None` if it never was. The ranges are in order.
fn when(what: &str, ranges: impl IntoIterator<Item = Range<u64>>) -> Option<String> {
    let ranges: Vec<_> = ranges.into_iter().collect();
    let runs = ranges.chunk_by(|earlier, later| earlier.end == later.start);
    let runs: Vec<_> = runs.filter_map(|run| Some(run.first()?.start..run.last()?.end)).collect();
    let length = |us: u64| millis_up(us.div_ceil(1000));
    let describe = |run: &Range<u64>| match (utc_seconds(run.start), utc_seconds(run.end)) {
        (from, to) if from == to => format!("for {} at {from}", length(run.end - run.start)),
        (from, to) => format!("for {} from {from} to {to}", length(run.end - run.start)),
    };
    match runs.as_slice() {
        [] => None,
        [only] => Some(format!("{what} {}", describe(only))),
        [.., last] => {
            let total = length(runs.iter().map(|run| run.end - run.start).sum());
            let mut listed: Vec<_> = runs.iter().take(TIMES_LISTED).map(describe).collect();
            let more = runs.len() - listed.len();
            listed.extend((more > 0).then(|| format!("and {more} more, the last at {}", utc_seconds(last.start))));
            Some(format!("{what} {} times, for {total} in all ({})", runs.len(), listed.join(", ")))
        }
    }
}

/// A measurement of the RPO or the RTO. The order of the fields decides which one is the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Value {
    ms: u64,
    is_upper_bound: bool,
    source: &'static str,
}

/// A drill that counts, with its figure and the objective of its time.
struct Drill<'a> {
    event: &'a ReportEvent,
    ms: u64,
    objective_ms: Option<u64>,
}

/// The result for one objective.
pub(super) struct Judgment {
    pub(super) outcome: ObjectiveOutcome,
    /// The state of each moment, from which the verdict and the shares both follow.
    pub(super) states: Vec<Interval>,
}

fn of_recovery(achieved: &AchievedObjective) -> Value {
    Value {
        ms: achieved.ms.unwrap_or(achieved.at_least_ms),
        is_upper_bound: achieved.is_upper_bound && achieved.ms.is_some(),
        source: "recovery",
    }
}

/// Returns the highest value.
fn worst(whole: &[Interval], drills_ms: impl Iterator<Item = u64>, achieved: &[AchievedObjective]) -> Option<Value> {
    let monitored = whole.iter().filter(|i| achieved.iter().all(|a| a.ms != i.worst_ms));
    let values = monitored
        .filter_map(|i| i.worst_ms.map(|ms| Value { ms, is_upper_bound: i.is_upper_bound, source: "monitoring" }));
    let values = values.chain(drills_ms.map(|ms| Value { ms, is_upper_bound: false, source: "drill" }));
    values.chain(achieved.iter().filter(|a| a.ms.is_some() || a.is_met.is_some()).map(of_recovery)).max()
}

impl ObjectiveAccessors {
    /// Returns an outage as one interval, which has the verdict of its recovery. A good one also proves the time since the last upload.
    pub(super) fn outage(&self, Outage { recovery, from_us, to_us }: Outage<'_>) -> Interval {
        let AchievedObjective { ms, objective_ms, is_met, .. } = (self.achieved)(recovery);
        let state = match is_met {
            Some(false) => State::Missed,
            None if objective_ms.is_some() => State::Unknown,
            _ => State::Measured,
        };
        let from_us = match state {
            State::Measured if is_met.is_some() => from_us.min((self.proved_from_us)(recovery)),
            State::Measured => from_us.min(recovery.record.last_sign_us),
            _ => from_us,
        };
        Interval {
            worst_ms: ms.filter(|_| state == State::Measured),
            is_upper_bound: true,
            ..Interval::new(from_us, to_us, state, objective_ms)
        }
    }

    /// Returns the drills that count.
    fn drills<'a>(&self, evidence: Evidence<'a>, objective_ms: Option<u64>) -> Vec<Drill<'a>> {
        // A test restore is slowed down on purpose, so only a drill measures the time.
        let drills = evidence.tests.iter().filter(|entry| !entry.is_only_listed && is(entry, &[Kind::DrillFinished]));
        let objective_at = |us| if evidence.whole.is_empty() { objective_ms } else { evidence.objective_at(us) };
        let measured = |event: &'a ReportEvent| {
            let ms = (self.drilled)(event)?;
            Some(Drill { event, ms, objective_ms: objective_at(event.time_us) })
        };
        drills.filter_map(measured).collect()
    }

    /// Judges one objective.
    pub(super) fn judge(&self, evidence: Evidence<'_>) -> Judgment {
        let Evidence { from_us, to_us, proved, whole, open_failovers, outages, .. } = evidence;
        let achieved: Vec<_> = outages.iter().map(|outage| (self.achieved)(outage.recovery)).collect();
        let objective_ms = whole.iter().rev().find_map(|i| i.objective_ms);
        let objective_ms = objective_ms.or_else(|| achieved.iter().rev().find_map(|a| a.objective_ms));
        let drills = self.drills(evidence, objective_ms);
        let worst = worst(&[whole, open_failovers].concat(), drills.iter().map(|drill| drill.ms), &achieved);

        let late_drills =
            drills.iter().filter(|drill| drill.objective_ms.is_some_and(|objective| drill.ms > objective));
        let late_drills: Vec<_> = late_drills
            .map(|Drill { event: drill, objective_ms, .. }| {
                let began_us = drill.time_us.saturating_sub(drill.rto_ms.unwrap_or(0).saturating_mul(1000));
                evidence.mark(began_us, drill.time_us, State::Missed, *objective_ms)
            })
            .collect();
        let recoveries = |is_met: Option<bool>, state: State| -> Vec<_> {
            let those = outages.iter().zip(&achieved).filter(|(_, a)| a.is_met == is_met);
            those.map(|(o, a)| evidence.mark(o.from_us, o.to_us, state, a.objective_ms.or(objective_ms))).collect()
        };
        let marks = [
            ("a drill missed it", late_drills),
            ("a recovery missed it", recoveries(Some(false), State::Missed)),
            ("a restore failed in a test", evidence.failed_tests(objective_ms)),
            ("it cannot be checked for a recovery", recoveries(None, State::Unknown)),
        ];
        let marked = marks.iter().flat_map(|(_, marks)| marks).filter(|_| objective_ms.is_some());
        let states = flatten(whole.iter().chain(open_failovers).chain(marked).copied());
        let total = ObjectiveTotals::of(states.iter().copied());

        let times = |what: &str, all: &[Interval], is_so: &dyn Fn(&Interval) -> bool| {
            when(what, all.iter().filter(|i| is_so(i)).map(|i| i.from_us..i.to_us))
        };
        let is_miss = |i: &Interval, state| i.state == state && i.objective_ms.is_some();
        let [drill, recovery, test, unchecked] = marks.map(|(why, marks)| (!marks.is_empty()).then(|| why.to_owned()));
        let reasons = [
            times("the repository could not be restored", proved, &|i| is_miss(i, State::Unrestorable)),
            times(self.miss, proved, &|i| is_miss(i, State::Missed)),
            drill,
            recovery,
            when("there is no evidence", gaps(whole, from_us, to_us).into_iter().map(|gap| gap.from_us..gap.to_us)),
            times("the repository may have been damaged or out of reach", proved, &|i| i.state == State::Unknown),
            times("a write that a failover has lost may have been at risk", open_failovers, &|_| true),
            times("no objective was set", whole, &|i| i.objective_ms.is_none()),
            test,
            unchecked,
        ];
        let unknown_us = to_us - from_us - total.met_us - total.missed_us;
        let share = |us: u64| us as f64 / (to_us - from_us) as f64;
        let earlier: BTreeSet<_> = whole.iter().filter_map(|i| i.objective_ms).collect();
        let outcome = ObjectiveOutcome {
            objective_ms,
            earlier_objectives_ms: earlier.into_iter().filter(|ms| Some(*ms) != objective_ms).collect(),
            worst_ms: worst.map(|worst| worst.ms),
            worst_is_upper_bound: worst.is_some_and(|worst| worst.is_upper_bound),
            worst_is_lower_bound: achieved.iter().any(|a| a.ms.is_none() && worst == Some(of_recovery(a))),
            worst_source: worst.map(|worst| worst.source),
            unrestorable_ms: total.unrestorable_us.div_ceil(1000),
            met_share: share(total.met_us),
            missed_share: share(total.missed_us),
            unknown_share: share(unknown_us),
            is_met: if total.missed_us > 0 { Some(false) } else { (unknown_us == 0).then_some(true) },
            reasons: match objective_ms {
                Some(_) => reasons.into_iter().flatten().collect(),
                None if whole.is_empty() => vec!["there is no evidence for this period".to_owned()],
                None => vec!["no objective is recorded for this period".to_owned()],
            },
        };
        debug_assert_eq!(outcome.reasons.is_empty(), outcome.is_met == Some(true), "{outcome:?}");
        Judgment { outcome, states }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separate_times_are_described_separately() {
        let said = |ranges: &[(u64, u64)]| when("late", ranges.iter().map(|(a, b)| a * 1_000_000..b * 1_000_000));
        assert_eq!(said(&[]), None);
        assert_eq!(said(&[(1, 3), (3, 6)]), said(&[(1, 6)]));
        let two = said(&[(1, 3), (50, 53)]).unwrap();
        assert!(
            two.starts_with("late 2 times, for 5.0 s in all (for 2.0 s from") && two.contains(", for 3.0 s"),
            "{two}"
        );
        let many = said(&[(1, 2), (3, 4), (5, 6), (7, 8), (9, 10)]).unwrap();
        assert!(many.contains("5 times") && many.contains("and 2 more, the last at"), "{many}");
    }
}
