//! Takes base backups when they are due, and deletes those that the retention policy does not keep.
//!
//! Only the primary does this.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use mainstay_backup::restore::speed::measure;
use mainstay_backup::timers::scaled;
use mainstay_backup::upkeep::due::{CHECK_INTERVAL, Due, Facts, PRUNE_INTERVAL, PRUNE_RETRY_PAUSE, RETRY_PAUSE, due};
use mainstay_backup::upkeep::prune::{Pruned, prune};
use mainstay_backup::upload::archive::ArchiverState;
use mainstay_backup::{BaseInfo, Error, Repository, oldest_moment};
use mainstay_engine::limits::records_between;
use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Lsn, Options};
use mainstay_proto::v1::CreateBackupRequest;
use mainstay_replication::driver::{Driver, SCRATCH_DIR};
use mainstay_replication::rule::Member;
use mainstay_status::format::size::bytes;
use tokio::time::timeout;

use super::{Archive, Bases, Term};
use crate::events::{Kind, emit};

/// A replica with a larger lag does not take base backups.
const LAG_RECORDS_MAX: u64 = 10_000;
/// Maximum time without a message from a replica that takes a base backup.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(600);
/// Time between two measurements of the speed of a restore.
const MEASURE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Pause after a measurement that failed or was too small.
const MEASURE_RETRY_PAUSE: Duration = Duration::from_secs(600);
/// Memory for a measurement, in bytes.
const MEASURE_MEMORY: u64 = 64 << 20;
/// Time between two checks for the oldest moment that can be restored. A prune starts one, too.
const OLDEST_INTERVAL: Duration = Duration::from_secs(3600);

/// Returns the client address of the replica that has the most data, or `None` if none is connected and nearly current.
fn current_replica(driver: &Driver, committed: Lsn) -> Option<String> {
    let known = driver.peers();
    let configuration = driver.cluster().configuration.clone();
    let applied = |m: &Member| {
        let peer = known.get(&m.node).filter(|p| p.connected && m.part.has_data() && m.node != driver.me())?;
        (records_between(peer.applied.0, committed.0) <= LAG_RECORDS_MAX).then_some(peer.applied)
    };
    let members = configuration?.rule.members;
    let (_, newest) = members.iter().filter_map(|m| Some((applied(m)?, m))).max_by_key(|(applied, _)| *applied)?;
    Some(newest.client_addr.clone())
}

impl Archive {
    /// The objectives `recovery.rpo` and `recovery.rto` in milliseconds, or 0 if they are not set.
    #[must_use]
    pub fn objectives(&self) -> (u64, u64) {
        let ms = |time: Option<Duration>| time.map_or(0, |t| u64::try_from(t.as_millis()).unwrap_or(u64::MAX));
        (ms(self.settings().rpo), ms(self.settings().rto))
    }

    /// Returns the predicted time to download the newest base backup, and to replay the log after it up to `committed`.
    /// Returns `None` if that was not measured.
    #[must_use]
    pub fn prediction(&self, committed: Lsn) -> Option<(Duration, Duration)> {
        let (Bases::Newest(base), Some(speed)) = (self.bases(), *self.inner.speed.lock()) else { return None };
        let (download, replay) = speed.predict(base.bytes, records_between(base.lsn.0, committed.0));
        Some((download?, replay?))
    }

    /// The oldest moment that can be restored, or `None` if it is not known.
    #[must_use]
    pub fn oldest_moment(&self) -> Option<CommitTs> {
        *self.term()?.oldest.lock()
    }

