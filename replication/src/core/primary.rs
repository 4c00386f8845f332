//! The primary's side: heartbeats, commits, and the confirmation of configurations.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mainstay_engine::{Epoch, Lsn};

use super::connections::ConnectionHealth;
use super::distance::RoundTrips;
use super::early_ack::EarlyAckTracker;
use super::successor::HandOver;
use super::{Core, Effect, LogEnd, Message, PrimaryProgress, Recipient, Role, STALL, Timeouts, omits};
use crate::configuration::{Configuration, ConfigurationId, StoredConfiguration};
use crate::rule::{CommitRule, DiskId, Member, Part};
use crate::survival::SurvivalFacts;

/// What a primary knows about another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerState {
    /// The node has this primary's log on disk up to here.
    pub durable: Lsn,
    /// The number of the node's newest stream.
    stream: u64,
    /// Whether the node says that another one should lead before it.
    pub(super) is_unfit: bool,
    /// Whether the node says that its disk is full.
    pub(super) is_full: bool,
    /// Whether the node says that its disk is too slow for an election.
    pub(super) is_slow: bool,
    /// Whether the node says that some of its tables are still in a repository.
    pub(super) has_remote_tables: bool,
    /// When the node was last heard from; `None`: not in this epoch.
    pub last_heard_at: Option<Duration>,
    /// Since when this primary expects answers from the node as a voter.
    pub(super) expected_since: Option<Duration>,
    /// When `durable` last advanced.
    pub(super) last_progress_at: Duration,
    stored_configuration: Option<StoredConfiguration>,
    acked_heartbeat_sent_at: Option<Duration>,
    /// Send time of the newest heartbeat that was answered with a read lease. Every lease lasts at least as long as the shortest.
    read_lease_from: Option<Duration>,
    /// Send time of the newest heartbeat that was answered with a lease as long as the present configuration says.
    full_read_lease_from: Option<Duration>,
    pub(super) round_trips: RoundTrips,
    /// The newest format of a cluster that the node supports.
    pub(super) max_format: u32,
    pub(super) max_format_since: Duration,
    /// Since when the node has kept up with the commit LSN.
    pub(super) kept_up_since: Option<Duration>,
}

impl PeerState {
    /// For how long records have waited for the node's disk. The primary's own log is on disk up to `own`, and it has led
    /// since `since`.
    pub(super) fn stuck_for(&self, own: Lsn, since: Duration, now: Duration) -> Duration {
        if self.durable < own { now.saturating_sub(self.last_progress_at.max(since)) } else { Duration::ZERO }
    }

    /// Whether records have waited for the node's disk for [`STALL`] or longer.
    pub(super) fn is_stuck(&self, own: Lsn, since: Duration, now: Duration) -> bool {
        self.stuck_for(own, since, now) >= STALL
    }
}

/// The state of a primary.
#[derive(Clone, Debug, PartialEq)]
pub struct PrimaryState {
    pub(super) epoch: Epoch,
    /// LSN of the `EpochStart` record; zero until it is in the log.
    pub(super) epoch_start: Lsn,
    /// Everything up to here is committed; zero until the first configuration is confirmed.
    pub(super) commit: Lsn,
    pub(super) durable: Lsn,
    pub(super) early_acks: EarlyAckTracker,
    pub(super) peers: BTreeMap<DiskId, PeerState>,
    pub(super) connections: ConnectionHealth,
    /// The zones that the members report.
    pub(super) zones: BTreeMap<DiskId, String>,
    /// When an operator last set the preferred zones.
    pub(super) preferred_at: Duration,
    /// Rules that a record must satisfy, besides that of a pending configuration.
    pub(super) in_force: Vec<CommitRule>,
    pub(super) superseded: Option<Vec<CommitRule>>,
    /// Whether a configuration of this epoch has been confirmed. Until then, another election could replace records of this log,
    /// so the node commits nothing and serves no fresh reads (R9).
    pub(super) is_established: bool,
    /// Disks that an operator declared destroyed. They count as having stored the first configuration.
    destroyed: BTreeSet<DiskId>,
    since: Duration,
    /// The first configuration since which the timeouts are the same.
    timeouts_since: ConfigurationId,
    pub(super) heartbeat_at: Duration,
    pub(super) hand_over: Option<HandOver>,
    /// The recent departures from the in-sync set. Each one has paused writes, so it delays the member's return (R13).
    pub(super) departures: Vec<Departure>,
    pub(super) commit_samples: CommitSamples,
}

