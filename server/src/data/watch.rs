//! `mainstay watch`: print committed changes as they happen. Output is flushed after each change,
//! so that a reader sees it at once.

use std::io::Write;

use clap::Args;
use mainstay_client::{Change, Operation};
use mainstay_engine::Lsn;
use mainstay_node::codes::Exit;
use mainstay_node::service::watch::beyond_log;
use mainstay_status::format::json::json_line;
use mainstay_status::format::text::{JsonBytes, escaped};
use mainstay_status::format::time;
use serde::Serialize;

use super::keys::PrefixArgs;
use crate::output::{self, OutputFormat};
use crate::{GlobalArgs, connect};

/// Follow committed changes
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay watch                        # all changes from now on, until Ctrl-C
  mainstay watch user/ -o json
  mainstay watch --from 1000 --to 1100  # past changes")]
pub struct WatchArgs {
    /// First LSN; by default the next change
    #[arg(long, value_name = "LSN")]
    from: Option<u64>,
    /// Stop after this LSN
    #[arg(long, value_name = "LSN")]
    to: Option<u64>,
    /// The keys.
    #[command(flatten)]
    prefix: PrefixArgs,
}

#[derive(Serialize)]
struct Line<'a> {
    lsn: u64,
    epoch: u64,
    commit_ts_us: u64,
    commit_time: &'a str,
    #[serde(flatten)]
    operation: OperationOutput<'a>,
}

#[derive(Serialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum OperationOutput<'a> {
    Put {
        key: JsonBytes<'a>,
        value: JsonBytes<'a>,
        #[serde(skip_serializing_if = "Option::is_none")]
        ttl_ms: Option<u64>,
    },
    Delete {
        key: JsonBytes<'a>,
    },
    DeleteRange {
        start: JsonBytes<'a>,
        end: JsonBytes<'a>,
    },
}

pub(crate) async fn run(global: &GlobalArgs, args: WatchArgs) -> anyhow::Result<Exit> {
    let prefix = args.prefix.text()?;
    let client = connect::client(global)?;
    let mut changes = client.watch(args.from.unwrap_or(0), prefix, args.to.unwrap_or(0)).await?;
    if let Some(from) = args.from
        && let Some(warning) = client.lsn_at(0).await.ok().and_then(|last| beyond_log(Lsn(from), Lsn(last)))
    {
        output::eprint(format!("warning: {warning}"));
    }
    while let Some(change) = changes.next().await? {
        show(global.output, &change)?;
    }
    Ok(Exit::Ok)
}

fn shown(operation: &Operation) -> OperationOutput<'_> {
    match operation {
        Operation::Put { key, value, ttl_ms } => OperationOutput::Put {
            key: JsonBytes(key),
            value: JsonBytes(value),
            ttl_ms: (*ttl_ms != 0).then_some(*ttl_ms),
        },
        Operation::Delete { key } => OperationOutput::Delete { key: JsonBytes(key) },
        Operation::DeleteRange { start, end } => {
            OperationOutput::DeleteRange { start: JsonBytes(start), end: JsonBytes(end) }
        }
    }
}

fn show(format: OutputFormat, change: &Change) -> anyhow::Result<()> {
    let mut out = output::stdout();
    let commit_time = time::utc(change.commit_ts_us);
    for operation in change.operations.iter().map(shown) {
        if format == OutputFormat::Json {
            let lsn = change.lsn;
            let epoch = change.epoch;
            let commit_ts_us = change.commit_ts_us;
            json_line(&mut out, &Line { lsn, epoch, commit_ts_us, commit_time: &commit_time, operation })?;
            continue;
        }
        write!(out, "{}\t{commit_time}\t", change.lsn)?;
        match operation {
            OperationOutput::Put { key, value, .. } => writeln!(out, "put\t{}\t{}", escaped(key.0), escaped(value.0))?,
            OperationOutput::Delete { key } => writeln!(out, "delete\t{}", escaped(key.0))?,
            OperationOutput::DeleteRange { start, end } => {
                writeln!(out, "delete-range\t{}\t{}", escaped(start.0), escaped(end.0))?;
            }
        }
    }
    out.flush()?;
    Ok(())
}
