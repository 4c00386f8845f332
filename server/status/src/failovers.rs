//! Describes the bound of mode `async`, and what failovers within it have lost.

use mainstay_proto::v1::{FailoverLoss, MaxLag};
use serde::Serialize;

use super::facts::PrimaryFacts;
use crate::format::plural::counted_as;
use crate::format::{size, time};

/// The bound of mode `async`.
#[derive(Debug, Serialize)]
pub(crate) struct LossBound {
    max_lag_ms: Option<u64>,
    max_lag_bytes: Option<u64>,
    /// `auto` or `never`.
    loss: &'static str,
    /// Number of nodes that can fail now without an operator, with a loss within the bound.
    survives_node_failures: u32,
}

/// What a failover without the former primary has lost.
#[derive(Debug, Serialize)]
pub struct FailoverSummary {
    from_node: u64,
    /// Number of lost records. Unknown until the former primary has returned.
    lost_records: Option<u64>,
    pub sentence: String,
}

pub(super) fn bound(p: &PrimaryFacts) -> Option<LossBound> {
    let b = p.bound?;
    let MaxLag { ms, bytes } = b.max_lag?;
    Some(LossBound {
        max_lag_ms: (ms > 0).then_some(ms),
        max_lag_bytes: (bytes > 0).then_some(bytes),
        loss: if b.automatic { "auto" } else { "never" },
        survives_node_failures: b.tolerated_failures,
    })
}

pub(super) fn last(p: &PrimaryFacts) -> Option<FailoverSummary> {
    Some(describe("Last", p.last_failover.as_ref()?))
}

pub(super) fn earlier(p: &PrimaryFacts) -> Vec<FailoverSummary> {
    p.earlier_failovers.iter().map(|loss| describe("Earlier", loss)).collect()
}

fn describe(which: &str, loss: &FailoverLoss) -> FailoverSummary {
    let when = if loss.time_us == 0 { String::new() } else { format!(" at {}", time::utc_seconds(loss.time_us)) };
    let sentence = format!("{which} failover{when}: node {} {}.", loss.to_node_id, failover_loss_text(loss));
    FailoverSummary { from_node: loss.node_id, lost_records: loss.records, sentence }
}

pub(super) fn amount(max_lag: Option<MaxLag>) -> String {
    match max_lag.unwrap_or_default() {
        // Rounding could promise less than the bound.
        MaxLag { ms, bytes: 0 } if !ms.is_multiple_of(100) => format!("{ms} ms"),
        MaxLag { ms: ms @ 120_000.., bytes: 0 } => format!("{} s", ms.div_ceil(1000)),
        MaxLag { ms, bytes: 0 } => size::millis(ms),
        MaxLag { bytes, .. } => size::bytes(bytes),
    }
}

/// Says what a failover has lost, as far as that is known. The subject is the new primary.
#[must_use]
pub fn failover_loss_text(loss: &FailoverLoss) -> String {
    let from = loss.node_id;
    match loss.records {
        None if loss.set_back => format!(
            "took over without node {from}, which has returned with an earlier state of its disk; at most {} of acknowledged \
             writes are lost, and it is not known which",
            amount(loss.max_lag)
        ),
        None => format!(
            "took over without node {from}; at most {} of acknowledged writes are lost, and node {from} has them",
            amount(loss.max_lag)
        ),
        Some(0) => {
            format!(
                "took over without node {from}, which has returned; nothing was lost, unless its disk was rolled back"
            )
        }
        Some(records) => format!(
            "took over without node {from}, which has returned; {} lost, including any that were not \
             acknowledged yet; `mainstay cluster lost-writes` shows them",
            counted_as(records, "record was", "records were")
        ),
    }
}
