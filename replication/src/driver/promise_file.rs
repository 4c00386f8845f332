//! The file `PROMISE`: a node's disk id, its newest vote and the newest configuration.
//!
//! It is replaced atomically and synced before any message relies on it. It outlives the node's data. A damaged file is
//! refused, because a node that forgets a vote could let two primaries exist. A node has to vote on a full disk, too, so the
//! blocks of the last but one version are kept for the next one. A file system with copy-on-write cannot overwrite them, so
//! there each vote frees the space of another file first.

use std::path::Path;

use mainstay_engine::codec::{Cursor, Malformed, put_slice, put_varint};
use mainstay_engine::fs::{Fs, OpenMode, read_file};
use mainstay_engine::{Env, Epoch, Error, Lsn, Result};
use xxhash_rust::xxh3::xxh3_64;

use crate::configuration::{CONFIGURATION_BYTES_MAX, Configuration, NEWEST_FORMAT};
use crate::core::{PeerId, Promise};
use crate::rule::{DiskId, NodeId};

const NAME: &str = mainstay_engine::directory::PROMISE;
/// File name of an old version of the promise, whose blocks the next version reuses.
const NEXT: &str = "PROMISE.tmp";
/// A second name of the current version while it is being replaced. In between, the file that [`reserve`] writes.
const PREVIOUS: &str = "PROMISE.old";
/// Size of that file: whole blocks of any file system, and more than a vote needs.
const RESERVED_BYTES: u64 = 64 << 10;
/// The first bytes of the promise file. One byte with the version follows.
const MAGIC: &[u8; 7] = b"mspromi";
/// The file version of the first release. It had no configuration: each node was started with the members.
const FIRST_VERSION: u8 = 2;
/// The newest file version that this release reads.
const NEWEST_VERSION: u8 = version(NEWEST_FORMAT);

/// The file version for a cluster format. It follows the format, so that a downgrade works until that is raised.
const fn version(format: u32) -> u8 {
    FIRST_VERSION + format as u8
}

/// The content of the file `PROMISE`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PromiseFile {
    pub(super) promise: Promise,
    /// Inode number of the data directory. A copied directory has another one.
    pub(super) directory: u64,
    /// How often the node was started on this disk.
    pub(super) starts: u64,
    /// Whether the node has had data. If it is gone, this is a different disk.
    pub(super) had_data: bool,
}

impl PromiseFile {
    /// Reads the file; `None` if there is none.
    ///
    /// # Errors
    /// A damaged file, or one of another version.
    pub(super) fn read(env: &Env, dir: &Path) -> Result<Option<Self>> {
        let path = dir.join(NAME);
        let bytes = match read_file(&*env.fs, &path, 2 * CONFIGURATION_BYTES_MAX as u64) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(Error::io("read", &path, e)),
        };
        if let Some([version, ..]) = bytes.strip_prefix(MAGIC)
            && !(FIRST_VERSION..=NEWEST_VERSION).contains(version)
        {
            return Err(Error::Format { path, found: u32::from(*version), known: NEWEST_VERSION.into() });
        }
        let damaged = |_| Error::corruption(&path, 0, None, "the node's vote is damaged");
        decode(&bytes).map(Some).map_err(damaged)
    }

    /// Reads the file, or its last but one version if it is damaged. No vote may rely on the result.
    pub(super) fn read_any(env: &Env, dir: &Path) -> Option<Self> {
        let read = |name| read_file(&*env.fs, &dir.join(name), 2 * CONFIGURATION_BYTES_MAX as u64).ok();
        [NAME, NEXT].into_iter().find_map(|name| decode(&read(name)?).ok())
    }

    /// Replaces the file.
    ///
    /// # Errors
    /// The operating system's. No message may rely on the promise then. Unless it is a failed sync, the file still has its old
    /// content.
    pub(super) fn write(&self, env: &Env, dir: &Path) -> Result<()> {
        replace(&*env.fs, dir, &encode(self))
    }
}

