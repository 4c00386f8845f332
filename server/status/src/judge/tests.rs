//! A table of facts and the findings that they must cause. Each row changes a cluster in which all is well.

use std::time::Duration;

use mainstay_proto::v1::{self, LogBound, StatusResponse};
use mainstay_replication::rule::{Mode, NodeId, Part};
use mainstay_replication::survival::{CommitBlocker, SurvivalFacts};

use super::*;
use crate::facts::{
    ArchiveFacts, FailureDomain, LinkFacts, LossCost, NewestBaseBackup, RemoteTableFacts, ReportedValue,
    RepositoryDamage, Role, StandbyFacts, TestRestore,
};
use crate::problems::{Problem, ProblemKind};
use crate::{EndpointResponse, Level};

/// The answers of a cluster in mode `quorum` in which all is well. Node 1 is the primary.
fn answers(nodes: u64) -> Vec<EndpointResponse> {
    let member = |node_id| v1::Member {
        node_id,
        part: "voter".into(),
        client_addr: format!("n{node_id}"),
        peer_addr: format!("p{node_id}"),
        in_sync: true,
        caught_up: Some(true),
        ..Default::default()
    };
    let peer = |node_id| v1::PeerStatus {
        node_id,
        addr: format!("n{node_id}"),
        connected: true,
        durable_lsn: 90,
        lag_records: 10,
        lag_ms: 3,
        state: "streaming".into(),
        ..Default::default()
    };
    let node = |node_id| StatusResponse {
        node_id,
        role: if node_id == 1 { "primary" } else { "replica" }.into(),
        version: env!("CARGO_PKG_VERSION").into(),
        newest_format: 2,
        cluster_id: "c".into(),
        timeline: "t".into(),
        epoch: 2,
        mode: "quorum".into(),
        min_in_sync: 1,
        sync_time_us: Some(400_000),
        commit_lsn: 100,
        archived_lsn: 80,
        members: (1..=nodes).map(member).collect(),
        peers: (2..=nodes).map(peer).collect(),
        tolerated_failures: (nodes as u32 - 1) / 2,
        archive: Some(v1::ArchiveStatus {
            repository: "s3://r".into(),
            lag_ms: 850,
            base_ts_us: 7,
            exposure: Some(v1::Exposure { age_ms: Some(850), ..Default::default() }),
            ..Default::default()
        }),
        checks_users: Some(true),
        users: Some(v1::UsersStatus { suspended: Some(0) }),
        ..Default::default()
    };
    (1..=nodes).map(|id| (format!("n{id}"), Ok(node(id)))).collect()
}

pub(crate) fn cluster(nodes: u64) -> ClusterFacts {
    ClusterFacts::new(&answers(nodes), 1_000_000)
}

fn has_problem(facts: &mut ClusterFacts, id: u64, kind: ProblemKind, detail: &str) {
    node(facts, id).problems.0.push(Problem::new(kind, detail));
}

/// Lets node 1 know of another cluster, and gives it a problem.
fn has_rival(facts: &mut ClusterFacts, kind: ProblemKind, detail: &str) {
    node(facts, 1).other_cluster = Some("a rival".into());
    has_problem(facts, 1, kind, detail);
}

pub(crate) fn node(facts: &mut ClusterFacts, id: u64) -> &mut NodeFacts {
    facts.endpoints.iter_mut().filter_map(|(_, node)| node.as_mut().ok()).find(|node| node.id == id).unwrap()
}

pub(crate) fn primary(facts: &mut ClusterFacts) -> &mut PrimaryFacts {
    let Role::Primary(primary) = &mut node(facts, 1).role else { panic!("node 1 is not the primary") };
    primary
}

/// Sets for each node where its log begins, and whether it has given up older log.
fn oldest_log(facts: &mut ClusterFacts, nodes: [(u64, bool); 3]) {
    for (id, (lsn, has_given_up)) in (1..).zip(nodes) {
        node(facts, id).oldest_log_lsn = Some(lsn);
        node(facts, id).has_given_up_log = has_given_up;
    }
}

