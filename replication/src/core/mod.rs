//! The replication core: every decision of a node about epochs, votes, commits and the configuration.
//!
//! It is a state machine without I/O: events go in, effects come out, and time is part of the input. The driver carries
//! out the effects of one event, in order, before it passes the next event or appends a record. The simulation does the
//! same with simulated disks and an in-memory network. The [crate's introduction](crate) explains the protocol, and
//! `replication/RULES.md` defines the numbered rules.

mod change;
mod claim;
mod committed;
mod connections;
mod degrade;
mod distance;
mod early_ack;
mod election;
mod election_timeout;
mod format;
mod message;
mod primary;
mod silence;
#[cfg(test)]
mod sim;
mod spare;
mod successor;
mod times;
mod voter;
mod zones;

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_engine::{Epoch, Lsn};

pub use change::{ChangeRefusal, ConfigurationChange};
pub use claim::Claim;
pub use committed::PrimaryDurable;
pub use early_ack::{EarlyAckPosition, UNCOMMITTED_MAX, UnplannedFailover};
pub use election::{CandidateState, ForcedPromotion};
pub use election_timeout::{ELECTION_TIMEOUT_MAX, SYNC_TIME_MAX};
pub use message::{Envelope, LogEnd, Message, NodeReport, PeerId, PrimaryProgress};
pub use primary::{LeadershipProof, PeerState, PrimaryState};
pub use spare::{SPARE_AFTER, SPARE_AFTER_RANGE};
pub use times::Timeouts;

use crate::configuration::{Configuration, NEWEST_FORMAT};
use crate::policy::Policy;
use crate::rule::{CommitRule, DiskId, Member, Mode, NodeId, Part};

/// Time without progress after which a disk counts as stuck.
pub const STALL: Duration = Duration::from_secs(3);
/// How long a disk must be silent before a new disk of the same node can take its place.
pub const REPLACE_AFTER: Duration = Duration::from_secs(10);

/// What a node must remember across restarts. It is on disk before any message relies on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Promise {
    /// The disk that this promise was created on.
    pub disk: DiskId,
    /// The newest epoch that this node voted in. It rejects every message of an older one \[I5\].
    pub epoch: Epoch,
    /// The primary, or candidate, of `epoch`.
    pub primary: Option<PeerId>,
    /// The newest configuration received.
    pub configuration: Option<Configuration>,
    /// After data was lost or replaced: the LSN that the log must reach before this node can vouch for it.
    pub catch_up_to: Lsn,
}

impl Promise {
    /// Returns the part that this node has in its cluster, or will have when it has caught up.
    #[must_use]
    pub fn part(&self) -> Option<Part> {
        let part = self.configuration.as_ref()?.rule.member(self.disk)?.part;
        Some(if part == Part::Joining { Part::Voter } else { part })
    }
}

/// The local node's clock, log and disk state, which the driver passes to the core with each event.
#[derive(Clone, Copy, Debug, Default)]
pub struct LocalFacts {
    /// A clock that never goes back and advances while the machine is suspended. Otherwise, a primary would wake up with a read
    /// lease that has ended for its voters (R24).
    pub now: Duration,
    /// End of the local log.
    pub last: LogEnd,
    /// Size of the log up to `last`, from an arbitrary start that does not change while the node leads.
    pub log_bytes: u64,
    /// Whether this node has a log at all.
    pub has_data: bool,
    /// Age of the oldest unfinished sync.
    pub sync_age: Duration,
    /// How long syncs have taken lately; zero until that is measured.
    pub sync_time: Duration,
    /// Whether the data is damaged or cannot be fetched, or the disk is too full for writes.
    pub is_unfit: bool,
    /// Whether the disk is too full for writes that add data.
    pub is_full: bool,
    /// Whether some of this node's tables are still in a repository.
    pub has_remote_tables: bool,
}

