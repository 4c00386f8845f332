//! Backups for an embedded [`Db`]: a continuous archive of its log, and base backups.
//!
//! They use the parts of a node, on a thread of their own. So `mainstay restore` and the other commands work on the
//! repository, and a node that serves the directory continues it.

mod local;
mod open;
mod status;
mod succeed;
mod thread;
mod writer;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::{Duration, SystemTime};

use mainstay_engine::{CommitTs, Db, Env, Lsn, Options};

use crate::catalog::settings::{KEEP, REPOSITORY, SCHEDULE, SettingsRecord};
use crate::owner::succession::OperatorDecision;
use crate::repository::NEWEST_DATA_FORMAT;
use crate::upkeep::retention::RetentionPolicy;
use crate::upkeep::schedule::Schedule;
use crate::{Error, Key, Repository, Result, Target, plan, restore};
use status::SharedState;
pub use status::Status;
use thread::{BackupThread, CLOSE_TIMEOUT, OpenedWith, OwnRuntime, on_own_thread};

/// Tells how well a [`Db`] is protected. Clones are cheap.
///
/// The backups belong to the database, and go on if this is dropped. No write ever waits for them. When the database
/// closes, it spends up to ten seconds on uploading the rest, and its next start uploads what is left then.
///
/// ```
/// use std::time::Duration;
///
/// use mainstay_backup::Backups;
///
/// # let dir = tempfile::tempdir()?;
/// # let data = dir.path().join("data");
/// # let url = format!("file://{}/bucket", dir.path().display());
/// let (db, backups) = Backups::builder(url).open(data)?;
/// db.put("order/1", "paid")?;
/// backups.flush(Duration::from_secs(60))?;
/// assert_eq!(backups.status().rpo, Some(Duration::ZERO));
/// backups.close(db)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Backups(Arc<SharedState>);

/// The options of [`Backups`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `open` or `start`"]
pub struct Builder {
    url: String,
    schedule: Option<String>,
    keep: Option<String>,
    key_file: Option<PathBuf>,
    decision: OperatorDecision,
    options: Options,
    #[cfg(test)]
    repository: Option<Repository>,
}

#[derive(Debug)]
struct CheckedOptions {
    repository: Repository,
    schedule: Schedule,
    keep: Option<RetentionPolicy>,
    decision: OperatorDecision,
    stored: SettingsRecord,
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

    /// Returns the options for this repository. [`Builder::open`] then opens or restores a database with its backups.
    pub fn builder(url: impl Into<String>) -> Builder {
        Builder {
            url: url.into(),
            schedule: None,
            keep: None,
            key_file: None,
            decision: OperatorDecision::None,
            options: Options::default(),
            #[cfg(test)]
            repository: None,
        }
    }

    /// Returns the present state. After the database has closed, it is the state that closing has reached.
    #[must_use]
    pub fn status(&self) -> Status {
        self.0.status()
    }

    /// Uploads at once, and blocks until all writes so far are archived and there is a base backup.
    ///
    /// Any later owner of the repository sees these writes. It can take 30 minutes to notice that objects of the repository were
    /// deleted. Until then, this and [`Status::rpo`] do not know of it.
    ///
    /// # Errors
    /// `Unprotected` with the reason, if that is not so after `timeout`.
    pub fn flush(&self, timeout: Duration) -> Result<()> {
        self.0.flush(timeout)
    }

