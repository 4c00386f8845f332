//! What the writer of a repository takes from its running store, whether that is a node or an embedded database.

use std::sync::Arc;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::directory::SCRATCH_DIR;
use mainstay_engine::store::Store;
use mainstay_engine::value::Value;
use mainstay_engine::{Lsn, Position, TimelineId};
use mainstay_tasks::{blocking, spawn_blocking};

use super::StoreLog;
use crate::catalog::base::BaseInfo;
use crate::catalog::timeline::{TimelineCause, TimelineOrigin};
use crate::error::{Error, Result};
use crate::evidence::recovery;
use crate::evidence::recovery::{Recovery, RecoveryMethod};
use crate::owner::compare::compare_log;
use crate::owner::succession::OperatorDecision;
use crate::owner::{ExpectedWrites, ForkPoint, WriterLineage};
use crate::repository::Repository;
use crate::repository::wal_object::WriterId;
use crate::upload::base::BaseSource;

/// Returns how the timeline of a store began, or `None` until that is applied.
pub async fn lineage(store: &Arc<Store>) -> Option<WriterLineage> {
    let start = store.tree().timeline().filter(|t| t.timeline == store.identity().timeline)?;
    let store = Arc::clone(store);
    let read = move || {
        let records = recoveries(&store);
        let of = |timeline| records.iter().find(|record| record.timeline == timeline);
        let own = of(start.timeline);
        let first = ForkPoint {
            parent: start.parent,
            lsn: start.fork,
            keeps: own.map_or(ExpectedWrites::All, Recovery::keeps),
        };
        let before = |fork: &ForkPoint| {
            of(fork.parent).map(|r| ForkPoint { parent: r.parent, lsn: r.kept_lsn, keeps: r.keeps() })
        };
        // Commit timestamps continue those of the cluster, so they do not say when the timeline began. A node that has joined
        // got its identity after the restore, and must still notice what the old cluster has written in between.
        let restored_us = own.filter(|record| record.method == RecoveryMethod::Restore).map(|record| record.ended_us);
        WriterLineage {
            parent: start.parent,
            began_us: identity_written_us(&store).min(restored_us.unwrap_or(u64::MAX)),
            decision: own.map_or(OperatorDecision::None, Recovery::decision),
            closed_fence: own.and_then(|record| record.closed_fence),
            forks: std::iter::successors(Some(first), before).take(records.len() + 1).collect(),
        }
    };
    spawn_blocking(read).await.ok()
}

/// Returns the recoveries that a store knows. That of its own timeline may only have begun. May read from the disk.
#[must_use]
pub fn recoveries(store: &Store) -> Vec<Recovery> {
    if store.tree().timeline().is_none_or(|start| start.parent == TimelineId(0)) {
        return Vec::new();
    }
    // A node removes the file only after it has stored the record.
    let begun = begun_recovery(store);
    let stored = system_value(store, recovery::KEY).and_then(|json| serde_json::from_str::<Vec<_>>(&json).ok());
    begun.into_iter().chain(stored.unwrap_or_default()).collect()
}

/// Returns the record with which a restore or a promotion has begun the timeline of a store. May read from the disk.
#[must_use]
pub fn begun_recovery(store: &Store) -> Option<Recovery> {
    let start = store.tree().timeline().filter(|start| start.timeline == store.identity().timeline)?;
    let in_file = Recovery::left_in(&*store.env().fs, store.dir());
    let left = replicated_decision(store).or(in_file)?;
    (left.parent == start.parent).then_some(Recovery { timeline: start.timeline, kept_lsn: start.fork, ..left })
}

fn replicated_decision(store: &Store) -> Option<Recovery> {
    let record: Recovery = serde_json::from_str(&system_value(store, recovery::DECISION_KEY)?).ok()?;
    (record.timeline == store.identity().timeline).then_some(record)
}

/// Returns the write with which a new primary replicates that record, if only its directory has it. Any node can then complete it.
#[must_use]
pub fn decision_record(store: &Store) -> Option<Batch> {
    let own = store.identity();
    let mut batch = Batch::new();
    let left = Recovery::left_in(&*store.env().fs, store.dir())
        .filter(|left| left.cluster == own.cluster && left.parent != own.timeline)?;
    let json = serde_json::to_vec(&Recovery { timeline: own.timeline, ..left }).ok()?;
    batch.put_with(Keyspace::SYSTEM, recovery::DECISION_KEY, &Value::plain(&json)).ok()?;
    Some(batch)
}