/// An input to the replication core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Time has passed. Comes at least every 10 ms.
    Tick,
    /// A message arrived.
    Received {
        /// The message with its sender and its addressee.
        envelope: Box<Envelope>,
        /// The newest format that the sender reads; 0 if it does not say.
        max_format: u32,
    },
    /// Answers [`Effect::SyncLog`].
    LogSynced {
        /// The epoch given in the `SyncLog` effect.
        epoch: Epoch,
        /// End of the log; everything up to it is on disk.
        last: LogEnd,
    },
    /// Answers [`Effect::StartEpoch`]: the `EpochStart` record is in the log.
    EpochStarted {
        /// The epoch that has started.
        epoch: Epoch,
        /// LSN of the `EpochStart` record.
        start: Lsn,
    },
    /// The local log is on disk up to here. Comes in every role.
    Durable(Lsn),
    /// A replica has this primary's log on disk up to here.
    Ack {
        /// The replica's disk.
        disk: DiskId,
        /// The number of the stream that carried the acknowledgement.
        stream: u64,
        /// The epoch that the replica follows.
        epoch: Epoch,
        /// The last LSN that is durable on the replica.
        durable: Lsn,
    },
    /// [`Effect::CloseEpoch`] has succeeded.
    EpochClosed,
    /// The `EpochStart` record could not be written.
    EpochFailed {
        /// The epoch that could not start.
        epoch: Epoch,
    },
    /// A replica has opened a stream. Its log ends here, which can be before what it had acknowledged.
    Connected {
        /// The replica's disk.
        disk: DiskId,
        /// A number that is higher than that of any stream from before the replica's last start.
        stream: u64,
        /// The last LSN that the replica has.
        last: Lsn,
    },
    /// The local log contains everything that the primary of the current epoch has committed.
    CaughtUp,
    /// The primary's process is gone: its connection was closed, and a new one is refused.
    PrimaryGone,
    /// An operator asks for another configuration.
    Change(ConfigurationChange),
    /// An operator, or the shutdown of this node, asks the primary to hand over.
    HandOver {
        /// The next primary; `None`: the best replica.
        to: Option<NodeId>,
        /// How long writes may wait for the next primary in mode `async`, where it can be far behind.
        patience: Duration,
    },
    /// An operator accepts that records are lost.
    Force(ForcedPromotion),
    /// The server has compared this node's data with other clusters.
    Claim(Claim),
    /// This node's disk or the archive shows that a record was committed.
    Committed(LogEnd),
}

/// Something the driver must do. Effects are carried out in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Write the promise to disk before carrying out what follows.
    Save(Promise),
    /// Create an empty log for a new cluster, unless there is one.
    CreateLog,
    /// Send a message. It may be lost.
    Send {
        /// Address of the receiver.
        addr: String,
        /// The message with its sender and its addressee.
        envelope: Envelope,
    },
    /// Sync the log, then report [`Event::LogSynced`]. From now on no record of an older epoch is accepted.
    SyncLog {
        /// The epoch to repeat in the `LogSynced` event.
        epoch: Epoch,
    },
    /// Append an `EpochStart` record, then report [`Event::EpochStarted`].
    StartEpoch {
        /// The new epoch.
        epoch: Epoch,
        /// Whether committed records may be missing, so that a new timeline begins \[I8\].
        lossy: bool,
    },
    /// Append empty records after the `EpochStart` record, before it is reported.
    Skip {
        /// The new epoch.
        epoch: Epoch,
        /// Number of empty records to append.
        records: u64,
    },
    /// If the log still ends here, append no further write in its epoch, and report [`Event::EpochClosed`] as the next event.
    CloseEpoch(LogEnd),
    /// Everything up to here is committed.
    Commit(Lsn),
    /// The operator's request, or this node's request to join, was refused.
    Refused(ChangeRefusal),
}

/// Whether a node currently follows, is a candidate, or is the primary.
#[derive(Clone, Debug, PartialEq)]
pub enum Role {
    /// Follows a primary, or looks for one.
    Following,
    /// Collects votes.
    Candidate(CandidateState),
    /// Orders writes.
    Primary(Box<PrimaryState>),
}

/// The settings that a node's replication core is started with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CoreOptions {
    /// The ID of this node.
    pub node: NodeId,
    /// Address at which other nodes reach this node.
    pub addr: String,
    /// Address at which this node answers clients.
    pub client_addr: String,
    /// The building or region of this node, or empty.
    pub zone: String,
    /// How long this node waits, as the primary, before it drops the last in-sync member outside its zone (R39).
    pub degrade_after: Duration,
    /// Nodes to ask for the cluster, this one included if it may create a cluster.
    pub contacts: Vec<(NodeId, String)>,
    /// What this node wants to be in the cluster.
    pub part: Part,
    /// Whether to join an existing cluster only, never to create one.
    pub join: bool,
    /// Whether to join again if this node was removed before it started.
    pub rejoin: bool,
    /// Commit mode of a cluster that this node creates; `None` chooses the mode by the members.
    pub mode: Option<Mode>,
    /// Mode `sync`: minimum number of copies, for a cluster that this node creates.
    pub min_in_sync: u8,
    /// The policy of a cluster that this node creates.
    pub policy: Policy,
    /// Seed of random waiting times.
    pub seed: u64,
}

