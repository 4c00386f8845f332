//! Merges what another cluster sends into this one. Each message becomes at most one record, unless it is too large.
//!
//! The copier does not wait for the commit of each record. It reports a position to the other cluster only when all records up
//! to there are committed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::{Newest, Store, WriteId};
use mainstay_engine::{CommitTs, Epoch, Error, Lsn};
use mainstay_proto::v1::{
    FollowReport, FollowResponse, FollowStart, KeyDigests, LinkComparison, LinkEntry, LinkPosition, LinkState,
    StoredLink,
};
use prost::Message;
use tokio::task::block_in_place;
use tokio::time::Instant;

use super::compare::{self, PendingPage};
use super::decide::{Action, Decision, LocalFacts, Side, decide};
use super::stored::{self, STATE};
use super::{Link, Links, VERSION, conflicts, message};
use crate::service::stamps::encoding::{self, Item, ItemReader, LocalItem, MARKERS, RESENT};
use crate::service::stamps::item::Origin;
use crate::service::system_keys::SystemKey;
use crate::service::{Class, Code, Demand, Failure, RoleChecks, Source, deadline, detach_from_lease, put_next_version};

/// The copier waits when this many of its records, or this many bytes, are not committed.
const UNCOMMITTED_RECORDS: usize = 16;
const UNCOMMITTED_BYTES: usize = 4 << 20;
/// Minimum time between two records that only say what was seen.
const ACKNOWLEDGE_INTERVAL: Duration = Duration::from_millis(500);
/// The position is also stored when it has moved by this many records without keys, so that the other cluster can release them.
const IDLE_RECORDS: u64 = 1000;
/// Maximum distance of a stamp from the clock of this cluster: ten years.
const AHEAD_MAX_US: u64 = 3653 * 86_400 * 1_000_000;

/// A key and its state in the other cluster.
type Change = (Bytes, Option<Item>);

/// Copies from one cluster while this node is the primary of one epoch.
#[derive(Debug)]
pub struct Copier {
    links: Arc<Links>,
    store: Arc<Store>,
    epoch: Epoch,
    own: LinkState,
    /// Its position is that of the last message.
    link: Link,
    items: ItemReader,
    pending_page: Option<PendingPage>,
    /// The position in the last record, and when that was written.
    stored: (u64, Instant),
    /// Whether the other cluster waits to learn what this one has seen.
    must_acknowledge: bool,
    /// For each message: the last record of the copier, the size of the message, and what to report after the commit.
    uncommitted: VecDeque<(Lsn, usize, FollowReport)>,
    appended: Lsn,
}

/// The content of one record.
#[derive(Clone, Copy)]
struct Work<'a> {
    changes: &'a [Change],
    conflicts: &'a [LinkEntry],
    /// The position of the message.
    at: &'a LinkPosition,
    /// Whether the record completes the message, and so stores the position and what was seen.
    is_last: bool,
    /// Write only the losers of conflicts, because a large loser and a large winner do not fit into one record.
    only_losers: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    copied: u64,
    conflicts: u64,
}

impl Links {
    /// Creates the copier of a link.
    ///
    /// # Errors
    /// This node is not the primary, the link was removed, or reading failed.
    pub async fn copier(self: &Arc<Self>, id: u64) -> Result<Copier, Failure> {
        let (view, epoch, known) = self.current_links().await?;
        let (own, link) = known.state.zip(known.links.into_iter().find(|l| l.id == id)).ok_or_else(removed)?;
        Ok(Copier {
            links: Arc::clone(self),
            store: Arc::clone(self.driver.require_store()?),
            epoch,
            items: block_in_place(|| ItemReader::new(&view, own.old_origin))?,
            own,
            pending_page: None,
            stored: (link.position.lsn, Instant::now()),
            link,
            must_acknowledge: true,
            uncommitted: VecDeque::new(),
            appended: Lsn::ZERO,
        })
    }

