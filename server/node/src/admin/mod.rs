//! The operations of operators: status, changes of the cluster, repair, and lost writes.
//!
//! [`Node`] has all parts of a running node that protocols and the console use.

mod activity;
mod cluster;
mod losses;
mod lost;
mod mode_keeper;
mod recoveries;
mod repair;
mod report;
mod time;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstay_backup::evidence::recovery::{FailureTime, Recovery, RecoveryMethod};
use mainstay_backup::owner::ExpectedWrites;
use mainstay_engine::store::Store;
use mainstay_engine::{Epoch, TimelineId};
use mainstay_proto::typed::{Mode, Part, Role};
use mainstay_proto::v1;
use mainstay_replication::core::ForcedPromotion;
use mainstay_replication::driver::{Driver, RoleName};
use mainstay_replication::rule::NodeId;
use mainstay_replication::survival::AvailabilityImpact;
use mainstay_status::format::size::millis_up;
use mainstay_status::problems::{Problem, ProblemKind, Problems};
use mainstay_tasks::spawn_blocking;
use tokio::sync::mpsc;

use crate::access::suspended_users;
use crate::archive::{Archive, ModeChoice, Promoted, leave_record, promotion};
use crate::config::Config;
use crate::events::{EventDetails, Kind};
use crate::host::Host;
use crate::links::LinkManager;
use crate::metrics::StorageFacts;
use crate::net::{AddressBook, AdminToken, ChannelPool, PortUrls, Tls};
use crate::service::{Failure, RetryClass, RoleChecks, Service};
pub use cluster::{ClusterAdmin, PromotionResult};
pub use losses::FailoverLosses;
pub use lost::LostWritesFile;
use recoveries::RecoveryRecords;
pub use repair::TableRepairer;
use report::{DiskQuery, bounded_loss};

/// A replica has caught up when its data is provably at most this old.
const CAUGHT_UP_AGE: Duration = Duration::from_secs(2);
/// Maximum wait for the state of the links. A primary that has lost its quorum cannot read it.
const LINKS_TIMEOUT: Duration = Duration::from_millis(500);

/// A running node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Node {
    driver: Arc<Driver>,
    /// The host that the node runs on.
    pub host: Arc<Host>,
    /// Reads and writes of clients.
    pub service: Service,
    /// The links to other clusters.
    pub links: Arc<LinkManager>,
    /// The node's archive.
    pub archive: Archive,
    /// Repair of the node's tables.
    pub repair: TableRepairer,
    /// What the failovers in mode `async` have lost.
    pub losses: FailoverLosses,
    recoveries: RecoveryRecords,
    /// Limits how `status` reads from the disk.
    disk_query: DiskQuery,
    /// Limits how `status` reads repositories in directories, which may be on a network share.
    repository_query: DiskQuery,
    /// Whether the node has caught up once since its start. It stays ready if it falls behind later, so that a burst of
    /// writes does not take all replicas out of service.
    has_caught_up: Arc<AtomicBool>,
    /// The objective `link.rpo`.
    link_rpo: Duration,
    /// Operations on the cluster.
    pub cluster: ClusterAdmin,
    /// The node's configuration, without secrets.
    pub configuration: Arc<HashMap<String, String>>,
    /// Where this node and the others serve HTTP and the etcd API.
    pub addresses: Arc<AddressBook>,
    /// Whether the node listens on all addresses, and does not know at which one others reach it.
    lacks_address: bool,
    /// The node's certificate, if it uses TLS.
    pub tls: Option<Arc<Tls>>,
    /// Whether the node checks users.
    pub checks_users: bool,
    safety_settings: report::SafetySettings,
    /// The settings that give callers without a user a role.
    default_roles: Arc<str>,
    /// The token of `access.admin_token_file`.
    pub admin_token: Option<AdminToken>,
}

/// Where a node is reached, and how it proves who it is.
#[derive(Debug, Default)]
pub struct Endpoints {
    /// The URLs of its ports.
    pub addresses: PortUrls,
    /// Whether it listens on all addresses, and does not know at which one others reach it.
    pub lacks_address: bool,
    /// Its certificate, if it uses TLS.
    pub tls: Option<Arc<Tls>>,
    /// The token of `access.admin_token_file`.
    pub admin_token: Option<AdminToken>,
}

/// A condition for a node to be ready.
#[derive(Clone, Copy, Debug)]
pub struct ReadinessCheck {
    /// The name in `/readyz`.
    pub name: &'static str,
    /// What is wrong, if anything.
    pub problem: Option<&'static str>,
}

