//! The report of an incident: how long clients were affected, what was lost, and what happened when.
//!
//! It contains only what the nodes can prove. Interruptions are upper bounds, and the report says what is unknown.

mod cause;

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};
use std::ops::Range;

use mainstay_backup::evidence::recovery::RecoveryMethod;
use mainstay_proto::v1::LostWrites;
use serde::Serialize;

use crate::ClusterOverview;
use crate::events::{Level, MergedEvent};
use crate::format::escape::markdown;
use crate::format::plural::{counted, counted_as};
use crate::format::size::millis_up;
use crate::format::time::utc_seconds;
use crate::recovery::RecoverySummary;
use cause::is_new_primary;
pub use cause::{Failover, failovers};

/// Events of one change are at most this far apart.
const SAME_CHANGE_US: u64 = 10_000_000;
/// A missing primary is reported only after this time. See `node::observer`.
const REPORTED_AFTER_US: u64 = 3_000_000;
/// Number of columns of the plot.
const COLUMNS: u64 = 72;

/// What the nodes know about the time of the incident.
#[derive(Debug)]
pub struct IncidentFacts {
    /// Start of the incident, in microseconds since the Unix epoch.
    pub from_us: u64,
    /// End of the incident, in microseconds since the Unix epoch.
    pub to_us: u64,
    /// The state of the cluster now.
    pub overview: ClusterOverview,
    /// The events during the incident.
    pub events: Vec<MergedEvent>,
    /// The changes of the primary during the incident.
    pub failovers: Vec<Failover>,
    /// The recoveries during the incident.
    pub recoveries: Vec<RecoverySummary>,
    /// The writes lost during the incident, each with the address of its node.
    pub lost: Vec<(String, LostWrites)>,
    /// Addresses of the nodes that did not answer.
    pub missing: Vec<String>,
}

/// A time in which clients could not write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Interruption {
    from_us: u64,
    to_us: u64,
    /// The old primary has handed over: for an operator, or for a preferred zone.
    is_planned: bool,
    is_over: bool,
    what: String,
}

impl Interruption {
    const fn ms(&self) -> u64 {
        self.to_us.saturating_sub(self.from_us).div_ceil(1000)
    }
}

/// Writes that only one node had when another one became the primary.
#[derive(Clone, Debug, Serialize)]
struct LostWritesEntry {
    node: String,
    file: String,
    /// `None` if only the whole data of the node was kept.
    writes: Option<u64>,
    may_be_acknowledged: bool,
}

/// The report of an incident.
#[derive(Debug, Serialize)]
pub struct IncidentReport {
    cluster: String,
    from_us: u64,
    to_us: u64,
    /// Total time of the interruptions, at most. An outage that no node has measured counts for as long as it can have lasted.
    interrupted_ms: u64,
    /// Total time of the measured interruptions.
    #[serde(skip)]
    measured_ms: u64,
    /// Whether all interruptions were measured. Otherwise clients may have waited for any time \[I16\].
    is_interruption_known: bool,
    interruptions: Vec<Interruption>,
    /// Times at which a node became the primary without knowing how long writes had waited.
    unmeasured: Vec<String>,
    /// The time ranges that contain the unmeasured outages.
    #[serde(skip)]
    doubtful_us: Vec<Range<u64>>,
    /// The failure of the last cluster that was replaced. Its events may have died with it, so the time before is not known.
    #[serde(skip)]
    forgotten_until_us: Option<u64>,
    failovers: Vec<Failover>,
    recoveries: Vec<RecoverySummary>,
    lost: Vec<LostWritesEntry>,
    events: Vec<MergedEvent>,
    missing: Vec<String>,
    /// Whether all lost writes are in `lost`. After a promotion with loss, some may have existed only on a disk that failed.
    is_loss_known: bool,
}

