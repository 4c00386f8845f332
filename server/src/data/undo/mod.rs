//! `mainstay undo`: reverts a mistake of any age on the running cluster, and keeps the writes after it.
//!
//! 1. `mistake` finds the moments before and after the wrong writes.
//! 2. `differences` compares them. [`super::past`] reads each moment from the cluster, or else from the archive.
//! 3. `later` finds the keys that were written since.
//! 4. `decide` says what happens to each key, and `preview` shows that.
//! 5. `revert` writes the keys that the preview has counted. Every write has a condition, so clients can go on writing.

mod command;
mod decide;
mod differences;
mod later;
mod links;
mod mistake;
mod preview;
mod report;
mod revert;
mod series;
mod spill;
mod spool;
mod written;

use std::io::Write as _;
use std::time::Duration;

use anyhow::Context;
use clap::{ArgGroup, Args};
use mainstay_engine::KeyRange;
use mainstay_node::codes::Exit;
use mainstay_status::format::plural::{counted, counted_as};
use mainstay_status::format::time::{self, Moment};
use tokio::time::Instant;

use super::bulk::BulkWriter;
use super::clock::ClusterClock;
use super::keys::{KeySelection, KeysArgs};
use super::past::{self, Past, PastArgs, PastKeys, PastWrites};
use super::put::AckLevel;
use crate::failure::{Hint, usage};
use crate::notation::Notation;
use crate::output::{self, OutputFormat};
use crate::{GlobalArgs, terminate};
pub(super) use command::{quoted, series_command};
use decide::{Damage, Decision, Difference, Rules, decide};
use later::LaterWrites;
use mistake::{Mistake, WriteRange};
use preview::Sample;
use report::{Source, UndoReport};
use revert::Reverter;
use spool::{Spool, SpoolWriter};
use written::LastOperations;

/// How far a link may be behind when the writes begin.
const LINK_LAG_MAX: Duration = Duration::from_secs(2);

/// Revert one write, or the writes of a period, and keep the later ones
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).args(["write", "to"]))]
#[command(after_help = "\
Examples:
  mainstay put user/1 Ada
  lsn=$(mainstay delete --prefix user/ --yes | cut -d' ' -f2)
  mainstay undo --write $lsn --yes                             # Ada is back, and later writes stay
  mainstay undo --prefix user/ --to \"5 minutes ago\" --dry-run  # show what reverting all later writes would change
  mainstay undo --prefix user/ --to \"2 hours ago\" --until $lsn --only changed,created --dry-run

Exit code 3 if a key was left as it is, because a later write has put or deleted it; if the write is only a part of
a series of deletes; or if a moment is in the future.
Beyond the history window (storage.history_window_s, 10 minutes by default), the command reads the cluster's
repository, so this shell needs its credentials. `mainstay history` shows the changes and their LSNs.")]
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
    /// Revert the writes of these keys after this moment, which is the last good one: an LSN or a time
    #[arg(long, value_name = "LSN|TIME", allow_hyphen_values = true, value_parser = time::parse_position)]
    to: Option<Moment>,
    /// The last write of the mistake; keys that were put or deleted after it stay as they are [default: now]
    #[arg(long, value_name = "LSN|TIME", allow_hyphen_values = true, value_parser = time::parse_position)]
    #[arg(conflicts_with = "write")]
    until: Option<Moment>,
    /// Repair only the keys to which the mistake has done this, such as changed,created
    #[arg(long, value_name = "KINDS", value_delimiter = ',')]
    only: Vec<Damage>,
    /// Only show what would change; with -o json, list all keys
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// The notation.
    #[command(flatten)]
    notation: Notation,
    /// The repository.
    #[command(flatten)]
    past: PastArgs,
}

/// One run of the command.
struct Undo<'a> {
    global: &'a GlobalArgs,
    args: &'a UndoArgs,
    keys: KeySelection<'a>,
    range: KeyRange,
    past: &'a Past<'a>,
    clock: &'a ClusterClock,
    rules: Rules<'a>,
    started: Instant,
}

