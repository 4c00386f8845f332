//! Reads what the state machine must know about a repository, and sends the requests that it asks for.

mod successor;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use mainstay_engine::record::Record;
use mainstay_engine::{ClusterId, Epoch, EpochStart, Lsn, TimelineId};
use mainstay_tasks::blocking;
use ulid::Ulid;

use super::compare::{ArchivedExtent, compare};
use super::fence::{Fence, is_newest};
use super::log_source::{RecordSource, position_at};
use super::machine::{
    Action, Event, LackedRecord, OwnershipFacts, OwnershipMachine, PendingFence, TimelineOrder, Verdict,
};
use super::silence::{SilenceTimer, TimelineSign, WriterSign, last_sign};
use super::succession::{self, LastWrite, OperatorDecision, RepositoryState};
use super::takeover::{ExpectedWrites, ForkPoint, TakeoverCheck};
use crate::catalog::end::EpochTailReader;
use crate::catalog::latest::{check_splits, current_timeline};
use crate::catalog::owners::{AbandonedWrites, BaseRef, EarlierTimeline, FenceDoc, OwnerDoc, OwnershipState};
use crate::catalog::{split_object_error, timeline_ids};
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName};
use crate::repository::access::Access;
use crate::repository::documents::{EpochDoc, FORMAT};
use crate::repository::remembered::DocumentCache;
use crate::repository::wal_object::WriterId;
use crate::repository::{Repository, create_document};
use crate::sim::{OmittedRule, omits};
use crate::timers::scaled;
pub(crate) use successor::FenceTiming;

/// Maximum number of earlier timelines in an owner's record, and also of timelines with abandoned writes.
const EARLIER_MAX: usize = 16;
/// Maximum number of actions in one attempt. It takes five, unless other writers interfere.
const ACTIONS_MAX: usize = 20;
/// Time between two polls of the repository while the verdict is `Current`.
const INTERVAL: Duration = Duration::from_secs(300);
const DISPUTED_INTERVAL: Duration = Duration::from_secs(30);
const UNDECIDED_INTERVAL: Duration = Duration::from_secs(5);
const CONTESTED_INTERVAL: Duration = Duration::from_secs(1);

/// For how long a primary relies on a comparison with the archive before it creates its fence.
const COMPARISON_AGE_MAX: Duration = Duration::from_secs(1);

/// What a writer wants from the repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriterRole {
    /// The writer leads its epoch, whose first record is committed, and wants to become the owner.
    Primary,
    /// The writer wants to know whether it may lead.
    Starting,
    /// The writer has seen a primary, so the archive may well be ahead of its log.
    Replica,
}

/// How the timeline of a writer began.
#[derive(Clone, Debug, Default)]
pub struct WriterLineage {
    /// The timeline that the writer's timeline continues.
    pub parent: TimelineId,
    /// When the timeline began, in microseconds since the Unix epoch.
    pub began_us: u64,
    /// What the operator has decided when the timeline began, on whichever node.
    pub decision: OperatorDecision,
    /// The fence of the database that had already closed when the restore read the repository.
    pub closed_fence: Option<u64>,
    /// The fork of the timeline, then those of its ancestors. The first one whose parent is in the repository counts.
    pub forks: Vec<ForkPoint>,
}

/// A node or a database at one moment.
#[derive(Clone)]
pub struct WriterInfo {
    /// The identity of the writer. The epoch matters only for a primary.
    pub id: WriterId,
    /// What the writer wants from the repository.
    pub role: WriterRole,
    /// The log of the writer.
    pub log: Arc<dyn RecordSource>,
    /// How the writer's timeline began. `None` until the first record of that timeline is applied.
    pub lineage: Option<WriterLineage>,
    /// What the operator has said about the previous writer.
    pub decision: OperatorDecision,
    /// The last write of another timeline to the second repository.
    pub copy: Option<LastWrite>,
    /// Whether the writer is an embedded database. Its incarnation is then the timestamp at which its epoch began.
    pub is_embedded: bool,
    /// Whether a client has written a record.
    pub is_client_write: fn(&Record<'_>) -> bool,
}

impl std::fmt::Debug for WriterInfo {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriterInfo").field("id", &self.id).field("role", &self.role).finish_non_exhaustive()
    }
}

