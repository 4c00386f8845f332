//! The content and format of the manifest: the state of the tree, and edits that change it.
//!
//! ```text
//! header   0 magic u64 | 8 format version u32 | 12 reserved u32 = 0 | 16 xxh3-64 of bytes 0..16
//! edit     0 magic u32 | 4 body length u32 | 8 checksum u64 | 16 chain [16] | 32 body
//! ```
//! As in the log, `chain = xxh3-128(previous chain, hash of the body)`, and the checksum covers hash and chain. The
//! first edit of a file contains the whole state. The body of an edit consists of tagged fields.

use std::collections::BTreeMap;
use std::path::Path;

use xxhash_rust::xxh3::{xxh3_64, xxh3_128, xxh3_128_with_seed};

use crate::EpochStart;
use crate::codec::{Cursor, Malformed, put_slice, put_varint};
use crate::error::{Error, Result};
use crate::lsn::{Chain, CommitTs, Epoch, HistoryFloor, Lsn, Position};
use crate::record::TimelineStart;
use crate::table::TableFile;

/// Format version of the manifest file.
const VERSION: u32 = 3;
pub(super) const FRAME_BYTES: usize = 32;
const MAGIC: u64 = u64::from_le_bytes(*b"MSMANIF\x01");
const EDIT_MAGIC: [u8; 4] = *b"MSed";
const HEADER_BYTES: usize = 24;
/// Maximum size of a manifest file in bytes. This is enough for half a million tables.
pub(crate) const MANIFEST_BYTES_MAX: u64 = 64 << 20;

/// Number of levels. Tables of level 0 come from flushes and can overlap. Tables of other levels do not overlap.
pub(crate) const LEVELS: usize = 7;
/// The deepest level.
pub(crate) const LAST_LEVEL: u8 = LEVELS as u8 - 1;
/// The level of history tables in the manifest.
pub(crate) const HISTORY: u8 = LEVELS as u8;

const TAG_ADD: u8 = 1;
const TAG_REMOVE: u8 = 2;
const TAG_FLUSHED: u8 = 3;
const TAG_EPOCH: u8 = 4;
const TAG_TIMELINE: u8 = 5;
const TAG_FLOOR: u8 = 6;

/// A record that starts an epoch or a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimelineEvent {
    Epoch(EpochStart),
    Timeline(TimelineStart),
}

/// A table and its level, which is [`HISTORY`] for history tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeveledTable {
    pub(crate) level: u8,
    pub(crate) file: TableFile,
}

/// The tables of a tree, in the order in which they were added.
#[derive(Clone, Debug, Default)]
pub(crate) struct TableList {
    /// Keyed by a number that grows with each added table.
    tables: BTreeMap<u64, LeveledTable>,
    numbers: BTreeMap<u128, u64>,
}

impl TableList {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &LeveledTable> {
        self.tables.values()
    }

    pub(crate) fn get(&self, id: u128) -> Option<LeveledTable> {
        self.tables.get(self.numbers.get(&id)?).copied()
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(u128) -> bool) {
        self.tables.retain(|_, table| keep(table.file.id));
        self.numbers.retain(|id, _| keep(*id));
    }

    fn add(&mut self, table: LeveledTable) -> std::result::Result<(), Malformed> {
        if self.numbers.contains_key(&table.file.id) {
            return Err(Malformed("the edit adds an existing table"));
        }
        let number = self.tables.last_key_value().map_or(0, |(last, _)| last + 1);
        self.numbers.insert(table.file.id, number);
        self.tables.insert(number, table);
        Ok(())
    }

    fn remove(&mut self, id: u128) -> std::result::Result<(), Malformed> {
        let number = self.numbers.remove(&id).ok_or(Malformed("the edit removes an unknown table"))?;
        self.tables.remove(&number);
        Ok(())
    }
}

