//! Stamps: when and where each value of a linked cluster was written.
//!
//! Writes get their stamps with the lock that orders them, so stamps grow with the log. A cluster that never had a link writes
//! its batches as they are. The module `links` pulls and merges the stamped values.
//!
//! The write path calls [`StampState`] in these places:
//!
//! | when | method | why |
//! |---|---|---|
//! | admission | `until_started` | A write must not use the origin until the linked clusters have confirmed the log. |
//! | admission | `check_joined` | A joining cluster does not have all data yet. |
//! | a plain put or delete | `stamp_without_reading` | Its stamp needs only the time, so it needs no transaction. |
//! | a transaction | `stamp` | A range delete needs a tombstone for each key, which takes a read. |
//! | an increment | `clock` | Each origin adds to its own part of the number. |

mod apply;
pub(crate) mod encoding;
pub(crate) mod item;
pub(crate) mod state;

use std::borrow::Cow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::{Newest, Store};
use mainstay_engine::tree::View;
use mainstay_engine::{CommitTs, Epoch, Lsn, Result};
use mainstay_proto::v1::LinkState;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::{Abort, Failure};
use apply::{RANGE_KEYS_MAX, keyspace, stamped};
pub(super) use apply::{add_part, mark_expired};
use item::{OriginId, Stamp};
use state::STATE;

/// Maximum time that a cluster whose nodes have all started waits until the linked clusters confirm its log.
pub(crate) const CONFIRM_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
pub(super) struct StampClock {
    origin: OriginId,
    ahead: u64,
    old_origin: OriginId,
    has_links: bool,
}

impl StampClock {
    const fn stamp(self, now: CommitTs) -> Stamp {
        Stamp { time: now.0.saturating_add(self.ahead), origin: self.origin }
    }
}

/// Whether the writes of clients are stamped, appended unchanged, or refused.
#[derive(Clone, Copy, Debug)]
enum StampMode {
    Unchanged,
    Stamped(StampClock),
    Joining,
    Restored,
    /// The origin is not trusted yet.
    Starting,
}

/// A mode is known for one epoch, because another primary may have changed it since.
#[derive(Clone, Copy, Debug)]
struct ModeOfEpoch {
    epoch: Epoch,
    mode: StampMode,
}

/// The [`StampMode`] of the newest state, so that writes need not read it.
#[derive(Debug, Default)]
struct CachedMode {
    mode: Option<ModeOfEpoch>,
    /// The last record that changes the mode. A transaction that runs without the lock may have read an older state.
    valid_from: Lsn,
}

/// What the reads and writes of a node must know about the links of its cluster.
#[derive(Debug)]
pub(crate) struct StampState {
    cached: Mutex<CachedMode>,
    /// The LSN at which the cluster was last found not to be joining, or 0 if it is.
    joined_at: AtomicU64,
    /// The LSN of the last record with which this node began to join. Until `joined_at` reaches it, reads look up the state.
    joins_at: AtomicU64,
    /// Whether this node knows that the cluster has all writes of its origin. The disks may have been rolled back.
    is_trusted: watch::Sender<bool>,
}

impl Default for StampState {
    fn default() -> Self {
        Self {
            cached: Mutex::default(),
            joined_at: AtomicU64::new(0),
            joins_at: AtomicU64::new(1),
            is_trusted: watch::Sender::new(false),
        }
    }
}

