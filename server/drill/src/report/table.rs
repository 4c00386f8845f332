//! The tables and remarks of a drill. The terminal and `report.html` show the same ones.

use mainstay_status::format::plural::counted;
use mainstay_status::format::size;

use crate::Scenario;
use crate::comparison::ReportComparison;
use crate::linked::report::{LastWrites, LinkedReport};
use crate::measure::Latency;
use crate::page::{Table, met};
use crate::report::{CopyCounts, DrillReport, ModeCosts, RunReport};
use crate::restore::{ObjectiveCheck, RestoreReport, RpoBasis};
use crate::strategies::StrategySummary;

/// The table shows a second interruption if it lasts at least this many seconds.
const NOTABLE_GAP_S: f64 = 1.0;

/// Explains the column `outage`.
pub(super) const OUTAGE: &str = "OUTAGE is compared with the RTO. It lasts from the fault until reads and writes succeed again at 90 % \
     of the earlier rate; in fat-finger, from noticing the mistake until the first write, and in bad-deploy until the undo has ended. \
     If writes paused for longer at another time, that pause counts instead.";

const AT_RISK: &str = "AT RISK counts the writes, acknowledged or not, that only the failing nodes had while the drill held back their data.";
/// What `drill run restore` leaves out.
const ONE_NODE: &str = "The RTO is that of one node. Several take longer, above all if the empty ones cannot read the \
     repository; see the runbook all-nodes-lost.";

/// Formats a time, which may not have been measured.
pub fn seconds(s: Option<f64>) -> String {
    s.map_or_else(|| "-".to_owned(), |s| format!("{s:.2} s").replace("-0.00", "0.00"))
}

fn lost_time(s: f64, is_lower_bound: bool) -> String {
    format!("{}{s:.2} s", if is_lower_bound { "at least " } else { "" })
}

pub(crate) fn to_the_second(time: &str) -> String {
    time.split_once('.').map_or_else(|| time.to_owned(), |(whole, _)| format!("{whole}Z"))
}

/// Returns all tables of a report.
pub fn text(report: &DrillReport) -> String {
    let restore = report.restore.as_ref().map(|r| {
        let mut table = restore(r);
        table.remarks.push(format!("verdict: {}", report.verdict.as_str()));
        table
    });
    let busy = too_busy(&report.runs).map(|why| Table { remarks: vec![format!("warning: {why}")], ..Table::default() });
    let changes = report.comparison.as_ref().map(changes);
    let tables = [Some(scenarios(report)), busy, Some(modes(&report.runs)), restore, changes];
    tables.iter().flatten().filter(|table| !table.is_empty()).map(Table::text).collect::<Vec<_>>().join("\n\n")
}

/// Returns the table of all scenarios but `modes` and `restore`.
pub(crate) fn scenarios(report: &DrillReport) -> Table {
    let faults: Vec<&RunReport> = report.runs.iter().filter(|r| r.costs.is_none()).collect();
    let mut table = if !report.linked_runs.is_empty() {
        linked_runs(&report.linked_runs)
    } else if !report.strategies.is_empty() {
        strategies(&report.strategies)
    } else {
        runs(&faults)
    };
    let out = &mut table.remarks;
    out.extend(report.skipped.iter().map(|s| format!("{} is skipped: {}", s.scenario, s.why)));
    out.extend(faults.iter().flat_map(|r| remarks(r)));
    if let Some(store) = &report.store {
        let mut users: Vec<_> = faults.iter().filter(|r| r.uses_store).map(|r| r.scenario).collect();
        users.dedup();
        let endpoint = store.endpoint.as_ref().map(|endpoint| format!(" at {endpoint}")).unwrap_or_default();
        let users = users.join(" and ");
        let url = &store.url;
        let lookup = store.latency_ms;
        let upload = store.upload_latency_ms;
        out.push(format!(
            "{users} archived to {url}{endpoint}, where a lookup takes {lookup:.1} ms and a small upload {upload:.1} ms"
        ));
        out.extend(store.left_behind.iter().map(|left| format!("warning: {left}")));
    } else if faults.iter().any(|r| r.scenario == Scenario::RegionLoss.as_str()) && report.strategies.is_empty() {
        out.push(
            "the bucket was a directory on this machine; --scratch-repository URL measures your object storage"
                .to_owned(),
        );
    }
    for s in report.summary.iter().filter(|s| s.faults > 1 && faults.iter().any(|r| r.scenario == s.scenario)) {
        let name = s.scenario;
        let mode = &s.mode;
        let faults = s.faults;
        if let (Some(median), Some(max)) = (s.first_write_median_s, s.first_write_max_s) {
            out.push(format!(
                "{name} {mode}: {faults} faults, first write after {median:.2} s (median), {max:.2} s (maximum)"
            ));
        }
    }
    table
}