/// A member has left the in-sync set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Departure {
    pub(super) disk: DiskId,
    pub(super) at: Duration,
}

/// The commit LSN at two recent moments, a read lease apart. A replica keeps up as long as it has the older one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CommitSamples {
    pub(super) older: Lsn,
    pub(super) newer: Lsn,
    /// When `newer` was the commit LSN.
    pub(super) sampled_at: Duration,
}

impl PrimaryState {
    pub(super) fn new(epoch: Epoch, in_force: Vec<CommitRule>, destroyed: BTreeSet<DiskId>, now: Duration) -> Self {
        Self {
            epoch,
            in_force,
            superseded: None,
            destroyed,
            since: now,
            timeouts_since: ConfigurationId { epoch, version: 0 },
            heartbeat_at: now,
            epoch_start: Lsn::ZERO,
            commit: Lsn::ZERO,
            durable: Lsn::ZERO,
            early_acks: EarlyAckTracker::default(),
            peers: BTreeMap::new(),
            connections: ConnectionHealth::default(),
            zones: BTreeMap::new(),
            preferred_at: Duration::ZERO,
            is_established: false,
            hand_over: None,
            departures: Vec::new(),
            commit_samples: CommitSamples { older: Lsn::ZERO, newer: Lsn::ZERO, sampled_at: now },
        }
    }

    /// The epoch in which this node leads.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// LSN of the epoch's `EpochStart` record; zero until that is in the log.
    #[must_use]
    pub const fn epoch_start(&self) -> Lsn {
        self.epoch_start
    }

    /// Everything up to here is committed; zero until the first configuration of the epoch is confirmed.
    #[must_use]
    pub const fn commit(&self) -> Lsn {
        self.commit
    }

    /// When this node became the primary.
    pub(super) const fn since(&self) -> Duration {
        self.since
    }

    /// Takes `time` out of every silence, and every wait for another disk. Read leases are not extended.
    pub(super) fn postpone_timeouts(&mut self, time: Duration) {
        self.since += time;
        for peer in self.peers.values_mut() {
            peer.last_heard_at = peer.last_heard_at.map(|at| at + time);
            peer.last_progress_at += time;
        }
    }

    /// What is known about the other nodes.
    #[must_use]
    pub const fn peers(&self) -> &BTreeMap<DiskId, PeerState> {
        &self.peers
    }

    /// Whether new writes have to wait, because another node is about to take over.
    #[must_use]
    pub const fn is_handing_over(&self) -> bool {
        self.hand_over.is_some()
    }

    /// Notes that the configuration with this ID has other timeouts. A voter that stores it and restarts waits only for
    /// the new read lease, so the leases that it has granted before count as the shortest (R34).
    pub(super) fn change_timeouts(&mut self, id: ConfigurationId, keeps_read_leases: bool) {
        self.timeouts_since = id;
        if !keeps_read_leases {
            self.peers.values_mut().for_each(|peer| peer.full_read_lease_from = None);
        }
    }

    /// Whether a node has acknowledged every committed record. Before the first commit, any record of an earlier epoch may be one.
    pub(super) fn is_complete(&self, peer: &PeerState) -> bool {
        self.epoch_start > Lsn::ZERO && peer.durable >= self.commit.max(self.epoch_start)
    }

    pub(super) fn durable_on(&self, disk: DiskId, me: DiskId) -> Lsn {
        if disk == me { self.durable } else { self.peers.get(&disk).map_or(Lsn::ZERO, |p| p.durable) }
    }

    /// Whether enough disks for this rule have the log up to `lsn`.
    fn satisfies(&self, rule: &CommitRule, me: DiskId, lsn: Lsn) -> bool {
        rule.commits(rule.set(|disk| self.durable_on(disk, me) >= lsn))
    }

