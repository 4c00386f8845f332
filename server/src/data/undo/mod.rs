//! `mainstay undo`: revert one write, or write the values of an earlier moment again.
//!
//! Both passes read the same two moments, so the second one writes exactly what the first one has shown. Every write has a
//! condition, so a key that was changed meanwhile is reported and not overwritten.

mod covered;
mod differences;
mod revert;
mod series;
mod written;

use std::io::Write as _;

use anyhow::Context;
use clap::{ArgGroup, Args};
use mainstay_client::Client;
use mainstay_node::codes::Exit;
use mainstay_status::format::json::json_line;
use mainstay_status::format::plural::{counted, counted_as};
use mainstay_status::format::text::shell_word;
use mainstay_status::format::time::{self, Moment};
use serde::Serialize;

use super::clock::ClusterClock;
use super::keys::{KeySelection, KeysArgs};
use crate::failure::Hint;
use crate::notation::{JsonValue, Notation};
use crate::output::{self, OutputFormat};
use crate::{GlobalArgs, connect};
use covered::CoveredKeys;
use differences::{Difference, DifferenceScan, IntervalKind, MomentPair};
use revert::{RevertPlan, UndoReport};
use written::{WriteDetails, WriteRange};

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

Exit code 3 if a key was left as it is, because a later write has put or deleted it; if the write is only a part of
a series of deletes; or if the moment is in the future.
Old values are available for a while, 10 minutes by default (storage.history_window_s).
`mainstay history` shows the changes and their LSNs.")]
pub struct UndoArgs {
    /// The keys.
    #[command(flatten)]
    keys: KeysArgs,
    /// All keys, instead of KEY or --prefix
    #[arg(long, conflicts_with_all = ["key", "prefix"])]
    all: bool,
    /// Revert only the write at this LSN, except for the keys that have changed since; KEY or --prefix narrows it.
    /// FIRST..LAST reverts a delete that was sent in several writes
    #[arg(long, value_name = "LSN")]
    write: Option<WriteRange>,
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
    fn keys(&self) -> anyhow::Result<KeySelection<'_>> {
        self.keys.keys_to_change(self.all || self.write.is_some() && !self.keys.is_given())
    }

    /// Adds advice to the error of a moment that can no longer be read.
    fn explain(&self, e: anyhow::Error) -> anyhow::Error {
        let code = e.downcast_ref::<mainstay_client::Error>().map(mainstay_client::Error::code);
        if !matches!(code, Some("HISTORY_GONE" | "LOG_GONE")) {
            return e;
        }
        let target = match (self.to, self.write) {
            (Some(Moment::Time(us)), _) => format!("--to-time {}", time::utc(us)),
            (Some(Moment::Lsn(lsn)), _) => format!("--to-lsn {lsn}"),
            (None, writes) => format!("--to-lsn {}", writes.map_or(0, |writes| writes.first - 1)),
        };
        let prefix = match self.keys() {
            Ok(KeySelection::One(text) | KeySelection::Prefix(text)) if self.notation.is_text() && !text.is_empty() => {
                shell_word(text)
            }
            _ => "PREFIX".to_owned(),
        };
        let next = format!(
            "`mainstay restore {target} --prefix {prefix} | mainstay import -` takes them from the repository, but also replaces \
             later values of all keys with that prefix, and deletes none; if keys were only deleted, \
             `mainstay restore --before {prefix} --prefix {prefix} | mainstay import - --if-absent` keeps those"
        );
        Hint { what: format!("the cluster no longer has the old values: {e}"), next, exit: Exit::Failed }.into()
    }
}

#[derive(Serialize)]
struct Line<'a> {
    change: &'a str,
    key: JsonValue<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<JsonValue<'a>>,
}