impl PartialEq for TableList {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for TableList {}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ManifestState {
    pub(crate) tables: TableList,
    pub(crate) flushed: Position,
    pub(crate) epochs: Vec<EpochStart>,
    pub(crate) timeline: Option<TimelineStart>,
    pub(crate) floor: HistoryFloor,
}

/// A change to the manifest state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Edit {
    pub(crate) removed: Vec<u128>,
    pub(crate) added: Vec<LeveledTable>,
    pub(crate) flushed: Option<Position>,
    pub(crate) events: Vec<TimelineEvent>,
    pub(crate) floor: Option<HistoryFloor>,
}

impl ManifestState {
    pub(crate) fn apply(&mut self, edit: &Edit) -> std::result::Result<(), Malformed> {
        edit.removed.iter().try_for_each(|id| self.tables.remove(*id))?;
        edit.added.iter().try_for_each(|table| self.tables.add(*table))?;
        if let Some(flushed) = edit.flushed {
            if flushed.lsn < self.flushed.lsn {
                return Err(Malformed("the flushed position decreases"));
            }
            self.flushed = flushed;
        }
        for event in &edit.events {
            match event {
                TimelineEvent::Epoch(e) => self.epochs.push(*e),
                TimelineEvent::Timeline(t) => self.timeline = Some(*t),
            }
        }
        if let Some(floor) = edit.floor {
            if floor.lsn < self.floor.lsn {
                return Err(Malformed("the history floor decreases"));
            }
            self.floor = floor;
        }
        Ok(())
    }

    /// Returns an edit that creates this state from an empty one.
    pub(crate) fn whole_edit(&self) -> Edit {
        let epochs = self.epochs.iter().map(|e| TimelineEvent::Epoch(*e));
        Edit {
            removed: Vec::new(),
            added: self.tables.iter().copied().collect(),
            flushed: Some(self.flushed),
            events: epochs.chain(self.timeline.map(TimelineEvent::Timeline)).collect(),
            floor: Some(self.floor),
        }
    }
}

impl Edit {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for id in &self.removed {
            out.push(TAG_REMOVE);
            out.extend_from_slice(&id.to_le_bytes());
        }
        for t in &self.added {
            out.push(TAG_ADD);
            out.push(t.level);
            out.extend_from_slice(&t.file.id.to_le_bytes());
            put_varint(&mut out, t.file.bytes);
            out.extend_from_slice(&t.file.blake3);
            put_varint(&mut out, t.file.entries);
        }
        if let Some(p) = &self.flushed {
            out.push(TAG_FLUSHED);
            [p.epoch.0, p.lsn.0, p.ts.0].into_iter().for_each(|n| put_varint(&mut out, n));
            out.extend_from_slice(&p.chain.0);
        }
        for event in &self.events {
            match event {
                TimelineEvent::Epoch(e) => {
                    out.push(TAG_EPOCH);
                    [e.epoch.0, e.lsn.0, e.ts.0].into_iter().for_each(|n| put_varint(&mut out, n));
                }
                TimelineEvent::Timeline(t) => {
                    out.push(TAG_TIMELINE);
                    put_slice(&mut out, &t.encode());
                }
            }
        }
        if let Some(HistoryFloor { lsn, ts }) = self.floor {
            out.push(TAG_FLOOR);
            [lsn.0, ts.0].into_iter().for_each(|n| put_varint(&mut out, n));
        }
        out
    }

    pub(super) fn decode(body: &[u8]) -> std::result::Result<Self, Malformed> {
        let mut c = Cursor::new(body);
        let mut out = Self::default();
        while !c.is_empty() {
            match c.u8()? {
                TAG_REMOVE => out.removed.push(c.u128()?),
                TAG_ADD => out.added.push(decode_table(&mut c)?),
                TAG_FLUSHED => {
                    let epoch = Epoch(c.varint()?);
                    let lsn = Lsn(c.varint()?);
                    let ts = CommitTs(c.varint()?);
                    out.flushed = Some(Position { epoch, lsn, ts, chain: Chain(c.array()?) });
                }
                TAG_EPOCH => {
                    let epoch = Epoch(c.varint()?);
                    let lsn = Lsn(c.varint()?);
                    let ts = CommitTs(c.varint()?);
                    out.events.push(TimelineEvent::Epoch(EpochStart { epoch, lsn, ts }));
                }
                TAG_TIMELINE => out.events.push(TimelineEvent::Timeline(TimelineStart::decode(c.slice(64)?)?)),
                TAG_FLOOR => out.floor = Some(HistoryFloor { lsn: Lsn(c.varint()?), ts: CommitTs(c.varint()?) }),
                _ => return Err(Malformed("unknown manifest field")),
            }
        }
        Ok(out)
    }
}

