//! Finding a primary, and becoming one: probes, candidacy, and the first configuration of an epoch.
//!
//! A node becomes a candidate only if the answers to its probes show that it would win. So a node that cannot win, or
//! that alone has lost the primary, disturbs nobody (R18).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mainstay_engine::Epoch;

use super::{
    ChangeRefusal, Claim, Core, Effect, LogEnd, Message, NodeReport, PeerId, PrimaryState, Promise, Recipient, Role,
    STALL, Timeouts, omits,
};
use crate::configuration::{Configuration, ConfigurationId, add_predecessor};
use crate::rule::{CommitRule, DiskId, Member, Mode, NodeId, Part};

/// Maximum number of nodes whose answers are remembered: more than a cluster has members.
const REPLIES_MAX: usize = 64;

/// What an operator accepts so that a node can lead (R5).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForcedPromotion {
    /// Whether to lead although committed records may be missing.
    pub accept_loss: bool,
    /// Voters that are gone forever, with their disks. They count as having voted and leave the configuration.
    pub destroyed: Vec<NodeId>,
    /// The operator has decided for this data against an archive or another cluster. That begins a timeline, even if the claim
    /// changes before the votes arrive.
    pub decides: bool,
}

/// The state of a node while it collects votes.
#[derive(Clone, Debug, PartialEq)]
pub struct CandidateState {
    epoch: Epoch,
    since: Duration,
    /// When to repeat requests that were not answered.
    ask_at: Duration,
    /// End of this node's own log, once it is synced.
    own: Option<LogEnd>,
    votes: BTreeMap<DiskId, NodeReport>,
    /// Voters that have voted for another candidate in this epoch.
    refusals: BTreeSet<DiskId>,
    take_over: Option<Epoch>,
    force: ForcedPromotion,
}

impl CandidateState {
    pub(super) const fn accepts_loss(&self) -> bool {
        self.force.accept_loss
    }
}

/// The probes of a node without a live primary, and their replies (R18).
#[derive(Clone, Debug, Default)]
pub(super) struct PreVoteState {
    /// This node neither probes nor becomes a candidate before this time.
    wait_until: Duration,
    probe_at: Duration,
    /// Since when this node has had no primary.
    since: Option<Duration>,
    replies: BTreeMap<PeerId, ProbeReply>,
    /// The newest format that each node reads, by its last answer to a probe.
    max_formats: BTreeMap<PeerId, u32>,
}

/// What a node has said about itself, in the answer to a probe or with a vote.
#[derive(Clone, Debug)]
struct ProbeReply {
    received_at: Duration,
    report: NodeReport,
}

impl PreVoteState {
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Keeps this node from probing and from becoming a candidate before `until`.
    pub(super) const fn postpone(&mut self, until: Duration) {
        self.wait_until = until;
    }

    pub(super) fn wait_at_most_until(&mut self, until: Duration) {
        self.wait_until = self.wait_until.min(until);
    }

    pub(super) fn time_without_primary(&self, now: Duration) -> Duration {
        self.since.map_or(Duration::ZERO, |since| now.saturating_sub(since))
    }

    /// The answers of the last probes, by disk.
    fn recent_replies(&self, now: Duration, timeouts: Timeouts) -> BTreeMap<DiskId, &NodeReport> {
        self.replies_within(now, 2 * timeouts.read_lease)
    }

    fn replies_within(&self, now: Duration, age: Duration) -> BTreeMap<DiskId, &NodeReport> {
        self.reports_within(now, age).map(|(peer, report)| (peer.disk, report)).collect()
    }

    fn reports_within(&self, now: Duration, age: Duration) -> impl Iterator<Item = (&PeerId, &NodeReport)> {
        let recent = self.replies.iter().filter(move |(_, reply)| now.saturating_sub(reply.received_at) < age);
        recent.map(|(peer, reply)| (peer, &reply.report))
    }
}

/// The result of a tally of votes, or of replies to probes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum VoteResult {
    /// The candidate can lead. `lossy` is set if it can only because the operator accepts a loss.
    Leads { lossy: bool },
    /// The node does not hold data in the newest configuration.
    NoCandidate,
    /// The node is a learner, and not all voters with data are declared destroyed.
    Learner,
    /// Another node has a newer log.
    Behind(DiskId),
    /// The votes are no majority, so another primary could exist.
    NoMajority,
    /// A committed record could be on the missing voters only.
    NotBlocked,
    /// This record is known to be committed, and no voter has it (R37).
    LacksCommit(LogEnd),
}

