//! A load that can run for days with bounded memory, ledger and data.
//!
//! The load runs in rounds, each with its own keys and ledger. A round is compared with its ledger when it ends, and
//! again when the next one ends. Then its keys and its ledger are deleted. A cluster loses the end of its log, so a loss
//! always shows in the newest rounds. Some records stay for the whole run, to show damage to older data.
//!
//! The ledger's syncs do not count toward the latency, but a slow disk limits the rate. Writes that find 128 others of their
//! client in flight are shed. If a check fails, the ledgers stay.

#![expect(clippy::disallowed_methods, reason = "the drill is an outside observer with a directory of its own")]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use mainstay_client::{Client, ErrorClass, Scan, Write};
use mainstay_engine::rng::{OsRng, Rng};
use mainstay_status::format::plural::counted;
use mainstay_tasks::spawn_blocking;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::tally::{LoadTally, Measurements};
use crate::ProgressCallback;
use crate::checker::{CheckResult, ExpectedState, FoundKeys, FoundValue, compare, compare_reads};
use crate::ledger::{self, Ledger};
use crate::measure::Clock;
use crate::scratch::ScratchDir;
use crate::workload::{HotKeyRead, Prefixes, RunningLoad, Workload};

/// A round ends after this time, or when it has planned [`ROUND_WRITES`] writes.
const ROUND_TIME: Duration = Duration::from_secs(10);
const ROUND_WRITES: u32 = 30_000;
/// A round continues while earlier ones are checked. With more writes than this, the run ends.
const ROUND_WRITES_MAX: u64 = 300_000;
/// Maximum time for which the cluster may be unavailable when keys are read back or deleted.
const PATIENCE: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// Maximum number of ledgers that are kept because their check failed.
const EVIDENCE_MAX: usize = 10;

pub struct LoadOptions {
    pub prefix: String,
    /// How long the load runs at most.
    pub time: Option<Duration>,
    pub clients: u32,
    pub writes_per_second: u32,
    pub records: u64,
    pub seed: u64,
    pub dir: Option<PathBuf>,
    /// Whether to keep the directory with the last ledgers.
    pub keep: bool,
    /// Whether the first failed check ends the run.
    pub ends_at_loss: bool,
}

/// The result of a load.
pub struct LoadResult {
    pub measured: Measurements,
    pub failed: Vec<String>,
    /// What could not be checked or cleaned up.
    pub unchecked: Vec<String>,
}

/// Keys whose writes have all ended.
#[derive(Clone)]
struct WrittenKeys {
    prefix: String,
    ledger: PathBuf,
    reads: Vec<HotKeyRead>,
}

struct Round {
    work: Arc<Workload>,
    load: RunningLoad,
    written: WrittenKeys,
    ends: Instant,
}

/// A workload, and where it records its writes.
struct RecordedWorkload {
    work: Arc<Workload>,
    written: WrittenKeys,
}

/// Some keys compared with their ledger.
struct Comparison {
    result: CheckResult,
    /// The replies to the writes that were not acknowledged.
    failures: Vec<ledger::Reply>,
}

/// A running load. Call [`RoundRunner::finish`], or its keys stay in the cluster.
pub struct RoundRunner<'a> {
    options: LoadOptions,
    progress: ProgressCallback<'a>,
    /// Canceled when the run cannot or must not continue.
    stop: CancellationToken,
    client: Client,
    writers: Vec<Client>,
    /// The prefix of this run, which ends with a slash.
    prefix: String,
    clock: Clock,
    started_rounds: u64,
    running: Option<Round>,
    /// The last round, which has passed its first check.
    previous: Option<WrittenKeys>,
    /// Rounds that have ended, but were not read back yet. If that fails, their reads are still checked at the end.
    unread: Vec<WrittenKeys>,
    /// The records that stay; `None` after their check has failed.
    records: Option<WrittenKeys>,
    tally: LoadTally,
    evidence: usize,
    /// Why the checks have ended early.
    trouble: Option<String>,
    scratch: ScratchDir,
}

impl<'a> RoundRunner<'a> {
    /// Writes the records that stay, and starts the load. `connect` returns a new client for each call.
    ///
    /// # Errors
    /// Fails if the cluster does not answer, or rejects reads, writes or deletes under the prefix.
    pub async fn start(
        connect: impl Fn() -> anyhow::Result<Client>,
        options: LoadOptions,
        progress: ProgressCallback<'a>,
        stop: CancellationToken,
    ) -> anyhow::Result<Self> {
        let prefix = format!("{}{:016x}/", options.prefix, OsRng.next_u64());
        let client = connect()?;
        let writers = (0..options.clients).map(|_| connect()).collect::<Result<_, _>>()?;
        let scratch = ScratchDir::new(&options.dir.clone().unwrap_or_else(std::env::temp_dir), options.keep)?;
        if !read(&client, &prefix).await.with_context(|| format!("cannot read keys under {prefix}"))?.is_empty() {
            bail!("there are keys under {prefix} already; run the command again");
        }
        // Write nothing that could not be deleted at the end.
        client.write(delete(&prefix)).await.with_context(|| format!("cannot write keys under {prefix}"))?;
        progress(format!("writing {} a second under {prefix}", counted(options.writes_per_second, "time")));
        let tally = LoadTally::new(&prefix, options.clients, options.writes_per_second)?;
        let mut rounds = Self {
            options,
            progress,
            stop,
            client,
            writers,
            prefix,
            clock: Clock::start(),
            started_rounds: 0,
            running: None,
            previous: None,
            unread: Vec::new(),
            records: None,
            tally,
            evidence: 0,
            trouble: None,
            scratch,
        };
        match rounds.preload_and_start().await {
            Ok(()) => Ok(rounds),
            Err(e) => Err(match rounds.clean_up().await {
                Ok(()) => e,
                Err(left) => e.context(left),
            }),
        }
    }

