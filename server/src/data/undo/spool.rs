//! Keeps batches of differences in their order: the first ones in memory, and the others in a file without a name, as [`super::spill`] does.

use std::io::{Read, Seek, Write};

use prost::Message;
use prost::bytes::Bytes;
use tempfile::SpooledTempFile;

use super::decide::Difference;
use super::spill::with_advice;

/// Memory for batches. A smaller undo needs no writable directory.
const MEMORY_BYTES: usize = 8 << 20;
/// A batch is full at this many keys or bytes.
const BATCH_KEYS: usize = 4000;
const BATCH_BYTES: usize = 4 << 20;

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct Batch {
    #[prost(message, repeated, tag = "1")]
    differences: Vec<Difference>,
}

#[derive(Debug)]
pub(super) struct SpoolWriter {
    file: SpooledTempFile,
    /// The length of each batch in the file.
    lengths: Vec<usize>,
    open: Batch,
    open_bytes: usize,
}

#[derive(Debug)]
pub(super) struct Spool {
    file: SpooledTempFile,
    lengths: std::vec::IntoIter<usize>,
}

impl SpoolWriter {
    pub(super) fn new() -> Self {
        Self { file: SpooledTempFile::new(MEMORY_BYTES), lengths: Vec::new(), open: Batch::default(), open_bytes: 0 }
    }

    pub(super) fn push(&mut self, difference: Difference) -> anyhow::Result<()> {
        self.open_bytes += difference.bytes();
        self.open.differences.push(difference);
        if self.open.differences.len() >= BATCH_KEYS || self.open_bytes >= BATCH_BYTES {
            self.end_batch()?;
        }
        Ok(())
    }

    fn end_batch(&mut self) -> anyhow::Result<()> {
        let encoded = self.open.encode_to_vec();
        with_advice(self.file.write_all(&encoded))?;
        self.lengths.push(encoded.len());
        self.open.differences.clear();
        self.open_bytes = 0;
        Ok(())
    }

    pub(super) fn finish(mut self) -> anyhow::Result<Spool> {
        if !self.open.differences.is_empty() {
            self.end_batch()?;
        }
        with_advice(self.file.rewind())?;
        Ok(Spool { file: self.file, lengths: self.lengths.into_iter() })
    }
}

impl Spool {
    pub(super) fn next_batch(&mut self) -> anyhow::Result<Option<Vec<Difference>>> {
        let Some(length) = self.lengths.next() else { return Ok(None) };
        let mut encoded = vec![0; length];
        with_advice(self.file.read_exact(&mut encoded))?;
        // The keys and values share this buffer.
        Ok(Some(Batch::decode(Bytes::from(encoded))?.differences))
    }
}
