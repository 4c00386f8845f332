//! `mainstay get`: print the value of a key. The default output is exactly the stored bytes. A
//! missing key is exit code 5, never an empty answer.

use std::io::Write;
use std::time::Duration;

use clap::Args;
use mainstay_node::codes::Exit;
use mainstay_status::format::escape;
use mainstay_status::format::json::json_line;
use mainstay_status::format::time::{self, Moment};
use serde::Serialize;

use crate::failure::NotFoundError;
use crate::notation::{JsonValue, Notation};
use crate::output::{self, OutputFormat};
use crate::{GlobalArgs, connect};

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
  mainstay get greeting --max-lag 5s  # from any node that is at most 5 seconds behind")]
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
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
}

pub(crate) async fn run(global: &GlobalArgs, args: GetArgs) -> anyhow::Result<Exit> {
    let notation = args.notation;
    let client = connect::client(global)?;
    if args.settled {
        client.settle_next_read();
    }
    let key = notation.key(&args.key)?;
    let found = client.get_with(key, connect::read_options(&client, args.read).await?).await?;
    let Some(entry) = found else {
        return Err(NotFoundError(format!("{:?}", args.key)).into());
    };
    let mut out = output::stdout();
    match global.output {
        OutputFormat::Json => {
            let expires = (entry.expiry_us != 0).then(|| time::utc(entry.expiry_us));
            let key = notation.json(&entry.key);
            let value = notation.json(&entry.value);
            let found = GetOutput { key, value, version: entry.version, expires };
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