/// What the preview has found.
struct Plan {
    report: UndoReport,
    sample: Sample,
    /// The keys to write or to name. A dry run keeps none.
    differences: Spool,
}

pub(crate) async fn run(global: &GlobalArgs, args: UndoArgs) -> anyhow::Result<Exit> {
    let keys = args.keys.keys_to_change(args.all || args.write.is_some() && !args.keys.is_given())?;
    let range = keys.range(args.notation)?;
    if matches!(keys, KeySelection::One("")) {
        output::eprint(
            "warning: KEY is empty, so this reverts no other key; if KEY comes from a variable, check that it is set",
        );
    }
    let past = &Past::new(global, &args.past, &range.start)?.with_optional_log(args.write.is_some());
    let clock = &ClusterClock::new(past.client.clone());
    let only = if args.only.is_empty() { &Damage::ALL[..] } else { &args.only };
    let rules = Rules { only, is_open_ended: args.write.is_none() && args.until.is_none() };
    let undo = Undo { global, args: &args, keys, range, past, clock, rules, started: Instant::now() };
    terminate::cleanly(Box::pin(undo.run())).await.map_err(past::advise)
}

impl<'a> Undo<'a> {
    fn prefix(&self) -> &[u8] {
        &self.range.start
    }

    async fn run(&self) -> anyhow::Result<Exit> {
        let mistake = match self.args.write {
            Some(writes) => writes.read(self.past, self.range.clone(), self.prefix()).await?,
            None => match self.find_period().await? {
                Ok(mistake) => mistake,
                Err(report) => return self.print_unchanged(&report).map(|()| Exit::Warnings),
            },
        };
        let mut warnings = Vec::new();
        match links::catch_up(&self.past.client, self.started, self.global.timeout).await? {
            Err(refusal) if self.args.dry_run => warnings.push(refusal.what),
            checked => checked?,
        }
        let mut later = LaterWrites::after(self.past, &mistake, self.prefix());
        let plan = self.plan(&mistake, &mut later).await?;
        warnings.extend(self.series_warning(&mistake, &later).await?);
        if later.lacks_log && plan.report.put > 0 {
            let unknown = "whether it ends a series of deletes, and whether clients have deleted its keys again";
            warnings.push(format!("the log no longer has this mistake, so it is unknown {unknown}"));
        }
        warnings.iter().for_each(|warning| output::eprint(format!("warning: {warning}")));
        let exit = self.carry_out(plan, later).await?;
        Ok(if exit == Exit::Ok && !warnings.is_empty() { Exit::Warnings } else { exit })
    }

    /// Finds the writes between `--to` and `--until`. Returns an empty report if a moment is in the future.
    async fn find_period(&self) -> anyhow::Result<Result<Mistake, UndoReport>> {
        let now = self.past.client.lsn_at(0).await?;
        let mut is_future = false;
        let mut find = async |flag: &str, moment: Moment| -> anyhow::Result<u64> {
            let found = self.past.find_moment(moment).await?;
            let lsn = found.lsn;
            if found.is_doubtful && !self.args.dry_run {
                let what =
                    format!("the time of the cluster is wrong, so LSN {lsn} may be another moment than you mean");
                let next = format!("check it with `mainstay history`, and then pass the LSN, as in {flag} {lsn}");
                return Err(Hint { what, next, exit: Exit::Failed }.into());
            }
            if matches!(moment, Moment::Lsn(_)) && lsn > now {
                return Err(usage(format!("{flag} {lsn} is after the last write of the cluster, which has LSN {now}")));
            }
            is_future |= found.is_future;
            Ok(lsn)
        };
        let to_lsn = find("--to", self.args.to.context("--write or --to is required")?).await?;
        let until_lsn = match self.args.until {
            Some(until) => find("--until", until).await?,
            None => now.max(to_lsn),
        };
        if is_future {
            return Ok(Err(UndoReport { to_lsn, until_lsn, ..UndoReport::default() }));
        }
        if until_lsn < to_lsn {
            return Err(usage(format!(
                "--until (LSN {until_lsn}) is before --to (LSN {to_lsn}); --to is the last good moment, and --until the last write of \
                 the mistake"
            )));
        }
        Ok(Ok(Mistake::between(self.range.clone(), to_lsn, until_lsn)))
    }

