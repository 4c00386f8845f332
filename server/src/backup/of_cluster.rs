//! Finds the repository of the running cluster, for commands without `--repository`.

use anyhow::Context;
use clap::Args;
use mainstay_backup::Repository;
use mainstay_node::codes::Exit;
use mainstay_proto::v1::StatusResponse;

use super::key::{KeyArgs, warn};
use super::past::PastArgs;
use super::relation::{self, RepositoryMismatch};
use crate::failure::Hint;
use crate::observe::status::{ask, primary};
use crate::{GlobalArgs, connect, output};

/// A repository, by default that of the running cluster.
#[derive(Clone, Debug, Args)]
pub(crate) struct ClusterRepositoryArgs {
    /// URL of the repository: file:///DIR, s3://BUCKET/PREFIX, gs://…, az://…; default: that of the running cluster
    #[arg(long, value_name = "URL", env = "MAINSTAY_REPOSITORY", hide_env_values = true)]
    pub(super) repository: Option<String>,
    #[command(flatten)]
    pub(super) key: KeyArgs,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Change,
    Copy,
    Look,
}

impl ClusterRepositoryArgs {
    /// Opens the repository for a command that changes it.
    pub(super) async fn open(&self, global: &GlobalArgs) -> anyhow::Result<Repository> {
        self.find(global, Purpose::Change, |url| self.key.open(url)).await
    }

    /// Opens the repository for a command that copies it.
    pub(super) async fn open_to_copy(&self, global: &GlobalArgs, past: PastArgs) -> anyhow::Result<Repository> {
        self.find(global, Purpose::Copy, |url| past.apply(self.key.open(url)?.with_older_keys(warn))).await
    }

    /// Opens the repository for a command that only reports on it.
    pub(crate) async fn open_to_look(&self, global: &GlobalArgs) -> anyhow::Result<Repository> {
        self.find(global, Purpose::Look, |url| Ok(self.key.open(url)?.with_older_keys(warn))).await
    }

    /// Opens the repository for a command that reads the past of the cluster. Returns `None` if there is none.
    pub(crate) fn open_to_read(&self, primary: &StatusResponse) -> mainstay_backup::Result<Option<Repository>> {
        let of_cluster = primary.archive.as_ref().map(|archive| &archive.address).filter(|url| !url.is_empty());
        self.repository.as_ref().or(of_cluster).map(|url| Ok(self.key.open(url)?.with_older_keys(warn))).transpose()
    }

    async fn find(
        &self,
        global: &GlobalArgs,
        purpose: Purpose,
        open: impl FnOnce(&str) -> mainstay_backup::Result<Repository>,
    ) -> anyhow::Result<Repository> {
        if let Some(url) = &self.repository {
            let repository = open(url)?;
            match purpose {
                Purpose::Change => relation::check_change(global, &repository).await?,
                Purpose::Copy | Purpose::Look => relation::warn(global, &repository).await,
            }
            return Ok(repository);
        }
        let answers = ask(global).await.context("without --repository URL, a running node must name the repository")?;
        let (endpoint, status) = primary(&answers).ok_or_else(|| name_it(connect::no_primary(&answers)))?;
        let url = status.archive.as_ref().map(|archive| &archive.address).filter(|url| !url.is_empty());
        let repository = open(url.ok_or_else(|| name_it("the running cluster has no repository".to_owned()))?)?;
        match (relation::check(endpoint, status, &repository).await, purpose) {
            (Ok(Err(RepositoryMismatch { why, .. })), Purpose::Look) => output::eprint(format!("warning: {why}")),
            (Ok(Err(RepositoryMismatch { why, .. })), _) => return Err(name_it(why)),
            (Err(e), Purpose::Change) => return Err(e.into()),
            // The command meets the same error, and has advice for it.
            (Ok(Ok(_)) | Err(_), _) => {}
        }
        Ok(repository)
    }
}

fn name_it(what: String) -> anyhow::Error {
    Hint { what, next: "name the repository with --repository URL".to_owned(), exit: Exit::Failed }.into()
}
