//! What the loss of some members would cost, for the data and for writes.
//!
//! Every report derives its promise from [`SurvivalFacts::if_lost`], which asks the commit rule about the nodes that reach each other.
//! Nothing here decides anything for the cluster.
//! The simulation in `core/sim/losses.rs` destroys members, and compares the result with the promise.

use std::time::Duration;

use crate::configuration::Configuration;
use crate::rule::{CommitRule, DiskId, Member, Mode, NodeId, Part, are_apart};

/// What happens to acknowledged writes, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DurabilityImpact {
    /// Every acknowledged write is on a disk that remains.
    Safe,
    /// Only acknowledged writes within `max_lag` can be lost.
    Bounded,
    /// Nothing limits the loss of acknowledged writes.
    AtRisk,
}

/// What happens to new writes, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AvailabilityImpact {
    /// The primary commits new writes without a pause.
    Continue,
    /// New writes wait for an election, or for a smaller in-sync set.
    Resume,
    /// New writes wait for an operator, for a node that is down, behind or too slow, or for a connection.
    Stop,
}

impl DurabilityImpact {
    /// The name in the protocol and in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Safe => "safe",
            Self::Bounded => "bounded",
            Self::AtRisk => "at_risk",
        }
    }
}

impl AvailabilityImpact {
    /// The name in the protocol and in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Continue => "continue",
            Self::Resume => "resume",
            Self::Stop => "stop",
        }
    }
}

/// What the loss of some members would cost, for acknowledged writes and for new ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailureImpact {
    /// What happens to acknowledged writes.
    pub durability: DurabilityImpact,
    /// A node that is down, and on whose disk `data` relies. Nothing proves that this disk still exists.
    pub relies_on: Option<NodeId>,
    /// What happens to new writes.
    pub availability: AvailabilityImpact,
    /// How long the primary waits for another zone before writes resume (R39).
    pub wait: Duration,
}

impl FailureImpact {
    /// Whether the cluster goes on by itself, and loses no committed record.
    #[must_use]
    pub fn is_survived(self) -> bool {
        self.durability != DurabilityImpact::AtRisk && self.availability != AvailabilityImpact::Stop
    }
}

/// Why a primary cannot commit now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitBlocker {
    /// Only this many voters with data have caught up.
    TooFewCopies(usize),
    /// The primary waits for this last in-sync member outside its zone, for at most this much longer (R39).
    WaitsFor(NodeId, Duration),
}

/// What a primary knows about its cluster at one moment.
#[derive(Clone, Debug)]
pub struct SurvivalFacts {
    pub(crate) configuration: Configuration,
    /// The earlier rules that an election can find if no voter holds `configuration`. `None` if they are not known.
    pub(crate) superseded: Option<Vec<CommitRule>>,
    /// Whether a configuration of this epoch has been confirmed (R9).
    pub(crate) is_established: bool,
    /// Whether the primary has just been elected, so that the others may not have answered yet.
    pub(crate) is_new: bool,
    /// The members that answer and, if they hold data, keep up.
    pub(crate) caught_up: Vec<DiskId>,
    /// The members that have acknowledged every committed record, and can get the tables that they lack.
    pub(crate) complete: Vec<DiskId>,
    /// The members that still have tables in a repository, after a restore.
    pub(crate) with_remote_tables: Vec<DiskId>,
    /// The members that hold the configuration, including its confirmation.
    pub(crate) informed: Vec<DiskId>,
    /// The members whose disks are too slow for an election (R41).
    pub(crate) slow: Vec<DiskId>,
    /// The pairs of members that have caught up, but are not known to reach each other (R42).
    pub(crate) unproven_connections: Vec<[DiskId; 2]>,
    /// The pairs of voters that have caught up, but have not been known to reach each other for some time.
    pub broken_connections: Vec<[NodeId; 2]>,
    /// How long the primary waits before it drops the last in-sync member outside its zone (R39).
    pub degrade_after: Duration,
    /// The member for which writes wait now, because it is the last in-sync copy in another zone (R39).
    pub(crate) awaited: Option<AwaitedMember>,
}

