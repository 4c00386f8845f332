//! What differs between operating systems. A node also works without `/proc`, which macOS and some sandboxes lack.

mod allocator;

use std::path::PathBuf;

pub use allocator::limit_retained_memory;
pub(crate) use allocator::trim_memory;

/// Returns a path that starts this program again.
///
/// With `/proc`, that is the running binary, even if another version has been installed since. Otherwise, it is the installed one.
#[must_use]
pub fn own_binary() -> PathBuf {
    let running = PathBuf::from("/proc/self/exe");
    if running.exists() {
        return running;
    }
    // On Linux, `current_exe` needs `/proc` too. The first argument stays valid, because a node never changes its directory.
    std::env::current_exe().unwrap_or_else(|_| std::env::args_os().next().unwrap_or_default().into())
}

/// Returns how many bytes this process has read from files, in whole MiB, if the system counts them.
pub(crate) fn bytes_read() -> Option<u64> {
    // Reading the counter raises it, and that must not look like progress.
    Some(counter("/proc/self/io", "rchar:")? >> 20 << 20)
}

/// Returns the resident memory of this process, if the system reports it.
pub(crate) fn resident_bytes() -> Option<u64> {
    Some(counter("/proc/self/status", "VmRSS:")? << 10)
}

fn counter(file: &str, name: &str) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}
