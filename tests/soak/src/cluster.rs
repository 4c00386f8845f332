//! One cluster of a story, with its buckets and its network, and what has happened to it.
//!
//! Each node has a loopback address of its own, so no port has to be chosen, and a node finds its ports free when it returns.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, bail};
use mainstay_bucket::{Behavior, Bucket};
use mainstay_client::{Client, Tls};
use mainstay_drill::network::{Network, SiteCut};
use tokio::time::Instant;

use crate::judge::{RestorableMoment, broken};
use crate::ledger::Ledger;
use crate::load::{Load, ProtocolClients, User};
use crate::machine::SHORT_TIMERS;
use crate::node::{CLIENT_PORT, ETCD_PORT, HTTP_PORT, NodeRole, PEER_PORT, SoakNode};
use crate::shell::{Shell, Status};
use crate::story::Line;
use crate::system::connects;
use crate::{Binaries, printed, until};

/// The token of administrators and nodes, in a cluster with users but without TLS.
const ADMIN_TOKEN: &str = "a-token-that-is-only-good-for-a-test";
const PASSWORD: &str = "a password for a test";

/// Highest ID of a node. IDs are not used again.
pub(crate) const NODES_MAX: u32 = 20;
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Settings with which a few hundred writes make tables, compactions and archive objects.
const SMALL: &str =
    "--set storage.memtable_bytes=256KiB --set storage.segment_bytes=21MiB --set storage.disk_reserve=8MiB";

/// A bucket, and what was done to it.
pub(crate) struct Store {
    pub(crate) bucket: Bucket,
    pub(crate) behavior: Behavior,
    pub(crate) fails: bool,
    /// When it last lost, froze or changed objects.
    pub(crate) harmed_at: Option<Instant>,
    /// Whether it has changed bytes, which only a test restore finds.
    pub(crate) is_damaged: bool,
    /// Since when it gets every archived write. `None` for a copy.
    pub(crate) has_all_since: Option<Instant>,
    /// Whether it replaces another one.
    is_second: bool,
}

impl Store {
    /// A node takes the same name on another server for the same repository.
    pub(crate) fn url(&self) -> String {
        self.bucket.url().replacen("s3://bucket", if self.is_second { "s3://bucket/second" } else { "s3://bucket" }, 1)
    }
}

pub(crate) struct Cluster {
    /// The line that describes it.
    pub(crate) setup: Line,
    /// Its position among the clusters of the story.
    pub(crate) index: usize,
    pub(crate) dir: PathBuf,
    pub(crate) binaries: Arc<Binaries>,
    pub(crate) nodes: Vec<SoakNode>,
    pub(crate) repository: Option<Store>,
    pub(crate) copy: Option<Store>,
    pub(crate) network: Network,
    pub(crate) cuts: Vec<SiteCut>,
    /// The network to the client ports. This program reaches a node from the site with its ID. All else is at site 0.
    pub(crate) front: Network,
    /// The steps `slow`, `narrow`, `hide` and `fill` that are in effect.
    pub(crate) hampers: BTreeSet<String>,
    /// Whether a disk was destroyed, or another cluster has continued the data. Only then may an operator have to accept a loss.
    pub(crate) is_harmed: bool,
    /// Whether `backup off` may have ended its backups.
    pub(crate) may_be_off: bool,
    /// Whether old moments may have been deleted from its repositories.
    pub(crate) may_be_pruned: bool,
    /// Whether a byte was changed on any of its disks.
    pub(crate) was_damaged: bool,
    /// The moments to which it can be restored, oldest first.
    pub(crate) marks: Vec<RestorableMoment>,
    /// The flags that `restore` has printed for the present members.
    pub(crate) printed_flags: Option<Vec<String>>,
    /// The printed commands that were checked.
    advised: BTreeSet<String>,
    /// When something last failed.
    pub(crate) failed_at: Instant,
    /// When the disks of all members were copied.
    pub(crate) saved_at: Option<Instant>,
    /// The timelines that `status` has named, oldest first.
    pub(crate) timelines: Vec<String>,
    pub(crate) ledger: Arc<Ledger>,
    pub(crate) load: Load,
    /// The first three numbers of its addresses.
    net: String,
    pids: Vec<(u32, Arc<AtomicU32>)>,
    /// The user that the load runs as.
    user: Option<User>,
}

