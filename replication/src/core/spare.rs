//! Gives a vote to a node that follows the log: to a spare when a voter is gone (R30), or as an operator asks (R14).
//!
//! One configuration moves the vote, so the old and the new rule both apply until it is confirmed (R10). A node gets a vote only
//! when it has caught up. Otherwise the cluster would count a copy that does not exist.

use std::cmp::Reverse;
use std::time::Duration;

use super::{ChangeRefusal, Core, Recipient, Role, omits};
use crate::configuration::Configuration;
use crate::rule::{CommitRule, DiskId, Member, NodeId, Part};

/// How long a voter must be gone before a spare takes its vote, unless the policy sets another time.
pub const SPARE_AFTER: Duration = Duration::from_secs(60);
/// The values that an operator can choose for `spare_after`. With less, each restart of a voter would move its vote.
pub const SPARE_AFTER_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(2)..=Duration::from_secs(7 * 86_400);

impl Core {
    /// The members that answer and, if they hold data, keep up with the log. Only a primary knows them.
    #[must_use]
    pub fn caught_up(&self) -> Vec<NodeId> {
        let members = self.rule().into_iter().flat_map(|rule| &rule.members);
        members.filter(|m| self.has_caught_up(m)).map(|m| m.node).collect()
    }

    pub(super) fn has_caught_up(&self, member: &Member) -> bool {
        let Role::Primary(state) = &self.role else { return false };
        let peer = state.peers.get(&member.disk).copied().unwrap_or_default();
        let is_here = peer.last_heard_at.is_some_and(|at| self.facts.now.saturating_sub(at) < self.timeouts().timeout);
        // If the first commit of this epoch needs the voter that is gone, there is no commit LSN to keep up with.
        let has_all = state.is_complete(&peer) && !peer.is_stuck(state.durable, state.since(), self.facts.now);
        let has_log = has_all || peer.kept_up_since.is_some();
        member.disk == self.me.disk || is_here && (has_log || !member.part.has_data())
    }

    fn may_get_vote(&self, member: &Member) -> bool {
        self.has_caught_up(member) || omits!(self, CaughtUp)
    }

    /// Lets a spare and a voter that has been gone for long enough exchange their parts (R30).
    pub(super) fn maybe_promote_spare(&mut self) {
        let now = self.facts.now;
        let me = self.me.disk;
        let timeout = self.timeouts().timeout;
        let waits = !omits!(self, SpareWaits);
        let (Role::Primary(state), Some(configuration)) = (&mut self.role, &self.promise.configuration) else { return };
        let rule = &configuration.rule;
        let after = rule.policy.spare_after.unwrap_or(SPARE_AFTER).max(timeout);
        let mut gone = Vec::new();
        for voter in rule.members.iter().filter(|m| m.part == Part::Voter && m.disk != me) {
            let peer = state.peers.entry(voter.disk).or_default();
            // A new disk of a voter has never answered, but it has not been gone since this epoch began.
            let expected = *peer.expected_since.get_or_insert(now);
            let silence = now.saturating_sub(peer.last_heard_at.unwrap_or(expected));
            if silence >= if waits { after } else { timeout } {
                gone.push(voter.clone());
            }
        }
        // In some modes a primary leads without a majority. It would report an exchange that cannot be confirmed.
        let heard = |disk: DiskId| state.peers.get(&disk).and_then(|p| p.last_heard_at);
        let is_here = |disk: DiskId| disk == me || heard(disk).is_some_and(|at| now.saturating_sub(at) < timeout);
        let has_majority = !gone.is_empty() && state.in_force.iter().all(|rule| rule.is_majority(rule.set(is_here)));
        if has_majority
            && self.may_change().is_ok()
            && let Some((voter, spare)) = gone.iter().find_map(|m| Some((m.disk, self.best_spare(m)?)))
        {
            // If it is refused now, the next tick tries again.
            let _ = self.propose(|rule| move_vote(rule, voter, spare));
        }
    }

    /// Picks the spare for `gone`: first one in its zone, then one in a zone with few voters, to keep voters spread.
    fn best_spare(&self, gone: &Member) -> Option<DiskId> {
        let members = &self.rule()?.members;
        let voters_in = |zone: &str| members.iter().filter(|m| m.part.votes() && m.zone == zone).count();
        let spares = members.iter().filter(|m| m.part == Part::Spare && self.may_get_vote(m));
        let spares = spares.filter(|m| self.may_degrade(|rule| move_vote(rule, gone.disk, m.disk)));
        spares.min_by_key(|m| (Reverse(m.zone == gone.zone), voters_in(&m.zone), m.node)).map(|m| m.disk)
    }

