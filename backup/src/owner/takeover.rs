//! Finds out whether a new timeline leaves archived writes of clients behind. This is complete only after its fence.

use std::sync::Arc;

use futures::TryStreamExt;
use mainstay_engine::{Lsn, Position, TimelineId};
use mainstay_tasks::blocking;
use serde::{Deserialize, Serialize};

use super::WriterInfo;
use super::compare::has;
use crate::catalog::end::EpochTailReader;
use crate::catalog::history::TimelineRange;
use crate::catalog::log_transfer::{FetchedSlice, fetch_ahead};
use crate::catalog::timeline::read_timeline;
use crate::catalog::{LogCoverage, split_object_error};
use crate::error::{Error, Result};
use crate::repository::access::Access;
use crate::repository::remembered::DocumentCache;
use crate::sim::{OmittedRule, omits};

/// Maximum number of timelines and of log objects to search. If that does not settle it, writes count as left behind \[I16\].
const TIMELINES_MAX: usize = 16;
const OBJECTS_MAX: usize = 10_000;

/// Which archived writes a restore or a promotion was meant to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ExpectedWrites {
    /// All archived writes, unless an operator has knowingly given some up.
    All,
    /// The writes of the node's own cluster: an operator has promoted it although it warned of another cluster.
    Parent,
    /// No writes after the target of the restore, which was a rollback.
    Target,
}

/// Where a timeline has left its parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForkPoint {
    /// The parent timeline.
    pub parent: TimelineId,
    /// The last record of the parent that the new timeline has.
    pub lsn: Lsn,
    /// Which archived writes the new timeline was meant to keep.
    pub keeps: ExpectedWrites,
}

/// Compares a new timeline with the one that it takes over from.
pub(super) struct TakeoverCheck<'a> {
    pub(super) access: &'a Access,
    pub(super) documents: &'a DocumentCache,
    pub(super) writer: &'a WriterInfo,
    pub(super) fork: ForkPoint,
}

impl TakeoverCheck<'_> {
    /// Whether the history of `previous`, whose own archive ends at `end`, has writes that the new timeline should have and lacks.
    pub(super) async fn leaves_writes(&self, previous: TimelineId, end: Option<Position>) -> Result<bool> {
        let ForkPoint { parent, lsn, keeps } = self.fork;
        if keeps == ExpectedWrites::Target || omits(OmittedRule::ReportLeftBehind) {
            return Ok(false);
        }
        let last = end.map_or(Lsn::ZERO, |end| end.lsn);
        let search = async {
            // The archive ends at or before the fork. The same LSN can still be another record, so compare its hash [I14].
            if previous == parent && last <= lsn {
                let log = Arc::clone(&self.writer.log);
                return blocking(move || end.map_or(Ok(false), |end| Ok(!has(&*log, end.into())?))).await;
            }
            let depth = if previous == parent { 1 } else { TIMELINES_MAX };
            let own = self.history(parent, lsn, depth).await?;
            for range in self.history(previous, last, depth).await? {
                let shared = own.iter().find(|own| own.timeline == range.timeline);
                if self.has_write(range, shared.map(|shared| shared.to)).await? {
                    return Ok(true);
                }
                if shared.is_some() {
                    return Ok(false);
                }
            }
            Ok(true)
        };
        match search.await {
            Err(e @ Error::Store { .. }) if !e.is_unusable() => Err(e),
            // What cannot be read may contain such writes [I16].
            found => Ok(found.unwrap_or(true)),
        }
    }

    /// Returns up to `depth` ranges of the history that ends with a record, newest first.
    async fn history(&self, mut timeline: TimelineId, mut to: Lsn, depth: usize) -> Result<Vec<TimelineRange>> {
        let mut ranges = Vec::new();
        while timeline != TimelineId(0) && ranges.len() < depth {
            let Ok(doc) = split_object_error(read_timeline(self.access, self.writer.id.cluster, timeline).await)?
            else {
                break;
            };
            ranges.push(TimelineRange { timeline, from: doc.start_lsn, to });
            timeline = doc.parent;
            to = doc.fork_lsn;
        }
        Ok(ranges)
    }

    /// Whether `range` has a client write that the new timeline lacks. The new timeline has the records up to `shared`,
    /// unless their hashes differ \[I14\].
    async fn has_write(&self, range: TimelineRange, shared: Option<Lsn>) -> Result<bool> {
        let mut tail =
            EpochTailReader::open(self.access, self.writer.id.cluster, range.timeline, None, self.documents).await?;
        let LogCoverage { slices, missing } =
            tail.cover(shared.map_or(range.from, |lsn| lsn.min(range.to)), range.to).await?;
        // Records without a log object are in a base backup, which does not say who wrote them.
        if slices.len() > OBJECTS_MAX || missing.iter().any(|gap| Some(gap.last) > shared) {
            return Ok(true);
        }
        let mut objects = fetch_ahead(self.access.clone(), slices);
        while let Some(FetchedSlice { slice, object }) = objects.try_next().await? {
            let log = Arc::clone(&self.writer.log);
            let is_write = self.writer.is_client_write;
            let mut is_found = false;
            let search = move || {
                object.each::<Error>(|record| {
                    is_found |= match record.header.lsn {
                        lsn if !(slice.from..=slice.to).contains(&lsn) => false,
                        lsn if Some(lsn) <= shared => !has(&*log, record.position().into())?,
                        _ => is_write(record),
                    };
                    Ok(())
                })?;
                Ok::<_, Error>(is_found)
            };
            if blocking(search).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