    /// The latest time at which enough nodes were still following this primary, by what each of them reported.
    fn latest_quorum_time(
        &self,
        me: DiskId,
        configured: &CommitRule,
        time: impl Fn(&PeerState) -> Option<Duration>,
    ) -> Option<Duration> {
        let rules = || self.in_force.iter().chain([configured]);
        let enough = |at: Option<Duration>| {
            let there = |d| d == me || at.is_some_and(|at| self.peers.get(&d).and_then(&time).is_some_and(|t| t >= at));
            rules().all(|rule| rule.proves_leadership(rule.set(there)))
        };
        if enough(None) {
            // This node suffices alone, so its leadership is proved for any time.
            return Some(Duration::MAX);
        }
        let mut times: Vec<_> = self.peers.values().filter_map(&time).collect();
        times.sort_unstable();
        times.into_iter().rev().find(|at| enough(Some(*at)))
    }
}

/// How long a primary can be sure that nobody else leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeadershipProof {
    /// Reads that are answered before this time are fresh, because every election needs a voter that has promised to wait (R21).
    pub read_lease_until: Duration,
    /// Reads that arrived before this time are fresh.
    pub proved: Duration,
}

impl Core {
    /// How long this node can answer fresh reads. Zero if it cannot.
    #[must_use]
    pub fn leadership(&self) -> LeadershipProof {
        let (Role::Primary(state), Some(rule)) = (&self.role, self.rule()) else { return LeadershipProof::default() };
        let gave_up_read_leases = state.hand_over.as_ref().is_some_and(HandOver::is_sent);
        if !state.is_established || gave_up_read_leases {
            return LeadershipProof::default();
        }
        let read_lease_from = state.latest_quorum_time(self.me.disk, rule, |p| p.read_lease_from);
        let full_read_lease_from = state.latest_quorum_time(self.me.disk, rule, |p| p.full_read_lease_from);
        let proved = state.latest_quorum_time(self.me.disk, rule, |p| p.acked_heartbeat_sent_at);
        // Clocks may run at slightly different speeds, and the lease must end here before it ends on the voter (R22).
        let end = |sent: Option<Duration>, timeouts: Timeouts| {
            sent.map(|sent| sent.saturating_add(timeouts.read_lease * 9 / 10))
        };
        let read_lease_until =
            end(read_lease_from, Timeouts::SITE).max(end(full_read_lease_from, self.timeouts())).unwrap_or_default();
        LeadershipProof { read_lease_until, proved: proved.unwrap_or_default() }
    }

    /// Steps down if this node cannot lead anymore. Otherwise, sends heartbeats and proposes the changes that are due.
    pub(super) fn tick_primary(&mut self) {
        let timeouts = self.timeouts();
        let timeout = self.silence_timeout();
        let now = self.facts.now;
        let me = self.me.disk;
        let (Role::Primary(state), Some(rule)) = (&mut self.role, self.promise.configuration.as_ref().map(|c| &c.rule))
        else {
            return;
        };
        // Without enough nodes, or with a stuck disk, it would only keep others from leading (R17).
        let is_here = |d| {
            let heard = state.peers.get(&d).and_then(|p| p.last_heard_at).unwrap_or(state.since);
            d == me || now.saturating_sub(heard) < timeout
        };
        let is_followed = state.in_force.iter().chain([rule]).all(|rule| rule.proves_leadership(rule.set(is_here)));
        let has_replica = rule.members.iter().any(|m| m.disk != me && m.part == Part::Voter && is_here(m.disk));
        if !is_followed {
            return self.resign();
        }
        if self.facts.sync_age >= STALL && has_replica {
            // A node that is asked to take over relies on having every acknowledged record.
            let next = self.successor(None).filter(|_| !self.acknowledges_early());
            let Some(next) = next else { return self.resign() };
            self.ask_to_take_over(next);
            return self.step_down();
        }
        let gave_up_read_leases = state.hand_over.as_ref().is_some_and(HandOver::is_sent);
        if !gave_up_read_leases {
            if now >= state.heartbeat_at {
                state.heartbeat_at = now + timeouts.heartbeat;
                self.send_heartbeats();
                self.watch_connections();
            }
            self.adjust_members();
            self.maybe_promote_spare();
            self.maybe_raise_format();
            self.adjust_zones();
            self.adjust_timeouts();
            self.maybe_return_to_preferred_zone();
        }
        self.continue_hand_over();
    }

