//! A bad deploy corrupts, deletes and creates keys of one tenant, and is noticed after the history has ended. `mainstay undo`
//! repairs that tenant from the archive while the load continues. Times start when the operator notices the mistake.
//! The tenant's good writes between the wrong ones are lost by design, and are listed. Any other loss fails the run.

use std::collections::BTreeSet;

use anyhow::Context;
use mainstay_client::Client;
use mainstay_status::format::plural::{counted, counted_as};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until};

use super::fat_finger::base_backup;
use super::{ReadBackData, ScenarioRun, StartedCluster};
use crate::checker::FoundKeys;
use crate::checker::undo::{self, Mistake, RevertedWrite, UndoCheck};
use crate::fault::{Sabotage, drop_archive_object};
use crate::ledger::{self, LedgerEntry};
use crate::measure::{SampleKind, first};
use crate::scratch::{CommandOutput, run_json};
use crate::workload::{PRELOAD_BATCH, PlannedChange, TENANTS, tenant_prefix, tenant_record};

/// The tenant that gets the bad deploy. It has neighbors on both sides.
const VICTIM: u64 = 1;
/// Minimum number of records of a tenant.
const RECORDS_MIN: u64 = 100;
/// Number of records that one write of the deploy goes through.
const DEPLOY_BATCH: u64 = 16;
/// Maximum number of keys or writes that a sentence names.
const NAMED_MAX: usize = 3;

/// The repair of the tenant, in the report.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct TenantRepair {
    #[serde(flatten)]
    mistake: Mistake,
    /// `None` if the command has failed.
    printed: Option<UndoOutput>,
    /// The time from noticing the mistake until the command had ended. `None` if it has failed.
    pub(super) repaired_s: Option<f64>,
    pub(crate) lost_good_writes: Vec<RevertedWrite>,
    /// The keys that the ordinary comparison with the ledger must leave out.
    #[serde(skip)]
    pub(super) keys_in_range: BTreeSet<String>,
}

/// What `mainstay undo` has printed.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct UndoOutput {
    source: String,
    put: u64,
    deleted: u64,
    changed_meanwhile: u64,
}

/// What the deploy does to a record. Each kind has records with odd numbers, which the load never changes.
#[derive(Clone, Copy)]
enum Damage {
    Corrupted = 0,
    Deleted = 2,
    /// The record stays, and gets a copy under a new key.
    Copied = 4,
    Spared = 6,
}

impl Damage {
    const PERIOD: u64 = 8;

    const fn of(record: u64) -> Self {
        match record % Self::PERIOD {
            0 | 1 => Self::Corrupted,
            2 | 3 => Self::Deleted,
            4 | 5 => Self::Copied,
            _ => Self::Spared,
        }
    }

    /// Returns the key of the n-th record of this kind that the load never changes.
    fn quiet_key(self, n: u64) -> String {
        tenant_record(VICTIM, n * Self::PERIOD + self as u64 + 1)
    }
}

pub(super) async fn execute(run: &mut ScenarioRun<'_>) -> anyhow::Result<ReadBackData> {
    let StartedCluster { mut cluster, client } = run.create_cluster().await?;
    let endpoints = cluster.endpoints();
    let records = load_tenants(run, &client).await?;
    let base = base_backup(run, &endpoints).await?;
    let load = run.measure_baseline(&endpoints, run.options.duration / 2).await?;
    let mistake = deploy(run, &client, records).await?;

    // The undo must respect later writes from before the end of the history, and from after it.
    write_after_deploy(run, &client, 0).await?;
    sleep(run.options.duration / 8).await;
    run_json(&["cluster", "drop-history", "--yes", "--endpoints", &endpoints.join(",")]).await?;
    let archived = client.wait_archived().await?;
    run.mark(format!("the history has ended, and the archive reaches LSN {archived}"));
    write_after_deploy(run, &client, 1).await?;
    run.find_primary(&client).await?;

    let fault_us = run.fault("the operator notices the bad deploy").await?;
    run.rto.basis = "from the moment when the operator notices the mistake";
    if run.options.sabotage == Some(Sabotage::DropArchiveObject) {
        let gone = drop_archive_object(&run.scratch.bucket(), base)?;
        run.note(format!("sabotage: removed {gone}"));
    }
    let printed = match run_undo(run, &endpoints, &mistake).await {
        Ok(printed) => Some(printed),
        // The data can still be read back, and shows what the command has left.
        Err(e) => {
            run.broken.push(format!("{e:#}"));
            None
        }
    };
    let repaired_s = printed.is_some().then(|| run.since_fault(run.clock.us()));
    run.await_reprotected(&client).await;
    sleep(run.options.duration / 8).await;

    let read_back = run.conclude(&mut cluster, &client, load).await?;
    let samples = run.work.samples_since(fault_us);
    run.rto.first_read_s = first(&samples, SampleKind::Read, fault_us).map(|at| run.since_fault(at));
    run.rto.first_write_s = first(&samples, SampleKind::Write, fault_us).map(|at| run.since_fault(at));
    let UndoCheck { keys_in_range, reverted, .. } = check_tenant(run, &read_back.found, &mistake).await?;
    run.repair = Some(TenantRepair { mistake, printed, repaired_s, lost_good_writes: reverted, keys_in_range });
    Ok(read_back)
}

