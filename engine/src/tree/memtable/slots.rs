//! The sorted slots of a node in the memtable's tree. Each has the head of a key and the address of an entry.
//!
//! All keys of a node share a prefix, and a head has the next eight bytes. Most comparisons only need the heads, and no
//! access to the arena.

use std::cmp::Ordering;

use crate::lsn::Lsn;
use crate::table::head_of;

use super::arena::{Arena, ArenaEntry, EntryAddress};

/// Number of slots in a node. A leaf then fills eight cache lines.
pub(super) const SLOTS: usize = LINES * LINE;
/// Number of heads in a cache line, and of cache lines with heads.
const LINE: usize = 8;
const LINES: usize = 5;
/// Head of an unused slot. No other head is higher.
const UNUSED: u64 = u64::MAX;
/// Compute new heads only if the shared prefix has grown by this many bytes, because this reads all keys of the node.
const REHEAD: usize = 4;

/// A position in the order of entries: by key (ascending), then LSN (descending).
#[derive(Clone, Copy, Debug)]
pub(super) struct SearchKey<'a> {
    pub(super) key: &'a [u8],
    pub(super) lsn: Lsn,
}

impl<'a> SearchKey<'a> {
    pub(super) const fn of(entry: &ArenaEntry<'a>) -> Self {
        Self { key: entry.key, lsn: entry.lsn }
    }

    /// Compares `entry` with this position. Both keys share the first `prefix` bytes.
    fn order_of(&self, entry: &ArenaEntry<'_>, prefix: usize) -> Ordering {
        let ours = self.key.get(prefix..);
        let theirs = entry.key.get(prefix..);
        theirs.cmp(&ours).then_with(|| self.lsn.cmp(&entry.lsn))
    }
}

fn head(key: &[u8], prefix: usize) -> u64 {
    // Padding can make different keys have equal heads. Then the whole keys are compared.
    head_of(key.get(prefix..).unwrap_or_default())
}

pub(super) fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    // Compare eight bytes at a time first, because keys can share up to 64 KiB.
    let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0).take_while(|(a, b)| a == b).count() * 8;
    let rest = a.iter().skip(words).zip(b.iter().skip(words));
    words + rest.take_while(|(a, b)| a == b).count()
}

#[derive(Clone, Debug)]
#[repr(C)]
pub(super) struct NodeSlots {
    heads: [[u64; LINE]; LINES],
    addrs: [EntryAddress; SLOTS],
    len: u32,
    /// All keys that can be searched in this node share this many bytes.
    prefix: u32,
}

impl NodeSlots {
    pub(super) const fn new(prefix: usize) -> Self {
        Self { heads: [[UNUSED; LINE]; LINES], addrs: [EntryAddress::NONE; SLOTS], len: 0, prefix: prefix as u32 }
    }

    pub(super) const fn len(&self) -> usize {
        self.len as usize
    }

    pub(super) const fn is_full(&self) -> bool {
        self.len() == SLOTS
    }

    pub(super) const fn prefix(&self) -> usize {
        self.prefix as usize
    }

    pub(super) fn addr(&self, at: usize) -> EntryAddress {
        self.addrs[at]
    }

    /// Returns the first slot whose head is not below `head`. The processor can load all cache lines in parallel, so a
    /// node that is not cached costs only one cache miss. A binary search would have one in each step.
    fn first_not_below(&self, head: u64) -> usize {
        let line = self.heads.iter().filter(|line| line[LINE - 1] < head).count();
        let within = self.heads.get(line).map_or(0, |l| l.iter().filter(|h| **h < head).count());
        line * LINE + within
    }

    /// Returns the slot at this position, or as an error the first slot after it.
    pub(super) fn find(&self, arena: &Arena, search_key: &SearchKey<'_>) -> Result<usize, usize> {
        let head = head(search_key.key, self.prefix());
        let mut low = self.first_not_below(head);
        let heads = &self.heads.as_flattened()[..self.len()];
        let ties = heads.iter().skip(low).take_while(|h| **h == head).count();
        let mut high = low + ties;
        // Ties are mostly versions of one key, and inserts and reads want the newest, which is the first. Each comparison may be a
        // cache miss.
        let mut middle = low;
        while low < high {
            match search_key.order_of(&arena.entry(self.addrs[middle]), self.prefix()) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
            middle = low.midpoint(high);
        }
        Err(low)
    }

