//! Inspects a manifest file: its edits and the resulting state. Never writes.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::finding::Finding;
use crate::fs::{Fs, read_file};
use crate::lsn::Position;
use crate::record::TimelineStart;
use crate::table::TableFile;
use crate::{EpochStart, HistoryFloor};

use super::manifest::HISTORY;
use super::manifest::{
    Edit, FRAME_BYTES, LeveledTable, MANIFEST_BYTES_MAX, ManifestContent, ManifestState, TimelineEvent, replay_into,
};
use super::manifest_file::{manifest_name, read_current};

/// A table and its level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlacedTable {
    /// Level of the table; `None` for a history table.
    pub level: Option<u8>,
    /// The table file.
    pub file: TableFile,
}

impl From<&LeveledTable> for PlacedTable {
    fn from(p: &LeveledTable) -> Self {
        Self { level: (p.level != HISTORY).then_some(p.level), file: p.file }
    }
}

/// The state of a tree in its manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TreeState {
    /// The tables contain all records up to this position.
    pub flushed: Position,
    /// The oldest readable LSN, with its commit timestamp.
    pub floor: HistoryFloor,
    /// The first record of each epoch.
    pub epochs: Vec<EpochStart>,
    /// The record that started the timeline, if the tree has one.
    pub timeline: Option<TimelineStart>,
    /// The tables, in the order in which they were added.
    pub tables: Vec<PlacedTable>,
}

impl From<&ManifestState> for TreeState {
    fn from(s: &ManifestState) -> Self {
        Self {
            flushed: s.flushed,
            floor: s.floor,
            epochs: s.epochs.clone(),
            timeline: s.timeline,
            tables: s.tables.iter().map(PlacedTable::from).collect(),
        }
    }
}

/// An edit of a manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManifestEdit {
    /// Offset in the file.
    pub offset: u64,
    /// Length in bytes, including the frame.
    pub bytes: u64,
    /// Added tables.
    pub added: Vec<PlacedTable>,
    /// Ids of removed tables.
    pub removed: Vec<u128>,
    /// New position up to which all records are in tables.
    pub flushed: Option<Position>,
    /// Epochs that started.
    pub epochs: Vec<EpochStart>,
    /// Timeline that started.
    pub timeline: Option<TimelineStart>,
    /// New history floor.
    pub floor: Option<HistoryFloor>,
}

impl ManifestEdit {
    fn of(offset: u64, edit: &Edit, body: &[u8]) -> Self {
        let mut out = Self {
            offset,
            bytes: (FRAME_BYTES + body.len()) as u64,
            added: edit.added.iter().map(PlacedTable::from).collect(),
            removed: edit.removed.clone(),
            flushed: edit.flushed,
            epochs: Vec::new(),
            timeline: None,
            floor: edit.floor,
        };
        for event in &edit.events {
            match event {
                TimelineEvent::Epoch(e) => out.epochs.push(*e),
                TimelineEvent::Timeline(t) => out.timeline = Some(*t),
            }
        }
        out
    }
}

/// The content of a manifest file.
#[derive(Clone, Debug)]
pub struct ManifestView {
    /// Path of the file.
    pub path: PathBuf,
    /// Format version; zero if the header is damaged.
    pub format: u32,
    /// Length of the file in bytes.
    pub bytes: u64,
    /// Number of complete edits, including the first one with the whole state.
    pub edits: u64,
    /// The state after these edits.
    pub state: TreeState,
    /// Offset of an incomplete last edit. It was never confirmed, or it is damaged. Opening the tree ignores it.
    pub torn: Option<u64>,
    /// Damage, if any. Nothing after it was read.
    pub finding: Option<Finding>,
}

/// Returns the path of the current manifest in a directory `manifest/`.
///
/// # Errors
/// `Directory` if there is none, `Corruption` if `CURRENT` is invalid, `Io`.
pub fn current_manifest(fs: &Arc<dyn Fs>, manifest_dir: &Path) -> Result<PathBuf> {
    Ok(manifest_dir.join(manifest_name(read_current(fs, manifest_dir)?)))
}

/// Reads a manifest file and calls `see` for each of its edits. Damage is part of the result and not an error.
///
/// # Errors
/// `Corruption` if the file is missing or too large, `Format` for another format version, `Io`.
pub fn read_manifest(fs: &Arc<dyn Fs>, path: &Path, mut see: impl FnMut(ManifestEdit)) -> Result<ManifestView> {
    let bytes = read_file(&**fs, path, MANIFEST_BYTES_MAX).map_err(|e| match e.kind() {
        std::io::ErrorKind::InvalidData => Error::corruption(path, 0, None, "the manifest is too large"),
        std::io::ErrorKind::NotFound => Error::corruption(path, 0, None, "the manifest named by CURRENT is missing"),
        _ => Error::io("read", path, e),
    })?;
    let mut out = ManifestContent::default();
    let mut edits = 0;
    let replayed = replay_into(&mut out, path, &bytes, |offset, edit, body| {
        edits += 1;
        see(ManifestEdit::of(offset, edit, body));
    });
    let finding = match replayed {
        Ok(()) => None,
        Err(e @ Error::Format { .. }) => return Err(e),
        Err(e) => Some(Finding::of(e, out.len)?),
    };
    let whole = bytes.len() as u64;
    Ok(ManifestView {
        path: path.to_owned(),
        format: out.version,
        bytes: whole,
        edits,
        state: TreeState::from(&out.state),
        torn: Some(out.len).filter(|len| finding.is_none() && *len < whole),
        finding,
    })
}
