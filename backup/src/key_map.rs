//! A map from ranges of keys to values, to follow what deletes have covered.

use std::ops::Range;

use mainstay_engine::{KeyBound, KeyRange};
use rangemap::RangeMap;

/// Gives ranges of keys a value.
pub type KeyMap<V> = RangeMap<KeyBound, V>;

/// Returns a range in the form that a [`KeyMap`] takes.
#[must_use]
pub fn to_span(range: KeyRange) -> Range<KeyBound> {
    KeyBound::Key(range.start)..range.end
}

/// Returns the keys of an entry of a [`KeyMap`].
#[must_use]
pub fn of_span(span: &Range<KeyBound>) -> KeyRange<&[u8]> {
    // The map has no empty spans, so each one starts at a key.
    KeyRange { start: span.start.key().unwrap_or_default(), end: span.end.borrowed() }
}
