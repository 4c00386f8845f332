//! The file `EVIDENCE`: the highest LSNs that this node knew to be durable and committed.
//!
//! After a crash it distinguishes damage to the newest records from a torn tail \[I4\], and it keeps committed
//! records from being truncated \[I8\]. It is written at most once a second and on close, so it may lag behind the
//! log and is only a lower bound.
//!
//! Layout: `magic [8] | durable u64 | committed u64 | checksum u64`.

use std::io;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use crate::codec::{Cursor, Malformed};
use crate::env::Env;
use crate::error::{Error, Result};
use crate::fs;
use crate::lsn::Lsn;

const NAME: &str = "EVIDENCE";
const MAGIC: [u8; 8] = *b"msevid\0\x01";

/// Removes the file of an earlier store in this directory.
pub(crate) fn remove(env: &Env, dir: &Path) -> Result<()> {
    let path = dir.join(NAME);
    if env.fs.exists(&path).map_err(|e| Error::io("look for", &path, e))? {
        env.fs.remove_file(&path).map_err(|e| Error::io("remove", &path, e))?;
        env.fs.sync_dir(dir).map_err(|source| Error::Io { action: "sync", path: dir.to_owned(), source })?;
    }
    Ok(())
}

/// Returns the content of the file, or `None` without a file.
///
/// # Errors
/// `Corruption` if the file is damaged (opening a store ignores that), `Io`.
pub(crate) fn read_evidence(files: &dyn fs::Fs, dir: &Path) -> Result<Option<KnownWatermarks>> {
    let path = dir.join(NAME);
    match fs::read_file(files, &path, 4096) {
        Ok(bytes) => match KnownWatermarks::decode(&bytes) {
            Ok(known) => Ok(Some(known)),
            Err(_) => Err(Error::corruption(&path, 0, None, "the file is damaged")),
        },
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(Error::io("read", &path, e)),
    }
}

/// LSNs known to be durable and committed on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KnownWatermarks {
    /// The log was synced at least up to here.
    pub durable: Lsn,
    /// The records up to here were committed.
    pub committed: Lsn,
}

impl KnownWatermarks {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.extend_from_slice(&self.durable.0.to_le_bytes());
        out.extend_from_slice(&self.committed.0.to_le_bytes());
        let sum = xxh3_64(&out);
        out.extend_from_slice(&sum.to_le_bytes());
        out
    }

    pub(super) fn write(&self, env: &Env, dir: &Path) -> Result<()> {
        Ok(fs::write_atomic(&*env.fs, dir, NAME, &self.encode())?)
    }

    /// Reads `EVIDENCE`. A missing or damaged file counts as zero: the evidence only makes recovery stricter.
    pub(super) fn read(env: &Env, dir: &Path) -> Result<Self> {
        let path = dir.join(NAME);
        match fs::read_file(&*env.fs, &path, 4096) {
            Ok(bytes) => Ok(Self::decode(&bytes).unwrap_or_default()),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(e) => Err(Error::io("read", &path, e)),
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> std::result::Result<Self, Malformed> {
        let mut c = Cursor::new(bytes);
        let magic = c.array::<8>()?;
        let out = Self { durable: Lsn(c.u64()?), committed: Lsn(c.u64()?) };
        let sum = c.u64()?;
        c.finish()?;
        let (head, _) = bytes.split_at_checked(24).unwrap_or_default();
        if magic == MAGIC && sum == xxh3_64(head) { Ok(out) } else { Err(Malformed("evidence")) }
    }
}
