//! `mainstay inspect manifest`: shows the tables that make up the tree, and the edits of the
//! manifest.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use mainstay_engine::fs::Fs;
use mainstay_engine::inspect::{self, ManifestEdit, ManifestView, PlacedTable};
use mainstay_engine::store::Identity;
use mainstay_engine::{EpochStart, Position};
use mainstay_node::codes::Exit;
use mainstay_status::format::json::json_line;
use mainstay_status::format::plural::counted;
use mainstay_status::format::{size, time};
use serde::Serialize;

use super::{Damage, PathKind, path_kind, print_verdict};
use crate::output::{self, OutputFormat};

/// Show which tables make up the tree, and how it changed
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay inspect manifest ./data          # show positions, epochs and tables by level
  mainstay inspect manifest ./data --edits  # list every flush and compaction in order
  mainstay inspect manifest ./checkpoint --verify
  mainstay inspect manifest ./data -o json | jq '.tables | length'

--verify also checks the size of every table, and the files IDENTITY and EVIDENCE. Exit code 4 if there is
damage, 5 if there is no manifest.")]
pub struct ManifestArgs {
    /// A data directory, a checkpoint, or a manifest file
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// List all edits
    #[arg(long)]
    edits: bool,
    /// Check all data, and report damage
    #[arg(long, conflicts_with = "edits")]
    verify: bool,
}

pub(super) fn run(format: OutputFormat, fs: &Arc<dyn Fs>, args: &ManifestArgs) -> anyhow::Result<Exit> {
    let found = path_kind(&**fs, &args.path, "manifest")?;
    if args.verify {
        return verify(format, fs, &found);
    }
    let mut out = output::stdout();
    let mut written = Ok(());
    let mut on_edit = |e: ManifestEdit| {
        if args.edits && written.is_ok() {
            written = edit(&mut out, format, &e);
        }
    };
    let view = match &found {
        PathKind::File(path) => inspect::read_manifest(fs, path, &mut on_edit)?,
        PathKind::Directory(dir) if args.edits => {
            let path = inspect::current_manifest(fs, &dir.join("manifest"))?;
            inspect::read_manifest(fs, &path, &mut on_edit)?
        }
        PathKind::Directory(dir) => inspect::read_state(fs, dir)?,
    };
    written?;
    out.flush()?;
    drop(out);
    if !args.edits {
        let identity = match &found {
            PathKind::Directory(dir) => inspect::state_files(fs, dir)?.identity,
            PathKind::File(_) => None,
        };
        state(format, &view, identity)?;
    }
    match view.finding {
        None => Ok(Exit::Ok),
        Some(f) => Err(anyhow::anyhow!("damage: {f}; the output ends there")),
    }
}

#[derive(Serialize)]
struct PositionOutput {
    epoch: u64,
    lsn: u64,
    commit_ts_us: u64,
    commit_time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    chain: Option<String>,
}

impl From<Position> for PositionOutput {
    fn from(p: Position) -> Self {
        let chain = Some(p.chain.to_string());
        Self { epoch: p.epoch.0, lsn: p.lsn.0, commit_ts_us: p.ts.0, commit_time: time::utc(p.ts.0), chain }
    }
}

fn at(EpochStart { epoch, lsn, ts }: EpochStart) -> PositionOutput {
    PositionOutput { epoch: epoch.0, lsn: lsn.0, commit_ts_us: ts.0, commit_time: time::utc(ts.0), chain: None }
}

#[derive(Serialize)]
struct Table {
    level: Option<u8>,
    id: String,
    bytes: u64,
    entries: u64,
    blake3: String,
}

impl From<&PlacedTable> for Table {
    fn from(t: &PlacedTable) -> Self {
        let blake3 = mainstay_status::format::text::hex(&t.file.blake3);
        let bytes = t.file.bytes;
        let entries = t.file.entries;
        Self { level: t.level, id: id(t.file.id), bytes, entries, blake3 }
    }
}

fn id(id: u128) -> String {
    format!("{id:032x}")
}

pub(super) fn level(level: Option<u8>) -> String {
    level.map_or_else(|| "history".to_owned(), |l| l.to_string())
}

#[derive(Serialize)]
struct State {
    file: String,
    cluster: Option<String>,
    timeline: Option<String>,
    format: u32,
    bytes: u64,
    edits: u64,
    flushed: PositionOutput,
    history_floor_lsn: u64,
    history_floor_time: String,
    epochs: Vec<PositionOutput>,
    timeline_start: Option<Timeline>,
    tables: Vec<Table>,
    torn_at: Option<u64>,
    damage: Option<Damage>,
}

#[derive(Serialize)]
struct Timeline {
    timeline: String,
    parent: String,
    fork_lsn: u64,
}

fn state(format: OutputFormat, v: &ManifestView, identity: Option<Identity>) -> anyhow::Result<()> {
    let s = &v.state;
    let state = State {
        file: v.path.display().to_string(),
        cluster: identity.map(|identity| identity.cluster.to_string()),
        timeline: identity.map(|identity| identity.timeline.to_string()),
        format: v.format,
        bytes: v.bytes,
        edits: v.edits,
        flushed: s.flushed.into(),
        history_floor_lsn: s.floor.lsn.0,
        history_floor_time: time::utc(s.floor.ts.0),
        epochs: s.epochs.iter().copied().map(at).collect(),
        timeline_start: s.timeline.map(|t| Timeline {
            timeline: t.timeline.to_string(),
            parent: t.parent.to_string(),
            fork_lsn: t.fork.0,
        }),
        tables: s.tables.iter().map(Table::from).collect(),
        torn_at: v.torn,
        damage: v.finding.as_ref().map(Damage::from),
    };
    output::print(format, &state, || text(&state))
}

