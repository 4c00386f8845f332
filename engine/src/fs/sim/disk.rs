//! The state of the simulated disk: files, names, locks and faults. One mutex protects all of it.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::Xxh3;

use super::content::FileContent;
use super::dice::{CrashOutcome, ScopedRng};
use super::faults::{Call, Faults, SimError, Verdict, no_space, too_many_files};
use super::names::{DirectoryTree, Ino};
use crate::fs::OpenMode;

/// Maximum length of a file in bytes. A length from damaged data must fail here instead of allocating that much memory.
const MAX_FILE: u64 = 1 << 32;

/// Number of directories that stay open for their next sync, as in the real file system.
const DIRS_KEPT: usize = 16;

/// Size of the disk in bytes if a test does not set one.
const UNSIZED: u64 = 1 << 40;

/// Whether a file system needs free space to overwrite a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CopyOnWrite {
    /// It overwrites in place, like ext4 and XFS.
    Never,
    /// It copies unless that was turned off for the file or its directory, like btrfs.
    Optional,
    /// It always copies, like ZFS.
    Always,
}

#[derive(Clone, Debug, Default, Hash)]
struct Inode {
    content: FileContent,
    handles: u64,
    modified_us: Option<u64>,
}

#[derive(Clone, Debug, Hash)]
pub(super) struct Disk {
    seed: u64,
    names: DirectoryTree,
    files: BTreeMap<Ino, Inode>,
    locks: BTreeSet<Ino>,
    /// Directories that are open for their next sync. The most recently synced one is the last.
    kept: Vec<Ino>,
    /// Whether there is a reserve file handle, which is closed when a directory must be opened at the limit.
    reserve: bool,
    /// Increases when a process ends. Handles of an older generation are invalid.
    generation: u64,
    crashes: u64,
    capacity: u64,
    /// Number of writes that did not fit.
    full: u64,
    copy_on_write: CopyOnWrite,
    /// The directories for which copy-on-write was turned off.
    in_place_dirs: BTreeSet<Ino>,
    short_reads: bool,
    direct: bool,
    interruptions: bool,
    /// Maximum number of open files, including locks and directories.
    open_files_max: u64,
    read_bytes: u64,
    written_bytes: u64,
    /// Whether a planned power failure happened. Then all calls fail until `crash` or `kill`.
    power_is_off: bool,
    pub(super) faults: Faults,
}

