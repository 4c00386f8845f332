//! The real file system. No other module of the engine uses the operating system's files.
//!
//! A failed sync is never retried \[I3\]. Files are read with system calls and not through mapped memory, because a
//! mapped read cannot return an I/O error.

#![expect(clippy::disallowed_methods, reason = "all file access of the engine happens here")]

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use super::window::MappedWindow;
use super::{File, Fs, LockGuard, OpenMode, Window, too_many_files};

/// Number of directories that stay open for their next sync. A store regularly syncs four.
const DIRS_KEPT: usize = 16;

/// Number of attempts to open a directory for a sync while the process has too many open files.
const OPEN_TRIES: u32 = 1000;
const OPEN_PAUSE: Duration = Duration::from_millis(10);

/// The operating system's file system. Creates directories with mode 0700 and files with mode 0600.
#[derive(Debug, Default)]
pub struct OsFs {
    dirs: Mutex<Dirs>,
}

#[derive(Debug, Default)]
struct Dirs {
    /// The open directories. The most recently synced one is last.
    open: Vec<Arc<OpenDir>>,
    /// An open file to close when a directory must be opened and the process has too many open files.
    reserve: Option<fs::File>,
}

impl Dirs {
    /// Opens a directory. If there are too many open files, closes the reserve file first.
    fn open(&mut self, path: &Path) -> io::Result<OpenDir> {
        let opened = match OpenDir::open(path) {
            Err(e) if too_many_files(&e) && self.reserve.take().is_some() => OpenDir::open(path),
            other => other,
        };
        if self.reserve.is_none() && opened.is_ok() {
            self.reserve = fs::File::open("/dev/null").ok();
        }
        opened
    }

    /// Makes room for another directory. One whose sync failed stays open, because a new handle would not report that
    /// failure.
    fn evict(&mut self) {
        while self.open.len() >= DIRS_KEPT
            && let Some(at) = self.open.iter().position(|d| lock(&d.failed).is_none())
        {
            drop(self.open.remove(at));
        }
    }
}

/// A directory that stays open, so that its next sync does not need a new file handle.
#[derive(Debug)]
struct OpenDir {
    path: PathBuf,
    /// Shows whether the path still names this directory.
    id: FileId,
    file: fs::File,
    /// The error of a failed sync. Linux reports a failure only once per handle, but every caller that shares this
    /// handle must get it \[I3\].
    failed: Mutex<Option<String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    fn of(meta: &fs::Metadata) -> Self {
        Self { device: meta.dev(), inode: meta.ino() }
    }
}

impl OpenDir {
    fn open(path: &Path) -> io::Result<Self> {
        let file = fs::File::open(path)?;
        let meta = file.metadata()?;
        Ok(Self { path: path.to_owned(), id: FileId::of(&meta), file, failed: Mutex::default() })
    }

    fn sync(&self) -> io::Result<()> {
        let mut failed = lock(&self.failed);
        match &*failed {
            Some(why) => Err(io::Error::other(format!("an earlier sync of this directory failed: {why}"))),
            None => self.file.sync_all().inspect_err(|e| *failed = Some(e.to_string())),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl OsFs {
    /// Creates the real file system.
    #[must_use]
    pub const fn new() -> Self {
        Self { dirs: Mutex::new(Dirs { open: Vec::new(), reserve: None }) }
    }

    /// Returns a handle on the directory at `path`, and reuses the open one if it is still the same directory.
    fn dir(&self, path: &Path) -> io::Result<Arc<OpenDir>> {
        let meta = fs::metadata(path)?;
        let id = FileId::of(&meta);
        let mut dirs = lock(&self.dirs);
        let dir = match dirs.open.iter().position(|d| d.path == path) {
            Some(at) if dirs.open.get(at).is_some_and(|d| d.id == id) => dirs.open.remove(at),
            Some(at) => {
                drop(dirs.open.remove(at));
                Arc::new(dirs.open(path)?)
            }
            None => {
                dirs.evict();
                Arc::new(dirs.open(path)?)
            }
        };
        dirs.open.push(Arc::clone(&dir));
        Ok(dir)
    }
}

#[derive(Debug)]
struct OsFile(fs::File);

impl File for OsFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buf, offset)
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> bool {
        crate::system::read_cached_at(&self.0, buf, offset)
    }

    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(buf, offset)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn is_copy_on_write(&self) -> bool {
        crate::system::is_copy_on_write(&self.0)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn window(&self, from: u64, len: usize) -> io::Result<Option<Box<dyn Window>>> {
        Ok(MappedWindow::new(&self.0, from, len)?.map(|m| Box::new(m) as Box<dyn Window>))
    }
}

#[derive(Debug)]
struct OsLock(fs::File);

impl LockGuard for OsLock {}

impl Drop for OsLock {
    fn drop(&mut self) {
        // Closing is not enough: a child process that another thread is starting has a copy of the handle for a moment.
        let _ = self.0.unlock();
    }
}

impl Fs for OsFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let mut options = fs::OpenOptions::new();
        options.read(true).mode(0o600);
        match mode {
            OpenMode::Read => {}
            OpenMode::Write => {
                options.write(true);
            }
            OpenMode::CreateNew => {
                options.write(true).create_new(true);
            }
        }
        Ok(Arc::new(OsFile(options.open(path)?)))
    }

