//! When a base backup or a prune is due. What is decided depends only on [`DueFacts`].

use std::time::Duration;

use mainstay_engine::CommitTs;

use crate::catalog::base::BaseInfo;
use crate::error::Error;
use crate::timers::scaled;
use crate::upkeep::schedule::Schedule;

/// Pause between two checks whether a base backup is needed.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after a scheduled base backup failed. A missing one is tried again at the next check.
pub const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// Shortest time between two base backups that are taken because the log is long.
const EARLY_INTERVAL: Duration = Duration::from_secs(300);
/// Number of epochs after which a base backup is due. Each start of a database begins one.
const EPOCHS_MAX: usize = 50;
/// Time between two prunes. A new base backup starts one, too.
pub const PRUNE_INTERVAL: Duration = Duration::from_hours(6);
/// Pause after a prune that failed, for example because a restore is running.
const PRUNE_RETRY_PAUSE: Duration = Duration::from_secs(600);
/// Pause after a prune that was not allowed to delete. A prune finds that out with its first requests.
const DENIED_PAUSE: Duration = Duration::from_secs(30);

/// Returns the time until the next prune, after one that has ended with this error or without one.
#[must_use]
pub fn pause_after_prune(error: Option<&Error>) -> Duration {
    scaled(match error {
        None => PRUNE_INTERVAL,
        Some(Error::CannotDelete(_)) => DENIED_PAUSE,
        Some(_) => PRUNE_RETRY_PAUSE,
    })
}

/// What is known about the base backups in the repository.
#[derive(Clone, Debug, Default)]
pub enum BaseBackupState {
    /// The repository has not answered yet.
    #[default]
    Unknown,
    /// There is no base backup of the writer's timeline, so it may not be possible to restore it.
    None,
    /// The writer's timeline has no base backup yet. Its archive continues an older timeline, which has this one.
    Inherited(BaseInfo),
    /// The newest base backup of the writer's timeline.
    Newest(BaseInfo),
}

impl BaseBackupState {
    /// Returns the state in which `newest` is the newest base backup of the writer's timeline.
    pub(crate) fn of(newest: Option<BaseInfo>, now: CommitTs) -> Self {
        match newest {
            // The clock of the node that took it was ahead. The next one must not wait until that time.
            Some(base) if base.created_us > now.0 => Self::Newest(BaseInfo { created_us: base.ts.0, ..base }),
            Some(base) => Self::Newest(base),
            None => Self::None,
        }
    }

    /// Returns the newest base backup of the writer's timeline.
    #[must_use]
    pub const fn newest(&self) -> Option<&BaseInfo> {
        if let Self::Newest(base) = self { Some(base) } else { None }
    }

    /// Returns the base backup that a restore would start from.
    #[must_use]
    pub const fn start(&self) -> Option<&BaseInfo> {
        match self {
            Self::Newest(base) | Self::Inherited(base) => Some(base),
            Self::Unknown | Self::None => None,
        }
    }

    /// Returns the commit timestamp of the base backup that a restore would start from, or zero if none is known.
    #[must_use]
    pub fn ts(&self) -> CommitTs {
        self.start().map_or(CommitTs(0), |base| base.ts)
    }
}

/// Why a base backup is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DueReason {
    /// The writer's timeline has no base backup. Even if its parent has one, the log in between may not be archived.
    First,
    /// The repository has lost something that a restore from the newest base backup needs.
    Damage,
    /// The schedule calls for a base backup.
    Scheduled,
    /// Replaying the log since the last base backup would take too long for the objective `recovery.rto`.
    RecoveryTime,
    /// Many epochs have begun since the last base backup. Each costs a restore and an audit some requests.
    Epochs,
}

/// The inputs that decide whether a base backup is due.
#[derive(Clone, Debug)]
pub struct DueFacts {
    /// What the repository has.
    pub bases: BaseBackupState,
    /// Number of epochs that have begun since the newest base backup.
    pub epochs: usize,
    /// An audit asks for a base backup.
    pub is_damaged: bool,
    /// The current time in microseconds since the Unix epoch.
    pub now_us: u64,
    /// The predicted time of a recovery.
    pub prediction: Option<PredictedRecovery>,
    /// The objective `recovery.rto`, if it is set.
    pub rto: Option<Duration>,
}

