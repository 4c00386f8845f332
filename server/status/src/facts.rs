//! The answers of the nodes as typed facts.
//!
//! The protocol has strings for roles and modes, and zeros and empty strings for what is absent. Only this file knows that.
//! Messages that need no such knowledge are facts as they are.

use std::ops::RangeInclusive;
use std::time::Duration;

use mainstay_engine::limits::records_between;
use mainstay_proto::typed;
use mainstay_proto::v1::{self, StatusResponse};
use mainstay_replication::policy::{MaxLag, Policy};
use mainstay_replication::rule::{self, CommitRule, DiskId, Mode, NodeId, Part};
use mainstay_replication::survival::{AvailabilityImpact, CommitBlocker, DurabilityImpact, FailureImpact};

use super::EndpointResponse;

use crate::prediction::Assumptions;
use crate::problems::Problems;

/// What the nodes have answered at one moment.
#[derive(Clone, Debug)]
pub struct ClusterFacts {
    /// When the nodes answered, in microseconds since the Unix epoch.
    pub now_us: u64,
    /// Each endpoint with its node, or with the reason why it does not answer.
    pub endpoints: Vec<(String, Result<NodeFacts, String>)>,
}

/// A fact that a node may be unable to report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportedValue<T> {
    /// The node has measured the value.
    Known(T),
    /// The node has not reported the value.
    Unknown,
}

/// The facts that one node has reported.
#[derive(Clone, Debug)]
pub struct NodeFacts {
    /// The node's ID in the cluster.
    pub id: u64,
    pub(crate) role: Role,
    /// The newest epoch that the node has voted in.
    pub epoch: u64,
    pub(crate) version: String,
    /// The data format of the cluster. `newest_format` is the newest one that this node reads.
    pub(crate) format: u32,
    pub(crate) newest_format: u32,
    /// The name of the commit mode, or nothing before the node has joined a cluster.
    pub(crate) mode: String,
    /// Set only in mode `sync`.
    pub(crate) min_in_sync: Option<u64>,
    /// `None` on a node without data.
    pub(crate) identity: Option<DataIdentity>,
    pub(crate) watermarks: Watermarks,
    /// The primary, if it is alive as far as this node can tell.
    pub(crate) live_primary: Option<LivePrimary>,
    pub(crate) problems: Problems,
    pub(crate) damaged_files: u64,
    /// Whether the node is one of several voters.
    pub(crate) votes_with_others: bool,
    /// How long a disk sync has taken lately.
    pub(crate) sync_time: Option<Duration>,
    /// Set while the node fetches all data.
    pub(crate) transfer: Option<v1::TransferProgress>,
    /// The memory limit that the indexes need in bytes, if the node knows that its own is too low.
    pub(crate) needed_memory_limit: Option<u64>,
    /// Describes another cluster that continues the same data.
    pub(crate) other_cluster: Option<String>,
    /// The hook for a new primary has not run, because the repository fails.
    pub(crate) hook_waits: bool,
    /// The node has other members, but does not know at which address they and the clients reach it.
    pub(crate) lacks_address: bool,
    /// The repository that the node would use as the primary. `backup_problem` says why backups would then change or
    /// stop.
    pub(crate) repository: Option<String>,
    pub(crate) backup_problem: Option<String>,
    /// The oldest record in the node's log.
    pub(crate) oldest_log_lsn: Option<u64>,
    /// Whether the node had no room for log that it does not know to be archived.
    pub(crate) has_given_up_log: bool,
    /// What endangers the node's backups, although they work now.
    pub(crate) backup_warnings: Vec<String>,
    /// What is still in the repository after an instant restore.
    pub(crate) remote: Option<RemoteTableFacts>,
    pub(crate) checks_users: Option<bool>,
    /// The settings that give a role to callers without a user.
    pub(crate) default_roles: Option<String>,
    /// The node's settings for the mode that its cluster does not follow.
    pub(crate) differing_settings: Vec<String>,
}

