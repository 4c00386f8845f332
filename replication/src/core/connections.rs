//! Finds out which members can exchange messages, while there is a primary (R42).
//!
//! An election needs connections that nothing else uses. So each member probes the voters, and tells the primary which of them
//! answer. An answer proves both directions. This decides nothing: it only limits what [`crate::survival`] promises.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Core, Message, Recipient, Role, STALL};
use crate::rule::{DiskId, Member, NodeId};

/// Time from an answer to the next probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// For how long an answer proves a connection. The next one may have to wait for a disk.
const PROOF_TIME: Duration = PROBE_INTERVAL.saturating_add(STALL);

#[derive(Clone, Debug, Default)]
pub(super) struct MemberProbes {
    /// When each member last answered.
    answers: BTreeMap<DiskId, Duration>,
    /// No probe is sent before this time.
    next_at: Duration,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ConnectionHealth {
    /// The last reply of each member to a heartbeat.
    replies: BTreeMap<DiskId, ReachReport>,
    /// Since when each connection between two running voters has had no proof.
    unproven_since: BTreeMap<[NodeId; 2], Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct ReachReport {
    received_at: Duration,
    /// The members that had answered the sender's probes.
    reaches: Vec<DiskId>,
}

impl Core {
    /// Probes the voters that have not answered lately. Heartbeats call this, so an idle node needs no timer for it.
    pub(super) fn probe_voters(&mut self) {
        let now = self.facts.now;
        self.probes.answers.retain(|_, at| now.saturating_sub(*at) < PROOF_TIME);
        let Some(rule) = self.rule().filter(|_| now >= self.probes.next_at) else { return };
        let is_due = |disk| self.probes.answers.get(&disk).is_none_or(|at| now.saturating_sub(*at) >= PROBE_INTERVAL);
        let due = rule.members.iter().filter(|m| m.part.votes() && m.disk != self.me.disk && is_due(m.disk));
        let due: Vec<_> = due.map(Recipient::from).collect();
        if !due.is_empty() {
            self.send_to_all(due, &Message::Probe);
            self.probes.next_at = now + self.timeouts().read_lease;
        }
    }

    /// Notes the answer to any probe, also to that of a pre-vote.
    pub(super) fn note_answer(&mut self, disk: DiskId) {
        if self.rule().is_some_and(|rule| rule.member(disk).is_some()) {
            self.probes.answers.insert(disk, self.facts.now);
        }
    }

    /// The members that have answered lately.
    pub(super) fn reached_members(&self) -> Vec<DiskId> {
        self.probes.answers.keys().copied().collect()
    }

    /// Notes a reply to a heartbeat.
    pub(super) fn note_reached(&mut self, disk: DiskId, reaches: Vec<DiskId>) {
        if let Role::Primary(state) = &mut self.role
            && state.peers.contains_key(&disk)
        {
            state.connections.replies.insert(disk, ReachReport { received_at: self.facts.now, reaches });
        }
    }

    /// On a primary: the pairs of running members that are not known to exchange messages. A replication stream proves nothing,
    /// because the replica opens it, and nobody may be able to reach its own port.
    pub(super) fn unproven_connections(&self) -> Vec<[&Member; 2]> {
        let Some((state, configuration)) = self.leading() else { return Vec::new() };
        let reply = |m: &Member| {
            let ReachReport { received_at, reaches } = state.connections.replies.get(&m.disk)?;
            (self.facts.now.saturating_sub(*received_at) < self.timeouts().timeout).then_some(reaches)
        };
        let proves = |from: &Member, to: &Member| {
            reply(from).is_some_and(|reaches| to.disk == self.me.disk || reaches.contains(&to.disk))
        };
        let running: Vec<_> = configuration.all_members().filter(|m| self.has_caught_up(m)).collect();
        let pairs = running.iter().enumerate().flat_map(|(i, a)| running[i + 1..].iter().map(|b| [*a, *b]));
        pairs.filter(|[a, b]| !proves(a, b) && !proves(b, a)).collect()
    }

    /// Notes since when connections between voters are unproven.
    pub(super) fn watch_connections(&mut self) {
        let of_voters = self.unproven_connections().into_iter().filter(|pair| pair.iter().all(|m| m.part.votes()));
        let pairs: Vec<_> = of_voters.map(|pair| pair.map(|m| m.node)).collect();
        let Role::Primary(state) = &mut self.role else { return };
        let known = &mut state.connections.unproven_since;
        *known = pairs.into_iter().map(|pair| (pair, known.get(&pair).copied().unwrap_or(self.facts.now))).collect();
    }

    /// On a primary: the pairs of running voters that have had the time to prove their connection, and have not.
    pub(super) fn broken_connections(&self) -> Vec<[NodeId; 2]> {
        let Role::Primary(state) = &self.role else { return Vec::new() };
        let is_long = |since: Duration| self.facts.now.saturating_sub(since) >= self.timeouts().timeout;
        state.connections.unproven_since.iter().filter(|(_, since)| is_long(**since)).map(|(pair, _)| *pair).collect()
    }
}
