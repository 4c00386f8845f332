//! Reports what failovers and recoveries have lost.

use std::sync::Arc;

use mainstay_engine::log::CutTail;
use mainstay_replication::driver::Driver;
use mainstay_status::format::plural::counted;
use mainstay_status::format::size;
use tokio_util::sync::CancellationToken;

use crate::admin::Node;
use crate::events::Kind;

/// Records and reports losses and recoveries, and brings back the mode after them, until `end` is canceled.
pub(super) async fn report(node: Node, driver: Arc<Driver>, end: CancellationToken) {
    tokio::select! {
        () = node.losses.follow(&node.host, &driver) => {}
        () = node.record_recoveries() => {}
        () = node.keep_mode() => {}
        () = report_tails(&node, &driver) => {}
        () = end.cancelled() => {}
    }
}

/// Emits an event whenever lost writes are cut from this node's log.
async fn report_tails(node: &Node, driver: &Driver) {
    let mut tails = driver.lost_tail();
    tails.mark_changed();
    while tails.changed().await.is_ok() {
        let Some(CutTail { path, bytes, .. }) = tails.borrow_and_update().clone() else { continue };
        let Some(lost) = node.lost_file(path).await else { continue };
        let time = size::millis(lost.ts.0.saturating_sub(lost.first_ts.0).div_ceil(1000));
        let text = format!(
            "the cluster continued without {} of this node ({}, written within {time}), which may have been \
             acknowledged; `mainstay cluster lost-writes` shows them",
            counted(lost.writes, "write"),
            size::bytes(bytes)
        );
        node.host.events.emit(Kind::WritesLost, text);
    }
}
