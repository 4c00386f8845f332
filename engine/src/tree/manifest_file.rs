//! Reads and writes the manifest files: `manifest/{n:016x}.manifest`, and `manifest/CURRENT` with the name of the valid
//! one.
//!
//! A new manifest file and its directory are synced before `CURRENT` is replaced, and the directory is synced again
//! afterwards \[I3\]. `manifest` has the format.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::fs::{File, Fs, NotReplaced, OpenMode, read_file, write_atomic};
use crate::lsn::Chain;

use super::manifest::{Edit, MANIFEST_BYTES_MAX, ManifestState, put_edit, put_header, replay};
use super::stop::StopState;

const CURRENT: &str = "CURRENT";
const CURRENT_TMP: &str = "CURRENT.tmp";

pub(super) fn manifest_name(number: u64) -> String {
    format!("{number:016x}.manifest")
}

pub(super) fn parse_manifest_name(name: &str) -> Option<u64> {
    let number = u64::from_str_radix(name.strip_suffix(".manifest")?, 16).ok()?;
    (manifest_name(number) == name).then_some(number)
}

/// Returns whether `dir` contains a valid manifest.
pub(crate) fn exists(fs: &dyn Fs, dir: &Path) -> Result<bool> {
    let path = dir.join(CURRENT);
    fs.exists(&path).map_err(|e| Error::io("look for", &path, e))
}

#[derive(Debug)]
pub(crate) struct Manifest {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    number: u64,
    file: Arc<dyn File>,
    len: u64,
    state_bytes: u64,
    chain: Chain,
    state: ManifestState,
    /// Size above which the next edit starts a new file: [`Options::manifest_bytes`](crate::Options::manifest_bytes).
    rotate_bytes: u64,
    /// The content that [`Manifest::open`] read. It may not be durable yet, see [`Manifest::settle`].
    unsynced: Option<Vec<u8>>,
    /// Whether the file ended in an incomplete edit when it was opened.
    incomplete: bool,
}

impl Manifest {
    /// Creates the manifest of a new tree in an existing directory.
    pub(crate) fn create(fs: &Arc<dyn Fs>, dir: &Path, state: ManifestState, stop: &StopState) -> Result<Self> {
        write_file(fs, dir, 1, state, stop)
    }

    /// Reads the manifest that `CURRENT` names, without changing anything. See [`Manifest::settle`].
    pub(crate) fn open(fs: &Arc<dyn Fs>, dir: &Path) -> Result<Self> {
        let number = read_current(fs, dir)?;
        let path = dir.join(manifest_name(number));
        let mut bytes = read_file(&**fs, &path, MANIFEST_BYTES_MAX).map_err(|e| match e.kind() {
            std::io::ErrorKind::NotFound => {
                Error::corruption(&path, 0, None, "the manifest named by CURRENT is missing")
            }
            std::io::ErrorKind::InvalidData => Error::corruption(&path, 0, None, "the manifest is too large"),
            _ => Error::io("read", &path, e),
        })?;
        let r = replay(&path, &bytes)?;
        // Open the file for reading only, because the disk may be read-only. `settle` opens it for writing.
        let file = fs.open(&path, OpenMode::Read).map_err(|e| Error::io("open", &path, e))?;
        let incomplete = r.len < bytes.len() as u64;
        bytes.truncate(usize::try_from(r.len).unwrap_or(usize::MAX));
        Ok(Self {
            fs: Arc::clone(fs),
            dir: dir.to_owned(),
            number,
            file,
            len: r.len,
            state_bytes: r.state_bytes,
            chain: r.chain,
            state: r.state,
            rotate_bytes: MANIFEST_BYTES_MAX,
            unsynced: Some(bytes),
            incomplete,
        })
    }

    pub(crate) const fn set_rotate_bytes(&mut self, bytes: u64) {
        self.rotate_bytes = bytes;
    }

