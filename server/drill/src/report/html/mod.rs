//! `report.html`: the result of a drill for people. It must not call an objective met that the drill has not checked.

mod charts;

use mainstay_status::format::plural::counted;
use mainstay_status::format::size;
use maud::{Markup, html};

use super::table::{self, seconds, to_the_second};
use crate::linked::report::{LastWrites, LinkedReport};
use crate::live::chaos::ChaosReport;
use crate::page::chart::{BLUE, RED, legend};
use crate::page::{Table, card, met, page, with_code};
use crate::report::{Dataset, DrillReport, RecoveryStep, RunReport};
use crate::restore::{ObjectiveCheck, RestoreReport, RpoBasis};
use crate::{AllowedLoss, Scenario, Verdict, linked};

const TITLE: &str = "Mainstay recovery drill";
const RPO: &str = "RPO: how much was lost?";
const RTO: &str = "RTO: how long until service was back?";
const PAGE_CACHE: &str = "A kill is not a power failure. The operating system keeps its page cache, so even data that a node has not \
     synced survives. The drill cannot show whether your disks keep what was synced.";
const TIME_TO_NOTICE: &str = "The drill begins a restore at once. Add the time that you need to notice the disaster, to decide, and to get new machines.";
/// Maximum number of events that are listed for a run. `report.json` has all.
const EVENTS_MAX: usize = 60;

/// Returns the page of a drill on scratch clusters, or of a restore.
pub fn drill(report: &DrillReport) -> anyhow::Result<String> {
    let host = &report.host;
    let build = if host.debug_build { ", without optimization" } else { "" };
    let about = format!(
        "Begun at {} with Mainstay {}{build}, on {} ({}, {}): {}.",
        to_the_second(&report.begun),
        report.version,
        host.os,
        host.architecture,
        counted(host.cpus, "processor"),
        host.note
    );
    let modes = table::modes(&report.runs);
    let scenarios = table::scenarios(report);
    let body = html! {
        @if let Some(restore) = &report.restore { (restored(restore)) }
        @if !report.runs.is_empty() { p { (data_size(&report.runs)) } (objectives(&report.runs)) (method()) }
        @if !report.linked_runs.is_empty() { (linked_objectives(&report.linked_runs)) p { (PAGE_CACHE) } }
        @if let Some(comparison) = &report.comparison {
            h2 { "Changes since the earlier drill" }
            (table::changes(comparison).html())
        }
        @if !modes.is_empty() {
            section {
                h2 { "Replication modes: latency against loss" }
                @if let Some(why) = table::too_busy(&report.runs) { p.warning { (why) } }
                (legend([("dot: healthy replicas", BLUE), ("ring: the near replica is slow", RED)]))
                (charts::modes(&report.runs)?)
                (modes.html())
            }
        }
        @if !scenarios.is_empty() { h2 { "Scenarios" } (scenarios.html()) }
        @if !report.runs.is_empty() || !report.linked_runs.is_empty() {
            h2 { "Timelines" }
            (legend([("acknowledged writes, up to twice the load", BLUE), ("fault", RED)].into_iter().chain(charts::PHASES)))
        }
        @for run in &report.runs { (timeline(run)?) }
        @for run in &report.linked_runs { (linked_timeline(run)?) }
    };
    Ok(page(TITLE, report.verdict.as_str(), &about, &body))
}

/// Returns the page of `chaos`.
pub fn chaos(report: &ChaosReport, faults: &Table, rto_seconds: f64) -> String {
    let lost = report.measured.counts.lost;
    let gap = report.measured.longest_gap_s;
    let judge = |is_kept: bool| if is_kept { (report.verdict == Verdict::Pass).then_some(true) } else { Some(false) };
    let body = html! {
        .objectives {
            (card(RPO, &counted(lost, "write"), "no loss", judge(lost == 0), "Acknowledged writes that were missing."))
            (card(RTO, &seconds(Some(gap)), &format!("{rto_seconds} s"), judge(gap <= rto_seconds), "The longest time without an acknowledged write."))
        }
        h2 { "Faults" }
        (faults.html())
    };
    let about = format!(
        "Begun at {} on the cluster {}, in mode {}.",
        to_the_second(&report.measured.begun),
        report.cluster,
        report.mode
    );
    page(TITLE, report.verdict.as_str(), &about, &body)
}