impl SurvivalFacts {
    /// Returns the facts of a fully healthy cluster with this rule.
    #[must_use]
    pub fn healthy(mut rule: CommitRule) -> Self {
        rule.members.iter_mut().for_each(|m| m.in_sync = true);
        let all: Vec<_> = rule.members.iter().map(|m| m.disk).collect();
        Self {
            configuration: Configuration::first(rule),
            superseded: None,
            is_established: true,
            is_new: false,
            caught_up: all.clone(),
            complete: all.clone(),
            with_remote_tables: Vec::new(),
            informed: all,
            slow: Vec::new(),
            unproven_connections: Vec::new(),
            broken_connections: Vec::new(),
            degrade_after: Duration::ZERO,
            awaited: None,
        }
    }

    /// The newest rule.
    #[must_use]
    pub const fn rule(&self) -> &CommitRule {
        &self.configuration.rule
    }

    /// Notes that a member is down, although the primary has not missed its heartbeats yet.
    pub fn set_down(&mut self, node: NodeId) {
        let disk = self.rule().by_node(node).map(|m| m.disk);
        self.caught_up.retain(|other| Some(*other) != disk);
    }

    /// Notes that the repository fails. A member that still has tables there then does not count as a copy.
    pub fn set_repository_down(&mut self) {
        self.complete.retain(|disk| !self.with_remote_tables.contains(disk));
    }

    /// Returns the impact if the members that `is_lost` selects were destroyed now, with their disks.
    #[must_use]
    pub fn if_lost(&self, is_lost: impl Fn(&Member) -> bool) -> FailureImpact {
        let rest: Vec<_> = self.configuration.all_members().filter(|m| !is_lost(m)).collect();
        let up: Vec<_> = rest.iter().copied().filter(|m| self.caught_up.contains(&m.disk)).collect();
        let is_complete = |m: &&&Member| m.part.has_data() && self.complete.contains(&m.disk);
        let copy = rest.iter().filter(is_complete).min_by_key(|m| !m.is_in_sync());
        let active = || self.configuration.active();
        let durability = if copy.is_none() || !active().all(|rule| rule.is_blocked_by(rule.set(among(&rest)))) {
            DurabilityImpact::AtRisk
        } else if !among(&rest)(self.rule().primary) && active().any(|rule| rule.max_lag().is_some()) {
            DurabilityImpact::Bounded
        } else {
            DurabilityImpact::Safe
        };
        let relies_on = copy
            .filter(|_| durability != DurabilityImpact::AtRisk && !up.iter().any(|m| is_complete(&m)))
            .map(|m| m.node);
        let availability = self.writes_with(&up);
        let waits = availability == AvailabilityImpact::Resume && self.loses_other_zones(&up);
        FailureImpact {
            durability,
            relies_on,
            availability,
            wait: if waits { self.degrade_after } else { Duration::ZERO },
        }
    }

    fn writes_with(&self, up: &[&Member]) -> AvailabilityImpact {
        let primary = self.rule().primary;
        let commits = self.configuration.active().all(|rule| rule.commits(rule.set(among(up))))
            && self.in_sync().all(|m| among(up)(m.disk));
        match among(up)(primary) {
            true if self.is_established && commits => AvailabilityImpact::Continue,
            true if self.confirms(&self.reached_by(primary, up)) => AvailabilityImpact::Resume,
            false if self.replaces_primary(up) => AvailabilityImpact::Resume,
            _ => AvailabilityImpact::Stop,
        }
    }

    fn are_connected(&self, a: DiskId, b: DiskId) -> bool {
        !self.unproven_connections.iter().any(|pair| *pair == [a, b] || *pair == [b, a])
    }

