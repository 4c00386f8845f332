//! Merges what another cluster sends into this one. Each message becomes at most one record, unless it is too large.
//!
//! The puller does not wait for the commit of each record. It reports a position to the other cluster only when all records up
//! to there are committed.
//!
//! Known limit: a delete that is pulled to a cluster with full disks waits for the puts before it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_engine::batch::Batch;
use mainstay_engine::store::{Store, WriteId};
use mainstay_engine::{Epoch, Error, KeyBound, Lsn};
use mainstay_proto::v1::{
    FollowReport, FollowResponse, FollowStart, KeyDigests, LinkComparison, LinkPosition, LinkState,
};
use mainstay_tasks::block_in_place;
use prost::Message;
use tokio::time::Instant;

use super::admin::CurrentLinks;
use super::compare::{self, PendingPage};
use super::conflicts::{self, ConflictAdditions};
use super::held::HeldChanges;
use super::record::{LoserPlacement, PullStats, PulledChange, RecordBuilder, RecordContent};
use super::stored::{self, STATE};
use super::version_vectors::{CausalContext, NO_KEYS};
use super::{Link, LinkManager, LinkProgress, Outage, VERSION, message};
use crate::service::stamps::encoding::ItemReader;
use crate::service::{AdmissionRequest, Failure, RoleChecks, WriteSource, deadline};

/// The puller waits when this many of its records, or this many bytes, are not committed.
const UNCOMMITTED_RECORDS: usize = 16;
const UNCOMMITTED_BYTES: usize = 4 << 20;
/// Minimum time between two records that only say what was seen.
const ACKNOWLEDGE_INTERVAL: Duration = Duration::from_millis(500);
/// The position is also stored when it has moved by this many records without keys, so that the other cluster can release them.
const IDLE_RECORDS: u64 = 1000;
/// Maximum number of entries of lost increments that one record corrects.
const CLARIFIED_ENTRIES: usize = 64;
/// Maximum distance of a stamp from the clock of this cluster: ten years.
const AHEAD_MAX_US: u64 = 3653 * 86_400 * 1_000_000;

/// Pulls from one cluster while this node is the primary of one epoch.
#[derive(Debug)]
pub struct Puller {
    links: Arc<LinkManager>,
    store: Arc<Store>,
    epoch: Epoch,
    own: LinkState,
    /// The link, with the position of the last message that was merged.
    link: Link,
    items: ItemReader,
    pending_page: Option<PendingPage>,
    held: Option<HeldChanges>,
    /// The next key of a *check*: a comparison during which the link goes on following the log for all keys.
    check_from: Option<Bytes>,
    /// The log of the other cluster may lack deletes that this one needs, so the next call must begin with a comparison.
    has_missed_tombstones: bool,
    stored: StoredPosition,
    /// Whether the other cluster waits to learn what this one has seen.
    must_acknowledge: bool,
    uncommitted: VecDeque<UncommittedMessage>,
    appended: Lsn,
}

/// The position in the last record of a puller.
#[derive(Debug)]
struct StoredPosition {
    /// An LSN in the log of the other cluster.
    lsn: u64,
    written: Instant,
}

/// A message that is merged, but whose records are not committed yet.
#[derive(Clone, Copy, Debug)]
struct UncommittedMessage {
    /// The last record that the merge has written or depends on.
    last: Lsn,
    bytes: usize,
    /// What to tell the other cluster after the commit.
    report: FollowReport,
}

/// What a message contains for the merge.
struct MessageChanges {
    changes: Vec<PulledChange>,
    /// The number of keys that its page of a comparison covers.
    compared: u64,
}

