//! Compares the wall clocks of the nodes, passes on the time of the cluster, and steers it toward their median.
//!
//! Each message carries the wall clock of its sender. It is old when it arrives, so a clock seems to be behind by the time of
//! the transfer. The message that arrived fastest is the best measurement.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::CommitTs;
use mainstay_engine::store::Store;

use super::{Driver, RoleName};
use crate::core::PeerId;
use crate::rule::NodeId;

/// Period within which the fastest message determines a clock offset. The result stays in use during the next period.
const PERIOD: Duration = Duration::from_secs(5);
/// Clocks agree if they differ by at most this many microseconds.
const AGREE_US: i64 = 1_000_000;

/// What a node says about itself with each message about elections, heartbeats and the configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SenderInfo {
    /// The newest format that the sender reads; 0 if its release does not say.
    pub max_format: u32,
    /// The sender's wall clock; 0 if its release does not say.
    pub wall: CommitTs,
    /// The time of the cluster; 0 if the sender does not know it.
    pub time: CommitTs,
    /// Whether the time of the cluster runs slow, because an operator corrects it.
    pub is_slowed: bool,
}

/// The two nodes whose wall clocks differ the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockDifference {
    /// The node whose clock is ahead.
    pub ahead: NodeId,
    /// The node whose clock is behind.
    pub behind: NodeId,
    /// By how much the two clocks differ.
    pub difference: Duration,
}

/// Microseconds by which the clock of another node is ahead of the local clock.
#[derive(Clone, Copy, Debug)]
struct ClockOffset {
    ahead: i64,
    since: Duration,
    previous: Option<i64>,
    at: Duration,
}

/// By how many microseconds the clock of a node is ahead of the local one. The order is that of the clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct NodeClock {
    ahead: i64,
    node: NodeId,
}

/// The time of the cluster as this node has learned it.
#[derive(Clone, Copy, Debug)]
struct LearnedTime {
    time: CommitTs,
    /// The monotonic clock of this node at that moment.
    at: Duration,
}

impl LearnedTime {
    /// Returns the time of the cluster when the monotonic clock shows `now`.
    fn continued_to(self, now: Duration) -> CommitTs {
        let elapsed_us = u64::try_from(now.saturating_sub(self.at).as_micros()).unwrap_or(u64::MAX);
        CommitTs(self.time.0.saturating_add(elapsed_us))
    }
}

/// What a node knows about the wall clocks of the other nodes, and about the time of the cluster.
#[derive(Debug, Default)]
pub(super) struct PeerClocks {
    others: BTreeMap<NodeId, ClockOffset>,
    /// A store continues this time by itself.
    learned: Option<LearnedTime>,
}

impl PeerClocks {
    /// Notes a message with the clock of its sender. `own` is the wall clock of this node, and `now` its monotonic clock.
    fn note(&mut self, node: NodeId, wall: CommitTs, own: CommitTs, now: Duration) {
        let ahead = minus(wall, own);
        let new = ClockOffset { ahead, since: now, previous: None, at: now };
        let known = self.others.entry(node).or_insert(new);
        if now.saturating_sub(known.at) > PERIOD {
            *known = new;
        } else if now.saturating_sub(known.since) > PERIOD {
            *known = ClockOffset { previous: Some(known.ahead), ..new };
        }
        known.ahead = known.ahead.max(ahead);
        known.at = now;
    }

    /// Returns by how much each clock is ahead of the local one, sorted. Nodes that were silent lately do not count.
    fn differences(&self, me: NodeId, now: Duration) -> Vec<NodeClock> {
        let recent = self.others.iter().filter(|(_, m)| now.saturating_sub(m.at) <= PERIOD);
        let others = recent.map(|(node, m)| NodeClock {
            ahead: m.previous.map_or(m.ahead, |previous| previous.max(m.ahead)),
            node: *node,
        });
        let mut all: Vec<_> = others.chain([NodeClock { ahead: 0, node: me }]).collect();
        all.sort_unstable();
        all
    }

    /// Returns the median of all clocks: by how much it is ahead of the local one. With an even number of clocks, every
    /// time between the middle two is one, and the nearest to `cluster` counts. So one wrong clock of two does not move
    /// the cluster.
    fn median(&self, me: NodeId, cluster: i64, now: Duration) -> i64 {
        let all = self.differences(me, now);
        let at = |i: usize| all.get(i).map_or(0, |clock| clock.ahead);
        cluster.clamp(at((all.len() - 1) / 2), at(all.len() / 2))
    }

