//! Tries what `status` promises.

use std::time::Duration;

use anyhow::ensure;
use mainstay_client::{Ack, Write};
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

use super::{broken, data};
use crate::cluster::Cluster;
use crate::ledger::Attempt;
use crate::load::{Data, PREFIX};
use crate::node::{NodeRole, SoakNode};
use crate::until;

/// Time in which `status` must notice a failed node.
const NODE_DETECTION: Duration = Duration::from_secs(3);
/// Time in which `status` must notice that a repository has lost objects, if it is checked every few seconds.
const REPOSITORY_DETECTION: Duration = Duration::from_secs(20);
/// Time in which `status` must notice another cluster that continues the same data.
const RIVAL_DETECTION: Duration = Duration::from_secs(70);
/// Maximum time until a cluster works after a failure that it survives.
pub(super) const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time to wait for the promise that a repository has everything.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(5);

impl Cluster {
    /// Waits until `status` must know of the last failure.
    pub(crate) async fn wait_for_detection(&self) {
        sleep_until(self.failed_at + NODE_DETECTION).await;
    }

    /// Returns a founder that has been dead for so long that `status` must not be fine. A spare may take its place.
    pub(crate) fn must_miss(&self) -> Option<u32> {
        let is_missed = |node: &&SoakNode| {
            let is_member =
                node.side == NodeRole::Member && !node.may_be_removed && node.flags.iter().any(|f| f == "--peers");
            is_member && node.killed_at.is_some_and(|at| at.elapsed() > NODE_DETECTION)
        };
        let may_be_replaced = self.is_harmed || self.nodes.iter().any(|node| node.part == "spare");
        self.nodes.iter().find(is_missed).filter(|_| !may_be_replaced).map(|node| node.id)
    }
}

/// A healthy cluster takes the writes of its user at every port.
pub(super) async fn try_ports(cluster: &Cluster) -> anyhow::Result<()> {
    let mut closed = None;
    until(FAILOVER_TIMEOUT, async || {
        closed = cluster.load.closed_door().await;
        Ok(closed.is_none())
    })
    .await?;
    closed.map_or(Ok(()), |door| Err(broken("status", format!("`status` is fine, but no write passes {door}"))))
}

/// While `status` is fine, no node has damage that it has met before.
pub(super) async fn try_scrub(cluster: &mut Cluster) -> anyhow::Result<()> {
    if cluster.was_damaged && cluster.on(NodeRole::Member).all(|node| node.hidden.is_none()) {
        let output = cluster.shell().run("scrub").await?;
        ensure!(
            output.code != 4,
            broken("status", format!("`status` is fine, but known damage remains: {}", output.out))
        );
    }
    Ok(())
}

/// Kills as many nodes as the cluster says it survives, the primary first.
pub(crate) async fn try_failover(cluster: &mut Cluster) -> anyhow::Result<bool> {
    cluster.wait_for_detection().await;
    let status = cluster.status().await?;
    let Some((primary, _)) = status.primary().filter(|_| status.survives() > 0 && cluster.must_take_writes()) else {
        return Ok(false);
    };
    let mut victims: Vec<_> =
        cluster.on(NodeRole::Member).filter_map(|n| (n.is_running() && !n.is_paused).then_some(n)).collect();
    victims.sort_by_key(|node| node.id != primary);
    for node in victims.into_iter().take(status.survives()) {
        node.kill().await;
    }
    cluster.failed_at = Instant::now();
    if !cluster.works(NodeRole::Member, FAILOVER_TIMEOUT).await? {
        let now = cluster.status().await?.complaints();
        return Err(broken("status", format!("the cluster does not survive after: {}Now: {now}", status.sentences())));
    }
    Ok(true)
}

pub(super) fn exported(lines: &str) -> Data {
    let field = |line: &Value, name: &str| line[name].as_str().unwrap_or_default().to_owned();
    lines
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .map(|l| (field(&l, "key"), field(&l, "value")))
        .collect()
}

pub(super) fn export_flags(cluster: &Cluster) -> String {
    format!("--data {} --prefix {PREFIX}", cluster.dir.join("trial").display())
}

/// While `status` is fine, a cluster with a repository archives its writes.
pub(crate) async fn try_archive(cluster: &mut Cluster) -> anyhow::Result<()> {
    let can_archive = cluster.repository.as_ref().is_some_and(|store| !store.fails && store.harmed_at.is_none());
    if !can_archive || cluster.may_be_off || !cluster.hampers.is_empty() || !cluster.cuts.is_empty() {
        return Ok(());
    }
    let mut error = None;
    // Nodes that have just started are not fine yet.
    cluster.wait_for_detection().await;
    until(REPOSITORY_DETECTION, async || {
        error = cluster.client(NodeRole::Member)?.write(Write::new().put("probe", "1").ack(Ack::Archived)).await.err();
        if error.is_some() && !cluster.status().await?.is_fine {
            error = None;
        }
        Ok(error.is_none())
    })
    .await?;
    error.map_or(Ok(()), |e| Err(broken("status", format!("`status` is fine, but nothing is archived: {e}"))))
}

