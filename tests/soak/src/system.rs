//! What differs between operating systems.

/// Whether a process has a connection between these ports. The kernel's table of all connections would take too long to read.
#[cfg(target_os = "linux")]
pub(crate) fn connects(pid: u32, from: u16, to: u16) -> bool {
    use std::net::{SocketAddr, TcpStream};

    use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
    let find = || {
        let process = pidfd_open(Pid::from_raw(pid.try_into().ok()?)?, PidfdFlags::empty()).ok()?;
        let files = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
        let copies = files.filter_map(|file| {
            pidfd_getfd(&process, file.file_name().to_str()?.parse().ok()?, PidfdGetfdFlags::empty()).ok()
        });
        let has_port = |address: std::io::Result<SocketAddr>, port| address.is_ok_and(|a| a.port() == port);
        copies.map(TcpStream::from).find(|s| has_port(s.local_addr(), from) && has_port(s.peer_addr(), to))
    };
    find().is_some()
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn connects(pid: u32, from: u16, to: u16) -> bool {
    mainstay_drill::system::connection_owner(from, to, &[pid]).is_some()
}
