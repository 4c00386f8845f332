//! Reads the table files of a checkpoint as they are, to send them to another node or to a repository.
//!
//! A copy that is read to its end has the hash from the manifest. The tree that made the checkpoint learns of any damage.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Tree, tables_dir};
use crate::error::{Error, Result};
use crate::fs::{File, Fs, OpenMode, read_exact_at};
use crate::suspects::SuspectFiles;
use crate::table::{TableFile, table_name};

/// The table files of a checkpoint.
#[derive(Clone, Debug)]
pub struct CheckpointFiles {
    links: PathBuf,
    /// The directory of the same files in the tree. Errors name these, because the links are removed soon.
    originals: PathBuf,
    suspects: SuspectFiles,
}

impl Tree {
    /// Returns the files of the checkpoint that [`Tree::checkpoint`] has created in `dir`.
    #[must_use]
    pub fn checkpoint_files(&self, dir: &Path) -> CheckpointFiles {
        CheckpointFiles { links: tables_dir(dir), originals: self.tables_dir.clone(), suspects: self.suspects.clone() }
    }
}

impl CheckpointFiles {
    /// Returns the files of a checkpoint in `dir` whose tree is not open. Only the caller learns of their damage.
    #[must_use]
    pub fn detached(dir: &Path) -> Self {
        Self { links: tables_dir(dir), originals: tables_dir(dir), suspects: SuspectFiles::default() }
    }

    /// Opens a table to read it from its start.
    ///
    /// # Errors
    /// `TooManyFiles`, `Io`.
    pub fn open(&self, fs: &dyn Fs, table: &TableFile) -> Result<TableCopy> {
        let name = table_name(table.id);
        let link = self.links.join(&name);
        let path = self.originals.join(&name);
        let file = fs.open(&link, OpenMode::Read).map_err(|e| self.suspects.report(Error::io("open", &path, e)))?;
        let suspects = self.suspects.clone();
        Ok(TableCopy { file, path, table: *table, offset: 0, hash: blake3::Hasher::new(), suspects })
    }
}

/// A table that is being read for a copy.
#[derive(Debug)]
pub struct TableCopy {
    file: Arc<dyn File>,
    path: PathBuf,
    table: TableFile,
    offset: u64,
    hash: blake3::Hasher,
    suspects: SuspectFiles,
}

impl TableCopy {
    /// Returns the number of bytes that are not read yet.
    #[must_use]
    pub const fn left(&self) -> u64 {
        self.table.bytes - self.offset
    }

    /// Returns the next bytes, at most `bytes_max`. The last ones of a damaged table are never returned.
    ///
    /// # Errors
    /// `Corruption` if the file does not have its hash, `Io`.
    pub fn read(&mut self, bytes_max: usize) -> Result<Vec<u8>> {
        let mut part = vec![0; usize::try_from(self.left()).map_or(bytes_max, |left| left.min(bytes_max))];
        let read = read_exact_at(&*self.file, &mut part, self.offset);
        read.map_err(|e| self.suspects.report(Error::io("read", &self.path, e)))?;
        self.hash.update(&part);
        self.offset += part.len() as u64;
        if self.left() == 0 && self.hash.finalize() != self.table.blake3 {
            let what = "its hash differs from the hash in the checkpoint";
            return Err(self.suspects.report(Error::corruption(&self.path, 0, None, what)));
        }
        Ok(part)
    }
}
