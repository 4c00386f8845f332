//! Ranges of keys, which may reach to the end of the keyspace.
//!
//! The log, the tables and the protocols write the end of the keyspace as an empty key. Code converts that form where it reads or
//! writes it, with [`KeyRange::decode`] and [`KeyBound::encoded`], and nowhere else gives an empty key a meaning.
//!
//! `K` holds the bytes of a key: `Vec<u8>` or `Bytes` in a stored range, and `&[u8]` in an argument.

use std::ops::Bound;

/// A place in the order of the keys. Bounds compare like keys, and [`KeyBound::End`] is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KeyBound<K = Vec<u8>> {
    /// Just before this key.
    Key(K),
    /// After all keys.
    End,
}

impl<K> KeyBound<K> {
    /// Returns the key, or `None` for the end of the keyspace.
    #[must_use]
    pub fn into_key(self) -> Option<K> {
        match self {
            Self::Key(key) => Some(key),
            Self::End => None,
        }
    }

    /// Converts the key.
    #[must_use]
    pub fn map<T>(self, convert: impl FnOnce(K) -> T) -> KeyBound<T> {
        self.into_key().map_or(KeyBound::End, |key| KeyBound::Key(convert(key)))
    }
}

impl<K: AsRef<[u8]>> KeyBound<K> {
    /// Reads the end of a range from a file or a message, where an empty key stands for the end of the keyspace.
    #[must_use]
    pub fn decode(end: K) -> Self {
        if end.as_ref().is_empty() { Self::End } else { Self::Key(end) }
    }

    /// Returns the end of a range as files and messages have it. They cannot express a range that ends before the empty key.
    #[must_use]
    pub fn encoded(&self) -> &[u8] {
        debug_assert!(self.key().is_none_or(|key| !key.is_empty()), "an empty range would become one without an end");
        self.key().unwrap_or_default()
    }

    /// Like [`KeyBound::encoded`], but gives up the key instead of lending it.
    #[must_use]
    pub fn into_encoded(self) -> K
    where
        K: Default,
    {
        debug_assert!(self.key().is_none_or(|key| !key.is_empty()), "an empty range would become one without an end");
        self.into_key().unwrap_or_default()
    }

    /// Returns the key, or `None` for the end of the keyspace.
    #[must_use]
    pub fn key(&self) -> Option<&[u8]> {
        self.borrowed().into_key()
    }

    /// Returns the same bound without copying its key.
    #[must_use]
    pub fn borrowed(&self) -> KeyBound<&[u8]> {
        match self {
            Self::Key(key) => KeyBound::Key(key.as_ref()),
            Self::End => KeyBound::End,
        }
    }

    /// Whether a range that ends here can contain `key`.
    #[must_use]
    pub fn is_after(&self, key: &[u8]) -> bool {
        self.key().is_none_or(|end| key < end)
    }

    /// Returns the upper bound for a sorted collection of the standard library.
    #[must_use]
    pub fn excluded(&self) -> Bound<&[u8]> {
        self.key().map_or(Bound::Unbounded, Bound::Excluded)
    }
}

/// The keys from `start` up to, but not including, `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyRange<K = Vec<u8>> {
    /// The first key. The empty key is the lowest of all.
    pub start: K,
    /// Where the range ends.
    pub end: KeyBound<K>,
}

impl<K> KeyRange<K> {
    /// Returns the range of all keys.
    #[must_use]
    pub fn all() -> Self
    where
        K: Default,
    {
        Self::starting_at(K::default())
    }

    /// Returns the keys from `start` to the end of the keyspace.
    #[must_use]
    pub const fn starting_at(start: K) -> Self {
        Self { start, end: KeyBound::End }
    }

    /// Returns the keys that are at least `start`, and less than `end`.
    #[must_use]
    pub const fn between(start: K, end: K) -> Self {
        Self { start, end: KeyBound::Key(end) }
    }

    /// Converts both keys.
    #[must_use]
    pub fn map<T>(self, mut convert: impl FnMut(K) -> T) -> KeyRange<T> {
        KeyRange { start: convert(self.start), end: self.end.map(convert) }
    }
}

impl KeyRange {
    /// Returns the range of one key.
    #[must_use]
    pub fn only(key: &[u8]) -> Self {
        Self::between(key.to_vec(), [key, &[0]].concat())
    }

    /// Returns the range of all keys with a prefix.
    #[must_use]
    pub fn prefix(prefix: &[u8]) -> Self {
        Self::from_prefix(prefix.to_vec())
    }

