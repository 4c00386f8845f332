//! `mainstay cluster lost-writes`: writes that nodes had and the cluster continued without.

use std::path::Path;

use clap::Args;
use mainstay_client::{Client, LostChanges, LostWrites, Metadata, StatusResponse};
use mainstay_node::codes::Exit;
use mainstay_proto::typed::Role;
use mainstay_proto::v1::WatchEvent;
use mainstay_proto::v1::operation::Op;
use mainstay_status::EndpointResponse;
use mainstay_status::format::plural::counted;
use mainstay_status::format::time;
use mainstay_status::recovery::{self, RecoverySummary};
use serde::Serialize;

use crate::data::export::Line;
use crate::data::import::LostWrite;
use crate::failure::{Hint, usage};
use crate::incomplete_output::RecordOutput;
use crate::observe::status::ask;
use crate::{GlobalArgs, connect, output};

/// Maximum number of files in one export. They are read at the same time.
const EXPORT_MAX: usize = 1000;

/// List or export writes that a failover lost
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay cluster lost-writes                        # on all nodes
  mainstay cluster lost-writes --export > lost.jsonl  # their keys and values
  mainstay import lost.jsonl                          # write them again

COMMITTED says what clients were told about these writes:
  never      the outcome was unknown; the client may have repeated the write since
  possibly   in mode async, or after `promote --accept-loss`: the write may have been acknowledged

The import applies a write only if none of its keys has changed since, and lists the others.

Exit code 3 if a node does not answer or follows no primary, or if a file is damaged: there may be more lost writes.")]
pub struct LostWritesArgs {
    /// Only these files, by name or path [default: all]
    #[arg(value_name = "FILE")]
    files: Vec<String>,
    /// Print the writes as JSON Lines, in the format that `mainstay import` reads
    #[arg(long)]
    pub(super) export: bool,
}

#[derive(Serialize)]
struct Report {
    lost: Vec<LostWritesFile>,
    unknown: Vec<UnreachableNode>,
    /// The cluster's recoveries, which may have lost writes that no node has.
    recoveries: Vec<RecoverySummary>,
}

#[derive(Serialize)]
struct UnreachableNode {
    addr: String,
    why: String,
}

#[derive(Serialize)]
struct LostWritesFile {
    node: u64,
    #[serde(skip)]
    addr: String,
    #[serde(skip)]
    cluster: String,
    /// Time of the last write.
    time: String,
    first_lsn: Option<u64>,
    last_lsn: Option<u64>,
    writes: Option<u64>,
    committed: &'static str,
    path: String,
    damage: Option<String>,
}

impl LostWritesFile {
    fn new(node: &StatusResponse, addr: &str, l: LostWrites) -> Self {
        let known = |n| (!l.whole_data).then_some(n);
        Self {
            node: node.node_id,
            cluster: node.cluster_id.clone(),
            addr: addr.to_owned(),
            time: time::utc(l.commit_ts_us),
            first_lsn: known(l.first_lsn),
            last_lsn: known(l.last_lsn),
            writes: known(l.writes),
            committed: if l.committed { "possibly" } else { "never" },
            path: l.path,
            damage: Some(l.damage).filter(|d| !d.is_empty()),
        }
    }

    fn name(&self) -> &str {
        name(&self.path)
    }

    /// Whether the file is a whole old data directory, which cannot be exported.
    const fn is_whole_data(&self) -> bool {
        self.writes.is_none()
    }
}

fn name(path: &str) -> &str {
    Path::new(path).file_name().and_then(|n| n.to_str()).unwrap_or(path)
}

pub(crate) async fn run(global: &GlobalArgs, args: LostWritesArgs) -> anyhow::Result<Exit> {
    let client = connect::client(global)?;
    let mut report = gather(global, &client).await?;
    if !args.files.is_empty() {
        report.lost.retain(|l| args.files.iter().any(|f| name(f) == l.name()));
        if let Some(missing) = args.files.iter().find(|f| !report.lost.iter().any(|l| l.name() == name(f))) {
            let next = "`mainstay cluster lost-writes` lists the files".to_owned();
            let what = format!("none of the nodes that answered has {missing}");
            return Err(Hint { what, next, exit: Exit::NotFound }.into());
        }
    }
    let is_whole = if args.export {
        export(&client, &report).await?
    } else {
        output::print(global.output, &report, || text(&report))?;
        report.lost.iter().all(|l| l.damage.is_none())
    };
    Ok(if is_whole && report.unknown.is_empty() { Exit::Ok } else { Exit::Warnings })
}