fn restored(report: &RestoreReport) -> Markup {
    let card = |title, check: ObjectiveCheck, note| {
        // The stored objectives are in the backups, so a failed restore does not know them.
        let has_failed = report.lsn.is_none();
        let objective = check
            .objective_s
            .map_or_else(|| if has_failed { "not known" } else { "none" }.to_owned(), |s| format!("{s} s"));
        let measured = if has_failed { "the restore failed".to_owned() } else { seconds(check.measured_s) };
        card(title, &measured, &objective, if has_failed { Some(false) } else { check.is_met }, note)
    };
    let (title, note) = match report.rpo_basis {
        RpoBasis::Cluster => {
            ("RPO: how much would be lost?", "The age of the oldest write that the cluster has and the restore lacks.")
        }
        RpoBasis::FailedAt => {
            ("RPO: how much would be lost?", "The age of the newest restorable write when the cluster failed.")
        }
        RpoBasis::Age => (
            "How old is the newest write?",
            "No running cluster has said what is missing, so this is compared with the RPO.",
        ),
    };
    html! {
        @if let Some((keys, bytes)) = report.keys.zip(report.fetched_bytes) {
            p { "The drill fetched " (size::bytes(bytes)) ", and restored " (counted(keys, "key")) "." }
        }
        .objectives {
            (card(title, report.rpo, note))
            (card(RTO, report.rto, "From the start of the restore until one node had served a read and a write."))
        }
        p { (TIME_TO_NOTICE) }
        h2 { "Restore from the repository" }
        (table::restore(report).html())
        (steps(&report.steps))
    }
}

/// Returns whether a run met an objective. A run that could not measure everything can miss one, but proves none.
fn judge(run: &RunReport, is_kept: bool) -> Option<bool> {
    if is_kept { (run.verdict != Verdict::Partial).then_some(true) } else { Some(false) }
}

fn meets_rpo(run: &RunReport) -> Option<bool> {
    let is_tail = run.prefix_rule_holds && run.keeps_bound && run.rpo.after_fault == 0;
    let is_proven = run.objectives.rpo_doubts(&run.rpo, run.writes_at_risk, run.worst_lag_s).is_empty();
    judge(run, run.objectives.meets_rpo(&run.rpo) && is_tail).filter(|is_met| !is_met || is_proven)
}

fn meets_rto(run: &RunReport) -> Option<bool> {
    judge(run, run.objectives.meets_rto(run.outage_s))
}

/// Says how much data the runs had, because the time of a restore depends on it.
fn data_size(runs: &[RunReport]) -> String {
    let most = |of: fn(&Dataset) -> u64| runs.iter().map(|r| of(&r.dataset)).max().unwrap_or(0);
    format!(
        "Each scratch cluster started with {}, and ended with at most {} of keys and values. More data takes longer to restore.",
        counted(most(|d| d.records), "record"),
        size::bytes(most(|d| d.bytes_found))
    )
}

/// Returns a name that no other run has.
fn name(run: &RunReport, all: &[RunReport]) -> String {
    let is_repeated = all.iter().any(|r| (r.scenario, &r.mode) == (run.scenario, &run.mode) && r.seed != run.seed);
    let seed = if is_repeated { format!(", seed {}", run.seed) } else { String::new() };
    format!("{}: {}{seed}", run.scenario, run.mode)
}

fn method() -> Markup {
    html! {
        h2 { "What the drill checks, and what it cannot see" }
        p {
            "The drill records each write in a ledger outside the cluster. Each write also stores a receipt, so its loss is noticed \
             even if its key was overwritten later. A run also fails on a wrong value, a stale read, or a restarted node that does \
             not catch up."
        }
        p { (PAGE_CACHE) }
        p { (TIME_TO_NOTICE) }
    }
}

fn rpo_objective(r: &RunReport) -> String {
    match r.objectives.allowed_loss {
        AllowedLoss::Nothing if r.later_writes.is_some() => "no loss before the mistake".to_owned(),
        AllowedLoss::Nothing if r.undo.is_some() => "no loss outside the undone range".to_owned(),
        AllowedLoss::Nothing => "no loss".to_owned(),
        AllowedLoss::Tail => {
            let bound = r.max_lag.as_ref().map(|bound| format!(", bound {bound}")).unwrap_or_default();
            format!("{} s{bound}", r.objectives.rpo_seconds)
        }
    }
}

