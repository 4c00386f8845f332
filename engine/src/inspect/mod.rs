//! Inspects and verifies the files of the engine.
//!
//! Everything here only reads, and takes no locks. So it works on a stopped store, a checkpoint, a single file, and a
//! running server. Changes of a running server are never reported as damage. The verification distinguishes damage from
//! the normal traces of a crash.

mod log;
mod state;
mod tables;

pub use log::{CheckedSegment, CheckedTail, Known, LogCheck, check_log, check_log_in_directory, check_segment};
pub use state::{ManifestCheck, StateFiles, check_manifest, read_state, state_files};
pub use tables::{CheckedTable, TablesCheck, check_table, check_tables};

pub use crate::finding::Finding;
pub use crate::log::inspect::{
    CutTailFile, FrameView, LogFile, RecordFile, SegmentHeader, SegmentReader, SegmentState, TailCheck, Unfinished,
    cut_tails, log_files,
};
pub use crate::store::KnownWatermarks;
pub use crate::table::inspect::{
    BlockView, Entries, EntryView, RangeView, Section, SpacedKey, TableOrigin, TableProperties, TableView,
};
pub use crate::tree::inspect::{ManifestEdit, ManifestView, PlacedTable, TreeState, current_manifest, read_manifest};
