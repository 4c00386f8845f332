//! `mainstay undo`: write the values of an earlier moment again.
//!
//! Both passes read the same two moments, so the second one writes exactly what the first one has shown. Every write has a
//! condition, so a key that was changed meanwhile is reported and not overwritten.

use std::io::Write as _;
use std::time::Duration;

use clap::Args;
use mainstay_client::{Client, Condition, Consistency, Entry, Metadata, ReadOptions, Write};
use serde::Serialize;

use super::bulk::Bulk;
use super::keys::{Keys, KeysArgs};
use super::long_scan::LongScan;
use super::put::AckLevel;
use crate::cli::failure::Hint;
use crate::cli::notation::{Json, Notation};
use crate::cli::output::{self, Format};
use crate::cli::{Global, connect};
use crate::codes::Exit;
use crate::format::json::json_line;
use crate::format::time::{self, Moment};

/// Maximum size of a write, in keys and in bytes.
const WRITE_KEYS: usize = 500;
const WRITE_BYTES: usize = 1 << 20;
/// Number of changes to show before asking for a confirmation.
const SHOWN: u64 = 20;

/// Revert keys to the values that they had at an earlier moment
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lsn=$(mainstay put user/1 Ada | cut -d' ' -f2)
  mainstay delete user/1
  mainstay undo user/1 --to $lsn --yes                         # Ada is back
  mainstay undo --prefix user/ --to \"5 minutes ago\" --dry-run  # show what would change

Old values are available for a while, 10 minutes by default (storage.history_window_s).
`mainstay history` shows the changes and their LSNs.")]
pub struct UndoArgs {
    /// The keys.
    #[command(flatten)]
    keys: KeysArgs,
    /// The moment to revert to: an LSN or a time
    #[arg(long, value_name = "LSN|TIME", allow_hyphen_values = true, value_parser = time::parse_position)]
    to: Moment,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// The notation.
    #[command(flatten)]
    notation: Notation,
}

type Stored = (Entry, Metadata);

/// The two moments to compare.
#[derive(Debug)]
struct Moments {
    start: Vec<u8>,
    end: Vec<u8>,
    then: u64,
    now: u64,
}

/// A key whose value then differs from the value now.
#[derive(Debug)]
struct Difference {
    key: Vec<u8>,
    then: Option<Stored>,
    /// The version now, if the key exists.
    version: Option<u64>,
}

/// Finds the differences, in key order.
struct Differences {
    then: LongScan,
    now: LongScan,
    next: (Option<Stored>, Option<Stored>),
}

impl Moments {
    async fn compare(&self, client: &Client) -> anyhow::Result<Differences> {
        let scan = |at_lsn| {
            let options = ReadOptions { consistency: Consistency::Primary, at_lsn };
            LongScan::open(client, &self.start, &self.end, options)
        };
        let mut then = scan(self.then).await?;
        let mut now = scan(self.now).await?;
        let next = (then.next().await?, now.next().await?);
        Ok(Differences { then, now, next })
    }
}

impl Differences {
    async fn next(&mut self) -> anyhow::Result<Option<Difference>> {
        loop {
            let (then, now) = &self.next;
            let key = match (then, now) {
                (None, None) => return Ok(None),
                (Some((e, _)), None) | (None, Some((e, _))) => e.key.clone(),
                (Some((then, _)), Some((now, _))) => then.key.clone().min(now.key.clone()),
            };
            let mut then = None;
            let mut now = None;
            if self.next.0.as_ref().is_some_and(|(e, _)| e.key == key) {
                then = std::mem::replace(&mut self.next.0, self.then.next().await?);
            }
            if self.next.1.as_ref().is_some_and(|(e, _)| e.key == key) {
                now = std::mem::replace(&mut self.next.1, self.now.next().await?);
            }
            // The old value would have expired by now.
            let has_expired = then.as_ref().is_some_and(|(e, _)| e.expiry_us != 0 && e.expiry_us <= time::now_us());
            let is_same = then.as_ref().zip(now.as_ref()).is_some_and(|((a, of_a), (b, of_b))| {
                a.version == b.version || a.value == b.value && of_a == of_b && (a.expiry_us == 0) == (b.expiry_us == 0)
            });
            if !has_expired && !is_same {
                return Ok(Some(Difference { key, then, version: now.map(|(e, _)| e.version) }));
            }
        }
    }
}

