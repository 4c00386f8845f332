//! Restores the newest backup into a scratch directory from time to time, to prove that it can be restored.
//!
//! A child process does this with the command that an operator would use. So neither its memory nor a full disk can harm
//! this node. A repository that is too large for a whole restore is verified by sample instead.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use mainstay_backup::{Repository, Target, plan};
use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::Store;
use mainstay_engine::value::Value;
use mainstay_engine::{Epoch, Error};
use mainstay_replication::driver::SCRATCH_DIR;
use rustix::process::{Pid, setpriority_process};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::events::{Kind, emit};
use crate::service::system_keys::SystemKey;

/// Key of the last result in the system keyspace.
const KEY: &[u8] = &[SystemKey::TestRestore as u8];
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

/// What a test needs to know.
pub(super) struct TestRestore {
    pub(super) repository: Repository,
    /// File with the repository's key.
    pub(super) key_file: Option<PathBuf>,
    pub(super) store: Arc<Store>,
    pub(super) epoch: Epoch,
    pub(super) interval: Duration,
}

impl TestRestore {
    /// Waits until a test is due after `last`.
    pub(super) async fn until_due(&self, last: Option<&Tested>) {
        let wall = |at: u64| Duration::from_micros(at.saturating_sub(self.store.env().clock.wall().0));
        let interval = u64::try_from(self.interval.as_micros()).unwrap_or(u64::MAX);
        let pause = match last {
            Some(last) => wall(last.at_us.saturating_add(interval)),
            None => FIRST_DELAY.min(self.interval),
        };
        // The clock may have been wrong when the last result was stored.
        tokio::time::sleep(pause.min(self.interval)).await;
    }

    /// Tests the repository, reports a failure and remembers the result.
    pub(super) async fn run(&self) -> Tested {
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
        if tested.error.is_empty() {
            tracing::info!(ms, percent, "the test restore succeeded");
        } else {
            emit(Kind::TestRestoreFailed, format!("the test restore failed: {}", tested.error));
        }
        let store = Arc::clone(&self.store);
        let epoch = self.epoch;
        let new = tested.clone();
        let stored = tokio::task::spawn_blocking(move || remember(&store, epoch, &new)).await;
        if let Ok(Err(e)) = stored {
            tracing::debug!(error = %e, "cannot remember the result of the test restore");
        }
        tested
    }

    /// Restores everything, or verifies a sample. Returns the percentage of the data that was read.
    async fn test(&self) -> anyhow::Result<u64> {
        let timeline = self.store.identity().timeline;
        let bytes = plan(&self.repository, Target::Latest, Some(timeline)).await?.fetch_bytes();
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

    /// Runs a command of this program with a low priority. Dropping the future ends the process.
    async fn command(&self, arguments: &[&str]) -> anyhow::Result<()> {
        let child = Command::new("/proc/self/exe")
            .args(arguments)
            .args(["--max-rate", MAX_RATE, "--repository", self.repository.address()])
            .args(self.key_file.iter().flat_map(|file| [OsStr::new("--key-file"), file.as_os_str()]))
            .stdin(Stdio::null())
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
        let output = child.wait_with_output().await?;
        // Exit code 3: done, but something unimportant in the repository was ignored.
        if output.status.success() || output.status.code() == Some(3) {
            return Ok(());
        }
        let text = [output.stderr, output.stdout].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
        let reason = text.lines().find_map(|line| line.strip_prefix("error: "));
        let damaged = || text.lines().find(|line| line.contains(" is damaged") || line.contains(" is missing"));
        bail!("{}", reason.or_else(damaged).unwrap_or("the process ended unexpectedly"))
    }
}

async fn remove(store: &Arc<Store>, path: &Path) {
    let fs = Arc::clone(&store.env().fs);
    let path = path.to_owned();
    // The next test and the next start try again.
    let _ = tokio::task::spawn_blocking(move || fs.remove_dir_all(&path).or_else(|_| fs.remove_file(&path))).await;
}

/// Returns the last result that the cluster remembers. May read from the disk.
pub(super) fn recall(store: &Store) -> Option<Tested> {
    let found = store.get(Keyspace::SYSTEM, KEY).ok()??;
    serde_json::from_slice(Value::decode(&found.envelope).ok()?.data).ok()
}

/// Remembers the result in the cluster's data, so that the next primary knows it.
fn remember(store: &Store, epoch: Epoch, tested: &Tested) -> mainstay_engine::Result<()> {
    let data = serde_json::to_vec(tested).map_err(|e| Error::Stopped(e.to_string()))?;
    let mut batch = Batch::new();
    batch.put_with(Keyspace::SYSTEM, KEY, &Value::plain(&data))?;
    store.append(epoch, &batch, &[]).map(drop)
}
