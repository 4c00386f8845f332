//! Decides whether a writer may own a repository, and which request comes next. It does no I/O.
//!
//! A writer reads the repository, fences, reads again, records, and checks. The first read keeps a stale copy from
//! disturbing the owner. Only the second is complete, because the old owner can confirm nothing after the fence.

use std::time::Duration;

use mainstay_engine::{Epoch, Lsn, TimelineId};

use super::succession::{self, SuccessionVerdict, WaitReason};
use crate::sim::{OmittedRule, omits};
use crate::timers::scaled;

/// How long other writers wait for the record of a fence. The fenced owner must be back well before its silence lets a trial in.
pub(super) const RECORD_TIMEOUT: Duration = Duration::from_secs(20);

/// How a writer stands in relation to a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The writer's timeline is the latest one. If the writer leads, it is the owner.
    Current,
    /// The writer's timeline is the latest one, but another timeline is written, too, as the text says.
    Disputed(String),
    /// The writer's timeline is the latest one, but another writer has just created a fence, and may become the owner.
    Contested,
    /// The writer's timeline is new, and has not taken over yet.
    Waiting(WaitReason),
    /// The repository has records of the writer's timeline that its log lacks, up to this one.
    Behind(Epoch, Lsn),
    /// This timeline took over while the writer was running. There is a text if restores have to ask which one to use.
    Fenced(TimelineId, Option<String>),
    /// This timeline took over after the writer had stopped.
    Replaced(TimelineId),
    /// The repository has disappeared.
    Gone,
    /// The repository cannot be read, for this reason, and shows no newer timeline.
    Unreadable(String),
    /// The repository belongs to another cluster, as the text says.
    Foreign(String),
}

/// Where the timeline of the writer is in the order of the repository.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum TimelineOrder {
    /// The writer's timeline is the last one, or the repository has no other.
    #[default]
    Latest,
    /// The given timeline is the last one, and comes after the writer's.
    Before(TimelineId),
    /// The writer's timeline is not in the repository yet.
    New(succession::SuccessionFacts),
}

/// The newest fence, if another process has created it, and has neither recorded nor withdrawn it.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingFence {
    pub(super) timeline: TimelineId,
    pub(super) epoch: Epoch,
    /// The age of the fence, by the clock of the store.
    pub(super) age: Duration,
}

/// A record that the repository has, and the writer's log does not.
#[derive(Clone, Copy, Debug)]
pub(super) struct LackedRecord {
    pub(super) epoch: Epoch,
    pub(super) lsn: Lsn,
}

/// What one observation of the repository has found.
#[derive(Clone, Debug, Default)]
pub(super) struct OwnershipFacts {
    /// The number of the newest fence, or 0.
    pub(super) newest: u64,
    /// Whether this process has recorded the newest fence.
    pub(super) is_own: bool,
    pub(super) pending: Option<PendingFence>,
    pub(super) order: TimelineOrder,
    /// The last record of the writer's timeline that the repository has and the log lacks.
    pub(super) lacks: Option<LackedRecord>,
    /// Why a restore has to ask which timeline to use.
    pub(super) dispute: Option<String>,
}

/// The result of an [`Action`]. After a request has failed, the caller starts again with [`OwnershipMachine::start`].
#[derive(Clone, Debug)]
pub(super) enum Event {
    Observed(OwnershipFacts),
    /// The fence with this number exists. It is not this process's own if another writer was faster.
    Fenced {
        number: u64,
        is_own: bool,
    },
    Recorded(u64),
    /// The writer has looked for a fence after the one with this number.
    Checked {
        number: u64,
        is_newest: bool,
    },
}

/// What the claimant must do next. The numbers are those of its own fence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Observe,
    Fence(u64),
    /// Records what the last observation has found.
    Record(u64),
    Check(u64),
    /// Tells the fenced owner that it need not wait, and then reports.
    Withdraw(u64, Verdict),
    Report(Verdict),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Outside,
    /// This process has created the fence with this number, but is not the owner yet.
    Fencing(u64),
    Owner(u64),
}

