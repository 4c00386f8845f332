//! The disk of the primary is full, or slow. The node has a file system of its own, so the kernel causes the errors and
//! the delays, and the node runs the same code as in production.

use std::time::Duration;

use anyhow::{Context, bail};
use mainstay_client::Client;
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_status::format::plural::counted;
use mainstay_status::problems::{ProblemKind, Problems};

use super::failover::new_primary;
use super::{ReadBackData, STEP_TIMEOUT, ScenarioRun};
use crate::measure::{SampleKind, first, first_write_of_epoch_after, latency, longest_gap, rate};
use crate::scratch::{POLL_EVERY, ScratchCluster, ScratchNode, wait_for};
use crate::volume::{FileSystem, Volume, VolumeFreezer};
use crate::workload::RunningLoad;

/// The node with the volume.
const NODE: u32 = 1;
/// Key of the large values that use up the space which the log has reserved. It is deleted again.
const FILLER: &str = "zzz/drill-filler";
/// Size and maximum number of these values. Together, they are larger than two log segments.
const FILLER_BYTES: usize = 1 << 20;
const FILLERS_MAX: usize = 56;
/// A slow disk alternates between a stall and a short time in which it works.
const STALL: Duration = Duration::from_millis(200);
const BETWEEN_STALLS: Duration = Duration::from_millis(20);

struct ClusterWithVolume {
    cluster: ScratchCluster,
    client: Client,
    volume: Volume,
    load: RunningLoad,
}

/// Starts a cluster under load whose first node has a volume.
async fn create_cluster_with_volume(run: &mut ScenarioRun<'_>, kind: FileSystem) -> anyhow::Result<ClusterWithVolume> {
    let mut cluster = ScratchCluster::new(&run.scratch, &run.cluster_options("node"), None)?;
    let volume = Volume::give(cluster.node(NODE)?, kind, &run.scratch, run.options.records);
    let client = run.start_and_preload(&mut cluster).await?;
    let load = run.measure_baseline(&cluster.endpoints(), run.options.duration / 2).await?;
    Ok(ClusterWithVolume { cluster, client, volume, load })
}

pub(super) async fn full(run: &mut ScenarioRun<'_>) -> anyhow::Result<ReadBackData> {
    let ClusterWithVolume { mut cluster, client, volume, load } =
        create_cluster_with_volume(run, FileSystem::Tmpfs).await?;
    let epoch = run.make_primary(&client, NODE).await?;
    let node = cluster.nodes.iter().find(|n| n.id == NODE).context("there is no node with a volume")?;
    let filled_us = run.fault(format!("the disk of the primary, node {NODE}, is filled")).await?;
    volume.fill(node).await?;
    let reports = || async {
        let problems = Problems::of(&client.status(&node.client).await.ok()?);
        problems.0.into_iter().find(|problem| problem.kind == ProblemKind::DiskFull)
    };
    let hands_over = async {
        let problem = wait_for("the status to show the full disk", STEP_TIMEOUT, reports).await?;
        run.mark(format!("node {NODE} reports: {problem}"));
        new_primary(&cluster, NODE, &client, epoch).await
    };
    tokio::select! {
        handed_over = hands_over => handed_over?,
        e = use_up_log(&client, &volume, node) => return Err(e),
    }
    // The node may have handed over before the drill saw its report, so the times cannot count from that.
    let so_far = run.work.samples_since(filled_us);
    let next_us = first_write_of_epoch_after(&so_far, epoch).unwrap_or(u64::MAX);
    let acked = so_far.iter().filter(|s| s.kind == SampleKind::Write && s.epoch.is_some() && s.done_us < next_us);
    let full_us = acked.map(|s| s.done_us).max().unwrap_or(filled_us);
    run.faults_us.push(full_us);
    run.rto.basis = "from the last write that the node with the full disk acknowledged";
    let led_us = run.mark("another node has taken over");
    run.elected(led_us);
    run.await_sustained(led_us, epoch).await;
    let samples = run.work.samples_since(filled_us);
    run.rto.first_read_s = first(&samples, SampleKind::Read, full_us).map(|at| run.since_fault(at));
    let gap_s = longest_gap(&samples, filled_us, run.clock.us()) as f64 / 1e6;
    let failed = samples.iter().filter(|s| s.kind != SampleKind::Read && s.epoch.is_none()).count();
    run.result(format!(
        "with the full disk, {} failed, and writes paused for up to {gap_s:.2} s",
        counted(failed, "write")
    ));

    run.mark("there is space again");
    volume.free(node)?;
    run.await_reprotected(&client).await;
    wait_for("the large value to be deleted", STEP_TIMEOUT, || async { client.delete(FILLER).await.ok() }).await?;
    run.conclude(&mut cluster, &client, load).await
}

