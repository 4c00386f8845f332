//! The list of the values that lost a conflict.
//!
//! The record that replaces a value also lists it. The key of an entry consists of the loser's stamp and key, so clusters that
//! find the same conflict write the same entry. All linked clusters pull the entries, which expire by themselves.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use mainstay_engine::batch::{Batch, Condition, Expect, Keyspace};
use mainstay_engine::codec::Malformed;
use mainstay_engine::limits::KEY_BYTES_MAX;
use mainstay_engine::store::{Newest, Store, WriteId};
use mainstay_engine::tree::{Entry, Scan, View};
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Error, KeyRange};
use mainstay_proto::v1::{Conflict, LinkEntry, LinkState, ListConflictsResponse, StoredConflict, TakeConflictResponse};
use mainstay_tasks::blocking;
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::LinkManager;
use super::admin::CurrentLinks;
use crate::service::stamps::encoding::{self, Item, ItemReader};
use crate::service::stamps::item::{CounterPart, OriginId, Stamp};
use crate::service::system_keys::SystemKey;
use crate::service::{Ack, Code, Failure, Operation, Precondition, RetryClass, Write, deadline};

const KIND: u8 = SystemKey::Conflict as u8;
/// Length of the key of an entry before the user's key: the kind, the stamp, and whether increments were lost.
const KEY_PREFIX: usize = 14;
/// How long a conflict is listed.
const KEEP_US: u64 = 30 * 86_400 * 1_000_000;
/// Maximum length of the winner's value and of the loser's fields in an entry. They are in its metadata, which is limited.
const WINNER_BYTES: usize = 256;
const FIELDS_BYTES: usize = 3 << 10;
/// Maximum length of the loser's value in a list.
const LOST_BYTES: usize = 4 << 10;
/// A page ends after this many bytes, or after looking at this many entries.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_ENTRIES: usize = 4096;
/// Maximum number of earlier versions of a key in which a part of a number is looked for.
const VERSIONS_MAX: usize = 64;
/// Minimum number of digits that name a conflict.
const ID_DIGITS_MIN: usize = 6;

pub(super) fn is_key(key: &[u8]) -> bool {
    key.len() >= KEY_PREFIX && key.first() == Some(&KIND)
}

fn start_of(bytes: &[u8], length: usize) -> Bytes {
    Bytes::copy_from_slice(bytes.get(..length).unwrap_or(bytes))
}

#[derive(Clone)]
struct ListedConflict {
    conflict: StoredConflict,
    /// The value or the sum that lost.
    data: Bytes,
    expiry: Option<CommitTs>,
}

/// The entries that one record adds to the list of conflicts, or updates.
pub(super) struct ConflictAdditions<'a> {
    newest: &'a Newest,
    entries: BTreeMap<Vec<u8>, ListedConflict>,
    /// The number of entries that were not in the list.
    pub new: u64,
}

impl<'a> ConflictAdditions<'a> {
    pub(super) const fn new(newest: &'a Newest) -> Self {
        Self { newest, entries: BTreeMap::new(), new: 0 }
    }

    /// Returns an entry. Its data is empty unless it is a sum, because other entries never change.
    fn get(&self, entry: &[u8]) -> Result<Option<ListedConflict>, Error> {
        let read = |_, envelope: &[u8]| {
            let DecodedEntry { conflict, lost, .. } = decode(entry, envelope)?;
            let data = if conflict.is_increment { Bytes::copy_from_slice(lost) } else { Bytes::new() };
            Ok(ListedConflict { conflict, data, expiry: Value::decode(envelope)?.expiry })
        };
        match self.entries.get(entry) {
            Some(listed) => Ok(Some(listed.clone())),
            None => self.newest.get_with(Keyspace::SYSTEM, entry, read)?.transpose(),
        }
    }

    /// Adds an entry, or merges what it knows about increments into the existing one.
    fn insert(&mut self, entry: Vec<u8>, new: ListedConflict) -> Result<(), Error> {
        let Some(old) = self.get(&entry)? else {
            self.new += 1;
            self.entries.insert(entry, new);
            return Ok(());
        };
        let known = |listed: &ListedConflict| listed.conflict.known_sum.map(|sum| (listed.conflict.known_until, sum));
        let best = known(&old).max(known(&new));
        let is_later = new.conflict.last_increment > old.conflict.last_increment;
        if old.conflict.is_increment && (is_later || best > known(&old)) {
            let mut listed = if is_later { new } else { old };
            listed.conflict.known_sum = best.map(|(_, sum)| sum);
            listed.conflict.known_until = best.map_or(0, |(until, _)| until);
            self.entries.insert(entry, listed);
        }
        Ok(())
    }

