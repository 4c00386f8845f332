//! `mainstay scan`: list keys and values in key order. Prints tab-separated lines with escapes, or
//! JSON Lines.

use std::io::Write;

use clap::Args;
use mainstay_client::Entry;
use mainstay_engine::KeyRange;
use mainstay_node::codes::Exit;
use mainstay_status::format::json::json_line;
use mainstay_status::format::size;
use mainstay_status::format::text::shell_word;
use serde::Serialize;

use super::get::ReadArgs;
use super::keys::{KeySelection, PrefixArgs};
use super::ranges::scan_of;
use crate::notation::{JsonValue, Notation};
use crate::output::{self, OutputFormat};
use crate::{GlobalArgs, connect};

/// Maximum length of the part of a value that a terminal shows, in bytes.
const SHOWN_BYTES_MAX: usize = 256;

/// List keys and values in key order
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay scan                           # all keys
  mainstay scan user/ --limit 10
  mainstay scan --start user/100 --end user/200 --keys-only
  mainstay scan log/ --reverse --limit 1  # the last key
  mainstay scan user/ -o json | jq .key
  mainstay scan --hex 00ff                # keys that start with these bytes

A terminal shows the first 256 bytes of each value. A pipe, a file and JSON get all of it.")]
pub struct ScanArgs {
    /// The keys.
    #[command(flatten)]
    prefix: PrefixArgs,
    /// First key
    #[arg(long, value_name = "KEY", conflicts_with_all = ["argument", "prefix"])]
    start: Option<String>,
    /// Stop before this key
    #[arg(long, value_name = "KEY", conflicts_with_all = ["argument", "prefix"])]
    end: Option<String>,
    /// Maximum number of entries
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// List in reverse order
    #[arg(long)]
    reverse: bool,
    /// Omit the values
    #[arg(long)]
    keys_only: bool,
    /// Read options.
    #[command(flatten)]
    read: ReadArgs,
    /// The notation.
    #[command(flatten)]
    notation: Notation,
}

#[derive(Serialize)]
struct Line<'a> {
    key: JsonValue<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<JsonValue<'a>>,
    version: u64,
}

pub(crate) async fn run(global: &GlobalArgs, args: ScanArgs) -> anyhow::Result<Exit> {
    let notation = args.notation;
    let bound = |text: &Option<String>| notation.decode(text.as_deref().unwrap_or_default());
    let range = match args.prefix.text()? {
        "" => KeyRange::decode(bound(&args.start)?, bound(&args.end)?),
        prefix => KeySelection::Prefix(prefix).range(notation)?,
    };
    let client = connect::client(global)?;
    let options = connect::read_options(&client, args.read, async |time_us| Ok(client.lsn_at(time_us).await?)).await?;
    let mut scan = scan_of(&range).read(options);
    if let Some(limit) = args.limit {
        scan = scan.limit(limit);
    }
    if args.reverse {
        scan = scan.reverse();
    }
    if args.keys_only {
        scan = scan.keys_only();
    }
    let mut entries = client.scan(scan).await?;
    let mut out = output::stdout();
    let mut is_empty = true;
    let shown_max = if output::stdout_is_terminal() { SHOWN_BYTES_MAX } else { usize::MAX };
    while let Some(entry) = entries.next().await? {
        is_empty = false;
        line(&mut out, global.output, notation, &entry, args.keys_only, shown_max)?;
    }
    out.flush()?;
    if is_empty && let Some((prefix, _)) = args.prefix.text()?.split_once('*') {
        let prefix = shell_word(prefix);
        output::eprint(format!("note: no key has this prefix, and * is no wildcard; try `mainstay scan {prefix}`"));
    }
    Ok(Exit::Ok)
}

fn line(
    out: &mut impl Write,
    format: OutputFormat,
    notation: Notation,
    e: &Entry,
    keys_only: bool,
    shown_max: usize,
) -> anyhow::Result<()> {
    match format {
        OutputFormat::Json => {
            let value = (!keys_only).then(|| notation.json(&e.value));
            json_line(out, &Line { key: notation.json(&e.key), value, version: e.version })?;
        }
        OutputFormat::Table if keys_only => writeln!(out, "{}", notation.column(&e.key))?,
        OutputFormat::Table if e.value.len() > shown_max => {
            // Half of a character would look like binary data.
            let is_boundary = |at: &usize| e.value[*at] & 0xc0 != 0x80;
            let start =
                notation.column(&e.value[..(shown_max - 3..=shown_max).rfind(is_boundary).unwrap_or(shown_max)]);
            writeln!(out, "{}\t{start}… ({} in all)", notation.column(&e.key), size::bytes(e.value.len() as u64))?;
        }
        OutputFormat::Table => writeln!(out, "{}\t{}", notation.column(&e.key), notation.column(&e.value))?,
    }
    Ok(())
}