    /// Writes and syncs what [`Manifest::open`] read, and removes an incomplete last edit. The last process may have
    /// ended before its sync, and the tree must not release any log because of edits that are not durable.
    pub(crate) fn settle(&mut self, stop: &StopState) -> Result<()> {
        let Some(bytes) = self.unsynced.take() else { return Ok(()) };
        let path = self.dir.join(manifest_name(self.number));
        self.file = self.fs.open(&path, OpenMode::Write).map_err(|e| Error::io("open", &path, e))?;
        if self.file.len().map_err(|e| Error::io("measure", &path, e))? > self.len {
            self.file.set_len(self.len).map_err(|e| Error::io("cut", &path, e))?;
        }
        self.file.write_all_at(&bytes, 0).map_err(|e| Error::io("write", &path, e))?;
        self.file.sync_data().map_err(|e| stop.fatal("sync", &path, &e))?;
        // If the last process ended with a failed directory sync, only the page cache knows that `CURRENT` names this
        // file, and syncing the directory again would not help. So replace `CURRENT` once more.
        let name = format!("{}\n", manifest_name(self.number));
        match write_atomic(&*self.fs, &self.dir, CURRENT, name.as_bytes()) {
            Ok(()) => Ok(()),
            Err(NotReplaced::Sync { path, source }) => Err(stop.fatal("sync", &path, &source)),
            Err(e) => match Error::from(e) {
                // A store must open on a full disk too.
                e if e.is_shortage() => self.fs.sync_dir(&self.dir).map_err(|e| stop.fatal("sync", &self.dir, &e)),
                e => Err(e),
            },
        }
    }

    /// Adds a hint to an error that an incomplete last edit of the manifest can explain. Files and log records are only
    /// released after an edit is durable. So if something is missing, the edit was damaged later and not by a crash.
    pub(crate) fn explain(&self, e: Error) -> Error {
        let at = self.len;
        let manifest = self.dir.join(manifest_name(self.number));
        let blamed = |what: String| {
            let manifest = manifest.display();
            format!(
                "{what}; the manifest's last edit, at offset {at} of {manifest}, is incomplete, and damage there may be the cause"
            )
        };
        match e {
            Error::Corruption { path, offset, lsn, what } if self.incomplete => {
                Error::Corruption { path, offset, lsn, what: blamed(what) }
            }
            Error::Directory { path, what } if self.incomplete => Error::Directory { path, what: blamed(what) },
            e => e,
        }
    }

    pub(crate) const fn state(&self) -> &ManifestState {
        &self.state
    }

    /// Appends an edit and makes it durable. After `DiskFull` the manifest is unchanged and the caller can try again.
    /// Any other error stops the tree.
    pub(crate) fn append(&mut self, edit: &Edit, stop: &StopState) -> Result<()> {
        stop.check()?;
        let mut state = self.state.clone();
        state.apply(edit)?;
        if self.len > self.rotate_bytes.max(4 * self.state_bytes).min(MANIFEST_BYTES_MAX / 2) {
            let old = self.dir.join(manifest_name(self.number));
            let rotate_bytes = self.rotate_bytes;
            *self = write_file(&self.fs, &self.dir, self.number + 1, state, stop)?;
            self.rotate_bytes = rotate_bytes;
            // If this fails, the next open removes the file.
            let _ = self.fs.remove_file(&old);
            return Ok(());
        }
        let mut bytes = Vec::new();
        let chain = put_edit(&mut bytes, self.chain, edit);
        let path = self.dir.join(manifest_name(self.number));
        if let Err(e) = self.file.write_all_at(&bytes, self.len) {
            return Err(self.undo(&path, e, stop));
        }
        self.file.sync_data().map_err(|e| stop.fatal("sync", &path, &e))?;
        self.len += bytes.len() as u64;
        self.chain = chain;
        self.state = state;
        Ok(())
    }

    /// Removes a partially written edit. This must be durable before the caller removes the tables that the edit names.
    /// Otherwise a crash could leave an edit that names missing files.
    fn undo(&self, path: &Path, e: std::io::Error, stop: &StopState) -> Error {
        let full = Error::io("write", path, e);
        match full {
            Error::DiskFull { .. } => match self.file.set_len(self.len).and_then(|()| self.file.sync_data()) {
                Ok(()) => full,
                Err(e) => stop.fatal("cut", path, &e),
            },
            Error::Io { source, .. } => stop.fatal("write", path, &source),
            other => other,
        }
    }

