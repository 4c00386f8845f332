//! Test helpers: entries that own their bytes.

use crate::error::Result;
use crate::lsn::Lsn;

use super::cursor::TableCursor;
use super::{EntryRef, FoundVersion};

/// What a record did to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StoredOp {
    /// A put of this value envelope.
    Put(Vec<u8>),
    Delete,
}

/// One version of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Item {
    pub(crate) key: Vec<u8>,
    pub(crate) lsn: Lsn,
    pub(crate) op: StoredOp,
}

fn stored(value: Option<&[u8]>) -> StoredOp {
    value.map_or(StoredOp::Delete, |v| StoredOp::Put(v.to_vec()))
}

impl Item {
    pub(crate) fn of(entry: EntryRef<'_>) -> Self {
        Self { key: entry.key.to_vec(), lsn: entry.lsn, op: stored(entry.value) }
    }

    pub(crate) fn entry(&self) -> EntryRef<'_> {
        let value = match &self.op {
            StoredOp::Put(v) => Some(v.as_slice()),
            StoredOp::Delete => None,
        };
        EntryRef { key: &self.key, lsn: self.lsn, value }
    }
}

/// Converts the result of a point read, so that it can be compared.
pub(crate) fn owned(hit: Option<FoundVersion>) -> Option<(Lsn, StoredOp)> {
    hit.map(|h| (h.lsn, stored(h.value())))
}

pub(crate) fn collect(mut cursor: TableCursor) -> Result<Vec<Item>> {
    let mut out = Vec::new();
    while cursor.advance()? {
        out.extend(cursor.entry().map(Item::of));
    }
    assert!(cursor.entry().is_none() && !cursor.advance()?, "the cursor left its end");
    Ok(out)
}
