//! Measures backups and imports under load, restores beside `cp`, and the first read after an instant restore. The node and the
//! commands are real processes, and the repository is a directory on the same disk. [`far`] compares that with a distant bucket.
//!
//! `cargo bench -p mainstay-benches --bench recovery -- [--gib N] [--objects N] [--only local|far] [--json FILE]`

#![expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]

mod far;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hdrhistogram::Histogram;
use mainstay_benches::{BUCKET_CREDENTIALS, Nodes, binary, figure, metric, most_memory};
use mainstay_client::{Client, Write};
use tokio::task::JoinHandle;

const VALUE_BYTES: usize = 1024;
/// Writes per second while backups and the archive are measured.
const RATE: u32 = 10_000;
const TASKS: u32 = 64;
const LOG_GIB: f64 = 0.5;

struct Bench {
    binary: PathBuf,
    json: Option<PathBuf>,
    dir: tempfile::TempDir,
    url: String,
    gib: f64,
}

fn main() -> anyhow::Result<()> {
    let mut gib = 5.0;
    let mut json = None;
    let mut objects = far::DAY;
    let mut only = None;
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--gib" => gib = args.next().context("--gib needs a number")?.parse()?,
            "--objects" => objects = args.next().context("--objects needs a number")?.parse()?,
            "--only" => {
                only = Some(args.next().filter(|o| o == "local" || o == "far").context("--only needs local or far")?)
            }
            "--json" => json = Some(args.next().context("--json needs a file")?.into()),
            // Cargo passes this to every benchmark.
            "--bench" => {}
            other => anyhow::bail!("unknown argument {other}; use --gib N, --objects N, --only PART or --json FILE"),
        }
    }
    let binary = binary()?;
    let dir = tempfile::tempdir_in(binary.parent().context("no target directory")?)?;
    let url = format!("file://{}", dir.path().join("repository").display());
    let bench = Bench { binary, json, dir, url, gib };
    let http = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    let runtime = tokio::runtime::Runtime::new()?;
    if only.as_deref() != Some("far") {
        runtime.block_on(bench.run(http.clone()))?;
    }
    if only.as_deref() != Some("local") {
        runtime.block_on(bench.far(objects, &http))?;
    }
    Ok(())
}

impl Bench {
    async fn run(&self, http: String) -> anyhow::Result<()> {
        let data = self.dir.path().join("data");
        let args = ["--repository", &self.url, "--http-listen", &http];
        let node = Nodes::alone(&self.binary, &data, &args)?;
        let client = Client::connect(&node.endpoints)?;
        self.fill(&client, &http).await?;

        let before = self.load(&client, &http, async { tokio::time::sleep(Duration::from_secs(20)).await }).await?;
        self.figure("write-p99", before.write_p99, "ms")?;
        self.figure("archive-lag-p99", before.lag_p99, "s")?;
        self.figure("metrics-p99", before.metrics_p99, "ms")?;
        let memory = node.most_memory()?;
        let endpoint = node.endpoints.join(",");
        let start = Instant::now();
        let mut taken = Duration::ZERO;
        let backup = async {
            let create = ["backup", "create", "--endpoints", &endpoint, "--timeout", "1h"];
            let out = tokio::process::Command::new(&self.binary).args(create).output().await;
            taken = start.elapsed();
            out
        };
        let during = self.load(&client, &http, backup).await?;
        self.figure("backup", taken.as_secs_f64(), "s")?;
        self.figure("write-p99-backup", during.write_p99, "ms")?;
        self.figure("backup-memory", (node.most_memory()? - memory) as f64 / f64::from(1 << 20), "MiB more")?;
        archived(&http).await?;
        drop(node);

        self.copy(&data)?;
        self.restore("restore", &["--to-latest"])?;
        self.instant().await?;

        let node = Nodes::alone(&self.binary, &data, &args)?;
        let client = Client::connect(&node.endpoints)?;
        fill(&client, 1 << 40, LOG_GIB).await?;
        archived(&http).await?;
        drop(node);
        let replayed = self.restore("restore-log", &["--to-latest"])?;
        let seconds = replayed["phases"]["replay"].as_f64().context("no time of the replay")?;
        self.figure("replay", LOG_GIB * 1024.0 * 1.048_576 / seconds, "MB/s")?;
        self.import(&http).await
    }

