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

use crate::blocking::blocking;
use crate::catalog::Piece;
use crate::catalog::base::table_path;
use crate::catalog::log_transfer::fetch_ahead;
use crate::error::{Error, Result};
use crate::evidence::speed::{SAMPLE_BYTES, SAMPLE_OBJECTS, Speed};
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::TableRef;
use crate::repository::in_flight::TABLES_MAX;
use crate::repository::probe::latency;
use crate::repository::table_copy::download_table;
use crate::restore::plan::{Target, plan};

/// Returns the row of at most [`SAMPLE_OBJECTS`] with the most bytes.
fn densest(pieces: &[Piece]) -> &[Piece] {
    let (mut sum, mut best) = (0u64, (0, 0));
    for (at, piece) in pieces.iter().enumerate() {
        let first = (at + 1).saturating_sub(SAMPLE_OBJECTS);
        sum = sum + piece.bytes - first.checked_sub(1).and_then(|left| pieces.get(left)).map_or(0, |left| left.bytes);
        best = best.max((sum, first));
    }
    pieces.get(best.1..pieces.len().min(best.1 + SAMPLE_OBJECTS)).unwrap_or_default()
}

/// Takes elements until their size reaches [`SAMPLE_BYTES`].
fn sample<T: Copy>(all: impl Iterator<Item = T>, bytes: impl Fn(&T) -> u64) -> Vec<T> {
    let mut size = 0u64;
    let next = |t: &T| {
        let is_wanted = size < SAMPLE_BYTES;
        size = size.saturating_add(bytes(t));
        is_wanted
    };
    all.take_while(next).collect()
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
) -> BoxFuture<'a, Result<Speed>> {
    Box::pin(async move {
        let plan = plan(repository, Target::Latest, Some(timeline)).await?;
        let access = repository.access().await?;
        let env = repository.env().clone();
        let latency = latency(&access, &env).await?;
        let chosen = sample(plan.base.tables.iter().copied(), |t| t.bytes);
        let table_bytes = chosen.iter().map(|t| t.bytes).sum();
        // The first downloads use few connections. A long restore spends little time so.
        if table_bytes >= SAMPLE_BYTES && !access.transfers().downloads.is_wide() {
            download(&access, &env, &chosen, dir).await?;
        }
        let tables = download(&access, &env, &chosen, dir).await?;

        let pieces = sample(densest(&plan.pieces).iter().copied(), |p| p.bytes);
        let (objects, log_bytes) = (pieces.len() as u64, pieces.iter().map(|p| p.bytes).sum());
        let started = env.clock.monotonic();
        replay(&access, &env, pieces, &dir.join("log"), engine).await?;
        let log = env.clock.monotonic().saturating_sub(started);
        Ok(Speed { table_bytes, tables, log_bytes, log, objects, latency })
    })
}

/// Downloads tables into `dir` and removes them again. Returns the time of the download.
async fn download(access: &Access, env: &Env, tables: &[TableRef], dir: &Path) -> Result<Duration> {
    let (fs, path) = (Arc::clone(&env.fs), dir.join("tables"));
    blocking(move || fs.create_dir_all(&path).map_err(Error::io("create", &path))).await?;
    let started = env.clock.monotonic();
    let downloads = tables.iter().map(|t| async move {
        let _admitted = access.transfers().downloads.admit_table(t.bytes).await;
        download_table(access, Arc::clone(&env.fs), &table_path(dir, t.id.0), t.blake3, t.bytes, &|_| ()).await
    });
    stream::iter(downloads.collect::<Vec<_>>()).buffer_unordered(TABLES_MAX).try_collect::<()>().await?;
    let time = env.clock.monotonic().saturating_sub(started);
    let (fs, path) = (Arc::clone(&env.fs), dir.join("tables"));
    blocking(move || fs.remove_dir_all(&path).map_err(Error::io("remove", &path))).await?;
    Ok(time)
}

/// Downloads log objects and replays them into a new engine in `dir`.
async fn replay(access: &Access, env: &Env, pieces: Vec<Piece>, dir: &Path, engine: &Options) -> Result<()> {
    let mut objects = fetch_ahead(access.clone(), pieces);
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
            Ok(store)
        };
        replayed = Some(blocking(replay).await?);
    }
    Ok(())
}