    /// Returns the member on `disk`, and those of `up` whose answers it would get in time.
    fn reached_by<'a>(&self, disk: DiskId, up: &[&'a Member]) -> Vec<&'a Member> {
        let answers = |other| self.are_connected(disk, other) && !self.slow.contains(&other);
        up.iter().copied().filter(|m| m.disk == disk || answers(m.disk)).collect()
    }

    /// Whether `nodes` can confirm the configuration: it needs votes in all active rules, copies in the newest (R8).
    fn confirms(&self, nodes: &[&Member]) -> bool {
        self.rule().works_with(self.rule().set(among(nodes)))
            && self.configuration.active().all(|rule| rule.is_majority(rule.set(among(nodes))))
    }

    fn can_lead(&self, disk: DiskId) -> bool {
        self.rule().member(disk).is_some_and(|m| m.part == Part::Voter)
    }

    /// Whether these members elect a primary that commits, whichever of them has the newest log.
    fn replaces_primary(&self, up: &[&Member]) -> bool {
        let candidates = up.iter().map(|m| m.disk).filter(|disk| self.can_lead(*disk));
        let (mut winners, mut losers): (Vec<_>, Vec<_>) =
            candidates.partition(|disk| self.wins_with(&self.reached_by(*disk, up)));
        // A node does not stand while it sees a newer log, even if the node with that log cannot win (R4).
        while let Some(loser) = losers.pop() {
            losers.extend(winners.extract_if(.., |disk| self.are_connected(*disk, loser)));
        }
        winners.iter().any(|disk| !self.slow.contains(disk))
    }

    /// Whether a candidate leads and commits with these members, of which it is one.
    fn wins_with(&self, nodes: &[&Member]) -> bool {
        let active = || self.configuration.active();
        // A member that loses its vote may have the newest log, but cannot lead (R4).
        let vouches = |disk| among(nodes)(disk) && self.can_lead(disk);
        let elects = |rule: &CommitRule| {
            rule.is_blocked_by(rule.set(vouches)) && (rule.max_lag().is_none() || rule.policy.accepts_loss)
        };
        let is_elected = if nodes.iter().any(|m| m.part.votes() && self.informed.contains(&m.disk)) {
            active().all(elects)
        } else {
            let works = |rule: &CommitRule| rule.works_with(rule.set(among(nodes)));
            self.superseded.as_ref().is_some_and(|old| active().chain(old).all(|rule| works(rule) && elects(rule)))
        };
        is_elected && self.confirms(nodes)
    }

    /// The in-sync set of mode `sync`, with the voters that can return to it before the primary notices their loss.
    fn in_sync(&self) -> impl Iterator<Item = &Member> {
        let is_sync = self.rule().commit_mode() == Mode::Sync;
        let voters = self.rule().members.iter().filter(move |m| is_sync && m.part == Part::Voter);
        voters.filter(|m| m.in_sync || self.caught_up.contains(&m.disk))
    }

    /// Whether the in-sync set has to shrink to the primary's zone.
    fn loses_other_zones(&self, up: &[&Member]) -> bool {
        let rule = self.rule();
        let is_outside = |m: &Member| rule.member(rule.primary).is_some_and(|own| are_apart(&own.zone, &m.zone));
        self.in_sync().any(is_outside) && !up.iter().any(|m| m.part == Part::Voter && is_outside(m))
    }

    /// Returns the impact of losing each zone that has a voter. A member without a zone is lost with every zone.
    pub fn zones(&self) -> impl Iterator<Item = (&str, FailureImpact)> {
        self.rule().zones().into_iter().map(|zone| (zone, self.if_lost(|m| !are_apart(&m.zone, zone))))
    }

    /// Whether the voters of one zone can commit among themselves, at the latest when the others have left the in-sync set.
    #[must_use]
    pub fn can_commit_in_one_zone(&self) -> bool {
        let rule = self.rule();
        let nodes_in = |zone| rule.set(|disk| rule.member(disk).is_some_and(|m| !are_apart(&m.zone, zone)));
        rule.zones().into_iter().any(|zone| rule.has_enough_copies(nodes_in(zone)))
    }

    /// Returns the impact of losing each single member.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, FailureImpact)> {
        self.rule().members.iter().map(|lost| (lost.node, self.if_lost(|m| m.node == lost.node)))
    }

    /// How many more voters can fail, whichever they are, so that the cluster [survives](FailureImpact::is_survived).
    #[must_use]
    pub fn tolerated_failures(&self) -> usize {
        let votes = |disk| self.configuration.active().filter_map(|rule| rule.member(disk)).any(|m| m.part.votes());
        let voters: Vec<_> = self.caught_up.iter().copied().filter(|disk| votes(*disk)).collect();
        let survives_any = |failures: &u32| self.is_established && self.survives_any(*failures, &voters, &[]);
        (1..).take(voters.len()).take_while(survives_any).count()
    }

    /// Whether the cluster survives the loss of `lost`, together with this many of `others`.
    fn survives_any(&self, failures: u32, others: &[DiskId], lost: &[DiskId]) -> bool {
        if failures == 0 {
            return self.if_lost(|m| lost.contains(&m.disk)).is_survived();
        }
        (0..others.len()).all(|i| self.survives_any(failures - 1, &others[i + 1..], &[lost, &[others[i]]].concat()))
    }

    /// Returns why the primary cannot commit now. A short pause is no outage: that of a failover, or that before a
    /// silent member leaves the in-sync set (R12).
    #[must_use]
    pub fn commit_blocker(&self) -> Option<CommitBlocker> {
        let rule = self.rule();
        let is_copy = |disk| self.caught_up.contains(&disk) && rule.member(disk).is_some_and(|m| m.part == Part::Voter);
        let copies = rule.set(is_copy);
        if rule.has_enough_copies(copies) || self.is_new {
            return self.awaited.map(|awaited| CommitBlocker::WaitsFor(awaited.node, awaited.left));
        }
        Some(CommitBlocker::TooFewCopies(copies.len()))
    }
}

