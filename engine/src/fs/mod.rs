//! The file system interface of the engine.
//!
//! All file access goes through the traits [`Fs`] and [`File`]. `os` implements them with real files, and `sim`
//! (feature `sim`) with a simulated disk that can crash and fail. Implementations never retry and never cache file
//! contents, so that the engine sees every error.

use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use rustix::io::Errno;

mod blocks;
#[cfg(test)]
mod conformance;
pub mod os;
#[cfg(feature = "sim")]
pub mod sim;
mod window;

pub use blocks::Blocks;

/// Alignment in bytes of writes through [`Fs::open_direct`]. Common disks have no larger blocks.
pub(crate) const DIRECT_BYTES: usize = 4096;

/// Number of bytes after which the writer of a large file syncs it. One large sync would delay those of the log on that disk.
pub const SYNC_BYTES: u64 = 1 << 20;

/// How to open a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, for reading.
    Read,
    /// An existing file, for reading and writing.
    Write,
    /// A new file, for reading and writing. Fails if the name exists.
    CreateNew,
}

#[expect(clippy::len_without_is_empty, reason = "nothing asks whether a file is empty")]
/// An open file. Several threads may use it at the same time.
pub trait File: Send + Sync + Debug {
    /// Reads up to `buf.len()` bytes at `offset`, and returns their number. Returns 0 at the end of the file.
    ///
    /// # Errors
    /// An error of the operating system.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Fills `buf` from `offset` if the operating system has all these bytes in memory. Returns false if it would have to
    /// wait for the disk, if it cannot tell, and after an error, which [`File::read_at`] then reports.
    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> bool {
        let _ = (buf, offset);
        false
    }

    /// Writes all of `buf` at `offset` and extends the file if needed. The data is durable after [`File::sync_data`].
    /// After an error, any part of it may have been written.
    ///
    /// # Errors
    /// An error of the operating system.
    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;

    /// Returns the length in bytes.
    ///
    /// # Errors
    /// An error of the operating system.
    fn len(&self) -> io::Result<u64>;

    /// Whether the content is on this machine. Otherwise, reads can be slow or fail for a while. Compaction leaves such a
    /// table alone until it is local.
    fn is_local(&self) -> bool {
        true
    }

    /// Whether overwriting the file needs new space, and so fails on a full disk. See [`Fs::turn_off_copy_on_write`].
    fn is_copy_on_write(&self) -> bool {
        false
    }

    /// Truncates the file, or extends it with zeros.
    ///
    /// # Errors
    /// An error of the operating system.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Makes data and length durable (`fdatasync`). After an error, data may be lost permanently, even if a second sync
    /// succeeds. So the caller must stop and not retry \[I3\].
    ///
    /// # Errors
    /// An error of the operating system.
    fn sync_data(&self) -> io::Result<()>;

    /// Returns a window on `from..from + len`, which must lie within the file. Returns `None` if the file system does
    /// not support windows; the caller then uses [`File::write_all_at`].
    ///
    /// # Errors
    /// An error of the operating system, if the range cannot be read or written.
    fn window(&self, from: u64, len: usize) -> io::Result<Option<Box<dyn Window>>> {
        let _ = (from, len);
        Ok(None)
    }
}

/// A range of a file that accepts small writes without a system call for each. As with [`File::write_all_at`], written
/// data is visible to readers at once, survives the end of the process, and is durable after [`File::sync_data`].
pub trait Window: Send + Debug {
    /// Writes all of `buf` at `offset` in the file.
    ///
    /// # Errors
    /// `InvalidInput` if the range is not within the window.
    fn write_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()>;
}

/// An exclusive lock. It is released when this value is dropped or the process ends.
pub trait LockGuard: Send + Sync + Debug {}

/// A file system.
pub trait Fs: Send + Sync + Debug {
    /// Opens a file.
    ///
    /// # Errors
    /// `NotFound`, `AlreadyExists`, or another error of the operating system.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>>;

    /// Opens an existing file for writes that bypass the page cache and are durable when they return. Returns `None` if
    /// the file system does not support this.
    ///
    /// Offset, length and memory address of a write must be multiples of `DIRECT_BYTES`; see [`Blocks`]. Such a write
    /// does not make the writes of other handles durable.
    ///
    /// # Errors
    /// `NotFound`, or another error of the operating system.
    fn open_direct(&self, path: &Path) -> io::Result<Option<Arc<dyn File>>> {
        let _ = path;
        Ok(None)
    }

    /// Creates a directory and its parents, unless they exist.
    ///
    /// # Errors
    /// An error of the operating system.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Makes sure that an empty file, or each future file of a directory, is overwritten in place. Most file systems do
    /// that anyway. Files that already have content do not change.
    ///
    /// # Errors
    /// `Unsupported` if copy-on-write stays on, as on ZFS, or another error of the operating system.
    fn turn_off_copy_on_write(&self, path: &Path) -> io::Result<()> {
        let _ = path;
        Ok(())
    }

    /// Renames a file or directory, and replaces `to` if it exists. Durable after [`Fs::sync_dir`] of both parents.
    ///
    /// # Errors
    /// An error of the operating system.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Gives a file a second name. Fails if `to` exists.
    ///
    /// # Errors
    /// An error of the operating system.
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a name of a file.
    ///
    /// # Errors
    /// An error of the operating system.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory with everything in it.
    ///
    /// # Errors
    /// An error of the operating system.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Returns the names in a directory, sorted.
    ///
    /// # Errors
    /// `NotFound`, or another error of the operating system.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;

    /// Returns whether a file or directory exists.
    ///
    /// # Errors
    /// An error of the operating system.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Opens a directory for later calls of [`Fs::sync_dir`], so that those do not fail when the process has too many
    /// open files.
    ///
    /// # Errors
    /// An error of the operating system.
    fn keep_dir(&self, path: &Path) -> io::Result<()> {
        let _ = path;
        Ok(())
    }

