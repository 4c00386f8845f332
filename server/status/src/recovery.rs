//! Describes what a recovery has cost. Events, commands, the console and the report all use these words.

use mainstay_backup::evidence::recovery::{AchievedObjective, Recovery, RecoveryMethod};
use mainstay_proto::v1::DiagnoseResponse;
use serde::Serialize;

use crate::format::size::{millis, millis_up};
use crate::format::time::utc_seconds;

/// The record of a recovery, with what follows from it.
#[derive(Clone, Debug, Serialize)]
pub struct RecoverySummary {
    /// The recorded facts of the recovery.
    #[serde(flatten)]
    pub record: Recovery,
    /// The achieved RPO.
    pub rpo: AchievedObjective,
    /// The achieved RTO.
    pub rto: AchievedObjective,
    /// A lower bound for the lost writes of clients. `None` if there is none, which does not mean that nothing was lost \[I16\].
    pub lost_writes_at_least: Option<u64>,
    /// The summary in a few sentences.
    pub text: String,
}

/// Returns all recoveries that some nodes know, oldest first, together with those in `all`. Tries are part of the recovery after them.
#[must_use]
pub fn collect<'a>(
    mut all: Vec<Recovery>,
    nodes: impl IntoIterator<Item = &'a DiagnoseResponse>,
) -> Vec<RecoverySummary> {
    let known = nodes.into_iter().flat_map(|node| &node.recoveries);
    known.filter_map(|json| serde_json::from_str::<Recovery>(json).ok()).for_each(|r| r.merge_into(&mut all));
    let is_try = |record: &&Recovery| all.iter().any(|later| later.has_attempt(record));
    all.iter().filter(|record| !is_try(record)).cloned().map(RecoverySummary::new).collect()
}

/// Returns an achieved RPO or RTO in words.
#[must_use]
pub fn figure(achieved: AchievedObjective) -> String {
    let AchievedObjective { ms, is_upper_bound, at_least_ms, is_met, .. } = achieved;
    match ms {
        Some(ms) if is_upper_bound && is_met == Some(false) => format!("{} to {}", millis(at_least_ms), millis_up(ms)),
        Some(ms) if is_upper_bound => format!("at most {}", millis_up(ms)),
        Some(ms) => millis_up(ms),
        None if at_least_ms > 0 => format!("at least {}", millis(at_least_ms)),
        None => "unknown".to_owned(),
    }
}

/// Returns an achieved RPO or RTO in words, with its objective and whether that is met.
#[must_use]
pub fn judged(achieved: AchievedObjective) -> String {
    let Some(objective) = achieved.objective_ms.map(millis) else {
        return format!("{}, no objective", figure(achieved));
    };
    let outcome = match achieved.is_met {
        Some(true) => "is met",
        Some(false) => "is NOT met",
        None => "cannot be checked",
    };
    format!("{}, the objective of {objective} {outcome}", figure(achieved))
}

impl RecoverySummary {
    /// Compares the record of a recovery with its objectives, and describes it.
    #[must_use]
    pub fn new(record: Recovery) -> Self {
        // A report must be the same without the nodes.
        let record = record.whole().into_archived();
        let lost_writes_at_least = record.lost.map(|lost| lost.writes);
        let mut this = Self { rpo: record.rpo(), rto: record.rto(), lost_writes_at_least, text: String::new(), record };
        let open =
            if this.record.outage_to_us().is_none() { "; the outage lasts until no user is suspended" } else { "" };
        this.text = format!(
            "{}, with the writes up to LSN {} ({}). Lost writes: {}. RPO: {}. RTO: {}{open}",
            this.what(),
            this.record.kept_lsn,
            utc_seconds(this.record.kept_until_us),
            this.lost_writes(),
            judged(this.rpo),
            judged(this.rto),
        );
        this.text.extend(this.record.left_behind.iter().map(|left| format!(". Some {left}")));
        this
    }

    /// Describes the recovery: a restore, or a promotion.
    #[must_use]
    pub fn what(&self) -> String {
        let Recovery { method, source, target, successor_us, .. } = &self.record;
        let state = if successor_us.is_none() { " (not the successor so far)" } else { "" };
        match method {
            RecoveryMethod::Restore => format!("restored from {source} to {target}{state}"),
            RecoveryMethod::Standby => format!("promoted a standby of {source}{state}"),
            RecoveryMethod::Promotion => format!("promoted {source} with --accept-loss{state}"),
        }
    }

    /// The number of lost writes in words.
    #[must_use]
    pub fn lost_writes(&self) -> String {
        self.lost_writes_at_least.map_or_else(|| "unknown".to_owned(), |n| format!("at least {n}"))
    }

    /// Everything that is known, as names and values.
    #[must_use]
    pub fn lines(&self) -> Vec<(&'static str, String)> {
        let r = &self.record;
        let precision_ms = r.failure().map(|time| time.precision_us / 1000).filter(|ms| *ms > 1000);
        let later = precision_ms.map(|ms| format!(" or up to {} later", millis(ms))).unwrap_or_default();
        let typed = |us| format!("{}{later}, as an operator has typed it with --failed-at", utc_seconds(us));
        let tries = r.tries.as_ref().map_or(0, |tries| tries.timelines.len());
        let (began, ended) = if r.method == RecoveryMethod::Restore {
            (if tries > 0 { "first restore began" } else { "restore began" }, Some(r.ended_us))
        } else {
            (if tries > 0 { "first try began" } else { "promotion began" }, None)
        };
        let mut steps = [
            ("last sign of life", Some(r.last_sign_us), "unknown"),
            ("failure", r.failed_us, "not known, because no operator has given --failed-at"),
            (began, Some(r.began_us), ""),
            ("data was restored", ended, ""),
            ("node accepted writes", Some(r.serving_us), ""),
            ("node became the successor", r.successor_us, "not yet"),
            ("outage ended", r.outage_to_us(), "not yet"),
            ("first write of a client", r.first_write_us, "none yet"),
        ];
        // An unknown failure keeps its place, and what has not happened comes last.
        steps.sort_by_key(|(name, us, _)| us.unwrap_or(if *name == "failure" { r.last_sign_us } else { u64::MAX }));
        let step = |(name, us, otherwise): (&'static str, Option<u64>, &str)| match us {
            Some(us) => Some((name, if name == "failure" { typed(us) } else { utc_seconds(us) })),
            None => (!otherwise.is_empty()).then(|| (name, otherwise.to_owned())),
        };
        let mut lines = vec![
            ("RPO", judged(self.rpo)),
            ("RTO", judged(self.rto)),
            ("lost writes of clients", self.lost_writes()),
            (
                "last write that was kept",
                format!("LSN {}, complete until {}", r.kept_lsn, utc_seconds(r.kept_until_us)),
            ),
        ];
        lines.extend(steps.into_iter().filter_map(step));
        lines.push(("timeline", format!("{}, after {}", r.timeline, r.parent)));
        lines.extend(r.tries.iter().map(|tries| ("earlier tries", format!("timeline {}", tries.timelines.join(", ")))));
        lines.extend(r.left_behind.clone().map(|text| ("left behind", text)));
        lines
    }

    /// Whether the outage overlaps a period.
    #[must_use]
    pub fn overlaps(&self, from_us: u64, to_us: u64) -> bool {
        self.start_us() <= to_us && self.record.outage_to_us().is_none_or(|end_us| from_us <= end_us)
    }

    /// The earliest time at which the outage can have begun.
    #[must_use]
    pub fn start_us(&self) -> u64 {
        let began_us = self.record.began_us;
        self.record.outage_from_us().map_or(began_us, |us| us.min(began_us))
    }
}