/// The phase after an event, and what the claimant must do in that phase.
struct Transition {
    phase: Phase,
    action: Action,
}

/// What one process knows about its claim to one repository.
#[derive(Debug, Default)]
pub(super) struct OwnershipMachine {
    timeline: TimelineId,
    /// The epoch that the writer leads. Others only want to know the verdict.
    leads: Option<Epoch>,
    phase: Phase,
    /// The last timeline of this process that was in use.
    was_current: Option<TimelineId>,
    dispute: Option<String>,
    /// Set if a new timeline may take over only with the fence after which it has read the archive, or with none.
    early: Option<Phase>,
}

impl OwnershipMachine {
    /// Begins an attempt. A fence is only good for one epoch.
    pub(super) fn start(&mut self, timeline: TimelineId, leads: Option<Epoch>) -> Action {
        if (self.timeline, self.leads) != (timeline, leads) {
            self.timeline = timeline;
            self.leads = leads;
            self.phase = Phase::Outside;
        }
        Action::Observe
    }

    /// Continues with a fence that the writer has created before it read the end of the archive, if there is one.
    pub(super) fn continue_early(&mut self, timeline: TimelineId, epoch: Epoch, fence: Option<u64>) {
        self.timeline = timeline;
        self.leads = Some(epoch);
        self.phase = fence.map_or(Phase::Outside, Phase::Fencing);
        self.early = Some(self.phase);
    }

    /// Whether the silence of the owner can let a new timeline take over.
    pub(super) const fn heeds_silence(&self) -> bool {
        self.early.is_none()
    }

    /// Notes that a check has found a newer fence, so the writer is no longer the owner.
    pub(super) const fn lose(&mut self) {
        self.phase = Phase::Outside;
    }

    /// The number of the fence with which the writer owns the repository.
    pub(super) const fn owned(&self) -> Option<u64> {
        if let Phase::Owner(number) = self.phase { Some(number) } else { None }
    }

    pub(super) const fn was_current(&self) -> bool {
        self.was_current.is_some()
    }

    pub(super) fn step(&mut self, event: Event) -> Action {
        let expected = match event {
            Event::Observed(_) => self.phase,
            Event::Fenced { .. } => Phase::Outside,
            Event::Recorded(number) | Event::Checked { number, .. } => Phase::Fencing(number),
        };
        assert_eq!(self.phase, expected, "{event:?} is out of turn");
        let is_confirmed = matches!(event, Event::Checked { is_newest: true, .. });
        let Transition { phase, action } = match event {
            Event::Observed(facts) => self.after_observation(facts),
            Event::Fenced { number, is_own: true } if omits(OmittedRule::ReadAfterFence) => {
                Transition { phase: Phase::Fencing(number), action: Action::Record(number) }
            }
            // The old owner may have confirmed uploads between the first read and the fence [I17].
            Event::Fenced { number, is_own: true } => {
                Transition { phase: Phase::Fencing(number), action: Action::Observe }
            }
            // A record that comes after the next fence may not have been seen.
            Event::Recorded(number) => Transition { phase: self.phase, action: Action::Check(number) },
            Event::Checked { number, is_newest: true } => {
                Transition { phase: Phase::Owner(number), action: Action::Report(self.current()) }
            }
            Event::Fenced { is_own: false, .. } | Event::Checked { is_newest: false, .. } => {
                Transition { phase: Phase::Outside, action: Action::Observe }
            }
        };
        debug_assert!(
            !matches!(phase, Phase::Owner(_)) || phase == self.phase || is_confirmed,
            "a writer becomes the owner only when it finds no newer fence after its record"
        );
        self.phase = phase;
        assert!(self.leads.is_some() || self.phase == Phase::Outside, "only a primary has a fence");
        debug_assert!(self.allows(&action), "{action:?} is not allowed in {phase:?}");
        action
    }

