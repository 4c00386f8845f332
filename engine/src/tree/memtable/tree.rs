//! A B+tree that sorts the entries of a memtable by key (ascending) and LSN (descending).
//!
//! Entries are added, or replaced by one with the same key and LSN, but never removed. So nodes are never empty or
//! merged. The separators in inner nodes are addresses of entries: each was the first entry of the child to its right
//! when that child was created.
//!
//! All keys in a node lie between two separators, and start with their common prefix. Nodes at the left
//! and right edge of the tree have only one separator. Their keys start with `shared`, the common prefix of all keys. So a
//! search never compares prefixes. If a new key does not start with `shared`, the nodes at the edges get new heads.

use super::arena::{Arena, ArenaEntry, EntryAddress};
use super::pages::PagedVec;
use super::slots::{NodeSlots, SLOTS, SearchKey, common_prefix};

const _: () = assert!(size_of::<Leaf>() == 512, "a leaf is eight cache lines");

/// Value of a missing neighbor.
const NO_LEAF: u32 = u32::MAX;

/// A leaf fills eight cache lines, and the heads are at the start of the first one.
#[derive(Debug)]
#[repr(C, align(64))]
struct Leaf {
    slots: NodeSlots,
    before: u32,
    after: u32,
    /// The slot of the last added entry.
    newest: u32,
}

/// `children[i]` has the entries before `slots[i]`, and the last child has the rest.
#[derive(Debug)]
#[repr(C, align(64))]
struct Inner {
    slots: NodeSlots,
    children: [u32; SLOTS + 1],
}

impl Inner {
    /// Returns the child that contains a position.
    fn child_of(&self, arena: &Arena, search_key: &SearchKey<'_>) -> usize {
        match self.slots.find(arena, search_key) {
            Ok(at) => at + 1,
            Err(at) => at,
        }
    }

    fn insert(&mut self, at: usize, key: &[u8], separator: EntryAddress, child: u32) {
        self.children.copy_within(at + 1..=self.slots.len(), at + 2);
        self.children[at + 1] = child;
        self.slots.insert(at, key, separator);
    }
}

/// The separators before and after a node.
#[derive(Clone, Copy, Debug)]
struct Separators {
    low: Option<EntryAddress>,
    high: Option<EntryAddress>,
}

/// A new node to the right of an existing one.
struct Split {
    separator: EntryAddress,
    right: u32,
    /// Whether only the new entry is in the new node, because entries are added in ascending order.
    ascending: bool,
}

#[derive(Debug)]
pub(super) struct BTree {
    leaves: PagedVec<Leaf>,
    inners: PagedVec<Inner>,
    root: u32,
    /// Number of levels of inner nodes.
    height: u32,
    last: u32,
    /// The common prefix of all keys.
    shared: Vec<u8>,
    empty: bool,
}

impl Default for BTree {
    fn default() -> Self {
        Self {
            leaves: PagedVec::default(),
            inners: PagedVec::default(),
            root: 0,
            height: 0,
            last: 0,
            shared: Vec::new(),
            empty: true,
        }
    }
}

