//! Finds the failovers in the events of a cluster, and the probable cause of each.
//!
//! What the old primary reports itself counts most. The other nodes see little: a dead machine and a cut network look the
//! same to them. Without evidence, the cause is unknown \[I13\].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;

use crate::events::{HandOverCause, Kind, MergedEvent};
use crate::format::escape::markdown;
use crate::format::time::utc_seconds;

/// Events about the same change can be reported in any order within this time.
const SLACK_US: u64 = 2_000_000;

/// Why a primary was replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Cause {
    /// The old primary reports `stopping` or `handed_over`. Without its report: it has asked another node to take over, or an
    /// operator has promoted one.
    Operator,
    /// The old primary handed over for a preferred zone, or asked a node to take over and reports no operator request.
    Automatic,
    /// The old primary's port refused connections, or it reports `crash_detected` at its next start.
    Killed,
    DiskStuck,
    /// The old primary reports `writes_refused`.
    DiskFull,
    /// The old primary reports `cut_off`. Other nodes that are suspended look the same.
    NetworkCut,
    /// The old primary reports `cut_off`, and another node was started before there was a primary again.
    OthersDown,
    /// The old primary's process was suspended, or its machine was overloaded.
    Paused,
    Unknown,
}

/// A change of the primary. The old and the new one can be the same node.
#[derive(Clone, Debug, Serialize)]
pub struct Failover {
    /// When the first node reported the new primary.
    pub time_us: u64,
    old_primary: u64,
    new_primary: u64,
    /// The epoch of the new primary.
    epoch: u64,
    cause: Cause,
    /// The cause as a sentence.
    explanation: String,
    evidence: Vec<MergedEvent>,
}

#[derive(Clone, Copy, Debug)]
struct PrimaryTenure {
    epoch: u64,
    node: u64,
    from_us: u64,
}

fn is(event: &MergedEvent, kind: Kind) -> bool {
    event.event == kind.as_str()
}

const fn epoch(event: &MergedEvent) -> Option<u64> {
    event.details.epoch
}

/// Whether a node reports that it has become the primary.
pub(super) fn is_new_primary(event: &MergedEvent) -> bool {
    is(event, Kind::RoleChanged) && event.details.primary.is_some_and(|primary| event.nodes.contains(&primary))
}

/// Returns the tenures of the primaries, ordered by epoch.
fn tenures(events: &[MergedEvent]) -> Vec<PrimaryTenure> {
    let mut terms = BTreeMap::new();
    let mut confirmed = BTreeSet::new();
    for event in events.iter().filter(|e| is(e, Kind::RoleChanged)) {
        if let (Some(node), Some(epoch)) = (event.details.primary, epoch(event)) {
            let term = terms.entry(epoch).or_insert(PrimaryTenure { epoch, node, from_us: event.time_us });
            if is_new_primary(event) {
                term.node = node;
                confirmed.insert(epoch);
            }
        }
    }
    // A voter can name a candidate that has lost. The events of that node then show no such tenure.
    let is_refuted = |term: &PrimaryTenure| {
        let own = || events.iter().filter(|e| e.nodes.contains(&term.node));
        let is_covered = own().any(|e| e.time_us < term.from_us) && own().any(|e| e.time_us > term.from_us);
        is_covered && !confirmed.contains(&term.epoch)
    };
    terms.into_values().filter(|term| !is_refuted(term)).collect()
}

/// Returns all failovers. `events` must be in order, and should begin long before the time of interest.
#[must_use]
pub fn failovers(events: &[MergedEvent]) -> Vec<Failover> {
    let terms = tenures(events);
    terms.iter().zip(terms.iter().skip(1)).map(|(old, new)| failover(events, *old, *new)).collect()
}

/// An event with which the old primary explains the end of its tenure, and the cause that it shows.
#[derive(Clone, Copy)]
struct OwnAccount<'a> {
    cause: Cause,
    event: &'a MergedEvent,
}

