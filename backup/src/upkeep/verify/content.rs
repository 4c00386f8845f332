//! Reads log objects, tables and manifests as a restore does, and looks up those that are not in the sample.

use std::collections::HashSet;

use futures::{StreamExt, stream};
use ulid::Ulid;

use super::{FindingKind, Verifier};
use crate::catalog::end::TimelineEnd;
use crate::catalog::log_transfer::fetch_ahead;
use crate::catalog::{LogSlice, PARALLEL_READS, WalRef};
use crate::error::{Error, Result};
use crate::names::{ContentHash, ObjectName};
use crate::repository::access::ObjectState;
use crate::repository::documents::BaseDoc;
use crate::repository::in_flight::TABLES_MAX;
use crate::repository::table_copy::{check_size, read_content};

/// Gets the number of bytes that were read so far.
pub(super) type ProgressCallback<'a> = &'a (dyn Fn(u64) + Send + Sync);

/// A table or a manifest to check, and the base backup that needs it.
pub(super) struct BlobToVerify {
    pub(super) name: ObjectName,
    blake3: ContentHash,
    pub(super) bytes: u64,
    base: Ulid,
}

/// Returns the tables and the manifest of a base backup, except those whose [hashes](ContentHash::start) were `seen` before.
pub(super) fn contents(base: &BaseDoc, seen: &mut HashSet<u64>) -> impl Iterator<Item = BlobToVerify> {
    let tables = base.tables.iter().map(|table| (ObjectName::Table(table.blake3), table.blake3, table.bytes));
    let all = tables.chain([(ObjectName::Manifest(base.manifest.blake3), base.manifest.blake3, base.manifest.bytes)]);
    let new = all.filter(|(_, blake3, _)| seen.insert(blake3.start()));
    new.map(|(name, blake3, bytes)| BlobToVerify { name, blake3, bytes, base: base.id })
}

impl Verifier {
    /// Reads log objects that are in order. `before` is where the last one has ended.
    pub(super) async fn read_log(
        &mut self,
        objects: Vec<WalRef>,
        before: &mut Option<TimelineEnd>,
        progress: ProgressCallback<'_>,
    ) -> Result<()> {
        let whole = |&WalRef { name, bytes }| LogSlice { name, bytes, from: name.first, to: name.last };
        let mut read = fetch_ahead(self.access.clone(), objects.iter().map(whole).collect()).zip(stream::iter(objects));
        while let Some((result, WalRef { name, bytes })) = read.next().await {
            self.out.bytes_read += bytes;
            progress(self.out.bytes_read);
            let Some(fetched) = self.unless_unusable(ObjectName::Wal(name), result)? else {
                continue;
            };
            let header = fetched.object.header;
            // A timeline can fork at an LSN at which the archive of its parent has another record.
            let previous = before.replace(TimelineEnd { timeline: name.timeline, end: header.end() });
            let continues = previous.is_none_or(|TimelineEnd { timeline, end }| {
                name.timeline != timeline || header.prev_lsn != end.lsn || header.prev_chain == end.chain
            });
            if header.cluster != self.cluster {
                self.report(name, FindingKind::Misplaced, "belongs to another cluster");
            } else if !continues {
                self.report(name, FindingKind::Misplaced, "does not continue the log object before it");
            }
        }
        Ok(())
    }

    pub(super) async fn read_contents(&mut self, all: Vec<BlobToVerify>, progress: ProgressCallback<'_>) -> Result<()> {
        let access = self.access.clone();
        let read = |c: BlobToVerify| {
            let access = &access;
            async move {
                let result = match check_size(access, &c.name, c.bytes).await {
                    Ok(()) => read_content(access, &c.name, c.blake3, c.bytes, None, &|_| ()).await,
                    wrong => wrong,
                };
                (c, result)
            }
        };
        let mut read = stream::iter(all).map(read).buffer_unordered(TABLES_MAX);
        while let Some((c, result)) = read.next().await {
            self.out.bytes_read += c.bytes;
            progress(self.out.bytes_read);
            match result {
                Ok(()) => {}
                Err(Error::Damaged { what, .. }) => self.report_content(&c, &what).await?,
                Err(e) if e.is_not_found() => self.report_content(&c, "it is missing").await?,
                Err(e) if e.is_frozen() => self.report_frozen(&c.name),
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Checks that objects exist with the right size, and are not in cold storage.
    pub(super) async fn look_up(&mut self, all: Vec<BlobToVerify>) -> Result<()> {
        let access = self.access.clone();
        let look_up = |c: BlobToVerify| {
            let access = &access;
            async move {
                let result = match access.probe_state(&c.name).await {
                    Ok(ObjectState::Readable(size)) if size == c.bytes => Ok(false),
                    Ok(ObjectState::Frozen) => Ok(true),
                    _ => check_size(access, &c.name, c.bytes).await.map(|()| false),
                };
                (c, result)
            }
        };
        let mut looked_up = stream::iter(all).map(look_up).buffer_unordered(PARALLEL_READS);
        while let Some((c, result)) = looked_up.next().await {
            match result {
                Err(Error::Damaged { what, .. }) => self.report_content(&c, &what).await?,
                Ok(true) => self.report_frozen(&c.name),
                result => _ = result?,
            }
        }
        Ok(())
    }

    /// Reports a table or a manifest, unless its base backup was deleted meanwhile.
    async fn report_content(&mut self, c: &BlobToVerify, what: &str) -> Result<()> {
        if self.access.size(&ObjectName::Base(c.base)).await?.is_some() {
            self.report_damaged(&c.name, &format!("{what}; the base backup {} needs it", c.base));
        }
        Ok(())
    }
}
