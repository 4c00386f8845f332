//! `mainstay backup`: take, list, keep and verify base backups. The node takes the backup; this command shows its
//! progress.

mod copy;
pub(super) mod key;
mod of_cluster;
mod past;
pub(crate) mod relation;
pub(super) mod restore;
mod retention;
mod verify;
mod wait;

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use mainstay_backup::{BaseInfo, Repository};
use mainstay_node::codes::Exit;
use mainstay_status::format::size::parse_bytes;
use mainstay_status::format::{size, time};
use serde::Serialize;

use super::failure::Hint;
use super::observe::status::{ask, primary};
use super::progress::Progress;
use super::{GlobalArgs, connect, output};
use copy::CopyArgs;
pub(super) use key::with_warnings;
use key::{ChangeKeyArgs, CreateKeyArgs, KeyArgs};
pub(super) use of_cluster::ClusterRepositoryArgs;
use past::{FailedRequest, PastArgs};
use retention::{PinArgs, PruneArgs, UnpinArgs};
use verify::VerifyArgs;

/// Take, list, verify, copy and prune snapshot backups (base backups)
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mainstay backup create
  mainstay backup list --repository file:///var/backups/mainstay
  mainstay backup verify --repository file:///var/backups/mainstay

To restore a backup, see `mainstay restore --help`.")]
pub enum BackupCommand {
    /// Take a base backup into the repository of the running cluster
    Create(CreateArgs),
    /// List the base backups in a repository
    List(ListArgs),
    /// Check that the objects in a repository are there and undamaged
    Verify(VerifyArgs),
    /// Copy a repository into another one, or continue such a copy
    Copy(CopyArgs),
    /// Take a base backup and keep it under a name until you remove it
    RestorePoint(RestorePointArgs),
    /// Keep a base backup until you unpin it
    Pin(PinArgs),
    /// Remove a restore point or the pin of a base backup
    Unpin(UnpinArgs),
    /// Delete the backups that the retention policy does not keep
    Prune(PruneArgs),
    /// Create a key file for a new, encrypted repository
    CreateKey(CreateKeyArgs),
    /// Change the key of an encrypted repository; the data is not rewritten
    ChangeKey(ChangeKeyArgs),
    /// Stop archiving and taking backups; the repository stays as it is
    Off(OffArgs),
}

impl BackupCommand {
    /// Whether the command uses whichever cluster answers first, or the repository of that cluster.
    pub(crate) const fn needs_one_cluster(&self) -> bool {
        match self {
            Self::Create(_) | Self::RestorePoint(_) | Self::Off(_) => true,
            Self::List(ListArgs { repository, .. })
            | Self::Verify(VerifyArgs { repository, .. })
            | Self::Copy(CopyArgs { repository, .. })
            | Self::Pin(PinArgs { repository, .. })
            | Self::Unpin(UnpinArgs { repository, .. }) => repository.repository.is_none(),
            // The primary also knows the retention policy.
            Self::Prune(args) => args.repository.repository.is_none() || args.keep.is_none(),
            Self::CreateKey(_) | Self::ChangeKey(_) => false,
        }
    }
}

/// Take a base backup into the repository of the running cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay backup create
  mainstay backup create --endpoints db1:7400 -o json
  mainstay backup create --accept-gap  # only if the archive has a gap

Only tables that are not yet in the repository are uploaded.

If a node had to delete log records before they were archived, the primary takes a new base backup by itself,
and resumes archiving after the missing records. --accept-gap does the same at once, and says what is wrong if
that fails. You cannot restore to a point inside the gap.")]
pub struct CreateArgs {
    /// Client address of the node that takes the backup; default: the primary
    #[arg(long, value_name = "HOST:PORT")]
    node: Option<String>,
    /// Resume archiving after a gap of deleted records
    #[arg(long)]
    accept_gap: bool,
}

/// The repository.
#[derive(Clone, Debug, Args)]
pub(crate) struct RepositoryArgs {
    /// URL of the repository: file:///DIR, s3://BUCKET/PREFIX, gs://…, az://…
    #[arg(long, value_name = "URL", env = "MAINSTAY_REPOSITORY", hide_env_values = true)]
    repository: String,
    #[command(flatten)]
    key: KeyArgs,
}

