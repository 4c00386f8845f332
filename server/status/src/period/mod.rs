//! Judges whether a cluster has met its recovery objectives during a period. This is a pure function of the records that `evidence.rs`
//! collects.
//!
//! An objective is met only if that is proved for every moment. Any other time is unknown, and so is a recovery whose bounds leave it
//! open \[I16\]. `model.rs` compares the result with a ledger.

mod evidence;
mod exposure;
#[cfg(test)]
mod model;
mod outcome;

use mainstay_backup::evidence::objectives::intervals::{Interval, State, flatten};
use mainstay_backup::evidence::objectives::notes::PredictionBasis;
use mainstay_backup::evidence::objectives::spans::{ObjectiveTotals, SpanTotals};
use mainstay_backup::evidence::objectives::{ObjectiveHistory, ReportEvent};
use mainstay_backup::evidence::recorder::FIRST_BASE_US;
use mainstay_backup::evidence::recovery::RecoveryMethod;
use serde::Serialize;

use super::recovery::RecoverySummary;
use crate::events::{Event, Kind};
use crate::prediction::Assumptions;
pub use outcome::ObjectiveOutcome;
use outcome::{Evidence, Judgment, ObjectiveAccessors, Outage, RPO, RTO};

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
    let rpo_ms = details.loss_ms;
    let rto_ms = details.took_ms.or(details.interrupted_ms);
    let epoch = details.epoch;
    let is_only_listed = details.is_only_listed;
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
    /// When all data was last restored before the end of the period: by a test restore, a drill or a recovery. If this is `None`, the
    /// RTO rests on a prediction alone.
    pub restored_us: Option<u64>,
    /// Whether the RTO was missed only by predictions, and `restore --instant` would have met it.
    pub is_rto_met_with_instant: bool,
    /// What the last prediction of the period rested on.
    #[serde(skip)]
    pub assumptions: Assumptions,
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
        let [rpo, rto] = history.proved();
        let mut outages = outages(&recoveries, &rpo, request.to_us);
        let first_predictions = outages.iter().filter_map(|outage| first_prediction(&rto, outage.to_us));
        let rto = flatten(first_predictions.chain(rto.iter().copied()));
        let from_us = start_us(request, [&rpo, &rto]);
        let with_outages = |figures: &ObjectiveAccessors, proved: &[Interval]| {
            flatten(proved.iter().copied().chain(outages.iter().map(|outage| figures.outage(*outage))))
        };
        let mut whole = [with_outages(&RPO, &rpo), with_outages(&RTO, &rto)];
        whole[0] = flatten([exposure::short_holes(&rpo, &whole[0], &recoveries), whole[0].clone()].concat());
        let to_us = end_us(request, from_us, &whole);
        outages.retain(|outage| from_us <= outage.to_us && outage.from_us < to_us);

        let (rpo_ms, rto_ms) =
            history.known_at(to_us, |summary| Some((summary.rpo_ms, summary.rto_ms))).unwrap_or_default();
        let mut entries: Vec<_> = history.entries.iter().filter(|e| (from_us..=to_us).contains(&e.time_us)).collect();
        entries.sort();
        entries.dedup();
        let of = |kinds: &[Kind]| entries.iter().copied().filter(|e| is(e, kinds)).cloned().collect::<Vec<_>>();
        let explained = [explained, of(&[Kind::TookOver]).iter().filter_map(|e| e.epoch).collect()].concat();
        let mut failovers = of(&FAILOVERS);
        failovers.retain(|e| !is(e, &[Kind::RoleChanged]) || e.epoch.is_none_or(|epoch| !explained.contains(&epoch)));
        let tests = of(&TESTS);
        let judge = |figures: &ObjectiveAccessors, all: [&[Interval]; 3], set_ms: Option<u64>| {
            let [proved, whole, open_failovers] = &all.map(|all| within(all, from_us, to_us).collect::<Vec<_>>());
            let evidence = Evidence { from_us, to_us, proved, whole, open_failovers, tests: &tests, outages: &outages };
            let Judgment { outcome, states } = figures.judge(evidence);
            // An objective without any evidence is still set.
            let objective_ms = outcome.objective_ms.or(set_ms.filter(|_| whole.is_empty()));
            Judgment { outcome: ObjectiveOutcome { objective_ms, ..outcome }, states }
        };
        let Judgment { outcome: rpo_outcome, states: rpo_states } =
            judge(&RPO, [&rpo, &whole[0], &exposure::open_failovers(&history)], rpo_ms);
        let Judgment { outcome: rto_outcome, states: rto_states } = judge(&RTO, [&rto, &whole[1], &[]], rto_ms);
        Self {
            from_us,
            to_us,
            begins_with_backups: from_us > request.from_us,
            rpo: rpo_outcome,
            rto: rto_outcome,
            restored_us: last_restore_us(&history, &recoveries, to_us),
            is_rto_met_with_instant: is_met_with_instant(&history, &rto, &rto_states),
            assumptions: history.basis_near(to_us).unwrap_or_default().into(),
            audited_us: history.summaries.iter().filter_map(|summary| summary.audited_us).max(),
            recoveries: outages.iter().map(|outage| outage.recovery.clone()).collect(),
            failovers,
            failed_backups: of(&[Kind::BackupFailed]),
            losses_of_objects: of(&DAMAGE),
            tests,
            steps: steps(from_us, to_us, &[rpo_states, rto_states]),
        }
    }

    /// Whether all objectives are met. `None` if none is set, or if none is missed but one is not proved.
    #[must_use]
    pub fn is_met(&self) -> Option<bool> {
        let set = || [&self.rpo, &self.rto].into_iter().filter(|o| o.objective_ms.is_some()).map(|o| o.is_met);
        set().find(|is_met| *is_met == Some(false)).or_else(|| set().min()).flatten()
    }
}

