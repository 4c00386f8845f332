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
use mainstay_engine::store::Identity;
use mainstay_engine::{Env, Options, Position, TimelineId};
use mainstay_tasks::blocking;

use crate::catalog::LogSlice;
use crate::catalog::base::table_path;
use crate::catalog::log_transfer::fetch_ahead;
use crate::error::{Error, Result};
use crate::evidence::speed::{ROUND_TRIPS, RestoreSpeed, SAMPLE_BYTES, SAMPLE_OBJECTS};
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::TableRef;
use crate::repository::in_flight::TABLES_MAX;
use crate::repository::probe::latency;
use crate::repository::table_copy::{SyncPolicy, download_table};
use crate::restore::plan::{DownloadEstimate, RestorePlan, Target, plan};

/// The start of the name of a directory for [`predict`]. A restore removes one that a killed process has left in its way.
pub const TRIAL_PREFIX: &str = "mainstay-dry-run-";
/// Maximum size of the tables, and of the log, that [`predict`] restores. Caches make a disk seem too fast for much less.
const TRIAL_BYTES_MAX: u64 = 512 << 20;
/// On a slow network, a prediction restores only what arrives in about this many seconds.
const TRIAL_SECONDS: f64 = 3.0;
/// Each sample uses at most this fraction of the free disk space.
const TRIAL_SPACE_PART: u64 = 16;

/// Returns the run of at most [`SAMPLE_OBJECTS`] consecutive slices with the most bytes.
fn densest(slices: &[LogSlice]) -> &[LogSlice] {
    let (mut sum, mut best) = (0u64, (0, 0));
    for (at, slice) in slices.iter().enumerate() {
        let first = (at + 1).saturating_sub(SAMPLE_OBJECTS);
        sum = sum + slice.bytes - first.checked_sub(1).and_then(|left| slices.get(left)).map_or(0, |left| left.bytes);
        best = best.max((sum, first));
    }
    slices.get(best.1..slices.len().min(best.1 + SAMPLE_OBJECTS)).unwrap_or_default()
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

/// Predicts the seconds of the download and those of the whole restore, by restoring a part of a plan into the directory `dir`.
/// `reading` says how long the repository needs. This adds the hashes, the writes to the disk, and the replay.
///
/// # Errors
/// Those of a restore.
pub fn predict<'a>(
    repository: &'a Repository,
    plan: &'a RestorePlan,
    reading: DownloadEstimate,
    dir: &'a Path,
) -> BoxFuture<'a, Result<(f64, f64)>> {
    Box::pin(async move {
        let (access, env) = (repository.access().await?, repository.env());
        let free = env.fs.free_bytes(dir).unwrap_or(u64::MAX) / TRIAL_SPACE_PART;
        let enough = ((reading.download_rate * TRIAL_SECONDS) as u64).min(TRIAL_BYTES_MAX).min(free).max(1);
        // The wait for the first responses does not grow with the size.
        let scale = |time: Duration, done: u64, all: u64| {
            time.saturating_sub(reading.latency).as_secs_f64() * all as f64 / done.max(1) as f64
        };
        let start = (reading.latency * ROUND_TRIPS).as_secs_f64();

        let chosen = sample_tables(env, plan, enough);
        let time = download(&access, env, &chosen, dir).await?;
        let tables = start + scale(time, chosen.iter().map(|t| t.bytes).sum(), plan.bytes_of(|_| true));

        let size = |slices: &[LogSlice]| slices.iter().map(|p| p.bytes).sum();
        let slices = sample(densest(&plan.slices).iter().copied(), enough, |p| p.bytes);
        let (done, started) = (size(&slices), env.clock.monotonic());
        let store = replay(&access, env, slices, &dir.join("log"), &Options::default()).await?;
        let log = scale(env.clock.monotonic().saturating_sub(started), done, size(&plan.slices));
        let end = finish(env, store, dir, Identity { cluster: plan.cluster, timeline: plan.timeline }).await?;
        Ok((tables.max(reading.seconds), (tables + log).max(reading.seconds) + end.as_secs_f64()))
    })
}

/// Returns the time for the last flush and the new log, which is the same for any size.
async fn finish(env: &Env, store: Option<Builder>, dir: &Path, identity: Identity) -> Result<Duration> {
    let (env, dir) = (env.clone(), dir.join("empty"));
    blocking(move || {
        let started = env.clock.monotonic();
        let store = store.map_or_else(|| Builder::create(env.clone(), &dir, &Options::default(), None), Ok)?;
        store.finish_seed(identity)?;
        Ok(env.clock.monotonic().saturating_sub(started))
    })
    .await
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
        let access = repository.access().await?;
        let env = repository.env().clone();
        let latency = latency(&access, &env).await?;
        let chosen = sample_tables(&env, &plan, SAMPLE_BYTES);
        let table_bytes = chosen.iter().map(|t| t.bytes).sum();
        // The first downloads use few connections. A long restore spends little time so.
        if table_bytes >= SAMPLE_BYTES && !access.transfers().downloads.is_wide() {
            download(&access, &env, &chosen, dir).await?;
        }
        let tables = download(&access, &env, &chosen, dir).await?;

        let slices = sample(densest(&plan.slices).iter().copied(), SAMPLE_BYTES, |p| p.bytes);
        let (objects, log_bytes) = (slices.len() as u64, slices.iter().map(|p| p.bytes).sum());
        let started = env.clock.monotonic();
        replay(&access, &env, slices, &dir.join("log"), engine).await?;
        let log = env.clock.monotonic().saturating_sub(started);
        Ok(RestoreSpeed { table_bytes, tables, log_bytes, log, objects, latency })
    })
}

/// Downloads tables into `dir` and removes them again. Returns the time of the download.
async fn download(access: &Access, env: &Env, tables: &[TableRef], dir: &Path) -> Result<Duration> {
    let (fs, path) = (Arc::clone(&env.fs), dir.join("tables"));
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
    let (fs, path) = (Arc::clone(&env.fs), dir.join("tables"));
    blocking(move || fs.remove_dir_all(&path).map_err(Error::io("remove", &path))).await?;
    Ok(time)
}

/// Downloads log objects and replays them into a new engine in `dir`.
async fn replay(
    access: &Access,
    env: &Env,
    slices: Vec<LogSlice>,
    dir: &Path,
    engine: &Options,
) -> Result<Option<Builder>> {
    let mut objects = fetch_ahead(access.clone(), slices);
    let mut replayed = None;
    while let Some((_, object)) = objects.try_next().await? {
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
    Ok(replayed)
}
