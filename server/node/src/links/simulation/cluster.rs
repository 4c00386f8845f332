//! A simulated cluster. It is one state machine with a log, because its own replication is checked elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use mainstay_engine::KeyBound;

use crate::links::version_vectors::{CausalContext, RangeVectors};
use crate::service::stamps::item::{self, LinkTime, OriginId, Payload, Stamp};

pub(super) type Key = u8;
pub(super) type Lsn = u64;
/// Number of a write in the ledger.
pub(super) type Id = usize;
pub(super) type Item = item::StampedItem<Value>;
pub(super) type Conflict = (Key, Stamp, LostVersion);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LostVersion {
    Delete,
    Value(Id),
    /// The increments of an origin from the stamp up to this time.
    Increments(LinkTime),
}

/// Returns the entries for the list of conflicts.
pub(super) fn conflicts_of(key: Key, loser: &Item) -> impl Iterator<Item = Conflict> {
    let lost = loser.value.map_or(LostVersion::Delete, |value| LostVersion::Value(value.id));
    let write = (loser.stamp != Stamp::default()).then_some((key, loser.stamp, lost));
    let parts = loser
        .parts
        .iter()
        .map(move |(origin, p)| (key, Stamp { time: p.first, origin: *origin }, LostVersion::Increments(p.last)));
    write.into_iter().chain(parts)
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Value {
    pub(super) number: i64,
    /// The value is not a number.
    pub(super) is_text: bool,
    /// The write that set it. Only the checks use this.
    pub(super) id: Id,
}

impl Payload for Value {
    fn is_number(&self) -> bool {
        !self.is_text
    }
}

/// Returns what a client reads.
pub(super) fn shown(item: &Item) -> Option<i64> {
    let added: i64 = item.parts.values().map(|part| part.sum).sum();
    (!item.is_tombstone()).then(|| item.value.map_or(0, |value| value.number) + added)
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Ids([u64; 12]);

impl Ids {
    pub(super) fn insert(&mut self, id: Id) {
        self.0[id / 64] |= 1 << (id % 64);
    }

    pub(super) const fn contains(&self, id: Id) -> bool {
        self.0[id / 64] >> (id % 64) & 1 == 1
    }

    /// The writes that `other` does not have.
    pub(super) fn without(&self, other: &Ids) -> Ids {
        Ids(std::array::from_fn(|i| self.0[i] & !other.0[i]))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Id> + use<> {
        let words = self.0.into_iter().enumerate().filter(|(_, word)| *word != 0);
        words.flat_map(|(i, word)| (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| i * 64 + bit))
    }
}

#[derive(Clone, Default)]
pub(super) struct Link {
    /// Position in the log of the other cluster, and the timeline that this log belongs to.
    pub(super) timeline: OriginId,
    pub(super) at: Lsn,
    /// The record at this position. Its address stands for its hash.
    pub(super) record: Option<Rc<Record>>,
    /// What the other cluster had seen at this position.
    pub(super) seen: CausalContext,
    /// The link follows the log for all keys below this one. It still has to compare the others.
    pub(super) reached: Key,
    /// State of the other cluster that is on its way.
    pub(super) page: Option<Rc<Cluster>>,
    /// The other cluster waits until we say what we have seen.
    pub(super) must_report: bool,
}

/// The state of a key in a record. The last write is only for the checks.
pub(super) type Change = (Key, Option<Item>, Option<Id>);

#[derive(Default)]
pub(super) struct Record {
    pub(super) changes: Vec<Change>,
    pub(super) seen: CausalContext,
    /// The cluster that sent these changes, and its origin, if all of them were pulled as they are.
    pub(super) pulled_from: Option<(usize, OriginId)>,
    pub(super) conflicts: BTreeSet<Conflict>,
    pub(super) knows: Ids,
}

#[derive(Clone, Default)]
pub(super) struct Cluster {
    pub(super) origin: OriginId,
    /// The origin that the cluster drew when it joined or was restored.
    pub(super) timeline: OriginId,
    /// The origin of values without a stamp.
    pub(super) old_origin: OriginId,
    pub(super) lsn: Lsn,
    pub(super) log: BTreeMap<Lsn, Rc<Record>>,
    /// Records up to here can no longer be read.
    pub(super) released: Lsn,
    /// Whether writes get stamps, because the cluster has or had a link.
    pub(super) stamps: bool,
    pub(super) commit: LinkTime,
    /// Added to commit timestamps to get the time of a stamp.
    pub(super) ahead: LinkTime,
    /// Time of our newest stamp.
    pub(super) own: LinkTime,
    pub(super) items: BTreeMap<Key, Item>,
    /// The keys whose value has a lease. Their items are tombstones.
    pub(super) leased: BTreeSet<Key>,
    pub(super) seen: CausalContext,
    pub(super) links: Vec<Option<Link>>,
    /// The part of `seen`, `links` and `ahead` that is in the log, and so survives a crash.
    pub(super) logged: (CausalContext, Vec<Option<Link>>),
    pub(super) logged_ahead: LinkTime,
    pub(super) conflicts: BTreeSet<Conflict>,
    /// For the checks: the newest write of each key, and all writes that were taken into account.
    pub(super) last: BTreeMap<Key, Id>,
    pub(super) knows: Ids,
}

impl Cluster {
    /// Adds our own writes to what we have seen.
    pub(super) fn with_own(&self, seen: &CausalContext) -> CausalContext {
        let mut seen = seen.clone();
        seen.writes.extend(&KeyBound::End, &RangeVectors::all_keys(self.origin, self.own));
        seen
    }

    pub(super) fn is_alone(&self) -> bool {
        self.links.iter().all(Option::is_none)
    }

    /// Whether a reader has read a record that this cluster has forgotten. Too old a position proves nothing.
    pub(super) fn has_forgotten(&self, link: &Link) -> bool {
        let hash = |record: Option<&Rc<Record>>| record.map(Rc::as_ptr);
        let differs = link.at > self.lsn || hash(self.log.get(&link.at)) != hash(link.record.as_ref());
        link.timeline == self.timeline && link.at >= self.released && differs
    }

    /// A link that begins with a comparison at the end of our log.
    pub(super) fn comparison(&self) -> Link {
        let record = self.log.get(&self.lsn).cloned();
        Link { timeline: self.timeline, at: self.lsn, record, must_report: true, ..Link::default() }
    }

    /// The log is no longer kept for links that are behind. The hash of its last record stays known.
    pub(super) fn release_log(&mut self) {
        self.released = self.lsn;
        self.log = self.log.split_off(&self.lsn);
    }

    /// The state of a key, as another cluster gets it.
    pub(super) fn change(&self, key: Key) -> Change {
        (key, self.items.get(&key).cloned(), self.last.get(&key).copied())
    }

    /// Makes later stamps higher than those of an item.
    pub(super) fn raise_clock(&mut self, item: &Item) {
        self.ahead = self.ahead.max(item.newest().saturating_sub(self.commit));
    }

    /// Appends a record with the state of some keys, after the changes that it has. `log` says whether it also stores `seen` and the positions.
    pub(super) fn append(&mut self, keys: &BTreeSet<Key>, log: bool, mut record: Record) {
        self.lsn += 1;
        record.changes.extend(keys.iter().map(|key| self.change(*key)));
        if log {
            self.links.iter_mut().flatten().for_each(|l| l.must_report = false);
            self.logged = (self.seen.clone(), self.links.clone());
        }
        self.conflicts.extend(&record.conflicts);
        self.logged_ahead = self.ahead;
        record.seen = self.with_own(&self.logged.0);
        record.knows = self.knows;
        self.log.insert(self.lsn, Rc::new(record));
    }

    pub(super) fn crash(&mut self) {
        (self.seen, self.links) = self.logged.clone();
        self.ahead = self.logged_ahead;
        self.links.iter_mut().flatten().for_each(|l| l.page = None);
    }
}
