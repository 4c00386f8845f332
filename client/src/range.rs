//! Ranges of keys as the API and the protocol have them: an empty end stands for the end of the keyspace.
//!
//! Other modules pass an end on as it is, and ask this one what it means.

use prost::bytes::Bytes;

/// The keys from `start` up to, but not including, `end`.
#[derive(Clone, Debug)]
pub(crate) struct KeyRange<K> {
    pub(crate) start: K,
    pub(crate) end: K,
}

impl<K: AsRef<[u8]>> KeyRange<K> {
    pub(crate) const fn new(start: K, end: K) -> Self {
        Self { start, end }
    }

    /// Returns the key before which the range ends, or `None` if the range reaches to the end of the keyspace.
    pub(crate) fn end_key(&self) -> Option<&[u8]> {
        Some(self.end.as_ref()).filter(|end| !end.is_empty())
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.start.as_ref() <= key && self.end_key().is_none_or(|end| key < end)
    }
}

impl KeyRange<Vec<u8>> {
    /// Returns the range of all keys with a prefix.
    pub(crate) fn prefix(prefix: Vec<u8>) -> Self {
        let mut end = prefix.clone();
        // The range ends at the first key without the prefix: increment the last byte that is below 0xff. Without such a byte,
        // the end is empty.
        while let Some(last) = end.pop() {
            if last < 0xff {
                end.push(last + 1);
                break;
            }
        }
        Self { start: prefix, end }
    }
}

impl KeyRange<Bytes> {
    /// Returns the part of the range after one of its keys.
    pub(crate) fn after(self, key: &[u8]) -> Self {
        Self { start: successor(key), ..self }
    }

    /// Returns the part of the range before one of its keys. No key comes before the empty one, and no end can express that.
    pub(crate) fn before(self, key: &Bytes) -> Option<Self> {
        (!key.is_empty()).then(|| Self { end: key.clone(), ..self })
    }
}

/// Returns the first key after `key`.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
