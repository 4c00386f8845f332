//! `mainstay history`: print the changes of a key or of several keys.

use std::io::Write;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use mainstay_client::{History, KeyChange};
use mainstay_node::codes::Exit;
use mainstay_status::format::json::json_line;
use mainstay_status::format::time;
use serde::Serialize;

use super::keys::{KeySelection, KeysArgs};
use crate::notation::{JsonValue, Notation};
use crate::output::{self, OutputFormat};
use crate::{GlobalArgs, connect};

/// Show when and how keys were changed
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lsn=$(mainstay put config/limits 10 | cut -d' ' -f2)
  mainstay history config/limits
  mainstay history --prefix config/ --since \"5 minutes ago\"
  mainstay get config/limits --at $lsn  # a whole old value, by the LSN of its change

With --prefix, the deletes of one write are one line, with their number; -o json lists each key.
The cluster keeps old values for a while, 10 minutes by default (storage.history_window_s).")]
pub struct HistoryArgs {
    /// The keys.
    #[command(flatten)]
    keys: KeysArgs,
    /// Show only changes since this time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time::parse_since)]
    since: Option<u64>,
    /// Maximum number of changes; the newest ones are shown
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    /// The notation.
    #[command(flatten)]
    notation: Notation,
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
    let (start, end) = keys.range(args.notation)?;
    let since = args.since.unwrap_or(0);
    let client = connect::client(global)?;
    let groups_deletes = global.output == OutputFormat::Table && matches!(keys, KeySelection::Prefix(_));
    let mut changes = History::range(start, end).limit(args.limit);
    // Any start leaves out the changes that are so old that their time is forgotten.
    if since > 0 {
        changes = changes.since(UNIX_EPOCH + Duration::from_micros(since));
    }
    if groups_deletes {
        changes = changes.group_deletes();
    }
    let found = client.history_with(changes).await?;
    let mut out = output::stdout();
    // The newest change comes last, as in `mainstay watch`.
    for change in found.changes.iter().rev() {
        line(&mut out, global.output, args.notation, change)?;
    }
    out.flush()?;
    if found.more {
        output::eprint(format!("older changes were left out; --limit shows more than {}", args.limit));
    } else if found.complete_since_us > since {
        let from = time::utc(found.complete_since_us);
        output::eprint(format!("changes before {from} may be missing: the cluster no longer keeps them"));
    }
    if found.changes.is_empty() {
        connect::warn_if_future(since);
        output::eprint("no changes found");
        keys.advice().into_iter().for_each(output::eprint);
        return Ok(Exit::NotFound);
    }
    Ok(Exit::Ok)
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