impl LinkManager {
    /// Creates the puller of a link.
    ///
    /// # Errors
    /// This node is not the primary, the link was removed, or reading failed.
    pub async fn puller(self: &Arc<Self>, id: u64) -> Result<Puller, Failure> {
        let CurrentLinks { view, epoch, known } = self.current_links().await?;
        let (own, link) = known.state.zip(known.links.into_iter().find(|l| l.id == id)).ok_or_else(removed)?;
        Ok(Puller {
            links: Arc::clone(self),
            store: Arc::clone(self.driver.require_store()?),
            epoch,
            items: block_in_place(|| ItemReader::new(&view, own.old_origin))?,
            own,
            pending_page: None,
            held: None,
            check_from: None,
            has_missed_tombstones: false,
            stored: StoredPosition { lsn: link.position.lsn, written: Instant::now() },
            link,
            must_acknowledge: true,
            uncommitted: VecDeque::new(),
            appended: Lsn::ZERO,
        })
    }

    /// Notes why this cluster cannot pull from another one. Returns whether this failure begins an outage.
    pub fn note_link_down(&self, id: u64, why: String) -> bool {
        self.progress(id, |live| {
            let before = live.down.take();
            let since = before.as_ref().map_or_else(Instant::now, |outage| outage.since);
            live.down = Some(Outage { since, why });
            before.is_none_or(|outage| outage.why.is_empty())
        })
    }
}

fn removed() -> Failure {
    Failure::bad("the link was removed")
}

impl Puller {
    /// The link that this puller follows.
    #[must_use]
    pub const fn link(&self) -> &Link {
        &self.link
    }

    /// Whether the link has never read anything.
    #[must_use]
    pub const fn is_new(&self) -> bool {
        self.link.position.state.is_none()
    }

    /// Whether some keys still have to be compared.
    #[must_use]
    pub const fn is_comparing(&self) -> bool {
        self.link.position.compare_from.is_some() || self.check_from.is_some()
    }

    /// The position of the last message.
    fn position(&self) -> &LinkPosition {
        self.held.as_ref().map_or(&self.link.position, |held| &held.at)
    }

    /// Reads the state of this cluster again. Returns whether it still has the same origin.
    fn refresh(&mut self) -> Result<bool, Failure> {
        let own = block_in_place(|| stored::get::<LinkState>(&self.store.view(), &STATE));
        let own = own.map_err(Failure::of_read)?.ok_or_else(removed)?;
        Ok(std::mem::replace(&mut self.own, own).origin == self.own.origin)
    }

    /// What this cluster has seen, with the messages that are held.
    fn seen(&self) -> CausalContext {
        stored::with_own(stored::seen_with(&self.own, self.position()), &self.own, self.store.time())
    }

    /// Returns the first message of a call.
    ///
    /// # Errors
    /// Reading failed.
    pub fn begin_call(&mut self) -> Result<FollowStart, Failure> {
        self.refresh()?;
        self.pending_page = None;
        // Reports about the last call may be about another timeline.
        self.uncommitted.iter_mut().for_each(|message| message.report = FollowReport::default());
        let position = self.position();
        let origins = position.state.iter().flat_map(|state| state.earlier_origins.iter().chain([&state.origin]));
        Ok(FollowStart {
            version: VERSION,
            cluster_id: self.store.identity().cluster.to_string(),
            origin: self.own.origin,
            link_id: self.link.id,
            timeline: position.state.as_ref().map_or(0, |state| state.timeline),
            lsn: if self.has_missed_tombstones { 0 } else { position.lsn },
            wants_conflicts: position.compare_from.as_ref().is_some_and(Bytes::is_empty),
            chain: position.chain.clone(),
            origins: origins.copied().collect(),
            seen: stored::version_vector_to_message(&self.seen().writes.of_all(&NO_KEYS)),
            own_timeline: self.own.timeline,
        })
    }