/// A member that stays in the in-sync set although it holds up writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AwaitedMember {
    pub(crate) node: NodeId,
    /// How much longer it stays.
    pub(crate) left: Duration,
}

fn among(members: &[&Member]) -> impl Fn(DiskId) -> bool {
    move |disk| members.iter().any(|m| m.disk == disk)
}

#[cfg(test)]
mod tests {
    use super::AvailabilityImpact::{Continue, Resume, Stop};
    use super::DurabilityImpact::{AtRisk, Bounded, Safe};
    use super::*;
    use crate::policy::MaxLag;
    use crate::rule::tests::rule;

    /// Each letter is the zone of a node, and a capital is a witness. Node 1 is the primary.
    fn cluster(layout: &str, mode: Mode, min_in_sync: u8) -> SurvivalFacts {
        let witnesses = layout.chars().filter(char::is_ascii_uppercase).count() as u64;
        let mut rule = CommitRule { min_in_sync, ..rule(mode, layout.len() as u64 - witnesses, witnesses) };
        rule.members.iter_mut().zip(layout.to_lowercase().chars()).for_each(|(m, zone)| m.zone = zone.into());
        SurvivalFacts::healthy(rule)
    }

    fn costs(cluster: &SurvivalFacts) -> Vec<(DurabilityImpact, AvailabilityImpact)> {
        cluster.zones().map(|(_, impact)| (impact.durability, impact.availability)).take(2).collect()
    }

    #[test]
    fn an_outage_is_told_from_a_loss() {
        let semi_sync = Mode::SemiSync { k: 1 };
        for (layout, mode, min_in_sync, expected) in [
            ("abc", Mode::Quorum, 1, [(Safe, Resume), (Safe, Continue)]),
            ("aabbC", Mode::Quorum, 1, [(Safe, Stop), (Safe, Stop)]),
            ("aabbC", semi_sync, 1, [(AtRisk, Stop), (Safe, Continue)]),
            ("aabbC", Mode::Sync, 2, [(Safe, Resume), (Safe, Resume)]),
            ("aabbC", Mode::Sync, 3, [(Safe, Stop), (Safe, Stop)]),
            ("abC", semi_sync, 1, [(Safe, Stop), (Safe, Stop)]),
            ("aab", Mode::Quorum, 1, [(AtRisk, Stop), (Safe, Continue)]),
            ("aab", Mode::Sync, 1, [(Safe, Stop), (Safe, Resume)]),
            ("abc", Mode::Async, 1, [(AtRisk, Stop), (Safe, Continue)]),
        ] {
            assert_eq!(costs(&cluster(layout, mode, min_in_sync)), expected, "{layout} {mode} {min_in_sync}");
        }
    }

