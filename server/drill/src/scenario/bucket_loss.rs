//! The bucket is deleted under load. Service must continue, and the status must say that nothing could be restored. Then
//! an operator restarts the nodes with a new bucket. A restore from that bucket proves that the data is protected again.

use anyhow::{Context, ensure};
use mainstay_client::{Client, ReadOptions};
use mainstay_status::PotentialLoss;
use mainstay_status::facts::PrimaryFacts;
use rustix::process::Signal;

use super::fat_finger::base_backup;
use super::{ReadBackData, STEP_TIMEOUT, ScenarioRun, StartedCluster, read_all};
use crate::fault::lose_bucket;
use crate::measure::{SampleKind, first};
use crate::scratch::{ClusterOptions, ScratchCluster, primary, wait_for, wait_for_full_recovery};
use crate::workload::connect;

pub(super) async fn execute(run: &mut ScenarioRun<'_>) -> anyhow::Result<ReadBackData> {
    let StartedCluster { mut cluster, client } = run.create_cluster().await?;
    base_backup(run, &cluster.endpoints()).await?;
    let load = run.measure_baseline(&cluster.endpoints(), run.options.duration / 2).await?;
    run.find_primary(&client).await?;

    let fault_us = run.fault("the bucket is deleted").await?;
    lose_bucket(&run.scratch.bucket())?;
    run.await_sustained(fault_us, 0).await;
    let samples = run.work.samples_since(fault_us);
    run.rto.first_read_s = first(&samples, SampleKind::Read, fault_us).map(|at| run.since_fault(at));
    await_loss(&client, "the status to show the loss", |loss| matches!(loss, PotentialLoss::Everything(_))).await?;
    let noticed_us = run.mark("the status says that nothing could be restored");
    run.rto.phases.insert("detect", run.since_fault(noticed_us));

    run.scratch.replace_bucket();
    run.repository = run.scratch.repository()?;
    for node in &mut cluster.nodes {
        node.signal(Signal::TERM)?;
        node.wait_for_exit().await?;
        node.set_flag("--repository", run.repository.clone());
        node.start().await?;
        wait_for_full_recovery(&client, run.options.nodes, false, STEP_TIMEOUT).await?;
    }
    run.mark("all nodes were restarted with a new bucket");
    let is_restorable = |loss| matches!(loss, PotentialLoss::Nothing | PotentialLoss::Last { .. });
    await_loss(&client, "a base backup in the new bucket", is_restorable).await?;
    run.await_reprotected(&client).await;

    let read_back = run.conclude(&mut cluster, &client, load).await?;
    wait_for("the archive to have all writes", STEP_TIMEOUT, || async { client.wait_archived().await.ok() }).await?;
    let data = run.restore(&["--to-latest", "--new-cluster"], None, false).await?;
    let options = ClusterOptions { nodes: 1, mode: None, repository: None, ..run.cluster_options("single") };
    let mut single = ScratchCluster::new(&run.scratch, &options, Some(data))?;
    single.start().await?;
    let restored = connect(&single.endpoints())?;
    let found = read_all(&restored, ReadOptions::default()).await.context("cannot read the restored data")?.found;
    ensure!(found == read_back.found, "the data in the new bucket differs from that of the cluster");
    run.mark("a restore from the new bucket has all data");
    Ok(read_back)
}

/// Waits until the primary says what the loss of all nodes would cost.
async fn await_loss(client: &Client, what: &str, is_it: impl Fn(PotentialLoss) -> bool) -> anyhow::Result<()> {
    wait_for(what, STEP_TIMEOUT, || async {
        primary(client).await.filter(|found| is_it(PrimaryFacts::new(&found.status).site_loss())).map(drop)
    })
    .await
}