/// Returns the time of each outage. One that never ended lasts until the next one.
fn outages<'a>(recoveries: &'a [RecoverySummary], exposure: &[Interval], to_us: u64) -> Vec<Outage<'a>> {
    let next = recoveries.iter().skip(1).map(|next| next.record.began_us).chain([to_us]);
    let outage = |(recovery, next_us): (&'a RecoverySummary, u64)| {
        let record = &recovery.record;
        let earliest_us = recovery.start_us();
        // The old cluster has worked for as long as it has left evidence. So a later failure takes no verdict back.
        let later = within(exposure, earliest_us, record.began_us).filter(|_| record.failed_us.is_none());
        let is_proof = |i: &Interval| i.state == State::Measured && !i.is_upper_bound;
        let from_us = later.filter(is_proof).fold(earliest_us, |us, i| if i.from_us == us { i.to_us } else { us });
        Outage { recovery, from_us, to_us: record.outage_to_us().unwrap_or(next_us) }
    };
    recoveries.iter().zip(next).map(outage).collect()
}

/// Returns when all data was last restored up to a time.
fn last_restore_us(history: &ObjectiveHistory, recoveries: &[RecoverySummary], to_us: u64) -> Option<u64> {
    // A test that only verifies a sample has no time.
    let is_passed = |e: &&ReportEvent| {
        is(e, &[Kind::TestRestoreSucceeded, Kind::DrillFinished]) && e.rto_ms.is_some() && !e.is_only_listed
    };
    let tests = history.entries.iter().filter(is_passed).map(|entry| entry.time_us);
    let earlier_tests = history.notes::<PredictionBasis>().filter_map(|(_, basis)| basis.tested_us);
    let restores = recoveries.iter().map(|r| &r.record).filter(|record| record.method == RecoveryMethod::Restore);
    tests.chain(earlier_tests).chain(restores.map(|record| record.ended_us)).filter(|us| *us <= to_us).max()
}

