//! The directory that a restore fills. No node can open it before everything is verified \[I11\].
//!
//! A new directory is built as `<dir>.restoring` and then renamed. An existing one may be a mount point or a link, or have
//! a parent that the user cannot write to. So it is filled in place, and its identity file, which is written last, completes
//! it. In both cases, the next restore reuses the tables that an interrupted one has verified, and what it has replayed.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use mainstay_engine::directory::{NODE_LOCK, RESTORING, SCRATCH_DIR, is_left_over};
use mainstay_engine::fs::{Fs, LockGuard, OpenMode, read_file, write_atomic};

use crate::catalog::base::table_path;
use crate::error::{Error, Result};
use crate::repository::documents::{TableId, TableRef};
use crate::restore::follow::STANDBY;
use crate::restore::speed::TRIAL_PREFIX;

/// File that identifies a directory as the working directory of a restore. It names what the replay started from.
const MARKER: &str = RESTORING;
/// The directory of the engine's manifest.
const MANIFEST: &str = "manifest";
/// The temporary name of the marker. An attempt that is killed at once leaves only this file.
const MARKER_TMP: &str = "restoring.tmp";
/// What a restore writes between the marker and the identity. A database replaces its data through the scratch directory.
const UNFINISHED: [&str; 8] = [MARKER, "tables", MANIFEST, "log", SCRATCH_DIR, STANDBY, "STANDBY.tmp", "IDENTITY.tmp"];

/// The locked directory of a restore.
pub(crate) struct Destination {
    /// Where the store is built.
    pub(crate) work: PathBuf,
    /// Tables that an interrupted restore has left in the working directory.
    pub(crate) reused: BTreeSet<TableId>,
    /// Whether an interrupted restore has begun to replay from the same origin, and its store is still there.
    pub(crate) has_replay: bool,
    /// The final name, unless the directory is filled in place.
    rename_to: Option<PathBuf>,
    _lock: Box<dyn LockGuard>,
}

struct LockedDirectory {
    work: PathBuf,
    lock: Box<dyn LockGuard>,
}

impl Destination {
    /// Locks and prepares the working directory for a restore into `dir` that needs the tables `wanted`. `origin` names
    /// what its replay starts from.
    pub(crate) fn prepare(fs: &dyn Fs, dir: &Path, wanted: &[TableRef], origin: &str) -> Result<Self> {
        // A suffix must not follow a final slash.
        let dir: PathBuf = dir.components().collect();
        let LockedDirectory { work, lock } = match fs.list(&dir) {
            Ok(_) => LockedDirectory { work: dir.clone(), lock: lock_existing(fs, &dir)? },
            Err(e) if e.kind() == ErrorKind::NotFound => lock_new(fs, &dir)?,
            Err(e) if e.kind() == ErrorKind::NotADirectory => {
                return Err(refuse(&dir, "is not a directory; choose another one"));
            }
            Err(e) => return Err(Error::io("list", &dir)(e)),
        };
        let names = data_in(fs, &work)?;
        let has_replay = names.iter().any(|n| n == MANIFEST)
            && read_file(fs, &work.join(MARKER), origin.len() as u64).is_ok_and(|found| found == origin.as_bytes());
        for name in names.iter().filter(|n| *n != MARKER && *n != "tables" && !(has_replay && *n == MANIFEST)) {
            remove(fs, &work.join(name))?;
        }
        // After a crash, the new marker must not stand beside the store of another origin.
        fs.sync_dir(&work).map_err(Error::not_synced(&work))?;
        write_atomic(fs, &work, MARKER, origin.as_bytes())?;
        let tables = work.join("tables");
        fs.create_dir_all(&tables).map_err(Error::io("create", &tables))?;
        let reused = reuse(fs, &work, wanted, |path| has_replay && is_table(path))?;
        Ok(Self { rename_to: (work != dir).then_some(dir), work, reused, has_replay, _lock: lock })
    }