/// Writes large values until it is dropped, or fails. The log reserves its space in advance, so the load alone would take
/// minutes to notice a full disk.
async fn use_up_log(client: &Client, volume: &Volume, node: &ScratchNode) -> anyhow::Error {
    let random = SeededRng::new(1);
    // Random bytes cannot be compressed.
    let value: Vec<u8> = (0..FILLER_BYTES / 8).flat_map(|_| random.next_u64().to_le_bytes()).collect();
    let mut written = 0;
    while written < FILLERS_MAX {
        // The node may have deleted a file meanwhile.
        if let Err(e) = volume.fill(node).await {
            return e;
        }
        match client.put(FILLER, value.clone()).await {
            Ok(_) => written += 1,
            Err(_) => tokio::time::sleep(POLL_EVERY).await,
        }
    }
    // More would not fit on the volume when the node catches up.
    std::future::pending().await
}

pub(super) async fn slow(run: &mut ScenarioRun<'_>) -> anyhow::Result<ReadBackData> {
    let ClusterWithVolume { mut cluster, client, volume, load } =
        create_cluster_with_volume(run, FileSystem::Ext4).await?;
    let mut freezer = volume.freezer(cluster.node(NODE)?)?;
    run.make_primary(&client, NODE).await?;
    stall_repeatedly(run, &client, &mut freezer).await?;
    // In mode `async`, a failover could lose writes.
    if !run.is_async() {
        stall_until_failover(run, &cluster, &client, &mut freezer).await?;
    }
    drop(freezer);
    run.conclude(&mut cluster, &client, load).await
}

async fn stall_repeatedly(
    run: &mut ScenarioRun<'_>,
    client: &Client,
    freezer: &mut VolumeFreezer,
) -> anyhow::Result<()> {
    let what = format!("the disk of the primary, node {NODE}, stalls for {} ms at a time", STALL.as_millis());
    let fault_us = run.fault(what.clone()).await?;
    let end = tokio::time::Instant::now() + run.options.duration / 2;
    let mut frozen_us = None;
    while frozen_us.is_none() || tokio::time::Instant::now() < end {
        freezer.freeze().await?;
        frozen_us.get_or_insert(run.clock.us());
        tokio::time::sleep(STALL).await;
        freezer.thaw().await?;
        tokio::time::sleep(BETWEEN_STALLS).await;
    }
    let ended_us = run.mark("the disk is fast again");
    run.await_sustained(ended_us, 0).await;
    let samples = run.work.samples();
    let frozen_us = frozen_us.unwrap_or(fault_us);
    run.rto.first_write_s = first(&samples, SampleKind::Write, frozen_us).map(|at| run.since_fault(at));
    let (Some(before), Some(during)) = (latency(&samples, 0, fault_us), latency(&samples, frozen_us, ended_us)) else {
        bail!("no write was acknowledged while the disk was slow");
    };
    let per_second = rate(&samples, frozen_us, ended_us);
    run.result(format!(
        "with the slow disk, {per_second:.0} writes/s took {:.0} ms (median) and {:.0} ms (99 %), instead of {:.0} and {:.0} ms",
        during.p50_ms, during.p99_ms, before.p50_ms, before.p99_ms
    ));
    run.await_reprotected(client).await;
    run.end_recovery(what);
    Ok(())
}

async fn stall_until_failover(
    run: &mut ScenarioRun<'_>,
    cluster: &ScratchCluster,
    client: &Client,
    freezer: &mut VolumeFreezer,
) -> anyhow::Result<()> {
    let epoch = run.make_primary(client, NODE).await?;
    let what = format!("the disk of the primary, node {NODE}, stops");
    run.fault(what.clone()).await?;
    freezer.freeze().await?;
    new_primary(cluster, NODE, client, epoch).await?;
    let led_us = run.mark("another node has taken over");
    run.elected(led_us);
    run.await_sustained(led_us, epoch).await;
    run.mark("the disk works again");
    freezer.thaw().await?;
    run.await_reprotected(client).await;
    run.end_recovery(what);
    Ok(())
}
