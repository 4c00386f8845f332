//! Which node leads next (R36), and how a primary hands over to it (R25).

use std::cmp::Reverse;
use std::time::Duration;

use super::{ChangeRefusal, Claim, Core, Effect, Message, PeerState, Role};
use crate::rule::{CommitRule, DiskId, Member, Mode, NodeId, Part};

/// The state of a primary's hand-over to another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HandOver {
    pub(super) to: DiskId,
    pub(super) since: Duration,
    /// The hand-over is abandoned if the other node has not caught up by this time.
    until: Duration,
    /// When the other node was asked to take over. From then on this primary neither reads nor sends heartbeats.
    pub(super) sent: Option<Duration>,
}

impl HandOver {
    pub(super) const fn is_sent(&self) -> bool {
        self.sent.is_some()
    }
}

/// What speaks against a node as the next primary, the most serious first. The node with the lowest value goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Precedence {
    is_unfit: bool,
    is_out_of_sync: bool,
    /// The node is outside the preferred zones, or does not keep up.
    is_not_preferred: bool,
}

impl Core {
    /// Whether other nodes should lead before this one.
    pub(super) fn is_unfit(&self) -> bool {
        self.facts.is_unfit || self.is_slow() || matches!(self.claim, Claim::Denied(_))
    }

    pub(super) fn note_fitness(
        &mut self,
        disk: DiskId,
        is_unfit: bool,
        is_full: bool,
        is_slow: bool,
        has_remote_tables: bool,
    ) {
        if let Role::Primary(state) = &mut self.role
            && let Some(peer) = state.peers.get_mut(&disk)
        {
            peer.is_unfit = is_unfit;
            peer.is_full = is_full;
            peer.is_slow = is_slow;
            peer.has_remote_tables = has_remote_tables;
        }
    }

    /// On a primary: the members that had tables in a repository when they last answered.
    #[must_use]
    pub fn with_remote_tables(&self) -> Vec<NodeId> {
        let (Role::Primary(state), Some(rule)) = (&self.role, self.rule()) else { return Vec::new() };
        let has = |m: &&Member| match state.peers.get(&m.disk) {
            _ if m.disk == self.me.disk => self.facts.has_remote_tables,
            peer => peer.is_some_and(|peer| peer.has_remote_tables),
        };
        rule.members.iter().filter(has).map(|m| m.node).collect()
    }

    /// On a primary: a replica with a full disk, if nothing can be committed without such a one. More data would use up its
    /// reserve, and then no delete could be committed either.
    #[must_use]
    pub fn needed_full_replica(&self) -> Option<NodeId> {
        let (Role::Primary(state), Some(rule)) = (&self.role, self.rule()) else { return None };
        let is_recent = |at| self.facts.now.saturating_sub(at) < self.timeouts().timeout;
        let peer = |disk| state.peers.get(&disk).filter(|peer| peer.last_heard_at.is_some_and(is_recent));
        let is_full = |m: &&Member| m.part == Part::Voter && peer(m.disk).is_some_and(|peer| peer.is_full);
        // The others have been left behind already.
        let full = rule.members.iter().filter(is_full).max_by_key(|m| peer(m.disk).map(|peer| peer.durable))?;
        let with_space = rule.set(|disk| disk == self.me.disk || peer(disk).is_some_and(|peer| !peer.is_full));
        (!rule.has_enough_copies(with_space)).then_some(full.node)
    }

    /// Orders the nodes that could lead. Elections and every kind of hand-over use the same order, or one would undo the other.
    pub(super) fn precedence(&self, rule: &CommitRule, member: &Member, is_unfit: bool, keeps_up: bool) -> Precedence {
        let is_preferred = keeps_up && self.is_preferred(rule, member);
        Precedence { is_unfit, is_out_of_sync: !member.in_sync, is_not_preferred: !is_preferred }
    }

    /// The replica that should lead next: `wanted` unless it is unfit, or without `wanted` the best one, even if unfit.
    pub(super) fn successor(&self, wanted: Option<NodeId>) -> Option<DiskId> {
        self.best_replica(|m, peer| wanted.is_none_or(|node| m.node == node && !peer.is_unfit)).map(|m| m.disk)
    }

