//! `mainstay repair --data`: repairs the tables of a stopped node, which may be too damaged to
//! start. Also reads the copies given with `--from`. Both directory locks must be held from the
//! first check to the last change, so that no process uses the files meanwhile.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use mainstay_backup::{Repository, copy_table};
use mainstay_engine::error::without_advice;
use mainstay_engine::fs::os::OsFs;
use mainstay_engine::fs::{File, Fs, LockGuard, OpenMode};
use mainstay_engine::inspect::{self, Finding, SpacedKey, TableView};
use mainstay_engine::store::{ClosedStore, Identity};
use mainstay_engine::table::{Span, TableFile, parse_table_name};
use mainstay_engine::{Env, Error};
use mainstay_node::codes::Exit;
use mainstay_node::directory;
use mainstay_replication::driver::SCRATCH_DIR;
use mainstay_status::format::text::hex;
use mainstay_tasks::spawn_blocking;

use super::{DamageReport, DamagedTableRow, NodeDamage, TableKeys, key};
use crate::failure::Hint;

/// Size of one part when a file is sent to a node, in bytes.
const PART_BYTES: u64 = 1 << 20;

pub(crate) struct RepairOptions<'a> {
    /// Repair only this table.
    pub(crate) table: Option<u128>,
    /// File with a good copy of the table.
    pub(crate) from: Option<&'a Path>,
    /// Only report the damage.
    pub(crate) dry_run: bool,
}

/// Checks the tables, the manifest and the log of `dir`, and repairs the damaged tables. All remaining damage is in the report.
///
/// # Errors
/// Fails if `dir` is not a data directory or is in use, if the given copy is invalid, or on an I/O error.
pub(crate) async fn repair(
    dir: &Path,
    repository: Option<Repository>,
    options: &RepairOptions<'_>,
) -> anyhow::Result<DamageReport> {
    let env = Env::real();
    let Some(identity) = Identity::read(&env, dir)? else {
        return Err(Hint {
            what: format!("{} is not the data directory of a node", dir.display()),
            next: "pass the same --data that the node is started with".to_owned(),
            exit: Exit::NotFound,
        }
        .into());
    };
    // Lock before the check, so that its findings still hold when we repair them.
    let locks = if options.dry_run { None } else { Some(Locks::take(&env, dir)?) };
    let given = options.from.map(table_id).transpose()?;
    let only = options.table.or(given);
    let checking = Arc::clone(&env.fs);
    let at = dir.to_owned();
    let findings = spawn_blocking(move || find_damage(&checking, &at)).await??;
    let files: Vec<TableFile> = match inspect::read_state(&env.fs, dir) {
        Ok(view) => view.state.tables.iter().map(|t| t.file).collect(),
        Err(_) => Vec::new(),
    };
    let mut tables = BTreeMap::new();
    let mut other = Vec::new();
    for finding in findings {
        match file_of(&finding, &files) {
            Some(file) => drop(tables.entry(file.id).or_insert((file, finding))),
            None => other.push(finding.to_string()),
        }
    }
    let mut rows = Vec::new();
    for (file, finding) in tables.into_values().filter(|(f, _)| only.is_none_or(|id| id == f.id)) {
        let mut row = row(&env.fs, &file, &finding);
        if let Some(locks) = &locks {
            match repair_table(&env, &locks.store, dir, &file, identity, options.from, repository.as_ref()).await? {
                Ok(source) => row.repaired_from = Some(source),
                Err(why) => row.error = Some(why),
            }
        }
        rows.push(row);
    }
    if let Some(id) = only.filter(|_| rows.is_empty()) {
        return Err(Hint {
            what: format!("{} has no damaged table {id:032x}", dir.display()),
            next: "`mainstay repair --data DIR --dry-run` lists the damaged tables".to_owned(),
            exit: Exit::NotFound,
        }
        .into());
    }
    let left = !other.is_empty() || rows.iter().any(|r| r.repaired_from.is_none());
    let next = left.then(|| {
        format!(
            "in a cluster, delete the data directory {} and start the node: it fetches all data from the primary; for \
             a single node, run `mainstay restore --to-latest` with a new directory",
            dir.display()
        )
    });
    let node = NodeDamage { node: None, addr: dir.display().to_string(), read: None, tables: rows, other, next };
    Ok(DamageReport { ok: !left, nodes: vec![node], silent: Vec::new() })
}

fn find_damage(fs: &Arc<dyn Fs>, dir: &Path) -> Result<Vec<Finding>, Error> {
    let mut findings = inspect::check_tables(fs, dir)?.findings;
    let log = inspect::check_log_in_directory(fs, dir)?;
    // The node does not need its files of lost writes, so their damage is no reason to replace its data.
    let is_of_lost_writes = |finding: &Finding| log.tails.iter().any(|tail| tail.file.path == finding.path);
    findings.extend(log.findings.iter().filter(|finding| !is_of_lost_writes(finding)).cloned());
    Ok(findings)
}

fn file_of(finding: &Finding, files: &[TableFile]) -> Option<TableFile> {
    let id = parse_table_name(finding.path.file_name()?.to_str()?)?;
    files.iter().find(|f| f.id == id).copied()
}

