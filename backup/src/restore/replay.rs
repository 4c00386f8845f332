//! Replays the log of a plan, and verifies that it continues the base backup and ends at the target \[I11\].

use futures::TryStreamExt;
use mainstay_engine::fault::{Bug, planted};
use mainstay_engine::record::Record;
use mainstay_engine::restore::{Builder, Excerpt};
use mainstay_engine::{Lsn, Position};
use tokio::sync::mpsc;

use super::resume::Start;
use super::{Phase, Restore, unless_stopped};
use crate::catalog::Piece;
use crate::catalog::log_transfer::fetch_ahead;
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::repository::wal_object::WalObject;
use crate::restore::plan::RestorePlan;

/// What gets the records.
pub(super) trait Store: Send + 'static {
    fn position(&self) -> Position;
    fn replay(&mut self, record: &Record<'_>) -> mainstay_engine::Result<()>;
}

impl Store for Builder {
    fn position(&self) -> Position {
        self.position()
    }

    fn replay(&mut self, record: &Record<'_>) -> mainstay_engine::Result<()> {
        self.replay(record)
    }
}

impl Store for Excerpt {
    fn position(&self) -> Position {
        self.position()
    }

    fn replay(&mut self, record: &Record<'_>) -> mainstay_engine::Result<()> {
        self.replay(record)
    }
}

impl Restore<'_> {
    /// Replays the log objects in order, while the next ones are downloaded. `create` gets the manifest. Returns the store and the
    /// number of replayed records.
    pub(super) async fn replay<S: Store>(
        &self,
        start: Start,
        create: impl FnOnce(Option<&[u8]>) -> Result<S> + Send + 'static,
    ) -> Result<(S, u64)> {
        let Start { manifest, position, records, pieces } = start;
        let (feed, queue) = mpsc::channel::<(Piece, WalObject)>(1);
        let plan = self.plan.clone();
        let options = self.options.clone();
        let last = if planted(Bug::RestoreStopsEarly) { plan.landing_lsn.prev() } else { plan.landing_lsn };
        let worker = tokio::task::spawn_blocking(move || {
            let store = create(manifest.as_deref())?;
            Replayer { plan: &plan, last, store, records, progress: &*options.progress }.run(position, queue)
        });
        let mut objects = fetch_ahead(self.access.clone(), pieces);
        let fed = unless_stopped(self.options, self.dir, async move {
            while let Some(item) = objects.try_next().await? {
                // The worker closes the queue only when it fails, and its error is returned below.
                if feed.send(item).await.is_err() {
                    break;
                }
            }
            Ok(())
        })
        .await;
        fed.and(worker.await?)
    }
}

struct Replayer<'a, S> {
    plan: &'a RestorePlan,
    /// Last LSN to replay.
    last: Lsn,
    store: S,
    records: u64,
    progress: &'a (dyn Fn(Phase, u64, u64) + Send + Sync),
}

impl<S: Store> Replayer<'_, S> {
    fn run(mut self, base: Position, mut queue: mpsc::Receiver<(Piece, WalObject)>) -> Result<(S, u64)> {
        let found = self.store.position();
        if found != base {
            return Err(Error::Unverified(format!(
                "the tables of the base backup end at LSN {}, which is not the position in its document (LSN {})",
                found.lsn, base.lsn
            )));
        }
        (self.progress)(Phase::Replay, self.records, self.plan.records);
        while let Some((piece, object)) = queue.blocking_recv() {
            self.replay(&piece, &object)?;
            (self.progress)(Phase::Replay, self.records, self.plan.records);
        }
        let at = self.store.position();
        if (at.lsn, at.ts, self.records) != (self.plan.landing_lsn, self.plan.landing_ts, self.plan.records) {
            return Err(Error::Unverified(format!(
                "it ends at LSN {} after {} records, but the plan says LSN {} after {}",
                at.lsn, self.records, self.plan.landing_lsn, self.plan.records
            )));
        }
        Ok((self.store, self.records))
    }

    fn replay(&mut self, piece: &Piece, object: &WalObject) -> Result<()> {
        let name = ObjectName::Wal(piece.name);
        if object.header.cluster != self.plan.cluster {
            return Err(Error::damaged(name, "it belongs to another cluster"));
        }
        object.each::<Error>(|record| {
            let lsn = record.header.lsn;
            let at = self.store.position();
            if lsn < piece.from {
                // Objects can overlap. The overlap must contain the same records as the previous object.
                if lsn == at.lsn && record.position() != at {
                    return Err(Error::damaged(
                        name,
                        format!("record {lsn} differs from the same record in another object"),
                    ));
                }
                return Ok(());
            }
            if lsn > piece.to.min(self.last) {
                return Ok(());
            }
            if record.header.epoch != piece.name.epoch {
                return Err(Error::damaged(name, format!("record {lsn} has epoch {}", record.header.epoch)));
            }
            record.follows(&at).map_err(|e| Error::damaged(name, e))?;
            self.store.replay(record)?;
            self.records += 1;
            Ok(())
        })
    }
}
