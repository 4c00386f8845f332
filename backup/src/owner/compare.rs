//! Compares a log with the archive of its timeline, by chain hashes \[I14\].
//!
//! A log normally has everything that is archived. If it has less, or other records, its disk was rolled back to an
//! earlier state. Whatever it added to the repository would then cut off archived writes, or count records as archived
//! that are not.

use std::sync::Arc;

use futures::future::BoxFuture;
use mainstay_engine::{Chain, ClusterId, CommitTs, Epoch, EpochStart, Lsn, Position, TimelineId};
use mainstay_tasks::blocking;

use super::log_source::RecordSource;
use crate::catalog::base::BaseInfo;
use crate::catalog::end::EpochTailReader;
use crate::catalog::owners::OwnershipState;
use crate::error::{Error, Result};
use crate::repository::Repository;
use crate::repository::remembered::DocumentCache;

/// A record that the repository knows. The document of an epoch and the name of a damaged object have no hash for it.
#[derive(Clone, Copy, Debug)]
pub(super) struct KnownRecord {
    epoch: Epoch,
    lsn: Lsn,
    chain: Option<Chain>,
    /// The commit timestamp of the record, if it begins the epoch of an owner.
    start_ts: Option<CommitTs>,
}

impl From<Position> for KnownRecord {
    fn from(Position { epoch, lsn, chain, .. }: Position) -> Self {
        Self { epoch, lsn, chain: Some(chain), start_ts: None }
    }
}

/// Checks that a log has everything that the repository knows of its timeline: the end of the archive, the start of its newest epoch,
/// and the newest base backup.
///
/// # Errors
/// `LogBehind` if it does not; `Damaged`, or an error of the store or the log.
pub fn compare_log(
    repository: &Repository,
    cluster: ClusterId,
    timeline: TimelineId,
    source: Arc<dyn RecordSource>,
) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let access = repository.access().await?;
        let documents = DocumentCache::default();
        let owners = OwnershipState::read(&access, cluster, &documents).await?;
        let mut tail = EpochTailReader::open(&access, cluster, timeline, owners.on(timeline), &documents).await?;
        compare(&mut tail, Lsn::ZERO, source).await.map(drop)
    })
}

/// How much of a log the repository has archived.
#[derive(Clone, Debug, Default)]
pub(crate) struct ArchivedExtent {
    /// The record after which the archive continues.
    pub(crate) end: Option<Position>,
    pub(crate) base: Option<BaseInfo>,
}

/// Does the check of [`compare_log`], and returns what is archived. `known` is an LSN that is archived, or zero.
pub(crate) async fn compare(
    tail: &mut EpochTailReader<'_>,
    known: Lsn,
    source: Arc<dyn RecordSource>,
) -> Result<ArchivedExtent> {
    let mut bases = tail.newest_bases().await?;
    bases.sort_by_key(|base| (base.at.lsn, base.created_us));
    let end = tail.end(bases.last().map_or(known, |base| base.at.lsn.max(known))).await?;
    let unhashed = |epoch, lsn| KnownRecord { epoch, lsn, chain: None, start_ts: None };
    let fence = tail.owner.map(|owner| owner.fence);
    let fence = fence.map(|f| KnownRecord {
        epoch: f.epoch,
        lsn: f.start_lsn,
        chain: f.start_chain,
        start_ts: Some(f.start_ts),
    });
    let starts: Vec<_> = tail.newest_epoch().map(|e| unhashed(e.epoch, e.start_lsn)).into_iter().chain(fence).collect();
    let named = tail.archive.listed_slices().max_by_key(|p| p.to).map(|p| unhashed(p.name.epoch, p.to));
    let ends: Vec<_> = end.map(KnownRecord::from).into_iter().chain(named).collect();
    let timeline = tail.timeline;
    let recorded = tail.owner.and_then(|owner| owner.end);
    let is_compared = tail.owner.is_some_and(|owner| owner.is_compared);
    blocking(move || {
        let mut archived = ArchivedExtent { end, base: None };
        let mut lacking = Vec::new();
        for &start in &starts {
            if !has(&*source, start)? {
                lacking.push(start);
            }
        }
        for end in ends {
            match has(&*source, end)? {
                true => {}
                // The owner had all that was archived at its fence. So this upload came later, and was never confirmed.
                false if lacking.is_empty() && is_compared && fence.is_some_and(|fence| end.epoch < fence.epoch) => {
                    archived.end = recorded.map(Into::into)
                }
                false => lacking.push(end),
            }
        }
        for base in bases {
            let at = KnownRecord::from(Position::from(base.at));
            match has(&*source, at)? {
                true => archived.base = Some(BaseInfo::from(&base)),
                // Readers ignore a base backup that a newer epoch cuts off.
                false if starts.iter().any(|start| at.epoch < start.epoch) => {}
                false => lacking.push(at),
            }
        }
        let last = lacking.into_iter().max_by_key(|known| known.lsn);
        last.map_or(Ok(archived), |last| Err(Error::LogBehind { timeline, epoch: last.epoch, archived: last.lsn }))
    })
    .await
}

/// Whether a log has a record, or had it as far as can be told.
pub(super) fn has(source: &dyn RecordSource, known: KnownRecord) -> Result<bool> {
    let is_same = |own: Position| {
        (own.lsn, own.epoch) == (known.lsn, known.epoch) && known.chain.is_none_or(|chain| chain == own.chain)
    };
    match source.read(known.lsn, known.lsn, 1) {
        Ok(Some(chunk)) => Ok(chunk.records().next().transpose()?.is_some_and(|record| is_same(record.position()))),
        Ok(None) => Ok(false),
        Err(mainstay_engine::Error::LogGone { .. }) => {
            let start = source.start()?;
            // The hash of the record is gone, too. The store still knows where its epochs began, and those must fit the record.
            let beginning = known.start_ts.map(|ts| EpochStart { epoch: known.epoch, lsn: known.lsn, ts });
            let began_there = beginning.is_none() || source.epoch_start(known.epoch) == beginning;
            let lasted = source.epoch_start(known.epoch.next()).is_none_or(|next| known.lsn < next.lsn);
            Ok(if start.lsn == known.lsn {
                is_same(start)
            } else {
                start.epoch >= known.epoch && began_there && lasted
            })
        }
        Err(e) => Err(e.into()),
    }
}