impl RepositoryArgs {
    pub(crate) fn open(&self) -> mainstay_backup::Result<Repository> {
        self.key.open(&self.repository)
    }
}

/// The download rate.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct RateArgs {
    /// Maximum download rate per second, such as 50MiB; default: no limit
    #[arg(long, value_name = "BYTES", value_parser = parse_rate)]
    max_rate: Option<u64>,
}

pub(crate) fn parse_rate(text: &str) -> Result<u64, String> {
    Some(parse_bytes(text)?).filter(|n| *n > 0).ok_or_else(|| "must be greater than zero".to_owned())
}

impl RateArgs {
    pub(crate) fn limit(self, repository: Repository) -> Repository {
        match self.max_rate {
            Some(rate) => repository.with_max_rate(rate),
            None => repository,
        }
    }
}

/// List the base backups in a repository
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay backup list
  mainstay backup list --repository file:///var/backups/mainstay  # needs no running node
  MAINSTAY_REPOSITORY=s3://bucket/prod mainstay backup list -o json")]
pub struct ListArgs {
    /// The repository.
    #[command(flatten)]
    repository: ClusterRepositoryArgs,
    #[command(flatten)]
    past: PastArgs,
}

pub(crate) async fn run(global: &GlobalArgs, command: BackupCommand) -> anyhow::Result<Exit> {
    match command {
        BackupCommand::Create(args) => create(global, args).await,
        BackupCommand::List(args) => list(global, args).await,
        BackupCommand::Verify(args) => verify::run(global, args).await,
        BackupCommand::Copy(args) => copy::run(global, args).await,
        BackupCommand::RestorePoint(args) => restore_point(global, args).await,
        BackupCommand::Pin(args) => retention::pin(global, args).await,
        BackupCommand::Unpin(args) => retention::unpin(global, args).await,
        BackupCommand::Prune(args) => retention::prune(global, args).await,
        BackupCommand::CreateKey(args) => key::create(global, &args),
        BackupCommand::ChangeKey(args) => key::change(global, args).await,
        BackupCommand::Off(args) => turn_off(global, args).await,
    }
}

/// Stop archiving and taking backups; the repository stays as it is
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay backup off