/// A member to which a message goes.
#[derive(Clone, Debug)]
struct Recipient {
    addr: String,
    disk: DiskId,
}

impl From<&Member> for Recipient {
    fn from(member: &Member) -> Self {
        Self { addr: member.addr.clone(), disk: member.disk }
    }
}

/// Where a member runs that was moved.
#[derive(Clone, Debug)]
struct NewAddresses {
    addr: String,
    client_addr: String,
}

/// The state machine of one node.
#[derive(Clone, Debug)]
pub struct Core {
    options: CoreOptions,
    me: PeerId,
    promise: Promise,
    role: Role,
    facts: LocalFacts,
    effects: Vec<Effect>,
    /// Until this time the node votes for no candidate, unless the primary has given up its read leases (R22).
    read_lease_until: Duration,
    /// The earliest time for a vote after a restart, because a voter does not remember its read leases (R23).
    may_vote_from: Duration,
    primary_heard_at: Option<Duration>,
    /// The members that no longer run at their address in the configuration.
    moved: BTreeMap<DiskId, NewAddresses>,
    /// When this node tried to hand over to a preferred zone (R33).
    preferred_zone_attempts: Vec<Duration>,
    /// A vote that waits for the read lease to end.
    deferred_vote: Option<voter::VoteRequest>,
    /// A vote that is stored, and waits for the log to be synced.
    voting_for: Option<voter::VoteRequest>,
    pre_vote: election::PreVoteState,
    probes: connections::MemberProbes,
    /// The last epoch whose election was a switchover or a promotion, as far as this node knows.
    planned_epoch: Epoch,
    claim: Claim,
    /// Whether this node has led or followed since its start.
    has_seen_primary: bool,
    /// The last record that this node knows to be committed (R37).
    committed: LogEnd,
    /// The last primary that this node followed, and how far its log was on its disk.
    primary_durable: Option<PrimaryDurable>,
    random: u64,
    /// The newest format that this node reads.
    max_format: u32,
    #[cfg(any(test, feature = "sim"))]
    omitted: Option<OmittedRule>,
}

/// A safety rule that a simulation leaves out, to show that it notices.
#[cfg(any(test, feature = "sim"))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OmittedRule {
    /// R1: a vote is stored before it is given.
    StoredVote,
    /// R2: a message reaches only the disk that it is meant for, and only named disks count.
    DiskId,
    /// R3: the candidate uses the newest configuration among the replies.
    NewestConfiguration,
    /// R4: the votes are a majority.
    Majority,
    /// R4: the votes block the configuration.
    Blocking,
    /// R4: the rules that a pending configuration replaces are active as well.
    Pending,
    /// R4: no reply shows a newer log.
    NewestLog,
    /// R7: a configuration is stored before it is acknowledged.
    StoredConfiguration,
    /// An acknowledgement from before a restart does not count.
    Restart,
    /// R8: majorities of the predecessors' voters store a configuration.
    Predecessors,
    /// R8: the new rule holds for everything acknowledged.
    OldRecords,
    /// R9: records of older epochs commit only through `EpochStart`.
    EpochStart,
    /// R10: the old rule applies until the new one is confirmed.
    OldRule,
    /// R8: the new rule holds for the records that were acknowledged before their commit.
    EarlyRecords,
    /// R26: acknowledgements stay within `max_lag`.
    MaxLag,
    /// R26: only a limited number of records is acknowledged before their commit.
    UncommittedMax,
    /// R27: the primary acknowledges early only while it has read leases.
    EarlyReadLease,
    /// R27: only the policy allows a failover that may lose acknowledged writes.
    LossPolicy,
    /// R27: the others give a primary the time to restart.
    RestartTime,
    /// R27: a new primary does not use the LSNs of lost writes.
    Skip,
    /// R10: a candidate asks a node that votes only in a rule which is being replaced.
    FormerVoter,
    /// R14, R30: a node gets a vote only when it has caught up.
    CaughtUp,
    /// R30: a spare waits for the set time.
    SpareWaits,
    /// R30: a voter or a spare with a new disk keeps its part.
    KeptPart,
    /// R22: a voter waits until its read lease has ended.
    ReadLease,
    /// R23: a restarted voter waits.
    RestartWait,
    /// R33: among equal candidates, one in a preferred zone goes first.
    PreferredCandidate,
    /// R33: each return to a preferred zone doubles the wait before the next one.
    ReturnSlowly,
    /// R34: the shortest of many round trips counts.
    ShortestRoundTrip,
    /// R34: the timeouts get shorter only if all voters were measured.
    AllRoundTrips,
    /// R34: the timeouts get shorter only clearly below the round trip at which they got longer.
    SteadyTimeouts,
    /// R34: a restarted voter waits for the read lease of its configuration.
    RestartTimeouts,
    /// R34: a read lease is as long as the configuration's timeouts say only if the voter holds these timeouts.
    StoredTimeouts,
    /// R34: when the timeouts change, the primary no longer counts on the long read leases that it has.
    OldReadLeases,
    /// No node writes a format that a member cannot read.
    Format,
}

