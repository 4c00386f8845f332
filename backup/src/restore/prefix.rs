//! Restores only the keys with a prefix. Of the base backup, it downloads the blocks that can hold them. The log passes through a
//! filter.
//!
//! A table of which only some blocks are needed becomes a file with holes. Its hash cannot be verified, but the checksum of each
//! block is, before any key is returned \[I11\].

use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream, try_join};
use mainstay_engine::fs::{Fs, OpenMode};
use mainstay_engine::restore::Excerpt;
use mainstay_engine::tree::Scan;
use mainstay_tasks::blocking;

use super::destination::Destination;
use super::resume::ReplayStart;
use super::selection::{BaseSelection, TableParts};
use super::{Followed, Restore, RestoreOptions, unless_stopped, with_fallback, with_pin};
use crate::catalog::base::table_path;
use crate::error::{Error, Result};
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::TableRef;
use crate::repository::in_flight::{TABLES_MAX, ranges};
use crate::repository::table_copy::read_range;
use crate::restore::plan::RestorePlan;

/// The verified keys with a prefix, in a directory that no node can open.
pub struct RestoredKeys {
    pub(super) excerpt: Excerpt,
    destination: Destination,
    fs: Arc<dyn Fs>,
    /// Number of bytes that the last attempt has downloaded.
    pub bytes: u64,
}

impl fmt::Debug for RestoredKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RestoredKeys").field("directory", &self.destination.work).finish_non_exhaustive()
    }
}

impl RestoredKeys {
    /// Iterates over the keys that existed at the restored moment. It reads from the disk.
    #[must_use]
    pub fn scan(&self) -> Scan {
        self.excerpt.scan()
    }

    /// Removes the data, and the directory unless it existed before.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn remove(self) -> Result<()> {
        drop(self.excerpt);
        self.destination.discard(&*self.fs)
    }
}

/// Restores only the keys with [`RestorePlan::prefix`].
///
/// # Errors
/// Those of [`restore`](super::restore).
pub fn restore_keys<'a>(
    repository: &'a Repository,
    plan: &'a RestorePlan,
    dir: &'a Path,
    options: &'a RestoreOptions,
) -> BoxFuture<'a, Result<Followed<RestoredKeys>>> {
    restore_prefix(repository, plan, plan.prefix.as_deref().unwrap_or_default().as_bytes(), dir, options)
}

/// Like [`restore_keys`], for a prefix that need not be text.
pub(super) fn restore_prefix<'a>(
    repository: &'a Repository,
    plan: &'a RestorePlan,
    prefix: &'a [u8],
    dir: &'a Path,
    options: &'a RestoreOptions,
) -> BoxFuture<'a, Result<Followed<RestoredKeys>>> {
    Box::pin(with_fallback(repository, plan, dir, options, move |plan| {
        Box::pin(async move {
            let build = |access, _| build(repository, access, &plan, prefix, dir, options);
            with_pin(repository, &plan, dir, options, build).await
        })
    }))
}

async fn build(
    repository: &Repository,
    access: Access,
    plan: &RestorePlan,
    prefix: &[u8],
    dir: &Path,
    options: &RestoreOptions,
) -> Result<RestoredKeys> {
    let env = repository.env();
    let prefix = prefix.to_vec();
    let selection = unless_stopped(options, dir, BaseSelection::of(&access, &plan.base, &prefix)).await?;
    // No later restore continues this replay, because it lacks other keys.
    let origin = format!("keys {:016x}\n", env.rng.next_u64());
    let fs = Arc::clone(&env.fs);
    let target = dir.to_owned();
    let whole = selection.whole.clone();
    let destination = blocking(move || Destination::prepare(&*fs, &target, &whole, &origin)).await?;
    let restore = Restore::new(repository, &access, plan, dir, &destination, options);
    let bytes = unless_stopped(options, dir, restore.fetch_selection(&selection)).await?;

    let tables: Vec<_> = selection.sizes().map(|table| table.id.0).collect();
    let BaseSelection { manifest, parts, read_bytes, .. } = selection;
    let store_env = env.clone();
    let work = destination.work.clone();
    let engine = options.engine.clone();
    let create = move |manifest: Option<&[u8]>| {
        let excerpt = Excerpt::create(store_env, &work, &engine, manifest, &tables, &prefix)?;
        parts.iter().try_for_each(|part| excerpt.verify(part.table.id.0))?;
        Ok(excerpt)
    };
    let excerpt = restore.replay(ReplayStart::at_base(plan, manifest), create).await?.store;
    let bytes = read_bytes + bytes + plan.slices.iter().map(|slice| slice.bytes).sum::<u64>();
    Ok(RestoredKeys { excerpt, destination, fs: Arc::clone(&env.fs), bytes })
}

impl Restore<'_> {
    /// Downloads the selected tables and parts of tables. Returns the number of downloaded bytes.
    async fn fetch_selection(&self, selection: &BaseSelection) -> Result<u64> {
        let bytes = selection.sizes().filter(|table| !self.reused.contains(&table.id)).map(|table| table.bytes).sum();
        self.check_free(bytes, "").await?;
        let advance = self.fetch_progress(selection.sizes());
        let parts: Vec<_> = selection
            .parts
            .iter()
            .map(|TableParts { table, ranges }| self.fetch_parts(*table, ranges, &advance))
            .collect();
        let parts = stream::iter(parts).buffer_unordered(TABLES_MAX).try_collect::<()>();
        try_join!(self.fetch_tables(&selection.whole, &advance), parts)?;
        Ok(bytes)
    }

    async fn fetch_parts(&self, table: TableRef, needed: &[Range<u64>], advance: &(impl Fn(u64) + Sync)) -> Result<()> {
        let fs = Arc::clone(&self.env.fs);
        let path = table_path(&self.work, table.id.0);
        let new = path.clone();
        let file = blocking(move || fs.open(&new, OpenMode::CreateNew).map_err(Error::io("create", &new))).await?;
        let mut reads = Vec::new();
        for Range { start, end } in needed.iter().cloned() {
            reads.extend(ranges(end - start).map(|range| {
                let access = self.access.clone();
                let range = start + range.start..start + range.end;
                (range.end - range.start, async move { Ok((range.start, read_range(&access, &table, range).await?)) })
            }));
        }
        let mut parts = self.access.transfers().downloads.in_order(reads.into_iter());
        while let Some((offset, part)) = parts.try_next().await? {
            let file = Arc::clone(&file);
            let path = path.clone();
            let bytes = part.len() as u64;
            blocking(move || file.write_all_at(&part, offset).map_err(Error::io("write", &path))).await?;
            advance(bytes);
        }
        Ok(())
    }
}
