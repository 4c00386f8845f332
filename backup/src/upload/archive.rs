//! Archives the committed log: uploads it to the repository as log objects \[I9\].
//!
//! The archiver uploads one object at a time, and each object continues the one before. So the archive cannot have a
//! gap that nobody accepted. Only the parts of a large object travel in parallel. An object counts as archived only if
//! no newer fence exists after its upload \[I17\]. The archiver also stops at a newer epoch, and at an object of another history.
//!
//! Known limits: an object uses up to seven connections only in S3 stores that enforce `If-None-Match` for multipart uploads.
//! Elsewhere, it uses one, and large tables are uploaded without a condition. A memory limit below 256 MiB also slows the
//! archive.

pub(crate) mod object;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use mainstay_engine::fault::{Bug, planted};
use mainstay_engine::record::{Kind, Record, TimelineStart};
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{CommitTs, Epoch, Lsn, Position, TimelineId};
use mainstay_tasks::blocking;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::catalog::end::{EpochTailReader, archived_lsn};
use crate::catalog::log_transfer::upload;
use crate::catalog::owners::EarlierTimeline;
use crate::catalog::timeline::{TimelineOrigin, ensure_epoch, ensure_timeline, read_timeline, record_gap};
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::owner::log_source::RecordSource;
use crate::owner::succession::HEARTBEAT_INTERVAL;
use crate::owner::{Fence, compare};
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::{TimelineCause, TimelineDoc};
use crate::repository::remembered::DocumentCache;
use crate::repository::wal_object::{WalHeader, WriterId};
use crate::sim::{OmittedRule, omits};
use crate::timers::scaled;
use crate::window::{LsnRange, Missing};
use object::{PendingObject, read_object};

/// Time between two checks of the repository while there is nothing to archive.
const IDLE_CHECK: Duration = Duration::from_secs(10);
/// Objects grow only while an upload is faster than this. Their records are not safe until it has ended.
const UPLOAD_TIME: Duration = Duration::from_secs(1);
/// Factor by which objects grow at most in a local directory. The sync of a large file delays the log of a node on that disk.
const LOCAL_GROWTH: usize = 4;
/// Bytes to read at once while looking for the start of a timeline.
const SCAN_BYTES: usize = 1 << 20;
/// Shortest pause between two attempts after a failure.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Longest pause after any failure. Once the store works again, the owner must be back before its silence lets another writer in.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Options of an archiver.
#[derive(Clone, Debug)]
pub struct ArchiverOptions {
    /// Minimum time between the starts of two rounds of uploads. Each round uploads what was committed when it began. It is
    /// cut to [`HEARTBEAT_INTERVAL`].
    pub interval: Duration,
    /// Target size of the records in one object, in uncompressed bytes.
    pub object_bytes: usize,
    /// Size to which objects grow while the archive is behind. Each object costs several requests, whatever its size.
    pub object_bytes_max: usize,
    /// Time between two checks for newer epochs.
    pub epoch_check: Duration,
    /// Maximum time to archive the remaining records when the archiver is asked to stop.
    pub stop_timeout: Duration,
    /// How the timeline began. If `None`, the archiver looks for its first record in the log.
    pub origin: Option<TimelineOrigin>,
    /// The position before this epoch's `EpochStart` record. With it, the archiver writes the epoch's document as soon as
    /// that record is committed, even if older records are not archived yet.
    pub epoch_start: Option<Position>,
    /// If the log no longer contains the records after the archive's end, continue the archive after this position. The
    /// records after it can only be restored from a base backup taken at or after it.
    pub accept_gap: Option<Position>,
    /// The fence of the owner. Without one, the caller must not confirm what is uploaded.
    pub fence: Option<Arc<Fence>>,
    /// Is told of each upload before it counts as archived, but only if the archiver has a fence.
    pub observer: Option<UploadObserver>,
    /// Notified when a caller waits for an upload. That ends the `interval`, but not the pause after an error.
    pub hurry: Arc<Notify>,
}

/// The commit timestamps of a confirmed upload, and when it was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UploadTimes {
    /// The timestamp of the record before the upload. `None` if the upload begins the archive of its timeline.
    pub prev: Option<CommitTs>,
    /// The timestamp of the first uploaded record.
    pub first: CommitTs,
    /// The timestamp of the last uploaded record.
    pub last: CommitTs,
    /// The first write of a client in the upload.
    pub first_write: Option<Position>,
    /// The monotonic time at which the repository had the upload. No other writer had taken over by then.
    pub stored_at: Duration,
}

