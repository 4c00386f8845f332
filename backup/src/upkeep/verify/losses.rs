//! Compares a repository with its inventory, and lets the operator accept what is lost.

use std::collections::BTreeSet;

use futures::TryStreamExt;
use futures::future::BoxFuture;
use mainstay_engine::Lsn;
use rangemap::RangeInclusiveSet;

use super::{AcceptedGap, Finding, FindingKind, Verifier};
use crate::catalog::base::read_whole;
use crate::catalog::inventory::{self, Items, LogRange};
use crate::catalog::owners::{OwnerDoc, OwnershipState, UnusableRecord};
use crate::catalog::{Catalog, TimelineArchive};
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName, WalName};
use crate::repository::Repository;
use crate::repository::documents::{GapDoc, PointDoc};
use crate::repository::listing::ListedObject;
use crate::repository::remembered::DocumentCache;
use crate::restore::plan::LatestRestore;
use crate::window::Missing;

/// Maximum number of gaps that are reported to the owner. One is enough to start an audit, which finds the others.
const REPORTED_GAPS_MAX: usize = 10;
const NO_INVENTORY: &str =
    "the loss of the oldest backups would go unnoticed, because this release has not written an inventory here yet";
const OUTDATED: &str = "the loss of the oldest backups would go unnoticed, because an older release has pruned this \
                        repository; its inventory starts again when the primary has this release";

const fn records_of(name: WalName) -> LogRange {
    LogRange { timeline: name.timeline, first: name.first, last: name.last }
}

impl Finding {
    /// Returns the object, if the operator can give it up.
    fn acceptable(&self) -> Option<ObjectName> {
        use ObjectName::{Base, Epoch, Gap, Manifest, Point, Table, Timeline, Wal};
        let name = ObjectName::parse(&self.object).filter(|_| self.kind != FindingKind::Frozen)?;
        matches!(name, Base(_) | Point(_) | Table(_) | Manifest(_) | Wal(_) | Timeline(_) | Epoch(..) | Gap(..))
            .then_some(name)
    }

    /// Whether this is a loss of history, which [`accept_losses`] can accept.
    #[must_use]
    pub fn can_be_accepted(&self) -> bool {
        self.acceptable().is_some()
    }
}

/// Accepts the lost or damaged documents and records among `findings`, so that [`verify`](super::verify) no longer
/// counts them as problems. Returns the other findings, which cannot be accepted.
///
/// # Errors
/// `Unaccepted` if the latest state cannot be restored; or an error of the store.
pub fn accept_losses<'a>(repository: &'a Repository, findings: &'a [Finding]) -> BoxFuture<'a, Result<Vec<Finding>>> {
    Box::pin(async move {
        let restorable = async { LatestRestore::plan(repository, None).await?.check().await };
        match restorable.await {
            Err(e @ Error::Store { .. }) if !e.is_unusable() => return Err(e),
            Err(e) => return Err(Error::Unaccepted(Box::new(e))),
            Ok(()) => {}
        }
        let mut losses = Items::default();
        let mut contents = BTreeSet::new();
        let mut others = Vec::new();
        for finding in findings {
            match finding.acceptable() {
                Some(name @ (ObjectName::Table(_) | ObjectName::Manifest(_))) => _ = contents.insert(name),
                Some(ObjectName::Wal(name)) => losses.log.push(records_of(name)),
                Some(name) => _ = losses.objects.insert(name),
                None if matches!(ObjectName::parse(&finding.object), Some(ObjectName::Inventory(_))) => {}
                None => others.push(finding.clone()),
            }
        }
        // The base backups are given up, and not their tables: a later one may upload the same table again.
        if !contents.is_empty() {
            let access = repository.access().await?;
            let mut bases = read_whole(&access, Catalog::load(repository).await?.bases);
            while let Some(base) = bases.try_next().await? {
                if base.objects().any(|object| contents.contains(&object)) {
                    losses.objects.insert(ObjectName::Base(base.id));
                }
            }
        }
        inventory::record_accepted(repository, losses).await?;
        Ok(others)
    })
}

