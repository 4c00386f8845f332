//! The workloads. Their names are those of RocksDB's db_bench and of YCSB, except for those in `shapes`.
//!
//! Most workloads also check the values that they read.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;

use crate::engines::{self, Engine};
use crate::keys::{Random, Zipf, is_value, key, value};
use crate::report::Line;
use crate::shapes::{self, Shapes};
use crate::{Options, system};

pub const DEFAULT: &str = "fillseq,fillrandom,readrandom,readrandom-2,readmissing,seekrandom,scan,readwhilewriting,\
overwrite,deleterandom,durable-1,durable-4,durable-16,durable-64,one-key,queue,counter,series,tenants";
const OTHERS: &str = "ycsb-a,ycsb-b,ycsb-c,ycsb-d,ycsb-e,ycsb-f,sustained,larger";
/// Workloads that only read. After them, the engine has no background work.
const ONLY_READ: [&str; 6] = ["readrandom", "readrandom-2", "readmissing", "seekrandom", "scan", "ycsb-c"];
/// The latency of one in this many operations is measured. Measuring all would slow down fast operations. It is a prime, so
/// that it does not follow the cycles of a workload.
const SAMPLE_INTERVAL: u64 = 17;
/// A shape ends early after this many times `--seconds`. Its cost can grow with each operation.
const SHAPE_PERIODS: u64 = 5;
/// Number of checkpoints in workload `larger`.
const CHECKPOINTS: u64 = 5;
/// Maximum number of reads in workload `larger`, for each number of threads.
const LARGER_READS: u64 = 3_000_000;
/// Number of writes before the process is killed. With values of 1 KiB, they fit into the memtable.
const UNFLUSHED_WRITES: u64 = 15_000;
/// Number of entries that a seek reads.
const SEEK_ENTRIES: usize = 10;
/// Maximum number of entries that a YCSB scan reads.
const SCAN_ENTRIES: u64 = 100;

/// The state of one engine's run.
struct Run<'a> {
    options: &'a Options,
    name: &'a str,
    dir: &'a Path,
    /// Average size of an entry on the disk after `fillseq` and a full compaction.
    settled_bytes: f64,
    /// Number of calls of [`Run::threads`]. Each call gets different random numbers.
    calls: AtomicU64,
}

struct Timed {
    ops: u64,
    time: Duration,
    latency: Histogram<u64>,
    /// Number of writes by the thread that writes during a read workload.
    concurrent_writes: u64,
    /// What the measured threads have written to files themselves.
    own_bytes: u64,
}

impl Timed {
    fn new(ops: u64, time: Duration, latency: Histogram<u64>) -> Self {
        Self { ops, time, latency, concurrent_writes: 0, own_bytes: 0 }
    }
}

/// Fails unless a workload has this name.
pub fn check(name: &str) -> Result<()> {
    let is_durable = name.strip_prefix("durable-").is_some_and(|threads| matches!(threads.parse(), Ok(1..=1024)));
    let is_known = is_durable || DEFAULT.split(',').chain(OTHERS.split(',')).any(|known| known == name);
    ensure!(is_known, "unknown workload {name}; choose from {DEFAULT},{OTHERS}");
    Ok(())
}

/// Writes to a store until the process is killed. Prints a line after [`UNFLUSHED_WRITES`] writes.
pub fn write_until_killed(options: &Options, name: &str) -> Result<()> {
    let engine = engines::open(name, &options.dir, options.cache_mib)?;
    let mut random = Random::new(options.seed, 7);
    let mut v = Vec::new();
    // Stop at some point, even if the process is not killed.
    for n in 0..UNFLUSHED_WRITES * 1000 {
        if n == UNFLUSHED_WRITES {
            println!("{n}");
            std::io::stdout().flush()?;
        }
        let k = n % options.keys;
        value(&mut v, k, options.value_bytes, &mut random);
        engine.put(&key(k), &v)?;
    }
    Ok(())
}

