//! Feeds the [`Recorder`] with what this node sees, and uploads its records to the repository.
//!
//! The records belong to the process, not to an owner session. So a former primary still uploads what it has proved.
//! It records exposure only up to its last proof of leadership: another primary may have archived its writes since, and accounts for that time.
//! The exception are acknowledged writes that no other primary has archived, or ever will.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use mainstay_backup::Repository;
use mainstay_backup::catalog::end::TimelineEnd;
use mainstay_backup::evidence::objectives::ObjectiveHistory;
use mainstay_backup::evidence::objectives::notes::{FailoverDoubt, Note, PredictionBasis};
use mainstay_backup::evidence::prediction::RecoveryPrediction;
use mainstay_backup::evidence::recorder::{ConfirmedUpload, Observation, Recorder, Restorability};
use mainstay_backup::evidence::recovery::RecoveryMethod;
use mainstay_backup::evidence::speed::RestoreSpeed;
use mainstay_backup::owner::Fence;
use mainstay_backup::owner::log_source::find_record;
use mainstay_backup::supervisor::LossTimes;
use mainstay_backup::supervisor::{ArchiveSource, Duty, of_store};
use mainstay_backup::timers::scaled;
use mainstay_backup::upload::archive::{ArchiverState, UploadObserver, UploadTimes};
use mainstay_engine::store::Store;
use mainstay_engine::{ClusterId, CommitTs, Epoch, Lsn, TimelineId};
use mainstay_proto::v1;
use mainstay_replication::driver::{Driver, RoleName};
use mainstay_status::period;
use mainstay_tasks::spawn_blocking;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use serde::Deserialize;
use tokio::time::{sleep, timeout};

use super::doubts::{Doubts, doubt_about};
use super::layout::KnownLayout;
use super::owner_session::{OwnerSession, OwnerSessions};
use super::settings::StoredSettings;
use super::{BaseBackupState, OldestUnarchivedWrite};
use crate::host::Host;
use crate::service::system_keys::{SystemKey, delete, read_json};
use crate::service::{AckHistory, is_client_write};

/// Where release 0.5.0 kept the history that it had not uploaded.
const OLD_KEY: &[u8] = &[SystemKey::Objectives as u8];
const INTERVAL: Duration = Duration::from_secs(1);
/// Time between two checks whether an upload is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Pause after the repository has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time for which the last upload delays a stop.
const LAST_UPLOAD_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a new primary waits for the last records of the previous primary.
const HAND_OVER_TIME: Duration = Duration::from_secs(15);

/// What this process has recorded about its repository.
#[derive(Debug, Default)]
struct RecorderState {
    address: String,
    recorder: Recorder,
    /// The time of the first event that is not recorded.
    events_from_us: u64,
    /// The last loss that is recorded.
    loss: Option<LossTimes>,
    /// How fast this node restored a part of a backup.
    speed: Option<RestoreSpeed>,
    rpo_ms: Option<u64>,
    rto_ms: Option<u64>,
    /// Whether the recorder knows a base backup of this timeline.
    has_base: bool,
    /// When the last epoch began whose doubt is stored. The upload of its log may need several attempts.
    doubted_us: Option<u64>,
}

/// The history that release 0.5.0 stored under `OLD_KEY`.
#[derive(Deserialize)]
struct OldRecord {
    cluster: String,
    history: ObjectiveHistory,
}

/// Records evidence about the recovery objectives, and keeps it until it is uploaded to the repository.
#[derive(Debug)]
pub struct EvidenceCollector {
    sessions: Arc<OwnerSessions>,
    host: Host,
    layout: KnownLayout,
    doubts: Doubts,
    state: Mutex<RecorderState>,
}

impl EvidenceCollector {
    pub(super) fn new(sessions: Arc<OwnerSessions>, host: Host, layout: KnownLayout) -> Self {
        Self { sessions, host, layout, doubts: Doubts::default(), state: Mutex::default() }
    }

    pub(super) fn speed(&self) -> Option<RestoreSpeed> {
        self.state.lock().speed
    }