/// Returns a value of the system keyspace, if it can be read. May read from the disk.
pub(super) fn system_value(store: &Store, key: &[u8]) -> Option<String> {
    let found = store.get(Keyspace::SYSTEM, key).ok()??;
    String::from_utf8(Value::decode(&found.envelope).ok()?.data.to_vec()).ok()
}

/// Returns when a store got its cluster and its timeline, in microseconds since the Unix epoch, or the highest number if that
/// is not known.
fn identity_written_us(store: &Store) -> u64 {
    let modified = store.env().fs.modified(&store.dir().join("IDENTITY")).ok();
    let since = modified.and_then(|t| t.duration_since(std::time::UNIX_EPOCH).ok());
    since.map_or(u64::MAX, |t| u64::try_from(t.as_micros()).unwrap_or(u64::MAX))
}

/// The fields of [`ArchiverOptions`](crate::ArchiverOptions) that say how the timeline and the epoch began.
#[derive(Default)]
pub(super) struct Beginnings {
    pub(super) origin: Option<TimelineOrigin>,
    pub(super) epoch_start: Option<Position>,
}

/// Returns the beginnings of the timeline, and of the epoch whose first record is `first`.
pub(super) async fn beginnings(store: &Arc<Store>, first: Lsn) -> Beginnings {
    let store = Arc::clone(store);
    let find = move || Beginnings {
        origin: origin(&store),
        epoch_start: store.log().position_at(first.prev()).ok().flatten(),
    };
    spawn_blocking(find).await.unwrap_or_default()
}

fn origin(store: &Store) -> Option<TimelineOrigin> {
    let t = store.tree().timeline()?;
    let first = t.parent == TimelineId(0);
    Some(TimelineOrigin {
        parent: t.parent,
        fork_lsn: t.fork,
        fork_chain: store.log().position_at(t.fork).ok().flatten().map(|p| p.chain),
        start_lsn: if first { Lsn(1) } else { store.tree().first_lsn_after(t.fork) },
        cause: if first { TimelineCause::Created } else { TimelineCause::Restore },
    })
}

/// Creates a base backup of everything that is applied. Calls `progress` with the bytes done and the total.
///
/// # Errors
/// `LogBehind` if the archive has writes that the store lacks, those of a checkpoint, and those of [`crate::create_base`].
pub async fn create_base(
    repository: &Repository,
    writer: &WriterId,
    store: &Arc<Store>,
    progress: impl Fn(u64, u64) + Send + Sync,
) -> Result<BaseInfo> {
    repository.prepare_for(writer.cluster).await?;
    // Restores would prefer this backup to the archived writes that it lacks. A damaged archive needs a new one, though.
    let log = StoreLog::new(store, || false);
    if let Err(e @ (Error::LogBehind { .. } | Error::Store { .. })) =
        compare_log(repository, writer.cluster, writer.timeline, log).await
    {
        return Err(e);
    }
    upload_checkpoint(repository, writer, store, progress).await
}

/// [`create_base`] for a store that is known to have all of the archive.
pub(super) async fn upload_checkpoint(
    repository: &Repository,
    writer: &WriterId,
    store: &Arc<Store>,
    progress: impl Fn(u64, u64) + Send + Sync,
) -> Result<BaseInfo> {
    let scratch = store.dir().join(SCRATCH_DIR);
    let dir = scratch.join(format!("base-{:016x}", store.env().rng.next_u64()));
    let from = Arc::clone(store);
    let at = dir.clone();
    let checkpoint = blocking(move || {
        from.env().fs.create_dir_all(&scratch).map_err(Error::io("create", &scratch))?;
        Ok::<_, Error>(from.checkpoint(&at)?)
    });
    let fs = Arc::clone(&store.env().fs);
    let source = BaseSource::new(store.tree().checkpoint_files(&dir), checkpoint.await?);
    let source = BaseSource { fs: Some(Arc::clone(&fs)), ..source };
    // A forced failover may have started a new timeline since `writer` was created.
    let made = if store.tree().timeline().is_none_or(|t| t.timeline == writer.timeline) {
        crate::upload::base::create_base(repository, &source, writer, progress).await
    } else {
        let what = "has started a new timeline meanwhile; take the base backup again".to_owned();
        Err(Error::Directory { path: store.dir().display().to_string(), what })
    };
    let _ = spawn_blocking(move || fs.remove_dir_all(&dir)).await;
    made
}
