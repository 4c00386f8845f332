//! The command that runs under a lock.
//!
//! It stays in the process group of `mainstay lock`, so that the terminal, Ctrl-Z and pipelines work as they do without a lock. So its
//! descendants cannot be ended as a group, and `process_tree` finds them instead.

use std::io::ErrorKind;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::Context;
use mainstay_node::codes::Exit;
use rustix::process::{Pid, Signal, WaitOptions, getpgid, getpgrp, kill_process};
use signal_hook::low_level::siginfo::Origin;
use tokio::signal::unix::{self, SignalKind};

use super::guard::GuardProcess;
use super::process_tree::ProcessTree;
use crate::failure::Hint;
use crate::system;

pub(super) struct LockedCommand {
    pid: Pid,
    tree: ProcessTree,
    child_ended: unix::Signal,
    _guard: GuardProcess,
}

impl LockedCommand {
    /// # Errors
    /// The command cannot be started. The exit code is then that of a shell.
    pub(super) fn start(command: &mut Command, mut guard: GuardProcess) -> anyhow::Result<Self> {
        let child_ended = unix::signal(SignalKind::child()).context("cannot handle signals")?;
        system::adopt_orphans();
        let tree = ProcessTree::of_later_children()?;
        let child = command.spawn().map_err(|e| {
            let (code, next) = match e.kind() {
                ErrorKind::NotFound => {
                    (127, "check its name and its #! line; to run a line of the shell, pass `sh -c 'LINE'`")
                }
                _ => (126, "check that it is an executable file; a script needs a #! line"),
            };
            let what = format!("cannot run {:?}: {e}", command.get_program());
            Hint { what, next: next.to_owned(), exit: Exit::Command(code) }
        })?;
        guard.arm(child.id());
        Ok(Self { pid: Pid::from_child(&child), tree, child_ended, _guard: guard })
    }

    /// Waits for the end of the command. Meanwhile, it reaps the orphans that this process has adopted.
    pub(super) async fn wait(&mut self) -> ExitStatus {
        loop {
            while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
                if pid == self.pid {
                    return ExitStatus::from_raw(status.as_raw());
                }
            }
            self.child_ended.recv().await;
        }
    }

    /// Passes a signal on to the command. Must not be called after [`LockedCommand::wait`] has returned.
    pub(super) fn forward(&self, origin: &Origin) {
        let Some(signal) = Signal::from_named_raw(origin.signal) else { return };
        // The terminal sends Ctrl-C to the whole group, and many programs skip their cleanup after a second one.
        let is_from_keyboard = origin.process.is_none() && [Signal::INT, Signal::QUIT].contains(&signal);
        if !is_from_keyboard || getpgid(Some(self.pid)) != Ok(getpgrp()) {
            let _ = kill_process(self.pid, signal);
        }
    }

    /// Ends the command and its descendants.
    pub(super) async fn terminate(mut self, grace: Duration) {
        self.tree.terminate(grace).await;
    }
}
