//! The report as a page, and its verdict as text.

use mainstay_backup::evidence::objectives::ReportEvent;
use mainstay_backup::evidence::recovery::AchievedObjective;
use mainstay_drill::page::chart::{BLUE, GRAY, PINK, RED, legend};
use mainstay_drill::page::{Table, card, met, page, with_code};
use mainstay_status::events::Kind;
use mainstay_status::format::plural::counted;
use mainstay_status::format::size::{bytes, millis, millis_up};
use mainstay_status::format::time::utc_seconds;
use mainstay_status::period::{ObjectiveOutcome, PeriodReport, PeriodRequest, is};
use mainstay_status::prediction::about;
use mainstay_status::recovery::RecoverySummary;
use maud::{Markup, html};

use super::Report;
use super::chart::{self, ChartPoint};

/// Where each figure comes from.
const METHODS: [(&str, &str); 9] = [
    (
        "verdict",
        "An objective is met if there is evidence for that at every moment of the period. It is missed if there is evidence against it \
         at any moment. Otherwise it is unknown. If an objective was changed, each time is judged by the one that applied then.",
    ),
    (
        "exposure",
        "The age of the oldest acknowledged write that no restore could return. The cluster records it for each upload to the \
         repository, by its own clock. If a node has failed before it stored its records, the times at which the repository received \
         the log give an upper bound. A hole in the evidence meets the objective only if the exposure at its start plus its whole \
         length is below the objective, and the repository could be restored on both sides.",
    ),
    (
        "predicted recovery",
        "The time from the start of a restore until the cluster, with all its nodes, commits a write. One node downloads the newest base \
         backup and replays the log after it, at the speed of a sample that the cluster restores each day. The start of the nodes is \
         added, and so is the transfer of the data that the other nodes cannot read in the repository. The time to decide and to get \
         machines is left out. Releases before 0.9.0 predicted only the restore of one node.",
    ),
    (
        "damage",
        "Every 30 minutes, the cluster checks that its repository has all files of a restore. A time in which the \
         repository could not be restored misses both objectives. The time between the last good check and the discovery of damage is \
         unknown. If the cluster could not use the repository for longer than the RTO, that objective is unknown, too.",
    ),
    (
        "test restore",
        "The cluster restores its newest backup by itself, on one node and at a limited rate. So its time is shown, but not compared \
         with the objective.",
    ),
    (
        "drill",
        "An operator restores one node from the backups at full speed, and writes to it. A drill of another repository, or one that \
         could not start, is listed but does not count.",
    ),
    (
        "RPO of a recovery",
        "From the last write that was kept until the failure. Only an operator knows the time of a failure. If none has typed it, the \
         figure is an upper bound. Lost writes are counted in the old archive and on nodes that have returned; there may be more.",
    ),
    (
        "RTO of a recovery",
        "From the failure until the new cluster has replaced the old one, accepts writes, and has no suspended users. If no operator has \
         typed the time of the failure, it counts from the last sign of life. Several tries count as one outage.",
    ),
    (
        "LSN and timeline",
        "An LSN is the running number of a write. A timeline is one history of the data, and each recovery begins a new one.",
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

fn worst(o: &ObjectiveOutcome) -> String {
    match o.worst_ms {
        _ if o.unrestorable_ms > 0 => format!("nothing restorable for {}", millis_up(o.unrestorable_ms)),
        Some(ms) if o.worst_is_upper_bound => format!("at most {}", millis_up(ms)),
        Some(ms) if o.worst_is_lower_bound => format!("at least {}", millis(ms)),
        Some(ms) => millis_up(ms),
        None => "not measured".to_owned(),
    }
}

/// Formats the worst RTO. The milliseconds of a short prediction would mislead.
fn worst_rto(o: &ObjectiveOutcome) -> String {
    let is_prediction = o.worst_source == Some("monitoring") && o.unrestorable_ms == 0;
    o.worst_ms.filter(|ms| is_prediction && *ms < 1_000).map_or_else(|| worst(o), about)
}

fn objective(o: &ObjectiveOutcome) -> String {
    let earlier: Vec<_> = o.earlier_objectives_ms.iter().copied().map(millis).collect();
    let earlier = if earlier.is_empty() { String::new() } else { format!(" (earlier {})", earlier.join(", ")) };
    o.objective_ms.map_or_else(|| "none".to_owned(), millis) + &earlier
}

fn outcome_card(title: &str, o: &ObjectiveOutcome, worst: &str, monitored: &str) -> Markup {
    let source = o.worst_source.filter(|_| o.unrestorable_ms == 0).map(|source| match source {
        "monitoring" => format!("This is {monitored}. "),
        "recovery" if !o.worst_is_upper_bound && !o.worst_is_lower_bound => {
            "This worst case comes from a recovery. An operator has entered the time of the failure. ".to_owned()
        }
        "drill" => "This worst case comes from a drill, which restores one node. ".to_owned(),
        source => format!("This worst case comes from a {source}. "),
    });
    let [met, missed, unknown] = [o.met_share, o.missed_share, o.unknown_share].map(percent);
    let why = if o.reasons.is_empty() { String::new() } else { format!(" Why: {}.", o.reasons.join("; ")) };
    let source = source.unwrap_or_default();
    let note = format!("{source}Met in {met} of the period, missed in {missed}, unknown in {unknown}.{why}");
    let note = note.replace(" %", "\u{a0}%");
    card(title, worst, &objective(o), o.is_met, &note)
}

/// Returns a table of events, if there are any. `figure` gives the cell between the time and the text.
fn events(
    head: &'static [&'static str],
    entries: &[ReportEvent],
    figure: impl Fn(&ReportEvent) -> String,
) -> Option<Markup> {
    let rows = entries.iter().map(|e| vec![utc_seconds(e.time_us), figure(e), e.text.clone()]).collect();
    (!entries.is_empty()).then(|| Table { head, rows, remarks: Vec::new() }.html())
}

/// Returns a section for each kind of event that is recorded, and one sentence for all other kinds.
fn history(p: &PeriodReport) -> Markup {
    let pause = |e: &ReportEvent| e.rto_ms.map_or_else(|| "-".to_owned(), |ms| format!("at most {}", millis_up(ms)));
    let result = |e: &ReportEvent| match is(e, &[Kind::TestRestoreFailed, Kind::DrillFailed]) {
        _ if e.is_only_listed => "does not count".to_owned(),
        true => "fail".to_owned(),
        false => "pass".to_owned(),
    };
    let by_node = |entries| events(&["time", "node", "what happened"], entries, |e| e.node.to_string());
    let recoveries = html! {
        @for r in &p.recoveries { section { h3 { (utc_seconds(r.record.began_us)) ": " (r.what()) } (list(r.lines())) } }
    };
    let sections = [
        ("Recoveries", (!p.recoveries.is_empty()).then_some(recoveries)),
        ("Failovers and restarts", events(&["time", "without writes", "what happened"], &p.failovers, pause)),
        (
            "Test restores and drills of the backups",
            events(&["time", "restore of one node", "what happened"], &p.tests, result),
        ),
        ("Failed backups", by_node(&p.failed_backups)),
        ("Damage to the repositories", by_node(&p.losses_of_objects)),
    ];
    let empty: Vec<_> =
        sections.iter().filter(|(_, body)| body.is_none()).map(|(title, _)| title.to_lowercase()).collect();
    html! {
        @for (title, body) in &sections { @if let Some(body) = body { h2 { (title) } (body) } }
        @if !empty.is_empty() {
            h2 { "Nothing recorded" }
            p { "This period has no record of: " (empty.join("; ")) "." }
        }
    }
}

fn list<'a>(lines: impl IntoIterator<Item = (&'a str, String)>) -> Markup {
    html! { dl { @for (name, value) in lines { dt { (name) } dd { (with_code(&value)) } } } }
}

