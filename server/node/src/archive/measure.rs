//! The task of an owner that finds out how fast and how far back the repository can be restored.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::evidence::speed::RestoreSize;
use mainstay_backup::restore::speed::measure;
use mainstay_backup::upkeep::due::CHECK_INTERVAL;
use mainstay_backup::{Repository, oldest_moment};
use mainstay_engine::store::Store;
use mainstay_engine::{Lsn, Options};
use mainstay_replication::driver::SCRATCH_DIR;
use mainstay_tasks::spawn_blocking;
use tokio::time::timeout;

use super::evidence::EvidenceCollector;
use super::owner_session::OwnerSession;

const MEASURE_INTERVAL: Duration = Duration::from_hours(24);
/// Pause after a measurement that failed or was too small, unless the backups have doubled since.
const MEASURE_RETRY_PAUSE: Duration = Duration::from_secs(600);
const MEASURE_MEMORY: u64 = 64 << 20;
/// Time between two checks for the oldest moment that can be restored. A prune starts one, too.
const OLDEST_INTERVAL: Duration = Duration::from_secs(3600);

/// The last attempt to measure the speed of a restore.
#[derive(Clone, Copy)]
struct LastMeasurement {
    /// When the attempt began, in monotonic time.
    at: Duration,
    /// The size of a restore at that time.
    size: RestoreSize,
}

impl LastMeasurement {
    /// Whether to measure again. With `is_outgrown`, no known speed fits the current `size`, so the RTO has no prediction.
    fn is_outdated(self, now: Duration, size: RestoreSize, is_outgrown: bool) -> bool {
        if !is_outgrown {
            return now >= self.at + MEASURE_INTERVAL;
        }
        now >= self.at + MEASURE_RETRY_PAUSE
            || size.base_bytes > self.size.base_bytes * 2
            || size.log_bytes > self.size.log_bytes * 2
    }
}

/// Measures the restore speed and finds the oldest restorable moment, until the future is dropped. Only a cluster that
/// has an RTO needs the speed.
pub(super) async fn repeat(
    session: Arc<OwnerSession>,
    evidence: Arc<EvidenceCollector>,
    store: Arc<Store>,
    has_rto: bool,
) {
    let repository = &session.supervisor.audits().repository;
    let mut measured = None;
    let mut next_oldest = Duration::ZERO;
    let _ = session.supervisor.bases().wait_for(|bases| bases.newest().is_some()).await;
    let _ = session.archived.reached(Lsn(1)).await;
    loop {
        let now = store.env().clock.monotonic();
        let size = session.supervisor.size().unwrap_or_default();
        let is_outgrown = evidence.speed().is_none_or(|speed| speed.is_outgrown(size));
        if has_rto && measured.is_none_or(|last: LastMeasurement| last.is_outdated(now, size, is_outgrown)) {
            measured = Some(LastMeasurement { at: now, size });
            measure_speed(&evidence, repository, &store).await;
        }
        if now >= next_oldest
            && let Ok(oldest) = oldest_moment(repository, store.identity().timeline).await
        {
            *session.oldest.lock() = oldest;
            next_oldest = now + OLDEST_INTERVAL;
        }
        if timeout(CHECK_INTERVAL, session.pruned.notified()).await.is_ok() {
            next_oldest = Duration::ZERO;
        }
    }
}

/// Measures how fast this node restores a part of the newest backup.
async fn measure_speed(evidence: &EvidenceCollector, repository: &Repository, store: &Store) {
    let env = store.env().clone();
    let timeline = store.identity().timeline;
    // The node empties this directory when it starts.
    let dir = store.dir().join(SCRATCH_DIR).join(format!("speed-{:016x}", env.rng.next_u64()));
    match measure(repository, timeline, &dir, &Options::with_memory_limit(MEASURE_MEMORY)).await {
        Ok(speed) => {
            tracing::info!(?speed, "measured how fast a part of the newest backup is restored");
            evidence.set_speed(speed);
        }
        Err(e) => tracing::warn!(error = %e, "cannot measure how fast a backup is restored"),
    }
    let _ = spawn_blocking(move || env.fs.remove_dir_all(&dir)).await;
}
