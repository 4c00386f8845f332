//! The rules for the archive, its copy, and the recovery objectives.

use mainstay_proto::v1::LogBound;
use mainstay_replication::rule::Part;

use crate::facts::{ArchiveFacts, ClusterFacts, NewestBaseBackup, NodeFacts, PrimaryFacts, RepositoryFacts};
use crate::format::size;
use crate::{Finding, Kind, PotentialLoss};

/// Lag in milliseconds above which the archive needs attention if no RPO is set.
const LAG_MAX_MS: u64 = 60_000;
/// Lag in milliseconds above which the copy needs attention.
const COPY_LAG_MAX_MS: u64 = 15 * 60_000;

pub(super) fn findings(node: &NodeFacts, primary: &PrimaryFacts, archive: &ArchiveFacts) -> Vec<Finding> {
    let first = &archive.repository;
    let mut out = Vec::new();
    if archive.base == NewestBaseBackup::None {
        let next =
            if node.damaged_files > 0 { "damaged data cannot be backed up" } else { "the first one is on its way" };
        let text = format!("archive: there is no base backup yet, so nothing can be restored; {next}");
        out.push(Finding::new(Kind::NothingToRestore, text));
    }
    if let Some(error) = &first.error {
        let kind = match (first.is_gone, archive.is_diverged) {
            (true, _) => Kind::NothingToRestore,
            (false, true) => Kind::ArchiveDiverged,
            (false, false) => Kind::ArchiveBehind,
        };
        out.push(Finding::new(kind, format!("archive: {error}")));
    }
    for (name, repository) in archive.repositories() {
        out.extend(contents(name, repository, first.error.is_some()));
        if repository.is_on_own_disk {
            let text = format!(
                "the {name} is on the same disk as the data of node {}, so a failure of that disk loses both",
                node.id
            );
            out.push(Finding::new(Kind::SameDisk, text).on(node.id));
        }
    }
    if first.error.is_none() && first.damage.is_none() && node.other_cluster.is_none() {
        out.extend(unexplained(primary));
    }
    out.extend(archive.copy.as_ref().and_then(copy));
    let lag = lag(archive);
    let is_behind = lag.is_some() || first.error.is_some();
    out.extend([backlog(archive, is_behind), lag, restore_time(archive)].into_iter().flatten());
    out.extend(archive.left_behind.iter().map(|text| Finding::new(Kind::WritesLeftBehind, text)));
    out.extend(archive.failing.iter().map(|text| Finding::new(Kind::UpkeepFailing, text)));
    out.extend(archive.unapplied.iter().map(|text| Finding::new(Kind::RetentionUnapplied, text)));
    out
}

/// Says which node should lead if only some have given up log that is not archived. Only the primary's log reaches the archive.
pub(super) fn given_up_log(facts: &ClusterFacts, primary: &PrimaryFacts) -> Vec<Finding> {
    let Some(own) = facts.nodes().find(|node| node.id == primary.id) else { return Vec::new() };
    let votes = |node: &&NodeFacts| primary.members.iter().any(|m| m.id == node.id && m.part == Some(Part::Voter));
    let replicas = facts.nodes().filter(|node| node.id != own.id && node.oldest_log_lsn.is_some()).filter(votes);
    if own.has_given_up_log {
        let with_more = replicas.filter(|node| !node.has_given_up_log && node.oldest_log_lsn < own.oldest_log_lsn);
        let advice = with_more.min_by_key(|node| node.oldest_log_lsn).map(|NodeFacts { id, .. }| {
            format!(
                "archive: node {id} has older log than the primary, which may avoid the gap: run \
                 `mainstay cluster switchover --to {id}` before the repository is back"
            )
        });
        return advice.map(|text| Finding::new(Kind::ArchiveBehind, text)).into_iter().collect();
    }
    // A replica learns late how far the archive has come.
    let first_needed = own.watermarks.archived + 1;
    let lacking = replicas.filter(|node| node.has_given_up_log && node.oldest_log_lsn > Some(first_needed));
    let warning = |NodeFacts { id, .. }: &NodeFacts| {
        let text = format!(
            "archive: node {id} had no room for all log that is not archived, so the archive gets a gap if that node becomes the primary"
        );
        Finding::new(Kind::ArchiveBehind, text).on(*id)
    };
    lacking.map(warning).collect()
}

/// Names the restore points that no member needs. That is known only while all of them keep up, and have all their tables.
pub(super) fn unused_points(facts: &ClusterFacts, primary: &PrimaryFacts) -> Vec<Finding> {
    let is_known = primary.members.iter().all(|m| m.caught_up && !m.has_remote_tables)
        && facts.nodes().all(|node| node.remote.is_none());
    let names = primary.archive.iter().flat_map(|archive| &archive.unused_points).filter(|_| is_known);
    let text = |name| {
        format!(
            "no node of this cluster uses the restore point {name}, which keeps an old base backup; unless a standby, a clone or a \
             directory replaced-* still needs its tables, run `mainstay backup unpin {name}`"
        )
    };
    names.map(|name| Finding::new(Kind::UnusedRestorePoint, text(name))).collect()
}

