//! Replaces the store in a directory with one that was restored into a subdirectory.
//!
//! A crash leaves the old store, the new one, or a directory that is marked as an unfinished restore. It never looks empty.

use std::path::Path;

use crate::directory::{RESTORING, SCRATCH_DIR, clear};
use crate::fs::write_atomic;
use crate::{Env, Error, Result};

/// The files that describe a store, but are not needed to open it.
const OPTIONAL: [&str; 6] = ["EVIDENCE", "EVIDENCE.tmp", "DAMAGED", "DAMAGED.tmp", "SCRUB", "SCRUB.tmp"];
const IDENTITY: &str = "IDENTITY";

/// Replaces the store in `dir` with the one in `new`. The caller holds the lock of `dir`. Both stores are closed.
pub(super) fn replace(env: &Env, dir: &Path, new: &Path) -> Result<()> {
    let fs = &*env.fs;
    let sync = || fs.sync_dir(dir).map_err(|e| Error::failed_sync(dir, e));
    let remove = |name: &str| match fs.remove_file(&dir.join(name)) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(Error::io("remove", &dir.join(name), e)),
        _ => Ok(()),
    };
    let take =
        |name: &str| fs.rename(&new.join(name), &dir.join(name)).map_err(|e| Error::io("rename", &new.join(name), e));
    OPTIONAL.into_iter().try_for_each(remove)?;
    write_atomic(fs, dir, RESTORING, b"")?;
    remove(IDENTITY)?;
    sync()?;
    for part in ["log", "tables", "manifest"] {
        clear(env, &dir.join(part))?;
        take(part)?;
    }
    sync()?;
    take(IDENTITY)?;
    sync()?;
    remove(RESTORING)?;
    clear(env, &dir.join(SCRATCH_DIR))
}
