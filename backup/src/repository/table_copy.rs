//! Downloads single tables from a repository, to restore a base backup or to replace a damaged table.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use mainstay_engine::ClusterId;
use mainstay_engine::fs::{File, Fs, OpenMode, SYNC_BYTES};
use mainstay_engine::store::final_if_sync;
use mainstay_engine::table::TableFile;
use mainstay_tasks::blocking;

use crate::error::{Error, Result};
use crate::names::{ContentHash, ObjectName};
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::TableRef;
use crate::repository::in_flight::ranges;

/// Downloads `table` into the new file `to`, verifies its hash and syncs it. Returns false if the repository does not
/// have the table, which is so when no base backup was taken since the table was written.
///
/// # Errors
/// `NoRepository`, `ForeignCluster`, `Damaged` if the object does not match its name, or an error of the store or the
/// file. The caller then removes `to`. A failed sync ends the process and returns the engine's `Stopped` \[I3\],
/// because the process has a store open on this disk.
pub async fn copy_table(
    repository: &Repository,
    cluster: ClusterId,
    table: &TableFile,
    to: &Path,
    progress: impl Fn(u64) + Sync,
) -> Result<bool> {
    repository.verify_owner(Some(cluster)).await?;
    let access = repository.access().await?;
    let hash = ContentHash(table.blake3);
    if access.size(&ObjectName::Table(hash)).await?.is_none() {
        return Ok(false);
    }
    let env = repository.env();
    match download_table(&access, Arc::clone(&env.fs), (to, SyncPolicy::Often), hash, table.bytes, &progress).await {
        Ok(()) => Ok(true),
        Err(Error::NotSynced { source, .. }) => {
            Err(final_if_sync(env, mainstay_engine::Error::failed_sync(to, source)).into())
        }
        Err(e) => Err(e),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SyncPolicy {
    /// Syncs once, which is fastest.
    AtEnd,
    /// After each [`SYNC_BYTES`], because a running node has its log on that disk.
    Often,
}

#[derive(Clone)]
pub(crate) struct DownloadFile {
    file: Arc<dyn File>,
    path: PathBuf,
    sync_policy: SyncPolicy,
}

impl DownloadFile {
    fn write(&self, part: &[u8], offset: u64) -> Result<()> {
        let step = if self.sync_policy == SyncPolicy::Often { SYNC_BYTES as usize } else { part.len().max(1) };
        for (piece, at) in part.chunks(step).zip((offset..).step_by(step)) {
            self.file.write_all_at(piece, at).map_err(Error::io("write", &self.path))?;
            if self.sync_policy == SyncPolicy::Often && piece.len() == step {
                self.sync()?;
            }
        }
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        self.file.sync_data().map_err(Error::not_synced(&self.path))
    }
}

/// Downloads the table with this hash and size into the new file `path`, verifies it and syncs it.
pub(crate) async fn download_table(
    access: &Access,
    fs: Arc<dyn Fs>,
    (path, sync_policy): (&Path, SyncPolicy),
    blake3: ContentHash,
    bytes: u64,
    advance: &(impl Fn(u64) + Sync),
) -> Result<()> {
    let name = ObjectName::Table(blake3);
    let path = path.to_owned();
    check_size(access, &name, bytes).await?;
    let file = blocking({
        let path = path.clone();
        move || fs.open(&path, OpenMode::CreateNew).map_err(Error::io("create", &path))
    })
    .await?;
    let output = DownloadFile { file, path, sync_policy };
    read_content(access, &name, blake3, bytes, Some(&output), advance).await?;
    blocking(move || output.sync()).await
}

/// Reads a range that a table must have.
pub(crate) async fn read_range(access: &Access, table: &TableRef, range: Range<u64>) -> Result<Bytes> {
    let name = ObjectName::Table(table.blake3);
    let read = match access.get_range(&name, range.clone()).await {
        Ok(bytes) if bytes.len() as u64 == range.end - range.start => Ok(bytes),
        Ok(_) => Err(Error::damaged(name, format!("it does not have {} bytes", table.bytes))),
        Err(e) if e.is_not_found() => Err(Error::damaged(name, "it is missing from the repository")),
        Err(e) => Err(e),
    };
    access.reporting(read).await
}

pub(crate) async fn check_size(access: &Access, name: &ObjectName, bytes: u64) -> Result<()> {
    let checked = match access.size(name).await? {
        Some(found) if found == bytes => Ok(()),
        Some(found) => Err(Error::damaged(name, format!("it has {found} bytes instead of {bytes}"))),
        None => Err(Error::damaged(name, "it is missing from the repository")),
    };
    access.reporting(checked).await
}

/// Reads `bytes` of an object, many parts at once, and verifies its hash. Writes it to the file `to`, if there is one.
/// All calls for one repository share a limit on their memory.
pub(crate) async fn read_content(
    access: &Access,
    name: &ObjectName,
    blake3: ContentHash,
    bytes: u64,
    to: Option<&DownloadFile>,
    advance: &(impl Fn(u64) + Sync),
) -> Result<()> {
    access.reporting(read_and_hash(access, name, blake3, bytes, to, advance).await).await
}

async fn read_and_hash(
    access: &Access,
    name: &ObjectName,
    blake3: ContentHash,
    bytes: u64,
    to: Option<&DownloadFile>,
    advance: &(impl Fn(u64) + Sync),
) -> Result<()> {
    let mut hash = blake3::Hasher::new();
    let read = {
        let access = access.clone();
        let name = *name;
        move |range: Range<u64>| {
            let access = access.clone();
            (range.end - range.start, async move { Ok((range.clone(), access.get_range(&name, range).await?)) })
        }
    };
    let mut parts = access.transfers().downloads.in_order(ranges(bytes).map(read));
    while let Some((Range { start: offset, end }, part)) = parts.try_next().await? {
        if part.len() as u64 != end - offset {
            return Err(Error::damaged(name, format!("reading {offset}..{end} returned {} bytes", part.len())));
        }
        let to = to.cloned();
        hash = blocking(move || {
            hash.update(&part);
            to.map_or(Ok(()), |to| to.write(&part, offset)).map(|()| hash)
        })
        .await?;
        advance(end - offset);
    }
    if hash.finalize() != blake3.0 {
        return Err(Error::damaged(name, "its content does not match the hash in its name"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use mainstay_engine::fs::sim::{OpClass, SimFs};

    use super::*;

    #[test]
    fn a_running_node_syncs_a_download_in_small_steps() {
        let part: Vec<u8> = (0..3 * SYNC_BYTES + 5).map(|n| (n % 251) as u8).collect();
        for (sync_policy, count) in [(SyncPolicy::AtEnd, 0), (SyncPolicy::Often, 6)] {
            let fs = SimFs::new(1);
            let path = PathBuf::from("/table");
            let output =
                DownloadFile { file: fs.open(&path, OpenMode::CreateNew).unwrap(), path: path.clone(), sync_policy };
            [0, part.len() as u64].into_iter().for_each(|offset| output.write(&part, offset).unwrap());
            assert_eq!(fs.class_count(OpClass::SyncData), count);
            assert!(fs.read_all(&path).unwrap() == part.repeat(2));
        }
    }
}
