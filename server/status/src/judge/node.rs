//! The rules for what a node says about itself, whatever its role is.

use mainstay_proto::v1::TransferProgress;
use mainstay_replication::core::SYNC_TIME_MAX;

use crate::facts::{NodeFacts, PrimaryFacts, RemoteTableFacts, Role, StandbyFacts};
use crate::format::plural::counted_as;
use crate::format::size;
use crate::problems::ProblemKind;
use crate::{Finding, HOOK_WAITS, Kind};

/// Lag behind the archive, in milliseconds, above which a standby needs attention.
const STANDBY_LAG_MAX_MS: u64 = 60_000;

pub(super) fn own_state(addr: &str, node: &NodeFacts) -> Vec<Finding> {
    let id = node.id;
    let mut out = Vec::new();
    let kind = if node.damaged_files > 0 { Kind::DataDamaged } else { Kind::NodeInTrouble };
    let damage = || {
        (node.damaged_files > 0).then(|| format!("{} damaged", counted_as(node.damaged_files, "file is", "files are")))
    };
    out.extend(node.problems.summary().or_else(damage).map(|what| Finding::new(kind, format!("node {id}: {what}"))));
    out.extend(node.votes_with_others.then(|| slow_disk(node)).flatten());
    out.extend(node.needed_memory_limit.map(|bytes| low_memory(id, bytes)));
    out.extend(
        node.remote
            .iter()
            .map(|r| Finding::new(Kind::DataRemote, format!("node {id}: {}", remote_text(r, node.transfer)))),
    );
    out.extend(node.lacks_address.then(|| unknown_address(id)));
    out.extend(node.hook_waits.then(|| Finding::new(Kind::HookWaits, format!("node {id}: {HOOK_WAITS}"))));
    out.extend(node.backup_warnings.iter().map(|what| Finding::new(Kind::BackupProblem, format!("node {id}: {what}"))));
    out.extend(node.standby().and_then(|standby| following(addr, node, standby)));
    out.into_iter().map(|finding| finding.on(id)).collect()
}

pub(super) fn unknown_address(id: u64) -> Finding {
    let text = format!(
        "node {id} listens on all addresses, and does not know at which one others reach it; restart it with --advertise HOST"
    );
    Finding::new(Kind::AddressUnknown, text).on(id)
}

fn low_memory(id: u64, needed_bytes: u64) -> Finding {
    // Use the syntax of `storage.memory_limit`.
    let limit = if needed_bytes >= 1 << 30 {
        format!("{}GiB", needed_bytes.div_ceil(1 << 30))
    } else {
        format!("{}MiB", needed_bytes.div_ceil(1 << 20))
    };
    let text = format!(
        "node {id}: the indexes of its tables do not fit into memory, which slows down reads; raise storage.memory_limit to {limit}, \
         and restart the node"
    );
    Finding::new(Kind::MemoryLow, text)
}

fn slow_disk(node: &NodeFacts) -> Option<Finding> {
    let Some(time) = node.sync_time else {
        return Some(Finding::new(
            Kind::Unknown,
            format!("node {}: it is not known how long a sync takes on its disk", node.id),
        ));
    };
    let [took, limit] =
        [time, SYNC_TIME_MAX].map(|t| size::millis(u64::try_from(t.as_micros().div_ceil(1000)).unwrap_or(u64::MAX)));
    let text = format!("node {}: a sync takes {took} on its disk, and an election may fail above {limit}", node.id);
    (time > SYNC_TIME_MAX).then(|| Finding::new(Kind::DiskSlow, text))
}

/// Names another cluster that continues the same data. A node that must not lead because of it has that among its problems already.
pub(super) fn other_cluster(node: &NodeFacts) -> Option<Finding> {
    let other = node.other_cluster.as_ref()?;
    (!node.problems.has(ProblemKind::OtherCluster)).then(|| Finding::new(Kind::TwoClusters, other))
}

/// Says why backups would change or stop if this node became the primary.
pub(super) fn backup_problem(node: &NodeFacts, primary: Option<&PrimaryFacts>) -> Option<Finding> {
    let is_only_here = primary.is_some_and(|p| p.archive.is_none()) && matches!(node.role, Role::Replica);
    let own = node.repository.as_ref().filter(|_| is_only_here);
    let only_here = own.map(|url| format!("it has the repository {url}, but the primary has none"));
    let problem = node.backup_problem.clone().or(only_here)?;
    let text = format!("backups depend on whether node {} is the primary: {problem}", node.id);
    Some(Finding::new(Kind::BackupProblem, text).on(node.id))
}

/// Says that a node depends on a repository after an instant restore, and for how long.
fn remote_text(r: &RemoteTableFacts, transfer: Option<TransferProgress>) -> String {
    let left = match (&r.error, r.left_ms) {
        (Some(error), _) => format!("the last attempt to fetch them failed: {error}"),
        (None, None) => "it is fetching them".to_owned(),
        (None, Some(ms)) => format!("it is fetching them, which takes about {} more", size::millis(ms)),
    };
    let transfer = transfer.map_or_else(String::new, |transfer| {
        format!(
            "it is fetching all data from the primary instead, and has {} of {}; ",
            size::bytes(transfer.done_bytes),
            size::bytes(transfer.total_bytes)
        )
    });
    format!(
        "{} still in {} ({}), and this node needs the repository for that data; {transfer}{left}",
        counted_as(r.tables, "table is", "tables are"),
        r.repository,
        size::bytes(r.bytes)
    )
}

/// Checks that a standby has what is archived, and that a cluster still archives there.
fn following(addr: &str, node: &NodeFacts, standby: &StandbyFacts) -> Option<Finding> {
    let id = node.id;
    let url = &standby.repository;
    let behind = |what: &str| Some(Finding::new(Kind::StandbyBehind, format!("standby {id}: {what}")));
    let command = format!("`mainstay cluster follow-successor --node {addr}`");
    match (&standby.error, standby.lag_ms) {
        (Some(error), _) if standby.is_superseded => {
            return behind(&format!("{error}; to follow the new one, run {command}"));
        }
        (Some(error), _) => return behind(error),
        (None, None) => return behind("it has not caught up with the archive yet"),
        (None, Some(ms)) if ms > STANDBY_LAG_MAX_MS => {
            return behind(&format!("{} behind the archive", size::millis(ms)));
        }
        (None, Some(_)) => {}
    }
    match (standby.silent_ms, standby.silent_max_ms) {
        (None, _) => Some(Finding::new(Kind::Unknown, format!("standby {id}: it is not known whether the archive still grows"))),
        (Some(_), None) => {
            let text = format!("standby {id}: an older release writes the archive, so its end would look like an idle cluster");
            Some(Finding::new(Kind::OlderRelease, text))
        }
        (Some(ms), Some(max)) => (ms > max).then(|| {
            let text = format!(
                "standby {id}: nothing has been archived in {url} for {}; the cluster is down, cannot archive, or uses another \
                 repository. If it was restored, run {command}",
                size::millis(ms)
            );
            Finding::new(Kind::ArchiveEnded, text)
        }),
    }
}