fn decode_table(c: &mut Cursor<'_>) -> std::result::Result<LeveledTable, Malformed> {
    let level = c.u8()?;
    if level > HISTORY {
        return Err(Malformed("unknown level"));
    }
    let file = TableFile { id: c.u128()?, bytes: c.varint()?, blake3: c.array()?, entries: c.varint()? };
    Ok(LeveledTable { level, file })
}

fn chain_after(prev: Chain, hash: u128) -> Chain {
    let mut input = [0u8; 32];
    input[..16].copy_from_slice(&prev.0);
    input[16..].copy_from_slice(&hash.to_le_bytes());
    Chain(xxh3_128(&input).to_le_bytes())
}

fn checksum(hash: u128, chain: Chain) -> u64 {
    let mut input = [0u8; 32];
    input[..16].copy_from_slice(&hash.to_le_bytes());
    input[16..].copy_from_slice(&chain.0);
    xxh3_64(&input)
}

pub(crate) fn put_header(out: &mut Vec<u8>) {
    let mut covered = MAGIC.to_le_bytes().to_vec();
    covered.extend_from_slice(&VERSION.to_le_bytes());
    covered.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&covered);
    out.extend_from_slice(&xxh3_64(&covered).to_le_bytes());
}

/// Appends an edit and returns the chain hash after it.
pub(crate) fn put_edit(out: &mut Vec<u8>, prev: Chain, edit: &Edit) -> Chain {
    framed(out, prev, &edit.encode())
}

/// Appends the body of an edit with its frame, and returns the chain hash after it.
pub(super) fn framed(out: &mut Vec<u8>, prev: Chain, body: &[u8]) -> Chain {
    let hash = xxh3_128_with_seed(body, body.len() as u64);
    let chain = chain_after(prev, hash);
    out.extend_from_slice(&EDIT_MAGIC);
    out.extend_from_slice(&(body.len() as u32).to_le_bytes());
    out.extend_from_slice(&checksum(hash, chain).to_le_bytes());
    out.extend_from_slice(&chain.0);
    out.extend_from_slice(body);
    chain
}

/// Decodes the next edit, and returns its body, hash and chain hash.
fn take_edit<'a>(c: &mut Cursor<'a>) -> std::result::Result<(&'a [u8], u128, Chain), Malformed> {
    if c.array()? != EDIT_MAGIC {
        return Err(Malformed("no edit starts here"));
    }
    let len = c.u32()? as usize;
    let sum = c.u64()?;
    let chain = Chain(c.array()?);
    let body = c.bytes(len)?;
    let hash = xxh3_128_with_seed(body, body.len() as u64);
    if sum != checksum(hash, chain) {
        return Err(Malformed("the edit does not match its checksum"));
    }
    Ok((body, hash, chain))
}

#[derive(Debug, Default)]
pub(crate) struct ManifestContent {
    /// Format version from the header.
    pub(crate) version: u32,
    pub(crate) state: ManifestState,
    pub(crate) chain: Chain,
    /// Length of the valid edits in bytes. An incomplete edit may follow.
    pub(crate) len: u64,
    pub(crate) state_bytes: u64,
}

/// Reads a manifest file.
///
/// An edit is valid after it is synced. So an incomplete edit at the end was never confirmed, and is ignored. Damage is
/// corruption if a valid edit follows, or if it is in the header or the first edit, which were synced before `CURRENT`
/// named the file \[I4\].
pub(crate) fn replay(path: &Path, bytes: &[u8]) -> Result<ManifestContent> {
    let mut out = ManifestContent::default();
    replay_into(&mut out, path, bytes, |_, _, _| ())?;
    Ok(out)
}

