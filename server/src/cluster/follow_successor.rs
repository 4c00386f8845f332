//! `mainstay cluster follow-successor`: makes a standby follow its cluster to a new timeline.

use std::time::Duration;

use clap::Args;
use mainstay_client::Client;
use mainstay_node::codes::Exit;
use serde_json::json;

use super::print;
use crate::failure::Hint;
use crate::{GlobalArgs, connect};

/// Maximum wait for the restart, unless `--timeout` is longer. The standby may first have to replay the log of older timelines.
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(200);

/// Make a standby follow its cluster after a restore or a promotion
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay cluster follow-successor --node standby:7400

The standby moves its old data to a subdirectory replaced-…, and starts again from the newest base backup.")]
pub struct FollowSuccessorArgs {
    /// Client address of the standby
    #[arg(long, value_name = "HOST:PORT")]
    node: String,
}

pub(super) async fn run(
    global: &GlobalArgs,
    FollowSuccessorArgs { node }: FollowSuccessorArgs,
) -> anyhow::Result<Exit> {
    let client = connect::client(global)?;
    let old = client.status(&node).await?.timeline;
    let is_changed = client.follow_successor(&node).await? != old;
    if !is_changed {
        let text = format!("{node} already follows timeline {old}, the newest one in its repository");
        return print(global, json!({ "addr": node, "timeline": old, "changed": false }), || text);
    }
    let restarted = tokio::time::timeout(RESTART_TIMEOUT.max(global.timeout), new_timeline(&client, &node, &old));
    let timeline = restarted.await.map_err(|_| Hint {
        what: format!("{node} is restarting to follow the new timeline, but does not answer yet"),
        next: "its log shows the progress, or why it cannot start".to_owned(),
        exit: Exit::Unknown,
    })?;
    let text = format!(
        "{node} follows timeline {timeline}, and `mainstay status` shows when it has caught up; its old data is in a subdirectory \
         replaced-…, which you can delete"
    );
    print(global, json!({ "addr": node, "timeline": timeline, "changed": true }), || text)
}

/// Waits until the node has opened data of another timeline than `old`.
async fn new_timeline(client: &Client, node: &str, old: &str) -> String {
    loop {
        match client.status(node).await {
            Ok(status) if status.applied_lsn > 0 && status.timeline != old => return status.timeline,
            _ => tokio::time::sleep(POLL).await,
        }
    }
}
