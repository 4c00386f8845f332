//! Two data centers with two nodes each, and a witness in a third zone. The network to the second one stalls, and then the first one is
//! destroyed with the primary. It is rebuilt with empty disks, and then the second one is destroyed.
//!
//! Before each loss, the drill notes what the primary says that it would cost.

#![expect(clippy::disallowed_methods, reason = "the drill is an outside observer; damage is its task")]

use std::time::Duration;

use anyhow::{Context, ensure};
use mainstay_client::{Client, StatusResponse};
use mainstay_status::format::time;

use super::failover::new_primary;
use super::{ReadBackData, STEP_TIMEOUT, ScenarioRun, at_risk};
use crate::measure::{SampleKind, first};
use crate::network::{CutDirection, Network, SiteCut};
use crate::scratch::{ScratchCluster, ScratchNode, primary, wait_for};

/// The setting `node.degrade_after`, unless the user gives another one.
pub const DEGRADE_AFTER: Duration = Duration::from_secs(30);
/// The nodes with data. The witness has the next ID.
pub(crate) const NODES: u32 = 4;
/// The least time for which the network stalls. Without the setting, a primary waits for a second.
const STALL_TIME: Duration = Duration::from_millis(1600);
/// Time between the last poll of the primary and its end. A primary that has stopped waiting acknowledges writes in it.
const LAST_MOMENT: Duration = Duration::from_millis(400);

/// A data center.
#[derive(Clone, Copy)]
struct Site {
    zone: &'static str,
    nodes: [u32; 2],
}

const A: Site = Site { zone: "a", nodes: [1, 2] };
const B: Site = Site { zone: "b", nodes: [3, 4] };

impl Site {
    fn of(self, cluster: &mut ScratchCluster) -> impl Iterator<Item = &mut ScratchNode> {
        cluster.nodes.iter_mut().filter(move |node| self.nodes.contains(&node.id))
    }

    fn destruction(self) -> String {
        format!("zone {} is destroyed: nodes {:?}, with the primary", self.zone, self.nodes)
    }

    fn cuts(self) -> [SiteCut; 2] {
        self.nodes.map(|site| SiteCut { site, direction: CutDirection::Both })
    }

    /// Returns what a primary says about the data and the writes if this site is lost.
    fn cost(self, status: &StatusResponse) -> Option<(&str, &str)> {
        status.if_lost.iter().find(|cost| cost.zone == self.zone).map(|cost| (&*cost.data, &*cost.writes))
    }
}

pub(super) async fn execute(run: &mut ScenarioRun<'_>) -> anyhow::Result<ReadBackData> {
    let mut cluster = prepare(run)?;
    let network = cluster.network.take().context("this cluster's network cannot be cut")?;
    let client = run.start_and_preload(&mut cluster).await?;
    // It has no data to compare, and no client asks it.
    let _witness = cluster.nodes.pop();
    run.make_primary(&client, 1).await?;
    let load = run.measure_baseline(&cluster.endpoints(), run.options.duration / 2).await?;
    until_protected(&client).await?;

    let stalled = stall(run, &network, &client).await?;
    run.add_writes_at_risk(at_risk::await_writes(&cluster, &client, &A.nodes, LAST_MOMENT).await);
    let destroyed_us = run.mark(A.destruction());
    run.end_step("the lines stall", destroyed_us);
    let is_safe = lose(run, &mut cluster, &network, &client, A, &stalled).await?;
    if is_safe {
        rebuild(run, &mut cluster, &network, &client).await?;
        run.end_recovery("zone a is destroyed after a stall".to_owned());
        run.make_primary(&client, 3).await?;
        let protected = until_protected(&client).await?;
        run.fault(B.destruction()).await?;
        lose(run, &mut cluster, &network, &client, B, &protected).await?;
        run.end_recovery("zone b is destroyed".to_owned());
    }
    cluster.nodes.retain(ScratchNode::is_running);
    run.conclude(&mut cluster, &client, load).await
}

fn prepare(run: &ScenarioRun<'_>) -> anyhow::Result<ScratchCluster> {
    let mut options = run.cluster_options("node");
    options.nodes += 1;
    let mut cluster = ScratchCluster::new(&run.scratch, &options, None)?;
    for (node, zone) in cluster.nodes.iter_mut().zip([A.zone, A.zone, B.zone, B.zone, "c"]) {
        node.set_flag("--zone", zone.to_owned());
        node.set_flag("--min-in-sync", "2".to_owned());
        node.set_flag("--set", format!("node.degrade_after={}", time::duration(run.options.degrade_after)));
    }
    cluster.node(NODES + 1)?.set_flag("--part", "witness".to_owned());
    Ok(cluster)
}

