//! The format of log objects. A log object contains consecutive records of one epoch, compressed.
//!
//! ```text
//!   0  magic       [8]   "MSTYWAL\0"
//!   8  format      u32   1
//!  12  codec       u32   1 = zstd
//!  16  cluster     u128
//!  32  timeline    u64        40  epoch        u64
//!  48  node        u64        56  incarnation  u64
//!  64  first LSN   u64        72  last LSN     u64
//!  80  prev LSN    u64   position before the first record (a timeline's first record jumps)
//!  88  prev chain  [16]      104  end chain    [16]
//! 120  min ts      u64       128  max ts       u64
//! 136  records     u64       144  raw bytes    u64      152  stored bytes  u64
//! 160  header sum  [32]  BLAKE3 of bytes 0..160, so that the header can be verified alone
//! 192  body              the concatenated records, compressed with zstd
//!   …  sum         [32]  BLAKE3 of all bytes before it
//! ```
//!
//! The decoder checks every length against its limit before it allocates memory \[I12\].

use std::io::{self, Write};

use bytes::Bytes;
use mainstay_engine::codec::{Cursor, Malformed};
use mainstay_engine::record::{Kind, RECORD_BYTES_MAX, Record};
use mainstay_engine::{Chain, ClusterId, CommitTs, Epoch, Lsn, Position, TimelineId};

use crate::error::Error;
use crate::names::WalName;

/// Size of the header in bytes.
pub const HEADER_BYTES: usize = 192;
/// Maximum size of the records in one object, in uncompressed bytes.
pub const RAW_BYTES_MAX: usize = 32 << 20;
/// Maximum size of an object: incompressible records and the overhead of zstd.
pub const OBJECT_BYTES_MAX: usize = RAW_BYTES_MAX + RAW_BYTES_MAX / 128 + HEADER_BYTES + 1024;
/// Maximum number of records in an object.
pub(crate) const RECORDS_MAX: u64 = (RAW_BYTES_MAX / mainstay_engine::record::HEADER_BYTES) as u64;
const MAGIC: [u8; 8] = *b"MSTYWAL\0";
const FORMAT: u32 = 1;
const CODEC_ZSTD: u32 = 1;
const LEVEL: i32 = 1;
const HEADER_SUM_AT: usize = 160;
const SUM_BYTES: usize = 32;

const _: () = assert!(RECORD_BYTES_MAX <= RAW_BYTES_MAX);

/// Whether a log object can have this size. A crash of a file server can leave one empty.
pub(crate) const fn is_possible_size(bytes: u64) -> bool {
    bytes > (HEADER_BYTES + SUM_BYTES) as u64 && bytes <= OBJECT_BYTES_MAX as u64
}

/// Identifies a node that writes into a repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriterId {
    /// Cluster of the node.
    pub cluster: ClusterId,
    /// Timeline of the node's log.
    pub timeline: TimelineId,
    /// Epoch in which the node is the primary.
    pub epoch: Epoch,
    /// Id of the node.
    pub node: u64,
    /// Incarnation of the node.
    pub incarnation: u64,
}

impl WriterId {
    /// The node and the incarnation in what a writer uploads after it was fenced.
    pub(crate) const FENCED_NODE: u64 = 0;
    pub(crate) const FENCED_INCARNATION: u64 = u64::MAX;

    /// Returns the identity for uploads after a fence. It tells them from those of a release that knows no fences.
    pub(crate) const fn fenced(self) -> Self {
        Self { node: Self::FENCED_NODE, incarnation: Self::FENCED_INCARNATION, ..self }
    }

    /// Fails with `NewerEpoch` if `epoch` is newer than the writer's epoch.
    pub(crate) fn check_epoch(&self, epoch: Epoch) -> crate::error::Result<()> {
        if epoch > self.epoch {
            return Err(Error::NewerEpoch { timeline: self.timeline, own: self.epoch, newer: epoch });
        }
        Ok(())
    }
}

/// The header of a log object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalHeader {
    /// Cluster of the records.
    pub cluster: ClusterId,
    /// Timeline, epoch and LSN range, as in the object's name.
    pub name: WalName,
    /// Node that wrote the object.
    pub node: u64,
    /// Incarnation of that node.
    pub incarnation: u64,
    /// LSN of the record before the first one.
    pub prev_lsn: Lsn,
    /// Chain hash before the first record.
    pub prev_chain: Chain,
    /// Chain hash after the last record.
    pub end_chain: Chain,
    /// Commit timestamp of the first record.
    pub min_ts: CommitTs,
    /// Commit timestamp of the last record.
    pub max_ts: CommitTs,
    /// Number of records.
    pub records: u64,
    /// Size of the records in bytes.
    pub raw_bytes: u64,
    /// Size of the compressed records in bytes.
    pub stored_bytes: u64,
}

