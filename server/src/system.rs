//! What differs between operating systems.

use std::fmt::Display;
use std::io::{self, IsTerminal};
use std::path::Path;

use anyhow::{Context, ensure};
use rustix::process::{Pid, Resource, Rlimit, Signal, getpgid, getpgrp, getppid, getrlimit, setrlimit};
use signal_hook::consts::SIGHUP;

/// The largest write that a pipe takes completely or not at all. POSIX guarantees 512 bytes.
pub(crate) const PIPE_BUF: usize = if cfg!(target_os = "linux") { 4096 } else { 512 };

/// Raises the soft limit of open files as far as the system allows. The usual one of 1024 or 256 is too low, because every table
/// and every connection needs an open file. If this fails, the process keeps the limit that it has.
pub fn raise_open_files() {
    let now = getrlimit(Resource::Nofile);
    let _ = higher_limits(now).find(|current| setrlimit(Resource::Nofile, Rlimit { current: *current, ..now }).is_ok());
}

/// Returns the soft limits to try, highest first. macOS reports no hard limit, but can refuse more files than its kernel allows.
fn higher_limits(now: Rlimit) -> impl Iterator<Item = Option<u64>> {
    let [soft, hard] = [now.current, now.maximum].map(|limit| limit.unwrap_or(u64::MAX));
    let powers_of_two = (0..=20).rev().map(|power| 1 << power).filter(move |files| soft < *files && *files < hard);
    std::iter::once(now.maximum).chain(powers_of_two.map(Some))
}

/// Kills this process when its parent ends, however that happens.
///
/// # Errors
/// Fails if the parent has already ended.
pub(crate) fn end_with(parent: i32) -> anyhow::Result<()> {
    watch_parent().context("cannot watch the parent process")?;
    ensure!(getppid() == Pid::from_raw(parent), "process {parent}, which started this node, has ended");
    Ok(())
}

#[cfg(target_os = "linux")]
fn watch_parent() -> io::Result<()> {
    Ok(rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?)
}

#[cfg(not(target_os = "linux"))]
#[expect(clippy::disallowed_methods, reason = "a command has no executor, and this only waits")]
fn watch_parent() -> io::Result<()> {
    let parent = getppid();
    let watch = move || {
        while getppid() == parent {
            std::thread::sleep(std::time::Duration::from_millis(200));
        }
        rustix::process::kill_process(rustix::process::getpid(), Signal::KILL)
    };
    std::thread::Builder::new().spawn(watch).map(drop)
}

/// Whether a signal may get a handler, which would undo what `nohup` or a shell has done to ignore it. Only Linux's `/proc` tells that.
/// Elsewhere, a terminal shows that `nohup` is not in use.
pub(crate) fn heeds(signal: i32) -> bool {
    let ignored = || u128::from_str_radix(&proc_status("self", "SigIgn:")?, 16).ok();
    // The lowest bit stands for signal 1.
    ignored().map_or_else(|| signal != SIGHUP || io::stderr().is_terminal(), |mask| mask >> (signal - 1) & 1 == 0)
}

/// Makes this process the parent of each descendant whose own parent ends. Only Linux can do that.
pub(crate) fn adopt_orphans() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
}

/// Whether a process has more than its first thread. Only Linux's `/proc` tells that.
pub(crate) fn has_several_threads(pid: u32) -> bool {
    proc_status(pid, "Threads:").is_some_and(|threads| threads != "1")
}

/// Whether `/proc` knows this process by another ID, as it does after `unshare --pid`.
pub(crate) fn has_foreign_proc() -> bool {
    proc_status("self", "Pid:").is_some_and(|pid| pid != std::process::id().to_string())
}

/// Whether a process is in the group of this one.
pub(crate) fn is_in_own_group(pid: Pid) -> bool {
    // In a PID namespace, a group that was started outside has the ID 0, which `rustix` cannot return.
    match proc_status("self", "NSpgid:") {
        Some(own) => proc_status(pid.as_raw_nonzero(), "NSpgid:") == Some(own),
        None => getpgid(Some(pid)) == Ok(getpgrp()),
    }
}

/// Returns a field of the status of a process, if Linux's `/proc` has it.
#[expect(clippy::disallowed_methods, reason = "this file belongs to the kernel, and has no data of a node")]
fn proc_status(process: impl Display, field: &str) -> Option<String> {
    let status = std::fs::read(format!("/proc/{process}/status")).ok()?;
    // The name of a process can be any bytes.
    Some(String::from_utf8_lossy(&status).lines().find_map(|line| line.strip_prefix(field))?.trim().to_owned())
}

/// Ends this process with a signal, as if it had no handler. Returns if that is impossible, as it is for process 1 of a container.
pub(crate) fn die_of(signal: i32) {
    if !rustix::process::getpid().is_init() {
        // This process has not failed, and its core dump could replace that of its child.
        let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
        let _ = signal_hook::low_level::emulate_default_handler(signal);
    }
}

/// Where a file system keeps its files.
#[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only Linux identifies its file systems"))]
pub(crate) enum StorageKind {
    Local,
    Memory,
    Container,
    Network,
}

/// Identifies the file system of a directory.
#[cfg(target_os = "linux")]
pub(crate) fn storage(dir: &Path) -> io::Result<StorageKind> {
    Ok(match rustix::fs::statfs(dir)?.f_type {
        0x0102_1994 | 0x8584_58f6 => StorageKind::Memory,
        0x794c_7630 => StorageKind::Container,
        0x6969 | 0xff53_4d42 | 0xfe53_4d42 => StorageKind::Network,
        _ => StorageKind::Local,
    })
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn storage(_: &Path) -> io::Result<StorageKind> {
    Err(io::Error::other("this check needs Linux"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_system_that_refuses_the_hard_limit_gets_a_lower_one() {
        let accepted = |soft, maximum, most| {
            higher_limits(Rlimit { current: Some(soft), maximum }).flatten().find(|files| *files <= most)
        };
        assert_eq!(accepted(1024, Some(5000), 5000), Some(5000));
        assert_eq!(accepted(256, None, 10_240), Some(8192));
        assert_eq!(accepted(10_000, None, 10_240), None, "the limit is never lowered");
    }
}
