//! `mainstay scrub` and `mainstay repair`: find damage on running nodes, and replace damaged tables
//! with good copies. The node verifies each copy before it uses it.

mod closed;

use std::path::{Path, PathBuf};

use clap::Args;
use futures::Stream;
use mainstay_client::{Client, DamagedTable, ListDamageResponse, StatusResponse};
use mainstay_node::codes::Exit;
use mainstay_proto::typed::{Part, ReplicaState, Role};
use mainstay_proto::v1::{ArchiveStatus, Member, PeerStatus};
use mainstay_status::format::plural::counted;
use mainstay_status::format::size;
use mainstay_status::format::text::{escaped, hex, shell_word};
use mainstay_tasks::spawn_blocking;
use serde::Serialize;

use super::backup::key::KeyArgs;
use super::failure::{Hint, usage};
use super::observe::status::ask;
use super::progress::Progress;
use super::{GlobalArgs, connect, output};

/// Check all tables and sealed log segments of running nodes for damage
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay scrub                                   # check the node at the default endpoint
  mainstay scrub --endpoints a:7400,b:7400,c:7400  # check three nodes in turn
  mainstay scrub --node b:7400 --rate 20MiB        # at most this much per second

Each node does the same by itself, once a day or as fast as storage.scrub_rate allows. A scrub reads through
the operating system's cache, so it can miss damage to data that is still cached.

Exit code 4 if a file is damaged: run `mainstay repair`. Exit code 1 if the scrub could not read every file:
there may be more damage.")]
pub struct ScrubArgs {
    /// Client address of the node to check; default: all endpoints
    #[arg(long, value_name = "HOST:PORT")]
    node: Option<String>,
    /// Maximum read rate per second: a number of MiB, or a size such as 1GiB; 0 means no limit
    #[arg(long, value_name = "MIB", default_value = "100", value_parser = mebibytes)]
    rate: u64,
}

/// Parses a number of MiB, or a size. Returns bytes.
fn mebibytes(text: &str) -> Result<u64, String> {
    text.parse::<u64>().map(|mib| mib.saturating_mul(1 << 20)).or_else(|_| size::parse_bytes(text))
}

/// Replace damaged tables with good copies
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay repair                                              # repair all tables known to be damaged
  mainstay repair --node b:7400 --dry-run                      # only list them
  mainstay repair --from /old-disk/tables/0123….table
  mainstay repair --data ./data --repository s3://bucket/prod  # repair a node that is stopped or does not start

A good copy is a file with the same hash, from a base backup in the repository or from --from. The node
checks it before it replaces the table, and keeps running.

Without a good copy, nothing is changed, and the exit code is 1. In a cluster, the node then fetches all data
from another node by itself. For a single node, run `mainstay restore --to-latest` with a new directory.

A node knows only about damage that it has encountered. `mainstay scrub` checks all files.
With --data, the command checks the tables, the manifest and the log itself. Only tables can be repaired.")]
pub struct RepairArgs {
    /// Client address of the node to repair; default: all endpoints
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "data")]
    node: Option<String>,
    /// ID of the table, as shown by `mainstay scrub`; default: all damaged tables
    #[arg(long, value_name = "ID", value_parser = parse_id)]
    table: Option<u128>,
    /// File with a good copy of the table
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// Repair the data directory of a stopped node
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// With --data: URL of the repository that has the copies
    #[arg(long, value_name = "URL", env = "MAINSTAY_REPOSITORY", hide_env_values = true)]
    repository: Option<String>,
    #[command(flatten)]
    key: KeyArgs,
    /// List the damaged tables; change nothing
    #[arg(long)]
    dry_run: bool,
}

fn parse_id(text: &str) -> Result<u128, String> {
    let id = if text.len() == 32 { u128::from_str_radix(text, 16).ok() } else { None };
    id.ok_or_else(|| "expected 32 hexadecimal digits, as shown by `mainstay scrub`".to_owned())
}

