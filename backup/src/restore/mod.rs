//! Executes a [`RestorePlan`]: downloads the base backup, replays the log and starts a new timeline \[I11\].
//!
//! [`crate::restore::destination`] makes sure that no node opens a partial restore.
//! This module never chooses a base, an object or a target. If an object is unusable, it asks for another plan.

mod archived_keys;
mod cursor;
pub mod destination;
pub mod follow;
pub mod plan;
mod prefix;
mod record;
pub mod remote;
mod replay;
mod resume;
mod selection;
pub mod series;
mod space;
pub mod speed;
pub(crate) mod unfinished;

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::fs::write_atomic;
use mainstay_engine::restore::{Builder, Junction};
use mainstay_engine::store::Identity;
use mainstay_engine::{ClusterId, CommitTs, Env, Epoch, Lsn, Options, TimelineId};
use mainstay_tasks::blocking;
use tokio_util::sync::CancellationToken;

use crate::catalog::base::{fetch_manifest, table_path};
use crate::error::{Error, Result};
use crate::evidence::recovery::Recovery;
use crate::names::ObjectName;
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::{TableId, TableRef};
use crate::repository::in_flight::TABLES_MAX;
use crate::repository::table_copy::{SyncPolicy, download_table};
use crate::restore::destination::{Destination, remove_manifest, with_suffix};
use crate::restore::follow::{NEW_STANDBY, STANDBY};
use crate::restore::plan::RestorePlan;
pub use archived_keys::ArchivedKeys;
pub use cursor::LogCursor;
pub use prefix::{RestoredKeys, restore_keys};
use replay::Replayed;
use resume::ReplayStart;

/// Maximum time to release the pin after a request to stop. Otherwise, it expires.
const RELEASE_AFTER_STOP: Duration = Duration::from_secs(3);
/// Ending of a table that is being downloaded.
const PART: &str = ".part";

/// A phase of a restore, with the unit of its progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePhase {
    /// Download of tables and manifest, in bytes.
    Fetch,
    /// Download and replay of the log, in records.
    Replay,
    /// Start of the new timeline and the final rename: 0 or 1.
    Finish,
}

/// Options of a restore.
#[derive(Clone)]
pub struct RestoreOptions {
    /// The cluster id of the restored store. `None` keeps the id of the backed-up cluster.
    pub new_cluster: Option<ClusterId>,
    /// Called with the phase, the work done and the total.
    pub progress: Arc<dyn Fn(RestorePhase, u64, u64) + Send + Sync>,
    /// Called with what the operator should know before the restore has ended.
    pub warn: fn(&str),
    /// The engine's options while it builds the store.
    pub engine: Options,
    /// Leave the tables in the repository. The node that opens the directory reads them there and fetches them; see
    /// [`crate::restore::remote`]. While a prune has a pin, the restore downloads them all the same.
    pub instant: bool,
    /// Create a standby, which continues on the same timeline. It then follows the archive; see [`crate::restore::follow`].
    pub standby: bool,
    /// Write no pin. With [`Repository::without_damage_reports`], nothing is written at all. If a prune then deletes an object, the restore fails.
    pub read_only: bool,
    /// Called with the restored data, before the new timeline begins.
    pub inspect: Arc<dyn Fn(&Builder) + Send + Sync>,
    /// Ends the restore with an error, unless it is about to finish. Unlike dropping the future, this releases the pin and
    /// waits for the thread that replays.
    pub stop: CancellationToken,
}

impl Default for RestoreOptions {
    fn default() -> Self {
        let progress = Arc::new(|_, _, _| ());
        let engine = Options::default();
        Self {
            new_cluster: None,
            progress,
            warn: |text| tracing::warn!("{text}"),
            engine,
            instant: false,
            standby: false,
            read_only: false,
            inspect: Arc::new(|_| ()),
            stop: CancellationToken::new(),
        }
    }
}

impl fmt::Debug for RestoreOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RestoreOptions").field("new_cluster", &self.new_cluster).finish_non_exhaustive()
    }
}

