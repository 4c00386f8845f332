//! What operators do. Each step also checks that exit code 0 means what the command says.

use std::fs;
use std::time::Duration;

use super::World;
use crate::cluster::{Cluster, NODES_MAX};
use crate::judge::{broken, effects};
use crate::ledger::{Change, Outcome};
use crate::load::SHARED;
use crate::node::{CLIENT_PORT, NodeRole};
use crate::story::Line;

/// Maximum time until a cluster works again after a command.
const RESUME_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of records of an import. At its rate, they take about 4 s.
const IMPORT_RECORDS: usize = 1000;
/// Maximum time until a new link has copied the data.
const LINK_TIMEOUT: Duration = Duration::from_secs(30);

impl World {
    /// Replaces `$primary`, `$replica` and `$extra` with the ID of such a node, `$other` with a linked cluster, `$conflict`
    /// with the ID of a conflict, and `$scratch` with a URL. Returns the words, or `None` if there is no such thing.
    async fn expand(&mut self, at: usize, line: &Line) -> anyhow::Result<Option<Vec<String>>> {
        let mut words = Vec::new();
        for word in line.rest() {
            words.push(match word.strip_prefix('$') {
                Some("other") => self.partners(at).first().map(|other| self.clusters[*other].name().to_owned()),
                Some("conflict") => self.clusters[at].conflicts().await?.first().and_then(|conflict| {
                    self.taken.extend(conflict["key"].as_str().map(str::to_owned));
                    conflict["id"].as_str().map(str::to_owned)
                }),
                Some("scratch") => Some(format!("file://{}", self.clusters[at].dir.join("scratch").display())),
                Some(part) => self.clusters[at].select(part).await?.first().map(u32::to_string),
                None => Some(word.clone()),
            });
        }
        Ok(words.into_iter().collect())
    }

    /// Runs a command. With `&` at its end, the story goes on meanwhile.
    pub(super) async fn run(&mut self, at: usize, line: &Line) -> anyhow::Result<bool> {
        let Some(words) = self.expand(at, line).await? else { return Ok(false) };
        while let Some(finished) = self.background.try_join_next() {
            finished??;
        }
        let cluster = &mut self.clusters[at];
        let shell = cluster.shell();
        let command = format!("{} --timeout 4s", words.join(" ").trim_end_matches('&'));
        cluster.may_be_pruned |= line.has("prune");
        if line.has("&") {
            self.background.spawn(async move { shell.run(&command).await.map(drop) });
            return Ok(true);
        }
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        let is_unasked = words[0] == "cluster" && !line.has("--yes") && cluster.must_take_writes();
        if is_unasked {
            cluster.wait_for_detection().await;
        }
        let has_worked = is_unasked && cluster.works(NodeRole::Member, Duration::ZERO).await?;
        let before = effects::ClusterFacts::command(cluster, &words).await?;
        let primary = before.status.primary();
        let voters = if line.has("replace") && has_worked { cluster.voters().await? } else { None };
        let output = shell.run(&command).await?;
        if output.is_unknown() {
            return Ok(false);
        }
        cluster.check_advice(&output.err).await?;
        if self.expects_success && output.code != 0 {
            return Err(broken(
                "command",
                format!("`{command}` exits with {}: {}{}", output.code, output.err, output.out),
            ));
        }
        // `backup off` succeeds only with nodes that were started without their backup settings.
        if output.code == 0 && self.background.is_empty() && (cluster.is_undisturbed() || line.has("off")) {
            effects::check(cluster, &words, &before, &output).await?;
        }
        if let Some(before) = voters.filter(|_| output.code == 0)
            && let Some(after) = cluster.voters().await?.filter(|after| *after < before)
        {
            return Err(broken("command", format!("`{command}` has left {after} of {before} voters")));
        }
        match words[..] {
            ["backup", "off", ..] => cluster.may_be_off = true,
            ["cluster", "remove" | "replace", id, ..] => cluster.note_removal(id.parse()?, output.code == 0).await?,
            ["cluster", "switchover", ..] if output.code == 0 && cluster.has_only_dead_nodes() => {
                self.ledger.entries().handed_over.extend(primary.map(|(_, epoch)| (at, epoch)));
            }
            ["cluster", "correct-time", ..] => self.ledger.entries().time_may_jump = true,
            ["backup", "create" | "restore-point", ..] if output.code == 0 => {
                cluster.check_backup(&command, output.json()).await?
            }
            ["backup", "create", ..] if output.code == 1 && before.status.is_fine && cluster.can_back_up() => {
                return Err(broken(
                    "command",
                    format!("`status` is fine, but `{command}` fails: {}{}", output.err, output.out),
                ));
            }
            _ => {}
        }
        if has_worked && !cluster.works(NodeRole::Member, RESUME_TIMEOUT).await? {
            return Err(broken(
                "command",
                format!("`{command}` has stopped the cluster without asking: {}", output.err),
            ));
        }
        self.note(format!("  exit {} {}", output.code, output.err.lines().next().unwrap_or_default()));
        Ok(true)
    }