    async fn preload_and_start(&mut self) -> anyhow::Result<()> {
        let RecordedWorkload { work, written } = self.workload("records")?;
        work.preload(&self.client).await?;
        self.records = Some(written);
        self.clock = Clock::start();
        self.tally.begin();
        self.running = Some(self.next_round()?);
        Ok(())
    }

    /// Returns a directory for other files of the run.
    pub fn dir(&self) -> &Path {
        self.scratch.path()
    }

    /// Returns the longest time without an acknowledged write since the last call, as far as rounds have ended.
    pub(super) fn take_longest_gap_s(&mut self) -> f64 {
        self.tally.take_longest_gap_s()
    }

    /// Returns the number of lost writes so far.
    pub(super) const fn lost(&self) -> u64 {
        self.tally.lost()
    }

    fn workload(&self, name: &str) -> anyhow::Result<RecordedWorkload> {
        let prefix = format!("{}{name}/", self.prefix);
        let ledger = self.scratch.join(&format!("ledger-{name}"));
        let prefixes = Prefixes { writes: prefix.clone(), records: format!("{}records/", self.prefix) };
        let LoadOptions { seed, records, .. } = self.options;
        let work = Workload::under(prefixes, self.clock, Ledger::create(&ledger)?, seed, records);
        Ok(RecordedWorkload { work, written: WrittenKeys { prefix, ledger, reads: Vec::new() } })
    }

    fn end_us(&self) -> u64 {
        self.options.time.and_then(|time| time.as_micros().try_into().ok()).unwrap_or(u64::MAX)
    }

    fn next_round(&mut self) -> anyhow::Result<Round> {
        self.started_rounds += 1;
        let RecordedWorkload { work, written } = self.workload(&format!("{:08}", self.started_rounds))?;
        work.end_at(self.end_us());
        let rate = self.options.writes_per_second;
        let load = RunningLoad::with_clients(&work, &self.writers, self.client.clone(), rate);
        let time = ROUND_TIME.min(Duration::from_secs(ROUND_WRITES.into()) / rate);
        Ok(Round { work, load, written, ends: Instant::now() + time })
    }

