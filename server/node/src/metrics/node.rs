//! Metrics from the node's status: its role, the other nodes, and what a failure would lose.

use mainstay_proto::typed::{Mode, Role};
use mainstay_proto::v1::{ArchiveStatus, RepositoryCheck, StatusResponse};
use mainstay_status::facts::{ArchiveFacts, NodeFacts, PrimaryFacts, ReplicaFacts, RestorableWindow};
use mainstay_status::{Kind, PotentialLoss, judge_node, spares};

use super::samples::SampleWriter;

const ROLES: [&str; 6] = ["primary", "replica", "candidate", "joining", "witness", "standby"];

pub(super) fn add(m: &mut SampleWriter<'_>, s: &StatusResponse) {
    let is = |yes: bool| if yes { 1.0 } else { 0.0 };
    let label = |name, value: &str| vec![(name, value.to_owned())];
    m.gauges("build_info", "Version of this node; always 1", [(label("version", &s.version), 1.0)]);
    let roles = ROLES.iter().map(|r| (label("role", r), is(*r == s.role)));
    m.gauges("role", "1 for the current role of this node, 0 for the others", roles);
    m.gauge("epoch", "Epoch that this node leads or follows", s.epoch as f64);
    m.gauge("starts", "How often the node was started with this data directory", s.starts as f64);
    m.gauge("has_trouble", "1 if this node cannot do its part; `mainstay status` says why", is(!s.problems.is_empty()));
    let other = is(!s.other_cluster.is_empty());
    m.gauge("other_cluster", "1 if another cluster continues the same data; `mainstay status` says which", other);
    let help = "1 if backups would change or stop if this node became the primary; `mainstay status` says why";
    m.gauge("backup_problem", help, is(!s.backup_problem.is_empty()));
    m.gauge("damaged_files", "Tables and log files that are known to be damaged", s.damaged_files as f64);
    let remote = s.remote_data.as_ref().map_or(0, |r| r.bytes);
    m.gauge("remote_bytes", "Data that is still in the repository after an instant restore", remote as f64);
    if let Some(ms) = s.standby.as_ref().and_then(|s| s.lag_ms) {
        m.gauge("standby_lag_seconds", "Time since this standby had everything that was archived", seconds(ms));
    }
    m.gauge("cluster_members", "Members of the cluster, as far as this node knows", s.members.len() as f64);
    if !s.mode.is_empty() {
        m.gauges("commit_mode_info", "Commit mode of the cluster; always 1", [(label("mode", &s.mode), 1.0)]);
    }
    let help = "Mode sync: minimum number of copies of an acknowledged write";
    m.gauge("min_in_sync", help, (s.mode() == Mode::Sync).then(|| f64::from(s.min_in_sync)));
    let lsns = [
        ("appended", s.appended_lsn),
        ("durable", s.durable_lsn),
        ("committed", s.commit_lsn),
        ("applied", s.applied_lsn),
    ];
    let lsns =
        lsns.iter().filter(|_| s.role() != Role::Witness).map(|(stage, lsn)| (label("stage", stage), *lsn as f64));
    m.gauges("lsn", "Last record that reached each stage on this node", lsns);
    let node = NodeFacts::new(s);
    let findings = judge_node(&node);
    let of_kind = |kind: &Kind| {
        let labels = vec![("kind", kind.as_str().to_owned()), ("level", kind.level().as_str().to_owned())];
        let count = findings.iter().filter(|finding| finding.kind == *kind).count();
        (count > 0).then_some((labels, count as f64))
    };
    let help = "Findings of `mainstay status` that follow from the state of this node alone";
    m.gauges("findings", help, Kind::ALL.iter().filter_map(of_kind));
    if let Some(primary) = node.primary() {
        add_primary(m, s, primary);
        super::links::add(m, s);
    }
}

