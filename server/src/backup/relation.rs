//! Decides whether a repository belongs to a running cluster.
//!
//! Neither the URL nor the cluster ID is enough. A restored clone can have both, and a path names another directory on each machine.

use std::time::Duration;

use anyhow::Context;
use mainstay_backup::Repository;
use mainstay_backup::supervisor::known_repository::RepositoryLocation;
use mainstay_node::codes::Exit;
use mainstay_proto::v1::StatusResponse;

use crate::failure::Hint;
use crate::observe::status::{ask, primary};
use crate::{DEFAULT_ENDPOINT, GlobalArgs, connect, output};

/// Maximum wait for a cluster that a command does not need.
pub(super) const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a repository is a cluster's first repository or its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepositoryRelation {
    First,
    Copy,
}

pub(super) struct RepositoryMismatch {
    pub(super) why: String,
    /// Whether the repository has the cluster's timeline. It may then be the cluster's repository under another URL.
    has_timeline: bool,
}

fn is_same_place(a: &str, b: &str) -> bool {
    let directory = |url: &str| {
        url::Url::parse(url).ok().filter(|url| url.scheme() == "file")?.to_file_path().ok()?.canonicalize().ok()
    };
    RepositoryLocation::of(a) == RepositoryLocation::of(b) || directory(a).is_some_and(|a| Some(a) == directory(b))
}

/// Returns whether the settings of a node name `repository` as the first repository or as the copy.
pub(crate) fn configured(status: &StatusResponse, repository: &Repository) -> Option<RepositoryRelation> {
    let archive = status.archive.as_ref()?;
    if is_same_place(&archive.address, repository.address()) {
        return Some(RepositoryRelation::First);
    }
    // The status lacks the endpoint of the copy.
    is_same_place(&archive.copy.as_ref()?.repository, repository.url()).then_some(RepositoryRelation::Copy)
}

/// Returns what the repository is to the cluster of a primary, or why it does not belong to it.
pub(super) async fn check(
    endpoint: &str,
    status: &StatusResponse,
    repository: &Repository,
) -> mainstay_backup::Result<Result<RepositoryRelation, RepositoryMismatch>> {
    let url = repository.url();
    let timelines = repository.timelines_by_age().await?;
    // At an earlier time, the present timeline may not have begun.
    let has_timeline = timelines.iter().any(|timeline| timeline.to_string() == status.timeline)
        || repository.as_of().is_some() && status.archived_lsn > 0;
    if timelines.is_empty() {
        // If there is no repository at all, that is the better message.
        repository.verify_owner(None).await?;
    }
    let why = match configured(status, repository) {
        Some(relation) if has_timeline => return Ok(Ok(relation)),
        Some(_) => format!(
            "the cluster at {endpoint} has archived nothing in {url}, so the backups there may be those of another one"
        ),
        None => format!("{url} is neither the repository nor the copy of the cluster at {endpoint}"),
    };
    Ok(Err(RepositoryMismatch { why, has_timeline }))
}

/// Says why the repository does not belong to the cluster, if the user has named one. Fails unless its primary answers at once.
async fn mismatch(global: &GlobalArgs, repository: &Repository) -> anyhow::Result<Option<RepositoryMismatch>> {
    if global.endpoints == [DEFAULT_ENDPOINT] && !has_flag("--endpoints") {
        return Ok(None);
    }
    let answers = ask(&GlobalArgs { timeout: global.timeout.min(ASK_TIMEOUT), ..global.clone() }).await?;
    let (endpoint, status) = primary(&answers).with_context(|| connect::no_primary(&answers))?;
    Ok(check(endpoint, status, repository).await?.err())
}

/// Warns if the repository does not belong to the cluster that the user has named.
pub(crate) async fn warn(global: &GlobalArgs, repository: &Repository) {
    if let Ok(Some(RepositoryMismatch { why, .. })) = mismatch(global, repository).await {
        output::eprint(format!("warning: {why}"));
    }
}

/// Checks a repository before a change. Fails if it lacks the timeline of the cluster that the user has named. If that cluster does not
/// answer, only a repository that the user has typed may change.
pub(super) async fn check_change(global: &GlobalArgs, repository: &Repository) -> anyhow::Result<()> {
    let refusal = |what, next: &str| Err(Hint { what, next: next.to_owned(), exit: Exit::Failed }.into());
    let warning = match mismatch(global, repository).await {
        Ok(None) => return Ok(()),
        Ok(Some(RepositoryMismatch { why, has_timeline: true })) => why,
        Ok(Some(RepositoryMismatch { why, .. })) => {
            let next = "name the repository that you mean with --repository URL, and its own cluster with --endpoints; if that cluster is \
                        gone, leave --endpoints out, and unset MAINSTAY_ENDPOINTS";
            return refusal(why, next);
        }
        Err(error) => {
            let what = format!("cannot check whether {} belongs to the cluster: {error}", repository.url());
            if !has_flag("--repository") {
                return refusal(
                    what,
                    "that URL comes from MAINSTAY_REPOSITORY; if you mean it, pass it with --repository URL",
                );
            }
            what
        }
    };
    output::eprint(format!("warning: {warning}"));
    Ok(())
}

/// Whether an option is on the command line, and not only in the environment.
fn has_flag(name: &str) -> bool {
    std::env::args_os().any(|arg| arg.to_string_lossy().split('=').next() == Some(name))
}
