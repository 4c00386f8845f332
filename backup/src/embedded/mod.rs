//! Backups for an embedded [`Db`]: a continuous archive of its log, and base backups.
//!
//! They use the parts of a node, on a thread of their own. So `mainstay restore` and the other commands work on the
//! repository, and a node that serves the directory continues it.

mod status;
mod writer;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::thread::JoinHandle;
use std::time::Duration;

use mainstay_engine::Db;
use mainstay_engine::store::Store;
use tokio_util::sync::CancellationToken;

use crate::catalog::settings::{KEEP, REPOSITORY, SCHEDULE, Settings};
use crate::owner::succession::Decision;
use crate::repository::NEWEST_DATA_FORMAT;
use crate::upkeep::retention::Policy;
use crate::upkeep::schedule::Schedule;
use crate::{Error, Key, Repository, Result};
use status::Shared;
pub use status::Status;
use writer::Worker;

/// Maximum time for which closing the database uploads the rest.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which it then waits for a file access that hangs.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Tells how well a [`Db`] is protected. Clones are cheap.
///
/// The backups belong to the database, and go on if this is dropped. No write ever waits for them. When the database
/// closes, it spends up to ten seconds on uploading the rest, and its next start uploads what is left then.
///
/// ```
/// use std::time::Duration;
///
/// use mainstay_backup::Backups;
/// use mainstay_engine::Db;
///
/// # let dir = tempfile::tempdir()?;
/// # let (data, url) = (dir.path().join("data"), format!("file://{}/bucket", dir.path().display()));
/// let db = Db::open(data)?;
/// let backups = Backups::start(&db, &url)?;
/// db.put("order/1", "paid")?;
/// backups.flush(Duration::from_secs(60))?;
/// assert_eq!(backups.status().rpo, Some(Duration::ZERO));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Backups(Arc<Shared>);

/// The options of [`Backups`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `start`"]
pub struct Builder {
    url: String,
    schedule: Option<String>,
    keep: Option<String>,
    key_file: Option<PathBuf>,
    decision: Decision,
}

/// The options after they were checked.
#[derive(Debug)]
struct Checked {
    repository: Repository,
    schedule: Schedule,
    keep: Option<Policy>,
    decision: Decision,
    stored: Settings,
}

impl Backups {
    /// Backs `db` up to `file:///dir`, `s3://bucket/prefix`, `gs://…` or `az://…`, with a base backup each day. It deletes
    /// nothing. Credentials come from the environment.
    ///
    /// This does not wait for the repository: [`Backups::status`] and [`Backups::flush`] report its problems. For a bucket, it
    /// makes `ring` the crypto provider of rustls, unless the program has installed one.
    ///
    /// # Errors
    /// The URL is invalid, the database has backups already, or it cannot be written.
    pub fn start(db: &Db, url: impl Into<String>) -> Result<Self> {
        Self::builder(url).start(db)
    }

    /// [`Backups::start`] with options.
    pub fn builder(url: impl Into<String>) -> Builder {
        Builder { url: url.into(), schedule: None, keep: None, key_file: None, decision: Decision::None }
    }

    /// Returns the present state. After the database has closed, it is the state that closing has reached.
    #[must_use]
    pub fn status(&self) -> Status {
        self.0.status()
    }

    /// Blocks until all writes so far are archived, and there is a base backup.
    ///
    /// Any later owner of the repository sees these writes. It can take 30 minutes to notice that objects of the repository were
    /// deleted. Until then, this and [`Status::rpo`] do not know of it.
    ///
    /// # Errors
    /// `Unprotected` with the reason, if that is not so after `timeout`.
    pub fn flush(&self, timeout: Duration) -> Result<()> {
        self.0.flush(timeout)
    }
}

impl Builder {
    /// When base backups are taken: `every 6h`, or a cron expression in UTC such as `0 3 * * *`.
    pub fn schedule(self, schedule: impl Into<String>) -> Self {
        Self { schedule: Some(schedule.into()), ..self }
    }

    /// Deletes all that this policy does not keep, such as `7d, 30 daily`: any moment of a week, and a backup of each of 30 days.
    pub fn keep(self, policy: impl Into<String>) -> Self {
        Self { keep: Some(policy.into()), ..self }
    }

    /// Encrypts the repository with the key in this file.
    pub fn key_file(self, path: impl AsRef<Path>) -> Self {
        Self { key_file: Some(path.as_ref().to_owned()), ..self }
    }

