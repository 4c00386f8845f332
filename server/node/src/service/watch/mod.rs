//! Watches: streams of committed changes, read from the log.
//!
//! A watch never sends an uncommitted change, because a failover could remove it \[I2\]. It never skips a change: if it ends early,
//! the watcher receives an error. Every protocol uses a [`Watcher`], and one reader of the log (`feed`) serves them all.

mod change;
mod contact;
mod effects;
mod feed;
mod index;
mod rebuild;
mod resume;
mod retention;
mod watcher;

use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use mainstay_engine::store::Store;
use mainstay_engine::{Error, KeyRange, Lsn, TimelineId};
use mainstay_tasks::block_in_place;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::read::undone;
use super::{Code, Failure, Service};
use crate::service::RoleChecks;
pub use change::{ChangeOperation, PreviousValue, RecordChange, StoredValue};
pub use effects::{EffectFilter, KeyEffect};
pub(super) use feed::WatchFeed;
pub(crate) use feed::read_log;
pub use resume::{SeenRecord, WatchPosition};
pub(super) use retention::LogRetention;
pub use watcher::{ChangePage, Watcher};

/// The ID of the watch in a stream that has only one.
const ONLY: i64 = 0;
/// Minimum time between two warnings about watches, so that no client can flood the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

impl Service {
    /// Streams the changes from LSN `from` to LSN `to`. If `from` is 0, the stream starts with the next change. If `to`
    /// is 0, it does not end. The first message is a progress message with the LSN before the start.
    ///
    /// If this node is the primary, the watch ends when another node takes over.
    ///
    /// # Errors
    /// `LogGone` if the log no longer contains `from`, or a restore has undone the record before it. The stream
    /// has later errors.
    pub fn watch(
        &self,
        from: Lsn,
        to: Lsn,
        range: KeyRange,
    ) -> Result<impl Stream<Item = Result<RecordChange, Failure>> + use<>, Failure> {
        let store = self.driver.require_store()?;
        let from = if from == Lsn::ZERO { store.applied().get().next() } else { from };
        let to = if to == Lsn::ZERO { Lsn::MAX } else { to };
        let oldest = store.log().oldest();
        if from < oldest {
            return Err(Error::LogGone { asked: from, oldest }.into());
        }
        check_not_undone(store, from)?;
        let watcher = self.watcher()?;
        watcher.add(ONLY, range.map(Bytes::from), from)?;
        let (tx, rx) = mpsc::channel(1);
        let service = self.clone();
        let epoch = self.driver.require_primary().ok().map(|leadership| leadership.epoch);
        // The log of a replica may only lag.
        if epoch.is_some() {
            warn_if_beyond(from, store.appended().get());
        }
        mainstay_tasks::spawn(async move {
            let ended = tokio::select! {
                ended = service.follow(watcher, from, to, &tx) => ended,
                () = service.driver.until_role_ends(epoch.unwrap_or_default()), if epoch.is_some() => Err(Failure::epoch_ended()),
                () = tx.closed() => Ok(()),
            };
            if let Err(f) = ended {
                let _ = tx.send(Err(f)).await;
            }
        });
        let changes = ReceiverStream::new(rx).map_ok(|ChangePage { changes, guard, .. }| {
            stream::iter(changes).map(move |change| {
                // The page counts until the client has taken its last change.
                let _counted = &guard;
                Ok(change)
            })
        });
        Ok(stream::iter([Ok(progress(store, from.prev()))]).chain(changes.try_flatten()))
    }

    /// [`Self::watch`] without an end, after a position that this node checks first. Without one, it starts with the next change.
    ///
    /// # Errors
    /// Those of [`Self::check_position`] and [`Self::watch`].
    pub async fn watch_after(
        &self,
        after: Option<WatchPosition>,
        range: KeyRange,
    ) -> Result<impl Stream<Item = Result<RecordChange, Failure>> + use<>, Failure> {
        if let Some(after) = &after {
            self.check_position(after).await?;
        }
        self.watch(after.map_or(Lsn::ZERO, |after| after.lsn.next()), Lsn::ZERO, range)
    }

    async fn follow(
        &self,
        mut watcher: Watcher,
        from: Lsn,
        to: Lsn,
        tx: &mpsc::Sender<Result<ChangePage, Failure>>,
    ) -> Result<(), Failure> {
        let mut ticks = watcher.ticks();
        let mut sent = from.prev();
        let mut is_quiet = false;
        while let Ok(permit) = tx.reserve().await {
            let page = tokio::select! {
                ready = watcher.ready(to) => {
                    if ready?.is_empty() {
                        break;
                    }
                    let mut page = watcher.read(ONLY, to).await?;
                    watcher.advance(ONLY, page.last);
                    page.changes.retain(|change| !change.operations.is_empty());
                    is_quiet &= page.changes.is_empty();
                    page
                }
                // Without progress messages, a watcher of rarely written keys would later resume at an LSN that is no
                // longer in the log.
                _ = ticks.tick() => {
                    let last = watcher.reached(ONLY).min(to);
                    if !std::mem::replace(&mut is_quiet, true) || last <= sent {
                        continue;
                    }
                    ChangePage { changes: vec![progress(self.driver.require_store()?, last)], last, guard: self.streams.count(0) }
                }
            };
            if let Some(last) = page.changes.last() {
                sent = last.lsn;
                permit.send(Ok(page));
            }
        }
        Ok(())
    }
}

/// Warns of a watch that leaves out the next writes. That is allowed, but its LSN usually comes from other data.
fn warn_if_beyond(from: Lsn, last: Lsn) {
    static WARNED: Mutex<Option<Instant>> = Mutex::new(None);
    if let Some(warning) = beyond_log(from, last)
        && let mut warned = WARNED.lock()
        && warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
    {
        *warned = Some(Instant::now());
        tracing::warn!("{warning}");
    }
}

/// Returns the warning for a watch that starts at `from`, if the next write comes before that.
#[must_use]
pub fn beyond_log(from: Lsn, last: Lsn) -> Option<String> {
    (from > last.next()).then(|| {
        format!(
            "a watch starts at LSN {from}, but the log ends at LSN {last}, so it skips the writes in between; if its LSN comes from \
             another cluster, or the data was rolled back, read the data again"
        )
    })
}

fn progress(store: &Store, lsn: Lsn) -> RecordChange {
    // The hash of a later record also covers this one, and needs no read of the log.
    let applied = Some(store.tree().applied()).filter(|applied| applied.lsn >= lsn.max(Lsn(1)));
    RecordChange { lsn, seen: applied.map(SeenRecord::from), ..RecordChange::default() }
}

/// Fails if a restore has undone the last record before `from`. The watcher may have seen it, and would never learn that it
/// no longer exists.
fn check_not_undone(store: &Store, from: Lsn) -> Result<(), Failure> {
    let log = store.log();
    let has_gap = store.tree().timeline().is_some_and(|t| t.parent != TimelineId(0));
    if !has_gap || from > log.last().lsn {
        return Ok(());
    }
    // The first record of a timeline has no record right before it.
    let exists = |lsn| log.position_at(lsn).map(|found| found.is_some());
    match block_in_place(|| Ok::<_, Error>(exists(from)? || exists(from.prev())?)) {
        Ok(true) => Ok(()),
        Ok(false) => Err(undone(Code::LogGone, from.prev())),
        Err(e) => Err(Failure::from(e)),
    }
}
