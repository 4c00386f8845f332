//! Aligned memory for direct writes.

use super::DIRECT_BYTES;

/// A buffer whose memory address is a multiple of `DIRECT_BYTES`.
#[derive(Debug, Default)]
pub struct Blocks {
    /// Allocated at its full size, because growing it would change the address.
    raw: Vec<u8>,
    start: usize,
    len: usize,
}

impl Blocks {
    /// Returns the number of bytes.
    #[must_use]
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Returns the size of the allocated memory in bytes.
    #[must_use]
    pub(crate) const fn memory(&self) -> usize {
        self.raw.capacity()
    }

    /// Returns the bytes.
    #[must_use]
    pub(crate) fn as_slice(&self) -> &[u8] {
        self.raw.get(self.start..self.start + self.len).unwrap_or_default()
    }

    /// Appends bytes.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.reserve(bytes.len());
        let at = self.start + self.len;
        self.raw[at..at + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }

    /// Appends zeros up to the next multiple of `DIRECT_BYTES`.
    pub(crate) fn pad(&mut self) {
        let padded = self.len.next_multiple_of(DIRECT_BYTES);
        self.reserve(padded - self.len);
        self.raw[self.start + self.len..self.start + padded].fill(0);
        self.len = padded;
    }

    /// Removes all bytes outside of `range`.
    pub(crate) fn keep(&mut self, range: std::ops::Range<usize>) {
        self.raw.copy_within(self.start + range.start..self.start + range.end, self.start);
        self.len = range.len();
    }

    /// Removes all bytes.
    pub(crate) const fn clear(&mut self) {
        self.len = 0;
    }

    fn reserve(&mut self, more: usize) {
        let needed = self.len + more;
        if self.start + needed <= self.raw.len() {
            return;
        }
        let mut raw = vec![0; needed.next_power_of_two().max(16 * DIRECT_BYTES) + DIRECT_BYTES];
        let start = raw.as_ptr().addr().next_multiple_of(DIRECT_BYTES) - raw.as_ptr().addr();
        raw[start..start + self.len].copy_from_slice(self.as_slice());
        self.raw = raw;
        self.start = start;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_content_is_correct_and_aligned_after_any_change() {
        let mut blocks = Blocks::default();
        let mut model = Vec::new();
        for n in 0..300_usize {
            let piece = vec![n as u8; n * 37 % 9_000];
            blocks.push(&piece);
            model.extend_from_slice(&piece);
            if n % 3 == 0 {
                blocks.pad();
                model.resize(model.len().next_multiple_of(DIRECT_BYTES), 0);
            }
            assert!(blocks.as_slice() == model, "{n}");
            assert!(blocks.len() == 0 || blocks.as_slice().as_ptr().addr().is_multiple_of(DIRECT_BYTES), "{n}");
            if n % 4 == 0 {
                let range = model.len() / 3..model.len() / 2;
                blocks.keep(range.clone());
                model = model[range].to_vec();
            }
        }
        blocks.clear();
        assert!(blocks.as_slice().is_empty());
    }
}