    /// Takes base backups and deletes old ones, while this node is the primary.
    pub(super) async fn back_up(self, term: Arc<Term>, driver: Arc<Driver>, store: Arc<Store>, repository: Repository) {
        let mut measured = None;
        let mut prune_fails = false;
        let mut next_prune = Duration::ZERO;
        let mut next_oldest = Duration::ZERO;
        for note in self.notes() {
            tracing::warn!("{note}");
        }
        loop {
            let mut pause = CHECK_INTERVAL;
            if let Some(due) = self.due(&repository, &store).await {
                if self.take_base(&driver, &store, &repository, due).await {
                    next_prune = Duration::ZERO;
                } else if matches!(due, Due::Scheduled | Due::RecoveryTime) {
                    pause = scaled(RETRY_PAUSE);
                }
                if due == Due::Damage {
                    let _ = timeout(scaled(RETRY_PAUSE), self.until_damage_changes()).await;
                }
            }
            let now = store.env().clock.monotonic();
            let has_base = matches!(self.bases(), Bases::Newest(_));
            if self.settings().rto.is_some() && has_base {
                let is_predicted = self.prediction(store.committed().get()).is_some();
                let interval = if is_predicted { MEASURE_INTERVAL } else { MEASURE_RETRY_PAUSE };
                if measured.is_none_or(|at| now >= interval + at) {
                    measured = Some(now);
                    self.measure(&repository, &store).await;
                }
            }
            if let Some(keep) = self.settings().keep.filter(|_| has_base && now >= next_prune) {
                // A prune outlasts this term. If it were dropped, its pin would block base backups until it expires.
                let (pruning, own) = (repository.clone(), store.identity());
                let running = tokio::spawn(async move { prune(&pruning, Some(own), &keep, false).await });
                let Ok(pruned) = running.await else { return };
                next_prune = now + scaled(if pruned.is_ok() { PRUNE_INTERVAL } else { PRUNE_RETRY_PAUSE });
                report_prune(pruned, &mut prune_fails);
                next_oldest = Duration::ZERO;
            }
            if has_base
                && now >= next_oldest
                && let Ok(oldest) = oldest_moment(&repository, store.identity().timeline).await
            {
                *term.oldest.lock() = oldest;
                next_oldest = now + OLDEST_INTERVAL;
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Measures how fast this node restores a part of the newest backup.
    async fn measure(&self, repository: &Repository, store: &Store) {
        let env = store.env().clone();
        let timeline = store.identity().timeline;
        // The node empties this directory when it starts.
        let dir = store.dir().join(SCRATCH_DIR).join(format!("speed-{:016x}", env.rng.next_u64()));
        match measure(repository, timeline, &dir, &Options::with_memory_limit(MEASURE_MEMORY)).await {
            Ok(speed) => {
                tracing::info!(?speed, "measured how fast a part of the newest backup is restored");
                *self.inner.speed.lock() = Some(speed);
            }
            Err(e) => tracing::warn!(error = %e, "cannot measure how fast a backup is restored"),
        }
        let _ = tokio::task::spawn_blocking(move || env.fs.remove_dir_all(&dir)).await;
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.audits().is_some_and(|audits| audits.needs_base())
    }

    /// Waits while the repository has the same damage. Another base backup would hardly help.
    async fn until_damage_changes(&self) {
        let damage = || self.checked()?.damage;
        let before = damage();
        while before.is_some() && damage() == before {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns why a base backup is due now.
    async fn due(&self, repository: &Repository, store: &Store) -> Option<Due> {
        self.look_for_bases(repository, store, false).await;
        let due = || {
            let is_at_gap = self.status().is_some_and(|(_, s)| s.state == ArchiverState::AtGap);
            let facts = Facts {
                bases: self.bases(),
                is_at_gap,
                is_damaged: self.is_damaged(),
                now_us: store.env().clock.wall().0,
                prediction: self.prediction(store.committed().get()),
                rto: self.settings().rto,
            };
            due(&self.settings().schedule, &facts)
        };
        let first = due();
        if !matches!(first, Some(Due::Scheduled | Due::RecoveryTime)) {
            return first;
        }
        // Another node may have taken one.
        self.look_for_bases(repository, store, true).await;
        due()
    }

    /// Finds the newest base backup of this node's timeline. Does nothing if one is known, except with `again`.
    async fn look_for_bases(&self, repository: &Repository, store: &Store, again: bool) {
        let Some(term) = self.term().filter(|_| again || self.bases().newest().is_none()) else { return };
        let Ok(found) = Bases::find(repository, store.identity()).await else { return };
        term.bases.send_modify(|known| {
            // A base backup may have been completed meanwhile.
            if again || known.newest().is_none() {
                *known = found;
            }
        });
    }

    /// Lets a replica take a base backup, so that the primary can serve its clients meanwhile. Returns false if that failed.
    async fn take_base_on_replica(&self, driver: &Driver, store: &Store, repository: &Repository) -> bool {
        let Some(addr) = current_replica(driver, store.committed().get()) else { return false };
        self.audit().await;
        if self.is_damaged() {
            // Only this node knows what has to be replaced.
            return false;
        }
        let taking = async {
            let mut replica = self.inner.others.admin(&addr)?;
            let request = replica.create_backup(CreateBackupRequest::default());
            let mut progress = timeout(REPLICA_TIMEOUT, request).await??.into_inner();
            while let Some(message) = timeout(REPLICA_TIMEOUT, progress.message()).await?? {
                if !message.base_id.is_empty() {
                    let found = repository.base(message.base_id.parse()?).await;
                    return found.context("this node does not find that backup; do both use the same repository?");
                }
            }
            anyhow::bail!("it did not confirm the backup")
        };
        match taking.await {
            Ok(base) => {
                // The schedule follows the clock of the primary, because that of the replica may be wrong.
                let created_us = store.env().clock.wall().0;
                if let Some(term) = self.term() {
                    term.bases.send_replace(Bases::Newest(BaseInfo { created_us, ..base }));
                }
                true
            }
            Err(error) => {
                let error = format!("{error:#}");
                tracing::warn!(addr, error, "a replica cannot take a base backup, so the primary takes it");
                false
            }
        }
    }

    /// Takes a base backup. Returns false if that failed.
    async fn take_base(&self, driver: &Arc<Driver>, store: &Arc<Store>, repository: &Repository, due: Due) -> bool {
        let can_wait = matches!(due, Due::Scheduled | Due::RecoveryTime);
        if can_wait && self.take_base_on_replica(driver, store, repository).await {
            return true;
        }
        let request = CreateBackupRequest { accept_gap: due == Due::Gap, ..CreateBackupRequest::default() };
        let Ok(mut progress) = self.create_base(driver, Arc::clone(store), request).await else { return false };
        let mut is_done = false;
        let mut look = tokio::time::interval(CHECK_INTERVAL);
        loop {
            let message = tokio::select! {
                message = progress.recv() => message,
                // The backup may take hours. Meanwhile, `status` must say what can be restored without it.
                _ = look.tick(), if matches!(self.bases(), Bases::None) => {
                    self.look_for_bases(repository, store, false).await;
                    continue;
                }
            };
            let Some(message) = message else { return is_done };
            match message {
                Ok(p) if p.base_id.is_empty() => {}
                Ok(p) => {
                    tracing::debug!(base = p.base_id, ?due, "the base backup was due");
                    is_done = true;
                }
                Err(e) => tracing::debug!(error = %e, ?due, "the base backup failed"),
            }
        }
    }
}

/// Emits an event if backups were deleted. Of several failures in a row, only the first is an event.
pub(super) fn report_prune(pruned: Result<Pruned, Error>, fails: &mut bool) {
    let was_failing = std::mem::replace(fails, pruned.is_err());
    match pruned {
        Ok(pruned) => {
            let old = pruned.bases.iter().filter(|b| b.kept_for.is_empty()).count();
            if old > 0 {
                let bytes = bytes(pruned.tables.bytes + pruned.log.bytes);
                emit(
                    Kind::BackupsDeleted,
                    format!("deleted {old} old base backups, and {bytes} that only they needed"),
                );
            }
        }
        Err(Error::InUse { purpose, .. }) => tracing::info!(purpose, "old backups are deleted later"),
        Err(e) if !was_failing => {
            emit(Kind::PruneFailed, format!("cannot delete old backups, and will try again: {e}"))
        }
        Err(_) => {}
    }
}
