//! The voter's side: heartbeats of the primary, read leases, and votes.

use std::time::Duration;

use mainstay_engine::{Epoch, Lsn};

use super::{Core, Effect, LocalFacts, LogEnd, Message, PeerId, Role, STALL, omits};
use crate::configuration::Configuration;

/// A candidate that waits for this node's vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct VoteRequest {
    candidate: PeerId,
    addr: String,
    epoch: Epoch,
    /// Whether the primary of the current epoch has given up its read leases.
    read_leases_given_up: bool,
}

impl Core {
    /// Whether this node considers the primary of its epoch alive: a heartbeat has shown lately that its disk works (R16).
    pub(crate) fn primary_is_alive(&self) -> bool {
        match self.role {
            Role::Primary(_) => true,
            Role::Candidate(_) => false,
            Role::Following => {
                self.primary_heard_at.is_some_and(|at| self.facts.now.saturating_sub(at) < self.silence_timeout())
            }
        }
    }

    pub(super) fn on_heartbeat(
        &mut self,
        from: PeerId,
        addr: String,
        epoch: Epoch,
        sent: Duration,
        configuration: Option<Configuration>,
        sync_age: Duration,
    ) {
        let now = self.facts.now;
        if epoch < self.promise.epoch {
            let epoch = self.promise.epoch;
            return self.send(addr, Some(from.disk), Message::Stale { epoch });
        }
        // The first message of a newer primary counts as a vote for it (R1). So does that of a primary that won against
        // the candidate that this node voted for: an epoch has only one primary.
        let mut changed = (self.promise.epoch, self.promise.primary) != (epoch, Some(from));
        if changed {
            self.promise.epoch = epoch;
            self.promise.primary = Some(from);
            self.deferred_vote = None;
            self.voting_for = None;
        }
        self.role = Role::Following;
        self.note_primary();
        let stored = |c: &Option<Configuration>| c.as_ref().map(Configuration::stored);
        if stored(&configuration) > stored(&self.promise.configuration) {
            self.promise.configuration = configuration;
            changed = true;
        }
        if changed && !omits!(self, StoredConfiguration) {
            // The primary counts the reply toward a confirmation, so the configuration must survive a crash by then (R7).
            self.save();
        }
        if self.configuration().is_some_and(|c| c.confirmed) && self.myself().is_some() {
            // A node that is removed while it runs stays out.
            self.options.rejoin = false;
        }
        if sync_age < STALL {
            self.primary_heard_at = Some(now);
            self.pre_vote.reset();
        }
        // A voter that was asked for its vote lets its read lease run out. Otherwise, heartbeats would delay the vote forever (R22).
        let read_lease = self.deferred_vote.is_none();
        if read_lease {
            // By the configuration that the reply names.
            self.read_lease_until = now + self.timeouts().read_lease;
        }
        let stored = stored(&self.promise.configuration);
        let sync_age = self.facts.sync_age;
        let is_unfit = self.is_unfit();
        let LocalFacts { is_full, has_remote_tables, .. } = self.facts;
        self.probe_voters();
        let is_slow = self.is_slow();
        let reaches = self.reached_members();
        self.send(
            addr,
            Some(from.disk),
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
            },
        );
    }

    /// Notes that the local log is durable up to `lsn`.
    pub(super) fn on_own_durable(&mut self, lsn: Lsn) {
        if self.promise.catch_up_to > Lsn::ZERO && lsn >= self.promise.catch_up_to {
            // The log has everything again that this node ever acknowledged.
            self.promise.catch_up_to = Lsn::ZERO;
            self.save();
        }
        self.on_durable(self.me.disk, lsn);
    }

    pub(super) fn on_request_vote(&mut self, from: PeerId, addr: String, epoch: Epoch, take_over: Option<Epoch>) {
        let known = &self.promise;
        if epoch < known.epoch || (epoch == known.epoch && known.primary != Some(from)) {
            let report = self.report(self.facts.last);
            return self.send(addr, Some(from.disk), Message::Vote { epoch, granted: false, report });
        }
        let read_leases_given_up = take_over == Some(known.epoch);
        let request = VoteRequest { candidate: from, addr, epoch, read_leases_given_up };
        if epoch == known.epoch {
            // The same vote again: the reply was lost.
            if matches!(self.role, Role::Following) && self.voting_for.is_none() {
                self.voting_for = Some(request);
                self.effects.push(Effect::SyncLog { epoch });
            }
            return;
        }
        if self.deferred_vote.as_ref().is_none_or(|waiting| waiting.epoch < epoch) {
            self.deferred_vote = Some(request);
        }
        self.maybe_vote();
    }

    /// Votes for the candidate that waits. While a read lease lasts, the old primary answers reads alone, so the vote waits for its
    /// end (R22). That includes a lease which this node may have granted before a restart (R23).
    pub(super) fn maybe_vote(&mut self) {
        let must_wait = !self.read_lease_has_ended();
        let Some(request) = self.deferred_vote.take_if(|r| r.read_leases_given_up || !must_wait) else { return };
        if request.epoch <= self.promise.epoch {
            return;
        }
        self.promise.epoch = request.epoch;
        self.promise.primary = Some(request.candidate);
        self.step_down();
        if request.read_leases_given_up {
            self.planned_epoch = request.epoch;
        }
        // A candidacy of this node would raise the epoch again, so the candidate gets the time to win (R20).
        self.pre_vote.postpone(self.facts.now + self.election_timeout());
        // After a crash, the node must not vote for a second candidate in this epoch (R1).
        if !omits!(self, StoredVote) {
            self.save();
        }
        // The vote says where the durable log ends, so `on_log_synced` sends it.
        self.effects.push(Effect::SyncLog { epoch: request.epoch });
        self.voting_for = Some(request);
    }

    /// Whether this node may vote for a new primary, itself included.
    pub(super) fn read_lease_has_ended(&self) -> bool {
        self.facts.now >= self.read_lease_until.max(self.may_vote_from) || omits!(self, ReadLease)
    }

    pub(super) fn on_log_synced(&mut self, epoch: Epoch, last: LogEnd) {
        if epoch != self.promise.epoch {
            return;
        }
        if matches!(self.role, Role::Candidate(_)) {
            self.on_own_log_synced(last);
        } else if let Some(request) = self.voting_for.take_if(|r| r.epoch == epoch) {
            let report = self.report(last);
            let disk = Some(request.candidate.disk);
            self.send(request.addr, disk, Message::Vote { epoch, granted: true, report });
        }
    }
}
