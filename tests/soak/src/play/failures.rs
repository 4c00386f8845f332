//! Failures of processes, networks and disks, and their end.

use std::time::Duration;

use mainstay_drill::network::{CutDirection, SiteCut};
use tokio::time::Instant;

use super::{SETTLE_TIMEOUT, World};
use crate::cluster::Cluster;
use crate::damage::{self, DetectionDeadline};
use crate::judge;
use crate::node::{CLIENT_PORT, NodeRole, PEER_PORT, faketime};
use crate::story::Line;

/// More than a log segment holds.
const BULK_MIB: usize = 22;

fn cut(site: u32, line: &Line) -> SiteCut {
    let direction = match line.word(2) {
        "from" => CutDirection::From,
        "to" => CutDirection::To,
        _ => CutDirection::Both,
    };
    SiteCut { site, direction }
}

impl Cluster {
    /// Plays a step that concerns some nodes, and destroys no data.
    pub(super) async fn fail(&mut self, line: &Line) -> anyhow::Result<bool> {
        let ids = self.select(line.part()).await?;
        let lacks_proxies = match line.verb() {
            "cut" | "slow" | "narrow" => !self.setup.has("lines"),
            verb => verb == "hide" && !self.setup.has("front"),
        };
        if ids.is_empty() || lacks_proxies {
            return Ok(false);
        }
        match line.verb() {
            "snapshot" => self.save_disk(&ids).await?,
            "stop" => self.stop(&ids).await?,
            "hide" => self.front.cut(ids.iter().map(|id| cut(*id, line))),
            "start" | "restart" | "upgrade" => return self.restart(&ids, line).await,
            verb => {
                for &id in &ids {
                    match verb {
                        "kill" => self.node(id)?.kill().await,
                        "pause" => self.node(id)?.pause(true),
                        "cut" => self.cuts.push(cut(id, line)),
                        "slow" => self.network.set_round_trip(id, line.duration(2)?),
                        "narrow" => self.network.set_rate(id, line.word(2).parse()?),
                        _ if self.node(id)?.fill(true) => {}
                        _ => return Ok(false),
                    }
                }
            }
        }
        if matches!(line.verb(), "kill" | "stop") {
            ids.iter().for_each(|id| self.network.drop_connections(*id));
        }
        self.network.cut(self.cuts.clone());
        if matches!(line.verb(), "slow" | "narrow" | "hide" | "fill") {
            self.hampers.insert(line.verb().to_owned());
        }
        self.failed_at = Instant::now();
        Ok(true)
    }

    /// Copies the disks of all these nodes as of one moment.
    async fn save_disk(&mut self, ids: &[u32]) -> anyhow::Result<()> {
        let is_whole = self.on(NodeRole::Member).all(|node| ids.contains(&node.id));
        self.saved_at = is_whole.then(Instant::now);
        let running: Vec<_> = self.nodes.iter().filter(|n| ids.contains(&n.id) && !n.is_paused).map(|n| n.id).collect();
        for id in &running {
            self.node(*id)?.pause(true);
        }
        for id in ids {
            self.node(*id)?.save_disk().await?;
        }
        for id in &running {
            self.node(*id)?.pause(false);
        }
        Ok(())
    }

    /// A primary that exits with code 0 has left no acknowledged write behind.
    async fn stop(&mut self, ids: &[u32]) -> anyhow::Result<()> {
        let primary = self.status().await?.primary();
        for id in ids {
            if self.node(*id)?.stop().await?
                && let Some((_, epoch)) = primary.filter(|(primary, _)| ids == [*primary])
            {
                self.ledger.entries().handed_over.push((self.index, epoch));
            }
        }
        Ok(())
    }

