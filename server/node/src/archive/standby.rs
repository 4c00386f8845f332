//! A standby follows the archive of a cluster, without a link to its nodes, until an operator promotes it.
//!
//! While its data directory contains the file `STANDBY`, the node takes part in no election and never writes to the log
//! itself. The promotion starts a new timeline, removes the file and restarts the process as an ordinary node. Until then,
//! the file names the new timeline, its first LSN and its cluster, so that the next start can finish an interrupted
//! promotion. A new standby answers no reads before it has caught up once; the file says whether it has.
//!
//! An exercise gives the new timeline a cluster ID of its own. So it never writes to the repository, which belongs to the
//! cluster that the standby followed.

mod successor;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use mainstay_backup::evidence::recovery::{FailureTime, Recovery, RecoveryMethod};
use mainstay_backup::owner::ExpectedWrites;
use mainstay_backup::owner::succession::QUIET_TIME;
use mainstay_backup::restore::RestorePhase;
use mainstay_backup::restore::destination::is_unfinished;
use mainstay_backup::restore::follow::{ArchiveTail, NEW_STANDBY, STANDBY, plan_seed};
use mainstay_backup::timers::scaled;
use mainstay_backup::{Repository, RestoreOptions, Target, plan, restore};
use mainstay_engine::batch::Keyspace;
use mainstay_engine::fs::{read_file, write_atomic};
use mainstay_engine::limits::{TIMELINE_LSN_JUMP, first_lsn_of_timeline, records_between};
use mainstay_engine::record::TimelineStart;
use mainstay_engine::store::{Identity, Store, final_if_sync};
use mainstay_engine::{ClusterId, Env, Epoch, Error, Lsn, Position, TimelineId};
use mainstay_proto::v1;
use mainstay_replication::driver::Driver;
use mainstay_status::format::plural::counted;
use mainstay_tasks::{blocking, spawn_blocking};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::leave_record;
use super::promotion::{PROMOTION_TIMEOUT, UsedLsn, used_lsn};
use super::settings::StoredSettings;
use crate::config::Config;
use crate::directory;
use crate::events::{EventLog, Kind};
use crate::host::Host;
use crate::service::system_keys::SystemKey;
use crate::service::{Code, Failure, RetryClass, Service};

/// Time between two checks for new records in the archive.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time between two checks while they fail. Such checks need more requests, and may fail for weeks.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(10);

/// A standby that had everything this recently is not reported as catching up.
const CURRENT_FOR: Duration = Duration::from_secs(10);

/// Bytes of records after which the standby waits until they are applied.
const UNAPPLIED_BYTES_MAX: usize = 4 << 20;

/// Maximum time that a promotion waits for the data to be open.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of the file `STANDBY`.
const MARKER_BYTES_MAX: u64 = 128;

/// A node that follows the archive of another cluster until it is promoted. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Standby {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    env: Env,
    events: EventLog,
    repository: Repository,
    marker: PathBuf,
    /// The timeline that the operator has named.
    named: Option<TimelineId>,
    /// The longest time in which the archive of a running cluster does not grow.
    silent_max: Duration,
    /// Held while records are appended, so that none follows the promotion.
    appending: tokio::sync::Mutex<()>,
    progress: Mutex<Progress>,
    /// Set when the process must restart.
    has_ended: watch::Sender<bool>,
    /// Whether the standby was promoted to replace the cluster, and not as an exercise.
    has_taken_over: AtomicBool,
    /// Set before the event that reports the promotion, which the hook must not get after an exercise.
    is_exercise: AtomicBool,
    /// Whether the node restarts to set its data aside, and not because of a promotion.
    is_leaving: AtomicBool,
    /// Free space that a new standby needs beside its tables, in bytes.
    spare_bytes: u64,
}

