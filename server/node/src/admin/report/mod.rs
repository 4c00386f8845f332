//! Collects this node's answer to `mainstay status`. [`mainstay_status`] judges it.
//!
//! It never asks other nodes, so `status` also works when they are down. It never waits long for the disk.

pub(super) mod bounded_loss;
mod needed_log;
mod own_settings;
mod problems;
mod repository;
mod survival;
mod zones;

pub(super) use own_settings::SafetySettings;

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::ArchiveStatus;
use mainstay_backup::restore::remote::RemainingFetch;
use mainstay_backup::upload::archive::ArchiverState;
use mainstay_engine::limits::records_between;
use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Lsn, TimelineId};
use mainstay_proto::typed::{ReplicaState, Role};
use mainstay_proto::v1;
use mainstay_replication::configuration::NEWEST_FORMAT;
use mainstay_replication::core::SPARE_AFTER;
use mainstay_replication::driver::{ClockDifference, ClusterView, Driver, PeerProgress, RoleName, SlowPhase};
use mainstay_replication::rule::{CommitRule, Member};
use mainstay_tasks::spawn_blocking;
use tokio::sync::Semaphore;

use super::Node;
use crate::archive::test_restore::TestRestoreResult;
use crate::archive::{Archive, BaseBackupState, RepositoryStatus};

const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Reads from the disk with a timeout, and only once at a time. So a disk that hangs does not delay `status`, and
/// blocks only one thread. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct DiskQuery(Arc<Semaphore>);

impl Default for DiskQuery {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(1)))
    }
}

impl DiskQuery {
    /// Returns the result of `query`, or `None` after the timeout.
    pub(super) async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce() -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let result = async {
            let permit = Arc::clone(&self.0).acquire_owned().await.ok()?;
            let running = spawn_blocking(move || {
                let _permit = permit;
                query()
            });
            running.await.ok().flatten()
        };
        tokio::time::timeout(QUERY_TIMEOUT, result).await.ok().flatten()
    }
}

pub(super) async fn report(node: &Node) -> v1::StatusResponse {
    // Both can wait for a mount that hangs.
    let (state, backup_warnings) = tokio::join!(state(node), repository::warnings(node));
    v1::StatusResponse { backup_warnings, ..state }
}

async fn state(node: &Node) -> v1::StatusResponse {
    let Node { driver, archive, disk_query, .. } = node;
    let role = driver.role().borrow().clone();
    let cluster = driver.cluster();
    let rule = cluster.configuration.as_ref().map(|c| &c.rule);
    let leads = role.role == RoleName::Primary;
    let mut out = v1::StatusResponse {
        has_live_primary: cluster.has_live_primary,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        node_id: driver.me().0,
        role: role.role.as_str().to_owned(),
        epoch: role.epoch.0,
        primary_id: role.primary.map_or(0, |p| p.0),
        primary_addr: role.primary_client_addr.unwrap_or_default(),
        mode: rule.map(|r| r.mode.to_string()).unwrap_or_default(),
        degraded: leads && cluster.is_degraded,
        members: rule.map(|r| members(r, leads.then_some(&cluster))).unwrap_or_default(),
        spare_after_ms: rule.map_or(0, spare_after_ms),
        starts: driver.starts(),
        transfer: transfer(driver),
        sync_time_us: u64::try_from(driver.sync_time().as_micros()).ok(),
        format: cluster.configuration.as_ref().map_or(0, |c| c.format),
        newest_format: NEWEST_FORMAT,
        clocks: driver.clock_difference().map(clocks),
        time: super::time::status(driver),
        min_in_sync: rule.map_or(0, |r| r.min_in_sync.into()),
        backup_problem: archive.problem().filter(|_| !leads).unwrap_or_default(),
        ..Default::default()
    };
    zones::add(&cluster, leads, &mut out);
    let archived = archive.status();
    let mut lag_ms = Some(0);
    if let Some(store) = driver.store() {
        set_position(store, &mut out);
        let early = Some(node.service.acks.last(store)).filter(|lsn| leads && *lsn > store.committed().get());
        out.acknowledged_lsn = early.unwrap_or_default().max(driver.acknowledged().get()).0;
        out.archived_lsn = archive.sessions.archived().get().0;
        if let Some(RepositoryStatus { archiver, .. }) = archived.as_ref().filter(|_| leads) {
            lag_ms = archive_lag_ms(store, archive.sessions.archived().get(), archiver, disk_query).await;
        }
        out.storage = Some(storage(store));
    }
    if let Some(rule) = rule.filter(|_| leads) {
        add_peers(driver, rule, &mut out);
        survival::add(driver, archived.as_ref().map(|status| &status.archiver), &mut out);
        add_lags(driver, disk_query, &mut out.peers).await;
    }
    if let Some(RepositoryStatus { url, archiver }) = archived {
        out.archive = Some(of_archive(node, leads, url, archiver, lag_ms).await);
    }
    set_origin(archive, &mut out);
    let store = driver.store().map(Arc::as_ref);
    let damaged = store.map(Store::damage).unwrap_or_default();
    out.damaged_files = damaged.len() as u64;
    problems::find(role.trouble.as_ref(), &out.other_cluster, store, &damaged).write_to(&mut out);
    out.hook_waits = archive.ownership.hook_waits_for_repository(driver);
    out
}