/// Reports what audits and test restores have found. Omits a failed audit while uploads fail, too.
fn contents(name: &str, repository: &RepositoryFacts, is_failing: bool) -> impl Iterator<Item = Finding> {
    let damage = repository.damage.as_ref().map(|damage| (Kind::RepositoryDamaged, damage.what.clone()));
    let unchecked = repository.audit_error.as_ref().filter(|_| !is_failing);
    let unchecked =
        unchecked.map(|why| (Kind::RepositoryDamaged, format!("cannot check whether it is complete: {why}")));
    let failed =
        repository.test_error().map(|why| (Kind::TestRestoreFailed, format!("the last test restore failed: {why}")));
    [failed, damage, unchecked]
        .into_iter()
        .flatten()
        .map(move |(kind, what)| Finding::new(kind, format!("{name}: {what}")))
}

/// Reports that a restore could lose more than the primary can say, although the archive has no error \[I16\].
fn unexplained(primary: &PrimaryFacts) -> Option<Finding> {
    let (kind, why) = match primary.site_loss() {
        PotentialLoss::Unknown(why) => (Kind::Unknown, why),
        PotentialLoss::Last { ms: None, .. } => {
            (Kind::Unknown, "its lag is unknown, because the primary cannot read its log in time")
        }
        PotentialLoss::Everything(why) if primary.archive.as_ref()?.base != NewestBaseBackup::None => {
            (Kind::NothingToRestore, why)
        }
        PotentialLoss::Nothing | PotentialLoss::Last { .. } | PotentialLoss::Everything(_) => return None,
    };
    Some(Finding::new(kind, format!("archive: {why}")))
}

fn copy(copy: &RepositoryFacts) -> Option<Finding> {
    let problem = match (&copy.error, copy.lag_ms) {
        (Some(error), _) => error.clone(),
        (None, _) if copy.is_gone => "it has disappeared".to_owned(),
        (None, None) => "nothing is known to be restorable from it yet".to_owned(),
        (None, Some(ms)) => (ms > COPY_LAG_MAX_MS).then(|| format!("{} behind", size::millis(ms)))?,
    };
    Some(Finding::new(Kind::CopyBehind, format!("copy: {problem}")))
}

/// Says how much more log can wait for the archive, and warns when half of the room is used. Beyond that room, the archive gets a gap.
fn backlog(archive: &ArchiveFacts, is_behind: bool) -> Option<Finding> {
    let needed = archive.needed_log_bytes;
    let room = archive.needed_log_bytes_max?.saturating_sub(needed);
    let is_short = needed > room;
    if needed == 0 || !(is_short || is_behind) {
        return None;
    }
    // No advice names a higher limit, because the disk may not hold it.
    let (limit, remedy) = match archive.log_bound {
        LogBound::Exceeded => {
            let text = "archive: the primary had no room for all log that was not archived, so the archive gets a gap: repair \
                        access to the repository, and the archive continues with a new base backup";
            return Some(Finding::new(Kind::ArchiveBehind, text));
        }
        LogBound::Disk => ("the disk", ", or enlarge the disk"),
        LogBound::OpenFiles => ("the limit of open files", ", or raise that limit and restart the nodes"),
        LogBound::Setting => ("storage.retained_log_bytes", ", or remove that setting and restart the nodes"),
        LogBound::Unspecified => ("the primary", ""),
    };
    let needed = size::bytes(needed);
    let room = size::bytes(room);
    let facts = format!("archive: {needed} of the log are not archived yet, and {limit} leaves room for {room} more");
    let text = match is_short {
        true => format!("{facts}; then the archive gets a gap: repair access to the repository{remedy}"),
        false => facts,
    };
    Some(Finding::new(Kind::ArchiveBehind, text))
}

/// Warns before `recovery.rpo` is violated.
fn lag(archive: &ArchiveFacts) -> Option<Finding> {
    let behind = |ms| format!("archive: {} behind", size::millis(ms));
    let lag_ms = archive.repository.lag_ms;
    let exposure_ms = archive.exposure_ms();
    let at_risk = exposure_ms.or(lag_ms).zip(archive.rpo_ms).filter(|(ms, rpo)| *ms > rpo / 2).map(|(ms, rpo)| {
        Finding::new(
            Kind::RpoAtRisk,
            format!("{}; the objective recovery.rpo allows {}", behind(ms), size::millis(rpo)),
        )
    });
    let lag_max_ms = archive.rpo_ms.map_or(LAG_MAX_MS, |rpo| LAG_MAX_MS.max(rpo / 2));
    at_risk.or_else(|| {
        Some(Finding::new(Kind::ArchiveBehind, behind(lag_ms.max(exposure_ms).filter(|ms| *ms > lag_max_ms)?)))
    })
}

/// Warns before `recovery.rto` is violated.
fn restore_time(archive: &ArchiveFacts) -> Option<Finding> {
    let (ms, rto) = archive.predicted_restore_ms.zip(archive.rto_ms).filter(|(ms, rto)| *ms > rto / 4 * 3)?;
    let text = format!("{}; the objective recovery.rto allows {}", archive.assumptions.describe(ms), size::millis(rto));
    Some(Finding::new(Kind::RtoAtRisk, text))
}
