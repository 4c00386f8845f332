//! The primary of a cluster in mode `async` with `--loss auto` is killed under load, again and again.
//!
//! On one machine, a killed primary has already sent nearly all its records. So before every other kill, the drill holds back
//! what the primary sends. Each failover may lose only the end of its epoch, and no more than the bound.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use mainstay_client::Level;
use mainstay_client::{Client, LossPolicy};
use mainstay_replication::policy::MaxLag;
use mainstay_status::format::plural::counted;
use mainstay_status::max_lag::max_lag_message;
use rustix::process::Signal;

use super::{ReadBackData, STEP_TIMEOUT, ScenarioRun, StartedCluster, at_risk};
use crate::checker::{CheckResult, MeasuredLoss};
use crate::ledger::{Attempt, Reply};
use crate::measure::first_write_of_epoch_after;
use crate::network::{CutDirection, SiteCut};
use crate::scratch::{ScratchCluster, primary, wait_for, wait_for_full_recovery};

/// The least time for which the records of the primary are held back before it is killed. Its leases end at about that time.
const HOLD_TIME: Duration = Duration::from_millis(250);

pub(super) async fn execute(run: &mut ScenarioRun<'_>) -> anyhow::Result<ReadBackData> {
    let max_lag = run.options.max_lag.context("this scenario needs --max-lag")?;
    let StartedCluster { mut cluster, client } = run.create_cluster().await?;
    set_bound(run, &client, max_lag).await?;
    let load = run.measure_baseline(&cluster.endpoints(), run.options.duration / 2).await?;
    for n in 0..run.options.repeat {
        kill(run, &mut cluster, &client, n.is_multiple_of(2)).await?;
    }
    let mut pauses: Vec<f64> = run.recoveries.iter().filter_map(|r| r.rto.first_write_s).collect();
    pauses.sort_by(f64::total_cmp);
    if let (Some(median), Some(longest)) = (pauses.get(pauses.len() / 2), pauses.last()) {
        run.note(format!(
            "pause of writes in {}: median {median:.2} s, longest {longest:.2} s",
            counted(pauses.len(), "failover")
        ));
    }
    // Every epoch may lose its end, so the prefix rule applies to each one alone.
    run.epoch_before = 0;
    run.conclude(&mut cluster, &client, load).await
}

/// Turns on automatic failover with this bound.
pub(super) async fn set_bound(run: &mut ScenarioRun<'_>, client: &Client, max_lag: MaxLag) -> anyhow::Result<()> {
    // A new cluster first has to find out that all its nodes know this mode.
    let set = || async { client.set_async_mode(max_lag_message(max_lag), LossPolicy::Auto).await.ok() };
    wait_for("the cluster to accept the bound", STEP_TIMEOUT, set).await?;
    run.mark(format!("--loss auto --max-lag {max_lag} is in force"));
    Ok(())
}

/// Kills the primary, and starts it again when another node has taken over.
async fn kill(
    run: &mut ScenarioRun<'_>,
    cluster: &mut ScratchCluster,
    client: &Client,
    holds_back: bool,
) -> anyhow::Result<()> {
    let primary_before = run.find_primary(client).await?.status;
    let epoch = primary_before.epoch;
    let id = u32::try_from(primary_before.node_id)?;
    let network = cluster.network.as_ref().filter(|_| holds_back);
    let before = if network.is_some() { "the network holds back data, and then " } else { "" };
    let what = format!("{before}SIGKILL to the primary, node {id}");
    let fault_us = run.fault(what.clone()).await?;
    if let Some(network) = network {
        network.cut(Some(SiteCut { site: id, direction: CutDirection::From }));
        run.add_writes_at_risk(at_risk::await_writes(cluster, client, &[id], HOLD_TIME).await);
        run.end_step("hold back the data", run.clock.us());
    }
    cluster.node(id)?.signal(Signal::KILL)?;
    let killed_us = run.clock.us();
    cluster.node(id)?.wait_for_exit().await?;
    let written = || async { first_write_of_epoch_after(&run.work.samples_since(fault_us), epoch) };
    wait_for("a write at another primary", STEP_TIMEOUT, written).await.context(what.clone())?;
    run.await_sustained(killed_us, epoch).await;
    run.mark(format!("the fault ends: node {id} returns"));
    cluster.network.iter().for_each(|network| network.cut(None));
    cluster.node(id)?.start().await?;
    wait_for_full_recovery(client, run.options.nodes, true, STEP_TIMEOUT).await.context(what.clone())?;
    let at = run.mark("all nodes and the archive have caught up");
    run.rto.reprotected_s = Some(run.since_fault(at));
    if let Some(records) = primary(client).await.and_then(|found| found.status.failover_loss?.records) {
        run.mark(format!("the cluster reports {}", counted(records, "lost record")));
    }
    run.end_recovery(what);
    Ok(())
}

