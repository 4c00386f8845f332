//! Copies what a report needs: the records of recoveries, and the history of the objectives.

use super::Copier;
use crate::catalog::apart;
use crate::error::Result;
use crate::names::{Listing, ObjectName};
use crate::repository::documents::DOCUMENT_BYTES_MAX;

impl Copier {
    /// Copies all records that the copy lacks, and the history after its newest object.
    pub(super) async fn copy_reports(&self) -> Result<()> {
        let (mut wanted, _) = self.source.list(Listing::Recoveries).await?;
        if !wanted.is_empty() {
            let (held, _) = self.target.list(Listing::Recoveries).await?;
            wanted.retain(|listed| held.iter().all(|own| own.name != listed.name));
        }
        let known = *self.newest_history.lock();
        let newest = match known {
            Some(newest) => newest,
            None => self.target.list(Listing::Objectives).await?.0.last().map_or(ObjectName::Objectives(0), |l| l.name),
        };
        let history = self.source.list_after(Listing::Objectives, newest).await?;
        for listed in wanted.iter().chain(&history) {
            // A report from the copy then has a gap, as one from the source has.
            let Ok(bytes) = apart(self.source.get(&listed.name, DOCUMENT_BYTES_MAX as u64).await)? else { continue };
            self.to.check_present(self.timeline.cluster).await?;
            self.target.create(&listed.name, bytes).await?;
        }
        *self.newest_history.lock() = Some(history.last().map_or(newest, |listed| listed.name));
        Ok(())
    }
}