    /// Says that the database from whose backup this one was restored is gone. Otherwise, backups begin when that one has
    /// been silent for a minute, or had closed before the restore. If it has written since the restore, they wait for that minute
    /// in any case.
    pub fn take_over(self, is_gone: bool) -> Self {
        Self { decision: if is_gone { Decision::TakeOver } else { Decision::None }, ..self }
    }

    /// Starts the backups.
    ///
    /// # Errors
    /// An option is invalid, and as [`Backups::start`].
    pub fn start(self, db: &Db) -> Result<Backups> {
        self.check(db.store().dir())?.start(db)
    }

    /// As [`Builder::start`], with this repository in the place of the URL.
    #[cfg(test)]
    pub(crate) fn start_in(self, db: &Db, repository: Repository) -> Result<Backups> {
        repository.follow_data_format(Arc::new(AtomicU32::new(NEWEST_DATA_FORMAT)));
        Checked { repository, ..self.check(db.store().dir())? }.start(db)
    }

    fn check(self, data: &Path) -> Result<Checked> {
        let invalid = |name| move |what| Error::Option { name, what };
        let schedule = self.schedule.as_deref().unwrap_or("every 24h").parse().map_err(invalid("schedule"))?;
        let keep = self.keep.filter(|text| text != "all");
        let keep: Option<Policy> = keep.map(|text| text.parse()).transpose().map_err(invalid("keep"))?;
        // Nobody may read a warning, and the mistake would delete backups.
        if let Some(warning) = keep.as_ref().and_then(Policy::warning) {
            return Err(invalid("keep")(warning.to_owned()));
        }
        let invalid_url = |what: &str| Err(Error::Url { url: self.url.clone(), what: what.to_owned() });
        match self.url.strip_prefix("file:") {
            // It would be taken to start at the root.
            Some(path) if !path.starts_with('/') => return invalid_url("the path must be absolute, as in file:///dir"),
            Some(_) => {}
            None => drop(rustls::crypto::ring::default_provider().install_default()),
        }
        let key = self.key_file.as_deref().map(Key::read).transpose()?;
        let mut stored = Settings { key_id: key.as_ref().map(Key::id).unwrap_or_default(), ..Settings::default() };
        let repository = Repository::open_with(&self.url, key)?;
        repository.warnings().iter().for_each(|warning| tracing::warn!("backups: {warning}"));
        if repository.is_within(data) {
            return invalid_url("it would be lost together with the database; choose a directory outside of that");
        }
        repository.follow_data_format(Arc::new(AtomicU32::new(NEWEST_DATA_FORMAT)));
        let address = Some(repository.address().to_owned());
        let values = [(REPOSITORY, address), (SCHEDULE, self.schedule), (KEEP, keep.as_ref().map(Policy::to_string))];
        stored.values = values.into_iter().filter_map(|(name, text)| Some((name.to_owned(), text?))).collect();
        Ok(Checked { repository, schedule, keep, decision: self.decision, stored })
    }
}

impl Checked {
    fn start(self, db: &Db) -> Result<Backups> {
        let shared = Arc::new(Shared::default());
        db.start_archiver(|store| Running::start(store, self, Arc::clone(&shared)))?;
        Ok(Backups(shared))
    }
}

/// The thread of the backups. The database drops this when it closes.
struct Running {
    closing: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl Running {
    #[expect(clippy::disallowed_methods, reason = "the program may have no runtime, or one that must not block")]
    fn start(store: &Arc<Store>, options: Checked, shared: Arc<Shared>) -> mainstay_engine::Result<Self> {
        let failed = |e| mainstay_engine::Error::io("start a thread for", store.dir(), e);
        let closing = CancellationToken::new();
        let (writer, closed) = (Worker::new(store, options, Arc::clone(&shared), closing.clone()), closing.clone());
        // A runtime must not be dropped in async code, which the caller may be.
        let (report, started) = std::sync::mpsc::sync_channel(1);
        let run = move || {
            let runtime =
                match tokio::runtime::Builder::new_current_thread().thread_name("backups").enable_all().build() {
                    Ok(runtime) => runtime,
                    Err(e) => return drop(report.send(e)),
                };
            drop(report);
            runtime.block_on(async {
                let too_late = async {
                    closed.cancelled().await;
                    tokio::time::sleep(CLOSE_TIMEOUT).await;
                };
                tokio::select! {
                    () = Box::pin(writer.run()) => {}
                    () = too_late => {}
                }
            });
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
            shared.close();
        };
        let thread = std::thread::Builder::new().name("backups".to_owned()).spawn(run).map_err(failed)?;
        let running = Self { closing, thread: Some(thread) };
        started.recv().map_or(Ok(running), |e| Err(failed(e)))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.closing.cancel();
        // A panic has been printed already.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
