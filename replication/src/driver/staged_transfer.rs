//! The data of a complete transfer, which replaces this node's own.
//!
//! The new data is staged beside the old. Installing it moves the old data out and the new in, in steps that continue
//! after a crash.
//!
//! | the node | restarts | the transfer is installed by |
//! |---|---|---|
//! | was empty, and has received all tables | no | the main loop in `run.rs`, which then opens the store |
//! | has data, or has left tables in a repository, or has crashed meanwhile | yes | [`install_transfer`] at the next start |
//!
//! The server calls [`install_transfer`] before it creates the driver, because the installed data decides which file system the driver
//! needs. `Driver::new` repeats the call, so that no driver can run beside a complete transfer.

use std::path::{Path, PathBuf};

use mainstay_engine::codec::Cursor;
use mainstay_engine::directory::{REPLACED, clear};
use mainstay_engine::fs::{create_dir_synced, write_atomic};
use mainstay_engine::store::{Store, final_if_sync};
use mainstay_engine::{CommitTs, Env, Error, Lsn, Result};

use super::promise_file::PromiseFile;

/// Directory in which a transfer is received.
pub(super) const INCOMING: &str = "incoming";
/// The subdirectory of `incoming` that outlasts an interrupted transfer.
pub(super) const TABLES: &str = "tables";
/// Written when the old data has been moved out.
const CLEARED: &str = "CLEARED";
/// Directory for old data that is deleted.
const OLD: &str = "old";
/// Written last: the transfer is complete. Contains the catch-up LSN, and whether the old data must be kept.
const COMPLETE: &str = "COMPLETE";
/// The files and directories that make up a store.
const PARTS: [&str; 6] = ["IDENTITY", "EVIDENCE", "SCRUB", "log", TABLES, "manifest"];

/// A complete transfer that waits to replace the node's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StagedTransfer {
    /// The LSN that the log must reach before the node can vouch for it. To be stored before [`StagedTransfer::install`].
    pub(super) catch_up_to: Lsn,
    /// Whether the old data must be kept.
    pub(super) keep: bool,
    /// When the transfer was made.
    at: CommitTs,
}

impl StagedTransfer {
    pub(super) const fn new(keep: bool, at: CommitTs) -> Self {
        Self { catch_up_to: Lsn::ZERO, keep, at }
    }

    /// Declares the transfer complete. From now on it replaces the node's data at the next start.
    ///
    /// # Errors
    /// The operating system's. The old data stays in use then.
    pub(super) fn declare_complete(self, env: &Env, dir: &Path) -> Result<()> {
        let bytes = self.encode();
        debug_assert_eq!(
            Self::decode(&bytes).ok(),
            Some(self),
            "the next start would install another transfer than this one"
        );
        write_atomic(&*env.fs, &dir.join(INCOMING), COMPLETE, &bytes).map_err(Error::from)
    }

    /// Declares a transfer without any files complete, so that the old data is kept aside.
    ///
    /// # Errors
    /// As [`StagedTransfer::declare_complete`].
    pub(super) fn declare_empty(env: &Env, dir: &Path) -> Result<Self> {
        discard(env, dir)?;
        create_dir_synced(&*env.fs, &dir.join(INCOMING))?;
        let nothing = Self::new(true, env.clock.wall());
        nothing.declare_complete(env, dir).map(|()| nothing)
    }