/// Reads a manifest like [`replay`], and calls `see` for each edit. After an error, `out` has the state before it.
pub(super) fn replay_into(
    out: &mut ManifestContent,
    path: &Path,
    bytes: &[u8],
    mut see: impl FnMut(u64, &Edit, &[u8]),
) -> Result<()> {
    let damaged = |at: usize, m: Malformed| Error::corruption(path, at as u64, None, m.0);
    out.version = check_header(path, bytes)?;
    let mut at = HEADER_BYTES;
    while let Some(rest) = bytes.get(at..).filter(|r| !r.is_empty() || out.len == 0) {
        let mut c = Cursor::new(rest);
        let (body, hash, chain) = match take_edit(&mut c) {
            Ok(edit) => edit,
            Err(m) if out.len == 0 || edit_follows(rest) => return Err(damaged(at, m)),
            Err(_) => break,
        };
        if chain != chain_after(out.chain, hash) {
            return Err(damaged(at, Malformed("the edit does not follow the previous one")));
        }
        let edit = Edit::decode(body).map_err(|m| damaged(at, m))?;
        out.state.apply(&edit).map_err(|m| damaged(at, m))?;
        see(at as u64, &edit, body);
        out.chain = chain;
        at += FRAME_BYTES + body.len();
        if out.len == 0 {
            out.state_bytes = at as u64;
        }
        out.len = at as u64;
    }
    Ok(())
}

fn check_header(path: &Path, bytes: &[u8]) -> Result<u32> {
    let fail = |m: Malformed| Error::corruption(path, 0, None, m.0);
    let mut c = Cursor::new(bytes);
    let covered = c.bytes(16).map_err(fail)?;
    let sum = c.u64().map_err(fail)?;
    let mut f = Cursor::new(covered);
    let magic = f.u64().map_err(fail)?;
    let version = f.u32().map_err(fail)?;
    if magic != MAGIC || sum != xxh3_64(covered) {
        return Err(fail(Malformed("the header is damaged, or the file is not a manifest")));
    }
    if version != VERSION {
        return Err(Error::Format { path: path.to_owned(), found: version, known: VERSION });
    }
    Ok(version)
}

/// Returns whether a valid edit starts anywhere after the first byte of `rest`.
fn edit_follows(rest: &[u8]) -> bool {
    let starts = rest.windows(EDIT_MAGIC.len()).enumerate().skip(1).filter(|(_, w)| **w == EDIT_MAGIC);
    starts.into_iter().any(|(at, _)| rest.get(at..).is_some_and(|r| take_edit(&mut Cursor::new(r)).is_ok()))
}

/// The content of a checkpoint's manifest, for a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManifestSummary {
    /// The tables contain all records up to this position.
    pub(crate) position: Position,
    /// The tables, in the order of the manifest.
    pub tables: Vec<TableFile>,
    /// The first LSN of each epoch.
    pub(crate) epoch_history: Vec<EpochStart>,
    /// The record that started the timeline; `None` if the tree has none.
    pub(crate) timeline: Option<TimelineStart>,
    /// The lowest readable LSN.
    pub(crate) history_floor: Lsn,
}

/// Returns the state in a checkpoint's manifest, which must be complete.
pub(crate) fn whole_state(bytes: &[u8]) -> Result<ManifestState> {
    let path = Path::new("manifest");
    let content = replay(path, bytes)?;
    if content.len == bytes.len() as u64 {
        Ok(content.state)
    } else {
        Err(Error::corruption(path, content.len, None, "the last edit of the manifest is incomplete"))
    }
}

/// Reads the manifest of a checkpoint.
///
/// # Errors
/// `Corruption` if it is damaged or incomplete, `Format` for another format version.
pub fn manifest_tables(bytes: &[u8]) -> Result<ManifestSummary> {
    let s = whole_state(bytes)?;
    Ok(ManifestSummary {
        position: s.flushed,
        tables: s.tables.iter().map(|t| t.file).collect(),
        epoch_history: s.epochs.clone(),
        timeline: s.timeline,
        history_floor: s.floor.lsn,
    })
}
