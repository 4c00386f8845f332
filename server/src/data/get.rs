//! `mainstay get`: print the value of a key. The default output is exactly the stored bytes. A
//! missing key is exit code 5, never an empty answer.

use std::io::Write;
use std::time::Duration;

use clap::Args;
use mainstay_client::Entry;
use mainstay_engine::KeyRange;
use mainstay_node::codes::Exit;
use mainstay_status::format::escape;
use mainstay_status::format::json::json_line;
use mainstay_status::format::time::{self, Moment};
use serde::Serialize;

use super::past::{Past, PastArgs, PastKeys};
use crate::failure::NotFoundError;
use crate::notation::{JsonValue, Notation};
use crate::output::{self, OutputFormat};
use crate::{GlobalArgs, terminate};

/// Read a key; exits with code 5 if it does not exist
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay get greeting
  mainstay get photo > photo.jpg      # writes exactly the stored bytes
  mainstay get greeting -o json       # with the version; base64 if the value is not UTF-8
  mainstay get --hex 00ff01           # a binary key; the value is printed as hexadecimal, too
  lsn=$(mainstay put greeting hi | cut -d' ' -f2)
  mainstay get greeting --at $lsn     # the value at that LSN, whatever was written later
  mainstay get greeting --at \"5 minutes ago\"
  mainstay get greeting --stale       # from any node; may be slightly out of date
  mainstay get greeting --max-lag 5s  # from any node that is at most 5 seconds behind

For a moment beyond the history window, the command reads the cluster's repository, so this shell needs its credentials.")]
pub struct GetArgs {
    /// The key
    key: String,
    /// Wait until earlier writes with an unknown outcome (exit code 7) are decided
    #[arg(long, conflicts_with_all = ["at", "stale", "max_lag"])]
    settled: bool,
    /// Read options.
    #[command(flatten)]
    read: ReadArgs,
    /// The notation.
    #[command(flatten)]
    notation: Notation,
    /// The repository.
    #[command(flatten)]
    past: PastArgs,
}

/// Read options.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct ReadArgs {
    /// Read the data as of this LSN or time, such as "5 minutes ago"
    #[arg(long, value_name = "LSN|TIME", allow_hyphen_values = true, value_parser = time::parse_position)]
    pub(crate) at: Option<Moment>,
    /// Read from any node, even if its data is out of date
    #[arg(long)]
    pub(crate) stale: bool,
    /// Read from any node that lags by at most this, such as 5s
    #[arg(long, value_name = "DURATION", value_parser = time::parse_duration, conflicts_with = "stale")]
    pub(crate) max_lag: Option<Duration>,
}

#[derive(Serialize)]
struct GetOutput<'a> {
    key: JsonValue<'a>,
    value: JsonValue<'a>,
    /// The archive does not show the version of a value.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
}

pub(crate) async fn run(global: &GlobalArgs, args: GetArgs) -> anyhow::Result<Exit> {
    let notation = args.notation;
    let key = notation.key(&args.key)?;
    let past = Past::new(global, &args.past, &key)?;
    if args.settled {
        past.client.settle_next_read();
    }
    let found = match args.read.at {
        Some(_) => terminate::cleanly(Box::pin(get_at(&past, key, args.read))).await?,
        None => past.client.get_with(key, past.read_options(args.read).await?).await?,
    };
    let Some(entry) = found else {
        return Err(NotFoundError(format!("{:?}", args.key)).into());
    };
    let mut out = output::stdout();
    match global.output {
        OutputFormat::Json => {
            let expires = (entry.expiry_us != 0).then(|| time::utc(entry.expiry_us));
            let key = notation.json(&entry.key);
            let value = notation.json(&entry.value);
            let found = GetOutput { key, value, version: (entry.version != 0).then_some(entry.version), expires };
            json_line(&mut out, &found)?;
        }
        OutputFormat::Table => match notation.encode(&entry.value) {
            Some(text) => writeln!(out, "{text}")?,
            None if output::stdout_is_terminal() => {
                let text = escape::lines(&String::from_utf8_lossy(&entry.value));
                writeln!(out, "{}", text.strip_suffix('\n').unwrap_or(&text))?;
            }
            None => out.write_all(&entry.value)?,
        },
    }
    out.flush()?;
    Ok(Exit::Ok)
}

/// Reads a key at a moment of any age.
async fn get_at(past: &Past<'_>, key: Vec<u8>, args: ReadArgs) -> anyhow::Result<Option<Entry>> {
    let options = past.read_options(args).await?;
    let mut keys = PastKeys::new(past, &key, options.at_lsn);
    let mut entries = keys.read(options, &KeyRange::only(&key)).await?;
    let found = entries.next().await?;
    Ok(found.map(|(entry, _)| entry))
}