/// The result of a scrub or a repair.
#[derive(Serialize)]
pub(crate) struct DamageReport {
    /// Whether all damage is repaired and, after a scrub, every file was read.
    pub(crate) ok: bool,
    pub(crate) nodes: Vec<NodeDamage>,
    /// Endpoints that did not answer.
    pub(crate) silent: Vec<String>,
}

impl DamageReport {
    fn of(nodes: Vec<NodeDamage>, silent: Vec<String>) -> Self {
        Self { ok: nodes.iter().all(|n| !n.damaged() && n.is_complete()), nodes, silent }
    }
}

#[derive(Default, Serialize)]
pub(crate) struct NodeDamage {
    /// `None` for the data directory of a stopped node.
    pub(crate) node: Option<u64>,
    /// Client address of the node, or its data directory.
    pub(crate) addr: String,
    pub(crate) read: Option<ScrubCoverage>,
    pub(crate) tables: Vec<DamagedTableRow>,
    /// Damage to the log or the manifest, which cannot be repaired with a copy.
    pub(crate) other: Vec<String>,
    /// What the user can do about the remaining damage.
    pub(crate) next: Option<String>,
}

#[derive(Default, Serialize)]
pub(crate) struct ScrubCoverage {
    files: u64,
    /// Files that were deleted before the scrub reached them.
    files_gone: u64,
    bytes: u64,
    /// Files that could not be read. They may be intact.
    unread_files: u64,
    /// Errors of the first unreadable files.
    unread: Vec<String>,
    /// Why the scrub ended early.
    ended: Option<String>,
}

#[derive(Serialize)]
pub(crate) struct DamagedTableRow {
    pub(crate) id: String,
    pub(crate) file: String,
    pub(crate) what: String,
    pub(crate) level: Option<u32>,
    pub(crate) bytes: u64,
    pub(super) blake3: String,
    pub(crate) entries: u64,
    pub(crate) keys: Option<TableKeys>,
    pub(crate) min_lsn: u64,
    pub(crate) max_lsn: u64,
    /// Source of the good copy; `None` if the table is still damaged.
    pub(crate) repaired_from: Option<String>,
    /// Why the table was not repaired.
    pub(crate) error: Option<String>,
}

/// The lowest and the highest key of a table, as they are printed.
#[derive(Serialize)]
pub(crate) struct TableKeys {
    pub(crate) first: String,
    pub(crate) last: String,
}

/// Formats a key. Keys of internal keyspaces are marked.
pub(crate) fn key(with_space: &[u8]) -> String {
    match with_space.split_first() {
        Some((1, key)) => escaped(key),
        Some((space, key)) => format!("(keyspace {space}) {}", escaped(key)),
        None => String::new(),
    }
}

impl From<&DamagedTable> for DamagedTableRow {
    fn from(t: &DamagedTable) -> Self {
        let keys = TableKeys { first: key(&t.min_key), last: key(&t.max_key) };
        Self {
            id: hex(&t.id),
            file: t.path.clone(),
            what: t.what.clone(),
            level: t.level,
            bytes: t.bytes,
            blake3: hex(&t.blake3),
            entries: t.entries,
            keys: (t.entries > 0).then_some(keys),
            min_lsn: t.min_lsn,
            max_lsn: t.max_lsn,
            repaired_from: None,
            error: None,
        }
    }
}

impl NodeDamage {
    fn damaged(&self) -> bool {
        !self.other.is_empty() || self.tables.iter().any(|t| t.repaired_from.is_none())
    }

    /// Whether the scrub, if there was one, read every file.
    fn is_complete(&self) -> bool {
        self.read.as_ref().is_none_or(|r| r.unread_files == 0 && r.ended.is_none())
    }

