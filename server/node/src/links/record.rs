//! Builds the record that carries out the decisions about another cluster's changes.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::limits::METADATA_BYTES_MAX;
use mainstay_engine::store::Newest;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Error};
use mainstay_proto::v1::{LinkEntry, LinkPosition, LinkState, StoredLink};

use super::conflicts::ConflictAdditions;
use super::decide::{KeyFacts, MergeAction, MergeDecision, decide};
use super::merge::KeyState;
use super::stored::{self, STATE};
use super::version_vectors::CausalContext;
use super::{Link, LinkManager};
use crate::service::stamps::encoding::{self, Item, ItemReader, LocalItem, PutContent, RESENT, TOMBSTONES};
use crate::service::stamps::item::OriginId;
use crate::service::system_keys::SystemKey;
use crate::service::{detach_from_lease, put_next_version};

/// Maximum length of the field that etcd's clients need in the metadata.
const ETCD_FIELD_BYTES: usize = 32;

/// The state of a key in the other cluster.
#[derive(Debug)]
pub(super) struct PulledChange {
    pub key: Bytes,
    pub item: Option<Item>,
    /// The other cluster has replaced the value since.
    pub is_replaced: bool,
    /// What the other cluster had seen when the key had this state.
    pub seen: Arc<CausalContext>,
}

#[derive(Clone, Copy)]
pub(super) struct RecordContent<'a> {
    pub changes: &'a [PulledChange],
    pub conflicts: &'a [LinkEntry],
    /// The position of the message.
    pub at: &'a LinkPosition,
    /// Whether the record completes the message, and so stores the position and what was seen.
    pub is_last: bool,
    pub losers: LoserPlacement,
}

/// Where the losers of conflicts go. If they do not fit into the record of their winners, they get earlier ones.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LoserPlacement {
    WithWinners,
    /// The record contains only the losers.
    Alone,
    /// Earlier records contain the losers.
    Written,
}

#[derive(Debug, Default)]
pub(super) struct PullStats {
    pub pulled: u64,
    pub conflicts: u64,
    /// The values that were stored without the fields of their metadata.
    pub without_fields: u64,
    /// The entries of lost increments whose sum may include known ones.
    pub unclear: Vec<Vec<u8>>,
}

impl PullStats {
    pub(super) fn add(&mut self, more: Self) {
        self.pulled += more.pulled;
        self.conflicts += more.conflicts;
        self.without_fields += more.without_fields;
        self.unclear.extend(more.unclear);
    }
}

pub(super) struct BuiltRecord {
    pub batch: Batch,
    pub effects: PullStats,
    /// Whether the batch has more than the position and what was seen.
    pub has_changes: bool,
}

pub(super) struct RecordBuilder<'a> {
    pub links: &'a LinkManager,
    /// The link, with the position of the last message that was merged.
    pub link: &'a Link,
    pub items: &'a ItemReader,
    /// Whether an earlier record of the same message has changed a key.
    pub has_pulled: bool,
}

impl RecordBuilder<'_> {
    /// Returns a record, or `None` if the link was removed.
    pub(super) fn build(&self, newest: &Newest, content: RecordContent<'_>) -> Result<Option<BuiltRecord>, Error> {
        // An expired value counts like a tombstone until it is deleted, so the merge must see it.
        let view = newest.view().with_expired();
        let now = newest.time();
        let link = stored::get::<StoredLink>(&view, &self.link.key(SystemKey::Link))?.filter(|l| l.id == self.link.id);
        let Some((link, mut state)) = link.zip(stored::get::<LinkState>(&view, &STATE)?) else { return Ok(None) };
        let before = (state.ahead_us, state.joining);
        let mut seen = stored::seen_with(&state, &self.link.position);
        let my_seen = stored::with_own(seen.clone(), &state, now);
        let mut batch = Batch::new();
        let mut effects = PullStats::default();
        let mut unchanged = true;
        let mut conflicts = ConflictAdditions::new(newest);
        for PulledChange { key, item, is_replaced, seen: their_seen } in content.changes {
            let local = self.items.get(&view, key)?;
            let facts = KeyFacts {
                is_leased: local.as_ref().is_some_and(|local| local.is_leased),
                is_from_before_join: state.joining && seen.writes.of(key).0.is_empty(),
                is_replaced: *is_replaced,
            };
            let [seen_here, seen_there] = [&my_seen, their_seen].map(|context| context.writes.of(key));
            let [removed_here, removed_there] = [&my_seen, their_seen].map(|context| context.removed.of(key));
            let my_item = local.as_ref().map(|local| &local.item);
            let mine = KeyState { item: my_item, seen: &seen_here, removed: &removed_here };
            let theirs = KeyState { item: item.as_ref(), seen: &seen_there, removed: &removed_there };
            let Some(decision) = decide(now.0, &mine, &theirs, facts) else { continue };
            let MergeDecision { merged, losers, action, must_send_back } = decision;
            // The link clock must not be behind a pulled stamp, or a later write of this cluster would lose against it.
            state.ahead_us = state.ahead_us.max(item.as_ref().map_or(0, Item::newest).saturating_sub(now.0));
            for loser in &losers {
                let name = |origin| self.name_of(origin, &state, content.at);
                let is_known = |stamp| mine.seen.covers(stamp) && theirs.seen.covers(stamp);
                conflicts.add(key, loser, merged.as_ref(), name, is_known)?;
            }
            match action {
                _ if content.losers == LoserPlacement::Alone => {}
                MergeAction::Store => {
                    delete_missing_key(&mut batch, key, &mine, merged.as_ref().filter(|_| !state.joining))?;
                    let stored = merged.as_ref().map(fitted);
                    store_item(&mut batch, key, local.as_ref(), stored.as_deref(), now)?;
                    effects.pulled += 1;
                    effects.without_fields += u64::from(matches!(stored, Some(Cow::Owned(_))));
                    unchanged &= merged == *item;
                }
                MergeAction::Resend => resend_item(&mut batch, key, merged.as_ref())?,
                MergeAction::Keep => {}
            }
            unchanged &= !must_send_back;
        }
        content.conflicts.iter().try_for_each(|entry| conflicts.add_pulled(entry))?;
        // The conflicts that a joining cluster gets are not new.
        effects.conflicts = if state.joining { 0 } else { conflicts.new };
        effects.unclear = conflicts.write(&mut batch)?;
        let has_changes = !batch.is_empty();
        if content.is_last {
            seen.extend(&stored::reached(content.at), &stored::seen_at(content.at));
            stored::set_seen(&mut state, &seen);
            state.joining &= content.at.compare_from.is_some();
        }
        if before != (state.ahead_us, state.joining) {
            self.links.service.stamps().forget_mode(newest);
        }
        stored::put(&mut batch, &STATE, &state)?;
        if link.contact.as_ref() != Some(&self.link.contact) {
            self.link.put(&mut batch)?;
        }
        if content.is_last {
            self.put_position(&mut batch, content.at, unchanged, &effects)?;
        }
        Ok(Some(BuiltRecord { batch, effects, has_changes }))
    }

    /// Stores the position after a message. `unchanged` says that each key has the state that the other cluster has sent.
    fn put_position(
        &self,
        batch: &mut Batch,
        at: &LinkPosition,
        unchanged: bool,
        effects: &PullStats,
    ) -> Result<(), Error> {
        let position = LinkPosition { unchanged, ..stored::after_pull(at, self.has_pulled || effects.pulled > 0) };
        stored::put(batch, &self.link.key(SystemKey::LinkPosition), &position)
    }

    /// Returns the name of the cluster with an origin, or nothing if it is unknown.
    fn name_of(&self, origin: OriginId, own: &LinkState, at: &LinkPosition) -> String {
        let name = |state: &LinkState| {
            let has_it = [state.origin, state.old_origin].contains(&origin) || state.earlier_origins.contains(&origin);
            state.cluster.as_ref().filter(|_| has_it).map(|cluster| cluster.name.clone())
        };
        let of_others = || {
            let find = |live: &super::LinkProgress| name(live.position.as_ref()?.state.as_ref()?);
            self.links.with_all_progress(|all| all.values().find_map(find))
        };
        name(own).or_else(|| name(at.state.as_ref()?)).or_else(of_others).unwrap_or_default()
    }
}

