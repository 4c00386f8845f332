//! Writes to files through mapped memory. This is the only mapped memory and the only `unsafe` code of the engine.
//!
//! A system call that writes 200 bytes takes 1 µs, while copying them takes 10 ns. Data in a mapped page survives the
//! end of the process too, because the page belongs to the operating system.
//!
//! The usual problem of mapped files is an I/O error during a memory access, which ends the process with a signal. So
//! every page is read and made writable when the window is created, where an error can still be returned. If an error
//! occurs later, the process ends, as it does after any failed write of the log \[I3\].

use std::fs;
use std::io;
use std::os::unix::fs::FileExt;

use memmap2::{MmapMut, MmapOptions};

use super::Window;
use crate::system;

/// Alignment of mappings in bytes. No common system has larger pages.
const ALIGN: u64 = 64 << 10;

/// Size of the reads before a range is mapped. The buffer fits in the processor's cache.
const READ_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct MappedWindow {
    map: MmapMut,
    from: u64,
}

impl MappedWindow {
    /// Maps a range of a file. Returns `None` if the file system does not support mapped files.
    #[expect(unsafe_code, reason = "creating a mapping is unsafe; see the comment inside")]
    pub(super) fn new(file: &fs::File, from: u64, len: usize) -> io::Result<Option<Self>> {
        if !system::allows_mapped_writes(file) {
            return Ok(None);
        }
        let start = from / ALIGN * ALIGN;
        let len = len + usize::try_from(from - start).map_err(|_| io::ErrorKind::InvalidInput)?;
        if file.metadata()?.len() < start + len as u64 {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the window extends past the end of the file"));
        }
        check_readable(file, start, len)?;
        // SAFETY: the memory is only written, with `copy_from_slice`, by the single owner of this value. No reference
        // to it leaves this module, so no `&[u8]` can change while it is borrowed. The directory is locked against
        // other processes of this program. If another program truncates the file, an access ends the process.
        let mapped = unsafe { MmapOptions::new().offset(start).len(len).map_mut(file) };
        // The file system does not support mappings, or the process has too many.
        let Ok(map) = mapped else { return Ok(None) };
        // On an error, use normal writes: they report the cause.
        Ok(system::populate(&map).is_ok().then_some(Self { map, from: start }))
    }
}

/// Reads the range once, to find I/O errors. Before version 6.9, Linux does not return an error for an unreadable page
/// in `populate` but retries forever (see the test generic/743 of xfstests). Reading also loads missing pages faster,
/// because of read-ahead.
fn check_readable(file: &fs::File, from: u64, len: usize) -> io::Result<()> {
    let mut buffer = vec![0; READ_BYTES.min(len)];
    let end = from + len as u64;
    let mut at = from;
    while at < end {
        let part = usize::try_from(end - at).unwrap_or(READ_BYTES).min(READ_BYTES);
        let Some(part) = buffer.get_mut(..part) else { break };
        file.read_exact_at(part, at)?;
        at += part.len() as u64;
    }
    Ok(())
}

impl Window for MappedWindow {
    fn write_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()> {
        let at = offset.checked_sub(self.from).and_then(|at| usize::try_from(at).ok());
        let to = at.and_then(|at| self.map.get_mut(at..)?.get_mut(..buf.len()));
        to.ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(buf);
        Ok(())
    }
}