/// Whether the repository is known to have no base backup that a restore could use. A new timeline can usually use one of its parent,
/// but finds that out only from a repository that answers.
fn lacks_base(archive: &Archive, store: &Store, archiver: &ArchiveStatus) -> bool {
    let has_parent = || store.tree().timeline().is_some_and(|start| start.parent != TimelineId(0));
    matches!(archive.sessions.bases(), BaseBackupState::None) && !(archiver.last_error.is_some() && has_parent())
}

/// Returns the part of the archive's status that does not need the log.
fn archive_status(archive: &Archive, s: ArchiveStatus) -> v1::ArchiveStatus {
    v1::ArchiveStatus {
        diverged: archive.ownership.is_ahead_of_log(),
        archived_lsn: archive.sessions.archived().get().0,
        last_error: s.last_error.unwrap_or_default(),
        base_ts_us: archive.sessions.bases().ts().0,
        gone: s.state == ArchiverState::NoRepository,
        test_restore: archive.sessions.test_results().map(test_restore),
        rpo_ms: archive.settings.objectives().rpo_ms,
        rto_ms: archive.settings.objectives().rto_ms,
        oldest_restorable_us: archive.sessions.oldest_moment().map_or(0, |ts| ts.0),
        archived_ts_us: s.archived_ts.0,
        address: archive.settings.repository().map(|r| r.address().to_owned()).unwrap_or_default(),
        ..Default::default()
    }
}

fn add_peers(driver: &Driver, rule: &CommitRule, out: &mut v1::StatusResponse) {
    let known = driver.peers();
    let is_replica = |m: &Member| m.node != driver.me() && m.part.has_data();
    let row = |m: &Member| peer(m, known.get(&m.node), out.appended_lsn);
    out.peers = rule.members.iter().filter(|m| is_replica(m)).map(row).collect();
}

/// Adds to each replica the age of the oldest record that it lacks.
async fn add_lags(driver: &Driver, disk_query: &DiskQuery, peers: &mut [v1::PeerStatus]) {
    let Some(store) = driver.store() else { return };
    // A replica that has not answered this primary may have any part of the log.
    let mut behind: Vec<_> = peers.iter_mut().filter(|p| p.lag_records > 0 && p.durable_lsn > 0).collect();
    let lasts: Vec<_> = behind.iter().map(|p| Lsn(p.durable_lsn)).collect();
    if lasts.is_empty() {
        return;
    }
    let log = Arc::clone(store);
    let times = disk_query.query(move || Some(lasts.iter().map(|last| time_after(&log, *last)).collect::<Vec<_>>()));
    for (peer, ts) in behind.iter_mut().zip(times.await.unwrap_or_default()) {
        (peer.lag_ms, peer.lag_unknown) = ts.map_or((0, true), |ts| (age_ms(store, ts), false));
    }
}