/// The predicted time of a recovery, in two parts.
#[derive(Clone, Copy, Debug)]
pub struct PredictedRecovery {
    /// The part that a new base backup would leave.
    pub of_base: Duration,
    /// The part that is due to the log.
    pub of_log: Duration,
}

impl DueFacts {
    /// Whether the log takes more than half of the time that the objective leaves for it. A new base backup does not help
    /// if the rest takes too long.
    fn is_log_long(&self) -> bool {
        let Some(PredictedRecovery { of_base, of_log }) = self.prediction else { return false };
        let Some(rto) = self.rto else { return false };
        rto > of_base && of_log > (rto - of_base) / 2
    }
}

/// Returns why a base backup is due, or `None` if it is not.
#[must_use]
pub fn due(schedule: &Schedule, facts: &DueFacts) -> Option<DueReason> {
    let age = |base: &BaseInfo| Duration::from_micros(facts.now_us.saturating_sub(base.created_us));
    match &facts.bases {
        _ if facts.is_damaged => Some(DueReason::Damage),
        BaseBackupState::None | BaseBackupState::Inherited(_) => Some(DueReason::First),
        BaseBackupState::Newest(base) if schedule.is_due(base.created_us, facts.now_us) => Some(DueReason::Scheduled),
        BaseBackupState::Newest(base) if facts.is_log_long() && age(base) >= EARLY_INTERVAL => {
            Some(DueReason::RecoveryTime)
        }
        BaseBackupState::Newest(_) if facts.epochs >= EPOCHS_MAX => Some(DueReason::Epochs),
        BaseBackupState::Unknown | BaseBackupState::Newest(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use mainstay_engine::{Lsn, TimelineId};

    use super::*;

    const HOUR: u64 = 3_600_000_000;

    /// A base backup with all records up to `lsn`, which were committed after `ts` hours.
    fn base(lsn: u64, ts: u64, created: u64) -> BaseInfo {
        BaseInfo {
            node: 1,
            id: Default::default(),
            timeline: TimelineId(1),
            epoch: mainstay_engine::Epoch(1),
            lsn: Lsn(lsn),
            ts: CommitTs(ts * HOUR),
            bytes: 1,
            tables: 1,
            uploaded_bytes: 1,
            created_us: created * HOUR,
        }
    }

    #[test]
    fn a_node_whose_clock_is_ahead_does_not_stop_the_schedule() {
        let newest = |base| BaseBackupState::of(Some(base), CommitTs(10 * HOUR)).newest().cloned().unwrap();
        assert_eq!([newest(base(5, 4, 1000)), newest(base(7, 7, 8))], [base(5, 4, 4), base(7, 7, 8)]);
    }

    #[test]
    fn a_base_backup_is_due_for_a_reason() {
        let schedule = "every 6h".parse().unwrap();
        let facts = |bases: &BaseBackupState, epochs, hours: u64| DueFacts {
            bases: bases.clone(),
            epochs,
            is_damaged: false,
            now_us: hours * HOUR,
            prediction: None,
            rto: Some(Duration::from_secs(100)),
        };
        let is_due = |bases: &BaseBackupState, epochs, hours| due(&schedule, &facts(bases, epochs, hours));
        let newest = BaseBackupState::Newest(base(1, 1, 1));
        assert_eq!(is_due(&BaseBackupState::Unknown, 49, 100), None);
        assert_eq!(is_due(&BaseBackupState::None, 49, 1), Some(DueReason::First));
        assert_eq!(is_due(&newest, 49, 6), None);
        assert_eq!(is_due(&newest, 49, 7), Some(DueReason::Scheduled));
        assert_eq!(is_due(&newest, 50, 1), Some(DueReason::Epochs));
        assert_eq!(due(&schedule, &DueFacts { is_damaged: true, ..facts(&newest, 49, 1) }), Some(DueReason::Damage));
        // The log may take half of the time that the download leaves. A new base backup does not shorten the download.
        for (download, replay, why) in [(60, 20, None), (60, 21, Some(DueReason::RecoveryTime)), (100, 500, None)] {
            let prediction =
                Some(PredictedRecovery { of_base: Duration::from_secs(download), of_log: Duration::from_secs(replay) });
            assert_eq!(due(&schedule, &DueFacts { prediction, ..facts(&newest, 49, 2) }), why);
            assert_eq!(due(&schedule, &DueFacts { prediction, ..facts(&newest, 49, 1) }), None);
        }
    }
}