fn text(s: &State) -> String {
    let mut out = format!("{}: format {}, {}, {}", s.file, s.format, counted(s.edits, "edit"), size::bytes(s.bytes));
    if let Some((cluster, timeline)) = s.cluster.as_ref().zip(s.timeline.as_ref()) {
        out.push_str(&format!("\ncluster {cluster}, timeline {timeline}"));
    }
    let f = &s.flushed;
    out.push_str(&format!("\nflushed: epoch {}, LSN {} ({})", f.epoch, f.lsn, f.commit_time));
    out.push_str(&format!("\nreadable from: LSN {} ({})", s.history_floor_lsn, s.history_floor_time));
    for e in &s.epochs {
        out.push_str(&format!("\nepoch {} from LSN {} ({})", e.epoch, e.lsn, e.commit_time));
    }
    if let Some(t) = &s.timeline_start {
        out.push_str(&format!("\ntimeline {} from {} at LSN {}", t.timeline, t.parent, t.fork_lsn));
    }
    if let Some(torn) = s.torn_at {
        out.push_str(&format!("\nan unfinished edit at offset {torn}, which the next start ignores"));
    }
    let mut tables: Vec<&Table> = s.tables.iter().collect();
    tables.sort_by_key(|t| t.level.unwrap_or(u8::MAX));
    let row = |t: &&Table| vec![level(t.level), t.id.clone(), size::bytes(t.bytes), t.entries.to_string()];
    out.push_str(&format!("\n\n{}", output::table(&["level", "table", "size", "entries"], tables.iter().map(row))));
    out
}

#[derive(Serialize)]
struct Edit {
    offset: u64,
    bytes: u64,
    added: Vec<Table>,
    removed: Vec<String>,
    flushed: Option<PositionOutput>,
    epochs: Vec<PositionOutput>,
    timeline: Option<String>,
    history_floor_lsn: Option<u64>,
}

fn edit(out: &mut impl Write, format: OutputFormat, e: &ManifestEdit) -> anyhow::Result<()> {
    let edit = Edit {
        offset: e.offset,
        bytes: e.bytes,
        added: e.added.iter().map(Table::from).collect(),
        removed: e.removed.iter().map(|i| id(*i)).collect(),
        flushed: e.flushed.map(PositionOutput::from),
        epochs: e.epochs.iter().copied().map(at).collect(),
        timeline: e.timeline.map(|t| t.timeline.to_string()),
        history_floor_lsn: e.floor.map(|floor| floor.lsn.0),
    };
    if format == OutputFormat::Json {
        return json_line(out, &edit);
    }
    writeln!(out, "edit at offset {}, {} bytes", edit.offset, edit.bytes)?;
    for t in &edit.removed {
        writeln!(out, "    remove {t}")?;
    }
    for t in &edit.added {
        let level = level(t.level);
        let bytes = size::bytes(t.bytes);
        writeln!(out, "    add {} level {level}, {bytes}, {}", t.id, counted(t.entries, "entry"))?;
    }
    if let Some(f) = &edit.flushed {
        writeln!(out, "    flushed: epoch {}, LSN {} ({})", f.epoch, f.lsn, f.commit_time)?;
    }
    for e in &edit.epochs {
        writeln!(out, "    epoch {} from LSN {}", e.epoch, e.lsn)?;
    }
    if let Some(t) = &edit.timeline {
        writeln!(out, "    timeline {t}")?;
    }
    if let Some(lsn) = edit.history_floor_lsn {
        writeln!(out, "    readable from LSN {lsn}")?;
    }
    Ok(())
}

#[derive(Serialize)]
struct VerifySummary {
    edits: u64,
    tables: u64,
    torn_at: Option<u64>,
}

fn verify(format: OutputFormat, fs: &Arc<dyn Fs>, at: &PathKind) -> anyhow::Result<Exit> {
    let (path, checked, findings): (&Path, _, _) = match at {
        PathKind::Directory(dir) => {
            let mut check = inspect::check_manifest(fs, dir)?;
            check.findings.extend(inspect::state_files(fs, dir)?.findings);
            (dir, VerifySummary { edits: check.edits, tables: check.tables, torn_at: check.torn }, check.findings)
        }
        PathKind::File(path) => {
            let view = inspect::read_manifest(fs, path, |_| ())?;
            let tables = view.state.tables.len() as u64;
            (path, VerifySummary { edits: view.edits, tables, torn_at: view.torn }, view.finding.into_iter().collect())
        }
    };
    let notes = checked.torn_at.map(|at| {
        format!(
            "the last edit, at offset {at}, is incomplete: an unfinished write that the next start ignores, or damage"
        )
    });
    let summary =
        format!("{}: {}, {} listed", path.display(), counted(checked.edits, "edit"), counted(checked.tables, "table"));
    print_verdict(format, path, checked, &summary, notes.into_iter().collect(), &findings)
}
