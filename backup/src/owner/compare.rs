//! Compares a log with the archive of its timeline, by chain hashes \[I14\].
//!
//! A log normally has everything that is archived. If it has less, or other records, its disk was set back to an earlier state.
//! Whatever it added to the repository would then cut off archived writes, or count records as archived that are not.

use std::sync::Arc;

use futures::future::BoxFuture;
use mainstay_engine::{Chain, ClusterId, Epoch, Lsn, Position, TimelineId};

use super::log_source::RecordSource;
use crate::blocking::blocking;
use crate::catalog::TimelineArchive;
use crate::catalog::end::{archive_end, newest_base};
use crate::error::{Error, Result};
use crate::repository::Repository;
use crate::repository::access::Access;

/// A record that the repository knows. The document of an epoch and the name of a damaged object have no hash for it.
#[derive(Clone, Copy, Debug)]
struct Known {
    epoch: Epoch,
    lsn: Lsn,
    chain: Option<Chain>,
}

impl From<Position> for Known {
    fn from(Position { epoch, lsn, chain, .. }: Position) -> Self {
        Self { epoch, lsn, chain: Some(chain) }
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
        let mut archive = TimelineArchive::load(&access, cluster, timeline).await?;
        let end = archive_end(&access, &mut archive, timeline, Lsn::ZERO).await?;
        compare(&access, &archive, timeline, end, source).await
    })
}

/// As [`compare_log`], for an archive that ends at `end`.
pub(crate) async fn compare(
    access: &Access,
    archive: &TimelineArchive,
    timeline: TimelineId,
    end: Option<Position>,
    source: Arc<dyn RecordSource>,
) -> Result<()> {
    // Readers ignore a base backup that a newer epoch has cut off.
    let base = newest_base(access, timeline).await?.filter(|at| at.lsn < archive.epoch_end(at.epoch));
    let newest = archive.epochs.values().next_back().map(|e| Known { epoch: e.epoch, lsn: e.start_lsn, chain: None });
    let named = archive.named().max_by_key(|p| p.to).map(|p| Known { epoch: p.name.epoch, lsn: p.to, chain: None });
    let known: Vec<Known> = end.into_iter().chain(base).map(Known::from).chain(newest).chain(named).collect();
    let Some(last) = known.iter().copied().max_by_key(|k| k.lsn) else { return Ok(()) };
    blocking(move || {
        for record in known {
            if !has(&*source, record)? {
                return Err(Error::LogBehind { timeline, epoch: last.epoch, archived: last.lsn });
            }
        }
        Ok(())
    })
    .await
}

/// Whether a log has a record, or had it as far as can be told.
fn has(source: &dyn RecordSource, known: Known) -> Result<bool> {
    let is_same = |own: Position| {
        (own.lsn, own.epoch) == (known.lsn, known.epoch) && known.chain.is_none_or(|chain| chain == own.chain)
    };
    match source.read(known.lsn, known.lsn, 1) {
        Ok(Some(chunk)) => Ok(chunk.records().next().transpose()?.is_some_and(|record| is_same(record.position()))),
        Ok(None) => Ok(false),
        Err(mainstay_engine::Error::LogGone { .. }) => {
            let start = source.start()?;
            Ok(if start.lsn == known.lsn { is_same(start) } else { start.epoch >= known.epoch })
        }
        Err(e) => Err(e.into()),
    }
}