/// Lets `bytes` of at most 1024 wait for the archive.
fn backlog(facts: &mut ClusterFacts, bytes: u64, bound: LogBound) {
    let archive = archive(facts);
    archive.needed_log_bytes = bytes;
    archive.needed_log_bytes_max = Some(1024);
    archive.log_bound = bound;
}

pub(crate) fn archive(facts: &mut ClusterFacts) -> &mut ArchiveFacts {
    primary(facts).archive.as_mut().unwrap()
}

pub(crate) fn failed_test() -> Option<TestRestore> {
    Some(TestRestore { ended_us: 1, took_ms: 1, percent: 100, error: Some("damaged".into()) })
}

/// Makes the last node fall behind, so that the cluster survives this many failures.
fn behind(facts: &mut ClusterFacts, lag_ms: Option<u64>, survived: u32) {
    let p = primary(facts);
    p.members.last_mut().unwrap().caught_up = false;
    p.replicas.last_mut().unwrap().lag_ms = lag_ms;
    p.tolerated_failures = survived;
}

/// Makes node 3 the witness of a cluster in mode `sync`.
fn witness(facts: &mut ClusterFacts, is_reached: bool) {
    let p = primary(facts);
    p.replicas.pop();
    p.mode = Some(Mode::Sync);
    p.tolerated_failures = is_reached.into();
    p.members[2].part = Some(Part::Witness);
    p.members[2].caught_up = is_reached;
}

fn transfer(done_bytes: u64, total_bytes: u64) -> v1::TransferProgress {
    v1::TransferProgress { done_bytes, total_bytes }
}

/// Each letter is the zone of a node, and a capital is a witness. The nodes after `+` are spares.
pub(crate) fn in_zones<'a>(
    facts: &'a mut ClusterFacts,
    layout: &str,
    mode: Mode,
    min_in_sync: u8,
) -> &'a mut PrimaryFacts {
    let p = primary(facts);
    let (voters, spares) = layout.split_once('+').unwrap_or((layout, ""));
    let voters = voters.chars().map(|zone| (zone, if zone.is_uppercase() { Part::Witness } else { Part::Voter }));
    for (m, (zone, part)) in p.members.iter_mut().zip(voters.chain(spares.chars().map(|zone| (zone, Part::Spare)))) {
        m.zone = Some(zone.to_lowercase().to_string());
        m.part = Some(part);
    }
    p.mode = Some(mode);
    p.min_in_sync = Some(min_in_sync);
    let survival = SurvivalFacts::healthy(p.rule().unwrap());
    p.if_lost =
        survival.zones().map(|(zone, impact)| LossCost { lost: FailureDomain::Zone(zone.into()), impact }).collect();
    p
}

fn bound(facts: &mut ClusterFacts, automatic: bool, survived: u32) -> &mut v1::BoundedLoss {
    let p = primary(facts);
    p.mode = Some(Mode::Async);
    p.tolerated_failures = 0;
    let max_lag = Some(v1::MaxLag { ms: 1000, bytes: 0 });
    p.bound.insert(v1::BoundedLoss { max_lag, automatic, tolerated_failures: survived, holds_writes: false })
}

fn remote() -> RemoteTableFacts {
    RemoteTableFacts { repository: "s3://r".into(), tables: 2, bytes: 9, left_ms: None, error: None }
}

/// Makes the only node a standby that keeps up.
fn standby(facts: &mut ClusterFacts) -> &mut StandbyFacts {
    let lag_ms = Some(500);
    let silent_ms = Some(61_000);
    let silent_max_ms = Some(61_000);
    let role = &mut node(facts, 1).role;
    *role = Role::Standby(StandbyFacts {
        repository: "s3://r".into(),
        lag_ms,
        error: None,
        is_superseded: false,
        silent_ms,
        silent_max_ms,
    });
    let Role::Standby(standby) = role else { unreachable!() };
    standby
}

