//! Begins the record of the recovery that a restore is part of.

use std::path::Path;
use std::sync::Arc;

use mainstay_engine::Env;
use mainstay_tasks::blocking;

use super::Restored;
use super::plan::{RestorePlan, Target};
use crate::evidence::recovery::{Method, Recovery};
use crate::owner::Keeps;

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
            } else if plan.target == Target::Latest.to_string() && plan.newer_timeline.is_some() {
                format!("the end of timeline {}", plan.timeline)
            } else {
                plan.target.clone()
            },
            kept_epoch: restored.epoch,
            kept_until_us: restored.ts.0,
            last_sign_us: restored.ts.0,
            ended_us,
            closed_fence: plan.closed_fence,
            ..Self::default()
        }
    }

    /// Which archived writes the recovery was meant to keep.
    pub(crate) fn keeps(&self) -> Keeps {
        match self.method {
            Method::Restore if self.target == Target::Latest.to_string() => Keeps::All,
            Method::Restore => Keeps::Target,
            Method::Standby | Method::Promotion => Keeps::Parent,
        }
    }
}

/// Leaves the record in the restored directory. A restore must not fail because of it.
pub(super) async fn leave(env: &Env, dir: &Path, recovery: Recovery) {
    let (fs, dir) = (Arc::clone(&env.fs), dir.to_owned());
    if let Err(error) = blocking(move || recovery.leave_in(&*fs, &dir)).await {
        tracing::warn!(%error, "the restore leaves no record of its target");
    }
}
