//! A directory for restored data that a command needs only while it runs. That data is not encrypted.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use mainstay_engine::Env;

use crate::output;

/// A new directory that only this user can read. It is removed on drop, so also after an interruption.
#[derive(Debug)]
pub(crate) struct PrivateDirectory(PathBuf);

impl PrivateDirectory {
    /// Creates a directory whose name has the prefix and a random number.
    pub(crate) fn create(parent: &Path, prefix: &str) -> anyhow::Result<Self> {
        let path = parent.join(format!("{prefix}{:016x}", Env::real().rng.next_u64()));
        let created = std::fs::DirBuilder::new().mode(0o700).create(&path);
        created.with_context(|| format!("cannot write to {}", parent.display()))?;
        Ok(Self(path))
    }

    /// Creates a directory for restored keys among the temporary files.
    pub(crate) fn temporary() -> anyhow::Result<Self> {
        Self::create(&std::env::temp_dir(), "mainstay-restore-")
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for PrivateDirectory {
    fn drop(&mut self) {
        // After an interruption, a thread may still add a file.
        let remove = || Env::real().fs.remove_dir_all(&self.0);
        if let Err(e) = remove().or_else(|_| remove()) {
            output::eprint(format!("warning: cannot remove {}: {e}", self.0.display()));
        }
    }
}