    pub(crate) async fn finish_background(&mut self) -> anyhow::Result<()> {
        while let Some(finished) = self.background.join_next().await {
            finished??;
        }
        Ok(())
    }

    /// Accepts a loss, and declares nodes destroyed if the command asks for that.
    pub(crate) async fn promote(&mut self, at: usize) -> anyhow::Result<bool> {
        self.observe_others(at).await?;
        let cluster = &mut self.clusters[at];
        let words = "cluster promote --accept-loss --yes";
        let mut output = cluster.shell().run(words).await?;
        if output.code != 0 && output.err.contains("--destroyed") {
            // A node that cannot open its files runs for a while. Without other failures, only such a node does not answer.
            let is_clear = cluster.cuts.is_empty() && cluster.hampers.is_empty();
            let lost = cluster.on(NodeRole::Member).filter_map(|n| {
                let may_lack_data = is_clear && !n.is_paused || !n.data().join("IDENTITY").exists();
                (!n.is_running() || n.is_spoiled && may_lack_data).then_some(n)
            });
            let mut ids: Vec<_> = lost.map(|node| node.id).collect();
            // A witness has no data, so it looks empty.
            loop {
                let list: Vec<_> = ids.iter().map(u32::to_string).collect();
                output = cluster.shell().run(&format!("{words} --destroyed {}", list.join(","))).await?;
                let alive = ids.iter().position(|id| output.err.contains(&format!("node {id} answers, so it is not")));
                let Some(alive) = alive else { break };
                ids.remove(alive);
            }
            // Their data no longer counts.
            cluster.on(NodeRole::Member).filter(|node| ids.contains(&node.id)).for_each(|node| node.is_spoiled = true);
        }
        // 7 means that the outcome is unknown.
        if matches!(output.code, 0 | 7) {
            self.ledger.open_excuse(at);
            cluster.is_harmed = true;
            cluster.primary().await?;
            cluster.confirm_users().await?;
            cluster.reconnect()?;
        }
        self.note(format!("  exit {} {}", output.code, output.err));
        Ok(output.code == 0)
    }