    /// Gives up leading or standing, and tells the others, so that they need not wait for their timeouts.
    pub(super) fn resign(&mut self) {
        if matches!(self.role, Role::Following) {
            return;
        }
        let epoch = self.promise.epoch;
        let members = self.promise.configuration.iter().flat_map(Configuration::all_members);
        let others = members.filter(|m| m.disk != self.me.disk).map(Recipient::from).collect();
        self.send_to_all(others, &Message::SteppedDown { epoch });
        self.step_down();
    }

    /// Whether the newest configuration is confirmed, and a majority of its voters knows that.
    #[must_use]
    pub fn is_change_complete(&self) -> bool {
        let Some((state, configuration)) = self.leading() else {
            return false;
        };
        let stored = Some(configuration.stored());
        let knows = |d| d == self.me.disk || state.peers.get(&d).is_some_and(|p| p.stored_configuration == stored);
        configuration.confirmed && configuration.rule.is_majority(configuration.rule.set(knows))
    }

    /// On a primary: all that decides what the loss of members would cost.
    #[must_use]
    pub fn survival(&self) -> Option<SurvivalFacts> {
        let (state, configuration) = self.leading()?;
        let those = |which: &dyn Fn(&Member, &PeerState) -> bool| {
            let is_one = |m: &&Member| m.disk == self.me.disk || state.peers.get(&m.disk).is_some_and(|p| which(m, p));
            configuration.all_members().filter(is_one).map(|m| m.disk).collect()
        };
        let slow = state.peers.iter().filter(|(_, peer)| peer.is_slow).map(|(disk, _)| *disk);
        let remote = state.peers.iter().filter(|(_, peer)| peer.has_remote_tables).map(|(disk, _)| *disk);
        // A member that cannot fetch its tables says that it is unfit.
        let mut complete: Vec<_> =
            those(&|_, peer| state.is_complete(peer) && !(peer.has_remote_tables && peer.is_unfit));
        complete.retain(|disk| *disk != self.me.disk || !(self.facts.has_remote_tables && self.facts.is_unfit));
        Some(SurvivalFacts {
            configuration: configuration.clone(),
            superseded: state.superseded.clone(),
            is_established: state.is_established,
            is_new: self.facts.now.saturating_sub(state.since) < self.timeouts().timeout,
            caught_up: those(&|member, _| self.has_caught_up(member)),
            complete,
            with_remote_tables: remote.chain(self.facts.has_remote_tables.then_some(self.me.disk)).collect(),
            informed: those(&|_, peer| peer.stored_configuration == Some(configuration.stored())),
            slow: slow.chain(self.is_slow().then_some(self.me.disk)).collect(),
            unproven_connections: self.unproven_connections().iter().map(|pair| pair.map(|m| m.disk)).collect(),
            broken_connections: self.broken_connections(),
            degrade_after: self.options.degrade_after,
            awaited: self.awaited_member(),
        })
    }

    /// Sends a heartbeat to every member, with the configuration where it is not known yet. A heartbeat says how long the current
    /// sync has been running, because a node with a stuck disk still sends heartbeats, but commits nothing (R15).
    pub(super) fn send_heartbeats(&mut self) {
        let Some((state, configuration)) = self.leading() else { return };
        let epoch = state.epoch;
        let sent = self.facts.now;
        let sync_age = self.facts.sync_age;
        let progress = PrimaryProgress { commit: state.commit, durable: state.durable };
        let heartbeat = |disk: DiskId| {
            let stored = state.peers.get(&disk).and_then(|p| p.stored_configuration);
            let configuration = (stored != Some(configuration.stored())).then(|| configuration.clone());
            Message::Heartbeat { epoch, sent, configuration, sync_age, progress }
        };
        let others = configuration.all_members().filter(|m| m.disk != self.me.disk);
        let messages: Vec<_> = others.map(|m| (m.addr.clone(), m.disk, heartbeat(m.disk))).collect();
        for (addr, disk, message) in messages {
            self.send(addr, Some(disk), message);
        }
    }

