//! Sorts the entries of a memtable in one tree for each keyspace.
//!
//! The keys of one keyspace often have a long common prefix, which the heads of its tree leave out. In a single tree, the heads near
//! the root would all be equal, and each search would compare whole keys.

use super::arena::{Arena, EntryAddress};
use super::slots::SearchKey;
use super::tree::BTree;

/// The trees by the number of their keyspace.
#[derive(Debug, Default)]
pub(super) struct KeyspaceTrees(Vec<BTree>);

fn keyspace(key: &[u8]) -> usize {
    key.first().map_or(0, |first| usize::from(*first))
}

impl KeyspaceTrees {
    /// Returns the allocated memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.0.iter().map(BTree::bytes).sum::<usize>() + self.0.capacity() * size_of::<BTree>()
    }

    /// Adds an entry with this key, or replaces one with the same key and LSN.
    pub(super) fn insert(&mut self, arena: &Arena, key: &[u8], addr: EntryAddress) {
        let at = keyspace(key);
        if at >= self.0.len() {
            self.0.resize_with(at + 1, BTree::default);
        }
        self.0[at].insert(arena, addr);
    }

    pub(super) fn of(&self, key: &[u8]) -> Option<&BTree> {
        self.0.get(keyspace(key))
    }

    /// Iterates like [`BTree::walk`], but across all keyspaces.
    pub(super) fn walk<'a>(
        &'a self,
        arena: &'a Arena,
        from: Option<&SearchKey<'_>>,
        reverse: bool,
    ) -> impl Iterator<Item = EntryAddress> + use<'a> {
        let mut walk = from.and_then(|search_key| self.of(search_key.key)).map(|tree| tree.walk(arena, from, reverse));
        let mut later = match from.map(|search_key| keyspace(search_key.key)) {
            None => self.0.iter(),
            Some(own) if reverse => self.0.get(..own).unwrap_or(&self.0).iter(),
            Some(own) => self.0.get(own + 1..).unwrap_or_default().iter(),
        };
        std::iter::from_fn(move || {
            loop {
                if let Some(addr) = walk.as_mut().and_then(Iterator::next) {
                    return Some(addr);
                }
                walk = Some(if reverse { later.next_back() } else { later.next() }?.walk(arena, None, reverse));
            }
        })
    }
}