/// Returns the commit timestamp of the record after `last`, if the log has it. May read from the disk.
fn time_after(store: &Store, last: Lsn) -> Option<CommitTs> {
    let chunk = store.log().reader(last.next()).ok()?.next(Lsn::MAX, 1).ok()??;
    Some(chunk.records().next()?.ok()?.position().ts)
}

fn age_ms(store: &Store, ts: CommitTs) -> u64 {
    u64::try_from(store.time_since(ts).as_millis()).unwrap_or(u64::MAX)
}

fn clocks(c: ClockDifference) -> v1::ClockDifference {
    let difference_ms = u64::try_from(c.difference.as_millis()).unwrap_or(u64::MAX);
    v1::ClockDifference { difference_ms, ahead: c.ahead.0, behind: c.behind.0 }
}

/// Says where the data of this node comes from, and whether another cluster continues it.
fn set_origin(archive: &Archive, out: &mut v1::StatusResponse) {
    out.other_cluster = archive.ownership.other_cluster();
    out.remote_data = archive.remaining().map(remote_data);
    out.standby = archive.standby().map(|standby| standby.status());
    if out.standby.is_some() {
        out.role = Role::Standby.to_string();
    }
}

fn transfer(driver: &Driver) -> Option<v1::TransferProgress> {
    let SlowPhase::Transfer { done, total } = driver.slow_phase()? else { return None };
    Some(v1::TransferProgress { done_bytes: done, total_bytes: total })
}

fn remote_data(r: RemainingFetch) -> v1::RemoteData {
    v1::RemoteData {
        repository: r.repository,
        tables: r.tables,
        bytes: r.bytes,
        left_ms: r.time.map_or(0, |t| u64::try_from(t.as_millis()).unwrap_or(u64::MAX)),
        last_error: r.error.unwrap_or_default(),
    }
}

fn test_restore(t: TestRestoreResult) -> v1::TestRestore {
    v1::TestRestore { ended_us: t.at_us, took_ms: t.ms, percent: t.percent, error: t.error }
}

fn set_position(store: &Store, out: &mut v1::StatusResponse) {
    let identity = store.identity();
    let last = store.log().last();
    out.cluster_id = identity.cluster.to_string();
    out.timeline = identity.timeline.to_string();
    out.appended_lsn = last.lsn.0;
    out.last_epoch = last.epoch.0;
    out.commit_ts_us = last.ts.0;
    out.durable_lsn = store.durable().get().0;
    out.commit_lsn = store.committed().get().0;
    out.applied_lsn = store.applied().get().0;
    out.dropped_history_lsn = Some(store.dropped_history().0);
}

fn storage(store: &Store) -> v1::StorageStatus {
    let tree = store.tree().stats();
    v1::StorageStatus {
        log_bytes: store.log().disk_usage().bytes,
        table_bytes: tree.table_bytes(),
        tables: tree.tables(),
        memtable_bytes: tree.memtable_bytes,
        oldest_log_lsn: store.log().oldest().0,
        history_floor_lsn: store.tree().history_floor().0,
        needed_memory_limit: store.tree().needed_memory_limit().unwrap_or(0),
    }
}

