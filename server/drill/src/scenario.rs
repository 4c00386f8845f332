//! A run of a scenario: the steps that all scenarios share. An error before
//! the fault ends the drill. An error after it fails the run. Nodes are observed only from outside.

mod at_risk;
mod bad_deploy;
mod bounded_loss;
mod bucket_loss;
pub mod demo;
mod disk;
mod failover;
mod fat_finger;
mod judge;
pub mod modes;
mod own_report;
mod region_loss;
mod standby;
pub mod two_sites;
mod upload_cycle;
mod zone_loss;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use mainstay_client::{Client, Consistency, ReadOptions, Scan};
use mainstay_proto::typed::{Mode, ReplicaState};
use mainstay_status::format::plural::{counted, counted_as};
use serde_json::Value;

use super::checker::{FoundKeys, FoundValue};
use super::fault::{Sabotage, archive_size, lose_acked};
use super::ledger::{Ledger, LedgerEntry};
use super::measure::{Clock, first_write, longest_gap, rate, sustained};
use super::report::{
    CopyCounts, Event, FaultRecovery, ModeCosts, PointInTimeRestore, RecoveryTimes, RunReport, StepEnd, restore_ends,
};
use super::scratch::{
    ClusterOptions, CommandOutput, NodeAnswer, POLL_EVERY, ScratchCluster, ScratchDir, ScratchNode, wait_for,
};
use super::store::ScratchStore;
use super::workload::{RunningLoad, Workload, connect, preload_key};
use super::{DrillOptions, ProgressCallback, Scenario};
pub(crate) use bad_deploy::TenantRepair;
pub(crate) use own_report::ReportedRecovery;

/// Timeout of a step that is not a recovery.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The load is never lowered below this many writes per second.
const RATE_MIN: u32 = 20;

/// The repository of a run in the user's store.
struct StoredRepository<'a> {
    store: &'a ScratchStore,
    name: String,
}

/// A running cluster that has the data set, and a client of it.
struct StartedCluster {
    cluster: ScratchCluster,
    client: Client,
}

struct ScenarioRun<'a> {
    options: &'a DrillOptions,
    scenario: Scenario,
    mode: String,
    scratch: ScratchDir,
    repository: String,
    /// Set if the run uses the user's store.
    in_store: Option<StoredRepository<'a>>,
    clock: Clock,
    work: Arc<Workload>,
    progress: ProgressCallback<'a>,
    timeline: Vec<Event>,
    notes: Vec<String>,
    /// Measurements that only this scenario has.
    results: Vec<String>,
    copies: Option<CopyCounts>,
    costs: Option<ModeCosts>,
    /// When each primary was gone, if that was later than the start of its fault. It could acknowledge writes until then.
    destroyed_us: Vec<u64>,
    /// The longest time that a write can wait until it is in the repository, if the scenario loses all nodes.
    worst_lag_s: Option<f64>,
    /// The writes at risk, summed over all faults. `None` if the scenario holds back no data.
    writes_at_risk: Option<u64>,
    keeps_bound: bool,
    broken: Vec<String>,
    skipped: Vec<String>,
    /// Time of each fault.
    faults_us: Vec<u64>,
    /// The rate of the load. It is lower than planned if the machine cannot keep that up.
    writes_per_second: u32,
    baseline: f64,
    /// Recovery times of the last fault.
    rto: RecoveryTimes,
    /// Recovery times of each fault, if a run has several.
    recoveries: Vec<FaultRecovery>,
    pitr: Option<PointInTimeRestore>,
    repair: Option<TenantRepair>,
    own_report: Option<ReportedRecovery>,
    replicas_agree: Option<bool>,
    /// Archived LSN at the last check before the fault.
    archived_before: u64,
    /// Last epoch before the first fault.
    epoch_before: u64,
}

struct ReadBackData {
    found: FoundKeys,
    upto: Option<u64>,
}

