//! The list of the values that lost a conflict.
//!
//! The record that replaces a value also lists it. The key of an entry consists of the loser's stamp and key, so clusters that
//! find the same conflict write the same entry. Entries are copied to all linked clusters, and expire by themselves.

use std::time::Duration;

use bytes::Bytes;
use mainstay_engine::batch::{Batch, Condition, Expect, Keyspace};
use mainstay_engine::codec::Malformed;
use mainstay_engine::limits::KEY_BYTES_MAX;
use mainstay_engine::store::{Newest, WriteId};
use mainstay_engine::tree::{Entry, Scan, View};
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Error, Lsn};
use mainstay_proto::v1::{Conflict, LinkEntry, ListConflictsResponse, StoredConflict};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::Links;
use crate::service::stamps::encoding::{self, Item, ItemReader};
use crate::service::stamps::item::{Origin, Stamp, Time};
use crate::service::system_keys::SystemKey;
use crate::service::{Ack, Class, Code, Failure, Operation, Write, blocking, deadline};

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
/// Minimum number of digits that name a conflict.
const ID_DIGITS_MIN: usize = 6;

pub(super) fn is_key(key: &[u8]) -> bool {
    key.len() >= KEY_PREFIX && key.first() == Some(&KIND)
}

fn start_of(bytes: &[u8], length: usize) -> Bytes {
    Bytes::copy_from_slice(bytes.get(..length).unwrap_or(bytes))
}

/// Whether an entry exists, and has all increments up to a time.
fn is_listed(newest: &Newest, entry: &[u8], last_increment: Time) -> Result<bool, Error> {
    let has_all = |_, envelope: &[u8]| decode(entry, envelope).map(|(_, c, _)| c.last_increment >= last_increment);
    newest.get_with(Keyspace::SYSTEM, entry, has_all)?.unwrap_or(Ok(false))
}

/// Lists what a loser contains: a value, and the increments of each origin. Returns the number of new entries.
pub(super) fn add(
    newest: &Newest,
    batch: &mut Batch,
    key: &[u8],
    loser: &Item,
    winner: Option<&Item>,
    name: impl Fn(Origin) -> String,
) -> Result<u64, Error> {
    let now = newest.time().0;
    let value = loser.value.iter().filter(|_| !loser.has_ended(now));
    let value = value.map(|value| (loser.stamp, value.data.clone(), value.fields.clone(), 0));
    let parts = loser.parts.iter();
    let parts = parts.map(|(origin, p)| (Stamp(p.first, *origin), p.sum.to_string().into(), Bytes::new(), p.last));
    let (start, rest) = key.split_at(key.len().min(KEY_BYTES_MAX - KEY_PREFIX));
    let mut added = 0;
    for (stamp, data, fields, last_increment) in value.chain(parts) {
        let is_increment = last_increment > 0;
        let entry =
            [&[KIND][..], &stamp.0.to_be_bytes(), &stamp.1.to_be_bytes(), &[is_increment.into()], start].concat();
        if is_listed(newest, &entry, last_increment)? {
            continue;
        }
        let conflict = StoredConflict {
            found_us: now,
            key_rest: Bytes::copy_from_slice(rest),
            is_increment,
            lost_from: name(stamp.1),
            winner_from: winner.map(|winner| name(winner.stamp.1)).unwrap_or_default(),
            winner: winner.filter(|w| !w.is_marker()).map(|winner| start_of(&encoding::shown(winner), WINNER_BYTES)),
            winner_time: winner.map_or(0, Item::newest),
            expiry_us: loser.expiry.filter(|_| !is_increment),
            fields: if fields.len() <= FIELDS_BYTES { fields } else { Bytes::new() },
            last_increment,
        };
        let expiry = Some(CommitTs(now.saturating_add(KEEP_US).min(conflict.expiry_us.unwrap_or(u64::MAX))));
        batch.put_with(
            Keyspace::SYSTEM,
            &entry,
            &Value { expiry, metadata: &conflict.encode_to_vec(), data: &data },
        )?;
        added += 1;
    }
    Ok(added)
}

/// Adds an entry of another cluster, unless this cluster has it.
pub(super) fn copy(newest: &Newest, batch: &mut Batch, entry: &LinkEntry) -> Result<(), Error> {
    let value = Value::decode(&entry.envelope)?;
    // A linked cluster must not write other system keys.
    if !is_key(&entry.key) || value.expiry.is_none() {
        return Err(malformed().into());
    }
    let conflict = StoredConflict::decode(value.metadata).map_err(|_| malformed())?;
    if !value.expired_at(newest.time()) && !is_listed(newest, &entry.key, conflict.last_increment)? {
        batch.put_with(Keyspace::SYSTEM, &entry.key, &value)?;
    }
    Ok(())
}

