//! The report of a drill as text.

use crate::cli::output;
use crate::drill::linked::report::{LinkedReport, Tail};
use crate::drill::report::{Copies, DrillReport, RunReport};
use crate::drill::strategies::Strategy;

/// The table shows a second interruption if it lasts at least this many seconds.
const NOTABLE_GAP_S: f64 = 1.0;

/// Formats a time, which may not have been measured.
pub(super) fn seconds(s: Option<f64>) -> String {
    s.map_or_else(|| "-".to_owned(), |s| format!("{s:.2} s"))
}

/// Returns the table and the reasons.
pub(super) fn text(report: &DrillReport) -> String {
    let mut out: Vec<String> = Vec::new();
    if !report.linked_runs.is_empty() {
        out = linked_runs(&report.linked_runs);
    } else if !report.strategies.is_empty() {
        out.push(strategies(&report.strategies));
    } else if !report.runs.is_empty() {
        out.push(runs(&report.runs));
    }
    out.extend(report.skipped.iter().map(|s| format!("{} is skipped: {}", s.scenario, s.why)));
    for r in &report.runs {
        if let Some(gap) = r.rto.longest_gap_after_s.filter(|s| *s >= NOTABLE_GAP_S) {
            let when = "after service was back, while nodes returned";
            out.push(format!(
                "{} {} seed {}: no write was acknowledged for {gap:.2} s {when}",
                r.scenario, r.mode, r.seed
            ));
        }
        let sabotage = r.sabotage.map(|s| format!("sabotage was on ({s:?})"));
        for why in r.results.iter().chain(&r.reasons).cloned().chain(sabotage) {
            out.push(format!("{} {} seed {}: {why}", r.scenario, r.mode, r.seed));
        }
    }
    for s in &report.summary {
        if s.faults < 2 {
            continue;
        }
        if let (Some(median), Some(max)) = (s.first_write_median_s, s.first_write_max_s) {
            let name = s.scenario;
            let mode = &s.mode;
            let faults = s.faults;
            out.push(format!(
                "{name} {mode}: {faults} faults, first write after {median:.2} s (median), {max:.2} s (maximum)"
            ));
        }
        if let Some(most) = s.loss_rate_at_most.filter(|most| *most < 1.0) {
            let share = most * 100.0;
            out.push(format!(
                "{} {}: no loss in {} faults, so at most {share:.0} % of such faults lose data (95 % confidence)",
                s.scenario, s.mode, s.faults
            ));
        }
    }
    if let Some(path) = &report.report {
        out.push(format!("report: {}", path.display()));
    }
    out.join("\n")
}

fn runs(runs: &[RunReport]) -> String {
    let head = [
        "scenario",
        "mode",
        "seed",
        "acked",
        "lost",
        "rpo s",
        "first read",
        "first write",
        "sustained",
        "re-protected",
        "verdict",
    ];
    let row = |r: &RunReport| {
        vec![
            r.scenario.to_owned(),
            r.mode.clone(),
            r.seed.to_string(),
            r.acked.to_string(),
            r.rpo.writes.to_string(),
            format!("{:.2}", r.rpo.seconds),
            seconds(r.rto.first_read_s),
            seconds(r.rto.first_write_s),
            seconds(r.rto.sustained_s),
            seconds(r.rto.reprotected_s),
            r.verdict.as_str().to_owned(),
        ]
    };
    output::table(&head, runs.iter().map(row))
}

/// Returns the lines of a table with a row for each run, and the reasons.
fn linked_runs(runs: &[LinkedReport]) -> Vec<String> {
    let dash = || "-".to_owned();
    let tail = |t: Option<Tail>| t.map_or_else(dash, |t| format!("{:.2} s, {}", t.seconds, t.writes));
    let row = |r: &LinkedReport| {
        vec![
            r.scenario.to_owned(),
            r.mode.clone(),
            r.seed.to_string(),
            r.acked.to_string(),
            tail(r.promised),
            format!("{} (+{})", tail(r.missed), r.missed_after_status),
            r.lost.map_or_else(dash, |n| n.to_string()),
            r.conflicts.to_string(),
            seconds(r.first_write_s),
            seconds(r.converged_s),
            r.verdict.as_str().to_owned(),
        ]
    };
    let head = [
        "scenario",
        "mode",
        "seed",
        "acked",
        "promised",
        "missed",
        "lost",
        "conflicts",
        "first write",
        "converged",
        "verdict",
    ];
    let mut out = vec![output::table(&head, runs.iter().map(row))];
    for r in runs {
        out.extend(r.reasons.iter().map(|why| format!("{} {} seed {}: {why}", r.scenario, r.mode, r.seed)));
    }
    out
}

fn strategies(strategies: &[Strategy]) -> String {
    let head =
        ["strategy", "runs", "lost", "rpo s", "first write", "sustained", "copies", "elsewhere", "running", "verdict"];
    let row = |s: &Strategy| {
        let copies = |count: fn(Copies) -> usize| s.copies.map_or_else(|| "-".to_owned(), |c| count(c).to_string());
        vec![
            s.strategy.to_owned(),
            s.runs.to_string(),
            s.lost_writes.to_string(),
            format!("{:.2}", s.lost_s),
            seconds(s.first_write_s),
            seconds(s.sustained_s),
            copies(|c| c.all),
            copies(|c| c.elsewhere),
            copies(|c| c.running_elsewhere),
            s.verdict.as_str().to_owned(),
        ]
    };
    format!(
        "{}\nThe worst run of each. COPIES counts disks and the bucket, ELSEWHERE those outside the lost region, RUNNING the \
         nodes there.\nAll regions are on this machine. Add the time to decide, to get machines, and to cross your network.",
        output::table(&head, strategies.iter().map(row))
    )
}
