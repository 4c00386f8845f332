//! A simulated disk in memory that can crash, fill up and fail. The same seed and the same calls always give the same
//! result.
//!
//! What survives [`SimFs::crash`]:
//! - `sync_data` makes the data and length of a file durable, but not its name. `sync_dir` makes the names in a
//!   directory durable, but neither the files behind them nor the directory's own name.
//! - Of unsynced writes, any subset of the 512-byte sectors survives. If the file grew, it may have its new length
//!   without the data, and then contains zeros or random bytes instead.
//! - Each unsynced change of a name survives or not, independently of others. A rename is atomic, but a file that moved
//!   to another directory may have both names.
//! - A failed sync loses the unsynced changes permanently, and the next sync succeeds, as on Linux. Readers may still
//!   see the lost data.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use super::{DIRECT_BYTES, File, Fs, LockGuard, OpenMode, Window};
use crate::clock::Clock;

mod content;
mod dice;
mod disk;
mod faults;
mod names;
mod stall;
#[cfg(test)]
mod tests;

pub use disk::CopyOnWrite;
pub use faults::{FaultKind, OpClass, SimError, is_simulated_crash};
pub use stall::Stall;
use stall::StallGate;

use disk::Disk;
use faults::{Call, bad_handle};
use names::Ino;

#[derive(Clone)]
struct Shared(Arc<Machine>);

struct Machine {
    disk: Mutex<Disk>,
    syncs: Arc<StallGate>,
    reads: Arc<StallGate>,
    rooms: Mutex<BTreeMap<PathBuf, u64>>,
    clock: Option<Arc<dyn Clock>>,
}

impl Shared {
    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.0.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn rooms(&self) -> MutexGuard<'_, BTreeMap<PathBuf, u64>> {
        self.0.rooms.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SimDisk")
    }
}

/// A simulated disk. It starts with an empty root directory, and relative paths start there.
#[derive(Debug)]
pub struct SimFs(Shared);

/// The result of [`SimFs::transferred`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transferred {
    /// Number of bytes that were read from files.
    pub read: u64,
    /// Number of bytes that were written to files.
    pub written: u64,
}

impl SimFs {
    /// Creates an empty disk. `seed` determines all random decisions.
    #[must_use]
    pub fn new(seed: u64) -> Arc<Self> {
        Self::of(Disk::new(seed), None)
    }

    /// Creates an empty disk that records when its files were written. `seed` determines all random decisions.
    #[must_use]
    pub fn with_clock(seed: u64, clock: Arc<dyn Clock>) -> Arc<Self> {
        Self::of(Disk::new(seed), Some(clock))
    }

    /// Returns a snapshot of the disk, on which no file is open.
    #[must_use]
    pub fn image(&self) -> Arc<Self> {
        let mut disk = self.0.disk().clone();
        disk.end_process();
        Self::of(disk, self.0.0.clock.clone())
    }

    fn of(disk: Disk, clock: Option<Arc<dyn Clock>>) -> Arc<Self> {
        Arc::new(Self(Shared(Arc::new(Machine {
            disk: Mutex::new(disk),
            syncs: Default::default(),
            reads: Default::default(),
            rooms: Default::default(),
            clock,
        }))))
    }

    /// Simulates a power failure and a restart. Unsynced changes survive at random, as the module documentation
    /// describes. All open files become invalid and all locks are released.
    pub fn crash(&self) {
        self.0.disk().crash(true);
    }

    /// Simulates a power failure like [`SimFs::crash`], but no unsynced change survives.
    pub fn crash_losing_unsynced(&self) {
        self.0.disk().crash(false);
    }

    /// Simulates the end of the process without a power failure. Open files become invalid and locks are released, but
    /// all written data remains, still unsynced.
    pub fn kill(&self) {
        self.0.disk().end_process();
    }

    /// Creates a directory and its parents with durable names. Does not count as I/O.
    ///
    /// # Errors
    /// `NotADirectory` if a file is in the way.
    pub fn prepare_dir(&self, path: &Path) -> io::Result<()> {
        self.0.disk().prepare_dir(path)
    }

    /// Makes the `n`-th call since the disk was created fail. The first one is number 1. All calls of [`Fs`] and
    /// [`File`] count, except `len`, `exists`, `modified`, `free_bytes`, those about copy-on-write, and calls during a
    /// power failure.
    pub fn fail_at_io(&self, n: u64, kind: FaultKind) {
        self.0.disk().faults.plan(n, kind);
    }

    /// Makes the `nth` call of a class from now on fail. The next one is number 1.
    pub fn fail_nth(&self, class: OpClass, nth: u64, kind: FaultKind) {
        self.0.disk().faults.plan_class(class, nth, kind);
    }

    /// Makes the next `sync_data` or `sync_dir` fail with `EIO`.
    pub fn fail_next_sync(&self) {
        self.0.disk().faults.plan_next_sync();
    }

