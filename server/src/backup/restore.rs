//! `mainstay restore`: restore a data directory from a repository. The plan goes to stderr, except
//! in a dry run: a closed stdout must not stop a restore halfway.

mod dry_run;
mod keys;
mod node_file;
mod running;
mod source;
mod summary;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::{ArgGroup, Args};
use mainstay_backup::Error::{AfterArchive, NotArchived, UnknownTarget, WrongClock};
use mainstay_backup::catalog::end::{is_wrong_time, time_offset};
use mainstay_backup::evidence::recovery::{FailureTime, Recovery};
use mainstay_backup::restore::RestorePhase;
use mainstay_backup::restore::plan::{Remark, TargetMatch, plan_with_versions};
use mainstay_backup::{Repository, RestoreOptions, RestorePlan, Target, plan, plan_keys};
use mainstay_engine::{ClusterId, CommitTs, Env, Lsn, TimelineId};
use mainstay_node::archive::StoredSettings;
use mainstay_node::codes::Exit;
use mainstay_node::config::parse_timeline;
use mainstay_status::format::{size, time};
use parking_lot::Mutex;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::wait::{ArchiveWait, WaitTarget, archive_end};
use super::{FailedRequest, PastArgs, RateArgs};
use crate::GlobalArgs;
use crate::drill::signals::interruptible;
use crate::failure::Hint;
use crate::output::{self, OutputFormat};
use crate::private_directory::PrivateDirectory;
use crate::progress::Progress;
use source::{Source, SourceArgs};
use summary::{Contents, FinishedRestore, Summary};

/// Time between two updates of the progress of planning. Most plans are ready before the first one.
const PLANNING_PROGRESS: Duration = Duration::from_secs(1);

/// Restore a data directory from a repository, as of a point in time
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("target").required(true).args(["to_latest", "to_time", "to_lsn", "to_restore_point", "before"]))]
#[command(after_help = "\
Examples:
  mainstay restore --config /etc/mainstay/mainstay.toml --to-latest --take-over  # all nodes are lost
  mainstay restore --repository file:///var/backups/mainstay --data ./restored --to-latest
  mainstay restore --repository s3://bucket/prod --data ./restored --to-time -10m --dry-run
  mainstay restore --repository s3://bucket/prod --data ./restored --to-time 2026-11-23T10:00:00Z
  mainstay restore --repository s3://bucket/prod --data ./restored --to-lsn 1042
  mainstay backup restore-point migration  # names a moment for the next example
  mainstay restore --repository s3://bucket/prod --data ./restored --to-restore-point migration
  mainstay restore --repository s3://bucket/prod --data ./restored --to-latest --instant
  mainstay restore --repository s3://bucket/prod --data ./restored --to-latest --repository-at -2h
  mainstay restore --repository s3://bucket/prod --data ./clone --before user/17 --new-cluster
  mainstay restore --repository s3://bucket/prod --to-time -1h --prefix user/ > users.jsonl

The command prints how to start the restored node. If the old cluster keeps running, use --new-cluster or --prefix.

The directory must be empty or not exist. A node accepts it only after all its data is verified. If a restore was
interrupted, run the same command again: it continues with the tables and the log that it has verified.

If the target is after the end of the archive and the cluster may be running, the command waits for it: up to
40 s for a time, and 10 s for an LSN. If a node answers, --before fails unless the archive has its writes within 10 s.

