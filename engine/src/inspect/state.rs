//! Reads and verifies identity, evidence and manifest of a data directory.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use super::tables::still_named;
use super::{Finding, ManifestView, current_manifest, read_manifest};
use crate::error::{Error, Result};
use crate::fs::{Fs, OpenMode};
use crate::store::{Identity, KnownWatermarks, read_evidence};
use crate::table::table_name;

/// Maximum number of attempts to read a manifest that a running process replaces.
const TRIES: u32 = 10;

/// The content of `IDENTITY` and `EVIDENCE`. A checkpoint has neither.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StateFiles {
    /// The cluster and timeline of the data.
    pub identity: Option<Identity>,
    /// Known durable and committed LSN.
    pub evidence: Option<KnownWatermarks>,
    /// The damage that was found.
    pub findings: Vec<Finding>,
}

/// Reads `IDENTITY` and `EVIDENCE` of a data directory.
///
/// # Errors
/// `Io` if a file exists but cannot be read.
pub fn state_files(fs: &Arc<dyn Fs>, dir: &Path) -> Result<StateFiles> {
    let mut out = StateFiles::default();
    match Identity::read_from(&**fs, dir) {
        Ok(found) => out.identity = found,
        Err(e @ Error::Io { .. }) => return Err(e),
        Err(e) => {
            let path = dir.join("IDENTITY");
            out.findings.push(Finding { path, ..Finding::of(e, 0)? });
        }
    }
    match read_evidence(&**fs, dir) {
        Ok(evidence) => out.evidence = evidence,
        Err(e) => out.findings.push(Finding::of(e, 0)?),
    }
    Ok(out)
}

/// Reads the current manifest of a data directory or checkpoint. Damage is part of the result and not an error.
///
/// # Errors
/// `Directory` if there is none, `Corruption` if `CURRENT` is invalid, `Format`, `Io`.
pub fn read_state(fs: &Arc<dyn Fs>, dir: &Path) -> Result<ManifestView> {
    let manifest_dir = dir.join("manifest");
    let mut path = current_manifest(fs, &manifest_dir)?;
    for _ in 0..TRIES {
        let read = read_manifest(fs, &path, |_| ());
        let now = current_manifest(fs, &manifest_dir)?;
        // Otherwise the manifest was replaced meanwhile, and this one may have been removed.
        if now == path {
            return read;
        }
        path = now;
    }
    read_manifest(fs, &path, |_| ())
}

/// The result of [`check_manifest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManifestCheck {
    /// Number of complete edits.
    pub edits: u64,
    /// Number of tables.
    pub tables: u64,
    /// Offset of an incomplete last edit.
    pub torn: Option<u64>,
    /// Damage, missing tables, and tables with a wrong length.
    pub findings: Vec<Finding>,
}

/// Verifies `CURRENT` and the manifest, and that each table exists and has the right length.
///
/// # Errors
/// `Directory` if there is no manifest, `Io`.
pub fn check_manifest(fs: &Arc<dyn Fs>, dir: &Path) -> Result<ManifestCheck> {
    let mut out = ManifestCheck { edits: 0, tables: 0, torn: None, findings: Vec::new() };
    let view = match read_state(fs, dir) {
        Ok(view) => view,
        Err(e @ Error::Directory { .. }) => return Err(e),
        Err(e) => {
            out.findings.push(Finding::of(e, 0)?);
            return Ok(out);
        }
    };
    out.edits = view.edits;
    out.tables = view.state.tables.len() as u64;
    out.torn = view.torn;
    if let Some(finding) = view.finding {
        out.findings.push(finding);
        return Ok(out);
    }
    for table in &view.state.tables {
        let path = dir.join("tables").join(table_name(table.file.id));
        let what = match fs.open(&path, OpenMode::Read).and_then(|f| f.len()) {
            Ok(bytes) if bytes == table.file.bytes => continue,
            Ok(bytes) => format!("the file has {bytes} bytes, but the manifest says {}", table.file.bytes),
            Err(e) if e.kind() == ErrorKind::NotFound && !still_named(fs, dir, table.file.id)? => continue,
            Err(e) if e.kind() == ErrorKind::NotFound => "the table file is missing".to_owned(),
            Err(e) => return Err(Error::io("open", &path, e)),
        };
        out.findings.push(Finding { path, offset: 0, lsn: None, what });
    }
    Ok(out)
}
