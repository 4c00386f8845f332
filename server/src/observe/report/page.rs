//! The report as a page, and its verdict as text.

use mainstay_backup::evidence::objectives::Entry;
use mainstay_backup::evidence::recovery::Achieved;
use mainstay_drill::page::chart::{BLUE, GRAY, PINK, RED, legend};
use mainstay_drill::page::{Table, card, met, page};
use mainstay_status::events::Kind;
use mainstay_status::format::size::{millis, millis_up};
use mainstay_status::format::time::utc_seconds;
use mainstay_status::period::{MEASURED_MIN, Outcome, Period, is};
use mainstay_status::recovery::Described;
use maud::{Markup, html};

use super::Report;
use super::chart::{self, Point};

/// How each figure is measured.
const METHODS: [(&str, &str); 6] = [
    (
        "lag of the archive",
        "The age of the oldest committed write that the repository lacks. The primary measures it each second, and keeps the highest \
         value of every five minutes. A time in which nothing could be restored misses both objectives.",
    ),
    (
        "predicted restore",
        "The time to download the newest base backup and to replay the log after it, at the speed of a daily sample. It leaves out the \
         time to decide, to get a machine and to start a node.",
    ),
    (
        "test restore",
        "The cluster restores its newest backup by itself, at a limited rate. So its time is shown, but not compared with the objective.",
    ),
    (
        "drill",
        "`mainstay drill run restore` restores the backups at full speed, and writes to a node on the result. It is listed if it could \
         reach the cluster.",
    ),
    (
        "RPO of a recovery",
        "From the last write that was kept until the failure. Without --failed-at, it counts until the recovery began, and is an upper \
         bound. An idle cluster archives a record only every 30 s, so the figure can be that much too high. Lost writes are counted in \
         the old archive and on nodes that have returned; there may be more.",
    ),
    (
        "RTO of a recovery",
        "From the failure until the first acknowledged write. Without --failed-at, it counts from the last sign of life, and is an upper \
         bound. It misses the objective only if the node provably accepted writes too late.",
    ),
];

/// Formats a share. Only all and nothing are shown as 100 % and 0 %.
fn percent(share: f64) -> String {
    match share * 100.0 {
        p if p > 0.0 && p < 0.01 => "less than 0.01 %".to_owned(),
        p if p > 99.99 && p < 100.0 => "more than 99.99 %".to_owned(),
        p => format!("{} %", format!("{p:.2}").trim_end_matches('0').trim_end_matches('.')),
    }
}

fn worst(o: &Outcome) -> String {
    match o.worst_ms {
        _ if o.unrestorable_ms > 0 => format!("nothing restorable for {}", millis_up(o.unrestorable_ms)),
        Some(ms) if o.worst_is_upper_bound => format!("at most {}", millis_up(ms)),
        Some(ms) => millis_up(ms),
        None => "not measured".to_owned(),
    }
}

fn objective(o: &Outcome) -> String {
    o.objective_ms.map_or_else(|| "none".to_owned(), millis)
}

fn outcome_card(title: &str, o: &Outcome, monitored: &str) -> Markup {
    let source = o.worst_source.filter(|_| o.unrestorable_ms == 0).map(|source| match source {
        "monitoring" => format!("The worst value is {monitored}. "),
        source => format!("The worst value is that of a {source}. "),
    });
    let [met, missed, unknown] = [o.met_share, o.missed_share, o.unknown_share].map(percent);
    let why = if o.reasons.is_empty() { String::new() } else { format!(" Why: {}.", o.reasons.join("; ")) };
    let source = source.unwrap_or_default();
    let note = format!("{source}Met in {met} of the period, missed in {missed}, unknown in {unknown}.{why}");
    let note = note.replace(" %", "\u{a0}%");
    card(title, &worst(o), &objective(o), o.is_met, &note)
}

/// Returns a table of events. `figure` gives the cell between the time and the text.
fn events(head: &'static [&'static str], entries: &[Entry], figure: impl Fn(&Entry) -> String) -> Markup {
    let rows = entries.iter().map(|e| vec![utc_seconds(e.time_us), figure(e), e.text.clone()]).collect();
    let remarks = entries.is_empty().then(|| "None is recorded.".to_owned());
    Table { head, rows, remarks: remarks.into_iter().collect() }.html()
}

fn list<'a>(lines: impl IntoIterator<Item = (&'a str, String)>) -> Markup {
    html! { dl { @for (name, value) in lines { dt { (name) } dd { (value) } } } }
}

fn points(period: &Period, tested: fn(&Entry) -> Option<u64>, achieved: fn(&Described) -> Achieved) -> Vec<Point> {
    let tests = period.tests.iter().filter_map(|entry| Some((entry.time_us, tested(entry)?, false)));
    let recoveries =
        period.recoveries.iter().filter_map(|r| Some((r.record.began_us, achieved(r).ms?, achieved(r).is_upper_bound)));
    tests.chain(recoveries).collect()
}