    /// Returns whether the position is after all slots.
    pub(super) fn all_below(&self, arena: &Arena, search_key: &SearchKey<'_>) -> bool {
        let Some(last) = self.len().checked_sub(1) else { return true };
        let head = head(search_key.key, self.prefix());
        match self.heads.as_flattened()[last].cmp(&head) {
            Ordering::Equal => search_key.order_of(&arena.entry(self.addrs[last]), self.prefix()) == Ordering::Less,
            other => other == Ordering::Less,
        }
    }

    /// Inserts an entry at a slot. The node must not be full.
    pub(super) fn insert(&mut self, at: usize, key: &[u8], addr: EntryAddress) {
        let len = self.len();
        let heads = self.heads.as_flattened_mut();
        heads.copy_within(at..len, at + 1);
        heads[at] = head(key, self.prefix as usize);
        self.addrs.copy_within(at..len, at + 1);
        self.addrs[at] = addr;
        self.len += 1;
    }

    /// Replaces an entry with another one of the same key and LSN.
    pub(super) fn replace(&mut self, at: usize, addr: EntryAddress) {
        self.addrs[at] = addr;
    }

    /// Moves the slots after the first `keep` to a new node.
    pub(super) fn split(&mut self, keep: usize) -> Self {
        let mut right = Self::new(self.prefix());
        let end = self.len();
        right.heads.as_flattened_mut()[..end - keep].copy_from_slice(&self.heads.as_flattened()[keep..end]);
        right.addrs[..end - keep].copy_from_slice(&self.addrs[keep..end]);
        right.len = (end - keep) as u32;
        self.truncate(keep);
        right
    }

    pub(super) fn truncate(&mut self, keep: usize) {
        let end = self.len();
        self.heads.as_flattened_mut()[keep..end].fill(UNUSED);
        self.len = keep as u32;
    }

    /// Sets the number of bytes that all keys of this node share.
    pub(super) fn set_shared(&mut self, arena: &Arena, shared: usize) {
        // A shorter prefix than possible is valid too, so wait until new heads are worth the effort.
        if shared >= self.prefix() && shared < self.prefix() + REHEAD {
            return;
        }
        self.prefix = shared as u32;
        let len = self.len();
        for (h, addr) in self.heads.as_flattened_mut().iter_mut().zip(&self.addrs).take(len) {
            *h = head(arena.entry(*addr).key, shared);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_prefixes_end_at_the_first_difference() {
        for len in 0..40 {
            let a = vec![b'x'; 40];
            let mut b = a.clone();
            b[len] = b'y';
            assert_eq!((common_prefix(&a, &b), common_prefix(&a, &b[..len])), (len, len));
        }
        assert_eq!(common_prefix(b"", b"a"), 0);
    }

    #[test]
    fn heads_as_high_as_an_unused_slot_are_found() {
        let mut arena = Arena::default();
        let mut slots = NodeSlots::new(0);
        let keys = [&[255; 7][..], &[255; 8], &[255; 9]];
        for (n, key) in keys.iter().enumerate() {
            let search_key = SearchKey { key, lsn: Lsn(1) };
            assert_eq!(slots.find(&arena, &search_key), Err(n));
            slots.insert(n, key, arena.push(Lsn(1), crate::tree::memtable::SplitKey::whole(key), None));
            assert_eq!(slots.find(&arena, &search_key), Ok(n));
            assert_eq!(slots.find(&arena, &SearchKey { lsn: Lsn(0), ..search_key }), Err(n + 1));
        }
        slots.truncate(1);
        assert_eq!(slots.find(&arena, &SearchKey { key: keys[1], lsn: Lsn(1) }), Err(1));
    }
}