/// What a claimant found when it last read the repository.
#[derive(Debug, Default)]
struct RepositoryObservation {
    /// When the observation began, in monotonic time.
    began: Duration,
    /// The timelines that have a document.
    timelines: Vec<TimelineId>,
    /// The last timelines, oldest first.
    order: Vec<TimelineId>,
    owners: OwnershipState,
    archived: ArchivedExtent,
    /// Whether damage kept the log from being compared with the archive.
    is_damaged: bool,
}

/// A fence of another process that has no record.
#[derive(Clone, Copy, Debug)]
struct UnrecordedFence {
    fence: FenceDoc,
    /// When the store received the fence, in microseconds since the Unix epoch.
    written_us: u64,
}

/// A comparison that has found all of the archive in the log.
#[derive(Clone, Copy, Debug)]
struct Comparison {
    timeline: TimelineId,
    /// The number of the newest fence at the time of the comparison.
    fence: u64,
    /// The last archived record.
    end: Lsn,
    /// When the comparison ended, in monotonic time.
    at: Duration,
}

/// The claim of one process to one repository.
#[derive(Debug)]
pub struct Claimant {
    repository: Repository,
    process: Ulid,
    machine: OwnershipMachine,
    silence: SilenceTimer,
    documents: DocumentCache,
    /// The last fence that this process has created.
    created: FenceDoc,
    fence: Option<Arc<Fence>>,
    is_latest: bool,
    compared: Option<Comparison>,
}

impl Claimant {
    /// Creates a claimant. `process` is random, and the same for all claimants of a process. It must never be stored.
    #[must_use]
    pub fn new(repository: Repository, process: u128) -> Self {
        Self {
            repository,
            process: Ulid(process),
            machine: Default::default(),
            silence: Default::default(),
            documents: Default::default(),
            created: Default::default(),
            fence: Default::default(),
            is_latest: false,
            compared: Default::default(),
        }
    }

    /// The fence, if the writer is the owner as far as it knows.
    #[must_use]
    pub fn fence(&self) -> Option<Arc<Fence>> {
        self.fence.clone().filter(|fence| self.machine.owned().is_some() && !fence.is_lost())
    }

    /// Returns the time until the next poll, given the last verdict and the time since the first one. An owner learns
    /// of a fence from its uploads, so it polls only for other timelines.
    #[must_use]
    pub fn pause_after(&self, verdict: &Verdict, running: Duration) -> Duration {
        let has_predecessor = self.fence().is_some_and(|fence| fence.has_predecessor());
        match verdict {
            // A cluster that was given up by mistake writes again soon after the takeover.
            Verdict::Current if has_predecessor => scaled((running / 4).clamp(DISPUTED_INTERVAL, INTERVAL)),
            Verdict::Current => scaled(INTERVAL),
            Verdict::Disputed(_) | Verdict::Fenced(..) | Verdict::Replaced(_) => scaled(DISPUTED_INTERVAL),
            Verdict::Contested => scaled(CONTESTED_INTERVAL),
            _ => UNDECIDED_INTERVAL,
        }
    }

    /// Whether the data of this process has been in use since it started.
    #[must_use]
    pub const fn was_current(&self) -> bool {
        self.machine.was_current()
    }

    /// Whether the last attempt found nothing newer than the writer's data, even if it then failed to create a fence.
    #[must_use]
    pub const fn is_latest(&self) -> bool {
        self.is_latest
    }

    fn drop_lost_fence(&mut self) {
        if let Some(fence) = self.fence.take_if(|fence| fence.is_lost() || self.machine.owned().is_none()) {
            fence.lose();
            self.machine.lose();
        }
    }

