//! Scenarios with two linked clusters, `eu` and `us`. Clients write to both while `eu` is cut off, killed or restored.
//!
//! A run compares what `us` missed with what the status of `eu` had promised. At the end, both clusters must have the same
//! data, and that must fit the ledger.

pub(crate) mod report;
mod writes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use mainstay_client::{Client, Side, Switching};
use mainstay_proto::typed::LinkState;
use mainstay_status::format::plural::{counted, counted_as};

use super::fault::{Sabotage, lose_region};
use super::measure::Clock;
use super::network::{CutDirection, Network, SiteCut};
use super::scratch::{
    ClusterOptions, ScratchCluster, ScratchDir, ScratchNode, primary, run_json, wait_for, wait_for_full_recovery,
};
use super::{DrillOptions, ProgressCallback, Selection, Verdict};
use report::LinkedReport;
use writes::{Attempt, ClusterContents, Ledger, Reply};

const NAMES: [&str; 2] = ["eu", "us"];
/// Delay between the regions in each direction.
const DELAY: Duration = Duration::from_millis(40);
/// Cuts `eu` off from `us`. The site of a cluster is its index in [`NAMES`].
const CUT: SiteCut = SiteCut { site: 0, direction: CutDirection::Both };
/// Timeout of a step that is not a recovery.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two scans of both clusters.
const SCAN_EVERY: Duration = Duration::from_millis(100);
/// Maximum number of wrong keys that a report names.
const FINDINGS_MAX: usize = 10;

/// What happens to `eu`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Its nodes are killed, and started again.
    RegionLoss,
    /// It is cut off from `us`.
    Cut,
    /// It loses its disks, and is restored to an earlier moment.
    Restore,
}

/// The scenarios: name, fault, and what must hold.
pub const LIST: [[&str; 3]; 3] = [
    [
        "linked-region-loss",
        "SIGKILL to all nodes of one of two linked clusters, and their restart",
        "its clients continue at the other one, which misses no more than status said; in the end, nothing is lost",
    ],
    [
        "linked-cut",
        "two linked clusters are cut off from each other while both accept writes",
        "both end with the same data, increments add up, and each value that lost is listed",
    ],
    [
        "linked-restore",
        "one of two linked clusters loses its disks, and is restored to an earlier moment",
        "no old value reaches the other one, and no more is lost than status said",
    ],
];

pub const FAULTS: [Fault; 3] = [Fault::RegionLoss, Fault::Cut, Fault::Restore];

/// Runs the scenarios with linked clusters that `choice` selects.
///
/// # Errors
/// Fails if something went wrong before a fault.
pub(super) async fn run_all(
    choice: Selection,
    options: &DrillOptions,
    progress: ProgressCallback<'_>,
) -> anyhow::Result<Vec<LinkedReport>> {
    let mut reports = Vec::new();
    let is_chosen = |fault: &&Fault| [Selection::Linked(None), Selection::Linked(Some(**fault))].contains(&choice);
    let all = FAULTS.iter().filter(is_chosen).count() * options.mode.len() * options.repeat as usize;
    for fault in FAULTS.iter().filter(is_chosen) {
        ensure!(options.clients >= 2, "linked clusters need at least 2 clients, one in each region");
        ensure!(options.sabotage.is_none_or(|way| way == Sabotage::LoseAcked), "only --sabotage lose-acked works here");
        for (mode, n) in options.mode.iter().flat_map(|mode| (0..options.repeat).map(move |n| (mode, n))) {
            let report = LinkedReport::new(LIST[*fault as usize][0], mode, options.seed.wrapping_add(n.into()));
            let report = LinkedReport {
                rto_seconds: options.rto_seconds,
                writes_per_second: options.writes_per_second,
                ..report
            };
            let what = format!("drill {} {mode} failed before the fault", report.scenario);
            let progress = super::runner::numbered(progress, reports.len(), all);
            reports.push(Box::pin(run_once(options, *fault, report, &progress)).await.context(what)?);
        }
    }
    Ok(reports)
}

