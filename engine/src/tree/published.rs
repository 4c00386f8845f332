//! The state that readers see: the current version of the tree and the position of the last added record.
//!
//! Reads take no lock, and threads do not compete for a reference count.

use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};

use super::lock;
use super::version::TreeVersion;
use crate::lsn::{CommitTs, Lsn, Position, TimedLsn};

#[derive(Debug)]
pub(super) struct PublishedState {
    version: ArcSwap<TreeVersion>,
    /// Held while the version is replaced, so that no change is lost.
    changing: Mutex<()>,
    /// Replaced versions that readers may still use, oldest first.
    replaced: Mutex<Vec<Replaced<Weak<TreeVersion>>>>,
    applied: Mutex<Position>,
    /// LSN and timestamp of `applied`, for reads without a lock. A reader checks that `stamp` is even and did not
    /// change meanwhile.
    stamp: AtomicU64,
    lsn: AtomicU64,
    ts: AtomicU64,
}

/// A version of the tree, and the newest record to read in it.
pub(super) struct ReadState {
    pub(super) version: Guard<Arc<TreeVersion>>,
    pub(super) applied: TimedLsn,
}

/// A version that is no longer the current one.
#[derive(Debug)]
pub(super) struct Replaced<V = Arc<TreeVersion>> {
    /// When it was replaced, in monotonic time.
    pub(super) at: Duration,
    pub(super) version: V,
}

impl PublishedState {
    pub(super) fn new(version: TreeVersion, applied: Position) -> Self {
        Self {
            version: ArcSwap::from_pointee(version),
            changing: Mutex::new(()),
            replaced: Mutex::default(),
            applied: Mutex::new(applied),
            stamp: AtomicU64::new(0),
            lsn: AtomicU64::new(applied.lsn.0),
            ts: AtomicU64::new(applied.ts.0),
        }
    }

    /// Publishes a record whose entries are all in the active memtable.
    pub(super) fn set_applied(&self, at: Position) {
        let mut applied = lock(&self.applied);
        *applied = at;
        let stamp = self.stamp.load(Ordering::Relaxed);
        self.stamp.store(stamp + 1, Ordering::Relaxed);
        fence(Ordering::Release);
        self.lsn.store(at.lsn.0, Ordering::Relaxed);
        self.ts.store(at.ts.0, Ordering::Relaxed);
        self.stamp.store(stamp + 2, Ordering::Release);
    }

    pub(super) fn applied(&self) -> Position {
        *lock(&self.applied)
    }

    fn applied_lsn(&self) -> TimedLsn {
        let before = self.stamp.load(Ordering::Acquire);
        let lsn = self.lsn.load(Ordering::Relaxed);
        let ts = self.ts.load(Ordering::Relaxed);
        fence(Ordering::Acquire);
        if before.is_multiple_of(2) && self.stamp.load(Ordering::Relaxed) == before {
            return TimedLsn { lsn: Lsn(lsn), ts: CommitTs(ts) };
        }
        self.applied().timed_lsn()
    }

    /// Returns what a read of the newest data needs.
    ///
    /// The LSN is read first, so the version always contains all records up to it. Only the history floor of a newer
    /// version can be above that LSN.
    pub(super) fn now(&self) -> ReadState {
        loop {
            let applied = self.applied_lsn();
            let version = self.version.load();
            if version.floor.lsn <= applied.lsn {
                return ReadState { version, applied };
            }
        }
    }

    pub(super) fn version(&self) -> Arc<TreeVersion> {
        self.version.load_full()
    }

    /// Returns the current version for short use. This is cheaper than [`PublishedState::version`].
    pub(super) fn load(&self) -> Guard<Arc<TreeVersion>> {
        self.version.load()
    }

    /// Calls `look` with the current version.
    pub(super) fn with<R>(&self, look: impl FnOnce(&TreeVersion) -> R) -> R {
        look(&self.load())
    }

    /// Replaces the current version with a changed copy. `now` is the monotonic time.
    pub(super) fn change(&self, now: Duration, change: impl FnOnce(&mut TreeVersion)) {
        let _changing = lock(&self.changing);
        let mut version = (**self.version.load()).clone();
        change(&mut version);
        let before = self.version.swap(Arc::new(version));
        let mut replaced = lock(&self.replaced);
        replaced.retain(|old| old.version.strong_count() > 0);
        replaced.push(Replaced { at: now, version: Arc::downgrade(&before) });
    }

    /// Returns the replaced versions that readers still use, oldest first.
    pub(super) fn held(&self) -> Vec<Replaced> {
        lock(&self.replaced)
            .iter()
            .filter_map(|old| old.version.upgrade().map(|version| Replaced { at: old.at, version }))
            .collect()
    }
}
