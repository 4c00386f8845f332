//! Nodes that continue a cluster's data from a repository. They start with the command that `restore` prints.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::Instant;

use super::{SETTLE_TIMEOUT, World};
use crate::cluster::{Cluster, Store, last_error};
use crate::judge::{RestorableMoment, broken};
use crate::node::{CLIENT_PORT, NodeRole};
use crate::printed::StartCommand;
use crate::shell::CommandOutput;
use crate::until;

/// Maximum time until a restored or promoted node leads.
const LEAD_TIMEOUT: Duration = Duration::from_secs(40);

/// How a cluster is given up. By default, its nodes are dead, and its successor has all that the repository has.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Takeover {
    /// The old nodes keep running.
    pub(crate) is_beside: bool,
    /// The successor returns to the last mark.
    pub(crate) is_back: bool,
    /// The first repository is lost, too.
    pub(crate) is_from_copy: bool,
}

pub(crate) struct RestoredNode {
    pub(crate) id: u32,
    /// The flags of the printed command.
    flags: Vec<String>,
    /// All that `restore` has printed.
    said: String,
}

impl Cluster {
    /// Restores the newest state of the present timeline.
    pub(crate) async fn restore(&self, store: &Store, arguments: &str) -> anyhow::Result<CommandOutput> {
        let words = format!("restore --to-latest --repository {} {arguments}", store.url());
        let output = self.shell().run(&words).await?;
        match self.timelines.last().filter(|_| !output.has_succeeded() && output.err.contains("--timeline")) {
            Some(timeline) => self.shell().run(&format!("{words} --timeline {timeline}")).await,
            None => Ok(output),
        }
    }

    /// Adds a node with the data of a mark, or else the newest, and does not start it. The inner error is that of the restore.
    pub(crate) async fn add_restored(
        &mut self,
        is_from_copy: bool,
        mark: Option<&RestorableMoment>,
        flags: &str,
    ) -> anyhow::Result<Result<RestoredNode, String>> {
        let node = self.add_node("voter")?;
        node.side = NodeRole::Gone;
        let id = node.id;
        let data = node.data();
        let flags = format!("--data {} {flags}", data.display());
        let store = self.store(is_from_copy).context("there is no repository")?;
        let output = match mark {
            Some(mark) => self.restore_mark(store, mark, &flags).await?.ok_or_else(String::new),
            None => self.restore(store, &flags).await.map(|r| if r.has_succeeded() { Ok(r) } else { Err(r.err) })?,
        };
        let said = match output {
            Ok(output) => output.out,
            Err(why) => return Ok(Err(why)),
        };
        self.check_advice(&said).await?;
        let start = StartCommand::find(&said)?;
        ensure!(Path::new(&start.data) == data, broken("advice", format!("`restore` names another directory: {said}")));
        self.node(id)?.backup_flags = self.with_own_flags(&start.flags, id)?;
        Ok(Ok(RestoredNode { id, flags: start.flags, said }))
    }

    /// Starts a restored node beside its original.
    pub(super) async fn start_clone(&mut self) -> anyhow::Result<bool> {
        if self.repository.as_ref().is_none_or(|store| store.fails) || self.on(NodeRole::Rival).next().is_some() {
            return Ok(false);
        }
        let Ok(restored) = self.add_restored(false, None, "").await? else { return Ok(false) };
        self.node(restored.id)?.side = NodeRole::Rival;
        self.start_rivals()
    }

    pub(super) fn start_rivals(&mut self) -> anyhow::Result<bool> {
        self.on(NodeRole::Rival).try_for_each(|node| node.start("", None))?;
        let is_any = self.on(NodeRole::Rival).next().is_some();
        self.is_harmed |= is_any;
        Ok(is_any)
    }

    /// Returns the ID of the standby, if it could be promoted. Otherwise it is shut down.
    async fn promote_standby(&mut self) -> anyhow::Result<Option<u32>> {
        let shell = self.shell_of(NodeRole::Standby);
        let Some(standby) = self.on(NodeRole::Standby).next() else { return Ok(None) };
        let words = format!("cluster promote --accept-loss --yes --node {}", standby.address(CLIENT_PORT));
        if shell.run(&words).await?.code == 0 {
            standby.flags.retain(|flag| flag != "--standby");
            return Ok(Some(standby.id));
        }
        standby.kill().await;
        standby.side = NodeRole::Gone;
        Ok(None)
    }

    /// Makes the copy the only repository. No node that knows the first one returns.
    async fn lose_first_repository(&mut self) {
        for node in self.nodes.iter_mut().filter(|node| matches!(node.side, NodeRole::Rival | NodeRole::Standby)) {
            node.kill().await;
            node.side = NodeRole::Gone;
        }
        self.repository = self.copy.take();
        self.repository.iter_mut().for_each(|store| store.has_all_since = Some(Instant::now()));
    }

