//! Judges whether a cluster has met its recovery objectives during a period. This is a pure function of its history.
//!
//! Time without a measurement is unknown, and so is a recovery whose bounds leave it open \[I16\].

use mainstay_backup::evidence::objectives::{Entry, History, Span, Track};
use mainstay_backup::evidence::recovery::Achieved;
use serde::Serialize;

use super::recovery::Described;
use crate::events::{Event, Kind};

/// An objective counts as met only if at least this share of the period was measured.
pub const MEASURED_MIN: f64 = 0.99;
/// Number of steps of a chart.
const STEPS: u64 = 360;
const TEXT_CHARS_MAX: usize = 300;
const FAILOVERS: [Kind; 5] =
    [Kind::TookOver, Kind::RoleChanged, Kind::Resumed, Kind::FailedOverWithLoss, Kind::LossMeasured];
const TESTS: [Kind; 4] = [Kind::TestRestoreSucceeded, Kind::TestRestoreFailed, Kind::DrillFinished, Kind::DrillFailed];

/// Returns the entry of an event, if it belongs in the history.
#[must_use]
pub fn entry(event: &Event) -> Option<Entry> {
    let Event { time_us, node, details, .. } = *event;
    let kind = FAILOVERS.iter().chain(&TESTS).chain(&[Kind::BackupFailed]).find(|kind| kind.as_str() == event.event)?;
    let text = match kind {
        Kind::RoleChanged if details.primary != Some(node) || details.epoch <= Some(1) => return None,
        Kind::RoleChanged => format!("node {node} became the primary, and does not know how long writes had waited"),
        _ => event.text.replace("this node", &format!("node {node}")).chars().take(TEXT_CHARS_MAX).collect(),
    };
    let (rpo_ms, rto_ms) = (details.loss_ms, details.took_ms.or(details.interrupted_ms));
    Some(Entry { time_us, node, event: event.event.clone(), text, epoch: details.epoch, rpo_ms, rto_ms })
}

/// Whether an entry is of one of these kinds.
#[must_use]
pub fn is(entry: &Entry, kinds: &[Kind]) -> bool {
    kinds.iter().any(|kind| kind.as_str() == entry.event)
}

/// How one objective has fared.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Outcome {
    /// The objective at the end of the period, in milliseconds. Each measurement is compared with that of its own time.
    pub objective_ms: Option<u64>,
    /// The highest value.
    pub worst_ms: Option<u64>,
    /// Whether that is only an upper bound.
    pub worst_is_upper_bound: bool,
    /// Where it comes from: `monitoring`, `drill` or `recovery`.
    pub worst_source: Option<&'static str>,
    /// For how long nothing could be restored.
    pub unrestorable_ms: u64,
    /// The share of the period in which it was met, from 0 to 1.
    pub met_share: f64,
    /// The share in which it was missed.
    pub missed_share: f64,
    /// The rest, which had no measurement or no objective.
    pub unknown_share: f64,
    /// `None` without an objective, and if it is not proved either way.
    pub is_met: Option<bool>,
    /// Why it is not simply met.
    pub reasons: Vec<String>,
}

/// What has happened during a period.
#[derive(Debug, Serialize)]
pub struct Period {
    /// Its start, in microseconds since the Unix epoch.
    pub from_us: u64,
    /// Its end.
    pub to_us: u64,
    /// The verdict on `recovery.rpo`.
    pub rpo: Outcome,
    /// The verdict on `recovery.rto`.
    pub rto: Outcome,
    /// The recoveries that have replaced a cluster.
    pub recoveries: Vec<Described>,
    /// The other changes of the primary.
    pub failovers: Vec<Entry>,
    /// The test restores, and the drills of the backups.
    pub tests: Vec<Entry>,
    /// The first of each series of failed base backups.
    pub failed_backups: Vec<Entry>,
    /// The measurements in steps of equal length.
    pub steps: Vec<Span>,
}

/// Where the figures of one objective are.
struct Figures {
    track: fn(&Span) -> &Track,
    drilled: fn(&Entry) -> Option<u64>,
    achieved: fn(&Described) -> Achieved,
}

const RPO: Figures = Figures { track: |span| &span.rpo, drilled: |entry| entry.rpo_ms, achieved: |r| r.rpo };
const RTO: Figures = Figures { track: |span| &span.rto, drilled: |entry| entry.rto_ms, achieved: |r| r.rto };