    /// Lists what a loser contains: a value, and the increments of each origin. `is_known` says whether both clusters had
    /// seen an increment.
    pub(super) fn add(
        &mut self,
        key: &[u8],
        loser: &Item,
        winner: Option<&Item>,
        name: impl Fn(OriginId) -> String,
        is_known: impl Fn(Stamp) -> bool,
    ) -> Result<(), Error> {
        let now = self.newest.time().0;
        let value = loser.value.iter().filter(|_| !loser.has_ended(now));
        let value = value.map(|value| (loser.stamp, value.data.clone(), value.fields.clone(), 0));
        let parts = loser.parts.iter();
        let parts = parts.map(|(origin, p)| {
            (Stamp { time: p.first, origin: *origin }, p.sum.to_string().into(), Bytes::new(), p.last)
        });
        let (start, rest) = key.split_at(key.len().min(KEY_BYTES_MAX - KEY_PREFIX));
        for (stamp, data, fields, last_increment) in value.chain(parts) {
            let is_increment = last_increment > 0;
            let entry =
                [&[KIND][..], &stamp.time.to_be_bytes(), &stamp.origin.to_be_bytes(), &[is_increment.into()], start]
                    .concat();
            let conflict = StoredConflict {
                found_us: now,
                key_rest: Bytes::copy_from_slice(rest),
                is_increment,
                lost_from: name(stamp.origin),
                winner_from: winner.map(|winner| name(winner.stamp.origin)).unwrap_or_default(),
                winner: winner
                    .filter(|w| !w.is_tombstone())
                    .map(|w| start_of(&encoding::visible_value(w), WINNER_BYTES)),
                winner_time: winner.map_or(0, Item::newest),
                expiry_us: loser.expiry.filter(|_| !is_increment),
                fields: if fields.len() <= FIELDS_BYTES { fields } else { Bytes::new() },
                last_increment,
                known_sum: (is_increment && !is_known(stamp)).then_some(0),
                known_until: 0,
            };
            let expiry = Some(CommitTs(now.saturating_add(KEEP_US).min(conflict.expiry_us.unwrap_or(u64::MAX))));
            self.insert(entry, ListedConflict { conflict, data, expiry })?;
        }
        Ok(())
    }

    /// Adds an entry of another cluster.
    pub(super) fn add_pulled(&mut self, entry: &LinkEntry) -> Result<(), Error> {
        let value = Value::decode(&entry.envelope)?;
        // A linked cluster must not write other system keys.
        if !is_key(&entry.key) || value.expiry.is_none() {
            return Err(malformed().into());
        }
        let conflict = StoredConflict::decode(value.metadata).map_err(|_| malformed())?;
        if value.expired_at(self.newest.time()) {
            return Ok(());
        }
        let data = entry.envelope.slice_ref(value.data);
        self.insert(entry.key.to_vec(), ListedConflict { conflict, data, expiry: value.expiry })
    }

    /// Notes which of the increments in an entry the put or delete knew.
    pub(super) fn set_known_sum(&mut self, entry: &[u8], known: CounterPart) -> Result<(), Error> {
        let Some(mut listed) = self.get(entry)?.filter(|l| l.conflict.last_increment >= known.last) else {
            return Ok(());
        };
        listed.conflict.known_sum = Some(known.sum);
        listed.conflict.known_until = known.last;
        self.insert(entry.to_vec(), listed)
    }

    /// Adds the entries to a batch. Returns the keys of those whose sum may include increments that are not lost.
    pub(super) fn write(self, batch: &mut Batch) -> Result<Vec<Vec<u8>>, Error> {
        let mut unclear = Vec::new();
        for (entry, ListedConflict { conflict, data, expiry }) in self.entries {
            let value = Value { expiry, metadata: &conflict.encode_to_vec(), data: &data };
            batch.put_with(Keyspace::SYSTEM, &entry, &value)?;
            unclear.extend(may_include_known(&conflict).then_some(entry));
        }
        Ok(unclear)
    }
}

const fn may_include_known(conflict: &StoredConflict) -> bool {
    conflict.is_increment && conflict.known_sum.is_none()
}

/// Returns the sum of the increments that the winner did not know, or `None` if a value has lost.
fn lost_sum(conflict: &StoredConflict, data: &[u8]) -> Option<i64> {
    let sum = encoding::number(data).filter(|_| conflict.is_increment)?;
    Some(sum.saturating_sub(conflict.known_sum.unwrap_or(0)))
}

