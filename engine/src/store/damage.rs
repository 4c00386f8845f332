//! What the store does about damage: it checks each file that a reader has reported, and remembers the damaged ones.
//!
//! The file `DAMAGED` has a line for each of them: the ID of a table, or the name of a log segment. It only says where
//! the next start must look, so its own loss or damage does no harm.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use super::Store;
use crate::error::{Error, Result};
use crate::exec::Progress;
use crate::finding::Finding;
use crate::fs::{read_file, write_atomic};
use crate::table::{parse_table_name, table_name};

const NAME: &str = "DAMAGED";
const BYTES_MAX: u64 = 1 << 20;

/// The names of the files that `DAMAGED` lists. Locked while that file is written.
#[derive(Debug, Default)]
pub(super) struct SavedDamageList(Mutex<BTreeSet<String>>);

impl Store {
    /// Describes all known damage. Compaction skips damaged tables, and only reads that need a damaged part fail. A
    /// damaged log segment affects readers of old log, and the next start if the segment is still needed for
    /// recovery.
    ///
    /// Damage that a read has met is listed once background work has checked the file. It stays listed, also after a
    /// restart, until the file is repaired or deleted.
    #[must_use]
    pub fn damage(&self) -> Vec<String> {
        self.tree.damage().into_iter().chain(self.damaged_log()).collect()
    }

    /// Checks one file that a reader has reported, and updates `DAMAGED`.
    pub(super) fn damage_step(&self) -> Result<Progress> {
        let suspect = self.tree.suspects().take();
        let progress = if suspect.is_some() { Progress::Worked } else { Progress::Idle };
        if let Some(suspect) = suspect.filter(|s| !self.damaged_names().contains(&s.file_name())) {
            self.confirm(suspect);
        }
        self.forget_gone_findings();
        self.save_damage(Vec::new()).map(|()| progress)
    }

    /// Checks the files that were damaged before the store was opened. This is part of opening, so that the store never
    /// seems intact in between.
    pub(super) fn recall_damage(&self) -> Result<()> {
        let path = self.dir.join(NAME);
        let bytes = match read_file(&*self.env.fs, &path, BYTES_MAX).map_err(|e| Error::io("read", &path, e)) {
            Err(e) if e.is_shortage() => return Err(e),
            read => read.unwrap_or_default(),
        };
        let name = |line: &str| u128::from_str_radix(line, 16).map_or_else(|_| line.to_owned(), table_name);
        let names: BTreeSet<_> = String::from_utf8_lossy(&bytes).lines().map(name).collect();
        for name in &names {
            let what = "it was damaged before the start, and cannot be read now".to_owned();
            self.confirm(Finding { path: name.into(), offset: 0, lsn: None, what });
        }
        *self.saved_damage.0.lock().unwrap_or_else(PoisonError::into_inner) = names;
        Ok(())
    }

    /// Writes `DAMAGED` if it does not list exactly the damaged files and those in `unchecked`. Fails only after a failed
    /// sync \[I3\]. After any other error, such as a full disk, the next call tries again.
    pub(super) fn save_damage(&self, unchecked: Vec<String>) -> Result<()> {
        let mut saved = self.saved_damage.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut names = self.damaged_names();
        names.extend(unchecked);
        if names == *saved {
            return Ok(());
        }
        let line =
            |name: &String| parse_table_name(name).map_or_else(|| format!("{name}\n"), |id| format!("{id:032x}\n"));
        let text: String = names.iter().map(line).collect();
        match write_atomic(&*self.env.fs, &self.dir, NAME, text.as_bytes()).map_err(Error::from) {
            Ok(()) => *saved = names,
            Err(e) if e.is_failed_sync() => return Err(self.final_if_sync(e)),
            Err(_) => {}
        }
        Ok(())
    }

    fn damaged_names(&self) -> BTreeSet<String> {
        let segments = self.log_findings().into_iter().map(|finding| finding.file_name());
        self.tree.damaged_ids().into_iter().map(table_name).chain(segments).collect()
    }
}
