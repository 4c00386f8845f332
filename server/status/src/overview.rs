//! The facts and findings about a cluster, as `status -o json` and the console show them. Fields keep their names and types.

use mainstay_engine::limits::records_between;
use serde::Serialize;

use super::facts::{ClusterFacts, NodeFacts, PrimaryFacts, ReplicaFacts, RepositoryFacts};
use super::{
    EndpointResponse, Finding, Level, Verdict, attention, failovers, if_lost, judge, links, objectives, sentences,
    spares, zones,
};
use crate::format::plural::counted;
use crate::format::time::now_us;

/// The state of a cluster.
#[derive(Debug, Serialize)]
pub struct ClusterOverview {
    /// The overall verdict, which decides the exit code.
    pub verdict: Verdict,
    /// How many more nodes can fail. `None` without a primary.
    pub survives_node_failures: Option<u32>,
    /// The number of connected nodes with all data on their disks. After an instant restore, the others need the repository.
    complete_copies: Option<usize>,
    /// The commit mode, and the minimum number of copies in mode `sync`.
    mode: String,
    min_in_sync: Option<u64>,
    /// The impact of losing each node or zone. Empty without a primary, and if its release is older.
    if_lost: Vec<if_lost::ImpactEntry>,
    /// Table rows for people: what is lost, and what happens to the data and to writes. Empty without zones.
    #[serde(skip)]
    pub loss_table: Vec<[String; 3]>,
    primary_loss: Option<String>,
    bounded_loss: Option<failovers::LossBound>,
    /// The last failover in mode `async` with a bound.
    pub last_failover: Option<failovers::FailoverSummary>,
    /// Earlier failovers that have lost writes, or may have.
    pub earlier_failovers: Vec<failovers::FailoverSummary>,
    /// By how much the time of the cluster is ahead of the clocks of its machines.
    time_offset_ms: Option<i64>,
    archive_lag_ms: Option<u64>,
    /// Number of unarchived records. All records count while the end of the archive is not known.
    archive_lag_records: Option<u64>,
    /// Size of the log that is not yet archived, and the maximum kept for the archive.
    archive_needs_log_bytes: Option<u64>,
    archive_needs_log_bytes_max: Option<u64>,
    /// Age of the last test restore in milliseconds, and whether it succeeded.
    test_restore_age_ms: Option<u64>,
    test_restore_ok: Option<bool>,
    /// The sentence about the last test restore.
    #[serde(skip)]
    pub test_restore: Option<String>,
    /// Predicted time from the start of a restore until the cluster commits a write. Only known with an objective.
    predicted_restore_ms: Option<u64>,
    /// The RPO and the RTO.
    #[serde(flatten)]
    pub objectives: objectives::ObjectivesOverview,
    /// What a failure of nodes would cost, and what the loss of all disks would.
    pub sentences: [String; 2],
    /// What a restore to the newest write needs and the repository lacks.
    repository_damage: Option<String>,
    copy: Option<Copy>,
    /// Sentences about the copy, and about losses that were repaired.
    pub repository_sentences: Vec<String>,
    /// Whether the cluster survives the loss of a zone.
    #[serde(flatten)]
    pub zones: zones::ZonesOverview,
    /// The links to other clusters, if there are any.
    links: Option<links::LinksOverview>,
    /// What the spares can do, if there are any.
    pub spares: Option<String>,
    /// While the nodes run different versions: until when the older one can return.
    pub upgrade: Option<String>,
    /// All notes and warnings.
    pub findings: Vec<Finding>,
    /// A line for each warning.
    pub attention: Vec<String>,
    /// The cluster's ID.
    pub cluster: String,
    timeline: String,
    /// The members, and other endpoints that were asked.
    pub nodes: Vec<NodeRow>,
}

/// The second repository.
#[derive(Debug, Serialize)]
struct Copy {
    repository: String,
    /// What the loss of all nodes and of the first repository would cost. `None` if that may be everything.
    rpo_ms: Option<u64>,
    rpo_records: Option<u64>,
    test_restore_ok: Option<bool>,
}

/// The state of one node.
#[derive(Debug, Default, Serialize)]
pub struct NodeRow {
    /// The node's ID, or `None` for an unknown endpoint that does not answer.
    #[serde(rename = "node")]
    pub id: Option<u64>,
    /// The node's address for clients.
    pub addr: String,
    /// The node's current role.
    pub role: String,
    /// Only a node that answers has a version, an epoch, and watermarks other than `durable_lsn`.
    pub version: Option<String>,
    /// The newest epoch that the node has voted in.
    pub epoch: u64,
    /// The last record on the node's disk.
    pub durable_lsn: u64,
    /// The last record that the node knows to be committed.
    pub commit_lsn: u64,
    /// The last record that the node's reads see.
    pub applied_lsn: u64,
    /// The last record that the node knows to be archived.
    pub archived_lsn: u64,
    pub(crate) lag_records: u64,
    pub(crate) lag_ms: u64,
    /// If this is set, `lag_ms` is 0 and means nothing.
    pub(crate) lag_unknown: bool,
    damaged_files: u64,
    /// What keeps the node from doing its part. Empty if there is no trouble.
    pub trouble: String,
}

