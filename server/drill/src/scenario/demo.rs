//! A cluster that stays up while a person breaks it. It uses the faults and measurements of the other scenarios. After
//! each accident, all data is compared with the ledger while the load continues.

use anyhow::Context;
use mainstay_client::{Client, ReadOptions, Scan};
use mainstay_status::format::plural::counted_as;
use serde::Serialize;

use super::failover::{Fault, recover};
use super::{ScenarioRun, StartedCluster};
use crate::measure::{CallSample, Clock};
use crate::network::CutDirection;
use crate::report::RecoveryTimes;
use crate::scratch::ScratchCluster;
use crate::workload::{InterimCheck, PlannedChange, RunningLoad, preload_key};
use crate::{DrillOptions, ProgressCallback, Scenario, can_cut};

/// Number of records that [`Accident::Delete`] leaves, so that the load can still read some.
const RECORDS_LEFT: u64 = 100;
/// Records per write when old values are written back.
const BATCH: usize = 100;

/// What can happen to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accident {
    /// The primary is killed. It starts again after another node has taken over.
    Kill,
    /// The primary is disconnected from the other nodes until another node has taken over.
    Cut,
    /// Most records are deleted by mistake, and then written back as they were before.
    Delete,
}

/// How the cluster survived an accident.
#[derive(Clone, Debug, Default, Serialize)]
pub struct AccidentReport {
    pub accident: String,
    /// Seconds until writes succeeded again, or until all deleted records were back.
    pub back_after_s: Option<f64>,
    /// Seconds until all nodes had all data again.
    pub reprotected_after_s: Option<f64>,
    /// Number of records that were deleted and written back.
    pub(crate) restored_records: Option<u64>,
    /// Writes that were acknowledged since the start.
    pub acked_writes: u64,
    /// Acknowledged writes that are missing now.
    pub lost_writes: u64,
    pub problems: Vec<String>,
}

/// A running cluster under load.
pub struct DemoCluster<'a> {
    // Fields are dropped in this order: the directory of the nodes, which belongs to the run, must be last.
    _load: RunningLoad,
    cluster: ScratchCluster,
    client: Client,
    run: ScenarioRun<'a>,
}

impl<'a> DemoCluster<'a> {
    /// Starts the nodes and the load.
    ///
    /// # Errors
    /// Fails if the nodes do not start, or do not accept the load.
    pub async fn start(options: &'a DrillOptions, progress: ProgressCallback<'a>) -> anyhow::Result<Self> {
        // The network can be cut only in this scenario.
        let scenario = if can_cut() { Scenario::Partition } else { Scenario::PrimaryCrash };
        let mut run = ScenarioRun::new(options, scenario, "quorum", options.seed, progress)?;
        let StartedCluster { cluster, client } = run.create_cluster().await?;
        let load = run.measure_baseline(&cluster.endpoints(), options.duration).await?;
        Ok(Self { _load: load, cluster, client, run })
    }

    /// Returns the client addresses of the nodes.
    pub fn endpoints(&self) -> Vec<String> {
        self.cluster.endpoints()
    }

    /// Returns the addresses of the nodes for clients of etcd.
    pub fn etcd_endpoints(&self) -> Vec<String> {
        self.cluster.nodes.iter().map(|n| n.etcd.clone()).collect()
    }

    /// Returns the address of a node's console.
    pub fn console(&self) -> Option<String> {
        self.cluster.nodes.first().and_then(|n| n.http.clone())
    }

    /// Returns a function that reads the newest samples of the load while an accident happens.
    pub fn samples(&self) -> impl Fn(u64) -> Vec<CallSample> + use<> {
        let work = std::sync::Arc::clone(&self.run.work);
        move |since_us| work.samples_since(since_us)
    }

    /// Returns the clock of the samples.
    pub const fn clock(&self) -> Clock {
        self.run.clock
    }

    /// Causes an accident, waits until the cluster has recovered, and compares all data with the ledger.
    ///
    /// # Errors
    /// Fails if the cluster is not usable, or if the measurement itself failed.
    pub async fn cause(&mut self, accident: Accident) -> anyhow::Result<AccidentReport> {
        self.run.faults_us.clear();
        let mut report = match accident {
            Accident::Kill => self.fail(Fault::Kill).await?,
            Accident::Cut => self.fail(Fault::Cut(CutDirection::Both)).await?,
            Accident::Delete => self.delete().await?,
        };
        self.check(&mut report).await?;
        Ok(report)
    }

    async fn fail(&mut self, fault: Fault) -> anyhow::Result<AccidentReport> {
        recover(&mut self.run, &mut self.cluster, &self.client, fault).await?;
        let recovery = self.run.recoveries.pop().context("the recovery was not measured")?;
        let RecoveryTimes { first_write_s, reprotected_s, .. } = recovery.rto;
        Ok(AccidentReport {
            accident: recovery.fault,
            back_after_s: first_write_s,
            reprotected_after_s: reprotected_s,
            ..AccidentReport::default()
        })
    }

    /// Deletes records, reads them as of the LSN before the delete, and writes them back.
    async fn delete(&mut self) -> anyhow::Result<AccidentReport> {
        let work = &self.run.work;
        let client = &self.client;
        let start = preload_key(0);
        let end = preload_key(self.run.options.records.saturating_sub(RECORDS_LEFT));
        let delete = PlannedChange::DeleteRange(start.clone(), end.clone());
        let deleted = work.once(client, &[delete]).await?.context("the delete was not acknowledged")?;
        let begun_us = self.run.clock.us();
        let before = ReadOptions { at_lsn: deleted.lsn - 1, ..ReadOptions::default() };
        let mut old = client.scan(Scan::range(start, end).read(before)).await?;
        let mut plan = Vec::new();
        while let Some(e) = old.next().await? {
            plan.push(PlannedChange::PutBack(String::from_utf8_lossy(&e.key).into_owned(), e.value));
        }
        for batch in plan.chunks(BATCH) {
            work.once(client, batch).await?.context("the old values were not written back")?;
        }
        let back_us = self.run.clock.us();
        Ok(AccidentReport {
            accident: format!("{} deleted by mistake", counted_as(plan.len(), "record is", "records are")),
            back_after_s: Some((back_us - begun_us) as f64 / 1e6),
            restored_records: Some(plan.len() as u64),
            ..AccidentReport::default()
        })
    }

    /// Compares all data with the ledger. The user may have written other keys.
    async fn check(&mut self, report: &mut AccidentReport) -> anyhow::Result<()> {
        let InterimCheck { compared, acked } = self.run.work.compare_so_far(&self.client).await?;
        report.acked_writes = acked;
        report.lost_writes = compared.counts.lost;
        report.problems.append(&mut self.run.broken);
        report.problems.extend(compared.findings.into_iter().take(3));
        self.run.check_processes(&mut self.cluster);
        report.problems.append(&mut self.run.broken);
        Ok(())
    }
}
