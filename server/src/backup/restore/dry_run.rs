//! `mainstay restore --dry-run`: prints the plan and its predicted time.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use mainstay_backup::restore::plan::DownloadEstimate;
use mainstay_backup::restore::speed;
use mainstay_backup::{Repository, RestorePlan};
use mainstay_engine::Env;
use mainstay_status::format::size;
use serde::Serialize;

use super::RestoreArgs;
use crate::output::{self, OutputFormat};

#[derive(Serialize)]
struct Report<'a> {
    plan: &'a RestorePlan,
    estimated_download_seconds: f64,
    /// Estimated time for the whole restore. `None` if nothing was written to the disk.
    estimated_seconds: Option<f64>,
}

/// A directory on the disk of the restore. It is removed on drop, so also after an interruption.
struct Scratch(PathBuf);

impl Scratch {
    fn near(data: &Path) -> anyhow::Result<Self> {
        let parent = data.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
        let dir = parent.join(format!("{}{:016x}", speed::TRIAL_PREFIX, Env::real().rng.next_u64()));
        let created = std::fs::DirBuilder::new().mode(0o700).create(&dir);
        created.with_context(|| format!("cannot write to {}", parent.display()))?;
        Ok(Self(dir))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // After an interruption, a thread may still add a file.
        let remove = || Env::real().fs.remove_dir_all(&self.0);
        if let Err(e) = remove().or_else(|_| remove()) {
            output::eprint(format!("warning: cannot remove {}: {e}", self.0.display()));
        }
    }
}

async fn predict(
    repository: &Repository,
    plan: &RestorePlan,
    reading: DownloadEstimate,
    data: &Path,
) -> anyhow::Result<(f64, f64)> {
    let scratch = Scratch::near(data)?;
    Ok(speed::predict(repository, plan, reading, &scratch.0).await?)
}

/// Prints the plan and its estimate. Returns the plan, which changes if an object is unusable.
pub(super) async fn run(
    format: OutputFormat,
    args: &RestoreArgs,
    repository: &Repository,
    plan: RestorePlan,
) -> anyhow::Result<RestorePlan> {
    let (plan, reading) = plan.rehearse(repository).await?;
    let mut report = Report { plan: &plan, estimated_download_seconds: reading.seconds, estimated_seconds: None };
    // The other kinds of restore do not wait until whole tables are written.
    if let Some(data) = args.data.as_deref().filter(|_| args.prefix.is_none() && !args.instant) {
        match predict(repository, &plan, reading, data).await {
            Ok((download, all)) => {
                (report.estimated_download_seconds, report.estimated_seconds) = (download, Some(all))
            }
            Err(e) => output::eprint(format!(
                "warning: cannot restore a sample, so the estimate lacks the disk and the replay: {e:#}"
            )),
        }
    }
    output::print(format, &report, || {
        let time = |seconds: f64| size::millis((seconds * 1000.0) as u64);
        let download = time(report.estimated_download_seconds);
        let estimate = match report.estimated_seconds.map(time) {
            Some(all) => format!("about {all}, of which {download} to download and write"),
            None if args.instant => format!("about {download} until the running node has downloaded everything"),
            None => format!("about {download} to download"),
        };
        let (rate, latency) = (size::bytes(reading.download_rate as u64), reading.latency.as_millis());
        format!(
            "{plan}\n  estimate  {estimate}; the repository delivers {rate}/s, and takes {latency} ms a request\n\
             nothing was restored (dry run)"
        )
    })?;
    Ok(plan)
}