    /// Finds out what the writer is to the repository. A primary becomes the owner if it may, and creates the repository if it is
    /// new. The future may be dropped at any point.
    ///
    /// # Errors
    /// An error of the store, or one of [`Repository::prepare_for`]. An owner stays the owner then.
    pub fn claim<'a>(&'a mut self, writer: &'a WriterInfo) -> BoxFuture<'a, Result<Verdict>> {
        Box::pin(async move {
            let verdict = self.attempt(writer).await;
            if matches!(verdict, Err(_) | Ok(Verdict::Gone | Verdict::Unreadable(_))) {
                self.silence.interrupt();
            }
            verdict
        })
    }

    async fn attempt(&mut self, writer: &WriterInfo) -> Result<Verdict> {
        let leads = (writer.role == WriterRole::Primary).then_some(writer.id.epoch);
        // The fence of an epoch that has ended is not lost: its archiver uploads the rest, in case no other primary does.
        self.fence.take_if(|fence| Some(fence.record().fence.epoch) != leads);
        let mut action = self.machine.start(writer.id.timeline, leads);
        self.drop_lost_fence();
        self.is_latest = false;
        if let Some(verdict) = self.open(writer).await? {
            return Ok(verdict);
        }
        let mut observed = RepositoryObservation::default();
        let mut recorded = None;
        for _ in 0..ACTIONS_MAX {
            let event = match action {
                Action::Observe => Event::Observed(self.observe(writer, &mut observed).await?),
                Action::Fence(number) => {
                    let doc = self.describe_fence(writer, number).await?;
                    Event::Fenced { number, is_own: self.create_fence(doc).await? }
                }
                Action::Record(number) => {
                    debug_assert!(
                        observed.owners.newest == number || omits(OmittedRule::ReadAfterFence),
                        "a record describes the repository as it was read after the fence [I17]"
                    );
                    recorded = Some(Arc::new(self.record(writer, &observed).await?));
                    Event::Recorded(number)
                }
                Action::Check(number) => {
                    debug_assert!(recorded.is_some(), "an owner gets its `Fence` from the attempt that checks it");
                    let access = self.repository.access().await?;
                    Event::Checked { number, is_newest: is_newest(&access, number).await? }
                }
                Action::Withdraw(number, verdict) => {
                    self.withdraw(number).await;
                    return Ok(verdict);
                }
                Action::Report(verdict) => return Ok(verdict),
            };
            action = self.machine.step(event);
            self.drop_lost_fence();
            if self.machine.owned().is_some() && recorded.is_some() {
                self.fence = recorded.take();
            }
        }
        Err(Error::Fenced(self.repository.url().to_owned()))
    }

    /// Returns the verdict if the repository cannot be used.
    async fn open(&mut self, writer: &WriterInfo) -> Result<Option<Verdict>> {
        let opened = async {
            self.repository.verify_owner(Some(writer.id.cluster)).await?;
            self.repository.access().await
        };
        let why = match opened.await {
            // Its disk may only be unmounted, so that says nothing about other writers.
            Err(Error::NoRepository(_)) if self.repository.exists() => return Ok(Some(Verdict::Gone)),
            Err(Error::NoRepository(_)) => return self.repository.check_empty().await.map(|()| None),
            Ok(_) => return Ok(None),
            Err(e @ Error::ForeignCluster { .. }) => return Ok(Some(Verdict::Foreign(e.to_string()))),
            Err(e @ Error::Store { .. }) => return Err(e),
            Err(e) => e.to_string(),
        };
        // The cluster that took over may have changed the key. The names of the objects can still be read.
        let timelines = self.repository.timelines_by_age().await?;
        Ok(Some(match timelines.split_last() {
            Some((&newest, older)) if older.contains(&writer.id.timeline) && !self.was_current() => {
                Verdict::Replaced(newest)
            }
            _ => Verdict::Unreadable(why),
        }))
    }

