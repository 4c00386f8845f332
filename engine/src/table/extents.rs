//! Finds the bytes of a table file that a scan of a prefix reads, for a caller that must fetch them from elsewhere.

use std::ops::Range;
use std::path::Path;

use crate::batch::Keyspace;
use crate::codec::Malformed;
use crate::error::{Error, Result};

use super::format::{
    BlockHandle, BlockKind, FOOTER_BYTES, Footer, FooterError, Properties, VERSION, decode_ranges, take_section,
};
use super::index::Index;
use super::internal_prefix;

/// The answer of [`extents_for_prefix`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Extents {
    /// Ask again when these bytes are known, too.
    AfterReading(Range<u64>),
    /// Opening the table and scanning the prefix needs these bytes. There are none if the table says nothing about the prefix.
    Needed(Vec<Range<u64>>),
}

/// Why a search has stopped.
enum Stop {
    Unknown(BlockHandle),
    Failed(Error),
}

/// The parts of a file that the caller has.
struct KnownExtents<'a> {
    path: &'a Path,
    bytes: u64,
    parts: &'a [(u64, &'a [u8])],
}

/// Returns which bytes of a table are needed for the client keys with a prefix. `parts` are those that the caller has of the file,
/// each with its offset. The file has the length `bytes`, and `path` names it in errors.
///
/// # Errors
/// `Corruption` or `Format`.
pub fn extents_for_prefix(path: &Path, bytes: u64, parts: &[(u64, &[u8])], prefix: &[u8]) -> Result<Extents> {
    let range = |handle: BlockHandle| handle.offset..handle.offset.saturating_add(handle.len);
    match (KnownExtents { path, bytes, parts }).needed(prefix) {
        Ok(handles) => Ok(Extents::Needed(handles.into_iter().filter(|handle| handle.len > 0).map(range).collect())),
        Err(Stop::Unknown(handle)) => Ok(Extents::AfterReading(range(handle))),
        Err(Stop::Failed(e)) => Err(e),
    }
}

impl KnownExtents<'_> {
    fn needed(&self, prefix: &[u8]) -> std::result::Result<Vec<BlockHandle>, Stop> {
        let keys = internal_prefix(Keyspace::USER, prefix);
        let end = BlockHandle { offset: self.bytes.saturating_sub(FOOTER_BYTES as u64), len: FOOTER_BYTES as u64 };
        let Footer { id, properties: properties_at } = Footer::decode(self.read(end)?).map_err(|e| match e {
            FooterError::Malformed(m) => self.damaged(end, m),
            FooterError::Version(found) => {
                Stop::Failed(Error::Format { path: self.path.to_owned(), found, known: VERSION })
            }
        })?;
        let properties = self.section(properties_at, id, BlockKind::Properties, Properties::decode)?;
        let has_keys = properties.overlaps(&keys);
        if has_keys && keys.contains(&properties.min_key) && keys.contains(&properties.max_key) {
            return Ok(vec![BlockHandle { offset: 0, len: self.bytes }]);
        }
        // Range deletes can extend beyond the keys of their table.
        let ranges = self.section(properties.ranges, id, BlockKind::Ranges, decode_ranges)?;
        if !has_keys && !ranges.iter().any(|range| range.keys.overlaps(keys.borrowed())) {
            return Ok(Vec::new());
        }
        let index = self.section(properties.index, id, BlockKind::Index, Index::decode)?;
        let last = index.find_bound(keys.end.borrowed()).min(index.len().saturating_sub(1));
        let blocks = index.place(index.find(&keys.start)).zip(index.place(last)).map(|(first, last)| BlockHandle {
            offset: first.offset,
            len: (last.offset + last.len).saturating_sub(first.offset),
        });
        Ok(vec![blocks.unwrap_or_default(), properties.ranges, properties.index, properties_at, end])
    }

    fn section<T>(
        &self,
        at: BlockHandle,
        id: u128,
        kind: BlockKind,
        decode: fn(&[u8]) -> std::result::Result<T, Malformed>,
    ) -> std::result::Result<T, Stop> {
        take_section(self.read(at)?, id, at.offset, kind).and_then(|raw| decode(&raw)).map_err(|m| self.damaged(at, m))
    }

    fn read(&self, at: BlockHandle) -> std::result::Result<&[u8], Stop> {
        if at.end().is_none_or(|end| end > self.bytes) {
            return Err(self.damaged(at, Malformed("the file is too short")));
        }
        let found = self.parts.iter().find_map(|(offset, part)| {
            part.get(usize::try_from(at.offset.checked_sub(*offset)?).ok()?..)?.get(..usize::try_from(at.len).ok()?)
        });
        found.or((at.len == 0).then_some(&[])).ok_or(Stop::Unknown(at))
    }

    fn damaged(&self, at: BlockHandle, m: Malformed) -> Stop {
        Stop::Failed(Error::corruption(self.path, at.offset, None, m.0))
    }
}