    /// Notes why this cluster does not read from another one. Returns whether it did until now.
    pub fn note_link_down(&self, id: u64, why: String) -> bool {
        self.live(id, |live| {
            let before = live.down.take();
            live.down = Some((before.as_ref().map_or_else(Instant::now, |(since, _)| *since), why));
            before.is_none_or(|(_, why)| why.is_empty())
        })
    }
}

fn removed() -> Failure {
    Failure::bad("the link was removed")
}

impl Copier {
    /// The link.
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
        self.link.position.compare_from.is_some()
    }

    /// Whether an operator has asked for a comparison, which needs a new call.
    #[must_use]
    pub fn wants_comparison(&self) -> bool {
        self.links.live(self.link.id, |live| live.wants_comparison)
    }

    /// Returns the first message of a call.
    pub fn begin_call(&mut self) -> FollowStart {
        self.pending_page = None;
        // Reports about the last call may be about another timeline.
        self.uncommitted.iter_mut().for_each(|(_, _, report)| *report = FollowReport::default());
        let position = &self.link.position;
        FollowStart {
            version: VERSION,
            cluster_id: self.store.identity().cluster.to_string(),
            origin: self.own.origin,
            link_id: self.link.id,
            timeline: position.state.as_ref().map_or(0, |state| state.timeline),
            lsn: if self.wants_comparison() { 0 } else { position.lsn },
            wants_conflicts: position.compare_from.as_ref().is_some_and(Bytes::is_empty),
        }
    }

    /// Returns the next request of a comparison, if one is due.
    ///
    /// # Errors
    /// Reading failed.
    pub fn next_digests(&mut self) -> Result<Option<KeyDigests>, Failure> {
        let Some(start) = self.link.position.compare_from.clone().filter(|_| self.pending_page.is_none()) else {
            return Ok(None);
        };
        let pending = block_in_place(|| compare::request_page(&self.items, self.store.view(), start));
        Ok(Some(self.pending_page.insert(pending.map_err(|e| self.links.service.read_failed(e))?).digests.clone()))
    }

    /// Whether the copier can take another message.
    #[must_use]
    pub fn has_room(&self) -> bool {
        let bytes: usize = self.uncommitted.iter().map(|(_, bytes, _)| bytes).sum();
        self.uncommitted.len() < UNCOMMITTED_RECORDS && bytes < UNCOMMITTED_BYTES
    }

    /// Waits until the next message is committed. Returns what to tell the other cluster.
    ///
    /// # Errors
    /// This node is no longer the primary.
    pub async fn committed(&mut self) -> Result<FollowReport, Failure> {
        let Some(&(lsn, _, report)) = self.uncommitted.front() else { return std::future::pending().await };
        let reached = self.store.applied().reached(lsn).await;
        // Another primary may have written a record with the same LSN.
        if reached.is_err() || self.store.log().last().epoch != self.epoch {
            return Err(Failure::epoch_ended());
        }
        self.uncommitted.pop_front();
        Ok(report)
    }

    /// Merges a message.
    ///
    /// # Errors
    /// The message is invalid, or writing failed. The copier can go on with a new call.
    pub async fn merge_message(&mut self, mut message: FollowResponse) -> Result<(), Failure> {
        let bytes = message.encoded_len();
        let arrived = self.store.env().clock.wall();
        let mut at = self.position_of(&mut message)?;
        let (changes, compared) = self.changes_of(&mut message, &mut at)?;
        let moved = !self.link.contact.fixed_addresses && !message.addresses.is_empty();
        if moved && message.addresses != self.link.contact.addresses {
            self.link.contact.addresses = std::mem::take(&mut message.addresses);
            self.must_acknowledge = true;
        }
        self.must_acknowledge |= message.had_writes || at.lsn.abs_diff(self.stored.0) >= IDLE_RECORDS;
        let is_due = self.must_acknowledge && self.stored.1.elapsed() >= ACKNOWLEDGE_INTERVAL;
        let must_store = is_due || message.restart || message.page.is_some();
        let mut counts = Counts::default();
        if must_store || !changes.is_empty() || !message.conflicts.is_empty() {
            let demand = Demand::new(Source::Link, bytes, deadline(None));
            self.links.service.admit(&[demand]).await.remove(0)?;
            let work =
                Work { changes: &changes, conflicts: &message.conflicts, at: &at, is_last: true, only_losers: false };
            block_in_place(|| self.write(work, must_store, &mut counts))?;
        }
        let lsn = if at.compare_from.is_none() { at.lsn } else { 0 };
        self.uncommitted.push_back((self.appended, bytes, FollowReport { lsn, stored_lsn: self.stored.0 }));
        self.link.position = at.clone();
        self.links.live(self.link.id, |live| {
            live.down = None;
            live.copied += counts.copied;
            live.conflicts += counts.conflicts;
            if message.restart {
                (live.wants_comparison, live.comparison) = (false, Some(LinkComparison::default()));
            }
            if message.page.is_some() {
                let comparison = live.comparison.get_or_insert_default();
                comparison.finished = at.compare_from.is_none() && !live.wants_comparison;
                comparison.keys += compared;
                comparison.differences += counts.copied;
                comparison.bytes += bytes as u64;
            }
            if message.at_end && at.compare_from.is_none() {
                live.caught_up = Some(Instant::now());
            }
            // A message with changes may have waited for others.
            if message.at_end
                && (changes.is_empty() || live.clock_difference_ms.is_none() || self.uncommitted.len() == 1)
            {
                let difference = (i128::from(message.sent_us) - i128::from(arrived.0)) / 1000;
                live.clock_difference_ms = i64::try_from(difference).ok();
            }
            live.position = Some(at);
        });
        Ok(())
    }

    /// Returns the position after a message, without the effect of its page.
    fn position_of(&self, message: &mut FollowResponse) -> Result<LinkPosition, Failure> {
        let mut at = self.link.position.clone();
        if let Some(state) = message.state.take() {
            let is_same = state.cluster.as_ref().is_some_and(|c| c.cluster_id == self.link.cluster().cluster_id);
            if !is_same || state.group != self.own.group {
                return Err(Failure::bad("another cluster answers at the address of the link"));
            }
            at.state = Some(state);
        }
        if message.restart {
            at.compare_from = Some(Bytes::new());
        }
        if message.restart || message.commit_ts_us != 0 {
            (at.lsn, at.commit_ts_us) = (message.lsn, message.commit_ts_us);
        }
        if let Some(report) = self.links.live(self.link.id, |live| live.report) {
            (at.report, at.report_timeline) = (Some(report), self.own.timeline);
        }
        Ok(at)
    }

    /// Returns the changes to merge, and the number of compared keys. Moves `at` after the page.
    fn changes_of(
        &mut self,
        message: &mut FollowResponse,
        at: &mut LinkPosition,
    ) -> Result<(Vec<Change>, u64), Failure> {
        let changes = std::mem::take(&mut message.items).into_iter().map(message::from_message);
        let mut changes: Vec<Change> = changes.collect::<Result<_, _>>()?;
        let latest = self.store.time().0.saturating_add(AHEAD_MAX_US);
        if changes.iter().any(|(_, item)| item.as_ref().is_some_and(|item| item.newest() > latest)) {
            return Err(Failure::bad("the clock of the other cluster is more than ten years ahead"));
        }
        let Some(page) = &message.page else {
            // A comparison will find the other keys.
            let reached = stored::reached(at);
            changes.retain(|(key, _)| reached.contains(key));
            return Ok((changes, 0));
        };
        let pending = self
            .pending_page
            .take()
            .ok_or_else(|| Failure::bad("the other cluster has sent a page without a request"))?;
        let mut theirs: BTreeMap<_, _> = changes.into_iter().collect();
        let compared = block_in_place(|| pending.complete(&self.items, &self.store.view(), page, &mut theirs));
        at.compare_from = (!page.end.is_empty()).then(|| Bytes::copy_from_slice(&page.end));
        Ok((theirs.into_iter().collect(), compared.map_err(|e| self.links.service.read_failed(e))?))
    }

    /// Appends a record, or several if one would be too large. Merging a change again does no harm, so only the last one has
    /// to store the position.
    fn write(&mut self, work: Work<'_>, must_store: bool, counts: &mut Counts) -> Result<(), Failure> {
        let done = self.store.transact(WriteId::default(), self.epoch, |newest| {
            let Some((batch, counts, has_changed)) = self.build_record(newest, work)? else { return Ok((None, None)) };
            Ok(((has_changed || must_store && work.is_last).then_some(batch), Some(counts)))
        });
        let done = match done {
            Err(Error::Limit(e)) => {
                let first = Work { is_last: false, ..work };
                let changes = work.changes.split_at(work.changes.len() / 2);
                let conflicts = work.conflicts.split_at(work.conflicts.len().div_ceil(2));
                let parts = match work.changes.len() + work.conflicts.len() {
                    2.. => [
                        Work { changes: changes.0, conflicts: conflicts.0, ..first },
                        Work { changes: changes.1, conflicts: conflicts.1, ..work },
                    ],
                    _ if !work.only_losers => {
                        let before = self.appended;
                        self.write(Work { only_losers: true, ..first }, false, counts)?;
                        return if self.appended > before {
                            self.write(work, true, counts)
                        } else {
                            Err(too_large(&e))
                        };
                    }
                    _ => return Err(too_large(&e)),
                };
                return parts.into_iter().try_for_each(|part| self.write(part, true, counts));
            }
            done => done.map_err(|e| self.links.service.append_failed(e))?,
        };
        let more = done.result.ok_or_else(removed)?;
        *counts = Counts { copied: counts.copied + more.copied, conflicts: counts.conflicts + more.conflicts };
        // If nothing has changed, that may be due to records of another link, which are not committed yet.
        self.appended = self.appended.max(done.depends_on);
        if done.position.is_some() && work.is_last {
            (self.stored, self.must_acknowledge) = ((work.at.lsn, Instant::now()), false);
        }
        Ok(())
    }

    /// Returns a record, and whether it has more than the position. Returns `None` if the link was removed.
    fn build_record(&self, newest: &Newest, work: Work<'_>) -> Result<Option<(Batch, Counts, bool)>, Error> {
        let (view, now) = (newest.view().with_expired(), newest.time());
        let link = stored::get::<StoredLink>(&view, &self.link.key(SystemKey::Link))?.filter(|l| l.id == self.link.id);
        let Some((link, mut state)) = link.zip(stored::get::<LinkState>(&view, &STATE)?) else { return Ok(None) };
        let before = (state.ahead_us, state.joining);
        // Earlier messages count even if they changed nothing, and so were not stored.
        let mut seen = stored::seen(&state);
        seen.extend(&stored::reached(&self.link.position), &stored::seen_at(&self.link.position));
        let (my_seen, their_seen) = (stored::with_own(seen.clone(), &state, now), stored::seen_at(work.at));
        let (mut batch, mut counts, mut unchanged) = (Batch::new(), Counts::default(), true);
        for (key, theirs) in work.changes {
            let local = self.items.get(&view, key)?;
            let facts = LocalFacts {
                is_leased: local.as_ref().is_some_and(|local| local.is_leased),
                is_from_before_join: state.joining && seen.of(key).0.is_empty(),
            };
            let (my_times, their_times) = (my_seen.of(key), their_seen.of(key));
            let mine = Side { item: local.as_ref().map(|local| &local.item), seen: &my_times };
            let decision = decide(now.0, &mine, &Side { item: theirs.as_ref(), seen: &their_times }, facts);
            let Some(Decision { merged, losers, action }) = decision else { continue };
            state.ahead_us = state.ahead_us.max(theirs.as_ref().map_or(0, Item::newest).saturating_sub(now.0));
            for loser in &losers {
                let name = |origin| self.name_of(origin, &state, work.at);
                counts.conflicts += conflicts::add(newest, &mut batch, key, loser, merged.as_ref(), name)?;
            }
            match (action, &merged) {
                _ if work.only_losers => {}
                (Action::Store, _) => {
                    store_item(&mut batch, key, local.as_ref(), merged.as_ref(), now)?;
                    counts.copied += 1;
                    unchanged &= merged == *theirs;
                }
                (Action::Resend, Some(item)) => resend_item(&mut batch, key, item)?,
                (Action::Resend | Action::Keep, _) => {}
            }
            unchanged &= losers.is_empty();
        }
        work.conflicts.iter().try_for_each(|entry| conflicts::copy(newest, &mut batch, entry))?;
        let has_changed = !batch.is_empty();
        if work.is_last {
            seen.extend(&stored::reached(work.at), &their_seen);
            stored::set_seen(&mut state, &seen);
            state.joining &= work.at.compare_from.is_some();
        }
        if before != (state.ahead_us, state.joining) {
            self.links.service.stamps().forget_mode(newest);
        }
        stored::put(&mut batch, &STATE, &state)?;
        if link.contact.as_ref() != Some(&self.link.contact) {
            self.link.put(&mut batch)?;
        }
        if work.is_last {
            let position = LinkPosition { unchanged, ..work.at.clone() };
            stored::put(&mut batch, &self.link.key(SystemKey::LinkPosition), &position)?;
        }
        Ok(Some((batch, counts, has_changed)))
    }

    /// Returns the name of the cluster with an origin, or nothing if it is unknown.
    fn name_of(&self, origin: Origin, own: &LinkState, at: &LinkPosition) -> String {
        let name = |state: &LinkState| {
            let has_it = [state.origin, state.old_origin].contains(&origin) || state.earlier_origins.contains(&origin);
            state.cluster.as_ref().filter(|_| has_it).map(|cluster| cluster.name.clone())
        };
        let of_others = || {
            let find = |live: &super::Progress| name(live.position.as_ref()?.state.as_ref()?);
            self.links.all_live(|all| all.values().find_map(find))
        };
        name(own).or_else(|| name(at.state.as_ref()?)).or_else(of_others).unwrap_or_default()
    }
}

