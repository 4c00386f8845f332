//! The file `SCRUB`: how far the background scrub has come, and when the last whole pass ended.
//!
//! A pass over much data takes days, so it continues after a restart. If the file is lost or damaged, the next pass starts from
//! the beginning, and no earlier pass is known.
//!
//! Layout: `magic [8] | end of the last whole pass u64 | its LSN u64 | kind of the position u8 | position u128 | LSN of the
//! running pass u64 | its unread files u64 | checksum u64`.

use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use crate::codec::{Cursor, Malformed};
use crate::env::Env;
use crate::error::Result;
use crate::fs::{read_file, write_atomic};
use crate::lsn::{CommitTs, Lsn};

const NAME: &str = "SCRUB";
const MAGIC: [u8; 8] = *b"msscrub\x01";

/// The position of a file in the order of a pass. Log segments come first, because they are deleted sooner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FileKey {
    /// The sequence number of a segment.
    Segment(u128),
    /// The ID of a table.
    Table(u128),
}

/// Where an interrupted pass continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ResumePoint {
    /// The pass has dealt with all files up to this one. New files before it belong to the next pass.
    pub(super) after: FileKey,
    /// Durable LSN when the pass started.
    pub(super) lsn: Lsn,
    /// Number of files up to `after` that the pass could not read.
    pub(super) unread_files: u64,
}

/// The content of the file `SCRUB`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ScrubProgress {
    pub(super) last_whole_at: CommitTs,
    pub(super) last_whole_lsn: Lsn,
    pub(super) resume: Option<ResumePoint>,
}

impl ScrubProgress {
    /// Reads the file. Returns the default if that fails.
    pub(super) fn read(env: &Env, dir: &Path) -> Self {
        let bytes = read_file(&*env.fs, &dir.join(NAME), 4096).unwrap_or_default();
        Self::decode(&bytes).unwrap_or_default()
    }

    pub(super) fn write(&self, env: &Env, dir: &Path) -> Result<()> {
        Ok(write_atomic(&*env.fs, dir, NAME, &self.encode())?)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let (kind, position) = match self.resume.map(|r| r.after) {
            None => (0, 0),
            Some(FileKey::Segment(seq)) => (1, seq),
            Some(FileKey::Table(id)) => (2, id),
        };
        let (lsn, unread_files) = self.resume.map_or((0, 0), |r| (r.lsn.0, r.unread_files));
        let mut out = MAGIC.to_vec();
        out.extend([self.last_whole_at.0, self.last_whole_lsn.0].into_iter().flat_map(u64::to_le_bytes));
        out.push(kind);
        out.extend(position.to_le_bytes());
        out.extend([lsn, unread_files].into_iter().flat_map(u64::to_le_bytes));
        out.extend(xxh3_64(&out).to_le_bytes());
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> std::result::Result<Self, Malformed> {
        let mut c = Cursor::new(bytes);
        c.array::<8>()?;
        let last_whole_at = CommitTs(c.u64()?);
        let last_whole_lsn = Lsn(c.u64()?);
        let after = match (c.u8()?, u128::from_le_bytes(c.array()?)) {
            (1, seq) => Some(FileKey::Segment(seq)),
            (2, id) => Some(FileKey::Table(id)),
            _ => None,
        };
        let lsn = Lsn(c.u64()?);
        let unread_files = c.u64()?;
        let out =
            Self { last_whole_at, last_whole_lsn, resume: after.map(|after| ResumePoint { after, lsn, unread_files }) };
        // This checks the magic, the checksum and the length.
        if out.encode() == bytes { Ok(out) } else { Err(Malformed("the progress of the scrub")) }
    }
}
