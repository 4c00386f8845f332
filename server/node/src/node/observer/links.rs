//! Events about the links of a primary.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_proto::typed::{LinkState, Role};
use mainstay_proto::v1::{LinkStatus, StatusResponse};
use mainstay_status::format::plural::counted;
use mainstay_status::links::{compared_keys, name};

use super::{Alarm, Change, MISSING_AFTER, NewEvent, NewEvents};
use crate::events::Kind;

/// Minimum time between two events about the conflicts of a link.
const CONFLICTS_EVERY: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct LinkAlarms {
    /// By the name of the linked cluster.
    alarms: BTreeMap<String, AlarmsOfLink>,
    /// Like the number of conflicts of a link, this outlasts the role.
    conflicts: BTreeMap<String, ReportedConflicts>,
}

#[derive(Debug, Default)]
struct AlarmsOfLink {
    down: Alarm,
    compares: Alarm,
}

/// The last event about the conflicts of a link.
#[derive(Debug, Default)]
struct ReportedConflicts {
    count: u64,
    at: Option<Duration>,
}

impl LinkAlarms {
    pub(super) fn compare(&mut self, s: &StatusResponse, now: Duration, out: &mut NewEvents) {
        if s.role() != Role::Primary {
            self.alarms.clear();
        }
        let Some(all) = &s.links else { return };
        let exists = |known: &String| all.links.iter().any(|link| name(link.cluster.as_ref()) == known);
        self.alarms.retain(|known, _| exists(known));
        self.conflicts.retain(|known, _| exists(known));
        for link @ LinkStatus { last_error, comparison, .. } in &all.links {
            let there = name(link.cluster.as_ref());
            let ReportedConflicts { count: reported, at } = self.conflicts.entry(there.to_owned()).or_default();
            // A link that was created again counts from 0.
            *reported = link.conflicts.min(*reported);
            if link.conflicts > *reported && at.is_none_or(|at| now.saturating_sub(at) >= CONFLICTS_EVERY) {
                let new = link.conflicts - *reported;
                let text =
                    format!("new conflicts with {there}: {new}; `mainstay link conflicts` lists the values that lost");
                out.push(NewEvent::new(Kind::LinkConflicts, text));
                *reported = link.conflicts;
                *at = Some(now);
            }
            let AlarmsOfLink { down, compares } = self.alarms.entry(there.to_owned()).or_default();
            let why = if last_error.is_empty() { "it is connecting" } else { last_error };
            match down.update(link.state() == LinkState::Down, now, MISSING_AFTER) {
                Some(Change::Began) => {
                    out.push(NewEvent::new(Kind::LinkLost, format!("the link to {there} is down: {why}")))
                }
                Some(Change::Ended) => {
                    out.push(NewEvent::new(Kind::LinkReturned, format!("the link to {there} works again")))
                }
                None => {}
            }
            match compares.update(compared_keys(link).is_some(), now, Duration::ZERO) {
                Some(Change::Began) => {
                    out.push(NewEvent::new(Kind::LinkCompares, format!("this cluster compares its keys with {there}")))
                }
                Some(Change::Ended) => {
                    let c = comparison.unwrap_or_default();
                    let text = format!("compared {} with {there}; {} differed", counted(c.keys, "key"), c.differences);
                    out.push(NewEvent::new(Kind::LinkCompared, text));
                }
                None => {}
            }
        }
    }
}