    /// Returns the next request of a comparison, if one is due.
    ///
    /// # Errors
    /// Reading failed.
    pub fn next_digests(&mut self) -> Result<Option<KeyDigests>, Failure> {
        if self.pending_page.is_some() {
            return Ok(None);
        }
        let at = self.position();
        let compare_from = at.compare_from.clone();
        // Release 0.3.0 refuses a value that it has seen and lacks, so the clusters may differ after their upgrade.
        let is_due = !at.is_checked && keeps_removed(at) && self.check_from.is_none();
        self.links.progress(self.link.id, |live| {
            if compare_from.is_none() && (std::mem::take(&mut live.wants_comparison) || is_due) {
                self.check_from = Some(Bytes::new());
                live.comparison = Some(LinkComparison::default());
            }
        });
        let Some(start) = compare_from.or_else(|| self.check_from.clone()) else { return Ok(None) };
        let pending = block_in_place(|| compare::request_page(&self.items, self.store.view(), start));
        Ok(Some(self.pending_page.insert(pending.map_err(Failure::of_read)?).digests.clone()))
    }

    /// Whether the puller can take another message.
    #[must_use]
    pub fn has_room(&self) -> bool {
        let bytes: usize = self.uncommitted.iter().map(|message| message.bytes).sum();
        self.uncommitted.len() < UNCOMMITTED_RECORDS && bytes < UNCOMMITTED_BYTES
    }

    /// Waits until the next message is committed. Returns what to tell the other cluster.
    ///
    /// # Errors
    /// This node is no longer the primary.
    pub async fn committed(&mut self) -> Result<FollowReport, Failure> {
        let Some(&UncommittedMessage { last, report, .. }) = self.uncommitted.front() else {
            return std::future::pending().await;
        };
        let reached = self.store.applied().reached(last).await;
        // Another primary may have written a record with the same LSN.
        if reached.is_err() || self.store.log().last().epoch != self.epoch {
            return Err(Failure::epoch_ended());
        }
        self.uncommitted.pop_front();
        Ok(report)
    }

    /// Merges a message. Returns false if that needs a new call instead.
    ///
    /// # Errors
    /// The message is invalid, or writing failed. The puller can go on with a new call.
    pub async fn merge_message(&mut self, mut message: FollowResponse) -> Result<bool, Failure> {
        let bytes = message.encoded_len();
        let clock_difference_ms = self.clock_difference_ms(&message);
        self.links.service.stamps().until_trusted().await?;
        // The other cluster leaves out what it has pulled from the origin that the call names.
        if !self.refresh()? {
            return Ok(false);
        }
        let mut at = self.position_of(&mut message)?;
        let their_seen = Arc::new(stored::seen_at(&at));
        if message.restart {
            self.held = None;
            self.check_from = None;
            self.has_missed_tombstones = false;
        } else if self.seen().would_skip(&stored::reached(self.position()), &their_seen) {
            self.has_missed_tombstones = true;
            return Ok(false);
        }
        self.note_metadata_changes(&mut message, &at);
        let MessageChanges { changes, compared } = self.changes_of(&mut message, &mut at, &their_seen)?;
        let is_quiet = changes.is_empty();
        let was_held = self.held.is_some();
        let effects = self.apply(&message, changes, &at, bytes).await?;
        if let Some(page) = message.page.as_ref().filter(|_| self.check_from.is_some()) {
            self.check_from = KeyBound::decode(page.end.clone()).into_key();
            // The end of a check only counts when it is committed.
            self.store.applied().reached(self.appended).await.map_err(|_| Failure::epoch_ended())?;
        }
        // During a comparison, this cluster does not have all writes up to the position, so it confirms none.
        let lsn = if at.compare_from.is_none() { at.lsn } else { 0 };
        let report = FollowReport { lsn, stored_lsn: self.stored.lsn };
        self.uncommitted.push_back(UncommittedMessage { last: self.appended, bytes, report });
        self.links.progress(self.link.id, |live| {
            live.down = None;
            live.pulled += effects.pulled;
            live.conflicts += effects.conflicts;
            if message.restart {
                live.wants_comparison = false;
                live.comparison = Some(LinkComparison::default());
            }
            if message.page.is_some() || was_held {
                let comparison = live.comparison.get_or_insert_default();
                comparison.finished = !self.is_comparing() && !live.wants_comparison;
                comparison.keys += compared;
                comparison.differences += effects.pulled;
                comparison.bytes += if message.page.is_some() { bytes as u64 } else { 0 };
            }
            if message.at_end && at.compare_from.is_none() {
                live.caught_up = Some(Instant::now());
            }
            // A message with changes may have waited for others.
            if message.at_end && (is_quiet || live.clock_difference_ms.is_none() || self.uncommitted.len() == 1) {
                live.clock_difference_ms = clock_difference_ms;
            }
            live.position = Some(self.link.position.clone());
        });
        Ok(true)
    }

