//! Decides whether restored data succeeds the cluster that it was restored from, or is only a trial.
//!
//! Only the successor may write to the repository, or send clients to itself. [`judge`] is the one place that decides this, and it
//! does no I/O. The [`Claimant`](super::Claimant) reads the facts from a repository.

use std::time::Duration;

use mainstay_engine::TimelineId;

use crate::timers::scaled;

/// A cluster that has not written for this long counts as stopped. A running one writes at least twice in that time.
pub const QUIET_TIME: Duration = Duration::from_secs(60);

/// Maximum time between two uploads of a healthy owner.
pub const IDLE_MAX: Duration = Duration::from_secs(30);
/// Time after which an owner begins the next upload at the latest. That leaves five seconds to complete it.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(25);

/// The last write of another timeline to a repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastWrite {
    /// The timeline that was written.
    pub timeline: TimelineId,
    /// Whether the write came after the restore. Then its cluster has outlived the restore, whatever the operator says.
    pub is_after_restore: bool,
    /// For how long no further write is known to have followed.
    pub quiet: Duration,
}

/// What is known about the repository that the restored data was given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RepositoryState {
    /// The restored data has no repository.
    NotGiven,
    /// The repository belongs to another cluster ID: the data got a new one, from a restore or from an exercise.
    Foreign,
    /// The repository has not answered, or cannot be read.
    #[default]
    Unanswered,
    /// The repository has answered. There is no last write if it has no other timeline, or already has the restored
    /// one.
    Answered(Option<LastWrite>),
}

/// What the operator has said about the old cluster. A later variant decides more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperatorDecision {
    /// The operator has said nothing.
    #[default]
    None,
    /// The operator has said at the restore that the old cluster is gone. A later write of that cluster disproves it.
    AtRestore,
    /// A setting says that the old cluster is gone. A trial may copy it, so it counts only if the repository answers.
    TakeOver,
    /// The operator has promoted this very node, and accepted a loss.
    Promoted,
}

impl OperatorDecision {
    /// Whether the decision also holds for an old cluster that has outlived the restore.
    #[must_use]
    pub const fn covers_later_writes(self) -> bool {
        matches!(self, Self::TakeOver | Self::Promoted)
    }
}

/// Everything that decides whether restored data succeeds the old cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SuccessionFacts {
    /// What is known about the first repository.
    pub repository: RepositoryState,
    /// The last write to the second repository. There is none if that does not answer, so that it cannot block a recovery.
    pub copy: Option<LastWrite>,
    /// What the operator has said about the old cluster.
    pub decision: OperatorDecision,
}

/// Whether restored data replaces the old cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SuccessionVerdict {
    /// The node changes nothing outside its directory.
    Trial,
    /// The node may become the successor. Until then, it archives and announces nothing.
    Undecided(WaitReason),
    /// The node replaces the old cluster.
    Successor,
}

/// What an undecided node waits for. A later variant takes more to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitReason {
    /// An answer of the repository, or a promotion.
    Answer,
    /// The end of the quiet time on this timeline, or any decision. Its cluster may only be idle.
    Quiet(TimelineId),
    /// The end of the cluster that still writes this timeline, and the quiet time after that.
    Stop(TimelineId),
    /// An operator's decision, and then the same as `Stop`. The cluster of this timeline has outlived the restore. So the
    /// restore may be a forgotten test, and the silence of that cluster may be a reboot.
    Decision(TimelineId),
}

/// Decides whether restored data is the successor, a trial, or still undecided.
#[must_use]
pub fn judge(SuccessionFacts { repository, copy, decision }: SuccessionFacts) -> SuccessionVerdict {
    let first = match repository {
        RepositoryState::NotGiven | RepositoryState::Foreign => return SuccessionVerdict::Trial,
        // A promotion names this very node, so it cannot be a trial that has only copied a setting.
        RepositoryState::Unanswered if decision == OperatorDecision::Promoted => None,
        RepositoryState::Unanswered => return SuccessionVerdict::Undecided(WaitReason::Answer),
        RepositoryState::Answered(write) => write,
    };
    let wait = |write: LastWrite| match decision {
        _ if write.is_after_restore && !decision.covers_later_writes() => Some(WaitReason::Decision(write.timeline)),
        _ if write.quiet >= scaled(QUIET_TIME) => None,
        _ if write.is_after_restore => Some(WaitReason::Stop(write.timeline)),
        OperatorDecision::None => Some(WaitReason::Quiet(write.timeline)),
        OperatorDecision::AtRestore | OperatorDecision::TakeOver | OperatorDecision::Promoted => None,
    };
    // The old cluster may write to either repository, so the wait that takes more to end counts.
    let longest = first.into_iter().chain(copy).filter_map(wait).max();
    longest.map_or(SuccessionVerdict::Successor, SuccessionVerdict::Undecided)
}

#[cfg(test)]
mod tests {
    use super::SuccessionVerdict::{Successor, Trial, Undecided};
    use super::*;

    #[test]
    fn restored_data_is_a_trial_undecided_or_the_successor() {
        let timeline = TimelineId(7);
        let write = |is_after_restore, s| Some(LastWrite { timeline, is_after_restore, quiet: Duration::from_secs(s) });
        let before = |s| write(false, s);
        let after = |s| write(true, s);
        let [answer, quiet, stop] =
            [WaitReason::Answer, WaitReason::Quiet(timeline), WaitReason::Stop(timeline)].map(Undecided);
        let decision = Undecided(WaitReason::Decision(timeline));
        for (repository, copy, expected) in [
            // The results are for no decision, for the setting, and for a promotion.
            (RepositoryState::NotGiven, None, [Trial; 3]),
            (RepositoryState::Foreign, None, [Trial; 3]),
            (RepositoryState::Foreign, after(0), [Trial; 3]),
            (RepositoryState::Unanswered, None, [answer, answer, Successor]),
            (RepositoryState::Unanswered, before(60), [answer, answer, Successor]),
            (RepositoryState::Unanswered, after(0), [answer, answer, stop]),
            (RepositoryState::Answered(None), None, [Successor; 3]),
            (RepositoryState::Answered(before(59)), None, [quiet, Successor, Successor]),
            (RepositoryState::Answered(before(60)), None, [Successor; 3]),
            (RepositoryState::Answered(after(59)), None, [decision, stop, stop]),
            (RepositoryState::Answered(after(60)), None, [decision, Successor, Successor]),
            // A cluster that was restored from the copy writes only there.
            (RepositoryState::Answered(before(60)), before(0), [quiet, Successor, Successor]),
            (RepositoryState::Answered(before(0)), after(0), [decision, stop, stop]),
            (RepositoryState::Answered(None), after(0), [decision, stop, stop]),
            (RepositoryState::Answered(after(0)), before(60), [decision, stop, stop]),
            (RepositoryState::Answered(before(60)), after(60), [decision, Successor, Successor]),
        ] {
            let decisions = [OperatorDecision::None, OperatorDecision::TakeOver, OperatorDecision::Promoted];
            let judged = decisions.map(|decision| judge(SuccessionFacts { repository, copy, decision }));
            assert_eq!(judged, expected, "{repository:?}, copy {copy:?}");
            // A decision at the restore counts like the setting, until the old cluster writes again.
            let [undecided, with_setting, _] = expected;
            let at_restore = judge(SuccessionFacts { repository, copy, decision: OperatorDecision::AtRestore });
            assert_eq!(at_restore, if undecided == decision { decision } else { with_setting });
        }
    }
}
