//! The commands of an operator. They call what the real ones call, and compare each answer with the ledger.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use futures::future::join_all;
use mainstay_backup::evidence::recovery::Recovery;
use mainstay_backup::names::ObjectName;
use mainstay_backup::upkeep::copy::{Copier, CopyScope};
use mainstay_backup::upkeep::prune::{PruneResult, prune};
use mainstay_backup::{Repository, RestoreOptions, RestorePlan, Target, VerifyResult, plan, restore, verify};
use mainstay_engine::batch::Keyspace;
use mainstay_engine::{ClusterId, TimelineId};
use mainstay_proto::v1;
use mainstay_status::facts::ClusterFacts;
use mainstay_status::format::time::utc_seconds;
use mainstay_status::period::{PeriodReport, PeriodRequest};
use mainstay_status::{ClusterOverview, Kind};
use mainstay_tasks::sim;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::bucket::FIRST;
use super::secs;
use super::world::{DIR, TIMEOUT, World, env, new_disk, now_us, peer_addr};
use crate::admin::PromotionResult;
use crate::archive::StoredSettings;

#[derive(Clone, Copy)]
pub(super) struct RestoreArgs<'a> {
    pub(super) url: &'a str,
    pub(super) target: Target<'a>,
    pub(super) timeline: Option<TimelineId>,
    pub(super) new_cluster: bool,
    pub(super) failed_us: Option<u64>,
    pub(super) takes_over: bool,
}

pub(super) const LATEST: RestoreArgs<'_> = RestoreArgs {
    url: FIRST,
    target: Target::Latest,
    timeline: None,
    new_cluster: false,
    failed_us: None,
    takes_over: false,
};

#[derive(Debug)]
pub(super) struct RestoreOutcome {
    /// With any problems, the exit code is 3.
    pub(super) plan: RestorePlan,
    /// The numbers of the writes that it has.
    pub(super) writes: BTreeSet<usize>,
    summary: mainstay_backup::RestoreResult,
}

pub(super) fn has(status: &ClusterOverview, kind: Kind) -> bool {
    status.findings.iter().any(|finding| finding.kind == kind)
}

/// A node that was replaced reports that as its trouble.
pub(super) fn sees_other_cluster(status: &ClusterOverview) -> bool {
    has(status, Kind::TwoClusters) || status.nodes.iter().any(|node| node.trouble.contains("another cluster"))
}

/// Every command must end.
async fn ends<T, E: Display>(name: &str, command: impl Future<Output = Result<T, E>>) -> Result<T, String> {
    let ended = timeout(TIMEOUT, Box::pin(command)).await.unwrap_or_else(|_| panic!("progress: {name} does not end"));
    ended.map_err(|e| e.to_string())
}

impl World {
    fn open(self: &Arc<Self>, url: &str) -> Repository {
        self.repository(url, None, env(&new_disk()))
    }

    pub(super) fn timeline(&self, n: u64) -> Option<TimelineId> {
        Some(self.live(n)?.driver.store()?.identity().timeline)
    }

    async fn facts(&self, nodes: &[u64]) -> ClusterFacts {
        let ask = async |n: &u64| {
            let answer = timeout(secs(2), self.ask(*n, async |live| live.node.report().await)).await;
            (format!("{}:7400", peer_addr(*n).ip()), answer.ok().flatten().ok_or_else(|| "no answer".to_owned()))
        };
        ClusterFacts::new(&join_all(nodes.iter().map(ask)).await, now_us())
    }

    pub(super) async fn status(&self, nodes: &[u64]) -> ClusterOverview {
        ClusterOverview::of(&self.facts(nodes).await)
    }