    /// How far the time of the other cluster is ahead. That decides when values expire, whatever the clocks of its machines say.
    fn clock_difference_ms(&self, message: &FollowResponse) -> Option<i64> {
        let there = Some(message.time_us).filter(|us| *us > 0)?;
        i64::try_from((i128::from(there) - i128::from(self.store.time().0)) / 1000).ok()
    }

    /// Returns the position after a message, without the effect of its page.
    fn position_of(&self, message: &mut FollowResponse) -> Result<LinkPosition, Failure> {
        let mut at = self.position().clone();
        if let Some(state) = message.state.take() {
            let is_same = state.cluster.as_ref().is_some_and(|c| c.cluster_id == self.link.cluster().cluster_id);
            if !is_same || state.group != self.own.group {
                return Err(Failure::bad("another cluster answers at the address of the link"));
            }
            if at.state.as_ref().is_some_and(|before| before.timeline != state.timeline) {
                at.report = None;
            }
            // A cluster with a new origin may also have forgotten what it has confirmed.
            if at.state.as_ref().is_some_and(|before| before.origin != state.origin) {
                at.report.iter_mut().for_each(|report| report.lsn = 0);
                self.links.progress(self.link.id, |live| live.readers.doubt_other_origins(state.origin));
            }
            at.state = Some(state);
        }
        if message.restart {
            at.compare_from = Some(Bytes::new());
        }
        at.is_checked = keeps_removed(&at) && (at.is_checked || message.restart);
        if message.restart || message.commit_ts_us != 0 {
            at.lsn = message.lsn;
            at.commit_ts_us = message.commit_ts_us;
            at.chain = message.chain.to_vec().into();
        }
        let report = |live: &mut LinkProgress| live.readers.linked(at.state.as_ref()).map(|reader| reader.report);
        if let Some(report) = self.links.progress(self.link.id, report) {
            at.report = Some(report);
            at.report_timeline = self.own.timeline;
        }
        Ok(at)
    }

    /// Notes what has to be stored soon, even if no key changes.
    fn note_metadata_changes(&mut self, message: &mut FollowResponse, at: &LinkPosition) {
        let moved = !self.link.contact.fixed_addresses && !message.addresses.is_empty();
        if moved && message.addresses != self.link.contact.addresses {
            self.link.contact.addresses = std::mem::take(&mut message.addresses);
            self.must_acknowledge = true;
        }
        if message.checks_users.is_some() && message.checks_users != self.link.contact.checks_users {
            self.link.contact.checks_users = message.checks_users;
            self.must_acknowledge = true;
        }
        let origin = |at: &LinkPosition| at.state.as_ref().map(|state| state.origin);
        self.must_acknowledge |= origin(at) != origin(&self.link.position);
        self.must_acknowledge |= message.had_writes || at.lsn.abs_diff(self.stored.lsn) >= IDLE_RECORDS;
    }

