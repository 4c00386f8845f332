//! Mode `async` with `max_lag`: the primary acknowledges writes before they are committed, within a bound (R26, R27).
//!
//! Records are committed and elections are won as in mode `quorum`, or as in mode `sync` with two data nodes. So a failover
//! loses no committed record, and nothing that a reader, a watch or the archive has seen. It can only lose acknowledgements
//! that were ahead of the commit LSN, and this file limits those.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mainstay_engine::Lsn;

use super::{Core, Effect, LocalFacts, NodeReport, PeerId, Role, omits};
use crate::configuration::{Configuration, ConfigurationId};
use crate::policy::MaxLag;
use crate::rule::{CommitRule, DiskId, Mode};

/// Maximum number of acknowledged records that are not committed. A new primary leaves this many LSNs unused, so that no
/// other write gets the version of a lost one. It is a part of the protocol: all nodes must use the same number.
pub const UNCOMMITTED_MAX: u64 = if cfg!(test) { 40 } else { 10_000 };
/// Maximum number of tracked log ends. With fewer marks than records, the primary only acknowledges less.
const SAMPLES_MAX: usize = 4096;

/// The end of the log at some moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LogEndSample {
    lsn: Lsn,
    /// The value of [`LocalFacts::log_bytes`] when the log ended at `lsn`.
    bytes: u64,
    /// The last time at which the log was seen to end here. Every later record is younger.
    time: Duration,
}

/// How far a primary has acknowledged writes that may not be committed yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EarlyAckPosition {
    /// Writes up to here may be acknowledged.
    pub lsn: Lsn,
    /// Whether `max_lag` or the limit on uncommitted records is reached, so that new writes have to wait (R26).
    pub holds_writes: bool,
}

/// An election without the former primary, which may have had acknowledged writes that no other node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnplannedFailover {
    /// The former primary.
    pub from: PeerId,
    /// The bound that the former primary kept on acknowledged, uncommitted writes.
    pub max_lag: MaxLag,
    /// The former primary's log was durable at least up to this LSN. If it returns with less, its disk was rolled back.
    pub durable: Lsn,
}

/// What a primary knows about the records that are not committed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct EarlyAckTracker {
    acknowledged: EarlyAckPosition,
    /// End of the LSNs that this primary has left unused.
    pub(super) skipped_to: Lsn,
    /// Recent ends of the log, ascending. Only the first one can be committed.
    marks: VecDeque<LogEndSample>,
    pub(super) failover: Option<UnplannedFailover>,
}

impl EarlyAckTracker {
    /// The records that a configuration has to hold before it is confirmed, besides the committed ones (R8).
    pub(super) fn needed(&self) -> Lsn {
        self.acknowledged.lsn.max(self.skipped_to)
    }

    fn note(&mut self, facts: &LocalFacts, commit: Lsn) {
        while self.marks.get(1).is_some_and(|m| m.lsn <= commit) {
            self.marks.pop_front();
        }
        if self.marks.len() >= SAMPLES_MAX || self.marks.back().is_some_and(|m| m.lsn == facts.last.lsn) {
            self.marks.pop_back();
        }
        self.marks.push_back(LogEndSample { lsn: facts.last.lsn, bytes: facts.log_bytes, time: facts.now });
    }

    /// Returns the last LSN within the bound, if all records after `commit` were lost.
    fn limit(&self, max_lag: MaxLag, commit: Lsn, now: Duration) -> Lsn {
        let Some(base) = self.marks.front().filter(|m| m.lsn <= commit) else { return commit };
        match max_lag {
            // Clocks may run at slightly different speeds.
            MaxLag::Time(age) if now.saturating_sub(base.time) < age * 9 / 10 => Lsn::MAX,
            MaxLag::Time(_) => commit,
            MaxLag::Bytes(bytes) => {
                let within = self.marks.partition_point(|m| m.bytes.saturating_sub(base.bytes) <= bytes);
                self.marks.get(within.saturating_sub(1)).map_or(commit, |m| m.lsn.max(commit))
            }
        }
    }
}

impl Core {
    /// How far this node acknowledges writes before their commit. Zero unless it is a primary with `max_lag`, or was one in
    /// this epoch.
    #[must_use]
    pub const fn acknowledged(&self) -> EarlyAckPosition {
        match &self.role {
            Role::Primary(state) => state.early_acks.acknowledged,
            _ => EarlyAckPosition { lsn: Lsn::ZERO, holds_writes: false },
        }
    }

