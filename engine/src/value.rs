//! The value envelope: the client's data with an optional expiry and optional metadata.
//!
//! Layout: `flags u8 | [expiry u64 LE, microseconds] | [metadata varint length + bytes] | data`. Bit 0 of the flags
//! means that there is an expiry, bit 1 that there is metadata; values with other bits are rejected. Expiry is
//! compared with commit timestamps, never with a clock.

use crate::codec::{Cursor, Malformed, put_slice, varint_len};
use crate::limits::{METADATA_BYTES_MAX, VALUE_BYTES_MAX};
use crate::lsn::CommitTs;

const HAS_EXPIRY: u8 = 1;
const HAS_METADATA: u8 = 2;

/// A decoded value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Value<'a> {
    /// Commit time from which the value is no longer visible.
    pub expiry: Option<CommitTs>,
    /// Reserved for protocol front ends; usually empty.
    pub metadata: &'a [u8],
    /// The client's data.
    pub data: &'a [u8],
}

impl<'a> Value<'a> {
    /// A value without expiry and metadata.
    #[must_use]
    pub const fn plain(data: &'a [u8]) -> Self {
        Self { expiry: None, metadata: &[], data }
    }

    /// Length of the encoded form in bytes.
    #[must_use]
    pub(crate) const fn encoded_len(&self) -> usize {
        let expiry = if self.expiry.is_some() { 8 } else { 0 };
        let metadata =
            if self.metadata.is_empty() { 0 } else { varint_len(self.metadata.len() as u64) + self.metadata.len() };
        1 + expiry + metadata + self.data.len()
    }

    /// Appends the encoded value.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut flags = 0;
        if self.expiry.is_some() {
            flags |= HAS_EXPIRY;
        }
        if !self.metadata.is_empty() {
            flags |= HAS_METADATA;
        }
        out.push(flags);
        if let Some(ts) = self.expiry {
            out.extend_from_slice(&ts.0.to_le_bytes());
        }
        if !self.metadata.is_empty() {
            put_slice(out, self.metadata);
        }
        out.extend_from_slice(self.data);
    }

    /// Decodes a value that takes up all of `bytes`.
    ///
    /// # Errors
    /// `Malformed` for unknown flags, incomplete input or a part above its limit.
    #[inline(always)]
    pub fn decode(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let mut c = Cursor::new(bytes);
        let flags = c.u8()?;
        if flags & !(HAS_EXPIRY | HAS_METADATA) != 0 {
            return Err(Malformed("value envelope has flags of a newer format"));
        }
        let expiry = if flags & HAS_EXPIRY != 0 { Some(CommitTs(c.u64()?)) } else { None };
        let metadata = if flags & HAS_METADATA != 0 { c.slice(METADATA_BYTES_MAX)? } else { &[] };
        if flags & HAS_METADATA != 0 && metadata.is_empty() {
            return Err(Malformed("empty metadata block"));
        }
        let data = c.take_rest();
        if data.len() > VALUE_BYTES_MAX {
            return Err(Malformed("value over 16 MiB"));
        }
        Ok(Self { expiry, metadata, data })
    }

    /// Whether the value has expired at commit time `now`.
    #[must_use]
    pub fn expired_at(&self, now: CommitTs) -> bool {
        self.expiry.is_some_and(|e| e <= now)
    }
}