    /// Makes the names in a directory durable. This needs no new file handle if [`Fs::keep_dir`] or this function was
    /// called for the directory recently.
    ///
    /// # Errors
    /// An error of the operating system. The caller must stop, as after a failed [`File::sync_data`].
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Takes an exclusive lock on the file `path`, which is created if needed. Does not wait.
    ///
    /// # Errors
    /// `WouldBlock` if another process has the lock, or another error of the operating system.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn LockGuard>>;

    /// Returns the absolute path of an existing file, without symbolic links and `..`, so that equal files have equal
    /// paths.
    ///
    /// # Errors
    /// `NotFound`, or another error of the operating system.
    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        Ok(path.to_owned())
    }

    /// Returns when a file was last written. The default asks the operating system, which suits a wrapper around real files.
    ///
    /// # Errors
    /// `Unsupported` if the file system does not know that, or an error of the operating system.
    fn modified(&self, path: &Path) -> io::Result<SystemTime> {
        os::OsFs::default().modified(path)
    }

    /// Returns the free space in bytes on the file system of `path`.
    ///
    /// # Errors
    /// An error of the operating system.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;

    /// Returns how many files the process may have open. The default asks the operating system.
    fn open_files_max(&self) -> u64 {
        rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX)
    }
}

/// Creates a directory and its parents, and makes their names durable.
///
/// The names are synced even if the directories exist, because an earlier attempt may have ended before its sync.
///
/// # Errors
/// An error of the operating system, with the path. After a failed sync, the directory must not be used.
pub fn create_dir_synced(fs: &dyn Fs, path: &Path) -> Result<(), NotReplaced> {
    let failed = |source| NotReplaced::Create { path: path.to_owned(), source };
    let mut parents = Vec::new();
    for parent in path.ancestors().skip(1) {
        let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
        parents.push(parent);
        if fs.exists(parent).map_err(failed)? {
            break;
        }
    }
    let existed = fs.exists(path).map_err(failed)?;
    fs.create_dir_all(path).map_err(failed)?;
    for parent in parents {
        match fs.sync_dir(parent) {
            // The directory existed before, and this process has no permission to open its parent.
            Err(e) if existed && e.kind() == io::ErrorKind::PermissionDenied => {}
            other => other.map_err(|source| NotReplaced::Sync { path: parent.to_owned(), source })?,
        }
    }
    Ok(())
}

/// Reads exactly `buf.len()` bytes at `offset`.
///
/// # Errors
/// `UnexpectedEof` if the file is too short, or another error of the operating system.
pub fn read_exact_at(file: &dyn File, mut buf: &mut [u8], mut offset: u64) -> io::Result<()> {
    while !buf.is_empty() {
        match file.read_at(buf, offset) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(n) => {
                buf = buf.get_mut(n..).unwrap_or_default();
                offset += n as u64;
            }
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

/// Reads a whole file of at most `max` bytes.
///
/// # Errors
/// `InvalidData` if the file is larger, or another error of the operating system.
pub fn read_file(fs: &dyn Fs, path: &Path, max: u64) -> io::Result<Vec<u8>> {
    let file = fs.open(path, OpenMode::Read)?;
    let len = file.len()?;
    if len > max {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the file has {len} bytes, but at most {max} are allowed"),
        ));
    }
    let mut buf = vec![0; usize::try_from(len).map_err(|_| io::ErrorKind::InvalidData)?];
    read_exact_at(&*file, &mut buf, 0)?;
    Ok(buf)
}

/// Replaces the file `dir/name`. After a crash it has either the old or the new content \[I3\].
///
/// # Errors
/// An error of the operating system, with the path.
pub fn write_atomic(fs: &dyn Fs, dir: &Path, name: &str, bytes: &[u8]) -> Result<(), NotReplaced> {
    let tmp = dir.join(format!("{name}.tmp"));
    let path = dir.join(name);
    let failed = |source| NotReplaced::Write { path: path.clone(), source };
    if fs.exists(&tmp).map_err(failed)? {
        fs.remove_file(&tmp).map_err(failed)?;
    }
    let created = fs.open(&tmp, OpenMode::CreateNew);
    let file = created.map_err(|source| NotReplaced::Create { path: tmp.clone(), source })?;
    file.write_all_at(bytes, 0).map_err(failed)?;
    file.sync_data().map_err(|source| NotReplaced::Sync { path: tmp.clone(), source })?;
    fs.rename(&tmp, &path).map_err(failed)?;
    fs.sync_dir(dir).map_err(|source| NotReplaced::Sync { path: dir.to_owned(), source })
}

/// An error of [`write_atomic`] or [`create_dir_synced`].
#[derive(Debug, thiserror::Error)]
pub enum NotReplaced {
    /// The temporary file or the directory could not be created. Nothing changed.
    #[error("cannot create {}: {source}", path.display())]
    Create {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The file could not be written. It still has the old content.
    #[error("cannot write {}: {source}", path.display())]
    Write {
        /// The file to replace.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A sync failed, so the file may have either content after a crash. The caller must stop \[I3\].
    #[error("cannot sync {}: {source}", path.display())]
    Sync {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

impl From<NotReplaced> for io::Error {
    fn from(e: NotReplaced) -> Self {
        match e {
            NotReplaced::Create { source, .. }
            | NotReplaced::Write { source, .. }
            | NotReplaced::Sync { source, .. } => source,
        }
    }
}

/// Whether opening a file failed because the process or the machine has too many open files.
pub(crate) fn too_many_files(e: &io::Error) -> bool {
    matches!(Errno::from_io_error(e), Some(Errno::MFILE | Errno::NFILE))
}