#[derive(Clone, Debug, Default)]
struct Progress {
    /// The last moment at which the node had everything that was archived.
    current_at: Option<Instant>,
    /// The last record that this process has seen in the archive since `current_at`.
    archive_end: Lsn,
    /// Number of promotions that wait for the rest of the archive.
    promotions: usize,
    /// For how long the archive had not grown at `current_at`.
    silent: Option<Duration>,
    /// Whether the release of the cluster writes to the archive while it is idle.
    writes_while_idle: bool,
    error: Option<String>,
    /// Whether `error` says that the cluster continues on a new timeline.
    is_superseded: bool,
    /// The settings of the cluster at the promotion.
    settings: Option<StoredSettings>,
}

/// The result of the promotion of a standby.
#[derive(Debug)]
pub struct Promoted {
    /// The epoch in which the node will lead.
    pub epoch: Epoch,
    /// What the promotion could not make sure of.
    pub warnings: Vec<String>,
}

impl Standby {
    /// Whether this node is a standby that has no data yet.
    ///
    /// # Errors
    /// The data directory cannot be used.
    pub(crate) fn needs_seed(config: &Config, env: &Env) -> anyhow::Result<bool> {
        let dir = &config.data;
        let is_incomplete = is_unfinished(&*env.fs, dir) || successor::is_ordered_aside(env, dir);
        Ok(config.standby && (is_incomplete || !directory::has_node(env, dir)?))
    }

    /// Prepares the data directory of a standby. Restores it from the newest base backup if it is empty, and writes what it is
    /// doing to `step`. Returns `None` for an ordinary node, which includes a promoted standby.
    ///
    /// # Errors
    /// The repository cannot be restored, or the directory belongs to a standby and the node is not started as one.
    pub(super) async fn open(
        config: &Config,
        Host { env, events, .. }: &Host,
        repository: Option<&Repository>,
        step: &watch::Sender<String>,
    ) -> anyhow::Result<Option<Self>> {
        let marker = config.data.join(STANDBY);
        let is_standby = || env.fs.exists(&marker).with_context(|| format!("cannot look for {}", marker.display()));
        if !config.standby {
            // Check the directory first: its errors say what to do.
            if directory::has_node(env, &config.data)? && is_standby()? {
                bail!(
                    "{} contains a standby; start it with --standby, and make it a primary with `mainstay cluster promote`",
                    config.data.display()
                );
            }
            return Ok(None);
        }
        let repository = repository.context("a standby needs a repository")?.clone();
        successor::set_aside_if_ordered(env, &config.data)?;
        let archive_end =
            if Self::needs_seed(config, env)? { seed(config, &repository, step).await? } else { Lsn::ZERO };
        if !is_standby()? {
            tracing::warn!(
                "{} is not a standby, so this is an ordinary node. That is right after a promotion. A new standby needs an empty \
                 directory",
                config.data.display()
            );
            return Ok(None);
        }
        let appending = tokio::sync::Mutex::default();
        let progress = Mutex::new(Progress { archive_end, ..Progress::default() });
        let has_ended = watch::Sender::new(false);
        let named = config.timeline;
        let inner = Inner {
            env: env.clone(),
            events: events.clone(),
            repository,
            marker,
            named,
            silent_max: scaled(QUIET_TIME) + Duration::from_millis(config.archive_interval_ms),
            appending,
            progress,
            has_ended,
            has_taken_over: false.into(),
            is_exercise: false.into(),
            is_leaving: false.into(),
            spare_bytes: config.segment_bytes.saturating_add(config.disk_reserve),
        };
        Ok(Some(Self { inner: Arc::new(inner) }))
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.inner.progress.lock()
    }

    /// The newest settings of the cluster that this standby has replaced, if they could be read.
    pub(crate) fn old_settings(&self) -> Option<StoredSettings> {
        self.progress().settings.clone()
    }

    pub(crate) fn is_exercise(&self) -> bool {
        self.inner.is_exercise.load(Ordering::Relaxed)
    }