/// Whether the RTO was missed, and only by `predictions` that `restore --instant` would have met.
fn is_met_with_instant(history: &ObjectiveHistory, predictions: &[Interval], states: &[Interval]) -> bool {
    let is_excused = |missed: &Interval| {
        let assumptions = Assumptions::from(history.basis_near(missed.to_us).unwrap_or_default());
        within(predictions, missed.from_us, missed.to_us).next().is_some_and(|i| i.state == State::Missed)
            && missed.objective_ms.is_some_and(|ms| assumptions.instant_within(ms).is_some())
    };
    let mut misses = states.iter().filter(|i| i.is_met() == Some(false)).peekable();
    misses.peek().is_some() && misses.all(is_excused)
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
    use mainstay_backup::evidence::objectives::NodeSummary;
    use mainstay_backup::evidence::objectives::notes::{FailoverDoubt, Note};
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
        let all = || vec![good(0, 1000)];
        let around = || vec![good(0, 500), good(572, 1000)];
        let and = |other| vec![good(0, 1000), other];
        let listed = |entry| vec![ReportEvent { is_only_listed: true, ..entry }];
        let lagging = || vec![span(0, 500, State::Measured, 9000), good(501, 1000)];
        let damaged = || vec![good(0, 500), span(501, 502, State::Unknown, 0), good(502, 1000)];
        let doubt = |s| FailoverDoubt { began_us: 560 * S, oldest_us: s * S, ..FailoverDoubt::default() }.to_event(0);
        let summaries = vec![NodeSummary { rpo_ms: Some(10_000), ..NodeSummary::default() }];
        for (what, exposure, entries, recoveries, is_met, worst_ms) in [
            ("all is well", all(), vec![], vec![], Some(true), Some(900)),
            ("nothing is known", vec![], vec![], vec![], None, None),
            ("a short hole", vec![good(0, 500), good(509, 1000)], vec![], vec![], Some(true), Some(9900)),
            ("a long hole", vec![good(0, 500), good(510, 1000)], vec![], vec![], None, Some(900)),
            ("a short one after a lag", lagging(), vec![], vec![], None, Some(9000)),
            ("a short one before damage", damaged(), vec![], vec![], None, Some(900)),
            ("a failover in doubt", all(), vec![doubt(500)], vec![], None, Some(60_000)),
            ("one that is settled", all(), vec![doubt(500), doubt(560)], vec![], Some(true), Some(900)),
            ("one with a recent loss", all(), vec![doubt(551), doubt(500)], vec![], Some(true), Some(900)),
            ("one with an old loss", all(), vec![doubt(500), doubt(549)], vec![], None, Some(11_000)),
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
                ObjectiveHistory { exposure, entries, summaries: summaries.clone(), ..ObjectiveHistory::default() },
                recoveries,
            );
            assert_eq!((period.is_met(), period.rpo.worst_ms), (is_met, worst_ms), "{what}");
            assert_eq!(period.rpo.reasons.is_empty(), is_met == Some(true), "{what}");
            let ObjectiveOutcome { missed_share, unknown_share, .. } = period.rpo;
            let of_shares = if missed_share > 0.0 { Some(false) } else { (unknown_share == 0.0).then_some(true) };
            assert_eq!(of_shares, is_met, "{what}");
        }
    }

    #[test]
    fn the_hole_between_a_takeover_and_the_first_evidence_is_closed_if_it_is_short() {
        for (first, method, is_met) in [
            (573, RecoveryMethod::Restore, Some(true)),
            (573, RecoveryMethod::Promotion, None),
            (590, RecoveryMethod::Restore, None),
        ] {
            let record = Recovery { serving_us: 571 * S, method, ..recovery(Some(503), true).remove(0).record };
            let exposure = vec![good(0, 500), good(first, 1000)];
            let history = ObjectiveHistory { exposure, ..ObjectiveHistory::default() };
            assert_eq!(PeriodReport::new(ALL, history, vec![RecoverySummary::new(record)]).is_met(), is_met);
        }
    }

    #[test]
    fn an_outage_of_unknown_start_does_not_reach_back_into_the_evidence() {
        let history = ObjectiveHistory { exposure: vec![good(0, 520), good(572, 1000)], ..ObjectiveHistory::default() };
        let until = |s| PeriodReport::new(PeriodRequest { to_us: s * S, ..ALL }, history.clone(), recovery(None, true));
        assert_eq!([520, 521].map(|s| until(s).is_met()), [Some(true), None]);
    }

    #[test]
    fn the_rto_rests_on_a_prediction_until_all_data_was_restored() {
        let passed = |kind, rto_ms| ReportEvent { rto_ms, ..entry(kind, None) };
        let earlier = |s| PredictionBasis { tested_us: Some(s * S), ..PredictionBasis::default() }.to_event(2000 * S);
        for (what, entries, restored_us) in [
            ("nothing", vec![], None),
            ("a test restore", vec![passed(Kind::TestRestoreSucceeded, Some(1))], Some(500 * S)),
            ("a drill", vec![passed(Kind::DrillFinished, Some(1))], Some(500 * S)),
            ("a sample", vec![passed(Kind::TestRestoreSucceeded, None)], None),
            ("a failure", vec![passed(Kind::TestRestoreFailed, Some(1))], None),
            ("a test whose event was not read", vec![earlier(7)], Some(7 * S)),
            ("a test after the period", vec![earlier(1001)], None),
        ] {
            let history = ObjectiveHistory { entries, ..ObjectiveHistory::default() };
            assert_eq!(PeriodReport::new(ALL, history, vec![]).restored_us, restored_us, "{what}");
        }
    }

    #[test]
    fn a_slow_restore_says_whether_an_instant_one_would_have_met_the_rto() {
        for (state, instant_ms, expected) in [
            (State::Missed, 10_000, true),
            (State::Missed, 10_001, false),
            (State::Unrestorable, 1, false),
            (State::Measured, 1, false),
        ] {
            let entries =
                vec![PredictionBasis { instant_ms: Some(instant_ms), ..PredictionBasis::default() }.to_event(0)];
            let restore = vec![good(0, 1000), span(7, 8, state, 1)];
            let history = ObjectiveHistory { restore, entries, ..ObjectiveHistory::default() };
            assert_eq!(PeriodReport::new(ALL, history, vec![]).is_rto_met_with_instant, expected, "{state:?}");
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
        let history = ObjectiveHistory {
            exposure: vec![span(0, 1, State::Measured, 9000), good(3, 6)],
            entries,
            ..ObjectiveHistory::default()
        };
        let period = PeriodReport::new(PeriodRequest { to_us: 720 * S, ..ALL }, history, vec![]);
        let measured: Vec<_> = period.steps.iter().map(|step| step.rpo.measured_us / S).collect();
        assert_eq!((&measured[..4], measured.iter().sum()), (&[1, 1, 2, 0][..], 4));
        assert_eq!(period.failovers, [entry(Kind::TookOver, None)]);
    }
}