impl Cluster {
    /// Prepares the cluster that a line describes.
    pub(crate) fn new(
        setup: &Line,
        index: usize,
        dir: PathBuf,
        binaries: &Arc<Binaries>,
        ledger: &Arc<Ledger>,
    ) -> Self {
        static NETS: AtomicU32 = AtomicU32::new(0);
        let store = |has_all_since| Store {
            bucket: Bucket::start(),
            behavior: Behavior::default(),
            fails: false,
            harmed_at: None,
            is_damaged: false,
            has_all_since,
            is_second: false,
        };
        Self {
            setup: setup.clone(),
            index,
            dir,
            binaries: Arc::clone(binaries),
            nodes: Vec::new(),
            repository: setup.has("repository").then(|| store(Some(Instant::now()))),
            copy: (setup.has("repository") && setup.has("copy")).then(|| store(None)),
            network: Network::new(Duration::ZERO),
            cuts: Vec::new(),
            front: Network::new(Duration::ZERO),
            hampers: BTreeSet::new(),
            is_harmed: false,
            may_be_off: false,
            may_be_pruned: setup.has("retention"),
            was_damaged: false,
            marks: Vec::new(),
            printed_flags: None,
            advised: BTreeSet::new(),
            failed_at: Instant::now(),
            saved_at: None,
            timelines: Vec::new(),
            ledger: Arc::clone(ledger),
            load: Load::new(setup.cluster(), index, ledger),
            net: format!("127.{}.{}", 1 + std::process::id() % 250, NETS.fetch_add(1, Relaxed) % 256),
            pids: (1..=NODES_MAX).map(|id| (id, Arc::default())).collect(),
            user: None,
        }
    }

    /// Starts its nodes, and waits until it is healthy.
    pub(crate) async fn start(&mut self) -> anyhow::Result<()> {
        self.create_secrets().await?;
        self.found().await?;
        self.furnish().await
    }

    async fn create_secrets(&self) -> anyhow::Result<()> {
        fs::create_dir_all(&self.dir)?;
        let shell = Shell { binary: self.binaries.binary.clone(), env: Vec::new() };
        let dir = self.dir.display();
        if self.setup.has("tls") {
            for words in ["cert create-ca", "cert create-node node", "cert create-client admin --admin"] {
                shell.must(&format!("{words} --dir {dir}")).await?;
            }
        }
        fs::write(self.dir.join("admin.token"), ADMIN_TOKEN)?;
        if self.setup.has("encrypted") {
            shell.must(&format!("backup create-key {}", self.key_file().display())).await?;
        }
        Ok(())
    }

    async fn found(&mut self) -> anyhow::Result<()> {
        let mode = self.add_founders()?;
        self.nodes.iter_mut().try_for_each(|node| node.start(&mode, None))?;
        self.must_settle().await
    }

    /// Prepares the first members. Returns the flags that choose the mode at their first start.
    fn add_founders(&mut self) -> anyhow::Result<String> {
        let count: u32 = self.setup.option("nodes").unwrap_or("1").parse()?;
        for _ in 0..count {
            self.add_node("voter")?;
        }
        if self.setup.has("witness") && count > 1 {
            self.add_node("witness")?;
        }
        let peers: Vec<_> = self.nodes.iter().map(|node| format!("{}={}", node.id, node.address(PEER_PORT))).collect();
        let flag = |name: &str| self.setup.option(name).map(|value| format!("--{name} {value} "));
        let mode: String = ["mode", "min-in-sync", "max-lag", "loss"].into_iter().filter_map(flag).collect();
        for node in &mut self.nodes {
            node.set_flag("--peers", (count > 1).then(|| peers.join(",")).as_deref());
            if let Some(old) = self.binaries.old.as_ref().filter(|_| node.id == 1 && self.setup.has("old-node")) {
                node.binary.clone_from(old);
            }
        }
        Ok(mode)
    }

    /// Adds everything that needs a working cluster.
    async fn furnish(&mut self) -> anyhow::Result<()> {
        for part in ["learner", "spare"] {
            if self.setup.has(part) {
                self.join(part)?;
                self.must_settle().await?;
            }
        }
        if self.setup.has("spare") {
            self.shell().must("cluster spare-after 4s").await?;
        }
        if self.has_users() {
            self.shell().must("user create app --role read-write").await?;
            let token = self.shell().must("user token app").await?.trim().to_owned();
            let file = self.dir.join("app.password");
            fs::write(&file, PASSWORD)?;
            let has_password = self.setup.has("password");
            if has_password {
                self.shell().must(&format!("user password app < {}", file.display())).await?;
            }
            self.user = Some(User { name: "app", token, password: has_password.then_some(PASSWORD) });
        }
        if self.setup.has("standby") && self.repository.is_some() {
            let standby = self.add_node("voter")?;
            standby.side = NodeRole::Standby;
            standby.add_flags("--standby");
            standby.start("", None)?;
        }
        self.reconnect()
    }