/// The result of a verified restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoreResult {
    /// Cluster id of the restored store.
    pub cluster: ClusterId,
    /// LSN of the last restored record.
    pub lsn: Lsn,
    /// Commit timestamp of the last restored record.
    pub ts: CommitTs,
    /// Epoch of the last restored record.
    pub epoch: Epoch,
    /// The new timeline.
    pub timeline: TimelineId,
    /// First LSN of the new timeline.
    pub first_lsn: Lsn,
    /// Number of replayed records, with those of an interrupted restore.
    pub records: u64,
    /// Number of downloaded bytes, without what an interrupted restore had downloaded already.
    pub bytes: u64,
    /// Size of the tables that are still in the repository, in bytes.
    pub remote_bytes: u64,
    /// Time to download tables and manifest.
    pub fetch: Duration,
    /// Time to download, verify and replay the log.
    pub replay: Duration,
    /// Time to start the new timeline, sync and rename.
    pub finish: Duration,
}

/// What a restore has produced, and the plan that it has followed in the end.
#[derive(Debug)]
pub struct Followed<T> {
    /// The plan that succeeded. It warns about the objects that were unusable.
    pub plan: RestorePlan,
    /// The result of that plan.
    pub restored: T,
}

/// Executes a plan like [`execute`], but avoids objects that turn out to be unusable, if others have the same data.
/// Returns the plan that succeeded, which warns about them.
///
/// # Errors
/// As [`execute`]; `Lost` if no other object has the data.
pub fn restore<'a>(
    repository: &'a Repository,
    plan: &'a RestorePlan,
    dir: &'a Path,
    options: &'a RestoreOptions,
) -> BoxFuture<'a, Result<(RestorePlan, RestoreResult)>> {
    Box::pin(async move {
        let env = repository.env();
        let began_us = env.clock.wall().0;
        let attempt = |plan| Box::pin(async move { execute(repository, &plan, dir, options).await }) as _;
        let Followed { plan, restored } = with_fallback(repository, plan, dir, options, attempt).await?;
        if options.new_cluster.is_none() && !options.standby {
            // Only data that keeps its cluster ID and begins a timeline can replace the old cluster, and so be a recovery.
            let recovery = Recovery { began_us, ..Recovery::of_restore(&plan, &restored, env.clock.wall().0) };
            record::leave(env, dir, recovery).await;
        }
        Ok((plan, restored))
    })
}

/// Repeats an attempt with other objects, as long as it finds one unusable.
async fn with_fallback<'a, T>(
    repository: &Repository,
    plan: &RestorePlan,
    dir: &Path,
    options: &RestoreOptions,
    attempt: impl Fn(RestorePlan) -> BoxFuture<'a, Result<T>>,
) -> Result<Followed<T>> {
    let mut plan = plan.clone();
    let mut unusable = Vec::new();
    loop {
        let error = match attempt(plan.clone()).await {
            Ok(restored) => return Ok(Followed { plan, restored }),
            Err(e) if options.stop.is_cancelled() => return Err(e),
            Err(e) => remote::naming_table(e, &plan.base.tables),
        };
        let replanning = async {
            // The engine finds damaged blocks, too, in the parts of tables that an instant restore or one of a prefix reads.
            if let Some(table @ ObjectName::Table(_)) = error.unusable_object().filter(|_| !error.is_frozen()) {
                repository.access().await?.report_damage(table).await;
            }
            plan.avoiding(repository, error, &mut unusable).await
        };
        plan = unless_stopped(options, dir, replanning).await?;
    }
}

