//! Buckets that misbehave, and clusters that continue the same data.

use std::time::Duration;

use anyhow::bail;
use mainstay_bucket::Answer;
use tokio::time::Instant;

use super::{SETTLE_TIMEOUT, World};
use crate::cluster::{Cluster, Store};
use crate::judge::broken;
use crate::node::{CLIENT_PORT, Side};
use crate::shell::Ran;
use crate::story::Line;

/// Lifecycle rules leave younger objects alone.
const RULE_AGE: Duration = Duration::from_secs(2);
/// Maximum time until a restored or promoted node leads.
const LEAD_TIMEOUT: Duration = Duration::from_secs(40);

impl Store {
    pub(super) fn set_failing(&mut self, fails: bool) {
        self.fails = fails;
        self.bucket.answer(move |_| fails.then(|| Answer::refusal(503, "ServiceUnavailable", "Try again later.")));
    }
}

impl Cluster {
    pub(super) fn misbehave(&mut self, line: &Line) -> anyhow::Result<bool> {
        let has_data = self.on(Side::Member).any(|node| node.part == "voter" && !node.is_spoiled);
        if !has_data && line.word(2).starts_with("forgets") && line.part() != "copy" {
            // No data would be left.
            return Ok(false);
        }
        let store = if line.part() == "copy" { &mut self.copy } else { &mut self.repository };
        let Some(store) = store else { return Ok(false) };
        let old = jiff::Timestamp::now() - RULE_AGE;
        match line.word(2) {
            "fails" => store.set_failing(true),
            "is-slow" => store.behavior.delay = Duration::from_millis(100),
            "forbids" => (store.behavior.no_delete, store.behavior.no_overwrite) = (true, true),
            "forgets-old" => store.bucket.edit(|objects| objects.retain(|_, object| object.written > old)),
            "forgets-newest" => store.bucket.edit(|objects| {
                let log = objects.iter().filter(|(name, _)| name.starts_with("wal/"));
                let mut by_age: Vec<_> = log.map(|(name, object)| (object.written, name.clone())).collect();
                by_age.sort_unstable();
                by_age.iter().rev().take(3).for_each(|(_, name)| drop(objects.remove(name)));
            }),
            "freezes" => store.bucket.edit(|objects| {
                let data = objects.iter_mut().filter(|(name, _)| name.starts_with("sst/") || name.starts_with("wal/"));
                data.for_each(|(_, object)| object.is_frozen = object.written <= old);
            }),
            _ => bail!("unknown step: {line}"),
        }
        store.bucket.set(store.behavior);
        if line.word(2).starts_with("forgets") || line.word(2) == "freezes" {
            store.harmed_at = Some(Instant::now());
        }
        Ok(true)
    }

    /// Restores the newest state of the present timeline.
    pub(crate) async fn restore(&self, store: &Store, arguments: &str) -> anyhow::Result<Ran> {
        let words = format!("restore --to-latest --repository {} {arguments}", store.url());
        let ran = self.shell().run(&words).await?;
        match self.timelines.last().filter(|_| ran.code != 0 && ran.err.contains("--timeline")) {
            Some(timeline) => self.shell().run(&format!("{words} --timeline {timeline}")).await,
            None => Ok(ran),
        }
    }

    /// Adds a node with restored data, and does not start it. Returns its ID, or the error of the restore.
    async fn add_restored(&mut self) -> anyhow::Result<Result<u32, String>> {
        let node = self.add_node("voter")?;
        node.side = Side::Gone;
        let (id, data) = (node.id, node.data());
        let Some(store) = &self.repository else { bail!("there is no repository") };
        let ran = self.restore(store, &format!("--data {}", data.display())).await?;
        Ok(if matches!(ran.code, 0 | 3) { Ok(id) } else { Err(ran.err) })
    }

    /// Starts a restored node beside its original, with the same settings.
    pub(super) async fn start_clone(&mut self) -> anyhow::Result<bool> {
        if self.repository.as_ref().is_none_or(|store| store.fails) || self.on(Side::Rival).next().is_some() {
            return Ok(false);
        }
        let Ok(id) = self.add_restored().await? else { return Ok(false) };
        self.node(id)?.side = Side::Rival;
        self.start_rivals()
    }

    pub(super) fn start_rivals(&mut self) -> anyhow::Result<bool> {
        self.on(Side::Rival).try_for_each(|node| node.start("", None))?;
        let is_any = self.on(Side::Rival).next().is_some();
        self.is_harmed |= is_any;
        Ok(is_any)
    }

    /// Promotes the standby, or else restores a node. Returns its ID, or why neither is possible.
    async fn find_successor(&mut self) -> anyhow::Result<Result<u32, String>> {
        let shell = self.shell_of(Side::Standby);
        if let Some(standby) = self.on(Side::Standby).next() {
            let words = format!("cluster promote --accept-loss --yes --node {}", standby.address(CLIENT_PORT));
            if shell.run(&words).await?.code == 0 {
                standby.flags.retain(|flag| flag != "--standby");
                return Ok(Ok(standby.id));
            }
            standby.kill().await;
            standby.side = Side::Gone;
        }
        let restored = self.add_restored().await?;
        if let Ok(id) = restored {
            let flag = if self.machine.knows("--take-over") { "--take-over" } else { "" };
            self.node(id)?.start(flag, None)?;
        }
        Ok(restored)
    }
}

impl World {
    /// Gives up all members, and continues from the repository. With `is_beside`, they keep running.
    pub(crate) async fn take_over(&mut self, at: usize, is_beside: bool) -> anyhow::Result<bool> {
        let Some(store) = &mut self.clusters[at].repository else { return Ok(false) };
        store.set_failing(false);
        let is_intact = store.harmed_at.is_none();
        self.observe_others(at).await?;
        let cluster = &mut self.clusters[at];
        for node in
            cluster.nodes.iter_mut().filter(|node| node.side == Side::Rival || node.side == Side::Member && !is_beside)
        {
            node.kill().await;
        }
        let has_load = cluster.load.set_steady(false).await;
        self.finish_background().await?;
        let cluster = &mut self.clusters[at];
        let id = match cluster.find_successor().await? {
            Ok(id) => id,
            Err(why) if is_intact && !cluster.is_harmed => {
                return Err(broken("restore", format!("a restore fails: {why}")));
            }
            Err(_) => return Ok(false),
        };
        cluster.on(Side::Rival).for_each(|node| node.side = Side::Gone);
        cluster.on(Side::Member).for_each(|node| node.side = Side::Rival);
        cluster.node(id)?.side = Side::Member;
        cluster.is_harmed = true;
        self.ledger.excuse(at, Instant::now(), is_intact);
        if !crate::until(LEAD_TIMEOUT, async || Ok(cluster.status().await?.primary().is_some())).await? {
            let complaints = cluster.status().await?.complaints();
            anyhow::ensure!(
                !cluster.has_only_dead_nodes(),
                broken("stuck", format!("the successor does not lead: {complaints}"))
            );
        }
        cluster.confirm_users().await?;
        if cluster.setup.has("nodes") {
            cluster.join("voter")?;
            cluster.join("voter")?;
            cluster.settle(SETTLE_TIMEOUT).await?;
        }
        cluster.reconnect()?;
        cluster.load.set_steady(has_load).await;
        Ok(true)
    }
}
