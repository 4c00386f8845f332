//! Checks with the other nodes that a starting node has the right data directory.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::ClusterId;
use mainstay_engine::store::Identity;
use mainstay_replication::driver::Driver;
use mainstay_replication::rule::{DiskId, Part};

use super::RestartReason;
use super::addresses::NodeAddresses;
use crate::archive::Archive;
use crate::config::Config;
use crate::host::{PeerClient, PeerIdentity};

/// Maximum time that a starting node waits for answers of the other nodes. Also the pause before it asks them again.
const ASK_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum wait for the members of the old cluster. If one of them answers, the node must not give up its data.
const ASK_MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two comparisons with the other members.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);

/// Fails if the directory contains the data of another node.
pub(super) fn check_owner(config: &Config, driver: &Driver) -> anyhow::Result<()> {
    let cluster = driver.cluster();
    let rule = cluster.configuration.as_ref().map(|c| &c.rule);
    let owner = rule.and_then(|r| r.member(driver.promise().disk));
    match owner.filter(|m| m.node.0 != config.node_id) {
        None => Ok(()),
        Some(owner) => anyhow::bail!(
            "{} contains the data of node {}, but this is node {}; start it with --node-id {}, or choose another directory \
             with --data",
            config.data.display(),
            owner.node,
            config.node_id,
            owner.node
        ),
    }
}

/// Fails if a witness was given restored data. The other nodes would wait for that data forever.
pub(super) fn check_witness(config: &Config, driver: &Driver, has_data: bool) -> anyhow::Result<()> {
    let would_create = config.join.is_empty() && driver.cluster().configuration.is_none();
    anyhow::ensure!(
        !(has_data && would_create && config.part == Part::Witness),
        "{} contains data, but a witness keeps no data; restore on the machine of a voter, and start this node with an empty directory",
        config.data.display()
    );
    Ok(())
}

/// Warns if the configured part differs from the one that this node has. That is no error, because an operator may have
/// promoted a learner, or leave out the flag at a restart.
pub(super) fn check_part(config: &Config, driver: &Driver) {
    let Some(part) = driver.promise().part().filter(|part| *part != config.part) else { return };
    let parts = [part, config.part];
    if parts.contains(&Part::Voter) && parts.contains(&Part::Spare) {
        // The cluster exchanges these parts by itself.
        return;
    }
    if config.part == Part::Voter && part == Part::Learner {
        let id = config.node_id;
        return tracing::warn!(
            "this node stays a learner, because --part counts only when a node joins. To make it a voter, run `mainstay \
             cluster add-voter {id}`"
        );
    }
    tracing::warn!(
        "this node stays a {}, because --part counts only when a node joins. To make it a {1}, run `mainstay cluster remove \
         {2}`, and start it with an empty data directory, --join and --part {1}",
        part.as_str(),
        config.part.as_str(),
        config.node_id
    );
}

/// Fails if the configured mode differs from the cluster's mode. The setting has no effect on an existing cluster, so
/// ignoring it would mislead the operator.
pub(super) fn check_mode(config: &Config, driver: &Driver) -> anyhow::Result<()> {
    match (config.mode, driver.cluster().configuration.as_ref().map(|c| c.rule.mode)) {
        (Some(wanted), Some(mode)) if wanted != mode => anyhow::bail!(
            "this cluster runs in mode {mode}, but this node was started with mode {wanted}; remove replication.mode \
             (--mode), or change the mode of the running cluster with `mainstay cluster mode {wanted}`"
        ),
        _ => check_bound(config, driver),
    }
}

/// Fails if the configured bound or loss policy of mode `async` differs from the cluster'peer.
fn check_bound(config: &Config, driver: &Driver) -> anyhow::Result<()> {
    let cluster = driver.cluster();
    let Some(policy) = cluster.configuration.as_ref().map(|c| &c.rule.policy) else { return Ok(()) };
    if config.max_lag.is_some_and(|wanted| policy.max_lag != Some(wanted))
        || config.accepts_loss.is_some_and(|wanted| policy.accepts_loss != wanted)
    {
        anyhow::bail!(
            "this cluster runs with --loss {} and {}, but this node was started with other values; remove replication.loss \
             and replication.max_lag, or change the running cluster with `mainstay cluster mode async`",
            if policy.accepts_loss { "auto" } else { "never" },
            policy.max_lag.map_or_else(|| "without --max-lag".to_owned(), |max_lag| format!("--max-lag {max_lag}"))
        );
    }
    Ok(())
}

/// What the other nodes say about the data of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerVerdict {
    /// The other nodes are silent or empty. This node runs, and asks again.
    Unknown,
    /// The data belongs to the cluster of the other nodes, or there is nothing to compare.
    Agree,
    /// The cluster that this node must join was restored from a backup, and does not know this node. The operator allows
    /// to set the data aside.
    Restored,
}

/// What the node at an address has said about itself.
struct Answer<'a> {
    addr: &'a str,
    peer: PeerIdentity,
}