    /// [`Db::close`], which also says whether the repository has all writes. While the database has other clones, it flushes.
    ///
    /// # Errors
    /// `Unprotected` with the reason, if writes may exist only in the directory. Those of [`Db::close`].
    pub fn close(&self, db: Db) -> Result<()> {
        db.close()?;
        if self.0.is_all_confirmed() { Ok(()) } else { self.flush(CLOSE_TIMEOUT) }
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

    /// Says that the previous database of the repository is to be fenced, without waiting until it has closed or has been silent for a
    /// minute.
    ///
    /// With [`Builder::open`], that one may still be running. If it has written or closed since a restore, the restored
    /// directory takes over only with this option. With [`Builder::start`], the backups then wait for the minute all the same.
    pub fn take_over(self, is_gone: bool) -> Self {
        Self { decision: if is_gone { OperatorDecision::TakeOver } else { OperatorDecision::None }, ..self }
    }

    /// The options of the database that this opens or restores, such as [`Options::with_memory_limit`].
    pub fn options(self, options: Options) -> Self {
        Self { options, ..self }
    }

    /// Opens the database in `dir` with its backups. If `dir` is empty or behind, this first restores the latest state. It creates a
    /// new database only if the repository is empty, too.
    ///
    /// Before a restore, it waits until the previous database has closed or has been silent for a minute; see
    /// [`Builder::take_over`]. After a crash, it also takes at least 15 s, so that an outage of the repository cannot oust a healthy
    /// database.
    ///
    /// The result has every write that [`Backups::flush`] has confirmed. Once the database knows that
    /// another one has taken over, its writes fail with [`Fenced`](mainstay_engine::Error::Fenced).
    ///
    /// A directory with data also opens while the repository is out of reach.
    ///
    /// # Errors
    /// `Owned` if another writer goes on using the repository. `NotOpened` if the directory has writes that a restore would lose.
    /// `Store` if the directory is empty and the repository is out of reach. Those of a restore, [`Db::open`] and
    /// [`Builder::start`].
    pub fn open(self, dir: impl AsRef<Path>) -> Result<(Db, Backups)> {
        let dir = absolute(dir.as_ref())?;
        on_own_thread(&dir, || open::open(&self, &dir))
    }

    /// Restores the last write at or before `time` into the empty directory `dir`, and returns its LSN. The repository keeps its owner.
    ///
    /// [`Db::open`] reads the result. To continue from there, open it with [`Builder::take_over`] and [`Builder::open`].
    ///
    /// # Errors
    /// The directory is not empty, or the repository does not have that moment. The error says which ones it has. A time after the last
    /// upload is only known if the database has closed.
    pub fn restore_to_time(&self, dir: impl AsRef<Path>, time: SystemTime) -> Result<Lsn> {
        let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.restore(dir.as_ref(), Target::Time(CommitTs(u64::try_from(since.as_micros()).unwrap_or(u64::MAX))))
    }

    /// As [`Builder::restore_to_time`], for the state just after the write that has returned `lsn`.
    ///
    /// # Errors
    /// Those of `restore_to_time`.
    pub fn restore_to_lsn(&self, dir: impl AsRef<Path>, lsn: Lsn) -> Result<Lsn> {
        self.restore(dir.as_ref(), Target::Lsn(lsn))
    }

    fn restore(&self, dir: &Path, target: Target<'_>) -> Result<Lsn> {
        let dir = absolute(dir)?;
        let repository = self.check(&dir)?.repository;
        let options = succeed::restore_options(&self.options);
        on_own_thread(&dir, || {
            OwnRuntime::new(&dir)?.block_on(async {
                let plan = match (plan(&repository, target, None).await, target) {
                    (Err(late @ Error::AfterArchive { .. }), Target::Time(time))
                        if time <= repository.env().clock.wall() =>
                    {
                        let latest = plan(&repository, Target::Latest, None).await?;
                        Some(latest)
                            .filter(|plan| plan.closed_fence.is_some() && plan.landing_ts <= time)
                            .ok_or(late)?
                    }
                    (planned, _) => planned?,
                };
                let (plan, restored) = restore(&repository, &plan, &dir, &options).await?;
                plan.problems.iter().for_each(|problem| tracing::warn!("backups: {problem}"));
                Ok(restored.lsn)
            })
        })
    }

    /// Starts the backups of a database that is open already. It is never restored, and accepts writes whatever the repository says.
    ///
    /// # Errors
    /// An option is invalid, and as [`Backups::start`].
    pub fn start(self, db: &Db) -> Result<Backups> {
        self.check(db.store().dir())?.start(db, None)
    }

    /// Uses `repository` instead of opening the URL.
    #[cfg(test)]
    pub(crate) fn within(self, repository: Repository) -> Self {
        Self { repository: Some(repository), ..self }
    }

    fn check(&self, data: &Path) -> Result<CheckedOptions> {
        let invalid = |name| move |what| Error::Option { name, what };
        let schedule: Schedule =
            self.schedule.as_deref().unwrap_or("every 24h").parse().map_err(invalid("schedule"))?;
        schedule.warning().inspect(|warning| tracing::warn!("backups: the schedule {warning}"));
        let keep = self.keep.as_ref().filter(|text| *text != "all");
        let keep: Option<RetentionPolicy> = keep.map(|text| text.parse()).transpose().map_err(invalid("keep"))?;
        let invalid_url = |what: &str| Err(Error::Url { url: self.url.clone(), what: what.to_owned() });
        // It would be taken to start at the root.
        if self.url.strip_prefix("file:").is_some_and(|path| !path.starts_with('/')) {
            return invalid_url("the path must be absolute, as in file:///dir");
        }
        let key = self.key_file.as_deref().map(Key::read).transpose()?;
        let mut stored =
            SettingsRecord { key_id: key.as_ref().map(Key::id).unwrap_or_default(), ..SettingsRecord::default() };
        // A failed sync of a restore is an error, and must not end the program.
        let repository =
            Repository::open_with(&self.url, key)?.with_env(Env { fatal: Arc::new(|_| ()), ..Env::real() });
        #[cfg(test)]
        let repository = self.repository.clone().unwrap_or(repository);
        repository.warnings().iter().for_each(|warning| tracing::warn!("backups: {warning}"));
        if repository.is_within(data) {
            return invalid_url("it would be lost together with the database; choose a directory outside of that");
        }
        repository.follow_data_format(Arc::new(AtomicU32::new(NEWEST_DATA_FORMAT)));
        let address = Some(repository.address().to_owned());
        let values = [
            (REPOSITORY, address),
            (SCHEDULE, self.schedule.clone()),
            (KEEP, keep.as_ref().map(RetentionPolicy::to_string)),
        ];
        stored.values = values.into_iter().filter_map(|(name, text)| Some((name.to_owned(), text?))).collect();
        Ok(CheckedOptions { repository, schedule, keep, decision: self.decision, stored })
    }
}

impl CheckedOptions {
    fn start(self, db: &Db, opened: Option<OpenedWith>) -> Result<Backups> {
        let shared = Arc::new(SharedState::default());
        db.start_archiver(|store| BackupThread::start(store, self, Arc::clone(&shared), opened))?;
        Ok(Backups(shared))
    }
}

/// Makes `dir` absolute, because the program may change its working directory.
fn absolute(dir: &Path) -> Result<PathBuf> {
    Ok(std::path::absolute(dir).map_err(|e| mainstay_engine::Error::io("open", dir, e))?)
}
