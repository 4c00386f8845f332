//! Finds out which bytes of a base backup are needed for the keys with a prefix.
//!
//! Only a table itself knows its keys and range deletes, so the end of each one is read.

use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use futures::{TryStreamExt, future};
use mainstay_engine::restore::Excerpt;
use mainstay_engine::table::{Extents, extents_for_prefix};

use super::remote::{END_BYTES, naming_table};
use crate::catalog::base::{fetch_manifest, table_path};
use crate::error::{Error, Result};
use crate::repository::access::Access;
use crate::repository::documents::{BaseDoc, TableRef};
use crate::repository::in_flight::TransferLimiter;
use crate::repository::table_copy::read_range;

/// The parts of a base backup that the keys with a prefix need.
#[derive(Default)]
pub(crate) struct BaseSelection {
    /// The manifest of the base backup, or `None` for the empty state.
    pub(super) manifest: Option<Vec<u8>>,
    /// The tables that are downloaded whole, because most of their bytes are needed.
    pub(super) whole: Vec<TableRef>,
    /// The tables that are needed only in part.
    pub(super) parts: Vec<TableParts>,
    /// Number of bytes that were downloaded to make the selection.
    pub(super) read_bytes: u64,
}

/// The bytes of one table that are needed.
pub(super) struct TableParts {
    pub(super) table: TableRef,
    pub(super) ranges: Vec<Range<u64>>,
}

/// The result of the search in one table.
struct TableSearch {
    parts: TableParts,
    /// Number of bytes that the search has downloaded.
    read_bytes: u64,
}

impl BaseSelection {
    pub(crate) async fn of(access: &Access, base: &BaseDoc, prefix: &[u8]) -> Result<Self> {
        if base.is_empty() {
            return Ok(Self::default());
        }
        let manifest = fetch_manifest(access, base).await?.to_vec();
        let candidates: std::collections::BTreeSet<_> = Excerpt::candidates(&manifest)?.into_iter().collect();
        let tables = base.tables.iter().filter(|table| candidates.contains(&table.id.0));
        let searches: Vec<_> = tables.map(|t| (END_BYTES, needed(access.clone(), *t, prefix.to_owned()))).collect();
        let found = Self { manifest: Some(manifest), read_bytes: base.manifest.bytes, ..Self::default() };
        let add = |mut found: Self, TableSearch { parts, read_bytes }| {
            match length(&parts.ranges) {
                0 => {}
                bytes if bytes >= parts.table.bytes / 4 * 3 => found.whole.push(parts.table),
                _ => found.parts.push(parts),
            }
            future::ok(Self { read_bytes: found.read_bytes + read_bytes, ..found })
        };
        TransferLimiter::new(access).in_order(searches.into_iter()).try_fold(found, add).await
    }

    /// Returns each needed table with the size of what is downloaded of it.
    pub(crate) fn sizes(&self) -> impl Iterator<Item = TableRef> {
        let parts = self.parts.iter().map(|TableParts { table, ranges }| TableRef { bytes: length(ranges), ..*table });
        self.whole.iter().copied().chain(parts)
    }
}

fn length(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

/// Reads as much of the end of a table as shows which of its bytes are needed.
async fn needed(access: Access, table: TableRef, prefix: Vec<u8>) -> Result<TableSearch> {
    let path = table_path(Path::new(""), table.id.0);
    let mut read: Vec<(u64, Bytes)> = Vec::new();
    let mut next = table.bytes.saturating_sub(END_BYTES)..table.bytes;
    loop {
        read.push((next.start, read_range(&access, &table, next).await?));
        let known: Vec<_> = read.iter().map(|(offset, bytes)| (*offset, &bytes[..])).collect();
        let found = extents_for_prefix(&path, table.bytes, &known, &prefix);
        next = match found.map_err(|e| naming_table(Error::from(e), &[table]))? {
            Extents::AfterReading(range) => range,
            Extents::Needed(ranges) => {
                let read_bytes = read.iter().map(|(_, b)| b.len() as u64).sum();
                return Ok(TableSearch { parts: TableParts { table, ranges }, read_bytes });
            }
        };
    }
}
