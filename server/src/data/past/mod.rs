//! The past of a cluster, at any age: the keys at a moment, and the writes between two moments.
//!
//! Each request goes to the primary first, which checks that the user may read those keys. Only if the primary answers that it no longer
//! has that moment does this process read the repository, with the credentials of its shell.

mod archive;
mod keys;
mod writes;

use std::sync::atomic::{AtomicBool, Ordering};

use clap::Args;
use mainstay_client::{Client, History, ReadOptions};
use mainstay_engine::CommitTs;
use mainstay_node::codes::Exit;
use mainstay_status::format::time::{self, Moment};
use tokio::sync::OnceCell;

use super::get::ReadArgs;
use crate::backup::ClusterRepositoryArgs;
use crate::connect::{self, FoundMoment};
use crate::failure::{AdvisedError, Hint, classify};
use crate::{GlobalArgs, output};
use archive::Archive;
pub(super) use keys::{Entries, PastKeys};
pub(super) use writes::PastWrites;

/// The repository for moments beyond the history window.
#[derive(Debug, Args)]
#[command(next_help_heading = "Beyond the history window")]
pub(super) struct PastArgs {
    #[command(flatten)]
    repository: ClusterRepositoryArgs,
}

/// The past of the keys with one prefix.
pub(super) struct Past<'a> {
    pub(super) client: Client,
    global: &'a GlobalArgs,
    args: &'a PastArgs,
    /// The start of the keys that the user has selected.
    prefix: Vec<u8>,
    /// Set when the repository is first needed. `None` if the cluster has no repository, and the user has named none.
    archive: OnceCell<Option<Archive>>,
    /// Whether the command can do without old records of the log if this shell cannot read the repository.
    log_is_optional: bool,
    has_failed_to_open: AtomicBool,
}

/// The record after which the writes since a time begin.
pub(super) struct Start {
    pub(super) after_lsn: u64,
    /// The time of that record, if nothing reaches back as far as the user has asked.
    pub(super) cut_at_us: Option<u64>,
}

impl<'a> Past<'a> {
    pub(super) fn new(global: &'a GlobalArgs, args: &'a PastArgs, prefix: &[u8]) -> anyhow::Result<Self> {
        Ok(Self {
            client: connect::client(global)?,
            global,
            args,
            prefix: prefix.to_vec(),
            archive: OnceCell::new(),
            log_is_optional: false,
            has_failed_to_open: AtomicBool::new(false),
        })
    }

    /// Lets a repository that cannot be opened count as none, as long as only the log is needed. A busy node releases its log long before
    /// its history window ends, and a command within that window must not depend on credentials.
    pub(super) fn with_optional_log(self, log_is_optional: bool) -> Self {
        Self { log_is_optional, ..self }
    }

    async fn archive(&self) -> anyhow::Result<Option<&Archive>> {
        let open = || Box::pin(Archive::open(self.global, &self.args.repository, &self.client, &self.prefix));
        Ok(self.archive.get_or_try_init(open).await?.as_ref())
    }

    /// Returns the archive for a request that the primary has refused. Returns the refusal, unless that says that the moment is gone.
    async fn archive_after(&self, refusal: mainstay_client::Error) -> anyhow::Result<&Archive> {
        if !is_gone(&refusal) {
            return Err(refusal.into());
        }
        if self.log_is_optional && refusal.code() == "LOG_GONE" {
            if !self.has_failed_to_open.load(Ordering::Relaxed)
                && let Err(error) = self.archive().await
            {
                self.has_failed_to_open.store(true, Ordering::Relaxed);
                let advice = classify(&error).next.unwrap_or_default();
                output::eprint(format!("warning: cannot read the older log in the repository: {error}; {advice}"));
            }
            if self.has_failed_to_open.load(Ordering::Relaxed) {
                return Err(refusal.into());
            }
        }
        let no_repository = "the cluster no longer has that moment, and has no repository to read it from";
        self.archive().await?.ok_or_else(|| anyhow::Error::new(refusal).context(no_repository))
    }

    /// Whether this command has turned to the repository.
    pub(super) fn reads_archive(&self) -> bool {
        matches!(self.archive.get(), Some(Some(_)))
    }

