//! Measures how fast this machine restores from a repository, with a small part of the newest backup.
//!
//! This is the basis for the predicted time of a restore. It downloads to the disk and replays into an engine, as a restore
//! does.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::restore::Builder;
use mainstay_engine::{Env, Options, Position, TimelineId};
use mainstay_tasks::blocking;

use crate::catalog::LogSlice;
use crate::catalog::base::table_path;
use crate::catalog::log_transfer::{FetchedSlice, fetch_ahead};
use crate::error::{Error, Result};
use crate::evidence::speed::{RestoreSpeed, RestoreTime, SAMPLE_BYTES, SAMPLE_OBJECTS};
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::TableRef;
use crate::repository::in_flight::TABLES_MAX;
use crate::repository::probe::latency;
use crate::repository::table_copy::{SyncPolicy, download_table};
use crate::restore::plan::{DownloadEstimate, RestorePlan, Target, plan};

/// The start of the name of a directory for [`try_out`]. A restore removes one that a killed process has left in its way.
pub const TRIAL_PREFIX: &str = "mainstay-dry-run-";
/// Maximum size of the tables, and of the log, that [`try_out`] restores. Caches make a disk seem too fast for much less.
const TRIAL_BYTES_MAX: u64 = 512 << 20;
/// On a slow network, a dry run restores only what arrives in about this many seconds.
const TRIAL_SECONDS: f64 = 3.0;
/// Each sample uses at most this fraction of the free disk space.
const TRIAL_SPACE_DIVISOR: u64 = 16;

/// Returns the run of at most [`SAMPLE_OBJECTS`] consecutive slices with the most bytes.
fn densest(slices: &[LogSlice]) -> &[LogSlice] {
    let mut sum = 0u64;
    let mut best = (0, 0);
    for (at, slice) in slices.iter().enumerate() {
        let first = (at + 1).saturating_sub(SAMPLE_OBJECTS);
        sum = sum + slice.bytes - first.checked_sub(1).and_then(|left| slices.get(left)).map_or(0, |left| left.bytes);
        best = best.max((sum, first));
    }
    let (_, first) = best;
    slices.get(first..slices.len().min(first + SAMPLE_OBJECTS)).unwrap_or_default()
}

/// Takes elements until their size reaches `enough`.
fn sample<T: Copy>(all: impl Iterator<Item = T>, enough: u64, bytes: impl Fn(&T) -> u64) -> Vec<T> {
    let mut size = 0u64;
    let next = |t: &T| {
        let is_wanted = size < enough;
        size = size.saturating_add(bytes(t));
        is_wanted
    };
    all.take_while(next).collect()
}

/// Chooses tables at random. The same ones would be in a cache the next time, unlike most of a backup.
fn sample_tables(env: &Env, plan: &RestorePlan, enough: u64) -> Vec<TableRef> {
    let mut tables = plan.base.tables.clone();
    tables.sort_by_cached_key(|_| env.rng.next_u64());
    sample(tables.into_iter(), enough, |t| t.bytes)
}

/// Predicts the time of a plan by restoring a part of it into the directory `dir`. `reading` says how fast the repository is. This adds
/// the hashes, the writes to the disk, and the replay.
///
/// # Errors
/// Those of a restore.
pub fn try_out<'a>(
    repository: &'a Repository,
    plan: &'a RestorePlan,
    reading: DownloadEstimate,
    dir: &'a Path,
) -> BoxFuture<'a, Result<RestoreTime>> {
    Box::pin(async move {
        let access = repository.access().await?;
        let env = repository.env();
        let free = env.fs.free_bytes(dir).unwrap_or(u64::MAX) / TRIAL_SPACE_DIVISOR;
        let enough = ((reading.download_rate * TRIAL_SECONDS) as u64).min(TRIAL_BYTES_MAX).min(free).max(1);
        let speed = restore_sample(&access, env, plan, enough, dir, &Options::default()).await?;
        Ok(speed.extrapolate(reading.size))
    })
}

