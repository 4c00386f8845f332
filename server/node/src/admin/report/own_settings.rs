//! Compares the settings of this node for the safety of writes with what its cluster does. They apply only to a new cluster, so an
//! operator who reads them may believe in copies that no write gets.

use mainstay_replication::policy::MaxLag;
use mainstay_replication::rule::Mode;

use crate::archive::ModeChoice;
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

    /// Returns each setting that differs from a mode, as `KEY=VALUE`.
    pub(in crate::admin) fn differences(self, other: ModeChoice) -> Vec<String> {
        let loss = |accepts: bool| if accepts { "auto" } else { "never" };
        let all = [
            self.mode.filter(|own| *own != other.copies.mode).map(|own| format!("mode={own}")),
            self.min_in_sync.filter(|own| *own != other.copies.min_in_sync).map(|own| format!("min_in_sync={own}")),
            self.max_lag.filter(|own| Some(*own) != other.max_lag).map(|own| format!("max_lag={own}")),
            self.accepts_loss.filter(|own| *own != other.accepts_loss).map(|own| format!("loss={}", loss(own))),
        ];
        all.into_iter().flatten().map(|setting| format!("replication.{setting}")).collect()
    }
}
