//! The frame around a record in the log file, with data that only this node needs \[I4\].
//!
//! ```text
//!  0  record_len  u32   bytes of the record; 0 for a mark, a frame without a record
//!  4  salt        u32   salt of the segment; frames from an earlier use of the file have another one
//!  8  durable     u64   highest LSN that this node knew to be durable when it wrote the frame
//! 16  checksum    u64   xxh3-64 over bytes 0..16 and the record's own checksum (0 for a mark)
//! 24  record, then zeros to a multiple of 8
//! ```

use xxhash_rust::xxh3::xxh3_64;

use crate::codec::Cursor;
use crate::fault::{Bug, planted};
use crate::lsn::Lsn;
use crate::record::RECORD_BYTES_MAX;

/// Length of the frame header, and of a whole mark.
pub(super) const HEADER_BYTES: usize = 24;

/// A frame with a valid header. Its record has not been checked yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Frame<'a> {
    pub(super) durable: Lsn,
    /// The encoded record; empty for a mark.
    pub(super) record: &'a [u8],
    /// Length including the padding.
    pub(super) len: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FrameError {
    /// The frame needs this many bytes.
    Short(usize),
    /// There is no valid frame of this segment here.
    Bad,
}

pub(super) const fn frame_len(record_len: usize) -> usize {
    HEADER_BYTES + record_len.next_multiple_of(8)
}

fn checksum(record_len: u32, salt: u32, durable: Lsn, record_checksum: [u8; 8]) -> u64 {
    let mut input = [0; 24];
    input[..4].copy_from_slice(&record_len.to_le_bytes());
    input[4..8].copy_from_slice(&salt.to_le_bytes());
    input[8..16].copy_from_slice(&durable.0.to_le_bytes());
    input[16..].copy_from_slice(&record_checksum);
    xxh3_64(&input)
}

/// Completes the frame at `start` of `out`: fills in the header and pads the record after it. Without a record, it
/// becomes a mark.
pub(super) fn seal(out: &mut Vec<u8>, start: usize, salt: u32, durable: Lsn) {
    let record_len = out.len() - start - HEADER_BYTES;
    out.resize(start + frame_len(record_len), 0);
    // Callers limit records to `RECORD_BYTES_MAX`, which fits into a `u32`.
    let len = record_len as u32;
    let mut own = [0; 8];
    if record_len >= 8 {
        own.copy_from_slice(&out[start + HEADER_BYTES..start + HEADER_BYTES + 8]);
    }
    let sum = checksum(len, salt, durable, own);
    let header = &mut out[start..start + HEADER_BYTES];
    header[..4].copy_from_slice(&len.to_le_bytes());
    header[4..8].copy_from_slice(&salt.to_le_bytes());
    header[8..16].copy_from_slice(&durable.0.to_le_bytes());
    header[16..].copy_from_slice(&sum.to_le_bytes());
}

/// Decodes the frame at the start of `bytes`. Without a `salt`, any salt is accepted; this is for segments whose
/// header is damaged.
pub(super) fn decode(bytes: &[u8], salt: Option<u32>) -> Result<Frame<'_>, FrameError> {
    let mut c = Cursor::new(bytes);
    let short = |_| FrameError::Short(HEADER_BYTES);
    let len = c.u32().map_err(short)?;
    let found = c.u32().map_err(short)?;
    let durable = Lsn(c.u64().map_err(short)?);
    let sum = c.u64().map_err(short)?;
    let record_len = len as usize;
    // Zeros are never a frame, because a salt is never 0.
    let other = salt.is_some_and(|s| s != found) && !planted(Bug::IgnoreSalt);
    if found == 0 || other || record_len > RECORD_BYTES_MAX || (1..8).contains(&record_len) {
        return Err(FrameError::Bad);
    }
    let body = c.take_rest();
    let own = if record_len == 0 { [0; 8] } else { *body.first_chunk().ok_or(FrameError::Short(HEADER_BYTES + 8))? };
    if sum != checksum(len, found, durable, own) {
        return Err(FrameError::Bad);
    }
    let record = body.get(..record_len).ok_or(FrameError::Short(HEADER_BYTES + record_len))?;
    Ok(Frame { durable, record, len: frame_len(record_len) })
}

/// Returns the durable LSN stated by the frame at the start of `bytes`, even if its record is torn.
pub(super) fn evidence(bytes: &[u8], salt: u32) -> Option<Lsn> {
    match decode(bytes, Some(salt)) {
        Ok(f) => Some(f.durable),
        // The header is valid, only the record is cut off.
        Err(FrameError::Short(need)) if need > HEADER_BYTES + 8 => {
            let mut c = Cursor::new(bytes.get(8..)?);
            Some(Lsn(c.u64().ok()?))
        }
        Err(_) => None,
    }
}

/// Offsets at which a frame with this salt may start, valid or torn.
pub(super) fn places(bytes: &[u8], salt: u32) -> impl Iterator<Item = usize> {
    salts(bytes).enumerate().filter(move |(_, found)| *found == salt).map(|(i, _)| i * 8)
}

/// Number of bytes at the start in which no frame can begin, because a salt is never 0.
pub(super) fn blank_len(bytes: &[u8]) -> usize {
    salts(bytes).take_while(|salt| *salt == 0).count() * 8
}

/// The salt that a frame would have at each offset at which one may start.
fn salts(bytes: &[u8]) -> impl Iterator<Item = u32> {
    bytes.as_chunks::<8>().0.iter().map(|&[.., a, b, c, d]| u32::from_le_bytes([a, b, c, d]))
}

/// Length that the frame at the start of `bytes` claims to have, whether it is valid or not.
pub(super) fn declared_len(bytes: &[u8]) -> usize {
    let len = bytes.first_chunk().map_or(0, |len| u32::from_le_bytes(*len) as usize);
    frame_len(if len > RECORD_BYTES_MAX { 0 } else { len })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_frame_with_another_salt_is_rejected() {
        let mut out = vec![0; HEADER_BYTES];
        out.extend_from_slice(b"a record of some bytes");
        seal(&mut out, 0, 7, Lsn(5));
        let f = decode(&out, Some(7)).unwrap();
        assert_eq!((f.durable, f.record, f.len), (Lsn(5), &b"a record of some bytes"[..], out.len()));
        assert_eq!(decode(&out, Some(8)), Err(FrameError::Bad));
        assert_eq!(decode(&out[..30], Some(7)), Err(FrameError::Short(HEADER_BYTES + 8)));
        assert!(decode(&out, None).is_ok());
    }

    #[test]
    fn a_mark_has_no_record_and_zeros_are_not_a_frame() {
        let mut out = vec![0; HEADER_BYTES];
        seal(&mut out, 0, 7, Lsn(5));
        assert_eq!(decode(&out, Some(7)), Ok(Frame { durable: Lsn(5), record: &[], len: HEADER_BYTES }));
        assert_eq!(decode(&[0; 64], None), Err(FrameError::Bad));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            prop_assert!(decode(&bytes, None).is_err());
        }
    }
}