/// The role of a node, with the facts that only this role has.
#[derive(Clone, Debug)]
pub enum Role {
    /// The node orders the writes.
    Primary(Box<PrimaryFacts>),
    /// The node appends the log of the primary.
    Replica,
    /// The node asks for votes.
    Candidate,
    /// The node has no data yet.
    Joining,
    /// The node only votes.
    Witness,
    /// The node follows the archive of another cluster.
    Standby(StandbyFacts),
    /// A role of a newer release.
    Other(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DataIdentity {
    pub(crate) cluster: String,
    pub(crate) timeline: String,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Watermarks {
    pub(crate) durable: u64,
    pub(crate) commit: u64,
    pub(crate) applied: u64,
    pub(crate) archived: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct RemoteTableFacts {
    pub(crate) repository: String,
    pub(crate) tables: u64,
    pub(crate) bytes: u64,
    pub(crate) left_ms: Option<u64>,
    pub(crate) error: Option<String>,
}

/// What a standby knows about the archive.
#[derive(Clone, Debug)]
pub struct StandbyFacts {
    pub(crate) repository: String,
    /// Time since the standby last had everything that was archived. `None` if it has not caught up since its start.
    pub lag_ms: Option<u64>,
    pub(crate) error: Option<String>,
    /// Whether the cluster continues on a new timeline.
    pub(crate) is_superseded: bool,
    /// For how long the archive has not grown. `None` until the standby has caught up.
    pub(crate) silent_ms: Option<u64>,
    /// The longest time for which the archive of a running cluster does not grow. `None` if the cluster writes nothing
    /// while it is idle, as releases before 0.4.0 did.
    pub(crate) silent_max_ms: Option<u64>,
}

/// The primary that a node follows.
#[derive(Clone, Debug)]
pub(crate) struct LivePrimary {
    pub(crate) id: u64,
    pub(crate) addr: String,
}

/// What the loss of a node or a zone would cost.
#[derive(Clone, Debug)]
pub struct LossCost {
    pub(crate) lost: FailureDomain,
    pub(crate) impact: FailureImpact,
}

/// What only a primary knows.
#[derive(Clone, Debug)]
pub struct PrimaryFacts {
    pub(crate) id: u64,
    /// `None` for a mode of a newer release.
    pub(crate) mode: Option<Mode>,
    pub(crate) min_in_sync: Option<u8>,
    /// The mode from before a promotion or a restore, which returns with the nodes.
    pub(crate) awaited_mode: Option<String>,
    pub(crate) awaits_restored_mode: bool,
    /// The zones that were preferred before a restore, and have no voter yet.
    pub(crate) awaited_zones: Vec<String>,
    pub(crate) bound: Option<v1::BoundedLoss>,
    pub(crate) is_degraded: bool,
    pub(crate) commit_lsn: u64,
    /// The last write that a client may take for done. In mode `async` or with the level `local`, it can be above the commit LSN.
    pub(crate) acknowledged_lsn: u64,
    pub(crate) members: Vec<MemberFacts>,
    /// The other members with data.
    pub replicas: Vec<ReplicaFacts>,
    /// Number of nodes that can fail now without loss and without an operator.
    pub(crate) tolerated_failures: u32,
    pub(crate) spare_after_ms: u64,
    pub(crate) zones: Vec<v1::Zone>,
    /// What the loss of each node or zone would cost. Empty if the primary has just lost its role.
    pub if_lost: Vec<LossCost>,
    /// The setting `node.degrade_after`. `None` if the primary has just lost its role.
    pub(crate) degrade_after_ms: Option<u64>,
    /// Pairs of voters that follow the primary, but do not reach each other.
    pub(crate) broken_connections: Vec<[u64; 2]>,
    /// Why the primary cannot commit.
    pub(crate) outage: Option<CommitBlocker>,
    pub(crate) preferred_zones: Vec<String>,
    /// The distance that leases and timeouts are chosen for.
    pub(crate) times: Option<String>,
    pub(crate) last_failover: Option<v1::FailoverLoss>,
    pub(crate) earlier_failovers: Vec<v1::FailoverLoss>,
    pub(crate) clocks: Option<v1::ClockDifference>,
    pub(crate) time: Option<v1::ClusterTime>,
    pub(crate) suspended_users: ReportedValue<u64>,
    /// The links to other clusters. `None` if the cluster has never had links.
    pub links: Option<LinkFacts>,
    /// The state of the archive. `None` without a repository.
    pub archive: Option<ArchiveFacts>,
}

/// What a failure destroys.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureDomain {
    /// One member.
    Node(u64),
    /// All members in a zone, and those without one.
    Zone(String),
}

/// A member of the cluster, as the primary sees it.
#[derive(Clone, Debug)]
pub(crate) struct MemberFacts {
    pub(crate) id: u64,
    /// `None` if only a newer release knows its part.
    pub(crate) part: Option<Part>,
    pub(crate) addr: String,
    pub(crate) peer_addr: String,
    pub(crate) zone: Option<String>,
    pub(crate) in_sync: bool,
    /// Whether the member answers and, if it holds data, keeps up.
    pub(crate) caught_up: bool,
    /// Whether the member is known to need the repository for some of its tables.
    pub(crate) has_remote_tables: bool,
    pub(crate) round_trip_us: Option<u64>,
}

/// The progress of a replica, as the primary sees it.
#[derive(Clone, Debug)]
pub struct ReplicaFacts {
    /// The replica's node ID.
    pub id: u64,
    pub(crate) addr: String,
    /// Whether the replica has a stream to the primary.
    pub is_connected: bool,
    /// The last record that the replica has acknowledged.
    pub durable_lsn: u64,
    /// Number of records that the replica lacks.
    pub lag_records: u64,
    /// The age of the oldest write that the replica lacks.
    pub lag_ms: Option<u64>,
    /// Whether the replica needed more log during its last transfer than the primary retains.
    pub(crate) needs_another_transfer: bool,
    /// The replica's state as a word for display.
    pub(crate) state: String,
}

/// The links of a cluster.
#[derive(Clone, Debug)]
pub struct LinkFacts {
    /// `None` if the primary could not read the links.
    pub(crate) state: Option<v1::ListLinksResponse>,
    /// The objective `link.rpo`.
    pub rpo_ms: u64,
}

/// The state of the archive, the base backups and the recovery objectives, as the primary reports it.
#[derive(Clone, Debug)]
pub struct ArchiveFacts {
    /// The state of the first repository.
    pub repository: RepositoryFacts,
    /// The archive has writes that the log lacks.
    pub is_diverged: bool,
    /// The age of the oldest acknowledged write of a client that is not archived, if there is one.
    pub(crate) exposure: ReportedValue<Option<u64>>,
    pub(crate) base: NewestBaseBackup,
    /// Commit timestamps of the oldest moment that can be restored, and of the last archived record.
    pub(crate) oldest_us: Option<u64>,
    pub(crate) archived_us: Option<u64>,
    /// Size of the log that is not archived yet.
    pub needed_log_bytes: u64,
    /// The size at which that log would be deleted, if there is one.
    pub needed_log_bytes_max: Option<u64>,
    /// What determines that size.
    pub(crate) log_bound: v1::LogBound,
    /// The objective `recovery.rpo`.
    pub rpo_ms: Option<u64>,
    /// The objective `recovery.rto`.
    pub rto_ms: Option<u64>,
    /// How long it would take from the start of a restore until the cluster commits a write.
    pub predicted_restore_ms: Option<u64>,
    /// What that prediction rests on.
    pub(crate) assumptions: Assumptions,
    /// Describes the stored retention policies that do not apply.
    pub(crate) unapplied: Vec<String>,
    /// Describes the archived writes that recent takeovers have left behind.
    pub(crate) left_behind: Vec<String>,
    /// Describes the background duties that keep failing.
    pub(crate) failing: Vec<String>,
    /// The restore points of instant restores that remain although no member has told the primary that it needs one.
    pub(crate) unused_points: Vec<String>,
    pub(crate) copy: Option<RepositoryFacts>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NewestBaseBackup {
    Unknown,
    None,
    /// The commit timestamp of the backup.
    At(u64),
}

/// Something that a repository has lost.
#[derive(Clone, Debug)]
pub(crate) struct FoundLoss {
    pub(crate) found_us: u64,
    pub(crate) what: String,
}

/// What the primary knows about one repository: the first one or the copy.
#[derive(Clone, Debug)]
pub struct RepositoryFacts {
    /// The URL without credentials.
    pub(crate) url: String,
    /// Whether the repository is a directory on the file system of the primary's data.
    pub(crate) is_on_own_disk: bool,
    /// Whether the repository existed, and has disappeared.
    pub(crate) is_gone: bool,
    /// The last record that the repository has.
    pub(crate) end_lsn: Option<u64>,
    /// The age of the oldest record that the repository lacks.
    pub lag_ms: Option<u64>,
    /// Why the last write to the repository failed.
    pub error: Option<String>,
    /// The last range of records that the repository has missed.
    pub(crate) gap: Option<RangeInclusive<u64>>,
    /// Why the last audit was not completed.
    pub(crate) audit_error: Option<String>,
    pub(crate) damage: Option<RepositoryDamage>,
    /// The last loss that the primary has found in the repository. It may be repaired by now.
    pub(crate) last_loss: Option<FoundLoss>,
    /// The last test restore. `None` if the repository was never tested.
    pub test: Option<TestRestore>,
}

/// What a restore to the newest write needs and a repository lacks.
#[derive(Clone, Debug)]
pub(crate) struct RepositoryDamage {
    pub(crate) what: String,
    /// The last record that can be restored, if that is known.
    pub(crate) restorable: Option<RestorableRecord>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct RestorableRecord {
    pub(crate) lsn: u64,
    pub(crate) ts_us: u64,
    pub(crate) age_ms: u64,
}

/// The last test restore from a repository.
#[derive(Clone, Debug)]
pub struct TestRestore {
    /// When the test ended, in microseconds since the Unix epoch.
    pub ended_us: u64,
    /// How long the test took.
    pub took_ms: u64,
    /// Percentage of the data that was read. Below 100, nothing was restored.
    pub percent: u64,
    /// Why the test failed. `None` if it succeeded.
    pub error: Option<String>,
}

/// Writes a mode as `cluster mode` takes it.
pub(crate) fn mode_text(mode: Mode, min_in_sync: Option<u8>) -> String {
    min_in_sync.filter(|_| mode == Mode::Sync).map_or_else(|| mode.to_string(), |n| format!("sync --min-in-sync {n}"))
}

fn text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn number(n: u64) -> Option<u64> {
    (n > 0).then_some(n)
}

/// Converts the reported cost of a failure. An impact that only a newer release knows counts as the worst one.
fn loss_cost(c: &v1::LossCost) -> LossCost {
    let data = [DurabilityImpact::Safe, DurabilityImpact::Bounded].into_iter().find(|data| data.as_str() == c.data);
    let writes = [AvailabilityImpact::Continue, AvailabilityImpact::Resume]
        .into_iter()
        .find(|writes| writes.as_str() == c.writes);
    let impact = FailureImpact {
        durability: data.unwrap_or(DurabilityImpact::AtRisk),
        relies_on: number(c.relies_on).map(NodeId),
        availability: writes.unwrap_or(AvailabilityImpact::Stop),
        wait: Duration::from_millis(c.wait_ms),
    };
    LossCost { lost: text(&c.zone).map_or(FailureDomain::Node(c.node_id), FailureDomain::Zone), impact }
}

impl ClusterFacts {
    /// The members that need the repository for some of their tables.
    pub(crate) fn with_remote_tables(&self) -> Vec<u64> {
        let members = self.primary().into_iter().flat_map(|primary| &primary.members);
        members.filter(|m| m.has_remote_tables).map(|m| m.id).collect()
    }

    /// The number of connected members that have all tables on their disks. `None` without a primary.
    pub(crate) fn complete_copies(&self) -> Option<usize> {
        let primary = self.primary()?;
        let incomplete = self.with_remote_tables();
        let connected = primary.replicas.iter().filter(|r| r.is_connected).map(|r| r.id).chain([primary.id]);
        Some(connected.filter(|id| !incomplete.contains(id)).count())
    }

    /// Reads the answers of the nodes.
    #[must_use]
    pub fn new(answers: &[EndpointResponse], now_us: u64) -> Self {
        let endpoint = |(addr, answer): &EndpointResponse| {
            (addr.clone(), answer.as_ref().map(NodeFacts::new).map_err(Clone::clone))
        };
        Self { now_us, endpoints: answers.iter().map(endpoint).collect() }
    }

    pub(crate) fn answering(&self) -> impl Iterator<Item = (&str, &NodeFacts)> {
        self.endpoints.iter().filter_map(|(addr, node)| Some((addr.as_str(), node.as_ref().ok()?)))
    }

    /// The nodes that answer.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &NodeFacts> {
        self.answering().map(|(_, node)| node)
    }

    /// The primary with the highest epoch, and its endpoint.
    pub(crate) fn primary_node(&self) -> Option<(&str, &NodeFacts)> {
        self.answering().filter(|(_, node)| node.primary().is_some()).max_by_key(|(_, node)| node.epoch)
    }

    /// Returns the facts of the primary with the highest epoch.
    pub fn primary(&self) -> Option<&PrimaryFacts> {
        let (_, node) = self.primary_node()?;
        node.primary()
    }

    /// The first standby, if the endpoints name only standbys.
    pub(crate) fn only_standby(&self) -> Option<&StandbyFacts> {
        let mut all = self.endpoints.iter().map(|(_, node)| node.as_ref().ok()?.standby());
        all.next()?.filter(|_| all.all(|other| other.is_some()))
    }

    pub(crate) const fn age_ms(&self, us: u64) -> u64 {
        self.now_us.saturating_sub(us) / 1000
    }
}

impl NodeFacts {
    /// Reads the answer of a node.
    #[must_use]
    pub fn new(s: &StatusResponse) -> Self {
        let role = match (s.role(), &s.standby) {
            (typed::Role::Standby, Some(standby)) => Role::Standby(StandbyFacts::new(standby)),
            (typed::Role::Primary, _) => Role::Primary(Box::new(PrimaryFacts::new(s))),
            (typed::Role::Replica, _) => Role::Replica,
            (typed::Role::Candidate, _) => Role::Candidate,
            (typed::Role::Joining, _) => Role::Joining,
            (typed::Role::Witness, _) => Role::Witness,
            _ => Role::Other(s.role.clone()),
        };
        let remote = |r: &v1::RemoteData| RemoteTableFacts {
            repository: r.repository.clone(),
            tables: r.tables,
            bytes: r.bytes,
            left_ms: number(r.left_ms),
            error: text(&r.last_error),
        };
        let voters: Vec<_> = s.members.iter().map(MemberFacts::new).filter(MemberFacts::votes).map(|m| m.id).collect();
        Self {
            id: s.node_id,
            role,
            epoch: s.epoch,
            version: s.version.clone(),
            format: s.format,
            newest_format: s.newest_format,
            mode: s.mode.clone(),
            min_in_sync: number(s.min_in_sync.into()).filter(|_| s.mode() == typed::Mode::Sync),
            identity: text(&s.cluster_id).map(|cluster| DataIdentity { cluster, timeline: s.timeline.clone() }),
            watermarks: Watermarks {
                durable: s.durable_lsn,
                commit: s.commit_lsn,
                applied: s.applied_lsn,
                archived: s.archived_lsn,
            },
            live_primary: s.has_live_primary.then(|| LivePrimary { id: s.primary_id, addr: s.primary_addr.clone() }),
            problems: Problems::of(s),
            damaged_files: s.damaged_files,
            votes_with_others: voters.len() > 1 && voters.contains(&s.node_id),
            transfer: s.transfer,
            needed_memory_limit: s.storage.map(|storage| storage.needed_memory_limit).filter(|bytes| *bytes > 0),
            sync_time: s.sync_time_us.map(Duration::from_micros),
            other_cluster: text(&s.other_cluster),
            hook_waits: s.hook_waits,
            lacks_address: s.lacks_address && s.members.len() > 1,
            repository: s.archive.as_ref().and_then(|a| text(&a.repository)),
            backup_problem: text(&s.backup_problem),
            oldest_log_lsn: s.storage.map(|storage| storage.oldest_log_lsn),
            has_given_up_log: s.archive.as_ref().is_some_and(|a| a.log_bound() == v1::LogBound::Exceeded),
            backup_warnings: s.backup_warnings.clone(),
            remote: s.remote_data.as_ref().map(remote),
            checks_users: s.checks_users,
            default_roles: text(&s.default_roles),
            differing_settings: s.differing_settings.clone(),
        }
    }

    /// What this node knows as the primary, if it is one.
    #[must_use]
    pub fn primary(&self) -> Option<&PrimaryFacts> {
        if let Role::Primary(primary) = &self.role { Some(primary) } else { None }
    }

    /// Returns what this node knows as a standby, if it is one.
    pub const fn standby(&self) -> Option<&StandbyFacts> {
        if let Role::Standby(standby) = &self.role { Some(standby) } else { None }
    }
}

impl Role {
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Primary(_) => "primary",
            Self::Replica => "replica",
            Self::Candidate => "candidate",
            Self::Joining => "joining",
            Self::Witness => "witness",
            Self::Standby(_) => "standby",
            Self::Other(name) => name,
        }
    }
}

impl StandbyFacts {
    fn new(s: &v1::StandbyStatus) -> Self {
        Self {
            repository: s.repository.clone(),
            lag_ms: s.lag_ms,
            error: text(&s.last_error),
            is_superseded: s.is_superseded,
            silent_ms: s.silent_ms,
            silent_max_ms: s.silent_max_ms,
        }
    }
}

impl PrimaryFacts {
    /// Reads the answer of a primary.
    #[must_use]
    pub fn new(s: &StatusResponse) -> Self {
        let suspended_users = match (s.checks_users, s.users) {
            (_, Some(users)) => users.suspended.map_or(ReportedValue::Unknown, ReportedValue::Known),
            (Some(false), None) => ReportedValue::Known(0),
            (_, None) => ReportedValue::Unknown,
        };
        // Only a primary that has had links names their objective.
        let has_links = s.links.is_some() || s.link_rpo_ms > 0;
        Self {
            id: s.node_id,
            mode: s.mode.parse().ok(),
            min_in_sync: u8::try_from(s.min_in_sync).ok().filter(|n| *n > 0),
            awaited_mode: text(&s.awaited_mode),
            awaits_restored_mode: s.awaits_restored_mode,
            awaited_zones: s.awaited_zones.clone(),
            bound: s.bounded_loss,
            is_degraded: s.degraded,
            commit_lsn: s.commit_lsn,
            acknowledged_lsn: s.commit_lsn.max(s.acknowledged_lsn),
            members: s.members.iter().map(MemberFacts::new).collect(),
            replicas: s.peers.iter().map(ReplicaFacts::new).collect(),
            tolerated_failures: s.tolerated_failures,
            spare_after_ms: s.spare_after_ms,
            zones: s.zones.clone(),
            if_lost: s.if_lost.iter().map(loss_cost).collect(),
            degrade_after_ms: s.degrade_after_ms,
            broken_connections: s.broken_connections.iter().map(|pair| [pair.first_id, pair.second_id]).collect(),
            outage: s.outage.map(|outage| match outage.awaited_node_id {
                0 => CommitBlocker::TooFewCopies(outage.copies as usize),
                node => CommitBlocker::WaitsFor(NodeId(node), Duration::from_millis(outage.left_ms)),
            }),
            preferred_zones: s.preferred_zones.clone(),
            times: text(&s.times),
            last_failover: s.failover_loss,
            earlier_failovers: s.earlier_losses.clone(),
            clocks: s.clocks,
            time: s.time,
            suspended_users,
            links: has_links.then(|| LinkFacts { state: s.links.clone(), rpo_ms: s.link_rpo_ms }),
            archive: s
                .archive
                .as_ref()
                .filter(|a| !a.repository.is_empty())
                .map(|a| ArchiveFacts::new(a, s.archived_lsn)),
        }
    }

    /// Number of nodes that can fail now without an operator, and with no more loss than the mode allows.
    pub(crate) fn survived_failures(&self) -> u32 {
        self.bound.map_or(self.tolerated_failures, |bound| bound.tolerated_failures)
    }

    /// Whether any one zone can fail now. `None` if no voter has a zone.
    pub fn survives_zone_loss(&self) -> Option<bool> {
        (!self.zones.is_empty()).then(|| self.zones.iter().all(|zone| zone.can_fail))
    }

    /// The mode, with the minimum of mode `sync`.
    #[must_use]
    pub fn mode_text(&self) -> String {
        self.mode.map_or_else(|| "unknown".to_owned(), |mode| mode_text(mode, self.min_in_sync))
    }

    /// The commit rule, unless only a newer release knows the mode.
    pub(crate) fn rule(&self) -> Option<CommitRule> {
        let mode = self.mode?;
        let member = |m: &MemberFacts| {
            Some(rule::Member {
                node: NodeId(m.id),
                disk: DiskId(m.id),
                part: m.part?,
                in_sync: m.in_sync,
                addr: String::new(),
                client_addr: String::new(),
                zone: m.zone.clone().unwrap_or_default(),
            })
        };
        // The size of the bound makes no difference.
        let max_lag = self.bound.map(|_| MaxLag::Bytes(1));
        Some(CommitRule {
            mode,
            min_in_sync: self.min_in_sync.or((mode != Mode::Sync).then_some(1))?,
            primary: DiskId(self.id),
            members: self.members.iter().filter_map(member).collect(),
            policy: Policy {
                max_lag,
                accepts_loss: self.bound.is_some_and(|bound| bound.automatic),
                ..Policy::default()
            },
        })
    }

    pub(crate) fn members_that_are(&self, part: Part) -> impl Iterator<Item = &MemberFacts> {
        self.members.iter().filter(move |m| m.part == Some(part))
    }

    /// Number of committed records that are not archived, if the end of the archive is known.
    pub fn unarchived_records(&self) -> Option<u64> {
        Some(records_between(self.archive.as_ref()?.repository.end_lsn?, self.commit_lsn))
    }
}

impl MemberFacts {
    fn new(m: &v1::Member) -> Self {
        use Part::{Joining, Learner, Spare, Voter, Witness};
        Self {
            id: m.node_id,
            part: [Voter, Witness, Learner, Joining, Spare].into_iter().find(|part| part.as_str() == m.part),
            addr: m.client_addr.clone(),
            peer_addr: m.peer_addr.clone(),
            zone: text(&m.zone),
            in_sync: m.in_sync,
            caught_up: m.caught_up(),
            has_remote_tables: m.has_remote_tables,
            round_trip_us: m.round_trip_us,
        }
    }

    pub(crate) const fn votes(&self) -> bool {
        matches!(self.part, Some(Part::Voter | Part::Witness))
    }
}

impl ReplicaFacts {
    fn new(p: &v1::PeerStatus) -> Self {
        Self {
            id: p.node_id,
            addr: p.addr.clone(),
            is_connected: p.connected,
            durable_lsn: p.durable_lsn,
            lag_records: p.lag_records,
            lag_ms: (!p.lag_unknown).then_some(p.lag_ms),
            needs_another_transfer: p.copies_again,
            state: p.state.clone(),
        }
    }
}

/// The value of `needed_log_bytes_max` in a status if nothing limits the log that waits for the archive.
const UNLIMITED_LOG_BYTES: u64 = u64::MAX;

/// The commit timestamps between which a restore is possible, as far as they are known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestorableWindow {
    /// The oldest moment.
    pub oldest_us: Option<u64>,
    /// The newest moment.
    pub newest_us: Option<u64>,
}

impl ArchiveFacts {
    fn new(a: &v1::ArchiveStatus, archived_lsn: u64) -> Self {
        let repository = RepositoryFacts {
            is_on_own_disk: a.on_own_disk,
            is_gone: a.gone,
            end_lsn: number(archived_lsn),
            lag_ms: (!a.lag_unknown).then_some(a.lag_ms),
            error: text(&a.last_error),
            ..RepositoryFacts::audited(&a.repository, a.check.as_ref(), a.test_restore.as_ref())
        };
        let copy = |c: &v1::CopyStatus| RepositoryFacts {
            is_on_own_disk: c.on_own_disk,
            is_gone: c.gone,
            end_lsn: number(c.copied_lsn),
            lag_ms: number(c.copied_lsn).map(|_| c.lag_ms),
            error: text(&c.last_error),
            gap: number(c.gap_last).map(|last| c.gap_first..=last),
            ..RepositoryFacts::audited(&c.repository, c.check.as_ref(), c.test_restore.as_ref())
        };
        Self {
            repository,
            is_diverged: a.diverged,
            exposure: a
                .exposure
                .filter(|e| !e.unknown)
                .map_or(ReportedValue::Unknown, |e| ReportedValue::Known(e.age_ms)),
            base: if a.no_base {
                NewestBaseBackup::None
            } else {
                number(a.base_ts_us).map_or(NewestBaseBackup::Unknown, NewestBaseBackup::At)
            },
            oldest_us: number(a.oldest_restorable_us),
            archived_us: number(a.archived_ts_us),
            needed_log_bytes: a.needed_log_bytes,
            needed_log_bytes_max: Some(a.needed_log_bytes_max).filter(|bytes| *bytes != UNLIMITED_LOG_BYTES),
            log_bound: a.log_bound(),
            rpo_ms: number(a.rpo_ms),
            rto_ms: number(a.rto_ms),
            predicted_restore_ms: number(a.predicted_rto_ms),
            assumptions: a.prediction_basis.map(Assumptions::from).unwrap_or_default(),
            unapplied: a.notes.clone(),
            left_behind: a.left_behind.clone(),
            failing: a.failing.clone(),
            unused_points: a.unused_points.clone(),
            copy: a.copy.as_ref().map(copy),
        }
    }