/// Returns the age of the oldest committed record that is not archived, or of an earlier one if the log has released that record.
/// Returns `None` while the archiver is still looking for the end of the archive, and if the disk does not answer.
async fn archive_lag_ms(
    store: &Arc<Store>,
    archived: Lsn,
    archiver: &ArchiveStatus,
    disk_query: &DiskQuery,
) -> Option<u64> {
    let oldest = store.log().oldest();
    let ts = match archiver.oldest_unarchived_ts {
        Some(ts) => ts,
        None if archived >= store.committed().get() => return Some(0),
        None if archived == Lsn::ZERO && archiver.last_error.is_none() => return None,
        // The last archived record is older.
        None if archived.next() < oldest && archiver.archived_ts > CommitTs(0) => archiver.archived_ts,
        None => {
            let store = Arc::clone(store);
            disk_query.query(move || time_after(&store, archived.max(oldest.prev()))).await?
        }
    };
    Some(age_ms(store, ts))
}

/// Returns the part of the status about the archive in `repository`. `lag_ms` is `None` if it could not be measured.
async fn of_archive(
    node: &Node,
    leads: bool,
    repository: String,
    archiver: ArchiveStatus,
    lag_ms: Option<u64>,
) -> v1::ArchiveStatus {
    let Node { driver, archive, .. } = node;
    let mut status = v1::ArchiveStatus {
        repository,
        lag_ms: lag_ms.unwrap_or(0),
        lag_unknown: lag_ms.is_none(),
        ..archive_status(archive, archiver.clone())
    };
    match driver.store() {
        Some(store) if leads => {
            status.no_base = lacks_base(archive, store, &archiver);
            needed_log::add_of_primary(archive, store, &archiver, &mut status);
            repository::add(node, store, &mut status).await;
        }
        Some(store) => needed_log::add_of_replica(archive, store, &mut status),
        None => {}
    }
    status
}

fn spare_after_ms(rule: &CommitRule) -> u64 {
    u64::try_from(rule.policy.spare_after.unwrap_or(SPARE_AFTER).as_millis()).unwrap_or(u64::MAX)
}

fn members(rule: &CommitRule, of_primary: Option<&ClusterView>) -> Vec<v1::Member> {
    let member = |m: &Member| v1::Member {
        node_id: m.node.0,
        part: m.part.as_str().to_owned(),
        client_addr: m.client_addr.clone(),
        peer_addr: m.addr.clone(),
        zone: m.zone.clone(),
        round_trip_us: None,
        is_primary: m.disk == rule.primary,
        caught_up: of_primary.map(|view| view.caught_up.contains(&m.node)),
        has_remote_tables: of_primary.is_some_and(|view| view.with_remote_tables.contains(&m.node)),
        in_sync: m.in_sync,
    };
    rule.members.iter().map(member).collect()
}

fn peer(m: &Member, known: Option<&PeerProgress>, head: u64) -> v1::PeerStatus {
    let p = known.cloned().unwrap_or_default();
    let lag_records = records_between(p.durable.0, head);
    let state = match (p.connected, lag_records > 10_000) {
        (false, _) => ReplicaState::Disconnected,
        (true, true) => ReplicaState::CatchingUp,
        (true, false) => ReplicaState::Streaming,
    };
    v1::PeerStatus {
        node_id: m.node.0,
        addr: m.client_addr.clone(),
        connected: p.connected,
        durable_lsn: p.durable.0,
        lag_records,
        lag_ms: 0,
        lag_unknown: lag_records > 0,
        state: state.to_string(),
        copies_again: p.needs_another_transfer,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_disk_that_hangs_blocks_one_thread_but_not_status() {
        let disk_query = DiskQuery::default();
        assert_eq!(disk_query.query(|| Some(7)).await, Some(7));
        let (release, hanging) = std::sync::mpsc::channel::<()>();
        let first = disk_query.query(move || hanging.recv().ok().map(|()| 8));
        assert_eq!(tokio::time::timeout(Duration::from_secs(10), first).await.expect("status hangs"), None);
        // A second query does not start while the first one hangs.
        assert_eq!(disk_query.query(|| -> Option<u8> { panic!("the second query started") }).await, None);
        release.send(()).unwrap();
        assert_eq!(disk_query.query(|| Some(9)).await, Some(9));
    }
}