#[cfg(not(any(test, feature = "sim")))]
macro_rules! omits {
    ($core:expr, $rule:ident) => {
        false
    };
}
#[cfg(any(test, feature = "sim"))]
macro_rules! omits {
    ($core:expr, $rule:ident) => {
        $core.omitted == Some(crate::core::OmittedRule::$rule)
    };
}
use omits;

impl Core {
    /// Creates the core of a node that has just started. `promise` is what it has on disk, `now` its clock.
    #[must_use]
    pub fn new(options: CoreOptions, promise: Promise, now: Duration) -> Self {
        let me = PeerId { node: options.node, disk: promise.disk };
        let random = options.seed ^ promise.disk.0 | 1;
        Self {
            me,
            role: Role::Following,
            facts: LocalFacts { now, ..LocalFacts::default() },
            effects: Vec::new(),
            read_lease_until: Duration::ZERO,
            may_vote_from: now + Timeouts::of(promise.configuration.as_ref()).read_lease,
            primary_heard_at: None,
            moved: BTreeMap::new(),
            preferred_zone_attempts: Vec::new(),
            deferred_vote: None,
            voting_for: None,
            pre_vote: election::PreVoteState::default(),
            probes: connections::MemberProbes::default(),
            planned_epoch: Epoch(0),
            claim: Claim::default(),
            has_seen_primary: false,
            committed: LogEnd::default(),
            primary_durable: None,
            random,
            max_format: NEWEST_FORMAT,
            options,
            promise,
            #[cfg(any(test, feature = "sim"))]
            omitted: None,
        }
    }

    /// Leaves a safety rule out.
    #[cfg(any(test, feature = "sim"))]
    pub fn omit(&mut self, rule: Option<OmittedRule>) {
        self.omitted = rule;
        if rule == Some(OmittedRule::RestartWait) {
            self.may_vote_from = Duration::ZERO;
        } else if rule == Some(OmittedRule::RestartTimeouts) {
            self.may_vote_from = self.facts.now + Timeouts::SITE.read_lease;
        }
    }

    /// Makes this node act like a release that reads formats only up to `format`.
    #[cfg(test)]
    const fn read_up_to(&mut self, format: u32) {
        self.max_format = format;
    }

    /// This node and its disk.
    #[must_use]
    pub const fn me(&self) -> PeerId {
        self.me
    }

    /// What this node has promised.
    #[must_use]
    pub const fn promise(&self) -> &Promise {
        &self.promise
    }

    /// Whether this node follows, is a candidate, or is the primary.
    #[must_use]
    pub const fn role(&self) -> &Role {
        &self.role
    }

    /// The configuration that this node holds.
    #[must_use]
    pub const fn configuration(&self) -> Option<&Configuration> {
        self.promise.configuration.as_ref()
    }

    /// The rule of the newest configuration.
    #[must_use]
    pub fn rule(&self) -> Option<&CommitRule> {
        self.configuration().map(|c| &c.rule)
    }

    /// This node's entry in the configuration. If there is a configuration without it, this node was removed.
    #[must_use]
    pub fn myself(&self) -> Option<&Member> {
        self.rule()?.member(self.me.disk)
    }

