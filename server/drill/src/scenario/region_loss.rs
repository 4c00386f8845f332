//! All nodes and their disks are lost. A new cluster is restored from the bucket alone, or a standby takes over. In
//! `account-loss`, the bucket is lost with them, and only its copy is left.

use std::time::Duration;

use anyhow::Context;
use mainstay_client::Client;
use mainstay_status::format::time::{now_us, utc};
use rustix::process::Signal;

use super::fat_finger::base_backup;
use super::{AllKeys, ReadBackData, STEP_TIMEOUT, ScenarioRun, StartedCluster, own_report, standby, upload_cycle};
use crate::catalog::Scenario;
use crate::fault::{Sabotage, drop_archive_object, lose_acked, lose_bucket, lose_region};
use crate::measure::{SampleKind, first};
use crate::scratch::{ScratchCluster, primary, wait_for};
use crate::workload::{connect, preload_key};

pub(super) async fn execute(run: &mut ScenarioRun<'_>) -> anyhow::Result<ReadBackData> {
    let StartedCluster { mut cluster, client } = create_cluster(run).await?;
    let endpoints = cluster.endpoints();
    let base = base_backup(run, &endpoints).await?;
    let standby = standby::prepare(run).await?;
    let half = run.options.duration / 2;
    let load = run.measure_baseline(&endpoints, half).await?;
    run.find_primary(&client).await?;
    let elsewhere = || standby.iter().flat_map(|s| &s.nodes);
    run.count_copies(cluster.nodes.iter().chain(elsewhere()), elsewhere());
    destroy(run, &mut cluster, &client).await?;
    let killed_us = run.clock.us();
    let failed_at = utc(now_us());
    run.end_step("destroy the nodes", killed_us);
    // Calls in flight fail by themselves. Do not wait for them now.
    let ending = tokio::spawn(load.stop());
    if run.options.sabotage == Some(Sabotage::DropArchiveObject) {
        let gone = drop_archive_object(&run.scratch.bucket(), base)?;
        run.note(format!("sabotage: removed {gone}"));
    }
    let is_restored = standby.is_none();
    let Successor { cluster: mut new_cluster, starting_us: starting } = match standby {
        Some(standby) => Successor { cluster: standby::promote(run, standby).await?, starting_us: killed_us },
        None => restore(run, &failed_at).await?,
    };
    let endpoints = new_cluster.endpoints();
    let client = connect(&endpoints)?;
    let load = run.start_load(&endpoints)?;
    let status = wait_for("a new primary", STEP_TIMEOUT, || primary(&client)).await?.status;
    let led = run.mark(format!("node {} is primary of epoch {}", status.node_id, status.epoch));
    run.rto.phases.insert("start", (led - starting) as f64 / 1e6);
    run.end_step(if is_restored { "start the nodes" } else { "promote the standby" }, led);

    run.await_sustained(killed_us.max(starting), 0).await;
    let samples = run.work.samples();
    run.rto.first_read_s = first(&samples, SampleKind::Read, killed_us).map(|at| run.since_fault(at));
    // A standby stays a single node.
    if is_restored {
        run.await_reprotected(&client).await;
    }
    if run.scenario == Scenario::RegionLoss {
        run.own_report = Some(own_report::read(run, &endpoints, killed_us, starting).await?);
    }
    let rest = half.saturating_sub(Duration::from_micros(run.clock.us() - led));
    tokio::time::sleep(rest).await;
    run.end_load(load).await;
    ending.await.context("the first load did not end")?;

    if run.options.sabotage == Some(Sabotage::LoseAcked) {
        lose_acked(&client, &preload_key(0)).await?;
    }
    let AllKeys { found, lsn } = run.read_back(&client).await?;
    run.compare_replicas(&new_cluster, &found, lsn).await?;
    run.check_processes(&mut new_cluster);
    Ok(ReadBackData { found, upto: None })
}

async fn create_cluster(run: &mut ScenarioRun<'_>) -> anyhow::Result<StartedCluster> {
    let mut cluster = ScratchCluster::new(&run.scratch, &run.cluster_options("node"), None)?;
    if run.scenario == Scenario::AccountLoss {
        let copy = run.scratch.other_repository()?;
        cluster.nodes.iter_mut().for_each(|node| node.set_flag("--copy-to", copy.clone()));
    }
    let client = run.start_and_preload(&mut cluster).await?;
    if run.scenario == Scenario::AccountLoss {
        // The reads that measure the recovery need the data set.
        let loaded = wait_for("a primary", STEP_TIMEOUT, || primary(&client)).await?.status.commit_lsn;
        let has_data = || async { copied_lsn(&client).await.filter(|copied| *copied >= loaded) };
        wait_for("the data set in the copy", STEP_TIMEOUT, has_data).await?;
    }
    Ok(StartedCluster { cluster, client })
}

/// Returns the last record that the primary says can be restored from the copy.
async fn copied_lsn(client: &Client) -> Option<u64> {
    Some(primary(client).await?.status.archive?.copy?.copied_lsn).filter(|lsn| *lsn > 0)
}

async fn destroy(run: &mut ScenarioRun<'_>, cluster: &mut ScratchCluster, client: &Client) -> anyhow::Result<()> {
    let loses_bucket = run.scenario == Scenario::AccountLoss;
    upload_cycle::await_worst_moment(run, client).await?;
    let fault_us = run.clock.us();
    cluster.nodes.iter().try_for_each(|node| node.signal(Signal::KILL))?;
    run.destroyed_us.push(run.clock.us());
    let bucket = if loses_bucket { " and the first bucket" } else { "" };
    run.past_fault(fault_us, format!("SIGKILL to all nodes; their directories{bucket} are deleted")).await?;
    run.rto.basis = "from SIGKILL; the drill starts the recovery immediately";
    lose_region(cluster).await?;
    if loses_bucket {
        lose_bucket(&run.scratch.bucket())?;
        run.scratch.replace_bucket();
        run.repository = run.scratch.repository()?;
    }
    Ok(())
}

/// The cluster that replaces the lost one.
struct Successor {
    cluster: ScratchCluster,
    /// When its start or its promotion began.
    starting_us: u64,
}

/// Restores a new cluster and starts it.
async fn restore(run: &mut ScenarioRun<'_>, failed_at: &str) -> anyhow::Result<Successor> {
    let mut flags = vec!["--to-latest", "--failed-at", failed_at];
    flags.extend((run.scenario == Scenario::InstantRestore).then_some("--instant"));
    let data = run.restore(&flags, None, false).await?;
    if let Some(pitr) = &run.pitr
        && pitr.landed_lsn < run.archived_before
    {
        let landed = pitr.landed_lsn;
        let archived = run.archived_before;
        run.broken.push(format!("LSN {archived} was archived before the fault, but the restore ended at {landed}"));
    }
    let starting_us = run.clock.us();
    let mut cluster = ScratchCluster::new(&run.scratch, &run.cluster_options("fresh"), Some(data))?;
    cluster.start().await?;
    Ok(Successor { cluster, starting_us })
}
