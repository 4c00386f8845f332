//! The file `COMMITTED`: the last record that the node knew to be committed, so that a restart does not forget it (R37).
//! Votes name that record, which shows a candidate whose disk was rolled back that it must not lead.
//!
//! The file is a hint that is never synced. It can be a moment old, and a damaged or missing one is ignored. Then the node only
//! knows less.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::codec::Cursor;
use mainstay_engine::fs::{OpenMode, read_file};
use mainstay_engine::store::Store;
use mainstay_engine::{Epoch, Lsn};
use mainstay_tasks::{periodic, spawn_blocking};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Driver;
use crate::core::{Event, LogEnd, Timeouts};
use crate::rule::DiskId;

const NAME: &str = "COMMITTED";
const BYTES: u64 = 24;
/// Minimum time between two writes.
const PAUSE: Duration = Timeouts::SITE.heartbeat;

/// Layout: `epoch u64 | LSN u64 | checksum u64`. The checksum is seeded with the disk id, so the file counts only for that disk.
fn encode(end: LogEnd, disk: DiskId) -> Vec<u8> {
    let mut out = [end.epoch.0.to_le_bytes(), end.lsn.0.to_le_bytes()].concat();
    out.extend(xxh3_64_with_seed(&out, disk.0).to_le_bytes());
    out
}

fn decode(bytes: &[u8], disk: DiskId) -> Option<LogEnd> {
    let mut c = Cursor::new(bytes);
    let end = LogEnd { epoch: Epoch(c.u64().ok()?), lsn: Lsn(c.u64().ok()?) };
    (encode(end, disk) == bytes).then_some(end)
}

impl Driver {
    /// Tells the core and the store what was committed before this start. Reads from the disk.
    pub(super) fn recall_commit(self: &Arc<Self>) {
        let bytes = read_file(&*self.env.fs, &self.settings.dir.join(NAME), BYTES).unwrap_or_default();
        let Some(end) = decode(&bytes, self.promise().disk) else { return };
        let _ = self.step(Event::Committed(end));
        if let Some(store) = self.store()
            && store.log().position_at(end.lsn).ok().flatten().is_some_and(|own| own.epoch == end.epoch)
        {
            // If the cluster has lost these records, they are then saved as committed ones [I8].
            store.commit(end.lsn);
        }
    }

    /// Keeps the file `COMMITTED` up to date.
    pub(super) async fn remember_commits(self: Arc<Self>) {
        let mut written = self.inner().core.committed();
        loop {
            let is_current = |store: &&Arc<Store>| store.committed().get() <= written.lsn;
            if let Some(store) = self.store().filter(is_current) {
                // A heartbeat can also name a commit that the store does not have yet.
                let commit =
                    tokio::time::timeout_at(periodic::next(4 * PAUSE), store.committed().reached(written.lsn.next()));
                if commit.await.is_err() && self.inner().core.committed() == written {
                    continue;
                }
            }
            let (end, disk, is_alone) = {
                let core = &self.inner().core;
                (core.committed(), core.me().disk, core.rule().is_none_or(|rule| rule.members.len() == 1))
            };
            // The file of a single node would be rolled back together with its log.
            if std::mem::replace(&mut written, end) != end && !is_alone {
                let this = Arc::clone(&self);
                if let Ok(Err(error)) = spawn_blocking(move || this.write_commit(&encode(end, disk))).await {
                    tracing::debug!(%error, "cannot write the file {NAME}");
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    fn write_commit(&self, bytes: &[u8]) -> std::io::Result<()> {
        let fs = &self.env.fs;
        let path = self.settings.dir.join(NAME);
        fs.open(&path, OpenMode::Write).or_else(|_| fs.open(&path, OpenMode::CreateNew))?.write_all_at(bytes, 0)
    }
}