/// Leaves out the fields of a value's metadata if they have no room beside its stamp and its parts. One such value must not
/// stop a link. The cluster that has written it keeps them.
fn fitted(item: &Item) -> Cow<'_, Item> {
    match &item.value {
        Some(PutContent { data, fields })
            if !fields.is_empty() && encoding::encode(item, |value| value.metadata.len()) > METADATA_BYTES_MAX =>
        {
            Cow::Owned(Item { value: Some(PutContent { data: data.clone(), fields: Bytes::new() }), ..item.clone() })
        }
        _ => Cow::Borrowed(item),
    }
}

/// Adds the delete of a key that is missing here, if another cluster has just deleted it. The log of that cluster has this delete too,
/// and `undo` must not bring the key back.
fn delete_missing_key(
    batch: &mut Batch,
    key: &[u8],
    mine: &KeyState<'_, PutContent>,
    merged: Option<&Item>,
) -> Result<(), Error> {
    let is_new_delete = merged.is_some_and(|item| item.is_tombstone() && !mine.seen.covers(item.stamp));
    if is_new_delete && mine.item.is_none_or(Item::is_tombstone) {
        batch.delete_in(Keyspace::USER, key)?;
    }
    Ok(())
}

/// Puts the state of a key into the log without changing the key.
fn resend_item(batch: &mut Batch, key: &[u8], item: Option<&Item>) -> Result<(), Error> {
    let mut resend = |value: Value<'_>| batch.put_with(RESENT, key, &value)?.delete_in(RESENT, key).map(drop);
    match item {
        Some(tombstone) if tombstone.is_tombstone() => encoding::put_tombstone(batch, key, tombstone.stamp),
        Some(item) => Ok(encoding::encode(&fitted(item), resend)?),
        // A stamp of zeros without parts says that the key is absent.
        None => Ok(encoding::encode(&Item::default(), &mut resend)?),
    }
}

pub(super) fn store_item(
    batch: &mut Batch,
    key: &[u8],
    local: Option<&LocalItem>,
    merged: Option<&Item>,
    now: CommitTs,
) -> Result<(), Error> {
    let stored = local.and_then(|local| local.etcd);
    match merged {
        Some(item) if !item.is_tombstone() => {
            let previous = stored.filter(|_| local.is_some_and(|local| local.item.expiry.is_none_or(|e| e > now.0)));
            encoding::encode(item, |value| {
                let previous = previous.filter(|_| value.metadata.len() + ETCD_FIELD_BYTES <= METADATA_BYTES_MAX);
                put_next_version(batch, key, value, previous, 0)
            })?;
            return Ok(());
        }
        _ if stored.is_some() => {
            batch.delete_in(Keyspace::USER, key)?;
            detach_from_lease(batch, key, stored.map_or(0, |field| field.lease))?;
        }
        _ => {}
    }
    match merged {
        Some(tombstone) => encoding::put_tombstone(batch, key, tombstone.stamp)?,
        // An older tombstone must not take the place of the value.
        None => _ = batch.delete_in(TOMBSTONES, key)?,
    }
    Ok(())
}
