//! Reuses the chunks of dropped memtables. If they were freed, the allocator would use parts of them for small
//! allocations, and the process would need more memory over time.

use std::sync::{Arc, Mutex, PoisonError};

/// Chunks to reuse. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChunkPool {
    chunks: Arc<Mutex<Vec<Vec<u8>>>>,
    most: usize,
}

impl ChunkPool {
    /// Keeps at most `bytes`, in chunks of `chunk` bytes.
    pub(super) fn of(bytes: usize, chunk: usize) -> Self {
        Self { chunks: Arc::default(), most: bytes / chunk }
    }

    pub(super) fn take(&self) -> Option<Vec<u8>> {
        self.chunks.lock().unwrap_or_else(PoisonError::into_inner).pop()
    }

    /// Keeps those chunks for which `usual` is true, up to the limit.
    pub(super) fn keep(&self, chunks: Vec<Vec<u8>>, usual: impl Fn(&Vec<u8>) -> bool) {
        let mut kept = self.chunks.lock().unwrap_or_else(PoisonError::into_inner);
        for mut chunk in chunks.into_iter().filter(usual) {
            if kept.len() >= self.most {
                return;
            }
            chunk.clear();
            kept.push(chunk);
        }
    }
}
