//! Compares the settings of this node for the safety of writes with what its cluster does. They apply only to a new cluster, so an
//! operator who reads them may believe in copies that no write gets.

use mainstay_replication::policy::MaxLag;
use mainstay_replication::rule::{CommitRule, Mode};

use crate::config::Config;

/// The settings of the section `replication` that the operator has set on this node.
#[derive(Clone, Copy, Debug)]
pub(in crate::admin) struct SafetySettings {
    mode: Option<Mode>,
    min_in_sync: Option<u8>,
    max_lag: Option<MaxLag>,
    accepts_loss: Option<bool>,
}

impl SafetySettings {
    pub(in crate::admin) fn of(config: &Config) -> Self {
        Self {
            mode: config.mode,
            min_in_sync: config.explicit.contains("replication.min_in_sync").then_some(config.min_in_sync),
            max_lag: config.max_lag,
            accepts_loss: config.accepts_loss,
        }
    }

    /// Returns each setting that differs from the rule, as `KEY=VALUE`.
    pub(in crate::admin) fn differences(self, rule: &CommitRule) -> Vec<String> {
        // Only mode `sync` has a minimum.
        let minimum = if rule.mode == Mode::Sync { rule.min_in_sync } else { 1 };
        let loss = |accepts: bool| if accepts { "auto" } else { "never" };
        let all = [
            self.mode.filter(|own| *own != rule.mode).map(|own| format!("mode={own}")),
            self.min_in_sync.filter(|own| *own != minimum).map(|own| format!("min_in_sync={own}")),
            self.max_lag.filter(|own| Some(*own) != rule.max_lag()).map(|own| format!("max_lag={own}")),
            self.accepts_loss.filter(|own| *own != rule.policy.accepts_loss).map(|own| format!("loss={}", loss(own))),
        ];
        all.into_iter().flatten().map(|setting| format!("replication.{setting}")).collect()
    }
}
