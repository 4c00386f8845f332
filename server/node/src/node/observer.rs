//! Compares the status of this node with the one before, and emits an event for each change that an operator cares
//! about.
//!
//! A problem is reported once when it has lasted for a moment, and once when it is over. So a node that comes and goes
//! within a second causes no events.

mod links;

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_proto::typed::Role;
use mainstay_proto::v1::{PeerStatus, StatusResponse};
use mainstay_status::facts::{self, PrimaryFacts};
use mainstay_status::max_lag::max_lag_of;
use mainstay_status::{self as status, judge_node, spares};
use tokio_util::sync::CancellationToken;

use crate::admin::Node;
use crate::events::{EventDetails, Kind};
use crate::metrics::DiskUsage;

/// Time between two comparisons.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a problem of a node or a missing primary is reported. An election usually takes less.
const MISSING_AFTER: Duration = Duration::from_secs(3);
/// Time without progress after which the archive counts as stuck.
const ARCHIVE_STUCK_AFTER: Duration = Duration::from_secs(30);
/// Time after which an objective at risk is reported. A single slow upload is no event.
const OBJECTIVE_PATIENCE: Duration = Duration::from_secs(2);
/// The findings of a primary that are events.
const FINDINGS: [ReportedFinding; 5] = [
    ReportedFinding {
        finding: status::Kind::WritesBlocked,
        patience: MISSING_AFTER,
        began: Kind::WritesBlocked,
        ended: Kind::WritesResumed,
        ended_text: "the primary commits writes again",
    },
    ReportedFinding {
        finding: status::Kind::ClocksDiffer,
        patience: MISSING_AFTER,
        began: Kind::ClocksDiffer,
        ended: Kind::ClocksAgree,
        ended_text: "the clocks of the nodes agree again",
    },
    ReportedFinding {
        finding: status::Kind::TimeDiffers,
        patience: MISSING_AFTER,
        began: Kind::TimeDiffers,
        ended: Kind::TimeAgrees,
        ended_text: "the time of the cluster agrees with its machines again",
    },
    ReportedFinding {
        finding: status::Kind::RpoAtRisk,
        patience: OBJECTIVE_PATIENCE,
        began: Kind::RpoAtRisk,
        ended: Kind::RpoMet,
        ended_text: "the RPO is no longer at risk",
    },
    ReportedFinding {
        finding: status::Kind::RtoAtRisk,
        patience: OBJECTIVE_PATIENCE,
        began: Kind::RtoAtRisk,
        ended: Kind::RtoMet,
        ended_text: "the RTO is no longer at risk",
    },
];
/// Used parts of the disk that are reported, in percent.
const DISK_STEPS: [u64; 3] = [80, 90, 95];

/// The events for one kind of finding.
struct ReportedFinding {
    finding: status::Kind,
    /// How long the finding must last before it is reported.
    patience: Duration,
    began: Kind,
    ended: Kind,
    ended_text: &'static str,
}

/// An event that a comparison has found.
#[derive(Debug, PartialEq, Eq)]
struct NewEvent {
    kind: Kind,
    text: String,
}

impl NewEvent {
    const fn new(kind: Kind, text: String) -> Self {
        Self { kind, text }
    }
}

/// What an [`Alarm`] has to report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Began,
    Ended,
}

/// A problem that may be reported.
#[derive(Debug, Default)]
struct Alarm {
    since: Option<Duration>,
    is_reported: bool,
}

impl Alarm {
    /// Reports once that the problem has lasted for `patience`, and once that a reported problem is over.
    fn update(&mut self, is_problem: bool, now: Duration, patience: Duration) -> Option<Change> {
        if !is_problem {
            self.since = None;
            return std::mem::take(&mut self.is_reported).then_some(Change::Ended);
        }
        let since = *self.since.get_or_insert(now);
        if self.is_reported || now.saturating_sub(since) < patience {
            return None;
        }
        self.is_reported = true;
        Some(Change::Began)
    }
}

