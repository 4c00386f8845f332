//! The rules for the clocks of the nodes and the time of the cluster.

use crate::facts::PrimaryFacts;
use crate::format::size;
use crate::{Finding, Kind};

/// Difference between two clocks that needs attention. Synchronized clocks differ by milliseconds.
const CLOCKS_DIFFER_MS: u64 = 1000;
/// Offset between the cluster's time and its machines' clocks that needs attention. The cluster corrects a smaller one
/// by itself within 90 minutes.
const TIME_DIFFERS_MS: u64 = 5000;

pub(super) fn findings(p: &PrimaryFacts) -> Vec<Finding> {
    let mut out = Vec::new();
    if let Some(c) = p.clocks.filter(|c| c.difference_ms > CLOCKS_DIFFER_MS) {
        let ahead = c.ahead;
        let behind = c.behind;
        let difference = size::millis(c.difference_ms);
        let text =
            format!("the clock of node {ahead} is {difference} ahead of that of node {behind}; synchronize them");
        out.push(Finding::new(Kind::ClocksDiffer, text));
    }
    if let Some(time) = p.time.filter(|time| time.offset_ms.unsigned_abs() > TIME_DIFFERS_MS) {
        let next = if time.slowed {
            format!("it runs slow, and is right in {}", size::millis(time.offset_ms.unsigned_abs().saturating_mul(10)))
        } else {
            "check these clocks, and then run `mainstay cluster correct-time`".to_owned()
        };
        let offset = offset_text(time.offset_ms);
        let text = format!("the time of the cluster is {offset}, and so are the times of writes; {next}");
        out.push(Finding::new(Kind::TimeDiffers, text));
    }
    out
}

/// Describes by how much a time is ahead of the clocks of the machines.
#[must_use]
pub fn offset_text(offset_ms: i64) -> String {
    let direction = if offset_ms < 0 { "behind" } else { "ahead of" };
    format!("{} {direction} the clocks of its machines", size::millis(offset_ms.unsigned_abs()))
}