/// Executes `plan` and creates the directory `dir`, which must not exist or must be empty.
///
/// After an error, no node can open `dir`. The next attempt continues with the tables that were verified, and with the
/// records that were replayed and flushed.
///
/// # Errors
/// `Directory` if a directory is in the way, if the disk is too small, or after a request to stop; `Damaged` or
/// `Unverified` if the repository does not match the plan; or an error of the store or the engine.
pub fn execute<'a>(
    repository: &'a Repository,
    plan: &'a RestorePlan,
    dir: &'a Path,
    options: &'a RestoreOptions,
) -> BoxFuture<'a, Result<RestoreResult>> {
    Box::pin(with_pin(repository, plan, dir, options, move |access, instant| async move {
        build(repository, access, plan, dir, &RestoreOptions { instant, ..options.clone() }).await
    }))
}

/// Keeps prunes from deleting objects while `build` runs. Tells `build` whether the restore can be an instant one.
async fn with_pin<T, F: Future<Output = Result<T>>>(
    repository: &Repository,
    plan: &RestorePlan,
    dir: &Path,
    options: &RestoreOptions,
    build: impl FnOnce(Access, bool) -> F,
) -> Result<T> {
    let is_past = repository.as_of().is_some();
    if is_past && (options.instant || options.standby) {
        let what = "a node reads the repository as it is now; copy the earlier state to a new URL first".to_owned();
        return Err(Error::Option { name: "restore", what });
    }
    let read_only = options.read_only || is_past;
    let connect = async {
        repository.verify_owner(Some(plan.cluster)).await?;
        let access = repository.access().await?;
        Ok((access, if read_only { None } else { Some(repository.pin_at_once("a restore is running").await) }))
    };
    let (access, pin) = unless_stopped(options, dir, connect).await?;
    // Without permission to write, the restore continues. If a prune then deletes an object, the restore fails.
    if let Some(Err(e)) = &pin {
        tracing::warn!(error = %e, "nothing keeps old backups from being deleted during this restore");
    }
    // Its restore point would have to wait for the prune, which may have died with the cluster.
    let mut instant = options.instant;
    if instant
        && let Some(Ok(pin)) = &pin
        && let Ok(Some(_)) = unless_stopped(options, dir, pin.prune()).await
    {
        (options.warn)("a prune is running or has just died, so this restore is not instant: it downloads all tables");
        instant = false;
    }
    let restored = Box::pin(build(access, instant)).await;
    if let Some(Ok(pin)) = pin {
        let patience = async {
            options.stop.cancelled().await;
            tokio::time::sleep(RELEASE_AFTER_STOP).await;
        };
        tokio::select! {
            () = pin.release() => {}
            () = patience => {}
        }
    }
    restored
}

async fn unless_stopped<T>(options: &RestoreOptions, dir: &Path, work: impl Future<Output = Result<T>>) -> Result<T> {
    options.stop.run_until_cancelled(work).await.unwrap_or_else(|| {
        let what = "is not complete, because the restore was stopped; the next one continues it".to_owned();
        Err(Error::Directory { path: dir.display().to_string(), what })
    })
}

async fn build(
    repository: &Repository,
    access: Access,
    plan: &RestorePlan,
    dir: &Path,
    options: &RestoreOptions,
) -> Result<RestoreResult> {
    let env = repository.env();
    let started = env.clock.monotonic();
    let destination = destination_for(repository, plan, dir, options).await?;
    let restore = Restore::new(repository, &access, plan, dir, &destination, options);
    let point = (options.instant && !plan.base.is_empty()).then(|| remote::point_name(env.rng.next_u64()));
    let prepare = restore.prepare(point.as_deref(), destination.has_replay);
    let Prepared { env: store_env, start } = unless_stopped(options, dir, prepare).await?;
    let log_bytes: u64 = start.slices.iter().map(|p| p.bytes).sum();
    let fetched = env.clock.monotonic();
    let Replayed { store, records } = restore.replay_all(store_env, start).await?;
    let replayed = env.clock.monotonic();
    let cluster = options.new_cluster.unwrap_or(plan.cluster);
    // The new timeline keeps later writes apart from those that the old cluster has made after the target [I11]. Its lowest bit is
    // set, because timeline 0 stands for "no parent".
    let timeline = if options.standby { plan.landing_timeline } else { TimelineId(env.rng.next_u64() | 1) };
    if let Some(point) = &point {
        // Replayed records can need much more space than their compressed objects.
        restore.check_space(&[]).await?;
        keep_tables(repository, point, plan).await;
    }
    let ends = restore.finish(store, Identity { cluster, timeline }, destination).await;
    if let (Err(_), Some(point)) = (&ends, &point)
        && let Err(e) = repository.remove_restore_point(point).await
    {
        tracing::debug!(error = %e, "cannot remove the restore point of a failed restore");
    }
    let Junction { last, first } = ends?;
    (options.progress)(RestorePhase::Finish, 1, 1);
    let finished = env.clock.monotonic();
    let missing_bytes = plan.bytes_of(|t| !restore.reused.contains(&t.id));
    let remote_bytes = if options.instant { missing_bytes } else { 0 };
    Ok(RestoreResult {
        cluster,
        lsn: last.lsn,
        ts: last.ts,
        epoch: last.epoch,
        timeline,
        first_lsn: first.lsn,
        records,
        bytes: missing_bytes - remote_bytes + plan.base.manifest.bytes + log_bytes,
        remote_bytes,
        fetch: fetched.saturating_sub(started),
        replay: replayed.saturating_sub(fetched),
        finish: finished.saturating_sub(replayed),
    })
}

