//! The binary format of a table file: block frames, properties and footer. `block` has the format of data blocks.
//!
//! ```text
//! block frame   0 kind u8 | 1 codec u8 (0 raw, 1 LZ4 block) | 2 reserved u16 = 0 |
//!               4 stored length u32 | 8 raw length u32 | 12 checksum u64 | 20 stored bytes
//! footer        0 properties offset u64 | 8 properties length u32 | 12 table id u128 |
//!               28 checksum u64 | 36 format version u32 | 40 magic u64
//! ```
//! The checksum of a block is the xxh3-64 of its stored bytes. Its seed is a hash of the table's id, the file offset
//! and the other fields of the frame, so an undamaged block in the wrong place fails too.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::KeyRange;
use crate::codec::{Cursor, Malformed, put_slice, put_varint};
use crate::fault::{Bug, planted};
use crate::limits::BATCH_BYTES_MAX;
use crate::lsn::{CommitTs, Lsn, TimedLsn};

use super::block::INTERNAL_KEY_MAX;
use super::compressor::Compressor;
use super::last_buffer;
use super::{RangeDelete, Span};

/// The format version that this program reads and writes.
pub(crate) const VERSION: u32 = 4;
const MAGIC: u64 = u64::from_le_bytes(*b"MSTABLE\x01");
pub(super) const FRAME_BYTES: usize = 20;
pub(super) const FOOTER_BYTES: usize = 48;
/// Maximum size of an uncompressed block. It can hold an entry of maximum size.
pub(super) const RAW_BYTES_MAX: usize = BATCH_BYTES_MAX;
/// Maximum size of the blocks of a section, in uncompressed bytes.
const SECTION_PART_BYTES: usize = 256 * 1024;
const CODEC_RAW: u8 = 0;
const CODEC_LZ4: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum BlockKind {
    Data = 1,
    Ranges = 2,
    Times = 3,
    Filter = 4,
    Index = 5,
    Properties = 6,
}

fn seed(id: u128, offset: u64, frame: &[u8; 12]) -> u64 {
    let mut input = [0u8; 36];
    input[..16].copy_from_slice(&id.to_le_bytes());
    input[16..24].copy_from_slice(&offset.to_le_bytes());
    input[24..].copy_from_slice(frame);
    xxh3_64(&input)
}

/// What a block is, and where it belongs. Its checksum depends on all of this.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockIdentity {
    /// The ID of the table.
    pub(super) id: u128,
    /// The offset in the file.
    pub(super) offset: u64,
    pub(super) kind: BlockKind,
}

/// Appends `raw` as a block.
pub(super) fn put_block(out: &mut Vec<u8>, identity: BlockIdentity, raw: &[u8]) {
    put_block_with(out, identity, &mut Compressor::default(), |out| out.extend_from_slice(raw));
}

/// As [`put_block`], for the bytes that `fill` appends. Returns their number.
pub(super) fn put_block_with(
    out: &mut Vec<u8>,
    BlockIdentity { id, offset, kind }: BlockIdentity,
    compressor: &mut Compressor,
    fill: impl FnOnce(&mut Vec<u8>),
) -> usize {
    let start = out.len();
    let body = start + FRAME_BYTES;
    out.extend_from_slice(&[0; FRAME_BYTES]);
    fill(out);
    let raw_len = out.len() - body;
    let codec = if compressor.compress(out, body) { CODEC_LZ4 } else { CODEC_RAW };
    let stored = &out[body..];
    let mut frame = [0u8; 12];
    frame[0] = kind as u8;
    frame[1] = codec;
    frame[4..8].copy_from_slice(&(stored.len() as u32).to_le_bytes());
    frame[8..12].copy_from_slice(&(raw_len as u32).to_le_bytes());
    let sum = xxh3_64_with_seed(stored, seed(id, offset, &frame));
    out[start..start + 12].copy_from_slice(&frame);
    out[start + 12..body].copy_from_slice(&sum.to_le_bytes());
    raw_len
}

