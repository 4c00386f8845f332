//! Judges whether a cluster has met its recovery objectives during a period. This is a pure function of the records that `evidence.rs`
//! collects.
//!
//! An objective is met only if that is proved for every moment. Any other time is unknown, and so is a recovery whose bounds leave it
//! open \[I16\]. `model.rs` compares the result with a ledger.

mod evidence;
#[cfg(test)]
mod model;
mod outcome;

use mainstay_backup::evidence::objectives::intervals::{Interval, State, flatten};
use mainstay_backup::evidence::objectives::spans::{ObjectiveTotals, SpanTotals};
use mainstay_backup::evidence::objectives::{ObjectiveHistory, ReportEvent};
use mainstay_backup::evidence::recorder::FIRST_BASE_US;
use serde::Serialize;

use super::recovery::RecoverySummary;
use crate::events::{Event, Kind};
pub use outcome::ObjectiveOutcome;
use outcome::{ObjectiveAccessors, RPO, RTO};

/// A period that ends now ends with the newest evidence instead, unless that is older than this.
const FRESH_US: u64 = 60_000_000;
/// Number of steps of a chart.
const STEPS: u64 = 360;
const TEXT_CHARS_MAX: usize = 300;
const FAILOVERS: [Kind; 5] =
    [Kind::TookOver, Kind::RoleChanged, Kind::Resumed, Kind::FailedOverWithLoss, Kind::LossMeasured];
const TESTS: [Kind; 4] = [Kind::TestRestoreSucceeded, Kind::TestRestoreFailed, Kind::DrillFinished, Kind::DrillFailed];
const DAMAGE: [Kind; 2] = [Kind::RepositoryDamaged, Kind::RepositoryRepaired];

/// Returns the entry of an event, if it belongs in the history.
#[must_use]
pub fn entry(event: &Event) -> Option<ReportEvent> {
    let Event { time_us, node, details, .. } = *event;
    let mut kinds = FAILOVERS.iter().chain(&TESTS).chain(&DAMAGE).chain(&[Kind::BackupFailed]);
    let text = match kinds.find(|kind| kind.as_str() == event.event)? {
        Kind::RoleChanged if details.primary != Some(node) || details.epoch <= Some(1) => return None,
        Kind::RoleChanged => format!("node {node} became the primary, and does not know how long writes had waited"),
        _ => event.text.replace("this node", &format!("node {node}")).chars().take(TEXT_CHARS_MAX).collect(),
    };
    let (rpo_ms, rto_ms) = (details.loss_ms, details.took_ms.or(details.interrupted_ms));
    let (epoch, is_only_listed) = (details.epoch, details.is_only_listed);
    Some(ReportEvent { time_us, node, event: event.event.clone(), text, epoch, rpo_ms, rto_ms, is_only_listed })
}

/// Whether an entry is of one of these kinds.
#[must_use]
pub fn is(entry: &ReportEvent, kinds: &[Kind]) -> bool {
    kinds.iter().any(|kind| kind.as_str() == entry.event)
}

/// The period that a user has asked for. Times are in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub struct PeriodRequest {
    /// The start of the period.
    pub from_us: u64,
    /// The end of the period, which must be after its start.
    pub to_us: u64,
    /// Whether `to_us` is just the present moment, about which there is no evidence yet.
    pub ends_now: bool,
    /// When the repository was created.
    pub created_us: u64,
}

/// What has happened during a period.
#[derive(Debug, Serialize)]
pub struct PeriodReport {
    /// The start of the period, in microseconds since the Unix epoch.
    pub from_us: u64,
    /// The end of the period, in microseconds since the Unix epoch.
    pub to_us: u64,
    /// Whether the period begins later than requested, because the backups of the cluster began only then.
    pub begins_with_backups: bool,
    /// The verdict on `recovery.rpo`.
    pub rpo: ObjectiveOutcome,
    /// The verdict on `recovery.rto`.
    pub rto: ObjectiveOutcome,
    /// The last audit that is known to have found no damage. Later damage may be undiscovered.
    pub audited_us: Option<u64>,
    /// The recoveries that have replaced a cluster.
    pub recoveries: Vec<RecoverySummary>,
    /// The changes of the primary that are not recoveries.
    pub failovers: Vec<ReportEvent>,
    /// The test restores, and the drills of the backups.
    pub tests: Vec<ReportEvent>,
    /// The first of each series of failed base backups.
    pub failed_backups: Vec<ReportEvent>,
    /// What the repositories have lost, and when that was repaired.
    pub losses_of_objects: Vec<ReportEvent>,
    /// The evidence in steps of equal length.
    pub steps: Vec<SpanTotals>,
}

