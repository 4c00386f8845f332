//! `mainstay inspect`: shows what the files of a data directory contain, and finds damage. It must
//! not lock or write anything, so that it is safe beside a running node. The engine decides what
//! counts as damage.

mod log;
mod manifest;
mod table;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Subcommand;
use mainstay_engine::batch::Keyspace;
use mainstay_engine::fs::Fs;
use mainstay_engine::fs::os::OsFs;
use mainstay_engine::inspect::Finding;
use mainstay_node::codes::Exit;
use mainstay_status::format::plural::counted;
use serde::Serialize;

use super::failure::Hint;
use super::{GlobalArgs, output};

/// Show the contents of a data directory's files, and find damage
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mainstay inspect log ./data --verify
  mainstay inspect table ./data/tables/0123….table --entries
  mainstay inspect manifest ./data

PATH is a data directory, a checkpoint, or a single file. These commands only read, so you can use them
while the node is running. --verify exits with code 4 if it finds damage.")]
pub enum InspectCommand {
    /// Show segments and records of the log, and records removed after a failover
    Log(log::LogArgs),
    /// Show properties, blocks and entries of tables
    Table(table::TableArgs),
    /// Show which tables make up the tree, and how it changed
    Manifest(manifest::ManifestArgs),
}

pub(super) fn run(global: &GlobalArgs, command: InspectCommand) -> anyhow::Result<Exit> {
    let fs: Arc<dyn Fs> = Arc::new(OsFs::new());
    match command {
        InspectCommand::Log(args) => log::run(global.output, &fs, &args),
        InspectCommand::Table(args) => table::run(global.output, &fs, &args),
        InspectCommand::Manifest(args) => manifest::run(global.output, &fs, &args),
    }
}

enum PathKind {
    /// A data directory or a checkpoint.
    Directory(PathBuf),
    File(PathBuf),
}

/// Returns the directory that contains the folder `part`, or the file `path`. `path` may also be the folder itself.
///
/// # Errors
/// Fails with exit code 5 if `path` is neither.
fn path_kind(fs: &dyn Fs, path: &Path, part: &str) -> anyhow::Result<PathKind> {
    let missing = |what: String| Hint {
        what,
        next: format!(
            "PATH must be a data directory or a checkpoint with a folder `{part}`, or a file from that folder"
        ),
        exit: Exit::NotFound,
    };
    if !fs.exists(path)? {
        return Err(missing(format!("{} does not exist", path.display())).into());
    }
    if fs.list(path).is_err() {
        return Ok(PathKind::File(path.to_owned()));
    }
    if fs.exists(&path.join(part))? {
        return Ok(PathKind::Directory(path.to_owned()));
    }
    match path.parent() {
        Some(parent) if path.file_name().is_some_and(|n| n == part) => {
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            Ok(PathKind::Directory(parent.to_owned()))
        }
        _ => Err(missing(format!("{} has no folder `{part}`", path.display())).into()),
    }
}

#[derive(Serialize)]
struct Damage {
    file: String,
    offset: u64,
    lsn: Option<u64>,
    what: String,
}

impl From<&Finding> for Damage {
    fn from(f: &Finding) -> Self {
        let file = f.path.display().to_string();
        Self { file, offset: f.offset, lsn: f.lsn.map(|l| l.0), what: f.what.clone() }
    }
}

/// The result of `--verify`.
#[derive(Serialize)]
struct Verdict<T> {
    path: String,
    ok: bool,
    #[serde(flatten)]
    checked: T,
    /// Findings that are not damage, such as an unfinished write after a crash.
    notes: Vec<String>,
    damage: Vec<Damage>,
}

/// Prints the result of `--verify`. `summary` describes what was checked.
fn print_verdict<T: Serialize>(
    format: output::OutputFormat,
    path: &Path,
    checked: T,
    summary: &str,
    notes: Vec<String>,
    findings: &[Finding],
) -> anyhow::Result<Exit> {
    let ok = findings.is_empty();
    let damage = findings.iter().map(Damage::from).collect();
    let verdict = Verdict { path: path.display().to_string(), ok, checked, notes, damage };
    output::print(format, &verdict, || {
        let mut out = format!("{summary}\n");
        out.extend(verdict.notes.iter().map(|n| format!("note: {n}\n")));
        out.extend(findings.iter().map(|f| format!("damage: {f}\n")));
        match findings.len() {
            0 => out + "ok: no damage found",
            n => out + &format!("damaged: in {}", counted(n, "place")),
        }
    })?;
    Ok(if ok { Exit::Ok } else { Exit::NegativeVerdict })
}

fn keyspace(space: Keyspace) -> String {
    match space {
        Keyspace::SYSTEM => "system".to_owned(),
        Keyspace::USER => "user".to_owned(),
        Keyspace(n) => n.to_string(),
    }
}

fn name(path: &Path) -> String {
    path.file_name().unwrap_or(path.as_os_str()).to_string_lossy().into_owned()
}
