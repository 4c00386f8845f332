//! Checks and locks the data directory before a node starts.
//!
//! A directory with other files in it is rejected and left unchanged. The node holds the lock until its process ends,
//! also while its data is replaced.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, bail};
use mainstay_backup::restore::destination::is_unfinished;
use mainstay_engine::directory::{NODE_LOCK, NOT_DATA, PROMISE, is_left_over};
use mainstay_engine::fs::LockGuard;
use mainstay_engine::store::Identity;
use mainstay_engine::{Env, Error};

/// Lock file of the node. It also protects the vote file, which is written before the store takes its own lock.
const LOCK: &str = NODE_LOCK;
pub(crate) const AUDIT_FILE: &str = "audit.jsonl";

/// Files that a node writes before it has data.
const WITHOUT_DATA: [&str; 8] =
    [LOCK, PROMISE, "PROMISE.tmp", "PROMISE.old", "LOCK", "DISKTEST", "COMMITTED", "events.jsonl"];

/// Returns true if the directory contains the data of a node, and false if it is absent or empty.
///
/// # Errors
/// The path is no directory or cannot be read, or the directory contains other files. The node's data has a newer
/// format, or its identity file is damaged.
pub fn has_node(env: &Env, dir: &Path) -> anyhow::Result<bool> {
    let names = match env.fs.list(dir) {
        Ok(names) => names,
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(false),
        Err(e) if e.kind() == ErrorKind::NotADirectory => {
            bail!("the data directory {} is not a directory; choose another one with --data", dir.display())
        }
        Err(e) => return Err(e).context(denied("read", dir)),
    };
    if Identity::read(env, dir)?.is_some() || names.iter().any(|n| n == PROMISE) {
        return Ok(true);
    }
    if is_unfinished(&*env.fs, dir) {
        bail!(
            "{} contains an unfinished restore; wait for it, or run the same command again to continue it",
            dir.display()
        );
    }
    // Creating a store deletes the remains of earlier attempts. It must not delete the user's files.
    match names.iter().find(|n| !is_left_over(n)) {
        None => Ok(false),
        Some(found) => bail!(
            "{} is not a Mainstay data directory: it contains {found:?}; choose an empty or new directory with --data",
            dir.display()
        ),
    }
}

/// Locks the directory for this process. Creates it if it is absent.
///
/// # Errors
/// `InUse` if another process holds the lock, and errors of the file system.
pub fn lock(env: &Env, dir: &Path) -> anyhow::Result<Box<dyn LockGuard>> {
    env.fs.create_dir_all(dir).with_context(|| denied("create", dir))?;
    match env.fs.lock(&dir.join(LOCK)) {
        Ok(lock) => Ok(lock),
        Err(e) if e.kind() == ErrorKind::WouldBlock => Err(Error::InUse(dir.to_owned()).into()),
        Err(e) => Err(e).context(denied("write to", dir)),
    }
}

/// Removes the files of a node that never had data, so that `mainstay restore` accepts the directory. Removes nothing if it
/// finds any other file.
pub(crate) fn clear(env: &Env, dir: &Path) {
    let Ok(names) = env.fs.list(dir) else { return };
    if names.iter().map(String::as_str).all(|name| WITHOUT_DATA.contains(&name) || NOT_DATA.contains(&name)) {
        for name in WITHOUT_DATA {
            // If that fails, the operator has to choose another directory.
            let _ = env.fs.remove_file(&dir.join(name));
        }
    }
}

/// Returns a number made of the lock file's inode and creation time, or 0 if they cannot be read. A copy of the
/// directory has a different one.
pub(crate) fn fingerprint(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let Ok(file) = std::fs::metadata(dir.join(LOCK)) else { return 0 };
    let created = file.created().ok().and_then(|t| t.duration_since(std::time::UNIX_EPOCH).ok());
    let nanos = created.map_or(0, |t| u64::try_from(t.as_nanos()).unwrap_or(0));
    file.ino().rotate_left(40) ^ nanos
}

fn denied(action: &str, dir: &Path) -> String {
    format!(
        "cannot {action} the data directory {}; run the server as the user that owns it, or choose another one with --data",
        dir.display()
    )
}
