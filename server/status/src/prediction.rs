//! Describes the predicted time of a recovery. `status`, the console and the report all use these words.

use std::time::Duration;

use mainstay_backup::evidence::objectives::notes::PredictionBasis;
use mainstay_backup::evidence::prediction::{RateSource, TransferRate};
use mainstay_proto::v1;

use crate::format::size;

/// A shorter transfer is not worth a mention.
const TRANSFER_MIN: Duration = Duration::from_millis(100);

/// What a prediction rests on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assumptions {
    /// Number of nodes that vote.
    pub(crate) nodes: u64,
    /// The predicted time with `restore --instant`.
    pub(crate) instant_ms: Option<u64>,
    pub(crate) transfer_bytes: u64,
    pub(crate) rate: TransferRate,
}

/// The assumptions of a release before 0.9.0, which predicts the restore of one node.
impl Default for Assumptions {
    fn default() -> Self {
        PredictionBasis::default().into()
    }
}

impl From<PredictionBasis> for Assumptions {
    fn from(PredictionBasis { layout, transfer_bytes, instant_ms, .. }: PredictionBasis) -> Self {
        Self { nodes: layout.nodes, instant_ms, transfer_bytes, rate: layout.rate }
    }
}

impl From<v1::PredictionBasis> for Assumptions {
    fn from(basis: v1::PredictionBasis) -> Self {
        let source = match (basis.is_rate_limited, basis.is_rate_measured) {
            (true, _) => RateSource::Limit,
            (false, true) => RateSource::Measured,
            (false, false) => RateSource::Assumed,
        };
        Self {
            nodes: basis.nodes,
            instant_ms: Some(basis.instant_ms),
            transfer_bytes: basis.transfer_bytes,
            rate: TransferRate { bytes_per_second: basis.transfer_rate, source },
        }
    }
}

impl Assumptions {
    /// The cluster that the prediction is for, such as "3 nodes".
    #[must_use]
    pub fn cluster(&self) -> String {
        if self.nodes > 1 { format!("{} nodes", self.nodes) } else { "one node".to_owned() }
    }

    /// Names the transfer between the nodes and its rate, in a clause that begins with a comma. Empty if there is hardly any.
    #[must_use]
    pub fn transfer(&self) -> String {
        if self.rate.time(self.transfer_bytes) < TRANSFER_MIN {
            return String::new();
        }
        let rate = size::bytes(self.rate.bytes_per_second);
        let rate = match self.rate.source {
            RateSource::Assumed => format!("an assumed {rate}/s"),
            RateSource::Measured => format!("the measured {rate}/s"),
            RateSource::Limit => format!("{rate}/s (replication.copy_rate)"),
        };
        format!(", including a transfer of {} between the nodes at {rate}", size::bytes(self.transfer_bytes))
    }

    /// Says how long a recovery would take.
    pub(crate) fn describe(&self, ms: u64) -> String {
        format!("a recovery of {} would take {}{}", self.cluster(), about(ms), self.transfer())
    }

    /// Returns the time with `--instant`, if that meets an objective.
    pub(crate) fn instant_within(&self, objective_ms: u64) -> Option<u64> {
        self.instant_ms.filter(|ms| *ms <= objective_ms)
    }
}

/// Formats a predicted time. Below a second, it mostly consists of constants, so its milliseconds would mislead.
#[must_use]
pub fn about(ms: u64) -> String {
    if ms < 1_000 { "about 1 s or less".to_owned() } else { format!("about {}", size::millis(ms)) }
}
