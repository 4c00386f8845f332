//! The values in history tables. Each contains a version of a key and the LSN that superseded it.
//!
//! ```text
//! superseding LSN varint | 0 delete, 1 put u8 | envelope of a put
//! ```

use crate::codec::{Cursor, Malformed, put_varint};
use crate::lsn::Lsn;

/// A decoded value of a history table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SupersededVersion {
    /// Reads at this LSN and above do not see the version. A read below sees it, unless it finds a newer version in
    /// another table.
    pub(crate) by: Lsn,
    pub(crate) put: bool,
    /// Offset of the envelope.
    pub(crate) envelope_at: usize,
}

impl SupersededVersion {
    pub(crate) fn encode(out: &mut Vec<u8>, by: Lsn, value: Option<&[u8]>) {
        put_varint(out, by.0);
        out.push(u8::from(value.is_some()));
        out.extend_from_slice(value.unwrap_or_default());
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut c = Cursor::new(bytes);
        let by = Lsn(c.varint()?);
        let put = match c.u8()? {
            0 if c.is_empty() => false,
            1 => true,
            _ => return Err(Malformed("unknown format of a superseded version")),
        };
        Ok(Self { by, put, envelope_at: bytes.len() - c.remaining() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn decoding_returns_the_encoded_value(by: u64, value: Option<Vec<u8>>) {
            let mut out = Vec::new();
            SupersededVersion::encode(&mut out, Lsn(by), value.as_deref());
            let back = SupersededVersion::decode(&out).unwrap();
            prop_assert_eq!((back.by, back.put.then(|| out[back.envelope_at..].to_vec())), (Lsn(by), value));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let _ = SupersededVersion::decode(&bytes);
        }
    }
}