    /// Waits until the node is promoted, or must set its data aside. Returns whether this node replaces the cluster.
    pub(crate) async fn ended(&self) -> bool {
        // The sender is never dropped before this.
        let _ = self.inner.has_ended.subscribe().wait_for(|p| *p).await;
        self.inner.has_taken_over.load(Ordering::Relaxed)
    }

    /// Appends what the cluster archives, until `stop` is canceled.
    pub(super) async fn follow_archive(&self, driver: &Driver, service: &Service, stop: CancellationToken) {
        tokio::select! {
            () = self.follow(driver, service) => {}
            () = stop.cancelled() => {}
        }
    }

    async fn follow(&self, driver: &Driver, service: &Service) {
        let mut ready = driver.ready();
        let _ = ready.wait_for(|r| *r).await;
        let Some(store) = driver.store() else { return };
        if matches!(self.started_timeline(store), Ok(Some(_))) {
            tracing::info!("finishing an interrupted promotion");
            if let Err(error) = self.take_over(Arc::clone(store), false, None).await {
                tracing::error!(%error, "cannot finish the promotion");
                self.progress().error = Some(error.to_string());
            }
            return;
        }
        let mut is_new = self.read_marker().ok().is_none_or(|marker| marker == NEW_STANDBY);
        if until_applied(store).await.is_err() {
            return;
        }
        service.refuse_stale_reads(is_new);
        let mut tail = self.tail(store);
        let mut pause = POLL_INTERVAL;
        while !*self.inner.has_ended.borrow() {
            let before = store.log().last().lsn;
            let followed = async {
                let _appending = self.inner.appending.lock().await;
                self.catch_up(&mut tail, store).await?;
                if is_new {
                    let this = self.clone();
                    let store = Arc::clone(store);
                    spawn_blocking(move || this.remember_caught_up(&store)).await??;
                    is_new = false;
                    service.refuse_stale_reads(false);
                }
                self.note_current(store, tail.listed_at(), store.log().last().lsn > before).await;
                anyhow::Ok(())
            };
            let followed = followed.await;
            let cause = followed.as_ref().err().and_then(anyhow::Error::downcast_ref);
            self.progress().is_superseded = matches!(cause, Some(mainstay_backup::Error::Superseded { .. }));
            let error = followed.err().map(|e| e.to_string());
            if let Some(error) = &error {
                tracing::debug!(%error, "cannot follow the archive");
            }
            let is_stuck = error.is_some() && store.log().last().lsn == before;
            self.progress().error = error;
            tokio::time::sleep(if is_stuck { pause } else { POLL_INTERVAL }).await;
            pause = if is_stuck { (pause * 2).min(RETRY_PAUSE_MAX) } else { POLL_INTERVAL };
        }
    }

    fn read_marker(&self) -> mainstay_engine::Result<Vec<u8>> {
        let marker = &self.inner.marker;
        read_file(&*self.inner.env.fs, marker, MARKER_BYTES_MAX).map_err(|e| Error::io("read", marker, e))
    }

    /// Makes a restart remember that this standby has caught up, unless a promotion has begun.
    fn remember_caught_up(&self, store: &Store) -> mainstay_engine::Result<()> {
        let env = &self.inner.env;
        store.log().sync_to(store.log().last().lsn)?;
        if self.read_marker()? == NEW_STANDBY {
            write_atomic(&*env.fs, store.dir(), STANDBY, b"").map_err(|e| final_if_sync(env, e.into()))?;
        }
        Ok(())
    }

    /// Notes that this node has everything that was archived at `listed_at`.
    async fn note_current(&self, store: &Arc<Store>, listed_at: Instant, has_grown: bool) {
        // The release that began to store the settings also began to write while it is idle.
        let data = Arc::clone(store);
        let settings = spawn_blocking(move || data.get(Keyspace::SYSTEM, &[SystemKey::BackupSettings as u8]));
        let shows_life = !matches!(settings.await, Ok(Ok(None)));
        let mut progress = self.progress();
        progress.silent = Some(match progress.current_at.zip(progress.silent) {
            Some(_) if has_grown => Duration::ZERO,
            Some((at, silent)) => silent + listed_at.duration_since(at),
            // Only this compares the clocks of two machines, and the next record corrects it.
            None => Duration::from_micros(self.inner.env.clock.wall().0.saturating_sub(store.log().last().ts.0)),
        });
        progress.current_at = Some(listed_at);
        progress.writes_while_idle = shows_life;
    }

