//! Finds out when another timeline last wrote to a repository.
//!
//! The newest timeline counts, because the restored data may come from before an earlier takeover. Its parent counts, too, because
//! the newest one may be an abandoned trial. The clock of the object store decides what came first.

use std::time::Duration;

use mainstay_engine::record::TimelineStart;
use mainstay_engine::{ClusterId, TimelineId};

use super::LastWrite;
use crate::catalog::end::last_upload;
use crate::error::Result;
use crate::names::{Listing, ObjectName};
use crate::repository::Repository;
use crate::repository::access::Access;

/// A smaller difference to the clock of the object store may only be its rounding and its delay.
const CLOCK_NOISE_US: i64 = 5_000_000;

/// Observes one repository for restored data.
#[derive(Debug, Default)]
pub struct Observer {
    /// By how much the clock of the object store is ahead of that of this machine.
    store_ahead_us: Option<i64>,
    /// The time of the last write by the clock of the store, and the monotonic time at which it was first seen.
    seen: Option<(u64, Duration)>,
}

impl Observer {
    /// Returns the last write of another timeline, unless the repository has the timeline of `start` already. `restored_us` is when
    /// that began, in microseconds since the Unix epoch by the clock of this machine.
    ///
    /// # Errors
    /// An error of the store, or the repository cannot be read.
    pub async fn last_write(
        &mut self,
        repository: &Repository,
        start: &TimelineStart,
        restored_us: u64,
    ) -> Result<Option<LastWrite>> {
        let timelines = repository.timelines_by_age().await?;
        let Some(&newest) = timelines.last().filter(|_| !timelines.contains(&start.timeline)) else { return Ok(None) };
        let access = repository.access().await?;
        let mut last = None;
        for &timeline in timelines.iter().filter(|t| [newest, start.parent].contains(t)) {
            last = last.max(written_us(&access, start.cluster, timeline).await?.map(|us| (us, timeline)));
        }
        let Some((written_us, timeline)) = last else { return Ok(None) };
        // The clock of this machine may be wrong, so all moments are converted to that of the store.
        let ahead_us = self.store_ahead_us(repository).await?;
        let clock = &repository.env().clock;
        let is_after_restore = written_us > restored_us.saturating_add_signed(ahead_us);
        let quiet = match is_after_restore {
            true => self.unchanged_for(written_us, clock.monotonic()),
            false => Duration::from_micros(clock.wall().0.saturating_add_signed(ahead_us).saturating_sub(written_us)),
        };
        Ok(Some(LastWrite { timeline, is_after_restore, quiet }))
    }

    async fn store_ahead_us(&mut self, repository: &Repository) -> Result<i64> {
        if let Some(known) = self.store_ahead_us {
            return Ok(known);
        }
        let ahead_us = repository.store_time_us().await?.cast_signed() - repository.env().clock.wall().0.cast_signed();
        Ok(*self.store_ahead_us.insert(if ahead_us.abs() > CLOCK_NOISE_US { ahead_us } else { 0 }))
    }

    /// Notes the time of the last write. Returns for how long this observer has seen no other one.
    fn unchanged_for(&mut self, written_us: u64, now: Duration) -> Duration {
        let since = self.seen.filter(|(seen, _)| *seen == written_us).map_or(now, |(_, since)| since);
        self.seen = Some((written_us, since));
        now.saturating_sub(since)
    }
}

/// Returns when the store last received log of a timeline. If there is none that can be read, returns when the timeline began: it may
/// be about to archive, and an abandoned one must not block a recovery forever.
async fn written_us(access: &Access, cluster: ClusterId, timeline: TimelineId) -> Result<Option<u64>> {
    match last_upload(access, cluster, timeline).await {
        Ok(Some((_, written_us))) => Ok(Some(written_us)),
        Err(e) if !e.is_unusable() => Err(e),
        _ => {
            let (listed, _) = access.list(Listing::Timelines).await?;
            Ok(listed.iter().find(|l| l.name == ObjectName::Timeline(timeline)).map(|l| l.written_us))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_new_write_begins_the_quiet_time_again() {
        let mut observer = Observer::default();
        let looks = [(5, 10), (5, 69), (6, 70), (6, 130)];
        let quiet = looks.map(|(written, now)| observer.unchanged_for(written, Duration::from_secs(now)).as_secs());
        assert_eq!(quiet, [0, 59, 0, 60]);
    }
}