/// The start of an epoch that continues the archive of its timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Election {
    /// The last record before the epoch.
    pub kept: Position,
    /// The new epoch.
    pub epoch: Epoch,
    /// The timestamp of its first record.
    pub began: CommitTs,
}

/// Callbacks through which the archiver of an owner reports its uploads.
#[derive(Clone)]
pub struct UploadObserver {
    /// Whether a client has written a record.
    pub is_client_write: fn(&Record<'_>) -> bool,
    /// Called before each attempt to upload the first record of an epoch. An error fails that attempt.
    pub before_epoch: Arc<dyn Fn(Election) -> BoxFuture<'static, Result<()>> + Send + Sync>,
    /// Called for each confirmed upload. It must not block.
    pub confirmed: Arc<dyn Fn(UploadTimes) + Send + Sync>,
}

impl std::fmt::Debug for UploadObserver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UploadObserver").finish_non_exhaustive()
    }
}

impl Default for ArchiverOptions {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(1),
            object_bytes: 4 << 20,
            object_bytes_max: 0,
            epoch_check: Duration::from_secs(5),
            stop_timeout: Duration::from_secs(10),
            origin: None,
            epoch_start: None,
            accept_gap: None,
            fence: None,
            observer: None,
            hurry: Arc::default(),
        }
    }
}

/// What an archiver is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ArchiverState {
    /// The archiver is looking for the end of the archive.
    #[default]
    Starting,
    /// The archiver is uploading the log.
    Running,
    /// The archiver stopped, either on request or because of `last_error`.
    Stopped,
    /// The archiver stopped at a gap that was not accepted.
    AtGap,
    /// The repository has disappeared. The archiver waits until it is back, or has stopped meanwhile.
    NoRepository,
}

/// The status of an archiver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArchiveStatus {
    /// What the archiver is doing.
    pub state: ArchiverState,
    /// Commit timestamp of the oldest record that was found committed but not archived. `None` after a round
    /// that has succeeded.
    pub oldest_unarchived_ts: Option<CommitTs>,
    /// Commit timestamp of the last archived record, or zero if it is not known.
    pub archived_ts: CommitTs,
    /// The last error. The next success clears it.
    pub last_error: Option<String>,
    /// The last gap that was found: records that were never archived. Accepted gaps stay here.
    pub gap: Option<LsnRange>,
    /// What was uploaded so far.
    pub uploaded: UploadTotals,
}

/// The log objects that an archiver has uploaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UploadTotals {
    /// Their stored size in bytes.
    pub bytes: u64,
    /// Their number.
    pub objects: u64,
}

/// A handle to the status of a running archiver. Clones share the status.
#[derive(Clone, Debug, Default)]
pub struct ArchiverHandle(Arc<Mutex<ArchiveStatus>>);

impl ArchiverHandle {
    /// Returns the current status.
    #[must_use]
    pub fn status(&self) -> ArchiveStatus {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, ArchiveStatus> {
        self.0.lock()
    }
}

/// The result of [`Archiver::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepResult {
    /// An object was uploaded.
    Archived(WalHeader),
    /// Everything committed is archived.
    CaughtUp,
}

/// State of an archiver that has found the end of the archive.
struct ArchiveSession {
    access: Access,
    end: Position,
    /// Whether the archive of this timeline has no object yet.
    is_empty: bool,
    documented: BTreeSet<Epoch>,
    next_epoch_check: Duration,
    next_idle_check: Duration,
    pending: Option<PendingObject>,
    /// Target size of the next object.
    object_bytes: usize,
    /// The accepted gap before `pending`.
    gap: Option<LsnRange>,
}

impl ArchiveSession {
    fn advance_to(&mut self, end: Position) {
        debug_assert!(end.lsn > self.end.lsn, "the end of the archive only grows within a session");
        self.end = end;
    }
}

/// Archives one timeline while its node is the primary of one epoch.
pub struct Archiver {
    repository: Repository,
    writer: WriterId,
    source: Arc<dyn RecordSource>,
    committed: Watermark,
    archived: Watermark,
    options: ArchiverOptions,
    handle: ArchiverHandle,
    session: Option<ArchiveSession>,
}

