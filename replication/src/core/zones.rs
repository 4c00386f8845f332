//! Zones: the primary stores where each member runs, and hands over if it runs outside the preferred zones (R33).
//!
//! A preference never keeps a node from leading. It only orders candidates that are equally safe.

use std::time::Duration;

use super::{ChangeRefusal, Core, Role, omits};
use crate::rule::{CommitRule, DiskId, Member, NodeId, Part};

/// How long a node in a preferred zone must keep up before the primary hands over to it.
const RETURN_AFTER: Duration = Duration::from_secs(5);
/// Limit for the wait before a return to a preferred zone. Each earlier attempt doubles that wait.
const RETURN_AFTER_MAX: Duration = Duration::from_secs(600);
/// How long an attempt to return to a preferred zone lengthens later waits.
const ATTEMPTS_COUNT_FOR: Duration = Duration::from_secs(3600);

impl Core {
    /// Returns the commit rule if this primary may propose a zone or new timeouts now: no other change is in progress,
    /// and all members read the format.
    pub(super) fn changeable_rule(&self) -> Option<&CommitRule> {
        let configuration = self.configuration().filter(|c| c.confirmed && c.format >= 2);
        configuration.filter(|_| self.may_change().is_ok()).map(|c| &c.rule)
    }

    /// Notes the zone that a node was started with.
    pub(super) fn note_zone(&mut self, disk: DiskId, zone: String) {
        let (Role::Primary(state), Some(configuration)) = (&mut self.role, &self.promise.configuration) else { return };
        state.zones.insert(disk, zone);
        state.zones.retain(|disk, _| configuration.rule.member(*disk).is_some());
    }

    /// Stores the zones that the members report.
    pub(super) fn adjust_zones(&mut self) {
        let (Role::Primary(state), Some(rule)) = (&self.role, self.changeable_rule()) else { return };
        let reported = |disk| if disk == self.me.disk { Some(&self.options.zone) } else { state.zones.get(&disk) };
        let moved = |m: &Member| reported(m.disk).filter(|zone| **zone != m.zone).cloned();
        if rule.members.iter().any(|m| moved(m).is_some()) {
            let zones: Vec<_> = rule.members.iter().map(|m| moved(m).unwrap_or_else(|| m.zone.clone())).collect();
            // If it is refused now, the next tick tries again.
            let _ = self.propose(|rule| rule.members.iter_mut().zip(zones).for_each(|(m, zone)| m.zone = zone));
        }
    }

    pub(super) fn prefer_zones(&mut self, mut zones: Vec<String>) -> Result<(), ChangeRefusal> {
        let Some(configuration) = self.configuration() else { return Ok(()) };
        let can_lead = |zone: &String| {
            !zone.is_empty() && configuration.rule.members.iter().any(|m| m.part == Part::Voter && m.zone == *zone)
        };
        // Before format 2 no zones are stored, and the proposal says what to do.
        if let Some(zone) = zones.iter().find(|zone| !can_lead(zone) && configuration.format >= 2) {
            return Err(ChangeRefusal(format!(
                "no voter with data is in zone {zone:.64}; `mainstay cluster members` shows the zones of the nodes"
            )));
        }
        zones.sort_unstable();
        zones.dedup();
        self.propose(|rule| rule.policy.preferred_zones = zones)?;
        if let Role::Primary(state) = &mut self.role {
            state.preferred_at = self.facts.now;
        }
        Ok(())
    }

    /// Whether a member goes first among equally safe candidates.
    pub(super) fn is_preferred(&self, rule: &CommitRule, member: &Member) -> bool {
        rule.policy.preferred_zones.contains(&member.zone) && !omits!(self, PreferredCandidate)
    }

    /// Hands over to a node in a preferred zone that has kept up for long enough, unless this node is in one.
    pub(super) fn maybe_return_to_preferred_zone(&mut self) {
        let now = self.facts.now;
        self.preferred_zone_attempts.retain(|at| now.saturating_sub(*at) < ATTEMPTS_COUNT_FOR);
        let (Role::Primary(state), Some(rule)) = (&self.role, self.changeable_rule()) else { return };
        let preferred = &rule.policy.preferred_zones;
        if preferred.is_empty() || preferred.contains(&self.options.zone) {
            return;
        }
        let attempts = if omits!(self, ReturnSlowly) { 0 } else { self.preferred_zone_attempts.len().min(10) };
        let wait = (RETURN_AFTER * (1 << attempts)).min(RETURN_AFTER_MAX);
        // A hand-over that has failed is not repeated at once. And only a primary can tell the operator that a new preference
        // is stored.
        let earliest = self.preferred_zone_attempts.last().copied().unwrap_or_default().max(state.preferred_at);
        let is_steady = |m: &Member| {
            let since = state.peers.get(&m.disk).and_then(|p| p.kept_up_since);
            since.is_some_and(|since| now.saturating_sub(since.max(earliest)) >= wait)
        };
        let is_able = |m: &Member| m.part == Part::Voter && self.successor(Some(m.node)).is_some();
        let next = rule.members.iter().find(|m| preferred.contains(&m.zone) && is_steady(m) && is_able(m));
        if let Some(node) = next.map(|m| m.node) {
            self.preferred_zone_attempts.push(now);
            // A preference is not worth a long pause.
            self.on_hand_over(Some(node), Duration::ZERO);
        }
    }

    /// On a primary: the node that it has asked to take over, if it did so for a preferred zone.
    #[must_use]
    pub fn returns_to(&self) -> Option<NodeId> {
        let Role::Primary(state) = &self.role else { return None };
        let asked = state
            .hand_over
            .as_ref()
            .filter(|h| h.sent.is_some() && self.preferred_zone_attempts.last() == Some(&h.since))?;
        Some(self.rule()?.member(asked.to)?.node)
    }
}