    async fn must_settle(&mut self) -> anyhow::Result<()> {
        if !self.settle(START_TIMEOUT).await? {
            let errors: String = self.nodes.iter().map(last_error).collect();
            let complaints = self.status().await?.complaints();
            bail!("the new cluster {} is not healthy: {complaints}{errors}", self.name());
        }
        Ok(())
    }

    pub(crate) fn name(&self) -> &str {
        self.setup.cluster()
    }

    pub(crate) fn ip(&self, id: u32) -> String {
        format!("{}.{id}", self.net)
    }

    /// The present key of the repository.
    pub(crate) fn key_file(&self) -> PathBuf {
        self.dir.join("repository.key")
    }

    /// Prepares a node with the next ID, and does not start it.
    pub(crate) fn add_node(&mut self, part: &str) -> anyhow::Result<&mut SoakNode> {
        let (id, pid) = self.pids.get(self.nodes.len()).cloned().context("too many nodes")?;
        let mut node = SoakNode::new(id, self.ip(id), self.dir.join(format!("node{id}")), &self.binaries.binary)?;
        node.part = part.to_owned();
        node.pid = pid;
        node.env = self.env();
        let [mut client, mut peer, http, etcd] =
            [CLIENT_PORT, PEER_PORT, HTTP_PORT, ETCD_PORT].map(|p| node.address(p));
        if self.setup.has("lines") {
            let pids = self.pids.clone();
            let behind = format!("{}:{PEER_PORT}", self.ip(id + 100));
            // Nodes try a dead one many times a second, so do not look who it is.
            let pid = Arc::clone(&node.pid);
            let source = move |port| {
                (pid.load(Relaxed) > 0).then(|| {
                    pids.iter().find(|(_, pid)| connects(pid.load(Relaxed), port, PEER_PORT)).map(|(id, _)| *id)
                })?
            };
            self.network.add_proxy(&peer, source, id, behind.clone())?;
            peer = behind;
        }
        if self.setup.has("front") {
            let behind = format!("{}:{CLIENT_PORT}", self.ip(id + 100));
            let source = move |port| Some(if connects(std::process::id(), port, CLIENT_PORT) { id } else { 0 });
            self.front.add_proxy(&client, source, 0, behind.clone())?;
            client = behind;
        }
        node.add_flags(&format!("--node-id {id} --part {part} --advertise {} {SMALL}", node.ip));
        node.add_flags(&format!("--listen {client} --peer-listen {peer} --http-listen {http} --etcd-listen {etcd}"));
        for (feature, flags) in [
            ("tls", format!("--set tls.cert={}", self.dir.join("node.crt").display())),
            (
                "plain-users",
                format!(
                    "--set access.users=true --set access.admin_token_file={}",
                    self.dir.join("admin.token").display()
                ),
            ),
            ("zones", format!("--zone z{}", id % 3)),
            ("throttled", "--set replication.copy_rate=1MB --set storage.compaction_rate=1MB".to_owned()),
            ("no-read-leases", "--set replication.read_leases=false".to_owned()),
            ("short-history", "--set storage.history_window_s=5 --set storage.retained_log_bytes=21MiB".to_owned()),
        ] {
            node.add_flags(if self.setup.has(feature) { &flags } else { "" });
        }
        if self.setup.has("small-disks") {
            node.mount_small_disk()?;
        }
        self.nodes.push(node);
        self.node(id)?.backup_flags = self.backup_flags(id)?;
        self.node(id)
    }

    pub(crate) fn store(&self, is_copy: bool) -> Option<&Store> {
        if is_copy { self.copy.as_ref() } else { self.repository.as_ref() }
    }

