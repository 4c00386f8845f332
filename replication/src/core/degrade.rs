//! Lets writes wait before a primary continues with copies in its own zone only (R39).
//!
//! A disaster often cuts the network between zones before it destroys the zone, and no node can tell that from the loss
//! of the other zone. This is only a timer: it delays proposals, and changes neither the commit rule nor what an
//! election must prove.

use std::time::Duration;

use super::{Core, Role};
use crate::rule::{CommitRule, Member, Mode, are_apart};
use crate::survival::AwaitedMember;

impl Core {
    /// Whether a member is known to run in another zone than this node.
    pub(super) fn is_in_other_zone(&self, member: &Member) -> bool {
        // A primary stores a zone only while its configuration is confirmed.
        let reported = if let Role::Primary(state) = &self.role { state.zones.get(&member.disk) } else { None };
        member.disk != self.me.disk && are_apart(&self.options.zone, reported.unwrap_or(&member.zone))
    }

    /// Returns for how much longer this node must not change `old` to `new` without an operator. `None` if it may now.
    pub(super) fn degrade_delay(&self, old: &CommitRule, new: &CommitRule) -> Option<Duration> {
        let protects = |m: &&Member| m.is_in_sync() && self.is_in_other_zone(m);
        let follows_other_zone = old.member(old.primary).is_some_and(|m| self.is_in_other_zone(m));
        if old.commit_mode() != Mode::Sync || follows_other_zone || new.members.iter().any(|m| protects(&m)) {
            return None;
        }
        let waited = old.members.iter().filter(protects).map(|m| self.stalled_for(m)).min()?;
        self.options.degrade_after.checked_sub(waited).filter(|left| !left.is_zero())
    }

    /// Whether this change of the present rule may be proposed now, without waiting for a member in another zone (R39).
    pub(super) fn may_degrade(&self, change: impl FnOnce(&mut CommitRule)) -> bool {
        self.rule().is_some_and(|old| self.degrade_delay(old, &old.with(change)).is_none())
    }

    /// For how long a member has been silent, or records have waited for its disk. A new primary starts from zero.
    pub(super) fn stalled_for(&self, member: &Member) -> Duration {
        let Role::Primary(state) = &self.role else { return Duration::ZERO };
        let now = self.facts.now;
        let peer = state.peers.get(&member.disk).copied().unwrap_or_default();
        let silent_for = now.saturating_sub(peer.last_heard_at.unwrap_or(state.since()));
        let stuck_for = peer.stuck_for(state.durable, state.since(), now);
        silent_for.max(stuck_for)
    }

    /// The member that stays in the in-sync set only because it is in another zone (R39).
    pub(super) fn awaited_member(&self) -> Option<AwaitedMember> {
        let rule = self.rule().filter(|rule| rule.commit_mode() == Mode::Sync)?;
        let delay = |m: &Member| self.degrade_delay(rule, &rule.with(|rule| rule.set_in_sync(m.disk, false)));
        rule.members
            .iter()
            .filter(|m| self.holds_up_writes(m))
            .find_map(|m| Some(AwaitedMember { node: m.node, left: delay(m)? }))
    }
}
