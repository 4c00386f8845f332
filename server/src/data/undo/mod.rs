//! `mainstay undo`: revert one write, or write the values of an earlier moment again.
//!
//! Both passes read the same two moments, so the second one writes exactly what the first one has shown. Every write has a
//! condition, so a key that was changed meanwhile is reported and not overwritten.

mod differences;
mod written;

use std::io::Write as _;

use clap::{ArgGroup, Args};
use mainstay_client::{Client, Write};
use mainstay_node::codes::Exit;
use mainstay_status::format::json::json_line;
use mainstay_status::format::time::{self, Moment};
use serde::Serialize;

use super::bulk::Bulk;
use super::keys::{Keys, KeysArgs};
use super::put::AckLevel;
use crate::failure::Hint;
use crate::notation::{Json, Notation};
use crate::output::{self, Format};
use crate::{Global, connect};
use differences::{Difference, Differences, Moments, WRITE_BYTES, WRITE_KEYS};

/// Number of changes to show before asking for a confirmation.
const SHOWN: u64 = 20;

/// Revert one write, or revert keys to the values that they had at an earlier moment
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).args(["write", "to"]))]
#[command(after_help = "\
Examples:
  mainstay put user/1 Ada
  lsn=$(mainstay delete --prefix user/ --yes | cut -d' ' -f2)
  mainstay undo --write $lsn --yes                             # Ada is back, and later writes stay
  mainstay undo --prefix user/ --to \"5 minutes ago\" --dry-run  # show what reverting all later writes would change

Exit code 3 if a key was left as it is, because another write has changed it.
Old values are available for a while, 10 minutes by default (storage.history_window_s).
`mainstay history` shows the changes and their LSNs.")]
pub struct UndoArgs {
    /// The keys.
    #[command(flatten)]
    keys: KeysArgs,
    /// Revert only the write at this LSN, except for the keys that have changed since; KEY or --prefix narrows it
    #[arg(long, value_name = "LSN", value_parser = clap::value_parser!(u64).range(1..))]
    write: Option<u64>,
    /// Revert all writes of these keys after this moment: an LSN or a time
    #[arg(long, value_name = "LSN|TIME", allow_hyphen_values = true, value_parser = time::parse_position)]
    to: Option<Moment>,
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

impl UndoArgs {
    /// Returns the keys, and what to compare.
    async fn moments(&self, client: &Client) -> anyhow::Result<(Keys<'_>, Moments)> {
        let keys = if self.write.is_some() && !self.keys.is_given() { Keys::Prefix("") } else { self.keys.keys()? };
        let range = keys.range(self.notation)?;
        let moments = match (self.to, self.write.unwrap_or(0)) {
            (Some(to), _) => {
                let old = connect::lsn(client, to).await?;
                Moments { ranges: vec![range], old, new: client.lsn_at(0).await?, checks_later_changes: false }
            }
            (None, lsn) => {
                let prefix = range.0.clone();
                let ranges = written::ranges(client, lsn, range, &prefix).await?;
                Moments { ranges, old: lsn.saturating_sub(1), new: lsn, checks_later_changes: true }
            }
        };
        Ok((keys, moments))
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
        match difference.old {
            _ if difference.has_changed_later => self.changed_meanwhile += 1,
            Some(_) => self.put += 1,
            None => self.deleted += 1,
        }
    }

    fn leave(&mut self, difference: &Difference, notation: Notation) {
        self.changed_meanwhile += 1;
        output::eprint(format!("{} was changed meanwhile, and was left as it is", notation.column(&difference.key)));
    }
}

fn show(out: &mut impl std::io::Write, format: Format, notation: Notation, d: &Difference) -> anyhow::Result<()> {
    let (change, value) = match &d.old {
        _ if d.has_changed_later => ("keep", None),
        Some((e, _)) => ("put", Some(&e.value[..])),
        None => ("delete", None),
    };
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
    let next = "take them from the repository with `mainstay restore --before PREFIX --prefix PREFIX | mainstay import - --if-absent`";
    Hint { what: format!("the cluster no longer has the old values: {e}"), next: next.into(), exit: Exit::Failed }
        .into()
}

pub(crate) async fn run(global: &Global, args: UndoArgs) -> anyhow::Result<Exit> {
    let notation = args.notation;
    let client = connect::client(global)?;
    let (keys, moments) = args.moments(&client).await.map_err(too_old)?;
    let then = moments.old;

    let mut planned = UndoReport { to_lsn: then, ..UndoReport::default() };
    let mut out = output::stdout();
    let mut differences = Differences::new(&client, &moments);
    while let Some(difference) = differences.next().await.map_err(|e| too_old(e.into()))? {
        planned.count(&difference);
        if args.dry_run {
            show(&mut out, global.output, notation, &difference)?;
        } else if !args.yes && planned.put + planned.deleted + planned.changed_meanwhile <= SHOWN {
            show(&mut std::io::stderr(), Format::Table, notation, &difference)?;
        }
    }
    out.flush()?;
    let UndoReport { put, deleted, changed_meanwhile: kept, .. } = planned;
    if put + deleted + kept == 0 {
        match args.write {
            Some(lsn) => {
                output::eprint(format!("nothing to undo: LSN {lsn} changed no value, or the old ones have expired"))
            }
            None => explain_no_change(keys, then),
        }
        if global.output == Format::Json && !args.dry_run {
            output::print(global.output, &planned, String::new)?;
        }
        return Ok(Exit::Ok);
    }
    let keeping = |kept| if kept > 0 { format!(", and keep {kept} that have changed since") } else { String::new() };
    if args.dry_run {
        let all = put + deleted + kept;
        let keeping = keeping(kept);
        output::eprint(format!(
            "the values at LSN {then} differ in {all} keys: {put} to put, {deleted} to delete{keeping}"
        ));
        return Ok(Exit::Ok);
    }
    let question = format!("Put {put} keys and delete {deleted}, as they were at LSN {then}{}?", keeping(kept));
    if put + deleted > 0 && !output::confirm(&question, args.yes)? {
        output::eprint("nothing was changed");
        return Ok(Exit::Failed);
    }
    let done = write_back(&client, &moments, notation).await?;
    output::print(global.output, &done, || match done.lsn {
        0 => "nothing was changed".to_owned(),
        lsn => {
            format!("put {} keys and deleted {}, as they were at LSN {then}; last LSN {lsn}", done.put, done.deleted)
        }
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
    let mut done = UndoReport { to_lsn: moments.old, ..UndoReport::default() };
    let mut differences = Differences::new(client, moments);
    let bulk = Bulk::new(client.clone(), AckLevel::Committed);
    let mut batch = Vec::new();
    let mut bytes = 0;
    loop {
        let next = differences.next().await.map_err(|e| too_old(e.into()))?;
        let is_last = next.is_none();
        match next {
            Some(difference) if difference.has_changed_later => done.leave(&difference, notation),
            Some(difference) => {
                bytes += difference.bytes();
                batch.push(difference);
            }
            None => {}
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
        done.leave(&batch.remove(changed), notation);
    }
    Ok(())
}
