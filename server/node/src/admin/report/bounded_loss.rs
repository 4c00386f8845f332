//! The part of a node's status about mode `async` with `max_lag`.

use mainstay_proto::v1;
use mainstay_replication::driver::Driver;
use mainstay_status::max_lag::max_lag_message;

pub(in crate::admin) fn add_to_status(driver: &Driver, out: &mut v1::StatusResponse) {
    let cluster = driver.cluster();
    let Some(rule) = cluster.configuration.as_ref().map(|c| &c.rule) else { return };
    out.bounded_loss = rule.max_lag().map(|max_lag| v1::BoundedLoss {
        max_lag: Some(max_lag_message(max_lag)),
        automatic: rule.policy.accepts_loss,
        // Move the number here, because at the top level of the status it promises that nothing is lost.
        tolerated_failures: std::mem::take(&mut out.tolerated_failures),
        holds_writes: driver.holds_writes(),
    });
}
