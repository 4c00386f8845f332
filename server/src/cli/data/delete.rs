//! `mainstay delete`: delete a key or a range of keys. Deleting a range needs a confirmation or
//! `--yes`.

use clap::{ArgGroup, Args};
use mainstay_client::{Scan, Write};
use serde::Serialize;

use super::keys::{Keys, KeysArgs};
use super::put::{AckLevel, ConditionArgs, show};
use crate::cli::failure::usage;
use crate::cli::notation::Notation;
use crate::cli::{Global, connect, output};
use crate::codes::Exit;

/// Delete a key, or all keys in a range
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true).args(["key", "prefix", "range"]))]
#[command(after_help = "\
Examples:
  mainstay delete greeting
  mainstay delete lock/job --if-value me
  mainstay delete --prefix session/ --dry-run     only count the keys
  mainstay delete --prefix session/ --yes
  mainstay delete --range user/100 user/200 --yes
  mainstay delete --hex 00ff01                    a binary key")]
pub struct DeleteArgs {
    /// The keys.
    #[command(flatten)]
    keys: KeysArgs,
    /// Delete all keys from START up to but not including END; an empty END means the end of the keyspace
    #[arg(long, num_args = 2, value_names = ["START", "END"], conflicts_with_all = ["key", "prefix"])]
    range: Option<Vec<String>>,
    /// Conditions for the delete.
    #[command(flatten)]
    conditions: ConditionArgs,
    /// Delete a range without asking for confirmation
    #[arg(long)]
    yes: bool,
    /// Count the keys; delete nothing
    #[arg(long)]
    dry_run: bool,
    /// When the delete counts as done
    #[arg(long, value_enum, default_value_t = AckLevel::Committed)]
    ack: AckLevel,
    /// The notation.
    #[command(flatten)]
    notation: Notation,
}

#[derive(Serialize)]
struct Counted {
    dry_run: bool,
    keys: u64,
}

pub(in crate::cli) async fn run(global: &Global, args: DeleteArgs) -> anyhow::Result<Exit> {
    let client = connect::client(global)?;
    let notation = args.notation;
    let (start, end, question) = match args.range.as_deref() {
        Some([start, end]) => {
            let first = notation.decode(start)?;
            let last = notation.decode(end)?;
            if !last.is_empty() && last <= first {
                return Err(usage(format!("--range: END {end:?} is not after START {start:?}")));
            }
            (first, last, Some(format!("Delete all keys from {start:?} up to {end:?}?")))
        }
        Some(_) => return Err(usage("give --range only once")),
        None => {
            let keys = args.keys.keys()?;
            keys.advice().into_iter().for_each(output::eprint);
            let (start, end) = keys.range(notation)?;
            let question = match keys {
                Keys::One(_) => None,
                Keys::Prefix("") => Some("Delete ALL keys?".to_owned()),
                Keys::Prefix(prefix) => Some(format!("Delete all keys that start with {prefix:?}?")),
            };
            (start, end, question)
        }
    };
    let is_range = question.is_some();
    let write = match (is_range, args.conditions.condition(&start, notation)?) {
        (true, Some(_)) => return Err(usage("conditions need a single KEY, not a range")),
        (true, None) => Write::new().delete_range(&start[..], &end[..]),
        (false, Some(condition)) => Write::new().delete(&start[..]).condition(condition),
        (false, None) => Write::new().delete(&start[..]),
    };
    if args.dry_run {
        let keys = count(&client, start, end).await?;
        output::print(global.output, &Counted { dry_run: true, keys }, || format!("would delete {keys} keys"))?;
        return Ok(Exit::Ok);
    }
    if let Some(question) = question
        && !output::confirm(&question, args.yes)?
    {
        output::eprint("nothing was deleted");
        return Ok(Exit::Failed);
    }
    show(global, &client.write(write.ack(args.ack.ack())).await?)
}

async fn count(client: &mainstay_client::Client, start: Vec<u8>, end: Vec<u8>) -> anyhow::Result<u64> {
    let mut keys = 0;
    let mut entries = client.scan(Scan::range(start, end).keys_only()).await?;
    while entries.next().await?.is_some() {
        keys += 1;
    }
    Ok(keys)
}