    pub(super) fn set_speed(&self, speed: RestoreSpeed) {
        self.state.lock().speed = Some(speed);
        self.recorder().set_speed(speed);
    }

    /// Predicts the recovery from the loss of all nodes. `None` if the speed of a restore was not measured, or only at a much smaller
    /// size, or if the verdict depends on a node of which it is not known whether it can read the repository.
    #[must_use]
    pub fn prediction(&self, driver: &Driver) -> Option<RecoveryPrediction> {
        let speed = self.speed()?;
        let size = self.sessions.current()?.supervisor.size()?;
        let [best, worst] = self.layout.best_and_worst(driver).map(|layout| layout.predict(&speed, size));
        let possible_ms = best?.ms()..worst?.ms();
        // If the objective lies between the best and the worst case, either verdict could be wrong [I16].
        let is_open = self.state.lock().rto_ms.is_some_and(|ms| possible_ms.contains(&ms));
        let is_awaited = !self.layout.has_asked() && !possible_ms.is_empty();
        worst.filter(|_| !is_open && !is_awaited)
    }

    fn basis(&self, prediction: RecoveryPrediction) -> PredictionBasis {
        let passed = self.sessions.test_results().filter(|test| test.error.is_empty() && test.percent == 100);
        PredictionBasis {
            layout: prediction.layout,
            transfer_bytes: prediction.transfer_bytes(),
            instant_ms: Some(prediction.instant_ms()),
            tested_us: passed.map(|test| test.at_us),
        }
    }

    /// Tells the recorder what preceded an owner session: a move to this repository, or the end of another timeline.
    pub(super) async fn begin_session(
        &self,
        ArchiveSource { store, log, repository, .. }: &ArchiveSource,
        fence: &Fence,
    ) {
        // Restored data has no earlier repository: its own writes are exposed from the start.
        let stored = StoredSettings::of(store).await.filter(|stored| stored.timeline == store.identity().timeline.0);
        let moved_us = stored.and_then(|stored| stored.moved_to(repository.address(), store));
        self.recorder().set_used_since(moved_us.unwrap_or(0));
        let Some(TimelineEnd { timeline: previous, end }) = fence.taken_over_at() else { return };
        let store = Arc::clone(store);
        let log = Arc::clone(log);
        let find = move || {
            let own = of_store::recoveries(&store).into_iter().find(|r| r.timeline == store.identity().timeline)?;
            let is_survivor = (own.method, own.parent) == (RecoveryMethod::Promotion, previous);
            // Only a promoted node that continues the old archive [I14] has all writes since its end, and can account for them.
            let at = store.log().position_at(end.lsn).ok()??;
            if !is_survivor || at.chain != end.chain {
                return None;
            }
            let write = find_record(&*log, end.lsn, own.kept_lsn, is_client_write).ok()?;
            Some((write.map(|write| write.ts.0), own.kept_until_us))
        };
        if let Ok(Some((oldest_us, until_us))) = spawn_blocking(find).await {
            self.recorder().inherit(end.ts.0, oldest_us, until_us);
        }
    }

    /// Records the last moment of an owner session.
    pub(super) fn end_session(&self, driver: &Driver, store: &Store) {
        self.observe(driver, store, self.sessions.exposed(store, false));
        self.recorder().pause();
    }