/// Keeps the base backup in the repository until the node has fetched its tables. Several nodes may restore the same one,
/// so each needs its own restore point.
async fn keep_tables(repository: &Repository, restore_point: &str, plan: &RestorePlan) {
    if let Err(e) = repository.create_restore_point(restore_point, plan.base.id).await {
        tracing::warn!(error = %e, "nothing keeps the tables of this node from being deleted until it has fetched them");
    }
}

struct Restore<'a> {
    repository: &'a Repository,
    access: &'a Access,
    env: &'a Env,
    plan: &'a RestorePlan,
    /// The directory that the user has named.
    dir: &'a Path,
    work: PathBuf,
    /// Tables that are in the working directory already.
    reused: BTreeSet<TableId>,
    options: &'a RestoreOptions,
}

/// What the replay needs.
struct Prepared {
    /// The environment in which the engine can read the tables.
    env: Env,
    start: ReplayStart,
}

/// Locks and prepares the working directory. Hold it until the end: two restores must not write there.
async fn destination_for(
    repository: &Repository,
    plan: &RestorePlan,
    dir: &Path,
    options: &RestoreOptions,
) -> Result<Destination> {
    let tables = if options.instant { Vec::new() } else { plan.base.tables.clone() };
    let origin = format!("{} {}\n", plan.base.id, if options.instant { "instant" } else { "full" });
    let fs = Arc::clone(&repository.env().fs);
    let dir = dir.to_owned();
    blocking(move || Destination::prepare(&*fs, &dir, &tables, &origin)).await
}

impl<'a> Restore<'a> {
    fn new(
        repository: &'a Repository,
        access: &'a Access,
        plan: &'a RestorePlan,
        dir: &'a Path,
        destination: &Destination,
        options: &'a RestoreOptions,
    ) -> Self {
        let env = repository.env();
        let work = destination.work.clone();
        let reused = destination.reused.clone();
        Self { repository, access, env, plan, dir, work, reused, options }
    }

    /// Does everything before the replay. An instant restore has a restore point.
    async fn prepare(&self, restore_point: Option<&str>, has_replay: bool) -> Result<Prepared> {
        let env = match restore_point {
            Some(point) => self.list_tables(point).await?,
            None => self.env.clone(),
        };
        let base = &self.plan.base;
        let manifest = if base.is_empty() { None } else { Some(fetch_manifest(self.access, base).await?.to_vec()) };
        let mut start = ReplayStart::at_base(self.plan, manifest);
        if has_replay {
            start = self.resume(&env).await?.unwrap_or(start);
        }
        // Check the space first, so that a small disk fails the restore before the long download.
        self.check_space(&start.slices).await?;
        if restore_point.is_none() {
            self.fetch_tables(&base.tables, &self.fetch_progress(base.tables.iter().copied())).await?;
        }
        Ok(Prepared { env, start })
    }