    /// Makes syncs wait until the returned value is dropped. The syncs must run on other threads.
    #[must_use]
    pub fn stall_syncs(&self) -> Stall {
        self.0.0.syncs.close()
    }

    /// Makes reads wait until the returned value is dropped. The reads must run on other threads.
    #[must_use]
    pub fn stall_reads(&self) -> Stall {
        self.0.0.reads.close()
    }

    /// Removes all planned faults. A crash does not remove them.
    pub fn clear_faults(&self) {
        self.0.disk().faults.clear();
    }

    /// Returns the number of counted calls.
    #[must_use]
    pub fn io_count(&self) -> u64 {
        self.0.disk().faults.count()
    }

    /// Returns the number of counted calls of a class.
    #[must_use]
    pub fn class_count(&self, class: OpClass) -> u64 {
        self.0.disk().faults.class_count(class)
    }

    /// Returns the total number of bytes read and written.
    #[must_use]
    pub fn transferred(&self) -> Transferred {
        self.0.disk().transferred()
    }

    /// Returns whether a planned power failure happened, after which the test must call [`SimFs::crash`] or
    /// [`SimFs::kill`].
    #[must_use]
    pub fn power_is_off(&self) -> bool {
        self.0.disk().power_is_off()
    }

    /// Sets the size of the disk in bytes. A write that needs more space writes what fits and fails with `StorageFull`.
    /// Only written sectors of 512 bytes need space, not holes from `set_len`. The space of a file is free again when
    /// its last name and its last handle are gone.
    pub fn set_capacity(&self, bytes: u64) {
        self.0.disk().set_capacity(bytes);
    }

    /// Makes `free_bytes` return this number for `dir` and everything in it, as if it were another disk. Writes are not
    /// limited.
    pub fn set_room(&self, dir: &Path, bytes: u64) {
        self.0.rooms().insert(dir.to_owned(), bytes);
    }

    /// Returns the number of writes that did not fit since the disk was created, without planned faults.
    #[must_use]
    pub fn times_full(&self) -> u64 {
        self.0.disk().times_full()
    }

    /// Returns the number of bytes that files use.
    #[must_use]
    pub fn allocated(&self) -> u64 {
        self.0.disk().allocated()
    }

    /// Sets whether overwriting a file needs free space. Existing files stay as they are.
    pub fn set_copy_on_write(&self, kind: CopyOnWrite) {
        self.0.disk().set_copy_on_write(kind);
    }

    /// Sets whether the file system supports direct writes.
    pub fn set_direct(&self, on: bool) {
        self.0.disk().set_direct(on);
    }

    /// Sets whether about half of the reads return fewer bytes than requested, but never 0.
    pub fn set_short_reads(&self, on: bool) {
        self.0.disk().set_short_reads(on);
    }

    /// Sets whether about a third of the reads fail with `EINTR` and have to be repeated. Writes and syncs never return
    /// `EINTR`, because the standard library repeats them.
    pub fn set_interruptions(&self, on: bool) {
        self.0.disk().set_interruptions(on);
    }

    /// Sets the maximum number of open files, including locks and directories. At the limit, a call that needs another
    /// file handle fails with `EMFILE`: to open, create or lock a file, to list a directory, or to sync one that is not
    /// open. Files that are open already stay open.
    pub fn set_open_files_max(&self, max: u64) {
        self.0.disk().set_open_files_max(max);
    }

    /// Returns the number of open files, including locks and directories that stay open for their next sync.
    #[must_use]
    pub fn open_files(&self) -> u64 {
        self.0.disk().open_files()
    }

    /// Flips bit `bit` (0-7) of the byte at `offset`, on the disk and in the cache.
    ///
    /// # Errors
    /// `NotFound`; `UnexpectedEof` if the file is shorter.
    pub fn flip_bit(&self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        self.0.disk().flip(path, offset, bit)
    }

    /// Returns the paths of all files, sorted. Like `read_all` and `hash`, it does not count as I/O and works during a
    /// power failure.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        self.0.disk().files()
    }

    /// Returns the content of a file as readers see it.
    ///
    /// # Errors
    /// `NotFound` or `IsADirectory`.
    pub fn read_all(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.0.disk().read_all(path)
    }

    /// Returns a hash of the whole state: contents, names, unsynced changes, counts and planned faults.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.0.disk().digest()
    }
}

impl SimFs {
    fn handle(&self, path: &Path, mode: OpenMode) -> io::Result<SimFile> {
        let class = if mode == OpenMode::CreateNew { OpClass::Name } else { OpClass::Open };
        let mut disk = self.0.disk();
        let generation = disk.powered()?;
        let ino = disk.call_whole(Call::opening(class), |disk| disk.open(path, mode))?;
        let writable = mode != OpenMode::Read;
        Ok(SimFile(Arc::new(Handle { shared: self.0.clone(), ino, generation, writable })))
    }
}

/// An open file, or a window on one. Clones share the handle.
#[derive(Clone, Debug)]
struct SimFile(Arc<Handle>);