    async fn observe(&mut self, writer: &WriterInfo, observed: &mut RepositoryObservation) -> Result<OwnershipFacts> {
        let WriterId { cluster, timeline, .. } = writer.id;
        *observed = RepositoryObservation {
            began: self.repository.env().clock.monotonic(),
            ..RepositoryObservation::default()
        };
        let access = match self.repository.access().await {
            Err(Error::NoRepository(_)) => {
                self.is_latest = writer.copy.is_none();
                return Ok(OwnershipFacts { order: order_of_new(writer, observed, None), ..OwnershipFacts::default() });
            }
            access => access?,
        };
        self.read_owners(&access, cluster, observed).await?;
        let unrecorded = self.unrecorded(&access, observed).await?;
        let is_own = observed.owners.owner.as_ref().is_some_and(|owner| owner.fence == self.created);
        let mut facts = OwnershipFacts { newest: observed.owners.newest, is_own, ..OwnershipFacts::default() };
        if let Some(UnrecordedFence { fence, written_us }) =
            unrecorded.filter(|_| writer.role == WriterRole::Primary && !observed.owners.is_withdrawn)
        {
            let age = self.silence.age(&self.repository, written_us, observed.began).await?;
            facts.pending = Some(PendingFence { timeline: fence.timeline, epoch: fence.epoch, age });
        }
        if observed.order.contains(&timeline) || observed.timelines.contains(&timeline) {
            facts.order = observed
                .order
                .last()
                .filter(|last| **last != timeline)
                .map_or(TimelineOrder::Latest, |last| TimelineOrder::Before(*last));
            facts.dispute = self.dispute(&access, timeline, observed).await?;
            let is_owner = is_own && self.machine.owned() == Some(facts.newest);
            // A replica may lag behind the archive without any fault. The owner has compared its log after its fence, and has
            // written the archive since.
            if writer.role != WriterRole::Replica && !is_owner {
                facts.lacks = self.compare(&access, writer, observed).await?;
            }
        } else {
            let of_other = unrecorded.filter(|unrecorded| unrecorded.fence.timeline != timeline);
            let fenced =
                of_other.map(|other| TimelineSign { written_us: other.written_us, timeline: other.fence.timeline });
            facts.order = order_of_new(writer, observed, self.last_write(&access, writer, observed, fenced).await?);
        }
        self.is_latest =
            matches!(facts, OwnershipFacts { order: TimelineOrder::Latest, lacks: None, dispute: None, .. });
        Ok(facts)
    }

    async fn read_owners(
        &self,
        access: &Access,
        cluster: ClusterId,
        observed: &mut RepositoryObservation,
    ) -> Result<()> {
        // In this order, each timeline of an owner comes with its record.
        observed.timelines =
            timeline_ids(access.list_objects(ListingScope::Timelines).await?.iter().map(|listed| listed.name));
        observed.owners = OwnershipState::read(access, cluster, &self.documents).await?;
        observed.order = match &observed.owners.owner {
            Some(owner) if owner.covers(&observed.timelines) => owner.order().collect(),
            _ if observed.timelines.len() < 2 => observed.timelines.clone(),
            _ => self.repository.timelines_by_age().await?,
        };
        Ok(())
    }

    /// Returns the newest fence, if another process has created it and has not recorded it.
    async fn unrecorded(&self, access: &Access, observed: &RepositoryObservation) -> Result<Option<UnrecordedFence>> {
        let Some(listed) = observed.owners.unrecorded.filter(|_| observed.owners.newest != self.created.number) else {
            return Ok(None);
        };
        let fence: FenceDoc = split_object_error(self.documents.read(access, listed).await)?.unwrap_or_default();
        Ok((fence.process != self.process).then_some(UnrecordedFence { fence, written_us: listed.written_us }))
    }

    /// Says why a restore has to ask for the timeline, if that concerns the timeline `own`.
    async fn dispute(
        &self,
        access: &Access,
        own: TimelineId,
        observed: &RepositoryObservation,
    ) -> Result<Option<String>> {
        let mut checked = Ok(());
        let mut must_infer = observed.timelines.len() > 1;
        if let Some(owner) = observed.owners.owner.as_ref().filter(|owner| owner.covers(&observed.timelines)) {
            let mut splits = owner.splits(access).await?;
            splits.retain(|split| [*split, owner.fence.timeline].contains(&own));
            checked = check_splits(&splits, owner.fence.timeline);
            // That reads all timelines, so an owner leaves it until after its start.
            let matters = |earlier: &EarlierTimeline| earlier.timeline == own || self.machine.owned().is_some();
            must_infer =
                checked.is_ok() && owner.earlier.iter().any(|earlier| earlier.epoch == Epoch(0) && matters(earlier));
        }
        if must_infer {
            checked = current_timeline(&self.repository, &self.documents).await.map(drop);
        }
        match checked {
            Err(Error::Ambiguous(which)) => Ok(Some(which)),
            Err(e @ Error::Store { .. }) => Err(e),
            _ => Ok(None),
        }
    }

