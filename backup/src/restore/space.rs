//! Checks that a restore fits on its disk.

use std::sync::Arc;

use mainstay_tasks::spawn_blocking;

use super::Restore;
use crate::catalog::LogSlice;
use crate::error::{Error, Result};

/// Returns the share of an object's size that belongs to the records in use.
fn used_bytes(slice: &LogSlice) -> u64 {
    let all = slice.name.last.0.saturating_sub(slice.name.first.0) as f64 + 1.0;
    let used = slice.to.0.saturating_sub(slice.from.0) as f64 + 1.0;
    (slice.bytes as f64 * used / all) as u64
}

impl Restore<'_> {
    /// Fails unless the disk has room for the tables that are not there yet, and for the log in `slices`. The log counts with
    /// its compressed size, so the replay can need more.
    pub(super) async fn check_space(&self, slices: &[LogSlice]) -> Result<()> {
        let tables = self.plan.bytes_of(|t| !self.reused.contains(&t.id));
        // The log begins with a whole segment. After an instant restore, the node keeps its reserve while it fetches the tables.
        let engine = &self.options.engine;
        let node =
            engine.segment_bytes.saturating_add(if self.options.instant { engine.disk_reserve_bytes } else { 0 });
        let needed = slices.iter().map(used_bytes).fold(tables.saturating_add(node), u64::saturating_add);
        self.check_free(needed, if self.options.instant { " until all tables are fetched" } else { "" }).await
    }

    pub(super) async fn check_free(&self, needed: u64, when: &str) -> Result<()> {
        let fs = Arc::clone(&self.env.fs);
        let work = self.work.clone();
        // Some file systems do not say how much space is free.
        let free = spawn_blocking(move || fs.free_bytes(&work).ok()).await?;
        let Some(free) = free.filter(|free| *free < needed) else { return Ok(()) };
        let what = format!(
            "needs {} MiB of free space{when}, but its disk has {} MiB; free some space, or choose another disk",
            needed.div_ceil(1 << 20),
            free >> 20
        );
        Err(Error::Directory { path: self.dir.display().to_string(), what })
    }
}