impl PeriodReport {
    /// Judges a period. `recoveries` are in order.
    #[must_use]
    pub fn new(request: PeriodRequest, history: ObjectiveHistory, mut recoveries: Vec<RecoverySummary>) -> Self {
        let explained: Vec<_> = recoveries.iter().map(|r| r.record.epoch.0).collect();
        recoveries.retain(|r| r.record.successor_us.is_some());
        let ends = outage_ends(&recoveries, request.to_us);
        let [rpo, rto] = history.proved();
        let rto = flatten(ends.iter().filter_map(|end_us| first_prediction(&rto, *end_us)).chain(rto.iter().copied()));
        let from_us = start_us(request, [&rpo, &rto]);
        let with_outages = |figures: &ObjectiveAccessors, proved: &[Interval]| {
            flatten(proved.iter().copied().chain(recoveries.iter().zip(&ends).map(|(r, end)| figures.outage(r, *end))))
        };
        let whole = [with_outages(&RPO, &rpo), with_outages(&RTO, &rto)];
        let to_us = end_us(request, from_us, &whole);
        let mut ends = ends.into_iter();
        recoveries.retain(|r| ends.next().is_some_and(|end_us| from_us <= end_us) && r.start_us() <= to_us);

        let audited_us = history.summaries.iter().filter_map(|summary| summary.audited_us).max();
        let (rpo_ms, rto_ms) =
            history.known_at(to_us, |summary| Some((summary.rpo_ms, summary.rto_ms))).unwrap_or_default();
        let mut entries = history.entries;
        entries.retain(|entry| (from_us..=to_us).contains(&entry.time_us));
        entries.sort();
        entries.dedup();
        let of = |kinds: &[Kind]| entries.iter().filter(|e| is(e, kinds)).cloned().collect::<Vec<_>>();
        let explained = [explained, of(&[Kind::TookOver]).iter().filter_map(|e| e.epoch).collect()].concat();
        let mut failovers = of(&FAILOVERS);
        failovers.retain(|e| !is(e, &[Kind::RoleChanged]) || e.epoch.is_none_or(|epoch| !explained.contains(&epoch)));
        let tests = of(&TESTS);
        let judge = |figures: &ObjectiveAccessors, proved: &[Interval], whole: &[Interval], set_ms: Option<u64>| {
            let [proved, whole] = [proved, whole].map(|all| within(all, from_us, to_us).collect::<Vec<_>>());
            let outcome = figures.judge((from_us, to_us), &proved, &whole, &tests, &recoveries);
            // An objective without any evidence is still set.
            ObjectiveOutcome { objective_ms: outcome.objective_ms.or(set_ms.filter(|_| whole.is_empty())), ..outcome }
        };
        Self {
            from_us,
            to_us,
            begins_with_backups: from_us > request.from_us,
            rpo: judge(&RPO, &rpo, &whole[0], rpo_ms),
            rto: judge(&RTO, &rto, &whole[1], rto_ms),
            audited_us,
            recoveries,
            failovers,
            tests,
            failed_backups: of(&[Kind::BackupFailed]),
            losses_of_objects: of(&DAMAGE),
            steps: steps(from_us, to_us, &whole),
        }
    }

    /// Whether all objectives are met. `None` if none is set, or if none is missed but one is not proved.
    #[must_use]
    pub fn is_met(&self) -> Option<bool> {
        let set = || [&self.rpo, &self.rto].into_iter().filter(|o| o.objective_ms.is_some()).map(|o| o.is_met);
        set().find(|is_met| *is_met == Some(false)).or_else(|| set().min()).flatten()
    }
}

/// Returns when each outage ended. One that never did lasts until the next one.
fn outage_ends(recoveries: &[RecoverySummary], to_us: u64) -> Vec<u64> {
    let next = recoveries.iter().skip(1).map(|next| next.record.began_us).chain([to_us]);
    recoveries.iter().zip(next).map(|(r, next_us)| r.record.outage_to_us().unwrap_or(next_us)).collect()
}