    /// Compares the log with the archive of its timeline. Returns the last record that it lacks.
    async fn compare(
        &mut self,
        access: &Access,
        writer: &WriterInfo,
        observed: &mut RepositoryObservation,
    ) -> Result<Option<LackedRecord>> {
        let WriterId { cluster, timeline, epoch, .. } = writer.id;
        let owner = observed.owners.on(timeline);
        // Two copies of a directory can begin an epoch with the very same record.
        let is_twin = |fence: &FenceDoc| {
            writer.role == WriterRole::Primary && fence.epoch >= epoch && fence.process != self.process
        };
        if let Some(twin) = owner.map(|owner| owner.fence).filter(is_twin) {
            return Ok(Some(LackedRecord { epoch: twin.epoch, lsn: twin.start_lsn }));
        }
        // Listing the log is the slow part of a start. The read before the fence only spares a healthy owner, so it
        // need not repeat that. The read after the fence always lists, from where the last one has ended [I17].
        let last = self.compared.take().filter(|last| last.timeline == timeline);
        let clock = &self.repository.env().clock;
        let is_before_fence = writer.role == WriterRole::Primary && observed.owners.newest != self.created.number;
        let is_fresh =
            |last: Comparison| last.fence == observed.owners.newest && clock.monotonic() < last.at + COMPARISON_AGE_MAX;
        if is_before_fence && last.is_some_and(is_fresh) {
            self.compared = last;
            return Ok(None);
        }
        let compared = async {
            let mut tail = EpochTailReader::open(access, cluster, timeline, owner, &self.documents).await?;
            let unfenced = tail.newest_epoch().filter(|doc| owner.is_none_or(|owner| owner.fence.epoch < doc.epoch));
            if let Some(doc) = unfenced.filter(|doc| writer.is_embedded && !has_written(&*writer.log, doc)) {
                return Err(Error::LogBehind { timeline, epoch: doc.epoch, archived: doc.start_lsn });
            }
            compare(&mut tail, last.map_or(Lsn::ZERO, |last| last.end), Arc::clone(&writer.log)).await
        };
        match compared.await {
            Ok(archived) => {
                let end = archived.end.unwrap_or_default().lsn;
                self.compared =
                    Some(Comparison { timeline, fence: observed.owners.newest, end, at: clock.monotonic() });
                observed.archived = archived;
            }
            Err(Error::LogBehind { epoch, archived, .. }) => return Ok(Some(LackedRecord { epoch, lsn: archived })),
            Err(e @ Error::Store { .. }) => return Err(e),
            // The archiver compares again, and reports what is damaged.
            Err(_) => observed.is_damaged = true,
        }
        Ok(None)
    }