impl Core {
    /// The newest configuration among this node's own and those in the replies. Only replies from disks that an active
    /// configuration names count, because another disk knows nothing of the votes and records of a member (R2, R3).
    fn newest_configuration<'a>(&'a self, replies: &BTreeMap<DiskId, &'a NodeReport>) -> Option<&'a Configuration> {
        let mut newest = self.promise.configuration.as_ref()?;
        if omits!(self, NewestConfiguration) {
            return Some(newest);
        }
        loop {
            let is_named = |disk: DiskId| newest.active().any(|rule| rule.member(disk).is_some());
            let named = replies.iter().filter(|(disk, _)| is_named(**disk));
            match named.filter_map(|(_, r)| r.configuration.as_ref()).max_by_key(|c| c.stored()) {
                Some(c) if c.stored() > newest.stored() => newest = c,
                _ => return Some(newest),
            }
        }
    }

    /// Whether this node, with its log ending at `own`, can lead with these votes (R4).
    ///
    /// The votes must prove two things: that the epoch gets no second primary, and that this log has every committed record. In
    /// Raft, a majority proves both. Here a record can be committed by fewer nodes, so the second needs a proof of its own.
    pub(super) fn tally_votes(
        &self,
        own: LogEnd,
        votes: &BTreeMap<DiskId, &NodeReport>,
        force: &ForcedPromotion,
    ) -> VoteResult {
        // This node's own configuration may be outdated, and with it the answer to who votes (R3).
        let Some(configuration) = self.newest_configuration(votes) else { return VoteResult::NoCandidate };

        // Only a voter with data leads. A learner may if an operator declares all of those destroyed, and accepts the loss (R5).
        let is_lost = |m: &Member| force.destroyed.contains(&m.node) && !votes.contains_key(&m.disk);
        let no_voter_is_left = configuration.all_members().all(|m| m.part != Part::Voter || is_lost(m));
        let learners_lead = no_voter_is_left && force.accept_loss;
        let can_lead = |disk| {
            let part = configuration.rule.member(disk).map(|m| m.part);
            part == Some(Part::Voter) || learners_lead && part.is_some_and(Part::has_data)
        };
        if !can_lead(self.me.disk) {
            let is_learner = configuration.rule.member(self.me.disk).is_some_and(|m| m.part.has_data());
            return if is_learner && self.facts.has_data { VoteResult::Learner } else { VoteResult::NoCandidate };
        }

        // Voters do not compare logs, so the candidate does. A node with a newer log must lead instead, if it can.
        let is_newer = |report: &NodeReport| report.last > own && !omits!(self, NewestLog);
        if let Some((disk, _)) = votes.iter().find(|(disk, r)| is_newer(r) && can_lead(**disk)) {
            return VoteResult::Behind(*disk);
        }

        // A learner takes no part in commits, so nothing proves that it has every record.
        let mut lossy = learners_lead;
        // While a change is pending, an earlier primary may have acted under any of these rules (R10).
        let active = if omits!(self, Pending) { 1 } else { usize::MAX };
        for rule in configuration.active().take(active) {
            // The first proof: any two majorities share a voter, which votes only once. No accepted loss waives this. But a
            // destroyed node can vote for nobody else, so it counts.
            let is_destroyed = |disk| rule.member(disk).is_some_and(|m| force.destroyed.contains(&m.node));
            let voted = rule.set(|d| d == self.me.disk || votes.contains_key(&d) || is_destroyed(d));
            if !rule.is_majority(voted) && !omits!(self, Majority) {
                return VoteResult::NoMajority;
            }

            // The second proof: the other nodes could have committed nothing among themselves. Then each committed record is on
            // a node that vouches for its log, and none of those logs is newer than this one.
            let can_vouch = |d| match votes.get(&d) {
                // A node that is being removed can have a newer log, but cannot lead. Then the others have to prove that
                // nothing in it was committed.
                Some(report) => report.can_vouch && !is_newer(report),
                // This node vouches for itself, unless it has lost data and not caught up since.
                None => d == self.me.disk && own.lsn >= self.promise.catch_up_to,
            };
            // With `max_lag`, the old primary may have acknowledged more than was committed. Without an operator, only the
            // policy gives that up (R27).
            let may_lose = rule.policy.accepts_loss || omits!(self, LossPolicy);
            let needs_primary = !may_lose && self.misses_primary(rule, votes);
            if (needs_primary || !rule.is_blocked_by(rule.set(can_vouch))) && !omits!(self, Blocking) {
                if !force.accept_loss {
                    return VoteResult::NotBlocked;
                }
                lossy = true;
            }
        }

        // Both proofs rely on disks that keep what they were given. A known commit that this log lacks shows otherwise (R37).
        match self.missing_commit(own, votes) {
            Some(record) if !force.accept_loss => VoteResult::LacksCommit(record),
            missing => VoteResult::Leads { lossy: lossy || missing.is_some() },
        }
    }