    /// The epoch that this node leads, once its `EpochStart` record is in the log.
    #[must_use]
    pub fn leads(&self) -> Option<Epoch> {
        match &self.role {
            Role::Primary(state) if state.epoch_start > Lsn::ZERO => Some(state.epoch),
            _ => None,
        }
    }

    /// Whether records of this primary and epoch may be appended to the local log, and acknowledged to it \[I5\]. Ask
    /// again before each acknowledgement: the node may have voted for another primary while it synced the log.
    #[must_use]
    pub fn accepts(&self, epoch: Epoch, primary: DiskId) -> bool {
        let of_primary = self.promise.primary.is_some_and(|p| p.disk == primary && p != self.me);
        self.promise.epoch == epoch && of_primary && matches!(self.role, Role::Following)
    }

    /// The primary that this node follows, and its entry in the configuration; `None` while it knows of none.
    #[must_use]
    pub fn follows(&self) -> Option<(PeerId, &Member)> {
        let primary = self.promise.primary.filter(|p| *p != self.me && matches!(self.role, Role::Following))?;
        let everybody = self.configuration()?.all_members();
        everybody.into_iter().find(|m| m.disk == primary.disk).map(|m| (primary, m))
    }

    /// Whether this node can vouch for its log. It cannot after losing data, until it has caught up.
    #[must_use]
    pub fn can_vouch(&self) -> bool {
        self.facts.last.lsn >= self.promise.catch_up_to
    }

    /// Reverts to `stored` after the newest promise could not be written. This node continues as after a crash just
    /// before: without the votes and the role that relied on the newer promise.
    pub fn revert_promise(&mut self, stored: Promise) {
        let now = self.facts.now;
        let mut core = Self::new(self.options.clone(), stored, now);
        core.random = self.random;
        core.max_format = self.max_format;
        core.claim = self.claim.clone();
        core.has_seen_primary = self.has_seen_primary;
        core.committed = self.committed;
        // The next attempt may fail as well.
        core.pre_vote.postpone(now + 2 * core.timeouts().read_lease);
        #[cfg(any(test, feature = "sim"))]
        core.omit(self.omitted);
        *self = core;
    }

    /// Takes one event. The effects are to be carried out in order.
    pub fn step(&mut self, facts: LocalFacts, event: Event) -> Vec<Effect> {
        // The clock must not go back, whatever the caller does.
        self.facts = LocalFacts { now: facts.now.max(self.facts.now), ..facts };
        match event {
            Event::Tick => self.on_tick(),
            Event::Received { envelope, max_format } => self.on_envelope(*envelope, max_format),
            Event::LogSynced { epoch, last } => self.on_log_synced(epoch, last),
            Event::EpochStarted { epoch, start } => self.on_epoch_started(epoch, start),
            Event::Durable(lsn) => self.on_own_durable(lsn),
            Event::Ack { disk, stream, epoch, durable } => self.on_ack(disk, stream, epoch, durable),
            Event::EpochFailed { epoch } if epoch == self.promise.epoch => self.resign(),
            Event::EpochFailed { .. } => {}
            Event::EpochClosed => self.on_epoch_closed(),
            Event::Connected { disk, stream, last } => self.on_connected(disk, stream, last),
            Event::CaughtUp if self.promise.catch_up_to > Lsn::ZERO => {
                self.promise.catch_up_to = Lsn::ZERO;
                self.save();
            }
            Event::CaughtUp => {}
            Event::PrimaryGone => self.on_primary_gone(),
            Event::Change(change) => self.on_change(change),
            Event::HandOver { to, patience } => self.on_hand_over(to, patience),
            Event::Force(force) => self.on_force(force),
            Event::Claim(claim) => self.on_claim(claim),
            Event::Committed(end) => self.committed = self.committed.max(end),
        }
        self.acknowledge_early();
        std::mem::take(&mut self.effects)
    }

    fn on_tick(&mut self) {
        if matches!(self.role, Role::Primary(_)) {
            self.tick_primary();
        } else {
            self.maybe_vote();
            self.tick_election();
        }
    }

