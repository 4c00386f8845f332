//! Inspects a table file: its properties, blocks and entries. Never writes, and does not use the block cache of a tree.

use std::path::Path;
use std::sync::Arc;

use crate::KeyRange;
use crate::batch::Keyspace;
use crate::error::Result;
use crate::fs::Fs;
use crate::lsn::{CommitTs, Lsn};

use super::cache::BlockCache;
use super::cache::CachePolicy;
use super::cursor::TableCursor;
use super::format::{BlockHandle, FOOTER_BYTES, FRAME_BYTES, Origin, VERSION};
use super::reader::Table;
use super::superseded::SupersededVersion;
use super::{Span, internal_range};

/// What created a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableOrigin {
    /// A flush of a memtable.
    Flush,
    /// A compaction.
    Compaction,
    /// A flush or compaction, for versions that newer ones superseded.
    History,
}

/// The properties of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableProperties {
    /// Format version of the file.
    pub format: u32,
    /// Id of the table.
    pub id: u128,
    /// Length of the file in bytes.
    pub bytes: u64,
    /// What created the table.
    pub origin: TableOrigin,
    /// Number of entries, including deletes.
    pub entries: u64,
    /// Number of deletes.
    pub deletes: u64,
    /// Number of entries that expire.
    pub expiring: u64,
    /// Number of range deletes. They do not count as entries.
    pub range_deletes: u64,
    /// Number of data blocks.
    pub data_blocks: u64,
    /// Size of the data blocks before compression, in bytes.
    pub raw_bytes: u64,
    /// Lowest and highest key; `None` without entries.
    pub keys: Option<Span<SpacedKey>>,
    /// Lowest and highest LSN of entries and range deletes.
    pub lsns: Span<Lsn>,
    /// Commit timestamp of the newest record that the table was made from.
    pub newest: CommitTs,
    /// Earliest and latest expiry in microseconds of commit time, or zero if no entry expires.
    pub(crate) expiry: Span<u64>,
    /// Highest superseding LSN of a history table; zero for other tables.
    pub superseded: Lsn,
    /// The parts of the file, in order.
    pub sections: Vec<Section>,
}

/// A key with its keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpacedKey {
    /// The keyspace.
    pub keyspace: Keyspace,
    /// The key.
    pub key: Vec<u8>,
}

/// A part of a table file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Section {
    /// Name of the part.
    pub name: &'static str,
    /// Offset in the file.
    pub offset: u64,
    /// Length in bytes. May be zero.
    pub bytes: u64,
}

/// A data block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockView {
    /// Number of the block, starting with 0.
    pub number: u64,
    /// Offset in the file.
    pub offset: u64,
    /// Length in the file, in bytes.
    pub bytes: u64,
    /// Size before compression, in bytes.
    pub raw_bytes: u64,
    /// Whether the block is compressed.
    pub packed: bool,
    /// Number of entries.
    pub entries: u64,
    /// The separator after the block in the index. No key of the block is above it.
    pub separator: SpacedKey,
}

/// An entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryView<'a> {
    /// The keyspace.
    pub keyspace: Keyspace,
    /// The key.
    pub key: &'a [u8],
    /// LSN of the record that wrote this version.
    pub lsn: Lsn,
    /// Envelope of the value; `None` for a delete.
    pub envelope: Option<&'a [u8]>,
    /// In a history table, the LSN that superseded this version. Reads at this LSN and above do not see it.
    pub superseded_by: Option<Lsn>,
}

/// A range delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeView {
    /// First deleted key.
    pub start: SpacedKey,
    /// Exclusive end of the range; `None` if it has no upper bound.
    pub end: Option<SpacedKey>,
    /// Versions older than this LSN are deleted.
    pub lsn: Lsn,
}

pub(crate) fn spaced(internal: &[u8]) -> SpacedKey {
    let (space, key) = internal.split_first().map_or((0, &[][..]), |(space, key)| (*space, key));
    SpacedKey { keyspace: Keyspace(space), key: key.to_vec() }
}

/// An open table file, whose footer, properties and range deletes are verified.
#[derive(Debug)]
pub struct TableView(Arc<Table>);

impl TableView {
    /// Opens a table file.
    ///
    /// # Errors
    /// `Corruption` with file and offset, `Format` for another format version, or `Io`.
    pub fn open(fs: &Arc<dyn Fs>, path: &Path) -> Result<Self> {
        Ok(Self(Arc::new(Table::open(fs, path, &Arc::new(BlockCache::new(0, 4096)))?)))
    }

