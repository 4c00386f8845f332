//! Iterates over a range of keys from both ends.

use std::fmt;
use std::iter::FusedIterator;
use std::ops::{Bound, RangeBounds};

use crate::batch::Keyspace;
use crate::tree::{Scan, View};
use crate::value::Value;
use crate::{KeyBound, KeyRange, Result};

/// A key with its value.
#[derive(Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key and the value, in one allocation.
    bytes: Vec<u8>,
    key_len: usize,
}

impl Entry {
    /// The key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.bytes.get(..self.key_len).unwrap_or_default()
    }

    /// The value.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        self.bytes.get(self.key_len..).unwrap_or_default()
    }

    /// Returns the key and the value.
    #[must_use]
    pub fn into_inner(mut self) -> (Vec<u8>, Vec<u8>) {
        (self.bytes.drain(..self.key_len).collect(), self.bytes)
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\": \"{}\"", self.key().escape_ascii(), self.value().escape_ascii())
    }
}

/// A key with its value, borrowed from an [`Iter`] until its next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryRef<'a> {
    key: &'a [u8],
    value: &'a [u8],
}

impl<'a> EntryRef<'a> {
    /// The key.
    #[must_use]
    pub const fn key(&self) -> &'a [u8] {
        self.key
    }

    /// The value.
    #[must_use]
    pub const fn value(&self) -> &'a [u8] {
        self.value
    }
}

impl From<EntryRef<'_>> for Entry {
    #[inline]
    fn from(EntryRef { key, value }: EntryRef<'_>) -> Self {
        let mut bytes = Vec::with_capacity(key.len() + value.len());
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(value);
        Self { bytes, key_len: key.len() }
    }
}

/// The keys of a range with their values, as they were when it was created. It ends after an error.
#[derive(Debug)]
#[must_use = "an iterator reads nothing until it is used"]
pub struct Iter {
    view: View,
    keys: KeyRange,
    /// Each scan starts when its end is first used.
    front: Option<Scan>,
    back: Option<Scan>,
    is_done: bool,
}

impl Iter {
    fn new(view: View, keys: KeyRange) -> Self {
        Self { view, is_done: keys.is_empty(), keys, front: None, back: None }
    }

    pub(super) fn prefix(view: View, prefix: &[u8]) -> Self {
        Self::new(view, KeyRange::prefix(prefix))
    }

    pub(super) fn range<K: AsRef<[u8]>>(view: View, range: &impl RangeBounds<K>) -> Self {
        let after = |key: &K| [key.as_ref(), &[0]].concat();
        let start = match range.start_bound() {
            Bound::Included(key) => key.as_ref().to_vec(),
            Bound::Excluded(key) => after(key),
            Bound::Unbounded => Vec::new(),
        };
        let end = match range.end_bound() {
            Bound::Included(key) => KeyBound::Key(after(key)),
            Bound::Excluded(key) => KeyBound::Key(key.as_ref().to_vec()),
            Bound::Unbounded => KeyBound::End,
        };
        Self::new(view, KeyRange { start, end })
    }

    /// [`Iterator::next`] without the copy, for long scans.
    #[inline]
    pub fn next_ref(&mut self) -> Option<Result<EntryRef<'_>>> {
        self.step(false).transpose()
    }

    #[inline]
    fn step(&mut self, reverse: bool) -> Result<Option<EntryRef<'_>>> {
        if std::mem::replace(&mut self.is_done, true) {
            return Ok(None);
        }
        let (own, other) = if reverse { (&mut self.back, &self.front) } else { (&mut self.front, &self.back) };
        let scan = own.get_or_insert_with(|| self.view.scan(Keyspace::USER, self.keys.borrowed(), reverse));
        let Some(entry) = scan.next_entry()? else { return Ok(None) };
        // Both scans read the same keys, so they meet at one.
        if other.as_ref().is_some_and(|other| other.last_key() == entry.key) {
            return Ok(None);
        }
        let value = Value::decode(entry.envelope)?.data;
        self.is_done = false;
        Ok(Some(EntryRef { key: entry.key, value }))
    }
}

impl Iterator for Iter {
    type Item = Result<Entry>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        Some(self.next_ref()?.map(Entry::from))
    }

    fn last(mut self) -> Option<Self::Item> {
        self.next_back()
    }
}

impl DoubleEndedIterator for Iter {
    fn next_back(&mut self) -> Option<Self::Item> {
        Some(self.step(true).transpose()?.map(Entry::from))
    }
}

impl FusedIterator for Iter {}