impl ClusterOverview {
    /// Combines the answers of all nodes.
    #[must_use]
    pub fn new(answers: &[EndpointResponse]) -> Self {
        Self::of(&ClusterFacts::new(answers, now_us()))
    }

    /// Judges the facts, and describes them.
    #[must_use]
    pub fn of(facts: &ClusterFacts) -> Self {
        let findings = judge(facts);
        let primary = facts.primary();
        let archive = primary.and_then(|p| p.archive.as_ref());
        let test = archive.and_then(|a| a.repository.test.as_ref());
        let best = facts.primary_node().map(|(_, node)| node).or_else(|| facts.nodes().next());
        let history = best.and_then(|node| node.identity.clone()).unwrap_or_default();
        Self {
            verdict: Verdict::of(&findings),
            survives_node_failures: primary.map(|p| p.tolerated_failures),
            complete_copies: facts.complete_copies(),
            mode: best.map(|node| node.mode.clone()).unwrap_or_default(),
            min_in_sync: best.and_then(|node| node.min_in_sync),
            if_lost: primary.map(if_lost::entries).unwrap_or_default(),
            loss_table: primary.map(if_lost::table).unwrap_or_default(),
            primary_loss: primary.map(sentences::primary_loss),
            bounded_loss: primary.and_then(failovers::bound),
            last_failover: primary.and_then(failovers::last),
            earlier_failovers: primary.map(failovers::earlier).unwrap_or_default(),
            time_offset_ms: primary.and_then(|p| p.time).map(|time| time.offset_ms),
            archive_lag_ms: archive.and_then(|a| a.repository.lag_ms),
            archive_lag_records: archive
                .and(primary)
                .map(|p| p.unarchived_records().unwrap_or_else(|| records_between(0, p.commit_lsn))),
            archive_needs_log_bytes: archive.map(|a| a.needed_log_bytes),
            archive_needs_log_bytes_max: archive.and_then(|a| a.needed_log_bytes_max),
            test_restore_age_ms: test.map(|test| facts.age_ms(test.ended_us)),
            test_restore_ok: test.map(|test| test.error.is_none()),
            test_restore: test.map(|test| sentences::test_restore(facts, test, "")),
            predicted_restore_ms: archive.and_then(|a| a.predicted_restore_ms),
            objectives: primary.map(objectives::ObjectivesOverview::new).unwrap_or_default(),
            sentences: sentences::headline(facts),
            repository_damage: archive.and_then(|a| Some(a.repository.damage.clone()?.what)),
            copy: primary.zip(archive.and_then(|a| a.copy.as_ref())).map(|(p, copy)| Copy::new(p, copy)),
            repository_sentences: primary.map(|p| sentences::repositories(facts, p)).unwrap_or_default(),
            zones: primary.map(zones::ZonesOverview::new).unwrap_or_default(),
            links: primary.and_then(|p| p.links.as_ref()?.state.as_ref()).map(links::LinksOverview::new),
            spares: primary.and_then(spares::sentence),
            upgrade: sentences::upgrade(facts),
            attention: attention(&findings),
            findings,
            cluster: history.cluster,
            timeline: history.timeline,
            nodes: rows(facts),
        }
    }

    /// Says for each link what the other cluster would miss if this one died now.
    pub fn link_sentences(&self) -> impl Iterator<Item = &String> {
        self.links.iter().flat_map(|all| &all.links).map(|link| &link.sentence)
    }

    /// The texts of the notes.
    pub fn notes(&self) -> impl Iterator<Item = &String> {
        self.findings.iter().filter(|f| f.kind.level() == Level::Note).map(|f| &f.text)
    }
}

impl Copy {
    fn new(primary: &PrimaryFacts, copy: &RepositoryFacts) -> Self {
        let loss = primary.copy_loss();
        Self {
            repository: copy.url.clone(),
            rpo_ms: loss.and_then(super::PotentialLoss::ms),
            rpo_records: loss.and_then(super::PotentialLoss::records),
            test_restore_ok: copy.test.as_ref().map(|test| test.error.is_none()),
        }
    }
}