    /// Returns the properties.
    #[must_use]
    pub fn properties(&self) -> TableProperties {
        let table = &*self.0;
        let p = self.0.properties();
        let part = |name, at: BlockHandle| Section { name, offset: at.offset, bytes: at.len };
        let footer = FOOTER_BYTES as u64;
        TableProperties {
            format: VERSION,
            id: table.id(),
            bytes: table.bytes(),
            origin: match p.origin {
                Origin::Flush => TableOrigin::Flush,
                Origin::Compaction => TableOrigin::Compaction,
                Origin::History => TableOrigin::History,
            },
            entries: p.entries,
            deletes: p.deletes,
            expiring: p.expiring,
            range_deletes: p.range_deletes,
            data_blocks: p.data_blocks,
            raw_bytes: p.raw_bytes,
            keys: (p.entries > 0).then(|| Span { first: spaced(&p.min_key), last: spaced(&p.max_key) }),
            lsns: Span { first: p.min_lsn, last: p.max_lsn },
            newest: p.max_ts,
            expiry: p.expiry,
            superseded: p.superseded,
            sections: vec![
                Section { name: "data", offset: 0, bytes: p.ranges.offset },
                part("ranges", p.ranges),
                part("times", p.times),
                part("filter", p.filter),
                part("index", p.index),
                part("properties", table.properties_at),
                Section { name: "footer", offset: table.bytes().saturating_sub(footer), bytes: footer },
            ],
        }
    }

    /// Returns the range deletes in the order of the file.
    #[must_use]
    pub fn ranges(&self) -> Vec<RangeView> {
        let view = |r: &super::RangeDelete| RangeView {
            start: spaced(&r.keys.start),
            end: r.keys.end.key().map(spaced),
            lsn: r.lsn,
        };
        self.0.ranges().iter().map(view).collect()
    }

    /// Iterates over the data blocks. A damaged block yields an error, and the iteration continues.
    ///
    /// # Errors
    /// `Corruption` if the index is damaged, or `Io`.
    pub fn blocks(&self) -> Result<impl Iterator<Item = Result<BlockView>> + '_> {
        let count = self.0.index()?.len();
        Ok((0..count).map(|number| self.block(number)))
    }

    fn block(&self, number: usize) -> Result<BlockView> {
        let table = &self.0;
        let index = self.0.index()?;
        let at = index.place(number).unwrap_or_default();
        let block = table.block(at, CachePolicy::Bypass)?;
        let frame = table.read_raw(BlockHandle { len: FRAME_BYTES as u64, ..at })?;
        let raw = frame.get(8..12).and_then(|b| b.first_chunk()).map_or(0, |b| u32::from_le_bytes(*b));
        Ok(BlockView {
            number: number as u64,
            offset: at.offset,
            bytes: at.len,
            raw_bytes: u64::from(raw),
            packed: frame.get(1).is_some_and(|codec| *codec != 0),
            entries: block.len() as u64,
            separator: spaced(&index.separator(number)),
        })
    }

    /// Iterates over all entries.
    #[must_use]
    pub fn entries(&self) -> Entries {
        self.entries_within(KeyRange::all())
    }

    /// Iterates over the entries with keys in a range of one keyspace.
    #[must_use]
    pub fn entries_in(&self, keyspace: Keyspace, range: KeyRange<&[u8]>) -> Entries {
        self.entries_within(internal_range(keyspace, range))
    }

    fn entries_within(&self, bounds: KeyRange) -> Entries {
        let history = self.0.properties().origin == Origin::History;
        Entries { cursor: TableCursor::new(Arc::clone(&self.0), Arc::new(bounds), false, CachePolicy::Bypass), history }
    }
}

/// Iterates over the entries of a table, sorted by key (ascending) and LSN (descending).
#[derive(Debug)]
pub struct Entries {
    cursor: TableCursor,
    history: bool,
}

impl Entries {
    /// Returns the next entry, or `None` at the end and after an error.
    ///
    /// # Errors
    /// `Corruption` with the damaged block, or `Io`.
    #[expect(clippy::should_implement_trait, reason = "the returned entry borrows from the iterator")]
    pub fn next(&mut self) -> Result<Option<EntryView<'_>>> {
        if !self.cursor.advance()? {
            return Ok(None);
        }
        let Some(entry) = self.cursor.entry() else { return Ok(None) };
        let (space, key) = entry.key.split_first().map_or((0, &[][..]), |(space, key)| (*space, key));
        let view =
            EntryView { keyspace: Keyspace(space), key, lsn: entry.lsn, envelope: entry.value, superseded_by: None };
        if !self.history {
            return Ok(Some(view));
        }
        let bytes = entry.value.unwrap_or_default();
        let s = SupersededVersion::decode(bytes)?;
        let envelope = s.put.then(|| bytes.get(s.envelope_at..).unwrap_or_default());
        Ok(Some(EntryView { envelope, superseded_by: Some(s.by), ..view }))
    }
}
