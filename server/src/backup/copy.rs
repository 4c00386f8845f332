//! `mainstay backup copy`: copies a repository into another one.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use mainstay_backup::upkeep::copy::{Copier, CopyProgress, CopyScope, CopyStats};
use mainstay_backup::{Key, Repository};
use mainstay_engine::TimelineId;
use mainstay_node::codes::Exit;
use mainstay_node::config::parse_timeline;
use mainstay_status::format::size;
use serde::Serialize;

use super::{ClusterRepositoryArgs, FailedRequest, PastArgs, RateArgs};
use crate::progress::Progress;
use crate::{GlobalArgs, output};

/// Copy a repository into another one, or continue such a copy
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay backup copy --to s3://other-bucket/prod
  mainstay backup copy --repository s3://bucket/prod --to file:///mnt/offline --latest
  mainstay backup copy --repository s3://bucket/prod --to s3://bucket/encrypted --to-key-file backup.key
  mainstay backup copy --repository s3://bucket/prod --repository-at -2h --to s3://new-bucket/prod

The copy can be restored as soon as it has a base backup, also while this command runs or after it was
interrupted. Run the command again to add what the copy lacks. It never deletes anything.

After exit code 0, the copy can restore all that the repository can, or with --latest, the newest write.

If the copy needs other credentials, put MAINSTAY_COPY_ before the names of their variables, as in
MAINSTAY_COPY_AWS_ACCESS_KEY_ID. With the setting copy.repository, the cluster keeps a copy current by itself.")]
pub struct CopyArgs {
    #[command(flatten)]
    pub(super) repository: ClusterRepositoryArgs,
    #[command(flatten)]
    past: PastArgs,
    /// URL of the copy
    #[arg(long, value_name = "URL")]
    to: String,
    /// File with the key of the copy; default: the key of the repository, if it has one
    #[arg(long, value_name = "FILE")]
    to_key_file: Option<PathBuf>,
    /// Copy only the newest base backup and the log after it
    #[arg(long)]
    latest: bool,
    /// Copy only what is newer than the copy, so that nothing returns that a prune has deleted there
    #[arg(long, conflicts_with = "latest")]
    only_newer: bool,
    /// The last timeline to copy, if two clusters continue the same data; default: the newest
    #[arg(long, value_name = "TIMELINE", value_parser = parse_timeline)]
    timeline: Option<TimelineId>,
    #[command(flatten)]
    rate: RateArgs,
}

#[derive(Serialize)]
struct Report {
    repository: String,
    to: String,
    #[serde(flatten)]
    copied: CopyStats,
    /// The last record that the copy can restore.
    lsn: u64,
    seconds: f64,
}

pub(super) async fn run(global: &GlobalArgs, args: CopyArgs) -> anyhow::Result<Exit> {
    let from = args.rate.limit(args.repository.open_to_copy(global, args.past).await?);
    let key = args.to_key_file.as_deref().or(args.repository.key.file()).map(Key::read).transpose()?;
    let to = super::with_warnings(Repository::open_copy(&args.to, key)?);
    let state = CopyProgress::default();
    let copying = async {
        let scope = match (args.latest, args.only_newer) {
            (true, _) => CopyScope::Latest,
            (_, true) => CopyScope::Newer,
            _ => CopyScope::All,
        };
        let copier = Copier::start(&from, &to, args.timeline, scope, state.clone()).await?;
        copier.copy_log().await?;
        copier.copy_bases().await?;
        copier.check().await?;
        anyhow::Ok(copier.timeline())
    };
    tokio::pin!(copying);
    let mut progress = Progress::bytes("copy", 0);
    let timeline = loop {
        match tokio::time::timeout(Duration::from_millis(200), &mut copying).await {
            Ok(done) => break done,
            Err(_) => progress.update(state.stats().bytes, 0, String::new),
        }
    };
    progress.clear();
    let timeline = FailedRequest { timeline: args.timeline, ..FailedRequest::latest(&from, global.output) }
        .advise(timeline)
        .await?;
    let lsn = state.end(timeline).map_or(0, |end| end.lsn.0);
    let repository = from.url().to_owned();
    let to = to.url().to_owned();
    let report = Report { repository, to, copied: state.stats(), lsn, seconds: progress.seconds() };
    output::print(global.output, &report, || text(&report))?;
    Ok(Exit::Ok)
}

fn text(Report { repository, to, copied, lsn, seconds }: &Report) -> String {
    let CopyStats { bases, records, bytes, gaps } = copied;
    let bytes = size::bytes(*bytes);
    let mut out =
        format!("copied {bytes} from {repository} in {seconds:.1} s (base backups: {bases}, log records: {records})\n");
    for gap in gaps {
        out.push_str(&format!("gap: the copy cannot restore a moment in LSN {}-{}\n", gap.first_lsn, gap.last_lsn));
    }
    format!("{out}{to} can restore up to LSN {lsn}")
}