    /// Like [`KeyRange::prefix`], but keeps the prefix as the start instead of copying it.
    pub(crate) fn from_prefix(prefix: Vec<u8>) -> Self {
        // The keys with the prefix `a ff ff` end before `b`. No key comes after those with the prefix `ff ff`.
        let mut end = prefix.clone();
        while let Some(last) = end.pop() {
            if let Some(next) = last.checked_add(1) {
                end.push(next);
                return Self::between(prefix, end);
            }
        }
        Self::starting_at(prefix)
    }
}

impl<K: AsRef<[u8]>> KeyRange<K> {
    /// Reads a range from a file or a message, where an empty `end` stands for the end of the keyspace.
    #[must_use]
    pub fn decode(start: K, end: K) -> Self {
        Self { start, end: KeyBound::decode(end) }
    }

    /// Returns the same range without copying its keys.
    #[must_use]
    pub fn borrowed(&self) -> KeyRange<&[u8]> {
        KeyRange { start: self.start.as_ref(), end: self.end.borrowed() }
    }

    /// Returns the same range with copies of its keys.
    #[must_use]
    pub fn to_vec(&self) -> KeyRange {
        self.borrowed().map(<[u8]>::to_vec)
    }

    /// Returns the bounds for a sorted collection of the standard library. Its `range` panics if the end is before the start.
    #[must_use]
    pub fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (Bound::Included(self.start.as_ref()), self.end.excluded())
    }

    /// Whether no key is in the range.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.end.is_after(self.start.as_ref())
    }

    /// Whether `key` is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start.as_ref() <= key && self.end.is_after(key)
    }

    /// Whether `other` starts no earlier and ends no later than this range.
    #[must_use]
    pub fn covers(&self, other: KeyRange<&[u8]>) -> bool {
        self.start.as_ref() <= other.start && other.end <= self.end.borrowed()
    }

    /// Whether some key is in both ranges.
    #[must_use]
    pub fn overlaps(&self, other: KeyRange<&[u8]>) -> bool {
        self.borrowed().intersection(&other).is_some()
    }

    /// Returns the keys that are in both ranges, unless there are none.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Option<Self>
    where
        K: Clone + Ord,
    {
        let start = std::cmp::max(&self.start, &other.start);
        let end = std::cmp::min(&self.end, &other.end);
        end.is_after(start.as_ref()).then(|| Self { start: start.clone(), end: end.clone() })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Returns all keys of up to `len` bytes from the lowest byte, its successor, and the highest one.
    fn keys(len: usize) -> BTreeSet<Vec<u8>> {
        let mut all = BTreeSet::from([Vec::new()]);
        for _ in 0..len {
            let longer: Vec<_> =
                all.iter().flat_map(|key| [0, 1, 255].map(|byte| [key, &[byte][..]].concat())).collect();
            all.extend(longer);
        }
        all
    }

    fn members(range: &KeyRange) -> BTreeSet<Vec<u8>> {
        keys(3).into_iter().filter(|key| range.contains(key)).collect()
    }

    #[test]
    fn a_range_of_a_prefix_or_of_a_key_has_exactly_those_keys() {
        for start in keys(2) {
            let with_prefix = keys(3).into_iter().filter(|key| key.starts_with(&start)).collect();
            assert_eq!(members(&KeyRange::prefix(&start)), with_prefix, "{start:?}");
            assert_eq!(members(&KeyRange::only(&start)), BTreeSet::from([start]));
        }
    }

    #[test]
    fn ranges_behave_like_the_sets_of_their_keys() {
        let mut ranges = Vec::new();
        for start in keys(2) {
            for end in keys(2) {
                let range = KeyRange::decode(start.clone(), end.clone());
                assert_eq!(range.end.encoded(), end);
                ranges.push((members(&range), range));
            }
        }
        for (in_a, a) in &ranges {
            assert_eq!(a.is_empty(), in_a.is_empty(), "{a:?}");
            for (in_b, b) in ranges.iter().filter(|(in_b, _)| !in_b.is_empty()) {
                let in_both = in_a & in_b;
                let both = a.intersection(b);
                assert_eq!(both.is_some(), !in_both.is_empty(), "{a:?}, {b:?}");
                assert!(both.is_none_or(|both| (in_a | in_b).iter().all(|k| both.contains(k) == in_both.contains(k))));
                assert_eq!(a.overlaps(b.borrowed()), !in_both.is_empty(), "{a:?}, {b:?}");
                assert_eq!(a.covers(b.borrowed()), in_b.is_subset(in_a), "{a:?}, {b:?}");
            }
        }
    }
}
