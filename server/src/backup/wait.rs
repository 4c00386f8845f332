//! Lets `mainstay restore` wait for a target that a running cluster has not archived yet.
//!
//! Only a later record in the archive proves that nothing else was committed before a moment. So the command never guesses
//! that a cluster was idle: it polls the repository for a bounded time.

use std::time::Duration;

use mainstay_backup::{Error, Repository, Target, plan};
use mainstay_engine::TimelineId;
use mainstay_status::format::time;
use tokio::time::Instant;

use crate::output::{self, OutputFormat};

/// A running cluster archives a record within this time after the previous one. An idle one writes a record every 30 to 35 s.
const SILENCE_MAX: Duration = Duration::from_secs(40);
/// Maximum wait for a record that is already committed.
pub(super) const RECORD_WAIT: Duration = Duration::from_secs(10);
/// Maximum wait for changes that may not exist. By default, a record is archived within a second.
const CHANGES_WAIT: Duration = Duration::from_secs(3);
/// Pause between two polls of the repository.
pub(super) const PAUSE: Duration = Duration::from_millis(500);

/// What the archive must contain.
#[derive(Clone, Copy, Debug)]
pub(super) enum WaitTarget {
    /// A record committed at or after this time, in microseconds since the Unix epoch.
    Time(u64),
    /// A specific record.
    Record,
    /// The changes that were committed just now, if there are any.
    Changes,
}

/// Returns how long it is worth waiting, if the last archived record was committed at `end_us`.
fn patience(target: WaitTarget, end_us: u64, now_us: u64) -> Duration {
    let while_alive = SILENCE_MAX.saturating_sub(Duration::from_micros(now_us.saturating_sub(end_us)));
    match target {
        WaitTarget::Time(us) if us > now_us => Duration::ZERO,
        WaitTarget::Time(_) => while_alive,
        WaitTarget::Record => while_alive.min(RECORD_WAIT),
        WaitTarget::Changes => while_alive.min(CHANGES_WAIT),
    }
}

/// Returns the commit timestamp of the last record that can be restored, or `None` if there is none.
pub(super) async fn archive_end(repository: &Repository, timeline: Option<TimelineId>) -> Result<Option<u64>, Error> {
    match plan(repository, Target::Latest, timeline).await {
        Ok(latest) => Ok(Some(latest.landing_ts.0)),
        Err(e @ Error::Store { .. }) => Err(e),
        // The plan for the real target reports what matters to it.
        Err(_) => Ok(None),
    }
}

pub(super) struct ArchiveWait {
    deadline: Instant,
}

impl ArchiveWait {
    /// Starts the wait, and says so. It is over at once if the archive is too old for a running cluster.
    pub(super) fn start(wanted: WaitTarget, end_us: Option<u64>, format: OutputFormat) -> Self {
        let patience = end_us.map_or(Duration::ZERO, |end_us| patience(wanted, end_us, time::now_us()));
        if !patience.is_zero() && format == OutputFormat::Table {
            let what = match wanted {
                WaitTarget::Time(_) => "a record after the target (an idle cluster writes one every 30 s)",
                WaitTarget::Record => "the target",
                WaitTarget::Changes => "newer changes",
            };
            let seconds = patience.as_millis().div_ceil(1000);
            output::eprint(format!("waiting up to {seconds} s until the cluster has archived {what}"));
        }
        Self { deadline: Instant::now() + patience }
    }

    /// Pauses before the next poll of the repository. Returns false if the wait is over.
    pub(super) async fn pause(&self) -> bool {
        let left = self.deadline.saturating_duration_since(Instant::now());
        tokio::time::sleep(left.min(PAUSE)).await;
        !left.is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_waits_only_while_that_can_help() {
        const S: u64 = 1_000_000;
        let seconds = |target, end| patience(target, end * S, 1000 * S).as_secs();
        let past = WaitTarget::Time(995 * S);
        let future = WaitTarget::Time(1001 * S);
        assert_eq!([past, future, WaitTarget::Record, WaitTarget::Changes].map(|w| seconds(w, 990)), [30, 0, 10, 3]);
        assert_eq!([past, WaitTarget::Record, WaitTarget::Changes].map(|w| seconds(w, 960)), [0; 3]);
        // The clock of the cluster may be ahead.
        assert_eq!(seconds(WaitTarget::Record, 5000), 10);
    }
}