    /// Looks for a primary, and starts an election if there is none.
    pub(super) fn tick_election(&mut self) {
        let timeouts = self.timeouts();
        let now = self.facts.now;
        let timeout = self.election_timeout();
        if let Role::Candidate(candidate) = &mut self.role {
            if now.saturating_sub(candidate.since) > timeout {
                self.abandon_candidacy("too few voters answered");
            } else if now >= candidate.ask_at {
                candidate.ask_at = now + 2 * timeouts.heartbeat;
                self.ask_for_votes();
            }
            return;
        }
        if self.primary_is_alive() || now < self.pre_vote.wait_until {
            return;
        }
        let since = *self.pre_vote.since.get_or_insert(now);
        if now < self.pre_vote.probe_at {
            return self.maybe_campaign();
        }
        // After a while without any primary, the nodes that are needed are down and there is no hurry.
        self.pre_vote.probe_at = now
            + if now.saturating_sub(since) < 5 * timeouts.timeout {
                timeouts.heartbeat
            } else {
                Timeouts::SITE.read_lease
            };
        let Some(configuration) = &self.promise.configuration else { return self.create_or_join_cluster() };
        if configuration.id == ConfigurationId::default()
            && configuration.rule.primary == self.me.disk
            && !self.facts.has_data
        {
            // The node was stopped while it created the cluster.
            return self.effects.push(Effect::CreateLog);
        }
        let replies = self.pre_vote.recent_replies(now, timeouts);
        let is_removed =
            self.newest_configuration(&replies).is_some_and(|c| !c.all_members().any(|m| m.disk == self.me.disk));
        let others = self.other_members(&replies, |_| true);
        self.send_to_all(others.clone(), &Message::Probe);
        // The others may have been moved while this node was down.
        self.probe_known_nodes();
        if is_removed {
            return self.rejoin_or_advise(others);
        }
        if let Some(why) = self.claim.refusal() {
            return self.effects.push(Effect::Refused(ChangeRefusal(why.clone())));
        }
        self.maybe_campaign();
    }

    /// The other members of the active configurations whose part satisfies `is_asked`.
    fn other_members(
        &self,
        replies: &BTreeMap<DiskId, &NodeReport>,
        is_asked: impl Fn(Part) -> bool,
    ) -> Vec<Recipient> {
        let Some(configuration) = self.newest_configuration(replies) else { return Vec::new() };
        // A voter that is becoming a spare has both parts until that is confirmed.
        let had_part = |disk| configuration.active().filter_map(|r| r.member(disk)).any(|m| is_asked(m.part));
        let has_part = |m: &Member| if omits!(self, FormerVoter) { is_asked(m.part) } else { had_part(m.disk) };
        let others = configuration.all_members().filter(|m| m.disk != self.me.disk && has_part(m));
        others.map(Recipient::from).collect()
    }

    pub(super) fn on_report(&mut self, from: PeerId, report: NodeReport, reads: u32) {
        self.note_answer(from.disk);
        if self.pre_vote.replies.len() >= REPLIES_MAX {
            self.pre_vote.replies.clear();
            self.pre_vote.max_formats.clear();
        }
        self.pre_vote.max_formats.insert(from, reads);
        if let (Some(old), Some(new)) = (&self.promise.configuration, &report.configuration) {
            let is_removed = new.confirmed && new.rule.member(self.me.disk).is_none() && !self.is_being_added();
            if is_removed && new.stored() > old.stored() && old.all_members().any(|m| m.disk == from.disk) {
                // No primary sends heartbeats to a removed node, so it has to learn here that it was removed.
                self.promise.configuration = Some(new.clone());
                self.save();
            }
        }
        self.pre_vote.replies.insert(from, ProbeReply { received_at: self.facts.now, report });
        if self.promise.configuration.is_some() {
            self.maybe_campaign();
        }
    }