    fn text(&self) -> String {
        let who = self.node.map_or_else(String::new, |n| format!("node {n} at "));
        let mut out = format!("{who}{}: ", self.addr);
        if let Some(ScrubCoverage { files, files_gone, bytes, unread_files, .. }) = &self.read {
            out += &format!("{} checked, {}; ", counted(files, "file"), size::bytes(*bytes));
            if *files_gone > 0 {
                out += &format!("deleted meanwhile: {files_gone}; ");
            }
            if *unread_files > 0 {
                out += &format!("could not be read: {unread_files}; ");
            }
        }
        out += &match (self.tables.len(), self.other.len()) {
            (0, 0) if self.node.is_none() => {
                "no damage in the tables, the manifest and the log; the other files were not checked".to_owned()
            }
            (0, 0) => "no damage known".to_owned(),
            (t, 0) => format!("damaged tables: {t}"),
            (t, l) => format!("damaged tables: {t}, other damaged files: {l}"),
        };
        for t in &self.tables {
            let keys =
                t.keys.as_ref().map_or_else(|| "no keys".to_owned(), |k| format!("keys {} to {}", k.first, k.last));
            let level = t.level.map_or_else(|| "history".to_owned(), |l| format!("level {l}"));
            let id = &t.id;
            let size = size::bytes(t.bytes);
            out += &format!(
                "\n  table {id}  {level}  {size}  {}, {keys}, LSN {} to {}",
                counted(t.entries, "entry"),
                t.min_lsn,
                t.max_lsn
            );
            out += &format!("\n    {}", t.what);
            if let Some(source) = &t.repaired_from {
                out += &format!("\n    repaired with a good copy from {source}");
            }
            if let Some(error) = &t.error {
                out += &format!("\n    not repaired: {error}");
            }
        }
        self.other.iter().for_each(|o| out += &format!("\n  {o}"));
        if let Some(read) = &self.read {
            read.unread.iter().for_each(|u| out += &format!("\n  not read: {u}"));
            read.ended.iter().for_each(|e| out += &format!("\n  the scrub is incomplete: {e}"));
        }
        out
    }
}

pub(crate) fn print(global: &GlobalArgs, report: &DamageReport) -> anyhow::Result<()> {
    output::print(global.output, report, || report.nodes.iter().map(NodeDamage::text).collect::<Vec<_>>().join("\n"))
}

pub(crate) async fn scrub(global: &GlobalArgs, args: ScrubArgs) -> anyhow::Result<Exit> {
    let client = connect::client(global)?;
    let mut nodes = Vec::new();
    let ChosenNodes { reachable, silent } = nodes_of(global, &client, args.node).await?;
    for (addr, status) in reachable {
        let mut read = ScrubCoverage::default();
        if let Err(e) = read_all(&client, &addr, status.node_id, args.rate, &mut read).await {
            read.ended = Some(e.to_string());
        }
        // A node that stops answering must not hide the results of the others.
        let found = client.damage(&addr).await.unwrap_or_else(|e| {
            read.ended.get_or_insert(e.to_string());
            ListDamageResponse::default()
        });
        nodes.push(node(&addr, &status, Some(read), &found));
    }
    let report = DamageReport::of(nodes, silent);
    print(global, &report)?;
    if report.nodes.iter().any(NodeDamage::damaged) {
        return Ok(Exit::NegativeVerdict);
    }
    if !report.ok {
        return Err(incomplete(&report).into());
    }
    Ok(if report.silent.is_empty() { Exit::Ok } else { Exit::Warnings })
}

/// Scrubs one node.
async fn read_all(client: &Client, addr: &str, id: u64, rate: u64, read: &mut ScrubCoverage) -> anyhow::Result<()> {
    let mut progress = Progress::bytes("scrub", 0);
    let mut messages = client.scrub(addr, rate).await?;
    let mut total = None;
    loop {
        let next = messages.next().await;
        let Ok(Some(m)) = next else {
            progress.clear();
            next?;
            break;
        };
        progress.update(m.bytes_done, m.bytes_total, || format!("of node {id}"));
        read.files = m.files_done.saturating_sub(m.files_gone);
        read.files_gone = m.files_gone;
        read.bytes = m.bytes_done;
        read.unread_files = m.unread_files;
        read.unread = m.unread;
        total = Some(m.files_total);
    }
    // The stream also ends without an error if the node is stopped.
    let seen = read.files + read.files_gone + read.unread_files;
    match total {
        Some(total) if seen >= total => Ok(()),
        Some(total) => anyhow::bail!("the scrub ended after {seen} of {}", counted(total, "file")),
        None => anyhow::bail!("the scrub ended before it read a file"),
    }
}

