//! Faults, and ways to make a drill fail on purpose. Faults come from outside: signals, files and
//! ordinary client calls. They must only touch paths that the drill created.

#![expect(clippy::disallowed_methods, reason = "the drill is an outside observer; damage is its task")]

use std::path::{Path, PathBuf};

use anyhow::Context;
use mainstay_backup::repository::scratch::ArchiveSize;
use mainstay_client::Client;

use super::scratch::ScratchCluster;

/// Ways to make a drill fail, which show that it can detect a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Sabotage {
    SkipLedgerWrites,
    DropArchiveObject,
    LoseAcked,
}

/// Kills all nodes at once, then takes their data directories away. Deleting those would add seconds to the outage, so that waits for
/// the end of the drill.
pub(super) async fn lose_region(cluster: &mut ScratchCluster) -> anyhow::Result<()> {
    futures::future::try_join_all(cluster.nodes.iter_mut().map(super::scratch::ScratchNode::kill)).await?;
    for node in &cluster.nodes {
        let moved = std::fs::rename(&node.data, node.data.with_extension("deleted"));
        moved.with_context(|| format!("cannot remove {}", node.data.display()))?;
    }
    Ok(())
}

/// Deletes the bucket in one step, as far as the nodes can see.
pub(super) fn lose_bucket(bucket: &Path) -> anyhow::Result<()> {
    let away = bucket.with_extension("deleted");
    std::fs::rename(bucket, &away).with_context(|| format!("cannot remove {}", bucket.display()))?;
    // An upload may still be writing there. What is left is deleted with the scratch directory.
    let _ = std::fs::remove_dir_all(&away);
    Ok(())
}

/// Deletes the first log object that starts after LSN `above`. Returns its name.
pub(super) fn drop_archive_object(bucket: &Path, above: u64) -> anyhow::Result<String> {
    let mut objects = Vec::new();
    log_objects(&bucket.join("wal"), &mut objects)?;
    objects.sort();
    let path =
        objects.into_iter().find(|object| object.first_lsn > above).context("there is no log object to remove")?.path;
    std::fs::remove_file(&path)?;
    Ok(path.strip_prefix(bucket).unwrap_or(&path).display().to_string())
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LogObject {
    first_lsn: u64,
    path: PathBuf,
}

fn log_objects(dir: &Path, out: &mut Vec<LogObject>) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            log_objects(&entry.path(), out)?;
            continue;
        }
        let name = entry.file_name();
        let range = name.to_str().and_then(|n| n.strip_suffix(".wal")).and_then(|n| n.split_once('-'));
        if let Some(first_lsn) = range.and_then(|(_, first)| u64::from_str_radix(first, 16).ok()) {
            out.push(LogObject { first_lsn, path: entry.path() });
        }
    }
    Ok(())
}

pub(super) fn archive_size(bucket: &Path) -> ArchiveSize {
    let mut objects = Vec::new();
    if log_objects(&bucket.join("wal"), &mut objects).is_err() {
        return ArchiveSize::default();
    }
    let bytes = objects.iter().filter_map(|object| std::fs::metadata(&object.path).ok()).map(|m| m.len()).sum();
    ArchiveSize { objects: objects.len() as u64, bytes }
}

/// Deletes a key without recording it in the ledger.
pub(super) async fn lose_acked(client: &Client, key: &str) -> anyhow::Result<()> {
    client.delete(key).await.map(drop).context("the sabotage itself failed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_object_after_the_base_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let epoch = dir.path().join("wal/t/0000000000000001");
        std::fs::create_dir_all(&epoch).unwrap();
        for (first, last) in [(1, 9), (10, 19), (20, 29)] {
            std::fs::write(epoch.join(format!("{last:016x}-{first:016x}.wal")), b"xy").unwrap();
        }
        std::fs::write(epoch.join("other.json"), b"").unwrap();
        assert_eq!(archive_size(dir.path()), ArchiveSize { objects: 3, bytes: 6 });
        let gone = drop_archive_object(dir.path(), 5).unwrap();
        assert!(gone.ends_with("0000000000000013-000000000000000a.wal"), "{gone}");
        assert_eq!(archive_size(dir.path()), ArchiveSize { objects: 2, bytes: 4 });
        assert!(drop_archive_object(dir.path(), 20).is_err());
    }
}
