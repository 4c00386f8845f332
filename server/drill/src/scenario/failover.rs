//! Nodes or their network fail under load, and the cluster recovers by itself.
//!
//! All faults of a run hit the same cluster in turn, and the ledger is checked at the end. The
//! drill ends each fault after service is back. In mode `async`, it ends the fault after a short
//! time, as an operator would: no other node can take over without losing writes.

use std::time::Duration;

use anyhow::{Context, bail};
use futures::future::select_ok;
use mainstay_client::Client;
use mainstay_proto::typed::Role;
use rustix::process::Signal;

use super::{ReadBackData, STEP_TIMEOUT, ScenarioRun, StartedCluster, at_risk};
use crate::Scenario;
use crate::measure::{SampleKind, first, first_failure};
use crate::network::{CutDirection, SiteCut};
use crate::scratch::{NodeAnswer, ScratchCluster, wait_for, wait_for_full_recovery};
use crate::workload::RunningLoad;

/// Time until the operator ends the fault in mode `async`.
const OPERATOR_TAKES: Duration = Duration::from_secs(2);
/// Time for which clients keep using the old primary after it is back.
const OLD_PRIMARY_TIME: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// Kill the primary.
    Kill,
    /// Pause the primary.
    Pause,
    /// Disconnect the primary from the other nodes, but not from its clients.
    Cut(CutDirection),
    /// Stop this node with SIGTERM.
    Stop(u32),
}

impl Fault {
    fn describe(self, node: u32) -> String {
        match self {
            Fault::Kill => format!("SIGKILL to the primary, node {node}"),
            Fault::Pause => format!("SIGSTOP to the primary, node {node}"),
            Fault::Cut(CutDirection::Both) => format!("the primary, node {node}, is cut off"),
            Fault::Cut(CutDirection::From) => format!("messages from the primary, node {node}, do not arrive"),
            Fault::Cut(CutDirection::To) => format!("messages to the primary, node {node}, do not arrive"),
            Fault::Stop(_) => format!("SIGTERM to node {node}"),
        }
    }

    /// Whether the process survives, so that clients can still use it.
    const fn keeps_process(self) -> bool {
        matches!(self, Fault::Pause | Fault::Cut(_))
    }

    fn begin(self, cluster: &mut ScratchCluster, node: u32) -> anyhow::Result<()> {
        match self {
            Fault::Kill => cluster.node(node)?.signal(Signal::KILL),
            Fault::Pause => cluster.node(node)?.signal(Signal::STOP),
            Fault::Cut(direction) => cut(cluster, Some(SiteCut { site: node, direction })),
            Fault::Stop(_) => cluster.node(node)?.signal(Signal::TERM),
        }
    }

    async fn end(self, cluster: &mut ScratchCluster, node: u32) -> anyhow::Result<()> {
        match self {
            Fault::Pause => cluster.node(node)?.signal(Signal::CONT),
            Fault::Cut(_) => cut(cluster, None),
            Fault::Kill | Fault::Stop(_) => {
                let node = cluster.node(node)?;
                let ended = node.wait_for_exit().await?;
                if self != Fault::Kill && !ended.success() {
                    bail!("node {} ended with {ended} after SIGTERM", node.id);
                }
                node.start().await
            }
        }
    }
}

fn cut(cluster: &ScratchCluster, cut: Option<SiteCut>) -> anyhow::Result<()> {
    cluster.network.as_ref().context("this cluster's network cannot be cut")?.cut(cut);
    Ok(())
}

pub(super) async fn execute(run: &mut ScenarioRun<'_>) -> anyhow::Result<ReadBackData> {
    let StartedCluster { mut cluster, client } = run.create_cluster().await?;
    let half = run.options.duration / 2;
    let load = run.measure_baseline(&cluster.endpoints(), half).await?;
    let begun_us = run.clock.us();
    let faults: Vec<Fault> = match run.scenario {
        Scenario::PrimaryPause => vec![Fault::Pause],
        Scenario::Partition => [CutDirection::Both, CutDirection::From, CutDirection::To].map(Fault::Cut).to_vec(),
        Scenario::RollingRestart => (1..=run.options.nodes).map(Fault::Stop).collect(),
        _ => vec![Fault::Kill],
    };
    for _ in 0..run.options.repeat {
        for fault in &faults {
            recover(run, &mut cluster, &client, *fault).await?;
        }
    }
    if run.is_async() && run.scenario != Scenario::RollingRestart {
        run.results.push(format!(
            "no other node takes over; after {} s, an operator brings back the primary with its disk",
            OPERATOR_TAKES.as_secs()
        ));
    }
    let rest = half.saturating_sub(Duration::from_micros(run.clock.us() - begun_us));
    tokio::time::sleep(rest).await;
    run.conclude(&mut cluster, &client, load).await
}