    /// Checks with a restore from each repository that `status` does not understate what the loss of all nodes would cost.
    pub(super) async fn check_status(self: &Arc<Self>, nodes: &[u64]) {
        let asked_us = now_us();
        let facts = self.facts(nodes).await;
        let Some((n, primary)) = self.primary(nodes).zip(facts.primary()) else { return };
        let live = self.live(n).unwrap();
        let settings = &live.node.archive.settings;
        let store = live.driver.store().unwrap();
        let mut claims = Vec::new();
        let losses = [settings.repository().zip(Some(primary.site_loss())), settings.copy().zip(primary.copy_loss())];
        for (repository, loss) in losses.into_iter().flatten() {
            let Some(ms) = loss.ms() else { continue };
            let ledger = self.ledger.lock();
            let is_older =
                |n: &usize| ledger.writes[*n].acknowledged_us.is_some_and(|us| us + (ms + 1) * 1000 < asked_us);
            let safe: Vec<_> =
                (0..ledger.writes.len()).filter(|n| is_older(n) && ledger.writes[*n].is_in(store)).collect();
            claims.push((self.frozen(repository.url(), env(&new_disk())), ms, safe));
        }
        let start = store.tree().timeline().unwrap();
        for (repository, ms, safe) in claims {
            let claim = format!("false comfort: status: {} lacks only the last {ms} ms", repository.url());
            // A new timeline may not have arrived yet.
            let known = repository.timelines_by_age().await.unwrap_or_default();
            let own = RestoreArgs {
                timeline: [start.timeline, start.parent].into_iter().find(|own| known.contains(own)),
                ..LATEST
            };
            let restored = self.restore_from(&repository, own).await.unwrap_or_else(|why| panic!("{claim}, but {why}"));
            if let Some(missing) = safe.into_iter().find(|n| !restored.writes.contains(n)) {
                panic!("{claim}, but a restore lacks {}", self.ledger.lock().describe(missing));
            }
        }
    }

    pub(super) async fn restore_from(
        &self,
        repository: &Repository,
        args: RestoreArgs<'_>,
    ) -> Result<RestoreOutcome, String> {
        let planned = ends("restore", plan(repository, args.target, args.timeline)).await?;
        let keys: Vec<_> = self.ledger.lock().writes.iter().map(|write| write.key.clone()).collect();
        let found = Arc::new(Mutex::new(BTreeSet::new()));
        let writes = Arc::clone(&found);
        let options = RestoreOptions {
            new_cluster: args.new_cluster.then(|| ClusterId(sim::below(u64::MAX).into())),
            engine: self.config(1).engine_options(),
            inspect: Arc::new(move |data| {
                found.lock().extend(
                    (0..keys.len()).filter(|n| data.get(Keyspace::USER, keys[*n].as_bytes()).unwrap().is_some()),
                );
            }),
            ..RestoreOptions::default()
        };
        let (plan, summary) = ends("restore", restore(repository, &planned, Path::new(DIR), &options)).await?;
        Ok(RestoreOutcome { plan, summary, writes: writes.lock().clone() })
    }

    /// Restores, and checks that the latest state has all that was promised before, unless the restore warns.
    async fn checked_restore(&self, repository: &Repository, args: RestoreArgs<'_>) -> Result<RestoreOutcome, String> {
        let promised = self.ledger.lock().promised(args.url);
        let restored = self.restore_from(repository, args).await?;
        if args.target != Target::Latest || args.timeline.is_some() || !restored.plan.problems.is_empty() {
            self.ledger.lock().known_losses.insert(restored.summary.timeline);
        } else if let Some((number, why)) = promised.into_iter().find(|(n, _)| !restored.writes.contains(n)) {
            panic!("data: a restore lacks what was {why}: {}", self.ledger.lock().describe(number));
        }
        Ok(restored)
    }

    /// Returns what a restore would give at this moment.
    pub(super) async fn try_restore(self: &Arc<Self>, args: RestoreArgs<'_>) -> Result<RestoreOutcome, String> {
        self.checked_restore(&self.frozen(args.url, env(&new_disk())), args).await
    }