/// The status at the last comparison, and an alarm for each kind of problem.
#[derive(Debug, Default)]
struct Observer {
    before: StatusResponse,
    no_primary: Alarm,
    trouble: Alarm,
    degraded: Alarm,
    refuses_writes: Alarm,
    archive: Alarm,
    other_cluster: Alarm,
    diverged: Alarm,
    backup_problem: Alarm,
    /// One alarm for each of the [`FINDINGS`].
    findings: [Alarm; FINDINGS.len()],
    missing: BTreeMap<u64, Alarm>,
    links: links::LinkAlarms,
    /// Number of [`DISK_STEPS`] that were reported.
    disk_steps: usize,
}

/// Emits an event for each relevant change of the node's status, until `end` is canceled.
pub(super) async fn observe(node: Node, end: CancellationToken) {
    let mut observer = Observer::default();
    let mut role = node.service.role();
    let mut refuses_since = None;
    let began = tokio::time::Instant::now();
    loop {
        tokio::select! {
            // A new role is reported at once.
            _ = role.changed() => {}
            () = mainstay_tasks::periodic::wait(INTERVAL) => {}
            () = end.cancelled() => return,
        }
        let status = node.report().await;
        let disk = node.storage_facts().await.map(|s| s.disk());
        let now = began.elapsed();
        let is_primary = status.role() == Role::Primary;
        let new_role =
            EventDetails { epoch: Some(status.epoch), primary: Some(status.primary_id), ..EventDetails::default() };
        for NewEvent { kind, text } in observer.compare(status, disk, now) {
            match (kind, refuses_since) {
                // Clients do not write to the other nodes.
                (Kind::WritesRefused, _) => refuses_since = is_primary.then_some(now),
                (Kind::WritesAccepted, Some(since)) => {
                    node.host.events.emit_after(kind, text, now.saturating_sub(since) + INTERVAL);
                    continue;
                }
                (Kind::RoleChanged, _) => {
                    node.host.events.emit_with(kind, text, new_role);
                    continue;
                }
                _ => {}
            }
            node.host.events.emit(kind, text);
        }
    }
}

type NewEvents = Vec<NewEvent>;

impl Observer {
    fn compare(&mut self, s: StatusResponse, disk: Option<DiskUsage>, now: Duration) -> NewEvents {
        let mut out = Vec::new();
        self.compare_role(&s, now, &mut out);
        match self.trouble.update(!s.problems.is_empty(), now, MISSING_AFTER) {
            Some(Change::Began) => out.push(NewEvent::new(Kind::Trouble, s.trouble.clone())),
            Some(Change::Ended) => {
                out.push(NewEvent::new(Kind::TroubleEnded, "the problem of this node is over".to_owned()))
            }
            None => {}
        }
        match self.other_cluster.update(!s.other_cluster.is_empty(), now, Duration::ZERO) {
            Some(Change::Began) => out.push(NewEvent::new(Kind::OtherCluster, s.other_cluster.clone())),
            Some(Change::Ended) => {
                out.push(NewEvent::new(Kind::OtherClusterEnded, "no other cluster continues this data".to_owned()))
            }
            None => {}
        }
        match self.backup_problem.update(!s.backup_problem.is_empty(), now, MISSING_AFTER) {
            Some(Change::Began) => out.push(NewEvent::new(
                Kind::BackupProblem,
                format!("backups depend on whether this node is the primary: {}", s.backup_problem),
            )),
            Some(Change::Ended) if s.role() == Role::Primary => {}
            Some(Change::Ended) => {
                out.push(NewEvent::new(Kind::BackupProblemEnded, "this node could continue the backups".to_owned()))
            }
            None => {}
        }
        self.links.compare(&s, now, &mut out);
        if let Some(disk) = disk {
            self.compare_disk(disk, now, &mut out);
        }
        if s.role() == Role::Primary {
            self.compare_findings(&s, now, &mut out);
            self.compare_cluster(&s, now, &mut out);
        } else {
            // Only the primary reports the state of the cluster.
            self.degraded = Default::default();
            self.archive = Default::default();
            self.findings = Default::default();
            self.missing = Default::default();
            self.diverged = Default::default();
        }
        self.before = s;
        out
    }