    /// The exposure in milliseconds, if it is known.
    pub fn exposure_ms(&self) -> Option<u64> {
        match self.exposure {
            ReportedValue::Known(ms) => Some(ms.unwrap_or(0)),
            ReportedValue::Unknown => None,
        }
    }

    /// The commit timestamp of the newest base backup.
    pub const fn base_us(&self) -> Option<u64> {
        if let NewestBaseBackup::At(us) = self.base { Some(us) } else { None }
    }

    /// The moments that can be restored.
    pub fn window(&self) -> RestorableWindow {
        let Some(base_us) = self.base_us().filter(|_| !self.repository.is_gone && !self.is_diverged) else {
            return RestorableWindow::default();
        };
        let newest_us = match &self.repository.damage {
            Some(damage) => damage.restorable.map(|record| record.ts_us),
            None => self.archived_us.max(Some(base_us)),
        };
        RestorableWindow { oldest_us: self.oldest_us, newest_us }
    }

    /// Each repository, with its name in messages.
    pub(crate) fn repositories(&self) -> impl Iterator<Item = (&'static str, &RepositoryFacts)> {
        [("archive", &self.repository)].into_iter().chain(self.copy.iter().map(|copy| ("copy", copy)))
    }
}

impl RepositoryFacts {
    fn audited(url: &str, check: Option<&v1::RepositoryCheck>, test: Option<&v1::TestRestore>) -> Self {
        let damage = |c: &v1::RepositoryCheck| {
            let record = |lsn| RestorableRecord { lsn, ts_us: c.restorable_ts_us, age_ms: c.lost_ms };
            Some(RepositoryDamage { what: text(&c.damage)?, restorable: number(c.restorable_lsn).map(record) })
        };
        let last_loss = |c: &v1::RepositoryCheck| {
            number(c.last_loss_us).map(|found_us| FoundLoss { found_us, what: c.last_loss.clone() })
        };
        let tested = |t: &v1::TestRestore| TestRestore {
            ended_us: t.ended_us,
            took_ms: t.took_ms,
            percent: t.percent,
            error: text(&t.error),
        };
        Self {
            url: url.to_owned(),
            is_on_own_disk: false,
            is_gone: false,
            end_lsn: None,
            lag_ms: None,
            error: None,
            gap: None,
            audit_error: check.and_then(|c| text(&c.error)),
            damage: check.and_then(damage),
            last_loss: check.and_then(last_loss),
            test: test.map(tested),
        }
    }

    pub(crate) fn test_error(&self) -> Option<&String> {
        self.test.as_ref()?.error.as_ref()
    }
}