/// Runs a scenario once.
///
/// # Errors
/// Fails if something went wrong before the fault, or if the drill itself failed.
pub(super) async fn run_once(
    options: &DrillOptions,
    scenario: Scenario,
    mode: &str,
    seed: u64,
    progress: ProgressCallback<'_>,
) -> anyhow::Result<RunReport> {
    let mut run = ScenarioRun::new(options, scenario, mode, seed, progress)?;
    if options.keep {
        run.note(format!("kept: {}", run.scratch.path().display()));
    }
    let result = match scenario {
        Scenario::PrimaryCrash if options.max_lag.is_some() => bounded_loss::execute(&mut run).await,
        Scenario::PrimaryCrash | Scenario::PrimaryPause | Scenario::Partition | Scenario::RollingRestart => {
            failover::execute(&mut run).await
        }
        Scenario::FatFinger => fat_finger::execute(&mut run).await,
        Scenario::BadDeploy => bad_deploy::execute(&mut run).await,
        Scenario::RegionLoss
        | Scenario::InstantRestore
        | Scenario::PilotLight
        | Scenario::WarmStandby
        | Scenario::AccountLoss => region_loss::execute(&mut run).await,
        Scenario::Modes => modes::execute(&mut run).await,
        Scenario::TwoSites => two_sites::execute(&mut run).await,
        Scenario::ZoneLoss => zone_loss::execute(&mut run).await,
        Scenario::BucketLoss => bucket_loss::execute(&mut run).await,
        Scenario::DiskFull => disk::full(&mut run).await,
        Scenario::SlowDisk => disk::slow(&mut run).await,
    };
    run.work.check()?;
    let read_back = match result {
        Ok(read_back) => read_back,
        Err(e) if !run.faults_us.is_empty() => {
            run.broken.push(format!("{e:#}"));
            if (1..run.faults_us.len()).contains(&run.recoveries.len()) {
                run.end_recovery("the last fault".to_owned());
            }
            run.notes.push("the data could not be read back, so every acknowledged write counts as lost".to_owned());
            ReadBackData { found: FoundKeys::new(), upto: None }
        }
        Err(e) => return Err(e.context(format!("drill {} {mode} failed before the fault", scenario.as_str()))),
    };
    let archive_size = match &run.in_store {
        Some(StoredRepository { store, name }) => store.prefix.log_size(name).await.unwrap_or_default(),
        None => archive_size(&run.scratch.bucket()),
    };
    run.evaluate(seed, &read_back, archive_size)
}

impl<'a> ScenarioRun<'a> {
    /// Creates the scratch directory and the ledger.
    fn new(
        options: &'a DrillOptions,
        scenario: Scenario,
        mode: &str,
        seed: u64,
        progress: ProgressCallback<'a>,
    ) -> anyhow::Result<Self> {
        let parent = options.dir.clone().unwrap_or_else(std::env::temp_dir);
        let scratch = ScratchDir::new(&parent, options.keep)?;
        let ledger = Ledger::create(&scratch.join("ledger"))?;
        let clock = Clock::start();
        let store = options.scratch_repository.as_deref().filter(|_| ScratchStore::SCENARIOS.contains(&scenario));
        let in_store = store.map(|store| StoredRepository { store, name: store.next_name() });
        Ok(Self {
            options,
            scenario,
            mode: mode.to_owned(),
            repository: in_store.as_ref().map_or_else(
                || scratch.repository(),
                |StoredRepository { store, name }| Ok(store.prefix.repository(name)),
            )?,
            in_store,
            scratch,
            clock,
            work: Workload::new(clock, ledger, seed, options.records),
            progress,
            timeline: Vec::new(),
            notes: Vec::new(),
            results: Vec::new(),
            copies: None,
            costs: None,
            destroyed_us: Vec::new(),
            worst_lag_s: None,
            writes_at_risk: None,
            keeps_bound: true,
            broken: Vec::new(),
            skipped: Vec::new(),
            faults_us: Vec::new(),
            writes_per_second: options.writes_per_second,
            baseline: 0.0,
            rto: RecoveryTimes::default(),
            recoveries: Vec::new(),
            pitr: None,
            repair: None,
            own_report: None,
            replicas_agree: None,
            archived_before: 0,
            epoch_before: 0,
        })
    }
}

