//! Keeps a loss in the source from passing for a complete copy.
//!
//! A copier steps over what it cannot find, so that the rest is safe. But after a successful copy, people delete the source, and with
//! it the chance to bring a lost object back. So a copy that an operator starts fails at its end, until the loss is accepted.

use mainstay_engine::{Lsn, TimelineId};

use super::catalogs::bases_of;
use super::{Copier, CopyScope};
use crate::catalog::Catalog;
use crate::catalog::inventory::{self, Inventory};
use crate::catalog::restore_point::read_each_point;
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::repository::Repository;
use crate::repository::documents::{BaseSummary, PointDoc};
use crate::restore::plan::{Target, plan};
use crate::upkeep::verify::verify;

/// What the source had when the copier started. A cluster's copier has the default, because its audits report the losses.
#[derive(Debug, Default)]
pub(super) struct SourceState {
    pub(super) inventory: Inventory,
    /// The last record that a restore from the source has reached.
    restorable: Lsn,
    /// The documents that this restore had to do without, and its other warnings.
    problems: Vec<String>,
}

impl SourceState {
    pub(super) async fn read(from: &Repository, timeline: TimelineId, scope: CopyScope) -> Result<Self> {
        if scope == CopyScope::Continue {
            return Ok(Self::default());
        }
        let inventory = inventory::read(&from.access().await?).await?.unwrap_or_default();
        match plan(from, Target::Latest, Some(timeline)).await {
            Ok(plan) => Ok(Self { inventory, restorable: plan.landing_lsn, problems: plan.problems }),
            Err(e @ Error::Store { .. }) if !e.is_unusable() => Err(e),
            // The copy still gets what is there.
            Err(_) => Ok(Self { inventory, ..Self::default() }),
        }
    }

    fn is_accepted(&self, name: ObjectName) -> bool {
        self.inventory.accepted_objects.contains(&name)
    }
}

impl Copier {
    /// Returns the base backups of a timeline in the source, oldest first, without those that the operator has given up.
    pub(super) fn kept_bases(&self, source: &Catalog, timeline: TimelineId) -> Result<Vec<BaseSummary>> {
        let mut bases = bases_of(source, timeline)?;
        bases.retain(|base| !self.at_start.is_accepted(ObjectName::Base(base.id)));
        Ok(bases)
    }

    /// Returns each restore point of the source that the operator has not given up, or why it is unusable.
    pub(super) async fn kept_points(&self) -> Result<Vec<Result<PointDoc>>> {
        let mut points = read_each_point(&self.source, self.timeline.cluster).await?;
        let is_accepted = |e: &Error| e.unusable_object().is_some_and(|name| self.at_start.is_accepted(name));
        points.retain(|point| !point.as_ref().is_err_and(is_accepted));
        Ok(points)
    }

    /// Returns the error for something that the source has lost.
    pub(super) fn lost_in_source(&self, loss: impl std::fmt::Display) -> Error {
        let what = format!("cannot copy all history from {}", self.from.url());
        let why = format!(
            "{loss}; bring that back, or give it up with `mainstay backup verify --accept-loss` on that repository"
        );
        Error::Uncopied { what, why }
    }

    /// Fails if a restore from the source gets further than the copy, or if a whole copy has met a loss that nobody has accepted.
    pub(super) async fn check_source(&self) -> Result<()> {
        let SourceState { restorable, problems, .. } = &self.at_start;
        let end = self.progress.end(self.timeline()).unwrap_or_default().lsn;
        if end < *restorable {
            let what =
                format!("{} ends at LSN {end}, but {} can restore LSN {restorable}", self.to.url(), self.from.url());
            let advice = "keep the source until it has a new base backup, and then copy again".to_owned();
            let why: Vec<_> = problems.iter().cloned().chain([advice]).collect();
            return Err(Error::Uncopied { what, why: why.join("; ") });
        }
        if self.scope != CopyScope::All {
            return Ok(());
        }
        let findings = verify(&self.from, 0.0, |_, _| ()).await?.findings;
        let loss = findings.iter().find(|finding| finding.can_be_accepted());
        loss.map_or(Ok(()), |loss| Err(self.lost_in_source(format!("{} {}", loss.object, loss.problem))))
    }
}
