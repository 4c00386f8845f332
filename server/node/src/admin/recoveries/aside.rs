//! Counts the lost writes that a node has kept aside when it returned to a recovered cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_backup::evidence::recovery::{LostWrites, Recovery};
use mainstay_engine::fs::Fs;
use mainstay_engine::inspect::{SegmentReader, cut_tails, log_files};
use mainstay_engine::record::Record;
use mainstay_engine::store::{Identity, Store};
use mainstay_engine::{Lsn, Result, TimelineId};
use mainstay_replication::driver::kept_data;
use mainstay_tasks::spawn_blocking;

use crate::service::is_client_write;

type RecordVisitor<'a> = &'a mut dyn FnMut(&Record<'_>);

/// The files that were counted last, and for which recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CountedFiles {
    /// The timeline of the recovery, or `None` before the first count.
    timeline: Option<TimelineId>,
    paths: Vec<PathBuf>,
}

impl CountedFiles {
    /// Counts the writes, unless the files are the same as at the last call.
    pub(super) async fn count(&mut self, store: &Arc<Store>, recovery: &Recovery) -> Option<LostWrites> {
        let store = Arc::clone(store);
        let recovery = recovery.clone();
        let before = self.clone();
        let counting = spawn_blocking(move || {
            let fs = &*store.env().fs;
            let tails = cut_tails(fs, store.dir()).ok()?;
            let dirs = kept_data(&store).ok()?;
            let paths = tails.iter().map(|tail| tail.path.clone()).chain(dirs.iter().map(|kept| kept.dir.clone()));
            let now = Self { timeline: Some(recovery.timeline), paths: paths.collect() };
            if now == before {
                return None;
            }
            // The part of a file before any damage still counts. Two files can have the same writes.
            let in_one = |read: &dyn Fn(RecordVisitor<'_>) -> Result<()>| {
                let mut lost = None;
                let _ = read(&mut |record| {
                    if recovery.lacks(record) && is_client_write(record) {
                        LostWrites::add(&mut lost, record.header.ts);
                    }
                });
                lost
            };
            let is_own =
                |dir: &Path| matches!(Identity::read(store.env(), dir), Ok(Some(i)) if i.cluster == recovery.cluster);
            let of_tails = tails.iter().map(|tail| in_one(&|see| tail.check_each(fs, see).map(drop)));
            let dirs = dirs.iter().filter(|kept| is_own(&kept.dir));
            let of_dirs = dirs.map(|kept| in_one(&|see| read_log(fs, &kept.dir, recovery.kept_lsn, see)));
            Some((now, of_tails.chain(of_dirs).max().flatten()))
        });
        let (now, lost) = counting.await.ok()??;
        *self = now;
        lost
    }
}

/// Reads the segments of a data directory's log that can have records after `after`.
fn read_log(fs: &dyn Fs, dir: &Path, after: Lsn, see: RecordVisitor<'_>) -> Result<()> {
    let files = log_files(fs, &dir.join("log"))?;
    let segments: Vec<_> = files.iter().filter_map(|file| Some((&file.path, file.header()?))).collect();
    let first = segments.iter().rposition(|(_, header)| header.base.lsn <= after).unwrap_or(0);
    for (path, header) in segments.iter().skip(first) {
        let mut reader = SegmentReader::open(fs, path, header)?;
        while let Some(frame) = reader.next()? {
            frame.record.iter().for_each(&mut *see);
        }
    }
    Ok(())
}