impl Disk {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            seed,
            names: DirectoryTree::new(),
            files: BTreeMap::new(),
            locks: BTreeSet::new(),
            kept: Vec::new(),
            reserve: false,
            generation: 0,
            crashes: 0,
            capacity: UNSIZED,
            full: 0,
            copy_on_write: CopyOnWrite::Never,
            in_place_dirs: BTreeSet::new(),
            short_reads: false,
            direct: true,
            interruptions: false,
            open_files_max: u64::MAX,
            read_bytes: 0,
            written_bytes: 0,
            power_is_off: false,
            faults: Faults::default(),
        }
    }

    /// Returns the current generation, or fails during a power failure.
    pub(super) fn powered(&self) -> io::Result<u64> {
        if self.power_is_off { Err(SimError::Crashed.into()) } else { Ok(self.generation) }
    }

    /// Fails for a handle of an earlier process and during a power failure.
    pub(super) fn alive(&self, generation: u64) -> io::Result<()> {
        if self.powered()? == generation { Ok(()) } else { Err(SimError::DeadHandle.into()) }
    }

    pub(super) fn power_is_off(&self) -> bool {
        self.power_is_off
    }

    /// Counts a call and runs `work`, unless the call is to fail. `work` gets the planned error: it must apply the
    /// partial effect of such a failure and return the error.
    pub(super) fn call<T>(
        &mut self,
        call: impl Into<Call>,
        work: impl FnOnce(&mut Self, Option<io::Error>) -> io::Result<T>,
    ) -> io::Result<T> {
        self.powered()?;
        match self.faults.decide(call.into()) {
            Verdict::Go => work(self, None),
            Verdict::Fail(e) => work(self, Some(e)),
            Verdict::CrashBefore => {
                self.power_is_off = true;
                Err(SimError::Crashed.into())
            }
            Verdict::CrashAfter => {
                // The call takes effect, but the caller never sees its result.
                let _ = work(self, None);
                self.power_is_off = true;
                Err(SimError::Crashed.into())
            }
        }
    }

    /// Counts and runs a call like [`Disk::call`], but the call has no effect when it fails.
    pub(super) fn call_whole<T>(
        &mut self,
        call: impl Into<Call>,
        work: impl FnOnce(&mut Self) -> io::Result<T>,
    ) -> io::Result<T> {
        self.call(call, |disk, fault| fault.map_or_else(|| work(disk), Err))
    }

    /// Returns the number of open files, including locks and directories.
    pub(super) fn open_files(&self) -> u64 {
        self.files.values().map(|f| f.handles).sum::<u64>() + self.kept.len() as u64 + u64::from(self.reserve)
    }

    pub(super) const fn open_files_max(&self) -> u64 {
        self.open_files_max
    }

    pub(super) fn set_open_files_max(&mut self, max: u64) {
        self.open_files_max = max;
    }

    fn check_open_files(&self) -> io::Result<()> {
        let refused = self.open_files_max < u64::MAX && self.open_files() >= self.open_files_max;
        if refused { Err(too_many_files()) } else { Ok(()) }
    }

    // Names.

    pub(super) fn open(&mut self, path: &Path, mode: OpenMode) -> io::Result<Ino> {
        self.check_open_files()?;
        let (dir, name) = self.names.resolve_parent(path)?;
        let ino = match (self.names.lookup(dir, &name)?, mode) {
            (Some(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(ino), _) if self.names.is_dir(ino) => return Err(io::ErrorKind::IsADirectory.into()),
            (Some(ino), _) => ino,
            (None, OpenMode::CreateNew) => self.create(dir, name),
            (None, _) => return Err(io::ErrorKind::NotFound.into()),
        };
        self.inode(ino)?.handles += 1;
        Ok(ino)
    }

    pub(super) fn lock(&mut self, path: &Path) -> io::Result<Ino> {
        self.check_open_files()?;
        let (dir, name) = self.names.resolve_parent(path)?;
        let ino = match self.names.lookup(dir, &name)? {
            Some(ino) if self.names.is_dir(ino) => return Err(io::ErrorKind::IsADirectory.into()),
            Some(ino) => ino,
            None => self.create(dir, name),
        };
        if !self.locks.insert(ino) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.inode(ino)?.handles += 1;
        Ok(ino)
    }

    pub(super) fn make_dirs(&mut self, path: &Path) -> io::Result<()> {
        self.names.make_dirs(path).map(|_| ())
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.names.rename(from, to)?;
        self.sweep();
        Ok(())
    }

    pub(super) fn hard_link(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let ino = self.names.resolve(from)?;
        if self.names.is_dir(ino) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let (dir, name) = self.names.resolve_parent(to)?;
        if self.names.lookup(dir, &name)?.is_some() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.names.set(dir, name, ino);
        Ok(())
    }

    pub(super) fn remove_file(&mut self, path: &Path) -> io::Result<()> {
        let (dir, name) = self.names.resolve_parent(path)?;
        let ino = self.names.lookup(dir, &name)?.ok_or(io::ErrorKind::NotFound)?;
        if self.names.is_dir(ino) {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        self.names.unset(dir, name);
        self.sweep();
        Ok(())
    }

    pub(super) fn remove_dir_all(&mut self, path: &Path) -> io::Result<()> {
        let (dir, name) = self.names.resolve_parent(path)?;
        let ino = self.names.lookup(dir, &name)?.ok_or(io::ErrorKind::NotFound)?;
        self.names.empty(ino)?;
        self.names.unset(dir, name);
        self.sweep();
        Ok(())
    }

    pub(super) fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.check_open_files()?;
        self.names.list(self.names.resolve(path)?)
    }

    pub(super) fn exists(&self, path: &Path) -> io::Result<bool> {
        match self.names.resolve(path) {
            Ok(_) => Ok(true),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Returns whether a directory is open for its next sync.
    pub(super) fn keeps(&self, path: &Path) -> io::Result<bool> {
        Ok(self.kept.contains(&self.names.resolve(path)?))
    }

    /// Opens a directory for its next sync, unless it is open.
    pub(super) fn keep(&mut self, path: &Path) -> io::Result<Ino> {
        let dir = self.names.resolve(path)?;
        if !self.names.is_dir(dir) {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        match self.kept.iter().position(|k| *k == dir) {
            Some(at) => drop(self.kept.remove(at)),
            None => {
                if self.kept.len() >= DIRS_KEPT {
                    self.kept.remove(0);
                }
                if let Err(e) = self.check_open_files()
                    && !std::mem::take(&mut self.reserve)
                {
                    return Err(e);
                }
            }
        }
        self.kept.push(dir);
        self.reserve |= self.check_open_files().is_ok();
        Ok(dir)
    }

    pub(super) fn sync_dir(&mut self, path: &Path, fault: Option<io::Error>) -> io::Result<()> {
        let dir = self.keep(path)?;
        match fault {
            Some(e) => {
                self.names.lose_dirty(dir);
                self.sweep();
                Err(e)
            }
            None => {
                self.names.sync(dir);
                self.sweep();
                Ok(())
            }
        }
    }

    /// Creates a directory and its parents with durable names. Does not count as a call.
    pub(super) fn prepare_dir(&mut self, path: &Path) -> io::Result<()> {
        self.names.make_dirs(path)?;
        for dir in path.ancestors() {
            self.names.sync(self.names.resolve(dir)?);
        }
        Ok(())
    }

    // Files.

    pub(super) fn len(&mut self, ino: Ino) -> io::Result<u64> {
        Ok(self.inode(ino)?.content.len() as u64)
    }

    pub(super) fn is_copy_on_write(&self, ino: Ino) -> bool {
        match self.files.get(&ino) {
            Some(file) => file.content.is_copy_on_write,
            None => self.copy_on_write != CopyOnWrite::Never && !self.in_place_dirs.contains(&ino),
        }
    }

    pub(super) fn turn_off_copy_on_write(&mut self, path: &Path) -> io::Result<()> {
        let ino = self.names.resolve(path)?;
        if self.copy_on_write == CopyOnWrite::Optional {
            match self.files.get_mut(&ino) {
                Some(file) => file.content.is_copy_on_write &= file.content.len() > 0,
                None => _ = self.in_place_dirs.insert(ino),
            }
        }
        if self.is_copy_on_write(ino) { Err(io::ErrorKind::Unsupported.into()) } else { Ok(()) }
    }

    pub(super) fn set_modified_us(&mut self, ino: Ino, time_us: Option<u64>) -> io::Result<()> {
        self.inode(ino).map(|inode| inode.modified_us = time_us)
    }

    pub(super) fn modified_us(&mut self, path: &Path) -> io::Result<u64> {
        Ok(self.inode(self.names.resolve(path)?)?.modified_us.ok_or(io::ErrorKind::Unsupported)?)
    }

    pub(super) fn read(&mut self, ino: Ino, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let rng = ScopedRng::new(self.seed, "read", self.faults.count(), ino);
        if self.interruptions && rng.below(3) == 0 {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let short = self.short_reads && buf.len() > 1 && rng.coin();
        let content = self.inode(ino)?.content.bytes();
        let Some(rest) = usize::try_from(offset).ok().and_then(|at| content.get(at..)) else { return Ok(0) };
        let mut n = rest.len().min(buf.len());
        if short && n > 1 {
            n = 1 + rng.below(n - 1);
        }
        buf[..n].copy_from_slice(&rest[..n]);
        self.read_bytes += n as u64;
        Ok(n)
    }

    pub(super) fn write(&mut self, ino: Ino, bytes: &[u8], offset: u64, fault: Option<io::Error>) -> io::Result<()> {
        let at = position(offset.checked_add(bytes.len() as u64)).map(|end| end - bytes.len())?;
        let room = self.free();
        let partial = ScopedRng::new(self.seed, "write", self.faults.count(), ino).below(bytes.len() + 1);
        let fits = self.inode(ino)?.content.fitting(at, bytes.len(), room);
        self.full += u64::from(fits < bytes.len());
        let content = &mut self.inode(ino)?.content;
        let (n, result) = match fault {
            Some(e) => (partial.min(fits), Err(e)),
            None if fits < bytes.len() => (fits, Err(no_space())),
            None => (bytes.len(), Ok(())),
        };
        content.write(at, &bytes[..n]);
        self.written_bytes += n as u64;
        result
    }

    pub(super) fn set_len(&mut self, ino: Ino, len: u64) -> io::Result<()> {
        let len = position(Some(len))?;
        self.inode(ino)?.content.set_len(len);
        Ok(())
    }

    pub(super) fn sync_data(&mut self, ino: Ino, fault: Option<io::Error>) -> io::Result<()> {
        let evict = ScopedRng::new(self.seed, "failed sync", self.faults.count(), ino).coin();
        let content = &mut self.inode(ino)?.content;
        match fault {
            Some(e) => {
                content.lose_dirty(evict);
                Err(e)
            }
            None => {
                content.sync();
                Ok(())
            }
        }
    }

    /// Makes a range durable after a direct write. If this fails, all unsynced data of the file is lost, as after any
    /// failed sync.
    pub(super) fn sync_range(&mut self, ino: Ino, at: u64, len: usize, fault: Option<io::Error>) -> io::Result<()> {
        if fault.is_some() {
            return self.sync_data(ino, fault);
        }
        let end = position(at.checked_add(len as u64))?;
        self.inode(ino)?.content.sync_range(end - len..end);
        Ok(())
    }

    /// Closes a file or releases a lock, unless its process has ended.
    pub(super) fn close(&mut self, ino: Ino, generation: u64, locked: bool) {
        if generation != self.generation {
            return;
        }
        if locked {
            self.locks.remove(&ino);
        }
        if let Some(inode) = self.files.get_mut(&ino) {
            inode.handles = inode.handles.saturating_sub(1);
            if inode.handles == 0 {
                self.sweep();
            }
        }
    }

    // Controls for tests.

    /// Ends the process: its handles become invalid and its locks are released.
    pub(super) fn end_process(&mut self) {
        self.generation += 1;
        self.power_is_off = false;
        self.locks.clear();
        self.kept = Vec::new();
        self.reserve = false;
        for inode in self.files.values_mut() {
            inode.handles = 0;
        }
        self.sweep();
    }

    /// Simulates a power failure. With `random`, some unsynced changes survive; otherwise none do.
    pub(super) fn crash(&mut self, random: bool) {
        self.crashes += 1;
        let seed = self.seed;
        let moment = self.crashes;
        let outcome = |purpose, ino| {
            if random {
                CrashOutcome::random(ScopedRng::new(seed, purpose, moment, ino))
            } else {
                CrashOutcome::Nothing
            }
        };
        self.names.crash(&mut outcome("names", 0));
        for (ino, inode) in &mut self.files {
            inode.content.crash(&mut outcome("data", *ino));
        }
        self.end_process();
    }

    pub(super) fn set_capacity(&mut self, bytes: u64) {
        self.capacity = bytes;
    }

    pub(super) const fn set_copy_on_write(&mut self, kind: CopyOnWrite) {
        self.copy_on_write = kind;
    }

    pub(super) const fn has_direct(&self) -> bool {
        self.direct
    }

    pub(super) const fn set_direct(&mut self, on: bool) {
        self.direct = on;
    }

    pub(super) fn set_short_reads(&mut self, on: bool) {
        self.short_reads = on;
    }

    pub(super) fn set_interruptions(&mut self, on: bool) {
        self.interruptions = on;
    }

    pub(super) fn transferred(&self) -> super::Transferred {
        super::Transferred { read: self.read_bytes, written: self.written_bytes }
    }

    pub(super) fn flip(&mut self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        let ino = self.names.resolve(path)?;
        let at = position(Some(offset))?;
        if self.inode(ino)?.content.flip(at, bit) { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    pub(super) fn files(&self) -> Vec<PathBuf> {
        self.names.files().into_iter().map(|(path, _)| path).collect()
    }

    pub(super) fn read_all(&mut self, path: &Path) -> io::Result<Vec<u8>> {
        let ino = self.names.resolve(path)?;
        Ok(self.inode(ino)?.content.bytes().to_vec())
    }

    /// Returns the bytes used by files that have a name or are open.
    pub(super) fn allocated(&self) -> u64 {
        let visible = self.names.visible();
        let counted = self.files.iter().filter(|(ino, inode)| inode.handles > 0 || visible.contains(ino));
        counted.map(|(_, inode)| inode.content.allocated()).sum()
    }

    pub(super) const fn times_full(&self) -> u64 {
        self.full
    }

    pub(super) fn free(&self) -> u64 {
        if self.capacity == UNSIZED {
            // Skip the count, which takes time in proportion to the number of files.
            return UNSIZED;
        }
        self.capacity.saturating_sub(self.allocated())
    }

    pub(super) fn digest(&self) -> u64 {
        let mut h = Xxh3::new();
        self.hash(&mut h);
        h.finish()
    }

    fn create(&mut self, dir: Ino, name: String) -> Ino {
        let ino = self.names.new_ino();
        let mut inode = Inode::default();
        inode.content.is_copy_on_write = self.is_copy_on_write(dir);
        self.files.insert(ino, inode);
        self.names.set(dir, name, ino);
        ino
    }

    fn inode(&mut self, ino: Ino) -> io::Result<&mut Inode> {
        self.files.get_mut(&ino).ok_or_else(|| io::ErrorKind::IsADirectory.into())
    }

    /// Deletes files that are not open and that no crash can make visible again.
    fn sweep(&mut self) {
        let live = self.names.sweep();
        self.files.retain(|ino, inode| inode.handles > 0 || live.contains(ino));
    }
}

fn position(at: Option<u64>) -> io::Result<usize> {
    let at = at.filter(|at| *at <= MAX_FILE).ok_or(io::ErrorKind::FileTooLarge)?;
    usize::try_from(at).map_err(|_| io::ErrorKind::FileTooLarge.into())
}