fn row(fs: &Arc<dyn Fs>, file: &TableFile, finding: &Finding) -> DamagedTableRow {
    // The table's own properties, if they are readable.
    let properties = TableView::open(fs, &finding.path).ok().map(|t| t.properties());
    let Span { first, last } = properties.as_ref().map_or_else(Default::default, |p| p.lsns);
    let spaced = |k: &SpacedKey| key(&[&[k.keyspace.0][..], &k.key].concat());
    let keys =
        properties.and_then(|p| p.keys).map(|keys| TableKeys { first: spaced(&keys.first), last: spaced(&keys.last) });
    DamagedTableRow {
        id: format!("{:032x}", file.id),
        file: finding.path.display().to_string(),
        what: finding.to_string(),
        level: None,
        bytes: file.bytes,
        blake3: hex(&file.blake3),
        entries: file.entries,
        keys,
        min_lsn: first.0,
        max_lsn: last.0,
        repaired_from: None,
        error: None,
    }
}

/// The node's and the store's lock on a data directory.
struct Locks {
    store: Arc<ClosedStore>,
    _node: Box<dyn LockGuard>,
}

impl Locks {
    fn take(env: &Env, dir: &Path) -> anyhow::Result<Self> {
        let node = directory::lock(env, dir).map_err(in_use)?;
        let store = ClosedStore::lock(env, dir).map_err(|e| in_use(e.into()))?;
        Ok(Self { store: Arc::new(store), _node: node })
    }
}

/// Adds advice to the error for a directory that is in use.
fn in_use(e: anyhow::Error) -> anyhow::Error {
    match e.downcast_ref::<Error>() {
        Some(Error::InUse(_)) => Hint {
            what: e.to_string(),
            next: "the node is running; use `mainstay repair --node HOST:PORT`, which repairs it without stopping it"
                .to_owned(),
            exit: Exit::Failed,
        }
        .into(),
        _ => e,
    }
}

/// Repairs one table. The inner error says why there is no good copy.
async fn repair_table(
    env: &Env,
    locks: &Arc<ClosedStore>,
    dir: &Path,
    file: &TableFile,
    identity: Identity,
    from: Option<&Path>,
    repository: Option<&Repository>,
) -> anyhow::Result<Result<String, String>> {
    if let Some(from) = from {
        return replace(locks, file, from.to_owned(), from.display().to_string()).await;
    }
    let Some(repository) = repository else {
        return Ok(Err("there is no good copy; give --repository or --from".to_owned()));
    };
    let scratch_dir = dir.join(SCRATCH_DIR);
    env.fs.create_dir_all(&scratch_dir).with_context(|| format!("cannot create {}", scratch_dir.display()))?;
    let scratch = scratch_dir.join(format!("repair-{:016x}.table", env.rng.next_u64()));
    let fetched = copy_table(repository, identity.cluster, file, &scratch, |_| {}).await;
    let done = match fetched {
        Ok(true) => replace(locks, file, scratch.clone(), repository.url().to_owned()).await,
        Ok(false) => Ok(Err(format!("no base backup in {} contains this table", repository.url()))),
        Err(e) => Ok(Err(e.to_string())),
    };
    // If this fails, the next start of the node deletes the file.
    let _ = env.fs.remove_file(&scratch);
    done
}

async fn replace(
    locks: &Arc<ClosedStore>,
    file: &TableFile,
    from: PathBuf,
    source: String,
) -> anyhow::Result<Result<String, String>> {
    let at = Arc::clone(locks);
    let id = file.id;
    let done = spawn_blocking(move || at.repair_table(id, &from)).await?;
    match done {
        Ok(()) => Ok(Ok(source)),
        // Return this in the report, which also lists the tables repaired so far.
        Err(e) => Ok(Err(without_advice(&e.to_string()).to_owned())),
    }
}

pub(crate) fn open(path: &Path) -> anyhow::Result<Arc<dyn File>> {
    OsFs::new().open(path, OpenMode::Read).with_context(|| format!("cannot open {}", path.display()))
}

/// Reads the part at offset `at`. Returns `None` if it cannot be read.
pub(crate) fn part(file: &dyn File, at: u64) -> Option<Vec<u8>> {
    let left = file.len().ok()?.saturating_sub(at);
    let mut bytes = vec![0; usize::try_from(left.min(PART_BYTES)).ok()?];
    mainstay_engine::fs::read_exact_at(file, &mut bytes, at).ok()?;
    Some(bytes)
}

/// Returns the id of the table in a file.
///
/// # Errors
/// Fails if the file is not a table or is damaged.
pub(crate) fn table_id(path: &Path) -> anyhow::Result<u128> {
    let fs: Arc<dyn Fs> = Arc::new(OsFs::new());
    let view = TableView::open(&fs, path).map_err(|e| Hint {
        what: format!("{} is not a good copy of a table: {}", path.display(), without_advice(&e.to_string())),
        next: format!("`mainstay inspect table {} --verify` shows the damage", path.display()),
        exit: Exit::Failed,
    })?;
    Ok(view.properties().id)
}
