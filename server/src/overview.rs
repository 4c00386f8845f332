//! What the state of a cluster means for its users: what a failure would lose now, and what needs attention.
//!
//! `mainstay status`, the console and the metrics all use these answers. Every figure comes from a node; nothing is
//! estimated here, and no sentence promises more than the figures prove \[I13\].

mod access;
mod bounded_loss;
pub mod links;
mod objectives;
mod repository;
pub mod spares;
pub mod time;
mod zones;

use mainstay_client::Client;
use mainstay_engine::Env;
use mainstay_engine::limits::records_between;
use mainstay_proto::v1::{ArchiveStatus, PeerStatus, RemoteData, StandbyStatus, StatusResponse, TestRestore};
use serde::Serialize;

use crate::format::size;
pub use bounded_loss::failover_loss_text;
pub use repository::{address as repository_address, copy_loss};
pub use time::{clocks_differ, time_differs};
pub use zones::survives_zone_loss;

/// An endpoint and its answer.
pub type Answer = (String, Result<StatusResponse, String>);

/// The state of a cluster.
#[derive(Debug, Serialize)]
pub struct Overview {
    pub(crate) survives_node_failures: Option<u32>,
    pub(crate) primary_loss: Option<String>,
    pub(crate) bounded_loss: Option<bounded_loss::Bound>,
    pub(crate) last_failover: Option<bounded_loss::LastFailover>,
    /// Earlier ones that have lost writes, or may have.
    pub(crate) earlier_failovers: Vec<bounded_loss::LastFailover>,
    /// By how much the time of the cluster is ahead of the clocks of its machines.
    pub(crate) time_offset_ms: Option<i64>,
    pub(crate) archive_lag_ms: Option<u64>,
    pub(crate) archive_lag_records: Option<u64>,
    /// Size of the log that is not yet archived, and the maximum kept for the archive.
    pub(crate) archive_needs_log_bytes: Option<u64>,
    pub(crate) archive_needs_log_bytes_max: Option<u64>,
    /// Age of the last test restore in milliseconds, and whether it succeeded.
    pub(crate) test_restore_age_ms: Option<u64>,
    pub(crate) test_restore_ok: Option<bool>,
    #[serde(skip)]
    pub(crate) test_restore: Option<String>,
    /// Predicted time to restore everything from the repository. Only known with an objective.
    pub(crate) predicted_restore_ms: Option<u64>,
    /// The objectives `recovery.rpo` and `recovery.rto`, if they are set.
    rpo_objective_ms: Option<u64>,
    rto_objective_ms: Option<u64>,
    pub(crate) sentences: [String; 2],
    /// The RPO and the RTO compared with their objectives. Empty without a primary or a repository.
    #[serde(skip)]
    pub(crate) objectives: Vec<String>,
    /// What a restore to the newest write needs and the repository lacks.
    repository_damage: Option<String>,
    copy: Option<repository::Copy>,
    /// About the copy, losses that were repaired, and retention policies that do not apply.
    pub(crate) repository_sentences: Vec<String>,
    #[serde(flatten)]
    pub(crate) zones: zones::Zones,
    /// The links to other clusters, if there are any.
    pub(crate) links: Option<links::Links>,
    /// What the spares can do, if there are any.
    pub(crate) spares: Option<String>,
    /// While the nodes run different versions: until when the older one can return.
    pub(crate) upgrade: Option<String>,
    pub(crate) attention: Vec<String>,
    pub(crate) cluster: String,
    pub(crate) timeline: String,
    pub(crate) nodes: Vec<Node>,
}

/// The state of one node.
#[derive(Debug, Default, Serialize)]
pub struct Node {
    #[serde(rename = "node")]
    pub(crate) id: Option<u64>,
    /// The name of `node` in the first release.
    #[serde(rename = "id")]
    pub(crate) same_id: Option<u64>,
    pub(crate) addr: String,
    pub(crate) role: String,
    pub(crate) epoch: u64,
    pub(crate) durable_lsn: u64,
    pub(crate) commit_lsn: u64,
    pub(crate) applied_lsn: u64,
    pub(crate) archived_lsn: u64,
    pub(crate) lag_records: u64,
    pub(crate) lag_ms: u64,
    pub(crate) damaged_files: u64,
    pub(crate) trouble: String,
}