/// Returns the first such event.
fn own_account(events: &[MergedEvent], old: PrimaryTenure) -> Option<OwnAccount<'_>> {
    // Other nodes may have reported the same change earlier.
    let time = |e: &MergedEvent| e.times_us.get(&old.node).copied().unwrap_or(e.time_us);
    let mut own: Vec<_> = events.iter().filter(|e| e.nodes.contains(&old.node)).collect();
    own.sort_by_key(|e| time(e));
    let is_role = |e: &MergedEvent| is(e, Kind::RoleChanged);
    let began = own.iter().find(|e| is_role(e) && epoch(e) == Some(old.epoch)).map_or(old.from_us, |e| time(e));
    let ended = own.iter().find(|e| is_role(e) && epoch(e) > Some(old.epoch)).map_or(u64::MAX, |e| time(e));
    let cause = |e: &MergedEvent| {
        let is_during = (began..ended).contains(&time(e));
        let is_near = (began..ended.saturating_add(SLACK_US)).contains(&time(e));
        let is_of_term = epoch(e) == Some(old.epoch);
        let is_asked = matches!(e.details.cause, Some(HandOverCause::Switchover | HandOverCause::Stop));
        Some(match Kind::ALL.iter().find(|kind| is(e, **kind))? {
            Kind::Stopping if is_during => Cause::Operator,
            Kind::CrashDetected if is_during => Cause::Killed,
            Kind::HandedOver if is_near && is_asked => Cause::Operator,
            Kind::HandedOver if is_near => Cause::Automatic,
            Kind::DiskStuck if is_of_term => Cause::DiskStuck,
            Kind::CutOff if is_of_term => Cause::NetworkCut,
            Kind::Paused if is_of_term => Cause::Paused,
            _ => return None,
        })
    };
    own.iter().find_map(|e| cause(e).map(|cause| OwnAccount { cause, event: e })).or_else(|| {
        // A node that is started with room on its disk does not report `writes_accepted`.
        let is_restart = |e: &MergedEvent| is(e, Kind::Started) && time(e) <= began;
        let is_room = |e: &MergedEvent| is(e, Kind::WritesRefused) || is(e, Kind::WritesAccepted) || is_restart(e);
        let last = own.iter().rfind(|e| is_room(e) && time(e) < ended.saturating_add(SLACK_US))?;
        is(last, Kind::WritesRefused).then_some(OwnAccount { cause: Cause::DiskFull, event: last })
    })
}

fn failover(events: &[MergedEvent], old: PrimaryTenure, new: PrimaryTenure) -> Failover {
    let find = |kind| events.iter().find(|e| is(e, kind) && epoch(e) == Some(old.epoch));
    let gone = find(Kind::PrimaryGone);
    let asked = find(Kind::AskedToTakeOver);
    let is_at_start = |e: &MergedEvent| e.nodes.contains(&new.node) && e.time_us.abs_diff(new.from_us) < SLACK_US;
    let promoted = events.iter().find(|e| is(e, Kind::PromotedWithLoss) && is_at_start(e));
    let own = own_account(events, old);
    // A primary also reaches too few nodes if these are not running.
    let restarted = own.filter(|own| own.cause == Cause::NetworkCut).and_then(|OwnAccount { event: cut, .. }| {
        let is_between = |e: &MergedEvent| (cut.time_us..new.from_us).contains(&e.time_us);
        events.iter().find(|e| is(e, Kind::Started) && !e.nodes.contains(&old.node) && is_between(e))
    });
    // A primary that has handed over was killed only afterward.
    let own = own.filter(|own| own.cause != Cause::Killed || asked.is_none());
    let node = old.node;
    // It would have said if an operator had asked for the change.
    let is_reporting =
        events.iter().any(|e| is(e, Kind::RoleChanged) && e.nodes.contains(&node) && epoch(e) > Some(old.epoch));
    let (cause, explanation) = match own.map(|own| own.cause) {
        _ if restarted.is_some() => (Cause::OthersDown, format!("too few nodes were running for node {node} to lead")),
        Some(cause) => (cause, describe(cause, node)),
        None if asked.is_some() && is_reporting => (Cause::Automatic, describe(Cause::Automatic, node)),
        None if asked.is_some() => (
            Cause::Operator,
            format!(
                "an operator has stopped node {node} or moved the primary; the node has not said so, and it also hands \
                 over by itself for a preferred zone or a failing disk"
            ),
        ),
        None if gone.is_some() => (Cause::Killed, describe(Cause::Killed, node)),
        None if promoted.is_some() => {
            (Cause::Operator, format!("an operator has promoted node {} while node {node} was silent", new.node))
        }
        None => (Cause::Unknown, describe(Cause::Unknown, node)),
    };
    let evidence = [own.map(|own| own.event), restarted, gone, asked, promoted];
    let mut evidence: Vec<_> = evidence.into_iter().flatten().cloned().collect();
    evidence.sort_by_key(|e| e.time_us);
    let PrimaryTenure { epoch, node: new_primary, from_us: time_us } = new;
    Failover { time_us, old_primary: node, new_primary, epoch, cause, explanation, evidence }
}

fn describe(cause: Cause, node: u64) -> String {
    match cause {
        Cause::Operator => format!("an operator has stopped node {node} or moved the primary"),
        Cause::Automatic => {
            format!("node {node} has handed over by itself, as it does for a preferred zone or damaged data")
        }
        Cause::Killed => format!("node {node} was killed, has crashed, or has lost its machine"),
        Cause::DiskStuck => format!("the disk of node {node} was stuck"),
        Cause::DiskFull => format!("the disk of node {node} was full"),
        Cause::NetworkCut => format!("the network has cut node {node} off from the others"),
        Cause::Paused => format!("node {node} was suspended, or its machine was overloaded"),
        Cause::OthersDown | Cause::Unknown => format!(
            "unknown. No event says why node {node} stopped leading; a dead machine and a cut network look like this. If \
             the node is missing, write the report again when it is back"
        ),
    }
}