impl WalHeader {
    /// Returns the position of the last record.
    #[must_use]
    pub const fn end(&self) -> Position {
        Position { epoch: self.name.epoch, lsn: self.name.last, chain: self.end_chain, ts: self.max_ts }
    }

    fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = Vec::with_capacity(HEADER_BYTES);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&FORMAT.to_le_bytes());
        out.extend_from_slice(&CODEC_ZSTD.to_le_bytes());
        out.extend_from_slice(&self.cluster.0.to_le_bytes());
        let name = &self.name;
        for v in
            [name.timeline.0, name.epoch.0, self.node, self.incarnation, name.first.0, name.last.0, self.prev_lsn.0]
        {
            out.extend_from_slice(&v.to_le_bytes());
        }
        out.extend_from_slice(&self.prev_chain.0);
        out.extend_from_slice(&self.end_chain.0);
        for v in [self.min_ts.0, self.max_ts.0, self.records, self.raw_bytes, self.stored_bytes] {
            out.extend_from_slice(&v.to_le_bytes());
        }
        let sum = blake3::hash(&out);
        out.extend_from_slice(sum.as_bytes());
        let mut fixed = [0; HEADER_BYTES];
        fixed.copy_from_slice(&out);
        fixed
    }

    /// Decodes the first [`HEADER_BYTES`] of an object.
    ///
    /// # Errors
    /// `Malformed` if the header is damaged or exceeds a limit.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let head = bytes.get(..HEADER_BYTES).ok_or(Malformed("the log object ends within its header"))?;
        let (summed, sum) =
            head.split_at_checked(HEADER_SUM_AT).ok_or(Malformed("the log object ends within its header"))?;
        let mut c = Cursor::new(head);
        if c.array()? != MAGIC {
            return Err(Malformed("this is not a log object"));
        }
        if c.u32()? != FORMAT || c.u32()? != CODEC_ZSTD {
            return Err(Malformed("the log object has an unknown format"));
        }
        if blake3::hash(summed)
            != *<&[u8; SUM_BYTES]>::try_from(sum).map_err(|_| Malformed("the log object ends within its header"))?
        {
            return Err(Malformed("the header of the log object does not match its checksum"));
        }
        let cluster = ClusterId(c.u128()?);
        let timeline = TimelineId(c.u64()?);
        let epoch = Epoch(c.u64()?);
        let node = c.u64()?;
        let incarnation = c.u64()?;
        let name = WalName::new(timeline, epoch, Lsn(c.u64()?), Lsn(c.u64()?));
        let header = Self {
            cluster,
            name,
            node,
            incarnation,
            prev_lsn: Lsn(c.u64()?),
            prev_chain: Chain(c.array()?),
            end_chain: Chain(c.array()?),
            min_ts: CommitTs(c.u64()?),
            max_ts: CommitTs(c.u64()?),
            records: c.u64()?,
            raw_bytes: c.u64()?,
            stored_bytes: c.u64()?,
        };
        let count = name.last.0.checked_sub(name.first.0).and_then(|n| n.checked_add(1));
        if name.first == Lsn::ZERO
            || header.prev_lsn >= name.first
            || count != Some(header.records)
            || header.min_ts > header.max_ts
        {
            return Err(Malformed("the header of the log object is inconsistent"));
        }
        if header.raw_bytes > RAW_BYTES_MAX as u64 || header.stored_bytes > OBJECT_BYTES_MAX as u64 {
            return Err(Malformed("the log object is too large"));
        }
        Ok(header)
    }
}

/// Room for the header, followed by the compressed records. After an error, it ignores further records.
struct Body(io::Result<zstd::Encoder<'static, Vec<u8>>>);

impl std::fmt::Debug for Body {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Body")
    }
}

/// Builds a log object from consecutive records of one epoch. It compresses them as they come, so do not use it on an async worker.
#[derive(Debug)]
pub struct WalObjectBuilder {
    prev: Position,
    end: Position,
    first: Lsn,
    min_ts: CommitTs,
    records: u64,
    raw_bytes: usize,
    body: Body,
    target_bytes: usize,
}