struct LinkedRun<'a> {
    options: &'a DrillOptions,
    progress: ProgressCallback<'a>,
    clock: Clock,
    clusters: [ScratchCluster; 2],
    /// The drill's own clients, each for one cluster.
    clients: [Client; 2],
    network: Network,
    ledger: Arc<Ledger>,
    report: LinkedReport,
    /// Declared last, so that the nodes have ended when the directory is deleted.
    scratch: ScratchDir,
}

async fn run_once(
    options: &DrillOptions,
    fault: Fault,
    report: LinkedReport,
    progress: ProgressCallback<'_>,
) -> anyhow::Result<LinkedReport> {
    let mut run = LinkedRun::new(options, report, progress)?;
    run.link().await?;
    let [eu, us] = run.clusters.each_ref().map(ScratchCluster::endpoints);
    // The clients return sooner than by default, so that a short run includes that.
    let switching = Switching { return_after: Duration::from_secs(1), ..Switching::default() };
    let client = |first: &[String], fallback| {
        Client::builder().endpoints(first).fallback(fallback).switching(switching).connect()
    };
    let clients = [client(&eu, &us)?, client(&us, &eu)?];
    let writers = run.ledger.start_writers(&clients, options.clients, options.writes_per_second, run.report.seed);
    run.mark(format!("load: {}, {} writes/s", counted(options.clients, "client"), options.writes_per_second));
    tokio::time::sleep(options.duration / 4).await;
    let mut backup = None;
    if fault == Fault::Restore {
        let printed = run_json(&["backup", "create", "--endpoints", &eu.join(",")]).await?.printed;
        backup = Some(printed["lsn"].as_u64().context("`mainstay backup create` printed no LSN")?);
        run.mark("eu has a base backup");
    }
    tokio::time::sleep(options.duration / 4).await;

    let rest = async {
        let lost = run.break_eu(fault).await?;
        run.recover(fault, backup, &lost).await?;
        tokio::time::sleep(options.duration / 2).await;
        run.ledger.stop_writers(writers).await;
        run.check(&lost).await
    };
    if let Err(e) = rest.await {
        run.report.reasons.push(format!("{e:#}"));
    }
    Ok(run.end())
}

impl<'a> LinkedRun<'a> {
    fn new(options: &'a DrillOptions, report: LinkedReport, progress: ProgressCallback<'a>) -> anyhow::Result<Self> {
        let scratch = ScratchDir::new(&options.dir.clone().unwrap_or_else(std::env::temp_dir), options.keep)?;
        let cluster = |name: &str, repository| {
            let cluster_options = ClusterOptions {
                name: name.to_owned(),
                nodes: options.nodes,
                mode: Some(report.mode.clone()),
                repository,
                archive_interval_ms: options.archive_interval_ms,
                can_cut: false,
            };
            ScratchCluster::new(&scratch, &cluster_options, None)
        };
        let clusters = [cluster(NAMES[0], Some(scratch.repository()?))?, cluster(NAMES[1], None)?];
        let clients = [Client::connect(clusters[0].endpoints())?, Client::connect(clusters[1].endpoints())?];
        let clock = Clock::start();
        let ledger = Ledger::new(clock);
        Ok(Self { options, progress, clock, clusters, clients, network: Network::new(DELAY), ledger, report, scratch })
    }

    fn mark(&self, event: impl AsRef<str>) -> u64 {
        let at_us = self.clock.us();
        let LinkedReport { scenario, mode, .. } = &self.report;
        (self.progress)(format!("{scenario} {mode}: {:>6.2} s  {}", at_us as f64 / 1e6, event.as_ref()));
        at_us
    }

    fn recovery_timeout(&self) -> Duration {
        Duration::from_secs_f64(self.options.rto_seconds)
    }

    /// Starts both clusters and links them.
    async fn link(&mut self) -> anyhow::Result<()> {
        let mut addresses = Vec::new();
        for ((cluster, client), site) in self.clusters.iter_mut().zip(&self.clients).zip(0..) {
            cluster.start().await?;
            wait_for_full_recovery(client, self.options.nodes, false, STEP_TIMEOUT).await?;
            let proxy = |node| self.network.add_proxy("127.0.0.1:0", move |_| Some(1 - site), site, node);
            addresses.push(cluster.endpoints().into_iter().map(proxy).collect::<Result<Vec<_>, _>>()?);
        }
        let invitation = self.clients[0].invite_link(NAMES[0], &addresses[0]).await?;
        self.clients[1].join_link(invitation, NAMES[1], &addresses[1], false).await?;
        for client in &self.clients {
            let works =
                |link: &mainstay_client::LinkStatus| link.state() == LinkState::Following && link.rpo_ms.is_some();
            wait_for("the link", STEP_TIMEOUT, || async { client.links().await.ok()?.links.into_iter().find(works) })
                .await?;
        }
        let delay = DELAY.as_millis();
        self.mark(format!("two clusters of {} are linked, {delay} ms apart", counted(self.options.nodes, "node")));
        Ok(())
    }

