//! A map from ranges of keys to values, to follow what deletes have covered.

use std::ops::Range;

use rangemap::RangeMap;

/// A bound of a key range: a key, or the end of the keyspace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyBound {
    /// This key.
    Key(Vec<u8>),
    /// After all keys.
    End,
}

/// Gives ranges of keys a value.
pub type KeyMap<V> = RangeMap<KeyBound, V>;

impl KeyBound {
    /// Returns the range of one key.
    #[must_use]
    pub fn only(key: &[u8]) -> Range<Self> {
        Self::between(key, &[key, &[0]].concat())
    }

    /// Returns a range. An empty `end` means the end of the keyspace.
    #[must_use]
    pub fn between(start: &[u8], end: &[u8]) -> Range<Self> {
        Self::Key(start.to_vec())..if end.is_empty() { Self::End } else { Self::Key(end.to_vec()) }
    }

    /// Returns the key, or nothing for the end of the keyspace.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::Key(key) => key,
            Self::End => &[],
        }
    }
}
