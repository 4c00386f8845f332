//! `mainstay import`: sends the records of a file in atomic batches, several at a time.
//! For each key, the last line of the file wins. The import stops at the first error and reports
//! which lines were imported.

mod absent;
mod ambiguity;
mod batch;
mod csv;
mod error;
mod etcd;
mod json;
mod lines;
mod lost;
mod quota;
mod read;
mod record;
mod repeats;
mod summary;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::Args;
use foldhash::HashSet;
use futures::StreamExt;
use futures::stream::{BoxStream, FuturesUnordered};
use mainstay_backup::RateLimiter;
use mainstay_client::{Client, Error, Write, Written};
use mainstay_node::codes::Exit;
use mainstay_status::format::plural::{counted, counted_as};
use mainstay_tasks::spawn_blocking;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use super::bulk::{BulkWriter, BulkWritten};
use super::clock::ClusterClock;
use super::put::AckLevel;
use crate::backup::parse_rate;
use crate::notation::Notation;
use crate::progress::Progress;
use crate::{GlobalArgs, connect, output};
use ambiguity::AmbiguityRule;
use batch::{Batch, BatchSize};
use csv::ColumnArgs;
use error::InputError;
use etcd::EtcdArgs;
use lines::LineReader;
pub(crate) use lost::LostWrite;
use lost::{LostWriteJudge, Outcome};
use quota::RetryQueue;
use read::{BatchReader, Clock};
use record::Operation;
use summary::{Summary, Tally};

/// No further batch is sent while this many bytes are unacknowledged. More would only delay the writes of other clients.
const IN_FLIGHT_BYTES: u64 = 4 << 20;

/// Import records from a JSON or CSV file, or from a running etcd
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay import users.jsonl
  mainstay import users.jsonl.zst
  mainstay import users.jsonl --if-absent
  mainstay import users.csv --dry-run
  mainstay import users.csv --key-column id --value-column email
  mainstay export --endpoints old:7400 | mainstay import - --endpoints new:7400
  mainstay import --from etcd://old:2379

Each line is one record: {\"key\":\"a\",\"value\":\"1\"}. For bytes that are not UTF-8, use \"key_base64\"
and \"value_base64\". \"ttl_ms\" or \"expiry_us\" let a record expire. {\"key\":\"a\",\"delete\":true}
deletes a key; with \"end\":\"b\", it deletes all keys from a up to but not including b.
The records can also be in a JSON array. A CSV file needs a header, such as key,value or key;value;ttl_ms.

The import refuses a line that has two readings, such as an expiry that may be in seconds, or \\N from a
database. The error says how to correct the file, and what --literal would do instead.

A write from `cluster lost-writes --export` is applied only if none of its keys has changed since. The import lists
the others, and exits with 3.

Each batch is atomic. The import stops at the first error and names the line. You can safely run it again.")]
pub struct ImportArgs {
    /// The file, plain or zstd; - reads stdin
    #[arg(value_name = "FILE", required_unless_present = "from")]
    file: Option<std::path::PathBuf>,
    #[command(flatten)]
    columns: ColumnArgs,
    /// Maximum number of records in a batch; default: 50, or fewer if they have more than 64 KiB
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    batch_records: Option<u32>,
    /// Maximum number of batches sent at the same time
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=256))]
    parallel: u16,
    /// Maximum size of keys and values per second, such as 10MiB; default: no limit
    #[arg(long, value_name = "BYTES", value_parser = parse_rate)]
    max_rate: Option<u64>,
    /// Write only keys that do not exist, and delete nothing
    #[arg(long, conflicts_with = "from")]
    if_absent: bool,
    /// Take lines that have two readings literally, instead of refusing them
    #[arg(long, conflicts_with = "from")]
    literal: bool,
    /// Check the whole file, and write nothing
    #[arg(long, conflicts_with = "from")]
    dry_run: bool,
    /// When a batch is acknowledged
    #[arg(long, value_enum, default_value_t = AckLevel::Committed)]
    ack: AckLevel,
    #[command(flatten)]
    etcd: Box<EtcdArgs>,
}

