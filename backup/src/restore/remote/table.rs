//! A table that is read from the repository until it is local.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use mainstay_engine::fs::File;

use super::blocking_reader::BlockingReader;
use super::list::RemoteTableEntry;
use crate::names::ObjectName;
use crate::repository::documents::TableRef;

/// A table that is read from the repository. The engine keeps this handle even after the table has become local.
#[derive(Debug)]
pub(super) struct RemoteTable {
    pub(super) table: TableRef,
    end: Vec<u8>,
    reader: Arc<BlockingReader>,
    /// The complete and verified file.
    local: OnceLock<Arc<dyn File>>,
    /// Number of reads from the repository. Tables that are read often are fetched first.
    pub(super) reads: AtomicU64,
    /// Whether a task is fetching the table.
    pub(super) is_taken: AtomicBool,
    pub(super) fetched: AtomicU64,
    pub(super) failures: AtomicU32,
}

impl RemoteTable {
    pub(super) fn new(entry: RemoteTableEntry, reader: &Arc<BlockingReader>) -> Self {
        Self {
            table: entry.table,
            end: entry.end.0,
            reader: Arc::clone(reader),
            local: OnceLock::new(),
            reads: AtomicU64::new(0),
            is_taken: AtomicBool::new(false),
            fetched: AtomicU64::new(0),
            failures: AtomicU32::new(0),
        }
    }

    pub(super) const fn object(&self) -> ObjectName {
        ObjectName::Table(self.table.blake3)
    }

    /// Serves all further reads from the local `file`.
    pub(super) fn set_local(&self, file: Arc<dyn File>) {
        // There is only one attempt at a time, so the cell is empty.
        let _ = self.local.set(file);
    }

    /// Returns a range of the table if it is within the end, which the list of the tables contains.
    fn in_end(&self, offset: u64, len: usize) -> Option<&[u8]> {
        let end_at = self.table.bytes.saturating_sub(self.end.len() as u64);
        let from = usize::try_from(offset.checked_sub(end_at)?).ok()?;
        self.end.get(from..)?.get(..len)
    }

    pub(super) fn bytes_left(&self) -> u64 {
        self.table.bytes.saturating_sub(self.fetched.load(Ordering::Relaxed))
    }
}

fn read_only<T>() -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "a table in the repository cannot be changed"))
}

impl File for RemoteTable {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        if let Some(file) = self.local.get() {
            return file.read_at(buf, offset);
        }
        let left = usize::try_from(self.table.bytes.saturating_sub(offset)).unwrap_or(usize::MAX);
        let len = buf.len().min(left);
        let Some(buf) = buf.get_mut(..len).filter(|b| !b.is_empty()) else { return Ok(0) };
        match self.in_end(offset, len) {
            Some(known) => buf.copy_from_slice(known),
            None => {
                self.reads.fetch_add(1, Ordering::Relaxed);
                // This has the requested length.
                buf.copy_from_slice(&self.reader.read(self.object(), offset..offset + len as u64)?);
            }
        }
        Ok(len)
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> bool {
        self.local.get().is_some_and(|file| file.read_cached_at(buf, offset))
    }

    fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        read_only()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.table.bytes)
    }

    fn is_local(&self) -> bool {
        self.local.get().is_some()
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        read_only()
    }

    fn sync_data(&self) -> io::Result<()> {
        read_only()
    }
}
