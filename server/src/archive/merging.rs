//! Merges the small log objects in the repository, while this node is the primary.

use std::time::Duration;

use mainstay_backup::timers::scaled;
use mainstay_backup::{Merged, Merger, Repository, WriterId};

/// Time between two runs.
const INTERVAL: Duration = Duration::from_secs(3600);

pub(super) async fn merge_log(repository: Repository, writer: WriterId) {
    let mut merger = Merger::new(repository, writer);
    loop {
        tokio::time::sleep(scaled(INTERVAL)).await;
        match merger.run().await {
            Ok(Merged { created: 0, deleted: 0 }) => {}
            Ok(Merged { created, deleted }) => tracing::info!(created, deleted, "merged small log objects"),
            Err(e) => tracing::warn!(error = %e, "cannot merge small log objects; trying again in an hour"),
        }
    }
}