/// Sends a write that the scenario depends on. Returns its LSN.
async fn write(run: &ScenarioRun<'_>, client: &Client, plan: &[PlannedChange]) -> anyhow::Result<u64> {
    let written = run.work.once(client, plan).await?;
    Ok(written.context("a write to a tenant was not acknowledged")?.lsn)
}

/// Loads the records of all tenants, and directs the load to them. Returns the number of records of each.
async fn load_tenants(run: &mut ScenarioRun<'_>, client: &Client) -> anyhow::Result<u64> {
    let records = (run.options.records / TENANTS).max(RECORDS_MIN);
    for tenant in 0..TENANTS {
        for batch in 0..records.div_ceil(PRELOAD_BATCH) {
            let numbers = batch * PRELOAD_BATCH..records.min((batch + 1) * PRELOAD_BATCH);
            let plan: Vec<_> = numbers.map(|n| PlannedChange::Put(tenant_record(tenant, n))).collect();
            write(run, client, &plan).await?;
        }
    }
    run.work.use_tenants(records);
    run.mark(format!("{TENANTS} tenants are loaded, with {records} records each"));
    Ok(records)
}

/// Damages the records of the tenant for a quarter of the duration, and ends with a range delete of their last tenth.
async fn deploy(run: &mut ScenarioRun<'_>, client: &Client, records: u64) -> anyhow::Result<Mistake> {
    let prefix = tenant_prefix(VICTIM);
    run.mark(format!("a bad deploy begins to corrupt, delete and create keys under {prefix}"));
    let damage = |n| match Damage::of(n) {
        Damage::Corrupted => Some(PlannedChange::Put(tenant_record(VICTIM, n))),
        Damage::Deleted => Some(PlannedChange::Delete(tenant_record(VICTIM, n))),
        Damage::Copied => Some(PlannedChange::Put(format!("{prefix}copy/{n:08}"))),
        Damage::Spared => None,
    };
    let begun = Instant::now();
    let batches = records.div_ceil(DEPLOY_BATCH);
    let mut wrong_lsns = BTreeSet::new();
    for batch in 0..batches {
        let numbers = batch * DEPLOY_BATCH..records.min((batch + 1) * DEPLOY_BATCH);
        let plan: Vec<_> = numbers.filter_map(damage).collect();
        wrong_lsns.insert(write(run, client, &plan).await?);
        let share = (batch + 1) as f64 / batches as f64;
        sleep_until(begun + (run.options.duration / 4).mul_f64(share)).await;
    }
    // Even under a low load, the range has a good put and a good delete.
    write(run, client, &[PlannedChange::Put(Damage::Spared.quiet_key(0))]).await?;
    write(run, client, &[PlannedChange::Delete(Damage::Spared.quiet_key(1))]).await?;
    let last_tenth =
        PlannedChange::DeleteRange(tenant_record(VICTIM, records - records / 10), tenant_record(VICTIM, records));
    let until_lsn = write(run, client, &[last_tenth]).await?;
    wrong_lsns.insert(until_lsn);
    let first_lsn = wrong_lsns.first().copied().unwrap_or(until_lsn);
    run.mark(format!(
        "the deploy is rolled back, after {} from LSN {first_lsn} to LSN {until_lsn}",
        counted(wrong_lsns.len(), "write")
    ));
    Ok(Mistake { prefix, to_lsn: first_lsn - 1, until_lsn, wrong_lsns })
}

