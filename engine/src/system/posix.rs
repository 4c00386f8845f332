//! macOS and the BSDs, for which the engine relies only on POSIX. `linux.rs` describes the items.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::{Condvar, Mutex, PoisonError};

use memmap2::MmapMut;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::time::ClockId;

pub(crate) const CLOCK: ClockId = ClockId::Monotonic;
pub(crate) const DATA_LOSS: &[Errno] = &[Errno::IO, Errno::BADMSG, Errno::ILSEQ];
pub(crate) const DIRECT_WRITES: Option<OFlags> = None;

/// Returns false, because POSIX cannot tell.
pub(crate) fn is_copy_on_write(_: &File) -> bool {
    false
}

pub(crate) fn turn_off_copy_on_write(_: &Path) -> io::Result<()> {
    Ok(())
}

/// POSIX syncs mapped pages only with `msync`, so the log uses normal writes \[I3\].
pub(crate) fn allows_mapped_writes(_: &File) -> bool {
    false
}

/// Does nothing, because the niceness would apply to the whole process.
pub(crate) fn lower_priority(_: i32) {}

/// Returns false, because POSIX cannot tell whether a read would wait.
pub(crate) fn read_cached_at(_: &File, _: &mut [u8], _: u64) -> bool {
    false
}

pub(crate) fn populate(_: &MmapMut) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[derive(Debug, Default)]
pub(crate) struct Futex {
    value: Mutex<u32>,
    changed: Condvar,
}

impl Futex {
    pub(crate) fn value(&self) -> u32 {
        *self.value.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn wait(&self, value: u32) {
        let now = self.value.lock().unwrap_or_else(PoisonError::into_inner);
        drop(self.changed.wait_while(now, |now| *now == value).unwrap_or_else(PoisonError::into_inner));
    }

    pub(crate) fn wake(&self, all: bool) {
        let mut now = self.value.lock().unwrap_or_else(PoisonError::into_inner);
        *now = now.wrapping_add(1);
        drop(now);
        if all { self.changed.notify_all() } else { self.changed.notify_one() }
    }
}
