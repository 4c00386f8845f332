//! Starts nodes for the benchmarks and prints the results.

pub mod counts;
pub mod day;
pub mod load;
pub mod peers;
pub mod speed;
pub mod usage;

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
pub use mainstay_drill::process::Signal;
use mainstay_drill::process::{self, NodeProcess};
use parking_lot::Mutex;
use tempfile::TempDir;

use usage::Usage;

/// Variables for a process that uses the test bucket, which accepts any credentials.
pub const BUCKET_CREDENTIALS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")];

/// Maximum time for a node to start, which may have gigabytes of log to replay.
const READY_TIMEOUT: Duration = Duration::from_secs(3600);

/// Builds the server in release mode and returns its path, unless `BENCH_BINARY` names another one.
///
/// # Errors
/// It does not compile.
pub fn binary() -> anyhow::Result<PathBuf> {
    if let Some(path) = std::env::var_os("BENCH_BINARY") {
        return Ok(path.into());
    }
    let mut build = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".into()));
    build.args([
        "build",
        "--release",
        "-p",
        "mainstay",
        "--bin",
        "mainstay",
        "--message-format=json-render-diagnostics",
    ]);
    // Remove the variables that cargo set for this process. Otherwise, build scripts would run again.
    for (name, _) in std::env::vars().filter(|(n, _)| n.starts_with("CARGO_PKG_") || n.starts_with("CARGO_MANIFEST_")) {
        build.env_remove(name);
    }
    let built = build.env_remove("LD_LIBRARY_PATH").stderr(Stdio::inherit()).output()?;
    ensure!(built.status.success(), "the server does not build");
    let messages = serde_json::Deserializer::from_slice(&built.stdout).into_iter::<serde_json::Value>();
    let path = messages.map_while(Result::ok).find_map(|message| Some(message["executable"].as_str()?.into()));
    path.context("Cargo has not named the binary")
}

/// Running nodes of Mainstay or of another system. They are killed on drop.
#[derive(Debug, Default)]
pub struct Nodes {
    /// The command of each node, and its process unless the node was killed.
    children: Vec<Mutex<(Command, Option<NodeProcess>)>>,
    /// Addresses for clients.
    pub endpoints: Vec<String>,
    /// Addresses of the HTTP ports, if these are nodes of Mainstay.
    http: Vec<String>,
    /// The parent of the logs and the data directories.
    dir: PathBuf,
    /// Removes `dir` on drop, if it is temporary.
    _temporary: Option<TempDir>,
}

fn free_addr() -> anyhow::Result<String> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string())
}

fn free_addrs(count: usize) -> anyhow::Result<Vec<String>> {
    (0..count).map(|_| free_addr()).collect()
}

