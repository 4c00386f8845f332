//! Starts nodes for the benchmarks and prints the results.

pub mod compare;
pub mod counts;
pub mod day;
pub mod load;
pub mod peers;
pub mod usage;

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
pub use mainstay_drill::process::Signal;
use mainstay_drill::process::{self, NodeProcess};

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
    build.args(["build", "--release", "-p", "mainstay", "--bin", "mainstay"]);
    // Remove the variables that cargo set for this process. Otherwise, build scripts would run again.
    for (name, _) in std::env::vars().filter(|(n, _)| n.starts_with("CARGO_PKG_") || n.starts_with("CARGO_MANIFEST_")) {
        build.env_remove(name);
    }
    let status = build.env_remove("LD_LIBRARY_PATH").status()?;
    ensure!(status.success(), "the server does not build");
    let exe = std::env::current_exe()?;
    let dir = exe.ancestors().nth(2).context("no target directory")?;
    Ok(dir.join("mainstay"))
}

/// Running nodes. They are killed on drop.
#[derive(Debug)]
pub struct Nodes {
    children: Vec<NodeProcess>,
    /// Addresses for clients.
    pub endpoints: Vec<String>,
    /// Addresses of the HTTP ports, if these are nodes of Mainstay.
    http: Vec<String>,
    dir: tempfile::TempDir,
}

fn free_addr() -> anyhow::Result<String> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string())
}

impl Nodes {
    fn none() -> anyhow::Result<Self> {
        Ok(Self { children: Vec::new(), endpoints: Vec::new(), http: Vec::new(), dir: tempfile::tempdir()? })
    }

    /// Returns what the nodes have cost so far.
    ///
    /// # Errors
    /// A node has ended.
    pub fn usage(&self) -> anyhow::Result<Usage> {
        Usage::of(self.processes())
    }

    fn processes(&self) -> Vec<u32> {
        self.children.iter().map(NodeProcess::id).collect()
    }

    /// Returns how often a node has synced its log, on average. `None` for other systems.
    ///
    /// # Errors
    /// A node does not answer.
    pub fn syncs(&self) -> anyhow::Result<Option<f64>> {
        let count = |addr: &String| {
            let mut stream = TcpStream::connect(addr)?;
            write!(stream, "GET /metrics HTTP/1.0\r\nHost: {addr}\r\n\r\n")?;
            let mut text = String::new();
            stream.read_to_string(&mut text)?;
            let line = text.lines().find(|line| line.starts_with("mainstay_sync_duration_seconds_count"));
            anyhow::Ok(line.and_then(|line| line.rsplit(' ').next()).context("no count of syncs")?.parse::<f64>()?)
        };
        let sum = self.http.iter().map(count).sum::<anyhow::Result<f64>>()?;
        Ok((!self.http.is_empty()).then(|| sum / self.http.len() as f64))
    }

    /// Sends a signal to all nodes.
    ///
    /// # Errors
    /// A node has ended.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        self.children.iter().try_for_each(|child| child.signal(signal))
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
        let addrs = (0..n).map(|_| free_addr()).collect::<anyhow::Result<Vec<_>>>()?;
        let nodes = Self::start_with(binary, n, "quorum", &addrs)?;
        mainstay_client::Client::connect(&nodes.endpoints)?.put("ready", "").await?;
        let urls: Vec<_> = addrs.iter().map(|addr| format!("http://{addr}")).collect();
        Ok((nodes, peers::Etcd::primary(&urls).await?))
    }

    fn start_with(binary: &Path, n: usize, mode: &str, etcd_addrs: &[String]) -> anyhow::Result<Self> {
        let mut nodes = Self::none()?;
        let addrs = (0..n).map(|_| Ok((free_addr()?, free_addr()?))).collect::<anyhow::Result<Vec<_>>>()?;
        let peers: Vec<String> = addrs.iter().enumerate().map(|(i, (_, p))| format!("{}={p}", i + 1)).collect();
        for (i, (client, peer)) in addrs.iter().enumerate() {
            let id = (i + 1).to_string();
            let mut args = vec!["--node-id", &id, "--peer-listen", peer, "--mode", mode];
            let peers = peers.join(",");
            if n > 1 {
                args.extend(["--peers", &peers]);
            }
            if let Some(addr) = etcd_addrs.get(i) {
                args.extend(["--etcd-listen", addr]);
            }
            let data = nodes.dir.path().join(&id);
            nodes.launch(Command::new(binary), &data, client, &args)?;
        }
        Ok(nodes)
    }

    /// Starts a node with an existing or new data directory.
    ///
    /// # Errors
    /// The node does not start.
    pub fn alone(binary: &Path, data: &Path, args: &[&str]) -> anyhow::Result<Self> {
        let mut nodes = Self::none()?;
        let peer = free_addr()?;
        nodes.launch(Command::new(binary), data, &free_addr()?, &[&["--peer-listen", &peer], args].concat())?;
        Ok(nodes)
    }

    /// Starts a node and waits until it is ready.
    fn launch(&mut self, mut command: Command, data: &Path, client: &str, args: &[&str]) -> anyhow::Result<()> {
        command.args(["server", "--listen", client, "--data"]).arg(data).args(args);
        command.envs(BUCKET_CREDENTIALS);
        let ready = self.spawn(&mut command).context("starting a node")?.blocking_ready(READY_TIMEOUT);
        let ready = ready.with_context(|| format!("the node at {client} did not start"))?;
        self.endpoints.push(client.to_owned());
        self.http.extend(process::address(&ready, "http").map(str::to_owned));
        Ok(())
    }

    /// Starts a node of Mainstay or of another system.
    fn spawn(&mut self, command: &mut Command) -> std::io::Result<&mut NodeProcess> {
        let at = self.children.len();
        self.children.push(NodeProcess::spawn(command, &self.dir.path().join(format!("node{at}.log")))?);
        Ok(&mut self.children[at])
    }

    /// Returns the most memory that a node has used so far, in bytes.
    ///
    /// # Errors
    /// The nodes have ended.
    pub fn most_memory(&self) -> anyhow::Result<u64> {
        self.children.iter().map(|c| most_memory(c.id())).try_fold(0, |most, next| Ok(most.max(next?)))
    }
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

/// The same without printing it.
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