impl std::fmt::Debug for Archiver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Archiver")
            .field("writer", &self.writer)
            .field("url", &self.repository.url())
            .finish_non_exhaustive()
    }
}

impl Archiver {
    /// Creates an archiver. It archives records up to `committed` and raises `archived`, which nothing else may raise.
    #[must_use]
    pub fn new(
        repository: Repository,
        writer: WriterId,
        source: Arc<dyn RecordSource>,
        committed: Watermark,
        archived: Watermark,
        options: ArchiverOptions,
    ) -> Self {
        let handle = ArchiverHandle::default();
        Self { repository, writer, source, committed, archived, options, handle, session: None }
    }

    /// Continues the status of an archiver that has failed, so that its error stays until this one succeeds.
    #[must_use]
    pub fn with_handle(self, handle: ArchiverHandle) -> Self {
        Self { handle, ..self }
    }

    /// Returns a handle to the status.
    #[must_use]
    pub fn handle(&self) -> ArchiverHandle {
        self.handle.clone()
    }

    /// Archives until `shutdown` is canceled, `committed` is closed, or an error makes it impossible to continue.
    ///
    /// Errors of the store are retried forever, and so are damaged objects and a repository that has disappeared. Meanwhile
    /// the log keeps the records, as long as it has room.
    ///
    /// # Errors
    /// An error that a retry cannot fix: `Fenced`, `NewerEpoch`, `Conflict`, `Diverged`, `LogBehind`, `LogGap`, `AboveCommit`, `Probe` if objects in
    /// the store can be overwritten, `ForeignCluster`, a wrong key, or an error of the engine.
    pub fn run(mut self, shutdown: CancellationToken) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let stop_timeout = self.options.stop_timeout;
            let too_late = async {
                shutdown.cancelled().await;
                tokio::time::sleep(stop_timeout).await;
            };
            // The log still has what is left, and the next archiver uploads it.
            let result = tokio::select! {
                biased;
                result = self.upload_rounds(&shutdown) => result,
                () = too_late => Ok(()),
            };
            let mut status = self.handle.lock();
            if !matches!(status.state, ArchiverState::AtGap | ArchiverState::NoRepository) {
                status.state = ArchiverState::Stopped;
            }
            drop(status);
            result
        })
    }

    /// Uploads until `shutdown` is canceled, and then once more.
    async fn upload_rounds(&mut self, shutdown: &CancellationToken) -> Result<()> {
        let longest = if omits(OmittedRule::UploadInterval) { Duration::MAX } else { scaled(HEARTBEAT_INTERVAL) };
        let interval = self.options.interval.min(longest);
        let mut pause = interval;
        let mut reported = String::new();
        loop {
            let next = self.session.as_ref().map_or(Lsn(1), |r| r.end.lsn.next());
            let reached =
                shutdown.run_until_cancelled(tokio::time::timeout(IDLE_CHECK, self.committed.reached(next))).await;
            let is_last = matches!(reached, None | Some(Ok(Err(_))));
            let mut paused_from = Instant::now();
            match self.upload_round(if is_last { Lsn::MAX } else { self.committed.get() }).await {
                Err(e) if !is_retryable(&e) => return Err(e),
                _ if is_last => return Ok(()),
                Ok(()) => {
                    if !std::mem::take(&mut reported).is_empty() {
                        tracing::debug!("archiving the log again");
                    }
                    pause = interval;
                }
                Err(e) => {
                    let error = e.to_string();
                    if reported != error {
                        tracing::debug!(error, "cannot archive the log; retrying until it succeeds");
                        reported = error;
                    }
                    pause = (pause.max(PAUSE_MIN) * 2).min(scaled(PAUSE_MAX));
                    paused_from = Instant::now();
                }
            }
            tokio::select! {
                biased;
                _ = shutdown.run_until_cancelled(tokio::time::sleep_until(paused_from + pause)) => {}
                () = self.options.hurry.notified(), if reported.is_empty() => {}
            }
        }
    }

    /// Uploads the records up to `end`, and continues while the objects are full. Under steady writes, the archive never
    /// catches up, and each further object would cost several requests for a few records.
    async fn upload_round(&mut self, end: Lsn) -> Result<()> {
        while let StepResult::Archived(header) = self.step().await? {
            let has_backlog = self.session.as_ref().is_some_and(|session| session.pending.is_some());
            if header.name.last >= end && !has_backlog {
                self.handle.lock().oldest_unarchived_ts = None;
                break;
            }
        }
        Ok(())
    }

    /// Uploads one object. The first call also finds the end of the archive.
    ///
    /// # Errors
    /// As [`Archiver::run`], and errors of the store. After one of the store, the next call retries.
    pub async fn step(&mut self) -> Result<StepResult> {
        let result = self.try_step().await;
        let mut status = self.handle.lock();
        match &result {
            Ok(_) => {
                status.last_error = None;
                status.state = ArchiverState::Running;
            }
            Err(e) => {
                status.last_error = Some(e.to_string());
                if matches!(e, Error::RepositoryGone(_)) {
                    status.state = ArchiverState::NoRepository;
                }
            }
        }
        drop(status);
        result
    }

    async fn try_step(&mut self) -> Result<StepResult> {
        let mut session = match self.session.take() {
            Some(session) => session,
            None => match self.find_end().await? {
                Some(session) => session,
                None => return Ok(StepResult::CaughtUp),
            },
        };
        let result = self.upload_next(&mut session).await;
        self.handle.lock().archived_ts = session.end.ts;
        // A repository that comes back may be an older copy, so look for its end again.
        self.session = if matches!(result, Err(Error::RepositoryGone(_))) { None } else { Some(session) };
        result
    }

    async fn upload_next(&self, session: &mut ArchiveSession) -> Result<StepResult> {
        let now = self.repository.env().clock.monotonic();
        if self.committed.get() > session.end.lsn || self.options.fence.is_none() {
            self.check_epochs(session).await?;
            session.next_idle_check = now + IDLE_CHECK / 2;
        } else if now >= session.next_idle_check {
            self.check_owner().await?;
            session.next_idle_check = now + IDLE_CHECK / 2;
        }
        if session.pending.is_none() {
            session.pending = self.prepare(session).await?;
        }
        let Some(pending) = &session.pending else {
            self.handle.lock().oldest_unarchived_ts = None;
            return Ok(StepResult::CaughtUp);
        };
        let header = pending.header;
        debug_assert_eq!(pending.prev, session.end, "each object continues the one before [I9]");
        self.handle.lock().oldest_unarchived_ts = Some(header.min_ts);
        // Readers ignore the log objects of an epoch that has no document, so the document comes first.
        if !session.documented.contains(&header.name.epoch) {
            let now = self.repository.env().clock.wall();
            ensure_epoch(&session.access, &self.writer, header.name.epoch, pending.prev, header.name.first, now)
                .await?;
            session.documented.insert(header.name.epoch);
        }
        // While the archive is behind, compress the next object during the upload. `prepare` finds its errors again.
        let next = async {
            if !pending.is_full {
                return None;
            }
            self.read_object(header.end(), self.committed.get(), session.object_bytes).await.ok().flatten()
        };
        let (took, next) = futures::join!(self.upload(session, pending), next);
        let bytes = match took? {
            took if took > UPLOAD_TIME * 2 => session.object_bytes / 2,
            took if took < UPLOAD_TIME && pending.is_full => session.object_bytes.saturating_mul(2),
            _ => session.object_bytes,
        };
        let most =
            if session.access.is_local() { self.options.object_bytes.saturating_mul(LOCAL_GROWTH) } else { bytes };
        session.object_bytes = bytes.min(most).min(self.options.object_bytes_max).max(self.options.object_bytes);
        session.advance_to(header.end());
        session.is_empty = false;
        session.pending = next;
        session.gap = None;
        Ok(StepResult::Archived(header))
    }

    /// Adds an object to the archive. Returns how long that took.
    async fn upload(&self, session: &ArchiveSession, pending: &PendingObject) -> Result<Duration> {
        let clock = &self.repository.env().clock;
        let start = clock.monotonic();
        // Without the first check, this object could start a new repository in the place of an unmounted disk, or be the
        // heartbeat of a fenced writer. The second one decides whether the object counts.
        self.check_owner().await?;
        self.repository.state_format(&session.access).await?;
        let observer = self.options.observer.as_ref().filter(|_| self.options.fence.is_some());
        let prev = (!session.is_empty).then_some(pending.prev);
        let epoch = pending.header.name.epoch;
        // The observer stores what the election may have lost. That must be there before the log seems to prove that nothing was.
        if let Some((observer, kept)) = observer.zip(prev).filter(|(_, kept)| kept.epoch < epoch) {
            (observer.before_epoch)(Election { kept, epoch, began: pending.header.min_ts }).await?;
        }
        upload(&session.access, &pending.header.name, pending.bytes.clone()).await?;
        // Until this object exists, another primary that still has the missing records may archive them.
        if let Some(LsnRange { first, last }) = session.gap {
            self.record_gap(&session.access, self.writer.timeline, first, last).await?;
        }
        let stored_at = clock.monotonic();
        if !omits(OmittedRule::CheckAfterUpload) {
            self.check_owner().await?;
        }
        debug_assert!(
            pending.header.name.last <= self.committed.get() || planted(Bug::ArchiveAboveCommit),
            "only committed records count as archived [I2]"
        );
        if let Some(observer) = observer {
            debug_assert!(self.options.fence.is_some(), "nothing is confirmed without a fence [I17]");
            let WalHeader { min_ts: first, max_ts: last, .. } = pending.header;
            let prev = prev.map(|prev| prev.ts);
            (observer.confirmed)(UploadTimes { prev, first, last, first_write: pending.first_write, stored_at });
        }
        let mut status = self.handle.lock();
        status.uploaded.bytes += pending.bytes.len() as u64;
        status.uploaded.objects += 1;
        drop(status);
        self.archived.raise(pending.header.name.last);
        Ok(clock.monotonic().saturating_sub(start))
    }

    /// Fails if the repository has disappeared, or has a newer fence.
    async fn check_owner(&self) -> Result<()> {
        let fence = OptionFuture::from(self.options.fence.as_deref().map(Fence::check));
        let (present, fence) = futures::join!(self.repository.check_present(self.writer.cluster), fence);
        present.and(fence.unwrap_or(Ok(())))
    }

    /// Fails if the repository has disappeared. Also fails if this timeline has a newer epoch, which an older release begins
    /// without a fence.
    async fn check_epochs(&self, session: &mut ArchiveSession) -> Result<()> {
        let now = self.repository.env().clock.monotonic();
        if now < session.next_epoch_check {
            return Ok(());
        }
        self.repository.check_present(self.writer.cluster).await?;
        for l in session.access.list_epochs_from(self.writer.timeline, session.end.epoch).await? {
            if let ObjectName::Epoch(_, epoch) = l.name {
                self.writer.check_epoch(epoch)?;
                session.documented.insert(epoch);
            }
        }
        session.next_epoch_check = now.saturating_add(self.options.epoch_check);
        Ok(())
    }

    /// Creates the next object. Returns `None` if everything committed is archived.
    async fn prepare(&self, session: &mut ArchiveSession) -> Result<Option<PendingObject>> {
        let committed = if planted(Bug::ArchiveAboveCommit) { Lsn::MAX } else { self.committed.get() };
        if committed <= session.end.lsn {
            return Ok(None);
        }
        match self.read_object(session.end, committed, session.object_bytes).await {
            Err(Error::LogGap { timeline, archived, oldest }) => match self.options.accept_gap {
                Some(after) if after.lsn > archived => self.continue_after_gap(session, after, committed).await,
                _ => Err(self.stop_at_gap(timeline, archived, oldest)),
            },
            other => other,
        }
    }

    async fn continue_after_gap(
        &self,
        session: &mut ArchiveSession,
        after: Position,
        committed: Lsn,
    ) -> Result<Option<PendingObject>> {
        let archived = session.end.lsn;
        match self.read_object(after, committed, session.object_bytes).await {
            // The log has released more records since the gap was accepted, so the gap is now larger than accepted.
            Err(Error::LogGap { timeline, oldest, .. }) => Err(self.stop_at_gap(timeline, archived, oldest)),
            Err(e) => Err(e),
            Ok(pending) => {
                let first = archived.next();
                let last = after.lsn;
                session.gap = Some(LsnRange { first, last });
                tracing::warn!(%first, %last, "archiving continues after an accepted gap");
                self.handle.lock().gap = Some(LsnRange { first, last });
                session.advance_to(after);
                Ok(pending)
            }
        }
    }

    /// Records in the repository that a gap was accepted, so that `verify` can tell it from lost objects.
    async fn record_gap(&self, access: &Access, timeline: TimelineId, first: Lsn, last: Lsn) -> Result<()> {
        record_gap(&self.repository, access, &self.writer, Missing { timeline, first, last }).await
    }

    fn stop_at_gap(&self, timeline: TimelineId, archived: Lsn, oldest: Lsn) -> Error {
        let mut status = self.handle.lock();
        status.gap = Some(LsnRange { first: archived.next(), last: oldest.prev() });
        status.state = ArchiverState::AtGap;
        Error::LogGap { timeline, archived, oldest }
    }

    async fn read_object(&self, prev: Position, committed: Lsn, object_bytes: usize) -> Result<Option<PendingObject>> {
        let source = Arc::clone(&self.source);
        let writer = self.writer;
        let is_write = self.options.observer.as_ref().map(|observer| observer.is_client_write);
        blocking(move || read_object(&*source, &writer, prev, committed, object_bytes, is_write)).await
    }

    /// Prepares the repository, writes this epoch's document if possible, and finds the end of the timeline's archive.
    /// Returns `None` if the log has no committed record yet that shows how the timeline began.
    async fn find_end(&self) -> Result<Option<ArchiveSession>> {
        self.repository.prepare_for(self.writer.cluster).await?;
        let access = self.repository.access().await?;
        let now = self.repository.env().clock.wall();
        let Some(timeline) = self.write_timeline(&access).await? else { return Ok(None) };
        // Before the document of this epoch, which would cut off archived records that the log lacks.
        let end = self.compare(&access).await?;
        let mut documented = BTreeSet::new();
        // An epoch that starts a timeline begins before its `EpochStart` record. Its first object writes its document.
        if let Some(prev) = self.options.epoch_start.filter(|prev| prev.epoch < self.writer.epoch)
            && self.committed.get() > prev.lsn
        {
            // The `EpochStart` record must be committed first: if it were truncated, its document would cut off records
            // that stay in the log.
            ensure_epoch(&access, &self.writer, self.writer.epoch, prev, prev.lsn.next(), now).await?;
            documented.insert(self.writer.epoch);
        }
        let source = Arc::clone(&self.source);
        let start = blocking(move || source.start()).await?;
        let is_empty = end.is_none();
        let end = match (end, timeline.fork_chain) {
            (Some(end), _) => {
                self.archived.raise(end.lsn);
                end
            }
            // The log also has records of the parent timeline. Start after the fork. Its epoch and timestamp are not
            // known, but zero is a valid lower bound, and the chain identifies the history.
            (None, Some(chain)) if start.lsn < timeline.fork_lsn => {
                Position { lsn: timeline.fork_lsn, chain, ..Position::default() }
            }
            (None, _) => start,
        };
        Ok(Some(ArchiveSession {
            access,
            end,
            is_empty,
            documented,
            next_epoch_check: Duration::ZERO,
            next_idle_check: Duration::ZERO,
            pending: None,
            object_bytes: self.options.object_bytes,
            gap: None,
        }))
    }

    /// Returns the end of the archive, after checking that the log continues it.
    async fn compare(&self, access: &Access) -> Result<Option<Position>> {
        let fence = self.options.fence.as_deref();
        if let Some(end) = fence.and_then(Fence::take_end) {
            return Ok(Some(end));
        }
        let owner = fence.map(|fence| fence.record().clone());
        let documents = DocumentCache::default();
        let mut tail =
            EpochTailReader::open(access, self.writer.cluster, self.writer.timeline, owner.as_ref(), &documents)
                .await?;
        if let Some(newest) = tail.newest_epoch() {
            self.writer.check_epoch(newest.epoch)?;
        }
        let archived = compare::compare(&mut tail, self.archived.get(), Arc::clone(&self.source)).await?;
        if let Some(fence) = fence {
            fence.verify().await?;
        }
        Ok(archived.end)
    }

    /// Returns the timeline's document, and creates it if it does not exist.
    async fn write_timeline(&self, access: &Access) -> Result<Option<TimelineDoc>> {
        match read_timeline(access, self.writer.cluster, self.writer.timeline).await {
            Ok(doc) => return Ok(Some(doc)),
            Err(e) if e.is_not_found() => {}
            Err(e) => return Err(e),
        }
        let source = Arc::clone(&self.source);
        let writer = self.writer;
        let committed = self.committed.get();
        let origin = match self.options.origin {
            Some(origin) => Some(origin),
            None => blocking(move || origin_from_log(&*source, &writer, committed)).await?,
        };
        let Some(origin) = origin else { return Ok(None) };
        if origin.parent != TimelineId(0) {
            self.complete_parent(access, origin).await?;
        }
        ensure_timeline(access, &self.writer, &origin, self.repository.env().clock.wall()).await.map(Some)
    }

    /// Archives the parent up to the fork, as after a forced promotion. What does not continue its archive becomes a gap \[I14\].
    ///
    /// This comes before the document of the timeline, so that readers find its history whole.
    fn complete_parent<'a>(
        &'a self,
        access: &'a Access,
        TimelineOrigin { parent, fork_lsn, .. }: TimelineOrigin,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let end = match archived_lsn(&self.repository, self.writer.cluster, parent, fork_lsn).await {
                Ok(Some(end)) => Watermark::new(end),
                Err(e @ Error::Store { .. }) => return Err(e),
                // Damage in the archive of the parent must not stop this one.
                _ => return Ok(()),
            };
            // Late uploads to a timeline that no fence has ended would make restores ambiguous.
            let is_fenced = |earlier: &EarlierTimeline| earlier.timeline == parent && earlier.epoch > Epoch(0);
            let may_upload =
                self.options.fence.as_ref().is_some_and(|fence| fence.record().earlier.iter().any(is_fenced));
            let mut archiver = Self::new(
                self.repository.clone(),
                WriterId { timeline: parent, ..self.writer },
                Arc::clone(&self.source),
                Watermark::new(fork_lsn),
                end.clone(),
                ArchiverOptions { object_bytes_max: self.options.object_bytes_max, ..ArchiverOptions::default() },
            );
            while may_upload && end.get() < fork_lsn {
                self.check_owner().await?;
                match archiver.step().await {
                    Ok(StepResult::Archived(_)) => {}
                    Err(e @ (Error::Store { .. } | Error::RepositoryGone(_))) if !e.is_unusable() => return Err(e),
                    Ok(StepResult::CaughtUp) | Err(_) => break,
                }
            }
            if end.get() < fork_lsn {
                self.record_gap(access, parent, end.get().next(), fork_lsn).await?;
            }
            Ok(())
        })
    }
}

