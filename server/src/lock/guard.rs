//! A second process that ends the command if `mainstay lock` itself is killed or paused. Nothing would renew the lock then.
//!
//! The guard reads [`Order`]s from its stdin, one on each line. It acts when the last deadline has come, or when the input ends. Times
//! are readings of the machine's monotonic clock, so an order that arrives late does not move them.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use mainstay_engine::clock::{Clock, OsClock};
use mainstay_node::codes::Exit;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::process_tree::ProcessTree;
use super::{CHECK_INTERVAL, STOP_SIGNALS, Signals};

/// What `mainstay lock` tells its guard. Each order replaces the last one of its kind.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// The processes to end.
    Processes(ProcessTree),
    /// When they get SIGTERM and SIGKILL. If the times are equal, they get only SIGKILL.
    Deadline { terminate_at: Duration, kill_at: Duration },
}

/// A handle to the guard process. On drop, the guard ends without killing anything.
pub(super) struct GuardProcess(Child);

impl GuardProcess {
    pub(super) fn start() -> anyhow::Result<Self> {
        let mut command = Command::new(mainstay_node::own_binary());
        command.args(["lock", "--guard", "unused-key"]).env_remove("MAINSTAY_ENDPOINTS");
        // In a group of its own, it gets no signals from the terminal.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null());
        let guard = Self(command.spawn().context("cannot start a second process of mainstay")?);
        // A guard that is paused must not pause this process, too.
        rustix::io::ioctl_fionbio(guard.0.stdin.as_ref().context("the second process has no input")?, true)?;
        Ok(guard)
    }

    pub(super) fn send(&self, order: &Order) {
        let Some((mut input, order)) = self.0.stdin.as_ref().zip(serde_json::to_string(order).ok()) else { return };
        // The command can run without a guard. The first line break ends an earlier order that was only partly written.
        let _ = input.write_all(format!("\n{order}\n").as_bytes());
    }
}

impl Drop for GuardProcess {
    fn drop(&mut self) {
        // If the guard was reaped like an orphan, another process may have its ID.
        if matches!(self.0.try_wait(), Ok(None)) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }
}

/// The orders that the guard has received.
#[derive(Default)]
struct Orders {
    unfinished_line: Vec<u8>,
    processes: Option<ProcessTree>,
    terminate_at: Option<Duration>,
    kill_at: Duration,
}

impl Orders {
    /// Reads all orders that have arrived. Returns false if the input has ended.
    fn receive(&mut self) -> bool {
        let read = io::stdin().read_to_end(&mut self.unfinished_line);
        while let Some(end) = self.unfinished_line.iter().position(|byte| *byte == b'\n') {
            match serde_json::from_slice(self.unfinished_line.drain(..=end).as_slice()) {
                Ok(Order::Processes(tree)) => self.processes = Some(tree),
                Ok(Order::Deadline { terminate_at, kill_at }) => {
                    self.terminate_at = Some(terminate_at);
                    self.kill_at = kill_at;
                }
                Err(_) => {}
            }
        }
        read.is_err_and(|e| e.kind() == ErrorKind::WouldBlock)
    }
}

pub(super) async fn run() -> anyhow::Result<Exit> {
    // systemd sends SIGTERM to every process of a service. The command may run for long after that, and still needs its guard.
    let _ignored = Signals::new(STOP_SIGNALS).context("cannot handle signals")?;
    rustix::io::ioctl_fionbio(io::stdin(), true)?;
    let mut orders = Orders::default();
    let (grace, why) = loop {
        // In this order, a pause of the guard itself cannot hide a later deadline.
        let now = OsClock.monotonic();
        if !orders.receive() {
            break (Duration::ZERO, "`mainstay lock` has died, so nothing renews the lock");
        }
        if orders.processes.is_some() && orders.terminate_at.is_some_and(|at| at <= now) {
            break (orders.kill_at.saturating_sub(now), "`mainstay lock` is paused, and the lock is about to expire");
        }
        sleep(CHECK_INTERVAL).await;
    };
    if let Some(mut processes) = orders.processes {
        processes.terminate(grace, why).await;
    }
    Ok(Exit::Ok)
}