impl StampState {
    fn cached(&self) -> MutexGuard<'_, CachedMode> {
        self.cached.lock()
    }

    fn cached_mode(&self, epoch: Epoch) -> Option<StampMode> {
        self.cached().mode.filter(|cached| cached.epoch == epoch).map(|cached| cached.mode)
    }

    /// Clears the cached mode. Each transaction that changes the origin, `ahead`, `joining` or the links must call it.
    pub(crate) fn forget_mode(&self, newest: &Newest) {
        let mut cached = self.cached();
        *cached = CachedMode { mode: None, valid_from: cached.valid_from.max(newest.view().lsn().next()) };
    }

    fn mode(&self, store: &Store, epoch: Epoch, newest: &Newest) -> Result<StampMode> {
        if let Some(mode) = self.cached_mode(epoch) {
            return Ok(mode);
        }
        let mode = match state::get::<LinkState>(newest.view(), &STATE)? {
            None => StampMode::Unchanged,
            Some(state) if state::is_restored(&state, store.identity()) => StampMode::Restored,
            Some(state) if state.joining => StampMode::Joining,
            Some(state) if !state.linked.is_empty() && !self.is_trusted() => return Ok(StampMode::Starting),
            Some(LinkState { origin, ahead_us, old_origin, linked, .. }) => {
                StampMode::Stamped(StampClock { origin, ahead: ahead_us, old_origin, has_links: !linked.is_empty() })
            }
        };
        let mut cached = self.cached();
        if newest.view().lsn() >= cached.valid_from {
            cached.mode = Some(ModeOfEpoch { epoch, mode });
        }
        Ok(mode)
    }

    /// Returns a batch as it goes into the log at the time `now`, without reading anything. Returns `None` if that takes a
    /// transaction.
    pub(super) fn stamp_without_reading<'a>(
        &self,
        epoch: Epoch,
        batch: &'a Batch,
        now: CommitTs,
    ) -> Result<Option<Cow<'a, Batch>>> {
        match self.cached_mode(epoch) {
            Some(StampMode::Unchanged) => Ok(Some(Cow::Borrowed(batch))),
            Some(StampMode::Stamped(clock)) => Ok(stamped(batch, clock, now, None)?.map(Cow::Owned)),
            _ => Ok(None),
        }
    }

    /// Returns the clock for the stamps of a transaction, if its writes get some.
    pub(super) fn clock(
        &self,
        store: &Store,
        epoch: Epoch,
        newest: &Newest,
    ) -> std::result::Result<Option<StampClock>, Abort> {
        match self.mode(store, epoch, newest)? {
            StampMode::Stamped(clock) => Ok(Some(clock)),
            // The mode may change before the batch gets its stamps.
            StampMode::Starting => Err(Abort::Refused(just_started())),
            _ => Ok(None),
        }
    }

    /// Adds stamps and tombstones to the batch of a transaction, if the cluster needs them.
    pub(super) fn stamp(
        &self,
        store: &Store,
        epoch: Epoch,
        newest: &Newest,
        batch: Batch,
    ) -> std::result::Result<Batch, Abort> {
        match self.mode(store, epoch, newest)? {
            StampMode::Unchanged => Ok(batch),
            _ if !batch.iter().any(|op| keyspace(&op) == Keyspace::USER) => Ok(batch),
            StampMode::Joining => Err(Abort::Refused(still_joining())),
            StampMode::Restored => Err(Abort::Refused(just_restored())),
            StampMode::Starting => Err(Abort::Refused(just_started())),
            StampMode::Stamped(clock) => stamped(&batch, clock, newest.time(), Some(newest.view()))?.ok_or_else(|| {
                let text = format!(
                    "in a linked cluster, one write can delete at most {RANGE_KEYS_MAX} keys by range or prefix; delete \
                     smaller ranges"
                );
                Abort::Refused(Failure::limit_exceeded(text))
            }),
        }
    }

    pub(crate) fn is_trusted(&self) -> bool {
        *self.is_trusted.borrow()
    }

    /// Notes that the cluster has all writes of its origin.
    pub(crate) fn trust(&self) {
        self.is_trusted.send_if_modified(|is_trusted| !std::mem::replace(is_trusted, true));
    }

    /// Waits a limited time for [`Self::trust`].
    pub(crate) async fn until_trusted(&self) -> std::result::Result<(), Failure> {
        if self.is_trusted() {
            return Ok(());
        }
        let mut is_trusted = self.is_trusted.subscribe();
        let trusted = tokio::time::timeout(CONFIRM_TIME * 2, is_trusted.wait_for(|is_trusted| *is_trusted)).await;
        if trusted.is_ok() { Ok(()) } else { Err(just_started()) }
    }

    /// Holds back a write while a linked cluster is starting, because it would be refused.
    pub(super) async fn until_started(&self, store: &Store) -> std::result::Result<(), Failure> {
        let has_links =
            || matches!(state::get::<LinkState>(&store.view(), &STATE), Ok(Some(s)) if !s.linked.is_empty());
        if !self.is_trusted() && has_links() { self.until_trusted().await } else { Ok(()) }
    }

    /// Makes reads check whether the cluster is joining. The transaction that begins a join must call this.
    pub(crate) fn begin_join(&self, newest: &Newest) {
        self.joins_at.fetch_max(newest.view().lsn().next().0, Ordering::Relaxed);
    }

    pub(crate) fn observe_join(&self, lsn: Lsn, is_joining: bool) {
        self.joined_at.store(if is_joining { 0 } else { lsn.0 }, Ordering::Relaxed);
    }

    /// Fails while the cluster does not have the data of its group. Usually, this needs no view.
    pub(super) fn check_joined(&self, view: impl FnOnce() -> View) -> std::result::Result<(), Failure> {
        let may_be_joining = self.joined_at.load(Ordering::Relaxed) < self.joins_at.load(Ordering::Relaxed);
        let is_joining = || matches!(state::get::<LinkState>(&view(), &STATE), Ok(Some(state)) if state.joining);
        if may_be_joining && is_joining() { Err(still_joining()) } else { Ok(()) }
    }
}

pub(crate) fn still_joining() -> Failure {
    Failure::not_ready("the cluster is joining a linked cluster, and does not have all data yet; try again later")
}

fn just_started() -> Failure {
    let text = "the cluster has just started, and is checking its log with the linked clusters; try again shortly";
    Failure::not_ready(text)
}

pub(crate) fn just_restored() -> Failure {
    Failure::not_ready("the cluster was restored, and is preparing its links; try again shortly")
}