/// Writes to damaged keys in each way that the undo must respect. Each round has keys of its own.
async fn write_after_deploy(run: &ScenarioRun<'_>, client: &Client, round: u64) -> anyhow::Result<()> {
    let key = |damage: Damage, n: u64| damage.quiet_key(3 * round + n);
    let changes = [
        PlannedChange::Put(key(Damage::Corrupted, 0)),
        PlannedChange::Delete(key(Damage::Corrupted, 1)),
        PlannedChange::Put(key(Damage::Deleted, 0)),
        // These leave their keys absent, as the deploy did, so no condition of a write can detect them.
        PlannedChange::Delete(key(Damage::Deleted, 1)),
        PlannedChange::Put(key(Damage::Deleted, 2)),
        PlannedChange::Delete(key(Damage::Deleted, 2)),
    ];
    for change in changes {
        write(run, client, &[change]).await?;
    }
    Ok(())
}

/// Runs `mainstay undo`, which finds the repository in the status of the cluster.
async fn run_undo(run: &mut ScenarioRun<'_>, endpoints: &[String], mistake: &Mistake) -> anyhow::Result<UndoOutput> {
    let Mistake { prefix, to_lsn, until_lsn, .. } = mistake;
    let command = format!("undo --prefix {prefix} --to {to_lsn} --until {until_lsn}");
    run.mark(format!("mainstay {command}"));
    let endpoints = endpoints.join(",");
    let args: Vec<&str> = command.split(' ').chain(["--yes", "--endpoints", &endpoints]).collect();
    let CommandOutput { printed, warned } = run_json(&args).await?;
    let printed: UndoOutput = serde_json::from_value(printed).context("`mainstay undo` printed an unknown report")?;
    let UndoOutput { source, put, deleted, changed_meanwhile } = &printed;
    run.result(format!(
        "the undo put {} from the {source}, deleted {deleted}, and left {changed_meanwhile} that clients had written since",
        counted(put, "key")
    ));
    if source != "archive" {
        run.broken.push(format!("the old values came from the {source}, and not from the archive"));
    }
    if !warned {
        run.broken.push("`mainstay undo` exited with 0, although it had to leave keys alone".to_owned());
    }
    Ok(printed)
}

/// Compares the keys of the tenant with the ledger, and adds the good writes that were lost to it.
async fn check_tenant(run: &mut ScenarioRun<'_>, found: &FoundKeys, mistake: &Mistake) -> anyhow::Result<UndoCheck> {
    let attempts = ledger::read(run.work.ledger.path())?.attempts;
    let checked = undo::check(&attempts, found, mistake);
    for (keys, what) in [
        (&checked.unrepaired, "not as before the bad deploy"),
        (&checked.revived, "back, although a client's delete followed the bad deploy"),
        (&checked.overwritten, "without the value that a client put after the bad deploy"),
    ] {
        if !keys.is_empty() {
            let count = counted_as(keys.len(), "key is", "keys are");
            run.broken.push(format!("{count} {what}: {}", first_few(keys, String::clone)));
        }
    }
    let entry =
        |write: &RevertedWrite| LedgerEntry::Reverted { id: write.id, lsn: write.lsn, keys: write.keys.clone() };
    let entries: Vec<_> = checked.reverted.iter().map(entry).collect();
    futures::future::try_join_all(entries.iter().map(|entry| run.work.ledger.record(entry))).await?;
    if !checked.reverted.is_empty() {
        let count =
            counted_as(checked.reverted.len(), "good write during the deploy is", "good writes during the deploy are");
        let name = |write: &RevertedWrite| format!("LSN {}", write.lsn);
        run.result(format!("{count} lost: {}; report.json has their keys", first_few(&checked.reverted, name)));
    }
    Ok(checked)
}

fn first_few<T>(all: &[T], name: impl Fn(&T) -> String) -> String {
    let names: Vec<String> = all.iter().take(NAMED_MAX).map(name).collect();
    let more = if all.len() > NAMED_MAX { format!(" and {} more", all.len() - NAMED_MAX) } else { String::new() };
    names.join(", ") + &more
}
