//! `mainstay history`: print the changes of a key or of several keys.
//!
//! The cluster's history of keys has the newest changes. Older ones, those before `--until`, and the summary come from the log.

mod listing;
mod summary;

use std::io::Write;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use mainstay_client::{History, KeyChange};
use mainstay_engine::KeyRange;
use mainstay_node::codes::Exit;
use mainstay_status::format::json::json_line;
use mainstay_status::format::time::{self, Moment};
use serde::Serialize;

use super::keys::{KeySelection, KeysArgs};
use super::past::{self, Past, PastArgs, Start};
use crate::notation::{JsonValue, Notation};
use crate::output::{self, OutputFormat};
use crate::{GlobalArgs, connect, terminate};
use listing::{Listing, Query};
use summary::Summary;

/// Show when and how keys were changed
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lsn=$(mainstay put config/limits 10 | cut -d' ' -f2)
  mainstay history config/limits
  mainstay history --prefix config/ --since \"5 minutes ago\"
  mainstay history --prefix config/ --since 3d --summary  # when did a mistake begin and end?
  mainstay get config/limits --at $lsn  # a whole old value, by the LSN of its change

With --prefix, the deletes of one write are one line, with their number; -o json lists each key.
The cluster keeps old values for a while, 10 minutes by default (storage.history_window_s). For an earlier --since,
the command reads the cluster's repository, so this shell needs its credentials.")]
pub struct HistoryArgs {
    /// The keys.
    #[command(flatten)]
    keys: KeysArgs,
    /// Show only changes since this time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time::parse_since)]
    since: Option<u64>,
    /// Show only changes up to this LSN or time
    #[arg(long, value_name = "LSN|TIME", allow_hyphen_values = true, value_parser = time::parse_position)]
    #[arg(requires = "since")]
    until: Option<Moment>,
    /// Count the puts and deletes over time, and name the largest writes
    #[arg(long)]
    summary: bool,
    /// Maximum number of listed changes; the newest ones are shown
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    /// The notation.
    #[command(flatten)]
    notation: Notation,
    /// The repository.
    #[command(flatten)]
    past: PastArgs,
}

#[derive(Serialize)]
struct Line<'a> {
    lsn: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    commit_time: Option<String>,
    change: &'a str,
    key: JsonValue<'a>,
    /// The first 256 bytes of the value.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<JsonValue<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_bytes: Option<u64>,
}

pub(crate) async fn run(global: &GlobalArgs, args: HistoryArgs) -> anyhow::Result<Exit> {
    let keys = args.keys.keys()?;
    let range = keys.range(args.notation)?;
    let past = Past::new(global, &args.past, &range.start)?.with_optional_log(args.summary);
    let groups_deletes = global.output == OutputFormat::Table && matches!(keys, KeySelection::Prefix(_));
    let request = Request { args: &args, format: global.output, past: &past, range: &range, groups_deletes };
    let print = async { if args.summary { request.print_summary().await } else { request.print_changes().await } };
    if terminate::cleanly(Box::pin(print)).await.map_err(past::advise)? {
        return Ok(Exit::Ok);
    }
    connect::warn_if_future(request.since_us());
    output::eprint("no changes found");
    keys.advice().into_iter().for_each(output::eprint);
    Ok(Exit::NotFound)
}

struct FoundChanges {
    listing: Listing,
    /// The time before which changes may be missing.
    cut_at_us: Option<u64>,
}

struct Request<'a> {
    args: &'a HistoryArgs,
    format: OutputFormat,
    past: &'a Past<'a>,
    range: &'a KeyRange,
    groups_deletes: bool,
}

