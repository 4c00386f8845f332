//! Begins the record of the recovery that a restore is part of.

use super::Restored;
use super::plan::RestorePlan;
use crate::evidence::recovery::Recovery;

impl Recovery {
    /// Returns what a restore that has just ended knows about the recovery.
    #[must_use]
    pub fn of_restore(plan: &RestorePlan, restored: &Restored, ended_us: u64) -> Self {
        Self {
            cluster: plan.cluster,
            parent: plan.landing_timeline,
            source: plan.url.clone(),
            // The record is public, but the key of `--before` is not.
            target: if plan.target.starts_with("before ") {
                "the moment before a change".to_owned()
            } else {
                plan.target.clone()
            },
            kept_epoch: restored.epoch,
            kept_until_us: restored.ts.0,
            last_sign_us: restored.ts.0,
            ended_us,
            ..Self::default()
        }
    }
}