/// Returns the increments of an entry that a put or delete of this cluster has replaced. A put reads nothing, so only the
/// history of the key has them. Returns `None` if it no longer does, or if the write came from another cluster.
pub(super) fn known_part(store: &Store, items: &ItemReader, own: &LinkState, entry: &[u8]) -> Option<CounterPart> {
    let (first, rest) = entry.get(1..)?.split_first_chunk()?;
    let first = u64::from_be_bytes(*first);
    let origin = u32::from_be_bytes(*rest.first_chunk()?);
    let key = entry.get(KEY_PREFIX..)?;
    let mut later = items.get(&store.view().with_expired(), key).ok()??;
    for _ in 0..VERSIONS_MAX {
        let earlier = items.get(&store.view_at(later.lsn.prev()).ok()?.with_expired(), key).ok()??;
        let part = |item: &Item| item.parts.get(&origin).copied().filter(|part| part.first == first);
        if let Some(part) = part(&earlier.item).filter(|_| part(&later.item).is_none()) {
            let writer = later.item.stamp.origin;
            return (writer == own.origin || own.earlier_origins.contains(&writer)).then_some(part);
        }
        later = earlier;
    }
    None
}

const fn malformed() -> Malformed {
    Malformed("the entry of a conflict is malformed")
}

fn scan(view: &View, from: &[u8]) -> Scan {
    view.scan(Keyspace::SYSTEM, KeyRange::between(from.max(&[KIND]), &[KIND + 1]), false)
}

/// A part of the list of conflicts.
pub(super) struct ConflictPage {
    pub entries: Vec<LinkEntry>,
    /// The key at which the next page starts, unless this is the last one.
    pub next: Option<Vec<u8>>,
}

/// Returns the entries from a key on.
pub(super) fn page(view: &View, from: &[u8]) -> Result<ConflictPage, Error> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    if from >= &[KIND + 1][..] {
        return Ok(ConflictPage { entries, next: None });
    }
    for entry in scan(view, from) {
        let Entry { key, envelope, .. } = entry?;
        if bytes >= PAGE_BYTES || entries.len() >= PAGE_ENTRIES {
            return Ok(ConflictPage { entries, next: Some(key) });
        }
        bytes += key.len() + envelope.len();
        entries.push(LinkEntry { key: key.into(), envelope: envelope.into() });
    }
    Ok(ConflictPage { entries, next: None })
}

fn id_of(entry: &[u8]) -> String {
    format!("{:016x}", xxh3_64(entry))
}

/// An entry of the list.
struct DecodedEntry<'a> {
    /// The user's key.
    key: Vec<u8>,
    conflict: StoredConflict,
    /// The value or the sum that lost.
    lost: &'a [u8],
}

fn decode<'a>(entry: &[u8], envelope: &'a [u8]) -> Result<DecodedEntry<'a>, Error> {
    let value = Value::decode(envelope)?;
    let conflict = StoredConflict::decode(value.metadata).map_err(|_| malformed())?;
    let key = [entry.get(KEY_PREFIX..).unwrap_or_default(), &conflict.key_rest].concat();
    Ok(DecodedEntry { key, conflict, lost: value.data })
}

fn find(view: &View, id: &str) -> Result<Entry, Failure> {
    let mut found = None;
    let mut entries = scan(view, b"");
    while let Some(entry) = entries.next_entry()? {
        if id_of(entry.key).starts_with(id) {
            let entry = Entry { key: entry.key.to_vec(), lsn: entry.lsn, envelope: entry.envelope.to_vec() };
            if found.replace(entry).is_some() {
                return Err(Failure::bad(format!("several conflicts start with {id}; use the whole ID")));
            }
        }
    }
    found.ok_or_else(|| Failure::bad(format!("there is no conflict {id}; it may have expired")))
}

/// Lets the write that repeats the increments of an entry note that they are no longer lost. More of them may arrive later.
fn note_taken(write: &mut Write, entry: &Entry, conflict: StoredConflict) -> Result<(), Error> {
    let old = Value::decode(&entry.envelope)?;
    let taken =
        StoredConflict { known_sum: encoding::number(old.data), known_until: conflict.last_increment, ..conflict };
    write.replace_system_key(&entry.key, entry.lsn, &Value { metadata: &taken.encode_to_vec(), ..old })
}