/// Replaces the file. Needs no free space if it has been replaced before.
fn replace(fs: &dyn Fs, dir: &Path, bytes: &[u8]) -> Result<()> {
    let path = dir.join(NAME);
    let next = dir.join(NEXT);
    let previous = dir.join(PREVIOUS);
    let exists = |path: &Path| fs.exists(path).map_err(|e| Error::io("look for", path, e));
    if exists(&previous)? {
        fs.remove_file(&previous).map_err(|e| Error::io("remove", &previous, e))?;
    }
    let mode = if exists(&next)? { OpenMode::Write } else { OpenMode::CreateNew };
    let file = fs.open(&next, mode).map_err(|e| Error::io("open", &next, e))?;
    let written = file.write_all_at(bytes, 0).and_then(|()| file.set_len(bytes.len() as u64));
    written.map_err(|e| Error::io("write", &next, e))?;
    file.sync_data().map_err(|e| Error::failed_sync(&next, e))?;
    // There is none yet when the first version is written.
    let is_kept = fs.hard_link(&path, &previous).is_ok();
    fs.rename(&next, &path).map_err(|e| Error::io("move", &next, e))?;
    fs.sync_dir(dir).map_err(|e| Error::failed_sync(dir, e))?;
    if is_kept {
        // Only now: the next version must never be written to the file that has the current name after a crash.
        let _ = fs.rename(&previous, &next);
    }
    if file.is_copy_on_write() {
        // Without the reserve, only a vote on a full disk fails.
        let _ = reserve(fs, &previous);
    }
    Ok(())
}

/// Takes space that the next vote can free. Turning copy-on-write off would not help: btrfs keeps small files in its
/// metadata, and needs a free block for each write to them.
fn reserve(fs: &dyn Fs, path: &Path) -> std::io::Result<()> {
    // The file system may compress the file.
    let noise: Vec<u8> = (0..RESERVED_BYTES / 8).flat_map(|n| xxh3_64(&n.to_le_bytes()).to_le_bytes()).collect();
    fs.open(path, OpenMode::CreateNew)?.write_all_at(&noise, 0)
}

/// Layout: `magic [7] | version u8 | directory u64 | starts | had data u8 | disk u64 | epoch | primary node (0: none) | primary disk
/// u64 | catch-up LSN | length and configuration | checksum u64 (xxh3-64)`. Numbers without a size are varints.
fn encode(file: &PromiseFile) -> Vec<u8> {
    let promise = &file.promise;
    let mut out = MAGIC.to_vec();
    out.push(version(promise.configuration.as_ref().map_or(1, |c| c.format)));
    out.extend(file.directory.to_le_bytes());
    put_varint(&mut out, file.starts);
    out.push(file.had_data.into());
    out.extend(promise.disk.0.to_le_bytes());
    put_varint(&mut out, promise.epoch.0);
    let primary = promise.primary.unwrap_or_default();
    put_varint(&mut out, primary.node.0);
    out.extend(primary.disk.0.to_le_bytes());
    put_varint(&mut out, promise.catch_up_to.0);
    let mut configuration = Vec::new();
    if let Some(c) = &promise.configuration {
        c.encode(&mut configuration);
    }
    put_slice(&mut out, &configuration);
    let sum = xxh3_64(&out);
    out.extend(sum.to_le_bytes());
    out
}

