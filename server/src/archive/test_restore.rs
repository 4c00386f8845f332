//! Restores the newest backup into a scratch directory from time to time, to prove that it can be restored.
//!
//! A child process does this with the command that an operator would use. So neither its memory nor a full disk can harm
//! this node. A repository that is too large for a whole restore is verified by sample instead. With a copy, the two
//! repositories take turns.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use mainstay_backup::plan::AVOIDED;
use mainstay_backup::repository::copy_variables;
use mainstay_backup::{Target, plan};
use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::Store;
use mainstay_engine::value::Value;
use mainstay_engine::{Epoch, Error, Lsn};
use mainstay_replication::driver::SCRATCH_DIR;
use rustix::process::{Pid, setpriority_process};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use super::Archive;
use super::audit::Audits;
use super::backups::CHECK_INTERVAL;
use super::copy::Copying;
use crate::events::{Kind, emit};
use crate::service::system_keys::SystemKey;

/// Keys of the last results in the system keyspace.
const KEY: &[u8] = &[SystemKey::TestRestore as u8];
const COPY_KEY: &[u8] = &[SystemKey::TestRestore as u8, b'c'];
/// Time between the start of a primary and the first test, if none is due earlier.
const FIRST_DELAY: Duration = Duration::from_secs(600);
/// Maximum amount of data that a test downloads.
const BYTES_MAX: u64 = 4 << 30;
/// A restore needs at most this many times the downloaded size on the disk.
const SPACE_FACTOR: u64 = 4;
/// Maximum download rate in bytes per second, as an argument.
const MAX_RATE: &str = "32MiB";
const TIMEOUT: Duration = Duration::from_secs(3600);

/// The result of a test.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tested {
    /// When it ended, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// How long it took, in milliseconds.
    pub ms: u64,
    /// Which part of the data was read, in percent. Below 100, nothing was restored.
    pub percent: u64,
    /// Why the backup cannot be restored, or empty.
    pub error: String,
}

/// The tests of one repository.
struct TestRestore {
    archive: Archive,
    audits: Arc<Audits>,
    /// Set if it is the copy.
    copying: Option<Arc<Copying>>,
    store: Arc<Store>,
    epoch: Epoch,
}

impl Archive {
    /// The last test restore from the first repository.
    #[must_use]
    pub fn tested(&self) -> Option<Tested> {
        self.audits()?.tested.lock().clone()
    }

    /// Tests regularly whether the newest backup can be restored.
    pub(super) async fn test_restores(
        self,
        store: Arc<Store>,
        epoch: Epoch,
        audits: Arc<Audits>,
        copying: Option<Arc<Copying>>,
    ) {
        let new =
            |audits, copying| TestRestore { archive: self.clone(), audits, copying, store: Arc::clone(&store), epoch };
        let copy = copying.map(|copying| new(Arc::clone(&copying.audits), Some(copying)));
        let tests: Vec<_> = [new(audits, None)].into_iter().chain(copy).collect();
        for test in &tests {
            let (store, key) = (Arc::clone(&store), test.key());
            *test.audits.tested.lock() = tokio::task::spawn_blocking(move || recall(&store, key)).await.ok().flatten();
        }
        let interval = self.inner.test_interval / tests.len() as u32;
        while !interval.is_zero() {
            let repaired = futures::future::select_all(tests.iter().map(|test| Box::pin(test.until_repaired())));
            let next = tokio::select! {
                () = until_due(&store, tests.iter().filter_map(TestRestore::last_us).max(), interval) => {
                    tests.iter().filter(|test| test.end() > Lsn::ZERO).min_by_key(|test| test.last_us())
                }
                (test, ..) = repaired => Some(test),
            };
            match next.filter(|_| self.bases().newest().is_some()) {
                Some(test) => test.run().await,
                None => tokio::time::sleep(CHECK_INTERVAL).await,
            }
        }
    }
}

/// Waits until a test is due after the one that ended at `last_us`.
async fn until_due(store: &Store, last_us: Option<u64>, interval: Duration) {
    let since = |at: u64| Duration::from_micros(store.env().clock.wall().0.saturating_sub(at));
    tokio::time::sleep(last_us.map_or(FIRST_DELAY.min(interval), |at| interval.saturating_sub(since(at)))).await;
}