const fn malformed() -> Malformed {
    Malformed("the entry of a conflict is malformed")
}

fn scan(view: &View, from: &[u8]) -> Scan {
    view.scan(Keyspace::SYSTEM, from.max(&[KIND]), &[KIND + 1], false)
}

/// Returns the entries from a key on, and the key at which the next page starts.
pub(super) fn page(view: &View, from: &[u8]) -> Result<(Vec<LinkEntry>, Option<Vec<u8>>), Error> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    if from >= &[KIND + 1][..] {
        return Ok((entries, None));
    }
    for entry in scan(view, from) {
        let Entry { key, envelope, .. } = entry?;
        if bytes >= PAGE_BYTES || entries.len() >= PAGE_ENTRIES {
            return Ok((entries, Some(key)));
        }
        bytes += key.len() + envelope.len();
        entries.push(LinkEntry { key: key.into(), envelope: envelope.into() });
    }
    Ok((entries, None))
}

fn id_of(entry: &[u8]) -> String {
    format!("{:016x}", xxh3_64(entry))
}

/// Returns the user's key of an entry, the conflict, and the value that lost.
fn decode<'a>(entry: &[u8], envelope: &'a [u8]) -> Result<(Vec<u8>, StoredConflict, &'a [u8]), Error> {
    let value = Value::decode(envelope)?;
    let conflict = StoredConflict::decode(value.metadata).map_err(|_| malformed())?;
    Ok(([entry.get(KEY_PREFIX..).unwrap_or_default(), &conflict.key_rest].concat(), conflict, value.data))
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

impl Links {
    /// Lists a page of the conflicts whose keys have a prefix. The page can be empty although more follow.
    ///
    /// # Errors
    /// This node is not the primary, or reading failed.
    pub async fn list_conflicts(&self, prefix: Bytes, from: Bytes) -> Result<ListConflictsResponse, Failure> {
        let (view, ..) = self.current_links().await?;
        let now = self.service.now();
        blocking(move || {
            let (entries, next) = page(&view, &from)?;
            let mut conflicts = Vec::new();
            for entry in entries {
                let (key, c, lost) = decode(&entry.key, &entry.envelope)?;
                if key.starts_with(&prefix) && c.expiry_us.is_none_or(|expiry| expiry > now.0) {
                    conflicts.push(Conflict {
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
    /// There is no such conflict, the key has changed since and `force` is false, or the errors of a write.
    pub async fn take_conflict(&self, id: &str, force: bool) -> Result<(Vec<u8>, Lsn), Failure> {
        if !(ID_DIGITS_MIN..=16).contains(&id.len()) || !id.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(Failure::bad(format!("the ID of a conflict has {ID_DIGITS_MIN} to 16 hexadecimal digits")));
        }
        let (view, _, known) = self.current_links().await?;
        let items = ItemReader::without_old_leases(known.state.map_or(0, |state| state.old_origin));
        let (id, now) = (id.to_ascii_lowercase(), self.service.now());
        let (key, write) = blocking(move || {
            let entry = find(&view, &id)?;
            let (key, conflict, lost) = decode(&entry.key, &entry.envelope)?;
            let is_visible =
                |local: &encoding::LocalItem| local.etcd.is_some() && local.item.expiry.is_none_or(|e| e > now.0);
            let local = items.get(&view.with_expired(), &key)?.filter(is_visible);
            let is_same = local.as_ref().map_or(conflict.winner.is_none(), |h| h.item.newest() == conflict.winner_time);
            if !is_same && !force {
                let text = "the key has changed since the conflict, so the value was not written";
                return Err(Failure::new(Code::ConditionFailed, Class::NeverRetry, text));
            }
            let expect = local.map_or(Expect::Absent, |local| Expect::Version(local.lsn));
            let unchanged = (!force).then(|| Condition { keyspace: Keyspace::USER, key: key.clone(), expect });
            let mut write = Write::new(Vec::from_iter(unchanged), Ack::Committed, deadline(None), WriteId::default());
            let ttl = conflict.expiry_us.map(|expiry| Duration::from_micros(expiry.saturating_sub(now.0)));
            let operation = match encoding::number(lost).filter(|_| conflict.is_increment) {
                Some(by) => Operation::Increment(&key, by),
                None => Operation::Rewrite { key: &key, value: lost, ttl, lease: 0, fields: &conflict.fields },
            };
            write.add(operation, now)?;
            Ok((key, write))
        })
        .await?;
        Ok((key, self.service.write(write).await?.position.lsn))
    }
}