    fn best_replica(&self, is_wanted: impl Fn(&Member, PeerState) -> bool) -> Option<&Member> {
        let (Role::Primary(state), Some(rule)) = (&self.role, self.rule()) else { return None };
        let peer = |m: &Member| state.peers.get(&m.disk).copied().unwrap_or_default();
        let is_here = |m: &Member| {
            peer(m).last_heard_at.is_some_and(|at| self.facts.now.saturating_sub(at) < self.timeouts().read_lease)
        };
        let is_able = |m: &&Member| m.part == Part::Voter && m.disk != self.me.disk && is_here(m);
        let order = |m: &&Member| {
            let peer = peer(m);
            let precedence = self.precedence(rule, m, peer.is_unfit, peer.kept_up_since.is_some());
            // A node with all tables on its disk serves faster than one that reads them from a repository, and does not depend on
            // that. Among equals, the longest log catches up first.
            (precedence, peer.has_remote_tables, Reverse(peer.durable), m.node)
        };
        rule.members.iter().filter(is_able).filter(|m| is_wanted(m, peer(m))).min_by_key(order)
    }

    /// The best replica, unless it is unfit. Two unfit nodes would hand over to each other forever.
    #[must_use]
    pub fn fit_successor(&self) -> Option<NodeId> {
        self.best_replica(|_, peer| !peer.is_unfit).map(|m| m.node)
    }

    /// The best fit replica that has all its tables locally, to replace a primary that cannot fetch its own. During an
    /// outage of the repository, no other node does better.
    #[must_use]
    pub fn complete_successor(&self) -> Option<NodeId> {
        self.best_replica(|_, peer| !peer.is_unfit && !peer.has_remote_tables).map(|m| m.node)
    }

    pub(super) fn on_hand_over(&mut self, to: Option<NodeId>, patience: Duration) {
        if let Err(ChangeRefusal(why)) = self.may_change() {
            return self.refuse(why);
        }
        let best = self.successor(to);
        let now = self.facts.now;
        // In the other modes, a replica that keeps up has nearly everything.
        let may_lag = self.configuration().is_some_and(|c| c.active().any(|rule| rule.mode == Mode::Async));
        let until = now + self.timeouts().timeout.max(if may_lag { patience } else { Duration::ZERO });
        let wanted = to.and_then(|node| self.rule()?.by_node(node)).map(|m| m.disk);
        let Role::Primary(state) = &mut self.role else { return };
        let is_unfit = wanted.and_then(|disk| state.peers.get(&disk)).is_some_and(|peer| peer.is_unfit);
        match (best, to) {
            (Some(disk), _) => {
                state.hand_over = Some(HandOver { to: disk, since: now, until, sent: None });
                self.continue_hand_over();
            }
            (None, Some(node)) if node == self.me.node => self.refuse("this node is the primary already"),
            (None, Some(node)) if is_unfit => self.refuse(format!(
                "node {node} has damaged data, has a disk that is full or too slow, cannot fetch its tables, or must not lead; \
                 `mainstay status` says which"
            )),
            (None, Some(node)) => self.refuse(format!("node {node} does not follow this primary, or holds no data")),
            (None, None) => self.refuse("no other node with data follows this primary"),
        }
    }

    /// Asks a replica to lead. From now on this node must not use its read leases.
    pub(super) fn ask_to_take_over(&mut self, disk: DiskId) {
        let epoch = self.promise.epoch;
        let addr = self.rule().and_then(|r| r.member(disk)).map(|m| m.addr.clone()).unwrap_or_default();
        self.send(addr, Some(disk), Message::TakeOver { epoch });
    }

    /// Closes the epoch once the next primary has everything. A write that was admitted earlier may still be on its way to the
    /// log, and would make that node lose the election.
    pub(super) fn continue_hand_over(&mut self) {
        let timeouts = self.timeouts();
        let now = self.facts.now;
        let last = self.facts.last.lsn;
        let Role::Primary(state) = &mut self.role else { return };
        let Some(hand_over) = &mut state.hand_over else { return };
        if let Some(sent) = hand_over.sent {
            if now.saturating_sub(sent) > 2 * timeouts.read_lease {
                self.step_down();
            }
            return;
        }
        let next = state.peers.get(&hand_over.to).copied().unwrap_or_default();
        if now > hand_over.until || next.last_heard_at.is_none_or(|at| now.saturating_sub(at) > timeouts.timeout) {
            state.hand_over = None;
            self.refuse("the next primary did not catch up in time");
        } else if next.durable >= last && state.commit >= last {
            self.effects.push(Effect::CloseEpoch(self.facts.last));
        }
    }

    /// Asks the next primary to take over.
    pub(super) fn on_epoch_closed(&mut self) {
        let Role::Primary(state) = &mut self.role else { return };
        // A primary that cannot write must not stay.
        let Some(hand_over) = &mut state.hand_over else { return self.resign() };
        hand_over.sent = Some(self.facts.now);
        let disk = hand_over.to;
        self.ask_to_take_over(disk);
    }
}