/// The error for a scrub that found no damage but did not read everything.
fn incomplete(report: &DamageReport) -> Hint {
    let mut what: Vec<String> = Vec::new();
    for n in &report.nodes {
        let Some(read) = &n.read else { continue };
        let why = read.unread.first().map_or_else(String::new, |why| format!(" ({why})"));
        if read.unread_files > 0 {
            what.push(format!("{}: files that could not be read: {}{why}", n.addr, read.unread_files));
        }
        if let Some(e) = &read.ended {
            what.push(format!("{}: {e}", n.addr));
        }
    }
    Hint {
        what: format!("the scrub is incomplete, so there may be damage: {}", what.join("; ")),
        next: "fix the cause (see `mainstay status` and the node's log), then run `mainstay scrub` again".to_owned(),
        exit: Exit::Failed,
    }
}

fn node(addr: &str, status: &StatusResponse, read: Option<ScrubCoverage>, found: &ListDamageResponse) -> NodeDamage {
    let tables = found.tables.iter().map(DamagedTableRow::from).collect();
    NodeDamage { node: Some(status.node_id), addr: addr.to_owned(), read, tables, other: found.log.clone(), next: None }
}

struct ChosenNodes {
    /// The status of each node, by its address.
    reachable: Vec<(String, StatusResponse)>,
    /// The endpoints that do not answer.
    silent: Vec<String>,
}

/// Returns the given node, or all endpoints that answer and may have data.
async fn nodes_of(global: &GlobalArgs, client: &Client, node: Option<String>) -> anyhow::Result<ChosenNodes> {
    if let Some(addr) = node {
        let status = client.status(&addr).await?;
        return Ok(ChosenNodes { reachable: vec![(addr, status)], silent: Vec::new() });
    }
    let mut all = Vec::new();
    let mut silent = Vec::new();
    for (addr, answer) in ask(global).await? {
        match answer {
            Ok(status) => all.push((addr, status)),
            Err(e) => {
                output::eprint(format!("{addr} does not answer and is skipped: {e}"));
                silent.push(addr);
            }
        }
    }
    // A witness alone gets the error that it has no data.
    if all.iter().any(|(_, status)| status.role() != Role::Witness) {
        all.retain(|(_, status)| status.role() != Role::Witness);
    }
    Ok(ChosenNodes { reachable: all, silent })
}

pub(crate) async fn repair(global: &GlobalArgs, args: RepairArgs) -> anyhow::Result<Exit> {
    if let Some(dir) = &args.data {
        let repository = args.repository.as_deref().map(|url| args.key.open(url)).transpose()?;
        let options = closed::RepairOptions { table: args.table, from: args.from.as_deref(), dry_run: args.dry_run };
        let report = closed::repair(dir, repository, &options).await?;
        print(global, &report)?;
        return exit_code(&report, args.dry_run);
    }
    let from = args.from.as_deref().map(SourceFile::open).transpose()?;
    if let (Some(copy), Some(table)) = (&from, args.table)
        && copy.id != table
    {
        return Err(usage(format!("{} is a copy of table {:032x}, not of {table:032x}", copy.path.display(), copy.id)));
    }
    let only = args.table.or(from.as_ref().map(|c| c.id));
    let client = connect::client(global)?;
    let ChosenNodes { reachable, mut silent } = nodes_of(global, &client, args.node).await?;
    let mut nodes = Vec::new();
    for (addr, status) in &reachable {
        let found = match client.damage(addr).await {
            // A node that is joining must not keep the others from being repaired.
            Err(e) if reachable.len() > 1 => {
                output::eprint(format!("{addr} is skipped: {e}"));
                silent.push(addr.clone());
                continue;
            }
            found => found?,
        };
        let mut damage = node(addr, status, None, &found);
        if let Some(id) = only {
            let id = format!("{id:032x}");
            damage.tables.retain(|t| t.id == id);
        }
        for table in damage.tables.iter_mut().filter(|_| !args.dry_run) {
            let id = parse_id(&table.id).map_err(anyhow::Error::msg)?;
            let copy = from.as_ref().map(SourceFile::parts).transpose()?;
            match client.repair_table(addr, id, copy).await {
                Ok(done) => table.repaired_from = Some(done.source),
                Err(e) => table.error = Some(e.to_string()),
            }
        }
        nodes.push(RepairedNode { addr, status, damage });
    }
    let nodes = with_advice(nodes);
    if let Some(id) = only.filter(|_| nodes.iter().all(|n| n.tables.is_empty())) {
        return Err(Hint {
            what: format!("table {id:032x} is not known to be damaged on any of these nodes"),
            next: "`mainstay scrub` checks all files and lists the damage".to_owned(),
            exit: Exit::NotFound,
        }
        .into());
    }
    let report = DamageReport::of(nodes, silent);
    print(global, &report)?;
    exit_code(&report, args.dry_run)
}