impl IncidentReport {
    /// Creates the report from what the nodes know.
    #[must_use]
    pub fn new(facts: IncidentFacts) -> Self {
        let interruptions = interruptions(&facts);
        let lost: Vec<_> = facts.lost.iter().map(|(node, l)| lost(node, l)).collect();
        let is_complete = facts.missing.is_empty();
        let is_loss_known = is_complete
            && facts.recoveries.is_empty()
            && !facts.events.iter().any(|e| matches!(&*e.event, "promoted_with_loss" | "failed_over_with_loss"));
        let unmeasured = unmeasured(&facts);
        // Before its first primary, a cluster had no clients to interrupt.
        let outages = unmeasured.iter().filter(|e| e.details.epoch != Some(1));
        let doubtful_us: Vec<_> = outages.map(|e| last_known_primary_us(&facts, e)..e.time_us).collect();
        let replaced = facts.recoveries.iter().filter(|r| r.record.method != RecoveryMethod::Promotion);
        let forgotten_until_us =
            replaced.filter_map(|r| r.record.outage_from_us()).max().filter(|us| *us > facts.from_us);
        let measured = || interruptions.iter().map(|i| i.from_us..i.to_us);
        Self {
            is_interruption_known: is_complete && doubtful_us.is_empty() && forgotten_until_us.is_none(),
            forgotten_until_us,
            interrupted_ms: total_us(measured().chain(doubtful_us.iter().cloned())).div_ceil(1000),
            measured_ms: total_us(measured()).div_ceil(1000),
            doubtful_us,
            is_loss_known,
            cluster: facts.overview.cluster.clone(),
            from_us: facts.from_us,
            to_us: facts.to_us,
            unmeasured: unmeasured.iter().map(|e| format!("{}: {}", utc_seconds(e.time_us), e.text)).collect(),
            interruptions,
            failovers: facts.failovers,
            recoveries: facts.recoveries,
            lost,
            events: facts.events,
            missing: facts.missing,
        }
    }

    /// Whether all nodes answered.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }
}

fn lost(node: &str, l: &LostWrites) -> LostWritesEntry {
    let writes = (!l.whole_data).then_some(l.writes);
    LostWritesEntry { node: node.to_owned(), file: l.path.clone(), writes, may_be_acknowledged: l.committed }
}

fn interruptions(facts: &IncidentFacts) -> Vec<Interruption> {
    let events = &facts.events;
    let is_handed_over = |at: u64| {
        let mut all = events.iter().filter(|e| e.event == "handed_over");
        all.any(|e| e.time_us.abs_diff(at) < SAME_CHANGE_US)
    };
    let ended = events.iter().filter_map(|e| {
        let ms = e.details.interrupted_ms?;
        Some(Interruption {
            from_us: e.time_us.saturating_sub(ms.saturating_mul(1000)),
            to_us: e.time_us,
            is_planned: e.event == "took_over" && is_handed_over(e.time_us),
            is_over: true,
            what: e.text.clone(),
        })
    });
    let recovered = facts.recoveries.iter().filter_map(|r| {
        let from_us = r.record.outage_from_us()?;
        let end_us = r.record.outage_to_us();
        let what = r.what();
        Some(Interruption {
            from_us,
            to_us: end_us.unwrap_or(facts.to_us),
            is_planned: false,
            is_over: end_us.is_some(),
            what,
        })
    });
    let mut all: Vec<_> = ended.chain(recovered).collect();
    all.sort_by_key(|i| i.to_us);
    if facts.overview.survives_node_failures.is_none() {
        let after = all.last().map_or(0, |i| i.to_us);
        let since = events.iter().find(|e| e.event == "primary_lost" && e.time_us > after);
        let from_us = since.map_or(facts.from_us, |e| e.time_us.saturating_sub(REPORTED_AFTER_US));
        let what = "there is no primary among the nodes that answer".to_owned();
        all.push(Interruption { from_us, to_us: facts.to_us, is_planned: false, is_over: false, what });
    }
    all.sort_by_key(|i| i.from_us);
    all
}

/// Returns the total time of the interruptions. Counts a time only once if they overlap.
fn total_us(ranges: impl Iterator<Item = Range<u64>>) -> u64 {
    let mut ranges: Vec<_> = ranges.collect();
    ranges.sort_unstable_by_key(|range| range.start);
    let mut total = 0;
    let mut end = 0;
    for range in ranges {
        total += range.end.saturating_sub(range.start.max(end));
        end = end.max(range.end);
    }
    total
}

