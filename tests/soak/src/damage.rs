//! Changes single bytes of a node's files and of a repository's objects. `engine/FORMATS.md` and `backup/FORMATS.md` describe them.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use mainstay_bucket::Bucket;

const SEGMENT_MAGIC: &[u8] = b"mainstl\n";
const FIRST_FRAME: usize = 4096;
const FRAME_HEADER: usize = 24;
const RECORD_LSN: usize = 40;

/// How long damage may stay unnoticed, unless something reads it earlier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DetectionDeadline {
    UntilScrub,
    /// A scrub leaves out the segment that the node is writing to.
    UntilStart,
}

/// Damages the largest table. Returns `None` if there is none.
pub(crate) fn table(data: &Path) -> Option<DetectionDeadline> {
    let (bytes, path) =
        files(&data.join("tables")).filter_map(|path| Some((path.metadata().ok()?.len(), path))).max()?;
    change(&path, bytes / 2).map(|()| DetectionDeadline::UntilScrub)
}

/// Damages a record in the oldest log segment. Returns `None` if there is no suitable one.
pub(crate) fn log(data: &Path) -> Option<DetectionDeadline> {
    let mut paths: Vec<_> = files(&data.join("log")).filter(|path| path.extension() == Some("log".as_ref())).collect();
    paths.sort_unstable();
    let mut segments = paths.iter().filter_map(|path| Some((path, fs::read(path).ok()?)));
    let mut next = || segments.find(|(_, bytes)| bytes.starts_with(SEGMENT_MAGIC));
    let (path, bytes) = next()?;
    change(path, durable_byte(&bytes)? as u64)?;
    Some(if next().is_some() { DetectionDeadline::UntilScrub } else { DetectionDeadline::UntilStart })
}

/// Returns a position in the middle one of the records that a later frame calls durable. Damage to others looks like a torn write.
fn durable_byte(segment: &[u8]) -> Option<usize> {
    let number =
        |at: usize, len: usize| Some(segment.get(at..at + len)?.iter().rfold(0, |n, b| n << 8 | u64::from(*b)));
    let salt = number(12, 4)?;
    let mut at = FIRST_FRAME;
    let mut durable = 0;
    let mut records = Vec::new();
    while number(at + 4, 4) == Some(salt) {
        let len = number(at, 4)? as usize;
        let record = at + FRAME_HEADER;
        durable = number(at + 8, 8)?;
        records.extend(number(record + RECORD_LSN, 8).filter(|_| len > 0).map(|lsn| (lsn, record + len / 2)));
        at = record + len.next_multiple_of(8);
    }
    records.retain(|(lsn, _)| *lsn <= durable);
    records.get(records.len() / 2).map(|(_, at)| *at)
}

/// Damages the newest object with this prefix. Returns its name.
pub(crate) fn object(bucket: &Bucket, prefix: &str) -> Option<String> {
    bucket.edit(|objects| {
        // A table that is newer than all base backups may belong to none.
        let bases = objects.iter().filter(|(name, _)| name.starts_with("base/"));
        let limit = bases.map(|(_, base)| base.written).max().filter(|_| prefix == "sst/");
        let (name, object) = objects
            .iter_mut()
            .filter(|(name, object)| name.starts_with(prefix) && limit.is_none_or(|limit| object.written <= limit))
            .max_by_key(|(_, object)| object.written)?;
        let mut bytes = object.bytes.to_vec();
        let byte = bytes.get_mut(object.bytes.len() / 2)?;
        *byte = byte.wrapping_add(1);
        object.bytes = bytes.into();
        Some(name.clone())
    })
}

fn files(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Adds 1 to a byte, so that a second time does not undo the first.
fn change(path: &Path, at: u64) -> Option<()> {
    let file = fs::File::options().read(true).write(true).open(path).ok()?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).ok()?;
    file.write_all_at(&[byte[0].wrapping_add(1)], at).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a segment with the salt 7 from frames, each with its salt, its LSN, and the LSN that it calls durable.
    fn segment(frames: &[(u32, u64, u64)]) -> Vec<u8> {
        let mut bytes = vec![0; FIRST_FRAME];
        bytes[12] = 7;
        for (salt, lsn, durable) in frames {
            bytes.extend([&100u32.to_le_bytes()[..], &salt.to_le_bytes(), &durable.to_le_bytes(), &[0; 8]].concat());
            bytes.extend([&[0; RECORD_LSN][..], &lsn.to_le_bytes(), &[0; 56]].concat());
        }
        bytes
    }

    #[test]
    fn only_a_record_that_is_known_to_be_durable_is_damaged() {
        let frame = |frames| durable_byte(&segment(frames)).map(|at| (at - FIRST_FRAME) / 128);
        assert_eq!(frame(&[(7, 1, 0), (7, 2, 1), (7, 3, 2), (7, 4, 3)]), Some(1));
        assert_eq!(frame(&[(7, 1, 0), (7, 2, 1), (7, 3, 1), (7, 4, 1)]), Some(0));
        assert_eq!(frame(&[(7, 1, 0), (6, 2, 1), (6, 3, 2)]), None);
    }
}