impl TestRestore {
    const fn key(&self) -> &'static [u8] {
        if self.copying.is_some() { COPY_KEY } else { KEY }
    }

    fn last_us(&self) -> Option<u64> {
        self.audits.tested.lock().as_ref().map(|test| test.at_us)
    }

    /// The last record that the repository must have.
    fn end(&self) -> Lsn {
        self.copying.as_ref().map_or(self.archive.archived().get(), |copying| copying.end())
    }

    /// Waits until the repository is repaired after a test has failed.
    async fn until_repaired(&self) -> &Self {
        loop {
            self.audits.repaired.notified().await;
            if self.audits.tested.lock().as_ref().is_some_and(|test| !test.error.is_empty()) {
                return self;
            }
        }
    }

    /// Tests the repository, reports a failure and remembers the result.
    async fn run(&self) {
        let clock = &self.store.env().clock;
        let started = clock.monotonic();
        let result = match tokio::time::timeout(TIMEOUT, self.test()).await {
            Ok(result) => result,
            Err(_) => Err(anyhow::anyhow!("it takes longer than an hour")),
        };
        let (percent, error) = match result {
            Ok(percent) => (percent, String::new()),
            Err(e) => (100, format!("{e:#}")),
        };
        let ms = u64::try_from(clock.monotonic().saturating_sub(started).as_millis()).unwrap_or(u64::MAX);
        let tested = Tested { at_us: clock.wall().0, ms, percent, error };
        let (store, epoch, key, new) = (Arc::clone(&self.store), self.epoch, self.key(), tested.clone());
        if let Ok(Err(e)) = tokio::task::spawn_blocking(move || remember(&store, epoch, key, &new)).await {
            tracing::debug!(error = %e, "cannot remember the result of the test restore");
        }
        *self.audits.tested.lock() = Some(tested.clone());
        let from = if self.copying.is_some() { " from the copy" } else { "" };
        if tested.error.is_empty() {
            tracing::info!(ms, percent, "the test restore{from} succeeded");
        } else {
            emit(Kind::TestRestoreFailed, format!("the test restore{from} failed: {}", tested.error));
            // This reads the objects that the error names.
            self.audits.run(self.end()).await;
        }
    }

    /// Restores everything, or verifies a sample. Returns the percentage of the data that was read.
    async fn test(&self) -> anyhow::Result<u64> {
        let timeline = self.store.identity().timeline;
        // A restore cannot notice that the newest objects are missing.
        self.audits.run(self.end()).await;
        if let Some(damage) = self.audits.checked().damage {
            bail!("{}", damage.what);
        }
        let bytes = plan(&self.audits.repository, Target::Latest, Some(timeline)).await?.fetch_bytes();
        // The node removes this directory when it starts, also after a crash.
        let dir = self.store.dir().join(SCRATCH_DIR).join("test-restore");
        let fs = &self.store.env().fs;
        fs.create_dir_all(dir.parent().unwrap_or(&dir))?;
        let free = fs.free_bytes(self.store.dir()).unwrap_or(0) / 2;
        let max = BYTES_MAX.min(free / SPACE_FACTOR).max(1);
        if bytes > max {
            let percent = (BYTES_MAX.saturating_mul(100) / bytes).clamp(1, 99);
            self.command(&["backup", "verify", "--sample", &percent.to_string()]).await?;
            return Ok(percent);
        }
        let data = dir.display().to_string();
        let timeline = timeline.to_string();
        let restore = ["restore", "--to-latest", "--new-cluster", "--data", &data, "--timeline", &timeline];
        let result = self.command(&restore).await;
        for name in ["test-restore", "test-restore.restoring", "test-restore.restoring.lock"] {
            remove(&self.store, &dir.with_file_name(name)).await;
        }
        result.map(|()| 100)
    }

    /// Runs a command of this program with a low priority. The process ends with the future, or with this node.
    async fn command(&self, arguments: &[&str]) -> anyhow::Result<()> {
        let mut command = Command::new("/proc/self/exe");
        let mut key_file = &self.archive.inner.key_file;
        if self.copying.is_some() {
            key_file = &self.archive.inner.copy_key_file;
            use_credentials_of_copy(&mut command);
        }
        let mut child = command
            .args(arguments)
            .args(["--end-with-stdin", "--max-rate", MAX_RATE, "--repository", self.audits.repository.address()])
            .args(key_file.iter().flat_map(|file| [OsStr::new("--key-file"), file.as_os_str()]))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("cannot start a process for the test restore")?;
        // Without an ID, the call would change this process.
        if let Some(pid) = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw)
            && let Err(e) = setpriority_process(Some(pid), 19)
        {
            tracing::debug!(error = %e, "cannot lower the priority of the test restore");
        }
        let _stays_open = child.stdin.take();
        let output = child.wait_with_output().await?;
        let text = [output.stderr, output.stdout].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
        // Exit code 3: done, but something in the repository was ignored. That matters if the restore had planned to use it.
        if output.status.success() || output.status.code() == Some(3) {
            let avoided = text.lines().find_map(|line| line.trim().strip_prefix("warning")?.strip_suffix(AVOIDED));
            return avoided.map_or(Ok(()), |why| Err(anyhow::anyhow!("{}", why.trim())));
        }
        let reason = text.lines().find_map(|line| line.strip_prefix("error: "));
        let damaged =
            || text.lines().find(|line| [" is damaged", " is missing", " is in cold"].iter().any(|s| line.contains(s)));
        bail!("{}", reason.or_else(damaged).unwrap_or("the process ended unexpectedly"))
    }
}

/// Gives a command the credentials of the copy in place of those for the same kind of store.
fn use_credentials_of_copy(command: &mut Command) {
    let own = copy_variables();
    let store_of = |name: &str| name.split('_').next().map(str::to_owned);
    for (name, _) in std::env::vars_os() {
        if own.iter().any(|(own, _)| store_of(own) == name.to_str().and_then(store_of)) {
            command.env_remove(name);
        }
    }
    command.envs(own);
}

async fn remove(store: &Arc<Store>, path: &Path) {
    let fs = Arc::clone(&store.env().fs);
    let path = path.to_owned();
    // The next test and the next start try again.
    let _ = tokio::task::spawn_blocking(move || fs.remove_dir_all(&path).or_else(|_| fs.remove_file(&path))).await;
}

/// Returns the last result that the cluster remembers. May read from the disk.
fn recall(store: &Store, key: &[u8]) -> Option<Tested> {
    let found = store.get(Keyspace::SYSTEM, key).ok()??;
    serde_json::from_slice(Value::decode(&found.envelope).ok()?.data).ok()
}

/// Remembers the result in the cluster's data, so that the next primary knows it.
fn remember(store: &Store, epoch: Epoch, key: &[u8], tested: &Tested) -> mainstay_engine::Result<()> {
    let data = serde_json::to_vec(tested).map_err(|e| Error::Stopped(e.to_string()))?;
    let mut batch = Batch::new();
    batch.put_with(Keyspace::SYSTEM, key, &Value::plain(&data))?;
    store.append(epoch, &batch, &[]).map(drop)
}