    /// The part of a member that asks to join with a new disk. A voter and a spare may have exchanged their parts since their
    /// settings were written, so each keeps the one that it has (R30).
    pub(super) fn part_with_new_disk(&self, old: Part, wanted: Part) -> Part {
        match (old, wanted) {
            (Part::Voter, Part::Joining) => old,
            (Part::Voter, Part::Spare) | (Part::Spare, Part::Joining) if !omits!(self, KeptPart) => old,
            _ => wanted,
        }
    }

    pub(super) fn set_spare_after(&mut self, time: Duration) -> Result<(), ChangeRefusal> {
        if !SPARE_AFTER_RANGE.contains(&time) {
            return Err(ChangeRefusal("the time after which a spare takes a vote must be 2 seconds to 7 days".into()));
        }
        self.propose(|rule| rule.policy.spare_after = Some(time))
    }

    pub(super) fn add_voter(&mut self, node: NodeId) -> Result<(), ChangeRefusal> {
        if self.member(node)?.part == Part::Voter {
            return Ok(());
        }
        let disk = self.next_voter(node)?;
        self.propose_if_workable(|rule| rule.set_part(disk, Part::Voter))
    }

    /// Makes `new` a voter, unless it is one, and removes the voter `old`.
    pub(super) fn replace(&mut self, old: NodeId, new: NodeId) -> Result<(), ChangeRefusal> {
        let part = self.member(old)?.part;
        if old == new {
            return Err(ChangeRefusal(format!("node {old} cannot replace itself; give the new node another ID")));
        }
        if part != Part::Voter {
            return Err(ChangeRefusal(format!(
                "node {old} is no voter with data (its part is {}); remove it with `mainstay cluster remove {old}`",
                part.as_str()
            )));
        }
        if old == self.me.node {
            return Err(ChangeRefusal(format!(
                "node {old} is the primary; hand over first (`mainstay cluster switchover`)"
            )));
        }
        let disk = self.next_voter(new)?;
        self.propose_if_workable(|rule| {
            rule.set_part(disk, Part::Voter);
            rule.members.retain(|m| m.node != old);
        })
    }

    fn member(&self, node: NodeId) -> Result<&Member, ChangeRefusal> {
        let member = self.rule().and_then(|rule| rule.by_node(node));
        member.ok_or_else(|| ChangeRefusal(format!("there is no node {node} in this cluster")))
    }

    /// The disk of a node that can be a voter with data now.
    fn next_voter(&self, node: NodeId) -> Result<DiskId, ChangeRefusal> {
        let member = self.member(node)?;
        if !member.part.has_data() {
            return Err(ChangeRefusal(format!("node {node} is a witness, and holds no data")));
        }
        if !self.may_get_vote(member) {
            return Err(ChangeRefusal(format!("node {node} has not caught up; `mainstay status` shows why")));
        }
        Ok(member.disk)
    }

    /// Whether this node knows itself only from a change that is not confirmed. A failover can undo that change (R14).
    pub(super) fn is_being_added(&self) -> bool {
        let lacks_it = |c: &Configuration| c.active().any(|rule| rule.member(self.me.disk).is_none());
        self.myself().is_some() && self.configuration().is_some_and(lacks_it)
    }

    /// Asks the primary to add this node again, if a failover has undone its join, or if it was removed before it
    /// started and is set to rejoin. Its votes and its log are intact, so it keeps them. If another disk has taken its
    /// place, the primary waits until that one is silent (R14).
    pub(super) fn rejoin_or_advise(&mut self, members: Vec<Recipient>) {
        if self.options.rejoin || self.is_being_added() {
            return self.ask_to_join(members, true, None);
        }
        let is_replaced =
            self.rule().and_then(|rule| rule.by_node(self.me.node)).is_some_and(|m| m.disk != self.me.disk);
        self.refuse(if is_replaced {
            "another data directory has taken the place of this one in the cluster; if that one is no longer in use, start this node \
             with --rejoin"
        } else {
            "this node was removed from the cluster; to add it again, start it with --rejoin, which keeps its data, or with an \
             empty data directory and --join"
        });
    }
}

fn move_vote(rule: &mut CommitRule, voter: DiskId, spare: DiskId) {
    rule.set_part(spare, Part::Voter);
    rule.set_part(voter, Part::Spare);
}
