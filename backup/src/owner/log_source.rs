//! Reads the engine's log for the archiver.
//!
//! This does not keep records in the log. The caller holds a slot on the log and advances it with the `archived`
//! watermark.

use std::sync::Arc;

use mainstay_engine::log::{Chunk, Log, Reader};
use mainstay_engine::record::Record;
use mainstay_engine::{Epoch, EpochStart, Lsn, Position, Result};
use parking_lot::Mutex;

/// Bytes of the log to search at once.
const SEARCH_BYTES: usize = 1 << 20;

/// The log that an archiver reads. Calls may block, so the archiver makes them outside of the async threads.
pub trait RecordSource: Send + Sync + 'static {
    /// Returns the position before the oldest record in the log.
    ///
    /// # Errors
    /// Those of the log.
    fn start(&self) -> Result<Position>;

    /// Returns records from the first one at or after `from` up to `upto`: about `max_bytes`, but at least one. Returns
    /// `None` if the log has no such record yet.
    ///
    /// # Errors
    /// `LogGone` if the log no longer contains `from`, and those of the log.
    fn read(&self, from: Lsn, upto: Lsn, max_bytes: usize) -> Result<Option<Chunk>>;

    /// Returns the record that began `epoch`, or else the next epoch. A store knows that even after its log has released that record.
    fn epoch_start(&self, _epoch: Epoch) -> Option<EpochStart> {
        None
    }

    /// Whether the log is known to be damaged, and no other node can archive the records instead. Records that cannot
    /// be read are a gap then.
    fn is_beyond_repair(&self) -> bool {
        false
    }
}

/// A [`RecordSource`] that reads a [`Log`]. It keeps its reader between calls that continue each other.
#[derive(Debug)]
pub struct LogSource {
    log: Arc<Log>,
    reader: Mutex<Option<Reader>>,
}

impl LogSource {
    /// Creates a source that reads `log`.
    #[must_use]
    pub fn new(log: Arc<Log>) -> Self {
        Self { log, reader: Mutex::new(None) }
    }
}

impl RecordSource for LogSource {
    fn start(&self) -> Result<Position> {
        Ok(self.log.start())
    }

    fn read(&self, from: Lsn, upto: Lsn, max_bytes: usize) -> Result<Option<Chunk>> {
        let mut kept = self.reader.lock();
        let mut reader = match kept.take() {
            Some(reader) if reader.next_lsn() == from => reader,
            _ => self.log.reader(from)?,
        };
        // An error drops the reader, so that the next call opens a new one.
        let chunk = reader.next(upto, max_bytes)?;
        *kept = Some(reader);
        Ok(chunk)
    }
}

/// Returns the position of a record, or `None` if the log has released it.
pub(crate) fn position_at(log: &dyn RecordSource, lsn: Lsn) -> Result<Option<Position>> {
    let start = log.start()?;
    if lsn <= start.lsn {
        return Ok((lsn == start.lsn).then_some(start));
    }
    match log.read(lsn, lsn, 1) {
        Ok(Some(chunk)) => Ok(chunk.records().next().transpose()?.map(|record| record.position())),
        Ok(None) | Err(mainstay_engine::Error::LogGone { .. }) => Ok(None),
        Err(e) => Err(e),
    }
}

/// Returns the first record after `after` and up to `upto` that is wanted.
///
/// # Errors
/// `LogGone` if the log has released any of these records, and those of the log.
pub fn find_record(
    log: &dyn RecordSource,
    mut after: Lsn,
    upto: Lsn,
    mut is_wanted: impl FnMut(&Record<'_>) -> bool,
) -> Result<Option<Position>> {
    while after < upto
        && let Some(chunk) = log.read(after.next(), upto, SEARCH_BYTES)?
    {
        for record in chunk.records() {
            if let Some(found) = Some(record?).filter(&mut is_wanted) {
                return Ok(Some(found.position()));
            }
        }
        after = chunk.last;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mainstay_engine::record::{Kind, TimelineStart};
    use mainstay_engine::watermark::Watermark;
    use mainstay_engine::{CommitTs, Env, Epoch, Options, TimelineId};

    use crate::repository::documents::TimelineCause;
    use crate::testing::{CLUSTER, FaultStore, T1, WRITER, repository, whole_catalog};
    use crate::upload::archive::{Archiver, ArchiverOptions, StepResult};

    fn log(dir: &std::path::Path, records: u64) -> Arc<Log> {
        let (log, _) = Log::open(&Env::real(), dir, &Options::tiny(), Lsn::ZERO, Position::default()).unwrap();
        let start = TimelineStart { cluster: CLUSTER, timeline: T1, parent: TimelineId(0), fork: Lsn::ZERO };
        log.append_timeline(Epoch(1), CommitTs(1), &start, Lsn(1)).unwrap();
        for n in 2..=records {
            log.append(Kind::Batch, Epoch(1), CommitTs(n * 10), 0, 0, &[7; 300]).unwrap();
        }
        log.step().unwrap();
        Arc::new(log)
    }

    #[tokio::test]
    async fn the_engines_log_is_archived_across_its_segments() {
        let dir = tempfile::tempdir().unwrap();
        let log = log(dir.path(), 200);
        let store = FaultStore::new(1);
        let options = ArchiverOptions { object_bytes: 3000, ..ArchiverOptions::default() };
        let committed = Watermark::new(Lsn(150));
        let archived = Watermark::default();
        let source = Arc::new(LogSource::new(log));
        let mut archiver =
            Archiver::new(repository(&store), WRITER, source, committed.clone(), archived.clone(), options);
        while let StepResult::Archived(_) = archiver.step().await.unwrap() {}
        assert_eq!(archived.get(), Lsn(150));
        committed.raise(Lsn(200));
        while let StepResult::Archived(_) = archiver.step().await.unwrap() {}
        let catalog = whole_catalog(&store).await;
        assert_eq!(catalog.archive(T1).cover(T1, Lsn(1), Lsn(200)).missing, []);
        assert_eq!(catalog.timelines[&T1].cause, TimelineCause::Created);
    }
}
