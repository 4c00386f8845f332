//! Compares the keys of two clusters, a page at a time, so that only differences are sent.
//!
//! The reader sends digests of groups of its keys. The other cluster answers with all items of the groups that differ. A digest
//! covers keys, stamps and parts, which determine the values.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_engine::tree::View;
use mainstay_engine::{KeyBound, KeyRange, Result};
use mainstay_proto::v1::{KeyDigest, KeyDigests, LinkItem, LinkPage};
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::message::to_message;
use crate::service::stamps::encoding::{Item, ItemReader};

/// Maximum number of keys in a group, and of groups in a request.
const GROUP_KEYS: u32 = 64;
pub(super) const GROUPS: usize = 64;
/// A request covers no further keys when their values have this many bytes.
const REQUEST_BYTES: usize = 8 << 20;
/// An answer ends after this many bytes or items.
const ANSWER_BYTES: usize = 1 << 20;
const ANSWER_ITEMS: usize = 4096;

/// A comparison request whose answer has not arrived yet.
#[derive(Debug)]
pub(super) struct PendingPage {
    pub digests: KeyDigests,
    /// The state that the digests describe.
    view: View,
}

/// The answer to a comparison request.
pub(super) struct PageAnswer {
    pub page: LinkPage,
    /// All items of the groups whose digests differ, up to the end of the page.
    pub items: Vec<LinkItem>,
}

#[derive(Default)]
struct Digest {
    keys: u32,
    hash: u128,
    buffer: Vec<u8>,
}

impl Digest {
    fn add(&mut self, key: &[u8], item: &Item) {
        self.buffer.clear();
        self.buffer.extend(self.hash.to_le_bytes());
        self.buffer.extend(item.stamp.time.to_le_bytes());
        self.buffer.extend(item.stamp.origin.to_le_bytes());
        self.buffer.push(u8::from(item.value.is_some()));
        for (origin, part) in &item.parts {
            self.buffer.extend(origin.to_le_bytes());
            self.buffer.extend(part.last.to_le_bytes());
        }
        self.buffer.extend(key);
        self.hash = xxh3_128_with_seed(&self.buffer, key.len() as u64);
        self.keys += 1;
    }

    fn finish(self, end: Bytes) -> KeyDigest {
        KeyDigest { end, keys: self.keys, digest: Bytes::copy_from_slice(&self.hash.to_le_bytes()) }
    }
}

fn bytes(key: &[u8], item: &Item) -> usize {
    key.len() + item.value.as_ref().map_or(0, |value| value.data.len() + value.fields.len())
}

/// Returns the request for the page that begins with `start`.
pub(super) fn request_page(items: &ItemReader, view: View, start: Bytes) -> Result<PendingPage> {
    let mut groups = Vec::new();
    let mut digest = Digest::default();
    let mut end = KeyBound::End;
    let mut total = 0;
    for next in items.scan(&view, KeyRange::starting_at(&start)) {
        let (key, local) = next?;
        let is_full = digest.keys == GROUP_KEYS;
        if total >= REQUEST_BYTES || is_full && groups.len() + 1 == GROUPS {
            end = KeyBound::Key(key);
            break;
        }
        if is_full {
            groups.push(std::mem::take(&mut digest).finish(key.clone()));
        }
        digest.add(&key, &local.item);
        total += bytes(&key, &local.item);
    }
    groups.push(digest.finish(end.into_encoded()));
    Ok(PendingPage { digests: KeyDigests { start, groups }, view })
}

/// Answers a comparison request with the items of the groups whose digests differ.
pub(super) fn answer(items: &ItemReader, view: &View, request: &KeyDigests) -> Result<PageAnswer> {
    let mut page = LinkPage { end: request.start.clone(), differing: Vec::new() };
    let mut found = Vec::new();
    let mut total = 0;
    for (number, group) in (0..).zip(&request.groups) {
        let start = std::mem::replace(&mut page.end, group.end.clone());
        let range = KeyRange::decode(&start[..], &group.end[..]);
        let mut digest = Digest::default();
        // The range may have far more keys here than there.
        for next in items.scan(view, range).take(group.keys.min(GROUP_KEYS) as usize + 1) {
            let (key, local) = next?;
            digest.add(&key, &local.item);
        }
        if digest.finish(group.end.clone()) == *group {
            continue;
        }
        page.differing.push(number);
        for next in items.scan(view, range) {
            let (key, local) = next?;
            if total >= ANSWER_BYTES || found.len() >= ANSWER_ITEMS {
                page.end = key;
                return Ok(PageAnswer { page, items: found });
            }
            total += bytes(&key, &local.item);
            found.push(to_message(key, Some(local.item)));
        }
    }
    Ok(PageAnswer { page, items: found })
}

impl PendingPage {
    /// Turns the items of an answer into the keys that differ from `now`, each with its state in the other cluster. Returns
    /// the number of keys that the page covers.
    pub(super) fn complete(
        &self,
        items: &ItemReader,
        now: &View,
        page: &LinkPage,
        theirs: &mut BTreeMap<Bytes, Option<Item>>,
    ) -> Result<u64> {
        let then = self.view.with_expired();
        let mut groups =
            (0..).zip(&self.digests.groups).map(|(number, group)| (number, KeyBound::decode(&group.end))).peekable();
        let mut equal = 0;
        for next in items.scan(now, KeyRange::decode(&self.digests.start, &page.end)) {
            let (key, local) = next?;
            while groups.next_if(|(_, end)| !end.is_after(&key)).is_some() {}
            let Some((number, _)) = groups.peek() else { break };
            if theirs.get(&key).is_some_and(|item| item.as_ref() == Some(&local.item)) {
                theirs.remove(&key);
                equal += 1;
            } else if page.differing.contains(number) {
                theirs.entry(key).or_default();
            } else if local.lsn > then.lsn() {
                // The other cluster has what this one had when it asked. It may have seen the newer version, too.
                let item = items.get(&then, &key)?.map(|local| local.item);
                theirs.insert(key, item);
            } else {
                equal += 1;
            }
        }
        Ok(equal + theirs.len() as u64)
    }
}