#[derive(Debug)]
struct Handle {
    shared: Shared,
    ino: Ino,
    generation: u64,
    writable: bool,
}

impl Handle {
    fn disk(&self, for_writing: bool) -> io::Result<MutexGuard<'_, Disk>> {
        let disk = self.shared.disk();
        disk.alive(self.generation)?;
        if for_writing && !self.writable {
            return Err(bad_handle());
        }
        Ok(disk)
    }
}

impl File for SimFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.shared.0.reads.pass();
        self.0.disk(false)?.call_whole(OpClass::Read, |disk| disk.read(self.0.ino, buf, offset))
    }

    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.0.disk(true)?.call(OpClass::Write, |disk, fault| {
            disk.set_modified_us(self.0.ino, self.0.shared.0.clock.as_ref().map(|clock| clock.wall().0))?;
            disk.write(self.0.ino, buf, offset, fault)
        })
    }

    fn len(&self) -> io::Result<u64> {
        self.0.disk(false)?.len(self.0.ino)
    }

    fn is_copy_on_write(&self) -> bool {
        self.0.shared.disk().is_copy_on_write(self.0.ino)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.disk(true)?.call_whole(OpClass::Write, |disk| disk.set_len(self.0.ino, len))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.shared.0.syncs.pass();
        self.0.disk(false)?.call(OpClass::SyncData, |disk, fault| disk.sync_data(self.0.ino, fault))
    }

    fn window(&self, _: u64, _: usize) -> io::Result<Option<Box<dyn Window>>> {
        Ok(Some(Box::new(self.clone())))
    }
}

impl Window for SimFile {
    fn write_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(buf, offset)
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.disk().close(self.ino, self.generation, false);
    }
}

/// An open file whose writes are durable when they return.
#[derive(Debug)]
struct Direct(SimFile);

impl File for Direct {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buf, offset)
    }

    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let aligned = |n: usize| n.is_multiple_of(DIRECT_BYTES);
        if !offset.is_multiple_of(DIRECT_BYTES as u64) || !aligned(buf.len()) || !aligned(buf.as_ptr().addr()) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.0.write_all_at(buf, offset)?;
        let handle = &self.0.0;
        handle.shared.0.syncs.pass();
        handle.disk(true)?.call(OpClass::SyncData, |disk, fault| disk.sync_range(handle.ino, offset, buf.len(), fault))
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

#[derive(Debug)]
struct SimLock {
    shared: Shared,
    ino: Ino,
    generation: u64,
}

impl LockGuard for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        self.shared.disk().close(self.ino, self.generation, true);
    }
}

impl Fs for SimFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(self.handle(path, mode)?))
    }

    fn open_direct(&self, path: &Path) -> io::Result<Option<Arc<dyn File>>> {
        let direct = self.0.disk().has_direct();
        Ok(if direct { Some(Arc::new(Direct(self.handle(path, OpenMode::Write)?))) } else { None })
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.0.disk().call_whole(OpClass::Name, |disk| disk.make_dirs(path))
    }

    fn turn_off_copy_on_write(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.0.disk();
        disk.powered()?;
        disk.turn_off_copy_on_write(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.disk().call_whole(OpClass::Name, |disk| disk.rename(from, to))
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.disk().call_whole(OpClass::Name, |disk| disk.hard_link(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.0.disk().call_whole(OpClass::Name, |disk| disk.remove_file(path))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.0.disk().call_whole(OpClass::Name, |disk| disk.remove_dir_all(path))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.0.disk().call_whole(OpClass::Open, |disk| disk.list(path))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let disk = self.0.disk();
        disk.powered()?;
        disk.exists(path)
    }

    fn keep_dir(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.0.disk();
        disk.powered()?;
        if disk.keeps(path)? {
            return Ok(());
        }
        disk.call_whole(OpClass::Open, |disk| disk.keep(path).map(drop))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.0.0.syncs.pass();
        self.0.disk().call(OpClass::SyncDir, |disk, fault| disk.sync_dir(path, fault))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn LockGuard>> {
        let mut disk = self.0.disk();
        let generation = disk.powered()?;
        let ino = disk.call_whole(OpClass::Open, |disk| disk.lock(path))?;
        Ok(Box::new(SimLock { shared: self.0.clone(), ino, generation }))
    }

    fn modified(&self, path: &Path) -> io::Result<SystemTime> {
        Ok(SystemTime::UNIX_EPOCH + Duration::from_micros(self.0.disk().modified_us(path)?))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let disk = self.0.disk();
        disk.powered()?;
        if !disk.exists(path)? {
            return Err(io::ErrorKind::NotFound.into());
        }
        let own = self.0.rooms().iter().find(|(dir, _)| path.starts_with(dir)).map(|(_, bytes)| *bytes);
        Ok(own.unwrap_or_else(|| disk.free()))
    }

    fn open_files_max(&self) -> u64 {
        self.0.disk().open_files_max()
    }
}