To repair keys in a running cluster, use `mainstay undo`.")]
pub struct RestoreArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    past: PastArgs,
    /// Directory to create, or an empty one, such as a mount point [default with --prefix: a temporary one]
    #[arg(long, value_name = "DIR", required_unless_present_any = ["prefix", "config"])]
    data: Option<PathBuf>,
    /// Restore to the end of the archive
    #[arg(long)]
    to_latest: bool,
    /// Restore to the last record committed at or before this time: 2026-11-23T10:00:00Z, -15m, '10
    /// minutes ago', @UNIXTIME
    #[arg(long, value_name = "TIME", value_parser = time::parse_moment, allow_hyphen_values = true)]
    to_time: Option<u64>,
    /// Restore to exactly this record
    #[arg(long, value_name = "LSN")]
    to_lsn: Option<u64>,
    /// Restore to this restore point, as shown by `backup list`
    #[arg(long, value_name = "NAME", conflicts_with = "timeline")]
    to_restore_point: Option<String>,
    /// Restore to the moment before the last change of this key, or before the last delete of several keys under this prefix
    #[arg(long, value_name = "KEY")]
    before: Option<String>,
    /// Print the keys with this prefix as JSON Lines for `mainstay import`; downloads only them and the log
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["new_cluster", "instant"])]
    prefix: Option<String>,
    /// Timeline, as shown by `backup list`; default: the newest one
    #[arg(long, value_name = "ID", value_parser = parse_timeline)]
    timeline: Option<TimelineId>,
    /// Give the restored data a new cluster ID; needed if the old cluster keeps running
    #[arg(long)]
    new_cluster: bool,
    /// Declare the old cluster gone, so that the restored one archives at once; lapses if the old one writes again
    #[arg(long, conflicts_with_all = ["new_cluster", "prefix"])]
    take_over: bool,
    /// When the old cluster failed; without it, the recorded RPO and RTO are upper bounds
    #[arg(long, value_name = "TIME", value_parser = time::parse_failure_time, allow_hyphen_values = true)]
    #[arg(conflicts_with_all = ["new_cluster", "prefix"])]
    failed_at: Option<FailureTime>,
    /// Leave the tables in the repository: the node starts at once, and fetches them while it runs
    #[arg(long, conflicts_with = "repository_at")]
    instant: bool,
    #[command(flatten)]
    rate: RateArgs,
    /// Show the plan, and predict its time from a sample; restore nothing
    #[arg(long)]
    dry_run: bool,
    /// Write nothing to the repository, not even a pin; for `drill run restore`
    #[arg(long, hide = true, conflicts_with = "instant")]
    read_only: bool,
    /// Use the archive as it is now, even if a running cluster may be about to add the target
    #[arg(long)]
    no_wait: bool,
}

impl RestoreArgs {
    fn target(&self) -> Target<'_> {
        let time = self.to_time.map(|us| Target::Time(CommitTs(us)));
        let lsn = self.to_lsn.map(|lsn| Target::Lsn(Lsn(lsn)));
        let named = self.to_restore_point.as_deref().map(Target::Point).or(self.before.as_deref().map(Target::Before));
        time.or(lsn).or(named).unwrap_or(Target::Latest)
    }

    /// Plans the restore as soon as the archive contains the target, or waiting can no longer help.
    async fn plan_when_archived(&self, global: &GlobalArgs, repository: &Repository) -> anyhow::Result<RestorePlan> {
        let format = global.output;
        if self.no_wait || repository.as_of().is_some() {
            return self.plan(repository).await;
        }
        let end = || archive_end(repository, self.timeline);
        if self.before.is_some() {
            if running::wait_for_archive(global, repository, self.timeline).await? {
                return self.plan(repository).await;
            }
            // The cluster may be running, although no node answers this shell.
            let now_us = time::now_us();
            let wait = ArchiveWait::start(WaitTarget::Changes, end().await?, format);
            while wait.pause().await && end().await?.is_some_and(|end_us| end_us < now_us) {}
            if let Some(end_us) = end().await?.filter(|end_us| *end_us < now_us && format == OutputFormat::Table) {
                output::eprint(format!(
                    "warning: the archive ends at {}, so a later change of the key is not found; check the time of the target",
                    time::utc(end_us)
                ));
            }
            return self.plan(repository).await;
        }
        let mut planned = self.plan(repository).await;
        if is_not_archived(&planned) {
            let wait =
                ArchiveWait::start(self.to_time.map_or(WaitTarget::Record, WaitTarget::Time), end().await?, format);
            while is_not_archived(&planned) && wait.pause().await {
                planned = self.plan(repository).await;
            }
        }
        if is_not_archived(&planned) && self.to_time.is_some_and(|us| us > time::now_us()) {
            let next = "that time is in the future; choose an earlier one, or use --to-latest".to_owned();
            return planned.map_err(|e| Hint { what: e.to_string(), next, exit: Exit::Failed }.into());
        }
        planned
    }

    /// Plans the restore, and shows progress if that takes long.
    async fn plan(&self, repository: &Repository) -> anyhow::Result<RestorePlan> {
        let mut progress: Option<Progress> = None;
        let show = async {
            loop {
                tokio::time::sleep(PLANNING_PROGRESS).await;
                let names = repository.access().await.map_or(0, |access| access.names_listed());
                progress.get_or_insert_with(|| Progress::names("locate")).update(names, 0, String::new);
            }
        };
        // The test restores of a node send no requests about versions. It audits the end of the log itself.
        let plan = if self.read_only { plan_keys } else { plan_with_versions };
        let planned = tokio::select! {
            planned = plan(repository, self.target(), self.timeline, self.prefix.as_deref()) => planned,
            never = show => never,
        };
        progress.inspect(Progress::clear);
        planned.map_err(|e| match e {
            UnknownTarget(what) => {
                let listed = if self.before.is_some() { "base backups" } else { "restore points" };
                let next = format!("check the spelling; `mainstay backup list` shows the {listed}");
                Hint { what, next, exit: Exit::NotFound }.into()
            }
            e => e.into(),
        })
    }
}