/// In the request for a diagnosis: the caller wants neither events nor the records of the objectives.
pub(crate) const WITHOUT_EVENTS: u64 = u64::MAX;

impl Node {
    /// Connects the parts of a node.
    #[must_use]
    pub fn new(
        config: &Config,
        host: &Host,
        driver: Arc<Driver>,
        service: Service,
        archive: Archive,
        Endpoints { addresses, lacks_address, tls, admin_token }: Endpoints,
    ) -> Self {
        service.refuse_stale_reads(archive.standby().is_some());
        Self {
            links: Arc::new(LinkManager::new(service.clone(), Arc::clone(&driver))),
            service,
            repair: TableRepairer::new(Arc::clone(&driver), archive.clone()),
            archive,
            disk_query: DiskQuery::default(),
            repository_query: DiskQuery::default(),
            losses: FailoverLosses::default(),
            recoveries: RecoveryRecords::default(),
            has_caught_up: Arc::default(),
            link_rpo: config.link_rpo,
            cluster: ClusterAdmin { driver: Arc::clone(&driver), events: host.events.clone(), mode: Arc::default() },
            host: Arc::new(host.clone()),
            configuration: Arc::new(config.values()),
            addresses: Arc::new(AddressBook::new(addresses, tls.clone())),
            lacks_address,
            tls,
            checks_users: config.checks_users(),
            safety_settings: report::SafetySettings::of(config),
            default_roles: config.default_roles().into(),
            admin_token,
            driver,
        }
    }

    /// Returns new connections to the other nodes' ports for clients.
    #[must_use]
    pub fn channels(&self) -> ChannelPool {
        ChannelPool::to_client_ports(self.tls.clone(), self.admin_token.clone())
    }

    /// Whether this node is the only member, and a node that joined could not reach it.
    #[must_use]
    pub fn refuses_joiners(&self) -> bool {
        self.lacks_address && self.driver.cluster().configuration.as_ref().is_some_and(|c| c.rule.members.len() == 1)
    }

    /// Returns the status of this node.
    pub async fn report(&self) -> v1::StatusResponse {
        // This comes first. Otherwise, a mode that returns meanwhile would be neither the present nor the awaited one.
        let awaited = self.cluster.awaited();
        let mut status = report::report(self).await;
        status.lacks_address = self.lacks_address;
        status.checks_users = Some(self.checks_users);
        status.default_roles = self.default_roles.to_string();
        status.may_be_test_restore = self.archive.ownership.may_be_test(&self.driver);
        status.awaited_mode = awaited.mode.map(String::from).unwrap_or_default();
        status.awaits_restored_mode = awaited.is_restored;
        status.awaited_zones = awaited.zones;
        if let Some(configuration) = &self.driver.cluster().configuration {
            status.differing_settings = self.safety_settings.differences(ModeChoice::of(&configuration.rule));
        }
        if let Some(store) =
            self.driver.store().cloned().filter(|_| status.role() == Role::Primary && self.checks_users)
        {
            let suspended =
                self.disk_query.query(move || suspended_users(&store.view(), store.identity().timeline).ok()).await;
            status.users = Some(v1::UsersStatus { suspended });
        }
        if status.role() == Role::Primary && self.links.has_had_links() {
            let links = tokio::time::timeout(LINKS_TIMEOUT, self.list_links()).await;
            status.links = links.ok().and_then(Result::ok);
            status.link_rpo_ms = u64::try_from(self.link_rpo.as_millis()).unwrap_or(u64::MAX);
        }
        if let Some(expired) = self.tls.as_ref().and_then(|tls| tls.expired()) {
            status.tolerated_failures = 0;
            status.zones.iter_mut().for_each(|zone| zone.can_fail = false);
            for cost in &mut status.if_lost {
                cost.writes = AvailabilityImpact::Stop.as_str().to_owned();
                cost.wait_ms = 0;
            }
            let mut problems = Problems::of(&status);
            problems.0.insert(0, Problem::new(ProblemKind::CertificateExpired, expired));
            problems.write_to(&mut status);
        }
        bounded_loss::add_to_status(&self.driver, &mut status);
        self.losses.add_to_status(&mut status);
        status
    }

    /// Checks that linked clusters may read from this node.
    ///
    /// # Errors
    /// `NotReady` if the node may be a test restore.
    pub async fn check_may_serve_links(&self) -> Result<(), Failure> {
        self.archive.ownership.check_may_serve_links(&self.driver).await
    }

