//! Group commit: of all threads waiting for a sync, one becomes the group leader and syncs for all of them.
//!
//! Threads queue in numbered groups. When the group leader takes the buffer, its group is closed, and later threads
//! join the next one. The two groups wait at different signals, so that completing a group wakes only its own
//! threads.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::signal::Signal;
use crate::clock::Clock;

/// After a group completes, its threads usually return with new records at once. Waiting for them for a third of the
/// last commit's duration, from `GATHER_MIN` to `GATHER_MAX`, doubles the group size on two cores.
const GATHER_MIN: Duration = Duration::from_micros(40);
const GATHER_MAX: Duration = Duration::from_micros(100);
/// Maximum number of polls while a group gathers. It limits the wait if the clock does not advance, as in simulations.
const GATHER_POLLS_MAX: usize = 1000;

/// Whether the group leader waits briefly for more threads to join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GatherPolicy {
    Yes,
    No,
}

#[derive(Debug, Default)]
struct State {
    leading: bool,
    /// Groups with lower numbers have completed.
    ended: u64,
    /// Expected size of the next group.
    expected: usize,
    acked: Duration,
    /// How long the next group leader waits for the expected number of threads, counted from `acked`.
    patience: Duration,
}

/// Lets one of the threads that wait for a sync become the group leader, which writes and syncs for all of them.
#[derive(Debug, Default)]
pub(super) struct GroupCommitGate {
    state: Mutex<State>,
    // The following fields change only under the lock.
    /// The group that threads currently join. All earlier groups have a leader.
    group: AtomicU64,
    /// Number of threads in the current group.
    queued: AtomicUsize,
    /// Number of threads waiting for exclusive leadership. They have priority.
    exclusive: AtomicUsize,
    turns: [Signal; 2],
    free: Condvar,
}

/// The right to write and sync the log. `GroupCommitGuard` returns it with [`GroupCommitGate::end`], even on a panic.
#[derive(Debug)]
#[must_use]
pub(super) struct SyncPermit {
    group: u64,
    /// Number of threads in the group, and how many of them are waiting.
    size: usize,
    waiting: usize,
    /// When the commit started, if its duration determines how long the next leader waits.
    since: Option<Duration>,
}

impl GroupCommitGate {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn turn(&self, group: u64) -> &Signal {
        &self.turns[(group % 2) as usize]
    }

    fn group(&self) -> u64 {
        self.group.load(Ordering::SeqCst)
    }

    fn queued(&self) -> usize {
        self.queued.load(Ordering::SeqCst)
    }

    fn exclusive(&self) -> usize {
        self.exclusive.load(Ordering::SeqCst)
    }

    /// Joins the current group. The caller holds the lock.
    fn join(&self) -> u64 {
        self.queued.fetch_add(1, Ordering::SeqCst);
        self.group()
    }

    /// Waits until `done`, and returns `None` then, or until this thread becomes the group leader.
    pub(super) fn queue(&self, clock: &dyn Clock, gather: GatherPolicy, done: impl Fn() -> bool) -> Option<SyncPermit> {
        let mut s = self.lock();
        let mut mine = self.join();
        loop {
            if s.ended > mine && !done() {
                // A truncation removed the group's records, and `done` is false again: join a new group to be woken
                // again.
                mine = self.join();
            }
            if done() {
                if mine == self.group() {
                    self.queued.fetch_sub(1, Ordering::SeqCst);
                }
                // This thread does not need the leadership, so pass the wake-up on.
                if !s.leading && self.queued() > 0 {
                    self.turn(self.group()).wake_one();
                }
                return None;
            }
            if !s.leading && self.exclusive() == 0 {
                s.leading = true;
                if gather == GatherPolicy::Yes {
                    let expected = s.expected;
                    let until = s.acked + s.patience;
                    drop(s);
                    self.gather(expected, until, clock);
                    s = self.lock();
                }
                let since = (gather == GatherPolicy::Yes).then(|| clock.monotonic());
                return Some(self.take_group(&s, 1, since));
            }
            // Read under the lock, because the group can only complete after that.
            let turn = self.turn(mine);
            let generation = self.turn(mine).generation();
            drop(s);
            turn.wait(generation);
            if self.group() > mine && done() {
                return None;
            }
            s = self.lock();
        }
    }