    fn encode(self) -> Vec<u8> {
        let mut out = self.catch_up_to.0.to_le_bytes().to_vec();
        out.push(self.keep.into());
        out.extend(self.at.0.to_le_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Result<Self> {
        let mut c = Cursor::new(bytes);
        Ok(Self { catch_up_to: Lsn(c.u64()?), keep: c.u8()? == 1, at: CommitTs(c.u64()?) })
    }

    /// Looks for a complete transfer.
    ///
    /// # Errors
    /// The operating system's.
    pub(super) fn find(env: &Env, dir: &Path) -> Result<Option<Self>> {
        let path = dir.join(INCOMING).join(COMPLETE);
        let bytes = match mainstay_engine::fs::read_file(&*env.fs, &path, 64) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(Error::io("read", &path, e)),
        };
        Self::decode(&bytes).map(Some)
    }

    /// Replaces the node's data with the new data. After a crash it continues where it stopped.
    ///
    /// # Errors
    /// The operating system's; `Stopped` after a failed sync, which ends the process.
    pub(super) fn install(self, env: &Env, dir: &Path) -> Result<()> {
        self.move_in(env, dir).map_err(|e| final_if_sync(env, e))
    }

    fn move_in(self, env: &Env, dir: &Path) -> Result<()> {
        let incoming = &dir.join(INCOMING);
        let keep = self.keep;
        let old = dir.join(if keep { format!("{REPLACED}{}", self.at.0) } else { OLD.to_owned() });
        let exists = |path: &Path| env.fs.exists(path).map_err(|e| Error::io("look for", path, e));
        let rename = |from: &Path, to: &Path| env.fs.rename(from, to).map_err(|e| Error::io("move", from, e));
        let sync = |dir: &Path| env.fs.sync_dir(dir).map_err(|e| Error::failed_sync(dir, e));
        // The marker says that all old parts were moved out. From then on what is there is new.
        let is_cleared = incoming.join(CLEARED);
        if !exists(&is_cleared)? {
            for part in PARTS {
                let current = dir.join(part);
                if exists(&current)? {
                    env.fs.create_dir_all(&old).map_err(|e| Error::io("create", &old, e))?;
                    // Otherwise a power failure could undo this, but not the next step.
                    sync(dir)?;
                    rename(&current, &old.join(part))?;
                    sync(&old)?;
                }
            }
            sync(dir)?;
            write_atomic(&*env.fs, incoming, CLEARED, b"").map_err(Error::from)?;
        }
        for part in PARTS {
            let new = incoming.join(part);
            if exists(&new)? {
                rename(&new, &dir.join(part))?;
                sync(dir)?;
            }
        }
        // Remove this marker first. If the other one disappeared before it, the next start would move the new data out.
        let marker = incoming.join(COMPLETE);
        env.fs.remove_file(&marker).map_err(|e| Error::io("remove", &marker, e))?;
        sync(incoming)?;
        if keep {
            tracing::warn!(to = %old.display(), "the old data may contain records that exist nowhere else; it is kept");
        }
        clean(env, dir)
    }
}

/// Puts a complete transfer in the place of the data in `dir`, if there is one. [`Driver::new`](super::Driver::new) does that, too.
/// Returns true if old data may have been deleted, and false if there was no transfer, or the old data is kept aside.
///
/// # Errors
/// A damaged promise, or the operating system's.
pub fn install_transfer(env: &Env, dir: &Path) -> Result<bool> {
    let Some(transfer) = StagedTransfer::find(env, dir)? else { return Ok(false) };
    // The new log can be shorter than the old one. The promise says so before the old log is gone, or the node would vouch for
    // records that it no longer has (R4).
    let mut file = PromiseFile::read(env, dir)?.unwrap_or_default();
    file.promise.catch_up_to = file.promise.catch_up_to.max(transfer.catch_up_to);
    file.write(env, dir)?;
    transfer.install(env, dir)?;
    Ok(!transfer.keep)
}

/// Removes what an interrupted transfer, or its installation, left. Tables that were not installed stay for the next transfer.
///
/// # Errors
/// The operating system's.
pub(super) fn clean(env: &Env, dir: &Path) -> Result<()> {
    let incoming = dir.join(INCOMING);
    if !env.fs.exists(&incoming.join(TABLES)).map_err(|e| Error::io("look for", &incoming, e))? {
        return discard(env, dir);
    }
    for name in env.fs.list(&incoming).map_err(|e| Error::io("list", &incoming, e))? {
        let path = incoming.join(&name);
        if name != TABLES {
            let removed = env.fs.remove_dir_all(&path).or_else(|_| env.fs.remove_file(&path));
            removed.map_err(|e| Error::io("remove", &path, e))?;
        }
    }
    clear(env, &dir.join(OLD))
}

/// Removes what a transfer has left, like [`clean`], but also its tables.
///
/// # Errors
/// The operating system's.
pub(super) fn discard(env: &Env, dir: &Path) -> Result<()> {
    clear(env, &dir.join(INCOMING))?;
    clear(env, &dir.join(OLD))
}

/// Old data of this node that was kept when a transfer replaced it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptData {
    /// The directory with the data.
    pub dir: PathBuf,
    /// When it was replaced.
    pub at: CommitTs,
}