    /// Returns the links of the cluster, and how this node protects its keys.
    ///
    /// # Errors
    /// This node is not the primary.
    pub async fn list_links(&self) -> Result<v1::ListLinksResponse, Failure> {
        let all = self.links.list_links().await?;
        Ok(v1::ListLinksResponse { uses_tls: self.tls.is_some(), checks_users: Some(self.checks_users), ..all })
    }

    /// Returns all metrics of this node in the text format of Prometheus.
    pub async fn metrics(&self) -> String {
        self.diagnosis(WITHOUT_EVENTS).await.metrics
    }

    /// Returns everything that helps to judge this node, with the events since `since_us`.
    pub async fn diagnosis(&self, since_us: u64) -> v1::DiagnoseResponse {
        let status = self.report().await;
        let storage = self.storage_facts().await;
        let expires = self.tls.as_ref().map(|t| t.expires());
        let mut configuration = HashMap::clone(&self.configuration);
        configuration.extend(self.archive.settings.shared_texts());
        let store =
            self.driver.store().filter(|_| since_us != WITHOUT_EVENTS && self.archive.settings.repository().is_some());
        let waiting = store.map(|store| self.archive.evidence.unsent_records(&self.driver, store));
        self.service.metrics().backup_running.set(self.archive.base_backups.is_running().into());
        v1::DiagnoseResponse {
            recoveries: self.recoveries.all().iter().filter_map(|r| serde_json::to_string(r).ok()).collect(),
            objectives: waiting.and_then(|history| serde_json::to_string(&history).ok()).unwrap_or_default(),
            lost_tails: self.archive.evidence.lost_tails(),
            configuration,
            events: self.host.events.since(since_us).iter().filter_map(|e| serde_json::to_string(e).ok()).collect(),
            metrics: self.service.metrics().text(&status, storage.as_ref(), expires, &self.host.events),
            status: Some(status),
        }
    }

    /// Returns the statistics of this node's storage, or `None` if it has no data or the disk does not answer.
    pub async fn storage_facts(&self) -> Option<StorageFacts> {
        let store = Arc::clone(self.driver.store()?);
        self.disk_query.query(move || Some(StorageFacts::read(&store))).await
    }

    /// Returns the checks that decide whether this node can do its part in the cluster.
    pub async fn checks(&self) -> [ReadinessCheck; 3] {
        let refuses_writes = self.storage_facts().await.is_some_and(|s| s.refuses_writes());
        let mut status = self.report().await;
        if status.role() != Role::Primary && !self.driver.cluster().has_live_primary {
            // The status names a dead primary until another one is elected.
            status.primary_id = 0;
        }
        if is_caught_up(&status, self.driver.data_age()) {
            self.has_caught_up.store(true, Ordering::Relaxed);
        }
        checks(&status, self.has_caught_up.load(Ordering::Relaxed), refuses_writes)
    }

    /// Makes this node the primary. A standby stops following its repository, and starts a cluster.
    ///
    /// # Errors
    /// Those of [`ClusterAdmin::force`], or of the standby.
    pub async fn promote(&self, request: v1::PromoteRequest) -> Result<PromotionResult, Failure> {
        let v1::PromoteRequest { accept_loss, destroyed, exercise, failed_at_us, failed_at_precision_us } = request;
        let failed_at = (failed_at_us > 0).then(|| FailureTime::new(failed_at_us, failed_at_precision_us));
        match self.archive.standby() {
            Some(standby) => {
                let Promoted { epoch, warnings: mut notes } =
                    standby.promote(&self.driver, exercise, failed_at).await?;
                if !exercise {
                    notes.extend(self.archive.settings.lacking(standby.old_settings()));
                }
                Ok(PromotionResult { epoch, lossy: true, notes })
            }
            None if exercise => Err(Failure::bad("only a standby can be promoted as an exercise")),
            None => {
                self.until_recovery_can_begin().await;
                let store = self.driver.store();
                // If the data opens only later, the promotion would leave no record. So it must not accept a loss then.
                let recorded = store.filter(|_| accept_loss);
                // The operator has decided on what the node knows now. Catching up changes that.
                let force = ForcedPromotion {
                    accept_loss: recorded.is_some(),
                    destroyed: destroyed.into_iter().map(NodeId).collect(),
                    decides: recorded.is_some() && self.driver.is_disputed(),
                };
                let mut notes = Vec::new();
                if let Some(store) = recorded {
                    let begun = self.begin_recovery(store, failed_at);
                    notes.extend(promotion::catch_up(&self.archive.settings, &self.driver, store).await);
                    leave_record(store, begun).await;
                }
                self.archive.ownership.expect_promotion(store.map(|s| s.identity().timeline).unwrap_or_default());
                let repositories = [self.archive.settings.repository(), self.archive.settings.copy()];
                let promotion::UsedLsn { highest: used, warnings } =
                    promotion::used_lsn(repositories.into_iter().flatten().collect()).await;
                let forced = self.cluster.force(force, used).await;
                let may_be_lossy =
                    forced.as_ref().map_or_else(|f| f.class == RetryClass::Indeterminate, |done| done.lossy);
                if let Some(store) = recorded.filter(|_| !may_be_lossy).cloned() {
                    let _ = spawn_blocking(move || Recovery::remove_from(&*store.env().fs, store.dir())).await;
                }
                notes.extend(warnings.into_iter().filter(|_| may_be_lossy).inspect(|text| tracing::warn!("{text}")));
                let forced = forced?;
                notes.extend(forced.notes);
                Ok(PromotionResult { notes, ..forced })
            }
        }
    }

