//! The processes and the directories of three nodes.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use mainstay_drill::process::NodeProcess;
use parking_lot::Mutex;

pub(super) const COUNT: usize = 3;

/// Three nodes, which are killed on drop.
pub(super) struct Members {
    dir: PathBuf,
    nodes: Vec<Mutex<(Command, Option<NodeProcess>)>>,
}

impl Members {
    /// Starts the nodes. `command` gets the number of each, and its data directory.
    pub(super) fn new(dir: &Path, command: impl Fn(usize, &Path) -> Command) -> anyhow::Result<Self> {
        let mut this = Self { dir: dir.to_owned(), nodes: Vec::new() };
        for node in 0..COUNT {
            this.nodes.push(Mutex::new((command(node, &this.data(node)), None)));
            this.start(node)?;
        }
        Ok(this)
    }

    pub(super) fn data(&self, node: usize) -> PathBuf {
        self.dir.join(format!("node{}", node + 1))
    }

    fn log(&self, node: usize) -> PathBuf {
        self.data(node).with_extension("log")
    }

    /// Adds an argument for the next starts.
    pub(super) fn add_argument(&self, node: usize, argument: &str) {
        self.nodes[node].lock().0.arg(argument);
    }

    pub(super) fn start(&self, node: usize) -> anyhow::Result<()> {
        let (command, process) = &mut *self.nodes[node].lock();
        *process = Some(NodeProcess::spawn(command, &self.log(node)).context("starting a node")?);
        Ok(())
    }

    pub(super) fn kill(&self, node: usize) {
        self.nodes[node].lock().1 = None;
    }

    /// Fails if a node has ended by itself.
    pub(super) fn check(&self, node: usize) -> anyhow::Result<()> {
        let ended = self.nodes[node].lock().1.as_mut().and_then(NodeProcess::exit_status);
        ensure!(ended.is_none(), "a node has ended:\n{}", std::fs::read_to_string(self.log(node))?);
        Ok(())
    }

    /// Returns the disk space and the resident memory of the node that uses most of each, in bytes.
    pub(super) fn usage(&self) -> (u64, u64) {
        let disk = (0..COUNT).map(|node| allocated(&self.data(node), &mut BTreeSet::new()));
        let memory = self.nodes.iter().filter_map(|node| crate::memory(node.lock().1.as_ref()?.id(), "VmRSS:").ok());
        (disk.max().unwrap_or(0), memory.max().unwrap_or(0))
    }
}

/// Returns the disk space of a directory. A file with several names counts once, and files may disappear meanwhile.
fn allocated(dir: &Path, seen: &mut BTreeSet<u64>) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => allocated(&entry.path(), seen),
        Ok(found) if seen.insert(found.ino()) => found.blocks() * 512,
        _ => 0,
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(size).sum()
}

/// Removes a directory if it exists.
pub(super) async fn remove(dir: &Path) -> std::io::Result<()> {
    if dir.exists() { tokio::fs::remove_dir_all(dir).await } else { Ok(()) }
}

/// Returns a free address for each node.
pub(super) fn addresses() -> anyhow::Result<Vec<String>> {
    (0..COUNT).map(|_| crate::free_addr()).collect()
}

/// Runs a command that must succeed, and returns what it has printed.
pub(super) async fn output(command: &mut tokio::process::Command) -> anyhow::Result<Vec<u8>> {
    let out = command.kill_on_drop(true).output().await?;
    ensure!(out.status.success(), "{:?} has failed: {}", command.as_std(), String::from_utf8_lossy(&out.stderr));
    Ok(out.stdout)
}