/// Why an import ended early.
enum Failure {
    /// The input is invalid from this line on.
    Input(InputError),
    /// A batch failed, or its outcome is unknown.
    Batch { first_line: u64, last_line: u64, error: Error },
    /// The user has pressed Ctrl-C.
    Interrupted,
}

impl Failure {
    /// Ends the command after this many records were acknowledged.
    fn report(self, imported: u64, dry_run: bool) -> anyhow::Result<Exit> {
        match self {
            Self::Interrupted if dry_run => {
                output::eprint("interrupted: the file was not checked to its end");
                Ok(Exit::Interrupted)
            }
            Self::Interrupted => {
                let records = counted_as(imported, "record was", "records were");
                output::eprint(format!("interrupted: {records} imported; run it again to import all"));
                Ok(Exit::Interrupted)
            }
            Self::Input(error) if dry_run => Err(error.explain("nothing was written")),
            Self::Input(error) => {
                let before = counted_as(imported, "record before it was", "records before it were");
                Err(error.explain(&format!("the batch with this line was not imported; the {before}")))
            }
            Self::Batch { first_line, last_line, error } => {
                let what = format!(
                    "lines {first_line} to {last_line} were not acknowledged; all lines before {first_line} were imported ({} in total)",
                    counted(imported, "record")
                );
                Err(anyhow::Error::new(error).context(what))
            }
        }
    }
}

struct BatchResult {
    first_line: u64,
    last_line: u64,
    tally: Tally,
    keys: Vec<u64>,
    result: Result<Written, Error>,
}

/// Writes the batches of one import.
struct Sender {
    bulk: BulkWriter,
    queue: Arc<RetryQueue>,
    lost: LostWriteJudge,
    if_absent: bool,
    dry_run: bool,
}

impl Sender {
    async fn send(&self, batch: Batch) -> BatchResult {
        let mut tally = Tally { records: batch.records, bytes: batch.bytes, ..Tally::default() };
        let keys = batch.keys().collect();
        let Batch { first_line, last_line, operations, lost, .. } = batch;
        let result = match lost {
            _ if self.dry_run => Ok(Written::default()),
            _ if self.if_absent => self.send_if_absent(lost.as_deref(), operations, &mut tally).await,
            Some(lost) => self.send_lost(&lost, operations, first_line, &mut tally).await,
            None => self.send_all(operations, &mut tally).await,
        };
        BatchResult { first_line, last_line, tally, keys, result }
    }

    async fn send_all(&self, operations: Vec<Operation>, tally: &mut Tally) -> Result<Written, Error> {
        let write = operations.into_iter().fold(Write::new(), |write, operation| operation.add_to(write));
        let BulkWritten { written, skipped } = self.queue.write(&self.bulk, write).await?;
        tally.lease_ended = skipped.len() as u64;
        tally.records = tally.records.saturating_sub(tally.lease_ended);
        Ok(written)
    }

    async fn send_if_absent(
        &self,
        lost: Option<&LostWrite>,
        operations: Vec<Operation>,
        tally: &mut Tally,
    ) -> Result<Written, Error> {
        let operations = match lost {
            Some(lost) => self.lost.without_deleted(lost, operations).await?,
            None => operations,
        };
        let absent::AbsentWritten { written, puts, lease_ended } =
            absent::write(&self.bulk, &self.queue, operations).await?;
        tally.left_out = tally.records.saturating_sub(puts as u64);
        tally.lease_ended = lease_ended as u64;
        tally.records = puts.saturating_sub(lease_ended) as u64;
        Ok(written)
    }