    /// Becomes a candidate if this node would win, and no better candidate still has its turn. Among equal logs, a node in a
    /// preferred zone has the first turn (R33).
    fn maybe_campaign(&mut self) {
        let timeouts = self.timeouts();
        let now = self.facts.now;

        // It is a candidate or the primary already, or it follows a primary that is alive.
        if !matches!(self.role, Role::Following) || self.primary_is_alive() {
            return;
        }
        // Another cluster has taken over, or the archive may have more than this log (R38).
        if !self.claim.may_lead() {
            return;
        }
        // It has voted and gives that candidate time (R20), or it backs off after a failed attempt (R19).
        if now < self.pre_vote.wait_until {
            return;
        }
        // A primary needs a log. It also needs a disk that works, and its own vote, which a read lease forbids (R22). The only
        // voter is excused from these two, because no other node could lead.
        let is_able = self.facts.sync_age < STALL && self.read_lease_has_ended();
        let is_alone = self.rule().is_some_and(|r| r.voters() == r.set(|d| d == self.me.disk));
        if !self.facts.has_data || !(is_able || is_alone) {
            return;
        }

        // The answers to the probes are counted as if they were votes. A node that would lose raises no epoch (R18).
        let own = self.facts.last;
        let replies = self.pre_vote.recent_replies(now, timeouts);
        match self.tally_votes(own, &replies, &ForcedPromotion::default()) {
            VoteResult::Leads { .. } => {}
            // No node that answers will do better, so an operator has to know.
            lacks @ VoteResult::LacksCommit(_) => return self.refuse(self.refusal_reason(&lacks).unwrap_or_default()),
            // Another node stands, or more nodes have to answer.
            _ => return,
        }
        // If the others still reach the primary, the fault is in this node's own network connection.
        let Some(configuration) = self.newest_configuration(&replies) else { return };
        let sees_none = |d| d == self.me.disk || replies.get(&d).is_some_and(|r| !r.primary_alive);
        if !configuration.active().all(|rule| rule.is_majority(rule.set(sees_none))) {
            return;
        }

        // Other voters with the same log may have come this far. They would split the vote, so they take turns: each one waits
        // for every node that ranks before it (R19, R36). Such a node keeps its turn while it is silent to store its vote.
        let rivals = self.pre_vote.replies_within(now, 2 * self.election_turn());
        let Some(me) = configuration.rule.member(self.me.disk) else { return };
        let rank = |m: &Member, is_unfit| (self.precedence(&configuration.rule, m, is_unfit, true), m.node);
        let is_better = |m: &&Member| {
            let ranks_before =
                |r: &NodeReport| r.last == own && r.can_vouch && rank(m, r.is_unfit) < rank(me, self.is_unfit());
            m.part == Part::Voter
                && rivals.get(&m.disk).is_some_and(|r| r.has_data && (r.last > own || ranks_before(r)))
        };
        let better = configuration.rule.members.iter().filter(is_better).count();
        // The read lease of the old primary ends for all candidates at about the same time, so the turns count from there.
        let lease_end = self.read_lease_until.max(self.may_vote_from);
        let mut first_turn = self.pre_vote.since.unwrap_or(now).max(lease_end);
        // If the old primary only restarts, its acknowledged writes need not be lost. It gets the time for that (R27).
        if self.possible_loss(configuration, &replies).is_some() && !omits!(self, RestartTime) {
            first_turn = first_turn.max(lease_end + timeouts.timeout);
            if now < first_turn {
                return;
            }
        }
        if now.saturating_sub(first_turn) >= self.election_turn() * u32::try_from(better).unwrap_or(u32::MAX) {
            self.become_candidate(None, ForcedPromotion::default());
        }
    }

    pub(super) fn on_take_over(&mut self, from: PeerId, epoch: Epoch) {
        let of_primary = (self.promise.epoch, self.promise.primary) == (epoch, Some(from));
        let may_lead = matches!(self.role, Role::Following) && self.claim.may_lead();
        if of_primary && may_lead && self.facts.has_data {
            self.become_candidate(Some(epoch), ForcedPromotion::default());
        }
    }