    /// Injects the fault and measures what `us` misses. Returns the writes that may be lost forever.
    async fn break_eu(&mut self, fault: Fault) -> anyhow::Result<BTreeSet<u64>> {
        let eu = &self.clients[0];
        self.report.fault_at_s = Some(self.clock.us() as f64 / 1e6);
        if fault == Fault::Cut {
            self.network.cut(Some(CUT));
            self.mark("the network between the regions is cut");
            tokio::time::sleep(self.options.duration / 2).await;
        }
        let ask = || async {
            self.network.cut((fault == Fault::Cut).then_some(CUT));
            let addr = primary(eu).await?.addr;
            // What is on its way at the moment of the status does not arrive.
            self.network.cut(Some(CUT));
            let asked_us = self.clock.us();
            let link = eu.status(&addr).await.ok()?.links?.links.pop()?;
            Some((asked_us, link.rpo_ms?, link.rpo_records?))
        };
        let (asked_us, ms, writes) = wait_for("a promise in the status of eu", STEP_TIMEOUT, ask).await?;
        let fault_us = self.clock.us();
        let cluster = &mut self.clusters[0];
        match fault {
            Fault::Cut => {}
            Fault::RegionLoss => {
                drop(futures::future::try_join_all(cluster.nodes.iter_mut().map(ScratchNode::kill)).await?)
            }
            Fault::Restore => lose_region(cluster).await?,
        }
        let broken_us = self.mark(format!("status: us would miss at most {ms} ms, {}", counted(writes, "write")));
        if fault != Fault::Cut {
            self.mark("SIGKILL to all nodes of eu");
            let moved = |a: &&Attempt| a.region == 0 && a.side == Side::Fallback && a.reply == Reply::Acked;
            let first = || async {
                self.ledger.attempts().iter().filter(moved).map(|a| a.replied_us).find(|us| *us > broken_us)
            };
            let at_us = wait_for("a client of eu to write to us", self.recovery_timeout(), first).await?;
            self.report.first_write_s = Some(at_us.saturating_sub(fault_us) as f64 / 1e6);
            self.mark("the clients of eu write to us");
        }
        // Take the writes first: a later one may be missing only because the scan has begun before it.
        let attempts = self.ledger.attempts().clone();
        let at_us = writes::read(&self.clients[1]).await?;
        let missed: Vec<_> = attempts.iter().filter(|a| a.reply == Reply::Acked && !a.is_in(&at_us)).collect();
        self.report.compare_promise(ms, writes, asked_us, &missed);
        Ok(missed.iter().filter(|_| fault == Fault::Restore).map(|a| a.id).collect())
    }

    /// Ends the fault, and measures when both clusters have all writes that were acknowledged until then.
    async fn recover(&mut self, fault: Fault, backup: Option<u64>, lost: &BTreeSet<u64>) -> anyhow::Result<()> {
        if let Some(lsn) = backup {
            let data = self.clusters[0].node(1)?.data.display().to_string();
            let repository = self.scratch.repository()?;
            run_json(&["restore", "--repository", &repository, "--data", &data, "--to-lsn", &lsn.to_string()]).await?;
            self.mark("eu is restored to its base backup");
        }
        let begun_us = self.mark("eu returns");
        let due: Vec<_> = self.ledger.attempts().iter().filter(|a| must_survive(a, lost)).copied().collect();
        self.network.cut(None);
        if fault != Fault::Cut {
            self.clusters[0].start().await?;
        }
        let has_all = |both: &[ClusterContents; 2]| due.iter().all(|a| both.iter().all(|data| a.is_in(data)));
        self.wait_for_data("both clusters to have all writes", has_all).await?;
        let converged_us = self.mark("both clusters have all writes");
        self.report.converged_s = Some((converged_us - begun_us) as f64 / 1e6);
        self.report.converged_at_s = Some(converged_us as f64 / 1e6);
        Ok(())
    }

