//! `mainstay delete`: delete a key or a range of keys. Deleting a range needs a confirmation or
//! `--yes`.

use std::ops::RangeInclusive;

use anyhow::Context;
use clap::{ArgGroup, Args};
use mainstay_client::{Client, Write, Written};
use mainstay_engine::{KeyBound, KeyRange};
use mainstay_node::codes::Exit;
use mainstay_status::format::plural::{counted, counted_as};
use serde::Serialize;

use super::bulk::BulkWriter;
use super::keys::{KeySelection, KeysArgs};
use super::put::{AckLevel, ConditionArgs, show};
use super::ranges::scan_of;
use super::undo::series_command;
use crate::failure::usage;
use crate::notation::Notation;
use crate::{GlobalArgs, connect, output};

/// Maximum number of keys in one write, if a range has to be deleted in several writes.
const PART_KEYS: u64 = 1000;
/// A partial delete takes no further key once its keys have this many bytes.
const PART_BYTES: usize = 1 << 20;

/// Delete a key, or all keys in a range
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true).args(["key", "prefix", "range", "all"]))]
#[command(after_help = "\
Examples:
  mainstay delete greeting
  mainstay delete lock/job --if-value me
  mainstay delete --prefix session/ --dry-run  # only count the keys
  mainstay delete --prefix session/ --yes
  mainstay delete --range user/100 user/200 --yes
  mainstay delete --hex 00ff01                 # a binary key")]
pub struct DeleteArgs {
    /// The keys.
    #[command(flatten)]
    keys: KeysArgs,
    /// Delete all keys from START up to but not including END
    #[arg(long, num_args = 2, value_names = ["START", "END"], conflicts_with_all = ["key", "prefix"])]
    range: Option<Vec<String>>,
    /// Delete all keys; with --range, let an empty START or END stand for that end of the keyspace
    #[arg(long, conflicts_with_all = ["key", "prefix"])]
    all: bool,
    /// Conditions for the delete.
    #[command(flatten)]
    conditions: ConditionArgs,
    /// Delete a range without asking for confirmation
    #[arg(long)]
    yes: bool,
    /// Count the keys; delete nothing
    #[arg(long)]
    dry_run: bool,
    /// When the delete is acknowledged
    #[arg(long, value_enum, default_value_t = AckLevel::Committed)]
    ack: AckLevel,
    /// The notation.
    #[command(flatten)]
    notation: Notation,
}

#[derive(Serialize)]
struct DryRunOutput {
    dry_run: bool,
    keys: u64,
}

pub(crate) async fn run(global: &GlobalArgs, args: DeleteArgs) -> anyhow::Result<Exit> {
    let client = connect::client(global)?;
    let notation = args.notation;
    let (range, question) = match args.range.as_deref() {
        Some([start, end]) => {
            let range = KeyRange::decode(notation.decode(start)?, notation.decode(end)?);
            if range.is_empty() {
                return Err(usage(format!("--range: END {end:?} is not after START {start:?}")));
            }
            if (range.start.is_empty() || range.end == KeyBound::End) && !args.all {
                let text = "--range: START or END is empty; if it comes from a variable, check that it is set. To delete all keys up to \
                            that end of the keyspace, add --all";
                return Err(usage(text));
            }
            (range, Some(format!("Delete all keys from {start:?} up to {end:?}?")))
        }
        Some(_) => return Err(usage("give --range only once")),
        None => {
            let keys = args.keys.keys_to_change(args.all)?;
            keys.advice().into_iter().for_each(output::eprint);
            let range = keys.range(notation)?;
            let question = match keys {
                KeySelection::One(_) => None,
                KeySelection::Prefix("") => Some("Delete ALL keys?".to_owned()),
                KeySelection::Prefix(prefix) => Some(format!("Delete all keys that start with {prefix:?}?")),
            };
            (range, question)
        }
    };
    let is_range = question.is_some();
    let start = &range.start[..];
    // An unset variable must still stop a script.
    if !is_range && start.is_empty() && client.get("").await?.is_none() {
        return Err(usage("the key is empty, and no such key exists"));
    }
    let write = match (is_range, args.conditions.condition(start, notation)?) {
        (true, Some(_)) => return Err(usage("conditions need a single KEY, not a range")),
        (true, None) => Write::new().delete_range(start, range.end.encoded()),
        (false, Some(condition)) => Write::new().delete(start).condition(condition),
        (false, None) => Write::new().delete(start),
    };
    if args.dry_run {
        let keys = count(&client, &range).await?;
        output::print(global.output, &DryRunOutput { dry_run: true, keys }, || {
            format!("would delete {}", counted(keys, "key"))
        })?;
        return Ok(Exit::Ok);
    }
    if let Some(question) = question
        && !output::confirm(&question, args.yes)?
    {
        output::eprint("nothing was deleted");
        return Ok(Exit::Failed);
    }
    let bulk = BulkWriter::new(client, args.ack);
    let written = match bulk.write(write).await {
        // A linked cluster keeps a tombstone for each key, and one write cannot have any number of them.
        Err(e) if is_range && e.code() == "LIMIT" => in_parts(&bulk, &args, range).await?.ok_or(e)?,
        done => done?.written,
    };
    if is_range {
        bulk.confirm().await?;
    }
    show(global, &written)
}

