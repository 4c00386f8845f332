//! This node's log, as the archiver reads it.
//!
//! A primary with a damaged log hands over, and its successor archives the records. Without another member that has data, they
//! are lost to the archive, which then continues after a gap and a base backup instead of waiting forever.

use std::sync::Arc;

use mainstay_backup::LogSource;
use mainstay_backup::owner::log_source::RecordSource;
use mainstay_engine::log::Chunk;
use mainstay_engine::store::Store;
use mainstay_engine::{Lsn, Position, Result};
use mainstay_replication::driver::Driver;

pub(super) struct OwnLog {
    source: LogSource,
    driver: Arc<Driver>,
}

impl OwnLog {
    pub(super) fn new(driver: &Arc<Driver>, store: &Store) -> Arc<Self> {
        Arc::new(Self { source: LogSource::new(Arc::clone(store.log())), driver: Arc::clone(driver) })
    }
}

impl RecordSource for OwnLog {
    fn start(&self) -> Result<Position> {
        self.source.start()
    }

    fn read(&self, from: Lsn, upto: Lsn, max_bytes: usize) -> Result<Option<Chunk>> {
        self.source.read(from, upto, max_bytes)
    }

    fn is_beyond_repair(&self) -> bool {
        let cluster = self.driver.cluster();
        let copies = cluster.configuration.iter().flat_map(|c| c.everybody()).filter(|m| m.part.has_data());
        copies.count() == 1 && self.driver.store().is_some_and(|store| !store.damaged_log().is_empty())
    }
}