    /// Handles an operator's request to lead although the votes do not prove that nothing is lost. If the accepted loss
    /// is not enough either, nothing changes.
    pub(super) fn on_force(&mut self, mut force: ForcedPromotion) {
        force.decides = force.accept_loss && (force.decides || self.is_disputed());
        let refuse = |core: &mut Self, why: String| core.effects.push(Effect::Refused(ChangeRefusal(why)));
        if matches!(self.role, Role::Primary(_)) && (force.decides || self.is_blocked_without(&force.destroyed)) {
            // This node gives up its read leases, so the voters need not wait for them.
            return self.become_candidate(Some(self.promise.epoch), force);
        }
        if let Some(why) = self.claim.refusal().filter(|_| !force.accept_loss) {
            return refuse(self, why.clone());
        }
        if self.survival().is_some_and(|survival| survival.commit_blocker().is_some()) {
            return refuse(
                self,
                "this node is the primary, but cannot commit; `mainstay status` says how to go on".into(),
            );
        }
        if self.primary_is_alive() {
            return refuse(self, "there is a primary; `mainstay cluster switchover` hands over without a loss".into());
        }
        let replies = self.pre_vote.recent_replies(self.facts.now, self.timeouts());
        let members = self.configuration().into_iter().flat_map(Configuration::all_members);
        let answering = members.filter(|m| m.disk == self.me.disk || replies.contains_key(&m.disk));
        if let Some(node) = answering.map(|m| m.node).filter(|node| force.destroyed.contains(node)).min() {
            return refuse(self, format!("node {node} answers, so it is not destroyed; remove it from --destroyed"));
        }
        if !self.read_lease_has_ended() {
            return refuse(self, "the old primary may answer reads for another moment; try again".into());
        }
        let result =
            self.tally_votes(self.facts.last, &self.pre_vote.recent_replies(self.facts.now, self.timeouts()), &force);
        match self.refusal_reason(&result) {
            None => self.become_candidate(None, force),
            Some(why) => refuse(self, why),
        }
    }

    /// Whether this node is a primary that has not been able to commit since its election, while these members are silent.
    fn is_blocked_without(&self, nodes: &[NodeId]) -> bool {
        let (Role::Primary(state), Some(rule)) = (&self.role, self.rule()) else { return false };
        let is_silent = |m: &Member| {
            let heard = state.peers.get(&m.disk).and_then(|peer| peer.last_heard_at).unwrap_or(state.since());
            m.disk != self.me.disk && self.facts.now.saturating_sub(heard) >= self.timeouts().timeout
        };
        !state.is_established
            && !nodes.is_empty()
            && nodes.iter().all(|node| rule.by_node(*node).is_some_and(is_silent))
    }

    /// Explains to the operator why this node cannot lead; `None` if it can.
    fn refusal_reason(&self, result: &VoteResult) -> Option<String> {
        let replies = self.pre_vote.recent_replies(self.facts.now, self.timeouts());
        let members = || self.newest_configuration(&replies).into_iter().flat_map(Configuration::all_members);
        let voters = || members().filter(|m| m.disk != self.me.disk && matches!(m.part, Part::Voter | Part::Witness));
        let names = |proves: &dyn Fn(&NodeReport) -> bool| {
            let missing = voters().filter(|m| !replies.get(&m.disk).is_some_and(|r| proves(r)));
            missing.map(|m| m.node.to_string()).collect::<Vec<_>>().join(",")
        };
        Some(match result {
            VoteResult::Leads { .. } => return None,
            VoteResult::NoCandidate => "this node holds no data in the newest configuration".into(),
            VoteResult::Learner => {
                let with_data = members().filter(|m| m.part == Part::Voter);
                let nodes = with_data.map(|m| m.node.to_string()).collect::<Vec<_>>().join(",");
                format!(
                    "this node is a learner; start one of the nodes {nodes}, or, if all of them are gone forever, promote \
                     with --accept-loss --destroyed {nodes}"
                )
            }
            VoteResult::Behind(disk) => match members().find(|m| m.disk == *disk) {
                Some(m) => format!("node {} has newer records; promote that node", m.node),
                None => "another node has newer records; promote that node".into(),
            },
            VoteResult::NoMajority => format!(
                "a majority of the voters does not answer, so another primary could exist; start one of the nodes {0}, or, \
                 if they are gone forever, promote with --accept-loss --destroyed {0}",
                names(&|_| true)
            ),
            VoteResult::NotBlocked => format!(
                "committed records could be on the nodes {}, which do not answer, lack data, or are being removed; start \
                 one that does not answer, or promote with --accept-loss",
                names(&|r| r.can_vouch && r.last <= self.facts.last)
            ),
            VoteResult::LacksCommit(LogEnd { lsn, .. }) => format!(
                "the record with LSN {lsn} was committed, but no node that answers has it, so a disk was rolled back to an earlier \
                 state; start the other nodes, or give up these writes with `mainstay cluster promote --accept-loss`"
            ),
        })
    }