fn copy(facts: &mut ClusterFacts) -> &mut crate::facts::RepositoryFacts {
    let archive = archive(facts);
    archive.copy.insert(archive.repository.clone())
}

/// Adds a link that works.
fn link(facts: &mut ClusterFacts) -> &mut v1::LinkStatus {
    let link = v1::LinkStatus {
        cluster: Some(v1::LinkedCluster { name: "us".into(), ..Default::default() }),
        state: "following".into(),
        is_read: true,
        behind_ms: Some(3),
        rpo_ms: Some(60_000),
        clock_difference_ms: Some(-5000),
        ..Default::default()
    };
    let state = Some(v1::ListLinksResponse { links: vec![link], ..Default::default() });
    &mut primary(facts).links.insert(LinkFacts { state, rpo_ms: 60_000 }).state.as_mut().unwrap().links[0]
}

/// Adds a link that works, from a cluster with TLS to one without.
fn link_with_tls(facts: &mut ClusterFacts) -> &mut v1::LinkStatus {
    link(facts);
    let all = primary(facts).links.as_mut().unwrap().state.as_mut().unwrap();
    all.uses_tls = true;
    &mut all.links[0]
}

pub(crate) type Change = fn(&mut ClusterFacts);

/// The number of nodes, a change, and for each finding its kind and a part of its text.
type Row = (u64, Change, &'static [(Kind, &'static str)]);