    /// Ends the restore, after the identity was written.
    pub(crate) fn complete(self, fs: &dyn Fs) -> Result<()> {
        let work = &self.work;
        if let Some(dir) = &self.rename_to {
            fs.sync_dir(work).map_err(Error::not_synced(work))?;
            fs.rename(work, dir).map_err(Error::io("rename to", dir))?;
            fs.sync_dir(parent(dir)).map_err(|e| {
                // Undo the rename: a crash may undo it later, when the directory is already in use.
                let _ = fs.rename(dir, work);
                Error::not_synced(parent(dir))(e)
            })?;
            let _ = fs.remove_file(&with_suffix(work, ".lock"));
        }
        // The restore is complete. Empty files that remain are harmless.
        let _ = fs.remove_file(&self.rename_to.as_ref().unwrap_or(work).join(MARKER));
        Ok(())
    }

    /// Ends a restore whose data is no longer needed. Only a directory that existed before stays.
    pub(crate) fn discard(self, fs: &dyn Fs) -> Result<()> {
        if self.rename_to.is_none() {
            return clear(fs, &self.work);
        }
        remove(fs, &self.work)?;
        // An empty file that remains is harmless.
        let _ = fs.remove_file(&with_suffix(&self.work, ".lock"));
        Ok(())
    }
}

/// Creates the working directory `to` with links to the tables of the store in `from`, so that a restore need not download those.
pub(crate) fn offer_tables(fs: &dyn Fs, from: &Path, to: &Path) -> Result<()> {
    let old = from.join("tables");
    let new = to.join("tables");
    fs.create_dir_all(&new).map_err(Error::io("create", &new))?;
    write_atomic(fs, to, MARKER, b"")?;
    for name in fs.list(&old).map_err(Error::io("list", &old))? {
        // Compaction may have removed it.
        let _ = fs.hard_link(&old.join(&name), &new.join(&name));
    }
    Ok(())
}

/// Removes what an interrupted restore has left in `dir`, if anything.
pub(crate) fn remove_unfinished(fs: &dyn Fs, dir: &Path) -> Result<()> {
    if is_unfinished(fs, dir) { lock_existing(fs, dir).and_then(|_lock| clear(fs, dir)) } else { Ok(()) }
}

/// Removes the manifest of an interrupted replay, so that the engine can install another one.
pub(crate) fn remove_manifest(fs: &dyn Fs, work: &Path) -> Result<()> {
    remove(fs, &work.join(MANIFEST))
}

/// Removes the tables that an interrupted replay has written.
pub(crate) fn remove_replayed(fs: &dyn Fs, work: &Path, wanted: &[TableRef]) -> Result<()> {
    reuse(fs, work, wanted, |path| !is_table(path)).map(drop)
}

pub(crate) fn has_hash(fs: &dyn Fs, path: &Path, blake3: [u8; 32]) -> bool {
    let Ok(file) = fs.open(path, OpenMode::Read) else { return false };
    let mut hash = blake3::Hasher::new();
    let mut part = vec![0; 1 << 20];
    while let Ok(read) = file.read_at(&mut part, hash.count()) {
        match part.get(..read) {
            Some([]) | None => return hash.finalize() == blake3,
            Some(bytes) => hash.update(bytes),
        };
    }
    false
}

fn is_table(path: &Path) -> bool {
    path.extension().is_some_and(|e| e == "table")
}

/// Whether `dir` contains a restore that is running or was interrupted, and no other data.
#[must_use]
pub fn is_unfinished(fs: &dyn Fs, dir: &Path) -> bool {
    data_in(fs, dir).is_ok_and(|names| !names.is_empty() && foreign(&names).is_none())
}

/// Removes the restored data from `dir`, but neither the directory nor what others have put there meanwhile.
fn clear(fs: &dyn Fs, dir: &Path) -> Result<()> {
    let names = data_in(fs, dir)?;
    // The marker comes last, so that the next restore accepts what an interruption leaves.
    for name in UNFINISHED.into_iter().rev() {
        if names.iter().any(|n| n == name) {
            remove(fs, &dir.join(name))?;
        }
    }
    for lock in ["LOCK", NODE_LOCK] {
        // These are empty, and may not exist.
        let _ = fs.remove_file(&dir.join(lock));
    }
    Ok(())
}

