//! Adds up the sizes of children in a limited amount of memory. When that is full, it forgets the names of the smaller half.

use std::collections::HashMap;

/// Maximum memory for names, in bytes.
const MEMORY_MAX: usize = 2 << 20;
/// The memory that a name needs besides its bytes.
const NAME_OVERHEAD: usize = 64;

#[derive(Debug, Default)]
pub(super) struct ChildSizes {
    by_name: HashMap<Vec<u8>, u64>,
    memory: usize,
    /// Set when names were forgotten: a new name is kept only with more bytes than this.
    floor: Option<u64>,
    /// All bytes that were added, also those of forgotten names.
    pub(super) total: u64,
}

impl ChildSizes {
    pub(super) fn add(&mut self, name: &[u8], bytes: u64) {
        self.total += bytes;
        if let Some(sum) = self.by_name.get_mut(name) {
            *sum += bytes;
        } else if Some(bytes) > self.floor {
            self.by_name.insert(name.to_vec(), bytes);
            self.memory += name.len() + NAME_OVERHEAD;
            if self.memory > MEMORY_MAX {
                let kept = self.largest(self.by_name.len() / 2);
                self.floor = kept.last().map(|(_, bytes)| *bytes);
                self.memory = kept.iter().map(|(name, _)| name.len() + NAME_OVERHEAD).sum();
                self.by_name = kept.into_iter().collect();
            }
        }
    }

    /// Returns the largest children first, and equal ones in the order of their names.
    pub(super) fn largest(&self, count: usize) -> Vec<(Vec<u8>, u64)> {
        let mut all: Vec<_> = self.by_name.iter().collect();
        all.sort_unstable_by_key(|(name, bytes)| (std::cmp::Reverse(**bytes), *name));
        all.into_iter().take(count).map(|(name, bytes)| (name.clone(), *bytes)).collect()
    }

    pub(super) fn len(&self) -> usize {
        self.by_name.len()
    }

    pub(super) const fn has_all_names(&self) -> bool {
        self.floor.is_none()
    }
}