/// What a failure would lose now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// No acknowledged write.
    Nothing,
    /// The last records.
    Last {
        /// Their number.
        records: u64,
        /// The age of the first of them in milliseconds, rounded up.
        ms: u64,
    },
    /// Everything, for this reason.
    Everything(&'static str),
    /// It is not known yet, for this reason. In the worst case, everything.
    Unknown(&'static str),
}

/// Requests the status of all members of the cluster.
pub async fn ask(client: &Client) -> Vec<Answer> {
    let all = client.status_all().await;
    all.into_iter().map(|(e, r)| (e, r.map_err(|e| chain(&e)))).collect()
}

fn chain(e: &dyn std::error::Error) -> String {
    let mut out = e.to_string();
    let mut cause = e.source();
    while let Some(c) = cause {
        let text = c.to_string();
        if !out.contains(&text) {
            out = format!("{out}: {text}");
        }
        cause = c.source();
    }
    out
}

/// Returns the reachable primary with the highest epoch.
#[must_use]
pub fn primary(answers: &[Answer]) -> Option<(&str, &StatusResponse)> {
    let up = answers.iter().filter_map(|(e, r)| Some((e.as_str(), r.as_ref().ok()?)));
    up.filter(|(_, s)| s.role == "primary").max_by_key(|(_, s)| s.epoch)
}

impl Overview {
    /// Combines the answers of all nodes.
    #[must_use]
    pub fn new(answers: &[Answer]) -> Self {
        let first = answers.iter().find_map(|(_, r)| r.as_ref().ok());
        let lead = primary(answers).map(|(_, s)| s);
        let archive = lead.and_then(|s| s.archive.as_ref()).filter(|a| !a.repository.is_empty());
        let unarchived = |s: &StatusResponse| records_between(s.archived_lsn, s.commit_lsn);
        let mut nodes: Vec<_> = answers.iter().map(|(e, r)| node(e, r, lead)).collect();
        nodes.extend(lead.into_iter().flat_map(|l| other_nodes(l, answers)));
        Self {
            survives_node_failures: lead.map(|s| s.tolerated_failures),
            primary_loss: lead.map(primary_loss_text),
            bounded_loss: lead.and_then(bounded_loss::bound),
            last_failover: lead.and_then(bounded_loss::last_failover),
            earlier_failovers: lead.map(bounded_loss::earlier_failovers).unwrap_or_default(),
            time_offset_ms: lead.and_then(|s| s.time).map(|time| time.offset_ms),
            archive_lag_ms: archive.map(|a| a.lag_ms),
            archive_lag_records: archive.and(lead).map(unarchived),
            archive_needs_log_bytes: archive.map(|a| a.needed_log_bytes),
            archive_needs_log_bytes_max: archive.map(|a| a.needed_log_bytes_max),
            test_restore_age_ms: archive.and_then(|a| a.test_restore.as_ref()).map(test_restore_age_ms),
            test_restore_ok: archive.and_then(|a| a.test_restore.as_ref()).map(|t| t.error.is_empty()),
            test_restore: archive.and_then(|a| a.test_restore.as_ref()).map(test_restore_text),
            predicted_restore_ms: archive.map(|a| a.predicted_rto_ms).filter(|ms| *ms > 0),
            rpo_objective_ms: archive.map(|a| a.rpo_ms).filter(|ms| *ms > 0),
            rto_objective_ms: archive.map(|a| a.rto_ms).filter(|ms| *ms > 0),
            sentences: [out_of_reach(answers, lead).unwrap_or_else(|| survival(lead)), loss(lead)],
            objectives: lead.map(objectives::sentences).unwrap_or_default(),
            repository_damage: archive.and_then(|a| Some(a.check.as_ref()?.damage.clone())).filter(|d| !d.is_empty()),
            copy: lead.and_then(repository::Copy::new),
            repository_sentences: lead.map(repository::sentences).unwrap_or_default(),
            zones: lead.map(zones::Zones::new).unwrap_or_default(),
            links: lead.and_then(|s| s.links.as_ref()).map(links::Links::new),
            spares: lead.and_then(spares::sentence),
            upgrade: upgrade(answers, lead),
            attention: attention(answers, lead),
            cluster: lead.or(first).map(|s| s.cluster_id.clone()).unwrap_or_default(),
            timeline: lead.or(first).map(|s| s.timeline.clone()).unwrap_or_default(),
            nodes,
        }
        .for_standby(first)
    }

    /// Says for each link what the other cluster would miss if this one died now.
    pub(crate) fn link_sentences(&self) -> impl Iterator<Item = &String> {
        self.links.iter().flat_map(|all| &all.links).map(|link| &link.sentence)
    }

    /// Without a primary, a standby describes what it follows.
    fn for_standby(mut self, first: Option<&StatusResponse>) -> Self {
        let only = first.filter(|_| self.nodes.iter().all(|n| n.role == "standby"));
        if let Some(standby) = only.and_then(|s| s.standby.as_ref()) {
            self.sentences = standby_sentences(standby);
            self.attention.retain(|a| a != NO_PRIMARY);
        }
        self
    }
}

const NO_PRIMARY: &str = "no primary; see `mainstay runbook no-primary`";

/// Says until when the older version can return, if the nodes run different ones.
fn upgrade(answers: &[Answer], lead: Option<&StatusResponse>) -> Option<String> {
    let nodes = || answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    let mut versions: Vec<_> = nodes().map(|s| s.version.as_str()).collect();
    versions.sort_unstable();
    versions.dedup();
    let newest = nodes().map(|s| s.newest_format).max()?;
    // The releases that do not report a format have the first one.
    let until = if lead?.format.max(1) < newest { "until all nodes run the new one" } else { "at any time" };
    (versions.len() > 1).then(|| {
        format!("The nodes run different versions: {}. The older one can return {until}.", versions.join(" and "))
    })
}

fn standby_sentences(s: &StandbyStatus) -> [String; 2] {
    let lag = match s.lag_ms {
        Some(ms) => format!("It had everything that was archived {} ago.", size::millis(ms)),
        None => "It does not have everything that is archived yet.".to_owned(),
    };
    [format!("This is a standby of {}: it serves stale reads, and no writes until it is promoted.", s.repository), lag]
}

/// Says that there may be a primary although it has not answered, so that nobody promotes another node.
fn out_of_reach(answers: &[Answer], lead: Option<&StatusResponse>) -> Option<String> {
    let s =
        answers.iter().filter_map(|(_, answer)| answer.as_ref().ok()).find(|s| s.has_live_primary && lead.is_none())?;
    Some(format!(
        "Node {} still follows node {} as the primary, but that does not answer here at {}.",
        s.node_id, s.primary_id, s.primary_addr
    ))
}

fn survival(lead: Option<&StatusResponse>) -> String {
    let Some(s) = lead else {
        return "There is no primary now: writes wait until enough nodes have returned to elect one.".to_owned();
    };
    let all = s.peers.len() + 1;
    let up = s.peers.iter().filter(|p| p.connected).count() + 1;
    let degraded = if s.degraded { ", degraded" } else { "" };
    let state = format!("mode {}{degraded}, {up} of {all} nodes connected", s.mode);
    if let Some(sentence) = bounded_loss::survival(s, &state) {
        return sentence;
    }
    match s.tolerated_failures {
        0 => format!("Survives no node failure now ({state})."),
        1 => format!("Survives the failure of any 1 node now, without an operator and without loss ({state})."),
        n => format!("Survives the failure of any {n} nodes now, without an operator and without loss ({state})."),
    }
}

fn test_restore_age_ms(test: &TestRestore) -> u64 {
    Env::real().clock.wall().0.saturating_sub(test.ended_us) / 1000
}

/// Describes the last test restore.
fn test_restore_text(test: &TestRestore) -> String {
    let age = size::millis(test_restore_age_ms(test));
    let took = size::millis(test.took_ms);
    match (test.error.is_empty(), test.percent) {
        (false, _) => format!("Last test restore: {age} ago, failed."),
        (true, 100..) => format!("Last test restore: {age} ago, {took}, ok."),
        (true, percent) => format!("Last test of the repository: {age} ago, {took}, {percent} % of the data read, ok."),
    }
}

/// Returns what is lost if the disk of the primary fails. `s` is the status of the primary.
#[must_use]
pub fn primary_loss(s: &StatusResponse) -> Loss {
    if s.peers.is_empty() {
        return site_loss(s);
    }
    // A learner has a copy, but a commit does not wait for it.
    let voters_with_data = s.members.iter().filter(|m| m.part == "voter").count();
    if s.mode != "async" && !s.degraded && voters_with_data > 1 {
        return Loss::Nothing;
    }
    let newest = s.peers.iter().max_by_key(|p| (p.durable_lsn, std::cmp::Reverse(p.lag_ms)));
    let (copied, ms) = newest.map_or((0, 0), |p| (p.durable_lsn, p.lag_ms));
    // With a bound, the election does not wait for the replica with the newest log.
    let copied = if s.bounded_loss.is_some() { copied.min(s.commit_lsn) } else { copied };
    match records_between(copied, s.commit_lsn.max(s.acknowledged_lsn)) {
        0 => Loss::Nothing,
        records => Loss::Last { records, ms },
    }
}

/// Returns what is lost if the disks of all nodes fail. `s` is the status of the primary.
#[must_use]
pub fn site_loss(s: &StatusResponse) -> Loss {
    let Some(archive) = s.archive.as_ref().filter(|a| !a.repository.is_empty()) else {
        return Loss::Everything("no repository is configured");
    };
    if archive.gone {
        return Loss::Everything("the repository has disappeared");
    }
    if archive.diverged {
        return Loss::Unknown("the archive belongs to another history of this cluster");
    }
    if let Some(loss) = repository::damage_loss(s, archive.check.as_ref()) {
        return loss;
    }
    if archive.no_base {
        return Loss::Everything("there is no base backup to restore from");
    }
    if archive.base_ts_us == 0 || (s.archived_lsn == 0 && s.commit_lsn > 0) {
        return Loss::Unknown("no archived data is known yet");
    }
    match records_between(s.archived_lsn, s.commit_lsn.max(s.acknowledged_lsn)) {
        0 => Loss::Nothing,
        records => Loss::Last { records, ms: archive.lag_ms },
    }
}

fn primary_loss_text(s: &StatusResponse) -> String {
    match primary_loss(s) {
        _ if s.peers.is_empty() => "there is no replica".to_owned(),
        Loss::Last { records, .. } => format!("the last {records} records would be lost"),
        _ => "no acknowledged write would be lost".to_owned(),
    }
}

fn site_loss_text(s: &StatusResponse) -> String {
    let archive = s.archive.as_ref().map_or_else(String::new, |a| format!(" (archive: {})", a.repository));
    loss_text(site_loss(s), &archive)
}

/// `archive` names the repository.
fn loss_text(loss: Loss, archive: &str) -> String {
    match loss {
        Loss::Nothing => format!("nothing acknowledged would be lost{archive}"),
        Loss::Last { records, ms } => {
            format!("the last {} would be lost, {records} records{archive}", size::millis(ms))
        }
        Loss::Everything(why) => format!("everything would be lost: {why}"),
        Loss::Unknown(why) => format!("everything may be lost: {why}{archive}"),
    }
}

fn loss(lead: Option<&StatusResponse>) -> String {
    let Some(s) = lead else {
        return "Without a primary, it is unknown what would be lost.".to_owned();
    };
    if s.peers.is_empty() {
        return format!("If this disk died now, {}.", site_loss_text(s));
    }
    format!("If the primary died now, {}; if all disks died now, {}.", primary_loss_text(s), site_loss_text(s))
}

fn attention(answers: &[Answer], lead: Option<&StatusResponse>) -> Vec<String> {
    let mut out = Vec::new();
    for (endpoint, answer) in answers {
        match answer {
            Err(e) => out.push(format!("{endpoint} does not answer: {e}")),
            Ok(s) if !s.trouble.is_empty() => out.push(format!("node {}: {}", s.node_id, s.trouble)),
            Ok(_) => {}
        }
        if let Ok(StatusResponse { node_id, remote_data: Some(remote), .. }) = answer {
            out.push(format!("node {node_id}: {}", remote_text(remote)));
        }
        if let Ok(StatusResponse { node_id, standby: Some(s), .. }) = answer
            && !s.last_error.is_empty()
        {
            out.push(format!("standby {node_id}: {}; see `mainstay runbook standby-behind`", s.last_error));
        }
    }
    // All nodes of a cluster find the same. One that must not lead has named it as its trouble, but no other trouble may hide it.
    let mut answered = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    let named = answered.find(|s| !s.other_cluster.is_empty() && !s.trouble.contains(&s.other_cluster));
    out.extend(named.map(|s| s.other_cluster.clone()));
    out.extend(two_clusters(answers));
    out.extend(access::open_nodes(answers));
    out.extend(access::roles_differ(answers));
    let Some(lead) = lead else {
        out.push(NO_PRIMARY.to_owned());
        return out;
    };
    out.extend(clocks_differ(lead));
    out.extend(time_differs(lead));
    out.extend(answers.iter().filter_map(|(_, answer)| backup_problem(answer.as_ref().ok()?, lead)));
    out.extend(bounded_loss::attention(lead));
    out.extend(links::problems(lead));
    if lead.degraded {
        out.push("degraded: writes have fewer copies than intended until all nodes have caught up".to_owned());
    }
    out.extend(
        lead.peers
            .iter()
            // A node that does not answer is in the list already.
            .filter(|p| !p.connected && !answers.iter().any(|(addr, answer)| *addr == p.addr && answer.is_err()))
            .map(|p| format!("node {} is not connected to the primary", p.node_id)),
    );
    if lead.archive.as_ref().is_some_and(|a| a.no_base) {
        let next =
            if lead.damaged_files > 0 { "damaged data cannot be backed up" } else { "the first one is on its way" };
        out.push(format!("archive: there is no base backup yet, so nothing can be restored; {next}"));
    }
    let test = lead.archive.as_ref().and_then(|a| a.test_restore.as_ref());
    if let Some(test) = test.filter(|t| !t.error.is_empty()) {
        out.push(format!("archive: the last test restore failed: {}", test.error));
    }
    if let Some(a) = lead.archive.as_ref().filter(|a| !a.last_error.is_empty()) {
        out.push(format!("archive: {}", a.last_error));
    }
    out.extend(repository::attention(lead));
    // Unknown is not healthy [I16]. The oldest releases do not report all that is needed to know it.
    let has_reason =
        |a: &ArchiveStatus| !a.last_error.is_empty() || a.check.as_ref().is_some_and(|c| !c.damage.is_empty());
    let is_explained = lead.archive.as_ref().is_none_or(has_reason) || !lead.other_cluster.is_empty();
    if let Loss::Unknown(why) = site_loss(lead)
        && !is_explained
        && lead.newest_format > 1
    {
        out.push(format!("archive: {why}"));
    }
    out.extend(lead.archive.as_ref().and_then(archive_backlog));
    out.extend(lead.archive.iter().flat_map(objectives_at_risk).flatten());
    out
}

/// Says why backups would change or stop if another node became the primary.
fn backup_problem(s: &StatusResponse, lead: &StatusResponse) -> Option<String> {
    let own = s.archive.as_ref().filter(|_| lead.archive.is_none() && s.role == "replica");
    let only_here = own.map(|a| format!("it has the repository {}, but the primary has none", a.repository));
    let problem = Some(s.backup_problem.clone()).filter(|problem| !problem.is_empty()).or(only_here)?;
    Some(format!("backups depend on whether node {} is the primary: {problem}", s.node_id))
}

/// Names two nodes that belong to different clusters, or that lead different timelines.
fn two_clusters(answers: &[Answer]) -> Option<String> {
    let up = answers.iter().filter_map(|(addr, answer)| Some((addr, answer.as_ref().ok()?)));
    let mut with_data = up.filter(|(_, s)| !s.cluster_id.is_empty());
    let (first, a) = primary(answers).or_else(|| with_data.next().map(|(addr, s)| (addr.as_str(), s)))?;
    let differs = |b: &StatusResponse| b.cluster_id != a.cluster_id || b.role == "primary" && b.timeline != a.timeline;
    let (second, b) = with_data.find(|(_, b)| differs(b))?;
    Some(format!(
        "the endpoints belong to two clusters: {first} to {} with timeline {}, and {second} to {} with timeline {}",
        a.cluster_id, a.timeline, b.cluster_id, b.timeline
    ))
}

/// Says that a node depends on a repository after an instant restore, and for how long.
fn remote_text(r: &RemoteData) -> String {
    let left = match r.left_ms {
        _ if !r.last_error.is_empty() => format!("the last attempt to fetch them failed: {}", r.last_error),
        0 => "it is fetching them".to_owned(),
        ms => format!("it is fetching them, which takes about {} more", size::millis(ms)),
    };
    format!(
        "{} tables ({}) are still in {}, and this node needs the repository to read them; {left}",
        r.tables,
        size::bytes(r.bytes),
        r.repository
    )
}

/// Warns before the objectives `recovery.rpo` and `recovery.rto` are violated.
#[must_use]
pub fn objectives_at_risk(a: &ArchiveStatus) -> [Option<String>; 2] {
    let behind = size::millis(a.lag_ms);
    let allowed = size::millis(a.rpo_ms);
    let rpo = (a.rpo_ms > 0 && a.lag_ms > a.rpo_ms / 2)
        .then(|| format!("archive: {behind} behind; the objective recovery.rpo allows {allowed}"));
    let takes = size::millis(a.predicted_rto_ms);
    let allowed = size::millis(a.rto_ms);
    let rto = (a.rto_ms > 0 && a.predicted_rto_ms > a.rto_ms / 4 * 3)
        .then(|| format!("a restore would take about {takes}; the objective recovery.rto allows {allowed}"));
    [rpo, rto]
}

/// Warns before the log must delete records that are not archived, which leaves a gap in the archive.
fn archive_backlog(a: &ArchiveStatus) -> Option<String> {
    let needed = a.needed_log_bytes;
    let max = a.needed_log_bytes_max;
    (needed > max / 2).then(|| {
        format!(
            "archive: {} of the log are not archived yet; at {} (storage.retained_log_bytes) the archive gets a gap: \
             repair access to the repository, or raise the limit and restart the nodes",
            size::bytes(needed),
            size::bytes(max)
        )
    })
}

fn node(endpoint: &str, answer: &Result<StatusResponse, String>, lead: Option<&StatusResponse>) -> Node {
    let s = match answer {
        Ok(s) => s,
        Err(e) => {
            let known = lead.and_then(|l| l.peers.iter().find(|p| p.addr == endpoint));
            return Node {
                addr: endpoint.to_owned(),
                role: "unreachable".into(),
                trouble: e.clone(),
                ..known.map(peer).unwrap_or_default()
            };
        }
    };
    let peer = lead.and_then(|l| l.peers.iter().find(|p| p.node_id == s.node_id));
    Node {
        id: Some(s.node_id),
        same_id: Some(s.node_id),
        addr: endpoint.to_owned(),
        role: s.role.clone(),
        epoch: s.epoch,
        durable_lsn: s.durable_lsn,
        commit_lsn: s.commit_lsn,
        applied_lsn: s.applied_lsn,
        archived_lsn: s.archived_lsn,
        lag_records: peer.map_or(0, |p| p.lag_records),
        lag_ms: peer.map_or(0, |p| p.lag_ms),
        damaged_files: s.damaged_files,
        trouble: s.trouble.clone(),
    }
}

/// Nodes that the primary knows but that are not among the endpoints.
fn other_nodes<'a>(lead: &'a StatusResponse, answers: &'a [Answer]) -> impl Iterator<Item = Node> + 'a {
    let is_listed =
        |p: &PeerStatus| answers.iter().any(|(addr, r)| r.as_ref().map_or(*addr == p.addr, |s| s.node_id == p.node_id));
    lead.peers.iter().filter(move |p| !is_listed(p)).map(peer)
}

/// What the primary knows about another node.
fn peer(p: &PeerStatus) -> Node {
    Node {
        id: Some(p.node_id),
        same_id: Some(p.node_id),
        addr: p.addr.clone(),
        role: format!("({})", p.state),
        durable_lsn: p.durable_lsn,
        lag_records: p.lag_records,
        lag_ms: p.lag_ms,
        ..Node::default()
    }
}

#[cfg(test)]
mod tests {
    use mainstay_proto::v1::Member;

    use mainstay_proto::v1::ClockDifference;

    use super::*;

    fn archive() -> ArchiveStatus {
        ArchiveStatus { repository: "file:///r".into(), lag_ms: 850, base_ts_us: 7, ..ArchiveStatus::default() }
    }

    fn lead(mode: &str, peers: u64) -> StatusResponse {
        let peer = |node_id| PeerStatus { node_id, connected: true, durable_lsn: 90, ..PeerStatus::default() };
        let member = |node_id| Member { node_id, part: "voter".into(), ..Member::default() };
        StatusResponse {
            node_id: 1,
            members: (1..2 + peers).map(member).collect(),
            role: "primary".into(),
            mode: mode.into(),
            epoch: 2,
            commit_lsn: 100,
            archived_lsn: 80,
            tolerated_failures: peers.div_ceil(2) as u32,
            peers: (2..2 + peers).map(peer).collect(),
            archive: Some(archive()),
            ..StatusResponse::default()
        }
    }

    fn report_of(s: StatusResponse) -> Overview {
        Overview::new(&[("a:1".to_owned(), Ok(s))])
    }

    #[test]
    fn clocks_that_differ_and_versions_that_differ_are_shown() {
        let clocks = |difference_ms| Some(ClockDifference { difference_ms, ahead: 2, behind: 3 });
        let new = StatusResponse {
            version: "2".into(),
            clocks: clocks(90_000),
            format: 1,
            newest_format: 2,
            ..lead("quorum", 2)
        };
        let old = StatusResponse { version: "1".into(), role: "replica".into(), ..StatusResponse::default() };
        let both = Overview::new(&[("a".into(), Ok(new.clone())), ("b".into(), Ok(old))]);
        assert!(both.upgrade.unwrap().ends_with("1 and 2. The older one can return until all nodes run the new one."));
        assert!(
            both.attention.iter().any(|a| a.starts_with("the clock of node 2 is 90.0 s ahead")),
            "{:?}",
            both.attention
        );
        let agree = StatusResponse { clocks: clocks(900), ..new };
        assert_eq!(clocks_differ(&agree), None);
        assert_eq!(Overview::new(&[("a".into(), Ok(agree))]).upgrade, None);
    }

    #[test]
    fn another_cluster_is_named_once_whatever_trouble_the_node_has() {
        for trouble in ["", "damage", "a rival", "expired; a rival"] {
            let s = StatusResponse { other_cluster: "a rival".into(), trouble: trouble.into(), ..lead("quorum", 0) };
            let attention = report_of(s).attention;
            assert_eq!(attention.iter().filter(|line| line.contains("a rival")).count(), 1, "{attention:?}");
        }
    }

    #[test]
    fn the_sentences_tell_what_a_failure_loses() {
        let r = report_of(lead("quorum", 2));
        assert_eq!(
            r.sentences[0],
            "Survives the failure of any 1 node now, without an operator and without loss (mode quorum, 3 of 3 nodes connected)."
        );
        assert_eq!(
            r.sentences[1],
            "If the primary died now, no acknowledged write would be lost; if all disks died now, the last 850 ms would be lost, 20 records (archive: file:///r)."
        );
        let new = report_of(StatusResponse { archived_lsn: 0, ..lead("async", 0) });
        assert_eq!(
            new.sentences[1],
            "If this disk died now, everything may be lost: no archived data is known yet (archive: file:///r)."
        );
        let no_base = ArchiveStatus { base_ts_us: 0, no_base: true, ..archive() };
        let without_base = report_of(StatusResponse { archive: Some(no_base), ..lead("async", 0) });
        assert!(without_base.sentences[1].contains("no base backup to restore from"), "{:?}", without_base.sentences);
        assert!(without_base.attention[0].contains("nothing can be restored"), "{:?}", without_base.attention);
        let unknown = ArchiveStatus { base_ts_us: 0, ..archive() };
        let unknown = report_of(StatusResponse { archive: Some(unknown), ..lead("async", 0) });
        assert!(unknown.sentences[1].contains("everything may be lost"), "{:?}", unknown.sentences);
        let gone = ArchiveStatus { gone: true, ..archive() };
        let gone = report_of(StatusResponse { archive: Some(gone), ..lead("async", 0) });
        assert!(gone.sentences[1].contains("the repository has disappeared"), "{:?}", gone.sentences);
        assert!(report_of(lead("async", 2)).sentences[1].contains("the last 10 records would be lost"));
        // A single voter commits without its learner.
        let mut with_learner = lead("quorum", 1);
        with_learner.members[1].part = "learner".into();
        assert!(report_of(with_learner).sentences[1].contains("the last 10 records would be lost"));
        let alone = report_of(StatusResponse { archive: None, ..lead("async", 0) });
        assert_eq!(alone.sentences[0], "Survives no node failure now (mode async, 1 of 1 nodes connected).");
        assert_eq!(alone.sentences[1], "If this disk died now, everything would be lost: no repository is configured.");
        assert!(alone.attention.is_empty());
    }

    #[test]
    fn warns_when_half_of_the_retained_log_is_not_archived() {
        let with = |needed_log_bytes, needed_log_bytes_max| {
            let archive = ArchiveStatus {
                repository: "file:///r".into(),
                needed_log_bytes,
                needed_log_bytes_max,
                ..ArchiveStatus::default()
            };
            report_of(StatusResponse { archive: Some(archive), ..lead("quorum", 2) })
        };
        for (needed, max) in [(0, 0), (0, 1), (512 << 20, 1 << 30)] {
            assert!(with(needed, max).attention.is_empty(), "{needed} of {max}");
        }
        for (needed, max) in [(1, 0), (1, 1), (2 << 30, 1 << 30)] {
            assert_eq!(with(needed, max).attention.len(), 1, "{needed} of {max}");
        }
        let r = with((512 << 20) + 1, 1 << 30);
        let what = "archive: 512.00 MiB of the log are not archived yet; at 1.00 GiB (storage.retained_log_bytes)";
        assert!(r.attention[0].starts_with(what), "{:?}", r.attention);
        assert_eq!((r.archive_needs_log_bytes, r.archive_needs_log_bytes_max), (Some((512 << 20) + 1), Some(1 << 30)));
    }

    #[test]
    fn warns_before_an_objective_is_violated() {
        let warnings = |lag_ms, predicted_rto_ms| {
            let archive = ArchiveStatus { lag_ms, predicted_rto_ms, rpo_ms: 10_000, rto_ms: 600_000, ..archive() };
            report_of(StatusResponse { archive: Some(archive), ..lead("quorum", 2) }).attention
        };
        assert!(warnings(5_000, 0).is_empty() && warnings(0, 450_000).is_empty());
        assert_eq!(warnings(6_000, 0), ["archive: 6.0 s behind; the objective recovery.rpo allows 10.0 s"]);
        let slow = "a restore would take about 8 min; the objective recovery.rto allows 10 min";
        assert_eq!(warnings(0, 480_000), [slow]);
    }

    #[test]
    fn problems_are_listed_and_the_newest_primary_is_used() {
        let old = StatusResponse { epoch: 1, node_id: 3, trouble: "fenced".into(), ..lead("quorum", 2) };
        let mut new = lead("quorum", 2);
        new.peers[0].connected = false;
        let answers =
            [("c:1".to_owned(), Ok(old)), ("a:1".to_owned(), Ok(new)), ("b:1".to_owned(), Err("refused".to_owned()))];
        assert_eq!(primary(&answers).unwrap().0, "a:1");
        let r = Overview::new(&answers);
        assert_eq!(
            r.attention,
            ["node 3: fenced", "b:1 does not answer: refused", "node 2 is not connected to the primary"]
        );
        assert_eq!(r.nodes.iter().map(|n| n.id).collect::<Vec<_>>(), [Some(3), Some(1), None, Some(2)]);
    }

    #[test]
    fn a_node_that_does_not_answer_is_listed_once() {
        let mut lead = lead("quorum", 2);
        lead.peers[1].addr = "c:1".to_owned();
        let answers = [("a:1".to_owned(), Ok(lead)), ("c:1".to_owned(), Err("refused".to_owned()))];
        let nodes: Vec<_> = Overview::new(&answers).nodes.into_iter().map(|n| (n.id, n.role)).collect();
        assert_eq!(nodes, [(1, "primary"), (3, "unreachable"), (2, "()")].map(|(id, r)| (Some(id), r.to_owned())));
    }

    #[test]
    fn without_a_primary_losses_are_unknown() {
        let r = report_of(StatusResponse { role: "replica".into(), ..lead("quorum", 2) });
        assert!(r.sentences[0].contains("writes wait until") && r.survives_node_failures.is_none());
        assert_eq!(r.attention, ["no primary; see `mainstay runbook no-primary`"]);
    }
}
