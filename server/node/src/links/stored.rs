//! What a cluster stores about itself and its links, in the system keyspace.

use bytes::Bytes;
use mainstay_engine::batch::{Batch, Keyspace, Op, ops};
use mainstay_engine::record::{Kind, Record};
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, KeyBound, Result};
use mainstay_proto::v1::{LinkContact, LinkPosition, LinkSeen, LinkState, LinkTime, LinkedCluster, StoredLink};
use prost::Message;

use super::version_vectors::{CausalContext, RangeVectors, VersionVector};
pub(super) use crate::service::stamps::state::{STATE, decode, get, has_forked, is_of, is_restored};
use crate::service::system_keys::SystemKey;

/// A link to another cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Link {
    /// Names the link in both clusters.
    pub id: u64,
    /// How to reach the other cluster.
    pub contact: LinkContact,
    /// The token with which this cluster reads from the other one.
    pub token: String,
    pub(super) position: LinkPosition,
}

/// The state of a cluster and its links.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoredLinks {
    /// The state of this cluster, or `None` if it has never had a link.
    pub(super) state: Option<LinkState>,
    /// The links to other clusters.
    pub links: Vec<Link>,
}

impl Link {
    /// The other cluster.
    #[must_use]
    pub fn cluster(&self) -> LinkedCluster {
        self.contact.cluster.clone().unwrap_or_default()
    }

    pub(super) fn key(&self, kind: SystemKey) -> Vec<u8> {
        key(kind, self.contact.cluster.as_ref().map_or("", |c| &c.cluster_id).as_bytes())
    }

    /// Stores the link without its position.
    pub(super) fn put(&self, batch: &mut Batch) -> Result<()> {
        let stored = StoredLink { id: self.id, contact: Some(self.contact.clone()), token: self.token.clone() };
        put(batch, &self.key(SystemKey::Link), &stored)
    }

    pub(super) fn delete(&self, batch: &mut Batch) -> Result<()> {
        batch.delete_in(Keyspace::SYSTEM, &self.key(SystemKey::Link))?;
        batch.delete_in(Keyspace::SYSTEM, &self.key(SystemKey::LinkPosition))?;
        Ok(())
    }
}

impl StoredLinks {
    pub(super) fn read(view: &View) -> Result<Self> {
        let Some(state) = get(view, &STATE)? else { return Ok(Self::default()) };
        let mut links = Vec::new();
        for entry in view.scan_prefix(Keyspace::SYSTEM, &[SystemKey::Link as u8], false) {
            let StoredLink { id, contact, token } = decode(&entry?.envelope)?;
            let mut link = Link { id, contact: contact.unwrap_or_default(), token, ..Link::default() };
            let start = || LinkPosition { compare_from: Some(Bytes::new()), ..LinkPosition::default() };
            link.position = get(view, &link.key(SystemKey::LinkPosition))?.unwrap_or_else(start);
            links.push(link);
        }
        Ok(Self { state: Some(state), links })
    }
}

pub(super) fn key(kind: SystemKey, rest: &[u8]) -> Vec<u8> {
    [&[kind as u8], rest].concat()
}

pub(super) fn put(batch: &mut Batch, key: &[u8], message: &impl Message) -> Result<()> {
    batch.put_with(Keyspace::SYSTEM, key, &Value::plain(&message.encode_to_vec()))?;
    Ok(())
}

/// What a cluster has seen of other origins.
pub(super) fn seen(state: &LinkState) -> CausalContext {
    let times = |entry: &LinkSeen| VersionVector(entry.times.iter().map(|t| (t.origin, t.time)).collect());
    let ranges = |entries: &[LinkSeen]| {
        RangeVectors(entries.iter().map(|entry| (KeyBound::decode(entry.end.to_vec()), times(entry))).collect())
    };
    CausalContext { writes: ranges(&state.seen), removed: ranges(&state.removed) }
}

pub(super) fn version_vector_to_message(times: &VersionVector) -> Vec<LinkTime> {
    times.0.iter().map(|(origin, time)| LinkTime { origin: *origin, time: *time }).collect()
}

pub(super) fn set_seen(state: &mut LinkState, seen: &CausalContext) {
    let entry = |(until, of_range): (&KeyBound, &VersionVector)| LinkSeen {
        end: Bytes::copy_from_slice(until.encoded()),
        times: version_vector_to_message(of_range),
    };
    state.seen = seen.writes.0.iter().map(entry).collect();
    state.removed = seen.removed.0.iter().map(entry).collect();
}

/// Adds the writes of a cluster up to a commit timestamp to what it has seen.
pub(super) fn with_own(mut seen: CausalContext, state: &LinkState, at: CommitTs) -> CausalContext {
    seen.writes.extend(&KeyBound::End, &RangeVectors::all_keys(state.origin, at.0.saturating_add(state.ahead_us)));
    seen
}

/// What a cluster has seen of other origins, and through a link up to a position. The position counts even if its messages
/// changed nothing, and so were not stored.
pub(super) fn seen_with(state: &LinkState, position: &LinkPosition) -> CausalContext {
    let mut seen = seen(state);
    seen.extend(&reached(position), &seen_at(position));
    seen
}

pub(super) fn state_in(record: &Record<'_>) -> Result<Option<LinkState>> {
    for op in operations(record) {
        if let Op::Put { keyspace: Keyspace::SYSTEM, key, envelope } = op?
            && key == STATE
        {
            return decode(envelope).map(Some);
        }
    }
    Ok(None)
}

pub(super) fn operations<'a>(record: &Record<'a>) -> impl Iterator<Item = Result<Op<'a>>> + use<'a> {
    ops(if record.header.kind == Kind::Batch { record.body } else { &[] }).map(|op| Ok(op?))
}

/// What the other cluster had seen at a position.
pub(super) fn seen_at(position: &LinkPosition) -> CausalContext {
    let of = |state| with_own(seen(state), state, CommitTs(position.commit_ts_us));
    position.state.as_ref().map(of).unwrap_or_default()
}

/// The keys for which a link follows the log. It still has to compare the others.
pub(super) fn reached(position: &LinkPosition) -> KeyBound {
    position.compare_from.as_ref().map_or(KeyBound::End, |key| KeyBound::Key(key.to_vec()))
}

/// Returns a position that says how far its comparison has applied differences. Until it changes a key, all reads are whole.
pub(super) fn after_pull(at: &LinkPosition, has_pulled: bool) -> LinkPosition {
    let from = at.compare_from.as_ref().filter(|_| has_pulled || !at.applied_until.is_empty());
    LinkPosition {
        applied_until: from.map(|from| from.max(&at.applied_until).clone()).unwrap_or_default(),
        ..at.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applied_differences_count_from_the_first_change_until_a_comparison_ends() {
        let mut at = LinkPosition::default();
        // The fourth step is a comparison that begins again.
        let steps = [
            ("c", false, ""),
            ("f", true, "f"),
            ("m", false, "m"),
            ("", false, "m"),
            ("d", true, "m"),
            ("x", false, "x"),
        ];
        for (from, has_pulled, until) in steps {
            at = after_pull(&LinkPosition { compare_from: Some(from.into()), ..at }, has_pulled);
            assert_eq!(at.applied_until, until, "at {from}");
        }
        assert!(after_pull(&LinkPosition { compare_from: None, ..at }, true).applied_until.is_empty());
    }
}
