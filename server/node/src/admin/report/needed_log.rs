//! The part of the status about the log that waits for the archive.

use mainstay_backup::ArchiveStatus;
use mainstay_backup::supervisor::ArchiveRoom;
use mainstay_backup::upload::archive::ArchiverState;
use mainstay_engine::log::SlotBound;
use mainstay_engine::store::Store;
use mainstay_proto::v1::LogBound;

use crate::archive::Archive;

/// The log that a primary's archiver still needs.
#[derive(Default)]
pub(super) struct NeededLog {
    pub(super) bytes: u64,
    /// The size at which the archive would get a gap, or `u64::MAX`.
    pub(super) bytes_max: u64,
    pub(super) bound: LogBound,
}

impl NeededLog {
    pub(super) fn of(store: &Store, archive: &Archive, archiver: &ArchiveStatus) -> Self {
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
        Self { bytes, bytes_max: bytes.saturating_add(room), bound }
    }
}

const fn log_bound(bound: SlotBound) -> LogBound {
    match bound {
        SlotBound::Limit => LogBound::Setting,
        SlotBound::Disk => LogBound::Disk,
        SlotBound::OpenFiles => LogBound::OpenFiles,
    }
}
