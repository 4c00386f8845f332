//! Compares the wall clocks of the nodes, and steers the clock of the cluster toward their median.
//!
//! Each message carries the wall clock of its sender. It is old when it arrives, so a clock seems to be behind by the time of
//! the transfer. The message that arrived fastest is the best measurement.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::CommitTs;
use mainstay_engine::store::Store;

use super::{Driver, RoleName};
use crate::core::Peer;
use crate::rule::NodeId;

/// Time in which the fastest message counts. Until the end of the next period, its result stays in use.
const PERIOD: Duration = Duration::from_secs(5);

/// What a node says about itself with each message about elections, heartbeats and the configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sender {
    /// The newest format that it reads; 0 if its release does not say.
    pub reads: u32,
    /// Its wall clock; 0 if its release does not say.
    pub wall: CommitTs,
    /// The time of the cluster if it is the primary; otherwise 0.
    pub time: CommitTs,
}

/// The two nodes whose wall clocks differ the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockDifference {
    /// The node whose clock is ahead.
    pub ahead: NodeId,
    /// The node whose clock is behind.
    pub behind: NodeId,
    /// By how much they differ.
    pub difference: Duration,
}

/// Microseconds by which the clock of another node is ahead of the own one.
#[derive(Clone, Copy, Debug)]
struct Measured {
    ahead: i64,
    since: Duration,
    previous: Option<i64>,
    at: Duration,
}

/// The clocks of the other nodes.
#[derive(Debug, Default)]
pub(super) struct Clocks(BTreeMap<NodeId, Measured>);

impl Clocks {
    /// Notes a message with the clock of its sender. `own` is the wall clock of this node, and `now` its monotonic clock.
    fn note(&mut self, node: NodeId, wall: CommitTs, own: CommitTs, now: Duration) {
        let signed = |t: CommitTs| i64::try_from(t.0).unwrap_or(i64::MAX);
        let ahead = signed(wall).saturating_sub(signed(own));
        let new = Measured { ahead, since: now, previous: None, at: now };
        let known = self.0.entry(node).or_insert(new);
        if now.saturating_sub(known.at) > PERIOD {
            *known = new;
        } else if now.saturating_sub(known.since) > PERIOD {
            *known = Measured { previous: Some(known.ahead), ..new };
        }
        known.ahead = known.ahead.max(ahead);
        known.at = now;
    }

    /// Returns by how much each clock is ahead of the own one, in order. Nodes that were silent lately do not count.
    fn differences(&self, me: NodeId, now: Duration) -> Vec<(i64, NodeId)> {
        let recent = self.0.iter().filter(|(_, m)| now.saturating_sub(m.at) <= PERIOD);
        let others = recent.map(|(node, m)| (m.previous.map_or(m.ahead, |previous| previous.max(m.ahead)), *node));
        let mut all: Vec<_> = others.chain([(0, me)]).collect();
        all.sort_unstable();
        all
    }

    /// Returns the median of all clocks: by how much it is ahead of the own one. With an even number of clocks, it is in the
    /// middle between two of them.
    fn median(&self, me: NodeId, now: Duration) -> i64 {
        let all = self.differences(me, now);
        let at = |i: usize| all.get(i).map_or(0, |(ahead, _)| *ahead);
        let low = at((all.len() - 1) / 2);
        low + (at(all.len() / 2) - low) / 2
    }
}

impl Driver {
    /// What this node says about itself now.
    pub(super) fn sender(&self) -> Sender {
        let is_primary = self.role.borrow().role == RoleName::Primary;
        let time = self.store().filter(|_| is_primary).map_or(CommitTs(0), |store| store.time());
        Sender { reads: crate::configuration::NEWEST_FORMAT, wall: self.env.clock.wall(), time }
    }

    /// Compares the clock of another node with the own one, and lets the clock of the cluster follow.
    pub(super) fn compare_clocks(self: &Arc<Self>, from: Peer, sender: Sender) {
        let cluster = self.cluster();
        let is_member = cluster.configuration.iter().flat_map(|c| c.everybody()).any(|m| m.disk == from.disk);
        if sender.wall == CommitTs(0) || !is_member {
            return;
        }
        let own = self.env.clock.wall();
        let now = self.now();
        let median = {
            let mut clocks = self.clocks.lock();
            clocks.note(from.node, sender.wall, own, now);
            clocks.median(self.me(), now)
        };
        let Some(store) = self.store() else { return };
        store.set_time_target(CommitTs(own.0.saturating_add_signed(median)));
        let follows = {
            let role = self.role.borrow();
            role.role == RoleName::Replica && role.primary == Some(from.node)
        };
        if follows && sender.time > CommitTs(0) {
            store.set_time(sender.time);
        }
    }

    /// Learns the time of the cluster from a primary whose release does not name it. Such a primary gives records the time of
    /// its wall clock, which also comes with the records.
    pub(super) fn follow_silent_clock(&self, store: &Store, primary: Peer, sent_at_us: u64) {
        let is_silent = !self.clocks.lock().0.contains_key(&primary.node);
        if is_silent && sent_at_us > 0 {
            store.set_time(CommitTs(sent_at_us).max(store.log().last().ts));
        }
    }

    /// Returns the largest difference between the wall clocks of the nodes that this node has heard from lately. A primary
    /// hears from all.
    #[must_use]
    pub fn clock_difference(&self) -> Option<ClockDifference> {
        let all = self.clocks.lock().differences(self.me(), self.now());
        let behind = all.first()?;
        let ahead = all.last()?;
        let difference = Duration::from_micros(ahead.0.abs_diff(behind.0));
        (ahead.1 != behind.1).then_some(ClockDifference { ahead: ahead.1, behind: behind.1, difference })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000_000;
    const ME: NodeId = NodeId(1);

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn one_wrong_clock_does_not_move_the_median_of_three() {
        let mut clocks = Clocks::default();
        clocks.note(NodeId(2), CommitTs(10 * HOUR), CommitTs(HOUR), at(0));
        assert_eq!(clocks.median(ME, at(0)), i64::try_from(9 * HOUR).unwrap() / 2);
        clocks.note(NodeId(3), CommitTs(HOUR + 50), CommitTs(HOUR), at(0));
        assert_eq!(clocks.median(ME, at(0)), 50);
        // The wrong clock belongs to this node.
        let mut clocks = Clocks::default();
        clocks.note(NodeId(2), CommitTs(HOUR), CommitTs(10 * HOUR), at(0));
        clocks.note(NodeId(3), CommitTs(HOUR), CommitTs(10 * HOUR), at(0));
        assert_eq!(clocks.median(ME, at(0)), -i64::try_from(9 * HOUR).unwrap());
    }

    #[test]
    fn slow_messages_and_silent_nodes_do_not_count() {
        let mut clocks = Clocks::default();
        clocks.note(NodeId(2), CommitTs(HOUR), CommitTs(HOUR + 300), at(0));
        clocks.note(NodeId(2), CommitTs(HOUR), CommitTs(HOUR + 2_000_000), at(1000));
        assert_eq!(clocks.differences(ME, at(1000)), [(-300, NodeId(2)), (0, ME)]);
        assert_eq!(clocks.differences(ME, at(7000)), [(0, ME)]);
        // A clock that was set is noticed after two periods.
        for ms in (7000..20_000).step_by(100) {
            clocks.note(NodeId(2), CommitTs(HOUR), CommitTs(2 * HOUR), at(ms));
        }
        assert_eq!(clocks.differences(ME, at(20_000)), [(-i64::try_from(HOUR).unwrap(), NodeId(2)), (0, ME)]);
    }
}