fn show(out: &mut impl std::io::Write, format: OutputFormat, notation: Notation, d: &Difference) -> anyhow::Result<()> {
    let (change, value) = match &d.old {
        _ if d.has_changed_later => ("keep", None),
        Some((e, _)) => ("put", Some(&e.value[..])),
        None => ("delete", None),
    };
    match (format, value) {
        (OutputFormat::Json, _) => {
            json_line(out, &Line { change, key: notation.json(&d.key), value: value.map(|v| notation.json(v)) })?;
        }
        (OutputFormat::Table, Some(value)) => {
            writeln!(out, "{change}\t{}\t{}", notation.column(&d.key), notation.column(value))?;
        }
        (OutputFormat::Table, None) => writeln!(out, "{change}\t{}", notation.column(&d.key))?,
    }
    Ok(())
}

pub(crate) async fn run(global: &GlobalArgs, args: UndoArgs) -> anyhow::Result<Exit> {
    let client = connect::client(global)?;
    Box::pin(undo(global, &args, &client)).await.map_err(|e| args.explain(e))
}

async fn undo(global: &GlobalArgs, args: &UndoArgs, client: &Client) -> anyhow::Result<Exit> {
    let keys = args.keys()?;
    let range = keys.range(args.notation)?;
    if matches!(keys, KeySelection::One("")) {
        output::eprint(
            "warning: KEY is empty, so this reverts no other key; if KEY comes from a variable, check that it is set",
        );
    }
    let prefix = range.0.clone();
    let written = match (args.write, args.to) {
        (Some(writes), _) => writes.read(client, range.clone(), &prefix).await?,
        (None, to) => {
            let moment = connect::find_moment(client, to.context("--write or --to is required")?).await?;
            let old = moment.lsn;
            if moment.is_doubtful && !args.dry_run {
                let what =
                    format!("the time of the cluster is wrong, so LSN {old} may be another moment than you mean");
                let next = format!("check it with `mainstay history`, and then pass the LSN, as in --to {old}");
                return Err(Hint { what, next, exit: Exit::Failed }.into());
            }
            if moment.is_future {
                return nothing_done(global, args, &UndoReport::at(old)).map(|()| Exit::Warnings);
            }
            let all = MomentPair {
                ranges: vec![range.clone()],
                old,
                new: client.lsn_at(0).await?,
                kind: IntervalKind::Everything,
            };
            WriteDetails { steps: vec![all], ..WriteDetails::default() }
        }
    };
    let kind = written.steps.first().map(|step| step.kind);
    let covered = matches!(kind, Some(IntervalKind::Write(_))).then(|| CoveredKeys::after(&written, &prefix));
    let clock = ClusterClock::new(client.clone());
    let mut revert = RevertPlan { client, clock: &clock, steps: &written.steps, covered, notation: args.notation };
    let planned = preview(global, args, &mut revert).await?;
    let mut warnings = Vec::new();
    let series = match revert.covered.as_ref().and_then(|covered| covered.last_part) {
        // Only its end shows where a series begins.
        Some(last) => WriteRange { first: last, last }.read(client, range, &prefix).await?.series_began.zip(Some(last)),
        None => written.series_began.zip(args.write.map(|writes| writes.last)),
    };
    if let Some((first, last)) = series {
        warnings.push(format!(
            "this is only a part of a series of deletes, from LSN {first} to LSN {last}; {} reverts all of them",
            series_command(first, last, Some(keys), args.notation)
        ));
    }
    if kind == Some(IntervalKind::WriteWithoutLog) && planned.put > 0 {
        let unknown = "whether it ends a series of deletes, and whether clients have deleted its keys again";
        warnings.push(format!("the log no longer has this write, so it is unknown {unknown}"));
    }
    warnings.iter().for_each(|warning| output::eprint(format!("warning: {warning}")));
    let exit = carry_out(global, args, &mut revert, &planned).await?;
    Ok(if exit == Exit::Ok && !warnings.is_empty() { Exit::Warnings } else { exit })
}

/// Returns the command that reverts a series of deletes, in backticks.
pub(super) fn series_command(first: u64, last: u64, keys: Option<KeySelection<'_>>, notation: Notation) -> String {
    match keys.filter(|_| notation.is_text()) {
        Some(KeySelection::Prefix(prefix)) if !prefix.is_empty() => {
            format!("`mainstay undo --write {first}..{last} --prefix={}`", shell_word(prefix))
        }
        _ => format!("`mainstay undo --write {first}..{last}`"),
    }
}

