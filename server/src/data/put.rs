//! `mainstay put`: write a key, optionally under a condition. `delete` shares the condition flags
//! and the output of a write.

use std::time::Duration;

use clap::{Args, ValueEnum};
use mainstay_client::{Ack, Condition, Write, Written};
use mainstay_node::codes::Exit;
use mainstay_status::format::time;
use serde::Serialize;

use crate::notation::Notation;
use crate::{GlobalArgs, connect, output};

/// Write a key
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay put greeting hello
  mainstay put session/42 token --ttl 30m
  mainstay put lock/job me --if-absent
  lsn=$(mainstay put config/a old | cut -d' ' -f2)
  mainstay put config/a new --if-version $lsn  # only if the key has not changed since
  mainstay put photo - < photo.jpg
  mainstay put --hex 00ff01 cafe               # a binary key and value
  mainstay put order/7 paid --ack archived")]
pub struct PutArgs {
    /// The key
    key: String,
    /// The value; - reads it from stdin, byte for byte
    #[arg(allow_hyphen_values = true)]
    value: String,
    /// Let the key expire after this time, such as 10s or 2h
    #[arg(long, value_name = "DURATION", value_parser = time::parse_duration)]
    ttl: Option<Duration>,
    /// Conditions for the write.
    #[command(flatten)]
    conditions: ConditionArgs,
    /// When the write is acknowledged
    #[arg(long, value_enum, default_value_t = AckLevel::Committed)]
    ack: AckLevel,
    /// The notation.
    #[command(flatten)]
    notation: Notation,
}

/// Conditions on the key that is written.
#[derive(Clone, Debug, Default, Args)]
#[group(multiple = false)]
pub(crate) struct ConditionArgs {
    /// Write only if the key does not exist
    #[arg(long)]
    if_absent: bool,
    /// Write only if the key exists and has this version, as shown by `get -o json`
    #[arg(long, value_name = "LSN")]
    if_version: Option<u64>,
    /// Write only if the key has this value
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    if_value: Option<String>,
}

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum AckLevel {
    /// Committed, as the cluster's mode defines it
    Committed,
    /// On the primary's disk only; a failover can lose it
    Local,
    /// Committed, and on enough replicas that no failover loses it, also in mode async
    Replicated,
    /// Committed, and stored in the repository
    Archived,
}

impl ConditionArgs {
    pub(crate) fn condition(&self, key: &[u8], notation: Notation) -> anyhow::Result<Option<Condition>> {
        let key = key.to_vec();
        if self.if_absent {
            return Ok(Some(Condition::absent(key)));
        }
        if let Some(lsn) = self.if_version {
            return Ok(Some(Condition::version(key, lsn)));
        }
        let value = self.if_value.as_ref().map(|v| notation.decode(v)).transpose()?;
        Ok(value.map(|v| Condition::value(key, v)))
    }
}

impl AckLevel {
    /// Makes a write wait for this level.
    pub(crate) fn apply(self, write: Write) -> Write {
        match self {
            AckLevel::Committed => write,
            AckLevel::Local => write.ack(Ack::Local),
            AckLevel::Replicated => write.replicated(),
            AckLevel::Archived => write.ack(Ack::Archived),
        }
    }
}

#[derive(Serialize)]
struct PutReport<'a> {
    lsn: u64,
    epoch: u64,
    level: &'a str,
    degraded: bool,
    commit_ts_us: u64,
    commit_time: String,
}

/// Prints the outcome of a write. A degraded cluster results in [`Exit::Warnings`].
pub(crate) fn show(global: &GlobalArgs, w: &Written) -> anyhow::Result<Exit> {
    let commit_time = time::utc(w.commit_ts_us);
    let outcome = PutReport {
        lsn: w.lsn,
        epoch: w.epoch,
        level: &w.level,
        degraded: w.degraded,
        commit_ts_us: w.commit_ts_us,
        commit_time,
    };
    output::print(global.output, &outcome, || {
        let degraded = if w.degraded { ", degraded" } else { "" };
        format!("lsn {} epoch {} {}{degraded} at {}", w.lsn, w.epoch, w.level, outcome.commit_time)
    })?;
    Ok(if w.degraded { Exit::Warnings } else { Exit::Ok })
}

pub(crate) async fn run(global: &GlobalArgs, args: PutArgs) -> anyhow::Result<Exit> {
    let key = args.notation.key(&args.key)?;
    let value = connect::value(&args.value, args.notation)?;
    let condition = args.conditions.condition(&key, args.notation)?;
    let mut write = match args.ttl {
        Some(ttl) => Write::new().put_ttl(key, value, ttl),
        None => Write::new().put(key, value),
    };
    if let Some(condition) = condition {
        write = write.condition(condition);
    }
    let written = connect::client(global)?.write(args.ack.apply(write)).await?;
    show(global, &written)
}