fn data_in(fs: &dyn Fs, dir: &Path) -> Result<Vec<String>> {
    let mut names = fs.list(dir).map_err(Error::io("list", dir))?;
    names.retain(|n| !is_left_over(n));
    Ok(names)
}

/// Returns a name that does not belong to an unfinished restore.
fn foreign(names: &[String]) -> Option<&String> {
    let is_marked = names.iter().any(|n| n == MARKER);
    let is_own =
        |name: &str| name == MARKER_TMP || name.starts_with(TRIAL_PREFIX) || is_marked && UNFINISHED.contains(&name);
    names.iter().find(|name| !is_own(name))
}

fn lock_existing(fs: &dyn Fs, dir: &Path) -> Result<Box<dyn LockGuard>> {
    let check = || match foreign(&data_in(fs, dir)?) {
        Some(name) => Err(refuse(dir, &format!("is not empty: it contains {name:?}; choose another directory"))),
        None => Ok(()),
    };
    // A refused directory must not get a lock file.
    check()?;
    let lock = lock(fs, dir, &dir.join(NODE_LOCK))?;
    // Another restore may have finished meanwhile.
    check()?;
    Ok(lock)
}

/// Creates and locks the working directory beside `dir`, which does not exist.
fn lock_new(fs: &dyn Fs, dir: &Path) -> Result<LockedDirectory> {
    let Some(name) = dir.file_name() else { return Err(refuse(dir, "does not name a directory that can be created")) };
    let parent = parent(dir);
    fs.create_dir_all(parent).map_err(Error::io("create", parent))?;
    if fs.list(parent).is_ok_and(|names| names.iter().any(|n| name == n.as_str())) {
        return Err(refuse(dir, "is a link to a directory that does not exist; create or mount that directory first"));
    }
    let work = with_suffix(dir, ".restoring");
    let lock = lock(fs, &work, &with_suffix(&work, ".lock"))?;
    fs.create_dir_all(&work).map_err(Error::io("create", &work))?;
    let names = fs.list(&work).map_err(Error::io("list", &work))?;
    if !names.iter().any(|n| n == MARKER) && foreign(&names).is_some() {
        return Err(refuse(&work, "is in the way and was not created by a restore; move it away"));
    }
    Ok(LockedDirectory { work, lock })
}

fn lock(fs: &dyn Fs, dir: &Path, file: &Path) -> Result<Box<dyn LockGuard>> {
    fs.lock(file).map_err(|e| match e.kind() {
        ErrorKind::WouldBlock => {
            refuse(dir, "is in use by another restore or a node; wait for it or choose another directory")
        }
        _ => Error::io("lock", file)(e),
    })
}

fn refuse(path: &Path, what: &str) -> Error {
    Error::Directory { path: path.display().to_string(), what: what.to_owned() }
}

fn parent(dir: &Path) -> &Path {
    dir.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(suffix);
    PathBuf::from(name)
}

fn remove(fs: &dyn Fs, path: &Path) -> Result<()> {
    fs.remove_dir_all(path).or_else(|_| fs.remove_file(path)).map_err(Error::io("remove", path))
}

/// Returns the wanted tables that are in the working directory, and removes the other files that are not to be kept. A
/// wanted table has its final name only if it was synced, but the disk may have damaged it since.
fn reuse(fs: &dyn Fs, work: &Path, wanted: &[TableRef], keep: impl Fn(&Path) -> bool) -> Result<BTreeSet<TableId>> {
    let dir = work.join("tables");
    let wanted: BTreeMap<_, _> = wanted.iter().map(|t| (table_path(work, t.id.0), t)).collect();
    let mut reused = BTreeSet::new();
    for name in fs.list(&dir).map_err(Error::io("list", &dir))? {
        let path = dir.join(name);
        match wanted.get(&path) {
            Some(t) if has_hash(fs, &path, t.blake3.0) => _ = reused.insert(t.id),
            None if keep(&path) => {}
            _ => remove(fs, &path)?,
        }
    }
    Ok(reused)
}