    /// Returns the last write of those that a new timeline would take over from. A fence counts as one, because its time is lost
    /// to the owner.
    async fn last_write(
        &mut self,
        access: &Access,
        writer: &WriterInfo,
        observed: &RepositoryObservation,
        fenced: Option<TimelineSign>,
    ) -> Result<Option<LastWrite>> {
        let Some(lineage) = writer.lineage.as_ref().filter(|_| self.machine.heeds_silence()) else { return Ok(None) };
        let parent = Some(&lineage.parent)
            .filter(|parent| observed.timelines.contains(parent) && observed.order.last() != Some(parent));
        let mut last = fenced;
        let mut is_closed = false;
        let mut has_closed_since = false;
        for &timeline in [observed.order.last(), parent].iter().flatten().copied() {
            let sign = last_sign(access, writer.id.cluster, timeline, &observed.owners, &self.documents).await?;
            let Some(WriterSign { written_us, epoch }) = sign else { continue };
            let closed = observed.owners.on(timeline).filter(|owner| owner.is_closed && epoch <= owner.fence.epoch);
            is_closed |= closed.is_some();
            if closed.is_some_and(|owner| lineage.closed_fence == Some(owner.fence.number)) {
                break;
            }
            has_closed_since |= closed.is_some();
            last = last.max(Some(TimelineSign { written_us, timeline }));
        }
        let may_return = writer.decision == OperatorDecision::None && !is_closed;
        let write = self.silence.last_write(&self.repository, last, lineage, may_return, observed.began).await?;
        // An idle database uploads no log when it closes, but it has outlived the restore all the same.
        let is_undecided = has_closed_since && !writer.decision.covers_later_writes();
        Ok(write.map(|write| LastWrite { is_after_restore: write.is_after_restore || is_undecided, ..write }))
    }

    async fn describe_fence(&self, writer: &WriterInfo, number: u64) -> Result<FenceDoc> {
        let WriterId { cluster, timeline, epoch, node, .. } = writer.id;
        let log = Arc::clone(&writer.log);
        let (start_lsn, start_ts, start_chain) = blocking(move || {
            let EpochStart { lsn, ts, .. } =
                log.epoch_start(epoch).ok_or_else(|| Error::Task(format!("epoch {epoch} has not begun")))?;
            Ok::<_, Error>((lsn, ts, position_at(&*log, lsn).ok().flatten().map(|at| at.chain)))
        })
        .await?;
        Ok(FenceDoc {
            format: FORMAT,
            cluster,
            number,
            process: self.process,
            node,
            timeline,
            epoch,
            start_lsn,
            start_ts,
            start_chain,
        })
    }

    /// Creates a fence. Returns false if another writer has taken its number.
    async fn create_fence(&mut self, doc: FenceDoc) -> Result<bool> {
        self.repository.prepare_for(doc.cluster).await?;
        let name = ObjectName::Fence(doc.number);
        let is_own = create_document(&self.repository.access().await?, &name, &doc).await?.is_none();
        if is_own {
            self.created = doc;
        }
        Ok(is_own)
    }

    /// Withdraws the fence `number`. If this fails, the fenced owner waits for the timeout.
    async fn withdraw(&self, number: u64) {
        if let Ok(access) = self.repository.access().await {
            let _ = access.create(&ObjectName::Withdrawal(number), "withdrawn".into()).await;
        }
    }

    /// Writes the first version of the owner's record for the fence that this process has created.
    async fn record(&self, writer: &WriterInfo, observed: &RepositoryObservation) -> Result<Fence> {
        let access = self.repository.access().await?;
        let own = writer.id.timeline;
        let old = observed.owners.owner.clone().unwrap_or_default();
        let describe = |&timeline: &TimelineId| {
            let epoch = if timeline == old.fence.timeline { old.fence.epoch } else { Epoch(0) };
            old.earlier.iter().find(|known| known.timeline == timeline).copied().unwrap_or(EarlierTimeline {
                timeline,
                epoch,
                end: None,
            })
        };
        let mut doc = OwnerDoc {
            format: FORMAT,
            fence: self.created,
            end: observed.archived.end.map(Into::into),
            earlier: observed.order.iter().filter(|timeline| **timeline != own).map(describe).collect(),
            base: observed.archived.base.as_ref().map(BaseRef::from),
            is_compared: !observed.is_damaged,
            is_closed: false,
            ..old.clone()
        };
        doc.left_behind.retain(|left| left.is_recent(self.repository.env().clock.wall()));
        if !observed.order.contains(&own) {
            self.take_over(&access, writer, observed, &mut doc).await?;
        }
        doc.earlier.drain(..doc.earlier.len().saturating_sub(EARLIER_MAX));
        doc.left_behind.drain(..doc.left_behind.len().saturating_sub(EARLIER_MAX));
        doc.older = doc.count_others(&observed.timelines);
        // An earlier attempt may have arrived meanwhile. It has read after the fence, too.
        let found = create_document(&access, &ObjectName::Owner(doc.fence.number, 1), &doc).await?;
        Ok(Fence::new(access, found.unwrap_or(doc), observed.archived.base.clone()))
    }

