//! Finds and ends the descendants of a process, whatever their process groups and sessions.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use anyhow::ensure;
use mainstay_status::format::escape;
use rustix::process::{Signal, kill_process};
use serde::{Deserialize, Serialize};
use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System};
use tokio::time::{Instant, sleep_until};

use crate::{output, system};

/// Time between two polls of the process list.
const POLL: Duration = Duration::from_millis(20);

/// Maximum time to wait after SIGKILL. A process can belong to another user, or hang in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The descendants of a `mainstay lock`. Its guard gets a copy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ProcessTree {
    /// The ID of `mainstay lock`, which is never ended.
    root: u32,
    /// The processes that were found so far. They stay members if their parent ends.
    members: BTreeSet<u32>,
    /// Processes that are left alone, with their descendants.
    excluded: BTreeSet<u32>,
}

/// A member of the tree that has not ended.
pub(super) struct Member {
    pub(super) pid: u32,
    name: String,
}

impl ProcessTree {
    /// The descendants that this process gets from now on. It may have others, which a shell has started before its `exec`.
    ///
    /// # Errors
    /// The system does not list its processes, or lists them with other IDs.
    pub(super) fn of_later_children() -> anyhow::Result<Self> {
        ensure!(
            !system::has_foreign_proc(),
            "the processes in /proc belong to another PID namespace, so the command could not be ended; mount a new /proc"
        );
        let root = std::process::id();
        let mut tree = Self { root, members: [root].into(), excluded: BTreeSet::new() };
        tree.excluded = tree.running().iter().map(|member| member.pid).collect();
        ensure!(!tree.members.is_empty(), "cannot list the processes, so the command could not be ended; mount /proc");
        tree.members.retain(|pid| *pid == root);
        Ok(tree)
    }

    /// Adds a process, so that it is found even if `mainstay lock` dies.
    pub(super) fn add(&mut self, pid: u32) {
        self.members.insert(pid);
    }

    /// Sends SIGTERM, and after `grace` SIGKILL. Returns when all processes have ended. `why` is printed if one had to be killed.
    pub(super) async fn terminate(&mut self, grace: Duration, why: &str) {
        let kill_at = Instant::now() + grace;
        let mut running = self.running();
        if !grace.is_zero() {
            send(&running, Signal::TERM);
        }
        let mut killed = BTreeMap::new();
        while !running.is_empty() && Instant::now() < kill_at + KILL_TIMEOUT {
            let now = Instant::now();
            if now >= kill_at {
                send(&running, Signal::KILL);
                killed.extend(running.drain(..).map(|member| (member.pid, member)));
            }
            sleep_until(if now < kill_at { kill_at.min(now + POLL) } else { now + POLL }).await;
            running = self.running();
        }
        // Not earlier, because printing can block.
        if !killed.is_empty() {
            output::eprint(format!("warning: sent SIGKILL to {}, because {why}", list(killed.values())));
        }
        if !running.is_empty() {
            output::eprint(format!("warning: cannot end {}", list(&running)));
        }
    }

    /// Returns the members that have not ended, except the root. Parents come before their children, so that a script
    /// does not go on when its current command is killed.
    pub(super) fn running(&mut self) -> Vec<Member> {
        // This fails only on a system that `sysinfo` does not support, where `of_later_children` has refused.
        let Ok(mut system) = System::new() else {
            self.members.clear();
            return Vec::new();
        };
        system.refresh_processes_specifics(ProcessesToUpdate::All, true, ProcessRefreshKind::nothing().without_tasks());
        let all: HashMap<_, _> = system.processes().iter().map(|(pid, process)| (pid.as_u32(), process)).collect();
        let parent = |pid: &u32| all.get(pid)?.parent().map(Pid::as_u32);
        let is_topmost = |pid: &u32| all.contains_key(pid) && parent(pid).is_none_or(|p| !self.members.contains(&p));
        let mut found: Vec<_> = self.members.iter().copied().filter(is_topmost).collect();
        let mut next = 0;
        while let Some(&pid) = found.get(next) {
            found.extend(all.keys().filter(|child| parent(child) == Some(pid) && !self.excluded.contains(child)));
            next += 1;
        }
        self.members = found.iter().copied().collect();
        found.retain(|pid| *pid != self.root && is_alive(all[pid]));
        found.into_iter().map(|pid| Member { pid, name: all[&pid].name().to_string_lossy().into_owned() }).collect()
    }
}

/// Linux shows a process as a zombie as soon as its first thread has ended, although other threads still run.
fn is_alive(process: &Process) -> bool {
    process.status() != ProcessStatus::Zombie || system::has_several_threads(process.pid().as_u32())
}

pub(super) fn send<'a>(members: impl IntoIterator<Item = &'a Member>, signal: Signal) {
    for pid in members.into_iter().filter_map(Member::system_pid) {
        // It may have ended meanwhile.
        let _ = kill_process(pid, signal);
    }
}

impl Member {
    pub(super) fn system_pid(&self) -> Option<rustix::process::Pid> {
        rustix::process::Pid::from_raw(self.pid.try_into().ok()?)
    }
}

/// Names processes for a message.
pub(super) fn list<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let names = members.into_iter().map(|member| format!("{} ({})", member.pid, escape::line(&member.name)));
    match &Vec::from_iter(names)[..] {
        [one] => format!("the process {one}"),
        several => format!("the processes {}", several.join(", ")),
    }
}