    /// Starts an import. If it succeeds, all its records count as acknowledged.
    pub(super) fn import(&mut self, at: usize) -> anyhow::Result<()> {
        let cluster = &self.clusters[at];
        let prefix = cluster.load.new_key("import");
        let value = "x".repeat(100);
        let keys: Vec<_> = (0..IMPORT_RECORDS).map(|n| format!("{prefix}/{n}")).collect();
        let file = cluster.dir.join(prefix.replace('/', "-") + ".jsonl");
        fs::write(
            &file,
            keys.iter().map(|key| format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n")).collect::<String>(),
        )?;
        let numbers: Vec<_> =
            keys.into_iter().map(|key| self.ledger.send(at, vec![key], Change::Put(value.clone()))).collect();
        let shell = cluster.shell();
        let ledger = std::sync::Arc::clone(&self.ledger);
        self.background.spawn(async move {
            if shell.run(&format!("import {} --max-rate 30KiB", file.display())).await?.code == 0 {
                numbers.into_iter().for_each(|number| ledger.answer(number, Outcome::acked("committed", 0)));
            }
            Ok(())
        });
        Ok(())
    }

    pub(crate) fn partners(&self, at: usize) -> Vec<usize> {
        self.links
            .iter()
            .filter_map(|(a, b)| [(*a, *b), (*b, *a)].into_iter().find(|(one, _)| *one == at))
            .map(|p| p.1)
            .collect()
    }

    /// Lets `joining` join `inviting`. Unless the link `is_direct`, it passes proxies that can cut it.
    pub(crate) async fn link(&mut self, inviting: usize, joining: usize, is_direct: bool) -> anyhow::Result<bool> {
        let mut flags = |from: usize, to: usize| {
            let cluster = &self.clusters[to];
            let proxy = |id| {
                let listen = format!("{}:0", cluster.ip(id));
                let node = format!("{}:{CLIENT_PORT}", cluster.ip(id));
                self.between.add_proxy(&listen, move |_| Some(from as u32), to as u32, node)
            };
            let name = format!("--name {}", cluster.name());
            let addresses = (1..=NODES_MAX).map(proxy).collect::<anyhow::Result<Vec<_>>>()?;
            anyhow::Ok(if is_direct { name } else { format!("{name} --addresses {}", addresses.join(",")) })
        };
        let invite = flags(joining, inviting)?;
        let join = flags(inviting, joining)?;
        let file = self.dir.join("invitation");
        for attempts_left in (0..3).rev() {
            fs::write(&file, self.clusters[inviting].shell().must(&format!("link invite {invite}")).await?)?;
            match self.clusters[joining].shell().must(&format!("link join {} {join}", file.display())).await {
                Err(e) if attempts_left > 0 && e.to_string().contains("join again with a new invitation") => {}
                Err(e) => return Err(e),
                Ok(_) => break,
            }
        }
        if !self.partners(inviting).contains(&joining) {
            self.links.push((inviting, joining));
        }
        self.clusters[joining].works(NodeRole::Member, LINK_TIMEOUT).await
    }

    /// Removes all links of a cluster, on both sides.
    pub(crate) async fn unlink(&mut self, at: usize) -> anyhow::Result<bool> {
        let partners = self.partners(at);
        for other in &partners {
            for (here, there) in [(at, *other), (*other, at)] {
                let name = self.clusters[here].name();
                let other = self.clusters[there].name();
                self.run(here, &Line::parse(&format!("run {name} link remove {other} --yes"))).await?;
            }
        }
        self.links.retain(|(a, b)| *a != at && *b != at);
        self.was_unlinked = true;
        Ok(!partners.is_empty())
    }
}

impl Cluster {
    pub(crate) async fn confirm_users(&self) -> anyhow::Result<()> {
        if self.has_users() {
            self.shell().run("user confirm --yes").await?;
        }
        Ok(())
    }

    /// The conflicts of the shared keys.
    pub(crate) async fn conflicts(&self) -> anyhow::Result<Vec<serde_json::Value>> {
        let listed = self.shell().run(&format!("link conflicts --prefix {SHARED} -o json --timeout 2s")).await?.out;
        Ok(listed.lines().filter_map(|line| serde_json::from_str(line).ok()).collect())
    }

    async fn voters(&self) -> anyhow::Result<Option<usize>> {
        let listed = self.shell().run("cluster members -o json --timeout 2s").await?.json();
        Ok(listed["members"].as_array().map(|all| all.iter().filter(|member| member["part"] == "voter").count()))
    }

    /// Notes the outcome of `cluster replace`.
    pub(crate) async fn note_replacement(&mut self, old: u32, new: u32, is_done: bool) -> anyhow::Result<()> {
        if is_done {
            let node = self.node(new)?;
            node.part = "voter".to_owned();
            node.set_flag("--part", None);
        }
        self.note_removal(old, is_done).await
    }

    /// Stops a node that is removed.
    pub(crate) async fn note_removal(&mut self, id: u32, is_certain: bool) -> anyhow::Result<()> {
        let Ok(node) = self.node(id) else { return Ok(()) };
        node.may_be_removed = true;
        if is_certain && node.side == NodeRole::Member {
            node.kill().await;
            node.side = NodeRole::Gone;
            self.reconnect()?;
        }
        Ok(())
    }