    /// Whether an action agrees with the phase.
    fn allows(&self, action: &Action) -> bool {
        match action {
            Action::Fence(_) => self.leads.is_some() && self.phase == Phase::Outside,
            Action::Record(number) | Action::Check(number) => self.phase == Phase::Fencing(*number),
            Action::Withdraw(..) => self.phase == Phase::Outside,
            // These verdicts let a primary archive, so it must have a fence with a record.
            Action::Report(Verdict::Current | Verdict::Disputed(_)) => self.leads.is_none() || self.owned().is_some(),
            Action::Report(_) => self.phase == Phase::Outside,
            Action::Observe => self.owned().is_none(),
        }
    }

    fn after_observation(&mut self, facts: OwnershipFacts) -> Transition {
        // A fence is worth nothing once another one follows it, or the repository has lost it.
        let phase = match self.phase {
            Phase::Fencing(number) if number == facts.newest => self.phase,
            Phase::Owner(number) if number == facts.newest && facts.is_own => self.phase,
            _ => Phase::Outside,
        };
        self.dispute.clone_from(&facts.dispute);
        let is_new = matches!(facts.order, TimelineOrder::New(_)) && !self.has_forked();
        let must_wait = self.leads.is_none() || facts.pending.is_some_and(|pending| self.yields_to(pending));
        if let Some(refusal) = self.refusal(&facts, phase) {
            let action = match phase {
                Phase::Fencing(number) => Action::Withdraw(number, refusal),
                Phase::Outside | Phase::Owner(_) => Action::Report(refusal),
            };
            return Transition { phase: Phase::Outside, action };
        }
        let action = match phase {
            Phase::Fencing(number) => Action::Record(number),
            Phase::Outside if !must_wait => Action::Fence(facts.newest.saturating_add(1)),
            Phase::Outside if is_new => Action::Report(Verdict::Waiting(WaitReason::Answer)),
            Phase::Outside if self.leads.is_some() => Action::Report(Verdict::Contested),
            Phase::Outside if matches!(facts.order, TimelineOrder::New(_)) => Action::Report(Verdict::Current),
            Phase::Outside | Phase::Owner(_) => Action::Report(self.current()),
        };
        Transition { phase, action }
    }

    fn current(&mut self) -> Verdict {
        self.was_current = Some(self.timeline);
        self.dispute.clone().map_or(Verdict::Current, Verdict::Disputed)
    }

    /// Whether the running cluster has begun this timeline itself, after an operator accepted a loss. It need not wait for itself.
    fn has_forked(&self) -> bool {
        self.was_current.is_some_and(|timeline| timeline != self.timeline)
    }

    /// Returns why the writer must not become the owner.
    fn refusal(&mut self, facts: &OwnershipFacts, phase: Phase) -> Option<Verdict> {
        if facts.dispute.is_some() {
            self.was_current = Some(self.timeline);
        }
        match (facts.order, facts.lacks) {
            (TimelineOrder::Before(newer), _) if !self.was_current() => Some(Verdict::Replaced(newer)),
            (_, Some(LackedRecord { epoch, lsn })) => Some(Verdict::Behind(epoch, lsn)),
            (TimelineOrder::Before(newer), None) => Some(Verdict::Fenced(newer, facts.dispute.clone())),
            (TimelineOrder::New(_), None) if !self.heeds_silence() => {
                (phase == Phase::Outside || self.early != Some(phase)).then_some(Verdict::Waiting(WaitReason::Answer))
            }
            (TimelineOrder::New(seen), None) if !self.has_forked() => match succession::judge(seen) {
                SuccessionVerdict::Successor => None,
                SuccessionVerdict::Undecided(wait) => Some(Verdict::Waiting(wait)),
                SuccessionVerdict::Trial => Some(Verdict::Waiting(WaitReason::Answer)),
            },
            (TimelineOrder::New(_) | TimelineOrder::Latest, None) => None,
        }
    }

