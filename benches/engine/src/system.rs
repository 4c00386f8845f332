//! What Linux counts for this process, and how fast the disk syncs. On other systems, the counters are `None`.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;

/// An engine that writes nothing for this long has finished its background work.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// Maximum number of `QUIET_TIME` periods to wait for an engine to stop writing.
const QUIET_ATTEMPTS: usize = 60;
const SYNCS: usize = 501;

fn counter(file: &str, name: &str) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// Returns the memory of this process in MiB, from the line of its status that starts with `name`.
pub fn memory_mib(name: &str) -> Option<u64> {
    counter("/proc/self/status", name).map(|kib| kib >> 10)
}

/// Returns what this process has read with system calls.
pub fn read_bytes() -> Option<u64> {
    counter("/proc/self/io", "rchar:")
}

/// Returns what this process has written to files on a disk, also through mapped memory. A page counts each time it becomes dirty.
pub fn written_bytes() -> Option<u64> {
    counter("/proc/self/io", "write_bytes:")
}

/// Returns what the calling thread has written to files on a disk, counted as in [`written_bytes`].
pub fn thread_written_bytes() -> Option<u64> {
    counter("/proc/thread-self/io", "write_bytes:")
}

/// Waits until this process has stopped writing, so that an engine gains nothing by falling behind with its compactions.
pub fn wait_until_quiet() {
    for _ in 0..QUIET_ATTEMPTS {
        let before = written_bytes();
        std::thread::sleep(QUIET_TIME);
        if written_bytes() == before {
            return;
        }
    }
}

/// Returns the median and the 99th percentile of the time to overwrite and sync a page of a file in `dir`.
pub fn sync_times(dir: &Path) -> Result<(Duration, Duration)> {
    let file = tempfile::tempfile_in(dir)?;
    let sync = |n| {
        let start = Instant::now();
        file.write_all_at(&[n as u8; 4096], 0)?;
        file.sync_data().map(|()| start.elapsed())
    };
    let mut times = (0..SYNCS).map(sync).collect::<Result<Vec<_>, _>>()?;
    times.sort();
    Ok((times[SYNCS / 2], times[SYNCS * 99 / 100]))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::engines;
    use crate::keys::key;

    /// Mainstay writes its log through mapped memory, which a count of system calls would miss.
    #[test]
    fn the_written_bytes_match_a_known_amount() {
        const BYTES: u64 = 16 << 20;
        // The temporary directory may be in memory.
        let dir = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
        let before = thread_written_bytes().unwrap();
        std::fs::write(dir.path().join("file"), vec![1; BYTES as usize]).unwrap();
        let counted = thread_written_bytes().unwrap() - before;
        assert!((BYTES..BYTES * 5 / 4).contains(&counted), "{counted}");

        let engine = engines::open("mainstay", &dir.path().join("store"), 256).unwrap();
        let before = written_bytes().unwrap();
        (0..BYTES / 4096).for_each(|n| engine.put(&key(n), &[1; 4096]).unwrap());
        assert!(written_bytes().unwrap() - before >= BYTES);
    }
}