    #[test]
    fn a_node_that_needs_the_repository_is_no_copy_while_that_is_down() {
        for (fetching, expected) in [(0..0, [Safe; 3]), (1..3, [AtRisk, Safe, Safe]), (0..3, [AtRisk; 3])] {
            let mut facts = cluster("abc", Mode::Quorum, 1);
            facts.with_remote_tables = facts.complete[fetching].to_vec();
            assert!(facts.nodes().all(|(_, impact)| impact.durability == Safe));
            facts.set_repository_down();
            assert_eq!(facts.nodes().map(|(_, impact)| impact.durability).collect::<Vec<_>>(), expected);
            assert_eq!(facts.tolerated_failures(), usize::from(expected == [Safe; 3]));
        }
    }

    #[test]
    fn a_bound_holds_only_if_the_lost_zone_cannot_commit_alone() {
        for (layout, accepts_loss, expected) in
            [("abc", true, (Bounded, Resume)), ("abc", false, (Bounded, Stop)), ("aab", true, (AtRisk, Stop))]
        {
            let mut cluster = cluster(layout, Mode::Async, 1);
            let policy = &mut cluster.configuration.rule.policy;
            policy.max_lag = Some(MaxLag::Bytes(1));
            policy.accepts_loss = accepts_loss;
            assert_eq!(costs(&cluster)[0], expected, "{layout}");
        }
    }

    #[test]
    fn only_the_votes_count_that_a_candidate_could_collect() {
        // The cut connections and the slow disks, by node, and what the loss of zone a means for writes.
        for (layout, mode, cuts, slow, expected) in [
            ("abc", Mode::Quorum, &[[2, 3]][..], &[][..], Stop),
            ("abc", Mode::Quorum, &[], &[3], Stop),
            ("abc", Mode::Quorum, &[], &[1], Resume),
            ("aabbC", Mode::Sync, &[[3, 5], [4, 5]], &[], Stop),
            ("aabbC", Mode::Sync, &[[2, 5]], &[], Resume),
            // Node 4 reaches both, but node 3 may have a newer log.
            ("aabbC", Mode::Sync, &[[3, 5]], &[], Stop),
            ("abcde", Mode::Quorum, &[[2, 3]], &[], Resume),
            ("abcde", Mode::Quorum, &[], &[5], Resume),
            ("abcde", Mode::Quorum, &[[2, 5], [3, 5], [4, 5]], &[], Resume),
        ] {
            let mut cluster = cluster(layout, mode, 2);
            let disks = cluster.caught_up.clone();
            cluster.unproven_connections = cuts.iter().map(|pair| pair.map(|node: usize| disks[node - 1])).collect();
            cluster.slow = slow.iter().map(|node: &usize| disks[node - 1]).collect();
            assert_eq!(costs(&cluster)[0], (Safe, expected), "{layout} without {cuts:?}, slow: {slow:?}");
        }
    }

    #[test]
    fn a_copy_on_a_node_that_is_down_is_named() {
        let mut cluster = cluster("abC", Mode::Sync, 2);
        let of_primary =
            |cluster: &SurvivalFacts| cluster.nodes().map(|(_, impact)| (impact.durability, impact.relies_on)).next();
        assert_eq!((of_primary(&cluster), cluster.commit_blocker()), (Some((Safe, None)), None));
        cluster.set_down(NodeId(2));
        assert_eq!(of_primary(&cluster), Some((Safe, Some(NodeId(2)))));
        assert_eq!(cluster.commit_blocker(), Some(CommitBlocker::TooFewCopies(1)));
        cluster.complete.truncate(1);
        assert_eq!(of_primary(&cluster), Some((AtRisk, None)));
    }

    #[test]
    fn tolerated_failures_count_what_heals_without_an_operator() {
        let of = |mode, n| SurvivalFacts::healthy(rule(mode, n, 0)).tolerated_failures();
        assert_eq!((of(Mode::Quorum, 1), of(Mode::Quorum, 3), of(Mode::Quorum, 5)), (0, 1, 2));
        assert_eq!((of(Mode::Sync, 2), of(Mode::Sync, 3)), (0, 1));
        assert_eq!((of(Mode::SemiSync { k: 1 }, 3), of(Mode::Async, 3)), (1, 0));
        let mut with_witness = cluster("abC", Mode::Sync, 1);
        assert_eq!(with_witness.tolerated_failures(), 1);
        with_witness.set_down(NodeId(3));
        assert_eq!(with_witness.tolerated_failures(), 0);
    }
}
