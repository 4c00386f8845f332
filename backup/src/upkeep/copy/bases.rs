//! Copies base backups and restore points.

use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::Lsn;

use super::catalogs::load_source;
use super::{Copier, CopyScope};
use crate::catalog::base::fetch_manifest;
use crate::catalog::damage::DamageReports;
use crate::catalog::restore_point::{bases_named, namesake};
use crate::catalog::{inventory, split_object_error};
use crate::error::{Error, Result};
use crate::names::{INSTANT_POINT, ObjectName};
use crate::repository::create_document;
use crate::repository::documents::{BaseDoc, BaseSummary, PointDoc, TableRef, TimelineDoc};
use crate::repository::pin::Pin;
use crate::repository::table_upload::{parallel_tables, transfer_table};
use crate::upload::base::{ensure_content, ensure_manifest};

/// Whether a restore point belongs into a copy. Nobody would remove those of instant restores there.
pub(super) fn is_copied(point: &PointDoc) -> bool {
    !point.name.to_string().starts_with(INSTANT_POINT)
}

impl Copier {
    pub(super) async fn bases_of(&self, doc: &TimelineDoc) -> Result<()> {
        self.record_log(doc.timeline).await?;
        let mut result = Ok(());
        let mut skip = |what: String, e: Error| result = Err(Error::Uncopied { what, why: e.to_string() });
        let no_point = |url: &str| format!("cannot read a restore point in {url}");
        let points = self.kept_points().await?.into_iter();
        let mut points: Vec<_> =
            points.filter_map(|p| p.map_err(|e| skip(no_point(self.from.url()), e)).ok()).collect();
        points.retain(is_copied);
        if self.scope == CopyScope::Latest {
            let held = self.to.restore_points().await?;
            points.retain(|point| held.contains_key(&point.name.to_string()));
        }
        let newest = self.progress.base(doc.timeline).map(|at| at.lsn);
        let since = if self.scope == CopyScope::Latest { Lsn::MAX } else { newest.unwrap_or(doc.start_lsn) };
        let mut source = load_source(&self.from, &self.documents, doc.timeline, since).await?;
        source.add_bases(&self.source, &self.documents, |id| points.iter().any(|point| point.base == id)).await?;
        for base in self.kept_bases(&source, doc.timeline)? {
            let own: Vec<_> = points.iter().filter(|point| point.base == base.id).collect();
            let is_wanted =
                (self.scope != CopyScope::Latest && newest.is_none_or(|lsn| base.at.lsn >= lsn)) || !own.is_empty();
            if is_wanted && self.target.size(&ObjectName::Base(base.id)).await?.is_none() {
                match self.copy_base(doc, &base).await {
                    Err(e) if e.is_unusable() => {
                        let point =
                            own.first().map(|point| format!(" (restore point {})", point.name)).unwrap_or_default();
                        skip(format!("cannot copy base backup {}{point} from {}", base.id, self.from.url()), e);
                        continue;
                    }
                    copied => copied?,
                }
            }
            for point in own {
                if let Err(e) = split_object_error(self.copy_point(point).await)? {
                    skip(no_point(self.to.url()), e);
                }
            }
        }
        result
    }

    /// Copies a restore point whose base backup the copy has.
    pub(super) async fn copy_point(&self, point: &PointDoc) -> Result<()> {
        let name = point.name.to_string();
        match bases_named(&self.target, point.cluster, &name).await? {
            held if held.contains(&point.base) => Ok(()),
            held if held.is_empty() => self.to.create_restore_point(&name, point.base).await,
            _ => self.to.create_restore_point(&namesake(&name, point.base), point.base).await,
        }
    }

    /// Copies what the copy lacks of a base backup.
    pub(super) async fn copy_base(&self, doc: &TimelineDoc, base: &BaseSummary) -> Result<()> {
        let base = &base.read_whole(&self.source).await?;
        let pin = self.to.pin("a base backup is being copied").await?;
        let copied = self.copy_pinned(doc, base, &pin).await;
        pin.release().await;
        copied
    }

    async fn copy_pinned(&self, doc: &TimelineDoc, base: &BaseDoc, pin: &Pin) -> Result<()> {
        self.to.state_format_of(&self.from).await?;
        let reports = self.target.damage_reports().await?;
        let copies: Vec<_> = base.tables.iter().map(|table| self.copy_table(doc, table, &reports)).collect();
        stream::iter(copies).buffer_unordered(parallel_tables(&self.target)).try_collect::<()>().await?;
        ensure_manifest(&self.to, &reports, doc.cluster, fetch_manifest(&self.source, base).await?).await?;
        pin.check()?;
        self.state_timeline(doc).await?;
        let name = ObjectName::Base(base.id);
        if create_document(&self.target, &name, base).await?.is_some() {
            return Err(self.target.conflict(&name));
        }
        self.to.check_present(doc.cluster).await?;
        inventory::record_written(&self.to, name).await?;
        self.progress.update(doc.timeline, |progress, copied| {
            progress.base = progress.base.into_iter().chain([base.at.into()]).max_by_key(|at| at.lsn);
            copied.bases += 1;
        });
        Ok(())
    }

    async fn copy_table(&self, doc: &TimelineDoc, table: &TableRef, reports: &DamageReports) -> Result<()> {
        let name = ObjectName::Table(table.blake3);
        let send = |replace| transfer_table(&self.source, &self.target, table, replace);
        if ensure_content(&self.to, reports, doc.cluster, &name, table.bytes, send).await? {
            self.progress.update(doc.timeline, |_, copied| copied.bytes += table.bytes);
        }
        Ok(())
    }
}