/// Finds new primaries that did not report how long writes had waited. One measurement explains only one of them.
fn unmeasured(facts: &IncidentFacts) -> Vec<&MergedEvent> {
    let became: Vec<_> = facts.events.iter().filter(|e| is_new_primary(e)).collect();
    // Releases up to 0.4.0 do not name the epoch.
    let epoch_of = |measured: &MergedEvent| {
        let distance = |e: &MergedEvent| e.time_us.abs_diff(measured.time_us);
        let near = became.iter().filter(|e| e.nodes == measured.nodes && distance(e) < SAME_CHANGE_US);
        measured.details.epoch.or_else(|| near.min_by_key(|e| distance(e))?.details.epoch)
    };
    let recoveries = facts.recoveries.iter().filter(|r| r.record.outage_from_us().is_some()).map(|r| r.record.epoch.0);
    let measured: Vec<_> =
        facts.events.iter().filter(|e| e.event == "took_over").filter_map(epoch_of).chain(recoveries).collect();
    became.iter().copied().filter(|e| e.details.epoch.is_none_or(|epoch| !measured.contains(&epoch))).collect()
}

/// Returns the last time before a new primary at which the one before is known to have worked.
fn last_known_primary_us(facts: &IncidentFacts, new: &MergedEvent) -> u64 {
    let earlier = facts.events.iter().rev().filter(|e| e.time_us < new.time_us);
    earlier.clone().find(|e| is_new_primary(e)).map_or(facts.from_us, |old| {
        // A primary that had lost its quorum would have said so.
        let mut own =
            earlier.take_while(|e| e.time_us > old.time_us).filter(|e| e.nodes == old.nodes).collect::<Vec<_>>();
        own.reverse();
        let end =
            own.iter().find(|e| matches!(&*e.event, "stopping" | "primary_lost" | "cut_off" | "disk_stuck" | "paused"));
        end.filter(|e| e.event == "stopping").map_or(old.time_us, |e| e.time_us)
    })
}

impl fmt::Display for IncidentReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "# Incident report\n\n{} to {}, cluster {}\n",
            utc_seconds(self.from_us),
            utc_seconds(self.to_us),
            self.cluster
        )?;
        let n = self.interruptions.len();
        let total = millis_up(self.measured_ms);
        let count = counted(n, "interruption");
        let clients = match (n, self.is_complete() && self.doubtful_us.is_empty()) {
            (0, true) => "The nodes report no time in which clients could not write.".to_owned(),
            (0, false) => "It is not known how long clients could not write.".to_owned(),
            (_, true) if self.forgotten_until_us.is_some() => format!(
                "Clients could not write for at most {total}, in {count}; earlier ones of the old cluster are not known."
            ),
            (_, true) => format!("Clients could not write for at most {total}, in {count}."),
            (_, false) => format!(
                "It is not known how long clients could not write. Only {count} of at most {total} could be measured."
            ),
        };
        writeln!(f, "**{clients} {}**\n", self.loss())?;
        if !self.missing.is_empty() {
            writeln!(f, "This report is incomplete, because {} did not answer.\n", markdown(&self.missing.join(", ")))?;
        }
        self.write_recoveries(f)?;
        self.write_interruptions(f)?;
        writeln!(f, "## Causes\n")?;
        if self.failovers.is_empty() {
            writeln!(f, "No change of the primary was reported.\n")?;
        }
        self.failovers.iter().try_for_each(|failover| write!(f, "{failover}"))?;
        self.write_lost(f)?;
        self.write_events(f)?;
        writeln!(f, "\n## Actions\n\n<!-- What was done, and what remains to be done? By whom, and by when? -->\n")?;
        writeln!(f, "## Lessons\n\n<!-- What went well, what did not, and what would have shortened the incident? -->")
    }
}

impl IncidentReport {
    fn loss(&self) -> String {
        // Two recoveries can have lost the same writes.
        if let Some(writes) = self.recoveries.iter().filter_map(|r| r.lost_writes_at_least).max() {
            return format!("At least {} lost.", counted_as(writes, "write of a client is", "writes of clients are"));
        }
        let text = match self.lost.iter().any(|l| l.may_be_acknowledged) {
            true => "Acknowledged writes may be lost.",
            false if self.is_loss_known => "No acknowledged write is known to be lost.",
            false => "It is not known whether acknowledged writes were lost.",
        };
        text.to_owned()
    }

    fn write_recoveries(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for recovery in &self.recoveries {
            writeln!(f, "## Recovery: {}\n\n| | |\n|---|---|", markdown(&recovery.what()))?;
            recovery.lines().iter().try_for_each(|(name, value)| writeln!(f, "| {name} | {} |", markdown(value)))?;
            writeln!(f)?;
        }
        Ok(())
    }