    /// The printed command has given the successor the copy, the schedule and the objectives of the old cluster.
    async fn check_settings(&mut self, restored: &RestoredNode) -> anyhow::Result<()> {
        if self.may_be_off {
            return Ok(());
        }
        let mut wrong = None;
        until(SETTLE_TIMEOUT, async || {
            let status = self.status().await?.json;
            let has = |field: &str| !status[field].is_null();
            let all = [
                ("copy", has("copy"), self.copy.is_some()),
                ("objectives", has("rpo_objective_ms") && has("rto_objective_ms"), self.setup.has("objectives")),
                ("schedule", restored.flags.concat().contains("backup.schedule"), self.setup.has("retention")),
            ];
            wrong = all.into_iter().find(|(_, is_there, is_wanted)| is_there != is_wanted).map(|(name, ..)| name);
            Ok(wrong.is_none())
        })
        .await?;
        wrong.map_or(Ok(()), |name| {
            Err(broken("advice", format!("the printed command is wrong about the {name}: {}", restored.said)))
        })
    }

    /// Lets other nodes join the successor.
    async fn regrow(&mut self) -> anyhow::Result<()> {
        if self.setup.has("nodes") {
            self.join("voter")?;
            self.join("voter")?;
            self.settle(SETTLE_TIMEOUT).await?;
        }
        Ok(())
    }

    async fn wait_for_successor(&mut self, id: u32) -> anyhow::Result<bool> {
        if until(LEAD_TIMEOUT, async || Ok(self.status().await?.primary().is_some())).await? {
            return Ok(true);
        }
        let said = self.status().await?.complaints() + &last_error(self.node(id)?);
        ensure!(!self.has_only_dead_nodes(), broken("stuck", format!("the successor does not lead: {said}")));
        Ok(false)
    }
}

impl World {
    /// Gives up all members, and continues from the standby or a repository.
    pub(crate) async fn take_over(&mut self, at: usize, how: Takeover) -> anyhow::Result<bool> {
        let cluster = &mut self.clusters[at];
        let mark = cluster.marks.last().filter(|_| how.is_back).cloned();
        let store = if how.is_from_copy { &mut cluster.copy } else { &mut cluster.repository };
        let Some(store) = store.as_mut().filter(|_| mark.is_some() == how.is_back) else { return Ok(false) };
        store.set_failing(false);
        let is_intact = store.harmed_at.is_none();
        // A copy lags, and a mark is older than the newest write.
        let is_newest = !how.is_back && !how.is_from_copy;
        self.observe_others(at).await?;
        let cluster = &mut self.clusters[at];
        for node in &mut cluster.nodes {
            if node.side == NodeRole::Rival || node.side == NodeRole::Member && !how.is_beside {
                node.kill().await;
            }
        }
        let has_load = cluster.load.set_steady(false).await;
        self.finish_background().await?;
        let is_alone = self.clusters.len() == 1;
        let cluster = &mut self.clusters[at];
        let standby = if is_newest { cluster.promote_standby().await? } else { None };
        let (id, restored) = match standby {
            Some(id) => (id, None),
            None => match cluster.add_restored(how.is_from_copy, mark.as_ref(), "").await? {
                Ok(restored) => (restored.id, Some(restored)),
                Err(why) if is_newest && is_intact && !cluster.is_harmed => {
                    return Err(broken("restore", format!("a restore fails: {why}")));
                }
                Err(_) => return Ok(false),
            },
        };
        cluster.on(NodeRole::Rival).for_each(|node| node.side = NodeRole::Gone);
        cluster.on(NodeRole::Member).for_each(|node| node.side = NodeRole::Rival);
        cluster.node(id)?.side = NodeRole::Member;
        cluster.is_harmed = true;
        match &mark {
            Some(mark) => self.ledger.excuse_since(at, Some(mark.after), Instant::now()),
            None => self.ledger.excuse(at, Instant::now(), is_newest && is_intact),
        }
        if how.is_from_copy {
            cluster.lose_first_repository().await;
        }
        if let Some(restored) = &restored {
            cluster.printed_flags = Some(restored.flags.clone());
            cluster.node(id)?.start("--take-over", None)?;
        }
        let leads = cluster.wait_for_successor(id).await?;
        cluster.confirm_users().await?;
        // Newer values return from linked clusters.
        if let Some(mark) = mark.filter(|_| leads && is_alone) {
            cluster.check_restored(NodeRole::Member, &mark).await?;
        }
        if let Some(restored) = restored.as_ref().filter(|_| leads && is_intact) {
            cluster.check_settings(restored).await?;
        }
        let said = restored.map(|restored| restored.said).unwrap_or_default();
        cluster.regrow().await?;
        cluster.reconnect()?;
        cluster.load.set_steady(has_load).await;
        self.note(said);
        Ok(true)
    }
}
