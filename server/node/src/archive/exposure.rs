//! Finds the oldest acknowledged write of a client that is not archived. Its age is the exposure.

use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Lsn, Position};

use super::owner_session::OwnerSession;
use crate::service::is_client_write;

/// Maximum number of chunks of `CHUNK_BYTES` that one search reads. The next search continues from there.
const CHUNKS_MAX: usize = 64;
const CHUNK_BYTES: usize = 64 << 10;

/// The oldest write that a restore would lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldestUnarchivedWrite {
    /// All acknowledged client writes are archived.
    Nothing,
    /// The write was acknowledged at this time, or later.
    Write(CommitTs),
    /// The search is incomplete. Any unarchived write is later than this time.
    After(CommitTs),
}

impl OldestUnarchivedWrite {
    /// Returns the earliest time at which the write can have been acknowledged.
    #[must_use]
    pub const fn ts(self) -> Option<CommitTs> {
        if let Self::Write(ts) | Self::After(ts) = self { Some(ts) } else { None }
    }
}

/// How far the unarchived log was searched.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SearchProgress {
    /// The last record that was read. No unarchived one before it is a write of a client.
    last: Lsn,
    /// The position of the record `last`, if it is a client write.
    write: Option<Position>,
}

impl OwnerSession {
    pub(super) fn exposed(&self, store: &Store, may_read: bool) -> Option<OldestUnarchivedWrite> {
        let acknowledged = self.acks.last(store);
        let exposed = |write| OldestUnarchivedWrite::Write(self.acks.earliest(store, write));
        // Until the archiver has found the end of the archive, the exposure is unknown [I16].
        let archived = Some(self.archived.get()).filter(|lsn| *lsn > Lsn::ZERO)?;
        let SearchProgress { last, write } = *self.search.lock();
        if let Some(write) = write.filter(|_| last > archived) {
            return Some(exposed(write));
        } else if last.max(archived) >= acknowledged {
            return Some(OldestUnarchivedWrite::Nothing);
        }
        if !may_read {
            return None;
        }
        let mut reader = store.log().reader(last.max(archived).next()).ok()?;
        let mut after = None;
        for _ in 0..CHUNKS_MAX {
            let chunk = reader.next(acknowledged, CHUNK_BYTES).ok()??;
            let found = chunk.records().flatten().find(is_client_write);
            let header =
                found.as_ref().map(|record| record.header).or(chunk.records().flatten().last().map(|r| r.header))?;
            let write = found.map(|record| record.position());
            *self.search.lock() = SearchProgress { last: header.lsn, write };
            if write.is_some() || header.lsn >= acknowledged {
                return Some(write.map_or(OldestUnarchivedWrite::Nothing, exposed));
            }
            after = Some(header.ts);
        }
        after.map(OldestUnarchivedWrite::After)
    }
}
