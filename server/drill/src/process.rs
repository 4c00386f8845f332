//! The process of a node, as its supervisor sees it. Drills, tests and benchmarks all start their nodes with this.

#![expect(
    clippy::disallowed_methods,
    reason = "a supervisor is an outside observer, with files and a clock of its own"
)]

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process, kill_process_group};

/// Time between two polls of the process. The drill's figures for starts and stops are as exact as this.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum time for a dropped process to disappear.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of lines of the log that an error quotes.
const QUOTED_LINES: usize = 8;

/// A running node process. Dropping it kills the process.
#[derive(Debug)]
pub struct NodeProcess {
    child: Child,
    log: PathBuf,
    has_exited: bool,
}

impl NodeProcess {
    /// Starts a command. Its standard error is appended to `log`, and its standard output goes to a file next to that.
    ///
    /// # Errors
    /// Fails if the files cannot be written, or the program cannot be run.
    pub fn spawn(command: &mut Command, log: &Path) -> std::io::Result<Self> {
        let stderr = File::options().create(true).append(true).open(log)?;
        let child = command.stdin(Stdio::null()).stdout(File::create(stdout_file(log))?).stderr(stderr).spawn()?;
        Ok(Self { child, log: log.to_owned(), has_exited: false })
    }

    /// Returns the process ID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns how the process has ended, or `None` while it runs.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().ok().flatten();
        self.has_exited = status.is_some();
        status
    }

    /// Sends a signal. If the process has a group of its own, `KILL` also ends its children, such as a test restore.
    ///
    /// # Errors
    /// Fails if the process is known to have exited, because its ID may belong to another one by now.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        ensure!(!self.has_exited, "the process has exited");
        let pid = Pid::from_child(&self.child);
        if signal != Signal::KILL || kill_process_group(pid, signal).is_err() {
            kill_process(pid, signal)?;
        }
        Ok(())
    }

    /// Waits for the line `ready …`, which names the node's addresses, and returns it.
    ///
    /// # Errors
    /// Fails with the end of the log if the node exits first, or takes too long.
    pub async fn ready(&mut self, timeout: Duration) -> anyhow::Result<String> {
        let line = wait(timeout, || self.first_line()).await;
        self.check_ready(line)
    }

    /// Waits for the line `ready …` like [`Self::ready`], but blocks, for use outside of a runtime.
    ///
    /// # Errors
    /// Fails with the end of the log if the node exits first, or takes too long.
    pub fn blocking_ready(&mut self, timeout: Duration) -> anyhow::Result<String> {
        let line = blocking_wait(timeout, || self.first_line());
        self.check_ready(line)
    }

    /// Waits until the process has exited.
    ///
    /// # Errors
    /// Fails if it still runs after the timeout.
    pub async fn exited(&mut self, timeout: Duration) -> anyhow::Result<ExitStatus> {
        wait(timeout, || self.exit_status()).await.context("the process does not exit")
    }

    /// Waits for the exit like [`Self::exited`], but blocks, for use outside of a runtime.
    ///
    /// # Errors
    /// Fails if the process still runs after the timeout.
    pub fn blocking_exited(&mut self, timeout: Duration) -> anyhow::Result<ExitStatus> {
        blocking_wait(timeout, || self.exit_status()).context("the process does not exit")
    }

    /// Returns the first line of the standard output, which is empty if the process has exited without one.
    fn first_line(&mut self) -> Option<String> {
        let has_exited = self.exit_status().is_some();
        let printed = fs::read_to_string(stdout_file(&self.log)).unwrap_or_default();
        printed.split_once('\n').map(|(line, _)| line.to_owned()).or_else(|| has_exited.then(String::new))
    }

    fn check_ready(&self, line: Option<String>) -> anyhow::Result<String> {
        line.filter(|line| line.starts_with("ready ")).ok_or_else(|| {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            let skipped = log.lines().count().saturating_sub(QUOTED_LINES);
            anyhow!("its log ends with:\n{}", log.lines().skip(skipped).collect::<Vec<_>>().join("\n"))
        })
    }
}

impl Drop for NodeProcess {
    /// Waits until the process is gone, because it could still create files in its directory.
    fn drop(&mut self) {
        if self.signal(Signal::KILL).is_ok() {
            let _ = self.blocking_exited(KILL_TIMEOUT);
        }
    }
}

/// Returns the address of a port, such as `http`, in the line `ready …`.
#[must_use]
pub fn address<'a>(ready: &'a str, port: &str) -> Option<&'a str> {
    ready.split(' ').find_map(|word| word.strip_prefix(port)?.strip_prefix('='))
}

fn stdout_file(log: &Path) -> PathBuf {
    log.with_extension("out")
}

async fn wait<T>(timeout: Duration, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let end = Instant::now() + timeout;
    loop {
        match look() {
            None if Instant::now() < end => tokio::time::sleep(POLL_INTERVAL).await,
            found => return found,
        }
    }
}

fn blocking_wait<T>(timeout: Duration, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let end = Instant::now() + timeout;
    loop {
        match look() {
            None if Instant::now() < end => std::thread::sleep(POLL_INTERVAL),
            found => return found,
        }
    }
}