    /// On a primary: the LSN up to which a record survives a failover once it is committed. That restricts only mode
    /// `async` without a bound, where a commit needs no replica: there, a majority of the data voters must have it.
    #[must_use]
    pub fn replicated(&self) -> Lsn {
        let Some((state, configuration)) = self.leading() else { return Lsn::ZERO };
        let on_majority = |rule: &CommitRule| {
            let durable = |disk| state.durable_on(disk, self.me.disk);
            let quorum = |lsn: &Lsn| rule.is_majority_of_data(rule.set(|disk| durable(disk) >= *lsn));
            rule.members.iter().map(|m| durable(m.disk)).filter(quorum).max().unwrap_or_default()
        };
        let unbounded = configuration.active().filter(|rule| rule.commit_mode() == Mode::Async);
        unbounded.map(on_majority).min().unwrap_or(Lsn::MAX)
    }

    /// The failover that made this node the primary, if it may have lost acknowledged writes.
    #[must_use]
    pub const fn failover(&self) -> Option<UnplannedFailover> {
        match &self.role {
            Role::Primary(state) => state.early_acks.failover,
            _ => None,
        }
    }

    /// Whether a primary of this node's configuration may have acknowledged records that are not committed.
    #[must_use]
    pub fn acknowledges_early(&self) -> bool {
        self.configuration().is_some_and(|c| c.active().any(|rule| rule.max_lag().is_some()))
    }

    /// Acknowledges what is on the local disk, as far as the bound allows.
    pub(super) fn acknowledge_early(&mut self) {
        let now = self.facts.now;
        let max_lag = self.rule().and_then(CommitRule::max_lag);
        // While a change is pending, the new rule has to catch up with what is acknowledged.
        let is_confirmed = self.configuration().is_some_and(|c| c.confirmed);
        // The primary stops before another one can be elected (R27).
        let has_read_lease =
            max_lag.is_some() && (now < self.leadership().read_lease_until || omits!(self, EarlyReadLease));
        let omits_bound = omits!(self, MaxLag);
        let omits_count = omits!(self, UncommittedMax);
        let Role::Primary(state) = &mut self.role else { return };
        let early_acks = &mut state.early_acks;
        let Some(max_lag) = max_lag else {
            early_acks.marks.clear();
            early_acks.acknowledged.holds_writes = false;
            return;
        };
        early_acks.note(&self.facts, state.commit);
        let by_size = if omits_bound { Lsn::MAX } else { early_acks.limit(max_lag, state.commit, now) };
        let by_count = if omits_count { Lsn::MAX } else { Lsn(state.commit.0.saturating_add(UNCOMMITTED_MAX)) };
        let limit = by_size.min(by_count);
        early_acks.acknowledged.holds_writes = self.facts.last.lsn > limit;
        if is_confirmed && has_read_lease {
            early_acks.acknowledged.lsn = early_acks.acknowledged.lsn.max(limit.min(state.durable));
        }
    }

    /// Whether the rule's primary may have acknowledged records that none of these voters has.
    pub(super) fn misses_primary(&self, rule: &CommitRule, votes: &BTreeMap<DiskId, &NodeReport>) -> bool {
        let can_vouch = match votes.get(&rule.primary) {
            Some(report) => report.can_vouch,
            None => rule.primary == self.me.disk && self.can_vouch(),
        };
        rule.max_lag().is_some() && !can_vouch
    }

    /// Returns what an election with these votes may lose.
    pub(super) fn possible_loss(
        &self,
        newest: &Configuration,
        votes: &BTreeMap<DiskId, &NodeReport>,
    ) -> Option<UnplannedFailover> {
        // The first configuration of a cluster never had a primary.
        let rule =
            newest.active().find(|r| self.misses_primary(r, votes) && newest.id != ConfigurationId::default())?;
        let from = PeerId { node: rule.member(rule.primary)?.node, disk: rule.primary };
        let durable = self.durable_on_primary(from);
        Some(UnplannedFailover { from, max_lag: rule.max_lag()?, durable })
    }

    /// Leaves the LSNs unused that a former primary may have given to writes. Even if it has voted, the primary before it may
    /// not have.
    pub(super) fn skip_lost_versions(&mut self) {
        if self.acknowledges_early() && self.facts.last.lsn > Lsn::ZERO && !omits!(self, Skip) {
            self.effects.push(Effect::Skip { epoch: self.promise.epoch, records: UNCOMMITTED_MAX });
        }
    }
}