impl Nodes {
    /// Returns an empty set of nodes with a temporary directory.
    fn none() -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        Ok(Self { dir: dir.path().to_owned(), _temporary: Some(dir), ..Self::default() })
    }

    /// Returns an empty set of nodes with a directory that outlives them.
    fn in_dir(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), ..Self::default() }
    }

    fn data(&self, node: usize) -> PathBuf {
        self.dir.join(format!("node{}", node + 1))
    }

    fn log(&self, node: usize) -> PathBuf {
        self.data(node).with_extension("log")
    }

    /// Returns what the nodes have cost so far.
    ///
    /// # Errors
    /// A node has ended.
    pub fn usage(&self) -> anyhow::Result<Usage> {
        Usage::with_children(&self.processes())
    }

    /// Returns how many bytes a node has written to the disk so far, on average.
    fn written_bytes(&self) -> anyhow::Result<u64> {
        let processes = self.processes();
        let sum = processes.iter().map(|pid| usage::written_bytes(*pid)).sum::<anyhow::Result<u64>>()?;
        Ok(sum / processes.len() as u64)
    }

    fn processes(&self) -> Vec<u32> {
        self.children.iter().filter_map(|child| child.lock().1.as_ref().map(NodeProcess::id)).collect()
    }

    /// Sends a signal to all nodes.
    ///
    /// # Errors
    /// A node has ended.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        self.children.iter().try_for_each(|child| child.lock().1.as_ref().context("a node was killed")?.signal(signal))
    }

    /// Starts a cluster of `n` nodes on the loopback interface and waits until all are ready.
    ///
    /// # Errors
    /// A node does not start.
    pub fn start(binary: &Path, n: usize, mode: &str) -> anyhow::Result<Self> {
        Self::start_with(binary, n, mode, &[])
    }

    /// Starts a cluster of `n` nodes that serve the etcd API. Returns it with the URL of the primary.
    ///
    /// # Errors
    /// A node does not start.
    pub async fn with_etcd_port(binary: &Path, n: usize) -> anyhow::Result<(Self, String)> {
        let addrs = free_addrs(n)?;
        let nodes = Self::start_with(binary, n, "quorum", &addrs)?;
        mainstay_client::Client::connect(&nodes.endpoints)?.put("ready", "").await?;
        let urls: Vec<_> = addrs.iter().map(|addr| format!("http://{addr}")).collect();
        Ok((nodes, peers::Etcd::primary(&urls).await?))
    }

    fn start_with(binary: &Path, n: usize, mode: &str, etcd_addrs: &[String]) -> anyhow::Result<Self> {
        let mut nodes = Self::none()?;
        nodes.spawn_cluster(binary, n, |node| {
            let etcd = etcd_addrs.get(node).into_iter().flat_map(|addr| ["--etcd-listen", addr]);
            etcd.chain(["--mode", mode]).collect()
        })?;
        nodes.ready()
    }

    /// Starts `n` nodes of Mainstay without waiting for them. `args` returns the additional arguments of a node.
    fn spawn_cluster<'a>(
        &mut self,
        binary: &Path,
        n: usize,
        args: impl Fn(usize) -> Vec<&'a str>,
    ) -> anyhow::Result<()> {
        let clients = free_addrs(n)?;
        let peers = free_addrs(n)?;
        let all: Vec<_> = peers.iter().zip(1..).map(|(addr, id)| format!("{id}={addr}")).collect();
        for (node, (client, peer)) in clients.into_iter().zip(&peers).enumerate() {
            let mut command = server(binary, &self.data(node), &client, peer);
            command.args(["--node-id", &(node + 1).to_string()]).args(args(node));
            if n > 1 {
                command.args(["--peers", &all.join(",")]);
            }
            self.spawn(command, client).context("starting a node")?;
        }
        Ok(())
    }

    /// Starts a node with an existing or new data directory.
    ///
    /// # Errors
    /// The node does not start.
    pub fn alone(binary: &Path, data: &Path, args: &[&str]) -> anyhow::Result<Self> {
        Self::alone_with(binary, data, |command| command.args(args))
    }

    /// Starts a node whose command `adjust` has changed, and waits until it is ready.
    fn alone_with(
        binary: &Path,
        data: &Path,
        adjust: impl FnOnce(&mut Command) -> &mut Command,
    ) -> anyhow::Result<Self> {
        let mut nodes = Self::none()?;
        let client = free_addr()?;
        let mut command = server(binary, data, &client, &free_addr()?);
        adjust(&mut command);
        nodes.spawn(command, client).context("starting a node")?;
        nodes.ready()
    }

    /// Waits until all nodes of Mainstay are ready.
    fn ready(mut self) -> anyhow::Result<Self> {
        for (child, client) in self.children.iter_mut().zip(&self.endpoints) {
            let ready = child.get_mut().1.as_mut().context("a node was killed")?.blocking_ready(READY_TIMEOUT);
            let ready = ready.with_context(|| format!("the node at {client} did not start"))?;
            self.http.extend(process::address(&ready, "http").map(str::to_owned));
        }
        Ok(self)
    }

    /// Adds and starts a node of any system, which serves clients at `endpoint`.
    fn spawn(&mut self, command: Command, endpoint: String) -> std::io::Result<()> {
        self.children.push(Mutex::new((command, None)));
        self.endpoints.push(endpoint);
        self.start_node(self.children.len() - 1)
    }

    /// Adds an argument for the next starts of a node.
    fn add_argument(&self, node: usize, argument: &str) {
        self.children[node].lock().0.arg(argument);
    }

    /// Starts a node that is not running.
    fn start_node(&self, node: usize) -> std::io::Result<()> {
        let (command, process) = &mut *self.children[node].lock();
        *process = Some(NodeProcess::spawn(command, &self.log(node))?);
        Ok(())
    }

    fn kill(&self, node: usize) {
        self.children[node].lock().1 = None;
    }

    /// Fails if a node has ended by itself.
    fn check(&self, node: usize) -> anyhow::Result<()> {
        let ended = self.children[node].lock().1.as_mut().and_then(NodeProcess::exit_status);
        ensure!(ended.is_none(), "a node has ended:\n{}", std::fs::read_to_string(self.log(node))?);
        Ok(())
    }

    /// Returns the most memory that a node has used so far, in bytes.
    ///
    /// # Errors
    /// The nodes have ended.
    pub fn most_memory(&self) -> anyhow::Result<u64> {
        self.processes().into_iter().map(most_memory).try_fold(0, |most, next| Ok(most.max(next?)))
    }
}