    /// Measures an import into a new node, and the writes of other clients meanwhile.
    async fn import(&self, http: &str) -> anyhow::Result<()> {
        const RECORDS: u64 = 300_000;
        let path = self.dir.path().join("import.jsonl");
        let mut file = std::io::BufWriter::new(std::fs::File::create(&path)?);
        for i in 0..RECORDS {
            // Any letters are valid base64.
            let letters: String = value(i, VALUE_BYTES / 3 * 4).iter().map(|b| char::from(b'a' + b % 26)).collect();
            writeln!(file, r#"{{"key":"import-{i:016}","value_base64":"{letters}"}}"#)?;
        }
        file.into_inner()?.sync_all()?;
        let args = ["--repository", &format!("{}-import", self.url), "--http-listen", http];
        let node = Nodes::alone(&self.binary, &self.dir.path().join("import"), &args)?;
        let mut command = tokio::process::Command::new(&self.binary);
        command.args(["import", "-o", "json", "--endpoints", &node.endpoints.join(",")]).arg(path);
        let mut out = None;
        let during =
            self.load(&Client::connect(&node.endpoints)?, http, async { out = command.output().await.ok() }).await?;
        let out = out.filter(|out| out.status.success()).context("the import failed")?;
        let done: serde_json::Value = serde_json::from_slice(&out.stdout)?;
        self.figure("import", done["records_per_second"].as_f64().context("no rate of the import")?, "records/s")?;
        self.figure("write-p95-import", during.write_p95, "ms")
    }

    fn figure(&self, name: &str, value: f64, unit: &str) -> anyhow::Result<()> {
        figure(self.json.as_deref(), name, &format!("{} GiB", self.gib), value, unit, None)
    }

    /// Writes all data as fast as the node takes it, and measures how far the archive falls behind.
    async fn fill(&self, client: &Client, http: &str) -> anyhow::Result<()> {
        let has_ended = Arc::new(AtomicBool::new(false));
        let metrics = sample(http, &has_ended);
        let start = Instant::now();
        let filled = fill(client, 0, self.gib).await;
        let seconds = start.elapsed().as_secs_f64();
        let drained = archived(http).await;
        has_ended.store(true, Ordering::Relaxed);
        filled.and(drained)?;
        self.figure("fill", self.gib * 1024.0 * 1.048_576 / seconds, "MB/s")?;
        self.figure("fill-archive-lag-max", metrics.await??.0.max() as f64 / 1e6, "s")
    }

    /// Copies the data directory as a yardstick for restores.
    fn copy(&self, data: &Path) -> anyhow::Result<()> {
        let copy = self.dir.path().join("copy");
        let start = Instant::now();
        ensure!(Command::new("cp").arg("-r").args([data, &copy]).status()?.success(), "cp failed");
        ensure!(Command::new("sync").status()?.success(), "sync failed");
        self.figure("cp", start.elapsed().as_secs_f64(), "s")?;
        Ok(std::fs::remove_dir_all(copy)?)
    }

    /// Restores into a new directory and removes it again. Returns what the command printed.
    fn restore(&self, name: &str, target: &[&str]) -> anyhow::Result<serde_json::Value> {
        let data = self.dir.path().join("restored");
        let start = Instant::now();
        let (out, memory) = self.restore_from(&self.url, &data, target)?;
        ensure!(Command::new("sync").status()?.success(), "sync failed");
        self.figure(name, start.elapsed().as_secs_f64(), "s")?;
        self.figure(&format!("{name}-memory"), memory as f64 / f64::from(1 << 20), "MiB")?;
        std::fs::remove_dir_all(data)?;
        Ok(serde_json::from_slice(&out)?)
    }

    fn restore_from(&self, url: &str, data: &Path, target: &[&str]) -> anyhow::Result<(Vec<u8>, u64)> {
        let mut command = Command::new(&self.binary);
        command.args(["restore", "-o", "json", "--repository", url, "--data"]).arg(data).args(target);
        // The plan of a long log does not fit into a pipe.
        let printed = self.dir.path().join("restore.json");
        let mut child = command.envs(BUCKET_CREDENTIALS).stdout(std::fs::File::create(&printed)?).spawn()?;
        let mut memory = 0;
        while child.try_wait()?.is_none() {
            memory = memory.max(most_memory(child.id()).unwrap_or_default());
            std::thread::sleep(Duration::from_millis(10));
        }
        ensure!(child.wait()?.success(), "the restore failed");
        Ok((std::fs::read(printed)?, memory))
    }

    /// Measures the time until the first read when the tables stay in the repository.
    async fn instant(&self) -> anyhow::Result<()> {
        let data = self.dir.path().join("instant");
        let start = Instant::now();
        self.restore_from(&self.url, &data, &["--to-latest", "--instant", "--new-cluster"])?;
        let restored = start.elapsed();
        let node = Nodes::alone(&self.binary, &data, &[])?;
        ensure!(Client::connect(&node.endpoints)?.get(key(0)).await?.is_some(), "the first key is missing");
        self.figure("instant-restore", restored.as_secs_f64(), "s")?;
        self.figure("instant-first-read", start.elapsed().as_secs_f64(), "s")?;
        drop(node);
        Ok(std::fs::remove_dir_all(data)?)
    }

    /// Writes [`RATE`] values per second until `end` is ready.
    async fn load<T>(&self, client: &Client, http: &str, end: impl Future<Output = T>) -> anyhow::Result<Load> {
        let has_ended = Arc::new(AtomicBool::new(false));
        let writers: Vec<_> =
            (0..TASKS).map(|n| tokio::spawn(paced(client.clone(), n, Arc::clone(&has_ended)))).collect();
        let metrics = sample(http, &has_ended);
        end.await;
        has_ended.store(true, Ordering::Relaxed);
        let mut writes = Histogram::<u64>::new(3)?;
        for writer in writers {
            writes.add(writer.await??)?;
        }
        let (lags, times) = metrics.await??;
        let p99 = |h: &Histogram<u64>, unit: f64| h.value_at_quantile(0.99) as f64 / unit;
        let write_p95 = writes.value_at_quantile(0.95) as f64 / 1e3;
        Ok(Load { write_p95, write_p99: p99(&writes, 1e3), lag_p99: p99(&lags, 1e6), metrics_p99: p99(&times, 1e3) })
    }
}

struct Load {
    /// Milliseconds.
    write_p95: f64,
    /// Milliseconds.
    write_p99: f64,
    /// Seconds.
    lag_p99: f64,
    /// Milliseconds.
    metrics_p99: f64,
}

fn key(i: u64) -> Vec<u8> {
    format!("key-{i:016}").into_bytes()
}

/// Returns bytes that cannot be compressed.
fn value(seed: u64, len: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    };
    std::iter::repeat_with(&mut next).flatten().take(len).collect()
}