    /// Votes for itself in a new epoch, and asks the others.
    fn become_candidate(&mut self, take_over: Option<Epoch>, force: ForcedPromotion) {
        let timeouts = self.timeouts();
        let now = self.facts.now;
        let known = self.pre_vote.replies.values().map(|reply| reply.report.epoch);
        let highest = known.chain([self.promise.epoch, self.facts.last.epoch]).max().unwrap_or_default();
        let epoch = highest.next();
        self.promise.epoch = epoch;
        self.promise.primary = Some(self.me);
        self.deferred_vote = None;
        self.voting_for = None;
        self.primary_heard_at = None;
        if !omits!(self, StoredVote) {
            self.save();
        }
        if take_over.is_some() || force != ForcedPromotion::default() {
            self.planned_epoch = epoch;
        }
        let ask_at = now + 2 * timeouts.heartbeat;
        let votes = BTreeMap::new();
        let refusals = BTreeSet::new();
        let candidate = CandidateState { epoch, since: now, ask_at, own: None, votes, refusals, take_over, force };
        self.role = Role::Candidate(candidate);
        self.effects.push(Effect::SyncLog { epoch });
        self.ask_for_votes();
    }

    fn ask_for_votes(&mut self) {
        let Role::Candidate(candidate) = &self.role else { return };
        let message = Message::RequestVote { epoch: candidate.epoch, take_over: candidate.take_over };
        let votes: BTreeMap<_, _> = candidate.votes.iter().map(|(d, r)| (*d, r)).collect();
        let may_vote = |part| matches!(part, Part::Voter | Part::Witness);
        let mut missing = self.other_members(&votes, may_vote);
        missing.retain(|voter| !votes.contains_key(&voter.disk));
        self.send_to_all(missing, &message);
    }

    pub(super) fn on_vote(&mut self, from: PeerId, epoch: Epoch, granted: bool, report: NodeReport) {
        // Even a late or denied vote says what the voter knows, like the answer to a probe.
        self.pre_vote.replies.insert(from, ProbeReply { received_at: self.facts.now, report: report.clone() });
        let Role::Candidate(candidate) = &mut self.role else { return };
        if candidate.epoch != epoch {
            return;
        }
        if !granted {
            // The voter has voted for another candidate. If that has a higher epoch, or no majority is left, waiting is useless.
            candidate.refusals.insert(from.disk);
            let may_win = |rule: &CommitRule| rule.is_majority(rule.set(|d| !candidate.refusals.contains(&d)));
            let is_split = !self.promise.configuration.iter().flat_map(Configuration::active).all(may_win);
            if report.epoch > epoch || is_split {
                self.abandon_candidacy("the other voters have voted for another candidate");
            }
            return;
        }
        // A newer configuration may have voters that were not asked yet (R3).
        let known = self.promise.configuration.as_ref().map(Configuration::stored);
        let names_others = report.configuration.as_ref().map(Configuration::stored) > known;
        candidate.votes.insert(from.disk, report);
        if names_others {
            self.ask_for_votes();
        }
        self.count_votes();
    }

    pub(super) fn on_own_log_synced(&mut self, last: LogEnd) {
        if let Role::Candidate(candidate) = &mut self.role {
            candidate.own = Some(last);
            self.count_votes();
        }
    }

    /// Tallies the votes so far, and then leads, gives up, or waits for more.
    fn count_votes(&mut self) {
        let Role::Candidate(candidate) = &self.role else { return };
        // Like every vote, its own counts only when its log is on disk (R1).
        let Some(own) = candidate.own else { return };
        let votes = candidate.votes.iter().map(|(d, r)| (*d, r)).collect();
        match self.tally_votes(own, &votes, &candidate.force) {
            VoteResult::Leads { lossy } => {
                // The operator's decision between two clusters begins a timeline.
                let decides = candidate.force.decides || candidate.force.accept_loss && self.claim != Claim::Undisputed;
                if decides {
                    self.claim = Claim::Undisputed;
                }
                self.become_primary(lossy || decides);
            }
            // No further vote makes this log the newest one.
            VoteResult::Behind(_) => self.abandon_candidacy("another node has newer records"),
            // A spare may have become a voter without knowing it. The votes that bring that configuration are still missing.
            VoteResult::NoCandidate | VoteResult::Learner if self.is_voter_by_probes() => {}
            // It has lost its vote in a change that it did not know of.
            VoteResult::NoCandidate | VoteResult::Learner => {
                self.abandon_candidacy("this node is no voter with data in the newest configuration");
            }
            // Further votes can change these. If none arrive, `tick_election` ends the candidacy.
            VoteResult::NoMajority | VoteResult::NotBlocked | VoteResult::LacksCommit(_) => {}
        }
    }

    fn is_voter_by_probes(&self) -> bool {
        let replies = self.pre_vote.replies.iter().map(|(peer, reply)| (peer.disk, &reply.report)).collect();
        let me = self.newest_configuration(&replies).and_then(|c| c.rule.member(self.me.disk));
        me.is_some_and(|m| m.part == Part::Voter)
    }