fn points(
    period: &PeriodReport,
    tested: fn(&ReportEvent) -> Option<u64>,
    achieved: fn(&RecoverySummary) -> AchievedObjective,
) -> Vec<ChartPoint> {
    let tests =
        period.tests.iter().filter(|entry| !entry.is_only_listed).filter_map(|entry| {
            tested(entry).map(|ms| ChartPoint { time_us: entry.time_us, ms, is_upper_bound: false })
        });
    let recoveries = period.recoveries.iter().filter_map(|recovery| {
        let AchievedObjective { ms, is_upper_bound, .. } = achieved(recovery);
        ms.map(|ms| ChartPoint { time_us: recovery.record.began_us, ms, is_upper_bound })
    });
    tests.chain(recoveries).collect()
}

fn sources(report: &Report) -> String {
    let nodes: Vec<_> =
        report.nodes.iter().map(|node| format!("node {} (version {})", node.id, node.version)).collect();
    match nodes.is_empty() {
        true => "only the repository; no node of this cluster answered".to_owned(),
        false => format!("the repository, and {}", nodes.join(", ")),
    }
}

pub(super) fn period(p: &PeriodReport) -> String {
    let why = if p.begins_with_backups { " (when the backups began)" } else { "" };
    format!("{}{why} to {}", utc_seconds(p.from_us), utc_seconds(p.to_us))
}