    fn recorder(&self) -> MappedMutexGuard<'_, Recorder> {
        MutexGuard::map(self.state.lock(), |evidence| &mut evidence.recorder)
    }

    /// Prepares the recorder for the active settings. An objective of 0 is not set.
    pub(super) fn begin_records(&self, store: &Store, repository: &Repository, rpo_ms: u64, rto_ms: u64) {
        let address = repository.address().to_owned();
        let mut evidence = self.state.lock();
        if evidence.address != address {
            *evidence = RecorderState { address, recorder: Recorder::new(store.time().0), ..RecorderState::default() };
        }
        let [rpo_ms, rto_ms] = [rpo_ms, rto_ms].map(|ms| (ms > 0).then_some(ms));
        evidence.recorder.set_objectives(rpo_ms, rto_ms, store.time().0);
        evidence.rpo_ms = rpo_ms;
        evidence.rto_ms = rto_ms;
    }

    /// Records the exposure of uncommitted writes that the next primary may lack. It cannot account for them then.
    pub(super) fn add_exposure(&self, store: &Store, from: CommitTs, to: CommitTs) {
        self.recorder().add_exposure(unslowed_us(store, from), unslowed_us(store, to));
    }

    /// Returns an observer that records the uploads of an archiver.
    pub(super) fn observer(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        store: &Arc<Store>,
        acks: &Arc<AckHistory>,
        repository: &Repository,
    ) -> UploadObserver {
        let before_epoch = {
            let this = Arc::clone(self);
            let driver = Arc::clone(driver);
            let store = Arc::clone(store);
            let acks = Arc::clone(acks);
            let repository = repository.clone();
            move |election| {
                let doubt = doubt_about(election, &driver, &store, &acks);
                Arc::clone(&this).store_doubt(doubt, repository.clone(), store.identity().cluster).boxed()
            }
        };
        let this = Arc::clone(self);
        let store = Arc::clone(store);
        let acks = Arc::clone(acks);
        let confirmed = move |UploadTimes { prev, first, last, first_write, stored_at }| {
            let first_write = first_write.map(|write| CommitTs(unslowed_us(&store, acks.earliest(&store, write))));
            this.recorder().confirm(ConfirmedUpload { prev, first, last, first_write }, cluster_us(&store, stored_at));
        };
        UploadObserver { is_client_write, before_epoch: Arc::new(before_epoch), confirmed: Arc::new(confirmed) }
    }

    /// Stores a doubt that is longer than the RPO. It must be there before the log of its epoch, which would otherwise prove that time.
    async fn store_doubt(
        self: Arc<Self>,
        doubt: Option<FailoverDoubt>,
        repository: Repository,
        cluster: ClusterId,
    ) -> mainstay_backup::Result<()> {
        let is_needed = |doubt: &FailoverDoubt| {
            let state = self.state.lock();
            let length_ms = doubt.began_us.saturating_sub(doubt.oldest_us).div_ceil(1000);
            state.rpo_ms.is_some_and(|ms| length_ms > ms) && state.doubted_us != Some(doubt.began_us)
        };
        let Some(doubt) = doubt.filter(is_needed) else { return Ok(()) };
        match repository.add_history(cluster, &history_of(&doubt)).await {
            Ok(()) => {}
            Err(error) if error.is_transient() => return Err(error),
            // A repository that refuses the history must still get the log. The doubt then waits with the other records.
            Err(_) => self.recorder().add(history_of(&doubt)),
        }
        self.state.lock().doubted_us = Some(doubt.began_us);
        self.doubts.add(doubt);
        Ok(())
    }

    /// Returns the records that the repository lacks, up to this moment.
    #[must_use]
    pub fn unsent_records(&self, driver: &Driver, store: &Store) -> ObjectiveHistory {
        let now_us = store.time().0;
        let led_us = cluster_us(store, driver.led_until());
        let exposed = self.sessions.exposed(store, false);
        self.observe(driver, store, exposed);
        match exposed {
            Some(exposed) => self.recorder().unsent(Some(exposed.ts().map(|ts| unslowed_us(store, ts))), led_us),
            None => self.recorder().unsent(None, now_us),
        }
    }

    /// Records the time since the last upload, if this node stops as the primary. Otherwise the next one accounts for it.
    pub(crate) fn close_records(&self, driver: &Driver) {
        if let Some(store) = driver.store().filter(|_| driver.role().borrow().role == RoleName::Primary) {
            let led_us = cluster_us(store, driver.led_until());
            if let Some(exposed) = self.sessions.exposed(store, false) {
                self.recorder().close(exposed.ts().map(|ts| unslowed_us(store, ts)), led_us);
            }
        }
    }

    /// Records what this node sees, if it archives or has found its repository gone.
    pub(super) fn observe(&self, driver: &Driver, store: &Store, exposed: Option<OldestUnarchivedWrite>) {
        let status = self.sessions.status();
        let is_gone = status.state == ArchiverState::NoRepository;
        let is_failing = status.last_error.is_some();
        if self.sessions.current().is_none() && !(is_gone && driver.role().borrow().role == RoleName::Primary) {
            return;
        }
        let checked = self.sessions.audit_status().unwrap_or_default();
        let bases = self.sessions.bases();
        let restorability = match &bases {
            _ if is_gone || checked.damage.is_some() => Restorability::Unrestorable,
            BaseBackupState::Newest(base) | BaseBackupState::Inherited(base) => Restorability::Since(base.created_us),
            _ if store.tree().timeline().is_some_and(|start| start.parent != TimelineId(0)) => Restorability::AwaitsOwn,
            _ => Restorability::AwaitsFirst,
        };
        let exposed_us =
            if let Some(OldestUnarchivedWrite::Write(ts)) = exposed { Some(unslowed_us(store, ts)) } else { None };
        let led_us = cluster_us(store, driver.led_until());
        let prediction = self.prediction(driver);
        let predicted_ms = prediction.map(|prediction| prediction.ms());
        let seen = Observation { restorability, is_failing, exposed_us, led_us, predicted_ms };
        let basis = prediction.map(|prediction| self.basis(prediction));
        let now_us = store.time().0;
        let wall_us = store.env().clock.wall().0;
        let in_cluster = |wall: CommitTs| (wall.0 + now_us).saturating_sub(wall_us);

        let RecorderState { recorder, events_from_us, loss, has_base, .. } = &mut *self.state.lock();
        recorder.observe(seen, now_us);
        basis.into_iter().for_each(|basis| recorder.set_basis(basis));
        if let Some(base) = bases.newest().filter(|_| !std::mem::replace(has_base, true)) {
            recorder.set_first_base(base.created_us);
        }
        checked.intact_at.into_iter().for_each(|at| recorder.audited(at.0));
        if let Some(times) = checked.loss_times.filter(|times| loss.replace(*times) != Some(*times)) {
            recorder.damaged(in_cluster(times.intact), in_cluster(times.found), in_cluster(times.until));
        }
        let events = self.host.events.since(*events_from_us);
        *events_from_us = events.iter().map(|event| event.time_us + 1).fold(*events_from_us, u64::max);
        recorder.add(ObjectiveHistory {
            entries: events.iter().filter_map(period::entry).collect(),
            ..ObjectiveHistory::default()
        });
    }

    /// Observes and uploads until the future is dropped.
    pub(super) async fn keep_records(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        store: &Arc<Store>,
        acks: &Arc<AckHistory>,
        repository: &Repository,
    ) {
        let observing = async {
            let mut recorded = None;
            loop {
                acks.sample(store);
                sleep(INTERVAL).await;
                if let Some(lost) = acks.lost(store).filter(|lost| recorded.replace(*lost) != Some(*lost)) {
                    self.add_exposure(store, lost.since, lost.until);
                }
                let this = Arc::clone(self);
                let log = Arc::clone(store);
                let exposed = spawn_blocking(move || this.sessions.exposed(&log, true)).await;
                self.observe(driver, store, exposed.ok().flatten());
            }
        };
        let uploading = async {
            loop {
                sleep(CHECK_INTERVAL).await;
                let is_due = self.recorder().is_due(store.time().0);
                if is_due && timeout(UPLOAD_TIMEOUT, self.upload_records(store, repository)).await != Ok(true) {
                    sleep(scaled(RETRY_PAUSE)).await;
                }
            }
        };
        let accounting = async {
            while self.state.lock().rpo_ms.is_some() {
                self.doubts.read_lost_tails(driver, store, acks).await;
                sleep(INTERVAL).await;
            }
        };
        tokio::join!(observing, uploading, accounting);
    }

    /// What this node has lost in elections, for the primary that asks.
    #[must_use]
    pub fn lost_tails(&self) -> Option<v1::LostTails> {
        self.doubts.lost_tails()
    }

    /// Asks the other nodes for what the records of an owner need, until the future is dropped.
    pub(super) async fn ask_members(self: Arc<Self>, driver: Arc<Driver>, session: Arc<OwnerSession>) {
        let has_rto = self.state.lock().rto_ms.is_some();
        let layout = async {
            if has_rto {
                self.layout.ask_voters(&self.host, &driver, &session).await;
            }
        };
        let settled = |doubt| self.recorder().add(history_of(&doubt));
        tokio::join!(layout, self.doubts.settle(&self.host, &driver, settled));
    }

    /// Uploads the remaining records when the node stops or changes its settings.
    pub(super) async fn finish_records(&self, store: &Store, repository: &Repository) {
        let has_records = self.recorder().has_records();
        if has_records {
            let _ = timeout(LAST_UPLOAD_TIMEOUT, self.upload_records(store, repository)).await;
        }
    }

    async fn upload_records(&self, store: &Store, repository: &Repository) -> bool {
        let history = self.recorder().take(store.time().0);
        let added = repository.add_history(store.identity().cluster, &history).await;
        self.sessions.current().inspect(|session| session.supervisor.note(Duty::History, added.as_ref().err()));
        match &added {
            Ok(()) => self.recorder().uploaded(store.time().0),
            Err(error) => tracing::debug!(%error, "cannot upload the history of the objectives"),
        }
        added.is_ok()
    }

    /// Adds to the history what earlier primaries have not uploaded. The log proves that only until its objects are merged or pruned.
    pub(super) async fn complete_records(self: Arc<Self>, store: Arc<Store>, epoch: Epoch, repository: Repository) {
        let _ = self.sessions.archived().reached(Lsn(1)).await;
        while self.move_old_history(&store, epoch, &repository).await.is_none() {
            sleep(scaled(RETRY_PAUSE)).await;
        }
        let began_us = store.time().0;
        let prove = || async {
            let mut stored = repository.history(began_us, &repository.recoveries().await?.records).await?;
            stored.history.extend(self.recorder().unsent(None, store.time().0));
            stored.history.doubts().into_iter().for_each(|doubt| self.doubts.add(doubt));
            // Before the first record, there may have been no repository at all.
            let first_us = stored.history.proved().iter().filter_map(|all| Some(all.first()?.from_us)).min();
            repository
                .prove_from_log(&stored.history, stored.complete_from_us.max(first_us.unwrap_or(0)), began_us)
                .await
        };
        loop {
            // The previous primary may still upload its records. The log gives only upper bounds, so it fills just the rest.
            sleep(scaled(HAND_OVER_TIME)).await;
            match prove().await {
                Ok(proved) => return self.recorder().add(proved),
                Err(error) if error.is_transient() => {}
                Err(error) => {
                    return tracing::warn!(%error, "cannot complete the history of the objectives from the log");
                }
            }
        }
    }

    /// Moves the history of release 0.5.0 from the data into the repository.
    async fn move_old_history(&self, store: &Arc<Store>, epoch: Epoch, repository: &Repository) -> Option<()> {
        let Some(old) = read_json::<OldRecord>(store, OLD_KEY).await.ok()? else { return Some(()) };
        // Data with a new cluster ID has the history of another cluster.
        let cluster = store.identity().cluster;
        if old.cluster == cluster.to_string() {
            repository.add_history(cluster, &old.history).await.ok()?;
        }
        delete(store, epoch, OLD_KEY).await.ok()
    }
}

fn history_of(doubt: &FailoverDoubt) -> ObjectiveHistory {
    ObjectiveHistory { entries: vec![doubt.to_event(doubt.began_us)], ..ObjectiveHistory::default() }
}

/// Converts an earlier monotonic time of this node to the time of the cluster.
pub(super) fn cluster_us(store: &Store, at: Duration) -> u64 {
    let age = store.env().clock.monotonic().saturating_sub(at);
    store.time().0.saturating_sub(u64::try_from(age.as_micros()).unwrap_or(u64::MAX))
}

/// Returns a commit timestamp as it would be if the clock of the cluster had not run slow since.
fn unslowed_us(store: &Store, ts: CommitTs) -> u64 {
    let age_us = u64::try_from(store.time_since(ts).as_micros()).unwrap_or(u64::MAX);
    store.time().0.saturating_sub(age_us).min(ts.0)
}
