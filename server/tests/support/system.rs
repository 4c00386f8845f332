//! What differs between operating systems. A test that needs Linux says so in its attribute `ignore`.

use std::path::Path;

/// Returns a command prefix that mounts an empty file system at `dir`, which only that command sees. Needs Linux.
pub fn with_tmpfs(dir: &Path, size: &str) -> Vec<String> {
    let script = format!("mount -t tmpfs -o size={size} none \"$0\" && exec \"$@\"");
    let user: &[&str] = if rustix::process::geteuid().is_root() { &[] } else { &["--user", "--map-root-user"] };
    let words = [&["unshare", "--mount"], user, &["sh", "-c", &script, dir.to_str().unwrap()]].concat();
    words.into_iter().map(str::to_owned).collect()
}
