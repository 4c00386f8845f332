//! Verifies the tables of a data directory.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use super::{Finding, read_state};
use crate::error::{Error, Result};
use crate::fs::Fs;
use crate::table::verify::TableCheck;
use crate::table::{TableFile, parse_table_name, table_name};

/// Size of reads in bytes.
const STEP_BYTES: u64 = 1 << 20;

/// The result of [`check_tables`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TablesCheck {
    /// Number of verified tables.
    pub tables: u64,
    /// Size of the verified tables in bytes.
    pub bytes: u64,
    /// Number of tables that a running process removed meanwhile.
    pub vanished: u64,
    /// Number of table files that the manifest does not name. The next start removes them.
    pub unnamed: u64,
    /// The damage that was found.
    pub findings: Vec<Finding>,
}

/// The result of checking one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedTable {
    /// Size of the file.
    pub bytes: u64,
    /// All damage that was found.
    pub findings: Vec<Finding>,
}

/// Verifies a whole table file. Returns its size and the findings. With `expected`, also verifies that it is this
/// table.
///
/// # Errors
/// `Io` if the file does not exist or cannot be read.
pub fn check_table(fs: &Arc<dyn Fs>, path: &Path, expected: Option<&TableFile>) -> Result<CheckedTable> {
    // `TableCheck` reports a missing file as damage, but here the caller decides whether it is.
    let file = fs.open(path, crate::fs::OpenMode::Read).map_err(|e| Error::io("open", path, e))?;
    let bytes = file.len().map_err(|e| Error::io("measure", path, e))?;
    drop(file);
    let mut check = match TableCheck::open(fs, path) {
        Ok(check) => check,
        Err(e) => return Ok(CheckedTable { bytes, findings: vec![Finding::of(e, 0)?] }),
    };
    while check.step(STEP_BYTES).is_some() {}
    Ok(CheckedTable { bytes, findings: check.findings(path, expected)? })
}

/// Verifies all tables in the manifest of `dir`. If the manifest cannot be read, verifies all files in `dir/tables`.
///
/// # Errors
/// `Io` if a file cannot be read. A missing table is a finding.
pub fn check_tables(fs: &Arc<dyn Fs>, dir: &Path) -> Result<TablesCheck> {
    let mut out = TablesCheck::default();
    let tables_dir = dir.join("tables");
    let names = fs.list(&tables_dir).map_err(|e| Error::io("list", &tables_dir, e))?;
    let present: Vec<u128> = names.iter().filter_map(|n| parse_table_name(n)).collect();
    let named = named(fs, dir, &mut out.findings)?;
    let unexpected: Vec<u128> = match &named {
        Some(named) => {
            out.unnamed = present.iter().filter(|id| !named.iter().any(|f| f.id == **id)).count() as u64;
            Vec::new()
        }
        None => present,
    };
    let wanted = named.unwrap_or_default().into_iter().map(|f| (f.id, Some(f)));
    for (id, expected) in wanted.chain(unexpected.into_iter().map(|id| (id, None))) {
        let path = tables_dir.join(table_name(id));
        match check_table(fs, &path, expected.as_ref()) {
            Ok(CheckedTable { bytes, findings }) => {
                out.tables += 1;
                out.bytes += bytes;
                out.findings.extend(findings);
            }
            Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {
                if still_named(fs, dir, id)? {
                    let what = "the table file is missing".to_owned();
                    out.findings.push(Finding { path, offset: 0, lsn: None, what });
                } else {
                    out.vanished += 1;
                }
            }
            Err(e) => return Err(e),
        }
    }
    Ok(out)
}

/// Returns the tables in the manifest, or `None` if it cannot be read, which is added to the findings.
fn named(fs: &Arc<dyn Fs>, dir: &Path, findings: &mut Vec<Finding>) -> Result<Option<Vec<TableFile>>> {
    let view = match read_state(fs, dir) {
        Ok(view) => view,
        Err(e) => {
            findings.push(Finding::of(e, 0)?);
            return Ok(None);
        }
    };
    match view.finding {
        Some(finding) => {
            findings.push(finding);
            Ok(None)
        }
        None => Ok(Some(view.state.tables.iter().map(|t| t.file).collect())),
    }
}

/// Returns whether the manifest still names the table.
pub(super) fn still_named(fs: &Arc<dyn Fs>, dir: &Path, id: u128) -> Result<bool> {
    Ok(read_state(fs, dir)?.state.tables.iter().any(|t| t.file.id == id))
}
