//! Finds the repository and the key of a restore. Flags come first, then `--config`, then the variables of the shell.
//!
//! The variables come last, because a shell that was set up for another cluster must not decide what a node's directory gets.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use mainstay_backup::{Error, Key, Repository, RestorePlan, Target, plan};
use mainstay_node::codes::Exit;
use mainstay_node::config::KEY_FILE_VARIABLE;
use mainstay_status::format::text::shell_word;
use mainstay_status::format::time::utc;

use super::node_file::{NodeFile, RepositoryUse};
use crate::backup::key::with_warnings;
use crate::failure::{Classified, Hint, classify, usage};

/// Stands for the repository of the nodes after `--repository-at`. It is no URL, so a node refuses it.
pub(super) const NEW_URL: &str = "NEW_URL";
/// Maximum time that a restore waits for the second repository, to compare it with the first one.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Args)]
pub(super) struct SourceArgs {
    /// Configuration file of the node; it supplies the repository, the key and the directory, unless flags name others
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// URL of the repository: file:///DIR, s3://BUCKET/PREFIX, gs://…, az://… [env: MAINSTAY_REPOSITORY]
    #[arg(long, value_name = "URL")]
    repository: Option<String>,
    /// File with the key of the repository, if it is encrypted [env: MAINSTAY_KEY_FILE]
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

/// What a restore reads.
pub(super) struct Source {
    pub(super) url: String,
    pub(super) key_file: Option<PathBuf>,
    pub(super) node: Option<NodeFile>,
    /// Whether the operator has named the repository on the command line.
    is_chosen: bool,
}

impl SourceArgs {
    pub(super) fn resolve(&self) -> anyhow::Result<Source> {
        let node = self.config.clone().map(NodeFile::read).transpose()?;
        let url = self.repository.clone().or_else(|| node.as_ref()?.repository().map(str::to_owned));
        let url = url.or_else(|| std::env::var("MAINSTAY_REPOSITORY").ok()).ok_or_else(|| {
            usage("no repository: give --repository URL, set MAINSTAY_REPOSITORY, or use --config with a file that has archive.repository")
        })?;
        let key_file = self.key_file.clone().or_else(|| match &node {
            // The node also falls back on the variable.
            Some(node) => node.key_file_for(&url).cloned(),
            None => std::env::var_os(KEY_FILE_VARIABLE).map(PathBuf::from),
        });
        Ok(Source { url, key_file, node, is_chosen: self.repository.is_some() })
    }
}

impl Source {
    fn use_by_node(&self) -> Option<RepositoryUse> {
        Some(self.node.as_ref()?.use_of(&self.url))
    }

    pub(super) fn open(&self) -> mainstay_backup::Result<Repository> {
        let key = self.key_file.as_deref().map(Key::read).transpose()?;
        // The environment of the service may have separate credentials for the copy.
        let is_copy = self.use_by_node() == Some(RepositoryUse::Copy);
        let open = if is_copy { Repository::open_copy } else { Repository::open_with };
        open(&self.url, key).map(with_warnings)
    }

    /// Fails if the second repository has newer data than the `first` one, which `planned` restores. The cluster has then continued
    /// there, and the file is outdated. A copy that does not answer must not block a recovery, so it becomes a problem of the plan.
    pub(super) async fn check_copy(&self, first: &Repository, planned: &mut RestorePlan) -> anyhow::Result<()> {
        let Some(node) = self.node.as_ref().filter(|_| !self.is_chosen) else { return Ok(()) };
        let Some(url) = node.copy() else { return Ok(()) };
        let reading = async {
            let key = node.key_file_for(url).map(|file| Key::read(file)).transpose()?;
            plan(&Repository::open_copy(url, key)?.without_damage_reports(), Target::Latest, None).await
        };
        let in_copy = match tokio::time::timeout(COPY_TIMEOUT, reading).await {
            Ok(Err(Error::NoRepository(_) | Error::NoBase { .. })) => return Ok(()),
            Ok(read) => read.map_err(|error| error.to_string()),
            Err(_) => Err(format!("it has not answered within {} s", COPY_TIMEOUT.as_secs())),
        };
        let in_copy = match in_copy {
            Ok(in_copy) => in_copy,
            Err(why) => {
                planned.problems.push(format!("cannot check whether the second repository has newer data: {why}"));
                return Ok(());
            }
        };
        if in_copy.cluster != planned.cluster || in_copy.landing_ts <= planned.landing_ts {
            return Ok(());
        }
        // The target may be a rollback, and a running cluster has written to both repositories meanwhile.
        let first_end = plan(first, Target::Latest, None).await.map_or(planned.landing_ts, |latest| latest.landing_ts);
        if in_copy.landing_ts <= first_end {
            return Ok(());
        }
        let what = format!(
            "{} ends at {}, but the second repository has data up to {}",
            first.url(),
            utc(first_end.0),
            utc(in_copy.landing_ts.0)
        );
        let next = format!(
            "restore from the second one: add --repository {}; to give its newer data up, add --repository {}",
            shell_word(url),
            shell_word(&self.url)
        );
        Err(Hint { what, next, exit: Exit::Failed }.into())
    }

    /// Names the second repository, if this is the first one.
    pub(super) fn copy_advice(&self) -> Option<String> {
        let copy = self.node.as_ref()?.copy().filter(|_| self.use_by_node() == Some(RepositoryUse::First))?;
        Some(format!("if this repository is lost, restore from the second one: add --repository {}", shell_word(copy)))
    }
}

/// Whether an error may mean that the repository is gone, or lacks what it should have.
pub(super) fn may_be_lost(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(
            Error::Store { .. }
                | Error::NoRepository(_)
                | Error::RepositoryGone(_)
                | Error::NoBase { .. }
                | Error::Damaged { .. }
                | Error::Lost { .. }
                | Error::LogCut { .. }
                | Error::Gap { .. }
                | Error::WrongKey { .. }
        )
    )
}

/// Puts `advice` before the usual advice for an error, which may be to create a new bucket.
pub(super) fn with_advice(error: anyhow::Error, advice: Option<String>) -> anyhow::Error {
    let Some(advice) = advice else { return error };
    let Classified { exit, next: usual } = classify(&error);
    let next = usual.map_or_else(|| advice.clone(), |usual| format!("{advice}; otherwise, {usual}"));
    Hint { what: error.to_string(), next, exit }.into()
}