/// Whether planning failed because the target lies after the end of the archive.
fn is_not_archived(planned: &anyhow::Result<RestorePlan>) -> bool {
    planned.as_ref().is_err_and(|e| matches!(e.downcast_ref(), Some(AfterArchive { .. } | NotArchived { .. })))
}

#[derive(Serialize)]
struct RestoreReport<'a> {
    plan: &'a RestorePlan,
    #[serde(flatten)]
    restored: Summary,
    /// By how much the cluster's time was ahead of the repository's at the end of the archive. Only with `--read-only`.
    #[serde(skip_serializing_if = "Option::is_none")]
    time_offset_us: Option<i64>,
}

#[expect(clippy::disallowed_methods, reason = "measures this process for its operator; nothing depends on it")]
fn clock() -> Instant {
    Instant::now()
}

pub(crate) async fn run(global: &GlobalArgs, args: RestoreArgs) -> anyhow::Result<Exit> {
    let prints_keys = args.prefix.is_some();
    let done = choose_directory_and_restore(global, args).await;
    if done.is_err() && prints_keys {
        crate::incomplete_output::mark_output_in_time().await;
    }
    done
}

async fn choose_directory_and_restore(global: &GlobalArgs, mut args: RestoreArgs) -> anyhow::Result<Exit> {
    let source = args.source.resolve()?;
    // The keys of a prefix are only printed, so they must not pass through the directory of a node.
    if let Some(node) = source.node.as_ref().filter(|_| args.data.is_none() && args.prefix.is_none()) {
        args.data = Some(node.directory(args.dry_run)?);
    }
    if let Some(data) = args.data.clone() {
        return until_interrupted(global, args, &source, &data).await;
    }
    let data = PrivateDirectory::temporary().context("choose a directory with --data")?;
    until_interrupted(global, args, &source, data.path()).await
}

async fn until_interrupted(
    global: &GlobalArgs,
    args: RestoreArgs,
    source: &Source,
    data: &Path,
) -> anyhow::Result<Exit> {
    let stop = CancellationToken::new();
    let next = if args.prefix.is_some() || args.dry_run {
        "run the same command again"
    } else {
        "run the same command again to continue it"
    };
    match interruptible(&stop, Box::pin(open_and_restore(global, args, source, data, &stop))).await {
        Some(ended) if ended.result.is_ok() || !ended.is_interrupted => ended.result,
        _ => {
            Err(Hint { what: "the restore was interrupted".to_owned(), next: next.to_owned(), exit: Exit::Interrupted }
                .into())
        }
    }
}

async fn open_and_restore(
    global: &GlobalArgs,
    args: RestoreArgs,
    source: &Source,
    data: &Path,
    stop: &CancellationToken,
) -> anyhow::Result<Exit> {
    let mut repository = args.past.apply(source.open()?)?;
    // The node of an instant restore needs the newest keys. The plan has the warning.
    if !args.instant {
        repository = repository.with_older_keys(|_| ());
    }
    if args.read_only || args.dry_run {
        repository = repository.without_damage_reports();
    }
    // A bucket in a lost region never answers, and the operator must not wait for the end of the retries.
    let instead = source.copy_advice().map(|advice| format!("; {advice}")).unwrap_or_default();
    let repository = args.rate.limit(repository).with_retries(stop.clone(), move |error, left| {
        let minutes = left.as_secs().div_ceil(60);
        output::eprint(format!("waiting for the repository, for up to {minutes} more min: {error}{instead}"));
    });
    let restored = restore(global, &args, source, &repository, data, stop).await;
    let attempt = FailedRequest {
        repository: &repository,
        target: args.target(),
        timeline: args.timeline,
        format: global.output,
    };
    let Err(error) = restored else { return restored };
    let copy_advice = source.copy_advice().filter(|_| source::may_be_lost(&error));
    let advised = stop.run_until_cancelled(attempt.advise(Err(error))).await.context("interrupted")?;
    advised.map_err(|error| source::with_advice(error, copy_advice))
}

