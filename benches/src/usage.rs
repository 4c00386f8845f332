//! What processes cost, as Linux counts it for each thread. These figures vary much less than rates.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;

/// Processor time, and how often a thread left its processor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// Time on a processor.
    pub processor: Duration,
    /// Context switches, voluntary or not.
    pub switches: u64,
}

/// What the threads of some processes have cost so far.
#[derive(Debug)]
pub struct Usage(BTreeMap<OsString, Cost>);

impl Usage {
    /// Reads the counters of all threads of these processes.
    ///
    /// # Errors
    /// A process has ended, or this is not Linux.
    #[expect(clippy::disallowed_methods, reason = "these are not the files of a store")]
    pub fn of(processes: impl IntoIterator<Item = u32>) -> anyhow::Result<Self> {
        let mut threads = BTreeMap::new();
        for pid in processes {
            for thread in std::fs::read_dir(format!("/proc/{pid}/task")).context("a process has ended")? {
                let thread = thread?;
                threads.extend(cost(&thread.path()).map(|cost| (thread.file_name(), cost)));
            }
        }
        Ok(Self(threads))
    }

    /// Like [`Self::of`], with the children of the processes. Redis rewrites its log in a child.
    ///
    /// # Errors
    /// A process has ended, or this is not Linux.
    #[expect(clippy::disallowed_methods, reason = "these are not the files of a store")]
    pub fn with_children(processes: &[u32]) -> anyhow::Result<Self> {
        let Self(mut threads) = Self::of(processes.iter().copied())?;
        for process in std::fs::read_dir("/proc")? {
            let process = process?;
            if parent(&process.path()).is_some_and(|parent| processes.contains(&parent)) {
                threads.extend(cost(&process.path()).map(|cost| (process.file_name(), cost)));
            }
        }
        Ok(Self(threads))
    }

    /// Returns the cost since an earlier reading. A thread that has ended in between is missing from it.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Cost {
        self.0.iter().fold(Cost::default(), |sum, (thread, now)| {
            let before = earlier.0.get(thread).copied().unwrap_or_default();
            Cost {
                processor: sum.processor + now.processor.saturating_sub(before.processor),
                switches: sum.switches + now.switches.saturating_sub(before.switches),
            }
        })
    }
}

/// Returns how many bytes a process and its ended children have written to the disk.
pub(crate) fn written_bytes(process: u32) -> anyhow::Result<u64> {
    let counters = std::fs::read_to_string(format!("/proc/{process}/io"))?;
    let written = counters.lines().find_map(|line| line.strip_prefix("write_bytes:"));
    Ok(written.context("the system does not count written bytes")?.trim().parse()?)
}

/// Returns `None` if this is no process, or if it has just ended.
fn parent(process: &Path) -> Option<u32> {
    let status = std::fs::read_to_string(process.join("status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}

/// Returns `None` if the thread has just ended.
fn cost(thread: &Path) -> Option<Cost> {
    let schedstat = std::fs::read_to_string(thread.join("schedstat")).ok()?;
    let processor = Duration::from_nanos(schedstat.split_whitespace().next()?.parse().ok()?);
    let status = std::fs::read_to_string(thread.join("status")).ok()?;
    let counts = status.lines().filter_map(|line| line.split_once("voluntary_ctxt_switches:"));
    let switches = counts.map(|(_, count)| count.trim().parse::<u64>().ok()).sum::<Option<u64>>()?;
    Some(Cost { processor, switches })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_ends_takes_nothing_from_the_cost_of_the_others() {
        let cost = |n| Cost { processor: Duration::from_micros(n), switches: n };
        let usage = |threads: [(&str, u64); 2]| Usage(threads.map(|(id, n)| (id.into(), cost(n))).into());
        let before = usage([("ends", 500), ("stays", 10)]);
        let after = usage([("stays", 15), ("new", 2)]);
        assert_eq!(after.since(&before), cost(7));
    }
}