/// Waits until the primary promises to survive the loss of either site, and returns that status.
async fn until_protected(client: &Client) -> anyhow::Result<StatusResponse> {
    let is_protected =
        |s: &StatusResponse| !s.degraded && [A, B].map(|site| site.cost(s)) == [Some(("safe", "resume")); 2];
    let look = || async { Some(primary(client).await?.status).filter(is_protected) };
    wait_for("the status to say that either zone can be lost", STEP_TIMEOUT, look).await
}

/// Stalls the network to the second site, until the primary either waits for it or has gone on without it. Returns its status.
async fn stall(run: &mut ScenarioRun<'_>, network: &Network, client: &Client) -> anyhow::Result<StatusResponse> {
    let degrade_after = time::duration(run.options.degrade_after);
    // Writes wait from now on, so the outage begins here.
    run.fault(format!("the network to zone b stalls; node.degrade_after is {degrade_after}")).await?;
    network.cut(B.cuts());
    tokio::time::sleep(STALL_TIME).await;
    let has_decided = |s: &StatusResponse| {
        let waits = s.outage.is_some_and(|outage| Duration::from_millis(outage.left_ms) > 2 * LAST_MOMENT);
        waits || s.members.iter().all(|m| m.zone != B.zone || !m.in_sync)
    };
    let look = || async { Some(primary(client).await?.status).filter(has_decided) };
    wait_for("the primary to notice the stall", STEP_TIMEOUT, look).await
}

/// Destroys the primary's site, and waits until the other one serves. Returns whether the status has called the data safe.
async fn lose(
    run: &mut ScenarioRun<'_>,
    cluster: &mut ScratchCluster,
    network: &Network,
    client: &Client,
    site: Site,
    before: &StatusResponse,
) -> anyhow::Result<bool> {
    let zone = site.zone;
    let (data, _) = site.cost(before).with_context(|| format!("the status says nothing about zone {zone}"))?;
    network.cut(A.cuts().into_iter().chain(B.cuts()));
    futures::future::try_join_all(site.of(cluster).map(ScratchNode::kill)).await?;
    run.destroyed_us.push(run.clock.us());
    for node in site.of(cluster) {
        network.drop_connections(node.id);
        std::fs::remove_dir_all(&node.data).with_context(|| format!("cannot remove {}", node.data.display()))?;
    }
    network.cut(site.cuts());
    let gone_us = run.clock.us();

    let elected = new_primary(cluster, 0, client, before.epoch);
    let outcome = if data == "safe" {
        elected.await.with_context(|| format!("the status has promised to survive the loss of zone {zone}"))?;
        run.elected(run.clock.us());
        "writes resumed by themselves"
    } else {
        let is_elected = tokio::time::timeout(2 * STALL_TIME, elected).await.is_ok();
        ensure!(!is_elected, "a primary was elected although the status has called the data at risk");
        run.promote(cluster, client, &site.nodes.map(u64::from)).await?;
        "writes needed a forced promotion"
    };
    run.await_sustained(gone_us, before.epoch).await;
    let samples = run.work.samples_since(gone_us);
    run.rto.first_read_s = first(&samples, SampleKind::Read, gone_us).map(|at| run.since_fault(at));
    run.result(format!("zone {zone}: the status called the data {}, and {outcome}", data.replace('_', " ")));
    Ok(data == "safe")
}

/// Starts the first site with empty disks. Its nodes are removed first, so they need not wait to replace old members.
async fn rebuild(
    run: &mut ScenarioRun<'_>,
    cluster: &mut ScratchCluster,
    network: &Network,
    client: &Client,
) -> anyhow::Result<()> {
    let alone = wait_for("a primary", STEP_TIMEOUT, || primary(client)).await?.status;
    let cost = B.cost(&alone);
    ensure!(cost == Some(("at_risk", "stop")), "without zone a, the status says {cost:?} about the loss of zone b");
    run.mark("zone a returns with empty disks");
    for id in A.nodes {
        client.remove_member(id.into()).await?;
    }
    network.cut(None);
    futures::future::try_join_all(A.of(cluster).map(ScratchNode::start)).await?;
    until_protected(client).await?;
    let at = run.mark("the status says again that either zone can be lost");
    run.rto.reprotected_s = Some(run.since_fault(at));
    Ok(())
}
