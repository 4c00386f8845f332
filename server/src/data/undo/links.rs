//! Makes sure that this cluster has the writes of its linked clusters. A write that has not arrived would lose against that of an undo,
//! which has a newer stamp.

use std::time::Duration;

use mainstay_client::Client;
use mainstay_node::codes::Exit;
use mainstay_proto::v1::LinkStatus;
use tokio::time::Instant;

use crate::failure::Hint;

/// Time between two looks at the links. A link that follows reports twice a second that it has everything.
const POLL: Duration = Duration::from_millis(100);

/// Waits until each link has brought all that the other cluster had at `since`. Returns the refusal if that takes longer than `timeout`.
pub(super) async fn catch_up(client: &Client, since: Instant, timeout: Duration) -> anyhow::Result<Result<(), Hint>> {
    let deadline = Instant::now() + timeout;
    loop {
        let allowed = since.elapsed();
        let is_behind = |link: &LinkStatus| link.behind_ms.is_none_or(|ms| Duration::from_millis(ms) > allowed);
        let Some(link) = client.links().await?.links.into_iter().find(is_behind) else { return Ok(Ok(())) };
        if Instant::now() >= deadline {
            let name = link.cluster.map(|cluster| cluster.name).unwrap_or_default();
            return Ok(Err(Hint {
                what: format!("the link to {name} is behind, so an undo could replace later writes of that cluster"),
                next: "`mainstay link list` shows why; run this command again when the link has caught up, or after `mainstay link \
                       remove` if that cluster is gone for good"
                    .to_owned(),
                exit: Exit::Failed,
            }));
        }
        tokio::time::sleep(POLL).await;
    }
}