fn decode(bytes: &[u8]) -> std::result::Result<PromiseFile, Malformed> {
    let (head, sum) = bytes.split_last_chunk::<8>().ok_or(Malformed("too short"))?;
    let mut c = Cursor::new(head);
    if c.array::<7>()? != *MAGIC || u64::from_le_bytes(*sum) != xxh3_64(head) {
        return Err(Malformed("checksum"));
    }
    match c.u8()? {
        FIRST_VERSION => return decode_first(c),
        3..=NEWEST_VERSION => {}
        _ => return Err(Malformed("version")),
    }
    let directory = c.u64()?;
    let starts = c.varint()?;
    let had_data = match c.u8()? {
        0 => false,
        1 => true,
        _ => return Err(Malformed("flag")),
    };
    let disk = DiskId(c.u64()?);
    let epoch = Epoch(c.varint()?);
    let primary = PeerId { node: NodeId(c.varint()?), disk: DiskId(c.u64()?) };
    let catch_up_to = Lsn(c.varint()?);
    let mut rest = Cursor::new(c.slice(CONFIGURATION_BYTES_MAX)?);
    let configuration = if rest.is_empty() { None } else { Some(Configuration::decode(&mut rest)?) };
    rest.finish()?;
    c.finish()?;
    let primary = (primary != PeerId::default()).then_some(primary);
    let promise = Promise { disk, epoch, primary, configuration, catch_up_to };
    Ok(PromiseFile { promise, directory, starts, had_data })
}

/// Reads the rest of a file of the first release: `epoch | primary | starts | had data | catch-up LSN | epoch of the last known
/// primary | count | count × (node, epoch)`, each a u64, and the checksum. The disk has no id yet.
fn decode_first(mut c: Cursor<'_>) -> std::result::Result<PromiseFile, Malformed> {
    let epoch = Epoch(c.u64()?);
    // No node of that release runs any more, so nothing asks for its primary.
    let _primary = c.u64()?;
    let starts = c.u64()?;
    let had_data = c.u64()? != 0;
    let catch_up_to = Lsn(c.u64()?);
    let _last_primary = c.u64()?;
    for _ in 0..c.u64()?.min(64) {
        c.array::<16>()?;
    }
    c.finish()?;
    let promise = Promise { epoch, catch_up_to, ..Promise::default() };
    Ok(PromiseFile { promise, directory: 0, starts, had_data })
}

/// For fuzzing: decodes the bytes as they are, and with a correct checksum.
#[cfg(any(test, feature = "sim"))]
pub(crate) fn decode_promise(bytes: &[u8]) -> bool {
    let accepted = |bytes: &[u8]| {
        let Ok(file) = decode(bytes) else { return false };
        assert_eq!(decode(&encode(&file)), Ok(file));
        true
    };
    let mut corrected = bytes.to_vec();
    if let Some((head, sum)) = corrected.split_last_chunk_mut::<8>() {
        *sum = xxh3_64(head).to_le_bytes();
    }
    accepted(&corrected);
    accepted(bytes)
}

/// A file as the first release wrote it, of a voter in epoch 7 that was started 5 times.
#[cfg(any(test, feature = "sim"))]
pub(super) fn first_release() -> Vec<u8> {
    let mut out = b"mspromi\x02".to_vec();
    let led = [1, 6, 3, 7];
    for number in [7, 3, 5, 1, 900, 6, 2].into_iter().chain(led) {
        out.extend(u64::to_le_bytes(number));
    }
    let sum = xxh3_64(&out);
    out.extend(sum.to_le_bytes());
    out
}