    fn abandon_candidacy(&mut self, why: &str) {
        let Role::Candidate(candidate) = &self.role else { return };
        if candidate.force != ForcedPromotion::default() {
            self.effects.push(Effect::Refused(ChangeRefusal(format!("{why}; the node goes on trying without a loss"))));
        }
        self.resign();
        self.pre_vote.wait_until = self.facts.now + self.random_below(self.election_turn());
    }

    /// Stores the first configuration of the new epoch, and starts the epoch. The newest configuration may have reached only a few
    /// nodes, and storing it again with the new epoch supersedes all others (R6).
    fn become_primary(&mut self, lossy: bool) {
        let Role::Candidate(candidate) = &self.role else { return };
        let votes: BTreeMap<_, _> = candidate.votes.iter().map(|(d, r)| (*d, r)).collect();
        let Some(newest) = self.newest_configuration(&votes) else { return };
        let epoch = candidate.epoch;
        let me = self.me.disk;
        let mut rule = CommitRule { primary: me, ..newest.rule.clone() };
        let failover = self.possible_loss(newest, &votes).filter(|_| candidate.take_over.is_none() && !lossy);
        if rule.commit_mode() == Mode::Sync {
            // The nodes that answered a moment ago will vote, too. A primary that hands over is there as well.
            let replies = self.pre_vote.recent_replies(self.facts.now, self.timeouts());
            let answers = |d: DiskId| votes.get(&d).or(replies.get(&d)).is_some_and(|r| r.can_vouch);
            let is_here = |d: DiskId| candidate.take_over.is_some() || answers(d);
            rule.members.iter_mut().for_each(|m| m.in_sync = m.disk == me || m.in_sync && is_here(m.disk));
            if self.degrade_delay(&newest.rule, &rule).is_some() {
                let awaited = newest.rule.members.iter().filter(|m| m.is_in_sync() && self.is_in_other_zone(m));
                awaited.for_each(|m| rule.set_in_sync(m.disk, true));
            }
        }
        for m in &mut rule.members {
            if m.disk == me {
                m.addr = self.options.addr.clone();
                m.client_addr = self.options.client_addr.clone();
            } else if let Some(moved) = self.moved.get(&m.disk) {
                m.addr = moved.addr.clone();
                m.client_addr = moved.client_addr.clone();
            }
        }
        // A learner that leads is the first voter of the new timeline.
        rule.set_part(me, Part::Voter);
        let is_destroyed = |m: &Member| candidate.force.destroyed.contains(&m.node);
        let destroyed: BTreeSet<DiskId> = newest.all_members().filter(|m| is_destroyed(m)).map(|m| m.disk).collect();
        if !destroyed.is_empty() {
            rule.members.retain(|m| !destroyed.contains(&m.disk));
            reduce_to_members(&mut rule);
        }
        let mut predecessors = Vec::new();
        if !newest.active().all(|r| add_predecessor(&mut predecessors, r)) {
            // Every further election would add another one: the nodes that are missing have to come back first.
            return self.abandon_candidacy("too many unconfirmed configurations");
        }
        let id = ConfigurationId { epoch, version: 0 };
        let format = newest.format;
        let configuration = Configuration { id, format, rule, predecessors, confirmed: false };
        let in_force = configuration.predecessors.clone();
        self.promise.configuration = Some(configuration);
        self.save();
        let mut state = PrimaryState::new(epoch, in_force, destroyed, self.facts.now);
        state.early_acks.failover = failover;
        self.role = Role::Primary(Box::new(state));
        self.pre_vote.reset();
        self.effects.push(Effect::StartEpoch { epoch, lossy });
        self.note_primary();
        if lossy {
            self.committed = LogEnd::default();
        }
        self.tick_primary();
        // After the first heartbeats, because it takes a moment.
        self.skip_lost_versions();
    }

    /// Probes the addresses that this node was started with.
    fn probe_known_nodes(&mut self) {
        for (_, addr) in self.options.contacts.clone() {
            if addr != self.options.addr {
                self.send(addr, None, Message::Probe);
            }
        }
    }