pub(super) fn at_risk(r: &RunReport) -> String {
    r.writes_at_risk.map_or_else(|| "-".to_owned(), |n| n.to_string())
}

/// Explains the column `at risk`, and names the scenarios whose lack of a loss proves little.
pub(super) fn risk_notes(runs: &[&RunReport]) -> Vec<String> {
    let mut names: Vec<_> = runs.iter().filter(|r| r.mainly_measures_time()).map(|r| r.scenario).collect();
    names.dedup();
    let mainly_time = format!(
        "In {}, the drill mainly measures time, because the fault can hardly lose a write. `mainstay drill run modes` shows what each mode loses.",
        names.join(", ")
    );
    let column = runs.iter().any(|r| r.writes_at_risk.is_some()).then(|| AT_RISK.to_owned());
    column.into_iter().chain((!names.is_empty()).then_some(mainly_time)).collect()
}

/// Returns what is unusual about a run, and why it has not passed.
fn remarks(r: &RunReport) -> Vec<String> {
    let gap = r.longer_pause_s().or(r.rto.longest_gap_after_s.filter(|s| *s >= NOTABLE_GAP_S));
    let gap = gap.map(|s| format!("apart from the recovery, no write was acknowledged for {s:.2} s"));
    let sabotage = r.sabotage.map(|s| format!("sabotage was on ({s:?})"));
    let later = r.later_writes.map(|n| {
        format!(
            "the restored node lacks the {} after the mistake; `mainstay undo --write` would keep them",
            counted(n, "write")
        )
    });
    let lag = r.worst_lag_s.map(|s| format!("a fault at the very end of an upload could lose about {s:.2} s"));
    let all =
        gap.into_iter().chain(lag).chain(later).chain(r.results.iter().chain(&r.reasons).cloned()).chain(sabotage);
    all.map(|why| format!("{} {} seed {}: {why}", r.scenario, r.mode, r.seed)).collect()
}

/// Returns the number of lost writes, and in parentheses those that the recovery gives up by design.
fn lost_writes(r: &RunReport) -> String {
    let later = r.later_writes.map(|n| format!(" (+{n} later)"));
    let undone = r.undone_writes().map(|n| format!(" (+{n} undone)"));
    format!("{}{}", r.rpo.writes, later.or(undone).unwrap_or_default())
}

fn runs(runs: &[&RunReport]) -> Table {
    let head = &[
        "scenario",
        "mode",
        "seed",
        "acked",
        "at risk",
        "lost writes",
        "lost time",
        "first read",
        "first write",
        "outage",
        "re-protected",
        "verdict",
    ];
    let row = |r: &&RunReport| {
        vec![
            r.scenario.to_owned(),
            r.mode.clone(),
            r.seed.to_string(),
            r.acked.to_string(),
            at_risk(r),
            lost_writes(r),
            lost_time(r.rpo.seconds, r.rpo.is_lower_bound),
            seconds(r.rto.first_read_s),
            seconds(r.rto.first_write_s),
            seconds(r.outage_s),
            seconds(r.rto.reprotected_s),
            r.verdict.as_str().to_owned(),
        ]
    };
    let meaning = format!("{OUTAGE} At RE-PROTECTED, all copies have caught up.");
    let remarks = (!runs.is_empty()).then_some(meaning).into_iter().chain(risk_notes(runs)).collect();
    Table { head, rows: runs.iter().map(row).collect(), remarks }
}

/// Returns the warning that belongs above the comparison of the modes, if the machine was too busy for it.
pub(crate) fn too_busy(runs: &[RunReport]) -> Option<String> {
    let reasons: Vec<_> = runs.iter().filter_map(|r| Some(r.costs.as_ref()?.too_busy.as_deref())).collect();
    crate::busy::warning(&reasons)
}

