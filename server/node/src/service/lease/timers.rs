//! When leases end. Only the primary's memory says so, and only for one epoch.
//!
//! A client can choose the ID of a lease that has ended. So a timer names the record that granted its lease, and never ends
//! a later lease with the same ID.

use std::collections::HashMap;
use std::time::Duration;

use mainstay_engine::{Epoch, Lsn};
use parking_lot::{Mutex, MutexGuard};

use super::LeaseOwner;

pub(super) const LEASES_MAX: usize = 100_000;

#[derive(Debug, Default)]
pub(super) struct LeaseTimers(Mutex<EpochTimers>);

#[derive(Debug, Default)]
struct EpochTimers {
    epoch: Epoch,
    timers: HashMap<u64, LeaseTimer>,
    /// Number of timers of each owner.
    owned: HashMap<LeaseOwner, usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseTimer {
    /// LSN of the lease's entry in the store, or 0 while it is being written.
    pub(super) granted: Lsn,
    /// When the lease ends, by the monotonic clock. `None` once it is decided that the lease ends.
    pub(super) ends: Option<Duration>,
    pub(super) owner: LeaseOwner,
}

/// A lease whose time has run out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DueLease {
    pub(super) id: u64,
    /// LSN of the record that granted the lease.
    pub(super) granted: Lsn,
}

pub(super) struct TimersGuard<'a>(MutexGuard<'a, EpochTimers>);

impl LeaseTimers {
    /// Locks the timers, and forgets those of earlier epochs. Returns `None` if `epoch` has ended.
    pub(super) fn of(&self, epoch: Epoch) -> Option<TimersGuard<'_>> {
        let mut known = self.0.lock();
        if known.epoch < epoch {
            *known = EpochTimers { epoch, ..EpochTimers::default() };
        }
        (known.epoch == epoch).then_some(TimersGuard(known))
    }
}

impl TimersGuard<'_> {
    /// Counts a lease that will be written before `until`. Returns false if there are too many. An owner gets no more leases than
    /// are left for the others.
    pub(super) fn reserve(&mut self, id: u64, until: Duration, owner: LeaseOwner) -> bool {
        let owned = owner.and(self.0.owned.get(&owner)).copied().unwrap_or(0);
        let has_room = self.0.timers.len() + owned < LEASES_MAX || self.0.timers.contains_key(&id);
        if has_room {
            self.get_or_start(id, LeaseTimer { granted: Lsn::ZERO, ends: Some(until), owner });
        }
        has_room
    }

    /// Starts a timer unless its lease, or a later one with this ID, has one. Returns the timer of the ID.
    pub(super) fn get_or_start(&mut self, id: u64, timer: LeaseTimer) -> &mut LeaseTimer {
        if timer.granted > Lsn::ZERO {
            self.remove(id, timer.granted.prev());
        }
        let EpochTimers { timers, owned, .. } = &mut *self.0;
        timers.entry(id).or_insert_with(|| {
            *owned.entry(timer.owner).or_default() += 1;
            timer
        })
    }

    /// Removes the timer of a lease, unless the lease was granted after `lsn`.
    pub(super) fn remove(&mut self, id: u64, lsn: Lsn) {
        if let Some(&LeaseTimer { owner, .. }) = self.0.timers.get(&id).filter(|timer| timer.granted <= lsn) {
            self.0.timers.remove(&id);
            self.0.owned.entry(owner).and_modify(|count| *count -= 1);
        }
    }

    /// Returns the leases that must end. They can no longer be kept alive.
    pub(super) fn due(&mut self, now: Duration) -> Vec<DueLease> {
        let due = self.0.timers.iter_mut().filter(|(_, timer)| timer.ends.is_none_or(|end| end <= now));
        due.map(|(id, timer)| {
            timer.ends = None;
            DueLease { id: *id, granted: timer.granted }
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_a_limit_for_leases() {
        let timers = LeaseTimers::default();
        let add = |id| timers.of(Epoch(1)).unwrap().reserve(id, Duration::from_secs(1), None);
        assert!((0..LEASES_MAX as u64).all(add));
        assert!(!add(u64::MAX));
        timers.of(Epoch(1)).unwrap().remove(7, Lsn::ZERO);
        assert!(add(u64::MAX));
    }

    #[test]
    fn an_owner_leaves_leases_for_others() {
        let timers = LeaseTimers::default();
        let add = |id, owner| timers.of(Epoch(1)).unwrap().reserve(id, Duration::from_secs(1), LeaseOwner::Some(owner));
        let [greedy, other] = [1, 2].map(|n| std::num::NonZeroU64::new(n).unwrap());
        assert_eq!((0..LEASES_MAX as u64).filter(|id| add(*id, greedy)).count(), LEASES_MAX / 2);
        assert!(add(u64::MAX, other));
        [7, 8].into_iter().for_each(|id| timers.of(Epoch(1)).unwrap().remove(id, Lsn::ZERO));
        assert!(add(7, greedy));
    }

    #[test]
    fn the_end_of_a_lease_does_not_affect_a_later_one_with_its_id() {
        let timers = LeaseTimers::default();
        let mut timers = timers.of(Epoch(1)).unwrap();
        let ended = LeaseTimer { granted: Lsn(1), ends: None, owner: None };
        timers.get_or_start(7, ended);
        timers.get_or_start(7, LeaseTimer { granted: Lsn(3), ends: Some(Duration::from_secs(9)), owner: None });
        timers.remove(7, Lsn(2));
        timers.get_or_start(7, ended);
        assert_eq!(timers.due(Duration::from_secs(8)), []);
        assert_eq!(timers.due(Duration::from_secs(9)), [DueLease { id: 7, granted: Lsn(3) }]);
    }
}