    /// Creates a cluster or asks to join one, on a node without a configuration. Such a node may have lost its disk, so it creates a
    /// cluster only after every listed node has replied that it belongs to none (R0).
    fn create_or_join_cluster(&mut self) {
        let timeouts = self.timeouts();
        let now = self.facts.now;
        self.probe_known_nodes();
        let replies = || self.pre_vote.reports_within(now, timeouts.timeout);
        let known = replies().filter_map(|(_, r)| r.configuration.as_ref()).max_by_key(|c| c.stored());
        if let Some(configuration) = known {
            // Joining would discard the data, and with it the rollback that the operator wants.
            let is_restored = self.facts.has_data && self.promise.epoch == Epoch(0);
            if is_restored && !self.options.join && configuration.all_members().all(|m| m.disk != self.me.disk) {
                return self.refuse(
                    "this node has restored data, but another node in --peers still belongs to the old cluster. To replace that \
                     cluster, stop its nodes and move their data away. To join it instead, start this node with an empty directory",
                );
            }
            let members = configuration.all_members().map(Recipient::from).collect();
            let has_primary = replies().any(|(_, r)| r.primary_alive);
            let restored = replies().find(|(_, r)| r.has_data && r.epoch == Epoch(0) && r.configuration.is_none());
            return self.ask_to_join(members, has_primary, restored.map(|(peer, _)| peer.node));
        }
        if self.options.join {
            return;
        }
        let mut founders = self.options.contacts.clone();
        if founders.is_empty() {
            founders.push((self.me.node, self.options.addr.clone()));
        }
        let found = |node: NodeId| replies().find(|(peer, _)| peer.node == node);
        let disk = |node| if node == self.me.node { Some(self.me.disk) } else { found(node).map(|(p, _)| p.disk) };
        let own = self.report(self.facts.last);
        let report = |node| if node == self.me.node { Some(&own) } else { found(node).map(|(_, r)| r) };
        let with_data = || founders.iter().filter_map(|(node, _)| report(*node)).filter(|r| r.has_data);
        // After a restore one node has data. It creates the cluster; otherwise the lowest id does. After an upgrade from the
        // first release, which stored no configuration, several nodes have data and have voted. The newest log has every
        // acknowledged write.
        let log = |node| report(node).filter(|r| r.has_data).map(|r| r.last);
        let creator = founders.iter().map(|(node, _)| *node).min_by_key(|node| (Reverse(log(*node)), *node));
        if with_data().count() > 1 && with_data().any(|r| r.epoch == Epoch(0)) {
            let why =
                "several nodes have data, but no cluster: start one of them, and the others with empty directories";
            return self.effects.push(Effect::Refused(ChangeRefusal(why.into())));
        }
        if creator != Some(self.me.node) {
            return;
        }
        let member = |(node, addr): &(NodeId, String)| {
            let (part, client_addr) = if *node == self.me.node {
                (self.options.part, self.options.client_addr.clone())
            } else {
                let (_, report) = found(*node)?;
                (report.part?, report.client_addr.clone())
            };
            let disk = disk(*node)?;
            let node = *node;
            let addr = addr.clone();
            Some(Member { node, disk, part, in_sync: true, addr, client_addr, zone: String::new() })
        };
        let Some(mut members) = founders.iter().map(member).collect::<Option<Vec<_>>>() else { return };
        // Only now, because a node that has not answered yet may know the cluster.
        if let Claim::Denied(why) = &self.claim {
            return self.effects.push(Effect::Refused(ChangeRefusal(why.clone())));
        }
        members.sort_by_key(|m| m.node);
        self.create_cluster(members);
    }

    /// Stores the first configuration of a new cluster, and requests its log.
    fn create_cluster(&mut self, members: Vec<Member>) {
        let mode = self.options.mode.unwrap_or(Mode::Quorum);
        let min_in_sync = self.options.min_in_sync;
        let mut rule =
            CommitRule { mode, min_in_sync, primary: self.me.disk, members, policy: self.options.policy.clone() };
        if self.options.mode.is_none() && (rule.data().len(), rule.voters().len()) == (2, 3) {
            // With two copies and a witness, writes go on with one copy while the other node is away.
            rule.mode = Mode::Sync;
        }
        if let Err(why) = rule.check() {
            return self.effects.push(Effect::Refused(ChangeRefusal(why.to_string())));
        }
        // With the format that all founders read, nothing has to wait for it to be raised.
        let others = rule.members.iter().filter(|m| m.disk != self.me.disk);
        let reads =
            others.map(|m| self.pre_vote.max_formats.get(&PeerId { node: m.node, disk: m.disk }).copied().unwrap_or(0));
        let format = reads.fold(self.max_format, u32::min).max(rule.needed_format());
        let first = Configuration { format, ..Configuration::first(rule) };
        self.promise = Promise { configuration: Some(first), ..self.promise.clone() };
        self.save();
        self.effects.push(Effect::CreateLog);
    }
}

/// Weakens a rule that the remaining members could not satisfy.
fn reduce_to_members(rule: &mut CommitRule) {
    let possible = rule.copies().within(rule.data().len());
    rule.mode = possible.mode;
    rule.min_in_sync = possible.min_in_sync;
}