/// Returns the exit code. Remaining damage is an error with advice, except in a dry run.
fn exit_code(report: &DamageReport, dry_run: bool) -> anyhow::Result<Exit> {
    if report.ok {
        return Ok(if report.silent.is_empty() { Exit::Ok } else { Exit::Warnings });
    }
    if dry_run {
        return Ok(Exit::NegativeVerdict);
    }
    let left: usize = report.nodes.iter().map(|n| n.tables.iter().filter(|t| t.repaired_from.is_none()).count()).sum();
    let other: usize = report.nodes.iter().map(|n| n.other.len()).sum();
    let other = if other > 0 { format!(", {}", counted(other, "other file")) } else { String::new() };
    let next: Vec<String> = report.nodes.iter().filter_map(|n| n.next.clone()).collect();
    Err(Hint {
        what: format!("still damaged: {}{other}", counted(left, "table")),
        next: next.join("\n      "),
        exit: Exit::Failed,
    }
    .into())
}

/// A node after the attempt to repair it.
struct RepairedNode<'a> {
    addr: &'a str,
    status: &'a StatusResponse,
    damage: NodeDamage,
}

/// Adds advice to the nodes whose damage remains.
fn with_advice(nodes: Vec<RepairedNode<'_>>) -> Vec<NodeDamage> {
    let damaged: Vec<_> = nodes.iter().filter(|node| node.damage.damaged()).map(|node| node.status.node_id).collect();
    // The primary knows most about the backups.
    let best_informed = nodes.iter().map(|node| node.status).max_by_key(|status| status.role() == Role::Primary);
    let archive = best_informed.and_then(|status| status.archive.as_ref());
    let advise = |RepairedNode { addr, status, damage }| NodeDamage {
        next: damage.damaged().then(|| next_step(addr, status, &damage, &damaged, archive)),
        ..damage
    };
    nodes.into_iter().map(advise).collect()
}

/// Returns advice for damage that cannot be repaired with a copy. The `damaged` nodes cannot give their data to others.
fn next_step(
    addr: &str,
    s: &StatusResponse,
    damage: &NodeDamage,
    damaged: &[u64],
    archive: Option<&ArchiveStatus>,
) -> String {
    let me = s.node_id;
    // A damaged primary cannot transfer its data. So a node that does not vote yet helps only if the log lets it catch up.
    let is_stuck = |m: &Member| {
        let follows =
            |p: &PeerStatus| p.node_id == m.node_id && p.durable_lsn > 0 && p.state() != ReplicaState::Seeding;
        s.role() == Role::Primary && m.part() != Part::Voter && !s.peers.iter().any(follows)
    };
    let other = |parts: &[Part]| {
        s.members.iter().find(|m| !damaged.contains(&m.node_id) && parts.contains(&m.part()) && !is_stuck(m))
    };
    if damaged.len() > 1 && other(&[Part::Voter, Part::Joining, Part::Learner, Part::Spare]).is_none() {
        return last_resort(&format!("node {me} has no intact replicas"), archive, damage);
    }
    // A primary fetches data only after another voter has taken over.
    if s.role() == Role::Primary && other(&[Part::Voter, Part::Joining]).is_none() {
        return match other(&[Part::Learner, Part::Spare]) {
            Some(m) => format!(
                "node {me} is the only voter with data; run `mainstay cluster add-voter {}`, so that it can hand over and fetch all data",
                m.node_id
            ),
            None => last_resort(&format!("node {me} has no replicas"), archive, damage),
        };
    }
    format!(
        "node {me} at {addr} fetches all data from another node by itself after a few seconds; `mainstay status` shows when it \
         has finished"
    )
}

