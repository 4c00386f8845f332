//! What takes an operator several commands, as the manual describes it.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::names::ObjectName;
use mainstay_engine::fs::sim::SimFs;
use mainstay_status::period::PeriodReport;
use mainstay_status::{ClusterOverview, Kind, Level};
use mainstay_tasks::sim;
use tokio::time::sleep;

use super::bucket::FIRST;
use super::commands::{LATEST, RestoreArgs, has};
use super::world::{EAST, TIMEOUT, WEST, World, new_disk, now_us, peer_addr};
use super::{pick, secs};
use crate::admin::PromotionResult;

/// The objective of a cluster, unless its story sets another one.
pub(super) const RTO: Duration = secs(180);

impl World {
    /// Gives all machines a repository, objectives and further settings. Starts a new cluster, and does [`World::until_healthy`].
    pub(super) async fn create(self: &Arc<Self>, nodes: &[u64], settings: &[&str]) -> Vec<u64> {
        self.configure(settings);
        self.form(nodes);
        self.archived(nodes).await;
        self.until_healthy(nodes).await
    }

    pub(super) fn configure(&self, settings: &[&str]) {
        let usual =
            [&format!("archive.repository={FIRST}"), "recovery.rpo=30s", &format!("recovery.rto={}s", RTO.as_secs())];
        self.tell(format!("settings: {}", [&usual, settings].concat().join(" ")));
        self.set(&[EAST, WEST].concat(), &[&usual, settings].concat());
    }

    /// Starts nodes that name each other as peers.
    pub(super) fn form(self: &Arc<Self>, nodes: &[u64]) {
        let peers: Vec<_> =
            nodes.iter().filter(|_| nodes.len() > 1).map(|n| format!("{n}={}", peer_addr(*n))).collect();
        self.set(nodes, &[&format!("node.peers={}", peers.join(","))]);
        self.start(nodes);
    }

    /// Notes that the outage of the cluster begins now, and returns that time.
    pub(super) fn begin_outage(&self) -> Option<u64> {
        Some(*self.ledger.lock().failed_us.get_or_insert_with(now_us))
    }

    /// Stops a whole cluster in this order. If all nodes exit with 0, its repository must then have all acknowledged writes.
    pub(super) async fn stop_cluster(self: &Arc<Self>, nodes: &[u64]) -> bool {
        let is_clean = self.stop(nodes).await;
        if is_clean {
            let url = &self.config(nodes[0]).repository.unwrap();
            self.ledger.lock().stop_in_order(url);
            self.check_restore(url).await;
        }
        is_clean
    }

    /// Restores a cluster on other machines, with `--take-over` at the restore, at the start or not at all, and waits until it archives.
    pub(super) async fn replace(self: &Arc<Self>, nodes: &[u64], args: RestoreArgs<'_>, takes_over: bool) {
        nodes.iter().for_each(|n| self.replace_disk(*n, new_disk()));
        let at_start = takes_over && pick(&[true, false]);
        self.restore(nodes[0], RestoreArgs { takes_over: takes_over && !at_start, ..args }).await;
        self.set(nodes, &[&format!("node.take_over={at_start}")]);
        self.form(nodes);
        self.archived(nodes).await;
        self.tell(format!("{nodes:?} archive, {} --take-over", if takes_over { "with" } else { "without" }));
        self.set(nodes, &["node.take_over="]);
    }

    /// Repeats `cluster promote --accept-loss` on these nodes until one accepts it.
    pub(super) async fn promote(&self, nodes: &[u64], destroyed: &[u64], failed_us: Option<u64>) -> PromotionResult {
        let flag = if failed_us.is_some() { " --failed-at" } else { "" };
        self.tell(format!("promote {nodes:?} --destroyed {destroyed:?}{flag}"));
        let mut refusal = String::new();
        for n in nodes.iter().cycle().take(30) {
            match self.try_promote(self.primary(nodes).unwrap_or(*n), destroyed, failed_us).await {
                Ok(forced) => return forced,
                Err(why) => refusal = why,
            }
            sleep(secs(1)).await;
        }
        panic!("progress: promote: {refusal}")
    }

    /// Repeats `cluster mode` until the primary accepts it.
    pub(super) async fn set_mode(&self, nodes: &[u64], mode: &'static str) {
        self.tell(format!("mode {mode}"));
        let end = sim::now() + TIMEOUT;
        while let Err(why) = self.try_set_mode(self.until("a primary", || self.primary(nodes)).await, mode).await {
            assert!(sim::now() < end, "progress: cluster mode: {why}");
            sleep(secs(1)).await;
        }
    }

    pub(super) fn image(&self, n: u64) -> Arc<SimFs> {
        self.tell(format!("take an image of the disk of {n}"));
        self.machine(n).fs.image()
    }

    pub(super) fn set_back(&self, n: u64, image: Arc<SimFs>) {
        self.tell(format!("set the disk of {n} back"));
        self.replace_disk(n, image);
    }