/// Restores each repository of which `status` says that it has every write.
pub(crate) async fn try_restore(cluster: &mut Cluster) -> anyhow::Result<bool> {
    let has_load = cluster.load.set_steady(false).await;
    let mut is_tried = false;
    for is_copy in [false, true] {
        let Some(store) = cluster.store(is_copy).filter(|store| !store.fails) else { continue };
        let is_checked = cluster.setup.has("test-restores") || cluster.setup.has("short-timers") && !store.is_damaged;
        match store.harmed_at {
            Some(at) if is_checked => sleep_until(at.max(cluster.failed_at) + REPOSITORY_DETECTION).await,
            Some(_) => continue,
            None => {}
        }
        let mut asked = Instant::now();
        let is_promised = until(ARCHIVE_TIMEOUT, async || {
            asked = Instant::now();
            let status = cluster.status().await?;
            let has_all = status.sentences().contains("nothing acknowledged would be lost");
            Ok(if is_copy { status.json["copy"]["rpo_records"] == 0 } else { has_all })
        });
        if !is_promised.await? {
            continue;
        }
        let Some(store) = cluster.store(is_copy) else { continue };
        let output = cluster.restore(store, &export_flags(cluster)).await?;
        let said =
            format!("`status` says that the {} has everything, but", if is_copy { "copy" } else { "repository" });
        ensure!(output.has_succeeded(), broken("restore", format!("{said} a restore fails: {}", output.err)));
        data::check_keys(&cluster.ledger.entries(), cluster.index, &[cluster.index], &exported(&output.out), asked)
            .map_err(|e| broken("restore", format!("{said} a restore is wrong: {e}")))?;
        is_tried = true;
    }
    cluster.load.set_steady(has_load).await;
    Ok(is_tried)
}

/// A write that was acknowledged as archived can be restored from some timeline, even if the cluster was allowed to lose it.
pub(super) async fn try_timelines(cluster: &Cluster, data: &Data) -> anyhow::Result<()> {
    let Some(store) = cluster.repository.as_ref().filter(|store| store.harmed_at.is_none()) else { return Ok(()) };
    let is_archived = |attempt: &Attempt| {
        let is_here =
            attempt.cluster == cluster.index && store.has_all_since.is_some_and(|since| since <= attempt.sent);
        is_here && attempt.outcome.has_level("archived")
    };
    let mut all = data.clone();
    let lost = |all: &Data| data::describe(&data::lost(&cluster.ledger.entries(), all, is_archived));
    for timeline in &cluster.timelines {
        if lost(&all).is_some() {
            let flags = format!("{} --timeline {timeline}", export_flags(cluster));
            all.extend(exported(&cluster.restore(store, &flags).await?.out));
        }
    }
    lost(&all).map_or(Ok(()), |what| Err(broken("archived", format!("no timeline can restore {what}"))))
}

/// If two clusters take writes for the same data, one of them says so. Then the other one is shut down.
pub(super) async fn try_rivals(cluster: &mut Cluster) -> anyhow::Result<()> {
    let is_any = cluster.on(NodeRole::Rival).any(|node| node.is_running());
    if is_any
        && cluster.works(NodeRole::Rival, NODE_DETECTION).await?
        && cluster.works(NodeRole::Member, NODE_DETECTION).await?
    {
        let is_reported = until(RIVAL_DETECTION, async || {
            let both =
                cluster.shell_of(NodeRole::Rival).status().await?.complaints() + &cluster.status().await?.complaints();
            Ok(["another cluster", "two clusters", "archives nothing"].iter().any(|words| both.contains(words)))
        });
        let is_reported = is_reported.await?;
        // Without a working repository, they share nothing.
        let can_know = cluster.repository.as_ref().is_some_and(|store| store.harmed_at.is_none());
        ensure!(is_reported || !can_know, broken("two-clusters", "both take writes, and neither says so".to_owned()));
    }
    for node in cluster.on(NodeRole::Rival) {
        node.kill().await;
        node.side = NodeRole::Gone;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_has_the_times_that_the_judge_allows() {
        let page = include_str!("../../README.md");
        for (event, time) in [
            ("| a node fails", NODE_DETECTION),
            ("| a repository loses", REPOSITORY_DETECTION),
            ("| a second cluster", RIVAL_DETECTION),
        ] {
            let row = page.lines().find(|row| row.starts_with(event)).expect(event);
            assert!(row.contains(&format!(" {} s", time.as_secs())), "{row}");
        }
    }
}