    /// Restores to an empty disk of a machine.
    pub(super) async fn restore(self: &Arc<Self>, n: u64, args: RestoreArgs<'_>) -> RestoreOutcome {
        let flags = [
            (args.new_cluster, " --new-cluster"),
            (args.failed_us.is_some(), " --failed-at"),
            (args.takes_over, " --take-over"),
        ];
        let flags: String = flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).collect();
        self.tell(format!("restore {} to {} on {n}{flags}", args.url, args.target));
        let fs = new_disk();
        let began_us = now_us();
        self.replace_disk(n, Arc::clone(&fs));
        let repository = self.repository(args.url, Some(n), env(&fs)).with_retries(Default::default(), |_, _| ());
        let restored =
            self.checked_restore(&repository, args).await.unwrap_or_else(|why| panic!("false alarm: restore: {why}"));
        restored.plan.problems.iter().for_each(|problem| self.tell(format!("it warns: {problem}")));
        if !args.new_cluster {
            self.ledger.lock().recovering_us = Some(began_us);
            let recovery = Recovery {
                failed_us: args.failed_us,
                takes_over: args.takes_over,
                began_us,
                ..Recovery::of_restore(&restored.plan, &restored.summary, now_us())
            };
            let settings = restored.plan.settings.clone().map(StoredSettings::from);
            StoredSettings::add_to_recovery(settings.as_ref(), recovery).leave_in(&*fs, Path::new(DIR)).unwrap();
        }
        restored
    }

    /// Runs `cluster promote --accept-loss` once.
    pub(super) async fn try_promote(
        &self,
        n: u64,
        destroyed: &[u64],
        failed_us: Option<u64>,
    ) -> Result<PromotionResult, String> {
        let status = self.status(&[n]).await;
        let began_us = now_us();
        self.ledger.lock().recovering_us = Some(began_us);
        let destroyed = destroyed.to_vec();
        let failed_at_us = failed_us.unwrap_or(0);
        let request = v1::PromoteRequest { accept_loss: true, destroyed, failed_at_us, ..Default::default() };
        let asked = self.ask(n, async |live| live.node.promote(request).await.map_err(|e| e.to_string()));
        let forced = ends("promote", async { asked.await.ok_or("the node is down")? }).await?;
        if sees_other_cluster(&status) {
            self.ledger.lock().known_losses.extend(self.timeline(n));
        }
        let is_needed = sees_other_cluster(&status) || has(&status, Kind::ArchiveDiverged);
        assert!(forced.lossy || !is_needed, "false comfort: promote: it succeeds without a new timeline");
        Ok(forced)
    }

    pub(super) async fn switch_over(&self, from: u64, to: u64) -> Result<u64, String> {
        self.tell(format!("switch over from {from} to {to}"));
        let asked = self.ask(from, async move |live| live.node.cluster.switch_over(to).await);
        Ok(ends("switchover", async { asked.await.unwrap() }).await?.0)
    }

    /// Runs `cluster mode`. After `async`, a space and the loss policy give it a bound.
    pub(super) async fn try_set_mode(&self, n: u64, mode: &'static str) -> Result<(), String> {
        let asked = self.ask(n, async move |live| match mode.strip_prefix("async ") {
            Some(loss) => {
                let bound = v1::BoundedModeChange {
                    max_lag: Some(v1::MaxLag { ms: 5000, bytes: 0 }),
                    automatic: loss == "auto",
                };
                live.node.cluster.set_bounded_mode(bound).await
            }
            None => live.node.cluster.set_mode(mode, 1).await,
        });
        ends("cluster mode", async { asked.await.unwrap() }).await
    }

    /// Returns what the backup has waited for.
    pub(super) async fn create_backup(&self, n: u64) -> Result<String, String> {
        self.tell(format!("take a base backup on {n}"));
        let asked = self.ask(n, async |live| {
            let mut progress = live.node.create_backup(Default::default()).await?;
            let mut waiting = String::new();
            loop {
                let message = progress.recv().await.unwrap()?;
                waiting += &message.waiting;
                if !message.base_id.is_empty() {
                    return anyhow::Ok(waiting);
                }
            }
        });
        ends("backup create", async { asked.await.unwrap() }).await
    }

    pub(super) async fn copy(self: &Arc<Self>, from: &str, to: &str) -> Result<(), String> {
        self.tell(format!("copy {from} to {to}"));
        let copying = async {
            let copier =
                Copier::start(&self.open(from), &self.open(to), None, CopyScope::All, Default::default()).await?;
            copier.copy_log().await?;
            copier.copy_bases().await?;
            copier.check().await
        };
        ends("backup copy", copying).await
    }

    pub(super) async fn prune(self: &Arc<Self>, url: &str, keep: &str) -> Result<PruneResult, String> {
        let pruned = ends("backup prune", prune(&self.open(url), None, &keep.parse().unwrap(), false)).await?;
        self.tell(format!("a prune of {url} has deleted {} log objects", pruned.log.objects));
        Ok(pruned)
    }

    /// An intact repository must pass, and one that passes must be restorable.
    pub(super) async fn verify(self: &Arc<Self>, url: &str) -> VerifyResult {
        let verified = ends("backup verify", verify(&self.open(url), 1.0, |_, _| ())).await;
        let verified = verified.unwrap_or_else(|why| panic!("false alarm: verify {url}: {why}"));
        let is_damaged = self.ledger.lock().is_damaged;
        match verified.findings.first() {
            Some(found) => assert!(is_damaged, "false alarm: verify {url}: {} {}", found.object, found.problem),
            None if is_damaged => {
                drop(self.try_restore(RestoreArgs { url, ..LATEST }).await.expect("false comfort: verify"))
            }
            None => {}
        }
        verified
    }

    /// Makes a report from the repository alone, as it is at this moment.
    async fn stored_report(self: &Arc<Self>, url: &str, time_us: Range<u64>, ends_now: bool) -> Option<PeriodReport> {
        let repository = self.frozen(url, env(&new_disk()));
        let created_us = repository.verify_owner(None).await.ok()?.created_us;
        let request = PeriodRequest { from_us: time_us.start, to_us: time_us.end, ends_now, created_us };
        Some(PeriodReport::collect(request, &repository, &[]).await.ok()?.0)
    }

    /// Checks that no period has lost its proof, and notes the period since a time if the repository alone proves it now.
    pub(super) async fn check_stored_verdicts(self: &Arc<Self>, url: &str, from_us: u64) {
        let proved = self.ledger.lock().proved.clone();
        for (_, time_us) in proved.into_iter().filter(|(known, _)| known == url && !self.ledger.lock().is_damaged) {
            let period = self.stored_report(url, time_us, false).await.unwrap();
            let until = utc_seconds(period.to_us);
            let reasons = [&period.rpo.reasons, &period.rto.reasons];
            assert!(
                period.is_met().is_some(),
                "report: the time until {until} was met, and is unknown now: {reasons:?}"
            );
        }
        let period = self.stored_report(url, from_us..now_us(), true).await;
        if let Some(period) = period.filter(|period| period.is_met() == Some(true)) {
            self.ledger.lock().proved.push((url.to_owned(), period.from_us..period.to_us));
        }
    }

    /// Makes the report from a time until now.
    pub(super) async fn report(self: &Arc<Self>, url: &str, nodes: &[u64], from_us: u64) -> PeriodReport {
        let repository = self.open(url);
        let to_us = now_us();
        let collecting = async {
            let created_us = repository.verify_owner(None).await?.created_us;
            let asked = join_all(nodes.iter().map(|n| self.ask(*n, async |live| live.node.diagnosis(0).await)));
            let answers: Vec<_> = asked.await.into_iter().flatten().collect();
            PeriodReport::collect(PeriodRequest { from_us, to_us, ends_now: true, created_us }, &repository, &answers)
                .await
        };
        let (period, problems) =
            ends("report", collecting).await.unwrap_or_else(|why| panic!("false alarm: report: {why}"));
        let verdict = period.is_met().map_or("unknown", |is_met| if is_met { "met" } else { "missed" });
        self.tell(format!("the report since {} says {verdict}", utc_seconds(period.from_us)));
        let written =
            self.buckets.lock().values().flat_map(|bucket| bucket.written_us.lock().clone()).collect::<Vec<_>>();
        let mut objects: Vec<_> =
            written.iter().filter_map(|(path, us)| Some((*us, ObjectName::parse(path.as_ref())?))).collect();
        objects.sort();
        let ledger = self.ledger.lock();
        assert!(problems.is_empty() || ledger.is_damaged, "false alarm: report: {}", problems[0]);
        ledger.check_report(&period, &objects);
        period
    }
}