    /// Waits for `work`, and checks the rounds that end meanwhile.
    pub async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let done = CancellationToken::new();
        let working = async {
            let result = work.await;
            done.cancel();
            result
        };
        let checking = async {
            while let Some(ends) = self.running.as_ref().map(|r| r.ends) {
                tokio::select! {
                    biased;
                    () = done.cancelled() => break,
                    () = tokio::time::sleep_until(ends) => self.check().await,
                }
            }
        };
        tokio::join!(working, checking).0
    }

    /// Starts the next round, and checks all writes before it.
    pub(super) async fn check(&mut self) {
        let Some(ended) = self.running.take() else { return };
        match self.next_round() {
            Ok(next) => self.running = Some(next),
            Err(e) => self.give_up(&e),
        }
        if let Err(e) = self.end_round(ended).await {
            self.give_up(&e);
            if let Some(running) = self.running.take() {
                // Its writes are counted, but cannot be checked.
                drop(self.count(running).await);
            }
        }
        if self.options.ends_at_loss && self.tally.has_failed() {
            self.stop.cancel();
        }
        if let Some(line) = self.tally.progress() {
            (self.progress)(line);
        }
    }

    fn give_up(&mut self, e: &anyhow::Error) {
        self.trouble.get_or_insert_with(|| format!("the last writes were not checked: {e:#}"));
        self.stop.cancel();
    }

    /// Stops the load of a round, and counts its calls.
    async fn count(&mut self, round: Round) -> anyhow::Result<WrittenKeys> {
        let Round { work, load, written, .. } = round;
        let end_us = self.clock.us().min(self.end_us());
        load.stop().await;
        self.tally.add_calls(&work.samples(), end_us);
        let written = WrittenKeys { reads: work.reads(), ..written };
        self.unread.push(written.clone());
        work.check()?;
        if work.sent() > ROUND_WRITES_MAX && end_us < self.end_us() {
            bail!("this machine checks writes more slowly than it sends them; lower --writes-per-second");
        }
        Ok(written)
    }

    async fn end_round(&mut self, round: Round) -> anyhow::Result<()> {
        let newest = self.count(round).await?;
        if let Some(previous) = self.previous.take() {
            let compared = self.compare(&previous).await?;
            self.retire(&previous, &compared).await;
        }
        let compared = self.compare(&newest).await?;
        self.unread.pop();
        if self.running.is_none() || !compared.result.findings.is_empty() {
            self.retire(&newest, &compared).await;
        } else {
            self.previous = Some(newest);
        }
        if let Some(records) = &self.records {
            let compared = self.compare(records).await?.result;
            if !compared.findings.is_empty() {
                self.tally.add_comparison(&records.prefix, &compared);
                self.records = None;
                self.scratch.keep();
            }
        }
        Ok(())
    }

    /// Compares keys with their ledger.
    async fn compare(&self, written: &WrittenKeys) -> anyhow::Result<Comparison> {
        let found = with_retries(|| read(&self.client, &written.prefix)).await.context("cannot read the keys back")?;
        let path = written.ledger.clone();
        let reads = written.reads.clone();
        let comparing = spawn_blocking(move || {
            let attempts = ledger::read(&path)?.attempts;
            let result = compare(&attempts, &reads, &found, ExpectedState::default());
            let failures = attempts.into_iter().filter(|a| a.acked().is_none()).map(|a| a.reply).collect();
            Ok(Comparison { result, failures })
        });
        comparing.await?
    }

    /// Counts the last comparison of a round, and deletes its keys and its ledger.
    async fn retire(&mut self, written: &WrittenKeys, Comparison { result: compared, failures }: &Comparison) {
        self.tally.add_comparison(&written.prefix, compared);
        self.tally.add_failures(failures);
        if !compared.findings.is_empty() && self.evidence < EVIDENCE_MAX {
            self.evidence += 1;
            self.scratch.keep();
        } else if self.running.is_some() {
            // If this fails, the file is deleted with the directory.
            let _ = std::fs::remove_file(&written.ledger);
        }
        if self.running.is_some() {
            // If this fails, the keys are deleted at the end.
            let _ = self.client.write(delete(&written.prefix)).await;
        }
    }

    async fn clean_up(&self) -> Result<(), String> {
        let prefix = &self.prefix;
        let deleted = with_retries(|| self.client.write(delete(prefix))).await;
        deleted.map(drop).map_err(|e| format!("keys are left ({e}); run `mainstay delete --prefix '{prefix}'`"))
    }

    /// Stops the load, checks the last writes, and deletes all keys.
    pub async fn finish(mut self) -> LoadResult {
        if let Some(last) = self.running.take()
            && let Err(e) = self.end_round(last).await
        {
            self.give_up(&e);
        }
        for WrittenKeys { prefix, ledger, reads } in std::mem::take(&mut self.unread) {
            // If the ledger is unreadable, too, `trouble` already says that this round was not checked.
            if let Ok(Ok(recorded)) = spawn_blocking(move || ledger::read_so_far(&ledger)).await {
                self.tally.add_comparison(&prefix, &compare_reads(&recorded.attempts, &reads));
            }
        }
        let left = self.clean_up().await.err();
        let mut failed = self.tally.failures();
        if !failed.is_empty() && self.scratch.is_kept() {
            failed.push(format!("the ledgers are in {}", self.scratch.path().display()));
        } else if self.scratch.is_kept() {
            (self.progress)(format!("kept: {}", self.scratch.path().display()));
        }
        let measured = self.tally.end();
        let nothing = (measured.acked == 0).then(|| "no write was acknowledged, so none could be lost".to_owned());
        let unchecked =
            [self.trouble, nothing, left].into_iter().flatten().chain(measured.too_many_failures()).collect();
        LoadResult { measured, failed, unchecked }
    }
}

/// Returns the write that deletes all keys under a prefix that ends with a slash.
fn delete(prefix: &str) -> Write {
    // `0` is the character after the slash.
    let end = format!("{}0", prefix.strip_suffix('/').unwrap_or(prefix));
    Write::new().delete_range(prefix, end)
}

/// Returns the keys under a prefix, without the prefix.
async fn read(client: &Client, prefix: &str) -> mainstay_client::Result<FoundKeys> {
    let mut entries = client.scan(Scan::prefix(prefix)).await?;
    let mut found = FoundKeys::new();
    while let Some(e) = entries.next().await? {
        let key = String::from_utf8_lossy(e.key.get(prefix.len()..).unwrap_or_default()).into_owned();
        found.insert(key, FoundValue { value: e.value, version: e.version });
    }
    Ok(found)
}

/// Repeats a call until it succeeds, for up to [`PATIENCE`].
async fn with_retries<T, F>(mut call: impl FnMut() -> F) -> mainstay_client::Result<T>
where
    F: Future<Output = mainstay_client::Result<T>>,
{
    let end = Instant::now() + PATIENCE;
    loop {
        match call().await {
            Err(e) if e.class() != ErrorClass::NeverRetry && Instant::now() < end => {}
            result => return result,
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}