The cluster stores its repository, schedule, retention and objectives, so removing them from the nodes does not end
its backups. First restart all nodes without these settings, and then run this command.")]
pub struct OffArgs {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

async fn turn_off(global: &GlobalArgs, args: OffArgs) -> anyhow::Result<Exit> {
    if !output::confirm("Turn backups off, so that later writes cannot be restored?", args.yes)? {
        output::eprint("nothing was changed");
        return Ok(Exit::Failed);
    }
    connect::client(global)?.turn_off_backups().await?;
    let text = "the cluster takes no backups until a node with --repository becomes its primary";
    output::print(global.output, &serde_json::json!({ "backups": false }), || text.to_owned())?;
    Ok(Exit::Ok)
}

#[derive(Serialize)]
struct CreateOutput {
    base: String,
    lsn: u64,
    commit_ts_us: u64,
    commit_time: String,
    bytes: u64,
    uploaded_bytes: u64,
    /// First and last LSN missing from the archive, if a gap was accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    gap: Option<[u64; 2]>,
    seconds: f64,
}

/// Take a base backup and keep it under a name until you remove it
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay backup restore-point before-migration
  mainstay restore --repository s3://bucket/prod --data ./restored --to-restore-point before-migration
  mainstay backup unpin before-migration --repository s3://bucket/prod")]
pub struct RestorePointArgs {
    /// Name: letters, digits, '-', '_' and '.'
    name: String,
    /// Client address of the node that takes the backup; default: the primary
    #[arg(long, value_name = "HOST:PORT")]
    node: Option<String>,
}

async fn create(global: &GlobalArgs, args: CreateArgs) -> anyhow::Result<Exit> {
    take(global, args.node, args.accept_gap, "").await
}

async fn restore_point(global: &GlobalArgs, args: RestorePointArgs) -> anyhow::Result<Exit> {
    take(global, args.node, false, &args.name).await
}

async fn take(global: &GlobalArgs, node: Option<String>, accept_gap: bool, name: &str) -> anyhow::Result<Exit> {
    let node = match node {
        Some(node) => node,
        None => {
            let answers = ask(global).await?;
            let lead = primary(&answers).map(|(e, _)| e.to_owned());
            lead.ok_or_else(|| Hint {
                what: connect::no_primary(&answers),
                next: "choose a node with --node HOST:PORT, or see `mainstay status` for the primary".to_owned(),
                exit: Exit::Failed,
            })?
        }
    };
    let mut progress = Progress::bytes("backup", 0);
    let mut messages = connect::client(global)?.create_backup(&node, accept_gap, name).await?;
    let mut last = None;
    while let Some(m) = messages.next().await? {
        if !m.waiting.is_empty() {
            output::eprint(&m.waiting);
            continue;
        }
        progress.update(m.bytes_done, m.bytes_total, String::new);
        last = Some(m);
    }
    progress.clear();
    let m = last.filter(|m| !m.base_id.is_empty());
    let m = m.ok_or_else(|| anyhow::anyhow!("the node ended the backup without confirming it"))?;
    let created = CreateOutput {
        base: m.base_id,
        lsn: m.lsn,
        commit_ts_us: m.commit_ts_us,
        commit_time: time::utc(m.commit_ts_us),
        bytes: m.bytes_total,
        uploaded_bytes: m.uploaded_bytes,
        gap: (m.gap_first != 0).then_some([m.gap_first, m.gap_last]),
        seconds: progress.seconds(),
    };
    output::print(global.output, &created, || {
        let bytes = size::bytes(created.bytes);
        let uploaded = size::bytes(created.uploaded_bytes);
        let CreateOutput { base, lsn, commit_time, seconds, .. } = &created;
        let base = format!("base {base} at LSN {lsn} ({commit_time}), {bytes}, {uploaded} uploaded, in {seconds:.1} s");
        match created.gap {
            None => base,
            Some([first, last]) => {
                let before = first.saturating_sub(1);
                format!(
                    "{base}\narchiving continues; LSN {first}-{last} are not archived: you can restore to LSN {before} or \
                     earlier, or to {lsn} or later"
                )
            }
        }
    })?;
    Ok(Exit::Ok)
}

#[derive(Serialize)]
struct ListOutput {
    repository: String,
    bases: Vec<BaseInfo>,
    /// The base backups of restore points, by name.
    restore_points: BTreeMap<String, String>,
}

/// Returns the names under which a base backup is kept.
fn kept_as(points: &BTreeMap<String, String>, base: &str) -> String {
    let names =
        points.iter().filter(|(_, b)| *b == base).map(|(name, _)| if name == base { "pinned" } else { name.as_str() });
    names.collect::<Vec<_>>().join(", ")
}

async fn list(global: &GlobalArgs, args: ListArgs) -> anyhow::Result<Exit> {
    let repository = args.past.apply(args.repository.open_to_look(global).await?)?;
    let read = async { mainstay_backup::Result::Ok((repository.restore_points().await?, repository.bases().await?)) };
    let (points, bases) = FailedRequest::latest(&repository, global.output).advise(read.await).await?;
    let listed = ListOutput {
        bases,
        repository: repository.url().to_owned(),
        restore_points: points.into_iter().map(|(name, base)| (name, base.to_string())).collect(),
    };
    output::print(global.output, &listed, || {
        if listed.bases.is_empty() {
            return format!("no base backups in {}; take one with `mainstay backup create`", listed.repository);
        }
        let rows = listed.bases.iter().map(|b| {
            vec![
                b.id.to_string(),
                time::utc(b.created_us),
                b.timeline.to_string(),
                b.epoch.to_string(),
                b.lsn.to_string(),
                time::utc(b.ts.0),
                size::bytes(b.bytes),
                b.tables.to_string(),
                kept_as(&listed.restore_points, &b.id.to_string()),
            ]
        });
        output::table(&["base", "created", "timeline", "epoch", "lsn", "as of", "size", "tables", "kept as"], rows)
    })?;
    Ok(Exit::Ok)
}