    /// Returns the LSN of the last write at or before a time, or 0.
    pub(super) async fn lsn_at(&self, time_us: u64) -> anyhow::Result<u64> {
        match self.client.lsn_at(time_us).await {
            Ok(lsn) => Ok(lsn),
            Err(refusal) => self.archive_after(refusal).await?.lsn_at(CommitTs(time_us)).await,
        }
    }

    /// Returns the position of a moment.
    pub(super) async fn find_moment(&self, moment: Moment) -> anyhow::Result<FoundMoment> {
        connect::find_moment(&self.client, moment, async |time_us| self.lsn_at(time_us).await).await
    }

    /// Returns the options for a read, with the LSN of its moment.
    pub(super) async fn read_options(&self, args: ReadArgs) -> anyhow::Result<ReadOptions> {
        connect::read_options(&self.client, args, async |time_us| self.lsn_at(time_us).await).await
    }

    /// Returns where the writes since a time begin. Time 0 stands for the start of the cluster's own history.
    pub(super) async fn start_of(&self, since_us: u64) -> anyhow::Result<Start> {
        if since_us > 0 {
            // Time 0 would stand for now.
            match self.client.lsn_at((since_us - 1).max(1)).await {
                Ok(after_lsn) => return Ok(Start { after_lsn, cut_at_us: None }),
                Err(refusal) if refusal.code() != "HISTORY_GONE" => return Err(refusal.into()),
                Err(_) => {}
            }
            if let Some(archive) = self.archive().await? {
                let start = archive.period_since(CommitTs(since_us)).await?;
                return Ok(Start { after_lsn: start.after.0, cut_at_us: start.cut_at.map(|ts| ts.0) });
            }
        }
        let of_one_key = History::key(&self.prefix[..]).limit(1);
        match self.client.history_with(of_one_key).await?.complete_since_us {
            0 => Ok(Start { after_lsn: 0, cut_at_us: None }),
            floor_us => Ok(Start { after_lsn: self.client.lsn_at(floor_us).await?, cut_at_us: Some(floor_us) }),
        }
    }

    /// Returns the first LSN that the log of the primary still has.
    pub(super) async fn oldest_in_log(&self) -> anyhow::Result<u64> {
        let status = connect::primary_status(self.global).await?;
        Ok(status.storage.map_or(0, |storage| storage.oldest_log_lsn))
    }

    /// Whether a repository can have what the cluster no longer has.
    pub(super) async fn has_archive(&self) -> anyhow::Result<bool> {
        Ok(self.archive().await?.is_some())
    }

    /// Says before which time changes are missing, if nothing reaches back far enough.
    pub(super) fn note_cut(&self, cut_at_us: Option<u64>) {
        let Some(cut_at_us) = cut_at_us else { return };
        let why = match self.archive.get() {
            Some(Some(_)) => "the repository does not have them",
            Some(None) => "the cluster no longer keeps them, and has no repository",
            None => "the cluster no longer keeps them; with --since, this command also reads the repository",
        };
        output::eprint(format!("changes before {} may be missing: {why}", time::utc(cut_at_us)));
    }
}

/// Whether an error says that the log of the cluster lacks records, and that no repository could be asked.
pub(super) fn is_log_gone(error: &anyhow::Error) -> bool {
    error.downcast_ref::<mainstay_client::Error>().is_some_and(|error| error.code() == "LOG_GONE")
}

/// Replaces the advice for a moment that is gone. The cluster's own advice is meant for a read or a watch.
pub(super) fn advise(error: anyhow::Error) -> anyhow::Error {
    if !error.downcast_ref().is_some_and(is_gone) {
        return error;
    }
    let next = "choose a later moment; if a repository has the past of this cluster, name it with --repository URL";
    Hint { what: format!("{error:#}"), next: next.to_owned(), exit: Exit::Failed }.into()
}

fn is_gone(refusal: &mainstay_client::Error) -> bool {
    matches!(refusal.code(), "HISTORY_GONE" | "LOG_GONE")
}

/// Whether an error says that the archive lacks records.
pub(super) fn is_gap(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(AdvisedError { error: mainstay_backup::Error::Gap { .. }, .. }))
}
