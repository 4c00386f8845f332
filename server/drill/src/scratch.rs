//! Scratch nodes: real processes of this binary on loopback, in the drill's own directory. They end
//! with the drill, however it ends, and never use a live data directory.

#![expect(clippy::disallowed_methods, reason = "the drill is an outside observer with a directory of its own")]

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use mainstay_client::{Client, StatusResponse};
use mainstay_proto::typed::Role;
use tokio::time::Instant;

use super::network::{Network, ProxiedNode};
use super::process::{self, NodeProcess, Signal};

/// Maximum time for a process to start.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for a process to exit after a signal.
const END_TIMEOUT: Duration = Duration::from_secs(30);
/// Time between two checks of a condition.
pub(super) const POLL_EVERY: Duration = Duration::from_millis(20);
/// Exit code of a subcommand that succeeded with warnings.
const EXIT_WARNINGS: i32 = 3;

/// Name of the directory that serves as a second bucket.
const OTHER_BUCKET: &str = "other-bucket";

/// The drill's directory, which is deleted when the drill ends.
#[derive(Debug)]
pub(super) struct ScratchDir {
    path: PathBuf,
    /// Name of the directory that serves as the bucket.
    bucket: &'static str,
    keep: bool,
}

impl ScratchDir {
    /// Creates a new directory in `parent`. Only this user can read it, because `restore` puts real data there.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub(super) fn new(parent: &Path, keep: bool) -> anyhow::Result<Self> {
        std::fs::create_dir_all(parent).with_context(|| format!("cannot create {}", parent.display()))?;
        let parent = parent.canonicalize().with_context(|| format!("cannot find {}", parent.display()))?;
        for n in 0..1000 {
            let path = parent.join(format!("mainstay-drill-{}-{n}", std::process::id()));
            match std::fs::DirBuilder::new().mode(0o700).create(&path) {
                Ok(()) => return Ok(Self { path, bucket: "bucket", keep }),
                Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => {}
                Err(e) => return Err(e).with_context(|| format!("cannot create {}", path.display())),
            }
        }
        bail!("{} contains too many scratch directories of old drills; delete them", parent.display())
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps the directory when the drill ends.
    pub(super) const fn keep(&mut self) {
        self.keep = true;
    }

    pub(super) const fn is_kept(&self) -> bool {
        self.keep
    }

    pub(super) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    pub(super) fn bucket(&self) -> PathBuf {
        self.join(self.bucket)
    }

    /// From now on, another directory is the bucket.
    pub(super) const fn replace_bucket(&mut self) {
        self.bucket = OTHER_BUCKET;
    }

    pub(super) fn repository(&self) -> anyhow::Result<String> {
        file_url(&self.bucket())
    }

    /// Returns the URL of the bucket that [`ScratchDir::replace_bucket`] switches to.
    pub(super) fn other_repository(&self) -> anyhow::Result<String> {
        file_url(&self.join(OTHER_BUCKET))
    }

    /// Copies the ledger and the logs of all nodes to `to`, to find the cause of a failure.
    ///
    /// # Errors
    /// Fails if a file cannot be copied.
    pub(super) fn save_evidence(&self, to: &Path) -> anyhow::Result<()> {
        std::fs::create_dir_all(to).with_context(|| format!("cannot create {}", to.display()))?;
        for entry in std::fs::read_dir(&self.path)? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default();
            // The image of a volume is large, and no evidence.
            if path.is_file() && path.extension().is_none_or(|e| e != "image") {
                std::fs::copy(&path, to.join(name)).with_context(|| format!("cannot copy {}", path.display()))?;
            }
        }
        Ok(())
    }
}