impl WalObjectBuilder {
    /// Creates an empty object whose records follow `prev`. `target_bytes` is the size of the records at which the
    /// object is full.
    #[must_use]
    pub fn new(prev: Position, target_bytes: usize) -> Self {
        let target_bytes = target_bytes.clamp(1, RAW_BYTES_MAX);
        let body = Body(zstd::Encoder::new(vec![0; HEADER_BYTES], LEVEL));
        Self { prev, end: prev, first: Lsn::ZERO, min_ts: CommitTs(0), records: 0, raw_bytes: 0, body, target_bytes }
    }

    /// Whether the object has no records.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// Returns how many bytes of records still fit.
    pub(crate) const fn room(&self) -> usize {
        self.target_bytes.saturating_sub(self.raw_bytes)
    }

    /// Returns the position of the last record, or `prev` if the object is empty.
    #[must_use]
    pub const fn end(&self) -> Position {
        self.end
    }

    /// Adds a record. Returns false if it belongs in the next object, because this one is full or because the record
    /// starts a new epoch or timeline. An empty object accepts a record of any size.
    ///
    /// # Errors
    /// If the record does not follow the previous one.
    pub fn push(&mut self, record: &Record<'_>) -> Result<bool, mainstay_engine::record::RecordError> {
        record.follows(&self.end)?;
        let starts_object = record.header.epoch != self.end.epoch || record.header.kind == Kind::TimelineStart;
        if !self.is_empty() && (starts_object || self.raw_bytes + record.bytes.len() > self.target_bytes) {
            return Ok(false);
        }
        if self.is_empty() {
            self.first = record.header.lsn;
            self.min_ts = record.header.ts;
        }
        if let Ok(encoder) = &mut self.body.0
            && let Err(e) = encoder.write_all(record.bytes)
        {
            self.body.0 = Err(e);
        }
        self.raw_bytes += record.bytes.len();
        self.records += 1;
        self.end = record.position();
        Ok(true)
    }

    /// Returns the header and the encoded object.
    ///
    /// # Errors
    /// If the object is empty or the compression fails.
    pub fn finish(self, writer: &WriterId) -> Result<(WalHeader, Bytes), Malformed> {
        if self.is_empty() {
            return Err(Malformed("the log object is empty"));
        }
        let mut out = self
            .body
            .0
            .and_then(zstd::Encoder::finish)
            .map_err(|_| Malformed("the log object cannot be compressed"))?;
        let header = WalHeader {
            cluster: writer.cluster,
            name: WalName::new(writer.timeline, self.end.epoch, self.first, self.end.lsn),
            node: writer.node,
            incarnation: writer.incarnation,
            prev_lsn: self.prev.lsn,
            prev_chain: self.prev.chain,
            end_chain: self.end.chain,
            min_ts: self.min_ts,
            max_ts: self.end.ts,
            records: self.records,
            raw_bytes: self.raw_bytes as u64,
            stored_bytes: (out.len() - HEADER_BYTES) as u64,
        };
        out[..HEADER_BYTES].copy_from_slice(&header.encode());
        let sum = blake3::hash(&out);
        out.extend_from_slice(sum.as_bytes());
        out.shrink_to_fit();
        Ok((header, out.into()))
    }
}

/// A verified and decompressed log object. Its records are not decoded yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalObject {
    /// The header.
    pub header: WalHeader,
    /// The concatenated records.
    pub raw: Vec<u8>,
}

