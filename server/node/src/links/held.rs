//! The differences that a comparison has found, before they are applied.
//!
//! The keys of an atomic write can be on different pages. So the differences wait, together with later changes of the compared
//! keys, and become one record. If they are too many for that, the comparison goes on with a record for each page,
//! and `service::read::torn` refuses the reads that could see a part.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_proto::v1::LinkPosition;

use super::record::PulledChange;

/// Maximum keys and bytes that are held. The record also needs room for the next page and the losers of conflicts.
const KEYS_MAX: usize = 16_384;
const BYTES_MAX: usize = 8 << 20;

#[derive(Debug, Default)]
pub(super) struct HeldChanges {
    /// The position of the last message.
    pub at: LinkPosition,
    changes: BTreeMap<Bytes, PulledChange>,
    pub bytes: usize,
}

fn bytes(change: &PulledChange) -> usize {
    let value = change.item.as_ref().and_then(|item| item.value.as_ref());
    change.key.len() + value.map_or(0, |value| value.data.len() + value.fields.len())
}

impl HeldChanges {
    /// Adds a change, instead of an earlier one of its key.
    pub(super) fn add(&mut self, mut change: PulledChange) {
        // The key and the value share the memory of their whole message, so copy them.
        change.key = Bytes::copy_from_slice(&change.key);
        if let Some(value) = change.item.as_mut().and_then(|item| item.value.as_mut()) {
            value.data = Bytes::copy_from_slice(&value.data);
        }
        self.bytes += bytes(&change);
        self.bytes -= self.changes.insert(change.key.clone(), change).as_ref().map_or(0, bytes);
    }

    pub(super) fn is_full(&self) -> bool {
        self.changes.len() >= KEYS_MAX || self.bytes >= BYTES_MAX
    }

    pub(super) fn into_changes(self) -> Vec<PulledChange> {
        self.changes.into_values().collect()
    }
}