/// Decodes the block of table `id` at file offset `offset`, and returns its content.
pub(super) fn take_block(c: &mut Cursor<'_>, id: u128, offset: u64, kind: BlockKind) -> Result<Vec<u8>, Malformed> {
    let frame: [u8; 12] = c.array()?;
    let sum = c.u64()?;
    let mut f = Cursor::new(&frame);
    let found_kind = f.u8()?;
    let codec = f.u8()?;
    let reserved = f.u16()?;
    let stored_len = f.u32()? as usize;
    let raw_len = f.u32()? as usize;
    let stored = c.bytes(stored_len)?;
    if sum != xxh3_64_with_seed(stored, seed(id, offset, &frame)) && !planted(Bug::IgnoreChecksum) {
        return Err(Malformed("the block does not match its checksum"));
    }
    if found_kind != kind as u8 || reserved != 0 {
        return Err(Malformed("unexpected kind of block"));
    }
    match codec {
        CODEC_RAW if stored_len == raw_len => {
            let mut raw = last_buffer::take(raw_len);
            raw.copy_from_slice(stored);
            Ok(raw)
        }
        CODEC_LZ4 => {
            // LZ4 compresses at most 255 to 1, so do not allocate memory for a larger claim. A block that does not
            // shrink is stored uncompressed, so neither length exceeds the `int` of the LZ4 library.
            let possible =
                stored_len < raw_len && raw_len <= RAW_BYTES_MAX && raw_len <= stored_len.saturating_mul(255);
            let Some(wanted) = i32::try_from(raw_len).ok().filter(|_| possible) else {
                return Err(Malformed("invalid uncompressed length"));
            };
            let mut raw = last_buffer::take(raw_len);
            match lz4::block::decompress_to_buffer(stored, Some(wanted), &mut raw) {
                Ok(n) if n == raw_len => Ok(raw),
                _ => Err(Malformed("the block cannot be decompressed")),
            }
        }
        _ => Err(Malformed("unknown block codec")),
    }
}

/// Returns the length that the block at the start of `bytes` claims to have after decompression. It is not verified yet.
pub(super) fn claimed_raw_len(bytes: &[u8]) -> usize {
    bytes.get(8..).and_then(<[u8]>::first_chunk).map_or(0, |len| u32::from_le_bytes(*len) as usize)
}

/// Splits the content of a section into blocks. An empty section has none.
pub(super) fn section_parts(payload: &[u8]) -> impl Iterator<Item = &[u8]> {
    payload.chunks(SECTION_PART_BYTES)
}

/// Decodes all blocks of the section at file offset `offset`, and returns their concatenated contents.
pub(super) fn take_section(bytes: &[u8], id: u128, offset: u64, kind: BlockKind) -> Result<Vec<u8>, Malformed> {
    let mut c = Cursor::new(bytes);
    let mut out = Vec::new();
    while !c.is_empty() {
        let at = offset + (bytes.len() - c.remaining()) as u64;
        out.append(&mut take_block(&mut c, id, at, kind)?);
    }
    Ok(out)
}

/// Offset and length of a section or block in the file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BlockHandle {
    pub(super) offset: u64,
    pub(super) len: u64,
}

impl BlockHandle {
    fn encode(self, out: &mut Vec<u8>) {
        put_varint(out, self.offset);
        put_varint(out, self.len);
    }

    fn decode(c: &mut Cursor<'_>) -> Result<Self, Malformed> {
        Ok(Self { offset: c.varint()?, len: c.varint()? })
    }

    pub(super) const fn end(self) -> Option<u64> {
        self.offset.checked_add(self.len)
    }
}

/// What created a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Origin {
    #[default]
    Flush = 1,
    Compaction = 2,
    /// A flush or a compaction, for versions that newer ones superseded. See `superseded`.
    History = 3,
}

