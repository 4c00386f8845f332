//! Copies what a report needs: the records of recoveries, and the history of the objectives.

use super::Copier;
use crate::catalog::split_object_error;
use crate::error::Result;
use crate::evidence::objectives::list_history;
use crate::names::{ListingScope, ObjectName};
use crate::repository::documents::DOCUMENT_BYTES_MAX;

/// Two nodes may upload their history in another order than that of its names, by up to this time.
const OVERLAP_US: u64 = 3_600_000_000;

impl Copier {
    /// Copies all records that the copy lacks, and the newest part of the history.
    pub(super) async fn copy_reports(&self) -> Result<()> {
        let mut wanted = self.source.list_objects(ListingScope::Recoveries).await?;
        if !wanted.is_empty() {
            let held = self.target.list_objects(ListingScope::Recoveries).await?;
            wanted.retain(|listed| held.iter().all(|own| own.name != listed.name));
        }
        let known = self.newest_history.lock().clone();
        let held = match known {
            Some(held) => held,
            None => {
                let since_us = self.to.env().clock.wall().0.saturating_sub(2 * OVERLAP_US);
                newest(list_history(&self.target, since_us, 2).await?.iter().map(|listed| listed.name).collect())
            }
        };
        let mut history = self.source.list_after(ListingScope::Objectives, overlap_start(&held)).await?;
        history.retain(|listed| !held.contains(&listed.name));
        for listed in wanted.iter().chain(&history) {
            // A report from the copy then has a gap, as one from the source has.
            let Ok(bytes) = split_object_error(self.source.get(&listed.name, DOCUMENT_BYTES_MAX as u64).await)? else {
                continue;
            };
            self.to.check_present(self.timeline.cluster).await?;
            self.target.create(&listed.name, bytes).await?;
        }
        *self.newest_history.lock() = Some(newest(history.iter().map(|listed| listed.name).chain(held).collect()));
        Ok(())
    }
}

/// Returns the name after which the copy may lack objects of the history, if it has those in `held`.
fn overlap_start(held: &[ObjectName]) -> ObjectName {
    match held.iter().max() {
        Some(ObjectName::Objectives(us)) => ObjectName::Objectives(us.saturating_sub(OVERLAP_US)),
        _ => ObjectName::Objectives(0),
    }
}

fn newest(mut held: Vec<ObjectName>) -> Vec<ObjectName> {
    let start = overlap_start(&held);
    held.retain(|name| *name > start);
    held
}