/// Adds what only a primary knows.
fn add_primary(m: &mut SampleWriter<'_>, s: &StatusResponse, p: &PrimaryFacts) {
    m.gauge(
        "tolerated_failures",
        "Number of nodes that can fail now without loss and without an operator",
        f64::from(s.tolerated_failures),
    );
    add_bound(m, s);
    m.gauge(
        "survives_zone_loss",
        "1 if any one zone can fail now without an operator, and without loss or within max_lag",
        p.survives_zone_loss().map(f64::from),
    );
    let measured = s.members.iter().filter_map(|member| Some((member.node_id, member.round_trip_us?)));
    m.gauges(
        "round_trip_seconds",
        "Shortest recent round trip from this primary to the node",
        measured.map(|(node, us)| (vec![("node", node.to_string())], us as f64 / 1e6)),
    );
    m.gauge(
        "degraded",
        "1 if writes have fewer copies than the commit mode intends",
        if s.degraded { 1.0 } else { 0.0 },
    );
    m.gauge("spares_ready", "Spares that have caught up, and can take a vote", spares::ready(p).len() as f64);
    let mut replicas = |name: &str, help: &str, value: fn(&ReplicaFacts) -> Option<f64>| {
        m.gauges(name, help, p.replicas.iter().filter_map(|r| Some((vec![("node", r.id.to_string())], value(r)?))));
    };
    replicas("replica_connected", "1 if the replica is connected to this primary", |r| Some(r.is_connected.into()));
    let help = "Records that the replica does not have on its disk yet";
    replicas("replica_lag_records", help, |r| Some(r.lag_records as f64));
    replicas("replica_lag_seconds", "Age of the oldest record that the replica lacks", |r| r.lag_ms.map(seconds));
    m.gauge(
        "clock_difference_seconds",
        "Largest difference between the clocks of two nodes",
        s.clocks.as_ref().map(|c| seconds(c.difference_ms)),
    );
    m.gauge(
        "time_offset_seconds",
        "By how much the time of the cluster is ahead of the clocks of its machines; negative if it is behind",
        s.time.map(|time| time.offset_ms as f64 / 1000.0),
    );
    add_losses(m, p);
    if let Some((archive, facts)) = s.archive.as_ref().zip(p.archive.as_ref()) {
        add_archive(m, s, p, facts);
        add_repositories(m, archive);
    }
}

/// Adds what a failure would lose now.
fn add_losses(m: &mut SampleWriter<'_>, p: &PrimaryFacts) {
    let losses = [
        ("primary", Some(p.primary_loss())),
        ("all_nodes", Some(p.site_loss())),
        ("all_nodes_and_repository", p.copy_loss()),
    ];
    let losses = |value: fn(PotentialLoss) -> Option<f64>| {
        let value = move |loss| if let PotentialLoss::Everything(_) = loss { Some(f64::INFINITY) } else { value(loss) };
        losses.into_iter().filter_map(move |(failure, l)| Some((vec![("failure", failure.to_owned())], value(l?)?)))
    };
    m.gauges(
        "rpo_seconds",
        "Age of the oldest acknowledged write that would be lost if these disks failed now; +Inf: everything",
        losses(|loss| loss.ms().map(seconds)),
    );
    m.gauges(
        "rpo_records",
        "Number of records that would be lost if these disks failed now; +Inf: everything",
        losses(|loss| loss.records().map(|records| records as f64)),
    );
}

/// Adds what concerns mode `async` with a bound.
fn add_bound(m: &mut SampleWriter<'_>, s: &StatusResponse) {
    m.gauge(
        "tolerated_failures_with_loss",
        "Mode async with loss auto: number of nodes that can fail now without an operator",
        s.bounded_loss.filter(|b| b.automatic).map(|b| f64::from(b.tolerated_failures)),
    );
    m.gauge(
        "max_lag_reached",
        "Mode async with a bound: 1 if writes wait for the replicas",
        s.bounded_loss.map(|b| f64::from(b.holds_writes)),
    );
}

