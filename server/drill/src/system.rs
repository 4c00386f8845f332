//! What differs between operating systems. The choice is made at run time, so that Linux can test both ways.

#![expect(clippy::disallowed_methods, reason = "the drill is an outside observer of its machine")]

use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

/// Whether the network between nodes can be cut. For that, its proxies must find out which node connects.
#[must_use]
pub fn can_cut() -> bool {
    static FINDS_OWNER: LazyLock<bool> = LazyLock::new(|| owner_of_own_connection(connection_owner).is_some());
    *FINDS_OWNER
}

/// Opens a connection, and asks `find` for its owner.
fn owner_of_own_connection(find: impl Fn(u16, u16, &[u32]) -> Option<u32>) -> Option<u32> {
    let listener = TcpListener::bind("127.0.0.1:0").ok()?;
    let stream = TcpStream::connect(listener.local_addr().ok()?).ok()?;
    find(stream.local_addr().ok()?.port(), stream.peer_addr().ok()?.port(), &[std::process::id()])
}

/// Returns which of these processes has a TCP connection from the port `local` to the port `remote`.
#[must_use]
pub fn connection_owner(local: u16, remote: u16, pids: &[u32]) -> Option<u32> {
    if Path::new("/proc/net/tcp").exists() {
        owner_in_proc(local, remote, pids)
    } else {
        owner_by_lsof(local, remote, pids)
    }
}

fn owner_in_proc(local: u16, remote: u16, pids: &[u32]) -> Option<u32> {
    let mut tables = ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().flat_map(std::fs::read_to_string);
    let socket = tables.find_map(|table| Some(format!("socket:[{}]", inode(&table, local, remote)?)))?;
    pids.iter().copied().find(|pid| {
        let files = std::fs::read_dir(format!("/proc/{pid}/fd"));
        let mut links = files.into_iter().flatten().flatten().filter_map(|f| std::fs::read_link(f.path()).ok());
        links.any(|link| link.as_os_str() == socket.as_str())
    })
}

/// Returns the inode of a connection from the kernel's table. Its columns are: number, local
/// address, remote address, state, queues, timer, retransmits, user, timeout, inode.
fn inode(table: &str, local: u16, remote: u16) -> Option<&str> {
    let has_port = |address: &str, port: u16| address.ends_with(&format!(":{port:04X}"));
    table.lines().find_map(|line| {
        let columns: Vec<&str> = line.split_ascii_whitespace().collect();
        match columns.as_slice() {
            [_, from, to, _, _, _, _, _, _, inode, ..] if has_port(from, local) && has_port(to, remote) => Some(*inode),
            _ => None,
        }
    })
}

/// `lsof` prints `p123` for each process, and then a line like `n127.0.0.1:50000->127.0.0.1:7401` for each of its connections.
fn owner_by_lsof(local: u16, remote: u16, pids: &[u32]) -> Option<u32> {
    let pids = pids.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    // It must not look up names or make calls that can block. Its exit code is 1 even if only one of the processes has ended.
    let flags = ["-b", "-w", "-n", "-P", "-Fpn", "-a", "-p", &pids, &format!("-iTCP:{local}")];
    let printed = Command::new("lsof").args(flags).output().ok()?.stdout;
    let mut pid = None;
    for line in String::from_utf8_lossy(&printed).lines() {
        if let Some(number) = line.strip_prefix('p') {
            pid = number.parse().ok();
        } else if line.contains(&format!(":{local}->")) && line.ends_with(&format!(":{remote}")) {
            return pid;
        }
    }
    None
}

/// Returns a path that starts this program again. On Linux, `current_exe` needs `/proc`.
pub(super) fn own_binary() -> Option<PathBuf> {
    std::env::current_exe().ok().or_else(|| Some(std::env::args_os().next()?.into()))
}

/// Returns the path at which this process sees an absolute path in the mount namespace of another one. Only Linux has those.
#[must_use]
pub fn in_namespace_of(pid: u32, path: &Path) -> PathBuf {
    format!("/proc/{pid}/root{}", path.display()).into()
}

/// The time that all processors have spent since the machine started.
#[derive(Clone, Copy, Debug)]
pub(super) struct CpuTicks {
    pub(super) total: u64,
    pub(super) idle: u64,
}

impl CpuTicks {
    /// Returns the share of the time since an earlier reading in which the processors were idle.
    pub(super) fn idle_since(self, earlier: Self) -> f64 {
        self.idle.saturating_sub(earlier.idle) as f64 / self.total.saturating_sub(earlier.total).max(1) as f64
    }

    /// Returns `None` unless this is Linux.
    pub(super) fn now() -> Option<Self> {
        let text = String::from_utf8(std::fs::read("/proc/stat").ok()?).ok()?;
        let ticks: Vec<u64> = text.lines().next()?.split_whitespace().filter_map(|n| n.parse().ok()).take(8).collect();
        // A processor that waits for the disk is free, too.
        let idle = ticks.get(3..5)?.iter().sum();
        Some(Self { total: ticks.iter().sum(), idle })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs lsof"]
    fn lsof_finds_the_process_that_has_connected() {
        let mut ended = Command::new("true").spawn().unwrap();
        ended.wait().unwrap();
        let own = std::process::id();
        let parent = std::os::unix::process::parent_id();
        let among = |pids: &[u32]| owner_of_own_connection(|local, remote, _| owner_by_lsof(local, remote, pids));
        assert_eq!(among(&[parent, ended.id(), own]), Some(own));
        assert_eq!(among(&[parent]), None);
        assert_eq!(owner_of_own_connection(|local, remote, pids| owner_by_lsof(remote, local, pids)), None);
    }
}
