//! If `status` exits with 0, the operator may take down any one node, provided that the members and the mode allow that.
//!
//! The judge works that out from the manual. It does not rely on the number that `status` names.

use std::time::Duration;

use anyhow::ensure;
use tokio::time::Instant;

use super::broken;
use super::trials::FAILOVER_TIMEOUT;
use crate::cluster::Cluster;
use crate::node::{CLIENT_PORT, NodeRole};
use crate::until;

/// Maximum time to wait for exit code 0.
const FINE_TIMEOUT: Duration = Duration::from_secs(30);

/// What decides whether a healthy cluster survives the failure of a node.
#[derive(Debug)]
struct Shape<'a> {
    mode: &'a str,
    voters: usize,
    witnesses: usize,
    min_in_sync: usize,
    /// Whether mode `async` has `--loss auto`.
    accepts_loss: bool,
}

impl Shape<'_> {
    fn survives_one(&self) -> bool {
        let left = self.voters.saturating_sub(1);
        let is_quorum = left * 2 > self.voters;
        let is_sync = left >= self.min_in_sync.max(1);
        let can_commit = match self.mode.split_once(':') {
            Some((_, replicas)) => replicas.parse().is_ok_and(|replicas: usize| left > replicas),
            None if self.mode == "sync" => is_sync,
            None if self.mode == "quorum" => is_quorum,
            None => self.accepts_loss && (is_quorum || is_sync),
        };
        can_commit && self.voters + self.witnesses >= 3
    }
}

impl Cluster {
    /// Whether the story has done something that may stop writes after a failover, and that `status` need not know of.
    fn has_unseen_trouble(&mut self) -> bool {
        let has_rival = self.on(NodeRole::Rival).any(|node| node.is_running());
        let hides_damage = self.on(NodeRole::Member).any(|node| node.hidden.is_some());
        has_rival || hides_damage || self.hampers.iter().any(|verb| verb != "narrow") || self.may_miss_rpo()
    }

    async fn should_survive(&mut self, primary: u32) -> anyhow::Result<bool> {
        let address = self.node(primary)?.address(CLIENT_PORT);
        let Ok(status) = self.client(NodeRole::Member)?.status(&address).await else { return Ok(false) };
        let count = |part| status.members.iter().filter(|member| member.part == part).count();
        let shape = Shape {
            mode: &status.mode,
            voters: count("voter"),
            witnesses: count("witness"),
            min_in_sync: status.min_in_sync as usize,
            accepts_loss: status.bounded_loss.as_ref().is_some_and(|bound| bound.automatic),
        };
        Ok(shape.survives_one())
    }
}

/// Waits for exit code 0 as a rolling restart does, and kills a node at once: that of the target's `part`, or a random one.
pub(crate) async fn try_survival(cluster: &mut Cluster, part: &str) -> anyhow::Result<bool> {
    if cluster.has_unseen_trouble() {
        return Ok(false);
    }
    cluster.wait_for_detection().await;
    let mut fine = None;
    until(FINE_TIMEOUT, async || {
        fine = Some(cluster.status().await?).filter(|status| status.is_fine);
        Ok(fine.is_some())
    })
    .await?;
    let Some((status, (primary, _))) = fine.and_then(|status| status.primary().map(|primary| (status, primary))) else {
        return Ok(false);
    };
    let candidates = cluster.select(if part.is_empty() { "all" } else { part }).await?;
    let (Some(victim), true) = (fastrand::choice(candidates), cluster.should_survive(primary).await?) else {
        return Ok(false);
    };
    cluster.node(victim)?.kill().await;
    cluster.network.drop_connections(victim);
    cluster.failed_at = Instant::now();
    // The load alone could saturate a slow network.
    let has_load = cluster.load.set_steady(false).await;
    let said = format!("`status` has exited with 0 and said: {}", status.sentences());
    if !cluster.works(NodeRole::Member, FAILOVER_TIMEOUT).await? {
        let now = cluster.status().await?.complaints();
        return Err(broken("status", format!("writes stop without node {victim}, but {said}Now: {now}")));
    }
    // A lagging replica may have caught up in the time that a failover is allowed.
    let has_promised =
        status.survives() > 0 || status.json["bounded_loss"]["survives_node_failures"].as_u64() > Some(0);
    let is_old = cluster.node(primary)?.binary.clone() != cluster.binaries.binary;
    ensure!(has_promised || is_old, broken("status", format!("members and mode allow a failure, but {said}")));
    cluster.load.set_steady(has_load).await;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_and_mode_decide_whether_a_cluster_should_survive() {
        for (mode, voters, witnesses, min_in_sync, accepts_loss, expected) in [
            ("quorum", 3, 0, 1, false, true),
            ("quorum", 2, 1, 1, false, false),
            ("sync", 2, 0, 1, false, false),
            ("sync", 2, 1, 1, false, true),
            ("sync", 2, 1, 2, false, false),
            ("sync", 1, 2, 1, false, false),
            ("semi-sync:1", 3, 0, 1, false, true),
            ("semi-sync:1", 2, 1, 1, false, false),
            ("semi-sync:2", 3, 0, 1, false, false),
            ("async", 3, 0, 1, false, false),
            ("async", 3, 0, 1, true, true),
            ("async", 2, 1, 1, true, true),
        ] {
            let shape = Shape { mode, voters, witnesses, min_in_sync, accepts_loss };
            assert_eq!(shape.survives_one(), expected, "{shape:?}");
        }
    }
}