    /// Decides for each key, and counts the decisions. A dry run with JSON output prints them.
    async fn plan(&self, mistake: &Mistake, later: &mut LaterWrites<'_>) -> anyhow::Result<Plan> {
        let mut keys = PastKeys::new(self.past, mistake.prefix(self.prefix()), mistake.until_lsn());
        let mut found = differences::find(&mut keys, self.clock, &mistake.pairs).await?;
        let source = if keys.is_restored() { Source::Archive } else { Source::History };
        // This removes the restored keys from the disk.
        drop(keys);
        let mut last_operations = self.last_operations(mistake).await?;
        later.catch_up(&mut [], &[]).await?;
        let mut report =
            UndoReport { to_lsn: mistake.to_lsn(), until_lsn: mistake.until_lsn(), source, ..Default::default() };
        let mut sample = Sample::default();
        let mut differences = SpoolWriter::new();
        let UndoArgs { dry_run, notation, .. } = *self.args;
        let mut out = output::stdout();
        while let Some(mut batch) = found.next_batch()? {
            later.mark(&mut batch).await?;
            let now_us = self.clock.now_us_if(batch.iter().any(Difference::has_expiry)).await?;
            for mut difference in batch {
                last_operations.correct(&mut difference)?;
                let decision = decide(&difference, self.rules, now_us);
                report.count_damage(&difference);
                report.count(decision);
                sample.add(notation, &difference, decision);
                match decision {
                    Decision::LeftOut | Decision::Done => {}
                    _ if !dry_run => differences.push(difference)?,
                    Decision::Expired => revert::name_expired(notation, &difference),
                    _ if self.global.output == OutputFormat::Json => {
                        preview::print_line(&mut out, notation, &difference, decision)?;
                    }
                    _ => {}
                }
            }
            // Nothing else in this loop waits, so a signal would have no chance.
            tokio::task::yield_now().await;
        }
        out.flush()?;
        Ok(Plan { report, sample, differences: differences.finish()? })
    }

    /// Reads the log of a period, if `--only` treats deleted keys differently from changed ones.
    async fn last_operations(&self, mistake: &Mistake) -> anyhow::Result<LastOperations> {
        let only = self.rules.only;
        if self.args.write.is_some() || only.contains(&Damage::Deleted) == only.contains(&Damage::Changed) {
            return Ok(LastOperations::default());
        }
        LastOperations::of(PastWrites::new(self.past, self.prefix(), mistake.to_lsn() + 1, mistake.until_lsn())).await
    }

    /// Returns a warning if the write is only a part of a series of deletes.
    async fn series_warning(&self, mistake: &Mistake, later: &LaterWrites<'_>) -> anyhow::Result<Option<String>> {
        let series = match later.last_part {
            // Only its end shows where a series begins.
            Some(last) => {
                let end = WriteRange { first: last, last }.read(self.past, self.range.clone(), self.prefix()).await?;
                end.series_began.zip(Some(last))
            }
            None => mistake.series_began.zip(Some(mistake.until_lsn())),
        };
        Ok(series.map(|(first, last)| {
            format!(
                "this is only a part of a series of deletes, from LSN {first} to LSN {last}; {} reverts all of them",
                series_command(first, last, Some(self.keys), self.args.notation)
            )
        }))
    }

