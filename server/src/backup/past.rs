//! `--repository-at`, and the advice for a command that fails because objects were deleted or overwritten.

use clap::Args;
use mainstay_backup::names::ObjectName;
use mainstay_backup::repository::versions::ObjectLoss;
use mainstay_backup::restore::plan::{IntactState, last_intact};
use mainstay_backup::{Error, Repository, Target};
use mainstay_engine::{CommitTs, TimelineId};
use mainstay_node::codes::Exit;
use mainstay_status::format::time;

use crate::failure::{AdvisedError, Hint, backup_step};
use crate::output::{self, OutputFormat};

const RUNBOOK: &str = "see `mainstay runbook backups-deleted`";

/// The time as of which a command reads the repository.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct PastArgs {
    /// Read the repository as it was at this time, from the old versions in its S3 bucket: '03:10 UTC', -2h
    #[arg(long, value_name = "TIME", value_parser = time::parse_failure, allow_hyphen_values = true)]
    repository_at: Option<u64>,
}

impl PastArgs {
    /// Returns the repository as of that time, if there is one.
    pub(super) fn apply(self, repository: Repository) -> mainstay_backup::Result<Repository> {
        match self.repository_at {
            Some(us) => repository.at(CommitTs(us)),
            None => Ok(repository),
        }
    }
}

/// What a command that has failed wanted from a repository.
pub(super) struct FailedRequest<'a> {
    pub(super) repository: &'a Repository,
    pub(super) target: Target<'a>,
    pub(super) timeline: Option<TimelineId>,
    pub(super) format: OutputFormat,
}

impl<'a> FailedRequest<'a> {
    pub(super) const fn latest(repository: &'a Repository, format: OutputFormat) -> Self {
        Self { repository, target: Target::Latest, timeline: None, format }
    }

    /// Adds advice to the error, if the old versions in the bucket may have what is lost.
    pub(super) async fn advise<T>(&self, result: Result<T, impl Into<anyhow::Error>>) -> anyhow::Result<T> {
        match result.map_err(|e| e.into().downcast::<Error>()) {
            Ok(done) => Ok(done),
            Err(Ok(error)) => Err(Box::pin(self.explain(error)).await),
            Err(Err(other)) => Err(other),
        }
    }

    async fn explain(&self, error: Error) -> anyhow::Error {
        let url = self.repository.url();
        let as_of = self.repository.as_of();
        let object = match &error {
            _ if !url.starts_with("s3:") || error.is_frozen() => return error.into(),
            Error::WrongKey { .. } => return with_runbook(error, "somebody else has changed the key"),
            Error::BeforeWindow { .. } | Error::NoBase { .. } if as_of.is_none() => {
                return with_runbook(error, "backups were deleted");
            }
            Error::AfterArchive { .. } | Error::NotArchived { .. } if as_of.is_some() => {
                let next =
                    "--repository-at hides what was archived after its time; choose a later one, or use --to-latest";
                return AdvisedError { error, next: next.to_owned() }.into();
            }
            Error::NoRepository(_) => Some(ObjectName::Repo),
            Error::LogCut { object, has_expired: false, .. } => Some(ObjectName::Wal(*object)),
            Error::Damaged { .. } | Error::Lost { .. } | Error::Gap { .. } => error.object(),
            Error::NoBase { .. } => None,
            _ if as_of.is_some() && error.is_not_found() => error.object(),
            _ => return error.into(),
        };
        let loss = match object {
            Some(object) => self.repository.loss_of(object).await,
            None => None,
        };
        let hint = |what, next| Hint { what, next, exit: Exit::Failed }.into();
        match (&error, loss, as_of) {
            (Error::NoRepository(_), Some(loss), _) => {
                hint(format!("the repository {url} was {loss} (no repo.json)"), self.better_time(loss.time()).await)
            }
            (Error::NoRepository(_), None, Some(at)) => hint(
                format!("{url} has no version of repo.json from before {}", time::utc_seconds(at.0)),
                "check the URL and the time; if both are right, the old versions have expired or were deleted"
                    .to_owned(),
            ),
            (Error::NoRepository(_), None, None) => error.into(),
            (_, None, None) => with_runbook(error, "objects were deleted or overwritten"),
            _ => AdvisedError { next: self.better_time(loss.and_then(ObjectLoss::time).or(as_of)).await, error }.into(),
        }
    }

    /// Returns the advice to choose a time up to `latest`, and names one if it finds it.
    async fn better_time(&self, latest: Option<CommitTs>) -> String {
        let general = format!(
            "read the old versions in the bucket, with --repository-at and a time before the accident; {RUNBOOK}"
        );
        let Some(latest) = latest else { return general };
        if self.format == OutputFormat::Table {
            output::eprint("objects are lost; searching the old versions in the bucket, for up to a minute");
        }
        // A search for a change may read the whole log.
        let target = if matches!(self.target, Target::Before(_)) { Target::Latest } else { self.target };
        let Some(IntactState { time: at, plan }) = last_intact(self.repository, latest, target, self.timeline).await
        else {
            return general;
        };
        format!(
            "use --repository-at {}, as of which the old versions in the bucket reach LSN {} ({}); {RUNBOOK}",
            time::utc_seconds(at.0),
            plan.landing_lsn,
            time::utc(plan.landing_ts.0)
        )
    }
}

/// Adds the runbook to the usual advice for an error, in case that it has this cause.
fn with_runbook(error: Error, cause: &str) -> anyhow::Error {
    let advice = format!("if {cause} and the bucket keeps versions, {RUNBOOK}");
    let next = backup_step(&error).map_or(advice.clone(), |step| format!("{step}; {advice}"));
    AdvisedError { error, next }.into()
}