    /// Makes this standby follow the newest timeline in its repository, and returns that timeline.
    ///
    /// # Errors
    /// This node is no standby, or cannot restore that timeline.
    pub async fn follow_successor(&self) -> Result<TimelineId, Failure> {
        let standby = self.archive.standby().ok_or_else(|| Failure::bad("this node is not a standby"))?;
        standby.follow_successor(&self.driver).await
    }

    /// Begins the record of this member's promotion. An idle primary writes nothing, but its heartbeats have proved more.
    fn begin_recovery(&self, store: &Store, failed_at: Option<FailureTime>) -> Recovery {
        let began_us = self.host.now_us();
        let time_us = store.time().0;
        let age_us = self.driver.data_age().and_then(|age| u64::try_from(age.as_micros()).ok());
        let followed_us = age_us.map_or(0, |age_us| time_us.saturating_sub(age_us));
        Recovery {
            method: RecoveryMethod::Promotion,
            keeps: Some(if self.archive.ownership.other_cluster().is_empty() {
                ExpectedWrites::All
            } else {
                ExpectedWrites::Parent
            }),
            source: format!("node {}", self.driver.me()),
            kept_until_us: followed_us,
            last_sign_us: followed_us,
            ahead_us: time_us.saturating_sub(began_us),
            began_us,
            ..Recovery::default().with_failure(failed_at)
        }
    }

    /// Reports the result of a drill of the backups as an event.
    pub fn record_drill(&self, drill: &v1::RecordDrillRequest) {
        let v1::RecordDrillRequest { ref repository, failed, rpo_ms, rto_ms, only_listed: is_only_listed } = *drill;
        let figure = |ms: Option<u64>| ms.map_or_else(|| "unknown".to_owned(), millis_up);
        let (kind, text) = match failed {
            true => (Kind::DrillFailed, format!("a drill could not restore {repository}")),
            false => (
                Kind::DrillFinished,
                format!("a drill restored {repository}: RPO {}, RTO {}", figure(rpo_ms), figure(rto_ms)),
            ),
        };
        self.host.events.emit_with(
            kind,
            text,
            EventDetails { loss_ms: rpo_ms, took_ms: rto_ms, is_only_listed, ..EventDetails::default() },
        );
    }

    /// Brings back the mode that the cluster had before a promotion or a restore, until the future is dropped.
    pub async fn keep_mode(&self) {
        self.whenever_primary(|store, epoch| self.cluster.keep_mode(store, epoch, self.safety_settings)).await;
    }

    /// Does `work` once in each epoch that this node leads, from the commit of its first record until at most its end.
    async fn whenever_primary<F: Future<Output = ()>>(&self, work: impl Fn(Arc<Store>, Epoch) -> F) {
        let mut role = self.driver.role();
        loop {
            let led = role.wait_for(|r| r.role == RoleName::Primary).await.map(|r| (r.epoch, r.epoch_start));
            let Ok((epoch, start)) = led else { return };
            let Some(store) = self.driver.store() else { return };
            let working = async {
                if store.applied().reached(start).await.is_ok() {
                    work(Arc::clone(store), epoch).await;
                }
                std::future::pending().await
            };
            tokio::select! {
                biased;
                () = self.driver.until_role_ends(epoch) => {}
                () = working => {}
            }
        }
    }

