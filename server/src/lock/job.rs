//! The command that runs under a lock.
//!
//! It stays in the process group of `mainstay lock`, so that the terminal, Ctrl-Z and pipelines work as they do without a lock. So its
//! descendants cannot be ended as a group, and `process_tree` finds them instead.

use std::io::ErrorKind;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::Context;
use futures::StreamExt;
use mainstay_node::codes::Exit;
use rustix::process::{Pid, Signal, WaitOptions, kill_process};
use signal_hook::low_level::siginfo::Origin;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, timeout};

use super::deadline::Deadline;
use super::guard::{GuardProcess, Order};
use super::process_tree::{Member, ProcessTree, list, send};
use super::{STOP_SIGNALS, Signals};
use crate::failure::Hint;
use crate::{output, system};

/// Time between two searches for the processes that remain after an orderly stop. Only Linux reports the end of each.
const REMAINING_POLL: Duration = Duration::from_millis(250);
/// Time after which the wait for those processes is explained.
const EXPLAIN_AFTER: Duration = Duration::from_secs(2);

pub(super) struct LockedCommand<'a> {
    pid: Pid,
    tree: ProcessTree,
    child_ended: unix::Signal,
    guard: &'a GuardProcess,
}

impl<'a> LockedCommand<'a> {
    /// # Errors
    /// The command cannot be started. The exit code is then that of a shell.
    pub(super) fn start(command: &mut Command, guard: &'a GuardProcess) -> anyhow::Result<Self> {
        let child_ended = unix::signal(SignalKind::child()).context("cannot handle signals")?;
        system::adopt_orphans();
        let mut tree = ProcessTree::of_later_children()?;
        // This process can be paused as soon as the command runs.
        guard.send(&Order::Processes(tree.clone()));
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
        tree.add(child.id());
        guard.send(&Order::Processes(tree.clone()));
        Ok(Self { pid: Pid::from_child(&child), tree, child_ended, guard })
    }

    /// Waits until the lock may be released, and passes on signals meanwhile. Returns how the command has ended.
    pub(super) async fn finish(&mut self, signals: &mut Signals, deadline: &Deadline<'_>) -> ExitStatus {
        let mut is_stopping = false;
        let status = loop {
            tokio::select! {
                biased;
                // This comes first, because the command may already have ended after the same Ctrl-C.
                Some(origin) = signals.next() => {
                    is_stopping |= STOP_SIGNALS.contains(&origin.signal);
                    forward(&origin, self.pid);
                }
                status = self.wait() => break status,
            }
        };
        // A shell that a signal has stopped leaves its children running, even if it has a trap.
        if is_stopping || status.signal().is_some_and(|signal| STOP_SIGNALS.contains(&signal)) {
            self.stop_remaining(signals).await;
        } else if let Some(signal) = status.signal() {
            self.terminate(deadline.grace(), &format!("the command has died of signal {signal}")).await;
        }
        status
    }

    async fn wait(&mut self) -> ExitStatus {
        loop {
            if let Some(status) = self.reap() {
                return status;
            }
            self.child_ended.recv().await;
        }
    }

    /// Reaps the orphans that this process has adopted. Returns the status of the command if that has just ended.
    fn reap(&self) -> Option<ExitStatus> {
        let mut ended = std::iter::from_fn(|| rustix::process::wait(WaitOptions::NOHANG).ok().flatten());
        ended.find(|(pid, _)| *pid == self.pid).map(|(_, status)| ExitStatus::from_raw(status.as_raw()))
    }

    /// Sends SIGTERM to the processes that the command has left, and gives them all the time that they need.
    async fn stop_remaining(&mut self, signals: &mut Signals) {
        let mut remaining = self.find_remaining();
        send(&remaining, Signal::TERM);
        // A paused process would never handle the signal.
        send(&remaining, Signal::CONT);
        let mut explain_at = Some(Instant::now() + EXPLAIN_AFTER);
        while !remaining.is_empty() {
            if explain_at.take_if(|at| *at <= Instant::now()).is_some() {
                output::eprint(format!("keeping the lock until the end of {}", list(&remaining)));
            }
            tokio::select! {
                Some(origin) = signals.next() => {
                    self.tree.running().iter().filter_map(Member::system_pid).for_each(|pid| forward(&origin, pid));
                }
                _ = timeout(REMAINING_POLL, self.child_ended.recv()) => {}
            }
            self.reap();
            remaining = self.find_remaining();
        }
    }

    /// Returns the processes that still run. The guard learns them, because it could not find them after the death of this process.
    fn find_remaining(&mut self) -> Vec<Member> {
        let remaining = self.tree.running();
        self.guard.send(&Order::Processes(self.tree.clone()));
        remaining
    }

    /// Ends the command and its descendants; see [`ProcessTree::terminate`].
    pub(super) async fn terminate(&mut self, grace: Duration, why: &str) {
        self.tree.terminate(grace, why).await;
    }
}

/// Passes a signal on to a process.
fn forward(origin: &Origin, pid: Pid) {
    let Some(signal) = Signal::from_named_raw(origin.signal) else { return };
    // The terminal sends Ctrl-C to the whole group, and many programs skip their cleanup after a second one.
    let is_from_keyboard = origin.process.is_none() && [Signal::INT, Signal::QUIT].contains(&signal);
    if !is_from_keyboard || !system::is_in_own_group(pid) {
        let _ = kill_process(pid, signal);
    }
}