impl BTree {
    /// Returns the allocated memory in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.leaves.bytes() + self.inners.bytes() + self.shared.capacity()
    }

    /// Adds an entry, or replaces one with the same key and LSN.
    pub(super) fn insert(&mut self, arena: &Arena, addr: EntryAddress) {
        let entry = arena.entry(addr);
        if self.empty {
            return self.start(&entry, addr);
        }
        if !entry.key.starts_with(&self.shared) {
            self.shorten(arena, common_prefix(&self.shared, entry.key));
        }
        let last = &mut self.leaves[self.last];
        if !last.slots.is_full() && last.slots.all_below(arena, &SearchKey::of(&entry)) {
            let end = last.slots.len();
            last.newest = end as u32;
            return last.slots.insert(end, entry.key, addr);
        }
        let separators = Separators { low: None, high: None };
        let Some(split) = self.insert_below(arena, self.root, self.height, separators, addr) else { return };
        let mut slots = NodeSlots::new(self.shared.len());
        slots.insert(0, arena.entry(split.separator).key, split.separator);
        let mut children = [NO_LEAF; SLOTS + 1];
        children[0] = self.root;
        children[1] = split.right;
        self.root = self.inners.push(Inner { slots, children });
        self.height += 1;
    }

    fn start(&mut self, entry: &ArenaEntry<'_>, addr: EntryAddress) {
        self.shared = entry.key.to_vec();
        let mut slots = NodeSlots::new(self.shared.len());
        slots.insert(0, entry.key, addr);
        self.root = self.leaves.push(Leaf { slots, before: NO_LEAF, after: NO_LEAF, newest: 0 });
        self.last = self.root;
        self.empty = false;
    }

    /// Shortens the common prefix of all keys to `len` bytes.
    fn shorten(&mut self, arena: &Arena, len: usize) {
        self.shared.truncate(len);
        let shorten = |slots: &mut NodeSlots| slots.set_shared(arena, slots.prefix().min(len));
        for right in [false, true] {
            let mut at = self.root;
            for _ in 0..self.height {
                let node = &mut self.inners[at];
                shorten(&mut node.slots);
                at = node.children[if right { node.slots.len() } else { 0 }];
            }
            shorten(&mut self.leaves[at].slots);
        }
    }

    /// Returns the length of the common prefix of all keys between two separators.
    fn shared_between(&self, arena: &Arena, low: Option<EntryAddress>, high: Option<EntryAddress>) -> usize {
        let Some((low, high)) = low.zip(high) else { return self.shared.len() };
        common_prefix(arena.entry(low).key, arena.entry(high).key)
    }

    fn insert_below(
        &mut self,
        arena: &Arena,
        at: u32,
        height: u32,
        separators: Separators,
        addr: EntryAddress,
    ) -> Option<Split> {
        if height == 0 {
            return self.insert_leaf(arena, at, separators, addr);
        }
        let node = &self.inners[at];
        let i = node.child_of(arena, &SearchKey::of(&arena.entry(addr)));
        let below = Separators {
            low: i.checked_sub(1).map(|i| node.slots.addr(i)).or(separators.low),
            high: if i < node.slots.len() { Some(node.slots.addr(i)) } else { separators.high },
        };
        let split = self.insert_below(arena, node.children[i], height - 1, below, addr)?;
        let node = &mut self.inners[at];
        if node.slots.is_full() {
            return Some(self.split_inner(arena, at, i, separators, &split));
        }
        node.insert(i, arena.entry(split.separator).key, split.separator, split.right);
        None
    }

    fn insert_leaf(&mut self, arena: &Arena, at: u32, separators: Separators, addr: EntryAddress) -> Option<Split> {
        let entry = arena.entry(addr);
        let Leaf { slots, newest, .. } = &mut self.leaves[at];
        let i = match slots.find(arena, &SearchKey::of(&entry)) {
            Ok(i) => {
                slots.replace(i, addr);
                return None;
            }
            Err(i) => i,
        };
        let previous = std::mem::replace(newest, i as u32) as usize;
        if !slots.is_full() {
            slots.insert(i, entry.key, addr);
            return None;
        }
        // If entries are added in order, split the leaf at the last added entry, so that leaves become full and not
        // half full. New entries come after the last one in ascending order, and before it if they are versions of one
        // key.
        let in_a_row = previous + 1 == i || previous == i;
        let ascending = i == SLOTS && (at == self.last || in_a_row);
        let middle = if ascending || in_a_row { i } else { SLOTS / 2 };
        let mut right = slots.split(middle);
        if ascending {
            right.insert(0, entry.key, addr);
        } else if i <= middle {
            slots.insert(i, entry.key, addr);
        } else {
            right.insert(i - middle, entry.key, addr);
        }
        let separator = right.addr(0);
        right.set_shared(arena, self.shared_between(arena, Some(separator), separators.high));
        let left_shares = self.shared_between(arena, separators.low, Some(separator));
        self.leaves[at].slots.set_shared(arena, left_shares);
        let right = self.link(at, right, i.saturating_sub(middle) as u32);
        Some(Split { separator, right, ascending })
    }

    /// Creates a leaf to the right of another one.
    fn link(&mut self, left: u32, slots: NodeSlots, newest: u32) -> u32 {
        let after = self.leaves[left].after;
        let right = self.leaves.push(Leaf { slots, before: left, after, newest });
        self.leaves[left].after = right;
        if after == NO_LEAF {
            self.last = right;
        } else {
            self.leaves[after].before = right;
        }
        right
    }

    /// Splits a full inner node whose child `i` was split.
    fn split_inner(&mut self, arena: &Arena, at: u32, i: usize, separators: Separators, below: &Split) -> Split {
        let node = &mut self.inners[at];
        let ascending = below.ascending && i == SLOTS;
        let mut children = [NO_LEAF; SLOTS + 1];
        let (separator, mut right) = if ascending {
            children[0] = below.right;
            (below.separator, Inner { slots: NodeSlots::new(node.slots.prefix()), children })
        } else {
            let middle = SLOTS / 2;
            let separator = node.slots.addr(middle);
            let slots = node.slots.split(middle + 1);
            node.slots.truncate(middle);
            children[..=slots.len()].copy_from_slice(&node.children[middle + 1..]);
            let mut right = Inner { slots, children };
            let key = arena.entry(below.separator).key;
            if i <= middle {
                node.insert(i, key, below.separator, below.right);
            } else {
                right.insert(i - middle - 1, key, below.separator, below.right);
            }
            (separator, right)
        };
        right.slots.set_shared(arena, self.shared_between(arena, Some(separator), separators.high));
        let left_shares = self.shared_between(arena, separators.low, Some(separator));
        self.inners[at].slots.set_shared(arena, left_shares);
        Split { separator, right: self.inners.push(right), ascending }
    }

    /// Returns the first entry at or after a position, or the end. If all slots of a leaf are before the position, this
    /// is the slot after the last one, and the entry is the first one of the next leaf.
    fn seek(&self, arena: &Arena, search_key: &SearchKey<'_>) -> LeafSlot {
        if !search_key.key.starts_with(&self.shared) {
            // All keys start with `shared`, so all of them are on the same side of this key.
            return if search_key.key < self.shared.as_slice() { self.first() } else { self.end() };
        }
        let mut at = self.root;
        for _ in 0..self.height {
            let node = &self.inners[at];
            at = node.children[node.child_of(arena, search_key)];
        }
        let (Ok(i) | Err(i)) = self.leaves[at].slots.find(arena, search_key);
        LeafSlot { leaf: at, slot: i }
    }

    const fn first(&self) -> LeafSlot {
        // A split never changes the number of the left node.
        LeafSlot { leaf: 0, slot: 0 }
    }

    fn end(&self) -> LeafSlot {
        LeafSlot { leaf: self.last, slot: self.leaves[self.last].slots.len() }
    }

    /// Returns the first entry at or after a position.
    pub(super) fn at_or_after(&self, arena: &Arena, search_key: &SearchKey<'_>) -> Option<EntryAddress> {
        self.walk(arena, Some(search_key), false).next()
    }

    /// Iterates over the entries at or after a position, or over all, in ascending order. With `reverse`, iterates over
    /// those before it, or over all, in descending order.
    pub(super) fn walk(&self, arena: &Arena, from: Option<&SearchKey<'_>>, reverse: bool) -> BTreeIter<'_> {
        let LeafSlot { leaf, slot } = match from {
            _ if self.empty => LeafSlot { leaf: NO_LEAF, slot: 0 },
            Some(search_key) => self.seek(arena, search_key),
            None if reverse => self.end(),
            None => self.first(),
        };
        BTreeIter { tree: self, leaf, slot, reverse }
    }
}

