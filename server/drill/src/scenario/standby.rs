//! The standby of `warm-standby` and `pilot-light`: a node in another region that knows only the bucket. A pilot light is
//! stopped once it has a copy of the data. So it needs only a disk, and has to catch up when it is started.

use rustix::process::Signal;

use super::{STEP_TIMEOUT, ScenarioRun};
use crate::Scenario;
use crate::scratch::{ClusterOptions, ScratchCluster, run_json, wait_for};
use crate::workload::connect;

/// Starts the standby, if the scenario has one, and waits until it has its copy.
pub(super) async fn prepare(run: &mut ScenarioRun<'_>) -> anyhow::Result<Option<ScratchCluster>> {
    if !matches!(run.scenario, Scenario::PilotLight | Scenario::WarmStandby) {
        return Ok(None);
    }
    let options = ClusterOptions { nodes: 1, mode: None, ..run.cluster_options("standby") };
    let mut standby = ScratchCluster::new(&run.scratch, &options, None)?;
    let client = connect(&standby.endpoints())?;
    let node = standby.node(1)?;
    node.set_flag("--set", "archive.standby=true".to_owned());
    node.start().await?;
    let has_copy = || async {
        let status = client.status(&node.client).await.ok()?;
        status.standby?.lag_ms.filter(|_| status.remote_data.is_none())
    };
    wait_for("the standby to fetch the data", STEP_TIMEOUT, has_copy).await?;
    run.mark("the standby has all data");
    if run.scenario == Scenario::PilotLight {
        node.signal(Signal::TERM)?;
        node.wait_for_exit().await?;
        run.mark("the standby is stopped");
    }
    Ok(Some(standby))
}

pub(super) async fn promote(run: &mut ScenarioRun<'_>, mut standby: ScratchCluster) -> anyhow::Result<ScratchCluster> {
    let node = standby.node(1)?;
    if !node.is_running() {
        node.start().await?;
        run.mark("the standby has started");
    }
    let at = node.client.as_str();
    let promote = ["cluster", "promote", "--accept-loss", "--yes", "--node", at, "--endpoints", at];
    run_json(&promote).await?;
    run.mark("the standby is promoted");
    Ok(standby)
}