    fn write_interruptions(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "## Clients\n")?;
        if !self.interruptions.is_empty() {
            writeln!(f, "| from | to | at most | what happened |\n|---|---|---|---|")?;
        }
        for i in &self.interruptions {
            let to = if i.is_over { utc_seconds(i.to_us) } else { "not over".to_owned() };
            let planned = if i.is_planned { " (planned)" } else { "" };
            writeln!(
                f,
                "| {} | {to} | {} | {}{planned} |",
                utc_seconds(i.from_us),
                millis_up(i.ms()),
                markdown(&i.what)
            )?;
        }
        for text in &self.unmeasured {
            writeln!(f, "\n{}. The node does not know how long writes had waited before.", markdown(text))?;
        }
        if self.interruptions.is_empty() && self.unmeasured.is_empty() {
            writeln!(f, "No interruption was reported.")?;
        }
        writeln!(f, "\n```text\n{}```\n", self.plot())
    }

    fn write_lost(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "## Lost writes\n")?;
        if !self.recoveries.is_empty() {
            writeln!(f, "A recovery can lose writes that no node has any more.\n")?;
        }
        if self.lost.is_empty() {
            return writeln!(f, "No node that answered has writes that the cluster lacks.\n");
        }
        writeln!(f, "| node | writes | acknowledged | file |\n|---|---|---|---|")?;
        for l in &self.lost {
            let writes = l.writes.map_or_else(|| "unknown".to_owned(), |n| n.to_string());
            let acknowledged = if l.may_be_acknowledged { "possibly" } else { "no" };
            writeln!(f, "| {} | {writes} | {acknowledged} | `{}` |", markdown(&l.node), markdown(&l.file))?;
        }
        writeln!(f, "\n`mainstay cluster lost-writes` exports them.\n")
    }

    fn write_events(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "## Events\n")?;
        if self.events.is_empty() {
            return writeln!(f, "There are none.");
        }
        writeln!(f, "| time | node | what happened |\n|---|---|---|")?;
        for e in &self.events {
            let nodes: Vec<_> = e.nodes.iter().map(ToString::to_string).collect();
            writeln!(f, "| {} | {} | {} |", utc_seconds(e.time_us), nodes.join(", "), markdown(&e.text))?;
        }
        writeln!(f, "\nThe times are those of the nodes' clocks.")
    }

    /// Draws the interruptions and the events of each node over time.
    fn plot(&self) -> String {
        let times =
            self.events.iter().map(|e| e.time_us).chain(self.interruptions.iter().flat_map(|i| [i.from_us, i.to_us]));
        let (first, last) = times.fold((self.to_us, self.from_us), |(a, b), t| (a.min(t), b.max(t)));
        // A minute of margin shows the state before and after.
        let from = first.saturating_sub(60_000_000).max(self.from_us).min(self.to_us);
        let to = (last + 60_000_000).min(self.to_us).max(from + 1);
        let column = |t: u64| t.saturating_sub(from).min(to - from - 1) * COLUMNS / (to - from);
        let mut out = String::new();
        let mut row = |name: &str, mark: &dyn Fn(u64) -> char| {
            let line: String = (0..COLUMNS).map(mark).collect();
            let _ = writeln!(out, "{name:<8}{}", line.trim_end());
        };
        let waits = |c: u64| self.interruptions.iter().any(|i| (column(i.from_us)..=column(i.to_us)).contains(&c));
        let is_doubtful = |c: u64| {
            let created = self.events.iter().find(|e| is_new_primary(e) && e.details.epoch == Some(1));
            let known_from_us = self.forgotten_until_us.or(created.map(|e| e.time_us));
            let mut all = self.doubtful_us.iter().cloned().chain(known_from_us.map(|to| 0..to));
            all.any(|range| (column(range.start)..=column(range.end)).contains(&c))
        };
        row("writes", &|c| {
            [(waits(c), '░'), (is_doubtful(c), '?')].iter().find(|(is_so, _)| *is_so).map_or('█', |(_, mark)| *mark)
        });
        let nodes: BTreeSet<u64> = self.events.iter().flat_map(|e| e.nodes.iter().copied()).collect();
        for node in nodes {
            let level = |c| {
                let there = self.events.iter().filter(|e| e.nodes.contains(&node) && column(e.time_us) == c);
                there.map(|e| e.level).max()
            };
            row(&format!("node {node}"), &|c| match level(c) {
                None => ' ',
                Some(Level::Info) => '·',
                Some(_) => '!',
            });
        }
        let from = utc_seconds(from);
        let to = utc_seconds(to);
        let width = usize::try_from(COLUMNS).unwrap_or(0).saturating_sub(from.len());
        let _ = writeln!(out, "{:<8}{from}{to:>width$}", "");
        out.push_str("\n░ writes may have waited   ? not known   · event   ! warning\n");
        out
    }
}