/// Whether a later attempt can succeed. An operator can correct credentials and buckets, and replace damaged objects. A
/// failed read of the log may succeed later, or turn out to be a gap.
fn is_retryable(e: &Error) -> bool {
    matches!(e, Error::Store { .. } | Error::RepositoryGone(_) | Error::Damaged { .. } | Error::CannotReplace { .. })
        || matches!(e, Error::Engine(e) if e.damaged_file().is_some())
}

/// Finds out from the log how the timeline began.
///
/// This looks for the record that starts the timeline, and reads the whole log if that record is gone. Returns `None`
/// while no record is committed: the timeline's document can never be changed, so it must not contain a guess.
fn origin_from_log(source: &dyn RecordSource, writer: &WriterId, committed: Lsn) -> Result<Option<TimelineOrigin>> {
    let begin = source.start()?;
    let mut prev = begin;
    while let Some(chunk) = source.read(prev.lsn.next(), committed, SCAN_BYTES)? {
        for record in chunk.records() {
            let record = record?;
            if record.header.kind == Kind::TimelineStart {
                let start = TimelineStart::decode(record.body).map_err(mainstay_engine::Error::from)?;
                if start.timeline == writer.timeline {
                    return Ok(Some(TimelineOrigin {
                        parent: start.parent,
                        fork_lsn: start.fork,
                        fork_chain: (start.fork == prev.lsn).then_some(prev.chain),
                        start_lsn: record.header.lsn,
                        cause: if start.parent == TimelineId(0) {
                            TimelineCause::Created
                        } else {
                            TimelineCause::Forked
                        },
                    }));
                }
            }
            prev = record.position();
        }
    }
    let cause = if begin.lsn == Lsn::ZERO { TimelineCause::Created } else { TimelineCause::Attached };
    let attached = TimelineOrigin {
        parent: TimelineId(0),
        fork_lsn: Lsn::ZERO,
        fork_chain: None,
        start_lsn: begin.lsn.next(),
        cause,
    };
    Ok((prev != begin).then_some(attached))
}