fn file_url(dir: &Path) -> anyhow::Result<String> {
    let url = url::Url::from_directory_path(dir)
        .map_err(|()| anyhow::anyhow!("{} is not an absolute path", dir.display()))?;
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if !self.keep {
            // If this fails, the user has to delete the directory.
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

/// Returns a command for this binary, without the `MAINSTAY_` variables of the user's shell.
fn this_binary() -> anyhow::Result<tokio::process::Command> {
    let mut command = tokio::process::Command::from(this_binary_under(&[])?);
    command.stdin(Stdio::null()).kill_on_drop(true);
    Ok(command)
}

/// Returns a command like [`this_binary`], but with the binary as the last argument of `other`, unless that is empty.
fn this_binary_under(other: &[String]) -> anyhow::Result<Command> {
    let binary = crate::system::own_binary().context("cannot find this binary")?;
    let mut command = Command::new(other.first().map_or(binary.as_path(), Path::new));
    if let Some((_, args)) = other.split_first() {
        command.args(args).arg(binary);
    }
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("MAINSTAY_") && name != "MAINSTAY_LOG" {
            command.env_remove(name);
        }
    }
    Ok(command)
}

/// The output of a subcommand that has succeeded.
pub(super) struct CommandOutput {
    pub(super) printed: serde_json::Value,
    /// Whether the subcommand ended with warnings.
    pub(super) warned: bool,
}

/// Runs a subcommand with `-o json`.
///
/// # Errors
/// Returns the subcommand's error message.
pub(super) async fn run_json(args: &[&str]) -> anyhow::Result<CommandOutput> {
    let name = args.iter().take_while(|a| !a.starts_with('-')).copied().collect::<Vec<_>>().join(" ");
    let out = this_binary()?.args(args).args(["-o", "json", "--timeout", "60s"]).output().await;
    let out = out.with_context(|| format!("cannot run `mainstay {name}`"))?;
    let warned = out.status.code() == Some(EXIT_WARNINGS);
    if !out.status.success() && !warned {
        let CommandError { text, names_object } = failure(&String::from_utf8_lossy(&out.stderr));
        bail!(CommandError { text: format!("`mainstay {name}` has failed ({}): {text}", out.status), names_object });
    }
    let printed = serde_json::from_slice(&out.stdout).with_context(|| format!("`mainstay {name}` printed no JSON"))?;
    Ok(CommandOutput { printed, warned })
}

#[derive(Debug)]
pub(super) struct CommandError {
    text: String,
    /// Whether an object of a repository was missing or damaged.
    pub(super) names_object: bool,
}

impl std::fmt::Display for CommandError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

/// Returns the error that a subcommand has printed as JSON, with its causes and its advice.
fn failure(stderr: &str) -> CommandError {
    let printed = stderr.lines().last().and_then(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let Some(printed) = printed else { return CommandError { text: stderr.trim().to_owned(), names_object: false } };
    let causes = printed.get("because").and_then(|causes| causes.as_array()).into_iter().flatten();
    let parts = printed.get("error").into_iter().chain(causes).chain(printed.get("next"));
    let text = parts.filter_map(|part| part.as_str()).collect::<Vec<_>>().join("; ");
    CommandError { text, names_object: printed.get("object").is_some() }
}

#[derive(Clone, Debug)]
pub(super) struct ClusterOptions {
    /// Prefix of the directories and log files.
    pub(super) name: String,
    pub(super) nodes: u32,
    /// `None` uses the server's default.
    pub(super) mode: Option<String>,
    pub(super) repository: Option<String>,
    pub(super) archive_interval_ms: u64,
    /// Whether the network between the nodes can be cut.
    pub(super) can_cut: bool,
}

/// A node, and its process while it runs.
#[derive(Debug)]
pub(super) struct ScratchNode {
    pub(super) id: u32,
    pub(super) client: String,
    /// Address for clients of etcd.
    pub(super) etcd: String,
    /// Address of its console, once it has started.
    pub(super) http: Option<String>,
    pub(super) data: PathBuf,
    /// A command that prepares the process and then becomes the node, with the same process ID.
    pub(super) under: Vec<String>,
    args: Vec<String>,
    log: PathBuf,
    process: Option<NodeProcess>,
    pid: Arc<AtomicU32>,
}

impl ScratchNode {
    /// Starts the process and waits until it is ready. The process ends with the thread that calls this function, which
    /// must therefore live as long as the drill.
    ///
    /// # Errors
    /// Fails with the end of the node's log.
    pub(super) async fn start(&mut self) -> anyhow::Result<()> {
        let started = NodeProcess::spawn(this_binary_under(&self.under)?.args(&self.args), &self.log)?;
        self.pid.store(started.id(), Relaxed);
        let ready = self.process.insert(started).ready(READY_TIMEOUT).await;
        let ready = ready.map_err(|e| anyhow!("node {} does not start; {e}", self.id))?;
        self.http = process::address(&ready, "http").map(str::to_owned);
        Ok(())
    }

    /// Sets a flag for the next start.
    pub(super) fn set_flag(&mut self, name: &str, value: String) {
        match self.args.iter_mut().skip_while(|arg| *arg != name).nth(1) {
            Some(old) => *old = value,
            None => self.args.extend([name.to_owned(), value]),
        }
    }

    /// Returns the process ID of the last start.
    pub(super) fn pid(&self) -> u32 {
        self.pid.load(Relaxed)
    }

    pub(super) const fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Kills the process and waits for it to exit.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub(super) async fn kill(&mut self) -> anyhow::Result<()> {
        // A process that has exited by itself needs no signal.
        let _ = self.signal(Signal::KILL);
        self.wait_for_exit().await.map(drop)
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub(super) fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let process = self.process.as_ref().with_context(|| format!("node {} is not running", self.id))?;
        process.signal(signal).with_context(|| format!("cannot send a signal to node {}", self.id))
    }

    /// Waits for the process to exit after a signal.
    ///
    /// # Errors
    /// Fails if the node was not running, or does not exit.
    pub(super) async fn wait_for_exit(&mut self) -> anyhow::Result<ExitStatus> {
        let mut process = self.process.take().with_context(|| format!("node {} is not running", self.id))?;
        process.exited(END_TIMEOUT).await.ok().with_context(|| format!("node {} does not exit", self.id))
    }

    fn has_exited(&mut self) -> bool {
        self.process.as_mut().and_then(NodeProcess::exit_status).is_some()
    }
}

#[derive(Debug)]
pub(super) struct ScratchCluster {
    pub(super) nodes: Vec<ScratchNode>,
    /// `Some` if the network can be cut.
    pub(super) network: Option<Network>,
}

impl ScratchCluster {
    /// Prepares nodes 1 to n with free ports. Node 1 uses the directory `first_data`, if given.
    ///
    /// # Errors
    /// Fails if there are no free ports.
    pub(super) fn new(
        scratch: &ScratchDir,
        options: &ClusterOptions,
        first_data: Option<PathBuf>,
    ) -> anyhow::Result<Self> {
        let count = usize::try_from(options.nodes)?;
        let ports = crate::ports::unused(4 * count)?;
        let (etcd_ports, ports) = ports.split_at(count);
        let (clients, others) = ports.split_at(count);
        let (peers, proxy_ports) = others.split_at(count);
        let numbered = || (1..=options.nodes).zip(clients.iter().zip(peers).zip(etcd_ports));
        let reached_at = (1..=options.nodes).zip(if options.can_cut { proxy_ports } else { peers });
        let peer_list = reached_at.map(|(id, p)| format!("{id}=127.0.0.1:{p}")).collect::<Vec<_>>().join(",");
        let node = |(id, ((client, peer), etcd)): (u32, ((&u16, &u16), &u16))| {
            let name = format!("{}{id}", options.name);
            let data = first_data.clone().filter(|_| id == 1).unwrap_or_else(|| scratch.join(&name));
            let client = format!("127.0.0.1:{client}");
            let mut args = vec!["server".to_owned(), "--end-with".to_owned(), std::process::id().to_string()];
            let mut flag = |name: &str, value: String| args.extend([name.to_owned(), value]);
            flag("--data", data.display().to_string());
            flag("--node-id", id.to_string());
            flag("--listen", client.clone());
            flag("--peer-listen", format!("127.0.0.1:{peer}"));
            let etcd = format!("127.0.0.1:{etcd}");
            flag("--etcd-listen", etcd.clone());
            if options.nodes > 1 {
                flag("--peers", peer_list.clone());
            }
            if let Some(mode) = &options.mode {
                flag("--mode", mode.clone());
            }
            if let Some(repository) = &options.repository {
                flag("--repository", repository.clone());
                // A scenario restores a cluster only after it has ended the old one.
                flag("--set", "node.take_over=true".to_owned());
                flag("--archive-interval-ms", options.archive_interval_ms.to_string());
            }
            let log = scratch.join(&format!("{name}.log"));
            ScratchNode {
                id,
                client,
                etcd,
                http: None,
                data,
                under: Vec::new(),
                args,
                log,
                process: None,
                pid: Arc::default(),
            }
        };
        let nodes: Vec<ScratchNode> = numbered().map(node).collect();
        let proxied_node = |((node, port), proxy_port): ((&ScratchNode, &u16), &u16)| ProxiedNode {
            node: node.id,
            proxy_port: *proxy_port,
            port: *port,
            pid: Arc::clone(&node.pid),
        };
        let proxied_nodes = || nodes.iter().zip(peers).zip(proxy_ports).map(proxied_node).collect();
        let network = options.can_cut.then(|| Network::between_nodes(proxied_nodes())).transpose()?;
        Ok(Self { nodes, network })
    }

    /// Starts all nodes.
    ///
    /// # Errors
    /// The errors of [`ScratchNode::start`].
    pub(super) async fn start(&mut self) -> anyhow::Result<()> {
        futures::future::try_join_all(self.nodes.iter_mut().map(ScratchNode::start)).await.map(drop)
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|n| n.client.clone()).collect()
    }

    pub(super) fn node(&mut self, id: u32) -> anyhow::Result<&mut ScratchNode> {
        self.nodes.iter_mut().find(|n| n.id == id).with_context(|| format!("there is no node {id}"))
    }

    /// Returns the nodes whose process exited although the drill did not stop it.
    pub(super) fn crashed_nodes(&mut self) -> Vec<u32> {
        self.nodes.iter_mut().filter_map(|n| n.has_exited().then_some(n.id)).collect()
    }
}

/// Polls until `check` returns a result.
///
/// # Errors
/// Fails after `timeout` with a message that names `what`.
pub(super) async fn wait_for<T, F>(what: &str, timeout: Duration, mut check: impl FnMut() -> F) -> anyhow::Result<T>
where
    F: Future<Output = Option<T>>,
{
    let end = Instant::now() + timeout;
    loop {
        if let Some(result) = check().await {
            return Ok(result);
        }
        if Instant::now() >= end {
            bail!("timed out after {} s while waiting for {what}", timeout.as_secs());
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// Waits until the cluster has recovered completely: there is a primary, it is not degraded, and
/// all other nodes (and optionally the archive) have everything that was committed when the wait
/// began.
///
/// # Errors
/// Fails after `timeout`.
pub(super) async fn wait_for_full_recovery(
    client: &Client,
    nodes: u32,
    archived: bool,
    timeout: Duration,
) -> anyhow::Result<()> {
    let peers = usize::try_from(nodes)?.saturating_sub(1);
    let begin = wait_for("a primary", timeout, || primary(client)).await?.status;
    // The load continues meanwhile, so the nodes only have to reach the LSN from the start of the wait.
    let goal = begin.commit_lsn;
    let full =
        || async { primary(client).await.filter(|found| is_full(&found.status, peers, archived, goal)).map(drop) };
    wait_for("all nodes (and the archive) to catch up", timeout, full).await
}

/// A node that has answered, with its status.
pub(super) struct NodeAnswer {
    pub(super) addr: String,
    pub(super) status: StatusResponse,
}

/// Returns the reachable primary with the highest epoch.
pub(super) async fn primary(client: &Client) -> Option<NodeAnswer> {
    let answers = client
        .status_all()
        .await
        .into_iter()
        .filter_map(|(addr, answer)| answer.ok().map(|status| NodeAnswer { addr, status }));
    answers.filter(|node| node.status.role() == Role::Primary).max_by_key(|node| node.status.epoch)
}

fn is_full(s: &StatusResponse, peers: usize, archived: bool, goal: u64) -> bool {
    let streaming = s.peers.iter().filter(|p| p.connected && p.durable_lsn >= goal).count();
    let has_tables = !s.members.iter().any(|m| m.has_remote_tables);
    !s.degraded
        && has_tables
        && streaming >= peers
        && (!archived || s.archive.as_ref().is_some_and(|a| a.archived_lsn >= goal))
}