    /// Waits for exclusive leadership.
    pub(super) fn acquire(&self, clock: &dyn Clock) -> SyncPermit {
        let mut s = self.lock();
        self.exclusive.fetch_add(1, Ordering::SeqCst);
        while s.leading {
            s = self.free.wait(s).unwrap_or_else(PoisonError::into_inner);
        }
        self.exclusive.fetch_sub(1, Ordering::SeqCst);
        s.leading = true;
        self.take_group(&s, 0, Some(clock.monotonic()))
    }

    /// Closes the current group and takes the leadership. `own` is 1 if the leader itself is a member.
    fn take_group(&self, _held: &MutexGuard<'_, State>, own: usize, since: Option<Duration>) -> SyncPermit {
        let size = self.queued.swap(0, Ordering::SeqCst);
        let group = self.group.fetch_add(1, Ordering::SeqCst);
        SyncPermit { group, size, waiting: size.saturating_sub(own), since }
    }

    /// Waits until the expected number of threads has joined. The lock must not be held, or they could not join.
    fn gather(&self, expected: usize, until: Duration, clock: &dyn Clock) {
        for _ in 0..GATHER_POLLS_MAX {
            if self.queued() >= expected || self.exclusive() > 0 || clock.monotonic() >= until {
                break;
            }
            std::thread::yield_now();
        }
    }

    /// Returns the leadership after the group's records became durable or the log stopped.
    pub(super) fn end(&self, permit: &SyncPermit, clock: &dyn Clock) {
        let mut s = self.lock();
        s.leading = false;
        s.ended = permit.group + 1;
        if let Some(since) = permit.since {
            s.acked = clock.monotonic();
            s.patience = (s.acked.saturating_sub(since) / 3).clamp(GATHER_MIN, GATHER_MAX);
        }
        let next = self.group();
        let queued = self.queued();
        let exclusive = self.exclusive();
        // Include the threads that are already waiting, or two half-sized groups would alternate forever.
        s.expected = permit.size + queued;
        drop(s);
        if exclusive > 0 {
            self.free.notify_one();
        } else if queued > 0 {
            self.turn(next).wake_one();
        }
        if permit.waiting > 0 {
            self.turn(permit.group).wake_all();
        }
    }

    /// Wakes all threads after the log has stopped.
    pub(super) fn wake_all(&self) {
        let _s = self.lock();
        self.turns.iter().for_each(Signal::wake_all);
        self.free.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::CommitTs;

    /// A clock that does not advance and counts its calls.
    #[derive(Debug, Default)]
    struct Still(AtomicUsize);

    impl Clock for Still {
        fn wall(&self) -> CommitTs {
            CommitTs(0)
        }

        fn monotonic(&self) -> Duration {
            self.0.fetch_add(1, Ordering::Relaxed);
            Duration::ZERO
        }
    }

    /// How often the group leader reads the clock while it waits for a group of two.
    fn looks(gather: GatherPolicy) -> usize {
        let gate = GroupCommitGate::default();
        let clock = Still::default();
        gate.lock().expected = 2;
        gate.lock().patience = GATHER_MIN;
        let permit = gate.queue(&clock, gather, || false).unwrap();
        assert_eq!((permit.size, permit.waiting), (1, 0));
        let looks = clock.0.load(Ordering::Relaxed);
        gate.end(&permit, &clock);
        looks
    }

    #[test]
    fn a_group_is_gathered_before_a_sync_and_not_before_a_write() {
        assert_eq!(looks(GatherPolicy::Yes), GATHER_POLLS_MAX + 1);
        assert_eq!(looks(GatherPolicy::No), 0);
    }
}