    pub(crate) fn remove_others(&self) -> Result<()> {
        let names = self.fs.list(&self.dir).map_err(|e| Error::io("list", &self.dir, e))?;
        for name in names {
            let other = parse_manifest_name(&name).is_some_and(|n| n != self.number);
            if other || name == CURRENT_TMP {
                let path = self.dir.join(&name);
                self.fs.remove_file(&path).map_err(|e| Error::io("remove", &path, e))?;
            }
        }
        Ok(())
    }
}

/// Returns the number of the manifest that `CURRENT` names.
pub(super) fn read_current(fs: &Arc<dyn Fs>, dir: &Path) -> Result<u64> {
    let path = dir.join(CURRENT);
    let bytes = read_file(&**fs, &path, 64).map_err(|e| match e.kind() {
        std::io::ErrorKind::NotFound => {
            Error::Directory { path: dir.to_owned(), what: "contains no tree; create one or restore a backup".into() }
        }
        std::io::ErrorKind::InvalidData => Error::corruption(&path, 0, None, "CURRENT does not name a manifest"),
        _ => Error::io("read", &path, e),
    })?;
    let name = std::str::from_utf8(&bytes).ok().and_then(|s| s.strip_suffix('\n'));
    let number = name.and_then(parse_manifest_name);
    number.ok_or_else(|| Error::corruption(&path, 0, None, "CURRENT does not name a manifest"))
}

/// The content of a new manifest file, and the chain hash at its end.
pub(crate) struct EncodedState {
    pub(crate) bytes: Vec<u8>,
    pub(crate) chain: Chain,
}

pub(crate) fn encode_state(state: &ManifestState) -> EncodedState {
    let mut bytes = Vec::new();
    put_header(&mut bytes);
    let chain = put_edit(&mut bytes, Chain::default(), &state.whole_edit());
    EncodedState { bytes, chain }
}

/// Writes a new manifest file and makes it the current one.
fn write_file(fs: &Arc<dyn Fs>, dir: &Path, number: u64, state: ManifestState, stop: &StopState) -> Result<Manifest> {
    let EncodedState { bytes, chain } = encode_state(&state);
    let name = manifest_name(number);
    let path = dir.join(&name);
    let file = put_file(fs, &path, &bytes, stop)?;
    fs.sync_dir(dir).map_err(|e| stop.fatal("sync", dir, &e))?;
    let tmp = dir.join(CURRENT_TMP);
    if let Err(e) = put_file(fs, &tmp, format!("{name}\n").as_bytes(), stop) {
        let _ = fs.remove_file(&path);
        return Err(e);
    }
    let current = dir.join(CURRENT);
    if let Err(e) = fs.rename(&tmp, &current) {
        return Err(match Error::io("rename", &tmp, e) {
            // A failed rename changes nothing.
            full @ Error::DiskFull { .. } => {
                let _ = fs.remove_file(&tmp).and_then(|()| fs.remove_file(&path));
                full
            }
            Error::Io { source, .. } => stop.fatal("rename", &tmp, &source),
            other => other,
        });
    }
    // If this sync fails, either manifest may be the current one after a crash, so the tree must stop.
    fs.sync_dir(dir).map_err(|e| stop.fatal("sync", dir, &e))?;
    let len = bytes.len() as u64;
    let fs = Arc::clone(fs);
    let dir = dir.to_owned();
    Ok(Manifest {
        fs,
        dir,
        number,
        file,
        len,
        state_bytes: len,
        chain,
        state,
        rotate_bytes: MANIFEST_BYTES_MAX,
        unsynced: None,
        incomplete: false,
    })
}

/// Writes and syncs a new file. Replaces a file that remained after a crash, and leaves none after a failed write.
fn put_file(fs: &Arc<dyn Fs>, path: &Path, bytes: &[u8], stop: &StopState) -> Result<Arc<dyn File>> {
    if fs.exists(path).map_err(|e| Error::io("look for", path, e))? {
        fs.remove_file(path).map_err(|e| Error::io("remove", path, e))?;
    }
    let file = fs.open(path, OpenMode::CreateNew).map_err(|e| Error::io("create", path, e))?;
    if let Err(e) = file.write_all_at(bytes, 0) {
        let _ = fs.remove_file(path);
        return Err(Error::io("write", path, e));
    }
    file.sync_data().map_err(|e| stop.fatal("sync", path, &e))?;
    Ok(file)
}