    /// Chooses the time of a cluster in which no node knows it: that on which a majority of the voters agrees, or else
    /// the earliest that is not before the last record. All times are differences to the local clock.
    fn first_time(&self, me: NodeId, voters: &[NodeId], last: i64, now: Duration) -> i64 {
        let all =
            self.differences(me, now).into_iter().filter(|clock| voters.contains(&clock.node) || clock.node == me);
        let all: Vec<i64> = all.map(|clock| clock.ahead).collect();
        let majority = voters.len() / 2 + 1;
        let agreed = all.windows(majority).find(|w| w[majority - 1].saturating_sub(w[0]) <= AGREE_US);
        let earliest = || all.iter().copied().find(|ahead| *ahead >= last.saturating_sub(AGREE_US));
        agreed.map(|w| w[majority / 2]).or_else(earliest).unwrap_or(last).max(last)
    }
}

/// Microseconds by which `a` is after `b`.
fn minus(a: CommitTs, b: CommitTs) -> i64 {
    let signed = |t: CommitTs| i64::try_from(t.0).unwrap_or(i64::MAX);
    signed(a).saturating_sub(signed(b))
}

impl Driver {
    /// Returns the format and the clocks that this node sends with each message.
    pub(super) fn sender_info(&self) -> SenderInfo {
        let learned = self.clocks.lock().learned;
        let time = learned.map_or(CommitTs(0), |learned| match self.store() {
            Some(store) => store.time(),
            None => learned.continued_to(self.now()),
        });
        let is_slowed = self.store().is_some_and(|store| store.is_time_slowed());
        SenderInfo { max_format: crate::configuration::NEWEST_FORMAT, wall: self.env.clock.wall(), time, is_slowed }
    }

    /// Compares the clock of another node with the local one, and lets the clock of the cluster follow.
    pub(super) fn compare_clocks(self: &Arc<Self>, from: PeerId, sender: SenderInfo) {
        let cluster = self.cluster();
        let is_member = cluster.configuration.iter().flat_map(|c| c.all_members()).any(|m| m.disk == from.disk);
        if sender.wall == CommitTs(0) || !is_member {
            return;
        }
        let follows = {
            let role = self.status.role();
            role.role != RoleName::Primary && role.primary == Some(from.node)
        };
        let mut clocks = self.clocks.lock();
        clocks.note(from.node, sender.wall, self.env.clock.wall(), self.now());
        let learns = sender.time > CommitTs(0) && (follows || clocks.learned.is_none());
        if learns {
            clocks.learned = Some(LearnedTime { time: sender.time, at: self.now() });
        }
        let Some(store) = self.store() else { return };
        if learns {
            store.set_time(sender.time);
        }
        store.set_time_target(self.median_time(&clocks, store));
        if learns {
            store.slow_down_time(sender.is_slowed);
        }
    }

    /// Keeps the target of the clock current, also on a node that gets no messages.
    pub(super) async fn steer_clock(self: Arc<Self>, store: Arc<Store>) {
        loop {
            store.set_time_target(self.median_time(&self.clocks.lock(), &store));
            mainstay_tasks::periodic::wait(PERIOD / 5).await;
        }
    }

    /// Returns the median of the nodes' wall clocks.
    fn median_time(&self, clocks: &PeerClocks, store: &Store) -> CommitTs {
        let own = self.env.clock.wall();
        // Without the time of the cluster, the earlier of two clocks hides no key too early.
        let cluster = if clocks.learned.is_some() { minus(store.time(), own) } else { i64::MIN };
        CommitTs(own.0.saturating_add_signed(clocks.median(self.me(), cluster, self.now())))
    }

    /// Gives a store the time that this node learned before it had data.
    pub(super) fn pass_time_to(&self, store: &Store) {
        if let Some(learned) = self.clocks.lock().learned {
            store.set_time(learned.continued_to(self.now()));
        }
    }

    /// Chooses the time of the cluster for a new primary, unless the node has already learned it.
    pub(super) fn start_clock(&self, store: &Store) {
        let mut clocks = self.clocks.lock();
        if clocks.learned.is_some() {
            return;
        }
        let cluster = self.cluster();
        let members = cluster.configuration.iter().flat_map(|c| &c.rule.members);
        let voters: Vec<_> = members.filter(|m| m.part.votes()).map(|m| m.node).collect();
        let own = self.env.clock.wall();
        let now = self.now();
        let ahead = clocks.first_time(self.me(), &voters, minus(store.log().last().ts, own), now);
        let time = CommitTs(own.0.saturating_add_signed(ahead));
        clocks.learned = Some(LearnedTime { time, at: now });
        store.set_time(time);
    }

    /// On a primary: microseconds by which the time of the cluster is ahead of the median of its machines.
    #[must_use]
    pub fn time_offset(&self) -> Option<i64> {
        let store = self.store().filter(|_| self.status.role().role == RoleName::Primary)?;
        let median = self.median_time(&self.clocks.lock(), store);
        Some(minus(store.time(), median))
    }

