//! Restores the newest backup into a scratch directory from time to time, to prove that it can be restored.
//!
//! A child process does this with the command that an operator would use. So neither its memory nor a full disk can harm
//! this node. If a whole restore is too large, it verifies a sample of what that restore needs. With a copy, the two
//! repositories take turns.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use mainstay_backup::repository::copy_variables;
use mainstay_backup::supervisor::AuditScheduler;
use mainstay_backup::supervisor::known_repository::RepositoryLocation;
use mainstay_backup::timers::scaled;
use mainstay_backup::upkeep::due::CHECK_INTERVAL;
use mainstay_backup::{Target, plan};
use mainstay_engine::store::Store;
use mainstay_engine::{Epoch, Lsn, TimelineId};
use mainstay_replication::driver::SCRATCH_DIR;
use mainstay_status::format::size::{millis_up, whole_percent};
use mainstay_tasks::spawn_blocking;
use parking_lot::Mutex;
use rustix::process::{Pid, setpriority_process};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use super::copy::CopyState;
use super::owner_session::OwnerSession;
use crate::config::Config;
use crate::events::{EventDetails, EventLog, Kind};
use crate::service::system_keys::{SystemKey, read_json, write_json};

/// Keys of the last results in the system keyspace.
const KEY: &[u8] = &[SystemKey::TestRestore as u8];
const COPY_KEY: &[u8] = &[SystemKey::TestRestore as u8, b'c'];
/// Time between the first base backup and the first test of a repository. A new or restored cluster is busy at first.
const FIRST_DELAY: Duration = Duration::from_secs(120);
/// Pause after a failed test, whose cause may have passed. It doubles with each further failure.
const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// Maximum amount of data that a test downloads.
const BYTES_MAX: u64 = 4 << 30;
/// A restore needs at most this many times the downloaded size on the disk.
const SPACE_FACTOR: u64 = 4;
/// Maximum download rate in bytes per second, as an argument.
const MAX_RATE: &str = "32MiB";
/// Beside a busy thread, this gives a test a tenth of a core. The lowest priority gives it a seventieth, so the test of a sound backup
/// could run into its timeout.
const NICENESS: i32 = 10;
const TIMEOUT: Duration = Duration::from_secs(3600);

/// The result of a test restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestRestoreResult {
    /// When the test ended, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// How long the test took, in milliseconds.
    pub ms: u64,
    /// Which part of the data was read, in percent, rounded down. Below 100, nothing was restored.
    pub percent: u64,
    /// Why the backup cannot be restored, or empty.
    pub error: String,
    /// What was tested: the URL of the repository with its options, and the timeline. Older releases leave them out.
    #[serde(default)]
    repository: String,
    #[serde(default)]
    timeline: String,
    /// Number of tests in a row that had failed before this one.
    #[serde(default)]
    earlier_failures: u32,
}

impl TestRestoreResult {
    /// Number of tests in a row that have failed, with this one.
    const fn failures(&self) -> u32 {
        if self.error.is_empty() { 0 } else { self.earlier_failures.saturating_add(1) }
    }

    /// Returns the maximum time until the next test of the same repository.
    fn pause(&self, interval: Duration) -> Duration {
        let retry = |doublings| scaled(RETRY_PAUSE).saturating_mul(2_u32.saturating_pow(doublings)).min(interval);
        self.failures().checked_sub(1).map_or(interval, retry)
    }

    /// Whether this result says anything about a timeline in a repository \[I13\].
    fn is_about(&self, repository: &str, timeline: TimelineId) -> bool {
        RepositoryLocation::of(&self.repository) == RepositoryLocation::of(repository)
            && self.timeline == timeline.to_string()
    }
}