impl Period {
    /// Judges the time between `from_us` and `to_us`, which must be later.
    #[must_use]
    pub fn new(from_us: u64, to_us: u64, history: History, mut recoveries: Vec<Described>) -> Self {
        let History { spans, entries } = history.within(from_us, to_us);
        let epochs = entries.iter().filter(|e| is(e, &[Kind::TookOver])).filter_map(|e| e.epoch);
        let explained: Vec<_> = epochs.chain(recoveries.iter().map(|r| r.record.epoch.0)).collect();
        recoveries.retain(|r| r.record.successor_us.is_some() && r.overlaps(from_us, to_us));
        let of = |kinds: &[Kind]| entries.iter().filter(|e| is(e, kinds)).cloned().collect::<Vec<_>>();
        let mut failovers = of(&FAILOVERS);
        failovers.retain(|e| !is(e, &[Kind::RoleChanged]) || e.epoch.is_none_or(|epoch| !explained.contains(&epoch)));
        let tests = of(&TESTS);
        let [rpo, rto] = [RPO, RTO].map(|figures| figures.judge(to_us - from_us, &spans, &tests, &recoveries));
        let (failed_backups, steps) = (of(&[Kind::BackupFailed]), steps(from_us, to_us, &spans));
        Self { from_us, to_us, rpo, rto, recoveries, failovers, tests, failed_backups, steps }
    }

    /// `None` unless an objective is missed, or there is one and all are met.
    #[must_use]
    pub fn is_met(&self) -> Option<bool> {
        let set = || [&self.rpo, &self.rto].into_iter().filter(|o| o.objective_ms.is_some()).map(|o| o.is_met);
        set().find(|is_met| *is_met == Some(false)).or_else(|| set().min()).flatten()
    }
}

impl Figures {
    fn judge(&self, length_us: u64, spans: &[Span], tests: &[Entry], recoveries: &[Described]) -> Outcome {
        let mut total = Track::default();
        spans.iter().for_each(|span| total.add((self.track)(span)));
        let achieved: Vec<_> = recoveries.iter().map(self.achieved).collect();
        let objective_ms = total.objective_ms.or_else(|| achieved.iter().rev().find_map(|a| a.objective_ms));
        let objective_at = |time_us| match spans.iter().rfind(|span| span.from_us <= time_us) {
            Some(span) => (self.track)(span).objective_ms,
            None => objective_ms,
        };
        // A test restore is slowed down on purpose, so only a drill measures the time.
        let drills = tests.iter().filter(|entry| is(entry, &[Kind::DrillFinished]));
        let drills: Vec<_> = drills.filter_map(|e| Some(((self.drilled)(e)?, objective_at(e.time_us)))).collect();
        let values = total.worst_ms.map(|ms| (ms, false, "monitoring")).into_iter();
        let values = values.chain(drills.iter().map(|(ms, _)| (*ms, false, "drill")));
        let of_recovery =
            |a: &Achieved| (a.ms.unwrap_or(a.at_least_ms), a.is_upper_bound && a.ms.is_some(), "recovery");
        let worst =
            values.chain(achieved.iter().filter(|a| a.ms.is_some() || a.is_met.is_some()).map(of_recovery)).max();
        let share = |us: u64| us as f64 / length_us as f64;
        let (met_share, missed_share) = (share(total.met_us), share(total.missed_us));
        let holding =
            |all: &[(bool, &str)]| all.iter().filter(|(holds, _)| *holds).map(|(_, why)| (*why).to_owned()).collect();
        let misses: Vec<_> = holding(&[
            (total.missed_us > 0, "it was missed for a part of the period"),
            (drills.iter().any(|(ms, objective)| objective.is_some_and(|o| *ms > o)), "a drill missed it"),
            (achieved.iter().any(|a| a.is_met == Some(false)), "a recovery missed it"),
        ]);
        let doubts: Vec<_> = holding(&[
            (met_share + missed_share < MEASURED_MIN, "a part of the period was not measured"),
            (tests.iter().any(|e| is(e, &[Kind::TestRestoreFailed, Kind::DrillFailed])), "a restore failed in a test"),
            (achieved.iter().any(|a| a.is_met.is_none()), "it cannot be checked for a recovery"),
        ]);
        Outcome {
            objective_ms,
            worst_ms: worst.map(|(ms, ..)| ms),
            worst_is_upper_bound: worst.is_some_and(|(_, is_upper_bound, _)| is_upper_bound),
            worst_source: worst.map(|(.., source)| source),
            unrestorable_ms: total.unrestorable_us.div_ceil(1000),
            met_share,
            missed_share,
            unknown_share: share(length_us.saturating_sub(total.met_us + total.missed_us)),
            is_met: if misses.is_empty() {
                (objective_ms.is_some() && doubts.is_empty()).then_some(true)
            } else {
                Some(false)
            },
            reasons: if objective_ms.is_some() {
                [misses, doubts].concat()
            } else {
                vec!["no objective is recorded for this period".to_owned()]
            },
        }
    }
}

