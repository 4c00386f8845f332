//! Counts the writes that a fault puts at risk: those that the primary has, and no node that can take over.
//!
//! On one machine, a primary sends each write within a moment. So "nothing is lost" says little unless its data was held back.

use std::time::Duration;

use futures::future::try_join_all;
use mainstay_client::Client;

use crate::scratch::{ScratchCluster, wait_for};

/// The least time for which the data of a primary is held back before its writes are counted.
pub(super) const HOLD_TIME: Duration = Duration::from_millis(200);
/// How much longer the drill waits for a write. The lowest load sends one each second.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits for `time`, and then until the nodes in `failing` have writes that all others lack. The caller has cut them off.
/// Returns the number of these writes, which is 0 if none comes.
pub(super) async fn await_writes(cluster: &ScratchCluster, client: &Client, failing: &[u32], time: Duration) -> u64 {
    let end_of_logs = async |is_failing| {
        let nodes = cluster.nodes.iter().filter(|node| failing.contains(&node.id) == is_failing);
        let answers = try_join_all(nodes.map(|node| client.status(&node.client))).await.ok()?;
        answers.iter().map(|status| status.appended_lsn).max()
    };
    let count = || async {
        let safe = end_of_logs(false).await?;
        end_of_logs(true).await?.checked_sub(safe).filter(|writes| *writes > 0)
    };
    tokio::time::sleep(time).await;
    wait_for("a write at risk", WRITE_TIMEOUT, count).await.unwrap_or(0)
}