fn too_large(e: &impl std::fmt::Display) -> Failure {
    Failure::new(Code::Limit, Class::NeverRetry, format!("a value of the other cluster cannot be stored: {e}"))
}

/// Puts an item into the log without changing its key.
fn resend_item(batch: &mut Batch, key: &[u8], item: &Item) -> Result<(), Error> {
    if item.is_marker() {
        return encoding::put_marker(batch, key, item.stamp);
    }
    Ok(encoding::encode(item, |value| batch.put_with(RESENT, key, &value)?.delete_in(RESENT, key).map(drop))?)
}

/// Replaces the state of a key.
fn store_item(
    batch: &mut Batch,
    key: &[u8],
    local: Option<&LocalItem>,
    merged: Option<&Item>,
    now: CommitTs,
) -> Result<(), Error> {
    let stored = local.and_then(|local| local.etcd);
    match merged {
        Some(item) if !item.is_marker() => {
            let previous = stored.filter(|_| local.is_some_and(|local| local.item.expiry.is_none_or(|e| e > now.0)));
            encoding::encode(item, |value| put_next_version(batch, key, value, previous, 0))?;
            return Ok(());
        }
        _ if stored.is_some() => {
            batch.delete_in(Keyspace::USER, key)?;
            detach_from_lease(batch, key, stored.map_or(0, |field| field.lease))?;
        }
        _ => {}
    }
    match merged {
        Some(marker) => encoding::put_marker(batch, key, marker.stamp)?,
        // An older marker must not take the place of the value.
        None => _ = batch.delete_in(MARKERS, key)?,
    }
    Ok(())
}