/// Returns a row for each endpoint, and for each replica that only the primary has named.
fn rows(facts: &ClusterFacts) -> Vec<NodeRow> {
    let mut unlisted: Vec<_> = facts.primary().iter().flat_map(|p| &p.replicas).collect();
    let all = unlisted.clone();
    let mut out = Vec::new();
    for (addr, node) in &facts.endpoints {
        let is_it = |r: &&ReplicaFacts| node.as_ref().map_or(r.addr == *addr, |node| r.id == node.id);
        unlisted.retain(|r| !is_it(r));
        // The lag of a replica is unknown without its primary.
        let lag_unknown = node.as_ref().ok().is_none_or(|node| node.identity.is_some() && node.primary().is_none());
        let seen =
            all.iter().copied().find(is_it).map_or(NodeRow { lag_unknown, ..NodeRow::default() }, NodeRow::of_replica);
        let seen = NodeRow { addr: addr.clone(), ..seen };
        out.push(match node {
            Ok(node) => NodeRow::of_node(node, seen),
            Err(why) => NodeRow { role: "unreachable".to_owned(), trouble: why.clone(), ..seen },
        });
    }
    out.extend(unlisted.into_iter().map(NodeRow::of_replica));
    out
}

impl NodeRow {
    /// What the primary knows about another node.
    fn of_replica(r: &ReplicaFacts) -> Self {
        Self {
            id: Some(r.id),
            addr: r.addr.clone(),
            role: format!("({})", r.state),
            durable_lsn: r.durable_lsn,
            lag_records: r.lag_records,
            lag_ms: r.lag_ms.unwrap_or(0),
            lag_unknown: r.lag_ms.is_none(),
            ..Self::default()
        }
    }

    /// Adds what a node says about itself to what the primary has `seen`.
    fn of_node(node: &NodeFacts, seen: Self) -> Self {
        Self {
            id: Some(node.id),
            role: node.role.name().to_owned(),
            version: Some(node.version.clone()),
            epoch: node.epoch,
            durable_lsn: node.watermarks.durable,
            commit_lsn: node.watermarks.commit,
            applied_lsn: node.watermarks.applied,
            archived_lsn: node.watermarks.archived,
            damaged_files: node.damaged_files,
            trouble: node.problems.summary().unwrap_or_default(),
            ..seen
        }
    }

    /// Describes the lag in a cell of a table.
    pub fn lag(&self) -> String {
        match (self.lag_records, self.lag_unknown) {
            (0, true) => "?".to_owned(),
            (0, false) if self.lag_ms == 0 => "-".to_owned(),
            (records, true) => format!("{}, age unknown", counted(records, "record")),
            (records, false) => format!("{}, {}", counted(records, "record"), crate::format::size::millis(self.lag_ms)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::judge::tests::{archive, cluster, node, primary};
    use crate::problems::{Problem, ProblemKind};

    #[test]
    fn each_node_is_listed_once() {
        let mut facts = cluster(3);
        _ = facts.endpoints.remove(1);
        facts.endpoints[1].1 = Err("refused".to_owned());
        let nodes: Vec<_> = ClusterOverview::of(&facts).nodes.into_iter().map(|n| (n.id, n.role)).collect();
        assert_eq!(nodes, [(1, "primary"), (3, "unreachable"), (2, "(streaming)")].map(|(id, r)| (Some(id), r.into())));
    }

    #[test]
    fn what_is_unknown_is_not_shown_as_zero() {
        let mut facts = cluster(3);
        archive(&mut facts).repository.lag_ms = None;
        primary(&mut facts).replicas[0].lag_ms = None;
        let shown = ClusterOverview::of(&facts);
        assert_eq!((shown.archive_lag_ms, shown.archive_lag_records), (None, Some(20)));
        assert_eq!(
            shown.nodes.iter().map(NodeRow::lag).collect::<Vec<_>>(),
            ["-", "10 records, age unknown", "10 records, 3 ms"]
        );
        _ = facts.endpoints.remove(0);
        let shown = ClusterOverview::of(&facts);
        assert_eq!(
            (shown.verdict, shown.survives_node_failures, shown.nodes[0].lag()),
            (Verdict::Down, None, "?".into())
        );
        assert_eq!(shown.attention, ["no primary; see `mainstay runbook no-primary`"]);
    }

    #[test]
    fn only_warnings_need_attention() {
        let mut facts = cluster(3);
        archive(&mut facts).repository.is_on_own_disk = true;
        let shown = ClusterOverview::of(&facts);
        assert_eq!((shown.verdict, shown.attention.len(), shown.notes().count()), (Verdict::Ok, 0, 1));
        node(&mut facts, 2).problems.0.push(Problem::new(ProblemKind::DiskFull, "the disk is full"));
        let shown = ClusterOverview::of(&facts);
        assert_eq!(shown.verdict, Verdict::Warning);
        assert_eq!(shown.attention, ["node 2: the disk is full; see `mainstay runbook node-in-trouble`"]);
        let expected = r#"{"kind":"node_in_trouble","level":"warning","node":2,"runbook":"node-in-trouble","text":"node 2: the disk is full"}"#;
        assert_eq!(serde_json::to_string(&shown.findings[0]).unwrap(), expected);
    }
}
