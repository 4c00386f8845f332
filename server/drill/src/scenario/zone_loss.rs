//! The nodes are spread over three zones, and the zone of the primary loses its power. Its nodes fall silent at the same
//! moment, without closing a connection. They start again with their disks after service is back.

use anyhow::ensure;
use rustix::process::Signal;

use super::failover::new_primary;
use super::{ReadBackData, STEP_TIMEOUT, ScenarioRun};
use crate::measure::{SampleKind, first};
use crate::scratch::{ScratchCluster, ScratchNode, primary, wait_for};

/// The first zone is lost. It has node 1, and no other zone has more nodes.
const ZONES: [&str; 3] = ["zone-a", "zone-b", "zone-c"];

fn is_lost(node: &ScratchNode) -> bool {
    node.id % 3 == 1
}

pub(super) async fn execute(run: &mut ScenarioRun<'_>) -> anyhow::Result<ReadBackData> {
    let mut cluster = ScratchCluster::new(&run.scratch, &run.cluster_options("node"), None)?;
    for (node, zone) in cluster.nodes.iter_mut().zip(ZONES.iter().cycle()) {
        node.set_flag("--zone", (*zone).to_owned());
    }
    let client = run.start_and_preload(&mut cluster).await?;
    let load = run.measure_baseline(&cluster.endpoints(), run.options.duration / 2).await?;
    let [zone, ..] = ZONES;
    let promised =
        || async { primary(&client).await?.status.zones.iter().find(|z| z.name == zone && z.can_fail).map(drop) };
    wait_for(&format!("the status to say that the cluster survives the loss of {zone}"), STEP_TIMEOUT, promised)
        .await?;
    let epoch = run.make_primary(&client, 1).await?;

    let lost: Vec<u32> = cluster.nodes.iter().filter(|n| is_lost(n)).map(|n| n.id).collect();
    run.count_copies(cluster.nodes.iter(), cluster.nodes.iter().filter(|n| !is_lost(n)));
    let fault_us = run.fault(format!("{zone} falls silent: nodes {lost:?}, with the primary")).await?;
    for node in cluster.nodes.iter().filter(|n| is_lost(n)) {
        node.signal(Signal::STOP)?;
    }
    let silent_us = run.clock.us();
    let clock = run.clock;
    let leads = async { new_primary(&cluster, 1, &client, epoch).await.map(|()| clock.us()) };
    let (led_us, _) = tokio::join!(leads, run.await_sustained(silent_us, epoch));
    run.elected(led_us?);
    let samples = run.work.samples_since(fault_us);
    run.rto.first_read_s = first(&samples, SampleKind::Read, silent_us).map(|at| run.since_fault(at));
    let status = wait_for("a primary", STEP_TIMEOUT, || primary(&client)).await?.status;
    let overstated = status.zones.iter().find(|z| z.name != zone && z.can_fail);
    ensure!(overstated.is_none(), "without {zone}, the status still says that another zone can fail");

    run.mark(format!("the power returns to {zone}"));
    for node in cluster.nodes.iter_mut().filter(|n| is_lost(n)) {
        node.kill().await?;
        node.start().await?;
    }
    run.await_reprotected(&client).await;
    run.conclude(&mut cluster, &client, load).await
}
