//! Decoding and encoding of little-endian fields and varints.
//!
//! All decoders use [`Cursor`], which checks every length against the input before anything is read or allocated
//! \[I12\].

/// Why input is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed input: {0}")]
pub struct Malformed(pub &'static str);

/// A bounds-checked reader for untrusted bytes.
#[derive(Clone, Copy, Debug)]
pub struct Cursor<'a> {
    rest: &'a [u8],
}

impl<'a> Cursor<'a> {
    /// Starts at the beginning of `bytes`.
    #[must_use]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// Number of bytes not read yet.
    #[must_use]
    pub(crate) const fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Whether everything has been read.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads the next `n` bytes.
    ///
    /// # Errors
    /// `Malformed` if fewer bytes remain.
    #[inline]
    pub fn bytes(&mut self, n: usize) -> Result<&'a [u8], Malformed> {
        let (head, tail) = self.rest.split_at_checked(n).ok_or(Malformed("input ends early"))?;
        self.rest = tail;
        Ok(head)
    }

    /// Reads all remaining bytes.
    pub(crate) fn take_rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    /// Reads the next `N` bytes into an array.
    ///
    /// # Errors
    /// `Malformed` if fewer bytes remain.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (head, tail) = self.rest.split_first_chunk::<N>().ok_or(Malformed("input ends early"))?;
        self.rest = tail;
        Ok(*head)
    }

    /// Reads one byte.
    ///
    /// # Errors
    /// `Malformed` at the end of the input.
    #[inline]
    pub fn u8(&mut self) -> Result<u8, Malformed> {
        self.array::<1>().map(|[b]| b)
    }

    /// Reads a little-endian `u16`.
    ///
    /// # Errors
    /// `Malformed` if fewer bytes remain.
    pub(crate) fn u16(&mut self) -> Result<u16, Malformed> {
        self.array().map(u16::from_le_bytes)
    }

    /// Reads a little-endian `u32`.
    ///
    /// # Errors
    /// `Malformed` if fewer bytes remain.
    pub fn u32(&mut self) -> Result<u32, Malformed> {
        self.array().map(u32::from_le_bytes)
    }

    /// Reads a little-endian `u64`.
    ///
    /// # Errors
    /// `Malformed` if fewer bytes remain.
    pub fn u64(&mut self) -> Result<u64, Malformed> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads a little-endian `u128`.
    ///
    /// # Errors
    /// `Malformed` if fewer bytes remain.
    pub fn u128(&mut self) -> Result<u128, Malformed> {
        self.array().map(u128::from_le_bytes)
    }

    /// Reads a LEB128 varint. Only the shortest encoding is accepted, so that decoding and encoding again yields the
    /// same bytes.
    ///
    /// # Errors
    /// `Malformed` if it ends early, exceeds 64 bits or is not the shortest encoding.
    #[inline(always)]
    pub fn varint(&mut self) -> Result<u64, Malformed> {
        let low = |byte: u8| u64::from(byte & 0x7f);
        // Lengths and the distances between LSNs mostly have up to four bytes.
        let (value, rest) = match *self.rest {
            [a @ 0..0x80, ref rest @ ..] => (low(a), rest),
            [a, b @ 1..0x80, ref rest @ ..] => (low(a) | low(b) << 7, rest),
            [a, b @ 0x80..=0xff, c @ 1..0x80, ref rest @ ..] => (low(a) | low(b) << 7 | low(c) << 14, rest),
            [a, b @ 0x80..=0xff, c @ 0x80..=0xff, d @ 1..0x80, ref rest @ ..] => {
                (low(a) | low(b) << 7 | low(c) << 14 | low(d) << 21, rest)
            }
            _ => self.long_varint()?,
        };
        self.rest = rest;
        Ok(value)
    }

    /// Returns a varint and the bytes after it. It works on a copy, so that the caller's cursor can stay in registers.
    fn long_varint(mut self) -> Result<(u64, &'a [u8]), Malformed> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                return Err(Malformed("varint over 64 bits"));
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                if byte == 0 && shift > 0 {
                    return Err(Malformed("varint not minimal"));
                }
                return Ok((value, self.rest));
            }
        }
        Err(Malformed("varint over 64 bits"))
    }

    /// Reads a varint length and that many bytes.
    ///
    /// # Errors
    /// `Malformed` if the length exceeds `max` or the remaining input.
    #[inline]
    pub fn slice(&mut self, max: usize) -> Result<&'a [u8], Malformed> {
        let len = usize::try_from(self.varint()?).map_err(|_| Malformed("length over bound"))?;
        if len > max {
            return Err(Malformed("length over bound"));
        }
        self.bytes(len)
    }

    /// Checks that all input has been read.
    ///
    /// # Errors
    /// `Malformed` if bytes remain.
    pub const fn finish(&self) -> Result<(), Malformed> {
        if self.rest.is_empty() { Ok(()) } else { Err(Malformed("bytes left over")) }
    }
}

/// Appends a LEB128 varint.
#[inline]
pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push((value as u8 & 0x7f) | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends a varint length and the bytes.
pub fn put_slice(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Length of `value` as a varint, in bytes.
#[must_use]
pub(crate) const fn varint_len(value: u64) -> usize {
    let bits = 64 - (value | 1).leading_zeros() as usize;
    bits.div_ceil(7)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn varint_round_trips_in_its_shortest_form(v: u64) {
            let mut out = Vec::new();
            put_varint(&mut out, v);
            prop_assert_eq!(out.len(), varint_len(v));
            let mut c = Cursor::new(&out);
            prop_assert_eq!(c.varint(), Ok(v));
            prop_assert!(c.is_empty());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let mut c = Cursor::new(&bytes);
            while c.slice(16).is_ok() && !c.is_empty() {}
        }
    }

    #[test]
    fn the_fast_paths_of_a_varint_agree_with_the_general_one() {
        const BYTES: [u8; 6] = [0, 1, 0x7f, 0x80, 0x81, 0xff];
        for len in 0..=5 {
            for n in 0..BYTES.len().pow(len) {
                let bytes: Vec<u8> = (0..len).map(|at| BYTES[n / BYTES.len().pow(at) % BYTES.len()]).collect();
                let mut c = Cursor::new(&bytes);
                assert_eq!(c.varint().map(|value| (value, c.rest)), Cursor::new(&bytes).long_varint(), "{bytes:x?}");
            }
        }
    }

    #[test]
    fn a_padded_varint_is_rejected() {
        assert!(Cursor::new(&[0x80, 0x00]).varint().is_err());
        assert!(Cursor::new(&[0xff; 10]).varint().is_err());
    }
}