/// Returns the command of a node of Mainstay that listens at the addresses `client` and `peer`.
fn server(binary: &Path, data: &Path, client: &str, peer: &str) -> Command {
    let mut command = Command::new(binary);
    command.args(["server", "--listen", client, "--peer-listen", peer, "--data"]).arg(data).envs(BUCKET_CREDENTIALS);
    command
}

/// Returns the value of a metric of the node whose HTTP port is at `http`.
///
/// # Errors
/// The node does not respond, or has no such metric.
pub fn metric(http: &str, name: &str) -> anyhow::Result<f64> {
    let mut stream = TcpStream::connect(http)?;
    let mut text = String::new();
    write!(stream, "GET /metrics HTTP/1.0\r\nHost: {http}\r\n\r\n")?;
    stream.read_to_string(&mut text)?;
    let line = text.lines().find_map(|l| l.strip_prefix(name)).with_context(|| format!("no {name} in {text}"))?;
    Ok(line.rsplit(' ').next().context("no value")?.parse()?)
}

/// Returns the most memory that a process has used so far, in bytes.
///
/// # Errors
/// The process has ended.
pub fn most_memory(pid: u32) -> anyhow::Result<u64> {
    memory(pid, "VmHWM:")
}

/// Returns a size from the status of a process, in bytes.
fn memory(pid: u32, field: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|l| l.strip_prefix(field)).context("the process has ended")?;
    let kib: u64 = line.trim().trim_end_matches(" kB").parse()?;
    Ok(kib << 10)
}

/// Prints a result, and appends it to `file` as one line of JSON. `ratio` compares it with the best other system.
///
/// # Errors
/// The file cannot be written.
pub fn figure(
    file: Option<&Path>,
    workload: &str,
    system: &str,
    value: f64,
    unit: &str,
    ratio: Option<f64>,
) -> anyhow::Result<()> {
    let compared = ratio.map_or_else(String::new, |r| format!("  {r:.2} times the best other system"));
    println!("{system:<22} {workload:<26} {value:>12.1} {unit}{compared}");
    save_figure(file, workload, system, value, unit, ratio)
}

/// Appends a result to `file` as one line of JSON, without printing it.
fn save_figure(
    file: Option<&Path>,
    workload: &str,
    system: &str,
    value: f64,
    unit: &str,
    ratio: Option<f64>,
) -> anyhow::Result<()> {
    if let Some(path) = file {
        let line = serde_json::json!({
            "bench": "cluster", "workload": workload, "system": system, "value": value, "unit": unit,
            "ratio_to_best_peer": ratio,
        });
        let mut f = std::fs::File::options().create(true).append(true).open(path)?;
        writeln!(f, "{line}")?;
    }
    Ok(())
}