    /// Returns the changes to merge. Moves `at` after the page.
    fn changes_of(
        &mut self,
        message: &mut FollowResponse,
        at: &mut LinkPosition,
        seen: &Arc<CausalContext>,
    ) -> Result<MessageChanges, Failure> {
        let change = |(key, item), is_replaced| PulledChange { key, item, is_replaced, seen: Arc::clone(seen) };
        let changes = std::mem::take(&mut message.items).into_iter().map(|item| {
            let is_replaced = item.is_replaced;
            message::from_message(item).map(|state| change(state, is_replaced))
        });
        let mut changes: Vec<PulledChange> = changes.collect::<Result<_, _>>()?;
        // A merged stamp moves the link clock of this cluster forward for good, so an absurd one is refused.
        let latest = self.store.time().0.saturating_add(AHEAD_MAX_US);
        if changes.iter().any(|change| change.item.as_ref().is_some_and(|item| item.newest() > latest)) {
            return Err(Failure::bad("the clock of the other cluster is more than ten years ahead"));
        }
        let Some(page) = &message.page else {
            // A comparison will find the other keys.
            let reached = stored::reached(at);
            changes.retain(|change| reached.is_after(&change.key));
            return Ok(MessageChanges { changes, compared: 0 });
        };
        let pending = self
            .pending_page
            .take()
            .ok_or_else(|| Failure::bad("the other cluster has sent a page without a request"))?;
        let mut theirs: BTreeMap<_, _> = changes.into_iter().map(|change| (change.key, change.item)).collect();
        let compared = block_in_place(|| pending.complete(&self.items, &self.store.view(), page, &mut theirs));
        let compared = compared.map_err(Failure::of_read)?;
        let end = KeyBound::decode(&page.end[..]);
        if at.compare_from.is_some() {
            at.compare_from = end.key().map(Bytes::copy_from_slice);
        } else if end == KeyBound::End {
            at.is_checked = keeps_removed(at);
        }
        let changes = theirs.into_iter().map(|state| change(state, false)).collect();
        Ok(MessageChanges { changes, compared })
    }

    /// Whether the differences of a comparison that begins now can wait for its end.
    fn can_hold(&self, at: &LinkPosition) -> bool {
        // While they wait, a third cluster could bring back a key whose delete this one has missed.
        let has_missed = || {
            let removed = stored::seen_at(at).removed;
            !self.seen().writes.of_all(&KeyBound::End).covers_all(&removed.of_all(&NO_KEYS))
        };
        self.link.position.compare_from.as_ref().is_some_and(Bytes::is_empty)
            && !self.own.joining
            && !(self.own.linked.len() > 1 && has_missed())
    }

    /// Writes the changes and the conflicts of a message, or holds the changes until a comparison has ended.
    async fn apply(
        &mut self,
        message: &FollowResponse,
        mut changes: Vec<PulledChange>,
        at: &LinkPosition,
        mut bytes: usize,
    ) -> Result<PullStats, Failure> {
        let is_due = self.must_acknowledge && self.stored.written.elapsed() >= ACKNOWLEDGE_INTERVAL;
        let mut must_store = is_due || message.restart || message.page.is_some();
        // After a failure, the next call continues from what was merged.
        let mut held =
            self.held.take().or_else(|| (message.page.is_some() && self.can_hold(at)).then(HeldChanges::default));
        if let Some(held) = &mut held {
            changes.drain(..).for_each(|change| held.add(change));
            held.at = at.clone();
            must_store = held.is_full() || at.compare_from.is_none();
        }
        if let Some(held) = held.take_if(|_| must_store) {
            bytes += held.bytes;
            changes = held.into_changes();
        }
        let mut effects = PullStats::default();
        if must_store || !changes.is_empty() || !message.conflicts.is_empty() {
            // The pulled writes wait for compaction, the replicas and the archive like those of clients.
            let admission = AdmissionRequest::new(WriteSource::Link, bytes, deadline(None));
            self.links.service.admit(admission).await?;
            let conflicts = &message.conflicts;
            let is_last = held.is_none();
            let content =
                RecordContent { changes: &changes, conflicts, at, is_last, losers: LoserPlacement::WithWinners };
            block_in_place(|| {
                self.write(content, must_store, &mut effects).and_then(|()| self.clarify(&effects.unclear))
            })?;
        }
        if effects.without_fields > 0 {
            let link = self.link.cluster().name;
            let values = effects.without_fields;
            tracing::warn!(link, values, "pulled values without their metadata, which leaves no room for a stamp");
        }
        if held.is_none() {
            self.link.position = stored::after_pull(at, effects.pulled > 0);
        }
        self.held = held;
        Ok(effects)
    }

