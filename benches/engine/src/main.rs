//! Compares storage engines: all run the same workloads with the same keys and values.
//!
//! In each round, the engines run one after another, each in its own process. So they do not share memory or caches.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;

mod engines;
mod keys;
mod report;
mod shapes;
mod smallest;
mod system;
mod workloads;

use report::Line;

/// Compares storage engines. Prints the result of each workload, and a table with all results at the end.
#[derive(Parser, Clone, Debug)]
struct Options {
    /// Engines to run, separated by commas: mainstay, mainstay-buffered, mainstay-no-history, fjall, redb, rocksdb, lmdb
    #[arg(long, value_delimiter = ',', default_value = engines::DEFAULT)]
    engines: Vec<String>,
    /// This program, built with another version of Mainstay. It runs as the engine "baseline"
    #[arg(long, value_name = "PROGRAM")]
    baseline: Option<PathBuf>,
    /// Workloads to run, separated by commas. Not in the default: ycsb-a to ycsb-f, sustained, larger
    #[arg(long, value_delimiter = ',', default_value = workloads::DEFAULT)]
    workloads: Vec<String>,
    /// Number of keys in the store
    #[arg(long, default_value_t = 3_000_000, value_parser = clap::value_parser!(u64).range(1000..))]
    keys: u64,
    /// Size of a value in bytes
    #[arg(long, default_value_t = 100)]
    value_bytes: usize,
    /// Block cache of each engine in MiB. Mainstay's memory limit is 128 MiB higher, because it includes the memtables
    #[arg(long, default_value_t = 256)]
    cache_mib: u64,
    /// Duration of the workloads durable-* and sustained in seconds. The workloads queue, counter, series and tenants end early after
    /// five times as long
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Number of rounds. The table shows medians
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Directory for the stores
    #[arg(long, default_value = "target")]
    dir: PathBuf,
    /// Directory for the stores of workload larger. Existing stores are not filled again
    #[arg(long)]
    keep: Option<PathBuf>,
    /// File to which the results are appended, as one line of JSON each
    #[arg(long)]
    json: Option<PathBuf>,
    /// Seed of all random choices
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run one round of this engine in this process (internal)
    #[arg(long, hide = true)]
    child: Option<String>,
    /// Write to the store in `--dir` with this engine until this process is killed (internal)
    #[arg(long, hide = true)]
    write_until_killed: Option<String>,
    /// Number of the round (internal)
    #[arg(long, hide = true, default_value_t = 1)]
    round: u32,
}

const BASELINE: &str = "baseline";

fn main() -> Result<()> {
    let options = Options::parse();
    if let Some(engine) = options.child.clone() {
        return workloads::run(&options, &engine);
    }
    if let Some(engine) = &options.write_until_killed {
        return workloads::write_until_killed(&options, engine);
    }
    for (n, engine) in options.engines.iter().enumerate() {
        engines::check(engine)?;
        ensure!(!options.engines[..n].contains(engine), "--engines names {engine} twice");
    }
    for workload in &options.workloads {
        workloads::check(workload)?;
    }
    if let Some(program) = &options.baseline {
        check_baseline(program)?;
    }
    std::fs::create_dir_all(&options.dir).with_context(|| format!("cannot create {}", options.dir.display()))?;
    let mut engines: Vec<&str> = options.engines.iter().map(String::as_str).collect();
    engines.extend(options.baseline.as_ref().map(|_| BASELINE));
    let mut lines: Vec<Line> = Vec::new();
    let mut json = options.json.as_deref().map(append).transpose()?;
    for round in 1..=options.rounds {
        let (median, p99) = system::sync_times(&options.dir)?;
        println!("round {round}: a sync takes {median:.0?}, and {p99:.0?} at the 99th percentile");
        for engine in &engines {
            for line in run_child(&options, engine, round)? {
                if let Some(file) = &mut json {
                    writeln!(file, "{}", serde_json::to_string(&line)?)?;
                }
                lines.push(line);
            }
        }
        // No engine always has the same predecessor.
        engines.reverse();
    }
    print!("{}", report::tables(&lines));
    Ok(())
}

/// Fails unless `program` is a build of this benchmark.
fn check_baseline(program: &Path) -> Result<()> {
    let help = Command::new(std::path::absolute(program)?).arg("--help").output();
    let help = help.with_context(|| format!("cannot run the baseline {}", program.display()))?.stdout;
    let is_benchmark = String::from_utf8_lossy(&help).contains("--workloads");
    ensure!(is_benchmark, "the baseline {} is not a build of this benchmark", program.display());
    Ok(())
}

fn append(path: &Path) -> Result<File> {
    File::options().create(true).append(true).open(path).with_context(|| format!("cannot open {}", path.display()))
}

/// Runs all workloads on one engine in a new process.
fn run_child(options: &Options, engine: &str, round: u32) -> Result<Vec<Line>> {
    let (mut command, name) = match &options.baseline {
        Some(program) if engine == BASELINE => (Command::new(std::path::absolute(program)?), "mainstay"),
        _ => (Command::new(std::env::current_exe()?), engine),
    };
    command.args(["--child", name, "--round", &round.to_string()]);
    command.args(["--keys", &options.keys.to_string(), "--value-bytes", &options.value_bytes.to_string()]);
    command.args(["--cache-mib", &options.cache_mib.to_string(), "--seconds", &options.seconds.to_string()]);
    command.args(["--seed", &(options.seed + u64::from(round)).to_string()]);
    command.args(["--workloads", &options.workloads.join(",")]).arg("--dir").arg(&options.dir);
    if let Some(keep) = &options.keep {
        command.arg("--keep").arg(keep);
    }
    // Make glibc return freed memory to the system. Otherwise, the memory figures include memory that the engine has
    // freed. That slows down engines that allocate a lot, so only the workloads that are about memory do it.
    if options.workloads.iter().any(|w| w == "larger" || w == "sustained") {
        command.env("MALLOC_ARENA_MAX", "1");
        command.env("MALLOC_MMAP_THRESHOLD_", "131072");
    }
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    let mut lines = Vec::new();
    if let Some(out) = child.stdout.take() {
        for text in BufReader::new(out).lines() {
            let line = Line { engine: engine.to_owned(), ..serde_json::from_str(&text?)? };
            println!("{}", line.shown());
            lines.push(line);
        }
    }
    let status = child.wait()?;
    if !status.success() {
        bail!("the process for {engine} failed: {status}");
    }
    Ok(lines)
}