impl Difference {
    fn add_to(&self, write: Write) -> Write {
        let key = &self.key[..];
        let write =
            write.condition(self.version.map_or_else(|| Condition::absent(key), |v| Condition::version(key, v)));
        match &self.then {
            None => write.delete(key),
            Some((e, metadata)) => {
                let left = Duration::from_micros(e.expiry_us.saturating_sub(time::now_us()).max(1));
                write.rewrite(key, &e.value[..], (e.expiry_us != 0).then_some(left), metadata)
            }
        }
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.then.as_ref().map_or(0, |(e, _)| e.value.len())
    }
}

#[derive(Serialize)]
struct Line<'a> {
    change: &'a str,
    key: Json<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Json<'a>>,
}

#[derive(Debug, Default, Serialize)]
struct UndoReport {
    /// LSN of the moment.
    to_lsn: u64,
    put: u64,
    deleted: u64,
    /// Number of keys that were changed meanwhile, and that this command has not changed.
    changed_meanwhile: u64,
    /// Number of keys that were not written, because their lease has ended.
    lease_ended: u64,
    /// LSN of the last write.
    lsn: u64,
}

impl UndoReport {
    fn count(&mut self, difference: &Difference) {
        *(if difference.then.is_some() { &mut self.put } else { &mut self.deleted }) += 1;
    }
}

fn show(out: &mut impl std::io::Write, format: Format, notation: Notation, d: &Difference) -> anyhow::Result<()> {
    let value = d.then.as_ref().map(|(e, _)| &e.value[..]);
    let change = if value.is_some() { "put" } else { "delete" };
    match (format, value) {
        (Format::Json, _) => {
            json_line(out, &Line { change, key: notation.json(&d.key), value: value.map(|v| notation.json(v)) })?;
        }
        (Format::Table, Some(value)) => {
            writeln!(out, "{change}\t{}\t{}", notation.column(&d.key), notation.column(value))?;
        }
        (Format::Table, None) => writeln!(out, "{change}\t{}", notation.column(&d.key))?,
    }
    Ok(())
}

/// Adds advice to the error of a moment that can no longer be read.
fn too_old(e: anyhow::Error) -> anyhow::Error {
    let code = e.downcast_ref::<mainstay_client::Error>().map(mainstay_client::Error::code);
    if code != Some("HISTORY_GONE") {
        return e;
    }
    let next = "take them from the repository with `mainstay restore --prefix PREFIX … | mainstay import -`";
    Hint { what: format!("the cluster no longer has the old values: {e}"), next: next.into(), exit: Exit::Failed }
        .into()
}