    pub(super) fn on_heartbeat_reply(
        &mut self,
        disk: DiskId,
        epoch: Epoch,
        sent: Duration,
        stored: Option<StoredConfiguration>,
        grants_read_lease: bool,
        sync_age: Duration,
    ) {
        let now = self.facts.now;
        let is_member = self.promise.configuration.as_ref().is_some_and(|c| c.all_members().any(|m| m.disk == disk));
        let omits_stored_timeouts = omits!(self, StoredTimeouts);
        let Role::Primary(state) = &mut self.role else { return };
        if state.epoch != epoch || !is_member {
            return;
        }
        let peer = state.peers.entry(disk).or_default();
        if sync_age < STALL {
            peer.last_heard_at = Some(now);
        }
        peer.acked_heartbeat_sent_at = peer.acked_heartbeat_sent_at.max(Some(sent));
        if grants_read_lease {
            peer.read_lease_from = peer.read_lease_from.max(Some(sent));
            if stored.is_some_and(|stored| stored.id >= state.timeouts_since) || omits_stored_timeouts {
                peer.full_read_lease_from = peer.full_read_lease_from.max(Some(sent));
            }
        }
        let is_news = stored > peer.stored_configuration;
        peer.stored_configuration = peer.stored_configuration.max(stored);
        self.note_round_trip(disk, sent);
        if is_news {
            self.confirm_and_commit();
        }
    }

    pub(super) fn on_epoch_started(&mut self, epoch: Epoch, start: Lsn) {
        if let Role::Primary(state) = &mut self.role
            && state.epoch == epoch
        {
            state.epoch_start = start;
            state.early_acks.skipped_to = self.facts.last.lsn;
            self.confirm_and_commit();
        }
    }

    /// A replica has opened a stream. Its data may have been replaced since its last acknowledgement.
    pub(super) fn on_connected(&mut self, disk: DiskId, stream: u64, last: Lsn) {
        let Role::Primary(state) = &mut self.role else { return };
        let peer = state.peers.entry(disk).or_default();
        if stream >= peer.stream {
            peer.stream = stream;
            peer.durable = peer.durable.min(last);
        }
    }

    pub(super) fn on_ack(&mut self, disk: DiskId, stream: u64, epoch: Epoch, durable: Lsn) {
        let Role::Primary(state) = &self.role else { return };
        // An acknowledgement from another epoch says nothing about this log [I5]. One that was sent before the replica was
        // started again can arrive late. It says nothing about the data that the replica has now.
        let is_current = state.peers.get(&disk).is_some_and(|p| p.stream == stream) || omits!(self, Restart);
        if self.leads() == Some(epoch) && is_current {
            self.on_durable(disk, durable);
        }
    }

    /// A node has this primary's log on disk up to `lsn`.
    pub(super) fn on_durable(&mut self, disk: DiskId, lsn: Lsn) {
        let now = self.facts.now;
        let me = self.me.disk;
        let Role::Primary(state) = &mut self.role else { return };
        if disk == me {
            state.durable = state.durable.max(lsn);
        } else {
            let peer = state.peers.entry(disk).or_default();
            peer.last_heard_at = Some(now);
            if lsn > peer.durable {
                peer.durable = lsn;
                peer.last_progress_at = now;
            }
        }
        self.confirm_and_commit();
    }

