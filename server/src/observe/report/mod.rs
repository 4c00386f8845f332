//! `mainstay report`: asks the nodes, lets [`mainstay_status::period`] collect and judge the evidence, and writes the page.

mod backups;
mod chart;
mod headline;
mod page;

use std::path::PathBuf;

use clap::Args;
use mainstay_backup::Repository;
use mainstay_backup::supervisor::known_repository::RepositoryLocation;
use mainstay_drill::page::write_report;
use mainstay_drill::report::create_dir;
use mainstay_node::codes::Exit;
use mainstay_proto::v1::DiagnoseResponse;
use mainstay_status::format::text::shell_word;
use mainstay_status::format::time;
use mainstay_status::period::{PeriodReport, PeriodRequest};
use serde::Serialize;

use super::events::collect;
use crate::backup::{ClusterRepositoryArgs, relation};
use crate::failure::usage;
use crate::{GlobalArgs, output};
use backups::BackupSummary;
use headline::headline;

/// Write a page that shows whether the RPO and the RTO were met
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay report ./audit --since 30d
  mainstay report ./audit --since 2026-10-01 --until 2026-11-01 --repository s3://bucket/prod

The history is in the repository, so --repository is enough when all nodes are gone. Running nodes add their newest records.

Exit code 0 if the objectives were met; 4 if one was missed; 3 if that is unknown, or a part of the history cannot be read.")]
pub struct ReportArgs {
    /// Directory for report.html and report.json
    dir: PathBuf,
    /// Start of the period: 30d, '2 weeks ago', 2026-11-01
    #[arg(long, value_name = "TIME", default_value = "30d", allow_hyphen_values = true, value_parser = time::parse_since)]
    since: u64,
    /// End of the period; default: now, or the newest evidence if that is from the last minute
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time::parse_since)]
    until: Option<u64>,
    #[command(flatten)]
    repository: ClusterRepositoryArgs,
}

#[derive(Debug, Serialize)]
struct Report {
    /// `met`, `missed` or `unknown`.
    verdict: &'static str,
    /// The verdict, with the period that it covers and all that limits it.
    headline: String,
    /// A warning if the covered period is much shorter than the requested one.
    #[serde(skip)]
    short_period: Option<String>,
    cluster: String,
    repository: String,
    version: &'static str,
    /// The nodes that have added what is not in the repository yet.
    nodes: Vec<Reporter>,
    #[serde(flatten)]
    period: PeriodReport,
    backups: BackupSummary,
    /// When this report was made, in microseconds since the Unix epoch.
    made_us: u64,
    /// The command that creates this report again.
    command: String,
    /// The objects that cannot be read.
    problems: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Reporter {
    id: u64,
    version: String,
}

/// Returns the answers of the running nodes of a cluster. There may be none.
async fn ask_nodes(global: &GlobalArgs, cluster: &str, repository: &Repository) -> Vec<DiagnoseResponse> {
    let nodes = collect(global, 0).await.map(|collected| collected.nodes).unwrap_or_default();
    // A restored clone has the same cluster ID, but its recoveries and events belong to its own repository.
    let timelines = repository.timelines_by_age().await.unwrap_or_default();
    let is_member = |node: &DiagnoseResponse| {
        node.status.as_ref().filter(|s| s.cluster_id == cluster && s.standby.is_none()).is_some_and(|s| {
            relation::configured(s, repository).is_some()
                || timelines.iter().any(|known| known.to_string() == s.timeline)
        })
    };
    nodes.into_iter().map(|(_, node)| node).filter(is_member).collect()
}

/// Whether the repository is on the disk of a node's data. Only running nodes know that about a directory.
fn shares_disk(nodes: &[DiagnoseResponse], repository: &Repository) -> Option<bool> {
    let archives = nodes.iter().filter_map(|node| node.status.as_ref()?.archive.as_ref());
    let own = archives
        .filter(|archive| RepositoryLocation::of(&archive.address) == RepositoryLocation::of(repository.address()));
    if repository.url().starts_with("file:") { own.map(|archive| archive.on_own_disk).max() } else { Some(false) }
}

pub(crate) async fn run(global: &GlobalArgs, args: ReportArgs) -> anyhow::Result<Exit> {
    let made_us = time::now_us();
    let from_us = args.since;
    let to_us = args.until.unwrap_or(u64::MAX).min(made_us);
    if from_us >= to_us {
        return Err(usage("--since must be in the past, and earlier than --until"));
    }
    let repository = args.repository.open_to_look(global).await?;
    let repo = repository.verify_owner(None).await?;
    let cluster = repo.cluster.to_string();
    create_dir(&args.dir)?;
    let nodes = ask_nodes(global, &cluster, &repository).await;
    let ends_now = args.until.is_none_or(|until| until > made_us);
    let request = PeriodRequest { from_us, to_us, ends_now, created_us: repo.created_us };
    let reading = async { Ok(BackupSummary::read(&repository, repo.cipher.is_some(), from_us).await) };
    let ((period, problems), backups) = tokio::try_join!(PeriodReport::collect(request, &repository, &nodes), reading)?;
    let command = format!(
        "mainstay report audit --since {} --until {} --repository {}{}",
        time::utc(from_us),
        time::utc(period.to_us),
        shell_word(repository.address()),
        if backups.is_encrypted { " --key-file FILE" } else { "" }
    );
    let is_met = period.is_met();
    let report = Report {
        verdict: mainstay_drill::page::met(is_met),
        headline: headline(&period, &backups, shares_disk(&nodes, &repository)),
        short_period: page::short_period(&period, request),
        cluster,
        repository: repository.url().to_owned(),
        version: env!("CARGO_PKG_VERSION"),
        nodes: nodes
            .into_iter()
            .filter_map(|n| n.status)
            .map(|s| Reporter { id: s.node_id, version: s.version })
            .collect(),
        period,
        backups,
        made_us,
        command,
        problems: problems.iter().map(ToString::to_string).collect(),
    };
    let written = write_report(Some(&args.dir), &report, || page::html(&report))?;
    output::print(global.output, &report, || page::text(&report) + &written)?;
    Ok(match is_met {
        Some(false) => Exit::NegativeVerdict,
        Some(true) if report.problems.is_empty() => Exit::Ok,
        _ => Exit::Warnings,
    })
}