/// Writes `gib` of new values in batches.
async fn fill(client: &Client, first: u64, gib: f64) -> anyhow::Result<()> {
    fill_at(client, first, gib, f64::INFINITY).await
}

/// Writes `gib` of new values in batches, at no more than `rate` bytes per second.
async fn fill_at(client: &Client, first: u64, gib: f64, rate: f64) -> anyhow::Result<()> {
    const BATCH: u64 = 200;
    let start = tokio::time::Instant::now();
    let batches = (gib * f64::from(1 << 30) / (VALUE_BYTES as f64 * BATCH as f64)).ceil() as u64;
    let writers = (0..8).map(|writer| {
        let client = client.clone();
        tokio::spawn(async move {
            for batch in (writer..batches).step_by(8) {
                let due = start + Duration::from_secs_f64((batch * BATCH) as f64 * VALUE_BYTES as f64 / rate);
                if due > tokio::time::Instant::now() {
                    tokio::time::sleep_until(due).await;
                }
                let keys = first + batch * BATCH..first + (batch + 1) * BATCH;
                client.write(keys.fold(Write::new(), |w, i| w.put(key(i), value(i, VALUE_BYTES)))).await?;
            }
            anyhow::Ok(())
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await??;
    }
    Ok(())
}

/// Writes at an even rate. Returns the latencies in microseconds.
async fn paced(client: Client, writer: u32, has_ended: Arc<AtomicBool>) -> anyhow::Result<Histogram<u64>> {
    let mut latencies = Histogram::new(3)?;
    let mut ticks = tokio::time::interval(Duration::from_secs(1) * TASKS / RATE);
    for i in 0u64.. {
        if has_ended.load(Ordering::Relaxed) {
            break;
        }
        ticks.tick().await;
        let start = Instant::now();
        client.put(key((1 << 30) + u64::from(writer) * 10_000 + i % 10_000), value(i, 100)).await?;
        latencies.record(u64::try_from(start.elapsed().as_micros())?)?;
    }
    Ok(latencies)
}

/// Reads the metrics ten times per second, in a thread. Returns the lag of the archive and the time of each request in microseconds.
fn sample(http: &str, has_ended: &Arc<AtomicBool>) -> JoinHandle<anyhow::Result<(Histogram<u64>, Histogram<u64>)>> {
    let http = http.to_owned();
    let has_ended = Arc::clone(has_ended);
    tokio::task::spawn_blocking(move || {
        let mut lags = Histogram::new(3)?;
        let mut times = Histogram::new(3)?;
        while !has_ended.load(Ordering::Relaxed) {
            let start = Instant::now();
            let lag = metric(&http, "mainstay_archive_lag_seconds");
            // A node that has just started does not know its lag yet.
            if lag.is_ok() || !lags.is_empty() {
                times.record(u64::try_from(start.elapsed().as_micros())?)?;
                lags.record((lag? * 1e6) as u64)?;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        ensure!(!lags.is_empty(), "the node has never reported the lag of its archive");
        Ok((lags, times))
    })
}

/// Waits until everything is in the repository.
async fn archived(http: &str) -> anyhow::Result<()> {
    while metric(http, "mainstay_archive_lag_records")? > 0.0 {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}