impl ScenarioRun<'_> {
    fn is_async(&self) -> bool {
        Mode::from(self.mode.as_str()) == Mode::Async
    }

    /// Returns the mode as reports name it. `modes` runs `async` twice, so it names the bound.
    fn mode_name(&self) -> String {
        match self.options.max_lag.filter(|_| self.scenario == Scenario::Modes) {
            Some(max_lag) => format!("async, max-lag {max_lag}"),
            None => self.mode.clone(),
        }
    }

    /// Whether the run has a repository. `modes` and `two-sites` have none, so a promotion cannot use the archive.
    fn archives(&self) -> bool {
        !matches!(self.scenario, Scenario::Modes | Scenario::TwoSites)
    }

    fn mark(&mut self, text: impl Into<String>) -> u64 {
        self.mark_at(self.clock.us(), text.into())
    }

    /// Adds an event that is only known afterward.
    fn mark_at(&mut self, at_us: u64, event: String) -> u64 {
        let at_s = at_us as f64 / 1e6;
        (self.progress)(format!("{} {}: {at_s:>6.2} s  {event}", self.scenario.as_str(), self.mode_name()));
        self.timeline.insert(self.timeline.partition_point(|earlier| earlier.at_s <= at_s), Event { at_s, event });
        at_us
    }

    /// Notes that a step of the recovery has ended.
    fn end_step(&mut self, name: &'static str, at_us: u64) {
        self.rto.step_ends.push(StepEnd { name, at_s: self.since_fault(at_us) });
    }

    /// Notes when another node was found to be the primary.
    fn elected(&mut self, at_us: u64) {
        self.rto.phases.insert("elect", self.since_fault(at_us));
        self.end_step("elect a primary", at_us);
    }

    /// Notes the first write as a step, when it is known. Service can only be sustained after it.
    fn end_first_write(&mut self) {
        let Some(at_s) = self.rto.first_write_s.filter(|_| self.rto.sustained_s.is_some()) else { return };
        // The drill may have noticed an earlier step only after a client had profited from it.
        self.rto.step_ends.iter_mut().for_each(|end| end.at_s = end.at_s.min(at_s));
        self.rto.step_ends.push(StepEnd { name: "first write", at_s });
    }

    fn note(&mut self, text: String) {
        (self.progress)(format!("{} {}: {text}", self.scenario.as_str(), self.mode_name()));
        self.notes.push(text);
    }

    fn result(&mut self, text: String) {
        self.mark(text.clone());
        self.results.push(text);
    }

    fn add_writes_at_risk(&mut self, writes: u64) {
        *self.writes_at_risk.get_or_insert(0) += writes;
    }

    /// Counts the copies of the data right before a fault: those of all nodes, and of those that the fault will spare.
    fn count_copies<'n>(
        &mut self,
        all: impl Iterator<Item = &'n ScratchNode>,
        spared: impl Iterator<Item = &'n ScratchNode>,
    ) {
        let has_data = |node: &&ScratchNode| node.data.join("IDENTITY").exists();
        let spared: Vec<&ScratchNode> = spared.filter(has_data).collect();
        let bucket = usize::from(self.in_store.is_some() || self.scratch.bucket().exists());
        self.copies = Some(CopyCounts {
            all: all.filter(has_data).count() + bucket,
            elsewhere: spared.len() + bucket,
            running_elsewhere: spared.iter().filter(|node| node.is_running()).count(),
        });
    }

    /// Records the fault, which the caller injects right after.
    async fn fault(&mut self, text: impl Into<String>) -> anyhow::Result<u64> {
        let what = text.into();
        let at_us = self.clock.us();
        self.work.ledger.record(&LedgerEntry::Mark { at_us, what: what.clone() }).await?;
        let at_us = self.mark(what);
        self.faults_us.push(at_us);
        Ok(at_us)
    }

    /// Records a fault that could not wait for the ledger's disk.
    async fn past_fault(&mut self, at_us: u64, what: String) -> anyhow::Result<()> {
        self.faults_us.push(at_us);
        self.mark_at(at_us, what.clone());
        self.work.ledger.record(&LedgerEntry::Mark { at_us, what }).await
    }

    /// Returns the seconds from the last fault to `at_us`.
    fn since_fault(&self, at_us: u64) -> f64 {
        at_us.saturating_sub(self.faults_us.last().copied().unwrap_or(0)) as f64 / 1e6
    }

    /// Stores the recovery times of a fault, so that the next fault can follow.
    fn end_recovery(&mut self, fault: String) {
        self.measure_later_pause(self.clock.us());
        self.end_first_write();
        self.recoveries.push(FaultRecovery { fault, rto: std::mem::take(&mut self.rto) });
    }

    fn cluster_options(&self, name: &str) -> ClusterOptions {
        ClusterOptions {
            name: name.to_owned(),
            nodes: self.options.nodes,
            mode: Some(self.mode.clone()),
            repository: self.archives().then(|| self.repository.clone()),
            archive_interval_ms: self.options.archive_interval_ms,
            can_cut: self.scenario.needs_proxies() || self.options.max_lag.is_some() && super::can_cut(),
        }
    }

    /// Starts a cluster, and loads the data set.
    async fn create_cluster(&mut self) -> anyhow::Result<StartedCluster> {
        let mut cluster = ScratchCluster::new(&self.scratch, &self.cluster_options("node"), None)?;
        let client = self.start_and_preload(&mut cluster).await?;
        Ok(StartedCluster { cluster, client })
    }

    /// Starts a cluster that the scenario has prepared, and loads the data set.
    async fn start_and_preload(&mut self, cluster: &mut ScratchCluster) -> anyhow::Result<Client> {
        cluster.start().await?;
        let client = connect(&cluster.endpoints())?;
        super::scratch::wait_for_full_recovery(&client, self.options.nodes, self.archives(), STEP_TIMEOUT).await?;
        self.mark(format!("{} up in mode {}", counted_as(cluster.nodes.len(), "node is", "nodes are"), self.mode));
        self.work.preload(&client).await?;
        self.mark(format!("{} loaded", counted_as(self.options.records, "record is", "records are")));
        if self.options.sabotage == Some(Sabotage::SkipLedgerWrites) {
            self.work.skip_ledger();
        }
        Ok(client)
    }

    fn start_load(&self, endpoints: &[String]) -> anyhow::Result<RunningLoad> {
        RunningLoad::start(&self.work, endpoints, self.options.clients, self.writes_per_second)
    }

    /// Starts the load and measures its rate as the baseline.
    async fn measure_baseline(&mut self, endpoints: &[String], how_long: Duration) -> anyhow::Result<RunningLoad> {
        let load = self.measure_rate(endpoints, how_long).await?;
        if self.baseline >= 0.5 * f64::from(self.writes_per_second) {
            return Ok(load);
        }
        // A growing backlog would keep the cluster from recovering.
        load.stop().await;
        self.writes_per_second = ((self.baseline / 4.0) as u32).max(RATE_MIN).min(self.writes_per_second);
        self.skipped.push(format!(
            "only {:.0} writes/s were acknowledged, less than half of the planned load, so the drill went on with {}",
            self.baseline, self.writes_per_second
        ));
        self.measure_rate(endpoints, how_long).await
    }

    async fn measure_rate(&mut self, endpoints: &[String], how_long: Duration) -> anyhow::Result<RunningLoad> {
        let load = self.start_load(endpoints)?;
        let begun = self.mark(format!(
            "load: {}, {} writes/s",
            counted(self.options.clients, "client"),
            self.writes_per_second
        ));
        tokio::time::sleep(how_long).await;
        self.work.check()?;
        let now = self.clock.us();
        // Ignore the first quarter as warm-up.
        let measured = rate(&self.work.samples_since(begun), begun + (now - begun) / 4, now);
        // A higher rate than planned only works off a backlog.
        self.baseline = measured.min(f64::from(self.writes_per_second));
        self.mark(format!("{:.0} writes/s are acknowledged", self.baseline));
        Ok(load)
    }

    /// Finds the primary before a fault.
    async fn find_primary(&mut self, client: &Client) -> anyhow::Result<NodeAnswer> {
        let primary = wait_for("a primary", STEP_TIMEOUT, || super::scratch::primary(client)).await?;
        if self.faults_us.is_empty() {
            self.epoch_before = primary.status.epoch;
            self.archived_before = primary.status.archived_lsn;
        }
        Ok(primary)
    }

    /// Switches over to a node, unless it is the primary. Returns its epoch.
    async fn make_primary(&mut self, client: &Client, node: u32) -> anyhow::Result<u64> {
        let leads = || async {
            let status = super::scratch::primary(client).await?.status;
            if status.node_id != u64::from(node) {
                // The next poll shows whether it has worked.
                let _ = client.switch_over(node.into()).await;
                return None;
            }
            status.peers.iter().all(|p| p.state() == ReplicaState::Streaming).then_some(status.epoch)
        };
        let epoch = wait_for(&format!("node {node} to become the primary"), STEP_TIMEOUT, leads).await?;
        if self.faults_us.is_empty() {
            self.epoch_before = epoch;
        }
        Ok(epoch)
    }

    /// Promotes a replica, like an operator who reacts at once.
    async fn promote(&mut self, cluster: &ScratchCluster, client: &Client, destroyed: &[u64]) -> anyhow::Result<()> {
        let promoted = || async {
            // A replica refuses if another one has a newer log.
            for node in cluster.nodes.iter().filter(|node| node.is_running()) {
                if client.promote(&node.client, true, destroyed).await.is_ok() {
                    return Some(node.id);
                }
            }
            None
        };
        let id = wait_for("a replica to accept its promotion", STEP_TIMEOUT, promoted).await?;
        let promoted_us = self.mark(format!("node {id} is promoted with --accept-loss"));
        self.end_step("promote a replica", promoted_us);
        Ok(())
    }

    /// Waits until all nodes and the archive have caught up, and records when.
    async fn await_reprotected(&mut self, client: &Client) {
        match super::scratch::wait_for_full_recovery(client, self.options.nodes, true, STEP_TIMEOUT).await {
            Ok(()) => {
                let at = self.mark("all nodes and the archive have caught up");
                self.rto.reprotected_s = Some(self.since_fault(at));
            }
            Err(e) => self.broken.push(format!("the cluster did not recover completely: {e:#}")),
        }
    }

    /// Waits for sustained service, and records when it began and the first write. `old_epoch` is that of the primary that must be
    /// replaced, or else 0.
    async fn await_sustained(&mut self, since_us: u64, old_epoch: u64) -> Option<u64> {
        // Allow extra time to see that service lasts.
        let timeout = Duration::from_secs_f64(self.options.rto_seconds) + Duration::from_secs(5);
        let looked = wait_for("sustained service", timeout, || async {
            sustained(&self.work.samples_since(since_us), since_us, old_epoch, self.baseline)
        });
        let at = looked.await.ok();
        let written = first_write(&self.work.samples(), since_us, old_epoch);
        self.rto.first_write_s = written.map(|at| self.since_fault(at));
        let at = at?;
        debug_assert!(written.is_some_and(|written| written <= at), "service is sustained before the first write");
        self.rto.sustained_s = Some(self.since_fault(at));
        self.mark_at(at, format!("service is sustained, {:.2} s after the fault", self.since_fault(at)));
        Some(at)
    }

    /// Ends the load, and checks for interruptions after service was sustained.
    async fn end_load(&mut self, load: RunningLoad) {
        let end_us = self.clock.us();
        load.stop().await;
        self.mark("load has ended");
        self.measure_later_pause(end_us);
    }

    /// Ends the load, reads all keys, and checks the nodes.
    async fn conclude(
        &mut self,
        cluster: &mut ScratchCluster,
        client: &Client,
        load: RunningLoad,
    ) -> anyhow::Result<ReadBackData> {
        self.end_load(load).await;
        if self.options.sabotage == Some(Sabotage::LoseAcked) {
            lose_acked(client, &preload_key(0)).await?;
        }
        let AllKeys { found, lsn } = self.read_back(client).await?;
        self.compare_replicas(cluster, &found, lsn).await?;
        self.check_processes(cluster);
        Ok(ReadBackData { found, upto: None })
    }

    /// Records the longest pause of writes between sustained service and `end_us`.
    fn measure_later_pause(&mut self, end_us: u64) {
        let (Some(sustained_s), Some(fault_us)) = (self.rto.sustained_s, self.faults_us.last()) else { return };
        let from_us = fault_us + (sustained_s * 1e6) as u64;
        let gap_s = longest_gap(&self.work.samples_since(from_us), from_us, end_us.max(from_us)) as f64 / 1e6;
        self.rto.longest_gap_after_s = Some(gap_s);
    }

    /// Reads all keys from the primary.
    async fn read_back(&mut self, client: &Client) -> anyhow::Result<AllKeys> {
        let begun = self.mark("reading everything back");
        let all = read_all(client, ReadOptions::default()).await.context("reading everything back")?;
        self.rto.phases.insert("verify", (self.clock.us() - begun) as f64 / 1e6);
        Ok(all)
    }

    /// Checks that every other node has the same data as the primary.
    async fn compare_replicas(&mut self, cluster: &ScratchCluster, found: &FoundKeys, lsn: u64) -> anyhow::Result<()> {
        let stale = ReadOptions { consistency: Consistency::Stale, at_lsn: 0 };
        let mut agree = true;
        for node in &cluster.nodes {
            let client = connect(std::slice::from_ref(&node.client))?;
            let applied =
                || async { client.status(&node.client).await.ok().filter(|s| s.applied_lsn >= lsn).map(drop) };
            wait_for(&format!("node {} to apply LSN {lsn}", node.id), STEP_TIMEOUT, applied).await?;
            let theirs = read_all(&client, stale).await?.found;
            if theirs != *found {
                agree = false;
                let differ = found.iter().filter(|(k, v)| theirs.get(*k) != Some(*v)).count();
                let id = node.id;
                let has = theirs.len();
                let more = found.len();
                self.broken.push(format!(
                    "node {id} has {}, and the primary has {more}; {differ} of these differ",
                    counted(has, "key")
                ));
            }
        }
        self.replicas_agree = Some(agree);
        Ok(())
    }

    /// Fails the run if a node exited by itself.
    fn check_processes(&mut self, cluster: &mut ScratchCluster) {
        for id in cluster.crashed_nodes() {
            self.broken.push(format!("node {id} exited by itself"));
        }
    }

    /// Runs `mainstay restore`, and records its phases and result.
    async fn restore(
        &mut self,
        target: &[&str],
        asked: Option<u64>,
        exact_only: bool,
    ) -> anyhow::Result<std::path::PathBuf> {
        let data = self.scratch.join("restored");
        let data_text = data.display().to_string();
        let mut args = vec!["restore", "--repository", &self.repository, "--data", &data_text];
        args.extend(target);
        let begun = self.clock.us();
        let CommandOutput { printed, warned } = super::scratch::run_json(&args).await?;
        let total = (self.clock.us() - begun) as f64 / 1e6;
        let number = |name: &str| printed.get(name).and_then(Value::as_u64);
        let landed = number("lsn").context("`mainstay restore` printed no LSN")?;
        let length = |phase: &str| printed.get("phases")?.get(phase)?.as_f64();
        // In `bucket-loss`, the restore is only a check.
        if self.rto.sustained_s.is_none() {
            self.rto.step_ends.extend(restore_ends(self.since_fault(begun), self.since_fault(begun) + total, length));
        }
        let mut inside = 0.0;
        for phase in ["locate", "fetch", "replay", "open"] {
            if let Some(s) = length(phase) {
                self.rto.phases.insert(phase, s);
                inside += s;
            }
        }
        self.rto.phases.insert("restore_process", (total - inside).max(0.0));
        let problems: Vec<String> = printed
            .get("plan")
            .and_then(|p| p.get("problems"))
            .and_then(Value::as_array)
            .map_or_else(Vec::new, |all| {
                all.iter().map(|p| p.as_str().map_or_else(|| p.to_string(), str::to_owned)).collect()
            });
        self.mark(format!("restored to LSN {landed} in {total:.2} s"));
        if warned || !problems.is_empty() {
            self.broken.push(format!("the restore warned: {}", problems.join("; ")));
        }
        if let Some(asked) = asked.filter(|a| exact_only && *a != landed) {
            self.broken.push(format!("LSN {asked} was requested, but the restore ended at {landed}"));
        }
        let landed_time = printed.get("commit_time").and_then(Value::as_str).unwrap_or_default().to_owned();
        let archived_before_lsn = self.archived_before;
        self.pitr = Some(PointInTimeRestore {
            asked_lsn: asked,
            landed_lsn: landed,
            landed_time,
            exact: None,
            archived_before_lsn,
            problems,
        });
        Ok(data)
    }
}

/// The result of one scan of all keys.
pub(super) struct AllKeys {
    pub(super) found: FoundKeys,
    lsn: u64,
}

/// Reads all keys with one scan. Starts again if the scan fails.
pub(super) async fn read_all(client: &Client, options: ReadOptions) -> anyhow::Result<AllKeys> {
    let mut last = None;
    for _ in 0..5 {
        match try_read_all(client, options).await {
            Ok(all) => return Ok(all),
            Err(e) => last = Some(e),
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
    Err(last.map_or_else(|| anyhow::anyhow!("nothing was read"), anyhow::Error::new))
}

async fn try_read_all(client: &Client, options: ReadOptions) -> mainstay_client::Result<AllKeys> {
    let mut entries = client.scan(Scan::all().read(options)).await?;
    let mut found = FoundKeys::new();
    while let Some(e) = entries.next().await? {
        // Keys of the drill are ASCII. Keep other keys too: they count as phantoms.
        found.insert(String::from_utf8_lossy(&e.key).into_owned(), FoundValue { value: e.value, version: e.version });
    }
    Ok(AllKeys { found, lsn: entries.lsn() })
}