/// For fuzzing: the files of a new node, of a voter, and of the first release.
#[cfg(any(test, feature = "sim"))]
pub(crate) fn promise_seeds() -> Vec<Vec<u8>> {
    use crate::rule::{CommitRule, Member, Mode, Part};

    let disk = DiskId(77);
    let node = NodeId(3);
    let member = Member {
        node,
        disk,
        part: Part::Voter,
        in_sync: true,
        addr: "a:7401".into(),
        client_addr: "a:7400".into(),
        zone: String::new(),
    };
    let rule = CommitRule {
        mode: Mode::Quorum,
        min_in_sync: 1,
        primary: disk,
        members: vec![member],
        policy: crate::policy::Policy::default(),
    };
    let promise = Promise {
        disk,
        epoch: Epoch(7),
        primary: Some(PeerId { node, disk }),
        configuration: Some(Configuration::first(rule)),
        catch_up_to: Lsn(900),
    };
    let voter = PromiseFile { promise, directory: 12, starts: 4, had_data: true };
    vec![encode(&PromiseFile::default()), encode(&voter), first_release()]
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mainstay_engine::CommitTs;
    use mainstay_engine::clock::SimClock;
    use mainstay_engine::fs::sim::{CopyOnWrite, FaultKind, SimFs};
    use mainstay_engine::fs::write_atomic;

    use super::*;

    #[test]
    fn another_version_is_not_called_damage() {
        let dir = Path::new("/data");
        let fs = SimFs::new(1);
        fs.prepare_dir(dir).unwrap();
        let env = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1)), 1).0;
        let read = |bytes: &[u8]| {
            write_atomic(&*fs, dir, NAME, bytes).unwrap();
            PromiseFile::read(&env, dir)
        };
        let promise = Promise { epoch: Epoch(7), catch_up_to: Lsn(900), ..Promise::default() };
        let expected = PromiseFile { promise, directory: 0, starts: 5, had_data: true };
        assert_eq!(read(&first_release()).unwrap(), Some(expected));
        assert!(matches!(read(b"mspromi\x05 unknown"), Err(Error::Format { found: 5, known: 4, .. })));
        assert!(matches!(read(b"mspromi\x03 damaged"), Err(Error::Corruption { .. })));
        assert!(matches!(read(b""), Err(Error::Corruption { .. })));
    }

    /// Ends the process, or cuts the power, at every access to the disk.
    #[test]
    fn a_promise_is_whole_after_every_crash() {
        let dir = Path::new("/data");
        let version = |starts| PromiseFile { starts, ..PromiseFile::default() };
        for (seed, step) in (0..40).flat_map(|seed| (1..60).map(move |step| (seed, step))) {
            let fs = SimFs::new(100 * seed + step);
            fs.prepare_dir(dir).unwrap();
            fs.set_copy_on_write(if seed < 30 { CopyOnWrite::Never } else { CopyOnWrite::Optional });
            let env = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1)), 1).0;
            version(1).write(&env, dir).unwrap();
            fs.fail_at_io(fs.io_count() + step, FaultKind::CrashBefore);
            let written = (2..6).take_while(|n| version(*n).write(&env, dir).is_ok()).last().unwrap_or(1);
            if step % 2 == 0 {
                fs.kill()
            } else {
                fs.crash()
            }
            fs.clear_faults();
            let found = PromiseFile::read(&env, dir).unwrap().unwrap().starts;
            assert!(found == written || found == written + 1, "seed {seed}, step {step}: {found} after {written}");
            for n in 10..13 {
                version(n).write(&env, dir).unwrap();
                assert_eq!(PromiseFile::read(&env, dir).unwrap(), Some(version(n)));
            }
        }
    }

    #[test]
    fn a_node_votes_on_a_full_disk_that_copies_on_write() {
        let dir = Path::new("/data");
        let version = |starts| PromiseFile { starts, ..PromiseFile::default() };
        let fs = SimFs::new(1);
        fs.prepare_dir(dir).unwrap();
        fs.set_copy_on_write(CopyOnWrite::Optional);
        let env = Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1)), 1).0;
        for n in 1..6 {
            version(n).write(&env, dir).unwrap();
            assert_eq!(PromiseFile::read(&env, dir).unwrap(), Some(version(n)));
            fs.set_capacity(fs.allocated());
        }
    }

    #[test]
    fn a_promise_reads_back_and_every_flipped_bit_is_refused() {
        for bytes in promise_seeds() {
            let file = decode(&bytes).unwrap();
            assert_eq!(decode(&encode(&file)), Ok(file));
            for bit in 0..bytes.len() * 8 {
                let mut bad = bytes.clone();
                bad[bit / 8] ^= 1 << (bit % 8);
                assert!(decode(&bad).is_err(), "bit {bit}");
            }
            for cut in 0..bytes.len() {
                assert!(decode(&bytes[..cut]).is_err(), "cut at {cut}");
            }
        }
    }
}
