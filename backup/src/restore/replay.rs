//! Replays the log of a plan, and verifies that it continues the base backup and ends at the target \[I11\].

use futures::{Stream, StreamExt, TryStreamExt};
use mainstay_engine::fault::{Bug, planted};
use mainstay_engine::record::Record;
use mainstay_engine::restore::{Builder, Excerpt};
use mainstay_engine::{ClusterId, Lsn, Position};
use mainstay_tasks::{blocking, spawn_blocking};

use super::resume::ReplayStart;
use super::{Restore, RestorePhase, unless_stopped};
use crate::catalog::LogSlice;
use crate::catalog::log_transfer::{FetchedSlice, fetch_ahead};
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::plural::counted;
use crate::repository::wal_object::WalObject;
use crate::restore::plan::RestorePlan;

/// Small objects are replayed in chunks, because each change of the thread takes time.
const CHUNKS_PER_MEMTABLE: usize = 128;

pub(super) trait ReplayTarget: Send + 'static {
    fn position(&self) -> Position;
    fn replay(&mut self, record: &Record<'_>) -> mainstay_engine::Result<()>;
}

impl ReplayTarget for Builder {
    fn position(&self) -> Position {
        self.position()
    }

    fn replay(&mut self, record: &Record<'_>) -> mainstay_engine::Result<()> {
        self.replay(record)
    }
}

impl ReplayTarget for Excerpt {
    fn position(&self) -> Position {
        self.position()
    }

    fn replay(&mut self, record: &Record<'_>) -> mainstay_engine::Result<()> {
        self.replay(record)
    }
}

/// A store that has reached the target of a plan.
pub(super) struct Replayed<S> {
    pub(super) store: S,
    /// Number of replayed records, with those of an interrupted restore.
    pub(super) records: u64,
}

impl Restore<'_> {
    /// Replays the log objects in order, while the next ones are downloaded. `create` gets the manifest.
    pub(super) async fn replay<S: ReplayTarget>(
        &self,
        start: ReplayStart,
        create: impl FnOnce(Option<&[u8]>) -> Result<S> + Send + 'static,
    ) -> Result<Replayed<S>> {
        let ReplayStart { manifest, position, records, slices } = start;
        let plan = self.plan;
        let cluster = self.plan.cluster;
        let last = if planted(Bug::RestoreStopsEarly) { plan.landing_lsn.prev() } else { plan.landing_lsn };
        let mut working = spawn_blocking(move || {
            let replayer = Replayer { cluster, last, store: create(manifest.as_deref())?, records };
            replayer.check_start(position).map(|()| replayer)
        });
        let mut objects = fetch_ahead(self.access.clone(), slices).fuse();
        let chunk_bytes = self.options.engine.memtable_bytes / CHUNKS_PER_MEMTABLE;
        loop {
            let report =
                |replayer: &Replayer<S>| (self.options.progress)(RestorePhase::Replay, replayer.records, plan.records);
            let next = unless_stopped(self.options, self.dir, next_chunk(&mut objects, chunk_bytes));
            let (replayed, next) = tokio::join!(async { working.await?.inspect(report) }, next);
            let mut replayer = replayed?;
            working = match next {
                Ok(chunk) if !chunk.is_empty() => spawn_blocking(move || {
                    chunk
                        .iter()
                        .try_for_each(|FetchedSlice { slice, object }| replayer.replay(slice, object))
                        .map(|()| replayer)
                }),
                end => {
                    let checked = end.and_then(|_| replayer.check_end(plan));
                    // After an error, dropping the store waits for its flush.
                    return blocking(move || {
                        checked.map(|()| Replayed { store: replayer.store, records: replayer.records })
                    })
                    .await;
                }
            };
        }
    }
}

/// Returns the next objects, until their records exceed `bytes`. Returns none at the end.
async fn next_chunk(
    objects: &mut (impl Stream<Item = Result<FetchedSlice>> + Unpin),
    bytes: usize,
) -> Result<Vec<FetchedSlice>> {
    let mut chunk = Vec::new();
    let mut size = 0;
    while size <= bytes
        && let Some(FetchedSlice { slice, object }) = objects.try_next().await?
    {
        size += object.raw.len();
        chunk.push(FetchedSlice { slice, object });
    }
    Ok(chunk)
}

struct Replayer<S> {
    cluster: ClusterId,
    last: Lsn,
    store: S,
    records: u64,
}

impl<S: ReplayTarget> Replayer<S> {
    fn check_start(&self, base: Position) -> Result<()> {
        let found = self.store.position();
        if found != base {
            return Err(Error::Unverified(format!(
                "the tables of the base backup end at LSN {}, which is not the position in its document (LSN {})",
                found.lsn, base.lsn
            )));
        }
        Ok(())
    }

    fn check_end(&self, plan: &RestorePlan) -> Result<()> {
        let at = self.store.position();
        if (at.lsn, at.ts, self.records) != (plan.landing_lsn, plan.landing_ts, plan.records) {
            return Err(Error::Unverified(format!(
                "it ends at LSN {} after {}, but the plan says LSN {} after {}",
                at.lsn,
                counted(self.records, "record"),
                plan.landing_lsn,
                plan.records
            )));
        }
        Ok(())
    }

    fn replay(&mut self, slice: &LogSlice, object: &WalObject) -> Result<()> {
        let name = ObjectName::Wal(slice.name);
        if object.header.cluster != self.cluster {
            return Err(Error::damaged(name, "it belongs to another cluster"));
        }
        object.each::<Error>(|record| {
            let lsn = record.header.lsn;
            let at = self.store.position();
            if lsn < slice.from {
                // Objects can overlap. The overlap must contain the same records as the previous object.
                if lsn == at.lsn && record.position() != at {
                    return Err(Error::damaged(
                        name,
                        format!("record {lsn} differs from the same record in another object"),
                    ));
                }
                return Ok(());
            }
            if lsn > slice.to.min(self.last) {
                return Ok(());
            }
            if record.header.epoch != slice.name.epoch {
                return Err(Error::damaged(name, format!("record {lsn} has epoch {}", record.header.epoch)));
            }
            // The hash of an object only shows that it is intact. The chain shows that it continues this history [I14].
            record.follows(&at).map_err(|e| Error::damaged(name, e))?;
            self.store.replay(record)?;
            self.records += 1;
            Ok(())
        })
    }
}