impl WalObject {
    /// Verifies and decompresses an object.
    ///
    /// # Errors
    /// `Malformed` if the object is damaged or exceeds a limit.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let header = WalHeader::decode(bytes)?;
        let stored = usize::try_from(header.stored_bytes).map_err(|_| Malformed("the log object is too large"))?;
        let raw_len = usize::try_from(header.raw_bytes).map_err(|_| Malformed("the log object is too large"))?;
        let mut c = Cursor::new(bytes);
        c.bytes(HEADER_BYTES)?;
        let body = c.bytes(stored)?;
        let sum: [u8; SUM_BYTES] = c.array()?;
        c.finish()?;
        let all = bytes.get(..HEADER_BYTES + stored).ok_or(Malformed("the log object is incomplete"))?;
        if blake3::hash(all) != sum {
            return Err(Malformed("the log object does not match its hash"));
        }
        let mut raw = vec![0; raw_len];
        match zstd::bulk::decompress_to_buffer(body, &mut raw) {
            Ok(n) if n == raw_len => Ok(Self { header, raw }),
            _ => Err(Malformed("the log object does not decompress to the size in its header")),
        }
    }

    /// Calls `visit` for each record, after verifying the record's checksum.
    ///
    /// # Errors
    /// That of the first damaged record, or of `visit`.
    pub fn each<E: From<mainstay_engine::record::RecordError>>(
        &self,
        mut visit: impl FnMut(&Record<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut rest = self.raw.as_slice();
        while !rest.is_empty() {
            let record = Record::decode(rest)?;
            visit(&record)?;
            rest = rest.get(record.bytes.len()..).unwrap_or_default();
        }
        Ok(())
    }

    /// Whether two objects contain the same records. They may differ in the node that wrote them and in compression.
    #[must_use]
    pub fn same_content(&self, other: &Self) -> bool {
        let a = &self.header;
        let b = &other.header;
        a.cluster == b.cluster
            && a.name == b.name
            && (a.prev_lsn, a.prev_chain, a.end_chain) == (b.prev_lsn, b.prev_chain, b.end_chain)
            && self.raw == other.raw
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{History, WRITER};
    use proptest::prelude::*;

    fn object() -> (WalHeader, Bytes) {
        let history = History::new().epoch(1, 12);
        let mut builder = WalObjectBuilder::new(Position::default(), 1 << 20);
        history.each_record(Lsn(1), Lsn(12), |r| assert!(builder.push(r).unwrap()));
        builder.finish(&WRITER).unwrap()
    }

    #[test]
    fn a_decoded_object_has_the_same_records() {
        let (header, bytes) = object();
        let object = WalObject::decode(&bytes).unwrap();
        assert_eq!(object.header, header);
        assert_eq!(WalHeader::decode(&bytes[..HEADER_BYTES]).unwrap(), header);
        let mut lsns = Vec::new();
        object
            .each::<mainstay_engine::Error>(|r| {
                lsns.push(r.header.lsn.0);
                Ok(())
            })
            .unwrap();
        assert_eq!(lsns, (1..=12).collect::<Vec<_>>());
    }

    #[test]
    fn an_epoch_starts_a_new_object() {
        let history = History::new().epoch(1, 3).epoch(2, 3);
        let mut builder = WalObjectBuilder::new(Position::default(), 1 << 20);
        let mut taken = Vec::new();
        history.each_record(Lsn(1), Lsn(4), |r| taken.push(builder.push(r).unwrap()));
        assert_eq!(taken, [true, true, true, false]);
        assert_eq!(builder.end().lsn, Lsn(3));
    }

    #[test]
    fn any_flipped_bit_and_any_truncation_is_detected() {
        let (_, bytes) = object();
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.to_vec();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(WalObject::decode(&bad).is_err(), "bit {bit} was not detected");
        }
        for cut in 0..bytes.len() {
            assert!(WalObject::decode(&bytes[..cut]).is_err(), "cut at {cut} was not detected");
        }
    }

    #[test]
    fn a_wrong_size_in_the_header_is_refused_before_it_is_allocated() {
        let (header, bytes) = object();
        let body = &bytes[HEADER_BYTES..bytes.len() - SUM_BYTES];
        for raw_bytes in [RAW_BYTES_MAX as u64 + 1, u64::MAX, header.raw_bytes + 1, header.raw_bytes - 1] {
            let mut bad = WalHeader { raw_bytes, ..header }.encode().to_vec();
            bad.extend_from_slice(body);
            let sum = blake3::hash(&bad);
            bad.extend_from_slice(sum.as_bytes());
            assert!(WalObject::decode(&bad).is_err(), "{raw_bytes}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            prop_assert!(WalObject::decode(&bytes).is_err());
        }

        #[test]
        fn arbitrary_bytes_after_a_valid_header_never_panic(tail in prop::collection::vec(any::<u8>(), 0..300)) {
            let (header, bytes) = object();
            let stored = (tail.len() as u64).saturating_sub(SUM_BYTES as u64);
            let mut bad = WalHeader { stored_bytes: stored, ..header }.encode().to_vec();
            bad.extend_from_slice(&tail[..usize::try_from(stored).unwrap()]);
            let sum = blake3::hash(&bad);
            bad.extend_from_slice(sum.as_bytes());
            prop_assert!(WalObject::decode(&bad).is_err());
            prop_assert!(WalObject::decode(&bytes).is_ok());
        }
    }
}