/// Whether a workload uses the store that `fillrandom` has filled.
fn on_random_keys(workload: &str) -> bool {
    let has_own_store =
        ["fillseq", "larger", "one-key"].contains(&workload) || shapes::ALL.iter().any(|(name, ..)| *name == workload);
    !(has_own_store || workload.starts_with("durable-") || workload.starts_with("ycsb-"))
}

/// Runs the selected workloads and prints the result of each as a line of JSON.
pub fn run(options: &Options, name: &str) -> Result<()> {
    std::fs::create_dir_all(&options.dir)?;
    let scratch = tempfile::tempdir_in(&options.dir)?;
    let mut run = Run { options, name, dir: scratch.path(), settled_bytes: 0.0, calls: AtomicU64::new(0) };
    let wants = |w: &str| options.workloads.iter().any(|o| o == w);
    if wants("fillseq") {
        run.fill_in_order()?;
    }
    if wants("larger") {
        run.larger()?;
    }
    if options.workloads.iter().any(|w| on_random_keys(w)) {
        run.with_random_keys()?;
    }
    if options.workloads.iter().any(|w| w.starts_with("ycsb-")) {
        run.with_all_keys()?;
    }
    for workload in options.workloads.iter().filter(|w| w.starts_with("durable-")) {
        run.durable(workload)?;
    }
    if shapes::ALL.iter().any(|(name, ..)| wants(name)) {
        run.beside_cold_keys()?;
    }
    if wants("one-key") {
        Run::print(&crate::smallest::run(options, name, &run.dir.join("one-key"))?)?;
    }
    Ok(())
}