/// The parts of a delete that were written. However the command ends, also by Ctrl-C, dropping this says how to revert them.
struct Parts<'a> {
    args: &'a DeleteArgs,
    keys: u64,
    /// The LSNs of the first and the last part.
    lsns: Option<RangeInclusive<u64>>,
}

impl Drop for Parts<'_> {
    fn drop(&mut self) {
        let Some(lsns) = &self.lsns else { return };
        let first = *lsns.start();
        let last = *lsns.end();
        output::eprint(format!(
            "deleted {} keys in several writes, from LSN {first} to LSN {last}, because one write cannot delete that many; \
             {} reverts all of them",
            self.keys,
            series_command(first, last, self.args.keys.keys().ok(), self.args.notation)
        ));
    }
}

/// Deletes a range in several writes. Returns the last one, or `None` if the range has no keys.
async fn in_parts(bulk: &BulkWriter, args: &DeleteArgs, mut rest: KeyRange) -> anyhow::Result<Option<Written>> {
    let mut parts = Parts { args, keys: 0, lsns: None };
    let mut last = None;
    let partly = |deleted| {
        format!("{} deleted; run the command again to delete the others", counted_as(deleted, "key was", "keys were"))
    };
    // Each part begins with the last key of the one before. So `undo` and `restore` know that they belong together.
    let mut write = Write::new();
    while let Some(keys) = next_part(&bulk.client, &rest).await.with_context(|| partly(parts.keys))? {
        let part = keys.iter().fold(write, |write, key| write.delete(&key[..]));
        let written = bulk.write(part).await.with_context(|| partly(parts.keys))?.written;
        let first_lsn = parts.lsns.as_ref().map_or(written.lsn, |lsns| *lsns.start());
        parts.lsns = Some(first_lsn..=written.lsn);
        last = Some(written);
        parts.keys += keys.len() as u64;
        rest.start = keys.into_iter().next_back().unwrap_or_default();
        write = Write::new().delete(&rest.start[..]);
        rest.start.push(0);
    }
    Ok(last)
}

/// Returns the first keys of a range, or `None` if it has no keys.
async fn next_part(client: &Client, range: &KeyRange) -> anyhow::Result<Option<Vec<Vec<u8>>>> {
    let mut entries = client.scan(scan_of(range).keys_only().limit(PART_KEYS)).await?;
    let mut keys = Vec::new();
    let mut bytes = 0;
    while bytes < PART_BYTES
        && let Some(entry) = entries.next().await?
    {
        bytes += entry.key.len();
        keys.push(entry.key);
    }
    Ok(Some(keys).filter(|keys| !keys.is_empty()))
}

async fn count(client: &Client, range: &KeyRange) -> anyhow::Result<u64> {
    let mut keys = 0;
    let mut entries = client.scan(scan_of(range).keys_only()).await?;
    while entries.next().await?.is_some() {
        keys += 1;
    }
    Ok(keys)
}
