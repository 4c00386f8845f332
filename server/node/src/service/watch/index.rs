//! Finds the watches that an operation may concern, without visiting the others.
//!
//! A watch is filed under its *stem*, a prefix that all its keys share. For a watch of a prefix or of one key, that is the
//! prefix or the key. The caller must still compare each candidate's range with the operation.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use mainstay_engine::KeyRange;
use mainstay_engine::batch::Op;

/// Identifies a watch within a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WatchKey {
    pub watcher: u64,
    pub id: i64,
}

/// The watches of a node by their stems.
#[derive(Debug, Default)]
pub(super) struct WatchIndex(BTreeMap<Bytes, BTreeSet<WatchKey>>);

impl WatchIndex {
    pub(super) fn insert(&mut self, range: &KeyRange<Bytes>, watch: WatchKey) {
        self.0.entry(Bytes::copy_from_slice(stem(range))).or_default().insert(watch);
    }

    pub(super) fn remove(&mut self, range: &KeyRange<Bytes>, watch: WatchKey) {
        let stem = stem(range);
        if self.0.get_mut(stem).is_some_and(|watches| watches.remove(&watch) && watches.is_empty()) {
            self.0.remove(stem);
        }
    }

    /// Calls `visit` with every watch whose stem is a prefix of a key that the operation can change.
    pub(super) fn candidates(&self, op: &Op<'_>, mut visit: impl FnMut(WatchKey)) {
        let (Op::Put { key, .. } | Op::Delete { key, .. } | Op::DeleteRange { range: KeyRange { start: key, .. }, .. }) =
            *op;
        let mut bound = Included(key);
        while let Some((stem, watches)) = self.0.range::<[u8], _>((Unbounded, bound)).next_back() {
            if key.starts_with(stem) {
                watches.iter().copied().for_each(&mut visit);
                bound = Excluded(stem);
            } else {
                // A longer prefix of the key would sort after this stem, so it has been visited.
                bound = Included(common_prefix(key, stem));
            }
        }
        if let Op::DeleteRange { range, .. } = *op {
            let after = self.0.range::<[u8], _>((Excluded(range.start), Unbounded));
            after
                .take_while(|(stem, _)| range.end.is_after(stem))
                .flat_map(|(_, watches)| watches)
                .copied()
                .for_each(visit);
        }
    }
}

fn stem(range: &KeyRange<Bytes>) -> &[u8] {
    if range.end.borrowed() == KeyRange::prefix(&range.start).end.borrowed() {
        return &range.start;
    }
    range.end.key().map_or(&[], |end| common_prefix(&range.start, end))
}

fn common_prefix<'a>(a: &'a [u8], b: &[u8]) -> &'a [u8] {
    &a[..a.iter().zip(b).take_while(|(a, b)| a == b).count()]
}