fn sources(report: &Report) -> String {
    let nodes: Vec<_> =
        report.nodes.iter().map(|node| format!("node {} (version {})", node.id, node.version)).collect();
    match nodes.is_empty() {
        true => "only the repository, which lacks up to the last hour of the history; no node of this cluster answered"
            .to_owned(),
        false => format!("the repository, and {}", nodes.join(", ")),
    }
}

pub(super) fn html(report: &Report) -> anyhow::Result<String> {
    let p = &report.period;
    let period = format!("{} to {}", utc_seconds(p.from_us), utc_seconds(p.to_us));
    let keys = |name| legend([(name, BLUE), ("objective", RED), ("missed", PINK), ("not measured", GRAY)]);
    let has_failed = |e: &Entry| is(e, &[Kind::TestRestoreFailed, Kind::DrillFailed]);
    let verdict = format!(
        "Missed if any measurement was above the objective. Met if at least {} of the period was measured, no test failed, and every \
         recovery is known to have met it. Otherwise unknown. A primary measures only while it runs.",
        percent(MEASURED_MIN)
    );
    let body = html! {
        .objectives {
            (outcome_card("RPO: how much could be lost?", &p.rpo, "a lag of the archive"))
            (outcome_card("RTO: how long would a recovery take?", &p.rto, "a prediction"))
        }
        @for problem in &report.problems { p.fail { "The report is incomplete: " (problem) } }
        section {
            h2 { "Lag of the archive" }
            (keys("highest lag"))
            (chart::draw(p, |span| &span.rpo, &points(p, |entry| entry.rpo_ms, |r| r.rpo))?)
            p.note { "A dot is the loss of a drill or a recovery, and a ring is an upper bound." }
        }
        section {
            h2 { "Time of a restore" }
            (keys("predicted"))
            (chart::draw(p, |span| &span.rto, &points(p, |entry| entry.rto_ms, |r| r.rto))?)
            p.note { "A dot is the measured time of a test restore, a drill or a recovery, and a ring is an upper bound." }
        }
        h2 { "Recoveries" }
        @if p.recoveries.is_empty() { p.note { "None is recorded." } }
        @for r in &p.recoveries { section { h3 { (utc_seconds(r.record.began_us)) ": " (r.what()) } (list(r.lines())) } }
        h2 { "Failovers" }
        (events(&["time", "without writes", "what happened"], &p.failovers, |e| {
            e.rto_ms.map_or_else(|| "-".to_owned(), |ms| format!("at most {}", millis_up(ms)))
        }))
        h2 { "Test restores and drills of the backups" }
        (events(&["time", "restore", "what happened"], &p.tests, |e| if has_failed(e) { "fail" } else { "pass" }.to_owned()))
        h2 { "Failed backups" }
        (events(&["time", "node", "what happened"], &p.failed_backups, |e| e.node.to_string()))
        h2 { "About this report" }
        (list([
            ("cluster", report.cluster.clone()),
            ("repository", report.repository.clone()),
            ("period", period.clone()),
            ("version", format!("Mainstay {}", report.version)),
            ("sources", sources(report)),
        ]))
        h2 { "How each figure is measured" }
        (list([("verdict", verdict)].into_iter().chain(METHODS.map(|(name, text)| (name, text.replace('`', ""))))))
    };
    Ok(page("Mainstay recovery objectives", report.verdict, &format!("{period}, {}", report.repository), &body))
}

pub(super) fn text(report: &Report) -> String {
    let p = &report.period;
    let row = |(name, o): (&str, &Outcome)| {
        let shares = [o.met_share, o.missed_share, o.unknown_share].map(percent);
        [&[name.to_owned(), objective(o), worst(o)][..], &shares, &[met(o.is_met).to_owned()]].concat()
    };
    let outcomes = [("RPO", &p.rpo), ("RTO", &p.rto)];
    let reasons = outcomes
        .iter()
        .filter(|(_, o)| !o.reasons.is_empty())
        .map(|(name, o)| format!("{name}: {}", o.reasons.join("; ")));
    let recoveries = p.recoveries.iter().map(|r| format!("{}: {}", utc_seconds(r.record.began_us), r.text));
    let problems = report.problems.iter().map(|problem| format!("warning: {problem}"));
    let remarks = reasons.chain(recoveries).chain(problems).chain([format!("sources: {}", sources(report))]).collect();
    let head = &["for", "objective", "worst", "met", "missed", "unknown", "verdict"];
    Table { head, rows: outcomes.map(row).into(), remarks }.text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_never_rounded_to_all_or_nothing() {
        let shown = [0.0, 0.000_001, 0.125, 0.999_999, 1.0].map(percent);
        assert_eq!(shown, ["0 %", "less than 0.01 %", "12.5 %", "more than 99.99 %", "100 %"]);
    }
}