/// Extends a new timeline's first prediction back to the end of the outage, since its first base backup takes a moment.
fn first_prediction(predictions: &[Interval], end_us: u64) -> Option<Interval> {
    let first = within(predictions, end_us, end_us.saturating_add(FIRST_BASE_US)).next()?;
    (first.state == State::Measured).then_some(Interval { from_us: end_us, ..first })
}

/// Returns the start of a period, which is no earlier than the first backups.
fn start_us(request: PeriodRequest, proved: [&[Interval]; 2]) -> u64 {
    let first_us = proved.iter().filter_map(|all| Some(all.first()?.from_us)).min();
    // Records that begin much later have been pruned or lost.
    let began_us = first_us.filter(|us| *us <= request.created_us.saturating_add(FIRST_BASE_US));
    Some(began_us.unwrap_or(request.created_us)).filter(|us| *us < request.to_us).unwrap_or(0).max(request.from_us)
}

/// Returns the end of a period. Evidence takes a moment to arrive, so the present is left out, unless something bad is known about it.
fn end_us(request: PeriodRequest, from_us: u64, whole: &[Vec<Interval>; 2]) -> u64 {
    let PeriodRequest { to_us, ends_now, .. } = request;
    let lasts = whole.iter().filter_map(|all| within(all, from_us, to_us).last());
    let end_us = lasts.filter(|last| last.objective_ms.is_some()).map(|last| last.to_us).min().unwrap_or(to_us);
    let is_quiet = whole.iter().flat_map(|all| within(all, end_us, to_us)).all(|later| later.state == State::Measured);
    if ends_now && is_quiet && to_us - end_us <= FRESH_US { end_us } else { to_us }
}

/// Returns the parts of `sorted` between two times.
fn within(sorted: &[Interval], from_us: u64, to_us: u64) -> impl Iterator<Item = Interval> {
    let later = sorted.iter().skip(sorted.partition_point(|interval| interval.to_us <= from_us));
    later.map_while(move |interval| interval.within(from_us, to_us))
}

fn steps(from_us: u64, to_us: u64, [rpo, rto]: &[Vec<Interval>; 2]) -> Vec<SpanTotals> {
    let length_us = (to_us - from_us).div_ceil(STEPS);
    let step = |from_us: u64| {
        let to_us = to_us.min(from_us + length_us);
        SpanTotals {
            from_us,
            to_us,
            rpo: ObjectiveTotals::of(within(rpo, from_us, to_us)),
            rto: ObjectiveTotals::of(within(rto, from_us, to_us)),
        }
    };
    (0..STEPS).map(|n| from_us + n * length_us).take_while(|us| *us < to_us).map(step).collect()
}

#[cfg(test)]
mod tests {
    use mainstay_backup::evidence::recovery::{LostWrites, Recovery};

    use super::*;

    const S: u64 = 1_000_000;
    const ALL: PeriodRequest = PeriodRequest { from_us: 0, to_us: 1000 * S, ends_now: false, created_us: 0 };

    /// The RPO is 10 s, and the RTO is not set.
    fn span(from: u64, to: u64, state: State, ms: u64) -> Interval {
        Interval { worst_ms: Some(ms), ..Interval::new(from * S, to * S, state, Some(10_000)) }
    }

    fn good(from: u64, to: u64) -> Interval {
        span(from, to, State::Measured, 900)
    }

    fn entry(kind: Kind, rpo_ms: Option<u64>) -> ReportEvent {
        ReportEvent {
            time_us: 500 * S,
            event: kind.as_str().to_owned(),
            rpo_ms,
            epoch: Some(2),
            ..ReportEvent::default()
        }
    }

    fn recovery(failed: Option<u64>, is_successor: bool) -> Vec<RecoverySummary> {
        vec![RecoverySummary::new(Recovery {
            kept_until_us: 500 * S,
            last_sign_us: 500 * S,
            failed_us: failed.map(|s| s * S),
            failed_precision_us: Some(0),
            lost: Some(LostWrites { writes: 1, first_us: 500 * S, last_us: 500 * S }),
            began_us: 570 * S,
            ended_us: 571 * S,
            successor_us: is_successor.then_some(572 * S),
            rpo_objective_ms: Some(10_000),
            ..Recovery::default()
        })]
    }

