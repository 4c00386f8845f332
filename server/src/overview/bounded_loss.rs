//! What mode `async` with a bound means for users: whether the cluster fails over by itself, and what that has lost.

use mainstay_proto::v1::{FailoverLoss, MaxLag, StatusResponse};
use serde::Serialize;

use crate::format::{size, time};

/// The bound of mode `async`.
#[derive(Debug, Serialize)]
pub(crate) struct Bound {
    max_lag_ms: Option<u64>,
    max_lag_bytes: Option<u64>,
    /// `auto` or `never`.
    loss: &'static str,
    /// Number of nodes that can fail now without an operator, with a loss within the bound.
    pub(crate) survives_node_failures: u32,
}

/// What a failover without the former primary has lost.
#[derive(Debug, Serialize)]
pub(crate) struct LastFailover {
    from_node: u64,
    /// Not known until that node has returned.
    lost_records: Option<u64>,
    pub(crate) sentence: String,
}

pub(super) fn bound(s: &StatusResponse) -> Option<Bound> {
    let b = s.bounded_loss.as_ref()?;
    let MaxLag { ms, bytes } = b.max_lag?;
    Some(Bound {
        max_lag_ms: (ms > 0).then_some(ms),
        max_lag_bytes: (bytes > 0).then_some(bytes),
        loss: if b.automatic { "auto" } else { "never" },
        survives_node_failures: b.tolerated_failures,
    })
}

pub(super) fn last_failover(s: &StatusResponse) -> Option<LastFailover> {
    Some(describe("Last", s.failover_loss.as_ref()?, s))
}

pub(super) fn earlier_failovers(s: &StatusResponse) -> Vec<LastFailover> {
    s.earlier_losses.iter().map(|loss| describe("Earlier", loss, s)).collect()
}

fn describe(which: &str, loss: &FailoverLoss, s: &StatusResponse) -> LastFailover {
    // Older releases know only the failover to the present primary.
    let node = if loss.to_node_id == 0 { s.node_id } else { loss.to_node_id };
    let when = if loss.time_us == 0 { String::new() } else { format!(" at {}", time::utc_seconds(loss.time_us)) };
    let sentence = format!("{which} failover{when}: node {node} {}.", failover_loss_text(loss));
    LastFailover { from_node: loss.node_id, lost_records: loss.records, sentence }
}

fn amount(max_lag: Option<MaxLag>) -> String {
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
            format!("took over without node {from}, which has returned; nothing was lost, unless its disk was set back")
        }
        Some(records) => format!(
            "took over without node {from}, which has returned; {records} records were lost, including any that were not \
             acknowledged yet; `mainstay cluster lost-writes` shows them"
        ),
    }
}

/// Says which failures the cluster survives, if it fails over by itself. `state` describes the mode and the nodes.
pub(super) fn survival(s: &StatusResponse, state: &str) -> Option<String> {
    let b = s.bounded_loss.as_ref().filter(|b| b.automatic)?;
    let loss = format!("without an operator, and loses at most {} of acknowledged writes", amount(b.max_lag));
    match b.tolerated_failures {
        0 => None,
        1 => Some(format!("Survives the failure of any 1 node now {loss} ({state}).")),
        n => Some(format!("Survives the failure of any {n} nodes now {loss} ({state}).")),
    }
}

/// Returns what needs attention. `s` is the status of the primary.
pub(super) fn attention(s: &StatusResponse) -> Vec<String> {
    let Some(b) = &s.bounded_loss else { return Vec::new() };
    let mut out = Vec::new();
    let left = s.members.iter().find(|m| m.part == "voter" && !m.in_sync);
    if let Some(left) = left.filter(|_| b.automatic && s.degraded) {
        out.push(format!("there is no automatic failover until node {} has returned and caught up", left.node_id));
    }
    if b.holds_writes {
        out.push(format!(
            "writes wait, because the replicas are as far behind as max_lag ({}) allows",
            amount(b.max_lag)
        ));
    }
    out
}