/// Returns the comparison of the replication modes, with a row for each run.
pub(crate) fn modes(runs: &[RunReport]) -> Table {
    let runs: Vec<(&RunReport, &ModeCosts)> = runs.iter().filter_map(|r| Some((r, r.costs.as_ref()?))).collect();
    let Some((_, ModeCosts { near_ms, far_ms, slow_ms, held_back_ms, .. })) = runs.first() else {
        return Table::default();
    };
    let head = &[
        "mode",
        "median",
        "p99",
        "slow replica",
        "at risk",
        "lost writes",
        "lost time",
        "next write",
        "outage",
        "failover",
        "verdict",
    ];
    let ms = |latency: &Option<Latency>, of: fn(&Latency) -> f64| {
        latency.as_ref().map_or_else(|| "-".to_owned(), |l| format!("{:.1} ms", of(l)))
    };
    let row = |(r, costs): &(&RunReport, &ModeCosts)| {
        vec![
            r.mode.clone(),
            ms(&costs.latency, |l| l.p50_ms),
            ms(&costs.latency, |l| l.p99_ms),
            ms(&costs.latency_with_slow_replica, |l| l.p50_ms),
            at_risk(r),
            r.rpo.writes.to_string(),
            lost_time(r.rpo.seconds, r.rpo.is_lower_bound),
            seconds(r.rto.first_write_s),
            seconds(r.outage_s),
            if costs.needs_operator { "manual" } else { "automatic" }.to_owned(),
            r.verdict.as_str().to_owned(),
        ]
    };
    let mut notes = vec![
        format!("Write latency with one replica {near_ms} ms away (round trip), and the rest {far_ms} ms."),
        format!("SLOW REPLICA is the median while the near one is {slow_ms} ms away."),
        format!(
            "In every mode, the network holds back the primary's data for at least {held_back_ms} ms; then it is destroyed with its disk."
        ),
        "NEXT WRITE includes that time, and so does OUTAGE, which ends when the full rate is back.".to_owned(),
        "For a manual failover, add the time that a person needs.".to_owned(),
        AT_RISK.to_owned(),
    ];
    notes.extend(runs.iter().flat_map(|(r, _)| remarks(r)));
    Table { head, rows: runs.iter().map(row).collect(), remarks: notes }
}

/// Returns the measurements of a restore of real backups.
pub(crate) fn restore(r: &RestoreReport) -> Table {
    let checked = |name: &str, c: ObjectiveCheck| {
        let objective = c.objective_s.map_or_else(|| "none".to_owned(), |s| format!("{s} s"));
        vec![name.to_owned(), seconds(c.measured_s), objective, met(c.is_met).to_owned()]
    };
    let time = |name: &str, s| vec![name.to_owned(), seconds(s), String::new(), String::new()];
    let remarks = vec![format!("repository: {}", r.repository)];
    let mut table = Table { head: &["measure", "measured", "objective", "result"], rows: Vec::new(), remarks };
    if let (Some(timeline), Some(lsn), Some(at)) = (&r.timeline, r.lsn, &r.commit_time) {
        let age = "age of the newest write";
        table.rows = match r.rpo_basis {
            RpoBasis::Cluster => vec![checked("oldest missing write (RPO)", r.rpo), time(age, r.age_s)],
            RpoBasis::FailedAt => vec![checked("its age at the failure (RPO)", r.rpo), time(age, r.age_s)],
            RpoBasis::Age => vec![checked(age, r.rpo)],
        };
        table.rows.reverse();
        table.rows.extend([
            time("files restored", r.restored_s),
            time("first read", r.first_read_s),
            checked("first write (RTO)", r.rto),
            time("all keys read", r.all_read_s),
        ]);
        let keys = r.keys.map(|n| format!("keys: {n}, ")).unwrap_or_default();
        let bytes = size::bytes(r.fetched_bytes.unwrap_or(0));
        let records = r.replayed_records.unwrap_or(0);
        table.remarks.push(format!("restored timeline {timeline} to LSN {lsn} ({at})"));
        table.remarks.push(format!("{keys}fetched: {bytes}, replayed records: {records}"));
        table.remarks.push(ONE_NODE.to_owned());
    }
    let ahead =
        |s| format!("the cluster's time was {s:.1} s ahead of the repository's clock, so the age includes that");
    table.remarks.extend(r.time_ahead_s.map(ahead));
    if r.rpo_basis == RpoBasis::Age && r.lsn.is_some() {
        table.remarks.push(
            "no running cluster at --endpoints has said what is missing, so the age stands in for the RPO".to_owned(),
        );
    } else if r.rpo_basis == RpoBasis::Cluster && !r.is_recorded {
        table.remarks.push("the cluster has not recorded this drill, which takes the role backup".to_owned());
    }
    if r.is_recorded && r.is_only_listed {
        let why = "it has not restored the cluster's first repository at that URL";
        table.remarks.push(format!("the cluster's report lists this drill, but does not count it: {why}"));
    }
    table.remarks.extend(r.kept.iter().map(|dir| format!("kept: {}", dir.display())));
    table.remarks.extend(r.reasons.iter().cloned());
    table
}