    fn on_envelope(&mut self, envelope: Envelope, reads: u32) {
        // The message may be meant for an earlier disk of this node, whose votes and records the node has forgotten (R2).
        if envelope.to.is_some_and(|to| to != self.me.disk) && !omits!(self, DiskId) {
            return;
        }
        if envelope.from == self.me || self.refuses_format(&envelope, reads) {
            return;
        }
        let Envelope { from, from_addr, client_addr, zone, message, .. } = envelope;
        self.note_zone(from.disk, zone);
        self.note_format(from.disk, reads);
        // The configuration may have an old address. Without a primary, nothing can change that.
        let known = self.configuration().and_then(|c| c.all_members().find(|m| m.disk == from.disk));
        if known.is_none_or(|m| (&m.addr, &m.client_addr) == (&from_addr, &client_addr)) {
            self.moved.remove(&from.disk);
        } else {
            self.moved.insert(from.disk, NewAddresses { addr: from_addr.clone(), client_addr: client_addr.clone() });
        }
        match message {
            Message::Probe => self.on_probe(from, from_addr, client_addr),
            Message::Report(report) => self.on_report(from, report, reads),
            Message::RequestVote { epoch, take_over } => self.on_request_vote(from, from_addr, epoch, take_over),
            Message::Vote { epoch, granted, report } => self.on_vote(from, epoch, granted, report),
            Message::Heartbeat { epoch, sent, configuration, sync_age, progress } => {
                self.on_heartbeat(from, from_addr, epoch, sent, configuration, sync_age);
                self.note_progress(from, epoch, progress);
            }
            Message::HeartbeatReply {
                epoch,
                sent,
                stored,
                read_lease,
                sync_age,
                is_unfit,
                is_full,
                is_slow,
                has_remote_tables,
                reaches,
            } => {
                self.on_heartbeat_reply(from.disk, epoch, sent, stored, read_lease, sync_age);
                self.note_fitness(from.disk, is_unfit, is_full, is_slow, has_remote_tables);
                self.note_reached(from.disk, reaches);
            }
            Message::Stale { epoch } => {
                if epoch > self.promise.epoch && matches!(self.role, Role::Primary(_)) {
                    self.step_down();
                }
            }
            Message::SteppedDown { epoch } => {
                if (self.promise.epoch, self.promise.primary) == (epoch, Some(from)) {
                    self.on_primary_gone();
                }
            }
            Message::TakeOver { epoch } => self.on_take_over(from, epoch),
            Message::Join { part } => self.on_join(from, from_addr, client_addr, part),
            Message::JoinRefused { why } => {
                if self.myself().is_none() {
                    self.effects.push(Effect::Refused(ChangeRefusal(why)));
                }
            }
        }
    }

    /// Sends a message to a disk, or to any node at `addr`.
    fn send(&mut self, addr: String, to: Option<DiskId>, message: Message) {
        let addr = to.and_then(|disk| self.moved.get(&disk)).map_or(addr, |moved| moved.addr.clone());
        let from_addr = self.options.addr.clone();
        let client_addr = self.options.client_addr.clone();
        let envelope = Envelope { from: self.me, from_addr, client_addr, zone: self.options.zone.clone(), to, message };
        self.effects.push(Effect::Send { addr, envelope });
    }

    fn send_to_all(&mut self, recipients: Vec<Recipient>, message: &Message) {
        for Recipient { addr, disk } in recipients {
            self.send(addr, Some(disk), message.clone());
        }
    }

    fn save(&mut self) {
        self.effects.push(Effect::Save(self.promise.clone()));
    }

    fn report(&self, last: LogEnd) -> NodeReport {
        NodeReport {
            epoch: self.promise.epoch,
            primary: self.promise.primary,
            last,
            can_vouch: last.lsn >= self.promise.catch_up_to,
            committed: self.committed,
            is_unfit: self.is_unfit(),
            has_data: self.facts.has_data,
            primary_alive: self.primary_is_alive(),
            part: Some(self.options.part),
            client_addr: self.options.client_addr.clone(),
            configuration: self.promise.configuration.clone(),
        }
    }

    /// Stops being the primary or a candidate. The epoch stays: this node still votes for nobody else in it.
    fn step_down(&mut self) {
        self.role = Role::Following;
        self.primary_heard_at = None;
        self.pre_vote.postpone(self.facts.now + 2 * self.timeouts().read_lease);
    }

    fn random_below(&mut self, bound: Duration) -> Duration {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        bound.mul_f64((self.random >> 11) as f64 / (1u64 << 53) as f64)
    }
}