    /// `join eu PART` adds a node, and `replace eu.TARGET` exchanges one for a new one.
    pub(super) async fn change_members(&mut self, line: &Line) -> anyhow::Result<bool> {
        let is_replacing = line.verb() == "replace";
        let old = if is_replacing { self.select(line.part()).await?.first().copied() } else { None };
        if is_replacing && old.is_none() {
            return Ok(false);
        }
        let new = self.join(if is_replacing { "learner" } else { line.word(2) })?;
        self.reconnect()?;
        self.settle(Duration::from_secs(4)).await?;
        if let Some(old) = old {
            let is_done =
                self.shell().run(&format!("cluster replace {old} --with {new} --wait 10s --timeout 4s")).await?.code
                    == 0;
            self.note_replacement(old, new, is_done).await?;
        }
        Ok(true)
    }

    /// Changes the key of the repositories, and gives it to all nodes but those of a region that was given up.
    pub(super) async fn change_key(&mut self) -> anyhow::Result<bool> {
        let Some(store) = self.repository.as_ref().filter(|_| self.setup.has("encrypted") && self.copy.is_none())
        else {
            return Ok(false);
        };
        let new = self.dir.join(self.load.new_key("key").replace('/', "-"));
        self.shell().must(&format!("backup create-key {}", new.display())).await?;
        let words = format!("backup change-key {} --repository {}", new.display(), store.url());
        // With 3, the old key works as well.
        if !matches!(self.shell().run(&words).await?.code, 0 | 3) {
            return Ok(false);
        }
        let users = self.nodes.iter().filter(|node| node.side != NodeRole::Rival).map(crate::node::SoakNode::key_file);
        users.chain([self.key_file()]).try_for_each(|file| fs::copy(&new, file).map(drop))?;
        Ok(true)
    }

    /// Overwrites a key, and takes that back.
    pub(super) async fn undo(&mut self) -> anyhow::Result<bool> {
        let client = self.client(NodeRole::Member)?;
        let key = self.load.new_key("undo");
        let mut lsns = Vec::new();
        let send = |value: &str| self.ledger.send(self.index, vec![key.clone()], Change::Put(value.to_owned()));
        for value in ["right", "wrong"] {
            let number = send(value);
            let Ok(written) = client.put(&*key, value).await else { return Ok(false) };
            self.ledger.answer(number, Outcome::acked(&written.level, written.epoch));
            lsns.push(written.lsn);
        }
        let number = send("right");
        if self.shell().run(&format!("undo {key} --to {} --yes --timeout 4s", lsns[0])).await?.code == 0 {
            self.ledger.answer(number, Outcome::acked("committed", 0));
        }
        Ok(true)
    }

    /// Whether every node that answers knows the present state.
    fn is_undisturbed(&self) -> bool {
        let is_apart = |node: &crate::node::SoakNode| node.is_paused || node.side == NodeRole::Rival;
        self.has_only_dead_nodes() && !self.nodes.iter().any(is_apart)
    }

    fn can_back_up(&self) -> bool {
        self.has_only_dead_nodes()
            && !self.is_harmed
            && self.repository.as_ref().is_some_and(|store| store.harmed_at.is_none())
    }

    /// A new base backup can be restored.
    async fn check_backup(&mut self, command: &str, created: serde_json::Value) -> anyhow::Result<()> {
        // A base backup does not read the tables that the repository has already.
        let store = self.repository.as_ref().filter(|store| !store.is_damaged);
        let Some((store, lsn)) = store.zip(created["lsn"].as_u64()) else { return Ok(()) };
        let url = store.url();
        let data = self.dir.join("trial");
        let timeline = self.timelines.last().map(|timeline| format!("--timeline {timeline}")).unwrap_or_default();
        let words =
            format!("restore --repository {url} --data {} --to-lsn {lsn} {timeline} --prefix none", data.display());
        let output = self.shell().run(&words).await?;
        anyhow::ensure!(
            output.has_succeeded(),
            broken("command", format!("after `{command}`, a restore fails: {}", output.err))
        );
        Ok(())
    }
}
