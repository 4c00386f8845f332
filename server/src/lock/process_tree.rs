//! Finds and ends the descendants of a process, whatever their process groups and sessions.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use rustix::process::{Resource, Signal, getrlimit, kill_process, setrlimit};
use sysinfo::{Pid, ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System};
use tokio::time::{Instant, sleep_until};

use crate::output;

/// Time between two polls of the process list.
const POLL: Duration = Duration::from_millis(20);

/// Maximum time to wait after SIGKILL. A process can belong to another user, or hang in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct ProcessTree {
    /// The processes that were found so far. They stay members if their parent ends.
    members: BTreeSet<Pid>,
    /// Processes that are left alone, with their descendants.
    excluded: BTreeSet<Pid>,
}

impl ProcessTree {
    /// A process and its descendants.
    pub(super) fn of(root: u32) -> Self {
        Self { members: [Pid::from_u32(root)].into(), excluded: BTreeSet::new() }
    }

    /// The descendants that this process gets from now on. It may have others, which a shell has started before its `exec`.
    ///
    /// # Errors
    /// The system does not list its processes.
    pub(super) fn of_later_children() -> anyhow::Result<Self> {
        let mut tree = Self::of(std::process::id());
        // `sysinfo` raises this limit at its first use, and the children would inherit that.
        let open_files = getrlimit(Resource::Nofile);
        tree.excluded = tree.running().into_iter().collect();
        setrlimit(Resource::Nofile, open_files)?;
        ensure!(!tree.members.is_empty(), "cannot list the processes, so the command could not be ended; mount /proc");
        Ok(tree)
    }

    /// Sends SIGTERM, and after `grace` SIGKILL. Returns when all processes have ended.
    pub(super) async fn terminate(&mut self, grace: Duration) {
        let kill_at = Instant::now() + grace;
        let mut running = self.running();
        if !grace.is_zero() {
            send(&running, Signal::TERM);
        }
        while !running.is_empty() {
            let now = Instant::now();
            if now >= kill_at + KILL_TIMEOUT {
                let pids: Vec<_> = running.iter().map(Pid::to_string).collect();
                return output::eprint(format!("warning: cannot end the processes {}", pids.join(", ")));
            }
            if now >= kill_at {
                send(&running, Signal::KILL);
            }
            sleep_until(if now < kill_at { kill_at.min(now + POLL) } else { now + POLL }).await;
            running = self.running();
        }
    }

    /// Returns the members that have not ended, except this process. Parents come before their children, so that a script
    /// does not go on when its current command is killed.
    fn running(&mut self) -> Vec<Pid> {
        let mut system = System::new();
        system.refresh_processes_specifics(ProcessesToUpdate::All, true, ProcessRefreshKind::nothing().without_tasks());
        let all = system.processes();
        let parent = |pid: &Pid| all.get(pid)?.parent();
        let is_root = |pid: &Pid| all.contains_key(pid) && parent(pid).is_none_or(|p| !self.members.contains(&p));
        let mut found: Vec<_> = self.members.iter().copied().filter(is_root).collect();
        let mut next = 0;
        while let Some(&pid) = found.get(next) {
            found.extend(all.keys().filter(|child| parent(child) == Some(pid) && !self.excluded.contains(child)));
            next += 1;
        }
        self.members = found.iter().copied().collect();
        found.retain(|pid| pid.as_u32() != std::process::id() && all[pid].status() != ProcessStatus::Zombie);
        found
    }
}

fn send(pids: &[Pid], signal: Signal) {
    for pid in pids.iter().filter_map(|pid| rustix::process::Pid::from_raw(pid.as_u32().try_into().ok()?)) {
        // It may have ended meanwhile.
        let _ = kill_process(pid, signal);
    }
}