    async fn restart(&mut self, ids: &[u32], line: &Line) -> anyhow::Result<bool> {
        let clock = line.option("clock");
        if clock.is_some() && faketime().is_none() {
            return Ok(false);
        }
        let binary = self.binaries.binary.clone();
        for id in ids {
            let node = self.node(*id)?;
            match line.verb() {
                "restart" => node.kill().await,
                "upgrade" => {
                    node.stop().await?;
                    node.binary.clone_from(&binary);
                    self.node(*id)?.backup_flags = self.backup_flags(*id)?;
                }
                _ => {}
            }
        }
        for id in ids {
            let node = self.node(*id)?;
            let omitted = line.has("bare").then(|| std::mem::take(&mut node.backup_flags));
            let started =
                self.start_node(*id, &line.option("mode").map(|m| format!("--mode {m}")).unwrap_or_default(), clock);
            let node = self.node(*id)?;
            node.backup_flags.extend(omitted.into_iter().flatten());
            node.is_odd |= started? && !line.rest().is_empty();
        }
        if clock.is_some() {
            let voters = self.on(NodeRole::Member).filter(|node| node.part == "voter").count();
            let odd = self.on(NodeRole::Member).filter(|node| node.is_odd).count();
            let mut entries = self.ledger.entries();
            entries.had_wrong_clock = true;
            entries.time_may_jump |= odd * 2 > voters;
        }
        self.failed_at = Instant::now();
        Ok(true)
    }

    /// Starts a node. Returns false if it runs already.
    pub(crate) fn start_node(&mut self, id: u32, once: &str, clock: Option<&str>) -> anyhow::Result<bool> {
        let own = self.node(id)?.address(PEER_PORT);
        let others: Vec<_> = self.addresses(NodeRole::Member, PEER_PORT).into_iter().filter(|a| *a != own).collect();
        let node = self.node(id)?;
        if node.is_running() {
            return Ok(false);
        }
        let is_founder = node.flags.iter().any(|flag| flag == "--peers");
        if node.side == NodeRole::Member && !is_founder && !node.data().exists() && !others.is_empty() {
            node.set_flag("--join", Some(&others.join(",")));
        }
        node.start(once, clock)?;
        Ok(true)
    }

    /// Whether nothing has happened but that nodes are down.
    pub(crate) fn has_only_dead_nodes(&self) -> bool {
        let is_plain = |node: &crate::node::SoakNode| node.side != NodeRole::Member || !node.is_odd && !node.is_spoiled;
        let bucket_fails = self.repository.as_ref().is_some_and(|store| store.fails);
        self.cuts.is_empty() && self.hampers.is_empty() && !bucket_fails && self.nodes.iter().all(is_plain)
    }

    /// Whether `recovery.enforce_rpo` may stop writes, because the repository fails or has vanished.
    pub(crate) fn may_miss_rpo(&self) -> bool {
        let is_unwell = self.repository.as_ref().is_some_and(|store| store.fails || store.harmed_at.is_some());
        is_unwell && self.setup.has("objectives")
    }

    pub(crate) fn must_take_writes(&self) -> bool {
        self.has_only_dead_nodes() && !self.may_miss_rpo()
    }

    /// Scrubs the members that hide damage. Returns whether any has been scrubbed.
    pub(crate) async fn scrub(&mut self) -> anyhow::Result<bool> {
        let shell = self.shell();
        let mut is_any = false;
        for node in self.on(NodeRole::Member).filter(|node| node.hidden.is_some()) {
            let output = shell.run(&format!("scrub --node {} --timeout 3s", node.address(CLIENT_PORT))).await?;
            // 4 means that it has found damage.
            if matches!(output.code, 0 | 4) {
                node.hidden.take_if(|hidden| *hidden == DetectionDeadline::UntilScrub);
                is_any = true;
            }
        }
        self.failed_at = Instant::now();
        Ok(is_any)
    }

    /// Makes the members read all damage that they may hide. Returns whether there is any.
    pub(crate) async fn reveal_damage(&mut self) -> anyhow::Result<bool> {
        let ids: Vec<_> = self.on(NodeRole::Member).filter(|node| node.hidden.is_some()).map(|node| node.id).collect();
        if ids.is_empty() {
            return Ok(false);
        }
        // This comes first, because a node does not answer while it starts.
        self.scrub().await?;
        for id in ids {
            let node = self.node(id)?;
            if node.hidden.take_if(|hidden| *hidden == DetectionDeadline::UntilStart).is_some() {
                node.stop().await?;
                self.start_node(id, "", None)?;
            }
        }
        self.wait_for_detection().await;
        Ok(true)
    }