#[rustfmt::skip]
const TABLE: &[Row] = &[
    // The cluster survives as many failures as its members and mode allow.
    (1, |_| (), &[]),
    (2, |_| (), &[]),
    (3, |_| (), &[]),
    (3, |f| behind(f, Some(20_000), 0), &[(Kind::SurvivesTooFew, "survives no node failure now, but should survive 1; node 3 is 20.0 s behind")]),
    (5, |f| behind(f, Some(900), 1), &[(Kind::SurvivesTooFew, "only 1 node failure now, but should survive 2")]),
    (3, |f| primary(f).tolerated_failures = 0, &[(Kind::SurvivesTooFew, "no node failure now, but should survive 1")]),
    (5, |f| primary(f).broken_connections = vec![[2, 3]], &[(Kind::ConnectionBroken, "between node 2 at p2 and node 3 at p3")]),
    (3, |f| node(f, 2).sync_time = Some(Duration::from_micros(400_001)), &[(Kind::DiskSlow, "node 2: a sync takes 401 ms")]),
    (3, |f| node(f, 2).needed_memory_limit = Some(512 << 20), &[(Kind::MemoryLow, "raise storage.memory_limit to 512MiB")]),
    (1, |f| node(f, 1).needed_memory_limit = Some(4 << 30), &[(Kind::MemoryLow, "raise storage.memory_limit to 4GiB")]),
    (1, |f| node(f, 1).sync_time = Some(Duration::from_secs(1)), &[]),
    (3, |f| node(f, 2).sync_time = None, &[(Kind::Unknown, "how long a sync takes")]),
    (3, |f| witness(f, true), &[]),
    (3, |f| witness(f, false), &[(Kind::NodeLost, "the witness, node 3"), (Kind::SurvivesTooFew, "node 3 does not answer")]),
    (3, |f| (primary(f).mode, primary(f).tolerated_failures) = (Some(Mode::Async), 0), &[]),
    (3, |f| (primary(f).mode, primary(f).tolerated_failures) = (Some(Mode::SemiSync { k: 2 }), 0), &[]),
    (3, |f| (primary(f).mode, primary(f).min_in_sync, primary(f).tolerated_failures) = (Some(Mode::Sync), Some(3), 0), &[]),
    (3, |f| _ = bound(f, true, 1), &[]),
    (3, |f| _ = bound(f, false, 0), &[]),
    (3, |f| _ = bound(f, true, 0), &[(Kind::SurvivesTooFew, "no node failure now, but should survive 1")]),
    (3, |f| bound(f, true, 1).holds_writes = true, &[(Kind::ReplicaLagging, "writes wait")]),
    (2, |f| behind(f, Some(30_000), 0), &[]),
    (2, |f| behind(f, Some(30_001), 0), &[(Kind::ReplicaLagging, "node 2 is 30.0 s behind")]),
    (2, |f| primary(f).members[1].part = Some(Part::Joining), &[(Kind::ReplicaLagging, "gets its vote")]),
    (2, |f| (primary(f).replicas[0].needs_another_transfer, primary(f).replicas[0].is_connected) = (true, false), &[(Kind::ReplicaLagging, "free disk space, and raise storage.retained_log_bytes")]),
    (3, |f| (primary(f).outage, primary(f).is_degraded) = (Some(CommitBlocker::TooFewCopies(1)), true), &[(Kind::WritesBlocked, "`mainstay cluster mode sync --min-in-sync 1`")]),
    (3, |f| primary(f).outage = Some(CommitBlocker::WaitsFor(NodeId(2), Duration::from_secs(7))), &[(Kind::WritesBlocked, "7.0 s more for node 2")]),
    (3, |f| _ = in_zones(f, "abc", Mode::Quorum, 1), &[]),
    (3, |f| _ = in_zones(f, "abc", Mode::Sync, 1), &[]),
    (3, |f| _ = in_zones(f, "aaa", Mode::Async, 1), &[]),
    (5, |f| _ = in_zones(f, "aabbC", Mode::Sync, 3), &[]),
    (5, |f| _ = in_zones(f, "aabbC", Mode::Quorum, 1), &[(Kind::BetterMode, "sync --min-in-sync 2`, the cluster would survive")]),
    (3, |f| _ = in_zones(f, "aab", Mode::Quorum, 1), &[(Kind::BetterMode, "sync --min-in-sync 2`, the data would be safe")]),
    (5, |f| _ = in_zones(f, "aabbc", Mode::SemiSync { k: 1 }, 1), &[(Kind::BetterMode, "mode quorum`")]),
    (5, |f| _ = in_zones(f, "abc+ca", Mode::Quorum, 1), &[]),
    (4, |f| _ = in_zones(f, "aaa+b", Mode::Quorum, 1), &[]),
    (5, |f| _ = in_zones(f, "aba+cc", Mode::Quorum, 1), &[(Kind::VoteMisplaced, "After `mainstay cluster replace 3 --with 4`, the cluster")]),
    (7, |f| _ = in_zones(f, "aaaaC+bb", Mode::Sync, 2), &[(Kind::VoteMisplaced, "4 --with 6` and `mainstay cluster replace 3 --with 7`")]),
    (6, |f| _ = in_zones(f, "aabaC+b", Mode::Sync, 3), &[(Kind::VoteMisplaced, "4 --with 6`, each commit would need two zones")]),
    (6, |f| _ = in_zones(f, "aabbC+a", Mode::Sync, 3), &[]),
    (5, |f| in_zones(f, "aabbC", Mode::Quorum, 1).members[3].caught_up = false, &[]),
    (5, |f| in_zones(f, "aabbC", Mode::Quorum, 1).degrade_after_ms = Some(30_000), &[(Kind::BetterMode, "a stall of more than 30s")]),
    (4, |f| in_zones(f, "aba+c", Mode::Sync, 1).members[3].caught_up = false, &[]),
    (2, |f| primary(f).is_degraded = true, &[(Kind::Degraded, "fewer copies")]),
    (2, |f| (node(f, 2).transfer, primary(f).replicas[0].is_connected) = (Some(transfer(1 << 30, 4 << 30)), false), &[(Kind::NodeLost, "fetching all data, and has 1.00 GiB of 4.00 GiB")]),
    (2, |f| primary(f).replicas[0].is_connected = false, &[(Kind::NodeLost, "node 2 is not connected")]),
    (2, |f| (f.endpoints[1].1, primary(f).replicas[0].is_connected) = (Err("refused".into()), false), &[(Kind::NodeLost, "n2 does not answer: refused")]),
    (2, |f| _ = f.endpoints.remove(0), &[(Kind::NoPrimary, "no primary")]),
    (2, |f| node(f, 2).identity.as_mut().unwrap().cluster = "d".into(), &[(Kind::TwoClusters, "n2 to d")]),
    (1, |f| node(f, 1).other_cluster = Some("a rival".into()), &[(Kind::TwoClusters, "a rival")]),
    (1, |f| { has_rival(f, ProblemKind::CertificateExpired, "expired"); has_problem(f, 1, ProblemKind::OtherCluster, "a rival") }, &[(Kind::NodeInTrouble, "a rival")]),
    (1, |f| has_rival(f, ProblemKind::DiskFull, "full"), &[(Kind::NodeInTrouble, "full"), (Kind::TwoClusters, "a rival")]),

    // The cluster is as safe as its operator believes.
    (1, |f| primary(f).awaited_mode = Some("sync --min-in-sync 2".into()), &[(Kind::ModeLowered, "lowered mode sync --min-in-sync 2")]),
    (3, |f| (primary(f).awaited_mode, primary(f).awaits_restored_mode) = (Some("sync".into()), true), &[(Kind::ModeLowered, "returns to mode sync")]),
    (1, |f| (primary(f).awaited_mode, primary(f).awaits_restored_mode) = (Some("sync".into()), true), &[(Kind::SettingAwaited, "returns to mode sync")]),
    (3, |f| primary(f).awaited_zones = vec!["a".into(), "b".into()], &[(Kind::SettingAwaited, "prefer a and b")]),
    (2, |f| node(f, 2).differing_settings = vec!["replication.min_in_sync=2".into()], &[(Kind::ModeDiffers, "node 2 was started with replication.min_in_sync=2")]),
    (1, |f| _ = link_with_tls(f), &[(Kind::LinkUnprotected, "link us: that cluster does not use TLS")]),
    (1, |f| link_with_tls(f).insecure = true, &[]),
    (1, |f| link_with_tls(f).uses_tls = true, &[]),
    (1, |f| link(f).uses_tls = true, &[]),

    // Applications can work.
    (1, |f| node(f, 1).hook_waits = true, &[(Kind::HookWaits, "cluster promote --accept-loss")]),
    (1, |f| primary(f).suspended_users = ReportedValue::Known(2), &[(Kind::UsersSuspended, "2 users are suspended")]),
    (2, |f| node(f, 2).lacks_address = true, &[(Kind::AddressUnknown, "node 2 listens on all addresses")]),
    (2, |f| primary(f).members[1].addr = "0.0.0.0:7400".into(), &[(Kind::AddressUnknown, "--advertise")]),
    (2, |f| primary(f).members[0].peer_addr = "[::]:7401".into(), &[(Kind::AddressUnknown, "node 1 listens")]),
    (1, |f| primary(f).members[0].addr = "0.0.0.0:7400".into(), &[]),
    (2, |f| node(f, 2).checks_users = Some(false), &[(Kind::AccessDiffers, "open to everybody")]),
    (2, |f| node(f, 2).default_roles = Some("a".into()), &[(Kind::AccessDiffers, "node 1 has none, node 2 has a;")]),
    (2, |f| primary(f).clocks = Some(v1::ClockDifference { difference_ms: 1000, ahead: 2, behind: 1 }), &[]),
    (2, |f| primary(f).clocks = Some(v1::ClockDifference { difference_ms: 90_000, ahead: 2, behind: 1 }), &[(Kind::ClocksDiffer, "node 2 is 90.0 s ahead")]),
    (1, |f| primary(f).time = Some(v1::ClusterTime { offset_ms: -5001, slowed: false }), &[(Kind::TimeDiffers, "correct-time")]),

    // No node knows of damage.
    (2, |f| node(f, 2).damaged_files = 1, &[(Kind::DataDamaged, "node 2")]),
    (2, |f| { node(f, 2).damaged_files = 1; has_problem(f, 2, ProblemKind::Damage, "table 7") }, &[(Kind::DataDamaged, "table 7")]),
    (1, |f| node(f, 1).remote = Some(remote()), &[(Kind::DataRemote, "2 tables")]),
    (1, |f| (node(f, 1).remote, node(f, 1).transfer) = (Some(remote()), Some(transfer(1, 9))), &[(Kind::DataRemote, "from the primary instead")]),
    (3, |f| archive(f).unused_points = vec!["instant-1".into()], &[(Kind::UnusedRestorePoint, "backup unpin instant-1")]),
    (3, |f| (archive(f).unused_points, primary(f).members[1].has_remote_tables) = (vec!["instant-1".into()], true), &[]),

    // What is claimed about a repository is true.
    (1, |f| _ = standby(f), &[]),
    (1, |f| standby(f).silent_ms = Some(61_001), &[(Kind::ArchiveEnded, "nothing has been archived in s3://r")]),
    (1, |f| standby(f).lag_ms = None, &[(Kind::StandbyBehind, "not caught up")]),
    (1, |f| standby(f).lag_ms = Some(60_001), &[(Kind::StandbyBehind, "behind the archive")]),
    (1, |f| { let s = standby(f); s.error = Some("new".into()); s.is_superseded = true; }, &[(Kind::StandbyBehind, "follow-successor --node")]),
    (1, |f| standby(f).error = Some("denied".into()), &[(Kind::StandbyBehind, "denied")]),
    (1, |f| archive(f).repository.is_on_own_disk = true, &[(Kind::SameDisk, "archive is on the same disk")]),
    (1, |f| copy(f).is_on_own_disk = true, &[(Kind::SameDisk, "copy is on the same disk")]),
    (1, |f| archive(f).base = NewestBaseBackup::None, &[(Kind::NothingToRestore, "no base backup")]),
    (1, |f| archive(f).repository.is_gone = true, &[(Kind::NothingToRestore, "disappeared")]),
    (1, |f| archive(f).repository.error = Some("denied".into()), &[(Kind::ArchiveBehind, "denied")]),
    (1, |f| (archive(f).is_diverged, archive(f).repository.error) = (true, Some("rolled back".into())), &[(Kind::ArchiveDiverged, "rolled back")]),
    (1, |f| archive(f).repository.damage = Some(RepositoryDamage { what: "gone".into(), restorable: None }), &[(Kind::RepositoryDamaged, "archive: gone")]),
    (1, |f| archive(f).repository.audit_error = Some("slow".into()), &[(Kind::RepositoryDamaged, "cannot check")]),
    (1, |f| archive(f).repository.test = failed_test(), &[(Kind::TestRestoreFailed, "archive: the last test")]),
    (1, |f| archive(f).repository.lag_ms = Some(60_001), &[(Kind::ArchiveBehind, "behind")]),
    (1, |f| backlog(f, 512, LogBound::Disk), &[]),
    (1, |f| backlog(f, 513, LogBound::Disk), &[(Kind::ArchiveBehind, "the disk leaves room for 511 B more; then the archive gets a gap")]),
    (1, |f| backlog(f, 513, LogBound::Setting), &[(Kind::ArchiveBehind, "to the repository, or remove that setting and restart")]),
    (1, |f| backlog(f, 513, LogBound::OpenFiles), &[(Kind::ArchiveBehind, "the limit of open files leaves room for 511 B more")]),
    (1, |f| backlog(f, 513, LogBound::Unspecified), &[(Kind::ArchiveBehind, "the primary leaves room for 511 B more")]),
    (3, |f| oldest_log(f, [(1, false), (1, false), (9000, true)]), &[(Kind::ArchiveBehind, "node 3 had no room for all log")]),
    (3, |f| oldest_log(f, [(1, false), (1, false), (1, true)]), &[]),
    (3, |f| oldest_log(f, [(9000, true), (5, false), (1, false)]), &[(Kind::ArchiveBehind, "`mainstay cluster switchover --to 3`")]),
    (3, |f| oldest_log(f, [(9000, true), (8000, true), (9000, false)]), &[]),
    (1, |f| backlog(f, 1024, LogBound::Exceeded), &[(Kind::ArchiveBehind, "had no room for all log")]),
    (1, |f| (archive(f).needed_log_bytes, archive(f).needed_log_bytes_max) = (1 << 40, None), &[]),
    (1, |f| { backlog(f, 24, LogBound::Disk); archive(f).repository.error = Some("denied".into()); },
        &[(Kind::ArchiveBehind, "denied"), (Kind::ArchiveBehind, "the disk leaves room for 1000 B more")]),
    (1, |f| archive(f).rpo_ms = Some(1700), &[]),
    (1, |f| archive(f).rpo_ms = Some(1600), &[(Kind::RpoAtRisk, "850 ms behind; the objective recovery.rpo allows 1.6 s")]),
    (1, |f| (archive(f).predicted_restore_ms, archive(f).rto_ms) = (Some(450_000), Some(600_000)), &[]),
    (1, |f| (archive(f).predicted_restore_ms, archive(f).rto_ms) = (Some(480_000), Some(600_000)), &[(Kind::RtoAtRisk, "about 8 min")]),
    (1, |f| archive(f).left_behind = vec!["a command".into()], &[(Kind::WritesLeftBehind, "a command")]),
    (1, |f| archive(f).failing = vec!["cannot delete".into()], &[(Kind::UpkeepFailing, "cannot delete")]),
    (1, |f| archive(f).unapplied = vec!["backup.keep".into()], &[(Kind::RetentionUnapplied, "backup.keep")]),
    (2, |f| node(f, 2).backup_warnings = vec!["on NFS".into()], &[(Kind::BackupProblem, "node 2: on NFS")]),
    (2, |f| primary(f).archive = None, &[(Kind::BackupProblem, "the primary has none")]),
    (1, |f| _ = copy(f), &[]),
    (1, |f| copy(f).lag_ms = None, &[(Kind::CopyBehind, "nothing is known")]),
    (1, |f| copy(f).lag_ms = Some(900_001), &[(Kind::CopyBehind, "15 min behind")]),
    (1, |f| copy(f).test = failed_test(), &[(Kind::TestRestoreFailed, "copy: the last test")]),
    (1, |f| _ = link(f), &[]),
    (1, |f| link(f).state = "down".into(), &[(Kind::LinkDown, "link us: down for 0 ms: it is connecting")]),
    (1, |f| link(f).is_read = false, &[(Kind::LinkDown, "does not read")]),
    (1, |f| link(f).rpo_ms = Some(60_001), &[(Kind::LinkBehind, "link.rpo allows 60.0 s")]),
    (1, |f| link(f).behind_ms = None, &[(Kind::LinkBehind, "has not caught up")]),
    (1, |f| link(f).is_partly_applied = true, &[(Kind::LinkBehind, "can be refused")]),
    (1, |f| link(f).clock_difference_ms = Some(9000), &[(Kind::LinkClocksDiffer, "9.0 s ahead")]),
    (1, |f| primary(f).links = Some(LinkFacts { state: Some(v1::ListLinksResponse { missing: vec![Default::default()], ..Default::default() }), rpo_ms: 1 }), &[(Kind::LinkDown, "missing")]),

    // Unknown is not zero.
    (1, |f| archive(f).exposure = ReportedValue::Unknown, &[(Kind::Unknown, "its lag is unknown")]),
    (1, |f| archive(f).repository.end_lsn = None, &[(Kind::Unknown, "no archived data is known")]),
    (1, |f| archive(f).base = NewestBaseBackup::Unknown, &[(Kind::Unknown, "no archived data is known")]),
    (1, |f| primary(f).suspended_users = ReportedValue::Unknown, &[(Kind::Unknown, "whether users are suspended")]),
    (2, |f| behind(f, None, 0), &[(Kind::Unknown, "how far node 2 is behind")]),
    (1, |f| primary(f).links = Some(LinkFacts { state: None, rpo_ms: 1 }), &[(Kind::Unknown, "links")]),
    (3, |f| primary(f).mode = None, &[(Kind::Unknown, "how many failures")]),
    (1, |f| standby(f).silent_ms = None, &[(Kind::Unknown, "still grows")]),

    // Releases.
    (3, |f| node(f, 2).version = "0.7.0".into(), &[(Kind::ReleaseTooOld, "node 2 reports version 0.7.0, which is too old")]),
    (1, |f| node(f, 1).version = "0.1.0".into(), &[(Kind::ReleaseTooOld, "stop all nodes that are older than")]),
    (3, |f| node(f, 2).version = String::new(), &[(Kind::ReleaseTooOld, "node 2")]),
    (3, |f| node(f, 2).version = "0.100.0-rc.1".into(), &[]),
    (1, |f| standby(f).silent_max_ms = None, &[(Kind::OlderRelease, "idle cluster")]),
];