    fn compare_role(&mut self, s: &StatusResponse, now: Duration, out: &mut NewEvents) {
        let is_settled = s.primary_id != 0 && s.role() != Role::Candidate;
        match self.no_primary.update(!is_settled && s.role() != Role::Standby, now, MISSING_AFTER) {
            Some(Change::Began) => {
                out.push(NewEvent::new(Kind::PrimaryLost, "no primary is known, so writes wait".to_owned()))
            }
            _ if !is_settled => {}
            _ if (&s.role, s.primary_id, s.epoch) == (&self.before.role, self.before.primary_id, self.before.epoch) => {
            }
            _ if s.role() == Role::Primary => {
                out.push(NewEvent::new(Kind::RoleChanged, format!("this node is the primary now (epoch {})", s.epoch)));
            }
            _ if s.role() == Role::Joining => {
                let text = format!("this node joins the cluster of node {} (epoch {})", s.primary_id, s.epoch);
                out.push(NewEvent::new(Kind::RoleChanged, text));
            }
            _ => {
                let text = format!("this node is a {} of node {} now (epoch {})", s.role, s.primary_id, s.epoch);
                out.push(NewEvent::new(Kind::RoleChanged, text));
            }
        }
        if !is_settled {
            // Report the next role even if it is the same as before.
            self.before.epoch = 0;
        }
    }

    fn compare_disk(&mut self, disk: DiskUsage, now: Duration, out: &mut NewEvents) {
        let used = disk.size.saturating_sub(disk.free).saturating_mul(100).checked_div(disk.size).unwrap_or(0);
        let steps = DISK_STEPS.iter().filter(|step| used >= **step).count();
        if steps > self.disk_steps {
            let free = mainstay_status::format::size::bytes(disk.free);
            out.push(NewEvent::new(
                Kind::DiskFilling,
                format!("the disk of the data directory is {used} % full; {free} are free"),
            ));
        }
        // Report a step again only after the usage was clearly below it.
        let rearmed = DISK_STEPS.iter().filter(|step| used + 2 >= **step).count();
        self.disk_steps = self.disk_steps.max(steps).min(rearmed);
        match self.refuses_writes.update(disk.refuses_writes, now, Duration::ZERO) {
            Some(Change::Began) => {
                let text = "this node rejects writes, because its disk is full; free some space, or delete keys and run \
                            `mainstay cluster drop-history`";
                out.push(NewEvent::new(Kind::WritesRefused, text.to_owned()));
            }
            Some(Change::Ended) => {
                out.push(NewEvent::new(Kind::WritesAccepted, "this node accepts writes again".to_owned()))
            }
            None => {}
        }
    }

    fn compare_findings(&mut self, s: &StatusResponse, now: Duration, out: &mut NewEvents) {
        let findings = judge_node(&facts::NodeFacts::new(s));
        let is_lag_unknown = s.archive.as_ref().is_some_and(|archive| archive.lag_unknown);
        for (alarm, ReportedFinding { finding: kind, patience, began, ended, ended_text }) in
            self.findings.iter_mut().zip(FINDINGS)
        {
            if kind == status::Kind::RpoAtRisk && is_lag_unknown {
                continue;
            }
            let found = findings.iter().find(|finding| finding.kind == kind);
            match alarm.update(found.is_some(), now, patience) {
                Some(Change::Began) => out.extend(found.map(|finding| NewEvent::new(began, finding.text.clone()))),
                Some(Change::Ended) => out.push(NewEvent::new(ended, ended_text.to_owned())),
                None => {}
            }
        }
    }

