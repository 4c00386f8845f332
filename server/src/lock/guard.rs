//! A second process that kills the command if `mainstay lock` itself is killed. Nothing would renew the lock then.
//!
//! The guard reads its stdin to the end. If the last line is a process ID, it kills that process and its descendants.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{ChildStdin, Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use mainstay_node::codes::Exit;

use super::process_tree::ProcessTree;

/// A handle to the guard process. On drop, the guard ends without killing anything.
pub(super) struct GuardProcess(ChildStdin);

impl GuardProcess {
    pub(super) fn start() -> anyhow::Result<Self> {
        let mut command = Command::new(mainstay_node::own_binary());
        command.args(["lock", "--guard", "unused-key"]).env_remove("MAINSTAY_ENDPOINTS");
        // In a group of its own, it gets no signals from the terminal.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let guard = command.spawn().context("cannot start a second process of mainstay")?;
        guard.stdin.map(Self).context("the second process has no input")
    }

    /// Tells the guard which process to kill.
    pub(super) fn arm(&mut self, pid: u32) {
        self.send(&format!("{pid}\n"));
    }

    fn send(&mut self, line: &str) {
        // The command can run without a guard.
        let _ = self.0.write_all(line.as_bytes());
    }
}

impl Drop for GuardProcess {
    fn drop(&mut self) {
        self.send("done\n");
    }
}

pub(super) async fn run() -> anyhow::Result<Exit> {
    if let Some(pid) = std::io::stdin().lines().map_while(Result::ok).last().and_then(|line| line.parse().ok()) {
        ProcessTree::of(pid).terminate(Duration::ZERO).await;
    }
    Ok(Exit::Ok)
}