impl Verifier {
    /// Reads the inventory and the record of the owner, which says whether the inventory knows of all prunes. Returns that record.
    pub(super) async fn read_inventory(&mut self) -> Result<Option<OwnerDoc>> {
        let OwnershipState { owner, damage, .. } =
            OwnershipState::read(&self.access, self.cluster, &DocumentCache::default()).await?;
        if let Some(UnusableRecord { name, why }) = damage {
            let problem = format!("cannot be read, so the order of the timelines is inferred: {why}");
            self.report(name, FindingKind::Unusable, problem);
        }
        let inventory = inventory::read(&self.access).await?;
        let has_inventory = inventory.is_some();
        self.inventory = inventory.unwrap_or_default();
        if !has_inventory {
            self.note_unchecked(NO_INVENTORY);
        } else if owner.as_ref().is_some_and(OwnerDoc::has_unrecorded_prune) {
            self.note_unchecked(OUTDATED);
            self.inventory.forget_expected();
        }
        if let Some(number) = self.inventory.lost_entry {
            let problem = "is missing or damaged, so other losses may go unnoticed";
            self.report(ObjectName::Inventory(number), FindingKind::Unusable, problem);
        }
        self.out.accepted_losses = self.inventory.accepted_objects.iter().map(ToString::to_string).collect();
        Ok(owner)
    }

    pub(super) fn is_accepted(&self, object: &str) -> bool {
        match ObjectName::parse(object) {
            Some(ObjectName::Wal(name)) => self.inventory.accepted_log.contains(records_of(name)),
            Some(name) => self.inventory.accepted_objects.contains(&name),
            None => false,
        }
    }

    /// Reports the base backups and restore points that were written and are gone without a prune, and the damaged restore points.
    pub(super) async fn report_lost_documents(&mut self, bases: &[ListedObject]) -> Result<()> {
        let points = self.access.list_objects(ListingScope::Points).await?;
        let present: BTreeSet<_> = bases.iter().chain(&points).map(|listed| listed.name).collect();
        for name in &self.inventory.objects - &present {
            let problem = "is missing, and the inventory has no record that it was deleted on purpose";
            self.report(name, FindingKind::Missing, problem);
        }
        self.read_documents(points, |d: &PointDoc| (d.cluster, ObjectName::Point(d.name)), |_, _| ()).await
    }

    /// Reports the parts of a gap that nobody has accepted.
    pub(super) fn report_gap(&mut self, archive: &TimelineArchive, gap: Missing, documents: &[GapDoc]) {
        let timeline = gap.timeline;
        let own = documents.iter().filter(|doc| doc.timeline == timeline && doc.first_lsn <= doc.last_lsn);
        let mut accepted: RangeInclusiveSet<u64> = own.map(|doc| doc.first_lsn.0..=doc.last_lsn.0).collect();
        self.inventory.filled.of(timeline).into_iter().for_each(|filled| accepted.remove(filled));
        accepted.extend(self.inventory.accepted_log.of(timeline));
        let whole = gap.first.0..=gap.last.0;
        for part in accepted.overlapping(&whole) {
            let first_lsn = gap.first.max(Lsn(*part.start()));
            let last_lsn = gap.last.min(Lsn(*part.end()));
            self.out.accepted_gaps.push(AcceptedGap { timeline, first_lsn, last_lsn });
        }
        for part in accepted.gaps(&whole) {
            let first = Lsn(*part.start());
            let last = Lsn(*part.end());
            let epoch = archive.epochs.values().filter(|f| f.start_lsn <= first).map(|f| f.epoch).max();
            let name = WalName::new(timeline, epoch.unwrap_or_default(), first, last);
            let problem = format!("is missing: nothing in LSN {first}-{last} can be restored");
            self.report(ObjectName::Wal(name), FindingKind::Missing, problem);
        }
    }

    /// Adds the newest log objects among the findings to the record of the damage. No read has failed for them.
    pub(super) async fn report_lost_log(&self) {
        let names = self.out.findings.iter().rev().filter_map(|finding| ObjectName::parse(&finding.object));
        let lost: Vec<_> = names.filter(|name| matches!(name, ObjectName::Wal(_))).take(REPORTED_GAPS_MAX).collect();
        for name in lost {
            self.access.report_damage(name).await;
        }
    }
}