    /// Makes the cluster forget its backup settings; see [`Archive::turn_off`].
    ///
    /// # Errors
    /// This node is not the primary, has a repository of its own, or cannot store the change.
    pub async fn turn_off_backups(&self) -> Result<(), Failure> {
        self.archive.turn_off(&self.driver, &self.service).await
    }

    /// Creates a base backup with every acknowledged write. See [`BaseBackups::create`](crate::archive::BaseBackups::create).
    ///
    /// # Errors
    /// This node has no data, or the archive rejects the request.
    pub async fn create_backup(
        &self,
        request: v1::CreateBackupRequest,
    ) -> Result<mpsc::Receiver<Result<v1::CreateBackupProgress, Failure>>, Failure> {
        let no_data = || Failure::not_ready("this node has no data yet");
        let store = self.driver.store().cloned().ok_or_else(no_data)?;
        self.service.until_acknowledged_is_applied().await?;
        self.archive.base_backups.create(&self.driver, store, request).await
    }

    /// Whether this node can do its part in the cluster.
    pub async fn is_ready(&self) -> bool {
        self.checks().await.iter().all(|check| check.problem.is_none())
    }
}

/// Whether the node has the data and the vote that the cluster needs if another node stops now.
fn is_caught_up(s: &v1::StatusResponse, data_age: Option<Duration>) -> bool {
    if let Some(standby) = &s.standby {
        return standby.lag_ms.is_some();
    }
    let is_recent = data_age.is_some_and(|age| age <= CAUGHT_UP_AGE);
    let counts = |m: &v1::Member| match m.part() {
        Part::Witness => true,
        Part::Learner | Part::Spare => is_recent,
        Part::Voter => is_recent && (m.in_sync || s.mode() != Mode::Sync),
        _ => false,
    };
    let mut own = s.members.iter().filter(|m| m.node_id == s.node_id).peekable();
    s.role() == Role::Primary || own.peek().is_some() && own.all(counts)
}

fn checks(s: &v1::StatusResponse, has_caught_up: bool, refuses_writes: bool) -> [ReadinessCheck; 3] {
    let problem = |is_bad: bool, what| is_bad.then_some(what);
    let behind = problem(!has_caught_up, "this node has not caught up since its start");
    let lacks_primary = s.standby.is_none() && (s.primary_id == 0 || s.role() == Role::Candidate);
    [
        ReadinessCheck {
            name: "data",
            problem: problem(s.role() == Role::Joining, "this node has no data yet").or(behind),
        },
        ReadinessCheck { name: "primary", problem: problem(lacks_primary, "no primary is known, so writes wait") },
        ReadinessCheck {
            name: "disk",
            problem: problem(refuses_writes, "the disk is full, so this node rejects writes"),
        },
    ]
}

#[cfg(test)]
mod tests {
    use mainstay_proto::v1::StatusResponse;

    use super::*;

    #[test]
    fn a_replica_has_caught_up_when_its_data_is_recent_and_its_vote_counts() {
        let caught_up = |part: &str, mode: &str, age: Option<u64>| {
            let members = vec![v1::Member { part: part.into(), in_sync: false, ..v1::Member::default() }];
            let s = StatusResponse { mode: mode.into(), members, ..StatusResponse::default() };
            is_caught_up(&s, age.map(Duration::from_secs))
        };
        assert!(caught_up("voter", "quorum", Some(0)));
        assert!(caught_up("learner", "sync", Some(0)));
        assert!(caught_up("witness", "sync", None));
        assert!(!caught_up("voter", "quorum", None));
        assert!(!caught_up("voter", "quorum", Some(60)));
        assert!(!caught_up("voter", "sync", Some(0)));
        assert!(!caught_up("joining", "quorum", Some(0)));
    }

    #[test]
    fn a_node_is_ready_when_it_has_data_and_knows_a_primary() {
        let failing = |role: &str, primary_id, full| {
            let s = StatusResponse { role: role.into(), primary_id, ..StatusResponse::default() };
            checks(&s, true, full).into_iter().filter(|c| c.problem.is_some()).map(|c| c.name).collect::<Vec<_>>()
        };
        assert_eq!(failing("primary", 1, false), [""; 0]);
        assert_eq!(failing("witness", 1, false), [""; 0]);
        assert_eq!(failing("replica", 0, false), ["primary"]);
        assert_eq!(failing("candidate", 1, true), ["primary", "disk"]);
        assert_eq!(failing("joining", 2, false), ["data"]);
    }
}