async fn restore(
    global: &GlobalArgs,
    args: &RestoreArgs,
    source: &Source,
    repository: &Repository,
    data: &Path,
    stop: &CancellationToken,
) -> anyhow::Result<Exit> {
    let started = clock();
    let began_us = time::now_us();
    let planning = async {
        let planned = args.plan_when_archived(global, repository).await;
        if args.to_time.is_some() {
            warn_about_time(repository, &planned, args.timeline).await;
        }
        let mut planned = planned?;
        if args.timeline.is_none() && repository.as_of().is_none() {
            source.check_copy(repository, &mut planned).await?;
        }
        if args.dry_run { dry_run::run(global.output, args, repository, planned).await } else { Ok(planned) }
    };
    let plan = stop.run_until_cancelled(planning).await.context("interrupted")??;
    let exit = |plan: &RestorePlan| if plan.problems.is_empty() { Exit::Ok } else { Exit::Warnings };
    if args.dry_run {
        return Ok(exit(&plan));
    }
    if global.output == OutputFormat::Table {
        output::eprint(plan.to_string());
    }
    let locate = started.elapsed();
    let contents = Arc::new(Mutex::new(Contents::default()));
    let found = Arc::clone(&contents);
    let options = RestoreOptions {
        inspect: Arc::new(move |data| *found.lock() = Contents::of(data)),
        new_cluster: args.new_cluster.then(new_cluster),
        progress: show_progress(),
        warn: |text| output::eprint(format!("warning: {text}")),
        instant: args.instant,
        read_only: args.read_only,
        stop: stop.clone(),
        ..RestoreOptions::default()
    };
    if args.prefix.is_some() {
        let announce = |followed: &RestorePlan| announce_plan(global.output, &plan, followed);
        return Ok(exit(&keys::restore_and_print(repository, &plan, data, &options, announce).await?));
    }
    let (followed, restored) = mainstay_backup::restore(repository, &plan, data, &options).await?;
    announce_plan(global.output, &plan, &followed);
    let exit = exit(&followed);
    let plan = followed;
    let NewestSettings { settings, doubt } = newest_settings(&plan, contents.lock().settings.take());
    // The library has left a record already. Only the command knows the operator's decision, and when the planning began.
    if !args.new_cluster {
        let begun = Recovery::of_restore(&plan, &restored, time::now_us()).with_failure(args.failed_at);
        // Other nodes cannot read old versions.
        let restored_base = begun.restored_base.filter(|_| repository.as_of().is_none());
        leave_record(
            data,
            Recovery { began_us, restored_base, takes_over: args.take_over, ..begun },
            settings.as_ref(),
        )?;
    }
    let finished = FinishedRestore { args, source, repository, data, locate, result: &restored, settings, doubt };
    let restored = finished.summary();
    let time_offset_us =
        if args.read_only { time_offset(repository, plan.cluster, plan.timeline).await? } else { None };
    let text = finished.text(&restored, &contents.lock());
    output::print(global.output, &RestoreReport { plan: &plan, restored, time_offset_us }, || text)?;
    Ok(exit)
}

/// Says what the user does not know yet about the plan that was followed.
fn announce_plan(format: OutputFormat, planned: &RestorePlan, followed: &RestorePlan) {
    match format {
        OutputFormat::Table if followed != planned => output::eprint(format!("the plan has changed: {followed}")),
        // The output has only keys.
        OutputFormat::Json if followed.prefix.is_some() => {
            output::eprint(format!("target: {}", followed.target));
            followed.remarks().for_each(|Remark { level, text }| output::eprint(format!("{level}: {text}")));
        }
        OutputFormat::Json => followed.unchecked_end.iter().for_each(|text| output::eprint(format!("warning: {text}"))),
        OutputFormat::Table => {}
    }
}

/// The newest settings of the old cluster that are known.
struct NewestSettings {
    settings: Option<StoredSettings>,
    /// A note for the user, if only the settings in the restored data are known.
    doubt: Option<&'static str>,
}

fn newest_settings(plan: &RestorePlan, in_data: Option<StoredSettings>) -> NewestSettings {
    let recorded = plan.settings.clone().map(StoredSettings::from);
    if plan.answer == TargetMatch::EndOfArchive && plan.newer_timeline.is_none() {
        // A successor that has failed at once may still have had those of the moment to which it was restored.
        let is_own = in_data.as_ref().is_some_and(|settings| settings.timeline == plan.timeline.0);
        return NewestSettings { settings: if is_own { in_data } else { recorded.or(in_data) }, doubt: None };
    }
    let doubt = "the command has the settings of the restored moment, because this repository records no newer ones; check them, \
                 above all backup.keep";
    NewestSettings { doubt: recorded.is_none().then_some(doubt), settings: recorded.or(in_data) }
}