/// Returns the directories with old data that was kept when a transfer replaced it, and when that was.
///
/// # Errors
/// The operating system's.
pub fn kept_data(store: &Store) -> Result<Vec<KeptData>> {
    let dir = store.dir();
    let names = store.env().fs.list(dir).map_err(|e| Error::io("list", dir, e))?;
    let mut kept = Vec::new();
    for name in names {
        if let Some(Ok(time)) = name.strip_prefix(REPLACED).map(str::parse) {
            kept.push(KeptData { dir: dir.join(&name), at: CommitTs(time) });
        }
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mainstay_engine::clock::SimClock;
    use mainstay_engine::fs::read_file;
    use mainstay_engine::fs::sim::{FaultKind, SimFs};

    use super::*;

    const DIR: &str = "/data";

    fn env(fs: &Arc<SimFs>) -> Env {
        Env::sim(Arc::clone(fs), SimClock::new(CommitTs(1)), 1).0
    }

    /// What a node does with its directory when it starts.
    fn start(env: &Env) -> Result<()> {
        if let Some(transfer) = StagedTransfer::find(env, Path::new(DIR))? {
            transfer.install(env, Path::new(DIR))?;
        }
        clean(env, Path::new(DIR))
    }

    /// A disk with old data, and with a complete transfer that takes its place.
    fn disk(seed: u64, keep: bool) -> Arc<SimFs> {
        let fs = SimFs::new(seed);
        let incoming = Path::new(DIR).join(INCOMING);
        for (dir, content) in [(Path::new(DIR), b"old"), (&incoming, b"new")] {
            for part in PARTS {
                fs.prepare_dir(&dir.join(part)).unwrap();
                write_atomic(&*fs, &dir.join(part), "file", content).unwrap();
            }
        }
        StagedTransfer::new(keep, CommitTs(7)).declare_complete(&env(&fs), Path::new(DIR)).unwrap();
        fs
    }

    /// Ends the process, or cuts the power, at every access to the disk and after the last one.
    #[test]
    fn a_transfer_takes_the_place_of_the_old_data_although_the_node_is_killed() {
        for (keep, seed) in (0..20).flat_map(|seed| [(false, seed), (true, seed)]) {
            for step in 1.. {
                let fs = disk(1000 * seed + step, keep);
                fs.fail_at_io(fs.io_count() + step, FaultKind::CrashBefore);
                let is_done = start(&env(&fs)).is_ok();
                if step % 2 == 0 && !is_done {
                    fs.kill();
                } else {
                    fs.crash();
                }
                fs.clear_faults();
                let what = format!("keep {keep}, seed {seed}, step {step}");
                start(&env(&fs)).unwrap_or_else(|e| panic!("{what}: {e}"));
                let read = |path: &Path| read_file(&*fs, &path.join("file"), 10).ok();
                for part in PARTS {
                    assert_eq!(read(&Path::new(DIR).join(part)).as_deref(), Some(&b"new"[..]), "{what}: {part}");
                    let kept = read(&Path::new(DIR).join("replaced-7").join(part));
                    assert_eq!(kept.as_deref(), keep.then_some(&b"old"[..]), "{what}: {part}");
                }
                if is_done {
                    assert!(step > 20);
                    break;
                }
            }
        }
    }
}