/// Counts what would change, and shows all of it or its start.
async fn preview(global: &GlobalArgs, args: &UndoArgs, revert: &mut RevertPlan<'_>) -> anyhow::Result<UndoReport> {
    let mut planned = revert.new_report();
    let mut out = output::stdout();
    let mut differences = DifferenceScan::new(revert.client, revert.clock, revert.steps);
    revert.catch_up().await?;
    while let Some(mut difference) = differences.next().await? {
        revert.mark(&mut difference);
        planned.count(&difference);
        if difference.has_ended() && !difference.has_changed_later {
            args.dry_run.then(|| revert.name_expired(&difference));
        } else if args.dry_run {
            show(&mut out, global.output, args.notation, &difference)?;
        } else if !args.yes && planned.put + planned.deleted + planned.changed_meanwhile <= SHOWN {
            show(&mut std::io::stderr(), OutputFormat::Table, args.notation, &difference)?;
        }
    }
    out.flush()?;
    Ok(planned)
}

async fn carry_out(
    global: &GlobalArgs,
    args: &UndoArgs,
    revert: &mut RevertPlan<'_>,
    planned: &UndoReport,
) -> anyhow::Result<Exit> {
    let UndoReport { to_lsn: then, put, deleted, changed_meanwhile: kept, expired, .. } = *planned;
    if put + deleted + kept + expired == 0 {
        match args.write {
            Some(WriteRange { last, .. }) => {
                output::eprint(format!("nothing to undo: LSN {last} has no effect on the data"))
            }
            None => explain_no_change(args.keys()?, then),
        }
        return nothing_done(global, args, planned).map(|()| Exit::Ok);
    }
    let keeping = if kept > 0 { format!(", and keep {kept} that have changed since") } else { String::new() };
    if args.dry_run {
        let all = put + deleted + kept;
        output::eprint(format!(
            "the values at LSN {then} differ in {}: {put} to put, {deleted} to delete{keeping}",
            counted(all, "key")
        ));
        return Ok(Exit::Ok);
    }
    let question = format!("Put {} and delete {deleted}, as they were at LSN {then}{keeping}?", counted(put, "key"));
    if put + deleted > 0 && !output::confirm(&question, args.yes)? {
        output::eprint("nothing was changed");
        return Ok(Exit::Failed);
    }
    let done = revert.write_back().await?;
    output::print(global.output, &done, || match done.lsn {
        0 => "nothing was changed".to_owned(),
        lsn => {
            format!(
                "put {} and deleted {}, as they were at LSN {then}; last LSN {lsn}",
                counted(done.put, "key"),
                done.deleted
            )
        }
    })?;
    if done.lease_ended > 0 {
        output::eprint(format!(
            "{} ended",
            counted_as(
                done.lease_ended,
                "key was left as it is, because its lease has",
                "keys were left as they are, because their leases have"
            )
        ));
    }
    Ok(if done.changed_meanwhile > 0 || done.keeps_wrong_value { Exit::Warnings } else { Exit::Ok })
}

fn nothing_done(global: &GlobalArgs, args: &UndoArgs, report: &UndoReport) -> anyhow::Result<()> {
    if global.output == OutputFormat::Json && !args.dry_run {
        output::print(global.output, report, String::new)?;
    }
    Ok(())
}

fn explain_no_change(keys: KeySelection<'_>, lsn: u64) {
    let selection = match keys {
        KeySelection::One(key) => format!("{key:?}"),
        KeySelection::Prefix(prefix) => format!("--prefix {prefix:?}"),
    };
    output::eprint(format!(
        "nothing to undo: the values at LSN {lsn} are the same as now, or have expired\n\
         next: `mainstay history {selection}` lists the changes; choose an LSN before the change that you want to undo"
    ));
    keys.advice().into_iter().for_each(output::eprint);
}
