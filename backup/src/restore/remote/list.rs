//! The file `tables/REMOTE`: the tables of a data directory that are still in a repository.
//!
//! A table in this list is local as soon as its own file exists, so the list never changes. It is removed when all tables
//! are local.

use std::path::Path;

use data_encoding::HEXLOWER;
use mainstay_engine::fs::{Fs, read_file, write_atomic};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::repository::documents::TableRef;
use crate::repository::spelling::{TextForm, text};

/// Name of the file in the directory of the tables.
pub(super) const NAME: &str = mainstay_engine::directory::REMOTE;
const FORMAT: u32 = 1;
/// Maximum size in bytes. A table takes about 1 KiB.
const BYTES_MAX: u64 = 1 << 30;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RemoteTableList {
    format: u32,
    /// URL of the repository, with its options.
    pub(super) repository: String,
    /// The restore point that keeps the tables in the repository.
    pub(super) restore_point: String,
    pub(super) tables: Vec<RemoteTableEntry>,
}

/// A table in a repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RemoteTableEntry {
    pub(super) table: TableRef,
    /// The last bytes of the table: what the engine reads when it opens it. So a node can start without the repository.
    #[serde(with = "text")]
    pub(super) end: TableEnd,
}

/// The last bytes of a table. Documents contain them as hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TableEnd(pub(super) Vec<u8>);

impl TextForm for TableEnd {
    fn to_text(&self) -> String {
        HEXLOWER.encode(&self.0)
    }

    fn from_text(text: &str) -> Option<Self> {
        HEXLOWER.decode(text.as_bytes()).ok().map(Self)
    }
}

impl RemoteTableList {
    pub(super) const fn new(repository: String, restore_point: String, tables: Vec<RemoteTableEntry>) -> Self {
        Self { format: FORMAT, repository, restore_point, tables }
    }

    pub(super) fn write(&self, fs: &dyn Fs, dir: &Path) -> Result<()> {
        let path = dir.join(NAME);
        let bytes = serde_json::to_vec_pretty(self).map_err(|e| Error::damaged(path.display(), e))?;
        Ok(write_atomic(fs, dir, NAME, &bytes)?)
    }

    /// Reads the list. Returns `None` if all tables are local.
    pub(super) fn read(fs: &dyn Fs, dir: &Path) -> Result<Option<Self>> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let path = dir.join(NAME);
        let bytes = match read_file(fs, &path, BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(Error::io("read", &path)(e)),
        };
        let damaged = |e| Error::damaged(path.display(), e);
        let Head { format } = serde_json::from_slice(&bytes).map_err(damaged)?;
        if format > FORMAT {
            return Err(Error::NewerFormat { object: path.display().to_string(), found: format, known: FORMAT });
        }
        serde_json::from_slice(&bytes).map(Some).map_err(damaged)
    }
}

#[cfg(test)]
mod tests {
    use mainstay_engine::Env;

    use super::*;
    use crate::names::ContentHash;
    use crate::repository::documents::TableId;

    #[test]
    fn a_list_is_read_as_it_was_written() {
        let dir = tempfile::tempdir().unwrap();
        let fs = Env::real().fs;
        assert_eq!(RemoteTableList::read(&*fs, dir.path()).unwrap(), None);
        let table = TableRef { id: TableId(1), bytes: 2, blake3: ContentHash([3; 32]), entries: 4 };
        let tables = vec![RemoteTableEntry { table, end: TableEnd(vec![0, 0xa5, 0xff]) }];
        let list = RemoteTableList::new("s3://b/p?region=x".into(), "instant-1".into(), tables);
        list.write(&*fs, dir.path()).unwrap();
        assert_eq!(RemoteTableList::read(&*fs, dir.path()).unwrap(), Some(list));
        for (text, says) in [("{\"format\": 2}", "format 2"), ("{\"format\": 1}", "damaged"), ("", "damaged")] {
            write_atomic(&*fs, dir.path(), NAME, text.as_bytes()).unwrap();
            let error = RemoteTableList::read(&*fs, dir.path()).unwrap_err().to_string();
            assert!(error.contains(says), "{error}");
        }
    }
}
