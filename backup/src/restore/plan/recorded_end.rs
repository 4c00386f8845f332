//! Compares a restore to the latest state with the end of the log that the inventory has recorded.
//!
//! A log that has lost its end looks like a shorter one. A restore does not need the inventory, so a failure to read it only warns.

use tokio::time::timeout;

use super::RestorePlan;
use super::recent::{PlanAnswer, PlanRequest};
use crate::catalog::inventory::{self, Inventory, LogRange};
use crate::error::Result;
use crate::names::{ObjectName, WalName};
use crate::repository::Repository;
use crate::repository::versions::HINT_TIMEOUT;

/// Returns the records after a plan that were archived, unless the operator has accepted their loss.
fn lost_after(plan: &RestorePlan, inventory: &Inventory) -> Option<LogRange> {
    let recorded = inventory.log_of(plan.timeline)?;
    let lost = LogRange { first: recorded.first.max(plan.landing_lsn.next()), ..recorded };
    (lost.first <= lost.last && !inventory.accepted_log.contains(lost)).then_some(lost)
}

fn note_unchecked(plan: &mut RestorePlan) {
    let text = "could not check whether the end of the log was deleted: the inventory cannot be read";
    plan.unchecked_end = Some(text.to_owned());
    plan.notes.push(text.to_owned());
}

impl PlanRequest<'_> {
    /// Plans a restore to the latest state. The plan has a problem if the log was longer.
    pub(super) async fn answer_with_inventory(self, repository: &Repository) -> Result<PlanAnswer> {
        let read = timeout(HINT_TIMEOUT, async { inventory::read(&repository.access().await?).await });
        let (answer, read) = futures::join!(self.answer(repository), read);
        let PlanAnswer { mut plan, mut planner } = answer?;
        let Ok(Ok(inventory)) = read else {
            note_unchecked(&mut plan);
            return Ok(PlanAnswer { plan, planner });
        };
        let inventory = inventory.unwrap_or_default();
        if lost_after(&plan, &inventory).is_some() {
            // A running cluster may have archived these records after the plan's listing.
            PlanAnswer { plan, planner } = self.answer(repository).await?;
        }
        if let Some(LogRange { timeline, first, last }) = lost_after(&plan, &inventory) {
            let epoch = plan.slices.last().map_or(plan.base.at.epoch, |slice| slice.name.epoch);
            let name = ObjectName::Wal(WalName::new(timeline, epoch, first, last));
            let problem = format!("{name} is missing: LSN {first}-{last} were archived, and cannot be restored");
            plan.problem_objects.insert(problem.clone(), name);
            plan.problems.push(problem);
        }
        if inventory.lost_entry.is_some() {
            note_unchecked(&mut plan);
        }
        Ok(PlanAnswer { plan, planner })
    }
}