    async fn carry_out(&self, plan: Plan, later: LaterWrites<'a>) -> anyhow::Result<Exit> {
        let Plan { report: planned, sample, differences } = plan;
        let UndoReport { to_lsn, until_lsn, put, deleted, .. } = planned;
        if put + deleted + planned.changed_meanwhile + planned.expired == 0 {
            self.explain_no_change(&planned);
            return self.print_unchanged(&planned).map(|()| Exit::Ok);
        }
        let arguments = std::env::args_os().map(|argument| argument.to_string_lossy().into_owned());
        let command = command::with_lsns(arguments, to_lsn, until_lsn);
        let has_writes = put + deleted > 0;
        if self.args.dry_run {
            if let Some(table) = sample.into_table().filter(|_| self.global.output == OutputFormat::Table) {
                output::print(OutputFormat::Table, &(), || table)?;
            }
            output::eprint(preview::numbers(&planned));
            if has_writes && self.global.output == OutputFormat::Table {
                output::eprint(format!("nothing was changed (dry run); {command} does it"));
            }
            return Ok(Exit::Ok);
        }
        if has_writes && !self.args.yes {
            sample.into_table().into_iter().chain([preview::numbers(&planned)]).for_each(output::eprint);
            let question = format!("Put {} and delete {deleted}, as they were at LSN {to_lsn}?", counted(put, "key"));
            if !output::confirm(&question, false)? {
                output::eprint("nothing was changed");
                return Ok(Exit::Failed);
            }
        }
        // The download or the question may have taken long.
        let since = Instant::now().checked_sub(LINK_LAG_MAX).unwrap_or(self.started).max(self.started);
        links::catch_up(&self.past.client, since, self.global.timeout).await??;
        if has_writes && (self.args.to.is_some() || put + deleted > revert::WRITE_KEYS as u64) {
            output::eprint(format!("if this is interrupted, {command} continues it"));
        }
        let bulk = BulkWriter::new(self.past.client.clone(), AckLevel::Committed);
        let done = planned.before_writes();
        let mut reverter =
            Reverter { bulk, clock: self.clock, later, rules: self.rules, notation: self.args.notation, done };
        let written = reverter.write_all(differences).await;
        let done = reverter.done;
        written.with_context(|| {
            format!("stopped after {}; {command} continues", counted(done.put + done.deleted, "key"))
        })?;
        self.print_done(&done)?;
        Ok(if done.changed_meanwhile > 0 || done.keeps_wrong_value { Exit::Warnings } else { Exit::Ok })
    }

    fn print_done(&self, done: &UndoReport) -> anyhow::Result<()> {
        let UndoReport { to_lsn, put, deleted, lsn, .. } = *done;
        output::print(self.global.output, done, || match lsn {
            0 => "nothing was changed".to_owned(),
            _ => format!(
                "put {} and deleted {deleted}, as they were at LSN {to_lsn}; last LSN {lsn}",
                counted(put, "key")
            ),
        })?;
        if done.lease_ended > 0 {
            let one = "key was left as it is, because its lease has";
            let many = "keys were left as they are, because their leases have";
            output::eprint(format!("{} ended", counted_as(done.lease_ended, one, many)));
        }
        Ok(())
    }

    fn print_unchanged(&self, report: &UndoReport) -> anyhow::Result<()> {
        if self.global.output == OutputFormat::Json && !self.args.dry_run {
            output::print(self.global.output, report, String::new)?;
        }
        Ok(())
    }

    fn explain_no_change(&self, planned: &UndoReport) {
        let UndoReport { to_lsn, until_lsn, .. } = *planned;
        if planned.already_done + planned.left_out > 0 {
            return output::eprint(format!("nothing to undo: {}", preview::numbers(planned)));
        }
        if self.args.write.is_some() {
            return output::eprint(format!("nothing to undo: LSN {until_lsn} has no effect on the data"));
        }
        let selection = match self.keys {
            KeySelection::One(key) => format!("{key:?}"),
            KeySelection::Prefix(prefix) => format!("--prefix {prefix:?}"),
        };
        let end = if self.rules.is_open_ended { "now".to_owned() } else { format!("at LSN {until_lsn}") };
        output::eprint(format!(
            "nothing to undo: the values at LSN {to_lsn} are the same as {end}, or have expired\n\
             next: `mainstay history {selection}` lists the changes; choose an LSN before the change that you want to undo"
        ));
        self.keys.advice().into_iter().for_each(output::eprint);
    }
}
