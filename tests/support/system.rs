//! What differs between operating systems. A test that needs Linux says so in its attribute `ignore`.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use rustix::fs::{Mode, OFlags};
use rustix::pty;
use rustix::termios::{Winsize, tcsetwinsize};

use super::TestNode;

/// Returns a loopback address other than 127.0.0.1. macOS has only that of IPv6, which many containers lack.
pub fn second_loopback() -> &'static str {
    if TcpListener::bind("127.0.0.2:0").is_ok() { "127.0.0.2" } else { "[::1]" }
}

/// Opens a terminal with 80 columns and 24 rows. Returns the end of the user, and that of the program.
pub fn open_terminal() -> (OwnedFd, OwnedFd) {
    let keyboard = pty::openpt(pty::OpenptFlags::RDWR | pty::OpenptFlags::NOCTTY).unwrap();
    pty::grantpt(&keyboard).and_then(|()| pty::unlockpt(&keyboard)).unwrap();
    let name = pty::ptsname(&keyboard, Vec::new()).unwrap();
    let terminal = rustix::fs::open(name, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty()).unwrap();
    tcsetwinsize(&terminal, Winsize { ws_row: 24, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
    (keyboard, terminal)
}

/// Runs a command in a terminal, and returns its lines without their styles. If it takes over the screen, these are the first lines
/// that it draws after "asking the nodes", and the command is ended.
pub fn first_screen(command: &mut Command) -> Vec<String> {
    const END_OF_UPDATE: &[u8] = b"\x1b[?2026l";
    let (screen, terminal) = open_terminal();
    let child =
        command.stdin(terminal.try_clone().unwrap()).stderr(terminal.try_clone().unwrap()).stdout(terminal).spawn();
    // Only the child may keep the terminal open, or reading would never end.
    command.stdin(Stdio::null()).stderr(Stdio::null()).stdout(Stdio::null());
    let mut child = child.unwrap();
    let mut bytes = Vec::new();
    let mut screen = BufReader::new(File::from(screen));
    while screen.read_until(b'l', &mut bytes).is_ok_and(|n| n > 0) {
        match bytes.ends_with(END_OF_UPDATE) {
            true if bytes.windows(5).any(|word| word == b" quit") => break,
            true => bytes.clear(),
            false => {}
        }
    }
    let _ = child.kill();
    child.wait().unwrap();
    let text = String::from_utf8(bytes).unwrap();
    let mut parts = text.split("\x1b[");
    let plain = parts.next().unwrap().to_owned()
        + &String::from_iter(parts.map(|part| {
            let (code, text) = part.split_at(part.find(|c: char| c.is_ascii_alphabetic()).unwrap() + 1);
            if code.ends_with('H') { format!("\n{text}") } else { text.to_owned() }
        }));
    plain.lines().map(|line| line.trim_end().to_owned()).collect()
}

/// Runs a command with a terminal for its questions, on which this answer is typed. Its stdout is captured as usual.
pub fn in_terminal(command: &mut Command, answer: &str) -> Output {
    let (keyboard, terminal) = open_terminal();
    rustix::io::write(&keyboard, answer.as_bytes()).unwrap();
    let mut out = command.stdin(terminal.try_clone().unwrap()).stderr(terminal.try_clone().unwrap()).output().unwrap();
    // A terminal has no end while it is open, so this byte marks it.
    rustix::io::write(&terminal, b"\0").unwrap();
    BufReader::new(File::from(keyboard)).read_until(0, &mut out.stderr).unwrap();
    out
}

/// Whether `/proc` lists threads. Tests prefer it to `ps`, which small containers lack.
fn has_proc() -> bool {
    Path::new("/proc/self/task").exists()
}

fn ps(args: &[&str]) -> String {
    String::from_utf8_lossy(&Command::new("ps").arg("-ww").args(args).output().unwrap().stdout).trim().to_owned()
}

/// Returns the state of each thread of a process, or of the whole process, as the letter that `ps` shows.
fn states(pid: u32) -> Vec<char> {
    if !has_proc() {
        return ps(&["-o", "state=", "-p", &pid.to_string()]).chars().take(1).collect();
    }
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let texts = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok());
    texts.filter_map(|status| status.split_once("State:\t")?.1.chars().next()).collect()
}

/// Whether each thread of a process has stopped, or is in a system call that it cannot leave without stopping.
pub fn is_stopped(pid: u32) -> bool {
    !states(pid).iter().any(|state| matches!(state, 'R' | 'S' | 'I'))
}

/// Whether a process has ended, even if its parent has not noticed yet.
pub fn has_ended(pid: u32) -> bool {
    states(pid).iter().all(|state| *state == 'Z')
}

/// Returns the command lines of all processes that name this path.
pub fn commands_with(path: &Path) -> Vec<String> {
    let mut lines: Vec<_> = if has_proc() {
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        processes.filter_map(|process| std::fs::read_to_string(process.path().join("cmdline")).ok()).collect()
    } else {
        ps(&["-A", "-o", "args="]).lines().map(str::to_owned).collect()
    };
    lines.retain(|line| line.contains(path.to_str().unwrap()));
    lines
}

/// Memory measurements, which need Linux.
impl TestNode {
    /// Returns the peak memory of the process in MiB.
    pub fn peak_mib(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let line = status.lines().find_map(|l| l.strip_prefix("VmHWM:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() >> 10
    }

    /// Returns how many MiB of the process are the pages of its binary. Without optimization, they are most of an idle node.
    pub fn binary_mib(&self) -> u64 {
        let binary = std::fs::read_link(format!("/proc/{}/exe", self.pid())).unwrap();
        let maps = std::fs::read_to_string(format!("/proc/{}/smaps", self.pid())).unwrap();
        let resident = |map: &str| map.split_once("Rss:")?.1.split_whitespace().next()?.parse::<u64>().ok();
        maps.split(binary.to_str().unwrap()).skip(1).filter_map(resident).sum::<u64>() >> 10
    }
}

/// Returns a command prefix that mounts an empty file system at `dir`, which only that command sees. Needs Linux.
pub fn with_tmpfs(dir: &Path, size: &str) -> Vec<String> {
    let script = format!("mount -t tmpfs -o size={size} none \"$0\" && exec \"$@\"");
    let user: &[&str] = if rustix::process::geteuid().is_root() { &[] } else { &["--user", "--map-root-user"] };
    let words = [&["unshare", "--mount"], user, &["sh", "-c", &script, dir.to_str().unwrap()]].concat();
    words.into_iter().map(str::to_owned).collect()
}
