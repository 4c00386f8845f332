//! Shows what the loss of a node or a zone would cost. The primary derives that from the commit rule.

use std::fmt;

use mainstay_replication::survival::{AvailabilityImpact, DurabilityImpact, FailureImpact};
use serde::Serialize;

use super::facts::{FailureDomain, LossCost, PrimaryFacts};
use super::failovers::amount;
use super::{PotentialLoss, objectives};
use crate::format::plural::counted;
use crate::format::{size, time};

/// The cost of one loss in JSON.
#[derive(Debug, Serialize)]
pub(super) struct ImpactEntry {
    #[serde(flatten)]
    lost: FailureDomain,
    data: &'static str,
    writes: &'static str,
    relies_on: Option<u64>,
    wait_ms: u64,
}

impl fmt::Display for FailureDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(f, "node {id}"),
            Self::Zone(name) => write!(f, "zone {name}"),
        }
    }
}

pub(super) fn entries(p: &PrimaryFacts) -> Vec<ImpactEntry> {
    let entry = |LossCost { lost, impact }: &LossCost| ImpactEntry {
        lost: lost.clone(),
        data: impact.durability.as_str(),
        writes: impact.availability.as_str(),
        relies_on: impact.relies_on.map(|node| node.0),
        wait_ms: u64::try_from(impact.wait.as_millis()).unwrap_or(u64::MAX),
    };
    p.if_lost.iter().map(entry).collect()
}

/// Returns the cells for each zone and for all nodes, or nothing for a cluster without zones.
pub(super) fn table(p: &PrimaryFacts) -> Vec<[String; 3]> {
    let zones = p.if_lost.iter().filter(|cost| matches!(cost.lost, FailureDomain::Zone(_)));
    let mut rows: Vec<_> =
        zones.map(|LossCost { lost, impact }| [lost.to_string(), data(p, *impact), writes(*impact)]).collect();
    rows.extend((!rows.is_empty()).then(|| all_nodes(p)));
    rows
}

fn data(p: &PrimaryFacts, impact: FailureImpact) -> String {
    let verdict = match (impact.durability, p.bound) {
        (DurabilityImpact::Safe, _) => "safe".to_owned(),
        (DurabilityImpact::Bounded, Some(bound)) => format!("at most {} at risk", amount(bound.max_lag)),
        _ => "at risk".to_owned(),
    };
    impact.relies_on.map_or_else(|| verdict.clone(), |node| format!("{verdict} if node {node} returns"))
}

fn writes(impact: FailureImpact) -> String {
    match impact.availability {
        AvailabilityImpact::Continue => "continue".to_owned(),
        AvailabilityImpact::Resume if impact.wait.is_zero() => "resume by themselves".to_owned(),
        AvailabilityImpact::Resume => format!("resume by themselves after {}", time::duration(impact.wait)),
        AvailabilityImpact::Stop => "stop until an operator acts".to_owned(),
    }
}

fn all_nodes(p: &PrimaryFacts) -> [String; 3] {
    let loss = match &p.archive {
        Some(archive) if archive.repository.is_on_own_disk => {
            PotentialLoss::Everything("the repository is on the primary's disk")
        }
        _ => p.site_loss(),
    };
    let is_down = p.archive.as_ref().is_some_and(|archive| archive.repository.error.is_some());
    let data = match loss {
        PotentialLoss::Nothing if is_down => "at risk until the repository works again".to_owned(),
        PotentialLoss::Nothing => "safe".to_owned(),
        PotentialLoss::Last { ms: Some(ms), .. } => format!("{} at risk", size::millis(ms)),
        PotentialLoss::Last { records, ms: None } => format!("{} at risk", counted(records, "record")),
        PotentialLoss::Everything(_) => "all at risk".to_owned(),
        PotentialLoss::Unknown(_) => "unknown".to_owned(),
    };
    let writes = match (loss, p.archive.as_ref().and_then(|archive| objectives::rto(loss, archive).ms)) {
        (PotentialLoss::Everything(why), _) => format!("stop: {why}"),
        (_, Some(ms)) => format!("after a restore (about {})", size::millis(ms.max(1000))),
        (_, None) => "after a restore of unknown duration".to_owned(),
    };
    ["all nodes".to_owned(), data, writes]
}