    fn tail(&self, store: &Store) -> ArchiveTail {
        let identity = store.identity();
        let tail = ArchiveTail::new(self.inner.repository.clone(), identity.cluster, identity.timeline);
        if self.inner.named == Some(identity.timeline) { tail.named() } else { tail }
    }

    /// Appends and applies everything in the archive.
    async fn catch_up(&self, tail: &mut ArchiveTail, store: &Arc<Store>) -> anyhow::Result<()> {
        let mut unapplied = 0;
        loop {
            let records = tail.next(store.log().last().lsn).await;
            {
                let mut progress = self.progress();
                progress.archive_end = progress.archive_end.max(tail.listed_end());
            }
            let records = records?;
            if records.is_empty() {
                until_applied(store).await?;
                // A new epoch may have cut off records that were listed.
                self.progress().archive_end = Lsn::ZERO;
                return Ok(());
            }
            unapplied += records.len();
            let to = Arc::clone(store);
            let appended = spawn_blocking(move || {
                // Everything in the archive is committed [I2].
                to.append_replicated(&records).inspect(|last| to.set_committed(last.lsn))
            });
            appended.await?.map_err(|e| match e {
                Error::Record(e) => anyhow!(
                    "the archive does not continue the log of this standby ({e}); start it with an empty data directory"
                ),
                e => e.into(),
            })?;
            // The rest of this attempt may take long, and the error of the last one no longer applies.
            self.progress().error = None;
            if unapplied >= UNAPPLIED_BYTES_MAX {
                until_applied(store).await?;
                unapplied = 0;
            }
        }
    }

    /// Applies the rest of the archive before a promotion. Relies on nothing that was read from the repository before.
    async fn finish_following(&self, store: &Arc<Store>) -> Result<(), Failure> {
        let error = loop {
            let before = store.log().last().lsn;
            match self.catch_up(&mut self.tail(store), store).await {
                Ok(()) if store.log().last().lsn == before => return Ok(()),
                Ok(()) => {}
                Err(error) => break error,
            }
        };
        let lacking = records_between(store.log().last().lsn.0, self.progress().archive_end.0);
        let text = if !is_unreachable(&error) {
            format!(
                "this standby was not promoted, because it may lack archived writes: {error}. `mainstay restore --to-latest` \
                 creates a node that has them, unless the archive itself is incomplete"
            )
        } else if lacking > 0 {
            format!(
                "this standby was not promoted, because it cannot read {} that it lacks: {error}. Try \
                 again when the repository is back. To give up these records, restart the standby and promote it again",
                counted(lacking, "archived record")
            )
        } else {
            tracing::warn!(%error, "promoting the standby without the end of the archive");
            return Ok(());
        };
        Err(Failure::new(Code::Refused, RetryClass::NotExecuted, text))
    }

    /// Ends following, and starts a new timeline after the last archived record. The process then restarts as an ordinary
    /// node. Returns the epoch that it will lead. As an exercise, the node becomes a cluster of its own.
    ///
    /// If the repository cannot be reached any more, the promotion goes on with the records that this node has, unless it
    /// has seen later ones in the archive.
    ///
    /// # Errors
    /// The node has no data yet, the archive has records that it cannot append, or the new timeline cannot be written. The
    /// promotion can be repeated then.
    pub async fn promote(
        &self,
        driver: &Driver,
        is_exercise: bool,
        failed_at: Option<FailureTime>,
    ) -> Result<Promoted, Failure> {
        // Opening the data takes a moment after a start.
        let mut ready = driver.ready();
        let _ = tokio::time::timeout(OPEN_TIMEOUT, ready.wait_for(|r| *r)).await;
        let store = driver
            .store()
            .cloned()
            .ok_or_else(|| Failure::not_ready("this standby has no data yet; try again shortly"))?;
        // The promotion must not stop halfway if the client does not wait for its end.
        let this = self.clone();
        let promoting = mainstay_tasks::spawn(async move {
            this.progress().promotions += 1;
            let promoted = this.take_over(store, is_exercise, failed_at).await;
            this.progress().promotions -= 1;
            promoted
        });
        promoting.await.unwrap_or_else(|e| {
            let text = format!("the promotion ended unexpectedly: {e}; `mainstay status` shows the role of this node");
            Err(Failure::new(Code::Stopped, RetryClass::Indeterminate, text))
        })
    }