    /// Returns the backup settings of a member. After a restore, they are those that it has printed.
    pub(crate) fn backup_flags(&mut self, id: u32) -> anyhow::Result<Vec<String>> {
        let Some(repository) = &self.repository else { return Ok(Vec::new()) };
        if let Some(printed) = self.printed_flags.clone() {
            return self.with_own_flags(&printed, id);
        }
        let mut words = format!("--repository {}", repository.url());
        for (feature, flags) in [
            ("encrypted", &*format!(" --key-file {}", self.key_file().display())),
            ("retention", " --set backup.keep=5s --set backup.schedule=*/10_*_*_*_*_*"),
            ("objectives", " --set recovery.rpo=20s --set recovery.enforce_rpo=true --set recovery.rto=10m"),
        ] {
            words += if self.setup.has(feature) { flags } else { "" };
        }
        if let Some(copy) = &self.copy {
            words += &format!(" --copy-to {}", copy.url());
            words += if self.setup.has("retention") { " --set copy.keep=5s" } else { "" };
        }
        self.with_own_flags(&words.split_whitespace().map(|word| word.replace("_*", " *")).collect::<Vec<_>>(), id)
    }

    /// Adds the settings that no cluster stores to `flags`, and gives the node a key file of its own.
    pub(crate) fn with_own_flags(&mut self, flags: &[String], id: u32) -> anyhow::Result<Vec<String>> {
        let [shared, own] = [self.key_file(), self.node(id)?.key_file()].map(|file| file.display().to_string());
        if self.setup.has("encrypted") {
            fs::copy(&shared, &own)?;
        }
        let mut words = "--archive-interval-ms 200".to_owned();
        for (feature, flags) in [
            ("throttled", " --set backup.upload_rate=1MB --set archive.object_bytes=64KiB"),
            ("test-restores", " --set archive.test_restore_interval_s=4"),
        ] {
            words += if self.setup.has(feature) { flags } else { "" };
        }
        let has_repository = flags.iter().any(|flag| flag == "--repository");
        let added = words.split_whitespace().filter(|_| has_repository).map(str::to_owned);
        Ok(added.chain(flags.iter().map(|flag| flag.replace(&shared, &own))).collect())
    }

    /// Gives up the buckets that have lost something, and their standby. The members use new ones from their next start on.
    pub(crate) async fn replace_harmed_buckets(&mut self) -> anyhow::Result<()> {
        for store in self.repository.iter_mut().chain(&mut self.copy).filter(|store| store.harmed_at.is_some()) {
            let old = store.url();
            store.bucket = Bucket::start();
            store.is_second = true;
            let rename = |flag: &mut String| *flag = flag.replace(&old, &store.url());
            self.printed_flags.iter_mut().flatten().for_each(rename);
            for node in self.nodes.iter_mut().filter(|node| node.backup_flags.concat().contains(&old)) {
                node.backup_flags.iter_mut().for_each(rename);
                if node.side == NodeRole::Standby {
                    node.kill().await;
                    node.side = NodeRole::Gone;
                }
            }
        }
        Ok(())
    }

    /// Starts a new node that joins the members. Returns its ID.
    pub(crate) fn join(&mut self, part: &str) -> anyhow::Result<u32> {
        let members = self.addresses(NodeRole::Member, PEER_PORT).join(",");
        let node = self.add_node(part)?;
        node.set_flag("--join", Some(&members));
        node.start("", None)?;
        Ok(node.id)
    }

    pub(crate) fn node(&mut self, id: u32) -> anyhow::Result<&mut SoakNode> {
        self.nodes.iter_mut().find(|node| node.id == id).with_context(|| format!("there is no node {id}"))
    }

    pub(crate) fn on(&mut self, side: NodeRole) -> impl Iterator<Item = &mut SoakNode> {
        self.nodes.iter_mut().filter(move |node| node.side == side)
    }

    /// The IDs of the members and of the standby.
    pub(crate) fn in_use(&self) -> Vec<u32> {
        self.nodes
            .iter()
            .filter(|node| matches!(node.side, NodeRole::Member | NodeRole::Standby))
            .map(|node| node.id)
            .collect()
    }

    pub(crate) fn addresses(&self, side: NodeRole, port: u16) -> Vec<String> {
        self.nodes.iter().filter(|node| node.side == side).map(|node| node.address(port)).collect()
    }

    /// The variables of all processes.
    fn env(&self) -> Vec<(&'static str, String)> {
        self.setup.has("short-timers").then(|| (SHORT_TIMERS, "1".to_owned())).into_iter().collect()
    }

    /// The shell of an administrator of the members.
    pub(crate) fn shell(&self) -> Shell {
        self.shell_of(NodeRole::Member)
    }

