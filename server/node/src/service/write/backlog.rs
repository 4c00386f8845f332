//! Slows down writes before the archive violates the objective `recovery.rpo`, if `recovery.enforce_rpo` is set.
//!
//! The backlog is what this node has accepted but not archived. Its age alone is not enough to decide: by the time that it is
//! old, fast writers have added more than a slow repository can take in time. So it is also limited to what the archive has
//! recently managed in a third of the objective.

use std::collections::VecDeque;
use std::time::Duration;

use mainstay_engine::Lsn;
use tokio::time::Instant;

/// Size of the backlog that is allowed while nothing is known about the speed of the archive, in bytes.
const BYTES_MIN: usize = 1 << 20;
/// Writes are counted in groups of about this many bytes, so that the lists stay short.
const GROUP_BYTES: usize = 256 << 10;
/// A group also ends after this part of the objective.
const GROUPS_PER_RPO: u32 = 256;

/// Writes that were accepted one after the other.
#[derive(Clone, Copy, Debug)]
struct Group {
    /// When the first write was accepted or, later, when all were archived.
    time: Instant,
    /// The end of the log before the last write of the group.
    after: Lsn,
    bytes: usize,
}

/// The writes that are not archived yet, and those that were archived recently.
#[derive(Debug)]
pub(super) struct ArchiveBacklog {
    rpo: Duration,
    waiting: VecDeque<Group>,
    waiting_bytes: usize,
    archived: VecDeque<Group>,
    archived_bytes: usize,
}

impl ArchiveBacklog {
    pub(super) const fn new(rpo: Duration) -> Self {
        Self { rpo, waiting: VecDeque::new(), waiting_bytes: 0, archived: VecDeque::new(), archived_bytes: 0 }
    }

    pub(super) const fn rpo(&self) -> Duration {
        self.rpo
    }

    /// Adds a write, unless it has to wait. `last` is the end of the log, and `archived` that of the archive.
    pub(super) fn try_add(&mut self, bytes: usize, last: Lsn, archived: Lsn, now: Instant) -> bool {
        // A write whose condition has failed has no record, so the archive may never get beyond `after`.
        while let Some(group) = self.waiting.front().copied().filter(|g| archived > g.after || archived >= last) {
            self.waiting.pop_front();
            self.waiting_bytes -= group.bytes;
            if archived > group.after {
                self.archived_bytes += group.bytes;
                self.archived.push_back(Group { time: now, ..group });
            }
        }
        while let Some(group) = self.archived.front().copied().filter(|g| now - g.time > self.rpo / 3) {
            self.archived.pop_front();
            self.archived_bytes -= group.bytes;
        }
        let is_old = self.waiting.front().is_some_and(|g| now - g.time > self.rpo / 2);
        if is_old || self.waiting_bytes >= BYTES_MIN + self.archived_bytes {
            return false;
        }
        self.waiting_bytes += bytes;
        match self.waiting.back_mut().filter(|g| g.bytes < GROUP_BYTES && now - g.time < self.rpo / GROUPS_PER_RPO) {
            Some(group) => *group = Group { time: group.time, after: last, bytes: group.bytes + bytes },
            None => self.waiting.push_back(Group { time: now, after: last, bytes }),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RPO: Duration = Duration::from_secs(10);

    #[test]
    fn fast_writers_get_the_speed_of_the_archive_and_keep_the_objective() {
        // Each write has 64 KiB, and the archive takes some of them ten times a second.
        for speed in [1, 16, 160] {
            let mut backlog = ArchiveBacklog::new(RPO);
            let start = Instant::now();
            let mut accepted = Vec::new();
            let mut archived = 0;
            for tick in 0..600 {
                let now = start + Duration::from_millis(100) * tick;
                while backlog.try_add(64 << 10, Lsn(accepted.len() as u64), Lsn(archived as u64), now) {
                    accepted.push(now);
                }
                assert!(now - accepted[archived] < RPO * 3 / 4, "speed {speed}, tick {tick}");
                archived = accepted.len().min(archived + speed);
            }
            assert!(archived > speed * 570, "speed {speed}: {archived}");
        }
    }

    #[test]
    fn a_write_without_a_record_holds_back_nothing() {
        let mut backlog = ArchiveBacklog::new(RPO);
        let start = Instant::now();
        assert!(backlog.try_add(BYTES_MIN, Lsn(7), Lsn(7), start));
        assert!(backlog.try_add(1, Lsn(7), Lsn(7), start + RPO));
        assert!(!backlog.try_add(1, Lsn(8), Lsn(7), start + RPO * 2));
    }
}