/// Restores a small part of the newest backup of `timeline` into the new directory `dir`. The caller removes it.
///
/// # Errors
/// Those of [`plan`], and of the engine.
pub fn measure<'a>(
    repository: &'a Repository,
    timeline: TimelineId,
    dir: &'a Path,
    engine: &'a Options,
) -> BoxFuture<'a, Result<RestoreSpeed>> {
    Box::pin(async move {
        let plan = plan(repository, Target::Latest, Some(timeline)).await?;
        restore_sample(&repository.access().await?, repository.env(), &plan, SAMPLE_BYTES, dir, engine).await
    })
}

/// Restores about `enough` bytes of the tables of a plan, and as much of its log, and times both.
async fn restore_sample(
    access: &Access,
    env: &Env,
    plan: &RestorePlan,
    enough: u64,
    dir: &Path,
    engine: &Options,
) -> Result<RestoreSpeed> {
    let latency = latency(access, env).await?;
    let chosen = sample_tables(env, plan, enough);
    let table_bytes = chosen.iter().map(|t| t.bytes).sum();
    // The first downloads use few connections. A long restore spends little time so.
    if table_bytes >= SAMPLE_BYTES && !access.transfers().downloads.is_wide() {
        download(access, env, &sample_tables(env, plan, SAMPLE_BYTES), dir).await?;
    }
    let tables = download(access, env, &chosen, dir).await?;

    let slices = sample(densest(&plan.slices).iter().copied(), enough, |p| p.bytes);
    let objects = slices.len() as u64;
    let log_bytes = slices.iter().map(|p| p.bytes).sum();
    let started = env.clock.monotonic();
    replay(access, env, slices, &dir.join("log"), engine).await?;
    let log = env.clock.monotonic().saturating_sub(started);
    Ok(RestoreSpeed { table_bytes, tables, log_bytes, log, objects, latency })
}

/// Downloads tables into `dir` and removes them again. Returns the time of the download.
async fn download(access: &Access, env: &Env, tables: &[TableRef], dir: &Path) -> Result<Duration> {
    let fs = Arc::clone(&env.fs);
    let path = dir.join("tables");
    blocking(move || fs.create_dir_all(&path).map_err(Error::io("create", &path))).await?;
    let started = env.clock.monotonic();
    let downloads = tables.iter().map(|t| async move {
        let _admitted = access.transfers().downloads.admit_table(t.bytes).await;
        download_table(
            access,
            Arc::clone(&env.fs),
            (&table_path(dir, t.id.0), SyncPolicy::AtEnd),
            t.blake3,
            t.bytes,
            &|_| (),
        )
        .await
    });
    stream::iter(downloads.collect::<Vec<_>>()).buffer_unordered(TABLES_MAX).try_collect::<()>().await?;
    let time = env.clock.monotonic().saturating_sub(started);
    let fs = Arc::clone(&env.fs);
    let path = dir.join("tables");
    blocking(move || fs.remove_dir_all(&path).map_err(Error::io("remove", &path))).await?;
    Ok(time)
}

/// Downloads log objects and replays them into a new engine in `dir`.
async fn replay(access: &Access, env: &Env, slices: Vec<LogSlice>, dir: &Path, engine: &Options) -> Result<()> {
    let mut objects = fetch_ahead(access.clone(), slices);
    let mut replayed: Option<Builder> = None;
    while let Some(FetchedSlice { object, .. }) = objects.try_next().await? {
        let before = replayed.take();
        let env = env.clone();
        let dir = dir.to_owned();
        let engine = engine.clone();
        let replay = move || {
            // The epoch and the time before the first record are not known, but zero is a valid lower bound.
            let lsn = object.header.prev_lsn;
            let chain = object.header.prev_chain;
            let start = Position { lsn, chain, ..Position::default() };
            let mut store = match before {
                Some(store) => store,
                None => Builder::create_incomplete(env, &dir, &engine, start)?,
            };
            object.each::<Error>(|record| {
                // Log objects can overlap.
                if record.header.lsn > store.position().lsn {
                    store.replay(record)?;
                }
                Ok(())
            })?;
            Ok::<_, Error>(store)
        };
        replayed = Some(blocking(replay).await?);
    }
    Ok(())
}
