//! Records that only this node has, because the cluster continued without them.
//!
//! When the logs do not connect, the node's data is replaced by a transfer of the primary's. Before that, these records are
//! saved in `diverged/`, where cut tails are kept as well.

use mainstay_engine::store::Store;
use mainstay_engine::{EpochStartLsn, Error, Lsn, Result, TimelineId};

use crate::lineage::shared_end;

/// Saves the records that a history lacks. The history is given by its timeline and its epochs (see [`shared_end`]). Returns
/// false if there may be records that could not be saved. Then the old data must be kept. `acknowledged`: records that are
/// not committed may have been acknowledged.
///
/// # Errors
/// The store has stopped.
pub(super) fn save(store: &Store, timeline: TimelineId, epochs: &[EpochStartLsn], acknowledged: bool) -> Result<bool> {
    let last = store.log().last().lsn;
    let saved = store.epochs().and_then(|ours| {
        let Some(shared) = shared_end(&ours, last, epochs) else { return Ok(last == Lsn::ZERO) };
        // Within a timeline, a new primary has every committed record.
        let committed = timeline != store.identity().timeline || shared < store.committed().get();
        if let Some(tail) = store.log().save_above(shared, committed || acknowledged)? {
            tracing::warn!(
                from = tail.from.0,
                to = tail.to.0,
                "the cluster continued without these records; `mainstay cluster lost-writes` shows them"
            );
        }
        Ok(true)
    });
    match saved {
        Err(e) if matches!(e, Error::Stopped(_)) || e.is_failed_sync() => Err(e),
        Err(e) => {
            tracing::warn!(error = %e, "cannot save the records that only this node has");
            Ok(false)
        }
        saved => saved,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mainstay_engine::Epoch;
    use mainstay_engine::batch::Batch;
    use mainstay_engine::clock::SimClock;
    use mainstay_engine::fs::sim::SimFs;
    use mainstay_engine::inspect::TailCheck;
    use mainstay_engine::inspect::{CutTailFile, cut_tails};
    use mainstay_engine::limits::TIMELINE_LSN_JUMP;
    use mainstay_engine::store::Identity;
    use mainstay_engine::{ClusterId, CommitTs, Env, Options};

    use super::*;

    const OLD: TimelineId = TimelineId(1);
    const NEW: TimelineId = TimelineId(2);

    fn empty() -> Store {
        let fs = SimFs::new(1);
        fs.prepare_dir(Path::new("/")).unwrap();
        let (env, _) = Env::sim(fs, SimClock::new(CommitTs(1)), 1);
        let identity = Identity { cluster: ClusterId(7), timeline: OLD };
        Store::create(env, Path::new("/data"), &Options::tiny(), identity).unwrap()
    }

    /// The old primary: epoch 1 from LSN 1 on, epoch 2 from LSN 11 on, 20 records, of which 12 are known to be committed.
    fn old_primary() -> Store {
        let store = empty();
        for epoch in [Epoch(1), Epoch(2)] {
            store.append_epoch_start(epoch).unwrap();
            for n in 0..9 {
                let mut batch = Batch::new();
                batch.put(&[n], b"value").unwrap();
                store.append(epoch, &batch, &[]).unwrap();
            }
        }
        store.log().sync_to(Lsn(20)).unwrap();
        store.set_committed(Lsn(12));
        store.apply_committed().unwrap();
        store
    }

    /// What is saved when the cluster went on with these epochs: first and last LSN, and whether it may have been committed.
    fn saved(timeline: TimelineId, epochs: &[(u64, u64)]) -> Vec<(u64, u64, bool)> {
        let store = old_primary();
        let epochs: Vec<_> =
            epochs.iter().map(|(epoch, lsn)| EpochStartLsn { epoch: Epoch(*epoch), lsn: Lsn(*lsn) }).collect();
        assert!(save(&store, timeline, &epochs, false).unwrap());
        let files = cut_tails(&*store.env().fs, store.dir()).unwrap();
        let check = |f: &CutTailFile| {
            assert_eq!(f.check(&*store.env().fs).unwrap(), TailCheck { records: f.to.0 - f.from.0 + 1, finding: None });
            (f.from.0, f.to.0, f.committed)
        };
        files.iter().map(check).collect()
    }

    #[test]
    fn exactly_the_records_that_the_new_history_lacks_are_saved() {
        let forced = |fork: u64| fork + TIMELINE_LSN_JUMP + 1;
        assert_eq!(saved(NEW, &[(1, 1), (2, 11), (3, forced(15))]), [(16, 20, true)]);
        assert_eq!(saved(NEW, &[(1, 1), (3, forced(10))]), [(11, 20, true)]);
        assert_eq!(saved(NEW, &[(1, 1), (2, 11), (3, forced(20))]), []);
        // An ordinary failover, after which the log no longer reaches back: nothing committed is missing.
        assert_eq!(saved(OLD, &[(1, 1), (2, 11), (3, 16)]), [(16, 20, false)]);
        assert_eq!(saved(OLD, &[(1, 1), (2, 11), (3, 21)]), []);
    }

    #[test]
    fn data_without_records_is_not_kept() {
        assert!(save(&empty(), OLD, &[EpochStartLsn { epoch: Epoch(1), lsn: Lsn(2) }], false).unwrap());
    }

    #[test]
    fn the_old_data_must_be_kept_if_the_histories_cannot_be_compared() {
        let store = old_primary();
        assert!(!save(&store, NEW, &[EpochStartLsn { epoch: Epoch(9), lsn: Lsn(900) }], false).unwrap());
        assert_eq!(cut_tails(&*store.env().fs, store.dir()).unwrap(), []);
    }
}