/// Advice if no node has intact data.
fn last_resort(why: &str, archive: Option<&ArchiveStatus>, damage: &NodeDamage) -> String {
    match archive.filter(|a| !a.repository.is_empty() && !a.no_base && !a.gone) {
        Some(a) => format!(
            "{why}: wait until `mainstay status` shows the same LSN for ARCHIVED and COMMIT, stop all nodes, run `mainstay \
             restore --repository {} --data NEW --to-latest`, and start one node with --data NEW",
            shell_word(&a.address)
        ),
        None => format!(
            "{why} and no base backup: if you have a copy of the disk, pass the file from it with --from; otherwise, save \
             the keys that can be read ({}) with `mainstay scan --start … --end …`",
            intact(damage)
        ),
    }
}

/// Describes the keys outside the damaged tables.
fn intact(damage: &NodeDamage) -> String {
    let ranges: Vec<_> = damage
        .tables
        .iter()
        .filter(|t| t.repaired_from.is_none())
        .filter_map(|t| t.keys.as_ref())
        .map(|k| format!("before {} and after {}", k.first, k.last))
        .collect();
    if ranges.is_empty() { "all keys".to_owned() } else { ranges.join("; ") }
}

/// A file given with `--from`.
struct SourceFile {
    path: PathBuf,
    id: u128,
}

impl SourceFile {
    /// Opens the file and reads the table's ID from it.
    fn open(path: &Path) -> anyhow::Result<Self> {
        let id = closed::table_id(path)?;
        Ok(Self { path: path.to_owned(), id })
    }

    /// Streams the file in parts. On a read error the stream ends early, and the node rejects the copy.
    fn parts(&self) -> anyhow::Result<impl Stream<Item = Vec<u8>> + Send + 'static> {
        let file = closed::open(&self.path)?;
        Ok(futures::stream::unfold((file, 0), |(file, at)| async move {
            let (part, file) = spawn_blocking(move || (closed::part(&*file, at), file)).await.ok()?;
            let part = part.filter(|p| !p.is_empty())?;
            let next = at + part.len() as u64;
            Some((part, (file, next)))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_primary_with_another_intact_voter_heals_by_itself() {
        for (part, (state, durable_lsn), damaged, advice) in [
            ("voter", ("streaming", 9), &[1][..], "by itself"),
            ("learner", ("streaming", 9), &[1], "add-voter 2"),
            ("learner", ("seeding", 9), &[1], "has no replicas"),
            ("learner", ("disconnected", 0), &[1], "has no replicas"),
            ("joining", ("seeding", 0), &[1], "has no replicas"),
            ("witness", ("streaming", 0), &[1], "has no replicas"),
            ("voter", ("streaming", 9), &[1, 2], "has no intact replicas"),
        ] {
            let member = |node_id, part: &str| Member { node_id, part: part.to_owned(), ..Member::default() };
            let members = vec![member(1, "voter"), member(2, part)];
            let peers = vec![PeerStatus { node_id: 2, state: state.to_owned(), durable_lsn, ..PeerStatus::default() }];
            let status =
                StatusResponse { node_id: 1, role: "primary".to_owned(), members, peers, ..Default::default() };
            let next = next_step("a:1", &status, &NodeDamage::default(), damaged, None);
            assert!(next.contains(advice), "{part}: {next}");
        }
    }
}