/// The parts of the JSON of `restore`, `backup verify` and errors that name faults, or say how much was read.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ChildOutput {
    plan: ChildPlan,
    findings: Vec<ChildFinding>,
    bytes_read: u64,
    error: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ChildPlan {
    unusable: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct ChildFinding {
    object: String,
    problem: String,
}

/// Runs the test restores of one repository.
struct RepositoryTester {
    shared: TestRestoreTask,
    session: Arc<OwnerSession>,
    audits: Arc<AuditScheduler>,
    /// Set if the tested repository is the copy.
    copy_state: Option<Arc<CopyState>>,
    store: Arc<Store>,
    epoch: Epoch,
}

/// Schedules the test restores of the first repository and the copy.
#[derive(Clone, Debug)]
pub(super) struct TestRestoreTask {
    /// Time between two tests; zero turns them off.
    interval: Duration,
    key_file: Option<PathBuf>,
    copy_key_file: Option<PathBuf>,
    events: EventLog,
}

impl TestRestoreTask {
    pub(super) fn new(config: &Config, events: EventLog) -> Self {
        let key_file = config.key_file.clone();
        let copy_key_file = config.copy_key_file.clone().or_else(|| key_file.clone());
        Self { interval: Duration::from_secs(config.test_restore_interval_s), key_file, copy_key_file, events }
    }

    /// Tests regularly whether the newest backup can be restored.
    pub(super) async fn run(self, store: Arc<Store>, epoch: Epoch, session: Arc<OwnerSession>) {
        let audits = Arc::clone(session.supervisor.audits());
        let copy_state = session.copy_state.clone();
        let new = |audits, copy_state| RepositoryTester {
            shared: self.clone(),
            session: Arc::clone(&session),
            audits,
            copy_state,
            store: Arc::clone(&store),
            epoch,
        };
        let copy = copy_state.map(|copy_state| new(Arc::clone(&copy_state.audits), Some(copy_state)));
        let tests: Vec<_> = [new(audits, None)].into_iter().chain(copy).collect();
        for test in &tests {
            let last: Option<TestRestoreResult> = read_json(&store, test.key()).await.ok().flatten();
            let repository = test.audits.repository.address();
            let timeline = test.store.identity().timeline;
            test.set_result(last.filter(|last| last.is_about(repository, timeline)));
        }
        let interval = self.interval / tests.len() as u32;
        let _ = session.supervisor.bases().wait_for(|bases| bases.newest().is_some()).await;
        while !interval.is_zero() {
            let is_one_untested = tests.iter().any(|test| test.last_us().is_none() && test.end() > Lsn::ZERO);
            let last_us = tests.iter().filter_map(RepositoryTester::last_us).max().filter(|_| !is_one_untested);
            let repaired = futures::future::select_all(tests.iter().map(|test| Box::pin(test.until_repaired())));
            let repeated = futures::future::select_all(tests.iter().map(|test| Box::pin(test.until_pause_ends())));
            let next = tokio::select! {
                biased;
                () = until_due(&store, last_us, interval) => {
                    tests.iter().filter(|test| test.end() > Lsn::ZERO).min_by_key(|test| test.last_us())
                }
                (test, ..) = repaired => Some(test),
                (test, ..) = repeated => Some(test),
            };
            match next.filter(|_| session.bases().newest().is_some()) {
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

impl RepositoryTester {
    const fn key(&self) -> &'static [u8] {
        if self.copy_state.is_some() { COPY_KEY } else { KEY }
    }

    fn result(&self) -> &Mutex<Option<TestRestoreResult>> {
        self.copy_state.as_ref().map_or(&self.session.last_test_restore, |copy_state| &copy_state.test_result)
    }

    fn set_result(&self, test_result: Option<TestRestoreResult>) {
        *self.result().lock() = test_result;
    }

    fn last_us(&self) -> Option<u64> {
        self.result().lock().as_ref().map(|test| test.at_us)
    }

    /// The last record that the repository must have.
    fn end(&self) -> Lsn {
        self.copy_state.as_ref().map_or(self.session.archived.get(), |copy_state| copy_state.end())
    }

    /// Waits until the last test is to be repeated, even if it is the turn of the other repository.
    async fn until_pause_ends(&self) -> &Self {
        let Some(last) = self.result().lock().clone() else { return std::future::pending().await };
        until_due(&self.store, Some(last.at_us), last.pause(self.shared.interval)).await;
        while self.end() == Lsn::ZERO {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        self
    }

    /// Waits until the repository is repaired after a test has failed.
    async fn until_repaired(&self) -> &Self {
        loop {
            self.audits.repaired.notified().await;
            if self.result().lock().as_ref().is_some_and(|test| !test.error.is_empty()) {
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
        let repository = self.audits.repository.address().to_owned();
        let timeline = self.store.identity().timeline.to_string();
        let earlier_failures = self.result().lock().as_ref().map_or(0, TestRestoreResult::failures);
        let test_result =
            TestRestoreResult { at_us: clock.wall().0, ms, percent, error, repository, timeline, earlier_failures };
        if let Err(e) = write_json(&self.store, self.epoch, self.key(), &test_result).await {
            tracing::debug!(error = %e, "cannot remember the result of the test restore");
        }
        self.set_result(Some(test_result.clone()));
        let from = if self.copy_state.is_some() { " from the copy" } else { "" };
        if test_result.error.is_empty() {
            let part = if percent < 100 {
                format!(", but only verified {} of the data", whole_percent(percent))
            } else {
                String::new()
            };
            let text = format!("the test restore{from} succeeded in {}{part}", millis_up(ms));
            let details = EventDetails { took_ms: (percent == 100).then_some(ms), ..EventDetails::default() };
            self.shared.events.emit_with(Kind::TestRestoreSucceeded, text, details);
        } else {
            self.shared
                .events
                .emit(Kind::TestRestoreFailed, format!("the test restore{from} failed: {}", test_result.error));
            // This reads the objects that the test has reported as damaged.
            self.audits.run(self.end()).await;
        }
    }

    /// Restores everything, or verifies a sample. Returns the percentage of the data that was read.
    async fn test(&self) -> anyhow::Result<u64> {
        let timeline = self.store.identity().timeline;
        // A restore cannot notice that the newest objects are missing.
        self.audits.run(self.end()).await;
        if let Some(damage) = self.audits.status().damage {
            bail!("{}", damage.what);
        }
        let bytes = plan(&self.audits.repository, Target::Latest, Some(timeline)).await?.fetch_bytes();
        // The node removes this directory when it starts, also after a crash.
        let dir = self.store.dir().join(SCRATCH_DIR).join("test-restore");
        let fs = &self.store.env().fs;
        fs.create_dir_all(dir.parent().unwrap_or(&dir))?;
        let free = fs.free_bytes(self.store.dir()).unwrap_or(0) / 2;
        let max = BYTES_MAX.min(free / SPACE_FACTOR).max(1);
        let timeline = timeline.to_string();
        if bytes > max {
            let sample = sample_percent(bytes).to_string();
            let verify = ["backup", "verify", "--latest", "--timeline", &timeline, "--sample", &sample];
            return Ok(verified_percent(self.command(&verify).await?, bytes));
        }
        let data = dir.display().to_string();
        let restore = ["restore", "--to-latest", "--new-cluster", "--data", &data, "--timeline", &timeline];
        let result = self.command(&restore).await;
        for name in ["test-restore", "test-restore.restoring", "test-restore.restoring.lock"] {
            remove(&self.store, &dir.with_file_name(name)).await;
        }
        result.map(|_| 100)
    }

    /// Runs a command of this program with a low priority. The process ends with the future, or with this node.
    /// Returns how many bytes it has verified.
    async fn command(&self, arguments: &[&str]) -> anyhow::Result<u64> {
        let mut command = Command::new(crate::system::own_binary());
        let mut key_file = &self.shared.key_file;
        if self.copy_state.is_some() {
            key_file = &self.shared.copy_key_file;
            use_credentials_of_copy(&mut command);
        }
        let mut child = command
            .args(arguments)
            .args(["--end-with-stdin", "--max-rate", MAX_RATE, "--output", "json"])
            .args(["--repository", self.audits.repository.address()])
            .args(key_file.iter().flat_map(|file| [OsStr::new("--key-file"), file.as_os_str()]))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("cannot start a process for the test restore")?;
        // Without an ID, the call would change this process.
        if let Some(pid) = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw)
            && let Err(e) = setpriority_process(Some(pid), NICENESS)
        {
            tracing::debug!(error = %e, "cannot lower the priority of the test restore");
        }
        let _stays_open = child.stdin.take();
        check_output(&child.wait_with_output().await?).map_err(anyhow::Error::msg)
    }
}

/// Returns how much of a backup of this size a test may read.
fn sample_percent(bytes: u64) -> f64 {
    (100.0 * BYTES_MAX as f64 / bytes as f64).min(100.0)
}

/// Returns the part of a backup that a sample has covered. That can be far less than it was allowed, because it consists of whole tables.
/// 100 would stand for a restore.
fn verified_percent(bytes_read: u64, bytes: u64) -> u64 {
    (bytes_read.saturating_mul(100) / bytes.max(1)).min(99)
}

/// Fails unless a command has ended well, and has not had to do without an object. Returns how many bytes it has verified.
fn check_output(output: &Output) -> Result<u64, String> {
    // An error is the last line of stderr.
    let error = || serde_json::from_slice(output.stderr.trim_ascii_end().rsplit(|byte| *byte == b'\n').next()?).ok();
    let Some(printed): Option<ChildOutput> = serde_json::from_slice(&output.stdout).ok().or_else(error) else {
        return Err("the process ended unexpectedly".to_owned());
    };
    let findings = printed.findings.into_iter().map(|f| format!("{} {}", f.object, f.problem));
    let mut faults = printed.error.into_iter().chain(printed.plan.unusable.into_values()).chain(findings);
    faults.next().map_or(Ok(printed.bytes_read), Err)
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
    let _ = spawn_blocking(move || fs.remove_dir_all(&path).or_else(|_| fs.remove_file(&path))).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_counts_only_for_its_repository_and_timeline() {
        let repository = "s3://b/p?endpoint=http://a&region=eu".to_owned();
        let timeline = TimelineId(7);
        let test_result =
            TestRestoreResult { repository, timeline: timeline.to_string(), ..TestRestoreResult::default() };
        assert!(test_result.is_about("s3://b/p?endpoint=http://a&region=us", timeline));
        assert!(!test_result.is_about("s3://b/p?endpoint=http://b&region=eu", timeline));
        assert!(!test_result.is_about(&test_result.repository, TimelineId(8)));
        let of_older_release: TestRestoreResult =
            serde_json::from_str(r#"{"at_us":1,"ms":2,"percent":100,"error":""}"#).unwrap();
        assert!(!of_older_release.is_about(&test_result.repository, timeline));
    }

    #[test]
    fn a_failed_test_is_repeated_after_a_minute_and_then_less_and_less_often() {
        let minutes = |error: &str, earlier_failures| {
            let test_result =
                TestRestoreResult { error: error.to_owned(), earlier_failures, ..TestRestoreResult::default() };
            test_result.pause(Duration::from_secs(86_400)).as_secs() / 60
        };
        assert_eq!([0, 1, 2, 10, 11, u32::MAX].map(|n| minutes("a gap", n)), [1, 2, 4, 1024, 1440, 1440]);
        assert_eq!(minutes("", 3), 1440);
    }

    #[test]
    fn a_sample_has_the_same_size_however_large_the_backup_is() {
        let gib = |backup: u64| (sample_percent(backup << 30) / 100.0 * backup as f64).round();
        assert_eq!([1, 5, 100, 100_000].map(gib), [1.0, 4.0, 4.0, 4.0]);
    }

    #[test]
    fn a_sample_claims_only_what_it_has_read_and_never_a_restore() {
        assert_eq!([0, 9, 459, 1000, 1200].map(|read| verified_percent(read, 1000)), [0, 0, 45, 99, 99]);
    }

    #[test]
    fn the_json_of_a_command_names_the_faults() {
        let check = |stdout: &str, stderr: &str| {
            let output = Output { status: Default::default(), stdout: stdout.into(), stderr: stderr.into() };
            check_output(&output)
        };
        let fault = |why: &str| Err(why.to_owned());
        assert_eq!(check(r#"{"plan":{"problems":["an unknown name"]}}"#, "fetch: 5 %\n"), Ok(0));
        assert_eq!(check(r#"{"findings":[],"bytes_read":7}"#, ""), Ok(7));
        assert_eq!(check(r#"{"plan":{"unusable":{"a":"a is empty"}}}"#, ""), fault("a is empty"));
        assert_eq!(check(r#"{"findings":[{"object":"b","problem":"is missing"}]}"#, ""), fault("b is missing"));
        assert_eq!(check("", "fetch: 5 %\n{\"error\":\"lost\",\"object\":\"c\"}\n"), fault("lost"));
        assert_eq!(check("", "fetch: 5 %\n"), fault("the process ended unexpectedly"));
    }
}