    async fn take_over(
        &self,
        store: Arc<Store>,
        is_exercise: bool,
        failed_at: Option<FailureTime>,
    ) -> Result<Promoted, Failure> {
        let began_us = self.inner.env.clock.wall().0;
        let _appending = self.inner.appending.lock().await;
        if self.inner.is_leaving.load(Ordering::Relaxed) {
            return Err(Failure::not_ready("this standby is restarting to follow a new timeline; try again shortly"));
        }
        if *self.inner.has_ended.borrow() {
            // An earlier request has done this, and the process is about to restart.
            return Ok(Promoted { epoch: store.log().last().epoch.next(), warnings: Vec::new() });
        }
        if self.started_timeline(&store)?.is_none() {
            self.finish_following(&store).await?;
        }
        // An interrupted promotion may have been an exercise.
        let takes_over = !is_exercise && self.started_timeline(&store)?.is_none();
        if takes_over {
            let settings = tokio::time::timeout(PROMOTION_TIMEOUT, StoredSettings::of(&store)).await;
            self.progress().settings = settings.ok().flatten();
            let source = self.inner.repository.url().to_owned();
            leave_record(
                &store,
                Recovery {
                    method: RecoveryMethod::Standby,
                    keeps: Some(ExpectedWrites::All),
                    source,
                    began_us,
                    ..Recovery::default().with_failure(failed_at)
                },
            )
            .await;
        }
        let this = self.clone();
        let UsedLsn { highest: used, mut warnings } = used_lsn(vec![self.inner.repository.clone()]).await;
        warnings.retain(|_| !is_exercise);
        warnings.iter().for_each(|text| tracing::warn!("{text}"));
        let last = mainstay_status::format::time::utc(store.log().last().ts.0);
        let epoch = blocking(move || this.begin_timeline(&store, is_exercise, used)).await?;
        let text = if is_exercise {
            "promoted the standby as an exercise; it is a cluster of its own now".to_owned()
        } else {
            format!("promoted the standby; it has the writes up to {last}, and later ones are missing")
        };
        self.inner.is_exercise.store(is_exercise, Ordering::Relaxed);
        self.inner.events.emit(Kind::PromotedWithLoss, text);
        self.inner.has_taken_over.store(takes_over, Ordering::Relaxed);
        self.inner.has_ended.send_replace(true);
        Ok(Promoted { epoch: epoch.next(), warnings })
    }

    /// Returns the cluster and the timeline with which the log ends, if a promotion has started it and was interrupted.
    fn started_timeline(&self, store: &Store) -> mainstay_engine::Result<Option<Identity>> {
        let bytes = self.read_marker()?;
        let last = store.log().last().lsn;
        let text = String::from_utf8_lossy(&bytes);
        let mut words = text.split(' ');
        let timeline = words.next().and_then(|word| u64::from_str_radix(word, 16).ok());
        let is_last = words.next().is_some_and(|first| first.parse() == Ok(last.0));
        let cluster = match words.next() {
            Some(word) => u128::from_str_radix(word, 16).ok().map(ClusterId),
            // The first release knew no exercises.
            None => Some(store.identity().cluster),
        };
        let (Some(timeline), Some(cluster)) = (timeline, cluster) else { return Ok(None) };
        Ok(is_last.then_some(Identity { cluster, timeline: TimelineId(timeline) }))
    }