    /// Corrects the time of the cluster, on its primary. If it is behind, it jumps forward. If it is ahead, it runs
    /// slow, because it must never go back.
    pub fn correct_time(&self) {
        let Some(store) = self.store() else { return };
        let clocks = self.clocks.lock();
        let median = self.median_time(&clocks, store);
        store.set_time_target(median);
        if median > store.time() {
            store.set_time(median);
        } else {
            store.slow_down_time(true);
        }
    }

    /// Learns the time of the cluster from a primary whose release does not name it. Such a primary gives records the time of
    /// its wall clock, which also comes with the records.
    pub(super) fn learn_time_from_old_release(&self, store: &Store, primary: PeerId, sent_at_us: u64) {
        let mut clocks = self.clocks.lock();
        if !clocks.others.contains_key(&primary.node) && sent_at_us > 0 {
            let time = CommitTs(sent_at_us).max(store.log().last().ts);
            clocks.learned = Some(LearnedTime { time, at: self.now() });
            store.set_time(time);
        }
    }

    /// Returns the largest difference between the wall clocks of the nodes that this node has heard from lately. A primary
    /// hears from all.
    #[must_use]
    pub fn clock_difference(&self) -> Option<ClockDifference> {
        let all = self.clocks.lock().differences(self.me(), self.now());
        let earliest = all.first()?;
        let latest = all.last()?;
        let difference = Duration::from_micros(latest.ahead.abs_diff(earliest.ahead));
        (latest.node != earliest.node).then_some(ClockDifference {
            ahead: latest.node,
            behind: earliest.node,
            difference,
        })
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
        let mut clocks = PeerClocks::default();
        clocks.note(NodeId(2), CommitTs(10 * HOUR), CommitTs(HOUR), at(0));
        assert_eq!(clocks.median(ME, 20, at(0)), 20, "with two clocks, the time of the cluster decides");
        clocks.note(NodeId(3), CommitTs(HOUR + 50), CommitTs(HOUR), at(0));
        assert_eq!(clocks.median(ME, 0, at(0)), 50);
        // The wrong clock belongs to this node.
        let mut clocks = PeerClocks::default();
        clocks.note(NodeId(2), CommitTs(HOUR), CommitTs(10 * HOUR), at(0));
        clocks.note(NodeId(3), CommitTs(HOUR), CommitTs(10 * HOUR), at(0));
        assert_eq!(clocks.median(ME, 0, at(0)), -i64::try_from(9 * HOUR).unwrap());
    }

    #[test]
    fn a_cluster_starts_with_the_time_of_a_majority_or_else_the_earliest() {
        const S: i64 = 1_000_000;
        // The other clocks and the last record, in seconds after the own clock.
        let first = |others: &[i64], last: i64| {
            let mut clocks = PeerClocks::default();
            for (node, ahead) in (2..).zip(others) {
                clocks.note(
                    NodeId(node),
                    CommitTs((100 * HOUR).saturating_add_signed(ahead * S)),
                    CommitTs(100 * HOUR),
                    at(0),
                );
            }
            clocks.first_time(ME, &[1, 2, 3].map(NodeId), last * S, at(0)) / S
        };
        assert_eq!(first(&[-7200, -7200], -9000), -7200, "this node is wrong");
        assert_eq!(first(&[-7200, 0], -9000), 0, "another node is wrong");
        assert_eq!(first(&[-7200], -9000), -7200, "without a majority, no key may expire early");
        assert_eq!(first(&[-7200], -10), 0, "a clock that is before the last record is wrong");
        assert_eq!(first(&[0, 0], 50), 50, "the time never goes back");
    }

    #[test]
    fn slow_messages_and_silent_nodes_do_not_count() {
        let clock = |ahead, node| NodeClock { ahead, node };
        let mut clocks = PeerClocks::default();
        clocks.note(NodeId(2), CommitTs(HOUR), CommitTs(HOUR + 300), at(0));
        clocks.note(NodeId(2), CommitTs(HOUR), CommitTs(HOUR + 2_000_000), at(1000));
        assert_eq!(clocks.differences(ME, at(1000)), [clock(-300, NodeId(2)), clock(0, ME)]);
        assert_eq!(clocks.differences(ME, at(7000)), [clock(0, ME)]);
        // A clock that was set is noticed after two periods.
        for ms in (7000..20_000).step_by(100) {
            clocks.note(NodeId(2), CommitTs(HOUR), CommitTs(2 * HOUR), at(ms));
        }
        assert_eq!(clocks.differences(ME, at(20_000)), [clock(-i64::try_from(HOUR).unwrap(), NodeId(2)), clock(0, ME)]);
    }
}