    async fn send_lost(
        &self,
        lost: &LostWrite,
        operations: Vec<Operation>,
        line: u64,
        tally: &mut Tally,
    ) -> Result<Written, Error> {
        let list = |key: &[u8], why: &str| {
            output::eprint(format!("line {line}: left out, because {} {why}", Notation::default().column(key)));
        };
        match self.lost.apply(&self.queue, lost, operations).await? {
            Outcome::Applied { written, lease_ended } => {
                lease_ended.iter().for_each(|key| list(key, "has a lease that has ended"));
                tally.lease_ended = lease_ended.len() as u64;
                tally.records = tally.records.saturating_sub(tally.lease_ended);
                return Ok(written);
            }
            Outcome::Present => tally.present = std::mem::take(&mut tally.records),
            Outcome::LeftOut { key, why } => {
                list(&key, why);
                tally.outdated = std::mem::take(&mut tally.records);
            }
        }
        Ok(Written::default())
    }
}

pub(crate) async fn run(global: &GlobalArgs, args: ImportArgs) -> anyhow::Result<Exit> {
    let ImportArgs { if_absent, dry_run, .. } = args;
    let rate_limiter = RateLimiter::new(args.max_rate.filter(|_| !dry_run).unwrap_or(0));
    let Some(file) = args.file else { return Box::pin(etcd::run(global, *args.etcd, args.ack, rate_limiter)).await };
    let bulk = BulkWriter::new(connect::client(global)?, args.ack);
    let queue = Arc::new(RetryQueue::default());
    let consumed = Arc::new(AtomicU64::new(0));
    let lines::OpenedInput { lines, total_bytes } = LineReader::open(&file, Arc::clone(&consumed))?;
    let reader = BatchReader {
        lines,
        columns: args.columns,
        size: args.batch_records.map_or(BatchSize::DEFAULT, |n| BatchSize::of_records(n as usize)),
        rule: AmbiguityRule::new(args.literal),
        clock: blocking_clock(bulk.client.clone(), Arc::clone(&queue)),
    };
    let (tx, rx) = mpsc::channel(1);
    let reading = spawn_blocking(move || reader.run(&tx));
    let mut progress = Progress::bytes("import", total_bytes);
    let input = ReceiverStream::new(rx).then(move |batch: Result<Batch, _>| {
        let rate_limiter = rate_limiter.clone();
        async move {
            rate_limiter.wait(batch.as_ref().map_or(0, |batch| batch.bytes)).await;
            batch
        }
    });
    let lost = LostWriteJudge::new(bulk.clone());
    let sender = Sender { bulk: bulk.clone(), queue, lost, if_absent, dry_run };
    let import = Import { sender, parallel: usize::from(args.parallel), input: input.boxed() };
    let (tally, failure) = import
        .run(|t| progress.update(consumed.load(Ordering::Relaxed), total_bytes, || counted(t.records, "record")))
        .await;
    progress.clear();
    // After another failure, waiting would hardly succeed, but the message must not count writes that are in doubt.
    match failure {
        None | Some(Failure::Input(_)) => bulk.confirm().await?,
        Some(Failure::Batch { .. } | Failure::Interrupted) => bulk.check()?,
    }
    if let Some(failure) = failure {
        return failure.report(tally.records, dry_run);
    }
    let summary = Summary::new(tally, reading.await?, progress.seconds(), dry_run);
    output::print(global.output, &summary, || summary.text())?;
    Ok(if tally.degraded || tally.outdated > 0 { Exit::Warnings } else { Exit::Ok })
}

/// Returns the clock of the cluster for the thread that reads the input.
fn blocking_clock(client: Client, queue: Arc<RetryQueue>) -> Clock {
    let clock = ClusterClock::new(client.clone());
    Box::new(move || {
        if let Some(time_us) = clock.known_us() {
            return Ok(time_us);
        }
        let client = client.clone();
        let queue = Arc::clone(&queue);
        let (sender, answer) = oneshot::channel();
        // The request runs in a task, because this thread can outlive the runtime.
        mainstay_tasks::spawn(async move { sender.send(queue.send(|| client.cluster_time_us()).await).is_ok() });
        clock.accept(answer.blocking_recv()??)
    })
}

