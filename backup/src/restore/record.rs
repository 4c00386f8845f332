//! Begins the record of the recovery that a restore is part of.

use std::path::Path;
use std::sync::Arc;

use mainstay_engine::Env;
use mainstay_tasks::blocking;

use super::RestoreResult;
use super::plan::{RestorePlan, TargetKind};
use crate::evidence::recovery::{Recovery, RecoveryMethod};
use crate::owner::ExpectedWrites;

impl Recovery {
    /// Returns what a restore that has just ended knows about the recovery.
    #[must_use]
    pub fn of_restore(plan: &RestorePlan, restored: &RestoreResult, ended_us: u64) -> Self {
        let (target, keeps) = match (plan.target_kind, plan.newer_timeline) {
            (TargetKind::Latest, None) => (plan.target.clone(), ExpectedWrites::All),
            (TargetKind::Latest, Some(_)) => (format!("the end of timeline {}", plan.timeline), ExpectedWrites::Target),
            // The record is public, but the key of `--before` is not.
            (TargetKind::Before, _) => ("the moment before a change".to_owned(), ExpectedWrites::Target),
            (TargetKind::Moment, _) => (plan.target.clone(), ExpectedWrites::Target),
        };
        Self {
            cluster: plan.cluster,
            parent: plan.landing_timeline,
            source: plan.url.clone(),
            target,
            keeps: Some(keeps),
            kept_epoch: restored.epoch,
            kept_until_us: restored.ts.0,
            last_sign_us: restored.ts.0,
            ended_us,
            closed_fence: plan.closed_fence,
            restored_base: (!plan.base.tables.is_empty()).then_some(plan.base.id),
            ..Self::default()
        }
    }

    /// Which archived writes the recovery was meant to keep. A record of a release before 0.7.0 says that only in its text.
    pub(crate) fn keeps(&self) -> ExpectedWrites {
        self.keeps.unwrap_or(match self.method {
            RecoveryMethod::Restore if self.target == "latest" => ExpectedWrites::All,
            RecoveryMethod::Restore => ExpectedWrites::Target,
            RecoveryMethod::Standby | RecoveryMethod::Promotion => ExpectedWrites::Parent,
        })
    }
}

/// Leaves the record in the restored directory. A restore must not fail because of it.
pub(super) async fn leave(env: &Env, dir: &Path, recovery: Recovery) {
    let fs = Arc::clone(&env.fs);
    let dir = dir.to_owned();
    if let Err(error) = blocking(move || recovery.leave_in(&*fs, &dir)).await {
        tracing::warn!(%error, "the restore leaves no record of its target");
    }
}
