//! `mainstay restore --dry-run`: prints the plan and its predicted time.

use std::path::Path;

use mainstay_backup::evidence::speed::RestoreTime;
use mainstay_backup::restore::plan::{DownloadEstimate, Rehearsal};
use mainstay_backup::restore::speed;
use mainstay_backup::{Repository, RestorePlan};
use mainstay_status::format::size;
use mainstay_status::prediction::about;
use serde::Serialize;

use super::RestoreArgs;
use crate::output::{self, OutputFormat};
use crate::private_directory::PrivateDirectory;

#[derive(Serialize)]
struct Report<'a> {
    plan: &'a RestorePlan,
    estimated_download_seconds: f64,
    /// Estimated time for the whole restore. `None` if nothing was written to the disk.
    estimated_seconds: Option<f64>,
}

async fn predict(
    repository: &Repository,
    plan: &RestorePlan,
    reading: DownloadEstimate,
    data: &Path,
) -> anyhow::Result<RestoreTime> {
    // The sample is written to the disk of the restore.
    let parent = data.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
    let scratch = PrivateDirectory::create(parent, speed::TRIAL_PREFIX)?;
    Ok(speed::try_out(repository, plan, reading, scratch.path()).await?)
}

/// Prints the plan and its estimate. Returns the plan, which changes if an object is unusable.
pub(super) async fn run(
    format: OutputFormat,
    args: &RestoreArgs,
    repository: &Repository,
    plan: RestorePlan,
) -> anyhow::Result<RestorePlan> {
    let Rehearsal { plan, estimate: reading } = plan.rehearse(repository).await?;
    let mut report =
        Report { plan: &plan, estimated_download_seconds: reading.time().as_secs_f64(), estimated_seconds: None };
    // The other kinds of restore do not wait until whole tables are written.
    if let Some(data) = args.data.as_deref().filter(|_| args.prefix.is_none() && !args.instant) {
        match predict(repository, &plan, reading, data).await {
            Ok(time) => {
                report.estimated_download_seconds = time.total().saturating_sub(time.replay).as_secs_f64();
                report.estimated_seconds = Some(time.total().as_secs_f64());
            }
            Err(e) => output::eprint(format!(
                "warning: cannot restore a sample, so the estimate lacks the disk and the replay: {e:#}"
            )),
        }
    }
    output::print(format, &report, || {
        let time = |seconds: f64| about((seconds * 1000.0) as u64);
        let download = time(report.estimated_download_seconds);
        let estimate = match report.estimated_seconds.map(time) {
            Some(all) => format!("{all} for the restore on this machine, of which {download} to download and write"),
            None if args.instant => format!("{download} until the running node has downloaded everything"),
            None => format!("{download} to download"),
        };
        let rate = size::bytes(reading.download_rate as u64);
        let latency = reading.speed.latency.as_millis();
        format!(
            "{plan}\n  estimate  {estimate}; the repository delivers {rate}/s, and takes {latency} ms a request\n\
             nothing was restored (dry run)"
        )
    })?;
    Ok(plan)
}