impl fmt::Display for Failover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { old_primary: old, new_primary: new, epoch, .. } = self;
        let what =
            if old == new { format!("node {new} leads again") } else { format!("from node {old} to node {new}") };
        writeln!(f, "### {}: {what} (epoch {epoch})\n", utc_seconds(self.time_us))?;
        writeln!(f, "**Probable cause:** {}.\n", self.explanation)?;
        for e in &self.evidence {
            let nodes: Vec<_> = e.nodes.iter().map(ToString::to_string).collect();
            writeln!(f, "- {}, node {}: {}", utc_seconds(e.time_us), nodes.join(", "), markdown(&e.text))?;
        }
        if self.evidence.is_empty() { Ok(()) } else { writeln!(f) }
    }
}

#[cfg(test)]
mod tests {
    use crate::events::{Event, merge};

    use super::*;

    /// Returns the cause of a failover from node 1 to node 2 at second 100. Each line has a second, a node, an event, and
    /// its fields.
    fn cause(lines: &[&str]) -> Cause {
        let terms = ["10 2 role_changed 'primary':1,'epoch':4", "100 2 role_changed 'primary':2,'epoch':5"];
        let events = terms.iter().chain(lines).map(|line| {
            let mut words = line.splitn(4, ' ');
            let mut next = || words.next().unwrap_or_default().to_owned();
            let second: u64 = next().parse().unwrap();
            let node: u64 = next().parse().unwrap();
            let event = next();
            let level = crate::events::Level::Info;
            let details = serde_json::from_str(&format!("{{{}}}", next().replace('\'', "\""))).unwrap();
            Event { time_us: second * 1_000_000, node, event, text: String::new(), level, details }
        });
        let found = failovers(&merge(events.collect()));
        assert_eq!(found.iter().map(|f| (f.old_primary, f.new_primary)).collect::<Vec<_>>(), [(1, 2)]);
        assert_eq!(found[0].evidence.is_empty(), found[0].cause == Cause::Unknown, "{lines:?}");
        found[0].cause
    }

    #[test]
    fn the_old_primary_knows_best() {
        let gone = "99 2 primary_gone 'epoch':4";
        let asked = "99 2 asked_to_take_over 'epoch':4";
        let leads = "9 1 role_changed 'primary':1,'epoch':4";
        let follows = "100 1 role_changed 'primary':2,'epoch':5";
        for (lines, expected) in [
            (&[][..], Cause::Unknown),
            (&[gone], Cause::Killed),
            (&["900 1 crash_detected"], Cause::Killed),
            (
                &[&follows.replace("100 1", "100 3"), "103 1 crash_detected", &follows.replace("100", "104")],
                Cause::Killed,
            ),
            (&[gone, "98 1 stopping"], Cause::Operator),
            (&[gone, asked], Cause::Operator),
            (&[follows, "101 1 handed_over 'cause':'switchover'"], Cause::Operator),
            (&[follows, "101 1 handed_over 'cause':'preferred_zone'"], Cause::Automatic),
            (&[follows, asked], Cause::Automatic),
            (&["101 2 promoted_with_loss"], Cause::Operator),
            (&["101 2 promoted_with_loss", gone], Cause::Killed),
            (&[asked, "99 1 disk_stuck 'epoch':4"], Cause::DiskStuck),
            (&[asked, "95 1 writes_refused"], Cause::DiskFull),
            (&[leads, follows, asked, "2 1 writes_refused", "5 1 started"], Cause::Automatic),
            (&[gone, "99 1 cut_off 'epoch':4", "200 1 crash_detected"], Cause::NetworkCut),
            (&["50 1 cut_off 'epoch':4", "98 2 started"], Cause::OthersDown),
            (&["300 1 paused 'epoch':4"], Cause::Paused),
        ] {
            assert_eq!(cause(lines), expected, "{lines:?}");
        }
    }

    #[test]
    fn events_of_other_times_and_nodes_are_no_evidence() {
        let lines = [
            "9 1 role_changed 'primary':1,'epoch':4",
            "8 1 role_changed 'primary':3,'epoch':3",
            "1 3 started",
            "5 1 crash_detected",
            "6 1 cut_off 'epoch':3",
            "7 2 primary_gone 'epoch':3",
            "20 1 writes_refused",
            "30 1 writes_accepted",
            "90 3 stopping",
            "120 1 role_changed 'primary':2,'epoch':5",
            "121 1 stopping",
            "500 1 handed_over 'cause':'switchover'",
        ];
        assert_eq!(cause(&lines), Cause::Unknown);
    }
}