    async fn wait_for_data(
        &self,
        what: &str,
        is_done: impl Fn(&[ClusterContents; 2]) -> bool,
    ) -> anyhow::Result<[ClusterContents; 2]> {
        let look = || async {
            let both = tokio::try_join!(writes::read(&self.clients[0]), writes::read(&self.clients[1]));
            let done = both.ok().map(<[ClusterContents; 2]>::from).filter(&is_done);
            if done.is_none() {
                tokio::time::sleep(SCAN_EVERY).await;
            }
            done
        };
        wait_for(what, self.recovery_timeout(), look).await
    }

    /// Checks the data after the load has ended.
    async fn check(&mut self, lost: &BTreeSet<u64>) -> anyhow::Result<()> {
        let attempts = self.ledger.attempts().clone();
        if self.options.sabotage.is_some() {
            self.clients[1].increment(writes::COUNTER, -1).await?;
        }
        let [data, _] = self.wait_for_data("both clusters to have the same data", |[eu, us]| eu == us).await?;
        let gone: Vec<_> = attempts.iter().filter(|a| a.reply == Reply::Acked && !a.is_in(&data)).collect();
        self.report.lost = Some(gone.len());
        let unexpected = gone.iter().filter(|a| must_survive(a, lost)).count();
        if unexpected > 0 {
            self.report.reasons.push(format!(
                "{} lost that had to survive",
                counted_as(unexpected, "acknowledged write is", "acknowledged writes are")
            ));
        }
        let mut wrong = Vec::new();
        for client in &self.clients {
            // The list of conflicts may arrive after the data.
            let end = tokio::time::Instant::now() + Duration::from_secs(5);
            wrong = loop {
                let listed = conflicts(client).await?;
                self.report.conflicts = listed.len();
                let wrong = writes::check(&attempts, &data, &listed);
                if wrong.is_empty() || tokio::time::Instant::now() > end {
                    break wrong;
                }
                tokio::time::sleep(SCAN_EVERY).await;
            };
            if !wrong.is_empty() {
                break;
            }
        }
        self.report.reasons.extend(wrong.into_iter().take(FINDINGS_MAX));
        Ok(())
    }

    fn end(mut self) -> LinkedReport {
        for (cluster, name) in self.clusters.iter_mut().zip(NAMES) {
            let crashed = cluster.crashed_nodes();
            self.report.reasons.extend(crashed.iter().map(|id| format!("node {id} of {name} exited by itself")));
        }
        self.report.end(&self.ledger.attempts());
        self.mark(format!("verdict: {}", self.report.verdict.as_str()));
        if self.options.keep {
            self.mark(format!("kept: {}", self.scratch.path().display()));
        }
        if let Some(dir) = self.options.report.as_ref().filter(|_| self.report.verdict != Verdict::Pass) {
            let LinkedReport { scenario, mode, seed, .. } = &self.report;
            let to = dir.join(format!("evidence-{scenario}-{}-seed{seed}", mode.replace(':', "-")));
            self.mark(
                self.scratch
                    .save_evidence(&to)
                    .map_or_else(|e| format!("{e:#}"), |()| format!("logs: {}", to.display())),
            );
        }
        self.report.clone()
    }
}

fn must_survive(attempt: &Attempt, lost: &BTreeSet<u64>) -> bool {
    attempt.reply == Reply::Acked && !lost.contains(&attempt.id)
}

/// Returns the keys and values in a cluster's list of conflicts.
async fn conflicts(client: &Client) -> anyhow::Result<BTreeSet<writes::LostValue>> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut all = BTreeSet::new();
    let mut from = Vec::new();
    loop {
        let page = client.conflicts(b"", &from).await?;
        all.extend(
            page.conflicts
                .iter()
                .map(|conflict| writes::LostValue { key: text(&conflict.key), value: text(&conflict.lost) }),
        );
        if page.next.is_empty() {
            return Ok(all);
        }
        from = page.next.into();
    }
}