/// Writes the recovery record for the restored node. It carries `--take-over` and the old mode, so a failure is an error.
fn leave_record(data: &Path, recovery: Recovery, settings: Option<&StoredSettings>) -> anyhow::Result<()> {
    // A cluster still archives while its clients are cut off, so such a time may be right.
    if let Some(FailureTime { us, precision_us }) = recovery.failure()
        && us.saturating_add(precision_us.max(1_000_000)) < recovery.kept_until_us
    {
        output::eprint(format!(
            "warning: the restored data has writes from after --failed-at {}, and the RTO will count from then; if that time is \
             wrong, restore again before you start the node",
            time::utc_seconds(us)
        ));
    }
    StoredSettings::add_to_recovery(settings, recovery).leave_in(&*Env::real().fs, data).map_err(|e| {
        let what = format!("the data is restored, but the record of this recovery is incomplete: {e}");
        let next =
            "you can start the node with --take-over, and set the old mode with `mainstay cluster mode`".to_owned();
        Hint { what, next, exit: Exit::Failed }.into()
    })
}

/// Warns if the time of the cluster was wrong at the target. If the target was not found, a wrong time may be why.
async fn warn_about_time(repository: &Repository, planned: &anyhow::Result<RestorePlan>, timeline: Option<TimelineId>) {
    let at_end = async {
        let latest = plan(repository, Target::Latest, timeline).await.ok()?;
        time_offset(repository, latest.cluster, latest.timeline).await.ok()?.filter(|us| is_wrong_time(*us))
    };
    let (place, offset_us) = match planned {
        Ok(plan) => ("there", plan.time_offset_us),
        Err(e) if matches!(e.downcast_ref(), Some(mainstay_backup::Error::Store { .. } | WrongClock { .. })) => return,
        Err(_) => ("at the end of the archive", at_end.await),
    };
    offset_us.into_iter().for_each(|offset_us| output::eprint(wrong_time_warning(place, offset_us)));
}

/// Returns the warning that the time of the cluster was ahead by `offset_us` at a place in the archive.
pub(crate) fn wrong_time_warning(place: &str, offset_us: i64) -> String {
    let difference = size::millis(offset_us.unsigned_abs() / 1000);
    let what = match offset_us > 0 {
        true => "ahead of the clock of the repository",
        false => "behind the clock of the repository, unless those writes were archived or copied that late",
    };
    format!(
        "warning: this may be another moment than you mean: {place}, the time of the cluster was {difference} {what}"
    )
}

fn new_cluster() -> ClusterId {
    let env = Env::real();
    ClusterId(u128::from(env.rng.next_u64()) << 64 | u128::from(env.rng.next_u64()))
}

pub(crate) fn show_progress() -> Arc<dyn Fn(RestorePhase, u64, u64) + Send + Sync> {
    let shown: Mutex<Option<(RestorePhase, Progress)>> = Mutex::new(None);
    Arc::new(move |phase, done, total| {
        let mut shown = shown.lock();
        if shown.as_ref().is_none_or(|(p, _)| *p != phase) {
            if let Some((_, old)) = shown.take() {
                old.clear();
            }
            let progress = match phase {
                RestorePhase::Fetch => Progress::bytes("fetch", total),
                RestorePhase::Replay => Progress::records("replay", total),
                RestorePhase::Finish => return,
            };
            *shown = Some((phase, progress));
        }
        if let Some((_, progress)) = shown.as_mut() {
            progress.update(done, total, String::new);
        }
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: RestoreArgs,
    }

    fn parse(more: &[&str]) -> Result<String, clap::Error> {
        let all = [&["x", "--repository", "file:///r", "--data", "d"], more].concat();
        TestCli::try_parse_from(all).map(|j| format!("{:?}", j.args.target()))
    }

    #[test]
    fn exactly_one_target_is_required() {
        for (flags, target) in [
            (&["--to-latest"][..], Target::Latest),
            (&["--to-lsn", "7"], Target::Lsn(Lsn(7))),
            (&["--to-time", "@7"], Target::Time(CommitTs(7))),
            (&["--to-restore-point", "p"], Target::Point("p")),
            (&["--before", "k"], Target::Before("k")),
        ] {
            assert_eq!(parse(flags).unwrap(), format!("{target:?}"));
        }
        assert!(parse(&["--to-time", "-15m"]).unwrap().starts_with("Time("));
        assert!(parse(&[]).is_err());
        assert!(parse(&["--to-latest", "--take-over", "--new-cluster"]).is_err());
        assert!(parse(&["--to-latest", "--take-over", "--prefix", "a"]).is_err());
        assert!(parse(&["--to-latest", "--to-lsn", "7"]).is_err());
        assert!(parse(&["--to-time", "2026-11-23T10:00:00"]).unwrap_err().to_string().contains("append Z"));
        assert!(parse(&["--to-latest", "--timeline", "xyz"]).is_err());
    }
}