    /// Notes where the previous timeline ends, and whether the new one lacks any of its writes.
    async fn take_over(
        &self,
        access: &Access,
        writer: &WriterInfo,
        observed: &RepositoryObservation,
        doc: &mut OwnerDoc,
    ) -> Result<()> {
        let Some(previous) = doc.earlier.iter_mut().rfind(|earlier| observed.timelines.contains(&earlier.timeline))
        else {
            return Ok(());
        };
        let timeline = previous.timeline;
        let documents = &self.documents;
        let end_of = |timeline| async move {
            let end = async {
                EpochTailReader::open(access, writer.id.cluster, timeline, observed.owners.on(timeline), documents)
                    .await?
                    .end(Lsn::ZERO)
                    .await
            };
            // The restore has reported the damage.
            Ok::<_, Error>(split_object_error(end.await)?.ok().flatten())
        };
        let end = end_of(timeline).await?;
        previous.end = end.map(Into::into);
        if end.is_some_and(|end| end.epoch > previous.epoch) {
            previous.epoch = Epoch(0);
        }
        let forks = writer.lineage.as_ref().map_or(&[][..], |lineage| &lineage.forks);
        let Some(&fork) = forks.iter().find(|fork| observed.timelines.contains(&fork.parent)).or(forks.first()) else {
            return Ok(());
        };
        // The archiver completes the parent, whose last epochs may have had no fence.
        let log = Arc::clone(&writer.log);
        let forked = blocking(move || position_at(&*log, fork.lsn)).await.ok().flatten().unwrap_or_default();
        if let Some(parent) =
            doc.earlier.iter_mut().find(|known| known.timeline == fork.parent && known.epoch > Epoch(0))
        {
            parent.epoch = parent.epoch.max(forked.epoch);
        }
        // An operator has gone back to the writes that were left behind.
        doc.left_behind.retain(|left| {
            left.timeline != fork.parent
                || left.last_lsn > fork.lsn
                || fork.keeps == ExpectedWrites::All && timeline != fork.parent
        });
        let (timeline, end) = match fork.keeps {
            ExpectedWrites::Parent if timeline != fork.parent => (fork.parent, end_of(fork.parent).await?),
            _ => (timeline, end),
        };
        if (TakeoverCheck { access, documents, writer, fork }).leaves_writes(timeline, end).await? {
            let last_lsn = end.unwrap_or_default().lsn;
            let at_us = self.repository.env().clock.wall().0;
            doc.left_behind.retain(|left| left.timeline != timeline);
            doc.left_behind.push(AbandonedWrites { timeline, last_lsn, successor: writer.id.timeline, at_us });
        }
        Ok(())
    }
}

/// Returns where a timeline that is not in the repository stands in the order of its timelines.
fn order_of_new(writer: &WriterInfo, observed: &RepositoryObservation, write: Option<LastWrite>) -> TimelineOrder {
    if observed.order.is_empty() && write.is_none() && writer.copy.is_none() {
        return TimelineOrder::Latest;
    }
    let repository = if writer.lineage.is_none() && writer.role != WriterRole::Primary {
        RepositoryState::Unanswered
    } else {
        RepositoryState::Answered(write)
    };
    TimelineOrder::New(succession::SuccessionFacts { repository, copy: writer.copy, decision: writer.decision })
}

/// Whether a run of this database has written the document of an epoch, for a release without fences. A later run documents the
/// epochs that were not archived before.
fn has_written(log: &dyn RecordSource, doc: &EpochDoc) -> bool {
    let mut runs = std::iter::successors(log.epoch_start(doc.epoch), |run| log.epoch_start(run.epoch.next()));
    runs.any(|run| run.ts.0 == doc.incarnation)
}
