//! Copies base backups and restore points.

use futures::{StreamExt, TryStreamExt, stream};

use super::{Copier, bases_of};
use crate::base::{MANIFEST_BYTES_MAX, ensure_content, ensure_manifest};
use crate::catalog::Catalog;
use crate::error::{Error, Result};
use crate::pin::Pin;
use crate::repository::create_document;
use crate::repository::documents::{BaseDoc, TableRef, TimelineDoc};
use crate::repository::names::{ContentHash, ObjectName};
use crate::restore::INSTANT_POINT;
use crate::restore_point::read_points;
use crate::table_upload::{parallel_tables, transfer_table};

impl Copier {
    pub(super) async fn bases_of(&self, doc: &TimelineDoc) -> Result<()> {
        let mut points = read_points(&self.source, doc.cluster).await?;
        // Nobody would remove those of instant restores from the copy.
        points.retain(|point| !point.name.to_string().starts_with(INSTANT_POINT));
        let newest = self.progress.base(doc.timeline).map(|at| at.lsn);
        let mut result = Ok(());
        for base in bases_of(&Catalog::load(&self.from).await?, doc.timeline)? {
            let own: Vec<_> = points.iter().filter(|point| point.base == base.id).collect();
            let is_wanted = newest.is_none_or(|lsn| base.at.lsn >= lsn) || !own.is_empty();
            if is_wanted && self.target.size(&ObjectName::Base(base.id)).await?.is_none() {
                match self.copy_base(doc, &base).await {
                    Err(e) if e.is_unusable() => {
                        let point =
                            own.first().map(|point| format!(" (restore point {})", point.name)).unwrap_or_default();
                        let what = format!("cannot copy base backup {}{point} from {}", base.id, self.from.url());
                        result = Err(Error::Uncopied { what, why: e.to_string() });
                        continue;
                    }
                    copied => copied?,
                }
            }
            for point in own {
                if self.target.size(&ObjectName::Point(point.name)).await?.is_none() {
                    self.to.create_restore_point(&point.name.to_string(), base.id).await?;
                }
            }
        }
        result
    }

    /// Copies what the copy lacks of a base backup.
    pub(super) async fn copy_base(&self, doc: &TimelineDoc, base: &BaseDoc) -> Result<()> {
        let pin = self.to.pin("a base backup is being copied").await?;
        let copied = self.copy_pinned(doc, base, &pin).await;
        pin.release().await;
        copied
    }

    async fn copy_pinned(&self, doc: &TimelineDoc, base: &BaseDoc, pin: &Pin) -> Result<()> {
        self.to.state_format_of(&self.from).await?;
        let copies: Vec<_> = base.tables.iter().map(|table| self.copy_table(doc, table)).collect();
        stream::iter(copies).buffer_unordered(parallel_tables(&self.target)).try_collect::<()>().await?;
        let name = ObjectName::Manifest(base.manifest.blake3);
        let manifest = self.source.get(&name, MANIFEST_BYTES_MAX).await?;
        if ContentHash::of(&manifest) != base.manifest.blake3 {
            return Err(Error::damaged(name, "its content does not match the hash in its name"));
        }
        ensure_manifest(&self.to, doc.cluster, manifest).await?;
        pin.check()?;
        self.state_timeline(doc).await?;
        let name = ObjectName::Base(base.id);
        if create_document(&self.target, &name, base).await?.is_some() {
            return Err(self.target.conflict(&name));
        }
        self.to.check_present(doc.cluster).await?;
        self.progress.update(doc.timeline, |has, copied| {
            has.base = has.base.into_iter().chain([base.at.into()]).max_by_key(|at| at.lsn);
            copied.bases += 1;
        });
        Ok(())
    }

    async fn copy_table(&self, doc: &TimelineDoc, table: &TableRef) -> Result<()> {
        let name = ObjectName::Table(table.blake3);
        let send = |replace| transfer_table(&self.source, &self.target, table, replace);
        if ensure_content(&self.to, doc.cluster, &name, table.bytes, send).await? {
            self.progress.update(doc.timeline, |_, copied| copied.bytes += table.bytes);
        }
        Ok(())
    }
}
