//! An operator deletes a tenth of the data by mistake, and the state before it is restored exactly.
//! Times start when the operator notices it, because the drill cannot measure how long that takes. A
//! missing key and an extra key both fail the run. The restored node lacks all later writes, and the report counts them.

use anyhow::{Context, bail};

use super::{ReadBackData, STEP_TIMEOUT, ScenarioRun, StartedCluster};
use crate::fault::{Sabotage, drop_archive_object, lose_acked};
use crate::ledger::fnv;
use crate::scratch::{ClusterOptions, ScratchCluster, run_json, wait_for};
use crate::workload::{PlannedChange, connect, preload_key};

/// Key written to check that the restored node accepts writes. It is not compared.
const CANARY: &str = "zzz/drill-canary";

pub(super) async fn execute(run: &mut ScenarioRun<'_>) -> anyhow::Result<ReadBackData> {
    let StartedCluster { mut cluster, client } = run.create_cluster().await?;
    let endpoints = cluster.endpoints();
    let quarter = run.options.duration / 4;
    let base = base_backup(run, &endpoints).await?;
    let load = run.measure_baseline(&endpoints, quarter * 2).await?;
    load.stop().await;
    let last_good = run.work.once(&client, &[PlannedChange::Put("good/last".to_owned())]).await?;
    let target = last_good.context("the last good write was not acknowledged")?.lsn;
    run.mark(format!("the last good write is at LSN {target}"));

    let start = preload_key(0);
    let end = preload_key(run.options.records.div_ceil(10));
    run.mark(format!("an operator deletes {start}..{end}"));
    run.work
        .once(&client, &[PlannedChange::DeleteRange(start.clone(), end)])
        .await?
        .context("the delete was refused")?;
    let load = run.start_load(&endpoints)?;
    tokio::time::sleep(quarter).await;
    load.stop().await;
    if client.get(start.clone()).await?.is_some() {
        bail!("{start} was deleted, but can still be read");
    }
    run.find_primary(&client).await?;
    let fault_us = run.fault("the operator notices the mistake").await?;
    run.rto.basis = "from the moment when the operator notices the mistake";
    let archived = client.wait_archived().await?;
    let archived_us = run.mark(format!("archived up to LSN {archived}; the restore to LSN {target} begins"));
    run.rto.phases.insert("archive", run.since_fault(archived_us));
    run.end_step("wait for the archive", archived_us);
    if run.options.sabotage == Some(Sabotage::DropArchiveObject) {
        let gone = drop_archive_object(&run.scratch.bucket(), base)?;
        run.note(format!("sabotage: removed {gone}"));
    }

    let text = target.to_string();
    // The old cluster keeps running, so the restored node needs a new cluster ID.
    let data = run.restore(&["--to-lsn", &text, "--new-cluster"], Some(target), true).await?;
    let options = ClusterOptions { nodes: 1, mode: None, repository: None, ..run.cluster_options("single") };
    let mut single = ScratchCluster::new(&run.scratch, &options, Some(data))?;
    let starting = run.clock.us();
    single.start().await?;
    let restored = connect(&single.endpoints())?;
    let key = preload_key(0);
    let read = || async { restored.get(key.clone()).await.ok().flatten() };
    let first = wait_for(&format!("{key} on the restored node"), STEP_TIMEOUT, read).await?;
    let read_us = run.mark(format!("{key} can be read again ({:016x})", fnv(&first.value)));
    restored.put(CANARY, "x").await.context("the restored node rejects writes")?;
    let write_us = run.mark("the restored node accepts writes");
    run.rto.first_read_s = Some((read_us - fault_us) as f64 / 1e6);
    run.rto.first_write_s = Some((write_us - fault_us) as f64 / 1e6);
    run.rto.phases.insert("start", (read_us - starting) as f64 / 1e6);
    run.end_step("start the node", read_us);

    if run.options.sabotage == Some(Sabotage::LoseAcked) {
        lose_acked(&restored, &key).await?;
    }
    let mut found = run.read_back(&restored).await?.found;
    found.remove(CANARY);
    run.check_processes(&mut single);
    run.check_processes(&mut cluster);
    Ok(ReadBackData { found, upto: Some(target) })
}

/// Takes a base backup. Returns its LSN.
pub(super) async fn base_backup(run: &mut ScenarioRun<'_>, endpoints: &[String]) -> anyhow::Result<u64> {
    let printed = run_json(&["backup", "create", "--endpoints", &endpoints.join(",")]).await?.printed;
    let lsn =
        printed.get("lsn").and_then(serde_json::Value::as_u64).context("`mainstay backup create` printed no LSN")?;
    run.mark(format!("base backup at LSN {lsn}"));
    Ok(lsn)
}