#[derive(Clone)]
pub(super) struct DataDirectoryCheck<'a> {
    pub(super) config: &'a Config,
    pub(super) driver: Arc<Driver>,
    pub(super) peers: &'a dyn PeerClient,
    pub(super) own_addr: String,
    /// The address that the port for peers is bound to.
    pub(super) bound: SocketAddr,
    /// Read after a completed transfer was installed.
    pub(super) identity: Option<Identity>,
}

impl DataDirectoryCheck<'_> {
    pub(super) fn addresses(&self) -> NodeAddresses<'_> {
        NodeAddresses { config: self.config, peers: self.peers, own: &self.own_addr, bound: self.bound }
    }

    /// Asks the nodes at `addrs` at the same time. Returns the answers that arrive within `timeout`, in the order of `addrs`.
    async fn ask_all<'a>(&self, addrs: &[&'a str], timeout: Duration) -> Vec<Answer<'a>> {
        let results = futures::future::join_all(addrs.iter().map(|addr| self.peers.identify(addr, timeout))).await;
        let mut answers = Vec::new();
        for (addr, result) in addrs.iter().zip(results) {
            if let Ok(peer) = result {
                answers.push(Answer { addr, peer });
            }
        }
        answers
    }

    /// Repeats the check until another node agrees, and then compares the timelines of the members. Returns only if the
    /// node must restart to join a restored cluster.
    pub(super) async fn repeat(&self, archive: &Archive) -> anyhow::Result<RestartReason> {
        loop {
            match self.ask_others().await? {
                PeerVerdict::Unknown => tokio::time::sleep(ASK_TIMEOUT).await,
                PeerVerdict::Agree => break,
                PeerVerdict::Restored => return Ok(RestartReason::NewData),
            }
        }
        loop {
            archive.ownership.set_other_peer(self.other_cluster().await);
            tokio::time::sleep(COMPARE_INTERVAL).await;
        }
    }

    /// Finds a node at the address of a member that continues the data of this cluster on another timeline, without this
    /// node. It may have been restored, or have joined a promoted standby.
    async fn other_cluster(&self) -> Option<String> {
        let identity = self.driver.store()?.identity();
        let disk = self.driver.promise().disk;
        let configuration = self.driver.cluster().configuration.clone()?;
        let others = configuration.all_members().filter(|m| m.disk != disk);
        let addrs: Vec<_> = others.map(|m| m.addr.as_str()).collect();
        let answers = self.ask_all(&addrs, ASK_TIMEOUT).await;
        let Answer { addr, peer } = answers.iter().find(|answer| continues_without(&answer.peer, identity, disk))?;
        Some(format!(
            "node {} at {addr} belongs to another cluster, which continues the same data with timeline {}; stop one of the two \
             clusters",
            peer.node, peer.timeline
        ))
    }

    /// Finds a node among `answers` that belongs to a restored cluster which this node must join. Such a node has another
    /// timeline of this cluster and does not know this node's disk. While another member still runs with the old timeline,
    /// this node stays with it.
    async fn restored<'a>(&self, identity: Identity, answers: &'a [Answer<'a>]) -> Option<&'a Answer<'a>> {
        let disk = self.driver.promise().disk;
        let is_to_join = |answer: &Answer<'_>| self.config.join.iter().any(|addr| addr == answer.addr);
        let restored =
            answers.iter().find(|answer| is_to_join(answer) && continues_without(&answer.peer, identity, disk))?;
        let configuration = self.driver.cluster().configuration.clone();
        let members = configuration.iter().flat_map(|c| c.all_members()).filter(|m| m.disk != disk);
        let asked = members.map(|m| self.peers.identify(&m.addr, ASK_MEMBERS_TIMEOUT));
        let members = futures::future::join_all(asked).await;
        let is_old = |peer: &PeerIdentity| !peer.is_self && peer.timeline == identity.timeline;
        (!members.iter().flatten().any(is_old)).then_some(restored)
    }

    /// Checks the directory of a witness. It has no timeline, so only the members' disks show a replaced cluster.
    async fn ask_as_witness(&self) -> anyhow::Result<PeerVerdict> {
        let promise = self.driver.promise();
        let config = self.config;
        let Some(old) = promise.configuration.as_ref().filter(|_| promise.part() == Some(Part::Witness)) else {
            return Ok(PeerVerdict::Agree);
        };
        let named = config.peers.values().chain(&config.join).chain(old.all_members().map(|m| &m.addr));
        let named: BTreeSet<&String> = named.filter(|addr| **addr != self.own_addr).collect();
        let named: Vec<_> = named.into_iter().map(String::as_str).collect();
        let is_old = |peer: &PeerIdentity| old.all_members().any(|m| peer.disks.contains(&m.disk));
        let mut stranger = None;
        // A member that is only slow gets a second chance.
        for timeout in [ASK_TIMEOUT, ASK_MEMBERS_TIMEOUT] {
            let mut answers = self.ask_all(&named, timeout).await;
            answers.retain(|answer| !answer.peer.is_self);
            if answers.iter().any(|answer| is_old(&answer.peer)) {
                return Ok(PeerVerdict::Agree);
            }
            answers.retain(|answer| !answer.peer.disks.is_empty() && answer.peer.cluster != ClusterId(0));
            stranger = answers.pop();
            if stranger.is_none() {
                break;
            }
        }
        let Some(Answer { addr, peer }) = stranger else { return Ok(PeerVerdict::Unknown) };
        if config.replace_data == Some(peer.timeline) {
            return Ok(PeerVerdict::Restored);
        }
        anyhow::bail!(
            "node {} at {addr} knows no member of the cluster in which this witness has voted. If it was restored from a backup \
             and replaces that cluster, start this node with --join {addr} --replace-data {}. If it is only a clone, stop it",
            peer.node,
            peer.timeline
        )
    }

    /// Fails if the directory belongs to another cluster, or if it is a copy and the node with the original is running.
    pub(super) async fn ask_others(&self) -> anyhow::Result<PeerVerdict> {
        let Some(identity) = self.identity else { return self.ask_as_witness().await };
        let config = self.config;
        let cluster = identity.cluster;
        let cluster_view = self.driver.cluster();
        let original =
            cluster_view.configuration.as_ref().and_then(|c| c.rule.by_node(self.driver.me())).map(|m| &m.addr);
        // This node is already listening, so it must not ask itself.
        let own_port = format!(":{}", self.bound.port());
        let original = original.filter(|addr| !addr.ends_with(&own_port));
        let others = config.peers.values().chain(&config.join).filter(|addr| **addr != self.own_addr);
        let named: Vec<_> = others.clone().chain(original).map(String::as_str).collect();
        let answers = self.ask_all(&named, ASK_TIMEOUT).await;
        let is_foreign = |peer: &PeerIdentity| peer.cluster != cluster && peer.cluster != ClusterId(0);
        // Through a mapped port or a proxy, this node can still reach itself. Another cluster counts only at a configured
        // address, because any node may have taken the former address of this one.
        let is_ignored = |answer: &Answer<'_>| {
            answer.peer.is_self || (is_foreign(&answer.peer) && others.clone().all(|other| other != answer.addr))
        };
        let (ignored, answers): (Vec<_>, Vec<_>) = answers.into_iter().partition(is_ignored);
        if named.len() == ignored.len() {
            return Ok(PeerVerdict::Agree);
        }
        let data = config.data.display();
        let is_same_node = |peer: &PeerIdentity| peer.node.0 == config.node_id && !is_foreign(peer);
        let is_original =
            |answer: &&Answer<'_>| original.is_some_and(|addr| addr == answer.addr) && is_same_node(&answer.peer);
        if let Some(Answer { addr, .. }) = answers.iter().find(is_original) {
            anyhow::bail!(
                "{data} is a copy: node {} is running at {addr}. If this directory is to replace that node, stop that node \
                 for good. Otherwise, start this one with an empty directory and another --node-id",
                config.node_id
            );
        }
        // One node of this cluster is enough. Otherwise a single wrong node could keep all others from starting.
        if answers.iter().any(|answer| answer.peer.cluster == cluster) {
            let Some(Answer { addr, peer }) = self.restored(identity, &answers).await else {
                return Ok(PeerVerdict::Agree);
            };
            // The other members may only be starting. So the operator decides whether the restored cluster is a mere clone.
            if config.replace_data == Some(peer.timeline) {
                return Ok(PeerVerdict::Restored);
            }
            anyhow::bail!(
                "{data} contains data of timeline {}, but node {} at {addr} was restored from a backup with the new timeline \
                 {}. If it replaces the cluster, start this node with --replace-data {2}: it then sets its data aside and \
                 joins. If it is only a clone, stop it, or remove it from --join",
                identity.timeline,
                peer.node,
                peer.timeline
            );
        }
        if let Some(Answer { addr, peer }) = answers.iter().find(|answer| is_foreign(&answer.peer)) {
            anyhow::bail!(
                "{data} contains data of cluster {cluster}, but node {} at {addr} belongs to cluster {}; choose another \
                 directory with --data",
                peer.node,
                peer.cluster
            );
        }
        // Of the nodes without data, only a member can agree, such as a witness.
        let disk = self.driver.promise().disk;
        Ok(if answers.iter().any(|answer| answer.peer.disks.contains(&disk)) {
            PeerVerdict::Agree
        } else {
            PeerVerdict::Unknown
        })
    }
}

/// Whether `peer` is a member of a cluster that continues the data of `own` on another timeline, and does not know `disk`.
fn continues_without(peer: &PeerIdentity, own: Identity, disk: DiskId) -> bool {
    let is_other_timeline = peer.cluster == own.cluster && peer.timeline != own.timeline;
    is_other_timeline && !peer.disks.is_empty() && !peer.disks.contains(&disk)
}