    /// Adds to entries of lost increments how much of their sum a put or delete of this cluster knew.
    fn clarify(&mut self, entries: &[Vec<u8>]) -> Result<(), Failure> {
        for entries in entries.chunks(CLARIFIED_ENTRIES) {
            let find = |entry| Some((entry, conflicts::known_part(&self.store, &self.items, &self.own, entry)?));
            let known: Vec<_> = entries.iter().map(Vec::as_slice).filter_map(find).collect();
            let done = self.store.transact(WriteId::default(), self.epoch, |newest| {
                let mut batch = Batch::new();
                let mut additions = ConflictAdditions::new(newest);
                known.iter().try_for_each(|(entry, part)| additions.set_known_sum(entry, *part))?;
                additions.write(&mut batch)?;
                Ok(((!batch.is_empty()).then_some(batch), ()))
            });
            self.appended = self.appended.max(done.map_err(Failure::of_append)?.depends_on);
        }
        Ok(())
    }

    /// Appends a record, or several if one would be too large. Merging a change again does no harm, so only the last one has
    /// to store the position.
    fn write(&mut self, content: RecordContent<'_>, must_store: bool, effects: &mut PullStats) -> Result<(), Failure> {
        let builder =
            RecordBuilder { links: &self.links, link: &self.link, items: &self.items, has_pulled: effects.pulled > 0 };
        let done = self.store.transact(WriteId::default(), self.epoch, |newest| {
            let Some(record) = builder.build(newest, content)? else { return Ok((None, None)) };
            let is_needed = record.has_changes || must_store && content.is_last;
            Ok((is_needed.then_some(record.batch), Some(record.effects)))
        });
        let done = match done {
            // This keeps atomic writes whole, however large the values are that they replace.
            Err(Error::Limit(_)) if content.losers == LoserPlacement::WithWinners => {
                self.write(RecordContent { losers: LoserPlacement::Alone, is_last: false, ..content }, false, effects)?;
                return self.write(RecordContent { losers: LoserPlacement::Written, ..content }, true, effects);
            }
            Err(Error::Limit(e)) if content.changes.len() + content.conflicts.len() < 2 => return Err(too_large(&e)),
            Err(Error::Limit(_)) => {
                let (changes, later_changes) = content.changes.split_at(content.changes.len() / 2);
                let (conflicts, later_conflicts) = content.conflicts.split_at(content.conflicts.len().div_ceil(2));
                self.write(RecordContent { changes, conflicts, is_last: false, ..content }, true, effects)?;
                let rest = RecordContent { changes: later_changes, conflicts: later_conflicts, ..content };
                return self.write(rest, true, effects);
            }
            done => done.map_err(Failure::of_append)?,
        };
        effects.add(done.result.ok_or_else(removed)?);
        // If nothing has changed, that may be due to records of another link, which are not committed yet.
        self.appended = self.appended.max(done.depends_on);
        if done.position.is_some() && content.is_last {
            self.stored = StoredPosition { lsn: content.at.lsn, written: Instant::now() };
            self.must_acknowledge = false;
        }
        Ok(())
    }
}

/// Whether the other cluster says which tombstones it has removed. Release 0.3.0 does not.
fn keeps_removed(at: &LinkPosition) -> bool {
    at.state.as_ref().is_some_and(|state| state.keeps_removed)
}

fn too_large(e: &impl std::fmt::Display) -> Failure {
    Failure::limit_exceeded(format!("a value of the other cluster cannot be stored: {e}"))
}
