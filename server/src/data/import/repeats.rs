//! Counts the records whose key an earlier record has, in bounded memory. Many of them suggest the wrong column for the keys.

use foldhash::HashSet;

/// Maximum number of keys that are remembered. Their hashes take 18 MiB.
const KEYS_MAX: usize = 1_000_000;

#[derive(Debug)]
pub(super) struct RepeatCounter {
    keys_max: usize,
    first_keys: HashSet<u64>,
    /// In a sorted file, a repeat follows its key directly, so this finds it beyond the first keys, too.
    last_key: Option<u64>,
    pub(super) repeated: u64,
    /// Whether a key was not remembered, so that there may be more repeats.
    pub(super) is_lower_bound: bool,
}

impl Default for RepeatCounter {
    fn default() -> Self {
        Self { keys_max: KEYS_MAX, first_keys: HashSet::default(), last_key: None, repeated: 0, is_lower_bound: false }
    }
}

impl RepeatCounter {
    pub(super) fn add(&mut self, key_hash: u64) {
        let is_repeat = if self.first_keys.len() < self.keys_max {
            !self.first_keys.insert(key_hash)
        } else {
            let is_remembered = self.first_keys.contains(&key_hash);
            self.is_lower_bound |= !is_remembered;
            is_remembered || self.last_key == Some(key_hash)
        };
        self.last_key = Some(key_hash);
        self.repeated += u64::from(is_repeat);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(keys: &[u64]) -> (u64, bool) {
        let mut counter = RepeatCounter { keys_max: 3, ..RepeatCounter::default() };
        keys.iter().for_each(|key| counter.add(*key));
        assert!(counter.first_keys.len() <= 3);
        (counter.repeated, counter.is_lower_bound)
    }

    #[test]
    fn the_count_is_exact_until_the_memory_is_full_and_never_too_high() {
        assert_eq!(count(&[1, 2, 1, 3, 2, 1]), (3, false));
        assert_eq!(count(&[1, 2, 3, 4, 5]), (0, true));
        assert_eq!(count(&[1, 2, 3, 4, 4, 5, 4, 1]), (2, true));
    }
}
