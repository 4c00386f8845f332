//! A day in the life of three nodes with real data: a light, mixed load at a fixed rate, beside what operators do and what goes wrong.
//!
//! The load never pauses between the phases, and a request belongs to the phase in which it was due. In the end, a restore must
//! have every key.

#![expect(clippy::disallowed_methods, reason = "a benchmark uses real time, threads and files")]

pub mod cold_gets;
mod data;
mod etcd;
mod load;
mod mainstay;
mod report;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};

use crate::Nodes;
use crate::peers::Store;
use data::{Expected, Pairs};
use load::Load;
use report::Phase;

const NODES: usize = 3;
/// etcd takes part up to this size. It recommends no more than 8 GiB for its file, which is much larger than the data.
const ETCD_GIB_MAX: f64 = 1.0;
const PHASE_TIMEOUT: Duration = Duration::from_secs(3600);

/// A cluster of three nodes.
trait System: Sized {
    const NAME: &str;
    type Client: Store;

    /// Starts the nodes with the data in `dir`, if it has any.
    async fn start(binary: &Path, dir: &Path) -> anyhow::Result<Self>;
    fn nodes(&self) -> &Nodes;
    /// Returns a client with a connection of its own, which retries through a failover.
    async fn client(&self) -> anyhow::Result<Self::Client>;
    async fn put_all(client: &Self::Client, pairs: Pairs) -> anyhow::Result<()>;
    async fn primary(&self) -> anyhow::Result<usize>;
    /// Whether a node has a key, and takes part in the cluster.
    async fn has(&self, node: usize, key: &str) -> bool;
    async fn back_up(&self) -> anyhow::Result<()>;
    /// Prepares the cluster for the return of a node with an empty disk.
    async fn replace(&self, node: usize) -> anyhow::Result<()>;
    async fn restore(&self, to: &Path) -> anyhow::Result<()>;
    /// Checks the keys in a restored directory.
    async fn verify(&self, restored: &Path, expected: Expected) -> anyhow::Result<()>;
}

/// The settings of the benchmark.
#[derive(Clone, Debug)]
pub struct Day {
    /// The server.
    pub binary: PathBuf,
    /// Size of the values on each node.
    pub gib: f64,
    /// Length of the phases in which only the load runs.
    pub phase: Duration,
    /// The directory in which Mainstay's data stays for the next run.
    pub keep: Option<PathBuf>,
    /// The file that the figures are appended to.
    pub json: Option<PathBuf>,
}

impl Day {
    /// Runs the day with Mainstay, and with etcd if it is installed and the data is small enough.
    ///
    /// # Errors
    /// A phase or a call to Mainstay fails, or the restore lacks a key.
    pub async fn run(&self) -> anyhow::Result<()> {
        ensure!((0.001..1e4).contains(&self.gib), "--gib needs a number from 0.001 to 10000");
        // The usual temporary directory may be in memory.
        let exe = std::env::current_exe()?;
        let scratch = || anyhow::Ok(tempfile::tempdir_in(exe.parent().context("no target directory")?)?);
        let failed = match &self.keep {
            Some(keep) => {
                self.with::<mainstay::Cluster>(&std::path::absolute(keep)?.join(format!("{}-gib", self.gib))).await?
            }
            None => self.with::<mainstay::Cluster>(scratch()?.path()).await?,
        };
        if self.gib <= ETCD_GIB_MAX && etcd::is_installed().await {
            self.with::<etcd::Cluster>(scratch()?.path()).await?;
        } else {
            println!("left out etcd, which needs etcd and etcdctl 3.5 in PATH, and at most {ETCD_GIB_MAX} GiB");
        }
        ensure!(failed == 0, "{failed} calls to Mainstay have failed");
        Ok(())
    }

    /// Returns the number of failed calls.
    async fn with<S: System>(&self, dir: &Path) -> anyhow::Result<usize> {
        let keys = data::keys_in(self.gib);
        let imported = dir.join("imported");
        let restored = dir.join("restored");
        std::fs::create_dir_all(dir)?;
        remove(&restored).await?;
        let system = S::start(&self.binary, dir).await?;
        let client = system.client().await?;
        let nodes = system.nodes();
        let first = if imported.exists() {
            "after a restart"
        } else {
            Phase::run("import", nodes, data::import(keys, |pairs| S::put_all(&client, pairs))).await?;
            std::fs::write(imported, "")?;
            "after the import"
        };
        let load = Load::start(system.client().await?, system.client().await?, keys, dir).await?;
        let rest = async |time| {
            tokio::time::sleep(time).await;
            anyhow::Ok(())
        };
        let crash = async {
            let node = system.primary().await?;
            nodes.kill(node);
            rest(self.phase / 6).await?;
            rejoin(&system, &client, node).await?;
            rest(self.phase / 6).await
        };
        let new_disk = async {
            let node = (system.primary().await? + 1) % NODES;
            nodes.kill(node);
            // Deleting gigabytes would load the disk of the other nodes, so that waits until the end.
            let lost = tempfile::tempdir_in(dir)?;
            std::fs::rename(nodes.data(node), lost.path().join("data"))?;
            system.replace(node).await?;
            rejoin(&system, &client, node).await.map(|()| lost)
        };
        let mut phases = Vec::new();
        let mut _lost = None;
        let all = async {
            phases.push(Phase::run(first, nodes, rest(self.phase)).await?);
            phases.push(Phase::run("steady", nodes, rest(self.phase * 2)).await?);
            phases.push(Phase::run("base backup", nodes, system.back_up()).await?);
            phases.push(Phase::run("primary crash", nodes, crash).await?);
            phases.push(Phase::run("new disk", nodes, async { new_disk.await.map(|lost| _lost = Some(lost)) }).await?);
            let expected = Expected { imported: keys, acknowledged: load.acknowledged() };
            phases.push(Phase::run("restore", nodes, system.restore(&restored)).await?);
            anyhow::Ok(expected)
        };
        // If a phase fails, the figures of the earlier ones are still printed.
        let expected = all.await;
        let samples = load.stop().await;
        (0..NODES).for_each(|node| nodes.kill(node));
        let failed = report::print(self, S::NAME, &phases, &samples)?;
        system.verify(&restored, expected?).await?;
        remove(&restored).await?;
        Ok(failed)
    }
}

/// Starts a node, and waits until it has a new write. Then waits for a second one, so that it also has those of the meantime.
async fn rejoin<S: System>(system: &S, client: &S::Client, node: usize) -> anyhow::Result<()> {
    system.nodes().start_node(node).context("starting a node")?;
    for _ in 0..2 {
        let key = format!("marker/{}", fastrand::u64(..));
        let mut is_written = false;
        while !(is_written && system.has(node, &key).await) {
            system.nodes().check(node)?;
            // An overloaded cluster fails this call, too. The load counts such errors.
            is_written = is_written || client.put(key.clone().into_bytes(), b"1".to_vec()).await.is_ok();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
    Ok(())
}

/// Removes a directory if it exists.
async fn remove(dir: &Path) -> std::io::Result<()> {
    if dir.exists() { tokio::fs::remove_dir_all(dir).await } else { Ok(()) }
}

/// Runs a command that must succeed, and returns what it has printed.
async fn output(command: &mut tokio::process::Command) -> anyhow::Result<Vec<u8>> {
    let out = command.kill_on_drop(true).output().await?;
    ensure!(out.status.success(), "{:?} has failed: {}", command.as_std(), String::from_utf8_lossy(&out.stderr));
    Ok(out.stdout)
}