    /// Writes enough to end a log segment. The values compress well, so they take little room anywhere else.
    pub(super) async fn write_bulk(&self) -> anyhow::Result<bool> {
        let client = self.client(NodeRole::Member)?;
        for _ in 0..BULK_MIB {
            if client.put("bulk", vec![b'x'; 1 << 20]).await.is_err() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl World {
    pub(super) fn hamper_links(&mut self, at: usize, line: &Line) -> anyhow::Result<bool> {
        match line.verb() {
            "cut" => self.cuts.push(cut(at as u32, line)),
            _ => self.between.set_round_trip(at as u32, line.duration(2)?),
        }
        self.between.cut(self.cuts.clone());
        Ok(self.links.iter().any(|(a, b)| [*a, *b].contains(&at)))
    }

    /// Ends all failures of a cluster. What a disk or a bucket has lost stays lost.
    pub(crate) async fn heal(&mut self, at: usize) -> anyhow::Result<()> {
        if self.clusters[at].must_miss().is_some() {
            self.clusters[at].status().await?;
        }
        if self.clusters[at].nodes.iter().any(|node| node.is_odd) {
            judge::try_archive(&mut self.clusters[at]).await?;
        }
        self.cuts.retain(|cut| cut.site != at as u32);
        self.between.cut(self.cuts.clone());
        self.between.set_round_trip(at as u32, Duration::ZERO);
        let cluster = &mut self.clusters[at];
        cluster.cuts.clear();
        cluster.network.cut(None);
        cluster.front.cut(None);
        cluster.hampers.clear();
        cluster.repository.iter_mut().chain(&mut cluster.copy).for_each(|store| store.set_failing(false));
        for id in 1..=cluster.nodes.len() as u32 {
            cluster.network.set_round_trip(id, Duration::ZERO);
            cluster.network.set_rate(id, 0);
            let node = cluster.node(id)?;
            node.fill(false);
            node.pause(false);
            if matches!(node.side, NodeRole::Member | NodeRole::Standby) {
                if node.is_odd {
                    node.stop().await?;
                }
                cluster.start_node(id, "", None)?;
            }
        }
        cluster.failed_at = Instant::now();
        Ok(())
    }

    /// Destroys data on some disks. The cluster may lose writes only if `status` has not promised to survive that.
    pub(super) async fn spoil(&mut self, at: usize, line: &Line) -> anyhow::Result<bool> {
        let cluster = &mut self.clusters[at];
        let mut ids = cluster.select(line.part()).await?;
        let is_set_back = line.verb() == "set-back";
        ids.retain(|id| !is_set_back || cluster.node(*id).is_ok_and(|node| node.has_saved_disk()));
        let is_left = cluster.on(NodeRole::Member).any(|n| n.part == "voter" && !n.is_spoiled && !ids.contains(&n.id));
        let can_restore = line.verb() == "damage" && cluster.repository.as_ref().is_some_and(|s| s.harmed_at.is_none());
        if ids.is_empty() || !(is_left || is_set_back || can_restore) {
            return Ok(false);
        }
        let is_whole = |node: &mut crate::node::SoakNode| ids.contains(&node.id) && !node.is_spoiled;
        let saved_at = cluster.saved_at.filter(|_| is_set_back && cluster.on(NodeRole::Member).all(is_whole));
        cluster.wait_for_detection().await;
        let members = cluster.on(NodeRole::Member).filter(|node| ids.contains(&node.id) || node.is_spoiled).count();
        let mut is_promised = cluster.status().await?.survives() >= members && cluster.has_only_dead_nodes();
        self.observe_others(at).await?;
        let cluster = &mut self.clusters[at];
        let mut happened = false;
        for node in cluster.nodes.iter_mut().filter(|node| ids.contains(&node.id)) {
            match line.verb() {
                "wipe" => node.wipe().await,
                "set-back" => node.set_back().await?,
                _ => {
                    let hidden = if line.has("log") { damage::log(&node.data()) } else { damage::table(&node.data()) };
                    if hidden.is_none() {
                        continue;
                    }
                    node.hidden = node.hidden.max(hidden);
                    cluster.was_damaged = true;
                }
            }
            node.is_spoiled = true;
            happened = true;
        }
        cluster.is_harmed = cluster.is_harmed || happened;
        cluster.failed_at = Instant::now();
        let before_start = Instant::now();
        for id in ids {
            cluster.start_node(id, "", None)?;
        }
        // A node that was rolled back votes with a wrong memory until it has caught up.
        is_promised = is_promised && (!is_set_back || cluster.settle(SETTLE_TIMEOUT).await?);
        if happened && !is_promised && members > 0 {
            self.ledger.excuse_since(at, saved_at, before_start);
        }
        Ok(happened)
    }
}