    /// Starts a new timeline above the LSNs up to `used`, or finishes the start of one.
    fn begin_timeline(&self, store: &Store, is_exercise: bool, used: Lsn) -> mainstay_engine::Result<Epoch> {
        let env = &self.inner.env;
        let marker = &self.inner.marker;
        let identity = match self.started_timeline(store)? {
            Some(identity) => identity,
            None => {
                let old = store.identity();
                let last = store.log().last();
                let new = Identity::random(env);
                let cluster = if is_exercise { new.cluster } else { old.cluster };
                let timeline = TimelineId(new.timeline.0 | 1);
                // The old region may be promoted as well, with one jump, and without seeing this timeline.
                let old_region = Lsn(last.lsn.0.saturating_add(TIMELINE_LSN_JUMP));
                let first = first_lsn_of_timeline(last.lsn, used.max(old_region));
                // Earlier releases can finish a promotion if there is no third word.
                let separate = if is_exercise { format!(" {cluster}") } else { String::new() };
                write_atomic(&*env.fs, store.dir(), STANDBY, format!("{timeline} {first}{separate}").as_bytes())
                    .map_err(|e| final_if_sync(env, e.into()))?;
                let start = TimelineStart { cluster, timeline, parent: old.timeline, fork: last.lsn };
                store.append_timeline_start(last.epoch.next(), start, first)?;
                Identity { cluster, timeline }
            }
        };
        let Position { lsn: first, epoch, .. } = store.log().last();
        // The directory must not name a timeline that its log does not contain.
        store.log().sync_to(first)?;
        identity.write(env, store.dir()).map_err(|e| final_if_sync(env, e))?;
        env.fs.remove_file(marker).map_err(|e| Error::io("remove", marker, e))?;
        let dir = store.dir();
        env.fs.sync_dir(dir).map_err(|e| final_if_sync(env, Error::failed_sync(dir, e)))?;
        tracing::info!(timeline = %identity.timeline, first = first.0, "promoted; restarting as a primary");
        Ok(epoch)
    }

    /// Returns what the standby is doing, or `None` while it keeps up with the archive.
    pub(crate) fn activity(&self, applied: Lsn) -> Option<String> {
        let progress = self.progress();
        if progress.promotions == 0 && progress.current_at.is_some_and(|at| at.elapsed() <= CURRENT_FOR) {
            return None;
        }
        let what = match records_between(applied.0, progress.archive_end.0) {
            _ if progress.error.is_some() => "cannot follow the archive; `mainstay status` says why".to_owned(),
            0 => "looking for the end of the archive".to_owned(),
            left => format!("catching up with the archive: {} left", counted(left, "record")),
        };
        Some(if progress.promotions > 0 { format!("{what}; a promotion is waiting") } else { what })
    }

    pub(crate) fn status(&self) -> v1::StandbyStatus {
        let progress = self.progress().clone();
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        v1::StandbyStatus {
            repository: self.inner.repository.url().to_owned(),
            lag_ms: progress.current_at.map(|at| ms(at.elapsed())),
            silent_ms: progress.silent.map(ms),
            silent_max_ms: progress.writes_while_idle.then(|| ms(self.inner.silent_max)),
            is_superseded: progress.is_superseded && progress.error.is_some(),
            last_error: progress.error.unwrap_or_default(),
            can_exercise: true,
        }
    }
}