impl LinkManager {
    /// Lists a page of the conflicts whose keys have a prefix. The page can be empty although more follow.
    ///
    /// # Errors
    /// This node is not the primary, or reading failed.
    pub async fn list_conflicts(&self, prefix: Bytes, from: Bytes) -> Result<ListConflictsResponse, Failure> {
        let view = self.current_links().await?.view;
        let now = self.service.now();
        blocking(move || {
            let ConflictPage { entries, next } = page(&view, &from)?;
            let mut conflicts = Vec::new();
            for entry in entries {
                let DecodedEntry { key, conflict: c, lost } = decode(&entry.key, &entry.envelope)?;
                if key.starts_with(&prefix) && c.expiry_us.is_none_or(|expiry| expiry > now.0) {
                    let sum = lost_sum(&c, lost).map(|sum| sum.to_string());
                    let lost = sum.as_ref().map_or(lost, |sum| sum.as_bytes());
                    conflicts.push(Conflict {
                        may_include_known: may_include_known(&c),
                        id: id_of(&entry.key),
                        key: key.into(),
                        found_us: c.found_us,
                        lost: start_of(lost, LOST_BYTES),
                        lost_bytes: lost.len() as u64,
                        is_increment: c.is_increment,
                        lost_from: c.lost_from,
                        winner_from: c.winner_from,
                        winner: c.winner,
                    });
                }
            }
            Ok(ListConflictsResponse { conflicts, next: next.unwrap_or_default().into() })
        })
        .await
    }

    /// Writes the loser of a conflict again, or repeats its increments. Returns the key and the LSN of the write.
    ///
    /// # Errors
    /// There is no such conflict, the errors of a write, or `force` is false and the key has changed since or
    /// the lost sum is unknown.
    pub async fn take_conflict(&self, id: &str, force: bool) -> Result<TakeConflictResponse, Failure> {
        if !(ID_DIGITS_MIN..=16).contains(&id.len()) || !id.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(Failure::bad(format!("the ID of a conflict has {ID_DIGITS_MIN} to 16 hexadecimal digits")));
        }
        let CurrentLinks { view, known, .. } = self.current_links().await?;
        let items = ItemReader::without_old_leases(known.state.map_or(0, |state| state.old_origin));
        let id = id.to_ascii_lowercase();
        let now = self.service.now();
        let (key, write) = blocking(move || {
            let entry = find(&view, &id)?;
            let DecodedEntry { key, conflict, lost } = decode(&entry.key, &entry.envelope)?;
            let is_visible =
                |local: &encoding::LocalItem| local.etcd.is_some() && local.item.expiry.is_none_or(|e| e > now.0);
            let local = items.get(&view.with_expired(), &key)?.filter(is_visible);
            let is_same = local.as_ref().map_or(conflict.winner.is_none(), |h| h.item.newest() == conflict.winner_time);
            if !is_same && !force {
                let text = "the key has changed since the conflict, so the value was not written";
                return Err(Failure::new(Code::ConditionFailed, RetryClass::NeverRetry, text));
            }
            if conflict.is_increment && conflict.known_until == conflict.last_increment {
                let text = "the number has all of these increments, because they were taken or not lost";
                return Err(Failure::new(Code::ConditionFailed, RetryClass::NeverRetry, text));
            }
            if may_include_known(&conflict) && !force {
                let text = "the sum may include increments that were not lost, so it was not added; increment the key by \
                            what is missing, or pass --force to add all of it";
                return Err(Failure::new(Code::ConditionFailed, RetryClass::NeverRetry, text));
            }
            let expect = local.map_or(Expect::Absent, |local| Expect::Version(local.lsn));
            let unchanged = (!force).then(|| Condition { keyspace: Keyspace::USER, key: key.clone(), expect });
            let conditions = Vec::from_iter(unchanged.map(Precondition::Key));
            let mut write = Write::new(conditions, Ack::Committed, deadline(None), WriteId::default());
            let ttl = conflict.expiry_us.map(|expiry| Duration::from_micros(expiry.saturating_sub(now.0)));
            let operation = match lost_sum(&conflict, lost) {
                Some(by) => Operation::Increment(&key, by),
                None => Operation::Rewrite { key: &key, value: lost, ttl, lease: 0, fields: &conflict.fields },
            };
            write.add(operation, now)?;
            if conflict.is_increment {
                note_taken(&mut write, &entry, conflict)?;
            }
            Ok((key, write))
        })
        .await?;
        let written = self.service.write(write).await.map_err(|failure| match failure.code {
            Code::LeaseGone => {
                let text = "the conflict has just changed, so nothing was added; list it again";
                Failure::new(Code::ConditionFailed, RetryClass::NeverRetry, text)
            }
            _ => failure,
        })?;
        Ok(TakeConflictResponse { key: key.into(), lsn: written.position.lsn.0 })
    }
}