    fn compare_cluster(&mut self, s: &StatusResponse, now: Duration, out: &mut NewEvents) {
        for PeerStatus { node_id, connected, .. } in &s.peers {
            let missing = self.missing.entry(*node_id).or_default().update(!connected, now, MISSING_AFTER);
            match missing {
                Some(Change::Began) => {
                    out.push(NewEvent::new(Kind::NodeLost, format!("node {node_id} is not connected to the primary")))
                }
                Some(Change::Ended) => {
                    out.push(NewEvent::new(Kind::NodeReturned, format!("node {node_id} is connected again")))
                }
                None => {}
            }
        }
        self.missing.retain(|id, _| s.peers.iter().any(|p| p.node_id == *id));
        match self.degraded.update(s.degraded, now, Duration::ZERO) {
            Some(Change::Began) => {
                out.push(NewEvent::new(Kind::Degraded, "writes have fewer copies than intended".to_owned()))
            }
            Some(Change::Ended) => {
                out.push(NewEvent::new(Kind::DegradedEnded, "writes have all intended copies again".to_owned()))
            }
            None => {}
        }
        if let Some(archive) = &s.archive {
            if self.diverged.update(archive.diverged, now, Duration::ZERO) == Some(Change::Began) {
                out.push(NewEvent::new(Kind::ArchiveDiverged, archive.last_error.clone()));
            }
            let behind = Duration::from_millis(archive.lag_ms);
            let is_stuck = if archive.lag_unknown { self.archive.is_reported } else { behind >= ARCHIVE_STUCK_AFTER };
            match self.archive.update(is_stuck, now, Duration::ZERO) {
                Some(Change::Began) => {
                    let why = if archive.last_error.is_empty() { "the upload is slow" } else { &archive.last_error };
                    let text = format!("the archive is {} s behind: {why}", behind.as_secs());
                    out.push(NewEvent::new(Kind::ArchiveStuck, text));
                }
                Some(Change::Ended) => {
                    out.push(NewEvent::new(Kind::ArchiveRecovered, "the archive has caught up".to_owned()))
                }
                None => {}
            }
        }
        out.extend(
            spares::used(&PrimaryFacts::new(&self.before), &PrimaryFacts::new(s))
                .map(|text| NewEvent::new(Kind::SpareUsed, text)),
        );
        if self.before.role() == Role::Primary {
            out.extend(
                cluster_changes(&self.before, s).into_iter().map(|text| NewEvent::new(Kind::ClusterChanged, text)),
            );
        }
    }
}

/// Describes changes of the members and of the commit mode.
fn cluster_changes(before: &StatusResponse, now: &StatusResponse) -> Vec<String> {
    let mut out = Vec::new();
    let [old, new] = [before, now].map(|s| PrimaryFacts::new(s).mode_text());
    if old != new {
        out.push(format!("the commit mode changed from {old} to {new}"));
    }
    if before.times != now.times {
        out.push(format!("leases and timeouts changed from the set `{}` to `{}`", before.times, now.times));
    }
    if before.preferred_zones != now.preferred_zones {
        out.push(format!("the preferred zones changed to [{}]", now.preferred_zones.join(", ")));
    }
    let bound = |s: &StatusResponse| s.bounded_loss.and_then(|b| Some((max_lag_of(&b.max_lag?)?, b.automatic)));
    match bound(now) {
        same if same == bound(before) => {}
        Some((max_lag, true)) => out.push(format!("mode async now has --loss auto and --max-lag {max_lag}")),
        Some((max_lag, false)) => out.push(format!("mode async now has --loss never and --max-lag {max_lag}")),
        None => out.push("the cluster no longer has a --max-lag".to_owned()),
    }
    let part = |s: &StatusResponse, id| s.members.iter().find(|m| m.node_id == id).map(|m| m.part.clone());
    for member in &now.members {
        match part(before, member.node_id) {
            None => out.push(format!("node {} joined the cluster ({})", member.node_id, member.part)),
            Some(old) if old != member.part => out.push(format!("node {} is a {} now", member.node_id, member.part)),
            Some(_) => {}
        }
    }
    let gone = before.members.iter().filter(|m| part(now, m.node_id).is_none());
    out.extend(gone.map(|m| format!("node {} left the cluster", m.node_id)));
    out
}

#[cfg(test)]
mod tests {
    use mainstay_proto::v1::{ArchiveStatus, Member};

    use super::*;

    fn primary(connected: bool) -> StatusResponse {
        StatusResponse {
            role: "primary".into(),
            primary_id: 1,
            epoch: 3,
            mode: "quorum".into(),
            peers: vec![PeerStatus { node_id: 2, connected, ..PeerStatus::default() }],
            ..StatusResponse::default()
        }
    }

    fn kinds(events: &NewEvents) -> Vec<Kind> {
        events.iter().map(|event| event.kind).collect()
    }