    /// Confirms the pending configuration and commits records, as far as the nodes have reported. The four conditions follow below.
    pub(super) fn confirm_and_commit(&mut self) {
        let confirms = self.leading().is_some_and(|(state, configuration)| {
            !configuration.confirmed
                && state.epoch_start > Lsn::ZERO
                && self.majorities_store(state, configuration)
                && self.new_rule_holds(state, &configuration.rule)
        });
        if confirms {
            self.confirm();
        }
        // The set of disks that have a record changes only where the log of a node ends, so only those LSNs are candidates.
        let commit = self.leading().and_then(|(state, configuration)| {
            let durable = state.peers.values().map(|peer| peer.durable).chain([state.durable]);
            let new = durable.filter(|lsn| *lsn > state.commit && self.epoch_may_commit(state, *lsn));
            new.filter(|lsn| self.all_rules_hold(state, configuration, *lsn)).max()
        });
        if let (Some(lsn), Role::Primary(state)) = (commit, &mut self.role) {
            state.commit = lsn;
            self.committed = LogEnd { epoch: state.epoch, lsn };
            self.effects.push(Effect::Commit(lsn));
        }
        if confirms {
            self.save();
        }
    }

    /// The state and the newest configuration of this node, if it is the primary.
    pub(super) fn leading(&self) -> Option<(&PrimaryState, &Configuration)> {
        let Role::Primary(state) = &self.role else { return None };
        Some((state, self.configuration()?))
    }

    /// Whether majorities of the configuration's voters, and of each predecessor's voters, have stored it. Then every later
    /// election finds it, whichever configuration the candidate starts with (R8).
    fn majorities_store(&self, state: &PrimaryState, configuration: &Configuration) -> bool {
        let stores = |disk: DiskId| {
            let stored = state.peers.get(&disk).and_then(|peer| peer.stored_configuration);
            disk == self.me.disk || stored.is_some_and(|s| s.id == configuration.id) || state.destroyed.contains(&disk)
        };
        let rules = if omits!(self, Predecessors) { 1 } else { usize::MAX };
        configuration.active().take(rules).all(|rule| rule.is_majority(rule.set(stores)))
    }

    /// Whether the new rule holds for everything that may have been acknowledged. After the confirmation, an election asks only the
    /// nodes that the new rule needs, and must still find those records (R8).
    fn new_rule_holds(&self, state: &PrimaryState, rule: &CommitRule) -> bool {
        state.satisfies(rule, self.me.disk, self.last_acknowledged(state)) || omits!(self, OldRecords)
    }

    /// The last record that a client may have been told about, even before its commit. A new primary does not know what its
    /// predecessors have acknowledged, so its whole log up to `EpochStart` counts (R8).
    fn last_acknowledged(&self, state: &PrimaryState) -> Lsn {
        let committed = if state.is_established { state.commit } else { state.epoch_start };
        if omits!(self, EarlyRecords) { committed } else { committed.max(state.early_acks.needed()) }
    }

    /// Nothing commits before a configuration of the epoch is confirmed, and older records only with `EpochStart`. A candidate
    /// with a newer epoch in its log could replace them, however many nodes have them, until those also have `EpochStart` (R9).
    fn epoch_may_commit(&self, state: &PrimaryState, lsn: Lsn) -> bool {
        (state.is_established && lsn >= state.epoch_start) || omits!(self, EpochStart)
    }

    /// Until a change is confirmed, a record must satisfy both the old rules and the new one, because the next election may find
    /// either configuration (R10).
    fn all_rules_hold(&self, state: &PrimaryState, configuration: &Configuration, lsn: Lsn) -> bool {
        let pending = (!configuration.confirmed).then_some(&configuration.rule);
        let old = if omits!(self, OldRule) && pending.is_some() { &[][..] } else { &state.in_force };
        old.iter().chain(pending).all(|rule| state.satisfies(rule, self.me.disk, lsn))
    }

    /// Makes the pending configuration the only one in force. The caller saves it.
    fn confirm(&mut self) {
        let (Role::Primary(state), Some(configuration)) = (&mut self.role, &mut self.promise.configuration) else {
            return;
        };
        configuration.confirmed = true;
        state.superseded = Some(std::mem::take(&mut configuration.predecessors));
        state.is_established = true;
        state.in_force = vec![configuration.rule.clone()];
        // The others store that it is confirmed, so that a later election needs fewer votes.
        state.heartbeat_at = self.facts.now;
    }
}
