//! The calls and guarantees that only Linux has.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::sync::atomic::{AtomicU32, Ordering};

use memmap2::{Advice, MmapMut};
use rustix::fs::OFlags;
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use rustix::thread::futex::{self, Flags};
use rustix::time::ClockId;

/// A monotonic clock that also advances while the machine is suspended.
pub(crate) const CLOCK: ClockId = ClockId::Boottime;
/// The errors with which a device or a file system reports lost data.
pub(crate) const DATA_LOSS: &[Errno] = &[Errno::IO, Errno::BADMSG, Errno::ILSEQ, Errno::NODATA, Errno::UCLEAN];
/// The flags for writes that bypass the page cache, and are durable when they return.
pub(crate) const DIRECT_WRITES: Option<OFlags> = Some(OFlags::DIRECT.union(OFlags::DSYNC));
/// Whether the sync of a file includes what was written through mapped memory.
pub(crate) const SYNCS_MAPPED_PAGES: bool = true;

/// Raises the niceness of this thread.
pub(crate) fn lower_priority(nice: i32) {
    if nice > 0 {
        // An error is harmless: the thread keeps its priority.
        let _ = rustix::process::nice(nice);
    }
}

/// Fills `buf` from the page cache, or returns false. Some file systems do not support this, and always fail.
pub(crate) fn read_cached_at(file: &File, buf: &mut [u8], offset: u64) -> bool {
    preadv2(file, &mut [IoSliceMut::new(buf)], offset, ReadWriteFlags::NOWAIT) == Ok(buf.len())
}

/// Makes all pages present and writable. This is ten times faster than page faults at the first writes.
pub(crate) fn populate(map: &MmapMut) -> io::Result<()> {
    match map.advise(Advice::PopulateWrite) {
        // Linux before 5.14 does not support this. The first write to each page causes a page fault instead.
        Err(e) if e.kind() == io::ErrorKind::InvalidInput => Ok(()),
        other => other,
    }
}

/// A counter whose change wakes the threads that wait for it.
#[derive(Debug, Default)]
pub(crate) struct Futex(AtomicU32);

impl Futex {
    pub(crate) fn value(&self) -> u32 {
        self.0.load(Ordering::SeqCst)
    }

    pub(crate) fn wait(&self, value: u32) {
        // Errors are ignored, because the caller checks its condition again anyway.
        let _ = futex::wait(&self.0, Flags::PRIVATE, value, None);
    }

    pub(crate) fn wake(&self, all: bool) {
        self.0.fetch_add(1, Ordering::SeqCst);
        // This can only fail for an invalid address.
        let _ = futex::wake(&self.0, Flags::PRIVATE, if all { i32::MAX as u32 } else { 1 });
    }
}