    #[test]
    fn each_problem_is_reported_once_and_its_end_once() {
        let mut o = Observer::default();
        let at = Duration::from_secs;
        assert_eq!(kinds(&o.compare(primary(true), None, at(0))), [Kind::RoleChanged]);
        assert_eq!(kinds(&o.compare(primary(false), None, at(1))), []);
        assert_eq!(kinds(&o.compare(primary(true), None, at(2))), [], "a short absence is no event");
        assert_eq!(kinds(&o.compare(primary(false), None, at(3))), []);
        assert_eq!(kinds(&o.compare(primary(false), None, at(6))), [Kind::NodeLost]);
        assert_eq!(kinds(&o.compare(primary(false), None, at(7))), []);
        assert_eq!(kinds(&o.compare(primary(true), None, at(8))), [Kind::NodeReturned]);
        let archive = ArchiveStatus { lag_ms: 40_000, last_error: "denied".into(), ..ArchiveStatus::default() };
        let stuck = StatusResponse { archive: Some(archive), degraded: true, ..primary(true) };
        let events = o.compare(stuck.clone(), None, at(9));
        assert_eq!(kinds(&events), [Kind::Degraded, Kind::ArchiveStuck]);
        assert_eq!(events[1].text, "the archive is 40 s behind: denied");
        assert_eq!(kinds(&o.compare(stuck, None, at(10))), []);
        let member = Member { node_id: 4, part: "voter".into(), ..Member::default() };
        let grown = StatusResponse { members: vec![member], ..primary(true) };
        assert_eq!(kinds(&o.compare(grown, None, at(11))), [Kind::DegradedEnded, Kind::ClusterChanged]);
    }

    #[test]
    fn an_objective_at_risk_is_an_event() {
        let mut o = Observer::default();
        let at = Duration::from_secs;
        let with = |lag_ms, predicted_rto_ms| {
            let repository = "s3://r".to_owned();
            let rpo_ms = 10_000;
            let rto_ms = 60_000;
            let archive = ArchiveStatus { repository, lag_ms, predicted_rto_ms, rpo_ms, rto_ms, ..Default::default() };
            StatusResponse { archive: Some(archive), ..primary(true) }
        };
        assert_eq!(kinds(&o.compare(with(0, 0), None, at(0))), [Kind::RoleChanged]);
        assert_eq!(kinds(&o.compare(with(9_000, 0), None, at(1))), []);
        assert_eq!(kinds(&o.compare(with(9_000, 50_000), None, at(3))), [Kind::RpoAtRisk]);
        let events = o.compare(with(0, 50_000), None, at(5));
        assert_eq!(kinds(&events), [Kind::RpoMet, Kind::RtoAtRisk]);
        assert_eq!(events[0].text, "the RPO is no longer at risk");
        assert_eq!(
            o.compare(with(0, 1), None, at(6)),
            [NewEvent::new(Kind::RtoMet, "the RTO is no longer at risk".to_owned())]
        );
    }

    #[test]
    fn a_replica_reports_a_missing_primary_and_the_next_one() {
        let mut o = Observer::default();
        let at = Duration::from_secs;
        let follows = |primary_id, epoch| StatusResponse {
            role: "replica".into(),
            primary_id,
            epoch,
            ..StatusResponse::default()
        };
        assert_eq!(kinds(&o.compare(follows(1, 1), None, at(0))), [Kind::RoleChanged]);
        assert_eq!(kinds(&o.compare(follows(0, 1), None, at(1))), []);
        assert_eq!(kinds(&o.compare(follows(0, 1), None, at(5))), [Kind::PrimaryLost]);
        let events = o.compare(follows(1, 1), None, at(6));
        assert_eq!(
            events,
            [NewEvent::new(Kind::RoleChanged, "this node is a replica of node 1 now (epoch 1)".to_owned())]
        );
    }

    #[test]
    fn a_standby_misses_no_primary() {
        let mut o = Observer::default();
        let standby = StatusResponse { role: "standby".into(), ..StatusResponse::default() };
        for seconds in [0, 60] {
            assert_eq!(kinds(&o.compare(standby.clone(), None, Duration::from_secs(seconds))), []);
        }
    }

    #[test]
    fn a_disk_is_reported_at_each_step() {
        let mut o = Observer::default();
        let mut steps = Vec::new();
        for used in [10, 80, 81, 79, 80, 92, 96, 70, 80] {
            let disk = DiskUsage { free: 100 - used, size: 100, refuses_writes: false };
            let mut out = Vec::new();
            o.compare_disk(disk, Duration::ZERO, &mut out);
            steps.extend(out.iter().map(|_| used));
        }
        assert_eq!(steps, [80, 92, 96, 80]);
    }
}
