//! The storage engines, with a common trait. Each engine is configured as its documentation recommends.

use std::ops::Bound;
use std::path::Path;

use anyhow::{Result, bail};

mod fjall;
#[cfg(feature = "lmdb")]
mod lmdb;
mod mainstay;
mod redb;
#[cfg(feature = "rocksdb")]
mod rocksdb;

#[cfg(feature = "rocksdb")]
pub const DEFAULT: &str = "mainstay,mainstay-buffered,rocksdb,fjall,redb";
#[cfg(not(feature = "rocksdb"))]
pub const DEFAULT: &str = "mainstay,mainstay-buffered,fjall,redb";

/// An open store. It can be used from several threads.
pub trait Engine: Send + Sync {
    /// Describes the durability of `put` and `delete`.
    fn durability(&self) -> &'static str;
    /// Sets a key.
    fn put(&self, key: &[u8], value: &[u8]) -> Result<()>;
    /// Sets a key and syncs it to the disk.
    fn put_synced(&self, key: &[u8], value: &[u8]) -> Result<()>;
    /// Deletes a key.
    fn delete(&self, key: &[u8]) -> Result<()>;
    /// Deletes a key that was never overwritten.
    fn delete_written_once(&self, key: &[u8]) -> Result<()> {
        self.delete(key)
    }
    /// Deletes the keys from `from` up to but not including `to`, atomically.
    fn delete_range(&self, from: &[u8], to: &[u8]) -> Result<()>;
    /// Passes the value of a key to `see`. Returns false if the key does not exist.
    fn get(&self, key: &[u8], see: &mut dyn FnMut(&[u8])) -> Result<bool>;
    /// Passes up to `limit` keys and values to `see`, from key `from` up to but not including `to`. Returns their number.
    fn scan_range(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
        see: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<usize>;
    /// [`Engine::scan_range`] without an end.
    fn scan(&self, from: &[u8], limit: usize, see: &mut dyn FnMut(&[u8], &[u8])) -> Result<usize> {
        self.scan_range(from, None, limit, see)
    }
    /// Compacts the whole store and waits until all background work is done.
    fn settle(&self) -> Result<()>;
    /// Creates a checkpoint of the store in the new directory `to`. Returns false if the engine has no checkpoints.
    fn checkpoint(&self, to: &Path) -> Result<bool> {
        let _ = to;
        Ok(false)
    }
    /// Size of the old versions on the disk, which are kept for reads of the past, in bytes.
    fn history_bytes(&self) -> u64 {
        0
    }
    /// Returns the bytes that flushes and compactions have written since the store was opened, if the engine has them. Its own
    /// threads have written `background_bytes`.
    fn table_bytes(&self, background_bytes: u64) -> Option<u64> {
        let _ = background_bytes;
        None
    }
    /// Statistics of the engine, or an empty string.
    fn notes(&self) -> String {
        String::new()
    }
}

fn bounds<'a>(from: &'a [u8], to: Option<&'a [u8]>) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
    // LMDB does not accept an empty key, not even as the start of a range.
    (
        if from.is_empty() { Bound::Unbounded } else { Bound::Included(from) },
        to.map_or(Bound::Unbounded, Bound::Excluded),
    )
}

/// Checks that this build contains an engine.
///
/// # Errors
/// There is no such engine.
pub fn check(name: &str) -> Result<()> {
    match name {
        "mainstay" | "mainstay-buffered" | "mainstay-no-history" | "fjall" | "redb" => Ok(()),
        "rocksdb" if cfg!(feature = "rocksdb") => Ok(()),
        "lmdb" if cfg!(feature = "lmdb") => Ok(()),
        "rocksdb" | "lmdb" => bail!("this build does not contain {name}; build it with --features {name}"),
        _ => bail!("unknown engine {name}"),
    }
}

/// Opens the store in a directory. Creates it if necessary.
pub fn open(name: &str, dir: &Path, cache_mib: u64) -> Result<Box<dyn Engine>> {
    let cache = cache_mib << 20;
    Ok(match name {
        "mainstay" | "mainstay-buffered" | "mainstay-no-history" => {
            Box::new(mainstay::Mainstay::open(name, dir, cache)?)
        }
        "fjall" => Box::new(fjall::Fjall::open(dir, cache)?),
        "redb" => Box::new(redb::Redb::open(dir, cache)?),
        #[cfg(feature = "rocksdb")]
        "rocksdb" => Box::new(rocksdb::Rocks::open(dir, cache)?),
        #[cfg(feature = "lmdb")]
        "lmdb" => Box::new(lmdb::Lmdb::open(dir)?),
        _ => bail!("this build does not contain engine {name}"),
    })
}