/// A position in the leaves of a tree.
struct LeafSlot {
    leaf: u32,
    slot: usize,
}

pub(super) struct BTreeIter<'a> {
    tree: &'a BTree,
    leaf: u32,
    /// The next slot, or in reverse the slot after it.
    slot: usize,
    reverse: bool,
}

impl Iterator for BTreeIter<'_> {
    type Item = EntryAddress;

    fn next(&mut self) -> Option<EntryAddress> {
        while self.leaf != NO_LEAF {
            let leaf = &self.tree.leaves[self.leaf];
            if self.reverse {
                if let Some(slot) = self.slot.checked_sub(1) {
                    self.slot = slot;
                    return Some(leaf.slots.addr(slot));
                }
                self.leaf = leaf.before;
                self.slot = if self.leaf == NO_LEAF { 0 } else { self.tree.leaves[self.leaf].slots.len() };
            } else {
                if self.slot < leaf.slots.len() {
                    self.slot += 1;
                    return Some(leaf.slots.addr(self.slot - 1));
                }
                self.leaf = leaf.after;
                self.slot = 0;
            }
        }
        None
    }
}

#[cfg(test)]
impl BTree {
    /// Returns the number of levels, and the percentage of used slots in leaves.
    pub(super) fn shape(&self) -> (u32, usize) {
        let mut leaf = 0;
        let mut leaves = 0;
        let mut used = 0;
        while leaf != NO_LEAF {
            used += self.leaves[leaf].slots.len();
            leaves += SLOTS;
            leaf = self.leaves[leaf].after;
        }
        (self.height + 1, used * 100 / leaves)
    }
}