#[cfg(test)]
mod tests {
    use crate::events::EventDetails;

    use super::*;

    const START: u64 = 1_800_000_000_000_000;

    fn event(second: u64, node: u64, event: &str, text: &str, interrupted_ms: Option<u64>) -> MergedEvent {
        MergedEvent {
            time_us: START + second * 1_000_000,
            nodes: BTreeSet::from([node]),
            times_us: [(node, START + second * 1_000_000)].into(),
            event: event.to_owned(),
            level: Level::Info,
            text: text.to_owned(),
            details: EventDetails { interrupted_ms, ..EventDetails::default() },
        }
    }

    fn facts(events: Vec<MergedEvent>) -> IncidentFacts {
        let lead = mainstay_proto::v1::StatusResponse { role: "primary".into(), ..Default::default() };
        IncidentFacts {
            from_us: START,
            to_us: START + 3_600_000_000,
            overview: ClusterOverview::new(&[("a:1".to_owned(), Ok(lead))]),
            events,
            failovers: Vec::new(),
            recoveries: Vec::new(),
            lost: Vec::new(),
            missing: Vec::new(),
        }
    }

    #[test]
    fn overlapping_interruptions_count_once() {
        let report = IncidentReport::new(facts(vec![
            event(100, 1, "handed_over", "handed over to node 2, as an operator requested", None),
            event(100, 2, "took_over", "node 2 took over", Some(2000)),
            event(200, 3, "took_over", "node 3 took over", Some(900)),
            event(200, 3, "writes_accepted", "node 3 accepts writes again", Some(400)),
        ]));
        assert_eq!(report.interrupted_ms, 2900);
        assert_eq!(report.interruptions.iter().map(|i| i.is_planned).collect::<Vec<_>>(), [true, false, false]);
        let text = report.to_string();
        assert!(text.contains("Clients could not write for at most 2.9 s, in 3 interruptions."), "{text}");
    }

    #[test]
    fn a_switchover_does_not_explain_the_outage_after_it() {
        let became = |second, epoch| {
            let details = EventDetails { epoch: Some(epoch), primary: Some(2), ..EventDetails::default() };
            MergedEvent { details, ..event(second, 2, "role_changed", "", None) }
        };
        for epoch in [Some(2), None] {
            let mut measured = event(100, 2, "took_over", "", Some(242));
            measured.details.epoch = epoch;
            assert!(IncidentReport::new(facts(vec![became(100, 2), measured.clone()])).is_interruption_known);
            let report = IncidentReport::new(facts(vec![became(100, 2), measured, became(109, 3)]));
            assert!(!report.is_interruption_known && report.plot().contains("????"), "{report}");
            assert_eq!((report.interrupted_ms, report.measured_ms), (9242, 242));
        }
    }

    #[test]
    fn the_report_never_claims_more_than_the_nodes_know() {
        let details = EventDetails { epoch: Some(2), primary: Some(1), ..EventDetails::default() };
        let became = MergedEvent { details, ..event(10, 1, "role_changed", "", None) };
        let measured = event(100, 2, "took_over", "node 2 took over", Some(25));
        for events in [vec![became.clone()], vec![became, measured]] {
            let text = IncidentReport::new(facts(events)).to_string();
            assert!(text.contains("**It is not known how long clients could not write."), "{text}");
        }
        let incomplete = IncidentFacts { missing: vec!["b:1".to_owned()], ..facts(Vec::new()) };
        let text = IncidentReport::new(incomplete).to_string();
        assert!(text.contains("It is not known whether acknowledged writes were lost."), "{text}");
        let forced = event(10, 2, "promoted_with_loss", "promoted by force", None);
        let text = IncidentReport::new(facts(vec![forced])).to_string();
        assert!(text.contains("It is not known whether acknowledged writes were lost."), "{text}");
        let without_primary = IncidentFacts { overview: ClusterOverview::new(&[]), ..facts(Vec::new()) };
        let text = IncidentReport::new(without_primary).to_string();
        assert!(text.contains("not over"), "{text}");
    }
}