/// Divides a period into steps. `spans` are in order.
fn steps(from_us: u64, to_us: u64, spans: &[Span]) -> Vec<Span> {
    let length_us = (to_us - from_us).div_ceil(STEPS);
    let step = |from_us: u64| {
        let mut step = Span { from_us, to_us: to_us.min(from_us + length_us), ..Span::default() };
        let later = spans.iter().skip(spans.partition_point(|span| span.to_us <= from_us));
        let end_us = step.to_us;
        for part in later.map_while(|span| span.within(from_us, end_us)) {
            step.rpo.add(&part.rpo);
            step.rto.add(&part.rto);
        }
        step
    };
    (0..STEPS).map(|n| from_us + n * length_us).take_while(|us| *us < to_us).map(step).collect()
}

#[cfg(test)]
mod tests {
    use mainstay_backup::evidence::recovery::Recovery;

    use super::*;

    const S: u64 = 1_000_000;

    /// The RPO is 10 s, and the RTO is not set.
    fn span(from: u64, to: u64, lag_ms: Option<u64>) -> Span {
        let rpo = Track::new((to - from) * S, lag_ms, Some(10_000));
        Span { from_us: from * S, to_us: to * S, rpo, rto: Track::default() }
    }

    fn entry(kind: Kind, rpo_ms: Option<u64>) -> Entry {
        Entry { time_us: 500 * S, event: kind.as_str().to_owned(), rpo_ms, epoch: Some(2), ..Entry::default() }
    }

    fn recovery(failed: Option<u64>, is_successor: bool) -> Vec<Described> {
        vec![Described::new(Recovery {
            kept_until_us: 500 * S,
            last_sign_us: 500 * S,
            failed_us: failed.map(|s| s * S),
            began_us: 570 * S,
            ended_us: 571 * S,
            successor_us: is_successor.then_some(572 * S),
            rpo_objective_ms: Some(10_000),
            ..Recovery::default()
        })]
    }

    #[test]
    fn only_a_period_that_was_measured_and_good_is_met() {
        let good = || vec![span(0, 1000, Some(900))];
        for (what, spans, entries, recoveries, is_met, worst_ms) in [
            ("all is well", good(), vec![], vec![], Some(true), Some(900)),
            ("nothing is known", vec![], vec![], vec![], None, None),
            ("a failover", vec![span(0, 500, Some(1)), span(505, 1000, Some(2))], vec![], vec![], Some(true), Some(2)),
            ("a gap", vec![span(0, 500, Some(1)), span(500, 1000, None)], vec![], vec![], None, Some(1)),
            ("a lag", vec![span(0, 1, Some(10_001))], vec![], vec![], Some(false), Some(10_001)),
            ("no backup", vec![span(0, 1, Some(u64::MAX))], vec![], vec![], Some(false), None),
            (
                "a lag before",
                vec![span(0, 1000, Some(1)), span(1000, 1001, Some(99_000))],
                vec![],
                vec![],
                Some(true),
                Some(1),
            ),
            ("a drill", good(), vec![entry(Kind::DrillFinished, Some(11_000))], vec![], Some(false), Some(11_000)),
            ("a failed test", good(), vec![entry(Kind::TestRestoreFailed, None)], vec![], None, Some(900)),
            ("a bound", good(), vec![], recovery(None, true), None, Some(70_000)),
            ("a good recovery", good(), vec![], recovery(Some(503), true), Some(true), Some(3000)),
            ("a bad one", good(), vec![], recovery(Some(560), true), Some(false), Some(60_000)),
            ("a trial", good(), vec![], recovery(Some(560), false), Some(true), Some(900)),
        ] {
            let period = Period::new(0, 1000 * S, History { spans, entries }, recoveries);
            assert_eq!((period.is_met(), period.rpo.worst_ms), (is_met, worst_ms), "{what}");
            assert_eq!(period.rpo.reasons.is_empty(), is_met == Some(true), "{what}");
        }
    }

    #[test]
    fn the_steps_show_where_nothing_was_measured_and_a_failover_is_listed_once() {
        let entries = vec![entry(Kind::RoleChanged, None), entry(Kind::TookOver, None)];
        let period = Period::new(0, 720 * S, History { spans: vec![span(3, 6, Some(5))], entries }, vec![]);
        let measured: Vec<_> = period.steps.iter().map(|step| step.rpo.measured_us / S).collect();
        assert_eq!((&measured[..4], measured.iter().sum()), (&[0, 1, 2, 0][..], 3));
        assert_eq!(period.failovers, [entry(Kind::TookOver, None)]);
    }
}
