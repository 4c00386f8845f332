//! Finds the repository of the running cluster, for commands without `--repository`.
//!
//! Releases up to 0.3.0 name their bucket without its endpoint, so the same URL may open another bucket here. That may even be
//! a copy with the right cluster ID. So only commands that just look at the repository try it.

use anyhow::Context;
use clap::Args;
use mainstay_backup::{Error, Repository};
use mainstay_engine::ClusterId;
use mainstay_node::codes::Exit;
use mainstay_proto::v1::StatusResponse;
use mainstay_status::repository_address;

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
        let repository = named_by(status, purpose == Purpose::Look, open).await?;
        match (relation::check((endpoint, status), &repository).await, purpose) {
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

/// Opens the repository that a primary names. With `may_try`, an incomplete URL is enough if the cluster's ID is there.
async fn named_by(
    status: &StatusResponse,
    may_try: bool,
    open: impl FnOnce(&str) -> mainstay_backup::Result<Repository>,
) -> anyhow::Result<Repository> {
    let archive = status.archive.as_ref().filter(|archive| !archive.repository.is_empty());
    let archive = archive.ok_or_else(|| name_it("the running cluster has no repository".to_owned()))?;
    if let Some(url) = repository_address(archive) {
        return Ok(open(url)?);
    }
    let unknown =
        format!("the primary runs an older release, which does not say at which endpoint {} is", archive.repository);
    let cluster = u128::from_str_radix(&status.cluster_id, 16).ok().filter(|_| may_try);
    let cluster = cluster.map(ClusterId).ok_or_else(|| name_it(unknown.clone()))?;
    let repository = open(&archive.repository)?;
    match repository.verify_owner(Some(cluster)).await {
        Ok(_) => Ok(repository),
        // The cluster's ID was right.
        Err(e @ (Error::NoKey(_) | Error::NotEncrypted(_))) => Err(e.into()),
        Err(e) => Err(name_it(format!("{unknown}, and trying the default one failed: {e}"))),
    }
}

#[cfg(test)]
mod tests {
    use mainstay_proto::v1::ArchiveStatus;

    use super::*;

    #[tokio::test]
    async fn the_bucket_of_an_older_primary_is_only_looked_at_and_only_if_it_has_the_clusters_id() {
        let dir = tempfile::tempdir().unwrap();
        let url = format!("file://{}", dir.path().display());
        let find = async |cluster: u128, may_try| {
            let archive = Some(ArchiveStatus { repository: "s3://bucket/prod".into(), ..Default::default() });
            let status = StatusResponse { cluster_id: ClusterId(cluster).to_string(), archive, ..Default::default() };
            // A directory stands in for the bucket.
            let open = |named: &str| {
                assert_eq!(named, "s3://bucket/prod");
                Repository::open(&url)
            };
            named_by(&status, may_try, open).await.map(drop).map_err(|e| e.to_string())
        };
        assert!(find(0xab, true).await.is_err(), "there is no repository yet");
        Repository::open(&url).unwrap().prepare_for(ClusterId(0xab)).await.unwrap();
        assert_eq!(find(0xab, true).await, Ok(()));
        assert!(find(0xcd, true).await.unwrap_err().contains(&ClusterId(0xab).to_string()));
        assert!(find(0xab, false).await.unwrap_err().contains("older release"));
    }
}
