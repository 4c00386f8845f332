//! `mainstay cluster drop-history`: gives up the old versions of keys on all nodes, and reports the space that this frees.

use std::time::Duration;

use clap::Args;
use mainstay_node::codes::Exit;
use mainstay_proto::typed::Role;
use mainstay_proto::v1::{StatusResponse, StorageStatus};
use mainstay_status::format::{size, time};
use mainstay_status::{self as status, EndpointResponse};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::observe::status::ask;
use crate::{GlobalArgs, connect, output};

/// Time between two requests for the status of the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time to wait for nodes that are behind or in trouble, while no node frees or receives anything.
const HELD_WAIT: Duration = Duration::from_secs(15);

const QUESTION: &str = "Give up all deleted and overwritten values on every node? `undo`, `history`, and reads at \
    an earlier LSN can then reach them only in the repository. Current values and backups stay.";

/// Free the disk space of deleted and overwritten values now; `undo` then needs the repository
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay delete --prefix junk/
  mainstay cluster drop-history

Nodes keep old values for 10 minutes by default (storage.history_window_s), and then free their space by
themselves. This command is for a full disk. Current values, backups and the history of later writes stay.
Exit code 3 if a node has not finished.")]
pub struct DropHistoryArgs {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Maximum time to wait until the nodes have freed the space
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = time::parse_duration)]
    wait: Duration,
}

#[derive(Debug, Serialize)]
struct Report {
    /// The oldest LSN that stays readable.
    lsn: u64,
    nodes: Vec<NodeReport>,
}

#[derive(Debug, Serialize)]
struct NodeReport {
    addr: String,
    state: State,
    /// By how much the tables and the log have shrunk. The sizes are absent if the node did not report them.
    freed_bytes: Option<u64>,
    table_bytes: Option<u64>,
    log_bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Done,
    Working,
    /// The node has not applied the request yet, or has a problem such as a full disk.
    #[serde(rename = "working")]
    Held,
    Unreachable,
}

impl State {
    fn of(status: Option<&StatusResponse>, lsn: u64) -> Self {
        match status {
            None => Self::Unreachable,
            Some(s) if s.dropped_history_lsn >= Some(lsn) => Self::Done,
            Some(s) if s.applied_lsn < lsn || !s.trouble.is_empty() => Self::Held,
            Some(_) => Self::Working,
        }
    }

    const fn text(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Working => "not finished; it continues by itself",
            Self::Held => "not finished; `mainstay status` says why",
            Self::Unreachable => "no answer; it drops its history when it has caught up",
        }
    }
}

fn report(lsn: u64, before: &[EndpointResponse], now: &[EndpointResponse]) -> Report {
    let bytes = |storage: &StorageStatus| storage.table_bytes + storage.log_bytes;
    let node = |(addr, answer): &EndpointResponse| {
        let had = before.iter().find(|(a, _)| a == addr).and_then(|(_, answer)| answer.as_ref().ok()?.storage.as_ref());
        let has = answer.as_ref().ok().and_then(|status| status.storage.as_ref());
        NodeReport {
            addr: addr.clone(),
            state: State::of(answer.as_ref().ok(), lsn),
            freed_bytes: had.zip(has).map(|(had, has)| bytes(had).saturating_sub(bytes(has))),
            table_bytes: has.map(|s| s.table_bytes),
            log_bytes: has.map(|s| s.log_bytes),
        }
    };
    let has_data =
        |(_, answer): &&EndpointResponse| !answer.as_ref().is_ok_and(|status| status.role() == Role::Witness);
    Report { lsn, nodes: now.iter().filter(has_data).map(node).collect() }
}

fn text(report: &Report) -> String {
    let bytes = |n: Option<u64>| n.map_or_else(|| "?".to_owned(), size::bytes);
    let row = |n: &NodeReport| {
        vec![n.addr.clone(), bytes(n.freed_bytes), bytes(n.table_bytes), bytes(n.log_bytes), n.state.text().to_owned()]
    };
    let table = output::table(&["addr", "freed", "tables", "log", "state"], report.nodes.iter().map(row));
    format!("gave up the history before LSN {}\n\n{table}", report.lsn)
}

pub(super) async fn run(global: &GlobalArgs, DropHistoryArgs { yes, wait }: DropHistoryArgs) -> anyhow::Result<Exit> {
    if !output::confirm(QUESTION, yes)? {
        output::eprint("nothing was changed");
        return Ok(Exit::Failed);
    }
    let client = connect::client(global)?;
    let before = ask(global).await?;
    let lsn = client.drop_history().await?;
    let began = Instant::now();
    let mut most_done = 0;
    let mut progressed_at = Instant::now();
    let report = loop {
        let now = status::ask(&client).await;
        let report = report(lsn, &before, &now);
        let applied = now.iter().filter_map(|(_, answer)| Some(answer.as_ref().ok()?.applied_lsn.min(lsn)));
        let done = report.nodes.iter().filter_map(|n| n.freed_bytes).chain(applied).fold(0, u64::saturating_add);
        if done > most_done {
            most_done = done;
            progressed_at = Instant::now();
        }
        let is_awaited =
            |n: &NodeReport| n.state == State::Working || n.state == State::Held && progressed_at.elapsed() < HELD_WAIT;
        if !report.nodes.iter().any(is_awaited) || began.elapsed() >= wait {
            break report;
        }
        sleep(POLL_INTERVAL).await;
    };
    output::print(global.output, &report, || text(&report))?;
    Ok(if report.nodes.iter().all(|n| n.state == State::Done) { Exit::Ok } else { Exit::Warnings })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_says_so_counts_as_done() {
        let node = |addr: &str, dropped_history_lsn, table_bytes| {
            let storage = Some(StorageStatus { table_bytes, ..StorageStatus::default() });
            (
                addr.to_owned(),
                Ok(StatusResponse { dropped_history_lsn, storage, applied_lsn: 7, ..StatusResponse::default() }),
            )
        };
        let witness = ("w".to_owned(), Ok(StatusResponse { role: "witness".to_owned(), ..StatusResponse::default() }));
        let down = ("d".to_owned(), Err("refused".to_owned()));
        let before = [node("a", Some(0), 90), node("c", None, 90), node("d", Some(0), 90)];
        let now = [node("a", Some(7), 10), node("b", Some(6), 90), node("c", None, 95), down, witness];
        let found: Vec<_> = report(7, &before, &now).nodes.iter().map(|n| (n.state, n.freed_bytes)).collect();
        let expected =
            [(State::Done, Some(80)), (State::Working, None), (State::Working, Some(0)), (State::Unreachable, None)];
        assert_eq!(found, expected);
        let behind = StatusResponse { applied_lsn: 6, ..StatusResponse::default() };
        let full =
            StatusResponse { applied_lsn: 7, trouble: "the disk is full".to_owned(), ..StatusResponse::default() };
        assert_eq!([behind, full].map(|status| State::of(Some(&status), 7)), [State::Held; 2]);
    }
}