/// Restores the newest base backup, without its tables and without the log after it. The standby fetches both while its ports
/// are open, and keeps what it has fetched if it stops. Returns where the archive ends.
async fn seed(config: &Config, repository: &Repository, step: &watch::Sender<String>) -> anyhow::Result<Lsn> {
    step.send_replace("looking for the newest base backup in the repository".to_owned());
    let whole = plan(repository, Target::Latest, config.timeline).await?;
    let archive_end = whole.landing_lsn;
    let plan = plan_seed(repository, whole).await?;
    step.send_replace("restoring the newest base backup".to_owned());
    let step = step.clone();
    let progress = Arc::new(move |phase: RestorePhase, done: u64, total: u64| {
        if phase == RestorePhase::Replay {
            step.send_replace(format!(
                "replaying the log of earlier timelines: {done} of {}",
                counted(total, "record")
            ));
        }
    });
    let engine = config.engine_options();
    let options = RestoreOptions { instant: true, standby: true, engine, progress, ..RestoreOptions::default() };
    let (_, restored) = restore(repository, &plan, &config.data, &options).await?;
    tracing::info!(lsn = restored.lsn.0, "created a standby");
    Ok(archive_end)
}

/// Marks the whole log as committed, and waits until it is applied.
async fn until_applied(store: &Store) -> anyhow::Result<()> {
    // After a crash, the log may end with records that are not marked as committed. They came from the archive, too.
    let last = store.log().last().lsn;
    store.set_committed(last);
    store.applied().reached(last).await.map(drop).map_err(|_| anyhow!("the node is stopping"))
}

/// Whether the repository could not be reached. Any other error shows that this node cannot append what is archived.
fn is_unreachable(error: &anyhow::Error) -> bool {
    use mainstay_backup::Error as E;
    match error.downcast_ref() {
        Some(E::NoRepository(_) | E::RepositoryGone(_)) => true,
        Some(e @ E::Store { .. }) => !e.is_not_found(),
        _ => false,
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "these tests use real files")]
mod tests {
    use mainstay_engine::Options;

    use super::*;

    #[test]
    fn an_interrupted_promotion_is_finished() {
        let root = tempfile::tempdir().unwrap();
        let env = Env::real();
        let data = root.path().join("data");
        let identity = Identity { cluster: ClusterId(1), timeline: TimelineId(1) };
        let store = Store::create(env.clone(), &data, &Options::default(), identity).unwrap();
        let marker = data.join(STANDBY);
        let inner = Inner {
            env: env.clone(),
            events: EventLog::default(),
            repository: Repository::open(&format!("file://{}", root.path().join("bucket").display())).unwrap(),
            marker: marker.clone(),
            named: None,
            silent_max: Duration::ZERO,
            appending: tokio::sync::Mutex::default(),
            progress: Mutex::default(),
            has_ended: watch::Sender::new(false),
            has_taken_over: false.into(),
            is_exercise: false.into(),
            is_leaving: false.into(),
            spare_bytes: 0,
        };
        let standby = Standby { inner: Arc::new(inner) };
        write_atomic(&*env.fs, &data, STANDBY, NEW_STANDBY).unwrap();
        assert_eq!(standby.started_timeline(&store).unwrap(), None);
        standby.begin_timeline(&store, true, Lsn::ZERO).unwrap();
        assert!(!env.fs.exists(&marker).unwrap());
        // As if the process had been killed before it removed the file.
        let last = store.log().last();
        let begun = Identity::read(&env, &data).unwrap().unwrap();
        assert!(begun.cluster != identity.cluster && begun.timeline != identity.timeline);
        let Identity { cluster, timeline } = begun;
        // The first release wrote no cluster, and never changed it.
        let old = Identity { cluster: identity.cluster, timeline };
        for (text, expected) in
            [(format!("{timeline} {} {cluster}", last.lsn), begun), (format!("{timeline} {}", last.lsn), old)]
        {
            write_atomic(&*env.fs, &data, STANDBY, text.as_bytes()).unwrap();
            assert_eq!(standby.started_timeline(&store).unwrap(), Some(expected));
            assert_eq!(standby.begin_timeline(&store, false, Lsn::ZERO).unwrap(), last.epoch);
            assert_eq!((store.log().last(), Identity::read(&env, &data).unwrap()), (last, Some(expected)));
            assert!(!env.fs.exists(&marker).unwrap());
        }
    }
}
