//! Decides which objects are known to be damaged, from the reports that `repository/damage.rs` writes.
//!
//! A report is only a suspicion, and counts once the object has been read again. So no report has to be withdrawn, and a wrong one
//! does no harm.

use std::collections::BTreeSet;

use super::log_transfer::fetch_object;
use crate::error::{Error, Result};
use crate::names::{DataName, ListingScope, ObjectName};
use crate::repository::access::Access;
use crate::repository::listing::{LIST_PAGE, ListedObject};
use crate::repository::table_copy::read_content;

/// Maximum number of reports that are read.
const READ_MAX: usize = 100 * LIST_PAGE;

impl Access {
    pub(crate) async fn damage_reports(&self) -> Result<DamageReports> {
        let listed = self.find(ListingScope::Damage, READ_MAX, |_| Some(true)).await?;
        Ok(DamageReports(listed.iter().map(|report| report.name).collect()))
    }

    /// Returns the reports that a prune may delete: those that are old, and whose objects are gone.
    pub(crate) async fn obsolete_reports(&self, is_old: impl Fn(&ListedObject) -> bool) -> Result<Vec<ObjectName>> {
        let mut obsolete = Vec::new();
        for report in self.find(ListingScope::Damage, LIST_PAGE, |report| Some(is_old(report))).await? {
            if let ObjectName::Damage(name, _) = report.name
                && self.size(&name.object()).await?.is_none()
            {
                obsolete.push(report.name);
            }
        }
        Ok(obsolete)
    }
}

/// The reports that a repository had at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct DamageReports(BTreeSet<ObjectName>);

impl DamageReports {
    /// Whether there is a report that `earlier` lacks.
    pub(crate) fn has_more_than(&self, earlier: &Self) -> bool {
        !self.0.is_subset(&earlier.0)
    }

    fn about(&self, object: ObjectName) -> impl Iterator<Item = ObjectName> {
        let of_name = |name| self.0.range(ObjectName::Damage(name, 0)..=ObjectName::Damage(name, u64::MAX));
        DataName::of(object).into_iter().flat_map(of_name).copied()
    }

    /// Whether the object has a report, which may be wrong or outdated.
    pub(crate) fn names(&self, object: ObjectName) -> bool {
        self.about(object).next().is_some()
    }

    /// Whether an existing object of this size was reported, and is still damaged. To find out, this reads all of it.
    pub(crate) async fn is_damaged(&self, access: &Access, object: ObjectName, bytes: u64) -> Result<bool> {
        let refuted = &access.reporter.refuted;
        if self.about(object).all(|report| refuted.lock().contains(&report)) {
            return Ok(false);
        }
        let read = match DataName::of(object) {
            Some(DataName::Wal(name)) => Box::pin(fetch_object(access, &name)).await.map(drop),
            Some(DataName::Table(hash) | DataName::Manifest(hash)) => {
                Box::pin(read_content(access, &object, hash, bytes, None, &|_| ())).await
            }
            None => Ok(()),
        };
        if matches!(read, Err(Error::Damaged { .. })) {
            return Ok(true);
        }
        read?;
        let mut refuted = refuted.lock();
        // A prune deletes reports, so a process that runs for years would collect more than there are.
        refuted.retain(|report| self.0.contains(report));
        refuted.extend(self.about(object));
        Ok(false)
    }
}