impl Request<'_> {
    fn since_us(&self) -> u64 {
        self.args.since.unwrap_or(0)
    }

    async fn last_lsn(&self) -> anyhow::Result<u64> {
        let now = self.past.client.lsn_at(0).await?;
        match self.args.until {
            Some(until) => Ok(self.past.find_moment(until).await?.lsn.min(now)),
            None => Ok(now),
        }
    }

    /// Returns whether there was any change.
    async fn print_summary(&self) -> anyhow::Result<bool> {
        let start = self.past.start_of(self.since_us()).await?;
        let last_lsn = self.last_lsn().await?;
        let mut first_lsn = start.after_lsn + 1;
        let summary = loop {
            match Summary::of(self.past, self.range, first_lsn, last_lsn).await {
                Err(e) if past::is_log_gone(&e) => {
                    let oldest = self.past.oldest_in_log().await?;
                    first_lsn = Some(oldest).filter(|oldest| *oldest > first_lsn).ok_or(e)?;
                }
                summary => break summary?,
            }
        };
        if !summary.is_empty() || self.format == OutputFormat::Json {
            output::print(self.format, &summary, || summary.text())?;
        }
        match first_lsn > start.after_lsn + 1 {
            true => output::eprint(format!("changes before LSN {first_lsn} are missing: the log no longer has them")),
            false => self.past.note_cut(start.cut_at_us),
        }
        Ok(!summary.is_empty())
    }

    /// Returns whether there was any change.
    async fn print_changes(&self) -> anyhow::Result<bool> {
        let FoundChanges { listing, cut_at_us } = match self.args.until {
            Some(_) => self.changes_in_log(self.last_lsn().await?, self.args.limit as usize).await?,
            None => self.newest_changes().await?,
        };
        let mut out = output::stdout();
        // The newest change comes last, as in `mainstay watch`.
        for change in &listing.changes {
            line(&mut out, self.format, self.args.notation, change)?;
        }
        out.flush()?;
        match listing.changes.front().filter(|_| listing.more) {
            Some(oldest) => output::eprint(format!(
                "older changes were left out; --limit shows more than {}, and --since TIME --until {} those up to here",
                self.args.limit, oldest.lsn
            )),
            None => self.past.note_cut(cut_at_us),
        }
        Ok(!listing.changes.is_empty())
    }

    /// Returns the changes up to an LSN.
    async fn changes_in_log(&self, last_lsn: u64, limit: usize) -> anyhow::Result<FoundChanges> {
        let Start { after_lsn, cut_at_us } = self.past.start_of(self.since_us()).await?;
        let query =
            Query { range: self.range, first_lsn: after_lsn + 1, last_lsn, limit, groups_deletes: self.groups_deletes };
        let listing = listing::list(self.past, &query).await?;
        Ok(FoundChanges { listing, cut_at_us })
    }

    /// Like [`Request::changes_in_log`], up to now. It reads the log only for the time before the cluster's history of keys.
    async fn newest_changes(&self) -> anyhow::Result<FoundChanges> {
        let since_us = self.since_us();
        let mut wanted = History::range(&self.range.start[..], self.range.end.encoded()).limit(self.args.limit);
        // Any start leaves out the changes that are so old that their time is forgotten.
        if since_us > 0 {
            wanted = wanted.since(UNIX_EPOCH + Duration::from_micros(since_us));
        }
        if self.groups_deletes {
            wanted = wanted.group_deletes();
        }
        let found = self.past.client.history_with(wanted).await?;
        let floor_us = found.complete_since_us;
        let mut newest = Listing { changes: found.changes.into_iter().rev().collect(), more: found.more };
        let is_full = newest.more && newest.changes.front().is_some_and(|oldest| oldest.commit_ts_us > floor_us);
        if floor_us < since_us || floor_us == 0 || is_full {
            return Ok(FoundChanges { listing: newest, cut_at_us: None });
        }
        if since_us == 0 || !self.past.has_archive().await? {
            return Ok(FoundChanges { listing: newest, cut_at_us: Some(floor_us) });
        }
        // Of the changes up to that time, the cluster has only some.
        newest.changes.retain(|change| change.commit_ts_us > floor_us);
        let limit = self.args.limit as usize - newest.changes.len();
        let floor_lsn = self.past.lsn_at(floor_us).await?;
        let mut all = self.changes_in_log(floor_lsn, limit).await?;
        all.listing.changes.append(&mut newest.changes);
        Ok(all)
    }
}

fn line(out: &mut impl Write, format: OutputFormat, notation: Notation, c: &KeyChange) -> anyhow::Result<()> {
    let time = (c.commit_ts_us != 0).then(|| time::utc(c.commit_ts_us));
    let change = if c.value.is_some() { "put" } else { "delete" };
    let value = c.value.as_deref();
    match format {
        OutputFormat::Json => {
            let value_bytes = value.map(|_| c.value_bytes);
            let key = notation.json(&c.key);
            let value = value.map(|v| notation.json(v));
            json_line(out, &Line { lsn: c.lsn, commit_time: time, change, key, value, value_bytes })?;
        }
        OutputFormat::Table => {
            let time = time.unwrap_or_else(|| "earlier".to_owned());
            write!(out, "{}\t{time}\t{change}\t{}", c.lsn, notation.column(&c.key))?;
            if c.more_keys > 0 {
                write!(out, " … {}\t{} keys", notation.column(&c.last_key), c.more_keys + 1)?;
            }
            if let Some(value) = value {
                let rest = if c.value_bytes > value.len() as u64 { "…" } else { "" };
                write!(out, "\t{}{rest}", notation.column(value))?;
            }
            writeln!(out)?;
        }
    }
    Ok(())
}
