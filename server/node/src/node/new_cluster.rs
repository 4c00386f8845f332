//! Keeps an empty node from creating a second cluster.
//!
//! A node is also empty if its disk was replaced, or if `--data` names the wrong directory. Then its repository or the copy
//! belongs to a cluster, or other nodes still send messages for its old disk.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use mainstay_backup::{Error, Repository};
use mainstay_replication::core::{Claim, Timeouts};
use mainstay_replication::driver::{Driver, Trouble};
use mainstay_status::format::text::shell_word;

use crate::archive::Archive;
use crate::config::Config;
use crate::host::Host;

/// How long an empty node waits for messages for its old disk. The members of a cluster send at least one in half that time.
const LISTEN_TIME: Duration = Timeouts::SITE.read_lease.saturating_mul(2);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// An empty node that may create a cluster.
pub(super) struct ClusterFounder<'a> {
    config: &'a Config,
    host: &'a Host,
    driver: Arc<Driver>,
    repository: Option<Repository>,
    copy: Option<Repository>,
}

impl<'a> ClusterFounder<'a> {
    /// Keeps the node from creating a cluster until [`Self::check`] allows it. Returns `None` if the node would not create one.
    /// Call this before the driver runs.
    pub(super) fn prepare(
        config: &'a Config,
        host: &'a Host,
        driver: &Arc<Driver>,
        archive: &Archive,
        has_data: bool,
    ) -> Option<Self> {
        if has_data || config.standby || !config.join.is_empty() || driver.cluster().configuration.is_some() {
            return None;
        }
        driver.set_claim(Claim::Denied("looking for a cluster that this node belongs to".to_owned()));
        Some(Self {
            config,
            host,
            driver: Arc::clone(driver),
            repository: archive.settings.repository(),
            copy: archive.settings.copy(),
        })
    }

    /// Allows the node to create a cluster if nothing shows that it belongs to one. Never returns then.
    ///
    /// # Errors
    /// The node belongs to a cluster and cannot find it. Says what the operator can do.
    pub(super) async fn check(&self) -> anyhow::Result<Infallible> {
        tokio::select! {
            ended = self.check_empty() => ended,
            () = self.has_joined() => {
                self.driver.set_claim(Claim::Undisputed);
                std::future::pending().await
            }
        }
    }

    async fn has_joined(&self) {
        while self.driver.cluster().configuration.is_none() {
            tokio::time::sleep(Timeouts::SITE.read_lease).await;
        }
    }

    async fn check_empty(&self) -> anyhow::Result<Infallible> {
        let listened = tokio::time::sleep(LISTEN_TIME);
        let first = async {
            let repository = self.repository.as_ref()?;
            self.until_answered(repository).await.then_some(repository)
        };
        // A copy that does not answer must not keep a cluster from starting.
        let copy = async {
            let copy = self.copy.as_ref()?;
            let answer = tokio::time::timeout(LISTEN_TIME, is_owned(copy)).await;
            matches!(answer, Ok(Ok(true))).then_some(copy)
        };
        let (first, copy, ()) = tokio::join!(first, copy, listened);
        self.driver.until_missed_by_is_known().await;
        let Some(why) = self.reason(first.or(copy)) else {
            self.driver.set_claim(Claim::Undisputed);
            return std::future::pending().await;
        };
        self.driver.set_claim(Claim::Denied(why.clone()));
        let refused = Trouble::CannotJoinOrLead(why.clone());
        let mut role = self.driver.role();
        let mut ready = self.driver.ready();
        tokio::select! {
            // All nodes in `--peers` are empty, too.
            _ = role.wait_for(|r| r.trouble.as_ref() == Some(&refused)) => bail!(why),
            _ = ready.wait_for(|ready| *ready) => self.driver.set_claim(Claim::Undisputed),
        }
        std::future::pending().await
    }

    /// Whether the repository belongs to a cluster. Waits until it has answered.
    async fn until_answered(&self, repository: &Repository) -> bool {
        let mut is_reported = false;
        loop {
            let error = match is_owned(repository).await {
                Ok(is_owned) => return is_owned,
                Err(error) => error,
            };
            let why = format!(
                "this node is empty, and creates a cluster only after {} has answered, which may belong to one: {error}",
                repository.url()
            );
            if !std::mem::replace(&mut is_reported, true) {
                tracing::warn!("{why}");
            }
            self.driver.set_claim(Claim::Denied(why));
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    fn reason(&self, owned: Option<&Repository>) -> Option<String> {
        let data = self.config.data.display();
        let has_files = self.host.env.fs.exists(&self.config.data.join("manifest")).unwrap_or(false);
        let state = if has_files { "has files of a store without their IDENTITY" } else { "is empty" };
        let target = if has_files { "NEW_DIR".to_owned() } else { data.to_string() };
        if let Some(addr) = self.driver.missed_by() {
            return Some(format!(
                "{data} {state}, but the node at {addr} expects data of its cluster here. To fetch the data from there, start \
                 this node with --join {addr}. If all other data is lost, use `mainstay restore`. For a new cluster, choose \
                 another port with --peer-listen"
            ));
        }
        let repository = owned?;
        let url = repository.url();
        let address = shell_word(repository.address());
        Some(format!(
            "{data} {state}, but {url} belongs to a cluster. If nodes of that cluster are running, start this one with --join \
             HOST:PORT. If not, run `mainstay restore --repository {address} --data {target} --to-latest` first. For a new cluster, \
             choose another repository"
        ))
    }
}

async fn is_owned(repository: &Repository) -> Result<bool, Error> {
    let found = match repository.verify_owner(None).await {
        Err(Error::NoRepository(_)) => repository.check_empty().await.map(|()| false),
        found => found.map(|_| true),
    };
    match found {
        Ok(is_owned) => Ok(is_owned),
        // A bucket that does not exist is an answer, too.
        Err(error) if error.is_not_found() => Ok(false),
        Err(error @ Error::Store { .. }) => Err(error),
        // Even a repository that this node cannot read belongs to a cluster.
        _ => Ok(true),
    }
}