/// Properties of the whole file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Properties {
    pub(crate) origin: Origin,
    pub(crate) entries: u64,
    pub(crate) deletes: u64,
    pub(crate) expiring: u64,
    pub(crate) range_deletes: u64,
    pub(crate) data_blocks: u64,
    /// Size of the uncompressed data blocks in bytes.
    pub(crate) raw_bytes: u64,
    pub(crate) min_key: Vec<u8>,
    pub(crate) max_key: Vec<u8>,
    /// Lowest and highest LSN of entries and range deletes, or zero.
    pub(crate) min_lsn: Lsn,
    pub(crate) max_lsn: Lsn,
    /// Commit timestamp of the newest record that the table was made from.
    pub(crate) max_ts: CommitTs,
    /// First and last pair in the times section, or zero.
    pub(crate) first_time: TimedLsn,
    pub(crate) last_time: TimedLsn,
    /// Earliest and latest expiry of the entries that expire, in microseconds of commit time, or zero.
    pub(crate) expiry: Span<u64>,
    /// Highest superseding LSN of a history table; zero for other tables.
    pub(crate) superseded: Lsn,
    pub(super) ranges: BlockHandle,
    pub(super) times: BlockHandle,
    pub(super) filter: BlockHandle,
    pub(super) index: BlockHandle,
}

impl Properties {
    /// Returns whether the table can have an entry with one of these keys.
    pub(crate) fn overlaps(&self, keys: &KeyRange) -> bool {
        self.entries > 0 && keys.start <= self.max_key && keys.end.is_after(&self.min_key)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![self.origin as u8];
        let counts = [self.entries, self.deletes, self.expiring, self.range_deletes, self.data_blocks, self.raw_bytes];
        counts.into_iter().for_each(|n| put_varint(&mut out, n));
        put_slice(&mut out, &self.min_key);
        put_slice(&mut out, &self.max_key);
        for n in [self.min_lsn.0, self.max_lsn.0, self.max_ts.0] {
            put_varint(&mut out, n);
        }
        for TimedLsn { lsn, ts } in [self.first_time, self.last_time] {
            put_varint(&mut out, lsn.0);
            put_varint(&mut out, ts.0);
        }
        for n in [self.expiry.first, self.expiry.last, self.superseded.0] {
            put_varint(&mut out, n);
        }
        for handle in [self.ranges, self.times, self.filter, self.index] {
            handle.encode(&mut out);
        }
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut c = Cursor::new(bytes);
        let origin = match c.u8()? {
            1 => Origin::Flush,
            2 => Origin::Compaction,
            3 => Origin::History,
            _ => return Err(Malformed("unknown table origin")),
        };
        let out = Self {
            origin,
            entries: c.varint()?,
            deletes: c.varint()?,
            expiring: c.varint()?,
            range_deletes: c.varint()?,
            data_blocks: c.varint()?,
            raw_bytes: c.varint()?,
            min_key: c.slice(INTERNAL_KEY_MAX)?.to_vec(),
            max_key: c.slice(INTERNAL_KEY_MAX)?.to_vec(),
            min_lsn: Lsn(c.varint()?),
            max_lsn: Lsn(c.varint()?),
            max_ts: CommitTs(c.varint()?),
            first_time: TimedLsn { lsn: Lsn(c.varint()?), ts: CommitTs(c.varint()?) },
            last_time: TimedLsn { lsn: Lsn(c.varint()?), ts: CommitTs(c.varint()?) },
            expiry: Span { first: c.varint()?, last: c.varint()? },
            superseded: Lsn(c.varint()?),
            ranges: BlockHandle::decode(&mut c)?,
            times: BlockHandle::decode(&mut c)?,
            filter: BlockHandle::decode(&mut c)?,
            index: BlockHandle::decode(&mut c)?,
        };
        c.finish()?;
        Ok(out)
    }
}

/// The end of the file. It has the table's id and the location of the properties.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Footer {
    pub(super) id: u128,
    pub(super) properties: BlockHandle,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FooterError {
    Malformed(Malformed),
    /// The footer is undamaged, but has this other format version.
    Version(u32),
}

impl From<Malformed> for FooterError {
    fn from(m: Malformed) -> Self {
        Self::Malformed(m)
    }
}