/// Injects a fault and waits until the cluster has recovered completely.
pub(super) async fn recover(
    run: &mut ScenarioRun<'_>,
    cluster: &mut ScratchCluster,
    client: &Client,
    fault: Fault,
) -> anyhow::Result<()> {
    let NodeAnswer { addr: primary_addr, status } = run.find_primary(client).await?;
    let epoch = status.epoch;
    let primary = u32::try_from(status.node_id)?;
    let id = if let Fault::Stop(id) = fault { id } else { primary };
    let hits_primary = id == primary;
    let needs_operator = hits_primary && run.is_async();
    let old_epoch = if hits_primary && !(needs_operator && fault.keeps_process()) { epoch } else { 0 };

    let what = fault.describe(id);
    let fault_us = run.fault(what.clone()).await?;
    fault.begin(cluster, id)?;
    let begun_us = run.clock.us();
    let old_primary_load = fault.keeps_process().then(|| RunningLoad::call_old_primary(&run.work, primary_addr));

    if needs_operator {
        tokio::time::sleep(OPERATOR_TAKES).await;
    } else if hits_primary {
        if matches!(fault, Fault::Cut(CutDirection::Both | CutDirection::From)) {
            run.add_writes_at_risk(at_risk::await_writes(cluster, client, &[id], at_risk::HOLD_TIME).await);
        }
        let clock = run.clock;
        let leads = async { new_primary(cluster, id, client, epoch).await.map(|()| clock.us()) };
        let (leads, _) = tokio::join!(leads, run.await_sustained(begun_us, old_epoch));
        match leads {
            Ok(at) => run.elected(at),
            Err(e) => run.broken.push(format!("{what}: {e:#}")),
        }
    } else {
        run.await_sustained(begun_us, old_epoch).await;
    }
    let ended_us = run.mark(format!("the fault ends: node {id} returns"));
    fault.end(cluster, id).await?;
    if needs_operator {
        run.await_sustained(begun_us, old_epoch).await;
        // A primary that is cut off goes on writing, and one that stops hands over.
        if run.rto.first_write_s > Some(run.since_fault(ended_us)) {
            run.end_step("wait for the operator", ended_us);
        }
    }

    let samples = run.work.samples_since(fault_us);
    let stamp = |at: Option<u64>| at.map(|at| at.saturating_sub(fault_us) as f64 / 1e6);
    if matches!(fault, Fault::Kill | Fault::Pause) {
        // In the other cases, the old primary can still serve reads for a moment.
        run.rto.first_read_s = stamp(first(&samples, SampleKind::Read, begun_us));
    }
    if let Some(s) = stamp(first_failure(&samples, fault_us)) {
        run.rto.phases.insert("clients_notice", s);
    }
    match wait_for_full_recovery(client, run.options.nodes, true, STEP_TIMEOUT).await {
        Ok(()) => {
            let at = run.mark("all nodes and the archive have caught up");
            run.rto.reprotected_s = Some(run.since_fault(at));
            run.rto.phases.insert("reprotect", at.saturating_sub(ended_us) as f64 / 1e6);
        }
        Err(e) => run.broken.push(format!("{what}: the cluster did not recover completely: {e:#}")),
    }
    if let Some(old_primary_load) = old_primary_load {
        tokio::time::sleep(OLD_PRIMARY_TIME).await;
        old_primary_load.stop().await;
    }
    run.end_recovery(what);
    Ok(())
}

/// Waits until a node other than `old` is primary in an epoch after `epoch`.
pub(super) async fn new_primary(cluster: &ScratchCluster, old: u32, client: &Client, epoch: u64) -> anyhow::Result<()> {
    let looking = cluster.nodes.iter().filter(|n| n.id != old).map(|node| {
        let leads = move || async move {
            let status = client.status(&node.client).await.ok()?;
            (status.role() == Role::Primary && status.epoch > epoch).then_some(())
        };
        Box::pin(wait_for("another primary", STEP_TIMEOUT, leads))
    });
    select_ok(looking).await.map(drop)
}
