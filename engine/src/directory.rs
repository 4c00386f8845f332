//! The names in a data directory by which a database, a node and a restore recognize each other.
//! `engine/FORMATS.md` lists all files.

use std::io::ErrorKind;
use std::path::Path;

use crate::fs::LockGuard;
use crate::{Env, Error, Result};

/// The file that a node, a restore and a [`Db`](crate::Db) lock, so that they exclude each other.
pub const NODE_LOCK: &str = "NODE.LOCK";
/// The vote file: the first file that a node writes, and one that it never removes.
pub const PROMISE: &str = "PROMISE";
/// Marks a standby.
pub const STANDBY: &str = "STANDBY";
/// Marks the working directory of a restore.
pub const RESTORING: &str = "restoring";
/// The file in `tables` that lists the tables that are still in a repository.
pub const REMOTE: &str = "REMOTE";
/// The directory for temporary checkpoints. Each start empties it, because their links would keep old tables forever.
pub const SCRATCH_DIR: &str = "seeds";
/// Exists while a store is being created.
pub(crate) const CREATING: &str = "CREATING";
/// Names that do not count as data: a directory that some file systems create, and the remains of a failed first start.
pub const NOT_DATA: &[&str] = &["lost+found", NODE_LOCK, "LOCK", "PROMISE.tmp", "audit.jsonl"];
/// Begins the name of a directory with old data that a node has set aside. The time in microseconds follows.
pub const REPLACED: &str = "replaced-";

/// Whether a name in a data directory belongs to neither a store nor a stranger, so that a new store may be created beside it.
#[must_use]
pub fn is_left_over(name: &str) -> bool {
    NOT_DATA.contains(&name) || name.strip_prefix(REPLACED).is_some_and(|time| time.parse::<u64>().is_ok())
}

pub(crate) fn lock(env: &Env, dir: &Path, name: &str) -> Result<Box<dyn LockGuard>> {
    let path = dir.join(name);
    env.fs.lock(&path).map_err(|e| {
        if e.kind() == ErrorKind::WouldBlock { Error::InUse(dir.to_owned()) } else { Error::io("lock", &path, e) }
    })
}

/// Removes a directory with its contents, if it exists.
///
/// # Errors
/// `Io`.
pub fn clear(env: &Env, dir: &Path) -> Result<()> {
    if env.fs.exists(dir).map_err(|e| Error::io("look for", dir, e))? {
        env.fs.remove_dir_all(dir).map_err(|e| Error::io("remove", dir, e))?;
    }
    Ok(())
}
