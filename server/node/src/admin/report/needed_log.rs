//! The part of the status about the log that waits for the archive.

use mainstay_backup::ArchiveStatus;
use mainstay_backup::supervisor::ArchiveRoom;
use mainstay_backup::upload::archive::ArchiverState;
use mainstay_engine::log::SlotBound;
use mainstay_engine::store::Store;
use mainstay_proto::v1::{self, LogBound};

use crate::archive::Archive;

/// Adds whether a replica has given up log that the archive may need.
pub(super) fn add_of_replica(archive: &Archive, store: &Store, status: &mut v1::ArchiveStatus) {
    if archive.retention.room(store) == ArchiveRoom::GivenUp {
        status.set_log_bound(LogBound::Exceeded);
    }
}

/// Adds how much log a primary's archiver still needs, and the size at which the archive would get a gap.
pub(super) fn add_of_primary(
    archive: &Archive,
    store: &Store,
    archiver: &ArchiveStatus,
    status: &mut v1::ArchiveStatus,
) {
    let bytes = match archiver.state {
        // The archiver is about to find the end of the archive.
        ArchiverState::Starting if archiver.last_error.is_none() => 0,
        // The log that it needs has been deleted.
        ArchiverState::AtGap => 0,
        _ => store.log().lag_bytes(archive.sessions.archived().get()),
    };
    let (room, bound) = match archive.retention.room(store) {
        ArchiveRoom::Unlimited => (u64::MAX, LogBound::Unspecified),
        ArchiveRoom::GivenUp => (0, LogBound::Exceeded),
        ArchiveRoom::Left(room) => (room.bytes, log_bound(room.bound)),
    };
    status.needed_log_bytes = bytes;
    status.needed_log_bytes_max = bytes.saturating_add(room);
    status.set_log_bound(bound);
}

const fn log_bound(bound: SlotBound) -> LogBound {
    match bound {
        SlotBound::Limit => LogBound::Setting,
        SlotBound::Disk => LogBound::Disk,
        SlotBound::OpenFiles => LogBound::OpenFiles,
    }
}
