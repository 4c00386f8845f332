//! What differs between operating systems: the table of mounts.

use std::path::{Path, PathBuf};

/// A mounted file system.
pub(crate) struct Mount {
    pub(crate) point: PathBuf,
    /// The type of the file system, such as `ext4`.
    pub(crate) kind: String,
    /// The mount options, separated by commas.
    pub(crate) options: String,
}

/// Returns the mount of a path without symbolic links. Only Linux has this table.
#[expect(clippy::disallowed_methods, reason = "a file of the system, not of a store")]
pub(crate) fn mount_of(path: &Path) -> Option<Mount> {
    find_mount(&String::from_utf8_lossy(&std::fs::read("/proc/self/mounts").ok()?), path)
}

/// Finds the mount of `path` in a table in the format of fstab(5). Of several mounts at one point, the last is visible.
pub(crate) fn find_mount(table: &str, path: &Path) -> Option<Mount> {
    let parse = |line: &str| {
        let mut fields = line.split(' ').skip(1);
        let point = fields.next()?.replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\").into();
        Some(Mount { point, kind: fields.next()?.to_owned(), options: fields.next()?.to_owned() })
    };
    table
        .lines()
        .filter_map(parse)
        .filter(|mount| path.starts_with(&mount.point))
        .max_by_key(|mount| mount.point.as_os_str().len())
}