/// Checks what each epoch has lost against the bound. Returns the loss: all writes, and the time of the worst failover.
pub(super) fn judge(run: &mut ScenarioRun<'_>, attempts: &[Attempt], compared: &CheckResult) -> Option<MeasuredLoss> {
    let max_lag = run.options.max_lag?;
    let mut epochs: BTreeMap<u64, Vec<&Attempt>> = BTreeMap::new();
    for attempt in attempts.iter().filter(|a| compared.lost.contains(&a.id)) {
        epochs.entry(attempt.acked()?.epoch).or_default().push(attempt);
    }
    let mut rpo = MeasuredLoss {
        writes: compared.counts.lost,
        first_lost_lsn: compared.first_lost_lsn,
        ..MeasuredLoss::default()
    };
    let mut most_bytes = 0;
    for (epoch, lost) in &epochs {
        let time = time_of(lost);
        let bytes: u64 = lost.iter().map(|a| a.bytes()).sum();
        let is_within = match max_lag {
            MaxLag::Time(bound) => time <= bound,
            MaxLag::Bytes(bound) => bytes <= bound,
        };
        if !is_within {
            run.keeps_bound = false;
            run.broken
                .push(format!("epoch {epoch} lost {time:.3?} and {bytes} bytes of writes; the bound is {max_lag}"));
        }
        if lost
            .iter()
            .any(|a| matches!(&a.reply, Reply::Acked { level, .. } if Level::from(level.as_str()) != Level::Local))
        {
            run.broken.push(format!("epoch {epoch} lost a write that was acknowledged as committed"));
        }
        // `time` is too short by the latency of a write, so report the time between the acknowledgements.
        let acks_us = || lost.iter().map(|a| a.replied_us);
        rpo.seconds = rpo.seconds.max((acks_us().max()? - acks_us().min()?) as f64 / 1e6);
        rpo.bytes += bytes;
        rpo.last_lost_lsn = lost.iter().filter_map(|a| a.acked()).map(|at| at.lsn).max();
        most_bytes = most_bytes.max(bytes);
    }
    let loss = format!(
        "{} lost acknowledged writes, at most {:.3} s and {most_bytes} bytes each; the bound is {max_lag}",
        counted(epochs.len(), "failover"),
        rpo.seconds
    );
    let is_far_below = match max_lag {
        MaxLag::Time(bound) => 2.0 * rpo.seconds < bound.as_secs_f64(),
        MaxLag::Bytes(bound) => 2 * most_bytes < bound,
    };
    let doubt =
        if is_far_below { ". This run has not come near it, and a real failure can lose that much" } else { "" };
    run.results.push(format!("{loss}{doubt}"));
    run.note(loss);
    Some(rpo)
}

/// Returns the time in which these writes were made. It lasts from the first acknowledgement until the last write was sent, so
/// delays of the drill itself do not count as a loss.
fn time_of(lost: &[&Attempt]) -> Duration {
    let first_us = lost.iter().map(|a| a.replied_us).min().unwrap_or(0);
    let last_us = lost.iter().map(|a| a.sent_us).max().unwrap_or(0);
    Duration::from_micros(last_us.saturating_sub(first_us))
}