    /// Whether another writer gets time to record its fence. Neither a restart nor a failover waits for an earlier epoch.
    ///
    /// The timeout also applies to a higher epoch. A copy of the directory has one, and may have died after its fence.
    fn yields_to(&self, pending: PendingFence) -> bool {
        let is_earlier = pending.timeline == self.timeline && Some(pending.epoch) < self.leads;
        !is_earlier && (pending.age < scaled(RECORD_TIMEOUT) || omits(OmittedRule::FenceTimeout))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: TimelineId = TimelineId(1);
    const OTHER: TimelineId = TimelineId(2);

    fn look(machine: &mut OwnershipMachine, leads: Option<u64>, facts: OwnershipFacts) -> Action {
        machine.start(OWN, leads.map(Epoch));
        machine.step(Event::Observed(facts))
    }

    #[test]
    fn only_a_writer_that_had_stopped_is_replaced() {
        let mut machine = OwnershipMachine::default();
        let newer = OwnershipFacts { order: TimelineOrder::Before(OTHER), ..OwnershipFacts::default() };
        assert_eq!(look(&mut machine, None, newer.clone()), Action::Report(Verdict::Replaced(OTHER)));
        assert_eq!(look(&mut machine, None, OwnershipFacts::default()), Action::Report(Verdict::Current));
        assert_eq!(look(&mut machine, Some(1), newer), Action::Report(Verdict::Fenced(OTHER, None)));
    }

    #[test]
    fn a_pending_fence_delays_all_but_a_later_epoch_until_its_timeout() {
        for (timeline, epoch, age, waits) in
            [(OWN, 4, 0, false), (OWN, 5, 0, true), (OWN, 6, 19, true), (OWN, 6, 20, false), (OTHER, 4, 0, true)]
        {
            let pending = Some(PendingFence { timeline, epoch: Epoch(epoch), age: Duration::from_secs(age) });
            let action = look(
                &mut OwnershipMachine::default(),
                Some(5),
                OwnershipFacts { newest: 7, pending, ..OwnershipFacts::default() },
            );
            assert_eq!(
                action,
                if waits { Action::Report(Verdict::Contested) } else { Action::Fence(8) },
                "{pending:?}"
            );
        }
    }

    #[test]
    fn restored_data_takes_over_with_its_early_fence_or_not_at_all() {
        let silent = succession::SuccessionFacts {
            repository: succession::RepositoryState::Answered(None),
            ..Default::default()
        };
        let refused = Action::Report(Verdict::Waiting(WaitReason::Answer));
        for (fence, newest, expected) in
            [(Some(7), 7, Action::Record(7)), (Some(7), 8, refused.clone()), (None, 7, refused)]
        {
            let mut machine = OwnershipMachine::default();
            machine.continue_early(OWN, Epoch(5), fence);
            assert_eq!(
                look(
                    &mut machine,
                    Some(5),
                    OwnershipFacts { newest, order: TimelineOrder::New(silent), ..OwnershipFacts::default() }
                ),
                expected
            );
        }
    }

    #[test]
    fn a_copy_that_falls_behind_before_its_fence_withdraws() {
        let mut machine = OwnershipMachine::default();
        assert_eq!(look(&mut machine, Some(2), OwnershipFacts::default()), Action::Fence(1));
        assert_eq!(machine.step(Event::Fenced { number: 1, is_own: true }), Action::Observe);
        let behind = OwnershipFacts {
            newest: 1,
            lacks: Some(LackedRecord { epoch: Epoch(1), lsn: Lsn(9) }),
            ..OwnershipFacts::default()
        };
        assert_eq!(machine.step(Event::Observed(behind)), Action::Withdraw(1, Verdict::Behind(Epoch(1), Lsn(9))));
    }
}
