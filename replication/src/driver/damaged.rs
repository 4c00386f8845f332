//! The directory of a node that cannot start, because one of its files is damaged.
//!
//! Such a node no longer knows what it has acknowledged or voted for. So it gives up its disk id together with its data, and
//! the cluster treats it like a node whose disk was replaced (R2, R14).

use std::path::Path;

use mainstay_engine::directory::REPLACED;
use mainstay_engine::{Env, Error, Result};

use super::promise_file::PromiseFile;
use super::staged_transfer::StagedTransfer;
use crate::core::Promise;

/// Maximum number of directories with old data. A disk that damages every transfer must not fill up with them.
const KEPT_MAX: usize = 3;

/// Returns the newest promise that can still be read. It may be out of date, so use it only to find the cluster.
#[must_use]
pub fn readable_promise(env: &Env, dir: &Path) -> Option<Promise> {
    PromiseFile::read_any(env, dir).map(|file| file.promise)
}

/// Fails if a member of a cluster has lost a part of its directory. Without its vote, it would take its data for a restored
/// one, and create a second cluster. Without its log, it would vote as if it had never acknowledged those records.
pub(super) fn check_complete(env: &Env, dir: &Path) -> Result<()> {
    let Some(promise) = readable_promise(env, dir) else { return Ok(()) };
    let has_others = promise.configuration.iter().flat_map(|c| c.all_members()).any(|m| m.disk != promise.disk);
    let exists = |name: &str| env.fs.exists(&dir.join(name)).map_err(|e| Error::io("look for", &dir.join(name), e));
    // A node without an identity gets a new disk id anyway. Parts are also missing while a transfer is installed.
    if !has_others || !exists("IDENTITY")? || StagedTransfer::find(env, dir)?.is_some() {
        return Ok(());
    }
    for name in ["PROMISE", "log"] {
        if !exists(name)? {
            return Err(Error::corruption(&dir.join(name), 0, None, "it is missing"));
        }
    }
    Ok(())
}

/// Moves the data to a directory `replaced-*`, and forgets all votes. No driver may use the directory meanwhile.
///
/// # Errors
/// Too much old data is kept already, or the operating system's.
pub fn give_up_disk(env: &Env, dir: &Path) -> Result<()> {
    let names = env.fs.list(dir).map_err(|e| Error::io("list", dir, e))?;
    if names.iter().filter(|name| name.starts_with(REPLACED)).count() >= KEPT_MAX {
        let what =
            format!("its data was replaced {KEPT_MAX} times; check the disk, and delete the directories {REPLACED}*");
        return Err(Error::Directory { path: dir.to_owned(), what });
    }
    StagedTransfer::declare_empty(env, dir)?.install(env, dir)?;
    // Only now: data without a promise looks like a restored directory.
    PromiseFile::default().write(env, dir)
}