/// Returns what has become better or worse.
pub(crate) fn changes(c: &ReportComparison) -> Table {
    let rows = c.changes.iter().map(|c| {
        let change = if c.is_better { "better" } else { "worse" };
        [c.scenario.as_str(), c.measure, &c.old, &c.new, change].map(str::to_owned).to_vec()
    });
    let better = c.changes.iter().filter(|c| c.is_better).count();
    let mut remarks = vec![format!(
        "compared with {} of {}: {better} better, {} worse, {} about the same",
        c.old_version,
        to_the_second(&c.old_begun),
        c.changes.len() - better,
        c.unchanged
    )];
    if !c.unmatched.is_empty() {
        remarks.push(format!("in only one of the reports: {}", c.unmatched.join("; ")));
    }
    if !c.other_conditions.is_empty() {
        remarks.push(format!("the drills ran under different conditions: {}", c.other_conditions.join(", ")));
    }
    Table { head: &["scenario", "measure", "before", "now", "change"], rows: rows.collect(), remarks }
}

fn linked_runs(runs: &[LinkedReport]) -> Table {
    let dash = || "-".to_owned();
    let tail = |t: Option<LastWrites>| t.map_or_else(dash, |t| format!("{:.2} s, {}", t.seconds, t.writes));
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
    let head = &[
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
    let reasons = runs
        .iter()
        .flat_map(|r| r.reasons.iter().map(move |why| format!("{} {} seed {}: {why}", r.scenario, r.mode, r.seed)));
    let meaning = "PROMISED is what status said that the other cluster would miss, in seconds and writes. MISSED is what it did miss, \
                   and in parentheses the writes after that status. LOST counts the writes that neither cluster has at the end.";
    Table { head, rows: runs.iter().map(row).collect(), remarks: reasons.chain([meaning.to_owned()]).collect() }
}

fn strategies(strategies: &[StrategySummary]) -> Table {
    let head = &[
        "strategy",
        "runs",
        "lost writes",
        "lost time",
        "first write",
        "outage",
        "copies",
        "elsewhere",
        "running",
        "verdict",
    ];
    let row = |s: &StrategySummary| {
        let copies = |count: fn(CopyCounts) -> usize| s.copies.map_or_else(|| "-".to_owned(), |c| count(c).to_string());
        vec![
            s.strategy.to_owned(),
            s.runs.to_string(),
            s.lost_writes.to_string(),
            lost_time(s.lost_s, s.is_lower_bound),
            seconds(s.first_write_s),
            seconds(s.outage_s),
            copies(|c| c.all),
            copies(|c| c.elsewhere),
            copies(|c| c.running_elsewhere),
            s.verdict.as_str().to_owned(),
        ]
    };
    let remarks = [
        "The worst run of each. COPIES counts disks and the bucket, ELSEWHERE those outside the lost region, RUNNING the nodes there.",
        "All regions are on this machine. Add the time to decide, to get machines, and to cross your network.",
    ];
    Table { head, rows: strategies.iter().map(row).collect(), remarks: remarks.map(str::to_owned).to_vec() }
}