    pub(crate) fn shell_of(&self, side: NodeRole) -> Shell {
        let mut env = self.env();
        env.push(("MAINSTAY_ENDPOINTS", self.addresses(side, CLIENT_PORT).join(",")));
        let path = |path: PathBuf| path.display().to_string();
        env.extend(self.setup.has("tls").then(|| ("MAINSTAY_TLS_CERT", path(self.dir.join("admin.crt")))));
        if self.setup.has("plain-users") {
            env.extend([("MAINSTAY_TOKEN", ADMIN_TOKEN.to_owned()), ("MAINSTAY_TOKEN_WITHOUT_TLS", "true".to_owned())]);
        }
        env.extend(self.setup.has("encrypted").then(|| ("MAINSTAY_KEY_FILE", path(self.key_file()))));
        Shell { binary: self.binaries.binary.clone(), env }
    }

    /// A new client of an administrator.
    pub(crate) fn client(&self, side: NodeRole) -> anyhow::Result<Client> {
        let mut builder =
            Client::builder().endpoints(self.addresses(side, CLIENT_PORT)).timeout(Duration::from_secs(3));
        if self.setup.has("tls") {
            let [ca, certificate, key] = ["ca.crt", "admin.crt", "admin.key"].map(|name| self.dir.join(name));
            builder = builder.tls(Tls::from_files(ca, certificate, key)?);
        } else if self.setup.has("plain-users") {
            builder = builder.token(ADMIN_TOKEN).token_without_tls();
        }
        Ok(builder.connect()?)
    }

    pub(crate) fn has_users(&self) -> bool {
        self.setup.has("tls") || self.setup.has("plain-users")
    }

    /// Points the load to the present members.
    pub(crate) fn reconnect(&self) -> anyhow::Result<()> {
        let ips = self.nodes.iter().filter(|node| node.side == NodeRole::Member).map(|node| node.ip.clone()).collect();
        let ca = self.setup.has("tls").then(|| fs::read(self.dir.join("ca.crt"))).transpose()?;
        self.load.use_doors(ProtocolClients::new(ips, ca, self.user.clone())?);
        Ok(())
    }

    pub(crate) async fn status(&mut self) -> anyhow::Result<Status> {
        let missing = self.must_miss();
        let mut status = self.shell().status().await?;
        if self.is_harmed {
            status.accept_left_behind();
        }
        if let Some(id) = missing.filter(|_| status.is_fine) {
            return Err(broken("status", format!("`status` is fine, but node {id} is dead: {}", status.sentences())));
        }
        if let Some(timeline) = status.json["timeline"].as_str().filter(|_| status.primary().is_some())
            && !self.timelines.iter().any(|known| known == timeline)
        {
            self.timelines.push(timeline.to_owned());
        }
        if status.is_fine && self.cuts.is_empty() {
            self.on(NodeRole::Member).for_each(|node| node.is_spoiled = node.hidden.is_some());
            self.ledger.close_excuses(self.index);
        }
        self.check_advice(&status.complaints()).await?;
        Ok(status)
    }

    /// Checks each command that a text names, the first time that it is seen.
    pub(crate) async fn check_advice(&mut self, text: &str) -> anyhow::Result<()> {
        for command in printed::commands(text) {
            if self.advised.insert(command.to_owned()) {
                self.shell().check_printed(command).await?;
            }
        }
        Ok(())
    }

    /// Waits until `status` is fine. Returns whether it is.
    pub(crate) async fn settle(&mut self, limit: Duration) -> anyhow::Result<bool> {
        until(limit, async || Ok(self.status().await?.is_fine)).await
    }

    /// Waits until the nodes with the role `side` accept a write and a read. Returns whether they do.
    pub(crate) async fn works(&self, side: NodeRole, limit: Duration) -> anyhow::Result<bool> {
        until(limit, async || {
            let client = self.client(side)?;
            let write = mainstay_client::Write::new().put("probe", "1").replicated();
            // A cluster in mode async may not wait for replicas, but a read waits for the commit.
            let is_written = client.write(write).await.is_ok() || client.put("probe", "1").await.is_ok();
            Ok(is_written && client.get("probe").await.is_ok())
        })
        .await
    }
}

/// The last error with which a node has exited.
pub(crate) fn last_error(node: &SoakNode) -> String {
    let log = node.log();
    log.rfind("error: ")
        .and_then(|at| log.get(at..))
        .map(|error| format!("node {}: {error}", node.id))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests;