/// Describes the losses that cost more now than before. Those with the same change share a sentence.
#[must_use]
pub fn worse(before: &PrimaryFacts, now: &PrimaryFacts) -> Vec<String> {
    let mut changes: Vec<(String, Vec<String>)> = Vec::new();
    for LossCost { lost, impact: new } in &now.if_lost {
        let Some(LossCost { impact: old, .. }) = before.if_lost.iter().find(|cost| cost.lost == *lost) else {
            continue;
        };
        let of_data = (new.durability > old.durability)
            .then(|| format!("data: {} (before: {})", data(now, *new), data(before, *old)));
        // Only zones have a row in the table, and the short pause for a single node is what mode `sync` is chosen for.
        let counts = matches!(lost, FailureDomain::Zone(_)) || new.availability == AvailabilityImpact::Stop;
        let is_slower = counts && (new.availability, new.wait) > (old.availability, old.wait);
        let of_writes = is_slower.then(|| format!("writes: {} (before: {})", writes(*new), writes(*old)));
        let change = of_data.into_iter().chain(of_writes).collect::<Vec<_>>().join("; ");
        match changes.iter_mut().find(|(known, _)| *known == change) {
            Some((_, all)) => all.push(lost.to_string()),
            None if change.is_empty() => {}
            None => changes.push((change, vec![lost.to_string()])),
        }
    }
    changes
        .iter()
        .map(|(change, all)| format!("the loss of {} now has a worse outcome; {change}", all.join(" or ")))
        .collect()
}

#[cfg(test)]
mod tests {
    use mainstay_replication::rule::Mode;

    use super::*;
    use crate::facts::ReportedValue;
    use crate::judge::tests::{cluster, in_zones, primary};

    fn sites(mode: Mode, min_in_sync: u8) -> PrimaryFacts {
        in_zones(&mut cluster(5), "aabbC", mode, min_in_sync).clone()
    }

    #[test]
    fn the_table_has_a_row_for_each_zone_and_one_for_all_nodes() {
        let mut p = sites(Mode::Sync, 2);
        p.archive.as_mut().unwrap().predicted_restore_ms = Some(12_000);
        p.if_lost[1].impact.wait = std::time::Duration::from_secs(30);
        assert_eq!(
            table(&p),
            [
                ["zone a", "safe", "resume by themselves"],
                ["zone b", "safe", "resume by themselves after 30s"],
                ["zone c", "safe", "continue"],
                ["all nodes", "850 ms at risk", "after a restore (about 12.0 s)"]
            ]
        );
        let json = serde_json::to_string(&entries(&p)[1]).unwrap();
        assert_eq!(json, r#"{"zone":"b","data":"safe","writes":"resume","relies_on":null,"wait_ms":30000}"#);
        p.archive.as_mut().unwrap().exposure = ReportedValue::Known(None);
        assert_eq!(table(&p)[3][1], "safe");
        p.archive.as_mut().unwrap().repository.error = Some("timeout".to_owned());
        assert_eq!(table(&p)[3][1], "at risk until the repository works again");
        p.archive.as_mut().unwrap().repository.is_on_own_disk = true;
        assert_eq!(table(&p)[3][1], "all at risk");
        assert!(table(primary(&mut cluster(3))).is_empty(), "the primary has just lost its role");
    }

    #[test]
    fn only_rows_that_get_worse_are_named() {
        let usual = sites(Mode::Sync, 2);
        let strict = sites(Mode::Sync, 3);
        assert!(worse(&strict, &usual).is_empty());
        assert_eq!(
            worse(&usual, &strict),
            [
                "the loss of zone a or zone b now has a worse outcome; writes: stop until an operator acts (before: resume by themselves)"
            ]
        );
        assert_eq!(
            worse(&strict, &sites(Mode::SemiSync { k: 1 }, 1)),
            ["the loss of zone a now has a worse outcome; data: at risk (before: safe)"]
        );
    }
}