fn loss(r: &RunReport) -> String {
    if r.rpo.writes > 0 {
        return r.rpo.to_string();
    }
    let later = r.later_writes.map(|n| format!("{} after the mistake", counted(n, "write")));
    let undone = r.undone_writes().map(|n| format!("{} in the undone range", counted(n, "good write")));
    later.or(undone).unwrap_or_else(|| "nothing".to_owned())
}

/// Returns the objectives beside the measurements: first the worst of all runs, then each run.
fn objectives(runs: &[RunReport]) -> Markup {
    let rto_objective = |r: &RunReport| format!("{} s", r.objectives.rto_seconds);
    let time = |r: &RunReport| {
        r.outage_s.map_or_else(
            || "not in time".to_owned(),
            |s| seconds(Some(s)) + if r.longer_pause_s().is_some() { " (a later pause)" } else { "" },
        )
    };
    let worst = |meets: fn(&RunReport) -> Option<bool>, figure: &dyn Fn(&RunReport) -> f64| {
        let rank = |r: &RunReport| [Some(true), None, Some(false)].iter().position(|is_met| *is_met == meets(r));
        runs.iter().max_by(|a, b| rank(a).cmp(&rank(b)).then(figure(a).total_cmp(&figure(b))))
    };
    let note = |r: &RunReport| {
        let doubt = r.reasons.first().filter(|_| r.verdict == Verdict::Partial);
        format!(
            "The worst run is {}.{}",
            name(r, runs),
            doubt.map(|why| format!(" It is partial: {why}.")).unwrap_or_default()
        )
    };
    let row = |r: &RunReport| {
        let judged = [met(meets_rpo(r)), met(meets_rto(r)), r.verdict.as_str()].map(str::to_owned);
        let [rpo, rto, verdict] = judged;
        vec![name(r, runs), table::at_risk(r), rpo_objective(r), loss(r), rpo, rto_objective(r), time(r), rto, verdict]
    };
    let table = Table {
        head: &[
            "run",
            "at risk",
            "RPO objective",
            "lost",
            "RPO result",
            "RTO objective",
            "outage",
            "RTO result",
            "verdict",
        ],
        rows: runs.iter().map(row).collect(),
        remarks: [table::OUTAGE.to_owned()].into_iter().chain(table::risk_notes(&Vec::from_iter(runs))).collect(),
    };
    html! {
        .objectives {
            @if let Some(r) = worst(meets_rpo, &|r| r.rpo.seconds + r.later_writes.map_or(0.0, |_| f64::EPSILON)) {
                (card(RPO, &loss(r), &rpo_objective(r), meets_rpo(r), &note(r)))
            }
            @if let Some(r) = worst(meets_rto, &|r| r.outage_s.unwrap_or(f64::INFINITY)) {
                (card(RTO, &time(r), &rto_objective(r), meets_rto(r), &note(r)))
            }
        }
        (table.html())
    }
}

/// Lists the steps of a recovery. They are rounded so that the printed times add up.
fn steps(steps: &[RecoveryStep]) -> Markup {
    let mut total_s = 0.0;
    let mut shown = 0.0;
    let text = |step: &RecoveryStep| {
        total_s += step.seconds;
        let hundredths = (total_s * 100.0).round();
        format!("{} {:.2} s", step.name, (hundredths - std::mem::replace(&mut shown, hundredths)) / 100.0)
    };
    let texts: Vec<_> = steps.iter().map(text).collect();
    html! { @if !texts.is_empty() { p.note { "Back after " (seconds(Some(shown / 100.0))) ": " (texts.join(", ")) "." } } }
}

fn explained(fault: &str, must_hold: &str) -> Markup {
    html! { p { "The fault: " (fault) "; what must hold: " (must_hold) "." } }
}

/// Returns the section of a run. A phone shows only its heading at first, if it has passed.
fn run_section(scenario: &str, mode: &str, seed: u64, verdict: Verdict, body: &Markup) -> Markup {
    let word = verdict.as_str();
    html! {
        details open[verdict != Verdict::Pass] {
            summary { h3 { (scenario) ", " (mode) ", seed " (seed) ": " span class=(word) { (word) } } }
            (body)
        }
    }
}

