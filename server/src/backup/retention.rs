//! `mainstay backup pin`, `unpin` and `prune`: decide which backups stay. With `--repository`, they need no running node.

use clap::Args;
use mainstay_backup::Repository;
use mainstay_backup::upkeep::prune::{PruneResult, prune as run_prune};
use mainstay_backup::upkeep::retention::RetentionPolicy;
use mainstay_node::codes::Exit;
use mainstay_node::config::{COPY_KEEP, KEEP};
use mainstay_status::format::plural::counted;
use mainstay_status::format::{size, time};
use serde::Serialize;

use super::ClusterRepositoryArgs;
use super::relation::{self, RepositoryMismatch, RepositoryRelation};
use crate::failure::{Hint, usage};
use crate::observe::status::{ask, primary};
use crate::{GlobalArgs, OutputFormat, connect, output};

/// Keep a base backup until you unpin it
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay backup pin 01MA1PQC5BKG7YPDA72A51BSFW --repository s3://bucket/prod")]
pub struct PinArgs {
    /// The base backup, as `mainstay backup list` shows it
    base: String,
    /// The repository.
    #[command(flatten)]
    pub(super) repository: ClusterRepositoryArgs,
}

/// Remove a restore point or the pin of a base backup
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay backup unpin before-migration --repository s3://bucket/prod

The base backup stays as long as the retention policy keeps it.")]
pub struct UnpinArgs {
    /// Name of the restore point, or the pinned base backup
    name: String,
    /// The repository.
    #[command(flatten)]
    pub(super) repository: ClusterRepositoryArgs,
}

/// Delete the backups that the retention policy does not keep
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay backup prune --dry-run --keep '7d, 30 daily, 12 monthly'
  mainstay backup prune --dry-run  # with the primary's policy, if backup.keep is set

The primary does the same by itself if backup.keep is set in its configuration. Without --keep, this command
asks the primary for that setting, or for copy.keep if the repository is its copy.
It applies neither to any other repository.")]
pub struct PruneArgs {
    /// Show what would be kept and deleted; delete nothing
    #[arg(long)]
    dry_run: bool,
    /// What to keep: a window for point-in-time restore, and a number of hourly, daily, weekly, monthly or yearly backups
    #[arg(long, value_name = "POLICY")]
    pub(super) keep: Option<RetentionPolicy>,
    /// The repository.
    #[command(flatten)]
    pub(super) repository: ClusterRepositoryArgs,
}

#[derive(Serialize)]
struct PinOutput {
    repository: String,
    name: String,
}

pub(crate) async fn pin(global: &GlobalArgs, args: PinArgs) -> anyhow::Result<Exit> {
    let repository = args.repository.open(global).await?;
    repository.pin_base(&args.base).await?;
    let changed = PinOutput { repository: repository.url().to_owned(), name: args.base };
    let text =
        || format!("base {0} stays in {1} until you run `mainstay backup unpin {0}`", changed.name, changed.repository);
    output::print(global.output, &changed, text)?;
    Ok(Exit::Ok)
}

pub(crate) async fn unpin(global: &GlobalArgs, args: UnpinArgs) -> anyhow::Result<Exit> {
    let repository = args.repository.open(global).await?;
    repository.remove_restore_point(&args.name).await?;
    let changed = PinOutput { repository: repository.url().to_owned(), name: args.name };
    output::print(global.output, &changed, || format!("removed {} from {}", changed.name, changed.repository))?;
    Ok(Exit::Ok)
}

#[derive(Serialize)]
struct Report {
    repository: String,
    policy: String,
    dry_run: bool,
    #[serde(flatten)]
    pruned: PruneResult,
}

pub(crate) async fn prune(global: &GlobalArgs, args: PruneArgs) -> anyhow::Result<Exit> {
    let repository = args.repository.open(global).await?;
    let policy = match args.keep {
        Some(policy) => policy,
        None => configured_policy(global, &repository).await?,
    };
    // A prune that fails halfway prints no result.
    if global.output == OutputFormat::Table && !args.dry_run {
        output::eprint(format!("pruning {} with the policy {policy}", repository.url()));
    }
    let pruned = run_prune(&repository, None, &policy, args.dry_run).await?;
    let repository = repository.url().to_owned();
    let policy = policy.to_string();
    let report = Report { repository, policy, dry_run: args.dry_run, pruned };
    output::print(global.output, &report, || text(&report))?;
    Ok(Exit::Ok)
}

/// Asks the primary for its own retention policy for a repository.
async fn configured_policy(global: &GlobalArgs, repository: &Repository) -> anyhow::Result<RetentionPolicy> {
    let missing = |what: &str| Hint {
        what: what.to_owned(),
        next: "say what to keep, for example --keep '7d, 30 daily, 12 monthly'".to_owned(),
        exit: Exit::Usage,
    };
    let answers = ask(global).await?;
    let (endpoint, status) = primary(&answers)
        .ok_or_else(|| missing(&format!("the retention policy is not known: {}", connect::no_primary(&answers))))?;
    let mut settings = connect::client(global)?.diagnose(endpoint, u64::MAX).await?.configuration;
    let path = match relation::check(endpoint, status, repository).await? {
        Ok(RepositoryRelation::First) => KEEP,
        Ok(RepositoryRelation::Copy) => COPY_KEEP,
        Err(RepositoryMismatch { why, .. }) => {
            let next = "name its own cluster with --endpoints, or say what to keep with --keep".to_owned();
            return Err(
                Hint { what: format!("the retention policy does not apply: {why}"), next, exit: Exit::Failed }.into()
            );
        }
    };
    let keep =
        settings.remove(path).ok_or_else(|| missing(&format!("the primary has no retention policy in {path}")))?;
    keep.parse().map_err(usage)
}

fn text(report: &Report) -> String {
    let pruned = &report.pruned;
    let rows = pruned.bases.iter().map(|b| {
        let why: Vec<_> = b.kept_for.iter().cloned().collect();
        vec![
            b.base.id.to_string(),
            time::utc(b.base.ts.0),
            size::bytes(b.base.bytes),
            if why.is_empty() { "goes" } else { "stays" }.to_owned(),
            why.join(", "),
        ]
    });
    let table = output::table(&["base", "as of", "size", "", "why"], rows);
    let old = pruned.bases.iter().filter(|b| b.kept_for.is_empty()).count();
    let done = if report.dry_run { "would delete" } else { "deleted" };
    let more = if pruned.has_more { "at least " } else { "" };
    let tables = pruned.tables;
    let log = pruned.log;
    format!(
        "{table}\n{done} {}, {more}{} ({}) and {} ({}) from {}",
        counted(old, "base backup"),
        counted(tables.objects, "table"),
        size::bytes(tables.bytes),
        counted(log.objects, "log object"),
        size::bytes(log.bytes),
        report.repository
    )
}
