//! The calls and guarantees that only Linux has.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use memmap2::{Advice, MmapMut};
use rustix::fs::{FsWord, IFlags, OFlags, fstatfs, ioctl_getflags, ioctl_setflags};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use rustix::thread::futex::{self, Flags};
use rustix::time::ClockId;

/// A monotonic clock that also advances while the machine is suspended.
pub(crate) const CLOCK: ClockId = ClockId::Boottime;
/// The errors with which a device or a file system reports lost data.
pub(crate) const DATA_LOSS: &[Errno] = &[Errno::IO, Errno::BADMSG, Errno::ILSEQ, Errno::NODATA, Errno::UCLEAN];
/// The flags for writes that bypass the page cache, and are durable when they return.
pub(crate) const DIRECT_WRITES: Option<OFlags> = Some(OFlags::DIRECT.union(OFlags::DSYNC));

/// The types of the file systems that copy on write. Only btrfs has a flag that turns this off.
const BTRFS: FsWord = 0x9123_683e;
const BCACHEFS: FsWord = 0xca45_1a4e;
const ZFS: FsWord = 0x2fc1_2fc1;
/// `FS_NOCOMP_FL`, which `rustix` does not name.
const NO_COMPRESSION: IFlags = IFlags::from_bits_retain(0x400);

fn file_system(file: &File) -> Option<FsWord> {
    fstatfs(file).ok().map(|found| found.f_type)
}

/// Whether overwriting a file needs new space. For a directory, the answer applies to the files that are created in it.
pub(crate) fn is_copy_on_write(file: &File) -> bool {
    match file_system(file) {
        Some(BTRFS) => !ioctl_getflags(file).is_ok_and(|flags| flags.contains(IFlags::NOCOW)),
        Some(BCACHEFS | ZFS) => true,
        _ => false,
    }
}

/// Turns copy-on-write off for an empty file, or for the future files of a directory, as `chattr +C` does.
#[expect(clippy::disallowed_methods, reason = "this is a part of the real file system")]
pub(crate) fn turn_off_copy_on_write(path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    if is_copy_on_write(&file) && file_system(&file) == Some(BTRFS) {
        // Compression needs copy-on-write, and btrfs refuses to change both flags in one call.
        let flags = ioctl_getflags(&file)?.difference(IFlags::COMPRESSED | NO_COMPRESSION);
        ioctl_setflags(&file, flags)?;
        ioctl_setflags(&file, flags | IFlags::NOCOW)?;
    }
    if is_copy_on_write(&file) { Err(io::ErrorKind::Unsupported.into()) } else { Ok(()) }
}

/// Whether a file may be written through mapped memory. A sync includes such writes on Linux. But on a full disk, older
/// versions of btrfs answer them with `SIGBUS`, even without copy-on-write (see the test generic/211 of xfstests).
pub(crate) fn allows_mapped_writes(file: &File) -> bool {
    file_system(file) != Some(BTRFS)
}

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

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};
    use std::sync::mpsc;
    use std::time::{Duration, Instant};

    use crate::exec::{Progress, Wake, Worker, WorkerThread};

    /// Reports the thread of each step, and works on every second one.
    struct Reporter {
        steps: mpsc::Sender<Step>,
        has_work: bool,
    }

    struct Step {
        /// The directory of the thread in `/proc`.
        thread: PathBuf,
        niceness: i32,
    }

    impl Worker for Reporter {
        fn step(&mut self) -> Progress {
            let thread = Path::new("/proc/thread-self").canonicalize().unwrap();
            let niceness = rustix::process::getpriority_process(None).unwrap();
            self.steps.send(Step { thread, niceness }).unwrap();
            self.has_work = !self.has_work;
            if self.has_work { Progress::Worked } else { Progress::Idle }
        }
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test watches real threads")]
    fn a_thread_with_the_lowest_priority_exists_only_while_it_works() {
        let (sender, steps) = mpsc::channel();
        let wake = Wake::new();
        let worker = Reporter { steps: sender, has_work: false };
        let _thread = WorkerThread::spawn_for_spare_time("test-helper", wake.clone(), worker).unwrap();
        for _ in 0..3 {
            let working = steps.recv().unwrap();
            let last = steps.recv().unwrap();
            assert!(working.niceness >= 15, "the niceness is {}", working.niceness);
            assert_eq!(working.thread, last.thread);
            let deadline = Instant::now() + Duration::from_secs(60);
            while last.thread.exists() {
                assert!(Instant::now() < deadline, "the thread stays after its work");
                std::thread::yield_now();
            }
            wake.wake();
        }
    }
}