impl Run<'_> {
    fn open(&self, part: &str) -> Result<Box<dyn Engine>> {
        engines::open(self.name, &self.dir.join(part), self.options.cache_mib)
    }

    fn line(&self, engine: &dyn Engine, workload: &str, timed: &Timed) -> Line {
        let seconds = timed.time.as_secs_f64();
        let us = |q| timed.latency.value_at_quantile(q) as f64 / 1e3;
        Line {
            engine: self.name.to_owned(),
            workload: workload.to_owned(),
            round: self.options.round,
            ops: timed.ops,
            seconds,
            ops_per_second: timed.ops as f64 / seconds,
            concurrent_writes_per_second: timed.concurrent_writes as f64 / seconds,
            p50_us: us(0.5),
            p99_us: us(0.99),
            p999_us: us(0.999),
            durability: engine.durability().to_owned(),
            keys: self.options.keys,
            value_bytes: self.options.value_bytes,
            rss_mib: system::memory_mib("VmHWM:").unwrap_or_default(),
            rss_now_mib: system::memory_mib("VmRSS:").unwrap_or_default(),
            notes: engine.notes(),
            ..Line::default()
        }
    }

    fn print(line: &Line) -> Result<()> {
        println!("{}", serde_json::to_string(line)?);
        Ok(())
    }

    fn put_in_order(&self, engine: &dyn Engine) -> Result<Timed> {
        self.threads(1, self.options.keys, |_, n, random, v| {
            value(v, n, self.options.value_bytes, random);
            engine.put(&key(n), v)
        })
    }

    /// Runs each shape on its own copy of a compacted store.
    fn beside_cold_keys(&self) -> Result<()> {
        let Options { keys, value_bytes, seconds, workloads, .. } = self.options;
        let engine = self.open("cold")?;
        self.put_in_order(&*engine)?;
        engine.settle()?;
        drop(engine);
        for (name, keys_per_op, operation) in
            shapes::ALL.into_iter().filter(|(name, ..)| workloads.iter().any(|w| w == name))
        {
            copy_dir(&self.dir.join("cold"), &self.dir.join(name))?;
            let engine = self.open(name)?;
            let shapes = Shapes { engine: &*engine, cold_keys: *keys, value_bytes: *value_bytes };
            let before = system::written_bytes();
            let end = Instant::now() + Duration::from_secs(seconds * SHAPE_PERIODS);
            let timed = self.threads(1, keys / keys_per_op, |_, n, random, v| {
                ensure!(n % 64 != 63 || Instant::now() < end, Over);
                operation(&shapes, n, random, v)
            })?;
            system::wait_until_quiet();
            let mut line = self.line(&*engine, name, &timed);
            line.ended_early = timed.ops < keys / keys_per_op;
            // A file system in memory counts nothing.
            let written = system::written_bytes().zip(before).map(|(now, before)| now - before);
            line.written_bytes = written.filter(|bytes| *bytes > 0 && !line.ended_early);
            line.table_bytes = line.written_bytes.and_then(|all| engine.table_bytes(all - timed.own_bytes));
            Self::print(&line)?;
            drop(engine);
            std::fs::remove_dir_all(self.dir.join(name))?;
        }
        Ok(())
    }

    fn fill_in_order(&mut self) -> Result<()> {
        let engine = self.open("seq")?;
        let timed = self.put_in_order(&*engine)?;
        let mut line = self.line(&*engine, "fillseq", &timed);
        engine.settle()?;
        drop(engine);
        line.disk_bytes = disk_bytes(&self.dir.join("seq"))?;
        self.settled_bytes = line.disk_bytes as f64 / self.options.keys as f64;
        std::fs::remove_dir_all(self.dir.join("seq"))?;
        Self::print(&line)
    }

    /// Fills a store that should be much larger than the cache, then opens it again and reads it.
    fn larger(&self) -> Result<()> {
        let dir = self.options.keep.as_ref().map_or_else(|| self.dir.to_owned(), |keep| keep.join(self.name));
        if !dir.join("larger").exists() {
            self.fill_larger(&dir)?;
        }
        let keys = self.options.keys;
        let bytes = self.options.value_bytes;
        let start = Instant::now();
        let mut latency = Histogram::new(3)?;
        let engine = engines::open(self.name, &dir.join("larger"), self.options.cache_mib)?;
        ensure!(engine.get(&key(keys / 2), &mut |_| ())?, "a key is missing");
        let time = start.elapsed();
        latency.record(time.as_nanos() as u64)?;
        Self::print(&self.line(&*engine, "larger-open", &Timed::new(1, time, latency)))?;
        for threads in [1, 2] {
            let timed = self.threads(threads, keys.min(LARGER_READS), |_, _, random, _| {
                let n = random.below(keys);
                let mut whole = false;
                engine.get(&key(n), &mut |v| whole = is_value(v, n, bytes))?;
                ensure!(whole, "key {n} is missing or has the value of another key");
                Ok(())
            })?;
            let name = if threads == 1 { "larger-read" } else { "larger-read-2" };
            Self::print(&self.line(&*engine, name, &timed))?;
        }
        self.checkpoints(&*engine, &dir)?;
        drop(engine);
        self.open_killed(&dir.join("larger"))
    }

    /// Measures checkpoints, with some writes before each of them.
    fn checkpoints(&self, engine: &dyn Engine, dir: &Path) -> Result<()> {
        let mut time = Duration::ZERO;
        let mut latency = Histogram::new(3)?;
        let mut v = Vec::new();
        let mut random = Random::new(self.options.seed, 1);
        for n in 0..CHECKPOINTS {
            for k in 0..100 {
                value(&mut v, k, self.options.value_bytes, &mut random);
                engine.put(&key(k), &v)?;
            }
            let to = dir.join("checkpoint");
            let start = Instant::now();
            if !engine.checkpoint(&to)? {
                return Ok(());
            }
            let took = start.elapsed();
            time += took;
            latency.record(took.as_nanos() as u64)?;
            std::fs::remove_dir_all(&to).with_context(|| format!("checkpoint {n}"))?;
        }
        let timed = Timed::new(CHECKPOINTS, time, latency);
        Self::print(&self.line(engine, "larger-checkpoint", &timed))
    }

    /// Measures opening a store after its process was killed while it was writing.
    fn open_killed(&self, dir: &Path) -> Result<()> {
        let mut writer = Command::new(std::env::current_exe()?);
        writer.args(["--write-until-killed", self.name, "--cache-mib", &self.options.cache_mib.to_string()]);
        writer.args(["--value-bytes", &self.options.value_bytes.to_string()]);
        writer.args(["--keys", &self.options.keys.to_string()]).arg("--dir").arg(dir);
        let mut writer = writer.stdout(Stdio::piped()).spawn()?;
        let mut said = String::new();
        if let Some(out) = writer.stdout.take() {
            BufReader::new(out).read_line(&mut said)?;
        }
        writer.kill()?;
        writer.wait()?;
        ensure!(
            said.trim() == UNFLUSHED_WRITES.to_string(),
            "the writing process printed {said:?} before it was killed"
        );
        let start = Instant::now();
        let mut latency = Histogram::new(3)?;
        let engine = engines::open(self.name, dir, self.options.cache_mib)?;
        ensure!(engine.get(&key(0), &mut |_| ())?, "a key is missing");
        let time = start.elapsed();
        latency.record(time.as_nanos() as u64)?;
        Self::print(&self.line(&*engine, "larger-open-killed", &Timed::new(1, time, latency)))
    }

    fn fill_larger(&self, dir: &Path) -> Result<()> {
        let keys = self.options.keys;
        let bytes = self.options.value_bytes;
        std::fs::create_dir_all(dir)?;
        let engine = engines::open(self.name, &dir.join("larger"), self.options.cache_mib)?;
        let timed = self.fill(&*engine)?;
        let mut line = self.line(&*engine, "larger-fill", &timed);
        engine.settle()?;
        let history_bytes = engine.history_bytes();
        drop(engine);
        line.disk_bytes = disk_bytes(&dir.join("larger"))?;
        line.history_bytes = history_bytes;
        let others = line.disk_bytes.saturating_sub(history_bytes);
        // Half of each value can be compressed.
        line.space_amplification = others as f64 / (keys * (key(0).len() + bytes / 2) as u64) as f64;
        Self::print(&line)
    }

    /// Runs `fillrandom` and the workloads that use its store.
    fn with_random_keys(&self) -> Result<()> {
        let engine = self.open("random")?;
        let keys = self.options.keys;
        let bytes = self.options.value_bytes;
        let timed = self.threads(1, keys, |_, _, random, v| {
            let n = random.below(keys);
            value(v, n, bytes, random);
            engine.put(&key(n), v)
        })?;
        let mut line = self.line(&*engine, "fillrandom", &timed);
        engine.settle()?;
        let present = engine.scan(b"", usize::MAX, &mut |_, _| ())? as u64;
        line.disk_bytes = disk_bytes(&self.dir.join("random"))?;
        line.history_bytes = engine.history_bytes();
        if self.settled_bytes > 0.0 {
            let others = line.disk_bytes.saturating_sub(line.history_bytes);
            line.space_amplification = others as f64 / (self.settled_bytes * present as f64);
        }
        if self.options.workloads.iter().any(|w| w == "fillrandom") {
            Self::print(&line)?;
        }
        let mut written = false;
        for workload in &self.options.workloads {
            if !on_random_keys(workload) || workload == "fillrandom" {
                continue;
            }
            // Background work of one workload must not slow down the next one.
            if std::mem::take(&mut written) {
                engine.settle()?;
            }
            written = !ONLY_READ.contains(&workload.as_str());
            let line = match workload.as_str() {
                "sustained" => self.sustained(&*engine)?,
                w => self.line(&*engine, w, &self.on_random_keys(&*engine, w, present)?),
            };
            Self::print(&line)?;
        }
        drop(engine);
        Ok(std::fs::remove_dir_all(self.dir.join("random"))?)
    }

    /// Runs the YCSB workloads on a store that contains all keys.
    fn with_all_keys(&self) -> Result<()> {
        let engine = self.open("ycsb")?;
        self.fill(&*engine)?;
        let mut written = true;
        for workload in self.options.workloads.iter().filter(|w| w.starts_with("ycsb-")) {
            if std::mem::take(&mut written) {
                engine.settle()?;
            }
            written = !ONLY_READ.contains(&workload.as_str());
            Self::print(&self.line(&*engine, workload, &self.ycsb(&*engine, workload)?))?;
        }
        drop(engine);
        Ok(std::fs::remove_dir_all(self.dir.join("ycsb"))?)
    }

    /// Writes every key once, in a scattered order.
    fn fill(&self, engine: &dyn Engine) -> Result<Timed> {
        let keys = self.options.keys;
        let bytes = self.options.value_bytes;
        let step = (keys * 5 / 8..).find(|s| gcd(*s, keys) == 1).unwrap_or(1);
        self.threads(1, keys, |_, n, random, v| {
            let n = n.wrapping_mul(step) % keys;
            value(v, n, bytes, random);
            engine.put(&key(n), v)
        })
    }

    fn on_random_keys(&self, engine: &dyn Engine, workload: &str, present: u64) -> Result<Timed> {
        let keys = self.options.keys;
        let bytes = self.options.value_bytes;
        let found = AtomicU64::new(0);
        let read = |random: &mut Random| {
            let n = random.below(keys);
            let mut whole = true;
            let is_there = engine.get(&key(n), &mut |v| whole = is_value(v, n, bytes))?;
            ensure!(whole, "key {n} has the value of another key");
            found.fetch_add(u64::from(is_there), Ordering::Relaxed);
            Ok(())
        };
        let write = |random: &mut Random, v: &mut Vec<u8>| {
            let n = random.below(keys);
            value(v, n, bytes, random);
            engine.put(&key(n), v)
        };
        let timed = match workload {
            "readrandom" => self.threads(1, keys, |_, _, random, _| read(random))?,
            "readrandom-2" => self.threads(2, keys, |_, _, random, _| read(random))?,
            "readmissing" => self.threads(1, keys, |_, _, random, _| {
                let mut absent = key(random.below(keys)).to_vec();
                absent.push(b'!');
                ensure!(!engine.get(&absent, &mut |_| ())?, "found a key that was never written");
                Ok(())
            })?,
            "seekrandom" => self.threads(1, keys / 10, |_, _, random, _| {
                let mut shown = 0;
                engine.scan(&key(random.below(keys)), SEEK_ENTRIES, &mut |_, v| shown += v.len())?;
                Ok(())
            })?,
            "scan" => self.scan(engine, present)?,
            "readwhilewriting" => self.while_writing(keys, read, write)?,
            "overwrite" => self.threads(1, keys, |_, _, random, v| write(random, v))?,
            "deleterandom" => self.threads(1, keys / 3, |_, _, random, _| engine.delete(&key(random.below(keys))))?,
            _ => anyhow::bail!("unknown workload {workload}"),
        };
        if workload.starts_with("readrandom") {
            // About 1 - 1/e of all keys exist, and as many of the reads must find a value.
            let share = found.load(Ordering::Relaxed) as f64 / timed.ops as f64;
            let there = present as f64 / keys as f64;
            ensure!(
                (share - there).abs() < 0.05,
                "{share} of the reads found a value, but {there} of the keys have one"
            );
        }
        Ok(timed)
    }

    fn scan(&self, engine: &dyn Engine, present: u64) -> Result<Timed> {
        let start = Instant::now();
        let mut bytes = 0u64;
        let count = engine.scan(b"", usize::MAX, &mut |k, v| bytes += (k.len() + v.len()) as u64)? as u64;
        let time = start.elapsed();
        ensure!(count == present && bytes >= count * self.options.value_bytes as u64, "the scan missed entries");
        Ok(Timed::new(count, time, Histogram::new(3)?))
    }

    /// Measures one reading thread while another thread writes as fast as it can.
    fn while_writing(
        &self,
        reads: u64,
        read: impl Fn(&mut Random) -> Result<()> + Sync,
        write: impl Fn(&mut Random, &mut Vec<u8>) -> Result<()> + Sync,
    ) -> Result<Timed> {
        let over = AtomicBool::new(false);
        std::thread::scope(|s| {
            let writer = s.spawn(|| {
                let mut random = Random::new(self.options.seed, 99);
                let mut v = Vec::new();
                let mut writes = 0;
                while !over.load(Ordering::Relaxed) {
                    write(&mut random, &mut v)?;
                    writes += 1;
                }
                Ok(writes)
            });
            let timed = self.threads(1, reads, |_, _, random, _| read(random));
            over.store(true, Ordering::Relaxed);
            let concurrent_writes = writer.join().unwrap_or_else(|_| Err(anyhow::anyhow!("the writer panicked")))?;
            Ok(Timed { concurrent_writes, ..timed? })
        })
    }

    /// Runs one of the YCSB workloads A to F. The keys have a Zipf distribution.
    fn ycsb(&self, engine: &dyn Engine, workload: &str) -> Result<Timed> {
        let keys = self.options.keys;
        let bytes = self.options.value_bytes;
        let (reads, scans) = match workload {
            "ycsb-a" | "ycsb-f" => (0.5, false),
            "ycsb-b" | "ycsb-d" => (0.95, false),
            "ycsb-c" => (1.0, false),
            "ycsb-e" => (0.95, true),
            _ => anyhow::bail!("unknown workload {workload}"),
        };
        let zipf = Zipf::new(keys);
        let newest = AtomicU64::new(keys);
        let ops = if scans { keys / 10 } else { keys };
        self.threads(2, ops, |_, _, random, v| {
            // Workload D reads the newest keys.
            let latest = workload == "ycsb-d";
            let n = if latest {
                newest.load(Ordering::Relaxed).saturating_sub(1 + random.below(1000))
            } else {
                zipf.next(random)
            };
            if random.unit() < reads {
                if scans {
                    let entries = 1 + random.below(SCAN_ENTRIES) as usize;
                    return engine.scan(&key(n), entries, &mut |_, _| ()).map(drop);
                }
                return engine.get(&key(n), &mut |_| ()).map(drop);
            }
            let n = if latest || scans { newest.fetch_add(1, Ordering::Relaxed) } else { n };
            if workload == "ycsb-f" {
                engine.get(&key(n), &mut |_| ())?;
            }
            value(v, n, bytes, random);
            engine.put(&key(n), v)
        })
    }

    /// Overwrites random keys for some time, and compares the slowest second with the median.
    fn sustained(&self, engine: &dyn Engine) -> Result<Line> {
        let keys = self.options.keys;
        let bytes = self.options.value_bytes;
        let mut random = Random::new(self.options.seed, 5);
        let mut v = Vec::new();
        let mut latency = Histogram::<u64>::new(3)?;
        let mut seconds = Vec::new();
        let mut count = 0u64;
        let start = Instant::now();
        let mut before = start;
        let mut second = 0u64;
        while seconds.len() < self.options.seconds as usize {
            let n = random.below(keys);
            value(&mut v, n, bytes, &mut random);
            engine.put(&key(n), &v)?;
            count += 1;
            second += 1;
            let now = Instant::now();
            latency.record((now - before).as_nanos() as u64)?;
            before = now;
            // During a stall of several seconds, each of them counts.
            while now.duration_since(start).as_secs() > seconds.len() as u64 {
                seconds.push(std::mem::take(&mut second));
            }
        }
        let timed = Timed::new(count, start.elapsed(), latency);
        let mut line = self.line(engine, "sustained", &timed);
        seconds.sort_unstable();
        let median = seconds.get(seconds.len() / 2).copied().unwrap_or_default();
        line.worst_second = seconds.first().copied().unwrap_or_default() as f64 / median.max(1) as f64;
        line.disk_bytes = disk_bytes(&self.dir.join("random"))?;
        Ok(line)
    }

    fn durable(&self, workload: &str) -> Result<()> {
        let threads: u64 = workload.trim_start_matches("durable-").parse()?;
        let engine = self.open(workload)?;
        let keys = self.options.keys;
        let bytes = self.options.value_bytes;
        let end = Instant::now() + Duration::from_secs(self.options.seconds);
        let timed = self.threads(threads, u64::MAX, |_, n, random, v| {
            if Instant::now() >= end {
                return Err(Over.into());
            }
            let n = (n ^ random.next()) % keys;
            value(v, n, bytes, random);
            engine.put_synced(&key(n), v)
        })?;
        Self::print(&self.line(&*engine, workload, &timed))?;
        drop(engine);
        Ok(std::fs::remove_dir_all(self.dir.join(workload))?)
    }

    /// Calls `op` `ops` times in total, from several threads, and measures it. `op` gets the number of the thread, the
    /// number of the call in this thread, random numbers and a buffer.
    fn threads(
        &self,
        threads: u64,
        ops: u64,
        op: impl Fn(u64, u64, &mut Random, &mut Vec<u8>) -> Result<()> + Sync,
    ) -> Result<Timed> {
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        let start = Instant::now();
        let one = |thread: u64| -> Result<Timed> {
            let mut random = Random::new(self.options.seed, call << 32 | thread);
            let mut v = Vec::new();
            let mut latency = Histogram::new(3)?;
            let mut done = 0;
            while done < ops / threads {
                let sampled = (done % SAMPLE_INTERVAL == 0).then(Instant::now);
                match op(thread, done, &mut random, &mut v) {
                    Err(e) if e.is::<Over>() => break,
                    other => other?,
                }
                if let Some(at) = sampled {
                    latency.record(at.elapsed().as_nanos() as u64)?;
                }
                done += 1;
            }
            let own_bytes = system::thread_written_bytes().unwrap_or_default();
            Ok(Timed { own_bytes, ..Timed::new(done, start.elapsed(), latency) })
        };
        let results: Vec<Result<_>> = std::thread::scope(|s| {
            let running: Vec<_> = (0..threads).map(|t| s.spawn(move || one(t))).collect();
            let panicked = || Err(anyhow::anyhow!("a thread panicked"));
            running.into_iter().map(|t| t.join().unwrap_or_else(|_| panicked())).collect()
        });
        let mut sum = Timed::new(0, start.elapsed(), Histogram::new(3)?);
        for result in results {
            let timed = result?;
            sum.ops += timed.ops;
            sum.own_bytes += timed.own_bytes;
            sum.latency.add(timed.latency)?;
        }
        Ok(sum)
    }
}

/// Copies and syncs a directory, so that the disk is idle afterward.
fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &copy)?;
        } else {
            std::fs::copy(entry.path(), &copy)?;
            std::fs::File::open(copy)?.sync_all()?;
        }
    }
    Ok(())
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

/// The error with which an operation ends its workload.
#[derive(Debug)]
struct Over;

impl std::fmt::Display for Over {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the time is over")
    }
}

impl std::error::Error for Over {}

/// Returns the total size of the files in a directory, except logs.
fn disk_bytes(dir: &Path) -> Result<u64> {
    let mut all = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let of = entry.metadata()?;
        // Ignore logs: the engines allocate them in advance, in very different sizes.
        let log = ["log", "jnl", "wal"].iter().any(|e| entry.path().extension().is_some_and(|x| x == *e));
        all += if of.is_dir() {
            disk_bytes(&entry.path())?
        } else if log {
            0
        } else {
            of.len()
        };
    }
    Ok(all)
}