pub(in crate::cli) async fn run(global: &Global, args: UndoArgs) -> anyhow::Result<Exit> {
    let notation = args.notation;
    let keys = args.keys.keys()?;
    let (start, end) = keys.range(notation)?;
    let client = connect::client(global)?;
    let then = connect::lsn(&client, args.to).await.map_err(too_old)?;
    let moments = Moments { start, end, then, now: client.lsn_at(0).await? };

    let mut planned = UndoReport { to_lsn: then, ..UndoReport::default() };
    let mut out = output::stdout();
    let mut differences = moments.compare(&client).await.map_err(too_old)?;
    while let Some(difference) = differences.next().await? {
        planned.count(&difference);
        if args.dry_run {
            show(&mut out, global.output, notation, &difference)?;
        } else if !args.yes && planned.put + planned.deleted <= SHOWN {
            show(&mut std::io::stderr(), Format::Table, notation, &difference)?;
        }
    }
    out.flush()?;
    let put = planned.put;
    let deleted = planned.deleted;
    if put + deleted == 0 {
        explain_no_change(keys, then);
        if global.output == Format::Json && !args.dry_run {
            output::print(global.output, &planned, String::new)?;
        }
        return Ok(Exit::Ok);
    }
    if args.dry_run {
        output::eprint(format!(
            "the values at LSN {then} differ in {} keys: {put} to put, {deleted} to delete",
            put + deleted
        ));
        return Ok(Exit::Ok);
    }
    let question = format!("Put {put} keys and delete {deleted}, as they were at LSN {then}?");
    if !output::confirm(&question, args.yes)? {
        output::eprint("nothing was changed");
        return Ok(Exit::Failed);
    }
    let done = write_back(&client, &moments, notation).await?;
    output::print(global.output, &done, || {
        format!("put {} keys and deleted {}, as they were at LSN {then}; last LSN {}", done.put, done.deleted, done.lsn)
    })?;
    if done.lease_ended > 0 {
        output::eprint(format!("{} keys were left as they are, because their leases have ended", done.lease_ended));
    }
    Ok(if done.changed_meanwhile > 0 { Exit::Warnings } else { Exit::Ok })
}

fn explain_no_change(keys: Keys<'_>, lsn: u64) {
    let selection = match keys {
        Keys::One(key) => format!("{key:?}"),
        Keys::Prefix(prefix) => format!("--prefix {prefix:?}"),
    };
    output::eprint(format!(
        "nothing to undo: the values at LSN {lsn} are the same as now, or have expired\n\
         next: `mainstay history {selection}` lists the changes; choose an LSN before the change that you want to undo"
    ));
    keys.advice().into_iter().for_each(output::eprint);
}

async fn write_back(client: &Client, moments: &Moments, notation: Notation) -> anyhow::Result<UndoReport> {
    let mut done = UndoReport { to_lsn: moments.then, ..UndoReport::default() };
    let mut differences = moments.compare(client).await.map_err(too_old)?;
    let bulk = Bulk::new(client.clone(), AckLevel::Committed);
    let mut batch = Vec::new();
    let mut bytes = 0;
    loop {
        let next = differences.next().await?;
        let is_last = next.is_none();
        if let Some(difference) = next {
            bytes += difference.bytes();
            batch.push(difference);
        }
        if is_last || batch.len() >= WRITE_KEYS || bytes >= WRITE_BYTES {
            write_batch(&bulk, std::mem::take(&mut batch), &mut done, notation).await?;
            bytes = 0;
        }
        if is_last {
            bulk.confirm().await?;
            return Ok(done);
        }
    }
}

/// Writes a batch atomically, without the keys that were changed meanwhile.
async fn write_batch(
    bulk: &Bulk,
    mut batch: Vec<Difference>,
    done: &mut UndoReport,
    notation: Notation,
) -> anyhow::Result<()> {
    while !batch.is_empty() {
        let write = batch.iter().fold(Write::new(), |write, difference| difference.add_to(write));
        let error = match bulk.write(write).await {
            Ok((written, skipped)) => {
                done.lsn = written.lsn;
                batch.iter().for_each(|difference| done.count(difference));
                done.put = done.put.saturating_sub(skipped.len() as u64);
                done.lease_ended += skipped.len() as u64;
                return Ok(());
            }
            Err(error) => error,
        };
        let Some(changed) = error.current().map(|c| c.condition).filter(|n| *n < batch.len()) else {
            let before = done.put + done.deleted;
            return Err(anyhow::Error::new(error).context(format!("stopped after {before} keys")));
        };
        let changed = batch.remove(changed);
        done.changed_meanwhile += 1;
        output::eprint(format!("{} was changed meanwhile, and was left as it is", notation.column(&changed.key)));
    }
    Ok(())
}