    /// Asks for the status until it is as expected. Otherwise fails with `complaint`.
    pub(super) async fn until_status(
        &self,
        nodes: &[u64],
        complaint: &str,
        is_expected: impl Fn(&ClusterOverview) -> bool,
    ) -> ClusterOverview {
        let end = sim::now() + TIMEOUT;
        loop {
            let status = self.status(nodes).await;
            if is_expected(&status) {
                return status;
            }
            assert!(sim::now() < end, "{complaint}: {}", status.attention.join("\n"));
            sleep(secs(1)).await;
        }
    }

    /// Waits until the warnings of `status` contain all these texts.
    pub(super) async fn until_warned(&self, nodes: &[u64], texts: &[&str]) -> ClusterOverview {
        let is_said =
            |status: &ClusterOverview| texts.iter().all(|text| status.attention.iter().any(|line| line.contains(text)));
        self.until_status(nodes, &format!("false comfort: status lacks {texts:?}"), is_said).await
    }

    /// Waits until `status` exits with 0. Only writes that were left behind are a warning for a day. Returns the nodes, the primary first.
    pub(super) async fn until_healthy(&self, nodes: &[u64]) -> Vec<u64> {
        let is_expected = |kind: Kind| {
            kind.level() == Level::Note || kind == Kind::WritesLeftBehind && self.ledger.lock().has_losses()
        };
        let is_healthy = |status: &ClusterOverview| {
            status.findings.iter().all(|f| is_expected(f.kind))
                && status.survives_node_failures == Some((nodes.len() as u32 - 1) / 2)
        };
        let status = self.until_status(nodes, "false alarm: status", is_healthy).await;
        let primary = self.until("a primary", || self.primary(nodes)).await;
        if has(&status, Kind::WritesLeftBehind) {
            self.ledger.lock().known_losses.extend(self.timeline(primary));
        }
        [primary].into_iter().chain(nodes.iter().copied().filter(|n| *n != primary)).collect()
    }

    async fn check_restore(self: &Arc<Self>, url: &str) {
        self.try_restore(RestoreArgs { url, ..LATEST })
            .await
            .unwrap_or_else(|why| panic!("false alarm: restore: {why}"));
    }

    /// Checks all that must hold once one cluster is left, and nothing hinders it. Returns the report since a time.
    pub(super) async fn check(self: &Arc<Self>, nodes: &[u64], since_us: u64) -> PeriodReport {
        let config = self.config(nodes[0]);
        let url = config.repository.as_ref().unwrap();
        self.archived(nodes).await;
        let period = self.report(url, nodes, since_us).await;
        self.until_healthy(nodes).await;
        self.check_status(nodes).await;
        self.check_stored_verdicts(url, since_us).await;
        for url in [url].into_iter().chain(&config.copy) {
            self.check_restore(url).await;
            self.verify(url).await;
        }
        period
    }

    /// Waits until the primary has a base backup, which a dead prune can delay, and has completed the records of the one before.
    pub(super) async fn until_evidence(&self, nodes: &[u64]) {
        self.until("a base backup", || {
            self.live(self.primary(nodes)?)?.node.archive.sessions.bases().newest().cloned()
        })
        .await;
        sleep(secs(30)).await;
    }

    /// Checks a period in which no evidence was lost. Only a recovery or a gap in the archive may leave its verdict open.
    pub(super) async fn check_evidence(self: &Arc<Self>, nodes: &[u64], since_us: u64) {
        self.until_evidence(nodes).await;
        let url = &self.config(nodes[0]).repository.unwrap();
        let period = self.report(url, nodes, since_us).await;
        let written = self.bucket(url).written_us.lock().clone();
        // A node that leads just after its transfer lacks the log before that.
        let has_gap = written.iter().any(|(name, us)| name.as_ref().starts_with("gap/") && *us >= since_us);
        // The empty records of a new epoch outgrow the sample of a young cluster. It may end before it has measured again. Its last
        // primary can archive them much later, while it stops.
        let is_unmeasured = written.iter().any(|(name, us)| {
            matches!(ObjectName::parse(name.as_ref()), Some(ObjectName::Wal(wal)) if wal.last.0 - wal.first.0 >= 10_000)
                && period.recoveries.iter().map(|recovery| &recovery.record).any(|record| {
                    record.last_sign_us.abs_diff(*us) < 10_000_000
                        || (record.last_sign_us..record.began_us).contains(us)
                })
        });
        let is_open = period.recoveries.iter().any(|recovery| recovery.rpo.is_met.and(recovery.rto.is_met).is_none());
        // A cluster that was cut off cannot know whether others could have restored meanwhile.
        let was_cut_off = self.ledger.lock().out_of_reach_us >= Some(since_us)
            && period.rto.reasons.iter().all(|reason| reason.contains("out of reach"));
        // A primary that has crashed cannot say which of its lost writes it had acknowledged.
        let has_lost_tail = period.rpo.reasons.iter().all(|reason| reason.contains("that a failover has lost"))
            && (self.ledger.lock().has_losses() || self.ledger.lock().lost_disk_us >= Some(since_us));
        for (name, outcome, is_excused) in
            [("RPO", period.rpo, has_lost_tail), ("RTO", period.rto, is_unmeasured || was_cut_off)]
        {
            assert!(
                outcome.is_met.is_some() || is_open || has_gap || is_excused,
                "false alarm: report: the {name} is unknown: {}",
                outcome.reasons[0]
            );
        }
    }
}