    #[test]
    fn only_a_period_that_is_proved_throughout_is_met() {
        let (all, around) = (|| vec![good(0, 1000)], || vec![good(0, 500), good(572, 1000)]);
        let and = |other| vec![good(0, 1000), other];
        let listed = |entry| vec![ReportEvent { is_only_listed: true, ..entry }];
        for (what, exposure, entries, recoveries, is_met, worst_ms) in [
            ("all is well", all(), vec![], vec![], Some(true), Some(900)),
            ("nothing is known", vec![], vec![], vec![], None, None),
            ("a second is not", vec![good(0, 500), good(501, 1000)], vec![], vec![], None, Some(900)),
            ("a lag", and(span(7, 8, State::Missed, 10_001)), vec![], vec![], Some(false), Some(10_001)),
            ("a later lag", and(span(1000, 1001, State::Missed, 99_000)), vec![], vec![], Some(true), Some(900)),
            ("damage", and(span(7, 8, State::Unrestorable, 0)), vec![], vec![], Some(false), Some(900)),
            ("the time before it", and(span(7, 8, State::Unknown, 0)), vec![], vec![], None, Some(900)),
            ("a drill", all(), vec![entry(Kind::DrillFinished, Some(11_000))], vec![], Some(false), Some(11_000)),
            ("one of a copy", all(), listed(entry(Kind::DrillFinished, Some(11_000))), vec![], Some(true), Some(900)),
            ("one that could not start", all(), listed(entry(Kind::DrillFailed, None)), vec![], Some(true), Some(900)),
            ("a failed test", all(), vec![entry(Kind::TestRestoreFailed, None)], vec![], None, Some(900)),
            ("a bound", around(), vec![], recovery(None, true), None, Some(70_000)),
            ("a good recovery", around(), vec![], recovery(Some(503), true), Some(true), Some(3000)),
            ("a bad one", around(), vec![], recovery(Some(560), true), Some(false), Some(60_000)),
            ("a trial", all(), vec![], recovery(Some(560), false), Some(true), Some(900)),
        ] {
            let period = PeriodReport::new(
                ALL,
                ObjectiveHistory { exposure, entries, ..ObjectiveHistory::default() },
                recoveries,
            );
            assert_eq!((period.is_met(), period.rpo.worst_ms), (is_met, worst_ms), "{what}");
            assert_eq!(period.rpo.reasons.is_empty(), is_met == Some(true), "{what}");
        }
    }

    #[test]
    fn the_first_prediction_after_an_outage_counts_from_its_end_unless_it_is_late() {
        for (predicted, is_met) in [(573, Some(true)), (640, None)] {
            let mut record = recovery(Some(503), true).remove(0).record;
            record.rto_objective_ms = Some(100_000);
            let history =
                ObjectiveHistory { restore: vec![good(0, 500), good(predicted, 1000)], ..ObjectiveHistory::default() };
            assert_eq!(PeriodReport::new(ALL, history, vec![RecoverySummary::new(record)]).rto.is_met, is_met);
        }
    }

    #[test]
    fn a_period_begins_with_the_backups_and_ends_with_fresh_evidence() {
        for (exposure, ends_now, expected) in [
            (vec![good(101, 990)], true, (101, 990, Some(true))),
            (vec![good(101, 990)], false, (101, 1000, None)),
            (vec![good(101, 900)], true, (101, 1000, None)),
            (vec![good(200, 1000)], true, (100, 1000, None)),
        ] {
            let history = ObjectiveHistory { exposure, ..ObjectiveHistory::default() };
            let period = PeriodReport::new(PeriodRequest { ends_now, created_us: 100 * S, ..ALL }, history, vec![]);
            assert_eq!((period.from_us / S, period.to_us / S, period.is_met()), expected);
        }
    }

    #[test]
    fn the_steps_show_where_nothing_is_known_and_a_failover_is_listed_once() {
        let entries = vec![entry(Kind::RoleChanged, None), entry(Kind::TookOver, None)];
        let history =
            ObjectiveHistory { exposure: vec![good(0, 1), good(3, 6)], entries, ..ObjectiveHistory::default() };
        let period = PeriodReport::new(PeriodRequest { to_us: 720 * S, ..ALL }, history, vec![]);
        let measured: Vec<_> = period.steps.iter().map(|step| step.rpo.measured_us / S).collect();
        assert_eq!((&measured[..4], measured.iter().sum()), (&[1, 1, 2, 0][..], 4));
        assert_eq!(period.failovers, [entry(Kind::TookOver, None)]);
    }
}