fn add_archive(m: &mut SampleWriter<'_>, s: &StatusResponse, p: &PrimaryFacts, archive: &ArchiveFacts) {
    let repository = &archive.repository;
    let help = "Age of the oldest committed record that is not archived";
    m.gauge("archive_lag_seconds", help, repository.lag_ms.map(seconds));
    let help = "Committed records that are not archived yet";
    m.gauge("archive_lag_records", help, p.unarchived_records().map(|records| records as f64));
    if let Some(test) = &repository.test {
        let is_ok = f64::from(test.error.is_none());
        m.gauge("test_restore_ok", "1 if the last test restore succeeded, 0 if it failed", is_ok);
        m.gauge(
            "test_restore_time_seconds",
            "When the last test restore ended, as Unix time",
            test.ended_us as f64 / 1e6,
        );
        m.gauge("test_restore_duration_seconds", "How long the last test restore took", seconds(test.took_ms));
    }
    m.gauge(
        "backup_age_seconds",
        "Time between the newest base backup and the newest write, whose log a restore has to replay",
        archive.base_us().map(|base_us| s.commit_ts_us.saturating_sub(base_us) as f64 / 1e6),
    );
    let RestorableWindow { oldest_us, newest_us } = archive.window();
    m.gauge(
        "oldest_restorable_timestamp_seconds",
        "Earliest moment that can be restored, as Unix time",
        oldest_us.map(|us| us as f64 / 1e6),
    );
    m.gauge(
        "newest_restorable_timestamp_seconds",
        "Commit time of the newest write that can be restored, as Unix time",
        newest_us.map(|us| us as f64 / 1e6),
    );
    m.gauge("archive_failing", "1 if the last upload to the repository failed", f64::from(repository.error.is_some()));
    m.gauge("archive_diverged", "1 if the archive has writes that the log lacks", f64::from(archive.is_diverged));
    m.gauge("archive_pending_log_bytes", "Size of the log that is not archived yet", archive.needed_log_bytes as f64);
    m.gauge(
        "archive_pending_log_max_bytes",
        "Size of the unarchived log at which the archive gets a gap",
        archive.needed_log_bytes_max.map(|bytes| bytes as f64),
    );
    m.gauge("rpo_objective_seconds", "The objective recovery.rpo", archive.rpo_ms.map(seconds));
    m.gauge("rto_objective_seconds", "The objective recovery.rto", archive.rto_ms.map(seconds));
    m.gauge(
        "predicted_rto_seconds",
        "Predicted time until this cluster, with all its nodes, commits a write after the loss of all nodes",
        archive.predicted_restore_ms.map(seconds),
    );
}

/// Adds what the audits have found, and the state of the copy.
fn add_repositories(m: &mut SampleWriter<'_>, archive: &ArchiveStatus) {
    let copy = archive.copy.as_ref();
    let checks = [("first", archive.check.as_ref()), ("copy", copy.and_then(|copy| copy.check.as_ref()))];
    let each = |value: fn(&RepositoryCheck) -> Option<f64>| {
        checks
            .into_iter()
            .filter_map(move |(name, check)| Some((vec![("repository", name.to_owned())], value(check?)?)))
    };
    m.gauges(
        "repository_damaged",
        "1 if a repository lacks something that a restore to the newest write needs",
        each(|check| (check.checked_us > 0).then(|| f64::from(!check.damage.is_empty()))),
    );
    m.gauges(
        "repository_check_timestamp_seconds",
        "When that was last checked, as Unix time",
        each(|check| (check.checked_us > 0).then_some(check.checked_us as f64 / 1e6)),
    );
    m.gauges(
        "repository_loss_timestamp_seconds",
        "When this primary last found that a repository had lost something, as Unix time",
        each(|check| (check.last_loss_us > 0).then_some(check.last_loss_us as f64 / 1e6)),
    );
    let is_failing = copy.map(|copy| f64::from(!copy.last_error.is_empty()));
    m.gauge("copy_failing", "1 if the last attempt to continue the copy of the repository failed", is_failing);
    let is_ok = copy.and_then(|copy| copy.test_restore.as_ref()).map(|test| f64::from(test.error.is_empty()));
    m.gauge("copy_test_restore_ok", "1 if the last test restore from the copy succeeded, 0 if it failed", is_ok);
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}