impl Footer {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(FOOTER_BYTES);
        out.extend_from_slice(&self.properties.offset.to_le_bytes());
        out.extend_from_slice(&(self.properties.len as u32).to_le_bytes());
        out.extend_from_slice(&self.id.to_le_bytes());
        let sum = xxh3_64_with_seed(&out, u64::from(VERSION));
        out.extend_from_slice(&sum.to_le_bytes());
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&MAGIC.to_le_bytes());
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, FooterError> {
        let mut c = Cursor::new(bytes);
        let covered = c.bytes(28)?;
        let sum = c.u64()?;
        let version = c.u32()?;
        let magic = c.u64()?;
        c.finish()?;
        if magic != MAGIC {
            return Err(Malformed("not a table file").into());
        }
        if sum != xxh3_64_with_seed(covered, u64::from(version)) {
            return Err(Malformed("the footer does not match its checksum").into());
        }
        if version != VERSION {
            return Err(FooterError::Version(version));
        }
        let mut c = Cursor::new(covered);
        let properties = BlockHandle { offset: c.u64()?, len: u64::from(c.u32()?) };
        Ok(Self { properties, id: c.u128()? })
    }
}

pub(super) fn encode_ranges(ranges: &[RangeDelete]) -> Vec<u8> {
    let mut out = Vec::new();
    for r in ranges {
        put_slice(&mut out, &r.keys.start);
        put_slice(&mut out, r.keys.end.encoded());
        put_varint(&mut out, r.lsn.0);
    }
    out
}

pub(super) fn decode_ranges(bytes: &[u8]) -> Result<Vec<RangeDelete>, Malformed> {
    let mut c = Cursor::new(bytes);
    let mut out = Vec::new();
    while !c.is_empty() {
        let start = c.slice(INTERNAL_KEY_MAX)?.to_vec();
        let end = c.slice(INTERNAL_KEY_MAX)?.to_vec();
        out.push(RangeDelete { keys: KeyRange::decode(start, end), lsn: Lsn(c.varint()?) });
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_block_is_bound_to_its_table_and_offset() {
        let raw = b"payload payload payload payload".repeat(10);
        let mut out = Vec::new();
        put_block(&mut out, BlockIdentity { id: 7, offset: 40, kind: BlockKind::Data }, &raw);
        assert!(out.len() < raw.len());
        assert_eq!(take_block(&mut Cursor::new(&out), 7, 40, BlockKind::Data).as_deref(), Ok(&raw[..]));
        assert!(take_block(&mut Cursor::new(&out), 8, 40, BlockKind::Data).is_err());
        assert!(take_block(&mut Cursor::new(&out), 7, 41, BlockKind::Data).is_err());
        assert!(take_block(&mut Cursor::new(&out), 7, 40, BlockKind::Index).is_err());
    }

    #[test]
    fn an_unknown_version_is_not_reported_as_damage() {
        let f = Footer { id: 3, properties: BlockHandle { offset: 5, len: 6 } };
        assert_eq!(Footer::decode(&f.encode()), Ok(f));
        let mut newer = f.encode();
        newer[36] = 9;
        assert!(matches!(Footer::decode(&newer), Err(FooterError::Malformed(_))));
        let sum = xxh3_64_with_seed(&newer[..28], 9);
        newer[28..36].copy_from_slice(&sum.to_le_bytes());
        assert_eq!(Footer::decode(&newer), Err(FooterError::Version(9)));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let _ = take_block(&mut Cursor::new(&bytes), 1, 2, BlockKind::Data);
            let _ = take_section(&bytes, 1, 2, BlockKind::Index);
            let _ = Properties::decode(&bytes);
            let _ = Footer::decode(&bytes);
            let _ = decode_ranges(&bytes);
        }

        #[test]
        fn arbitrary_stored_bytes_under_a_good_checksum_never_panic(stored: Vec<u8>, raw_len in 0u32..1000, codec in 0u8..3) {
            let mut frame = [0u8; 12];
            frame[0] = 1;
            frame[1] = codec;
            frame[4..8].copy_from_slice(&(stored.len() as u32).to_le_bytes());
            frame[8..12].copy_from_slice(&raw_len.to_le_bytes());
            let sum = xxh3_64_with_seed(&stored, seed(1, 2, &frame));
            let bytes = [&frame[..], &sum.to_le_bytes(), &stored].concat();
            let _ = take_block(&mut Cursor::new(&bytes), 1, 2, BlockKind::Data);
        }
    }
}