/// A start for the events of a diagnosis that is later than all of them.
const WITHOUT_EVENTS: u64 = u64::MAX;

async fn gather(global: &GlobalArgs, client: &Client) -> anyhow::Result<Report> {
    let mut report = Report { lost: Vec::new(), unknown: Vec::new(), recoveries: Vec::new() };
    let mut diagnoses = Vec::new();
    let answers = ask(global).await?;
    report.unknown.extend(not_compared(&answers));
    for (addr, status) in answers {
        let found = match &status {
            Ok(s) if s.role() == Role::Witness => continue,
            Ok(s) => {
                // The first release does not know this call, and has no recoveries.
                diagnoses.extend(client.diagnose(&addr, WITHOUT_EVENTS).await.ok());
                client.lost_writes(&addr).await.map(|files| (s, files)).map_err(|e| e.to_string())
            }
            Err(e) => Err(e.clone()),
        };
        match found {
            Ok((node, files)) => report.lost.extend(files.into_iter().map(|l| LostWritesFile::new(node, &addr, l))),
            Err(why) => report.unknown.push(UnreachableNode { addr, why }),
        }
    }
    report.recoveries = recovery::collect(Vec::new(), &diagnoses);
    report.lost.sort_by(|a, b| (a.node, &a.time).cmp(&(b.node, &b.time)));
    Ok(report)
}

/// Returns the replicas that do not follow the primary. A node finds its lost writes only when it compares its log with that one's.
fn not_compared(answers: &[EndpointResponse]) -> Vec<UnreachableNode> {
    let primary = mainstay_status::primary(answers).map(|(_, status)| status);
    let follows = |node: &StatusResponse| {
        let cluster = primary.unwrap_or(node);
        let is_member = cluster.members.iter().any(|member| member.node_id == node.node_id);
        is_member && node.has_live_primary && node.timeline == cluster.timeline
    };
    let unknown = |(addr, status): &EndpointResponse| {
        let node = status
            .as_ref()
            .ok()
            .filter(|node| matches!(node.role(), Role::Replica | Role::Candidate) && !follows(node))?;
        let why = format!(
            "node {} finds them only when it follows the primary; if it was removed, start it with --rejoin",
            node.node_id
        );
        Some(UnreachableNode { addr: addr.clone(), why })
    };
    answers.iter().filter_map(unknown).collect()
}

fn text(r: &Report) -> String {
    let mut out = Vec::new();
    if r.lost.is_empty() {
        let none = match (r.recoveries.is_empty(), r.unknown.is_empty()) {
            (true, true) => "no lost writes",
            (true, false) => "no lost writes on the nodes that answer",
            (false, _) => {
                "the nodes that answer have nothing to export, but a recovery can lose writes that none of them has"
            }
        };
        out.push(none.to_owned());
    } else {
        let row = |l: &LostWritesFile| {
            let lsns = l.first_lsn.zip(l.last_lsn).map_or_else(|| "?".to_owned(), |(a, b)| format!("{a} to {b}"));
            let writes = l.writes.map_or_else(|| "?".to_owned(), |n| n.to_string());
            vec![l.node.to_string(), l.time.clone(), lsns, writes, l.committed.to_owned(), l.path.clone()]
        };
        out.push(output::table(&["node", "time", "lsn", "writes", "committed", "file"], r.lost.iter().map(row)));
    }
    out.extend(r.recoveries.iter().map(|r| format!("{}: {}", time::utc_seconds(r.record.began_us), r.text)));
    out.extend(notes(r));
    out.join("\n\n")
}

/// Returns notes on damaged files, whole data directories and unreachable nodes.
fn notes(r: &Report) -> Vec<String> {
    let damaged =
        r.lost.iter().filter_map(|l| Some(format!("node {}: {} is damaged: {}", l.node, l.path, l.damage.as_ref()?)));
    let whole = r.lost.iter().filter(|l| l.is_whole_data()).map(|l| {
        format!(
            "node {}: {} contains all old data of the node, because the lost writes could not be separated; to read it, \
             run `mainstay server --data` with this directory and other ports on that machine, then `mainstay export --stale`",
            l.node, l.path
        )
    });
    let unknown = r.unknown.iter().map(|u| format!("{} may have lost writes: {}", u.addr, u.why));
    damaged.chain(whole).chain(unknown).collect()
}