/// Warns if the period is more than a tenth shorter than the requested one, because the backups began later.
pub(super) fn short_period(p: &PeriodReport, request: PeriodRequest) -> Option<String> {
    const DAY_MS: u64 = 86_400_000;
    let length = |ms: u64| if ms < 2 * DAY_MS { millis(ms) } else { counted(ms / DAY_MS, "day") };
    let covered_ms = (p.to_us - p.from_us) / 1000;
    let requested_ms = (request.to_us - request.from_us) / 1000;
    (p.from_us.saturating_sub(request.from_us) / 1000 > requested_ms / 10).then(|| {
        format!(
            "This report covers only {} of the requested {}. It says nothing about the time before the backups began.",
            length(covered_ms),
            length(requested_ms)
        )
    })
}

/// Describes the backups at the time of the report.
fn backups(report: &Report) -> [(&'static str, String); 6] {
    let b = &report.backups;
    let unknown = || b.error.as_ref().map_or_else(|| "nothing".to_owned(), |error| format!("not known: {error}"));
    let gaps = if b.gaps > 0 { format!(", with gaps ({})", b.gaps) } else { String::new() };
    let unlisted =
        |us| format!("; before {}, only `mainstay backup verify` finds every lost log object", utc_seconds(us));
    let unlisted = b.gaps_since_us.map(unlisted).unwrap_or_default();
    let range = |(from, to)| format!("any moment from {} to {}{gaps}{unlisted}", utc_seconds(from), utc_seconds(to));
    let setting = |value: &Option<String>, off: &str| match value.as_deref() {
        None => "not known".to_owned(),
        Some("") => off.to_owned(),
        Some(text) => text.to_owned(),
    };
    let log = b.log_bytes.map_or_else(|| "an unknown amount".to_owned(), bytes);
    let size = |(n, us)| {
        format!("{} in the base backup of {}, and {log} of compressed log since then", bytes(n), utc_seconds(us))
    };
    let audit = |us| format!("{}; later damage may not have been found yet", utc_seconds(us));
    [
        ("size of the data", b.data_bytes.zip(b.base_us).map_or_else(unknown, size)),
        ("can be restored", b.restorable_us.map_or_else(unknown, range)),
        ("retention", setting(&b.keep, "nothing is deleted")),
        ("encryption", if b.is_encrypted { "by Mainstay, before the upload" } else { "none by Mainstay" }.to_owned()),
        ("second repository", setting(&b.copy, "none")),
        ("last good repository check", report.period.audited_us.map_or_else(|| "none is recorded".to_owned(), audit)),
    ]
}

pub(super) fn html(report: &Report) -> anyhow::Result<String> {
    let p = &report.period;
    let keys = |name| legend([(name, BLUE), ("objective", RED), ("missed", PINK), ("unknown", GRAY)]);
    let predicted = format!(
        "the longest predicted recovery on record. The last prediction was for {}{}",
        p.assumptions.cluster(),
        p.assumptions.transfer()
    );
    let body = html! {
        @if let Some(warning) = &report.short_period { p.warning { (warning) } }
        p { b { (report.headline) } }
        .objectives {
            (outcome_card("Recovery point objective (RPO): how much could be lost?", &p.rpo, &worst(&p.rpo), "the largest possible loss on record"))
            (outcome_card("Recovery time objective (RTO): how long would a recovery take?", &p.rto, &worst_rto(&p.rto), &predicted))
        }
        @for problem in &report.problems { p.fail { "The report is incomplete: " (problem) } }
        section {
            h2 { "Exposure: the age of the oldest write that a restore would lack" }
            (keys("highest exposure"))
            (chart::draw(p, |span| &span.rpo, &points(p, |entry| entry.rpo_ms, |r| r.rpo))?)
            p.note { "A dot is the loss of a drill or a recovery, and a ring is an upper bound." }
        }
        section {
            h2 { "Time of a recovery" }
            (keys("predicted"))
            (chart::draw(p, |span| &span.rto, &points(p, |entry| entry.rto_ms, |r| r.rto))?)
            p.note {
                "A dot is the measured time of a test restore, a drill or a recovery, and a ring is an upper bound. "
                "Test restores and drills restore one node."
            }
        }
        (history(p))
        h2 { "The backups at " (utc_seconds(report.made_us)) }
        (list(backups(report)))
        h2 { "About this report" }
        (list([
            ("cluster ID", report.cluster.clone()),
            ("repository", report.repository.clone()),
            ("period", period(p)),
            ("version", format!("Mainstay {}", report.version)),
            ("sources", sources(report)),
            ("to make it again", report.command.clone()),
        ]))
        h2 { "Where each figure comes from" }
        (list(METHODS.map(|(name, text)| (name, text.to_owned()))))
    };
    Ok(page("Mainstay recovery objectives", report.verdict, &report.repository, &body))
}

pub(super) fn text(report: &Report) -> String {
    let p = &report.period;
    let row = |(name, o, worst): (&str, &ObjectiveOutcome, String)| {
        let shares = [o.met_share, o.missed_share, o.unknown_share].map(percent);
        [&[name.to_owned(), objective(o), worst][..], &shares, &[met(o.is_met).to_owned()]].concat()
    };
    let outcomes = [("RPO", &p.rpo, worst(&p.rpo)), ("RTO", &p.rto, worst_rto(&p.rto))];
    let reasons = outcomes
        .iter()
        .filter(|(_, o, _)| !o.reasons.is_empty())
        .map(|(name, o, _)| format!("{name}: {}", o.reasons.join("; ")));
    let recoveries = p.recoveries.iter().map(|r| format!("{}: {}", utc_seconds(r.record.began_us), r.text));
    let problems = report.problems.iter().map(|problem| format!("warning: {problem}"));
    let remarks = reasons.chain(recoveries).chain(problems).chain([format!("sources: {}", sources(report))]).collect();
    let head = &["for", "objective", "worst", "met", "missed", "unknown", "verdict"];
    let mut top = vec![report.headline.clone()];
    top.extend(report.short_period.iter().map(|warning| format!("warning: {warning}")));
    format!("{}\n\n{}", top.join("\n"), Table { head, rows: outcomes.map(row).into(), remarks }.text())
}

#[cfg(test)]
mod tests {
    use mainstay_backup::evidence::objectives::ObjectiveHistory;

    use super::*;

    const DAY_US: u64 = 86_400_000_000;

    /// Returns a period without evidence, for which 30 days were requested.
    fn month(created_us: u64) -> (PeriodReport, PeriodRequest) {
        let request = PeriodRequest { from_us: 0, to_us: 30 * DAY_US, ends_now: false, created_us };
        (PeriodReport::new(request, ObjectiveHistory::default(), Vec::new()), request)
    }

    #[test]
    fn a_much_shorter_period_gets_a_warning() {
        let warning = |(period, request)| short_period(&period, request);
        assert_eq!([warning(month(0)), warning(month(DAY_US))], [None, None]);
        for (created_us, covered) in [(10 * DAY_US, "20 days"), (30 * DAY_US - 5_000_000, "5.0 s")] {
            let said = warning(month(created_us)).unwrap();
            assert!(said.contains(&format!("only {covered} of the requested 30 days")), "{said}");
        }
    }

    #[test]
    fn only_a_measured_restore_is_shown_in_milliseconds() {
        let of = |source| {
            worst_rto(&ObjectiveOutcome {
                worst_ms: Some(2),
                worst_source: Some(source),
                ..ObjectiveOutcome::default()
            })
        };
        assert_eq!(["monitoring", "drill"].map(of), ["about 1 s or less", "2 ms"]);
    }

    #[test]
    fn one_sentence_names_all_that_is_not_recorded() {
        let (mut period, _) = month(0);
        period.failed_backups.push(ReportEvent { text: "<b>".to_owned(), ..ReportEvent::default() });
        let page = history(&period).into_string();
        assert!(page.starts_with("<h2>Failed backups</h2>") && page.contains("&lt;b&gt;"), "{page}");
        assert!(page.contains("no record of: recoveries; failovers") && !page.contains("failed backups"), "{page}");
    }

    #[test]
    fn a_share_is_never_rounded_to_all_or_nothing() {
        let shown = [0.0, 0.000_001, 0.125, 0.999_999, 1.0].map(percent);
        assert_eq!(shown, ["0 %", "less than 0.01 %", "12.5 %", "more than 99.99 %", "100 %"]);
    }
}
