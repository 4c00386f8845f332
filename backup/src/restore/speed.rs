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
use crate::catalog::log_listing::SECTIONS_MAX;
use crate::catalog::log_transfer::fetch_ahead;
use crate::error::{Error, Result};
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::TableRef;
use crate::repository::in_flight::{REQUESTS_MAX, TABLES_MAX};
use crate::repository::listing::LIST_PAGE;
use crate::repository::probe::latency;
use crate::repository::table_copy::download_table;
use crate::restore::plan::{Target, plan};

/// Size of the tables, and of the log objects, at which a sample is large enough.
const SAMPLE_BYTES: u64 = 64 << 20;
/// Maximum number of log objects in a sample.
const SAMPLE_OBJECTS: usize = 1_000;
/// Size of the tables in a sample that is large enough for any prediction.
const TABLE_BYTES_MIN: u64 = 8 << 20;
/// Tables of this size are downloaded within milliseconds. The first base backup of a new cluster may have none.
const TABLE_BYTES_NEGLIGIBLE: u64 = 64 << 10;
/// Number of records in such a sample.
const RECORDS_MIN: u64 = 10_000;
/// A log of this many records is replayed within milliseconds.
const RECORDS_NEGLIGIBLE: u64 = 1_000;
/// Number of requests that a restore sends one after the other, whatever its size.
pub(crate) const ROUND_TRIPS: u32 = 16;

/// How fast a small part of a backup was restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Speed {
    /// Size of the tables in bytes.
    pub table_bytes: u64,
    /// Time to download them.
    pub tables: Duration,
    /// Number of replayed records.
    pub records: u64,
    /// Time to download and replay them.
    pub log: Duration,
    /// Number of log objects that contained them.
    pub objects: u64,
    /// Time of a request that transfers nothing.
    pub latency: Duration,
}

impl Speed {
    /// Predicts the time to download tables of `bytes`, and to replay `records` after that. Returns `None` for a part that
    /// was not measured, or only with a sample that is too small.
    #[must_use]
    pub fn predict(&self, bytes: u64, records: u64) -> (Option<Duration>, Option<Duration>) {
        // A sample waits for its first responses as long as a whole restore does, so that time does not scale.
        let download = match bytes {
            ..=TABLE_BYTES_NEGLIGIBLE => Some(Duration::ZERO),
            _ => scale(self.tables.saturating_sub(self.latency), self.table_bytes, TABLE_BYTES_MIN, bytes),
        };
        // A quiet cluster has few records in each object. Then the number of objects makes a sample large enough.
        let enough = if self.objects >= SAMPLE_OBJECTS as u64 { 1 } else { RECORDS_MIN };
        let replay = match records {
            ..=RECORDS_NEGLIGIBLE => Some(Duration::ZERO),
            _ => scale(self.log.saturating_sub(self.latency), self.records, enough, records),
        };
        let objects = records as f64 * self.objects as f64 / self.records.max(1) as f64;
        let waiting = |at_once: u64| Duration::try_from_secs_f64(self.latency.as_secs_f64() * objects / at_once as f64);
        let requests = waiting(REQUESTS_MAX as u64).unwrap_or(Duration::MAX);
        let listing = waiting(LIST_PAGE as u64 * SECTIONS_MAX).unwrap_or(Duration::MAX);
        (
            download.map(|time| time.saturating_add(self.latency * ROUND_TRIPS)),
            replay.map(|time| time.max(requests).saturating_add(listing)),
        )
    }
}

/// Returns the time for `all`, if `done` took `time`. Most of the time of a sample below `enough` is overhead, so it says
/// little about more than ten times as much.
fn scale(time: Duration, done: u64, enough: u64, all: u64) -> Option<Duration> {
    let is_enough = done >= enough || (done > 0 && all / 10 <= done);
    let factor = is_enough.then(|| all as f64 / done as f64)?;
    Duration::try_from_secs_f64(time.as_secs_f64() * factor).ok()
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

        let pieces = sample(plan.pieces.iter().copied().take(SAMPLE_OBJECTS), |p| p.bytes);
        let objects = pieces.len() as u64;
        let started = env.clock.monotonic();
        let records = replay(&access, &env, pieces, &dir.join("log"), engine).await?;
        let log = env.clock.monotonic().saturating_sub(started);
        Ok(Speed { table_bytes, tables, records, log, objects, latency })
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

/// Downloads log objects and replays them into a new engine in `dir`. Returns the number of records.
async fn replay(access: &Access, env: &Env, pieces: Vec<Piece>, dir: &Path, engine: &Options) -> Result<u64> {
    let mut objects = fetch_ahead(access.clone(), pieces);
    let mut replayed = None;
    let mut records = 0;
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
            let mut records = 0;
            object.each::<Error>(|record| {
                // Log objects can overlap.
                if record.header.lsn > store.position().lsn {
                    store.replay(record)?;
                    records += 1;
                }
                Ok(())
            })?;
            Ok((store, records))
        };
        let (store, more) = blocking(replay).await?;
        (replayed, records) = (Some(store), records + more);
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_sample_predicts_little() {
        let s = Duration::from_secs;
        let speed = Speed { table_bytes: 64 << 20, tables: s(2), records: 500, log: s(1), ..Speed::default() };
        assert_eq!(speed.predict(64 << 30, 1000), (Some(s(2048)), Some(s(0))));
        assert_eq!(speed.predict(1 << 20, 5000).1, Some(s(10)));
        assert_eq!(speed.predict(1 << 20, 6000).1, None);
        assert_eq!(Speed { records: 10_000, ..speed }.predict(1, 1_000_000).1, Some(s(100)));
        assert_eq!(Speed::default().predict(64 << 10, 1000), (Some(s(0)), Some(s(0))));
        assert_eq!(Speed::default().predict(1 << 20, 1001), (None, None));
    }

    #[test]
    fn the_latency_counts_for_each_log_object_and_once_for_the_start() {
        let ms = Duration::from_millis;
        let seconds = |time: Option<Duration>| time.unwrap().as_secs();
        // The cluster writes one record a second.
        let quiet = Speed { records: 1000, objects: 1000, log: ms(280), latency: ms(30), ..Speed::default() };
        assert_eq!(quiet.predict(0, 0), (Some(ms(480)), Some(ms(0))));
        assert_eq!(seconds(quiet.predict(0, 86_400).1), 21);
        // All objects of a small sample arrive together, but those of a day do not.
        let short = Speed { records: 10_000, objects: 100, log: ms(31), ..quiet };
        assert_eq!(seconds(short.predict(0, 8_640_000).1), 20);
    }
}