struct Import {
    sender: Sender,
    parallel: usize,
    input: BoxStream<'static, Result<Batch, InputError>>,
}

impl Import {
    /// Sends batches until the input ends or an error occurs, then waits for the batches in flight.
    async fn run(mut self, mut progress: impl FnMut(&Tally)) -> (Tally, Option<Failure>) {
        let mut tally = Tally::default();
        let mut failure: Option<Failure> = None;
        let queue = &self.sender.queue;
        let mut in_flight = FuturesUnordered::new();
        // Hashes of the keys in flight. A batch that shares a key with one of them waits, so that
        // writes to the same key stay in order. A hash collision only causes an unnecessary wait.
        let mut keys_in_flight: HashSet<u64> = HashSet::default();
        let mut waiting: Option<Batch> = None;
        // A batch that deletes a range may touch any key, so it runs alone.
        let mut is_range = false;
        let mut bytes_in_flight = 0;
        let mut ended = false;
        let mut tick = tokio::time::interval(Duration::from_millis(200));
        let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
        loop {
            let is_failed = failure.is_some();
            // The lines before an invalid one are still imported.
            if matches!(failure, Some(Failure::Batch { .. } | Failure::Interrupted)) {
                queue.stop.cancel();
            }
            let may_run = |b: &Batch| {
                let is_free = if b.is_range() {
                    keys_in_flight.is_empty()
                } else {
                    b.keys().all(|k| !keys_in_flight.contains(&k))
                };
                is_free && (keys_in_flight.is_empty() || !is_range)
            };
            if let Some(batch) = waiting.take_if(|b| !is_failed && may_run(b)) {
                is_range = batch.is_range();
                bytes_in_flight += batch.bytes;
                keys_in_flight.extend(batch.keys());
                in_flight.push(self.sender.send(batch));
            }
            if in_flight.is_empty() && (is_failed || (ended && waiting.is_none())) {
                return (tally, failure);
            }
            let room = !is_failed
                && !ended
                && waiting.is_none()
                && in_flight.len() < self.parallel
                && bytes_in_flight < IN_FLIGHT_BYTES;
            tokio::select! {
                Some(sent) = in_flight.next(), if !in_flight.is_empty() => {
                    sent.keys.iter().for_each(|k| { keys_in_flight.remove(k); });
                    bytes_in_flight -= sent.tally.bytes;
                    record_result(sent, &mut tally, &mut failure);
                }
                next = self.input.next(), if room => match next {
                    Some(Ok(batch)) => waiting = Some(batch),
                    Some(Err(error)) => failure = Some(Failure::Input(error)),
                    None => ended = true,
                },
                _ = &mut interrupt, if !queue.stop.is_cancelled() => failure = Some(Failure::Interrupted),
                _ = tick.tick() => progress(&tally),
            }
        }
    }
}

/// Adds an acknowledged batch to the totals, or keeps the failure with the lowest line number.
fn record_result(sent: BatchResult, tally: &mut Tally, failure: &mut Option<Failure>) {
    if matches!(failure, Some(Failure::Interrupted)) && quota::is_refused(&sent.result) {
        return;
    }
    match sent.result {
        Ok(written) => {
            tally.records += sent.tally.records;
            tally.lease_ended += sent.tally.lease_ended;
            tally.left_out += sent.tally.left_out;
            tally.outdated += sent.tally.outdated;
            tally.present += sent.tally.present;
            tally.bytes += sent.tally.bytes;
            tally.last_lsn = tally.last_lsn.max(written.lsn);
            tally.degraded |= written.degraded;
        }
        Err(error) => {
            let earlier = match failure {
                Some(Failure::Batch { first_line, .. }) => *first_line < sent.first_line,
                _ => false,
            };
            if !earlier {
                let first_line = sent.first_line;
                let last_line = sent.last_line;
                *failure = Some(Failure::Batch { first_line, last_line, error });
            }
        }
    }
}