/// A file of lost writes that is being exported.
struct Source<'a> {
    lost: &'a LostWritesFile,
    changes: LostChanges,
    next: Option<WatchEvent>,
}

impl Source<'_> {
    /// Reads the next change. Returns false if the file cannot be read to its end.
    async fn advance(&mut self) -> bool {
        let lacks_lease = |op: &Op| matches!(op, Op::Put(put) if !put.rewrite);
        let why = match self.changes.next().await {
            Ok(Some(write)) if operations(&write).any(lacks_lease) => {
                "the release of that node exports no leases; upgrade it".to_owned()
            }
            Ok(next) => {
                self.next = next;
                return true;
            }
            Err(error) => error.to_string(),
        };
        self.next = None;
        output::eprint(format!("node {}: {} ends early: {why}", self.lost.node, self.lost.path));
        false
    }

    fn position(&self) -> Option<LogPosition> {
        self.next.as_ref().map(|c| LogPosition { epoch: c.epoch, lsn: c.lsn })
    }
}

/// Orders lost writes as the log did.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LogPosition {
    epoch: u64,
    lsn: u64,
}

/// Prints all writes in log order. A write that several nodes lost is printed once. Returns false
/// if something could not be read.
async fn export(client: &Client, report: &Report) -> anyhow::Result<bool> {
    if report.lost.len() > EXPORT_MAX {
        return Err(usage(format!("there are {} files; choose at most {EXPORT_MAX} of them", report.lost.len())));
    }
    notes(report).iter().for_each(output::eprint);
    let mut is_whole = !report.lost.iter().any(LostWritesFile::is_whole_data);
    let mut sources = Vec::new();
    for lost in report.lost.iter().filter(|l| !l.is_whole_data()) {
        match client.read_lost_writes(&lost.addr, lost.name()).await {
            Ok(changes) => {
                let mut source = Source { lost, changes, next: None };
                is_whole &= source.advance().await;
                sources.push(source);
            }
            Err(e) => {
                output::eprint(format!("node {}: cannot read {}: {e}", lost.node, lost.path));
                is_whole = false;
            }
        }
    }
    let mut out = RecordOutput::open()?;
    let mut writes = 0u64;
    while let Some(first) = sources.iter().filter_map(Source::position).min() {
        let mut found = Vec::new();
        for source in sources.iter_mut().filter(|s| s.position() == Some(first)) {
            found.extend(source.next.take().map(|write| (write, source.lost)));
            is_whole &= source.advance().await;
        }
        // The file that begins first shows where the cluster has left that log.
        if let Some((write, file)) = found.into_iter().min_by_key(|(_, file)| file.first_lsn) {
            print_write(&mut out, &write, file)?;
            writes += 1;
        }
    }
    out.finish()?;
    output::eprint(format!("exported {}", counted(writes, "lost write")));
    Ok(is_whole)
}

fn operations(write: &WatchEvent) -> impl Iterator<Item = &Op> {
    write.operations.iter().filter_map(|operation| operation.op.as_ref())
}

fn print_write(out: &mut RecordOutput, write: &WatchEvent, file: &LostWritesFile) -> std::io::Result<()> {
    let lost = LostWrite {
        cluster: file.cluster.clone(),
        epoch: write.epoch,
        lsn: write.lsn,
        kept_lsn: file.first_lsn.unwrap_or(0).saturating_sub(1),
    };
    for operation in operations(write) {
        let line = match operation {
            Op::Put(put) => {
                let expiry_us = if put.ttl_ms == 0 { 0 } else { write.commit_ts_us.saturating_add(put.ttl_ms * 1000) };
                Line::put(
                    &put.key,
                    &put.value,
                    expiry_us,
                    &Metadata { lease: put.lease, fields: put.metadata.to_vec() },
                )
            }
            Op::Delete(delete) => Line::delete(&delete.key, None),
            Op::DeleteRange(range) => Line::delete(&range.start, Some(&range.end)),
            // The log has the result of an increment, as a put.
            Op::Increment(_) => continue,
        };
        out.print(&line.of_lost(&lost))?;
    }
    Ok(())
}
