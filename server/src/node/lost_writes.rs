//! Reports what a failover in mode `async` has lost: the bound at first, and the records once the old primary is back.

use std::sync::Arc;

use mainstay_engine::log::CutTail;
use mainstay_replication::driver::Driver;
use tokio_util::sync::CancellationToken;

use crate::admin::{Node, failover_message};
use crate::events::{Kind, emit};
use crate::format::size;
use crate::overview::failover_loss_text;

/// Emits events until `end` is canceled.
pub(super) async fn report(node: Node, driver: Arc<Driver>, end: CancellationToken) {
    tokio::select! {
        () = report_failovers(&driver) => {}
        () = report_tails(&node, &driver) => {}
        () = end.cancelled() => {}
    }
}

/// The new primary's part.
async fn report_failovers(driver: &Driver) {
    let mut losses = driver.failover_loss();
    let mut reported = None;
    losses.mark_changed();
    while losses.changed().await.is_ok() {
        let Some(loss) = *losses.borrow_and_update() else { continue };
        let mut message = failover_message(loss);
        let records = message.records.take();
        if reported.replace(loss.epoch) != Some(loss.epoch) {
            emit(Kind::FailedOverWithLoss, failover_loss_text(&message));
        }
        if records.is_some() {
            emit(Kind::LossMeasured, failover_loss_text(&failover_message(loss)));
        }
    }
}

/// The part of a node that had the lost records.
async fn report_tails(node: &Node, driver: &Driver) {
    let mut tails = driver.lost_tail();
    tails.mark_changed();
    while tails.changed().await.is_ok() {
        let Some(CutTail { path, bytes, .. }) = tails.borrow_and_update().clone() else { continue };
        let Some((lost, first)) = node.lost_file(path).await else { continue };
        let time = size::millis(lost.ts.0.saturating_sub(first.0).div_ceil(1000));
        let text = format!(
            "the cluster continued without {} writes of this node ({}, written within {time}), which may have been \
             acknowledged; `mainstay cluster lost-writes` shows them",
            lost.writes,
            size::bytes(bytes)
        );
        emit(Kind::WritesLost, text);
    }
}