    /// Leaves the tables in the repository. Returns the environment in which the engine can read them.
    async fn list_tables(&self, restore_point: &str) -> Result<Env> {
        let tables = &self.plan.base.tables;
        let remote = remote::create(self.repository, self.env, &self.work, tables, restore_point).await?;
        Ok(Env { fs: Arc::new(remote), ..self.env.clone() })
    }

    /// Begins to report the download of these tables. Returns the function that counts further bytes.
    fn fetch_progress(&self, tables: impl Iterator<Item = TableRef>) -> impl Fn(u64) + Sync {
        let add =
            |(all, reused), t: TableRef| (all + t.bytes, reused + t.bytes * u64::from(self.reused.contains(&t.id)));
        let (total, reused) = tables.fold((0, 0), add);
        let done = AtomicU64::new(0);
        let advance = move |bytes: u64| {
            (self.options.progress)(RestorePhase::Fetch, done.fetch_add(bytes, Ordering::Relaxed) + bytes, total);
        };
        advance(reused);
        advance
    }

    async fn fetch_tables(&self, tables: &[TableRef], advance: &(impl Fn(u64) + Sync)) -> Result<()> {
        let fetch = |t: &TableRef| {
            let t = *t;
            async move { self.fetch_table(&t, advance).await }
        };
        let fetches: Vec<_> = tables.iter().filter(|t| !self.reused.contains(&t.id)).map(fetch).collect();
        stream::iter(fetches).buffer_unordered(TABLES_MAX).try_collect::<()>().await?;
        let fs = Arc::clone(&self.env.fs);
        let dir = self.work.join("tables");
        blocking(move || fs.sync_dir(&dir).map_err(Error::not_synced(&dir))).await
    }

    async fn replay_all(&self, env: Env, start: ReplayStart) -> Result<Replayed<Builder>> {
        let work = self.work.clone();
        let engine = self.options.engine.clone();
        let continues = start.records > 0;
        let create = move |manifest: Option<&[u8]>| {
            // If the replay continues, the engine installs the same manifest again.
            if continues {
                remove_manifest(&*env.fs, &work)?;
            }
            Ok(Builder::create(env, &work, &engine, manifest)?)
        };
        self.replay(start, create).await
    }

    /// Starts the new timeline, unless this is a standby, and completes the directory.
    async fn finish(&self, store: Builder, identity: Identity, destination: Destination) -> Result<Junction> {
        let is_standby = self.options.standby;
        let parent = self.plan.landing_timeline;
        let epoch = self.plan.next_epoch;
        let used = self.plan.used_lsn;
        let fs = Arc::clone(&self.env.fs);
        let work = self.work.clone();
        let inspect = Arc::clone(&self.options.inspect);
        blocking(move || {
            inspect(&store);
            let ends = if is_standby {
                let last = store.position();
                write_atomic(&*fs, &work, STANDBY, NEW_STANDBY)?;
                store.finish_seed(identity)?;
                // A standby stays on its timeline, so no record begins a new one.
                Junction { last, first: last }
            } else {
                store.finish(identity, parent, epoch, used)?
            };
            destination.complete(&*fs)?;
            Ok(ends)
        })
        .await
    }

    /// Downloads a table. It gets its final name when it is verified and synced.
    async fn fetch_table(&self, t: &TableRef, advance: &(impl Fn(u64) + Sync)) -> Result<()> {
        let _admitted = self.access.transfers().downloads.admit_table(t.bytes).await;
        let path = table_path(&self.work, t.id.0);
        let fs = Arc::clone(&self.env.fs);
        let part = with_suffix(&path, PART);
        download_table(self.access, Arc::clone(&fs), (&part, SyncPolicy::AtEnd), t.blake3, t.bytes, advance).await?;
        blocking(move || fs.rename(&part, &path).map_err(Error::io("rename to", &path))).await
    }
}