    fn open_direct(&self, path: &Path) -> io::Result<Option<Arc<dyn File>>> {
        let Some(flags) = crate::system::DIRECT_WRITES else { return Ok(None) };
        let flags = i32::try_from(flags.bits()).map_err(|_| io::ErrorKind::InvalidInput)?;
        match fs::OpenOptions::new().read(true).write(true).custom_flags(flags).open(path) {
            Ok(file) => Ok(Some(Arc::new(OsFile(file)))),
            // The file system does not support direct writes.
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => Ok(None),
            Err(e) => Err(e),
        }
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn turn_off_copy_on_write(&self, path: &Path) -> io::Result<()> {
        crate::system::turn_off_copy_on_write(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = fs::read_dir(path)?
            .map(|e| Ok(e?.file_name().to_string_lossy().into_owned()))
            .collect::<io::Result<Vec<_>>>()?;
        names.sort_unstable();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn keep_dir(&self, path: &Path) -> io::Result<()> {
        self.dir(path).map(drop)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let mut tries = 0;
        loop {
            match self.dir(path) {
                // Wait instead of returning the error: callers treat an error as a failed sync, but no data is lost
                // here.
                Err(e) if too_many_files(&e) && tries < OPEN_TRIES => std::thread::sleep(OPEN_PAUSE),
                opened => return opened?.sync(),
            }
            tries += 1;
        }
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn LockGuard>> {
        let file = fs::OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(OsLock(file))),
            Err(fs::TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(fs::TryLockError::Error(e)) => Err(e),
        }
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        fs::canonicalize(path)
    }

    fn modified(&self, path: &Path) -> io::Result<SystemTime> {
        fs::metadata(path)?.modified()
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let s = rustix::fs::statvfs(path)?;
        if s.f_blocks == 0 {
            // File systems without a size, such as some network file systems, do not report free space.
            return Ok(u64::MAX);
        }
        Ok(s.f_bavail.saturating_mul(s.f_frsize))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_directory_with_the_same_name_gets_its_own_handle() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("dir");
        let away = root.path().join("away");
        let fs = OsFs::new();
        fs.create_dir_all(&dir).unwrap();
        fs.sync_dir(&dir).unwrap();
        let first = fs.dir(&dir).unwrap();
        assert!(Arc::ptr_eq(&first, &fs.dir(&dir).unwrap()), "opened again");
        fs.rename(&dir, &away).unwrap();
        assert_eq!(fs.sync_dir(&dir).unwrap_err().kind(), io::ErrorKind::NotFound);
        fs.create_dir_all(&dir).unwrap();
        let second = fs.dir(&dir).unwrap();
        assert_ne!(first.id, second.id);
        assert_eq!(first.id, fs.dir(&away).unwrap().id);
    }

    #[test]
    fn a_read_from_the_page_cache_is_whole_or_refused() {
        let root = tempfile::tempdir().unwrap();
        let file = OsFs::new().open(&root.path().join("file"), OpenMode::CreateNew).unwrap();
        file.write_all_at(b"abcdef", 0).unwrap();
        let mut buf = [0; 4];
        // Not every file system can tell what is cached.
        assert!(!file.read_cached_at(&mut buf, 1) || buf == *b"bcde");
        assert!(!file.read_cached_at(&mut buf, 3), "the file is too short");
    }

    #[test]
    fn every_sync_after_a_failed_one_fails_too() {
        let root = tempfile::tempdir().unwrap();
        let fs = OsFs::new();
        *lock(&fs.dir(root.path()).unwrap().failed) = Some("the disk is gone".into());
        let error = fs.sync_dir(root.path()).unwrap_err().to_string();
        assert!(error.contains("the disk is gone"), "{error}");
    }

    #[test]
    fn the_number_of_open_directories_is_limited() {
        let root = tempfile::tempdir().unwrap();
        let fs = OsFs::new();
        for n in 0..2 * DIRS_KEPT {
            let dir = root.path().join(n.to_string());
            fs.create_dir_all(&dir).unwrap();
            fs.sync_dir(&dir).unwrap();
            // This directory is synced in every round, so it must stay open.
            fs.sync_dir(root.path()).unwrap();
        }
        let dirs = lock(&fs.dirs);
        assert_eq!(dirs.open.len(), DIRS_KEPT);
        assert!(dirs.open.iter().any(|d| d.path == root.path()));
    }
}