#[test]
fn facts_cause_their_findings_and_no_others() {
    for (row, (nodes, change, expected)) in TABLE.iter().enumerate() {
        let mut facts = cluster(*nodes);
        change(&mut facts);
        let found = judge(&facts);
        let fits = |(f, (kind, part)): (&Finding, &(Kind, &str))| f.kind == *kind && f.text.contains(part);
        let is_right = found.len() == expected.len() && found.iter().zip(*expected).all(fits);
        assert!(is_right, "row {row}: expected {expected:?}, found {found:#?}");
    }
}

#[test]
fn each_kind_has_a_row_and_its_runbook_exists() {
    for kind in Kind::ALL {
        assert!(TABLE.iter().flat_map(|row| row.2).any(|(k, _)| k == kind), "{kind:?} has no row");
        let page = |name| format!("{}/../../docs/runbooks/{name}.md", env!("CARGO_MANIFEST_DIR"));
        assert!(kind.runbook().is_none_or(|name| std::path::Path::new(&page(name)).exists()), "{kind:?}");
    }
}

#[test]
fn only_the_newest_primary_speaks_for_the_cluster() {
    let mut facts = cluster(3);
    let mut fenced = primary(&mut facts).clone();
    fenced.is_degraded = true;
    let old = node(&mut facts, 3);
    old.role = Role::Primary(Box::new(fenced));
    old.epoch = 1;
    assert_eq!(judge(&facts), []);
    assert_eq!(judge_node(node(&mut facts, 3))[0].kind, Kind::Degraded);
}

#[test]
fn what_an_answer_lacks_or_marks_as_unknown_is_a_warning() {
    let levels = |change: fn(&mut StatusResponse)| {
        let mut all = answers(1);
        change(all[0].1.as_mut().unwrap());
        judge(&ClusterFacts::new(&all, 0)).iter().map(|f| f.kind.level()).collect::<Vec<_>>()
    };
    assert_eq!(levels(|s| s.archive.as_mut().unwrap().exposure = None), [Level::Warning]);
    assert_eq!(levels(|s| s.users = Some(v1::UsersStatus { suspended: None })), [Level::Warning]);
    assert_eq!(levels(|s| s.users = None), [Level::Warning]);
    assert_eq!(levels(|s| (s.users, s.checks_users) = (None, Some(false))), []);
}
