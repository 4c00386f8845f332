//! What clocks and the time of the cluster mean for users.

use mainstay_proto::v1::StatusResponse;

use crate::format::size;

/// Difference between two clocks that needs attention. Synchronized clocks differ by milliseconds.
const CLOCKS_DIFFER_MS: u64 = 1000;
/// Difference between the cluster and its machines that needs attention. It corrects a smaller one by itself within 90 minutes.
pub const TIME_DIFFERS_MS: u64 = 5000;

/// Says that the clocks of two nodes differ by too much, as far as the node with this status knows.
#[must_use]
pub fn clocks_differ(s: &StatusResponse) -> Option<String> {
    let c = s.clocks.as_ref().filter(|c| c.difference_ms > CLOCKS_DIFFER_MS)?;
    let difference = size::millis(c.difference_ms);
    Some(format!("the clock of node {} is {difference} ahead of that of node {}; synchronize them", c.ahead, c.behind))
}

/// Describes by how much a time is ahead of the clocks of the machines.
#[must_use]
pub fn offset_text(offset_ms: i64) -> String {
    let direction = if offset_ms < 0 { "behind" } else { "ahead of" };
    format!("{} {direction} the clocks of its machines", size::millis(offset_ms.unsigned_abs()))
}

/// Says that the time of the cluster differs from its machines by too much. `s` is the status of the primary.
#[must_use]
pub fn time_differs(s: &StatusResponse) -> Option<String> {
    let time = s.time.filter(|time| time.offset_ms.unsigned_abs() > TIME_DIFFERS_MS)?;
    let next = match time.slowed {
        true => {
            format!("it runs slow, and is right in {}", size::millis(time.offset_ms.unsigned_abs().saturating_mul(10)))
        }
        false => "check these clocks, and then run `mainstay cluster correct-time`".to_owned(),
    };
    Some(format!("the time of the cluster is {}, and so are the times of writes; {next}", offset_text(time.offset_ms)))
}