/// Returns the objectives of linked clusters. Their RPO is what `status` has promised.
fn linked_objectives(runs: &[LinkedReport]) -> Markup {
    let tail = |t: Option<LastWrites>| {
        t.map_or_else(|| "-".to_owned(), |t| format!("{:.2} s ({})", t.seconds, counted(t.writes, "write")))
    };
    let worst = |figure: fn(&LinkedReport) -> f64| {
        runs.iter().max_by(|a, b| a.verdict.cmp(&b.verdict).then(figure(a).total_cmp(&figure(b))))
    };
    // The reasons of a failed run say what it has missed.
    let is_met = |r: &LinkedReport| (r.verdict == Verdict::Pass).then_some(true);
    html! {
        .objectives {
            @if let Some(r) = worst(|r| r.missed.map_or(0.0, |t| t.seconds)) {
                @let note = format!("The worst run: {}. The objective is what status had promised.", r.scenario);
                (card("RPO: how much did the other region miss?", &tail(r.missed), &tail(r.promised), is_met(r), &note))
            }
            @if let Some(r) = worst(|r| r.first_write_s.unwrap_or(0.0)).filter(|r| r.first_write_s.is_some()) {
                @let note = format!("The worst run: {}. Until a client of the lost region had written to the other one.", r.scenario);
                @let is_met = is_met(r).and(r.first_write_s.map(|s| s <= r.rto_seconds));
                (card(RTO, &seconds(r.first_write_s), &format!("{} s", r.rto_seconds), is_met, &note))
            }
        }
    }
}

fn linked_timeline(run: &LinkedReport) -> anyhow::Result<Markup> {
    let fault = run.fault_at_s.map(|at_s| charts::ChartFault {
        at_s,
        lengths_s: [run.first_write_s, None, run.converged_at_s.map(|end| end - at_s)],
    });
    let end = run.series.last().map_or(0.0, |step| step.at_s).max(run.converged_at_s.or(run.fault_at_s).unwrap_or(0.0))
        + 0.25;
    let body = html! {
        @for [_, fault, must_hold] in linked::LIST.iter().filter(|[name, ..]| *name == run.scenario) { (explained(fault, must_hold)) }
        p.note { "The writes of both regions together." }
        (charts::timeline(&run.series, end, run.writes_per_second, fault.as_slice())?)
    };
    Ok(run_section(run.scenario, &run.mode, run.seed, run.verdict, &body))
}

fn timeline(run: &RunReport) -> anyhow::Result<Markup> {
    let lengths = run.clocks().into_iter().map(|rto| [rto.first_write_s, rto.sustained_s, rto.reprotected_s]);
    let faults: Vec<_> = run
        .faults_at_s
        .iter()
        .copied()
        .zip(lengths)
        .map(|(at_s, lengths_s)| charts::ChartFault { at_s, lengths_s })
        .collect();
    let origin = run.faults_at_s.first().copied().unwrap_or(0.0);
    let end = run.timeline.last().map_or(1.0, |event| event.at_s);
    let body = html! {
        @if let Some(description) = Scenario::named(run.scenario).map(Scenario::description) { (explained(description.fault, description.must_hold)) }
        p.note {
            (counted(run.nodes, "node")) ", " (counted(run.dataset.records, "record")) ", "
            (counted(run.load.clients, "client")) ", " (counted(run.load.writes_per_second, "write")) " per second."
            @if !run.rto.basis.is_empty() { " Times count " (run.rto.basis) "." }
        }
        @for reason in &run.reasons { p.fail { (with_code(reason)) } }
        (charts::timeline(&run.series, end, run.load.writes_per_second, &faults)?)
        (steps(&run.steps))
        ul.events {
            @for event in run.timeline.iter().take(EVENTS_MAX) { li { b { (seconds(Some(event.at_s - origin))) } (event.event) } }
            @if run.timeline.len() > EVENTS_MAX { li { "report.json has the later events" } }
        }
    };
    Ok(run_section(run.scenario, &run.mode, run.seed, run.verdict, &body))
}
